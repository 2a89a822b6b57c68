//! Launches the kernels of one forward pass on one GPU.

use super::gpu::{Address, Buffer, GenerationGpu, Grid, KernelArg, block_threads};
use super::kernels::{
    BLOCK_THREADS, HEADS_AT_ONCE, NARROW_COLUMNS, PAGE_POSITIONS, PARTIAL_SUM_STRIDE, PLAIN_SIDE,
    SHARED_CHANNELS, STEP_INPUTS, TILE_COLUMNS, TILE_OUTPUTS, WARP, WARP_OUTPUTS, WIDE_COLUMNS,
};
use super::layout::{Dimensions, stride};
use super::weights::{EmbeddingLayout, LayerLayout, Planes, Projection, Tables};
use super::workspace::Workspace;
use crate::DeviceError;
use obelysk_protocol::circuit::descriptor::{Int16Layer, Int16Model, NormSpec, ResidualProjection};

/// Most columns that are multiplied without tiles. With fewer than three tiles across, the
/// projections into the stream of an 8B model would leave half of a large GPU idle.
const MAX_UNTILED_COLUMNS: usize = 2 * TILE_COLUMNS;
/// Tokens that one thread of `choose_tokens` compares.
const TOKENS_PER_THREAD: usize = 4;

/// A forward pass whose inputs are on the GPU.
pub(super) struct Launcher<'a> {
    pub gpu: &'a GenerationGpu,
    pub model: &'a Int16Model,
    pub size: Dimensions,
    pub tables: &'a Tables,
    pub table_buffer: &'a Buffer,
    pub workspace: &'a Workspace,
    pub buffer: &'a Buffer,
}

/// The addresses of the residual stream before and after a step. They may be equal.
#[derive(Clone, Copy)]
pub(super) struct Stream {
    pub before: Address,
    pub after: Address,
}

impl Launcher<'_> {
    /// Returns the address of an array of the workspace.
    fn at(&self, offset: usize) -> Address {
        self.buffer.at(offset)
    }

    /// Looks up the embeddings of the token ids at `stream.before`.
    pub fn embed(
        &self,
        weights: &Buffer,
        layout: &EmbeddingLayout,
        stream: Stream,
    ) -> Result<(), DeviceError> {
        let count = self.workspace.row_count * self.size.width;
        let positions = layout.positions;
        self.gpu.launch(
            "embed_rows",
            Grid::for_elements(count),
            &[
                &weights.at(layout.tokens.offset),
                &layout.tokens.stride,
                &positions.map_or(Address::NULL, |planes| weights.at(planes.offset)),
                &positions.map_or(0, |planes| planes.stride),
                &stream.before,
                &self.at(self.workspace.rows),
                &self.size.width,
                &self.model.stream_log,
                &count,
                &stream.after,
            ],
        )
    }

    /// Normalises all rows of `x` for the first layer of the pass.
    pub fn normalise(&self, norm: &NormSpec, x: Address) -> Result<(), DeviceError> {
        self.normalise_selected(norm, x, Address::NULL, self.workspace.row_count)
    }

    fn normalise_selected(
        &self,
        norm: &NormSpec,
        x: Address,
        selected: Address,
        count: usize,
    ) -> Result<(), DeviceError> {
        self.gpu.launch(
            "normalise_rows",
            Grid::for_reductions(count, self.size.width),
            &[
                &x,
                &selected,
                &norm.eps,
                &self.table_buffer.at(self.tables.reciprocals),
                &self.size.width,
                &stride(self.size.width),
                &self.at(self.workspace.digits),
            ],
        )
    }

    /// Runs layer `index`, which is layer `cache_layer` of the pages. Its input must have been
    /// normalised, and it normalises its output for the next layer.
    pub fn layer(
        &self,
        weights: &Buffer,
        layout: &LayerLayout,
        index: usize,
        cache_layer: usize,
        stream: Stream,
    ) -> Result<(), DeviceError> {
        let spec = &self.model.layers[index];
        let rows = self.workspace.row_count;
        self.multiply(weights, layout.qkv.planes, rows)?;
        self.store_heads(weights.at(layout.qkv.bias), cache_layer)?;
        self.attend(spec, cache_layer)?;
        self.split_mix(spec)?;
        self.add_branch(weights, layout.o, &spec.o, stream, &spec.ffn_norm)?;
        self.multiply(weights, layout.gate_and_up.planes, rows)?;
        self.activate(weights, layout, spec)?;
        let in_place = Stream {
            before: stream.after,
            ..stream
        };
        let next_norm = self.model.norm_before(index + 1);
        self.add_branch(weights, layout.down, &spec.down, in_place, next_norm)
    }

    /// Multiplies the workspace's digits by a matrix, into its accumulators.
    fn multiply(
        &self,
        weights: &Buffer,
        planes: Planes,
        columns: usize,
    ) -> Result<(), DeviceError> {
        let blocks = |block_outputs: usize, block_columns: usize| {
            planes.outputs.div_ceil(block_outputs) * columns.div_ceil(block_columns)
        };
        let by_inputs = |block_columns: usize| {
            let threads = block_threads(planes.stride / STEP_INPUTS * WARP);
            Grid {
                blocks: blocks(WARP_OUTPUTS, block_columns),
                threads,
                shared_bytes: threads / WARP
                    * block_columns
                    * PARTIAL_SUM_STRIDE
                    * size_of::<u32>(),
            }
        };
        let (kernel, grid) = if !self.gpu.info().has_tensor_cores() {
            let threads = blocks(PLAIN_SIDE, PLAIN_SIDE) * WARP;
            ("multiply_plain", Grid::for_elements(threads))
        } else if columns <= NARROW_COLUMNS {
            ("multiply_narrow", by_inputs(NARROW_COLUMNS))
        } else if columns <= MAX_UNTILED_COLUMNS {
            ("multiply_wide", by_inputs(WIDE_COLUMNS))
        } else {
            let step_bytes = (TILE_OUTPUTS + TILE_COLUMNS) * STEP_INPUTS * size_of::<i16>();
            let grid = Grid {
                blocks: blocks(TILE_OUTPUTS, TILE_COLUMNS),
                threads: BLOCK_THREADS,
                shared_bytes: 2 * step_bytes,
            };
            ("multiply_tiled", grid)
        };
        self.gpu.launch(
            kernel,
            grid,
            &[
                &weights.at(planes.offset),
                &planes.outputs,
                &planes.stride,
                &self.at(self.workspace.digits),
                &columns,
                &self.at(self.workspace.accumulators),
            ],
        )
    }

    fn store_heads(&self, bias: Address, cache_layer: usize) -> Result<(), DeviceError> {
        let work = self.workspace;
        let count = work.row_count * self.size.all_heads() * self.size.padded_dim;
        self.gpu.launch(
            "store_heads",
            Grid::for_elements(count),
            &[
                &self.at(work.accumulators),
                &bias,
                &self.table_buffer.at(self.tables.head_sources),
                &work.rotations.map_or(Address::NULL, |at| self.at(at)),
                &self.at(work.rows),
                &self.at(work.pages),
                &self.size.kv_heads,
                &self.model.order().group(),
                &self.size.padded_dim,
                &cache_layer,
                &self.size.head_dim,
                &count,
                &self.at(work.queries),
                &self.at(work.mix),
            ],
        )
    }

    /// Computes the attention output of all rows from their queries and caches.
    fn attend(&self, spec: &Int16Layer, cache_layer: usize) -> Result<(), DeviceError> {
        let work = self.workspace;
        let visible = match spec.window as usize {
            0 => work.longest_context,
            window => window.min(work.longest_context),
        };
        // A window may begin in the middle of a page.
        let pages_per_row = (visible.div_ceil(PAGE_POSITIONS) + 1)
            .min(work.longest_context.div_ceil(PAGE_POSITIONS));
        let page_grid = Grid {
            blocks: work.row_count * pages_per_row * self.size.kv_heads,
            threads: PAGE_POSITIONS,
            shared_bytes: SHARED_CHANNELS.max(PAGE_POSITIONS) * HEADS_AT_ONCE * size_of::<u32>(),
        };
        let rows = self.at(work.rows);
        let scores = self.at(work.scores);
        let page_args: [&dyn KernelArg; 8] = [
            &rows,
            &self.at(work.pages),
            &self.size.kv_heads,
            &self.model.order().group(),
            &self.size.padded_dim,
            &cache_layer,
            &spec.window,
            &pages_per_row,
        ];
        let for_pages = |kernel, args: &[&dyn KernelArg]| {
            self.gpu
                .launch(kernel, page_grid, &[&page_args, args].concat())
        };
        for_pages(
            "attention_logits",
            &[&self.at(work.queries), &spec.score_shift, &scores],
        )?;
        self.gpu.launch(
            "attention_weights",
            Grid::for_reductions(work.row_count * self.size.query_heads, visible),
            &[
                &rows,
                &self.size.query_heads,
                &spec.window,
                &self.table_buffer.at(self.tables.exponentials),
                &scores,
            ],
        )?;
        for_pages("attention_mix", &[&scores, &self.at(work.mix)])
    }

    fn split_mix(&self, spec: &Int16Layer) -> Result<(), DeviceError> {
        let stride = stride(self.size.query_width());
        let count = self.workspace.row_count * stride;
        self.gpu.launch(
            "split_mix",
            Grid::for_elements(count),
            &[
                &self.at(self.workspace.mix),
                &(self.size.query_heads * self.size.padded_dim),
                &self.table_buffer.at(self.tables.mix_sources),
                &self.size.query_width(),
                &spec.o.low,
                &stride,
                &count,
                &self.at(self.workspace.digits),
            ],
        )
    }

    fn activate(
        &self,
        weights: &Buffer,
        layout: &LayerLayout,
        spec: &Int16Layer,
    ) -> Result<(), DeviceError> {
        let stride = stride(self.size.ffn);
        let count = self.workspace.row_count * stride;
        self.gpu.launch(
            "activate",
            Grid::for_elements(count),
            &[
                &self.at(self.workspace.accumulators),
                &weights.at(layout.gate_and_up.bias),
                &weights.at(layout.activation),
                &u8::from(spec.gated.is_some()),
                &spec.gated.unwrap_or(0),
                &self.size.ffn,
                &spec.down.low,
                &stride,
                &count,
                &self.at(self.workspace.digits),
            ],
        )
    }

    /// Projects both limbs of a branch's input, adds the result to the stream, and normalises that.
    fn add_branch(
        &self,
        weights: &Buffer,
        projection: Projection,
        spec: &ResidualProjection,
        stream: Stream,
        next_norm: &NormSpec,
    ) -> Result<(), DeviceError> {
        let rows = self.workspace.row_count;
        self.multiply(weights, projection.planes, 2 * rows)?;
        self.gpu.launch(
            "add_and_normalise",
            Grid::for_reductions(rows, self.size.width),
            &[
                &stream.before,
                &self.at(self.workspace.accumulators),
                &weights.at(projection.bias),
                &spec.low,
                &spec.shift,
                &self.model.stream_log,
                &stream.after,
                &next_norm.eps,
                &self.table_buffer.at(self.tables.reciprocals),
                &self.size.width,
                &stride(self.size.width),
                &self.at(self.workspace.digits),
            ],
        )
    }

    /// Chooses the requested tokens from the stream `x`.
    pub fn head(
        &self,
        weights: &Buffer,
        layout: Projection,
        x: Address,
    ) -> Result<(), DeviceError> {
        let work = self.workspace;
        let selected = self.at(work.requested_rows);
        self.normalise_selected(&self.model.head.norm, x, selected, work.request_count)?;
        self.multiply(weights, layout.planes, work.request_count)?;
        let row_grid = Grid::for_elements(self.size.vocab.div_ceil(TOKENS_PER_THREAD));
        self.gpu.launch(
            "choose_tokens",
            Grid {
                blocks: work.request_count * row_grid.blocks,
                ..row_grid
            },
            &[
                &self.at(work.accumulators),
                &weights.at(layout.bias),
                &self.at(work.noise),
                &self.table_buffer.at(self.tables.gumbel),
                &self.size.vocab,
                &row_grid.blocks,
                &self.at(work.best_tokens),
            ],
        )
    }
}
