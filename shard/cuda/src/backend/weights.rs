//! Commits to weights: encodes their rows and builds the Merkle tree of the codewords.
//!
//! A registration streams the weights through the device in tiles of rows, so neither they nor
//! their codewords need to fit in its memory. A wrong root would give a model that nobody else can
//! prove, and no proof is at hand to show that, so a new tree is checked in two ways:
//!
//! - It is computed twice, with different tiles. This catches faults that do not repeat, wherever
//!   they strike.
//! - The CPU recomputes runs of adjacent leaves from the weights, and a run of nodes above them at
//!   every level. This catches faults that repeat and change many nodes, such as a kernel that is
//!   wrong in one lane or for one weight.
//!
//! A fault that changes the same few nodes both times is not caught. Stored codewords are compared
//! only at the recomputed leaves.

use super::CudaBackend;
use super::codewords::Rows;
use super::encode::{BASE, INT8};
use super::key_stream::Streams;
use super::launch::{Buffer, Column};
use super::tree::{DeviceSuite, LeafHasher, ROWS_PER_HASH_BLOCK, Tree};
use crate::device::{Arg, Device, DeviceError, attempt};
use bytemuck::cast_slice;
use obelysk_protocol::field::M31;
use obelysk_protocol::masks::Stream;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::merkle::flat_index;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::kernels::{CodeShape, CommitKernels as _};
use obelysk_shard::registration::EncodeTask;
use rayon::prelude::*;
use std::ops::Range;

/// Maximum size of a tile's codewords in bytes. Larger tiles would not save a noticeable number of
/// launches, and would take memory from the work item that a node runs meanwhile.
const MAX_TILE_BYTES: usize = 128 << 20;
/// A tile's codewords take at most the free memory divided by this number. The rest is for the
/// tile's rows and messages, the hash states and the tree.
const TILE_MEMORY_DIVISOR: usize = 4;
/// Number of runs of leaves that the CPU recomputes. Each costs it about one pass over all weights.
const CHECKED_RUNS: usize = 2;
/// Number of adjacent nodes in a checked run. It covers every thread of a block and every word of a
/// vector store, and costs little more than one leaf, because adjacent symbols share most of the
/// FFT.
const RUN_LEN: usize = 256;
/// Size of a symbol in bytes.
const SYMBOL_BYTES: usize = 4;

impl<D: Device> CudaBackend<D> {
    /// Computes all nodes of the Merkle tree of weights, level by level from the leaves, with the
    /// hash suite that has this id. If `leaves` is given, it receives the codewords leaf by leaf. A
    /// group uses its first GPU.
    ///
    /// If the task has an expected root, the tree is computed once and the caller must compare its
    /// root. Otherwise it is computed twice, and the CPU recomputes some leaves and nodes above
    /// them.
    ///
    /// # Errors
    /// [`DeviceError::Differs`] if one of these checks fails, or any error from the device.
    pub fn weight_tree(
        &self,
        suite_id: u8,
        task: &EncodeTask,
        mut leaves: Option<&mut [u8]>,
    ) -> Result<Vec<Digest>, DeviceError> {
        let suite = DeviceSuite::from_id(suite_id).ok_or_else(|| DeviceError::Kernel {
            kernel: "absorb_rows".to_owned(),
            reason: format!("there is no version for hash suite {suite_id}"),
        })?;
        let tile_bytes = (self.free_bytes() / TILE_MEMORY_DIVISOR).min(MAX_TILE_BYTES);
        let max_tile_rows = (tile_bytes / SYMBOL_BYTES) >> task.code.log_n();
        let compute = |max_tile_rows: usize, leaves: Option<&mut [u8]>| {
            let tile_rows = (max_tile_rows / ROWS_PER_HASH_BLOCK).max(1) * ROWS_PER_HASH_BLOCK;
            attempt(|| self.read_all_nodes(&self.stream_weights(suite, task, tile_rows, leaves)))
        };
        let nodes = compute(max_tile_rows, leaves.as_deref_mut())?;
        if task.expected_root.is_some() {
            return Ok(nodes);
        }
        // With other tiles, a faulty memory cell holds other symbols than in the first run.
        if sampled_runs_match(suite, task, &nodes, leaves.as_deref())
            && compute(max_tile_rows.min(row_count(task)) / 2, None)? == nodes
        {
            return Ok(nodes);
        }
        Err(DeviceError::Differs {
            name: self.device.facts().name,
            what: "the Merkle tree of a segment's weights",
        })
    }

    /// Uploads, encodes and hashes the weights `tile_rows` rows at a time.
    fn stream_weights(
        &self,
        suite: DeviceSuite,
        task: &EncodeTask,
        tile_rows: usize,
        mut leaves: Option<&mut [u8]>,
    ) -> Tree<D> {
        let log_n = task.code.log_n();
        let rows = row_count(task);
        let masks = task.rows.masks.as_ref();
        // Salts are hashed as further codewords after those of the rows.
        let codewords = rows + masks.map_or(0, |masks| masks.salt as usize);
        let words = self.buffer((SYMBOL_BYTES * tile_rows.min(codewords)) << log_n);
        let mut hasher = LeafHasher::new(suite, log_n, codewords);
        for first in (0..codewords).step_by(tile_rows) {
            let tile = first..codewords.min(first + tile_rows);
            let encoded = first.min(rows)..tile.end.min(rows);
            if !encoded.is_empty() {
                self.encode_tile(task, encoded.clone(), &words);
            }
            if let Some(masks) = masks.filter(|_| tile.end > rows) {
                let first_salt = Stream::Salt(first.saturating_sub(rows) as u32);
                self.write_streams(
                    Streams::new(
                        &masks.key,
                        first_salt,
                        tile.len() - encoded.len(),
                        1 << log_n,
                    ),
                    words.arg_at((SYMBOL_BYTES * encoded.len()) << log_n),
                );
            }
            hasher.absorb(self, &words, tile.len());
            if let Some(leaves) = &mut leaves {
                copy_to_leaves(&words, tile, log_n, leaves);
            }
        }
        hasher.finish(self)
    }

    /// Uploads these rows and writes their codewords to the start of `words`.
    fn encode_tile(&self, task: &EncodeTask, tile: Range<usize>, words: &Buffer<D>) {
        let code = task.code;
        let digits = task.rows.digits;
        let tile_plane = tile.len() << code.h;
        let weights = self.buffer(digits * tile_plane);
        let planes = task.rows.bytes.chunks_exact(task.rows.bytes.len() / digits);
        for (digit, plane) in planes.enumerate() {
            let bytes = cast_slice(&plane[tile.start << code.h..tile.end << code.h]);
            weights.write(digit * tile_plane, bytes);
        }
        let digit_args = [
            weights.arg(),
            Arg::U64(tile_plane as u64),
            Arg::U32(digits as u32),
        ];
        let Some(masks) = &task.rows.masks else {
            return self.encode(INT8, &digit_args, tile.len(), code, words);
        };
        let first_tail = Stream::Tail(tile.start as u32);
        let tail_len = masks.tail as usize;
        let tails =
            self.generate_streams(Streams::new(&masks.key, first_tail, tile.len(), tail_len));
        let message_symbols = 2 * tile_plane as u64;
        let messages = self.buffer(SYMBOL_BYTES * 2 * tile_plane);
        let tail_args = [
            Arg::U32(code.h),
            tails.arg(),
            Arg::U64(masks.tail.into()),
            Arg::U64(message_symbols),
            messages.arg(),
        ];
        let args = [&digit_args[..], &tail_args].concat();
        self.launch_over("weights_with_tails", message_symbols, &args);
        // Messages of twice the length, at twice the rate, have the same codewords.
        let tailed_code = CodeShape {
            h: code.h + 1,
            blowup_log: code.blowup_log - 1,
        };
        self.encode(BASE, &[messages.arg()], tile.len(), tailed_code, words);
    }

    /// Builds the tree of weights that are already on the device, without any checks.
    pub(super) fn resident_weight_tree<S: HashSuite>(
        &self,
        rows: &Column<D>,
        digits: usize,
        code: CodeShape,
        mut leaves: Option<&mut [u8]>,
    ) -> Tree<D> {
        let local_rows = self.to_local_column(rows);
        let rows = Rows::Int8(&local_rows, digits);
        let log_n = code.log_n();
        let row_count = rows.len() >> code.h;
        let Some(suite) = DeviceSuite::from_id(S::ID) else {
            let mut symbols = vec![M31::from_u32_unchecked(0); row_count << log_n];
            self.for_each_batch(&rows, code, |first, words, batch| {
                let host_leaves = bytemuck::cast_slice_mut(&mut symbols);
                copy_to_leaves(words, first..first + batch, log_n, host_leaves);
            });
            if let Some(leaves) = leaves {
                leaves.copy_from_slice(cast_slice(&symbols));
            }
            return Self::host_tree::<S>(&symbols, row_count);
        };
        let mut hasher = LeafHasher::new(suite, log_n, row_count);
        self.for_each_batch(&rows, code, |first, words, batch| {
            hasher.absorb(self, words, batch);
            if let Some(leaves) = &mut leaves {
                copy_to_leaves(words, first..first + batch, log_n, leaves);
            }
        });
        hasher.finish(self)
    }
}

fn row_count(task: &EncodeTask) -> usize {
    task.rows.rows(task.code.h).unwrap_or(0)
}

/// Downloads the codewords of these rows, and writes each symbol into the leaf of its position.
fn copy_to_leaves<D: Device>(words: &Buffer<D>, rows: Range<usize>, log_n: u32, leaves: &mut [u8]) {
    let words = words.read_words(0, rows.len() << log_n);
    leaves
        .par_chunks_exact_mut(leaves.len() >> log_n)
        .enumerate()
        .for_each(|(position, leaf)| {
            let symbols = leaf[SYMBOL_BYTES * rows.start..]
                .as_chunks_mut::<SYMBOL_BYTES>()
                .0
                .iter_mut();
            for (out, codeword) in symbols.zip(words.chunks_exact(1 << log_n)) {
                out.copy_from_slice(&codeword[position].to_le_bytes());
            }
        });
}

/// Recomputes runs of leaves, and of the nodes above them, on the CPU. Returns whether the tree and
/// the stored leaves agree with them. The root selects the runs, so each tree is checked elsewhere.
fn sampled_runs_match(
    suite: DeviceSuite,
    task: &EncodeTask,
    nodes: &[Digest],
    stored_leaves: Option<&[u8]>,
) -> bool {
    let code = task.code;
    let depth = code.log_n();
    let level_nodes = |level: u32| &nodes[flat_index(depth, level, 0)..][..1 << (depth - level)];
    // Returns the run of a level that holds the ancestor of a leaf.
    let run_above = |leaf: usize, level: u32| {
        let len = RUN_LEN.min(1 << (depth - level));
        let start = (leaf >> level) / len * len;
        start..start + len
    };
    let cpu = Simd::default();
    let hasher = suite.cpu_hasher();
    let rows = &task.rows;
    let leaves_match = |run: Range<usize>| {
        let positions: Vec<usize> = run.clone().collect();
        let symbols = match &rows.masks {
            Some(masks) => cpu.masked_digits(&rows.bytes, rows.digits, code, masks, &positions),
            None => cpu.symbols_digits(&rows.bytes, rows.digits, code, &positions),
        };
        let width = symbols.len() / run.len();
        let is_stored = |stored: &[u8]| {
            stored[SYMBOL_BYTES * width * run.start..].starts_with(cast_slice(&symbols))
        };
        stored_leaves.is_none_or(is_stored) && hasher.blocks(&symbols, width) == level_nodes(0)[run]
    };
    let parents_match = |level: u32, run: Range<usize>| {
        let parents = &level_nodes(level + 1)[run.start / 2..run.end / 2];
        hasher.level(&level_nodes(level)[run]) == parents
    };
    // The last bytes of a digest are uniform in every suite.
    let root_words = level_nodes(depth)[0].as_chunks().0.iter().rev();
    root_words.take(CHECKED_RUNS).all(|&word| {
        let leaf = u32::from_le_bytes(word) as usize % (1 << depth);
        leaves_match(run_above(leaf, 0))
            && (0..depth).all(|level| parents_match(level, run_above(leaf, level)))
    })
}
