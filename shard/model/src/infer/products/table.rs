//! Indexes the products of a store by key, and orders them for eviction.

use super::keys::Key;
use super::spill::Spilled;
use super::{Product, Sums};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

/// A generous size for a product's entries in the table, and for its allocation's overhead.
const ENTRY_BYTES: usize = 448;
/// A product is dropped after this time without use.
pub(super) const RETENTION: Duration = Duration::from_secs(3600);
/// The same once it is proved. This covers a pause in a conversation.
const PROVED_RETENTION: Duration = Duration::from_secs(600);
/// After this time without use, a product may give way to those of a running proof.
const IDLE_TIME: Duration = Duration::from_secs(600);

/// The cache that a product belongs to.
#[derive(Clone, Copy)]
pub(super) struct Owner {
    pub id: u64,
    pub may_spill: bool,
}

/// The forward pass that reads or writes a product.
#[derive(Clone, Copy)]
pub(super) struct Use {
    pub segment: usize,
    /// The text of a proof, or `None` in generation and scoring.
    pub text: Option<Key>,
    /// Whether the pass looks for a product before it multiplies.
    pub reads: bool,
}

/// The position in the order of eviction: proved products first, then the least recently used.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    pub is_needed: bool,
    tick: u64,
}

#[derive(Clone)]
pub(super) enum Value {
    InMemory(Sums),
    OnDisk(Spilled),
}

pub(super) struct Record {
    pub key: Key,
    pub value: Value,
    pub owner: Owner,
    pub last_use: Use,
    pub used_at: Instant,
    pub is_generated: bool,
}

impl Record {
    pub(crate) fn memory_bytes(&self) -> usize {
        match &self.value {
            Value::InMemory(sums) => ENTRY_BYTES + size_of_val(&sums[..]),
            Value::OnDisk(_) => ENTRY_BYTES,
        }
    }

    pub(crate) fn is_of(&self, owner: Owner, segments: &Range<usize>) -> bool {
        self.owner.id == owner.id && segments.contains(&self.last_use.segment)
    }

    /// Returns the product if it is in memory.
    pub(crate) fn product(&self) -> Option<Product> {
        match &self.value {
            Value::InMemory(sums) => Some(Product {
                key: self.key,
                sums: sums.clone(),
            }),
            Value::OnDisk(_) => None,
        }
    }

    /// Returns whether no proof is likely to need the product soon.
    pub(crate) fn is_stale(&self, rank: Rank, now: Instant) -> bool {
        !rank.is_needed || now.duration_since(self.used_at) > IDLE_TIME
    }
}

/// The columns of one segment, by the source of their products. If proofs multiply only their
/// padding, everything is multiplied once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ColumnCounts {
    /// Columns that generation multiplied.
    pub generated: u64,
    /// Columns that proofs, and the scoring that prepares them, multiplied.
    pub multiplied: u64,
    /// Columns that they took from the cache.
    pub reused: u64,
}

/// The size of a store, and what it has saved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreUsage {
    /// The memory for products and their index.
    pub memory_bytes: u64,
    /// The size of the spill files.
    pub disk_bytes: u64,
    /// The counts of each segment since the start, summed over all models.
    pub columns: BTreeMap<usize, ColumnCounts>,
}

/// An entry in the index of the products that a proof was the last to use.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct TextEntry {
    text: Key,
    segment: usize,
    rank: Rank,
}

impl TextEntry {
    fn new(rank: Rank, last_use: Use) -> Option<Self> {
        Some(Self {
            text: last_use.text?,
            segment: last_use.segment,
            rank,
        })
    }
}

#[derive(Default)]
pub(super) struct Table {
    by_text: BTreeSet<TextEntry>,
    ranks: BTreeMap<Key, Rank>,
    in_memory: BTreeMap<Rank, Record>,
    on_disk: BTreeMap<Rank, Record>,
    clock: u64,
    memory_bytes: usize,
}

impl Table {
    pub(crate) const fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    pub(crate) const fn in_memory(&self) -> &BTreeMap<Rank, Record> {
        &self.in_memory
    }

    pub(crate) const fn on_disk(&self) -> &BTreeMap<Rank, Record> {
        &self.on_disk
    }

    /// Adds a record as the most recently used of its kind, and replaces one with the same key.
    pub(crate) fn push(&mut self, record: Record, is_needed: bool) {
        self.clock += 1;
        let tick = self.clock;
        self.insert(Rank { is_needed, tick }, record);
    }

    pub(crate) fn insert(&mut self, rank: Rank, record: Record) {
        if let Some(replaced) = self.ranks.insert(record.key, rank) {
            self.unlist(replaced);
        }
        self.list(rank, record);
    }

    fn list(&mut self, rank: Rank, record: Record) {
        self.memory_bytes += record.memory_bytes();
        self.by_text.extend(TextEntry::new(rank, record.last_use));
        match record.value {
            Value::InMemory(_) => self.in_memory.insert(rank, record),
            Value::OnDisk(_) => self.on_disk.insert(rank, record),
        };
    }

    fn unlist(&mut self, rank: Rank) -> Option<Record> {
        let record = (self.in_memory.remove(&rank)).or_else(|| self.on_disk.remove(&rank))?;
        self.memory_bytes -= record.memory_bytes();
        if let Some(entry) = TextEntry::new(rank, record.last_use) {
            self.by_text.remove(&entry);
        }
        Some(record)
    }

    pub(crate) fn remove(&mut self, rank: Rank) -> Option<Record> {
        let record = self.unlist(rank)?;
        self.ranks.remove(&record.key);
        Some(record)
    }

    pub(crate) fn rank_of(&self, key: Key) -> Option<Rank> {
        self.ranks.get(&key).copied()
    }

    /// Returns a product, and marks it as needed and as the most recently used.
    pub(crate) fn touch(&mut self, key: Key, used_by: Use, now: Instant) -> Option<Value> {
        self.clock += 1;
        let rank = Rank {
            is_needed: true,
            tick: self.clock,
        };
        let earlier = std::mem::replace(self.ranks.get_mut(&key)?, rank);
        let mut record = self.unlist(earlier)?;
        record.last_use = used_by;
        record.used_at = now;
        let value = record.value.clone();
        self.list(rank, record);
        Some(value)
    }

    /// Removes and returns the selected records. It visits all.
    pub(crate) fn extract(&mut self, is_selected: impl Fn(Rank, &Record) -> bool) -> Vec<Record> {
        let ranks: Vec<Rank> = (self.in_memory.iter().chain(&self.on_disk))
            .filter(|(rank, record)| is_selected(**rank, record))
            .map(|(rank, _)| *rank)
            .collect();
        self.remove_all(ranks)
    }

    /// Removes and returns up to `limit` records of these segments that a text was the last to use.
    pub(crate) fn extract_text(
        &mut self,
        text: Key,
        segments: &Range<usize>,
        limit: usize,
    ) -> Vec<Record> {
        let first = TextEntry {
            text,
            segment: segments.start,
            rank: Rank {
                is_needed: false,
                tick: 0,
            },
        };
        let ranks = (self.by_text.range(first..))
            .take_while(|entry| entry.text == text && entry.segment < segments.end)
            .take(limit)
            .map(|entry| entry.rank)
            .collect();
        self.remove_all(ranks)
    }

    fn remove_all(&mut self, ranks: Vec<Rank>) -> Vec<Record> {
        let remove = |rank| self.remove(rank);
        ranks.into_iter().filter_map(remove).collect()
    }

    /// Removes and returns the records whose retention has ended.
    pub(crate) fn extract_expired(&mut self, now: Instant) -> Vec<Record> {
        let mut ranks = Vec::new();
        for records in [&self.in_memory, &self.on_disk] {
            for (is_needed, retention) in [(false, PROVED_RETENTION), (true, RETENTION)] {
                let rank = |tick| Rank { is_needed, tick };
                let expired = (records.range(rank(0)..=rank(u64::MAX)))
                    .take_while(|(_, record)| now.duration_since(record.used_at) > retention);
                ranks.extend(expired.map(|(rank, _)| *rank));
            }
        }
        self.remove_all(ranks)
    }
}
