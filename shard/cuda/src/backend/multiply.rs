//! Computes the matrix products of a forward pass, reusing the weights that are already on the
//! device for their opening proof. The weights are stored as they are committed: in rectangular
//! blocks (tiles).

use super::CudaBackend;
use super::launch::{Buffer, Column, threads_for};
use crate::device::{Arg, Device};
use bytemuck::{cast_slice, cast_vec};
use obelysk_protocol::circuit::segment::MatrixShape;
use obelysk_shard::kernels::proof::{MatrixLocation, ResidentWeights};

/// log2 of the number of consecutive bytes that a thread of `matmul.cuh` loads at once (a piece).
/// They must be aligned, and in one tile of the weights.
const PIECE_LOG: u32 = 4;
/// Number of rows of each operand that a thread block multiplies.
const BLOCK_SIDE: usize = 128;
/// Number of inputs that a thread block multiplies at a time, as in `matmul.cuh`.
const STEP_INPUTS: usize = 32;
/// Number of columns that one warp multiplies, which must therefore share an expert.
pub(super) const ROUTED_COLUMNS: usize = 32;
/// Size of a thread block's shared memory: three stages of both bytes of both operands.
const STAGES_BYTES: usize = 3 * 4 * BLOCK_SIDE * STEP_INPUTS;
/// Number of thread blocks that keep a large GPU busy, since a multiprocessor runs one at a time.
const BUSY_BLOCKS: usize = 132;
/// Minimum number of inputs of a thread block that shares its tile. With fewer, its atomic additions
/// would take as long as its products.
const MIN_PART_INPUTS: usize = 512;
/// Number of threads per block, for which `matmul.cuh` is written.
const BLOCK_THREADS: u32 = 256;

/// Matrices in the registered weights that take the same input, each with its offset.
pub(super) struct Matrices<'a, D: Device> {
    pub(super) weights: &'a Column<D>,
    pub(super) entries: &'a [(MatrixShape, usize)],
    /// log2 of a tile's input and output dimensions.
    pub(super) tile_logs: (usize, usize),
    /// The experts of the columns, if the matrices stack experts along their inputs.
    pub(super) routing: Option<Routing<'a>>,
}

/// Assigns experts to the columns of a product.
#[derive(Clone, Copy)]
pub(super) struct Routing<'a> {
    /// Number of inputs of one expert.
    pub(super) inputs: usize,
    /// For every [`ROUTED_COLUMNS`] columns, their expert's first input, which starts a tile.
    pub(super) first_inputs: &'a [u32],
}

/// The values by which matrices are multiplied.
pub(super) struct Activations<'a, D: Device> {
    /// 32-bit integers, indexed by channel and then by row.
    pub(super) values: &'a Buffer<D>,
    pub(super) channels: usize,
    pub(super) rows: usize,
    /// The row that each column reads, if not its own.
    pub(super) sources: Option<&'a [u32]>,
    /// Number of limbs of a value, each of 16 bits at most. Every limb has its own columns.
    pub(super) limbs: usize,
    /// Number of bits in each limb but the last.
    pub(super) limb_bits: u8,
}

impl<D: Device> Activations<'_, D> {
    /// Returns the number of columns of their product.
    pub(super) fn columns(&self) -> usize {
        self.limbs * self.sources.map_or(self.rows, <[u32]>::len)
    }
}

/// Activations that are split into bytes, as `forward.cu` describes.
pub(super) struct ByteColumns<D: Device> {
    pub(super) bytes: Buffer<D>,
    pub(super) count: usize,
    /// Number of first columns whose high bytes are zero.
    pub(super) narrow_count: usize,
}

impl<D: Device> Matrices<'_, D> {
    /// Returns the end of each thread block's columns, which all have the same expert.
    fn tile_ends(&self, columns: usize) -> Vec<u32> {
        let runs: Vec<usize> = self.routing.map_or(vec![columns], |routing| {
            let experts = routing.first_inputs.chunk_by(|a, b| a == b);
            experts.map(|run| run.len() * ROUTED_COLUMNS).collect()
        });
        let mut ends = Vec::new();
        let mut end = 0;
        for len in runs {
            for first in (0..len).step_by(BLOCK_SIDE) {
                end += BLOCK_SIDE.min(len - first) as u32;
                ends.push(end);
            }
        }
        ends
    }

    /// Returns the entries, with matrices that follow one another in memory joined. Tiles are
    /// ordered by output, so such matrices form one matrix with all their outputs.
    fn joined_entries(&self) -> Vec<(MatrixShape, usize)> {
        let mut joined: Vec<(MatrixShape, usize)> = Vec::new();
        for &(shape, offset) in self.entries {
            match joined.last_mut() {
                Some((last, start)) if *start + last.inputs * last.outputs == offset => {
                    last.outputs += shape.outputs;
                }
                _ => joined.push((shape, offset)),
            }
        }
        joined
    }
}

impl<D: Device> CudaBackend<D> {
    /// Computes `out[n][t] = sum_k W[n][k] x[k][t]` with wrapping sums, for an input on the host.
    /// `W` is the weight matrix, `n` an output channel, `k` an input channel and `t` a column of
    /// `x`.
    pub(super) fn multiply_host_input(
        &self,
        shape: MatrixShape,
        resident: &ResidentWeights<'_, Self>,
        location: MatrixLocation,
        x: &[i16],
        columns: usize,
    ) -> Vec<i32> {
        let (offset, tile_logs) = location;
        let matrices = Matrices {
            weights: resident.weights,
            entries: &[(shape, offset)],
            tile_logs,
            routing: None,
        };
        let values: Vec<i32> = x.iter().map(|&value| value.into()).collect();
        let x = Activations {
            values: &self.constant(cast_slice(&values)),
            channels: shape.inputs,
            rows: columns,
            sources: None,
            limbs: 1,
            limb_bits: 0,
        };
        let out = self.multiply_all_digits(&matrices, resident.digits, resident.plane, &x);
        cast_vec(out.read_words(0, shape.outputs * columns))
    }

    /// Multiplies the matrices by 16-bit values on the device, and returns their 32-bit outputs
    /// concatenated. Each weight has `digits` base-256 digits, stored `plane` bytes apart.
    pub(super) fn multiply_all_digits(
        &self,
        matrices: &Matrices<'_, D>,
        digits: usize,
        plane: usize,
        x: &Activations<'_, D>,
    ) -> Buffer<D> {
        let x = &self.split_into_bytes(x);
        if self.group_if_sharded(&matrices.weights.data).is_none() {
            return self.multiply_locally(matrices, digits, plane, x);
        }
        // The digits of a weight are on different GPUs.
        let out = self.multiply_one_digit(matrices, x);
        let n = matrices
            .entries
            .iter()
            .map(|(shape, _)| (shape.outputs * x.count) as u64)
            .sum();
        for digit in 1..digits {
            let entries: Vec<_> = matrices
                .entries
                .iter()
                .map(|&(shape, offset)| (shape, offset + digit * plane))
                .collect();
            let higher = self.multiply_one_digit(
                &Matrices {
                    entries: &entries,
                    ..*matrices
                },
                x,
            );
            self.launch_over(
                "add_cells",
                n,
                &[
                    higher.arg(),
                    Arg::U32(8 * digit as u32),
                    Arg::U64(n),
                    out.arg(),
                ],
            );
        }
        out
    }

    /// Like [`Self::multiply_all_digits`], for a single digit of the weights.
    pub(super) fn multiply_one_digit(
        &self,
        matrices: &Matrices<'_, D>,
        x: &ByteColumns<D>,
    ) -> Buffer<D> {
        if let Some(group) = self.group_if_sharded(&matrices.weights.data) {
            return group.multiply(self, matrices, x);
        }
        self.multiply_locally(matrices, 1, 0, x)
    }

    /// Like [`Self::multiply_all_digits`], for weights on this GPU.
    fn multiply_locally(
        &self,
        matrices: &Matrices<'_, D>,
        digits: usize,
        plane: usize,
        x: &ByteColumns<D>,
    ) -> Buffer<D> {
        let columns = x.count;
        let entries = matrices.joined_entries();
        let stored_inputs = entries.first().map_or(0, |(shape, _)| shape.inputs);
        let inputs = matrices
            .routing
            .map_or(stored_inputs, |routing| routing.inputs);
        let first_inputs = matrices
            .routing
            .map(|routing| self.upload(cast_slice(routing.first_inputs)));
        let outputs: usize = entries.iter().map(|(shape, _)| shape.outputs).sum();
        let out = self.buffer(4 * outputs * columns);
        let weights = &matrices.weights.data;
        let (tile_inputs_log, tile_outputs_log) = matrices.tile_logs;
        let is_aligned = |bytes: u64| bytes.is_multiple_of(1 << PIECE_LOG);
        let has_whole_pieces = tile_inputs_log as u32 >= PIECE_LOG
            && (digits == 1 || digits == 2 && is_aligned(plane as u64))
            && entries
                .iter()
                .all(|&(_, offset)| is_aligned(weights.address() + offset as u64));
        let tile_ends = matrices.tile_ends(columns);
        let mut outputs_done = 0;
        for (shape, offset) in entries {
            let out = out.slice(4 * outputs_done * columns, 4 * shape.outputs * columns);
            outputs_done += shape.outputs;
            let mut args = vec![
                weights.arg_at(offset),
                Arg::U64(plane as u64),
                Arg::U32(digits as u32),
                x.bytes.arg(),
                Arg::U32(inputs as u32),
                Arg::U32(stored_inputs as u32),
                first_inputs.as_ref().map_or(Arg::Address(0), Buffer::arg),
                Arg::U32(columns as u32),
                Arg::U32(tile_inputs_log as u32),
                Arg::U32(tile_outputs_log as u32),
                Arg::U64(shape.outputs as u64),
                out.arg(),
            ];
            if !has_whole_pieces {
                self.launch_over("multiply_each", (shape.outputs * columns) as u64, &args);
                continue;
            }
            let tiles = shape.outputs.div_ceil(BLOCK_SIDE) * tile_ends.len();
            let parts = (BUSY_BLOCKS / tiles.max(1))
                .min(inputs / MIN_PART_INPUTS)
                .max(1);
            if parts > 1 || !columns.is_multiple_of(2) {
                self.clear(&out);
            }
            let ends = self.upload(cast_slice(&tile_ends));
            args.push(ends.arg());
            args.extend([tile_ends.len(), x.narrow_count, parts].map(|n| Arg::U32(n as u32)));
            let blocks = (tiles * parts) as u64;
            self.launch_grid("multiply_tiles", blocks, BLOCK_THREADS, STAGES_BYTES, &args);
        }
        out
    }

    fn split_into_bytes(&self, x: &Activations<'_, D>) -> ByteColumns<D> {
        let count = x.columns();
        let rows = count / x.limbs;
        let steps = x.channels.div_ceil(STEP_INPUTS);
        let bytes = self.buffer(2 * steps * STEP_INPUTS * count);
        // Routes may be hidden, so they stay out of the cache of constants.
        let sources = x.sources.map(|sources| self.upload(cast_slice(sources)));
        let n = (steps * rows) as u64;
        let args = [
            x.values.arg(),
            Arg::U32(x.channels as u32),
            Arg::U32(x.rows as u32),
            sources.as_ref().map_or(Arg::Address(0), Buffer::arg),
            Arg::U32(rows as u32),
            Arg::U32(x.limb_bits.into()),
            Arg::U32(x.limbs as u32),
            Arg::U32(n as u32),
            bytes.arg(),
        ];
        let threads = threads_for(n);
        self.launch_grid(
            "split_columns",
            n.div_ceil(threads.into()),
            threads,
            0,
            &args,
        );
        ByteColumns {
            bytes,
            count,
            narrow_count: if x.limb_bits <= 8 { count - rows } else { 0 },
        }
    }
}
