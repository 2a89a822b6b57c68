//! Opens a segment's claims about its oracles (committed stacks of rows). In modes 0 and 1, the
//! whole opening runs in the segment's fork, its own Fiat-Shamir transcript. In mode 2, only the
//! row sumchecks run there, and the segment then contributes to one aggregated opening of all
//! segments.

use super::{Backend, Committed, Fork, JobError, LoadedModel, SegmentClaims};
use crate::prover::aggregate::Segment;
use crate::prover::aggregate::part::{JointPart, answer as answer_trees};
use crate::prover::commitment::{Oracle, RegisteredWords};
use crate::prover::group_tree::QueryPositions;
use crate::prover::opening::{self, OpeningInput};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Digest, HashSuite, Seed, Transcript};
use obelysk_protocol::verifier::aggregate::ForkSeeds;
use obelysk_protocol::verifier::aggregate::{
    SegmentBoundaries, StatementView, input_for_span, oracle_claims, segment_fork, verify_claims,
};
use obelysk_protocol::verifier::merkle::proof_nodes;
use obelysk_protocol::verifier::opening::{
    Claim, OpeningError, OpeningProof, ReducedOracle, TreeOpening,
};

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

/// A segment's intermediate result in mode 2, before the transcript forks are joined. Its row
/// sumchecks have reduced the claim on each oracle to a claim on one folded row, a linear
/// combination of the oracle's rows.
pub struct Reduction<B: Backend> {
    /// The proofs of the row sumchecks.
    pub rows: OpeningProof,
    /// The fork's closing digest.
    pub closing: Digest,
    /// Reduced claims and folded rows.
    pub segment: Segment<B>,
    /// A handle that opens the registered weights without reloading them, if their codewords are
    /// stored.
    pub words: Option<RegisteredWords>,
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

/// Like [`reduce_claims`], but continues an existing fork instead of replaying it.
pub(crate) fn reduce_in_fork<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,

    committed: &Committed<B>,
    fork: Fork<S>,
) -> Result<Reduction<B>, JobError> {
    let _span = tracing::info_span!("open").entered();
    let codewords = model
        .span_oracle(backend, committed.weight_segments.clone())?
        .as_ref()
        .as_ref()
        .map(|o| o.words().clone());
    with_opening_inputs(backend, model, committed, fork, |transcript, inputs| {
        let (rows, residuals) =
            opening::prove_rows(backend, transcript, &model.registered.opening(), inputs)
                .map_err(opening_error)?;
        let claims = inputs.iter().zip(&residuals);
        let reduced = claims
            .map(|(input, residual)| ReducedOracle {
                root: input.oracle.root(),
                residual: residual.clone(),
            })
            .collect();
        let part = JointPart::new(backend, inputs, residuals);
        let rows = OpeningProof {
            rows,
            combined: None,
        };
        Ok(Reduction {
            rows,
            closing: transcript.digest(),
            segment: Segment { reduced, part },
            words: codewords,
        })
    })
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
        &QueryPositions::exact(positions),
    )
}

/// Like [`answer_queries`], but opens the weights and the witness at the wide positions.
pub(crate) fn answer_at<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    committed: &Committed<B>,
    codewords: Option<&RegisteredWords>,
    queries: &QueryPositions,
) -> Result<Vec<TreeOpening<M31>>, JobError> {
    let _span = tracing::info_span!("open").entered();
    let params = model.registered.opening();
    let functions = model.function_tables(backend, committed)?;
    let functions = functions
        .iter()
        .filter_map(|o| o.as_ref().as_ref())
        .map(|o| o as &dyn Oracle<B>);
    let functions: Vec<&dyn Oracle<B>> = functions.collect();
    let mut other_openings = answer_trees(backend, &params, &functions, queries.queried());
    let positions = queries.wide();
    other_openings.extend(answer_trees(
        backend,
        &params,
        &[&committed.values],
        positions,
    ));
    let weights = match codewords.and_then(|w| w.leaves(positions).map(|symbols| (symbols, w))) {
        Some((symbols, codewords)) => {
            vec![TreeOpening {
                symbols,
                nodes: codewords.nodes(&proof_nodes(params.log_n(), positions)),
            }]
        }
        None => match model
            .span_oracle(backend, committed.weight_segments.clone())?
            .as_ref()
        {
            Some(oracle) => answer_trees(backend, &params, &[oracle as &dyn Oracle<B>], positions),
            None => Vec::new(),
        },
    };
    Ok(weights.into_iter().chain(other_openings).collect())
}

fn opening_error(e: OpeningError) -> JobError {
    JobError::Opening(e.to_string())
}

/// Rebuilds the segment's transcript fork by verifying its claims.
pub(crate) fn replay_fork<S: HashSuite, B: Backend>(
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
        .with_stretching(model.registered.security.is_stretched());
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
    })
}

/// Pairs the segment's oracles with their claims and runs `step` on them in the segment's fork.
fn with_opening_inputs<S: HashSuite, B: Backend, T>(
    backend: &B,
    model: &LoadedModel<S, B>,

    committed: &Committed<B>,
    Fork {
        mut transcript,
        oracle_claims: oracles,
    }: Fork<S>,
    step: impl FnOnce(&mut Transcript<S>, &[OpeningInput<'_, B>]) -> Result<T, JobError>,
) -> Result<T, JobError> {
    let weights = model.span_oracle(backend, committed.weight_segments.clone())?;
    let functions = model.function_tables(backend, committed)?;
    // The registered oracles are in the same order as the tile claims.
    let mut registered = weights
        .as_ref()
        .iter()
        .chain(functions.iter().flat_map(|o| o.as_ref()));
    let inputs: Vec<OpeningInput<'_, B>> = oracles
        .into_iter()
        .filter_map(|oracle_claim| {
            let oracle: &dyn Oracle<B> = match &oracle_claim.claim {
                Claim::Tiles { .. } => registered
                    .next()
                    .filter(|oracle| oracle.root() == oracle_claim.root)?,
                Claim::Point { .. } => &committed.values,
            };
            let is_weight_oracle = weights
                .as_ref()
                .as_ref()
                .is_some_and(|weights| weights.root() == oracle_claim.root);
            let row_log = model.registered.descriptor.row_log();
            let partials = committed
                .tile_evaluations_at(&oracle_claim.claim, oracle.rows(), row_log)
                .filter(|_| is_weight_oracle);
            Some(OpeningInput {
                oracle,
                claim: oracle_claim.claim,
                partials,
            })
        })
        .collect();
    step(&mut transcript, &inputs)
}
