//! Measures how closely the tiny integer models match their float models on random tokens.
//!
//! Random models produce nearly uniform logits, so the choice between two tokens can depend on the
//! last bit of either model. Cosine similarity and the divergence of the distributions are not
//! sensitive to that.

use super::models::{Checkpoint, checkpoint, checkpoint_with, options, remaining_options};
use obelysk_model::IntegerModel;
use obelysk_model::fidelity::{DecoderFidelity, compare_decoder};
use obelysk_test_models::tiny::{FAMILIES, Family};
use obelysk_test_models::toy::{Prng, decoder_mut};
use obelysk_test_support::sample;

/// Number of texts, and number of tokens per text if the context length allows it.
const TEXTS: usize = 8;
const TOKENS_PER_TEXT: usize = 256;

fn measure(checkpoint: &Checkpoint, model: &IntegerModel) -> DecoderFidelity {
    let vocab = checkpoint.graph.config.vocab as i32;
    let length = checkpoint.graph.config.positions.min(TOKENS_PER_TEXT);
    let mut rng = Prng::new(3);
    let texts: Vec<Vec<u32>> = (0..TEXTS)
        .map(|_| {
            (0..length)
                .map(|_| rng.range(0, vocab - 1) as u32)
                .collect()
        })
        .collect();
    compare_decoder(
        &checkpoint.graph,
        model,
        checkpoint.logit_fraction_bits,
        &texts,
    )
    .unwrap()
}

fn assert_high_fidelity(family: Family, checkpoint: &Checkpoint) {
    let report = measure(checkpoint, &checkpoint.model);
    assert!(report.tokens > 1_000, "{family:?}");
    assert!(
        report.logits.mean > 0.999_8 && report.logits.worst > 0.999_7,
        "{family:?}: logits {:?}",
        report.logits
    );
    assert_eq!(
        report.layers.len(),
        checkpoint.graph.config.layers,
        "{family:?}"
    );
    for (l, layer) in report.layers.iter().enumerate() {
        assert!(
            layer.mean > 0.999_8 && layer.worst > 0.999_7,
            "{family:?}: layer {l} {layer:?}"
        );
    }
    assert!(
        report.top1_agreement > 0.96,
        "{family:?}: {} of next tokens agree",
        report.top1_agreement
    );
    assert!(
        (0.0..0.001).contains(&report.divergence),
        "{family:?}: {} nats apart",
        report.divergence
    );
    let ratio = report.integer_perplexity / report.float_perplexity;
    assert!(
        (ratio - 1.0).abs() < 0.01,
        "{family:?}: perplexity times {ratio}"
    );
    let clipped = report.saturation.iter().find(|(_, share)| **share > 1e-4);
    assert_eq!(clipped, None, "{family:?}: values saturate");
}

#[test]
fn integer_models_of_all_families_follow_their_float_models() {
    for family in sample(1, FAMILIES) {
        assert_high_fidelity(family, &checkpoint(family));
        assert_high_fidelity(
            family,
            &checkpoint_with(family, 2, &remaining_options(family), |_| ()),
        );
    }
}

/// The same metrics are far off when one of the family's settings is lost during conversion.
#[test]
#[ignore = "slow"]
fn a_lost_setting_is_detected() {
    let without_norm_offset =
        checkpoint_with(Family::Gemma2, 1, &options(Family::Gemma2), |graph| {
            graph.config.norm_offset = 0.0
        });
    let measure_changed = |family: Family, change: &dyn Fn(&mut IntegerModel)| {
        let checkpoint = checkpoint(family);
        let mut model = checkpoint.model.clone();
        change(&mut model);
        measure(&checkpoint, &model)
    };
    let remove_windows = |model: &mut IntegerModel| {
        decoder_mut(model)
            .layers
            .iter_mut()
            .for_each(|l| l.window = 0)
    };
    let cases = [
        ("window", measure_changed(Family::Mistral, &remove_windows)),
        (
            "positions",
            measure_changed(Family::Phi3, &|model| {
                decoder_mut(model).frequencies[1..].reverse()
            }),
        ),
        (
            "gains",
            measure_changed(Family::Gemma2, &|model| {
                *model = without_norm_offset.model.clone()
            }),
        ),
    ];
    for (setting, report) in cases {
        assert!(
            report.logits.mean < 0.98 && report.top1_agreement < 0.9,
            "{setting}: {report:?}"
        );
    }
}
