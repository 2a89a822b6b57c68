//! Stores the certificate authority and the membership registry in the replicated log. A write
//! returns once the log has committed it, and fails if this coordinator is not the leader.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;

use obelysk_coordinator_consensus::{Consensus, ProposeError, Role};
use obelysk_coordinator_core::ledger::{Entry, SecretBytes, SharedLedger};
use obelysk_net::watch::WatchExt as _;
use zeroize::Zeroizing;

use super::{Document, Storage, StorageError};

/// A [`Storage`] backed by the ledger.
#[derive(Debug)]
pub struct LedgerStorage {
    ledger: SharedLedger,
    consensus: Arc<dyn Consensus>,
}

impl LedgerStorage {
    /// Creates a storage that reads from `ledger` and writes through `consensus`, which must be the
    /// log that feeds that ledger.
    #[must_use]
    pub fn new(ledger: SharedLedger, consensus: Arc<dyn Consensus>) -> Self {
        Self { ledger, consensus }
    }

    /// Copies from `old` each document that is not stored here yet. Returns whether any document
    /// was copied.
    ///
    /// # Errors
    /// [`StorageError`]: `old` cannot be read, or this storage cannot be written.
    pub fn import(&self, old: &dyn Storage) -> Result<bool, StorageError> {
        let mut imported = false;
        // The registry is copied first: an authority without its registry would start with no
        // admitted and no evicted nodes.
        for document in [Document::Registry, Document::Authority] {
            if self.read(document)?.is_none()
                && let Some(bytes) = old.read(document)?
            {
                self.write(document, &bytes)?;
                imported = true;
            }
        }
        Ok(imported)
    }
}

impl Storage for LedgerStorage {
    fn read(&self, document: Document) -> Result<Option<Zeroizing<Vec<u8>>>, StorageError> {
        Ok(self.ledger.lock().document(document))
    }

    fn write(&self, document: Document, bytes: &[u8]) -> Result<(), StorageError> {
        match self.consensus.role().get() {
            Role::Leader { term } => self.write_in(term, document, bytes),
            Role::Follower { leader } => Err(ProposeError::NotLeader { leader }.into()),
            Role::Stopped { reason } => Err(ProposeError::Failed(reason).into()),
        }
    }

    fn term(&self) -> u64 {
        match self.consensus.role().get() {
            Role::Leader { term } => term,
            _ => 0,
        }
    }

    fn write_in(&self, term: u64, document: Document, bytes: &[u8]) -> Result<(), StorageError> {
        let entry = Entry::Document {
            which: document,
            bytes: SecretBytes(Zeroizing::new(bytes.to_vec())),
        };
        Ok(block_on(
            self.consensus.propose(term, vec![entry.encode()]),
        )?)
    }
}

/// Blocks the current thread until the future completes. Storage is used only from threads that may
/// block.
fn block_on<T>(future: impl Future<Output = T>) -> T {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(outcome) => return outcome,
            Poll::Pending => std::thread::park(),
        }
    }
}
