//! Computes attention's scores, their softmax and the weighted sums of the values, with one launch
//! for each. The constants repeat those of `attention_products.cu` and `softmax.cu`.

use super::attention::{WEIGHT_COLUMNS, softmax_row_columns};
use super::keys::Keys;
use super::state::halves;
use super::{Cells, Int16Pass, NULL, u32_arg};
use crate::backend::launch::{Buffer, WARP_SIZE};
use crate::device::{Arg, Device};
use bytemuck::{Pod, Zeroable, cast_slice};
use obelysk_protocol::circuit::descriptor::Int16Layer;
use obelysk_protocol::circuit::int16::Mass;

/// The side of a warp's tile of scores, and the number of summed indices in a step of a product.
const PRODUCT_TILE: usize = 32;
/// Number of lines in a fragment, which has one step of each.
const FRAGMENT_LINES: usize = 16;
/// Number of warps in a thread block of the products.
const PRODUCT_WARPS: usize = 8;
const PRODUCT_THREADS: u32 = PRODUCT_WARPS as u32 * WARP_SIZE;
/// Number of queries in a thread block of `block_scores`.
const SCORE_QUERIES: usize = 64;
/// Number of keys in a stage of `block_mix`.
const STAGE_KEYS: usize = 128;
/// The size of a `SoftmaxRow`.
const ROW_BYTES: usize = 16;
/// The size of a `MixStage`.
const STAGE_BYTES: usize = (3 * STAGE_KEYS + ROW_BYTES) * PRODUCT_TILE;
/// The part of the table of weights that `block_mix` leaves in global memory.
const UNSTAGED_BYTES: usize = 2048 * size_of::<u32>();
/// Number of thread blocks that fill a large GPU.
const WANTED_BLOCKS: usize = 256;
/// The fewest keys for which a tile of queries gets another thread block of `block_mix`. Its atomic
/// additions then cost little.
const MIN_RUN_KEYS: usize = 512;
/// The fewest rows in a thread block of `block_softmax`.
const MIN_SOFTMAX_ROWS: usize = 4;
/// The most warps of such a block.
const MAX_SOFTMAX_WARPS: usize = 16;
/// Number of scores for which it gets one more warp.
const SOFTMAX_SCORES_PER_WARP: usize = 2048;

/// A block of queries, and the keys that it meets.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct QueryBlock {
    first_score: u64,
    first_key: u32,
    keys: u32,
}

/// The layout of a pass's scores.
struct ScoreLayout<D: Device> {
    /// The [`QueryBlock`]s.
    blocks: Buffer<D>,
    /// The most keys of any of them.
    max_keys: usize,
    /// The blocks of columns, in the order of the scores.
    names: Vec<String>,
    len: usize,
}

/// Queries, keys or values as the operand of a product.
struct Fragments<D: Device> {
    data: Buffer<D>,
    /// Number of tiles of lines in a head.
    tiles: usize,
    /// Number of steps in a tile.
    steps: usize,
}

/// The index over which a product sums.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Summed {
    Channels,
    Tokens,
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Writes the columns of all scores and their softmax, and adds the weighted values to `outputs`,
    /// which are the last arguments of `block_mix`.
    pub(super) fn attend(
        &mut self,
        spec: &Int16Layer,
        keys: &Keys,
        pages: &[Buffer<D>],
        [q, k, v]: [Cells<D>; 3],
        outputs: [Arg; 2],
    ) -> Option<()> {
        let own = self.rows();
        let q = self.fragments(&[], &q, own, own, Summed::Channels);
        let [k, v] = [(0, k, Summed::Channels), (1, v, Summed::Tokens)].map(|(half, x, summed)| {
            self.fragments(&halves(pages, half), &x, keys.rows(), keys.len(), summed)
        });
        let layout = self.score_layout(keys)?;
        let mut scores = self.scores(&layout, &q, &k)?;
        if let Some(cap) = self.cap_table() {
            scores = self.over(&(0..1)).soft_cap(&cap, &layout.names, &scores)?;
        }
        let (table, table_rows) =
            (self.pass.backend).weight_table(Mass::of_attention(&spec.features));
        let softmax = [spec.score_shift.into(), keys.gap.start, keys.gap.end].map(u32_arg);
        let shared = [
            &self.layout_args(&scores, &layout)[..],
            &[table.arg(), table_rows],
            &softmax,
        ]
        .concat();
        let rows = self.find_normalisers(spec, keys, &layout, &shared, table.len())?;
        let targets = self.take_targets(&layout.names, &WEIGHT_COLUMNS, layout.len)?;
        let inputs = [&shared[..], &[rows.arg()], &targets.args()].concat();
        self.mix(&layout, &v, &inputs, table.len(), outputs);
        Some(())
    }

    /// Returns the number of blocks of query heads.
    fn head_groups(&self) -> usize {
        self.input.model.heads as usize >> self.input.model.order().low_log()
    }

    /// Returns the first arguments of all three kernels.
    fn layout_args(&self, scores: &Cells<D>, layout: &ScoreLayout<D>) -> [Arg; 5] {
        [
            scores.arg(),
            layout.blocks.arg(),
            self.token_arg(),
            u32_arg(self.input.model.order().low_log()),
            u32_arg(self.head_groups()),
        ]
    }

    fn score_layout(&self, keys: &Keys) -> Option<ScoreLayout<D>> {
        let mut blocks = Vec::new();
        let mut names = Vec::new();
        let mut len = 0;
        for block in 0..self.blocks.count {
            let met = keys.met_by(block)?;
            for group in 0..self.head_groups() {
                let numbers = keys.block_numbers(&met);
                names.extend(numbers.map(|key_block| format!("score.{block}.{key_block}.{group}")));
            }
            blocks.push(QueryBlock {
                first_score: len as u64,
                first_key: met.start as u32,
                keys: met.len() as u32,
            });
            len += (self.input.model.heads as usize * met.len()) << self.blocks.log;
        }
        Some(ScoreLayout {
            max_keys: blocks.iter().map(|it| it.keys as usize).max()?,
            blocks: self.pass.backend.upload(cast_slice(&blocks)),
            names,
            len,
        })
    }

    /// Splits `tokens` tokens into bytes: those of `pages`, and then the `rows` rows of `own`.
    fn fragments(
        &self,
        pages: &[Buffer<D>],
        own: &Cells<D>,
        rows: usize,
        tokens: usize,
        summed: Summed,
    ) -> Fragments<D> {
        let backend = self.pass.backend;
        let model = self.input.model;
        let order = model.order();
        let channels = model.head_dim as usize;
        // A product reads whole tiles and stages, also beyond the last token.
        let (lines, depth, part_log) = match summed {
            Summed::Channels => (
                tokens.next_multiple_of(PRODUCT_TILE),
                channels,
                model.qk_part_log(),
            ),
            Summed::Tokens => (channels, tokens + STAGE_KEYS, order.part_log()),
        };
        let heads = own.len / rows / channels;
        let tiles = lines.div_ceil(FRAGMENT_LINES);
        let steps = depth.div_ceil(PRODUCT_TILE);
        let count = heads * tiles * steps;
        let data = backend.buffer(count * FRAGMENT_LINES * PRODUCT_TILE * size_of::<i16>());
        let addresses = (!pages.is_empty()).then(|| backend.addresses_of(pages));
        let inputs = [
            addresses.as_ref().map_or(NULL, Buffer::arg),
            u32_arg(pages.len()),
            own.arg(),
        ];
        let groups = heads >> order.low_log();
        let source = [rows, order.low_log(), part_log, groups, channels].map(u32_arg);
        let target = [usize::from(summed == Summed::Tokens), tiles, steps, count].map(u32_arg);
        let args = [&inputs[..], &source, &target, &[data.arg()]].concat();
        let blocks = count.div_ceil(PRODUCT_WARPS) as u64;
        backend.launch_grid("head_fragments", blocks, PRODUCT_THREADS, 0, &args);
        Fragments { data, tiles, steps }
    }

    /// Returns all scores, and writes their columns of sums.
    fn scores(
        &mut self,
        layout: &ScoreLayout<D>,
        q: &Fragments<D>,
        k: &Fragments<D>,
    ) -> Option<Cells<D>> {
        let model = self.input.model;
        let targets = self.take_targets(&layout.names, &[".sum"], layout.len)?;
        let scores = self.pass.allocate_cells(layout.len);
        let runs = layout.max_keys.div_ceil(PRODUCT_WARPS * PRODUCT_TILE);
        let operands = [
            u32_arg(model.order().blocks()),
            q.data.arg(),
            u32_arg(q.tiles),
            k.data.arg(),
            u32_arg(k.tiles),
            u32_arg(k.steps),
            u32_arg(runs),
        ];
        let args = [
            &self.layout_args(&scores, layout)[..],
            &operands,
            &targets.args(),
        ]
        .concat();
        let blocks = model.kv_heads as usize * runs * self.rows().div_ceil(SCORE_QUERIES);
        (self.pass.backend).launch_grid("block_scores", blocks as u64, PRODUCT_THREADS, 0, &args);
        Some(scores)
    }

    /// Returns the `SoftmaxRow` of each head and query, and writes their columns.
    fn find_normalisers(
        &mut self,
        spec: &Int16Layer,
        keys: &Keys,
        layout: &ScoreLayout<D>,
        inputs: &[Arg],
        table_bytes: usize,
    ) -> Option<Buffer<D>> {
        let backend = self.pass.backend;
        let row_columns = |i| {
            let columns = softmax_row_columns(|part| format!("{part}.{i}"), true);
            columns.into_iter().chain([format!("mass.{i}.far")])
        };
        let row_blocks = self.blocks.count * self.head_groups();
        let names: Vec<String> = (0..row_blocks).flat_map(row_columns).collect();
        let n = self.input.model.heads as usize * self.rows();
        let targets = (self.pass.store).take_targets(&names, names.len() / row_blocks, n)?;
        let visible = backend.constant(cast_slice(&keys.visible));
        let (_sink_buffer, sinks) = self.upload_biases(&spec.features.sinks);
        let out = backend.buffer(ROW_BYTES * n);
        let rows = (n / WANTED_BLOCKS).next_power_of_two();
        let rows = rows.clamp(MIN_SOFTMAX_ROWS, WARP_SIZE as usize);
        let warps = (rows * layout.max_keys).div_ceil(SOFTMAX_SCORES_PER_WARP);
        let warps = warps.next_power_of_two().min(MAX_SOFTMAX_WARPS);
        let rest = [
            visible.arg(),
            sinks,
            u32_arg(rows),
            targets.addresses.arg(),
            u32_arg(n),
            out.arg(),
        ];
        backend.launch_grid(
            "block_softmax",
            n.div_ceil(rows) as u64,
            warps as u32 * WARP_SIZE,
            table_bytes + size_of::<i64>() * rows * warps,
            &[inputs, &rest].concat(),
        );
        Some(out)
    }

    fn mix(
        &self,
        layout: &ScoreLayout<D>,
        v: &Fragments<D>,
        inputs: &[Arg],
        table_bytes: usize,
        outputs: [Arg; 2],
    ) {
        let model = self.input.model;
        let order = model.order();
        let query_tiles = model.heads as usize * self.rows().div_ceil(PRODUCT_TILE);
        let tiles = query_tiles * v.tiles.div_ceil(PRODUCT_WARPS);
        let run = layout.max_keys.div_ceil(WANTED_BLOCKS.div_ceil(tiles));
        let run = run.max(MIN_RUN_KEYS).next_multiple_of(STAGE_KEYS);
        let runs = layout.max_keys.div_ceil(run);
        let heads = [order.blocks(), order.part_log(), model.head_dim as usize].map(u32_arg);
        let sizes = [v.steps, run, runs, self.rows()].map(u32_arg);
        self.pass.backend.launch_grid(
            "block_mix",
            (tiles * runs) as u64,
            PRODUCT_THREADS,
            STAGE_BYTES + table_bytes - UNSTAGED_BYTES,
            &[inputs, &[v.data.arg()], &heads, &sizes, &outputs].concat(),
        );
    }
}
