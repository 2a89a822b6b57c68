//! Defines the counts of a sample since it began, which are stored as one file.

use obelysk_response::sample::Tally;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const FORMAT: &str = "obelysk.sample/1";

/// The state of a demand that has no valid proof.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum DemandState {
    Waiting,
    Overdue,
}

#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Totals {
    pub format: String,
    /// The public key that signs the receipts, in hexadecimal.
    pub log_key: String,
    /// The options that decide whether the demands' answers are false.
    pub options: String,
    /// The reason why a response was rejected, which ends the sample.
    pub rejection: Option<String>,
    pub tally: Tally,
    /// The open demands that have a file, by its name. The tally has counted them.
    pub demands: BTreeMap<String, DemandState>,
    /// The number of demands that were ever overdue.
    pub missed: u64,
    /// An estimate of the tokens that proving every turn would have proved.
    pub tokens: u64,
    pub proved_tokens: u64,
}

impl Totals {
    pub fn new(log_key: String) -> Self {
        Self {
            format: FORMAT.to_owned(),
            log_key,
            ..Self::default()
        }
    }

    /// Takes the demands from the names of their files. A crash can lose the count of a demand, but
    /// not its file. One whose file was removed stays open in the tally.
    pub fn restore_demands(&mut self, files: BTreeSet<String>) {
        self.demands.retain(|name, _| files.contains(name));
        for name in files {
            self.tally.demanded += u64::from(!self.demands.contains_key(&name));
            self.demands.entry(name).or_insert(DemandState::Waiting);
        }
    }

    pub fn count(&self, state: DemandState) -> u64 {
        self.demands.values().filter(|&&it| it == state).count() as u64
    }

    /// Makes a demand overdue, and returns whether it was waiting.
    pub fn miss(&mut self, name: &str) -> bool {
        let state = self.demands.get_mut(name);
        let earlier = state.map(|state| std::mem::replace(state, DemandState::Overdue));
        let was_waiting = earlier == Some(DemandState::Waiting);
        self.missed += u64::from(was_waiting);
        was_waiting
    }

    /// Counts the valid proof of a demand.
    pub fn settle(&mut self, name: &str, tokens: u64) {
        self.tally.proved += u64::from(self.demands.remove(name).is_some());
        self.proved_tokens += tokens;
    }
}
