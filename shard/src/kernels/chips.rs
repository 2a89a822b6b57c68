//! Runs the final sumcheck on a CPU: one round at a time, with one vector for each linear group.

use super::proof::{EqVector, Evals, FinalRounds, FinalSums, ProofKernels, Sum};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::{QM31, signed};
use obelysk_protocol::verifier::plan::{ChipGroup, LinearGroup, Plan};

/// The kernels for one round of a linear group or of a chip group. A parameter `rest` is the eq
/// vector of the variables after the current one, `X`.
pub(crate) trait ChipKernels: ProofKernels {
    /// The sumcheck state of a chip group: the non-linear constraint terms over columns of one
    /// size.
    type Chip: Send + Sync;

    /// Drops the lowest variable of an eq vector: `out[i] = v[2i] + v[2i+1]`.
    fn drop_low(&self, v: &Self::Ext) -> Self::Ext;
    /// Returns `sum_k coef_k column_k` for columns of length `2^n`.
    fn combine(&self, n: usize, terms: &[(&Self::Base, QM31)]) -> Self::Ext;
    /// `sum_i rest[i] l(X, i)` at X = 0, 1 for `l(X, i) = (1-X) l[2i] + X l[2i+1]`.
    fn linear_round(&self, rest: &Self::Ext, l: &Self::Ext) -> [QM31; 2];
    /// Prepares the sumcheck of the non-linear monomials over `2^log_size` rows.
    fn chip(
        &self,
        circuit: &Circuit,
        log_size: usize,
        terms: &[(QM31, Vec<Source>)],
        columns: &[Self::Base],
    ) -> Self::Chip;
    /// Like [`Self::chip`], for a caller that passes `eq(point[j + 1..])` as `rest` in round `j`.
    fn chip_at(
        &self,
        circuit: &Circuit,
        point: &[QM31],
        terms: &[(QM31, Vec<Source>)],
        columns: &[Self::Base],
    ) -> Self::Chip {
        self.chip(circuit, point.len(), terms, columns)
    }
    /// `sum_i rest[i] sum_t coef_t prod sources(X, i)` at X = 0..=3.
    fn chip_round(&self, chip: &Self::Chip, rest: &Self::Ext) -> Evals;
    /// Binds the lowest variable.
    fn chip_fold(&self, chip: &mut Self::Chip, r: QM31);
    /// Returns the sum of the monomials once every variable is bound.
    fn chip_value(&self, chip: &Self::Chip) -> QM31;
}

/// The polynomial that a group sums: a linear combination of columns, or a chip's constraints.
enum Summand<K: ChipKernels> {
    Linear(K::Ext),
    Chip(K::Chip),
}

struct Group<K: ChipKernels> {
    vars: usize,
    /// The eq vector of the coordinates that come after the latest round.
    eq_rest: K::Ext,
    summand: Summand<K>,
}

/// Implements [`FinalRounds`] with [`ChipKernels`].
pub(super) struct SingleRounds<'a, K: ChipKernels> {
    backend: &'a K,
    circuit: &'a Circuit,
    columns: &'a [K::Base],
    groups: Vec<Group<K>>,
}

impl<'a, K: ChipKernels> SingleRounds<'a, K> {
    pub(super) fn new(
        backend: &'a K,
        circuit: &'a Circuit,
        plan: &Plan,
        columns: &'a [K::Base],
    ) -> Self {
        let combination = |group: &LinearGroup| {
            let terms = group.terms.iter();
            let terms: Vec<_> = terms.map(|&(id, w)| (&columns[id as usize], w)).collect();
            backend.combine(group.point.len(), &terms)
        };
        let linear = plan.linear.par_iter().map(combination).into_vec();
        let linear_points = plan.linear.iter().map(|group| &group.point);
        let points = linear_points.chain(plan.chips.iter().map(|group| &group.point));
        let eq_vectors: Vec<_> = points.map(|point| EqVector::new(point)).collect();
        let chip =
            |group: &ChipGroup| backend.chip_at(circuit, &group.point, &group.terms, columns);
        let chips = plan.chips.iter().map(chip).map(Summand::Chip);
        let summands = linear.into_iter().map(Summand::Linear).chain(chips);
        let eqs = eq_vectors.iter().zip(backend.eq_all(&eq_vectors));
        let groups = eqs.zip(summands).map(|((eq, eq_rest), summand)| Group {
            vars: eq.vars,
            eq_rest,
            summand,
        });
        Self {
            backend,
            circuit,
            columns,
            groups: groups.collect(),
        }
    }

    /// Returns the values at `r` of the columns with as many variables.
    fn column_values(&self, r: &[QM31]) -> Vec<QM31> {
        let columns = self.circuit.columns.iter().zip(self.columns);
        let mut bound = columns.filter(|(it, _)| it.log_size == r.len()).peekable();
        if bound.peek().is_none() {
            return Vec::new();
        }
        let eq = self.backend.eq(r);
        let sums: Vec<_> = bound.map(|(_, column)| Sum::Column(column, &eq)).collect();
        let values = self.backend.round_sums(&sums);
        values.iter().map(|value| value[0]).collect()
    }
}

impl<K: ChipKernels> FinalRounds for SingleRounds<'_, K> {
    fn sums(&mut self, r: &[QM31]) -> FinalSums {
        let backend = self.backend;
        self.groups.retain(|group| r.len() <= group.vars);
        if let Some(&challenge) = r.last() {
            let mut linear = Vec::new();
            for group in &mut self.groups {
                match &mut group.summand {
                    Summand::Linear(vector) => linear.push(vector),
                    Summand::Chip(chip) => backend.chip_fold(chip, challenge),
                }
            }
            backend.fold_all(&mut linear, challenge);
        }
        let evals = |group: &mut Group<K>| {
            if r.len() < group.vars {
                group.eq_rest = backend.drop_low(&group.eq_rest);
            }
            match (&group.summand, r.len() < group.vars) {
                (Summand::Linear(vector), true) => {
                    let [at_0, at_1] = backend.linear_round(&group.eq_rest, vector);
                    [0, 1, 2, 3].map(|x| at_0 + (at_1 - at_0) * signed(x))
                }
                (Summand::Linear(vector), false) => [backend.first(vector); 4],
                (Summand::Chip(chip), true) => backend.chip_round(chip, &group.eq_rest),
                (Summand::Chip(chip), false) => [backend.chip_value(chip); 4],
            }
        };
        FinalSums {
            groups: self.groups.par_iter_mut().map(evals).into_vec(),
            columns: self.column_values(r),
        }
    }
}
