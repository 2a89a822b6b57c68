//! Defines each gate as one row of cells, with the wires and the tuples of the byte table that
//! those cells must match.
//!
//! A wire carries four M31 coordinates. A *word* of 32 bits is the wire `(low, high, 0, 0)` of its
//! two 16-bit *limbs*, because it does not fit one coordinate. Every gate that writes a word shows
//! that its limbs are in range, and the gates that read one rely on that.

mod fields;
mod gumbel;
mod philox;
#[cfg(test)]
mod tests;
mod words;

use crate::table::Relation;
use obelysk_protocol::circuit::expr::Expr;

pub(crate) use gumbel::{noise, noise_scale};
pub(crate) use philox::philox;
pub(crate) use words::mix;

/// The four coordinates of a wire, each below p.
pub type Value = [u32; 4];

/// The bits of a cell that may be any element of M31.
const M31_BITS: u32 = 31;

/// The most wires at one gate.
pub(crate) const MAX_PORTS: usize = 10;

/// Returns the wire of a word.
pub(crate) const fn limbs(word: u32) -> Value {
    [word & 0xffff, word >> 16, 0, 0]
}

/// Undoes [`limbs`].
pub(crate) const fn word(limbs: Value) -> u32 {
    limbs[0] | limbs[1] << 16
}

/// A kind of gate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Gate {
    /// `a·b + k·c` in QM31, for a fixed `k` in M31.
    MulAdd,
    /// A QM31 element and its four coordinates.
    Coordinates,
    /// An M31 element and the word below p that represents it.
    Encode,
    /// A word and its four bytes.
    Bytes,
    /// The XOR of three words.
    Xor,
    /// The mixing function G of Blake2s (RFC 7693, §3.1).
    Mix,
    /// The generator Philox4x32-10, from which sampling takes its uniform words.
    Philox,
    /// The noise that a uniform word adds to a logit.
    Gumbel,
}

impl Gate {
    /// Number of gates without those for sampling. A compressed proof and its wrap have only these.
    pub(crate) const FROZEN: usize = 6;
    /// All gates, in the order of their columns.
    pub const ALL: [Self; 8] = [
        Self::MulAdd,
        Self::Coordinates,
        Self::Encode,
        Self::Bytes,
        Self::Xor,
        Self::Mix,
        Self::Philox,
        Self::Gumbel,
    ];

    /// Returns the definition of the gate's row.
    #[must_use]
    pub fn row(self) -> Row {
        let mut row = Row::default();
        match self {
            Self::MulAdd => fields::mul_add(&mut row),
            Self::Coordinates => fields::coordinates(&mut row),
            Self::Encode => fields::encode(&mut row),
            Self::Bytes => words::bytes(&mut row),
            Self::Xor => words::triple_xor(&mut row),
            Self::Mix => words::mixing(&mut row),
            Self::Philox => philox::rounds(&mut row),
            Self::Gumbel => gumbel::sample(&mut row),
        }
        row
    }

    /// Appends the gate's *registers*: the numbers of which its cells are bit fields. They follow from the
    /// wires at its ports, and only provers need them.
    pub fn push_registers(self, wires: &[Value; MAX_PORTS], registers: &mut Vec<u32>) {
        let mut set = |values: &[u32]| registers.extend_from_slice(values);
        let [a, b, c, d, x, y, ..] = wires.map(word);
        match self {
            Self::MulAdd => set(wires[..4].as_flattened()),
            Self::Coordinates => set(&wires[0]),
            Self::Encode => set(&[b, fields::inverse_distance_from_p(b)]),
            Self::Bytes => set(&[a]),
            Self::Xor => set(&[a, b, c, a ^ b, a ^ b ^ c]),
            Self::Mix => set(&mix([a, b, c, d], [x, y]).registers),
            Self::Philox => _ = philox([a, b, c, d], [x, y], set),
            Self::Gumbel => set(&gumbel::registers(a, wires[1])),
        }
    }
}

/// A gate's row. In its expressions, column `i` is cell `i`, and the column after the last cell is
/// the fixed coefficient.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Row {
    /// The honest value of each cell. Only the ports, lookups and constraints bind a prover.
    pub cells: Vec<Cell>,
    /// Whether the row has a fixed coefficient.
    pub has_coefficient: bool,
    /// The gate's wires.
    pub ports: Vec<Port>,
    /// The tuples that must be in the byte table.
    pub lookups: Vec<(Relation, Vec<Expr>)>,
    /// The expressions that must be 0.
    pub constraints: Vec<Expr>,
}

/// A bit field of a register.
#[derive(Clone, Copy, Debug)]
pub struct Cell {
    register: usize,
    first_bit: u32,
    bits: u32,
}

impl Cell {
    /// Returns the cell's value.
    #[inline]
    #[must_use]
    pub const fn of(self, registers: &[u32]) -> u32 {
        registers[self.register] >> self.first_bit & ((1 << self.bits) - 1)
    }
}

/// The place where a wire meets a gate.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Port {
    /// The fixed columns that it has.
    pub role: Role,
    /// The wire's first coordinates. The others are 0.
    pub value: Vec<Expr>,
}

/// Says whether a port reads or writes its wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Role {
    /// It reads the wire at a fixed address.
    Read,
    /// It has a fixed address and a fixed numerator: 1 to read, or minus the number of readers to
    /// write. So one gate converts in both directions, checks a result, or supplies a hint.
    ReadOrWrite,
    /// It has the previous port's numerator, and the next address. This saves two columns.
    Following,
}

impl Row {
    /// Returns the number of its cells, with the fixed ones.
    pub(crate) fn width(&self) -> usize {
        let fixed_cells = |port: &Port| match port.role {
            Role::Read => 1,
            Role::ReadOrWrite => 2,
            Role::Following => 0,
        };
        let wiring: usize = self.ports.iter().map(fixed_cells).sum();
        self.cells.len() + usize::from(self.has_coefficient) + wiring
    }

    /// Adds a cell.
    fn cell(&mut self, register: usize, first_bit: u32, bits: u32) -> Expr {
        self.cells.push(Cell {
            register,
            first_bit,
            bits,
        });
        Expr::col(self.cells.len() as u32 - 1)
    }

    fn port(&mut self, role: Role, value: impl Into<Vec<Expr>>) {
        let value = value.into();
        self.ports.push(Port { role, value });
    }

    fn look_up(&mut self, relation: Relation, tuple: impl Into<Vec<Expr>>) {
        self.lookups.push((relation, tuple.into()));
    }
}
