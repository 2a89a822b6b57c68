//! Defines what a verifier remembers of a continued proof, and its file.

use crate::circuit::continued::MAX_CONTINUED_TOKENS;
use crate::circuit::passes::MAX_SEGMENTS;
use crate::transcript::{Blake2s, Digest, Transcript};
use crate::verifier::bytes::{BytesError, Reader, put_count};
use crate::verifier::error::VerifyError;
use std::sync::Arc;

const MAGIC: [u8; 4] = *b"OBKK";
/// The number of the file's format.
const FORMAT: u32 = 1;
/// A file has the security level in these parts of a bit.
const PARTS_PER_BIT: f64 = 1000.0;

/// The commitments to the keys and values that a model computes for a text. A later proof can start
/// from any prefix of that text. Clones share their contents.
///
/// Take it from [`Verdict::checkpoint`](crate::verifier::Verdict::checkpoint), and pass it to
/// [`VerifyOptions::checkpoint`](crate::verifier::VerifyOptions::checkpoint).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    id: Digest,
    model_id: Digest,
    ids: Arc<[u32]>,
    state_roots: Arc<[Digest]>,
    /// The level of the weakest link behind it. The id does not cover it.
    security_parts: u32,
}

impl Checkpoint {
    /// Creates the checkpoint that a prover claims. No proof has lowered its security level.
    #[doc(hidden)]
    #[must_use]
    pub fn claimed(model_id: Digest, ids: &[u32], state_roots: &[Digest]) -> Self {
        let mut transcript = Transcript::<Blake2s>::new("obelysk checkpoint");
        transcript.absorb_digest("model", &model_id);
        transcript.absorb_u32s("ids", ids);
        for root in state_roots {
            transcript.absorb_digest("state", root);
        }
        Self {
            id: transcript.digest(),
            model_id,
            ids: ids.into(),
            state_roots: state_roots.into(),
            security_parts: u32::MAX,
        }
    }

    pub(super) fn with_security_bits(self, bits: f64) -> Self {
        Self {
            security_parts: (bits * PARTS_PER_BIT) as u32,
            ..self
        }
    }

    pub(super) fn security_bits(&self) -> f64 {
        f64::from(self.security_parts) / PARTS_PER_BIT
    }

    /// Returns the hash by which a later proof names this checkpoint.
    #[must_use]
    pub const fn id(&self) -> &Digest {
        &self.id
    }

    /// Returns the id of the model.
    #[must_use]
    pub const fn model_id(&self) -> &Digest {
        &self.model_id
    }

    /// Returns the token ids that a later proof can inherit: all of its proof's but the last.
    #[must_use]
    pub fn ids(&self) -> &[u32] {
        &self.ids
    }

    /// Returns the root of each layer group's state. That of a group without attention is zero.
    #[doc(hidden)]
    #[must_use]
    pub fn state_roots(&self) -> &[Digest] {
        &self.state_roots
    }

    /// Returns the bytes of a checkpoint's file. They contain the text.
    #[must_use]
    pub fn write(&self) -> Vec<u8> {
        let mut out = [&MAGIC[..], &FORMAT.to_le_bytes(), &self.model_id].concat();
        put_count(&mut out, self.ids.len());
        out.extend(self.ids.iter().flat_map(|id| id.to_le_bytes()));
        put_count(&mut out, self.state_roots.len());
        out.extend(self.state_roots.iter().flatten());
        out.extend(self.security_parts.to_le_bytes());
        // Without the id, a damaged file would pass for another checkpoint.
        out.extend(self.id);
        out
    }

    /// Reads what [`Self::write`] wrote.
    ///
    /// # Errors
    /// [`VerifyError::Input`] if the bytes are not a checkpoint.
    ///
    /// # Soundness
    /// Anyone can write a checkpoint from which any answer follows. Read only those that you stored
    /// yourself, or whose [id](Self::id) you trust as you trust a model's. The id does not cover the
    /// security level, so with it alone you can count only on the least that is ever accepted.
    pub fn read(bytes: &[u8]) -> Result<Self, VerifyError> {
        let reject = |reason: String| Err(VerifyError::Input(reason));
        let mut reader = Reader::new(bytes);
        if reader.array().ok() != Some(MAGIC) {
            return reject("this is not a checkpoint (its first four bytes are not OBKK)".into());
        }
        if let Ok(format) = reader.u32()
            && format != FORMAT
        {
            return reject(format!(
                "the checkpoint has format {format}, which this release cannot read: use a newer one"
            ));
        }
        match Self::read_fields(&mut reader) {
            Ok(checkpoint) if reader.rest() == checkpoint.id => Ok(checkpoint),
            _ => reject("the checkpoint is damaged: verify its proofs again".into()),
        }
    }

    fn read_fields(reader: &mut Reader<'_>) -> Result<Self, BytesError> {
        let model_id = reader.digest()?;
        let count = reader.count(MAX_CONTINUED_TOKENS)?;
        let ids = reader.many(count, Reader::u32)?;
        let count = reader.count(MAX_SEGMENTS)?;
        let state_roots = reader.many(count, Reader::digest)?;
        Ok(Self {
            security_parts: reader.u32()?,
            ..Self::claimed(model_id, &ids, &state_roots)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_back_and_any_damage_to_its_commitments_is_noticed() {
        let checkpoint = Checkpoint::claimed([1; 32], &[7, 8, 9], &[[2; 32], [0; 32]]);
        let checkpoint = checkpoint.with_security_bits(100.25);
        let bytes = checkpoint.write();
        assert_eq!(Checkpoint::read(&bytes).as_ref(), Ok(&checkpoint));
        assert!(Checkpoint::read(&[&bytes[..], &[0]].concat()).is_err());
        for (at, byte) in bytes.iter().enumerate() {
            assert!(Checkpoint::read(&bytes[..at]).is_err());
            let mut damaged = bytes.clone();
            damaged[at] = !byte;
            // Only the security level may still be read.
            let read = Checkpoint::read(&damaged);
            assert!(read.is_err() || read.is_ok_and(|read| read.id() == checkpoint.id()));
        }
    }
}
