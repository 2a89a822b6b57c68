//! Implements `obelysk cluster token check`, which tells whether a new node of this release may start. A
//! supervisor repeats it before `node join`, so that coordinators are upgraded before nodes.

use super::{Check, Outcome, network, print_checks};
use crate::cli::cluster::node::join_token::read_token;
use crate::cli::common::exit::Failure;
use crate::cli::common::output::Out;
use obelysk_net::CoordinatorAddress;
use obelysk_net::identity::probe;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use tokio::task::JoinSet;

/// Maximum number of IP addresses probed for one name: two for each of seven coordinators.
const MAX_IP_ADDRESSES: usize = 14;

/// Arguments of `token check`.
#[derive(Debug, clap::Args)]
pub(crate) struct CheckArgs {
    /// Join token, or `-` to read it from standard input.
    token: Option<String>,
    /// File that contains the join token [default: the token in $OBELYSK_TOKEN].
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
}

/// Passes if the leader would admit a machine with the token, and no coordinator that responds has
/// an older release. Spends no use of the token.
pub(crate) async fn run(out: &Out, args: &CheckArgs) -> Result<(), Failure> {
    let token = read_token(args.token.as_deref(), args.token_file.as_deref())?;
    let token = token.ok_or_else(|| {
        Failure::input("give a join token as the argument, with --token-file or in OBELYSK_TOKEN")
    })?;
    let addresses = token.coordinator_addresses()?;
    let mut checks = check_releases(&addresses).await;
    let (mut admission, passed) = network::check_admission(&addresses, &token, "token check").await;
    if let Some(passed) = passed {
        passed.close().await;
    }
    // The doctor only warns if no coordinator leads.
    if admission.outcome == Outcome::Warned {
        admission.outcome = Outcome::Failed;
    }
    checks.push(admission);
    print_checks(out, &checks, None)
}

/// Checks the release at every IP address, because one name may stand for all coordinators. A
/// coordinator that is down must not keep nodes from starting, so it is only a warning.
async fn check_releases(addresses: &[CoordinatorAddress]) -> Vec<Check> {
    let mut probes = JoinSet::new();
    let mut seen = BTreeSet::new();
    for address in addresses {
        // A name that does not resolve is reported by the check of the admission, if it matters.
        let found = tokio::net::lookup_host(format!("{}:{}", address.host, address.port)).await;
        for socket in found.into_iter().flatten().take(MAX_IP_ADDRESSES) {
            if seen.insert(socket) {
                probes.spawn(check_release_at(socket, address.clone()));
            }
        }
    }
    let mut checks = probes.join_all().await;
    checks.sort_by(|a, b| a.name.cmp(&b.name));
    checks
}

async fn check_release_at(socket: SocketAddr, mut address: CoordinatorAddress) -> Check {
    address.host = match socket {
        SocketAddr::V4(socket) => socket.ip().to_string(),
        SocketAddr::V6(socket) => format!("[{}]", socket.ip()),
    };
    match probe(&address).await {
        Ok(probed) => compare_releases(socket, env!("CARGO_PKG_VERSION"), &probed.release),
        Err(error) => Check {
            outcome: Outcome::Warned,
            ..network::unreachable_check(&socket.to_string(), &error)
        },
    }
}

fn compare_releases(socket: SocketAddr, local: &str, coordinator: &str) -> Check {
    let name = format!("release {socket}");
    let detail = format!("{local} on this machine, {coordinator} on the coordinator");
    if network::release_numbers(coordinator) < network::release_numbers(local) {
        Check::failed(name, detail, "upgrade the coordinators before the nodes")
    } else {
        Check::passed(name, detail)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_older_coordinator_fails_the_check() {
        let outcome = |local, coordinator| {
            compare_releases(([127, 0, 0, 1], 7450).into(), local, coordinator).outcome
        };
        assert_eq!(outcome("0.2.1", "0.2.0"), Outcome::Failed);
        assert_eq!(outcome("0.2.1", "0.2.1"), Outcome::Passed);
        assert_eq!(outcome("0.9.0", "0.10.0"), Outcome::Passed);
    }
}
