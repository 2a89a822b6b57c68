//! A machine's ECDSA P-256 key pair. It is generated locally, the private key never leaves the
//! machine, and the digest of the public key is the machine's id.

use std::fmt;

use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PublicKeyData as _};
use rustls::pki_types::PrivatePkcs8KeyDer;
use zeroize::Zeroizing;

use super::{Id, IdentityError, MachineSecret, NodeKeyId, Token};

/// The DER of a P-256 key in PKCS #8 (RFC 5958 and RFC 5915) before its scalar, and between that and
/// its uncompressed point.
const PKCS8_BEFORE_SCALAR: &[u8] =
    b"\x30\x81\x87\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\
    \x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x04\x6d\x30\x6b\x02\x01\x01\x04\x20";
const PKCS8_BEFORE_POINT: &[u8] = b"\xa1\x44\x03\x42\x00";

/// A key pair of a node or an administrator.
pub struct NodeKey {
    pair: KeyPair,
    /// The machine as part of which the key asks to be admitted.
    machine: Option<MachineSecret>,
}

impl NodeKey {
    const fn new(pair: KeyPair) -> Self {
        Self {
            pair,
            machine: None,
        }
    }

    /// Makes the key's signing requests show this secret, so that all nodes of a machine take one use
    /// of a token.
    #[must_use]
    pub fn of_machine(self, machine: Option<MachineSecret>) -> Self {
        Self { machine, ..self }
    }

    /// Generates a new key pair.
    ///
    /// # Errors
    /// [`IdentityError::Key`] when the system's random number generator fails.
    pub fn generate() -> Result<Self, IdentityError> {
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
            .map(Self::new)
            .map_err(|e| {
                IdentityError::Key(format!("the system's random number generator failed ({e})"))
            })
    }

    /// Derives the key of the node with this name from its join token, so that the node can get the same
    /// key again without a disk.
    ///
    /// # Errors
    /// [`IdentityError::Key`] for one in 2^32 names, whose hash is no scalar of the curve.
    pub fn from_token(token: &Token, name: &str) -> Result<Self, IdentityError> {
        let scalar = token.derive_secret("obelysk 2027-01 node key from token", name.as_bytes());
        let point = public_point(&scalar)?;
        let parts = [
            PKCS8_BEFORE_SCALAR,
            scalar.as_slice(),
            PKCS8_BEFORE_POINT,
            &point,
        ];
        Self::from_pkcs8(&Zeroizing::new(parts.concat()))
    }

    /// Parses a key in PKCS #8 format.
    ///
    /// # Errors
    /// [`IdentityError::Key`] when the bytes are not a P-256 key.
    pub fn from_pkcs8(der: &[u8]) -> Result<Self, IdentityError> {
        let key = KeyPair::try_from(&PrivatePkcs8KeyDer::from(der))
            .map_err(|e| IdentityError::Key(e.to_string()))?;
        if key.algorithm() != &rcgen::PKCS_ECDSA_P256_SHA256 {
            return Err(IdentityError::Key("it is not a P-256 key".to_owned()));
        }
        Ok(Self::new(key))
    }

    /// Returns the private key in PKCS #8 format. The bytes are secret.
    #[must_use]
    pub fn to_pkcs8(&self) -> Zeroizing<Vec<u8>> {
        Zeroizing::new(self.pair.serialize_der())
    }

    /// Returns the id of the key's holder: BLAKE3 of the public key.
    #[must_use]
    pub fn id(&self) -> NodeKeyId {
        Id(*blake3::hash(&self.pair.subject_public_key_info()).as_bytes())
    }

    /// Creates a certificate signing request (CSR). Only its public key, its signature and the
    /// machine's secret matter.
    ///
    /// # Errors
    /// [`IdentityError::Key`].
    pub fn signing_request(&self) -> Result<Vec<u8>, IdentityError> {
        let mut params = CertificateParams::default();
        params.distinguished_name = DistinguishedName::new();
        params
            .distinguished_name
            .push(DnType::CommonName, self.id().to_string());
        if let Some(machine) = &self.machine {
            let subject = &mut params.distinguished_name;
            subject.push(DnType::OrganizationalUnitName, machine.to_hex().as_str());
        }
        let request = params
            .serialize_request(&self.pair)
            .map_err(|e| IdentityError::Key(e.to_string()))?;
        Ok(request.der().to_vec())
    }
}

/// Returns the uncompressed public key of a P-256 scalar.
#[cfg(feature = "token-keys")]
fn public_point(scalar: &[u8; 32]) -> Result<Vec<u8>, IdentityError> {
    use p256::elliptic_curve::sec1::ToSec1Point as _;
    let key = p256::SecretKey::from_slice(scalar)
        .map_err(|_| IdentityError::Key("this name gives no key with this token".to_owned()))?;
    Ok(key.public_key().to_sec1_point(false).as_bytes().to_vec())
}

#[cfg(not(feature = "token-keys"))]
fn public_point(_scalar: &[u8; 32]) -> Result<Vec<u8>, IdentityError> {
    let cause = "only a build with the default features can derive it from the token";
    Err(IdentityError::Key(cause.to_owned()))
}

impl fmt::Debug for NodeKey {
    /// Never prints the key.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NodeKey({})", self.id())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_round_trips_and_debug_output_hides_it() {
        let key = NodeKey::generate().expect("random");
        let bytes = key.to_pkcs8();
        assert_eq!(NodeKey::from_pkcs8(&bytes).expect("reads").id(), key.id());
        assert_eq!(format!("{key:?}"), format!("NodeKey({})", key.id()));
        assert!(NodeKey::from_pkcs8(&bytes[1..]).is_err());
        let other = KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("random");
        let error = NodeKey::from_pkcs8(&other.serialize_der()).expect_err("another curve");
        assert!(error.to_string().contains("P-256"), "{error}");
    }
}
