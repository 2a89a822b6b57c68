//! Provides the fixture for wallet tests: a local Starknet node with a shielded pool that accepts
//! STRK and a six-decimal test token. The pool is set up through the CLI commands. In a command
//! line, `@name` is a file in the test's folder.

use super::user::{self, PASSWORD, assert_fails};
use crate::support::{STRK, TestNetwork, artifact, call, repository_path};
use obelysk_pool::command::{Confirm, Outcome, Report};
use obelysk_pool::{PoolError, Wallet};
use obelysk_starknet::Felt;
use serde_json::{Value, json};
use std::path::PathBuf;
use tokio::task::JoinHandle;

/// The lowest scrypt cost that wallet files accept, because the scenarios open wallets very often.
const SCRYPT_COST: u8 = 10;

pub struct WalletFixture {
    pub network: TestNetwork,
    pub pool: Felt,
    /// The test token, with the symbol TEST. Account 0 has one million tokens.
    pub token: Felt,
}

/// The file name and address of a test wallet.
pub struct TestWallet {
    pub name: String,
    pub address: String,
}

/// A relayer that uses account 2 and runs until it is dropped.
pub struct Relayer {
    pub url: String,
    task: JoinHandle<()>,
}

impl Drop for Relayer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

pub fn felt(value: &Value) -> Felt {
    Felt::from_hex(
        value
            .as_str()
            .unwrap_or_else(|| panic!("{value} is not a string")),
    )
    .expect("a felt")
}

impl WalletFixture {
    pub async fn new(test: &str) -> Option<Self> {
        let network = TestNetwork::new(test, &["--state-archive-capacity", "full"]).await?;
        let accounts = network
            .node
            .request("devnet_getPredeployedAccounts", json!({}))
            .await
            .expect("accounts");
        for (index, account) in accounts.as_array().expect("a list").iter().enumerate() {
            let file =
                json!({ "address": account["address"], "private_key": account["private_key"] });
            user::write_secret(
                &network.folder.path().join(format!("account{index}")),
                file.to_string(),
            );
        }
        user::write_secret(&network.folder.path().join("password"), PASSWORD);
        let class = network
            .declare(&artifact(
                "coordinator/pool/tests/contract/artifacts",
                "token",
            ))
            .await;
        let token = network.deploy(class, vec![6.into()]).await;
        let mint_arguments = vec![
            network.accounts[0].address(),
            1_000_000_000_000_u64.into(),
            Felt::ZERO,
        ];
        network
            .send(0, vec![call(token, "mint", mint_arguments)])
            .await
            .expect("mints");
        std::os::unix::fs::symlink(
            repository_path("protocol/cairo/artifacts"),
            network.folder.path().join("artifacts"),
        )
        .expect("links");
        let mut world = Self {
            network,
            pool: Felt::ZERO,
            token,
        };
        let deploy = "pool deploy --artifacts @artifacts --account @account0";
        assert_fails(
            world
                .run_on_node(&format!("{deploy} --verifier 0x2a"))
                .await,
            "wallets refuse",
        );
        let deployed = world.run_on_node(deploy).await.expect("deploys").json;
        assert_eq!(
            deployed["transactions"].as_array().map(Vec::len),
            Some(3),
            "{deployed}"
        );
        world.pool = felt(&deployed["pool"]);
        for token in ["strk".to_owned(), format!("{token:#x}")] {
            world
                .run_as_account(
                    0,
                    &format!("pool register --token {token} --cap 100000 --min-deposit 0.5"),
                )
                .await
                .expect("registers");
        }
        Some(world)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.network.folder.path().join(name)
    }

    fn with_node_flags(&self, line: &str) -> String {
        let rpc = if line.contains("--rpc") {
            String::new()
        } else {
            format!("--rpc {}", self.network.node.url())
        };
        format!("{line} --network devnet {rpc}")
    }

    fn with_pool_flags(&self, line: &str) -> String {
        self.with_node_flags(&if line.contains("--pool") {
            line.to_owned()
        } else {
            format!("{line} --pool {:#x}", self.pool)
        })
    }

    /// Runs a command that needs only the node.
    pub async fn run_on_node(&self, line: &str) -> Result<Report, PoolError> {
        user::run(self.network.folder.path(), &self.with_node_flags(line)).await
    }

    /// Runs a command against the pool.
    pub async fn run(&self, line: &str) -> Result<Report, PoolError> {
        user::run(self.network.folder.path(), &self.with_pool_flags(line)).await
    }

    /// Runs a pool command as the given account.
    pub async fn run_as_account(&self, account: usize, line: &str) -> Result<Report, PoolError> {
        self.run(&format!("{line} --account @account{account}"))
            .await
    }

    /// Runs a pool command with the given wallet.
    pub async fn run_as(&self, wallet: &TestWallet, line: &str) -> Result<Report, PoolError> {
        self.run(&format!(
            "{line} --wallet @{} --wallet-password-file @password",
            wallet.name
        ))
        .await
    }

    /// Like `run_as`, for a user who confirms a payment that equals a recent one.
    pub async fn repeat_as(&self, wallet: &TestWallet, line: &str) -> Result<Report, PoolError> {
        let outcome = self.execute(wallet, line, Some(|_| true)).await;
        outcome.and_then(Outcome::acknowledge)
    }

    /// Like `run_as`, but takes a confirmation callback and does not acknowledge the result.
    pub async fn execute(
        &self,
        wallet: &TestWallet,
        line: &str,
        confirm: Option<Confirm>,
    ) -> Result<Outcome, PoolError> {
        let line = self.with_pool_flags(&format!(
            "{line} --wallet @{} --wallet-password-file @password",
            wallet.name
        ));
        user::execute(self.network.folder.path(), &line, confirm).await
    }

    /// Runs a wallet command that needs no node, and returns its JSON report.
    pub async fn run_offline(&self, name: &str, line: &str) -> Value {
        let line = format!("{line} --wallet @{name} --wallet-password-file @password");
        user::run(self.network.folder.path(), &line)
            .await
            .expect("succeeds")
            .json
    }

    /// Creates a wallet file from a recovery phrase or a viewing key.
    pub fn create_wallet(&self, name: &str, secret: &str) -> TestWallet {
        let wallet =
            Wallet::create(&self.path(name), secret, PASSWORD, SCRYPT_COST).expect("is made");
        TestWallet {
            name: name.to_owned(),
            address: wallet.keys().address().to_string(),
        }
    }

    /// Creates a wallet and makes the given STRK deposits into it from account 0.
    pub async fn funded_wallet(&self, name: &str, deposits: &[&str]) -> TestWallet {
        let wallet = self.create_wallet(name, &user::phrase(name));
        for amount in deposits {
            let line = format!("deposit --asset STRK --amount {amount} --account @account0");
            self.repeat_as(&wallet, &line).await.expect("deposits");
        }
        wallet
    }

    /// Scans and returns the wallet's balance of each asset, separated by spaces.
    pub async fn balance(&self, wallet: &TestWallet) -> String {
        let scan_report = self.run_as(wallet, "scan").await.expect("scans").json;
        let balances = scan_report["assets"]
            .as_array()
            .expect("a list")
            .iter()
            .map(|asset| asset["balance"]["tokens"].as_str().expect("text"));
        balances.collect::<Vec<_>>().join(" ")
    }

    pub async fn start_relayer(&self, options: &str) -> Relayer {
        let line = self.with_pool_flags(&format!(
            "pool relay --listen 127.0.0.1:0 --account @account2 {options}"
        ));
        let folder = self.network.folder.path().to_owned();
        let (url_tx, mut url_rx) = tokio::sync::mpsc::unbounded_channel();
        let task = tokio::task::spawn_local(async move {
            let result = user::run_with(&folder, &line, &|report| {
                drop(url_tx.send(report.json["url"].clone()))
            })
            .await;
            panic!("the relayer stopped: {result:?}");
        });
        Relayer {
            url: url_rx
                .recv()
                .await
                .expect("starts")
                .as_str()
                .expect("an address")
                .to_owned(),
            task,
        }
    }

    pub async fn nonce(&self, account: usize) -> Felt {
        self.network
            .chain()
            .nonce(self.network.accounts[account].address())
            .await
            .expect("a nonce")
    }

    pub async fn block(&self) -> u64 {
        self.network.chain().block().await.expect("a number")
    }

    /// Returns an account's STRK balance in fri.
    pub async fn fri_balance(&self, account: Felt) -> u128 {
        self.network
            .view(STRK, "balance_of", vec![account])
            .await
            .expect("a balance")[0]
            .try_into()
            .expect("fits")
    }

    pub async fn rpc(&self, method: &'static str, params: Value) -> Value {
        self.network
            .node
            .request(method, params)
            .await
            .expect("answers")
    }
}
