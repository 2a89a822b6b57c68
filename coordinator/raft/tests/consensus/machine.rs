//! Provides a test state machine that records the entries it applies, and a shared history that
//! detects when the machines of a cluster diverge.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use obelysk_coordinator_consensus::Machine;
use obelysk_coordinator_raft::member::Member;
use obelysk_test_support::SplitMix64;

/// Adds random events of a given probability to the generator.
pub trait Chance {
    /// Returns `true` with a probability of `p` percent.
    fn percent(&mut self, p: u64) -> bool;
}

impl Chance for SplitMix64 {
    fn percent(&mut self, p: u64) -> bool {
        self.below(100) < p
    }
}

/// The first value that any machine applied at each index, and any violation found.
#[derive(Debug, Default)]
pub struct SharedHistory {
    pub applied: BTreeMap<u64, u64>,
    pub violation: Option<String>,
}

/// A state machine that records applied entries in order, as (log index, number). An entry's number
/// is its content: a little-endian `u64` in its first eight bytes.
#[derive(Debug, Default)]
pub struct RecordingMachine {
    pub history: Arc<Mutex<SharedHistory>>,
    pub entries: Vec<(u64, u64)>,
    /// Numbers of applied entries and of restored snapshots, shared with the test after the machine
    /// has been moved into Raft.
    pub progress: Arc<Mutex<(usize, usize)>>,
    /// Padding bytes that make snapshots large.
    pub padding: usize,
    /// The smallest entry number that this machine does not understand, to simulate an older
    /// release.
    pub first_unknown: Option<u64>,
}

impl RecordingMachine {
    pub fn new(history: &Arc<Mutex<SharedHistory>>) -> Self {
        Self {
            history: history.clone(),
            ..Self::default()
        }
    }

    /// Decodes the output of `snapshot`: an 8-byte count, then 16 bytes for each (index, number)
    /// pair.
    pub fn decode_snapshot(snapshot: &[u8]) -> Vec<(u64, u64)> {
        let word = |b: &[u8]| u64::from_le_bytes(b.try_into().expect("eight bytes"));
        let count = word(&snapshot[..8]) as usize;
        snapshot[8..8 + 16 * count]
            .chunks(16)
            .map(|c| (word(&c[..8]), word(&c[8..])))
            .collect()
    }
}

impl Machine for RecordingMachine {
    fn apply(&mut self, index: u64, entry: &[u8]) {
        let Some(number) = entry.first_chunk().map(|b| u64::from_le_bytes(*b)) else {
            return;
        };
        let mut history = self.history.lock().expect("no panic");
        if self.entries.last().is_some_and(|(last, _)| *last >= index) {
            history.violation = Some(format!(
                "index {index} was applied after {:?}",
                self.entries.last()
            ));
        }
        self.entries.push((index, number));
        let first = *history.applied.entry(index).or_insert(number);
        if first != number {
            history.violation = Some(format!(
                "at index {index} one machine applied {first}, another {number}"
            ));
        }
        drop(history);
        self.progress.lock().expect("no panic").0 = self.entries.len();
    }

    fn reads(&self, entry: &[u8]) -> Result<(), String> {
        let number = entry.first_chunk().map(|b| u64::from_le_bytes(*b));
        let known =
            number.is_none_or(|number| self.first_unknown.is_none_or(|unknown| number < unknown));
        if known {
            Ok(())
        } else {
            Err("from a newer release".to_owned())
        }
    }

    fn snapshot(&self) -> Vec<u8> {
        let mut bytes = (self.entries.len() as u64).to_le_bytes().to_vec();
        for (index, number) in &self.entries {
            bytes.extend_from_slice(&index.to_le_bytes());
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        bytes.extend_from_slice(&vec![7; self.padding]);
        bytes
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String> {
        self.entries = Self::decode_snapshot(snapshot);
        let restored = self.progress.lock().expect("no panic").1 + 1;
        *self.progress.lock().expect("no panic") = (self.entries.len(), restored);
        let mut history = self.history.lock().expect("no panic");
        let unapplied = self
            .entries
            .iter()
            .find(|(index, number)| history.applied.get(index) != Some(number))
            .copied();
        if let Some(entry) = unapplied {
            history.violation = Some(format!(
                "a snapshot contains {entry:?}, which no machine applied"
            ));
        }
        Ok(())
    }
}

/// Returns the nth test member.
pub fn member(n: u64) -> Member {
    let mut key = [0xe1; 32];
    key[..8].copy_from_slice(&n.to_le_bytes());
    Member {
        key,
        peer: format!("c{n}.example:7451"),
        service: format!("c{n}.example:7450"),
    }
}
