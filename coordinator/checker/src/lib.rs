//! The coordinator's [`Checker`], which validates each result that a node delivers. It checks
//! shapes immediately, checks hidden states against the results of commit items (*commits*), and
//! runs the verifier on claims and openings. Each segment is verified in its own *fork*: a
//! Fiat-Shamir transcript derived from the proof's seed.
//!
//! It needs model registrations but no weights. Every stitched proof is verified again as a whole
//! before it is published, except with layer groups, whose pieces stand alone.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.

mod aggregated;
mod error;
mod groups;
mod joint_trees;
mod permit;
mod share_sums;
mod suites;
#[cfg(test)]
mod tests;

pub use obelysk_node::admission::{admit, admit_registered};
pub use suites::SuiteChecker;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use obelysk_model::bounded_cache::{BoundedCache, Key};
use obelysk_model::validate::{
    DEFAULT_RATE, ResourceEstimate, SegmentEstimate, segment_memory_bytes,
};
use obelysk_node::admission::admit_with_circuits;
use obelysk_node::calibration;
use obelysk_node::engine::{
    CheckError, Checker, JoinOutcome, LoadPart, Pieces, Trial, Verdict, WorkKind,
};
use obelysk_node::group_memory;
use obelysk_node::hidden::{GroupShare, Share};
use obelysk_node::job_bytes::{
    Boundaries, Challenge, JobSpec, OpenJob, Permit, decode_claims, decode_segment,
    hidden_from_bytes, items_per_kind, strip_salt,
};
use obelysk_node::joint_trees::{JobChallenge, SegmentValues, split_commit};
use obelysk_node::machine;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::circuit::{PublicInput, Segments, segment_count};
use obelysk_protocol::field::QM31;
use obelysk_protocol::transcript::{Digest, HashSuite, Transcript};
use obelysk_protocol::verifier::VerifierCache;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{
    ForkSeeds, LazyStatement, SegmentBoundaries, SegmentInstance, StatementView as _, VerifiedFork,
    boundary_point, input_for_segment, segment_before, segment_fork, verify_bytes, verify_claims,
    verify_secure, verify_segment, verify_segment_opening,
};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::groups::VerifiedGroup;
use obelysk_protocol::verifier::opening::{CombinedProof, OpeningProof};
use obelysk_protocol::verifier::proof::{
    Header, MODE_AGGREGATED, MODE_FORKED, Proof, SegmentProof, opening_shape,
};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::segment::OpeningClaims;
use obelysk_protocol::verifier::text::{self, TextOpening};
use obelysk_protocol::wire::BlobRef;
use obelysk_shard::hidden_state;
use obelysk_shard::job::Backend;
use obelysk_shard::local::draw_seed;
use obelysk_shard::prover::joint_tree::JointTree;

use error::SegmentError;
use permit::checked_permit;

/// Maximum number of segments for which memory requirements are reported. No model has this many.
const MAX_SEGMENTS: usize = 1024;
/// Number of cached statements: one per running job of a busy coordinator. Each is an `OpenJob`,
/// which is a job's statement together with its seed.
const MAX_CACHED_STATEMENTS: usize = 8;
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
/// Number of remembered verdicts on pieces: 64 groups for each job of a busy coordinator.
const MAX_VERIFIED_PIECES: usize = 4096;

/// Memory per cell of the embedding's selection table, in bytes. With hidden text there is a cell
/// for every pair of a token position and a vocabulary token; the figure covers the cell, its word,
/// and the sumchecks' folded copies.
const SELECTION_CELL_BYTES: u64 = 36;

/// Checks jobs for a set of registered models.
pub struct ProofChecker<S: HashSuite, B: Backend> {
    backend: B,
    models: RwLock<BTreeMap<Digest, Arc<Registered>>>,
    /// Id of the calibration model, which is used only for calibration trials.
    calibration_model: Option<Digest>,
    statements: BoundedCache<OpenJob>,
    circuits: BoundedCache<Circuit>,
    verified_claims: BoundedCache<VerifiedClaims<S>>,
    /// Segments that are verified up to the aggregated opening of mode 2.
    verified_forks: BoundedCache<VerifiedFork>,
    share_sums: share_sums::ShareSums<B>,
    /// Joint trees of values, by root.
    value_trees: BoundedCache<JointTree>,
    verified_pieces: BoundedCache<VerifiedGroup>,
    verifier_cache: VerifierCache,
    /// The memory that this process may use, or 0 if it is unknown.
    memory_bytes: u64,
}

/// A segment whose claims have been verified: the transcript state, and the claims that remain to
/// be opened.
struct VerifiedClaims<S: HashSuite> {
    transcript: Transcript<S>,
    opening_claims: OpeningClaims,
}

/// A result to check, and the public input of its work item.
#[derive(Clone, Copy)]
struct StepBlobs<'a> {
    /// The challenge, or for an aggregated step its record.
    public_input: &'a [u8],
    output: &'a [u8],
}

/// The results of a segment's prove and open items.
#[derive(Clone, Copy)]
struct SegmentResults<'a> {
    claims: &'a [u8],
    opening_bytes: &'a [u8],
}

/// A job specification together with its registered model.
struct Job {
    spec: JobSpec,
    model: Arc<Registered>,
}

impl Job {
    fn segments(&self) -> Segments {
        let tokens = self
            .spec
            .token_ids()
            .len()
            .saturating_sub(self.spec.sequences.len());
        Segments::new(&self.model.descriptor, tokens)
    }

    fn segment_count(&self) -> usize {
        self.segments().count()
    }

    fn items_per_kind(&self) -> usize {
        items_per_kind(&self.model, self.spec.input().tokens())
    }

    /// Returns whether all segments are opened together, in aggregated steps.
    fn has_aggregated_opening(&self) -> bool {
        !self.model.is_grouped() && (self.spec.mode == MODE_AGGREGATED || self.model.is_joint())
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
            .header_for::<S>(&self.model, &self.spec, boundaries))
    }

    /// Returns the number of values at each segment boundary.
    fn boundary_columns(&self) -> usize {
        self.model
            .descriptor
            .boundary_columns(self.spec.input().tokens())
    }

    /// Returns the number of values in the hidden state after a segment, which is 0 after the head.
    fn hidden_len(&self, segment: usize) -> usize {
        hidden_state::state_len(&self.model.descriptor, &self.spec.input(), segment + 1)
    }

    /// Decodes the hidden state that follows a segment.
    fn decode_hidden_state(
        &self,
        segment: usize,
        blob: Option<&&[u8]>,
    ) -> Result<Vec<i32>, Verdict> {
        // If the permit has grants (one encrypted key per segment), every hidden state except the
        // head's ends with a salt that is derived from its boundary's key.
        let salting_permit = self
            .spec
            .permit
            .as_ref()
            .filter(|permit| !permit.grants.is_empty() && segment + 1 < self.segment_count());
        let key = salting_permit.map(|permit| permit.shared.key.boundary(segment as u32));
        let state = strip_salt(blob.copied().unwrap_or_default(), key.as_ref()).map_err(reject)?;
        let descriptor = &self.model.descriptor;
        let state =
            hidden_from_bytes(descriptor, state, self.hidden_len(segment)).map_err(reject)?;
        if hidden_state::is_in_range(descriptor, &self.spec.input(), &state) {
            Ok(state)
        } else {
            Err(reject(
                "the hidden state has a value that no segment can produce",
            ))
        }
    }

    /// Returns the number of output channels in a segment's commit. Only an encoder's head has any.
    fn output_channels(&self, segment: usize) -> usize {
        match &self.model.descriptor {
            Descriptor::Encoder(descriptor) if segment + 1 == self.segment_count() => {
                descriptor.width as usize
            }
            _ => 0,
        }
    }
}

fn spec_error<T>(error: impl Display) -> Result<T, CheckError> {
    Err(CheckError::Spec(error.to_string()))
}

/// Returns the error for segment results that cannot be combined.
fn results_error(error: impl Display) -> CheckError {
    CheckError::Pieces(error.to_string())
}

impl<S: HashSuite, B: Backend> ProofChecker<S, B> {
    /// Creates a checker for the given models.
    #[must_use]
    pub fn new(backend: B, models: impl IntoIterator<Item = Registered>) -> Self {
        let models = RwLock::new(
            models
                .into_iter()
                .map(|registered| (registered.model_id::<S>(), Arc::new(registered)))
                .collect(),
        );
        let statements = BoundedCache::new(MAX_CACHED_STATEMENTS);
        let verified_claims = BoundedCache::new(CLAIMS_CACHE_BYTES);
        let verified_forks = BoundedCache::new(FORK_CACHE_BYTES);
        Self {
            backend,
            models,
            calibration_model: None,
            statements,
            circuits: BoundedCache::new(MAX_CACHED_CIRCUITS),
            verified_claims,
            verified_forks,
            share_sums: share_sums::ShareSums::new(),
            value_trees: BoundedCache::new(VALUE_TREE_CACHE_BYTES),
            verified_pieces: BoundedCache::new(MAX_VERIFIED_PIECES),
            verifier_cache: VerifierCache::default(),
            memory_bytes: machine::memory().total,
        }
    }

    /// Sets the memory by which jobs are admitted. The default is all that this process may use.
    #[must_use]
    pub fn with_memory_bytes(self, memory_bytes: u64) -> Self {
        Self {
            memory_bytes,
            ..self
        }
    }

    /// Refuses a job without layer groups that this cluster cannot prove.
    fn admit_segments(&self, job: &Job) -> Result<(), CheckError> {
        if !matches!(job.spec.mode, MODE_FORKED | MODE_AGGREGATED) {
            return spec_error("without layer groups, a cluster proves only in modes 1 and 2");
        }
        if job.model.epoch.is_some() && (job.model.is_joint() || job.spec.mode != MODE_FORKED) {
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
        Ok(())
    }

    /// Sets the model used to calibrate new nodes. See [`obelysk_node::calibration`].
    #[must_use]
    pub fn with_trial(mut self, model: Registered) -> Self {
        let id = model.model_id::<S>();
        self.models
            .get_mut()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(id, Arc::new(model));
        self.calibration_model = Some(id);
        self
    }

    fn models(&self) -> RwLockReadGuard<'_, BTreeMap<Digest, Arc<Registered>>> {
        self.models.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn decode_job(&self, spec: &[u8]) -> Result<Job, CheckError> {
        let spec = JobSpec::decode(spec).or_else(spec_error)?;
        let registered = self.models().get(&spec.model).cloned();
        match registered {
            Some(model) => Ok(Job { model, spec }),
            None => spec_error(format!(
                "model {} is not registered at this coordinator; push it with `obelysk model \
                 push`, or register it on every coordinator",
                hex::encode(spec.model)
            )),
        }
    }

    /// Returns a segment's circuit. It depends only on the specification, never on anything that a
    /// node claims.
    fn circuit(
        &self,
        job: &Job,
        statement: &LazyStatement,
        segment: usize,
    ) -> Result<Arc<Circuit>, VerifyError> {
        self.circuits
            .get_or_compute(cache_key(job, &[&(segment as u64).to_le_bytes()]), || {
                Ok((statement.circuit(&job.model, segment)?.into_owned(), 1))
            })
    }

    /// Returns the statement and seed for a challenge that this checker derived.
    fn open_job(&self, job: &Job, challenge_bytes: &[u8]) -> Result<Arc<OpenJob>, SegmentError> {
        let key = blake3::Hasher::new()
            .update(&job.spec.encode())
            .update(challenge_bytes)
            .finalize();
        self.statements.get_or_compute(key.into(), || {
            let challenge = JobChallenge::decode(challenge_bytes, &job.model, job.segment_count())?;
            let mut open_job = challenge.challenge().open::<S>(&job.model, &job.spec)?;
            open_job.statement = open_job.statement.with_cache(Some(&self.verifier_cache));
            Ok((open_job, 1))
        })
    }

    /// Checks a segment's commit. `inputs` end with the hidden state after the segment.
    fn check_commit(
        job: &Job,
        segment: usize,
        inputs: &[&[u8]],
        output: &[u8],
    ) -> Result<(), Verdict> {
        let (commit, values) =
            split_commit(&job.model, output, job.output_channels(segment)).map_err(reject)?;
        if job.model.is_joint() {
            let params = job.model.opening();
            let decoded = SegmentValues::decode(values, &params).map_err(reject)?;
            if !decoded.has_canonical_hashes::<S>(&params) {
                return Err(reject("a hash of the segment's values is not canonical"));
            }
            if *blake3::hash(values).as_bytes() != commit.root {
                return Err(reject("the segment's values do not have the named digest"));
            }
        }
        if job.output_channels(segment) > 0 {
            let before = job.decode_hidden_state(segment - 1, inputs.first())?;
            if commit.output
                != hidden_state::output(&job.model.descriptor, &job.spec.input(), &before)
            {
                return Err(reject("the pooled output does not match the hidden state"));
            }
        }
        let after = inputs.last().copied().unwrap_or_default();
        if blake3::hash(after).as_bytes() == &commit.after {
            Ok(())
        } else {
            Err(Verdict::Dispute(
                "the hidden state after the segment differs from the accepted forward result"
                    .to_owned(),
            ))
        }
    }

    /// Verifies a segment's claims in its forked transcript. The result is cached because the
    /// opening continues from it.
    fn verify_claims_cached(
        &self,
        job: &Job,
        challenge_bytes: &[u8],
        segment: usize,
        circuit: &Circuit,
        blob: &[u8],
    ) -> Result<Arc<VerifiedClaims<S>>, SegmentError> {
        self.verified_claims
            .get_or_compute(claims_key(job, challenge_bytes, segment, blob), || {
                let open_job = self.open_job(job, challenge_bytes)?;
                let statement = &open_job.statement;
                let (boundaries, proof) =
                    decode_claims(blob, &job.model, statement.input.tokens(), segment, circuit)?;
                let input = input_for_segment::<S>(
                    &job.model,
                    statement,
                    &open_job.seed,
                    segment,
                    circuit,
                    SegmentBoundaries::default()
                        .with_incoming(&boundaries.0)
                        .with_outgoing(&boundaries.1),
                );
                let mut transcript = segment_fork::<S>(&open_job.seed, statement, segment)
                    .with_stretching(job.model.params().is_stretched);
                let opening_claims = verify_claims(&mut transcript, &input, &proof)?;
                let felt_count = opening_claims.values.0.len()
                    + opening_claims
                        .weights
                        .as_ref()
                        .map_or(0, |w| w.weights.len() + w.point.len());
                Ok((
                    VerifiedClaims {
                        transcript,
                        opening_claims,
                    },
                    size_of::<VerifiedClaims<S>>() + size_of::<QM31>() * felt_count,
                ))
            })
    }

    /// Checks a segment's proof for a model with hidden weights, where one work item proves and
    /// opens the segment. Takes the same inputs as [`Self::check_prove`].
    fn check_hidden_prove(
        &self,
        job: &Job,
        segment: usize,
        inputs: &[&[u8]],
        blobs: StepBlobs<'_>,
    ) -> Result<(), Verdict> {
        let StepBlobs {
            public_input: challenge_bytes,
            output,
        } = blobs;
        let open_job = self.open_job(job, challenge_bytes).map_err(reject)?;
        let model = &*job.model;
        let statement = &open_job.statement;
        let seed = &open_job.seed;
        let circuit = self.circuit(job, statement, segment).map_err(reject)?;
        let (claimed_boundaries, proof) =
            decode_segment(output, model, statement.input.tokens(), segment, &circuit)
                .map_err(reject)?;
        let permit = checked_permit(model, &job.spec).map_err(reject)?;
        // Recomputes the boundary values after a segment. With hidden weights the segments form a
        // ring: the head passes the hidden tokens back to the embedding.
        let boundary_values =
            |segment_index: usize, blob: Option<&&[u8]>| -> Result<Vec<QM31>, Verdict> {
                let Some(Permit { shared, .. }) = permit else {
                    return Ok(Vec::new());
                };
                let state = if segment_index + 1 == job.segment_count() {
                    shared.text_state()
                } else {
                    job.decode_hidden_state(segment_index, blob)?
                };
                Ok(shared.boundary::<S>((model, statement, seed), (segment_index, &state)))
            };
        if claimed_boundaries
            != (
                boundary_values(segment_before(model, segment), inputs.first())?,
                boundary_values(segment, inputs.last())?,
            )
        {
            return Err(reject("the boundary values do not match the hidden states"));
        }
        let root = job.value_root(challenge_bytes, segment).map_err(reject)?;
        let boundaries = SegmentBoundaries::default()
            .with_incoming(&claimed_boundaries.0)
            .with_outgoing(&claimed_boundaries.1);
        verify_segment::<S>(
            model,
            statement,
            ForkSeeds::new(*seed),
            SegmentInstance::new(segment, &circuit, root),
            boundaries,
            &proof,
        )
        .map(drop)
        .map_err(reject)
    }

    /// Checks a segment's claims. `inputs` are the hidden state before the segment (except for
    /// segment 0) and the hidden state after it.
    fn check_prove(
        &self,
        job: &Job,
        segment: usize,
        inputs: &[&[u8]],
        blobs: StepBlobs<'_>,
    ) -> Result<(), Verdict> {
        let StepBlobs {
            public_input: challenge_bytes,
            output,
        } = blobs;
        let open_job = self.open_job(job, challenge_bytes).map_err(reject)?;
        let statement = &open_job.statement;
        let circuit = self.circuit(job, statement, segment).map_err(reject)?;
        let (claimed_boundaries, _) = decode_claims(
            output,
            &job.model,
            statement.input.tokens(),
            segment,
            &circuit,
        )
        .map_err(reject)?;
        let descriptor = &job.model.descriptor;
        let tokens = statement.input.tokens();
        let boundary_values = |segment_index: Option<usize>,
                               blob: Option<&&[u8]>|
         -> Result<Vec<QM31>, Verdict> {
            let Some(segment_index) =
                segment_index.filter(|segment_index| segment_index + 1 < job.segment_count())
            else {
                return Ok(Vec::new());
            };
            let point = boundary_point::<S>(&open_job.seed, statement, &job.model, segment_index);
            Ok(hidden_state::boundary(
                descriptor,
                tokens,
                segment_index,
                &job.decode_hidden_state(segment_index, blob)?,
                &point,
            ))
        };
        let before = boundary_values(segment.checked_sub(1), inputs.first())?;
        let after = boundary_values(Some(segment), inputs.last())?;
        if claimed_boundaries != (before, after) {
            return Err(reject("the boundary values do not match the hidden states"));
        }
        self.verify_claims_cached(job, challenge_bytes, segment, &circuit, output)
            .map(|_| ())
            .map_err(reject)
    }

    /// Checks a segment's opening. `inputs` are the hidden state before the segment (except for
    /// segment 0) and the result of prove.
    fn check_open(
        &self,
        job: &Job,
        segment: usize,
        inputs: &[&[u8]],
        blobs: StepBlobs<'_>,
    ) -> Result<(), Verdict> {
        let StepBlobs {
            public_input: challenge_bytes,
            output,
        } = blobs;
        let claims = inputs.last().copied().unwrap_or_default();
        // Only a model with hidden weights has an epoch (the id of its masked commitments).
        if job.model.epoch.is_some() {
            return if output.is_empty() {
                Ok(())
            } else {
                Err(reject(
                    "unexpected opening: with hidden weights it is already part of the segment's \
                     proof",
                ))
            };
        }
        let results = SegmentResults {
            claims,
            opening_bytes: output,
        };
        let result = if job.has_aggregated_opening() {
            self.verify_fork_cached(job, challenge_bytes, segment, results)
                .map(drop)
        } else {
            self.verify_fork(job, challenge_bytes, segment, results)
                .map(drop)
        };
        result.map_err(reject)
    }

    /// Verifies a segment's claims and opening in its forked transcript.
    fn verify_fork(
        &self,
        job: &Job,
        challenge_bytes: &[u8],
        segment: usize,
        results: SegmentResults<'_>,
    ) -> Result<VerifiedFork, SegmentError> {
        let SegmentResults {
            claims,
            opening_bytes,
        } = results;
        // In other modes a segment's transcript does not start from the seed.
        if !matches!(job.spec.mode, MODE_FORKED | MODE_AGGREGATED) {
            return Err(SegmentError::Mode(job.spec.mode));
        }
        let open_job = self.open_job(job, challenge_bytes)?;
        let circuit = &*self.circuit(job, &open_job.statement, segment)?;
        let proof = decode_opening_proof(job, circuit, opening_bytes)?;
        let root = job.value_root(challenge_bytes, segment)?;
        let verified_claims =
            self.verify_claims_cached(job, challenge_bytes, segment, circuit, claims)?;
        let transcript = verified_claims.transcript.clone();
        let opening_claims = verified_claims.opening_claims.clone();
        let verified_fork = verify_segment_opening(
            &job.model,
            &open_job.statement,
            transcript,
            SegmentInstance::new(segment, circuit, root),
            opening_claims,
            &proof,
        );
        // An accepted opening is never checked again, so evict its claims. Otherwise they would
        // fill the cache of a long-running coordinator.
        verified_fork
            .inspect(|_| {
                self.verified_claims
                    .remove(&claims_key(job, challenge_bytes, segment, claims))
            })
            .map_err(SegmentError::from)
    }

    /// Stitches the segment results into one proof, verifies it, and returns its bytes.
    fn stitch(
        &self,
        job: &Job,
        results: Pieces<'_>,
        opening: Option<CombinedProof>,
    ) -> Result<Vec<u8>, CheckError> {
        if job.model.is_grouped() {
            return self.assemble(job, results);
        }
        let open_job = self
            .open_job(job, results.challenge)
            .map_err(results_error)?;
        let segment_total = job.segment_count();
        if results.proves.len() != segment_total || results.opens.len() != segment_total {
            return Err(results_error("a segment is missing"));
        }
        let mut segment_boundaries = Vec::new();
        let mut segments = Vec::new();
        for (segment_index, (claims, opening)) in
            results.proves.iter().zip(results.opens).enumerate()
        {
            let circuit = self
                .circuit(job, &open_job.statement, segment_index)
                .map_err(results_error)?;
            let (boundaries, proof) =
                decode_segment_proof(job, segment_index, &circuit, claims, opening)
                    .map_err(results_error)?;
            segment_boundaries.push(boundaries);
            segments.push(proof);
        }
        let boundaries: Vec<QM31> = segment_boundaries
            .iter()
            .flat_map(|b| b.1.iter().copied())
            .collect();
        let columns = job.boundary_columns();
        // A segment's boundary values are the pair (incoming, outgoing), and `boundaries` joins all
        // the outgoing ones. Each incoming one must equal the previous segment's outgoing one.
        if let Some(segment_index) = (0..segment_total).find(|&segment_index| {
            SegmentBoundaries::default()
                .with_incoming(&segment_boundaries[segment_index].0)
                .with_outgoing(&segment_boundaries[segment_index].1)
                != SegmentBoundaries::select(&boundaries, columns, segment_index)
        }) {
            return Err(results_error(format!(
                "segment {segment_index} does not continue from the one before it"
            )));
        }
        let bytes = Proof {
            header: job
                .header::<S>(results.challenge, boundaries)
                .map_err(results_error)?,
            segments,
            opening,
        }
        .write();
        match job.spec.text() {
            Some(opening) => {
                text::verify_opened(&job.model, &bytes, opening).map_err(results_error)?
            }
            // The header is the job's own, so its token lists need no policy.
            None if job.spec.has_lists() => {
                verify_secure::<S>(&job.model, &bytes).map_err(results_error)?
            }
            None => verify_bytes::<S>(&job.model, &bytes).map_err(results_error)?,
        };
        Ok(bytes)
    }
}

fn reject(error: impl Display) -> Verdict {
    Verdict::Reject(error.to_string())
}

/// Loads a segment's result from a list of all results.
fn copy_of(results: &[&[u8]], segment: usize) -> Result<Arc<Vec<u8>>, CheckError> {
    let result = results.get(segment).map(|result| Arc::new(result.to_vec()));
    result.ok_or_else(|| results_error("a segment is missing"))
}

/// Decodes a segment's prove and open results into its boundary values and its proof.
fn decode_segment_proof(
    job: &Job,
    segment: usize,
    circuit: &Circuit,
    claims: &[u8],
    opening: &[u8],
) -> Result<(Boundaries, SegmentProof), SegmentError> {
    if job.model.epoch.is_some() {
        return decode_segment(
            claims,
            &job.model,
            job.spec.input().tokens(),
            segment,
            circuit,
        )
        .map_err(SegmentError::from);
    }
    let (boundaries, claims) = decode_claims(
        claims,
        &job.model,
        job.spec.input().tokens(),
        segment,
        circuit,
    )?;
    Ok((
        boundaries,
        SegmentProof {
            claims,
            pads: None,
            opening: decode_opening_proof(job, circuit, opening)?,
        },
    ))
}

fn decode_opening_proof(
    job: &Job,
    circuit: &Circuit,
    bytes: &[u8],
) -> Result<OpeningProof, SegmentError> {
    let mut reader = Reader::new(bytes);
    let shape = opening_shape(circuit, &job.model.opening());
    let opening = if job.has_aggregated_opening() {
        OpeningProof::read_rows(&mut reader, &shape)
    } else {
        OpeningProof::read(&mut reader, &shape)
    };
    let opening = opening?;
    match reader.remaining() {
        0 => Ok(opening),
        n => Err(SegmentError::TrailingBytes(n)),
    }
}

/// Returns the cache key of a segment's verified claims.
fn claims_key(job: &Job, challenge: &[u8], segment: usize, claims: &[u8]) -> Key {
    cache_key(job, &[challenge, &(segment as u64).to_le_bytes(), claims])
}

/// Returns a cache key that covers the whole job specification and `parts`.
fn cache_key(job: &Job, parts: &[&[u8]]) -> Key {
    let mut key = blake3::Hasher::new();
    for part in std::iter::once(&*job.spec.encode()).chain(parts.iter().copied()) {
        key.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    key.finalize().into()
}

impl<S: HashSuite, B: Backend + 'static> Checker for ProofChecker<S, B> {
    fn segments(&self, spec: &[u8]) -> Result<u32, CheckError> {
        let job = self.decode_job(spec)?;
        if self.calibration_model == Some(job.spec.model) {
            return spec_error("the calibration model takes no jobs");
        }
        if !job.model.is_grouped() {
            self.admit_segments(&job)?;
        }
        checked_permit(&job.model, &job.spec).or_else(spec_error)?;
        if job.model.is_grouped() {
            // No later step would read these circuits from the cache.
            admit::<S>(&job.model, &job.spec)?;
        } else {
            admit_with_circuits::<S>(&job.model, &job.spec, &|statement, segment| {
                self.circuit(&job, statement, segment)
            })?;
        }
        u32::try_from(job.items_per_kind()).or_else(spec_error)
    }

    fn registration(&self, model: &[u8; 32]) -> Option<Arc<Registered>> {
        self.models()
            .get(model)
            .filter(|_| self.calibration_model != Some(*model))
            .cloned()
    }

    fn public_input(&self, model: &[u8; 32], spec: &[u8]) -> Option<PublicInput> {
        self.decode_job(spec)
            .ok()
            .filter(|job| job.spec.model == *model)
            .map(|job| job.spec.input())
    }

    fn knows(&self, spec: &[u8]) -> Result<(), CheckError> {
        self.decode_job(spec).map(|_| ())
    }

    fn lacks(&self, model: &[u8; 32]) -> bool {
        !self.models().contains_key(model)
    }

    fn learn(&self, model: &[u8; 32], registration: &[u8]) -> bool {
        let matches_id = |registered: &Registered| {
            registered.suite() == S::ID && registered.model_id::<S>() == *model
        };
        let Some(registered) = Registered::read(registration).ok().filter(matches_id) else {
            return false;
        };
        self.models
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(*model)
            .or_insert_with(|| Arc::new(registered));
        true
    }

    fn check(
        &self,
        spec: &[u8],
        kind: WorkKind,
        segment: u32,
        inputs: &[&[u8]],
        public_input: &[u8],
        output: &[u8],
    ) -> Verdict {
        let segment = segment as usize;
        let job = match self.decode_job(spec) {
            Ok(job) if segment < job.items_per_kind() => job,
            Ok(_) => return reject("no such segment"),
            Err(e) => return reject(e),
        };
        let blobs = StepBlobs {
            public_input,
            output,
        };
        if let Some(group) = job.group(segment) {
            let outcome = self.check_group(&job, kind, &group, inputs, blobs);
            return outcome.err().unwrap_or(Verdict::Accept);
        }
        let outcome = match kind {
            WorkKind::Forward => job.decode_hidden_state(segment, Some(&output)).map(|_| ()),
            WorkKind::Commit => Self::check_commit(&job, segment, inputs, output),
            WorkKind::Prove if job.model.epoch.is_some() => {
                self.check_hidden_prove(&job, segment, inputs, blobs)
            }
            WorkKind::Prove => self.check_prove(&job, segment, inputs, blobs),
            WorkKind::Open => self.check_open(&job, segment, inputs, blobs),
            WorkKind::Joint if !job.has_aggregated_opening() => {
                Err(reject("this job has no joint steps"))
            }
            WorkKind::Joint => self.check_aggregated(&job, segment, inputs, blobs),
        };
        outcome.err().unwrap_or(Verdict::Accept)
    }

    fn is_oversized(&self, spec: &[u8], kind: WorkKind, segment: u32, bytes: u64) -> bool {
        self.decode_job(spec).is_ok_and(|job| {
            job.group(segment as usize)
                .is_some_and(|group| job.is_oversized::<S>(kind, &group, bytes))
        })
    }

    fn contested_boundary(&self, spec: &[u8], pieces: Pieces<'_>) -> Option<u32> {
        let group = self
            .decode_job(spec)
            .ok()?
            .contested_boundary::<S>(pieces)?;
        u32::try_from(group).ok()
    }

    fn ticket(&self, spec: &[u8]) -> Option<[u8; 32]> {
        JobSpec::decode(spec)
            .ok()?
            .permit
            .as_ref()
            .map(Permit::ticket)
    }

    /// Returns whether a job's specification may have to be divided, so that each node sees only
    /// its segment's share. That is so for a model with hidden weights. Also returns `true` for a
    /// model that is not known yet, as happens on a leader that has just started.
    fn divides(&self, model: &[u8; 32]) -> bool {
        self.models()
            .get(model)
            .is_none_or(|model| model.epoch.is_some())
    }

    fn share(&self, spec: &[u8], segment: u32) -> Option<Vec<u8>> {
        if let Ok(job) = self.decode_job(spec)
            && let Some(group) = job.group(segment as usize)
        {
            return GroupShare::for_group(&job.spec, group.registered())
                .map(|share| share.encode());
        }
        Share::for_segment(&JobSpec::decode(spec).ok()?, segment).map(|share| share.encode())
    }

    fn challenge(&self, spec: &[u8], commits: &[&[u8]]) -> Result<Vec<u8>, CheckError> {
        self.challenge_streamed(spec, commits.len(), &|segment| copy_of(commits, segment))
    }

    fn challenge_streamed(
        &self,
        spec: &[u8],
        count: usize,
        load: &LoadPart<'_>,
    ) -> Result<Vec<u8>, CheckError> {
        let job = self.decode_job(spec)?;
        let expected = job.items_per_kind();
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
            Some(self.build_value_tree(&job, &load_commit)?.root())
        } else {
            (0..count).try_for_each(|segment| load_commit(segment).map(drop))?;
            None
        };
        let mut commits = commits.into_inner();
        let commit_roots: Vec<Digest> = commits.iter().map(|commit| commit.root).collect();
        let (mut roots, value_digests) = match joint_root {
            Some(root) => (vec![root], commit_roots),
            None => (commit_roots, Vec::new()),
        };
        roots.extend(job.spec.text().map(TextOpening::root));
        let output = commits.pop().map(|head| head.output).unwrap_or_default();
        let input = job.spec.input_with_output(&output);
        let statement =
            LazyStatement::new::<S>(&job.model, input, job.spec.mode).map_err(results_error)?;
        let (_, seed_nonce) = draw_seed::<S, B>(&self.backend, &job.model, &statement, &roots);
        let challenge = Challenge {
            output,
            roots,
            seed_nonce,
        };
        Ok(JobChallenge::new(challenge, value_digests).encode())
    }

    fn finish(&self, spec: &[u8], results: Pieces<'_>) -> Result<Vec<u8>, CheckError> {
        let job = self.decode_job(spec)?;
        if job.has_aggregated_opening() {
            return Err(results_error("the segments are not opened yet"));
        }
        self.stitch(&job, results, None)
    }

    fn join(
        &self,
        spec: &[u8],
        results: Pieces<'_>,
        step: &[u8],
        parts: &[&[u8]],
    ) -> Result<JoinOutcome, CheckError> {
        self.join_streamed(spec, results, step, parts.len(), &|segment| {
            copy_of(parts, segment)
        })
    }

    fn join_streamed(
        &self,
        spec: &[u8],
        results: Pieces<'_>,
        step: &[u8],
        count: usize,
        load: &LoadPart<'_>,
    ) -> Result<JoinOutcome, CheckError> {
        self.join_parts(
            spec,
            results,
            step,
            &aggregated::StepParts {
                count,
                blob_refs: &[],
                load,
                load_commit: &|segment| copy_of(results.commits, segment),
            },
        )
    }

    fn join_named(
        &self,
        spec: &[u8],
        results: Pieces<'_>,
        step: &[u8],
        blob_refs: &[BlobRef],
        load: &LoadPart<'_>,
    ) -> Result<JoinOutcome, CheckError> {
        let load_commit = |segment| copy_of(results.commits, segment);
        self.join_loading_commits(spec, results, step, blob_refs, load, &load_commit)
    }

    fn join_loading_commits(
        &self,
        spec: &[u8],
        results: Pieces<'_>,
        step: &[u8],
        blob_refs: &[BlobRef],
        load: &LoadPart<'_>,
        load_commit: &LoadPart<'_>,
    ) -> Result<JoinOutcome, CheckError> {
        self.join_parts(
            spec,
            results,
            step,
            &aggregated::StepParts {
                count: blob_refs.len(),
                blob_refs,
                load,
                load_commit,
            },
        )
    }

    fn ignores_state_before(&self, kind: WorkKind) -> bool {
        matches!(kind, WorkKind::Forward | WorkKind::Open | WorkKind::Joint)
    }

    fn peak_bytes(&self, spec: &[u8]) -> Vec<u64> {
        let Ok(job) = self.decode_job(spec) else {
            return Vec::new();
        };
        let bytes = segment_peak_bytes(&job);
        if job.model.is_grouped() {
            group_memory::peak_bytes(&job.model, job.spec.input().tokens(), &|segment| {
                bytes.get(segment).copied().unwrap_or(0)
            })
        } else {
            bytes
        }
    }

    /// Returns a job for calibrating a new node, a different one for each `number`.
    fn trial(&self, number: u64) -> Option<Trial> {
        let model = self.calibration_model?;
        let segments = segment_count(&self.models().get(&model)?.descriptor);
        let spec = calibration::spec(model, number).encode();
        Some(Trial {
            model,
            spec,
            segments: u32::try_from(segments).ok()?,
        })
    }
}

/// Estimates the peak memory of each segment of a job. It is empty if there is no estimate.
fn segment_peak_bytes(job: &Job) -> Vec<u64> {
    let descriptor = &job.model.descriptor;
    if job.segments().passes() > 1 {
        return segment_memory_bytes(descriptor, &job.spec.input()).unwrap_or_default();
    }
    let estimate = ResourceEstimate::estimate(
        descriptor,
        descriptor.layer_count() as u64,
        job.spec.token_ids().len().min(descriptor.max_tokens()),
        DEFAULT_RATE,
    );
    let Ok(estimate) = estimate else {
        return Vec::new();
    };
    let segment_bytes = |segment_estimate: &SegmentEstimate| {
        std::iter::repeat_n(
            segment_estimate.memory_bytes,
            usize::try_from(segment_estimate.count)
                .unwrap_or(0)
                .min(MAX_SEGMENTS),
        )
    };
    let mut bytes: Vec<u64> = estimate
        .segments
        .iter()
        .flat_map(segment_bytes)
        .take(MAX_SEGMENTS)
        .collect();
    // With hidden text, the embedding (the first segment) also holds the selection table.
    if let Some((embedding, _)) = bytes.first_mut().zip(job.spec.text()) {
        *embedding +=
            job.spec.ids.len() as u64 * u64::from(descriptor.vocab()) * SELECTION_CELL_BYTES;
    }
    // Token lists can double both the head's rows and its columns.
    if let Some(head) = bytes.last_mut()
        && job.spec.has_lists()
    {
        *head = head.saturating_mul(4);
    }
    bytes
}
