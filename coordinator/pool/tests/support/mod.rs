//! Provides a local Starknet node with three accounts, and helpers to declare, deploy, send,
//! simulate and call contracts.

use obelysk_starknet::chain::{Chain, LandedTransaction};
use obelysk_starknet::class::Artifact;
use obelysk_starknet::deploy::{self, Deployment};
use obelysk_starknet::devnet::Devnet;
use obelysk_starknet::session::{self, Estimate, Options, Step};
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{Account, ChainError, Felt, declare};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Address of the fee token, which has 18 decimals. Each account has more than any test needs.
pub const STRK: Felt =
    Felt::from_hex_unchecked("0x4718f5a0fc34cc1af16a1cdee98ffb20c31f5cd61d6ab07201858f4287c938d");

/// A local node, its funded accounts and a temporary folder for one test.
pub struct TestNetwork {
    pub node: Devnet,
    pub accounts: [Account; 3],
    pub folder: tempfile::TempDir,
    /// Counter that makes journal names and deployment salts unique.
    counter: AtomicU64,
}

impl TestNetwork {
    /// Starts a node with extra `starknet-devnet` arguments. Returns `None` if the binary is not
    /// installed.
    pub async fn new(test: &str, arguments: &[&str]) -> Option<Self> {
        let node = Devnet::for_test(test, arguments).await?;
        let account = async |index| node.account(index).await.expect("an account");
        let accounts = [account(0).await, account(1).await, account(2).await];
        Some(Self {
            node,
            accounts,
            folder: tempfile::tempdir().expect("a folder"),
            counter: AtomicU64::new(0),
        })
    }

    pub fn chain(&self) -> &Chain {
        self.node.chain()
    }

    fn next_id(&self) -> u64 {
        self.counter.fetch_add(1, Ordering::Relaxed)
    }

    fn journal(&self) -> PathBuf {
        self.folder
            .path()
            .join(format!("{}.journal", self.next_id()))
    }

    /// Declares a class from account 0 and returns its hash.
    pub async fn declare(&self, artifact: &Artifact) -> Felt {
        declare::run(self.chain(), &self.accounts[0], artifact, &test_options())
            .await
            .expect("declares");
        artifact.hash()
    }

    /// Deploys a new contract instance from account 0 and returns its address.
    pub async fn deploy(&self, class: Felt, arguments: Vec<Felt>) -> Felt {
        let deployment = Deployment {
            class,
            salt: Felt::from(self.next_id()),
            arguments,
        };
        deploy::run(
            self.chain(),
            &self.accounts[0],
            &deployment,
            test_options(),
            &self.journal(),
        )
        .await
        .expect("deploys");
        deployment.address()
    }

    /// Simulates a transaction from the account at `account_index`, then sends it. If the
    /// simulation reverts, returns `WouldRevert` and sends nothing.
    pub async fn send(
        &self,
        account_index: usize,
        calls: Vec<Call>,
    ) -> Result<LandedTransaction, ChainError> {
        let (mut landed, _) = session::run(
            self.chain(),
            &self.accounts[account_index],
            &[step(calls)],
            test_options(),
            &self.journal(),
        )
        .await?;
        Ok(landed.remove(0))
    }

    /// Simulates a transaction without sending it.
    pub async fn simulate(
        &self,
        account_index: usize,
        calls: Vec<Call>,
    ) -> Result<Estimate, ChainError> {
        Ok(
            session::estimate(self.chain(), &self.accounts[account_index], &[step(calls)])
                .await?
                .remove(0),
        )
    }

    /// Calls an entry point without a sender and without changing any state.
    pub async fn view(
        &self,
        contract: Felt,
        name: &str,
        data: Vec<Felt>,
    ) -> Result<Vec<Felt>, ChainError> {
        self.chain().call(&call(contract, name, data)).await
    }
}

pub fn call(contract: Felt, name: &str, data: Vec<Felt>) -> Call {
    Call::new(contract, name, data).expect("ASCII")
}

fn step(calls: Vec<Call>) -> Step {
    Step::new("the test's transaction", calls)
}

/// Returns the path of a folder in the repository.
pub fn repository_path(folder: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(folder)
}

/// Loads `NAME.sierra.json` and `NAME.casm.json` from a folder in the repository.
pub fn artifact(folder: &str, name: &str) -> Artifact {
    let file = |kind: &str| repository_path(folder).join(format!("{name}.{kind}.json"));
    Artifact::read(&file("sierra"), &file("casm")).expect("compiled")
}

/// Returns transaction options with a timeout short enough for tests.
fn test_options() -> Options {
    Options {
        patience: Duration::from_secs(60),
        ..Options::default()
    }
}
