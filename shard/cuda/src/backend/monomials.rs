//! Groups a chip's monomials by their common factors. The rest of a group is a linear combination,
//! which is linear in the round's variable too. A monomial therefore costs two products for a pair
//! of rows, and only a group is evaluated at every point of the round polynomial.

use super::layout::{NO_SOURCE, TermGroup};
use obelysk_protocol::circuit::expr::MAX_DEGREE;
use obelysk_protocol::field::QM31;

/// Maximum number of monomials in a group. A thread evaluates whole groups, and multiplying by the
/// common factors costs about as much as three monomials.
const MAX_GROUP_TERMS: u32 = 16;
/// Approximate number of instructions for a pair of rows: those of a monomial and those of a group.
const TERM_COST: usize = 96;
const GROUP_COST: usize = 256;

/// A coefficient times the sources with these indices, which end with any [`NO_SOURCE`].
pub(super) struct Monomial {
    pub(super) coef: QM31,
    pub(super) factors: [u32; MAX_DEGREE],
}

/// Monomials in the form that `chip.cu` interprets.
#[derive(Default)]
pub(super) struct GroupedMonomials {
    pub(super) groups: Vec<TermGroup>,
    /// The coefficient and the source of each term of the groups' linear combinations.
    pub(super) coefs: Vec<QM31>,
    pub(super) factors: Vec<u32>,
}

impl GroupedMonomials {
    /// Groups monomials over `source_count` sources. Each monomial keeps its rarest factor for the
    /// linear combination, because the others are more likely to be shared.
    pub(super) fn new(mut monomials: Vec<Monomial>, source_count: usize) -> Self {
        let mut uses = vec![0u32; source_count];
        for &factor in monomials.iter().flat_map(|monomial| &monomial.factors) {
            if factor != NO_SOURCE {
                uses[factor as usize] += 1;
            }
        }
        let uses_of = |factor: u32| uses.get(factor as usize).copied().unwrap_or(u32::MAX);
        for monomial in &mut monomials {
            monomial.factors.sort_unstable_by_key(|&f| (uses_of(f), f));
        }
        monomials.sort_by_key(|monomial| [monomial.factors[1], monomial.factors[2]]);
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
        grouped
    }

    /// Returns whether a monomial has three factors.
    pub(super) fn is_cubic(&self) -> bool {
        self.groups.iter().any(|group| group.common[1] != NO_SOURCE)
    }

    /// Returns the approximate number of instructions of an average group for a pair of rows.
    pub(super) fn group_cost(&self) -> usize {
        GROUP_COST + TERM_COST * self.coefs.len() / self.groups.len().max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::field::ONE;

    fn grouped(factors: impl IntoIterator<Item = [u32; 3]>) -> GroupedMonomials {
        let monomial = |factors| Monomial { coef: ONE, factors };
        GroupedMonomials::new(factors.into_iter().map(monomial).collect(), 100)
    }

    #[test]
    fn common_factors_are_multiplied_once() {
        let none = NO_SOURCE;
        let quadratic = grouped([[0, 1, none], [1, 2, none], [1, 1, none], [2, none, none]]);
        let common: Vec<_> = quadratic.groups.iter().map(|group| group.common).collect();
        assert_eq!(common, [[1, none], [none, none]]);
        assert_eq!(quadratic.factors, [0, 2, 1, 2]);
        let cubic = grouped([[0, 1, 2], [0, 1, 3], [0, 4, 4]]);
        assert_eq!(cubic.groups.len(), 2);
        assert!(cubic.is_cubic() && !quadratic.is_cubic());
    }

    #[test]
    fn long_groups_are_split_and_keep_every_monomial() {
        let monomials = grouped((1..41).map(|i| [0, i, NO_SOURCE]));
        let ranges: Vec<_> = monomials.groups.iter().map(|g| g.first..g.end).collect();
        assert_eq!(ranges, [0..16, 16..32, 32..40]);
        assert!(monomials.factors.into_iter().eq(1..41));
    }
}
