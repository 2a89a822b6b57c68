//! Defines the forward pass of int16 decoders. Every step is computed in i64, element by element,
//! in the order given in `docs/specification/quantisation.md`.
//!
//! Shapes and axis order are described with the traces. A hidden bias is one that is stored with the
//! secret weights instead of in the public descriptor. The code is deliberately simple and slow.
//!
//! A row is one token, and `u` is a norm's output. A softmax input `z` has the weight
//! `E(Lambda - z)`, where `Lambda` is the normaliser and `E` is a table of decaying exponentials in
//! which `2^15` stands for 1, or `2^20` in fine attention.

mod delta;
mod dense_block;
mod features;

use obelysk_model::biases::Biases;
use obelysk_model::gains;
use obelysk_model::infer::InferError;
use obelysk_model::infer::int16::{
    FeatureTrace, Int16EmbedTrace, Int16HeadTrace, Int16LayerTrace, Int16Trace, LatentsTrace,
    NormTrace, ProjectionTrace, ResidualAddTrace, padded_rows, positions_of, run_with,
    sampling_noise, shape,
};
use obelysk_model::weights::{IntegerModel, LayerMatrices, Matrix, SegmentWeights};
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::{
    Bias, FeatureMatrix, Int16Layer, Int16Model, NormSpec, ResidualProjection,
};
use obelysk_protocol::circuit::int16::{
    EXACT, INDEX, Mass, SIGMA, ScoreCapTable, StreamBits, reciprocals, visible,
};
use obelysk_protocol::circuit::rotary::{coefficients, cos_sin};
use obelysk_protocol::circuit::{Pass, PublicInput, TokenBlocks};
use std::sync::{Arc, OnceLock};

/// Runs all segments and returns their traces.
///
/// # Errors
/// Fails if the model is not an int16 decoder, or if the input or the weights do not fit it.
pub fn run_reference(model: &IntegerModel, input: &PublicInput) -> Result<Int16Trace, InferError> {
    run_with(embed, layer, head, model, input)
}

/// Runs the embedding segment.
///
/// # Errors
/// Fails if the input or the weights do not fit the model.
pub fn embed(
    descriptor: &Int16Model,
    weights: &SegmentWeights,
    input: &PublicInput,
) -> Result<Int16EmbedTrace, InferError> {
    shape::check_input(descriptor, input)?;
    shape::check_matrices(descriptor, weights, 0)?;
    let rows = padded_rows(input);
    let width = descriptor.width as usize;
    let token_rows = input.rows();
    let mut x = vec![0i32; width * rows];
    for c in 0..width {
        for (t, row) in token_rows.iter().enumerate() {
            let mut sum = weight(&weights.matrices[0], c, row.id as usize);
            if descriptor.learned_positions {
                sum += weight(&weights.matrices[1], c, row.position as usize);
            }
            x[c * rows + t] = wrap_stream(descriptor, sum);
        }
    }
    let norm = norm(descriptor.norm_before(0), &x, rows);
    Ok(Int16EmbedTrace { x, norm })
}

/// Runs layer `index` (counted from 0) on the residual stream `x`.
///
/// # Errors
/// Fails if the layer does not exist, or if the input, `x` or the weights do not fit the model.
pub fn layer(
    descriptor: &Int16Model,
    index: usize,
    weights: &SegmentWeights,
    x: &[i32],
    input: &PublicInput,
) -> Result<Int16LayerTrace, InferError> {
    layer_with_features(descriptor, index, weights, x, input).map(|(trace, _)| trace)
}

/// Like [`layer`], but also returns the trace of the layer's features.
///
/// # Errors
/// Same as [`layer`].
pub fn layer_with_features(
    descriptor: &Int16Model,
    index: usize,
    weights: &SegmentWeights,
    x: &[i32],
    input: &PublicInput,
) -> Result<(Int16LayerTrace, FeatureTrace), InferError> {
    let rows = padded_rows(input);
    let spec = &shape::check_pass(
        descriptor,
        &Pass::whole(index, input.tokens()),
        weights,
        x,
        input,
    )?;
    let options = &spec.features;
    let matrices = LayerMatrices::new(descriptor, &descriptor.layers[index], &weights.matrices);
    let hidden_biases = Biases::from_weights(weights);
    let (x, shared_norm) = x.split_at(descriptor.width as usize * rows);
    let u = if spec.shares_norm() {
        shared_norm.iter().map(|&u| u as i16).collect()
    } else {
        norm(&spec.attn_norm, x, rows).u
    };
    let mut trace = Int16LayerTrace {
        u,
        ..Int16LayerTrace::default()
    };
    let mut feature_trace = FeatureTrace::default();
    let mut post_norms = Vec::new();
    let mut add_branch = |branch: usize, projection: &ResidualProjection, x: &[i32], acc| {
        let Some(norms) = options.post_norms else {
            return add(descriptor, projection, x, acc);
        };
        let output = add(descriptor, projection, &vec![0; x.len()], acc);
        let gains = matrices.feature(gains::POST[branch]);
        let (sum, post_norm) = features::post_norm(descriptor, norms[branch], gains, output, x);
        post_norms.push(post_norm);
        sum
    };
    let mut x: Vec<i32> = x
        .iter()
        .map(|&x| rounded(x.into(), options.stream_shift) as i32)
        .collect();
    if let Some(rule) = &options.delta_rule {
        let outputs = delta::delta_rule(descriptor, rule, &matrices, &trace.u, input);
        let gated = delta::output_gate(spec, &matrices, &outputs, &mut trace);
        let output = matrices.feature(FeatureMatrix::DeltaOutput);
        trace.attn = add_branch(
            0,
            &spec.o,
            &x,
            project_limbs(&spec.o, output, &[], &gated, rows),
        );
        x.clone_from(&trace.attn.x);
    }
    if spec.has_attention() {
        feature_trace = project_qkv(descriptor, spec, &matrices, &hidden_biases, &mut trace);
        let norms = feature_trace.qk_norm.as_ref();
        let qk = [0, 1].map(|i| {
            norms
                .map_or(&trace.qkv[i].y, |norms| &norms[i].scaled)
                .clone()
        });
        let value_norm = feature_trace.value_norm.as_ref();
        let v = value_norm.map_or(&trace.qkv[2].y, |norm| &norm.u).clone();
        feature_trace.low_sums = attend(descriptor, spec, qk, &v, input, &mut trace);
        let mut mix: Vec<i32> = trace
            .mix_acc
            .iter()
            .map(|&acc| rounded(acc.into(), 15 - options.mix_fraction) as i32)
            .collect();
        if options.output_gate {
            mix = delta::output_gate(spec, &matrices, &mix, &mut trace);
        }
        let acc = project_limbs(
            &spec.o,
            matrices.o(),
            hidden_biases.hidden(Bias::O),
            &mix,
            rows,
        );
        trace.attn = add_branch(0, &spec.o, &x, acc);
        x.clone_from(&trace.attn.x);
    }
    if spec.has_feed_forward() {
        if spec.has_attention() {
            trace.ffn_norm = norm(&spec.ffn_norm, &x, rows);
        } else {
            trace.ffn_norm.u.clone_from(&trace.u);
        }
        let (experts, acc) = options
            .experts
            .map(|experts| features::experts(spec, experts, &matrices, &trace.ffn_norm.u, rows))
            .unzip();
        feature_trace.experts = experts;
        let acc =
            acc.unwrap_or_else(|| feed_forward(spec, &matrices, &hidden_biases, rows, &mut trace));
        let acc = dense_block::sum_with_experts(
            descriptor,
            spec,
            &matrices,
            acc,
            &mut trace,
            &mut feature_trace,
        );
        trace.ffn = add_branch(1, spec.feed_forward_output(), &x, acc);
    } else {
        trace.ffn.x = x;
    }
    if descriptor.shares_norm(index + 1) {
        trace.norm.u.clone_from(&trace.u);
    } else {
        trace.norm = norm(descriptor.norm_before(index + 1), &trace.ffn.x, rows);
    }
    feature_trace.post_norms = post_norms.try_into().ok();
    Ok((trace, feature_trace))
}

/// Fills in the queries, keys and values, and returns any latents and norms.
fn project_qkv(
    descriptor: &Int16Model,
    spec: &Int16Layer,
    matrices: &LayerMatrices<'_, Matrix>,
    hidden_biases: &Biases,
    trace: &mut Int16LayerTrace,
) -> FeatureTrace {
    let options = &spec.features;
    let rows = trace.u.len() / descriptor.width as usize;
    let biases = [
        [&spec.q_bias, hidden_biases.hidden(Bias::Q)],
        [&spec.k_bias, hidden_biases.hidden(Bias::K)],
        [&options.v_bias[..], &[]],
    ];
    let latents = options.latents.map(|spec| {
        let all = project(
            matrices.feature(FeatureMatrix::Latent),
            [&[]; 2],
            &trace.u,
            rows,
        );
        LatentsTrace::new(spec, &all, norm)
    });
    let u = latents
        .as_ref()
        .map_or_else(|| trace.u.clone(), LatentsTrace::output);
    trace.qkv = [0, 1, 2].map(|i| project(matrices.qkv()[i], biases[i], &u, rows));
    let qk_norm = options.qk_norm.map(|norm| {
        [0, 1].map(|i| {
            let gains = matrices.feature(gains::QK[i]);
            features::qk_norm(
                descriptor,
                norm.per_head,
                norm.eps[i],
                gains,
                &trace.qkv[i].y,
                rows,
            )
        })
    });
    let part_log = descriptor.order().part_log();
    let value_norm = (options.value_norm)
        .map(|eps| features::norm_heads(descriptor, part_log, true, eps, &trace.qkv[2].y, rows));
    FeatureTrace {
        qk_norm,
        value_norm,
        latents,
        ..FeatureTrace::default()
    }
}

/// Rotates the queries and keys `qk`, and fills in the trace up to the attention output.
/// Returns [`FeatureTrace::low_sums`].
fn attend(
    descriptor: &Int16Model,
    spec: &Int16Layer,
    mut qk: [Vec<i16>; 2],
    v: &[i16],
    input: &PublicInput,
    trace: &mut Int16LayerTrace,
) -> Option<Vec<i32>> {
    let options = &spec.features;
    if descriptor.rotates() {
        let frequencies = spec.frequencies(descriptor);
        qk = qk.map(|y| rotate_heads(descriptor, frequencies, &y, &positions_of(input)));
        trace.turned.clone_from(&qk);
    }
    let visible_rows = visible(input, spec.window);
    let blocks = TokenBlocks::blocks(input.tokens());
    trace.scores = scores(descriptor, &qk[0], &qk[1], &visible_rows, blocks);
    let mut capped = trace.scores.clone();
    if let Some(table) = options.score_cap.map(ScoreCapTable::new) {
        capped
            .iter_mut()
            .for_each(|score| *score = table.apply(*score));
    }
    trace.lambda = normalisers(descriptor, spec, &capped, &visible_rows);
    let sums =
        |v: &[i16]| mix(descriptor, spec, &capped, &trace.lambda, v, &visible_rows).into_iter();
    // Fine weights have five more fractional bits, which are dropped without rounding.
    let extra_bits = if options.fine_attention { 5 } else { 0 };
    let low_sums = options.fine_attention.then(|| {
        let low_bits: Vec<i16> = v.iter().map(|v| v.rem_euclid(32)).collect();
        sums(&low_bits).map(|sum| sum as i32).collect()
    });
    trace.mix_acc = sums(v).map(|sum| (sum >> extra_bits) as i32).collect();
    // Drop the attention weights' 15 fractional bits.
    trace.mix = trace
        .mix_acc
        .iter()
        .map(|&acc| rounded(acc.into(), 15) as i16)
        .collect();
    low_sums
}

/// Fills in the trace of a dense feed-forward block, and returns the two accumulators of its down
/// projection.
fn feed_forward(
    spec: &Int16Layer,
    matrices: &LayerMatrices<'_, Matrix>,
    hidden_biases: &Biases,
    rows: usize,
    trace: &mut Int16LayerTrace,
) -> [Vec<i32>; 2] {
    let u = &trace.ffn_norm.u;
    trace.gate = project(
        matrices.gate(),
        [&spec.gate_bias, hidden_biases.hidden(Bias::Gate)],
        u,
        rows,
    );
    let activation: Vec<i32> = trace
        .gate
        .y
        .iter()
        .map(|&y| spec.activation[(i32::from(y) + (1 << 15)) as usize])
        .collect();
    match spec.gated {
        None => trace.inner = activation,
        Some(shift) => {
            trace.up = project(matrices.up(), [&[]; 2], u, rows);
            let product =
                |(&g, &t): (&i32, &i16)| rounded(i64::from(g) * i64::from(t), shift) as i32;
            trace.inner = activation.iter().zip(&trace.up.y).map(product).collect();
            trace.act = activation;
        }
    }
    let bias = hidden_biases.hidden(Bias::Down);
    project_limbs(&spec.down, matrices.down(), bias, &trace.inner, rows)
}

/// Divides by `2^bits` and rounds to nearest, with halves rounded up.
const fn rounded(value: i64, bits: u8) -> i64 {
    (2 * value + (1 << bits)).div_euclid(2 << bits)
}

/// Computes the logits and next tokens at the checked rows of the residual stream `x`. These are
/// the rows that predict completion tokens.
///
/// # Errors
/// Fails if the input, `x` or the weights do not fit the model.
pub fn head(
    descriptor: &Int16Model,
    weights: &SegmentWeights,
    x: &[i32],
    input: &PublicInput,
) -> Result<Int16HeadTrace, InferError> {
    shape::check_input(descriptor, input)?;
    shape::check_head(descriptor, weights, x, padded_rows(input))?;
    let rows = padded_rows(input);
    let checked = input.checked();
    let normalised = norm(&descriptor.head.norm, x, rows).u;
    let head_rows = TokenBlocks::of_head(Text::from(input).head_size()).rows();
    let mut u = vec![0i16; descriptor.width as usize * head_rows];
    for c in 0..descriptor.width as usize {
        for (k, checked) in checked.iter().enumerate() {
            u[c * head_rows + k] = normalised[c * rows + checked.row as usize];
        }
    }
    let acc = products(
        &weights.matrices[0],
        &u.iter().map(|&u| u.into()).collect::<Vec<i32>>(),
        head_rows,
    );
    let acc = add_hidden_biases(
        acc,
        Biases::from_weights(weights).hidden(Bias::Head),
        head_rows,
        checked.len(),
    );
    let noise = |j: usize, k: usize| {
        sampling_noise(descriptor, &checked[k]).map_or(0, |noise| noise.for_token(j as u32))
    };
    let bias = |j: usize| descriptor.head.bias.get(j).copied().unwrap_or(0);
    let cap = descriptor.logit_cap().map(ScoreCapTable::new);
    let logit = |j: usize, k: usize| {
        let sum = acc[j * head_rows + k];
        i64::from(cap.as_ref().map_or(sum, |cap| cap.apply(sum)))
            + i64::from(bias(j))
            + i64::from(noise(j, k))
    };
    let suppressed = descriptor.suppressed_tokens();
    let allowed = || (0..descriptor.vocab).filter(|id| !suppressed.contains(id));
    let best = |k: usize| {
        let largest = allowed().map(|id| logit(id as usize, k)).max();
        allowed()
            .find(|&id| Some(logit(id as usize, k)) == largest)
            .unwrap_or(0)
    };
    let tokens = (0..checked.len()).map(best).collect();
    Ok(Int16HeadTrace { u, acc, tokens })
}

/// Returns the 16-bit weight of output `n` and input `k`, from its low and high bytes.
fn weight(matrix: &Matrix, n: usize, k: usize) -> i64 {
    let at = n * matrix.inputs + k;
    i64::from(matrix.data[at]) + 256 * i64::from(matrix.high[at])
}

/// Computes the matrix product `sum_k W[n][k] v[k][t]`.
fn products(matrix: &Matrix, v: &[i32], rows: usize) -> Vec<i32> {
    let cell = |n: usize, t: usize| {
        (0..matrix.inputs)
            .map(|k| weight(matrix, n, k) * i64::from(v[k * rows + t]))
            .sum::<i64>() as i32
    };
    (0..matrix.outputs * rows)
        .map(|i| cell(i / rows, i % rows))
        .collect()
}

/// Wraps a residual stream value to a signed integer modulo `N = 2^stream_log`.
fn wrap_stream(descriptor: &Int16Model, value: i64) -> i32 {
    let n = StreamBits(descriptor.stream_log).modulus();
    ((value + n / 2).rem_euclid(n) - n / 2) as i32
}

/// Computes the RMSNorm of every row, as defined on [`NormTrace`].
fn norm(spec: &NormSpec, x: &[i32], rows: usize) -> NormTrace {
    let (index, value) = reciprocals();
    let mut out = NormTrace {
        u: vec![0; x.len()],
        ..NormTrace::default()
    };
    for t in 0..rows {
        let row = || x.iter().skip(t).step_by(rows).map(|&x| i64::from(x));
        let s = row().map(|x| x.unsigned_abs().pow(2)).sum::<u64>() + spec.eps;
        // The table holds `32000 * 2^7 / sqrt(i)` for `i` in the range `INDEX`, and is read at
        // `i = s / 4^sigma`. With `EXACT` equal to 15, the output is about `x * mantissa / 2^22`,
        // or `32000 x / sqrt(s)`.
        let sigma = SIGMA
            .clone()
            .find(|sigma| s >> (2 * sigma) < INDEX.1 as u64)
            .unwrap_or(*SIGMA.end());
        let i = (s >> (2 * sigma)) as i32;
        let recip = index
            .iter()
            .position(|&row| row == i)
            .map_or(0, |row| value[row]);
        let mantissa = if sigma <= EXACT {
            recip << (EXACT - sigma)
        } else {
            recip >> (sigma - EXACT)
        };
        let integer_part = i64::from(mantissa >> 8);
        let fraction = i64::from(mantissa & 255);
        for (c, x) in row().enumerate() {
            out.u[c * rows + t] =
                ((x * integer_part + (x >> 8) * fraction + (1 << 13)) >> 14) as i16;
        }
        out.s.push(s);
        out.sigma.push(sigma as u8);
        out.recip.push(recip);
        out.mantissa.push(mantissa as u32);
    }
    out
}

/// Adds each output's hidden bias to the first `real_rows` of its `rows` accumulators.
fn add_hidden_biases(
    acc: Vec<i32>,
    hidden_bias: &[i32],
    rows: usize,
    real_rows: usize,
) -> Vec<i32> {
    let bias = |i: usize| {
        hidden_bias
            .get(i / rows)
            .filter(|_| i % rows < real_rows)
            .copied()
            .unwrap_or(0)
    };
    acc.into_iter()
        .enumerate()
        .map(|(i, acc)| acc.wrapping_add(bias(i)))
        .collect()
}

/// Projects a norm's output, adds the public and hidden biases, and rounds to 16 bits.
fn project(
    matrix: &Matrix,
    [bias, hidden_bias]: [&[i32]; 2],
    u: &[i16],
    rows: usize,
) -> ProjectionTrace {
    let acc = add_hidden_biases(
        products(
            matrix,
            &u.iter().map(|&u| u.into()).collect::<Vec<i32>>(),
            rows,
        ),
        hidden_bias,
        rows,
        rows,
    );
    let y = |(i, &acc): (usize, &i32)| {
        let bias = bias.get(i / rows).copied().unwrap_or(0);
        ((i64::from(acc) + i64::from(bias) + (1 << 14)) >> 15) as i16
    };
    let y = acc.iter().enumerate().map(y).collect();
    ProjectionTrace { acc, y }
}

/// Returns the index of channel `c` of `head` in proof order (the circuits' channel layout). That
/// layout splits each head into parts of `2^part_log` channels, and stores the first part of every
/// head, then the second, and so on. `c` is in the model's original order.
fn channel_index(
    descriptor: &Int16Model,
    heads: usize,
    part_log: usize,
    head: usize,
    c: usize,
) -> usize {
    let kv_heads = descriptor.kv_heads as usize;
    let part = 1usize << part_log;
    (c / part) * heads * part
        + descriptor
            .order()
            .channel(part_log, head / kv_heads, head % kv_heads, c % part)
}

/// Applies the rotary embedding (RoPE) to the queries or keys `y`.
fn rotate_heads(
    descriptor: &Int16Model,
    frequencies: &[u64],
    y: &[i16],
    positions: &[u32],
) -> Vec<i16> {
    let rows = positions.len();
    let heads = y.len() / rows / descriptor.head_dim as usize;
    let half = descriptor.head_dim as usize / 2;
    let mut out = vec![0i16; y.len()];
    for head in 0..heads {
        for (j, &frequency) in frequencies.iter().enumerate() {
            for (t, &position) in positions.iter().enumerate() {
                let (cos, sin) = cos_sin(u64::from(position).wrapping_mul(frequency));
                // The cosine and sine get 14 fractional bits, which are dropped after the rotation.
                let [cos, sin] = [cos, sin].map(|v| i64::from(coefficients(1 << 14, v)));
                let at = [j, j + half].map(|c| {
                    channel_index(descriptor, heads, descriptor.qk_part_log(), head, c) * rows + t
                });
                let [a, b] = at.map(|at| i64::from(y[at]));
                out[at[0]] = ((cos * a - sin * b + (1 << 13)) >> 14) as i16;
                out[at[1]] = ((sin * a + cos * b + (1 << 13)) >> 14) as i16;
            }
        }
    }
    out
}

/// Returns the query-key dot products, which are zero where a whole pair of token blocks is masked.
fn scores(
    descriptor: &Int16Model,
    q: &[i16],
    k: &[i16],
    visible_rows: &[(u32, u32)],
    blocks: TokenBlocks,
) -> Vec<i32> {
    let heads = descriptor.heads as usize;
    let kv_heads = descriptor.kv_heads as usize;
    let rows = visible_rows.len();
    let mut out = vec![0i32; heads * rows * rows];
    // Checks whether any row in the block of `i` attends to any row in the block of `j`.
    let blocks_interact = |i: usize, j: usize| {
        let block_rows = |row: usize| {
            (row >> blocks.log << blocks.log) as u32
                ..(((row >> blocks.log) + 1) << blocks.log) as u32
        };
        block_rows(i).any(|i| {
            block_rows(j)
                .any(|j| (visible_rows[i as usize].0..visible_rows[i as usize].1).contains(&j))
        })
    };
    for i in 0..rows {
        for j in (0..rows).filter(|&j| blocks_interact(i, j)) {
            for head in 0..heads {
                let product = |c: usize| {
                    let q = q[channel_index(descriptor, heads, descriptor.qk_part_log(), head, c)
                        * rows
                        + i];
                    i64::from(q)
                        * i64::from(
                            k[channel_index(
                                descriptor,
                                kv_heads,
                                descriptor.qk_part_log(),
                                head % kv_heads,
                                c,
                            ) * rows
                                + j],
                        )
                };
                out[(head * rows + j) * rows + i] =
                    (0..descriptor.head_dim as usize).map(product).sum::<i64>() as i32;
            }
        }
    }
    out
}

/// Returns the table exponential `E(i)`. `E(-1)` exceeds the total softmax mass, so Lambda cannot
/// be below any softmax input.
fn exponential(mass: Mass, i: i64) -> i64 {
    static TABLES: [OnceLock<[Arc<Vec<i32>>; 2]>; 2] = [const { OnceLock::new() }; 2];
    let [table, shifted_table] = TABLES[mass as usize].get_or_init(|| mass.exponentials());
    if i < 0 {
        i64::from(shifted_table[0])
    } else {
        table.get(i as usize).map_or(0, |&v| v.into())
    }
}

/// Returns a function from a key's row to its softmax input for query `i`.
fn softmax_inputs<'a>(
    spec: &Int16Layer,
    scores: &'a [i32],
    head: usize,
    i: usize,
    rows: usize,
) -> impl Fn(u32) -> i64 + use<'a> {
    let shift = spec.score_shift;
    move |j| i64::from(scores[(head * rows + j as usize) * rows + i] >> shift)
}

/// Finds the normaliser of one softmax by linear search.
fn normaliser(mass: Mass, logits: &[i64]) -> i64 {
    let max_logit = logits.iter().copied().max().unwrap_or(0);
    let fits = |lambda: &i64| {
        logits
            .iter()
            .map(|logit| exponential(mass, lambda - logit))
            .sum::<i64>()
            <= 1 << mass.log()
    };
    (max_logit..).find(fits).unwrap_or(0)
}

/// Returns the softmax normaliser of every head and query.
fn normalisers(
    descriptor: &Int16Model,
    spec: &Int16Layer,
    scores: &[i32],
    visible_rows: &[(u32, u32)],
) -> Vec<i32> {
    let mut out = Vec::new();
    for head in 0..descriptor.heads as usize {
        let sink = spec.features.sinks.get(head).map(|&sink| i64::from(sink));
        for (i, &(first, end)) in visible_rows.iter().enumerate() {
            let logit = softmax_inputs(spec, scores, head, i, visible_rows.len());
            let logits: Vec<i64> = (first..end).map(logit).chain(sink).collect();
            out.push(normaliser(Mass::of_attention(&spec.features), &logits) as i32);
        }
    }
    out
}

/// Returns the attention-weighted sums of values, before rounding.
fn mix(
    descriptor: &Int16Model,
    spec: &Int16Layer,
    scores: &[i32],
    lambda: &[i32],
    v: &[i16],
    visible_rows: &[(u32, u32)],
) -> Vec<i64> {
    let mass = Mass::of_attention(&spec.features);
    let heads = descriptor.heads as usize;
    let kv_heads = descriptor.kv_heads as usize;
    let part = descriptor.order().part_log();
    let rows = visible_rows.len();
    let mut out = vec![0; heads * descriptor.head_dim as usize * rows];
    for head in 0..heads {
        for (i, &(first, end)) in visible_rows.iter().enumerate() {
            let logit = softmax_inputs(spec, scores, head, i, rows);
            for c in 0..descriptor.head_dim as usize {
                let value = |j: u32| {
                    i64::from(
                        v[channel_index(descriptor, kv_heads, part, head % kv_heads, c) * rows
                            + j as usize],
                    )
                };
                let weighted = |j: u32| {
                    exponential(mass, i64::from(lambda[head * rows + i]) - logit(j)) * value(j)
                };
                out[channel_index(descriptor, heads, part, head, c) * rows + i] =
                    (first..end).map(weighted).sum();
            }
        }
    }
    out
}

/// Projects the low and high limbs of a branch's input `v` (its low `spec.low` bits, and the rest).
fn project_limbs(
    spec: &ResidualProjection,
    matrix: &Matrix,
    hidden_bias: &[i32],
    v: &[i32],
    rows: usize,
) -> [Vec<i32>; 2] {
    let low = products(
        matrix,
        &v.iter()
            .map(|v| v & ((1 << spec.low) - 1))
            .collect::<Vec<i32>>(),
        rows,
    );
    let high = add_hidden_biases(
        products(
            matrix,
            &v.iter().map(|v| v >> spec.low).collect::<Vec<i32>>(),
            rows,
        ),
        hidden_bias,
        rows,
        rows,
    );
    [low, high]
}

/// Adds the accumulators of two limbs to the residual stream `x`.
fn add(
    descriptor: &Int16Model,
    spec: &ResidualProjection,
    x: &[i32],
    [low, high]: [Vec<i32>; 2],
) -> ResidualAddTrace {
    let rows = x.len() / descriptor.width as usize;
    let sum = |i: usize| {
        let carry = (i64::from(low[i]) + (1 << (spec.low - 1))) >> spec.low;
        let bias = i64::from(spec.bias.get(i / rows).copied().unwrap_or(0));
        let change = (i64::from(high[i]) + carry + bias + ((1 << spec.shift) >> 1)) >> spec.shift;
        wrap_stream(descriptor, i64::from(x[i]) + change)
    };
    let x = (0..x.len()).map(sum).collect();
    ResidualAddTrace { low, high, x }
}
