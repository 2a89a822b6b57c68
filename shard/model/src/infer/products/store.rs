//! Holds the products of all caches of a process within the budgets: in memory, and then on disk.
//!
//! No lock on the table is held while a file is read or written. One thread writes at a time, and
//! others that need memory take turns with it.

use super::admissions::Admissions;
use super::keys::{Key, Seed, random_seed};
use super::spill::{Spill, SpillDisk, SpillError};
use super::table::{ColumnCounts, Owner, Rank, Record, StoreUsage, Table, Use, Value};
use super::{Product, Sums, lock};
use crate::machine::{CacheMemory, DiskBudget, MemoryClaim, MemoryUse};
use obelysk_parallel::prelude::*;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Mutex;
use std::time::Instant;

/// The sizes of one write. Smaller ones would be mostly system calls, and larger ones need a buffer.
const WRITE_BYTES: RangeInclusive<usize> = 256 << 10..=2 << 20;
/// The limits on the number of spilled products. The lower one is indexed in 30 MB, even without
/// memory in the budget. The upper one is 14,000 tokens of a model with 32 layers.
const SPILLED: RangeInclusive<usize> = 1 << 16..=1 << 22;
/// A release lets generation in after this many products, which take a few milliseconds.
const RELEASED_PER_LOCK: usize = 4096;

/// The products that may be lost to make room.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Victims {
    LeastRecentlyUsed,
    /// Those that are [stale](Record::is_stale), or else the newest. A proof passes over its layers
    /// in a cycle, so its least recently used products are the next that it needs.
    Stale,
}

/// The storage behind [`ProductCache`](super::ProductCache)s.
pub struct ProductStore {
    secret: Seed,
    memory: CacheMemory,
    state: Mutex<State>,
    spill: Mutex<Option<Spill>>,
}

struct State {
    table: Table,
    claim: MemoryClaim,
    admissions: Admissions,
    counts: BTreeMap<usize, ColumnCounts>,
}

/// Omits the values, which may belong to a hidden text.
impl std::fmt::Debug for ProductStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProductStore").finish_non_exhaustive()
    }
}

impl ProductStore {
    /// Creates an empty store without a disk.
    #[must_use]
    pub fn new(memory: CacheMemory) -> Self {
        let state = State {
            table: Table::default(),
            claim: memory.claim(MemoryUse::Products, 0),
            admissions: Admissions::default(),
            counts: BTreeMap::new(),
        };
        Self {
            secret: random_seed(),
            memory,
            state: Mutex::new(state),
            spill: Mutex::default(),
        }
    }

    /// Spills to this disk from now on.
    pub fn spill_to(&self, disk: Box<dyn SpillDisk>, budget: DiskBudget) {
        match &mut *lock(&self.spill) {
            Some(spill) => spill.move_to(disk, budget),
            none => *none = Some(Spill::new(disk, budget)),
        }
    }

    /// Returns the store's size and counters.
    pub fn usage(&self) -> StoreUsage {
        let disk_bytes = lock(&self.spill).as_ref().map_or(0, Spill::bytes);
        self.update(|state| StoreUsage {
            memory_bytes: state.table.memory_bytes() as u64,
            disk_bytes,
            columns: state.counts.clone(),
        })
    }

    /// Spills or drops products while others need their memory.
    pub fn trim(&self) {
        let excess_bytes = self.memory.excess_bytes(MemoryUse::Products);
        if excess_bytes > 0 {
            let limit = self.memory_bytes().saturating_sub(excess_bytes);
            self.shrink(limit, Victims::LeastRecentlyUsed);
        }
    }

    /// Drops the least recently used spill files, until `bytes` of the disk are freed.
    pub fn drop_spilled(&self, bytes: u64) {
        let disk_bytes = || lock(&self.spill).as_ref().map_or(0, Spill::bytes);
        let limit = disk_bytes().saturating_sub(bytes);
        while disk_bytes() > limit && self.drop_file(Victims::LeastRecentlyUsed) {}
    }

    /// Drops the products that are unused for an hour at this time, or for ten minutes once proved.
    pub fn expire(&self, now: Instant) {
        self.update(|state| {
            state.admissions.expire(now);
            state.table.extract_expired(now)
        });
    }

    /// Changes the state, and claims its new size. The result is dropped outside the lock, which
    /// matters for records: closing their file takes long.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let state = &mut *lock(&self.state);
        let result = change(state);
        state.claim.resize(state.table.memory_bytes());
        result
    }

    pub(super) fn free_bytes(&self) -> usize {
        self.memory.free_bytes(MemoryUse::Products)
    }

    pub(super) fn seed_for(&self, name: &[u8]) -> Seed {
        blake3::keyed_hash(&self.secret, name).into()
    }

    pub(super) fn admit(&self, text: Key) {
        self.update(|state| state.admissions.admit(text));
    }

    /// Returns the products that generation or this text's proof has left. A proof's own are stored
    /// under a key that includes its text.
    pub(super) fn get(&self, used_by: Use, keys: &[Key], is_restricted: bool) -> Vec<Option<Sums>> {
        let text = used_by.text.unwrap_or_default();
        let values: Vec<Option<Value>> = self.update(|state| {
            let now = Instant::now();
            // A pass without a text was admitted by whoever declared it a repeat.
            let reads_generated = !is_restricted
                || used_by.text.is_none()
                || state.admissions.is_admitted(text, used_by.segment);
            let find = |&key: &Key| {
                let mut touch = |key| state.table.touch(key, used_by, now);
                let generated = reads_generated.then(|| touch(key)).flatten();
                generated.or_else(|| touch(key ^ text))
            };
            keys.iter().map(find).collect()
        });
        let load = |value: &Option<Value>| match value.as_ref()? {
            Value::InMemory(sums) => Some(sums.clone()),
            Value::OnDisk(spilled) => spilled.read().ok(),
        };
        let is_on_disk = |value: &Value| matches!(value, Value::OnDisk(_));
        let found: Vec<Option<Sums>> = if values.iter().flatten().any(is_on_disk) {
            values.par_iter().map(load).collect()
        } else {
            values.iter().map(load).collect()
        };
        let hits = found.iter().flatten().count();
        let damaged = values.iter().flatten().count() - hits;
        self.update(|state| {
            state.counts.entry(used_by.segment).or_default().reused += hits as u64;
            // A damaged product of generation would hide the proof's replacement.
            for ((key, value), sums) in keys.iter().zip(&values).zip(&found) {
                if value.is_some() && sums.is_none() {
                    let rank = state.table.rank_of(*key);
                    rank.and_then(|rank| state.table.remove(rank));
                }
            }
        });
        if damaged > 0 {
            tracing::debug!(damaged, "spilled products are damaged, and computed again");
        }
        found
    }

    pub(super) fn put(&self, owner: Owner, used_by: Use, products: Vec<Product>) {
        let free_bytes = self.free_bytes();
        let limit = self.update(|state| {
            let limit = state.table.memory_bytes().saturating_add(free_bytes);
            let counts = state.counts.entry(used_by.segment).or_default();
            if used_by.reads {
                counts.multiplied += products.len() as u64;
            } else {
                counts.generated += products.len() as u64;
            }
            let used_at = Instant::now();
            for Product { key, sums } in products {
                let record = Record {
                    key: key ^ used_by.text.unwrap_or_default(),
                    value: Value::InMemory(sums),
                    owner,
                    last_use: used_by,
                    used_at,
                    is_generated: used_by.text.is_none(),
                };
                state.table.push(record, true);
            }
            limit
        });
        let victims = if used_by.reads {
            Victims::Stale
        } else {
            Victims::LeastRecentlyUsed
        };
        self.shrink(limit, victims);
    }

    /// Moves a cache's products of these segments to disk, as far as it has room.
    pub(super) fn spill(&self, owner: Owner, segments: &Range<usize>) {
        if !owner.may_spill {
            return;
        }
        let products: Vec<Product> = (lock(&self.state).table.in_memory().values())
            .filter(|record| record.is_of(owner, segments))
            .filter_map(Record::product)
            .collect();
        let mut products = products.into_iter();
        // The lock is taken for each write, so that generation waits for only one.
        while let Some(spill) = lock(&self.spill).as_mut().filter(|it| !it.is_paused(true))
            && let Ok(true) = self.write(spill, take_bytes(&mut products, *WRITE_BYTES.end()), true)
        {
        }
    }

    pub(super) fn remove(&self, owner: Owner, segments: &Range<usize>) {
        self.update(|state| (state.table).extract(|_, record| record.is_of(owner, segments)));
    }

    /// Drops the products that a text's proof computed. Those of generation that it was the last to
    /// read become the first to be evicted.
    pub(super) fn release_text(&self, text: Key, segments: &Range<usize>) {
        self.update(|state| state.admissions.mark_proved(text, segments));
        let release_some = |State { table, .. }: &mut State| {
            let mut records = table.extract_text(text, segments, RELEASED_PER_LOCK);
            let used_at = Instant::now();
            let is_done = records.len() < RELEASED_PER_LOCK;
            for mut record in records.extract_if(.., |record| record.is_generated) {
                record.last_use.text = None;
                table.push(Record { used_at, ..record }, false);
            }
            (is_done, records)
        };
        while !self.update(release_some).0 {}
    }

    fn memory_bytes(&self) -> usize {
        lock(&self.state).table.memory_bytes()
    }

    /// Frees memory until the store takes at most `limit` bytes.
    fn shrink(&self, limit: usize, victims: Victims) {
        // Generation's products may never be read, so only a proof evicts codewords.
        let evicts_codewords = victims == Victims::Stale;
        let mut may_spill = true;
        while let excess_bytes @ 1.. = self.memory_bytes().saturating_sub(limit) {
            if self.drop_proved(excess_bytes) {
                continue;
            }
            let mut has_disk = false;
            if may_spill
                && let Some(spill) = lock(&self.spill)
                    .as_mut()
                    .filter(|it| !it.is_paused(evicts_codewords))
            {
                match self.spill_oldest(spill, limit, evicts_codewords) {
                    Ok(true) => continue,
                    Ok(false) => has_disk = true,
                    Err(SpillError::Full) if self.drop_file(victims) => continue,
                    Err(SpillError::Full) if spill.bytes() == 0 => spill.pause(evicts_codewords),
                    Err(_) => may_spill = false,
                }
            }
            let has_freed = self.drop_from_memory(victims, has_disk)
                || self.is_index_too_large() && self.drop_file(Victims::LeastRecentlyUsed);
            if !has_freed {
                break;
            }
        }
    }

    /// Returns whether spilled products must go for the sake of their index. It is worth far more than
    /// its size, so other caches give way first.
    fn is_index_too_large(&self) -> bool {
        let count = lock(&self.state).table.on_disk().len();
        count > *SPILLED.end()
            || count > *SPILLED.start() && self.memory.excess_bytes(MemoryUse::Products) > 0
    }

    /// Drops about `bytes` of proved products from memory. Returns whether there were any.
    fn drop_proved(&self, bytes: usize) -> bool {
        self.update(|State { table, .. }| {
            let before = table.memory_bytes();
            while before - table.memory_bytes() < bytes
                && let Some((&rank, _)) = table.in_memory().first_key_value()
                && !rank.is_needed
            {
                table.remove(rank);
            }
            table.memory_bytes() < before
        })
    }

    /// Moves some of the least recently used products to disk if the store exceeds `limit`, up to the
    /// first that must stay in memory. Returns whether that has helped. They can be read meanwhile.
    fn spill_oldest(
        &self,
        spill: &mut Spill,
        limit: usize,
        evicts_codewords: bool,
    ) -> Result<bool, SpillError> {
        // Another thread may have made room while this one waited.
        let bytes @ 1.. = self.memory_bytes().saturating_sub(limit) else {
            return Ok(true);
        };
        let bytes = bytes.clamp(*WRITE_BYTES.start(), *WRITE_BYTES.end());
        let products = self.update(|state| {
            let mut oldest = (state.table.in_memory().values())
                .take_while(|record| record.owner.may_spill)
                .filter_map(Record::product);
            take_bytes(&mut oldest, bytes)
        });
        self.write(spill, products, evicts_codewords)
    }

    /// Moves these products to disk. Returns whether there were any.
    fn write(
        &self,
        spill: &mut Spill,
        products: Vec<Product>,
        evicts_codewords: bool,
    ) -> Result<bool, SpillError> {
        if products.is_empty() {
            return Ok(false);
        }
        let locations = spill.append(&products, evicts_codewords)?;
        self.update(|State { table, .. }| {
            for (product, location) in products.iter().zip(&locations) {
                if let Some(rank) = table.rank_of(product.key)
                    && let Some(record) = table.remove(rank)
                {
                    let value = Value::OnDisk(location.clone());
                    table.insert(rank, Record { value, ..record });
                }
            }
        });
        Ok(true)
    }

    /// Drops one product from memory. Returns whether there was any.
    fn drop_from_memory(&self, victims: Victims, has_disk: bool) -> bool {
        self.update(|State { table, .. }| {
            let (&oldest, record) = table.in_memory().first_key_value()?;
            // The caller found nothing to spill, so another thread has added this one, and spills it.
            if has_disk && record.owner.may_spill {
                return None;
            }
            if victims == Victims::LeastRecentlyUsed || record.is_stale(oldest, Instant::now()) {
                return table.remove(oldest);
            }
            table.remove(*table.in_memory().last_key_value()?.0)
        })
        .is_some()
    }

    /// Drops the least recently used file, if it may be a victim. Returns whether it did.
    fn drop_file(&self, victims: Victims) -> bool {
        let file_of = |record: &Record| match &record.value {
            Value::OnDisk(spilled) => Some(spilled.file.number),
            Value::InMemory(_) => None,
        };
        self.update(|State { table, .. }| {
            let (&oldest, record) = table.on_disk().first_key_value()?;
            if victims == Victims::Stale && !record.is_stale(oldest, Instant::now()) {
                return None;
            }
            // The ranks ascend, so each file ends with that of its most recently used product.
            let mut newest: BTreeMap<Option<u64>, Rank> = BTreeMap::new();
            for (rank, record) in table.on_disk() {
                newest.insert(file_of(record), *rank);
            }
            let rank = newest.into_values().min()?;
            let record = &table.on_disk()[&rank];
            let file = file_of(record);
            (victims == Victims::LeastRecentlyUsed || record.is_stale(rank, Instant::now()))
                .then(|| table.extract(|_, record| file_of(record) == file))
        })
        .is_some()
    }
}

/// Takes products until they have at least `bytes`.
fn take_bytes(products: &mut impl Iterator<Item = Product>, bytes: usize) -> Vec<Product> {
    let mut taken = Vec::new();
    let mut taken_bytes = 0;
    while taken_bytes < bytes
        && let Some(product) = products.next()
    {
        taken_bytes += size_of_val(&product.sums[..]);
        taken.push(product);
    }
    taken
}
