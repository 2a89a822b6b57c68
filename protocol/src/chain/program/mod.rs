//! A segment's circuit as a verifier contract interprets it: plain lists, no names, nothing that depends on token ids.
//!
//! [`Program::write`] gives the felts whose hash is registered, [`Program::read`] the program back. The reader refuses all
//! felts but those that the writer gives.

mod read;
mod write;

use super::felts::Felts;
use super::{ProgramError, ReadError};
use crate::circuit::expr::Source;
use crate::circuit::segment::{Coord, Eval, Factor, Value};
use crate::field::M31;
use starknet_types_core::felt::Felt;
use starknet_types_core::hash::{Poseidon, StarkHash as _};

/// Everything of a segment that its proof is checked against.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Program {
    /// Numbers that fix lengths.
    pub sizes: Sizes,
    /// Columns by size, largest first; ids ascend in a group. Offsets in the value stack follow.
    pub stack: Vec<Group>,
    /// Keys each row of the token axis may attend, `[first, end)`; `None` if nothing reads the mask.
    pub mask: Option<Vec<(u32, u32)>>,
    /// Registered parameters.
    pub params: Vec<Values>,
    /// Public columns.
    pub publics: Vec<Public>,
    /// Public selections.
    pub selections: Vec<Selected>,
    /// Tiles along k and n of each registered matrix.
    pub matrices: Vec<(usize, usize)>,
    /// Claims on registered functions.
    pub tables: Vec<TableClaim>,
    /// Products.
    pub products: Vec<Product>,
    /// Leaves of the LogUp tree in order.
    pub leaves: Vec<Leaf>,
    /// Constraints: log2 of the rows, and what must vanish.
    pub constraints: Vec<(usize, Vec<Term>)>,
    /// Relations.
    pub relations: Vec<Relation>,
}

/// Lengths and shapes; every `log` is of a number of variables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// log2 of the padded token count.
    pub token_log: usize,
    /// Real tokens.
    pub tokens: usize,
    /// Rounds of the final sumcheck.
    pub max_log: usize,
    /// Layers of the LogUp tree.
    pub tree_log: usize,
    /// Coordinates of rho.
    pub rho_len: usize,
    /// Rounds of the product sumcheck.
    pub product_vars: usize,
    /// Coordinates of r.
    pub point_len: usize,
    /// Rows of the value oracle.
    pub value_rows: usize,
    /// Rows of the weight oracle; 0 without matrices.
    pub weight_rows: usize,
    /// Tiles of the oracle of functions; 0 if this segment claims none.
    pub table_tiles: usize,
    /// log2 of a weight tile's k side.
    pub tile_k_log: usize,
    /// log2 of its n side.
    pub tile_n_log: usize,
    /// log2 of a function tile's entries.
    pub table_tile_log: usize,
    /// log2 of the heads inside a block.
    pub block_heads_log: usize,
    /// Coordinates and limbs of the boundary before.
    pub boundary_in: (usize, usize),
    /// Coordinates and limbs of the boundary after.
    pub boundary_out: (usize, usize),
    /// Most entries of a tuple.
    pub tuple_len: usize,
    /// Values of product inputs.
    pub claims: usize,
    /// The product whose value is the claimed output.
    pub pooled: Option<usize>,
}

/// Columns of one size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// log2 of their rows.
    pub log: usize,
    /// Their ids, ascending.
    pub columns: Vec<u32>,
}

/// Registered numbers over `2^log` points.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Values {
    /// Number of variables.
    pub log: usize,
    /// The numbers, reduced.
    pub values: Vec<M31>,
    /// Whether the program's felts hold only their hash.
    pub apart: bool,
}

/// Which of a statement's rows are those of the token axis. Only language models have more than one block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowBlock {
    /// Its first row.
    pub first: usize,
    /// The target of rows beyond the real ones.
    pub filling: u32,
}

/// A public column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Public {
    /// `values[t + (c << token_log)]`, c the `log_channels` bits that follow the token's and `skip` more.
    Table {
        /// Bits between the token's and the channel's.
        skip: usize,
        /// log2 of the channels.
        log_channels: usize,
        /// The numbers, reduced.
        values: Vec<M31>,
        /// Whether the program's felts hold only their hash.
        apart: bool,
    },
    /// `[c < threshold_t]` with `threshold_t = min(max(target_t - block 2^log_channels, 0), 2^log_channels)`.
    Below {
        /// log2 of the channels.
        log_channels: usize,
        /// Which block of channels.
        block: usize,
        /// Whose targets.
        rows: RowBlock,
    },
    /// `[first_i <= j < end_i]` over (query i, head, key j).
    Keys {
        /// log2 of the heads between queries and keys.
        heads_log: usize,
        /// `[first, end)` of every row of the token axis.
        visible: Vec<(u32, u32)>,
    },
}

/// A public selection over `vars` summed variables: entries `(t, k)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Selected {
    /// Number of summed variables.
    pub vars: usize,
    /// The entries.
    pub entries: Entries,
    /// Whose ids or targets.
    pub rows: RowBlock,
}

/// Entries of a selection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entries {
    /// The same for all ids.
    Fixed(Vec<(u32, u32)>),
    /// `(t, id of row t)` of every real row.
    Ids,
    /// `(s, s + target_s 2^token_log)` of every row, the filling beyond the real ones.
    Targets,
    /// Those of [`Self::Ids`] and these.
    IdsAnd(Vec<(u32, u32)>),
}

/// The value of a registered function at `rho[..vars]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TableClaim {
    /// Its first tile.
    pub first: usize,
    /// Its limbs.
    pub limbs: usize,
    /// log2 of the tiles of one limb.
    pub tiles_log: usize,
    /// log2 of its entries.
    pub vars: usize,
}

/// A sum over `2^vars` points of a product.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Product {
    /// Number of summed variables.
    pub vars: usize,
    /// Its factors.
    pub factors: Vec<Factor>,
}

/// `coef` times a product of sources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Term {
    /// Coefficient, reduced.
    pub coef: M31,
    /// At most three. A [`Source::Sum`] is the accumulator of one product.
    pub factors: Vec<Source>,
}

/// A block of leaves of the LogUp tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaf {
    /// log2 of its rows.
    pub log: usize,
    /// First entry of its fingerprints.
    pub tag: u32,
    /// Lookup or table.
    pub kind: LeafKind,
}

/// What a leaf is made of.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeafKind {
    /// A lookup.
    Lookup {
        /// Its numerator, the mask or a public column, if that is not 1.
        masked: Option<Source>,
        /// One expression per entry.
        inputs: Vec<Vec<Term>>,
    },
    /// A table.
    Table {
        /// Column of its multiplicities.
        multiplicity: u32,
        /// One column per entry.
        columns: Vec<TableColumn>,
    },
}

/// A column of a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableColumn {
    /// `index + offset`.
    Identity(M31),
    /// v of the R1 table of e.
    R1Value(u8),
    /// s of the R1 table of e.
    R1Saturated(u8),
    /// c of the R1 table of e.
    R1Clip(u8),
    /// All bits of the index but the top one.
    LowBits,
    /// The top bit.
    TopBit,
    /// A registered function of the low bits, zero where the top bit is set; by index of its claim.
    HalfFunction(usize),
    /// A registered function; by index of its claim.
    Function(usize),
    /// An offset, and numbers in bits of the index: lowest bit, number of bits, scale.
    Fields(M31, Vec<(usize, usize, M31)>),
}

/// `sum coef * Eval + constant * sum_b eq(b, hi) = sum coef * Value`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relation {
    /// Left side.
    pub terms: Vec<(M31, Eval)>,
    /// Constant, number of blocks, point over them.
    pub constant: Option<(M31, usize, Vec<Coord>)>,
    /// Right side.
    pub values: Vec<(M31, Value)>,
}

impl Program {
    /// The felts of the program.
    ///
    /// # Errors
    /// [`ProgramError::Limit`] for a circuit beyond the format.
    pub fn write(&self) -> Result<Vec<Felt>, ProgramError> {
        write::program(self)
    }

    /// The program of felts that [`Self::write`] gave.
    ///
    /// # Errors
    /// [`ReadError`] for any others, and for those of a program with lists apart; never panics, and memory stays proportional to what is given.
    pub fn read(felts: &[Felt]) -> Result<Self, ReadError> {
        Self::read_with(felts, &[])
    }

    /// As [`Self::read`], given the lists that are apart, in order.
    ///
    /// # Errors
    /// [`ReadError`], also for other lists than those whose hashes the felts hold.
    pub fn read_with(felts: &[Felt], lists: &[Vec<Felt>]) -> Result<Self, ReadError> {
        let mut r = Felts::new(felts);
        let program = read::program(&mut r, lists)?;
        r.finish()?;
        // One encoding: coefficients in order of use, each once, numbers reduced, lists sorted.
        match program.write() {
            Ok(canonical) if canonical == felts => Ok(program),
            _ => Err(ReadError::Program { at: 0, what: "it is not canonical" }),
        }
    }

    /// What is registered: the hash of the felts.
    #[must_use]
    pub fn hash(felts: &[Felt]) -> Felt {
        Poseidon::hash_array(felts)
    }

    /// Rows of the oracle of functions, for rows of `2^h`; `None` if this segment claims none or rows are shorter than a tile.
    #[must_use]
    pub fn table_rows(&self, h: usize) -> Option<usize> {
        let slots = 1usize.checked_shl(h.checked_sub(self.sizes.table_tile_log)? as u32)?;
        (!self.tables.is_empty()).then(|| self.sizes.table_tiles.div_ceil(slots).max(1))
    }

    /// Rows of the segment's oracles: matrices and functions, where there are any, then values.
    #[must_use]
    pub fn oracle_rows(&self, h: usize) -> (Option<usize>, Option<usize>, usize) {
        let weights = (!self.matrices.is_empty()).then_some(self.sizes.weight_rows);
        (weights, self.table_rows(h), self.sizes.value_rows)
    }

    /// Number of columns.
    #[must_use]
    pub fn columns(&self) -> usize {
        self.stack.iter().map(|g| g.columns.len()).sum()
    }

    /// log2 of the rows of each column, by id.
    ///
    /// # Errors
    /// [`ReadError::Program`] if the ids are not `0..columns`, each once.
    pub fn column_logs(&self) -> Result<Vec<usize>, ReadError> {
        let mut logs = vec![None; self.columns()];
        for group in &self.stack {
            for &id in &group.columns {
                match logs.get_mut(id as usize) {
                    Some(slot @ None) => *slot = Some(group.log),
                    _ => return Err(ReadError::Program { at: 0, what: "a column is missing or there twice" }),
                }
            }
        }
        logs.into_iter().collect::<Option<_>>().ok_or(ReadError::Program { at: 0, what: "a column is missing" })
    }
}
