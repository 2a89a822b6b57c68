//! Lays out the inputs and activations of one forward pass in a single buffer. The inputs come
//! first, so that they are one upload, and the outputs follow, so that they are one download.

use super::gpu::Buffer;
use super::layout::{Dimensions, Offsets, Upload, layers_of, stride};
use super::{overflow, state};
use crate::DeviceError;
use bytemuck::{Pod, Zeroable};
use obelysk_model::infer::int16::accelerator::{CacheId, Row, TokenRequest};
use obelysk_model::infer::int16::decode::rotations_of;
use obelysk_protocol::circuit::descriptor::{Int16Layer, Int16Model, LayerParams};
use std::collections::BTreeMap;
use std::ops::Range;

/// The input of a pass on one GPU.
pub(super) enum Input<'a> {
    /// Token ids if the segments begin with the embedding, and otherwise the hidden state.
    Host(&'a [i32]),
    /// The hidden state on the previous GPU.
    Gpu(DeviceState<'a>),
}

/// The bytes of a hidden state in a GPU's workspace.
pub(super) struct DeviceState<'a> {
    buffer: &'a Buffer,
    stream: Range<usize>,
    shared_norm: Option<Range<usize>>,
}

impl DeviceState<'_> {
    /// Returns the residual stream, row by row.
    pub fn download_stream(&self) -> Result<Vec<i32>, DeviceError> {
        let values = self.stream.len() / size_of::<i32>();
        self.buffer.download(self.stream.start, values)
    }
}

/// The part of a pass that runs on one GPU.
pub(super) struct PartialPass<'a> {
    pub segments: Range<usize>,
    pub rows: &'a [Row],
    pub input: Input<'a>,
    /// The tokens to choose, if the segments end with the head.
    pub requests: &'a [TokenRequest],
    /// Whether the state after every segment is returned to the host.
    pub saves_rows: bool,
}

impl PartialPass<'_> {
    /// Returns the segments whose output is retained, if the pass does not end with the head.
    fn retained_segments(&self) -> Range<usize> {
        if self.saves_rows {
            self.segments.clone()
        } else {
            self.segments.end - 1..self.segments.end
        }
    }
}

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
    experts: usize,
    routes: usize,
    routed_accumulators: usize,
}

impl RowSizes {
    fn new(model: &Int16Model, layers: &[LayerParams<'_>]) -> Self {
        let size = Dimensions::of(model);
        // The projections into the stream have two columns for each row.
        let mut most = Self {
            digits: 2 * stride(size.width.max(size.query_width())),
            accumulators: (size.all_heads() * size.head_dim).max(2 * size.width),
            ..Self::default()
        };
        for latents in layers.iter().filter_map(|layer| layer.features.latents) {
            most.digits = most.digits.max(stride(latents.width()));
            most.accumulators = most.accumulators.max(latents.width());
        }
        for layer in layers.iter().filter(|layer| layer.has_feed_forward()) {
            let inner = layer.inner_width(model) as usize;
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

/// `Row` in `kernels/generation/common.cuh`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct KernelRow {
    earlier_positions: u64,
    first_page: u32,
    position: u32,
    rotary_position: u32,
    is_padding: u32,
}

/// The offsets of a pass's arrays, and the sizes that its launches need.
pub(super) struct Workspace {
    /// The contents of the start of the buffer.
    pub upload: Upload,
    /// The size of the buffer.
    pub bytes: usize,
    pub row_count: usize,
    pub request_count: usize,
    /// The largest number of positions in a row's cache, including its own.
    pub longest_context: usize,

    pub input: usize,
    pub rows: usize,
    /// The addresses of the pages of all the rows' caches.
    pub pages: usize,
    /// The rotations for each list of frequencies. There are none without RoPE.
    pub rotations: BTreeMap<Vec<u64>, usize>,
    pub requested_rows: usize,
    pub noise: usize,
    /// The [reports of overflows](overflow), with which the outputs begin.
    pub overflows: usize,
    /// For each request, a 64-bit value whose low word becomes the token.
    pub best_tokens: usize,

    /// For each slice whose norm other slices read too, the digits of that norm.
    pub shared_norms: BTreeMap<usize, usize>,
    /// The residual stream, or one after the other for each segment if rows are saved.
    pub streams: usize,
    /// The input of the next matrix product.
    pub digits: usize,
    /// The output of the last matrix product.
    pub accumulators: usize,
    pub queries: usize,
    pub scores: usize,
    /// The attention output, before rounding.
    pub mix: usize,
    pub routing: Routing,
}

impl Workspace {
    /// Lays out a pass. `caches` must have the pages of all its rows.
    pub fn new(
        model: &Int16Model,
        pass: &PartialPass<'_>,
        caches: &BTreeMap<CacheId, Vec<Buffer>>,
    ) -> Self {
        let size = Dimensions::of(model);
        let row_count = pass.rows.len();
        let request_count = pass.requests.len();
        let mut page_table: Vec<u64> = Vec::new();
        let mut first_pages = BTreeMap::new();
        let mut rows = Vec::with_capacity(row_count);
        let mut all_positions = 0;
        for row in pass.rows {
            let first_page = *first_pages.entry(row.cache).or_insert_with(|| {
                let first_page = page_table.len() as u32;
                let pages = caches.get(&row.cache).into_iter().flatten();
                page_table.extend(pages.map(|page| page.at(0).0));
                first_page
            });
            rows.push(KernelRow {
                earlier_positions: all_positions as u64,
                first_page,
                position: row.position,
                rotary_position: row.rotary_position,
                is_padding: row.is_padding.into(),
            });
            all_positions += row.position as usize + 1;
        }
        let requested_rows: Vec<u32> = pass.requests.iter().map(|request| request.row).collect();
        let noise: Vec<[u32; 6]> = pass
            .requests
            .iter()
            .map(|request| request.noise.map_or([0; 6], |noise| noise.parameters()))
            .collect();
        let mut upload = Upload::default();
        let layers = layers_of(model, &pass.segments);
        let specs: Vec<_> = model.layers[layers.clone()]
            .iter()
            .map(Int16Layer::unpack)
            .collect();
        let row_sizes = RowSizes::new(model, &specs);
        let (input, input_norm) = match pass.input {
            Input::Host(state) if model.shares_norm(layers.start) => {
                let (stream, norm) = state::split(state, size.width);
                (Some(upload.add(&stream)), Some(norm))
            }
            Input::Host(input) => (Some(upload.add(input)), None),
            Input::Gpu(_) => (None, None),
        };
        let rows = upload.add(&rows);
        let pages = upload.add(&page_table);
        let mut rotations = BTreeMap::new();
        for layer in &specs {
            let frequencies = layer.frequencies(model);
            if model.rotates() && layer.has_attention() && !rotations.contains_key(frequencies) {
                let offset = upload.add(&short_rotations(frequencies, pass.rows));
                rotations.insert(frequencies.to_vec(), offset);
            }
        }
        let counts = upload.add(&vec![0u32; 1 + row_sizes.experts]);
        let requested_rows = upload.add(&requested_rows);
        let noise = upload.add(&noise);
        let overflows = upload.add(&[0u32; overflow::KINDS.len()]);
        let best_tokens = upload.add(&vec![u64::MAX; request_count]);
        let input_norm = input_norm.map(|norm| upload.add(&norm));

        let mut offsets = Offsets {
            bytes: upload.bytes.len(),
        };
        let stream_count = pass.retained_segments().len();
        let shared_norms = place_shared_norms(model, pass, input_norm, &mut offsets);
        let digits = (row_count * row_sizes.digits).max(request_count * stride(size.width));
        let query_values = row_count * size.query_heads * size.padded_dim;
        let contexts = pass.rows.iter().map(|row| row.position as usize + 1);
        Self {
            streams: offsets.add::<i32>(stream_count * row_count * size.width),
            digits: offsets.add::<i16>(digits),
            accumulators: offsets
                .add::<i32>((row_count * row_sizes.accumulators).max(request_count * size.vocab)),
            queries: offsets.add::<i16>(query_values),
            scores: offsets.add::<i32>(all_positions * size.query_heads),
            mix: offsets.add::<i32>(query_values),
            routing: Routing {
                counts,
                routes: offsets.add::<[u32; 2]>(row_count * row_sizes.routes),
                queues: offsets.add::<u32>(row_count * row_sizes.experts),
                batches: offsets.add::<[u32; 2]>(row_count * row_sizes.routes),
                accumulators: offsets.add::<i32>(row_count * row_sizes.routed_accumulators),
            },
            input: input.unwrap_or_else(|| offsets.add::<i32>(row_count * size.width)),
            bytes: offsets.bytes,
            upload,
            row_count,
            request_count,
            longest_context: contexts.max().unwrap_or(0),
            rows,
            pages,
            rotations,
            requested_rows,
            noise,
            overflows,
            best_tokens,
            shared_norms,
        }
    }

    /// Writes the pass's inputs into `buffer`.
    pub fn write_inputs(&self, buffer: &Buffer, pass: &PartialPass<'_>) -> Result<(), DeviceError> {
        buffer.upload(0, &self.upload.bytes)?;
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
    pub fn last_state<'a>(
        &self,
        model: &Int16Model,
        buffer: &'a Buffer,
        pass: &PartialPass<'_>,
    ) -> DeviceState<'a> {
        let width = model.width as usize;
        let stream_bytes = self.row_count * width * size_of::<i32>();
        let end = self.streams + pass.retained_segments().len() * stream_bytes;
        let next_layer = pass.segments.end - 1;
        let shared_norm = model.shares_norm(next_layer).then(|| {
            let start = self.shared_norms[&next_layer];
            start..start + self.row_count * stride(width) * size_of::<i16>()
        });
        DeviceState {
            buffer,
            stream: end - stream_bytes..end,
            shared_norm,
        }
    }

    /// Waits for a pass that ends with the head, and returns its tokens.
    pub fn download_tokens(
        &self,
        model: &Int16Model,
        buffer: &Buffer,
    ) -> Result<Vec<i32>, DeviceError> {
        let first = self.output_word(self.best_tokens);
        let words = buffer.download(self.overflows, first + 2 * self.request_count)?;
        overflow::warn(model, &words);
        Ok(words.into_iter().skip(first).step_by(2).collect())
    }

    /// Waits for any other pass, and returns its hidden states if it saves rows.
    pub fn download_states(
        &self,
        model: &Int16Model,
        buffer: &Buffer,
        pass: &PartialPass<'_>,
    ) -> Result<Vec<i32>, DeviceError> {
        if !pass.saves_rows {
            overflow::warn(
                model,
                &buffer.download(self.overflows, overflow::KINDS.len())?,
            );
            return Ok(Vec::new());
        }
        let width = model.width as usize;
        let values = self.row_count * width;
        let segments = pass.retained_segments();
        let first = self.output_word(self.streams);
        let words = buffer.download(self.overflows, first + segments.len() * values)?;
        overflow::warn(model, &words);
        let mut states = Vec::with_capacity(words.len());
        // The layer that follows a segment has the segment's number as its index.
        for (next_layer, stream) in segments.zip(words[first..].chunks_exact(values)) {
            if model.shares_norm(next_layer) {
                let norm = &words[self.output_word(self.shared_norms[&next_layer])..];
                state::join(stream, bytemuck::cast_slice(norm), width, &mut states);
            } else {
                states.extend_from_slice(stream);
            }
        }
        Ok(states)
    }

    /// Returns the index of an array's first word in the downloaded outputs.
    const fn output_word(&self, offset: usize) -> usize {
        (offset - self.overflows) / size_of::<i32>()
    }
}

/// Returns [`Workspace::shared_norms`]. Unless rows are saved, each norm replaces the one before.
fn place_shared_norms(
    model: &Int16Model,
    pass: &PartialPass<'_>,
    input_norm: Option<usize>,
    offsets: &mut Offsets,
) -> BTreeMap<usize, usize> {
    let layers = layers_of(model, &pass.segments);
    let digits = pass.rows.len() * stride(model.width as usize);
    let mut norms = BTreeMap::new();
    if model.shares_norm(layers.start) {
        norms.insert(
            layers.start,
            input_norm.unwrap_or_else(|| offsets.add::<i16>(digits)),
        );
    }
    for layer in layers.filter(|layer| model.shares_norm(layer + 1)) {
        let offset = match norms.last_key_value() {
            Some((&last, &offset)) if last == layer || !pass.saves_rows => offset,
            _ => offsets.add::<i16>(digits),
        };
        norms.extend([(layer, offset), (layer + 1, offset)]);
    }
    norms
}

/// Returns the rows' rotary cosines and sines, which have 14 fractional bits and so fit 16 bits.
fn short_rotations(frequencies: &[u64], rows: &[Row]) -> Vec<[i16; 2]> {
    let positions: Vec<u32> = rows.iter().map(|row| row.rotary_position).collect();
    rotations_of(frequencies, &positions)
        .into_iter()
        .map(|rotation| rotation.map(|value| value as i16))
        .collect()
}
