//! Defines the options with which a coordinator submits its proofs to Starknet.

use crate::cli::common::bid::BidArgs;
use clap::Args;
use obelysk_coordinator::onchain::SubmitSettings;
use obelysk_starknet::command::AccountArgs;
use std::path::PathBuf;

/// Options of `coordinator serve` for submitting proofs on chain.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct OnChainArgs {
    /// Submit each finished proof to a verifier contract, if its model was registered with `--for
    /// starknet` or `--suite poseidon252`.
    #[arg(long)]
    pub submit: bool,
    /// With `--submit`, also pay for the proofs of pushed models. Only a cluster that was created
    /// before release 0.2.0 needs this, and only once.
    #[arg(long)]
    pub submit_published: bool,
    /// With `--submit`, also pay for the proofs of default registrations, which the cluster's nodes compress
    /// first. Give it to every coordinator.
    #[arg(long)]
    pub submit_compressed: bool,
    /// Address of the verifier contract. Without it, the shared verifiers are used.
    #[arg(long, value_name = "HEX")]
    pub contract: Option<String>,
    /// Starknet network: mainnet, sepolia, devnet (a local node) or a chain id.
    #[arg(long, value_name = "NAME")]
    pub network: Option<String>,
    /// URL of a Starknet RPC node [default: $OBELYSK_RPC].
    #[arg(long, value_name = "URL")]
    pub rpc: Option<String>,
    /// The account that signs and pays.
    #[command(flatten)]
    pub account: AccountArgs,
    /// Maximum fee per proof in STRK, such as 20. It must cover the margins too, which by default make
    /// it 2.6 times the expected fee.
    #[arg(long, value_name = "STRK")]
    pub max_fee: Option<String>,
    /// The tip and the margins.
    #[command(flatten)]
    pub bid: BidArgs,
    /// URL of a paymaster that relays the transactions, as for `obelysk submit`.
    #[arg(long, value_name = "URL")]
    pub paymaster: Option<String>,
}

impl OnChainArgs {
    /// Returns `settings` with the values from the command line taking precedence.
    pub(crate) fn apply_to(self, settings: SubmitSettings) -> SubmitSettings {
        let AccountArgs {
            account,
            account_name,
            keystore,
            password_file,
            address,
        } = self.account;
        // If the flags select an account, ignore the account in the settings, so that the two are
        // never mixed.
        let flags_select_account = account.is_some() || keystore.is_some() || address.is_some();
        let inherited = |path: PathBuf| {
            if flags_select_account {
                PathBuf::new()
            } else {
                path
            }
        };
        SubmitSettings {
            on: self.submit || settings.on,
            contract: self.contract.unwrap_or(settings.contract),
            network: self.network.unwrap_or(settings.network),
            rpc: self.rpc.unwrap_or(settings.rpc),
            account: account.unwrap_or_else(|| inherited(settings.account)),
            keystore: keystore.unwrap_or_else(|| inherited(settings.keystore)),
            password_file: password_file.unwrap_or(settings.password_file),
            account_name: account_name.unwrap_or_else(|| {
                if flags_select_account {
                    String::new()
                } else {
                    settings.account_name
                }
            }),
            address: address.unwrap_or_else(|| {
                if flags_select_account {
                    String::new()
                } else {
                    settings.address
                }
            }),
            max_fee: self.max_fee.unwrap_or(settings.max_fee),
            paymaster: self.paymaster.unwrap_or(settings.paymaster),
        }
    }
}
