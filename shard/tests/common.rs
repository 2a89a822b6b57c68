//! Test drivers that do not depend on the kind of model.

use crate::decoder::fixture::ModelFixture;
use crate::equations;
use obelysk_model::IntegerModel;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::circuit::{PublicInput, segment_count};
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::transcript::{Blake2s, HashSuite, Transcript};
use obelysk_protocol::verifier::final_sumcheck::RowShape;
use obelysk_protocol::verifier::points::Points;
use obelysk_protocol::verifier::segment::{
    self as verifier, Boundary, SegmentInput, extend_rho, open_fork,
};
use obelysk_shard::hidden_state;
use obelysk_shard::job::{Backend, JobError};
use obelysk_shard::kernels::CommitKernels;
use obelysk_shard::kernels::proof::ProofKernels;
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::prove;
use obelysk_shard::prover::final_sumcheck::Grinder;
use obelysk_shard::prover::segment as prover;
use obelysk_shard::prover::{logup, product};
use obelysk_shard::registration::matrix_rows;

/// Finds a proof of work by trying every nonce in turn.
pub struct NaiveGrinder;

impl<S: HashSuite> Grinder<S> for NaiveGrinder {
    fn grind(&self, transcript: &mut Transcript<S>, bits: u32) -> u64 {
        (0..)
            .find(|&n| transcript.clone().accept_pow(bits, n))
            .inspect(|&n| assert!(transcript.accept_pow(bits, n)))
            .unwrap()
    }
}

/// Finds a proof of work with the SIMD kernels.
pub struct SimdGrinder;

impl<S: HashSuite> Grinder<S> for SimdGrinder {
    fn grind(&self, transcript: &mut Transcript<S>, bits: u32) -> u64 {
        let nonce = Simd::default().grind::<S>(&transcript.pow_prefix(bits), bits);
        transcript.accept_pow(bits, nonce);
        nonce
    }
}

/// Builds a segment's input, with its boundaries evaluated at arbitrary points. `state_after(l)` is
/// the hidden state that segment `l` produces.
pub fn segment_input_at<'a, 'b>(
    model: &IntegerModel,
    circuit: &'a Circuit,
    segment: usize,
    input: &PublicInput,
    state_after: impl Fn(usize) -> &'b [i32],
) -> SegmentInput<'a> {
    let descriptor = &model.descriptor;
    let tokens = input.tokens();
    let boundary = |l: usize| {
        let coordinate = |index: usize| QM31::from_u32_unchecked(index as u32 + 5, l as u32, 3, 9);
        let point: Vec<QM31> = (0..descriptor.boundary_vars(tokens))
            .map(coordinate)
            .collect();
        Boundary {
            values: hidden_state::boundary(descriptor, tokens, l, state_after(l), &point),
            point,
        }
    };
    let boundary_in = if segment == 0 {
        Boundary::default()
    } else {
        boundary(segment - 1)
    };
    let boundary_out = if segment + 1 == segment_count(descriptor) {
        Boundary::default()
    } else {
        boundary(segment)
    };
    let shape = RowShape {
        h: usize::from(descriptor.row_log()),
        g_fold: 2,
    };
    SegmentInput {
        circuit,
        boundary_in,
        boundary_out,
        output: &[],
        shape,
    }
}

/// Returns the names of the equations that the columns of a segment violate.
pub fn violated_equations(
    model: &IntegerModel,
    segment_input: &SegmentInput<'_>,
    columns: &[Vec<M31>],
    segment: usize,
) -> Vec<String> {
    let backend = Simd::default();
    let circuit = segment_input.circuit;
    let backend_columns: Vec<_> = columns.iter().map(|v| backend.column(v)).collect();
    let matrices = matrix_rows(circuit, &model.weights.segments[segment].matrices);
    let transcript = &mut Transcript::<Blake2s>::new("t");
    let challenges = open_fork(transcript, segment_input);
    let (_, leaf) = logup::prove(transcript, &backend, circuit, &backend_columns, challenges);
    let mut points = Points {
        rho: extend_rho(transcript, circuit, leaf.point.clone()),
        kappa: Vec::new(),
        boundary_in: segment_input.boundary_in.point.clone(),
        boundary_out: segment_input.boundary_out.point.clone(),
    };
    let (products, _) = product::prove(
        transcript,
        &backend,
        circuit,
        &mut points,
        &backend_columns,
        &matrices,
    )
    .unwrap();
    equations::violated_equations(segment_input, &points, &products, &columns.to_vec())
}

/// Proves and verifies a segment from its columns. `label` identifies the case in failure messages.
pub fn assert_segment_verifies(
    model: &IntegerModel,
    segment_input: &SegmentInput<'_>,
    columns: &[Vec<M31>],
    segment: usize,
    label: &str,
) {
    let violated = violated_equations(model, segment_input, columns, segment);
    assert!(violated.is_empty(), "{label}: {violated:?}");
    let backend = Simd::default();
    let backend_columns: Vec<_> = columns.iter().map(|v| backend.column(v)).collect();
    let matrices = matrix_rows(
        segment_input.circuit,
        &model.weights.segments[segment].matrices,
    );
    let (proof, claims) = prover::prove(
        &mut Transcript::<Blake2s>::new("t"),
        &backend,
        segment_input,
        &backend_columns,
        &matrices,
        &NaiveGrinder,
    )
    .unwrap();
    let verified = verifier::verify(&mut Transcript::<Blake2s>::new("t"), segment_input, &proof);
    assert_eq!(verified.as_ref(), Ok(&claims.claims), "{label}");
}

/// Returns the model with rows of `2^row_log` cells and a code of rate 1/2. That is half as much to
/// encode and hash as at the usual rate of 1/4.
pub fn at_half_rate(mut model: IntegerModel, row_log: u8) -> IntegerModel {
    match &mut model.descriptor {
        Descriptor::Encoder(d) => (d.row_log, d.blowup_log) = (row_log, 1),
        Descriptor::Int8(d) => (d.row_log, d.blowup_log) = (row_log, 1),
        Descriptor::Int16(d) => (d.row_log, d.blowup_log) = (row_log, 1),
    }
    model
}

/// Returns the model with a code that is cheap to commit to and to open. Each query opens a cell of
/// every row, so the rows are longer than those of the toy models.
pub fn with_cheap_code(model: IntegerModel) -> IntegerModel {
    at_half_rate(model, 10)
}

/// Runs `work` in a pool of `threads` threads.
pub fn with_threads<T: Send>(threads: usize, work: impl FnOnce() -> T + Send) -> T {
    rayon::ThreadPoolBuilder::new()
        .num_threads(threads)
        .build()
        .unwrap()
        .install(work)
}

/// Registers the model, proves the input, verifies the proof and returns its bytes.
pub fn verified_proof<B: Backend>(
    backend: &B,
    model: &IntegerModel,
    input: &PublicInput,
) -> Vec<u8> {
    ModelFixture::<Blake2s, B>::new(backend, model.clone()).prove_and_verify(backend, input)
}

/// Asserts that the SIMD backend on one and on two threads writes the same valid proof as the
/// reference backend. `label` identifies the case in failure messages.
pub fn assert_proof_is_deterministic(model: &IntegerModel, input: &PublicInput, label: &str) {
    let [one_thread, two_threads] =
        [1, 2].map(|n| with_threads(n, || verified_proof(&Simd::default(), model, input)));
    assert!(
        one_thread == two_threads,
        "{label}: the proof bytes depend on the number of threads"
    );
    assert!(
        one_thread == verified_proof(&Reference, model, input),
        "{label}: the proof bytes depend on the backend"
    );
}

/// Changes the last token of a valid input, and asserts that the prover refuses it and reports both
/// tokens and `expected_row`, the row that generates the last token.
pub fn assert_false_completion_is_refused(
    model: IntegerModel,
    mut input: PublicInput,
    expected_row: u32,
) {
    let backend = Simd::default();
    let fixture = ModelFixture::<Blake2s, _>::new(&backend, model);
    let last = input.ids.last_mut().unwrap();
    let generated = *last;
    // The toy models have a vocabulary of 21 tokens.
    let changed = (generated + 1) % 21;
    *last = changed;
    match prove(&backend, &fixture.loaded, &input) {
        Err(JobError::Completion {
            row,
            found,
            claimed,
        }) => assert_eq!((row, found, claimed), (expected_row, generated, changed)),
        other => panic!("{:?}", other.map(|_| ())),
    }
}
