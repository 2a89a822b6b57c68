//! The server's side of seed derivation: holds the secret key, and decides which requests get a
//! derived seed.

use super::{Derivation, Nonce, SeedKey};
use crate::config::EndpointError;
use crate::error::ApiError;
use crate::id::random;
use obelysk_net::identity::{read_private, write_private};
use obelysk_protocol::transcript::Digest;
use obelysk_response::reply::SeedSource;
use obelysk_response::seed::SeedSecret;
use std::path::Path;

/// The secret key's file in the server's state folder.
pub(crate) const KEY_FILE: &str = "seed.key";
/// Twice the size of a scalar, so that reducing leaves no bias.
const KEY_BYTES: usize = 64;
/// Read limit, far above the key size, so that a damaged file gets this module's error message.
const MAX_FILE_BYTES: u64 = 64 << 10;

/// The sampling policy for models with hidden weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum HiddenSampling {
    /// A request's `seed` serves as a nonce, so that clients cannot choose the sampling noise that
    /// is added to the logits.
    #[default]
    Derived,
    /// A request's `seed` is used as it is, which lets clients measure the model's logits.
    ClientSeed,
    /// Answers are always greedy.
    Greedy,
}

/// A server's secret key.
pub struct SeedSigner(SeedSecret);

impl SeedSigner {
    pub fn from_bytes(bytes: &[u8; KEY_BYTES]) -> Self {
        Self(SeedSecret::from_bytes(bytes))
    }

    /// Reads the key in a state folder, or creates it. The caller holds the folder's lock.
    ///
    /// # Errors
    /// The file cannot be read or written, or is damaged. It is never replaced, because clients
    /// rely on its public key.
    pub fn open(folder: &Path) -> Result<Self, EndpointError> {
        let path = folder.join(KEY_FILE);
        let config_error = |cause: &str| EndpointError::Config {
            field: "state",
            cause: format!("({}): {cause}", path.display()),
        };
        if let Some(stored) = read_private(&path, MAX_FILE_BYTES)? {
            // A disk crash can leave a file of zeros, which would be the secret key 0.
            let bytes = <&[u8; KEY_BYTES]>::try_from(stored.as_slice())
                .ok()
                .filter(|bytes| **bytes != [0; KEY_BYTES]);
            let damaged = "the seed key is damaged; restore it, or delete it and have clients \
                           fetch the new public key";
            return bytes
                .map(Self::from_bytes)
                .ok_or_else(|| config_error(damaged));
        }
        let bytes = random::<KEY_BYTES>()
            .ok_or_else(|| config_error("the system has no randomness for a seed key"))?;
        write_private(&path, &bytes)?;
        Ok(Self::from_bytes(&bytes))
    }

    /// The public key.
    pub const fn key(&self) -> SeedKey {
        self.0.key()
    }

    /// Returns the nonce from which a request's seeds are derived, or `None` if `seed` is used
    /// unchanged.
    ///
    /// # Errors
    /// The client expects another key.
    pub(crate) fn nonce_for(
        &self,
        source: &SeedSource,
        seed: u64,
        accepts_raw_seed: bool,
    ) -> Result<Option<Nonce>, ApiError> {
        match source {
            SeedSource::Nonce { key, nonce } if *key == self.0.key() => Ok(Some(nonce.clone())),
            SeedSource::Nonce { .. } => {
                let text = "`seed_key` is not this server's key. If the operator has replaced it, \
                            read `obelysk.seed_key` from GET /v1/models/NAME and then choose a \
                            new nonce.";
                Err(ApiError::invalid_field(
                    "seed_key_mismatch",
                    "seed_key",
                    text,
                ))
            }
            SeedSource::Client if !accepts_raw_seed => Ok(Some(Nonce::from_seed(seed))),
            SeedSource::Client | SeedSource::Server => Ok(None),
        }
    }

    /// Derives the seeds of one response, which has an answer for each of `prompts`.
    pub fn derive(
        &self,
        model_id: &Digest,
        temperature: u32,
        nonce: &Nonce,
        prompts: &[Vec<u32>],
    ) -> Vec<Derivation> {
        self.0.derive(model_id, temperature, nonce, prompts)
    }
}
