//! Generates a complete proof in one process, without a cluster: commits to every segment, draws
//! the proof seed from the roots, then proves and opens the segments. It also supports the modes
//! that a cluster does not. The proof is byte-identical to a cluster's and does not depend on the
//! number of devices.

mod phases;
mod pipeline;
mod stored_state;
mod value_tree;

pub use phases::Phases;

use crate::hidden;
use crate::job::{Backend, JobError, LoadedModel};
use crate::prover::aggregate::{open_all, open_all_joint};
use crate::prover::joint_tree::JointTree;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::field::QM31;
use obelysk_protocol::transcript::{Digest, HashSuite, Seed, Transcript};
use obelysk_protocol::verifier::aggregate::{
    LazyStatement, StatementView, absorb_closing, absorb_roots, main_transcript,
};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::opening::CombinedProof;
use obelysk_protocol::verifier::proof::{Header, Proof, SegmentProof};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::stretching::seed_grinding;
pub(crate) use pipeline::witness_cache_bytes;
use pipeline::{
    PhaseProgress, Pipeline, ReducedSegment, create_pipelines, in_segment_order, run_in_parallel,
    segment_channels,
};
use std::time::Instant;
use value_tree::ValueTreeRelay;

#[doc(hidden)]
pub use crate::compat::local::*;

/// A progress callback. It receives the phase name, the number of completed segments and the total
/// number of segments.
pub type Progress<'a> = dyn Fn(&'static str, usize, usize) + Sync + 'a;

/// A device that proves segments: a backend and the model loaded for it.
pub struct ProverDevice<'a, S: HashSuite, B: Backend> {
    /// The backend that runs the kernels.
    pub backend: &'a B,
    /// The model, with its weights loaded for this backend.
    pub model: &'a LoadedModel<S, B>,
}

/// Proves inference on a public input, one segment at a time, in the default mode of the
/// registration. The input's `output` field is
/// ignored, unless it has an int16 decoder's token lists.
///
/// # Errors
/// [`JobError`] if the input is invalid for the model, the model does not generate the claimed
/// tokens, or its weights cannot be loaded.
pub fn prove<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    input: &PublicInput,
) -> Result<(Proof, Phases), JobError> {
    let mode = model.registered.default_mode();
    prove_with_mode(backend, model, input, mode, &|_, _, _| ())
}

/// Like [`prove`], in the given mode and with progress reports.
///
/// # Errors
/// As [`prove`].
pub fn prove_with_mode<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    input: &PublicInput,
    mode: Mode,
    progress: &Progress<'_>,
) -> Result<(Proof, Phases), JobError> {
    prove_across_devices(&[ProverDevice { backend, model }], input, mode, progress)
}

/// Like [`prove_with_mode`], on several devices in parallel.
///
/// With `n` devices, each device gets every n-th segment and starts a segment as soon as its input
/// hidden state is available. After the seed is drawn, devices wait for each other only in mode 0
/// (sequential). The first device runs on the calling thread.
///
/// # Errors
/// Returns a [`JobError`], which is [`JobError::Place`] if `devices` is empty.
pub fn prove_across_devices<S: HashSuite, B: Backend>(
    devices: &[ProverDevice<'_, S, B>],
    input: &PublicInput,
    mode: Mode,
    progress: &Progress<'_>,
) -> Result<(Proof, Phases), JobError> {
    let first_device = devices.first().ok_or(JobError::Place)?;
    let backend = first_device.backend;
    let model = first_device.model;
    let descriptor = &model.registered.descriptor;
    let layout = model.registered.segments(input);
    let segments = layout.count();
    let mut pipelines = create_pipelines(devices, layout);
    // A missing file is reported before any work is done.
    let is_joint = model.registered.is_joint();
    let weight_tree = is_joint.then(|| model.weight_tree()).transpose()?;
    let Commitments { roots, value_tree } =
        commit_segments(&model.registered, &mut pipelines, input, progress)?;
    let joint_trees: Vec<&JointTree> = weight_tree.iter().chain(&value_tree).collect();

    let final_state = pipelines
        .iter()
        .find_map(|pipeline| pipeline.input_state(segments - 1))
        .unwrap_or_default();
    let input = &PublicInput {
        output: match descriptor.int16() {
            Some(_) => input.output.clone(),
            None => hidden::output(descriptor, input, &final_state),
        },
        ..input.clone()
    };
    let started = Instant::now();
    let statement = LazyStatement::new::<S>(&model.registered, input.clone(), mode as u8)?;
    let SeededTranscript {
        transcript: main,
        seed,
        nonce: seed_nonce,
    } = transcript_up_to_seed::<S, B>(backend, &model.registered, &statement, &roots);
    let mut phases = Phases::default();
    phases.add("statement", started.elapsed());

    let prove_progress = PhaseProgress::new("prove", segments, progress);
    let (proofs, boundaries, opening) = if model.registered.opens_each(mode) {
        let start_channels = segment_channels(devices.len(), segments);
        let opened = run_in_parallel(&mut pipelines, start_channels, |pipeline, starts| {
            pipeline.open(&statement, &seed, mode, starts, &prove_progress)
        })?;
        let (proofs, boundaries): (Vec<_>, Vec<_>) = in_segment_order(opened).into_iter().unzip();
        (proofs, boundaries.concat(), None)
    } else {
        prove_aggregated(
            &statement,
            &seed,
            main,
            &mut pipelines,
            &joint_trees,
            &prove_progress,
            &mut phases,
        )?
    };
    let header = Header {
        version: model.registered.proof_version(),
        suite: S::ID,
        mode: mode as u8,
        model_id: model.id,
        ids: statement.input.ids.clone(),
        sequences: statement.input.sequences.clone(),
        output: statement.input.output.clone(),
        roots,
        seed_nonce,
        boundaries,
    };
    phases.merge_slowest(pipelines.iter().map(|pipeline| &pipeline.phases));
    Ok((
        Proof {
            header,
            segments: proofs,
            opening,
        },
        phases,
    ))
}

/// The commitments to the witnesses of all segments.
struct Commitments {
    /// The root of each segment's tree, or only that of the joint tree.
    roots: Vec<Digest>,
    /// The joint tree, if the registration is joint.
    value_tree: Option<JointTree>,
}

/// Computes the witnesses of all segments and commits to them.
fn commit_segments<S: HashSuite, B: Backend>(
    registered: &Registered,
    pipelines: &mut [Pipeline<'_, S, B>],
    input: &PublicInput,
    progress: &Progress<'_>,
) -> Result<Commitments, JobError> {
    let segments = registered.segments(input).count();
    let progress = PhaseProgress::new("commit", segments, progress);
    let (relays, filled_builder) =
        ValueTreeRelay::for_devices::<S>(registered, segments, pipelines.len());
    let args = segment_channels(pipelines.len(), segments)
        .into_iter()
        .zip(relays)
        .collect();
    let roots = run_in_parallel(pipelines, args, |pipeline, (states, relay)| {
        pipeline.commit(input, states, relay, &progress)
    })?;
    let Ok(builder) = filled_builder.try_recv() else {
        return Ok(Commitments {
            roots: in_segment_order(roots),
            value_tree: None,
        });
    };
    let finish = || tracing::info_span!("encode").in_scope(|| builder.finish());
    let tree = pipelines[0].phases.time("commit", finish);
    for pipeline in pipelines {
        pipeline.joint_root = Some(tree.root());
    }
    Ok(Commitments {
        roots: vec![tree.root()],
        value_tree: Some(tree),
    })
}

/// The segment proofs, the boundary values and, if there is one, the opening of all segments.
type ProofParts = (Vec<SegmentProof>, Vec<QM31>, Option<CombinedProof>);

/// Proves with one opening: every segment reduces its claims, then all claims are opened together.
/// `joint_trees` is empty if each segment has its own trees.
fn prove_aggregated<S: HashSuite, B: Backend>(
    statement: &LazyStatement,
    seed: &Seed,
    mut main: Transcript<S>,
    pipelines: &mut [Pipeline<'_, S, B>],
    joint_trees: &[&JointTree],
    progress: &PhaseProgress<'_>,
    phases: &mut Phases,
) -> Result<ProofParts, JobError> {
    let registered = &pipelines.first().ok_or(JobError::Place)?.model.registered;
    let params = registered.opening();
    let segments = registered.segments(&statement.input);
    let layout = registered.tree_layout_for(segments);
    let starts = segment_channels(pipelines.len(), segments.count());
    let no_args = vec![(); pipelines.len()];
    let backends = pipelines
        .iter()
        .map(|pipeline| pipeline.backend)
        .collect::<Vec<_>>();
    let reduced = in_segment_order(run_in_parallel(pipelines, starts, |pipeline, starts| {
        pipeline.reduce(statement, seed, starts, progress)
    })?);
    let mut proofs = Vec::new();
    let mut boundaries = Vec::new();
    let mut joint_segments = Vec::new();
    for (
        segment_index,
        ReducedSegment {
            proof,
            boundary,
            closing,
            segment,
        },
    ) in reduced.into_iter().enumerate()
    {
        absorb_closing(&mut main, &closing);
        proofs.push(proof);
        boundaries.extend(boundary);
        joint_segments.push((backends[segment_index % backends.len()], segment));
    }
    // Time spent recomputing witnesses to answer the queries is reported as a separate phase.
    let recommit_time = |pipelines: &[Pipeline<'_, S, B>]| {
        pipelines
            .iter()
            .map(|pipeline| pipeline.phases.duration(pipeline::RECOMMIT_PHASE))
            .max()
            .unwrap_or_default()
    };
    let started = Instant::now();
    let recommit_time_before = recommit_time(pipelines);
    let answers = |positions: &[usize]| {
        run_in_parallel(pipelines, no_args, |pipeline, ()| {
            pipeline.answer(&statement.input, positions)
        })
        .map(in_segment_order)
    };
    let opening = if joint_trees.is_empty() {
        open_all(main, &params, joint_segments, answers)?
    } else {
        open_all_joint(main, &params, layout, joint_segments, joint_trees, answers)?
    };
    phases.add(
        "open all",
        started
            .elapsed()
            .saturating_sub(recommit_time(pipelines).saturating_sub(recommit_time_before)),
    );
    Ok((proofs, boundaries, Some(opening)))
}

/// Absorbs all roots, grinds the proof of work, and returns the proof seed and its nonce.
pub fn draw_seed<S: HashSuite, B: Backend>(
    backend: &B,
    model: &Registered,
    statement: &impl StatementView,
    roots: &[Digest],
) -> (Seed, u64) {
    let SeededTranscript { seed, nonce, .. } =
        transcript_up_to_seed::<S, B>(backend, model, statement, roots);
    (seed, nonce)
}

/// The main transcript just after the seed was drawn.
pub(crate) struct SeededTranscript<S: HashSuite> {
    pub transcript: Transcript<S>,
    pub seed: Seed,
    /// The proof of work that precedes the seed.
    pub nonce: u64,
}

/// Runs the main transcript up to the seed.
pub(crate) fn transcript_up_to_seed<S: HashSuite, B: Backend>(
    backend: &B,
    model: &Registered,
    statement: &impl StatementView,
    roots: &[Digest],
) -> SeededTranscript<S> {
    let mut transcript = main_transcript::<S>(model, statement);
    absorb_roots(&mut transcript, roots);
    // A statement whose circuits cannot be built has no valid proof, whatever its nonce.
    let bits = seed_grinding(model, statement).unwrap_or(0);
    let nonce = backend.grind::<S>(&transcript.pow_prefix(bits), bits);
    transcript.accept_pow(bits, nonce);
    let seed = Seed(transcript.digest());
    SeededTranscript {
        transcript,
        seed,
        nonce,
    }
}
