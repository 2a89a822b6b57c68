//! Describes what a link of a continued proof adds to a [`JobSpec`]. It is encoded before the own rows:
//!
//! | Field | Bytes |
//! |---|---|
//! | magic, format | `OBKL`, u32 1; or 2 if the parent is a hybrid's |
//! | the answer's start, inherited rows | u32 each; the rest is present only if rows are inherited |
//! | the parent's ids and roots | each with a u32 count |
//! | the parent's prompt slot | u32, only for a hybrid |
//! | whether the nodes restore its states | u8 0 or 1 |

use super::job_bytes::{JobBytesError, JobSpec, decode_error};
use obelysk_net::engine::links::LinkStates;
use obelysk_protocol::circuit::continued::{Answer, MAX_CONTINUED_TOKENS, Prefix};
use obelysk_protocol::circuit::passes::MAX_SEGMENTS;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::Checkpoint;
use obelysk_protocol::verifier::bytes::{BytesError, Reader};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_shard::continued::History;
use std::ops::Range;

const LINK_MAGIC: [u8; 4] = *b"OBKL";
/// The number of the format of a link's specification.
const LINK_FORMAT: u32 = 1;
/// The same if the parent has a prompt slot.
const SLOT_FORMAT: u32 = 2;
const LINK_MODE: u8 = Mode::Aggregated as u8;

/// The part of a link's specification that other jobs lack.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkSpec {
    /// The inherited ids and the answer's start.
    pub prefix: Prefix,
    /// The checkpoint from which rows are inherited, if any are.
    pub parent: Option<Checkpoint>,
    /// Whether the nodes compute the parent's states again, instead of relying on those that they retain.
    pub restores: bool,
}

impl LinkSpec {
    pub(super) fn encode(&self) -> Vec<u8> {
        let word = |value: usize| (value as u32).to_le_bytes();
        let prompt_slot = self.parent.as_ref().and_then(Checkpoint::prompt_slot);
        let format = prompt_slot.map_or(LINK_FORMAT, |_| SLOT_FORMAT);
        let mut out = [LINK_MAGIC, format.to_le_bytes()].concat();
        out.extend(word(self.prefix.answer_start()));
        out.extend(word(self.prefix.ids().len()));
        if let Some(parent) = &self.parent {
            out.extend(word(parent.ids().len()));
            out.extend(parent.ids().iter().flat_map(|id| id.to_le_bytes()));
            out.extend(word(parent.state_roots().len()));
            out.extend(parent.state_roots().as_flattened());
            out.extend(prompt_slot.into_iter().flat_map(word));
            out.push(self.restores.into());
        }
        out
    }
}

impl JobSpec {
    /// Returns the link that proves these rows of an answer, and relies on the nodes' states. `parent` must
    /// have the rows before them.
    #[must_use]
    pub fn of_link(
        model: Digest,
        answer: &Answer,
        rows: Range<usize>,
        parent: Option<&Checkpoint>,
    ) -> Self {
        // A checkpoint's security level is the verifier's concern, and would give a job several encodings.
        let claimed = |it: &Checkpoint| {
            Checkpoint::claimed(model, it.ids(), it.state_roots(), it.prompt_slot())
        };
        let parent = parent.filter(|_| rows.start > 0).map(claimed);
        let (input, prefix) = answer.link(rows);
        Self {
            lists: input.output,
            link: Some(LinkSpec {
                prefix,
                parent,
                restores: false,
            }),
            ..Self::new(model, LINK_MODE, input.ids, input.sequences)
        }
    }

    /// Returns the same link for nodes that may lack the parent's states.
    #[must_use]
    pub fn restoring(mut self) -> Self {
        if let Some(link) = &mut self.link {
            link.restores = link.parent.is_some();
        }
        self
    }

    /// Decodes a link. Returns `None` if `data` does not start with a link's magic bytes.
    pub(super) fn decode_link(data: &[u8]) -> Option<Result<Self, JobBytesError>> {
        data.strip_prefix(&LINK_MAGIC).map(Self::read_link)
    }

    fn read_link(data: &[u8]) -> Result<Self, JobBytesError> {
        let what = "specification";
        let invalid = |cause: &str| JobBytesError::Content {
            what,
            cause: cause.to_owned(),
        };
        let mut reader = Reader::new(data);
        let format = reader.u32().map_err(decode_error(what))?;
        if ![LINK_FORMAT, SLOT_FORMAT].contains(&format) {
            return Err(invalid("this release does not know its format of links"));
        }
        let fields = LinkFields::read(&mut reader, format).map_err(decode_error(what))?;
        let own = Self::decode_own(reader.rest())?;
        if own.mode != LINK_MODE || own.permit.is_some() {
            return Err(invalid("a link has the default mode, and public weights"));
        }
        let Some(inherited) = fields.parent_ids.get(..fields.inherited) else {
            return Err(invalid("the link inherits more rows than its parent has"));
        };
        if fields.restores > 1 {
            return Err(invalid("a flag is neither 0 nor 1"));
        }
        let (ids, roots) = (&fields.parent_ids, &fields.parent_roots);
        let parent = Checkpoint::claimed(own.model, ids, roots, fields.prompt_slot);
        if fields.prompt_slot.is_some() != (format == SLOT_FORMAT) || !parent.has_valid_slots() {
            return Err(invalid("the prompt slot is not in the parent's text"));
        }
        let link = LinkSpec {
            prefix: Prefix::new(inherited.to_vec(), fields.answer_start),
            parent: (fields.inherited > 0).then_some(parent),
            restores: fields.restores == 1,
        };
        Ok(Self {
            link: Some(link),
            ..own
        })
    }

    /// Returns the checkpoint from which a link inherits.
    #[must_use]
    pub fn parent(&self) -> Option<&Checkpoint> {
        self.link.as_ref()?.parent.as_ref()
    }

    /// Returns the parent's rows, if the job restores their states.
    #[must_use]
    pub fn history(&self) -> Option<History> {
        let restores = self.link.as_ref()?.restores;
        let parent = self.parent().filter(|_| restores)?;
        Some(History::new(parent.ids(), parent.prompt_slot()))
    }

    /// Returns the states that a link reads and leaves. An honest state depends only on the model and the
    /// ids of its rows, so these name it. Two states of a hybrid may share a name, if only their prompt slots
    /// differ. A node then misses the root that it needs, and the job is repeated to restore it.
    #[must_use]
    pub fn link_states(&self) -> Option<LinkStates> {
        let link = self.link.as_ref()?;
        let name = |ids: &[u32]| *Checkpoint::claimed(self.model, ids, &[], None).id();
        let mut own_rows = self.with_prefix(&self.input()).ids();
        own_rows.pop();
        Some(LinkStates {
            parent: link.parent.as_ref().map(|parent| name(parent.ids())),
            own: name(&own_rows),
            restores: link.restores,
        })
    }
}

/// The fields of a link's specification that precede its own rows.
#[derive(Default)]
struct LinkFields {
    answer_start: u32,
    inherited: usize,
    parent_ids: Vec<u32>,
    parent_roots: Vec<Digest>,
    prompt_slot: Option<usize>,
    restores: u8,
}

impl LinkFields {
    fn read(reader: &mut Reader<'_>, format: u32) -> Result<Self, BytesError> {
        let mut fields = Self {
            answer_start: reader.u32()?,
            inherited: reader.count(MAX_CONTINUED_TOKENS)?,
            ..Self::default()
        };
        if fields.inherited > 0 {
            let count = reader.count(MAX_CONTINUED_TOKENS)?;
            fields.parent_ids = reader.many(count, Reader::u32)?;
            let count = reader.count(MAX_SEGMENTS)?;
            fields.parent_roots = reader.many(count, Reader::digest)?;
            if format == SLOT_FORMAT {
                fields.prompt_slot = Some(reader.count(MAX_CONTINUED_TOKENS)?);
            }
            fields.restores = reader.u8()?;
        }
        Ok(fields)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::circuit::lists::SequenceLists;

    const MODEL: Digest = [3; 32];

    fn step() -> JobSpec {
        let answer = Answer::new(&[5, 6, 7], &[8], None, SequenceLists::default()).unwrap();
        let parent = Checkpoint::claimed(MODEL, &[5, 6, 9], &[[1; 32], [0; 32]], None);
        JobSpec::of_link(MODEL, &answer, 2..3, Some(&parent))
    }

    fn own_rows(link: JobSpec) -> JobSpec {
        JobSpec { link: None, ..link }
    }

    #[test]
    fn a_links_specification_has_these_bytes() {
        let golden = [
            "4f424b4c 01000000 03000000 02000000",
            "03000000 05000000 06000000 09000000",
            &format!("02000000 {} {} 01", "01".repeat(32), "00".repeat(32)),
            &format!("4f424b4a 02000000 02 {}", "03".repeat(32)),
            "02000000 07000000 08000000 01000000 01000000 01000000",
        ];
        let golden = hex::decode(golden.concat().replace(' ', "")).unwrap();
        assert_eq!(step().restoring().encode(), golden);
    }

    fn hybrid_step() -> JobSpec {
        let answer = Answer::new(&[5; 73], &[8], None, SequenceLists::default()).unwrap();
        let parent = Checkpoint::claimed(MODEL, &[5; 72], &[[1; 32]], Some(64));
        JobSpec::of_link(MODEL, &answer, 64..73, Some(&parent))
    }

    #[test]
    fn a_hybrids_specification_has_these_bytes() {
        let golden = [
            "4f424b4c 02000000 49000000 40000000",
            &format!("48000000 {}", "05000000".repeat(72)),
            &format!("01000000 {} 40000000 00", "01".repeat(32)),
        ];
        let golden = hex::decode(golden.concat().replace(' ', "")).unwrap();
        let own = own_rows(hybrid_step()).encode();
        assert_eq!(hybrid_step().encode(), [golden, own].concat());
    }

    #[test]
    fn every_specification_that_decodes_has_one_encoding() {
        let answer = Answer::new(&[5, 6, 7], &[8], None, SequenceLists::default()).unwrap();
        let first = JobSpec::of_link(MODEL, &answer, 0..2, None).restoring();
        let mut without_parent = first.encode();
        without_parent[4] = SLOT_FORMAT as u8;
        assert!(JobSpec::decode(&without_parent).is_err());
        for job in [
            step(),
            step().restoring(),
            hybrid_step(),
            first,
            own_rows(step()),
        ] {
            let bytes = job.encode();
            assert_eq!(JobSpec::decode(&bytes).as_ref(), Ok(&job));
            assert!(JobSpec::decode(&[&bytes[..], &[0]].concat()).is_err());
            for at in 0..bytes.len() {
                assert!(JobSpec::decode(&bytes[..at]).is_err());
                for bit in 0..8 {
                    let mut damaged = bytes.clone();
                    damaged[at] ^= 1 << bit;
                    let decoded = JobSpec::decode(&damaged).ok();
                    assert!(decoded.is_none_or(|other| other.encode() == damaged));
                }
            }
        }
    }

    #[test]
    fn a_link_leaves_the_states_that_the_next_one_reads() {
        let answer = Answer::new(&[5, 6, 7, 8], &[9], None, SequenceLists::default()).unwrap();
        let parent = Checkpoint::claimed(MODEL, &[5, 6, 7], &[[2; 32]], None);
        let next = JobSpec::of_link(MODEL, &answer, 3..4, Some(&parent));
        let [step, next] = [step(), next].map(|job| job.link_states().unwrap());
        assert_eq!(next.required(), Some(step.own));
        assert_ne!(step.required(), Some(step.own));
    }
}
