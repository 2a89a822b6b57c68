//! Computes an encoder's norm on the GPU, for values from which the mean is already subtracted.

use super::super::launch::Buffer;
use super::column_store::column_names;
use super::{Cells, ForwardPass, STREAM_LIMBS};
use crate::device::{Arg, Device};
use obelysk_protocol::circuit::table::TableColumn;

/// Target number of threads for a norm's sums over channels, across all rows.
const SUM_THREADS: usize = 1 << 16;
/// Suffixes of the per-row columns that every norm has. A row's sum of squares is divided by
/// `4^sigma` to give `index`, at which a table gives the reciprocal square root `recip`. `p1`, `p2`
/// and `half` are powers of two derived from `sigma`. `q0` and `q1` are the low 16 bits and the
/// remaining bits of the margin by which `sigma - 1` would overshoot the table, which shows that
/// `sigma` is minimal.
const ROW_COLUMNS: [&str; 8] = [
    ".sigma", ".p1", ".p2", ".half", ".index", ".recip", ".q0", ".q1",
];
/// Suffixes of the per-cell columns: the input after a rounded shift by `sigma`, the remainder of
/// that shift, and the norm's output.
const CELL_COLUMNS: [&str; 3] = [".xp", ".rho", ".u"];

impl<D: Device> ForwardPass<'_, D> {
    /// Normalises each row of `x`, which has the shape of the hidden state, and writes the columns
    /// of the norm with this name.
    pub(super) fn norm(&mut self, name: &str, x: &Cells<D>, eps: u64) -> Option<Cells<D>> {
        let rows = 1 << self.token_log();
        if self.layout.width * rows != x.len {
            return None;
        }
        let sums = self.limb_product_sums(x, rows);

        // One thread per row joins the sums into the sum of squares, and finds the row's scale.
        let row_block = format!("{name}.row");
        let row_columns = self.row_columns(&row_block);
        let targets = self.store.take_targets(
            &column_names(&[row_block], &row_columns.suffixes),
            row_columns.suffixes.len(),
            rows,
        )?;
        let reciprocals = self.upload_integers(self.reciprocals()?);
        let scales = self.allocate_cells(2 * rows);
        let [words, onehots, digits, column_count] = [
            usize::from(row_columns.carries_by_word),
            row_columns.one_hot_count,
            row_columns.digit_count,
            row_columns.suffixes.len(),
        ]
        .map(|n| Arg::U32(n as u32));
        let [addresses, log] = targets.args();
        let eps = Arg::U64(eps);
        let reciprocals = reciprocals.arg();
        let args = [
            sums.arg(),
            words,
            eps,
            reciprocals,
            onehots,
            digits,
            column_count,
            addresses,
            log,
            Arg::U64(rows as u64),
            scales.arg(),
        ];
        self.backend.launch_over("norm_rows", rows as u64, &args);

        // Every cell is then scaled by its row's shift and reciprocal.
        let targets = self.store.take_targets(
            &column_names(&self.stream_blocks(name), &CELL_COLUMNS),
            CELL_COLUMNS.len(),
            x.len,
        )?;
        let [addresses, log] = targets.args();
        let out = self.allocate_cells(x.len);
        let args = [
            x.arg(),
            scales.arg(),
            self.token_arg(),
            addresses,
            log,
            x.len_arg(),
            out.arg(),
        ];
        self.backend.launch_over("norm_cells", x.len as u64, &args);
        Some(out)
    }

    /// Sums the products of every pair of limbs over the channels of each of `rows` rows. The sums
    /// have 64 bits, and are indexed by pair, then row.
    pub(super) fn limb_product_sums(&self, x: &Cells<D>, rows: usize) -> Buffer<D> {
        let pairs = STREAM_LIMBS * (STREAM_LIMBS + 1) / 2;
        let sums = self.backend.zeros(2 * pairs * rows);
        let channels = x.len / rows;
        let threads_per_row = (SUM_THREADS / rows).clamp(1, channels);
        let args = [
            x.arg(),
            Arg::U64(rows as u64),
            Arg::U64(channels as u64),
            Arg::U64(threads_per_row as u64),
            sums.arg(),
        ];
        self.backend
            .launch_over("norm_sums", (rows * threads_per_row) as u64, &args);
        sums
    }

    /// Returns the reciprocal square roots from the circuit's own lookup table.
    fn reciprocals(&self) -> Option<&[i32]> {
        let table = self
            .circuit
            .tables
            .iter()
            .find(|t| t.name == "reciprocal")?;
        match table.columns.get(1)? {
            TableColumn::Function(values) => Some(values),
            _ => None,
        }
    }

    /// Lists the per-row columns, which depend on the norm's width.
    fn row_columns(&self, block: &str) -> RowColumns {
        let limbs = STREAM_LIMBS;
        let has_column = |suffix: &String| self.store.contains(&format!("{block}{suffix}"));
        let numbered = |name: &str| {
            (0..)
                .map(|k| format!(".{name}{k}"))
                .take_while(has_column)
                .collect::<Vec<_>>()
        };
        let onehots = numbered("o");
        let digits = numbered("g");
        // `.s{x}{y}` is a row's sum of products of limbs `x` and `y`, and `.c{k}` is a carry of the
        // sum of squares. A final `l` or `h` marks the low or high half.
        let words = has_column(&".s00l".to_owned());
        let pairs = (0..limbs).flat_map(|x| (x..limbs).map(move |y| format!(".s{x}{y}")));
        let halves = |names: Vec<String>| {
            names
                .into_iter()
                .flat_map(|n| [format!("{n}l"), format!("{n}h")])
                .collect::<Vec<_>>()
        };
        let carries = |count: usize| (0..count).map(|k| format!(".c{k}")).collect::<Vec<_>>();
        let chain = if words {
            [halves(pairs.collect()), carries(limbs - 1)].concat()
        } else {
            halves(carries(2 * limbs - 2))
        };
        let counts = (onehots.len(), digits.len());
        let suffixes = [
            ROW_COLUMNS.map(str::to_owned).to_vec(),
            onehots,
            digits,
            chain,
        ]
        .concat();
        RowColumns {
            suffixes,
            one_hot_count: counts.0,
            digit_count: counts.1,
            carries_by_word: words,
        }
    }
}

/// A norm's per-row columns, in the order in which the kernel writes them.
struct RowColumns {
    suffixes: Vec<String>,
    /// Number of one-hot columns (`.o0`, `.o1`, …), which encode `sigma`.
    one_hot_count: usize,
    /// Number of columns (`.g0`, `.g1`, …) for the base-4 digits of the sum of squares.
    digit_count: usize,
    /// Whether the sums of limb products are split in halves and carries propagate by 16-bit words
    /// instead of bytes.
    carries_by_word: bool,
}
