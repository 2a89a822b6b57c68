//! Checks the results of a job with layer groups, and assembles its proof
//! (`docs/specification/layer-groups.md`, "Pieces"). Each piece is verified once, without any
//! hidden state.

use std::sync::Arc;

use obelysk_model::bounded_cache::Key;
use obelysk_net::engine::estimate::ItemEstimates;
use obelysk_net::engine::links::LinkStates;
use obelysk_net::engine::{CheckError, GroupChecker, GroupWork, Piece, Verdict};
use obelysk_node::group_memory;
use obelysk_node::prover_engine::largest_item_of;
use obelysk_protocol::circuit::continued::layers_with_state;
use obelysk_protocol::field::QM31;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::boundary::boundary_point;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::groups::{AssembleError, Group, ProofLayout, VerifiedGroup};
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::size::largest_group_bytes;
use obelysk_protocol::verifier::{VerifyError, soundness, text};
use obelysk_runtime::proving::admission::admit;
use obelysk_runtime::proving::estimate::estimate_groups;
use obelysk_runtime::proving::hidden::GroupShare;
use obelysk_runtime::proving::job_bytes::{Challenge, JobBytesError};
use obelysk_runtime::proving::statement::OpenJob;
use obelysk_shard::hidden_state;
use obelysk_shard::job::Backend;

use crate::ProofChecker;
use crate::error::{reject, results_error, spec_error};
use crate::job::{Job, cache_key};
use crate::memory::segment_peak_bytes;
use crate::permit::check_permit;

/// A result may exceed twice its expected size by this much before it is rejected unread. Reading
/// that many bytes is cheaper than building the circuits that give the size.
const SIZE_MARGIN_BYTES: u64 = 8 << 20;

/// A job whose model has layer groups.
pub(super) struct GroupJob<'a, S: HashSuite, B: Backend> {
    checker: &'a ProofChecker<S, B>,
    job: Job,
}

impl<S: HashSuite, B: Backend> GroupChecker for GroupJob<'_, S, B> {
    fn plan(&self) -> Result<u32, CheckError> {
        let Job { model, spec } = &self.job;
        self.checker.refuse_calibration(&self.job)?;
        check_permit(model, spec).or_else(spec_error)?;
        admit::<S>(model, spec)?;
        u32::try_from(self.registration().groups().count()).or_else(spec_error)
    }

    fn peak_bytes(&self) -> Vec<u64> {
        let Job { model, spec } = &self.job;
        if spec.link.is_some() {
            // A link is cut to leave room for its weights, which are most of a short proof's memory.
            let bytes = group_memory::link_bytes(model, spec).max(largest_item_of(model, 1) as u64);
            return vec![bytes; self.registration().groups().count()];
        }
        let bytes = segment_peak_bytes(&self.job);
        group_memory::peak_bytes(model, spec.input().tokens(), &|segment| {
            bytes.get(segment).copied().unwrap_or(0)
        })
    }

    fn estimate(&self) -> Vec<ItemEstimates> {
        let job = &self.job;
        let output = vec![0; job.output_channels(job.segment_count() - 1)];
        (job.statement::<S>(&output))
            .and_then(|statement| estimate_groups(&job.model, &statement))
            .unwrap_or_default()
    }

    fn confirms(&self, piece: &Piece<'_>) -> bool {
        let is_secure = || {
            let group = self.group(piece.group)?;
            let challenge = self.decode_challenge(piece.challenge).ok()?;
            let verified = self.verify_piece_cached(&group, &challenge, piece.bytes);
            Some(soundness::is_sufficient(verified.ok()?.security_bits))
        };
        let Piece {
            group,
            boundaries,
            challenge,
            bytes,
        } = *piece;
        !self.is_oversized(GroupWork::Prove, group, bytes.len() as u64)
            && self.check(GroupWork::Prove, group, boundaries, challenge, bytes) == Verdict::Accept
            && is_secure() == Some(true)
    }

    fn trust(&self, piece: &Piece<'_>) {
        if let Ok(challenge) = self.decode_challenge(piece.challenge) {
            let key = self.piece_key(piece.group as usize, &challenge, piece.bytes);
            self.checker.confirmed_pieces.insert(key, Arc::new(()), 1);
        }
    }

    fn link(&self) -> Option<LinkStates> {
        self.job.spec.link_states()
    }

    fn link_state_bytes(&self) -> u64 {
        if self.job.spec.link.is_none() {
            return 0;
        }
        let layout = self.layout();
        let sizes = layout.groups().iter().map(|it| self.forward_bytes(it));
        sizes.max().unwrap_or(0)
    }

    fn share(&self, group: u32) -> Option<Vec<u8>> {
        // `None` would disclose the whole permit, so a group that does not exist gets nothing.
        let Some(group) = self.group(group) else {
            return Some(Vec::new());
        };
        GroupShare::for_group(&self.job.spec, group.registered()).map(|share| share.encode())
    }

    fn is_oversized(&self, work: GroupWork, group: u32, bytes: u64) -> bool {
        let job = &self.job;
        let expected_bytes = || {
            let group = self.group(group)?;
            match work {
                GroupWork::Forward => Some(self.forward_bytes(&group)),
                GroupWork::Commit => Some(0),
                GroupWork::Prove => {
                    let output = vec![0; job.output_channels(job.segment_count() - 1)];
                    let statement = job.statement::<S>(&output).ok()?;
                    let sizes = largest_group_bytes(&job.model, &statement).ok()?;
                    sizes.get(group.index()).copied()
                }
            }
        };
        bytes > SIZE_MARGIN_BYTES
            && expected_bytes().is_some_and(|expected| bytes - SIZE_MARGIN_BYTES > 2 * expected)
    }

    fn check(
        &self,
        work: GroupWork,
        group: u32,
        boundaries: &[&[u8]],
        challenge: &[u8],
        output: &[u8],
    ) -> Verdict {
        let Some(group) = self.group(group) else {
            return reject("no such group");
        };
        let outcome = match work {
            GroupWork::Forward => {
                let last = group.segments().end - 1;
                self.job.decode_hidden_state(last, Some(&output)).map(drop)
            }
            GroupWork::Commit => {
                let after = boundaries.last().copied().unwrap_or_default();
                self.check_commit(&group, after, output)
            }
            GroupWork::Prove => self.check_piece(&group, boundaries, challenge, output),
        };
        outcome.err().unwrap_or(Verdict::Accept)
    }

    fn challenge(&self, commits: &[&[u8]]) -> Result<Vec<u8>, CheckError> {
        let job = &self.job;
        let groups = self.registration().groups().count();
        let Some((last, others)) = commits.split_last().filter(|_| commits.len() == groups) else {
            return Err(results_error(format!(
                "got {} commits for {groups} groups",
                commits.len()
            )));
        };
        // Only the last group's commit can have an output.
        let channels = job.output_channels(job.segment_count() - 1);
        let others = others
            .iter()
            .map(|commit| job.spec.decode_commit(commit, 0));
        let commits = others.chain([job.spec.decode_commit(last, channels)]);
        let mut roots = Vec::new();
        let mut state_roots = Vec::new();
        let mut output = Vec::new();
        for commit in commits {
            let commit = commit.map_err(results_error)?;
            roots.push(commit.root);
            state_roots.extend(commit.state_root);
            output = commit.output;
        }
        let challenge = self.checker.draw_challenge(job, roots, output, state_roots);
        Ok(challenge?.encode())
    }

    /// Applies the rules that a verifier adds to those of the pieces. It verifies only the pieces
    /// that an earlier leader accepted.
    fn assemble(&self, challenge: &[u8], pieces: &[&[u8]]) -> Result<Vec<u8>, CheckError> {
        let model = self.registration();
        if model.has_hidden_weights()
            && !model
                .descriptor
                .int16()
                .is_some_and(|decoder| decoder.hidden_weights)
        {
            return Err(results_error(VerifyError::Hiding));
        }
        let challenge = self.decode_challenge(challenge).map_err(results_error)?;
        for (group, piece) in self.layout().groups().iter().zip(pieces) {
            let key = self.piece_key(group.index(), &challenge, piece);
            if self.checker.confirmed_pieces.get(&key).is_some() {
                continue;
            }
            let verified = self
                .verify_piece_cached(group, &challenge, piece)
                .map_err(results_error)?;
            if !soundness::is_sufficient(verified.security_bits) {
                let found = verified.security_bits.floor() as i32;
                return Err(results_error(VerifyError::Security { found }));
            }
        }
        // The header is the job's own, so its sampling and token lists need no policy.
        let proof = self.join(&challenge, pieces).map_err(results_error)?;
        if let Some(opening) = self.job.spec.text() {
            let header = Header::read(&mut Reader::new(&proof)).map_err(results_error)?;
            text::open(&self.job.model, &header, opening).map_err(results_error)?;
        }
        Ok(proof)
    }

    fn contested_boundary(&self, challenge: &[u8], pieces: &[&[u8]]) -> Option<u32> {
        match self.join(&self.decode_challenge(challenge).ok()?, pieces) {
            Err(AssembleError::Boundary(group)) => u32::try_from(group).ok(),
            _ => None,
        }
    }
}

impl<'a, S: HashSuite, B: Backend> GroupJob<'a, S, B> {
    pub(super) const fn new(checker: &'a ProofChecker<S, B>, job: Job) -> Self {
        Self { checker, job }
    }

    fn registration(&self) -> &Registered {
        &self.job.model
    }

    fn layout(&self) -> ProofLayout {
        self.job.spec.layout(self.registration())
    }

    fn group(&self, index: u32) -> Option<Group> {
        self.layout().groups().get(index as usize).cloned()
    }

    /// Returns the size of a group's forward result, without any salt.
    fn forward_bytes(&self, group: &Group) -> u64 {
        let last = group.segments().end - 1;
        (size_of::<i32>() * (self.job.history_len(last) + self.job.hidden_len(last))) as u64
    }

    fn decode_challenge(&self, challenge: &[u8]) -> Result<Challenge, JobBytesError> {
        self.job.spec.decode_challenge(&self.job.model, challenge)
    }

    fn join(&self, challenge: &Challenge, pieces: &[&[u8]]) -> Result<Vec<u8>, AssembleError> {
        self.job.spec.join::<S>(&self.job.model, challenge, pieces)
    }

    /// Checks a group's commit. It must not be able to make the statement invalid, because the
    /// other groups' nodes would then fail.
    fn check_commit(&self, group: &Group, after: &[u8], output: &[u8]) -> Result<(), Verdict> {
        let channels = self.job.output_channels(group.segments().end - 1);
        let commit = (self.job.spec.decode_commit(output, channels)).map_err(reject)?;
        let model = self.registration();
        let has_state = |decoder| !layers_with_state(decoder, group.registered()).is_empty();
        if commit
            .state_root
            .is_some_and(|root| root != Digest::default())
            && !model.descriptor.int16().is_some_and(has_state)
        {
            return Err(reject("a group without attention has no state"));
        }
        let weight_roots = model.group_roots().into_iter().map(Some);
        let mut registered_roots = weight_roots.chain([model.tables]);
        if !S::is_canonical(&commit.root) || registered_roots.any(|root| root == Some(commit.root))
        {
            return Err(reject("no tree of values has this root"));
        }
        if channels > 0 {
            self.job.statement::<S>(&commit.output).map_err(reject)?;
        }
        if commit.after == as_digest(after).unwrap_or_else(|| blake3::hash(after).into()) {
            Ok(())
        } else {
            let reason =
                "the hidden state after the group differs from the accepted forward result";
            Err(Verdict::Dispute(reason.to_owned()))
        }
    }

    /// Verifies a group's piece, and compares its two ends with the boundaries.
    fn check_piece(
        &self,
        group: &Group,
        boundaries: &[&[u8]],
        challenge: &[u8],
        piece: &[u8],
    ) -> Result<(), Verdict> {
        let challenge = self.decode_challenge(challenge).map_err(reject)?;
        let piece = self
            .verify_piece_cached(group, &challenge, piece)
            .map_err(reject)?;
        let open_job = self
            .checker
            .open_job(&self.job, &challenge)
            .map_err(reject)?;
        let segments = group.segments();
        // With hidden tokens the groups form a ring: the head passes them back to the embedding.
        let previous = segments
            .start
            .checked_sub(1)
            .unwrap_or(self.job.segment_count() - 1);
        self.check_boundary(&open_job, previous, boundaries.first(), &piece.incoming)?;
        self.check_boundary(
            &open_job,
            segments.end - 1,
            boundaries.last(),
            &piece.outgoing,
        )
    }

    /// Compares a piece's values of the boundary after `segment` with the state there, unless only
    /// that state's digest is given. The hidden tokens, which follow the head, are always known.
    fn check_boundary(
        &self,
        open_job: &OpenJob,
        segment: usize,
        blob: Option<&&[u8]>,
        claimed: &[QM31],
    ) -> Result<(), Verdict> {
        let OpenJob { statement, seed } = open_job;
        let keys = self.job.spec.permit.as_ref().map(|permit| &permit.shared);
        let mismatch =
            || Verdict::Dispute("the boundary values do not match the hidden states".to_owned());
        let state = if segment + 1 == self.job.segment_count() {
            keys.map(|keys| keys.text_state())
        } else if blob.is_some_and(|blob| as_digest(blob).is_some()) {
            None
        } else {
            Some(
                self.job
                    .decode_hidden_state(segment, blob)
                    .map_err(|_| mismatch())?,
            )
        };
        let evaluate = |state: Vec<i32>| match keys {
            Some(keys) => {
                keys.masked_boundary::<S>(&self.job.model, statement, seed, segment, &state)
            }
            None => {
                let point = boundary_point::<S>(seed, statement, self.registration(), segment);
                let Job { model, spec } = &self.job;
                let tokens = statement.input.tokens();
                match spec.link {
                    None => hidden_state::proved_boundary(model, tokens, segment, &state, &point),
                    // A link has no short block.
                    Some(_) => {
                        hidden_state::boundary(&model.descriptor, tokens, segment, &state, &point)
                    }
                }
            }
        };
        if state.map(evaluate).is_none_or(|values| values == claimed) {
            Ok(())
        } else {
            Err(mismatch())
        }
    }

    /// Returns a hash of everything that the verdict on a piece depends on.
    fn piece_key(&self, group: usize, challenge: &Challenge, piece: &[u8]) -> Key {
        let index = (group as u64).to_le_bytes();
        cache_key(&self.job, &[&challenge.encode(), &index, piece])
    }

    fn verify_piece_cached(
        &self,
        group: &Group,
        challenge: &Challenge,
        piece: &[u8],
    ) -> Result<Arc<VerifiedGroup>, VerifyError> {
        let Self { checker, job } = self;
        let index = group.index();
        let key = self.piece_key(index, challenge, piece);
        checker.verified_pieces.get_or_compute(key, || {
            let open_job = checker.open_job(job, challenge)?;
            let root = challenge.roots.get(index).copied().unwrap_or_default();
            let verified = group.verify_piece::<S>(
                self.registration(),
                &open_job.statement,
                &open_job.seed,
                root,
                piece,
            )?;
            Ok((verified, 1))
        })
    }
}

/// Returns an input that is a digest. No hidden state has that length.
fn as_digest(input: &[u8]) -> Option<Digest> {
    input.try_into().ok()
}
