//! Proves the final sumcheck, which reduces all claims of a segment to evaluations at one point r.
//! The claims are linear combinations of columns and the constraints of chips (sub-circuits for one
//! operation each). It mirrors the verifier's `final_sumcheck` module.

use super::blinder::Blinder;
use crate::kernels::proof::{Evals, ProofKernels};
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::{ONE, QM31, RoundPoly, ZERO, signed_ext};
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::final_sumcheck::{
    FinalProof, RowShape, absorb_round, closing_columns, point_len,
};
use obelysk_protocol::verifier::plan::Plan;

/// Performs proof-of-work grinding: finds the smallest valid nonce and advances the transcript with
/// it.
pub trait Grinder<S: HashSuite>: Sync {
    /// Finds, absorbs and returns the nonce.
    fn grind(&self, transcript: &mut Transcript<S>, bits: u32) -> u64;
}

/// One weighted sum with its own eq point.
struct Group<'a> {
    point: &'a [QM31],
    /// The product of the eq factors of the variables bound so far.
    scale: QM31,
}

/// Runs the rounds; returns the proof and r. `plan` lists the claims, grouped by their point. The
/// first `shape.h` coordinates of r address a cell within a committed row; the later ones combine
/// rows, so each is preceded by `shape.g_fold` bits of grinding.
pub fn prove<S: HashSuite, K: ProofKernels>(
    transcript: &mut Transcript<S>,
    backend: &K,
    circuit: &Circuit,
    plan: &Plan,
    columns: &[K::Base],
    shape: RowShape,
    grinder: &dyn Grinder<S>,
) -> (FinalProof, Vec<QM31>) {
    prove_blinded(
        transcript,
        Blinder::Clear,
        backend,
        circuit,
        plan,
        columns,
        shape,
        grinder,
    )
}

/// Like [`prove`], but sends values through `blinder`. The pads (one-time masks) of the column
/// values follow those of all rounds.
pub(crate) fn prove_blinded<S: HashSuite, K: ProofKernels>(
    transcript: &mut Transcript<S>,
    blinder: Blinder<'_>,
    backend: &K,
    circuit: &Circuit,
    plan: &Plan,
    columns: &[K::Base],
    shape: RowShape,
    grinder: &dyn Grinder<S>,
) -> (FinalProof, Vec<QM31>) {
    let mut state = backend.final_rounds(circuit, plan, columns);
    let linear_points = plan.linear.iter().map(|group| &group.point);
    let points = linear_points.chain(plan.chips.iter().map(|group| &group.point));
    let mut groups: Vec<_> = points.map(|point| Group { point, scale: ONE }).collect();
    let mut proof = FinalProof {
        columns: vec![ZERO; circuit.columns.len()],
        ..FinalProof::default()
    };
    let mut finished_sum = ZERO;
    let mut r: Vec<QM31> = Vec::new();
    let rounds = circuit.max_log();
    // Each round polynomial is sent as four values.
    let (mut blinder, column_blinder) = blinder.split(4 * rounds);
    // Returns the groups' sums, and stores the values of the columns that `r` has just covered.
    let mut compute_sums = |r: &[QM31], out: &mut [QM31]| {
        let sums = state.sums(r);
        let bound = (0..out.len()).filter(|&i| circuit.columns[i].log_size == r.len());
        for (i, value) in bound.zip(sums.columns) {
            out[i] = column_blinder.nth(i, value);
        }
        sums.groups
    };
    for j in 0..point_len(circuit, shape.h) {
        let group_sums = compute_sums(&r, &mut proof.columns);
        let poly = (j < rounds)
            .then(|| blinder.poly(&round_poly(&mut groups, &group_sums, j, &mut finished_sum)));
        absorb_round(transcript, circuit, j, poly.as_ref(), &proof.columns);
        if j >= shape.h {
            proof.nonces.push(grinder.grind(transcript, shape.g_fold));
        }
        let challenge = transcript.draw("final.r");
        r.push(challenge);
        if let Some(p) = poly {
            proof.rounds.push(p);
            finished_sum *= ONE - challenge;
            for group in &mut groups {
                let z = group.point[j];
                group.scale *= z * challenge + (ONE - z) * (ONE - challenge);
            }
        }
    }
    compute_sums(&r, &mut proof.columns);
    closing_columns(transcript, circuit, r.len(), &proof.columns);
    (proof, r)
}

/// Computes the polynomial of round j. Groups with no variables left are added to `finished_sum`
/// and removed.
fn round_poly(
    groups: &mut Vec<Group<'_>>,
    sums: &[Evals],
    j: usize,
    finished_sum: &mut QM31,
) -> RoundPoly<4> {
    for (group, value) in groups
        .iter()
        .zip(sums)
        .filter(|(group, _)| group.point.len() == j)
    {
        *finished_sum += group.scale * value[0];
    }
    // Evaluate the round polynomial `s(X)` at `X = 0..=4`. The finished groups contribute
    // `finished_sum (1 - X)`, and every other group `scale eq(z, X) q(X)`, where `z` is coordinate
    // `j` of its point and `q` is its sum without the eq factor.
    let mut s: [QM31; 5] = std::array::from_fn(|x| *finished_sum * signed_ext(1 - x as i64));
    for (group, &[at_0, at_1, at_2, at_3]) in groups
        .iter()
        .zip(sums)
        .filter(|(group, _)| j < group.point.len())
    {
        let z = group.point[j];
        // The sum is at most cubic, so its value at 4 follows from the other four.
        let at_4 = signed_ext(4) * (at_3 + at_1) - signed_ext(6) * at_2 - at_0;
        let q = [at_0, at_1, at_2, at_3, at_4];
        for (x, out) in s.iter_mut().enumerate() {
            *out += group.scale * ((ONE - z) + (z + z - ONE) * signed_ext(x as i64)) * q[x];
        }
    }
    groups.retain(|group| j < group.point.len());
    RoundPoly::from_values(&s)
}
