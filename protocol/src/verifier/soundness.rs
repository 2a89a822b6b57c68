//! Computes the soundness budget of a proof (`docs/specification/soundness.md` §8). Each challenge
//! contributes its round-by-round error in the unique-decoding regime, without conjectures, plus
//! the grinding bits directly before it. The proof's security is the minimum over all challenges.

use super::aggregate::MINIMUM_SECURITY_BITS;
use super::hiding::{equation_count, max_pads};
use super::opening::{
    OpeningShape, combined_bits, masked_all_bits, masked_fork_bits, row_bits, stretched_bits,
};
use super::plan::item_count;
use super::proof::opening_shape;
use super::registered::Registered;
use crate::circuit::Segments;
use crate::circuit::continued::Text;
use crate::circuit::segment::Circuit;
use crate::circuit::table::MAX_TUPLE;
use crate::field::P;

pub use super::ungrouped::budget;

/// The soundness error of one challenge (or kind of challenge), in one segment or in the aggregated
/// opening.
#[derive(Clone, Debug, PartialEq)]
pub struct Entry {
    /// Segment name.
    pub segment: String,
    /// Name of the challenge and formula of its error, in which `q` is the size of the challenge
    /// field, `(2^31 - 1)^4`.
    pub challenge: String,
    /// -log2 of its error.
    pub bits: f64,
    /// Grinding bits directly before the challenge.
    pub grinding: u32,
}

/// The segment name of the entries from [`opening_budget`].
pub const JOINT: &str = "all segments";

/// Lists every challenge in a span's fork. `lookup_grinding` is the number of grinding bits that it
/// costs to redraw the first of them.
pub(super) fn span_budget(
    model: &Registered,
    circuit: &Circuit,
    lookup_grinding: u32,
) -> Vec<Entry> {
    fork_budget(model, circuit, lookup_grinding, |shape| match model.epoch {
        Some(_) => masked_fork_bits(shape, equation_count(circuit), max_pads(&shape.params)),
        None => row_bits(shape),
    })
}

/// Like [`span_budget`], for a fork that ends with the challenges that `opening` lists.
pub(super) fn fork_budget(
    model: &Registered,
    circuit: &Circuit,
    lookup_grinding: u32,
    opening: impl FnOnce(&OpeningShape) -> Vec<(String, f64, u32)>,
) -> Vec<Entry> {
    let log_q = 4.0 * f64::from(P).log2();
    let mut entries = Vec::new();
    let seed_bits = model.security.seed_grinding_for(circuit);
    let mut add_entry = |challenge: String, bits: f64, grinding: u32| {
        entries.push(Entry {
            segment: circuit.name.clone(),
            challenge,
            bits,
            grinding,
        });
    };
    if circuit.tree_log() > 0 {
        // Alpha and beta turn looked-up tuples into LogUp denominators. Only boundary values
        // lie between the seed and these two, so the seed's grinding protects both.
        add_entry(
            "alpha, beta: (tuple + 1) leaves / q".into(),
            lookup_bits(circuit),
            lookup_grinding,
        );
    }
    // With hidden weights, the one-time mask that both neighbours add to a boundary's values
    // takes one more coordinate.
    let boundary_vars = circuit
        .boundaries()
        .map(|(vars, _)| vars)
        .into_iter()
        .max()
        .unwrap_or(0)
        + usize::from(model.has_hidden_weights());
    add_entry(
        "boundary point: variables/q".into(),
        log_q - (boundary_vars.max(1) as f64).log2(),
        seed_bits,
    );
    if model.security.is_stretched {
        for (name, bits, grinding) in stretched_bits(&model.opening()) {
            add_entry(name, bits, grinding);
        }
        return entries;
    }
    if circuit.tree_log() > 0 {
        // Mu batches a layer's numerator and denominator claims.
        add_entry("logup layer merge and mu: 2/q".into(), log_q - 1.0, 0);
        add_entry("logup round: 4/q".into(), log_q - 2.0, 0);
    }
    add_entry(
        "rho as zerocheck and accumulator point: variables/q".into(),
        log_q - (circuit.rho_len().max(1) as f64).log2(),
        0,
    );
    // Each lambda batches the claims of one sumcheck. Each gamma batches the claims on weight
    // matrices or on function tables for the opening.
    add_entry(
        "product lambda: products/q".into(),
        log_q - (circuit.products.len().max(1) as f64).log2(),
        0,
    );
    add_entry("product round: 3/q".into(), log_q - 3f64.log2(), 0);
    add_entry(
        "final lambda: items/q".into(),
        log_q - (item_count(circuit) as f64).log2(),
        0,
    );
    // The round has degree 4, and false column values can cancel for one more challenge value.
    add_entry("final round: 5/q".into(), log_q - 5f64.log2(), 0);
    add_entry(
        "gamma: log2(matrices)/q".into(),
        log_q - (circuit.matrices.len().max(2) as f64).log2().log2(),
        0,
    );
    if circuit.function_claims() > 0 {
        let claims = circuit.function_claims().max(2) as f64;
        add_entry(
            "tables.gamma: log2(claims)/q".into(),
            log_q - claims.log2().log2(),
            0,
        );
    }
    let shape = opening_shape(circuit, &model.opening());
    for (name, bits, grinding) in opening(&shape) {
        add_entry(name, bits, grinding);
    }
    entries
}

/// Returns -log2 of the error of a segment's lookup challenges, alpha and beta.
pub(super) fn lookup_bits(circuit: &Circuit) -> f64 {
    let leaves = (circuit.tree_log() as f64).exp2();
    4.0 * f64::from(P).log2() - (leaves * (MAX_TUPLE + 1) as f64).log2()
}

/// Lists every challenge of a group's opening, in a proof with these segments. It counts the
/// oracles of the whole proof, which bounds the error of any group's opening.
#[must_use]
pub fn opening_budget(model: &Registered, segments: Segments) -> Vec<Entry> {
    opening_budget_with(model, segments, 0)
}

/// Like [`opening_budget`], also for a link of a continued proof, in which each layer adds at most
/// three oracles. Their row challenges and their γ are stronger than θ.
pub(super) fn opening_budget_of(model: &Registered, text: Text<'_>) -> Vec<Entry> {
    let states = 3 * model.descriptor.layer_count() * usize::from(text.prefix.is_some());
    opening_budget_with(model, model.segments(text.input), states)
}

fn opening_budget_with(model: &Registered, segments: Segments, states: usize) -> Vec<Entry> {
    // Committed function tables add at most one oracle per segment.
    let registered_segments = model.roots.len();
    let weight_oracles = model.roots.iter().flatten().count();
    let value_and_table_oracles = registered_segments * (1 + usize::from(model.tables.is_some()));
    let later_passes = model.descriptor.layer_count() * (segments.passes() - 1);
    let oracles = value_and_table_oracles + weight_oracles + 2 * later_passes + states;
    let entry = |(challenge, bits, grinding)| Entry {
        segment: JOINT.to_owned(),
        challenge,
        bits,
        grinding,
    };
    let challenges = if model.security.is_stretched {
        stretched_bits(&model.opening())
    } else if model.has_hidden_weights() {
        masked_all_bits(&model.opening(), registered_segments, oracles)
    } else {
        combined_bits(&model.opening(), oracles)
    };
    challenges.into_iter().map(entry).collect()
}

/// Returns the minimum of error bits plus grinding bits over all challenges. Returns NaN, meaning
/// no guarantee, if any entry is NaN or the list is empty.
#[must_use]
pub fn minimum(entries: &[Entry]) -> f64 {
    entries
        .iter()
        .map(|entry| entry.bits + f64::from(entry.grinding))
        .reduce(weaker)
        .unwrap_or(f64::NAN)
}

/// Returns the smaller of two security levels in bits. Unlike [`f64::min`], it returns NaN if
/// either is NaN.
#[must_use]
pub fn weaker(a: f64, b: f64) -> f64 {
    if a.is_nan() || a <= b { a } else { b }
}

/// Returns whether a proof with this many bits of security may be accepted. NaN is not sufficient.
#[must_use]
pub fn is_sufficient(bits: f64) -> bool {
    bits >= MINIMUM_SECURITY_BITS
}

/// Returns `-log2` of the sum of all errors, grinding included.
#[must_use]
pub fn total(entries: &[Entry]) -> f64 {
    -entries
        .iter()
        .map(|entry| (-(entry.bits + f64::from(entry.grinding))).exp2())
        .sum::<f64>()
        .log2()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nan_security_is_never_sufficient() {
        let entry = |bits| Entry {
            segment: String::new(),
            challenge: String::new(),
            bits,
            grinding: 8,
        };
        assert!(is_sufficient(minimum(&[entry(100.0), entry(88.0)])));
        assert!(!is_sufficient(minimum(&[entry(100.0), entry(87.9)])));
        for entries in [[100.0, f64::NAN], [f64::NAN, 100.0]].map(|bits| bits.map(entry)) {
            assert!(!is_sufficient(minimum(&entries)) && minimum(&entries).is_nan());
        }
        assert!(!is_sufficient(minimum(&[])));
        assert!(
            !is_sufficient(weaker(f64::NAN, 120.0))
                && !is_sufficient(weaker(120.0, f64::NAN))
                && is_sufficient(weaker(120.0, 97.0))
        );
    }
}
