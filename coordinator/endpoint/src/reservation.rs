//! Counts what the requests in progress may still use of a limited amount, so that those which arrive
//! together cannot each be promised the same remainder.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The reserved amounts, by the id of an API key or a model.
#[derive(Clone, Default)]
pub struct Reservations(Arc<Mutex<BTreeMap<String, u64>>>);

/// A reserved amount, which is released on drop. Drop it only after its use has been counted.
pub struct Reservation {
    all: Reservations,
    id: String,
    amount: u64,
    /// The amount that others held when this one was made.
    pub earlier: u64,
}

impl Reservations {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reserves an amount. The caller must then read how much is left, and check that it suffices.
    pub fn reserve(&self, id: &str, amount: u64) -> Reservation {
        let mut amounts = self.lock();
        let total = amounts.entry(id.to_owned()).or_default();
        let earlier = std::mem::replace(total, *total + amount);
        Reservation {
            all: self.clone(),
            id: id.to_owned(),
            amount,
            earlier,
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(total) = self.all.lock().get_mut(&self.id) {
            *total -= self.amount;
        }
    }
}
