//! Accounts for the memory of a process's caches: prefixes, matrix products, witnesses and weights.
//!
//! ```text
//! available = min(budget, free + cached)
//! limit     = 2/3 (3/4 available - work)
//! ```
//!
//! `budget` is the process's [`MemoryBudget`], and `work` is what the running steps need. `free` is
//! measured, so it leaves out what generation and other processes use. Caches grow up to `limit`, and
//! must shrink once they exceed `available - work`. The gap lets several processes grow at once, and
//! keeps a fluctuating measurement from evicting anything.
//!
//! The allocator retains freed memory, which the system counts as used. It is therefore released
//! before anything is evicted, and after the caches have shrunk a lot.

use super::budget::{ASSUMED_BYTES, MemoryBudget};
use super::memory;
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

/// The time for which a measurement of the free memory is used.
const MEASUREMENT_LIFETIME: Duration = Duration::from_millis(250);

/// Freed memory is released once the caches have shrunk by the budget divided by this number.
const RELEASE_DIVISOR: usize = 8;

static RELEASE: OnceLock<fn()> = OnceLock::new();

/// Registers the function that returns the allocator's freed memory to the system.
pub fn release_memory_with(release: fn()) {
    let _ = RELEASE.set(release);
}

/// Calls the function registered with [`release_memory_with`], if any.
pub fn release_memory() {
    if let Some(release) = RELEASE.get() {
        release();
    }
}

/// A purpose of memory. When memory is short, the last gives way first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum MemoryUse {
    /// The working memory of a running step, which cannot be evicted.
    Work,
    /// The KV caches of finished answers, which save the most time per byte.
    Prefixes,
    /// Matrix products.
    Products,
    /// Witnesses between their commitment and their opening.
    Witnesses,
    /// Weights and their tiles, which are quick to read again.
    Weights,
}

/// An account of memory that all its clones share.
#[derive(Clone, Debug)]
pub struct CacheMemory(Arc<Mutex<Account>>);

#[derive(Debug)]
struct Account {
    /// The memory for work and caches together.
    bytes: usize,
    /// The origin of `bytes`, or `None` if it is fixed.
    measurement: Option<Measurement>,
    /// The most that the caches have held since freed memory was released.
    peak_bytes: usize,
    /// Indexed by [`MemoryUse`].
    claimed: [usize; 5],
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    time: Instant,
    budget: MemoryBudget,
    /// Whether freed memory was released first.
    follows_release: bool,
}

impl Account {
    /// Returns the claims of all caches up to `last`.
    fn cached_bytes(&self, last: MemoryUse) -> usize {
        self.claimed[..=last as usize].iter().skip(1).sum()
    }

    fn spare_bytes(&self) -> usize {
        self.bytes
            .saturating_sub(self.claimed[MemoryUse::Work as usize])
    }

    fn free_bytes(&self, purpose: MemoryUse) -> usize {
        let cached = self.cached_bytes(MemoryUse::Weights);
        if self.measurement.is_none() {
            return self.spare_bytes().saturating_sub(cached);
        }
        let work_bytes = self.claimed[MemoryUse::Work as usize];
        let limit = MemoryBudget::new(self.bytes as u64).cache_bytes(work_bytes);
        let free = limit.saturating_sub(cached);
        match purpose {
            // Generation cannot know how much its proof will need, and products can be spilled.
            MemoryUse::Products => {
                free.min((limit / 2).saturating_sub(self.claimed[purpose as usize]))
            }
            _ => free,
        }
    }

    fn excess_bytes(&self, purpose: MemoryUse) -> usize {
        let cached = self.cached_bytes(purpose);
        let excess = cached.saturating_sub(self.spare_bytes());
        match self.measurement {
            // Their prover may be another process, whose work this account does not see. So
            // prefixes and products beyond a small share leave the reserve free.
            Some(Measurement { budget, .. })
                if matches!(purpose, MemoryUse::Prefixes | MemoryUse::Products) =>
            {
                let allowed = self.bytes.saturating_sub(budget.reserve_bytes());
                excess.max(cached.saturating_sub(allowed.max(budget.product_bytes())))
            }
            _ => excess,
        }
    }

    fn measure(&mut self, must_release: bool) {
        let budget = MemoryBudget::of_node(1);
        let cached = self.cached_bytes(MemoryUse::Weights);
        let freed = self.peak_bytes.saturating_sub(cached);
        let follows_release = must_release || freed > budget.total_bytes() / RELEASE_DIVISOR;
        if follows_release {
            release_memory();
            self.peak_bytes = 0;
        }
        self.peak_bytes = self.peak_bytes.max(cached);
        let memory = memory();
        let available = if memory.total == 0 {
            ASSUMED_BYTES / 2
        } else {
            memory.free + cached as u64
        };
        self.bytes = usize::try_from(available)
            .unwrap_or(usize::MAX)
            .min(budget.total_bytes());
        self.measurement = Some(Measurement {
            time: Instant::now(),
            budget,
            follows_release,
        });
    }
}

impl CacheMemory {
    /// Returns the account of this process, which follows the memory that is free.
    #[must_use]
    pub fn of_process() -> Self {
        static MEMORY: LazyLock<CacheMemory> = LazyLock::new(|| {
            let memory = CacheMemory::new(0);
            memory.lock().measure(false);
            memory
        });
        MEMORY.clone()
    }

    /// Creates a separate account with a fixed size, all of which may be claimed.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        Self(Arc::new(Mutex::new(Account {
            bytes,
            measurement: None,
            peak_bytes: 0,
            claimed: [0; 5],
        })))
    }

    /// Returns the bytes by which a cache may grow.
    #[must_use]
    pub fn free_bytes(&self, purpose: MemoryUse) -> usize {
        self.current().free_bytes(purpose)
    }

    /// Returns the bytes that a cache must give up, even after all less valuable ones are empty.
    #[must_use]
    pub fn excess_bytes(&self, purpose: MemoryUse) -> usize {
        let mut account = self.current();
        let is_rough = account
            .measurement
            .is_some_and(|last| !last.follows_release);
        if is_rough && account.excess_bytes(purpose) > 0 {
            account.measure(true);
        }
        account.excess_bytes(purpose)
    }

    /// Claims `bytes` if they are free.
    #[must_use]
    pub fn try_claim(&self, purpose: MemoryUse, bytes: usize) -> Option<MemoryClaim> {
        let mut account = self.current();
        (bytes <= account.free_bytes(purpose)).then(|| self.add(&mut account, purpose, bytes))
    }

    /// Claims `bytes` even if they are not free, so that caches must make room.
    #[must_use]
    pub fn claim(&self, purpose: MemoryUse, bytes: usize) -> MemoryClaim {
        self.add(&mut self.lock(), purpose, bytes)
    }

    fn add(&self, account: &mut Account, purpose: MemoryUse, bytes: usize) -> MemoryClaim {
        let claimed = &mut account.claimed[purpose as usize];
        let bytes = bytes.min(usize::MAX - *claimed);
        *claimed += bytes;
        MemoryClaim {
            memory: self.clone(),
            purpose,
            bytes,
        }
    }

    fn lock(&self) -> MutexGuard<'_, Account> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the account, and renews its measurement if that is old.
    fn current(&self) -> MutexGuard<'_, Account> {
        let mut account = self.lock();
        if (account.measurement).is_some_and(|last| last.time.elapsed() > MEASUREMENT_LIFETIME) {
            account.measure(false);
        }
        account
    }
}

/// Bytes of a [`CacheMemory`], which return to it when this is dropped.
#[derive(Debug)]
pub struct MemoryClaim {
    memory: CacheMemory,
    purpose: MemoryUse,
    bytes: usize,
}

impl MemoryClaim {
    /// Returns the claim's size.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the cache that holds this claim must shrink.
    #[must_use]
    pub(crate) fn is_in_excess(&self) -> bool {
        self.bytes > 0 && self.memory.excess_bytes(self.purpose) > 0
    }

    /// Changes the claim's size, even if the memory is not free.
    pub fn resize(&mut self, bytes: usize) {
        let claimed = &mut self.memory.lock().claimed[self.purpose as usize];
        let others = *claimed - self.bytes;
        self.bytes = bytes.min(usize::MAX - others);
        *claimed = others + self.bytes;
    }
}

impl Drop for MemoryClaim {
    fn drop(&mut self) {
        self.resize(0);
    }
}
