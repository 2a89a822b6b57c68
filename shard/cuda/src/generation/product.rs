//! Chooses and launches the kernel of a matrix product, and divides its work among the blocks.

use super::gpu::{Address, Buffer, Grid, KernelArg, block_threads};
use super::kernels::{
    BLOCK_THREADS, MATMUL_SHARED_BYTES, NARROW_COLUMNS, PARTIAL_SUM_STRIDE, PLAIN_SIDE,
    STEP_INPUTS, TILE_COLUMNS, TILE_LINES, WARP, WARP_OUTPUTS, WIDE_COLUMNS, tile_shared_bytes,
};
use super::pass::Launcher;
use super::weights::Planes;
use crate::DeviceError;

/// Most blocks that share a product: at least the multiprocessors of the largest GPU.
pub(super) const MAX_SHARES: usize = 192;
/// Most columns for which wide tiles are used. These are bound by the L2 cache, and so about an
/// eighth slower than the larger ones.
const MAX_WIDE_COLUMNS: usize = 7 * WIDE_COLUMNS;

/// The division of a product among blocks that each take a share of its tiles' steps.
#[derive(Clone, Copy)]
pub(crate) struct Shares {
    /// The columns of a tile.
    pub width: usize,
    /// The steps of a block.
    pub steps: usize,
    pub blocks: usize,
}

impl Shares {
    /// Divides a product among up to `max_blocks` blocks, unless it is one for the narrow kernel.
    pub(crate) fn of(
        outputs: usize,
        stride: usize,
        columns: usize,
        max_blocks: usize,
    ) -> Option<Self> {
        if columns <= NARROW_COLUMNS || stride == 0 || outputs == 0 {
            return None;
        }
        let leaves_half_a_tile = columns.next_multiple_of(TILE_COLUMNS) - columns >= WIDE_COLUMNS;
        let width = if leaves_half_a_tile && columns <= MAX_WIDE_COLUMNS {
            WIDE_COLUMNS
        } else {
            TILE_COLUMNS
        };
        let tile_steps = stride / STEP_INPUTS;
        let all_steps = outputs.div_ceil(TILE_LINES) * columns.div_ceil(width) * tile_steps;
        // One block adds up all parts of a tile. With smaller shares, that would take longer than
        // they do.
        let steps = (all_steps.div_ceil(max_blocks))
            .max(tile_steps.isqrt())
            .next_multiple_of(TILE_COLUMNS / width);
        Some(Self {
            width,
            steps,
            blocks: all_steps.div_ceil(steps),
        })
    }
}

/// Returns the sums that `shares` blocks may exchange in products of up to `columns` columns.
pub(super) fn part_sums(shares: usize, columns: usize) -> usize {
    if shares == 1 || columns <= NARROW_COLUMNS {
        return 0;
    }
    2 * shares * TILE_LINES * columns.next_multiple_of(WARP).min(TILE_COLUMNS)
}

impl Launcher<'_> {
    /// Multiplies `digits` by a matrix, into the workspace's accumulators.
    pub(crate) fn multiply(
        &self,
        weights: &Buffer,
        planes: Planes,
        digits: Address,
        columns: usize,
    ) -> Result<(), DeviceError> {
        let out = self.at(self.workspace.accumulators);
        self.multiply_into(weights, planes, digits, columns, out)
    }

    pub(crate) fn multiply_into(
        &self,
        weights: &Buffer,
        planes: Planes,
        digits: Address,
        columns: usize,
        out: Address,
    ) -> Result<(), DeviceError> {
        let work = self.workspace;
        let args: [&dyn KernelArg; 6] = [
            &weights.at(planes.offset),
            &planes.outputs,
            &planes.stride,
            &digits,
            &columns,
            &out,
        ];
        let blocks = |block_outputs: usize, block_columns: usize| {
            planes.outputs.div_ceil(block_outputs) * columns.div_ceil(block_columns)
        };
        if !self.gpu.info().has_tensor_cores() {
            let grid = Grid::for_elements(blocks(PLAIN_SIDE, PLAIN_SIDE) * WARP);
            return self.launch("multiply_plain", grid, &args);
        }
        let max_blocks = self.gpu.multiprocessors().min(work.max_shares);
        let Some(shares) = Shares::of(planes.outputs, planes.stride, columns, max_blocks) else {
            let blocks = blocks(WARP_OUTPUTS, NARROW_COLUMNS);
            let grid = grid_by_inputs(planes, blocks, NARROW_COLUMNS);
            return self.launch("multiply_narrow", grid, &args);
        };
        let (kernel, shared_bytes) = match shares.width {
            WIDE_COLUMNS => ("multiply_wide", tile_shared_bytes(WIDE_COLUMNS, 2)),
            _ => ("multiply_tiled", MATMUL_SHARED_BYTES),
        };
        let grid = Grid {
            blocks: shares.blocks,
            threads: BLOCK_THREADS,
            shared_bytes,
        };
        let share_args: [&dyn KernelArg; 3] = [
            &shares.steps,
            &self.at(work.parts),
            &self.at(work.inputs.arrivals),
        ];
        self.launch(kernel, grid, &[&args[..], &share_args].concat())
    }
}

/// Returns the grid of a matrix product whose warps divide the inputs.
pub(super) fn grid_by_inputs(planes: Planes, blocks: usize, block_columns: usize) -> Grid {
    let threads = block_threads(planes.stride / STEP_INPUTS * WARP);
    Grid {
        blocks,
        threads,
        shared_bytes: threads / WARP * block_columns * PARTIAL_SUM_STRIDE * size_of::<u32>(),
    }
}
