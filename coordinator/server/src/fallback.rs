//! Advertises a second listening port, such as 443, to machines that cannot reach the first.
//!
//! The port is one more `host:port` in join tokens and credentials, and clients try these addresses
//! in turn. It is kept out of the list of coordinator addresses, where it would be counted as one
//! more coordinator.

use obelysk_net::identity::merge_addresses;

use crate::shared::Shared;

impl Shared {
    /// Returns the addresses for a token or a credential: all coordinators, then their fallback
    /// ports.
    pub(super) fn dial_addresses(&self) -> Vec<String> {
        with_fallback(
            self.service_addresses(),
            self.fallback.get().map(String::as_str),
        )
    }
}

/// Returns `coordinators` followed by their fallback addresses, derived from this coordinator's
/// `fallback`.
pub(super) fn with_fallback(coordinators: Vec<String>, fallback: Option<&str>) -> Vec<String> {
    let Some((fallback_host, port)) = fallback.and_then(|advertised| advertised.rsplit_once(':'))
    else {
        return coordinators;
    };
    let mut hosts: Vec<&str> = coordinators
        .iter()
        .filter_map(|advertised| Some(advertised.rsplit_once(':')?.0))
        .collect();
    if hosts.len() < 2 {
        hosts = vec![fallback_host];
    }
    hosts.dedup();
    merge_addresses(
        &coordinators,
        hosts.iter().map(|host| format!("{host}:{port}")).collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fallback_ports_follow_the_coordinators() {
        let list = |text: &str, fallback| {
            with_fallback(text.split(' ').map(str::to_owned).collect(), fallback).join(" ")
        };
        assert_eq!(list("a:7450", None), "a:7450");
        assert_eq!(list("a:7450", Some("public:443")), "a:7450 public:443");
        assert_eq!(list("a:443", Some("a:443")), "a:443");
        assert_eq!(
            list("a:7450 [::1]:7450", Some("a:443")),
            "a:7450 [::1]:7450 a:443 [::1]:443"
        );
        assert_eq!(
            list("a:1 b:1 c:1 d:1 e:1", Some("a:2")),
            "a:1 b:1 c:1 d:1 e:1 a:2 b:2 c:2",
            "a token holds at most eight addresses"
        );
    }
}
