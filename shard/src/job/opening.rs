//! Prepares a span's oracles (committed stacks of rows) for the aggregated opening of its group:
//! runs the row sumchecks in the span's fork, and later answers the queries.

use super::{Backend, Committed, Fork, JobError, LoadedModel};
use crate::codeword_cache::WeightSymbols;
use crate::prover::aggregate::Segment;
use crate::prover::aggregate::part::{SegmentPart, answer as answer_trees};
use crate::prover::commitment::{CommittedValues, Oracle, RegisteredWords};
use crate::prover::group_tree::QueryPositions;
use crate::prover::opening::{self, OpeningInput};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Digest, HashSuite, Transcript};
use obelysk_protocol::verifier::merkle::proof_nodes;
use obelysk_protocol::verifier::opening::{
    Claim, OpeningError, OpeningProof, ReducedOracle, TreeOpening,
};

/// A span's result before the aggregated opening of its group. Its row sumchecks have reduced the
/// claim on each oracle to a claim on one folded row, a linear combination of the oracle's rows.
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

/// Reduces a span's claims to one row per oracle, in the fork that produced them. `states` are the
/// oracles of its keys and values and any histogram, which only a link of a continued proof has.
pub(crate) fn reduce_in_fork<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    committed: &Committed<B>,
    states: &[CommittedValues<B>],
    fork: Fork<S>,
) -> Result<Reduction<B>, JobError> {
    let _span = tracing::info_span!("open").entered();
    let codewords = model.weight_file(backend, committed.weight_segments.clone())?;
    with_opening_inputs(
        backend,
        model,
        committed,
        states,
        fork,
        |transcript, inputs| {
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
            let part = SegmentPart::new(backend, inputs, residuals);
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
        },
    )
}

/// Opens a span's oracles in this order: weights, function tables, witness. The weights and the
/// witness are opened at the wide positions.
pub(crate) fn answer_at<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    committed: &Committed<B>,
    codewords: Option<&RegisteredWords>,
    cached: Option<&WeightSymbols>,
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
    if let Some(symbols) = cached.and_then(|all| all.of_span(committed.weight_segments.clone())) {
        // The group's tree supplies the paths.
        let nodes = Vec::new();
        other_openings.insert(0, TreeOpening { symbols, nodes });
        return Ok(other_openings);
    }
    let weights = match codewords.and_then(|w| w.leaves(positions).map(|symbols| (symbols, w))) {
        Some((symbols, codewords)) => {
            vec![TreeOpening {
                symbols,
                nodes: codewords.nodes(&proof_nodes(params.log_n(), positions)),
            }]
        }
        None => match model
            .weight_oracle(backend, committed.weight_segments.clone())?
            .get()
        {
            Some(oracle) => answer_trees(backend, &params, &[oracle], positions),
            None => Vec::new(),
        },
    };
    Ok(weights.into_iter().chain(other_openings).collect())
}

pub(crate) fn opening_error(e: OpeningError) -> JobError {
    JobError::Opening(e.to_string())
}

/// Pairs the segment's oracles with their claims and runs `step` on them in the segment's fork.
pub(crate) fn with_opening_inputs<S: HashSuite, B: Backend, T>(
    backend: &B,
    model: &LoadedModel<S, B>,
    committed: &Committed<B>,
    states: &[CommittedValues<B>],
    Fork {
        mut transcript,
        oracle_claims: oracles,
        ..
    }: Fork<S>,
    step: impl FnOnce(&mut Transcript<S>, &[OpeningInput<'_, B>]) -> Result<T, JobError>,
) -> Result<T, JobError> {
    let weights = model.weight_oracle(backend, committed.weight_segments.clone())?;
    let functions = model.function_tables(backend, committed)?;
    // The registered oracles, and then the states, are in the same order as the tile claims.
    let functions = functions.iter().flat_map(|o| o.as_ref());
    let mut registered = weights
        .get()
        .into_iter()
        .chain(functions.map(|o| o as &dyn Oracle<B>))
        .chain(states.iter().map(|o| o as &dyn Oracle<B>));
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
                .get()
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
