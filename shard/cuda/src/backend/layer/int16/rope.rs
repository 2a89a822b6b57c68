//! Applies the rotary position embedding (RoPE). Its cosines and sines are cached, because the
//! layers of a job share them, and the GPU would otherwise wait for the host to compute them again.

use super::{Cells, Int16Pass, u32_arg, u64_arg};
use crate::backend::launch::Buffer;
use crate::device::Device;
use obelysk_protocol::circuit::int16::rope_tables;
use obelysk_protocol::circuit::segment::log2_ceil;
use std::sync::{Arc, Mutex, PoisonError};

/// Number of tables that are cached. A model's layers have at most two sets of frequencies.
const CACHED_TABLES: usize = 2;

/// Cosines and sines, indexed by channel pair and then by row.
type CosinesAndSines = [Arc<Vec<i32>>; 2];

/// Recent tables, with the arguments that gave them.
struct CachedTables {
    frequencies: Vec<u64>,
    positions: Vec<u32>,
    tables: CosinesAndSines,
}

/// Returns the cosines and sines of every frequency at every position, or `None` if there are no
/// frequencies or no positions.
fn cosines_and_sines(frequencies: &[u64], positions: &[u32]) -> Option<CosinesAndSines> {
    static CACHE: Mutex<Vec<CachedTables>> = Mutex::new(Vec::new());
    // A poisoned lock is harmless, because only complete tables are stored.
    let mut cache = CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(cached) = cache
        .iter()
        .find(|cached| cached.frequencies == frequencies && cached.positions == positions)
    {
        return Some(cached.tables.clone());
    }
    // One block of rows and one part of a head cover everything.
    let rows_log = log2_ceil(positions.len());
    let pairs_log = log2_ceil(frequencies.len());
    let tables = rope_tables(frequencies, positions, rows_log, pairs_log)
        .pop()?
        .pop()?;
    cache.truncate(CACHED_TABLES - 1);
    cache.insert(
        0,
        CachedTables {
            frequencies: frequencies.to_vec(),
            positions: positions.to_vec(),
            tables: tables.clone(),
        },
    );
    Some(tables)
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Uploads the cosines and sines for all rows of the text.
    pub(super) fn rope_tables(&self, frequencies: &[u64]) -> Option<[Buffer<D>; 2]> {
        let tables = cosines_and_sines(frequencies, self.input.positions)?;
        Some(tables.map(|values| self.pass.upload_integers(&values)))
    }

    /// Rotates the queries or keys `y`, and writes the result's columns.
    pub(super) fn apply_rope(
        &mut self,
        name: &str,
        y: &Cells<D>,
        heads: u32,
        [cos, sin]: &[Buffer<D>; 2],
    ) -> Option<Cells<D>> {
        let model = self.input.model;
        let targets = self.take_named(name, &[""], y.len)?;
        let low_log = model.order().low_log();
        let table_offset = size_of::<i32>() * self.first_row;
        let args = [
            y.arg(),
            cos.arg_at(table_offset),
            sin.arg_at(table_offset),
            u64_arg(self.input.positions.len()),
            u32_arg(y.len / self.rows() / 2),
            u32_arg(low_log),
            u32_arg(model.qk_part_log()),
            u32_arg(heads as usize >> low_log),
        ];
        Some(self.compute_runs("turn_cells", y.len, &[&args, &targets.args()]))
    }
}
