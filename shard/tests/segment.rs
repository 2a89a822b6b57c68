//! Runs toy segments through the prover and the verifier without openings. Every claim is checked
//! directly against the columns instead.

use crate::common::NaiveGrinder;
use obelysk_model::{infer, toy};
use obelysk_protocol::circuit::{self, PublicInput, exp_tables, segment_count};
use obelysk_protocol::field::{QM31, mle_eval_base};
use obelysk_protocol::transcript::{Blake2s, Transcript};
use obelysk_protocol::verifier::final_sumcheck::RowShape;
use obelysk_protocol::verifier::segment::{self as verifier, Boundary, SegmentInput};
use obelysk_shard::job::Backend;
use obelysk_shard::kernels::proof::ProofKernels;
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::prover::segment as prover;
use obelysk_shard::witness::encoder::{self, Trace};

fn prove_and_verify_segments<B: Backend>(backend: &B, layers: usize, ids: &[u32]) {
    let model = toy::model_with_shape(
        3,
        toy::Shape {
            layers,
            ..toy::SMALL
        },
    );
    let descriptor = toy::encoder(&model);
    let trace = infer::run(&model, ids).unwrap();
    let input = PublicInput {
        ids: ids.to_vec(),
        sequences: Vec::new(),
        output: trace.pooled.clone(),
    };
    let exp = exp_tables();
    let mut hidden_states: Vec<&[i16]> = vec![&trace.embed.norm.u];
    hidden_states.extend(trace.layers.iter().map(|l| l.ffn.norm.u.as_slice()));
    for segment_index in 0..segment_count(&model.descriptor) {
        let segment_circuit =
            circuit::build(&model.descriptor, &exp, &input, segment_index).unwrap();
        let segment_trace = match segment_index {
            0 => Trace::Embed(&trace.embed),
            segment_index if segment_index <= descriptor.layers.len() => Trace::Layer {
                spec: &descriptor.layers[segment_index - 1],
                input: hidden_states[segment_index - 1],
                trace: &trace.layers[segment_index - 1],
            },
            _ => Trace::Head {
                input: hidden_states[segment_index - 1],
            },
        };
        let columns = encoder::columns(descriptor, &segment_circuit, segment_trace).unwrap();
        let vars = segment_circuit.token_log + 4;
        let boundary = |l: usize| {
            let point: Vec<QM31> = (0..vars)
                .map(|k| QM31::from_u32_unchecked(k as u32 + 5, l as u32, 3, 9))
                .collect();
            let mut cells: Vec<_> = hidden_states[l]
                .iter()
                .map(|&v| obelysk_protocol::field::signed(i64::from(v)))
                .collect();
            cells.resize(1 << vars, obelysk_protocol::field::signed(0));
            Boundary {
                values: vec![mle_eval_base(&cells, &point)],
                point,
            }
        };
        let segment_input = SegmentInput {
            circuit: &segment_circuit,
            boundary_in: if segment_index == 0 {
                Boundary::default()
            } else {
                boundary(segment_index - 1)
            },
            boundary_out: if segment_index <= descriptor.layers.len() {
                boundary(segment_index)
            } else {
                Boundary::default()
            },
            output: &input.output,
            shape: RowShape {
                h: usize::from(descriptor.row_log),
                g_fold: 2,
            },
        };
        let base_columns: Vec<_> = columns
            .iter()
            .map(|v| ProofKernels::column(backend, v))
            .collect();
        let matrices: Vec<&[i8]> = model.weights.segments[segment_index]
            .matrices
            .iter()
            .map(|m| m.data.as_slice())
            .collect();
        let (proof, claims) = prover::prove(
            &mut Transcript::<Blake2s>::new("t"),
            backend,
            &segment_input,
            &base_columns,
            &matrices,
            &NaiveGrinder,
        )
        .unwrap();
        let verified =
            verifier::verify(&mut Transcript::<Blake2s>::new("t"), &segment_input, &proof);
        assert_eq!(
            verified.as_ref(),
            Ok(&claims.claims),
            "segment {segment_index} of {} tokens",
            ids.len()
        );
    }
}

#[test]
#[ignore = "slow"]
fn toy_segments_verify() {
    // The end-to-end tests compare both backends at these lengths.
    for ids in [&[1u32, 2, 3][..], &[4, 5, 6, 7], &[9]] {
        prove_and_verify_segments(&Simd::default(), 2, ids);
    }
    for ids in [&[1u32, 2][..], &[3, 1, 4, 1, 5]] {
        prove_and_verify_segments(&Reference, 1, ids);
    }
}
