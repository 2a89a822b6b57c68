//! Turns the output of attention, or of the delta rule, into the input of the output projection,
//! through any output gate (`docs/specification/delta-rule.md`).

use super::gpu::{Address, Grid, KernelArg};
use super::layer_weights::LayerWeights;
use super::layout::{Offsets, stride};
use super::overflow::clipped_activation;
use super::pass::{Launcher, Layer};
use super::resident::{Indices, Uploader};
use super::weights::Planes;
use crate::DeviceError;
use obelysk_model::infer::int16::accelerator::Overflow;
use obelysk_protocol::circuit::descriptor::{FeatureMatrix, Int16Layer, Int16Model};

/// The arrays of an output gate.
pub(super) struct GateLayout {
    /// The projection, with an output for each of the slice's inputs of the output projection.
    planes: Planes,
    /// Offset of the activation table.
    activation: usize,
}

impl GateLayout {
    pub(crate) fn new(
        offsets: &mut Offsets,
        model: &Int16Model,
        spec: &Int16Layer,
        channels: usize,
    ) -> Self {
        Self {
            planes: Planes::repeated(offsets, model.width as usize, channels, 1),
            activation: offsets.add::<i32>(spec.activation.len()),
        }
    }
}

impl LayerWeights<'_> {
    /// Uploads the gate of these inputs of the output projection.
    pub(crate) fn output_gate(
        &self,
        to: &mut Uploader<'_>,
        layout: &GateLayout,
        channels: &Indices,
    ) -> Result<(), DeviceError> {
        to.values(layout.activation, &self.spec.activation)?;
        to.stack(
            layout.planes,
            &[(FeatureMatrix::OutputGate.name(), channels)],
            &(0..self.size.width).into(),
        )
    }
}

/// Describes the heads' outputs in the workspace's mix.
pub(super) struct Mix {
    /// The low bits of fine attention, or null.
    pub low: Address,
    /// Number of values in a row.
    pub width: usize,
    /// For each input of the output projection, its index in a row.
    pub sources: Address,
    pub inputs: usize,
    /// Bits that are rounded off.
    pub shift: u8,
}

impl Launcher<'_> {
    /// Projects the layer's norm for its gate. This comes first, because later steps reuse the
    /// norm's memory.
    pub(crate) fn project_gate(
        &self,
        layer: &Layer<'_>,
        gate: &GateLayout,
        norm: Address,
    ) -> Result<(), DeviceError> {
        let work = self.workspace;
        let out = self.at(work.gate_sums);
        self.multiply_into(layer.weights, gate.planes, norm, work.row_count, out)
    }

    /// Writes the input of the output projection. A gate must have been projected.
    pub(crate) fn split_mix(
        &self,
        layer: &Layer<'_>,
        mix: &Mix,
        gate: Option<&GateLayout>,
    ) -> Result<(), DeviceError> {
        let work = self.workspace;
        let stride = stride(mix.inputs);
        let count = work.row_count * stride;
        let grid = Grid::for_elements(count);
        let mix_args: [&dyn KernelArg; 10] = [
            &self.at(work.mix),
            &mix.low,
            &mix.width,
            &mix.sources,
            &mix.inputs,
            &mix.shift,
            &layer.spec.o.low,
            &stride,
            &count,
            &self.digits(),
        ];
        let Some(gate) = gate else {
            return self.launch("split_mix", grid, &mix_args);
        };
        let gate_args: [&dyn KernelArg; 7] = [
            &self.at(work.gate_sums),
            &layer.weights.at(gate.activation),
            &layer.spec.gated.unwrap_or(0),
            &clipped_activation(layer.spec),
            &self.at(work.inputs.rows),
            &layer.index,
            &self.overflow(Overflow::Activation),
        ];
        self.launch("gate_mix", grid, &[&mix_args[..], &gate_args].concat())
    }
}
