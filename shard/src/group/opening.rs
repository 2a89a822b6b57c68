//! Opens all spans of a group together, which completes the group's piece of the proof.
//!
//! Each span has left one claim `<F_o, K_o> = v_o` for each of its oracles `o`, where `F_o` is a
//! folded row and `K_o` is public. The opening reduces them all to queries into one combination of
//! the `F_o`, so a group pays for one set of folds and Merkle paths, however many spans it has.

use super::pipeline::{AssignedSpan, Pipeline, RECOMMIT_PHASE, ReducedSpan};
use super::{GroupProver, GroupTrees, Phases, interleave, run_in_parallel};
use crate::job::{self, Backend, JobError, SegmentClaims};
use crate::prover::aggregate::{Segment, open_group};
use crate::prover::group_tree::QueryPositions;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{HashSuite, Seed, Transcript};
use obelysk_protocol::verifier::aggregate::absorb_closing;
use obelysk_protocol::verifier::groups::{GroupProof, SpanProof, opening_fork};
use obelysk_protocol::verifier::joint::{GroupOracles, TreeLayout};
use obelysk_protocol::verifier::opening::{CombinedProof, OpeningProof, TreeOpening};
use std::time::Instant;

/// Returns the symbols of every span's oracles at the queried positions.
type Answers<'a> = dyn FnMut(&QueryPositions) -> Result<Vec<Vec<TreeOpening<M31>>>, JobError> + 'a;

/// Adds the next span to a group's proof.
pub(crate) fn push_span(proof: &mut GroupProof, claims: SegmentClaims, opening: OpeningProof) {
    let span = SpanProof::new(claims.proof, opening);
    proof.push(claims.boundaries.0, span, claims.boundaries.1);
}

impl<S: HashSuite, B: Backend> GroupProver<'_, S, B> {
    /// Opens the group's trees, in the group's own fork of the seed. `reduced` has the spans of
    /// each device.
    pub(crate) fn open(
        &self,
        pipelines: &mut [Pipeline<'_, S, B>],
        input: &PublicInput,
        seed: &Seed,
        trees: &GroupTrees,
        reduced: Vec<Vec<ReducedSpan<B>>>,
        phases: &mut Phases,
    ) -> Result<GroupProof, JobError> {
        let registration = &self.registration;
        let segments = registration.segments(input);
        let fork = opening_fork(registration, seed, self.group.index());
        let assigned = pipelines.iter().map(|pipeline| {
            let spans = pipeline.spans.iter();
            let histogram = |span: &AssignedSpan<B>| Some(span.histogram.as_ref()?.tree.clone());
            spans
                .map(|span| (span.states.clone(), histogram(span)))
                .collect()
        });
        let (states, histograms): (Vec<_>, Vec<_>) =
            interleave(assigned.collect()).into_iter().unzip();
        self.open_with(
            pipelines,
            input,
            fork,
            reduced,
            phases,
            |fork, spans, answers| {
                let mut oracles = GroupOracles::of(registration, segments);
                let own_spans = self.group.spans().iter().zip(&states).zip(&histograms);
                for (((span, states), histogram), (_, claims)) in own_spans.zip(&spans) {
                    let weights = job::registered_span(segments, span);
                    let rows = job::weight_rows(&registration.descriptor, weights);
                    let opens_tables = claims
                        .reduced
                        .iter()
                        .any(|oracle| Some(oracle.root) == registration.tables);
                    oracles.push_span(span.start, rows, opens_tables);
                    states.iter().for_each(|state| oracles.push_state(state));
                    if histogram.is_some() {
                        oracles.push_histogram();
                    }
                }
                let layout = TreeLayout::Group(&oracles);
                let mut trees = vec![&trees.weights, &trees.values];
                trees.extend(
                    self.link
                        .iter()
                        .flat_map(|link| link.trees(self.group.index())),
                );
                trees.extend(histograms.iter().filter_map(Option::as_deref));
                open_group(
                    fork,
                    &registration.opening(),
                    layout,
                    spans,
                    &trees,
                    answers,
                )
            },
        )
    }

    /// Collects the spans into a proof, and has `open` write their opening.
    pub(crate) fn open_with(
        &self,
        pipelines: &mut [Pipeline<'_, S, B>],
        input: &PublicInput,
        mut transcript: Transcript<S>,
        reduced: Vec<Vec<ReducedSpan<B>>>,
        phases: &mut Phases,
        open: impl FnOnce(
            Transcript<S>,
            Vec<(&B, Segment<B>)>,
            &mut Answers<'_>,
        ) -> Result<CombinedProof, JobError>,
    ) -> Result<GroupProof, JobError> {
        let mut proof = GroupProof::default();
        let mut spans = Vec::new();
        for (span, device) in interleave(reduced)
            .into_iter()
            .zip(self.devices.iter().cycle())
        {
            // The challenges that combine the claims must depend on all of them.
            absorb_closing(&mut transcript, &span.closing);
            push_span(&mut proof, span.claims, span.rows);
            if let Some(last) = proof.spans.last_mut() {
                last.histogram = span.histogram;
            }
            spans.push((device.backend, span.folded));
        }
        // Time spent recomputing witnesses to answer the queries is a phase of its own.
        let recommit_time = |pipelines: &[Pipeline<'_, S, B>]| {
            let times = pipelines.iter().map(|p| p.phases.duration(RECOMMIT_PHASE));
            times.max().unwrap_or_default()
        };
        let started = Instant::now();
        let recommitted_before = recommit_time(pipelines);
        let mut answers = |positions: &QueryPositions| {
            let no_args = vec![(); pipelines.len()];
            run_in_parallel(pipelines, no_args, |pipeline, ()| {
                pipeline.answer(input, positions)
            })
            .map(interleave)
        };
        proof.opening = Some(open(transcript, spans, &mut answers)?);
        let recommitted = recommit_time(pipelines).saturating_sub(recommitted_before);
        phases.add("open all", started.elapsed().saturating_sub(recommitted));
        Ok(proof)
    }
}
