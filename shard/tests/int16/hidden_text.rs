//! Tests hidden texts: proofs that omit the text verify and can be opened later, and a prover that
//! cheats about the text in one segment is rejected in that segment.
//!
//! The embedding and the head each commit to the list of hidden tokens in a `text` column. The two
//! copies are compared like the hidden state at a boundary, masked by a shared one-time pad.
//!
//! A row selects its token with the one-hot columns `token.0.hot.*`. In the head, a token's gap is
//! the best logit minus its own, and `token.0.below` flags the tokens before the chosen one.

use super::padded_prover::{EMBED, HEAD, Registrar, Witness, edit_descriptor, model};
use super::toys::input;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::input::HIDDEN_ID;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::field::{M31, P, signed};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{LazyStatement, verify_reduced};
use obelysk_protocol::verifier::mode::MODE_FORKED;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::text::{HiddenParts, TextOpening, open};
use obelysk_shard::hiding::{ProofKeys, SharedKeys};
use obelysk_shard::job::JobError;
use std::sync::LazyLock;

const BOTH: HiddenParts = HiddenParts {
    prompt: true,
    completion: true,
};
const PROMPT: HiddenParts = HiddenParts {
    completion: false,
    ..BOTH
};
const COMPLETION: HiddenParts = HiddenParts {
    prompt: false,
    ..BOTH
};

static TOY: LazyLock<Registrar> = LazyLock::new(|| Registrar::new::<Blake2s>(model(0), key(1)));
/// A model whose logits are all 0, so it always generates token 0.
static ZERO_LOGITS: LazyLock<Registrar> = LazyLock::new(|| {
    let mut flat = model(0);
    let head = &mut flat.weights.segments[HEAD].matrices[0];
    [&mut head.data, &mut head.high]
        .into_iter()
        .for_each(|digits| digits.fill(0));
    Registrar::new::<Blake2s>(flat, key(1))
});

fn key(byte: u8) -> Key {
    Key::new([byte; 32])
}

/// Returns the public input with the given parts hidden, and the opening that reveals them.
fn hide_text(input: &PublicInput, hidden_parts: HiddenParts) -> (PublicInput, TextOpening) {
    let mut public_input = input.clone();
    let opening = TextOpening::take(&mut public_input, hidden_parts, key(2));
    (public_input, opening)
}

fn prove_honestly(
    registrar: &Registrar,
    (public_input, opening): &(PublicInput, TextOpening),
) -> Result<Proof, JobError> {
    let keys = ProofKeys::from_permit(
        &registrar.secret,
        SharedKeys {
            key: key(3),
            text: Some(opening.clone()),
        },
    );
    Ok(registrar
        .prover()
        .prove_with_keys::<Blake2s>(public_input, &keys, &|_, _, _| ())?
        .0)
}

fn verdict(registrar: &Registrar, proof: &Proof) -> Result<Vec<u32>, VerifyError> {
    verify_reduced::<Blake2s>(&registrar.registered, &proof.write()).map(|accepted| accepted.ids)
}

/// Builds the witness for a prompt and one completion token, both hidden.
fn witness(registrar: &Registrar, ids: &[u32]) -> (Witness, TextOpening) {
    let input = PublicInput {
        ids: ids.to_vec(),
        sequences: vec![Sequence::greedy(ids.len() as u32 - 1, 1)],
        output: Vec::new(),
    };
    let (public_input, opening) = hide_text(&input, BOTH);
    (
        Witness::new(&registrar.model, &public_input, &input),
        opening,
    )
}

fn prove_witness(registrar: &Registrar, padded_witness: &Witness, opening: &TextOpening) -> Proof {
    registrar.prove::<Blake2s>(padded_witness, &key(3), opening, &|_, _| ())
}

/// Asserts that the witness has exactly the `expected` violations, all in `segment`, and that its
/// proof is rejected in that segment.
#[track_caller]
fn assert_rejected(
    registrar: &Registrar,
    padded_witness: &Witness,
    opening: &TextOpening,
    segment: usize,
    expected: &[&str],
) {
    for l in 0..3 {
        assert_eq!(
            padded_witness.violations(l),
            if l == segment { expected } else { &[] },
            "segment {l}"
        );
    }
    let verdict = verdict(
        registrar,
        &prove_witness(registrar, padded_witness, opening),
    );
    assert!(
        matches!(verdict, Err(VerifyError::Segment { index, .. }) if index == segment),
        "{verdict:?}"
    );
}

#[test]
#[ignore = "slow"]
fn hidden_tokens_are_absent_from_the_proof_and_can_be_opened() {
    let sampled = Int16Toy {
        layers: 1,
        hidden_weights: true,
        positions_learned: true,
        vocab: 300,
        fraction: Some(24),
        ..Int16Toy::default()
    };
    let [sampled, long] = [toy::int16(&sampled), model(0)]
        .map(|m| Registrar::new::<Blake2s>(edit_descriptor(m, |d| d.row_log = 15), key(1)));
    type Cuts = &'static [(u32, u32)];
    let cases: [(&Registrar, Cuts, HiddenParts); 7] = [
        (&TOY, &[(1, 1)], PROMPT),
        (&TOY, &[(1, 1)], COMPLETION),
        (&TOY, &[(3, 2), (2, 1)], BOTH),
        (&sampled, &[(3, 2), (2, 3)], COMPLETION),
        // Row blocks with hidden tokens, and one block without.
        (&long, &[(66, 3)], COMPLETION),
        (&long, &[(3, 66)], PROMPT),
        (&long, &[(3, 66)], BOTH),
    ];
    for (registrar, lengths, hidden_parts) in cases {
        let input = input(&registrar.model, lengths, 5);
        let statement_and_opening = hide_text(&input, hidden_parts);
        let proof = prove_honestly(registrar, &statement_and_opening).unwrap();
        let ids = verdict(registrar, &proof).unwrap();
        let hidden_count: u32 = lengths
            .iter()
            .map(|&(p, c)| {
                p * u32::from(hidden_parts.prompt) + c * u32::from(hidden_parts.completion)
            })
            .sum();
        assert_eq!(
            ids.iter().filter(|&&id| id == HIDDEN_ID).count(),
            hidden_count as usize
        );
        assert_eq!(
            open(
                &registrar.registered,
                &proof.header,
                &statement_and_opening.1
            ),
            Ok(input.ids),
            "{lengths:?}, {hidden_parts:?}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn only_the_proved_text_can_be_opened() {
    let (padded_witness, opening) = witness(&ZERO_LOGITS, &[3, 14, 0]);
    let can_open = |proof: &Proof, opening: &TextOpening| {
        open(&ZERO_LOGITS.registered, &proof.header, opening).is_ok()
    };
    let with_ids = |ids: &[u32]| TextOpening {
        ids: ids.to_vec(),
        ..opening.clone()
    };
    let other_openings = [
        with_ids(&[4, 14, 0]),
        with_ids(&[3, 14, 1]),
        with_ids(&[3 + P, 14, 0]),
        with_ids(&[3, 14]),
        with_ids(&[3, 14, 0, 0]),
    ];
    let mut proof = prove_witness(&ZERO_LOGITS, &padded_witness, &opening);
    assert!(
        can_open(&proof, &opening)
            && !can_open(
                &proof,
                &TextOpening {
                    salt: key(9),
                    ..opening.clone()
                }
            )
    );
    for other in &other_openings {
        assert!(!can_open(&proof, other));
        // The prover commits to the other text from the start, but uses the first text's witness.
        // The proof is valid for some text, but neither opening matches it.
        let mismatched = prove_witness(&ZERO_LOGITS, &padded_witness, other);
        assert!(
            verdict(&ZERO_LOGITS, &mismatched).is_ok()
                && !can_open(&mismatched, other)
                && !can_open(&mismatched, &opening),
            "{:?}",
            other.ids
        );
    }
    proof.header.roots[3] = other_openings[0].root();
    assert!(verdict(&ZERO_LOGITS, &proof).is_err());
    proof.header.roots.pop();
    assert!(matches!(
        verdict(&ZERO_LOGITS, &proof),
        Err(VerifyError::Count { step: "roots", .. })
    ));
}

#[test]
#[ignore = "slow"]
fn embedding_a_token_other_than_the_committed_one_is_rejected() {
    // The model read token 2, but the list contains token 3.
    let mut padded_witness = witness(&ZERO_LOGITS, &[2, 0]).0;
    let opening = witness(&ZERO_LOGITS, &[3, 0]).1;
    [(EMBED, "text"), (HEAD, "text"), (EMBED, "token.0.text")]
        .into_iter()
        .for_each(|(l, name)| padded_witness.set(l, name, 0, 3));
    assert_rejected(
        &ZERO_LOGITS,
        &padded_witness,
        &opening,
        EMBED,
        &["token.0.value"],
    );
    padded_witness.set(EMBED, "token.0.id", 0, 3);
    assert_rejected(
        &ZERO_LOGITS,
        &padded_witness,
        &opening,
        EMBED,
        &["token.0.hot.0"],
    );
    // The model read an embedding row that belongs to no token; then no row at all, which gives the
    // same zeros.
    let (mut padded_witness, opening) = witness(&ZERO_LOGITS, &[22, 0]);
    assert_rejected(
        &ZERO_LOGITS,
        &padded_witness,
        &opening,
        EMBED,
        &["token.0.exists"],
    );
    padded_witness.set(EMBED, "token.0.hot.5", 2, 0);
    padded_witness.set(EMBED, "token.0.sum", 0, 0);
    assert_rejected(
        &ZERO_LOGITS,
        &padded_witness,
        &opening,
        EMBED,
        &["token.0.count"],
    );
}

#[test]
#[ignore = "slow"]
fn a_hidden_token_has_the_largest_logit() {
    let ids = (0..)
        .map(|seed| input(&TOY.model, &[(2, 1)], seed).ids)
        .find(|ids| ids[2] > 0)
        .unwrap();
    let honest_witness = witness(&TOY, &ids).0;
    let (mut padded_witness, opening) = witness(&TOY, &[ids[0], ids[1], 0]);
    assert_rejected(&TOY, &padded_witness, &opening, HEAD, &["lookup"]);
    // With the true maximum as the best logit, every gap is in range, but the claimed token's own
    // gap is not 0.
    ["best.0.0", "best.0.1"].into_iter().for_each(|name| {
        padded_witness.set(HEAD, name, 0, honest_witness.get(HEAD, name)[0].into())
    });
    padded_witness.recompute_gaps();
    assert_rejected(&TOY, &padded_witness, &opening, HEAD, &["gap.0.own"]);
    let mut in_no_block = padded_witness.clone();
    in_no_block.set(HEAD, "token.0.block.0", 0, 0);
    assert_rejected(&TOY, &in_no_block, &opening, HEAD, &["token.0.blocks"]);
    ["token.0.hot.0", "token.0.sum"]
        .into_iter()
        .for_each(|name| padded_witness.set(HEAD, name, 0, 0));
    assert_rejected(&TOY, &padded_witness, &opening, HEAD, &["token.0.count"]);
    // The head proves the right token, but the list contains a different token.
    let mut padded_witness = honest_witness;
    [
        (EMBED, "text", 2),
        (HEAD, "text", 2),
        (HEAD, "token.0.text", 0),
    ]
    .into_iter()
    .for_each(|(l, name, cell)| padded_witness.set(l, name, cell, 0));
    assert_rejected(&TOY, &padded_witness, &opening, HEAD, &["token.0.value"]);
}

#[test]
fn a_hidden_token_is_the_first_among_equal_logits() {
    for token in [1, 4] {
        let (padded_witness, opening) = witness(&ZERO_LOGITS, &[3, token]);
        assert_rejected(&ZERO_LOGITS, &padded_witness, &opening, HEAD, &["lookup"]);
    }
    // The prover claims that token 0 does not come before token 1: all gaps are valid, but the
    // range check on the distance fails.
    let (mut padded_witness, opening) = witness(&ZERO_LOGITS, &[3, 1]);
    padded_witness.set(HEAD, "token.0.below", 0, 0);
    padded_witness.recompute_gaps();
    assert_eq!(
        [
            padded_witness.get(HEAD, "gap.0.0"),
            padded_witness.get(HEAD, "gap.0.1")
        ],
        [[0; 4]; 2]
    );
    assert_rejected(&ZERO_LOGITS, &padded_witness, &opening, HEAD, &["lookup"]);
    // A token outside the vocabulary violates its own equation, whatever its logit is.
    assert!(
        witness(&ZERO_LOGITS, &[3, 22])
            .0
            .violations(HEAD)
            .contains(&"token.0.exists")
    );
}

#[test]
fn every_cell_of_a_hidden_token_is_constrained() {
    let input = input(&TOY.model, &[(2, 3)], 1);
    let mut padded_witness = Witness::new(&TOY.model, &hide_text(&input, COMPLETION).0, &input);
    for l in [EMBED, HEAD] {
        let names: Vec<String> = padded_witness.circuits[l]
            .columns
            .iter()
            .map(|c| c.name.clone())
            .filter(|name| name.starts_with("token."))
            .collect();
        assert!(padded_witness.violations(l).is_empty() && names.len() > 6);
        for name in &names {
            for (cell, value) in padded_witness.get(l, name).into_iter().enumerate() {
                let sum = "token.0.sum";
                let row = cell % 4;
                let original_sum = padded_witness.get(l, sum)[row];
                for step in [-1, 1, 0] {
                    padded_witness.set(l, name, cell, (value + step).into());
                    padded_witness.set(
                        l,
                        sum,
                        row,
                        (original_sum + step * i32::from(name.contains("hot"))).into(),
                    );
                    assert!(
                        step == 0 || !padded_witness.violations(l).is_empty(),
                        "segment {l}, {name}, cell {cell}"
                    );
                }
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn neighbouring_segments_must_share_text_and_pad() {
    // The model generates 0 but continues as if it had generated 7. Each of the two segments is
    // valid on its own.
    let input = |ids: [u32; 3]| PublicInput {
        ids: ids.to_vec(),
        sequences: vec![Sequence::greedy(1, 2)],
        output: Vec::new(),
    };
    let (public_input, opening) = hide_text(&input([3, 0, 0]), COMPLETION);
    let [honest_witness, mut padded_witness] = [[3, 0, 0], [3, 7, 0]]
        .map(|ids| Witness::new(&ZERO_LOGITS.model, &public_input, &input(ids)));
    let names = honest_witness.circuits[HEAD]
        .columns
        .iter()
        .map(|c| c.name.as_str())
        .filter(|name| name.starts_with("token."));
    for name in names.chain(["text", "token.0.text"]) {
        honest_witness
            .get(HEAD, name)
            .into_iter()
            .enumerate()
            .for_each(|(cell, value)| padded_witness.set(HEAD, name, cell, value.into()));
    }
    padded_witness.recompute_gaps();
    assert_rejected(&ZERO_LOGITS, &padded_witness, &opening, EMBED, &[]);

    type Change = fn(&mut [M31]);
    let other: Change = |pads| pads[0] += signed(1);
    let swapped: Change = |pads| pads[..8].rotate_left(4);
    assert!(
        verdict(
            &ZERO_LOGITS,
            &prove_witness(&ZERO_LOGITS, &honest_witness, &opening)
        )
        .is_ok()
    );
    for (segment, change) in [(EMBED, other), (1, other), (1, swapped)] {
        let tamper = |l: usize, random_rows: &mut [Vec<M31>]| {
            if l == segment {
                change(&mut random_rows[1]);
            }
        };
        let verdict = verdict(
            &ZERO_LOGITS,
            &ZERO_LOGITS.prove::<Blake2s>(&honest_witness, &key(3), &opening, &tamper),
        );
        assert!(
            matches!(verdict, Err(VerifyError::Segment { index, .. }) if index == segment),
            "{verdict:?}"
        );
    }
}

#[test]
fn ambiguous_statements_are_rejected() {
    let model = edit_descriptor(model(0), |d| d.head.fraction = Some(24));
    let sampled = input(&model, &[(2, 2)], 1);
    let registered = Registered {
        descriptor: model.descriptor,
        ..TOY.registered.clone()
    };
    let rejection_reason = |model: &Registered, public_input| {
        LazyStatement::for_registered_suite(model, public_input, MODE_FORKED)
            .err()
            .map(|e| e.to_string())
    };
    let mut public_input = hide_text(&sampled, COMPLETION).0;
    assert_eq!(rejection_reason(&registered, public_input.clone()), None);
    assert!(
        rejection_reason(&registered, hide_text(&sampled, PROMPT).0)
            .unwrap()
            .contains("draws follow from the prompt")
    );
    assert!(
        rejection_reason(
            &Registered {
                epoch: None,
                ..registered.clone()
            },
            public_input.clone()
        )
        .unwrap()
        .contains("in cleartext")
    );
    public_input.ids[3] = 0;
    assert!(
        rejection_reason(&registered, public_input)
            .unwrap()
            .contains("in part")
    );
}

#[test]
fn prover_errors_reveal_no_hidden_value() {
    let input = PublicInput {
        ids: vec![13, 17],
        sequences: vec![Sequence::greedy(1, 1)],
        output: Vec::new(),
    };
    let statement_and_opening = hide_text(&input, BOTH);
    let error = prove_honestly(&ZERO_LOGITS, &statement_and_opening).unwrap_err();
    let message = format!("{error} {error:?} {:?}", statement_and_opening.1);
    assert!(
        message.contains("completion") && !message.contains(|c: char| c.is_ascii_digit()),
        "{message}"
    );
}
