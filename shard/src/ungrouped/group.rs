//! Commits and proves the public weights of a model without layer groups, as a single group.

use super::aggregate::{open_all, open_all_joint};
use super::segment::OwnTree;
use crate::group::device_memory::DEVICE_MEMORY_DIVISOR;
use crate::group::opening::push_span;
use crate::group::pipeline::Pipeline;
use crate::group::settings::PipelineSettings;
use crate::group::value_tree::{ValueTreeBuilder, ValueTreeRelay};
use crate::group::{
    GroupProver, HiddenState, Phases, ProofSeed, RelayChannels, SharedTrees, interleave,
    relay_channels, run_in_parallel,
};
use crate::job::{Backend, JobError};
use crate::prover::group_tree::QueryPositions;
use crate::prover::joint_tree::JointTree;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::groups::GroupProof;
use obelysk_protocol::verifier::ungrouped::Ungrouped;

/// The trees of a committed proof without layer groups.
pub(crate) enum EarlierTrees {
    /// The root of each segment's values. The trees stay with their segments.
    Separate(Vec<Digest>),
    Single {
        weights: JointTree,
        values: JointTree,
    },
}

impl EarlierTrees {
    /// Completes the single tree of values if there is one. Otherwise, the segments have `roots`.
    pub(super) fn finish<S: HashSuite, B: Backend>(
        backend: &B,
        single: Option<(JointTree, ValueTreeBuilder<B>)>,
        roots: Vec<Digest>,
    ) -> SharedTrees {
        SharedTrees::Earlier(match single {
            Some((weights, values)) => Self::Single {
                weights,
                values: values.finish::<S>(backend),
            },
            None => Self::Separate(roots),
        })
    }

    pub(crate) fn value_roots(&self) -> Vec<Digest> {
        match self {
            Self::Separate(roots) => roots.clone(),
            Self::Single { values, .. } => vec![values.root()],
        }
    }

    /// Returns the root of the values of all segments, if they share a tree.
    pub(super) fn shared_root(&self) -> Option<Digest> {
        match self {
            Self::Separate(_) => None,
            Self::Single { values, .. } => Some(values.root()),
        }
    }
}

pub(crate) fn settings(format: Ungrouped) -> PipelineSettings {
    PipelineSettings {
        weights_divisor: DEVICE_MEMORY_DIVISOR,
        plans_memory: false,
        evicts_tiles: format.is_joint(),
        opens_in_place: false,
        own_tree: (!format.is_joint()).then_some(OwnTree::DEFAULT),
    }
}

/// Runs the segments on their devices, and builds their trees.
pub(crate) fn commit<S: HashSuite, B: Backend>(
    format: Ungrouped,
    prover: &GroupProver<'_, S, B>,
    pipelines: &mut [Pipeline<'_, S, B>],
    input: &PublicInput,
    states: Vec<Vec<RelayChannels<HiddenState<B>>>>,
    on_output: &(dyn Fn(HiddenState<B>) + Sync),
) -> Result<(SharedTrees, Phases), JobError> {
    let model = prover.model();
    let is_single = format.is_joint();
    // A missing file is reported before any work is done.
    let weights = is_single.then(|| model.weight_tree()).transpose()?;
    let log_n = model.registered.opening().log_n();
    let (relays, filled) =
        ValueTreeRelay::for_devices(log_n, prover.group.spans().len(), pipelines.len());
    let args = states.into_iter().zip(relays).collect();
    let roots = run_in_parallel(pipelines, args, |pipeline, (states, relay)| {
        pipeline.commit_each(input, states, is_single.then_some(relay), on_output)
    })?;

    let mut phases = Phases::default();
    phases.merge_slowest(pipelines.iter().map(|pipeline| &pipeline.phases));
    let single = weights.zip(filled.try_recv().ok());
    let trees = phases.time("commit", || {
        EarlierTrees::finish::<S, B>(prover.last_backend(), single, interleave(roots))
    });
    Ok((trees, phases))
}

/// Proves and opens the segments of a model without layer groups, or a layer group in mode 0.
pub(crate) fn prove<S: HashSuite, B: Backend>(
    prover: &GroupProver<'_, S, B>,
    pipelines: &mut [Pipeline<'_, S, B>],
    statement: &LazyStatement,
    seed: &ProofSeed<S>,
    trees: &SharedTrees,
    phases: &mut Phases,
) -> Result<GroupProof, JobError> {
    let registered = &prover.model().registered;
    let input = &statement.input;
    let starts = relay_channels(pipelines.len(), prover.group.spans().len());
    if registered.opens_each(statement.mode) {
        let opened = run_in_parallel(pipelines, starts, |pipeline, starts| {
            pipeline.open_each(statement, seed.seed(), starts)
        })?;
        let mut proof = GroupProof::default();
        for (claims, opening) in interleave(opened) {
            push_span(&mut proof, claims, opening);
        }
        return Ok(proof);
    }
    let value_root = match trees {
        SharedTrees::Group(trees) => Some(trees.values.root()),
        SharedTrees::Earlier(trees) => trees.shared_root(),
    };
    let reduced = run_in_parallel(pipelines, starts, |pipeline, starts| {
        pipeline.reduce_each(statement, seed.seed(), value_root, starts)
    })?;
    let trees = match trees {
        SharedTrees::Group(trees) => {
            return prover.open(pipelines, input, seed.seed(), trees, reduced, phases);
        }
        SharedTrees::Earlier(trees) => trees,
    };
    // Without groups, the opening continues the main transcript.
    let main = seed.transcript.clone();
    prover.open_with(
        pipelines,
        input,
        main,
        reduced,
        phases,
        |main, segments, answers| {
            let params = &registered.opening();
            let answers = |positions: &[usize]| answers(&QueryPositions::exact(positions));
            match trees {
                EarlierTrees::Separate(_) => open_all(main, params, segments, answers),
                EarlierTrees::Single { weights, values } => {
                    let layout = registered.tree_layout_for(registered.segments(input));
                    open_all_joint(main, params, layout, segments, &[weights, values], answers)
                }
            }
        },
    )
}
