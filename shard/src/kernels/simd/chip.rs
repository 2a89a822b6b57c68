//! Runs the sumcheck of a chip group, the non-linear constraint monomials over columns of one size:
//! in the base field for the first round, and in the extension field afterwards.
//!
//! The outer loop runs over monomials and the inner loop over packs (16 SIMD lanes), in cache-sized
//! chunks, so there is no per-element dispatch.

mod periodic;

use super::SimdExt;
use super::combine::combination;
use super::common_factors::{Factored, Monomial, factor_out};
use super::ext::{bind, in_pairs, sum_tasks};
use super::proof::Column;
use super::shared::SharedPacks;
use crate::kernels::proof::Evals;
use crate::kernels::rows::derived_rows;
use crate::packed::wide::WideSum;
use crate::packed::{
    N_LANES, Packed, PackedM31, PackedQM31, Registers, Unit, cast_packs, cast_packs_mut, vectorised,
};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::{ONE, QM31, ZERO, signed_ext};
use periodic::PeriodicPart;
use std::borrow::Cow;

/// Number of output packs per parallel task.
const PACKS_PER_TASK: usize = 32;

/// The values of one source (a column that is a factor of some monomial) over all rows of its chip
/// group.
enum Rows {
    /// Base-field values, before any variable is bound. Shorter columns are repeated.
    Base(SharedPacks),
    /// Extension-field values, after the first variable is bound.
    Ext(SimdExt),
}

impl Rows {
    fn base(&self) -> Option<Cow<'_, [PackedM31]>> {
        match self {
            Self::Base(rows) => Some(in_pairs(rows)),
            Self::Ext(_) => None,
        }
    }

    fn ext(&self) -> Option<Cow<'_, [PackedQM31]>> {
        match self {
            Self::Base(_) => None,
            Self::Ext(rows) => Some(in_pairs(&rows.packs)),
        }
    }

    fn first(&self) -> QM31 {
        match self {
            Self::Base(rows) => rows[0].to_array()[0].into(),
            Self::Ext(rows) => rows.at(0),
        }
    }
}

/// The sumcheck state of a chip group.
pub struct Chip {
    /// The products with a common factor, and the other monomials.
    parts: Vec<Part>,
    periodic: Vec<PeriodicPart>,
}

/// Monomials whose sources are all in the same field.
struct Part {
    sources: Vec<Rows>,
    /// Each monomial's coefficient and the indices of its factors in `sources`.
    terms: Vec<(QM31, Vec<usize>)>,
    /// Number of variables that are not yet bound.
    unbound_vars: usize,
}

/// Repeats a column of `len` rows to fill `2^log` rows.
pub(super) fn repeat_column(values: &[PackedM31], len: usize, log: usize) -> Vec<PackedM31> {
    let n = 1usize << log;
    let packs = n.div_ceil(N_LANES);
    if len >= N_LANES {
        return (0..packs).map(|i| values[i % values.len()]).collect();
    }
    let lanes = values[0].to_array();
    let zero = obelysk_protocol::field::signed(0);
    let repeated: [_; N_LANES] = std::array::from_fn(|i| if i < n { lanes[i % len] } else { zero });
    vec![PackedM31::from_array(repeated); packs]
}

impl Chip {
    pub(super) fn new(
        registers: Registers,
        circuit: &Circuit,
        log: usize,
        terms: &[Monomial],
        columns: &[Column],
    ) -> Self {
        let rows = |source: Source| match circuit.witness_index(source).map(|index| &columns[index])
        {
            Some(col) if col.len == 1 << log => col.packs.clone(),
            Some(col) => repeat_column(&col.packs, col.len, log).into(),
            None => Column::from_vec(derived_rows(circuit, source, log)).packs,
        };
        let combine = |terms: &[(Source, QM31)]| {
            let rows: Vec<SharedPacks> = terms.iter().map(|&(source, _)| rows(source)).collect();
            let terms = rows
                .iter()
                .zip(terms)
                .map(|(rows, &(_, weight))| (&**rows, weight));
            combination(registers, 1 << log, &terms.collect::<Vec<_>>())
        };
        let Factored { products, others } = factor_out(terms);
        let pairs = products
            .par_iter()
            .map(|(common, terms)| [combine(&[(*common, ONE)]), combine(terms)]);
        let factored = Part::of_products(log, pairs.into_vec());
        let mut parts = vec![factored, Part::new(log, &others, &rows)];
        parts.retain(|part| !part.terms.is_empty());
        Self {
            parts,
            periodic: Vec::new(),
        }
    }

    /// Like [`Self::new`], for rounds whose weights are the eq vectors of `point`.
    pub(super) fn at_point(
        registers: Registers,
        circuit: &Circuit,
        point: &[QM31],
        terms: &[Monomial],
        columns: &[Column],
    ) -> Self {
        let (periodic, others) = periodic::split_off(registers, circuit, point, terms, columns);
        Self {
            periodic,
            ..Self::new(registers, circuit, point.len(), &others, columns)
        }
    }

    /// Returns the round polynomial at X = 0..=3, with the rows weighted by the eq vector `rest`.
    pub(super) fn round(&self, registers: Registers, rest: &SimdExt) -> Evals {
        let parts = self.parts.par_iter();
        let sums = sum_tasks(parts.map(|part| part.round(registers, rest)));
        let periodic = self.periodic.iter().map(|part| part.round(registers));
        periodic.fold(sums, |a, b| std::array::from_fn(|x| a[x] + b[x]))
    }

    /// Binds the lowest variable to `r`.
    pub(super) fn bind(&mut self, registers: Registers, r: QM31) {
        for part in &mut self.parts {
            part.bind(registers, r);
        }
        for mut part in std::mem::take(&mut self.periodic) {
            match part.bind(registers, r) {
                Some(linear) => self.parts.push(linear),
                None => self.periodic.push(part),
            }
        }
    }

    /// Returns the sum of the monomials once every variable is bound.
    pub(super) fn value(&self) -> QM31 {
        self.parts.iter().map(Part::value).sum()
    }
}

impl Part {
    /// Returns the sum of the products of these pairs.
    fn of_products(log: usize, pairs: Vec<[SimdExt; 2]>) -> Self {
        let product = |i| (ONE, vec![2 * i, 2 * i + 1]);
        Self {
            terms: (0..pairs.len()).map(product).collect(),
            sources: pairs.into_iter().flatten().map(Rows::Ext).collect(),
            unbound_vars: log,
        }
    }

    fn new(log: usize, terms: &[Monomial], rows: &(dyn Fn(Source) -> SharedPacks + Sync)) -> Self {
        let mut unique_sources: Vec<Source> =
            terms.iter().flat_map(|t| t.1.iter().copied()).collect();
        unique_sources.sort_unstable();
        unique_sources.dedup();
        let index = |s: &Source| unique_sources.binary_search(s).unwrap_or(0);
        let terms = terms
            .iter()
            .map(|(w, f)| (*w, f.iter().map(index).collect()))
            .collect();
        Self {
            sources: unique_sources
                .par_iter()
                .map(|&source| Rows::Base(rows(source)))
                .collect(),
            terms,
            unbound_vars: log,
        }
    }

    fn round(&self, registers: Registers, rest: &SimdExt) -> Evals {
        // All sources are in the same field, so one of these is empty.
        let base: Vec<_> = self.sources.iter().filter_map(Rows::base).collect();
        let ext: Vec<_> = self.sources.iter().filter_map(Rows::ext).collect();
        let tasks = rest.packs.par_chunks(PACKS_PER_TASK).enumerate().map(|(chunk, rest)| {
            let from = 2 * chunk * PACKS_PER_TASK;
            if ext.is_empty() {
                vectorised!(registers, U => {
                    let sources: Vec<_> = base.iter().map(|rows| cast_packs::<_, U>(&rows[from..])).collect();
                    chunk_sums::<U, PackedM31<U>>(&self.terms, &sources, cast_packs(rest))
                })
            } else {
                vectorised!(registers, U => {
                    let sources: Vec<_> = ext.iter().map(|rows| cast_packs::<_, U>(&rows[from..])).collect();
                    chunk_sums::<U, PackedQM31<U>>(&self.terms, &sources, cast_packs(rest))
                })
            }
        });
        let [at_0, at_1, leading, general @ ..] = sum_tasks(tasks);
        let at_2 = signed_ext(2) * (at_1 + leading) - at_0;
        let quadratic = [at_0, at_1, at_2, at_0 + signed_ext(3) * (at_2 - at_1)];
        std::array::from_fn(|x| quadratic[x] + general[x])
    }

    fn bind(&mut self, registers: Registers, r: QM31) {
        self.unbound_vars -= 1;
        let len = 1 << self.unbound_vars;
        let scales = self.take_coefficients();
        self.sources
            .par_iter_mut()
            .zip(&scales)
            .for_each(|(s, &scale)| {
                *s = Rows::Ext(match s {
                    Rows::Base(rows) => bind_base(registers, rows, len, r, scale),
                    Rows::Ext(rows) => bind(registers, rows, r),
                });
            });
    }

    /// Moves the coefficients of monomials to base-field sources that nothing else reads, so that later
    /// rounds need not multiply by them. Returns each source's scale.
    fn take_coefficients(&mut self) -> Vec<QM31> {
        let mut uses = vec![0; self.sources.len()];
        for &source in self.terms.iter().flat_map(|(_, factors)| factors) {
            uses[source] += 1;
        }
        let is_free =
            |&&source: &&usize| uses[source] == 1 && matches!(self.sources[source], Rows::Base(_));
        let mut scales = vec![ONE; self.sources.len()];
        for (coefficient, factors) in &mut self.terms {
            if let Some(&source) = factors.iter().find(is_free) {
                scales[source] = std::mem::replace(coefficient, ONE);
            }
        }
        scales
    }

    fn value(&self) -> QM31 {
        let values: Vec<QM31> = self.sources.iter().map(Rows::first).collect();
        self.terms.iter().fold(ZERO, |a, (w, f)| {
            a + f.iter().fold(*w, |p, &s| p * values[s])
        })
    }
}

/// Binds the lowest variable of base-field rows to `r` and scales them, which gives `len`
/// extension-field rows.
fn bind_base(registers: Registers, v: &[PackedM31], len: usize, r: QM31, scale: QM31) -> SimdExt {
    let mut out = SimdExt::unfilled(len);
    let v = in_pairs(v);
    vectorised!(registers, U => {
        let r = PackedQM31::<U>::broadcast(r * scale);
        let scale = (scale != ONE).then_some(PackedQM31::<U>::broadcast(scale));
        for (o, p) in cast_packs_mut(&mut out.packs).iter_mut().zip(cast_packs::<_, U>(&v).as_chunks::<2>().0) {
            let (even, odd) = p[0].deinterleave(p[1]);
            let step = r * (odd - even);
            *o = match scale {
                Some(scale) => step + scale * even,
                None => step + even,
            };
        }
    });
    out
}

/// Returns the weighted sums of the monomials over one task's packs. The monomials with two factors
/// give the first three sums: at X = 0, at X = 1 and of the leading coefficient. All others give
/// the last four, at X = 0..=3.
#[inline(always)]
fn chunk_sums<U: Unit, V: Packed<U>>(
    terms: &[(QM31, Vec<usize>)],
    sources: &[&[V]],
    weights: &[PackedQM31<U>],
) -> [QM31; 7] {
    let has_general = terms.iter().any(|(_, factors)| factors.len() != 2);
    let mut quadratic: Vec<[PackedQM31<U>; 3]> = crate::zeroed::vec(weights.len());
    let mut general: Vec<[PackedQM31<U>; 4]> =
        crate::zeroed::vec(usize::from(has_general) * weights.len());
    for (w, factors) in terms {
        let weight = (*w != ONE).then_some(PackedQM31::<U>::broadcast(*w));
        let w = PackedQM31::<U>::broadcast(*w);
        match *factors.as_slice() {
            [] => {}
            [a, b] => {
                for (i, sums) in quadratic.iter_mut().enumerate() {
                    let (a0, a1) = ends(sources[a], i);
                    let (b0, b1) = ends(sources[b], i);
                    let products = V::weighted_line_product([a0, a1], [b0, b1], weight.as_ref());
                    for (sum, &product) in sums.iter_mut().zip(&products) {
                        *sum += product;
                    }
                }
            }
            [first, ref others @ ..] => {
                for (i, sums) in general.iter_mut().enumerate() {
                    let mut products = line(sources[first], i);
                    for &factor in others {
                        for (product, &v) in products.iter_mut().zip(&line(sources[factor], i)) {
                            *product = *product * v;
                        }
                    }
                    for (sum, product) in sums.iter_mut().zip(&products) {
                        *sum += product.times(w);
                    }
                }
            }
        }
    }
    let mut out = [ZERO; 7];
    for (k, out) in out.iter_mut().enumerate() {
        let (values, stride, offset) = match k.checked_sub(3) {
            None => (quadratic.as_flattened(), 3, k),
            Some(x) => (general.as_flattened(), 4, x),
        };
        let mut sum = WideSum::zero();
        for (values, weight) in values.chunks_exact(stride).zip(weights) {
            sum.add_product(&values[offset], weight);
        }
        *out = sum.total();
    }
    out
}

/// Returns the values at X = 0 and 1 of the lines through adjacent elements in pair `i` of packs.
#[inline(always)]
fn ends<U: Unit, V: Packed<U>>(rows: &[V], i: usize) -> (V, V) {
    rows[2 * i].split(rows[2 * i + 1])
}

/// Like [`ends`], at X = 0..=3.
#[inline(always)]
fn line<U: Unit, V: Packed<U>>(rows: &[V], i: usize) -> [V; 4] {
    let (a, b) = ends(rows, i);
    let d = b - a;
    let c = b + d;
    [a, b, c, c + d]
}
