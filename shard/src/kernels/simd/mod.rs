//! The fast CPU implementation: the field, its circle FFT and Blake2s in 16 lanes, rayon over rows and chunks.
//!
//! Byte-equal to the reference tier for every number of threads: field sums do not depend on their order. Sizes too small
//! for 16 lanes take the reference path. Packed lanes may hold p for 0; everything that is hashed, stored as symbols or
//! returned to the host is canonical.

mod chip;
mod combine;
mod commit;
mod encode;
mod ext;
mod fractions;
mod gkr;
mod hash;
pub(crate) mod int8;
mod leaves;
mod proof;
mod shared;
mod trees;

pub use chip::Chip;
pub(crate) use combine::add_products;
pub use commit::AlignedWords;
pub use ext::SimdExt;
pub use fractions::Fractions;
pub use gkr::Layer;
pub use proof::Column;
pub use shared::StackedRows;

use super::layer::{Laid, LayerKernels};
use super::waiting::{Narrow, Waiting, WaitingColumn};
use crate::packed::Registers;
use encode::Tables;
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::M31;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

/// The SIMD backend. Cheap to create; keeps the twiddles of the word lengths it has seen.
#[derive(Default)]
pub struct Simd {
    /// The fastest that the processor has, unless another was asked for.
    on: Registers,
    tables: Mutex<BTreeMap<u32, Arc<Tables>>>,
    /// Packs of a layer of lookups above which it is computed anew whenever it is read: for tests.
    keeps: Option<usize>,
}

impl std::fmt::Debug for Simd {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Simd").field(&self.on).finish()
    }
}

impl LayerKernels for Simd {
    fn laid(&self, mut columns: Vec<Vec<M31>>, offsets: &[usize], len: usize) -> Laid<Self> {
        let sums = columns.split_off(offsets.len().min(columns.len()));
        let lengths: Vec<usize> = columns.iter().map(Vec::len).collect();
        let rows = StackedRows::of(columns, offsets, len);
        let column = |(&at, &len): (&usize, &usize)| match rows.part(at, len) {
            Some(packs) => Column { packs, len },
            None => Column::new(&rows[at..at + len]),
        };
        let mut columns: Vec<Column> = offsets.iter().zip(&lengths).map(column).collect();
        let beside = sums.iter().map(|sum| size_of_val(sum.as_slice())).sum();
        columns.extend(sums.into_par_iter().map(|sum| Column::new(&sum)).into_vec());
        Laid { columns, rows, beside }
    }

    fn wait(&self, columns: &[Column], rows: &StackedRows) -> Option<Waiting> {
        let column = |column: &Column| match rows.place(&column.packs) {
            Some(at) => WaitingColumn::Part(at, column.len),
            None => WaitingColumn::Own(Narrow::of(column.values()), column.len),
        };
        Some(Waiting { columns: columns.iter().map(column).collect(), rows: Narrow::of(rows), len: rows.len() })
    }

    fn wake(&self, waiting: &Waiting) -> Option<Laid<Self>> {
        let rows = StackedRows::written(waiting.len, |out| waiting.rows.write(out));
        let mut beside = 0;
        let mut column = |column: &WaitingColumn| match column {
            WaitingColumn::Part(at, len) => Some(Column { packs: rows.part(*at, *len)?, len: *len }),
            WaitingColumn::Own(values, len) => {
                beside += 4 * len;
                let own = StackedRows::written(*len, |out| values.write(out));
                Some(Column { packs: own.all(), len: *len })
            }
        };
        let columns = waiting.columns.iter().map(&mut column).collect::<Option<Vec<_>>>()?;
        Some(Laid { columns, rows, beside })
    }
}

impl Simd {
    /// Backends for every kind of registers that this processor has, the fastest first. Proofs are the same bytes on all.
    #[must_use]
    pub fn all() -> Vec<Self> {
        Registers::all().into_iter().map(|on| Self { on, ..Self::default() }).collect()
    }

    fn tables(&self, log_n: u32) -> Arc<Tables> {
        // The map only ever gains finished tables, so one left behind by a panicking thread is still sound.
        let mut tables = self.tables.lock().unwrap_or_else(PoisonError::into_inner);
        Arc::clone(tables.entry(log_n).or_insert_with(|| Arc::new(Tables::new(log_n))))
    }
}
