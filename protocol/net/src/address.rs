//! Parses and formats a coordinator's address, `host:port#fingerprint`. The fingerprint pins the
//! cluster's certificate authority (CA).

use std::fmt;
use std::str::FromStr;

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
    reqwest::Url::parse(url).is_ok_and(|url| {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
        host == "localhost"
            || host
                .parse()
                .is_ok_and(|ip: std::net::IpAddr| ip.is_loopback())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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
