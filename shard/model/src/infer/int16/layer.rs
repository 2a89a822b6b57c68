//! Runs one layer of the fast forward pass, on all token blocks or on those of one pass.

mod dense_block;

use super::super::products::{ProductCache, ProofProducts};
use super::super::{InferError, check_size};
use super::attention::{Attended, attention};
use super::decode::min_rows_per_task;
use super::delta::{self, DeltaTrace};
use super::experts::Mixture;
use super::feature_trace::{FeatureTrace, LatentsTrace, PostNormTrace};
use super::features::{ScoreScale, coarsen, post_norm, qk_norm, value_norm};
use super::forward::{
    activate, add_biases, add_to_stream, gated_output, gated_product, norm, round_accumulator,
    split_limbs,
};
use super::pages::{LayerState, StateTrace};
use super::range::{Overflow, RangeMonitor};
use super::rope::{rotate_heads, rotations};
use super::scores::{AttentionScores, queries_and_keys, unrotated_queries_and_keys};
use super::shape;
use super::state::{input_norm_of_rows, row_range};
use super::trace::{Int16LayerTrace, ProjectionTrace, ResidualAddTrace};
use crate::biases::Biases;
use crate::weights::{LayerMatrices, Matrix, SegmentWeights};
use crate::{gains, wide};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::continued::{PAGE_TOKENS, Text};
use obelysk_protocol::circuit::descriptor::{
    Bias, DeltaRule, FeatureMatrix, Int16Layer, Int16Model, ResidualProjection,
};
use obelysk_protocol::circuit::int16::delta::check_text as check_delta_text;
use obelysk_protocol::circuit::passes::VisibleKeys;
use obelysk_protocol::circuit::short_block::ShortBlock;
use obelysk_protocol::circuit::{Pass, PublicInput};
use std::ops::Range;

/// Runs layer `index` (counted from 0) on the hidden state `x`.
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
    layer_pass(
        descriptor,
        &Pass::whole(index, input.tokens()),
        weights,
        x,
        input,
    )
}

/// Like [`layer_with_features`], for one pass of a text of any length.
///
/// # Errors
/// Same as [`layer`].
pub fn layer_pass(
    descriptor: &Int16Model,
    pass: &Pass,
    weights: &SegmentWeights,
    state: &[i32],
    input: &PublicInput,
) -> Result<(Int16LayerTrace, FeatureTrace), InferError> {
    layer_pass_cached(descriptor, pass, weights, state, input, None)
}

/// Like [`layer_pass`], but takes products from `cache`, and adds those that it lacks.
///
/// # Errors
/// Same as [`layer`].
pub(crate) fn layer_pass_cached(
    descriptor: &Int16Model,
    pass: &Pass,
    weights: &SegmentWeights,
    state: &[i32],
    input: &PublicInput,
    cache: Option<&ProductCache>,
) -> Result<(Int16LayerTrace, FeatureTrace), InferError> {
    let (mut trace, features) =
        layer_without_scores(descriptor, pass, weights, state, input, cache, None)?;
    let spec = &descriptor.layers[pass.layer];
    if spec.has_attention() {
        let scores = AttentionScores::new(descriptor, pass.tokens.log, &trace, &features);
        trace.scores = scores.all(&pass.keys(input, spec.window).ranges);
    }
    Ok((trace, features))
}

/// Like `layer_pass_cached`, but leaves the trace's scores empty, which for a long text are most
/// of it. [`AttentionScores`] computes them on demand. If `short_block` is given, it must be the
/// text's. `state` then still has whole blocks, whereas the traces lack the dropped rows.
///
/// # Errors
/// Same as [`layer`].
pub fn layer_without_scores(
    descriptor: &Int16Model,
    pass: &Pass,
    weights: &SegmentWeights,
    state: &[i32],
    input: &PublicInput,
    cache: Option<&ProductCache>,
    short_block: Option<ShortBlock>,
) -> Result<(Int16LayerTrace, FeatureTrace), InferError> {
    let rows = PassRows {
        text: input.into(),
        parent: &LayerState::default(),
        short_block,
    };
    run_pass(descriptor, pass, weights, state, rows, cache)
}

/// Like [`layer_without_scores`], for the own rows of a link of a continued proof. `parent` has this
/// layer's keys and values of the inherited rows, and the trace of the features gets those of all.
///
/// # Errors
/// Same as [`layer`]; also fails if `parent` lacks rows.
pub fn layer_of_link(
    descriptor: &Int16Model,
    index: usize,
    weights: &SegmentWeights,
    state: &[i32],
    text: Text<'_>,
    parent: &LayerState,
    cache: Option<&ProductCache>,
) -> Result<(Int16LayerTrace, FeatureTrace), InferError> {
    let pass = Pass::whole(index, text.input.tokens());
    let rows = PassRows {
        text,
        parent,
        short_block: None,
    };
    run_pass(descriptor, &pass, weights, state, rows, cache)
}

/// The rows of a pass, and the keys and values before them.
#[derive(Clone, Copy)]
struct PassRows<'a> {
    text: Text<'a>,
    parent: &'a LayerState,
    short_block: Option<ShortBlock>,
}

fn run_pass(
    descriptor: &Int16Model,
    pass: &Pass,
    weights: &SegmentWeights,
    state: &[i32],
    rows: PassRows<'_>,
    cache: Option<&ProductCache>,
) -> Result<(Int16LayerTrace, FeatureTrace), InferError> {
    let PassRows {
        text,
        parent,
        short_block,
    } = rows;
    let input = text.input;
    let spec = &shape::check_pass(descriptor, pass, weights, state, input)?;
    if spec.has_attention() {
        let pages = text.inherited().div_ceil(PAGE_TOKENS);
        check_size("inherited pages", parent.pages().len().min(pages), pages)?;
    }
    if let Some(rule) = &spec.features.delta_rule {
        // A recurrence needs whole blocks of the whole text.
        let is_whole = short_block.is_none() && pass.blocks.len() == pass.tokens.count;
        let is_valid = is_whole && check_delta_text(spec, text).is_ok();
        check_size(
            "texts that a delta slice cannot take",
            (!is_valid).into(),
            0,
        )?;
        delta::check_parent(rule, text, parent)?;
    }
    let state_rows = short_block.map_or(pass.tokens.rows(), ShortBlock::proved_rows);
    let rows = pass.rows().start..pass.rows().end.min(state_rows);
    let mut layer = LayerPass {
        pass,
        descriptor,
        spec,
        parent,
        matrices: LayerMatrices::new(
            descriptor,
            &descriptor.layers[pass.layer],
            &weights.matrices,
        ),
        products: ProofProducts::new(cache, input, pass.layer + 1, &weights.matrices),
        hidden_biases: Biases::from_weights(weights),
        state_rows,
        rows: rows.len(),
        tokens: (rows.start..rows.end.min(input.tokens())).len(),
        monitor: RangeMonitor::new(descriptor, pass.layer, spec),
        trace: Int16LayerTrace::default(),
        feature_trace: FeatureTrace::default(),
    };
    layer.run(
        &row_range(state, pass.tokens.rows(), &(0..state_rows)),
        text,
    );
    layer.feature_trace.short_block = short_block;
    layer.feature_trace.pass = (rows.len() < state_rows).then(|| pass.clone());
    Ok((layer.trace, layer.feature_trace))
}

/// Projects a norm's output, and adds the public and hidden biases.
fn project(
    products: &ProofProducts<'_>,
    matrix: &Matrix,
    [bias, hidden_bias]: [&[i32]; 2],
    u: &[i16],
    rows: usize,
) -> ProjectionTrace {
    let mut acc = products.accumulate(matrix, u, rows);
    add_biases(&mut acc, hidden_bias, rows, rows);
    let y = map_channels(acc.len(), rows, |n, y| {
        let bias = bias.get(n).copied().unwrap_or(0);
        wide!(for (y, &acc) in y.iter_mut().zip(&acc[n * rows..]) {
            *y = round_accumulator(acc, bias);
        });
    });
    ProjectionTrace { acc, y }
}

/// Returns `len` values, of which `write` sets the `rows` of each channel, in parallel.
fn map_channels<T: Copy + Default + Send + Sync>(
    len: usize,
    rows: usize,
    write: impl Fn(usize, &mut [T]) + Sync,
) -> Vec<T> {
    let mut values = vec![T::default(); len];
    values
        .par_chunks_exact_mut(rows)
        .enumerate()
        .with_min_len(min_rows_per_task(rows))
        .for_each(|(channel, values)| write(channel, values));
    values
}

/// Runs attention over a link's inherited rows and its own, of which each row sees those in
/// `own_keys`. Also returns the keys and values of the whole text.
fn attend_after(
    descriptor: &Int16Model,
    spec: &Int16Layer,
    text: Text<'_>,
    parent: &LayerState,
    [q, k, v]: [&[i16]; 3],
    own_keys: &[(u32, u32)],
) -> (Attended, StateTrace) {
    let inherited = text.inherited();
    let visible = text.inherited_keys(spec.window);
    // No row sees an earlier key than the first row does.
    let seen = visible[0].0 as usize..inherited;
    let channels = k.len() / own_keys.len();
    let all_keys = parent.followed_by(0, channels, &seen, k);
    let all_values = parent.followed_by(1, channels, &seen, v);
    // A row that sees an inherited key sees all own keys up to itself, so its range has no hole.
    let joined = |(&(first, _), &(own_first, end)): (&(u32, u32), &(u32, u32))| {
        (
            first - seen.start as u32 + own_first,
            seen.len() as u32 + end,
        )
    };
    let ranges: Vec<_> = visible.iter().zip(own_keys).map(joined).collect();
    let scale = ScoreScale::new(spec);
    let attended = attention(descriptor, &scale, [q, &all_keys, &all_values], &ranges);
    let rows = inherited..text.end();
    let trace = StateTrace {
        inherited: LayerState::new(parent.pages()[..inherited.div_ceil(PAGE_TOKENS)].to_vec()),
        state: parent.continued(&rows, [k, v], own_keys.len()),
        rows,
        visible,
    };
    (attended, trace)
}

/// A layer's forward pass, whose steps fill in the traces.
struct LayerPass<'a> {
    descriptor: &'a Int16Model,
    spec: &'a Int16Layer,
    pass: &'a Pass,
    /// The keys and values of the rows that a link inherits.
    parent: &'a LayerState,
    matrices: LayerMatrices<'a, Matrix>,
    products: ProofProducts<'a>,
    hidden_biases: Biases,
    /// Number of rows in all token blocks, without dropped ones.
    state_rows: usize,
    /// Number of those to which the layer is applied.
    rows: usize,
    /// Number of rows that are not padding.
    tokens: usize,
    monitor: RangeMonitor<'a>,
    trace: Int16LayerTrace,
    feature_trace: FeatureTrace,
}

impl LayerPass<'_> {
    /// Returns the rows of some token blocks, without dropped ones.
    fn rows_of(&self, blocks: &Range<usize>) -> Range<usize> {
        let rows = self.pass.rows_of(blocks);
        rows.start..rows.end.min(self.state_rows)
    }

    fn gains(&self, kind: FeatureMatrix) -> Vec<i32> {
        gains::read(
            self.matrices.feature(kind),
            gains::channels(self.descriptor, kind),
        )
    }

    fn run(&mut self, state: &[i32], text: Text<'_>) {
        let Self {
            descriptor,
            spec,
            pass,
            ..
        } = *self;
        let own_rows = self.rows_of(&pass.blocks);
        self.trace.u = input_norm_of_rows(descriptor, pass, state, self.state_rows);
        let x = row_range(&state[..self.trace.u.len()], self.state_rows, &own_rows);
        let shift = spec.features.stream_shift;
        let mut x: Vec<i32> = x.iter().map(|&x| coarsen(x, shift)).collect();
        let mut post_norms = Vec::new();
        let mixed = match &spec.features.delta_rule {
            Some(rule) => Some(self.recur(rule, text)),
            None => spec.has_attention().then(|| {
                let keys = pass.keys(text.input, spec.window);
                self.project_qkv(&keys);
                self.attend(text, &keys)
            }),
        };
        if let Some(acc) = mixed {
            let (sum, post_norm) = self.add_branch(0, &spec.o, &x, &acc);
            x.clone_from(&sum.x);
            self.trace.attn = sum;
            post_norms.extend(post_norm);
        }
        if spec.has_feed_forward() {
            if spec.has_attention() {
                self.trace.ffn_norm = norm(&spec.ffn_norm, &x, self.rows);
            } else {
                self.trace.ffn_norm.u = row_range(&self.trace.u, self.state_rows, &own_rows).into();
            }
            let acc = self.feed_forward();
            let acc = self.sum_with_dense_block(acc);
            let (sum, post_norm) = self.add_branch(1, spec.feed_forward_output(), &x, &acc);
            self.trace.ffn = sum;
            post_norms.extend(post_norm);
        } else {
            self.trace.ffn.x = x;
        }
        self.feature_trace.post_norms = post_norms.try_into().ok();
        let trace = &mut self.trace;
        if descriptor.shares_norm(pass.layer + 1) {
            trace.norm.u.clone_from(&trace.ffn_norm.u);
        } else {
            trace.norm = norm(
                descriptor.norm_before(pass.layer + 1),
                &trace.ffn.x,
                self.rows,
            );
        }
    }

    /// Computes the queries, keys and values, with any latents before them and norms after them.
    fn project_qkv(&mut self, keys: &VisibleKeys) {
        let biases = [
            [&self.spec.q_bias, self.hidden_biases.hidden(Bias::Q)],
            [&self.spec.k_bias, self.hidden_biases.hidden(Bias::K)],
            [&self.spec.features.v_bias[..], &[]],
        ];
        let key_rows = self.rows_of(&keys.blocks);
        let rows = key_rows.len();
        let mut u = row_range(&self.trace.u, self.state_rows, &key_rows);
        if let Some(spec) = self.spec.features.latents {
            let all = project(
                &self.products,
                self.matrices.feature(FeatureMatrix::Latent),
                [&[]; 2],
                &u,
                rows,
            );
            let latents = LatentsTrace::new(spec, &all, norm);
            u = latents.output().into();
            self.feature_trace.latents = Some(latents);
        }
        self.trace.qkv = std::array::from_fn(|i| {
            // The queries belong to the same tokens as the last keys.
            let own = if i == 0 { self.rows } else { rows };
            let u = row_range(&u, rows, &(rows - own..rows));
            project(&self.products, self.matrices.qkv()[i], biases[i], &u, own)
        });
        self.feature_trace.value_norm = (self.spec.features.value_norm)
            .map(|eps| value_norm(self.descriptor, eps, &self.trace.qkv[2].y, rows));
        self.feature_trace.qk_norm = self.spec.features.qk_norm.map(|spec| {
            [0, 1].map(|i| {
                let y = &self.trace.qkv[i].y;
                qk_norm(
                    self.descriptor,
                    spec.per_head,
                    spec.eps[i],
                    self.gains(gains::QK[i]),
                    y,
                )
            })
        });
    }

    /// Rotates the queries and keys, runs attention, and returns the accumulators of its output
    /// projection.
    fn attend(&mut self, text: Text<'_>, keys: &VisibleKeys) -> Vec<i32> {
        let descriptor = self.descriptor;
        let key_rows = self.rows_of(&keys.blocks);
        let trace = &mut self.trace;
        if descriptor.rotates() {
            let [q, k] = unrotated_queries_and_keys(trace, &self.feature_trace);
            let tables = rotations(
                self.spec.frequencies(descriptor),
                &text.positions()[key_rows],
                descriptor.qk_part_log(),
            );
            trace.turned = [(descriptor.heads, q), (descriptor.kv_heads, k)]
                .map(|(heads, y)| rotate_heads(descriptor, heads, y, &tables));
        }
        let [q, k] = queries_and_keys(descriptor, trace, &self.feature_trace);
        let value_norm = self.feature_trace.value_norm.as_ref();
        let v = value_norm.map_or(&trace.qkv[2].y, |norm| &norm.u);
        let visible = &keys.ranges[..self.rows];
        let Attended {
            lambda,
            mix_acc,
            low_sums,
        } = if text.prefix.is_some() {
            let (attended, state) =
                attend_after(descriptor, self.spec, text, self.parent, [q, k, v], visible);
            self.feature_trace.state = Some(state);
            attended
        } else {
            attention(descriptor, &ScoreScale::new(self.spec), [q, k, v], visible)
        };
        // Drop the attention weights' 15 fractional bits, with rounding.
        trace.mix = mix_acc.iter().map(|&acc| coarsen(acc, 15) as i16).collect();
        trace.lambda = lambda;
        trace.mix_acc = mix_acc;
        self.feature_trace.low_sums = low_sums;
        let mix = trace.rounded_mix(&self.spec.features);
        if self.spec.has_output_gate() {
            return self.gate_output(self.matrices.o(), &mix);
        }
        self.project_limbs(&self.spec.o, self.matrices.o(), Bias::O, &mix)
    }

    /// Runs the gated delta rule, and returns the accumulators of its output projection.
    fn recur(&mut self, rule: &DeltaRule, text: Text<'_>) -> Vec<i32> {
        let matrix = |kind| self.matrices.feature(kind);
        let u = &self.trace.u;
        let gate_sums = (self.products).accumulate(matrix(FeatureMatrix::DeltaGates), u, self.rows);
        let (gates, wrapped_rows) = delta::round_gates(self.descriptor, rule, &gate_sums);
        let mut trace = DeltaTrace {
            projected: project(
                &self.products,
                matrix(FeatureMatrix::DeltaQkv),
                [&[]; 2],
                u,
                self.rows,
            ),
            taps: gains::read(matrix(FeatureMatrix::DeltaTaps), usize::MAX),
            gate_sums,
            gates,
            ..DeltaTrace::default()
        };
        let (state, has_wrapped) = delta::run_text(rule, text, self.parent, &mut trace);
        if has_wrapped || wrapped_rows.iter().any(|&row| row < self.tokens) {
            self.monitor.warn(Overflow::Recurrence);
        }
        let acc = self.gate_output(
            self.matrices.feature(FeatureMatrix::DeltaOutput),
            &trace.outputs,
        );
        self.feature_trace.state = state;
        self.feature_trace.delta = Some(trace);
        acc
    }

    /// Multiplies `values` by the layer's output gate, and returns the accumulators of their projection.
    fn gate_output<T: Copy + Into<i32> + Sync>(
        &mut self,
        output: &Matrix,
        values: &[T],
    ) -> Vec<i32> {
        let Self { spec, rows, .. } = *self;
        let own_rows = self.rows_of(&self.pass.blocks);
        let trace = &mut self.trace;
        let u = row_range(&trace.u, self.state_rows, &own_rows);
        let matrix = self.matrices.feature(FeatureMatrix::OutputGate);
        trace.gate = project(&self.products, matrix, [&[]; 2], &u, rows);
        trace.act = map_channels(values.len(), rows, |n, out| {
            for (out, &y) in out.iter_mut().zip(&trace.gate.y[n * rows..]) {
                *out = activate(spec, y);
            }
        });
        let lines = trace.act.chunks_exact(rows);
        (self.monitor).watch_activations(lines.flat_map(|line| &line[..self.tokens]).copied());
        trace.inner = map_channels(values.len(), rows, |n, out| {
            let factors = trace.act[n * rows..].iter().zip(&values[n * rows..]);
            for (out, (&activation, &value)) in out.iter_mut().zip(factors) {
                *out = gated_output(spec, activation, value.into());
            }
        });
        self.project_limbs(&spec.o, output, Bias::O, &self.trace.inner)
    }

    /// Runs the feed-forward block and returns the accumulators of its down projection.
    fn feed_forward(&mut self) -> Vec<i32> {
        let spec = self.spec;
        let u = &self.trace.ffn_norm.u;
        if let Some(experts) = self.spec.features.experts {
            let mixture = Mixture::run(spec, experts, &self.matrices, &self.products, u, self.rows);
            self.monitor
                .watch_activations(mixture.activations(|row| row < self.tokens));
            let acc = mixture.accumulators();
            self.feature_trace.experts = Some(mixture.into_trace());
            return acc;
        }
        self.dense_feed_forward(spec, &self.matrices.clone())
    }

    /// Like [`Self::feed_forward`], for a block without experts.
    fn dense_feed_forward(
        &mut self,
        spec: &Int16Layer,
        matrices: &LayerMatrices<'_, Matrix>,
    ) -> Vec<i32> {
        let trace = &mut self.trace;
        let u = &trace.ffn_norm.u;
        let biases = [&spec.gate_bias, self.hidden_biases.hidden(Bias::Gate)];
        trace.gate = project(&self.products, matrices.gate(), biases, u, self.rows);
        let rows = self.rows;
        let gate = &trace.gate.y;
        let activation = map_channels(gate.len(), rows, |n, out| {
            for (out, &y) in out.iter_mut().zip(&gate[n * rows..]) {
                *out = activate(spec, y);
            }
        });
        let lines = activation.chunks_exact(self.rows);
        self.monitor
            .watch_activations(lines.flat_map(|line| &line[..self.tokens]).copied());
        if let Some(shift) = spec.gated {
            trace.act = activation;
            trace.up = project(&self.products, matrices.up(), [&[]; 2], u, self.rows);
            trace.inner = map_channels(gate.len(), rows, |n, out| {
                let factors = trace.act[n * rows..].iter().zip(&trace.up.y[n * rows..]);
                wide!(
                    for (out, (&activation, &up)) in out.iter_mut().zip(factors) {
                        *out = gated_product(activation, up, shift);
                    }
                );
            });
        } else {
            trace.inner = activation;
        }
        self.project_limbs(&spec.down, matrices.down(), Bias::Down, &self.trace.inner)
    }

    /// Projects a branch's input `v`. Both of its limbs become columns of a single matrix product.
    fn project_limbs(
        &self,
        spec: &ResidualProjection,
        matrix: &Matrix,
        bias: Bias,
        v: &[i32],
    ) -> Vec<i32> {
        let rows = self.rows;
        let mut acc = self
            .products
            .accumulate(matrix, &split_limbs(spec, v, rows), 2 * rows);
        acc.chunks_exact_mut(2 * rows)
            .zip(self.hidden_biases.hidden(bias))
            .for_each(|(acc, &bias)| add_biases(&mut acc[rows..], &[bias], rows, rows));
        acc
    }

    /// Adds the accumulators of attention (`branch` 0) or of the feed-forward block (1) to the
    /// residual stream `x`, through the branch's post-norm if it has one.
    fn add_branch(
        &self,
        branch: usize,
        spec: &ResidualProjection,
        x: &[i32],
        acc: &[i32],
    ) -> (ResidualAddTrace, Option<PostNormTrace>) {
        let Some(norms) = self.spec.features.post_norms else {
            return (self.add(Overflow::Stream, spec, x, acc), None);
        };
        let output = self.add(Overflow::Branch, spec, &vec![0; x.len()], acc);
        let (trace, products) = post_norm(norms[branch], self.gains(gains::POST[branch]), output);
        let sum = self.add(Overflow::Stream, &norms[branch].addition(), x, &products);
        (sum, Some(trace))
    }

    /// Adds accumulators, indexed by `[channel][limb][row]`, to `x`.
    fn add(
        &self,
        overflow: Overflow,
        spec: &ResidualProjection,
        x: &[i32],
        acc: &[i32],
    ) -> ResidualAddTrace {
        let rows = self.rows;
        let limb = |n: usize, limb: usize| &acc[(2 * n + limb) * rows..][..rows];
        let [low, high] = [0, 1].map(|index| {
            let channels = (0..x.len() / rows).map(|n| limb(n, index));
            channels.collect::<Vec<_>>().concat()
        });
        let monitor = self.monitor;
        let tokens = self.tokens;
        let x = map_channels(x.len(), rows, |n, out| {
            let inputs = x[n * rows..].iter().zip(limb(n, 0).iter().zip(limb(n, 1)));
            for (out, (&x, (&low, &high))) in out.iter_mut().zip(inputs) {
                *out = add_to_stream(spec, n, x, [low, high]);
            }
            monitor.wrap(overflow, out, tokens);
        });
        ResidualAddTrace { low, high, x }
    }
}
