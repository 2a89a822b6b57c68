//! Batches all claims of a segment into the summand and the claimed sum of the final sumcheck. The
//! structure of the batch depends only on the circuit. Linear terms are grouped by their evaluation
//! point, and non-linear terms by their number of rows.
//!
//! The items are weighted by powers of one challenge, in this order: the LogUp tree's numerator and
//! denominator, the constraints, and the relations. Both sides call [`plan`]: the prover sums the
//! polynomial that it describes, and the verifier evaluates that polynomial at the sumcheck's end
//! point.

use super::error::VerifyError;
use super::logup::LeafClaim;
use super::points::{Points, checked_eq_at_index, coordinates, mask_eval, public_eval_with};
use super::product::powers;
use super::statement_data::{InCircuit, StatementData};
use super::tables;
use super::value::Value;
use crate::circuit::expr::{Expr, Source, Term};
use crate::circuit::segment::{self, Circuit, LeafKind};
use crate::field::mle::{eq_vector, mle_eval_ints};
use crate::field::{BlockWeights, Element, QM31, multiply, signed, signed_ext};
use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::AddAssign;

/// The linear terms that share one point: `sum_x eq(point, x) sum_i coef_i column_i(x)`.
#[derive(Clone, Debug)]
pub struct LinearGroup<E = QM31> {
    /// The point, with one coordinate per variable of the group's columns.
    pub point: Vec<E>,
    /// Coefficient per column id, in id order.
    pub terms: Vec<(u32, E)>,
}

/// The monomials of degree two or more that share one size: `sum_x eq(rho[..log_size], x) sum_i
/// coef_i prod sources_i(x)`. A source is one factor, such as a column, and `rho` is the random
/// point at which lookups and constraints are claimed.
#[derive(Clone, Debug)]
pub struct ChipGroup<E = QM31> {
    /// log2 of the number of rows.
    pub log_size: usize,
    /// `rho[..log_size]`.
    pub point: Vec<E>,
    /// Monomials in canonical order.
    pub terms: Vec<(E, Vec<Source>)>,
}

/// The claimed sum and the summand of a segment's final sumcheck.
#[derive(Clone, Debug)]
pub struct Plan<F = QM31, E = QM31> {
    /// The sum that must be proved.
    pub claim: F,
    /// Linear terms, grouped by point.
    pub linear: Vec<LinearGroup<E>>,
    /// Non-linear terms, grouped by size.
    pub chips: Vec<ChipGroup<E>>,
}

/// A claim that a step outside the circuit leaves: the terms of all groups add up to `value`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ColumnClaims<E = QM31> {
    /// The columns, with their points and coefficients.
    pub groups: Vec<LinearGroup<E>>,
    /// The claimed sum.
    pub value: E,
}

impl<E: Element> ColumnClaims<E> {
    /// Adds the claim to a plan's first item. Its coefficients must have been drawn after that item
    /// was fixed.
    pub fn add_to<F: From<E> + AddAssign>(self, plan: &mut Plan<F, E>) {
        if self.groups.is_empty() {
            return;
        }
        plan.claim += self.value.into();
        plan.linear.extend(self.groups);
        plan.linear.sort_by_key(|group| group.point.len());
    }
}

/// The challenges and claimed values from which a plan is built.
#[derive(Clone, Copy, Debug)]
pub struct PlanInput<'a, V: Value<E> = QM31, E: Clone = QM31> {
    /// The challenge that combines a tuple's entries into a fingerprint.
    pub alpha: E,
    /// The challenge from which fingerprints are subtracted in the LogUp denominators.
    pub beta: E,
    /// Batching challenge.
    pub lambda: E,
    /// Leaf claim of the LogUp tree.
    pub leaf: &'a LeafClaim<V::Form, E>,
    /// Claimed values of the function tables, if they are opened.
    pub tables: &'a [V],
    /// Claimed value of each product's output (its accumulator).
    pub accumulators: &'a [V],
    /// Claimed values of the committed inputs of the matrix products.
    pub claims: &'a [V],
    /// Values of the boundary with the previous segment, one per limb.
    pub boundary_in: &'a [V::Form],
    /// Values of the boundary with the next segment, one per limb.
    pub boundary_out: &'a [V::Form],
}

/// Collects the weighted items of a [`Plan`], merging equal terms.
struct PlanBuilder<'a, V: Value<E>, E: Element> {
    circuit: &'a Circuit,
    statement: &'a dyn StatementData<E>,
    points: &'a Points<E>,
    accumulators: &'a [V],
    claim: V::Form,
    /// The linear terms of each distinct point. A column may occur more than once in a group.
    linear: Vec<LinearGroup<E>>,
    /// For each prefix of `rho` that has been used, its index in `linear`. Most terms are at one.
    rho_groups: Vec<Option<usize>>,
    /// For each column, the sum of its coefficients in expressions, which read it at `rho`.
    at_rho: Vec<Option<E>>,
    /// The non-linear monomials with their coefficients, by log2 of their rows. They too may
    /// repeat.
    monomials: BTreeMap<usize, Vec<(&'a [Source], E)>>,
    /// The values at `rho` of the public sources that have been evaluated. Many terms share one.
    public_values: BTreeMap<Source, E>,
}

/// Returns the number of batched items: the LogUp numerator and denominator, the constraints and
/// the relations. Each takes one power of `lambda`, so the batching error is this count divided by
/// the field size `q`.
#[must_use]
pub fn item_count(circuit: &Circuit) -> usize {
    2 + circuit.constraints.len() + circuit.relations.len()
}

/// Builds the plan of the final sumcheck.
///
/// # Errors
/// Fails if a tuple's length differs from its table's, or if the circuit refers to a missing value
/// or coordinate. The caller has checked the counts, so the latter is a defect of the circuit.
pub fn plan<V: Value>(
    circuit: &Circuit,
    points: &Points,
    input: &PlanInput<'_, V>,
) -> Result<Plan<V::Form>, VerifyError> {
    plan_with(circuit, points, input, &InCircuit)
}

/// Like [`plan`], on any machine, for a circuit that leaves some of its data to `statement`.
pub(super) fn plan_with<E: Element, V: Value<E>>(
    circuit: &Circuit,
    points: &Points<E>,
    input: &PlanInput<'_, V, E>,
    statement: &dyn StatementData<E>,
) -> Result<Plan<V::Form, E>, VerifyError> {
    let mut builder = PlanBuilder {
        circuit,
        statement,
        points,
        accumulators: input.accumulators,
        claim: V::Form::from(E::ZERO),
        linear: Vec::new(),
        rho_groups: vec![None; points.rho.len() + 1],
        at_rho: vec![None; circuit.columns.len()],
        monomials: BTreeMap::new(),
        public_values: BTreeMap::new(),
    };
    let lambda = powers(input.lambda, item_count(circuit));
    builder.add_lookups(input, lambda[0], lambda[1])?;
    for (constraint, &item_weight) in circuit.constraints.iter().zip(&lambda[2..]) {
        builder.add_expr(&constraint.expr, constraint.log_size, item_weight)?;
    }
    // A relation is a linear equation between column evaluations, a constant and claimed values.
    // Its columns enter the summand, and the rest enters the claim. An evaluation spans equally
    // sized columns (blocks): `lo` is the point within a block, and `hi` the point over the block
    // index.
    for (relation, &item_weight) in circuit
        .relations
        .iter()
        .zip(&lambda[2 + circuit.constraints.len()..])
    {
        for (coef, eval) in &relation.terms {
            let lo = points.resolve(&eval.lo)?;
            if eval.blocks.is_empty() {
                continue;
            }
            let hi = points.resolve(&eval.hi)?;
            let group = builder.group_at(&lo);
            let weight = item_weight * signed(*coef);
            for (b, &col) in eval.blocks.iter().enumerate() {
                let weight = multiply(weight, checked_eq_at_index("a block", b, &hi)?);
                builder.linear[group].terms.push((col, weight));
            }
        }
        if let Some((value, blocks, hi)) = &relation.constant {
            let block_weights = eq_vector(&points.resolve(hi)?);
            let total_block_weight = block_weights.get(..*blocks).ok_or(VerifyError::Dangling {
                what: "a block",
                index: *blocks,
            })?;
            let total_block_weight = total_block_weight.iter().fold(E::ZERO, |a, &w| a + w);
            builder.claim -= (item_weight * signed(*value) * total_block_weight).into();
        }
        for (coef, value) in &relation.values {
            let v = match value {
                segment::Value::Accumulator(i) => input.accumulators.get(*i).map(|&v| v.into()),
                segment::Value::Claim(i) => input.claims.get(*i).map(|&v| v.into()),
                segment::Value::BoundaryIn(i) => input.boundary_in.get(*i).cloned(),
                segment::Value::BoundaryOut(i) => input.boundary_out.get(*i).cloned(),
            };
            builder.claim +=
                v.ok_or(VerifyError::FinalClaim("relations"))? * (item_weight * signed(*coef));
        }
    }
    builder.finish()
}

impl<'a, V: Value<E>, E: Element> PlanBuilder<'a, V, E> {
    /// Adds the claims on the numerators and denominators of all LogUp leaves.
    fn add_lookups(
        &mut self,
        input: &PlanInput<'_, V, E>,
        numerator_weight: E,
        denominator_weight: E,
    ) -> Result<(), VerifyError> {
        self.claim += input.leaf.numerator.clone() * numerator_weight;
        self.claim += input.leaf.denominator.clone() * denominator_weight;
        let rho = self.points.rho_range(0, self.circuit.tree_log())?.to_vec();
        // Many lookups share a mask, so its value is cached.
        let mut masks: BTreeMap<Source, E> = BTreeMap::new();
        let alphas = powers(input.alpha, 1 + self.circuit.tuple_len());
        let entry_weights: Vec<E> = alphas[1..]
            .iter()
            .map(|&a| -multiply(denominator_weight, a))
            .collect();
        // The public parts of the lookups' numerators and denominators, weighted by their blocks.
        let mut numerators = E::ZERO;
        let mut denominators = E::ZERO;
        let mut covered_weight = E::ZERO;
        let mut block_weights = BlockWeights::new(&rho);
        // Each lookup or table occupies a block of `2^n` leaves. Its denominators are
        // `beta - tag - sum_k alpha^(k+1) entry_k`, where the tag identifies the table. Its
        // numerators are 1 or a public 0/1 mask for a lookup, and minus the multiplicity for a
        // table. Terms that are already known are subtracted from the claim.
        let circuit = self.circuit;
        let log_size_of = |id: u32| Some(circuit.columns.get(id as usize)?.log_size);
        for leaf in circuit.leaves() {
            let n = leaf.log_size;
            let lo = &rho[..n];
            let block_weight = block_weights.of(leaf.offset, n);
            covered_weight += block_weight;
            match leaf.kind {
                LeafKind::Lookup(i) => {
                    let lookup = &circuit.lookups[i];
                    let table = &self.circuit.tables[lookup.table];
                    let found = lookup.inputs.len();
                    let expected = table.columns.len();
                    if found != expected {
                        return Err(VerifyError::Count {
                            step: "entries of a tuple",
                            found,
                            expected,
                        });
                    }
                    numerators += match lookup.masked {
                        None => block_weight,
                        // Like a multiplicity, a committed numerator is left to the sumcheck.
                        Some(Source::Col(column)) if log_size_of(column) == Some(n) => {
                            let weight = multiply(numerator_weight, block_weight);
                            self.add_column(column, weight)?;
                            E::ZERO
                        }
                        Some(mask) => {
                            let value = match masks.entry(mask) {
                                Entry::Occupied(cached) => *cached.get(),
                                Entry::Vacant(slot) => {
                                    let value = self.statement.numerator(circuit, lo, mask);
                                    let own = || public_value(circuit, lo, mask, self.statement);
                                    *slot.insert(value.unwrap_or_else(own)?)
                                }
                            };
                            multiply(block_weight, value)
                        }
                    };
                    denominators += multiply(
                        block_weight,
                        input.beta - signed_ext(i64::from(table.tag)).into(),
                    );
                    for (entry, &weight) in lookup.inputs.iter().zip(&entry_weights) {
                        self.add_expr(entry, n, multiply(block_weight, weight))?;
                    }
                }
                LeafKind::Table(i) => {
                    let table = &self.circuit.tables[i];
                    let mut fingerprint =
                        V::Form::from(input.beta - signed_ext(i64::from(table.tag)).into());
                    let values = match self.statement.table(i, lo) {
                        Some(values) => values.into_iter().map(V::Form::from).collect(),
                        None => tables::column_values(self.circuit, i, lo, input.tables)?,
                    };
                    for (value, &a) in values.into_iter().zip(&alphas[1..]) {
                        fingerprint -= value * a;
                    }
                    self.claim -= fingerprint * (denominator_weight * block_weight);
                    self.add_linear_term(
                        lo,
                        table.multiplicity,
                        -(numerator_weight * block_weight),
                    );
                }
            }
        }
        // Leaves beyond the last block are 0 / 1.
        denominators += E::ONE - covered_weight;
        self.claim -= (numerator_weight * numerators + denominator_weight * denominators).into();
        Ok(())
    }

    /// Adds `coef * expr` at `rho`, over `2^n` rows. Public monomials are subtracted from the claim
    /// instead of entering the sum.
    fn add_expr(&mut self, expr: &'a Expr, n: usize, coef: E) -> Result<(), VerifyError> {
        for Term {
            coef: term_coef,
            factors,
        } in expr.terms()
        {
            let weight = match term_coef {
                1 => coef,
                _ => coef * signed(term_coef),
            };
            match factors {
                [] => self.claim -= weight.into(),
                [Source::Col(column)] => self.add_column(*column, weight)?,
                [Source::Sum(i)] => {
                    let sum = self.virtual_column_value(*i)?;
                    self.claim -= sum * weight;
                }
                [public] if public.is_public() => {
                    let value = self.public_value(*public)?;
                    self.claim -= multiply(weight, value).into();
                }
                _ => self.monomials.entry(n).or_default().push((factors, weight)),
            }
        }
        Ok(())
    }

    /// Adds `weight` times a committed column at `rho`.
    #[inline]
    fn add_column(&mut self, column: u32, weight: E) -> Result<(), VerifyError> {
        // Groups are ordered by their first use, so the column's group is added now.
        self.group_at_rho(self.circuit.columns[column as usize].log_size)?;
        *self.at_rho[column as usize].get_or_insert(E::ZERO) += weight;
        Ok(())
    }

    /// Returns the value of a public source at `rho`.
    fn public_value(&mut self, source: Source) -> Result<E, VerifyError> {
        if let Some(&cached) = self.public_values.get(&source) {
            return Ok(cached);
        }
        let value = public_value(self.circuit, &self.points.rho, source, self.statement)?;
        self.public_values.insert(source, value);
        Ok(value)
    }

    /// Returns the claimed value of a virtual column at `rho`: the sum of its products'
    /// accumulators.
    fn virtual_column_value(&self, index: u32) -> Result<V::Form, VerifyError> {
        let missing = || VerifyError::Dangling {
            what: "a sum",
            index: index as usize,
        };
        let sum = self.circuit.sums.get(index as usize).ok_or_else(missing)?;
        let mut total = V::Form::from(E::ZERO);
        for &product in &sum.products {
            total += V::Form::from(*self.accumulators.get(product).ok_or_else(missing)?);
        }
        Ok(total)
    }

    /// Adds `coef` times the value of column `col` at `point`.
    fn add_linear_term(&mut self, point: &[E], col: u32, coef: E) {
        let group = self.group_at(point);
        self.linear[group].terms.push((col, coef));
    }

    /// Returns the index of a point's linear group, which is added if it is new.
    fn group_at(&mut self, point: &[E]) -> usize {
        let known = self.linear.iter().position(|group| group.point == point);
        known.unwrap_or_else(|| {
            self.linear.push(LinearGroup {
                point: point.to_vec(),
                terms: Vec::new(),
            });
            self.linear.len() - 1
        })
    }

    /// Like [`Self::group_at`], for `rho[..vars]`.
    fn group_at_rho(&mut self, vars: usize) -> Result<usize, VerifyError> {
        let point = self.points.rho_range(0, vars)?;
        let group = self.rho_groups[vars].unwrap_or_else(|| self.group_at(point));
        self.rho_groups[vars] = Some(group);
        Ok(group)
    }

    fn finish(mut self) -> Result<Plan<V::Form, E>, VerifyError> {
        for (id, column) in self.circuit.columns.iter().enumerate() {
            if let Some(coef) = self.at_rho[id] {
                let group = self.group_at_rho(column.log_size)?;
                self.linear[group].terms.push((id as u32, coef));
            }
        }
        let mut linear = self.linear;
        // The sort is stable, so points of equal length stay in the order of their first use.
        linear.sort_by_key(|group| group.point.len());
        for group in &mut linear {
            merge_equal_terms(&mut group.terms);
        }
        let mut chips = Vec::new();
        for (log_size, mut monomials) in self.monomials {
            merge_equal_terms(&mut monomials);
            let terms = monomials.into_iter();
            chips.push(ChipGroup {
                log_size,
                point: self.points.rho_range(0, log_size)?.to_vec(),
                terms: terms
                    .map(|(factors, coef)| (coef, factors.to_vec()))
                    .collect(),
            });
        }
        Ok(Plan {
            claim: self.claim,
            linear,
            chips,
        })
    }
}

/// Sorts terms by their keys, and adds up the coefficients of equal keys.
fn merge_equal_terms<K: Copy + Ord, E: Element>(terms: &mut Vec<(K, E)>) {
    terms.sort_by_key(|&(key, _)| key);
    terms.dedup_by(|next, previous| {
        let is_equal = next.0 == previous.0;
        if is_equal {
            previous.1 += next.1;
        }
        is_equal
    });
}

/// Returns the claimed value of column `i`.
///
/// # Errors
/// [`VerifyError::Dangling`] if the column does not exist.
pub(super) fn column_value<V: Copy>(columns: &[V], i: u32) -> Result<V, VerifyError> {
    columns
        .get(i as usize)
        .copied()
        .ok_or(VerifyError::Dangling {
            what: "a column",
            index: i as usize,
        })
}

/// Evaluates a source at `z`. Committed columns take their claimed values; the verifier evaluates
/// parameters, public columns and the mask itself.
///
/// # Errors
/// [`VerifyError::Dangling`] if the source is missing from the circuit or from `columns`; also
/// [`VerifyError::Point`] and [`VerifyError::Count`].
pub fn source_eval(
    circuit: &Circuit,
    z: &[QM31],
    source: Source,
    columns: &[QM31],
) -> Result<QM31, VerifyError> {
    match source {
        Source::Col(i) => column_value(columns, i),
        _ => public_value(circuit, z, source, &InCircuit),
    }
}

/// Like [`source_eval`] without columns, on any machine, for a circuit that leaves some of its data to `statement`.
pub(super) fn public_value<E: Element>(
    circuit: &Circuit,
    z: &[E],
    source: Source,
    statement: &dyn StatementData<E>,
) -> Result<E, VerifyError> {
    let missing = |what, index: u32| VerifyError::Dangling {
        what,
        index: index as usize,
    };
    match source {
        Source::Col(i) => Err(missing("a column", i)),
        Source::Param(i) => {
            let param = circuit
                .params
                .get(i as usize)
                .ok_or_else(|| missing("a parameter", i))?;
            Ok(mle_eval_ints(
                &param.values,
                coordinates("a row's point", z, circuit.token_log, param.log_size)?,
            ))
        }
        Source::Public(i) => {
            let column =
                (circuit.public.get(i as usize)).ok_or_else(|| missing("a public column", i))?;
            public_eval_with(circuit, (i as usize, column), z, statement)
        }
        Source::Mask => mask_eval(circuit, z),
        // The builder never lets a sum be multiplied, so a sum is only read at rho, where its
        // products give its value.
        Source::Sum(i) => Err(missing("a sum away from rho", i)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::circuit::segment::{Column, Lookup};
    use crate::circuit::table::{RowIndex, Table, TableColumn};
    use crate::field::ZERO;

    /// Returns the plan's claim for one lookup of `n` entries, the last of which is `last`, in a
    /// table with `columns` columns.
    fn lookup_claim(n: usize, last: i64, columns: usize) -> Result<QM31, VerifyError> {
        let mut inputs = vec![Expr::constant(1); n];
        inputs[n - 1] = Expr::constant(last);
        let table = Table {
            name: "t".into(),
            tag: 1,
            log_size: 1,
            columns: vec![TableColumn::Identity { offset: 0 }; columns],
            index: RowIndex::First { offset: 0 },
            multiplicity: 0,
        };
        let circuit = Circuit {
            columns: vec![Column {
                name: "m".into(),
                log_size: 1,
            }],
            tables: vec![table],
            lookups: vec![Lookup {
                table: 0,
                inputs,
                log_size: 1,
                masked: None,
            }],
            ..Circuit::default()
        };
        let x = |k: u32| QM31::from_u32_unchecked(k, k + 1, 7, 11);
        let points = Points {
            rho: vec![x(3), x(9)],
            ..Points::default()
        };
        let leaf = LeafClaim {
            point: points.rho.clone(),
            numerator: ZERO,
            denominator: ZERO,
        };
        let none: &[QM31] = &[];
        let input = PlanInput {
            alpha: x(20),
            beta: x(30),
            lambda: x(40),
            leaf: &leaf,
            tables: none,
            accumulators: none,
            claims: none,
            boundary_in: none,
            boundary_out: none,
        };
        plan(&circuit, &points, &input).map(|p| p.claim)
    }

    #[test]
    fn every_tuple_entry_affects_the_claim() {
        for n in [1, 5, 7, 8, 12] {
            assert!(lookup_claim(n, 2, n).is_ok());
            assert_ne!(lookup_claim(n, 2, n), lookup_claim(n, 3, n), "entry {n}");
        }
    }

    #[test]
    fn tuple_with_the_wrong_length_is_rejected() {
        for (n, columns) in [(1, 2), (2, 1)] {
            let rejection = VerifyError::Count {
                step: "entries of a tuple",
                found: n,
                expected: columns,
            };
            assert_eq!(lookup_claim(n, 2, columns), Err(rejection));
        }
    }
}
