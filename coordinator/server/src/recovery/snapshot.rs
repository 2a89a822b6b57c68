//! A copy of the ledger, and its form in a backup.
//!
//! Format 1 is `OBLKBAK1`, the BLAKE3 of the rest, the term and the Unix time as little-endian
//! `u64`, and the ledger's snapshot.

use std::path::Path;

use obelysk_coordinator_consensus::Machine as _;
use obelysk_coordinator_core::ledger::{Document, Entry, Ledger, SharedLedger};
use obelysk_coordinator_identity::Authority;
use obelysk_net::identity::{read_private, unix_now};

use super::RecoveryError;

/// The snapshot's file in a backup's folder.
pub(super) const FILE: &str = "ledger.backup";
/// Maximum size of the file, as for the snapshots of the log.
pub(super) const MAX_BYTES: u64 = 1 << 30;
const MAGIC: &[u8] = b"OBLKBAK1";
const INTERRUPTED: &str = "the cluster was restored before this job ended; submit it again";

/// The cluster's state at one time, without jobs in progress.
pub(super) struct Snapshot {
    pub(super) term: u64,
    pub(super) unix_s: u64,
    pub(super) ledger: SharedLedger,
}

impl Snapshot {
    /// Fails the open jobs. One with hidden weights may go on to draw its challenge, and resuming
    /// it from here could draw a second, which would reveal hidden values.
    pub(super) fn new(term: u64, mut state: Ledger) -> Self {
        let unix_s = unix_now();
        let fail = |(job, _)| Entry::Failed {
            job,
            reason: INTERRUPTED.to_owned(),
            unix_s,
        };
        let failures: Vec<Entry> = state.open_jobs().map(fail).collect();
        for entry in failures {
            state.apply(0, &entry.encode());
        }
        let ledger = SharedLedger::default();
        *ledger.lock() = state;
        Self {
            term,
            unix_s,
            ledger,
        }
    }

    pub(super) fn authority(&self) -> Result<Authority, RecoveryError> {
        let document = self.ledger.lock().document(Document::Authority);
        Ok(Authority::from_bytes(&document.unwrap_or_default())?)
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let body = [
            &self.term.to_le_bytes()[..],
            &self.unix_s.to_le_bytes(),
            &self.ledger.snapshot(),
        ]
        .concat();
        [MAGIC, blake3::hash(&body).as_bytes(), &body].concat()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, RecoveryError> {
        let parse = || {
            let (checksum, body) = bytes.strip_prefix(MAGIC)?.split_first_chunk::<32>()?;
            (blake3::hash(body) == *checksum).then_some(())?;
            let (term, rest) = body.split_first_chunk()?;
            let (unix_s, state) = rest.split_first_chunk()?;
            let mut ledger = SharedLedger::default();
            ledger.restore(state).ok()?;
            Some(Self {
                term: u64::from_le_bytes(*term),
                unix_s: u64::from_le_bytes(*unix_s),
                ledger,
            })
        };
        parse().ok_or(RecoveryError::Damaged)
    }

    /// Reads the snapshot in a backup's folder, if there is one.
    pub(super) fn read(folder: &Path) -> Result<Option<Self>, RecoveryError> {
        let bytes = read_private(&folder.join(FILE), MAX_BYTES)?;
        bytes.map(|bytes| Self::decode(&bytes)).transpose()
    }
}
