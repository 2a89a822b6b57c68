//! Parses and formats a coordinator's address, `host:port#fingerprint`. The fingerprint pins the
//! cluster's certificate authority (CA). Also classifies the hosts and URLs of HTTP servers.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use hyper::http::uri::Authority;
use url::Url;

use crate::error::NodeError;
use crate::transport::Fingerprint;

/// A coordinator's address with its pinned key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CoordinatorAddress {
    /// Host name or IP address. An IPv6 address is enclosed in brackets.
    pub host: String,
    /// Port, for UDP and for TCP.
    pub port: u16,
    /// SHA-256 of the public key of the cluster's certificate authority.
    pub fingerprint: Fingerprint,
}

impl CoordinatorAddress {
    /// Parses `host:port` and combines it with the given fingerprint.
    ///
    /// # Errors
    /// [`NodeError::Address`] if the host is missing, or the port is not a number from 1 to 65535.
    pub fn from_host_port(host_port: &str, fingerprint: Fingerprint) -> Result<Self, NodeError> {
        let invalid = |cause: &str| NodeError::Address {
            address: host_port.to_owned(),
            cause: cause.to_owned(),
        };
        let (host, port) = host_port
            .rsplit_once(':')
            .ok_or_else(|| invalid("no port"))?;
        if host.is_empty() {
            return Err(invalid("no host"));
        }
        let port = port
            .parse()
            .ok()
            .filter(|p| *p != 0)
            .ok_or_else(|| invalid("the port is not a number from 1 to 65535"))?;
        Ok(Self {
            host: host.to_owned(),
            port,
            fingerprint,
        })
    }
}

impl FromStr for CoordinatorAddress {
    type Err = NodeError;

    fn from_str(text: &str) -> Result<Self, NodeError> {
        let invalid = |cause: &str| NodeError::Address {
            address: text.to_owned(),
            cause: cause.to_owned(),
        };
        let (host_port, pin) = text
            .split_once('#')
            .ok_or_else(|| invalid("no `#fingerprint` at the end"))?;
        let fingerprint = Fingerprint::from_hex(pin)
            .ok_or_else(|| invalid("the fingerprint is not 64 hexadecimal digits"));
        Self::from_host_port(host_port, fingerprint?)
    }
}

impl fmt::Display for CoordinatorAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}#{}", self.host, self.port, self.fingerprint)
    }
}

/// Returns whether a URL names this machine. A proxy could not reach such a server, but would see
/// the secrets in its requests.
#[must_use]
pub fn is_loopback_url(url: &str) -> bool {
    Url::parse(url).is_ok_and(|url| url.host_str().is_some_and(is_loopback_host))
}

/// Returns whether a host with an optional port, as in a `Host` header, is `localhost` or a
/// loopback address. No name is resolved, because anyone can point their own at this machine.
#[must_use]
pub fn is_loopback_host(host: &str) -> bool {
    // An IPv6 address without brackets is no authority, and is taken as it is.
    let authority = host.parse::<Authority>().ok();
    let name = authority.as_ref().map_or(host, Authority::host);
    let address = name.trim_matches(['[', ']']).parse::<IpAddr>();
    let is_loopback =
        name.eq_ignore_ascii_case("localhost") || address.is_ok_and(|ip| ip.is_loopback());
    is_loopback && !host.contains('@')
}

/// Parses an origin: an HTTP or HTTPS URL without credentials, a path, a query or a fragment.
#[must_use]
pub fn parse_origin(text: &str) -> Option<Url> {
    let url = Url::parse(text.trim_end_matches('/')).ok()?;
    let is_origin = matches!(url.scheme(), "http" | "https")
        && url.as_str() == format!("{}/", url.origin().ascii_serialization());
    is_origin.then_some(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_literal_loopback_hosts_count_as_local() {
        for host in [
            "localhost",
            "LOCALHOST:8000",
            "127.0.0.1:8000",
            "127.9.9.9",
            "[::1]:80",
        ] {
            assert!(is_loopback_host(host), "{host}");
            assert!(is_loopback_url(&format!("http://{host}/v1")), "{host}");
        }
        assert!(is_loopback_host("::1"));
        for host in [
            "",
            "localhost.evil.example",
            "127.0.0.1.example:80",
            "localhost:1@evil.example",
            "10.0.0.1",
            "[::2]:80",
            "example",
        ] {
            assert!(!is_loopback_host(host), "{host}");
            assert!(!is_loopback_url(&format!("http://{host}/v1")), "{host}");
        }
    }

    #[test]
    fn an_origin_has_only_a_scheme_a_host_and_a_port() {
        let origin = |text| parse_origin(text).map(String::from);
        assert_eq!(
            origin("HTTPS://A.example:443/").unwrap(),
            "https://a.example/"
        );
        assert_eq!(origin("http://[::1]:9").unwrap(), "http://[::1]:9/");
        for text in [
            "null",
            "a.example",
            "ftp://a.example",
            "https://",
            "https://me@a.example",
            "https://a.example/b",
            "https://a.example?b",
            "https://a.example#b",
            "https://a.example:70000",
        ] {
            assert_eq!(origin(text), None, "{text}");
        }
    }

    #[test]
    fn address_round_trips_through_text() {
        let text = format!("[::1]:4433#{}", "0a".repeat(32));
        let address: CoordinatorAddress = text.parse().expect("valid");
        assert_eq!((address.host.as_str(), address.port), ("[::1]", 4433));
        assert_eq!(address.to_string(), text);
    }

    #[test]
    fn parse_errors_name_the_invalid_part() {
        let pin = "0a".repeat(32);
        let cases = [
            ("host:1".to_owned(), "#fingerprint"),
            (format!("host#{pin}"), "no port"),
            (format!(":1#{pin}"), "no host"),
            (format!("host:0#{pin}"), "port"),
            (format!("host:70000#{pin}"), "port"),
            ("host:1#0a".to_owned(), "64 hexadecimal"),
            (format!("host:1#{}", "é".repeat(32)), "64 hexadecimal"),
        ];
        for (text, hint) in cases {
            let error = text
                .parse::<CoordinatorAddress>()
                .expect_err("invalid")
                .to_string();
            assert!(error.contains(hint), "{error}");
        }
    }
}
