//! Tests journal recovery after a crash, and the handling of torn lines, journals of other sessions
//! and concurrent processes.

use super::*;

fn header() -> Header {
    Header::new(Felt::ONE, Felt::TWO, 2, Felt::THREE)
}

fn attempt(hash: u64) -> Attempt {
    Attempt {
        hash: Felt::from(hash),
        nonce: Felt::from(9),
        bounds: Bounds::default(),
        tip: 0,
        block: 4,
        offer: None,
    }
}

fn landed(hash: u64, reverted: Option<&str>) -> LandedTransaction {
    let reverted = reverted.map(str::to_owned);
    let finality = crate::chain::Finality::AcceptedOnL2;
    LandedTransaction {
        hash: Felt::from(hash),
        block: 5,
        finality,
        fee: u128::MAX,
        l2_gas: 7,
        events: Vec::new(),
        reverted,
    }
}

fn write_sample_journal(path: &Path) -> Vec<Record> {
    let mut journal = Journal::open(path, &header()).expect("begins");
    journal
        .push(Entry::Signed {
            step: 0,
            attempt: attempt(1),
        })
        .expect("writes");
    journal
        .push(Entry::Refused {
            step: 0,
            hash: Felt::from(1),
            reason: "too poor".to_owned(),
        })
        .expect("writes");
    journal
        .push(Entry::Signed {
            step: 0,
            attempt: attempt(2),
        })
        .expect("writes");
    journal
        .push(Entry::Landed {
            step: 0,
            landed: landed(2, Some("no")),
        })
        .expect("writes");
    journal
        .push(Entry::Signed {
            step: 0,
            attempt: attempt(3),
        })
        .expect("writes");
    journal
        .push(Entry::Landed {
            step: 0,
            landed: landed(3, None),
        })
        .expect("writes");
    journal
        .push(Entry::Signed {
            step: 1,
            attempt: attempt(4),
        })
        .expect("writes");
    journal.records().to_vec()
}

#[test]
fn records_survive_reopening() {
    let folder = tempfile::tempdir().expect("folder");
    let path = folder.path().join("deep/er/journal");
    let records = write_sample_journal(&path);
    let reopened = Journal::open(&path, &header()).expect("opens");
    assert_eq!(reopened.records(), records);
    assert_eq!(records[0].done.as_ref().map(|l| l.fee), Some(u128::MAX));
    assert_eq!(records[0].reverted.len(), 1);
    assert_eq!(records[1].attempts, [(attempt(4), AttemptStatus::Open)]);
}

/// Wherever a crash cuts off the last line, no earlier entry is lost and the journal stays usable.
#[test]
fn a_torn_last_line_is_discarded() {
    let folder = tempfile::tempdir().expect("folder");
    let path = folder.path().join("journal");
    write_sample_journal(&path);
    let bytes = std::fs::read(&path).expect("reads");
    let line_starts: Vec<usize> = bytes
        .iter()
        .enumerate()
        .filter(|(_, b)| **b == b'\n')
        .map(|(i, _)| i + 1)
        .collect();
    let last_line_start = line_starts[line_starts.len() - 2];
    let end = bytes.len();
    for cut in last_line_start..end {
        std::fs::write(&path, &bytes[..cut]).expect("writes");
        let mut journal = Journal::open(&path, &header()).expect("opens");
        assert!(journal.records()[1].attempts.is_empty(), "cut at {cut}");
        journal
            .push(Entry::Signed {
                step: 1,
                attempt: attempt(5),
            })
            .expect("appends after recovery");
        drop(journal);
        let reopened = Journal::open(&path, &header()).expect("opens");
        assert_eq!(
            reopened.records()[1].attempts,
            [(attempt(5), AttemptStatus::Open)]
        );
    }
    // If the header line is torn, the journal starts afresh.
    std::fs::write(&path, &bytes[..line_starts[0] - 1]).expect("writes");
    assert_eq!(
        Journal::open(&path, &header()).expect("opens").records(),
        vec![Record::default(); 2]
    );
}

#[test]
fn damaged_journals_and_those_of_other_sessions_are_rejected() {
    let folder = tempfile::tempdir().expect("folder");
    let path = folder.path().join("journal");
    write_sample_journal(&path);
    for other in [
        Header {
            chain: Felt::TWO,
            ..header()
        },
        Header {
            account: Felt::ONE,
            ..header()
        },
        Header {
            digest: Felt::ONE,
            ..header()
        },
        Header {
            steps: 3,
            ..header()
        },
        Header {
            version: 2,
            ..header()
        },
    ] {
        let error = Journal::open(&path, &other)
            .expect_err("foreign")
            .to_string();
        assert!(error.contains("another session"), "{error}");
    }
    let text = std::fs::read_to_string(&path).expect("reads");
    let lines: Vec<&str> = text.lines().collect();
    let mut without_second_line = lines.clone();
    without_second_line.remove(1);
    let mut with_duplicate_header = lines.clone();
    with_duplicate_header.insert(1, lines[0]);
    let cases = [
        without_second_line.join("\n") + "\n",
        with_duplicate_header.join("\n") + "\n",
        text.replacen("signed", "singed", 1),
        text.replacen("0x9", "9x0", 1),
    ];
    for case in cases {
        std::fs::write(&path, &case).expect("writes");
        assert!(
            Journal::open(&path, &header())
                .expect_err("damaged")
                .to_string()
                .contains("cannot be read"),
            "{case}"
        );
    }
}

#[test]
fn a_journal_cannot_be_opened_twice() {
    let folder = tempfile::tempdir().expect("folder");
    let path = folder.path().join("journal");
    let first = Journal::open(&path, &header()).expect("opens");
    assert!(
        Journal::open(&path, &header())
            .expect_err("is open")
            .to_string()
            .contains("another process")
    );
    drop(first);
    Journal::open(&path, &header()).expect("opens again");
}

#[test]
fn a_missing_tip_field_defaults_to_zero() {
    let mut line = serde_json::to_value(attempt(1)).expect("JSON");
    line.as_object_mut()
        .expect("fields")
        .remove("tip")
        .expect("is written");
    assert_eq!(
        serde_json::from_value::<Attempt>(line).expect("reads"),
        attempt(1)
    );
}
