//! Forges padded statements: a prover makes the witness of one answer, and claims other lengths, tokens or choices. The
//! verifier must reject it, and so must the gates that the whole class shares.

use crate::aggregated_forger::NoCheat;
use crate::groups_forger::prove;
use crate::harness::Forger;
use crate::int16_forger::{Case, forger_claiming};
use obelysk_gates::compressed::Statement;
use obelysk_gates::trace::{Part, RecordedVerifier};
use obelysk_gates::{Recording, Tape};
use obelysk_model::infer::BatchGenerator;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::continued::{Prefix, Text};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::lists::{self, SequenceLists, TokenMask};
use obelysk_protocol::circuit::padded::{Class, Padded};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::transcript::{Blake2s, Seed};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{read_pieces, verify_reduced};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_test_models::reference::int16::run_reference;
use obelysk_test_support::sample;
use std::sync::LazyLock;

/// Has biases, so that its padding token is not 0, and several blocks of logits.
static CASE: LazyLock<Case> = LazyLock::new(|| {
    let mut model = toy::int16(&Int16Toy {
        seed: 5,
        layers: 1,
        head_dim: 4,
        width: 8,
        ffn: 8,
        vocab: 41,
        biases: true,
        fraction: Some(24),
        ..Int16Toy::default()
    });
    if let Descriptor::Int16(decoder) = &mut model.descriptor {
        decoder.row_log = 12;
        decoder.blowup_log = 1;
    }
    Case::new(model, &[(2, 1)])
});

fn all_but(forbidden: &[u32]) -> TokenMask {
    (0..41).filter(|id| !forbidden.contains(id)).collect()
}

/// Returns the model's answer to a prompt of this length, with masks for its first tokens.
fn answer(prompt: u32, completion: u32, masks: &[TokenMask]) -> PublicInput {
    let model = &CASE.toy.model;
    let mut ids = Vec::from_iter((0..prompt).map(|k| (k * k + 3 * k + 4) % 41));
    let mut masks = masks.to_vec();
    masks.resize(completion as usize, TokenMask::free());
    let mut generator = BatchGenerator::new(&model.descriptor).unwrap();
    let sequence = generator.join(&ids).unwrap();
    for mask in &masks {
        generator.set_mask(sequence, mask.clone()).unwrap();
        // A long prompt may take several steps.
        let mut steps = std::iter::repeat_with(|| generator.step(&model.weights).unwrap());
        ids.push(steps.find_map(|tokens| Some(tokens.first()?.id)).unwrap());
    }
    PublicInput {
        ids,
        sequences: vec![Sequence::greedy(prompt, completion)],
        output: lists::encode(&[SequenceLists::masked(masks)]),
    }
}

fn padded(input: &PublicInput) -> PublicInput {
    Padded::new(&CASE.toy.model.descriptor, input)
        .unwrap()
        .input()
}

/// A proof with the witness of one padded statement, and the header of another.
struct Proved {
    registered: Registered,
    bytes: Vec<u8>,
}

impl Proved {
    fn new(witness: &PublicInput, claimed: &PublicInput) -> Self {
        let trace = run_reference(&CASE.toy.model, witness).unwrap();
        let forger = Forger {
            output: claimed.output.clone(),
            ..forger_claiming(&CASE, &trace, claimed)
        };
        let pieces = prove(&forger, &[2, 1], &NoCheat);
        Self {
            bytes: pieces.proof().write(),
            registered: pieces.registered,
        }
    }

    /// Checks the equations, whatever the statement and the security level.
    fn verify(&self) -> Result<(), VerifyError> {
        read_pieces::<Blake2s>(&self.registered, &self.bytes).map(drop)
    }

    fn header(&self) -> Header {
        Header::read(&mut Reader::new(&self.bytes)).unwrap()
    }

    /// Records all groups in one step: with the proof, or as for the key of its class.
    fn record(&self, has_proof: bool) -> Recording {
        let reader = &mut Reader::new(&self.bytes);
        let header = Header::read(reader).unwrap();
        let model = &self.registered;
        let verifier = RecordedVerifier::new(model, &header.input(), header.mode).unwrap();
        let header = if has_proof {
            header
        } else {
            verifier.blank_header()
        };
        let part = Part::Groups(2, has_proof.then(|| reader.rest()));
        let step = verifier.record(Tape::default(), &header, &Seed([0; 32]), 0, &[part]);
        step.unwrap().recording
    }
}

#[track_caller]
fn assert_accepted(ordinary: &PublicInput, padded: &PublicInput) {
    let proved = Proved::new(padded, padded);
    proved.verify().unwrap();
    // A verifier that takes only plain answers sees neither the filler nor an answer with choices.
    let plain = verify_reduced::<Blake2s>(&proved.registered, &proved.bytes).ok();
    let expected = (ordinary.ids.clone(), ordinary.sequences.clone());
    assert_eq!(
        plain.map(|accepted| (accepted.ids, accepted.sequences)),
        ordinary.output.is_empty().then_some(expected)
    );
    let recording = proved.record(true);
    assert_eq!(recording.failed_gate(), None);
    assert_eq!(*recording.output(), Statement::of(&proved.header()).claim());
    assert!(recording.has_same_gates(&proved.record(false)));
}

#[track_caller]
fn assert_false(witness: &PublicInput, claimed: &PublicInput) {
    let proved = Proved::new(witness, claimed);
    let error = proved.verify().unwrap_err();
    assert!(
        matches!(error, VerifyError::Segment { index: 2, .. }),
        "{error}"
    );
    assert!(proved.record(true).failed_gate().is_some());
}

fn with_lengths(input: &PublicInput, prompt: u32, completion: u32) -> PublicInput {
    let mut input = input.clone();
    input.output[1] = i64::from(prompt) | i64::from(completion) << 32;
    input
}

#[test]
fn the_least_and_the_greatest_lengths_of_a_class_satisfy_its_gates() {
    let masks = [
        TokenMask::from_iter([2, 40]),
        TokenMask::free(),
        all_but(&[0, 17]),
    ];
    // The first has empty selections, two blocks of checked rows, and an answer that crosses a token block.
    let first = answer(60, 69, &masks);
    assert_accepted(&first, &padded(&first));
    let lengths = [
        (1, 1),
        (64, 1),
        (57, 8),
        (1, 64),
        (65, 1),
        (1, 128),
        (2, 128),
        (299, 1),
        (44, 256),
    ];
    for (prompt, completion) in sample(2, lengths) {
        let plain = answer(prompt, completion, &[]);
        assert_accepted(&plain, &padded(&plain));
    }
}

#[test]
fn any_filler_gives_the_same_statement() {
    let ordinary = answer(5, 3, &[]);
    let mut other = padded(&ordinary);
    other.ids[8..].fill(40);
    assert_accepted(&ordinary, &other);
}

#[test]
fn a_source_or_a_target_that_is_off_by_one_is_rejected() {
    let mut honest = padded(&answer(6, 3, &[]));
    // Neither the prompt's last token nor the first of the filler is the model's choice.
    assert_ne!(answer(5, 1, &[]).ids[5], honest.ids[5]);
    honest.ids[9] = (answer(6, 4, &[]).ids[9] + 1) % 41;
    for (prompt, completion) in [(5, 3), (5, 4), (7, 3), (6, 4)] {
        let claimed = with_lengths(&honest, prompt, completion);
        assert_false(&honest, &claimed);
        assert_false(&claimed, &claimed);
    }
}

#[test]
fn a_real_row_cannot_pass_as_padding() {
    let mut shorter = padded(&answer(5, 3, &[]));
    // A padding row has this token, so only its source tells it from a real one.
    shorter.ids[8] = obelysk_protocol::circuit::int16::padding_token(CASE.model_descriptor());
    assert_ne!(answer(5, 4, &[]).ids[8], shorter.ids[8]);
    assert_false(&shorter, &with_lengths(&shorter, 5, 4));
}

#[test]
fn a_token_must_be_the_best_of_exactly_its_choices() {
    let best = answer(5, 1, &[]).ids[5];
    let second = padded(&answer(5, 1, &[all_but(&[best])]));
    let claim = |mask: TokenMask| {
        let ordinary = PublicInput {
            output: lists::encode(&[SequenceLists::masked(vec![mask])]),
            ..Padded::read(&second).unwrap().unwrap().ordinary()
        };
        padded(&ordinary)
    };
    for mask in [
        TokenMask::free(),
        TokenMask::from_iter([best, second.ids[5]]),
    ] {
        assert_false(&second, &claim(mask));
    }
    // The choices of one position do not excuse another.
    let mut moved = answer(5, 2, &[all_but(&[best])]);
    let masks = vec![TokenMask::free(), TokenMask::from_iter([moved.ids[6]])];
    moved.output = lists::encode(&[SequenceLists::masked(masks)]);
    assert_false(&padded(&moved), &padded(&moved));
}

#[test]
fn only_the_models_classes_and_whole_proofs_may_be_padded() {
    let ordinary = answer(5, 3, &[]);
    for class in [Class::new(63, 8), Class::new(64, 9), Class::new(320, 8)] {
        let input = Padded::in_class(class, &ordinary).unwrap().input();
        let error = lists::check(CASE.model_descriptor(), &input).unwrap_err();
        assert!(
            error.to_string().contains("not one of the model's"),
            "{error}"
        );
    }
    let input = padded(&ordinary);
    let link = Text {
        input: &input,
        prefix: Some(&Prefix::new(vec![1], 6)),
    };
    let error = lists::check_text(CASE.model_descriptor(), link).unwrap_err();
    assert!(error.to_string().contains("continued"), "{error}");
}
