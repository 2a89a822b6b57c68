//! The numbers of the proof, and where each cell lies in the committed rows (`docs/pool-proof.md`, section 3). None can be set.

use std::ops::Range;

/// log2 of the steps of the circuit.
pub const STEP_LOG: usize = 6;
/// Steps of the circuit, a permutation each.
pub const STEPS: usize = 1 << STEP_LOG;
/// Rounds of the sumcheck: one for each variable of a step, then the line through the values.
pub const ROUNDS: usize = STEP_LOG + 1;
/// Degree of a round's polynomial, and how many of its coefficients are said.
pub const DEGREE: usize = 3;
/// Coordinates of an element of the extension, and cells of a pad.
pub const PAD: usize = 4;

/// Rows that hold columns. Column c lies in row `c % ROWS`, in group `c / ROWS`.
pub const ROWS: usize = 60;
/// Columns in a row.
pub const GROUPS: usize = 6;
/// Ways in which a step reads other steps, of columns of the first group.
pub const LINKS: usize = 6;
/// Kernels under which the value of each row is said: groups, then links.
pub const READINGS: usize = GROUPS + LINKS;
/// All kernels: the last is that of the rounds' pads.
pub const KERNELS: usize = READINGS + 1;
/// Values that are said: of all rows, reading after reading, then of the mask under each kernel.
pub const VALUES: usize = READINGS * ROWS + KERNELS;
/// Symbols of a leaf: one of each row, then the coordinates of the mask's.
pub const SYMBOLS: usize = ROWS + PAD;
/// Challenges whose eq weights combine the rows and the mask.
pub const COMBINING_LOG: usize = 6;

/// Random cells at the front of each row.
pub const TAIL: usize = 124;
/// Cells of the rounds' pads, in the first row; the other rows that hold columns have zeros there.
pub const ROUND_PADS: Range<usize> = CELLS - ROUNDS * DEGREE * PAD..CELLS;
/// Cells of a row: the dimension of the code.
pub const CELLS: usize = TAIL + GROUPS * STEPS + READINGS * PAD + ROUNDS * DEGREE * PAD;
/// log2 of the symbols of a word.
pub const WORD_LOG: u32 = 13;
/// Positions that are drawn.
pub const QUERIES: usize = 100;
/// Bits of grinding before the positions.
pub const GRINDING: u32 = 12;

// A tail hides one position less than it has cells, and one position that is not opened must be hidden too. The distance of the code
// is argued for even dimensions.
const _: () = assert!(QUERIES + 2 <= TAIL && TAIL.is_multiple_of(2) && CELLS.is_multiple_of(2) && ROWS < 1 << COMBINING_LOG);

/// Cells of a group's column, step after step.
#[must_use]
pub const fn column(group: usize) -> Range<usize> {
    TAIL + group * STEPS..TAIL + (group + 1) * STEPS
}

/// Cells of the pad of a row's value under a reading.
#[must_use]
pub const fn pad(reading: usize) -> Range<usize> {
    let first = TAIL + GROUPS * STEPS + reading * PAD;
    first..first + PAD
}
