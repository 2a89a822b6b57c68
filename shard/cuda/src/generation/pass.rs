//! Launches the kernels of one forward pass on one GPU.
//!
//! Each GPU computes its slice's terms of the embedding and of the projections into the stream. An
//! all-reduce sums them, and does nothing on a single GPU. The sums wrap at 32 bits, like those
//! within a product, so every GPU gets exactly the stream that one GPU would compute.

mod dense_block;

use super::delta::RecordLayout;
use super::experts::Mixture;
use super::gpu::{Address, Buffer, GenerationGpu, Grid, KernelArg};
use super::kernels::SQUARE_LIMBS;
use super::layer_weights::{AttentionLayout, BranchLayout, FeedForwardLayout, LayerLayout};
use super::layout::{Dimensions, stride};
use super::output_gate::Mix;
use super::overflow;
use super::slice::TOKENS_PER_THREAD;
use super::weights::{EmbeddingLayout, HeadLayout, SegmentArrays, SegmentLayout, Tables};
use super::workspace::Workspace;
use crate::DeviceError;
use obelysk_model::infer::int16::accelerator::Overflow;
use obelysk_protocol::circuit::descriptor::{
    Int16Layer, Int16Model, Latents, LayerFeatures, NormSpec, PostNorm, ResidualProjection,
};

/// A forward pass whose inputs are on the GPU.
pub(super) struct Launcher<'a> {
    pub gpu: &'a GenerationGpu,
    pub model: &'a Int16Model,
    pub size: Dimensions,
    pub tables: &'a Tables,
    pub table_buffer: &'a Buffer,
    /// The layers that have attention, in their order in a page.
    pub cached_layers: &'a [usize],
    pub records: &'a RecordLayout,
    pub workspace: &'a Workspace<'a>,
    pub buffer: &'a Buffer,
}

/// The addresses of the residual stream before and after a step. They may be equal.
#[derive(Clone, Copy)]
struct Stream {
    before: Address,
    after: Address,
}

/// The layer that a pass is running.
pub(super) struct Layer<'a> {
    pub index: usize,
    pub spec: &'a Int16Layer,
    pub weights: &'a Buffer,
    /// The layer's place in the pages of KV caches.
    pub cache_layer: usize,
}

/// The addition of a branch's output to the stream, and the norm that follows it.
struct Addition<'a> {
    layout: &'a BranchLayout,
    spec: &'a ResidualProjection,
    post_norm: Option<PostNorm>,
    stream: Stream,
    stream_shift: u8,
    next_norm: &'a NormSpec,
    /// Receives the norm, which is skipped if this is null.
    digits: Address,
}

/// The arrays of a norm after a branch.
#[derive(Clone, Copy)]
struct BranchSums {
    /// The branch's accumulators, which the norm's products with its gains replace.
    own: Address,
    /// The products of another branch's norm, which are added unless this is null.
    earlier: Address,
}

impl Launcher<'_> {
    /// Runs one segment of the pass. The earlier ones must have been launched.
    pub(crate) fn segment(
        &self,
        weights: &Buffer,
        layout: &SegmentLayout,
    ) -> Result<(), DeviceError> {
        let work = self.workspace;
        let segment = layout.segment;
        let first = work.inputs.shape.segments.start;
        let after = |segment| self.at(work.stream_after(segment).start);
        let stream = Stream {
            before: if segment == first {
                self.at(work.input)
            } else {
                after(segment - 1)
            },
            after: after(segment),
        };
        match &layout.arrays {
            SegmentArrays::Embedding(layout) => self.embed(weights, layout, stream),
            SegmentArrays::Layer(layout) => {
                let index = segment - 1;
                if segment == first.max(1) && !self.model.shares_norm(index) {
                    self.normalise(index, stream.before)?;
                }
                self.layer(weights, layout, index, stream)
            }
            SegmentArrays::Head(layout) => self.head(weights, layout, stream.before),
        }
    }

    /// Launches a kernel, unless this GPU's slice leaves it nothing to do.
    pub(crate) fn launch(
        &self,
        kernel: &'static str,
        grid: Grid,
        args: &[&dyn KernelArg],
    ) -> Result<(), DeviceError> {
        if grid.blocks == 0 {
            return Ok(());
        }
        self.gpu.launch(kernel, grid, args)
    }

    /// Returns the address of an array of the workspace.
    pub(crate) fn at(&self, offset: usize) -> Address {
        self.buffer.at(offset)
    }

    /// Returns the address of the input of the next matrix product.
    pub(crate) fn digits(&self) -> Address {
        self.at(self.workspace.digits)
    }

    /// Returns the number of accumulators of a projection into the stream: two limbs of each value.
    const fn branch_sum_count(&self) -> usize {
        2 * self.workspace.row_count * self.size.width
    }

    /// Returns the address of those accumulators: if possible, where an all-reduce needs no copy.
    pub(crate) fn branch_sums(&self) -> Address {
        let direct = self
            .gpu
            .sum_buffer(self.branch_sum_count() * size_of::<u32>());
        direct.unwrap_or_else(|| self.at(self.workspace.accumulators))
    }

    /// Returns the address at which kernels report one kind of overflow.
    pub(crate) fn overflow(&self, kind: Overflow) -> Address {
        let inputs = self.workspace.inputs;
        self.at(inputs.overflows + overflow::offset(kind, inputs.shape.rows))
    }

    /// Returns the address of the norm that layer `index` reads.
    fn norm_before(&self, index: usize) -> Address {
        let shared = self.workspace.shared_norms.get(&index);
        self.at(*shared.unwrap_or(&self.workspace.digits))
    }

    /// Looks up the embeddings of the token ids at `stream.before`.
    fn embed(
        &self,
        weights: &Buffer,
        layout: &EmbeddingLayout,
        stream: Stream,
    ) -> Result<(), DeviceError> {
        let count = self.workspace.row_count * self.size.width;
        let positions = layout.positions;
        self.launch(
            "embed_rows",
            Grid::for_elements(count),
            &[
                &weights.at(layout.tokens.offset),
                &self.size.first_token,
                &layout.tokens.stride,
                &positions.map_or(Address::NULL, |planes| weights.at(planes.offset)),
                &positions.map_or(0, |planes| planes.stride),
                &stream.before,
                &self.at(self.workspace.inputs.rows),
                &self.size.width,
                &self.model.stream_log,
                &count,
                &stream.after,
            ],
        )?;
        self.gpu.all_reduce(stream.after, count)
    }

    /// Normalises all rows of `x` for layer `index`, the first of the pass.
    fn normalise(&self, index: usize, x: Address) -> Result<(), DeviceError> {
        let norm = self.model.norm_before(index);
        let rows = self.workspace.row_count;
        self.normalise_selected(norm, x, Address::NULL, rows, self.norm_before(index))
    }

    fn normalise_selected(
        &self,
        norm: &NormSpec,
        x: Address,
        selected: Address,
        count: usize,
        digits: Address,
    ) -> Result<(), DeviceError> {
        self.launch(
            "normalise_rows",
            Grid::for_reductions(count, self.size.width),
            &[
                &x,
                &selected,
                &norm.eps,
                &self.table_buffer.at(self.tables.reciprocals),
                &self.size.width,
                &stride(self.size.width),
                &digits,
            ],
        )
    }

    /// Runs layer `index`. Its input must have been normalised, and it normalises its output for
    /// the next layer.
    fn layer(
        &self,
        weights: &Buffer,
        layout: &LayerLayout,
        index: usize,
        mut stream: Stream,
    ) -> Result<(), DeviceError> {
        let spec = &self.model.layers[index];
        let layer = &Layer {
            index,
            spec,
            weights,
            cache_layer: self.cached_layers.partition_point(|&layer| layer < index),
        };
        let post_norm = |branch: usize| spec.features.post_norms.map(|norms| norms[branch]);
        let mut stream_shift = spec.features.stream_shift;
        let norm = self.norm_before(index);
        let next_norm = self.model.norm_before(index + 1);
        let next_digits = if self.model.shares_norm(index + 1) {
            Address::NULL
        } else {
            self.norm_before(index + 1)
        };
        let mut first_branch = None;
        if let Some(attention) = &layout.attention {
            self.attention(layer, attention, norm)?;
            first_branch = Some(&attention.o);
        } else if let Some(delta) = &layout.delta {
            self.delta_rule(layer, delta, norm)?;
            first_branch = Some(&delta.o);
        }
        if let Some(branch) = first_branch {
            let is_last = layout.feed_forward.is_none();
            let addition = Addition {
                layout: branch,
                spec: &spec.o,
                post_norm: post_norm(0),
                stream,
                stream_shift,
                next_norm: if is_last { next_norm } else { &spec.ffn_norm },
                digits: if is_last { next_digits } else { norm },
            };
            self.add_branch(layer, &addition)?;
            stream.before = stream.after;
            stream_shift = 0;
        }
        if let Some(feed_forward) = &layout.feed_forward {
            let addition = Addition {
                layout: &feed_forward.down,
                spec: spec.feed_forward_output(),
                post_norm: post_norm(1),
                stream,
                stream_shift,
                next_norm,
                digits: next_digits,
            };
            if let Some(dense) = &layout.dense_block {
                return self.dense_block_and_experts(layer, dense, feed_forward, norm, &addition);
            }
            self.feed_forward(layer, feed_forward, norm)?;
            self.add_branch(layer, &addition)?;
        }
        Ok(())
    }

    /// Runs attention, up to the accumulators of both limbs of its output projection.
    fn attention(
        &self,
        layer: &Layer<'_>,
        layout: &AttentionLayout,
        mut norm: Address,
    ) -> Result<(), DeviceError> {
        let rows = self.workspace.row_count;
        if let Some(gate) = &layout.gate {
            self.project_gate(layer, gate, norm)?;
        }
        if let Some((latents, planes)) = layer.spec.features.latents.zip(layout.latents) {
            self.multiply(layer.weights, planes, norm, rows)?;
            self.normalise_latents(latents)?;
            norm = self.digits();
        }
        self.multiply(layer.weights, layout.qkv.planes, norm, rows)?;
        let bias = layer.weights.at(layout.qkv.bias);
        self.normalise_heads(
            &layer.spec.features,
            bias,
            layer.weights.at_or_null(layout.qk_gains),
        )?;
        self.store_heads(layer, bias)?;
        self.attend(layer, layout)?;
        let mix = Mix {
            low: self.low_mix(layer),
            width: self.size.query_heads * self.size.padded_dim,
            sources: self.table_buffer.at(self.tables.mix_sources),
            inputs: self.size.query_width(),
            shift: layer.spec.features.mix_shift(),
        };
        self.split_mix(layer, &mix, layout.gate.as_ref())?;
        self.project(layer, &layout.o)
    }

    /// Runs a feed-forward block, up to the accumulators of both limbs of its down projection.
    fn feed_forward(
        &self,
        layer: &Layer<'_>,
        layout: &FeedForwardLayout,
        norm: Address,
    ) -> Result<(), DeviceError> {
        if let Some((experts, router)) = layer.spec.features.experts.zip(layout.router) {
            let mixture = Mixture {
                launcher: self,
                layer,
                layout,
                experts,
            };
            return mixture.run(router, norm);
        }
        let rows = self.workspace.row_count;
        self.multiply(layer.weights, layout.gate_and_up.planes, norm, rows)?;
        self.activate(layer, layout)?;
        self.project(layer, &layout.down)
    }

    /// Computes this GPU's terms of the [branch's sums](Self::branch_sums). They are zero if its
    /// slice of the matrix has no inputs.
    pub(crate) fn project(
        &self,
        layer: &Layer<'_>,
        branch: &BranchLayout,
    ) -> Result<(), DeviceError> {
        let columns = 2 * self.workspace.row_count;
        let planes = branch.projection.planes;
        self.multiply_into(
            layer.weights,
            planes,
            self.digits(),
            columns,
            self.branch_sums(),
        )
    }

    fn normalise_latents(&self, latents: Latents) -> Result<(), DeviceError> {
        let [queries, keys_and_values, _] = latents.parts();
        self.launch(
            "normalise_latents",
            Grid::for_reductions(3 * self.workspace.row_count, queries.len()),
            &[
                &self.at(self.workspace.accumulators),
                &queries.end,
                &keys_and_values.end,
                &latents.width(),
                &stride(latents.width()),
                &latents.eps[0],
                &latents.eps[1],
                &self.table_buffer.at(self.tables.reciprocals),
                &self.digits(),
            ],
        )
    }

    /// Applies any norms of the queries, keys and values.
    fn normalise_heads(
        &self,
        features: &LayerFeatures,
        bias: Address,
        gains: Address,
    ) -> Result<(), DeviceError> {
        let size = self.size;
        let ([query_norms, key_norms], channels) = match features.qk_norm {
            Some(norm) if norm.per_head => ([size.query_heads, size.kv_heads], size.head_dim),
            Some(_) => ([1, 1], size.query_width()),
            None => ([0, 0], size.head_dim),
        };
        let squares = match features.qk_norm {
            Some(norm) if !norm.per_head => self.sum_head_squares(bias)?,
            _ => Address::NULL,
        };
        let value_norms = features.value_norm.map_or(0, |_| size.kv_heads);
        let blocks = self.workspace.row_count * (query_norms + key_norms + value_norms);
        let [query_eps, key_eps] = features.qk_norm.map_or([0; 2], |norm| norm.eps);
        self.launch(
            "normalise_heads",
            Grid::for_reductions(blocks, channels),
            &[
                &bias,
                &self.table_buffer.at(self.tables.head_sources),
                &gains,
                &squares,
                &size.query_width(),
                &size.key_width(),
                &query_norms,
                &key_norms,
                &value_norms,
                &query_eps,
                &key_eps,
                &features.value_norm.unwrap_or(0),
                &self.table_buffer.at(self.tables.reciprocals),
                &self.at(self.workspace.accumulators),
            ],
        )
    }

    /// Sums the squares of each row's queries, and those of its keys, over the heads of all GPUs.
    fn sum_head_squares(&self, bias: Address) -> Result<Address, DeviceError> {
        let squares = self.at(self.workspace.head_squares);
        let sums = 2 * self.workspace.row_count;
        self.launch(
            "sum_head_squares",
            Grid::for_reductions(sums, self.size.query_width()),
            &[
                &self.at(self.workspace.accumulators),
                &bias,
                &self.size.query_width(),
                &self.size.key_width(),
                &squares,
            ],
        )?;
        self.gpu.all_reduce(squares, sums * SQUARE_LIMBS)?;
        Ok(squares)
    }

    fn activate(&self, layer: &Layer<'_>, layout: &FeedForwardLayout) -> Result<(), DeviceError> {
        let Layer { spec, weights, .. } = layer;
        let inner = layout.channels.len();
        let stride = stride(inner);
        let count = self.workspace.row_count * stride;
        self.launch(
            "activate",
            Grid::for_elements(count),
            &[
                &self.at(self.workspace.accumulators),
                &weights.at(layout.gate_and_up.bias),
                &weights.at(layout.activation),
                &u8::from(spec.gated.is_some()),
                &spec.gated.unwrap_or(0),
                &inner,
                &spec.down.low,
                &stride,
                &count,
                &self.digits(),
                &overflow::clipped_activation(spec),
                &self.at(self.workspace.inputs.rows),
                &layer.index,
                &self.overflow(Overflow::Activation),
            ],
        )
    }

    /// Adds all GPUs' accumulators to the stream, through any post-norm, and normalises the result.
    fn add_branch(&self, layer: &Layer<'_>, addition: &Addition<'_>) -> Result<(), DeviceError> {
        self.gpu
            .all_reduce(self.branch_sums(), self.branch_sum_count())?;
        self.add_summed_branch(layer, addition)
    }

    /// Like [`Self::add_branch`], for accumulators that are already summed over the GPUs.
    fn add_summed_branch(
        &self,
        layer: &Layer<'_>,
        addition: &Addition<'_>,
    ) -> Result<(), DeviceError> {
        let Some(norm) = addition.post_norm else {
            let bias = layer.weights.at(addition.layout.projection.bias);
            return self.add_and_normalise(layer, addition, bias);
        };
        let sums = BranchSums {
            own: self.branch_sums(),
            earlier: Address::NULL,
        };
        self.normalise_branch(layer, addition.layout, addition.spec, norm, sums)?;
        let spec = &norm.addition();
        self.add_and_normalise(layer, &Addition { spec, ..*addition }, Address::NULL)
    }

    /// Applies the norm after a branch, whose `layout` has its gains.
    fn normalise_branch(
        &self,
        layer: &Layer<'_>,
        layout: &BranchLayout,
        spec: &ResidualProjection,
        norm: PostNorm,
        sums: BranchSums,
    ) -> Result<(), DeviceError> {
        self.launch(
            "normalise_branch",
            Grid::for_reductions(self.workspace.row_count, self.size.width),
            &[
                &layer.weights.at(layout.projection.bias),
                &spec.low,
                &spec.shift,
                &self.model.stream_log,
                &norm.eps,
                &self.table_buffer.at(self.tables.reciprocals),
                &layer.weights.at_or_null(layout.gains),
                &u8::from(norm.keeps_fraction),
                &self.size.width,
                &sums.earlier,
                &sums.own,
                &self.at(self.workspace.inputs.rows),
                &layer.index,
                &self.overflow(Overflow::Branch),
            ],
        )
    }

    fn add_and_normalise(
        &self,
        layer: &Layer<'_>,
        addition: &Addition<'_>,
        bias: Address,
    ) -> Result<(), DeviceError> {
        self.launch(
            "add_and_normalise",
            Grid::for_reductions(self.workspace.row_count, self.size.width),
            &[
                &addition.stream.before,
                &addition.stream_shift,
                &self.branch_sums(),
                &bias,
                &addition.spec.low,
                &addition.spec.shift,
                &self.model.stream_log,
                &addition.stream.after,
                &addition.next_norm.eps,
                &self.table_buffer.at(self.tables.reciprocals),
                &self.size.width,
                &stride(self.size.width),
                &addition.digits,
                &self.at(self.workspace.inputs.rows),
                &layer.index,
                &self.overflow(Overflow::Stream),
            ],
        )
    }

    /// Chooses the best of this GPU's tokens for each request, from the stream `x`. The logits that
    /// requests want are left in the accumulators.
    fn head(&self, weights: &Buffer, layout: &HeadLayout, x: Address) -> Result<(), DeviceError> {
        let work = self.workspace;
        let selected = self.at(work.inputs.requested_rows);
        let count = work.inputs.shape.requests;
        self.normalise_selected(&self.model.head.norm, x, selected, count, self.digits())?;
        self.multiply(weights, layout.projection.planes, self.digits(), count)?;
        let row_grid = Grid::for_elements(self.size.tokens.div_ceil(TOKENS_PER_THREAD));
        self.launch(
            "choose_tokens",
            Grid {
                blocks: count * row_grid.blocks,
                ..row_grid
            },
            &[
                &self.at(work.accumulators),
                &weights.at_or_null(layout.cap.map(|cap| cap.offset)),
                &weights.at(layout.projection.bias),
                &self.at(work.inputs.noise),
                &self.at(work.inputs.wants_logits),
                &self.table_buffer.at(self.tables.gumbel),
                &self.size.first_token,
                &self.size.tokens,
                &row_grid.blocks,
                &self.at(work.inputs.best_tokens),
            ],
        )
    }
}
