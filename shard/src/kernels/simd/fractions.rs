//! Stores and computes the layers of the LogUp tree, in chunks that fit in the cache.
//!
//! The constant 0/1 chunks after the last table are never stored. The layers nearest the root are
//! stored until a memory limit is reached, the last of them in part. Each read of another chunk
//! recomputes it from the columns, so the tree's memory use does not limit the input length.

use super::SimdExt;
use super::lazy_layer::{LEAF_PACKS_PER_LINE, LazyLayer};
use super::leaves::Leaves;
use super::lines::{
    CHUNK_LINES, DENOMINATORS, Form, LINE_LOG, LINE_PACKS, Lines, NUMERATORS, write_padding,
    write_parents,
};
use crate::packed::{N_LANES, PackedQM31, Registers, cast_packs, cast_packs_mut, vectorised};
use obelysk_model::validate::LOGUP_BYTES;
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::{ONE, QM31, ZERO};
use std::ops::Range;

/// log2 of the length of the shortest layer that is held in packs. After one binding, each factor
/// of its sumcheck still fills the two packs of a line.
const MIN_PACKED_LOG: usize = 7;
/// Size in bytes of a pack of numerators and a pack of denominators.
const PACK_BYTES: usize = 2 * size_of::<PackedQM31>();
/// Size in packs up to which a layer is always stored (4 MiB), because it stays in the cache.
const ALWAYS_STORED_PACKS: usize = (4 << 20) / PACK_BYTES;
/// The most bytes per leaf that stored entries take.
const ENTRY_BYTES_PER_LEAF: usize = 2;
/// The most bytes that they take in all.
const MAX_ENTRY_BYTES: usize = LOGUP_BYTES / 4;
/// The lowest layer that may be stored in part. Those below it need the chunks of [`LazyLayer`].
const MIN_PARTIAL_LEVEL: usize = 2;

/// Returns the size in packs of the largest layer to store whole. The layers above it need the same
/// amount of memory again. The leaves' parents would take half of a tree's memory and are the
/// cheapest nodes to recompute, so large trees leave them out.
fn storage_limit(leaf_packs: usize, entry_bytes: usize) -> usize {
    let max_packs = (LOGUP_BYTES - entry_bytes) / 2 / PACK_BYTES;
    leaf_packs.div_ceil(4).clamp(ALWAYS_STORED_PACKS, max_packs)
}

/// The fractions of a layer.
pub(super) enum Nodes {
    /// The numerators and the denominators of a layer that is too short for packs.
    Host([Vec<QM31>; 2]),
    Stored(StoredLayer),
    Lazy(LazyLayer),
}

/// A layer in chunks of equal length.
pub(super) struct StoredLayer {
    pub chunk_lines: usize,
    /// Affine chunks are left out, because computing them takes no longer than storing them. So are
    /// the chunks that exceed the memory limit.
    pub chunks: Vec<Option<Lines>>,
    /// The source of those chunks.
    pub lazy: Option<LazyLayer>,
}

impl StoredLayer {
    /// Computes one chunk of the layer above.
    fn parents(&self, registers: Registers, lines: Range<usize>, weight: Option<QM31>) -> Lines {
        let mut out = Lines::unfilled(Form::Fractions, lines.len());
        let len = self.chunk_lines / 2;
        for (index, part) in (lines.start / len..).zip(out.packs.chunks_mut(len * LINE_PACKS)) {
            match (self.chunks.get(index), &self.lazy) {
                (Some(Some(children)), _) => {
                    write_parents(registers, &children.packs, weight, part)
                }
                (_, Some(lazy)) => lazy.write_fractions(
                    registers,
                    lazy.level + 1,
                    index * len..(index + 1) * len,
                    part,
                ),
                (_, None) => write_padding(part, ZERO),
            }
        }
        out
    }
}

/// One layer of the LogUp tree. Every fraction after its last chunk is 0/1.
pub struct Fractions {
    pub(super) nodes: Nodes,
    /// log2 of the layer's length.
    log_len: usize,
    /// Maximum number of lines in a layer that is stored whole. It is at least 1, and the whole tree
    /// or a sumcheck may store twice as many.
    pub(super) max_stored_lines: usize,
    /// In a weighted tree, the factor of the odd numerators in each layer above this one.
    higher_weights: Vec<QM31>,
}

impl Fractions {
    /// Creates the lowest layer. `max_stored_packs` overrides the size limit of stored layers.
    pub(super) fn from_leaves(mut leaves: Leaves, max_stored_packs: Option<usize>) -> Self {
        let log_len = leaves.log_len();
        let leaf_packs = leaves.pack_count();
        let higher_weights = leaves.odd_weights.iter().skip(1).copied().collect();
        let entry_bytes =
            leaves.store_entries(MAX_ENTRY_BYTES.min(ENTRY_BYTES_PER_LEAF * N_LANES * leaf_packs));
        let max_stored_packs =
            max_stored_packs.unwrap_or_else(|| storage_limit(leaf_packs, entry_bytes));
        let nodes = if log_len < MIN_PACKED_LOG {
            let chunk = leaves.chunk(0..LEAF_PACKS_PER_LINE);
            let num = chunk.numerators();
            let num = num.iter().flat_map(|pack| pack.to_array()).map(QM31::from);
            let den = SimdExt::elements(&chunk.denominators())
                .take(1 << log_len)
                .collect();
            Nodes::Host([num.take(1 << log_len).collect(), den])
        } else {
            Nodes::Lazy(LazyLayer {
                leaves: leaves.into(),
                level: 0,
            })
        };
        Self {
            nodes,
            log_len,
            max_stored_lines: max_stored_packs.div_ceil(LEAF_PACKS_PER_LINE).max(1),
            higher_weights,
        }
    }

    /// Creates a layer with these fractions. The number of packs must be a power of two and at least 8.
    pub(crate) fn from_packs(num: &[PackedQM31], den: &[PackedQM31]) -> Self {
        let chunk = |(num, den): (&[PackedQM31], &[PackedQM31])| {
            let mut lines = Lines::unfilled(Form::Fractions, den.len() / LEAF_PACKS_PER_LINE);
            vectorised!(Registers::best(), U => {
                let out = cast_packs_mut::<_, U>(&mut lines.packs).as_chunks_mut::<LINE_PACKS>().0;
                for (packs, places) in [(num, NUMERATORS), (den, DENOMINATORS)] {
                    for (line, &[a, b, c, d]) in out.iter_mut().zip(cast_packs::<_, U>(packs).as_chunks().0) {
                        let [low, high] = [a.deinterleave(b), c.deinterleave(d)];
                        let (at_zero, slopes) = line.split_at_mut(LINE_PACKS / 2);
                        low.0.write_line(&high.0, &mut at_zero[places[0]], &mut slopes[places[0]]);
                        low.1.write_line(&high.1, &mut at_zero[places[1]], &mut slopes[places[1]]);
                    }
                }
            });
            Some(lines)
        };
        let chunk_packs = CHUNK_LINES * LEAF_PACKS_PER_LINE;
        let chunks = num.par_chunks(chunk_packs).zip(den.par_chunks(chunk_packs));
        Self {
            nodes: Nodes::Stored(StoredLayer {
                chunk_lines: CHUNK_LINES.min(den.len() / LEAF_PACKS_PER_LINE),
                chunks: chunks.map(chunk).into_vec(),
                lazy: None,
            }),
            higher_weights: Vec::new(),
            log_len: (den.len() * N_LANES).ilog2() as usize,
            max_stored_lines: LOGUP_BYTES / 2 / PACK_BYTES / LEAF_PACKS_PER_LINE,
        }
    }

    /// Returns whether these are leaves that are too many to store.
    pub(super) fn are_lazy_leaves(&self) -> bool {
        matches!(&self.nodes, Nodes::Lazy(layer) if layer.level == 0 && layer.line_count() > self.max_stored_lines)
    }

    /// Returns the root's two children as `[n0, n1, d0, d1]`: the numerators, then the
    /// denominators.
    pub(super) fn children(&self, registers: Registers) -> [QM31; 4] {
        let first_two = |[n, d]: &[Vec<QM31>; 2]| [n[0], n[1], d[0], d[1]];
        match &self.nodes {
            Nodes::Host(fractions) => first_two(fractions),
            Nodes::Lazy(layer)
            | Nodes::Stored(StoredLayer {
                lazy: Some(layer), ..
            }) => first_two(&to_host(&layer.fractions(registers, 0..1))),
            Nodes::Stored(layer) => layer.chunks[0]
                .as_ref()
                .map_or([ZERO; 4], |lines| first_two(&to_host(lines))),
        }
    }

    /// Computes the parent layer.
    pub(super) fn parents(&self, registers: Registers) -> Self {
        let log_len = self.log_len - 1;
        let weight = self.higher_weights.first().copied();
        // The layers above a layer are together as long as it is.
        let spare_lines =
            |line_count: usize| (2 * self.max_stored_lines).saturating_sub(line_count);
        let store = |line_count: usize,
                     lazy: Option<LazyLayer>,
                     chunk: &(dyn Fn(Range<usize>) -> Lines + Sync)| {
            if log_len < MIN_PACKED_LOG {
                return Nodes::Host(to_host(&chunk(0..1)));
            }
            let len = CHUNK_LINES.min(1 << (log_len - LINE_LOG));
            let lines = |i: usize| i * len..(i + 1) * len;
            let mut is_stored = vec![true; line_count.div_ceil(len)];
            if let Some(lazy) = &lazy {
                let mut spare_chunks = spare_lines(line_count).div_ceil(len);
                for (i, is_stored) in is_stored.iter_mut().enumerate() {
                    *is_stored = spare_chunks > 0 && !lazy.are_affine(&lines(i));
                    spare_chunks -= usize::from(*is_stored);
                }
            }
            let chunks = is_stored.par_iter().enumerate();
            let chunks = chunks.map(|(i, is_stored)| is_stored.then(|| chunk(lines(i))));
            Nodes::Stored(StoredLayer {
                chunk_lines: len,
                chunks: chunks.into_vec(),
                lazy,
            })
        };
        let nodes = match &self.nodes {
            Nodes::Host([n, d]) => {
                let add =
                    |(n, d): (&[QM31; 2], &[QM31; 2])| (n[0] * d[1] + n[1] * d[0], d[0] * d[1]);
                let (mut num, den): (Vec<_>, _) = n
                    .as_chunks::<2>()
                    .0
                    .iter()
                    .zip(d.as_chunks::<2>().0)
                    .map(add)
                    .unzip();
                for odd in num.iter_mut().skip(1).step_by(2) {
                    *odd *= weight.unwrap_or(ONE);
                }
                Nodes::Host([num, den])
            }
            Nodes::Stored(below) => {
                store(below.chunks.len() * below.chunk_lines / 2, None, &|lines| {
                    below.parents(registers, lines, weight)
                })
            }
            Nodes::Lazy(below) => {
                let layer = LazyLayer {
                    level: below.level + 1,
                    ..below.clone()
                };
                let fits_in_part =
                    layer.level >= MIN_PARTIAL_LEVEL && spare_lines(layer.line_count()) > 0;
                if layer.line_count() > self.max_stored_lines && !fits_in_part {
                    Nodes::Lazy(layer)
                } else {
                    store(layer.line_count(), Some(layer.clone()), &|lines| {
                        layer.fractions(registers, lines)
                    })
                }
            }
        };
        Self {
            nodes,
            log_len,
            max_stored_lines: self.max_stored_lines,
            higher_weights: self.higher_weights.iter().skip(1).copied().collect(),
        }
    }
}

/// Returns the numerators and the denominators of lines, in their original order.
fn to_host(lines: &Lines) -> [Vec<QM31>; 2] {
    let factors = lines.factor_values();
    [NUMERATORS, DENOMINATORS].map(|[even, odd]| {
        let pairs = factors[even].iter().zip(&factors[odd]);
        pairs.flat_map(|(&even, &odd)| [even, odd]).collect()
    })
}
