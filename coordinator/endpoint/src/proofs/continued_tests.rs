//! Tests of how the queue chooses parents, expires chains, and falls back to format 4.

use super::outcome::Event;
use super::parents::Candidate;
use super::tests::restore;
use super::worker::NextAction;
use super::*;
use crate::log::{Answer, Log};
use crate::scope::Scope;
use obelysk_protocol::circuit::decoding::Decoding;
use obelysk_protocol::verifier::Checkpoint;

const MODEL: Digest = [1; 32];
const RETENTION: Duration = Duration::from_secs(3600);

struct Server {
    folder: tempfile::TempDir,
    log: Log,
    proofs: Arc<Proofs>,
    /// The `user` of all requests.
    user: &'static str,
    /// The decoding of the next answer.
    decoding: AnswerDecoding,
}

fn id(number: u8) -> ProofId {
    ProofId([number; 16])
}

impl Server {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let (log, _) = Log::open(&path).unwrap();
        let batching = Batching {
            wait: Duration::ZERO,
            rows: 1024,
        };
        let proofs = restore(folder.path(), &[MODEL], batching);
        proofs.inner().retention = Some(RETENTION);
        Self {
            folder,
            log,
            proofs,
            user: "user",
            decoding: AnswerDecoding::default(),
        }
    }

    /// Logs an answer of one token. Its prompt has `common` tokens that count up, and `own` others.
    async fn answer(&self, number: u8, common: u32, own: usize) {
        let ids = [
            (0..common).collect(),
            vec![1000 + u32::from(number); own + 1],
        ]
        .concat();
        self.log_text(number, ids).await;
    }

    /// Logs an answer that is the last of these tokens.
    async fn log_text(&self, number: u8, ids: Vec<u32>) {
        let answer = Answer {
            prompt_tokens: ids.len() - 1,
            ids: ids.clone(),
            prove: true,
            ..Answer::numbered(number)
        };
        let requester = Requester {
            scope: Scope::of_user("", self.user),
            keeps_checkpoints: true,
        };
        let sequence = answer.sequence();
        let decoding = self.decoding.clone();
        self.proofs.announce(id(number), "", MODEL);
        let record = crate::log::Record {
            decoding: decoding.clone(),
            ..crate::log::Record::new(answer, requester.clone())
        };
        let entry = self.log.append_all(vec![record]).await.unwrap()[0];
        self.proofs
            .mark_logged(id(number), entry, ids, sequence, decoding, true, requester);
    }

    fn next_batch(&self) -> Batch {
        self.proofs.inner().pause = None;
        match self.proofs.wait_for_next_action() {
            NextAction::Prove(batch) => *batch,
            _ => panic!("expected a batch"),
        }
    }

    /// Logs an answer, records a proof of it, and returns the number of its parent.
    async fn prove(&self, number: u8, common: u32, own: usize) -> Result<u8, &'static str> {
        self.answer(number, common, own).await;
        self.prove_next(number, None)
    }

    /// Records a proof of the waiting answer. With `forced`, it continues that one in any case.
    fn prove_next(&self, number: u8, forced: Option<Candidate>) -> Result<u8, &'static str> {
        let batch = self.next_batch();
        let parent = self
            .proofs
            .inner()
            .choose_parent(&batch.members[0].0)
            .cloned();
        let parent = forced.ok_or("").or(parent);
        let checkpoint = Checkpoint::claimed(MODEL, &batch.ids[..batch.ids.len() - 1], &[], None);
        let finished =
            self.proofs
                .finish_continued(&batch, &proved(number), parent.clone(), checkpoint);
        finished.unwrap();
        parent.map(|candidate| candidate.parent.id.0[0])
    }

    fn state(&self, number: u8) -> Value {
        self.proofs
            .state_of(id(number), "", Variant::Continued)
            .unwrap()
    }

    fn change_proof(&self, number: u8, change: impl FnOnce(&mut StoredProof)) {
        match &mut self
            .proofs
            .inner()
            .records
            .get_mut(&id(number))
            .unwrap()
            .continued
        {
            Some(State::Proved(proof)) => change(proof),
            state => panic!("{state:?}"),
        }
    }
}

fn proved(number: u8) -> Event {
    Event::Proved {
        file: [number; 32],
        bytes: 5,
        encrypted_hash: None,
    }
}

#[tokio::test]
async fn the_longest_worthwhile_prefix_with_the_shortest_chain_is_continued() {
    let server = Server::new();
    assert!(server.prove(1, 100, 300).await.is_err());
    assert_eq!(server.prove(2, 200, 300).await, Ok(1));
    assert_eq!(server.prove(3, 150, 1).await, Ok(2));
    assert_eq!(server.prove(4, 80, 300).await, Ok(1));
    // Only for the short text of the third is this prefix worth a download.
    assert_eq!(server.prove(5, 63, 300).await, Ok(3));
    assert!(server.prove(6, 30, 1).await.unwrap_err().contains("shares"));
}

/// Returns a text of the tokens that count up to 100, and then these.
fn text(rest: &[u32]) -> Vec<u32> {
    (0..100).chain(rest.iter().copied()).collect()
}

#[tokio::test]
async fn an_anonymous_answer_continues_only_proofs_whose_every_token_it_has() {
    let mut server = Server::new();
    server.user = "";
    let mut number = 0;
    for (rest, has_bias, parent) in [
        (&[1, 2, 3][..], false, None),
        (&[9, 9, 9], false, None),
        // The first proof also shows its last token.
        (&[1, 2, 4, 5], false, None),
        (&[1, 2, 3], false, Some(1)),
        (&[9, 9, 9, 6, 7], true, Some(2)),
        // The fifth proof shows the tokens of its request's bias.
        (&[9, 9, 9, 6, 7, 8, 8], false, Some(2)),
    ] {
        number += 1;
        let bias = Decoding::default().with_logit_bias(has_bias.then_some((42, 1.0)));
        server.decoding = bias.unwrap().into();
        server.log_text(number, text(rest)).await;
        assert_eq!(server.prove_next(number, None).ok(), parent, "{rest:?}");
    }
}

#[tokio::test]
async fn a_stored_anonymous_chain_with_another_text_is_not_continued() {
    let mut server = Server::new();
    server.user = "";
    for (number, rest) in [(1, &[1, 1][..]), (2, &[1, 1, 2, 2])] {
        server.log_text(number, text(rest)).await;
        assert_eq!(
            server.prove_next(number, None).ok(),
            (number == 2).then_some(1)
        );
    }
    // Release 0.2.2 chose a parent that had only the same beginning.
    let first = Candidate {
        parent: lineage::Parent {
            id: id(1),
            entry: 0,
        },
        scope: Scope::of_user("", ""),
        checkpoint: Checkpoint::claimed(MODEL, &text(&[1]), &[], None),
        last_token: 1,
    };
    server.log_text(3, text(&[3, 3])).await;
    assert_eq!(server.prove_next(3, Some(first)), Ok(1));
    server.log_text(4, text(&[3, 3, 4, 4])).await;
    assert_eq!(server.prove_next(4, None), Ok(3));

    server.proofs = restore(server.folder.path(), &[MODEL], server.proofs.batching);
    server.log_text(5, text(&[3, 3, 4, 4, 5, 5])).await;
    assert!(server.prove_next(5, None).unwrap_err().contains("`user`"));
    server.log_text(6, text(&[1, 1, 2, 2, 6, 6])).await;
    assert_eq!(server.prove_next(6, None), Ok(2));
}

#[tokio::test]
async fn a_proof_outlives_its_retention_only_for_its_descendants_and_gets_no_new_ones() {
    let server = Server::new();
    for (number, common) in [(1, 100), (2, 200), (3, 300)] {
        let parent = server.prove(number, common, 1).await;
        assert_eq!(parent.unwrap_or(0), number - 1);
    }
    for number in 1..=3 {
        server.change_proof(number, |proof| proof.lineage.as_mut().unwrap().since = 0);
    }
    let expire = |number| {
        server.change_proof(number, |proof| proof.unix_s = 0);
        server.proofs.delete_expired(RETENTION);
        [1, 2, 3].map(|number| server.state(number)["state"].take())
    };
    assert_eq!(expire(1), ["proved"; 3]);
    assert_eq!(expire(2), ["proved"; 3]);
    assert!(
        server
            .prove(4, 400, 1)
            .await
            .unwrap_err()
            .contains("too old")
    );
    assert_eq!(expire(3), ["expired"; 3]);
    assert_eq!(server.proofs.state(id(1), "").unwrap()["state"], "expired");
}

#[tokio::test]
async fn a_continued_proof_that_keeps_failing_gives_way_to_format_4() {
    let server = Server::new();
    server.answer(1, 10, 1).await;
    let mut progress = server.state(1)["progress"].as_u64();
    for _ in 0..2 {
        let batch = server.next_batch();
        assert_eq!(batch.variant, Variant::Continued);
        server
            .proofs
            .retry(batch, ProveError::Failed("a fault".to_owned()));
        let earlier = std::mem::replace(&mut progress, server.state(1)["progress"].as_u64());
        assert!(earlier < progress);
    }
    let batch = server.next_batch();
    assert_eq!(batch.variant, Variant::Own);
    server.proofs.finish_batch(&batch, &proved(1));
    let state = server.state(1);
    assert_eq!(state["state"], "proved");
    assert_eq!(
        state["continued"]["reason"],
        "its continued proof failed: a fault"
    );
}
