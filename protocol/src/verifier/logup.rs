//! Verifies a segment's lookups with LogUp-GKR (Haböck 2022; Papini–Haböck 2023). One binary tree
//! of fractions covers all lookups and tables of the segment.
//!
//! A leaf is `selector / (beta - fingerprint)` for a looked-up row and
//! `-multiplicity / (beta - fingerprint)` for a table row. `beta` is a challenge, the selector is 0
//! for rows that are skipped and otherwise 1, and a fingerprint is the table's tag (a number that
//! identifies it) plus a random combination of the row's entries. Node `i` of a layer is the sum of
//! nodes `2i` and `2i + 1` of the layer below. Tags give the fingerprints of different tables
//! distinct poles, so a root of 0 implies that every table balances separately
//! (`docs/specification/soundness.md`, "One tree").

use super::error::VerifyError;
use super::sumcheck;
use super::value::{Checks, Sum, Unmasked, Value, interpolate};
use crate::field::mle::eq_eval;
use crate::field::{Element, QM31, RoundPoly, signed};
use crate::transcript::{Machine, Transcript};

/// The transcript label of a sumcheck round.
const ROUND: &str = "logup.round";

/// The proof for one layer of the tree: a degree-3 sumcheck over the layer's variables, and the
/// four child values at its end point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GkrLayer<V = QM31> {
    /// One round polynomial per variable of the layer.
    pub rounds: Vec<RoundPoly<3, V>>,
    /// The numerators of the even and odd child, followed by their denominators. Despite the name,
    /// they hide nothing.
    pub mask: [V; 4],
}

/// The claim about the tree's leaves that remains to be proved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeafClaim<F = QM31, E = QM31> {
    /// The point `rho` over the leaf index, low bit first.
    pub point: Vec<E>,
    /// Value of the numerators' multilinear extension at `rho`.
    pub numerator: F,
    /// Value of the denominators' multilinear extension at `rho`.
    pub denominator: F,
}

impl<F: From<E>, E: Element> LeafClaim<F, E> {
    /// Returns the claim that the root is 0, with which the reduction starts.
    fn root() -> Self {
        Self {
            point: Vec::new(),
            numerator: F::from(E::ZERO),
            denominator: F::from(E::ONE),
        }
    }
}

/// Checks that the root is 0 with a non-zero denominator, and reduces this layer by layer to a
/// claim about the leaves.
///
/// # Errors
/// [`VerifyError::Lookups`] if the root's numerator is non-zero, its denominator is zero, or a
/// layer's final equation fails.
///
/// # Soundness
/// The error is `(4 + 1) / q` per round, where `q` is the size of QM31. The caller must prove the
/// leaf claim against the committed columns, and each tag must have fewer than `p = 2^31 - 1`
/// leaves.
pub fn verify<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    layers: &[GkrLayer<V>],
    checks: &mut impl Checks<V, M::Element>,
) -> Result<LeafClaim<V::Form, M::Element>, VerifyError> {
    let mut claim = LeafClaim::root();
    for layer in layers {
        claim = verify_layer(
            transcript,
            claim,
            layer.mask,
            checks,
            |transcript, _, sum| Ok(sumcheck::verify(transcript, ROUND, sum, &layer.rounds)),
        )?;
    }
    Ok(claim)
}

/// Like [`verify`], for layers whose rounds lack their value at 3. It derives each one before it
/// absorbs the round, so the transcript is that of [`verify`], and stores it if it is known.
pub(super) fn verify_compact<M: Machine>(
    transcript: &mut Transcript<M>,
    layers: &mut [GkrLayer],
) -> Result<LeafClaim<M::Element, M::Element>, VerifyError> {
    let mut claim = LeafClaim::root();
    for layer in layers {
        claim = verify_compact_layer(transcript, claim, layer)?;
    }
    Ok(claim)
}

/// The sum of a tree's fractions, and the claim on its leaves.
type SumAndLeaves<E> = (E, LeafClaim<E, E>);

/// Like [`verify_compact`], for a tree whose root may be any fraction, which it also returns.
///
/// If there are `odd_weights`, one for each level from the leaves up, a node is its even child plus
/// that weight times its odd one. The proof has the odd numerators times their weight, so that the
/// sumchecks are those of any other tree.
///
/// # Soundness
/// The machine must not record gates, because this makes second hints of the children.
pub(super) fn verify_sum<M: Machine>(
    transcript: &mut Transcript<M>,
    layers: &mut [GkrLayer],
    odd_weights: &[M::Element],
) -> Result<SumAndLeaves<M::Element>, VerifyError> {
    let machine = transcript.machine();
    let children = layers.first().ok_or(VerifyError::Lookups)?.mask;
    let [n0, n1, d0, d1] = children.map(|value| machine.hint(value));
    let mut claim = LeafClaim::<M::Element, M::Element> {
        numerator: n0 * d1 + n1 * d0,
        ..LeafClaim::root()
    };
    let sum = claim.numerator * (d0 * d1).require_inverse().ok_or(VerifyError::Lookups)?;
    let mut weights = odd_weights.iter().rev();
    for layer in layers {
        claim = verify_compact_layer(transcript, claim, layer)?;
        if let Some(weight) = weights.next() {
            // The claim on the layer below is about its numerators without the weight.
            let [n0, weighted, ..] = layer.mask.map(|value| machine.hint(value));
            let n1 = weighted * weight.require_inverse().ok_or(VerifyError::Lookups)?;
            claim.numerator = interpolate(n0, n1, claim.point[0]);
        }
    }
    Ok((sum, claim))
}

/// Runs [`verify_layer`] on a layer whose rounds lack their value at 3.
fn verify_compact_layer<M: Machine>(
    transcript: &mut Transcript<M>,
    claim: LeafClaim<M::Element, M::Element>,
    GkrLayer { rounds, mask }: &mut GkrLayer,
) -> Result<LeafClaim<M::Element, M::Element>, VerifyError> {
    let machine = transcript.machine();
    verify_layer(
        transcript,
        claim,
        mask.map(|value| machine.hint(value)),
        &mut Unmasked,
        |transcript, point, mut sum| {
            let mut x = Vec::with_capacity(rounds.len());
            for (RoundPoly([s0, s2, derived]), &z) in rounds.iter_mut().zip(point) {
                let sent = [*s0, *s2].map(|value| machine.hint(value));
                let s3 = value_at_three(sent, sum, z).ok_or(VerifyError::Lookups)?;
                *derived = s3.known().unwrap_or_default();
                let poly = RoundPoly([sent[0], sent[1], s3]);
                let challenge = sumcheck::round(transcript, ROUND, &poly);
                sum = poly.eval_at(sum, challenge);
                x.push(challenge);
            }
            Ok((x, sum))
        },
    )
}

/// Returns `s(3)` for a round polynomial `s(X) = eq(z, X) t(X)` with `s(0) + s(1) = sum`. Since `t`
/// is quadratic, `t(3) = t(0) - 3 t(1) + 3 t(2)`. Returns `None` for the three challenges `z` at
/// which one of these is not determined.
fn value_at_three<E: Element>([s0, s2]: [E; 2], sum: E, z: E) -> Option<E> {
    let s1 = sum - s0;
    let slope = z + z - E::ONE;
    let [eq0, eq1, eq2, eq3] = [E::ONE - z, z, z + slope, z + slope + slope];
    let denominator = eq0 * eq1 * eq2;
    let numerator = s0 * eq1 * eq2 + (s2 * eq1 - s1 * eq2) * eq0 * signed(3);
    Some(eq3 * numerator * denominator.require_inverse()?)
}

/// Reduces a claim on one layer to a claim on the layer below. `sumcheck` runs the layer's rounds,
/// given the claim's point and the claimed sum.
fn verify_layer<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    claim: LeafClaim<V::Form, M::Element>,
    mask: [V; 4],
    checks: &mut impl Checks<V, M::Element>,
    sumcheck: impl FnOnce(
        &mut Transcript<M>,
        &[M::Element],
        V::Form,
    ) -> Result<(Vec<M::Element>, V::Form), VerifyError>,
) -> Result<LeafClaim<V::Form, M::Element>, VerifyError> {
    let [n0, n1, d0, d1] = mask;
    let mut point = Vec::new();
    if claim.point.is_empty() {
        // The root needs no sumcheck: its numerator must be 0 and its denominator non-zero.
        let mut root = V::Sum::default();
        root.add(M::Element::ONE, &[n0, d1]);
        root.add(M::Element::ONE, &[n1, d0]);
        checks.equal(claim.numerator, root, VerifyError::Lookups)?;
        checks.invertible([d0, d1], VerifyError::Lookups)?;
    } else {
        // A node is `(n0·d1 + n1·d0) / (d0·d1)`. The challenge `mu` batches the claims on its
        // numerator and denominator into one sumcheck.
        let mu = transcript.draw("logup.mu");
        let mut batched = claim.numerator;
        batched += claim.denominator * mu;
        let (x, final_claim) = sumcheck(transcript, &claim.point, batched)?;
        // The sumcheck must end at eq(z, x) (n0·d1 + n1·d0 + mu·d0·d1), where z is the point of the
        // claim. This ties the four sent values to the layer above.
        let eq = eq_eval(&claim.point, &x);
        let mut children = V::Sum::default();
        children.add(eq, &[n0, d1]);
        children.add(eq, &[n1, d0]);
        children.add(eq * mu, &[d0, d1]);
        checks.equal(final_claim, children, VerifyError::Lookups)?;
        point = x;
    }
    // n(y, x) = (1 - y) n0 + y n1, and likewise for d. A random y merges the claims on both
    // children, whose number would otherwise double with every layer.
    let y = absorb_mask(transcript, &mask);
    point.insert(0, y);
    Ok(LeafClaim {
        point,
        numerator: interpolate(n0, n1, y),
        denominator: interpolate(d0, d1, y),
    })
}

/// Absorbs the child values and draws the coordinate that merges them; shared with the prover.
pub fn absorb_mask<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    mask: &[V; 4],
) -> M::Element {
    transcript.absorb_felts("logup.mask", &V::sent(mask));
    transcript.draw("logup.merge")
}
