//! Defines what a verifier remembers of a continued proof, and its file.

use crate::circuit::continued::MAX_CONTINUED_TOKENS;
use crate::circuit::int16::delta;
use crate::circuit::passes::MAX_SEGMENTS;
use crate::transcript::{Blake2s, Digest, Transcript};
use crate::verifier::aggregate::MINIMUM_SECURITY_BITS;
use crate::verifier::bytes::{BytesError, Reader, put_count};
use crate::verifier::error::VerifyError;
use std::sync::Arc;

const MAGIC: [u8; 4] = *b"OBKK";
/// The number of the file's format.
const FORMAT: u32 = 1;
/// The same for a hybrid's checkpoint, which also has its prompt slot.
const HYBRID_FORMAT: u32 = 2;
/// A file has the security level in these parts of a bit.
const PARTS_PER_BIT: f64 = 1000.0;

/// The commitments to the keys and values that a model computes for a text. A later proof can start
/// from any prefix of that text. With a hybrid model it can start at two positions: shortly before the
/// prompt's end, and shortly before the text's end. Clones share their contents.
///
/// Take it from [`Verdict::checkpoint`](crate::verifier::Verdict::checkpoint), and pass it to
/// [`VerifyOptions::checkpoint`](crate::verifier::VerifyOptions::checkpoint).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    id: Digest,
    model_id: Digest,
    ids: Arc<[u32]>,
    state_roots: Arc<[Digest]>,
    /// The position of a hybrid's first slot.
    prompt_slot: Option<usize>,
    /// The level of the weakest link behind it. The id does not cover it.
    security_parts: u32,
}

impl Checkpoint {
    /// Creates the checkpoint that a prover claims. Only a hybrid's has a prompt slot. No proof has
    /// lowered its security level.
    #[must_use]
    pub fn claimed(
        model_id: Digest,
        ids: &[u32],
        state_roots: &[Digest],
        prompt_slot: Option<usize>,
    ) -> Self {
        let mut transcript = Transcript::<Blake2s>::new("obelysk checkpoint");
        transcript.absorb_digest("model", &model_id);
        transcript.absorb_u32s("ids", ids);
        for root in state_roots {
            transcript.absorb_digest("state", root);
        }
        if let Some(position) = prompt_slot {
            transcript.absorb_u64("prompt slot", position as u64);
        }
        Self {
            id: transcript.digest(),
            model_id,
            ids: ids.into(),
            state_roots: state_roots.into(),
            prompt_slot,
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

    /// Returns the root of each layer group's state. That of a group without a state is zero.
    #[must_use]
    pub fn state_roots(&self) -> &[Digest] {
        &self.state_roots
    }

    /// Returns the position of a hybrid's first slot.
    #[must_use]
    pub const fn prompt_slot(&self) -> Option<usize> {
        self.prompt_slot
    }

    /// Returns the positions at which a hybrid's checkpoint holds the recurrent states.
    #[must_use]
    pub fn slots(&self) -> Option<[usize; 2]> {
        Some([self.prompt_slot?, delta::end_slot(self.ids.len())])
    }

    /// Returns whether a prompt slot, if there is one, starts a chunk within the text.
    #[must_use]
    pub fn has_valid_slots(&self) -> bool {
        self.slots()
            .is_none_or(|[prompt, last]| prompt == delta::end_slot(prompt) && prompt <= last)
    }

    /// Returns the number of tokens that the proof of an answer to this prompt inherits.
    #[must_use]
    pub fn inheritable(&self, prompt: &[u32]) -> usize {
        // The prompt's last row predicts the answer's first token, so it is always proved.
        let rows = prompt.iter().take(prompt.len().saturating_sub(1));
        let pairs = rows.zip(self.ids());
        let common = pairs.take_while(|(own, parent)| own == parent).count();
        let Some(positions) = self.slots() else {
            return common;
        };
        // The new proof must pass its own prompt slot, in order to commit to it.
        let limit = common.min(delta::prompt_slot(prompt.len()));
        let usable = positions.into_iter().filter(|&position| position <= limit);
        usable.max().unwrap_or(0)
    }

    /// Returns the bytes of a checkpoint's file. They contain the text.
    #[must_use]
    pub fn write(&self) -> Vec<u8> {
        let format = self.prompt_slot.map_or(FORMAT, |_| HYBRID_FORMAT);
        let mut out = [&MAGIC[..], &format.to_le_bytes(), &self.model_id].concat();
        put_count(&mut out, self.ids.len());
        out.extend(self.ids.iter().flat_map(|id| id.to_le_bytes()));
        put_count(&mut out, self.state_roots.len());
        out.extend(self.state_roots.iter().flatten());
        if let Some(position) = self.prompt_slot {
            put_count(&mut out, position);
        }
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
        // A file that ends here is reported as damaged.
        let format = reader.u32().unwrap_or(FORMAT);
        if ![FORMAT, HYBRID_FORMAT].contains(&format) {
            return reject(format!(
                "the checkpoint has format {format}, which this release cannot read: use a newer one"
            ));
        }
        match Self::read_fields(&mut reader, format) {
            // The id does not cover the level. No verdict writes one that would reject the next proof.
            Ok(read)
                if reader.rest() == read.id
                    && read.has_valid_slots()
                    && read.security_bits() >= MINIMUM_SECURITY_BITS =>
            {
                Ok(read)
            }
            _ => reject("the checkpoint is damaged: verify its proofs again".into()),
        }
    }

    fn read_fields(reader: &mut Reader<'_>, format: u32) -> Result<Self, BytesError> {
        let model_id = reader.digest()?;
        let count = reader.count(MAX_CONTINUED_TOKENS)?;
        let ids = reader.many(count, Reader::u32)?;
        let count = reader.count(MAX_SEGMENTS)?;
        let state_roots = reader.many(count, Reader::digest)?;
        let prompt_slot = (format == HYBRID_FORMAT).then(|| reader.count(MAX_CONTINUED_TOKENS));
        let prompt_slot = prompt_slot.transpose()?;
        Ok(Self {
            security_parts: reader.u32()?,
            ..Self::claimed(model_id, &ids, &state_roots, prompt_slot)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of_rows(rows: u32, prompt_slot: Option<usize>) -> Checkpoint {
        let ids = Vec::from_iter(0..rows);
        Checkpoint::claimed([1; 32], &ids, &[[2; 32], [0; 32]], prompt_slot)
    }

    /// Returns a prompt whose first `common` tokens are those of [`of_rows`].
    fn prompt(common: u32, others: usize) -> Vec<u32> {
        [Vec::from_iter(0..common), vec![u32::MAX; others]].concat()
    }

    #[test]
    fn only_rows_before_the_prompts_last_can_be_inherited() {
        let prompts = [prompt(4, 0), prompt(9, 0), prompt(1, 5), prompt(0, 0)];
        let inherited = prompts.map(|prompt| of_rows(6, None).inheritable(&prompt));
        assert_eq!(inherited, [3, 6, 1, 0]);
    }

    #[test]
    fn a_hybrid_inherits_its_last_slot_that_both_the_text_and_the_new_prompt_slot_allow() {
        let checkpoint = of_rows(200, Some(64));
        for (common, others, inherited) in [
            (200, 1, 192),
            (200, 0, 64),
            (192, 9, 192),
            (191, 100, 64),
            (64, 9, 64),
            (72, 0, 0),
            (63, 100, 0),
        ] {
            let found = checkpoint.inheritable(&prompt(common, others));
            assert_eq!(found, inherited, "{common} {others}");
        }
    }

    #[test]
    fn a_prompt_slot_is_part_of_the_id_and_starts_a_chunk_of_the_text() {
        let ids = [None, Some(0), Some(64)].map(|slot| *of_rows(70, slot).id());
        assert!(ids[0] != ids[1] && ids[1] != ids[2]);
        for slot in [1, 70, 128] {
            assert!(Checkpoint::read(&of_rows(70, Some(slot)).write()).is_err());
        }
    }

    #[test]
    fn a_file_is_read_back_and_any_damage_to_its_commitments_is_noticed() {
        assert_damage_is_noticed(of_rows(3, None));
        assert_damage_is_noticed(of_rows(64, Some(64)));
    }

    fn assert_damage_is_noticed(checkpoint: Checkpoint) {
        let checkpoint = checkpoint.with_security_bits(100.25);
        let bytes = checkpoint.write();
        assert_eq!(Checkpoint::read(&bytes).as_ref(), Ok(&checkpoint));
        assert!(Checkpoint::read(&[&bytes[..], &[0]].concat()).is_err());
        assert!(Checkpoint::read(&checkpoint.clone().with_security_bits(35.0).write()).is_err());
        for (at, byte) in bytes.iter().enumerate() {
            assert!(Checkpoint::read(&bytes[..at]).is_err());
            let mut damaged = bytes.clone();
            damaged[at] = !byte;
            // Only the security level may still be read, and never as one that rejects a proof.
            if let Ok(read) = Checkpoint::read(&damaged) {
                assert_eq!(read.id(), checkpoint.id());
                assert!(read.security_bits() >= MINIMUM_SECURITY_BITS);
            }
        }
    }
}
