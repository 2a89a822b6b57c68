//! Defines the relay's settings, and checks that keys never cross a network unencrypted.

use crate::error::RelayError;
use obelysk_net::address::{is_loopback_url, parse_origin};
use serde::Deserialize;
use std::net::SocketAddr;
use std::path::PathBuf;

/// Minimum length of the enrolment secret, which anyone who reaches the relay can try to guess.
const MIN_SECRET_BYTES: usize = 16;

/// The settings of a relay. `configs/relay.toml` shows the defaults.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RelayConfig {
    /// The address to listen on. Any address other than loopback needs TLS.
    pub listen: SocketAddr,
    /// The HTTPS URL at which other machines reach the relay; empty if they do not.
    pub url: String,
    /// PEM file with the certificate chain; empty for plain HTTP.
    pub tls_cert: PathBuf,
    /// PEM file with the certificate's private key.
    pub tls_key: PathBuf,
    /// File with the secret that lets a machine register over HTTP; empty to disable that.
    pub enrolment_secret_file: PathBuf,
    /// Maximum total size of one owner's reports, including unfinished uploads.
    pub max_owner_bytes: u64,
    /// Maximum number of one owner's reports, including unfinished uploads.
    pub max_owner_reports: u64,
    /// Maximum size of one report.
    pub max_report_bytes: u64,
    /// Time after its start at which an unfinished upload is deleted.
    pub upload_expiry_s: u64,
    /// The store to forward reports to; empty for none. The caller opens it as a
    /// [`Forwarder`](crate::Forwarder).
    pub forward_to: String,
}

impl Default for RelayConfig {
    fn default() -> Self {
        Self {
            listen: SocketAddr::from(([127, 0, 0, 1], 7470)),
            url: String::new(),
            tls_cert: PathBuf::new(),
            tls_key: PathBuf::new(),
            enrolment_secret_file: PathBuf::new(),
            max_owner_bytes: 10 << 30,
            max_owner_reports: 10_000,
            max_report_bytes: 2 << 30,
            upload_expiry_s: 86_400,
            forward_to: String::new(),
        }
    }
}

impl RelayConfig {
    pub(crate) fn validate(&self) -> Result<(), RelayError> {
        let invalid = |field, cause: &str| {
            Err(RelayError::Setting {
                field,
                cause: cause.to_owned(),
            })
        };
        let has_tls = !self.tls_cert.as_os_str().is_empty();
        if !has_tls && !self.listen.ip().is_loopback() {
            return invalid(
                "listen",
                "is not a loopback address, so keys would cross the network unencrypted: set \
                 `tls_cert`, `tls_key` and `url`, or listen on loopback behind an HTTPS proxy",
            );
        }
        let is_https = parse_origin(&self.url).is_some_and(|url| url.scheme() == "https");
        if (has_tls || !self.url.is_empty()) && !is_https {
            return invalid(
                "url",
                "must be the relay's public address, as https://HOST or https://HOST:PORT",
            );
        }
        if self.upload_expiry_s == 0 {
            return invalid("upload_expiry_s", "must be at least 1");
        }
        Ok(())
    }

    /// Returns the URL that clients use, without a trailing slash.
    pub(crate) fn public_url(&self, bound: SocketAddr) -> String {
        match parse_origin(&self.url) {
            Some(url) => url.origin().ascii_serialization(),
            None => format!("http://{bound}"),
        }
    }

    /// Reads the enrolment secret, if registration over HTTP is enabled.
    pub(crate) fn enrolment_secret(&self) -> Result<Option<String>, RelayError> {
        let path = &self.enrolment_secret_file;
        if path.as_os_str().is_empty() {
            return Ok(None);
        }
        let invalid = |cause: String| RelayError::Setting {
            field: "enrolment_secret_file",
            cause: format!("({}) {cause}", path.display()),
        };
        let text = obelysk_files::read_text(path)
            .map_err(|error| invalid(format!("cannot be read: {error}")))?;
        match text.trim() {
            secret if secret.len() >= MIN_SECRET_BYTES => Ok(Some(secret.to_owned())),
            _ => Err(invalid(format!(
                "needs at least {MIN_SECRET_BYTES} characters, such as the output of `openssl \
                 rand -hex 32`"
            ))),
        }
    }
}

/// Whether `url` is plain HTTP on loopback, which only the relay's own machine can use.
#[must_use]
pub fn is_local_url(url: &str) -> bool {
    parse_origin(url).is_some_and(|origin| origin.scheme() == "http") && is_loopback_url(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shipped_settings_equal_the_defaults() {
        let shipped: RelayConfig =
            toml::from_str(include_str!("../../../configs/relay.toml")).unwrap();
        assert_eq!(shipped, RelayConfig::default());
    }

    #[test]
    fn plain_http_is_accepted_only_on_loopback() {
        for (settings, is_valid) in [
            ("", true),
            ("url = 'https://relay.example/'", true),
            ("url = 'http://relay.example'", false),
            ("url = 'https://relay.example:port'", false),
            ("url = 'https://relay.example/reports'", false),
            ("url = 'https://user@relay.example'", false),
            ("listen = '0.0.0.0:1'\nurl = 'https://a.example'", false),
            ("listen = '0.0.0.0:1'\ntls_cert = 'c'", false),
            (
                "listen = '0.0.0.0:1'\ntls_cert = 'c'\nurl = 'https://a.example'",
                true,
            ),
        ] {
            let config: RelayConfig = toml::from_str(settings).unwrap();
            assert_eq!(config.validate().is_ok(), is_valid, "{settings}");
        }
        assert!(is_local_url("http://127.0.0.1:1") && is_local_url("http://[::1]:1"));
        assert!(!is_local_url("http://localhost:1@relay.example"));
    }
}
