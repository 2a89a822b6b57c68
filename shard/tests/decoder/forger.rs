//! Provides a prover for forgery tests. Its witness is whatever a model computes, true or not, and
//! it always writes a complete proof. The proof is as consistent as possible, so that only the
//! forgery itself can cause a rejection.

use super::fixture::ModelFixture;
use crate::common::SimdGrinder;
use crate::equations;
use obelysk_model::IntegerModel;
use obelysk_model::infer::decoder::{DecoderTrace, run};
use obelysk_protocol::PROTOCOL_VERSION;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::{M31, QM31, signed};
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Seed, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{
    SegmentBoundaries, Statement, absorb_roots, segment_fork,
};
use obelysk_protocol::verifier::boundary::{boundary_point, input_for_segment};
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use obelysk_protocol::verifier::mode::MODE_FORKED;
use obelysk_protocol::verifier::opening::{Claim, OpeningProof};
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::proof::{Header, Proof, SegmentProof};
use obelysk_protocol::verifier::seed::main_transcript;
use obelysk_protocol::verifier::span::oracle_claims;
use obelysk_shard::hidden_state::boundary_values;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::prover::commitment::{CommittedValues, Oracle};
use obelysk_shard::prover::final_sumcheck::Grinder;
use obelysk_shard::prover::opening::{self, OpeningInput};
use obelysk_shard::prover::segment;
use obelysk_shard::registration::{code_shape, open_oracle};
use obelysk_shard::witness::decoder::{self, Trace};
use obelysk_test_models::toy;

/// Returns the trace of one segment.
pub fn segment_trace<'a>(
    model: &'a IntegerModel,
    trace: &'a DecoderTrace,
    segment: usize,
    targets: &'a [u32],
) -> Trace<'a> {
    match (
        segment,
        toy::decoder_of(model).layers.get(segment.wrapping_sub(1)),
    ) {
        (0, _) => Trace::Embed(&trace.embed),
        (_, Some(spec)) => Trace::Layer {
            spec,
            input: trace.segment_input(segment),
            trace: &trace.layers[segment - 1],
        },
        _ => Trace::Head {
            input: trace.segment_input(segment),
            trace: &trace.head,
            targets,
        },
    }
}

type Columns = Vec<Vec<M31>>;

/// A statement with a witness that need not be true.
pub struct Forger<'a> {
    pub fixture: &'a ModelFixture<Blake2s, Simd>,
    /// The model whose weights the forger really multiplies and opens.
    actual: &'a ModelFixture<Blake2s, Simd>,
    pub statement: Statement,
    pub trace: DecoderTrace,
    pub columns: Vec<Columns>,
}

impl<'a> Forger<'a> {
    /// Offers the witness of a run on `executed` as a proof of `claimed`. If both inputs feed the
    /// same token ids to the model, the witness is true except for the last tokens.
    pub fn new(
        fixture: &'a ModelFixture<Blake2s, Simd>,
        executed: &PublicInput,
        claimed: PublicInput,
    ) -> Self {
        Self::with_model(fixture, fixture, executed, claimed)
    }

    /// Like [`Self::new`], with the witness, weights and codewords of the model `actual`. That
    /// model must have the shape of the registered model, but may differ from it.
    pub fn with_model(
        fixture: &'a ModelFixture<Blake2s, Simd>,
        actual: &'a ModelFixture<Blake2s, Simd>,
        executed: &PublicInput,
        claimed: PublicInput,
    ) -> Self {
        let model = &actual.model;
        let statement =
            Statement::new::<Blake2s>(&fixture.registered, claimed, MODE_FORKED).unwrap();
        let trace = run(model, executed).unwrap();
        let targets: Vec<u32> = statement.input.checked().iter().map(|c| c.target).collect();
        let column = |(segment, circuit): (usize, &Circuit)| {
            let trace = segment_trace(model, &trace, segment, &targets);
            let mut columns =
                decoder::columns_without_multiplicities(toy::decoder_of(model), circuit, trace)
                    .unwrap();
            equations::recount(circuit, &mut columns);
            columns
        };
        let columns = statement.circuits.iter().enumerate().map(column).collect();
        Self {
            fixture,
            actual,
            statement,
            trace,
            columns,
        }
    }

    /// Returns the index of the head segment.
    pub fn head(&self) -> usize {
        self.statement.circuits.len() - 1
    }

    /// Sets a cell of the head segment, by column name and row.
    pub fn edit(&mut self, name: &str, row: usize, value: i64) {
        let segment = self.head();
        let id = equations::column_index(&self.statement.circuits[segment], name);
        self.columns[segment][id][row] = signed(value);
        equations::recount(
            &self.statement.circuits[segment],
            &mut self.columns[segment],
        );
    }

    fn commit_witnesses(&self) -> Vec<CommittedValues<Simd>> {
        let code = code_shape(&self.fixture.registered.descriptor);
        let h = code.h as usize;
        let commit = |(circuit, columns): (&Circuit, &Columns)| {
            let mut stack = vec![signed(0); value_rows(circuit, h) << h];
            for (col, offset) in columns.iter().zip(circuit.stack().0) {
                stack[offset..offset + col.len()].copy_from_slice(col);
            }
            CommittedValues::commit::<Blake2s>(&Simd::default(), code, stack)
        };
        self.statement
            .circuits
            .iter()
            .zip(&self.columns)
            .map(commit)
            .collect()
    }

    pub fn prove(&self) -> Proof {
        let statement = &self.statement;
        let registered = &self.fixture.registered;
        let values = self.commit_witnesses();
        let roots: Vec<Digest> = values.iter().map(CommittedValues::root).collect();
        let mut main = main_transcript::<Blake2s>(registered, statement);
        absorb_roots(&mut main, &roots);
        let seed_nonce = SimdGrinder.grind(&mut main, u32::from(registered.security.g_seed));
        let seed = Seed(main.digest());
        let boundary = |segment: usize| {
            let point = boundary_point::<Blake2s>(&seed, statement, registered, segment);
            // The residual stream has three limbs, so each boundary has three values.
            boundary_values(3, self.trace.segment_input(segment + 1), &point)
        };
        let boundaries: Vec<QM31> = (0..self.head()).flat_map(boundary).collect();
        let segments = (0..statement.circuits.len())
            .map(|segment| self.prove_segment(segment, &seed, &boundaries, &values[segment]))
            .collect();
        let header = Header {
            version: PROTOCOL_VERSION,
            suite: Blake2s::ID,
            mode: MODE_FORKED,
            model_id: statement.model_id,
            ids: statement.input.ids.clone(),
            sequences: statement.input.sequences.clone(),
            output: Vec::new(),
            roots,
            seed_nonce,
            boundaries,
        };
        Proof {
            header,
            segments,
            opening: None,
        }
    }

    fn prove_segment(
        &self,
        segment: usize,
        seed: &Seed,
        boundaries: &[QM31],
        values: &CommittedValues<Simd>,
    ) -> SegmentProof {
        let statement = &self.statement;
        let registered = &self.fixture.registered;
        let backend = Simd::default();
        let input = input_for_segment::<Blake2s>(
            registered,
            statement,
            seed,
            segment,
            &statement.circuits[segment],
            SegmentBoundaries::select(boundaries, 3, segment),
        );
        let mut transcript = segment_fork::<Blake2s>(seed, statement, segment);
        let weights = &self.actual.model.weights.segments[segment];
        let matrices: Vec<&[i8]> = weights.matrices.iter().map(|m| m.data.as_slice()).collect();
        let backend_columns: Vec<_> = self.columns[segment]
            .iter()
            .map(|v| obelysk_shard::kernels::proof::ProofKernels::column(&backend, v))
            .collect();
        let (claims, pending) = segment::prove(
            &mut transcript,
            &backend,
            &input,
            &backend_columns,
            &matrices,
            &SimdGrinder,
        )
        .unwrap();
        let opening = self.prove_opening(
            &mut transcript,
            segment,
            values,
            oracle_claims(
                registered,
                input.circuit,
                segment,
                values.root(),
                pending.claims,
            ),
        );
        SegmentProof {
            claims,
            pads: None,
            opening,
        }
    }

    fn prove_opening(
        &self,
        transcript: &mut Transcript<Blake2s>,
        segment: usize,
        values: &CommittedValues<Simd>,
        claims: Vec<obelysk_protocol::verifier::opening::OracleClaim>,
    ) -> OpeningProof {
        let backend = Simd::default();
        let actual = self.actual;
        let weights = open_oracle::<Blake2s, _>(
            &backend,
            &actual.model,
            &actual.registered,
            actual.dir.path(),
            segment,
        )
        .unwrap();
        let inputs: Vec<OpeningInput<'_, Simd>> = claims
            .into_iter()
            .map(|o| {
                let oracle: &dyn Oracle<Simd> = match &o.claim {
                    Claim::Tiles { .. } => weights.as_ref().unwrap(),
                    Claim::Point { .. } => values,
                };
                OpeningInput {
                    oracle,
                    claim: o.claim,
                    partials: None,
                }
            })
            .collect();
        opening::prove(
            &backend,
            transcript,
            &self.fixture.registered.opening(),
            &inputs,
        )
        .unwrap()
    }

    /// Asserts that the proof is rejected in the head segment.
    #[track_caller]
    pub fn assert_rejected(&self, label: &str) {
        self.assert_rejected_in(self.head(), label);
    }

    /// Asserts that the proof is rejected in segment `index`.
    #[track_caller]
    pub fn assert_rejected_in(&self, index: usize, label: &str) {
        match verify::<Blake2s>(&self.fixture.registered, &self.prove()) {
            Err(VerifyError::Segment { index: found, .. }) => assert_eq!(found, index, "{label}"),
            other => panic!("{label}: {other:?}"),
        }
    }
}
