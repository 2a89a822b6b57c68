//! Proves the LogUp lookup argument with GKR: builds the tree of fractions and reduces it layer by
//! layer. It mirrors the verifier's `logup` module.

use super::blinder::Blinder;
use crate::kernels::proof::ProofKernels;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::{FieldExpOps, ONE, QM31, RoundPoly, ZERO, signed_ext};
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Transcript};
use obelysk_protocol::verifier::logup::{GkrLayer, LeafClaim, absorb_mask};
use obelysk_protocol::verifier::sumcheck;

/// The transcript labels of a sumcheck round, and of the challenge that precedes a layer's rounds.
const ROUND: &str = "logup.round";
const MU: &str = "logup.mu";

/// Proves the tree over `columns`; returns the layers (root first) and the leaf claim. `challenges`
/// is `(alpha, beta)`: `alpha` compresses a lookup tuple into a fingerprint, and a leaf's
/// denominator is `beta - fingerprint`.
pub fn prove<S: HashSuite, K: ProofKernels>(
    transcript: &mut Transcript<S>,
    backend: &K,
    circuit: &Circuit,
    columns: &[K::Base],
    challenges: (QM31, QM31),
) -> (Vec<GkrLayer>, LeafClaim) {
    let (alpha, beta) = challenges;
    prove_blinded(
        transcript,
        backend,
        circuit,
        columns,
        alpha,
        beta,
        &mut Blinder::Clear,
    )
}

/// Like [`prove`], but sends values through `blinder`. The returned claim is not blinded.
pub(crate) fn prove_blinded<S: HashSuite, K: ProofKernels>(
    transcript: &mut Transcript<S>,
    backend: &K,
    circuit: &Circuit,
    columns: &[K::Base],
    alpha: QM31,
    beta: QM31,
    blinder: &mut Blinder<'_>,
) -> (Vec<GkrLayer>, LeafClaim) {
    let leaves = || backend.leaves(circuit, columns, alpha, beta);
    prove_tree(transcript, backend, circuit, leaves, blinder)
}

/// Like [`prove_blinded`], for leaves that may have been computed earlier.
pub(super) fn prove_tree<S: HashSuite, K: ProofKernels>(
    transcript: &mut Transcript<S>,
    backend: &K,
    circuit: &Circuit,
    leaves: impl FnOnce() -> K::Fractions,
    blinder: &mut Blinder<'_>,
) -> (Vec<GkrLayer>, LeafClaim) {
    if circuit.tree_log() == 0 {
        return (Vec::new(), root_claim());
    }
    let leaves = leaves();
    // The layer above the leaves is as large as all higher layers together. If the backend computes
    // leaves on demand, that layer is dropped and recomputed later to save memory.
    let recompute_layer = circuit.tree_log() > 2 && backend.computes(&leaves);
    let mut tree = vec![Some(leaves)];
    for level in 1..circuit.tree_log() {
        let layer = tree[level - 1]
            .as_ref()
            .map(|below| backend.next_layer(below));
        if level == 2 && recompute_layer {
            tree[1] = None;
        }
        tree.push(layer);
    }
    let shape = TreeShape {
        depth: tree.len(),
        odd_weights: &[],
    };
    let mut layers = std::iter::from_fn(|| {
        let layer = tree.pop()?;
        layer.or_else(|| Some(backend.next_layer(tree.last()?.as_ref()?)))
    });
    prove_blinded_trees(transcript, backend, &[shape], &mut layers, blinder).swap_remove(0)
}

/// The shape of a tree of fractions.
pub struct TreeShape<'a> {
    /// Number of layers below the root.
    pub depth: usize,
    /// The weights of a [weighted tree](crate::kernels::indices::IndexKernels::weighted_tree) from the
    /// leaves up. Other trees have none.
    pub odd_weights: &'a [QM31],
}

const fn root_claim() -> LeafClaim {
    LeafClaim {
        point: Vec::new(),
        numerator: ZERO,
        denominator: ONE,
    }
}

/// Returns the state of the transcript if kernels can continue a copy of it.
fn kernel_state<S: HashSuite>(transcript: &Transcript<S>, blinder: &Blinder<'_>) -> Option<Digest> {
    // Only a draw shows from outside whether a transcript is stretched.
    let is_plain =
        || transcript.clone().draw(MU) == transcript.clone().with_stretching(false).draw(MU);
    (S::ID == Blake2s::ID && matches!(blinder, Blinder::Clear) && is_plain())
        .then(|| *transcript.state())
}

/// Proves trees in turn. `layers` has those of each tree from the root down.
pub fn prove_trees<S: HashSuite, K: ProofKernels>(
    transcript: &mut Transcript<S>,
    backend: &K,
    shapes: &[TreeShape<'_>],
    layers: &mut dyn Iterator<Item = K::Fractions>,
) -> Vec<(Vec<GkrLayer>, LeafClaim)> {
    prove_blinded_trees(transcript, backend, shapes, layers, &mut Blinder::Clear)
}

/// Like [`prove_trees`], but sends values through `blinder`. If the backend computes all messages by
/// itself, they are only replayed here, to advance the transcript.
fn prove_blinded_trees<S: HashSuite, K: ProofKernels>(
    transcript: &mut Transcript<S>,
    backend: &K,
    shapes: &[TreeShape<'_>],
    layers: &mut dyn Iterator<Item = K::Fractions>,
    blinder: &mut Blinder<'_>,
) -> Vec<(Vec<GkrLayer>, LeafClaim)> {
    let depths: Vec<usize> = shapes.iter().map(|shape| shape.depth).collect();
    let mut messages = kernel_state(transcript, blinder)
        .and_then(|state| backend.tree_messages(&state, &depths, layers))
        .map(Vec::into_iter);
    let prove_tree = |shape: &TreeShape<'_>| {
        let mut claim = root_claim();
        let mut proof = Vec::new();
        let mut children = [ZERO; 4];
        for level in (0..shape.depth).rev() {
            let (rounds, point, values) = if let Some(messages) = &mut messages {
                replay_layer(transcript, claim.point.len(), messages)
            } else if let Some(layer) = layers.next() {
                layer_sumcheck(transcript, backend, layer, &claim, children, blinder)
            } else {
                break;
            };
            children = values;
            let sent = children.map(|value| blinder.value(value));
            // The challenge `y` merges the claims about the even and the odd child into one. A
            // layer's `mask` is GKR's name for these four sent values, not a zero-knowledge mask.
            let y = absorb_mask(transcript, &sent);
            // The layer below adds up to these numerators without their weight. A weight is zero
            // with probability 2^-124, and the proof is then merely invalid.
            if let Some(weight) = shape.odd_weights.get(level).filter(|&&it| it != ZERO) {
                children[1] *= weight.inverse();
            }
            claim.point = point;
            claim.point.insert(0, y);
            claim.numerator = children[0] + y * (children[1] - children[0]);
            claim.denominator = children[2] + y * (children[3] - children[2]);
            proof.push(GkrLayer { rounds, mask: sent });
        }
        (proof, claim)
    };
    shapes.iter().map(prove_tree).collect()
}

/// A layer's round polynomials, its sumcheck point, and the children's values there: two
/// numerators, then two denominators.
type LayerResult = (Vec<RoundPoly<3>>, Vec<QM31>, [QM31; 4]);

/// Like [`layer_sumcheck`], for a layer with `vars` rounds whose values are the next `messages`.
fn replay_layer<S: HashSuite>(
    transcript: &mut Transcript<S>,
    vars: usize,
    messages: &mut impl Iterator<Item = QM31>,
) -> LayerResult {
    if vars > 0 {
        transcript.draw(MU);
    }
    let mut next = |_| messages.next().unwrap_or(ZERO);
    let rounds: Vec<_> = (0..vars)
        .map(|_| RoundPoly(std::array::from_fn(&mut next)))
        .collect();
    let point = rounds
        .iter()
        .map(|poly| sumcheck::round(transcript, ROUND, poly))
        .collect();
    (rounds, point, std::array::from_fn(next))
}

/// Runs the sumcheck for `sum_x eq(z, x) (n0 d1 + n1 d0 + mu d0 d1)(x) =
/// claim`. Here `z` is the parent claim's point, `n0/d0` and `n1/d1` are the fractions of the even
/// and odd child of node `x`, and the challenge `mu` batches the numerator with the denominator.
/// `parents` are the last values of the layer above. The top layer has no rounds.
fn layer_sumcheck<S: HashSuite, K: ProofKernels>(
    transcript: &mut Transcript<S>,
    backend: &K,
    fractions: K::Fractions,
    parent_claim: &LeafClaim,
    parents: [QM31; 4],
    blinder: &mut Blinder<'_>,
) -> LayerResult {
    if parent_claim.point.is_empty() {
        return (Vec::new(), Vec::new(), backend.children(&fractions));
    }
    let mu = transcript.draw(MU);
    // The first variable selects between the two children of the layer above, whose values at the
    // other coordinates are known.
    let first_values = [0, 1].map(|child| parents[child] + mu * parents[2 + child]);
    let mut layer = backend.gkr_start_from(fractions, &parent_claim.point, mu, first_values);
    let mut claim = parent_claim.numerator + mu * parent_claim.denominator;
    let mut scale = ONE;
    let mut rounds = Vec::new();
    let mut point = Vec::new();
    for &z in &parent_claim.point {
        let [at_0, at_2] = backend.gkr_round(&mut layer, point.last().copied());
        let poly = round_poly(claim, scale, z, at_0, at_2);
        let sent = blinder.poly(&poly);
        let r = sumcheck::round(transcript, ROUND, &sent);
        claim = poly.eval(claim, r);
        scale *= z * r + (ONE - z) * (ONE - r);
        rounds.push(sent);
        point.push(r);
    }
    let children = backend.gkr_end(layer, point.last().copied().unwrap_or(ZERO));
    (rounds, point, children)
}

/// Computes the round polynomial `s(X) = scale eq(z, X) q(X)`, where `z` is this round's coordinate
/// and `scale` is the product of the earlier eq factors. The quadratic `q` is given at 0 and 2;
/// `q(1)` follows from the claim (Gruen 2024, §3).
fn round_poly(claim: QM31, scale: QM31, z: QM31, q0: QM31, q2: QM31) -> RoundPoly<3> {
    let line = |x: i64| scale * ((ONE - z) + (z + z - ONE) * signed_ext(x));
    let at_one = claim - line(0) * q0;
    // line(1) = scale z is zero with probability below 2^-118. In that case the proof is merely
    // invalid; soundness is not affected.
    let q1 = if line(1) == ZERO {
        ZERO
    } else {
        at_one * line(1).inverse()
    };
    let q3 = q0 - signed_ext(3) * q1 + signed_ext(3) * q2;
    RoundPoly::from_values(&[line(0) * q0, at_one, line(2) * q2, line(3) * q3])
}
