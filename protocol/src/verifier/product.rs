//! Verifies all matrix products and sums of a segment in one sumcheck of degree 3 (Thaler 2013),
//! binding the low bits first.
//!
//! Each product `m` has a claimed output `acc_m`, its accumulator, at the random point rho. It is
//! the sum of the product of its factors over the first `vars_m` variables of `y`. The challenge
//! lambda batches the products. The sumcheck ends at the point kappa and proves:
//!
//! `sum_m lambda^m acc_m = sum_y sum_m lambda^m prod factors_m(y) prod_{j >= vars_m} (1 - y_j)`.

use super::error::VerifyError;
use super::points::{Points, public_factor_with};
use super::statement_data::{InCircuit, StatementData};
use super::sumcheck;
use super::value::{Checks, Sum, Value, weighted_sum};
use crate::circuit::segment::{Circuit, Factor};
use crate::field::mle::eq_at_index;
use crate::field::{Element, QM31, RoundPoly, multiply};
use crate::transcript::{HashSuite, Machine, Transcript};
use smallvec::SmallVec;

/// The prover's messages in the product sumcheck.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ProductProof<V = QM31> {
    /// Value of each product at rho.
    pub accumulators: Vec<V>,
    /// Round polynomials, one per variable of the widest product.
    pub rounds: Vec<RoundPoly<3, V>>,
    /// Value of each input claim at its point.
    pub claims: Vec<V>,
    /// Value of each matrix at (kappa, rho).
    pub weights: Vec<V>,
}

/// Verifies the products; fills `points.kappa`. `points.rho` must be complete.
///
/// # Errors
/// [`VerifyError::FinalClaim`] if the factors' claimed values do not match the reduced claim;
/// [`VerifyError::Count`] if the number of values differs from the circuit's;
/// [`VerifyError::Point`] and [`VerifyError::Dangling`] if the circuit refers to a missing
/// coordinate or value.
///
/// # Soundness
/// The error is `3 / q` per round and `products / q` for lambda, where `q` is the size of QM31.
/// Claims and weights are only absorbed; the caller must still prove them.
pub fn verify<S: HashSuite, V: Value>(
    transcript: &mut Transcript<S>,
    circuit: &Circuit,
    points: &mut Points,
    proof: &ProductProof<V>,
    checks: &mut impl Checks<V>,
) -> Result<(), VerifyError> {
    verify_with(transcript, circuit, points, proof, checks, &InCircuit)
}

/// Like [`verify`], on any machine, for a circuit that leaves some of its data to `statement`.
pub(super) fn verify_with<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    circuit: &Circuit,
    points: &mut Points<M::Element>,
    proof: &ProductProof<V>,
    checks: &mut impl Checks<V, M::Element>,
    statement: &dyn StatementData<M::Element>,
) -> Result<(), VerifyError> {
    let found = proof.accumulators.len();
    let expected = circuit.products.len();
    if found != expected {
        return Err(VerifyError::Count {
            step: "accumulators",
            found,
            expected,
        });
    }
    // claim = sum_m lambda^m acc_m. The accumulators are fixed before lambda, so their errors
    // cannot be made to cancel.
    let lambda = absorb_accumulators(transcript, &proof.accumulators);
    let powers = powers(lambda, proof.accumulators.len());
    let claim = weighted_sum(&proof.accumulators, &powers);
    let (kappa, reduced_claim) =
        sumcheck::verify(transcript, "product.round", claim, &proof.rounds);
    points.kappa = kappa;
    // The reduced claim must equal the summand at kappa. The verifier evaluates the public factors
    // itself, and takes the committed ones from the proof.
    let mut expected = V::Sum::default();
    // prod_j (1 - kappa_j) over the variables that a narrow product lacks. Without it, each of them
    // would double the product's sum.
    let low_corners: Vec<M::Element> = (0..=points.kappa.len())
        .map(|vars| eq_at_index(0, &points.kappa[vars..]))
        .collect();
    for (product, &power) in circuit.products.iter().zip(&powers) {
        // A product must not have more variables than the sumcheck.
        points.kappa_to(product.vars)?;
        let mut weight = multiply(power, low_corners[product.vars]);
        let mut committed: SmallVec<V, 3> = SmallVec::new();
        for factor in &product.factors {
            let (value, what, index) = match factor {
                Factor::Claim(i) => (proof.claims.get(*i), "an input claim", *i),
                Factor::Weight(i) => (proof.weights.get(*i), "a matrix", *i),
                _ => {
                    weight *= public_factor_with(circuit, points, factor, statement)?.ok_or(
                        VerifyError::Dangling {
                            what: "a public factor",
                            index: 0,
                        },
                    )?;
                    continue;
                }
            };
            committed.push(*value.ok_or(VerifyError::Dangling { what, index })?);
        }
        expected.add(weight, &committed);
    }
    checks.equal(reduced_claim, expected, VerifyError::FinalClaim("products"))?;
    // These values are still unproved, and must be fixed before a challenge batches them.
    absorb_claims(transcript, proof);
    Ok(())
}

/// Absorbs the accumulators and draws lambda; shared with the prover.
pub fn absorb_accumulators<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    accumulators: &[V],
) -> M::Element {
    transcript.absorb_felts("product.accumulators", &V::sent(accumulators));
    transcript.draw_with_degree("product.lambda", accumulators.len())
}

/// Absorbs the values at kappa; shared with the prover.
pub fn absorb_claims<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    proof: &ProductProof<V>,
) {
    transcript.absorb_felts("product.claims", &V::sent(&proof.claims));
    transcript.absorb_felts("product.weights", &V::sent(&proof.weights));
}

/// Returns the first `n` powers `1, x, x^2, ..`.
#[must_use]
pub fn powers<E: Element>(x: E, n: usize) -> Vec<E> {
    std::iter::successors(Some(E::ONE), |&p| Some(multiply(p, x)))
        .take(n)
        .collect()
}
