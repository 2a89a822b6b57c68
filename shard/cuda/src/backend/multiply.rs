//! Computes the matrix products of a forward pass, reusing the weights that are already on the
//! device for their opening proof. The weights are stored as they are committed: in rectangular
//! blocks (tiles).

use super::CudaBackend;
use super::launch::{Buffer, Column};
use crate::device::{Arg, Device};
use bytemuck::{cast_slice, cast_vec};
use obelysk_protocol::circuit::segment::MatrixShape;
use obelysk_shard::kernels::proof::{MatrixLocation, ResidentWeights};

/// log2 of the number of consecutive bytes that a thread of `tiles.cuh` loads at once (a piece).
/// They must be aligned, and in one tile of the weights.
pub(super) const PIECE_LOG: u32 = 4;
/// log2 of the number of inputs that a thread block holds in one stage of shared memory.
pub(super) const STAGE_LOG: u32 = 6;
/// Number of rows of the right operand that one tensor-core instruction multiplies.
pub(super) const ROW_GROUP: usize = 8;
/// Number of rows of each operand that a thread block multiplies.
const BLOCK_SIDE: usize = 128;
/// Number of columns that one thread block multiplies, which must therefore share an expert.
pub(super) const ROUTED_COLUMNS: usize = BLOCK_SIDE / 2;
/// Number of threads per block, for which `tiles.cuh` is written.
const BLOCK_THREADS: u32 = 256;
/// Size of the shared memory: two stages of both operands.
const SHARED_BYTES: usize = (4 * BLOCK_SIDE) << STAGE_LOG;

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

impl<D: Device> Matrices<'_, D> {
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
    /// Launches a kernel of `tiles.cuh` over operands with these numbers of rows.
    pub(super) fn launch_product(
        &self,
        kernel: &'static str,
        left_rows: usize,
        right_rows: usize,
        args: &[Arg],
    ) {
        let blocks = left_rows.div_ceil(BLOCK_SIDE) * right_rows.div_ceil(BLOCK_SIDE);
        self.launch_grid(kernel, blocks as u64, BLOCK_THREADS, SHARED_BYTES, args);
    }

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
        cast_vec(
            self.multiply_all_digits(
                &matrices,
                resident.digits,
                resident.plane,
                &self.constant(cast_slice(x)),
                columns,
            )
            .read_words(0, shape.outputs * columns),
        )
    }

    /// Multiplies the matrices by 16-bit values on the device, and returns their 32-bit outputs
    /// concatenated. Each weight has `digits` base-256 digits, stored `plane` bytes apart.
    pub(super) fn multiply_all_digits(
        &self,
        matrices: &Matrices<'_, D>,
        digits: usize,
        plane: usize,
        x: &Buffer<D>,
        columns: usize,
    ) -> Buffer<D> {
        if self.group_if_sharded(&matrices.weights.data).is_none() {
            return self.multiply_locally(matrices, digits, plane, x, columns);
        }
        // The digits of a weight are on different GPUs.
        let out = self.multiply_one_digit(matrices, x, columns);
        let n = matrices
            .entries
            .iter()
            .map(|(shape, _)| (shape.outputs * columns) as u64)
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
                columns,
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
        x: &Buffer<D>,
        columns: usize,
    ) -> Buffer<D> {
        if let Some(group) = self.group_if_sharded(&matrices.weights.data) {
            return group.multiply(self, matrices, x, columns);
        }
        self.multiply_locally(matrices, 1, 0, x, columns)
    }

    /// Like [`Self::multiply_all_digits`], for weights on this GPU.
    fn multiply_locally(
        &self,
        matrices: &Matrices<'_, D>,
        digits: usize,
        plane: usize,
        x: &Buffer<D>,
        columns: usize,
    ) -> Buffer<D> {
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
            && (digits == 1 || is_aligned(plane as u64))
            && entries
                .iter()
                .all(|&(_, offset)| is_aligned(weights.address() + offset as u64));
        let bytes = has_whole_pieces.then(|| self.split_into_bytes(x, inputs, columns));
        let mut outputs_done = 0;
        for (shape, offset) in entries {
            let args = [
                weights.arg_at(offset),
                Arg::U64(plane as u64),
                Arg::U32(digits as u32),
                bytes.as_ref().unwrap_or(x).arg(),
                Arg::U32(inputs as u32),
                Arg::U32(stored_inputs as u32),
                first_inputs.as_ref().map_or(Arg::Address(0), Buffer::arg),
                Arg::U32(columns as u32),
                Arg::U32(tile_inputs_log as u32),
                Arg::U32(tile_outputs_log as u32),
                Arg::U64(shape.outputs as u64),
                out.arg_at(4 * outputs_done * columns),
            ];
            if has_whole_pieces {
                let byte_rows = 2 * columns.next_multiple_of(ROW_GROUP);
                self.launch_product("multiply_tiles", shape.outputs, byte_rows, &args);
            } else {
                self.launch_over("multiply_each", (shape.outputs * columns) as u64, &args);
            }
            outputs_done += shape.outputs;
        }
        out
    }

    /// Splits 16-bit inputs into the low and high bytes that `multiply_tiles` multiplies.
    fn split_into_bytes(&self, x: &Buffer<D>, inputs: usize, columns: usize) -> Buffer<D> {
        let values = inputs * columns.next_multiple_of(ROW_GROUP);
        let bytes = self.buffer(2 * values);
        let pieces = (values >> PIECE_LOG) as u64;
        let args = [
            x.arg(),
            Arg::U32(columns as u32),
            Arg::U64(pieces),
            bytes.arg(),
        ];
        self.launch_over("split_columns", pieces, &args);
        bytes
    }
}
