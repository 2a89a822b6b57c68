//! Implements the reference circle FFT, over the base or the extension field, and the codeword
//! fold.

use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::verifier::code::{CodeDomain, double_x, fold_pair};
use std::ops::{Add, Mul, Sub};

/// Encodes a message of `2^h` coefficients on the domain of size `2^log_n`. It zero-extends the
/// message, applies the line layers from the top down, and applies the circle layer last.
pub(crate) fn encode<F>(message: &[F], domain: &CodeDomain) -> Vec<F>
where
    F: Copy + Default + Add<Output = F> + Sub<Output = F> + Mul<M31, Output = F>,
{
    let log_n = domain.log_n();
    // Derive all twiddles from one list of points, because [`CodeDomain::twiddle`] would compute a
    // point for each pair.
    let points = domain.even_points();
    let twiddle = |layer: u32, block: usize| match points[block << layer] {
        (_, y) if layer == 0 => y,
        (x, _) => (1..layer).fold(x, |t, _| double_x(t)),
    };
    let mut codeword = message.to_vec();
    codeword.resize(1 << log_n, F::default());
    for layer in (0..log_n).rev() {
        for (block, values) in codeword.chunks_exact_mut(2 << layer).enumerate() {
            let t = twiddle(layer, block);
            let (low, high) = values.split_at_mut(1 << layer);
            for (a, b) in low.iter_mut().zip(high) {
                let scaled = *b * t;
                (*a, *b) = (*a + scaled, *a - scaled);
            }
        }
    }
    codeword
}

/// Applies folding round `round` to a codeword whose original domain is `domain`.
pub(crate) fn fold(codeword: &[QM31], domain: &CodeDomain, round: u32, alpha: QM31) -> Vec<QM31> {
    let pairs = codeword.as_chunks::<2>().0.iter().enumerate();
    pairs
        .map(|(i, p)| fold_pair(p[0], p[1], domain.twiddle(round, i).inverse(), alpha))
        .collect()
}
