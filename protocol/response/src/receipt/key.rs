//! Reads the public key of a server's log, in the format of C2SP's `signed-note`.

use data_encoding::BASE64;
use ed25519_dalek::{Signature, VerifyingKey};
use sha2_bls::{Digest as _, Sha256};
use std::fmt;
use std::str::FromStr;

/// The type of an Ed25519 signature of a text.
pub const TEXT_SIGNATURE: u8 = 1;

/// The public key of a server's log. It parses from `obelysk.log_key` in the server's list of models.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogKey([u8; 32]);

/// The text is not a log's key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "give all of the log's key, as `obelysk log check` prints it: name, key id and key, joined by `+`"
)]
#[non_exhaustive]
pub struct InvalidLogKey;

impl LogKey {
    /// Wraps an Ed25519 public key.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the Ed25519 public key.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 32] {
        self.0
    }

    /// Parses `name+id+key`, and also returns the log's name. The key is a signature type and 32
    /// bytes, in base64.
    ///
    /// # Errors
    /// A part is missing, or the id is not that of the name and the key.
    pub fn parse_named(text: &str) -> Result<(&str, Self), InvalidLogKey> {
        let parse = || {
            let (name, rest) = text.trim().split_once('+')?;
            let (id, key) = rest.split_once('+')?;
            let bytes = BASE64.decode(key.as_bytes()).ok()?;
            let key = Self(bytes.strip_prefix(&[TEXT_SIGNATURE])?.try_into().ok()?);
            (hex::decode(id).ok()? == key.id(name, TEXT_SIGNATURE)).then_some((name, key))
        };
        parse().ok_or(InvalidLogKey)
    }

    /// Returns the name that `serve` gives the log with this key.
    #[must_use]
    pub fn log_name(&self) -> String {
        format!("obelysk.log/{}", hex::encode(&Sha256::digest(&self.0)[..8]))
    }

    /// Writes `name+id+key` for a log with this name.
    #[must_use]
    pub fn to_named(self, name: &str) -> String {
        let id = hex::encode(self.id(name, TEXT_SIGNATURE));
        let key = BASE64.encode(&[&[TEXT_SIGNATURE], &self.0[..]].concat());
        format!("{name}+{id}+{key}")
    }

    /// Returns the key's id for a log's name and a type of signature.
    #[must_use]
    pub fn id(&self, name: &str, signature_type: u8) -> [u8; 4] {
        let preimage = [name.as_bytes(), b"\n", &[signature_type], &self.0].concat();
        let digest = Sha256::digest(&preimage);
        digest.first_chunk().copied().unwrap_or_default()
    }

    /// Whether this is the key's signature of a text. A weak key signs nothing, because anyone could
    /// sign for it, and so its server could deny a receipt.
    #[must_use]
    pub fn has_signed(&self, text: &str, signature: &[u8]) -> bool {
        let verify = || {
            let signature = Signature::from_slice(signature)?;
            VerifyingKey::from_bytes(&self.0)?.verify_strict(text.as_bytes(), &signature)
        };
        verify().is_ok()
    }
}

impl fmt::Display for LogKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.to_named(&self.log_name()))
    }
}

impl FromStr for LogKey {
    type Err = InvalidLogKey;

    fn from_str(text: &str) -> Result<Self, InvalidLogKey> {
        Self::parse_named(text).map(|(_, key)| key)
    }
}
