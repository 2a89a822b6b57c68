//! Checks the jobs of models without layer groups, where each segment has its own items. Their
//! trees are separate or joint, and their segments are opened one by one (mode 1) or together, in
//! aggregated steps (mode 2).

mod aggregated;
mod error;
mod joint_trees;
mod segments;
mod share_sums;
mod stitch;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::sync::Arc;

use obelysk_model::bounded_cache::BoundedCache;
use obelysk_node::admission::admit_with_circuits;
use obelysk_node::engine::{CheckError, LoadPart, Verdict, WorkKind};
use obelysk_node::group_job::GroupChallenge;
use obelysk_node::job_bytes::{OpenJob, Permit};
use obelysk_node::joint_trees::{JobChallenge, split_commit};
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::QM31;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{LazyStatement, StatementView as _, VerifiedFork};
use obelysk_protocol::verifier::proof::{Header, MODE_AGGREGATED, MODE_FORKED};
use obelysk_shard::job::Backend;
use obelysk_shard::prover::joint_tree::JointTree;

use crate::ProofChecker;
use crate::error::{reject, results_error, spec_error};
use crate::job::{Job, cache_key};
use crate::permit::{PermitError, checked_permit, has_all_grants};
use error::SegmentError;
use segments::VerifiedClaims;
use share_sums::ShareSums;

/// Number of cached circuits, each a few megabytes. A circuit is needed at admission, when a
/// segment's proof and its opening arrive, and for stitching.
const MAX_CACHED_CIRCUITS: usize = 64;
/// Memory budget for verified claims that await their opening: about a thousand segments of a large
/// model.
const CLAIMS_CACHE_BYTES: usize = 1 << 28;
/// Memory budget for verified segments that await the aggregated opening: about a thousand segments
/// of a large model.
const FORK_CACHE_BYTES: usize = 1 << 28;
/// Memory budget for joint trees of values, from a job's challenge to its last step: four trees of
/// a small model. The newest always stays, and the others can be built again from the commits.
const VALUE_TREE_CACHE_BYTES: usize = 1 << 29;
/// Estimated memory to build and open a joint tree of values, in bytes per codeword position.
const JOINT_TREE_POSITION_BYTES: u64 = 200;

/// The results of a segment's checks that its later checks reuse.
pub(crate) struct SegmentCaches<S: HashSuite, B: Backend> {
    circuits: BoundedCache<Circuit>,
    verified_claims: BoundedCache<VerifiedClaims<S>>,
    /// Segments that are verified up to the aggregated opening of mode 2.
    verified_forks: BoundedCache<VerifiedFork>,
    share_sums: ShareSums<B>,
    /// Joint trees of values, by root.
    value_trees: BoundedCache<JointTree>,
}

impl<S: HashSuite, B: Backend> SegmentCaches<S, B> {
    pub(crate) const fn new() -> Self {
        Self {
            circuits: BoundedCache::new(MAX_CACHED_CIRCUITS),
            verified_claims: BoundedCache::new(CLAIMS_CACHE_BYTES),
            verified_forks: BoundedCache::new(FORK_CACHE_BYTES),
            share_sums: ShareSums::new(),
            value_trees: BoundedCache::new(VALUE_TREE_CACHE_BYTES),
        }
    }
}

/// A result to check, and the public input of its work item.
#[derive(Clone, Copy)]
pub(crate) struct StepBlobs<'a> {
    /// The challenge, or for an aggregated step its record.
    pub(crate) public_input: &'a [u8],
    pub(crate) output: &'a [u8],
}

/// The results of a segment's prove and open items.
#[derive(Clone, Copy)]
struct SegmentResults<'a> {
    claims: &'a [u8],
    opening_bytes: &'a [u8],
}

impl Job {
    /// Returns whether all segments are opened together, in aggregated steps.
    fn has_aggregated_opening(&self) -> bool {
        self.spec.own.mode == MODE_AGGREGATED || self.model.is_joint()
    }

    /// Returns the job's permit, if it needs one. Permits from earlier releases have no grants.
    fn segment_permit(&self) -> Result<Option<&Permit>, PermitError> {
        checked_permit(&self.model, &self.spec.own, |permit| {
            self.spec.own.mode == MODE_FORKED
                && (permit.grants.is_empty() || has_all_grants(&self.model, permit))
        })
    }

    /// Returns the root of the Merkle tree that contains a segment's values.
    fn value_root(&self, challenge: &[u8], segment: usize) -> Result<Digest, SegmentError> {
        let challenge = JobChallenge::decode(challenge, &self.model, self.segment_count())?;
        Ok(challenge.value_root(segment).unwrap_or_default())
    }

    /// Returns the header of the job's proof, with these boundary values.
    fn header<S: HashSuite>(
        &self,
        challenge: &[u8],
        boundaries: Vec<QM31>,
    ) -> Result<Header, SegmentError> {
        let challenge = JobChallenge::decode(challenge, &self.model, self.segment_count())?;
        Ok(challenge
            .challenge()
            .header_for::<S>(&self.model, &self.spec.own, boundaries))
    }

    /// Returns the number of values at each segment boundary.
    fn boundary_columns(&self) -> usize {
        self.model
            .descriptor
            .boundary_columns(self.spec.own.input().tokens())
    }
}

impl<S: HashSuite, B: Backend> ProofChecker<S, B> {
    /// Admits a job, and returns its number of segments.
    pub(crate) fn plan_segments(&self, job: &Job) -> Result<u32, CheckError> {
        self.refuse_calibration(job)?;
        if !matches!(job.spec.own.mode, MODE_FORKED | MODE_AGGREGATED) {
            return spec_error("without layer groups, a cluster proves only in modes 1 and 2");
        }
        if job.model.epoch.is_some() && (job.model.is_joint() || job.spec.own.mode != MODE_FORKED) {
            return spec_error(
                "without layer groups, nodes prove hidden weights only in mode 1 with separate trees",
            );
        }
        let tree_bytes = JOINT_TREE_POSITION_BYTES << job.model.opening().log_n();
        if job.model.is_joint() && (1..tree_bytes).contains(&self.memory_bytes) {
            return spec_error(format!(
                "with joint trees the coordinator needs about {} MiB of memory, and it has {}; give \
                 it more, or register the model with `--trees groups`",
                tree_bytes >> 20,
                self.memory_bytes >> 20
            ));
        }
        job.segment_permit().or_else(spec_error)?;
        admit_with_circuits::<S>(&job.model, &job.spec.own, &|statement, segment| {
            self.circuit(job, statement, segment)
        })?;
        u32::try_from(job.segment_count()).or_else(spec_error)
    }

    /// Checks the result of one of a segment's items.
    pub(crate) fn check_segment(
        &self,
        job: &Job,
        kind: WorkKind,
        segment: usize,
        inputs: &[&[u8]],
        blobs: StepBlobs<'_>,
    ) -> Result<(), Verdict> {
        if segment >= job.segment_count() {
            return Err(reject("no such segment"));
        }
        match kind {
            WorkKind::Forward => job
                .decode_hidden_state(segment, Some(&blobs.output))
                .map(drop),
            WorkKind::Commit => Self::check_commit(job, segment, inputs, blobs.output),
            WorkKind::Prove if job.model.epoch.is_some() => {
                self.check_hidden_prove(job, segment, inputs, blobs)
            }
            WorkKind::Prove => self.check_prove(job, segment, inputs, blobs),
            WorkKind::Open => self.check_open(job, segment, inputs, blobs),
            WorkKind::Joint if !job.has_aggregated_opening() => {
                Err(reject("this job has no joint steps"))
            }
            WorkKind::Joint => self.check_aggregated(job, segment, inputs, blobs),
        }
    }

    /// Derives the challenge from the `count` commits of a job's segments.
    pub(crate) fn challenge_segments(
        &self,
        job: &Job,
        count: usize,
        load: &LoadPart<'_>,
    ) -> Result<Vec<u8>, CheckError> {
        let expected = job.segment_count();
        if count != expected {
            return Err(results_error(format!(
                "got {count} commits for {expected} segments"
            )));
        }
        // A commit is large with joint trees, so it is loaded once, and only its start is kept.
        let commits = RefCell::new(Vec::new());
        let load_commit = |segment| {
            let blob = load(segment)?;
            let channels =
                usize::from(segment + 1 == count) * job.output_channels(job.segment_count() - 1);
            let (commit, _) = split_commit(&job.model, &blob, channels).map_err(results_error)?;
            commits.borrow_mut().push(commit);
            Ok(blob)
        };
        let joint_root = if job.model.joint_root().is_some() {
            Some(self.build_value_tree(job, &load_commit)?.root())
        } else {
            (0..count).try_for_each(|segment| load_commit(segment).map(drop))?;
            None
        };
        let mut commits = commits.into_inner();
        let commit_roots: Vec<Digest> = commits.iter().map(|commit| commit.root).collect();
        let (roots, value_digests) = match joint_root {
            Some(root) => (vec![root], commit_roots),
            None => (commit_roots, Vec::new()),
        };
        let output = commits.pop().map(|head| head.output).unwrap_or_default();
        let challenge = self.draw_challenge(job, roots, output, Vec::new())?.values;
        Ok(JobChallenge::new(challenge, value_digests).encode())
    }

    /// Returns a segment's circuit. It depends only on the specification, never on anything that a
    /// node claims.
    fn circuit(
        &self,
        job: &Job,
        statement: &LazyStatement,
        segment: usize,
    ) -> Result<Arc<Circuit>, VerifyError> {
        self.segment_caches
            .circuits
            .get_or_compute(cache_key(job, &[&(segment as u64).to_le_bytes()]), || {
                Ok((statement.circuit(&job.model, segment)?.into_owned(), 1))
            })
    }

    /// Returns the statement and seed for a challenge that this checker derived.
    fn open_segments(&self, job: &Job, challenge: &[u8]) -> Result<Arc<OpenJob>, SegmentError> {
        let challenge = JobChallenge::decode(challenge, &job.model, job.segment_count())?;
        let challenge = GroupChallenge {
            values: challenge.challenge().clone(),
            state_roots: Vec::new(),
        };
        Ok(self.open_job(job, &challenge)?)
    }
}
