//! Lays out the inputs and activations of one forward pass in a single buffer. The inputs come
//! first, so that they are one upload.

use super::gpu::Buffer;
use super::layout::{Dimensions, Offsets, Upload, stride};
use bytemuck::{Pod, Zeroable};
use obelysk_model::infer::int16::accelerator::{CacheId, Row, TokenRequest};
use obelysk_model::infer::int16::decode::rotations;
use obelysk_protocol::circuit::descriptor::Int16Model;
use std::collections::BTreeMap;
use std::ops::Range;

/// The part of a pass that runs on one GPU.
pub(super) struct PartialPass<'a> {
    pub segments: Range<usize>,
    pub rows: &'a [Row],
    /// Token ids if the segments begin with the embedding, and otherwise the residual stream.
    pub input: &'a [i32],
    /// The tokens to choose, if the segments end with the head.
    pub requests: &'a [TokenRequest],
    /// Whether the stream after every segment is returned, instead of only the last.
    pub saves_rows: bool,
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
    /// `None` if the model does not use RoPE.
    pub rotations: Option<usize>,
    pub requested_rows: usize,
    pub noise: usize,
    /// For each request, a 64-bit value whose low word becomes the token.
    pub best_tokens: usize,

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
        let input = upload.add(pass.input);
        let rows = upload.add(&rows);
        let pages = upload.add(&page_table);
        let rotations = model
            .rotates()
            .then(|| upload.add(&short_rotations(model, pass.rows)));
        let requested_rows = upload.add(&requested_rows);
        let noise = upload.add(&noise);
        let best_tokens = upload.add(&vec![u64::MAX; request_count]);

        let mut offsets = Offsets {
            bytes: upload.bytes.len(),
        };
        let stream_count = if pass.saves_rows {
            pass.segments.len()
        } else {
            1
        };
        // The projections into the stream have two columns for each row.
        let columns = request_count.max(2 * row_count);
        let widest_input = size.width.max(size.query_width()).max(size.ffn);
        let widest_output = (size.all_heads() * size.head_dim).max(2 * size.width.max(size.ffn));
        let query_values = row_count * size.query_heads * size.padded_dim;
        let contexts = pass.rows.iter().map(|row| row.position as usize + 1);
        Self {
            streams: offsets.add::<i32>(stream_count * row_count * size.width),
            digits: offsets.add::<i16>(columns * stride(widest_input)),
            accumulators: offsets
                .add::<i32>((row_count * widest_output).max(request_count * size.vocab)),
            queries: offsets.add::<i16>(query_values),
            scores: offsets.add::<i32>(all_positions * size.query_heads),
            mix: offsets.add::<i32>(query_values),
            bytes: offsets.bytes,
            upload,
            row_count,
            request_count,
            longest_context: contexts.max().unwrap_or(0),
            input,
            rows,
            pages,
            rotations,
            requested_rows,
            noise,
            best_tokens,
        }
    }
}

/// Returns the rows' rotary cosines and sines, which have 14 fractional bits and so fit 16 bits.
fn short_rotations(model: &Int16Model, rows: &[Row]) -> Vec<[i16; 2]> {
    let positions: Vec<u32> = rows.iter().map(|row| row.rotary_position).collect();
    rotations(model, &positions)
        .into_iter()
        .map(|rotation| rotation.map(|value| value as i16))
        .collect()
}
