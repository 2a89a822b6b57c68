//! Defines the gated delta rule and the output gate, in the order and with the symbols of
//! `docs/specification/delta-rule.md`. Numbers are whole here, and never split into limbs.

use super::{norm, products, project, rounded, weight};
use obelysk_model::infer::int16::{Int16LayerTrace, padded_rows};
use obelysk_model::weights::{LayerMatrices, Matrix};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::{
    DeltaHead, DeltaRule, FeatureMatrix, Int16Layer, Int16Model, NormSpec,
};
use obelysk_protocol::circuit::int16::delta::{GateTables, SiluTable, decays, rates, row};
use std::ops::Range;

type Vector = Vec<i64>;

fn wrapped(value: i64, bits: u8) -> i64 {
    (value + (1 << (bits - 1))).rem_euclid(1 << bits) - (1 << (bits - 1))
}

/// Rounds an update or a state from `2^10 High + Low`. Its range is shifted by half a low limb.
fn settled(total: i64, bits: u8) -> i64 {
    wrapped(rounded(rounded(total, 10), 4) + 512, bits) - 512
}

fn decay(index: i64) -> i64 {
    decays()
        .get(index as usize)
        .map_or(0, |&value| value.into())
}

fn dot(a: &[i64], b: &[i64]) -> i64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

fn scaled(factor: i64, vector: &[i64]) -> Vector {
    vector
        .iter()
        .map(|value| rounded(factor * value, 15))
        .collect()
}

fn normed(eps: u64, x: impl Iterator<Item = i64>) -> Vector {
    let x: Vec<i32> = x.map(|x| x as i32).collect();
    norm(&NormSpec { eps }, &x, 1)
        .u
        .into_iter()
        .map(i64::from)
        .collect()
}

/// The inputs of one value head at one position.
struct Token {
    q: Vector,
    k: Vector,
    v: Vector,
    /// The gates a and b.
    gates: [i16; 2],
}

/// Returns the normalised output of one head at each position of a sequence.
fn recur(rule: &DeltaRule, head: &DeltaHead, tokens: &[Token]) -> Vec<Vector> {
    let dim = rule.head_dim as usize;
    let tables = GateTables::of(rule.gates.fraction);
    // Indexed by value channel, and then by key channel.
    let mut state = vec![vec![0; dim]; dim];
    let mut fraction = 0;
    let mut outputs = Vec::new();
    for chunk in tokens.chunks(DeltaRule::CHUNK) {
        let mut clocks: Vector = Vec::new();
        // Indexed by channel, and then by row.
        let mut updates: Vec<Vector> = vec![Vec::new(); dim];
        for (t, token) in chunk.iter().enumerate() {
            let [a, b] = token.gates.map(row);
            fraction += i64::from(rates()[tables.slowness[a] as usize + head.offset as usize]);
            clocks.push(clocks.last().unwrap_or(&0) + (fraction >> 14));
            fraction %= 1 << 14;
            let beta = i64::from(tables.strength[b]);
            let mu = rounded(i64::from(head.gain) * i64::from(tables.sigmoid[b]), 12);
            let pair = |vector: &[i64], j: usize| {
                decay(clocks[t] - clocks[j]) * rounded(dot(vector, &chunk[j].k), 15)
            };
            let of_update = |j| rounded(beta * rounded(pair(&token.k, j), 14), 15);
            let of_update: Vector = (0..t).map(of_update).collect();
            let of_output: Vector = (0..=t).map(|j| rounded(pair(&token.q, j), 15)).collect();
            let gamma = decay(clocks[t]);
            let key = scaled(rounded(gamma * beta, 14), &token.k);
            let query = scaled(gamma, &token.q);
            let output = (0..dim).map(|c| {
                let predicted = dot(&key, &state[c]) + dot(&of_update, &updates[c]);
                updates[c].push(settled(mu * token.v[c] - predicted, 20));
                wrapped(
                    rounded(dot(&query, &state[c]) + dot(&of_output, &updates[c]), 10),
                    26,
                )
            });
            outputs.push(normed(head.eps, output));
        }
        let last = clocks[chunk.len() - 1];
        let written = |(token, clock): (&Token, &i64)| scaled(decay(last - clock), &token.k);
        let written: Vec<Vector> = chunk.iter().zip(&clocks).map(written).collect();
        for (column, updates) in state.iter_mut().zip(&updates) {
            for (c, entry) in column.iter_mut().enumerate() {
                let added: i64 = written.iter().zip(updates).map(|(key, u)| key[c] * u).sum();
                *entry = settled(decay(last) * *entry + added, 22);
            }
        }
    }
    outputs
}

/// Returns the rows of each sequence. The last one has the padding.
fn sequences(input: &PublicInput) -> Vec<Range<usize>> {
    let starts = input.rows().into_iter().filter(|row| row.position == 0);
    let bounds: Vec<usize> = starts
        .map(|row| row.start as usize)
        .chain([padded_rows(input)])
        .collect();
    bounds.windows(2).map(|pair| pair[0]..pair[1]).collect()
}

/// Returns the normalised outputs of a delta slice whose norm is `u`.
pub(super) fn delta_rule(
    descriptor: &Int16Model,
    rule: &DeltaRule,
    matrices: &LayerMatrices<'_, Matrix>,
    u: &[i16],
    input: &PublicInput,
) -> Vec<i32> {
    let rows = padded_rows(input);
    let dim = rule.head_dim as usize;
    let key_heads = rule.key_heads as usize;
    let x = project(matrices.feature(FeatureMatrix::DeltaQkv), [&[]; 2], u, rows).y;
    let u: Vec<i32> = u.iter().map(|&u| u.into()).collect();
    let gate_sums = products(matrices.feature(FeatureMatrix::DeltaGates), &u, rows);
    let taps = matrices.feature(FeatureMatrix::DeltaTaps);
    // `head` counts the heads of queries, keys and values in turn.
    let silu = |kind: usize, head: usize, first: usize, t: usize| -> Vector {
        let scale = rule.convolutions[kind];
        let cell = |c: usize| {
            let channel = rule.channel(head, c);
            let tap = |i: usize| {
                weight(
                    taps,
                    channel % taps.outputs,
                    8 * (channel / taps.outputs) + 2 * i,
                )
            };
            let terms = (0..DeltaRule::TAPS.min(t - first + 1))
                .map(|i| tap(i) * i64::from(x[channel * rows + t - i]));
            let y = wrapped(rounded(terms.sum(), scale.shift), 16);
            i64::from(SiluTable::of(scale.fraction).values()[row(y as i16)])
        };
        (0..dim).map(cell).collect()
    };
    let gate = |gate: usize, bias: i32, t: usize| {
        let set_heads = 1 << rule.set_log();
        let output = ((gate / set_heads) << rule.gate_blocks(descriptor).log) + gate % set_heads;
        let sum = i64::from(gate_sums[output * rows + t]) + i64::from(bias);
        wrapped(rounded(sum, rule.gates.shift), 16) as i16
    };
    let mut out = vec![0; rule.heads.len() * dim * rows];
    for sequence in sequences(input) {
        for (h, head) in rule.heads.iter().enumerate() {
            let token = |t: usize| {
                let [q, k] = [0, 1].map(|kind| {
                    let values = silu(kind, kind * key_heads + h % key_heads, sequence.start, t);
                    normed(rule.eps[kind], values.into_iter().map(|value| 256 * value))
                });
                Token {
                    q,
                    k,
                    v: silu(2, 2 * key_heads + h, sequence.start, t),
                    gates: [gate(h, head.bias, t), gate(rule.heads.len() + h, 0, t)],
                }
            };
            let tokens: Vec<Token> = sequence.clone().map(token).collect();
            for (t, output) in sequence.clone().zip(recur(rule, head, &tokens)) {
                for (c, value) in output.into_iter().enumerate() {
                    out[rule.channel(h, c) * rows + t] = value as i32;
                }
            }
        }
    }
    out
}

/// Fills in the output gate's trace, and returns the gated `values`.
pub(super) fn output_gate(
    spec: &Int16Layer,
    matrices: &LayerMatrices<'_, Matrix>,
    values: &[i32],
    trace: &mut Int16LayerTrace,
) -> Vec<i32> {
    let matrix = matrices.feature(FeatureMatrix::OutputGate);
    trace.gate = project(matrix, [&[]; 2], &trace.u, values.len() / matrix.outputs);
    trace.act = trace
        .gate
        .y
        .iter()
        .map(|&z| spec.activation[row(z)])
        .collect();
    let shift = spec.gated.unwrap_or(0);
    let product = |(&act, &y): (&i32, &i32)| rounded(i64::from(act) * i64::from(y), shift) as i32;
    trace.inner = trace.act.iter().zip(values).map(product).collect();
    trace.inner.clone()
}
