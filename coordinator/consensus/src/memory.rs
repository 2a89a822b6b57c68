//! An in-memory log for a cluster that need not outlive its process. Nothing is persisted, and
//! every entry is committed immediately.

use std::fmt;
use std::sync::{Mutex, PoisonError};

use tokio::sync::watch;

use super::{Consensus, MAX_ENTRY_BYTES, Machine, Proposal, ProposeError, Role};

/// A single-member log without persistence.
pub struct MemoryLog {
    /// The index of the last applied entry, and the state machine.
    machine: Mutex<(u64, Box<dyn Machine>)>,
    role: watch::Sender<Role>,
}

/// The only term of an in-memory log.
const TERM: u64 = 1;

impl MemoryLog {
    /// Creates a log whose member is the leader immediately.
    #[must_use]
    pub fn new(machine: Box<dyn Machine>) -> Self {
        Self {
            machine: Mutex::new((0, machine)),
            role: watch::Sender::new(Role::Leader { term: TERM }),
        }
    }
}

impl fmt::Debug for MemoryLog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Memory")
    }
}

impl Consensus for MemoryLog {
    fn propose(&self, term: u64, entries: Vec<Vec<u8>>) -> Proposal {
        let outcome = validate_proposal(term, TERM, &entries);
        if outcome.is_ok() {
            let mut machine = self.machine.lock().unwrap_or_else(PoisonError::into_inner);
            for entry in entries {
                machine.0 += 1;
                let index = machine.0;
                machine.1.apply(index, &entry);
            }
        }
        Box::pin(std::future::ready(outcome))
    }

    fn role(&self) -> watch::Receiver<Role> {
        self.role.subscribe()
    }
}

/// Checks a proposal's term and entry sizes before anything is written.
pub(super) fn validate_proposal(
    term: u64,
    current_term: u64,
    entries: &[Vec<u8>],
) -> Result<(), ProposeError> {
    if term != current_term {
        return Err(ProposeError::NotLeader { leader: None });
    }
    match entries
        .iter()
        .map(Vec::len)
        .find(|bytes| *bytes > MAX_ENTRY_BYTES)
    {
        Some(bytes) => Err(ProposeError::TooLarge { bytes }),
        None => Ok(()),
    }
}
