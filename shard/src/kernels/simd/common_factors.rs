//! Finds the factors that many quadratic monomials share, such as a mask, a cosine or a norm's scale.
//!
//! `sum_i w_i a b_i` is `a (sum_i w_i b_i)`. The inner sum is linear, so it is computed once before
//! the sumcheck, which then has one product and two vectors instead of one of each per monomial.

use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::field::QM31;
use std::collections::BTreeMap;

/// The fewest monomials for which this saves time and memory. Both vectors of the product are in
/// the extension field a round earlier than a monomial's would be.
const MIN_MONOMIALS: usize = 4;

/// A coefficient and the factors that it multiplies.
pub(super) type Monomial = (QM31, Vec<Source>);

/// A sum of monomials, regrouped.
pub(super) struct Factored {
    /// Each common factor, with the linear combination that it multiplies.
    pub products: Vec<(Source, Vec<(Source, QM31)>)>,
    pub others: Vec<Monomial>,
}

/// Assigns each quadratic monomial to the more frequent of its factors.
pub(super) fn factor_out(monomials: &[Monomial]) -> Factored {
    let mut counts: BTreeMap<Source, usize> = BTreeMap::new();
    for &factor in monomials
        .iter()
        .filter(|(_, factors)| factors.len() == 2)
        .flat_map(|(_, factors)| factors)
    {
        *counts.entry(factor).or_default() += 1;
    }
    let mut groups: BTreeMap<Source, Vec<(Source, QM31)>> = BTreeMap::new();
    let mut others = Vec::new();
    for (weight, factors) in monomials {
        match factors[..] {
            [a, b] if counts[&a] > counts[&b] => groups.entry(a).or_default().push((b, *weight)),
            [a, b] => groups.entry(b).or_default().push((a, *weight)),
            _ => others.push((*weight, factors.clone())),
        }
    }
    let (products, small): (Vec<_>, Vec<_>) = groups
        .into_iter()
        .partition(|(_, terms)| terms.len() >= MIN_MONOMIALS);
    for (a, terms) in small {
        others.extend(terms.into_iter().map(|(b, weight)| (weight, vec![a, b])));
    }
    Factored { products, others }
}
