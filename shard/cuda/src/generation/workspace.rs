//! Lays out the activations of one forward pass on one GPU, in a single buffer. The
//! [inputs](InputLayout) come first, and the outputs follow.

use super::delta::{DeltaSize, Scratch};
use super::gpu::Buffer;
use super::inputs::{DeviceState, Input, InputLayout, PartialPass};
use super::kernels::{SQUARE_LIMBS, STEP_INPUTS, TILE_LINES};
use super::layout::{Dimensions, Offsets, layers_of, stride};
use super::product::{MAX_SHARES, part_sums};
use super::slice::Slice;
use crate::DeviceError;
use obelysk_protocol::circuit::descriptor::{Int16Layer, Int16Model};
use std::collections::BTreeMap;
use std::ops::Range;

/// A new buffer is larger than its pass by its size divided by this number, so that it is not
/// replaced whenever a context grows by a token.
const SLACK_DIVISOR: usize = 4;

/// The offsets of the arrays of `kernels/generation/experts.cu`, which are empty without experts.
pub(super) struct Routing {
    pub counts: usize,
    pub routes: usize,
    pub queues: usize,
    pub batches: usize,
    /// The output of the last product with the experts, by route.
    pub accumulators: usize,
}

/// The largest sizes that one row needs in any of a pass's layers.
#[derive(Default)]
struct RowSizes {
    digits: usize,
    accumulators: usize,
    /// The values of the queries, and those of the mix.
    head_values: usize,
    gate_sums: usize,
    experts: usize,
    routes: usize,
    routed_accumulators: usize,
}

impl RowSizes {
    fn new(model: &Int16Model, slice: Slice, layers: &[&Int16Layer]) -> Self {
        let size = Dimensions::of(model, slice);
        // The projections into the stream have two columns for each row.
        let mut most = Self {
            digits: 2 * stride(size.width.max(size.query_width())),
            accumulators: (size.all_heads() * size.head_dim).max(2 * size.width),
            head_values: size.query_heads * size.padded_dim,
            ..Self::default()
        };
        if layers.iter().any(|layer| layer.features.output_gate) {
            most.gate_sums = size.query_width();
        }
        for rule in layers.iter().flat_map(|layer| &layer.features.delta_rule) {
            let delta = DeltaSize::of(rule, slice);
            most.digits = most.digits.max(2 * stride(delta.value_width()));
            most.accumulators = most.accumulators.max(delta.outputs());
            most.head_values = most.head_values.max(delta.value_width());
            most.gate_sums = most.gate_sums.max(delta.value_width());
        }
        for latents in layers.iter().filter_map(|layer| layer.features.latents) {
            most.digits = most.digits.max(stride(latents.width()));
            most.accumulators = most.accumulators.max(latents.width());
        }
        let dense_blocks: Vec<_> = layers
            .iter()
            .filter_map(|layer| layer.dense_block())
            .collect();
        let blocks = layers.iter().copied().chain(&dense_blocks);
        for layer in blocks.filter(|layer| layer.has_feed_forward()) {
            let inner = slice.channels(layer.inner_width(model) as usize).len();
            let experts = layer.features.experts;
            let routes = experts.map_or(0, |experts| experts.active as usize);
            most.experts = most.experts.max(experts.map_or(0, |e| e.count as usize));
            most.routes = most.routes.max(routes);
            most.digits = most.digits.max(2 * routes.max(1) * stride(inner));
            most.accumulators = most.accumulators.max(2 * inner).max(most.experts);
            let routed = 2 * routes * inner.max(size.width);
            most.routed_accumulators = most.routed_accumulators.max(routed);
        }
        most
    }
}

/// The offsets of a pass's arrays on one GPU.
pub(super) struct Workspace<'a> {
    pub inputs: &'a InputLayout<'a>,
    /// The size of the buffer.
    pub bytes: usize,
    pub row_count: usize,
    /// The segments after which this GPU keeps the state for the host.
    pub saved: &'a [usize],

    /// The token ids or the residual stream with which the pass begins.
    pub input: usize,
    /// For each slice of a layer whose norm other slices read too, the digits of that norm.
    pub shared_norms: BTreeMap<usize, usize>,
    /// The residual stream. It moves on after each saved state, so those are one download.
    streams: usize,
    stream_bytes: usize,
    /// The input of the next matrix product.
    pub digits: usize,
    /// The output of the last matrix product. After the head, it begins with any wanted logits.
    pub accumulators: usize,
    /// The most blocks that may share a product, and the parts of tiles that they exchange.
    pub max_shares: usize,
    pub parts: usize,
    /// The output of `sum_head_squares`.
    pub head_squares: usize,
    pub queries: usize,
    /// The attention output, before rounding, or the values and then the outputs of the delta rule.
    pub mix: usize,
    /// The part of it that lies below its unit. It is empty without fine attention.
    pub low_mix: usize,
    /// The output of a dense block beside experts. It is empty without such a block.
    pub dense_sums: usize,
    /// The accumulators of an output gate.
    pub gate_sums: usize,
    pub scratch: Scratch,
    pub routing: Routing,
    /// This array comes last, because its size is not part of the pass's shape.
    pub scores: usize,
}

impl<'a> Workspace<'a> {
    /// Lays out a pass whose rows store `positions` logits for each query head.
    pub(crate) fn new(
        model: &Int16Model,
        slice: Slice,
        inputs: &'a InputLayout<'a>,
        positions: usize,
    ) -> Self {
        let size = Dimensions::of(model, slice);
        let shape = &inputs.shape;
        let rows = shape.rows;
        let row_sizes = RowSizes::new(model, slice, &inputs.layers);
        let saved = if slice.is_first() {
            &shape.saved[..]
        } else {
            &[]
        };
        let stream_count = saved_before(saved, shape.segments.end - 1) + 1;
        let digits = (rows * row_sizes.digits).max(shape.requests * stride(size.width));
        let accumulators = (rows * row_sizes.accumulators).max(shape.requests * size.tokens);
        let query_values = rows * row_sizes.head_values;
        let is_fine = inputs.layers.iter().any(|it| it.features.fine_attention);
        let has_dense_block = (inputs.layers.iter()).any(|it| it.features.dense_block.is_some());
        // A tiny model needs no more blocks than its largest projection into the stream has steps.
        let steps = size.width.div_ceil(TILE_LINES) * row_sizes.digits / (2 * STEP_INPUTS);
        let max_shares = steps.clamp(1, MAX_SHARES);
        let mut offsets = Offsets {
            bytes: inputs.bytes,
        };
        Self {
            shared_norms: place_shared_norms(model, inputs, !saved.is_empty(), &mut offsets),
            streams: offsets.add::<i32>(stream_count * rows * size.width),
            input: (inputs.input).unwrap_or_else(|| offsets.add::<i32>(rows * size.width)),
            digits: offsets.add::<i16>(digits),
            accumulators: offsets.add::<i32>(accumulators),
            max_shares,
            parts: offsets.add::<u32>(part_sums(max_shares, (2 * rows).max(shape.requests))),
            head_squares: offsets.add::<u32>(rows * 2 * SQUARE_LIMBS),
            queries: offsets.add::<i16>(query_values),
            mix: offsets.add::<i32>(query_values),
            low_mix: offsets.add::<i32>(if is_fine { query_values } else { 0 }),
            dense_sums: offsets.add::<i32>(usize::from(has_dense_block) * 2 * rows * size.width),
            gate_sums: offsets.add::<i32>(rows * row_sizes.gate_sums),
            scratch: Scratch::new(&mut offsets, slice, &inputs.layers, rows),
            routing: Routing {
                counts: inputs.expert_counts,
                routes: offsets.add::<[u32; 2]>(rows * row_sizes.routes),
                queues: offsets.add::<u32>(rows * row_sizes.experts),
                batches: offsets.add::<[u32; 2]>(rows * row_sizes.routes),
                accumulators: offsets.add::<i32>(rows * row_sizes.routed_accumulators),
            },
            scores: offsets.add::<i32>(positions * size.query_heads),
            bytes: offsets.bytes,
            stream_bytes: rows * size.width * size_of::<i32>(),
            row_count: rows,
            saved,
            inputs,
        }
    }

    /// Returns the size of a new buffer for this pass.
    pub(crate) const fn bytes_with_slack(&self) -> usize {
        self.bytes + self.bytes / SLACK_DIVISOR
    }

    /// Returns the bytes of the residual stream after one of the pass's segments.
    pub(crate) fn stream_after(&self, segment: usize) -> Range<usize> {
        let start = self.streams + saved_before(self.saved, segment) * self.stream_bytes;
        start..start + self.stream_bytes
    }

    /// Writes the pass's inputs into `buffer`: the `upload`, and any state of the previous GPU.
    pub(crate) fn write_inputs(
        &self,
        buffer: &Buffer,
        upload: &[u8],
        pass: &PartialPass<'_>,
    ) -> Result<(), DeviceError> {
        buffer.upload(0, upload)?;
        let Input::Gpu(state) = &pass.input else {
            return Ok(());
        };
        if let Some(norm) = state.shared_norm.clone() {
            buffer.copy_from(
                self.shared_norms[&(pass.segments.start - 1)],
                state.buffer,
                norm,
            )?;
        }
        buffer.copy_from(self.input, state.buffer, state.stream.clone())
    }

    /// Returns the location of the state after a pass that does not end with the head.
    pub(crate) fn last_state<'b>(&self, model: &Int16Model, buffer: &'b Buffer) -> DeviceState<'b> {
        let last = self.inputs.shape.segments.end - 1;
        // The layer that follows a segment has the segment's number as its index.
        let shared_norm = model.shares_norm(last).then(|| {
            let start = self.shared_norms[&last];
            start..start + self.row_count * stride(model.width as usize) * size_of::<i16>()
        });
        DeviceState {
            buffer,
            stream: self.stream_after(last),
            shared_norm,
        }
    }
}

/// Returns the number of states that are saved before a segment's.
fn saved_before(saved: &[usize], segment: usize) -> usize {
    saved.partition_point(|&earlier| earlier < segment)
}

/// Returns [`Workspace::shared_norms`]. Unless rows are saved, each norm replaces the one before.
fn place_shared_norms(
    model: &Int16Model,
    inputs: &InputLayout<'_>,
    saves_rows: bool,
    offsets: &mut Offsets,
) -> BTreeMap<usize, usize> {
    let layers = layers_of(model, &inputs.shape.segments);
    let digits = inputs.shape.rows * stride(model.width as usize);
    let mut norms = BTreeMap::new();
    if model.shares_norm(layers.start) {
        let offset = (inputs.input_norm).unwrap_or_else(|| offsets.add::<i16>(digits));
        norms.insert(layers.start, offset);
    }
    for layer in layers.filter(|layer| model.shares_norm(layer + 1)) {
        let offset = match norms.last_key_value() {
            Some((&last, &offset)) if last == layer || !saves_rows => offset,
            _ => offsets.add::<i16>(digits),
        };
        norms.extend([(layer, offset), (layer + 1, offset)]);
    }
    norms
}
