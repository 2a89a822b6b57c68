//! Attacks on the aggregated opening of all segments (mode 2): false claims propagated through
//! later messages, swapped sumcheck parts and kernels, missing or swapped Merkle trees, and values
//! chosen after their challenge. Most attacks try to prove one changed layer weight, which only the
//! opening can detect.
//!
//! An oracle is one Merkle commitment, to a segment's weights or to its witness values.
//! `aggregated_forger` describes the protocol's steps and symbols.

use crate::aggregated_forger::{
    Cheat, FinalCheck, NoCheat, OFFSET, OracleState, aggregated_error, attempt,
    compensate_in_message, honest, prove, toy_without_grinding, verdict,
};
use crate::harness::{Forger, IDS, Toy, segment_error, toy};
use obelysk_model::IntegerModel;
use obelysk_protocol::field::{FieldExpOps, M31, QM31, RoundPoly, inner};
use obelysk_protocol::transcript::{Blake2s, Digest, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::merkle::MerkleError;
use obelysk_protocol::verifier::opening::{Field, OpeningError, TreeOpening, label};
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_shard::kernels::simd::{Simd, SimdExt};
use obelysk_shard::prover::commitment::{Oracle, RegisteredOracle};
use std::sync::OnceLock;

/// Oracle indices of the weights (and, in `VALUE_ORACLES`, of the witness values) of the first and
/// second layer. The embedding's oracles come before them and the head's after them.
const WEIGHT_ORACLES: [usize; 2] = [2, 4];
const VALUE_ORACLES: [usize; 2] = [3, 5];

/// Builds the error for a query that is inconsistent at the given fold layer.
const INCONSISTENT: fn(usize) -> OpeningError = |layer| OpeningError::Inconsistent { layer };

/// Returns the model with one weight of its first layer changed.
fn changed_model() -> IntegerModel {
    let mut model = toy_without_grinding().model.clone();
    model.weights.segments[1].matrices[0].data[0] ^= 1;
    model
}

/// Returns a forger that uses the changed weights with the original model's registration.
fn changed_weight_forger() -> &'static Forger {
    static FORGER: OnceLock<Forger> = OnceLock::new();
    FORGER.get_or_init(|| {
        let toy: &'static Toy = Box::leak(Box::new(Toy {
            model: changed_model(),
            ..fresh_toy()
        }));
        Forger {
            toy,
            mode: 2,
            ..Forger::from_model(&changed_model(), &IDS, &IDS)
        }
    })
}

fn fresh_toy() -> Toy {
    Toy::with_security(
        toy_without_grinding().model.clone(),
        toy_without_grinding().registered.security,
    )
}

/// Returns a commitment to the changed weights.
fn changed_oracle() -> &'static RegisteredOracle<Simd> {
    static CHANGED_TOY: OnceLock<Toy> = OnceLock::new();
    CHANGED_TOY
        .get_or_init(|| {
            Toy::with_security(changed_model(), toy_without_grinding().registered.security)
        })
        .oracles[1]
        .as_ref()
        .unwrap()
}

/// Proves the changed weight using `cheat` and returns the verifier's verdict.
fn attempt_changed_weight(cheat: &dyn Cheat) -> Result<(), VerifyError> {
    verdict(
        toy_without_grinding(),
        &prove(changed_weight_forger(), cheat),
    )
}

fn merkle_error(oracle: usize, source: MerkleError) -> Result<(), VerifyError> {
    aggregated_error(OpeningError::Oracle { oracle, source })
}

/// Sends a false value at the joint point for one oracle, so that the joint sumcheck passes. If
/// `adjusts_message` is set, also adjusts the final fold message to match.
struct FalseValue {
    oracle: usize,
    adjusts_message: bool,
}

impl Cheat for FalseValue {
    fn values(&self, values: &mut Vec<QM31>, final_check: &FinalCheck) {
        final_check.compensate(values, self.oracle);
    }
    fn message(&self, message: &mut Vec<QM31>, error: QM31, kernel: &[QM31]) {
        if self.adjusts_message {
            compensate_in_message(message, error, kernel);
        }
    }
}

#[test]
fn forging_a_weight_is_rejected_however_far_the_error_is_propagated() {
    assert_eq!(
        attempt_changed_weight(&NoCheat),
        aggregated_error(OpeningError::Joint)
    );
    // Hide the error in the changed oracle itself, in the other oracle of the same segment, and in
    // an oracle of another segment.
    for oracle in [WEIGHT_ORACLES[0], VALUE_ORACLES[0], WEIGHT_ORACLES[1]] {
        assert_eq!(
            attempt_changed_weight(&FalseValue {
                oracle,
                adjusts_message: false
            }),
            aggregated_error(OpeningError::Fold),
            "{oracle}"
        );
        assert_eq!(
            attempt_changed_weight(&FalseValue {
                oracle,
                adjusts_message: true
            }),
            aggregated_error(INCONSISTENT(1)),
            "{oracle}"
        );
    }
}

/// Sends false values for two segments whose errors cancel in the joint sumcheck.
struct CancellingValues {
    adjusts_message: bool,
}

impl Cheat for CancellingValues {
    fn values(&self, values: &mut Vec<QM31>, final_check: &FinalCheck) {
        values[WEIGHT_ORACLES[0]] += OFFSET;
        final_check.compensate(values, VALUE_ORACLES[1]);
        assert_eq!(final_check.error(values), QM31::default());
    }
    fn message(&self, message: &mut Vec<QM31>, error: QM31, kernel: &[QM31]) {
        if self.adjusts_message {
            compensate_in_message(message, error, kernel);
        }
    }
}

#[test]
fn forging_values_that_cancel_across_segments_is_rejected() {
    assert_eq!(
        attempt(&CancellingValues {
            adjusts_message: false
        }),
        aggregated_error(OpeningError::Fold)
    );
    assert_eq!(
        attempt(&CancellingValues {
            adjusts_message: true
        }),
        aggregated_error(INCONSISTENT(1))
    );
}

/// Chooses values for two segments after θ is known, so that they satisfy both the joint sumcheck
/// and the combination. θ is drawn either after absorbing the true values or without absorbing any.
struct LateValues {
    absorbs_values: bool,
}

impl Cheat for LateValues {
    fn absorb_values(&self, transcript: &mut Transcript<Blake2s>, values: &[QM31]) {
        if self.absorbs_values {
            transcript.absorb_felts(label::VALUES, values);
        }
    }
    fn sent_values(&self, values: &mut Vec<QM31>, final_check: &FinalCheck, theta: &[QM31]) {
        let [a, b] = WEIGHT_ORACLES;
        let error = final_check.error(values);
        let scale = error
            * (final_check.kernels[a] * theta[b] - final_check.kernels[b] * theta[a]).inverse();
        let before = inner(theta, values);
        values[a] += scale * theta[b];
        values[b] -= scale * theta[a];
        assert!(
            final_check.error(values) == QM31::default()
                && inner(theta, values) == before
                && error != QM31::default()
        );
    }
}

#[test]
fn forging_values_after_the_combination_is_rejected() {
    // A verifier that drew θ without absorbing the values would accept the changed weight.
    for absorbed in [false, true] {
        assert_eq!(
            attempt_changed_weight(&LateValues {
                absorbs_values: absorbed
            }),
            aggregated_error(OpeningError::Fold)
        );
    }
}

/// Presents the changed weights under the registered root. Opened leaves come from the registered
/// tree, or from the changed tree if `opens_changed_tree` is set.
struct SubstitutedWeights {
    opens_changed_tree: bool,
}

impl SubstitutedWeights {
    fn leaf_source(&self) -> &RegisteredOracle<Simd> {
        if self.opens_changed_tree {
            changed_oracle()
        } else {
            toy_without_grinding().oracles[1].as_ref().unwrap()
        }
    }
}

impl Oracle<Simd> for SubstitutedWeights {
    fn rows(&self) -> usize {
        changed_oracle().rows()
    }
    fn root(&self) -> Digest {
        toy_without_grinding().registered.roots[1].unwrap()
    }
    fn partials(&self, backend: &Simd, point: &[QM31]) -> Vec<QM31> {
        changed_oracle().partials(backend, point)
    }
    fn combine(&self, backend: &Simd, coefficients: &[QM31]) -> SimdExt {
        changed_oracle().combine(backend, coefficients)
    }
    fn leaves(&self, backend: &Simd, positions: &[usize]) -> Vec<M31> {
        self.leaf_source().leaves(backend, positions)
    }
    fn nodes(&self, backend: &Simd, node_positions: &[(u32, usize)]) -> Vec<Digest> {
        self.leaf_source().nodes(backend, node_positions)
    }
}

impl Cheat for SubstitutedWeights {
    fn weights(&self, segment: usize) -> Option<&dyn Oracle<Simd>> {
        (segment == 1).then_some(self)
    }
}

#[test]
fn substituted_oracle_data_is_rejected_by_its_merkle_tree() {
    assert_eq!(
        attempt_changed_weight(&SubstitutedWeights {
            opens_changed_tree: false
        }),
        aggregated_error(INCONSISTENT(0))
    );
    assert_eq!(
        attempt_changed_weight(&SubstitutedWeights {
            opens_changed_tree: true
        }),
        merkle_error(WEIGHT_ORACLES[0], MerkleError::Root)
    );
}

/// Omits one oracle from the combined row, or omits its Merkle tree from the query openings.
enum Omission {
    /// Omits the oracle from the combined row; if the flag is set, also adjusts the final message.
    Combination(bool),
    Leaves,
    Nodes,
}

impl Cheat for Omission {
    fn combined_row(&self, row: &mut Vec<QM31>, states: &[OracleState<'_>], theta: &[QM31]) {
        if let Self::Combination(_) = self {
            let o = &states[WEIGHT_ORACLES[0]];
            let w = theta[WEIGHT_ORACLES[0]];
            row.iter_mut()
                .zip(&o.folded)
                .for_each(|(sum, &v)| *sum -= w * v);
        }
    }
    fn message(&self, message: &mut Vec<QM31>, error: QM31, kernel: &[QM31]) {
        if let Self::Combination(true) = self {
            compensate_in_message(message, error, kernel);
        }
    }
    fn trees(&self, trees: &mut Vec<TreeOpening<M31>>) {
        match self {
            Self::Combination(_) => {}
            Self::Leaves => trees[WEIGHT_ORACLES[0]] = TreeOpening::default(),
            Self::Nodes => trees[WEIGHT_ORACLES[0]].nodes.clear(),
        }
    }
}

#[test]
fn forging_by_leaving_an_oracle_out_is_rejected() {
    assert_eq!(
        attempt(&Omission::Combination(false)),
        aggregated_error(OpeningError::Fold)
    );
    assert_eq!(
        attempt(&Omission::Combination(true)),
        aggregated_error(INCONSISTENT(0))
    );
    assert_eq!(
        attempt(&Omission::Leaves),
        merkle_error(WEIGHT_ORACLES[0], MerkleError::Indices)
    );
    assert_eq!(
        attempt(&Omission::Nodes),
        merkle_error(WEIGHT_ORACLES[0], MerkleError::NodeCount)
    );
    let mut proof = prove(&honest(toy_without_grinding()), &NoCheat);
    proof
        .opening
        .iter_mut()
        .for_each(|o| drop(o.oracles.remove(WEIGHT_ORACLES[0])));
    let verdict = verify::<Blake2s>(&toy_without_grinding().registered, &proof).map(|_| ());
    assert_eq!(
        verdict,
        aggregated_error(OpeningError::ProofShape {
            field: Field::Oracles
        })
    );
}

/// Sends round polynomials that are not the sum of the segments' honest parts.
enum FalseRounds {
    /// Replaces one oracle's part with another oracle's.
    OtherOraclePart,
    /// Sends a wrong part for the round, made by swapping its two evaluations.
    SwappedEvaluations,
    /// Adds an offset to the polynomial of this round.
    OffsetInRound(usize),
}

impl Cheat for FalseRounds {
    fn parts(&self, round: usize, parts: &mut Vec<[QM31; 2]>) {
        match self {
            Self::OtherOraclePart if round == 2 => {
                parts[WEIGHT_ORACLES[0]] = parts[WEIGHT_ORACLES[1]]
            }
            Self::SwappedEvaluations if round == 3 => {
                parts[VALUE_ORACLES[0]] = [parts[VALUE_ORACLES[0]][1], parts[VALUE_ORACLES[0]][0]]
            }
            _ => {}
        }
    }
    fn poly(&self, round: usize, poly: &mut RoundPoly<2>) {
        if let Self::OffsetInRound(at) = self
            && *at == round
        {
            poly.0[1] += OFFSET;
        }
    }
}

#[test]
fn forging_a_round_polynomial_is_rejected() {
    let cheats = [
        FalseRounds::OtherOraclePart,
        FalseRounds::SwappedEvaluations,
        FalseRounds::OffsetInRound(0),
        FalseRounds::OffsetInRound(3),
        FalseRounds::OffsetInRound(5),
    ];
    for cheat in &cheats {
        assert_eq!(attempt(cheat), aggregated_error(OpeningError::Joint));
    }
}

/// Runs the sumcheck with the kernels of two oracles swapped.
struct SwappedKernels(usize, usize);

impl Cheat for SwappedKernels {
    fn kernels(&self, kernels: &mut Vec<Vec<QM31>>) {
        kernels.swap(self.0, self.1);
    }
}

#[test]
fn forging_with_the_kernel_of_another_point_is_rejected() {
    for (a, b) in [
        (WEIGHT_ORACLES[0], WEIGHT_ORACLES[1]),
        (VALUE_ORACLES[0], VALUE_ORACLES[1]),
        (VALUE_ORACLES[0], WEIGHT_ORACLES[0]),
    ] {
        assert_eq!(
            attempt(&SwappedKernels(a, b)),
            aggregated_error(OpeningError::Joint),
            "{a} {b}"
        );
    }
}

/// Rearranges the opened Merkle trees.
struct RearrangedTrees(fn(&mut Vec<TreeOpening<M31>>));

impl Cheat for RearrangedTrees {
    fn trees(&self, trees: &mut Vec<TreeOpening<M31>>) {
        (self.0)(trees);
    }
}

#[test]
fn forging_by_exchanged_trees_is_rejected() {
    let swapped = [
        (
            RearrangedTrees(|t| t.swap(VALUE_ORACLES[0], VALUE_ORACLES[1])),
            VALUE_ORACLES[0],
        ),
        (
            RearrangedTrees(|t| t[VALUE_ORACLES[1]] = t[VALUE_ORACLES[0]].clone()),
            VALUE_ORACLES[1],
        ),
        (
            RearrangedTrees(|t| t.swap(WEIGHT_ORACLES[0], WEIGHT_ORACLES[1])),
            WEIGHT_ORACLES[0],
        ),
        (
            RearrangedTrees(|t| t[2..6].rotate_right(2)),
            WEIGHT_ORACLES[0],
        ),
    ];
    for (cheat, first) in &swapped {
        assert_eq!(attempt(cheat), merkle_error(*first, MerkleError::Root));
    }
    // Combine the leaves of one tree with the nodes of another.
    let nodes = RearrangedTrees(|t| t[VALUE_ORACLES[0]].nodes = t[VALUE_ORACLES[1]].nodes.clone());
    assert_eq!(
        attempt(&nodes),
        merkle_error(VALUE_ORACLES[0], MerkleError::Root)
    );
}

/// Opens query positions that the forger chooses.
struct ChosenPositions(fn(&mut Vec<usize>));

impl Cheat for ChosenPositions {
    fn positions(&self, positions: &mut Vec<usize>) {
        (self.0)(positions);
    }
}

#[test]
fn forging_the_positions_is_rejected() {
    let chosen = attempt(&ChosenPositions(|q| *q = (0..q.len()).collect()));
    assert!(
        chosen == merkle_error(0, MerkleError::Root)
            || chosen == merkle_error(0, MerkleError::NodeCount),
        "{chosen:?}"
    );
    assert_eq!(
        attempt(&ChosenPositions(|q| q.truncate(q.len() - 1))),
        merkle_error(0, MerkleError::Indices)
    );
}

/// Returns a valid proof of different tokens for the same model.
fn proof_of_other_tokens() -> Proof {
    let other = Forger {
        toy: toy_without_grinding(),
        mode: 2,
        ..Forger::from_model(&toy_without_grinding().model, &[1, 2, 4], &[1, 2, 4])
    };
    let proof = prove(&other, &NoCheat);
    assert_eq!(verdict(toy_without_grinding(), &proof), Ok(()));
    proof
}

#[test]
fn forging_by_parts_of_another_proof_is_rejected() {
    let honest_proof = prove(&honest(toy_without_grinding()), &NoCheat);
    let other = proof_of_other_tokens();
    let verdict_after = |change: &dyn Fn(&mut Proof)| {
        let mut proof = honest_proof.clone();
        change(&mut proof);
        verdict(toy_without_grinding(), &proof)
    };
    for l in 0..honest_proof.segments.len() {
        let verdict = verdict_after(&|p| p.segments[l] = other.segments[l].clone());
        assert!(
            matches!(verdict, Err(VerifyError::Segment { index, .. }) if index == l),
            "{verdict:?}"
        );
    }
    // Replace only the row rounds: the segment's own transcript fork has nothing to check them
    // against.
    assert_eq!(
        verdict_after(&|p| p.segments[1].opening = other.segments[1].opening.clone()),
        aggregated_error(OpeningError::Joint)
    );
    assert_eq!(
        verdict_after(&|p| p.opening = other.opening.clone()),
        aggregated_error(OpeningError::Joint)
    );
    let trees = verdict_after(&|p| {
        let other_tree = other
            .opening
            .as_ref()
            .map(|o| o.oracles[VALUE_ORACLES[0]].clone());
        p.opening
            .iter_mut()
            .zip(other_tree)
            .for_each(|(o, other_tree)| o.oracles[VALUE_ORACLES[0]] = other_tree);
    });
    assert!(trees.is_err_and(|e| e.to_string().contains("oracle 3")));
}

/// Sets the grinding nonce of one step.
type SetNonce = fn(&mut Proof, u64);

#[test]
fn forging_by_skipped_grinding_is_rejected() {
    let honest_proof = prove(&honest(toy()), &NoCheat);
    let steps: [(&str, SetNonce); 4] = [
        ("opening/beta", |p, n| {
            p.segments[1].opening.rows[0][0].nonce = n
        }),
        ("opening/theta", |p, n| {
            p.opening.iter_mut().for_each(|o| o.theta_nonces[1] = n)
        }),
        ("opening/alpha", |p, n| {
            p.opening.iter_mut().for_each(|o| o.folds[1].nonce = n)
        }),
        ("opening/query", |p, n| {
            p.opening.iter_mut().for_each(|o| o.query_nonce = n)
        }),
    ];
    for (step, set) in steps {
        let rejected = (0..64).any(|n| {
            let mut proof = honest_proof.clone();
            set(&mut proof, n);
            verdict(toy(), &proof).is_err_and(|e| e.to_string().contains(step))
        });
        assert!(rejected, "{step}");
    }
}

#[test]
fn missing_or_unexpected_openings_are_rejected() {
    let registered = &toy_without_grinding().registered;
    let honest_proof = prove(&honest(toy_without_grinding()), &NoCheat);
    let without_opening = Proof {
        opening: None,
        ..honest_proof.clone()
    };
    let count_error = VerifyError::Count {
        step: "openings of all segments",
        found: 0,
        expected: 1,
    };
    assert_eq!(
        verify::<Blake2s>(registered, &without_opening).map(|_| ()),
        Err(count_error)
    );
    assert!(matches!(
        verify_reduced::<Blake2s>(registered, &without_opening.write()),
        Err(VerifyError::Malformed(_))
    ));
    let mut with_both_openings = honest_proof.clone();
    with_both_openings.segments[0]
        .opening
        .combined
        .clone_from(&honest_proof.opening);
    let field = VerifyError::Opening(
        OpeningError::ProofShape {
            field: Field::Combined,
        }
        .to_string(),
    );
    assert_eq!(
        verify::<Blake2s>(registered, &with_both_openings).map(|_| ()),
        segment_error(0, field)
    );
    let mut forked_proof = crate::harness::honest_proof().clone();
    forked_proof.opening.clone_from(&honest_proof.opening);
    let count_error = VerifyError::Count {
        step: "openings of all segments",
        found: 1,
        expected: 0,
    };
    assert_eq!(
        verify::<Blake2s>(&toy().registered, &forked_proof).map(|_| ()),
        Err(count_error)
    );
}
