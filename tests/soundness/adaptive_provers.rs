//! Tests adaptive cheating provers, which choose each later message so that the next check passes,
//! for as long as they can. Varying how far they go makes each step of the verifier in turn the
//! step that rejects the proof.
//!
//! A GKR node has children `n0/d0` and `n1/d1`. `r` is the final sumcheck's point, and its last
//! equation compares its running claim with the columns' values there. Columns named `mult.*` hold
//! lookup multiplicities.

use crate::harness::{
    Columns, EQUATION_ERROR, Forger, Honest, Steps, honest, segment_error, verdict,
};
use obelysk_protocol::circuit::segment::{Circuit, Factor};
use obelysk_protocol::field::{
    FieldExpOps, ONE, QM31, RoundPoly, ZERO, eq_at_index, eq_eval, eq_vector, fold, mle_eval_base,
    signed_ext,
};
use obelysk_protocol::transcript::{Blake2s, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::final_sumcheck::{
    FinalProof, absorb_round, closing_columns, point_len,
};
use obelysk_protocol::verifier::logup::{GkrLayer, LeafClaim, absorb_mask};
use obelysk_protocol::verifier::plan::{Plan, source_eval};
use obelysk_protocol::verifier::points::{Points, low_corner};
use obelysk_protocol::verifier::product::{
    ProductProof, absorb_accumulators, absorb_claims, powers,
};
use obelysk_protocol::verifier::segment::{OpeningClaims, SegmentInput};
use obelysk_protocol::verifier::sumcheck;
use obelysk_shard::kernels::proof::ProofKernels;
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::prover::final_sumcheck::{self, Grinder};
use obelysk_shard::prover::product;

/// The segment under attack: the first layer.
const SEGMENT: usize = 1;

/// The last stage to which the prover propagates its error.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Depth {
    Root,
    Layers,
    Columns,
}

/// Forces the LogUp root to balance, then propagates the error down the GKR tree and into a
/// column's value.
struct FalseRoot(Depth);

/// Evaluates `sum_i eq_weights[i] f(parts at X, i)` at X = 0..=3, where f is the GKR summand and
/// `mu` batches its numerator and denominator.
fn summand(eq_weights: &[QM31], parts: &[Vec<QM31>; 4], mu: QM31) -> [QM31; 4] {
    [0, 1, 2, 3].map(|x| {
        eq_weights.iter().enumerate().fold(ZERO, |acc, (i, &e)| {
            let [n0, n1, d0, d1] = [0, 1, 2, 3].map(|k: usize| {
                parts[k][2 * i] + (parts[k][2 * i + 1] - parts[k][2 * i]) * signed_ext(x)
            });
            acc + e * (n0 * d1 + n1 * d0 + mu * d0 * d1)
        })
    })
}

impl FalseRoot {
    /// Proves one GKR layer: sends the true round values at 0, 2 and 3, and chooses the even
    /// numerator that satisfies the layer's last equation.
    fn prove_layer(
        &self,
        transcript: &mut Transcript<Blake2s>,
        mut parts: [Vec<QM31>; 4],
        previous_claim: &LeafClaim,
    ) -> (GkrLayer, Vec<QM31>) {
        let mu = transcript.draw("logup.mu");
        let mut claim = previous_claim.numerator + mu * previous_claim.denominator;
        let mut eq_weights = eq_vector(&previous_claim.point);
        let mut scale = ONE;
        let mut rounds = Vec::new();
        let mut point = Vec::new();
        for &z in &previous_claim.point {
            eq_weights = eq_weights
                .as_chunks::<2>()
                .0
                .iter()
                .map(|p| p[0] + p[1])
                .collect();
            let q = summand(&eq_weights, &parts, mu);
            let line = |x: i64| scale * ((ONE - z) + (z + z - ONE) * signed_ext(x));
            let values: Vec<QM31> = (0..4).map(|x| line(x as i64) * q[x]).collect();
            let poly = RoundPoly::<3>::from_values(&values);
            let r = sumcheck::round(transcript, "logup.round", &poly);
            claim = poly.eval(claim, r);
            scale *= z * r + (ONE - z) * (ONE - r);
            parts = parts.map(|p| fold(&p, r));
            rounds.push(poly);
            point.push(r);
        }
        let [_, n1, d0, d1] = [0, 1, 2, 3].map(|k: usize| parts[k][0]);
        let honest = parts[0][0];
        let n0 = (claim * scale.inverse() - n1 * d0 - mu * d0 * d1) * d1.inverse();
        let should_propagate = self.0 >= Depth::Layers;
        (
            GkrLayer {
                rounds,
                mask: [if should_propagate { n0 } else { honest }, n1, d0, d1],
            },
            point,
        )
    }
}

/// Splits a layer into its even and odd numerators and denominators.
fn split_even_odd(n: &[QM31], d: &[QM31]) -> [Vec<QM31>; 4] {
    let part = |v: &[QM31], odd: usize| v.iter().skip(odd).step_by(2).copied().collect();
    [part(n, 0), part(n, 1), part(d, 0), part(d, 1)]
}

impl Steps for FalseRoot {
    fn logup(
        &self,
        transcript: &mut Transcript<Blake2s>,
        circuit: &Circuit,
        columns: &Columns,
        alpha_beta: (QM31, QM31),
    ) -> (Vec<GkrLayer>, LeafClaim) {
        let mut tree = vec![Reference.leaves(circuit, columns, alpha_beta.0, alpha_beta.1)];
        for _ in 1..circuit.tree_log() {
            tree.push(Reference.next_layer(&tree[tree.len() - 1]));
        }
        let mut claim = LeafClaim {
            point: Vec::new(),
            numerator: ZERO,
            denominator: ONE,
        };
        let mut layers = Vec::new();
        while let Some(nodes) = tree.pop() {
            let (layer, x) = if layers.is_empty() {
                let [_, n1, d0, d1] = Reference.children(&nodes);
                (
                    GkrLayer {
                        rounds: Vec::new(),
                        mask: [-(n1 * d0 * d1.inverse()), n1, d0, d1],
                    },
                    Vec::new(),
                )
            } else {
                self.prove_layer(transcript, split_even_odd(&nodes.0, &nodes.1), &claim)
            };
            let y = absorb_mask(transcript, &layer.mask);
            let [n0, n1, d0, d1] = layer.mask;
            claim = LeafClaim {
                point: x,
                numerator: n0 + y * (n1 - n0),
                denominator: d0 + y * (d1 - d0),
            };
            claim.point.insert(0, y);
            layers.push(layer);
        }
        (layers, claim)
    }

    fn final_sumcheck(
        &self,
        transcript: &mut Transcript<Blake2s>,
        input: &SegmentInput<'_>,
        plan: &Plan,
        columns: &Columns,
    ) -> (FinalProof, Vec<QM31>) {
        let fix = |proof: &mut FinalProof, circuit: &Circuit, equation_error: QM31, r: &[QM31]| {
            let col = crate::equations::column_index(circuit, "mult.exp");
            proof.columns[col] +=
                equation_error * column_coefficient(plan, circuit, col, r).inverse();
        };
        forged_final_sumcheck(
            transcript,
            input,
            plan,
            columns,
            None,
            &|p, circuit, equation_error, r| {
                if self.0 >= Depth::Columns {
                    fix(p, circuit, equation_error, r)
                }
            },
        )
    }
}

/// Returns the coefficient of a column's value in the last equation. The column must not occur in
/// any product.
fn column_coefficient(plan: &Plan, circuit: &Circuit, col: usize, r: &[QM31]) -> QM31 {
    let part = |g: &obelysk_protocol::verifier::plan::LinearGroup| {
        let n = g.point.len();
        let w = g
            .terms
            .iter()
            .filter(|t| t.0 as usize == col)
            .fold(ZERO, |a, t| a + t.1);
        w * eq_eval(&g.point, &r[..n]) * low_corner(&r[n..circuit.max_log()])
    };
    plan.linear.iter().map(part).fold(ZERO, |a, v| a + v)
}

/// Computes the right-hand side of the last equation from the columns' values.
fn right_side(circuit: &Circuit, plan: &Plan, r: &[QM31], columns: &[QM31]) -> QM31 {
    let linear = (0..circuit.columns.len()).fold(ZERO, |a, col| {
        a + column_coefficient(plan, circuit, col, r) * columns[col]
    });
    plan.chips.iter().fold(linear, |a, g| {
        let n = g.log_size;
        let value = |w: QM31, factors: &[obelysk_protocol::circuit::expr::Source]| {
            factors
                .iter()
                .fold(w, |p, &s| p * source_eval(circuit, r, s, columns).unwrap())
        };
        let sum = g
            .terms
            .iter()
            .fold(ZERO, |a, (w, factors)| a + value(*w, factors));
        a + sum * eq_eval(&g.point, &r[..n]) * low_corner(&r[n..circuit.max_log()])
    })
}

/// Adjusts the columns' values, given the amount by which the last equation fails and the
/// coordinates of r drawn so far.
type Fix<'a> = &'a dyn Fn(&mut FinalProof, &Circuit, QM31, &[QM31]);

/// Runs the final sumcheck with honest rounds. Adds one to the value of the column named
/// `false_column`, if any, and lets `fix` adjust the values of the largest columns after the last
/// round.
fn forged_final_sumcheck(
    transcript: &mut Transcript<Blake2s>,
    input: &SegmentInput<'_>,
    plan: &Plan,
    columns: &Columns,
    false_column: Option<&str>,
    fix: Fix<'_>,
) -> (FinalProof, Vec<QM31>) {
    let circuit = input.circuit;
    let shape = input.shape;
    let honest = final_sumcheck::prove(
        &mut transcript.clone(),
        &Reference,
        circuit,
        plan,
        columns,
        shape,
        &Honest,
    );
    let mut proof = FinalProof {
        nonces: Vec::new(),
        ..honest.0
    };
    let max_log = circuit.max_log();
    let mut claim = plan.claim;
    let mut r = Vec::new();
    if let Some(name) = false_column {
        proof.columns[crate::equations::column_index(circuit, name)] += ONE;
    }
    for j in 0..point_len(circuit, shape.h) {
        if j == max_log {
            // The false value was absorbed before the last coordinates were drawn, so they differ
            // from the honest run's.
            for (i, _) in circuit
                .columns
                .iter()
                .enumerate()
                .filter(|(_, col)| col.log_size == max_log)
            {
                proof.columns[i] = mle_eval_base(&columns[i], &r);
            }
            let equation_error = claim - right_side(circuit, plan, &r, &proof.columns);
            fix(&mut proof, circuit, equation_error, &r);
        }
        absorb_round(transcript, circuit, j, proof.rounds.get(j), &proof.columns);
        if j >= shape.h {
            proof.nonces.push(Honest.grind(transcript, shape.g_fold));
        }
        let x = transcript.draw("final.r");
        claim = proof.rounds.get(j).map_or(claim, |p| p.eval(claim, x));
        r.push(x);
    }
    closing_columns(transcript, circuit, r.len(), &proof.columns);
    (proof, r)
}

/// Proves with `steps` in the attacked segment and returns the verifier's verdict.
fn verdict_with(forger: &Forger, steps: &'static dyn Steps) -> Result<(), VerifyError> {
    verdict(
        &forger
            .prove_with(SEGMENT, &|l| if l == SEGMENT { steps } else { &Honest })
            .proof,
    )
}

#[track_caller]
fn assert_opening_fails(verdict: &Result<(), VerifyError>) {
    let Err(VerifyError::Segment {
        index: SEGMENT,
        source,
    }) = verdict
    else {
        panic!("{verdict:?}")
    };
    assert!(matches!(**source, VerifyError::Opening(_)), "{source:?}");
}

#[test]
fn forging_a_lookup_sum_is_rejected_however_far_the_error_is_propagated() {
    let mut forger = honest().clone();
    forger.add(SEGMENT, "mult.r16", 77, 1);
    assert_eq!(
        verdict_with(&forger, &FalseRoot(Depth::Root)),
        segment_error(SEGMENT, VerifyError::Lookups)
    );
    assert_eq!(
        verdict_with(&forger, &FalseRoot(Depth::Layers)),
        segment_error(SEGMENT, EQUATION_ERROR)
    );
    assert_opening_fails(&verdict_with(&forger, &FalseRoot(Depth::Columns)));
}

#[test]
fn adaptive_prover_is_accepted_with_an_honest_witness() {
    assert_eq!(
        verdict_with(honest(), &FalseRoot(Depth::Columns)).is_ok(),
        honest().prove().violations.is_empty()
    );
}

/// Changes one column's value, then adjusts the value of the largest column, which is sent last, so
/// that the last equation still holds.
struct CompensatingColumns;

impl Steps for CompensatingColumns {
    fn final_sumcheck(
        &self,
        transcript: &mut Transcript<Blake2s>,
        input: &SegmentInput<'_>,
        plan: &Plan,
        columns: &Columns,
    ) -> (FinalProof, Vec<QM31>) {
        let fix = |p: &mut FinalProof, circuit: &Circuit, equation_error: QM31, r: &[QM31]| {
            assert_ne!(equation_error, ZERO);
            let col = crate::equations::column_index(circuit, "mult.exp");
            p.columns[col] += equation_error * column_coefficient(plan, circuit, col, r).inverse();
        };
        forged_final_sumcheck(transcript, input, plan, columns, Some("mult.r16"), &fix)
    }
}

#[test]
fn forging_column_values_that_compensate_is_rejected() {
    assert_opening_fails(&verdict_with(honest(), &CompensatingColumns));
}

/// The pair of product values that is forged so that the two errors cancel.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ForgedPair {
    /// The input claims of the `o` and `down` projections.
    Claims,
    /// The matrix values of the `q` and `k` projections.
    Weights,
    /// Like `Claims`, but a column's value also absorbs the remaining error.
    ClaimsAndColumn,
}

/// Forges two values after the product sumcheck so that their errors cancel in its last equation.
struct CompensatingProducts(ForgedPair);

/// Returns the indices of the named product, of its input claim and of its weight matrix.
fn product_indices(circuit: &Circuit, name: &str) -> (usize, usize, usize) {
    let m = circuit
        .products
        .iter()
        .position(|p| p.name == name)
        .unwrap();
    let claim = circuit.products[m].factors.iter().find_map(|factor| {
        if let Factor::Claim(i) = factor {
            Some(*i)
        } else {
            None
        }
    });
    let weight = circuit.products[m].factors.iter().find_map(|factor| {
        if let Factor::Weight(i) = factor {
            Some(*i)
        } else {
            None
        }
    });
    (m, claim.unwrap(), weight.unwrap())
}

impl Steps for CompensatingProducts {
    fn product(
        &self,
        transcript: &mut Transcript<Blake2s>,
        circuit: &Circuit,
        points: &mut Points,
        columns: &Columns,
        matrices: &[&[i8]],
    ) -> ProductProof {
        let mut proof = product::prove(
            &mut transcript.clone(),
            &Reference,
            circuit,
            points,
            columns,
            matrices,
        )
        .unwrap()
        .0;
        let lambda = powers(
            absorb_accumulators(transcript, &proof.accumulators),
            proof.accumulators.len(),
        );
        proof.rounds.iter().for_each(|p| {
            sumcheck::round(transcript, "product.round", p);
        });
        let names = if self.0 == ForgedPair::Weights {
            ["q", "k"]
        } else {
            ["o", "down"]
        };
        let [(ma, ca, wa), (mb, cb, wb)] = names.map(|n| product_indices(circuit, n));
        let corner = |m: usize| low_corner(&points.kappa[circuit.products[m].vars..]);
        // `fa` and `fb` are the coefficients of the two forged values in the last equation, so
        // adding `fb` to one and subtracting `fa` from the other leaves it unchanged.
        if self.0 == ForgedPair::Weights {
            let fa = lambda[ma] * corner(ma) * proof.claims[ca];
            let fb = lambda[mb] * corner(mb) * proof.claims[cb];
            proof.weights[wa] += fb;
            proof.weights[wb] -= fa;
        } else {
            let fa = lambda[ma] * corner(ma) * proof.weights[wa];
            let fb = lambda[mb] * corner(mb) * proof.weights[wb];
            proof.claims[ca] += fb;
            proof.claims[cb] -= fa;
        }
        absorb_claims(transcript, &proof);
        proof
    }

    fn final_sumcheck(
        &self,
        transcript: &mut Transcript<Blake2s>,
        input: &SegmentInput<'_>,
        plan: &Plan,
        columns: &Columns,
    ) -> (FinalProof, Vec<QM31>) {
        let depth = if self.0 == ForgedPair::ClaimsAndColumn {
            Depth::Columns
        } else {
            Depth::Root
        };
        FalseRoot(depth).final_sumcheck(transcript, input, plan, columns)
    }
}

#[test]
fn forging_product_inputs_that_compensate_is_rejected() {
    assert_eq!(
        verdict_with(honest(), &CompensatingProducts(ForgedPair::Claims)),
        segment_error(SEGMENT, EQUATION_ERROR)
    );
    assert_opening_fails(&verdict_with(
        honest(),
        &CompensatingProducts(ForgedPair::ClaimsAndColumn),
    ));
}

#[test]
fn forging_matrix_values_that_compensate_is_rejected() {
    assert_opening_fails(&verdict_with(
        honest(),
        &CompensatingProducts(ForgedPair::Weights),
    ));
}

/// Opens at a different point than the sumcheck's, with the true value at that point.
struct WrongPoint;

impl Steps for WrongPoint {
    fn claims(&self, mut claims: OpeningClaims) -> OpeningClaims {
        let forger = honest();
        let circuit = &forger.circuits[SEGMENT];
        claims.values.0[0] += ONE;
        let r = &claims.values.0;
        claims.values.1 = circuit
            .columns
            .iter()
            .zip(circuit.stack().0)
            .zip(&forger.columns[SEGMENT])
            .fold(ZERO, |a, ((col, offset), cells)| {
                let n = col.log_size;
                let value = mle_eval_base(cells, &r[..n]);
                a + value * eq_at_index(offset >> n, &r[n..])
            });
        claims
    }
}

/// Opens at the correct point with a value that is off by one: the weights' value if the flag is
/// set, otherwise the columns' value.
struct WrongValue(bool);

impl Steps for WrongValue {
    fn claims(&self, mut claims: OpeningClaims) -> OpeningClaims {
        match (&mut claims.weights, self.0) {
            (Some(w), true) => w.value += ONE,
            _ => claims.values.1 += ONE,
        }
        claims
    }
}

#[test]
fn forging_an_opening_at_another_point_or_value_is_rejected() {
    assert_opening_fails(&verdict_with(honest(), &WrongPoint));
    assert_opening_fails(&verdict_with(honest(), &WrongValue(false)));
    assert_opening_fails(&verdict_with(honest(), &WrongValue(true)));
}
