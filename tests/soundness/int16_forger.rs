//! Helpers for forging witnesses of int16 decoders: registered toy models with their honest traces,
//! recomputation of a layer from a forged stage onwards, and verification of the resulting proof.
//!
//! The recomputation follows the integer semantics and is independent of the executor.

use crate::harness::{Forger, Honest, Steps, Toy, segment_error};
use obelysk_model::infer::generate_batch;
use obelysk_model::infer::int16::{
    self, FeatureTrace, Int16LayerTrace, Int16Trace, NormTrace, ResidualAddTrace,
    normalised_stream, padded_rows,
};
use obelysk_model::toy::{self, Int16Toy, Prng, int16_of};
use obelysk_model::weights::{Matrix, int16_slot};
use obelysk_model::{IntegerModel, infer};
use obelysk_protocol::circuit::descriptor::{Int16Layer, Int16Model, ResidualProjection};
use obelysk_protocol::circuit::int16::visible;
use obelysk_protocol::circuit::{self, PublicInput, Sequence, exp_tables, segment_count};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::mode::MODE_FORKED;
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_shard::witness::int16::{Trace, columns_with_features};
use std::sync::{Arc, OnceLock};

/// Prompt and completion lengths. They give two sequences of 4 and 2 rows followed by two padding
/// rows; the head has three checked rows in a block of four.
const LENGTHS: [(u32, u32); 2] = [(3, 2), (2, 1)];

/// A registered model, prompts with their completions, and the honest trace.
pub struct Case {
    pub toy: Toy,
    pub input: PublicInput,
    pub honest_trace: Int16Trace,
}

impl Case {
    pub fn new(model: IntegerModel, lengths: &[(u32, u32)]) -> Self {
        let input = generate_input(&model, lengths);
        let honest = obelysk_test_models::reference::int16::run_reference(&model, &input).unwrap();
        Self {
            toy: Toy::new(model),
            input,
            honest_trace: honest,
        }
    }

    pub fn model_descriptor(&self) -> &Int16Model {
        int16_of(&self.toy.model)
    }

    /// Returns the index of the head's segment.
    pub fn head_segment(&self) -> usize {
        self.model_descriptor().layers.len() + 1
    }

    /// Returns the number of rows, including the padding of the last block.
    pub fn rows(&self) -> usize {
        padded_rows(&self.input)
    }
}

/// Returns a toy with rotary embeddings, grouped-query attention, a gated feed-forward block and a
/// sliding window in the second layer.
pub fn gated_case() -> &'static Case {
    static CASE: OnceLock<Case> = OnceLock::new();
    let toy = Int16Toy {
        seed: 5,
        kv_heads: 2,
        window: 2,
        ..Int16Toy::default()
    };
    CASE.get_or_init(|| Case::new(toy::int16(&toy), &LENGTHS))
}

/// Returns a toy with learned positions, biases, heads in several blocks and an ungated activation.
pub fn ungated_case() -> &'static Case {
    static CASE: OnceLock<Case> = OnceLock::new();
    let toy = Int16Toy {
        seed: 6,
        group: 1,
        kv_heads: 3,
        width: 24,
        rotates: false,
        positions_learned: true,
        gated: false,
        biases: true,
        ..Int16Toy::default()
    };
    CASE.get_or_init(|| Case::new(toy::int16(&toy), &LENGTHS))
}

/// Returns a case with two sequences in two blocks of 64 rows. The second sequence begins in the
/// first block.
pub fn long_case() -> &'static Case {
    static CASE: OnceLock<Case> = OnceLock::new();
    let toy = Int16Toy {
        seed: 7,
        layers: 1,
        head_dim: 4,
        width: 8,
        ffn: 8,
        ..Int16Toy::default()
    };
    CASE.get_or_init(|| Case::new(toy::int16(&toy), &[(40, 2), (28, 3)]))
}

/// Returns random prompts with the completions that the model generates for them.
fn generate_input(model: &IntegerModel, lengths: &[(u32, u32)]) -> PublicInput {
    let mut rng = Prng::new(78);
    let mut ids = Vec::new();
    let vocab = model.descriptor.vocab() as i32;
    for &(prompt, completion) in lengths {
        let start = ids.len();
        ids.extend((0..prompt).map(|_| rng.range(0, vocab - 1) as u32));
        let next = generate_batch(
            &model.descriptor,
            &model.weights,
            &[&ids[start..]],
            completion as usize,
            &[],
        )
        .unwrap();
        ids.extend(&next[0]);
    }
    let sequences = lengths
        .iter()
        .map(|&(prompt, completion)| Sequence::greedy(prompt, completion))
        .collect();
    PublicInput {
        ids,
        sequences,
        output: Vec::new(),
    }
}

/// Returns the residual stream that a segment receives.
pub fn input_stream(trace: &Int16Trace, segment: usize) -> &[i32] {
    segment
        .checked_sub(2)
        .map_or(&trace.embed.x, |l| &trace.layers[l].ffn.x)
}

/// Returns a forger that offers `trace` as the registered model's witness for the case's own input.
pub fn forger(case: &'static Case, trace: &Int16Trace) -> Forger {
    forger_claiming(case, trace, &case.input)
}

/// Returns a forger that offers `trace` as the registered model's witness for the input `claimed`.
pub fn forger_claiming(case: &'static Case, trace: &Int16Trace, claimed: &PublicInput) -> Forger {
    forger_with_features(case, trace, claimed, &FeatureTrace::default())
}

/// Like [`forger_claiming`], for a model whose only layer has features with this trace.
pub fn forger_with_features(
    case: &'static Case,
    trace: &Int16Trace,
    claimed: &PublicInput,
    features: &FeatureTrace,
) -> Forger {
    let descriptor = case.model_descriptor();
    let model = &case.toy.model;
    let build = |s| circuit::build(&model.descriptor, &exp_tables(), claimed, s).unwrap();
    let circuits: Vec<_> = (0..segment_count(&model.descriptor)).map(build).collect();
    let norm = normalised_stream(
        descriptor,
        descriptor.layers.len(),
        input_stream(trace, case.head_segment()),
        padded_rows(claimed),
    );
    let columns = circuits
        .iter()
        .enumerate()
        .map(|(segment, segment_circuit)| {
            let segment_trace = match (segment, descriptor.layers.get(segment.wrapping_sub(1))) {
                (0, _) => Trace::Embed(&trace.embed),
                (_, Some(spec)) => Trace::Layer {
                    spec,
                    input: input_stream(trace, segment),
                    trace: &trace.layers[segment - 1],
                },
                _ => Trace::Head {
                    input: input_stream(trace, segment),
                    norm: &norm,
                    trace: &trace.head,
                },
            };
            columns_with_features(
                descriptor,
                segment_circuit,
                claimed,
                segment_trace,
                features,
            )
            .unwrap()
        });
    let mut dishonest_prover = Forger {
        toy: &case.toy,
        ids: claimed.ids.clone(),
        sequences: claimed.sequences.clone(),
        output: Vec::new(),
        mode: MODE_FORKED,
        committed: vec![None; circuits.len()],
        columns: columns.collect(),
        circuits,
        boundary_from_receiver: false,
        unchained: false,
    };
    (0..dishonest_prover.circuits.len()).for_each(|s| dishonest_prover.recount(s));
    dishonest_prover
}

/// Verifies a proof both as a struct and as serialised bytes, asserts that the results agree, and
/// returns the result.
pub fn verdict(case: &Case, proof: &Proof) -> Result<(), VerifyError> {
    let direct = verify::<Blake2s>(&case.toy.registered, proof).map(|_| ());
    assert_eq!(
        direct,
        verify_reduced::<Blake2s>(&case.toy.registered, &proof.write()).map(|_| ())
    );
    crate::recorded::assert_agrees(&case.toy.registered, proof, &direct);
    direct
}

/// Proves up to segment `index`, then asserts that exactly the equations in `violated` fail and
/// that the verifier rejects that segment with `reason`.
#[track_caller]
pub fn assert_rejected(
    case: &Case,
    dishonest_prover: &Forger,
    violated: &[&str],
    index: usize,
    reason: VerifyError,
) {
    assert_rejected_with(case, dishonest_prover, &Honest, violated, index, reason);
}

/// Like [`assert_rejected`], but with custom prover steps in segment `index`.
#[track_caller]
pub fn assert_rejected_with(
    case: &Case,
    dishonest_prover: &Forger,
    steps: &dyn Steps,
    violated: &[&str],
    index: usize,
    reason: VerifyError,
) {
    let forged = dishonest_prover.prove_with(index, &|s| if s == index { steps } else { &Honest });
    let violated: Vec<String> = violated.iter().map(|b| format!("{index} {b}")).collect();
    assert_eq!(
        forged.violations, violated,
        "the forgery violates different equations than expected"
    );
    assert_eq!(verdict(case, &forged.proof), segment_error(index, reason));
}

/// The last stage that was forged. All later stages are recomputed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stage {
    /// The attention output, before its projection.
    Mix,
    /// The residual stream between attention and the feed-forward block.
    Middle,
    /// The normalised input of the feed-forward block.
    Normed,
    /// The feed-forward block's activations, before the down projection.
    Inner,
    /// The residual stream at the end of the layer.
    Out,
}

/// A predicate `(head, i, j)`: whether query row `i` of that head attends to key row `j`.
pub type AttentionMask<'a> = &'a dyn Fn(usize, usize, usize) -> bool;

/// Returns the honest attention mask of layer `l`.
pub fn honest_mask(case: &Case, l: usize) -> impl Fn(usize, usize, usize) -> bool + use<> {
    let visible_ranges = visible(&case.input, case.model_descriptor().layers[l].window);
    move |_, i, j| (visible_ranges[i].0 as usize..visible_ranges[i].1 as usize).contains(&j)
}

/// Returns `E(i)` and `E(i - 1)`, where `E(i)` is the tabulated attention weight of a key whose
/// shifted score is `i` below the softmax normaliser. A negative `i` gives `2^20`, far above any
/// valid weight.
pub fn exponential(i: i64) -> [i64; 2] {
    // Cached, because this function is called millions of times.
    static TABLES: OnceLock<[Arc<Vec<i32>>; 2]> = OnceLock::new();
    TABLES
        .get_or_init(|| exp_tables().language)
        .each_ref()
        .map(|table| usize::try_from(i).map_or(1 << 20, |i| table.get(i).map_or(0, |&v| v.into())))
}

/// Recomputes the softmax normalisers and the attention output of layer `l`. Adds
/// `nudge(head, query)` to each normaliser.
pub fn recompute_attention(
    case: &Case,
    trace: &mut Int16Trace,
    l: usize,
    is_visible: AttentionMask<'_>,
    nudge: &dyn Fn(usize, usize) -> i64,
) {
    let descriptor = case.model_descriptor();
    let rows = case.rows();
    let layer = &mut trace.layers[l];
    let heads = descriptor.heads as usize;
    let kv_heads = descriptor.kv_heads as usize;
    let part_log = descriptor.order().part_log();
    for (head_index, i) in (0..heads).flat_map(|head_index| (0..rows).map(move |i| (head_index, i)))
    {
        let key = |j: usize| {
            i64::from(
                layer.scores[(head_index * rows + j) * rows + i]
                    >> descriptor.layers[l].score_shift,
            )
        };
        let visible_keys: Vec<usize> = (0..rows)
            .filter(|&j| is_visible(head_index, i, j))
            .collect();
        let total_weight = |lambda: i64| {
            visible_keys
                .iter()
                .map(|&j| exponential(lambda - key(j))[0])
                .sum::<i64>()
        };
        let max_key = visible_keys.iter().map(|&j| key(j)).max().unwrap();
        // The normaliser is the smallest value for which the weights sum to at most `2^15`.
        let lambda = (max_key..)
            .find(|&lambda| total_weight(lambda) <= 1 << 15)
            .unwrap()
            + nudge(head_index, i);
        layer.lambda[head_index * rows + i] = lambda as i32;
        for c in 0..descriptor.head_dim as usize {
            let value = |j: usize| {
                i64::from(
                    layer.qkv[2].y[descriptor.order().proof_index(
                        part_log,
                        kv_heads,
                        head_index % kv_heads,
                        c,
                    ) * rows
                        + j],
                )
            };
            let sum = visible_keys
                .iter()
                .map(|&j| exponential(lambda - key(j))[0] * value(j))
                .sum::<i64>();
            layer.mix_acc[descriptor
                .order()
                .proof_index(part_log, heads, head_index, c)
                * rows
                + i] = sum as i32;
        }
    }
    layer.mix = layer
        .mix_acc
        .iter()
        .map(|&a| ((i64::from(a) + (1 << 14)) >> 15) as i16)
        .collect();
}

/// Recomputes layer `l` after `stage`, all later layers and the head.
pub fn recompute(case: &Case, trace: &mut Int16Trace, l: usize, stage: Stage) {
    let descriptor = case.model_descriptor();
    let segments = &case.toy.model.weights.segments;
    let spec = &descriptor.layers[l];
    let matrices = &segments[l + 1].matrices;
    let input = input_stream(trace, l + 1).to_vec();
    let layer = &mut trace.layers[l];
    if stage <= Stage::Mix {
        layer.attn = add_to_stream(
            descriptor,
            &spec.o,
            &matrices[int16_slot::O],
            &input,
            &widen(&layer.mix),
        );
    }
    if stage <= Stage::Middle {
        layer.ffn_norm = norm(case, &layer.attn.x, spec.ffn_norm.eps, 0, 0);
    }
    if stage <= Stage::Normed {
        feed_forward(spec, matrices, layer);
    }
    if stage <= Stage::Inner {
        layer.ffn = add_to_stream(
            descriptor,
            &spec.down,
            &matrices[matrices.len() - 1],
            &layer.attn.x,
            &widen(&layer.inner),
        );
    }
    layer.norm = norm(case, &layer.ffn.x, descriptor.norm_before(l + 1).eps, 0, 0);
    for next in l + 1..descriptor.layers.len() {
        let x = input_stream(trace, next + 1).to_vec();
        trace.layers[next] =
            int16::layer(descriptor, next, &segments[next + 1], &x, &case.input).unwrap();
    }
    trace.head = int16::head(
        descriptor,
        &segments[case.head_segment()],
        input_stream(trace, case.head_segment()),
        &case.input,
    )
    .unwrap();
}

fn widen<T: Copy + Into<i64>>(v: &[T]) -> Vec<i64> {
    v.iter().map(|&x| x.into()).collect()
}

/// Computes `sum_k W[n][k] v[k][t]` for each output `n` and token row `t`, in channel-major order.
fn matrix_product(matrix: &Matrix, v: &[i64]) -> Vec<i32> {
    let rows = v.len() / matrix.inputs;
    let weight = |at: usize| i64::from(matrix.data[at]) + 256 * i64::from(matrix.high[at]);
    let cell = |n: usize, t: usize| {
        (0..matrix.inputs)
            .map(|k| weight(n * matrix.inputs + k) * v[k * rows + t])
            .sum::<i64>() as i32
    };
    (0..matrix.outputs * rows)
        .map(|i| cell(i / rows, i % rows))
        .collect()
}

/// Recomputes the feed-forward block from its normalised input up to the down projection's input.
fn feed_forward(spec: &Int16Layer, matrices: &[Matrix], layer: &mut Int16LayerTrace) {
    let u = widen(&layer.ffn_norm.u);
    let rows = layer.attn.x.len() / matrices[int16_slot::O].outputs;
    let project = |m: &Matrix, bias: &[i32]| {
        let acc = matrix_product(m, &u);
        let y = |(i, &a): (usize, &i32)| {
            ((i64::from(a) + i64::from(bias.get(i / rows).copied().unwrap_or(0)) + (1 << 14)) >> 15)
                as i16
        };
        let y = acc.iter().enumerate().map(y).collect();
        int16::ProjectionTrace { acc, y }
    };
    layer.gate = project(&matrices[int16_slot::GATE], &spec.gate_bias);
    let activations: Vec<i32> = layer
        .gate
        .y
        .iter()
        .map(|&y| spec.activation[(i32::from(y) + (1 << 15)) as usize])
        .collect();
    let Some(shift) = spec.gated else {
        layer.inner = activations;
        return;
    };
    layer.up = project(&matrices[int16_slot::UP], &[]);
    let pairs = activations.iter().zip(&layer.up.y);
    layer.inner = pairs
        .map(|(&g, &t)| ((i64::from(g) * i64::from(t) + (1 << (shift - 1))) >> shift) as i32)
        .collect();
    layer.act = activations;
}

/// Projects `branch` with `matrix` and adds the result to the residual stream. The branch is
/// multiplied in a low and a high part, and the stream wraps around modulo `2^stream_log`.
fn add_to_stream(
    descriptor: &Int16Model,
    projection: &ResidualProjection,
    matrix: &Matrix,
    stream: &[i32],
    branch: &[i64],
) -> ResidualAddTrace {
    let rows = branch.len() / matrix.inputs;
    let modulus = 1i64 << descriptor.stream_log;
    let low = matrix_product(
        matrix,
        &branch
            .iter()
            .map(|v| v.rem_euclid(1 << projection.low))
            .collect::<Vec<i64>>(),
    );
    let high = matrix_product(
        matrix,
        &branch
            .iter()
            .map(|v| v.div_euclid(1 << projection.low))
            .collect::<Vec<i64>>(),
    );
    let sum = |i: usize| {
        let carry =
            (i64::from(low[i]) + (1 << (projection.low - 1))).div_euclid(1 << projection.low);
        let bias = i64::from(projection.bias.get(i / rows).copied().unwrap_or(0));
        let change = (i64::from(high[i]) + carry + bias + ((1 << projection.shift) >> 1))
            .div_euclid(1 << projection.shift);
        ((i64::from(stream[i]) + change + modulus / 2).rem_euclid(modulus) - modulus / 2) as i32
    };
    ResidualAddTrace {
        x: (0..stream.len()).map(sum).collect(),
        low,
        high,
    }
}

/// Computes the norm of every row. Adds `d_sigma` and `d_scale` to the first row's sigma and scale,
/// and derives the remaining values from them.
pub fn norm(case: &Case, x: &[i32], eps: u64, d_sigma: i64, d_scale: i64) -> NormTrace {
    let rows = case.rows();
    let mut out = NormTrace {
        u: vec![0; x.len()],
        ..NormTrace::default()
    };
    for t in 0..rows {
        let cells: Vec<usize> = (t..x.len()).step_by(rows).collect();
        let sum_of_squares = cells
            .iter()
            .map(|&k| i64::from(x[k]).pow(2) as u64)
            .sum::<u64>()
            + eps;
        // Sigma is the number of base-4 digits dropped to index the reciprocal table, which ends at
        // 16,320. `mantissa` is the scale `32000 2^14 / sqrt(sum_of_squares)` with 8 fractional
        // bits.
        let sigma = (1..).find(|k| sum_of_squares >> (2 * k) < 16_320).unwrap()
            + if t == 0 { d_sigma } else { 0 };
        let recip = ((32_000u64 << 7).pow(2) / (sum_of_squares >> (2 * sigma))).isqrt();
        let mantissa = ((recip << 15) >> sigma) as i64 + if t == 0 { d_scale } else { 0 };
        for k in cells {
            let x = i64::from(x[k]);
            out.u[k] = ((x * (mantissa >> 8) + x.div_euclid(256) * (mantissa & 255) + (1 << 13))
                >> 14) as i16;
        }
        out.s.push(sum_of_squares);
        out.sigma.push(sigma as u8);
        out.recip.push(recip as i32);
        out.mantissa.push(mantissa as u32);
    }
    out
}

#[test]
fn recomputing_an_honest_layer_changes_nothing() {
    for case in [gated_case(), ungated_case()] {
        assert_eq!(
            (case.rows(), infer::padded_length(case.input.tokens())),
            (8, 8)
        );
        for l in 0..case.model_descriptor().layers.len() {
            for stage in [
                Stage::Mix,
                Stage::Middle,
                Stage::Normed,
                Stage::Inner,
                Stage::Out,
            ] {
                let mut recomputed = case.honest_trace.clone();
                recompute_attention(case, &mut recomputed, l, &honest_mask(case, l), &|_, _| 0);
                recompute(case, &mut recomputed, l, stage);
                assert!(recomputed == case.honest_trace, "{stage:?} of layer {l}");
            }
        }
    }
}

#[test]
fn honest_proofs_of_int16_decoders_are_accepted() {
    for case in [gated_case(), ungated_case(), long_case()] {
        let forged = forger(case, &case.honest_trace).prove();
        assert_eq!(forged.violations, [""; 0]);
        assert_eq!(verdict(case, &forged.proof), Ok(()));
    }
}
