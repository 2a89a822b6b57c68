//! Retains the matrix products of every forward pass on a CPU, so that later passes over the same
//! text need not repeat them.
//!
//! A product is found by its matrix and its whole input column, never by a token's position. The
//! cache therefore needs to know nothing about sequences, batches, prefix caches or padding, and a
//! miss only costs time.
//!
//! A hit shows in the time, and would reveal that somebody has run the same prefix. Three rules
//! prevent that. Generation never reads, and scoring only if it [repeats](Repeated) its
//! user's own text. A proof's own products serve only proofs of the same text. Where anybody can have
//! any text proved, the cache is [restricted](ProductCache::restricted).

mod admissions;
mod columns;
mod keys;
mod multiply;
mod remote;
mod spill;
mod store;
mod table;

pub use super::source::Repeated;
pub use keys::text_digest;
pub(super) use multiply::{CacheAccess, GenerationProducts, ProofProducts, StackedProducts};
pub use spill::{SpillDisk, SpillFile, TAG_BYTES};
pub use store::ProductStore;
pub use table::{ColumnCounts, StoreUsage};

use crate::machine::CacheMemory;
use keys::{Key, KeyMaker, Seed, random_seed};
use obelysk_protocol::circuit::PublicInput;
use remote::RemoteCache;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use table::{Owner, Use};

/// The product of a matrix and one column: a little-endian sum for each output.
type Sums = Arc<Vec<[u8; 4]>>;

/// A column's product, with the key under which it is found.
struct Product {
    key: Key,
    sums: Sums,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A memory limit that all its clones share.
#[derive(Clone, Debug)]
pub struct ProductBudget(Arc<ProductStore>);

impl ProductBudget {
    /// Creates a budget of `bytes`.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        Self(Arc::new(ProductStore::new(CacheMemory::new(bytes))))
    }

    /// Returns the bytes that no cache uses.
    #[must_use]
    pub fn free_bytes(&self) -> usize {
        self.0.free_bytes()
    }
}

/// The media that a cache's products may reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Storage {
    /// They are dropped when memory is short.
    Memory,
    /// They are spilled when memory is short.
    MemoryAndDisk,
}

/// The products of one int16 decoder's weights. Attach it with
/// [`StoredModel::with_products`](crate::StoredModel::with_products).
pub struct ProductCache {
    keys: KeyMaker,
    location: Location,
    is_restricted: bool,
    hits: AtomicUsize,
    misses: AtomicUsize,
}

enum Location {
    /// The products of one inference, which end with the cache.
    Private(LocalCache, Mutex<BTreeMap<usize, SegmentTally>>),
    /// The products of many texts, which outlive the cache.
    Shared(LocalCache),
    /// A cache of the parent process.
    Remote(RemoteCache),
}

/// A cache's part of a store.
struct LocalCache {
    store: Arc<ProductStore>,
    owner: Owner,
}

/// The columns that were multiplied by one segment's matrices.
#[derive(Default)]
struct SegmentTally {
    distinct: BTreeSet<Key>,
    /// Number of times that one of them was missing and multiplied again.
    repeated: usize,
}

/// Omits the values, which may belong to a hidden text.
impl std::fmt::Debug for ProductCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProductCache").finish_non_exhaustive()
    }
}

impl Drop for ProductCache {
    fn drop(&mut self) {
        if matches!(self.location, Location::Private(..)) {
            self.clear();
        }
    }
}

impl LocalCache {
    fn new(store: &Arc<ProductStore>, keys: &KeyMaker, storage: Storage) -> Self {
        Self {
            store: store.clone(),
            owner: Owner {
                id: keys.owner_id(),
                may_spill: storage == Storage::MemoryAndDisk,
            },
        }
    }
}

impl ProductCache {
    /// Creates an empty, [private](Self::private) cache in memory.
    #[must_use]
    pub fn new(budget: &ProductBudget) -> Self {
        Self::private(&budget.0, Storage::Memory)
    }

    /// Creates an empty cache for one inference. Its products are freed when they are proved, or when
    /// it is dropped.
    #[must_use]
    pub fn private(store: &Arc<ProductStore>, storage: Storage) -> Self {
        let keys = KeyMaker::new(random_seed());
        let local = LocalCache::new(store, &keys, storage);
        Self::at(keys, Location::Private(local, Mutex::default()))
    }

    /// Opens a server's cache for the weights that `name` identifies. All caches of that name in a
    /// store have the same products.
    #[must_use]
    pub fn shared(store: &Arc<ProductStore>, name: &[u8], storage: Storage) -> Self {
        let keys = KeyMaker::new(store.seed_for(name));
        let local = LocalCache::new(store, &keys, storage);
        Self::at(keys, Location::Shared(local))
    }

    /// Opens the cache that another process [serves](Self::serve) on `socket`. A thread calls
    /// `on_close` when that process closes it.
    ///
    /// # Errors
    /// Fails if the socket is closed already.
    pub fn connect(
        socket: UnixStream,
        on_close: impl FnOnce() + Send + 'static,
    ) -> io::Result<Self> {
        let remote = RemoteCache::connect(socket, on_close)?;
        Ok(Self::at(
            KeyMaker::new(remote.seed),
            Location::Remote(remote),
        ))
    }

    /// Lets a process that has the same weights use this cache, until `socket` closes. Blocking.
    ///
    /// # Errors
    /// Fails if the socket does, or if a request is malformed.
    pub fn serve(&self, socket: &UnixStream) -> io::Result<()> {
        remote::serve(self, socket)
    }

    const fn at(keys: KeyMaker, location: Location) -> Self {
        Self {
            keys,
            location,
            is_restricted: false,
            hits: AtomicUsize::new(0),
            misses: AtomicUsize::new(0),
        }
    }

    /// Lets only proofs of [admitted](Self::admit) texts read generation's products.
    #[must_use]
    pub const fn restricted(mut self) -> Self {
        self.is_restricted = true;
        self
    }

    /// Declares that the client that submitted the text with this [digest](text_digest) has generated
    /// it, and so learns nothing from a hit. This lasts until it is [proved](Self::release_proved).
    pub fn admit(&self, digest: &[u8; 32]) {
        if let Some(local) = self.local() {
            local.store.admit(self.keys.text_key(digest));
        }
    }

    /// Returns the number of columns that the passes which read the cache did not have to multiply.
    pub fn hits(&self) -> usize {
        self.hits.load(Relaxed)
    }

    /// Returns the number of columns that they multiplied.
    pub fn misses(&self) -> usize {
        self.misses.load(Relaxed)
    }

    /// Returns how often a private cache's columns were multiplied on average, for each layer and
    /// then the head. It is 1 if a proof repeated nothing, and 0 if no CPU ran the layer.
    /// Counting then starts again.
    pub fn take_times_multiplied(&self, layers: usize) -> Vec<f64> {
        let Location::Private(_, tallies) = &self.location else {
            return Vec::new();
        };
        let tallies = std::mem::take(&mut *lock(tallies));
        let times =
            |tally: &SegmentTally| 1.0 + tally.repeated as f64 / tally.distinct.len() as f64;
        (1..layers + 2)
            .map(|segment| tallies.get(&segment).map_or(0.0, times))
            .collect()
    }

    /// Releases the products of these segments once a text's proof no longer needs them. A shared
    /// cache retains generation's for a short while if it has room, because the text's next turn
    /// repeats them.
    pub fn release_proved(&self, input: &PublicInput, segments: Range<usize>) {
        self.release_text(self.keys.text_key(&text_digest(input)), segments);
    }

    fn release_text(&self, text: Key, segments: Range<usize>) {
        match &self.location {
            Location::Private(..) => self.release(segments),
            Location::Shared(local) => local.store.release_text(text, &segments),
            Location::Remote(remote) => remote.release_text(text, &segments),
        }
    }

    /// Frees the products of these segments, for all texts.
    pub fn release(&self, segments: Range<usize>) {
        if let Some(local) = self.local() {
            local.store.remove(local.owner, &segments);
        }
    }

    /// Frees all products.
    pub fn clear(&self) {
        self.release(0..usize::MAX);
    }

    /// Moves the products of these segments to disk, if they may go there and it has room.
    pub fn spill(&self, segments: Range<usize>) {
        if let Some(local) = self.local() {
            local.store.spill(local.owner, &segments);
        }
    }

    /// Calls [`ProductStore::trim`].
    pub fn trim(&self) {
        if let Some(local) = self.local() {
            local.store.trim();
        }
    }

    const fn local(&self) -> Option<&LocalCache> {
        match &self.location {
            Location::Private(local, _) | Location::Shared(local) => Some(local),
            Location::Remote(_) => None,
        }
    }

    const fn seed(&self) -> &Seed {
        self.keys.seed()
    }

    /// Returns the products that a proof may read.
    fn get(&self, used_by: Use, keys: &[Key]) -> Vec<Option<Sums>> {
        match &self.location {
            Location::Private(local, _) | Location::Shared(local) => {
                local.store.get(used_by, keys, self.is_restricted)
            }
            Location::Remote(remote) => remote.get(used_by, keys),
        }
    }

    /// Retains products that were just computed.
    fn put(&self, used_by: Use, products: Vec<Product>) {
        match &self.location {
            Location::Private(local, tallies) => {
                let mut tallies = lock(tallies);
                for product in &products {
                    let tally = tallies.entry(used_by.segment).or_default();
                    // Generation has equal columns where a token recurs, but passes each row once.
                    let is_new = tally.distinct.insert(product.key);
                    tally.repeated += usize::from(!is_new && used_by.reads);
                }
                drop(tallies);
                local.store.put(local.owner, used_by, products);
            }
            Location::Shared(local) => local.store.put(local.owner, used_by, products),
            Location::Remote(remote) => remote.put(used_by, &products),
        }
    }
}
