//! Stores a member's Raft log in one copy-on-write file. Each step is committed by a single synced
//! write, so it is atomic. Only one process can open the file. Corruption is reported as an error,
//! never repaired by guessing.

use std::fmt::Display;
use std::fs::OpenOptions;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

use obelysk_net::disk_reserve::DiskReserve;
use raft::eraftpb::{HardState, Snapshot};
use redb::{
    Database, DatabaseError, Durability, ReadTransaction, ReadableDatabase, ReadableTable,
    TableDefinition, WriteTransaction,
};

use super::log::{Log, Writes};
use super::wire::{
    decode_entry, decode_hard, decode_snapshot, encode_entry, encode_hard, encode_snapshot,
};

/// Entries by index.
const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");
/// Values that exist once per log, by name.
const METADATA: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("singles");
const HARD_STATE_KEY: &str = "hard";
const SNAPSHOT_KEY: &str = "snapshot";
const COMPACTED_KEY: &str = "compacted";
const MEMBER_KEY: &str = "member";
const VERSION_KEY: &str = "version";
/// Version of the row format.
const FORMAT_VERSION: &[u8] = b"1";
/// Length of a row's checksum. The database verifies its own page checksums only on opening, which
/// does not cover later reads.
const CHECKSUM_BYTES: usize = 16;
/// Size of the page cache. It can be small, because the log is read once and then held in memory.
const CACHE_BYTES: usize = 1 << 20;
/// Name of the log file in a coordinator's folder.
pub(crate) const LOG_FILE: &str = "log.redb";

/// The reason that a log cannot be opened or written. Any such error stops the member.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// Another process has the file open.
    #[error("{0} is in use by another coordinator; stop that one, or use another folder")]
    InUse(PathBuf),
    /// The log belongs to another member.
    #[error(
        "{0} is the log of another member of the cluster; a coordinator's log and its key must be \
         moved or restored together"
    )]
    Foreign(PathBuf),
    /// The file is corrupt.
    #[error(
        "{path} is damaged ({cause}); remove this coordinator's folder, and add it to the cluster \
         again"
    )]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The detected corruption.
        cause: String,
    },
    /// A disk operation failed.
    #[error("{path}: {cause}")]
    Disk {
        /// The file.
        path: PathBuf,
        /// The operating system's error message.
        cause: String,
    },
}

/// An open log file.
#[derive(Debug)]
pub struct Store {
    path: PathBuf,
    database: Database,
    reserve: DiskReserve,
}

impl Store {
    /// Opens and fully verifies the log of `member` in `folder`, and returns the store and its
    /// contents. A new log is empty.
    ///
    /// # Errors
    /// [`StoreError`]: the file is in use, belongs to another member, is damaged, or cannot be read.
    pub fn open(folder: &Path, member: u64) -> Result<(Self, Log), StoreError> {
        let path = folder.join(LOG_FILE);
        // In some builds redb panics when its invariants are violated. A damaged file must be an
        // error in every build.
        let opened = catch_unwind(AssertUnwindSafe(|| {
            let store = Self::open_file(path.clone())?;
            let log = store.load(member)?;
            Ok((store, log))
        }));
        opened.unwrap_or_else(|_| {
            Err(StoreError::Damaged {
                path,
                cause: "its pages contradict each other".to_owned(),
            })
        })
    }

    fn open_file(path: PathBuf) -> Result<Self, StoreError> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        // The log contains the certificate authority's key.
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let file = options.open(&path).map_err(|e| StoreError::Disk {
            path: path.clone(),
            cause: e.to_string(),
        })?;
        let mut builder = Database::builder();
        builder
            .set_cache_size(CACHE_BYTES)
            .set_check_integrity_on_open(true);
        let backend = redb::backends::FileBackend::new(file);
        match builder.create_with_backend(backend) {
            Ok(database) => Ok(Self {
                reserve: DiskReserve::new(path.parent().unwrap_or(&path)),
                path,
                database,
            }),
            Err(DatabaseError::DatabaseAlreadyOpen) => Err(StoreError::InUse(path)),
            Err(DatabaseError::Storage(redb::StorageError::Io(e)))
                if e.kind() != std::io::ErrorKind::InvalidData =>
            {
                Err(StoreError::Disk {
                    path,
                    cause: e.to_string(),
                })
            }
            Err(other) => Err(StoreError::Damaged {
                path,
                cause: other.to_string(),
            }),
        }
    }

    fn disk_error(&self, error: impl Display) -> StoreError {
        StoreError::Disk {
            path: self.path.clone(),
            cause: error.to_string(),
        }
    }

    fn damaged(&self, cause: impl Display) -> StoreError {
        StoreError::Damaged {
            path: self.path.clone(),
            cause: cause.to_string(),
        }
    }

    fn load(&self, member: u64) -> Result<Log, StoreError> {
        let mut transaction = self
            .database
            .begin_write()
            .map_err(|e| self.disk_error(e))?;
        transaction
            .set_durability(Durability::Immediate)
            .map_err(|e| self.disk_error(e))?;
        let existed = self.initialise(&transaction, member)?;
        if existed {
            transaction.abort().map_err(|e| self.disk_error(e))?
        } else {
            transaction.commit().map_err(|e| self.disk_error(e))?
        }
        let read_transaction = self.database.begin_read().map_err(|e| self.disk_error(e))?;
        if self
            .read_metadata(&read_transaction, MEMBER_KEY)?
            .as_deref()
            != Some(&member.to_le_bytes()[..])
        {
            return Err(StoreError::Foreign(self.path.clone()));
        }
        if self
            .read_metadata(&read_transaction, VERSION_KEY)?
            .as_deref()
            != Some(FORMAT_VERSION)
        {
            return Err(self.damaged("another release wrote it"));
        }
        let hard_state = self
            .read_metadata(&read_transaction, HARD_STATE_KEY)?
            .map(|bytes| decode_hard(&bytes))
            .transpose()
            .map_err(|e| self.damaged(e))?;
        let snapshot = self
            .read_metadata(&read_transaction, SNAPSHOT_KEY)?
            .map(|bytes| decode_snapshot(&bytes));
        let snapshot = snapshot.transpose().map_err(|e| self.damaged(e))?;
        let compacted = self
            .read_metadata(&read_transaction, COMPACTED_KEY)?
            .map_or(Ok((0, 0)), |bytes| {
                decode_index_and_term(&bytes).map_err(|e| self.damaged(e))
            })?;
        let mut entries = Vec::new();
        let table = read_transaction
            .open_table(ENTRIES)
            .map_err(|e| self.damaged(e))?;
        for row in table.range(..).map_err(|e| self.damaged(e))? {
            let (index, bytes) = row.map_err(|e| self.damaged(e))?;
            let entry =
                decode_entry(self.verify_checksum(bytes.value())?).map_err(|e| self.damaged(e))?;
            if entry.index != index.value() {
                return Err(self.damaged("an entry is stored under the wrong index"));
            }
            entries.push(entry);
        }
        Log::assemble(
            hard_state.unwrap_or_else(HardState::default),
            snapshot.unwrap_or_else(Snapshot::default),
            compacted,
            entries,
        )
        .map_err(|e| self.damaged(e))
    }

    /// Creates the tables of a new file. Returns whether the file was already initialised.
    fn initialise(&self, transaction: &WriteTransaction, member: u64) -> Result<bool, StoreError> {
        transaction
            .open_table(ENTRIES)
            .map_err(|e| self.damaged(e))?;
        let mut metadata = transaction
            .open_table(METADATA)
            .map_err(|e| self.damaged(e))?;
        if metadata
            .get(VERSION_KEY)
            .map_err(|e| self.damaged(e))?
            .is_some()
        {
            return Ok(true);
        }
        metadata
            .insert(VERSION_KEY, with_checksum(FORMAT_VERSION).as_slice())
            .map_err(|e| self.disk_error(e))?;
        metadata
            .insert(MEMBER_KEY, with_checksum(&member.to_le_bytes()).as_slice())
            .map_err(|e| self.disk_error(e))?;
        Ok(false)
    }

    fn read_metadata(
        &self,
        read_transaction: &ReadTransaction,
        name: &str,
    ) -> Result<Option<Vec<u8>>, StoreError> {
        let table = read_transaction
            .open_table(METADATA)
            .map_err(|e| self.damaged(e))?;
        let row = table.get(name).map_err(|e| self.damaged(e))?;
        row.map(|bytes| self.verify_checksum(bytes.value()).map(<[u8]>::to_vec))
            .transpose()
    }

    fn verify_checksum<'a>(&self, row: &'a [u8]) -> Result<&'a [u8], StoreError> {
        match row.split_first_chunk::<CHECKSUM_BYTES>() {
            Some((row_checksum, bytes)) if *row_checksum == checksum(bytes) => Ok(bytes),
            _ => Err(self.damaged("a row's checksum is wrong")),
        }
    }

    /// Writes one step, which is durable when the call returns.
    ///
    /// # Errors
    /// [`StoreError`]: the state on disk is unknown, so the member must stop and reload it on restart.
    pub fn write(&self, writes: &Writes) -> Result<(), StoreError> {
        if writes.is_empty() {
            return Ok(());
        }
        let entries = writes.entries.iter().map(|entry| entry.data.len());
        let snapshot = writes.snapshot.iter().map(|snapshot| snapshot.data.len());
        self.reserve.make_room(entries.chain(snapshot).sum());
        let mut transaction = self
            .database
            .begin_write()
            .map_err(|e| self.disk_error(e))?;
        transaction
            .set_durability(Durability::Immediate)
            .map_err(|e| self.disk_error(e))?;
        self.put(&transaction, writes)?;
        transaction.commit().map_err(|e| self.disk_error(e))
    }

    fn put(&self, transaction: &WriteTransaction, writes: &Writes) -> Result<(), StoreError> {
        let mut metadata = transaction
            .open_table(METADATA)
            .map_err(|e| self.disk_error(e))?;
        let mut entries = transaction
            .open_table(ENTRIES)
            .map_err(|e| self.disk_error(e))?;
        if let Some(hard_state) = &writes.hard {
            let bytes = encode_hard(hard_state).map_err(|e| self.disk_error(e))?;
            metadata
                .insert(HARD_STATE_KEY, with_checksum(&bytes).as_slice())
                .map_err(|e| self.disk_error(e))?;
        }
        if let Some(snapshot) = &writes.snapshot {
            let bytes = encode_snapshot(snapshot).map_err(|e| self.disk_error(e))?;
            metadata
                .insert(SNAPSHOT_KEY, with_checksum(&bytes).as_slice())
                .map_err(|e| self.disk_error(e))?;
        }
        if let Some((index, term)) = writes.compacted {
            let bytes = [index.to_le_bytes(), term.to_le_bytes()].concat();
            metadata
                .insert(COMPACTED_KEY, with_checksum(&bytes).as_slice())
                .map_err(|e| self.disk_error(e))?;
            let last_discarded_index = if writes.replaced { u64::MAX } else { index };
            entries
                .retain_in(..=last_discarded_index, |_, _| false)
                .map_err(|e| self.disk_error(e))?;
        }
        if let Some(first) = writes.entries.first() {
            entries
                .retain_in(first.index.., |_, _| false)
                .map_err(|e| self.disk_error(e))?;
        }
        for entry in &writes.entries {
            let bytes = encode_entry(entry).map_err(|e| self.disk_error(e))?;
            entries
                .insert(entry.index, with_checksum(&bytes).as_slice())
                .map_err(|e| self.disk_error(e))?;
        }
        Ok(())
    }
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut row_checksum = [0; CHECKSUM_BYTES];
    row_checksum.copy_from_slice(&blake3::hash(bytes).as_bytes()[..CHECKSUM_BYTES]);
    row_checksum
}

fn with_checksum(bytes: &[u8]) -> Vec<u8> {
    [&checksum(bytes)[..], bytes].concat()
}

fn decode_index_and_term(bytes: &[u8]) -> Result<(u64, u64), &'static str> {
    let [index, term] = bytes.as_chunks::<8>().0 else {
        return Err("a row has the wrong length");
    };
    Ok((u64::from_le_bytes(*index), u64::from_le_bytes(*term)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::genesis;
    use crate::member::Member;
    use raft::eraftpb::Entry;

    struct NoopMachine;

    impl obelysk_coordinator_consensus::Machine for NoopMachine {
        fn apply(&mut self, _: u64, _: &[u8]) {}
        fn snapshot(&self) -> Vec<u8> {
            vec![3; 9]
        }
        fn restore(&mut self, _: &[u8]) -> Result<(), String> {
            Ok(())
        }
    }

    fn genesis_writes() -> Writes {
        let address = || "c:1".to_owned();
        genesis(
            &[Member {
                key: [1; 32],
                peer: address(),
                service: address(),
            }],
            0,
            &NoopMachine,
        )
        .expect("the member is valid")
        .to_writes()
    }

    fn entries(range: std::ops::Range<u64>, term: u64) -> Vec<Entry> {
        let entry = |index| {
            let mut log_entry = Entry {
                index,
                term,
                ..Entry::default()
            };
            log_entry.data = vec![index as u8; 100].into();
            log_entry
        };
        range.map(entry).collect()
    }

    fn hard_state(term: u64, commit: u64) -> Option<HardState> {
        let state = HardState {
            term,
            vote: 7,
            commit,
            ..HardState::default()
        };
        Some(state)
    }

    /// After each step, the log read back from disk equals the in-memory log.
    #[test]
    fn a_log_round_trips_through_the_disk() {
        let folder = tempfile::tempdir().expect("folder");
        let (_, mut in_memory) = Store::open(folder.path(), 5).expect("new");
        assert_eq!(in_memory.to_writes(), Log::default().to_writes());
        let snapshot = genesis_writes().snapshot;
        let mut snapshot_at_7 = snapshot.clone();
        snapshot_at_7
            .iter_mut()
            .for_each(|snapshot| snapshot.mut_metadata().index = 7);
        let mut snapshot_at_40 = snapshot.clone();
        snapshot_at_40
            .iter_mut()
            .for_each(|snapshot| snapshot.mut_metadata().index = 40);
        let steps = [
            genesis_writes(),
            Writes {
                hard: hard_state(2, 1),
                entries: entries(2..10, 2),
                ..Writes::default()
            },
            Writes {
                hard: hard_state(3, 7),
                entries: entries(8..12, 3),
                ..Writes::default()
            },
            Writes {
                snapshot: snapshot_at_7,
                compacted: Some((5, 2)),
                ..Writes::default()
            },
            Writes {
                hard: hard_state(4, 40),
                snapshot: snapshot_at_40,
                replaced: true,
                compacted: Some((40, 1)),
                ..Writes::default()
            },
            Writes {
                entries: entries(41..43, 4),
                ..Writes::default()
            },
        ];
        for step in steps {
            let (store, _) = Store::open(folder.path(), 5).expect("opens");
            assert!(
                matches!(Store::open(folder.path(), 5), Err(StoreError::InUse(_))),
                "only one process can open the log"
            );
            store.write(&step).expect("written");
            in_memory.apply(&step);
            drop(store);
            let (_, reloaded) = Store::open(folder.path(), 5).expect("opens");
            assert_eq!(reloaded.to_writes(), in_memory.to_writes());
        }
        assert!(matches!(
            Store::open(folder.path(), 6),
            Err(StoreError::Foreign(_))
        ));
    }

    #[test]
    fn a_damaged_file_is_reported_as_damaged() {
        let folder = tempfile::tempdir().expect("folder");
        let (store, _) = Store::open(folder.path(), 5).expect("new");
        store.write(&genesis_writes()).expect("written");
        store
            .write(&Writes {
                hard: hard_state(2, 1),
                entries: entries(2..60, 2),
                ..Writes::default()
            })
            .expect("written");
        drop(store);
        let path = folder.path().join(LOG_FILE);
        let good = std::fs::read(&path).expect("reads");
        // Find the offset of an entry's data in the file.
        let entry_offset = good
            .windows(50)
            .position(|w| w == [50; 50])
            .expect("the entry is in the file");
        let mut cases = vec![
            good[..good.len() / 3].to_vec(),
            b"not a log at all".to_vec(),
            vec![0; good.len()],
        ];
        for offset in [0, entry_offset, 70, 4100] {
            let mut bad = good.clone();
            bad[offset] ^= 0x10;
            cases.push(bad);
        }
        let mut rejected = 0;
        for bad in cases {
            std::fs::write(&path, bad).expect("writes");
            match Store::open(folder.path(), 5) {
                Err(StoreError::Damaged { .. }) => rejected += 1,
                Err(other) => panic!("{other}"),
                // The damage hit unused space.
                Ok((_, log)) => assert_eq!(log.last(), 59),
            }
        }
        assert!(rejected >= 5, "{rejected}");
        std::fs::write(&path, good).expect("writes");
        assert_eq!(
            Store::open(folder.path(), 5)
                .expect("the restored file opens")
                .1
                .last(),
            59
        );
    }
}
