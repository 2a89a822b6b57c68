//! TLS with a pinned certificate authority. System roots and host names are not used: the SHA-256
//! of the authority's public key is the only trust anchor.
//!
//! A server presents a certificate issued by the pinned authority, together with the authority's
//! own. A client certificate is optional, but without one the client cannot use anything that
//! requires authentication.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore, SignatureScheme};
use zeroize::Zeroizing;

use crate::error::TransportError;

/// The server name in the handshake and in every server's certificate. It can be fixed because the
/// authority is pinned, which also keeps the real host name off the network.
pub const SERVER_NAME: &str = "obelysk";

/// SHA-256 of a public key (SubjectPublicKeyInfo, DER).
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint([u8; 32]);

impl Fingerprint {
    /// Computes the fingerprint of the public key in a certificate.
    ///
    /// # Errors
    /// [`TransportError::Setup`] if the certificate cannot be parsed.
    pub fn of_certificate(certificate: &CertificateDer<'_>) -> Result<Self, TransportError> {
        let mut bytes = [0; 32];
        bytes.copy_from_slice(
            ring::digest::digest(&ring::digest::SHA256, &public_key(certificate)?).as_ref(),
        );
        Ok(Self(bytes))
    }

    /// Returns the raw digest.
    #[must_use]
    pub const fn bytes(&self) -> [u8; 32] {
        self.0
    }

    /// Creates a fingerprint from a raw digest.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Parses 64 hexadecimal digits.
    #[must_use]
    pub(crate) fn from_hex(text: &str) -> Option<Self> {
        hex::FromHex::from_hex(text).ok().map(Self)
    }
}

/// Returns the public key in a certificate (SubjectPublicKeyInfo, DER).
///
/// # Errors
/// [`TransportError::Setup`] if the certificate cannot be parsed.
pub fn public_key(certificate: &CertificateDer<'_>) -> Result<Vec<u8>, TransportError> {
    let parsed = ParsedCertificate::try_from(certificate)
        .map_err(|e| TransportError::Setup(e.to_string()))?;
    Ok(parsed.subject_public_key_info().as_ref().to_vec())
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({self})")
    }
}

/// The certificate and key that a member presents in a handshake.
pub struct ClientIdentity {
    /// X.509 certificate, DER.
    pub certificate: Vec<u8>,
    /// PKCS #8 private key, DER.
    pub key: Zeroizing<Vec<u8>>,
}

impl fmt::Debug for ClientIdentity {
    /// Never prints the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientIdentity").finish_non_exhaustive()
    }
}

/// A coordinator's TLS settings: the certificate that it presents, and the authority that it
/// trusts.
#[derive(Debug)]
pub struct ServerTls {
    /// Provides the certificate to present. It is called at every handshake, so the certificate can
    /// be renewed while serving.
    pub certificates: Arc<dyn ResolvesServerCert>,
    /// Certificate of the authority that issues the members' certificates, DER.
    pub authority: CertificateDer<'static>,
}

impl ServerTls {
    /// Combines a certificate chain and its key into the form that handshakes use.
    ///
    /// # Errors
    /// [`TransportError::Setup`] if the key does not match the chain.
    pub fn certified(
        chain: Vec<CertificateDer<'static>>,
        key_pkcs8: &[u8],
    ) -> Result<Arc<CertifiedKey>, TransportError> {
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key_pkcs8));
        let certified = CertifiedKey::from_der(chain, key.clone_key(), &crate::crypto::provider());
        certified
            .map(Arc::new)
            .map_err(|e| TransportError::Setup(e.to_string()))
    }
}

/// Records why a server's certificate was rejected, so that this can be distinguished from other
/// handshake failures.
#[derive(Debug, Clone, Default)]
pub(super) struct CertificateRejection(Arc<Mutex<Option<TransportError>>>);

impl CertificateRejection {
    pub(super) fn error(&self) -> Option<TransportError> {
        self.0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    fn reject(&self, error: TransportError) -> rustls::Error {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some(error);
        CertificateError::ApplicationVerificationFailure.into()
    }
}

/// Accepts only server certificates issued by the authority whose key has the pinned fingerprint.
#[derive(Debug)]
struct PinnedAuthority {
    pin: Fingerprint,
    rejection: CertificateRejection,
    provider: Arc<CryptoProvider>,
}

impl PinnedAuthority {
    /// Finds the presented certificate that has the pinned key, and returns a store with it as the
    /// only root.
    fn pinned_root_store(&self, presented: &[CertificateDer<'_>]) -> Option<RootCertStore> {
        let authority = presented
            .iter()
            .find(|c| Fingerprint::of_certificate(c).is_ok_and(|got| got == self.pin))?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned()).ok()?;
        Some(roots)
    }
}

impl ServerCertVerifier for PinnedAuthority {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(roots) = self.pinned_root_store(intermediates) else {
            let last = intermediates.last().unwrap_or(end_entity);
            let got = Fingerprint::of_certificate(last)
                .map_or_else(|_| "none".to_owned(), |got| got.to_string());
            return Err(self.rejection.reject(TransportError::WrongKey {
                expected: self.pin.to_string(),
                got,
            }));
        };
        let chain_verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), self.provider.clone())
                .build()
                .map_err(|e| rustls::Error::General(e.to_string()))?;
        chain_verifier
            .verify_server_cert(end_entity, &[], server_name, ocsp_response, now)
            .map_err(|error| {
                let cause = error.to_string();
                self.rejection.reject(match error {
                    rustls::Error::InvalidCertificate(
                        CertificateError::Expired | CertificateError::ExpiredContext { .. },
                    ) => TransportError::Clock { ended: true, cause },
                    rustls::Error::InvalidCertificate(
                        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
                    ) => TransportError::Clock {
                        ended: false,
                        cause,
                    },
                    _ => TransportError::ServerCertificate(cause),
                })
            })
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("QUIC uses TLS 1.3 only".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(
            message,
            cert,
            dss,
            &self.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider
            .signature_verification_algorithms
            .supported_schemes()
    }
}

/// The TLS configuration of one connection attempt.
pub(super) struct ClientTls {
    pub(super) config: QuicClientConfig,
    /// Receives the reason if the server's certificate is rejected.
    pub(super) rejection: CertificateRejection,
}

pub(super) fn client_config(
    pin: Fingerprint,
    alpn: &[&[u8]],
    identity: Option<&ClientIdentity>,
) -> Result<ClientTls, TransportError> {
    let setup_error = |e: rustls::Error| TransportError::Setup(e.to_string());
    let provider = Arc::new(crate::crypto::provider());
    let rejection = CertificateRejection::default();
    let verifier = PinnedAuthority {
        pin,
        rejection: rejection.clone(),
        provider: provider.clone(),
    };
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(setup_error)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some(identity) => {
            let chain = vec![CertificateDer::from(identity.certificate.clone())];
            let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(identity.key.to_vec()));
            builder
                .with_client_auth_cert(chain, key)
                .map_err(setup_error)?
        }
    };
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    // A resumed session could outlive the certificate that authenticated it.
    config.resumption = rustls::client::Resumption::disabled();
    let quic =
        QuicClientConfig::try_from(config).map_err(|e| TransportError::Setup(e.to_string()))?;
    Ok(ClientTls {
        config: quic,
        rejection,
    })
}

/// The peers that may open a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Audience {
    /// Nodes, clients and joining machines. A certificate is optional but must be valid if
    /// presented; each request determines whether one is required.
    Anyone,
    /// Coordinators only. A certificate is required.
    Coordinators,
}

/// Returns whether a member's certificate from this authority is valid at the time `unix_s`.
pub(crate) fn is_valid_at(
    certificate: &CertificateDer<'_>,
    authority: &CertificateDer<'_>,
    unix_s: u64,
) -> bool {
    let mut roots = RootCertStore::empty();
    let now = UnixTime::since_unix_epoch(Duration::from_secs(unix_s));
    let provider = Arc::new(crate::crypto::provider());
    roots.add(authority.clone().into_owned()).is_ok()
        && WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .is_ok_and(|verifier| verifier.verify_client_cert(certificate, &[], now).is_ok())
}

pub(super) fn server_config(
    tls: &ServerTls,
    audience: Audience,
) -> Result<QuicServerConfig, TransportError> {
    let setup_error = |e: String| TransportError::Setup(e);
    let provider = Arc::new(crate::crypto::provider());
    let mut roots = RootCertStore::empty();
    roots
        .add(tls.authority.clone())
        .map_err(|e| setup_error(e.to_string()))?;
    let client_verifier =
        WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone());
    let (client_verifier, alpn): (_, &[&[u8]]) = match audience {
        Audience::Anyone => (
            client_verifier.allow_unauthenticated(),
            &[obelysk_wire::ALPN, obelysk_wire::ALPN_JOIN],
        ),
        Audience::Coordinators => (client_verifier, &[obelysk_wire::ALPN_PEER]),
    };
    let client_verifier = client_verifier
        .build()
        .map_err(|e| setup_error(e.to_string()))?;
    let mut config = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|e| setup_error(e.to_string()))?
        .with_client_cert_verifier(client_verifier)
        .with_cert_resolver(tls.certificates.clone());
    config.alpn_protocols = alpn.iter().map(|name| name.to_vec()).collect();
    // Disable resumption, as on the client side, so that every connection presents its certificate
    // again.
    config.send_tls13_tickets = 0;
    QuicServerConfig::try_from(config).map_err(|e| setup_error(e.to_string()))
}
