//! Remembers the files that each team has sent. A digest is no secret, so a team may publish only what it has
//! shown that it has: otherwise it could have the cluster hand out another's weights as its own tokenizer.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use obelysk_net::identity::NodeKeyId;
use obelysk_wire::BlobRef;

/// Time after a team's last file at which its files are forgotten, as the store then deletes the unpublished ones.
const MAX_IDLE: Duration = Duration::from_secs(3600);
/// The least size that a file counts with, which bounds their number.
const MIN_FILE_BYTES: u64 = 64 << 10;
/// A team may send this many times its allowance, so that it can replace its models.
const ALLOWANCES: u64 = 2;

struct Uploads {
    /// Whether each offered file has arrived.
    files: BTreeMap<BlobRef, bool>,
    bytes: u64,
    active_at: Instant,
}

#[derive(Default)]
pub(crate) struct TeamUploads(Mutex<BTreeMap<NodeKeyId, Uploads>>);

impl TeamUploads {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeKeyId, Uploads>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a file against a team's allowance, and returns whether it fits.
    pub(crate) fn admit(&self, team: NodeKeyId, blob: BlobRef, allowance: u64) -> bool {
        let mut teams = self.lock();
        teams.retain(|_, uploads| uploads.active_at.elapsed() < MAX_IDLE);
        let uploads = teams.entry(team).or_insert_with(|| Uploads {
            files: BTreeMap::new(),
            bytes: 0,
            active_at: Instant::now(),
        });
        if !uploads.files.contains_key(&blob) {
            let bytes = (uploads.bytes).saturating_add(blob.length.max(MIN_FILE_BYTES));
            if bytes > allowance.saturating_mul(ALLOWANCES) {
                return false;
            }
            uploads.bytes = bytes;
            uploads.files.insert(blob, false);
        }
        uploads.active_at = Instant::now();
        true
    }

    pub(crate) fn note_arrival(&self, team: NodeKeyId, blob: BlobRef) {
        if let Some(uploads) = self.lock().get_mut(&team) {
            uploads.files.insert(blob, true);
            uploads.active_at = Instant::now();
        }
    }

    pub(crate) fn has_sent(&self, team: NodeKeyId, blob: BlobRef) -> bool {
        let teams = self.lock();
        teams.get(&team).and_then(|it| it.files.get(&blob)) == Some(&true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_net::identity::Id;

    #[test]
    fn a_file_counts_once_and_only_for_the_team_that_sent_it() {
        let (uploads, [team, other]) = (TeamUploads::default(), [Id([1; 32]), Id([2; 32])]);
        let [first, second, third] = [b"1", b"2", b"3"].map(|it| BlobRef::of(it));
        let admit = |team, blob| uploads.admit(team, blob, MIN_FILE_BYTES);
        assert!(admit(team, first) && admit(team, second) && admit(team, first));
        assert!(!admit(team, third) && admit(other, first));
        uploads.note_arrival(team, first);
        assert!(uploads.has_sent(team, first));
        assert!(!uploads.has_sent(team, second) && !uploads.has_sent(other, first));
    }
}
