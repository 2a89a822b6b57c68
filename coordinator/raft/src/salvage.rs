//! Reads the state in a stopped member's log without a majority, for disaster recovery.

use std::path::Path;

use obelysk_coordinator_consensus::Machine;
use raft::eraftpb::EntryType;

use crate::member::{Change, id_of};
use crate::storage::Store;
use crate::wire::{decode_change, decode_state};

/// A cluster's state, as read from one log.
#[derive(Debug)]
#[non_exhaustive]
pub struct Salvaged {
    /// The last term that the member knew.
    pub term: u64,
    /// The service addresses of the other members, including recently removed ones.
    pub others: Vec<String>,
}

/// Applies the whole log of the member with this key to `machine`. That includes entries that the
/// member did not know to be committed, because the leader may have acknowledged them.
///
/// # Errors
/// The cause, if the log is empty, damaged, in use, or of an unknown format.
pub fn replay(
    folder: &Path,
    key: &[u8; 32],
    machine: &mut dyn Machine,
) -> Result<Salvaged, String> {
    let (_store, log) = Store::open(folder, id_of(key)).map_err(|error| error.to_string())?;
    let snapshot_index = log.snapshot().get_metadata().index;
    if snapshot_index == 0 {
        return Err("this coordinator never received the cluster's log".to_owned());
    }
    let (mut members, _, state) =
        decode_state(&log.snapshot().data).map_err(|error| error.to_string())?;
    machine.restore(&state)?;
    for entry in (snapshot_index + 1..=log.last()).filter_map(|index| log.entry(index)) {
        if entry.get_entry_type() != EntryType::EntryNormal {
            if let Ok(Change::Learn(member)) = decode_change(&entry.context) {
                members.insert(member.id(), member);
            }
        } else if !entry.data.is_empty() {
            machine.reads(&entry.data)?;
            machine.apply(entry.index, &entry.data);
        }
    }
    members.remove(&id_of(key));
    Ok(Salvaged {
        term: log.hard_state().term,
        others: members.into_values().map(|member| member.service).collect(),
    })
}
