//! Opens single segments of proof formats 2 and 3. A cluster schedules each of their steps on its
//! own, so the steps rebuild the segment's fork from its claims. In modes 0 and 1 of format 2, the
//! whole opening runs in that fork.

use super::opening::{
    Reduction, answer_at, opening_error, reduce_in_fork, replay_fork, with_opening_inputs,
};
use super::{Backend, Committed, Fork, JobError, LoadedModel, SegmentClaims};
use crate::prover::commitment::RegisteredWords;
use crate::prover::group_tree::QueryPositions;
use crate::prover::opening;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Digest, HashSuite, Seed};
use obelysk_protocol::verifier::aggregate::{ForkSeeds, StatementView};
use obelysk_protocol::verifier::opening::{OpeningProof, TreeOpening};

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
pub fn open_with_seeds<S: HashSuite, B: Backend>(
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
pub(crate) fn open_in_fork<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,

    committed: &Committed<B>,
    fork: Fork<S>,
) -> Result<(OpeningProof, Digest), JobError> {
    let _span = tracing::info_span!("open").entered();
    with_opening_inputs(backend, model, committed, fork, |transcript, inputs| {
        let proof = opening::prove(backend, transcript, &model.registered.opening(), inputs)
            .map_err(opening_error)?;
        Ok((proof, transcript.digest()))
    })
}

/// Reduces a segment's claims to one row per oracle (mode 2). Replays the transcript fork as
/// [`open_claims`] does.
///
/// # Errors
/// Same as [`open_claims`].
pub fn reduce_claims<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    statement: &impl StatementView,
    seed: &Seed,
    segment: usize,
    committed: &Committed<B>,
    claims: &SegmentClaims,
) -> Result<Reduction<B>, JobError> {
    let seeds = ForkSeeds::new(*seed);
    reduce_with_seeds(backend, model, statement, seeds, segment, committed, claims)
}

/// Like [`reduce_claims`], for a transcript fork that need not start from the seed.
///
/// # Errors
/// Same as [`open_claims`].
pub fn reduce_with_seeds<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    statement: &impl StatementView,
    seeds: ForkSeeds,
    segment: usize,
    committed: &Committed<B>,
    claims: &SegmentClaims,
) -> Result<Reduction<B>, JobError> {
    let fork = replay_fork(model, statement, seeds, segment, committed, claims)?;
    reduce_in_fork(backend, model, committed, fork)
}

/// Opens a segment's Merkle trees at the queried positions (mode 2), in this order: weights,
/// function tables (lookup tables that are committed at registration), witness. Oracles in a joint
/// tree give only their symbols.
///
/// # Errors
/// [`JobError::Register`] when the weights are needed and cannot be read.
pub fn answer_queries<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    _segment: usize,
    committed: &Committed<B>,
    codewords: Option<&RegisteredWords>,
    positions: &[usize],
) -> Result<Vec<TreeOpening<M31>>, JobError> {
    answer_at(
        backend,
        model,
        committed,
        codewords,
        None,
        &QueryPositions::exact(positions),
    )
}
