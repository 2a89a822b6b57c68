//! Identifies a Starknet network by name or chain ID, and provides the URLs of the public networks.

use crate::ChainError;
use starknet_rust_core::types::Felt;
use starknet_rust_core::utils::{cairo_short_string_to_felt, parse_cairo_short_string};
use std::str::FromStr;

const SN_MAIN: Felt = Felt::from_hex_unchecked("0x534e5f4d41494e");
const SN_SEPOLIA: Felt = Felt::from_hex_unchecked("0x534e5f5345504f4c4941");
/// URL of the faucet for Sepolia STRK.
pub(crate) const FAUCET: &str = "https://starknet-faucet.vercel.app";

struct PublicNetwork {
    id: Felt,
    name: &'static str,
    explorer: &'static str,
}

static PUBLIC_NETWORKS: [PublicNetwork; 2] = [
    PublicNetwork {
        id: SN_MAIN,
        name: "mainnet",
        explorer: "https://voyager.online",
    },
    PublicNetwork {
        id: SN_SEPOLIA,
        name: "sepolia",
        explorer: "https://sepolia.voyager.online",
    },
];

/// A Starknet network: its chain ID, and whether it runs on a local node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Network {
    /// Chain ID, which signatures are bound to.
    pub(crate) id: Felt,
    /// Whether this is a local development node.
    pub(crate) local: bool,
}

impl Network {
    /// A local node (`devnet`), which uses the chain ID of the Sepolia testnet.
    pub const LOCAL: Self = Self {
        id: SN_SEPOLIA,
        local: true,
    };

    /// Returns whether the network has mainnet's chain ID. This is also true for a local fork of
    /// mainnet.
    #[must_use]
    pub fn is_main(&self) -> bool {
        self.id == SN_MAIN
    }

    /// Returns whether this is a local node.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.local
    }

    /// Returns whether the network's tokens are worthless: true for Sepolia, and for a local node
    /// that does not use mainnet's chain ID.
    #[must_use]
    pub fn is_test_network(&self) -> bool {
        self.id == SN_SEPOLIA || self.local && !self.is_main()
    }

    /// Returns whether a node of this network satisfies a request for `expected`. A local node is
    /// never accepted as a public network, nor the reverse.
    pub(crate) fn satisfies(&self, expected: &Self) -> bool {
        let has_public_chain_id = [SN_MAIN, SN_SEPOLIA].contains(&self.id);
        self.id == expected.id
            && (self.local == expected.local || self.local && !has_public_chain_id)
    }

    /// Returns the block explorer URL of a transaction, or `None` if the network has no public
    /// explorer.
    #[must_use]
    pub(crate) fn explorer(&self, hash: Felt) -> Option<String> {
        self.public_network()
            .map(|public| format!("{}/tx/{hash:#x}", public.explorer))
    }

    /// Returns the block explorer URL of a contract or an account, or `None` if the network has no
    /// public explorer.
    #[must_use]
    pub(crate) fn contract_page(&self, address: Felt) -> Option<String> {
        self.public_network()
            .map(|public| format!("{}/contract/{address:#x}", public.explorer))
    }

    /// Returns the URL of a public RPC node that needs no access key, if the network has one.
    #[must_use]
    pub(crate) fn public_node(&self) -> Option<String> {
        // This is sncast's default provider.
        self.public_name()
            .map(|name| format!("https://api.zan.top/public/starknet-{name}/rpc/v0_10"))
    }

    /// Returns `mainnet` or `sepolia`, or `None` for any other network.
    pub(crate) fn public_name(&self) -> Option<&'static str> {
        self.public_network().map(|public| public.name)
    }

    /// Returns the URL of the network's STRK faucet, if it has one.
    pub(crate) fn faucet(&self) -> Option<&'static str> {
        (self.id == SN_SEPOLIA && !self.local).then_some(FAUCET)
    }

    /// Estimates the timestamp of the next block, in seconds, from the latest block's timestamp and
    /// the local clock. Public networks produce blocks continuously, so the local clock, which may
    /// be wrong, is ignored for them. Other chains may have been idle.
    pub(crate) fn next_block_time(&self, latest_block_time: u64, local_clock: u64) -> u64 {
        if self.public_network().is_some() {
            latest_block_time
        } else {
            latest_block_time.max(local_clock)
        }
    }

    fn public_network(&self) -> Option<&'static PublicNetwork> {
        PUBLIC_NETWORKS
            .iter()
            .find(|public| public.id == self.id && !self.local)
    }
}

/// Returns the `--network` value that selects the network with this display name.
pub(crate) fn cli_name_for(display_name: &str) -> &str {
    match display_name {
        "SN_MAIN" => "mainnet",
        "SN_SEPOLIA" => "sepolia",
        "SN_SEPOLIA (local node)" => "devnet",
        other => other.trim_end_matches(" (local node)"),
    }
}

impl FromStr for Network {
    type Err = ChainError;

    /// Parses `mainnet`, `sepolia`, `devnet`, or a chain ID as a short string or in hexadecimal.
    fn from_str(text: &str) -> Result<Self, ChainError> {
        let name = match text.to_ascii_lowercase().as_str() {
            "devnet" => return Ok(Self::LOCAL),
            "mainnet" | "main" => "SN_MAIN",
            "sepolia" | "testnet" => "SN_SEPOLIA",
            _ => text,
        };
        let id = if name.starts_with("0x") {
            crate::number::parse_hex(name)
        } else {
            cairo_short_string_to_felt(name).ok()
        };
        let id = id.filter(|id| *id != Felt::ZERO);
        let id = id.ok_or_else(|| {
            ChainError::Input(format!(
                "{text} names no network: use mainnet, sepolia, devnet or a chain ID"
            ))
        })?;
        Ok(Self { id, local: false })
    }
}

impl std::fmt::Display for Network {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match parse_cairo_short_string(&self.id) {
            Ok(name) if self.local => write!(f, "{name} (local node)"),
            Ok(name) => write!(f, "{name}"),
            Err(_) => write!(f, "{:#x}", self.id),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_node_is_not_accepted_as_a_public_network() {
        let custom = |local| Network {
            id: Felt::from(7),
            local,
        };
        let (local, sepolia) = (
            Network::LOCAL,
            Network {
                local: false,
                ..Network::LOCAL
            },
        );
        assert!(
            local.satisfies(&local)
                && sepolia.satisfies(&sepolia)
                && custom(true).satisfies(&custom(false))
        );
        assert!(
            !local.satisfies(&sepolia)
                && !sepolia.satisfies(&local)
                && !custom(false).satisfies(&custom(true))
                && !local.satisfies(&custom(true))
        );
    }

    #[test]
    fn only_public_networks_have_a_default_node_and_ignore_the_local_clock() {
        for (name, public) in [
            ("mainnet", true),
            ("sepolia", true),
            ("devnet", false),
            ("MY_CHAIN", false),
        ] {
            let network: Network = name.parse().expect("known");
            assert_eq!(cli_name_for(&network.to_string()), name);
            assert_eq!(
                network
                    .public_node()
                    .map(|url| url.ends_with(&format!("{name}/rpc/v0_10"))),
                public.then_some(true)
            );
            assert_eq!(
                (
                    network.next_block_time(100, 5),
                    network.next_block_time(100, 900)
                ),
                (100, if public { 100 } else { 900 })
            );
        }
    }

    #[test]
    fn network_names_are_parsed_and_displayed() {
        let display = |text: &str| text.parse::<Network>().map(|n| n.to_string());
        assert_eq!(display("mainnet").expect("known"), "SN_MAIN");
        for name in ["sepolia", "Sepolia", "testnet"] {
            assert_eq!(display(name).expect("known"), "SN_SEPOLIA");
        }
        assert_eq!(display("devnet").expect("known"), "SN_SEPOLIA (local node)");
        let page = |text: &str| {
            text.parse::<Network>()
                .expect("known")
                .explorer(Felt::from(255))
        };
        assert_eq!(
            page("sepolia").as_deref(),
            Some("https://sepolia.voyager.online/tx/0xff")
        );
        assert_eq!((page("devnet"), page("MY_CHAIN")), (None, None));
        assert_eq!(display("MY_CHAIN").expect("an identifier"), "MY_CHAIN");
        assert_eq!(
            display("0x534e5f4d41494e").expect("an identifier"),
            "SN_MAIN"
        );
        for bad in [
            "",
            "0x",
            "0xzz",
            "a name that is longer than any identifier",
            "ü",
        ] {
            assert!(display(bad).is_err(), "{bad}");
        }
    }
}
