//! Bundles the state that a coordinator persists across restarts (ledger, consensus log, blobs and
//! evidence) and opens it in memory or on disk.

use std::path::Path;
use std::sync::Arc;

use obelysk_coordinator_blobs::Blobs;
use obelysk_coordinator_consensus::{Consensus, MemoryLog, Solo, SoloError};
use obelysk_coordinator_core::ledger::SharedLedger;
use obelysk_coordinator_identity::LedgerStorage;
use obelysk_coordinator_raft::RaftConsensus;

use crate::config::CoordinatorError;
use crate::evidence::Evidence;

/// Size of the in-memory blob cache when no setting specifies one.
const CACHE_BYTES: u64 = 1 << 30;

/// A coordinator's persistent state: the ledger, the consensus log that commits changes to it, and
/// the blobs that it references.
#[derive(Debug, Clone)]
pub struct CoordinatorState {
    /// The committed jobs, results, job outcomes and documents.
    pub ledger: SharedLedger,
    /// The consensus log, which commits new ledger entries.
    pub consensus: Arc<dyn Consensus>,
    /// The durable blob store. With `None`, blobs are lost when the process exits.
    pub blobs: Option<Blobs>,
    /// Whether the state outlives this process. If so, nodes are not dismissed at shutdown, and
    /// they reconnect to the next process.
    pub outlive: bool,
    /// Store for results that were not accepted, with the inputs of their checks.
    pub evidence: Option<Evidence>,
    /// This coordinator's Raft member, or `None` for a standalone coordinator.
    pub members: Option<Arc<RaftConsensus>>,
}

impl CoordinatorState {
    /// Creates state that is lost when the process exits.
    #[must_use]
    pub fn in_memory() -> Self {
        let ledger = SharedLedger::default();
        let consensus = Arc::new(MemoryLog::new(Box::new(ledger.clone())));
        Self {
            ledger,
            consensus,
            blobs: None,
            outlive: false,
            evidence: None,
            members: None,
        }
    }

    /// Opens the state in a folder for this process's exclusive use, creating it if needed. The log
    /// is in `ledger` and the blobs are in `blobs`. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`CoordinatorError::Log`]: another process is using the folder, it cannot be written, or the log is damaged.
    pub fn open(folder: &Path) -> Result<Self, CoordinatorError> {
        let state = Self::open_standalone(folder)?;
        let blobs = Blobs::local(&folder.join("blobs"), CACHE_BYTES)?;
        Ok(Self {
            blobs: Some(blobs),
            ..state
        })
    }

    /// Like [`CoordinatorState::open`], but uses the given blob store.
    ///
    /// # Errors
    /// As for [`CoordinatorState::open`].
    pub fn open_with(folder: &Path, blobs: Blobs) -> Result<Self, CoordinatorError> {
        Ok(Self {
            blobs: Some(blobs),
            ..Self::open_standalone(folder)?
        })
    }

    /// Like [`CoordinatorState::open`], but without a blob store. Also used to convert a standalone
    /// coordinator into a Raft member.
    pub(crate) fn open_standalone(folder: &Path) -> Result<Self, SoloError> {
        let ledger = SharedLedger::default();
        let consensus = Arc::new(Solo::open(
            &folder.join("ledger"),
            Box::new(ledger.clone()),
        )?);
        Ok(Self {
            ledger,
            consensus,
            blobs: None,
            outlive: true,
            evidence: Some(Evidence::of_coordinator(folder)),
            members: None,
        })
    }

    /// Returns the storage for the certificate authority's documents, backed by this ledger.
    #[must_use]
    pub fn storage(&self) -> LedgerStorage {
        LedgerStorage::new(self.ledger.clone(), self.consensus.clone())
    }
}
