//! Defines and runs the `obelysk chain` subcommands. Each takes parsed arguments and returns one
//! [`Report`]; printing and exit codes are left to the caller.

use crate::account::Source;
use crate::chain::{Chain, Network};
use crate::class::Artifact;
use crate::deploy::Deployment;
use crate::fee::{Bid, parse_strk, strk};
use crate::origin::{self, Role};
use crate::paymaster::Paymaster;
use crate::release::VERIFIER_ADDRESS;
use crate::rpc::{Rpc, RpcFuture};
use crate::sender::Sender;
use crate::session::Options;
use crate::terminal::note;
use crate::variables::variable;
use crate::{Account, ChainError, declare, deploy};
use clap::{Args, Subcommand};
use obelysk_protocol::verifier::registered::Registered;
use serde_json::{Value, json};
use starknet_rust_core::types::Felt;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::pin::Pin;

mod account;
pub mod answers;
mod contract;
mod cost;
mod key;
mod publish;
mod record;
mod report;
mod submission;
mod verdict;

pub use account::{AccountCommand, CreateArgs, DeployAccountArgs, ImportArgs};
pub use contract::{CallArgs, InvokeArgs};
pub use key::{key_of_lengths, key_report};
pub use record::RecordArgs;
pub use report::{completion_report, describe_transaction, dry_run_report};
pub use submission::{check_compressed, register_and_deliver, submit};
pub use submission::{check_compressed_verifier, check_funds, report_if_verified};
pub use verdict::VerdictArgs;

pub use crate::arguments::parse_arguments;

/// Environment variable with the URL of the RPC node.
pub(crate) const RPC: &str = "OBELYSK_RPC";
/// Fallback for [`RPC`]: the variable that other Starknet tools use.
pub(crate) const FALLBACK_RPC: &str = "STARKNET_RPC";

/// The subcommands of `obelysk chain` that need no prover.
#[derive(Clone, Debug, Subcommand)]
pub enum ChainCommand {
    /// Create, deploy or import a Starknet account.
    #[command(subcommand)]
    Account(AccountCommand),
    /// Estimate the cost of publishing the contracts and submitting a model's proofs. Needs no
    /// account or proof.
    Cost(CostArgs),
    /// Declare and deploy this release's contracts at addresses shared by all users. Skips
    /// contracts that are already published.
    Publish(PublishArgs),
    /// Declare a compiled contract. Does nothing if it is already declared.
    Declare(DeclareArgs),
    /// Deploy a declared contract. Does nothing if it is already deployed.
    Deploy(DeployArgs),
    /// Show the status of the network, and optionally of an account and a contract.
    Status(StatusArgs),
    /// Register a proof's model with the verifier contract. Does nothing if it is already
    /// registered.
    RegisterModel(SubmitArgs),
    /// Timestamp a file by recording its SHA-256 on chain. Does nothing if this machine's
    /// transaction journal shows that this account already recorded it.
    Record(RecordArgs),
    /// Read a function's result from a contract. Needs no account, and changes nothing.
    Call(CallArgs),
    /// Run a function of a contract in a transaction. Repeating an interrupted command resumes it;
    /// repeating a finished one sends another transaction.
    Invoke(Box<InvokeArgs>),
}

/// Options that select the RPC node and the network.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    /// URL of the RPC node, or comma-separated URLs to try in order. Defaults to OBELYSK_RPC, then
    /// to a public node for mainnet or sepolia.
    #[arg(long, value_name = "URL")]
    pub rpc: Option<String>,
    /// Starknet network: mainnet, sepolia, devnet (a local node) or a chain ID. The RPC node must
    /// be on this network.
    #[arg(long, value_name = "NAME")]
    pub network: String,
    /// Encrypted file from `secrets encrypt` that supplies the environment variables named in this
    /// help, if they are not set.
    #[arg(long, value_name = "FILE")]
    pub secrets: Option<PathBuf>,
}

/// Options that select the account that signs and pays.
#[derive(Args, Clone, Debug, Default)]
pub struct AccountArgs {
    /// Account file: JSON with "address" and either "private_key" or "keystore", or an sncast or
    /// starkli account file. Defaults to OBELYSK_STARKNET_ADDRESS and OBELYSK_STARKNET_KEY.
    #[arg(long, value_name = "FILE")]
    pub account: Option<PathBuf>,
    /// Name of the account to use, if the account file contains several.
    #[arg(long, value_name = "NAME", requires = "account")]
    pub account_name: Option<String>,
    /// Encrypted keystore with the private key. The password is read from
    /// OBELYSK_STARKNET_PASSWORD, or prompted for.
    #[arg(long, value_name = "FILE")]
    pub keystore: Option<PathBuf>,
    /// File that contains the keystore password.
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// Address of the account, for use with --keystore.
    #[arg(long, value_name = "HEX", conflicts_with = "account")]
    pub address: Option<String>,
}

/// Options that limit and tune fees.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct FeeArgs {
    /// Maximum total fee for the command in STRK, such as 0.25. Includes fees paid by earlier runs
    /// of the same session.
    #[arg(long, value_name = "STRK", value_parser = parse_strk)]
    pub max_fee: Option<u128>,
    /// Show the estimated cost without sending anything.
    #[arg(long)]
    pub dry_run: bool,
    /// Retry transactions that reverted in an earlier run.
    #[arg(long)]
    pub retry_reverted: bool,
    /// Tip per unit of L2 gas, in fri (10^-18 STRK). A congested network includes higher tips
    /// first.
    #[arg(long, value_name = "FRI", default_value_t = 0)]
    pub tip: u64,
    /// Extra gas that a transaction may use, in percent of the estimate. A transaction that runs
    /// out of gas reverts and still pays its fee [default: 30].
    #[arg(long, value_name = "PERCENT")]
    pub gas_margin: Option<u16>,
    /// Allowed rise in gas prices before a transaction is included, in percent. A lower margin
    /// needs a smaller account balance [default: 100].
    #[arg(long, value_name = "PERCENT")]
    pub price_margin: Option<u16>,
}

/// Options shared by all commands that send transactions: node, account and fees.
#[derive(Args, Clone, Debug)]
pub struct PayArgs {
    /// RPC node and network.
    #[command(flatten)]
    pub node: NodeArgs,
    /// Account that signs and pays.
    #[command(flatten)]
    pub account: AccountArgs,
    /// Fee limits.
    #[command(flatten)]
    pub fee: FeeArgs,
}

/// Arguments of `cost`.
#[derive(Args, Clone, Debug)]
pub struct CostArgs {
    /// Registered name or folder of the model, or a known preset or id. It may use any suite, but must not have hidden
    /// weights.
    #[arg(long)]
    pub model: Option<String>,
    /// Number of tokens in the prompt, or in an encoder's input text.
    #[arg(long, value_name = "N", default_value_t = 7)]
    pub prompt_tokens: u32,
    /// Number of tokens in the completion.
    #[arg(long, value_name = "N", default_value_t = 13)]
    pub max_tokens: u32,
    /// Price of L2 gas, in fri (10^-18 STRK) per unit [default: the current price on --network,
    /// otherwise the minimum price of the public networks].
    #[arg(long, value_name = "FRI")]
    pub(crate) gas_price: Option<u64>,
    /// Network to query for its gas price and published contracts: mainnet, sepolia, devnet (a
    /// local node) or a chain ID.
    #[arg(long, value_name = "NAME")]
    pub network: Option<String>,
    /// URL of the RPC node. Defaults to OBELYSK_RPC, then to a public node for mainnet or sepolia.
    #[arg(long, value_name = "URL", requires = "network")]
    pub rpc: Option<String>,
    /// Also show the STRK balance of this account.
    #[arg(long, value_name = "HEX", value_parser = felt, requires = "network")]
    pub account: Option<Felt>,
}

/// Arguments of `publish`.
#[derive(Args, Clone, Debug)]
pub struct PublishArgs {
    /// Folder with the compiled contracts.
    #[arg(long, value_name = "DIR", default_value = "protocol/cairo/artifacts")]
    pub artifacts: PathBuf,
    /// Address list to add the contracts to once they are published, such as
    /// deploy/starknet/addresses.json.
    #[arg(long, value_name = "FILE")]
    pub(crate) addresses: Option<PathBuf>,
    /// Node, account and fee options.
    #[command(flatten)]
    pub pay: PayArgs,
    /// Publish the verifier of compressed proofs, which serves every default registration, instead of the one
    /// for models that are registered with `--for starknet`.
    #[arg(long)]
    pub compressed: bool,
    /// Also publish the Answers contract, through which other contracts ask a model. Implies --compressed.
    #[arg(long)]
    pub answers: bool,
}

/// Arguments of `declare`.
#[derive(Args, Clone, Debug)]
pub struct DeclareArgs {
    /// Sierra file produced by starknet-compile.
    #[arg(value_name = "SIERRA")]
    pub sierra: PathBuf,
    /// CASM file produced by starknet-sierra-compile.
    #[arg(value_name = "CASM")]
    pub casm: PathBuf,
    /// Node, account and fee options.
    #[command(flatten)]
    pub pay: PayArgs,
}

/// Arguments of `deploy`.
#[derive(Args, Clone, Debug)]
pub struct DeployArgs {
    /// Hash of the declared class.
    #[arg(value_name = "CLASS", value_parser = felt)]
    pub class: Felt,
    /// Constructor arguments, as felts and lists such as "[1, 2]".
    #[arg(value_name = "FELT")]
    pub arguments: Vec<String>,
    /// Salt for the contract address. Distinguishes contracts with the same class and arguments.
    #[arg(long, value_name = "FELT", value_parser = felt, default_value = "0x0")]
    pub salt: Felt,
    /// Node, account and fee options.
    #[command(flatten)]
    pub pay: PayArgs,
}

/// Arguments of `status`.
#[derive(Args, Clone, Debug)]
pub struct StatusArgs {
    /// Address of a contract to inspect.
    #[arg(long, value_name = "HEX", value_parser = felt)]
    pub contract: Option<Felt>,
    /// Address of an account to inspect.
    #[arg(long, value_name = "HEX", value_parser = felt)]
    pub account: Option<Felt>,
    /// RPC node and network.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// A proof file and its model.
#[derive(Args, Clone, Debug)]
pub struct KeyArgs {
    /// Proof file.
    #[arg(value_name = "PROOF")]
    pub proof: PathBuf,
    /// Registered name or folder of the model, or a known preset or id.
    #[arg(long)]
    pub model: String,
}

/// Arguments of `submit` and of `register-model`.
#[derive(Args, Clone, Debug)]
pub struct SubmitArgs {
    /// The proof and its model.
    #[command(flatten)]
    pub about: KeyArgs,
    /// Address of the verifier contract [default: the one that `chain publish --compressed` deploys, or for a
    /// model registered with `--for starknet` the one of `chain publish`].
    #[arg(long, value_name = "HEX", value_parser = felt, default_value = VERIFIER_ADDRESS, hide_default_value = true)]
    pub contract: Felt,
    /// Salt for the session ID. Distinguishes sessions of the same account for the same proof.
    #[arg(long, value_name = "FELT", value_parser = felt, default_value = "0x0")]
    pub salt: Felt,
    /// Register the proof's model first if necessary. --max-fee then covers both registration and
    /// submission.
    #[arg(long)]
    pub register: bool,
    /// Write a JSON receipt to this file.
    #[arg(long, value_name = "FILE")]
    pub receipt: Option<PathBuf>,
    /// URL of a paymaster (SNIP-29) that submits the transactions. It is paid in STRK, up to
    /// --max-fee, or sponsors the fees if OBELYSK_PAYMASTER_KEY holds an API key.
    #[arg(long, value_name = "URL")]
    pub paymaster: Option<String>,
    /// Node, account and fee options.
    #[command(flatten)]
    pub pay: PayArgs,
}

/// The output of a command.
#[derive(Clone, Debug, PartialEq)]
pub struct Report {
    /// Human-readable output, without a trailing newline.
    pub text: String,
    /// Machine-readable output.
    pub json: Value,
}

/// A registered model and the bytes of a proof.
pub type ModelAndProof<'a> = (&'a Registered, &'a [u8]);

/// The future of a running command. It is boxed because every crate that awaits a plain `async fn`
/// would compile its whole body again.
pub type CommandFuture<'a> = Pin<Box<dyn Future<Output = Result<Report, ChainError>> + Send + 'a>>;

impl ChainCommand {
    /// Returns the arguments that name the command's proof and model, if it has any. The caller
    /// loads both and passes them to [`run`].
    pub fn proof_args(&self) -> Option<&KeyArgs> {
        match self {
            Self::RegisterModel(args) => Some(&args.about),
            _ => None,
        }
    }

    /// Returns the model name of a command that takes a model but no proof. The caller loads the
    /// model and passes it to [`run`] with an empty proof.
    pub fn model_without_proof(&self) -> Option<&str> {
        if let Self::Cost(args) = self {
            args.model.as_deref()
        } else {
            None
        }
    }

    /// Returns the path of the encrypted secrets file, if any. The caller decrypts it and passes
    /// the values to [`crate::variables::provide`].
    pub fn secrets(&self) -> Option<&Path> {
        let node = match self {
            Self::Cost(_) => return None,
            Self::Publish(args) => &args.pay.node,
            Self::Account(command) => command.node()?,
            Self::Declare(args) => &args.pay.node,
            Self::Deploy(args) => &args.pay.node,
            Self::Status(args) => &args.node,
            Self::RegisterModel(args) => &args.pay.node,
            Self::Record(args) => &args.pay.node,
            Self::Call(args) => &args.node,
            Self::Invoke(args) => &args.pay.node,
        };
        node.secrets.as_deref()
    }
}

/// Runs a command with the model and proof that [`ChainCommand::proof_args`] names. Journals of
/// sent transactions are stored under `home`.
///
/// # Errors
/// Fails if the command needs `inputs` but has none, if the account or a file cannot be loaded, if
/// the Starknet node is unreachable, or if a transaction is rejected or reverts. [`ChainError`]
/// lists the cases.
pub fn run<'a>(
    command: &'a ChainCommand,
    inputs: Option<ModelAndProof<'a>>,
    home: &'a Path,
) -> CommandFuture<'a> {
    Box::pin(async move {
        match command {
            ChainCommand::Account(command) => account::run(command).await,
            ChainCommand::Cost(args) => cost::cost(args, inputs.map(|(model, _)| model)).await,
            ChainCommand::Publish(args) => publish::publish(args, home).await,
            ChainCommand::Declare(args) => declare(args).await,
            ChainCommand::Deploy(args) => deploy(args, home).await,
            ChainCommand::Status(args) => status(args).await,
            ChainCommand::RegisterModel(args) => {
                let (model, proof) = require_inputs(inputs)?;
                submission::register(args, model, proof, home).await
            }
            ChainCommand::Record(args) => record::record(args, home).await,
            ChainCommand::Call(args) => contract::call(args).await,
            ChainCommand::Invoke(args) => contract::invoke(args, home).await,
        }
    })
}

fn require_inputs(inputs: Option<ModelAndProof<'_>>) -> Result<ModelAndProof<'_>, ChainError> {
    inputs.ok_or_else(|| {
        ChainError::Input("this command needs a model and a proof, but none were loaded".to_owned())
    })
}

impl NodeArgs {
    /// Connects to the first node that responds, and checks that it serves the expected network.
    ///
    /// # Errors
    /// Fails if no URL is available, or with any error of [`Chain::connect`].
    pub async fn connect(&self) -> Result<Chain, ChainError> {
        self.connect_through(None).await
    }

    /// Like [`Self::connect`], but sends all requests through `proxy` if one is given.
    ///
    /// # Errors
    /// Fails like [`Self::connect`] and [`Rpc::with_proxy`].
    pub fn connect_through<'a>(&'a self, proxy: Option<&'a str>) -> RpcFuture<'a, Chain> {
        Box::pin(self.connect_to_first_reachable(proxy))
    }

    async fn connect_to_first_reachable(&self, proxy: Option<&str>) -> Result<Chain, ChainError> {
        let network: Network = self.network.parse()?;
        let urls = self.url()?;
        let mut remaining_urls = urls.as_str();
        loop {
            // A URL may itself contain commas, so split only at a comma that precedes `http`.
            let (url, later_urls) = remaining_urls
                .find(",http")
                .map_or((remaining_urls, ""), |at| {
                    (&remaining_urls[..at], &remaining_urls[at + 1..])
                });
            match Chain::connect_with_client(Rpc::with_proxy(url, proxy)?, &network).await {
                Err(error) if error.is_network() && !later_urls.is_empty() => {
                    note(&format!("trying the next node, because {error}"))
                }
                result => return result,
            }
            remaining_urls = later_urls;
        }
    }

    /// Returns the URL from `--rpc`, else from the environment, else the URL of a public node for
    /// the network.
    ///
    /// # Errors
    /// Fails if none of these is available.
    pub fn url(&self) -> Result<String, ChainError> {
        let url = self.rpc.clone().or_else(|| {
            variable(RPC)
                .or(variable(FALLBACK_RPC))
                .map(|url| url.to_string())
        });
        let url = url.or_else(|| self.network.parse::<Network>().ok()?.public_node());
        url.ok_or_else(|| ChainError::Input(format!("no node URL: pass --rpc URL, or set {RPC}")))
    }
}

impl AccountArgs {
    /// Loads the account.
    ///
    /// # Errors
    /// Fails like [`Account::load`].
    pub fn load(&self) -> Result<Account, ChainError> {
        Account::load(&self.source(None))
    }

    fn source(&self, network: Option<&str>) -> Source {
        Source {
            file: self.account.clone(),
            name: self.account_name.clone(),
            network: network.map(str::to_owned),
            keystore: self.keystore.clone(),
            password_file: self.password_file.clone(),
            address: self.address.clone(),
        }
    }
}

impl PayArgs {
    /// Loads the account for the selected network and applies the fee options to it.
    ///
    /// # Errors
    /// Fails like [`Account::load`].
    pub fn load(&self) -> Result<Account, ChainError> {
        Ok(Account::load(&self.account.source(Some(&self.node.network)))?.with_bid(self.fee.bid()))
    }

    /// Loads the account and connects to the node. Journals are stored under `home`.
    ///
    /// # Errors
    /// Fails like [`Self::load`] and [`NodeArgs::connect`].
    pub fn sender<'a>(&'a self, home: &'a Path) -> RpcFuture<'a, Sender> {
        Box::pin(async move {
            Ok(Sender {
                account: self.load()?,
                chain: self.node.connect().await?,
                home: home.to_owned(),
            })
        })
    }
}

impl SubmitArgs {
    /// Loads the account and attaches the paymaster, if one is given.
    ///
    /// # Errors
    /// Fails like [`AccountArgs::load`] and [`Paymaster::new`].
    pub fn account(&self) -> Result<Account, ChainError> {
        let paymaster = self.paymaster.as_deref().map(Paymaster::new).transpose()?;
        Ok(self.pay.load()?.with_paymaster(paymaster))
    }
}

impl FeeArgs {
    /// Returns the tip and the margins, with their defaults.
    pub fn bid(&self) -> Bid {
        let defaults = Bid::default();
        Bid {
            tip: self.tip,
            gas_margin: self.gas_margin.unwrap_or(defaults.gas_margin),
            price_margin: self.price_margin.unwrap_or(defaults.price_margin),
        }
    }

    /// Converts the fee options into session options.
    pub fn options(&self) -> Options {
        Options {
            max_fee: self.max_fee,
            retry_reverted: self.retry_reverted,
            ..Options::default()
        }
    }
}

async fn declare(args: &DeclareArgs) -> Result<Report, ChainError> {
    let mut artifact = Artifact::read(&args.sierra, &args.casm)?;
    let account = args.pay.load()?;
    let chain = args.pay.node.connect().await?;
    if chain.is_local() {
        artifact = artifact.with_standard_abi_layout()?;
    }
    let class = artifact.hash();
    if args.pay.fee.dry_run {
        let estimates = declare::estimate_with_libraries(&chain, &account, &artifact).await?;
        return Ok(dry_run_report(
            &format!("class {class:#x}"),
            "declared",
            json!({ "class": class }),
            &estimates,
        ));
    }
    let landed = declare::run(&chain, &account, &artifact, &args.pay.fee.options()).await?;
    Ok(completion_report(
        &chain,
        &format!("class {class:#x}"),
        "declared",
        json!({ "class": class, "casm": artifact.casm_hash() }),
        landed.as_ref(),
    ))
}

async fn deploy(args: &DeployArgs, home: &Path) -> Result<Report, ChainError> {
    let deployment = Deployment {
        class: args.class,
        salt: args.salt,
        arguments: parse_arguments(&args.arguments).map_err(ChainError::Input)?,
    };
    let account = args.pay.load()?;
    let chain = args.pay.node.connect().await?;
    let address = deployment.address();
    let details = json!({ "contract": address, "class": args.class });
    if args.pay.fee.dry_run {
        let estimate = deploy::estimate(&chain, &account, &deployment).await?;
        return Ok(dry_run_report(
            &format!("contract {address:#x}"),
            "deployed",
            details,
            estimate.as_slice(),
        ));
    }
    let journal = deployment.journal(&chain, &account, home);
    let landed = deploy::run(
        &chain,
        &account,
        &deployment,
        args.pay.fee.options(),
        &journal,
    )
    .await?;
    let mut report = completion_report(
        &chain,
        &format!("contract {address:#x}"),
        "deployed",
        details,
        landed.as_ref(),
    );
    if let Some(page) = chain.network().contract_page(address) {
        let _ = write!(report.text, "\n{page}");
    }
    Ok(report)
}

async fn status(args: &StatusArgs) -> Result<Report, ChainError> {
    let chain = args.node.connect().await?;
    let block = chain.block().await?;
    let mut text = format!(
        "{} at block {block}, through {}",
        chain.network(),
        chain.node()
    );
    let mut details =
        json!({ "network": chain.network().to_string(), "node": chain.node(), "block": block });
    if let Some(account) = args.account {
        let nonce = chain.nonce(account).await?;
        let balance = chain.balance(account).await?;
        let _ = write!(
            text,
            "\naccount {account:#x}: {} STRK, nonce {nonce}",
            strk(balance)
        );
        details["account"] = json!({ "address": account, "nonce": nonce, "strk": strk(balance) });
    }
    if let Some(address) = args.contract {
        let class = chain
            .class_hash_at(address)
            .await?
            .ok_or(ChainError::NoContract { address })?;
        let abi = chain.abi_at(address).await?;
        let names: Vec<&str> = abi
            .functions()
            .iter()
            .map(|function| function.name.as_str())
            .collect();
        let _ = write!(
            text,
            "\ncontract {address:#x}: class {class:#x}, entry points {}",
            names.join(", ")
        );
        let (role, description) = describe_role(&chain, address, class).await?;
        let _ = write!(text, "\n{description}");
        details["contract"] =
            json!({ "address": address, "class": class, "entry_points": names, "role": role });
    }
    Ok(Report {
        text,
        json: details,
    })
}

/// Returns the contract's role if it has been an Obelysk contract ever since its deployment, and a
/// human-readable description of the result.
async fn describe_role(
    chain: &Chain,
    address: Felt,
    class: Felt,
) -> Result<(Option<&'static str>, String), ChainError> {
    let Some(role) = Role::from_class(class) else {
        return Ok((
            None,
            "it is neither the verifier nor the records contract of an Obelysk release".to_owned(),
        ));
    };
    match origin::check(chain, address, role, None).await {
        Ok(()) => Ok((
            Some(role.name()),
            format!(
                "it is the {} contract of an Obelysk release, and has never had another class",
                role.name()
            ),
        )),
        Err(ChainError::Origin { role, reason, .. }) => Ok((
            None,
            format!("do not trust it as the {role} contract: {reason}"),
        )),
        Err(error) => Err(error),
    }
}

/// Parses a felt from decimal, or from hexadecimal with the prefix `0x` in any letter case.
///
/// # Errors
/// Returns a message for the user if `text` is not a number below the field's prime.
pub fn felt(text: &str) -> Result<Felt, String> {
    crate::number::parse(text)
        .ok_or_else(|| format!("{text} is not a valid felt: write it like 0x2a or 42"))
}
