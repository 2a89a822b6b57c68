//! Launches the kernels of a delta slice.

use super::runs::RunLayout;
use super::weights::DeltaLayout;
use crate::DeviceError;
use crate::generation::gpu::{Address, Grid, KernelArg};
use crate::generation::kernels::{CHUNK_MEMORY_BYTES, ELEMENTS_PER_THREAD};
use crate::generation::output_gate::Mix;
use crate::generation::pass::{Launcher, Layer};
use obelysk_model::infer::int16::accelerator::Overflow;
use obelysk_protocol::circuit::descriptor::DeltaRule;

impl Launcher<'_> {
    /// Runs a delta slice, up to the accumulators of both limbs of its output projection.
    pub(in crate::generation) fn delta_rule(
        &self,
        layer: &Layer<'_>,
        layout: &DeltaLayout,
        norm: Address,
    ) -> Result<(), DeviceError> {
        let work = self.workspace;
        let size = layout.size;
        self.project_gate(layer, &layout.gate, norm)?;
        self.multiply(layer.weights, layout.projection, norm, work.row_count)?;
        if let Some((rule, runs)) = (layer.spec.features.delta_rule.as_ref()).zip(work.inputs.runs)
        {
            self.run_heads(layer, layout, rule, runs)?;
        }
        self.launch(
            "normalise_outputs",
            head_grid(work.row_count * size.value_heads(), size.dim),
            &[
                &layer.weights.at(layout.heads),
                &size.value_heads(),
                &size.dim,
                &self.table_buffer.at(self.tables.reciprocals),
                &self.at(work.mix),
            ],
        )?;
        let mix = Mix {
            low: Address::NULL,
            width: size.value_width(),
            sources: layer.weights.at(layout.sources),
            inputs: size.value_width(),
            shift: 0,
        };
        self.split_mix(layer, &mix, Some(&layout.gate))?;
        self.project(layer, &layout.o)
    }

    /// Turns the accumulators into the heads' outputs, which it leaves in the workspace's mix.
    fn run_heads(
        &self,
        layer: &Layer<'_>,
        layout: &DeltaLayout,
        rule: &DeltaRule,
        runs: RunLayout,
    ) -> Result<(), DeviceError> {
        let work = self.workspace;
        let size = layout.size;
        let records = &self.records.layers[&layer.index];
        let shared_args: [&dyn KernelArg; 11] = [
            &self.at(work.inputs.rows),
            &self.at(runs.runs),
            &size.groups,
            &size.ratio,
            &size.dim,
            &(records.state.start as u64),
            &(records.row.start as u64),
            &self.at(work.accumulators),
            &layer.weights.at(layout.functions),
            &layer.index,
            &self.overflow(Overflow::Recurrence),
        ];
        let launch = |kernel, grid, args: &[&dyn KernelArg]| {
            self.launch(kernel, grid, &[&shared_args, args].concat())
        };
        launch(
            "convolve_heads",
            head_grid(work.row_count * size.all_heads(), size.dim),
            &[
                &self.at(runs.row_runs),
                &layer.weights.at(layout.convolutions),
                &layer.weights.at(layout.taps),
                &self.table_buffer.at(self.tables.reciprocals),
                &self.at(work.queries),
                &self.at(work.mix),
            ],
        )?;
        launch(
            "run_delta_rule",
            Grid {
                blocks: work.inputs.shape.sequences * size.value_heads(),
                threads: size.dim.max(DeltaRule::CHUNK),
                shared_bytes: CHUNK_MEMORY_BYTES,
            },
            &[
                &self.at(runs.sequence_runs),
                &layer.weights.at(layout.heads),
                &rule.gates.shift,
                &self.at(work.queries),
                &self.at(work.mix),
            ],
        )
    }
}

/// Returns a grid of blocks that each normalise a head, with a thread for each of its channels.
fn head_grid(heads: usize, dim: usize) -> Grid {
    Grid::for_reductions(heads, ELEMENTS_PER_THREAD * dim)
}
