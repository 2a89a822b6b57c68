//! Tests the int8 decoder's reference executor against independent formulas, and the other
//! executors against the reference.

use super::*;
use crate::reference::decoder::run_reference;
use crate::toy::{self, DecoderToy, Prng};
use obelysk_protocol::circuit::Sequence;

/// Returns toy models that together cover every option, both on and off.
fn toys() -> Vec<DecoderToy> {
    let base = DecoderToy::default();
    vec![
        base,
        DecoderToy {
            seed: 1,
            accumulators: 2,
            group: 1,
            kv_heads: 2,
            head_dim: 12,
            head_norm: true,
            limbs: 2,
            ..base
        },
        DecoderToy {
            seed: 2,
            group: 3,
            head_dim: 24,
            cap: true,
            window: 3,
            branch_norm: true,
            ..base
        },
        DecoderToy {
            seed: 3,
            group: 5,
            kv_heads: 6,
            head_norm: true,
            cap: true,
            window: 1,
            limbs: 2,
            ..base
        },
        DecoderToy {
            seed: 4,
            accumulators: 2,
            group: 7,
            kv_heads: 3,
            head_dim: 10,
            branch_norm: true,
            layers: 3,
            width: 20,
            ffn: 36,
            ..base
        },
        DecoderToy {
            seed: 5,
            head_dim: 6,
            window: 4,
            head_norm: true,
            branch_norm: true,
            limbs: 2,
            layers: 4,
            ..base
        },
    ]
}

/// Returns random token ids, split into sequences with the given (prompt, completion) lengths.
fn random_input(seed: u64, vocab: u32, lengths: &[(u32, u32)]) -> PublicInput {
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

/// Recomputes each head's attention from the traces, in floating point and in the model's original
/// channel order.
#[test]
fn attention_matches_the_float_formula() {
    for toy in toys() {
        let model = toy::decoder(&toy);
        let input = random_input(toy.seed, toy.vocab, &[(5, 2), (3, 2)]);
        let rows = input.rows();
        let trace = run_reference(&model, &input).unwrap();
        let descriptor = toy::decoder_of(&model);
        for (spec, l) in descriptor.layers.iter().zip(&trace.layers) {
            for h in 0..descriptor.heads as usize {
                assert_head_matches_float(descriptor, spec, l, &rows, trace.t_pad, h);
            }
        }
    }
}

fn assert_head_matches_float(
    descriptor: &Decoder,
    spec: &DecoderLayer,
    trace: &DecoderLayerTrace,
    rows: &[TokenRow],
    t_pad: usize,
    original_head: usize,
) {
    // The head is the `r`-th of the query heads that share KV head `kv`.
    let kv = original_head / descriptor.group();
    let r = original_head % descriptor.group();
    let heads = descriptor.heads as usize;
    let kv_heads = descriptor.kv_heads as usize;
    let dim = descriptor.head_dim as usize;
    let part = 1usize << descriptor.part_log();
    let proof_head = r * kv_heads + kv;
    // Proof order as specified: the odd factor of the KV head index, then the channel, then the low
    // bits of the KV head index.
    let low = kv_heads.isolate_lowest_one();
    let proof_index = |size: usize, heads: usize, head: usize, c: usize| {
        let r = head / kv_heads;
        let kv = head % kv_heads;
        (c / size) * heads * size
            + r * kv_heads * size
            + (kv / low) * low * size
            + (c % size) * low
            + kv % low
    };
    let rotate = |x: &RotatedTrace,
                  r: &obelysk_protocol::circuit::descriptor::Rotated,
                  heads: usize,
                  head: usize,
                  t: usize| {
        let raw = |c: usize| {
            let i = proof_index(part / 2, heads, head, c) * t_pad + t;
            x.norm
                .as_ref()
                .map_or_else(|| f64::from(x.y[i]), |n| f64::from(n.u[i]))
                * f64::from(r.rotary.gain[c])
        };
        let scale = 2f64.powi(-i32::from(r.rotary.shift));
        (0..dim)
            .map(|c| {
                let j = c % (dim / 2);
                let turns = u64::from(rows[t].position).wrapping_mul(descriptor.frequencies[j])
                    as f64
                    / 2f64.powi(64);
                let (sin, cos) = (turns * std::f64::consts::TAU).sin_cos();
                let value = if c < dim / 2 {
                    raw(j) * cos - raw(j + dim / 2) * sin
                } else {
                    raw(j) * sin + raw(c) * cos
                };
                value * scale
            })
            .collect::<Vec<f64>>()
    };
    for i in 0..rows.len() {
        let q = rotate(&trace.q, &spec.q, heads, proof_head, i);
        for (c, q) in q.iter().enumerate() {
            let got = trace.q.rot[proof_index(part / 2, heads, proof_head, c) * t_pad + i];
            assert!((f64::from(got) - q).abs() < 3.0, "{got} {q}");
        }
        let visible_rows: Vec<usize> = (0..=i)
            .filter(|&j| rows[j].start == rows[i].start)
            .collect();
        let visible_rows = if spec.window == 0 {
            visible_rows
        } else {
            visible_rows[visible_rows.len().saturating_sub(spec.window as usize)..].to_vec()
        };
        let logits: Vec<f64> = visible_rows
            .iter()
            .map(|&j| {
                let exact: i64 = (0..dim)
                    .map(|c| {
                        let q =
                            trace.q.rot[proof_index(part / 2, heads, proof_head, c) * t_pad + i];
                        i64::from(q)
                            * i64::from(
                                trace.k.rot[proof_index(part / 2, kv_heads, kv, c) * t_pad + j],
                            )
                    })
                    .sum();
                assert_eq!(
                    exact,
                    i64::from(trace.scores[(proof_head * t_pad + j) * t_pad + i])
                );
                let score = exact as f64 / 2f64.powi(i32::from(spec.score_shift));
                let capped =
                    |e: u8| 5.0 * (exact as f64 / 2f64.powi(i32::from(e)) / 512.0 / 5.0).tanh();
                spec.score_cap
                    .as_ref()
                    .map_or(score / 4096.0, |cap| capped(cap.e))
            })
            .collect();
        let max = logits.iter().copied().fold(f64::MIN, f64::max);
        let weights: Vec<f64> = logits.iter().map(|s| (s - max).exp()).collect();
        let total: f64 = weights.iter().sum();
        for c in 0..dim {
            let v = |j: usize| f64::from(trace.v.y[proof_index(part, kv_heads, kv, c) * t_pad + j]);
            // The attention output has four more fractional bits than the values, hence the 16.
            let mixed: f64 = visible_rows
                .iter()
                .zip(&weights)
                .map(|(&j, w)| w * v(j))
                .sum::<f64>()
                / total
                * 16.0;
            let got = trace.mix[proof_index(part, heads, proof_head, c) * t_pad + i];
            assert!(
                (f64::from(got) - mixed).abs() < 40.0,
                "head {original_head} row {i} channel {c}: {got} {mixed}"
            );
        }
    }
}

#[test]
fn residual_stream_and_norms_follow_their_equations() {
    for toy in toys() {
        let model = toy::decoder(&toy);
        let descriptor = toy::decoder_of(&model);
        let trace = run_reference(&model, &random_input(toy.seed, toy.vocab, &[(4, 3)])).unwrap();
        let t_pad = trace.t_pad;
        for (l, spec) in descriptor.layers.iter().enumerate() {
            let before = trace.segment_input(l + 1);
            let layer = &trace.layers[l];
            for (x, branch, projection, spec) in [
                (before, &layer.attn, &layer.o, &spec.attn_branch),
                (&layer.attn.x[..], &layer.ffn, &layer.down, &spec.ffn_branch),
            ] {
                let v = branch
                    .norm
                    .as_ref()
                    .map_or(&projection.t_hat, |n| &n.norm.u);
                for i in 0..x.len() {
                    let change = i64::from(branch.x[i]) - i64::from(x[i]);
                    let right =
                        i64::from(spec.mult[i / t_pad]) * i64::from(v[i]) + (1 << (spec.shift - 1));
                    assert_eq!((change << spec.shift) + i64::from(branch.rho[i]), right);
                    assert!(
                        (0..1 << spec.shift).contains(&branch.rho[i])
                            && branch.x[i].unsigned_abs() < 1 << 23
                    );
                }
            }
            for t in 0..t_pad {
                let row: Vec<f64> = (0..descriptor.width as usize)
                    .map(|c| f64::from(before[c * t_pad + t]))
                    .collect();
                let squared_length =
                    row.iter().map(|v| v * v).sum::<f64>() + spec.attn_norm.eps as f64;
                for (c, v) in row.iter().enumerate() {
                    let got = f64::from(layer.attn_norm.u[c * t_pad + t]);
                    // A norm scales its input to a length of 32,000.
                    assert!((got - v / squared_length.sqrt() * 32_000.0).abs() < 4.0);
                }
            }
        }
    }
}

#[test]
fn head_breaks_ties_towards_the_smallest_token_id() {
    let mut model = toy::decoder(&DecoderToy::default());
    let input = random_input(3, 21, &[(4, 3)]);
    let rows = model.weights.segments[3].matrices[0].inputs;
    let data = &mut model.weights.segments[3].matrices[0].data;
    // Tokens 4, 9 and 17 get the same weight row and all others get zeros. Either these three tie
    // for the largest logit, or all others tie above them at zero.
    data.fill(0);
    for j in [4, 9, 17] {
        data[j * rows..(j + 1) * rows].copy_from_slice(&[50; 16]);
    }
    toy::decoder_mut(&mut model).head.mult.fill(7);
    let trace = run_reference(&model, &input).unwrap();
    for (k, &token) in trace.head.tokens.iter().enumerate() {
        let t_hat = trace.head.linear.t_hat[4 * 4 + k];
        assert_eq!(token, if t_hat > 0 { 4 } else { 0 });
    }
    assert_eq!((trace.head.tokens.len(), trace.head.x.len()), (3, 16 * 4));
}

#[test]
fn results_do_not_depend_on_padding_or_other_sequences() {
    for toy in toys() {
        let model = toy::decoder(&toy);
        let first = random_input(toy.seed, toy.vocab, &[(3, 2)]);
        let mut both = first.clone();
        both.ids.extend([1, 2, 3, 4, 5, 6]);
        both.sequences.push(Sequence::greedy(2, 4));
        let a = run_reference(&model, &first).unwrap();
        let b = run_reference(&model, &both).unwrap();
        assert_ne!(a.t_pad, b.t_pad);
        assert_eq!(a.head.tokens, b.head.tokens[..2]);
        let last = a.layers.len();
        for c in 0..toy.width as usize {
            let row = |trace: &DecoderTrace| {
                trace.segment_input(last + 1)[c * trace.t_pad..c * trace.t_pad + 4].to_vec()
            };
            assert_eq!(row(&a), row(&b));
        }
    }
}

/// The toy models must produce both saturated and unsaturated values wherever a result is clipped
/// to 16 bits, so that the other tests cover both cases.
#[test]
fn toy_models_produce_both_clipped_and_unclipped_values() {
    // Each entry is (hits, total). Entries 0 to 3 count clipping in a layer's tensors, and entry 5
    // in the head. Entry 4 counts the layers whose softmax normalisers vary widely.
    let mut counts = [[0usize; 2]; 6];
    for toy in toys() {
        let trace = run_reference(
            &toy::decoder(&toy),
            &random_input(toy.seed, toy.vocab, &[(7, 9)]),
        )
        .unwrap();
        for l in &trace.layers {
            for (count, t_hat) in
                counts
                    .iter_mut()
                    .zip([&l.o.t_hat, &l.up.t_hat, &l.product.t_hat, &l.down.t_hat])
            {
                count[0] += t_hat
                    .iter()
                    .filter(|t| matches!(**t, i16::MIN | i16::MAX))
                    .count();
                count[1] += t_hat.len();
            }
            let spread = l.lambda.iter().max().unwrap() - l.lambda.iter().min().unwrap();
            counts[4][0] += usize::from(spread > 1000);
            counts[4][1] += 2;
        }
        counts[5][0] += trace
            .head
            .linear
            .t_hat
            .iter()
            .filter(|t| matches!(**t, i16::MIN | i16::MAX))
            .count();
        counts[5][1] += trace.head.linear.t_hat.len();
    }
    for [clipped, total] in counts {
        assert!(clipped > 0 && clipped < total, "{counts:?}");
    }
}

/// Test inputs, each a list of (prompt, completion) lengths.
const SEQUENCE_LENGTHS: [&[(u32, u32)]; 4] =
    [&[(1, 1)], &[(4, 2)], &[(3, 3), (1, 1), (2, 4)], &[(7, 10)]];

#[test]
fn forward_equals_reference() {
    for toy in toys() {
        for seed in 0..3 {
            let model = toy::decoder(&DecoderToy {
                seed: toy.seed + 100 * seed,
                ..toy
            });
            for lengths in SEQUENCE_LENGTHS {
                let input = random_input(seed, toy.vocab, lengths);
                assert_eq!(
                    run(&model, &input).unwrap(),
                    run_reference(&model, &input).unwrap(),
                    "{toy:?}"
                );
            }
        }
    }
}

/// Uses extreme weights and scales, so that all sums are as large as the format allows, with both
/// signs.
#[test]
fn forward_equals_reference_at_the_extremes() {
    for toy in toys() {
        for sign in [1i8, -1] {
            let mut model = toy::decoder(&toy);
            let mut rng = Prng::new(toy.seed);
            for m in model
                .weights
                .segments
                .iter_mut()
                .flat_map(|s| &mut s.matrices)
            {
                let rows = m.inputs;
                for (n, row) in m.data.chunks_exact_mut(rows).enumerate() {
                    let q = if n % 3 == 0 { 127 } else { -127 };
                    row.iter_mut().for_each(|w| {
                        *w = if *w == 0 || rng.range(0, 9) == 0 {
                            *w
                        } else {
                            sign * q
                        }
                    });
                }
            }
            for l in &mut toy::decoder_mut(&mut model).layers {
                l.v.m.fill(240);
                l.activation
                    .iter_mut()
                    .for_each(|v| *v = if *v < 0 { -32_000 } else { 32_000 });
            }
            let input = random_input(toy.seed, toy.vocab, &[(6, 4), (3, 2)]);
            assert_eq!(
                run(&model, &input).unwrap(),
                run_reference(&model, &input).unwrap(),
                "{toy:?}"
            );
        }
    }
}

#[test]
fn kv_cache_decoding_matches_a_full_forward_pass() {
    for toy in toys() {
        let model = toy::decoder(&toy);
        let descriptor = toy::decoder_of(&model);
        let input = random_input(toy.seed, toy.vocab, &[(9, 4), (5, 3)]);
        let trace = run(&model, &input).unwrap();
        let rows = input.rows();
        let sequence = |row: &TokenRow| usize::from(row.start != 0);
        let all_tokens: Vec<_> = rows
            .iter()
            .map(|r| decode::InputToken {
                sequence: sequence(r),
                id: r.id,
            })
            .collect();
        // Feed the tokens all at once, one by one, in chunks, and with both sequences interleaved.
        let sequential: Vec<usize> = (0..12).chain(12..19).collect();
        let interleaved: Vec<usize> = (0..12)
            .flat_map(|i| [Some(i), (i < 7).then_some(i + 12)])
            .flatten()
            .collect();
        for (order, size) in [
            (&sequential, 19),
            (&sequential, 1),
            (&sequential, 5),
            (&interleaved, 2),
            (&interleaved, 7),
        ] {
            let mut session = Session::new(descriptor, 2);
            for chunk in order.chunks(size) {
                let tokens: Vec<_> = chunk.iter().map(|&i| all_tokens[i]).collect();
                let x = session.feed(&model.weights, &tokens).unwrap();
                for (k, &row) in chunk.iter().enumerate() {
                    for c in 0..toy.width as usize {
                        let expected =
                            trace.segment_input(descriptor.layers.len() + 1)[c * trace.t_pad + row];
                        assert_eq!(
                            x[c * tokens.len() + k],
                            expected,
                            "{toy:?} row {row} channel {c}"
                        );
                    }
                }
            }
            assert_eq!((session.length(0), session.length(1)), (12, 7));
        }
    }
}

#[test]
fn generated_tokens_match_the_head_at_every_step() {
    for toy in toys() {
        let model = toy::decoder(&toy);
        let descriptor = toy::decoder_of(&model);
        let prompts: [&[u32]; 3] = [&[1, 2, 3], &[4], &[5, 6, 7, 8, 9]];
        let batch = generate_batch(descriptor, &model.weights, &prompts, 8, &[]).unwrap();
        for (prompt, completion) in prompts.iter().zip(&batch) {
            assert_eq!(completion.len(), 8);
            assert_eq!(
                &generate(descriptor, &model.weights, prompt, 8, &[]).unwrap(),
                completion
            );
            let sequences = vec![Sequence::greedy(prompt.len() as u32, 8)];
            let ids = [*prompt, &completion[..]].concat();
            let trace = run(
                &model,
                &PublicInput {
                    ids,
                    sequences,
                    output: Vec::new(),
                },
            )
            .unwrap();
            assert_eq!(&trace.head.tokens, completion);
            let stopped =
                generate(descriptor, &model.weights, prompt, 8, &completion[3..4]).unwrap();
            let end = completion.iter().position(|t| *t == completion[3]).unwrap();
            assert_eq!(stopped, completion[..=end]);
        }
    }
}

#[test]
fn chunked_prefill_matches_unbatched_generation() {
    let model = toy::decoder(&DecoderToy::default());
    let descriptor = toy::decoder_of(&model);
    let texts: Vec<Vec<u32>> = (0..22)
        .map(|i| (0..50).map(|k| (k * k + i) % 21).collect())
        .collect();
    let prompts: Vec<&[u32]> = texts.iter().map(Vec::as_slice).collect();
    let batch = generate_batch(descriptor, &model.weights, &prompts, 3, &[]).unwrap();
    for (prompt, completion) in prompts.iter().zip(&batch) {
        assert_eq!(
            &generate(descriptor, &model.weights, prompt, 3, &[]).unwrap(),
            completion
        );
    }
}

#[test]
fn generation_stops_at_the_context_length() {
    let model = toy::decoder(&DecoderToy {
        positions: 6,
        ..DecoderToy::default()
    });
    let descriptor = toy::decoder_of(&model);
    assert_eq!(
        generate(descriptor, &model.weights, &[1, 2, 3, 4], 50, &[])
            .unwrap()
            .len(),
        3
    );
    assert!(
        generate(descriptor, &model.weights, &[1, 2], 0, &[])
            .unwrap()
            .is_empty()
    );
    let long = generate(descriptor, &model.weights, &[1; 7], 5, &[]);
    assert_eq!(long, Err(InferError::TooLong { tokens: 7, max: 6 }));
    assert_eq!(
        generate(descriptor, &model.weights, &[], 5, &[]),
        Err(InferError::Empty)
    );
    assert_eq!(
        generate(descriptor, &model.weights, &[1, 21], 5, &[]),
        Err(InferError::Vocabulary {
            id: 21,
            position: 1,
            vocab: 21
        })
    );
}

#[test]
fn bad_inputs_are_rejected() {
    let model = toy::decoder(&DecoderToy::default());
    let descriptor = toy::decoder_of(&model);
    let weights = &model.weights.segments;
    let good = random_input(1, 21, &[(3, 2)]);
    let error_after = |change: fn(&mut PublicInput)| {
        let mut input = good.clone();
        change(&mut input);
        run(&model, &input).unwrap_err()
    };
    assert_eq!(error_after(|i| i.sequences.clear()), InferError::Empty);
    assert_eq!(
        error_after(|i| i.sequences[0].prompt = 0),
        InferError::Empty
    );
    assert!(matches!(
        error_after(|i| i.ids.truncate(4)),
        InferError::Shape { .. }
    ));
    assert_eq!(
        error_after(|i| i.ids[4] = 21),
        InferError::Vocabulary {
            id: 21,
            position: 4,
            vocab: 21
        }
    );
    let rows = good.rows();
    let x = vec![0; 16 * 4];
    assert_eq!(
        embed(descriptor, &weights[0], &rows, 3),
        Err(InferError::Padding {
            t_pad: 3,
            tokens: 4
        })
    );
    assert!(matches!(
        layer(
            descriptor,
            &descriptor.layers[0],
            &weights[1],
            &x[1..],
            &rows,
            4
        ),
        Err(InferError::Shape { .. })
    ));
    assert!(matches!(
        layer(descriptor, &descriptor.layers[0], &weights[0], &x, &rows, 4),
        Err(InferError::Shape { .. })
    ));
    let row_before_its_sequence = [TokenRow {
        id: 0,
        position: 0,
        start: 1,
    }];
    assert_eq!(
        embed(descriptor, &weights[0], &row_before_its_sequence, 1),
        Err(InferError::Start { row: 0, start: 1 })
    );
    assert_eq!(
        head(descriptor, &weights[3], &x, &[4], 4),
        Err(InferError::TooLong { tokens: 5, max: 4 })
    );
    assert!(matches!(
        head(descriptor, &weights[1], &x, &[0], 4),
        Err(InferError::Shape { .. })
    ));
    let mut session = Session::new(descriptor, 1);
    assert_eq!(
        session.feed(&model.weights, &[decode::InputToken { sequence: 1, id: 0 }]),
        Err(InferError::Sequence(1))
    );
    assert_eq!(session.length(0), 0);
}
