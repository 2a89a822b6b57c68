//! Implements the cluster's certificate authority: one key, generated once, that certifies
//! coordinators, nodes and administrators.
//!
//! The authority takes only the public key from a certificate request. It sets names, validity
//! periods and key usages itself.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use obelysk_net::identity::{ClusterId, Credential, Id, NodeKey, NodeKeyId, unix_now};
use obelysk_net::transport::rustls::pki_types::{
    CertificateDer, CertificateSigningRequestDer, PrivatePkcs8KeyDer,
};
use obelysk_net::transport::{Fingerprint, SERVER_NAME};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData,
    SerialNumber, date_time_ymd,
};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::registry::AdmissionError;

/// Certificates are backdated by this many seconds. A machine whose clock is hours behind can then
/// still connect and be told so by the coordinator, and a certificate issued by a coordinator whose
/// clock was ahead is also valid for the others.
const BACKDATED_S: u64 = 7 * 86_400;
/// Seconds for which a coordinator's own certificate is valid. It is renewed long before it
/// expires.
pub const SERVER_CERT_LIFETIME_S: u64 = 30 * 86_400;
/// Seconds for which an administrator's certificate is valid; every start of the coordinator writes
/// a new one.
pub const ADMIN_CERT_LIFETIME_S: u64 = 365 * 86_400;
/// Version of the stored format.
const VERSION: u32 = 1;

/// Returns whether a coordinator's own certificate must be renewed: half of its lifetime has
/// passed, or it was issued by a clock that was ahead.
#[must_use]
pub const fn is_renewal_due(issued_unix_s: u64, now: u64) -> bool {
    now < issued_unix_s || now - issued_unix_s > SERVER_CERT_LIFETIME_S / 2
}

/// Key and certificate of the authority.
pub struct Authority {
    cluster: ClusterId,
    certificate: CertificateDer<'static>,
    pin: Fingerprint,
    issuer: Issuer<'static, KeyPair>,
}

/// The serialised form of the authority.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredAuthority {
    version: u32,
    cluster: ClusterId,
    certificate: Vec<u8>,
    key: Zeroizing<Vec<u8>>,
}

fn subject(name: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::OrganizationName, "obelysk");
    subject.push(DnType::CommonName, name);
    subject
}

fn authority_params(cluster: ClusterId) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = subject(&format!("cluster {cluster}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![
        KeyUsagePurpose::KeyCertSign,
        KeyUsagePurpose::DigitalSignature,
    ];
    // RFC 5280, 4.1.2.5: no expiry date. The key is pinned, and holding it is what identifies the
    // cluster.
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(9999, 12, 31);
    params
}

fn authority_error(error: impl fmt::Display) -> AdmissionError {
    AdmissionError::Authority(error.to_string())
}

impl Authority {
    /// Generates the authority of a new cluster.
    ///
    /// # Errors
    /// [`AdmissionError::Authority`] when the system's random number generator fails.
    pub fn generate() -> Result<Self, AdmissionError> {
        let mut cluster = [0; 16];
        SystemRandom::new()
            .fill(&mut cluster)
            .map_err(|_| authority_error("the system's random number generator failed"))?;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(authority_error)?;
        let params = authority_params(Id(cluster));
        let certificate = params
            .self_signed(&key)
            .map_err(authority_error)?
            .der()
            .clone();
        Self::assemble(Id(cluster), certificate, key)
    }

    fn assemble(
        cluster: ClusterId,
        certificate: CertificateDer<'static>,
        key: KeyPair,
    ) -> Result<Self, AdmissionError> {
        let pin = Fingerprint::of_certificate(&certificate).map_err(authority_error)?;
        let key_digest =
            ring::digest::digest(&ring::digest::SHA256, &key.subject_public_key_info());
        if key_digest.as_ref() != pin.bytes() {
            return Err(authority_error(
                "the authority's key and certificate do not belong together; restore both from a \
                 backup",
            ));
        }
        Ok(Self {
            cluster,
            certificate,
            pin,
            issuer: Issuer::new(authority_params(cluster), key),
        })
    }

    /// Derives a secret that all coordinators of the cluster share, and nobody else has.
    pub(crate) fn derive_secret(&self, context: &str) -> [u8; 32] {
        blake3::derive_key(context, self.issuer.key().serialized_der())
    }

    /// Serialises the authority for storage. The result contains the secret key.
    ///
    /// # Errors
    /// [`AdmissionError::Authority`].
    pub fn to_bytes(&self) -> Result<Zeroizing<Vec<u8>>, AdmissionError> {
        let key = Zeroizing::new(self.issuer.key().serialize_der());
        let stored = StoredAuthority {
            version: VERSION,
            cluster: self.cluster,
            certificate: self.certificate.to_vec(),
            key,
        };
        serde_json::to_vec(&stored)
            .map(Zeroizing::new)
            .map_err(authority_error)
    }

    /// Parses a stored authority. Error messages never quote the input.
    ///
    /// # Errors
    /// [`AdmissionError::Authority`].
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, AdmissionError> {
        let damaged = || {
            authority_error(
                "the authority's file is damaged; restore it from a backup, or remove the folder \
                 to begin a new cluster",
            )
        };
        let stored: StoredAuthority = serde_json::from_slice(bytes).map_err(|_| damaged())?;
        if stored.version != VERSION {
            return Err(authority_error(format!(
                "the authority's file has version {}, not {VERSION}; install the release that \
                 wrote it",
                stored.version
            )));
        }
        let key = KeyPair::try_from(&PrivatePkcs8KeyDer::from(stored.key.as_slice()))
            .map_err(|_| damaged())?;
        let certificate = CertificateDer::from(stored.certificate);
        Fingerprint::of_certificate(&certificate).map_err(|_| damaged())?;
        Self::assemble(stored.cluster, certificate, key)
    }

    /// Returns the cluster's id.
    #[must_use]
    pub const fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// Returns the SHA-256 of the authority's public key, which all peers pin.
    #[must_use]
    pub const fn pin(&self) -> Fingerprint {
        self.pin
    }

    /// Returns the authority's own certificate.
    #[must_use]
    pub const fn certificate(&self) -> &CertificateDer<'static> {
        &self.certificate
    }

    /// Issues a certificate for a coordinator's endpoint, with a new secret key (PKCS #8).
    ///
    /// # Errors
    /// [`AdmissionError::Authority`].
    pub fn certify_server(
        &self,
        now: u64,
    ) -> Result<(CertificateDer<'static>, Zeroizing<Vec<u8>>), AdmissionError> {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(authority_error)?;
        let mut params =
            CertificateParams::new(vec![SERVER_NAME.to_owned()]).map_err(authority_error)?;
        params.distinguished_name = subject("coordinator");
        let validity = now.saturating_sub(BACKDATED_S)..now + SERVER_CERT_LIFETIME_S;
        let certificate = self.sign(
            params,
            &key,
            vec![ExtendedKeyUsagePurpose::ServerAuth],
            validity,
        )?;
        Ok((certificate, Zeroizing::new(key.serialize_der())))
    }

    /// Issues a certificate for a coordinator's own key, for use both as a server and as a client
    /// of other coordinators.
    ///
    /// # Errors
    /// [`AdmissionError::Request`], [`AdmissionError::Authority`].
    pub fn certify_coordinator(
        &self,
        csr: &[u8],
        now: u64,
    ) -> Result<CertificateDer<'static>, AdmissionError> {
        let (id, key) = Self::parse_csr(csr)?;
        let mut params =
            CertificateParams::new(vec![SERVER_NAME.to_owned()]).map_err(authority_error)?;
        params.distinguished_name = subject(&format!("coordinator {id}"));
        let validity = now.saturating_sub(BACKDATED_S)..now + SERVER_CERT_LIFETIME_S;
        let usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        self.sign(params, &key, usages, validity)
    }

    /// Parses a certificate request and verifies its signature. Returns the key's id and the key.
    /// Never panics, whatever the input.
    ///
    /// # Errors
    /// [`AdmissionError::Request`]: the request is malformed or wrongly signed, or its key type is unsupported.
    pub fn parse_csr(
        csr: &[u8],
    ) -> Result<(NodeKeyId, impl PublicKeyData + use<>), AdmissionError> {
        let invalid = |e: &dyn fmt::Display| AdmissionError::Request(e.to_string());
        let parsed =
            CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(csr))
                .map_err(|e| invalid(&e))?;
        if parsed.public_key.algorithm() != &rcgen::PKCS_ECDSA_P256_SHA256 {
            return Err(invalid(&"its key is not of the curve P-256"));
        }
        let id = Id(*blake3::hash(&parsed.public_key.subject_public_key_info()).as_bytes());
        Ok((id, parsed.public_key))
    }

    /// Returns the id of the machine whose secret is in a certificate request, if one is.
    pub(crate) fn machine_of(csr: &[u8]) -> Option<Id<32>> {
        let parsed = CertificateSigningRequestParams::from_der(&csr.into()).ok()?;
        let subject = parsed.params.distinguished_name;
        match subject.get(&DnType::OrganizationalUnitName)? {
            rcgen::DnValue::Utf8String(digits) => {
                Some(obelysk_net::identity::MachineSecret::from_hex(digits.as_bytes())?.id())
            }
            _ => None,
        }
    }

    /// Issues a TLS client certificate for the key in `csr`, valid for `lifetime` from `now`.
    ///
    /// # Errors
    /// [`AdmissionError::Request`], [`AdmissionError::Authority`].
    pub fn certify_node(
        &self,
        csr: &[u8],
        now: u64,
        lifetime: Duration,
    ) -> Result<CertificateDer<'static>, AdmissionError> {
        let (id, key) = Self::parse_csr(csr)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = subject(&format!("node {id}"));
        let validity = now.saturating_sub(BACKDATED_S)..now + lifetime.as_secs();
        self.sign(
            params,
            &key,
            vec![ExtendedKeyUsagePurpose::ClientAuth],
            validity,
        )
    }

    /// Generates a key and certificate for an administrator of the coordinators at `addresses`.
    ///
    /// # Errors
    /// [`AdmissionError::Authority`].
    pub(crate) fn certify_admin(
        &self,
        addresses: Vec<String>,
    ) -> Result<Credential, AdmissionError> {
        self.certify_admin_for(addresses, ADMIN_CERT_LIFETIME_S)
    }

    pub(crate) fn certify_admin_for(
        &self,
        addresses: Vec<String>,
        lifetime_s: u64,
    ) -> Result<Credential, AdmissionError> {
        let key = NodeKey::generate().map_err(authority_error)?;
        let now = unix_now();
        let request = key.signing_request().map_err(authority_error)?;
        let (_, public_key) = Self::parse_csr(&request)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = subject("administrator");
        let validity = now.saturating_sub(BACKDATED_S)..now + lifetime_s;
        let certificate = self.sign(
            params,
            &public_key,
            vec![ExtendedKeyUsagePurpose::ClientAuth],
            validity,
        )?;
        Ok(Credential {
            cluster: self.cluster,
            pin: self.pin,
            addresses,
            key,
            certificate: certificate.to_vec(),
            authority: self.certificate.to_vec(),
            issued_unix_s: now,
            expires_unix_s: now + lifetime_s,
        })
    }

    fn sign(
        &self,
        mut params: CertificateParams,
        key: &impl PublicKeyData,
        usages: Vec<ExtendedKeyUsagePurpose>,
        validity_unix_s: Range<u64>,
    ) -> Result<CertificateDer<'static>, AdmissionError> {
        let mut serial = [0; 16];
        SystemRandom::new()
            .fill(&mut serial)
            .map_err(|_| authority_error("the system's random number generator failed"))?;
        // RFC 5280 requires a positive serial number.
        serial[0] &= 0x7f;
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        let to_date_time = |unix_s: u64| date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_s);
        params.not_before = to_date_time(validity_unix_s.start);
        params.not_after = to_date_time(validity_unix_s.end);
        Ok(params
            .signed_by(key, &self.issuer)
            .map_err(authority_error)?
            .der()
            .clone())
    }
}

impl fmt::Debug for Authority {
    /// Never prints the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Authority({}, {})", self.cluster, self.pin)
    }
}
