//! Stores the gains of a layer's QK norms and post-norms as weight matrices, so that they are
//! committed, and can be hidden, like any other weights.
//!
//! The layout is that of [hidden biases](crate::biases), with a gain's two limbs as the digits. A
//! QK norm's gain is its low limb alone.

use crate::biases::{join_digits, matrix_of_digits};
use crate::weights::Matrix;
use obelysk_protocol::circuit::descriptor::{
    Bias, DenseBlock, FeatureMatrix, Int16Model, PostNorm, QkNorm,
};
use std::ops::Range;

/// The gain matrices of the queries and the keys.
pub const QK: [FeatureMatrix; 2] = [FeatureMatrix::QGain, FeatureMatrix::KGain];
/// The gain matrices of the norms after attention and after the feed-forward block.
pub const POST: [FeatureMatrix; 2] = [FeatureMatrix::OGain, FeatureMatrix::DownGain];

/// Returns whether a matrix of this name holds gains.
pub(crate) fn is_gain_matrix(name: &str) -> bool {
    let kinds = [QK, POST, DenseBlock::GAINS];
    // The taps of a convolution are laid out like gains with only a low limb.
    let mut kinds = kinds.iter().flatten().chain(&[FeatureMatrix::DeltaTaps]);
    kinds.any(|kind| kind.name() == name)
}

/// Returns the values that a gain of this matrix can have.
#[must_use]
pub fn range(kind: FeatureMatrix) -> Range<i32> {
    let bound = if QK.contains(&kind) {
        1 << QkNorm::GAIN_LOG
    } else {
        1 << (PostNorm::LOW_LOG + PostNorm::HIGH_LOG)
    };
    -bound..bound
}

/// Returns the number of gains in this matrix.
#[must_use]
pub fn channels(model: &Int16Model, kind: FeatureMatrix) -> usize {
    match kind {
        FeatureMatrix::QGain => model.heads as usize * model.head_dim as usize,
        FeatureMatrix::KGain => model.kv_heads as usize * model.head_dim as usize,
        _ => model.width as usize,
    }
}

/// Splits a post-norm's gain into its low and high limb.
#[must_use]
#[inline]
pub const fn limbs(gain: i32) -> [i32; 2] {
    [
        gain & ((1 << PostNorm::LOW_LOG) - 1),
        gain >> PostNorm::LOW_LOG,
    ]
}

/// Encodes one gain per channel, each within [`range`]. `kind` is one of [`QK`], whose channels are
/// in proof order, or the gains of a branch's norm, such as [`POST`].
#[must_use]
pub fn matrix(model: &Int16Model, kind: FeatureMatrix, gains: &[i32]) -> Matrix {
    let digits = |&gain: &i32| {
        if QK.contains(&kind) {
            [gain, 0]
        } else {
            limbs(gain)
        }
    };
    let projection = kind.projection().unwrap_or(Bias::O);
    matrix_of_digits(model, projection, kind.name(), gains.iter().map(digits))
}

/// Decodes the gains of the first `channels` channels.
#[must_use]
pub fn read(matrix: &Matrix, channels: usize) -> Vec<i32> {
    join_digits(matrix, 1 << PostNorm::LOW_LOG)
        .take(channels)
        .collect()
}
