//! Tests of how the queue joins turns, how long they wait, and what becomes of their two proofs.

use super::batch::take_batch;
use super::outcome::Event;
use super::worker::NextAction;
use super::*;
use crate::log::{Answer, Log};
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::decoding::Decoding;
use obelysk_protocol::circuit::lists::Truncation;
use std::collections::BTreeSet;

const MODEL: Digest = [1; 32];
const DELAY: Duration = Duration::from_secs(3600);
const BATCHING: Batching = Batching {
    wait: DELAY,
    rows: 8,
};

/// A state folder whose model can prove conversations.
struct Server {
    folder: tempfile::TempDir,
    log: Log,
    proofs: Arc<Proofs>,
}

fn id(number: u8) -> ProofId {
    ProofId([number; 16])
}

impl Server {
    fn new(max_span: usize) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (log, _) = Log::open(&folder.path().join("log")).unwrap();
        let proofs = Self::open(folder.path(), max_span);
        Self {
            folder,
            log,
            proofs,
        }
    }

    fn open(folder: &Path, max_span: usize) -> Arc<Proofs> {
        let log = folder.join("log");
        let lines = crate::log::chain(&log).unwrap();
        let proofs =
            Proofs::restore_with_key(folder, &log, None, &lines, &[MODEL], BATCHING, false);
        let proofs = proofs.unwrap();
        proofs.inner().max_spans = Some([(MODEL, max_span)].into());
        proofs
    }

    /// Restarts without the model.
    fn without_model(&self) -> Arc<Proofs> {
        let log = self.folder.path().join("log");
        let lines = crate::log::chain(&log).unwrap();
        Proofs::restore_with_key(self.folder.path(), &log, None, &lines, &[], BATCHING, false)
            .unwrap()
    }

    /// Logs an answer whose tokens count up from 0, so that longer ones extend it.
    async fn answer(&self, number: u8, key: &str, reply: std::ops::Range<u32>, top_k: Option<u32>) {
        self.proofs.announce(id(number), key, MODEL);
        self.finish(number, key, reply, top_k).await;
    }

    async fn finish(&self, number: u8, key: &str, reply: std::ops::Range<u32>, top_k: Option<u32>) {
        let answer = Answer {
            key: key.to_owned(),
            ids: (0..reply.end).collect(),
            prompt_tokens: reply.start as usize,
            sampling: top_k.map(|_| Sampling {
                temperature: 1000,
                seed: 1,
            }),
            prove: true,
            ..Answer::numbered(number)
        };
        let truncation = Truncation::new(top_k, None).unwrap();
        let decoding = AnswerDecoding::from(Decoding::default().with_truncation(truncation));
        let (ids, sequence) = (answer.ids.clone(), answer.sequence());
        let requester = Requester::of_user(key, "user");
        let record = crate::log::Record {
            decoding: decoding.clone(),
            ..crate::log::Record::new(answer, requester.clone())
        };
        let entry = self.log.append_all(vec![record]).await.unwrap()[0];
        self.proofs
            .mark_logged_with(id(number), entry, ids, sequence, decoding, true, requester);
    }

    /// Returns the numbers of the answers in each entry of the queue.
    fn queue(&self) -> Vec<Vec<u8>> {
        let numbers = |entry: &QueuedAnswer| entry.turns().map(|turn| turn.id.0[0]).collect();
        self.proofs.inner().waiting.iter().map(numbers).collect()
    }

    /// Returns the time until the next proof starts, in batching delays.
    fn wait(&self) -> u64 {
        let wait = take_batch(&mut self.proofs.inner().waiting, &BATCHING).unwrap_err();
        wait.unwrap().div_duration_f64(DELAY).round() as u64
    }

    /// Starts the proof for which a client of this answer waits.
    fn start(&self, number: u8) -> Batch {
        self.proofs.hurry(id(number), Variant::Preferred);
        self.proofs.inner().pause = None;
        match self.proofs.wait_for_next_action() {
            NextAction::Prove(batch) => *batch,
            _ => panic!("expected a batch"),
        }
    }

    fn prove(&self, number: u8) {
        let batch = self.start(number);
        let file = [number; 32];
        std::fs::write(self.proofs.path(batch.variant, &file), "proof").unwrap();
        let event = Event::Proved {
            file,
            bytes: 5,
            encrypted_hash: None,
        };
        self.proofs.finish_batch(&batch, &event);
    }
}

fn states(proofs: &Proofs, number: u8) -> [Value; 2] {
    [Variant::Released, Variant::Preferred]
        .map(|variant| proofs.state_of(id(number), "a", variant).unwrap()["state"].take())
}

#[tokio::test]
async fn a_conversation_waits_for_a_pause_but_not_forever() {
    let server = Server::new(4096);
    // This turn has more rows than a batch.
    server.answer(1, "a", 20..22, None).await;
    assert_eq!(server.wait(), 1);
    server.proofs.announce(id(9), "b", MODEL);
    assert_eq!(server.wait(), 1);
    server.proofs.announce(id(2), "a", MODEL);
    assert_eq!(server.wait(), 360);
    server.proofs.withdraw(id(2));
    assert_eq!(server.wait(), 1);
    server.answer(3, "a", 24..26, None).await;
    assert_eq!((server.wait(), server.proofs.unproved()), (6, 2));
    server.prove(1);
    // The next turn is known to be part of a chat, although the earlier ones have left the queue.
    server.answer(4, "a", 28..30, None).await;
    assert_eq!((server.wait(), server.proofs.unproved()), (6, 1));
}

#[tokio::test]
async fn a_conversation_stays_within_one_key_and_the_limits_of_a_proof() {
    let server = Server::new(10);
    for (number, key, reply) in [
        (1, "a", 2..4),
        (2, "b", 6..8),
        (3, "a", 10..12),
        (4, "a", 13..14),
        (5, "a", 15..16),
        // Nothing lies between these two replies.
        (6, "b", 8..9),
    ] {
        server.answer(number, key, reply, None).await;
    }
    assert_eq!(server.queue(), [vec![1, 3], vec![2], vec![4, 5], vec![6]]);
    let batch = server.start(1);
    assert_eq!(batch.sequences, [Sequence::greedy(2, 10)]);
    assert_eq!(batch.ids, (0..12).collect::<Vec<_>>());

    // Three replies with lists of 100 tokens do not fit into a job.
    let server = Server::new(4096);
    for number in 0..3 {
        let start = 1 + 501 * u32::from(number);
        server
            .answer(number, "a", start..start + 500, Some(100))
            .await;
    }
    assert_eq!(server.queue(), [vec![0, 1], vec![2]]);
}

#[tokio::test]
async fn a_failing_conversation_and_a_released_client_get_own_proofs() {
    let server = Server::new(4096);
    server.answer(1, "a", 2..4, None).await;
    server.answer(2, "a", 6..8, None).await;
    let failure = || ProveError::Failed("no".to_owned());
    server.proofs.retry(server.start(1), failure());
    assert_eq!(server.queue(), [[1, 2]]);
    server.proofs.retry(server.start(1), failure());
    assert_eq!(
        (server.queue(), server.proofs.unproved()),
        (vec![vec![1], vec![2]], 2)
    );
    server.prove(1);
    assert_eq!(states(&server.proofs, 1), ["proved", "proved"]);

    let server = Server::new(4096);
    for (number, key, reply) in [
        (1, "a", 2..4),
        (2, "a", 6..8),
        (3, "b", 2..4),
        (4, "b", 6..8),
    ] {
        server.answer(number, key, reply, None).await;
    }
    assert_eq!(
        server.proofs.note_request("a", &[id(1)], Variant::Released),
        []
    );
    server.answer(5, "a", 10..12, None).await;
    assert_eq!(server.queue(), [vec![3, 4], vec![1], vec![2], vec![5]]);
}

#[tokio::test]
async fn both_proofs_expire_and_only_a_demand_renews_them() {
    let server = Server::new(4096);
    server.answer(1, "a", 2..4, None).await;
    server.answer(2, "a", 6..8, None).await;
    server.prove(1);
    let restarted = Server::open(server.folder.path(), 4096);
    assert_eq!(states(&restarted, 1), ["queued", "proved"]);
    assert_eq!(restarted.unproved(), 0);

    for record in server.proofs.inner().records.values_mut() {
        if let Some(State::Proved(proof)) = &mut record.preferred {
            proof.unix_s = 0;
        }
    }
    server.proofs.delete_expired(DELAY);
    assert!(!server.proofs.path(Variant::Preferred, &[1; 32]).exists());
    let restarted = Server::open(server.folder.path(), 4096);
    assert_eq!(states(&restarted, 1), ["expired", "expired"]);
    assert_eq!(restarted.note_request("a", &[id(1)], Variant::Released), []);
    restarted
        .demand(&[id(1), id(2)], Variant::Preferred, 1)
        .unwrap();
    assert_eq!(states(&restarted, 1), ["queued", "queued"]);
    assert_eq!(states(&restarted, 2), ["expired", "expired"]);
}

#[tokio::test]
async fn the_oldest_proofs_make_room_but_none_of_the_last_hour() {
    let server = Server::new(4096);
    let proofs = &server.proofs;
    let now = obelysk_net::identity::unix_now();
    for (number, age_s) in [(1, 9000), (2, 8000), (3, 60), (4, 0)] {
        server.answer(number, &number.to_string(), 2..4, None).await;
        let proof = StoredProof {
            digest: [number; 32],
            encrypted_hash: None,
            bytes: 100,
            sequence: 0,
            unix_s: now - age_s,
            lineage: None,
        };
        (proofs.inner()).set_state(id(number), Variant::Released, State::Proved(proof));
    }
    for (limit, bytes, is_full) in [(500, 400, false), (350, 300, false), (150, 200, true)] {
        proofs.set_max_bytes(Some(limit));
        proofs.sweep(None);
        assert_eq!(proofs.sample().stored_bytes, bytes);
        assert_eq!(proofs.is_storage_full(), is_full);
    }
    let has_expired = [1, 2, 3, 4].map(|number| proofs.can_demand(id(number), Variant::Released));
    assert_eq!(has_expired, [true, true, false, false]);
}

#[tokio::test]
async fn erasing_deletes_a_file_that_outlived_the_answers_own_proof() {
    let server = Server::new(4096);
    let file = server.proofs.path(Variant::Released, &[0xab; 32]);
    let outcome = |entries: &str, event: &str| {
        let file = "ab".repeat(32);
        format!(
            r#"{{"v":1,"t":1,"entries":{entries},"event":"{event}","file":"{file}","bytes":5}}"#
        )
    };
    let erase = |lines: &[String]| {
        std::fs::write(&file, "proof").unwrap();
        let outcomes = server.folder.path().join("proofs.jsonl");
        std::fs::write(outcomes, lines.join("\n") + "\n").unwrap();
        let lost = forget_texts(server.folder.path(), &[1].into(), &BTreeSet::new()).unwrap();
        (lost, file.exists())
    };
    let batch = outcome("[[0,0],[1,1]]", "proved");
    let identical = outcome("[[2,0]]", "proved");
    let expiry = outcome("[[0,0],[1,1]]", "expired");
    assert_eq!(
        erase(&[batch.clone(), identical.clone(), expiry.clone()]),
        (1, false)
    );
    // A file that was made anew is from later requests alone.
    assert_eq!(erase(&[batch, expiry, identical]), (0, true));
}

#[tokio::test]
async fn a_conversation_that_no_prover_takes_is_proved_turn_by_turn() {
    let server = Server::new(4096);
    server.answer(1, "a", 2..4, None).await;
    server.answer(2, "a", 6..8, None).await;
    let refuse = || {
        server
            .proofs
            .retry(server.start(1), ProveError::Away(String::new()))
    };
    refuse();
    assert_eq!(server.queue(), [[1, 2]]);
    refuse();
    assert_eq!(server.queue(), [[1], [2]]);
    // The turns themselves never give up, and take turns at the front of the queue.
    for round in 0..10 {
        refuse();
        assert_eq!(server.queue()[1], [1 + round % 2]);
    }
    server.prove(1);
    assert_eq!(states(&server.proofs, 1), ["proved", "proved"]);
}

#[tokio::test]
async fn a_poll_before_the_demand_does_not_end_the_wait_for_further_turns() {
    let server = Server::new(4096);
    server.proofs.announce(id(1), "a", MODEL);
    server
        .proofs
        .inner()
        .records
        .get_mut(&id(1))
        .unwrap()
        .released = State::NotRequested;
    server.proofs.hurry(id(1), Variant::Preferred);
    server.finish(1, "a", 2..4, None).await;
    assert_eq!(server.wait(), 1);
}

#[tokio::test]
async fn new_and_repeated_turns_keep_a_conversation_at_the_front() {
    let server = Server::new(4096);
    server.answer(1, "a", 2..4, None).await;
    server.answer(2, "b", 2..4, None).await;
    server.answer(3, "a", 6..8, None).await;
    server.answer(4, "a", 6..8, None).await;
    server.proofs.hurry(id(2), Variant::Preferred);
    let batch = server.start(1);
    assert_eq!(batch.answers().count(), 3);
    assert_eq!(server.queue(), [[2]]);
}

#[tokio::test]
async fn a_requeued_turn_waits_only_for_generations_that_still_run() {
    for (has_ended, wait) in [(true, 1), (false, 360)] {
        let server = Server::new(4096);
        server.answer(1, "a", 2..4, None).await;
        server.proofs.announce(id(2), "a", MODEL);
        // Another answer's batch takes the turn along.
        let taken = std::mem::take(&mut server.proofs.inner().waiting);
        if has_ended {
            server.proofs.withdraw(id(2));
        }
        server.proofs.requeue(taken.into_iter());
        assert_eq!(server.wait(), wait);
    }
}

/// Returns a server with three turns that share a proof.
async fn proved_conversation() -> Server {
    let server = Server::new(4096);
    for (number, reply) in [(1, 2..4), (2, 6..8), (3, 10..12)] {
        server.answer(number, "a", reply, None).await;
    }
    server.prove(1);
    server
}

#[tokio::test]
async fn a_deferred_proof_fails_while_its_model_is_not_served() {
    let server = proved_conversation().await;
    server.answer(4, "a", 1..3, Some(5)).await;
    server.prove(4);
    let proofs = server.without_model();
    proofs.demand(&[id(1)], Variant::Released, 0).unwrap();
    assert_eq!(states(&proofs, 1), ["failed", "proved"]);
    let reason = proofs.state(id(1), "a").unwrap()["reason"].to_string();
    assert!(reason.contains("with `scope=conversation"), "{reason}");
    // One file is both proofs of this answer, which needs neither the model nor room in the queue.
    proofs.demand(&[id(4)], Variant::Preferred, 0).unwrap();
    assert_eq!(states(&proofs, 4), ["proved", "proved"]);

    let proofs = Server::open(server.folder.path(), 4096);
    proofs.demand(&[id(1)], Variant::Released, 1).unwrap();
    assert_eq!(states(&proofs, 1), ["queued", "proved"]);
    assert_eq!(proofs.unproved(), 1);
}

#[tokio::test]
async fn the_log_is_read_only_for_proofs_that_can_be_queued() {
    let server = proved_conversation().await;
    let unserved = server.without_model();
    let bodies = server.folder.path().join("log/bodies/000000.jsonl");
    let text = std::fs::read_to_string(&bodies).unwrap();
    let mut lines: Vec<&str> = text.lines().collect();
    // Reading the second answer now gives an error.
    lines[1] = "{}";
    std::fs::write(bodies, lines.join("\n") + "\n").unwrap();
    let ids = [id(1), id(2), id(3)];
    unserved.demand(&ids, Variant::Released, 9).unwrap();
    let demand = |max_unproved| server.proofs.demand(&ids, Variant::Released, max_unproved);
    for max_unproved in [0, 1, 1] {
        demand(max_unproved).unwrap();
        assert_eq!(server.proofs.unproved(), max_unproved);
    }
    // The damaged answer fails once, and does not keep the others waiting.
    demand(9).unwrap_err();
    demand(9).unwrap();
    assert_eq!(states(&server.proofs, 2), ["failed", "proved"]);
    assert_eq!(server.queue(), [[1], [3]]);
}
