//! Cuts a pass's queries into tiles, and launches the kernels of `kernels/generation/attention.cu`.

use super::gpu::{Address, Grid, KernelArg};
use super::kernels::{
    BLOCK_THREADS, DECODE_QUERIES, FEW_QUADS, HELD_QUADS, MAX_PAGE_SHARE, PAGE_POSITIONS,
    PREFILL_QUERIES, TILE_LINES, tile_shared_bytes,
};
use super::layer_weights::AttentionLayout;
use super::pass::{Launcher, Layer};
use crate::DeviceError;
use bytemuck::{Pod, Zeroable};
use obelysk_model::infer::int16::accelerator::Row;

/// A size of tile, with the kernels for it.
#[derive(Clone, Copy)]
pub(crate) struct TileKind {
    /// Most queries of a tile.
    pub queries: usize,
    /// The blocks that fit the registers of a multiprocessor.
    pub resident_blocks: usize,
    /// The steps that a block loads at a time.
    depth: usize,
    /// The blocks for each multiprocessor below which a tile's pages are divided. A division costs
    /// an atomic addition for each sum.
    wanted_blocks: usize,
    logits_kernel: &'static str,
    mix_kernel: &'static str,
}

impl TileKind {
    /// The kinds for decoding and for prefill.
    pub(crate) const ALL: [Self; 2] = [
        Self {
            queries: DECODE_QUERIES,
            resident_blocks: 2,
            depth: 2,
            wanted_blocks: 8,
            logits_kernel: "decode_logits",
            mix_kernel: "decode_mix",
        },
        Self {
            queries: PREFILL_QUERIES,
            resident_blocks: 1,
            depth: 1,
            wanted_blocks: 1,
            logits_kernel: "prefill_logits",
            mix_kernel: "prefill_mix",
        },
    ];

    /// Returns the index of the kind for a sequence with this many queries in a pass.
    pub(crate) const fn index_for(queries: usize) -> usize {
        (queries > DECODE_QUERIES) as usize
    }

    /// Returns the pages of a block, if `tasks` pairs of a tile and a KV head have `pages` each.
    pub(crate) fn page_share(self, tasks: usize, pages: usize, multiprocessors: usize) -> usize {
        let blocks = (self.wanted_blocks * multiprocessors / tasks.max(1))
            .max(pages.div_ceil(MAX_PAGE_SHARE));
        pages.div_ceil(blocks).next_multiple_of(2)
    }
}

/// `QueryTile` in `kernels/generation/attention.cu`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
pub(super) struct QueryTile {
    earlier_logits: u64,
    pub first_query: u32,
    count: u32,
    /// This is 0 until the page table is known.
    pub first_page: u32,
    position: u32,
}

/// Returns the logits that a query stores: one for each position up to the end of its page.
pub(super) const fn stored_logits(position: usize) -> usize {
    (position + 1).next_multiple_of(PAGE_POSITIONS)
}

/// Returns the tiles of each kind, for rows with `group` queries.
pub(super) fn query_tiles(rows: &[Row], group: usize) -> [Vec<QueryTile>; 2] {
    let mut tiles = [Vec::new(), Vec::new()];
    let mut first_query = 0;
    let mut earlier_logits = 0;
    let follows = |a: &Row, b: &Row| a.cache == b.cache && a.position + 1 == b.position;
    let continues_page = |_: &Row, b: &Row| !(b.position as usize).is_multiple_of(PAGE_POSITIONS);
    for run in rows.chunk_by(follows) {
        let kind = TileKind::index_for(run.len() * group);
        let capacity = TileKind::ALL[kind].queries;
        for page in run.chunk_by(continues_page) {
            for start in (0..page.len() * group).step_by(capacity) {
                let count = capacity.min(page.len() * group - start);
                let position = page[start / group].position;
                tiles[kind].push(QueryTile {
                    earlier_logits,
                    first_query,
                    count: count as u32,
                    first_page: 0,
                    position,
                });
                first_query += count as u32;
                earlier_logits += (count * stored_logits(position as usize)) as u64;
            }
        }
    }
    tiles
}

/// The sizes of a pass's tiles of one kind.
#[derive(Clone, Copy)]
pub(super) struct TileShape {
    pub count: usize,
    /// The most queries of a tile.
    pub queries: usize,
    /// No tile has more pages.
    pub pages: usize,
}

impl TileShape {
    /// Returns the shape of `tiles`, whose most pages `round_up` may increase.
    pub(crate) fn of(tiles: &[QueryTile], round_up: impl Fn(usize) -> usize) -> Self {
        let most = |size: fn(&QueryTile) -> u32| tiles.iter().map(size).max().unwrap_or(0) as usize;
        Self {
            count: tiles.len(),
            queries: most(|tile| tile.count),
            pages: round_up(most(|tile| tile.position) / PAGE_POSITIONS + 1),
        }
    }

    /// Returns a shape that no pass of `rows` rows and `pages` pages exceeds.
    pub(crate) const fn largest(kind: TileKind, rows: usize, group: usize, pages: usize) -> Self {
        Self {
            count: rows * group.div_ceil(kind.queries),
            queries: kind.queries,
            pages,
        }
    }
}

/// Returns the most pages, of a cache with `pages`, that a tile reads. A window of 0 is unlimited.
pub(crate) fn visible_pages(window: u32, pages: usize) -> usize {
    match window as usize {
        0 => pages,
        window => pages.min((window - 1).div_ceil(PAGE_POSITIONS) + 1),
    }
}

/// Returns the grid of `attention_weights`, for `blocks` rows of up to `pages` pages.
pub(crate) fn softmax_grid(blocks: usize, pages: usize, multiprocessors: usize) -> Grid {
    // Short threads finish sooner, but each warp repeats the search for the normaliser.
    let thread_quads = if blocks <= multiprocessors {
        FEW_QUADS
    } else {
        HELD_QUADS
    };
    Grid::for_reductions(blocks, (pages * PAGE_POSITIONS).div_ceil(thread_quads))
}

impl Launcher<'_> {
    pub(crate) fn store_heads(&self, layer: &Layer<'_>, bias: Address) -> Result<(), DeviceError> {
        let frequencies = layer.spec.frequencies(self.model);
        let rotations = self.workspace.inputs.rotations.get(frequencies).copied();
        let work = self.workspace;
        let count = work.row_count * self.size.all_heads() * self.size.padded_dim;
        self.launch(
            "store_heads",
            Grid::for_elements(count),
            &[
                &self.at(work.accumulators),
                &bias,
                &self.table_buffer.at(self.tables.head_sources),
                &self.buffer.at_or_null(rotations),
                &self.at(work.inputs.rows),
                &self.at(work.inputs.pages),
                &self.size.kv_heads,
                &self.size.group,
                &self.size.padded_dim,
                &layer.cache_layer,
                &self.size.head_dim,
                &count,
                &self.at(work.queries),
                &self.at(work.mix),
                &self.low_mix(layer),
            ],
        )
    }

    /// Returns the array for the low bits of the weighted sums, or null if the layer has none.
    pub(crate) fn low_mix(&self, layer: &Layer<'_>) -> Address {
        let is_fine = layer.spec.features.fine_attention;
        (self.buffer).at_or_null(is_fine.then_some(self.workspace.low_mix))
    }

    /// Computes the attention output of all rows from their queries and caches.
    pub(crate) fn attend(
        &self,
        layer: &Layer<'_>,
        layout: &AttentionLayout,
    ) -> Result<(), DeviceError> {
        let inputs = self.workspace.inputs;
        let kinds = TileKind::ALL.into_iter().zip(inputs.shape.tiles);
        for ((kind, shape), tiles) in kinds.zip(inputs.tiles) {
            self.attend_tiles(layer, layout, kind, shape, self.at(tiles))?;
        }
        Ok(())
    }

    fn attend_tiles(
        &self,
        layer: &Layer<'_>,
        layout: &AttentionLayout,
        kind: TileKind,
        shape: TileShape,
        tiles: Address,
    ) -> Result<(), DeviceError> {
        let Layer { spec, weights, .. } = layer;
        let work = self.workspace;
        let size = self.size;
        let multiprocessors = self.gpu.multiprocessors();
        let pages = visible_pages(spec.window, shape.pages);
        let tasks = shape.count * size.kv_heads;
        let share = kind.page_share(tasks, pages, multiprocessors);
        let page_args: [&dyn KernelArg; 8] = [
            &tiles,
            &shape.count,
            &self.at(work.inputs.pages),
            &size.kv_heads,
            &size.padded_dim,
            &layer.cache_layer,
            &spec.window,
            &share,
        ];
        let for_pages = |kernel, blocks_per_share: usize, args: &[&dyn KernelArg]| {
            let grid = Grid {
                blocks: tasks * pages.div_ceil(share) * blocks_per_share,
                threads: BLOCK_THREADS,
                shared_bytes: tile_shared_bytes(kind.queries, kind.depth),
            };
            self.launch(kernel, grid, &[&page_args, args].concat())
        };
        let scores = self.at(work.scores);
        let cap = weights.at_or_null(layout.cap.map(|cap| cap.offset));
        for_pages(
            kind.logits_kernel,
            1,
            &[&self.at(work.queries), &cap, &spec.score_shift, &scores],
        )?;
        let exponentials = if spec.features.fine_attention {
            self.tables.fine_exponentials
        } else {
            self.tables.exponentials
        };
        self.launch(
            "attention_weights",
            softmax_grid(tasks * shape.queries, pages, multiprocessors),
            &[
                &tiles,
                &shape.queries,
                &size.kv_heads,
                &size.group,
                &spec.window,
                &weights.at_or_null(layout.sinks),
                &self.table_buffer.at(exponentials),
                &u8::from(spec.features.fine_attention),
                &scores,
            ],
        )?;
        for_pages(
            kind.mix_kernel,
            size.padded_dim.div_ceil(TILE_LINES),
            &[&scores, &self.at(work.mix), &self.low_mix(layer)],
        )
    }
}
