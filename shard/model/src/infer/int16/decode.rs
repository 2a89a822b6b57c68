//! Generates tokens from an int16 decoder with a KV cache. The result equals a forward pass over
//! the whole text, bit for bit.
//!
//! Sequences are batched, so each weight is read once per step for all of them. Segments are loaded
//! one at a time and in order, so a model larger than memory can be streamed. Token ids outside the
//! vocabulary and positions beyond the context length are rejected.

mod dense_block;

use super::super::products::{CacheAccess, GenerationProducts};
use super::super::sequences::{DecoderLimits, InputToken, KvHeadCache, LayerCaches, Sequences};
use super::super::source::Source;
use super::super::{InferError, batching, check_head_rows, check_size};
use super::attention_cached::CachedAttention;
use super::delta::{CachedDelta, RecurrentCache};
use super::experts::Mixture;
use super::features::{LogitCap, apply_qk_gain, coarsen, post_norm, qk_norm_input};
use super::forward::{
    activate, add_to_stream, embed_tokens, gated_output, gated_product, limbs, norm_scale,
    normalise_element, rotate_pair, round_accumulator,
};
use super::range::{Overflow, RangeMonitor};
use super::shape;
use super::trace::ResidualAddTrace;
use crate::biases::Biases;
use crate::packed::{PackedMatrix, PackedWeights, stride};
use crate::vector::prefetch;
use crate::weights::LayerMatrices;
use crate::{gains, wide};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::{
    Bias, DeltaRule, Experts, FeatureMatrix, Int16Layer, Int16Model, Latents, NormSpec,
};
use obelysk_protocol::circuit::rotary::{coefficients, cos_sin};
use obelysk_protocol::circuit::sampling::Noise;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicU8;

/// Smallest number of multiplications worth a separate task. Less work than this is faster than
/// handing it to another thread.
const MIN_TASK_MULTIPLICATIONS: usize = 1 << 17;

/// A generation session of an int16 decoder: the active sequences and their KV caches.
#[derive(Clone, Debug)]
pub struct Session<'d> {
    descriptor: &'d Int16Model,
    sequences: Sequences,
}

impl<'d> Session<'d> {
    /// Creates a session with `sequences` empty sequences.
    #[must_use]
    pub fn new(descriptor: &'d Int16Model, sequences: usize) -> Self {
        Self {
            descriptor,
            sequences: Sequences::new(
                sequences,
                DecoderLimits {
                    layers: descriptor.layers.len(),
                    kv_heads: descriptor.kv_heads,
                    vocab: descriptor.vocab,
                    context_length: descriptor.positions,
                },
            ),
        }
    }

    /// Returns the number of tokens fed to a sequence so far, or 0 if the sequence does not exist.
    #[must_use]
    pub(crate) fn length(&self, sequence: usize) -> usize {
        self.sequences.length(sequence)
    }

    /// Appends `tokens` to their sequences and returns the residual stream that enters the head,
    /// indexed by `row * width + c`.
    ///
    /// # Errors
    /// See [`InferError`]. The session is unchanged if the tokens were rejected, and unusable if
    /// weights were missing.
    pub fn feed(
        &mut self,
        source: &(impl Source + ?Sized),
        tokens: &[InputToken],
    ) -> Result<Vec<i32>, InferError> {
        let positions = self.sequences.next_positions(tokens)?;
        let descriptor = self.descriptor;
        let width = self.descriptor.width as usize;
        let token_count = tokens.len();
        let weights = source.segment(0)?;
        shape::check_matrices(descriptor, &weights, 0)?;
        let ids: Vec<(u32, u32)> = tokens
            .iter()
            .zip(&positions)
            .map(|(token, &position)| (token.id, position))
            .collect();
        let by_channel = embed_tokens(descriptor, &weights, &ids, token_count);
        // Transpose from channel-major to row-major order. A row is one token.
        let mut x: Vec<i32> = (0..token_count * width)
            .map(|i| by_channel[i % width * token_count + i / width])
            .collect();
        drop(weights);
        let mut pass = ForwardPass::new(descriptor, tokens, &positions, &positions, source);
        for layer in 0..descriptor.layers.len() {
            let spec = shape::checked_layer_spec(descriptor, layer)?;
            check_size(
                "layer input",
                x.len(),
                token_count * descriptor.state_width(layer),
            )?;
            let weights = source.packed(layer + 1)?;
            shape::check_packed(descriptor, &weights, layer + 1)?;
            let caches = self.sequences.all_layer_caches(layer);
            pass.run_layer(layer, spec, &weights, caches, &mut x);
        }
        for (row, kind) in pass.overflows() {
            self.sequences
                .mark_overflow(tokens[row].sequence, positions[row], kind);
        }
        self.sequences.advance_lengths(tokens);
        Ok(x)
    }

    /// Returns the greedy next token for each of `rows`. `x` is the output of [`Self::feed`] for
    /// `token_count` tokens.
    ///
    /// # Errors
    /// See [`InferError`]. Fails if `rows` is empty or has a row that is not below `token_count`.
    pub fn next(
        &self,
        source: &(impl Source + ?Sized),
        x: &[i32],
        rows: &[u32],
        token_count: usize,
    ) -> Result<Vec<u32>, InferError> {
        next_tokens(self.descriptor, source, x, rows, &[], token_count)
    }
}

impl batching::Session for Session<'_> {
    fn sequences(&mut self) -> &mut Sequences {
        &mut self.sequences
    }

    fn feed(&mut self, source: &dyn Source, tokens: &[InputToken]) -> Result<Vec<i32>, InferError> {
        self.feed(source, tokens)
    }

    fn next_tokens(
        &self,
        source: &dyn Source,
        x: &[i32],
        rows: &[u32],
        noise: &[Option<Noise>],
        token_count: usize,
    ) -> Result<Vec<u32>, InferError> {
        next_tokens(self.descriptor, source, x, rows, noise, token_count)
    }
}

/// Runs the head on the given `rows` of the residual stream `x` and returns their next tokens. Rows
/// that are sampled have `noise` added to their logits.
pub(super) fn next_tokens(
    descriptor: &Int16Model,
    source: &(impl Source + ?Sized),
    x: &[i32],
    rows: &[u32],
    noise: &[Option<Noise>],
    token_count: usize,
) -> Result<Vec<u32>, InferError> {
    let width = descriptor.width as usize;
    let weights = source.packed(descriptor.layers.len() + 1)?;
    check_size("head input", x.len(), width.saturating_mul(token_count))?;
    check_head_rows(rows, token_count)?;
    shape::check_packed(descriptor, &weights, descriptor.layers.len() + 1)?;
    let x: Vec<i32> = rows
        .iter()
        .flat_map(|&row| &x[row as usize * width..][..width])
        .copied()
        .collect();
    let u = normalise_rows(&descriptor.head.norm, &x, width);
    let biases = weights.biases.hidden_or(Bias::Head, &descriptor.head.bias);
    let biases = descriptor.logit_offsets(biases);
    let cap = LogitCap::new(descriptor);
    let best_per_chunk = head_products(descriptor, &weights, source).map_products(
        &weights.matrices[0],
        descriptor.vocab as usize,
        &u,
        |ids, logits| {
            let mut best = vec![(i32::MIN, ids.start); rows.len()];
            let noise_row = |noise: &Option<Noise>| {
                let mut row = vec![0; ids.len()];
                noise.as_ref()?.add_to(ids.start as u32, &mut row);
                Some(row)
            };
            let noise: Vec<Option<Vec<i32>>> = noise.iter().map(noise_row).collect();
            let any_sampled = noise.iter().any(Option::is_some);
            let first_id = ids.start;
            for (j, logits) in ids.zip(logits.chunks_exact(rows.len())) {
                let bias = biases.get(j).copied().unwrap_or(0);
                let noise = |row: usize| {
                    noise
                        .get(row)
                        .and_then(|noise| noise.as_ref()?.get(j - first_id))
                        .copied()
                        .unwrap_or(0)
                };
                for (row, (best, &logit)) in best.iter_mut().zip(logits).enumerate() {
                    let logit = cap
                        .apply(logit)
                        .wrapping_add(bias)
                        .wrapping_add(if any_sampled { noise(row) } else { 0 });
                    if logit > best.0 {
                        *best = (logit, j);
                    }
                }
            }
            best
        },
    );
    // On a tie the first chunk of the vocabulary wins, because it has the smallest token id.
    let largest = |row: usize| {
        best_per_chunk
            .iter()
            .map(|part| part[row])
            .reduce(|a, b| if b.0 > a.0 { b } else { a })
    };
    Ok((0..rows.len())
        .map(|row| largest(row).map_or(0, |(_, j)| j as u32))
        .collect())
}

/// Returns the multiplier for the head's weights.
pub(super) fn head_products<'a>(
    descriptor: &Int16Model,
    weights: &'a PackedWeights,
    source: &'a (impl Source + ?Sized),
) -> GenerationProducts<'a> {
    CacheAccess::of(source).segment(descriptor.layers.len() + 1, &weights.matrices)
}

/// Returns the index in proof order (the circuits' channel layout) of each channel of the queries,
/// keys, values and attention output. Query heads are grouped by their KV head, and each head's
/// channels are in the model's original order.
#[must_use]
pub fn channel_orders(descriptor: &Int16Model) -> [Vec<usize>; 4] {
    let dim = descriptor.head_dim as usize;
    let kv_heads = descriptor.kv_heads as usize;
    let order = |heads: u32, part_log: usize| -> Vec<usize> {
        let group = heads as usize / kv_heads.max(1);
        // Map a head's index in the model to its index in proof order, where the KV head varies
        // fastest.
        let head = |i: usize| i % group * kv_heads + i / group;
        let index = |i: usize| {
            descriptor
                .order()
                .proof_index(part_log, heads as usize, head(i / dim), i % dim)
        };
        (0..heads as usize * dim).map(index).collect()
    };
    let qk_part_log = descriptor.qk_part_log();
    let value_part_log = descriptor.order().part_log();
    [
        (descriptor.heads, qk_part_log),
        (descriptor.kv_heads, qk_part_log),
        (descriptor.kv_heads, value_part_log),
        (descriptor.heads, value_part_log),
    ]
    .map(|(h, log)| order(h, log))
}

/// Returns the rotary cosine and sine of every channel pair, for each of `rotary_positions`.
#[must_use]
pub fn rotations_of(frequencies: &[u64], rotary_positions: &[u32]) -> Vec<[i32; 2]> {
    // The angle is the position `p` times the frequency `f`. Its cosine and sine get 14
    // fractional bits.
    let rotation = |(&p, &f): (&u32, &u64)| {
        let (cos, sin) = cos_sin(u64::from(p).wrapping_mul(f));
        [cos, sin].map(|v| coefficients(1 << 14, v))
    };
    let pairs: Vec<(&u32, &u64)> = rotary_positions
        .iter()
        .flat_map(|p| frequencies.iter().map(move |f| (p, f)))
        .collect();
    pairs
        .into_par_iter()
        .with_min_len(1 << 10)
        .map(rotation)
        .collect()
}

/// Data about a batch of rows that all layers share in one forward pass.
///
/// Activations are stored row by row, whereas accumulators have one column per row. Query heads are
/// grouped by their KV head, and each head's channels are in the model's original order.
pub(super) struct ForwardPass<'a> {
    descriptor: &'a Int16Model,
    tokens: &'a [InputToken],
    positions: &'a [u32],
    /// Index in proof order (the circuits' channel layout) of each channel of the queries, keys,
    /// values and attention output.
    channel_orders: [Vec<usize>; 4],
    /// For each list of frequencies in the model, the cosine and sine of every channel pair, row by
    /// row. They are computed when a layer first needs them.
    rotations: BTreeMap<Vec<u64>, Vec<[i32; 2]>>,
    rotary_positions: &'a [u32],
    product_cache: CacheAccess<'a>,
    /// For each row, the kinds of its values that have left the calibrated range.
    overflow_flags: Vec<AtomicU8>,
}

/// The description and weights of the layer that a pass is running.
struct Layer<'a> {
    spec: &'a Int16Layer,
    matrices: LayerMatrices<'a, PackedMatrix>,
    products: GenerationProducts<'a>,
    hidden_biases: &'a Biases,
    rotations: &'a [[i32; 2]],
    monitor: RangeMonitor<'a>,
}

impl<'a> ForwardPass<'a> {
    /// Prepares a pass over `tokens`. `positions` index the KV cache. `rotary_positions` are the
    /// same, except for padding rows, which are all rotated as position 0.
    pub(super) fn new(
        descriptor: &'a Int16Model,
        tokens: &'a [InputToken],
        positions: &'a [u32],
        rotary_positions: &'a [u32],
        source: &'a (impl Source + ?Sized),
    ) -> Self {
        Self {
            descriptor,
            tokens,
            positions,
            channel_orders: channel_orders(descriptor),
            rotations: BTreeMap::new(),
            rotary_positions,
            product_cache: CacheAccess::of(source),
            overflow_flags: tokens.iter().map(|_| AtomicU8::new(0)).collect(),
        }
    }

    /// Returns the rows in which a layer has wrapped or clipped a value.
    pub(super) fn overflows(&self) -> impl Iterator<Item = (usize, Overflow)> {
        let rows = self.overflow_flags.iter().enumerate();
        rows.flat_map(|(row, flags)| Overflow::in_flags(flags).map(move |kind| (row, kind)))
    }

    /// Applies layer `index`, whose shapes must have been checked, to the hidden state `x` in
    /// place, and appends to the layer's KV cache.
    pub(super) fn run_layer(
        &mut self,
        index: usize,
        spec: &Int16Layer,
        weights: &PackedWeights,
        caches: LayerCaches<'_>,
        x: &mut Vec<i32>,
    ) {
        let descriptor = self.descriptor;
        let frequencies = spec.frequencies(descriptor);
        self.rotations
            .entry(frequencies.to_vec())
            .or_insert_with(|| rotations_of(frequencies, self.rotary_positions));
        let layer = Layer {
            spec,
            rotations: &self.rotations[frequencies],
            matrices: LayerMatrices::new(descriptor, &descriptor.layers[index], &weights.matrices),
            products: self.product_cache.segment(index + 1, &weights.matrices),
            hidden_biases: &weights.biases,
            monitor: RangeMonitor::new(descriptor, index, spec).marking(&self.overflow_flags),
        };
        let width = descriptor.width as usize;
        let mut u = if spec.shares_norm() {
            take_norm(x, width)
        } else {
            normalise_rows(&spec.attn_norm, x, width)
        };
        x.iter_mut()
            .for_each(|x| *x = coarsen(*x, spec.features.stream_shift));
        if let Some(rule) = &spec.features.delta_rule {
            return self.add_branch(
                &layer,
                0,
                x,
                &self.recur(&layer, rule, caches.recurrent, &u),
            );
        }
        if spec.has_attention() {
            self.add_branch(&layer, 0, x, &self.attention(&layer, caches.keys, &u));
            if !spec.has_feed_forward() {
                return;
            }
            u = normalise_rows(&spec.ffn_norm, x, width);
        }
        let acc = match spec.features.experts {
            Some(experts) => self.experts(&layer, experts, &u),
            None => self.feed_forward(&layer, spec, &layer.matrices, &u),
        };
        let acc = self.sum_with_dense_block(&layer, &u, acc);
        self.add_branch(&layer, 1, x, &acc);
        if descriptor.shares_norm(index + 1) {
            *x = with_norm(x, &u, width);
        }
    }

    /// Returns whether a row is a token, rather than padding.
    fn is_token(&self, row: usize) -> bool {
        self.positions[row] == self.rotary_positions[row]
    }

    /// Runs attention and returns the accumulators of its output projection.
    fn attention(&self, layer: &Layer<'_>, cache: &mut [Vec<KvHeadCache>], u: &[i16]) -> Vec<i32> {
        let Layer {
            spec,
            hidden_biases,
            ..
        } = layer;
        let token_count = self.tokens.len();
        let matrices = layer.matrices.qkv();
        let latents = spec
            .features
            .latents
            .map(|spec| self.latents(layer, spec, u));
        let acc = layer
            .products
            .multiply_all(&matrices, latents.as_deref().unwrap_or(u));
        let (q, kv_acc) = acc.split_at(matrices[0].outputs * token_count);
        let (k, v) = kv_acc.split_at(kv_acc.len() / 2);
        let queries =
            self.gather_heads(layer, 0, q, hidden_biases.hidden_or(Bias::Q, &spec.q_bias));
        let keys = self.gather_heads(layer, 1, k, hidden_biases.hidden_or(Bias::K, &spec.k_bias));
        let values = self.gather_heads(layer, 2, v, &spec.features.v_bias);
        let dim = self.descriptor.head_dim as usize;
        let new_entries = keys
            .chunks_exact(self.channel_orders[1].len())
            .zip(values.chunks_exact(self.channel_orders[2].len()));
        for (token, (keys, values)) in self.tokens.iter().zip(new_entries) {
            for (cache, (keys, values)) in cache[token.sequence]
                .iter_mut()
                .zip(keys.chunks_exact(dim).zip(values.chunks_exact(dim)))
            {
                cache.keys.extend_from_slice(keys);
                cache.values.extend_from_slice(values);
            }
        }
        let attention = CachedAttention {
            descriptor: self.descriptor,
            spec,
            tokens: self.tokens,
            positions: self.positions,
            cache,
        };
        let sums = attention.attend(&queries);
        let o = layer.matrices.o();
        let gate = spec.has_output_gate().then(|| {
            let matrix = layer.matrices.feature(FeatureMatrix::OutputGate);
            layer.products.multiply_all(&[matrix], u)
        });
        let inputs = self.limb_columns(o.inputs, |row, low, high| {
            for (&at, &sum) in self.channel_orders[3].iter().zip(&sums[row * o.inputs..]) {
                let mut mix = coarsen(sum, spec.features.mix_shift());
                if let Some(gate) = &gate {
                    let z = round_accumulator(gate[at * token_count + row], 0);
                    mix = gated_output(spec, activate(spec, z), mix);
                }
                [low[at], high[at]] = limbs(&spec.o, mix);
            }
        });
        layer.products.multiply_all(&[o], &inputs)
    }

    /// Runs the gated delta rule, and returns the accumulators of its output projection.
    fn recur(
        &self,
        layer: &Layer<'_>,
        rule: &DeltaRule,
        caches: &mut [RecurrentCache],
        u: &[i16],
    ) -> Vec<i32> {
        let spec = layer.spec;
        let rows = self.tokens.len();
        let readers = [
            FeatureMatrix::DeltaQkv,
            FeatureMatrix::DeltaGates,
            FeatureMatrix::OutputGate,
        ]
        .map(|kind| layer.matrices.feature(kind));
        let acc = layer.products.multiply_all(&readers, u);
        let (projected, rest) = acc.split_at(readers[0].outputs * rows);
        let (gates, output_gate) = rest.split_at(readers[1].outputs * rows);
        let delta = CachedDelta {
            model: self.descriptor,
            rule,
            taps: &layer.matrices.feature(FeatureMatrix::DeltaTaps).gains,
            tokens: self.tokens,
        };
        let (outputs, wrapped_rows) = delta.run(projected, gates, caches);
        for row in wrapped_rows.into_iter().filter(|&row| self.is_token(row)) {
            layer.monitor.of_row(row).warn(Overflow::Recurrence);
        }
        let o = layer.matrices.feature(FeatureMatrix::DeltaOutput);
        let inputs = self.limb_columns(o.inputs, |row, low, high| {
            let mut largest = 0;
            for (j, &value) in outputs[row * o.inputs..][..o.inputs].iter().enumerate() {
                let activation = activate(spec, round_accumulator(output_gate[j * rows + row], 0));
                largest = activation.wrapping_abs().max(largest);
                [low[j], high[j]] = limbs(&spec.o, gated_output(spec, activation, value.into()));
            }
            if self.is_token(row) {
                let monitor = layer.monitor.of_row(row);
                monitor.watch_activations(std::iter::once(largest));
            }
        });
        layer.products.multiply_all(&[o], &inputs)
    }

    /// Returns the latents of the normalised stream `u`, as padded columns for a matrix product.
    fn latents(&self, layer: &Layer<'_>, spec: Latents, u: &[i16]) -> Vec<i16> {
        let rows = self.tokens.len();
        let acc = layer
            .products
            .multiply_all(&[layer.matrices.feature(FeatureMatrix::Latent)], u);
        let mut out = vec![0i16; rows * stride(spec.width())];
        for (row, out) in out.chunks_exact_mut(stride(spec.width())).enumerate() {
            for (out, &acc) in out.iter_mut().zip(acc[row..].iter().step_by(rows)) {
                *out = round_accumulator(acc, 0);
            }
            for (part, eps) in spec.parts().into_iter().zip(spec.eps) {
                normalise_projection(eps, part.len(), &mut out[part]);
            }
        }
        out
    }

    /// Rounds the accumulators of the queries (`kind` 0), keys (1) or values (2), and returns them
    /// row by row, grouped by head. They are normalised and rotated if the layer says so.
    fn gather_heads(&self, layer: &Layer<'_>, kind: usize, acc: &[i32], bias: &[i32]) -> Vec<i16> {
        let order = &self.channel_orders[kind];
        let token_count = self.tokens.len();
        let dim = self.descriptor.head_dim as usize;
        let mut out = vec![0i16; token_count * order.len()];
        out.par_chunks_exact_mut(order.len())
            .with_min_len(min_rows_per_task(order.len()))
            .enumerate()
            .for_each(|(row, out)| {
                for (out, &n) in out.iter_mut().zip(order) {
                    *out = round_accumulator(
                        acc[n * token_count + row],
                        bias.get(n).copied().unwrap_or(0),
                    );
                }
                let Some(&gain_matrix) = gains::QK.get(kind) else {
                    if let Some(eps) = layer.spec.features.value_norm {
                        normalise_projection(eps, dim, out);
                    }
                    return;
                };
                if let Some(norm) = layer.spec.features.qk_norm {
                    let group = if norm.per_head { dim } else { out.len() };
                    normalise_projection(norm.eps[kind], group, out);
                    let gains = &layer.matrices.feature(gain_matrix).gains;
                    for (out, &n) in out.iter_mut().zip(order) {
                        *out = apply_qk_gain(gains[n], *out);
                    }
                }
                if self.descriptor.rotates() {
                    let rotations = &layer.rotations[row * dim / 2..][..dim / 2];
                    for head in out.chunks_exact_mut(dim) {
                        let (first, second) = head.split_at_mut(dim / 2);
                        for ((a, b), &rotation) in first.iter_mut().zip(second).zip(rotations) {
                            [*a, *b] = rotate_pair([*a, *b], rotation);
                        }
                    }
                }
            });
        out
    }

    /// Runs a dense feed-forward block on the normalised stream `u`, and returns the accumulators
    /// of its down projection.
    fn feed_forward(
        &self,
        layer: &Layer<'_>,
        spec: &Int16Layer,
        matrices: &LayerMatrices<'_, PackedMatrix>,
        u: &[i16],
    ) -> Vec<i32> {
        let token_count = self.tokens.len();
        let down = matrices.down();
        // Compute the gate projection, and the up projection if the model has one.
        let acc = layer
            .products
            .multiply_all(&Vec::from_iter(matrices.gate_and_up()), u);
        let (gate, up) = acc.split_at(down.inputs * token_count);
        let biases = layer.hidden_biases.hidden_or(Bias::Gate, &spec.gate_bias);
        let inputs = self.limb_columns(down.inputs, |row, low, high| {
            // The weights have pushed the table out of the cache. Its entries are requested first, so
            // that the misses overlap, and their indices wait in `low`.
            for j in 0..down.inputs {
                low[j] = round_accumulator(
                    gate[j * token_count + row],
                    biases.get(j).copied().unwrap_or(0),
                );
                let index = (i32::from(low[j]) + (1 << 15)) as usize;
                prefetch(&spec.activation[index..=index]);
            }
            let mut largest = 0;
            for j in 0..down.inputs {
                let activation = activate(spec, low[j]);
                largest = activation.wrapping_abs().max(largest);
                let v = spec.gated.map_or(activation, |shift| {
                    gated_product(
                        activation,
                        round_accumulator(up[j * token_count + row], 0),
                        shift,
                    )
                });
                [low[j], high[j]] = limbs(&spec.down, v);
            }
            if self.is_token(row) {
                let monitor = layer.monitor.of_row(row);
                monitor.watch_activations(std::iter::once(largest));
            }
        });
        layer.products.multiply_all(&[down], &inputs)
    }

    /// Like [`Self::feed_forward`], for a mixture of experts.
    fn experts(&self, layer: &Layer<'_>, experts: Experts, u: &[i16]) -> Vec<i32> {
        let rows = self.tokens.len();
        let width = self.descriptor.width as usize;
        let mut by_channel = Vec::with_capacity(width * rows);
        for c in 0..width {
            by_channel.extend(u[c..].iter().step_by(stride(width)));
        }
        let mixture = Mixture::run(
            layer.spec,
            experts,
            &layer.matrices,
            &layer.products,
            &by_channel,
            rows,
        );
        let activations = mixture.row_activations();
        let watched = activations.filter(|&(row, _)| self.is_token(row));
        layer.monitor.watch_rows(watched);
        mixture
            .accumulators()
            .chunks_exact(2 * rows)
            .flat_map(|acc| (0..rows).flat_map(move |row| [acc[row], acc[rows + row]]))
            .collect()
    }

    /// Builds the input of `o` or `down`: two columns per row, into which `fill` writes the low and
    /// high limbs (the low bits of each input, and its remaining bits).
    fn limb_columns(
        &self,
        inputs: usize,
        fill: impl Fn(usize, &mut [i16], &mut [i16]) + Sync,
    ) -> Vec<i16> {
        let stride = stride(inputs);
        let mut out = vec![0i16; 2 * stride * self.tokens.len()];
        out.par_chunks_exact_mut(2 * stride)
            .with_min_len(min_rows_per_task(stride))
            .enumerate()
            .for_each(|(row, out)| {
                let (low, high) = out.split_at_mut(stride);
                fill(row, low, high);
            });
        out
    }

    /// Adds the accumulators of attention (`branch` 0) or of the feed-forward block (1) to the
    /// residual stream `x`, through the branch's post-norm if it has one.
    fn add_branch(&self, layer: &Layer<'_>, branch: usize, x: &mut [i32], acc: &[i32]) {
        let spec = [&layer.spec.o, layer.spec.feed_forward_output()][branch];
        let hidden_bias = layer.hidden_biases.hidden([Bias::O, Bias::Down][branch]);
        let token_count = self.tokens.len();
        let width = self.descriptor.width as usize;
        let add_row = |(row, x): (usize, &mut [i32])| {
            let watched = if self.is_token(row) { width } else { 0 };
            let monitor = layer.monitor.of_row(row);
            let add_projection = |x: &mut [i32]| {
                for (n, x) in x.iter_mut().enumerate() {
                    // Each output `n` has two adjacent accumulators per row, for the low and the
                    // high limb.
                    let at = (n * token_count + row) * 2;
                    let high = acc[at + 1].wrapping_add(hidden_bias.get(n).copied().unwrap_or(0));
                    *x = add_to_stream(spec, n, *x, [acc[at], high]);
                }
            };
            if let Some(norms) = layer.spec.features.post_norms {
                let mut output = vec![0; width];
                add_projection(&mut output);
                monitor.wrap(Overflow::Branch, &mut output, watched);
                let output = ResidualAddTrace {
                    x: output,
                    ..ResidualAddTrace::default()
                };
                let gains = &layer.matrices.feature(gains::POST[branch]).gains;
                let (_, products) = post_norm(norms[branch], gains[..width].to_vec(), output);
                let addition = norms[branch].addition();
                for (n, x) in x.iter_mut().enumerate() {
                    *x = add_to_stream(&addition, n, *x, [products[2 * n], products[2 * n + 1]]);
                }
            } else {
                add_projection(x);
            }
            monitor.wrap(Overflow::Stream, x, watched);
        };
        x.par_chunks_exact_mut(width)
            .with_min_len(min_rows_per_task(width))
            .enumerate()
            .for_each(add_row);
    }
}

/// Returns the smallest number of rows worth a separate task, for rows of `values` values.
pub(super) const fn min_rows_per_task(values: usize) -> usize {
    (MIN_TASK_MULTIPLICATIONS >> 4) / values + 1
}

/// Normalises every row and returns the results as padded columns for a matrix product.
pub(super) fn normalise_rows(spec: &NormSpec, x: &[i32], width: usize) -> Vec<i16> {
    let stride = stride(width);
    let mut out = vec![0i16; x.len() / width * stride];
    out.par_chunks_exact_mut(stride)
        .zip(x.par_chunks_exact(width))
        .with_min_len(min_rows_per_task(width))
        .for_each(|(out, x)| normalise_row(spec.eps, x, out));
    out
}

/// Removes the shared norm that follows each row's stream, and returns it like [`normalise_rows`].
fn take_norm(state: &mut Vec<i32>, width: usize) -> Vec<i16> {
    let mut u = Vec::new();
    for row in std::mem::take(state).chunks_exact(2 * width) {
        state.extend_from_slice(&row[..width]);
        u.extend(row[width..].iter().map(|&u| u as i16));
        u.resize(u.len().next_multiple_of(stride(width)), 0);
    }
    u
}

/// Reverses [`take_norm`].
fn with_norm(x: &[i32], u: &[i16], width: usize) -> Vec<i32> {
    let mut state = Vec::with_capacity(2 * x.len());
    for (x, u) in x.chunks_exact(width).zip(u.chunks_exact(stride(width))) {
        state.extend_from_slice(x);
        state.extend(u[..width].iter().map(|&u| i32::from(u)));
    }
    state
}

/// Normalises every `group` consecutive outputs of a projection.
fn normalise_projection(eps: u64, group: usize, y: &mut [i16]) {
    let x: Vec<i32> = y.iter().copied().map(qk_norm_input).collect();
    for (x, out) in x.chunks_exact(group).zip(y.chunks_exact_mut(group)) {
        normalise_row(eps, x, out);
    }
}

pub(super) fn normalise_row(eps: u64, x: &[i32], out: &mut [i16]) {
    wide!({
        let s = x.iter().fold(eps, |s, &x| {
            s.wrapping_add(u64::from(x.unsigned_abs()).pow(2))
        });
        let mantissa = norm_scale(s).mantissa;
        out.iter_mut()
            .zip(x)
            .for_each(|(out, &x)| *out = normalise_element(x, mantissa));
    });
}
