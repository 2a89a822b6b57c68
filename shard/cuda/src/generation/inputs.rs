//! Lays out and encodes the inputs of a forward pass, which are one upload.
//!
//! Every offset and every launch of a pass depends only on its [`PassShape`]. All else that changes
//! from token to token is in the upload, so that a pass can be replayed as a graph.

use super::attention::{QueryTile, TileShape, query_tiles, stored_logits};
use super::delta::RunLayout;
use super::gpu::Buffer;
use super::layout::{Offsets, layers_of, stride};
use super::product::MAX_SHARES;
use super::rank::Caches;
use super::state;
use bytemuck::{Pod, Zeroable};
use obelysk_model::infer::int16::accelerator::{CacheId, Overflow, Row, TokenRequest};
use obelysk_model::infer::int16::decode::rotations_of;
use obelysk_protocol::circuit::descriptor::{Int16Layer, Int16Model};
use std::collections::BTreeMap;
use std::ops::Range;

/// Most rows of a pass that is replayed as a graph. The kernels of a larger pass run for longer
/// than their launches take, and its shape seldom repeats.
pub(crate) const MAX_GRAPH_ROWS: usize = 64;

/// The input of a pass through one part.
pub(super) enum Input<'a> {
    /// Token ids if the segments begin with the embedding, and otherwise the hidden state.
    Host(&'a [i32]),
    /// The hidden state on the previous GPU.
    Gpu(DeviceState<'a>),
}

/// The bytes of a hidden state in a GPU's workspace.
pub(super) struct DeviceState<'a> {
    pub buffer: &'a Buffer,
    pub stream: Range<usize>,
    pub shared_norm: Option<Range<usize>>,
}

/// The segments of a pass that one part runs.
pub(super) struct PartialPass<'a> {
    pub segments: Range<usize>,
    /// The number of rows of the input, which `rows` may omit if only the head runs.
    pub row_count: usize,
    pub rows: &'a [Row],
    pub input: Input<'a>,
    /// The tokens to choose, if the segments end with the head.
    pub requests: &'a [TokenRequest],
    /// The segments after which the state is returned to the host, in ascending order.
    pub saved: Vec<usize>,
}

impl PartialPass<'_> {
    pub(crate) fn shape(&self, model: &Int16Model) -> PassShape {
        // A growing context needs a new graph only when it doubles.
        let round_up = |pages: usize| {
            if self.row_count <= MAX_GRAPH_ROWS {
                pages.next_power_of_two()
            } else {
                pages
            }
        };
        let tiles = query_tiles(self.rows, model.order().group());
        let tiles = tiles.map(|tiles| TileShape::of(&tiles, round_up));
        PassShape {
            segments: self.segments.clone(),
            rows: self.row_count,
            sequences: self.caches().len(),
            requests: self.requests.len(),
            pages: tiles[0].pages.max(tiles[1].pages),
            tiles,
            has_host_input: matches!(self.input, Input::Host(_)),
            saved: self.saved.clone(),
        }
    }

    /// Returns the number of logits that all rows store for one query head.
    pub(crate) fn positions(&self) -> usize {
        let positions = self.rows.iter().map(|row| row.position as usize);
        positions.map(stored_logits).sum()
    }

    /// Returns the indices of the requests in the order of the head's rows. Those that want logits
    /// come first, so that their logits are one download.
    pub(crate) fn head_order(&self) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.requests.len()).collect();
        order.sort_by_key(|&index| !self.requests[index].wants_logits);
        order
    }

    /// Returns the number of requests that want logits.
    pub(crate) fn logit_rows(&self) -> usize {
        self.requests.iter().filter(|it| it.wants_logits).count()
    }

    /// Returns the rows' caches, in their order in the page table.
    fn caches(&self) -> Vec<CacheId> {
        let mut caches: Vec<CacheId> = self.rows.iter().map(|row| row.cache).collect();
        caches.sort_unstable();
        caches.dedup();
        caches
    }
}

/// The sizes of a pass.
pub(super) struct PassShape {
    pub segments: Range<usize>,
    pub rows: usize,
    pub sequences: usize,
    pub requests: usize,
    /// The entries of the page table for each sequence, which no context exceeds.
    pub pages: usize,
    /// The tiles of queries of each kind.
    pub tiles: [TileShape; 2],
    pub has_host_input: bool,
    pub saved: Vec<usize>,
}

impl PassShape {
    /// Returns what identifies the launches of this pass in a workspace, after this many evictions
    /// of weights, unless the pass is too large for a graph.
    pub(crate) fn graph_key(&self, workspace: &Buffer, evictions: u64) -> Option<Vec<u64>> {
        let mut key = vec![
            workspace.at(0).0,
            evictions,
            self.segments.start as u64,
            self.segments.end as u64,
            self.rows as u64,
            self.sequences as u64,
            self.requests as u64,
            self.has_host_input.into(),
        ];
        let tiles = self.tiles.map(|it| [it.count, it.queries, it.pages]);
        key.extend(tiles.as_flattened().iter().map(|&size| size as u64));
        key.extend(self.saved.iter().map(|&segment| segment as u64));
        (self.rows <= MAX_GRAPH_ROWS).then_some(key)
    }
}

/// `Row` in `kernels/generation/common.cuh`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct KernelRow {
    first_page: u32,
    position: u32,
    rotary_position: u32,
    is_padding: u32,
    end: u32,
}

/// The offsets of the arrays at the start of a workspace, which are the same on all GPUs.
pub(super) struct InputLayout<'a> {
    pub shape: PassShape,
    /// The layers among the segments.
    pub layers: Vec<&'a Int16Layer>,
    /// The size of the upload.
    pub bytes: usize,

    /// The token ids or the residual stream, if they come from the host.
    pub input: Option<usize>,
    pub rows: usize,
    /// The tiles of queries of each kind.
    pub tiles: [usize; 2],
    /// The addresses of the pages of all the rows' caches.
    pub pages: usize,
    /// The places of the rows' records, if any layer is a delta slice.
    pub runs: Option<RunLayout>,
    /// The rotations for each list of frequencies. There are none without RoPE.
    pub rotations: BTreeMap<Vec<u64>, usize>,
    /// `counts` in `kernels/generation/experts.cu`.
    pub expert_counts: usize,
    /// `arrivals` in `kernels/generation/multiply.cu`.
    pub arrivals: usize,
    /// This and the other arrays of requests are in the [head's order](PartialPass::head_order).
    pub requested_rows: usize,
    pub noise: usize,
    /// A flag for each request. It is not part of the shape, so one graph serves any mix of them.
    pub wants_logits: usize,
    /// The [reports of overflows](super::overflow), with which the outputs begin.
    pub overflows: usize,
    /// For each request, a 64-bit value whose low word becomes the token.
    pub best_tokens: usize,
    /// The digits of the norm that the first layer shares, if they come from the host.
    pub input_norm: Option<usize>,
}

impl<'a> InputLayout<'a> {
    pub(crate) fn new(model: &'a Int16Model, shape: PassShape) -> Self {
        let indices = layers_of(model, &shape.segments);
        let has_norm = shape.has_host_input && model.shares_norm(indices.start);
        let layers: Vec<_> = (model.layers[indices].iter()).collect();
        let width = model.width as usize;
        let input_width = if shape.segments.start == 0 { 1 } else { width };
        let experts = layers.iter().filter_map(|layer| layer.features.experts);
        let most_experts = experts.map(|experts| experts.count as usize).max();
        let has_records = layers.iter().any(|it| it.features.delta_rule.is_some());

        let mut offsets = Offsets::default();
        let mut rotations = BTreeMap::new();
        for layer in &layers {
            let frequencies = layer.frequencies(model);
            if model.rotates() && layer.has_attention() && !rotations.contains_key(frequencies) {
                let offset = offsets.add::<[i16; 2]>(shape.rows * frequencies.len());
                rotations.insert(frequencies.to_vec(), offset);
            }
        }
        Self {
            input: (shape.has_host_input).then(|| offsets.add::<i32>(shape.rows * input_width)),
            rows: offsets.add::<KernelRow>(shape.rows),
            tiles: shape.tiles.map(|it| offsets.add::<QueryTile>(it.count)),
            pages: offsets.add::<u64>(shape.sequences * shape.pages),
            runs: has_records.then(|| RunLayout::new(&mut offsets, &shape)),
            expert_counts: offsets.add::<u32>(1 + most_experts.unwrap_or(0)),
            arrivals: offsets.add::<u32>(MAX_SHARES),
            requested_rows: offsets.add::<u32>(shape.requests),
            noise: offsets.add::<[u32; 6]>(shape.requests),
            wants_logits: offsets.add::<u32>(shape.requests),
            overflows: offsets.add::<u32>(Overflow::ALL.len() * shape.rows),
            best_tokens: offsets.add::<u64>(shape.requests),
            input_norm: has_norm.then(|| offsets.add::<i16>(shape.rows * stride(width))),
            bytes: offsets.bytes,
            rotations,
            layers,
            shape,
        }
    }

    /// Returns the upload of a pass of this shape, without its page table.
    pub(crate) fn encode(&self, model: &Int16Model, pass: &PartialPass<'_>) -> Vec<u8> {
        let mut upload = vec![0; self.bytes];
        if let (Input::Host(input), Some(offset)) = (&pass.input, self.input) {
            if let Some(norm_offset) = self.input_norm {
                let (stream, norm) = state::split(input, model.width as usize);
                write(&mut upload, offset, &stream);
                write(&mut upload, norm_offset, &norm);
            } else {
                write(&mut upload, offset, input);
            }
        }
        self.encode_rows(model, pass, &mut upload);
        for (frequencies, &offset) in &self.rotations {
            write(
                &mut upload,
                offset,
                &short_rotations(frequencies, pass.rows),
            );
        }
        let order = pass.head_order();
        let requests = order.iter().map(|&index| &pass.requests[index]);
        let wants_logits: Vec<u32> = (requests.clone())
            .map(|request| request.wants_logits.into())
            .collect();
        let requested_rows: Vec<u32> = requests.clone().map(|request| request.row).collect();
        let noise: Vec<[u32; 6]> = requests
            .map(|request| request.noise.map_or([0; 6], |noise| noise.parameters()))
            .collect();
        write(&mut upload, self.requested_rows, &requested_rows);
        write(&mut upload, self.noise, &noise);
        write(&mut upload, self.wants_logits, &wants_logits);
        write(&mut upload, self.best_tokens, &vec![u64::MAX; noise.len()]);
        upload
    }

    /// Writes the rows, and the tiles of their queries.
    fn encode_rows(&self, model: &Int16Model, pass: &PartialPass<'_>, upload: &mut [u8]) {
        let caches = pass.caches();
        let sequence = |row: &Row| caches.partition_point(|&cache| cache < row.cache);
        let mut ends = vec![0; caches.len()];
        for row in pass.rows {
            let end = &mut ends[sequence(row)];
            *end = (row.position + 1).max(*end);
        }
        let kernel_row = |row: &Row| KernelRow {
            first_page: (sequence(row) * self.shape.pages) as u32,
            position: row.position,
            rotary_position: row.rotary_position,
            is_padding: row.is_padding.into(),
            end: ends[sequence(row)],
        };
        let rows: Vec<KernelRow> = pass.rows.iter().map(kernel_row).collect();
        write(upload, self.rows, &rows);
        let group = model.order().group();
        for (mut tiles, offset) in query_tiles(pass.rows, group).into_iter().zip(self.tiles) {
            for tile in &mut tiles {
                tile.first_page = rows[tile.first_query as usize / group].first_page;
            }
            write(upload, offset, &tiles);
        }
    }

    /// Returns a copy of an upload with the page table of one GPU, whose `caches` must have the
    /// pages of all rows.
    pub(crate) fn with_pages(
        &self,
        upload: &[u8],
        pass: &PartialPass<'_>,
        caches: &Caches,
    ) -> Vec<u8> {
        let mut upload = upload.to_vec();
        for (sequence, cache) in pass.caches().iter().enumerate() {
            let pages = caches[cache].iter().take(self.shape.pages);
            let addresses: Vec<u64> = pages.map(|page| page.at(0).0).collect();
            let offset = self.pages + sequence * self.shape.pages * size_of::<u64>();
            write(&mut upload, offset, &addresses);
        }
        upload
    }
}

pub(super) fn write<T: Pod>(upload: &mut [u8], offset: usize, values: &[T]) {
    upload[offset..][..size_of_val(values)].copy_from_slice(bytemuck::cast_slice(values));
}

/// Returns the rows' rotary cosines and sines, which have 14 fractional bits and so fit 16 bits.
fn short_rotations(frequencies: &[u64], rows: &[Row]) -> Vec<[i16; 2]> {
    let positions: Vec<u32> = rows.iter().map(|row| row.rotary_position).collect();
    rotations_of(frequencies, &positions)
        .into_iter()
        .map(|rotation| rotation.map(|value| value as i16))
        .collect()
}
