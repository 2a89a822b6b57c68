//! Defines the rows of the gates on words. They need only lookups: an XOR is looked up byte by byte,
//! which also shows that its operands are bytes, and a rotation only renames the pieces.

use super::{Role, Row};
use crate::table::Relation;
use obelysk_protocol::circuit::expr::Expr;
use std::array::from_fn;

/// The rotations to the right in the four steps of G.
const ROTATIONS: [u32; 4] = [16, 12, 8, 7];
/// Number of words that G reads. Each step's sum and XOR follow them in the registers.
const MIX_INPUTS: usize = 6;

/// The result of G.
pub(crate) struct Mixed {
    pub state: [u32; 4],
    pub registers: [u32; MIX_INPUTS + 2 * ROTATIONS.len()],
}

/// Computes G on four words of the state and two of the message.
pub(crate) fn mix(mut state: [u32; 4], message: [u32; 2]) -> Mixed {
    let mut registers = [0; _];
    registers[..4].copy_from_slice(&state);
    registers[4..MIX_INPUTS].copy_from_slice(&message);
    for (step, added) in [message[0], 0, message[1], 0].into_iter().enumerate() {
        let [a, b, c, d] = state;
        let sum = a.wrapping_add(b).wrapping_add(added);
        registers[MIX_INPUTS + 2 * step] = sum;
        registers[MIX_INPUTS + 2 * step + 1] = d ^ sum;
        // The two halves of the state take turns.
        state = [c, (d ^ sum).rotate_right(ROTATIONS[step]), sum, b];
    }
    Mixed { state, registers }
}

/// A word as a sum of cells, each with the position of its lowest bit.
pub(super) struct Pieces(Vec<(u32, Expr)>);

impl Pieces {
    /// Adds the cells of a register, which is cut every `bits` bits.
    pub(crate) fn new(row: &mut Row, register: usize, bits: u32) -> Self {
        let starts = (0..32).step_by(bits as usize);
        Self(
            starts
                .map(|bit| (bit, row.cell(register, bit, bits)))
                .collect(),
        )
    }

    /// Returns a word without cells.
    pub(crate) fn constant(word: u32) -> Self {
        let limb = |bit: u32| (bit, Expr::constant((word >> bit & 0xffff).into()));
        Self(vec![limb(0), limb(16)])
    }

    /// Requires that its pieces are bytes.
    pub(crate) fn check_bytes(&self, row: &mut Row) {
        for pair in self.bytes().chunks(2) {
            row.look_up(Relation::Bytes, pair);
        }
    }

    /// Returns the word's `N` digits of equal width. No piece may lie across two of them.
    fn digits<const N: usize>(&self) -> [Expr; N] {
        let width = 32 / N as u32;
        from_fn(|digit| {
            let pieces = self.0.iter().filter(|(bit, _)| bit / width == digit as u32);
            pieces
                .map(|(bit, cell)| cell.clone().scale(1 << (bit % width)))
                .sum()
        })
    }

    pub(crate) fn limbs(&self) -> [Expr; 2] {
        self.digits()
    }

    pub(crate) fn bytes(&self) -> [Expr; 4] {
        self.digits()
    }

    /// Adds the cells of `self ^ other`, which is in `register`, and returns it rotated to the right.
    pub(crate) fn xor(&self, row: &mut Row, other: &Self, register: usize, rotation: u32) -> Self {
        let mut pieces = Vec::new();
        for ((byte, a), b) in (0..).zip(self.bytes()).zip(other.bytes()) {
            // A byte is cut where the rotation brings it to a boundary. After 7 bits G ends, so only
            // the boundaries of limbs matter.
            let (relation, widths): (_, &[u32]) = match rotation {
                12 => (Relation::XorNibbles, &[4, 4]),
                7 if byte % 2 == 0 => (Relation::XorTopBit, &[7, 1]),
                _ => (Relation::Xor, &[8]),
            };
            let mut tuple = vec![a, b];
            let mut bit = 8 * byte;
            for &width in widths {
                let cell = row.cell(register, bit, width);
                tuple.push(cell.clone());
                pieces.push(((bit + 32 - rotation) % 32, cell));
                bit += width;
            }
            row.look_up(relation, tuple);
        }
        Self(pieces)
    }

    /// Returns the carry out of each limb, if this word is the sum of `terms` modulo 2^32.
    ///
    /// `terms + carry in = limb + 2^16 carry` defines a carry in the field. If it is below 16, both
    /// sides are far below p, so the equation holds for integers and the limb is right.
    pub(crate) fn carries(&self, terms: &[&Self]) -> [Expr; 2] {
        let mut carry = Expr::default();
        from_fn(|limb| {
            let total: Expr = terms.iter().map(|term| term.limbs()[limb].clone()).sum();
            // 2^15 is the inverse of 2^16.
            carry = (total + carry.clone() - self.limbs()[limb].clone()).scale(1 << 15);
            carry.clone()
        })
    }
}

/// The ports are a word, and each of its bytes.
pub(super) fn bytes(row: &mut Row) {
    let word = Pieces::new(row, 0, 8);
    row.port(Role::ReadOrWrite, word.limbs());
    word.check_bytes(row);
    for byte in word.bytes() {
        row.port(Role::ReadOrWrite, [byte]);
    }
}

/// The ports are three words, and their XOR.
pub(super) fn triple_xor(row: &mut Row) {
    let [a, b, c] = from_fn(|register| Pieces::new(row, register, 8));
    let result = a.xor(row, &b, 3, 0).xor(row, &c, 4, 0);
    for input in [a, b, c] {
        row.port(Role::Read, input.limbs());
    }
    row.port(Role::ReadOrWrite, result.limbs());
}

/// The ports are four words of the state, two of the message, and the four new words.
pub(super) fn mixing(row: &mut Row) {
    // Only `b` and `d` are XORed as they come, and so need bytes.
    let widths = [16, 8, 16, 8, 16, 16];
    let [a, b, c, d, x, y] = from_fn(|register| {
        let input = Pieces::new(row, register, widths[register]);
        row.port(Role::Read, input.limbs());
        input
    });
    let zero = Pieces(Vec::new());
    let mut state = [a, b, c, d];
    let mut carries = Vec::new();
    for (step, added) in [&x, &zero, &y, &zero].into_iter().enumerate() {
        let [a, b, c, d] = state;
        let register = MIX_INPUTS + 2 * step;
        let sum = Pieces::new(row, register, 8);
        carries.extend(sum.carries(&[&a, &b, added]));
        state = [c, d.xor(row, &sum, register + 1, ROTATIONS[step]), sum, b];
    }
    for carries in carries.chunks(4) {
        row.look_up(Relation::Nibbles, carries);
    }
    row.port(Role::ReadOrWrite, state[0].limbs());
    for output in &state[1..] {
        row.port(Role::Following, output.limbs());
    }
}
