//! Stores and computes the layers of the LogUp tree, in chunks that fit in the cache.
//!
//! The constant 0/1 chunks after the last table are never stored. Layers above a size limit are not
//! stored either: each read recomputes them from the columns, so the tree's memory use does not
//! limit the input length. All chunks have the same size, so the allocator reuses the memory of one
//! layer for the next.

use super::leaves::Leaves;
use super::range_pairs::RangePairs;
use super::siblings::{CHUNK_LOG, CHUNK_PACKS, Run, Siblings};
use crate::packed::{N_LANES, PackedQM31, Registers};
use obelysk_model::validate::LOGUP_BYTES;
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::{ONE, QM31};
use std::sync::Arc;

/// Minimum number of chunks per parallel task.
pub(super) const CHUNKS_PER_TASK: usize = 4;
/// log2 of the length of the shortest layer that is held in packs. After one binding, each factor
/// of its sumcheck still fills the two packs of a line.
const MIN_PACKED_LOG: usize = 7;
/// Size in bytes of a pack of numerators and a pack of denominators.
const PACK_BYTES: usize = 2 * size_of::<PackedQM31>();
/// Maximum size of a stored layer, in packs. The layers above it need the same amount of memory
/// again, and so may a sumcheck once they are freed.
const MAX_STORED_PACKS: usize = LOGUP_BYTES / 2 / PACK_BYTES;
/// Size in packs up to which a layer is always stored (4 MiB), because it stays in the cache.
const ALWAYS_STORED_PACKS: usize = (4 << 20) / PACK_BYTES;

/// Returns the size in packs of the largest layer to store. The leaves' parents would take half of
/// a tree's memory and are the cheapest nodes to recompute, so large trees leave them out.
fn storage_limit(leaf_packs: usize) -> usize {
    let second_layer = leaf_packs.div_ceil(4).next_multiple_of(CHUNK_PACKS);
    second_layer.clamp(ALWAYS_STORED_PACKS, MAX_STORED_PACKS)
}

/// The fractions of a layer.
pub(super) enum Nodes {
    /// The numerators and the denominators of a layer that is too short for packs.
    Host([Vec<QM31>; 2]),
    Stored(Vec<Siblings>),
    Lazy(LazyLayer),
}

/// A layer that is recomputed from the leaves on every read.
#[derive(Clone)]
pub(super) struct LazyLayer {
    pub leaves: Arc<Leaves>,
    /// Number of layers below this one.
    pub level: usize,
}

impl LazyLayer {
    /// Returns the number of chunks before the constant padding.
    pub(super) fn chunk_count(&self) -> usize {
        self.leaves.chunk_count().div_ceil(1 << self.level)
    }

    /// Computes a chunk.
    pub(super) fn chunk(&self, registers: Registers, index: usize) -> Siblings {
        self.chunk_at(registers, self.level, index)
    }

    fn chunk_at(&self, registers: Registers, level: usize, index: usize) -> Siblings {
        let Some(below) = level.checked_sub(1) else {
            return self.leaves.chunk(index).siblings();
        };
        parent_chunk(registers, self.leaves.log_len() - below, index, |i| {
            self.sums_at(registers, below, i)
        })
    }

    /// Returns the parents of a chunk, or `None` if the chunk is padding.
    fn sums_at(&self, registers: Registers, level: usize, index: usize) -> Option<Run> {
        (index << level < self.leaves.chunk_count()).then(|| match level {
            0 => self.leaves.chunk(index).sums(),
            1 if self.leaves.are_range_checks(leaf_chunks(1, index)) => {
                RangePairs::parents(&self.leaves.range_pairs(leaf_chunks(1, index)))
            }
            _ => self.chunk_at(registers, level, index).sums(registers),
        })
    }
}

/// Returns the chunks of leaves below chunk `index` of a vector that is `2^levels` times shorter.
pub(super) fn leaf_chunks(levels: usize, index: usize) -> std::ops::Range<usize> {
    index << levels..(index + 1) << levels
}

/// Returns the indices of the chunks that chunk `index` of a vector of half the length comes from.
/// A vector of `2^log_len` fractions that fits in one chunk has only that one.
pub(super) fn child_chunks(log_len: usize, index: usize) -> std::ops::Range<usize> {
    2 * index..2 * index + if log_len > CHUNK_LOG { 2 } else { 1 }
}

/// Builds chunk `index` of the layer above `2^log_len` fractions, from the parents of its chunks.
fn parent_chunk(
    registers: Registers,
    log_len: usize,
    index: usize,
    sums: impl Fn(usize) -> Option<Run>,
) -> Siblings {
    let runs: Vec<Run> = child_chunks(log_len, index)
        .map(|i| sums(i).unwrap_or_else(|| Run::padding(CHUNK_PACKS / 2)))
        .collect();
    Siblings::from_runs(registers, &runs)
}

/// One layer of the LogUp tree. Every fraction after its last chunk is 0/1.
pub struct Fractions {
    pub(super) nodes: Nodes,
    /// log2 of the layer's length.
    log_len: usize,
    /// Maximum number of chunks in a stored layer of this tree. It is at least 1.
    pub(super) max_stored_chunks: usize,
}

impl Fractions {
    /// Creates the lowest layer. `max_stored_packs` overrides the size limit of stored layers.
    pub(super) fn from_leaves(leaves: Leaves, max_stored_packs: Option<usize>) -> Self {
        let log_len = leaves.log_len();
        let max_stored_packs =
            max_stored_packs.unwrap_or_else(|| storage_limit(leaves.chunk_count() * CHUNK_PACKS));
        let nodes = if log_len < MIN_PACKED_LOG {
            host_nodes(&leaves.chunk(0).siblings(), log_len)
        } else {
            Nodes::Lazy(LazyLayer {
                leaves: leaves.into(),
                level: 0,
            })
        };
        Self {
            nodes,
            log_len,
            max_stored_chunks: (max_stored_packs / CHUNK_PACKS).max(1),
        }
    }

    /// Creates leaves whose numerators are all 1. The number of packs must be a power of two and at
    /// least 8.
    pub(crate) fn from_denominators(den: Vec<PackedQM31>) -> Self {
        let chunk = |den: &[PackedQM31]| {
            let run = Run {
                num: vec![PackedQM31::broadcast(ONE); den.len()],
                den: den.to_vec(),
            };
            Siblings::from_runs(Registers::best(), &[run])
        };
        Self {
            nodes: Nodes::Stored(den.chunks(CHUNK_PACKS).map(chunk).collect()),
            log_len: (den.len() * N_LANES).ilog2() as usize,
            max_stored_chunks: MAX_STORED_PACKS / CHUNK_PACKS,
        }
    }

    /// Returns whether these are leaves that are too many to store.
    pub(super) fn are_lazy_leaves(&self) -> bool {
        matches!(&self.nodes, Nodes::Lazy(layer) if layer.level == 0 && layer.chunk_count() > self.max_stored_chunks)
    }

    /// Returns the root's two children as `[n0, n1, d0, d1]`: the numerators, then the
    /// denominators.
    pub(super) fn children(&self, registers: Registers) -> [QM31; 4] {
        let first_two = |[n, d]: &[Vec<QM31>; 2]| [n[0], n[1], d[0], d[1]];
        match &self.nodes {
            Nodes::Host(fractions) => first_two(fractions),
            Nodes::Stored(chunks) => first_two(&chunks[0].to_host()),
            Nodes::Lazy(layer) => first_two(&layer.chunk(registers, 0).to_host()),
        }
    }

    /// Computes the parent layer.
    pub(super) fn parents(&self, registers: Registers) -> Self {
        let log_len = self.log_len - 1;
        let store = |count: usize, chunk: &(dyn Fn(usize) -> Siblings + Sync)| {
            if log_len < MIN_PACKED_LOG {
                return host_nodes(&chunk(0), log_len);
            }
            let indices = (0..count).into_par_iter().with_min_len(CHUNKS_PER_TASK);
            Nodes::Stored(indices.map(chunk).into_vec())
        };
        let nodes = match &self.nodes {
            Nodes::Host([n, d]) => {
                let add = |(n, d): (&[QM31], &[QM31])| (n[0] * d[1] + n[1] * d[0], d[0] * d[1]);
                let (num, den) = n.chunks_exact(2).zip(d.chunks_exact(2)).map(add).unzip();
                Nodes::Host([num, den])
            }
            Nodes::Stored(chunks) => store(chunks.len().div_ceil(2), &|index| {
                parent_chunk(registers, self.log_len, index, |i| {
                    chunks.get(i).map(|chunk| chunk.sums(registers))
                })
            }),
            Nodes::Lazy(below) => {
                let layer = LazyLayer {
                    level: below.level + 1,
                    ..below.clone()
                };
                if layer.chunk_count() > self.max_stored_chunks {
                    Nodes::Lazy(layer)
                } else {
                    store(layer.chunk_count(), &|index| layer.chunk(registers, index))
                }
            }
        };
        Self {
            nodes,
            log_len,
            max_stored_chunks: self.max_stored_chunks,
        }
    }
}

/// Converts the only chunk of a short layer to scalars.
fn host_nodes(chunk: &Siblings, log_len: usize) -> Nodes {
    Nodes::Host(chunk.to_host().map(|mut values| {
        values.truncate(1 << log_len);
        values
    }))
}
