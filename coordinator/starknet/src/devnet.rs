//! Runs a real `starknet-devnet` process on a free port for tests, and kills it on drop.
//!
//! Its predeployed accounts use Obelysk's account class, with a version field that makes the node
//! charge gas as public networks do. Their keys are public, so the node is for local tests only.

use crate::chain::{Chain, Network};
use crate::class::GAS_PRICED_SIERRA_VERSION;
use crate::fee::MIN_L2_PRICE;
use crate::{Account, ChainError};
use serde_json::{Value, json};
use starknet_rust_core::types::Felt;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

/// Environment variable with the path of the `starknet-devnet` binary.
pub(crate) const PROGRAM: &str = "OBELYSK_DEVNET";
/// Environment variable that makes tests fail instead of being skipped when the binary is missing.
pub(crate) const REQUIRED: &str = "REQUIRE_DEVNET";
/// Class of the predeployed accounts.
const ACCOUNT_CLASS_JSON: &[u8] =
    include_bytes!("../../../protocol/cairo/artifacts/account.sierra.json");
/// Initial balance of each predeployed account, in fri: enough for any test.
const INITIAL_BALANCE: &str = "1000000000000000000000000000000";
/// The devnet flag for the L2 gas price. Its default is an eighth of the minimum price on public
/// networks.
const GAS_PRICE_FLAG: &str = "--l2-gas-price-fri";
/// Text that the devnet prints just before its listen address.
const LISTEN_ADDRESS_PREFIX: &str = "listening on ";
/// Start-up timeout. The devnet normally starts in a second, or in several on a machine that is
/// also compiling.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running `starknet-devnet` process.
#[derive(Debug)]
pub struct Devnet {
    child: Child,
    url: String,
    chain: Chain,
    /// Contains the account class file. The node reads it only once, but may be restarted.
    _folder: tempfile::TempDir,
}

impl Devnet {
    /// Finds the binary: the path in `OBELYSK_DEVNET`, else on `PATH`.
    pub fn find() -> Option<PathBuf> {
        if let Some(path) = std::env::var_os(PROGRAM).filter(|p| !p.is_empty()) {
            return Some(path.into());
        }
        let path = std::env::var_os("PATH")?;
        std::env::split_paths(&path)
            .map(|folder| folder.join("starknet-devnet"))
            .find(|file| file.is_file())
    }

    /// Starts a node for a test. If the binary is missing, prints a `SKIPPED` line and returns
    /// `None`.
    ///
    /// # Panics
    /// Panics if the binary is missing and `REQUIRE_DEVNET=1` is set, or if the node does not
    /// start.
    pub async fn for_test(test: &str, arguments: &[&str]) -> Option<Self> {
        let Some(program) = Self::find() else {
            assert!(
                std::env::var(REQUIRED).as_deref() != Ok("1"),
                "{test}: no starknet-devnet on PATH or in {PROGRAM}"
            );
            // Write directly to stderr, because the test harness hides the output of passing tests.
            // Use a single write, because tests run in parallel.
            let line = format!(
                "\nSKIPPED {test}: no starknet-devnet on PATH or in {PROGRAM}; {REQUIRED}=1 makes \
                 this a failure\n"
            );
            let _ = std::io::stderr().write_all(line.as_bytes());
            return None;
        };
        match Self::start(&program, arguments).await {
            Ok(node) => Some(node),
            Err(error) => panic!("{test}: {error}"),
        }
    }

    /// Starts a node on a free port, passing it the extra `arguments`.
    ///
    /// # Errors
    /// Fails if the binary cannot be run, exits, or does not listen within a minute.
    pub async fn start(program: &Path, arguments: &[&str]) -> Result<Self, ChainError> {
        let devnet_error =
            |reason: String| ChainError::Devnet(format!("{}: {reason}", program.display()));
        let folder = tempfile::tempdir().map_err(|e| devnet_error(e.to_string()))?;
        let class = folder.path().join("account.json");
        std::fs::write(&class, with_gas_pricing(ACCOUNT_CLASS_JSON)?)
            .map_err(|e| devnet_error(e.to_string()))?;
        let mut command = Command::new(program);
        command.args([
            "--host",
            "127.0.0.1",
            "--port",
            "0",
            "--seed",
            "7",
            "--accounts",
            "3",
            "--timeout",
            "600",
        ]);
        command
            .args([
                "--initial-balance",
                INITIAL_BALANCE,
                "--account-class-custom",
            ])
            .arg(&class)
            .args(arguments);
        if !arguments.contains(&GAS_PRICE_FLAG) {
            command.args([GAS_PRICE_FLAG, &MIN_L2_PRICE.to_string()]);
        }
        command
            .env("NO_COLOR", "1")
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let child = command
            .spawn()
            .map_err(|e| devnet_error(format!("{e}: is this binary built for this machine?")))?;
        let mut guard = ChildGuard(Some(child));
        let port = guard.wait_for_port().await.ok_or_else(|| {
            devnet_error(format!(
                "it did not listen within {START_TIMEOUT:?}; run it by hand to see why"
            ))
        })?;
        let url = format!("http://127.0.0.1:{port}/rpc");
        let chain = Chain::connect(&url, &Network::LOCAL).await?;
        let child = guard
            .0
            .take()
            .ok_or_else(|| devnet_error("the process handle is missing".to_owned()))?;
        Ok(Self {
            child,
            url,
            chain,
            _folder: folder,
        })
    }

    /// Returns the node's RPC URL.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns a connection to the node.
    pub fn chain(&self) -> &Chain {
        &self.chain
    }

    /// Returns one of the three predeployed accounts.
    ///
    /// # Errors
    /// Fails if the node is unreachable or `index` is greater than 2.
    pub async fn account(&self, index: usize) -> Result<Account, ChainError> {
        let accounts = self
            .chain
            .devnet_request("devnet_getPredeployedAccounts", json!({}))
            .await?;
        let felt = |name: &str| {
            accounts[index][name]
                .as_str()
                .and_then(|text| Felt::from_hex(text).ok())
        };
        match (felt("address"), felt("private_key")) {
            (Some(address), Some(key)) => Account::new(address, &key),
            _ => Err(ChainError::Devnet(format!(
                "there is no predeployed account {index}"
            ))),
        }
    }

    /// Calls an RPC method of the node directly, such as `devnet_createBlock`.
    ///
    /// # Errors
    /// Fails if the node returns an error or is unreachable.
    pub async fn request(&self, method: &'static str, params: Value) -> Result<Value, ChainError> {
        self.chain.devnet_request(method, params).await
    }

    /// Kills the node immediately, simulating a crash.
    pub fn kill(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Devnet {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Kills the child process on drop, unless it has been taken out of the guard.
struct ChildGuard(Option<Child>);

impl ChildGuard {
    /// Waits for the process to print its port. A thread keeps draining stdout, because a full pipe
    /// would block the process.
    async fn wait_for_port(&mut self) -> Option<u16> {
        let output = self.0.as_mut()?.stdout.take()?;
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if let Some(at) = line.find(LISTEN_ADDRESS_PREFIX) {
                    let address = line[at + LISTEN_ADDRESS_PREFIX.len()..].trim();
                    let _ = sender.send(
                        address
                            .rsplit(':')
                            .next()
                            .and_then(|port| port.parse().ok()),
                    );
                }
            }
        });
        tokio::task::spawn_blocking(move || receiver.recv_timeout(START_TIMEOUT).ok().flatten())
            .await
            .ok()
            .flatten()
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if let Some(child) = &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Returns the class with its version field set so that the node charges Sierra gas. No hash
/// depends on this field.
fn with_gas_pricing(class: &[u8]) -> Result<Vec<u8>, ChainError> {
    let mut class: Value =
        serde_json::from_slice(class).map_err(|e| ChainError::Devnet(e.to_string()))?;
    class["contract_class_version"] = json!(GAS_PRICED_SIERRA_VERSION);
    Ok(class.to_string().into_bytes())
}
