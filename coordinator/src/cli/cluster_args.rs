//! Arguments of the commands on clusters: coordinators, tokens, nodes.

use super::exit::EXIT_CODES;
use clap::{Args, Subcommand};
use obelysk_coordinator::onchain::SubmitSettings;
use obelysk_starknet::command::AccountArgs;
use std::path::PathBuf;

/// Commands on coordinators.
#[derive(Debug, Subcommand)]
pub enum CoordinatorCommand {
    /// Serve nodes and clients until interrupted.
    Serve(ServeArgs),
    /// Become one of several coordinators of a cluster, and serve. Started again with `coordinator serve`, or with this.
    Join(CoordinatorJoinArgs),
    /// Show the coordinators of a cluster, and which of them leads.
    #[command(after_help = EXIT_CODES)]
    Members {
        /// Whose question.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Say whether the coordinator at one address answers, whatever the others do: for supervisors and probes.
    #[command(after_help = EXIT_CODES)]
    Alive {
        /// Where it listens.
        #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7450")]
        at: String,
        /// Fail, too, while it neither leads nor votes under a leader.
        #[arg(long)]
        ready: bool,
        /// Whose question.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Take a coordinator out, for good: its folder does not return.
    #[command(after_help = EXIT_CODES)]
    Remove {
        /// Its id, or a beginning of it that only it has.
        id: String,
        /// Whose order.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List results of nodes that were not accepted, or judge one of them again.
    #[command(after_help = EXIT_CODES)]
    Evidence(EvidenceArgs),
    /// Let another coordinator lead.
    #[command(after_help = EXIT_CODES)]
    Transfer {
        /// Its id, or a beginning of it that only it has.
        id: String,
        /// Whose order.
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Arguments of `coordinator evidence`.
#[derive(Debug, Args)]
pub struct EvidenceArgs {
    /// The coordinator's folder [default: `coordinator` in the home folder].
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// Judge this case again, with the model's own registration.
    #[arg(long, value_name = "CASE", requires = "model")]
    pub judge: Option<PathBuf>,
    /// Registered name or folder of the case's model.
    #[arg(long)]
    pub model: Option<String>,
}

/// Arguments of `coordinator join`.
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub struct CoordinatorJoinArgs {
    /// Whose order: a copy of the administrator's file of the cluster. Not needed by a coordinator that has joined.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// How to serve.
    #[command(flatten)]
    pub serve: ServeArgs,
}

/// What `coordinator serve` does with proofs of models for contracts.
#[derive(Args, Clone, Debug, Default)]
pub struct OnChainArgs {
    /// Have a contract verify proofs of models registered with `--suite poseidon252` when their jobs end.
    #[arg(long)]
    pub submit: bool,
    /// The verifier contract.
    #[arg(long, value_name = "HEX")]
    pub contract: Option<String>,
    /// Its chain: mainnet, sepolia, devnet (a local node) or an identifier.
    #[arg(long, value_name = "NAME")]
    pub network: Option<String>,
    /// Address of a node of that chain; else that in OBELYSK_RPC.
    #[arg(long, value_name = "URL")]
    pub rpc: Option<String>,
    /// Who signs and pays.
    #[command(flatten)]
    pub account: AccountArgs,
    /// Most STRK for each proof, like 0.25.
    #[arg(long, value_name = "STRK")]
    pub max_fee: Option<String>,
    /// Service that carries the transactions in, as for `obelysk submit`.
    #[arg(long, value_name = "URL")]
    pub paymaster: Option<String>,
}

impl OnChainArgs {
    /// Settings with what was given here in their place.
    pub fn over(self, settings: SubmitSettings) -> SubmitSettings {
        let AccountArgs { account, account_name, keystore, password_file, address } = self.account;
        // Half of one account with half of another would be neither.
        let own = account.is_some() || keystore.is_some() || address.is_some();
        let kept = |path: PathBuf| if own { PathBuf::new() } else { path };
        SubmitSettings {
            on: self.submit || settings.on,
            contract: self.contract.unwrap_or(settings.contract),
            network: self.network.unwrap_or(settings.network),
            rpc: self.rpc.unwrap_or(settings.rpc),
            account: account.unwrap_or_else(|| kept(settings.account)),
            keystore: keystore.unwrap_or_else(|| kept(settings.keystore)),
            password_file: password_file.unwrap_or(settings.password_file),
            account_name: account_name.unwrap_or_else(|| if own { String::new() } else { settings.account_name }),
            address: address.unwrap_or_else(|| if own { String::new() } else { settings.address }),
            max_fee: self.max_fee.unwrap_or(settings.max_fee),
            paymaster: self.paymaster.unwrap_or(settings.paymaster),
        }
    }
}

/// Arguments of `coordinator serve`.
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub struct ServeArgs {
    /// Settings file, as configs/coordinator.toml.
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// Address to listen on, for UDP and TCP.
    #[arg(long)]
    pub listen: Option<std::net::SocketAddr>,
    /// A second address to listen on, such as 0.0.0.0:443, for machines that cannot reach the first. New tokens name both.
    #[arg(long, value_name = "ADDRESS")]
    pub fallback_listen: Option<std::net::SocketAddr>,
    /// Host name or address written into tokens and printed for clients.
    #[arg(long)]
    pub advertise: Option<String>,
    /// UDP address for other coordinators; without one this coordinator is alone.
    #[arg(long, value_name = "ADDRESS")]
    pub peer_listen: Option<std::net::SocketAddr>,
    /// Folder for the ledger of jobs, tokens and members, and for blobs [default: `coordinator` in the home folder].
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// Where blobs lie: a folder, or `s3://BUCKET/PREFIX` with the key in the environment [default: in the folder of --state].
    #[arg(long, value_name = "PLACE")]
    pub store: Option<String>,
    /// Models to take jobs for: folders or registered names [default: all registered].
    #[arg(long)]
    pub model: Vec<String>,
    /// TCP address for metrics in the Prometheus format, or `none` [default: 127.0.0.1:7451].
    #[arg(long, value_name = "ADDRESS")]
    pub metrics_listen: Option<String>,
    /// Proofs for a contract.
    #[command(flatten)]
    pub onchain: OnChainArgs,
}

/// Who gives an order to a coordinator.
#[derive(Debug, Args)]
pub struct AdminArgs {
    /// The administrator's file that `coordinator serve` wrote [default: `coordinator/admin.toml` in the home folder].
    #[arg(long, value_name = "FILE")]
    pub admin: Option<PathBuf>,
}

/// Commands on tokens.
#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Make a token, and print the whole command for the new machine.
    #[command(after_help = EXIT_CODES)]
    Create(TokenArgs),
    /// Show all tokens: none of their secrets, which nobody keeps.
    #[command(after_help = EXIT_CODES)]
    List {
        /// Whose order.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Let nobody in by this token any more.
    #[command(after_help = EXIT_CODES)]
    Revoke {
        /// Its id, or a beginning of it that only it has.
        id: String,
        /// Whose order.
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Arguments of `token create`.
#[derive(Debug, Args)]
pub struct TokenArgs {
    /// How long it serves: a number with s, m, h or d.
    #[arg(long, default_value = "1h", value_parser = parse_seconds)]
    pub ttl: u64,
    /// How many machines it lets in.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub uses: u32,
    /// Where the new machine reaches a coordinator, `host:port`, several times for several [default: what the coordinator calls itself].
    #[arg(long, value_name = "HOST:PORT")]
    pub address: Vec<String>,
    /// Whose order.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Commands on clients.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Make a file with which somebody may submit jobs, and do nothing else.
    #[command(after_help = EXIT_CODES)]
    Create {
        /// Who it is for: a name for lists and logs.
        name: String,
        /// How long it serves: a number with s, m, h or d; a year at most.
        #[arg(long, default_value = "90d", value_parser = parse_seconds)]
        ttl: u64,
        /// File to write, secret as a key is.
        #[arg(long, default_value = "client.toml")]
        out: PathBuf,
        /// Whose order.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Show who may submit jobs.
    #[command(after_help = EXIT_CODES)]
    List {
        /// Whose order.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Take no more jobs from a client.
    #[command(after_help = EXIT_CODES)]
    Revoke {
        /// Its id, or a beginning of it that only it has.
        id: String,
        /// Whose order.
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Commands on administrators.
#[derive(Debug, Subcommand)]
pub enum AdminCommand {
    /// Make a file with which somebody else may give orders, or which replaces one that was seen by others.
    #[command(after_help = EXIT_CODES)]
    Create {
        /// File to write, secret as a key is.
        out: PathBuf,
        /// Whose order.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Take orders from nobody any more but whoever has the file given here.
    #[command(after_help = EXIT_CODES)]
    RevokeOthers {
        /// Whose order, and who stays.
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Commands on nodes.
#[derive(Debug, Subcommand)]
pub enum NodeCommand {
    /// Join a cluster, or come back to it, and work until it stops or this process is asked to.
    Join(JoinArgs),
    /// Show the nodes of a cluster.
    #[command(after_help = EXIT_CODES)]
    List {
        /// Whose order.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Let a node finish what it runs, and leave.
    #[command(after_help = EXIT_CODES)]
    Drain {
        /// Its id, or a beginning of it that only it has.
        id: String,
        /// Whose order.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Put a node out, now and for good.
    #[command(after_help = EXIT_CODES)]
    Evict {
        /// Its id, or a beginning of it that only it has.
        id: String,
        /// Why, for the log and the node.
        #[arg(long, default_value = "an administrator's decision")]
        reason: String,
        /// Whose order.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Check what joining needs: token, identity, reachability, path, clock, release, disk, memory. Changes nothing.
    #[command(after_help = EXIT_CODES)]
    Doctor(DoctorArgs),
}

/// Arguments of `node join`.
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES)]
pub struct JoinArgs {
    /// The token, or - to read it from standard input; other users of this machine can see it here. Not needed by a member.
    pub token: Option<String>,
    /// File with the token [default: the token in $OBELYSK_TOKEN].
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
    /// Settings file, as configs/node.toml.
    #[arg(long)]
    pub config: Option<PathBuf>,
    /// Name shown in logs and progress; nodes of one machine need different ones.
    #[arg(long)]
    pub name: Option<String>,
    /// Folder for this node's identity [default: `nodes/NAME` in the home folder].
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// Threads to use; 0 means all of this machine.
    #[arg(long)]
    pub threads: Option<u32>,
    /// What to compute on.
    #[command(flatten)]
    pub device: DeviceArgs,
    /// Models to offer: folders or registered names [default: all registered].
    #[arg(long)]
    pub model: Vec<String>,
    /// Bytes that segments of models fetched from the coordinator may take on this disk; 0 fetches none. Nothing is fetched with --model.
    #[arg(long, value_name = "BYTES")]
    pub fetch_models: Option<u64>,
    /// Give up after this many seconds without a coordinator; 0 means never.
    #[arg(long, value_name = "SECONDS")]
    pub give_up_after: Option<u64>,
    /// TCP address for metrics in the Prometheus format [default: none].
    #[arg(long, value_name = "ADDRESS")]
    pub metrics_listen: Option<String>,
    /// Leave when there was nothing to do for this long: a number with s, m, h or d.
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    pub exit_when_idle: Option<u64>,
    /// Shell command that exits with 0 when this machine is about to be taken away; asked every five seconds.
    #[arg(long, value_name = "CMD")]
    pub preempt_hook: Option<String>,
    /// Time from that notice to the end: what takes longer is given back at once [default: 20s].
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    pub preempt_grace: Option<u64>,
    /// Number of node processes that share this machine's memory. Each sizes its caches for an equal part.
    #[arg(long, value_name = "PROCESSES", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub share_memory: u32,
    /// For nodes started by a parent process: end when standard input is closed, and keep no identity.
    #[arg(long, hide = true)]
    pub tied: bool,
    /// For those that work behind a server: leave the processors to whoever else wants them.
    #[arg(long, hide = true)]
    pub gentle: bool,
}

/// What to compute on.
#[derive(Debug, Args)]
pub struct DeviceArgs {
    /// cpu, cuda:N for the card of that number, cuda:0,1 for two, or cuda:all; what a card cannot do is done on the CPU, and logged [default: cpu].
    #[arg(long, value_name = "DEVICE")]
    pub device: Option<String>,
    /// Fail what the card cannot do instead.
    #[arg(long, requires = "device")]
    pub gpu_only: bool,
}

/// Arguments of `node doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// The token to check, or - to read it from standard input.
    pub token: Option<String>,
    /// File with the token [default: the token in $OBELYSK_TOKEN].
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
    /// The node's settings file: its name, folder, token and device are looked at.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Name of the node whose identity is checked [default: node].
    #[arg(long)]
    pub name: Option<String>,
    /// Folder of that identity [default: `nodes/NAME` in the home folder].
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// Models whose needs are held against this machine's memory [default: all registered].
    #[arg(long)]
    pub model: Vec<String>,
    /// The device that joining would be told to use: cpu, cuda:0, cuda:0,1, cuda:all [default: cpu; cards are looked at all the same].
    #[arg(long, value_name = "DEVICE")]
    pub device: Option<String>,
}

/// Reads a duration such as `90s`, `10m`, `1h` or `2d`.
pub fn parse_seconds(text: &str) -> Result<u64, String> {
    let bad = || "give a number with s, m, h or d, for example 1h".to_owned();
    let unit = match text.chars().last().ok_or_else(bad)? {
        's' => 1,
        'm' => 60,
        'h' => 3600,
        'd' => 86_400,
        _ => return Err(bad()),
    };
    let number: u64 = text[..text.len() - 1].parse().map_err(|_| bad())?;
    number.checked_mul(unit).filter(|s| *s > 0).ok_or_else(bad)
}

#[cfg(test)]
mod tests {
    use super::parse_seconds;

    #[test]
    fn durations_are_read_or_refused() {
        assert_eq!([parse_seconds("90s"), parse_seconds("10m"), parse_seconds("2d")], [Ok(90), Ok(600), Ok(172_800)]);
        for text in ["", "1", "h", "0s", "-1h", "1.5h", "99999999999999999999d", "18446744073709551615d", "1é"] {
            assert!(parse_seconds(text).is_err(), "{text}");
        }
    }
}
