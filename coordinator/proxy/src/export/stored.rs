//! Finds the earlier proofs of a record of release 0.2.2. That has copies of the checkpoints that it
//! continues, which convince nobody, and the verdicts of other records say whose proofs gave them.

use crate::evidence::{VERDICT_FILE, proof_paths};
use serde_json::Value;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

pub(super) struct StoredOrigins {
    evidence: PathBuf,
    /// The record that has the proof of each checkpoint, by the checkpoint's id.
    records: OnceCell<BTreeMap<String, PathBuf>>,
    visited: BTreeSet<PathBuf>,
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = folder.read_dir().into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

fn index(evidence: &Path) -> BTreeMap<String, PathBuf> {
    let mut records = BTreeMap::new();
    for record in entries(evidence) {
        let text = std::fs::read_to_string(record.join(VERDICT_FILE)).unwrap_or_default();
        let verdict: Value = text.parse().unwrap_or_default();
        let choices = verdict["verdict"]["choices"]
            .as_array()
            .into_iter()
            .flatten();
        for id in choices.filter_map(|choice| choice["checkpoint"].as_str()) {
            records.insert(id.to_owned(), record.clone());
        }
    }
    records
}

impl StoredOrigins {
    pub fn new(evidence: &Path) -> Self {
        Self {
            evidence: evidence.to_owned(),
            records: OnceCell::new(),
            visited: BTreeSet::new(),
        }
    }

    /// Returns the paths of the proofs that a record continues, the oldest first, without those of an
    /// earlier call.
    pub fn earlier_proofs(&mut self, record: &Path) -> Vec<PathBuf> {
        self.visited.insert(record.to_owned());
        let mut chain = vec![record.to_owned()];
        let mut next = 0;
        while let Some(folder) = chain.get(next) {
            for file in entries(folder) {
                let name = file.file_name().unwrap_or_default().to_string_lossy();
                let source = name.strip_suffix(".obc").and_then(|id| {
                    let records = self.records.get_or_init(|| index(&self.evidence));
                    records.get(id).cloned()
                });
                chain.extend(source.filter(|source| self.visited.insert(source.clone())));
            }
            next += 1;
        }
        let earlier = chain[1..].iter().rev();
        earlier.flat_map(|record| proof_paths(record)).collect()
    }
}
