//! Describes a job with layer groups to the nodes and the coordinator: a whole proof, or one link of a
//! continued proof. A whole proof has the blobs of [`job_bytes`](super::job_bytes). A link adds to them:
//!
//! | Blob | A link's |
//! |---|---|
//! | specification | `OBKL` and u32 1; u32 answer's start; u32 inherited rows; if there are any, the parent's ids and roots, each with a u32 count, and a byte 1 if the job restores its states, or else 0; then the specification of the own rows. With a hybrid's parent, the format is 2, and its u32 prompt slot follows its roots |
//! | forward | if the job restores states, it starts with the hidden state of all of the parent's rows |
//! | commit | starts with the root of the group's state |
//! | challenge | starts with those roots of all groups |

use super::job_bytes::{Challenge, CommitBlob, JobBytesError, JobSpec, OpenJob, decode_error};
use obelysk_net::engine::links::LinkStates;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::continued::{Answer, MAX_CONTINUED_TOKENS, Prefix, Text};
use obelysk_protocol::circuit::passes::MAX_SEGMENTS;
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite};
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::bytes::{BytesError, Reader};
use obelysk_protocol::verifier::continued::{Link, LinkHeader};
use obelysk_protocol::verifier::groups::{AssembleError, ProofLayout, join_link, join_pieces};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{Checkpoint, VerifyError};
use obelysk_shard::continued::History;
use obelysk_shard::group::ProofSeed;
use std::ops::Range;

const LINK_MAGIC: [u8; 4] = *b"OBKL";
/// The number of the format of a link's specification.
const LINK_FORMAT: u32 = 1;
/// The same if the parent has a prompt slot.
const SLOT_FORMAT: u32 = 2;
const LINK_MODE: u8 = Mode::Aggregated as u8;

/// The specification of a job with layer groups.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupJobSpec {
    /// The whole proof, or the own rows of a link.
    pub own: JobSpec,
    /// The rest of a link.
    pub link: Option<LinkSpec>,
}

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

/// A group's commit. A link's also has the root of the group's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupCommit {
    /// The part that every job has.
    pub values: CommitBlob,
    /// The root of the state, in a link.
    pub state_root: Option<Digest>,
}

impl GroupCommit {
    /// Returns the canonical encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        [
            self.state_root.as_slice().as_flattened(),
            &self.values.encode(),
        ]
        .concat()
    }
}

/// A job's challenge. A link's also has the root of each group's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupChallenge {
    /// The part that every job has.
    pub values: Challenge,
    /// Empty unless the job is a link.
    pub state_roots: Vec<Digest>,
}

impl GroupChallenge {
    /// Returns the canonical encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        [self.state_roots.as_flattened(), &self.values.encode()].concat()
    }
}

impl From<JobSpec> for GroupJobSpec {
    fn from(own: JobSpec) -> Self {
        Self { own, link: None }
    }
}

impl GroupJobSpec {
    /// Returns the job that proves these rows of an answer, and relies on the nodes' states. `parent` must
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
        let own = JobSpec {
            model,
            mode: LINK_MODE,
            ids: input.ids,
            sequences: input.sequences,
            permit: None,
        };
        Self {
            own: own.with_list_values(&input.output),
            link: Some(LinkSpec {
                prefix,
                parent,
                restores: false,
            }),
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

    /// Returns the canonical encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let Some(link) = &self.link else {
            return self.own.encode();
        };
        let word = |value: usize| (value as u32).to_le_bytes();
        let prompt_slot = self.parent().and_then(Checkpoint::prompt_slot);
        let format = prompt_slot.map_or(LINK_FORMAT, |_| SLOT_FORMAT);
        let mut out = [LINK_MAGIC, format.to_le_bytes()].concat();
        out.extend(word(link.prefix.answer_start()));
        out.extend(word(link.prefix.ids().len()));
        if let Some(parent) = &link.parent {
            out.extend(word(parent.ids().len()));
            out.extend(parent.ids().iter().flat_map(|id| id.to_le_bytes()));
            out.extend(word(parent.state_roots().len()));
            out.extend(parent.state_roots().as_flattened());
            out.extend(prompt_slot.into_iter().flat_map(word));
            out.push(link.restores.into());
        }
        out.extend(self.own.encode());
        out
    }

    /// Decodes the canonical encoding.
    ///
    /// # Errors
    /// As [`JobSpec::decode`], and for a link that contradicts itself.
    pub fn decode(data: &[u8]) -> Result<Self, JobBytesError> {
        let Some(data) = data.strip_prefix(&LINK_MAGIC) else {
            return JobSpec::decode(data).map(Self::from);
        };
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
        let own = JobSpec::decode(reader.rest())?;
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
            own,
            link: Some(link),
        })
    }

    /// Returns the job's own input, with what precedes it.
    #[must_use]
    pub fn text<'a>(&'a self, input: &'a PublicInput) -> Text<'a> {
        Text {
            input,
            prefix: self.link.as_ref().map(|link| &link.prefix),
        }
    }

    /// Returns the groups and their spans.
    #[must_use]
    pub fn layout(&self, model: &Registered) -> ProofLayout {
        model.layout_of(self.text(&self.own.input()))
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
        let name = |ids: &[u32]| *Checkpoint::claimed(self.own.model, ids, &[], None).id();
        let mut own_rows = self.text(&self.own.input()).ids();
        own_rows.pop();
        Some(LinkStates {
            parent: link.parent.as_ref().map(|parent| name(parent.ids())),
            own: name(&own_rows),
            restores: link.restores,
        })
    }

    /// Decodes a group's commit, which must have `channels` output values.
    ///
    /// # Errors
    /// Fails if `data` has the wrong length.
    pub fn decode_commit(
        &self,
        data: &[u8],
        channels: usize,
    ) -> Result<GroupCommit, JobBytesError> {
        let mut reader = Reader::new(data);
        let state_root = self.link.as_ref().map(|_| reader.digest()).transpose();
        Ok(GroupCommit {
            state_root: state_root.map_err(decode_error("commit"))?,
            values: CommitBlob::decode(reader.rest(), channels)?,
        })
    }

    /// Decodes the job's challenge.
    ///
    /// # Errors
    /// As [`Challenge::decode`].
    pub fn decode_challenge(
        &self,
        model: &Registered,
        data: &[u8],
    ) -> Result<GroupChallenge, JobBytesError> {
        let mut reader = Reader::new(data);
        let state_roots = reader.many(self.state_count(model), Reader::digest);
        Ok(GroupChallenge {
            state_roots: state_roots.map_err(decode_error("challenge"))?,
            values: Challenge::decode(reader.rest())?,
        })
    }

    /// Returns the number of state roots in the statement.
    fn state_count(&self, model: &Registered) -> usize {
        self.link.as_ref().map_or(0, |_| model.groups().count())
    }

    fn link_statement(&self, state_roots: &[Digest]) -> Option<Link> {
        let LinkSpec { prefix, parent, .. } = self.link.clone()?;
        Some(Link::new(prefix, parent, state_roots.to_vec()))
    }

    /// Returns the statement, given what the commits add: an encoder's output, or a link's state roots.
    ///
    /// # Errors
    /// [`VerifyError`] if it is invalid for the model.
    pub fn statement<S: HashSuite>(
        &self,
        model: &Registered,
        output: &[i64],
        state_roots: &[Digest],
    ) -> Result<LazyStatement, VerifyError> {
        let input = self.own.input_with_output(output);
        match self.link_statement(state_roots) {
            None => LazyStatement::new::<S>(model, input, self.own.mode),
            Some(link) => LazyStatement::for_link(model, input, link),
        }
    }

    /// Returns a link's statement with zeros for the roots of its states, which only the commits give.
    /// Neither its circuits nor its security depend on them.
    ///
    /// # Errors
    /// As [`Self::statement`].
    pub fn uncommitted_link(&self, model: &Registered) -> Result<LazyStatement, VerifyError> {
        // Nodes may have to run all of the parent's rows, also those that the link does not inherit.
        let parent_ids = self.parent().map_or(&[][..], Checkpoint::ids);
        let descriptor = &model.descriptor;
        if parent_ids.len() >= descriptor.positions() as usize
            || !parent_ids.iter().all(|&id| descriptor.accepts_id(id))
        {
            let reason = "the checkpoint's text exceeds the model's vocabulary or its length";
            return Err(VerifyError::Input(reason.to_owned()));
        }
        let state_roots = vec![Digest::default(); self.state_count(model)];
        self.statement::<Blake2s>(model, &[], &state_roots)
    }

    /// Recomputes the statement and the seed.
    ///
    /// # Errors
    /// [`VerifyError`] if the job and the challenge do not match the model or each other.
    pub fn open<S: HashSuite>(
        &self,
        model: &Registered,
        challenge: &GroupChallenge,
    ) -> Result<OpenJob, VerifyError> {
        let GroupChallenge { values, .. } = challenge;
        if self.link.is_none() {
            return values.open::<S>(model, &self.own);
        }
        let statement = self.statement::<S>(model, &values.output, &challenge.state_roots)?;
        let seed = ProofSeed::<S>::from_nonce(model, &statement, &values.roots, values.seed_nonce)?;
        Ok(OpenJob {
            statement,
            seed: *seed.seed(),
        })
    }

    /// Joins the pieces of all groups to the proof or the link.
    ///
    /// # Errors
    /// As [`join_pieces`].
    pub fn join<S: HashSuite>(
        &self,
        model: &Registered,
        challenge: &GroupChallenge,
        pieces: &[&[u8]],
    ) -> Result<Vec<u8>, AssembleError> {
        // The pieces supply the boundary values.
        let header = (challenge.values).header_for::<S>(model, &self.own, Vec::new());
        match self.link_statement(&challenge.state_roots) {
            None => join_pieces(model, header, pieces),
            Some(link) => join_link(model, LinkHeader::new(header, &link, &[]), pieces),
        }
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

    fn step() -> GroupJobSpec {
        let answer = Answer::new(&[5, 6, 7], &[8], None, SequenceLists::default()).unwrap();
        let parent = Checkpoint::claimed(MODEL, &[5, 6, 9], &[[1; 32], [0; 32]], None);
        GroupJobSpec::of_link(MODEL, &answer, 2..3, Some(&parent))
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

    fn hybrid_step() -> GroupJobSpec {
        let answer = Answer::new(&[5; 73], &[8], None, SequenceLists::default()).unwrap();
        let parent = Checkpoint::claimed(MODEL, &[5; 72], &[[1; 32]], Some(64));
        GroupJobSpec::of_link(MODEL, &answer, 64..73, Some(&parent))
    }

    #[test]
    fn a_hybrids_specification_has_these_bytes() {
        let golden = [
            "4f424b4c 02000000 49000000 40000000",
            &format!("48000000 {}", "05000000".repeat(72)),
            &format!("01000000 {} 40000000 00", "01".repeat(32)),
        ];
        let golden = hex::decode(golden.concat().replace(' ', "")).unwrap();
        let job = hybrid_step();
        assert_eq!(job.encode(), [golden, job.own.encode()].concat());
    }

    #[test]
    fn every_specification_that_decodes_has_one_encoding() {
        let answer = Answer::new(&[5, 6, 7], &[8], None, SequenceLists::default()).unwrap();
        let first = GroupJobSpec::of_link(MODEL, &answer, 0..2, None).restoring();
        let mut without_parent = first.encode();
        without_parent[4] = SLOT_FORMAT as u8;
        assert!(GroupJobSpec::decode(&without_parent).is_err());
        for job in [
            step(),
            step().restoring(),
            hybrid_step(),
            first,
            step().own.into(),
        ] {
            let bytes = job.encode();
            assert_eq!(GroupJobSpec::decode(&bytes).as_ref(), Ok(&job));
            assert!(GroupJobSpec::decode(&[&bytes[..], &[0]].concat()).is_err());
            for at in 0..bytes.len() {
                assert!(GroupJobSpec::decode(&bytes[..at]).is_err());
                for bit in 0..8 {
                    let mut damaged = bytes.clone();
                    damaged[at] ^= 1 << bit;
                    let decoded = GroupJobSpec::decode(&damaged).ok();
                    assert!(decoded.is_none_or(|other| other.encode() == damaged));
                }
            }
        }
    }

    #[test]
    fn a_link_leaves_the_states_that_the_next_one_reads() {
        let answer = Answer::new(&[5, 6, 7, 8], &[9], None, SequenceLists::default()).unwrap();
        let parent = Checkpoint::claimed(MODEL, &[5, 6, 7], &[[2; 32]], None);
        let next = GroupJobSpec::of_link(MODEL, &answer, 3..4, Some(&parent));
        let [step, next] = [step(), next].map(|job| job.link_states().unwrap());
        assert_eq!(next.required(), Some(step.own));
        assert_ne!(step.required(), Some(step.own));
    }
}
