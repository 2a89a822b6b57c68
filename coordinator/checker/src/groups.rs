//! Checks the results of a job with layer groups, and assembles its proof
//! (`docs/specification/layer-groups.md`, "Pieces"). Each piece is verified once, without any
//! hidden state.

use obelysk_node::engine::{CheckError, Pieces, Verdict, WorkKind};
use obelysk_node::job_bytes::{CommitBlob, OpenJob};
use obelysk_protocol::field::QM31;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::aggregate::{LazyStatement, boundary_point};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::groups::{
    AssembleError, Group, ProofLayout, VerifiedGroup, assemble_bytes, verify_piece,
};
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::size::expected_group_bytes;
use obelysk_protocol::verifier::{VerifyError, soundness, text};
use obelysk_shard::hidden_state;
use obelysk_shard::job::Backend;
use std::sync::Arc;

use super::error::SegmentError;
use super::{Job, ProofChecker, StepBlobs, cache_key, reject, results_error};

/// A result may exceed twice its expected size by this much before it is rejected unread. Reading
/// that many bytes is cheaper than building the circuits that give the size.
const SIZE_MARGIN_BYTES: u64 = 8 << 20;

impl Job {
    pub(super) fn layout(&self) -> ProofLayout {
        ProofLayout::new(&self.model, &self.spec.input())
    }

    /// Returns the layer group with this index, if the model has layer groups.
    pub(super) fn group(&self, index: usize) -> Option<Group> {
        let layout = self.model.is_grouped().then(|| self.layout())?;
        layout.groups().get(index).cloned()
    }

    pub(super) fn is_oversized<S: HashSuite>(
        &self,
        kind: WorkKind,
        group: &Group,
        bytes: u64,
    ) -> bool {
        let expected_bytes = || match kind {
            WorkKind::Forward => {
                Some((size_of::<i32>() * self.hidden_len(group.segments().end - 1)) as u64)
            }
            WorkKind::Prove => {
                let output = vec![0; self.output_channels(self.segment_count() - 1)];
                let statement = self.statement::<S>(&output).ok()?;
                let sizes = expected_group_bytes(&self.model, &statement).ok()?;
                sizes.get(group.index()).copied()
            }
            WorkKind::Commit | WorkKind::Open | WorkKind::Joint => Some(0),
        };
        bytes > SIZE_MARGIN_BYTES
            && expected_bytes().is_some_and(|expected| bytes - SIZE_MARGIN_BYTES > 2 * expected)
    }

    fn statement<S: HashSuite>(&self, output: &[i64]) -> Result<LazyStatement, VerifyError> {
        LazyStatement::new::<S>(
            &self.model,
            self.spec.input_with_output(output),
            self.spec.mode,
        )
    }

    /// Returns the first group whose piece does not continue from the one before it.
    pub(super) fn contested_boundary<S: HashSuite>(&self, results: Pieces<'_>) -> Option<usize> {
        let header = self
            .header::<S>(results.challenge, Vec::new())
            .ok()
            .filter(Header::is_grouped)?;
        match assemble_bytes(&self.model, header, results.proves) {
            Err(AssembleError::Boundary(group)) => Some(group),
            _ => None,
        }
    }

    /// Checks a group's commit. It must not be able to make the statement invalid, because the
    /// other groups' nodes would then fail.
    fn check_group_commit<S: HashSuite>(
        &self,
        group: &Group,
        after: &[u8],
        output: &[u8],
    ) -> Result<(), Verdict> {
        let channels = self.output_channels(group.segments().end - 1);
        let commit = CommitBlob::decode(output, channels).map_err(reject)?;
        if !S::is_canonical(&commit.root)
            || self.model.group_roots().contains(&commit.root)
            || self.model.tables == Some(commit.root)
        {
            return Err(reject("no tree of values has this root"));
        }
        if channels > 0 {
            self.statement::<S>(&commit.output).map_err(reject)?;
        }
        if commit.after == as_digest(after).unwrap_or_else(|| blake3::hash(after).into()) {
            Ok(())
        } else {
            let reason =
                "the hidden state after the group differs from the accepted forward result";
            Err(Verdict::Dispute(reason.to_owned()))
        }
    }

    /// Compares a piece's values of the boundary after `segment` with the state there, unless only
    /// that state's digest is given. The hidden tokens, which follow the head, are always known.
    fn check_boundary<S: HashSuite>(
        &self,
        open_job: &OpenJob,
        segment: usize,
        blob: Option<&&[u8]>,
        claimed: &[QM31],
    ) -> Result<(), Verdict> {
        let OpenJob { statement, seed } = open_job;
        let keys = self.spec.permit.as_ref().map(|permit| &permit.shared);
        let mismatch =
            || Verdict::Dispute("the boundary values do not match the hidden states".to_owned());
        let state = if segment + 1 == self.segment_count() {
            keys.map(|keys| keys.text_state())
        } else if blob.is_some_and(|blob| as_digest(blob).is_some()) {
            None
        } else {
            Some(
                self.decode_hidden_state(segment, blob)
                    .map_err(|_| mismatch())?,
            )
        };
        let evaluate = |state: Vec<i32>| match keys {
            Some(keys) => keys.masked_boundary::<S>(&self.model, statement, seed, segment, &state),
            None => {
                let point = boundary_point::<S>(seed, statement, &self.model, segment);
                hidden_state::proved_boundary(
                    &self.model,
                    statement.input.tokens(),
                    segment,
                    &state,
                    &point,
                )
            }
        };
        if state.map(evaluate).is_none_or(|values| values == claimed) {
            Ok(())
        } else {
            Err(mismatch())
        }
    }
}

/// Returns an input that is a digest. No hidden state has that length.
fn as_digest(input: &[u8]) -> Option<Digest> {
    input.try_into().ok()
}

impl<S: HashSuite, B: Backend> ProofChecker<S, B> {
    /// Checks the result of one of a group's items.
    pub(super) fn check_group(
        &self,
        job: &Job,
        kind: WorkKind,
        group: &Group,
        inputs: &[&[u8]],
        blobs: StepBlobs<'_>,
    ) -> Result<(), Verdict> {
        let segments = group.segments();
        let last = segments.end - 1;
        match kind {
            WorkKind::Forward => job.decode_hidden_state(last, Some(&blobs.output)).map(drop),
            WorkKind::Commit => {
                let after = inputs.last().copied().unwrap_or_default();
                job.check_group_commit::<S>(group, after, blobs.output)
            }
            WorkKind::Prove => {
                let piece = self
                    .verify_piece_cached(job, group, blobs.public_input, blobs.output)
                    .map_err(reject)?;
                let open_job = self.open_job(job, blobs.public_input).map_err(reject)?;
                let previous = segments
                    .start
                    .checked_sub(1)
                    .unwrap_or(job.segment_count() - 1);
                job.check_boundary::<S>(&open_job, previous, inputs.first(), &piece.incoming)?;
                job.check_boundary::<S>(&open_job, last, inputs.last(), &piece.outgoing)
            }
            WorkKind::Open if blobs.output.is_empty() => Ok(()),
            WorkKind::Open | WorkKind::Joint => {
                Err(reject("a group's opening is part of its piece"))
            }
        }
    }

    fn verify_piece_cached(
        &self,
        job: &Job,
        group: &Group,
        challenge: &[u8],
        piece: &[u8],
    ) -> Result<Arc<VerifiedGroup>, SegmentError> {
        let index = group.index();
        let key = cache_key(job, &[challenge, &(index as u64).to_le_bytes(), piece]);
        self.verified_pieces.get_or_compute(key, || {
            let open_job = self.open_job(job, challenge)?;
            let root = job.value_root(challenge, index)?;
            let verified = verify_piece::<S>(
                &job.model,
                &open_job.statement,
                &open_job.seed,
                group,
                root,
                piece,
            )?;
            Ok((verified, 1))
        })
    }

    /// Assembles the proof, and applies the rules that a verifier adds to those of the pieces. It
    /// verifies only the pieces that another coordinator accepted.
    pub(super) fn assemble(&self, job: &Job, results: Pieces<'_>) -> Result<Vec<u8>, CheckError> {
        let model = &*job.model;
        if model.epoch.is_some()
            && !model
                .descriptor
                .int16()
                .is_some_and(|decoder| decoder.hidden_weights)
        {
            return Err(results_error(VerifyError::Hiding));
        }
        for (group, piece) in job.layout().groups().iter().zip(results.proves) {
            let verified = self
                .verify_piece_cached(job, group, results.challenge, piece)
                .map_err(results_error)?;
            if !soundness::is_sufficient(verified.security_bits) {
                let found = verified.security_bits.floor() as i32;
                return Err(results_error(VerifyError::Security { found }));
            }
        }
        // The header is the job's own, so its sampling and token lists need no policy.
        let header = job
            .header::<S>(results.challenge, Vec::new())
            .map_err(results_error)?;
        let proof = assemble_bytes(model, header, results.proves).map_err(results_error)?;
        if let Some(opening) = job.spec.text() {
            let header = Header::read(&mut Reader::new(&proof)).map_err(results_error)?;
            text::open(model, &header, opening).map_err(results_error)?;
        }
        Ok(proof)
    }
}
