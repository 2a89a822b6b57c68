//! Tests who is blamed for a run file that was edited, and that a damaged one is refused.
//!
//! The stored file is an honest server's. Its second step continues the proof of the first, and its third
//! has two sampled answers. A lying server is that file with a change and the signatures of another key.
#![expect(clippy::disallowed_methods, reason = "the tests read golden files")]

use ed25519_dalek::{Signer as _, SigningKey};
use obelysk_protocol::verifier::needed_checkpoint;
use obelysk_response::receipt::{LogKey, ProofClaim, ProofStatement, StreamSigner};
use obelysk_response::run_file::Outcome::{False, Invalid, Proved, Refused, Unproved};
use obelysk_response::run_file::{
    Item, Outcome, RunError, RunHeader, RunReader, RunVerdict, RunVerifier, RunWriter, Step,
    proof_ids,
};
use obelysk_response::verify::{GenerationRequest, Generator, ResponseOptions};
use obelysk_response::warnings::WarningCode;
use std::io::{self, Read};

const GOLDEN: &str = "../../tests/golden/run-file-1/run.obx";
const SIGNATURE: &str = ": obelysk.stream/1 ";

#[derive(Clone)]
struct Run {
    header: RunHeader,
    items: Vec<Item>,
}

impl Run {
    fn stored() -> Self {
        let bytes = std::fs::read(GOLDEN).unwrap();
        let (mut reader, header) = RunReader::open(&bytes[..]).unwrap();
        let items = std::iter::from_fn(|| reader.next_item().unwrap()).collect();
        Self { header, items }
    }

    /// Returns the file with one step, and the proofs of the earlier ones as its parents.
    fn of_step(index: usize) -> Self {
        let mut run = Self::stored();
        let step = run.items.remove(index);
        run.items.truncate(index);
        let parents = run.items.drain(..).flat_map(|item| match item {
            Item::Step(step) => step.proofs,
            Item::Parent(proof) => vec![proof],
        });
        run.items = parents.map(Item::Parent).chain([step]).collect();
        run
    }

    fn last(&mut self) -> &mut Step {
        match self.items.last_mut() {
            Some(Item::Step(step)) => step,
            _ => panic!("a file ends with a step"),
        }
    }

    fn bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut writer = RunWriter::new(&mut bytes, &self.header).unwrap();
        self.items.iter().for_each(|it| writer.add(it).unwrap());
        writer.finish().unwrap();
        bytes
    }

    fn verify_bytes(
        &self,
        source: impl Read,
        key: Option<LogKey>,
        generator: Option<&dyn Generator>,
    ) -> Result<RunVerdict, RunError> {
        let mut options = ResponseOptions::default();
        options.log_key = key;
        RunVerifier::open(source, &self.header.model_id.into(), options)?.verify(generator, |_| ())
    }

    fn verdict(&self) -> RunVerdict {
        (self.verify_bytes(&self.bytes()[..], self.header.log_key, None)).unwrap()
    }

    #[track_caller]
    fn assert_outcome(&self, outcome: Outcome, reason: &str) {
        let verdict = self.verdict();
        assert_eq!(verdict.outcome(), outcome, "{verdict:?}");
        let found = verdict.findings.iter().find(|it| it.outcome == outcome);
        let found = found.and_then(|it| it.reason.as_deref());
        assert!(found.unwrap_or_default().contains(reason), "{found:?}");
    }

    /// Signs the last step's stream and proofs with [`other_key`], as a server that has sent them would.
    fn sign_anew(&mut self) {
        self.header.log_key = Some(other_key());
        let model_id = self.header.model_id;
        let step = self.last();
        strip_signature(step);
        let stream = [step.response.trim_ascii_end(), b"\n\n"].concat();
        step.response = StreamSigner::new(&step.request)
            .push(&stream, sign)
            .unwrap();
        let ids = proof_ids(step, model_id).into_iter();
        let claim = |proof: &Vec<u8>| ProofClaim::Proof(blake3::hash(proof).into());
        let statement = |(id, proof): (String, _)| ProofStatement::sign(&id, claim(proof), sign);
        step.statements = ids.zip(&step.proofs).map(statement).collect();
    }
}

fn sign(text: &str) -> Vec<u8> {
    let key = SigningKey::from_bytes(&[7; 32]);
    key.sign(text.as_bytes()).to_bytes().into()
}

fn other_key() -> LogKey {
    LogKey::from_bytes(SigningKey::from_bytes(&[7; 32]).verifying_key().to_bytes())
}

#[track_caller]
fn replace(bytes: &mut Vec<u8>, from: &str, to: &str) {
    let text = str::from_utf8(bytes).unwrap();
    assert!(text.contains(from), "{from} is not in {text}");
    *bytes = text.replace(from, to).into();
}

fn strip_signature(step: &mut Step) {
    let text = str::from_utf8(&step.response).unwrap();
    let line = text.lines().find(|line| line.starts_with(SIGNATURE));
    let event = format!("{}\n\n", line.unwrap());
    replace(&mut step.response, &event, "");
}

/// A model that gives every prompt the same token until the limit.
struct OtherModel;

impl Generator for OtherModel {
    fn generate(&self, request: &GenerationRequest<'_>) -> Result<Vec<u32>, String> {
        Ok(vec![request.prompt[0]; request.max_tokens.min(4)])
    }
}

#[test]
fn the_stored_file_of_format_1_is_proved_and_is_written_again_unchanged() {
    let mut run = Run::stored();
    assert_eq!(run.bytes(), std::fs::read(GOLDEN).unwrap());
    let verdict = run.verdict();
    assert_eq!([verdict.count(Proved), verdict.steps()], [3, 3]);
    assert!(verdict.is_key_pinned && verdict.warnings.is_empty());
    let unpinned = run.verify_bytes(&run.bytes()[..], None, None).unwrap();
    assert!(!unpinned.is_key_pinned && unpinned.log_key == run.header.log_key);
    run.items.truncate(2);
    assert!(needed_checkpoint(&run.last().proofs[0]).is_some());
}

#[test]
fn an_edited_request_or_response_never_blames_the_server() {
    type Edit = fn(&mut Step);
    // A receipt covers only the first two of these.
    let edits: [(usize, Edit); 6] = [
        (0, |it| replace(&mut it.response, "Hm.", "No.")),
        (0, |it| replace(&mut it.request, "T\"", "G\"")),
        (0, |it| {
            let [euros, note] = [r#""euros":{"type":"integer"}"#, r#""note":{"type":"null"}"#];
            let (from, to) = (format!("{euros},{note}"), format!("{note},{euros}"));
            replace(&mut it.request, &from, &to);
        }),
        (0, |it| {
            replace(
                &mut it.response,
                r#""prompt_tokens":"#,
                r#""prompt_tokens":1"#,
            );
        }),
        (0, |it| {
            replace(
                &mut it.response,
                r#""sampling":"greedy""#,
                r#""sampling":"drawn""#,
            );
        }),
        (2, |it| {
            replace(&mut it.response, r#""seed":"#, r#""seed":1"#)
        }),
    ];
    for (number, (index, edit)) in edits.into_iter().enumerate() {
        let mut run = Run::of_step(index);
        edit(run.last());
        run.assert_outcome(Invalid, "not the bytes that the key signed");
        // Without its signature the stream still has a valid receipt, and signed proofs.
        strip_signature(run.last());
        // This model's template does not print a schema, so its keys' order changes no prompt.
        run.assert_outcome(if number == 2 { Proved } else { Invalid }, "");
        run.last().proofs.clear();
        let bytes = run.bytes();
        let rerun = run.verify_bytes(&bytes[..], run.header.log_key, Some(&OtherModel));
        assert_eq!(rerun.unwrap().outcome(), Invalid);
    }
}

#[test]
fn a_response_that_is_moved_to_another_request_is_invalid() {
    let mut run = Run::of_step(0);
    run.last().request = Run::of_step(1).last().request.clone();
    run.assert_outcome(Invalid, "not the bytes");
}

#[test]
fn text_after_the_signature_of_a_stream_is_invalid() {
    let mut run = Run::of_step(0);
    replace(
        &mut run.last().response,
        "data: [DONE]",
        ":\n\ndata: [DONE]",
    );
    run.assert_outcome(Invalid, "not the bytes");
}

#[test]
fn another_proof_never_blames_the_server() {
    let other = Run::of_step(1).last().clone();
    let with_parent = |change: &dyn Fn(&mut Step)| {
        let mut run = Run::of_step(0);
        let own = run.last().proofs[0].clone();
        run.items.insert(0, Item::Parent(own));
        change(run.last());
        run
    };
    let swapped = with_parent(&|step| step.proofs.clone_from(&other.proofs));
    swapped.assert_outcome(Invalid, "has not signed that proof");
    let with_statement = with_parent(&|step| {
        step.proofs.clone_from(&other.proofs);
        step.statements.clone_from(&other.statements);
    });
    with_statement.assert_outcome(Invalid, "about another answer");
    let damaged = with_parent(&|step| *step.proofs[0].last_mut().unwrap() ^= 1);
    damaged.assert_outcome(Invalid, "has not signed that proof");
    let added = with_parent(&|step| step.proofs.push(b"no proof".to_vec()));
    added.assert_outcome(Invalid, "has not signed that proof");
}

#[test]
fn a_statement_of_the_files_author_is_invalid() {
    for claim in [
        ProofClaim::Refusal { unix_s: 1 },
        ProofClaim::Proof([0; 32]),
    ] {
        let mut run = Run::of_step(0);
        let step = run.last();
        step.proofs.clear();
        step.statements = vec![ProofStatement::sign(
            step.statements[0].proof_id(),
            claim,
            sign,
        )];
        run.assert_outcome(Invalid, "wrong signature");
    }
}

#[test]
fn a_missing_proof_or_parent_is_unproved() {
    let mut run = Run::of_step(0);
    run.last().proofs.clear();
    run.assert_outcome(Unproved, "no proof");
    assert_eq!(
        run.verdict().warnings.codes(),
        [WarningCode::UNPROVED_ANSWER]
    );

    let mut run = Run::of_step(1);
    let Item::Parent(parent) = &mut run.items[0] else {
        panic!("the second step has a parent");
    };
    *parent.last_mut().unwrap() ^= 1;
    run.assert_outcome(Unproved, "the text that its proof continues");
    run.items.remove(0);
    run.assert_outcome(Unproved, "the text that its proof continues");

    let mut run = Run::of_step(2);
    assert_eq!(run.last().proofs.len(), 2);
    run.last().proofs.pop();
    run.assert_outcome(Unproved, "one of its answers");
}

#[test]
fn a_spoiled_step_leaves_its_chain_proved() {
    let mut run = Run::stored();
    run.items.truncate(2);
    let Item::Step(first) = &mut run.items[0] else {
        panic!("the first step has no parent");
    };
    first.request.push(b' ');
    let verdict = run.verdict();
    assert_eq!([verdict.count(Invalid), verdict.count(Proved)], [1, 1]);
}

#[test]
fn a_signed_lie_is_false_but_only_under_its_own_key() {
    let mut run = Run::of_step(0);
    let server = run.header.log_key;
    run.sign_anew();
    run.assert_outcome(Proved, "");
    replace(&mut run.last().response, "Hm.", "No.");
    run.sign_anew();
    run.assert_outcome(False, "but the proof gives \"Hm.\"");
    assert!(run.verdict().summary().starts_with("the server signed"));

    let unpinned = run.verify_bytes(&run.bytes()[..], None, None).unwrap();
    assert!(unpinned.summary().contains("unpinned key"));
    let pinned = run.verify_bytes(&run.bytes()[..], server, None);
    assert!(matches!(pinned, Err(RunError::Key(_))));
    run.header.log_key = server;
    run.assert_outcome(Invalid, "not the bytes");
    run.header.log_key = None;
    run.assert_outcome(Invalid, "has not signed");
}

#[test]
fn a_server_that_withholds_a_proof_is_convicted_only_by_the_weights() {
    let mut run = Run::of_step(0);
    *run.last().proofs[0].last_mut().unwrap() ^= 1;
    run.sign_anew();
    run.assert_outcome(Refused, "the signed proof is invalid");
    let step = run.last();
    step.proofs.clear();
    let refusal = ProofClaim::Refusal { unix_s: 5 };
    step.statements = vec![ProofStatement::sign(
        step.statements[0].proof_id(),
        refusal,
        sign,
    )];
    run.assert_outcome(Refused, "at Unix time 5");
    let rerun = run.verify_bytes(&run.bytes()[..], Some(other_key()), Some(&OtherModel));
    assert_eq!(rerun.unwrap().outcome(), False);
}

#[test]
fn another_model_or_tokenizer_is_refused() {
    let mut run = Run::of_step(0);
    let bytes = run.bytes();
    let tokenizer = run.header.files.get_mut("tokenizer.json").unwrap();
    tokenizer.push(b' ');
    let edited = run.verify_bytes(&run.bytes()[..], None, None);
    assert!(matches!(edited, Err(RunError::Damaged(_))));
    run.header.model_id[0] ^= 1;
    let other = run.verify_bytes(&bytes[..], None, None);
    assert!(matches!(other, Err(RunError::Model(_))));
}

/// Returns the stored run without its proofs, whose file is quick to read.
fn without_proofs() -> Run {
    let mut run = Run::stored();
    for item in &mut run.items {
        if let Item::Step(step) = item {
            step.proofs.clear();
        }
    }
    run
}

#[track_caller]
fn assert_damaged(run: &Run, source: impl Read, problem: &str) {
    let error = run.verify_bytes(source, None, None).unwrap_err();
    assert!(
        matches!(&error, RunError::Damaged(it) if it.contains(problem)),
        "{error}"
    );
}

#[test]
fn steps_that_are_moved_or_repeated_are_refused() {
    let stored = without_proofs();
    for order in [&[1, 0, 2][..], &[0, 2, 1], &[0, 0], &[0, 1, 2, 0]] {
        let mut run = stored.clone();
        run.items = order.iter().map(|&it| stored.items[it].clone()).collect();
        assert_damaged(
            &run,
            &run.bytes()[..],
            "is repeated, or is not in the order",
        );
    }
}

#[test]
fn a_changed_byte_or_a_cut_is_refused() {
    let run = without_proofs();
    let bytes = run.bytes();
    let end = bytes.len();
    for offset in (0..end).step_by(end / 40).chain(end - 40..end) {
        let mut changed = bytes.clone();
        changed[offset] ^= 1;
        for file in [&changed[..], &bytes[..offset]] {
            assert!(run.verify_bytes(file, None, None).is_err(), "{offset}");
        }
    }
    let mut later = bytes;
    later[12] = b'2';
    let later = run.verify_bytes(&later[..], None, None);
    assert!(matches!(later, Err(RunError::Format)));
}

#[test]
fn an_endless_or_empty_file_is_refused() {
    let mut run = without_proofs();
    let bytes = run.bytes();
    assert_damaged(&run, bytes.chain(io::repeat(0)), "goes on after its end");
    // The last record has a head of 5 bytes and a hash.
    let unfinished = &bytes[..bytes.len() - 37];
    for (kind, problem) in [(0, "wrong hash"), (4, "wrong hash"), (9, "out of place")] {
        assert_damaged(&run, unfinished.chain(io::repeat(kind)), problem);
    }
    let huge = unfinished.chain(&[6][..]).chain(io::repeat(255));
    assert_damaged(&run, huge, "too large");
    run.items = vec![Item::Parent(vec![1]); 2];
    assert_damaged(&run, &run.bytes()[..], "repeats a parent");
    run.items = (0..5000_u32)
        .map(|it| Item::Parent(it.to_le_bytes().into()))
        .collect();
    assert_damaged(&run, &run.bytes()[..], "too many of its parents");
    let after_open_text = format!("event: \"\\\ndata: {}", "[{},".repeat(1 << 17));
    for response in [after_open_text, "\n".repeat(4 << 20)] {
        let response = response.into();
        run.items = vec![Item::Step(Step {
            response,
            ..Step::default()
        })];
        assert_damaged(&run, &run.bytes()[..], "too many values");
    }
    run.items.clear();
    assert_damaged(&run, &run.bytes()[..], "out of place");
}
