//! Implements the fast CPU backend. Field arithmetic, the circle FFT and Blake2s run on packs of 16
//! SIMD lanes, and rayon parallelises over rows and chunks.
//!
//! The results are byte-identical to the reference backend's for any number of threads, because
//! field sums do not depend on their order. Inputs too small for 16 lanes use the reference path. A
//! lane may represent 0 as p, but every value that is hashed, stored as a symbol or returned to the
//! caller is canonical.

mod affine;
mod chip;
mod combine;
mod commit;
mod common_factors;
mod encode;
mod ext;
mod fractions;
mod gkr;
mod group_tree;
mod hash;
mod indices;
mod int16;
pub(crate) mod int8;
mod joint;
mod lazy_layer;
mod leaves;
mod lines;
mod monomials;
mod products;
mod proof;
mod shared;
mod sparse_encode;
#[cfg(test)]
mod tests;
mod trees;
mod two_rounds;

pub use chip::Chip;
pub use commit::AlignedCodewords;
pub use ext::SimdExt;
pub use fractions::Fractions;
pub use gkr::Layer;
pub(crate) use joint::JointLeafStates;
pub(crate) use monomials::Monomials;
pub use proof::Column;
pub use shared::StackedRows;
pub(crate) use trees::build_tree;

use super::compact::{CompactColumn, CompactValues, CompactWitness};
use super::layer::{LayerKernels, WitnessBuffers};
use crate::packed::Registers;
use encode::TwiddleTables;
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::M31;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// The SIMD backend. It is cheap to create, and it caches the twiddle tables of each codeword
/// length that it uses.
#[derive(Default)]
pub struct Simd {
    /// The SIMD instruction set in use. The default is the fastest that the CPU supports.
    registers: Registers,
    /// Twiddle tables, keyed by log2 of the codeword length.
    twiddle_cache: Mutex<BTreeMap<u32, Arc<TwiddleTables>>>,
    /// Test override of the maximum size, in packs, of a stored LogUp layer. Larger layers are
    /// recomputed on every read.
    max_stored_packs: Option<usize>,
}

impl std::fmt::Debug for Simd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Simd").field(&self.registers).finish()
    }
}

impl LayerKernels for Simd {
    fn laid(
        &self,
        mut columns: Vec<Vec<M31>>,
        offsets: &[usize],
        len: usize,
    ) -> WitnessBuffers<Self> {
        // Columns without an offset are the circuit's sums, which are not committed.
        let sums = columns.split_off(offsets.len().min(columns.len()));
        let lengths: Vec<usize> = columns.iter().map(Vec::len).collect();
        let rows = StackedRows::from_columns(columns, offsets, len);
        let column = |(&offset, &len): (&usize, &usize)| match rows.view(offset, len) {
            Some(packs) => Column { packs, len },
            None => Column::new(&rows[offset..offset + len]),
        };
        let mut columns: Vec<Column> = offsets.iter().zip(&lengths).map(column).collect();
        let extra_column_bytes = sums.iter().map(|sum| size_of_val(sum.as_slice())).sum();
        columns.extend(sums.into_par_iter().map(Column::from_vec).into_vec());
        WitnessBuffers {
            columns,
            rows,
            beside: extra_column_bytes,
        }
    }

    fn wait(&self, columns: &[Column], rows: &StackedRows) -> Option<CompactWitness> {
        let column = |column: &Column| match rows.offset_of(&column.packs) {
            Some(offset) => CompactColumn::Part(offset, column.len),
            None => CompactColumn::Own(CompactValues::new(column.values()), column.len),
        };
        Some(CompactWitness {
            columns: columns.iter().map(column).collect(),
            rows: CompactValues::new(rows),
            len: rows.len(),
        })
    }

    fn wake(&self, compact: &CompactWitness) -> Option<WitnessBuffers<Self>> {
        let rows = StackedRows::from_writer(compact.len, |out| compact.rows.write(out));
        let mut extra_column_bytes = 0;
        let mut column = |column: &CompactColumn| match column {
            CompactColumn::Part(offset, len) => Some(Column {
                packs: rows.view(*offset, *len)?,
                len: *len,
            }),
            CompactColumn::Own(values, len) => {
                extra_column_bytes += 4 * len;
                let buffer = StackedRows::from_writer(*len, |out| values.write(out));
                Some(Column {
                    packs: buffer.view_all(),
                    len: *len,
                })
            }
        };
        let columns = compact
            .columns
            .iter()
            .map(&mut column)
            .collect::<Option<Vec<_>>>()?;
        Some(WitnessBuffers {
            columns,
            rows,
            beside: extra_column_bytes,
        })
    }
}

impl Simd {
    /// Returns one backend for each SIMD instruction set that this CPU supports, fastest first. All
    /// of them produce byte-identical proofs.
    #[must_use]
    pub fn all() -> Vec<Self> {
        Registers::all()
            .into_iter()
            .map(|registers| Self {
                registers,
                ..Self::default()
            })
            .collect()
    }

    /// Returns the twiddle tables for codewords of length `2^log_n`, building them on first use.
    fn twiddle_tables(&self, log_n: u32) -> Arc<TwiddleTables> {
        // Only finished tables are inserted, so the map is still consistent if a panicking thread
        // poisoned the lock.
        let mut tables = self
            .twiddle_cache
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        Arc::clone(
            tables
                .entry(log_n)
                .or_insert_with(|| Arc::new(TwiddleTables::new(log_n))),
        )
    }
}
