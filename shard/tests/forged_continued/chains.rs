//! Forges chains from links that are valid by themselves, moves an answer's start, and damages the
//! bytes of a chain and of a checkpoint.

use super::fixture::{LAYERS, MODEL, VOCAB, assert_refused, assert_valid_alone, error, verdict};
use super::forger::{ForgedLink, Witness};
use crate::continued::{self, random_ids};
use obelysk_model::infer::int16::score::{GivenCompletion, measure};
use obelysk_protocol::circuit::continued::{Answer, Prefix, prompt_link};
use obelysk_protocol::circuit::decoding::{Decoding, DecodingOption};
use obelysk_protocol::circuit::lists::{SequenceLists, TokenMask, Truncation};
use obelysk_protocol::circuit::{PublicInput, Sampling};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::continued::LinkHeader;
use obelysk_protocol::verifier::{Checkpoint, Rejection, VerifyError};
use obelysk_test_support::{SplitMix64, sample};
use std::ops::Range;
use std::sync::LazyLock;

const SAMPLING: Sampling = Sampling {
    temperature: 1000,
    seed: 11,
};
/// The index of the answer's first token.
const START: usize = 5;
/// The first link ends within the prompt, the second starts the answer, and the third resumes it.
const ROWS: [Range<usize>; 3] = [0..2, 2..6, 6..8];

const NOT_ADJACENT: &str = "does not start where the link before it ends";
const NOT_COVERED: &str = "do not cover the answer";

static ANSWER: LazyLock<Answer> =
    LazyLock::new(|| generate(&random_ids(START, 3), Some(SAMPLING).into(), 4));
static LINKS: LazyLock<Vec<ForgedLink>> = LazyLock::new(|| {
    let mut links: Vec<ForgedLink> = Vec::new();
    for rows in ROWS {
        let parent = links.last().map(|link| &link.state);
        let inherited = parent.map_or(&[][..], |parent| &parent.layers);
        links.push(Witness::new(ANSWER.link(rows), inherited).prove(parent));
    }
    links
});

fn generate(prompt: &[u32], decoding: Decoding, tokens: usize) -> Answer {
    continued::generate(&MODEL, prompt, decoding, &vec![TokenMask::free(); tokens])
}

/// Returns an answer with the token lists that it has under this decoding.
fn measured(prompt: &[u32], completion: &[u32], decoding: Decoding) -> Answer {
    masked(prompt, completion, decoding, Vec::new())
}

fn masked(prompt: &[u32], completion: &[u32], decoding: Decoding, masks: Vec<TokenMask>) -> Answer {
    let sampling = decoding.sampling();
    let given = GivenCompletion::new(prompt.to_vec(), completion.to_vec());
    let given = given.decoded(decoding).masked(masks);
    let measured = measure(&MODEL.model.descriptor, &MODEL.model.weights, &given).unwrap();
    Answer::new(prompt, completion, sampling, measured.lists).unwrap()
}

fn chain(order: &[usize]) -> Vec<u8> {
    let links = order.iter().map(|&index| &LINKS[index].bytes[..]);
    links.collect::<Vec<_>>().concat()
}

fn checkpoint(link: usize) -> &'static Checkpoint {
    &LINKS[link].state.checkpoint
}

/// Returns the witness of a third link, with the tokens that follow from its statement.
fn generating(statement: (PublicInput, Prefix)) -> Witness {
    Witness::generating(statement, &LINKS[1].state.layers)
}

/// Returns the first two links and then this one, which is valid by itself.
#[track_caller]
fn ending_with(witness: &Witness) -> Vec<u8> {
    let link = witness.prove(Some(&LINKS[1].state));
    assert_valid_alone(&link.bytes, checkpoint(1));
    [chain(&[0, 1]), link.bytes].concat()
}

#[test]
fn links_cannot_be_reordered_dropped_or_repeated() {
    // Even a caller that has every checkpoint accepts only links that follow each other, among which
    // the answer starts. They prove as much of it as they have.
    let checkpoints = [0, 1, 2].map(checkpoint);
    let valid: [&[usize]; 4] = [&[0, 1, 2], &[0, 1], &[1, 2], &[1]];
    for order in valid {
        let verdict = verdict(&chain(order), &checkpoints).unwrap();
        let end = ROWS[order[order.len() - 1]].end;
        assert_eq!(verdict.accepted().ids, ANSWER.ids()[..=end]);
        assert_eq!(verdict.accepted().sequences[0].prompt as usize, START);
    }
    let invalid: [(&[usize], &str); 8] = [
        (&[0], "ends before its answer starts"),
        (&[2], NOT_COVERED),
        (&[2, 1, 0], NOT_COVERED),
        (&[0, 2], NOT_ADJACENT),
        (&[1, 0, 2], NOT_ADJACENT),
        (&[0, 0, 1, 2], NOT_ADJACENT),
        (&[1, 1, 2], NOT_ADJACENT),
        (&[1, 2, 2], NOT_ADJACENT),
    ];
    for (order, reason) in invalid {
        assert_refused(&chain(order), &checkpoints, reason);
    }
    let rejection = verdict(&chain(&[1, 2]), &[]).unwrap_err();
    assert_eq!(rejection, Rejection::NeedsCheckpoint(*checkpoint(0).id()));
}

#[test]
fn no_token_of_an_answer_can_be_inherited() {
    // The parent's prompt has two tokens, of which this link passes the second off as the model's.
    let (mut input, prefix) = prompt_link(ANSWER.ids(), 2..3);
    input.sequences[0].sampling = Some(SAMPLING);
    let statement = (input, Prefix::new(prefix.ids().to_vec(), 1));
    let parent = &LINKS[0].state;
    let link = Witness::generating(statement, &parent.layers).prove(Some(parent));
    assert_valid_alone(&link.bytes, checkpoint(0));
    assert_refused(&link.bytes, &[checkpoint(0)], NOT_COVERED);
    assert_refused(&[chain(&[0]), link.bytes].concat(), &[], NOT_COVERED);
}

#[test]
fn no_token_between_two_links_can_go_unchecked() {
    // The forger replaces the first token of the third link, and calls it part of a prompt.
    let (mut input, prefix) = ANSWER.link(ROWS[2].clone());
    input.ids[1] = (input.ids[1] + 1) % VOCAB;
    (input.sequences[0].prompt, input.sequences[0].completion) = (2, 1);
    let skipping = generating((input.clone(), prefix.clone())).prove(Some(&LINKS[1].state));
    let proof = [chain(&[0, 1]), skipping.bytes].concat();
    assert_refused(&proof, &[], "start does not fit the checked rows");

    // The link is valid if it starts an answer of its own, or has none.
    let restarted = Prefix::new(prefix.ids().to_vec(), ROWS[2].end as u32);
    let ids = [prefix.ids(), &input.ids].concat();
    let witnesses = [
        generating((input, restarted)),
        Witness::new(prompt_link(&ids, ROWS[2].clone()), &LINKS[1].state.layers),
    ];
    for witness in sample(1, witnesses) {
        assert_refused(&ending_with(&witness), &[], NOT_COVERED);
    }
}

#[test]
fn a_link_must_read_the_token_that_the_link_before_it_has_checked() {
    // A checkpoint lacks that token, so comparing the parent's ids would not notice.
    let (mut input, prefix) = ANSWER.link(ROWS[2].clone());
    input.ids[0] = (input.ids[0] + 1) % VOCAB;
    let proof = ending_with(&generating((input, prefix)));
    assert_refused(&proof, &[], NOT_ADJACENT);
}

#[test]
fn no_token_can_be_checked_twice() {
    let overlapping = generating(ANSWER.link(ROWS[2].start - 1..ROWS[2].end));
    assert_refused(&ending_with(&overlapping), &[], NOT_ADJACENT);
}

#[test]
fn a_link_cannot_resume_an_answer_with_another_start() {
    for start in sample(1, [1, START - 1, START + 1]) {
        let (input, prefix) = ANSWER.link(ROWS[2].clone());
        let moved = generating((input, Prefix::new(prefix.ids().to_vec(), start as u32)));
        assert_refused(&ending_with(&moved), &[], NOT_COVERED);
    }
}

/// Forges an answer whose third token is the one that follows if the first two count as prompt.
fn assert_answer_cannot_restart(decoding: &Decoding) {
    let cut = START + 1;
    let answers = |seed: u64| {
        let answer = generate(&random_ids(START, seed), decoding.clone(), 3);
        let restarted = generate(&answer.ids()[..=cut], decoding.clone(), 1);
        (answer.ids() != restarted.ids()).then_some((answer, restarted))
    };
    let (answer, restarted) = (0..100).find_map(answers).expect("the start matters");
    let first = Witness::new(answer.link(0..cut), &[]).prove(None);
    let parent = &first.state;
    let second = |statement| Witness::new(statement, &parent.layers).prove(Some(parent));
    let forged = second(restarted.link(cut..cut + 1)).bytes;
    assert_valid_alone(&forged, &parent.checkpoint);
    assert_refused(&[&first.bytes[..], &forged].concat(), &[], NOT_COVERED);

    // If the link states the true start, its head finds a better token than the served one.
    let (input, _) = restarted.link(cut..cut + 1);
    let (_, prefix) = answer.link(cut..cut + 1);
    let proof = [&first.bytes[..], &second((input, prefix)).bytes].concat();
    let expected = VerifyError::Segment {
        index: LAYERS + 1,
        source: Box::new(VerifyError::Lookups),
    };
    assert_eq!(error(&proof, &[]), expected);
}

#[test]
fn moving_the_start_of_an_answer_gives_no_other_noise() {
    assert_answer_cannot_restart(&Some(SAMPLING).into());
}

#[test]
fn moving_the_start_of_an_answer_does_not_reset_its_penalties() {
    let decoding = Decoding::default().with_option(DecodingOption::PresencePenalty, -2.0);
    assert_answer_cannot_restart(&decoding.unwrap());
}

#[test]
fn all_links_of_an_answer_have_one_decoding() {
    let (prompt, completion) = ANSWER.ids().split_at(START);
    let with_sampling = |sampling| {
        let answer = Answer::new(prompt, completion, sampling, SequenceLists::default());
        generating(answer.unwrap().link(ROWS[2].clone()))
    };
    let other_seed = Sampling {
        seed: SAMPLING.seed + 1,
        ..SAMPLING
    };
    let other_temperature = Sampling {
        temperature: SAMPLING.temperature + 1,
        ..SAMPLING
    };
    let samplings = sample(1, [Some(other_seed), Some(other_temperature), None]);

    // These are too weak to change a token, so the link differs only in what it claims.
    let plain = || Decoding::new(Some(SAMPLING));
    let penalty = plain().with_option(DecodingOption::FrequencyPenalty, 0.000_001);
    let decodings = [
        plain().with_truncation(Truncation::new(Some(VOCAB), None).unwrap()),
        penalty.unwrap(),
        plain().with_logit_bias([(0, 0.000_001)]).unwrap(),
        plain().with_top_logprobs(Some(1)),
    ];
    let with_lists = |decoding| {
        let statement = measured(prompt, completion, decoding).link(ROWS[2].clone());
        Witness::new(statement, &LINKS[1].state.layers)
    };
    let with_lists = sample(1, decodings).into_iter().map(with_lists);
    for witness in samplings.into_iter().map(with_sampling).chain(with_lists) {
        assert_refused(&ending_with(&witness), &[], "different decodings");
    }
}

/// Returns the answer with a mask that dictates its first token, and with this decoding.
fn with_mask(decoding: Decoding) -> Answer {
    let (prompt, completion) = ANSWER.ids().split_at(START);
    let mut masks = vec![TokenMask::free(); completion.len()];
    masks[0] = TokenMask::from_iter([completion[0]]);
    masked(prompt, completion, decoding, masks)
}

/// Proves the second or the third link of an answer whose rows have the ids of `ANSWER`.
fn link_of(answer: &Answer, link: usize) -> Vec<u8> {
    let parent = &LINKS[link - 1].state;
    let witness = Witness::new(answer.link(ROWS[link].clone()), &parent.layers);
    witness.prove(Some(parent)).bytes
}

#[test]
fn an_answer_with_top_k_has_bounded_rows_exactly_if_it_has_masks() {
    // This top-k keeps every token, so the answer stays the same.
    let top_k = Truncation::new(Some(VOCAB), None).unwrap();
    let decoding = Decoding::new(Some(SAMPLING)).with_truncation(top_k);
    let (prompt, completion) = ANSWER.ids().split_at(START);
    let forms = [
        measured(prompt, completion, decoding.clone()),
        with_mask(decoding),
    ];
    let [second, third] = [1, 2].map(|link| forms.each_ref().map(|it| link_of(it, link)));
    for (first_form, second) in second.iter().enumerate() {
        for (last_form, third) in third.iter().enumerate() {
            let proof = [&second[..], third].concat();
            if first_form == last_form {
                verdict(&proof, &[checkpoint(0)]).unwrap();
            } else {
                assert_refused(&proof, &[checkpoint(0)], "one form");
            }
        }
    }
}

#[test]
fn a_mask_in_an_earlier_link_changes_the_digest_and_rules_out_gaps() {
    let masked = link_of(&with_mask(Some(SAMPLING).into()), 1);
    let digest = |second: &[u8]| {
        let verdict = verdict(&[second, &LINKS[2].bytes].concat(), &[checkpoint(0)]);
        verdict.unwrap().accepted().digest
    };
    assert_ne!(digest(&masked), digest(&LINKS[1].bytes));

    // The last token is not the model's, and its link states by how much.
    let mut ids = ANSWER.ids().to_vec();
    ids[ANSWER.rows()] = (ids[ANSWER.rows()] + 1) % VOCAB;
    let (prompt, completion) = ids.split_at(START);
    let with_gap = link_of(&measured(prompt, completion, Some(SAMPLING).into()), 2);
    let unmasked = verdict(&[&LINKS[1].bytes[..], &with_gap].concat(), &[checkpoint(0)]);
    assert!(!unmasked.unwrap().scores()[0].is_exact());
    assert_refused(&[masked, with_gap].concat(), &[checkpoint(0)], "one form");
}

#[test]
fn a_damaged_chain_is_rejected() {
    let proof = chain(&[1, 2]);
    let is_rejected = |bytes: &[u8]| verdict(bytes, &[checkpoint(0)]).is_err();
    assert!(!is_rejected(&proof));
    let header = |start: usize| {
        let reader = &mut Reader::new(&proof[start..]);
        LinkHeader::read(reader).unwrap();
        start..proof.len() - reader.remaining()
    };
    let second = LINKS[1].bytes.len();
    // Damage to the first header is found at once, so more of its bytes are tried.
    let offsets = [
        sample(100, header(0)),
        sample(10, header(second)),
        sample(10, (0..proof.len()).step_by(proof.len() / 500)),
    ];
    let mut random = SplitMix64::new(1);
    for offset in offsets.concat() {
        let mut damaged = proof.clone();
        damaged[offset] ^= 1 << random.below(8);
        assert!(is_rejected(&damaged), "a bit of byte {offset}");
        if offset < header(0).end {
            // This is the largest value of any count, length or start.
            damaged[offset..][..4].fill(u8::MAX);
            assert!(is_rejected(&damaged), "four bytes from {offset}");
        }
    }
    for length in [0, 7, 8, second - 1, second + 1, second + 8, proof.len() - 1] {
        assert!(is_rejected(&proof[..length]), "{length} bytes");
    }
    assert!(is_rejected(&[&proof[..], &[0]].concat()));
}

#[test]
fn a_damaged_checkpoint_is_no_parent() {
    let accepted = verdict(&chain(&[0, 1]), &[]).unwrap();
    let stored = accepted.checkpoint().unwrap();
    let prompt = [stored.ids(), &[1]].concat();
    let answer = Answer::new(&prompt, &[0], None, SequenceLists::default()).unwrap();
    let step = generating(answer.link(stored.ids().len()..prompt.len()));
    let step = step.prove(Some(&LINKS[1].state)).bytes;
    let bits =
        |parent: &Checkpoint| verdict(&step, &[parent]).map(|it| it.accepted().security_bits);
    let bytes = stored.write();
    bits(&Checkpoint::read(&bytes).unwrap()).unwrap();

    // The id covers everything but the security level, which precedes it.
    let level = bytes.len() - 36..bytes.len() - 32;
    let mut random = SplitMix64::new(2);
    for offset in (0..bytes.len()).filter(|offset| !level.contains(offset)) {
        let mut damaged = bytes.clone();
        damaged[offset] ^= 1 << random.below(8);
        assert!(Checkpoint::read(&damaged).is_err(), "byte {offset}");
    }
    // A level can weaken a step, but cannot lift it above its own.
    let with_level = |thousandths: u32| {
        let mut bytes = bytes.clone();
        bytes[level.clone()].copy_from_slice(&thousandths.to_le_bytes());
        Checkpoint::read(&bytes)
    };
    assert_eq!(bits(&with_level(96_000).unwrap()), Ok(96.0));
    assert!(bits(&with_level(u32::MAX).unwrap()).unwrap() < 128.0);
    // No verdict has a level below the floor.
    assert!(with_level(95_999).is_err());
}
