//! Derives sampling seeds that neither server nor client can choose. A seed is the hash of the
//! server's BLS signature of the client's nonce and request.
//!
//! Specified in `docs/specification/seeds.md`, "Derivation". This file has the public values and
//! their verification; the secret key is in `secret`.

mod secret;

pub use secret::SeedSecret;

use bls12_381::hash_to_curve::{ExpandMsgXmd, HashToCurve};
use bls12_381::{G1Affine, G1Projective, G2Affine, pairing};
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::sampling::SEED_LIMIT;
use obelysk_protocol::transcript::Digest;
use serde::{Deserialize, Serialize};
use sha2_bls::{Digest as _, Sha256};
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

/// The first bytes of every signed message.
const MESSAGE_PREFIX: &[u8] = b"obelysk.seed/1";
/// The domain separation tag of the basic BLS scheme with signatures in G1.
const HASH_TAG: &[u8] = b"BLS_SIG_BLS12381G1_XMD:SHA-256_SSWU_RO_NUL_";
/// A shorter nonce could be guessed, and a longer one would only fill the log.
const NONCE_LENGTH: RangeInclusive<usize> = 16..=128;

/// An error for a malformed value, or for a seed that is not the derived one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SeedError {
    /// The text is not a key.
    #[error(
        "a seed key has 192 hexadecimal digits: take `obelysk.seed_key` from GET /v1/models/NAME"
    )]
    KeyFormat,
    /// The text is not a signature.
    #[error("a seed signature has 96 hexadecimal digits: take `seed_signature` from the response")]
    SignatureFormat,
    /// The text is not a nonce.
    #[error("a nonce has 16 to 128 visible ASCII characters: use a random UUID")]
    NonceFormat,
    /// The key is outside the group, or is its identity.
    #[error("the seed key is not a valid BLS public key")]
    InvalidKey,
    /// The signature is not the key's signature of this request.
    #[error(
        "the seed signature is not valid for this key, nonce, model, prompt, temperature and \
         choice"
    )]
    InvalidSignature,
    /// The signature is valid, but the answer has another seed.
    #[error("the answer was not sampled with the seed that the signature gives")]
    OtherSeed,
}

/// A server's public key, which commits it to the seed of every future request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SeedKey([u8; 96]);

/// A server's signature of one answer's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SeedSignature([u8; 48]);

/// The client's contribution to a seed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Nonce(String);

/// The evidence that one answer's seed was derived.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Derivation {
    /// The server's public key.
    pub key: SeedKey,
    /// The client's nonce.
    pub nonce: Nonce,
    /// The answer's index in its response.
    pub index: u32,
    /// The server's signature.
    pub signature: SeedSignature,
}

/// Everything that a seed depends on.
struct Message<'a> {
    key: &'a SeedKey,
    model_id: &'a Digest,
    temperature: u32,
    index: u32,
    nonce: &'a Nonce,
    prompt: &'a [u32],
}

impl Message<'_> {
    fn hash_to_curve(&self) -> G1Projective {
        let mut bytes = [MESSAGE_PREFIX, &self.key.0, self.model_id].concat();
        bytes.extend(
            [self.temperature, self.index, self.nonce.0.len() as u32]
                .into_iter()
                .flat_map(u32::to_be_bytes),
        );
        bytes.extend(self.nonce.0.as_bytes());
        bytes.extend(self.prompt.iter().flat_map(|id| id.to_be_bytes()));
        HashToCurve::<ExpandMsgXmd<Sha256>>::hash_to_curve(bytes, HASH_TAG)
    }
}

impl Derivation {
    /// Collects the values without checking them.
    #[must_use]
    pub const fn new(key: SeedKey, nonce: Nonce, index: u32, signature: SeedSignature) -> Self {
        Self {
            key,
            nonce,
            index,
            signature,
        }
    }

    /// Checks that `sampling` has the only seed that key, nonce and index allow for this model,
    /// temperature and prompt.
    ///
    /// # Errors
    /// An invalid key or signature, or another seed.
    ///
    /// # Soundness
    /// The caller must know that the client chose the nonce after key and model id were fixed, and
    /// that index, temperature and prompt are the client's. A server that chooses any of them can
    /// search for a seed.
    pub fn verify(
        &self,
        model_id: &Digest,
        sampling: Sampling,
        prompt: &[u32],
    ) -> Result<(), SeedError> {
        // Decompression refuses non-canonical encodings and points outside the subgroup, which
        // makes the signature unique.
        let key = Option::<G2Affine>::from(G2Affine::from_compressed(&self.key.0));
        // Under the identity, every message would have the same signature.
        let key = key
            .filter(|key| !bool::from(key.is_identity()))
            .ok_or(SeedError::InvalidKey)?;
        let signature = Option::<G1Affine>::from(G1Affine::from_compressed(&self.signature.0));
        let signature = signature.ok_or(SeedError::InvalidSignature)?;
        let temperature = sampling.temperature;
        let message = Message {
            key: &self.key,
            model_id,
            temperature,
            index: self.index,
            nonce: &self.nonce,
            prompt,
        };
        if pairing(&signature, &G2Affine::generator())
            != pairing(&message.hash_to_curve().into(), &key)
        {
            return Err(SeedError::InvalidSignature);
        }
        if sampling.seed == self.signature.seed() {
            Ok(())
        } else {
            Err(SeedError::OtherSeed)
        }
    }
}

impl SeedSignature {
    /// Returns the seed that this signature gives. It is meaningless until [`Derivation::verify`]
    /// has accepted the signature.
    #[must_use]
    pub fn seed(&self) -> u64 {
        let mut hash_prefix = [0; 8];
        hash_prefix.copy_from_slice(&Sha256::digest(&self.0)[..8]);
        u64::from_be_bytes(hash_prefix) % SEED_LIMIT
    }
}

impl Nonce {
    /// The nonce that replaces a client's `seed` for a model with hidden weights.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        Self(format!("{seed:016}"))
    }

    /// The nonce as the client sent it.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

fn from_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text.trim(), &mut bytes)
        .ok()
        .map(|()| bytes)
}

impl FromStr for SeedKey {
    type Err = SeedError;

    fn from_str(text: &str) -> Result<Self, SeedError> {
        from_hex(text).map(Self).ok_or(SeedError::KeyFormat)
    }
}

impl FromStr for SeedSignature {
    type Err = SeedError;

    fn from_str(text: &str) -> Result<Self, SeedError> {
        from_hex(text).map(Self).ok_or(SeedError::SignatureFormat)
    }
}

impl FromStr for Nonce {
    type Err = SeedError;

    fn from_str(text: &str) -> Result<Self, SeedError> {
        let valid =
            NONCE_LENGTH.contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic());
        if valid {
            Ok(Self(text.to_owned()))
        } else {
            Err(SeedError::NonceFormat)
        }
    }
}

impl fmt::Display for SeedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Display for SeedSignature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Display for Nonce {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The conversions by which serde writes these types as strings.
macro_rules! string_conversions {
    ($($name:ident),*) => {$(
        impl TryFrom<String> for $name {
            type Error = SeedError;

            fn try_from(text: String) -> Result<Self, SeedError> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(value: $name) -> Self {
                value.to_string()
            }
        }
    )*};
}

string_conversions!(SeedKey, SeedSignature, Nonce);

#[cfg(test)]
mod tests;
