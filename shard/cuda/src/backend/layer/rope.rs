//! Caches the cosines and sines of an int16 decoder's rotary position embedding (RoPE). All layers
//! of a job use the same ones, and the GPU would otherwise wait for the host to compute them again.

use obelysk_protocol::circuit::int16::rope_tables;
use obelysk_protocol::circuit::segment::log2_ceil;
use std::sync::{Arc, Mutex, PoisonError};

/// Cosines and sines, indexed by channel pair and then by row.
type CosinesAndSines = [Arc<Vec<i32>>; 2];

/// The most recent tables, with the arguments that gave them.
struct CachedTables {
    frequencies: Vec<u64>,
    positions: Vec<u32>,
    tables: CosinesAndSines,
}

/// Returns the cosines and sines of every frequency at every position, or `None` if there are no
/// frequencies or no positions.
pub(super) fn cosines_and_sines(frequencies: &[u64], positions: &[u32]) -> Option<CosinesAndSines> {
    static CACHE: Mutex<Option<CachedTables>> = Mutex::new(None);
    // A poisoned lock is harmless, because only complete tables are stored.
    let mut cache = CACHE.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(cached) = &*cache
        && cached.frequencies == frequencies
        && cached.positions == positions
    {
        return Some(cached.tables.clone());
    }
    // One block of rows and one part of a head cover everything.
    let rows_log = log2_ceil(positions.len());
    let pairs_log = log2_ceil(frequencies.len());
    let tables = rope_tables(frequencies, positions, rows_log, pairs_log)
        .pop()?
        .pop()?;
    *cache = Some(CachedTables {
        frequencies: frequencies.to_vec(),
        positions: positions.to_vec(),
        tables: tables.clone(),
    });
    Some(tables)
}
