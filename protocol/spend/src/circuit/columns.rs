//! The numbers of the circuit's columns. Those that links read come first, and so lie in the first group.

use obelysk_notes::LIMBS;
use obelysk_notes::poseidon2::{FULL_ROUNDS, PARTIAL_ROUNDS, WIDTH};

/// Elements of a digest, and of half a state.
pub const LANES: usize = WIDTH / 2;
/// Bits of a carry.
pub const CARRY_BITS: usize = 3;
/// What a carry's bits spell more than the carry.
pub const CARRY_OFFSET: i64 = 4;

/// The first half of what the permutation gives, plus [`LEFT`] in a step of C.
pub const DIGEST: usize = 0;
/// The second half of what it gives.
pub const REST: usize = DIGEST + LANES;
/// The first half of what it is given.
pub const LEFT: usize = REST + LANES;
/// The second half.
pub const RIGHT: usize = LEFT + LANES;
/// 1 where a path's node is a right child.
pub const BIT: usize = RIGHT + LANES;
/// What that bit adds to the index.
pub const PLACE: usize = BIT + 1;
/// For each limb the low bit of a digit.
pub const LOW: usize = PLACE + 1;
/// Its high bit.
pub const HIGH: usize = LOW + LIMBS;
/// What the digit adds to its limb.
pub const PART: usize = HIGH + LIMBS;
/// The limb, in the steps that need it.
pub const VALUE: usize = PART + LIMBS;
/// The limb of an input, or minus that of an output.
pub const SIGNED: usize = VALUE + LIMBS;
/// The bits of the carry out of each limb but the last, lowest first.
pub const CARRY: usize = SIGNED + LIMBS;
/// For each S-box what it is given, then the square of that.
pub const SBOXES: usize = CARRY + CARRY_BITS * (LIMBS - 1);
/// All columns.
pub const COLUMNS: usize = SBOXES + 2 * (FULL_ROUNDS * WIDTH + PARTIAL_ROUNDS);
