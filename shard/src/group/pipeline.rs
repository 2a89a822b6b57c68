//! Runs several devices in parallel, each proving its assigned spans in order. Channels pass each
//! span's output to the device that has the next span. Every span is proved on a fork: its own
//! Fiat-Shamir transcript, derived from the proof seed.

use super::device_memory::{DEVICE_MEMORY_DIVISOR, SpanNeeds, WORKING_MEMORY_FACTOR};
use super::histogram::CommittedHistogram;
use super::phases::Phases;
use super::settings::PipelineSettings;
use super::state::load_oracles;
use super::stored_state::StoredState;
use super::value_tree::ValueTreeRelay;
use super::{GroupProver, HiddenState};
use crate::hidden_state::state_len;
use crate::job::{
    self, Backend, CachedSegment, Committed, Fork, JobError, JobInput, LoadedModel, NextSpan,
    Reduction, SegmentClaims, TreeSource, WitnessMemo,
};
use crate::prover::aggregate::Segment;
use crate::prover::aggregate::part::answer as answer_oracles;
use crate::prover::commitment::{CommittedTree, CommittedValues, Oracle, RegisteredWords};
use crate::prover::group_tree::QueryPositions;
use crate::registration::code_shape;
use obelysk_model::machine::{CacheMemory, MemoryClaim, MemoryUse};
use obelysk_model::weights::segment_shapes;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{PublicInput, Segments};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Digest, HashSuite, Seed};
use obelysk_protocol::verifier::aggregate::{ForkSeeds, LazyStatement};
use obelysk_protocol::verifier::continued::StateOracle;
use obelysk_protocol::verifier::continued::histogram::HistogramProof;
use obelysk_protocol::verifier::opening::{OpeningProof, TreeOpening};
use std::borrow::Cow;
use std::ops::Range;
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};

/// Name of the phase that recomputes evicted witnesses.
pub(crate) const RECOMMIT_PHASE: &str = "commit again";

/// One device and its assigned spans, which it processes in order.
pub(crate) struct Pipeline<'a, S: HashSuite, B: Backend> {
    pub backend: &'a B,
    pub model: &'a LoadedModel<S, B>,
    pub phases: Phases,
    pub prover: &'a GroupProver<'a, S, B>,
    pub settings: PipelineSettings,
    /// The segments of the whole proof.
    pub(super) layout: Segments,
    pub spans: Vec<AssignedSpan<B>>,
    /// Number of spans from the end that were proved before the others.
    pub moved_spans: usize,
    /// The host memory that a span needs while it runs.
    pub(super) work: MemoryClaim,
}

/// The state of one span that is assigned to a device.
pub(crate) struct AssignedSpan<B: Backend> {
    pub span: Range<usize>,
    /// Size in bytes of the witness, without its codewords.
    pub(super) witness_bytes: usize,
    /// The host memory that is retained for the span.
    pub(super) claim: MemoryClaim,
    /// The span's input hidden state. It is empty while only `backend_with_input` has the state.
    input_state: StoredState,
    /// The size of that state.
    input_bytes: usize,
    /// A handle to the device's backend that has the input state in device memory.
    backend_with_input: Option<B>,
    /// A handle that retains what makes the witness quick to compute again. `backend_with_input` is
    /// made from it.
    retaining_backend: Option<B>,
    /// The committed witness, unless it was evicted.
    pub cached: Option<CachedSegment<B>>,
    /// The counterpart of `retaining_backend` for a witness that the CPU computes.
    memo: WitnessMemo,
    /// What remains of the commitment when the witness is evicted. In a group, that is its shape, masks and root.
    /// Only a model without layer groups has a Merkle tree for each span.
    tree: Option<CommittedTree<B>>,
    /// The file of the segment's committed weights, retained for the queries. Only a model without
    /// layer groups stores codewords in it.
    weight_codewords: Option<RegisteredWords>,
    /// The oracles of the span's keys and values in a link, once its statement is known.
    pub(super) states: Vec<StateOracle>,
    /// The histogram of its indexed scores, once it is proved.
    pub(super) histogram: Option<CommittedHistogram>,
}

/// A span's result before the opening of its group.
pub(crate) struct ReducedSpan<B: Backend> {
    pub claims: SegmentClaims,
    pub histogram: Option<HistogramProof>,
    /// The row step of the opening.
    pub rows: OpeningProof,
    /// The final digest of the span's fork.
    pub closing: Digest,
    /// The span's reduced claims and folded rows. For each oracle, they are one linear
    /// combination of its rows and a claim about it.
    pub folded: Segment<B>,
}

/// Assigns spans to devices round-robin.
pub(crate) fn assign<B: Backend>(
    spans: &[Range<usize>],
    devices: usize,
    memory: &CacheMemory,
) -> Vec<Vec<AssignedSpan<B>>> {
    let assign = |span: &Range<usize>| AssignedSpan {
        span: span.clone(),
        witness_bytes: 0,
        claim: memory.claim(MemoryUse::Witnesses, 0),
        input_state: StoredState::Whole(Arc::default()),
        input_bytes: 0,
        backend_with_input: None,
        retaining_backend: None,
        cached: None,
        memo: WitnessMemo::default(),
        tree: None,
        weight_codewords: None,
        states: Vec::new(),
        histogram: None,
    };
    (0..devices)
        .map(|device| {
            spans
                .iter()
                .skip(device)
                .step_by(devices)
                .map(assign)
                .collect()
        })
        .collect()
}

/// Creates one pipeline per device, for the spans that [`assign`] gave it.
pub(crate) fn create_pipelines<'a, S: HashSuite, B: Backend>(
    prover: &'a GroupProver<'a, S, B>,
    input: &PublicInput,
    assigned: Vec<Vec<AssignedSpan<B>>>,
) -> Vec<Pipeline<'a, S, B>> {
    prover
        .devices
        .iter()
        .zip(assigned)
        .map(|(device, spans)| Pipeline {
            backend: device.backend,
            model: device.model,
            phases: Phases::default(),
            prover,
            layout: prover.registration.segments(input),
            spans,
            settings: PipelineSettings::of(prover.registration),
            moved_spans: 0,
            work: prover.memory.claim(MemoryUse::Work, 0),
        })
        .collect()
}

/// A segment's channels: a receiver from the previous segment and a sender to the next segment.
pub(crate) type RelayChannels<T> = (Receiver<T>, Sender<T>);

/// Chains consecutive spans or groups, and deals their channels out to the devices. The first receiver has no
/// sender. If a device fails and drops its channels, the devices that wait on them stop too.
pub(crate) fn relay_channels<T>(
    device_count: usize,
    segments: usize,
) -> Vec<Vec<RelayChannels<T>>> {
    let mut channels: Vec<Vec<RelayChannels<T>>> = (0..device_count).map(|_| Vec::new()).collect();
    let (_, mut previous) = channel();
    for segment in 0..segments {
        let (sender, next) = channel();
        channels[segment % device_count].push((std::mem::replace(&mut previous, next), sender));
    }
    channels
}

/// Runs `work` on every pipeline in parallel, the first on the calling thread. A pipeline that
/// stops because another failed returns its partial results.
///
/// # Errors
/// Returns the error of the first failed pipeline. A panic in any pipeline is resumed on the
/// calling thread.
pub(crate) fn run_in_parallel<L: Send, A: Send, R: Send>(
    pipelines: &mut [L],
    args: Vec<A>,
    work: impl Fn(&mut L, A) -> Result<R, JobError> + Sync,
) -> Result<Vec<R>, JobError> {
    let work = &work;
    std::thread::scope(|scope| {
        let mut pairs = pipelines.iter_mut().zip(args);
        let first = pairs.next();
        let others: Vec<_> = pairs
            .map(|(pipeline, arg)| scope.spawn(move || work(pipeline, arg)))
            .collect();
        let first = first.map(|(pipeline, arg)| work(pipeline, arg));
        let others: Vec<_> = others
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
            .collect();
        first.into_iter().chain(others).collect()
    })
}

/// Puts the devices' results back in the order in which their spans or groups were dealt out.
pub(crate) fn interleave<T>(per_device: Vec<Vec<T>>) -> Vec<T> {
    let count = per_device.iter().map(Vec::len).sum();
    let device_count = per_device.len();
    let mut per_device: Vec<_> = per_device.into_iter().map(Vec::into_iter).collect();
    (0..count)
        .filter_map(|segment| per_device[segment % device_count].next())
        .collect()
}

impl<S: HashSuite, B: Backend> Pipeline<'_, S, B> {
    /// Describes the span at `index` as the one that follows the running span.
    pub(crate) fn next_span(&self, index: usize) -> Option<NextSpan> {
        self.spans.get(index).map(|next| NextSpan {
            span: next.span.clone(),
            needs_witness: next.cached.is_none(),
        })
    }

    /// Returns this device's first span of its next group.
    fn next_group_span(&self, needs_witness: bool) -> Option<NextSpan> {
        let group = self
            .prover
            .next_group
            .filter(|_| self.prover.devices.len() == 1)?;
        let span = group.spans().first()?.clone();
        Some(NextSpan {
            span,
            needs_witness,
        })
    }

    /// Returns the device memory that is free or holds this model's weights, if this device plans
    /// with it. A CPU does not.
    fn available_bytes(&self) -> Option<usize> {
        let free = self
            .backend
            .free_memory()
            .filter(|_| self.settings.plans_memory)?;
        Some(free + self.model.cached_tile_bytes())
    }

    /// Returns the size of the weights of this device's spans.
    pub(super) fn weight_bytes(&self) -> usize {
        let mut weights: Vec<_> = (self.spans.iter())
            .map(|assigned| job::registered_span(self.layout, &assigned.span))
            .collect();
        // The passes of a layer share its weights.
        weights.dedup();
        weights.iter().map(|span| self.model.tile_bytes(span)).sum()
    }

    /// Returns whether a span may leave its output on a GPU, where the next span reads it. Every pass
    /// of a long text has the whole text's state, so those states go to the host.
    fn may_hold_output(&self) -> bool {
        self.settings.plans_memory
            && self.layout.passes() == 1
            && self.prover.registration.descriptor.int16().is_some()
    }

    /// Returns the needs of the span at `index`, if this device plans its memory.
    fn needs(&mut self, index: usize, input: &PublicInput) -> Option<SpanNeeds> {
        self.available_bytes()?;
        let weight_bytes = self.weight_bytes();
        let assigned = &mut self.spans[index];
        if assigned.witness_bytes == 0 {
            assigned.witness_bytes =
                (self.model).witness_bytes(self.prover.job_input(input), &assigned.span);
        }
        Some(SpanNeeds {
            witness_bytes: assigned.witness_bytes,
            has_witness: assigned.cached.is_some(),
            log_n: self.prover.registration.opening().log_n(),
            weight_bytes: weight_bytes.min(self.model.tile_limit()),
        })
    }

    fn has_room(&self, needs: &SpanNeeds) -> bool {
        self.available_bytes().is_none_or(|bytes| needs.fit(bytes))
    }

    /// Makes room for the span at `index`. A GPU evicts other witnesses, then weights, and last what
    /// is retained of witnesses, and returns the bytes that weights may now take.
    pub(crate) fn make_room(&mut self, index: usize, input: &PublicInput) -> Option<usize> {
        self.fit_host_memory();
        let needs = self.needs(index, input)?;
        // Earlier spans have one step less to go than later ones.
        let others = (0..index).rev().chain((index + 1..self.spans.len()).rev());
        for other in others.clone() {
            if !self.has_room(&needs) {
                self.spans[other].evict_witness();
            }
        }
        for other in others {
            if self.available_bytes().is_some_and(|n| needs.is_starved(n)) {
                self.spans[other].evict_retained();
            }
        }
        self.restrict_weights(&needs)
    }

    fn restrict_weights(&self, needs: &SpanNeeds) -> Option<usize> {
        Some(
            self.model
                .restrict_tiles(needs.weight_limit(self.available_bytes()?)),
        )
    }

    /// Builds the first span's circuits and loads the weights that fit, while `is_idle`.
    pub(crate) fn preload(&mut self, input: &PublicInput, is_idle: &mut dyn FnMut() -> bool) {
        if self.spans.is_empty() || !is_idle() {
            return;
        }
        if let Some(limit) = self.make_room(0, input) {
            let spans = self.spans.iter().take_while(|_| is_idle());
            let weights = spans.map(|assigned| job::registered_span(self.layout, &assigned.span));
            self.model.preload(self.backend, weights, limit);
        }
    }

    /// Runs this device's spans without committing to them, and returns the last one's output.
    pub(crate) fn forward(
        &mut self,
        input: &PublicInput,
        mut state: HiddenState<B>,
    ) -> Result<HiddenState<B>, JobError> {
        for index in 0..self.spans.len() {
            self.make_room(index, input);
            let span = &self.spans[index].span;
            let with_input = state
                .on_device
                .and_then(|state| self.backend.receiving(&state));
            let backend = with_input.as_ref().unwrap_or(self.backend);
            let is_held = self.may_hold_output() && !self.ends_group(index);
            let holding = backend.holding_output().filter(|_| is_held);
            let backend = holding.as_ref().unwrap_or(backend);
            let job = self.prover.job_input(input);
            let run = || job::span_output(backend, self.model, job, span.clone(), &state.values);
            let next_span = self.next_span(index + 1);
            let output = self
                .model
                .preparing(self.backend, job.text(), span, next_span, run)?;
            state = HiddenState {
                values: Arc::new(output.values),
                on_device: output.on_device.map(Arc::new),
            };
            (self.prover.progress)(span.len());
        }
        Ok(state)
    }

    /// Computes the witnesses of this device's spans, and adds them to the group's tree of values.
    pub(crate) fn commit(
        &mut self,
        input: &PublicInput,
        states: Vec<RelayChannels<HiddenState<B>>>,
        mut value_tree: ValueTreeRelay<B>,
        on_output: &(dyn Fn(HiddenState<B>) + Sync),
    ) -> Result<(), JobError> {
        // The next group waits for this group's output, so encoding is put off while the witnesses fit.
        // Devices that share a group wait for each other's parts, and cannot do that.
        let may_defer = self.prover.devices.len() == 1;
        let mut encoded = 0;
        for (index, (previous, next)) in states.into_iter().enumerate() {
            let Ok(state) = previous.recv() else {
                break;
            };
            if encoded == index {
                self.make_room(index, input);
            } else if let Some(needs) = self.needs(index, input) {
                self.restrict_weights(&needs);
            } else {
                self.fit_host_memory();
            }
            self.compute_witness(index, input, state, TreeSource::Shared, &next, on_output)?;
            let ends_group = self.ends_group(index);
            // No witness may be evicted before it is encoded.
            if may_defer
                && !ends_group
                && self.cached_bytes() <= self.cache_budget()
                && self
                    .needs(index + 1, input)
                    .is_none_or(|needs| self.has_room(&needs))
            {
                self.claim_witnesses();
                continue;
            }
            let are_all_waiting = may_defer && ends_group && encoded == 0;
            let is_tree_built = are_all_waiting && self.encode_all(&value_tree);
            for waiting in encoded..=index {
                if !is_tree_built && !self.encode(waiting, &mut value_tree) {
                    return Ok(());
                }
                (self.prover.progress)(self.spans[waiting].span.len());
            }
            encoded = index + 1;
            self.evict_to_budget(index);
        }
        Ok(())
    }

    fn ends_group(&self, index: usize) -> bool {
        self.spans[index].span.end == self.prover.group.segments().end
    }

    /// Adds the witness at `index` to the tree. Returns `false` if another device has failed.
    pub(crate) fn encode(&mut self, index: usize, tree: &mut ValueTreeRelay<B>) -> bool {
        let Some(CachedSegment::Ready(committed)) = &self.spans[index].cached else {
            return true;
        };
        let add_parts = || tree.add::<S>(self.backend, committed.committed_values());
        self.phases.time("commit", add_parts)
    }

    /// Passes all witnesses to [`ValueTreeRelay::add_all`], and returns whether it built the tree.
    fn encode_all(&mut self, tree: &ValueTreeRelay<B>) -> bool {
        let rows = self.spans.iter().map(|assigned| match &assigned.cached {
            Some(CachedSegment::Ready(committed)) => Some(committed.rows()),
            _ => None,
        });
        let code = code_shape(&self.prover.registration.descriptor);
        rows.collect::<Option<Vec<_>>>().is_some_and(|rows| {
            self.phases
                .time("commit", || tree.add_all::<S>(self.backend, &rows, code))
        })
    }

    /// Computes and caches the witness of the span at `index`. Its output goes to `next`, or to
    /// `on_output` if it ends the group.
    pub(crate) fn compute_witness(
        &mut self,
        index: usize,
        input: &PublicInput,
        state: HiddenState<B>,
        tree_source: TreeSource<B>,
        next: &Sender<HiddenState<B>>,
        on_output: &dyn Fn(HiddenState<B>),
    ) -> Result<(), JobError> {
        let ends_group = self.ends_group(index);
        let hand_on = |values, on_device: Option<_>| {
            let on_device = on_device.map(Arc::new);
            let output = HiddenState { values, on_device };
            if ends_group {
                on_output(output);
            } else {
                // The receiver is gone only if its device has failed, and that device reports why.
                let _ = next.send(output);
            }
        };
        let next_span = self
            .next_span(index + 1)
            .or_else(|| self.next_group_span(true));
        let all_bytes = self.spans.len() * self.spans[index].witness_bytes;
        let may_be_evicted = all_bytes > self.cache_budget();
        let is_held = self.may_hold_output() && !ends_group && self.prover.devices.len() == 1;
        let descriptor = &self.prover.registration.descriptor;
        let assigned = &mut self.spans[index];
        assigned.input_state = StoredState::Whole(state.values);
        assigned.input_bytes = size_of::<i32>() * state_len(descriptor, input, assigned.span.start);
        assigned.retaining_backend = self.backend.retaining().filter(|_| may_be_evicted);
        assigned.backend_with_input = state
            .on_device
            .and_then(|state| assigned.backend(self.backend).receiving(&state));
        let mut memo = WitnessMemo::default();
        let backend = assigned.backend(self.backend);
        let holding = backend.holding_output().filter(|_| is_held);
        let backend = holding.as_ref().unwrap_or(backend);
        let model = self.model;
        let job_input = self.prover.job_input(input);
        let run_commit = || {
            job::commit_with_tree(
                backend,
                model,
                job_input,
                assigned.span.clone(),
                &assigned.input_state.values(),
                tree_source,
                &mut memo,
                hand_on,
            )
        };
        let committed = self.phases.time("commit", || {
            model.preparing(
                self.backend,
                job_input.text(),
                &assigned.span,
                next_span,
                run_commit,
            )
        })?;
        assigned.memo = memo;
        assigned.witness_bytes = committed.bytes_without_codewords();
        assigned.cached = Some(CachedSegment::Ready(committed));
        if self.layout.passes() > 1 {
            // Every pass has the whole text's state, which would displace witnesses and trees.
            assigned.backend_with_input = None;
            if let [.., earlier, newest] = &mut self.spans[..=index] {
                newest.input_state.share_with(&earlier.input_state);
            }
        }
        self.claim_working_memory();
        Ok(())
    }

    pub(super) fn cached_bytes(&self) -> usize {
        self.spans.iter().map(AssignedSpan::bytes).sum()
    }

    /// Returns the memory that this group's witnesses may take. One that does not fit is recomputed
    /// from its input, so the memory that a proof needs grows with a span, not with the model.
    fn cache_budget(&self) -> usize {
        match self.backend.own_memory() {
            Some(device_bytes) => self.prover.witness_limit(self.device_budget(device_bytes)),
            None => self
                .prover
                .witness_limit(usize::MAX)
                .min(self.host_budget()),
        }
    }

    /// Returns what remains of a device's memory after the weights and one span's working memory.
    fn device_budget(&self, device_bytes: usize) -> usize {
        let base_budget = device_bytes / DEVICE_MEMORY_DIVISOR;
        let descriptor = &self.prover.registration.descriptor;
        let segments = self.spans.iter().flat_map(|assigned| assigned.span.clone());
        let shapes = segments
            .flat_map(|segment| segment_shapes(descriptor, self.layout.registered(segment)));
        let largest_witness = self
            .spans
            .iter()
            .map(|assigned| assigned.witness_bytes)
            .max()
            .unwrap_or(0);
        let weight_bytes: usize = shapes
            .map(|(_, inputs, outputs)| inputs * outputs * descriptor.weight_digits())
            .sum();
        device_bytes
            .saturating_sub(
                weight_bytes.min(base_budget)
                    + (WORKING_MEMORY_FACTOR * largest_witness).max(base_budget),
            )
            .max(base_budget)
    }

    /// Frees memory until the cache fits its budget, after the segment at index `newest` was added.
    ///
    /// It first drops codewords, which take most of the memory and are quick to re-encode, then
    /// compacts witnesses, and then evicts that segment first. A device with dedicated memory evicts
    /// all witnesses before what is retained of them, and that before any Merkle tree.
    pub(crate) fn evict_to_budget(&mut self, newest: usize) {
        self.spill_products(newest);
        self.shrink_to(self.cache_budget(), newest);
        self.claim_witnesses();
    }

    fn shrink_to(&mut self, budget: usize, newest: usize) {
        let mut bytes = self.cached_bytes();
        for compact in [false, true] {
            for assigned in &mut self.spans {
                if bytes <= budget {
                    return;
                }
                let Some(cached) = assigned.cached.take() else {
                    continue;
                };
                bytes -= cached.bytes();
                let shrunk = if compact {
                    cached.compacted(self.backend)
                } else {
                    cached.without_codewords()
                };
                bytes += shrunk.bytes();
                assigned.cached = Some(shrunk);
            }
        }
        let steps: &[fn(&mut AssignedSpan<B>)] = match self.backend.own_memory() {
            None => &[|assigned| assigned.cached = None, AssignedSpan::evict_memo],
            Some(_) => &[
                AssignedSpan::evict_witness,
                AssignedSpan::evict_retained,
                AssignedSpan::evict_tree,
            ],
        };
        for evict in steps {
            for index in [newest].into_iter().chain((0..self.spans.len()).rev()) {
                if bytes <= budget {
                    return;
                }
                bytes -= self.spans[index].bytes();
                evict(&mut self.spans[index]);
                bytes += self.spans[index].bytes();
            }
        }
    }

    /// Returns the order in which this device proves its spans, if that order is free.
    ///
    /// Folded rows are long and pile up. The head needs the most working memory, so it goes first.
    /// A GPU makes room for it instead.
    pub(crate) fn head_first(&mut self) -> Vec<usize> {
        let has_head = self
            .spans
            .last()
            .is_some_and(|last| last.span.end == self.layout.count());
        self.moved_spans = usize::from(has_head && self.available_bytes().is_none());
        let mut order: Vec<usize> = (0..self.spans.len()).collect();
        order.rotate_right(self.moved_spans);
        order
    }

    /// Proves each of this device's spans, and reduces its claims for the group's opening.
    /// `value_root` is the root of the group's values, to which the claims refer.
    ///
    /// Every fork starts from the seed, so no span waits for another. No span is verified here,
    /// because the receiver of the group's piece verifies all of it.
    pub(crate) fn reduce(
        &mut self,
        statement: &LazyStatement,
        seed: &Seed,
        value_root: Digest,
    ) -> Result<Vec<ReducedSpan<B>>, JobError> {
        let backend = self.backend;
        let model = self.model;
        let input = &statement.input;
        let prove = |backend: &B, segment, committed: &mut Committed<B>, phases: &mut Phases| {
            committed.set_tree_root(value_root);
            let seeds = ForkSeeds::new(*seed);
            phases.time("prove", || {
                job::prove_forked(backend, model, statement, seeds, segment, committed)
            })
        };
        if let Some(flight) = self.plan_flight() {
            let job_input = self.prover.job_input(input);
            let settings = self.settings;
            let progress = self.prover.progress;
            let reduced = self.run_in_flight(flight, |backend, assigned, phases| {
                let segment = assigned.span.start;
                let prove = |committed: &mut Committed<B>, phases: &mut Phases| {
                    prove(backend, segment, committed, phases)
                };
                let span = assigned.reduce(backend, model, job_input, settings, phases, prove)?;
                progress(assigned.span.len());
                Ok(span)
            })?;
            self.evict_to_budget(self.spans.len() - 1);
            return Ok(reduced);
        }
        let order = self.head_first();
        let mut reduced = Vec::new();
        for (step, &index) in order.iter().enumerate() {
            let next = order.get(step + 1).copied();
            self.make_room(index, input);
            let segment = self.spans[index].span.start;
            reduced.push(self.reduce_span(index, next, input, |committed, phases| {
                prove(backend, segment, committed, phases)
            })?);
        }
        reduced.rotate_left(self.moved_spans);
        Ok(reduced)
    }

    /// Runs [`AssignedSpan::reduce`] for the span at `index`, and meanwhile prepares the span at `next`.
    pub(crate) fn reduce_span(
        &mut self,
        index: usize,
        next: Option<usize>,
        input: &PublicInput,
        prove: impl FnOnce(&mut Committed<B>, &mut Phases) -> Result<(SegmentClaims, Fork<S>), JobError>,
    ) -> Result<ReducedSpan<B>, JobError> {
        let backend = self.backend;
        let model = self.model;
        let settings = self.settings;
        let job_input = self.prover.job_input(input);
        let next_span = next.and_then(|next| self.next_span(next));
        let assigned = &mut self.spans[index];
        let span = assigned.span.clone();
        let phases = &mut self.phases;
        let reduce = || assigned.reduce(backend, model, job_input, settings, phases, prove);
        let reduced = model.preparing(backend, job_input.text(), &span, next_span, reduce)?;
        // The folded rows take the place of the tiles, which are quick to lay out again for the
        // queries. Those begin with the last span, which therefore retains its tiles.
        if settings.evicts_tiles && backend.own_memory().is_none() && next.is_some() {
            model.evict_span(job::registered_span(self.layout, &span));
        }
        self.evict_to_budget(index);
        (self.prover.progress)(span.len());
        Ok(reduced)
    }

    /// Returns the queried symbols of this device's spans; `open_group` adds the Merkle paths. It starts
    /// with the last span proved, because the most recently loaded data may still be cached.
    pub(crate) fn answer(
        &mut self,
        input: &PublicInput,
        positions: &QueryPositions,
    ) -> Result<Vec<Vec<TreeOpening<M31>>>, JobError> {
        let backend = self.backend;
        let model = self.model;
        let job_input = self.prover.job_input(input);
        let cached = model.cached_symbols(backend, self.prover.group.index(), positions);
        let settings = self.settings;
        let answer = |backend: &B, assigned: &mut AssignedSpan<B>, phases: &mut Phases| {
            assigned.memo.mark_proved();
            let committed =
                assigned.take_or_recompute(backend, model, job_input, settings, phases)?;
            let codewords = assigned.weight_codewords.as_ref();
            let mut symbols = job::answer_at(
                backend,
                model,
                &committed,
                codewords,
                cached.as_ref(),
                positions,
            )?;
            let registered = &model.registered;
            let states = assigned.link_oracles(backend, &registered.descriptor, job_input);
            let states: Vec<_> = states.iter().map(|it| it as &dyn Oracle<B>).collect();
            let params = registered.opening();
            symbols.extend(answer_oracles(backend, &params, &states, positions.wide()));
            Ok::<_, JobError>(symbols)
        };
        if let Some(flight) = self.plan_flight() {
            return self.run_in_flight(flight, answer);
        }
        let mut trees = Vec::new();
        let mut order: Vec<usize> = (0..self.spans.len()).rev().collect();
        order.rotate_left(self.moved_spans);
        for (step, &index) in order.iter().enumerate() {
            if self.spans[index].cached.is_none() {
                self.make_room(index, input);
            } else {
                self.fit_host_memory();
            }
            let next_span = match order.get(step + 1).copied() {
                Some(next) => self
                    .next_span(next)
                    .filter(|_| self.spans[next].needs_weights_to_answer()),
                None => self.next_group_span(false),
            };
            let assigned = &mut self.spans[index];
            let span = assigned.span.clone();
            let run = || answer(backend, assigned, &mut self.phases);
            trees.push(model.preparing(backend, job_input.text(), &span, next_span, run)?);
            // The next span's tiles can then take the same memory.
            if self.settings.evicts_tiles
                && backend.own_memory().is_none()
                && self.layout.first_pass(span.start) == span.start
            {
                model.evict_span(job::registered_span(self.layout, &span));
            }
        }
        // This undoes the order of the visits, because the opening lists the spans from first to
        // last.
        trees.rotate_right(self.moved_spans);
        trees.reverse();
        Ok(trees)
    }
}

impl<B: Backend> AssignedSpan<B> {
    /// Returns the span's input hidden state, if the span starts at this segment.
    pub(crate) fn state_before(&self, segment: usize) -> Option<Cow<'_, [i32]>> {
        (self.span.start == segment).then(|| self.input_state.values())
    }

    /// Proves the span's claims with `prove`, and reduces them to one folded row for each oracle.
    fn reduce<S: HashSuite>(
        &mut self,
        backend: &B,
        model: &LoadedModel<S, B>,
        input: JobInput<'_>,
        settings: PipelineSettings,
        phases: &mut Phases,
        prove: impl FnOnce(&mut Committed<B>, &mut Phases) -> Result<(SegmentClaims, Fork<S>), JobError>,
    ) -> Result<ReducedSpan<B>, JobError> {
        let mut committed = self.take_or_recompute(backend, model, input, settings, phases)?;
        let (claims, mut fork) = prove(&mut committed, phases)?;
        let histogram;
        (histogram, self.histogram) = fork.histogram.take().unzip();
        let run_reduce = || {
            let states = self.link_oracles(backend, &model.registered.descriptor, input);
            job::reduce_in_fork(backend, model, &committed, &states, fork)
        };
        let Reduction {
            rows,
            closing,
            segment,
            words,
        } = phases.time("open", run_reduce)?;
        self.weight_codewords = words;
        committed.drop_columns();
        self.cached = Some(CachedSegment::Ready(committed));
        Ok(ReducedSpan {
            claims,
            histogram,
            rows,
            closing,
            folded: segment,
        })
    }

    /// Returns the rows of the oracles that only a link has: its states, and then any histogram.
    fn link_oracles(
        &self,
        backend: &B,
        descriptor: &Descriptor,
        input: JobInput<'_>,
    ) -> Vec<CommittedValues<B>> {
        let mut oracles = load_oracles(backend, descriptor, input.link, &self.states);
        oracles.extend(self.histogram.as_ref().map(|it| it.load(backend)));
        oracles
    }

    /// Returns the handle to the device's `backend` that computes this span's witness.
    fn backend<'a>(&'a self, backend: &'a B) -> &'a B {
        (self.backend_with_input.as_ref())
            .or(self.retaining_backend.as_ref())
            .unwrap_or(backend)
    }

    pub(crate) fn bytes(&self) -> usize {
        usize::from(self.backend_with_input.is_some()) * self.input_bytes
            + self.memo.bytes()
            + self.histogram.as_ref().map_or(0, CommittedHistogram::bytes)
            + self.retaining_backend.as_ref().map_or(0, B::retained_bytes)
            + self.cached.as_ref().map_or(0, CachedSegment::bytes)
            + self.tree.as_ref().map_or(0, CommittedTree::bytes)
    }

    /// Returns `true` if answering the queries recomputes anything from the weights.
    fn needs_weights_to_answer(&self) -> bool {
        let file = self.weight_codewords.as_ref();
        let has_codewords = file.is_some_and(|file| file.leaves(&[]).is_some());
        self.cached.is_none() || !has_codewords
    }

    pub(crate) fn evict_witness(&mut self) {
        if let Some(cached) = self.cached.take() {
            self.tree = Some(cached.into_tree());
            self.claim.resize(self.claim.bytes().min(self.bytes()));
        }
    }

    /// Enters the span's present size in the account of host memory.
    pub(super) fn claim(&mut self) {
        self.claim.resize(self.bytes());
    }

    pub(super) fn evict_memo(&mut self) {
        self.memo.evict();
        self.claim.resize(self.claim.bytes().min(self.bytes()));
    }

    fn evict_retained(&mut self) {
        self.evict_memo();
        if self.retaining_backend.take().is_some() {
            self.evict_input();
        }
    }

    fn evict_tree(&mut self) {
        self.tree = None;
        self.evict_input();
    }

    /// Frees the device's copy of the input state. It is downloaded first if the host has none.
    fn evict_input(&mut self) {
        if let Some(backend) = self.backend_with_input.take()
            && matches!(&self.input_state, StoredState::Whole(values) if values.is_empty())
            && let Some(values) = backend.received_state()
        {
            self.input_state = StoredState::Whole(Arc::new(values));
        }
    }

    /// Takes the segment's committed witness from the cache, or recomputes it if it was evicted.
    pub(crate) fn take_or_recompute<S: HashSuite>(
        &mut self,
        backend: &B,
        model: &LoadedModel<S, B>,
        input: JobInput<'_>,
        settings: PipelineSettings,
        phases: &mut Phases,
    ) -> Result<Committed<B>, JobError> {
        if let Some(cached) = self.cached.take() {
            return cached.restore(backend);
        }
        let tree_source = match self.tree.take() {
            Some(tree) => TreeSource::Existing(tree),
            None => settings
                .own_tree
                .map_or(TreeSource::Shared, TreeSource::Own),
        };
        let mut memo = std::mem::take(&mut self.memo);
        let backend = self.backend(backend);
        // Nothing reads the output again.
        let is_int16 = model.registered.descriptor.int16().is_some();
        let holding = (backend.holding_output()).filter(|_| is_int16 && settings.plans_memory);
        let backend = holding.as_ref().unwrap_or(backend);
        let committed = phases.time(RECOMMIT_PHASE, || {
            job::commit_with_tree(
                backend,
                model,
                input,
                self.span.clone(),
                &self.input_state.values(),
                tree_source,
                &mut memo,
                |_, _| (),
            )
        });
        self.memo = memo;
        committed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_device_stops_the_devices_waiting_for_it() {
        let run = |failing_segment: usize, panics: bool| {
            let work = |device: &mut usize, channels: Vec<RelayChannels<u32>>| {
                let mut received = Vec::new();
                for (i, (previous, next)) in channels.into_iter().enumerate() {
                    let segment = 3 * i + *device;
                    if segment == failing_segment && panics {
                        resume_unwind(Box::new(segment));
                    }
                    if segment == failing_segment {
                        return Err(JobError::HiddenValue(7));
                    }
                    let Ok(number) = (if segment == 0 { Ok(0) } else { previous.recv() }) else {
                        break;
                    };
                    let _ = next.send(number + 1);
                    received.push(number);
                }
                Ok(received)
            };
            run_in_parallel(&mut [0, 1, 2], relay_channels(3, 8), work).map(interleave)
        };
        assert_eq!(run(8, false).unwrap(), [0, 1, 2, 3, 4, 5, 6, 7]);
        for failing_segment in 0..8 {
            assert!(
                matches!(run(failing_segment, false), Err(JobError::HiddenValue(7))),
                "{failing_segment}"
            );
            let panic = std::panic::catch_unwind(|| run(failing_segment, true))
                .expect_err("the panic must reach the calling thread");
            assert_eq!(panic.downcast_ref::<usize>(), Some(&failing_segment));
        }
    }
}
