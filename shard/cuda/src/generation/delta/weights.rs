//! Lays out and uploads one GPU's groups of a delta slice.
//!
//! The stacked projection has its outputs in the order that the kernels want, since any order of rows
//! costs the same. The inputs of `delta.o` stay in proof order, so that proving gathers whole vectors.

use super::records::DeltaSize;
use crate::DeviceError;
use crate::generation::layer_weights::{BranchLayout, LayerWeights};
use crate::generation::layout::Offsets;
use crate::generation::output_gate::GateLayout;
use crate::generation::resident::{Indices, Uploader};
use crate::generation::weights::Planes;
use bytemuck::{Pod, Zeroable};
use obelysk_model::Matrix;
use obelysk_protocol::circuit::descriptor::{DeltaRule, FeatureMatrix, Int16Layer, Int16Model};
use obelysk_protocol::circuit::int16::delta::{GateTables, SiluTable, decays, rates};

/// Rows of each function of a 16-bit number.
const FUNCTION_ROWS: usize = 1 << 16;
/// The kernels' names for the functions that follow the three SiLUs, in the order of [`functions`].
const FUNCTION_NAMES: [&str; 5] = ["SLOWNESSES", "SIGMOIDS", "STRENGTHS", "RATES", "DECAYS"];
/// A SiLU for the queries, one for the keys and one for the values.
const SILUS: usize = 3;

/// Returns the constants by which kernels find the functions in their one array.
pub(in crate::generation) fn function_offsets() -> impl Iterator<Item = (&'static str, usize)> {
    let offsets = (SILUS * FUNCTION_ROWS..).step_by(FUNCTION_ROWS);
    (FUNCTION_NAMES.into_iter().zip(offsets)).chain([("FUNCTION_ROWS", FUNCTION_ROWS)])
}

/// Returns the tables of a rule's functions. All but the last have [`FUNCTION_ROWS`].
fn functions(rule: &DeltaRule) -> impl Iterator<Item = &'static [i32]> {
    let silus = (rule.convolutions).map(|scale| SiluTable::of(scale.fraction).values());
    let gates = GateTables::of(rule.gates.fraction);
    let others = [
        &gates.slowness,
        &gates.sigmoid,
        &gates.strength,
        rates(),
        decays(),
    ];
    silus.into_iter().chain(others.map(|table| &table[..]))
}

/// `Convolution` in `kernels/generation/delta.cu`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct KernelConvolution {
    eps: u64,
    shift: u32,
    silu: u32,
}

/// `DeltaHead` in `kernels/generation/delta.cu`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct KernelHead {
    eps: u64,
    bias: i32,
    offset: u32,
    gain: u32,
    padding: u32,
}

/// The arrays of a delta slice.
pub(in crate::generation) struct DeltaLayout {
    pub size: DeltaSize,
    /// The slice's outputs of `delta.qkv`, followed by those of `delta.gates`.
    pub projection: Planes,
    pub taps: usize,
    pub convolutions: usize,
    pub heads: usize,
    pub functions: usize,
    /// For each input of `delta.o`, its index among a row's outputs of the heads.
    pub sources: usize,
    pub gate: GateLayout,
    pub o: BranchLayout,
}

impl DeltaLayout {
    pub(crate) fn new(
        offsets: &mut Offsets,
        model: &Int16Model,
        spec: &Int16Layer,
        size: DeltaSize,
        o: BranchLayout,
    ) -> Self {
        let function_rows = (SILUS + FUNCTION_NAMES.len() - 1) * FUNCTION_ROWS + decays().len();
        Self {
            size,
            projection: Planes::repeated(offsets, model.width as usize, size.outputs(), 1),
            taps: offsets.add::<[i32; DeltaRule::TAPS]>(size.all_heads() * size.dim),
            convolutions: offsets.add::<KernelConvolution>(SILUS),
            heads: offsets.add::<KernelHead>(size.value_heads()),
            functions: offsets.add::<i32>(function_rows),
            sources: offsets.add::<u32>(size.value_width()),
            gate: GateLayout::new(offsets, model, spec, size.value_width()),
            o,
        }
    }
}

/// Finds one GPU's heads in the matrices of a rule.
struct GroupOrder<'a> {
    rule: &'a DeltaRule,
    size: DeltaSize,
}

impl GroupOrder<'_> {
    fn key_heads(&self) -> impl Iterator<Item = usize> {
        self.size.first_group..self.size.first_group + self.size.groups
    }

    /// Returns the value heads that read a key head.
    fn readers(&self, key_head: usize) -> impl Iterator<Item = usize> {
        (key_head..self.rule.heads.len()).step_by(self.rule.key_heads as usize)
    }

    fn value_heads(&self) -> impl Iterator<Item = usize> {
        self.key_heads().flat_map(|head| self.readers(head))
    }

    /// Returns a head's channels among blocks that begin at channel `first`.
    fn channels(&self, first: usize, head: usize) -> impl Iterator<Item = usize> {
        (0..self.size.dim).map(move |channel| first + self.rule.channel(head, channel))
    }

    /// Returns the outputs of `delta.qkv`, group by group.
    fn projected(&self) -> Vec<usize> {
        let block_log = self.rule.projected_blocks().log;
        let [queries, keys, values] =
            (self.rule.projected_ranges()).map(|it| it.start << block_log);
        let mut outputs = Vec::new();
        for key_head in self.key_heads() {
            outputs.extend(self.channels(queries, key_head));
            outputs.extend(self.channels(keys, key_head));
            for head in self.readers(key_head) {
                outputs.extend(self.channels(values, head));
            }
        }
        outputs
    }

    /// Returns the outputs of `delta.gates`: each head's decay, and then its strength.
    fn gates(&self, model: &Int16Model) -> Vec<usize> {
        let blocks = self.rule.gate_blocks(model);
        let set_heads = 1 << self.rule.set_log();
        let of_head = |head: usize| {
            let decay = ((head / set_heads) << blocks.log) + head % set_heads;
            [decay, decay + ((blocks.count / 2) << blocks.log)]
        };
        self.value_heads().flat_map(of_head).collect()
    }

    /// Returns the taps of these outputs of `delta.qkv`.
    fn taps(&self, matrix: &Matrix, outputs: &[usize]) -> Vec<i32> {
        let block_channels = 1 << self.rule.projected_blocks().log;
        let of_output = |&output: &usize| {
            // A channel's row has two inputs for each tap of each block, of which the second is 0.
            let row = output % block_channels * matrix.inputs;
            let first = row + output / block_channels * 2 * DeltaRule::TAPS;
            let places = (first..).step_by(2).take(DeltaRule::TAPS);
            places.map(|at| i32::from(matrix.data[at]) + 256 * i32::from(matrix.high[at]))
        };
        outputs.iter().flat_map(of_output).collect()
    }
}

impl LayerWeights<'_> {
    /// Uploads the slice of a delta rule, whose sizes must have been checked.
    pub(in crate::generation) fn delta_rule(
        &self,
        to: &mut Uploader<'_>,
        layout: &DeltaLayout,
        rule: &DeltaRule,
    ) -> Result<(), DeviceError> {
        let size = layout.size;
        let order = GroupOrder { rule, size };
        let projected = order.projected();
        let gates = order.gates(self.model);
        to.stack(
            layout.projection,
            &[
                (FeatureMatrix::DeltaQkv.name(), &Indices::new(&projected)),
                (FeatureMatrix::DeltaGates.name(), &Indices::new(&gates)),
            ],
            &(0..self.size.width).into(),
        )?;
        if let Some(matrix) = to.matrix(FeatureMatrix::DeltaTaps.name()) {
            to.values(layout.taps, &order.taps(matrix, &projected))?;
        }
        upload_constants(to, layout, &order)?;

        let outputs = (order.value_heads()).flat_map(|head| order.channels(0, head));
        let mut by_input: Vec<(usize, i32)> = outputs.zip(0..).collect();
        by_input.sort_unstable();
        let (inputs, sources): (Vec<usize>, Vec<i32>) = by_input.into_iter().unzip();
        let inputs = Indices::new(&inputs);
        to.values(layout.sources, &sources)?;
        self.output_gate(to, &layout.gate, &inputs)?;
        self.branch(
            to,
            &layout.o,
            FeatureMatrix::OGain,
            [&self.spec.o.bias, &[]],
        )?;
        let name = FeatureMatrix::DeltaOutput.name();
        to.rows(layout.o.projection.planes, name, inputs)
    }
}

/// Uploads the scales and the functions of a rule.
fn upload_constants(
    to: &Uploader<'_>,
    layout: &DeltaLayout,
    order: &GroupOrder<'_>,
) -> Result<(), DeviceError> {
    let rule = order.rule;
    let convolutions: [_; SILUS] = std::array::from_fn(|part| KernelConvolution {
        eps: rule.eps.get(part).copied().unwrap_or(0),
        shift: rule.convolutions[part].shift.into(),
        silu: (part * FUNCTION_ROWS) as u32,
    });
    to.buffer.upload(layout.convolutions, &convolutions)?;
    let heads = order.value_heads().map(|head| {
        let head = rule.heads[head];
        KernelHead {
            eps: head.eps,
            bias: head.bias,
            offset: head.offset,
            gain: head.gain,
            padding: 0,
        }
    });
    let heads: Vec<KernelHead> = heads.collect();
    if !heads.is_empty() {
        to.buffer.upload(layout.heads, &heads)?;
    }
    let offsets = (layout.functions..).step_by(FUNCTION_ROWS * size_of::<i32>());
    (offsets.zip(functions(rule))).try_for_each(|(offset, table)| to.values(offset, table))
}
