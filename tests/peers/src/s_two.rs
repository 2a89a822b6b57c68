//! Measures the circle FFT and the LogUp-GKR prover of stwo's SIMD backend.

use crate::{CODEWORD_LOG, COLUMNS, FRACTIONS_LOG, MESSAGE_LOG, best_rate, sample};
use stwo::core::channel::Blake2sChannel;
use stwo::core::fields::m31::M31;
use stwo::core::fields::qm31::QM31;
use stwo::core::poly::circle::CanonicCoset;
use stwo::prover::backend::simd::SimdBackend;
use stwo::prover::lookups::gkr_prover::{Layer, prove_batch};
use stwo::prover::lookups::mle::Mle;
use stwo::prover::poly::circle::{CircleCoefficients, PolyOps};

fn element(index: usize) -> M31 {
    M31::from_u32_unchecked(sample(index))
}

/// Returns codeword cells per second.
pub fn encode() -> f64 {
    let domain = CanonicCoset::new(CODEWORD_LOG as u32).circle_domain();
    let twiddles = SimdBackend::precompute_twiddles(domain.half_coset);
    let message =
        CircleCoefficients::<SimdBackend>::new((0..1 << MESSAGE_LOG).map(element).collect());
    best_rate(
        COLUMNS << CODEWORD_LOG,
        &vec![message; COLUMNS],
        |messages| {
            let codewords = messages
                .iter()
                .map(|message| message.evaluate_with_twiddles(domain, &twiddles));
            codewords.collect::<Vec<_>>()
        },
    )
}

/// Returns proved fractions per second. Their numerators are 1, for which stwo has a shortcut.
pub fn logup() -> f64 {
    let denominator = |i: usize| QM31::from_m31_array(std::array::from_fn(|k| element(4 * i + k)));
    let denominators = Mle::new((0..1 << FRACTIONS_LOG).map(denominator).collect());
    let leaves = Layer::<SimdBackend>::LogUpSingles { denominators };
    best_rate(1 << FRACTIONS_LOG, &leaves, |leaves| {
        prove_batch(&mut Blake2sChannel::default(), vec![leaves])
    })
}
