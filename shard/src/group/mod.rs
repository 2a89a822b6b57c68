//! Commits and proves one layer group. One process and the nodes of a cluster run the same steps:
//!
//! 1. [`GroupProver::commit`], for every group;
//! 2. [`ProofSeed::draw`], once all roots are known;
//! 3. [`GroupProver::prove`], for every group;
//! 4. [`assemble`](obelysk_protocol::verifier::parsed::assemble).
//!
//! Hidden weights take the same steps, with a [`Masking`]. So does a registration of an earlier
//! format, as a single group, but each step hands it to the module `ungrouped` at once.

pub(crate) mod device_memory;
mod handover;
pub(crate) mod histogram;
mod host_memory;
mod in_flight;
pub(crate) mod masking;
pub(crate) mod opening;
mod phases;
pub(crate) mod pipeline;
mod seed;
pub(crate) mod settings;
pub(crate) mod state;
mod stored_state;
pub(crate) mod value_tree;

pub use device_memory::weight_cache_bytes;
pub(crate) use masking::MaskedSteps;
pub use masking::Masking;
pub use phases::Phases;
pub(crate) use pipeline::{RelayChannels, interleave, relay_channels, run_in_parallel};
pub use seed::ProofSeed;

use crate::job::{Backend, DeviceState, JobError, JobInput, LinkRun, LoadedModel};
use crate::prover::group_tree::GroupTree;
use crate::{hidden_state, ungrouped};
use masking::MaskedSpan;
use obelysk_model::machine::CacheMemory;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::continued::layers_with_state;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::continued::{StateOracle, StateTree};
use obelysk_protocol::verifier::groups::{Group, GroupProof};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::Registered;
use pipeline::{AssignedSpan, Pipeline, create_pipelines};
use std::sync::Arc;
use std::sync::mpsc::channel;
use value_tree::ValueTreeRelay;

/// A device that proves segments: a backend and the model loaded for it.
pub struct ProverDevice<'a, S: HashSuite, B: Backend> {
    /// The backend that runs the kernels.
    pub backend: &'a B,
    /// The model, with its weights loaded for this backend.
    pub model: &'a LoadedModel<S, B>,
}

/// The hidden state between two segments. It is empty before the embedding and after the head.
pub struct HiddenState<B: Backend> {
    values: Arc<Vec<i32>>,
    /// The copy on the backend that computed it, which another GPU can fetch directly.
    on_device: Option<Arc<DeviceState<B>>>,
}

impl<B: Backend> HiddenState<B> {
    /// Wraps a state in host memory.
    #[must_use]
    pub fn new(values: Vec<i32>) -> Self {
        Self {
            values: Arc::new(values),
            on_device: None,
        }
    }

    /// Returns the values, laid out as [`crate::hidden_state`] describes.
    #[must_use]
    pub fn values(&self) -> &[i32] {
        &self.values
    }
}

/// The two trees that a group's opening reads.
pub(crate) struct GroupTrees {
    pub weights: GroupTree,
    pub values: GroupTree,
}

/// The trees of a committed group. Their kind decides how it is proved.
pub(crate) enum SharedTrees {
    Group(GroupTrees),
    Earlier(ungrouped::group::EarlierTrees),
}

/// A group between its two steps. It can recompute any witness that it does not hold.
pub struct CommittedGroup<B: Backend> {
    /// The spans of each device.
    assigned: Vec<Vec<AssignedSpan<B>>>,
    /// The spans instead, if the weights are hidden.
    masked: Vec<MaskedSpan<B>>,
    roots: Vec<Digest>,
    trees: SharedTrees,
    output: Option<Vec<i64>>,
    phases: Phases,
    work_bytes: usize,
}

impl<B: Backend> CommittedGroup<B> {
    /// Creates a group without its spans.
    fn new(trees: SharedTrees, phases: Phases) -> Self {
        let roots = match &trees {
            SharedTrees::Group(trees) => vec![trees.values.root()],
            SharedTrees::Earlier(trees) => trees.value_roots(),
        };
        Self {
            assigned: Vec::new(),
            masked: Vec::new(),
            roots,
            trees,
            output: None,
            phases,
            work_bytes: 0,
        }
    }

    /// Returns the root of the group's values. A model without layer groups may have several.
    #[must_use]
    pub fn roots(&self) -> &[Digest] {
        &self.roots
    }

    /// Returns the statement's output if this group computes it: the pooled sums of an encoder.
    #[must_use]
    pub fn output(&self) -> Option<&[i64]> {
        self.output.as_deref()
    }

    /// Returns the bytes of cached witnesses on the device that holds the most.
    #[must_use]
    pub fn witness_bytes(&self) -> usize {
        let devices = self.assigned.iter();
        devices
            .map(|spans| spans.iter().map(AssignedSpan::bytes).sum())
            .max()
            .unwrap_or_else(|| self.masked.iter().map(MaskedSpan::bytes).sum())
    }

    /// Frees all witnesses. The trees and each span's input remain.
    pub fn evict_witnesses(&mut self) {
        self.masked.iter_mut().for_each(MaskedSpan::evict_witness);
        for span in self.assigned.iter_mut().flatten() {
            span.evict_witness();
            span.evict_memo();
        }
    }
}

/// Runs the steps of one group. Several devices take its spans in turn; the first runs on the
/// calling thread. Memory grows with the largest span and the witness cache, not with the group.
pub struct GroupProver<'a, S: HashSuite, B: Backend> {
    /// Empty with a masking, which has its own device.
    pub(crate) devices: &'a [ProverDevice<'a, S, B>],
    masking: Option<&'a dyn MaskedSteps<S, B>>,
    pub(crate) registration: &'a Registered,
    pub(crate) group: &'a Group,
    /// The rest of the input, in a link of a continued proof.
    pub(crate) link: Option<&'a LinkRun>,
    next_group: Option<&'a Group>,
    cache_bytes: Option<usize>,
    reserved_bytes: usize,
    memory: CacheMemory,
    pub(crate) progress: &'a (dyn Fn(usize) + Sync),
}

impl<'a, S: HashSuite, B: Backend> GroupProver<'a, S, B> {
    /// Creates the prover. Both steps of a group must use the same devices.
    ///
    /// # Errors
    /// [`JobError::Place`] if there is no device.
    pub fn new(devices: &'a [ProverDevice<'a, S, B>], group: &'a Group) -> Result<Self, JobError> {
        let model = devices.first().ok_or(JobError::Place)?.model;
        Ok(Self::from_parts(devices, None, &model.registered, group))
    }

    /// Creates the prover for hidden weights. The masking needs the keys of the group's segments.
    /// [`Self::prove`] then verifies its result, and withholds an invalid one.
    #[must_use]
    pub fn masked(masking: &'a Masking<'a, B>, group: &'a Group) -> Self {
        Self::from_parts(&[], Some(masking), masking.registered, group)
    }

    /// Creates the prover from either devices or a masking.
    pub(crate) fn from_parts(
        devices: &'a [ProverDevice<'a, S, B>],
        masking: Option<&'a dyn MaskedSteps<S, B>>,
        registration: &'a Registered,
        group: &'a Group,
    ) -> Self {
        Self {
            devices,
            masking,
            registration,
            group,
            link: None,
            next_group: None,
            cache_bytes: None,
            reserved_bytes: 0,
            memory: CacheMemory::of_process(),
            progress: &|_| (),
        }
    }

    /// Makes the group part of a link of a continued proof, whose own rows are the steps' input.
    #[must_use]
    pub fn with_link(self, link: Option<&'a LinkRun>) -> Self {
        Self { link, ..self }
    }

    pub(crate) const fn job_input<'b>(&self, input: &'b PublicInput) -> JobInput<'b>
    where
        'a: 'b,
    {
        JobInput {
            input,
            link: self.link,
        }
    }

    /// Returns the model of a prover without a masking.
    pub(crate) fn model(&self) -> &'a LoadedModel<S, B> {
        self.devices[0].model
    }

    /// Sets the size of each device's witness cache, which otherwise follows from its memory. A CPU
    /// takes less while memory is short.
    #[must_use]
    pub fn with_cache_bytes(self, bytes: usize) -> Self {
        Self {
            cache_bytes: Some(bytes),
            ..self
        }
    }

    /// Leaves this much of each device's witness cache to other groups.
    #[must_use]
    pub fn with_reserved_bytes(self, reserved_bytes: usize) -> Self {
        Self {
            reserved_bytes,
            ..self
        }
    }

    /// Returns the part of a device's witness cache that other groups leave.
    fn witness_limit(&self, default_bytes: usize) -> usize {
        (self.cache_bytes.unwrap_or(default_bytes)).saturating_sub(self.reserved_bytes)
    }

    /// Calls `progress` after each span, with the number of its segments.
    #[must_use]
    pub fn with_progress(self, progress: &'a (dyn Fn(usize) + Sync)) -> Self {
        Self { progress, ..self }
    }

    /// Computes the group's witnesses and commits to them. `on_output` receives the state for the
    /// next group as soon as it is known.
    ///
    /// # Errors
    /// [`JobError`] if the input or the state is invalid for the model, the model does not generate
    /// the claimed tokens, or its weights cannot be loaded.
    pub fn commit(
        &self,
        input: &PublicInput,
        input_state: HiddenState<B>,
        on_output: &(dyn Fn(HiddenState<B>) + Sync),
    ) -> Result<CommittedGroup<B>, JobError> {
        if let Some(masking) = self.masking {
            return masking.commit(self, input, input_state.values(), on_output);
        }
        let spans = self.group.spans();
        let devices = self.devices.len();
        let mut states = relay_channels(devices, spans.len());
        let (to_first, first) = channel();
        let _ = to_first.send(input_state);
        states[0][0].0 = first;
        let assigned = pipeline::assign(spans, devices, &self.memory);
        let mut pipelines = create_pipelines(self, input, assigned);

        let (trees, phases) = match self.registration.ungrouped() {
            None => self.prebuilding(input, || {
                self.commit_spans(&mut pipelines, input, states, on_output)
            })?,
            Some(format) => {
                ungrouped::group::commit(format, self, &mut pipelines, input, states, on_output)?
            }
        };

        let work_bytes = pipelines.iter().map(|pipeline| pipeline.work.bytes()).sum();
        let assigned: Vec<_> = pipelines
            .into_iter()
            .map(|pipeline| pipeline.spans)
            .collect();
        let descriptor = &self.registration.descriptor;
        let head = self.registration.segments(input).count() - 1;
        // The output of an int16 decoder is its token lists, which the caller supplies.
        let output = (assigned.iter().flatten())
            .filter(|_| descriptor.int16().is_none())
            .find_map(|span| span.state_before(head))
            .map(|state| hidden_state::output(descriptor, input, &state));
        Ok(CommittedGroup {
            assigned,
            output,
            work_bytes,
            ..CommittedGroup::new(trees, phases)
        })
    }

    /// Runs the spans on their devices, and builds one tree over the values of all of them.
    fn commit_spans(
        &self,
        pipelines: &mut [Pipeline<'_, S, B>],
        input: &PublicInput,
        states: Vec<Vec<RelayChannels<HiddenState<B>>>>,
        on_output: &(dyn Fn(HiddenState<B>) + Sync),
    ) -> Result<(SharedTrees, Phases), JobError> {
        // A missing file is reported before any work is done.
        let weights = self.model().group_tree(self.group.index())?;
        let log_n = self.registration.opening().log_n();
        let (relays, filled) =
            ValueTreeRelay::for_devices(log_n, self.group.spans().len(), self.devices.len());
        let args = states.into_iter().zip(relays).collect();
        run_in_parallel(pipelines, args, |pipeline, (states, relay)| {
            pipeline.commit(input, states, relay, on_output)
        })?;

        let mut phases = Phases::default();
        phases.merge_slowest(pipelines.iter().map(|pipeline| &pipeline.phases));
        let builder = filled.try_recv().expect("no device has failed");
        let values = phases.time("commit", || {
            builder.finish_resident::<S>(self.last_backend())
        });
        phases.time("commit", || self.commit_state());
        Ok((SharedTrees::Group(GroupTrees { weights, values }), phases))
    }

    /// In a link, builds the tree of the keys and values that the group's witnesses have left.
    fn commit_state(&self) {
        let descriptor = &self.registration.descriptor;
        let Some((link, model)) = self.link.zip(descriptor.int16()) else {
            return;
        };
        let layers = layers_with_state(model, self.group.registered()).into_iter();
        let layers: Vec<_> = layers.map(|it| link.layer(StateTree::Own, it)).collect();
        if let Some(tree) = state::commit_layers::<S, B>(self.last_backend(), descriptor, &layers) {
            link.set_tree(self.group.index(), tree);
        }
    }

    /// Returns the backend of the last span, which finishes the tree of values.
    pub(crate) fn last_backend(&self) -> &'a B {
        self.devices[(self.group.spans().len() - 1) % self.devices.len()].backend
    }

    /// Proves and opens a committed group. The times include those of its commitment.
    ///
    /// # Errors
    /// [`JobError`] if the weights cannot be loaded or are not the registered ones.
    pub fn prove(
        &self,
        statement: &LazyStatement,
        seed: &ProofSeed<S>,
        committed: CommittedGroup<B>,
    ) -> Result<(GroupProof, Phases), JobError> {
        if let Some(masking) = self.masking {
            return masking.prove(self, statement, seed, committed);
        }
        let CommittedGroup {
            mut assigned,
            trees,
            mut phases,
            ..
        } = committed;
        if assigned.len() != self.devices.len() {
            return Err(JobError::Place);
        }
        for assigned in assigned.iter_mut().flatten() {
            let span = assigned.span.clone();
            assigned.states = StateOracle::of_span(self.registration, statement, span);
        }
        let pipelines = &mut create_pipelines(self, &statement.input, assigned);
        let mut proving = Phases::default();
        // By default every span starts from the seed, so all devices work at once. Mode 0 chains
        // the spans instead.
        let proof = match &trees {
            SharedTrees::Group(trees) if statement.mode != Mode::Sequential => {
                let seed = seed.seed();
                let no_args = vec![(); pipelines.len()];
                let reduced = run_in_parallel(pipelines, no_args, |pipeline, ()| {
                    pipeline.reduce(statement, seed, trees.values.root())
                })?;
                self.open(
                    pipelines,
                    &statement.input,
                    seed,
                    trees,
                    reduced,
                    &mut proving,
                )?
            }
            _ => ungrouped::group::prove(self, pipelines, statement, seed, &trees, &mut proving)?,
        };
        proving.merge_slowest(pipelines.iter().map(|pipeline| &pipeline.phases));
        phases.extend(&proving);
        Ok((proof, phases))
    }
}
