//! Computes the initial claim and the expected final value of a segment's product sumcheck and
//! final sumcheck, each in one pass over the program.
//!
//! The program is the segment's circuit as the verifier contract reads it. The points rho, kappa
//! and r come from LogUp, the product sumcheck and the final sumcheck respectively. An
//! *accumulator* is the claimed value of one summed product, and lambda is a sumcheck's batching
//! challenge.

use super::super::program::{LeafKind, Term};
use super::SegmentContext;
use super::public::{self, checked_eq, dangling, subpoint};
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::segment::{Coord, Factor, Value};
use obelysk_protocol::field::{ONE, QM31, ZERO, eq_eval, eq_vector, lt_mle, signed_ext};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::logup::LeafClaim;
use obelysk_protocol::verifier::points::Points;
use obelysk_protocol::verifier::product::ProductProof;
use obelysk_protocol::verifier::segment::ClaimsProof;
use std::collections::BTreeMap;

/// Returns `eq(0, z) = prod_j (1 - z_j)`, the factor that extends a function of fewer variables to
/// the full sumcheck.
fn eq_at_zero(z: &[QM31]) -> QM31 {
    z.iter().fold(ONE, |w, &v| w * (ONE - v))
}

/// Returns the product sumcheck's initial claim, `sum_i lambda^i accumulator_i`, and the value that
/// its summand must have at kappa.
pub(super) fn product_sums(
    context: &SegmentContext<'_>,
    points: &Points,
    lambda: QM31,
    proof: &ProductProof,
) -> Result<(QM31, QM31), VerifyError> {
    let mut claim = ZERO;
    let mut expected = ZERO;
    let mut power = ONE;
    for (product, &accumulator) in context.program.products.iter().zip(&proof.accumulators) {
        claim += power * accumulator;
        let unused_vars = points.kappa.len().saturating_sub(product.vars);
        let mut value =
            power * eq_at_zero(subpoint("kappa", &points.kappa, product.vars, unused_vars)?);
        for factor in &product.factors {
            value *= match factor {
                Factor::Claim(i) => proof
                    .claims
                    .get(*i)
                    .copied()
                    .map_or_else(|| dangling("an input claim", *i), Ok)?,
                Factor::Weight(i) => proof
                    .weights
                    .get(*i)
                    .copied()
                    .map_or_else(|| dangling("a matrix", *i), Ok)?,
                Factor::Eq { offset, coords } => eq_eval(
                    subpoint("kappa", &points.kappa, *offset, coords.len())?,
                    &points.resolve(coords)?,
                ),
                Factor::OneHot(i) => public::eval_selection(context, points, *i)?,
                Factor::RealTokens => lt_mle(
                    context.program.sizes.tokens,
                    points.kappa_to(context.program.sizes.token_log)?,
                ),
                Factor::Radix(_) => return dangling("a factor that programs do not support", 0),
            };
        }
        expected += value;
        power *= lambda;
    }
    Ok((claim, expected))
}

/// Accumulates the final sumcheck's initial claim and the value of its summand at r. Items are
/// batched by successive powers of lambda.
pub(super) struct FinalSums<'a> {
    context: &'a SegmentContext<'a>,
    points: &'a Points,
    r: &'a [QM31],
    proof: &'a ClaimsProof,
    /// Number of variables of each committed column.
    column_logs: Vec<usize>,
    /// Entry `n` is `eq(rho[..n], r[..n]) prod_{j >= n} (1 - r_j)`: the weight at r of a function
    /// of `n` variables that is claimed at rho.
    rho_weights: Vec<QM31>,
    /// Cache of public sources evaluated at r.
    source_cache: BTreeMap<Source, QM31>,
    lambda_power: QM31,
    lambda: QM31,
    claim: QM31,
    expected: QM31,
}

impl<'a> FinalSums<'a> {
    pub fn new(
        context: &'a SegmentContext<'a>,
        points: &'a Points,
        r: &'a [QM31],
        proof: &'a ClaimsProof,
    ) -> Result<Self, VerifyError> {
        let column_logs = context
            .program
            .column_logs()
            .map_err(|_| VerifyError::Dangling {
                what: "a column",
                index: 0,
            })?;
        let rounds = subpoint("r", r, 0, context.program.sizes.max_log)?;
        // An entry is needed only for functions that are claimed at rho, and those have no more
        // variables than rho or the sumcheck.
        let max_vars = rounds.len().min(points.rho.len());
        let rho_weights = (0..=max_vars)
            .map(|n| eq_at_zero(&rounds[n..]) * eq_eval(&points.rho[..n], &rounds[..n]))
            .collect();
        let source_cache = BTreeMap::new();
        let zero = ZERO;
        Ok(Self {
            context,
            points,
            r,
            proof,
            column_logs,
            rho_weights,
            source_cache,
            lambda_power: ONE,
            lambda: zero,
            claim: zero,
            expected: zero,
        })
    }

    /// Returns the initial claim and the value of the summand at r.
    pub fn totals(self) -> (QM31, QM31) {
        (self.claim, self.expected)
    }

    /// Returns the next power of lambda, which is the batching weight of the next item.
    fn next_weight(&mut self) -> QM31 {
        let power = self.lambda_power;
        self.lambda_power *= self.lambda;
        power
    }

    fn rho_weight(&self, n: usize) -> Result<QM31, VerifyError> {
        let found = self.rho_weights.len().saturating_sub(1);
        self.rho_weights.get(n).copied().ok_or(VerifyError::Point {
            point: "rho",
            needed: n,
            found,
        })
    }

    /// Returns a committed column's claimed value at r, and its number of variables.
    fn column(&self, id: u32) -> Result<(QM31, usize), VerifyError> {
        match (
            self.proof.last.columns.get(id as usize),
            self.column_logs.get(id as usize),
        ) {
            (Some(&value), Some(&log)) => Ok((value, log)),
            _ => dangling("a column", id as usize),
        }
    }

    /// Adds the two claims that the LogUp tree reduces to: on the numerators and on the
    /// denominators of all leaves. A leaf's denominator is
    /// `beta - tag - sum_k alpha^(k+1) entry_k`, where the tag identifies the table and `entry_k`
    /// is entry `k` of the tuple.
    pub(crate) fn add_lookups(
        &mut self,
        alpha_beta: (QM31, QM31),
        leaf: &LeafClaim,
        lambda: QM31,
    ) -> Result<(), VerifyError> {
        let (alpha, beta) = alpha_beta;
        let program = self.context.program;
        self.lambda = lambda;
        let numerator_weight = self.next_weight();
        let denominator_weight = self.next_weight();
        self.claim += numerator_weight * leaf.numerator + denominator_weight * leaf.denominator;
        let rho = subpoint("rho", &self.points.rho, 0, program.sizes.tree_log)?;
        let mut covered_weight = ZERO;
        let mut offset = 0usize;
        let mut cached_mask = None;
        for leaf in &program.leaves {
            // Each `leaf` is an aligned block of `2^leaf.log` leaves. The low coordinates of rho
            // index within the block, and the others select it. Public values are moved into the
            // initial claim, and committed ones go into the expected value.
            let lo = subpoint("rho", rho, 0, leaf.log)?;
            let leaf_selector =
                checked_eq("a leaf's offset", offset >> leaf.log, &rho[leaf.log..])?;
            offset += 1 << leaf.log;
            covered_weight += leaf_selector;
            let tag = beta - signed_ext(leaf.tag.into());
            self.claim -= denominator_weight * leaf_selector * tag;
            let mut weight = denominator_weight * leaf_selector;
            match &leaf.kind {
                LeafKind::Lookup { masked, inputs } => {
                    let numerator = match (*masked, cached_mask) {
                        (None, _) => ONE,
                        (Some(source), Some((cached_key, value)))
                            if cached_key == (source, leaf.log) =>
                        {
                            value
                        }
                        (Some(source), _) => self.eval_public_source(source, lo)?,
                    };
                    if let Some(source) = *masked {
                        cached_mask = Some(((source, leaf.log), numerator));
                    }
                    self.claim -= numerator_weight * leaf_selector * numerator;
                    for expression in inputs {
                        weight *= alpha;
                        self.add_expression(expression, leaf.log, -weight)?;
                    }
                }
                LeafKind::Table {
                    multiplicity,
                    columns,
                } => {
                    for column in columns {
                        weight *= alpha;
                        self.claim +=
                            weight * public::eval_table_column(column, lo, &self.proof.tables)?;
                    }
                    let (value, _) = self.column(*multiplicity)?;
                    self.expected -=
                        numerator_weight * leaf_selector * value * self.rho_weight(leaf.log)?;
                }
            }
        }
        // Padding leaves after the last block hold the fraction 0 / 1.
        self.claim -= denominator_weight * (ONE - covered_weight);
        Ok(())
    }

    /// Adds every constraint: its expression must be zero at rho.
    pub fn add_constraints(&mut self) -> Result<(), VerifyError> {
        for (log, terms) in &self.context.program.constraints {
            let weight = self.next_weight();
            self.add_expression(terms, *log, weight)?;
        }
        Ok(())
    }

    /// Adds every linear relation, each at its own point.
    pub(crate) fn add_relations(&mut self) -> Result<(), VerifyError> {
        let product = &self.proof.product;
        for relation in &self.context.program.relations {
            let weight = self.next_weight();
            for (coef, eval) in &relation.terms {
                // The columns in `eval.blocks` form one tensor. `lo` is the point within a column,
                // and `hi` the point over the columns.
                let lo = self.points.resolve(&eval.lo)?;
                let eq_weight = self.eq_at_r(&lo)?;
                let hi = self.points.resolve(&eval.hi)?;
                let mut sum = ZERO;
                for (b, &id) in eval.blocks.iter().enumerate() {
                    sum += self.column(id)?.0 * checked_eq("a block", b, &hi)?;
                }
                self.expected += weight * *coef * eq_weight * sum;
            }
            if let Some((coef, blocks, hi)) = &relation.constant {
                self.claim -= weight * *coef * self.existing_blocks_weight(*blocks, hi)?;
            }
            for (coef, value) in &relation.values {
                let (values, i) = match *value {
                    Value::Accumulator(i) => (&product.accumulators, i),
                    Value::Claim(i) => (&product.claims, i),
                    Value::BoundaryIn(i) => (&self.context.boundary_in.values, i),
                    Value::BoundaryOut(i) => (&self.context.boundary_out.values, i),
                };
                let v = values
                    .get(i)
                    .copied()
                    .ok_or(VerifyError::FinalClaim("relations"))?;
                self.claim += weight * *coef * v;
            }
        }
        Ok(())
    }

    /// Returns `eq(point, r[..n]) prod_{j >= n} (1 - r_j)`, where `n` is the length of `point`.
    fn eq_at_r(&self, point: &[QM31]) -> Result<QM31, VerifyError> {
        let rounds = subpoint("r", self.r, 0, self.context.program.sizes.max_log)?;
        let low = subpoint("r", rounds, 0, point.len())?;
        Ok(eq_at_zero(&rounds[point.len()..]) * eq_eval(point, low))
    }

    /// Returns `sum_b eq(b, hi)` over the blocks that exist, `b < blocks`.
    fn existing_blocks_weight(&self, blocks: usize, hi: &[Coord]) -> Result<QM31, VerifyError> {
        let weights = eq_vector(&self.points.resolve(hi)?);
        let Some(weights) = weights.get(..blocks) else {
            return dangling("a block", blocks);
        };
        Ok(weights.iter().fold(ZERO, |sum, &w| sum + w))
    }

    /// Adds `weight` times an expression over `2^n` rows, claimed at rho. Terms whose value at rho
    /// is already known (constants, public sources and accumulators) are subtracted from the claim
    /// instead of entering the summand.
    fn add_expression(
        &mut self,
        terms: &[Term],
        n: usize,
        weight: QM31,
    ) -> Result<(), VerifyError> {
        for Term { coef, factors } in terms {
            let w = weight * *coef;
            match factors.as_slice() {
                [] => self.claim -= w,
                [Source::Col(id)] => {
                    let (value, log) = self.column(*id)?;
                    self.expected += w * value * self.rho_weight(log)?;
                }
                [Source::Sum(i)] => {
                    let Some(&sum) = self.proof.product.accumulators.get(*i as usize) else {
                        return dangling("a sum", *i as usize);
                    };
                    self.claim -= w * sum;
                }
                [public] => self.claim -= w * self.eval_public_source(*public, &self.points.rho)?,
                factors => {
                    let mut value = w * self.rho_weight(n)?;
                    for &f in factors {
                        value *= self.eval_source(f)?;
                    }
                    self.expected += value;
                }
            }
        }
        Ok(())
    }

    /// Evaluates a source at r.
    fn eval_source(&mut self, source: Source) -> Result<QM31, VerifyError> {
        if let Source::Col(id) = source {
            return Ok(self.column(id)?.0);
        }
        if let Some(&value) = self.source_cache.get(&source) {
            return Ok(value);
        }
        let value = self.eval_public_source(source, self.r)?;
        self.source_cache.insert(source, value);
        Ok(value)
    }

    fn eval_public_source(&self, source: Source, z: &[QM31]) -> Result<QM31, VerifyError> {
        let program = self.context.program;
        match source {
            Source::Col(id) => dangling("a public source", id as usize),
            Source::Param(i) => public::eval_param(program, i as usize, z),
            Source::Public(i) => public::eval_column(program, self.context.stated, i as usize, z),
            Source::Mask => public::eval_mask(program, z),
            Source::Sum(i) => dangling("a sum at a point other than rho", i as usize),
        }
    }
}
