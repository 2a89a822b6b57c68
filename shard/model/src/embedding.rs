//! Computes a text's embedding from the pooled sums that an encoder's proof states. The formula is
//! public, so any verifier can apply it.

use crate::import::SentenceSettings;
use obelysk_protocol::circuit::descriptor::OutputSpec;
use obelysk_text::embedding::EmbeddingFormula;

/// Returns `(o_c / T * sqrt(d) / 32000) * gain_c + bias_c` for each channel `c`, where `o` is
/// `sums`, `T` is `tokens`, `d` is the width and 32000 is `NORM_UNIT`. The vector is L2-normalised
/// unless the model's sentence-transformers settings omit that step.
#[must_use]
pub fn embedding(
    settings: SentenceSettings,
    output: &OutputSpec,
    sums: &[i64],
    tokens: usize,
) -> Vec<f32> {
    let formula = EmbeddingFormula {
        gain_bits: &output.gain_bits,
        bias_bits: &output.bias_bits,
        normalises: !settings.unscaled,
    };
    formula.apply(sums, tokens)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{infer, toy};

    #[test]
    fn embedding_is_normalised_unless_unscaled() {
        let model = toy::model(3);
        let output = &toy::encoder(&model).output;
        let trace = infer::run(&model, &[1, 2, 3]).unwrap();
        let unit = embedding(SentenceSettings::default(), output, &trace.pooled, 3);
        assert_eq!(unit, infer::embedding(output, &trace.pooled, 3));
        let unnormalised = embedding(
            SentenceSettings {
                unscaled: true,
                longest: None,
            },
            output,
            &trace.pooled,
            3,
        );
        let length = unnormalised.iter().map(|v| v * v).sum::<f32>().sqrt();
        assert!((length - 1.0).abs() > 0.1, "{length}");
        assert!(
            unnormalised
                .iter()
                .zip(&unit)
                .all(|(p, u)| (p - u * length).abs() < 1e-5 * length)
        );
    }
}
