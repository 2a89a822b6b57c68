//! Forged draws: other tokens than those that temperature, seed and position give, and statements changed after proving.

use crate::harness::{EQUATIONS, Honest, inside};
use crate::language_forger::{Case, forger, gated, offered, refused, verdict};
use obelysk_model::infer::draw_batch;
use obelysk_model::infer::language::run_reference;
use obelysk_model::toy::{self, LanguageToy};
use obelysk_protocol::circuit::{PublicInput, Sampling, Sequence};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::proof::Proof;
use std::sync::OnceLock;

/// A greedy answer and a drawn one, in one proof.
fn case() -> &'static Case {
    static CASE: OnceLock<Case> = OnceLock::new();
    CASE.get_or_init(|| {
        let toy = LanguageToy { seed: 5, kv_heads: 2, window: 2, fraction: Some(24), ..LanguageToy::default() };
        let case = Case::new(toy::language(&toy), &[(3, 2), (2, 3)]);
        let model = &case.toy.model;
        let (before, greedy) = case.input.ids.split_at(7);
        let drawn = |seed| {
            let sampling = Some(Sampling { temperature: 900, seed });
            let made = draw_batch(&model.descriptor, &model.weights, (&[&before[5..]], sampling), 3, &[]).unwrap();
            (sampling, made.concat())
        };
        // The first that are not the likeliest tokens.
        let (sampling, made) = (0..100).map(drawn).find(|(_, made)| made != greedy).unwrap();
        let ids = [before, &made].concat();
        let sequences = vec![Sequence::greedy(3, 2), Sequence { sampling, ..Sequence::greedy(2, 3) }];
        let input = PublicInput { ids, sequences, output: Vec::new() };
        let honest = run_reference(model, &input).unwrap();
        Case { input, honest, ..case }
    })
}

/// How the second answer is drawn.
fn drawn() -> Sampling {
    case().input.sequences[1].sampling.unwrap()
}

/// The same text, said to be drawn otherwise.
fn said(sampling: Option<Sampling>) -> PublicInput {
    let mut input = case().input.clone();
    input.sequences[1].sampling = sampling;
    input
}

fn proof() -> &'static Proof {
    static PROOF: OnceLock<Proof> = OnceLock::new();
    PROOF.get_or_init(|| forger(case(), &case().honest).prove().proof)
}

#[test]
fn a_drawn_answer_is_accepted_beside_a_greedy_one() {
    assert_eq!(verdict(case(), proof()), Ok(()));
    let accepted = verify_reduced::<Blake2s>(&case().toy.registered, &proof().write()).unwrap();
    assert_eq!(accepted.sequences, case().input.sequences);
}

#[test]
fn forging_a_drawn_token_is_refused() {
    let last = *case().input.ids.last().unwrap();
    for token in (0..21).step_by(4).filter(|&token| token != last) {
        let mut claimed = case().input.clone();
        *claimed.ids.last_mut().unwrap() = token;
        let f = offered(case(), &case().honest, &claimed);
        refused(case(), &f, &["in r14"], case().head(), VerifyError::Lookups);
    }
}

/// Noise of another seed, temperature or position moves some logit above that of the claimed token, or the equations show whose noise it was.
#[test]
fn noise_of_another_draw_is_refused() {
    let head = case().head();
    let honest = forger(case(), &case().honest);
    let others = [
        None,
        Some(Sampling { seed: 101, ..drawn() }),
        Some(Sampling { seed: drawn().seed | 1 << 32, ..drawn() }),
        Some(Sampling { temperature: 901, ..drawn() }),
    ];
    for sampling in others {
        let mut f = offered(case(), &case().honest, &said(sampling));
        f.columns[head].clone_from(&honest.columns[head]);
        let forged = f.prove_with(head, &|_| &Honest);
        assert!(
            !forged.broken.is_empty() && forged.broken.iter().all(|b| b.starts_with(&format!("{head} gap."))),
            "{:?}",
            forged.broken
        );
        assert_eq!(verdict(case(), &forged.proof), inside(head, EQUATIONS), "{sampling:?}");
    }
}

#[test]
fn a_proof_is_of_one_draw_only() {
    let others = [None, Some(Sampling { seed: 101, ..drawn() }), Some(Sampling { temperature: 901, ..drawn() })];
    for sampling in others {
        let mut forged = proof().clone();
        forged.header.sequences[1].sampling = sampling;
        assert!(verdict(case(), &forged).is_err(), "{sampling:?}");
    }
    let mut forged = proof().clone();
    forged.header.sequences[0].sampling = Some(drawn());
    assert!(verdict(case(), &forged).is_err());
}

#[test]
fn draws_that_no_model_has_are_refused_before_anything_is_judged() {
    for sampling in [
        Sampling { temperature: 0, ..drawn() },
        Sampling { temperature: 2000, ..drawn() },
        Sampling { temperature: u32::MAX, ..drawn() },
        Sampling { seed: 1 << 53, ..drawn() },
    ] {
        let mut forged = proof().clone();
        forged.header.sequences[1].sampling = Some(sampling);
        assert!(matches!(verdict(case(), &forged), Err(VerifyError::Input(_))), "{sampling:?}");
    }
    // This model was registered without a unit of its logits.
    let mut forged = forger(gated(), &gated().honest).prove().proof;
    forged.header.sequences[1].sampling = Some(drawn());
    assert!(matches!(verdict(gated(), &forged), Err(VerifyError::Input(_))));
}
