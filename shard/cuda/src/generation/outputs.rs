//! Downloads the outputs of a forward pass, and combines those of several GPUs. Every GPU has the
//! same hidden states, but its own overflows, its own best tokens and its own part of the logits.

use super::gpu::Buffer;
use super::inputs::{InputLayout, PartialPass};
use super::layout::stride;
use super::state;
use super::workspace::Workspace;
use crate::DeviceError;
use obelysk_model::infer::int16::accelerator::{Overflow, StateReceiver};
use obelysk_protocol::circuit::descriptor::Int16Model;

/// What a pass returns from one GPU.
#[derive(Default)]
pub(super) struct Outputs {
    /// The overflows and the best tokens.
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
    let end = inputs.best_tokens + inputs.shape.requests * size_of::<u64>();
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

/// Returns the report that names the earliest layer, for each kind of overflow and each row.
pub(super) fn overflows(inputs: &InputLayout<'_>, outputs: &[Outputs]) -> Vec<u32> {
    let earliest = |word: usize| {
        let reports = outputs.iter().map(|gpu| gpu.words[word].cast_unsigned());
        reports.max().unwrap_or(0)
    };
    (0..Overflow::ALL.len() * inputs.shape.rows)
        .map(earliest)
        .collect()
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

/// Gives `receiver` the saved states of a finished pass, straight from the pinned buffers.
pub(super) fn deliver_states(
    model: &Int16Model,
    work: &Workspace<'_>,
    buffer: &Buffer,
    receiver: &mut dyn StateReceiver,
) -> Result<(), DeviceError> {
    let width = model.width as usize;
    let state_words = work.row_count * width;
    // The layer that follows a segment has the segment's number as its index.
    let is_plain = |segment: usize| !model.shares_norm(segment);
    for segments in work.saved.chunk_by(|&a, &b| is_plain(a) && is_plain(b)) {
        let first = segments[0];
        let offset = work.stream_after(first).start;
        if !is_plain(first) {
            let stream = buffer.download(offset, state_words)?;
            let norm_bytes = work.row_count * stride(width) * size_of::<i16>();
            let norm = buffer.download(work.shared_norms[&first], norm_bytes)?;
            let mut joined = Vec::with_capacity(2 * state_words);
            state::join(&stream, &norm, width, &mut joined);
            receiver.append(first, &joined);
            continue;
        }
        let mut received = 0;
        buffer.read_words(offset, segments.len() * state_words, &mut |mut words| {
            while !words.is_empty() {
                let missing = state_words - received % state_words;
                let (piece, later) = words.split_at(missing.min(words.len()));
                receiver.append(segments[received / state_words], piece);
                received += piece.len();
                words = later;
            }
        })?;
    }
    Ok(())
}

/// Collects all states of a pass, one after the other.
pub(super) struct AllStates<'a> {
    pub model: &'a Int16Model,
    pub row_count: usize,
    pub values: Vec<i32>,
}

impl StateReceiver for AllStates<'_> {
    fn value_count(&self, segment: usize) -> usize {
        self.row_count * self.model.state_width(segment)
    }

    fn wants(&self, _segment: usize) -> bool {
        true
    }

    fn append(&mut self, _segment: usize, values: &[i32]) {
        self.values.extend_from_slice(values);
    }
}
