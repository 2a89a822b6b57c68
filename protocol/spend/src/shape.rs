//! The fixed parameters of a spend proof, and the layout of the cells in the committed rows
//! (`docs/specification/pool-proof.md`, section 3). None is configurable.
//!
//! A row holds a *tail* of random cells, one circuit column from each *group*, and *pads*: one-time
//! masks of the values that the prover sends. Those values are weighted sums of a row's cells,
//! called *kernels*. One further row, the *mask*, hides the linear combination of the rows.

use std::ops::Range;

/// log2 of the number of steps in the circuit.
pub const STEP_LOG: usize = 6;
/// Number of steps in the circuit's trace. Each step computes one permutation.
pub const STEPS: usize = 1 << STEP_LOG;
/// Number of sumcheck rounds: one for each bit of the step index, and one along the line
/// `values + X * pads`, where `X` is the round's variable, which masks the values that the prover
/// sends.
pub const ROUNDS: usize = STEP_LOG + 1;
/// Degree of a round's polynomial, which is also the number of coefficients that the prover sends.
pub const DEGREE: usize = 3;
/// Number of cells in a pad (a random masking element): the four coordinates of an extension field
/// element.
pub const PAD: usize = 4;

/// Number of committed rows that hold the circuit's columns. Column c is stored in row `c % ROWS`,
/// in group `c / ROWS`.
pub const ROWS: usize = 60;
/// Number of columns packed into each row.
pub const GROUPS: usize = 6;
/// Number of links: the ways in which a step reads first-group columns of other steps.
pub(crate) const LINKS: usize = 6;
/// Number of readings: the kernels under which the prover sends each row's value. The groups come
/// first, then the links.
pub const READINGS: usize = GROUPS + LINKS;
/// Total number of kernels. The last is the kernel of the round pads.
pub(crate) const KERNELS: usize = READINGS + 1;
/// Number of values that the prover sends: those of all rows, ordered by reading, and then the
/// mask's under each kernel.
pub const VALUES: usize = READINGS * ROWS + KERNELS;
/// Number of symbols in a leaf: one from each row, and then the coordinates of the mask's symbol.
pub const SYMBOLS: usize = ROWS + PAD;
/// Number of challenges whose eq weights combine the rows and the mask.
pub(crate) const COMBINING_LOG: usize = 6;

/// Number of random cells at the front of each row, which hide the opened symbols.
pub const TAIL: usize = 124;
/// The cells of the first row that hold the round pads, which mask the coefficients of the sumcheck
/// rounds. The other rows that hold columns have zeros there.
pub const ROUND_PADS: Range<usize> = CELLS - ROUNDS * DEGREE * PAD..CELLS;
/// Number of cells in a row, which is the dimension of the code.
pub const CELLS: usize = TAIL + GROUPS * STEPS + READINGS * PAD + ROUNDS * DEGREE * PAD;
/// log2 of the codeword length.
pub const WORD_LOG: u32 = 13;
/// Number of query positions that are drawn.
pub(crate) const QUERIES: usize = 100;
/// Bits of grinding before the query positions are drawn.
pub const GRINDING: u32 = 12;

// A tail of n cells hides n − 1 positions, and one unopened position must be hidden in addition to
// the queries. The argument for the code's distance requires even dimensions.
const _: () = assert!(
    QUERIES + 2 <= TAIL
        && TAIL.is_multiple_of(2)
        && CELLS.is_multiple_of(2)
        && ROWS < 1 << COMBINING_LOG
);

/// Returns the cells that hold a group's column, in step order.
#[must_use]
pub const fn column(group: usize) -> Range<usize> {
    TAIL + group * STEPS..TAIL + (group + 1) * STEPS
}

/// Returns the cells of the pad that masks a row's value under a reading.
#[must_use]
pub const fn pad(reading: usize) -> Range<usize> {
    let first = TAIL + GROUPS * STEPS + reading * PAD;
    first..first + PAD
}
