//! Defines the command-line arguments of the wallet and pool commands.
//!
//! A note is a hidden amount in the shielded pool, and a spend is a transaction that consumes
//! notes. A relayer submits spends for others; the screener is the account that admits deposits.

use crate::ledger::MAX_CONFIRMATIONS;
use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use obelysk_starknet::Felt;
use obelysk_starknet::command::{NodeArgs, PayArgs, felt};
use obelysk_starknet::fee::parse_strk;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Commands of the shielded pool.
#[derive(Clone, Debug, Subcommand)]
pub enum ShieldedCommand {
    /// Create, restore and inspect a wallet for shielded pools.
    #[command(subcommand)]
    Wallet(WalletCommand),
    /// Deposit tokens into a shielded pool; the account and amount are public.
    Deposit(DepositArgs),
    /// Pay another wallet inside a pool; the payer, payee and amount are hidden.
    Transfer(TransferArgs),
    /// Withdraw from a pool; the receiving account and amount are public, the payer is not.
    Withdraw(WithdrawArgs),
    /// Make the payments listed in a file; all are validated first, and none is paid twice.
    Batch(BatchArgs),
    /// Find a wallet's funds in a pool, and show its balances.
    Scan(ScanArgs),
    /// Deploy, operate and inspect a shielded pool.
    #[command(subcommand)]
    Pool(PoolCommand),
}

/// Commands that manage a wallet file.
#[derive(Clone, Debug, Subcommand)]
pub enum WalletCommand {
    /// Create a wallet and show its 24-word recovery phrase.
    Create(WalletArgs),
    /// Restore a wallet from its recovery phrase, or create a view-only wallet from a viewing key.
    Restore(RestoreArgs),
    /// Show the address and the balances as of the latest scan, or export a viewing key.
    Info(InfoArgs),
    /// Show the 24-word recovery phrase again.
    Phrase(WalletArgs),
    /// Change the wallet's password.
    Password(PasswordArgs),
}

/// Commands that manage a pool.
#[derive(Clone, Debug, Subcommand)]
pub enum PoolCommand {
    /// Show the pool's assets, its pending deposits, and how many deposits a withdrawal can hide
    /// among.
    Status(ReadArgs),
    /// Check that a payment is in the pool and show its details, given the opening that `transfer`
    /// printed.
    Check(CheckArgs),
    /// Deploy a pool, declaring this release's contract classes if needed. Does nothing if the pool
    /// exists.
    Deploy(NewPoolArgs),
    /// Run a relayer, which submits other users' spends for a fee so that their accounts stay
    /// hidden.
    Relay(RelayArgs),
    /// Add a token to the pool (owner only).
    Register(AssetArgs),
    /// Change a shielded pool's settings: pause deposits, or set an asset's cap, the deposit
    /// screener or the recommended relayer (owner only).
    Set(SetArgs),
    /// Admit pending deposits, turning them into notes (screener only).
    Admit(AdmitArgs),
    /// Take back a pending deposit.
    Reclaim(ReclaimArgs),
}

/// Options that select and unlock the wallet.
#[derive(Args, Clone, Debug)]
pub struct WalletArgs {
    /// Wallet file [default: wallet.obw in the home folder].
    #[arg(long, value_name = "FILE")]
    pub wallet: Option<PathBuf>,
    /// File with the wallet's password. Otherwise it is read from OBELYSK_WALLET_PASSWORD or
    /// prompted for.
    #[arg(long, value_name = "FILE")]
    pub wallet_password_file: Option<PathBuf>,
}

/// Options that select the pool.
#[derive(Args, Clone, Debug)]
pub struct PoolLocationArgs {
    /// Address of the pool contract. Defaults to OBELYSK_POOL, then to the pool that `pool deploy`
    /// last recorded for the network.
    #[arg(long, alias = "pool-contract", value_name = "HEX", value_parser = felt)]
    pub pool: Option<Felt>,
    /// Proxy for connections to the RPC node and the relayer, such as Tor at
    /// socks5h://127.0.0.1:9050.
    #[arg(long, value_name = "URL")]
    pub proxy: Option<String>,
}

/// Options of commands that read from a pool.
#[derive(Args, Clone, Debug)]
pub struct ReadArgs {
    /// The pool to read.
    #[command(flatten)]
    pub place: PoolLocationArgs,
    /// The Starknet node to query.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// Options of commands that send a transaction to a pool.
#[derive(Args, Clone, Debug)]
pub struct SendArgs {
    /// The pool to send to.
    #[command(flatten)]
    pub place: PoolLocationArgs,
    /// The Starknet node and the paying account.
    #[command(flatten)]
    pub pay: PayArgs,
}

/// Options of commands that spend notes.
#[derive(Args, Clone, Debug)]
pub struct SpendArgs {
    /// Relayer that submits the spend. Its fee is paid in the spent asset, and --max-fee is then in
    /// that asset (by default 1 % of the amount).
    #[arg(long, value_name = "URL")]
    pub relayer: Option<String>,
    /// Submit from your own account instead of a relayer. This makes the account public.
    #[arg(long, conflicts_with = "relayer")]
    pub direct: bool,
    /// Minimum age of the notes to spend, in blocks. A non-default value makes the spend stand out
    /// [default: 10, on a local node 0].
    #[arg(long, value_name = "BLOCKS", value_parser = clap::value_parser!(u64).range(..=MAX_CONFIRMATIONS))]
    pub confirmations: Option<u64>,
    /// Also spend notes reserved by other interrupted payments. Those payments can then no longer
    /// be completed.
    #[arg(long)]
    pub abandon: bool,
    /// Send a payment again even though an earlier attempt may still execute (if the RPC node is
    /// behind or dishonest). This can pay twice.
    #[arg(long)]
    pub remake: bool,
    /// The wallet to spend from.
    #[command(flatten)]
    pub wallet: WalletArgs,
    /// The pool, node and paying account.
    #[command(flatten)]
    pub send: SendArgs,
}

/// Options of `deposit`, `transfer` and `withdraw` that make a retry safe.
#[derive(Args, Clone, Debug, Default)]
#[non_exhaustive]
pub(crate) struct RetryArgs {
    /// Idempotency key, such as an invoice number. The wallet pays each key once, however often the
    /// command is repeated.
    #[arg(long, value_name = "KEY")]
    pub id: Option<String>,
}

/// The asset and amount of a payment.
#[derive(Args, Clone, Debug)]
pub struct AmountArgs {
    /// The token's symbol, its address, or its id in the pool.
    #[arg(long)]
    pub asset: String,
    /// Amount in tokens, like 1.5. When spending from a wallet, `all` is also accepted; `withdraw`
    /// rounds it down to three significant digits, unless you pass `--exact`.
    #[arg(long, value_name = "TOKENS")]
    pub amount: String,
}

/// Arguments of `wallet restore`.
#[derive(Args, Clone, Debug)]
pub struct RestoreArgs {
    /// File with the 24-word recovery phrase or the viewing key. Otherwise it is prompted for.
    #[arg(long, value_name = "FILE")]
    pub from: Option<PathBuf>,
    /// The wallet to create.
    #[command(flatten)]
    pub wallet: WalletArgs,
}

/// The scope of a viewing key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ViewingKeyKind {
    /// Reveals received payments.
    Incoming,
    /// Reveals received payments and spends.
    Full,
}

/// Arguments of `wallet info`.
#[derive(Args, Clone, Debug)]
pub struct InfoArgs {
    /// Export a viewing key. It gives permanent read access, but cannot spend.
    #[arg(long, value_name = "KIND", ignore_case = true)]
    pub viewing_key: Option<ViewingKeyKind>,
    /// The wallet to inspect.
    #[command(flatten)]
    pub wallet: WalletArgs,
}

/// Arguments of `wallet password`.
#[derive(Args, Clone, Debug)]
pub struct PasswordArgs {
    /// File with the new password. Otherwise it is prompted for.
    #[arg(long, value_name = "FILE")]
    pub new_password_file: Option<PathBuf>,
    /// The wallet to change.
    #[command(flatten)]
    pub wallet: WalletArgs,
}

/// Arguments of `deposit`.
#[derive(Args, Clone, Debug)]
pub struct DepositArgs {
    /// The asset and amount.
    #[command(flatten)]
    pub sum: AmountArgs,
    /// Address of the wallet that receives the note [default: this wallet].
    #[arg(long, value_name = "ADDRESS")]
    pub to: Option<String>,
    /// Account that may reclaim the deposit while it awaits screening [default: the paying
    /// account].
    #[arg(long, value_name = "HEX")]
    pub refund: Option<String>,
    /// Print the contract calls instead of sending them, so that another account can submit them
    /// (only once). Needs no account.
    #[arg(long, requires = "refund")]
    pub calls: bool,
    /// Make a deposit again although an earlier attempt was seen in a block or may still be
    /// included. This can pay twice.
    #[arg(long, conflicts_with = "calls")]
    pub remake: bool,
    /// The wallet to use.
    #[command(flatten)]
    pub wallet: WalletArgs,
    /// The pool, node and paying account.
    #[command(flatten)]
    pub send: SendArgs,
}

/// Arguments of `transfer`.
#[derive(Args, Clone, Debug)]
pub struct TransferArgs {
    /// The asset and amount.
    #[command(flatten)]
    pub sum: AmountArgs,
    /// The payee's address (obk1…), or only its `owner` value when used with --to-viewing-key.
    #[arg(long, value_name = "ADDRESS")]
    pub to: String,
    /// The payee's `public_viewing_key`. Unlike an address, it has no checksum.
    #[arg(long, value_name = "HEX")]
    pub to_viewing_key: Option<String>,
    /// The wallet to spend from, and the way to submit the spend.
    #[command(flatten)]
    pub spend: SpendArgs,
}

/// Arguments of `withdraw`.
#[derive(Args, Clone, Debug)]
pub struct WithdrawArgs {
    /// The asset and amount.
    #[command(flatten)]
    pub sum: AmountArgs,
    /// Starknet account that receives the tokens.
    #[arg(long, value_name = "HEX")]
    pub to: String,
    /// The wallet to spend from, and the way to submit the spend.
    #[command(flatten)]
    pub spend: SpendArgs,
}

/// Arguments of `batch`.
#[derive(Args, Clone, Debug)]
pub struct BatchArgs {
    /// CSV table with the columns action, asset, amount and to, or JSON with these keys.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Pay lines again that were already paid: in a finished batch with the same file name, or recently.
    #[arg(long)]
    pub again: bool,
    /// The wallet to spend from, and the way to submit the spends.
    #[command(flatten)]
    pub spend: SpendArgs,
}

/// Arguments of `scan`.
#[derive(Args, Clone, Debug)]
pub struct ScanArgs {
    /// Import a note from its opening (obkpay1…), for a payment whose memo cannot be decrypted.
    #[arg(long, value_name = "TEXT")]
    pub opening: Option<String>,
    /// Rescan all events, for example after using an untrusted RPC node. Payments and openings are
    /// kept.
    #[arg(long)]
    pub from_start: bool,
    /// The wallet to update.
    #[command(flatten)]
    pub wallet: WalletArgs,
    /// The pool and node to read from.
    #[command(flatten)]
    pub look: ReadArgs,
}

/// Arguments of `pool check`.
#[derive(Args, Clone, Debug)]
pub struct CheckArgs {
    /// The payment opening that `transfer` printed (obkpay1…).
    #[arg(value_name = "OPENING")]
    pub opening: String,
    /// Require the payment to be for this wallet address.
    #[arg(long, value_name = "ADDRESS")]
    pub to: Option<String>,
    /// The pool and node to read from.
    #[command(flatten)]
    pub look: ReadArgs,
}

/// Arguments of `pool deploy`.
#[derive(Args, Clone, Debug)]
pub struct NewPoolArgs {
    /// Permanent owner account, which adds tokens, sets caps and pauses deposits [default: the
    /// paying account].
    #[arg(long, value_name = "HEX", value_parser = felt)]
    pub owner: Option<Felt>,
    /// Account that must approve each deposit. Without a screener, all deposits are admitted.
    #[arg(long, value_name = "HEX", value_parser = felt, default_value = "0x0")]
    pub screener: Felt,
    /// Account of the relayer that the pool recommends. Anyone may relay.
    #[arg(long, value_name = "HEX", value_parser = felt, default_value = "0x0")]
    pub relayer: Felt,
    /// Class hash of the spend verifier. Only this release's class is accepted, because wallets
    /// refuse any other.
    #[arg(long, value_name = "HEX", value_parser = felt)]
    pub verifier: Option<Felt>,
    /// Salt that distinguishes pools with the same accounts.
    #[arg(long, value_name = "FELT", value_parser = felt, default_value = "0x0")]
    pub salt: Felt,
    /// Folder with the compiled contracts.
    #[arg(long, value_name = "DIR", default_value = "protocol/cairo/artifacts")]
    pub artifacts: PathBuf,
    /// The Starknet node and the paying account.
    #[command(flatten)]
    pub pay: PayArgs,
}

/// Arguments of `pool relay`.
#[derive(Args, Clone, Debug)]
pub struct RelayArgs {
    /// Fee per spend of an asset, in tokens, like STRK=3. Repeat it for each asset to relay.
    /// --max-fee limits the gas cost of each spend.
    #[arg(long, value_name = "ASSET=TOKENS", required = true)]
    pub fee: Vec<String>,
    /// Address to listen on for wallets, over plain HTTP.
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:7460")]
    pub listen: SocketAddr,
    /// Stop accepting spends once reverted ones have cost this many STRK.
    #[arg(long, value_name = "STRK", value_parser = parse_strk, default_value = "5")]
    pub max_loss: u128,
    /// The pool, node and paying account.
    #[command(flatten)]
    pub send: SendArgs,
}

/// Arguments of `pool register`.
#[derive(Args, Clone, Debug)]
pub struct AssetArgs {
    /// STRK, or the address of a token whose balances change only through transfers.
    #[arg(long, value_name = "HEX")]
    pub token: String,
    /// Maximum amount of this token in the pool. It limits the loss that a bug can cause.
    #[arg(long, value_name = "TOKENS")]
    pub cap: String,
    /// Minimum deposit, in tokens. It cannot be changed later.
    #[arg(long = "min-deposit", value_name = "TOKENS")]
    pub least: String,
    /// The pool, node and paying account.
    #[command(flatten)]
    pub send: SendArgs,
}

/// Arguments of `pool set`.
#[derive(Args, Clone, Debug)]
#[command(group(ArgGroup::new("setting").required(true).multiple(true).args(["pause", "resume", "cap", "screener", "relayer"])))]
pub struct SetArgs {
    /// Stop accepting deposits. Spends remain possible.
    #[arg(long, conflicts_with = "resume")]
    pub pause: bool,
    /// Accept deposits again.
    #[arg(long)]
    pub resume: bool,
    /// Maximum amount of an asset in the pool, in tokens, like STRK=1000. Can be repeated.
    #[arg(long, value_name = "ASSET=TOKENS")]
    pub cap: Vec<String>,
    /// Account that must approve each deposit; 0 for none.
    #[arg(long, value_name = "HEX", value_parser = felt)]
    pub screener: Option<Felt>,
    /// Account of the relayer that the pool recommends; 0 for none.
    #[arg(long, value_name = "HEX", value_parser = felt)]
    pub relayer: Option<Felt>,
    /// The pool, node and paying account.
    #[command(flatten)]
    pub send: SendArgs,
}

/// Arguments of `pool admit`.
#[derive(Args, Clone, Debug)]
pub struct AdmitArgs {
    /// Numbers of the deposits to admit, as shown by `pool status`.
    #[arg(value_name = "DEPOSIT", required_unless_present = "all")]
    pub deposits: Vec<u64>,
    /// Admit the oldest pending deposits, as many as fit in one transaction.
    #[arg(long, conflicts_with = "deposits")]
    pub all: bool,
    /// The pool, node and paying account.
    #[command(flatten)]
    pub send: SendArgs,
}

/// Arguments of `pool reclaim`.
#[derive(Args, Clone, Debug)]
pub struct ReclaimArgs {
    /// Number of the deposit, as shown by `deposit` and `pool status`.
    #[arg(value_name = "DEPOSIT")]
    pub deposit: u64,
    /// The pool, node and paying account, which must be the deposit's refund address.
    #[command(flatten)]
    pub send: SendArgs,
}
