//! Runs one device's segments for a model without layer groups, or in mode 0. A segment is encoded as
//! soon as its witness is known, its fork may wait for the previous one, and it may have an opening of
//! its own.

use super::segment::{OwnTree, open_in_fork, replay_fork};
use crate::group::pipeline::{Pipeline, ReducedSpan};
use crate::group::value_tree::ValueTreeRelay;
use crate::group::{HiddenState, Phases, RelayChannels};
use crate::job::{
    self, Backend, CachedSegment, Committed, Fork, JobError, LoadedModel, SegmentClaims, TreeSource,
};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Digest, HashSuite, Seed};
use obelysk_protocol::verifier::aggregate::{ForkSeeds, LazyStatement};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::opening::OpeningProof;
use obelysk_protocol::verifier::ungrouped::next_start;
use std::sync::mpsc::Receiver;

impl<S: HashSuite, B: Backend> Pipeline<'_, S, B> {
    /// Adds the witnesses of this device's segments to `value_tree`. Without one, it returns the
    /// roots of their own trees.
    pub(super) fn commit_each(
        &mut self,
        input: &PublicInput,
        states: Vec<RelayChannels<HiddenState<B>>>,
        mut value_tree: Option<ValueTreeRelay<B>>,
        on_output: &(dyn Fn(HiddenState<B>) + Sync),
    ) -> Result<Vec<Digest>, JobError> {
        let own_tree = match self.backend.own_memory() {
            Some(max_codeword_bytes) => OwnTree { max_codeword_bytes },
            None => OwnTree::DEFAULT,
        };
        let mut roots = Vec::new();
        for (index, (previous, next)) in states.into_iter().enumerate() {
            let Ok(state) = previous.recv() else {
                break;
            };
            let tree_source = match value_tree {
                Some(_) => TreeSource::Shared,
                None => TreeSource::Own(own_tree),
            };
            self.compute_witness(index, input, state, tree_source, &next, on_output)?;
            if let Some(tree) = &mut value_tree {
                if !self.encode(index, tree) {
                    break;
                }
            } else if let Some(CachedSegment::Ready(committed)) = &self.spans[index].cached {
                roots.push(committed.root());
            }
            (self.prover.progress)(self.spans[index].span.len());
            self.evict_to_budget(index);
        }
        Ok(roots)
    }

    /// Proves each of this device's spans and reduces its claims, for one opening of all spans.
    /// `value_root` is the root of the values if they share a tree.
    pub(super) fn reduce_each(
        &mut self,
        statement: &LazyStatement,
        seed: &Seed,
        value_root: Option<Digest>,
        starts: Vec<RelayChannels<Seed>>,
    ) -> Result<Vec<ReducedSpan<B>>, JobError> {
        let backend = self.backend;
        let model = self.model;
        let input = &statement.input;
        let order = if value_root.is_some() && statement.mode != Mode::Sequential {
            self.head_first()
        } else {
            (0..self.spans.len()).collect()
        };
        let mut reduced = Vec::new();
        for (step, &index) in order.iter().enumerate() {
            let (previous, next) = &starts[index];
            self.make_room(index, input);
            let segment = self.spans[index].span.start;
            let Some(seeds) = self.fork_seeds(statement.mode, seed, segment, previous) else {
                break;
            };
            let next_index = order.get(step + 1).copied();
            let span = self.reduce_span(index, next_index, input, |committed, phases| {
                if let Some(root) = value_root {
                    committed.set_tree_root(root);
                }
                prove_claims(backend, model, statement, seeds, segment, committed, phases)
            })?;
            let _ = next.send(next_start(statement.mode, seeds.start, span.closing));
            reduced.push(span);
        }
        reduced.rotate_left(self.moved_spans);
        Ok(reduced)
    }

    /// Proves and opens each of this device's segments individually (modes 0 and 1).
    pub(super) fn open_each(
        &mut self,
        statement: &LazyStatement,
        seed: &Seed,
        starts: Vec<RelayChannels<Seed>>,
    ) -> Result<Vec<(SegmentClaims, OpeningProof)>, JobError> {
        let backend = self.backend;
        let model = self.model;
        let input = &statement.input;
        let mut opened = Vec::new();
        for (index, (previous, next)) in starts.into_iter().enumerate() {
            let next_span = self.next_span(index + 1);
            let span = self.spans[index].span.clone();
            let segment = span.start;
            let Some(seeds) = self.fork_seeds(statement.mode, seed, segment, &previous) else {
                break;
            };
            let assigned = &mut self.spans[index];
            let phases = &mut self.phases;
            let prove_and_open = || -> Result<_, JobError> {
                let committed = assigned.take_or_recompute(
                    backend,
                    model,
                    input.into(),
                    self.settings,
                    phases,
                )?;
                let (claims, fork) = prove_claims(
                    backend, model, statement, seeds, segment, &committed, phases,
                )?;
                let run_open = || open_in_fork(backend, model, &committed, fork);
                Ok((claims, phases.time("open", run_open)?))
            };
            let (claims, (opening, closing)) =
                model.preparing(backend, input.into(), &span, next_span, prove_and_open)?;
            let _ = next.send(next_start(statement.mode, seeds.start, closing));
            (self.prover.progress)(span.len());
            opened.push((claims, opening));
        }
        Ok(opened)
    }

    /// Returns the seeds of a segment's fork. In mode 0 this waits for the previous segment, and
    /// returns `None` if that segment's device has failed.
    fn fork_seeds(
        &self,
        mode: Mode,
        seed: &Seed,
        segment: usize,
        previous: &Receiver<Seed>,
    ) -> Option<ForkSeeds> {
        let seeds = ForkSeeds::new(*seed);
        if mode == Mode::Sequential && segment > self.prover.group.segments().start {
            Some(seeds.with_start(previous.recv().ok()?))
        } else {
            Some(seeds)
        }
    }
}

/// Proves a segment's claims and returns them with the transcript fork in which to open them. CPU
/// backends verify the claims first. A GPU would sit idle during that check, so its work is checked
/// only when the whole proof is verified.
fn prove_claims<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    statement: &LazyStatement,
    seeds: ForkSeeds,
    segment: usize,
    committed: &Committed<B>,
    phases: &mut Phases,
) -> Result<(SegmentClaims, Fork<S>), JobError> {
    let (claims, mut fork) = phases.time("prove", || {
        job::prove_forked(backend, model, statement, seeds, segment, committed)
    })?;
    // The receiver of a group's piece verifies all of it, so no replay is needed there.
    if backend.own_memory().is_none() && !model.registered.is_grouped() {
        fork = phases.time("open", || {
            replay_fork(model, statement, seeds, segment, committed, &claims)
        })?;
    }
    Ok((claims, fork))
}
