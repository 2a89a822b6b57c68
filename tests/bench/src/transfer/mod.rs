//! Implements `transfer`, which compares the nodes' blob transfer with a plain TCP
//! copy of the same bytes, from memory to memory, in the same run.
//!
//! The benchmark uses two processes. If the user may create network namespaces, each runs in its
//! own, connected by a veth pair; otherwise both use the loopback interface. The delayed
//! measurements add latency in both directions: QUIC goes through a UDP relay and the copy through
//! a TCP relay, both in the measuring process. With `--transport tcp`, blobs also go over TCP,
//! through a TCP relay.

mod measure;
mod serve;

use crate::output::Out;
use anyhow::{Result, anyhow};
use clap::Args;
use obelysk_net::transport::Transport;
use obelysk_runtime::cluster::blocking::Runtime;
use serde::{Deserialize, Serialize};
use std::io::{BufRead as _, BufReader, Read as _};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

/// Addresses of the two ends of the veth pair, from a block reserved for documentation and tests
/// (RFC 5737).
const VETH_ADDRESSES: [&str; 2] = ["192.0.2.1", "192.0.2.2"];

/// Arguments of `transfer`.
#[derive(Debug, Args)]
pub struct TransferArgs {
    /// Blob size in MiB. Each of the two processes holds two copies in memory.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    pub mib: u32,
    /// Number of runs per measurement; the median is reported.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
    /// One-way delay of the simulated link, in milliseconds.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub delay_ms: u32,
    /// Bandwidth of an additional rate-limited link with the same delay, in Mbit/s; 0 skips this
    /// measurement.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(0..=100_000))]
    pub rate_mbit: u32,
    /// Also measure the rate-limited link while it loses this percentage of its packets, such as
    /// 0.1,1. The TCP copy loses nothing.
    #[arg(long, value_name = "PERCENT", value_delimiter = ',', value_parser = parse_loss)]
    pub loss: Vec<f64>,
    /// Role of this child process.
    #[arg(long, hide = true)]
    pub side: Option<TransferSide>,
    /// Host on which the serving process listens.
    #[arg(long, hide = true, default_value = "127.0.0.1")]
    pub host: String,
    /// Addresses of the serving process, as JSON, for the measuring process.
    #[arg(long, hide = true)]
    pub at: Option<String>,
}

fn parse_loss(text: &str) -> Result<f64, String> {
    let percent = text.trim_end_matches('%').parse().ok();
    percent
        .filter(|percent| (0.01..=20.0).contains(percent))
        .ok_or_else(|| "must be a percentage from 0.01 to 20".to_owned())
}

/// The role of a child process of `transfer`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum TransferSide {
    /// Acts as the coordinator.
    Serve,
    /// Acts as a node.
    Measure,
}

/// The addresses of the serving process.
#[derive(Debug, Serialize, Deserialize)]
struct ServerAddresses {
    /// Address for blob transfers, including the certificate pin.
    address: String,
    /// Address for plain TCP copies.
    tcp: SocketAddr,
}

/// Median results for one direction over one link.
#[derive(Debug, Serialize, Deserialize)]
struct Row {
    /// One-way delay of the link.
    delay_ms: u32,
    /// Bandwidth limit of the link; 0 means unlimited.
    rate_mbit: u32,
    /// The share of packets that the link loses at random.
    loss_percent: f64,
    /// `fetch` or `offer`, from the node's point of view.
    direction: String,
    tcp_gbit_per_s: f64,
    gbit_per_s: f64,
    /// Throughput of the first transfer on a connection, which still has to discover the link's
    /// capacity.
    first_gbit_per_s: f64,
    /// `gbit_per_s / tcp_gbit_per_s`.
    fraction: f64,
    /// UDP payload size of a packet at the end of the measurement.
    packet_bytes: u16,
    /// Number of packets that the sender declared lost, over all runs.
    lost_packets: u64,
}

/// Runs `transfer`, or one of its child processes.
pub fn run(out: &Out, args: &TransferArgs) -> Result<()> {
    match &args.side {
        Some(TransferSide::Serve) => return Runtime::new()?.block_on(serve::serve(args)),
        Some(TransferSide::Measure) => return Runtime::new()?.block_on(measure::measure(args)),
        None => {}
    }
    if !args.loss.is_empty() && measured_transport() == Transport::Tcp {
        let reason = "--loss needs UDP, because the simulated link cannot drop TCP's packets";
        return Err(anyhow!(reason));
    }
    let veth = VethPair::create();
    let setup = if veth.is_some() {
        "two network namespaces linked with an MTU of 1,500 bytes"
    } else {
        "the loopback interface"
    };
    if veth.is_none() {
        out.note(
            "network namespaces need root and iproute2; both processes are on the loopback \
             interface instead",
        );
    }
    let host = if veth.is_some() {
        VETH_ADDRESSES[0]
    } else {
        "127.0.0.1"
    };
    let mut server = ChildProcess::spawn(&veth, 0, args, &["--side", "serve", "--host", host])?;
    let server_addresses = server.read_line()?;
    let spinner = out.spinner("transferring");
    let mut client = ChildProcess::spawn(
        &veth,
        1,
        args,
        &["--side", "measure", "--at", &server_addresses],
    )?;
    let rows = client.read_line();
    spinner.finish_and_clear();
    let rows: Vec<Row> = serde_json::from_str(&rows?)?;
    out.heading(&format!(
        "{} MiB, {setup}, blobs over {}, medians of {}",
        args.mib,
        measured_transport(),
        args.runs
    ));
    out.line(
        "  each way   link        direction  TCP Gbit/s  blobs Gbit/s  fraction  first  packet  loss",
    );
    for row in &rows {
        let link = if row.rate_mbit == 0 {
            "unlimited".to_owned()
        } else {
            format!("{} Mbit/s", row.rate_mbit)
        };
        out.line(format_args!(
            "  {:>5} ms   {link:<11} {:<9} {:>11.2} {:>13.2} {:>8.0}% {:>6.2} {:>7} {:>4}%",
            row.delay_ms,
            row.direction,
            row.tcp_gbit_per_s,
            row.gbit_per_s,
            row.fraction * 100.0,
            row.first_gbit_per_s,
            row.packet_bytes,
            row.loss_percent
        ));
    }
    let min_fraction = rows
        .iter()
        .map(|row| row.fraction)
        .fold(f64::INFINITY, f64::min);
    out.field(
        "worst case",
        format_args!("{:.0}% of the TCP copy's throughput", min_fraction * 100.0),
    );
    out.json(&serde_json::json!({
        "mib": args.mib, "runs": args.runs, "namespaces": veth.is_some(), "rows": rows, "least": min_fraction,
        "transport": measured_transport().to_string(),
    }));
    Ok(())
}

/// Returns UDP unless TCP was requested. A measurement must not fall back to another transport.
fn measured_transport() -> Transport {
    if Transport::process_default() == Transport::Tcp {
        Transport::Tcp
    } else {
        Transport::Udp
    }
}

/// Prefix of the namespace names, which is followed by the process id.
const NAMESPACE_PREFIX: &str = "obkt";

/// Two network namespaces connected by a veth pair. They are deleted on drop.
struct VethPair([String; 2]);

impl VethPair {
    /// Creates the namespaces and the link. Returns `None` if the user lacks permission.
    fn create() -> Option<Self> {
        remove_stale_namespaces();
        let veth =
            Self([0, 1].map(|end| format!("{NAMESPACE_PREFIX}{}x{end}", std::process::id())));
        let [a, b] = &veth.0;
        let run_ip = |args: &[&str]| {
            let run = Command::new("ip")
                .args(args)
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .status();
            run.is_ok_and(|status| status.success())
        };
        let bring_up = |end: usize| {
            let namespace = &veth.0[end];
            let address = format!("{}/24", VETH_ADDRESSES[end]);
            run_ip(&["-n", namespace, "address", "add", &address, "dev", "cable"])
                && run_ip(&["-n", namespace, "link", "set", "lo", "up"])
                && run_ip(&["-n", namespace, "link", "set", "cable", "up"])
        };
        let created = run_ip(&["netns", "add", a])
            && run_ip(&["netns", "add", b])
            && run_ip(&[
                "-n", a, "link", "add", "cable", "type", "veth", "peer", "name", "cable", "netns",
                b,
            ])
            && bring_up(0)
            && bring_up(1);
        created.then_some(veth)
    }
}

impl Drop for VethPair {
    fn drop(&mut self) {
        self.0
            .iter()
            .for_each(|namespace| remove_namespace(namespace));
    }
}

fn remove_namespace(namespace: &str) {
    let _ = Command::new("ip")
        .args(["netns", "del", namespace])
        .stderr(Stdio::null())
        .status();
}

/// Removes namespaces left behind by runs that were killed by a signal.
fn remove_stale_namespaces() {
    let Ok(output) = Command::new("ip")
        .args(["netns", "list"])
        .stderr(Stdio::null())
        .output()
    else {
        return;
    };
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .filter_map(stale_namespace)
        .for_each(remove_namespace);
}

/// Returns the namespace in a line of `ip netns list`, if this benchmark created it and its process
/// no longer exists.
fn stale_namespace(line: &str) -> Option<&str> {
    let name = line.split_whitespace().next()?;
    let (process, _) = name.strip_prefix(NAMESPACE_PREFIX)?.split_once('x')?;
    let process: u32 = process.parse().ok()?;
    (!std::path::Path::new(&format!("/proc/{process}")).exists()).then_some(name)
}

/// One of the two child processes. It watches its standard input, so it exits when this process
/// does, for any reason.
struct ChildProcess(Child);

impl ChildProcess {
    fn spawn(
        veth: &Option<VethPair>,
        end: usize,
        args: &TransferArgs,
        role_args: &[&str],
    ) -> Result<Self> {
        let current_exe = std::env::current_exe()?;
        let mut command = match veth {
            None => Command::new(current_exe),
            Some(veth) => {
                let mut command = Command::new("ip");
                command
                    .args(["netns", "exec", &veth.0[end]])
                    .arg(current_exe);
                command
            }
        };
        let [mib, runs, delay, rate] =
            [args.mib, args.runs, args.delay_ms, args.rate_mbit].map(|n| n.to_string());
        let common_args = [
            "transfer",
            "--mib",
            &mib,
            "--runs",
            &runs,
            "--delay-ms",
            &delay,
            "--rate-mbit",
            &rate,
        ];
        command.args(["--transport", &measured_transport().to_string()]);
        command
            .args(common_args)
            .args(args.loss.iter().map(|percent| format!("--loss={percent}")))
            .args(role_args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        command
            .spawn()
            .map(Self)
            .map_err(|e| anyhow!("cannot start a process: {e}"))
    }

    /// Reads the single line that the process prints.
    fn read_line(&mut self) -> Result<String> {
        let mut line = String::new();
        if let Some(stdout) = self.0.stdout.as_mut() {
            BufReader::new(stdout).read_line(&mut line)?;
        }
        let no_output = || anyhow!("a benchmark process exited early; see its message above");
        Some(line)
            .filter(|line| !line.is_empty())
            .ok_or_else(no_output)
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Completes when the parent process has exited.
async fn wait_for_parent_exit() {
    let closed = tokio::task::spawn_blocking(|| std::io::stdin().read_to_end(&mut Vec::new()));
    let _ = closed.await;
}

/// Returns incompressible, deterministic bytes, so that both processes generate the same payload.
fn payload(mib: u32) -> Vec<u8> {
    // One MiB holds 2^17 words of eight bytes.
    let words = u64::from(mib) << 17;
    let mut bytes = Vec::with_capacity(words as usize * 8);
    // This is a linear congruential generator. The shift mixes its high bits into the weaker low
    // ones.
    let mut state = 1_u64;
    for _ in 0..words {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        bytes.extend_from_slice(&(state ^ (state >> 29)).to_le_bytes());
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_namespaces_of_dead_runs_are_stale() {
        let dead = format!("{NAMESPACE_PREFIX}{}x1 (id: 3)", u32::MAX);
        assert_eq!(stale_namespace(&dead), dead.split(' ').next());
        let live = format!("{NAMESPACE_PREFIX}{}x0", std::process::id());
        for other in [live.as_str(), "obk-switch", "obkt", "obktx0", "web", ""] {
            assert_eq!(stale_namespace(other), None, "{other}");
        }
    }
}
