//! Checks latent attention. Each part of the latents is at most as long as a norm's output, so the
//! usual bounds hold for the rows of `q`, `k` and `v` that read only one part.

use super::super::{CheckError, CheckResult, check_norm};
use super::{check_bound, check_norm_reader, int16_row, singular_value_bound};
use crate::tables::NORM_L2;
use crate::weights::{LayerMatrices, Matrix};
use obelysk_protocol::circuit::descriptor::{FeatureMatrix, Int16Model, Latents, NormSpec};
use obelysk_protocol::circuit::int16::READER_TOP;

/// Returns the factor on the bound on scores. A key reads two parts of the latents.
pub(crate) const fn score_stretch(has_latents: bool) -> f64 {
    if has_latents {
        std::f64::consts::SQRT_2
    } else {
        1.0
    }
}

/// Checks the projection to the latents, and which parts the heads read.
pub(super) fn check(
    descriptor: &Int16Model,
    at: &str,
    spec: Latents,
    matrices: &LayerMatrices<'_, Matrix>,
) -> CheckResult {
    let at = &format!("{at} latent");
    let matrix = matrices.feature(FeatureMatrix::Latent);
    check_norm_reader(at, matrix, &[], READER_TOP)?;
    for eps in spec.eps {
        check_norm(at, &NormSpec { eps })?;
    }

    // No norm bounds the shared key. Rounding moves each of its channels by half a unit.
    let parts = spec.parts();
    let rows: Vec<Vec<f64>> = parts[2]
        .clone()
        .map(|channel| int16_row(matrix, channel))
        .filter(|row| row.iter().any(|&weight| weight != 0))
        .map(|row| row.into_iter().map(f64::from).collect())
        .collect();
    let length =
        singular_value_bound(&rows) * NORM_L2 as f64 / 32_768.0 + (rows.len() as f64).sqrt() / 2.0;
    check_bound(at, parts[2].start, length.ceil() as i64, NORM_L2)?;

    for (matrix, allowed) in matrices.qkv().into_iter().zip([0..1, 1..3, 1..2]) {
        let reads_only = |channel: usize, part: usize| {
            let row = int16_row(matrix, channel);
            let mut outside = row[..parts[part].start]
                .iter()
                .chain(&row[parts[part].end..]);
            outside.all(|&weight| weight == 0)
        };
        // In proof order, the two channels of a rotary pair are half the outputs apart.
        let pairs = matrix.outputs >> u8::from(descriptor.rotates());
        for first in 0..pairs {
            let pair = || (first..matrix.outputs).step_by(pairs);
            if !allowed
                .clone()
                .any(|part| pair().all(|channel| reads_only(channel, part)))
            {
                let name = &matrix.name;
                return Err(CheckError::Dimensions(format!(
                    "{at}: output {first} of {name}, or its pair, reads another part"
                )));
            }
        }
    }
    Ok(())
}
