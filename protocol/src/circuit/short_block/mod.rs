//! Shortens the last token block of a circuit, so that most of its padding rows are not proved
//! (`docs/specification/layer-groups.md`, "The short block").
//!
//! A circuit is built for whole blocks. The high token variables of the last block are then
//! *dropped*: fixed to 0 in every column, equation and product.

mod dropped;
mod public;
mod rewrite;
mod search;

pub use dropped::DroppedVariables;
pub(crate) use public::{Axes, ShortTables};

use super::builder::BuildError;
use super::descriptor::MAX_TOKENS;
use super::input::TokenBlocks;
use super::segment::{Circuit, log2_ceil};
use super::wiring;

/// A last token block with fewer rows than the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShortBlock {
    blocks: TokenBlocks,
    log: usize,
}

/// A circuit with a short block, and how its witness follows from that of whole blocks.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ShortCircuit {
    /// The circuit.
    pub circuit: Circuit,
    /// The origin of each [witness index](Circuit::witness_index). Multiplicities must be counted
    /// after shortening.
    pub origins: Vec<Origin>,
}

/// The cells of a whole witness that form one column or sum of a shortened one.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Origin {
    /// The witness index in the whole circuit.
    pub index: usize,
    /// The variables that are 0 in the cells that remain.
    pub dropped: DroppedVariables,
}

impl ShortBlock {
    /// log2 of the fewest rows. The time of a smaller block is all overhead.
    const MIN_LOG: usize = 2;
    /// log2 of the most rows. The verifier repeats every bias for each of them.
    const MAX_LOG: usize = 6;

    /// Returns the short block of a text with `tokens` rows, if its last block can be shortened.
    /// Whether a proof uses it depends on its registration.
    #[must_use]
    pub fn for_tokens(tokens: usize) -> Option<Self> {
        let blocks = TokenBlocks::blocks(tokens);
        let in_last_block = tokens - ((blocks.count - 1) << blocks.log);
        let log = log2_ceil(in_last_block).max(Self::MIN_LOG);
        (tokens <= MAX_TOKENS && log < blocks.log && log <= Self::MAX_LOG)
            .then_some(Self { blocks, log })
    }

    /// Returns the number of token rows that are proved, in all blocks together.
    #[must_use]
    pub const fn proved_rows(self) -> usize {
        ((self.blocks.count - 1) << self.blocks.log) + (1 << self.log)
    }

    /// Returns log2 of the block's rows.
    #[must_use]
    pub const fn log(self) -> usize {
        self.log
    }

    /// Shortens the circuit of one segment of this block's text.
    ///
    /// # Errors
    /// [`BuildError`] if anything but padding rows would be dropped. That never happens for an int16
    /// decoder with public weights.
    pub fn shorten(self, circuit: Circuit) -> Result<ShortCircuit, BuildError> {
        self.shorten_sharing(circuit, &ShortTables::default())
    }

    /// Like [`Self::shorten`], but shares rotary tables with the statement's other layers.
    pub(crate) fn shorten_sharing(
        self,
        circuit: Circuit,
        tables: &ShortTables,
    ) -> Result<ShortCircuit, BuildError> {
        let segment = circuit.name.clone();
        let short = search::Search::run(&circuit, self)
            .and_then(|found| rewrite::rewrite(circuit, &found, self.dropped(), tables))
            .map_err(|reason| BuildError::Shape {
                segment,
                reason: format!("the last token block cannot be shortened, because {reason}"),
            })?;
        wiring::check(&short.circuit)?;
        Ok(short)
    }

    /// Returns the circuit that is proved: the shortened one if there is a `block`.
    ///
    /// # Errors
    /// As [`Self::shorten`].
    pub fn apply(block: Option<Self>, whole: Circuit) -> Result<Circuit, BuildError> {
        match block {
            Some(block) => Ok(block.shorten(whole)?.circuit),
            None => Ok(whole),
        }
    }

    /// Returns the token variables that the block loses.
    pub(crate) fn dropped(self) -> DroppedVariables {
        DroppedVariables::range(self.log..self.blocks.log)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_padding_is_dropped_and_only_after_a_whole_block() {
        let rows = |tokens| ShortBlock::for_tokens(tokens).map(ShortBlock::proved_rows);
        for tokens in 0..=2 * MAX_TOKENS {
            let padded = tokens.max(65)..TokenBlocks::blocks(tokens).rows();
            assert!(
                rows(tokens).is_none_or(|rows| padded.contains(&rows)),
                "{tokens}"
            );
        }
        assert_eq!(
            [65, 69, 96, 513, 1088].map(rows),
            [68, 72, 96, 516, 1088].map(Some)
        );
        assert_eq!([33, 64, 97, 1089, 4097].map(rows), [None; 5]);
    }
}
