//! Provides the shared test fixtures: a local Starknet node, an account, a deployed contract and
//! the session (sequence of transactions) that tests send to it.

use obelysk_protocol::verifier::registered::Registered;
use obelysk_starknet::abi::Abi;
use obelysk_starknet::chain::Chain;
use obelysk_starknet::class::Artifact;
use obelysk_starknet::declare;
use obelysk_starknet::deploy::{self, Deployment};
use obelysk_starknet::devnet::Devnet;
use obelysk_starknet::session::{Options, Session, Step};
use obelysk_starknet::submit::Submission;
use obelysk_starknet::transaction::Call;
use obelysk_starknet::{Account, Felt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

/// Number of transactions in [`Fixture::steps`].
pub const STEP_COUNT: u64 = 5;

/// A local node with an account and the deployed test contract.
pub struct Fixture {
    pub node: Devnet,
    pub account: Account,
    pub contract: Felt,
    pub folder: tempfile::TempDir,
}

/// Environment variable that names a folder with `registered.obr` and a mode 2 `proof.obk`, for
/// tests of the verifier contract.
const PROOF_FOLDER_VARIABLE: &str = "OBELYSK_CHAIN_PROOF";

/// A local node with the deployed verifier contract, and a proof to submit to it.
pub struct VerifierFixture {
    pub node: Devnet,
    pub account: Account,
    pub contract: Felt,
    pub model: Registered,
    pub proof: Vec<u8>,
    folder: tempfile::TempDir,
}

/// Reads a folder's registration and proof.
pub fn read_proof_folder(files: &Path) -> (Registered, Vec<u8>) {
    let read = |name: &str| std::fs::read(files.join(name)).expect("reads");
    let model = Registered::read(&read("registered.obr")).expect("a registration");
    (model, read("proof.obk"))
}

impl VerifierFixture {
    /// Deploys the checked-in verifier, and loads the proof from `OBELYSK_CHAIN_PROOF` or else the
    /// checked-in proof. Returns `None` if `starknet-devnet` is not installed.
    pub async fn new(test: &str) -> Option<Self> {
        let checked_in = || Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/chain/int16");
        let files = std::env::var_os(PROOF_FOLDER_VARIABLE).map_or_else(checked_in, PathBuf::from);
        Self::with_proof_folder(test, &files).await
    }

    /// Like [`Self::new`], with the proof in the folder `files`.
    pub async fn with_proof_folder(test: &str, files: &Path) -> Option<Self> {
        Self::with_class(test, "obelysk", files).await
    }

    /// Like [`Self::with_proof_folder`], with the verifier whose artifacts have this name.
    pub async fn with_class(test: &str, name: &str, files: &Path) -> Option<Self> {
        let node = Devnet::for_test(test, &[]).await?;
        let (model, proof) = read_proof_folder(files);
        let chain = node.chain();
        let account = node.account(0).await.expect("an account");
        let artifacts =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../protocol/cairo/artifacts");
        let compiled = Artifact::read(
            &artifacts.join(format!("{name}.sierra.json")),
            &artifacts.join(format!("{name}.casm.json")),
        );
        let artifact = compiled.expect("compiled");
        let folder = tempfile::tempdir().expect("a folder");
        declare::run(chain, &account, &artifact, &test_options())
            .await
            .expect("declares");
        let deployment = Deployment {
            class: artifact.hash(),
            salt: Felt::ZERO,
            arguments: Vec::new(),
        };
        deploy::run(
            chain,
            &account,
            &deployment,
            test_options(),
            &folder.path().join("deploy"),
        )
        .await
        .expect("deploys");
        Some(Self {
            contract: deployment.address(),
            model,
            proof,
            node,
            account,
            folder,
        })
    }

    /// Splits the proof into transactions. Different salts give independent sessions.
    pub fn submission(&self, salt: Felt) -> Submission {
        Submission::new(
            &self.model,
            &self.proof,
            self.contract,
            self.account.address(),
            salt,
        )
        .expect("is ready")
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Sends the steps in order, with a journal called `name`.
    pub async fn send(&self, name: &str, steps: &[Step]) {
        let session = Session::open(
            self.node.chain(),
            &self.account,
            steps,
            test_options(),
            &self.path(name),
        );
        session.expect("opens").run().await.expect("executed");
    }

    /// Registers the model of a submission.
    pub async fn register(&self, submission: &Submission) {
        self.send(
            "register",
            &[submission
                .model
                .registration(self.contract)
                .expect("a call")],
        )
        .await;
    }
}

/// Returns the compiled test contract.
pub fn artifact() -> Artifact {
    static ARTIFACT: OnceLock<Artifact> = OnceLock::new();
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/artifacts");
    ARTIFACT
        .get_or_init(|| {
            Artifact::read(
                &folder.join("steps.sierra.json"),
                &folder.join("steps.casm.json"),
            )
            .expect("compiled")
        })
        .clone()
}

/// Returns the deployment of the test contract that every test uses.
pub fn deployment() -> Deployment {
    Deployment {
        class: artifact().hash(),
        salt: Felt::from(5),
        arguments: vec![Felt::from(0x746573742_u64)],
    }
}

impl Fixture {
    /// Starts a node and deploys the test contract. Returns `None` if `starknet-devnet` is not
    /// installed.
    pub async fn new(test: &str, arguments: &[&str]) -> Option<Self> {
        let node = Devnet::for_test(test, arguments).await?;
        let account = node.account(0).await.expect("an account");
        let folder = tempfile::tempdir().expect("a folder");
        let options = Options::default();
        declare::run(node.chain(), &account, &artifact(), &options)
            .await
            .expect("declares");
        let journal = folder.path().join("deploy.journal");
        deploy::run(node.chain(), &account, &deployment(), options, &journal)
            .await
            .expect("deploys");
        Some(Self {
            node,
            account,
            contract: deployment().address(),
            folder,
        })
    }

    pub fn chain(&self) -> &Chain {
        self.node.chain()
    }

    pub fn journal(&self) -> PathBuf {
        self.folder.path().join("session.journal")
    }

    pub async fn abi(&self) -> Abi {
        self.chain()
            .abi_at(self.contract)
            .await
            .expect("an interface")
    }

    pub fn steps(&self) -> Vec<Step> {
        steps(self.contract)
    }

    /// Returns the total number of calls that the contract has executed.
    pub async fn executed_calls(&self) -> u64 {
        executed_calls(self.chain(), self.contract).await
    }

    pub async fn nonce(&self) -> u64 {
        let nonce = self
            .chain()
            .nonce(self.account.address())
            .await
            .expect("a nonce");
        u64::try_from(nonce).expect("small")
    }
}

pub async fn executed_calls(chain: &Chain, contract: Felt) -> u64 {
    let response = chain
        .call(&Call::new(contract, "executed", Vec::new()).expect("ASCII"))
        .await
        .expect("answers");
    u64::try_from(response[0]).expect("small")
}

/// Returns the test session: `open`, three `step` calls and `close`.
pub fn steps(contract: Felt) -> Vec<Step> {
    let step = |label: String, name: &str, data: Vec<u64>| {
        Step::new(
            label,
            vec![
                Call::new(contract, name, data.into_iter().map(Felt::from).collect())
                    .expect("ASCII"),
            ],
        )
    };
    let mut steps = vec![step("open".to_owned(), "open", vec![3])];
    // Each `step` takes its index and a length-prefixed array of two numbers.
    steps.extend((0..3).map(|i| step(format!("step {i}"), "step", vec![i, 2, 10 * i, 1])));
    steps.push(step("close".to_owned(), "close", Vec::new()));
    steps
}

/// Returns session options with a timeout that is short enough for tests.
pub fn test_options() -> Options {
    Options {
        patience: Duration::from_secs(30),
        ..Options::default()
    }
}

/// Returns the options of a session that soon gives up on a node that does not answer.
pub fn impatient_options() -> Options {
    Options {
        patience: Duration::from_secs(3),
        ..Options::default()
    }
}
