//! Finds the continued proofs in a server's state folder, for an audit that runs beside the server.

use super::record::Variant;
use super::{Outcome, OutcomeLog, file_name, file_path};
use crate::audit::MAX_CHAIN_PROOFS;
use crate::log::{DataKey, LogError};
use obelysk_protocol::transcript::Digest;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

struct ChainLink {
    file: Digest,
    /// The log entry whose proof it continues.
    parent: Option<u64>,
}

/// The continued proofs that a server has recorded, by their answers' numbers in the log.
pub struct StoredChains {
    folder: PathBuf,
    data_key: Option<DataKey>,
    links: BTreeMap<u64, ChainLink>,
}

impl StoredChains {
    /// Reads the outcomes in a state folder, and changes nothing.
    ///
    /// # Errors
    /// Their file cannot be read, or is damaged.
    pub fn read(folder: &Path, data_key: Option<DataKey>) -> Result<Self, LogError> {
        let (outcomes, _) = OutcomeLog::read(folder, Variant::Continued)?;
        let mut links = BTreeMap::new();
        for (number, state) in outcomes.into_iter().flat_map(Outcome::states) {
            let link = state.proof().and_then(|proof| {
                Some(ChainLink {
                    file: proof.digest,
                    parent: proof.lineage.as_ref()?.parent.map(|parent| parent.entry),
                })
            });
            match link {
                Some(link) => links.insert(number, link),
                None => links.remove(&number),
            };
        }
        Ok(Self {
            folder: folder.to_owned(),
            data_key,
            links,
        })
    }

    /// Returns the answers whose proofs an answer's own continues, the oldest first, or `None` if one of
    /// all these proofs is missing.
    #[must_use]
    pub fn ancestors(&self, number: u64) -> Option<Vec<u64>> {
        let mut ancestors = Vec::new();
        let mut link = self.links.get(&number)?;
        while let Some(parent) = link.parent {
            ancestors.push(parent);
            link = (self.links.get(&parent)).filter(|_| ancestors.len() < MAX_CHAIN_PROOFS)?;
        }
        ancestors.reverse();
        Some(ancestors)
    }

    /// Reads an answer's proof, unless it has just expired, is damaged, or is only in a shared bucket.
    #[must_use]
    pub fn proof(&self, number: u64) -> Option<Vec<u8>> {
        let file = &self.links.get(&number)?.file;
        let bytes = std::fs::read(file_path(&self.folder, Variant::Continued, file)).ok()?;
        match &self.data_key {
            Some(key) => key.open(&file_name(file), bytes),
            None => Some(bytes),
        }
    }
}
