//! Lays out a model's *registered functions* (the tabulated columns of its lookup tables) in one
//! oracle (a committed matrix), so that they can be committed and opened instead of being evaluated
//! by the verifier.
//!
//! The oracle holds each distinct function once, in order of first use, so the layout follows from
//! the descriptor alone. A function of n variables has `2^n` entries, padded with zeros. Each entry
//! is written as `sum_l 256^l digit_l`, with digits in `[-128, 127]` and as many digits (limbs) as
//! the function's entries need. The digits are stored limb after limb, low limb first, in tiles of
//! `2^t` entries, and the tiles fill rows of `2^h` entries. A function that is smaller than a tile
//! is repeated to fill it, so the tile's multilinear extension equals the function's.

use super::attention::ExpTables;
use super::descriptor::Descriptor;
use super::segment::Circuit;
use super::table::TableColumn;
use super::{BuildError, PublicInput, Sequence, build, segment_count};
use std::sync::Arc;

/// log2 of the base of the digits.
pub(crate) const LIMB_LOG: usize = 8;
/// Maximum number of digits of an entry. Five digits hold any `i32`.
const MAX_LIMBS: usize = 5;
/// log2 of the maximum number of tiles in a row. It bounds the verifier's work, because a claim on
/// functions has one weight per tile.
const MAX_ROW_TILES_LOG: usize = 3;

/// One registered function.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Function {
    /// The function's entries. Missing entries at the end are zero.
    pub values: Arc<Vec<i32>>,
    /// log2 of the number of entries.
    pub vars: usize,
    /// Number of digits of each entry.
    pub limbs: usize,
    /// Index of the function's first tile.
    pub first: usize,
}

impl Function {
    /// Returns log2 of the number of tiles in one limb.
    #[must_use]
    pub fn tiles_log(&self, tile_log: usize) -> usize {
        self.vars.saturating_sub(tile_log)
    }
}

/// The layout of all of a model's registered functions in the function oracle.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FunctionLayout {
    /// The distinct functions, in order of first use.
    pub functions: Vec<Function>,
    /// log2 of the number of entries in a row.
    pub row_log: usize,
    /// log2 of the number of entries in a tile.
    pub tile_log: usize,
    /// Total number of tiles.
    pub tiles: usize,
}

/// Returns a table column's registered function and its number of variables, or `None` if the
/// column has a closed form.
#[must_use]
pub fn function_of(column: &TableColumn, log_size: usize) -> Option<(&Arc<Vec<i32>>, usize)> {
    match column {
        TableColumn::Function(f) => Some((f, log_size)),
        TableColumn::HalfFunction(f) => Some((f, log_size.saturating_sub(1))),
        _ => None,
    }
}

/// Converts a circuit to the form that is proved when functions are opened. The contract has no
/// closed form for a column whose first row is removed ([`TableColumn::Later`]), so such a column
/// becomes a registered function with the same values.
#[must_use]
pub fn for_opening(mut circuit: Circuit) -> Circuit {
    for table in &mut circuit.tables {
        let log_size = table.log_size;
        for column in table
            .columns
            .iter_mut()
            .filter(|column| matches!(column, TableColumn::Later(_)))
        {
            // Reducing mod p (which is `i32::MAX`) keeps the field element, and makes the value fit
            // in an `i32`.
            let values = (0..1usize << log_size)
                .map(|row| (column.value(row, log_size) % i64::from(i32::MAX)) as i32)
                .collect();
            *column = TableColumn::Function(Arc::new(values));
        }
    }
    circuit
}

/// Returns the function and number of variables of each function claim of a circuit, ordered by
/// table and then by column.
pub fn claimed_functions(circuit: &Circuit) -> impl Iterator<Item = (&Arc<Vec<i32>>, usize)> {
    circuit.tables.iter().flat_map(|t| {
        t.columns
            .iter()
            .filter_map(|column| function_of(column, t.log_size))
    })
}

/// Returns the smallest input that a model accepts. A segment's tables are the same for every
/// input.
fn smallest_input(descriptor: &Descriptor) -> PublicInput {
    match descriptor {
        Descriptor::Encoder(e) => PublicInput {
            ids: vec![0],
            sequences: Vec::new(),
            output: vec![0; e.width as usize],
        },
        Descriptor::Int8(_) | Descriptor::Int16(_) => {
            let sequences = vec![Sequence::greedy(1, 1)];
            PublicInput {
                ids: vec![0; 2],
                sequences,
                output: Vec::new(),
            }
        }
    }
}

impl FunctionLayout {
    /// Computes the layout for a model.
    ///
    /// # Errors
    /// [`BuildError`] if no circuits can be built from the descriptor.
    pub fn of_model(descriptor: &Descriptor, exp: &ExpTables) -> Result<Self, BuildError> {
        let input = smallest_input(descriptor);
        let mut out = Self::empty(usize::from(descriptor.row_log()));
        (0..segment_count(descriptor)).try_for_each(|s| {
            build(descriptor, exp, &input, s)
                .map(|circuit| out.add_functions(&for_opening(circuit)))
        })?;
        Ok(out.assign_tiles())
    }

    /// Computes the layout for rows of `2^row_log` entries, from the circuits of all segments. The
    /// circuits must be in order and converted by [`for_opening`].
    pub fn of<'a>(circuits: impl IntoIterator<Item = &'a Circuit>, row_log: usize) -> Self {
        let mut out = Self::empty(row_log);
        circuits
            .into_iter()
            .for_each(|circuit| out.add_functions(circuit));
        out.assign_tiles()
    }

    fn empty(row_log: usize) -> Self {
        Self {
            row_log,
            tile_log: row_log,
            ..Self::default()
        }
    }

    /// Appends the circuit's functions that the layout does not have yet, and caps the tile size.
    fn add_functions(&mut self, circuit: &Circuit) {
        if claimed_functions(circuit).next().is_some() {
            // A tile is evaluated at the first `tile_log` coordinates of LogUp's point rho, and rho
            // is only guaranteed as many coordinates as the segment's largest table has variables.
            self.tile_log = circuit
                .tables
                .iter()
                .map(|t| t.log_size)
                .max()
                .unwrap_or(0)
                .min(self.tile_log);
        }
        for (values, vars) in claimed_functions(circuit) {
            if self.find(values, vars).is_none() {
                self.functions.push(Function {
                    values: values.clone(),
                    vars,
                    limbs: limb_count(values),
                    first: 0,
                });
            }
        }
    }

    /// Chooses the tile size, and assigns each function its first tile.
    fn assign_tiles(mut self) -> Self {
        let min_vars = self
            .functions
            .iter()
            .map(|f| f.vars)
            .fold(self.row_log, usize::min);
        self.tile_log = min_vars
            .max(self.row_log.saturating_sub(MAX_ROW_TILES_LOG))
            .min(self.tile_log);
        self.tiles = 0;
        for f in &mut self.functions {
            f.first = self.tiles;
            self.tiles += f.limbs << f.tiles_log(self.tile_log);
        }
        self
    }

    fn find(&self, values: &Arc<Vec<i32>>, vars: usize) -> Option<&Function> {
        self.functions
            .iter()
            .find(|f| f.vars == vars && (Arc::ptr_eq(&f.values, values) || f.values == *values))
    }

    /// Returns the function of each of a circuit's claims, or `None` if any is missing from the
    /// layout.
    #[must_use]
    pub fn functions_of(&self, circuit: &Circuit) -> Option<Vec<&Function>> {
        claimed_functions(circuit)
            .map(|(values, vars)| self.find(values, vars))
            .collect()
    }

    /// Returns the number of rows of the oracle. Without any function, the oracle has one row of
    /// zeros.
    #[must_use]
    pub fn rows(&self) -> usize {
        self.tiles
            .div_ceil(1 << (self.row_log - self.tile_log))
            .max(1)
    }

    /// Returns the oracle's contents: the digits of all functions, padded with zeros to whole rows.
    #[must_use]
    pub fn stack(&self) -> Vec<i8> {
        let mut out = vec![0; self.rows() << self.row_log];
        for f in &self.functions {
            let start = f.first << self.tile_log;
            let size = f.vars.max(self.tile_log);
            for (k, &v) in f.values.iter().enumerate() {
                for (limb, digit) in balanced_digits(v).into_iter().take(f.limbs).enumerate() {
                    let first = start + (limb << size);
                    (k..1 << size)
                        .step_by(1 << f.vars)
                        .for_each(|at| out[first + at] = digit);
                }
            }
        }
        out
    }
}

/// Returns the balanced base-256 digits of `v`, low digit first.
fn balanced_digits(v: i32) -> [i8; MAX_LIMBS] {
    let mut remaining = i64::from(v);
    [(); MAX_LIMBS].map(|()| {
        let digit = remaining as u8 as i8;
        remaining = (remaining - i64::from(digit)) >> LIMB_LOG;
        digit
    })
}

/// Returns the smallest number of digits, at least one, that holds every entry. d digits hold
/// `-128 (256^d - 1) / 255 ..= 127 (256^d - 1) / 255`.
fn limb_count(values: &[i32]) -> usize {
    let (low, high) = values.iter().fold((0, 0), |(low, high), &v| {
        (low.min(i64::from(v)), high.max(i64::from(v)))
    });
    let fits = |d: &usize| {
        let ones = ((1i64 << (LIMB_LOG * d)) - 1) / 255;
        -128 * ones <= low && high <= 127 * ones
    };
    (1..MAX_LIMBS).find(fits).unwrap_or(MAX_LIMBS)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::circuit::table::{RowIndex, Table};

    fn circuit_with_tables(tables: Vec<(usize, Vec<TableColumn>)>) -> Circuit {
        let table = |(log_size, columns)| Table {
            name: "t".into(),
            tag: 1,
            log_size,
            columns,
            index: RowIndex::First { offset: 0 },
            multiplicity: 0,
        };
        Circuit {
            tables: tables.into_iter().map(table).collect(),
            ..Circuit::default()
        }
    }

    fn function(values: &[i32]) -> TableColumn {
        TableColumn::Function(Arc::new(values.to_vec()))
    }

    #[test]
    fn limb_count_is_minimal() {
        let small_cases = [
            (0, 1),
            (127, 1),
            (-128, 1),
            (128, 2),
            (-129, 2),
            (127 * 257, 2),
            (127 * 257 + 1, 3),
            (-128 * 257, 2),
        ];
        let large_cases = [
            (-128 * 257 - 1, 3),
            (127 * 65_793, 3),
            (127 * 65_793 + 1, 4),
            (i32::MIN, 4),
            (i32::MAX, 5),
        ];
        for (v, expected) in small_cases.into_iter().chain(large_cases) {
            assert_eq!(limb_count(&[v]), expected, "{v}");
            assert_eq!(limb_count(&[0, v, 1]), expected, "{v}");
            let digits = balanced_digits(v);
            assert_eq!(
                digits
                    .iter()
                    .rev()
                    .fold(0i64, |sum, &d| (sum << 8) + i64::from(d)),
                i64::from(v)
            );
            assert!(
                digits[expected..].iter().all(|&d| d == 0),
                "{v}: {digits:?}"
            );
        }
        assert_eq!(limb_count(&[]), 1);
    }

    #[test]
    fn a_function_smaller_than_a_tile_fills_it() {
        let small = vec![1, 300];
        let large = (0..16).collect::<Vec<_>>();
        let layout = FunctionLayout::of(
            [&circuit_with_tables(vec![
                (1, vec![function(&small)]),
                (4, vec![function(&large)]),
            ])],
            6,
        );
        assert_eq!((layout.tile_log, layout.tiles, layout.rows()), (3, 4, 1));
        let tiles: Vec<_> = layout.stack().chunks(8).map(<[i8]>::to_vec).collect();
        assert_eq!(tiles[..2], [[1, 44].repeat(4), [0, 1].repeat(4)]);
        assert_eq!(tiles[2..4].concat(), (0..16).collect::<Vec<i8>>());
        // A tile is never larger than a segment's largest table, which determines how many
        // coordinates the tile's point can have.
        let separate = FunctionLayout::of(
            [
                &circuit_with_tables(vec![(1, vec![function(&small)])]),
                &circuit_with_tables(vec![(4, vec![function(&large)])]),
            ],
            6,
        );
        assert_eq!((separate.tile_log, separate.tiles), (1, 2 + 8));
    }

    #[test]
    fn contents_are_laid_out_once_in_order_of_first_use() {
        let a = vec![1, 2, 300, -4];
        let b = vec![5, 6];
        let half = TableColumn::HalfFunction(Arc::new(b.clone()));
        let first = circuit_with_tables(vec![
            (2, vec![TableColumn::LowBits, half]),
            (2, vec![function(&a), function(&a)]),
        ]);
        // The same entries padded to a larger size count as a different function.
        let second = circuit_with_tables(vec![(1, vec![function(&b)]), (2, vec![function(&b)])]);
        let layout = FunctionLayout::of([&first, &second], 3);
        let listed: Vec<_> = layout
            .functions
            .iter()
            .map(|f| (f.values.to_vec(), f.vars, f.limbs, f.first))
            .collect();
        assert_eq!(listed, [(b.clone(), 1, 1, 0), (a, 2, 2, 1), (b, 2, 1, 5)]);
        assert_eq!((layout.tile_log, layout.tiles, layout.rows()), (1, 7, 2));
        assert_eq!(
            layout.stack(),
            [5, 6, 1, 2, 44, -4, 0, 0, 1, 0, 5, 6, 0, 0, 0, 0]
        );
        let first_tiles = |circuit: &Circuit| {
            layout
                .functions_of(circuit)
                .map(|p| p.iter().map(|f| f.first).collect::<Vec<_>>())
        };
        assert_eq!(
            (first_tiles(&first), first_tiles(&second)),
            (Some(vec![0, 1, 1]), Some(vec![0, 5]))
        );
        assert_eq!(
            first_tiles(&circuit_with_tables(vec![(1, vec![function(&[5, 7])])])),
            None
        );
        let none = FunctionLayout::of([&circuit_with_tables(Vec::new())], 3);
        assert_eq!(
            (none.tile_log, none.rows(), none.stack()),
            (3, 1, vec![0; 8])
        );
    }
}
