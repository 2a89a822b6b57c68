//! Sends stop signals to commands at the moment when they print their result.
#![cfg(all(target_os = "linux", target_arch = "x86_64"))]

use crate::journeys::cluster::{Cluster, Machine, wait_until};
use crate::nodes::Running;
use crate::sdk::register_tiny;
use obelysk_test_support::free_address;
use signal_hook::consts::{SIGINT, SIGTERM};
use std::io::Write as _;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

/// How `/proc/PID/syscall` starts while a process waits in a write to its standard output.
const WRITES_OUTPUT: &str = "1 0x1 ";

/// Holds a command at its first output, sends it a signal, and returns how it ended.
fn signal_at_output(machine: &Machine, line: &str, signal: &str) -> ExitStatus {
    let (mut output, mut reader) = UnixStream::pair().unwrap();
    output.set_nonblocking(true).unwrap();
    while output.write_all(b" ").is_ok() {}
    output.set_nonblocking(false).unwrap();

    let output = OwnedFd::from(output);
    let child = machine.command(line).stdout(output).spawn().unwrap();
    let call_file = format!("/proc/{}/syscall", child.id());
    let mut process = Running::new(child);
    wait_until("the command prints", || {
        assert!(process.is_running(), "{line}");
        let call = std::fs::read_to_string(&call_file).unwrap();
        call.starts_with(WRITES_OUTPUT).then_some(())
    });
    process.signal(signal);
    std::thread::spawn(move || std::io::copy(&mut reader, &mut std::io::sink()));
    process.exit_status()
}

#[test]
#[ignore = "slow"]
fn a_signal_ends_a_command_whose_cluster_job_is_done() {
    let mut cluster = Cluster::start(1, "auto", "");
    cluster.coordinators[0].home.register_toy("toy", 5);
    cluster.run("model push toy");
    cluster.add_nodes(1, None);
    let client = Machine::new("auto", None);
    let flags = cluster.client_flags(&client);
    let line = format!("prove --model toy --ids 1 --out p.obk {flags}");
    let causes = ["-INT", "-TERM"].map(|signal| signal_at_output(&client, &line, signal).signal());
    assert_eq!(causes, [Some(SIGINT), Some(SIGTERM)]);
}

#[test]
fn a_service_stops_cleanly_as_soon_as_it_prints_its_address() {
    let coordinator = "coordinator serve --metrics-listen none --listen";
    let [alone, replicated, peers] = [(); 3].map(|()| free_address());
    for line in [
        &format!("{coordinator} {alone}"),
        &format!("{coordinator} {replicated} --peer-listen {peers}"),
        "relay serve --listen 127.0.0.1:0",
        "serve --model tiny --port 0",
    ] {
        let machine = Machine::new("auto", None);
        if line.contains("tiny") {
            register_tiny(&machine.home);
        }
        let status = signal_at_output(&machine, line, "-TERM");
        assert!(status.success(), "{line}: {status}");
    }
}
