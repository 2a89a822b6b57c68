//! Downloads the outputs of a forward pass, and combines those of several GPUs. Every GPU has the
//! same hidden states, but its own overflows, its own best tokens and its own part of the logits.

use super::gpu::Buffer;
use super::inputs::{InputLayout, PartialPass};
use super::overflow::KINDS;
use super::state;
use super::workspace::Workspace;
use crate::DeviceError;
use obelysk_protocol::circuit::descriptor::Int16Model;

/// What a pass returns from one GPU.
#[derive(Default)]
pub(super) struct Outputs {
    /// The overflows, the best tokens and any saved rows.
    words: Vec<i32>,
    /// The logits of the GPU's tokens, for one request that wants them after the other.
    logits: Vec<i32>,
}

/// Waits for a pass on one GPU, and returns its outputs with the first `logit_count` logits.
pub(super) fn download(
    work: &Workspace<'_>,
    buffer: &Buffer,
    logit_count: usize,
) -> Result<Outputs, DeviceError> {
    let inputs = work.inputs;
    let end = if work.saves_rows {
        work.stream_after(inputs.shape.segments.end - 1).end
    } else {
        inputs.best_tokens + inputs.shape.requests * size_of::<u64>()
    };
    let words = buffer.download(inputs.overflows, word(inputs, end))?;
    let logits = match logit_count {
        0 => Vec::new(),
        count => buffer.download(work.accumulators, count)?,
    };
    Ok(Outputs { words, logits })
}

/// Returns the index of an array's first word in the outputs.
const fn word(inputs: &InputLayout<'_>, offset: usize) -> usize {
    (offset - inputs.overflows) / size_of::<i32>()
}

/// Returns the report of each kind of overflow that names the earliest layer.
pub(super) fn overflows(outputs: &[Outputs]) -> [i32; KINDS.len()] {
    std::array::from_fn(|kind| {
        let reports = outputs.iter().map(|gpu| gpu.words[kind].cast_unsigned());
        reports.max().unwrap_or(0).cast_signed()
    })
}

/// Returns each request's best token among those of all GPUs, in the order of `choose_tokens`.
/// The whole rows of logits that requests want follow them.
pub(super) fn tokens_and_logits(
    inputs: &InputLayout<'_>,
    pass: &PartialPass<'_>,
    outputs: &[Outputs],
) -> Vec<i32> {
    let mut values = vec![0; pass.requests.len()];
    for (row, request) in pass.head_order().into_iter().enumerate() {
        let low = word(inputs, inputs.best_tokens) + 2 * row;
        let candidates = outputs
            .iter()
            .map(|gpu| [gpu.words[low + 1], gpu.words[low]]);
        let best = candidates.min_by_key(|words| words.map(i32::cast_unsigned));
        values[request] = best.map_or(-1, |[_, token]| token);
    }
    values.reserve_exact(outputs.iter().map(|gpu| gpu.logits.len()).sum());
    let rows = pass.logit_rows();
    for row in 0..rows {
        // The GPUs have consecutive parts of the vocabulary.
        for gpu in outputs {
            let tokens = gpu.logits.len() / rows;
            values.extend_from_slice(&gpu.logits[row * tokens..][..tokens]);
        }
    }
    values
}

/// Returns the hidden state after each segment if the pass saves rows, and otherwise nothing.
pub(super) fn states(model: &Int16Model, work: &Workspace<'_>, outputs: &Outputs) -> Vec<i32> {
    let inputs = work.inputs;
    let words = &outputs.words;
    let mut states = Vec::with_capacity(words.len());
    for segment in inputs.shape.segments.clone().filter(|_| work.saves_rows) {
        let bytes = work.stream_after(segment);
        let stream = &words[word(inputs, bytes.start)..word(inputs, bytes.end)];
        // The layer that follows a segment has the segment's number as its index.
        if model.shares_norm(segment) {
            let norm = bytemuck::cast_slice(&words[word(inputs, work.shared_norms[&segment])..]);
            state::join(stream, norm, model.width as usize, &mut states);
        } else {
            states.extend_from_slice(stream);
        }
    }
    states
}
