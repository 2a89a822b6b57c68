//! Chooses the cryptography of TLS and QUIC connections.

use rustls::crypto::CryptoProvider;

/// Returns ring's algorithms.
#[must_use]
#[expect(
    deprecated,
    reason = "ring lacks post-quantum key exchange, but AWS-LC would add a core-minute to every build"
)]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}

/// Makes [`provider`] the process's default, which reqwest needs even for plain HTTP. A provider
/// that the application has installed stays.
pub fn install_provider() {
    let _ = provider().install_default();
}
