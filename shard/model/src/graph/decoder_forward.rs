//! Runs a decoder in floating point, as the reference for calibration and fidelity. Matrix products
//! use f32; norms, scores and softmax use f64.
//!
//! Each layer's weights are read, used and dropped, so only one layer is in memory. Callers with
//! many inputs can read a layer once and pass each input through [`layer`]. Empty input, ids
//! outside the vocabulary and more tokens than positions are rejected.

mod dense_block;

use super::attention::causal_attention;
use super::decoder::{FloatDecoder, FloatDelta, FloatLayer};
use super::delta::DeltaRanges;
use super::experts::{self, Routed};
use super::float::FloatError;
use super::matmul::PackedMatrix;
use crate::import::heads::LatentSpec;
use crate::import::{DecoderSpec, HiddenAct, ImportError};
use crate::tables::{gelu, sigmoid};
use crate::vector::exp_in_place;
use obelysk_parallel::prelude::*;
use std::f64::consts::FRAC_2_PI;

pub(crate) use dense_block::BlockValues;

/// Layer number that observers receive for the stages after the last layer.
pub const FINAL: usize = usize::MAX;
/// Number of head weights held in memory at once: 64 MiB, regardless of the vocabulary size.
const HEAD_CHUNK_VALUES: usize = 1 << 24;
/// Number of activations that are computed together. They stay in the L1 cache.
const ACTIVATION_BLOCK: usize = 512;

/// An intermediate tensor that is passed to an observer. Each variant gives its number of channels,
/// where `d` is the hidden width. Values are laid out as `channels x tokens`, token fastest.
///
/// In a mixture of experts, the stages of `ffn` channels have that many for each active expert, as
/// in [`Routed`]. A dense block beside the experts then reports those stages again, and
/// [`Stage::Down`] is the sum of both normalised outputs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Scaled embedding rows, plus learned position embeddings if the model has them; `d`, reported
    /// for layer 0.
    Embedded,
    /// Input of attention; `d`.
    AttnNorm,
    /// Queries before norm and rotation; `heads * head_dim`.
    QPre,
    /// Keys before norm and rotation; `kv_heads * head_dim`.
    KPre,
    /// Values; `kv_heads * head_dim`.
    V,
    /// Queries after norm and rotation.
    Q,
    /// Keys after norm and rotation.
    K,
    /// Attention-weighted sum of the values; `heads * head_dim`. In a hybrid, this or the delta
    /// rule's output, times the output gate.
    Mix,
    /// Output projection of attention; `d`.
    AttnOut,
    /// Attention output after its norm, in families that have one; `d`.
    PostAttnNorm,
    /// Residual stream after attention; `d`.
    Mid,
    /// Input of the feed-forward block; `d`.
    FfnNorm,
    /// Gate before its activation; `ffn`.
    GatePre,
    /// Gate after its activation; `ffn`.
    Gate,
    /// Output of the up projection, in gated blocks; `ffn`.
    Up,
    /// Gate times up, in gated blocks; `ffn`.
    Product,
    /// Output of the feed-forward block; `d`.
    Down,
    /// Feed-forward output after its norm, in families that have one; `d`.
    PostFfnNorm,
    /// Residual stream after the layer; `d`.
    Out,
    /// After the last norm; `d`, layer [`FINAL`].
    FinalNorm,
    /// Logits, after the soft cap if there is one; `vocab`, layer [`FINAL`].
    Logits,
}

/// A callback that receives the layer, the stage, the values and the number of tokens.
pub type Observer<'a> = dyn FnMut(usize, Stage, &[f32], usize) + 'a;

/// Computes the logits `[tokens][vocab]` of a sequence.
///
/// # Errors
/// See [`FloatError`].
pub fn forward(
    graph: &FloatDecoder,
    ids: &[u32],
    observer: &mut Observer,
) -> Result<Vec<f32>, FloatError> {
    let x = embed(graph, ids)?;
    observer(0, Stage::Embedded, &x, ids.len());
    forward_from(graph, 0, x, ids.len(), observer)
}

/// Computes the logits `[tokens][vocab]` from the state that enters [layer] `first`.
///
/// # Errors
/// See [`FloatError`].
pub fn forward_from(
    graph: &FloatDecoder,
    first: usize,
    mut x: Vec<f32>,
    tokens: usize,
    observer: &mut Observer,
) -> Result<Vec<f32>, FloatError> {
    check_token_count(&graph.config, tokens)?;
    for l in first..graph.config.layers {
        x = layer(
            &graph.config,
            l,
            &graph.float_layer(l)?,
            &x,
            tokens,
            observer,
        );
    }
    logits(graph, &x, tokens, observer)
}

/// Returns the scaled embeddings of a sequence, plus any learned position embeddings, as
/// `d x tokens`.
///
/// # Errors
/// See [`FloatError`].
pub fn embed(graph: &FloatDecoder, ids: &[u32]) -> Result<Vec<f32>, FloatError> {
    let vocab = graph.config.vocab;
    let d = graph.config.width;
    let tokens = ids.len();
    check_token_count(&graph.config, tokens)?;
    if let Some(&id) = ids.iter().find(|&&id| id as usize >= vocab) {
        return Err(FloatError::Vocabulary { id, vocab });
    }
    let scale = graph.config.embed_scale as f32;
    let mut x = vec![0f32; d * tokens];
    for (t, &id) in ids.iter().enumerate() {
        let row = graph.embedding_rows(id as usize..id as usize + 1)?;
        row.iter()
            .enumerate()
            .for_each(|(c, v)| x[c * tokens + t] = v * scale);
    }
    if let Some(table) = graph.position_rows(0..tokens)? {
        for (t, row) in table.chunks_exact(d).enumerate() {
            row.iter()
                .enumerate()
                .for_each(|(c, v)| x[c * tokens + t] += v);
        }
    }
    Ok(x)
}

/// Runs layer `l` on the state `x` and returns the state after it. The state is the residual stream
/// (`d x tokens`), which a [shared norm](DecoderSpec::state_width) follows between some slices.
/// Slices report [`Stage::Mid`], [`Stage::Out`] and the stages of their own block.
pub fn layer(
    config: &DecoderSpec,
    l: usize,
    weights: &FloatLayer,
    x: &[f32],
    tokens: usize,
    observer: &mut Observer,
) -> Vec<f32> {
    let mut observe = |stage: Stage, values: &[f32]| observer(l, stage, values, tokens);
    let config = &config.layer_config(l);
    let mut stream = stream_after_attention(config, l, weights, x, tokens, &mut observe);
    observe(Stage::Mid, &stream);
    let input = FeedForwardInput::new(config, l, weights, x, &stream, tokens);
    if config.has_feed_forward(l) {
        let branch = feed_forward_block(config, weights, &input.normed, tokens, &mut observe);
        stream.iter_mut().zip(&branch).for_each(|(x, b)| *x += b);
    }
    observe(Stage::Out, &stream);
    if weights.stream.halvings != 0 {
        let factor = 0.5f32.powi(weights.stream.halvings.into());
        stream.iter_mut().for_each(|x| *x *= factor);
    }
    if config.shares_norm(l + 1) {
        stream.extend(input.shared);
    }
    stream
}

fn stream_after_attention(
    config: &DecoderSpec,
    l: usize,
    weights: &FloatLayer,
    state: &[f32],
    tokens: usize,
    observe: &mut dyn FnMut(Stage, &[f32]),
) -> Vec<f32> {
    let branch = if let Some(delta) = &weights.delta {
        let (mix, _) = delta_mix(config, weights, delta, state, tokens);
        project_mix(weights, &mix, tokens, observe)
    } else if config.has_attention(l) {
        attention_block(config, l, weights, state, tokens, observe)
    } else {
        return state[..config.width * tokens].to_vec();
    };
    state.iter().zip(&branch).map(|(a, b)| a + b).collect()
}

/// The normalised stream that a feed-forward block reads. It is empty in a slice of attention.
#[derive(Default)]
struct FeedForwardInput {
    normed: Vec<f32>,
    /// In a slice, the same values without the norm's gain.
    shared: Vec<f32>,
}

impl FeedForwardInput {
    fn new(
        config: &DecoderSpec,
        l: usize,
        weights: &FloatLayer,
        state: &[f32],
        mid: &[f32],
        tokens: usize,
    ) -> Self {
        if !config.has_feed_forward(l) {
            return Self::default();
        }
        let eps = weights.stream.norm_eps(config);
        if !config.is_sliced() {
            let bias = weights.ffn_norm_bias.as_deref();
            return Self {
                normed: norm(config, eps, mid, &weights.ffn_norm, bias, tokens),
                shared: Vec::new(),
            };
        }
        // The first slice also rounds before it applies the gain, so that all slices route alike.
        let shared = if config.shares_norm(l) {
            state[mid.len()..].to_vec()
        } else {
            norm(config, eps, mid, &vec![1.0; config.width], None, tokens)
        };
        let rows = shared.chunks_exact(tokens).zip(&weights.ffn_norm);
        let normed = rows
            .flat_map(|(row, gain)| row.iter().map(move |v| v * gain))
            .collect();
        Self { normed, shared }
    }
}

/// Returns the inputs of layer `l`'s output projection and down projection, each `inputs x tokens`.
/// The down projection itself is not computed. The input of a slice's absent block is empty.
pub(crate) fn branch_inputs(
    config: &DecoderSpec,
    l: usize,
    weights: &FloatLayer,
    x: &[f32],
    tokens: usize,
) -> [Vec<f32>; 2] {
    let config = &config.layer_config(l);
    if config.experts().is_some() {
        let (mix, routed) = routes(config, l, weights, x, tokens);
        return [mix, routed.product];
    }
    let [mix, normed] = mix_and_ffn_input(config, l, weights, x, tokens);
    if !config.has_feed_forward(l) {
        return [mix, Vec::new()];
    }
    [
        mix,
        down_input(config, weights, &normed, tokens, &mut |_, _| ()),
    ]
}

/// Like [`branch_inputs`] for a mixture of experts, whose routes it returns too.
pub(crate) fn routes(
    config: &DecoderSpec,
    l: usize,
    weights: &FloatLayer,
    x: &[f32],
    tokens: usize,
) -> (Vec<f32>, Routed) {
    let config = &config.layer_config(l);
    let [mix, normed] = mix_and_ffn_input(config, l, weights, x, tokens);
    (mix, experts::route(config, weights, &normed, tokens))
}

/// Returns the inputs of layer `l`'s output projection and feed-forward block.
fn mix_and_ffn_input(
    config: &DecoderSpec,
    l: usize,
    weights: &FloatLayer,
    x: &[f32],
    tokens: usize,
) -> [Vec<f32>; 2] {
    let mut mix = Vec::new();
    let mut keep_mix = |stage: Stage, values: &[f32]| {
        if stage == Stage::Mix {
            mix = values.to_vec();
        }
    };
    let mid = stream_after_attention(config, l, weights, x, tokens, &mut keep_mix);
    let input = FeedForwardInput::new(config, l, weights, x, &mid, tokens);
    [mix, input.normed]
}

/// Applies the last norm, the head and the soft cap to the residual stream `d x tokens`, and
/// returns the logits `[tokens][vocab]`. The head is read in chunks.
///
/// # Errors
/// See [`FloatError`].
pub fn logits(
    graph: &FloatDecoder,
    x: &[f32],
    tokens: usize,
    observer: &mut Observer,
) -> Result<Vec<f32>, FloatError> {
    let config = &graph.config;
    let normed = final_norm(graph, x, tokens)?;
    observer(FINAL, Stage::FinalNorm, &normed, tokens);
    let packed = PackedMatrix::new(&normed, tokens);
    let rows_per_chunk = (HEAD_CHUNK_VALUES / config.width).max(1);
    let mut rows = Vec::with_capacity(config.vocab * tokens);
    for from in (0..config.vocab).step_by(rows_per_chunk) {
        let part = graph.head_rows(from..config.vocab.min(from + rows_per_chunk))?;
        rows.extend(packed.apply_weights(&part, None));
    }
    cap_logits(config, &mut rows);
    observer(FINAL, Stage::Logits, &rows, tokens);
    let mut out = vec![0f32; rows.len()];
    out.par_chunks_exact_mut(config.vocab)
        .enumerate()
        .for_each(|(t, out)| {
            out.iter_mut()
                .zip(rows[t..].iter().step_by(tokens))
                .for_each(|(o, v)| *o = *v);
        });
    Ok(out)
}

/// Like [`logits`], for a caller that has read the whole `head`. Returns `vocab x tokens` values.
pub(crate) fn logits_by_id(
    graph: &FloatDecoder,
    head: &[f32],
    x: &[f32],
    tokens: usize,
) -> Result<Vec<f32>, FloatError> {
    let normed = final_norm(graph, x, tokens)?;
    let mut logits = PackedMatrix::new(&normed, tokens).apply_weights(head, None);
    cap_logits(&graph.config, &mut logits);
    Ok(logits)
}

fn final_norm(graph: &FloatDecoder, x: &[f32], tokens: usize) -> Result<Vec<f32>, FloatError> {
    let gain = graph.final_norm()?;
    let bias = graph.final_norm_bias()?;
    Ok(norm(
        &graph.config,
        graph.final_norm_eps()?,
        x,
        &gain,
        bias.as_deref(),
        tokens,
    ))
}

fn cap_logits(config: &DecoderSpec, logits: &mut [f32]) {
    if let Some(cap) = config.logit_cap {
        logits
            .par_iter_mut()
            .for_each(|v| *v = (cap * libm::tanh(f64::from(*v) / cap)) as f32);
    }
}

fn check_token_count(config: &DecoderSpec, tokens: usize) -> Result<(), FloatError> {
    let positions = config.positions;
    match tokens {
        0 => Err(FloatError::Empty),
        _ if tokens > positions => Err(FloatError::TooLong { tokens, positions }),
        _ => Ok(()),
    }
}

/// Returns attention's output projection, given the rotated queries and keys, and the values.
/// `gates` has the inputs of an output gate's sigmoid, or nothing.
pub(crate) fn attention_output(
    config: &DecoderSpec,
    l: usize,
    weights: &FloatLayer,
    qkv: [&[f32]; 3],
    gates: &[f32],
    tokens: usize,
    observe: &mut dyn FnMut(Stage, &[f32]),
) -> Vec<f32> {
    let mut mix = causal_attention(
        config,
        config.windows[l],
        weights.sinks(config),
        qkv,
        tokens,
    );
    for (y, &gate) in mix.iter_mut().zip(gates) {
        *y *= sigmoid(gate.into()) as f32;
    }
    project_mix(weights, &mix, tokens, observe)
}

/// Applies the output projection.
fn project_mix(
    weights: &FloatLayer,
    mix: &[f32],
    tokens: usize,
    observe: &mut dyn FnMut(Stage, &[f32]),
) -> Vec<f32> {
    observe(Stage::Mix, mix);
    let out = PackedMatrix::new(mix, tokens).apply_weights(&weights.o, weights.o_bias.as_deref());
    observe(Stage::AttnOut, &out);
    out
}

/// Returns the input of a delta slice's output projection, and the ranges of the values before it.
pub(crate) fn delta_mix(
    config: &DecoderSpec,
    weights: &FloatLayer,
    delta: &FloatDelta,
    x: &[f32],
    tokens: usize,
) -> (Vec<f32>, DeltaRanges) {
    let eps = weights.stream.norm_eps(config);
    let normed = norm(config, eps, x, &weights.attn_norm, None, tokens);
    let packed = PackedMatrix::new(&normed, tokens);
    let (mut mix, ranges) = delta.run(&packed, config.norm_eps, tokens);
    let mut gates = packed.apply_weights(&weights.output_gate, None);
    activate_all(HiddenAct::Silu, &mut gates);
    mix.iter_mut().zip(&gates).for_each(|(y, gate)| *y *= gate);
    (mix, ranges)
}

/// Returns what attention adds to the stream `x`.
pub(crate) fn attention_block(
    config: &DecoderSpec,
    l: usize,
    weights: &FloatLayer,
    x: &[f32],
    tokens: usize,
    observe: &mut dyn FnMut(Stage, &[f32]),
) -> Vec<f32> {
    let normed = norm(
        config,
        weights.stream.norm_eps(config),
        x,
        &weights.attn_norm,
        weights.attn_norm_bias.as_deref(),
        tokens,
    );
    observe(Stage::AttnNorm, &normed);
    let mut packed = PackedMatrix::new(&normed, tokens);
    let gates = packed.apply_weights(&weights.output_gate, None);
    if let Some(spec) = config.extras.latents {
        let mut latents = packed.apply_weights(&weights.latents, None);
        for part in &spec.shape().parts()[..2] {
            let gain = vec![spec.gain(part.len()); part.len()];
            let cells = &mut latents[part.start * tokens..part.end * tokens];
            norm_in_place(cells, &gain, LatentSpec::NORM_EPS, tokens);
        }
        packed = PackedMatrix::new(&latents, tokens);
    }
    let mut q = packed.apply_weights(&weights.q, weights.q_bias.as_deref());
    observe(Stage::QPre, &q);
    let mut k = packed.apply_weights(&weights.k, weights.k_bias.as_deref());
    observe(Stage::KPre, &k);
    let mut v = packed.apply_weights(&weights.v, weights.v_bias.as_deref());
    if config.extras.has_value_norm {
        let gain = vec![1.0; config.head_dim];
        apply_head_norm_and_rotary(config, &mut v, Some(&gain), &[], tokens);
    }
    observe(Stage::V, &v);
    let rotations = rotary_table(config, l, tokens);
    apply_head_norm_and_rotary(
        config,
        &mut q,
        weights.q_norm.as_deref(),
        &rotations,
        tokens,
    );
    observe(Stage::Q, &q);
    apply_head_norm_and_rotary(
        config,
        &mut k,
        weights.k_norm.as_deref(),
        &rotations,
        tokens,
    );
    observe(Stage::K, &k);
    let mut out = attention_output(config, l, weights, [&q, &k, &v], &gates, tokens, observe);
    if let Some(gain) = &weights.post_attn_norm {
        out = norm(config, config.norm_eps, &out, gain, None, tokens);
        observe(Stage::PostAttnNorm, &out);
    }
    out
}

/// Computes the input of a dense block's down projection.
fn down_input(
    config: &DecoderSpec,
    weights: &FloatLayer,
    normed: &[f32],
    tokens: usize,
    observe: &mut dyn FnMut(Stage, &[f32]),
) -> Vec<f32> {
    let packed = PackedMatrix::new(normed, tokens);
    let mut gate = packed.apply_weights(&weights.gate, weights.gate_bias.as_deref());
    observe(Stage::GatePre, &gate);
    activate_all(config.activation, &mut gate);
    observe(Stage::Gate, &gate);
    if config.gated {
        let up = packed.apply_weights(&weights.up, None);
        observe(Stage::Up, &up);
        gate.iter_mut().zip(&up).for_each(|(g, u)| *g *= u);
        observe(Stage::Product, &gate);
    }
    gate
}

fn feed_forward_block(
    config: &DecoderSpec,
    weights: &FloatLayer,
    normed: &[f32],
    tokens: usize,
    observe: &mut dyn FnMut(Stage, &[f32]),
) -> Vec<f32> {
    observe(Stage::FfnNorm, normed);
    let mut out = if config.experts().is_some() {
        let routed = experts::route(config, weights, normed, tokens);
        observe(Stage::GatePre, &routed.gate_pre);
        observe(Stage::Gate, &routed.gate);
        observe(Stage::Up, &routed.up);
        observe(Stage::Product, &routed.product);
        routed.output(config, weights)
    } else {
        let inner = down_input(config, weights, normed, tokens, observe);
        PackedMatrix::new(&inner, tokens).apply_weights(&weights.down, weights.down_bias.as_deref())
    };
    if let Some(block) = &weights.dense_block {
        out = BlockValues::new(config, block, normed, out, observe).sum;
    }
    observe(Stage::Down, &out);
    if let Some(gain) = &weights.post_ffn_norm {
        out = norm(config, config.norm_eps, &out, gain, None, tokens);
        observe(Stage::PostFfnNorm, &out);
    }
    out
}

/// Applies the activation function in place, on all threads.
pub(super) fn activate_all(kind: HiddenAct, values: &mut [f32]) {
    values
        .par_chunks_mut(ACTIVATION_BLOCK)
        .for_each(|block| activate(kind, block));
}

/// Applies the activation function in place to at most [`ACTIVATION_BLOCK`] values.
fn activate(kind: HiddenAct, values: &mut [f32]) {
    let scalar: fn(f64) -> f64 = match kind {
        HiddenAct::Silu => return silu(values),
        HiddenAct::Gelu => gelu,
        HiddenAct::GeluTanh => {
            |x| 0.5 * x * (1.0 + libm::tanh(FRAC_2_PI.sqrt() * (x + 0.044_715 * x * x * x)))
        }
    };
    for v in values {
        *v = scalar(f64::from(*v)) as f32;
    }
}

/// Computes `x / (1 + exp(-x))` in place for at most [`ACTIVATION_BLOCK`] values.
fn silu(values: &mut [f32]) {
    let mut exponentials = [0f64; ACTIVATION_BLOCK];
    crate::wide!({
        for (e, &v) in exponentials.iter_mut().zip(values.iter()) {
            *e = -f64::from(v);
        }
        exp_in_place(&mut exponentials[..values.len()]);
        for (v, e) in values.iter_mut().zip(&exponentials) {
            *v = (f64::from(*v) / (1.0 + e)) as f32;
        }
    });
}

/// Computes `x / rms(x) * gain + bias` for each token. For LayerNorm, the mean is subtracted first.
fn norm(
    config: &DecoderSpec,
    eps: f64,
    x: &[f32],
    gain: &[f32],
    bias: Option<&[f32]>,
    tokens: usize,
) -> Vec<f32> {
    let mut out = x.to_vec();
    if config.layer_norm {
        centre(&mut out, tokens);
    }
    norm_in_place(&mut out, gain, eps, tokens);
    for (row, &b) in out.chunks_exact_mut(tokens).zip(bias.unwrap_or_default()) {
        row.iter_mut().for_each(|v| *v += b);
    }
    out
}

/// Subtracts the mean of each token.
fn centre(x: &mut [f32], tokens: usize) {
    let mut means = vec![0f64; tokens];
    for row in x.chunks_exact(tokens) {
        means
            .iter_mut()
            .zip(row)
            .for_each(|(m, &v)| *m += f64::from(v));
    }
    let channels = (x.len() / tokens) as f64;
    for row in x.chunks_exact_mut(tokens) {
        row.iter_mut()
            .zip(&means)
            .for_each(|(v, m)| *v = (f64::from(*v) - m / channels) as f32);
    }
}

fn norm_in_place(x: &mut [f32], gain: &[f32], eps: f64, tokens: usize) {
    let mut scales = vec![0f64; tokens];
    for row in x.chunks_exact(tokens) {
        scales
            .iter_mut()
            .zip(row)
            .for_each(|(s, &v)| *s += f64::from(v) * f64::from(v));
    }
    scales
        .iter_mut()
        .for_each(|s| *s = 1.0 / (*s / gain.len() as f64 + eps).sqrt());
    for (row, &g) in x.chunks_exact_mut(tokens).zip(gain) {
        row.iter_mut()
            .zip(&scales)
            .for_each(|(v, s)| *v = (f64::from(*v) * s * f64::from(g)) as f32);
    }
}

/// Returns the rotary cosine and sine, scaled by the amplitude, for each frequency (outer index)
/// and position.
fn rotary_table(config: &DecoderSpec, l: usize, tokens: usize) -> Vec<(f64, f64)> {
    let angles = config
        .layer_rope(l)
        .iter()
        .flat_map(|f| (0..tokens).map(move |t| libm::sincos(t as f64 * f)));
    angles
        .map(|(sin, cos)| (cos * config.rope_amplitude, sin * config.rope_amplitude))
        .collect()
}

/// Normalises the heads if the family has such a norm, then rotates channel `i` with channel
/// `i + head_dim / 2` if it uses rotary embeddings.
fn apply_head_norm_and_rotary(
    config: &DecoderSpec,
    x: &mut [f32],
    gain: Option<&[f32]>,
    rotations: &[(f64, f64)],
    tokens: usize,
) {
    if let Some(gain) = gain {
        // The gain spans one head or all of them.
        x.par_chunks_exact_mut(gain.len() * tokens)
            .for_each(|span| norm_in_place(span, gain, config.norm_eps, tokens));
    }
    x.par_chunks_exact_mut(config.head_dim * tokens)
        .for_each(|head| {
            let (first, second) = head.split_at_mut(rotations.len());
            for ((a, b), (cos, sin)) in first.iter_mut().zip(second).zip(rotations) {
                let x = f64::from(*a);
                let y = f64::from(*b);
                *a = (x * cos - y * sin) as f32;
                *b = (y * cos + x * sin) as f32;
            }
        });
}

impl From<ImportError> for FloatError {
    fn from(error: ImportError) -> Self {
        Self::Weights(std::sync::Arc::new(error))
    }
}
