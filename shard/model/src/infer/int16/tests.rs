//! Tests the int16 decoder's reference executor against floating-point formulas, and the other
//! executors against the reference.

mod delta;
mod features;

use super::*;
use crate::infer::{InferError, generate_batch, sample_batch};
use crate::reference::int16::run_reference;
use crate::toy::{self, Int16Toy, Prng};
use obelysk_protocol::circuit::descriptor::{Int16Layer, ResidualProjection};
use obelysk_protocol::circuit::{Sampling, Sequence};

/// Returns toy models that together cover every option, both on and off.
fn toys() -> Vec<Int16Toy> {
    let base = Int16Toy::default();
    let gpt = Int16Toy {
        rotates: false,
        positions_learned: true,
        gated: false,
        biases: true,
        ..base
    };
    vec![
        base,
        Int16Toy {
            seed: 1,
            group: 1,
            kv_heads: 3,
            width: 24,
            ffn: 40,
            ..gpt
        },
        Int16Toy {
            seed: 2,
            group: 3,
            head_dim: 12,
            window: 5,
            biases: true,
            ..base
        },
        Int16Toy {
            seed: 3,
            kv_heads: 6,
            head_dim: 4,
            window: 1,
            layers: 3,
            ..gpt
        },
    ]
}

/// Returns random token ids, split into sequences with the given (prompt, completion) lengths.
pub(super) fn random_input(seed: u64, vocab: u32, lengths: &[(u32, u32)]) -> PublicInput {
    let mut rng = Prng::new(seed ^ 0x5eed);
    let sequences: Vec<Sequence> = lengths
        .iter()
        .map(|&(prompt, completion)| Sequence::greedy(prompt, completion))
        .collect();
    let n: u32 = lengths.iter().map(|(p, c)| p + c).sum();
    let ids = (0..n)
        .map(|_| rng.range(0, vocab as i32 - 1) as u32)
        .collect();
    PublicInput {
        ids,
        sequences,
        output: Vec::new(),
    }
}

#[test]
#[ignore = "slow"]
fn fast_equals_reference_for_any_sequence_lengths() {
    for toy in toys() {
        let model = toy::int16(&toy);
        for lengths in [
            &[(1, 1)][..],
            &[(5, 2), (3, 2)],
            &[(70, 9)],
            &[(20, 1), (60, 30), (40, 40)],
        ] {
            let input = random_input(toy.seed, toy.vocab, lengths);
            assert_eq!(
                run(&model, &input),
                run_reference(&model, &input),
                "{toy:?} {lengths:?}"
            );
        }
    }
}

/// All three executors add the same biases, whether they are public in the descriptor or hidden
/// among the weights.
#[test]
fn hidden_and_public_biases_give_the_same_results() {
    for toy in toys().into_iter().filter(|toy| toy.biases) {
        let [public, hidden] = [false, true].map(|hidden_weights| {
            toy::int16(&Int16Toy {
                hidden_weights,
                ..toy
            })
        });
        assert!(
            toy::int16_of(&public).has_public_biases()
                && !toy::int16_of(&hidden).has_public_biases()
        );
        crate::check::check(&hidden.descriptor, &hidden.weights).unwrap();
        let input = random_input(toy.seed, toy.vocab, &[(5, 2), (3, 3)]);
        let [a, b] = [&public, &hidden].map(|model| run(model, &input).unwrap());
        assert!(
            a.layers
                .iter()
                .zip(&b.layers)
                .all(|(a, b)| a.ffn.x == b.ffn.x)
                && a.head.tokens == b.head.tokens,
            "{toy:?}"
        );
        assert_eq!(Ok(b), run_reference(&hidden, &input), "{toy:?}");
        let [a, b] = [&public, &hidden]
            .map(|m| generate_batch(&m.descriptor, &m.weights, &[&[1, 2], &[3]], 20, &[]).unwrap());
        assert_eq!(a, b, "{toy:?}");
    }
}

#[test]
fn a_session_rejects_rows_that_were_not_fed() {
    use crate::infer::decoder::decode::{InputToken, Session as Int8Session};

    let tokens = [1, 2, 3].map(|id| InputToken { sequence: 0, id });
    let int16 = toy::int16(&Int16Toy::default());
    let mut int16_session = decode::Session::new(toy::int16_of(&int16), 1);
    let int16_x = int16_session.feed(&int16.weights, &tokens).unwrap();
    let int8 = toy::decoder(&toy::DecoderToy::default());
    let mut int8_session = Int8Session::new(int8.descriptor.decoder().unwrap(), 1);
    let int8_x = int8_session.feed(&int8.weights, &tokens).unwrap();
    let cases: [(&[u32], _); 4] = [
        (&[0, 2], Ok(2)),
        (&[], Err(InferError::Empty)),
        (&[0, 3], Err(InferError::TooLong { tokens: 4, max: 3 })),
        (
            &[999],
            Err(InferError::TooLong {
                tokens: 1000,
                max: 3,
            }),
        ),
    ];
    for (rows, expected) in cases {
        let next = int16_session.next(&int16.weights, &int16_x, rows, 3);
        assert_eq!(next.map(|ids| ids.len()), expected, "int16, rows {rows:?}");
        let next = int8_session.next(&int8.weights, &int8_x, rows, 3);
        assert_eq!(next.map(|ids| ids.len()), expected, "int8, rows {rows:?}");
    }
}

#[test]
fn greedy_completions_match_a_full_forward_pass() {
    for toy in toys() {
        let model = toy::int16(&toy);
        let prompts: Vec<Vec<u32>> = [3usize, 66, 1]
            .map(|n| random_input(n as u64, toy.vocab, &[(n as u32, 0)]).ids)
            .into();
        let prompts: Vec<&[u32]> = prompts.iter().map(|p| &p[..]).collect();
        let out = generate_batch(&model.descriptor, &model.weights, &prompts, 12, &[]).unwrap();
        let sequences = prompts
            .iter()
            .map(|p| Sequence::greedy(p.len() as u32, 12))
            .collect();
        let ids = prompts
            .iter()
            .zip(&out)
            .flat_map(|(p, out)| [*p, out].concat())
            .collect();
        let trace = run(
            &model,
            &PublicInput {
                ids,
                sequences,
                output: Vec::new(),
            },
        )
        .unwrap();
        assert_eq!(trace.head.tokens, out.concat(), "{toy:?}");
    }
}

/// Sampling gives the same tokens in a batch, alone, and in a full forward pass. Another seed gives
/// different tokens.
#[test]
fn sampled_completions_match_a_full_forward_pass() {
    for toy in toys() {
        let model = toy::int16(&Int16Toy {
            fraction: Some(24),
            ..toy
        });
        let prompts: Vec<Vec<u32>> = [3usize, 66, 1]
            .map(|n| random_input(n as u64, toy.vocab, &[(n as u32, 0)]).ids)
            .into();
        let prompts: Vec<&[u32]> = prompts.iter().map(|p| &p[..]).collect();
        let sample = |prompts: &[&[u32]], temperature, seed| {
            let sampling = Some(Sampling { temperature, seed });
            sample_batch(
                &model.descriptor,
                &model.weights,
                prompts,
                sampling,
                12,
                &[],
            )
            .unwrap()
        };
        let out = sample(&prompts, 800, 5);
        assert_eq!(sample(&prompts[1..2], 800, 5), out[1..2], "{toy:?}");
        assert_ne!(sample(&prompts, 800, 6), out, "{toy:?}");
        assert_eq!(
            sample(&prompts, 1, 5),
            generate_batch(&model.descriptor, &model.weights, &prompts, 12, &[]).unwrap()
        );
        let sampling = Some(Sampling {
            temperature: 800,
            seed: 5,
        });
        let sequences = prompts
            .iter()
            .map(|p| Sequence {
                sampling,
                ..Sequence::greedy(p.len() as u32, 12)
            })
            .collect();
        let ids = prompts
            .iter()
            .zip(&out)
            .flat_map(|(p, out)| [*p, out].concat())
            .collect();
        let input = PublicInput {
            ids,
            sequences,
            output: Vec::new(),
        };
        let trace = run(&model, &input).unwrap();
        assert_eq!(trace.head.tokens, out.concat(), "{toy:?}");
        assert_eq!(run_reference(&model, &input).unwrap(), trace);
    }
}

#[test]
fn sampling_fails_without_a_registered_logit_scale() {
    let model = toy::int16(&Int16Toy::default());
    let sampling = Some(Sampling {
        temperature: 800,
        seed: 5,
    });
    let result = sample_batch(&model.descriptor, &model.weights, &[&[1]], sampling, 2, &[]);
    assert_eq!(result, Err(InferError::Sampling));
}

fn assert_close(name: &str, actual: f64, expected: f64, tolerance: f64) {
    assert!(
        (actual - expected).abs() <= tolerance,
        "{name}: {actual} instead of {expected}"
    );
}

/// Returns the dot product of matrix row `n` with `v`, in floating point.
fn float_dot(m: &crate::weights::Matrix, n: usize, v: &[f64]) -> f64 {
    let mut row = Vec::new();
    m.widen(n..n + 1, &mut row);
    row.iter().zip(v).map(|(&w, v)| f64::from(w) * v).sum()
}

/// Extracts all channels of token `t` from channel-major values.
fn row<T: Copy + Into<f64>>(values: &[T], rows: usize, t: usize) -> Vec<f64> {
    values
        .iter()
        .skip(t)
        .step_by(rows)
        .map(|&v| v.into())
        .collect()
}

/// Recomputes each step in floating point from the inputs that the integer step received.
#[test]
fn every_step_matches_its_floating_point_formula() {
    for toy in toys() {
        let model = toy::int16(&toy);
        let input = random_input(toy.seed, toy.vocab, &[(9, 4), (5, 2)]);
        let trace = run_reference(&model, &input).unwrap();
        let descriptor = toy::int16_of(&model);
        let rows = padded_rows(&input);
        let mut x = trace.embed.x.clone();
        for (l, spec) in descriptor.layers.iter().enumerate() {
            let layer_trace = &trace.layers[l];
            let matrices = &model.weights.segments[l + 1].matrices;
            for i in [0, 4, input.tokens() - 1] {
                assert_norm(&row(&x, rows, i), &row(&layer_trace.u, rows, i));
                let u = row(&layer_trace.u, rows, i);
                for (n, &q) in row(&layer_trace.qkv[0].y, rows, i).iter().enumerate() {
                    let bias = spec.q_bias.get(n).copied().unwrap_or(0);
                    assert_close(
                        "query",
                        q,
                        (float_dot(&matrices[0], n, &u) + f64::from(bias)) / 32_768.0,
                        0.51,
                    );
                }
                let v = row(&layer_trace.mix, rows, i);
                assert_residual_add(
                    descriptor,
                    &spec.o,
                    &matrices[3],
                    &row(&x, rows, i),
                    &v,
                    &row(&layer_trace.attn.x, rows, i),
                );
                let inner = row(&layer_trace.inner, rows, i);
                assert_feed_forward(
                    spec,
                    &row(&layer_trace.gate.y, rows, i),
                    &row(&layer_trace.up.y, rows, i),
                    &inner,
                );
                assert_residual_add(
                    descriptor,
                    &spec.down,
                    &matrices[matrices.len() - 1],
                    &row(&layer_trace.attn.x, rows, i),
                    &inner,
                    &row(&layer_trace.ffn.x, rows, i),
                );
            }
            (0..descriptor.heads as usize)
                .for_each(|head| assert_attention(descriptor, spec, layer_trace, &input, head));
            x.clone_from(&layer_trace.ffn.x);
        }
    }
}

fn assert_norm(x: &[f64], u: &[f64]) {
    // A norm scales its input to a length of 32,000. The 16,384 is its integer epsilon.
    let length = (x.iter().map(|x| x * x).sum::<f64>() + 16_384.0).sqrt();
    x.iter().zip(u).for_each(|(x, u)| {
        assert_close("norm", *u, x * 32_000.0 / length, 0.6 + u.abs() / 4_000.0)
    });
}

fn assert_residual_add(
    descriptor: &Int16Model,
    spec: &ResidualProjection,
    m: &crate::weights::Matrix,
    x: &[f64],
    v: &[f64],
    out: &[f64],
) {
    let modulus = 2f64.powi(descriptor.stream_log.into());
    for (c, (x, out)) in x.iter().zip(out).enumerate() {
        let bias = f64::from(spec.bias.get(c).copied().unwrap_or(0));
        let expected = x
            + (float_dot(m, c, v) / 2f64.powi(spec.low.into()) + bias)
                / 2f64.powi(spec.shift.into());
        assert_close(
            "stream",
            0.0,
            (out - expected) - ((out - expected) / modulus).round() * modulus,
            1.0,
        );
    }
}

fn assert_feed_forward(spec: &Int16Layer, gate: &[f64], up: &[f64], inner: &[f64]) {
    for (j, (&gate, &inner)) in gate.iter().zip(inner).enumerate() {
        let z = gate / 4096.0;
        let activation = if spec.gated.is_some() {
            crate::tables::silu
        } else {
            crate::tables::gelu
        };
        let expected = match spec.gated {
            Some(shift) => 4096.0 * activation(z) * up[j] / 2f64.powi(shift.into()),
            None => 8.0 * 4096.0 * activation(z),
        };
        assert_close(
            "inner",
            inner,
            expected,
            0.51 + up.get(j).map_or(0.0, |up| up.abs() / 8_000.0),
        );
    }
}

/// Checks one head's attention against floating point, in the model's original channel order.
fn assert_attention(
    descriptor: &Int16Model,
    spec: &Int16Layer,
    layer_trace: &Int16LayerTrace,
    input: &PublicInput,
    head: usize,
) {
    let token_rows = input.rows();
    let rows = padded_rows(input);
    let kv_heads = descriptor.kv_heads as usize;
    let dim = descriptor.head_dim as usize;
    let group = (descriptor.heads / descriptor.kv_heads) as usize;
    // The head is the `r`-th of the query heads that share KV head `kv`.
    let kv = head / group;
    let r = head % group;
    // Proof order as specified: the index within the query group, the odd factor of the KV head
    // index, the channel, then the low bits of the KV head index.
    let low = kv_heads.isolate_lowest_one();
    let proof_index = |size: usize, heads: usize, r: usize, c: usize| {
        (c / size) * heads * size
            + r * kv_heads * size
            + (kv / low) * low * size
            + (c % size) * low
            + kv % low
    };
    let part = dim.isolate_lowest_one();
    let half = if descriptor.rotates() { part / 2 } else { part };
    let rotate = |y: &[i16], heads: usize, r: usize, t: usize| -> Vec<f64> {
        let raw = |c: usize| f64::from(y[proof_index(half, heads, r, c) * rows + t]);
        let angle = |j: usize| {
            u64::from(token_rows[t].position).wrapping_mul(descriptor.frequencies[j]) as f64
                / 2f64.powi(64)
                * std::f64::consts::TAU
        };
        let rotated_channel = |c: usize| match c.checked_sub(dim / 2) {
            _ if !descriptor.rotates() => raw(c),
            None => raw(c) * angle(c).cos() - raw(c + dim / 2) * angle(c).sin(),
            Some(j) => raw(j) * angle(j).sin() + raw(c) * angle(j).cos(),
        };
        (0..dim).map(rotated_channel).collect()
    };
    for i in [0, 7, token_rows.len() - 1] {
        let q = rotate(&layer_trace.qkv[0].y, descriptor.heads as usize, r, i);
        let first = if spec.window == 0 {
            0
        } else {
            (i + 1).saturating_sub(spec.window as usize)
        };
        let visible_rows = first.max(token_rows[i].start as usize)..=i;
        // After its shift, a score has 10 fractional bits.
        let unit = 1024.0 * 2f64.powi(spec.score_shift.into());
        let score = |j: usize| {
            q.iter()
                .zip(rotate(&layer_trace.qkv[1].y, kv_heads, 0, j))
                .map(|(q, k)| q * k)
                .sum::<f64>()
                / unit
        };
        let weights: Vec<f64> = visible_rows.clone().map(|j| score(j).exp()).collect();
        let total: f64 = weights.iter().sum();
        for c in 0..dim {
            let value = |j: usize| {
                f64::from(layer_trace.qkv[2].y[proof_index(part, kv_heads, 0, c) * rows + j])
            };
            let expected = visible_rows
                .clone()
                .zip(&weights)
                .map(|(j, w)| w * value(j))
                .sum::<f64>()
                / total;
            let max_value = visible_rows
                .clone()
                .map(|j| value(j).abs())
                .fold(0.0, f64::max);
            assert_close(
                "mix",
                f64::from(
                    layer_trace.mix[proof_index(part, descriptor.heads as usize, r, c) * rows + i],
                ),
                expected,
                1.0 + max_value / 100.0,
            );
        }
    }
}
