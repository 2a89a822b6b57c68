//! Supplies the coordinator's own TLS certificate at every handshake, and renews it after half of
//! its lifetime.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use obelysk_coordinator_identity::{
    AdmissionError, Admissions, SERVER_CERT_LIFETIME_S, is_renewal_due,
};
use obelysk_net::identity::unix_now;
use obelysk_net::transport::ServerTls;
use obelysk_net::transport::rustls::server::{ClientHello, ResolvesServerCert};
use obelysk_net::transport::rustls::sign::CertifiedKey;

/// Issues and renews the coordinator's certificate.
pub(super) struct ServerCertificate {
    admissions: Arc<Admissions>,
    /// The issue time in Unix seconds, and the certificate with its signing key.
    current: Mutex<(u64, Arc<CertifiedKey>)>,
}

impl ServerCertificate {
    pub(super) fn new(admissions: Arc<Admissions>) -> Result<Self, AdmissionError> {
        let now = unix_now();
        let current = Mutex::new((now, issue(&admissions, now)?));
        Ok(Self {
            admissions,
            current,
        })
    }

    /// Returns the certificate's expiry time, in Unix seconds.
    pub(super) fn expires_unix_s(&self) -> u64 {
        self.current
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .0
            + SERVER_CERT_LIFETIME_S
    }

    fn get_or_renew(&self, now: u64) -> Arc<CertifiedKey> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if is_renewal_due(current.0, now) {
            match issue(&self.admissions, now) {
                Ok(fresh) => *current = (now, fresh),
                Err(error) => {
                    tracing::error!(%error, "the coordinator's own certificate was not renewed")
                }
            }
        }
        current.1.clone()
    }
}

fn issue(admissions: &Admissions, now: u64) -> Result<Arc<CertifiedKey>, AdmissionError> {
    let authority = admissions.authority();
    let (certificate, key) = authority.certify_server(now)?;
    let chain = vec![certificate, authority.certificate().clone()];
    ServerTls::certified(chain, &key).map_err(|e| AdmissionError::Authority(e.to_string()))
}

impl ResolvesServerCert for ServerCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.get_or_renew(unix_now()))
    }
}

impl fmt::Debug for ServerCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServerCertificate")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_certificate_is_renewed_after_half_of_its_lifetime() {
        let certificate = ServerCertificate::new(Arc::new(
            Admissions::in_memory().expect("the cluster is created"),
        ))
        .expect("the certificate is issued");
        let now = unix_now();
        let first = certificate.get_or_renew(now).cert.clone();
        assert_eq!(
            first.len(),
            2,
            "the chain includes the authority's certificate"
        );
        assert!(
            certificate
                .get_or_renew(now + SERVER_CERT_LIFETIME_S / 2 - 60)
                .cert
                == first
        );
        let later = certificate
            .get_or_renew(now + SERVER_CERT_LIFETIME_S / 2 + 60)
            .cert
            .clone();
        assert!(later != first && later[1] == first[1]);
        assert!(
            certificate.get_or_renew(now).cert != later,
            "the clock was set back"
        );
    }
}
