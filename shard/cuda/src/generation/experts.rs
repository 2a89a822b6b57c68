//! Launches the kernels of a mixture of experts. The routes stay on the GPU, as
//! `kernels/generation/experts.cu` describes, so a mixture does not make the host wait.

use super::gpu::{Address, Grid, block_threads};
use super::kernels::{
    BLOCK_THREADS, MATMUL_SHARED_BYTES, NARROW_BATCH, TILE_LINES, WARP, WARP_OUTPUTS, WIDE_COLUMNS,
};
use super::layer_weights::FeedForwardLayout;
use super::layout::stride;
use super::overflow::clipped_activation;
use super::pass::{Launcher, Layer};
use super::product::grid_by_inputs;
use super::weights::{Planes, Projection};
use crate::DeviceError;
use obelysk_model::infer::int16::accelerator::Overflow;
use obelysk_protocol::circuit::descriptor::Experts;

/// Returns whether the experts of this many rows are multiplied in tiles. From about half a narrow
/// batch for each expert, many would need a second one, and so a second read of their weights.
pub(crate) const fn has_tiles(experts: Experts, rows: usize) -> bool {
    2 * rows * experts.active as usize > NARROW_BATCH * experts.count as usize
}

/// A layer's mixture of experts in a forward pass.
pub(super) struct Mixture<'a> {
    pub launcher: &'a Launcher<'a>,
    pub layer: &'a Layer<'a>,
    pub layout: &'a FeedForwardLayout,
    pub experts: Experts,
}

impl Mixture<'_> {
    /// Leaves the sum of this GPU's slices of the experts' down projections in the branch's sums.
    pub(crate) fn run(&self, router: Projection, norm: Address) -> Result<(), DeviceError> {
        self.route(router, norm)?;
        self.multiply(self.layout.gate_and_up.planes, norm, 1)?;
        self.activate()?;
        self.multiply(
            self.layout.down.projection.planes,
            self.launcher.digits(),
            2,
        )?;
        self.sum_routes()
    }

    const fn route_count(&self) -> usize {
        self.launcher.workspace.row_count * self.experts.active as usize
    }

    /// Returns the routes of a batch.
    fn batch_size(&self) -> usize {
        let allows_tiles =
            self.launcher.gpu.info().has_tensor_cores() && !self.layout.channels.is_empty();
        if allows_tiles && has_tiles(self.experts, self.launcher.workspace.row_count) {
            WIDE_COLUMNS
        } else {
            NARROW_BATCH
        }
    }

    fn route(&self, router: Projection, norm: Address) -> Result<(), DeviceError> {
        let launcher = self.launcher;
        let work = launcher.workspace;
        launcher.multiply(self.layer.weights, router.planes, norm, work.row_count)?;
        let sigmoid = self.layer.spec.features.sigmoid_routing.as_ref();
        let threads = block_threads(self.experts.count as usize);
        launcher.launch(
            "route_rows",
            Grid {
                blocks: work.row_count,
                threads,
                shared_bytes: threads / WARP * size_of::<u64>(),
            },
            &[
                &launcher.at(work.accumulators),
                &self.layer.weights.at(router.bias),
                &self.layer.weights.at_or_null(self.layout.sigmoids),
                &sigmoid.map_or(1, |routing| routing.groups),
                &sigmoid.map_or(1, |routing| routing.active_groups),
                &self.experts.count,
                &self.experts.active,
                &u8::from(self.experts.renormalise),
                &u8::from(self.experts.scales_input),
                &self.experts.logit_shift,
                &launcher.table_buffer.at(launcher.tables.exponentials),
                &self.batch_size(),
                &launcher.at(work.routing.routes),
                &launcher.at(work.routing.counts),
                &launcher.at(work.routing.queues),
                &launcher.at(work.routing.batches),
            ],
        )
    }

    fn multiply(&self, planes: Planes, digits: Address, limbs: usize) -> Result<(), DeviceError> {
        let launcher = self.launcher;
        let work = launcher.workspace;
        // Only the last batch of each used expert can be short.
        let used = self.route_count().min(self.experts.count as usize);
        let max_batches = used + (self.route_count() - used) / self.batch_size();
        let (kernel, grid) = if self.batch_size() == NARROW_BATCH {
            let blocks = planes.outputs.div_ceil(WARP_OUTPUTS) * max_batches;
            (
                "multiply_experts",
                grid_by_inputs(planes, blocks, limbs * NARROW_BATCH),
            )
        } else {
            let grid = Grid {
                blocks: planes.outputs.div_ceil(TILE_LINES) * max_batches,
                threads: BLOCK_THREADS,
                shared_bytes: MATMUL_SHARED_BYTES,
            };
            ("multiply_expert_tiles", grid)
        };
        launcher.launch(
            kernel,
            grid,
            &[
                &self.layer.weights.at(planes.offset),
                &planes.outputs,
                &planes.stride,
                &digits,
                &limbs,
                &work.row_count,
                &self.experts.active,
                &launcher.at(work.routing.counts),
                &launcher.at(work.routing.queues),
                &launcher.at(work.routing.batches),
                &max_batches,
                &launcher.at(work.routing.accumulators),
            ],
        )
    }

    fn activate(&self) -> Result<(), DeviceError> {
        let Self {
            launcher,
            layer,
            layout,
            experts,
        } = *self;
        let work = launcher.workspace;
        let inner = layout.channels.len();
        let count = self.route_count() * stride(inner);
        let limits = experts.up_clamp.unwrap_or([i16::MIN, i16::MAX]);
        let [min_up, max_up] = limits.map(|limit| i32::from(limit).cast_unsigned());
        launcher.launch(
            "activate_experts",
            Grid::for_elements(count),
            &[
                &launcher.at(work.routing.accumulators),
                &layer.weights.at(layout.gate_and_up.bias),
                &layer.weights.at(layout.activation),
                &launcher.at(work.routing.routes),
                &experts.active,
                &u8::from(experts.scales_input),
                &min_up,
                &max_up,
                &layer.spec.gated.unwrap_or(0),
                &inner,
                &layer.spec.down.low,
                &stride(inner),
                &count,
                &launcher.digits(),
                &clipped_activation(layer.spec),
                &launcher.at(work.inputs.rows),
                &layer.index,
                &launcher.overflow(Overflow::Activation),
            ],
        )
    }

    fn sum_routes(&self) -> Result<(), DeviceError> {
        let launcher = self.launcher;
        let work = launcher.workspace;
        let row_values = 2 * launcher.size.width;
        let count = work.row_count * row_values;
        launcher.launch(
            "sum_routes",
            Grid::for_elements(count.max(1 + self.experts.count as usize)),
            &[
                &launcher.at(work.routing.accumulators),
                &self.experts.active,
                &row_values,
                &count,
                &launcher.branch_sums(),
                &self.experts.count,
                &launcher.at(work.routing.counts),
            ],
        )
    }
}
