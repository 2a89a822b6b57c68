//! Provides the fixture for contract tests: a local Starknet node with the pool's class and four
//! actors. An actor is a contract that executes scripted calls, many per transaction; a call that
//! reverts is rolled back without affecting the others. A pool's screener is the account that must
//! admit each deposit before it becomes a note.

use crate::support::{TestNetwork, artifact, call};
use obelysk_notes::{Context, Deposit, Digest, Domain, Statement};
use obelysk_starknet::Felt;
use obelysk_starknet::transaction::Call;

pub const CONTRACTS: &str = "protocol/cairo/artifacts";
pub const TEST_CONTRACTS: &str = "coordinator/pool/tests/contract/artifacts";
/// The maximum amount, which is also the default cap of each asset.
pub const MAX_AMOUNT: u128 = (1 << 112) - 1;
/// Each actor's initial balance of each token.
pub const INITIAL_BALANCE: u128 = 1 << 120;
/// The minimum deposit of every asset.
pub const MIN_DEPOSIT: u128 = 10;
/// The memo of every deposit. A real memo holds the note, encrypted for its owner.
pub const MEMO: [Felt; 4] = [Felt::ONE, Felt::TWO, Felt::THREE, Felt::MAX];
/// Number of calls per transaction, small enough for the limits on calldata, events and gas.
const CALLS_PER_TRANSACTION: usize = 80;

/// Builds a `Vec<Felt>` from integers, booleans and felts.
macro_rules! felts {
    ($($item:expr),* $(,)?) => { Vec::from([$(obelysk_starknet::Felt::from($item)),*]) };
}
pub(super) use felts;

/// Encodes text as a Cairo short string.
pub fn short_string(text: &str) -> Felt {
    Felt::from_bytes_be_slice(text.as_bytes())
}

pub fn selector(name: &str) -> Felt {
    call(Felt::ZERO, name, Vec::new()).selector
}

/// Serialises a call in the form that the actor and token contracts expect.
pub fn encode_call(call: &Call) -> Vec<Felt> {
    [
        &[call.to, call.selector, call.data.len().into()],
        &call.data[..],
    ]
    .concat()
}

/// Builds an expected pool event: its single key followed by its data.
pub fn event(name: &str, data: &[Felt]) -> Vec<Felt> {
    [&[selector(name)], data].concat()
}

/// The return value of a call, or its revert reason.
pub type Outcome = Result<Vec<Felt>, &'static str>;

/// A list of calls, each with its caller, its expected outcome and the source line that added it.
#[derive(Default)]
pub struct Script(Vec<(Felt, Call, Outcome, &'static std::panic::Location<'static>)>);

impl Script {
    #[track_caller]
    pub fn expect(&mut self, caller: Felt, call: Call, outcome: Outcome) {
        self.0
            .push((caller, call, outcome, std::panic::Location::caller()));
    }

    #[track_caller]
    pub fn expect_ok(&mut self, caller: Felt, call: Call) {
        self.expect(caller, call, Ok(Vec::new()));
    }

    #[track_caller]
    pub fn expect_revert(&mut self, caller: Felt, call: Call, reason: &'static str) {
        self.expect(caller, call, Err(reason));
    }

    /// Expects a view call to return `expected`. The caller is irrelevant.
    #[track_caller]
    pub fn expect_view(&mut self, call: Call, expected: Vec<Felt>) {
        self.expect(Felt::ZERO, call, Ok(expected));
    }

    #[track_caller]
    pub fn expect_deposit(&mut self, pool: &Pool, deposit: &Deposit) {
        self.expect(deposit.payer, pool.deposit(deposit), Ok(felts![deposit.id]));
    }

    #[track_caller]
    pub fn expect_balance(&mut self, token: Felt, account: Felt, balance: u128) {
        self.expect_view(call(token, "balance_of", vec![account]), felts![balance, 0]);
    }

    /// Expects the pool's accounting for asset 1 to show `held` in notes and `waiting` in deposits
    /// that await the screener, and its token balance to equal their sum.
    #[track_caller]
    pub fn expect_accounting(&mut self, pool: &Pool, held: u128, waiting: u128) {
        self.expect_view(
            pool.call("asset", felts![1]),
            felts![pool.token, MAX_AMOUNT, MIN_DEPOSIT, held, waiting],
        );
        self.expect_balance(pool.token, pool.address, held + waiting);
    }
}

/// A deployed pool and the token registered as its asset 1.
#[derive(Clone, Copy)]
pub struct Pool {
    pub chain_id: Felt,
    pub address: Felt,
    /// A hash that identifies the pool and its chain.
    pub domain: Domain,
    pub token: Felt,
}

impl Pool {
    pub fn new(network: &TestNetwork, address: Felt, token: Felt) -> Self {
        let chain_id = network.chain().id();
        Self {
            chain_id,
            address,
            domain: Domain::new(chain_id, address),
            token,
        }
    }

    pub fn call(&self, name: &str, data: Vec<Felt>) -> Call {
        call(self.address, name, data)
    }

    pub fn deposit(&self, deposit: &Deposit) -> Call {
        self.call(
            "deposit",
            [
                felts![
                    deposit.asset,
                    deposit.amount,
                    deposit.inner.felt(),
                    deposit.refund
                ],
                MEMO.to_vec(),
            ]
            .concat(),
        )
    }

    pub fn admit(&self, deposits: &[Deposit]) -> Call {
        self.call(
            "admit",
            felts![deposits.len()]
                .into_iter()
                .chain(deposits.iter().flat_map(Deposit::felts))
                .collect(),
        )
    }

    pub fn reclaim(&self, deposit: &Deposit) -> Call {
        self.call("reclaim", deposit.felts().to_vec())
    }

    /// Builds a `spend` call with a proof that the stub verifier accepts.
    pub fn spend(&self, statement: &Statement, context: &Context) -> Call {
        self.call(
            "spend",
            statement.calldata(
                context,
                &Statement {
                    context: context.hash(self.chain_id, self.address),
                    ..*statement
                }
                .felts(),
            ),
        )
    }
}

pub struct Fixture {
    pub network: TestNetwork,
    /// The owner of every pool, the screener of pools that have one, and two ordinary users.
    pub actors: [Felt; 4],
    pub pool_class: Felt,
    pub actor_class: Felt,
    /// Class hash of a verifier that accepts any statement as its own proof.
    pub stub_verifier: Felt,
    token_class: Felt,
}

impl Fixture {
    pub async fn new(test: &str) -> Option<Self> {
        let network = TestNetwork::new(test, &[]).await?;
        let declare = async |folder, name| network.declare(&artifact(folder, name)).await;
        let pool_class = declare(CONTRACTS, "pool").await;
        let actor_class = declare(TEST_CONTRACTS, "actor").await;
        let stub_verifier = declare(TEST_CONTRACTS, "stand_in").await;
        let token_class = declare(TEST_CONTRACTS, "token").await;
        let mut actors = [Felt::ZERO; 4];
        for actor in &mut actors {
            *actor = network.deploy(actor_class, Vec::new()).await;
        }
        Some(Self {
            network,
            actors,
            pool_class,
            actor_class,
            stub_verifier,
            token_class,
        })
    }

    /// Deploys a pool with one registered asset.
    pub async fn deploy_pool(&self, screener: Felt, verifier: Felt) -> Pool {
        // The constructor takes the owner, screener, relayer, verifier class and salt.
        let address = self
            .network
            .deploy(
                self.pool_class,
                felts![self.actors[0], screener, 0, verifier, 0],
            )
            .await;
        Pool::new(
            &self.network,
            address,
            self.register_asset(address, 1).await,
        )
    }

    /// Deploys a pool with the stub verifier and no screener.
    pub async fn deploy_unscreened_pool(&self) -> Pool {
        self.deploy_pool(Felt::ZERO, self.stub_verifier).await
    }

    /// Deploys and registers a new token. Every actor gets a large balance and approves all of it
    /// for the pool.
    pub async fn register_asset(&self, pool: Felt, id: u32) -> Felt {
        // The token has 18 decimals. Its amounts are `u256`, low half first, so `0, 1` is `2^128`.
        let token = self.network.deploy(self.token_class, felts![18]).await;
        let mut script = Script::default();
        script.expect(
            self.actors[0],
            call(
                pool,
                "register_asset",
                felts![token, MAX_AMOUNT, MIN_DEPOSIT],
            ),
            Ok(felts![id]),
        );
        for actor in self.actors {
            script.expect_ok(
                actor,
                call(token, "mint", felts![actor, INITIAL_BALANCE, 0]),
            );
            script.expect(
                actor,
                call(token, "approve", felts![pool, 0, 1]),
                Ok(felts![true]),
            );
        }
        self.run_script(pool, script).await;
        token
    }

    /// Returns a deposit of asset 1 that the third actor pays and the fourth may reclaim. `inner`
    /// is the hash that hides the future note's owner.
    pub fn deposit(&self, id: u64, amount: u128, inner: Digest) -> Deposit {
        Deposit {
            id,
            payer: self.actors[2],
            refund: self.actors[3],
            asset: 1,
            amount,
            inner,
        }
    }

    /// Executes the script, asserts each call's outcome, and returns the events emitted by `pool`.
    pub async fn run_script(&self, pool: Felt, script: Script) -> Vec<Vec<Felt>> {
        let mut pool_events = Vec::new();
        for chunk in script.0.chunks(CALLS_PER_TRANSACTION) {
            let forwarded = chunk.iter().flat_map(|(caller, scripted_call, ..)| {
                encode_call(&call(
                    if *caller == Felt::ZERO {
                        self.actors[0]
                    } else {
                        *caller
                    },
                    "forward",
                    encode_call(scripted_call),
                ))
            });
            let run = call(
                self.actors[0],
                "run",
                felts![chunk.len()].into_iter().chain(forwarded).collect(),
            );
            let events = self
                .network
                .send(0, vec![run])
                .await
                .expect("the actor catches reverts")
                .events;
            // The actor emits one event per call: key 1 with the return value, or key 0 with the
            // revert reason.
            let outcomes: Vec<_> = events
                .iter()
                .filter(|event| event.from_address == self.actors[0])
                .collect();
            assert_eq!(outcomes.len(), chunk.len());
            for (found, (_, scripted_call, expected, line)) in outcomes.into_iter().zip(chunk) {
                let reason =
                    String::from_utf8_lossy(&found.data[0].to_bytes_be()).replace('\0', "");
                let found = if found.keys == [Felt::ONE] {
                    Ok(found.data[1..].to_vec())
                } else {
                    Err(reason.as_str())
                };
                assert_eq!(
                    &found,
                    expected,
                    "{line}: {:x?}",
                    &scripted_call.data[..scripted_call.data.len().min(21)]
                );
            }
            pool_events.extend(
                events
                    .into_iter()
                    .filter(|event| event.from_address == pool)
                    .map(|event| [event.keys, event.data].concat()),
            );
        }
        pool_events
    }
}
