//! Builds the committed data of a spend proof (`docs/specification/pool-proof.md`, section 3): rows
//! that contain the trace columns surrounded by random cells, and the mask, a random
//! extension-field row that hides the combination of the other rows. A pad is a one-time mask of a
//! value that the prover sends.

use crate::trace::Trace;
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::masks::{Key, Stream};
use obelysk_spend::kernels::{Kernel, combined, symbol_weights};
use obelysk_spend::shape::{CELLS, GROUPS, PAD, READINGS, ROUND_PADS, ROWS, SYMBOLS, column};

/// The committed rows, indexed by cell first. Each of the [`CELLS`] entries contains that cell of
/// every row, followed by the coordinates of the mask's element.
#[derive(Clone)]
pub struct Rows(pub Vec<[M31; SYMBOLS]>);

impl Rows {
    /// Lays out the rows. All cells are random except the trace columns and, in every row but the
    /// first, the range of the sumcheck round pads, which is zero.
    #[must_use]
    pub fn new(trace: &Trace, key: &Key) -> Self {
        let mut cells: Vec<[M31; SYMBOLS]> = key
            .symbols(Stream::Cells(0), 0, CELLS * SYMBOLS)
            .as_chunks()
            .0
            .to_vec();
        // Each of the `ROWS` rows holds `GROUPS` trace columns. Column `c` goes into row
        // `c % ROWS`, at the cells of group `c / ROWS`, with one cell for each step of the trace.
        for column_index in 0..GROUPS * ROWS {
            for (step, cell) in column(column_index / ROWS).enumerate() {
                cells[cell][column_index % ROWS] = trace
                    .0
                    .get(column_index)
                    .map_or_else(M31::default, |column| column[step]);
            }
        }
        cells[ROUND_PADS]
            .iter_mut()
            .for_each(|cell| cell[1..ROWS].fill(M31::default()));
        Self(cells)
    }

    /// Returns the cells of one row.
    #[must_use]
    pub fn row(&self, row: usize) -> Vec<M31> {
        self.0.iter().map(|cell| cell[row]).collect()
    }

    /// Returns a pad: the extension field element whose coordinates are the cells of `row` starting
    /// at `first`.
    #[must_use]
    pub(crate) fn pad(&self, row: usize, first: usize) -> QM31 {
        QM31::from_m31_array(std::array::from_fn::<_, PAD, _>(|k| self.0[first + k][row]))
    }

    /// Returns the prover's message in step 3: the evaluation of every row under each of the first
    /// [`READINGS`] kernels, then of the mask under every kernel. A kernel is a linear functional
    /// on a row.
    #[must_use]
    pub fn values(&self, kernels: &[Kernel]) -> Vec<QM31> {
        let rows: Vec<Vec<M31>> = (0..ROWS).map(|row| self.row(row)).collect();
        let mask: Vec<QM31> = self
            .0
            .iter()
            .map(|cell| QM31::from_m31_array(std::array::from_fn(|k| cell[ROWS + k])))
            .collect();
        let row_values = kernels[..READINGS]
            .iter()
            .flat_map(|kernel| rows.iter().map(|row| kernel.apply(row)));
        row_values
            .chain(kernels.iter().map(|kernel| kernel.apply(&mask)))
            .collect()
    }

    /// Returns the prover's message in step 4: the combination of the rows and the mask with
    /// weights derived from `theta`.
    #[must_use]
    pub fn combined(&self, theta: &[QM31]) -> Vec<QM31> {
        let weights = symbol_weights(theta);
        self.0.iter().map(|cell| combined(&weights, cell)).collect()
    }
}
