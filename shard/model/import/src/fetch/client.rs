//! The TLS and proxy settings that all blocking HTTP clients share.

use std::sync::Arc;
use ureq::config::ConfigBuilder;
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::typestate::AgentScope;
use ureq::{Agent, Proxy, ProxyProtocol};

/// Starts the configuration of a client. One that does not start here cannot use TLS, because ureq
/// is built without a default cryptography provider.
#[must_use]
pub fn client_config() -> ConfigBuilder<AgentScope> {
    #[expect(deprecated, reason = "the same provider as in `obelysk_net::crypto`")]
    let provider = rustls::crypto::ring::default_provider();
    let tls = TlsConfig::builder()
        .root_certs(root_certificates())
        .unversioned_rustls_crypto_provider(Arc::new(provider));
    let exceptions = std::env::var("NO_PROXY").or_else(|_| std::env::var("no_proxy"));
    let exceptions = exceptions.unwrap_or_default();
    let proxy = Proxy::try_from_env().map(|proxy| as_tunnel(&proxy, &exceptions).unwrap_or(proxy));
    Agent::config_builder().tls_config(tls.build()).proxy(proxy)
}

/// Returns the root certificates that this machine trusts (honouring `SSL_CERT_FILE` and
/// `SSL_CERT_DIR`), because no others work behind a TLS-intercepting proxy. If the machine has
/// none, as in a small container, returns the roots that browsers trust.
fn root_certificates() -> RootCerts {
    let native = rustls_native_certs::load_native_certs().certs;
    if native.is_empty() {
        return RootCerts::WebPki;
    }
    native
        .iter()
        .map(|authority| Certificate::from_der(authority).to_owned())
        .into()
}

/// Returns an HTTP proxy as every release uses it, which differs from ureq's default: plain HTTP is
/// tunnelled too, and an exception that ends in a dot, such as `192.168.`, is a prefix.
fn as_tunnel(proxy: &Proxy, exceptions: &str) -> Option<Proxy> {
    if !matches!(proxy.protocol(), ProxyProtocol::Http | ProxyProtocol::Https) {
        return None;
    }
    let mut builder = Proxy::builder(proxy.protocol())
        .host(proxy.host())
        .port(proxy.port())
        .resolve_target(proxy.resolve_target())
        .force_tunnel(true);
    if let Some(username) = proxy.username() {
        builder = builder.username(username);
    }
    if let Some(password) = proxy.password() {
        builder = builder.password(password);
    }
    for exception in exceptions.split(',').map(str::trim) {
        builder = builder.no_proxy(exception);
        if exception.ends_with('.') {
            builder = builder.no_proxy(&format!("{exception}*"));
        }
    }
    builder.build().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_tunnels_with_its_address_and_credentials() {
        for host in ["proxy.test", "127.0.0.1", "[::1]"] {
            let proxy = Proxy::new(&format!("http://ann:a%25%3Ab@{host}:3128")).unwrap();
            let tunnel = as_tunnel(&proxy, "").unwrap();
            assert!(tunnel.force_tunnel());
            assert_eq!((tunnel.host(), tunnel.port()), (host, 3128));
            assert_eq!(tunnel.username(), Some("ann"));
            assert_eq!(tunnel.password(), Some("a%:b"));
            assert!(!tunnel.is_no_proxy(&"http://hub.test/".parse().unwrap()));
        }
    }

    #[test]
    fn an_exception_that_ends_in_a_dot_is_a_prefix() {
        let proxy = Proxy::new("proxy.test").unwrap();
        let tunnel = as_tunnel(&proxy, "192.168., .inside.test,hub.test").unwrap();
        let is_direct = |host| tunnel.is_no_proxy(&format!("http://{host}/").parse().unwrap());
        for host in ["192.168.0.7", "a.inside.test", "hub.test"] {
            assert!(is_direct(host), "{host}");
        }
        for host in ["192.169.0.7", "outside.test", "hub.test.outside.test"] {
            assert!(!is_direct(host), "{host}");
        }
    }
}
