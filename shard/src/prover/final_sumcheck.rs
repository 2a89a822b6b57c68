//! Proves the final sumcheck, which reduces all claims of a segment to evaluations at one point r.
//! The claims are linear combinations of columns and the constraints of chips (sub-circuits for one
//! operation each). It mirrors the verifier's `final_sumcheck` module.

use super::blinder::Blinder;
use crate::kernels::proof::{Combination, EqVector, Evals, ProofKernels, Sum};
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::{ONE, QM31, RoundPoly, ZERO, signed_ext};
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::final_sumcheck::{
    FinalProof, RowShape, absorb_round, closing_columns, point_len,
};
use obelysk_protocol::verifier::plan::{ChipGroup, LinearGroup, Plan};

/// Performs proof-of-work grinding: finds the smallest valid nonce and advances the transcript with
/// it.
pub trait Grinder<S: HashSuite>: Sync {
    /// Finds, absorbs and returns the nonce.
    fn grind(&self, transcript: &mut Transcript<S>, bits: u32) -> u64;
}

/// The polynomial that a group sums: a linear combination of columns, or a chip's constraints.
enum Summand<K: ProofKernels> {
    Linear(K::Ext),
    Chip(K::Chip),
}

/// One weighted sum with its own eq point.
struct Group<K: ProofKernels> {
    point: Vec<QM31>,
    /// The eq vector of the coordinates of `point` that come after the current round.
    eq_rest: K::Ext,
    /// The product of the eq factors of the variables bound so far.
    scale: QM31,
    summand: Summand<K>,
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
    let mut groups = build_groups(backend, circuit, plan, columns);
    let mut proof = FinalProof {
        columns: vec![ZERO; circuit.columns.len()],
        ..FinalProof::default()
    };
    let mut finished_sum = ZERO;
    let mut r: Vec<QM31> = Vec::new();
    let rounds = circuit.max_log();
    // Each round polynomial is sent as four values.
    let (mut blinder, column_blinder) = blinder.split(4 * rounds);
    let compute_sums = |groups: &mut [Group<K>], r: &[QM31], out: &mut [QM31]| {
        round_sums(backend, circuit, columns, groups, r, &column_blinder, out)
    };
    for j in 0..point_len(circuit, shape.h) {
        let group_sums = compute_sums(
            if j < rounds { &mut groups } else { &mut [] },
            &r,
            &mut proof.columns,
        );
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
            bind_groups(backend, &mut groups, j, challenge);
        }
    }
    compute_sums(&mut [], &r, &mut proof.columns);
    closing_columns(transcript, circuit, r.len(), &proof.columns);
    (proof, r)
}

/// Computes every group's sums for the round that follows the challenges `r`. The same call
/// evaluates the columns with exactly `r.len()` variables at `r`.
fn round_sums<K: ProofKernels>(
    backend: &K,
    circuit: &Circuit,
    columns: &[K::Base],
    groups: &mut [Group<K>],
    r: &[QM31],
    blinder: &Blinder<'_>,
    out: &mut [QM31],
) -> Vec<Evals> {
    let j = r.len();
    let unbound = groups.iter_mut().filter(|group| j < group.point.len());
    backend.drop_low_all(&mut unbound.map(|group| &mut group.eq_rest).collect::<Vec<_>>());
    let bound_columns: Vec<usize> = (0..circuit.columns.len())
        .filter(|&i| circuit.columns[i].log_size == j)
        .collect();
    let eq = (!bound_columns.is_empty()).then(|| backend.eq(r));
    let column_sums = eq.iter().flat_map(|eq| {
        bound_columns
            .iter()
            .map(move |&i| Sum::Column(&columns[i], eq))
    });
    let mut values = backend.round_sums(
        &groups
            .iter()
            .map(|group| group.sum(j))
            .chain(column_sums)
            .collect::<Vec<_>>(),
    );
    for (&i, value) in bound_columns.iter().zip(values.drain(groups.len()..)) {
        out[i] = blinder.nth(i, value[0]);
    }
    values
}

fn build_groups<K: ProofKernels>(
    backend: &K,
    circuit: &Circuit,
    plan: &Plan,
    columns: &[K::Base],
) -> Vec<Group<K>> {
    let combination = |group: &LinearGroup| {
        let terms = group
            .terms
            .iter()
            .map(|&(id, w)| (&columns[id as usize], w));
        Combination::new(group.point.len(), terms.collect())
    };
    let combinations: Vec<_> = plan.linear.iter().map(combination).collect();
    let linear = backend.combine_all(&combinations).into_iter();
    let linear_points = plan.linear.iter().map(|group| &group.point);
    let points = linear_points.chain(plan.chips.iter().map(|group| &group.point));
    let eq_vectors: Vec<_> = points.clone().map(|point| EqVector::new(point)).collect();
    let eqs = backend.eq_all(&eq_vectors);
    // The chips come last, so that a GPU builds the vectors while the host prepares them.
    let chip = |group: &ChipGroup| backend.chip_at(circuit, &group.point, &group.terms, columns);
    let chips = plan.chips.iter().map(chip).map(Summand::Chip);
    let summands = linear.map(Summand::Linear).chain(chips);
    points
        .zip(eqs)
        .zip(summands)
        .map(|((point, eq_rest), summand)| Group {
            point: point.clone(),
            eq_rest,
            scale: ONE,
            summand,
        })
        .collect()
}

/// Fixes variable `j` to `challenge`, in both the eq factor and the summand of every group.
fn bind_groups<K: ProofKernels>(backend: &K, groups: &mut [Group<K>], j: usize, challenge: QM31) {
    let mut linear = Vec::new();
    for group in groups {
        let z = group.point[j];
        group.scale *= z * challenge + (ONE - z) * (ONE - challenge);
        match &mut group.summand {
            Summand::Linear(vector) => linear.push(vector),
            Summand::Chip(chip) => backend.chip_fold(chip, challenge),
        }
    }
    backend.fold_all(&mut linear, challenge);
}

/// Computes the polynomial of round j. Groups with no variables left are added to `finished_sum`
/// and removed.
fn round_poly<K: ProofKernels>(
    groups: &mut Vec<Group<K>>,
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
    for (group, &sums) in groups
        .iter()
        .zip(sums)
        .filter(|(group, _)| j < group.point.len())
    {
        let z = group.point[j];
        let q = group.evals(sums);
        for (x, out) in s.iter_mut().enumerate() {
            *out += group.scale * ((ONE - z) + (z + z - ONE) * signed_ext(x as i64)) * q[x];
        }
    }
    groups.retain(|group| j < group.point.len());
    RoundPoly::from_values(&s)
}

impl<K: ProofKernels> Group<K> {
    /// Returns the sum that round j needs from this group, or the group's value once every variable
    /// is bound.
    fn sum(&self, j: usize) -> Sum<'_, K> {
        match (&self.summand, self.point.len() == j) {
            (Summand::Linear(linear), false) => Sum::Linear(&self.eq_rest, linear),
            (Summand::Linear(linear), true) => Sum::First(linear),
            (Summand::Chip(chip), false) => Sum::Chip(chip, &self.eq_rest),
            (Summand::Chip(chip), true) => Sum::ChipValue(chip),
        }
    }

    /// Evaluates the sum, without its eq factor, at X = 0..=4.
    fn evals(&self, [at_0, at_1, at_2, at_3]: Evals) -> [QM31; 5] {
        match self.summand {
            Summand::Linear(_) => {
                std::array::from_fn(|x| at_0 + (at_1 - at_0) * signed_ext(x as i64))
            }
            Summand::Chip(_) => [
                at_0,
                at_1,
                at_2,
                at_3,
                // The sum is cubic, so its value at 4 follows from the other four.
                signed_ext(4) * (at_3 + at_1) - signed_ext(6) * at_2 - at_0,
            ],
        }
    }
}
