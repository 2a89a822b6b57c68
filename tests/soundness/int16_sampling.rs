//! Forges sampled completions of int16 decoders: tokens other than those that the temperature, seed
//! and position determine, and sampling parameters changed after proving.

use crate::harness::{EQUATION_ERROR, Honest, segment_error};
use crate::int16_forger::{Case, assert_rejected, forger, forger_claiming, gated_case, verdict};
use obelysk_model::infer::sample_batch;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::{PublicInput, Sampling, Sequence};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_test_models::reference::int16::run_reference;
use std::sync::OnceLock;

/// Returns a case with one greedy and one sampled completion in the same proof.
fn case() -> &'static Case {
    static CASE: OnceLock<Case> = OnceLock::new();
    CASE.get_or_init(|| {
        // `fraction` is the number of fractional bits in a logit, which sampling needs.
        // Temperatures are in thousandths.
        let toy = Int16Toy {
            seed: 5,
            kv_heads: 2,
            window: 2,
            fraction: Some(24),
            ..Int16Toy::default()
        };
        let case = Case::new(toy::int16(&toy), &[(3, 2), (2, 3)]);
        let model = &case.toy.model;
        let (prefix_ids, greedy_completion) = case.input.ids.split_at(7);
        let sample = |seed| {
            let sampling = Some(Sampling {
                temperature: 900,
                seed,
            });
            let tokens = sample_batch(
                &model.descriptor,
                &model.weights,
                &[&prefix_ids[5..]],
                sampling,
                3,
                &[],
            )
            .unwrap();
            (sampling, tokens.concat())
        };
        // Use the first seed whose tokens differ from the greedy completion.
        let (sampling, tokens) = (0..100)
            .map(sample)
            .find(|(_, tokens)| tokens != greedy_completion)
            .unwrap();
        let ids = [prefix_ids, &tokens].concat();
        let sequences = vec![
            Sequence::greedy(3, 2),
            Sequence {
                sampling,
                ..Sequence::greedy(2, 3)
            },
        ];
        let input = PublicInput {
            ids,
            sequences,
            output: Vec::new(),
        };
        let honest = run_reference(model, &input).unwrap();
        Case {
            input,
            honest_trace: honest,
            ..case
        }
    })
}

/// Returns the sampling parameters of the second completion.
fn honest_sampling() -> Sampling {
    case().input.sequences[1].sampling.unwrap()
}

/// Returns the same tokens with different claimed sampling parameters.
fn with_sampling(sampling: Option<Sampling>) -> PublicInput {
    let mut input = case().input.clone();
    input.sequences[1].sampling = sampling;
    input
}

fn honest_proof() -> &'static Proof {
    static PROOF: OnceLock<Proof> = OnceLock::new();
    PROOF.get_or_init(|| forger(case(), &case().honest_trace).prove().proof)
}

#[test]
fn sampled_and_greedy_completions_are_accepted_in_one_proof() {
    assert_eq!(verdict(case(), honest_proof()), Ok(()));
    let accepted =
        verify_reduced::<Blake2s>(&case().toy.registered, &honest_proof().write()).unwrap();
    assert_eq!(accepted.sequences, case().input.sequences);
}

#[test]
fn forging_a_sampled_token_is_rejected() {
    let last_token = *case().input.ids.last().unwrap();
    for token in (0..21).step_by(4).filter(|&token| token != last_token) {
        let mut claimed = case().input.clone();
        *claimed.ids.last_mut().unwrap() = token;
        let dishonest_prover = forger_claiming(case(), &case().honest_trace, &claimed);
        assert_rejected(
            case(),
            &dishonest_prover,
            &["in r14"],
            case().head_segment(),
            VerifyError::Lookups,
        );
    }
}

/// With the sampling noise of another seed, temperature or position, either some logit exceeds the
/// claimed token's, or the gap equations reveal that different noise was used.
#[test]
fn noise_from_other_sampling_parameters_is_rejected() {
    let head = case().head_segment();
    let honest = forger(case(), &case().honest_trace);
    let other_samplings = [
        None,
        Some(Sampling {
            seed: 101,
            ..honest_sampling()
        }),
        Some(Sampling {
            seed: honest_sampling().seed | 1 << 32,
            ..honest_sampling()
        }),
        Some(Sampling {
            temperature: 901,
            ..honest_sampling()
        }),
    ];
    for sampling in other_samplings {
        let mut dishonest_prover =
            forger_claiming(case(), &case().honest_trace, &with_sampling(sampling));
        dishonest_prover.columns[head].clone_from(&honest.columns[head]);
        let forged = dishonest_prover.prove_with(head, &|_| &Honest);
        assert!(
            !forged.violations.is_empty()
                && forged
                    .violations
                    .iter()
                    .all(|b| b.starts_with(&format!("{head} gap."))),
            "{:?}",
            forged.violations
        );
        assert_eq!(
            verdict(case(), &forged.proof),
            segment_error(head, EQUATION_ERROR),
            "{sampling:?}"
        );
    }
}

#[test]
fn proof_is_bound_to_its_sampling_parameters() {
    let other_samplings = [
        None,
        Some(Sampling {
            seed: 101,
            ..honest_sampling()
        }),
        Some(Sampling {
            temperature: 901,
            ..honest_sampling()
        }),
    ];
    for sampling in other_samplings {
        let mut forged = honest_proof().clone();
        forged.header.sequences[1].sampling = sampling;
        assert!(verdict(case(), &forged).is_err(), "{sampling:?}");
    }
    let mut forged = honest_proof().clone();
    forged.header.sequences[0].sampling = Some(honest_sampling());
    assert!(verdict(case(), &forged).is_err());
}

#[test]
fn invalid_sampling_parameters_fail_the_input_check() {
    for sampling in [
        Sampling {
            temperature: 0,
            ..honest_sampling()
        },
        Sampling {
            temperature: 2000,
            ..honest_sampling()
        },
        Sampling {
            temperature: u32::MAX,
            ..honest_sampling()
        },
        Sampling {
            seed: 1 << 53,
            ..honest_sampling()
        },
    ] {
        let mut forged = honest_proof().clone();
        forged.header.sequences[1].sampling = Some(sampling);
        assert!(
            matches!(verdict(case(), &forged), Err(VerifyError::Input(_))),
            "{sampling:?}"
        );
    }
    // This model was registered without a logit scale, so it does not support sampling.
    let mut forged = forger(gated_case(), &gated_case().honest_trace)
        .prove()
        .proof;
    forged.header.sequences[1].sampling = Some(honest_sampling());
    assert!(matches!(
        verdict(gated_case(), &forged),
        Err(VerifyError::Input(_))
    ));
}
