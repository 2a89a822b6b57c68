//! Defines the expressions in constraints and lookups: integer linear combinations of products of
//! at most three sources.
//!
//! An expression is always kept in normal form, as a sum of monomials. Every prover backend
//! evaluates this form, the verifier evaluates it at one point, and the builder's interval check
//! bounds it, so there is no second representation to keep consistent.

use std::cmp::Ordering;
use std::iter::Sum;
use std::ops::{Add, Mul, Sub};

use smallvec::SmallVec;

/// Maximum degree of a constraint or lookup input, counting committed and public sources together.
pub const MAX_DEGREE: usize = 3;

/// A value that an expression reads in each row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// A committed column. A column with fewer variables (a *prefix column*) is indexed by the low
    /// bits of the row.
    Col(u32),
    /// A registered per-channel parameter of one block, indexed by the row's bits above the token
    /// axis.
    Param(u32),
    /// A public column of the circuit.
    Public(u32),
    /// The public attention mask, indexed by (query, head, key): 1 where the query may attend to
    /// the key.
    Mask,
    /// An uncommitted column whose values are proved by the product sumcheck. It must be alone in
    /// its monomial.
    Sum(u32),
}

impl Source {
    /// Returns whether the verifier can evaluate this source without an opening.
    #[must_use]
    pub fn is_public(self) -> bool {
        !matches!(self, Self::Col(_) | Self::Sum(_))
    }

    /// Orders sources by kind and then by index, so that comparing two takes no branch.
    #[inline]
    fn rank(self) -> u64 {
        let (kind, index) = match self {
            Self::Col(i) => (0, i),
            Self::Param(i) => (1, i),
            Self::Public(i) => (2, i),
            Self::Mask => (3, 0),
            Self::Sum(i) => (4, i),
        };
        kind << u32::BITS | u64::from(index)
    }
}

impl Ord for Source {
    #[inline]
    fn cmp(&self, other: &Self) -> Ordering {
        self.rank().cmp(&other.rank())
    }
}

impl PartialOrd for Source {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// `coef` times the product of `factors` (sorted; empty for a constant).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Term<'a> {
    /// Integer coefficient.
    pub coef: i64,
    /// At most [`MAX_DEGREE`] sources.
    pub factors: &'a [Source],
}

impl Term<'_> {
    /// Returns whether all factors are public.
    #[must_use]
    pub fn is_public(&self) -> bool {
        self.factors.iter().all(|f| f.is_public())
    }
}

/// A sorted list of sources, and their coefficient. Monomials of provable degree are stored inline
/// to avoid allocations: a norm has hundreds of them, and each layer's circuit is built separately.
type Monomial = (SmallVec<Source, MAX_DEGREE>, i64);

/// Most expressions are one column or one constant, and need no allocation either.
type Monomials = SmallVec<Monomial, 1>;

fn linear(source: Source, coef: i64) -> Monomial {
    (SmallVec::from([source]), coef)
}

fn quadratic(a: Source, b: Source, coef: i64) -> Monomial {
    let (a, b) = if a <= b { (a, b) } else { (b, a) };
    (SmallVec::from([a, b]), coef)
}

/// A sum of monomials in canonical order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Expr {
    /// Sorted by their sources, without duplicates and without zero coefficients.
    monomials: Monomials,
}

impl Expr {
    /// A constant.
    #[must_use]
    pub fn constant(v: i64) -> Self {
        if v == 0 {
            return Self::default();
        }
        Self {
            monomials: [(SmallVec::new(), v)].into(),
        }
    }

    /// A committed column.
    #[must_use]
    pub fn col(id: u32) -> Self {
        Self::source(Source::Col(id))
    }

    /// Returns the linear combination `sum weight * column` of (column, weight) pairs.
    #[must_use]
    pub fn weighted(columns: impl IntoIterator<Item = (u32, i64)>) -> Self {
        Self::normalise(
            columns
                .into_iter()
                .map(|(id, weight)| linear(Source::Col(id), weight))
                .collect(),
        )
    }

    /// Returns `sum weight(i, j) left[i] right[j]` over all pairs of these columns.
    pub(super) fn bilinear(
        left: &[u32],
        right: &[u32],
        weight: impl Fn(usize, usize) -> i64,
    ) -> Self {
        let pairs = || {
            (0..left.len())
                .flat_map(|i| (0..right.len()).map(move |j| (i, j)))
                .filter(|&(i, j)| weight(i, j) != 0)
        };
        // The spare entry lets a constant be added without growing.
        let mut monomials = Vec::with_capacity(pairs().count() + 1);
        pairs().for_each(|(i, j)| {
            monomials.push(quadratic(
                Source::Col(left[i]),
                Source::Col(right[j]),
                weight(i, j),
            ));
        });
        Self::normalise(monomials.into())
    }

    /// A registered parameter.
    #[must_use]
    pub fn param(id: u32) -> Self {
        Self::source(Source::Param(id))
    }

    /// A public column.
    #[must_use]
    pub fn public(id: u32) -> Self {
        Self::source(Source::Public(id))
    }

    /// A sum: an uncommitted column that is computed by products.
    #[must_use]
    pub(crate) fn sum(id: u32) -> Self {
        Self::source(Source::Sum(id))
    }

    /// The attention mask.
    #[must_use]
    pub(crate) fn mask() -> Self {
        Self::source(Source::Mask)
    }

    /// An expression that consists of a single source.
    #[must_use]
    pub fn source(source: Source) -> Self {
        Self {
            monomials: [linear(source, 1)].into(),
        }
    }

    /// Sorts the monomials, merges those with equal sources, and drops those that cancel.
    fn normalise(mut monomials: Monomials) -> Self {
        let is_normal =
            monomials.iter().all(|m| m.1 != 0) && monomials.is_sorted_by(|a, b| a.0[..] < b.0[..]);
        if is_normal {
            return Self { monomials };
        }
        // The input is usually two sorted runs, which a stable sort merges in one pass.
        monomials.sort_by(|a, b| a.0.cmp(&b.0));
        monomials.dedup_by(|next, previous| {
            let equal = next.0 == previous.0;
            previous.1 += if equal { next.1 } else { 0 };
            equal
        });
        monomials.retain(|m| m.1 != 0);
        Self { monomials }
    }

    /// Multiplies the expression by an integer.
    #[must_use]
    pub fn scale(mut self, k: i64) -> Self {
        if k == 0 {
            return Self::default();
        }
        self.monomials.iter_mut().for_each(|m| m.1 *= k);
        self
    }

    /// Replaces every source by another.
    #[must_use]
    pub fn map_sources(mut self, map: impl Fn(Source) -> Source) -> Self {
        for (factors, _) in &mut self.monomials {
            factors.iter_mut().for_each(|source| *source = map(*source));
            factors.sort_unstable();
        }
        Self::normalise(self.monomials)
    }

    /// Returns the monomials in canonical order.
    pub fn terms(&self) -> impl ExactSizeIterator<Item = Term<'_>> {
        self.monomials.iter().map(|(factors, coef)| Term {
            coef: *coef,
            factors,
        })
    }

    /// Returns the memory that the monomials take.
    pub(super) fn heap_bytes(&self) -> usize {
        self.monomials.capacity() * size_of::<Monomial>()
    }

    /// Returns the largest number of factors in a monomial.
    #[must_use]
    pub(crate) fn degree(&self) -> usize {
        self.terms().map(|t| t.factors.len()).max().unwrap_or(0)
    }

    /// Returns all sources, sorted and without duplicates.
    #[must_use]
    pub fn sources(&self) -> Vec<Source> {
        let mut all: Vec<Source> = self.terms().flat_map(|t| t.factors).copied().collect();
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Replaces sources with constants, such as the entries of one table row, and merges the
    /// monomials that become equal.
    #[must_use]
    pub(crate) fn substitute(&self, values: &[(Source, i64)]) -> Self {
        // Most factors lie outside the range of the substituted sources, and need no search.
        let sources = values.iter().map(|&(source, _)| source);
        let (Some(first), Some(last)) = (sources.clone().min(), sources.max()) else {
            return self.clone();
        };
        let substitute_term = |term: Term<'_>| {
            let mut monomial: Monomial = (SmallVec::new(), term.coef);
            for &f in term.factors {
                let candidates = if first <= f && f <= last { values } else { &[] };
                match candidates.iter().find(|(s, _)| *s == f) {
                    Some((_, 0)) => return None,
                    Some((_, v)) => monomial.1 *= v,
                    None => monomial.0.push(f),
                }
            }
            Some(monomial)
        };
        // A case of a one-hot vector cancels most monomials, which then need no sorting.
        let monomials = self.terms().filter_map(substitute_term);
        Self::normalise(monomials.collect())
    }
}

impl Add for Expr {
    type Output = Self;
    fn add(mut self, mut other: Self) -> Self {
        if other.monomials.is_empty() {
            return self;
        }
        // One more monomial is the usual case, and needs no sorting.
        if let [(factors, _)] = &other.monomials[..]
            && let Err(position) = self.monomials.binary_search_by(|m| m.0.cmp(factors))
        {
            self.monomials
                .insert(position, other.monomials.swap_remove(0));
            return self;
        }
        self.monomials.extend(other.monomials);
        Self::normalise(self.monomials)
    }
}

/// Normalises once at the end; adding the parts one at a time would take quadratic time.
impl Sum for Expr {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        let mut all = Monomials::new();
        parts.for_each(|e| all.extend(e.monomials));
        Self::normalise(all)
    }
}

impl Sub for Expr {
    type Output = Self;
    fn sub(self, mut other: Self) -> Self {
        other.monomials.iter_mut().for_each(|m| m.1 = -m.1);
        self.add(other)
    }
}

impl Mul for Expr {
    type Output = Self;
    fn mul(self, other: Self) -> Self {
        let mut out = Monomials::with_capacity(self.monomials.len() * other.monomials.len());
        for (left_factors, left_coef) in &self.monomials {
            out.extend(other.monomials.iter().map(|(right_factors, right_coef)| {
                if let ([a], [b]) = (&left_factors[..], &right_factors[..]) {
                    return quadratic(*a, *b, left_coef * right_coef);
                }
                let mut factors = left_factors.clone();
                right_factors
                    .iter()
                    .for_each(|&factor| factors.push(factor));
                factors.sort_unstable();
                (factors, left_coef * right_coef)
            }));
        }
        Self::normalise(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opposite_monomials_cancel() {
        let s = Expr::col(0);
        let t = Expr::col(1);
        let e = (Expr::constant(1) - s.clone()) * t.clone() + s.clone() * t.clone() - t;
        assert_eq!(e, Expr::default());
        assert_eq!((s.clone() * s).degree(), 2);
    }

    #[test]
    fn sources_are_ordered_by_kind_and_then_by_index() {
        let extremes = |kind: fn(u32) -> Source| [0, 1, u32::MAX].map(kind);
        let mut sources = [Source::Col, Source::Param, Source::Public]
            .map(extremes)
            .concat();
        sources.push(Source::Mask);
        sources.extend(extremes(Source::Sum));
        assert!(sources.is_sorted_by(|a, b| a < b));
    }

    #[test]
    fn every_way_to_build_an_expression_gives_one_form() {
        let left = [5, 1, 3];
        let right = [3, 0, 5, 9];
        let weight = |i: usize, j: usize| i as i64 - j as i64;
        let term =
            |i: usize, j: usize| (Expr::col(left[i]) * Expr::col(right[j])).scale(weight(i, j));
        let terms = || (0..12).map(|k| term(k / 4, k % 4));
        let sum: Expr = terms().sum();
        assert_eq!(sum.terms().len(), 9);
        assert_eq!(Expr::bilinear(&left, &right, weight), sum);
        assert_eq!(terms().rfold(Expr::constant(0), Add::add), sum);
        assert_eq!(terms().fold(sum, Sub::sub), Expr::default());
    }

    #[test]
    fn substituting_constants_merges_monomials() {
        let e = (Expr::constant(1) - Expr::col(0)) * Expr::col(1) + Expr::col(2);
        assert_eq!(
            e.substitute(&[(Source::Col(0), 1), (Source::Col(2), 7)]),
            Expr::constant(7)
        );
    }
}
