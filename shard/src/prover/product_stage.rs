//! Runs several rounds of the product sumcheck from one set of [tables](SumTable).
//!
//! A table sums monomials times `eq(point, y)`. A product's eq factor covers only some variables, and
//! the others get the coordinate 1/2, because `2 eq(1/2, X) = 1`. Products with the same point and
//! the same length share a table.

use crate::kernels::proof::{Evals, ProofKernels};
use crate::kernels::stages::{MonomialSum, StageKernels, SumTable};
use obelysk_protocol::field::{QM31, ZERO, eq_eval, signed};
use std::collections::BTreeMap;
use std::ops::Range;

const HALF: QM31 = QM31::from_u32_unchecked(1 << 30, 0, 0, 0);

/// The factor `eq(point, y[offset..])`. An empty point gives 1.
#[derive(Default)]
pub(super) struct EqPoint {
    pub offset: usize,
    pub point: Vec<QM31>,
}

/// An [`EqPoint`] as a multiple of an eq factor over all unbound variables.
pub(super) struct PaddedEq {
    pub scale: QM31,
    pub point: Vec<QM31>,
}

impl EqPoint {
    /// Binds the first variables to `kappa`, after which `vars` are left.
    pub(super) fn padded(&self, kappa: &[QM31], vars: usize) -> PaddedEq {
        let coordinate = |var: usize| self.point.get(var.checked_sub(self.offset)?).copied();
        let bound = kappa.get(self.offset..).unwrap_or_default();
        let count = bound.len().min(self.point.len());
        let unbound = (kappa.len()..).take(vars).map(coordinate);
        let halves = unbound.clone().filter(Option::is_none).count();
        PaddedEq {
            scale: eq_eval(&self.point[..count], &bound[..count]) * signed(1 << halves),
            point: unbound.map(|z| z.unwrap_or(HALF)).collect(),
        }
    }
}

/// The properties in which all products of a table agree.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProductShape {
    /// The number of variables in the circuit.
    pub vars: usize,
    /// The length of the vectors, which sparse and routed products have over fewer variables.
    pub len: usize,
    /// The index of the eq factor.
    pub eq: Option<usize>,
}

/// The weighted products of each shape, without their eq factor.
pub(super) type ProductsByShape<'a, E> = BTreeMap<ProductShape, Vec<(QM31, Vec<&'a E>)>>;

/// The tables of a range of rounds.
#[derive(Default)]
pub(super) struct Stage {
    pub rounds: Range<usize>,
    /// The tables, by the number of variables of their products.
    tables: BTreeMap<usize, Vec<SumTable>>,
}

impl Stage {
    /// Computes the tables of the rounds from those of `kappa` up to `end`.
    pub(super) fn new<K: ProofKernels>(
        kernels: &dyn StageKernels<K>,
        products: ProductsByShape<'_, K::Ext>,
        eqs: &[EqPoint],
        kappa: &[QM31],
        end: usize,
    ) -> Self {
        let no_eq = EqPoint::default();
        let shapes: Vec<_> = products.keys().copied().collect();
        let mut scales = Vec::new();
        let mut sums = Vec::new();
        for (shape, terms) in products {
            let eq = shape.eq.map_or(&no_eq, |i| &eqs[i]);
            let PaddedEq { scale, point } = eq.padded(kappa, shape.len.ilog2() as usize);
            scales.push(scale);
            sums.push(MonomialSum { point, terms });
        }
        let mut stage = Self {
            rounds: kappa.len()..end,
            tables: BTreeMap::new(),
        };
        for ((shape, scale), table) in shapes.iter().zip(scales).zip(kernels.vector_tables(&sums)) {
            stage.add(shape.vars, table.scaled(scale));
        }
        stage
    }

    /// Adds the table of products over `vars` variables.
    pub(super) fn add(&mut self, vars: usize, table: SumTable) {
        self.tables.entry(vars).or_default().push(table);
    }

    /// Returns the sum of the round polynomials.
    pub(super) fn round(&self) -> Evals {
        let rounds = self.tables.values().flatten().map(SumTable::round);
        rounds.fold([ZERO; 4], |sum, evals| {
            std::array::from_fn(|x| sum[x] + evals[x])
        })
    }

    /// Binds variable `j`. Returns the sum of the products whose last variable it is.
    pub(super) fn bind(&mut self, j: usize, r: QM31) -> QM31 {
        self.tables.values_mut().flatten().for_each(|it| it.bind(r));
        let finished = self.tables.remove(&(j + 1)).unwrap_or_default();
        finished.iter().fold(ZERO, |sum, table| sum + table.value())
    }
}
