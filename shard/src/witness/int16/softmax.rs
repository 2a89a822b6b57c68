//! Computes the cells of a softmax, for attention and for the router of a mixture of experts.
//!
//! A key's *distance* is `lambda - (score >> shift)`, where `lambda` is the row's normaliser. Its
//! weight `p` is the entry of a decreasing exponential table at that distance, and `before` is the
//! previous entry. A key is *far* if its distance is beyond the table.

use super::super::multiplicity::add_values;
use super::ColumnBuilder;
use obelysk_model::wide;
use obelysk_protocol::circuit::int16::{EXP_LOG, FAR_MARK_LOG, MASKED_INDEX, Mass, OVER_LOG};
use std::sync::LazyLock;

/// The last row of the exponential table, whose entries are zero.
const LAST_ROW: u32 = (1 << EXP_LOG) - 1;
/// Number of rows of the lookup table, whose second half is for far keys.
const LOOKUP_ROWS: usize = 2 << EXP_LOG;

/// Number of bits that `p` takes in an entry. The step `before - p` has the others.
const WEIGHT_BITS: usize = Mass::Fine.log() + 1;

type Entries = [u32; 1 << EXP_LOG];

/// An exponential table, with `p` and the step to `before` packed in one entry.
#[derive(Clone, Copy)]
pub struct ExpEntries(&'static Entries);

impl ExpEntries {
    /// Returns all entries, with `p` in the low 21 bits.
    #[must_use]
    pub const fn packed(self) -> &'static [u32] {
        self.0
    }

    /// Returns `p` and `before` at any distance.
    #[inline(always)]
    pub(crate) fn at(self, distance: u32) -> [u32; 2] {
        unpack(self.0[distance.min(LAST_ROW) as usize])
    }
}

#[inline(always)]
const fn unpack(entry: u32) -> [u32; 2] {
    let p = entry & ((1 << WEIGHT_BITS) - 1);
    [p, p + (entry >> WEIGHT_BITS)]
}

/// Returns the table of this mass.
#[must_use]
pub fn exp_entries(mass: Mass) -> ExpEntries {
    fn pack(mass: Mass) -> Entries {
        let [at, before] = mass.exponentials();
        let step = |row: usize| (before[row] - at[row]).cast_unsigned();
        std::array::from_fn(|row| at[row].cast_unsigned() | step(row) << WEIGHT_BITS)
    }
    static STANDARD: LazyLock<Entries> = LazyLock::new(|| pack(Mass::Standard));
    static FINE: LazyLock<Entries> = LazyLock::new(|| pack(Mass::Fine));
    ExpEntries(match mass {
        Mass::Standard => &STANDARD,
        Mass::Fine => &FINE,
    })
}

/// The exponential tables for the columns `p` and `before`.
#[derive(Clone, Copy)]
pub(super) struct SoftmaxTables {
    entries: ExpEntries,
    mass: Mass,
    /// Whether a far key is marked in `index` and `before`, and has no flag.
    is_lean: bool,
    /// Whether `index` is the whole distance, and the only column.
    is_indexed: bool,
}

/// The committed values of one key.
pub(super) struct SoftmaxCell {
    /// The low bits of the distance.
    pub index: i64,
    /// 1 if the key is far.
    pub beyond: i64,
    /// The key's weight.
    pub p: i64,
    /// The table's previous entry.
    pub before: i64,
}

/// The scores of one key for consecutive queries, and the cells that follow from them.
pub(super) struct ScoreRun<'a> {
    pub scores: &'a [i32],
    pub lambda: &'a [i32],
    pub shift: u8,
    /// The run's part of each of [`SoftmaxTables::COLUMNS`]. A lean layer's `beyond` is empty.
    pub cells: [&'a mut [u32]; 4],
    /// Each query's sums of `p` and of `before`.
    pub sums: [&'a mut [u32]; 2],
}

/// The number of times that scores look up each row of their two tables.
pub(super) struct SoftmaxCounts {
    pub exp: Vec<u32>,
    /// The rows of the overflow table, or of the range check that indexed scores have in its place.
    pub overflow: Vec<u32>,
    /// The bitwise OR of all distances.
    distance_bits: u32,
}

impl SoftmaxCounts {
    pub(crate) fn new(overflow_log: usize) -> Self {
        Self {
            exp: vec![0; LOOKUP_ROWS],
            overflow: vec![0; 1 << overflow_log],
            distance_bits: 0,
        }
    }

    pub(crate) fn add(mut self, other: Self) -> Self {
        add_values(&mut self.exp, &other.exp);
        add_values(&mut self.overflow, &other.overflow);
        self.distance_bits |= other.distance_bits;
        self
    }

    /// Returns whether the overflow table has a row for every distance. A negative one has none.
    pub(crate) fn are_valid(&self, shift: u8) -> bool {
        self.distance_bits >> (EXP_LOG + OVER_LOG - usize::from(shift)) == 0
    }
}

impl SoftmaxTables {
    /// The names of a key's committed columns.
    pub(crate) const COLUMNS: [&str; 4] = ["index", "beyond", "p", "before"];

    pub(crate) fn new(mass: Mass, is_lean: bool) -> Self {
        Self {
            entries: exp_entries(mass),
            mass,
            is_lean,
            is_indexed: false,
        }
    }

    /// Returns the same tables for indexed scores.
    pub(crate) const fn indexed(self) -> Self {
        Self {
            is_indexed: true,
            ..self
        }
    }

    pub(crate) const fn is_indexed(self) -> bool {
        self.is_indexed
    }

    pub(crate) fn has_column(self, name: &str) -> bool {
        if self.is_indexed {
            return name == "index";
        }
        !(self.is_lean && name == "beyond")
    }

    /// Returns the value of every cell of a key that its query does not see.
    pub(crate) const fn masked_cell(self) -> u32 {
        if self.is_indexed { MASKED_INDEX } else { 0 }
    }

    /// Returns the cell of a key at this distance.
    #[inline(always)]
    pub(crate) fn cell(self, distance: i64) -> SoftmaxCell {
        let row = distance as u32 & LAST_ROW | u32::from(distance >> EXP_LOG != 0) << EXP_LOG;
        let [index, beyond, p, before] = self.cells(row, self.entry(row)).map(i64::from);
        SoftmaxCell {
            index,
            beyond,
            p,
            before,
        }
    }

    #[inline(always)]
    fn entry(self, row: u32) -> u32 {
        self.entries.0[row.min(LAST_ROW) as usize]
    }

    /// Returns the values of [`Self::COLUMNS`] for a row of the lookup table and its entry.
    #[inline(always)]
    fn cells(self, row: u32, entry: u32) -> [u32; 4] {
        let beyond = row >> EXP_LOG;
        let mark = beyond & u32::from(self.is_lean);
        let [p, before] = unpack(entry);
        [
            row & LAST_ROW | mark << EXP_LOG,
            beyond,
            p,
            before | mark << FAR_MARK_LOG,
        ]
    }

    /// Fills a run's cells, and counts their lookups. `scratch` must be twice as long as the run.
    ///
    /// Arithmetic and table accesses have separate loops, so that the arithmetic vectorises.
    #[inline(never)]
    pub(crate) fn fill_run(
        self,
        run: ScoreRun<'_>,
        scratch: &mut [u32],
        counts: Option<&mut SoftmaxCounts>,
    ) {
        if self.is_indexed {
            return self.fill_indexed_run(run, scratch, counts);
        }
        let ScoreRun {
            scores,
            lambda,
            shift,
            cells: [index, beyond, p, before],
            sums: [p_sums, before_sums],
        } = run;
        let (rows, entries) = scratch[..2 * scores.len()].split_at_mut(scores.len());
        wide!({
            write_exp_rows(scores, lambda, shift, rows);
            self.write_entries(rows, entries);
            self.write_cells(0, rows, entries, index);
            self.write_cells(1, rows, entries, beyond);
            self.write_cells(2, rows, entries, p);
            self.write_cells(3, rows, entries, before);
            add_values(p_sums, p);
            add_values(before_sums, before);
            if let Some(counts) = counts {
                add_hits(&mut counts.exp, rows);
                let far_half = counts.overflow.len() as u32 / 2;
                counts.distance_bits |=
                    self.write_overflow_rows(scores, lambda, shift, far_half, entries, rows);
                add_hits(&mut counts.overflow, rows);
            }
        });
    }

    /// Like [`Self::fill_run`]. The only lookup is that of the dropped bits, which count downwards.
    #[inline(always)]
    fn fill_indexed_run(
        self,
        run: ScoreRun<'_>,
        scratch: &mut [u32],
        counts: Option<&mut SoftmaxCounts>,
    ) {
        let ScoreRun {
            scores,
            lambda,
            shift,
            cells: [index, ..],
            sums: [p_sums, before_sums],
        } = run;
        let entries = &mut scratch[..scores.len()];
        wide!({
            let mut distance_bits = 0;
            for (index, (&score, &lambda)) in index.iter_mut().zip(scores.iter().zip(lambda)) {
                *index = distance(score, lambda, shift);
                distance_bits |= *index;
            }
            self.write_entries(index, entries);
            for ((p_sum, before_sum), &entry) in p_sums.iter_mut().zip(before_sums).zip(&*entries) {
                let [p, before] = unpack(entry);
                *p_sum += p;
                *before_sum += before;
            }
            if let Some(counts) = counts {
                counts.distance_bits |= distance_bits;
                let last_row = counts.overflow.len() - 1;
                let hits = &mut counts.overflow[..=last_row];
                for &score in scores {
                    hits[!score.cast_unsigned() as usize & last_row] += 1;
                }
            }
        });
    }

    #[inline(always)]
    fn write_entries(self, rows: &[u32], entries: &mut [u32]) {
        for (entry, &row) in entries.iter_mut().zip(rows) {
            *entry = self.entry(row);
        }
    }

    #[inline(always)]
    fn write_cells(self, column: usize, rows: &[u32], entries: &[u32], cells: &mut [u32]) {
        for (cell, (&row, &entry)) in cells.iter_mut().zip(rows.iter().zip(entries)) {
            *cell = self.cells(row, entry)[column];
        }
    }

    /// Writes the rows of the overflow table, and returns the bitwise OR of the distances.
    ///
    /// With a score's dropped bits r and `units = distance >> 14`, the plain table's row is
    /// `r + (units << shift)`. The lean table counts r downwards. In place of the units it has
    /// `before - p` in its first half, and `units - 1` in the half for far keys.
    #[inline(always)]
    fn write_overflow_rows(
        self,
        scores: &[i32],
        lambda: &[i32],
        shift: u8,
        far_half: u32,
        entries: &[u32],
        rows: &mut [u32],
    ) -> u32 {
        let dropped = (1 << shift) - 1;
        let mut distance_bits = 0;
        let inputs = scores.iter().zip(lambda).zip(entries);
        for (row, ((&score, &lambda), &entry)) in rows.iter_mut().zip(inputs) {
            let distance = distance(score, lambda, shift);
            distance_bits |= distance;
            let units = distance >> EXP_LOG;
            let score = score.cast_unsigned();
            let step = entry >> WEIGHT_BITS;
            *row = if !self.is_lean {
                score & dropped | units << shift
            } else if units == 0 {
                !score & dropped | step << shift
            } else {
                !score & dropped | (units - 1) << shift | far_half
            };
        }
        distance_bits
    }

    /// Fills the columns of a sink that is `distance(row)` below each row's normaliser, and adds
    /// its weights to the rows' `sums`.
    pub(crate) fn fill_sink(
        self,
        builder: &mut ColumnBuilder<'_>,
        name: &str,
        distance: &dyn Fn(usize) -> i32,
        sums: &mut [[i64; 2]],
    ) {
        let cells: Vec<SoftmaxCell> = (0..sums.len())
            .map(|row| self.cell(distance(row).into()))
            .collect();
        for (i, column) in Self::COLUMNS.into_iter().enumerate() {
            let value = |cell: &SoftmaxCell| [cell.index, cell.beyond, cell.p, cell.before][i];
            if self.has_column(column) {
                builder.set(&format!("{name}.{column}"), cells.iter().map(value));
            }
        }
        for ([p, before], cell) in sums.iter_mut().zip(cells) {
            *p += cell.p;
            *before += cell.before;
        }
    }
}

#[inline(always)]
const fn distance(score: i32, lambda: i32, shift: u8) -> u32 {
    lambda.wrapping_sub(score >> shift).cast_unsigned()
}

/// Writes the rows of the exponential lookup table.
#[inline(always)]
fn write_exp_rows(scores: &[i32], lambda: &[i32], shift: u8, rows: &mut [u32]) {
    for (row, (&score, &lambda)) in rows.iter_mut().zip(scores.iter().zip(lambda)) {
        let distance = distance(score, lambda, shift);
        *row = distance & LAST_ROW | u32::from(distance > LAST_ROW) << EXP_LOG;
    }
}

/// Counts the rows of a table whose size is a power of two. Rows outside it wrap around.
#[inline(always)]
fn add_hits(counts: &mut [u32], rows: &[u32]) {
    let last_row = counts.len() - 1;
    let counts = &mut counts[..=last_row];
    for &row in rows {
        counts[row as usize & last_row] += 1;
    }
}

/// Fills the normalisers `lambda` and their two slacks. `sums` holds each row's sums of `p` and of
/// `before`: the first is at most the mass, and the second exceeds it even without any marks.
pub(super) fn fill_normaliser(
    builder: &mut ColumnBuilder<'_>,
    tables: SoftmaxTables,
    name: &str,
    slack_name: &str,
    lambda: &[i32],
    sums: &[[i64; 2]],
) {
    let mass = 1 << tables.mass.log();
    builder.set(
        &format!("{name}.0"),
        lambda.iter().map(|&v| (v & 0xffff).into()),
    );
    builder.set(
        &format!("{name}.1"),
        lambda.iter().map(|&v| (v >> 16).into()),
    );
    builder.set(
        &format!("{slack_name}.below"),
        sums.iter().map(|[p, _]| mass - p),
    );
    let far = format!("{slack_name}.far");
    let is_lean = builder.has_column(&far);
    let far_keys = |before: i64| if is_lean { before >> FAR_MARK_LOG } else { 0 };
    if is_lean {
        builder.set(&far, sums.iter().map(|&[_, before]| far_keys(before)));
    }
    builder.set(
        &format!("{slack_name}.above"),
        sums.iter()
            .map(|&[_, before]| before - (far_keys(before) << FAR_MARK_LOG) - mass - 1),
    );
}
