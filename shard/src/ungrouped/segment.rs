//! Commits, proves and opens single segments of proof formats 2 and 3. A cluster schedules each of
//! their steps on its own, so the steps rebuild the segment's fork from its claims. In modes 0 and
//! 1 of format 2, the whole opening runs in that fork.

use crate::job::{
    Backend, Committed, Fork, JobError, LoadedModel, SegmentClaims, TreeSource, WitnessMemo,
    commit_with_tree, opening_error, prove_forked, with_opening_inputs,
};
use crate::kernels::{CodeShape, CommitKernels};
use crate::prover::commitment::CommittedValues;
use obelysk_model::validate::MAX_RETAINED_CODEWORD_BYTES;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Digest, HashSuite, Seed};
use obelysk_protocol::verifier::aggregate::{
    ForkSeeds, SegmentBoundaries, StatementView, segment_fork,
};
use obelysk_protocol::verifier::boundary::input_for_span;
use obelysk_protocol::verifier::opening::OpeningProof;
use obelysk_protocol::verifier::segment::verify as verify_claims;
use obelysk_protocol::verifier::span::oracle_claims;

/// log2 of the number of leaves from which a witness's Merkle tree is pruned. Smaller trees take
/// less than 4 MiB, and an opening would recompute a large share of them.
const MIN_PRUNED_TREE_LOG: u32 = 16;

/// The settings for a Merkle tree over one segment's witness.
#[derive(Clone, Copy)]
pub(crate) struct OwnTree {
    /// The codewords are cached if they take at most this many bytes and the tree is not pruned.
    pub max_codeword_bytes: usize,
}

impl OwnTree {
    pub(crate) const DEFAULT: Self = Self {
        max_codeword_bytes: MAX_RETAINED_CODEWORD_BYTES,
    };

    /// Encodes the rows and builds their tree.
    pub(crate) fn build<S: HashSuite, B: CommitKernels>(
        self,
        backend: &B,
        code: CodeShape,
        values: B::Base,
        rows: usize,
    ) -> CommittedValues<B> {
        let commit = if code.log_n() >= MIN_PRUNED_TREE_LOG {
            CommittedValues::pruned::<S>
        } else {
            CommittedValues::from_rows::<S>
        };
        // A codeword has `2^log_n` symbols of four bytes each.
        let caches_codewords = (4 * rows) << code.log_n() <= self.max_codeword_bytes;
        commit(backend, code, values, rows, caches_codewords)
    }
}

/// Computes a segment's witness and commits to it.
///
/// With a joint registration, nothing is encoded yet. The caller adds [`Committed::leaf_parts`] to
/// the joint tree, and calls [`Committed::set_tree_root`] before the segment is proved.
///
/// # Errors
/// Fails like [`forward`](crate::job::forward), if the witness cannot be built, or if the model has
/// hidden weights.
pub fn commit<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    input: &PublicInput,
    segment: usize,
    input_state: &[i32],
) -> Result<Committed<B>, JobError> {
    commit_with_callback(backend, model, input, segment, input_state, |_| ())
}

/// Like [`commit`], but passes the output hidden state to `on_output` as soon as it is computed,
/// before anything is committed.
///
/// # Errors
/// Same as [`commit`].
pub(crate) fn commit_with_callback<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    input: &PublicInput,
    segment: usize,
    input_state: &[i32],
    on_output: impl FnOnce(&[i32]),
) -> Result<Committed<B>, JobError> {
    let tree_source = if model.registered.is_joint() {
        TreeSource::Shared
    } else {
        TreeSource::Own(OwnTree::DEFAULT)
    };
    commit_with_tree(
        backend,
        model,
        input.into(),
        segment..segment + 1,
        input_state,
        tree_source,
        &mut WitnessMemo::default(),
        |hidden, _| on_output(&hidden),
    )
}

/// Proves a committed segment up to its opening, for modes in which every transcript fork starts
/// from the seed.
///
/// # Errors
/// Fails if the circuit cannot be built, the weights cannot be read, or the claims cannot be
/// proved.
pub fn prove<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    statement: &impl StatementView,
    seed: &Seed,
    segment: usize,
    committed: &Committed<B>,
) -> Result<SegmentClaims, JobError> {
    prove_with_seeds(
        backend,
        model,
        statement,
        ForkSeeds::new(*seed),
        segment,
        committed,
    )
}

/// Like [`prove`], for a transcript fork that need not start from the seed.
///
/// # Errors
/// As for [`prove`].
pub(crate) fn prove_with_seeds<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    statement: &impl StatementView,
    seeds: ForkSeeds,
    segment: usize,
    committed: &Committed<B>,
) -> Result<SegmentClaims, JobError> {
    prove_forked(backend, model, statement, seeds, segment, committed).map(|(claims, _)| claims)
}

/// Opens a segment's claims. The transcript fork is replayed from the claims, so any machine that
/// holds the witness can run this step.
///
/// # Errors
/// [`JobError::Verify`] when the claims are not valid for this statement.
pub fn open_claims<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    statement: &impl StatementView,
    seed: &Seed,
    segment: usize,
    committed: &Committed<B>,
    claims: &SegmentClaims,
) -> Result<OpeningProof, JobError> {
    open_with_seeds(
        backend,
        model,
        statement,
        ForkSeeds::new(*seed),
        segment,
        committed,
        claims,
    )
    .map(|(proof, _)| proof)
}

/// Like [`open_claims`], for a transcript fork that need not start from the seed. Also returns the
/// fork's closing digest.
///
/// # Errors
/// Same as [`open_claims`].
pub(crate) fn open_with_seeds<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    statement: &impl StatementView,
    seeds: ForkSeeds,
    segment: usize,
    committed: &Committed<B>,
    claims: &SegmentClaims,
) -> Result<(OpeningProof, Digest), JobError> {
    open_in_fork(
        backend,
        model,
        committed,
        replay_fork(model, statement, seeds, segment, committed, claims)?,
    )
}

/// Like [`open_with_seeds`], but continues an existing fork instead of replaying it.
pub(super) fn open_in_fork<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    committed: &Committed<B>,
    fork: Fork<S>,
) -> Result<(OpeningProof, Digest), JobError> {
    let _span = tracing::info_span!("open").entered();
    with_opening_inputs(
        backend,
        model,
        committed,
        &[],
        fork,
        |transcript, inputs| {
            let proof = crate::prover::opening::prove(
                backend,
                transcript,
                &model.registered.opening(),
                inputs,
            )
            .map_err(opening_error)?;
            Ok((proof, transcript.digest()))
        },
    )
}

/// Rebuilds the segment's transcript fork by verifying its claims.
pub(super) fn replay_fork<S: HashSuite, B: Backend>(
    model: &LoadedModel<S, B>,
    statement: &impl StatementView,
    seeds: ForkSeeds,
    segment: usize,
    committed: &Committed<B>,
    claims: &SegmentClaims,
) -> Result<Fork<S>, JobError> {
    let ForkSeeds { seed, start, .. } = &seeds;
    let _span = tracing::info_span!("open").entered();
    let circuit = committed.circuit(&model.registered, statement, segment)?;
    let boundary_values = SegmentBoundaries::default()
        .with_incoming(&claims.boundaries.0)
        .with_outgoing(&claims.boundaries.1);
    let input = input_for_span::<S>(
        &model.registered,
        statement,
        seed,
        committed.span(segment),
        &circuit,
        boundary_values,
    );
    let mut transcript = segment_fork::<S>(start, statement, segment)
        .with_stretching(model.registered.security.is_stretched);
    let open_claims = verify_claims(&mut transcript, &input, &claims.proof)?;
    let oracles = oracle_claims(
        &model.registered,
        input.circuit,
        committed.weight_segments.start,
        committed.root(),
        open_claims,
    );
    Ok(Fork {
        transcript,
        oracle_claims: oracles,
        histogram: None,
    })
}
