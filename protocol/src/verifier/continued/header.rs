//! Reads and writes the header of a link: that of format 4 for its own rows, and then the rest.

use super::{CONTINUED_PROOF_VERSION, Checkpoint, Link};
use crate::circuit::continued::{MAX_CONTINUED_TOKENS, Prefix};
use crate::circuit::int16::delta;
use crate::transcript::Digest;
use crate::verifier::bytes::{BytesError, Reader, put_count};
use crate::verifier::error::VerifyError;
use crate::verifier::groups::GroupProof;
use crate::verifier::proof::{Header, MAGIC};
use crate::verifier::source::malformed;

/// Returns whether these bytes start like a continued proof.
#[must_use]
pub fn is_continued(proof: &[u8]) -> bool {
    let after_magic = proof.strip_prefix(&MAGIC);
    after_magic.is_some_and(|rest| rest.starts_with(&CONTINUED_PROOF_VERSION.to_le_bytes()))
}

/// The statement and the commitments of a link, as its prover claims them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LinkHeader {
    /// The link's own rows, its roots of values and its boundaries.
    pub header: Header,
    /// The inherited ids, and the answer's start.
    pub prefix: Prefix,
    /// The id of the parent's checkpoint, if any rows are inherited.
    pub parent: Option<Digest>,
    /// The root of each group's state.
    pub state_roots: Vec<Digest>,
}

impl LinkHeader {
    /// Completes the header of a link's own rows with the rest of its statement, and with the
    /// boundaries of its groups.
    #[must_use]
    pub fn new(mut header: Header, link: &Link, groups: &[GroupProof]) -> Self {
        header.version = CONTINUED_PROOF_VERSION;
        // A group's first boundary is the last one of the group before it.
        let outgoing = groups.iter().flat_map(|it| it.boundaries.iter().skip(1));
        header.boundaries = outgoing.flatten().copied().collect();
        Self {
            header,
            prefix: link.prefix().clone(),
            parent: link.parent().map(|parent| *parent.id()),
            state_roots: link.state_roots().to_vec(),
        }
    }

    /// Returns the bytes of the link with this header and these groups.
    #[must_use]
    pub fn write_link(&self, groups: &[GroupProof]) -> Vec<u8> {
        let mut out = Vec::new();
        self.write(&mut out);
        groups.iter().for_each(|group| group.write_body(&mut out));
        out
    }

    /// Appends the canonical bytes.
    pub fn write(&self, out: &mut Vec<u8>) {
        self.header.write(out);
        put_count(out, self.prefix.ids().len());
        out.extend(self.prefix.ids().iter().flat_map(|id| id.to_le_bytes()));
        put_count(out, self.prefix.answer_start());
        out.extend(self.parent.iter().chain(&self.state_roots).flatten());
    }

    /// Reads a header and leaves the reader at the link's first span. It verifies nothing.
    ///
    /// # Errors
    /// [`VerifyError::Malformed`] for another format, or for truncated or non-canonical bytes.
    pub fn read(reader: &mut Reader<'_>) -> Result<Self, VerifyError> {
        if !reader.take(8).is_ok_and(is_continued) {
            return Err(malformed("a link of a continued proof should start here"));
        }
        Self::read_fields(reader).map_err(malformed)
    }

    fn read_fields(reader: &mut Reader<'_>) -> Result<Self, BytesError> {
        let header = Header::read_fields(reader, CONTINUED_PROOF_VERSION)?;
        let inherited = reader.count(MAX_CONTINUED_TOKENS)?;
        let ids = reader.many(inherited, Reader::u32)?;
        Ok(Self {
            prefix: Prefix::new(ids, reader.u32()?),
            parent: (inherited > 0).then(|| reader.digest()).transpose()?,
            state_roots: reader.many(header.roots.len(), Reader::digest)?,
            header,
        })
    }

    /// Returns the checkpoint that the link gives if it is valid. Its bytes do not say whether its
    /// model is a hybrid.
    ///
    /// # Soundness
    /// Only a prover may use it before the link is verified.
    #[must_use]
    pub fn claimed_checkpoint(&self, is_hybrid: bool) -> Checkpoint {
        let mut ids = [self.prefix.ids(), &self.header.ids].concat();
        ids.pop();
        let prompt_slot = is_hybrid.then(|| delta::prompt_slot(self.prefix.answer_start()));
        Checkpoint::claimed(self.header.model_id, &ids, &self.state_roots, prompt_slot)
    }
}
