//! Computes the soundness budget of `docs/specification/pool-proof.md`, section 5: each challenge's
//! error in the unique-decoding regime. It relies on no conjecture about codes.

use crate::circuit::CONSTRAINTS;
use crate::shape::{CELLS, COMBINING_LOG, DEGREE, GRINDING, QUERIES, STEP_LOG, WORD_LOG};
use obelysk_protocol::field::P;

/// Returns each challenge's name and security in bits: −log2 of its error, including any grinding
/// directly before it. The challenge α combines the constraints, ρ is the point at which they are
/// tested, and θ combines the committed rows.
#[must_use]
pub fn budget() -> [(&'static str, f64); 5] {
    // A challenge is one of `P^4` extension-field elements, of which `count` let a false proof
    // pass.
    let bits_for_bad_challenges = |count: usize| 4.0 * f64::from(P).log2() - (count as f64).log2();
    let codeword_length = 1usize << WORD_LOG;
    // Two codewords agree at no more than `CELLS` positions, so a word that is outside the
    // unique-decoding radius passes one query with at most this probability.
    let pass_probability = (codeword_length + CELLS) as f64 / (2 * codeword_length) as f64;
    [
        ("α", bits_for_bad_challenges(CONSTRAINTS - 1)),
        ("ρ", bits_for_bad_challenges(STEP_LOG)),
        ("each round", bits_for_bad_challenges(DEGREE)),
        (
            "θ",
            bits_for_bad_challenges(COMBINING_LOG * (codeword_length + 1)),
        ),
        (
            "positions",
            f64::from(GRINDING) - QUERIES as f64 * pass_probability.log2(),
        ),
    ]
}

/// Returns the security level in bits, which is that of the weakest challenge.
#[must_use]
pub fn security_bits() -> f64 {
    budget()
        .iter()
        .fold(f64::INFINITY, |min_bits, (_, bits)| min_bits.min(*bits))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_reaches_100_bits_and_matches_the_documentation() {
        assert!(security_bits() >= 100.0);
        let document = include_str!("../../../docs/specification/pool-proof.md");
        for (name, bits) in budget() {
            let row_start = format!("| {name} |");
            let row_end = format!("| {:.1} |", (bits * 10.0).floor() / 10.0);
            assert!(
                document
                    .lines()
                    .any(|line| line.starts_with(&row_start) && line.ends_with(&row_end)),
                "{row_start} .. {row_end}"
            );
        }
    }
}
