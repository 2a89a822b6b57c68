//! Caches, within a memory limit, the states that a node's segments have in the aggregated opening
//! (the single opening of mode 2, which all nodes compute together). Every step visits all of them,
//! so evicting one would mean committing to its segment again at every step. States are therefore
//! shrunk and spilled, and evicted only if they cannot be spilled to disk.

use super::OpeningState;
use crate::aggregated_bytes::AggregatedRecord;
use obelysk_model::bounded_cache::Key;
use obelysk_shard::job::Backend;
use std::path::PathBuf;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Maximum number of states: enough for all segments of the largest job.
const MAX_STATES: usize = 4096;
/// Maximum number of spill files. Each stays open, and a process is often limited to 1,024 open
/// files.
const MAX_SPILL_FILES: usize = 512;
/// A state that no step has used for this long belongs to a job that has ended or moved to another
/// node.
const MAX_IDLE: Duration = Duration::from_secs(6 * 3600);

struct Entry<B: Backend> {
    key: Key,
    state: OpeningState<B>,
    last_use: Instant,
}

/// A cache of joint states.
pub struct OpeningCache<B: Backend> {
    limit_bytes: usize,
    spill_folder: PathBuf,
    /// Ordered from least to most recently used.
    entries: Mutex<Vec<Entry<B>>>,
}

impl<B: Backend> OpeningCache<B> {
    /// Creates a cache that keeps up to `limit_bytes` in memory. The most recently used state is
    /// kept even if it exceeds the limit.
    pub const fn new(limit_bytes: usize, spill_folder: PathBuf) -> Self {
        Self {
            limit_bytes,
            spill_folder,
            entries: Mutex::new(Vec::new()),
        }
    }

    fn entries(&self) -> MutexGuard<'_, Vec<Entry<B>>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes the state under `key`, and returns it if it can continue to the record's step.
    pub fn take(
        &self,
        backend: &B,
        key: &Key,
        record: &AggregatedRecord,
        segment: usize,
    ) -> Option<OpeningState<B>> {
        let mut entries = self.entries();
        let index = entries.iter().position(|entry| entry.key == *key)?;
        let mut state = Some(entries.remove(index).state)
            .filter(|state| state.can_continue_to(record, segment))?;
        drop(entries);
        if let Err(error) = state.restore_rows(backend, record) {
            tracing::warn!(%error, segment, "cannot read spilled joint state, so it is computed again; check this node's disk");
            return None;
        }
        Some(state)
    }

    /// Drops all states.
    pub fn clear(&self) {
        let dropped = std::mem::take(&mut *self.entries());
        drop(dropped);
    }

    /// Stores a state for the next step.
    pub fn insert(&self, backend: &B, key: Key, state: OpeningState<B>) {
        let mut entries = self.entries();
        entries.retain(|entry| entry.key != key && entry.last_use.elapsed() < MAX_IDLE);
        if entries.len() >= MAX_STATES {
            entries.remove(0);
        }
        self.shrink(
            backend,
            &mut entries,
            self.limit_bytes.saturating_sub(state.memory_bytes(backend)),
        );
        entries.push(Entry {
            key,
            state,
            last_use: Instant::now(),
        });
    }

    /// Reduces memory usage to `limit`, starting with the data that is cheapest to restore.
    fn shrink(&self, backend: &B, entries: &mut Vec<Entry<B>>, limit: usize) {
        let mut total_bytes: usize = entries
            .iter()
            .map(|entry| entry.state.memory_bytes(backend))
            .sum();
        let mut spill_file_count = entries
            .iter()
            .filter(|entry| entry.state.spill_file.is_some())
            .count();
        let mut spill_failed = false;
        for Entry { state, .. } in entries.iter_mut() {
            if total_bytes <= limit {
                return;
            }
            total_bytes -= state.memory_bytes(backend);
            state.drop_large_part();
            let needs_file = state.spill_file.is_none() && !state.rows.is_empty();
            if !needs_file || (spill_file_count < MAX_SPILL_FILES && !spill_failed) {
                spill_file_count += usize::from(needs_file);
                if let Err(error) = state.spill_rows(backend, &self.spill_folder) {
                    spill_failed = true;
                    let folder = self.spill_folder.display();
                    tracing::warn!(%error, %folder, "cannot spill joint state, so it is computed again; free disk space or add memory");
                }
            }
            total_bytes += state.memory_bytes(backend);
        }
        // The most recently used state is the last one needed in the next step, so from here on the
        // newest is freed first.
        for Entry { state, .. } in entries.iter_mut().rev() {
            if total_bytes <= limit {
                return;
            }
            total_bytes -= state
                .sumcheck
                .take()
                .map_or(0, |sumcheck| sumcheck.bytes(backend));
        }
        while total_bytes > limit
            && let Some(index) = entries
                .iter()
                .rposition(|entry| !entry.state.rows.is_empty())
        {
            total_bytes -= entries.remove(index).state.memory_bytes(backend);
        }
    }
}
