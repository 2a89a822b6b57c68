//! Signs requests with a server's secret seed key.

use super::{Derivation, Message, Nonce, SeedKey, SeedSignature};
use bls12_381::{G1Affine, G2Affine, Scalar};
use obelysk_protocol::transcript::Digest;

/// A server's secret key.
pub struct SeedSecret {
    secret: Scalar,
    public_key: SeedKey,
}

impl SeedSecret {
    /// Reduces random bytes to a key.
    pub fn from_bytes(bytes: &[u8; 64]) -> Self {
        let secret = Scalar::from_bytes_wide(bytes);
        Self {
            secret,
            public_key: SeedKey(G2Affine::from(G2Affine::generator() * secret).to_compressed()),
        }
    }

    /// Returns the public key.
    pub const fn key(&self) -> SeedKey {
        self.public_key
    }

    /// Derives the seeds of one response, which has an answer for each of `prompts`.
    pub fn derive(
        &self,
        model_id: &Digest,
        temperature: u32,
        nonce: &Nonce,
        prompts: &[Vec<u32>],
    ) -> Vec<Derivation> {
        let sign = |(index, prompt): (u32, &Vec<u32>)| {
            let point = Message {
                key: &self.public_key,
                model_id,
                temperature,
                index,
                nonce,
                prompt,
            }
            .hash_to_curve();
            let signature = SeedSignature(G1Affine::from(point * self.secret).to_compressed());
            Derivation::new(self.public_key, nonce.clone(), index, signature)
        };
        (0..).zip(prompts).map(sign).collect()
    }
}
