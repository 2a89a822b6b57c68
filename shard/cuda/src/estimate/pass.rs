//! Lists the launches and all-reduces of one GPU's part of a forward pass, with their costs.
//!
//! This needs no compiler, so each kernel's cycles are constants. They are the
//! [`Tracer`](super::Tracer)'s results for sm_90, and a test compares the two for plain layers.

use super::assumptions::{EFFICIENCY, MIN_KERNEL_SECONDS};
use super::range::{BANDWIDTH_SLOWDOWN, PROVING_SLOWDOWN, TimeRange};
use super::spec::GpuSpec;
use crate::generation::Slice;
use crate::generation::attention::{TileKind, softmax_grid, visible_pages};
use crate::generation::delta::DeltaSize;
use crate::generation::experts::has_tiles;
use crate::generation::kernels::{
    BLOCK_THREADS, NARROW_BATCH, NARROW_COLUMNS, PAGE_POSITIONS, SQUARE_LIMBS, STEP_INPUTS,
    TILE_LINES, WARP, WARP_OUTPUTS, WIDE_COLUMNS,
};
use crate::generation::product::Shares;
use obelysk_protocol::circuit::descriptor::{DeltaRule, Experts, Int16Layer, Int16Model};
use std::ops::Range;

/// A product of two int16 values takes four products of bytes.
const BYTE_PRODUCTS: usize = 4;

/// The cycles of one block of a kernel, which handles some number of items.
#[derive(Clone, Copy)]
struct Rate {
    /// The time of a block that has a multiprocessor to itself, apart from its items.
    latency: f64,
    /// The additional latency per item.
    item_latency: f64,
    /// The time for which each item occupies the busiest unit of a multiprocessor.
    item_cycles: f64,
    /// The bytes of activations that each item reads and writes.
    item_bytes: usize,
}

/// A kernel with a thread for each item.
const ELEMENTWISE: Rate = Rate {
    latency: 1600.0,
    item_latency: 0.0,
    item_cycles: 1.3,
    item_bytes: 16,
};
/// `normalise_rows` and `add_and_normalise`, for each channel.
const NORM: Rate = Rate {
    latency: 3000.0,
    item_latency: 0.43,
    item_cycles: 0.7,
    item_bytes: 18,
};
/// The kernels of rarer features that reduce a row. They wait for each channel's loads in turn.
const REDUCTION: Rate = Rate {
    item_latency: 2.5,
    item_cycles: 1.5,
    ..NORM
};
/// `attention_weights`, for each thread.
const SOFTMAX: Rate = Rate {
    latency: 16_000.0,
    item_latency: 0.0,
    item_cycles: 36.0,
    item_bytes: 0,
};
/// `run_delta_rule`, for each entry of the state and each update that one thread reads for a row.
const RECURRENCE: Rate = Rate {
    latency: 6000.0,
    item_latency: 60.0,
    item_cycles: 14.0,
    item_bytes: 256,
};
/// The cycles of `multiply_narrow` for one step of a warp.
const NARROW_STEP_LATENCY: f64 = 660.0;
/// Its blocks that fit the registers of a multiprocessor.
const NARROW_RESIDENT_BLOCKS: usize = 4;
/// The cycles of a block of a tiled product, apart from its steps.
const TILE_LATENCY: f64 = 3000.0;
/// The cycles of one of its steps.
const TILE_STEP_LATENCY: f64 = 600.0;
/// The additional cycles of a step for each column.
const TILE_COLUMN_LATENCY: f64 = 9.0;

/// The rows of a pass.
#[derive(Clone, Copy)]
pub(super) struct PassSize {
    pub(super) rows: usize,
    /// The tokens that the head chooses.
    pub(super) requests: usize,
    sequences: usize,
    /// The mean number of positions that a row attends to.
    context: usize,
}

impl PassSize {
    /// Returns one more row for each of `batch` sequences of `context` tokens.
    pub(super) const fn decode(batch: usize, context: usize) -> Self {
        Self {
            rows: batch,
            requests: batch,
            sequences: batch,
            context: context + 1,
        }
    }

    /// Returns these rows of one prompt.
    pub(super) fn chunk(positions: Range<usize>, is_last: bool) -> Self {
        Self {
            rows: positions.len(),
            requests: usize::from(is_last),
            sequences: 1,
            context: positions.start.midpoint(positions.end) + 1,
        }
    }
}

/// The work of one launch.
#[derive(Clone, Copy)]
pub(super) struct Launch {
    /// The bytes of weights and KV caches that it reads from memory.
    pub(super) memory_bytes: usize,
    /// The bytes that it reads from the L2 cache.
    l2_bytes: usize,
    /// The cycles of its longest chain of dependent instructions and loads.
    latency_cycles: f64,
    /// The cycles for which it computes on the busiest multiprocessor.
    compute_cycles: f64,
}

impl Launch {
    /// Returns the time of the launch, including the gap before it.
    pub(super) fn time(&self, spec: &GpuSpec, gap_seconds: f64) -> TimeRange {
        let waiting = (self.memory_bytes as f64 / spec.memory_bytes_per_second())
            .max(self.l2_bytes as f64 / spec.l2_bytes_per_second())
            .max(self.latency_cycles / spec.cycles_per_second());
        let computing = self.compute_cycles / spec.cycles_per_second();
        let work = TimeRange::up_to(waiting, BANDWIDTH_SLOWDOWN)
            .max(TimeRange::up_to(computing, PROVING_SLOWDOWN));
        (work + TimeRange::up_to(gap_seconds, BANDWIDTH_SLOWDOWN))
            .max(TimeRange::exact(MIN_KERNEL_SECONDS))
    }
}

/// One step of a pass.
pub(super) enum Operation {
    Launch(Launch),
    /// A sum over all slices, which a GPU with whole layers skips.
    AllReduce {
        bytes: usize,
    },
}

/// The sizes of a matrix of int16 weights.
#[derive(Clone, Copy)]
struct Matrix {
    inputs: usize,
    outputs: usize,
}

impl Matrix {
    const fn new(inputs: usize, outputs: usize) -> Self {
        Self {
            inputs: inputs.next_multiple_of(STEP_INPUTS),
            outputs,
        }
    }

    const fn bytes(self) -> usize {
        self.inputs * self.outputs * size_of::<i16>()
    }
}

/// Returns the operations of one slice of consecutive segments, in order.
pub(super) fn operations(
    spec: &GpuSpec,
    model: &Int16Model,
    slice: Slice,
    segments: Range<usize>,
    size: PassSize,
) -> Vec<Operation> {
    let width = model.width as usize;
    let mut pass = Pass {
        spec,
        model,
        slice,
        size,
        width,
        operations: Vec::new(),
    };
    for segment in segments.clone() {
        let Some(index) = segment.checked_sub(1) else {
            pass.elementwise(size.rows * width);
            pass.all_reduce(size.rows * width);
            continue;
        };
        let Some(layer) = model.layers.get(index) else {
            pass.head();
            continue;
        };
        if segment == segments.start.max(1) && !model.shares_norm(index) {
            pass.launch(NORM, size.rows, width);
        }
        if layer.has_attention() {
            pass.attention(layer);
            pass.add_branch(layer);
        }
        if let Some(rule) = &layer.features.delta_rule {
            pass.delta_rule(DeltaSize::of(rule, slice));
            pass.add_branch(layer);
        }
        if let Some(dense) = layer.dense_block() {
            pass.dense_block(&dense);
        }
        if layer.has_feed_forward() {
            pass.feed_forward(layer);
            pass.add_branch(layer);
        }
    }
    pass.operations
}

/// Follows the launcher in `generation/pass.rs`.
struct Pass<'a> {
    spec: &'a GpuSpec,
    model: &'a Int16Model,
    slice: Slice,
    size: PassSize,
    width: usize,
    operations: Vec<Operation>,
}

impl Pass<'_> {
    fn push(&mut self, blocks: usize, launch: Launch) {
        if blocks > 0 {
            self.operations.push(Operation::Launch(launch));
        }
    }

    fn all_reduce(&mut self, values: usize) {
        let bytes = values * size_of::<u32>();
        self.operations.push(Operation::AllReduce { bytes });
    }

    /// Returns the blocks of the busiest multiprocessor.
    const fn blocks_per_unit(&self, blocks: usize) -> usize {
        blocks.div_ceil(self.multiprocessors())
    }

    fn work(&self, rate: Rate, blocks: usize, items: usize) -> Launch {
        Launch {
            latency_cycles: rate.latency + rate.item_latency * items as f64,
            compute_cycles: rate.item_cycles * (self.blocks_per_unit(blocks) * items) as f64,
            l2_bytes: rate.item_bytes * blocks * items,
            memory_bytes: 0,
        }
    }

    fn launch(&mut self, rate: Rate, blocks: usize, items: usize) {
        self.push(blocks, self.work(rate, blocks, items));
    }

    const fn multiprocessors(&self) -> usize {
        self.spec.multiprocessors as usize
    }

    fn elementwise(&mut self, count: usize) {
        self.launch(ELEMENTWISE, count.div_ceil(BLOCK_THREADS), BLOCK_THREADS);
    }

    fn multiply(&mut self, matrix: Matrix, columns: usize) {
        let shares = Shares::of(
            matrix.outputs,
            matrix.inputs,
            columns,
            self.multiprocessors(),
        );
        let launch = match shares {
            Some(Shares {
                width,
                steps,
                blocks,
            }) => {
                let tile_columns = columns.div_ceil(columns.div_ceil(width));
                Launch {
                    memory_bytes: matrix.bytes(),
                    ..self.tiles(blocks, steps, tile_columns)
                }
            }
            None => self.narrow_product(matrix, columns),
        };
        self.push(matrix.outputs * columns, launch);
    }

    /// Returns the cycles in which a multiprocessor computes this many products of int16 values.
    fn tensor_cycles(&self, products: usize) -> f64 {
        (BYTE_PRODUCTS * products) as f64 / (EFFICIENCY * f64::from(self.spec.tensor_products))
    }

    fn narrow_product(&self, matrix: Matrix, columns: usize) -> Launch {
        let warp_steps = (matrix.inputs / STEP_INPUTS).div_ceil(BLOCK_THREADS / WARP);
        let blocks = matrix.outputs.div_ceil(WARP_OUTPUTS);
        let waves = (self.blocks_per_unit(blocks)).div_ceil(NARROW_RESIDENT_BLOCKS);
        let sums = WARP_OUTPUTS * columns.next_multiple_of(NARROW_COLUMNS);
        Launch {
            memory_bytes: matrix.bytes(),
            l2_bytes: blocks * (WARP_OUTPUTS + columns) * matrix.inputs * size_of::<i16>(),
            latency_cycles: NARROW_STEP_LATENCY * (waves * warp_steps) as f64,
            compute_cycles: self.tensor_cycles(self.blocks_per_unit(blocks) * sums * matrix.inputs),
        }
    }

    /// Returns the work of blocks that each multiply `steps` steps of tiles with `columns` columns.
    fn tiles(&self, blocks: usize, steps: usize, columns: usize) -> Launch {
        let waves = self.blocks_per_unit(blocks);
        let padded = columns.next_multiple_of(NARROW_COLUMNS);
        let step_latency = TILE_STEP_LATENCY + TILE_COLUMN_LATENCY * padded as f64;
        Launch {
            memory_bytes: 0,
            l2_bytes: blocks * steps * (TILE_LINES + columns) * STEP_INPUTS * size_of::<i16>(),
            latency_cycles: waves as f64 * (TILE_LATENCY + step_latency * steps as f64),
            compute_cycles: self.tensor_cycles(waves * steps * TILE_LINES * padded * STEP_INPUTS),
        }
    }

    /// Multiplies by the experts of all routes, which are taken to be chosen at random.
    fn multiply_experts(&mut self, experts: Experts, matrix: Matrix, limbs: usize) {
        let routes = self.size.rows * experts.active as usize;
        let count = f64::from(experts.count);
        let unused = (1.0 - f64::from(experts.active) / count).powi(self.size.rows as i32);
        let used = (count * (1.0 - unused)).round() as usize;
        let is_tiled = has_tiles(experts, self.size.rows);
        let batch_size = if is_tiled { WIDE_COLUMNS } else { NARROW_BATCH };
        let batches = used + routes.saturating_sub(used) / batch_size;
        let columns = limbs * routes.div_ceil(batches.max(1));
        let work = if is_tiled {
            let blocks = batches * matrix.outputs.div_ceil(TILE_LINES);
            self.tiles(blocks, matrix.inputs / STEP_INPUTS, columns)
        } else {
            self.narrow_product(
                Matrix::new(matrix.inputs, batches * matrix.outputs),
                columns,
            )
        };
        let launch = Launch {
            memory_bytes: used * matrix.bytes(),
            ..work
        };
        self.push(matrix.outputs, launch);
    }

    fn attention(&mut self, layer: &Int16Layer) {
        let rows = self.size.rows;
        let features = &layer.features;
        let head_dim = self.model.head_dim as usize;
        let group = self.model.order().group();
        let kv_heads = self.slice.kv_heads(self.model.kv_heads as usize).len();
        let query_width = kv_heads * group * head_dim;
        let channels = query_width + 2 * kv_heads * head_dim;
        if features.output_gate {
            self.multiply(Matrix::new(self.width, query_width), rows);
        }
        if let Some(latents) = features.latents {
            self.multiply(Matrix::new(self.width, latents.width()), rows);
            self.launch(REDUCTION, 3 * rows, latents.parts()[0].len());
        }
        self.multiply(
            Matrix::new(layer.attention_inputs(self.model), channels),
            rows,
        );
        if features.qk_norm.is_some_and(|norm| !norm.per_head) {
            self.launch(REDUCTION, 2 * rows, query_width);
            self.all_reduce(2 * rows * SQUARE_LIMBS);
            self.launch(REDUCTION, 2 * rows, query_width);
        } else if features.qk_norm.is_some() || features.value_norm.is_some() {
            self.launch(REDUCTION, rows * channels / head_dim, head_dim);
        }
        self.elementwise(rows * channels);
        self.attend(layer, kv_heads);
        self.elementwise(rows * query_width);
        self.multiply(Matrix::new(query_width, self.width), 2 * rows);
    }

    /// Adds the logits, the weights and the weighted sums of values.
    fn attend(&mut self, layer: &Int16Layer, kv_heads: usize) {
        let PassSize {
            rows,
            sequences,
            context,
            ..
        } = self.size;
        let head_dim = self.model.head_dim as usize;
        let group = self.model.order().group();
        let queries = rows.div_ceil(sequences) * group;
        let kind = TileKind::ALL[TileKind::index_for(queries)];
        let tile_queries = queries.min(kind.queries).min(group * PAGE_POSITIONS);
        let tasks = sequences * queries.div_ceil(tile_queries) * kv_heads;
        let pages = visible_pages(layer.window, context.div_ceil(PAGE_POSITIONS));
        let share = kind.page_share(tasks, pages, self.multiprocessors());
        let blocks = tasks * pages.div_ceil(share);
        let steps = pages.div_ceil(pages.div_ceil(share)) * head_dim;
        let steps = steps.div_ceil(TILE_LINES);
        let cache_bytes =
            sequences * kv_heads * pages * PAGE_POSITIONS * head_dim * size_of::<i16>();
        let [logits, mix] = [0, u8::from(layer.features.fine_attention)].map(|is_fine| {
            let work = self.tiles(blocks, steps, tile_queries << is_fine);
            Launch {
                memory_bytes: cache_bytes,
                latency_cycles: work.latency_cycles
                    / self.blocks_per_unit(blocks).clamp(1, kind.resident_blocks) as f64,
                ..work
            }
        });
        let grid = softmax_grid(rows * group * kv_heads, pages, self.multiprocessors());
        let logit_bytes = grid.blocks * pages * PAGE_POSITIONS * size_of::<i32>();
        let weights = Launch {
            l2_bytes: logit_bytes + logit_bytes / 2,
            ..self.work(SOFTMAX, grid.blocks, grid.threads)
        };
        for launch in [logits, weights, mix] {
            self.push(blocks, launch);
        }
    }

    fn delta_rule(&mut self, delta: DeltaSize) {
        let PassSize {
            rows, sequences, ..
        } = self.size;
        self.multiply(Matrix::new(self.width, delta.value_width()), rows);
        self.multiply(Matrix::new(self.width, delta.outputs()), rows);
        self.launch(REDUCTION, rows * delta.all_heads(), delta.dim);
        // A block takes its rows in turn, and a row follows half a chunk on average.
        let earlier_rows = DeltaRule::CHUNK / 2;
        let blocks = sequences * delta.value_heads();
        let reads = rows.div_ceil(sequences.max(1)) * (delta.dim + earlier_rows);
        let recurrence = Launch {
            memory_bytes: sequences * (delta.state_bytes() + earlier_rows * delta.row_bytes()),
            ..self.work(RECURRENCE, blocks, reads)
        };
        self.push(blocks, recurrence);
        self.launch(REDUCTION, rows * delta.value_heads(), delta.dim);
        self.elementwise(rows * delta.value_width());
        self.multiply(Matrix::new(delta.value_width(), self.width), 2 * rows);
    }

    fn feed_forward(&mut self, layer: &Int16Layer) {
        let rows = self.size.rows;
        let inner = (self.slice.channels(layer.inner_width(self.model) as usize)).len();
        let gate_and_up = Matrix::new(self.width, inner << u8::from(layer.gated.is_some()));
        let down = Matrix::new(inner, self.width);
        let Some(experts) = layer.features.experts else {
            self.multiply(gate_and_up, rows);
            self.elementwise(rows * inner);
            return self.multiply(down, 2 * rows);
        };
        self.multiply(Matrix::new(self.width, experts.count as usize), rows);
        self.launch(REDUCTION, rows, experts.active as usize * BLOCK_THREADS);
        self.multiply_experts(experts, gate_and_up, 1);
        self.elementwise(rows * experts.active as usize * inner);
        self.multiply_experts(experts, down, 2);
        self.elementwise(2 * rows * self.width);
    }

    /// Adds the steps that a dense block brings to the experts beside it: itself, the norms of both
    /// outputs, and the layer's norm again.
    fn dense_block(&mut self, dense: &Int16Layer) {
        let rows = self.size.rows;
        self.feed_forward(dense);
        self.all_reduce(2 * rows * self.width);
        for rate in [REDUCTION, NORM, REDUCTION] {
            self.launch(rate, rows, self.width);
        }
    }

    fn add_branch(&mut self, layer: &Int16Layer) {
        self.all_reduce(2 * self.size.rows * self.width);
        if layer.features.post_norms.is_some() {
            self.launch(REDUCTION, self.size.rows, self.width);
        }
        self.launch(NORM, self.size.rows, self.width);
    }

    fn head(&mut self) {
        let requests = self.size.requests;
        let tokens = self.slice.tokens(self.model.vocab as usize).len();
        self.launch(NORM, requests, self.width);
        self.multiply(Matrix::new(self.width, tokens), requests);
        self.elementwise(requests * tokens);
    }
}
