//! Indices of the spend circuit's columns. Each step of the trace computes one Poseidon2
//! permutation, and a note's value is split into 28-bit limbs.
//!
//! Links, through which a step reads other steps, reach only the first group of
//! [`crate::shape::ROWS`] columns, so the columns that they read come first.

use obelysk_notes::LIMBS;
use obelysk_notes::poseidon2::{FULL_ROUNDS, PARTIAL_ROUNDS, WIDTH};

/// Number of elements in a digest, which is half a permutation state.
pub const LANES: usize = WIDTH / 2;
/// Number of bits in a carry, which passes from one limb to the next in the sum that balances
/// inputs and outputs.
pub const CARRY_BITS: usize = 3;
/// Bias of a carry: its bits encode the carry plus this offset.
pub const CARRY_OFFSET: i64 = 4;

/// The first half of the permutation's output, plus [`LEFT`] in steps that compute the compression
/// function C, which hashes two digests into one. This constant and the following ones are each the
/// index of the first column of a range.
pub const DIGEST: usize = 0;
/// The second half of the permutation's output.
pub(crate) const REST: usize = DIGEST + LANES;
/// The first half of the permutation's input.
pub const LEFT: usize = REST + LANES;
/// The second half of the permutation's input.
pub const RIGHT: usize = LEFT + LANES;
/// Direction bit of a Merkle path: 1 where the node is a right child.
pub const BIT: usize = RIGHT + LANES;
/// The direction bit's contribution to the leaf index (`place` in
/// `docs/specification/pool-proof.md`).
pub(crate) const INDEX_PART: usize = BIT + 1;
/// For each limb, the low bit of one base-4 digit. A limb is range-checked by spreading its 14
/// digits over 14 steps.
pub const LOW: usize = INDEX_PART + 1;
/// For each limb, the high bit of that digit.
pub const HIGH: usize = LOW + LIMBS;
/// For each limb, that digit's contribution to the limb.
pub(crate) const PART: usize = HIGH + LIMBS;
/// The value of each limb, in the steps that need it.
pub const VALUE: usize = PART + LIMBS;
/// Each limb with a sign: positive for an input, negative for an output.
pub const SIGNED: usize = VALUE + LIMBS;
/// The bits of the carry out of each limb except the last, least significant first.
pub const CARRY: usize = SIGNED + LIMBS;
/// For each S-box, its input and then the square of its input.
pub const SBOXES: usize = CARRY + CARRY_BITS * (LIMBS - 1);
/// Total number of columns.
pub const COLUMNS: usize = SBOXES + 2 * (FULL_ROUNDS * WIDTH + PARTIAL_ROUNDS);
