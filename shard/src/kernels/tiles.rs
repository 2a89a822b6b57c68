//! Presents int16 matrices as committed rows without copying them, and defines the optional kernels
//! that open such rows. [`crate::registration`] describes the layout.

use super::CodeShape;
use obelysk_model::Matrix;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::field::{M31, QM31};

/// log2 of the fewest inputs of a tile that is read in place: one pack.
pub(crate) const MIN_TILE_K_LOG: usize = 4;

/// The kernels of an opening, for a backend that can read weights from their matrices.
pub trait TileKernels<Ext>: Sync {
    /// Like [`combine_digits`](super::CommitKernels::combine_digits).
    fn combine(&self, rows: &TileRows<'_>, coefficients: &[QM31]) -> Ext;
    /// Like [`partials_base`](super::CommitKernels::partials_base).
    fn partials(&self, rows: &TileRows<'_>, point: &[QM31]) -> Vec<QM31>;
    /// Like [`symbols_digits`](super::CommitKernels::symbols_digits).
    fn symbols(&self, rows: &TileRows<'_>, code: CodeShape, positions: &[usize]) -> Vec<M31>;
}

/// Runs of adjacent int16 weights at equal distances. In a tile, each output has one run.
#[derive(Clone, Copy)]
pub(crate) struct Runs<'a> {
    /// The low and the high digits, from the first run on.
    pub planes: [&'a [i8]; 2],
    pub stride: usize,
}

impl<'a> Runs<'a> {
    /// Returns the digits of `len` weights of a run, from its weight `first` on.
    #[inline(always)]
    pub(crate) fn digits(&self, run: usize, first: usize, len: usize) -> [&'a [i8]; 2] {
        let start = run * self.stride + first;
        [
            &self.planes[0][start..][..len],
            &self.planes[1][start..][..len],
        ]
    }
}

/// The committed rows of a span's weights, as references to their tiles.
pub struct TileRows<'a> {
    /// The tiles in committed order, with `None` for padding.
    tiles: Vec<Option<Runs<'a>>>,
    /// One run of a padding tile.
    zeros: Vec<i8>,
    pub(crate) tile_k_log: usize,
    /// log2 of the number of weights in a tile.
    pub(crate) tile_log: usize,
    pub(crate) row_log: usize,
}

impl<'a> TileRows<'a> {
    /// Finds the tiles of several segments' matrices. Each segment starts a new row.
    pub(crate) fn new(descriptor: &Descriptor, segments: &[&'a [Matrix]]) -> Self {
        let tile_k_log = usize::from(descriptor.tile_k_log());
        let tile_log = tile_k_log + usize::from(descriptor.tile_n_log());
        let row_log = usize::from(descriptor.row_log());
        let mut tiles = Vec::new();
        for &matrices in segments {
            for matrix in matrices {
                for output in (0..matrix.outputs).step_by(1 << descriptor.tile_n_log()) {
                    let starts = output * matrix.inputs..(output + 1) * matrix.inputs;
                    tiles.extend(starts.step_by(1 << tile_k_log).map(|start| {
                        Some(Runs {
                            planes: [&matrix.data[start..], &matrix.high[start..]],
                            stride: matrix.inputs,
                        })
                    }));
                }
            }
            tiles.resize(
                tiles.len().next_multiple_of(1 << (row_log - tile_log)),
                None,
            );
        }
        Self {
            tiles,
            zeros: vec![0; 1 << tile_k_log],
            tile_k_log,
            tile_log,
            row_log,
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.tiles.len() >> (self.row_log - self.tile_log)
    }

    /// Returns the tile with this cell of the stack of all rows. Cells beyond the stack are padding.
    #[inline(always)]
    pub(crate) fn tile_at(&self, cell: usize) -> Runs<'_> {
        let padding = Runs {
            planes: [&self.zeros; 2],
            stride: 0,
        };
        self.tiles
            .get(cell >> self.tile_log)
            .copied()
            .flatten()
            .unwrap_or(padding)
    }

    /// Returns the index within its tile of the run with this cell.
    #[inline(always)]
    pub(crate) fn run_at(&self, cell: usize) -> usize {
        (cell % (1 << self.tile_log)) >> self.tile_k_log
    }

    /// Returns the digits of `len` cells from `first` on, which must lie in one run.
    #[inline(always)]
    pub(crate) fn digits(&self, first: usize, len: usize) -> [&[i8]; 2] {
        self.tile_at(first)
            .digits(self.run_at(first), first % (1 << self.tile_k_log), len)
    }
}
