//! Computes the codeword symbols of values and of weights at the queried positions, as inner products
//! of the rows with the code's basis. `symbols.cu` explains the method and its terms.

use super::CudaBackend;
use super::codewords::Rows;
use super::encode::first_node;
use super::launch::{Buffer, Column, WARP_SIZE};
use crate::device::{Arg, Device};
use bytemuck::cast_slice;
use obelysk_protocol::field::M31;
use obelysk_protocol::masks::Stream;
use obelysk_shard::kernels::{CodeShape, Masks};
use std::cmp::Reverse;
use std::ops::RangeInclusive;

/// Number of bytes in a base-field element.
const SYMBOL_BYTES: usize = 4;
/// Number of index bits in an entry's top, as in `symbols.cu`.
const TOP_LOG: u32 = 5;
/// log2 of the number of positions in a run.
const RUN_LOG: u32 = 4;
/// log2 of the number of steps in a stage. A row must have at least one stage.
const STAGE_LOG: u32 = 3;
/// Number of runs in a full slot.
const SLOT_RUNS: usize = 4;
/// With more runs, encoding the whole rows is as fast.
const MAX_RUNS: usize = 1024;
/// log2 of the number of steps in a chunk. Shorter chunks spend too much on their sums, and longer
/// ones would need more of the basis than the L1 cache holds.
const CHUNK_LOGS: RangeInclusive<u32> = 5..=8;
/// log2 of the number of chunks that fills any GPU.
const ENOUGH_CHUNKS_LOG: u32 = 10;
/// Number of warps in a block. Four load the stages, and two blocks of five usually hold the slots
/// of a standard proof.
const BLOCK_WARPS: RangeInclusive<usize> = 4..=5;
/// Shared memory for each byte of an entry: two lines of a stage.
const STAGE_BYTES_PER_BYTE: usize = 2 * 130 * 16;
/// Shared memory for each thread: one run's basis for the steps of a stage.
const STAGE_BYTES_PER_THREAD: usize = SYMBOL_BYTES << STAGE_LOG;

/// The runs of an opening, divided among the slots of thread blocks.
struct Slots {
    /// The node of the run that each thread lists, or 0.
    nodes: Vec<u32>,
    /// The index of each run in `nodes`.
    order: Vec<u32>,
    /// Number of blocks that share a chunk.
    parts: usize,
}

impl Slots {
    /// Divides runs, which are given by their numbers in ascending order.
    fn new(code: CodeShape, runs: &[usize]) -> Self {
        let top = |run: usize| run >> (code.h - TOP_LOG - RUN_LOG);
        let mut slots: Vec<&[usize]> = runs
            .chunk_by(|&a, &b| top(a) == top(b))
            .flat_map(|same_top| same_top.chunks(SLOT_RUNS))
            .collect();
        slots.sort_by_key(|slot| Reverse(slot.len()));
        let warps = (SLOT_RUNS * slots.len()).div_ceil(WARP_SIZE as usize);
        let parts = warps.div_ceil(*BLOCK_WARPS.end());
        let block_warps = warps.div_ceil(parts).max(*BLOCK_WARPS.start());
        let mut nodes = vec![0; parts * block_warps * WARP_SIZE as usize];
        let mut order = vec![0; runs.len()];
        for (slot, own_runs) in slots.into_iter().enumerate() {
            for (at, &run) in (SLOT_RUNS * slot..).zip(own_runs) {
                nodes[at] = first_node(code.log_n()) + ((run as u32) << RUN_LOG);
                order[runs.partition_point(|&other| other < run)] = at as u32;
            }
        }
        Self {
            nodes,
            order,
            parts,
        }
    }
}

impl<D: Device> CudaBackend<D> {
    /// Returns the symbols of rows on this GPU at `positions`, leaf by leaf.
    pub(super) fn local_symbols(
        &self,
        rows: &Rows<'_, D>,
        code: CodeShape,
        positions: &[usize],
    ) -> Vec<M31> {
        let mut runs: Vec<usize> = positions.iter().map(|p| p >> RUN_LOG).collect();
        runs.sort_unstable();
        runs.dedup();
        if !matches!(rows, Rows::Base(_) | Rows::Int8(_, 1 | 2))
            || rows.len() == 0
            || code.h < TOP_LOG + STAGE_LOG + RUN_LOG
            || !(1..=MAX_RUNS).contains(&runs.len())
        {
            return self.encode_at(rows, code, positions);
        }
        let symbols = self.symbols_of_runs(rows, code, &runs).to_host();
        let width = rows.len() >> code.h;
        let leaf = |&position: &usize| {
            let run = runs.partition_point(|&run| run < position >> RUN_LOG);
            &symbols[((run << RUN_LOG) + position % (1 << RUN_LOG)) * width..][..width]
        };
        positions.iter().map(leaf).collect::<Vec<_>>().concat()
    }

    /// Returns the leaves at all positions of these runs.
    fn symbols_of_runs(&self, rows: &Rows<'_, D>, code: CodeShape, runs: &[usize]) -> Column<D> {
        let tables = self.twiddle_tables(code.log_n());
        let slots = Slots::new(code, runs);
        let node_count = slots.nodes.len();
        let nodes = self.upload(cast_slice(&[slots.nodes, slots.order].concat()));
        let row_count = rows.len() >> code.h;
        let steps_log = code.h - TOP_LOG - RUN_LOG;
        let chunk_log = (row_count.ilog2() + steps_log)
            .saturating_sub(ENOUGH_CHUNKS_LOG)
            .clamp(*CHUNK_LOGS.start(), *CHUNK_LOGS.end())
            .min(steps_log);
        let chunks = 1usize << (steps_log - chunk_log);
        let first_scale = (1 << TOP_LOG) + (1 << chunk_log);
        // The kernel loads the basis 16 bytes at a time.
        let stride = first_scale + chunks.next_multiple_of(4);
        let bases = self.run_bases(code, &nodes.slice(0, 4 * node_count), chunk_log, stride);

        let row_bytes = (SYMBOL_BYTES << RUN_LOG) * node_count * chunks;
        let batch_rows = (self.free_bytes() / 2 / row_bytes).clamp(1, row_count);
        let sums = self.buffer(row_bytes * batch_rows);
        let len = (runs.len() << RUN_LOG) * row_count;
        let data = self.buffer(SYMBOL_BYTES * len);
        for first in (0..row_count).step_by(batch_rows) {
            let count = batch_rows.min(row_count - first);
            let (kernel, entry_bytes, mut args) = match rows {
                Rows::Int8(weights, digits) => {
                    let plane = Arg::U64(((digits - 1) * rows.len()) as u64);
                    let args = vec![weights.data.arg_at(first << code.h), plane];
                    ("weight_symbols", 2, args)
                }
                _ => ("value_symbols", 4, rows.encoder_input(first << code.h).1),
            };
            args.extend([code.h, chunk_log, slots.parts as u32].map(Arg::U32));
            args.extend([
                nodes.arg(),
                bases.arg(),
                Arg::U32(stride as u32),
                sums.arg(),
            ]);
            let blocks = (count * chunks * slots.parts) as u64;
            let threads = node_count / slots.parts;
            let shared = STAGE_BYTES_PER_BYTE * entry_bytes + STAGE_BYTES_PER_THREAD * threads;
            self.launch_grid(kernel, blocks, threads as u32, shared, &args);
            let args = [
                sums.arg(),
                Arg::U32(chunks as u32),
                Arg::U32(count as u32),
                tables.twiddles.arg(),
                nodes.arg(),
                Arg::U32(node_count as u32),
                nodes.arg_at(4 * node_count),
                bases.arg_at(SYMBOL_BYTES * first_scale),
                Arg::U32(stride as u32),
                Arg::U32(row_count as u32),
                data.arg_at(SYMBOL_BYTES * first),
            ];
            let blocks = (count * runs.len()) as u64;
            self.launch_grid("join_symbols", blocks, WARP_SIZE, 0, &args);
        }
        Column { data, len }
    }

    /// Computes the `stride` elements of the basis that the kernels need for each node.
    fn run_bases(
        &self,
        code: CodeShape,
        nodes: &Buffer<D>,
        chunk_log: u32,
        stride: usize,
    ) -> Buffer<D> {
        let tables = self.twiddle_tables(code.log_n());
        let n = nodes.len() / size_of::<u32>() * stride;
        let bases = self.buffer(SYMBOL_BYTES * n);
        let sizes = [code.h, chunk_log, stride as u32, n as u32].map(Arg::U32);
        let args = [
            &[tables.twiddles.arg(), nodes.arg()],
            &sizes[..],
            &[bases.arg()],
        ];
        self.launch_over("run_bases", n as u64, &args.concat());
        bases
    }

    /// Turns the symbols of rows at `positions` into the leaves of a hiding commitment: it adds the
    /// symbols of the rows' tails, and appends the salts.
    pub(super) fn mask_leaves(
        &self,
        symbols: Vec<M31>,
        code: CodeShape,
        masks: &Masks,
        positions: &[usize],
    ) -> Vec<M31> {
        let len = symbols.len();
        let Some(row_count) = len.checked_div(positions.len()) else {
            return symbols;
        };
        let tails = self.tails(masks, row_count);
        let tables = self.twiddle_tables(code.log_n());
        let node = |&position: &usize| first_node(code.log_n()) + position as u32;
        let nodes = self.upload(cast_slice(&positions.iter().map(node).collect::<Vec<_>>()));
        let data = self.buffer(SYMBOL_BYTES * len);
        let args = [
            tails.arg(),
            Arg::U32(masks.tail),
            tables.twiddles.arg(),
            nodes.arg(),
            Arg::U32(code.h),
            Arg::U64(row_count as u64),
            Arg::U32(positions.len() as u32),
            data.arg(),
        ];
        self.launch_over("tail_symbols", len as u64, &args);
        let tail_symbols = Column { data, len }.to_host();
        let mut sums = symbols.into_iter().zip(tail_symbols).map(|(a, b)| a + b);
        let mut leaves = Vec::with_capacity(len + masks.salt as usize * positions.len());
        for &position in positions {
            let salt = |i| masks.key.symbol(Stream::Salt(i), position as u64);
            leaves.extend(sums.by_ref().take(row_count));
            leaves.extend((0..masks.salt).map(salt));
        }
        leaves
    }
}
