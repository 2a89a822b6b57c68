//! Tests a decoding's values, encoding and comparison. `tests/soundness` has its choices and proofs.

use super::DecodingOption::{FrequencyPenalty, MinP, RepetitionPenalty, TopK, TopP};
use super::*;

const SAMPLING: Sampling = Sampling {
    temperature: 700,
    seed: 5 << 32 | 9,
};

fn with(option: DecodingOption, value: f64) -> Decoding {
    let decoding = Decoding::new(Some(SAMPLING));
    decoding.with_option(option, value).unwrap()
}

#[test]
fn options_are_in_the_order_of_their_variants_and_accept_only_their_range() {
    for (index, &option) in DecodingOption::ALL.iter().enumerate() {
        assert_eq!(option as usize, index);
        assert_eq!(DecodingOption::named(option.name()), Some(option));
        assert!(with(option, option.number(option.neutral())).is_plain());
        let (min, max) = option.range().into_inner();
        for value in [min, max].map(|value| with(option, value)) {
            assert_eq!(Decoding::from_words(&value.to_words()), Ok(value));
        }
        for value in [min - 1e-4, max + 1e-4, f64::NAN] {
            let outcome = Decoding::default().with_option(option, value);
            assert_eq!(outcome, Err(DecodingError::Range(option)));
        }
    }
    let error = Decoding::default().with_option(TopK, 1.5).unwrap_err();
    assert_eq!(
        error.to_string(),
        "`top_k` must be an integer from 0 to 32768"
    );
}

#[test]
fn top_p_and_min_p_imply_a_top_k() {
    let only_top_p = with(TopP, 0.9);
    let truncation = Truncation::new(None, Some(0.9)).unwrap();
    assert_eq!(only_top_p.truncation(), truncation);
    assert_eq!(only_top_p, only_top_p.clone().with_truncation(truncation));
    assert_eq!(with(MinP, 0.1).option(TopK), Some(32_768.0));
    assert!(only_top_p.with_option(TopP, 1.0).unwrap().is_plain());
}

#[test]
fn biases_are_checked_and_sorted() {
    let biased = |biases: &[(u32, f64)]| Decoding::default().with_logit_bias(biases.to_vec());
    let decoding = biased(&[(9, -100.0), (4, 0.0), (2, 0.25)]).unwrap();
    assert_eq!(decoding.to_string(), "logit_bias 2=0.25 9=-100");
    assert_eq!(biased(&[(3, 100.5)]), Err(DecodingError::Bias(3)));
    let repeated = biased(&[(3, 0.0), (3, 1.0)]);
    assert_eq!(repeated, Err(DecodingError::RepeatedBias(3)));
    let endless = Decoding::default().with_logit_bias((0..).map(|id| (id, 1.0)));
    assert_eq!(endless, Err(DecodingError::TooManyBiases));
}

#[test]
fn the_encoding_is_the_specified_one_and_is_canonical() {
    let decoding = with(MinP, 0.05).with_option(FrequencyPenalty, -0.5);
    let decoding = decoding.unwrap().with_logit_bias([(7, 1.0)]).unwrap();
    let words = decoding.with_top_logprobs(Some(0)).to_words();
    let penalty = (-500_000i32).cast_unsigned();
    assert_eq!(words[..8], [1, 700, 9, 5, 1, 0, 3, 1]);
    assert_eq!(words[8..], [1, 32_768, 3, 50_000, 6, penalty, 7, 1_000_000]);
    for bit in 0..32 * words.len() {
        let mut changed = words.clone();
        changed[bit / 32] ^= 1 << (bit % 32);
        if let Ok(decoding) = Decoding::from_words(&changed) {
            assert_eq!(decoding.to_words(), changed);
        }
        assert!(Decoding::from_words(&words[..bit / 32]).is_err());
    }
    assert_eq!(
        Decoding::from_words(&[2, 0]),
        Err(DecodingError::Version(2))
    );
}

#[test]
fn the_comparison_names_what_differs() {
    let plain = Decoding::new(Some(SAMPLING));
    let other_seed = Sampling {
        seed: 1,
        ..SAMPLING
    };
    let biased = plain.clone().with_logit_bias([(1, 1.0)]).unwrap();
    for (other, name) in [
        (Decoding::default(), Some("temperature")),
        (Decoding::new(Some(other_seed)), Some("seed")),
        (with(TopP, 0.5), Some("top_p")),
        (with(RepetitionPenalty, 1.1), Some("repetition_penalty")),
        (biased, Some("logit_bias")),
        (plain.clone().with_top_logprobs(Some(3)), None),
    ] {
        assert_eq!(plain.first_difference(&other), name);
        assert_eq!(other.first_difference(&plain), name);
    }
}
