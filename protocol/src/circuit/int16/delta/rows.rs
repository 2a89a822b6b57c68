//! Lays a text out in *aligned* rows, in which every sequence starts a new chunk
//! (`docs/specification/delta-rule.md`, "Aligned rows"). An answer then does not depend on its batch.

use super::super::super::descriptor::DeltaRule;
use super::super::super::input::{PublicInput, TokenBlocks};
use std::ops::Range;

/// One chunk of aligned rows.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AlignedChunk {
    /// The token rows of its sequence. The last sequence has the padding, and a filler has none.
    pub sequence: Range<usize>,
    /// The number of that sequence's rows before the chunk.
    pub position: usize,
    /// Whether the sequence goes on in the next chunk.
    pub has_successor: bool,
}

/// The aligned rows of a text. They depend only on its blocks and on where its sequences start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlignedRows {
    tokens: TokenBlocks,
    chunks: Vec<AlignedChunk>,
}

impl AlignedRows {
    /// Lays out the rows of `input`.
    #[must_use]
    pub fn new(input: &PublicInput) -> Self {
        let tokens = TokenBlocks::blocks(input.tokens());
        let mut aligned = Self {
            tokens,
            chunks: Vec::new(),
        };
        let chunk_rows = 1 << aligned.chunk_log();
        let mut bounds = vec![0];
        bounds.extend(input.rows().iter().map(|row| row.start as usize));
        bounds.dedup();
        bounds.push(tokens.rows());
        for sequence in bounds.windows(2).map(|pair| pair[0]..pair[1]) {
            let chunk = |position| AlignedChunk {
                sequence: sequence.clone(),
                position,
                has_successor: position + chunk_rows < sequence.len(),
            };
            let positions = (0..sequence.len()).step_by(chunk_rows);
            aligned.chunks.extend(positions.map(chunk));
        }
        let filler = AlignedChunk {
            sequence: 0..0,
            position: 0,
            has_successor: false,
        };
        let count = aligned
            .chunks
            .len()
            .next_multiple_of(aligned.block_chunks());
        aligned.chunks.resize(count, filler);
        aligned
    }

    /// Returns log2 of the rows of a chunk. A text of under 64 rows has shorter ones.
    #[must_use]
    pub fn chunk_log(&self) -> usize {
        self.tokens.log.min(DeltaRule::CHUNK_LOG)
    }

    /// Returns the number of chunks in an aligned block.
    #[must_use]
    pub fn block_chunks(&self) -> usize {
        1 << (self.tokens.log - self.chunk_log())
    }

    /// Returns the number of aligned blocks.
    #[must_use]
    pub fn blocks(&self) -> usize {
        self.chunks.len() / self.block_chunks()
    }

    /// Returns all chunks in order.
    #[must_use]
    pub fn chunks(&self) -> &[AlignedChunk] {
        &self.chunks
    }

    /// Returns the chunk of an aligned row.
    #[must_use]
    pub(crate) fn chunk_of(&self, row: usize) -> &AlignedChunk {
        &self.chunks[row >> self.chunk_log()]
    }

    /// Returns an aligned row's place in its chunk.
    #[must_use]
    pub fn place(&self, row: usize) -> usize {
        row % (1 << self.chunk_log())
    }

    /// Returns the number of rows before an aligned row in its sequence.
    #[must_use]
    pub fn position(&self, row: usize) -> usize {
        self.chunk_of(row).position + self.place(row)
    }

    /// Returns the token row that is `back` positions before an aligned row, if its sequence has one.
    #[must_use]
    pub fn source(&self, row: usize, back: usize) -> Option<usize> {
        let position = self.position(row).checked_sub(back)?;
        self.chunk_of(row).sequence.clone().nth(position)
    }

    /// Returns the aligned row of every token row.
    #[must_use]
    pub fn destinations(&self) -> Vec<usize> {
        let rows = 0..self.chunks.len() << self.chunk_log();
        rows.filter(|&row| self.source(row, 0).is_some()).collect()
    }

    /// Returns whether the aligned rows are the token rows.
    #[must_use]
    pub(crate) fn is_in_place(&self) -> bool {
        let starts = |chunk: &AlignedChunk| self.place(chunk.sequence.start) == 0;
        self.chunks.iter().all(starts)
    }

    /// Returns whether any sequence has a second chunk.
    #[must_use]
    pub(crate) fn has_successor(&self) -> bool {
        self.chunks.iter().any(|chunk| chunk.has_successor)
    }
}
