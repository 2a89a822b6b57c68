//! Defines the arguments of the cluster commands: `coordinator`, `token`, `admin` and `node`.

use super::coordinator::recovery::{BackupArgs, RecoverArgs, RestoreArgs};
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// Subcommands of `coordinator`.
#[derive(Debug, Subcommand)]
pub(crate) enum CoordinatorCommand {
    /// Run a coordinator for nodes and clients until interrupted.
    Serve(ServeArgs),
    /// Join a cluster as an additional coordinator and run; restart with this command or
    /// `coordinator serve`.
    Join(CoordinatorJoinArgs),
    /// List a cluster's coordinators and show which is the leader.
    Members {
        /// The admin credential.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Check whether one coordinator responds, regardless of the others; for supervisors and health
    /// probes.
    Alive {
        /// Address of the coordinator.
        #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:7450")]
        at: String,
        /// Also check readiness: fail unless the coordinator is the leader, or a voting member that
        /// knows the current leader.
        #[arg(long)]
        ready: bool,
        /// The admin credential.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Permanently remove a coordinator from the cluster; its state folder cannot be used to
    /// rejoin.
    Remove {
        /// Coordinator id, or a unique prefix of it.
        id: String,
        /// The admin credential.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// List node results that were rejected, or re-check one of them.
    Evidence(EvidenceArgs),
    /// Copy a running cluster's state, models and proofs into a folder.
    Backup(BackupArgs),
    /// Create a coordinator's state folder from a backup.
    Restore(RestoreArgs),
    /// Make this stopped coordinator the cluster's only one, after a majority of the coordinators
    /// is lost for good.
    Recover(RecoverArgs),
    /// Transfer leadership to another coordinator.
    Transfer {
        /// Id of the new leader, or a unique prefix of it.
        id: String,
        /// The admin credential.
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Arguments of `coordinator evidence`.
#[derive(Debug, Args)]
pub(crate) struct EvidenceArgs {
    /// The coordinator's state folder [default: `coordinator` in the home folder].
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// Re-check the case in this folder against the model's registration.
    #[arg(long = "recheck", value_name = "CASE", requires = "model")]
    pub judge: Option<PathBuf>,
    /// Registered name or folder of the case's model.
    #[arg(long)]
    pub model: Option<String>,
}

/// Arguments of `coordinator join`.
#[derive(Debug, Args)]
pub(crate) struct CoordinatorJoinArgs {
    /// A copy of the cluster's admin credential. Not needed once the coordinator has joined.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// The same options as for `coordinator serve`.
    #[command(flatten)]
    pub serve: ServeArgs,
}

/// Arguments of `coordinator serve`.
#[derive(Debug, Args)]
pub(crate) struct ServeArgs {
    /// Settings file; see configs/coordinator.toml for an example.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Address to listen on, for UDP and TCP. Use 0.0.0.0:7450 if nodes run on other machines
    /// [default: 127.0.0.1:7450].
    #[arg(long)]
    pub listen: Option<std::net::SocketAddr>,
    /// Second address to listen on, such as 0.0.0.0:443, for machines that cannot reach the first.
    /// New tokens include both.
    #[arg(long, value_name = "ADDRESS")]
    pub fallback_listen: Option<std::net::SocketAddr>,
    /// Public host name or address. It is written into tokens and printed for clients. Add `:PORT` if
    /// the port of `--listen` has another number outside [default: the address of `--listen`].
    #[arg(long)]
    pub advertise: Option<String>,
    /// UDP address for traffic between coordinators. Without it, this coordinator runs standalone.
    #[arg(long, value_name = "ADDRESS")]
    pub peer_listen: Option<std::net::SocketAddr>,
    /// Address at which nodes reach another coordinator of this cluster. If this one loses its
    /// state folder, it then refuses to create a second cluster while the other still answers. Can
    /// be repeated.
    #[arg(long, value_name = "HOST:PORT")]
    pub other_coordinator: Vec<String>,
    /// State folder for blobs and the ledger of jobs, tokens and members [default: `coordinator` in
    /// the home folder].
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// Blob store: a folder, or `s3://BUCKET/PREFIX` with credentials in the environment [default:
    /// inside the state folder].
    #[arg(long, value_name = "LOCATION")]
    pub store: Option<String>,
    /// Limit on the size of the retained proofs. New jobs are refused before one that has not been
    /// fetched is deleted [default: 64 GiB].
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    pub max_retained_bytes: Option<u64>,
    /// Model to accept jobs for, as a registered name or folder. Can be repeated [default: all
    /// registered models whose weights are not hidden].
    #[arg(long)]
    pub model: Vec<String>,
    /// TCP address for Prometheus metrics, or `none` [default: 127.0.0.1:7451].
    #[arg(long, value_name = "ADDRESS")]
    pub metrics_listen: Option<String>,
    /// Also run a relay that stores the members' audit reports, for a standalone coordinator only
    /// [default address: 127.0.0.1:7470].
    #[cfg(feature = "serve")]
    #[arg(long, value_name = "ADDRESS")]
    pub relay: Option<Option<std::net::SocketAddr>>,
    /// The relay's settings file; see configs/relay.toml for an example.
    #[cfg(feature = "serve")]
    #[arg(long, value_name = "FILE", requires = "relay")]
    pub relay_config: Option<PathBuf>,
    /// On-chain submission options.
    #[cfg(feature = "starknet")]
    #[command(flatten)]
    pub onchain: crate::cli::starknet::coordinator_args::OnChainArgs,
}

/// Selects the credential for admin requests to a coordinator.
#[derive(Debug, Args)]
pub(crate) struct AdminArgs {
    /// Admin credential file, as written by `coordinator serve` [default: `coordinator/admin.toml`
    /// in the home folder].
    #[arg(long, value_name = "FILE")]
    pub admin: Option<PathBuf>,
}

/// Subcommands of `token`.
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Create a join token and print the command to run on the new machine.
    Create(TokenArgs),
    /// Check that a token would admit a node now, and that no coordinator runs an older release
    /// than this program.
    Check(super::node::doctor::token::CheckArgs),
    /// List all join tokens; their secrets are not stored and cannot be shown.
    List {
        /// The admin credential.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Revoke a token, so that no more nodes can join with it.
    Revoke {
        /// Token id, or a unique prefix of it.
        id: String,
        /// The admin credential.
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Arguments of `token create`.
#[derive(Debug, Args)]
pub(crate) struct TokenArgs {
    /// How long the token is valid: a number followed by s, m, h or d, up to 3650d.
    #[arg(long, default_value = "1h", value_parser = parse_seconds)]
    pub ttl: u64,
    /// Number of machines that can join with the token, up to 10000, or `unlimited`.
    #[arg(long, default_value_t = 1, value_parser = parse_uses)]
    pub uses: u32,
    /// Coordinator address that the new machine connects to. Can be repeated [default: the
    /// coordinator's advertised addresses].
    #[arg(long, value_name = "HOST:PORT")]
    pub address: Vec<String>,
    /// The admin credential.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Subcommands of `admin`.
#[derive(Debug, Subcommand)]
pub(crate) enum AdminCommand {
    /// Create an admin credential file, for another administrator or to replace a leaked one.
    Create {
        /// Credential file to write. Keep it secret: it contains a private key.
        out: PathBuf,
        /// The admin credential.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Revoke all admin credentials except the one used for this command.
    RevokeOthers {
        /// The admin credential, which stays valid.
        #[command(flatten)]
        admin: AdminArgs,
    },
}

/// Subcommands of `node`.
#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// Join or rejoin a cluster, and work until the cluster or this process is stopped.
    Join(JoinArgs),
    /// List a cluster's nodes.
    List {
        /// The admin credential.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Make a node finish its current work and then leave the cluster.
    Drain {
        /// Node id, or a unique prefix of it.
        id: String,
        /// The admin credential.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Remove a node from the cluster immediately and permanently.
    Evict {
        /// Node id, or a unique prefix of it.
        id: String,
        /// Reason for the eviction, which is logged and sent to the node.
        #[arg(long, default_value = "an administrator's decision")]
        reason: String,
        /// The admin credential.
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Check that this machine can join (token, identity, network, clock, release, disk, memory);
    /// with --full, also test its GPUs.
    Doctor(DoctorArgs),
}

/// Arguments of `node join`.
#[derive(Debug, Args)]
pub(crate) struct JoinArgs {
    /// Join token, or `-` to read it from standard input. A token passed as an argument is visible
    /// to other users of this machine. Not needed to rejoin.
    pub token: Option<String>,
    /// File that contains the join token [default: the token in $OBELYSK_TOKEN].
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
    /// Settings file; see configs/node.toml for an example.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Node name, shown in logs and progress output. Nodes on the same machine need different names
    /// [default: node].
    #[arg(long)]
    pub name: Option<String>,
    /// Folder for this node's identity [default: `nodes/NAME` in the home folder].
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// Derive the node's key from the token and `--name`, so that the same command joins as the same
    /// node after the disk was erased. The token must then stay secret until it expires.
    #[arg(long)]
    pub identity_from_token: bool,
    /// Number of CPU threads; 0 uses all cores [default: 0].
    #[arg(long)]
    pub threads: Option<u32>,
    /// The device that generates and proves.
    #[command(flatten)]
    pub device: ServiceDeviceArgs,
    /// Minimum number of GPUs that join as one node and share each segment. Use it for segments
    /// that do not fit on one GPU [default: 1].
    #[arg(long, value_name = "GPUS", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub split: Option<u32>,
    /// Model to work on, as a registered name or folder. Can be repeated [default: all
    /// registered models whose weights are not hidden].
    #[arg(long)]
    pub model: Vec<String>,
    /// Disk budget in bytes for the model segments that this process downloads from the
    /// coordinator; 0 disables downloads, as does `--model` [default: the free disk, less 16 GiB].
    #[arg(long, value_name = "BYTES")]
    pub fetch_models: Option<u64>,
    /// Send downloaded weights to other nodes on this address, over UDP and TCP, so that a large fleet
    /// does not download everything from the coordinators [default: none].
    #[arg(long, value_name = "ADDRESS")]
    pub share_listen: Option<String>,
    /// The address at which other nodes reach `--share-listen` [default: the host that the leader
    /// sees].
    #[arg(long, value_name = "HOST:PORT")]
    pub share_advertise: Option<String>,
    /// Exit after this many seconds without reaching a coordinator; 0 retries indefinitely
    /// [default: 0].
    #[arg(long, value_name = "SECONDS")]
    pub give_up_after: Option<u64>,
    /// TCP address for Prometheus metrics [default: none].
    #[arg(long, value_name = "ADDRESS")]
    pub metrics_listen: Option<String>,
    /// Exit after being idle for this long: a number followed by s, m, h or d.
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    pub exit_when_idle: Option<u64>,
    /// Shell command that exits with 0 when this machine is about to be preempted. It runs every
    /// five seconds.
    #[arg(long, value_name = "CMD")]
    pub preempt_hook: Option<String>,
    /// Ask this cloud's metadata service for a preemption notice every five seconds [default: none].
    #[arg(long, value_name = "CLOUD", value_parser = ["aws", "gcp", "azure"], ignore_case = true)]
    pub preempt_notice: Option<String>,
    /// Time from the preemption notice to shutdown. Work that would take longer is handed back
    /// immediately [default: 20s].
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    pub preempt_grace: Option<u64>,
    /// Number of node processes that share this machine's memory. Each sizes its caches for an
    /// equal share.
    #[arg(long, value_name = "PROCESSES", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub share_memory: u32,
    /// Maximum bytes of weights that this node holds for generation. It is exceeded if the cluster
    /// cannot hold the model otherwise. The nodes of one process add up their limits [default: as
    /// many as fit].
    #[arg(long, value_name = "BYTES")]
    pub stage_bytes: Option<usize>,
    /// For nodes started by a parent process: exit when standard input closes, and do not store an
    /// identity.
    #[arg(long, hide = true)]
    pub tied: bool,
    /// For nodes that prove in the background of `serve`: run at a lower CPU priority.
    #[arg(long, hide = true)]
    pub gentle: bool,
    /// For nodes that only generate for `serve`: leave no GPU memory for proving.
    #[arg(long, hide = true)]
    pub without_proving: bool,
}

/// Options that select the device of a command that keeps running, which uses GPUs by default.
#[derive(Debug, Args)]
pub(crate) struct ServiceDeviceArgs {
    /// Device to generate and prove on: auto for all usable GPUs or else the CPU, cpu, cuda for all
    /// GPUs, or a list such as cuda:0,1. With cuda, a GPU that cannot be opened is an error [default:
    /// auto].
    #[arg(long, value_name = "DEVICE")]
    pub device: Option<String>,
    /// Need GPUs, and fail instead of falling back to the CPU.
    #[arg(long)]
    pub gpu_only: bool,
}

/// Options that select the compute device.
#[derive(Debug, Args)]
pub(crate) struct DeviceArgs {
    /// Device to generate and prove on: cpu, cuda for all GPUs, cuda:N for GPU N, or a list such as
    /// cuda:0,1. Work that a GPU cannot do falls back to the CPU, and this is logged [default: cpu].
    #[arg(long, value_name = "DEVICE")]
    pub device: Option<String>,
    /// Fail instead of falling back to the CPU.
    #[arg(long, requires = "device")]
    pub gpu_only: bool,
}

/// Arguments of `node doctor`.
#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {
    /// Join token to check, or `-` to read it from standard input.
    pub token: Option<String>,
    /// File that contains the join token [default: the token in $OBELYSK_TOKEN].
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    pub token_file: Option<PathBuf>,
    /// The node's settings file, from which its name, state folder, token and device are read.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Name of the node whose identity is checked [default: node].
    #[arg(long)]
    pub name: Option<String>,
    /// Folder that holds the node's identity [default: `nodes/NAME` in the home folder].
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// The node joins with this option, so a token that it has used up is no failure.
    #[arg(long)]
    pub identity_from_token: bool,
    /// Model whose memory requirement is checked against this machine. Can be repeated [default:
    /// all registered models].
    #[arg(long)]
    pub model: Vec<String>,
    /// Device that the node will use: cpu, cuda for all GPUs, or a list such as cuda:0,1. GPUs are
    /// inspected even with cpu [default: cpu].
    #[arg(long, value_name = "DEVICE")]
    pub device: Option<String>,
    /// Also run every kernel against the CPU, measure the GPUs, and write a report that can be attached
    /// to a public issue. Checks all GPUs, unless `--device` selects some. Needs no token and no model.
    #[arg(long)]
    pub full: bool,
    /// File to which `--full` writes its report [default: obelysk-gpu-report.json].
    #[arg(long, value_name = "FILE", requires = "full")]
    pub report: Option<PathBuf>,
}

/// Parses the uses of a join token. A number is limited, because the coordinators record each use.
fn parse_uses(text: &str) -> Result<u32, String> {
    match text.parse() {
        Ok(uses @ 1..=10_000) => Ok(uses),
        _ if text == "unlimited" => Ok(obelysk_coordinator::identity::UNLIMITED_USES),
        _ => Err("give a number from 1 to 10000, or `unlimited`".to_owned()),
    }
}

/// Parses a duration such as `90s`, `10m`, `1h` or `2d` into seconds.
pub(crate) fn parse_seconds(text: &str) -> Result<u64, String> {
    let invalid_duration = || "give a number above 0 with s, m, h or d, for example 1h".to_owned();
    let unit_seconds = match text.chars().last().ok_or_else(invalid_duration)? {
        's' => 1,
        'm' => 60,
        'h' => 3600,
        'd' => 86_400,
        _ => return Err(invalid_duration()),
    };
    let number: u64 = text[..text.len() - 1]
        .parse()
        .map_err(|_| invalid_duration())?;
    number
        .checked_mul(unit_seconds)
        .filter(|s| *s > 0)
        .ok_or_else(invalid_duration)
}

#[cfg(test)]
mod tests {
    use super::parse_seconds;

    #[test]
    fn valid_durations_parse_and_invalid_ones_fail() {
        assert_eq!(
            [
                parse_seconds("90s"),
                parse_seconds("10m"),
                parse_seconds("2d")
            ],
            [Ok(90), Ok(600), Ok(172_800)]
        );
        for text in [
            "",
            "1",
            "h",
            "0s",
            "-1h",
            "1.5h",
            "99999999999999999999d",
            "18446744073709551615d",
            "1é",
        ] {
            assert!(parse_seconds(text).is_err(), "{text}");
        }
    }
}
