//! Finds the relay of the cluster that a home folder belongs to, and this member's key for it.

use crate::cli::cluster::admin_client::read_credential;
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use obelysk_coordinator::server::relay_access::{self, RelayAccess};
use obelysk_net::CoordinatorAddress;
use obelysk_net::address::is_loopback_host;
use obelysk_net::identity::Credential;
use obelysk_net::service::Dialer;
use obelysk_relay::is_local_url;
use obelysk_runtime::cluster::credentials::ADMIN_FILE;
use obelysk_sdk::Error;
use std::collections::BTreeSet;
use std::path::Path;

/// Asks the cluster for its relay. Returns `None` if there is no credential for a cluster, or the
/// cluster has no relay. The URL is HTTPS, or HTTP on this machine.
///
/// # Errors
/// A credential file is unusable, or the coordinator is unreachable or refuses the credential.
pub(crate) fn discover(
    home: &Home,
    coordinator: Option<&CoordinatorAddress>,
    client_file: Option<&Path>,
) -> Result<Option<RelayAccess>, Failure> {
    let Some(credential) = find_credential(home, coordinator, client_file)? else {
        return Ok(None);
    };
    let dialer = |addresses: Vec<CoordinatorAddress>| {
        Dialer::new(addresses, Some(credential.client_identity()))
    };
    let addresses = match coordinator {
        Some(address) => vec![address.clone()],
        None => credential.coordinator_addresses()?,
    };
    let request = async {
        // The URL's check depends on the address at which the leader answers.
        let address = dialer(addresses).connect().await?.address;
        let access = relay_access::request(&mut dialer(vec![address.clone()]), &credential).await;
        access.map(|access| access.map(|access| check_url(access, &address.host)))
    };
    match runtime()?.block_on(request) {
        Ok(access) => access.transpose(),
        Err(error) if error.is_temporary() => Err(error).code(Code::Cluster),
        Err(error) => Err(error).code(Code::Input),
    }
}

/// Selects the given file, or else the home folder's credential as a client, an administrator or a
/// node, in this order. Of several nodes, the first by name is used.
pub(crate) fn find_credential(
    home: &Home,
    coordinator: Option<&CoordinatorAddress>,
    client_file: Option<&Path>,
) -> Result<Option<Credential>, Failure> {
    let is_for_cluster = |credential: &Credential| {
        coordinator.is_none_or(|address| address.fingerprint == credential.pin)
    };
    if let Some(path) = client_file {
        let credential =
            read_credential(path)?.ok_or_else(|| Error::CredentialMissing(path.to_owned()))?;
        if !is_for_cluster(&credential) {
            return Err(Error::CredentialForOtherCluster(path.to_owned()).into());
        }
        return Ok(Some(credential));
    }
    let nodes = std::fs::read_dir(home.root().join("nodes"))
        .into_iter()
        .flatten()
        .flatten();
    let node_folders = nodes.map(|entry| entry.path()).filter(|path| path.is_dir());
    let node_files: BTreeSet<_> = node_folders
        .map(|folder| folder.join("identity.toml"))
        .collect();
    let own_files = [
        home.root().join("client.toml"),
        home.root().join("coordinator").join(ADMIN_FILE),
    ];
    for path in own_files.into_iter().chain(node_files) {
        // A damaged file is an error: skipping it would store reports under another owner.
        if let Some(credential) = read_credential(&path)?.filter(is_for_cluster) {
            return Ok(Some(credential));
        }
    }
    Ok(None)
}

/// Refuses a loopback URL from a coordinator on another machine. Using it would send the key and
/// the report to whatever listens on that port here.
fn check_url(access: RelayAccess, coordinator_host: &str) -> Result<RelayAccess, Failure> {
    let is_local = is_loopback_host(coordinator_host);
    if access.url.starts_with("https://") || (is_local && is_local_url(&access.url)) {
        return Ok(access);
    }
    Err(Failure::input(format!(
        "the relay of {coordinator_host} serves only its own machine: its operator must set an \
         HTTPS `url` (see docs/reference/relay.md). On that machine, pass --coordinator with 127.0.0.1"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_is_used_only_for_a_coordinator_on_this_machine() {
        for (url, host, is_accepted) in [
            ("http://127.0.0.1:7470", "127.0.0.1", true),
            ("http://[::1]:7470", "::1", true),
            ("http://127.0.0.1:7470", "c1.example", false),
            ("http://relay.example", "127.0.0.1", false),
            ("https://relay.example", "c1.example", true),
        ] {
            let access = RelayAccess::new(url.to_owned(), String::new());
            assert_eq!(check_url(access, host).is_ok(), is_accepted, "{url} {host}");
        }
    }
}
