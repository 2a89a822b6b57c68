//! Tests of the single-member log: restarts, torn and damaged files, snapshots, terms, folder
//! locking, and a full disk.

use std::path::Path;
use std::sync::{Arc, Mutex};

use super::*;
use obelysk_net::watch::WatchExt as _;

/// A state machine that records every entry.
#[derive(Debug, Clone, Default)]
struct RecordingMachine(Arc<Mutex<Vec<Vec<u8>>>>);

impl Machine for RecordingMachine {
    fn apply(&mut self, _index: u64, entry: &[u8]) {
        self.0.lock().expect("not poisoned").push(entry.to_vec());
    }

    fn snapshot(&self) -> Vec<u8> {
        self.0
            .lock()
            .expect("not poisoned")
            .iter()
            .flat_map(|e| [&[e.len() as u8][..], e].concat())
            .collect()
    }

    fn restore(&mut self, mut snapshot: &[u8]) -> Result<(), String> {
        let mut entries = Vec::new();
        while let Some((length, rest)) = snapshot.split_first() {
            let (entry, rest) = rest.split_at_checked(usize::from(*length)).ok_or("cut")?;
            entries.push(entry.to_vec());
            snapshot = rest;
        }
        *self.0.lock().expect("not poisoned") = entries;
        Ok(())
    }
}

/// Opens a log that takes a snapshot once it exceeds `snapshot_after` bytes.
fn open(folder: &Path, snapshot_after: u64) -> Result<(Solo, RecordingMachine), SoloError> {
    let machine = RecordingMachine::default();
    Ok((
        Solo::open_with(folder, Box::new(machine.clone()), snapshot_after)?,
        machine,
    ))
}

/// Reopens the log once the previous writer thread has released the lock.
fn reopen(folder: &Path, snapshot_after: u64) -> Result<(Solo, RecordingMachine), SoloError> {
    for _ in 0..500 {
        match open(folder, snapshot_after) {
            Err(SoloError::Folder(IdentityError::InUse { .. })) => {
                std::thread::sleep(std::time::Duration::from_millis(10))
            }
            outcome => return outcome,
        }
    }
    panic!("the folder lock was never released");
}

fn propose(solo: &Solo, entries: &[&[u8]]) -> Result<(), ProposeError> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .expect("runtime");
    runtime.block_on(solo.propose(solo.term, entries.iter().map(|e| e.to_vec()).collect()))
}

fn applied_entries(machine: &RecordingMachine) -> Vec<Vec<u8>> {
    machine.0.lock().expect("not poisoned").clone()
}

#[test]
fn committed_entries_survive_a_restart_and_the_term_increases() {
    let dir = tempfile::tempdir().expect("folder");
    let mut entries: Vec<Vec<u8>> = Vec::new();
    for round in 1..=6_u8 {
        // The threshold is small enough that some rounds take snapshots.
        let (solo, machine) = reopen(dir.path(), 300).expect("opens");
        assert_eq!(applied_entries(&machine), entries, "round {round}");
        assert_eq!(
            solo.role().get(),
            Role::Leader {
                term: u64::from(round)
            }
        );
        for n in 0..3 {
            propose(&solo, &[&[round, n], b""]).expect("committed");
            entries.extend([vec![round, n], vec![]]);
            assert_eq!(applied_entries(&machine), entries);
        }
    }
    let _open = reopen(dir.path(), 300).expect("opens");
    assert!(matches!(
        open(dir.path(), 300),
        Err(SoloError::Folder(IdentityError::InUse { .. }))
    ));
    assert!(dir.path().join("snapshot").is_file());
}

#[test]
fn wrong_terms_and_oversized_entries_are_refused_and_nothing_is_written() {
    let dir = tempfile::tempdir().expect("folder");
    let (solo, machine) = open(dir.path(), 1 << 20).expect("opens");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .expect("runtime");
    let refused = runtime.block_on(solo.propose(2, vec![vec![1]]));
    assert_eq!(refused, Err(ProposeError::NotLeader { leader: None }));
    let bytes = crate::MAX_ENTRY_BYTES + 1;
    assert_eq!(
        runtime.block_on(solo.propose(1, vec![vec![0; bytes]])),
        Err(ProposeError::TooLarge { bytes })
    );
    assert!(applied_entries(&machine).is_empty());
}

/// Truncating or corrupting the last batch loses only that batch. Corrupting an earlier byte is
/// reported as damage.
#[test]
fn a_torn_end_is_truncated_and_a_damaged_middle_is_rejected() {
    let dir = tempfile::tempdir().expect("folder");
    let mut sizes = Vec::new();
    let log = dir.path().join("log");
    {
        let (solo, _) = open(dir.path(), 1 << 20).expect("opens");
        for entry in [&b"first"[..], b"second", b"third"] {
            propose(&solo, &[entry]).expect("committed");
            sizes.push(std::fs::metadata(&log).expect("there").len() as usize);
        }
    }
    let intact = std::fs::read(&log).expect("read");
    let reopen_with = |bytes: &[u8]| {
        drop(reopen(dir.path(), 1 << 20));
        std::fs::write(&log, bytes).expect("written");
        reopen(dir.path(), 1 << 20)
    };
    for cut in sizes[1]..intact.len() {
        let (_, machine) = reopen_with(&intact[..cut]).expect("opens");
        assert_eq!(
            applied_entries(&machine),
            [b"first".to_vec(), b"second".to_vec()],
            "{cut}"
        );
        assert_eq!(
            std::fs::metadata(&log).expect("there").len() as usize,
            sizes[1],
            "{cut}"
        );
    }
    let corrupted = |offset: usize| {
        let mut bytes = intact.clone();
        bytes[offset] ^= 0x40;
        bytes
    };
    for offset in sizes[1]..intact.len() {
        let (_, machine) = reopen_with(&corrupted(offset)).expect("opens");
        assert_eq!(applied_entries(&machine).len(), 2, "{offset}");
    }
    for offset in 0..sizes[1] {
        let error = reopen_with(&corrupted(offset))
            .expect_err("damaged")
            .to_string();
        assert!(
            error.contains("restore the folder from a backup"),
            "{offset}: {error}"
        );
        assert_eq!(
            std::fs::metadata(&log).expect("there").len() as usize,
            intact.len(),
            "the log was not truncated"
        );
        std::fs::write(&log, &intact).expect("written");
    }
}

#[test]
fn a_missing_snapshot_or_term_is_damage() {
    let dir = tempfile::tempdir().expect("folder");
    {
        let (solo, _) = open(dir.path(), 100).expect("opens");
        (0..5).for_each(|n| propose(&solo, &[&[n; 40]]).expect("committed"));
    }
    let snapshot = dir.path().join("snapshot");
    let term = dir.path().join("term");
    for missing in [&term, &snapshot] {
        let backup = dir.path().join("aside");
        drop(reopen(dir.path(), 100).expect("opens"));
        std::fs::rename(missing, &backup).expect("moved");
        let error = reopen(dir.path(), 100).expect_err("damaged");
        assert!(matches!(error, SoloError::Damaged { .. }), "{error}");
        std::fs::rename(&backup, missing).expect("back");
    }
    let mut bytes = std::fs::read(&snapshot).expect("read");
    *bytes.last_mut().expect("bytes") ^= 1;
    std::fs::write(&snapshot, bytes).expect("written");
    assert!(matches!(
        reopen(dir.path(), 100),
        Err(SoloError::Damaged { .. })
    ));
}

/// Between renaming the snapshot and creating the new log, the snapshot and the old log both exist
/// and overlap.
#[test]
fn a_crash_between_snapshot_and_new_log_repeats_nothing() {
    let dir = tempfile::tempdir().expect("folder");
    let log = dir.path().join("log");
    let (solo, _) = open(dir.path(), 250).expect("opens");
    let mut old_log = Vec::new();
    while !dir.path().join("snapshot").exists() {
        old_log = std::fs::read(&log).expect("read");
        propose(&solo, &[b"entry"]).expect("committed");
    }
    drop(solo);
    let (solo, machine) = reopen(dir.path(), 1 << 20).expect("opens");
    let entries = applied_entries(&machine);
    drop(solo);
    drop(reopen(dir.path(), 1 << 20).expect("opens"));
    // The old log lacks the last entry, which the snapshot has. No crash can produce a log that
    // ends before its snapshot, so this is damage.
    let compacted_log = std::fs::read(&log).expect("read");
    std::fs::write(&log, &old_log).expect("written");
    assert!(matches!(
        reopen(dir.path(), 1 << 20),
        Err(SoloError::Damaged { .. })
    ));
    std::fs::write(&log, &compacted_log).expect("written");
    assert_eq!(
        applied_entries(&reopen(dir.path(), 1 << 20).expect("opens").1),
        entries
    );
}

/// Simulates a full disk by redirecting the log to `/dev/full`.
#[test]
fn a_full_disk_stops_the_member_with_a_reason() {
    let dir = tempfile::tempdir().expect("folder");
    drop(open(dir.path(), 1 << 20).expect("opens"));
    let log = dir.path().join("log");
    let machine = RecordingMachine::default();
    let lock = loop {
        match FolderLock::take(dir.path()) {
            Ok(lock) => break lock,
            Err(_) => std::thread::sleep(std::time::Duration::from_millis(10)),
        }
    };
    let mut full_log = Log::open(dir.path()).expect("reads").log;
    full_log.redirect(
        std::fs::OpenOptions::new()
            .write(true)
            .open("/dev/full")
            .expect("there"),
    );
    let (sender, inbox) = sync_channel(4);
    let (role, role_receiver) = watch::channel(Role::Leader { term: 1 });
    let watchdog = Watchdog::start(role.clone(), STALL_TIMEOUT).expect("starts");
    let writer = Writer {
        watchdog: watchdog.clone(),
        log: full_log,
        machine: Box::new(machine.clone()),
        role,
        snapshot_after_bytes: 1 << 20,
        _lock: lock,
    };
    let thread = std::thread::spawn(move || writer.run(&inbox));
    let solo = Solo {
        term: 1,
        proposals: Some(sender),
        role: role_receiver,
        writer: None,
        watchdog,
    };
    let error_message = propose(&solo, &[b"x"]).expect_err("full").to_string();
    assert!(
        error_message.contains("free or replace the disk"),
        "{error_message}"
    );
    thread.join().expect("ends");
    assert!(
        matches!(solo.role().get(), Role::Stopped { reason } if reason.contains("No space left"))
    );
    assert!(
        propose(&solo, &[b"y"])
            .expect_err("stopped")
            .to_string()
            .contains("No space left")
    );
    assert!(applied_entries(&machine).is_empty(), "nothing was applied");
    assert!(std::fs::read(&log).expect("read").len() < 100);
}
