//! Connects to a pool contract, checks that it is genuine and allowed on its network, and reads its
//! public state and events.
//!
//! Every query is the same for all wallets, so it reveals nothing about the caller's notes. A
//! contract is refused if it has, or ever had, a different class, or if it uses a different
//! verifier.

use crate::PoolError;
use crate::amount::Token;
use crate::event::Event;
use obelysk_notes::{Domain, POOL_CLASS};
use obelysk_spend::{HIDES, VERIFIER_CLASS};
use obelysk_starknet::chain::Network;
use obelysk_starknet::command::NodeArgs;
use obelysk_starknet::events::{Block, EmittedEvent};
use obelysk_starknet::release::Contract;
use obelysk_starknet::transaction::{Call, contract_address};
use obelysk_starknet::{Chain, ChainError, Felt};

/// The external security review of the circuit, the zero-knowledge masking and the contracts: its
/// authors and where it is published. While this is `None`, the pool runs only on networks whose
/// tokens have no value.
const REVIEW: Option<&str> = None;
/// Contract class of the pool. `shared` is false because users do not share a single instance, and
/// the last argument is the gas for declaring the class.
pub const POOL: Contract = Contract {
    shared: false,
    ..Contract::new("pool", "pool", POOL_CLASS, 0)
};
/// Contract class that verifies spend proofs.
pub const VERIFIER: Contract = Contract {
    shared: false,
    ..Contract::new("verifier of spends", "spend", VERIFIER_CLASS, 0)
};
/// Maximum number of assets that are read. Each takes three RPC calls.
const MAX_ASSETS: u32 = 256;
/// Maximum number of event pages in one read. It is large because nodes return empty pages for
/// block ranges without events.
const MAX_PAGES: usize = 100_000;
/// Maximum length of a token symbol that is displayed.
const MAX_SYMBOL: usize = 16;

/// State of a pool, as returned by the contract's `info` entry point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PoolInfo {
    pub owner: Felt,
    /// Account that admits deposits; zero if all are admitted.
    pub screener: Felt,
    /// Account of the relayer that the pool recommends; zero for none.
    pub relayer: Felt,
    /// Class hash of the spend verifier.
    pub verifier: Felt,
    /// Domain separator, derived from the chain id and the pool's address.
    pub domain: Felt,
    pub first_block: u64,
    pub paused: bool,
    /// Number of registered assets.
    pub asset_count: u32,
    /// Number of deposits so far.
    pub deposit_count: u64,
    /// Number of leaves in the Merkle tree of note commitments.
    pub tree_size: u32,
    pub root: Felt,
}

impl PoolInfo {
    fn from_felts(felts: &[Felt]) -> Option<Self> {
        let &[
            // The first felt is the version of the contract's interface.
            _,
            owner,
            screener,
            relayer,
            verifier,
            domain,
            first,
            paused,
            assets,
            deposits,
            size,
            root,
        ] = felts
        else {
            return None;
        };
        let first_block = first.try_into().ok()?;
        let assets = assets.try_into().ok()?;
        let deposits = deposits.try_into().ok()?;
        let size = size.try_into().ok()?;
        let paused = paused != Felt::ZERO;
        Some(Self {
            owner,
            screener,
            relayer,
            verifier,
            domain,
            first_block,
            paused,
            asset_count: assets,
            deposit_count: deposits,
            tree_size: size,
            root,
        })
    }
}

/// Limits and balances of one asset in a pool, in base units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AssetState {
    pub token: Felt,
    pub cap: u128,
    /// Minimum deposit.
    pub min_deposit: u128,
    /// Total value held in notes.
    pub held: u128,
    /// Total value of the deposits that are waiting for the screener.
    pub waiting: u128,
}

/// A deployed pool whose contract class and verifier match this release.
#[derive(Clone, Debug)]
pub struct Pool {
    pub chain: Chain,
    pub address: Felt,
    pub domain: Domain,
    /// State of the pool at the time it was opened.
    pub info: PoolInfo,
}

/// Checks that the pool may be used on a network: networks with real funds require an external
/// review, and all non-local networks require zero-knowledge proofs.
fn check_network_allowed(
    network: &Network,
    review: Option<&str>,
    is_zero_knowledge: bool,
) -> Result<(), PoolError> {
    let reason = if !network.is_test_network() && review.is_none() {
        "no outsider has reviewed its circuit, its zero-knowledge masking and its contracts"
    } else if !is_zero_knowledge && !network.is_local() {
        "its proofs are not zero-knowledge"
    } else {
        return Ok(());
    };
    Err(PoolError::Network {
        network: network.to_string(),
        reason,
    })
}

/// Refuses mainnet early, before the user is prompted for a password or a node is contacted.
pub(crate) fn check_network(node: &NodeArgs) -> Result<(), PoolError> {
    let network: Network = node.network.parse()?;
    if network.is_main() {
        // `HIDES` says whether spend proofs are zero-knowledge.
        check_network_allowed(&network, REVIEW, HIDES)
    } else {
        Ok(())
    }
}

/// Connects to a node and checks that the pool is allowed on its network.
pub async fn connect(node: &NodeArgs, proxy: Option<&str>) -> Result<Chain, PoolError> {
    check_network(node)?;
    let chain = node.connect_through(proxy).await?;
    check_network_allowed(chain.network(), REVIEW, HIDES).map(|()| chain)
}

fn malformed_response(entry_point: &str) -> PoolError {
    PoolError::Events(format!(
        "the `{entry_point}` entry point returned unexpected fields"
    ))
}

fn missing_block(number: u64) -> PoolError {
    PoolError::Late(format!(
        "the node does not have block {number}, so it is behind or has dropped the block: repeat \
         the command, or use another node with --rpc"
    ))
}

async fn fetch_info(chain: &Chain, pool: Felt, block: Option<u64>) -> Result<PoolInfo, PoolError> {
    PoolInfo::from_felts(
        &chain
            .call_after(Call::new(pool, "info", Vec::new())?, block)
            .await?,
    )
    .ok_or_else(|| malformed_response("info"))
}

impl Pool {
    pub async fn open(chain: Chain, address: Felt) -> Result<Self, PoolError> {
        chain
            .expect_class(address, POOL.class)
            .await
            .map_err(|error| match error {
                ChainError::NoContract { .. } => PoolError::Input(format!(
                    "there is no pool at {address:#x} on {}: check the address and the network, \
                     or create a pool with `pool deploy`",
                    chain.network()
                )),
                other => other.into(),
            })?;
        let info = fetch_info(&chain, address, None).await?;
        let domain = Domain::new(chain.id(), address);
        if info.verifier != VERIFIER.class {
            let problem = format!(
                "the pool at {address:#x} has its spends verified by class {:#x}, not \
                 {VERIFIER_CLASS}",
                info.verifier
            );
            return Err(PoolError::Input(format!(
                "{problem}: the author of that verifier may be able to steal all funds in the \
                 pool; use another pool"
            )));
        }
        // Any contract can write arbitrary storage and then replace its class with the pool's. Only
        // the address, which is derived from the class and the constructor arguments, proves which
        // constructor ran.
        let origin = chain
            .call_after(Call::new(address, "origin", Vec::new())?, None)
            .await?;
        // `origin` returns the constructor arguments: owner, screener, relayer, verifier and salt.
        if !matches!(origin[..], [_, _, _, verifier, salt] if verifier == VERIFIER.class && contract_address(salt, POOL.class, &origin) == address)
        {
            let problem =
                format!("the contract at {address:#x} cannot be shown to have begun as a pool");
            return Err(PoolError::Input(format!(
                "{problem}: its deployer may be able to steal all funds in it; use another pool"
            )));
        }
        if info.domain != domain.felt() {
            return Err(PoolError::Events(
                "the pool's domain belongs to another chain or address".to_owned(),
            ));
        }
        Ok(Self {
            chain,
            address,
            domain,
            info,
        })
    }

    pub fn call(&self, name: &str, data: Vec<Felt>) -> Result<Call, PoolError> {
        Ok(Call::new(self.address, name, data)?)
    }

    /// Returns the latest block and the pool's state after it. If the node is behind `min_block`,
    /// waits a limited time for it to catch up.
    pub async fn latest(&self, min_block: u64) -> Result<(Block, PoolInfo), PoolError> {
        let first_head = self.head(min_block).await?;
        let mut head = first_head;
        let mut timer = self.chain.lag_timer();
        loop {
            let error = match fetch_info(&self.chain, self.address, Some(head.number)).await {
                Err(error @ PoolError::Chain(ChainError::Rpc { .. })) => error,
                result => return result.map(|info| (head, info)),
            };
            if !timer.wait().await {
                return Err(error);
            }
            // Alternate between two heads: a lagging node will eventually reach the first one,
            // whereas a node that stores no historical state needs the newest.
            head = if head == first_head {
                self.head(min_block).await?
            } else {
                first_head
            };
        }
    }

    /// Returns the latest block, after waiting a limited time for it to reach `min_block`.
    async fn head(&self, min_block: u64) -> Result<Block, PoolError> {
        let mut timer = self.chain.lag_timer();
        loop {
            let head = self.chain.head().await?;
            if head.number >= min_block || !timer.wait().await {
                return Ok(head);
            }
        }
    }

    /// Returns whether the chain's block at this height has the same hash. Fails if the node has no
    /// block at this height.
    pub async fn contains_block(&self, block: Block) -> Result<bool, PoolError> {
        Ok(self
            .chain
            .block_hash(block.number)
            .await?
            .ok_or_else(|| missing_block(block.number))?
            == block.hash)
    }

    pub(crate) async fn asset_state(&self, asset: u32) -> Result<AssetState, PoolError> {
        let response = self
            .chain
            .call_after(self.call("asset", vec![asset.into()])?, None)
            .await?;
        let units = |felt: Felt| u128::try_from(felt).map_err(|_| malformed_response("asset"));
        let [token, cap, min_deposit, held, waiting] = response[..] else {
            return Err(malformed_response("asset"));
        };
        Ok(AssetState {
            token,
            cap: units(cap)?,
            min_deposit: units(min_deposit)?,
            held: units(held)?,
            waiting: units(waiting)?,
        })
    }

    /// Appends the registered assets that are not yet in `tokens`.
    pub(crate) async fn update_tokens(&self, tokens: &mut Vec<Token>) -> Result<(), PoolError> {
        for id in tokens.len() as u32 + 1..=self.info.asset_count.min(MAX_ASSETS) {
            tokens.push(self.token(id, self.asset_state(id).await?.token).await?);
        }
        Ok(())
    }

    /// Reads a token's decimals and symbol. A token that reports no decimals is counted in base
    /// units, so that one broken token cannot block the use of the other assets.
    pub async fn token(&self, id: u32, address: Felt) -> Result<Token, PoolError> {
        let mut responses = [Vec::new(), Vec::new()];
        for (name, response) in ["decimals", "symbol"].into_iter().zip(&mut responses) {
            match self
                .chain
                .call_after(Call::new(address, name, Vec::new())?, None)
                .await
            {
                Ok(felts) => *response = felts,
                // The contract lacks this entry point, or the call reverted.
                Err(ChainError::Rpc { code: 21 | 40, .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(
            match responses[0]
                .first()
                .and_then(|decimals| u8::try_from(*decimals).ok())
            {
                Some(decimals) => Token {
                    id,
                    address,
                    symbol: parse_symbol(&responses[1]).unwrap_or_else(|| format!("of asset {id}")),
                    decimals,
                },
                None => Token {
                    id,
                    address,
                    symbol: format!("base units of asset {id}"),
                    decimals: 0,
                },
            },
        )
    }

    /// Calls `on_event` for each event from `first_block` to `last_block` inclusive, in order.
    pub(crate) async fn read_events(
        &self,
        first_block: u64,
        last_block: Block,
        on_event: &mut EventCallback<'_>,
    ) -> Result<(), PoolError> {
        let mut continuation = None;
        let mut current_block = first_block;
        for _ in 0..MAX_PAGES {
            let page = self
                .chain
                .events_until(
                    self.address,
                    first_block,
                    last_block,
                    continuation.as_deref(),
                )
                .await?;
            let page = page.ok_or_else(|| missing_block(last_block.number))?;
            for emitted in &page.events {
                if !(current_block..=last_block.number).contains(&emitted.block_number) {
                    return Err(PoolError::Events(format!(
                        "an event of block {} is out of order",
                        emitted.block_number
                    )));
                }
                current_block = emitted.block_number;
                on_event(emitted, Event::parse(emitted)?)?;
            }
            match page.continuation_token {
                None => return Ok(()),
                next if next == continuation => break,
                next => continuation = next,
            }
        }
        Err(PoolError::Events(
            "the list of events does not end".to_owned(),
        ))
    }
}

/// Callback that receives each event, in raw and parsed form.
pub(crate) type EventCallback<'a> =
    dyn FnMut(&EmittedEvent, Event) -> Result<(), PoolError> + Send + 'a;

/// Parses a token symbol, given as a Cairo short string or a `ByteArray` shorter than one word.
/// Accepts only printable ASCII.
fn parse_symbol(response: &[Felt]) -> Option<String> {
    let (&[word] | &[_, word, _]) = response else {
        return None;
    };
    let text: String = word
        .to_bytes_be()
        .into_iter()
        .skip_while(|byte| *byte == 0)
        .map(char::from)
        .collect();
    Some(text).filter(|text| {
        (1..=MAX_SYMBOL).contains(&text.len()) && text.chars().all(|c| c.is_ascii_graphic())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn real_networks_need_a_review_and_public_networks_need_zero_knowledge() {
        let is_allowed = |name: &str, review, is_zero_knowledge| {
            check_network_allowed(&name.parse().unwrap(), review, is_zero_knowledge).is_ok()
        };
        let names = ["devnet", "sepolia", "mainnet", "MY_CHAIN"];
        assert_eq!(
            names.map(|name| is_allowed(name, REVIEW, true)),
            [true, true, false, false]
        );
        assert_eq!(
            names.map(|name| is_allowed(name, None, false)),
            [true, false, false, false]
        );
        assert_eq!(
            names.map(|name| is_allowed(name, Some("somebody"), false)),
            [true, false, false, false]
        );
        assert_eq!(
            names.map(|name| is_allowed(name, Some("somebody"), true)),
            [true; 4]
        );
    }

    #[test]
    fn symbols_with_control_characters_are_rejected() {
        let word = |text: &str| Felt::from_bytes_be_slice(text.as_bytes());
        assert_eq!(parse_symbol(&[word("STRK")]).as_deref(), Some("STRK"));
        assert_eq!(
            parse_symbol(&[Felt::ZERO, word("USDC"), Felt::from(4)]).as_deref(),
            Some("USDC")
        );
        for bad in ["", "\u{1b}[2J", "A\nB", "A B", "ÜSDC", "SEVENTEEN_LETTERS"] {
            assert_eq!(parse_symbol(&[word(bad)]), None, "{bad}");
        }
    }
}
