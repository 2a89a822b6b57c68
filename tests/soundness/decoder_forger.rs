//! Helpers for forging witnesses of int8 decoders: two registered toy models with their honest
//! traces, recomputation of a layer from a forged stage onwards, and verification of the resulting
//! proof.
//!
//! The recomputation follows the integer semantics and is independent of the executor.

use crate::equations;
use crate::harness::{Forger, Honest, Toy, segment_error};
use crate::recompute::{clipped, clipped_projection, product, requantised, to_i64};
use obelysk_model::infer::decoder::{
    self, AccumulatedTrace, BranchNormTrace, BranchTrace, DecoderTrace, RmsTrace, generate,
    softmax_input,
};
use obelysk_model::tables::exp_at;
use obelysk_model::weights::{DecoderSlots, Matrix};
use obelysk_model::{IntegerModel, infer};
use obelysk_protocol::circuit::descriptor::{Accumulated, Branch, Decoder, DecoderLayer};
use obelysk_protocol::circuit::norm::shift_powers;
use obelysk_protocol::circuit::{self, PublicInput, Sequence, exp_tables, segment_count};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::mode::MODE_FORKED;
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_shard::witness::decoder::{Trace, columns_without_multiplicities};
use obelysk_test_models::toy::{self, DecoderToy, Prng, decoder_of};
use std::sync::OnceLock;

/// Prompt and completion lengths. They give two sequences of 4 and 2 rows followed by two padding
/// rows; the head has three checked rows and one padding row.
pub const LENGTHS: [(u32, u32); 2] = [(3, 2), (2, 1)];
/// Number of rows, including padding.
pub const ROWS: usize = 8;

/// A registered decoder, prompts with their completions, and the honest trace.
pub struct Case {
    pub toy: Toy,
    pub input: PublicInput,
    pub honest_trace: DecoderTrace,
}

impl Case {
    pub fn new(model: IntegerModel) -> Self {
        let input = generate_input(&model, &LENGTHS);
        let honest = decoder::run(&model, &input).unwrap();
        assert_eq!(honest.t_pad, ROWS);
        Self {
            toy: Toy::new(model),
            input,
            honest_trace: honest,
        }
    }

    pub fn descriptor(&self) -> &Decoder {
        decoder_of(&self.toy.model)
    }

    pub fn layer(&self, l: usize) -> &DecoderLayer {
        &self.descriptor().layers[l]
    }

    /// Returns whether row `i` may attend to row `j` in layer `l`.
    pub fn is_visible(&self, l: usize, i: usize, j: usize) -> bool {
        decoder::visible(&self.input.rows(), self.layer(l).window, i, j)
    }
}

/// Returns a toy with plain attention in query groups of three, an odd number of parts per head,
/// and a sliding window in the second layer.
pub fn plain_case() -> &'static Case {
    static CASE: OnceLock<Case> = OnceLock::new();
    let toy = DecoderToy {
        seed: 5,
        group: 3,
        kv_heads: 2,
        head_dim: 12,
        window: 2,
        layers: 2,
        ..DecoderToy::default()
    };
    CASE.get_or_init(|| Case::new(toy::decoder(&toy)))
}

/// Returns a toy with per-head norms, capped scores, branch norms and two limbs everywhere.
pub fn all_options_case() -> &'static Case {
    static CASE: OnceLock<Case> = OnceLock::new();
    CASE.get_or_init(|| {
        Case::new(toy::decoder(&DecoderToy {
            group: 2,
            head_dim: 8,
            ..crate::decoder_circuits::ALL_OPTIONS_TOY
        }))
    })
}

/// Returns random prompts with the completions that the model generates for them.
pub fn generate_input(model: &IntegerModel, lengths: &[(u32, u32)]) -> PublicInput {
    let descriptor = decoder_of(model);
    let mut rng = Prng::new(77);
    let mut ids = Vec::new();
    for &(prompt, completion) in lengths {
        let start = ids.len();
        ids.extend((0..prompt).map(|_| rng.range(0, descriptor.vocab as i32 - 1) as u32));
        ids.extend(
            generate(
                descriptor,
                &model.weights,
                &ids[start..],
                completion as usize,
                &[],
            )
            .unwrap(),
        );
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

/// Returns a forger that offers `trace` as the registered model's witness for the case's own input.
pub fn forger(case: &'static Case, trace: &DecoderTrace) -> Forger {
    forger_claiming(case, trace, &case.input)
}

/// Returns a forger that offers `trace` as the registered model's witness for the input `claimed`.
pub fn forger_claiming(case: &'static Case, trace: &DecoderTrace, claimed: &PublicInput) -> Forger {
    let descriptor = case.descriptor();
    let model = &case.toy.model;
    let targets: Vec<u32> = claimed.checked().iter().map(|c| c.target).collect();
    let segments = 0..segment_count(&model.descriptor);
    let circuits: Vec<_> = segments
        .map(|s| circuit::build(&model.descriptor, &exp_tables(), claimed, s).unwrap())
        .collect();
    let columns = circuits.iter().enumerate().map(|(s, c)| {
        let t = match (s, descriptor.layers.get(s.wrapping_sub(1))) {
            (0, _) => Trace::Embed(&trace.embed),
            (_, Some(spec)) => Trace::Layer {
                spec,
                input: trace.segment_input(s),
                trace: &trace.layers[s - 1],
            },
            _ => Trace::Head {
                input: trace.segment_input(s),
                trace: &trace.head,
                targets: &targets,
            },
        };
        columns_without_multiplicities(descriptor, c, t).unwrap()
    });
    let columns = columns.collect();
    let mut forger = Forger {
        toy: &case.toy,
        ids: claimed.ids.clone(),
        sequences: claimed.sequences.clone(),
        output: Vec::new(),
        mode: MODE_FORKED,
        committed: vec![None; circuits.len()],
        circuits,
        columns,
        boundary_from_receiver: false,
        unchained: false,
    };
    (0..forger.circuits.len()).for_each(|s| forger.recount(s));
    forger
}

pub fn verdict(case: &Case, proof: &Proof) -> Result<(), VerifyError> {
    let verdict = verify::<Blake2s>(&case.toy.registered, proof).map(|_| ());
    crate::recorded::assert_agrees(&case.toy.registered, proof, &verdict);
    verdict
}

/// Proves up to segment `index`, then asserts that exactly the equations in `violations` fail and
/// that the verifier rejects that segment with `reason`.
#[track_caller]
pub fn assert_rejected(
    case: &Case,
    forger: &Forger,
    violations: &[&str],
    index: usize,
    reason: VerifyError,
) {
    let forged = forger.prove_with(index, &|_| &Honest);
    assert_eq!(
        forged.violations, violations,
        "the forgery violates different equations than expected"
    );
    assert_eq!(verdict(case, &forged.proof), segment_error(index, reason));
}

/// Returns the column name and row of a cell, given its index across all blocks of a column.
pub fn cell(
    forger: &Forger,
    segment: usize,
    name: &dyn Fn(usize) -> String,
    index: usize,
) -> (String, usize) {
    let c = &forger.circuits[segment];
    let rows = 1usize << c.columns[equations::column_index(c, &name(0))].log_size;
    (name(index / rows), index % rows)
}

/// Returns the index, in the proof's channel order, of channel `c` of head `hh` out of `heads`.
/// That order splits each head into parts of `2^part_log` channels, and lists the first parts of
/// all heads before the second parts.
pub fn channel_index(
    descriptor: &Decoder,
    heads: usize,
    part_log: usize,
    hh: usize,
    c: usize,
) -> usize {
    let kv_heads = descriptor.kv_heads as usize;
    let part = 1usize << part_log;
    (c / part) * heads * part + descriptor.channel(part_log, hh / kv_heads, hh % kv_heads, c % part)
}

/// The stage of a layer that was forged. Recomputation resumes after it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Stage {
    /// Queries and keys after the rotary embedding.
    Rotated,
    /// Attention scores.
    Scores,
    /// The attention output.
    Mix,
    /// The residual stream after the attention branch.
    Mid,
    /// The norm that feeds the gate and up projections.
    Gate,
    /// The gate's activation and the up projection.
    Act,
    /// The gated product before rounding.
    Product,
    /// The gated product after rounding and clipping.
    Hidden,
    /// The down projection.
    Down,
    /// The layer's output.
    Out,
}

pub const STAGES: [Stage; 10] = [
    Stage::Rotated,
    Stage::Scores,
    Stage::Mix,
    Stage::Mid,
    Stage::Gate,
    Stage::Act,
    Stage::Product,
    Stage::Hidden,
    Stage::Down,
    Stage::Out,
];

/// Recomputes layer `l` after `stage`, all later layers and the head.
pub fn recompute(case: &Case, trace: &mut DecoderTrace, l: usize, stage: Stage) {
    recompute_with_mask(case, trace, l, stage, &|_, i, j| case.is_visible(l, i, j));
}

/// A predicate `(hh, i, j)`: whether query row `i` of head `hh` attends to key row `j`.
pub type AttentionMask<'a> = &'a dyn Fn(usize, usize, usize) -> bool;

/// Like [`recompute`], but with a custom attention mask.
pub fn recompute_with_mask(
    case: &Case,
    trace: &mut DecoderTrace,
    l: usize,
    stage: Stage,
    is_visible: AttentionMask<'_>,
) {
    let descriptor = case.descriptor();
    let spec = case.layer(l);
    let matrices = &case.toy.model.weights.segments[l + 1].matrices;
    let slots = DecoderSlots::new(descriptor);
    let input = trace.segment_input(l + 1).to_vec();
    let x = &mut trace.layers[l];
    if stage <= Stage::Rotated {
        x.scores = scores(descriptor, &x.q.rot, &x.k.rot, &|hh| {
            hh % descriptor.kv_heads as usize
        });
    }
    if stage <= Stage::Scores {
        (x.lambda, x.mix_acc) = softmax(descriptor, spec, &x.scores, &x.v.y, is_visible);
        x.mix = x
            .mix_acc
            .iter()
            .map(|&a| ((i64::from(a) + (1 << 13)) >> 14) as i16)
            .collect();
    }
    if stage <= Stage::Mix {
        x.o = accumulate(&matrices[slots.o.clone()], spec.o, &x.mix);
        x.attn = branch(&spec.attn_branch, &input, &x.o.t_hat);
    }
    if stage <= Stage::Mid {
        x.ffn_norm = rms(&x.attn.x, spec.ffn_norm.eps, 0);
    }
    if stage <= Stage::Gate {
        let acc = product(&matrices[slots.gate], &to_i64(&x.ffn_norm.u), ROWS);
        x.gate.y = requantised(&spec.gate, &acc, ROWS);
        x.gate.acc = acc.iter().map(|&a| a as i32).collect();
        x.act = x
            .gate
            .y
            .iter()
            .map(|&y| spec.activation[(y + (1 << 15)) as usize])
            .collect();
        x.up = clipped_projection(&matrices[slots.up], spec.up.e, &to_i64(&x.ffn_norm.u), ROWS);
    }
    if stage <= Stage::Act {
        x.product.acc = x
            .act
            .iter()
            .zip(&x.up.t_hat)
            .map(|(&g, &t)| i32::from(g) * i32::from(t))
            .collect();
    }
    if stage <= Stage::Product {
        x.product.t_hat = x
            .product
            .acc
            .iter()
            .map(|&a| clipped(a.into(), spec.product.e) as i16)
            .collect();
    }
    if stage <= Stage::Hidden {
        x.down = accumulate(
            &matrices[slots.down..=slots.down],
            spec.down,
            &x.product.t_hat,
        );
    }
    if stage <= Stage::Down {
        x.ffn = branch(&spec.ffn_branch, &x.attn.x, &x.down.t_hat);
    }
    let segments = &case.toy.model.weights.segments;
    let rows = case.input.rows();
    for next in l + 1..descriptor.layers.len() {
        let x = trace.segment_input(next + 1).to_vec();
        trace.layers[next] = decoder::layer(
            descriptor,
            &descriptor.layers[next],
            &segments[next + 1],
            &x,
            &rows,
            ROWS,
        )
        .unwrap();
    }
    let checked: Vec<u32> = case.input.checked().iter().map(|c| c.row).collect();
    let end = descriptor.layers.len() + 1;
    trace.head = decoder::head(
        descriptor,
        &segments[end],
        trace.segment_input(end),
        &checked,
        ROWS,
    )
    .unwrap();
}

/// Computes the score of every query-key pair. `key` maps each query head to its key head.
pub fn scores(
    descriptor: &Decoder,
    q: &[i32],
    k: &[i32],
    key: &dyn Fn(usize) -> usize,
) -> Vec<i32> {
    let heads = descriptor.heads as usize;
    let kv_heads = descriptor.kv_heads as usize;
    let head_dim = descriptor.head_dim as usize;
    let at = |heads: usize, hh: usize, c: usize, t: usize| {
        channel_index(descriptor, heads, descriptor.pair_log(), hh, c) * ROWS + t
    };
    let score = |hh: usize, j: usize, i: usize| -> i64 {
        (0..head_dim)
            .map(|c| i64::from(q[at(heads, hh, c, i)]) * i64::from(k[at(kv_heads, key(hh), c, j)]))
            .sum()
    };
    let mut out = Vec::with_capacity(heads * ROWS * ROWS);
    for hh in 0..heads {
        out.extend((0..ROWS * ROWS).map(|cell| score(hh, cell / ROWS, cell % ROWS) as i32));
    }
    out
}

/// Computes the softmax normalisers and the accumulators of the attention output. A query's
/// normaliser `lambda` is the smallest integer for which its weights `exp_at(lambda - key)` sum to
/// at most `2^18`, where `key` is a score as the softmax reads it.
fn softmax(
    descriptor: &Decoder,
    spec: &DecoderLayer,
    scores: &[i32],
    v: &[i32],
    is_visible: AttentionMask<'_>,
) -> (Vec<i32>, Vec<i32>) {
    let heads = descriptor.heads as usize;
    let kv_heads = descriptor.kv_heads as usize;
    let head_dim = descriptor.head_dim as usize;
    let mut lambdas = Vec::new();
    let mut mix = vec![0i32; heads * head_dim * ROWS];
    for (hh, i) in (0..heads).flat_map(|hh| (0..ROWS).map(move |i| (hh, i))) {
        let key = |j: usize| i64::from(softmax_input(spec, scores[(hh * ROWS + j) * ROWS + i]));
        let visible_keys: Vec<usize> = (0..ROWS).filter(|&j| is_visible(hh, i, j)).collect();
        let mass = |lambda: i64| {
            visible_keys
                .iter()
                .map(|&j| exp_at(lambda - key(j)))
                .sum::<i64>()
        };
        let max_key = visible_keys.iter().map(|&j| key(j)).max().unwrap();
        let lambda = (max_key..).find(|&l| mass(l) <= 1 << 18).unwrap();
        for c in 0..head_dim {
            let value = |j: usize| {
                i64::from(
                    v[channel_index(
                        descriptor,
                        kv_heads,
                        descriptor.part_log(),
                        hh % kv_heads,
                        c,
                    ) * ROWS
                        + j],
                )
            };
            let sum: i64 = visible_keys
                .iter()
                .map(|&j| exp_at(lambda - key(j)) * value(j))
                .sum();
            mix[channel_index(descriptor, heads, descriptor.part_log(), hh, c) * ROWS + i] =
                sum as i32;
        }
        lambdas.push(lambda as i32);
    }
    (lambdas, mix)
}

/// Multiplies `x` by a matrix whose inputs are split over `parts`, with one accumulator per limb,
/// then rounds and clips the total.
fn accumulate(parts: &[Matrix], spec: Accumulated, x: &[i16]) -> AccumulatedTrace {
    let limb = |l: u8, v: i16| {
        if spec.limbs == 1 {
            v
        } else {
            [v & 255, v >> 8][usize::from(l)]
        }
    };
    let sum = |l: u8| {
        let mut total = Vec::new();
        let mut rest = x;
        for m in parts {
            let (part, tail) = rest.split_at(m.inputs * ROWS);
            rest = tail;
            let acc = product(
                m,
                &part
                    .iter()
                    .map(|&v| limb(l, v).into())
                    .collect::<Vec<i64>>(),
                ROWS,
            );
            total.resize(acc.len(), 0);
            total.iter_mut().zip(acc).for_each(|(t, a)| *t += a);
        }
        total.into_iter().map(|v| v as i32).collect::<Vec<i32>>()
    };
    let acc: Vec<Vec<i32>> = (0..spec.limbs).map(sum).collect();
    let total = |k: usize| {
        acc.iter()
            .enumerate()
            .map(|(l, a)| i64::from(a[k]) << (8 * l))
            .sum()
    };
    AccumulatedTrace {
        t_hat: (0..acc[0].len())
            .map(|k| clipped(total(k), spec.e) as i16)
            .collect(),
        acc,
    }
}

/// Returns the quotients and remainders `(q, rho)` of `m v + 2^(w-1)` divided by `2^w`, for each
/// value `v` and its channel's multiplier `m`.
fn scale_and_round(mult: &[i32], values: &[i16], w: u8) -> (Vec<i32>, Vec<i32>) {
    let total = |(k, &v): (usize, &i16)| i64::from(mult[k / ROWS]) * i64::from(v) + (1 << (w - 1));
    let totals: Vec<i64> = values.iter().enumerate().map(total).collect();
    (
        totals.iter().map(|t| (t >> w) as i32).collect(),
        totals.iter().map(|t| (t & ((1 << w) - 1)) as i32).collect(),
    )
}

/// Scales a branch's output `t_hat`, after its optional norm, and adds it to the residual stream
/// `x`.
pub fn branch(b: &Branch, x: &[i32], t_hat: &[i16]) -> BranchTrace {
    let norm = b.norm.as_ref().map(|n| {
        let (y, rho) = scale_and_round(&n.mult, t_hat, n.shift);
        BranchNormTrace {
            norm: rms(&y, n.norm.eps, 0),
            y,
            rho,
        }
    });
    let (change, rho) =
        scale_and_round(&b.mult, norm.as_ref().map_or(t_hat, |n| &n.norm.u), b.shift);
    BranchTrace {
        norm,
        rho,
        x: x.iter().zip(change).map(|(x, c)| x + c).collect(),
    }
}

/// Computes RMSNorm over the channels. Adds `sigma_offset` to the first row's sigma (the shift that
/// brings its sum of squares into the reciprocal table) and derives the remaining values from it.
pub fn rms(x: &[i32], eps: u64, sigma_offset: i64) -> RmsTrace {
    let mut out = RmsTrace {
        x_scaled: vec![0; x.len()],
        u: vec![0; x.len()],
        ..RmsTrace::default()
    };
    for t in 0..ROWS {
        let cells: Vec<usize> = (t..x.len()).step_by(ROWS).collect();
        let s = cells
            .iter()
            .map(|&k| i64::from(x[k]).pow(2) as u64)
            .sum::<u64>()
            + eps;
        // 65,280 is the exclusive end of the reciprocal table's indices.
        let min_sigma = (0..32).find(|k| s >> (2 * k) < 65_280).unwrap();
        normalise_row(
            &mut out,
            x,
            &cells,
            s,
            min_sigma + if t == 0 { sigma_offset } else { 0 },
        );
    }
    out
}

/// Normalises `cells` with the sum of squares `s` and the shift `sigma`, and appends the row to
/// `out`.
pub fn normalise_row(out: &mut RmsTrace, x: &[i32], cells: &[usize], s: u64, sigma: i64) {
    // `recip = floor(32000 2^7 / sqrt(index))` is the table's entry. `scaled` is `x 2^(7 - sigma)`,
    // rounded, so the output `u` is about `32000 x / sqrt(s)`.
    let index = s >> (2 * sigma);
    let recip = ((32_000u64 << 7).pow(2) / index).isqrt() as i64;
    let (p1, p2, half) = shift_powers(sigma as usize);
    for &k in cells {
        let scaled = (i64::from(x[k]) * p2 + half).div_euclid(p1);
        out.x_scaled[k] = scaled as i32;
        out.u[k] = ((scaled * recip + (1 << 13)) >> 14) as i16;
    }
    out.s.push(s);
    out.sigma.push(sigma as u8);
    out.index.push(index as u32);
    out.recip.push(recip as i32);
}

#[test]
fn recomputing_an_honest_layer_changes_nothing() {
    for case in [plain_case(), all_options_case()] {
        assert_eq!(infer::padded_length(case.input.tokens()), ROWS);
        for (stage, l) in STAGES
            .into_iter()
            .flat_map(|s| (0..case.descriptor().layers.len()).map(move |l| (s, l)))
        {
            let mut recomputed = case.honest_trace.clone();
            recompute(case, &mut recomputed, l, stage);
            assert!(recomputed == case.honest_trace, "{stage:?} of layer {l}");
        }
    }
}

#[test]
fn honest_proofs_of_decoders_are_accepted() {
    for case in [plain_case(), all_options_case()] {
        let forged = forger(case, &case.honest_trace).prove();
        assert_eq!(forged.violations, [""; 0]);
        assert_eq!(verdict(case, &forged.proof), Ok(()));
    }
}
