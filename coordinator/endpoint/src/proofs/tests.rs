//! Tests of proof batching, and of recovering proof states after a restart.

use super::batch::{Batching, QueuedAnswer, take_batch};
use super::worker::NextAction;
use super::*;
use crate::log::{Answer, Kind, Log};
use obelysk_protocol::circuit::Sampling;

fn id(i: u8) -> ProofId {
    ProofId([i; 16])
}

/// Opens a state folder, as a server of these models does when it starts.
pub(super) fn restore(folder: &Path, models: &[Digest], batching: Batching) -> Arc<Proofs> {
    let lines = crate::log::chain(&folder.join(LOG_FOLDER)).unwrap();
    let settings = QueueSettings {
        models: models.to_vec(),
        refusals: BTreeMap::new(),
        batching,
        data_key: None,
    };
    Proofs::restore(folder, &lines, settings).unwrap()
}

/// Creates queued answer `i` of an API key; the first `prompt_tokens` of `ids` are the prompt.
fn queued(i: u8, key: &str, ids: &[u32], prompt_tokens: u32) -> QueuedAnswer {
    QueuedAnswer::new(
        id(i),
        Requester::of_user(key, "user"),
        [1; 32],
        ids.to_vec(),
        Sequence::greedy(prompt_tokens, ids.len() as u32 - prompt_tokens),
    )
}

/// Returns each answer's test number with the index of its sequence in the batch.
fn members(batch: &Batch) -> Vec<(u8, u32)> {
    batch
        .members
        .iter()
        .map(|(answer, index)| (answer.id.0[0], *index))
        .collect()
}

const NO_WAIT: Batching = Batching {
    wait: Duration::ZERO,
    rows: 10,
};

#[test]
fn answers_of_one_user_share_a_proof_up_to_the_row_limit() {
    let mut queue = vec![
        queued(1, "a", &[1, 2, 3, 4], 2),
        queued(2, "b", &[1, 2, 3, 4], 2),
        queued(3, "a", &[5, 6, 7], 1),
        queued(4, "a", &[1, 2, 3, 4], 2),
        queued(5, "a", &[9, 9, 9], 1),
        queued(6, "a", &[8; 12], 6),
    ];
    // 3 + 2 + 3 + 2 rows; the fourth answer equals the first.
    let batch = take_batch(&mut queue, &NO_WAIT).unwrap();
    assert_eq!(members(&batch), [(1, 0), (3, 1), (4, 0), (5, 2)]);
    assert_eq!(batch.ids, [1, 2, 3, 4, 5, 6, 7, 9, 9, 9]);
    assert_eq!(
        batch
            .sequences
            .iter()
            .map(|sequence| (sequence.prompt, sequence.completion))
            .collect::<Vec<_>>(),
        [(2, 2), (1, 2), (1, 2)]
    );
    assert_eq!(
        members(&take_batch(&mut queue, &NO_WAIT).unwrap()),
        [(2, 0)]
    );
    // An answer that exceeds the row limit gets a proof of its own.
    assert_eq!(
        members(&take_batch(&mut queue, &NO_WAIT).unwrap()),
        [(6, 0)]
    );
    assert!(matches!(take_batch(&mut queue, &NO_WAIT), Err(None)));
}

#[test]
fn a_batch_is_full_at_its_models_limit_on_sequences() {
    let mut inner = super::Inner::default();
    inner.max_sequences.insert([1; 32], 2);
    (1..=3).for_each(|number| inner.push(queued(number, "a", &[1, number.into()], 1)));
    let patient = Batching {
        wait: Duration::from_secs(60),
        ..NO_WAIT
    };
    let batch = take_batch(&mut inner.waiting, &patient).unwrap();
    assert_eq!(members(&batch), [(1, 0), (2, 1)]);
    assert!(take_batch(&mut inner.waiting, &patient).is_err());
}

#[test]
fn answers_with_different_sampling_are_not_duplicates() {
    let sampled = |i, seed| {
        let sampling = Some(Sampling {
            temperature: 700,
            seed,
        });
        QueuedAnswer::new(
            id(i),
            Requester::of_user("a", "user"),
            [1; 32],
            vec![1, 2],
            Sequence {
                sampling,
                ..Sequence::greedy(1, 1)
            },
        )
    };
    let mut queue = vec![
        queued(1, "a", &[1, 2], 1),
        sampled(2, 5),
        sampled(3, 5),
        sampled(4, 6),
    ];
    let digests: std::collections::BTreeSet<_> =
        queue.iter().map(QueuedAnswer::cache_key).collect();
    assert_eq!(digests.len(), 3);
    assert_eq!(
        members(&take_batch(&mut queue, &NO_WAIT).unwrap()),
        [(1, 0), (2, 1), (3, 1), (4, 2)]
    );
}

#[test]
fn retries_and_embeddings_do_not_wait_for_a_batch() {
    let long_wait = Batching {
        wait: Duration::from_secs(60),
        rows: 10,
    };
    let mut queue = vec![queued(1, "a", &[1, 2, 3], 1)];
    assert!(matches!(take_batch(&mut queue, &long_wait), Err(Some(_))));
    queue[0].failed_attempts = 1;
    queue.push(queued(2, "a", &[1, 2, 4], 1));
    assert_eq!(
        members(&take_batch(&mut queue, &long_wait).unwrap()),
        [(1, 0)]
    );
    let mut embeddings = vec![queued(3, "a", &[1, 2, 3], 3), queued(4, "a", &[1, 2], 2)];
    let batch = take_batch(&mut embeddings, &long_wait).unwrap();
    assert_eq!(
        (members(&batch), batch.sequences.len(), &batch.ids[..]),
        (vec![(3, 0)], 0, &[1, 2, 3][..])
    );
}

/// Logs answer `i` with a fixed prompt and the one-token completion `completion_token`.
async fn log_answer(
    log: &Log,
    proofs: &Proofs,
    i: u8,
    completion_token: u32,
    key: &str,
    prove: bool,
) {
    proofs.announce(id(i), key, [1; 32]);
    let answer = Answer {
        id: id(i),
        key: key.to_owned(),
        user: "user".to_owned(),
        model: [1; 32],
        kind: Kind::Chat,
        ids: vec![1, 2, completion_token],
        prompt_tokens: 2,
        sums: Vec::new(),
        sampling: None,
        finish: "stop",
        prove,
        asked: Value::Null,
        text: String::new(),
    };
    let ids = answer.ids.clone();
    let sequence = answer.sequence();
    let entry = log.append(answer).await.unwrap();
    let decoding = AnswerDecoding::default();
    let requester = Requester::of_user(key, "user");
    proofs.mark_logged(id(i), entry, ids, sequence, decoding, prove, requester);
}

#[tokio::test]
async fn a_restart_requeues_only_unproved_answers() {
    let folder = tempfile::tempdir().unwrap();
    let log_dir = folder.path().join("log");
    let state = |proofs: &Proofs, i, key| {
        proofs
            .state(id(i), key)
            .map(|state| state["state"].as_str().unwrap().to_owned())
    };
    {
        let (log, _) = Log::open(&log_dir).unwrap();
        let proofs = restore(folder.path(), &[[1; 32]], NO_WAIT);
        for (i, key, prove) in [
            (1, "a", true),
            (2, "a", false),
            (3, "b", true),
            (4, "c", true),
        ] {
            log_answer(&log, &proofs, i, i.into(), key, prove).await;
        }
        let take_next_batch = || take_batch(&mut proofs.inner().waiting, &NO_WAIT).unwrap();
        proofs.finish_batch(
            &take_next_batch(),
            &outcome::Event::Proved {
                file: [0; 32],
                bytes: 5,
                encrypted_hash: None,
            },
        );
        proofs.finish_batch(
            &take_next_batch(),
            &outcome::Event::Failed {
                reason: "no".to_owned(),
            },
        );
        assert_eq!(state(&proofs, 1, "a").as_deref(), Some("proved"));
        // A key cannot see another key's proofs.
        assert_eq!(
            (
                state(&proofs, 1, "b"),
                proofs.file_of(id(1), "b", Variant::Own)
            ),
            (None, None)
        );
    }
    let _log = Log::open(&log_dir).unwrap();
    let proofs = restore(folder.path(), &[[1; 32]], NO_WAIT);
    let states: Vec<_> = [(1, "a"), (2, "a"), (3, "b"), (4, "c")]
        .iter()
        .filter_map(|&(i, key)| state(&proofs, i, key))
        .collect();
    assert_eq!(states, ["proved", "not_asked", "failed", "queued"]);
    assert_eq!((proofs.unproved(), proofs.latest_ids("a", 9).len()), (1, 2));
    // If its model is not served, the answer stays queued for a later process that serves it.
    let other_model_proofs = restore(folder.path(), &[[2; 32]], NO_WAIT);
    assert_eq!(
        (
            other_model_proofs.unproved(),
            state(&other_model_proofs, 4, "c").as_deref()
        ),
        (0, Some("queued"))
    );
    assert_eq!(
        members(&take_batch(&mut proofs.inner().waiting, &NO_WAIT).unwrap()),
        [(4, 0)]
    );
}

#[tokio::test]
async fn an_identical_answer_for_the_same_key_reuses_the_proof() {
    let folder = tempfile::tempdir().unwrap();
    let log_dir = folder.path().join("log");
    let (log, _) = Log::open(&log_dir).unwrap();
    let proofs = restore(folder.path(), &[[1; 32]], NO_WAIT);
    log_answer(&log, &proofs, 1, 7, "a", true).await;
    let NextAction::Prove(batch) = proofs.wait_for_next_action() else {
        panic!("expected a batch")
    };
    proofs.finish_batch(
        &batch,
        &outcome::Event::Proved {
            file: [0; 32],
            bytes: 5,
            encrypted_hash: None,
        },
    );
    for (i, completion_token, key) in [(2, 7, "a"), (3, 7, "b"), (4, 8, "a")] {
        log_answer(&log, &proofs, i, completion_token, key, true).await;
    }
    let NextAction::Prove(batch) = proofs.wait_for_next_action() else {
        panic!("expected a batch")
    };
    assert_eq!(members(&batch), [(3, 0)]);
    let status = |i, key| {
        proofs
            .state(id(i), key)
            .map(|state| (state["state"].clone(), state["file_blake3"].clone()))
    };
    assert_eq!(
        status(2, "a"),
        Some(("proved".into(), "00".repeat(32).into()))
    );
    assert_eq!(status(4, "a"), Some(("queued".into(), Value::Null)));
}

#[tokio::test]
async fn several_proofs_are_in_flight_and_end_in_any_order() {
    let folder = tempfile::tempdir().unwrap();
    let log_dir = folder.path().join("log");
    let (log, _) = Log::open(&log_dir).unwrap();
    let proofs = restore(folder.path(), &[[1; 32]], NO_WAIT);
    let take_next_batch = || {
        if let NextAction::Prove(batch) = proofs.wait_for_next_action() {
            *batch
        } else {
            panic!("expected a batch")
        }
    };
    let status_field =
        |proofs: &Proofs, i, key, field: &str| proofs.state(id(i), key).unwrap()[field].clone();
    log_answer(&log, &proofs, 1, 7, "a", true).await;
    let first = take_next_batch();
    // The second answer equals the first, so it waits for that proof.
    for (i, completion_token, key) in [(2, 7, "a"), (3, 8, "b"), (4, 9, "c")] {
        log_answer(&log, &proofs, i, completion_token, key, true).await;
    }
    let [second, third] = [take_next_batch(), take_next_batch()];
    assert_eq!(
        (members(&second), members(&third), proofs.unproved()),
        (vec![(3, 0)], vec![(4, 0)], 4)
    );
    proofs.set_progress(&first, 10);
    proofs.set_progress(&second, 60);
    assert_eq!(
        [
            status_field(&proofs, 1, "a", "percent"),
            status_field(&proofs, 3, "b", "percent")
        ],
        [10, 60]
    );
    proofs.finish_batch(
        &second,
        &outcome::Event::Proved {
            file: [3; 32],
            bytes: 5,
            encrypted_hash: None,
        },
    );
    assert_eq!(
        (status_field(&proofs, 1, "a", "percent"), proofs.unproved()),
        (10.into(), 3)
    );

    // After a failure, no other prover retries the answer immediately.
    proofs.start_backoff();
    let failed_at = Instant::now();
    proofs.requeue(third.members.into_iter().map(|(answer, _)| answer));
    proofs.finish_batch(
        &first,
        &outcome::Event::Proved {
            file: [1; 32],
            bytes: 5,
            encrypted_hash: None,
        },
    );
    assert_eq!(members(&take_next_batch()), [(4, 0)]);
    assert!(failed_at.elapsed() > Duration::from_secs(1));
    assert_eq!(
        status_field(&proofs, 2, "a", "file_blake3"),
        "01".repeat(32)
    );

    // The next process proves exactly what was in flight.
    let next_process = restore(folder.path(), &[[1; 32]], NO_WAIT);
    let states = [(1, "a"), (2, "a"), (3, "b"), (4, "c")]
        .map(|(i, key)| status_field(&next_process, i, key, "state"));
    assert_eq!(states, ["proved", "proved", "proved", "queued"]);
}

/// Recursively copies a state folder that an earlier release wrote.
fn copy_folder(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_folder(&entry.path(), &target);
        } else {
            obelysk_net::identity::write_private(&target, &std::fs::read(entry.path()).unwrap())
                .unwrap();
        }
    }
}

#[tokio::test]
async fn a_state_folder_from_an_earlier_release_opens_intact() {
    let golden = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden/8b10e64/serve");
    let folder = tempfile::tempdir().unwrap();
    copy_folder(&golden, folder.path());
    let log_dir = folder.path().join("log");
    let lines = crate::log::check(&log_dir).unwrap();
    assert_eq!(
        hex::encode(lines[0].1),
        "9cd47fedcf5446beaf1f2c9fdf7c4a52a2753ee16a0ddf336ec4b1def71f9054"
    );
    let keys = crate::keys::KeyFile::in_folder(folder.path())
        .read()
        .unwrap();
    assert_eq!(
        keys.iter()
            .map(|key| (&key.name[..], key.revoked, key.per_minute))
            .collect::<Vec<_>>(),
        [("app", false, 60), ("old", true, 0)]
    );
    let proofs = restore(folder.path(), &[], NO_WAIT);
    let states = proofs
        .latest_ids(&keys[0].id, 9)
        .into_iter()
        .filter_map(|id| proofs.state(id, &keys[0].id))
        .map(|proof| (proof["state"].clone(), proof["file_bytes"].clone()));
    assert_eq!(
        states.collect::<Vec<_>>(),
        [
            ("not_asked".into(), Value::Null),
            ("proved".into(), 732_894.into())
        ]
    );
    // New answers can be appended.
    let (log, _) = Log::open(&log_dir).unwrap();
    log_answer(&log, &proofs, 3, 3, &keys[0].id, false).await;
    assert_eq!(crate::log::check(&log_dir).unwrap().len(), 3);
}

#[test]
fn keys_take_turns() {
    let mut inner = super::Inner::default();
    for (number, key) in (1..).zip(["a", "a", "a", "b", "b", "c"]) {
        inner.push(queued(number, key, &[number.into(); 12], 6));
    }
    assert_eq!(inner.key_loads()["b"].answers, 2);
    let batches = std::iter::from_fn(|| inner.next_batch(&NO_WAIT).ok());
    let order: Vec<u8> = batches.map(|batch| members(&batch)[0].0).collect();
    assert_eq!(order, [1, 4, 6, 2, 5, 3]);
}

#[tokio::test]
async fn a_demand_that_finds_no_room_is_queued_when_its_client_asks_again() {
    let folder = tempfile::tempdir().unwrap();
    let (log, _) = Log::open(&folder.path().join("log")).unwrap();
    let proofs = restore(folder.path(), &[[1; 32]], NO_WAIT);
    log_answer(&log, &proofs, 1, 1, "a", false).await;
    proofs.demand_everywhere(&[id(1)], Variant::Own, 0).unwrap();
    assert_eq!(proofs.state(id(1), "a").unwrap()["state"], "queued");
    assert_eq!(proofs.unproved(), 0);
    let deferred = proofs.note_request("a", &[id(1)], Variant::Own);
    proofs
        .demand_everywhere(&deferred, Variant::Own, 1)
        .unwrap();
    assert_eq!(proofs.unproved(), 1);
}
