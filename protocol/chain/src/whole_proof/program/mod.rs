//! Defines a *program*: a segment's circuit in the form that the verifier contract interprets. It
//! consists of plain lists, has no names, and does not depend on the token ids.
//!
//! An *oracle* is a committed matrix of weights, function tables or values, and a *tile* is a block
//! of a weight matrix or table within one. A *detached* list is sent in a call of its own.
//!
//! [`Program::write`] encodes a program as the felts whose hash is registered, and
//! [`Program::read`] decodes them. The decoder rejects any felts that the encoder would not
//! produce.

mod read;
mod write;

use super::lists::lists;
use crate::felts::Felts;
use crate::{ProgramError, ReadError};
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::{Coord, Eval, Factor, Value};
use obelysk_protocol::field::M31;
use starknet_types_core::felt::Felt;
use starknet_types_core::hash::{Poseidon, StarkHash as _};

/// The description of a segment that its proof is checked against.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Program {
    /// The sizes that determine the lengths in the proof.
    pub sizes: Sizes,
    /// Committed columns, grouped by size, largest first, with ascending ids in each group. This
    /// order determines their offsets in the value oracle.
    pub stack: Vec<Group>,
    /// For each row of the token axis, the keys `[first, end)` that it may attend to. `None` if
    /// nothing reads the attention mask.
    pub(crate) mask: Option<Vec<(u32, u32)>>,
    /// Registered parameters.
    pub(crate) params: Vec<Values>,
    /// Public columns.
    pub publics: Vec<Public>,
    /// Public selections.
    pub selections: Vec<ProgramSelection>,
    /// Number of tiles of each weight matrix along its input axis (k) and output axis (n).
    pub matrices: Vec<(usize, usize)>,
    /// Claims on registered functions, the lookup table columns that are given by their entries.
    pub(crate) tables: Vec<TableClaim>,
    /// The products that the product sumcheck proves.
    pub products: Vec<Product>,
    /// Blocks of leaves of the LogUp tree, in order.
    pub leaves: Vec<Leaf>,
    /// Constraints, each as log2 of its number of rows and the expression that must be zero in
    /// every row.
    pub constraints: Vec<(usize, Vec<Term>)>,
    /// Linear relations between column evaluations and claimed values.
    pub relations: Vec<Relation>,
}

/// The sizes of a program. A field whose name ends in `log` is a base-2 logarithm, that is, a
/// number of variables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sizes {
    /// log2 of the padded token count.
    pub(crate) token_log: usize,
    /// Number of real (non-padding) tokens.
    pub tokens: usize,
    /// Number of rounds of the final sumcheck, which is the number of variables of the largest
    /// column.
    pub(crate) max_log: usize,
    /// Number of layers of the LogUp tree.
    pub(crate) tree_log: usize,
    /// Number of coordinates of rho, the point at which lookups, constraints and accumulators are
    /// claimed.
    pub(crate) rho_len: usize,
    /// Number of rounds of the product sumcheck.
    pub(crate) product_vars: usize,
    /// Number of coordinates of r, the point at which the final sumcheck ends.
    pub(crate) point_len: usize,
    /// Number of rows of the value oracle.
    pub value_rows: usize,
    /// Number of rows of the weight oracle; 0 if the segment has no matrices.
    pub(crate) weight_rows: usize,
    /// Number of tiles in the function oracle; 0 if this segment claims no function.
    pub(crate) table_tiles: usize,
    /// log2 of a weight tile's side along the input axis (k).
    pub tile_k_log: usize,
    /// log2 of a weight tile's side along the output axis (n).
    pub tile_n_log: usize,
    /// log2 of the number of entries in a function tile.
    pub table_tile_log: usize,
    /// log2 of the number of attention heads in a block.
    pub(crate) block_heads_log: usize,
    /// For the input boundary: the number of coordinates of its point, and the number of limbs.
    pub(crate) boundary_in: (usize, usize),
    /// For the output boundary: the number of coordinates of its point, and the number of limbs.
    pub(crate) boundary_out: (usize, usize),
    /// Largest number of entries in a lookup tuple.
    pub(crate) tuple_len: usize,
    /// Number of claimed evaluations of product inputs.
    pub claims: usize,
    /// For an encoder's head, the index of the product whose value is the claimed output.
    pub pooled: Option<usize>,
}

/// The committed columns of one size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Group {
    /// log2 of the number of rows of each column.
    pub(crate) log: usize,
    /// Column ids, ascending.
    pub columns: Vec<u32>,
}

/// A registered parameter: values over `2^log` points.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Values {
    /// Number of variables.
    pub log: usize,
    /// The values, reduced mod p.
    pub values: Vec<M31>,
    /// Whether the list is detached: the encoded program holds only its hash.
    pub apart: bool,
}

/// The block of the statement's rows that the token axis covers. Only int16 decoders have more than
/// one block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RowBlock {
    /// Index of the block's first row.
    pub first: usize,
    /// The target token of padding rows.
    pub(crate) filling: u32,
}

/// A public column.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Public {
    /// `values[t + (c << token_log)]`, where t is the token index and c is given by the
    /// `log_channels` bits that start `skip` bits above the token bits.
    Table {
        /// Number of bits between the token bits and the channel bits.
        skip: usize,
        /// log2 of the number of channels.
        log_channels: usize,
        /// The values, reduced mod p.
        values: Vec<M31>,
        /// Whether the list is detached: the encoded program holds only its hash.
        apart: bool,
    },
    /// The indicator `[c < threshold_t]` with `threshold_t = min(max(target_t - block
    /// 2^log_channels, 0),
    /// 2^log_channels)`, where `c` is a logit's index in its block and `target_t` is the claimed next token of row `t`.
    /// It marks the logits of one block that precede the claimed token.
    Below {
        /// log2 of the number of channels.
        log_channels: usize,
        /// Index of the block of channels.
        block: usize,
        /// The block of rows whose targets give the thresholds.
        rows: RowBlock,
    },
    /// An attention mask: the indicator `[first_i <= j < end_i]`, indexed by (query i, head, key
    /// j).
    Keys {
        /// Number of head bits between the query bits and the key bits.
        heads_log: usize,
        /// The visible keys `[first, end)` of every row of the token axis.
        visible: Vec<(u32, u32)>,
    },
}

/// A public selection: a sparse 0/1 matrix with entries `(t, k)`, where t is a row of the token
/// axis and k indexes `vars` summed variables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProgramSelection {
    /// Number of summed variables.
    pub(crate) vars: usize,
    /// The entries.
    pub entries: Entries,
    /// The block of rows whose token ids or targets give the entries.
    pub rows: RowBlock,
}

/// The entries of a selection, as a function of the token ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Entries {
    /// Entries that do not depend on the token ids.
    Fixed(Vec<(u32, u32)>),
    /// `(t, id of row t)` for every real row t.
    Ids,
    /// `(s, s + target_s 2^token_log)` for every row s. Padding rows use `RowBlock::filling` as
    /// their target.
    Targets,
    /// The entries of [`Self::Ids`], plus these fixed entries.
    IdsAnd(Vec<(u32, u32)>),
}

/// A claim on the value of a registered function at `rho[..vars]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TableClaim {
    /// Index of the function's first tile in the function oracle.
    pub first: usize,
    /// Number of base-256 digits (limbs) of each entry.
    pub limbs: usize,
    /// log2 of the number of tiles in one limb.
    pub tiles_log: usize,
    /// log2 of the function's number of entries.
    pub vars: usize,
}

/// The sum of a product of factors over `2^vars` points.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Product {
    /// Number of summed variables.
    pub(crate) vars: usize,
    /// The factors.
    pub factors: Vec<Factor>,
}

/// `coef` times a product of sources.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Term {
    /// The coefficient, reduced mod p.
    pub coef: M31,
    /// At most three sources. Here a [`Source::Sum`] denotes the accumulator of a single product.
    pub factors: Vec<Source>,
}

/// A block of leaves of the LogUp tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leaf {
    /// log2 of the number of rows.
    pub(crate) log: usize,
    /// The table's tag, which is the constant term of every fingerprint.
    pub tag: u32,
    /// Whether the leaves belong to a lookup or to a table.
    pub kind: LeafKind,
}

/// The contents of a block of LogUp leaves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LeafKind {
    /// A lookup.
    Lookup {
        /// The numerator: the attention mask or a public column. `None` means 1.
        masked: Option<Source>,
        /// One expression per entry of the tuple.
        inputs: Vec<Vec<Term>>,
    },
    /// A table.
    Table {
        /// Id of the committed column that holds the multiplicities.
        multiplicity: u32,
        /// One column per entry of the tuple.
        columns: Vec<TableColumn>,
    },
}

/// A column of a lookup table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TableColumn {
    /// `index + offset`.
    Identity(M31),
    /// Column v of the R1 table, which rounds e bits off an accumulator and clips it to 16 bits:
    /// the remainder and the bits beyond 16. The variant holds the shift e.
    R1Value(u8),
    /// Column s of the R1 table for the shift e: 1 where the value saturates, else 0.
    R1Saturated(u8),
    /// Column c of the R1 table for the shift e: the clipped value where the value saturates,
    /// else 0.
    R1Clip(u8),
    /// The row index without its top bit.
    LowBits,
    /// The top bit of the row index.
    TopBit,
    /// A registered function of the low bits that is zero where the top bit is set. Holds the index
    /// of the function's claim.
    HalfFunction(usize),
    /// A registered function. Holds the index of the function's claim.
    Function(usize),
    /// An offset plus a scaled sum of bit fields of the row index. Each field is (lowest bit,
    /// number of bits, scale).
    Fields(M31, Vec<(usize, usize, M31)>),
}

/// The linear relation `sum coef * Eval + constant * sum_b eq(b, hi) = sum coef * Value`, where `b`
/// runs over the blocks of channels.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Relation {
    /// Left-hand side: evaluations of committed columns.
    pub terms: Vec<(M31, Eval)>,
    /// The constant, the number of blocks that it applies to, and the point `hi` over the block
    /// index.
    pub(crate) constant: Option<(M31, usize, Vec<Coord>)>,
    /// Right-hand side: claimed values.
    pub values: Vec<(M31, Value)>,
}

impl Program {
    /// Encodes the program as felts.
    ///
    /// # Errors
    /// [`ProgramError::Limit`] if the circuit exceeds the program format.
    pub fn write(&self) -> Result<Vec<Felt>, ProgramError> {
        write::write_program(self, |list| Self::hash(&list.felts()))
    }

    /// Returns the length of [`Self::write`]'s result, without the time that hashing lists takes.
    pub(crate) fn felts(&self) -> Result<usize, ProgramError> {
        write::program_felts(self)
    }

    /// Returns whether the encoded program decodes to this one. The decoder skips the hashes of
    /// detached lists, so they are not computed.
    pub(crate) fn round_trips(&self) -> Result<bool, ProgramError> {
        let felts = write::write_program(self, |_| Felt::ZERO)?;
        let detached = lists(self).filter(|list| list.apart);
        let detached: Vec<_> = detached.map(|list| list.felts()).collect();
        let mut reader = Felts::new(&felts);
        let decoded = read::read_program(&mut reader, &detached);
        Ok(decoded.as_ref() == Ok(self) && reader.finish().is_ok())
    }

    /// Decodes the output of [`Self::write`]. Never panics, and allocates memory in proportion to
    /// the input.
    ///
    /// # Errors
    /// [`ReadError`] for any other felts, and for a program with detached lists (see
    /// [`Self::read_with`]).
    pub fn read(felts: &[Felt]) -> Result<Self, ReadError> {
        Self::read_with(felts, &[])
    }

    /// Like [`Self::read`], given the program's detached lists in order.
    ///
    /// # Errors
    /// [`ReadError`] as for [`Self::read`], and if the lists do not match the hashes in `felts`.
    pub fn read_with(felts: &[Felt], lists: &[Vec<Felt>]) -> Result<Self, ReadError> {
        let mut reader = Felts::new(felts);
        let program = read::read_program(&mut reader, lists)?;
        reader.finish()?;
        // Re-encoding enforces a unique encoding: each coefficient once and in order of first use,
        // numbers reduced, lists sorted.
        match program.write() {
            Ok(canonical) if canonical == felts => Ok(program),
            _ => Err(ReadError::Program {
                at: 0,
                what: "it is not canonical",
            }),
        }
    }

    /// Returns the hash of an encoded program, which is the value registered on chain.
    #[must_use]
    pub fn hash(felts: &[Felt]) -> Felt {
        Poseidon::hash_array(felts)
    }

    /// Returns the number of rows of the function oracle, for rows of length `2^h`. Returns `None`
    /// if this segment claims no function or a row is shorter than a tile.
    #[must_use]
    pub(crate) fn table_rows(&self, h: usize) -> Option<usize> {
        let slots = 1usize.checked_shl(h.checked_sub(self.sizes.table_tile_log)? as u32)?;
        (!self.tables.is_empty()).then(|| self.sizes.table_tiles.div_ceil(slots).max(1))
    }

    /// Returns the number of rows of the segment's weight, function and value oracles. The first
    /// two are `None` if the segment does not use them.
    #[must_use]
    pub fn oracle_rows(&self, h: usize) -> (Option<usize>, Option<usize>, usize) {
        let weights = (!self.matrices.is_empty()).then_some(self.sizes.weight_rows);
        (weights, self.table_rows(h), self.sizes.value_rows)
    }

    /// Returns the number of committed columns.
    #[must_use]
    pub(crate) fn columns(&self) -> usize {
        self.stack.iter().map(|group| group.columns.len()).sum()
    }

    /// Returns log2 of each column's number of rows, indexed by column id.
    ///
    /// # Errors
    /// [`ReadError::Program`] unless each id in `0..columns` occurs exactly once.
    pub(crate) fn column_logs(&self) -> Result<Vec<usize>, ReadError> {
        let mut logs = vec![None; self.columns()];
        for group in &self.stack {
            for &id in &group.columns {
                match logs.get_mut(id as usize) {
                    Some(slot @ None) => *slot = Some(group.log),
                    _ => {
                        return Err(ReadError::Program {
                            at: 0,
                            what: "a column id is out of range or duplicated",
                        });
                    }
                }
            }
        }
        logs.into_iter()
            .collect::<Option<_>>()
            .ok_or(ReadError::Program {
                at: 0,
                what: "a column is missing",
            })
    }
}
