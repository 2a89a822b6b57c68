//! What is committed: the columns among random cells, and the mask (`docs/pool-proof.md`, section 3).

use crate::trace::Trace;
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::masks::{Key, Stream};
use obelysk_spend::kernels::{Kernel, combined, symbol_weights};
use obelysk_spend::shape::{CELLS, GROUPS, PAD, READINGS, ROUND_PADS, ROWS, SYMBOLS, column};

/// For each of the [`CELLS`] cells that of every row, then the coordinates of the mask's.
#[derive(Clone)]
pub struct Rows(pub Vec<[M31; SYMBOLS]>);

impl Rows {
    /// Everything is random but the columns, and the cells of the rounds' pads in the rows that have none.
    #[must_use]
    pub fn new(trace: &Trace, key: &Key) -> Self {
        let mut cells: Vec<[M31; SYMBOLS]> = key.symbols(Stream::Cells(0), 0, CELLS * SYMBOLS).as_chunks().0.to_vec();
        for id in 0..GROUPS * ROWS {
            for (step, cell) in column(id / ROWS).enumerate() {
                cells[cell][id % ROWS] = trace.0.get(id).map_or_else(M31::default, |column| column[step]);
            }
        }
        cells[ROUND_PADS].iter_mut().for_each(|cell| cell[1..ROWS].fill(M31::default()));
        Self(cells)
    }

    /// The cells of one row.
    #[must_use]
    pub fn row(&self, row: usize) -> Vec<M31> {
        self.0.iter().map(|cell| cell[row]).collect()
    }

    /// The element whose coordinates a row has from this cell on.
    #[must_use]
    pub fn pad(&self, row: usize, first: usize) -> QM31 {
        QM31::from_m31_array(std::array::from_fn::<_, PAD, _>(|k| self.0[first + k][row]))
    }

    /// What step 3 says: every row under every reading, then the mask under every kernel.
    #[must_use]
    pub fn values(&self, kernels: &[Kernel]) -> Vec<QM31> {
        let rows: Vec<Vec<M31>> = (0..ROWS).map(|row| self.row(row)).collect();
        let mask: Vec<QM31> = self.0.iter().map(|cell| QM31::from_m31_array(std::array::from_fn(|k| cell[ROWS + k]))).collect();
        let of_rows = kernels[..READINGS].iter().flat_map(|kernel| rows.iter().map(|row| kernel.apply(row)));
        of_rows.chain(kernels.iter().map(|kernel| kernel.apply(&mask))).collect()
    }

    /// What step 4 says.
    #[must_use]
    pub fn combined(&self, theta: &[QM31]) -> Vec<QM31> {
        let weights = symbol_weights(theta);
        self.0.iter().map(|cell| combined(&weights, cell)).collect()
    }
}
