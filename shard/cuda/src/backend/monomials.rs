//! Groups the monomials of a sum by their common factors. The rest of a group is a linear
//! combination, so a whole group needs only one Gram matrix.

use super::layout::{NO_SOURCE, TermGroup};
use obelysk_protocol::circuit::expr::MAX_DEGREE;
use obelysk_protocol::field::QM31;
use std::collections::BTreeMap;

/// Maximum number of monomials in a group. A warp evaluates whole groups, and their Gram matrix
/// costs about as much as one monomial. The kernel has room for 30.
const MAX_GROUP_TERMS: u32 = 8;

/// A coefficient times the factors with these indices, which end with any [`NO_SOURCE`].
struct Monomial {
    coef: QM31,
    factors: [u32; MAX_DEGREE],
}

/// Monomials in the form that `sum_tables.cu` interprets.
#[derive(Default)]
pub(super) struct GroupedMonomials {
    /// The groups, with the cubic ones first.
    pub(super) groups: Vec<TermGroup>,
    /// The coefficient and the factor of each term of the groups' linear combinations.
    pub(super) coefs: Vec<QM31>,
    pub(super) factors: Vec<u32>,
}

impl GroupedMonomials {
    /// Describes a linear combination of consecutive factors.
    pub(super) fn linear(coefs: Vec<QM31>) -> Self {
        let end = coefs.len() as u32;
        Self {
            groups: vec![TermGroup {
                first: 0,
                end,
                common: [NO_SOURCE; 2],
            }],
            coefs,
            factors: (0..end).collect(),
        }
    }

    /// Groups monomials, and lists their distinct factors, which `key` tells apart. Each monomial
    /// keeps its rarest factor for the linear combination, because the others are more likely to be
    /// shared.
    pub(super) fn new<F: Copy, K: Ord>(
        terms: &[(QM31, Vec<F>)],
        key: impl Fn(&F) -> K,
    ) -> (Self, Vec<F>) {
        let mut indices = BTreeMap::new();
        let mut distinct = Vec::new();
        let mut uses: Vec<u32> = Vec::new();
        let monomial = |(coef, own): &(QM31, Vec<F>)| {
            let mut factors = [NO_SOURCE; MAX_DEGREE];
            for (slot, factor) in factors.iter_mut().zip(own) {
                *slot = *indices.entry(key(factor)).or_insert_with(|| {
                    distinct.push(*factor);
                    uses.push(0);
                    distinct.len() as u32 - 1
                });
                uses[*slot as usize] += 1;
            }
            let coef = *coef;
            Monomial { coef, factors }
        };
        let mut monomials: Vec<_> = terms.iter().map(monomial).collect();
        let uses_of = |factor: u32| uses.get(factor as usize).copied().unwrap_or(u32::MAX);
        for monomial in &mut monomials {
            monomial.factors.sort_unstable_by_key(|&f| (uses_of(f), f));
        }
        monomials.sort_by_key(|monomial| [monomial.factors[2], monomial.factors[1]]);
        let mut grouped = Self::default();
        for Monomial { coef, factors } in monomials {
            let [rarest, common @ ..] = factors;
            let first = grouped.coefs.len() as u32;
            match grouped.groups.last_mut() {
                Some(last) if last.common == common && last.end - last.first < MAX_GROUP_TERMS => {
                    last.end += 1;
                }
                _ => grouped.groups.push(TermGroup {
                    first,
                    end: first + 1,
                    common,
                }),
            }
            grouped.coefs.push(coef);
            grouped.factors.push(rarest);
        }
        (grouped, distinct)
    }

    /// Returns the most factors of any monomial.
    pub(super) fn degree(&self) -> usize {
        let common = self.groups.first().map_or([NO_SOURCE; 2], |it| it.common);
        let has_factor = self.factors.iter().any(|&factor| factor != NO_SOURCE);
        usize::from(has_factor) + common.iter().filter(|&&it| it != NO_SOURCE).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::field::ONE;

    fn grouped(factors: impl IntoIterator<Item = Vec<u32>>) -> GroupedMonomials {
        let terms: Vec<_> = factors.into_iter().map(|own| (ONE, own)).collect();
        GroupedMonomials::new(&terms, |&factor| factor).0
    }

    #[test]
    fn common_factors_are_multiplied_once() {
        let none = NO_SOURCE;
        let quadratic = grouped([vec![0, 1], vec![1, 2], vec![1, 1], vec![2]]);
        let common: Vec<_> = quadratic.groups.iter().map(|group| group.common).collect();
        assert_eq!(common, [[1, none], [none, none]]);
        assert_eq!(quadratic.factors, [0, 2, 1, 2]);
        let cubic = grouped([vec![0, 1, 2], vec![0, 1, 3], vec![0, 4, 4]]);
        assert_eq!(cubic.groups.len(), 2);
        assert_eq!([quadratic.degree(), cubic.degree()], [2, 3]);
    }

    #[test]
    fn long_groups_are_split_and_keep_every_monomial() {
        let monomials = grouped((1..21).map(|i| vec![0, i]));
        let ranges: Vec<_> = monomials.groups.iter().map(|g| g.first..g.end).collect();
        assert_eq!(ranges, [0..8, 8..16, 16..20]);
        assert!(monomials.factors.into_iter().eq(1..21));
    }
}
