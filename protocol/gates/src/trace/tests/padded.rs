//! Compares the gates for a padded statement's lengths and choices with the verifier's own rules.

use super::stored;
use crate::compressed::Statement;
use crate::trace::Tracer;
use crate::trace::statement::StatementWires;
use crate::trace::variable::number;
use crate::{Recording, Tape};
use obelysk_protocol::circuit::int16::padding_token;
use obelysk_protocol::circuit::lists::{self, SequenceLists, TokenMask};
use obelysk_protocol::circuit::padded::{Class, Padded};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::field::mle::identity_mle;
use obelysk_protocol::field::{M31, P};
use obelysk_protocol::transcript::Machine;
use obelysk_protocol::verifier::proof::Header;
use obelysk_test_support::{SplitMix64, quick_or_long};
use std::sync::LazyLock;

static MODEL: LazyLock<super::Stored> = LazyLock::new(|| stored(super::LLAMA));

fn vocab() -> u32 {
    MODEL.registered.descriptor.vocab()
}

fn statement(input: &PublicInput) -> Statement {
    Statement::of(&Header {
        ids: input.ids.clone(),
        sequences: input.sequences.clone(),
        output: input.output.clone(),
        ..MODEL.header.clone()
    })
}

/// Returns a random text with choices at these positions of its answer. Its filler differs from the text.
fn sample(class: Class, lengths: [u32; 2], choices: &[(u32, u32)], seed: u64) -> PublicInput {
    let random = &mut SplitMix64::new(seed);
    let mut id = || 1 + random.below(u64::from(vocab() - 1)) as u32;
    let [prompt, completion] = lengths;
    let ids = Vec::from_iter((0..prompt + completion).map(|_| id()));
    let mut masks = vec![TokenMask::free(); completion as usize];
    for &(position, count) in choices {
        let served = ids[(prompt + position) as usize];
        masks[position as usize] = (0..count).map(|k| (served + 3 * k) % vocab()).collect();
    }
    let ordinary = PublicInput {
        ids,
        sequences: vec![Sequence::greedy(prompt, completion)],
        output: lists::encode(&[SequenceLists::masked(masks)]),
    };
    let mut input = Padded::in_class(class, &ordinary).unwrap().input();
    input.ids[ordinary.ids.len()..].fill_with(id);
    input
}

/// Records the claim of any values. If they are valid, also requires that the checked rows are the true ones.
fn record(tape: Tape, input: &PublicInput) -> Recording {
    let descriptor = &MODEL.registered.descriptor;
    let valid = Padded::read(input).ok().flatten();
    let recording = Tracer::record(tape, |tracer| {
        let wires = StatementWires::new(tracer, descriptor, input);
        let padded = wires.padded.as_ref().unwrap();
        if let Some(valid) = &valid {
            let served = &valid.claimed().ids[valid.sequence().prompt as usize..];
            let answer = padded.answer();
            for (row, target) in answer.targets.iter().enumerate() {
                let padding = padding_token(descriptor.int16().unwrap());
                let id = served.get(row).copied().unwrap_or(padding);
                tracer.require(identity_mle(&target.bits), number(id as usize));
                tracer.require(answer.is_real[row], number((row < served.len()).into()));
            }
        }
        let context = statement(&Class::new(1, 1).blank().input()).model_context();
        Ok(padded.claim(&context))
    });
    recording.unwrap()
}

#[track_caller]
fn assert_agrees(input: &PublicInput) -> bool {
    let in_vocabulary = |padded: Padded| {
        let model = MODEL.registered.descriptor.int16().unwrap();
        lists::check(model, &padded.ordinary()).is_ok()
    };
    let is_valid = Padded::read(input).is_ok_and(|padded| padded.is_some_and(in_vocabulary));
    let recording = record(Tape::default(), input);
    let values = &input.output[..8];
    assert_eq!(recording.failed_gate().is_none(), is_valid, "{values:x?}");
    if is_valid {
        assert_eq!(*recording.output(), statement(input).claim(), "{values:x?}");
        assert_eq!(recording.unchecked_hints(), 0);
    }
    is_valid
}

fn with_pair(mut input: PublicInput, index: usize, [low, high]: [u32; 2]) -> PublicInput {
    input.output[index] = i64::from(low) | i64::from(high) << 32;
    input
}

#[test]
fn the_gates_take_exactly_the_lengths_that_a_class_holds() {
    // A class this small has every case: the claim ends at each place of a block, and in each of several blocks.
    let class = Class::new(19, 5);
    let base = sample(class, [1, 1], &[], 1);
    let extremes = [32, 33, 1 << 30, P - 2, P - 1];
    let lengths = |max: u32| (0..=max).chain(extremes);
    let pairs = lengths(21).flat_map(|prompt| lengths(7).map(move |answer| [prompt, answer]));
    let valid = pairs.filter(|&pair| assert_agrees(&with_pair(base.clone(), 1, pair)));
    assert_eq!(valid.count(), 19 + 18 + 17 + 16 + 15);
}

#[test]
fn the_claim_has_the_choices_and_no_filler_up_to_the_greatest_sizes() {
    let every_position = Vec::from_iter((0..64).map(|position| (position, 2)));
    let cases: [(_, _, &[_]); 6] = [
        (Class::new(64, 8), [1, 1], &[(0, 1)]),
        (Class::new(64, 8), [57, 8], &[(0, 2), (7, 3)]),
        (Class::new(64, 64), [1, 64], &every_position),
        (Class::new(128, 128), [1, 128], &every_position),
        (Class::new(192, 64), [150, 9], &[(8, 4)]),
        (Class::new(1024, 1024), [1, 1024], &[(63, 1)]),
    ];
    for (class, lengths, choices) in cases {
        assert!(assert_agrees(&sample(class, lengths, choices, 2)));
    }
    // Each further choice moves the end of the claim by two words.
    for count in 1..=9 {
        let choices = Vec::from_iter((0..count).map(|position| (position, 1)));
        assert!(assert_agrees(&sample(
            Class::new(64, 64),
            [3, 9],
            &choices,
            3
        )));
    }
}

#[test]
fn choices_that_break_any_rule_fail_a_gate() {
    let honest = sample(Class::new(128, 128), [5, 70], &[(0, 1), (2, 2)], 4);
    assert!(assert_agrees(&honest));
    let served = |position: u32| [position, honest.ids[5 + position as usize]];
    let shortened = with_pair(honest.clone(), 1, [5, 2]);
    let last = [2, (honest.output[5] >> 32) as u32];
    let forgeries = [
        ("another format", 2, [4, 3]),
        (
            "a choice that is in the mask but not in the claim",
            2,
            [5, 2],
        ),
        ("an unused slot that counts", 2, [5, 4]),
        ("too many", 2, [5, 129]),
        ("a target outside its choices", 3, [0, served(0)[1] ^ 1]),
        ("a repeated choice", 4, last),
        ("out of order", 3, served(3)),
        ("outside the vocabulary", 5, [2, vocab()]),
        ("a position that is too late", 5, served(64)),
        ("a value in an unused slot", 6, [0, 1]),
        ("a position in an unused slot", 130, [1, 0]),
    ];
    let forgeries = forgeries.map(|(name, at, pair)| (name, with_pair(honest.clone(), at, pair)));
    for (name, forged) in forgeries.into_iter().chain([("a padding row", shortened)]) {
        assert!(!assert_agrees(&forged), "{name}");
    }
    // A token that is served twice over must not make up for a position whose token is not allowed.
    let pairs = [[5, 3], served(0), served(0), [1, served(1)[1] ^ 1]];
    let forged = (2..)
        .zip(pairs)
        .fold(honest, |it, (at, pair)| with_pair(it, at, pair));
    assert!(!assert_agrees(&forged));
}

/// Returns a statement that uses all slots, with two choices at each position.
fn with_all_slots_used() -> PublicInput {
    let choices = Vec::from_iter((0..64).map(|position| (position, 2)));
    sample(Class::new(128, 64), [1, 64], &choices, 7)
}

#[test]
fn more_choices_than_slots_fail_a_gate_although_all_slots_are_valid() {
    let honest = with_all_slots_used();
    assert!(assert_agrees(&honest));
    assert!(!assert_agrees(&with_pair(honest, 2, [5, 129])));
}

#[test]
fn a_prover_cannot_count_a_choice_as_served_that_is_unused_or_differs() {
    let with_unused_slots = sample(Class::new(128, 64), [1, 64], &[(63, 2)], 7);
    for mut input in [with_unused_slots, with_all_slots_used()] {
        assert!(assert_agrees(&input));
        // The last token leaves its two choices, which are 3 apart.
        input.ids[64] ^= 1;
        let up_to_choices = Tracer::record(Tape::default(), |tracer| {
            let wires = StatementWires::new(tracer, &MODEL.registered.descriptor, &input);
            wires.padded.unwrap().answer();
            Ok(tracer.constant_digest(&[0; 32]))
        });
        // The last of these hints is whether the last slot was served. With 1 instead of 0, the counts agree again.
        let is_served = up_to_choices.unwrap().hint_count() - 1;
        let tape = Tape::with_false_hints([(is_served, M31::from(1))]);
        assert!(record(tape, &input).failed_gate().is_some());
    }
}

#[test]
fn a_prover_cannot_choose_the_state_before_the_claims_last_block() {
    let input = sample(Class::new(20, 8), [9, 5], &[], 8);
    let honest = record(Tape::default(), &input);
    // The last hints are the eight words of that state.
    for hint in honest.hint_count() - 8..honest.hint_count() {
        let forged = record(Tape::with_false_hints([(hint, M31::from(1))]), &input);
        assert_ne!(forged.output(), honest.output(), "hint {hint}");
        assert!(forged.failed_gate().is_some(), "hint {hint}");
    }
}

#[test]
fn random_statements_satisfy_the_gates_exactly_if_the_verifier_reads_them() {
    let random = &mut SplitMix64::new(98);
    let mut valid = 0;
    let rounds = quick_or_long(150, 5000);
    for seed in 0..rounds {
        let mut input = sample(Class::new(20, 8), [9, 5], &[(1, 2), (3, 2)], seed);
        // Few distinct ids make it likely that a changed choice is served anyway.
        input.ids[9 + random.below(5) as usize] = random.below(2) as u32;
        let shift = 32 * random.below(2) + random.below(4);
        input.output[1 + random.below(7) as usize] ^= (random.below(2) as i64) << shift;
        valid += u64::from(assert_agrees(&input));
    }
    assert!(10 * valid > rounds && 10 * valid < 9 * rounds, "{valid}");
}

#[test]
fn a_false_hint_fails_a_gate() {
    let input = sample(Class::new(20, 8), [9, 5], &[(1, 2), (3, 2)], 5);
    let honest = record(Tape::default(), &input);
    // The first hints are the ids and the output. With others, the prover has only made another statement.
    let statement_hints = Tracer::record(Tape::default(), |tracer| {
        StatementWires::new(tracer, &MODEL.registered.descriptor, &input);
        Ok(tracer.constant_digest(&[0; 32]))
    });
    let hints = statement_hints.unwrap().hint_count()..honest.hint_count();
    // The step is prime to the hints of one choice, so that each kind has its turn.
    for hint in hints.step_by(quick_or_long(41, 1)) {
        for error in [1, P - 1] {
            let tape = Tape::with_false_hints([(hint, M31::from(error))]);
            assert!(record(tape, &input).failed_gate().is_some(), "hint {hint}");
        }
    }
}
