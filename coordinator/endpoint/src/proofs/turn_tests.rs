//! Tests of which turns get continued proofs, in which order, and what becomes of their own proofs.

use super::Variant::{Continued, Own};
use super::outcome::Event;
use super::tests::restore;
use super::*;
use crate::log::{Answer, Log};
use obelysk_protocol::verifier::Checkpoint;
use std::collections::BTreeSet;
use std::ops::Range;
use worker::NextAction;

const MODEL: Digest = [1; 32];
const DELAY: Duration = Duration::from_secs(3600);
const BATCHING: Batching = Batching {
    wait: DELAY,
    rows: 8,
};

struct Server {
    folder: tempfile::TempDir,
    log: Log,
    proofs: Arc<Proofs>,
    /// The `user` of all requests.
    user: &'static str,
}

fn id(number: u8) -> ProofId {
    ProofId([number; 16])
}

impl Server {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let (log, _) = Log::open(&folder.path().join(LOG_FOLDER)).unwrap();
        let proofs = restore(folder.path(), &[MODEL], BATCHING);
        Self {
            folder,
            log,
            proofs,
            user: "user",
        }
    }

    fn restart(&self, models: &[Digest]) -> Arc<Proofs> {
        restore(self.folder.path(), models, BATCHING)
    }

    /// Logs an answer whose tokens count up from 0, so that longer ones extend it.
    async fn answer(&self, number: u8, key: &str, reply: Range<u32>) {
        self.proofs.announce(id(number), key, MODEL);
        self.finish(number, key, reply).await;
    }

    async fn finish(&self, number: u8, key: &str, reply: Range<u32>) {
        let answer = Answer {
            key: key.to_owned(),
            ids: (0..reply.end).collect(),
            prompt_tokens: reply.start as usize,
            prove: true,
            ..Answer::numbered(number)
        };
        let (ids, sequence) = (answer.ids.clone(), answer.sequence());
        let requester = Requester::of_user(key, self.user);
        let record = crate::log::Record::new(answer, requester.clone());
        let entry = self.log.append_all(vec![record]).await.unwrap()[0];
        let decoding = AnswerDecoding::default();
        (self.proofs).mark_logged(id(number), entry, ids, sequence, decoding, true, requester);
    }

    /// Logs three turns of the key `a`.
    async fn chat(&self) {
        for (number, reply) in [(1, 2..4), (2, 6..8), (3, 10..12)] {
            self.answer(number, "a", reply).await;
        }
    }

    fn queue(&self) -> Vec<(u8, Variant)> {
        let describe = |answer: &QueuedAnswer| (answer.id.0[0], answer.variant);
        self.proofs.inner().waiting.iter().map(describe).collect()
    }

    fn is_waiting(&self) -> bool {
        self.proofs.inner().next_batch(&BATCHING).is_err()
    }

    fn start(&self) -> Batch {
        match self.proofs.wait_for_next_action() {
            NextAction::Prove(batch) => *batch,
            _ => panic!("expected a batch"),
        }
    }

    /// Records a batch's proof, and returns the number of its parent.
    fn record(&self, batch: &Batch) -> Option<u8> {
        let answer = &batch.members[0].0;
        let event = Event::Proved {
            file: [answer.id.0[0]; 32],
            bytes: 5,
            encrypted_hash: None,
        };
        if batch.variant == Own {
            self.proofs.finish_batch(batch, &event);
            return None;
        }
        let parent = self.proofs.inner().choose_parent(answer).cloned();
        let checkpoint = Checkpoint::claimed(MODEL, &batch.ids[..batch.ids.len() - 1], &[], None);
        (self
            .proofs
            .finish_continued(batch, &event, parent.clone(), checkpoint))
        .unwrap();
        parent.ok().map(|candidate| candidate.parent.id.0[0])
    }

    /// Makes the proof for which a verifier of this answer waits.
    fn prove(&self, number: u8) -> Option<u8> {
        self.proofs.hurry(id(number), Continued);
        self.record(&self.start())
    }

    /// Asks about an answer's own proof, as a plain request does.
    fn ask_for_own(&self, number: u8) {
        let deferred = self.proofs.note_request("a", &[id(number)], Own);
        self.proofs.demand(&deferred, Own, usize::MAX).unwrap();
    }
}

/// Returns the states that a plain request and a verifier see.
fn states(proofs: &Proofs, number: u8) -> [Value; 2] {
    [Own, Continued].map(|it| proofs.state_of(id(number), "a", it).unwrap()["state"].take())
}

/// Returns a server with three turns that have continued proofs.
async fn proved_chat() -> Server {
    let server = Server::new();
    server.chat().await;
    for number in 1..=3 {
        server.prove(number);
    }
    server
}

#[tokio::test]
async fn waiting_turns_become_a_chain_that_several_provers_make_in_order() {
    let server = Server::new();
    // This turn has more rows than a batch.
    server.answer(1, "a", 20..22).await;
    assert!(server.is_waiting());
    server.answer(9, "b", 24..26).await;
    server.answer(2, "a", 24..26).await;
    server.answer(3, "a", 28..30).await;
    let queue = [(9, Own), (1, Continued), (2, Continued), (3, Continued)];
    assert_eq!(server.queue(), queue);
    assert_eq!(server.proofs.inner().waiting[3].inherited_tokens, 25);
    assert!(server.is_waiting());
    server.proofs.hurry(id(3), Continued);
    for parent in [None, Some(1), Some(2)] {
        let batch = server.start();
        assert!(server.is_waiting());
        assert_eq!(server.record(&batch), parent);
    }
    assert_eq!(server.queue(), [(9, Own)]);
}

#[tokio::test]
async fn a_chain_begins_after_a_proved_turn_and_goes_on_after_a_restart() {
    let mut server = Server::new();
    server.answer(1, "a", 2..4).await;
    server.prove(1);
    server.answer(2, "a", 6..8).await;
    assert_eq!(server.queue(), [(2, Continued)]);
    assert_eq!(server.prove(2), None);
    server.proofs = server.restart(&[MODEL]);
    server.answer(3, "a", 10..12).await;
    assert_eq!(server.prove(3), Some(2));
}

#[tokio::test]
async fn turns_share_batches_without_a_user_without_links_and_without_sharing() {
    let mut anonymous = Server::new();
    anonymous.user = "";
    let unlinked = Server::new();
    (unlinked.proofs.inner().refusals).insert(MODEL, "hidden weights".to_owned());
    let mut unshared = Server::new();
    let alone = Batching {
        rows: 1,
        ..BATCHING
    };
    unshared.proofs = restore(unshared.folder.path(), &[MODEL], alone);
    for server in [anonymous, unlinked, unshared] {
        server.chat().await;
        assert_eq!(server.queue(), [(1, Own), (2, Own), (3, Own)]);
    }
}

#[tokio::test]
async fn a_client_of_own_proofs_does_not_pay_for_a_chain_too() {
    let server = Server::new();
    server.answer(1, "a", 2..4).await;
    server.ask_for_own(1);
    server.answer(2, "a", 6..8).await;
    assert!(server.proofs.is_late(id(2)));
    server.ask_for_own(2);
    server.proofs.announce(id(3), "a", MODEL);
    server.ask_for_own(3);
    server.finish(3, "a", 10..12).await;
    assert_eq!(server.queue(), [(1, Own), (2, Own), (3, Own)]);

    // Another client's wait keeps the continued proof.
    server.answer(4, "a", 14..16).await;
    server.proofs.hurry(id(4), Continued);
    server.ask_for_own(4);
    assert_eq!(server.queue()[3..], [(4, Continued), (4, Own)]);
}

#[tokio::test]
async fn both_proofs_expire_and_only_a_demand_renews_them() {
    let server = proved_chat().await;
    let restarted = server.restart(&[MODEL]);
    assert_eq!(states(&restarted, 1), ["queued", "proved"]);
    assert_eq!(restarted.unproved(), 0);

    for record in server.proofs.inner().records.values_mut() {
        if let Some(State::Proved(proof)) = &mut record.continued {
            proof.unix_s = 0;
        }
    }
    server.proofs.delete_expired(DELAY);
    let restarted = server.restart(&[MODEL]);
    assert_eq!(states(&restarted, 1), ["expired", "expired"]);
    assert_eq!(restarted.note_request("a", &[id(1)], Own), []);
    restarted.demand(&[id(1), id(2)], Continued, 1).unwrap();
    assert_eq!(states(&restarted, 1), ["queued", "queued"]);
    assert_eq!(states(&restarted, 2), ["expired", "expired"]);
}

#[tokio::test]
async fn an_expired_continued_proof_yields_to_the_stored_own_proof() {
    let server = proved_chat().await;
    server.ask_for_own(1);
    server.proofs.hurry(id(1), Own);
    server.record(&server.start());
    for record in server.proofs.inner().records.values_mut() {
        if let Some(State::Proved(proof)) = &mut record.continued {
            proof.unix_s = 0;
        }
    }
    server.proofs.delete_expired(DELAY);
    for proofs in [server.proofs.clone(), server.restart(&[MODEL])] {
        assert_eq!(states(&proofs, 1), ["proved", "proved"]);
        let state = proofs.state_of(id(1), "a", Continued).unwrap();
        assert!(state["continued"]["checkpoint"].is_null(), "{state}");
        assert_eq!(
            state["continued"]["reason"],
            "its continued proof has expired"
        );
        assert!(!proofs.can_demand(id(1), Continued));
        assert_eq!(states(&proofs, 2), ["expired", "expired"]);
    }
}

#[tokio::test]
async fn a_deferred_proof_fails_while_its_model_is_not_served() {
    let server = proved_chat().await;
    let proofs = server.restart(&[]);
    proofs.demand(&[id(1)], Own, 0).unwrap();
    assert_eq!(states(&proofs, 1), ["failed", "proved"]);
    let reason = proofs.state(id(1), "a").unwrap()["reason"].to_string();
    assert!(reason.contains("no longer served"), "{reason}");

    let proofs = server.restart(&[MODEL]);
    proofs.demand(&[id(1)], Own, 1).unwrap();
    assert_eq!(states(&proofs, 1), ["queued", "proved"]);
    assert_eq!(proofs.unproved(), 1);
}

#[tokio::test]
async fn the_log_is_read_only_for_proofs_that_can_be_queued() {
    let server = proved_chat().await;
    let unserved = server.restart(&[]);
    let bodies = server.folder.path().join("log/bodies/000000.jsonl");
    let text = std::fs::read_to_string(&bodies).unwrap();
    let mut lines: Vec<&str> = text.lines().collect();
    // Reading the second answer now gives an error.
    lines[1] = "{}";
    std::fs::write(bodies, lines.join("\n") + "\n").unwrap();
    let ids = [id(1), id(2), id(3)];
    unserved.demand(&ids, Variant::Own, 9).unwrap();
    let demand = |max_unproved| server.proofs.demand(&ids, Variant::Own, max_unproved);
    for max_unproved in [0, 1, 1] {
        demand(max_unproved).unwrap();
        assert_eq!(server.proofs.unproved(), max_unproved);
    }
    // The damaged answer fails once, and does not keep the others waiting.
    demand(9).unwrap_err();
    demand(9).unwrap();
    assert_eq!(states(&server.proofs, 2), ["failed", "proved"]);
    assert_eq!(server.queue(), [(1, Own), (3, Own)]);
}

#[tokio::test]
async fn the_oldest_proofs_make_room_but_none_of_the_last_hour() {
    let server = Server::new();
    let proofs = &server.proofs;
    let now = obelysk_net::identity::unix_now();
    for (number, age_s) in [(1, 9000), (2, 8000), (3, 60), (4, 0)] {
        server.answer(number, &number.to_string(), 2..4).await;
        let proof = StoredProof {
            digest: [number; 32],
            encrypted_hash: None,
            bytes: 100,
            sequence: 0,
            unix_s: now - age_s,
            lineage: None,
        };
        (proofs.inner()).set_state(id(number), Variant::Own, State::Proved(proof));
    }
    for (limit, bytes, is_full) in [(500, 400, false), (350, 300, false), (150, 200, true)] {
        proofs.set_max_bytes(Some(limit));
        proofs.sweep(None);
        assert_eq!(proofs.sample().stored_bytes, bytes);
        assert_eq!(proofs.is_storage_full(), is_full);
    }
    let has_expired = [1, 2, 3, 4].map(|number| proofs.can_demand(id(number), Variant::Own));
    assert_eq!(has_expired, [true, true, false, false]);
}

#[tokio::test]
async fn erasing_deletes_a_file_that_outlived_the_answers_own_proof() {
    let server = Server::new();
    let file = server.proofs.path(Variant::Own, &[0xab; 32]);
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
async fn a_chain_is_charged_once_and_without_what_it_inherits() {
    let server = proved_chat().await;
    let amounts = |proofs: &Proofs| {
        let usage = proofs.usage.of_key("a");
        [
            usage.proved_answers,
            usage.proved_tokens,
            usage.inherited_tokens,
        ]
    };
    // The turns have 4, 8 and 12 tokens. Each inherits the turn before, except for its last token.
    assert_eq!(amounts(&server.proofs), [3, 14, 10]);
    let state = server.proofs.state_of(id(3), "a", Continued).unwrap();
    assert_eq!(
        [
            &state["usage"]["proved_tokens"],
            &state["usage"]["inherited_tokens"]
        ],
        [5, 7]
    );
    let outcomes = server.folder.path().join("proofs-3.jsonl");
    std::fs::write(&outcomes, std::fs::read(&outcomes).unwrap().repeat(2)).unwrap();
    assert_eq!(amounts(&server.restart(&[MODEL])), [3, 14, 10]);

    server.ask_for_own(2);
    assert_eq!(server.proofs.load_of("a").tokens, 8);
    server.proofs.hurry(id(2), Own);
    let batch = server.start();
    assert_eq!(server.proofs.load_of("a").tokens, 8);
    server.record(&batch);
    assert_eq!(server.proofs.load_of("a").tokens, 0);
    assert_eq!(amounts(&server.proofs), [4, 22, 10]);
}
