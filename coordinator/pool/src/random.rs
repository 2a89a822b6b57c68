//! Generates random bytes and note blindings, using only the operating system's random number
//! generator.

use crate::PoolError;
use obelysk_notes::Digest;
use ring::rand::{SecureRandom as _, SystemRandom};

/// Number of random bytes from which a digest is sampled by rejection. A digest has 8 M31 elements,
/// each taken from a 32-bit word, and a word is skipped if its low 31 bits are all ones. The
/// probability that fewer than 8 of the 64 words are usable is below 2^-1700.
pub(crate) const SAMPLE_BYTES: usize = 256;

pub fn bytes<const N: usize>() -> Result<[u8; N], PoolError> {
    let mut out = [0; N];
    SystemRandom::new()
        .fill(&mut out)
        .map_err(|_| PoolError::Internal("the system gives no random numbers".to_owned()))?;
    Ok(out)
}

/// Generates the random value that hides a note in its commitment.
pub fn blinding() -> Result<Digest, PoolError> {
    Ok(sample_digest(&bytes()?))
}

/// Samples a digest, which is uniform if the bytes are.
pub(crate) fn sample_digest(bytes: &[u8; SAMPLE_BYTES]) -> Digest {
    let mut words = bytes
        .as_chunks()
        .0
        .iter()
        .map(|word| u32::from_le_bytes(*word));
    Digest::sample(|| words.next().unwrap_or(0))
}
