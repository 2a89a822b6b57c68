//! Splits a channel axis of any length into power-of-two block columns
//! (`docs/specification/circuits.md`, "Axes and blocks").
//!
//! The token is the low axis of every column. `C = c 2^k` channels form `c` block columns of `2^k`
//! channels each. The block index is the high part of the channel index, so any point splits into
//! `lo` (within a block) and `hi` (over blocks) without reordering.

use super::segment::{Coord, Eval, log2_ceil};

/// A logical column: a tensor that is committed as several block columns of equal size.
#[derive(Clone, Debug)]
pub struct Logical {
    /// One column id per block.
    pub blocks: Vec<u32>,
    /// Number of variables within a block.
    pub lo: usize,
    /// Number of variables of the block index.
    pub hi: usize,
}

/// Maximum number of tiles (the blocks in which weights are committed) along one side of a matrix:
/// half a million channels with tiles of 64. A side needs at most one column per tile, so the limit
/// stops a small descriptor file from demanding a huge circuit.
const MAX_SIDE_TILES: usize = 1 << 13;

/// Returns whether every side is a whole number of tiles, within the limit on their count.
#[must_use]
pub(crate) fn tiled(sides: &[usize], tile_log: u8) -> bool {
    sides
        .iter()
        .all(|side| side.is_multiple_of(1 << tile_log) && side >> tile_log <= MAX_SIDE_TILES)
}

/// The split of a channel axis into blocks of equal size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Blocks {
    /// Number of blocks, `c`.
    pub count: usize,
    /// log2 of the number of channels in a block, `k`.
    pub log: usize,
}

impl Blocks {
    /// Returns the decomposition `channels = c 2^k` with odd `c`.
    #[must_use]
    pub fn of(channels: usize) -> Self {
        let log = channels.trailing_zeros() as usize;
        Self {
            count: channels >> log,
            log,
        }
    }

    /// Returns the number of variables of the block index.
    #[must_use]
    pub(crate) fn hi(self) -> usize {
        log2_ceil(self.count)
    }

    /// Returns the slice of a per-channel vector that belongs to block `b`.
    #[must_use]
    pub fn slice<T>(self, b: usize, values: &[T]) -> &[T] {
        values
            .get(b << self.log..(b + 1) << self.log)
            .unwrap_or(&[])
    }
}

/// Returns the coordinates `rho[from..from + n]`. `rho` is the random point at which lookups and
/// constraints are checked.
#[must_use]
pub fn rho(from: usize, n: usize) -> Vec<Coord> {
    (from..from + n).map(Coord::Rho).collect()
}

/// Returns the coordinates `kappa[from..from + n]`. `kappa` is the point at which the product
/// sumcheck ends.
#[must_use]
pub fn kappa(from: usize, n: usize) -> Vec<Coord> {
    (from..from + n).map(Coord::Kappa).collect()
}

/// Concatenates coordinate lists.
#[must_use]
pub fn join(parts: &[Vec<Coord>]) -> Vec<Coord> {
    parts.concat()
}

impl Logical {
    /// Returns the evaluation at `point`. The first `lo` coordinates index within a block, and the
    /// rest index the blocks.
    #[must_use]
    pub fn at(&self, point: &[Coord]) -> Eval {
        let (lo, hi) = point.split_at(self.lo.min(point.len()));
        debug_assert_eq!(hi.len(), self.hi);
        Eval {
            blocks: self.blocks.clone(),
            lo: lo.to_vec(),
            hi: hi.to_vec(),
        }
    }

    /// Returns the evaluation at the first `lo + hi` coordinates of `rho`.
    #[must_use]
    pub(crate) fn at_rho(&self) -> Eval {
        self.at(&rho(0, self.lo + self.hi))
    }

    /// Returns the evaluation of block `b` alone at `lo`.
    #[must_use]
    pub(crate) fn block_at(&self, b: usize, lo: Vec<Coord>) -> Eval {
        Eval {
            blocks: self.blocks.get(b).copied().into_iter().collect(),
            lo,
            hi: Vec::new(),
        }
    }
}
