//! Tests the verdict, warnings and rejection reasons for each verifier option, and that the other
//! entry points agree with them.

use crate::{
    ENCODER, Golden, HIDDEN_TEXT, HIDDEN_WEIGHTS, INT8, INT16, SAMPLED, TWO_ANSWERS, WEAK,
};
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::input::HIDDEN_ID;
use obelysk_protocol::verifier::aggregate::{verify_registered, verify_sampled};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::verdict::temperature_parts;
use obelysk_protocol::verifier::{
    Rejection, SamplingPolicy, Verdict, VerifyError, VerifyOptions, Warning, text, verify,
};

fn verdict(golden: Golden, options: VerifyOptions) -> Result<Verdict, Rejection> {
    verify(&golden.model(), golden.proof, &options)
}

fn warnings(golden: Golden, options: VerifyOptions) -> Result<Vec<Warning>, Rejection> {
    verdict(golden, options).map(|verdict| verdict.warnings().to_vec())
}

/// Returns options which declare that the registration's weights have been checked.
fn weights_checked_options() -> VerifyOptions {
    VerifyOptions::default().weights_checked(true)
}

#[test]
fn two_answers_to_one_prompt_are_accepted_only_with_a_warning() {
    let [first, second] =
        TWO_ANSWERS.map(|golden| verdict(golden, VerifyOptions::default()).unwrap());
    let prompt = first.accepted().sequences[0].prompt as usize;
    assert_eq!(first.model_id(), second.model_id());
    assert_eq!(first.accepted().sequences, second.accepted().sequences);
    assert_eq!(
        first.accepted().ids[..prompt],
        second.accepted().ids[..prompt]
    );
    assert_ne!(
        first.accepted().ids[prompt..],
        second.accepted().ids[prompt..]
    );
    for verdict in [first, second] {
        assert_eq!(verdict.warnings(), [Warning::UncheckedWeights]);
    }
}

#[test]
fn unchecked_weights_warn_if_soundness_depends_on_them() {
    for golden in [ENCODER, INT8, INT16] {
        assert_eq!(
            warnings(golden, VerifyOptions::default()),
            Ok(vec![Warning::UncheckedWeights])
        );
        assert_eq!(warnings(golden, weights_checked_options()), Ok(vec![]));
    }
    assert_eq!(
        warnings(HIDDEN_WEIGHTS, VerifyOptions::default().hidden_text(true)),
        Ok(vec![])
    );
    assert!(
        !Registered {
            tables: Some([1; 32]),
            epoch: None,
            ..HIDDEN_WEIGHTS.model()
        }
        .fixes_one_answer()
    );
}

#[test]
fn a_sampled_answer_has_no_warning_only_with_its_exact_seed() {
    let sampling = Sampling {
        temperature: 800,
        seed: 5,
    };
    let seed_warning = Ok(vec![Warning::UncomparedSeeds(vec![0])]);
    for (policy, expected) in [
        (
            SamplingPolicy::Greedy,
            Err(Rejection::Proof(VerifyError::Drawn(sampling))),
        ),
        (
            SamplingPolicy::expecting(0, Some(5)),
            Err(Rejection::Proof(VerifyError::Drawn(sampling))),
        ),
        (SamplingPolicy::Any, seed_warning.clone()),
        (SamplingPolicy::expecting(800, None), seed_warning),
        (SamplingPolicy::expecting(800, Some(5)), Ok(vec![])),
        (
            SamplingPolicy::expecting(800, Some(6)),
            Err(Rejection::OtherSampling(sampling)),
        ),
        (
            SamplingPolicy::expecting(700, Some(5)),
            Err(Rejection::OtherSampling(sampling)),
        ),
        (
            SamplingPolicy::expecting(700, None),
            Err(Rejection::OtherSampling(sampling)),
        ),
    ] {
        assert_eq!(
            warnings(SAMPLED, weights_checked_options().sampling(policy)),
            expected,
            "{policy:?}"
        );
    }
    for greedy in [INT16, ENCODER] {
        assert_eq!(
            warnings(
                greedy,
                weights_checked_options().sampling(SamplingPolicy::Exact(sampling))
            ),
            Err(Rejection::NotSampled)
        );
        assert_eq!(
            warnings(
                greedy,
                weights_checked_options().sampling(SamplingPolicy::Any)
            ),
            Ok(vec![])
        );
    }
}

#[test]
fn a_sequence_that_does_not_exist_cannot_switch_the_sampling_policy_off() {
    for index in [1, usize::MAX] {
        assert_eq!(
            warnings(SAMPLED, weights_checked_options().sequence(Some(index))),
            Err(Rejection::NoSequence { index, count: 1 })
        );
    }
}

#[test]
fn a_warning_about_many_sequences_stays_short() {
    let text = Warning::UncomparedSeeds((0..1024).collect()).to_string();
    assert!(
        text.contains("sequences 0, 1, 2, 3, 4, 5, 6, 7 and 1016 more,"),
        "{text}"
    );
}

#[test]
fn hidden_text_is_accepted_only_on_request() {
    assert_eq!(
        warnings(HIDDEN_TEXT, weights_checked_options()),
        Err(Rejection::Proof(VerifyError::HiddenText))
    );
    assert!(
        verdict(HIDDEN_TEXT, weights_checked_options().hidden_text(true))
            .unwrap()
            .accepted()
            .ids
            .contains(&HIDDEN_ID)
    );
}

#[test]
fn a_registration_that_allows_sampling_verifies_proofs_of_its_earlier_form() {
    let old = INT16.model();
    let mut new = old.clone();
    let Descriptor::Int16(decoder) = &mut new.descriptor else {
        panic!("expected an int16 decoder")
    };
    decoder.head.fraction = Some(20);
    assert_ne!(new.id(), old.id());
    let verdict = verify(&new, INT16.proof, &weights_checked_options()).unwrap();
    assert_eq!(
        verdict,
        verify(&old, INT16.proof, &weights_checked_options()).unwrap()
    );
    assert_eq!(*verdict.model_id(), old.id());
    for entry_point in [verify_registered, verify_sampled, text::verify] {
        assert_eq!(
            entry_point(&new, INT16.proof).as_ref(),
            Ok(verdict.accepted())
        );
    }

    let mut damaged = INT16.proof.to_vec();
    damaged[INT16.proof.len() / 2] ^= 1;
    assert_eq!(
        verify(&new, &damaged, &weights_checked_options()).unwrap_err(),
        verify(&old, &damaged, &weights_checked_options()).unwrap_err()
    );
    // A different manifest or different weights give a different model id.
    let changes: [fn(&mut Registered); 2] = [
        |model| model.manifest[0] ^= 1,
        |model| model.roots.swap(0, 1),
    ];
    for change in changes {
        let mut other = new.clone();
        change(&mut other);
        let rejection = verify(&other, INT16.proof, &weights_checked_options()).unwrap_err();
        assert!(
            matches!(
                rejection,
                Rejection::Proof(VerifyError::Statement {
                    field: "model id",
                    ..
                })
            ),
            "{rejection}"
        );
    }
}

#[test]
fn no_option_and_no_entry_point_accepts_less_than_96_bits() {
    let lenient_options = weights_checked_options()
        .sampling(SamplingPolicy::Any)
        .hidden_text(true);
    // Each query contributes 0.678 bits, and grinding adds 20.
    let security_error = VerifyError::Security { found: 25 };
    assert_eq!(
        warnings(WEAK, lenient_options),
        Err(Rejection::Proof(security_error.clone()))
    );
    for entry_point in [verify_registered, verify_sampled, text::verify] {
        assert_eq!(
            entry_point(&WEAK.model(), WEAK.proof),
            Err(security_error.clone())
        );
    }
}

#[test]
fn temperatures_are_whole_thousandths_from_0_to_2() {
    assert_eq!(
        [0.0, 0.001, 0.7, 2.0].map(temperature_parts),
        [0, 1, 700, 2000].map(Some)
    );
    assert_eq!(
        [-0.001, 0.0004, 2.001, f64::NAN, f64::INFINITY].map(temperature_parts),
        [None; 5]
    );
}
