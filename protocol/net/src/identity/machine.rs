//! Defines the secret by which the nodes of one machine share one use of a join token.

use std::fmt;

use ring::rand::{SecureRandom as _, SystemRandom};
use zeroize::Zeroizing;

use super::{Id, IdentityError, IdentityStore, Token, read_private, write_private};

/// The file, beside the identity of the machine's first node, that has the secret.
const MACHINE_FILE: &str = "machine";
const SECRET_BYTES: usize = 32;

/// The secret that each node of a machine shows when it joins. The cluster stores only its hash, so a
/// token that one machine has used up is worthless to another.
#[derive(Clone, PartialEq, Eq)]
pub struct MachineSecret(Zeroizing<[u8; SECRET_BYTES]>);

impl MachineSecret {
    /// Reads the secret that is stored beside the identity of the machine's first node, or creates it.
    ///
    /// # Errors
    /// [`IdentityError`] if its file cannot be read or written.
    pub fn of_store(store: &IdentityStore) -> Result<Self, IdentityError> {
        let path = store.sibling_path(MACHINE_FILE);
        if let Some(path) = &path
            && let Some(bytes) = read_private(path, 2 * SECRET_BYTES as u64)?
            && let Some(secret) = Self::from_hex(&bytes)
        {
            return Ok(secret);
        }
        let mut secret = Self(Zeroizing::default());
        (SystemRandom::new().fill(secret.0.as_mut_slice())).map_err(|_| {
            IdentityError::Key("the system's random number generator failed".to_owned())
        })?;
        if let Some(path) = &path {
            write_private(path, secret.to_hex().as_bytes())?;
        }
        Ok(secret)
    }

    /// Derives the secret of the machine with this name from its token, for a machine without a disk.
    #[must_use]
    pub fn from_token(token: &Token, name: &str) -> Self {
        Self(token.derive_secret("obelysk 2027-01 machine secret from token", name.as_bytes()))
    }

    /// Parses the form in which the secret is stored and sent.
    #[must_use]
    pub fn from_hex(digits: &[u8]) -> Option<Self> {
        let mut secret = Self(Zeroizing::default());
        hex::decode_to_slice(digits, secret.0.as_mut_slice()).ok()?;
        Some(secret)
    }

    pub(super) fn to_hex(&self) -> Zeroizing<String> {
        Zeroizing::new(hex::encode(self.0.as_slice()))
    }

    /// Returns the machine's id, which is no secret.
    #[must_use]
    pub fn id(&self) -> Id<32> {
        Id(blake3::derive_key(
            "obelysk 2027-01 machine id",
            self.0.as_slice(),
        ))
    }
}

impl fmt::Debug for MachineSecret {
    /// Never prints the secret.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "MachineSecret({})", self.id())
    }
}
