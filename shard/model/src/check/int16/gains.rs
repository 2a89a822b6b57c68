//! Checks the gains of QK norms and post-norms, and bounds attention scores from them.
//!
//! Gains within their range need no other bound. A QK gain is at most 1, so even a rotated pair
//! stays within a few units of [`NORM_L2`]. A post-norm's products are below `2^28`, and any
//! addition to the stream admits the sum of two of them.

use super::super::{CheckError, check_norm, parameter_error};
use crate::gains;
use crate::tables::NORM_L2;
use crate::weights::{LayerMatrices, Matrix};
use obelysk_protocol::circuit::descriptor::{FeatureMatrix, Int16Model, NormSpec, QkNorm};

/// Checks a norm's epsilon and its gain matrix, and returns the gains.
pub(super) fn checked_gains(
    descriptor: &Int16Model,
    at: &str,
    matrices: &LayerMatrices<'_, Matrix>,
    kind: FeatureMatrix,
    eps: u64,
) -> Result<Vec<i32>, CheckError> {
    let at = format!("{at} {}", kind.name());
    check_norm(&at, &NormSpec { eps })?;
    let matrix = matrices.feature(kind);
    let values = gains::read(matrix, gains::channels(descriptor, kind));
    if let Some(&gain) = values
        .iter()
        .find(|gain| !gains::range(kind).contains(gain))
    {
        return Err(parameter_error(&at, "gain", gain.into()));
    }
    // Encoding the gains again gives limbs within their ranges, and zero padding.
    let [found, expected] = [matrix, &gains::matrix(descriptor, kind, &values)].map(|matrix| {
        let mut weights = Vec::new();
        matrix.widen(0..matrix.outputs, &mut weights);
        weights
    });
    match found.iter().zip(&expected).find(|(a, b)| a != b) {
        Some((&limb, _)) => Err(parameter_error(&at, "limb or padding", limb.into())),
        None => Ok(values),
    }
}

/// Returns a bound on the magnitude of any score of normalised queries and keys with these gains,
/// which are in proof order.
///
/// A rotation mixes only the two channels of a pair. By Cauchy-Schwarz, a head's score is therefore
/// at most the squared length of a norm's output times the largest product of gains within a pair.
pub(crate) fn max_normed_score(descriptor: &Int16Model, q_gains: &[i32], k_gains: &[i32]) -> f64 {
    let dim = descriptor.head_dim as usize;
    let pairs = if descriptor.rotates() { dim / 2 } else { dim };
    // Rounded cosines and sines lengthen a pair by less than one part in 2^13.
    let stretch = 1.0 + 1.0 / 8192.0;
    let unit_length = NORM_L2 as f64 * stretch / f64::from(1 << QkNorm::GAIN_LOG);
    // Every channel is rounded after the gain, and again after the rotation.
    let rounding = (dim as f64).sqrt() * stretch;
    let pair_length = |gains: &[i32], head: usize, pair: usize| {
        let heads = gains.len() / dim;
        (pair..dim)
            .step_by(pairs)
            .map(|c| {
                descriptor
                    .order()
                    .proof_index(descriptor.qk_part_log(), heads, head % heads, c)
            })
            .map(|channel| f64::from(gains[channel]).abs() * unit_length)
            .fold(0.0, f64::max)
    };
    let head_bound = |head: usize| {
        let [mut product, mut longest_q, mut longest_k] = [0.0f64; 3];
        for pair in 0..pairs {
            let [q, k] = [q_gains, k_gains].map(|gains| pair_length(gains, head, pair));
            product = product.max(q * k);
            longest_q = longest_q.max(q);
            longest_k = longest_k.max(k);
        }
        product + (longest_q + longest_k + rounding) * rounding
    };
    (0..descriptor.heads as usize)
        .map(head_bound)
        .fold(0.0, f64::max)
}
