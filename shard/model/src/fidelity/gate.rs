//! Implements the fidelity gate, which decides whether an integer model is close enough to its
//! float model to be registered under that model's name.
//!
//! The limits are far looser than the figures in `docs/reference/fidelity.md`. They catch a
//! conversion that broke, not one that is merely coarse.

use super::{ClassifierFidelity, Cosine, DecoderFidelity, Fidelity};
use thiserror::Error;

/// Maximum KL divergence of a decoder, in nats. Published models stay below 0.001.
const MAX_DIVERGENCE: f64 = 0.1;
/// Smallest share of positions at which a decoder picks the float model's next token.
const MIN_AGREEMENT: f64 = 0.8;
/// Logit cosine at or above which low agreement is attributed to near ties, as in an untrained
/// model.
const NEAR_TIE_COSINE: f64 = 0.999;
/// A report passes by a wide margin if its divergence, and the distance of its logit cosine from 1,
/// are this many times smaller than the limits. Both grow with the square of the rounding error.
const ERROR_MARGIN: f64 = 10.0;
/// Smallest agreement that passes by a wide margin. On 1,000 independent positions, a model at the
/// limit would have to be 12 standard errors too good to reach it.
const WIDE_MARGIN_AGREEMENT: f64 = 0.95;
/// Smallest mean cosine of an encoder's embeddings.
const MIN_EMBEDDING_COSINE: f64 = 0.95;
/// Largest error of a classifier's logits, relative to their size.
const MAX_LOGIT_ERROR: f64 = 0.1;

/// Error for an integer model that is too far from its float model.
#[derive(Clone, Debug, PartialEq, Error)]
#[error(
    "the integer model is far from the original: {measured}. Most is lost in {part}, where the \
     cosine to the float model falls from {before:.4} to {after:.4}"
)]
#[non_exhaustive]
pub struct LowFidelity {
    /// Description of the measured values and their limits.
    pub measured: String,
    /// The part of the model at which the cosine drops most, such as `layer 3`.
    pub part: String,
    /// Mean cosine before that part.
    pub before: f64,
    /// Mean cosine after that part.
    pub after: f64,
}

impl DecoderFidelity {
    /// Returns whether the decoder is so far inside the gate's limits that a report on a sample of
    /// the test text may stand for the full text.
    #[must_use]
    pub fn passes_by_wide_margin(&self) -> bool {
        self.divergence <= MAX_DIVERGENCE / ERROR_MARGIN
            && (self.top1_agreement >= WIDE_MARGIN_AGREEMENT
                || 1.0 - self.logits.mean <= (1.0 - NEAR_TIE_COSINE) / ERROR_MARGIN)
    }

    /// Checks that the decoder passes the fidelity gate.
    ///
    /// # Errors
    /// [`LowFidelity`] if the divergence is above 0.1 nats, or if fewer than 80 % of next tokens
    /// agree and near ties do not explain it.
    pub fn check(&self) -> Result<(), LowFidelity> {
        if self.divergence <= MAX_DIVERGENCE
            && (self.top1_agreement >= MIN_AGREEMENT || self.logits.mean >= NEAR_TIE_COSINE)
        {
            return Ok(());
        }
        let measured = format!(
            "the next token agrees at {:.1} % of positions (at least {:.0} % is needed), and the \
             divergence is {:.3} nats (at most {MAX_DIVERGENCE})",
            100.0 * self.top1_agreement,
            100.0 * MIN_AGREEMENT,
            self.divergence
        );
        // The report has no cosine between the embedding and the first layer.
        let name = |l: usize| {
            if l == 0 {
                "layer 0 or the embedding".to_owned()
            } else {
                format!("layer {l}")
            }
        };
        let layers = self
            .layers
            .iter()
            .enumerate()
            .map(|(l, cosine)| (name(l), cosine));
        Err(blame_largest_drop(
            measured,
            layers.chain([("the head".to_owned(), &self.logits)]),
        ))
    }
}

impl Fidelity {
    /// Checks that the encoder passes the fidelity gate.
    ///
    /// # Errors
    /// [`LowFidelity`] if the mean cosine of its embeddings is below 0.95.
    pub fn check(&self) -> Result<(), LowFidelity> {
        if self.embedding.mean >= MIN_EMBEDDING_COSINE {
            return Ok(());
        }
        let measured = format!(
            "embeddings have a mean cosine of {:.4} (at least {MIN_EMBEDDING_COSINE} is needed)",
            self.embedding.mean
        );
        let pooling = ("the pooling".to_owned(), &self.embedding);
        Err(blame_largest_drop(
            measured,
            encoder_parts(&self.layers).chain([pooling]),
        ))
    }
}

impl ClassifierFidelity {
    /// Checks that the classifier passes the fidelity gate.
    ///
    /// # Errors
    /// [`LowFidelity`] if its logits are off by more than 10 %.
    pub fn check(&self) -> Result<(), LowFidelity> {
        if self.relative_logit_error <= MAX_LOGIT_ERROR {
            return Ok(());
        }
        let measured = format!(
            "logits are off by {:.1} % (at most {:.0} % is allowed)",
            100.0 * self.relative_logit_error,
            100.0 * MAX_LOGIT_ERROR
        );
        let logits = super::summarise(&[self.logit_cosine]);
        let head = ("the head".to_owned(), &logits);
        Err(blame_largest_drop(
            measured,
            encoder_parts(&self.layers).chain([head]),
        ))
    }
}

/// Names the cosines after an encoder's embedding and after each of its layers.
fn encoder_parts(cosines: &[Cosine]) -> impl Iterator<Item = (String, &Cosine)> {
    let layers = (0..).map(|layer| format!("layer {layer}"));
    std::iter::once("the embedding".to_owned())
        .chain(layers)
        .zip(cosines)
}

/// Builds the error that names the part at which the cosine drops most. `parts` must be in
/// execution order.
fn blame_largest_drop<'a>(
    measured: String,
    parts: impl Iterator<Item = (String, &'a Cosine)>,
) -> LowFidelity {
    let mut worst = LowFidelity {
        measured,
        part: String::new(),
        before: 1.0,
        after: f64::INFINITY,
    };
    let mut before = 1.0;
    for (part, cosine) in parts {
        // A NaN cosine counts as no similarity at all.
        let after = if cosine.mean.is_nan() {
            0.0
        } else {
            cosine.mean
        };
        if before - after > worst.before - worst.after {
            worst = LowFidelity {
                part,
                before,
                after,
                ..worst
            };
        }
        before = after;
    }
    worst
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cosines(means: &[f64]) -> Vec<Cosine> {
        means
            .iter()
            .map(|&mean| Cosine { mean, worst: mean })
            .collect()
    }

    fn report(agreement: f64, divergence: f64, layers: &[f64], logits: f64) -> DecoderFidelity {
        DecoderFidelity {
            tokens: 1000,
            top1_agreement: agreement,
            float_perplexity: 10.0,
            integer_perplexity: 10.0,
            divergence,
            logits: cosines(&[logits])[0],
            layers: cosines(layers),
            saturation: Default::default(),
        }
    }

    fn check_decoder(
        agreement: f64,
        divergence: f64,
        layers: &[f64],
        logits: f64,
    ) -> Result<(), String> {
        let report = report(agreement, divergence, layers, logits);
        report.check().map_err(|low| low.part)
    }

    #[test]
    fn only_a_report_far_from_every_limit_passes_by_a_wide_margin() {
        for (agreement, divergence, logits, expected) in [
            (0.99, 0.0003, 0.999, true),
            (0.7, 1e-6, 0.99999, true),
            (0.99, 0.02, 0.99999, false),
            (0.9, 0.0003, 0.999, false),
            (0.7, 1e-6, 0.9995, false),
            (0.99, f64::NAN, 0.99999, false),
            (0.7, 1e-6, f64::NAN, false),
        ] {
            let report = report(agreement, divergence, &[], logits);
            assert_eq!(report.passes_by_wide_margin(), expected, "{report:?}");
        }
    }

    #[test]
    fn broken_decoder_is_rejected_at_the_largest_drop() {
        assert_eq!(
            check_decoder(0.99, 0.0003, &[0.9999, 0.9999], 0.9999),
            Ok(())
        );
        assert_eq!(
            check_decoder(0.7, 1e-6, &[0.9999, 0.9999], 0.9999),
            Ok(()),
            "near ties"
        );
        assert_eq!(
            check_decoder(0.18, 3.0, &[0.77, 0.7, 0.61], 0.6),
            Err("layer 0 or the embedding".into())
        );
        assert_eq!(
            check_decoder(0.5, 0.01, &[0.999, 0.99, 0.6, 0.55], 0.5),
            Err("layer 2".into())
        );
        assert_eq!(
            check_decoder(0.9, 0.5, &[0.999, 0.999], 0.9),
            Err("the head".into())
        );
        assert_eq!(
            check_decoder(0.9, f64::NAN, &[0.999, f64::NAN], f64::NAN),
            Err("layer 1".into())
        );
    }

    #[test]
    fn broken_encoder_is_rejected() {
        let check_encoder = |layers: &[f64], embedding: f64| {
            let embedding = cosines(&[embedding])[0];
            let saturation = Default::default();
            let report = Fidelity {
                sentences: 9,
                tokens: 99,
                embedding,
                worst_sentence: String::new(),
                layers: cosines(layers),
                saturation,
            };
            report.check().map_err(|low| low.part)
        };
        assert_eq!(check_encoder(&[0.999, 0.998], 0.999), Ok(()));
        assert_eq!(
            check_encoder(&[0.999, 0.998, 0.7], 0.8),
            Err("layer 1".into())
        );
    }
}
