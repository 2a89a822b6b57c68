//! The tree of commitments, as it is and as it was at any earlier size. It grows by two leaves at a time and refuses more than it holds.

use crate::{Digest, Error, compress};
use std::sync::LazyLock;

/// Levels between a leaf and the root.
pub const DEPTH: usize = 22;
/// Leaves of a full tree.
pub const LEAVES: u32 = 1 << DEPTH;
/// Deposits fill no more leaves than these; the rest is for the change of those who leave.
pub const DEPOSIT_LEAVES: u32 = LEAVES / 16 * 15;

/// Roots of trees without notes, by their height.
#[must_use]
pub fn empty() -> &'static [Digest; DEPTH + 1] {
    static EMPTY: LazyLock<[Digest; DEPTH + 1]> = LazyLock::new(|| {
        let mut roots = [Digest::ZERO; DEPTH + 1];
        for height in 0..DEPTH {
            roots[height + 1] = compress(&roots[height], &roots[height]);
        }
        roots
    });
    &EMPTY
}

/// The way from a leaf to the root. The default serves a dummy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Path {
    /// The leaf's place. Where bit k is 1, the node of height k is a right child.
    pub index: u32,
    /// Siblings, the leaf's first.
    pub siblings: [Digest; DEPTH],
}

impl Path {
    /// The root that this path gives `leaf`. Bits of the index from [`DEPTH`] on are not looked at.
    #[must_use]
    pub fn root(&self, leaf: &Digest) -> Digest {
        self.siblings.iter().enumerate().fold(*leaf, |node, (height, sibling)| match self.index >> height & 1 {
            0 => compress(&node, sibling),
            _ => compress(sibling, &node),
        })
    }
}

/// All leaves, and each node whose leaves are all there: 64 bytes and one hash a leaf.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tree {
    levels: [Vec<Digest>; DEPTH + 1],
}

impl Tree {
    /// A tree without leaves.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Leaves so far, an even number.
    #[must_use]
    pub fn size(&self) -> u32 {
        self.levels[0].len() as u32
    }

    /// The leaves, in their order.
    #[must_use]
    pub fn leaves(&self) -> &[Digest] {
        &self.levels[0]
    }

    /// Appends two leaves, and gives the index of the first. A note that comes alone is followed by [`Digest::ZERO`].
    ///
    /// # Errors
    /// [`Error::Full`].
    pub fn append(&mut self, pair: [Digest; 2]) -> Result<u32, Error> {
        let index = self.size();
        if index == LEAVES {
            return Err(Error::Full);
        }
        self.levels[0].extend(pair);
        for height in 0..DEPTH {
            let ([.., [left, right]], []) = self.levels[height].as_chunks() else { break };
            let parent = compress(left, right);
            self.levels[height + 1].push(parent);
        }
        Ok(index)
    }

    /// Goes back to an earlier size, as when the chain has dropped a block.
    ///
    /// # Errors
    /// [`Error::Position`] for a size that the tree never had.
    pub fn truncate(&mut self, size: u32) -> Result<(), Error> {
        self.had(size)?;
        self.levels.iter_mut().enumerate().for_each(|(height, level)| level.truncate(size as usize >> height));
        Ok(())
    }

    /// The present root.
    #[must_use]
    pub fn root(&self) -> Digest {
        self.node(DEPTH, 0, self.size())
    }

    /// The root when the tree had `size` leaves.
    ///
    /// # Errors
    /// [`Error::Position`] for a size that the tree never had.
    pub fn root_at(&self, size: u32) -> Result<Digest, Error> {
        self.had(size).map(|()| self.node(DEPTH, 0, size))
    }

    /// A leaf's path to the present root.
    ///
    /// # Errors
    /// [`Error::Position`] for a leaf that is not there.
    pub fn path(&self, index: u32) -> Result<Path, Error> {
        self.path_at(index, self.size())
    }

    /// A leaf's path to [`Self::root_at`] that size.
    ///
    /// # Errors
    /// [`Error::Position`] for a size that the tree never had, or a leaf that was not there then.
    pub fn path_at(&self, index: u32, size: u32) -> Result<Path, Error> {
        self.had(size)?;
        if index >= size {
            return Err(Error::Position);
        }
        Ok(Path { index, siblings: std::array::from_fn(|height| self.node(height, (index >> height) ^ 1, size)) })
    }

    fn had(&self, size: u32) -> Result<(), Error> {
        if size <= self.size() && size.is_multiple_of(2) { Ok(()) } else { Err(Error::Position) }
    }

    fn node(&self, height: usize, at: u32, size: u32) -> Digest {
        if at << height >= size {
            empty()[height]
        } else if (at + 1) << height <= size {
            self.levels[height][at as usize]
        } else {
            compress(&self.node(height - 1, 2 * at, size), &self.node(height - 1, 2 * at + 1, size))
        }
    }
}
