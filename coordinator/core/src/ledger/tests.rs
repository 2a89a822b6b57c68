//! Tests of the ledger: golden encodings of every entry, malformed input, snapshots, and entries
//! that no longer apply.

use obelysk_net::engine::WorkKind;
use obelysk_net::identity::Id;
use obelysk_net::service::task_jobs::Spent;
use obelysk_net::service::tasks::{MAX_OUTPUTS, TaskResult};
use obelysk_wire::MAX_TEXT_BYTES;

use super::*;
use crate::fact::RunChange;
use crate::task_messages::TaskRecord;
use crate::types::{Needs, NodeId};

const JOB_A: JobId = JobId([0xaa; 32]);
const JOB_B: JobId = JobId([0xbb; 32]);

fn blob(n: u8) -> BlobRef {
    BlobRef {
        digest: [n; 32],
        length: 0x0100 + u64::from(n),
    }
}

fn opened_entry(job: JobId, number: u64) -> Entry {
    Entry::JobOpened {
        job,
        number,
        model: [7; 32],
        spec: blob(1),
        groups: 2,
        unix_s: 1_800_000_000,
    }
}

fn accepted_entry(job: JobId, work: Work, node: u8) -> Entry {
    let needs = Needs {
        inputs: vec![blob(2), blob(3)],
        against: Some(blob(4)),
        extra: blob(5),
    };
    Entry::Accepted {
        job,
        work,
        piece: AcceptedResult {
            node: Id([node; 32]),
            needs,
            output: blob(6),
            core_us: 7,
            peak_bytes: 8,
        },
    }
}

/// Returns one entry of each kind, with a distinct value in every field.
fn samples() -> Vec<(&'static str, Entry)> {
    let work = Work::new(WorkKind::Prove, 1);
    let usage = ProofUsage {
        phases: vec![(WorkKind::Forward, 9, 10)],
        peak_bytes: 11,
        nodes: vec![Id([12; 32]), Id([13; 32])],
    };
    let reason = || "cause; remedy".to_owned();
    let estimates = CostEstimates {
        costs: vec![(work, 19, 20)],
        quartiles: vec![(WorkKind::Open, 21)],
    };
    let bytes = SecretBytes(Zeroizing::new(b"document".to_vec()));
    let run_entry = |change| Entry::Run {
        job: JOB_A,
        change,
        unix_s: 1_800_000_003,
    };
    let record = TaskRecord {
        result: TaskResult {
            task: Id([23; 32]),
            node: Id([24; 32]),
            name: "node".to_owned(),
            outputs: vec![blob(25).into()],
            first_node: Some(Id([26; 32])),
        },
        spent: Spent {
            cpu_us: 27,
            gpu_us: 28,
        },
    };
    vec![
        ("JobOpened", opened_entry(JOB_A, 3)),
        ("Accepted", accepted_entry(JOB_A, work, 0xcc)),
        ("Retracted", Entry::Retracted { job: JOB_A, work }),
        (
            "Challenged",
            Entry::Challenged {
                job: JOB_A,
                commits: vec![blob(2), blob(3)],
                extra: blob(5),
            },
        ),
        (
            "Published",
            Entry::Published {
                job: JOB_A,
                proof: blob(14),
                took: usage,
                unix_s: 1_800_000_001,
            },
        ),
        (
            "Failed",
            Entry::Failed {
                job: JOB_A,
                reason: reason(),
                unix_s: 1_800_000_002,
            },
        ),
        (
            "Quarantined",
            Entry::Quarantined {
                node: Id([0xcc; 32]),
                reason: reason(),
            },
        ),
        ("Forgotten", Entry::Forgotten { job: JOB_A }),
        (
            "Sized",
            Entry::Sized {
                job: JOB_A,
                priority: 7,
                peak_bytes: vec![15, 16],
            },
        ),
        (
            "Measured",
            Entry::Measured {
                node: Id([0xdd; 32]),
                trial_us: 17,
                memory_bytes: 18,
            },
        ),
        (
            "Learned",
            Entry::Learned {
                model: [7; 32],
                learned: estimates,
            },
        ),
        (
            "Document",
            Entry::Document {
                which: Document::Registry,
                bytes,
            },
        ),
        (
            "Bound",
            Entry::Bound {
                ticket: [0xee; 32],
                extra: blob(5),
            },
        ),
        (
            "RunOpened",
            run_entry(RunChange::Opened {
                name: "tiny".to_owned(),
                source: "hf:org/tiny".to_owned(),
                files: vec![blob(22)],
            }),
        ),
        ("RunDone", run_entry(RunChange::Done(record))),
        (
            "RunRetracted",
            run_entry(RunChange::Retracted {
                task: Id([23; 32]),
                node: Id([24; 32]),
            }),
        ),
        ("RunFinished", run_entry(RunChange::Finished(blob(29)))),
        ("RunForgotten", run_entry(RunChange::Forgotten)),
    ]
}

#[test]
fn a_run_retains_its_blobs_and_its_cost_until_they_are_dropped() {
    let entries = samples().into_iter().map(|(_, entry)| entry);
    let entries: Vec<Entry> = entries
        .filter(|entry| matches!(entry, Entry::Run { .. }))
        .collect();
    let expected = [
        (0, vec![22]),
        (27, vec![25, 22]),
        (0, vec![22]),
        (0, vec![29]),
    ];
    for (count, (cpu_us, blobs)) in (1..).zip(expected) {
        let ledger = ledger_from(&entries[..count]);
        let run = &ledger.runs()[&JOB_A];
        assert_eq!(run.spent().cpu_us, cpu_us);
        assert!(run.blobs().eq(blobs.into_iter().map(blob)), "{count}");
        let mut restored = Ledger::default();
        restored.restore(&ledger.snapshot()).unwrap();
        assert_eq!(restored, ledger);
    }
    assert!(ledger_from(&entries).runs().is_empty());
    assert!(
        ledger_from(&entries[1..2]).runs().is_empty(),
        "a late result opens no run"
    );
}

#[test]
fn only_a_registration_pays_for_a_second_result() {
    for (name, cpu_us) in [("model", 54), ("job:1", 27)] {
        let mut entries = Vec::new();
        for (_, entry) in samples() {
            let Entry::Run {
                job,
                mut change,
                unix_s,
            } = entry
            else {
                continue;
            };
            match &mut change {
                RunChange::Opened { name: stored, .. } => *stored = name.to_owned(),
                RunChange::Done(record) => {
                    let mut other = record.clone();
                    other.result.node = Id([1; 32]);
                    let change = RunChange::Done(other);
                    entries.push(Entry::Run {
                        job,
                        change,
                        unix_s,
                    });
                }
                _ => continue,
            }
            entries.push(Entry::Run {
                job,
                change,
                unix_s,
            });
        }
        assert_eq!(ledger_from(&entries).runs()[&JOB_A].spent().cpu_us, cpu_us);
    }
}

#[test]
fn the_longest_idle_run_loses_results_when_the_runs_outgrow_a_snapshot() {
    // Each run fits alone, and has two thirds of the limit.
    const RESULTS: u16 = 8000;
    let mut ledger = Ledger::default();
    for (job, unix_s) in [(JOB_B, 1), (JOB_A, 2)] {
        let opened = RunChange::Opened {
            name: "model".to_owned(),
            source: "hf:org/model".to_owned(),
            files: vec![blob(1)],
        };
        let results = (0..RESULTS).map(|number| {
            let mut task = [0; 32];
            task[..2].copy_from_slice(&number.to_be_bytes());
            RunChange::Done(TaskRecord {
                result: TaskResult {
                    task: Id(task),
                    node: Id([1; 32]),
                    name: "n".repeat(MAX_TEXT_BYTES),
                    outputs: vec![blob(2).into(); MAX_OUTPUTS],
                    first_node: None,
                },
                spent: Spent::default(),
            })
        });
        for change in std::iter::once(opened).chain(results) {
            ledger.apply_entry(Entry::Run {
                job,
                change,
                unix_s,
            });
        }
    }
    assert_eq!(ledger.runs()[&JOB_A].results.len(), usize::from(RESULTS));
    let snapshot = ledger.snapshot();
    let runs_bytes = snapshot.len() - Ledger::default().snapshot().len();
    let spare_bytes = runs::MAX_RUNS_BYTES.checked_sub(runs_bytes);
    // No more was evicted than necessary.
    assert!(
        spare_bytes.is_some_and(|bytes| bytes < 2 * MAX_TEXT_BYTES),
        "{runs_bytes}"
    );
    let mut restored = Ledger::default();
    restored.restore(&snapshot).unwrap();
    assert!(restored == ledger, "the snapshot restores another state");
}

fn golden_lines() -> String {
    samples()
        .iter()
        .map(|(name, entry)| format!("{name} {}\n", hex::encode(entry.encode())))
        .collect()
}

fn ledger_from(entries: &[Entry]) -> Ledger {
    let mut ledger = Ledger::default();
    (1..)
        .zip(entries)
        .for_each(|(index, entry)| ledger.apply(index, &entry.encode()));
    ledger
}

/// A difference here would make existing logs unreadable. A format change needs a new entry kind,
/// and the old kind must stay readable.
#[test]
fn entries_have_their_golden_bytes() {
    assert_eq!(golden_lines(), include_str!("golden.hex"));
}

#[test]
#[ignore = "writes golden.hex; run it only for a deliberate addition"]
fn write_golden() {
    std::fs::write(
        concat!(env!("CARGO_MANIFEST_DIR"), "/src/ledger/golden.hex"),
        golden_lines(),
    )
    .expect("writes");
}

#[test]
fn entries_round_trip_and_non_canonical_bytes_are_rejected() {
    for (name, entry) in samples() {
        let bytes = entry.encode();
        assert_eq!(Entry::decode(&bytes), Some(entry), "{name}");
        for cut in 0..bytes.len() {
            assert_eq!(Entry::decode(&bytes[..cut]), None, "{name} cut at {cut}");
        }
        assert_eq!(
            Entry::decode(&[&bytes[..], &[0]].concat()),
            None,
            "{name} with a trailing byte"
        );
        // Corrupted bytes decode to nothing, or to an entry that encodes to exactly those bytes.
        for offset in 0..bytes.len() {
            for flip in [1, 0x80, 0xff] {
                let mut corrupted = bytes.clone();
                corrupted[offset] ^= flip;
                let decoded = Entry::decode(&corrupted);
                assert!(
                    decoded.is_none_or(|decoded| decoded.encode() == corrupted),
                    "{name} corrupted at {offset}"
                );
            }
        }
    }
}

#[test]
fn oversized_length_prefixes_are_rejected_without_allocating() {
    // A `Challenged` entry (version 1, kind 4, job id) that ends right after a huge commit count.
    let bytes = [&[1, 4][..], &[0xaa; 32], &u32::MAX.to_le_bytes()].concat();
    assert_eq!(Entry::decode(&bytes), None);
    let long = Entry::Failed {
        job: JOB_A,
        reason: "x".repeat(MAX_TEXT_BYTES + 1),
        unix_s: 0,
    };
    assert_eq!(Entry::decode(&long.encode()), None);
}

#[test]
fn a_snapshot_depends_only_on_the_state() {
    let [first, second] = [
        Work::new(WorkKind::Forward, 0),
        Work::new(WorkKind::Commit, 1),
    ];
    let all: Vec<Entry> = samples()
        .into_iter()
        .map(|(_, entry)| entry)
        .filter(|e| !matches!(e, Entry::Forgotten { .. }))
        .collect();
    let job_b_entries = [
        opened_entry(JOB_B, 4),
        accepted_entry(JOB_B, second, 1),
        accepted_entry(JOB_B, first, 2),
    ];
    let original = ledger_from(&[&all[..], &job_b_entries].concat());
    let reordered = ledger_from(
        &[
            &job_b_entries[..1],
            &[job_b_entries[2].clone(), job_b_entries[1].clone()],
            &all,
        ]
        .concat(),
    );
    assert_eq!(
        (&original, original.snapshot()),
        (&reordered, reordered.snapshot())
    );
    assert_eq!(
        (
            original.ended_jobs().count(),
            original.open_jobs().count(),
            original.quarantined().count()
        ),
        (1, 1, 1)
    );
    let mut restored = ledger_from(&[opened_entry(JobId([1; 32]), 1)]);
    restored
        .restore(&original.snapshot())
        .expect("the snapshot is valid");
    assert_eq!(restored, original);
    assert_eq!(restored.next_number(), 5);
    for cut in 0..original.snapshot().len() {
        let mut torn = Ledger::default();
        // A cut between two entries gives a valid, smaller state. Only the log's checksum can
        // detect that.
        if torn.restore(&original.snapshot()[..cut]).is_err() {
            assert_eq!(torn, Ledger::default());
        }
    }
}

#[test]
fn entries_that_no_longer_apply_are_ignored() {
    let work = Work::new(WorkKind::Forward, 0);
    let base = ledger_from(&[opened_entry(JOB_A, 1), accepted_entry(JOB_A, work, 1)]);
    let ignored = [
        opened_entry(JOB_A, 9),
        accepted_entry(JOB_A, work, 2),
        accepted_entry(JOB_A, Work::new(WorkKind::Forward, 2), 1),
        accepted_entry(JOB_B, work, 1),
        Entry::Retracted { job: JOB_B, work },
        Entry::Challenged {
            job: JOB_A,
            commits: vec![blob(1)],
            extra: blob(2),
        },
        Entry::Published {
            job: JOB_B,
            proof: blob(1),
            took: ProofUsage::default(),
            unix_s: 0,
        },
        Entry::Forgotten { job: JOB_A },
    ];
    for entry in ignored {
        let mut next = base.clone();
        next.apply(9, &entry.encode());
        assert_eq!(next, base, "{entry:?}");
    }
    let mut next = base.clone();
    next.apply(9, b"no entry");
    assert_eq!(next, base);
    assert!(
        next.reads(b"no entry")
            .is_err_and(|cause| cause.contains("install"))
    );
    // After a retraction, another result can be accepted.
    let redone = ledger_from(&[
        opened_entry(JOB_A, 1),
        accepted_entry(JOB_A, work, 1),
        Entry::Retracted { job: JOB_A, work },
        accepted_entry(JOB_A, work, 2),
    ]);
    assert_eq!(
        redone.open_jobs().next().expect("open").1.accepted[&work].node,
        Id([2; 32])
    );
}

#[test]
fn limits_evict_the_oldest() {
    let id = |n: u64| JobId(*blake3::hash(&n.to_le_bytes()).as_bytes());
    let mut all = Vec::new();
    for n in 1..=MAX_ENDED as u64 + 1 {
        all.extend([
            opened_entry(id(n), n),
            Entry::Failed {
                job: id(n),
                reason: String::new(),
                unix_s: n,
            },
        ]);
    }
    let ledger = ledger_from(&all);
    assert_eq!(ledger.ended_jobs().count(), MAX_ENDED);
    assert!(ledger.ended(id(1)).is_none() && ledger.ended(id(2)).is_some());
    let open: Vec<Entry> = (1..=MAX_JOBS as u64 + 1)
        .map(|n| opened_entry(id(n), n))
        .collect();
    assert_eq!(ledger_from(&open).open_jobs().count(), MAX_JOBS);
    let key = |n: usize| Id(*blake3::hash(&n.to_le_bytes()).as_bytes());
    let quarantine_entry = |n| Entry::Quarantined {
        node: key(n),
        reason: String::new(),
    };
    let quarantines: Vec<Entry> = (0..=MAX_QUARANTINED).map(quarantine_entry).collect();
    let first = ledger_from(&quarantines)
        .quarantined()
        .next()
        .expect("some")
        .0;
    assert_eq!(first, key(1));
    let calibration_entry = |n| Entry::Measured {
        node: key(n),
        trial_us: 1,
        memory_bytes: 2,
    };
    let speeds: Vec<Entry> = (0..=MAX_MACHINES).map(calibration_entry).collect();
    assert_eq!(ledger_from(&speeds).machines().next(), Some((key(1), 1, 2)));
    // A machine that is recorded again is no longer the oldest.
    let mut repeated_entries: Vec<Entry> = (0..MAX_MACHINES).map(calibration_entry).collect();
    repeated_entries.extend([calibration_entry(0), calibration_entry(MAX_MACHINES)]);
    assert_eq!(
        ledger_from(&repeated_entries).machines().next(),
        Some((key(2), 1, 2))
    );
    let estimates_entry = |n| Entry::Learned {
        model: key(n).0,
        learned: CostEstimates::default(),
    };
    let models: Vec<Entry> = (0..=MAX_LEARNED).map(estimates_entry).collect();
    assert_eq!(
        ledger_from(&models)
            .learned()
            .next()
            .map(|(model, _)| model),
        Some(key(1).0)
    );
}

#[test]
fn a_roster_numbers_result_authors_and_quarantined_nodes() {
    let work = Work::new(WorkKind::Forward, 0);
    let ledger = ledger_from(&[
        opened_entry(JOB_A, 1),
        accepted_entry(JOB_A, work, 1),
        Entry::Quarantined {
            node: Id([2; 32]),
            reason: String::new(),
        },
    ]);
    let mut roster = Roster::from_ledger(&ledger);
    assert_eq!(
        (roster.number(Id([1; 32])), roster.number(Id([2; 32]))),
        (Some(NodeId(1)), Some(NodeId(2)))
    );
    assert_eq!(
        (
            roster.get_or_insert(Id([3; 32])),
            roster.get_or_insert(Id([1; 32]))
        ),
        (Some(NodeId(3)), Some(NodeId(1)))
    );
    assert_eq!(
        (
            roster.key(NodeId(3)),
            roster.key(NodeId(4)),
            roster.key(NodeId::REFEREE)
        ),
        (Some(Id([3; 32])), None, Some(Id([0; 32])))
    );
}
