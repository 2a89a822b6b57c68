//! Derives from a [`JobSpec`] what provers and the coordinator work with: the verifier's statement, its
//! groups, its seed and the proof's header.

use super::job_bytes::{Challenge, JobSpec};
use super::link_spec::LinkSpec;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::field::QM31;
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Seed};
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::boundary::boundary_count;
use obelysk_protocol::verifier::continued::{Link, LinkHeader};
use obelysk_protocol::verifier::groups::{AssembleError, ProofLayout, join_link, join_pieces};
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::seed::open_statement;
use obelysk_protocol::verifier::{Checkpoint, VerifyError};
use obelysk_shard::group::ProofSeed;

/// A job's statement and its Fiat-Shamir seed.
#[derive(Debug)]
pub struct OpenJob {
    /// The statement to prove.
    pub statement: LazyStatement,
    /// The seed from which each segment's own transcript is derived.
    pub seed: Seed,
}

impl JobSpec {
    /// Returns the job's own input, with what precedes it.
    #[must_use]
    pub fn with_prefix<'a>(&'a self, input: &'a PublicInput) -> Text<'a> {
        Text {
            input,
            prefix: self.link.as_ref().map(|link| &link.prefix),
        }
    }

    /// Returns the groups and their spans.
    #[must_use]
    pub fn layout(&self, model: &Registered) -> ProofLayout {
        model.layout_of(self.with_prefix(&self.input()))
    }

    /// Returns the number of state roots in the statement.
    pub(super) fn state_count(&self, model: &Registered) -> usize {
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
        let input = self.input_with_output(output);
        match self.link_statement(state_roots) {
            None => LazyStatement::new::<S>(model, input, self.mode),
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
        challenge: &Challenge,
    ) -> Result<OpenJob, VerifyError> {
        if self.link.is_none() {
            // The seed does not depend on the boundary values, which are not known yet, so zeros are
            // used as placeholders.
            let zeros = vec![QM31::default(); boundary_count(model, &self.input())];
            let header = self.header::<S>(model, challenge, zeros);
            let (statement, _, seed) = open_statement::<S>(model, &header)?;
            return Ok(OpenJob { statement, seed });
        }
        let statement = self.statement::<S>(model, &challenge.output, &challenge.state_roots)?;
        let seed =
            ProofSeed::<S>::from_nonce(model, &statement, &challenge.roots, challenge.seed_nonce)?;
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
        challenge: &Challenge,
        pieces: &[&[u8]],
    ) -> Result<Vec<u8>, AssembleError> {
        // The pieces supply the boundary values.
        let header = self.header::<S>(model, challenge, Vec::new());
        match self.link_statement(&challenge.state_roots) {
            None => join_pieces(model, header, pieces),
            Some(link) => join_link(model, LinkHeader::new(header, &link, &[]), pieces),
        }
    }

    fn header<S: HashSuite>(
        &self,
        model: &Registered,
        challenge: &Challenge,
        boundaries: Vec<QM31>,
    ) -> Header {
        let input = self.input_with_output(&challenge.output);
        Header {
            version: model.proof_version(),
            suite: S::ID,
            mode: self.mode,
            model_id: self.model,
            ids: input.ids,
            sequences: input.sequences,
            output: input.output,
            roots: challenge.roots.clone(),
            seed_nonce: challenge.seed_nonce,
            boundaries,
        }
    }
}
