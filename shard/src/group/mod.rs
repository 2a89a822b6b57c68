//! Commits and proves one layer group. One process and the nodes of a cluster run the same steps:
//!
//! 1. [`GroupProver::commit`], for every group;
//! 2. [`ProofSeed::draw`], once all roots are known;
//! 3. [`GroupProver::prove`], for every group;
//! 4. [`assemble`](obelysk_protocol::verifier::groups::assemble).
//!
//! A registration of an earlier format is one group. Hidden weights take the same steps, with a
//! [`Masking`].

mod device_memory;
mod handover;
mod masking;
mod phases;
mod pipeline;
mod seed;
mod stored_state;
pub(crate) mod value_tree;

pub use device_memory::weight_cache_bytes;
pub(crate) use masking::MaskedSteps;
pub use masking::Masking;
pub use phases::Phases;
pub(crate) use pipeline::{
    SegmentChannels, in_segment_order, run_in_parallel, segment_channels, witness_cache_bytes,
};
pub use seed::ProofSeed;

use crate::hidden_state;
use crate::job::{self, Backend, DeviceState, JobError, LoadedModel, SegmentClaims};
use crate::prover::aggregate::{Segment, open_all, open_all_joint, open_group};
use crate::prover::group_tree::{GroupTree, QueryPositions};
use crate::prover::joint_tree::JointTree;
use masking::MaskedSpan;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Digest, HashSuite, Transcript};
use obelysk_protocol::verifier::aggregate::{LazyStatement, absorb_closing};
use obelysk_protocol::verifier::groups::{Group, GroupProof};
use obelysk_protocol::verifier::joint::{GroupOracles, TreeLayout};
use obelysk_protocol::verifier::opening::{CombinedProof, OpeningProof};
use obelysk_protocol::verifier::proof::SegmentProof;
use pipeline::{AssignedSegment, Pipeline, create_pipelines};
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Instant;
use value_tree::{ValueTreeBuilder, ValueTreeRelay};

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

/// The trees that a group's opening reads, other than those of single segments.
enum SharedTrees {
    Group {
        weights: GroupTree,
        values: GroupTree,
    },
    Joint {
        weights: JointTree,
        values: JointTree,
    },
    None,
}

impl SharedTrees {
    /// Completes the tree of values, in the form that the tree of weights has.
    fn finish<S: HashSuite, B: Backend>(
        backend: &B,
        values: Option<ValueTreeBuilder<B>>,
        group_weights: Option<GroupTree>,
        all_weights: Option<JointTree>,
    ) -> Self {
        match (values, group_weights, all_weights) {
            (Some(builder), Some(weights), _) => Self::Group {
                weights,
                values: builder.finish_group::<S>(backend),
            },
            (Some(builder), _, Some(weights)) => Self::Joint {
                weights,
                values: builder.finish::<S>(backend),
            },
            _ => Self::None,
        }
    }

    fn value_root(&self) -> Option<Digest> {
        match self {
            Self::Group { values, .. } => Some(values.root()),
            Self::Joint { values, .. } => Some(values.root()),
            Self::None => None,
        }
    }
}

/// A group between its two steps. It can recompute any witness that it does not hold.
pub struct CommittedGroup<B: Backend> {
    /// The spans of each device.
    assigned: Vec<Vec<AssignedSegment<B>>>,
    /// The spans instead, if the weights are hidden.
    masked: Vec<MaskedSpan<B>>,
    roots: Vec<Digest>,
    trees: SharedTrees,
    output: Option<Vec<i64>>,
    phases: Phases,
}

impl<B: Backend> CommittedGroup<B> {
    /// Returns the root of the group's values. With separate trees, each segment has one.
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
            .map(|spans| spans.iter().map(AssignedSegment::bytes).sum())
            .max()
            .unwrap_or_else(|| self.masked.iter().map(MaskedSpan::bytes).sum())
    }

    /// Frees all witnesses. The trees and each span's input remain.
    pub fn evict_witnesses(&mut self) {
        self.masked.iter_mut().for_each(MaskedSpan::evict_witness);
        self.assigned
            .iter_mut()
            .flatten()
            .for_each(AssignedSegment::evict_witness);
    }
}

/// Runs the steps of one group. Several devices take its spans in turn; the first runs on the
/// calling thread. Memory grows with the largest span and the witness cache, not with the group.
pub struct GroupProver<'a, S: HashSuite, B: Backend> {
    /// Empty with a masking, which has its own device.
    devices: &'a [ProverDevice<'a, S, B>],
    masking: Option<&'a dyn MaskedSteps<S, B>>,
    group: &'a Group,
    next_group: Option<&'a Group>,
    cache_bytes: Option<usize>,
    reserved_bytes: usize,
    progress: &'a (dyn Fn(usize) + Sync),
}

impl<'a, S: HashSuite, B: Backend> GroupProver<'a, S, B> {
    /// Creates the prover. Both steps of a group must use the same devices.
    ///
    /// # Errors
    /// [`JobError::Place`] if there is no device.
    pub fn new(devices: &'a [ProverDevice<'a, S, B>], group: &'a Group) -> Result<Self, JobError> {
        devices.first().ok_or(JobError::Place)?;
        Ok(Self::from_parts(devices, None, group))
    }

    /// Creates the prover for hidden weights. The masking needs the keys of the group's segments.
    /// [`Self::prove`] then verifies its result, and withholds an invalid one.
    #[must_use]
    pub fn masked(masking: &'a Masking<'a, B>, group: &'a Group) -> Self {
        Self::from_parts(&[], Some(masking), group)
    }

    /// Creates the prover from either devices or a masking.
    pub(crate) fn from_parts(
        devices: &'a [ProverDevice<'a, S, B>],
        masking: Option<&'a dyn MaskedSteps<S, B>>,
        group: &'a Group,
    ) -> Self {
        Self {
            devices,
            masking,
            group,
            next_group: None,
            cache_bytes: None,
            reserved_bytes: 0,
            progress: &|_| (),
        }
    }

    /// Returns the model of a prover without a masking.
    fn model(&self) -> &'a LoadedModel<S, B> {
        self.devices[0].model
    }

    /// Sets the size of each device's witness cache, which otherwise follows from its memory.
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
        let registered = &self.model().registered;
        let segments = registered.segments(input);
        let spans = self.group.spans();
        let devices = self.devices.len();
        // A missing file is reported before any work is done.
        let open_group_tree = || self.model().group_tree(self.group.index());
        let group_weights = registered.is_grouped().then(open_group_tree).transpose()?;
        let all_weights = registered
            .joint_root()
            .map(|_| self.model().weight_tree())
            .transpose()?;

        let mut states = segment_channels(devices, spans.len());
        let (to_first, first) = channel();
        let _ = to_first.send(input_state);
        states[0][0].0 = first;
        let last_backend = self.devices[(spans.len() - 1) % devices].backend;
        let (relays, filled_builder) =
            ValueTreeRelay::for_devices(registered, spans.len(), devices);
        let mut pipelines =
            create_pipelines(self, segments, pipeline::assign(spans, devices), None);
        let args = states.into_iter().zip(relays).collect();
        let roots = run_in_parallel(&mut pipelines, args, |pipeline, (states, relay)| {
            pipeline.commit(input, states, relay, on_output)
        })?;

        let mut phases = Phases::default();
        phases.merge_slowest(pipelines.iter().map(|pipeline| &pipeline.phases));
        let values = filled_builder.try_recv().ok();
        let finish_tree =
            || SharedTrees::finish::<S, B>(last_backend, values, group_weights, all_weights);
        let trees = phases.time("commit", finish_tree);
        let roots = trees
            .value_root()
            .map_or_else(|| in_segment_order(roots), |root| vec![root]);
        let assigned: Vec<_> = pipelines
            .into_iter()
            .map(|pipeline| pipeline.segments)
            .collect();
        let descriptor = &registered.descriptor;
        // The output of an int16 decoder is its token lists, which the caller supplies.
        let output = (assigned.iter().flatten())
            .filter(|_| descriptor.int16().is_none())
            .find_map(|span| span.state_before(segments.count() - 1))
            .map(|state| hidden_state::output(descriptor, input, &state));
        Ok(CommittedGroup {
            assigned,
            masked: Vec::new(),
            roots,
            trees,
            output,
            phases,
        })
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
            assigned,
            roots,
            trees,
            mut phases,
            ..
        } = committed;
        if assigned.len() != self.devices.len() {
            return Err(JobError::Place);
        }
        let registered = &self.model().registered;
        let joint_root = roots.first().copied().filter(|_| registered.is_joint());
        let mut pipelines = create_pipelines(
            self,
            registered.segments(&statement.input),
            assigned,
            joint_root,
        );
        let starts = segment_channels(pipelines.len(), self.group.spans().len());
        let mut proof = GroupProof::default();
        let mut add_span = |claims: SegmentClaims, opening: OpeningProof| {
            let span = SegmentProof {
                claims: claims.proof,
                pads: None,
                opening,
            };
            proof.push(claims.boundaries.0, span, claims.boundaries.1);
        };
        let mut proving = Phases::default();
        if registered.opens_each(statement.mode) {
            let opened = run_in_parallel(&mut pipelines, starts, |pipeline, starts| {
                pipeline.open(statement, seed.seed(), statement.mode, starts)
            })?;
            in_segment_order(opened)
                .into_iter()
                .for_each(|(claims, opening)| add_span(claims, opening));
        } else {
            let reduced = run_in_parallel(&mut pipelines, starts, |pipeline, starts| {
                pipeline.reduce(statement, seed.seed(), starts)
            })?;
            let mut transcript = seed.opening_transcript(registered, self.group);
            let mut spans = Vec::new();
            for (span, device) in in_segment_order(reduced)
                .into_iter()
                .zip(self.devices.iter().cycle())
            {
                absorb_closing(&mut transcript, &span.closing);
                add_span(span.claims, span.rows);
                spans.push((device.backend, span.segment));
            }
            // Time spent recomputing witnesses to answer the queries is a phase of its own.
            let recommit_time = |pipelines: &[Pipeline<'_, S, B>]| {
                let times = pipelines
                    .iter()
                    .map(|p| p.phases.duration(pipeline::RECOMMIT_PHASE));
                times.max().unwrap_or_default()
            };
            let started = Instant::now();
            let recommitted_before = recommit_time(&pipelines);
            proof.opening =
                Some(self.open(transcript, &statement.input, spans, &trees, &mut pipelines)?);
            let recommitted = recommit_time(&pipelines).saturating_sub(recommitted_before);
            proving.add("open all", started.elapsed().saturating_sub(recommitted));
        }
        proving.merge_slowest(pipelines.iter().map(|pipeline| &pipeline.phases));
        phases.extend(&proving);
        Ok((proof, phases))
    }

    /// Opens the reduced claims of all spans together.
    fn open(
        &self,
        transcript: Transcript<S>,
        input: &PublicInput,
        spans: Vec<(&B, Segment<B>)>,
        trees: &SharedTrees,
        pipelines: &mut [Pipeline<'_, S, B>],
    ) -> Result<CombinedProof, JobError> {
        let registered = &self.model().registered;
        let params = &registered.opening();
        let segments = registered.segments(input);
        let mut answers = |positions: &QueryPositions| {
            let no_args = vec![(); pipelines.len()];
            run_in_parallel(pipelines, no_args, |pipeline, ()| {
                pipeline.answer(input, positions)
            })
            .map(in_segment_order)
        };
        let exact_answers = |positions: &[usize]| answers(&QueryPositions::exact(positions));
        match trees {
            SharedTrees::Group { weights, values } => {
                let mut oracles = GroupOracles::new(registered, segments);
                for (span, (_, claims)) in self.group.spans().iter().zip(&spans) {
                    let rows = job::weight_rows(
                        &registered.descriptor,
                        job::registered_span(segments, span),
                    );
                    let opens_tables = claims
                        .reduced
                        .iter()
                        .any(|oracle| Some(oracle.root) == registered.tables);
                    oracles.push_span(span.start, rows, opens_tables);
                }
                open_group(
                    transcript,
                    params,
                    TreeLayout::Group(&oracles),
                    spans,
                    &[weights, values],
                    answers,
                )
            }
            SharedTrees::Joint { weights, values } => {
                let layout = registered.tree_layout_for(segments);
                open_all_joint(
                    transcript,
                    params,
                    layout,
                    spans,
                    &[weights, values],
                    exact_answers,
                )
            }
            SharedTrees::None => open_all(transcript, params, spans, exact_answers),
        }
    }
}
