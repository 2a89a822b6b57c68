//! A mode 2 (aggregated) prover in which a test can override every step of the aggregated opening.
//! Steps that are not overridden run honestly on the results of the earlier, possibly forged,
//! steps.
//!
//! Each segment's fork (its own Fiat-Shamir transcript) reduces each oracle (a Merkle commitment to
//! weights or witness values) to a claim about the inner product of one folded row with a public
//! vector, its kernel. The joint sumcheck batches these claims with coefficients δ and ends at a
//! point ζ. The rows are then combined with coefficients θ, folded, and checked at query positions.

use crate::harness::{Forger, Honest, SECURITY, Steps, Toy, backend, prove_claims, stack_columns};
use crate::joint_forger::{self, JointTree, Rooted, attach_multiproofs, honest_part};
use obelysk_model::toy;
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::{
    FieldExpOps, M31, ONE, QM31, RoundPoly, ZERO, eq_eval, eq_vector, fold, inner,
};
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Seed, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{
    SegmentBoundaries, absorb_closing, absorb_roots, segment_fork, verify_reduced,
};
use obelysk_protocol::verifier::boundary::{boundary_point, input_for_segment};
use obelysk_protocol::verifier::mode::{MODE_AGGREGATED, Mode};
use obelysk_protocol::verifier::opening::{
    Claim, CombinedProof, OpeningError, OpeningParams, OpeningProof, OracleClaim, Residual,
    TreeOpening, absorb_all, label, row_vars,
};
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::proof::{Header, Proof, SegmentProof};
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_protocol::verifier::seed::main_transcript;
use obelysk_protocol::verifier::span::oracle_claims;
use obelysk_protocol::verifier::ungrouped::next_start;
use obelysk_shard::kernels::CommitKernels;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::prover::commitment::{CommittedValues, Oracle};
use obelysk_shard::prover::final_sumcheck::Grinder;
use obelysk_shard::prover::opening::{
    Folds, OpeningInput, draw_queries, fold_phase, grind_and_draw, kernel, open_layers,
    open_oracle, prove_rows,
};
use obelysk_shard::registration::{code_shape, matrix_rows};
use std::sync::OnceLock;

/// Disables grinding, so that a diverging transcript is rejected by an equation and not by an
/// invalid nonce.
pub const NO_GRINDING: SecurityParams = SecurityParams {
    g_seed: 0,
    g_fold: 0,
    g_query: 0,
    ..SECURITY
};

/// Returns the model under attack, registered without grinding.
pub fn toy_without_grinding() -> &'static Toy {
    static TOY: OnceLock<Toy> = OnceLock::new();
    TOY.get_or_init(|| Toy::with_security(toy::model(5), NO_GRINDING))
}

/// Returns the honest statement and witness in mode 2.
pub fn honest(toy: &'static Toy) -> Forger {
    Forger {
        toy,
        mode: MODE_AGGREGATED,
        ..crate::harness::honest().clone()
    }
}

/// The state of one segment's oracle in the aggregated opening.
pub struct OracleState<'a> {
    /// The claim that remains after the row rounds.
    pub residual: Residual,
    /// The oracle's folded row.
    pub folded: Vec<QM31>,
    /// The oracle that supplies the opened leaves.
    pub oracle: &'a dyn Oracle<Simd>,
}

/// The final check of the joint sumcheck, as the forger sees it when choosing values: the weighted
/// kernels at ζ, and the required sum of their products with the values.
pub struct FinalCheck {
    /// `δ_o K_o(ζ)` for each oracle `o`, whose kernel is `K_o`.
    pub kernels: Vec<QM31>,
    /// The running claim after the last round.
    pub claim: QM31,
}

impl FinalCheck {
    /// Returns the amount by which `values` fail the final check.
    pub fn error(&self, values: &[QM31]) -> QM31 {
        self.claim - inner(&self.kernels, values)
    }

    /// Adjusts the value of one oracle so that the final check passes.
    pub fn compensate(&self, values: &mut [QM31], oracle: usize) {
        values[oracle] += self.error(values) * self.kernels[oracle].inverse();
    }
}

/// Steps that a test may replace; the defaults are honest.
pub trait Cheat {
    /// Returns the steps with which a segment's claims are proved.
    fn steps(&self, _segment: usize) -> &dyn Steps {
        &Honest
    }
    /// Returns the parts of a leaf of the joint tree of values, given each segment's symbols there.
    fn value_parts(&self, symbols: &[&[M31]]) -> Vec<Digest> {
        symbols.iter().map(|s| honest_part(s)).collect()
    }
    /// Returns a replacement for the registered weights of a segment.
    fn weights(&self, _segment: usize) -> Option<&dyn Oracle<Simd>> {
        None
    }
    /// Chooses the closing digest of a segment's transcript fork, given the digests before and
    /// after its row rounds.
    fn closing_digest(&self, _segment: usize, _before_rows: Digest, after: Digest) -> Digest {
        after
    }
    /// Absorbs the forks' closing digests and draws the oracles' batching weights.
    fn join_forks(
        &self,
        transcript: &mut Transcript<Blake2s>,
        closing_digests: &[Digest],
        params: &OpeningParams,
        oracles: usize,
    ) -> Vec<QM31> {
        closing_digests
            .iter()
            .for_each(|d| absorb_closing(transcript, d));
        absorb_all(transcript, params, oracles);
        transcript.draw_many(label::DELTA, row_vars(oracles) as usize)
    }
    /// Modifies the oracle states after the batching weights are drawn.
    fn oracle_states(&self, _states: &mut Vec<OracleState<'_>>) {}
    /// Modifies the kernels: one vector per oracle, with its batching weight applied.
    fn kernels(&self, _kernels: &mut Vec<Vec<QM31>>) {}
    /// Modifies every oracle's part `[s(0), s(2)]` of a round polynomial.
    fn parts(&self, _round: usize, _parts: &mut Vec<[QM31; 2]>) {}
    /// Modifies the joint round polynomial.
    fn poly(&self, _round: usize, _poly: &mut RoundPoly<2>) {}
    /// Modifies the values at ζ before they are absorbed.
    fn values(&self, _values: &mut Vec<QM31>, _final_check: &FinalCheck) {}
    fn absorb_values(&self, transcript: &mut Transcript<Blake2s>, values: &[QM31]) {
        transcript.absorb_felts(label::VALUES, values);
    }
    /// Modifies the values at ζ that are sent, after θ's eq weights are known.
    fn sent_values(&self, _values: &mut Vec<QM31>, _final_check: &FinalCheck, _theta: &[QM31]) {}
    /// Modifies the combined row.
    fn combined_row(&self, _row: &mut Vec<QM31>, _states: &[OracleState<'_>], _theta: &[QM31]) {}
    /// Modifies the final message, which is sent in the clear, given its kernel and the amount by
    /// which it fails the fold sumcheck.
    fn message(&self, _message: &mut Vec<QM31>, _error: QM31, _kernel: &[QM31]) {}
    /// Modifies the query positions that are opened.
    fn positions(&self, _positions: &mut Vec<usize>) {}
    /// Modifies the opened Merkle trees.
    fn trees(&self, _trees: &mut Vec<TreeOpening<M31>>) {}
    /// Modifies the finished proof.
    fn proof(&self, _proof: &mut Proof) {}
}

/// The honest strategy: overrides no step.
pub struct NoCheat;

impl Cheat for NoCheat {}

/// Proves a statement in mode 2, or in any mode of a joint registration.
pub fn prove(forger: &Forger, cheat: &dyn Cheat) -> Proof {
    let statement = forger.statement();
    let registered = &forger.toy.registered;
    let code = code_shape(&registered.descriptor);
    let params = registered.opening();
    let commit = |(l, c): (usize, &Circuit)| {
        let columns = forger.committed[l].as_ref().unwrap_or(&forger.columns[l]);
        CommittedValues::commit::<Blake2s>(
            backend(),
            code,
            stack_columns(c, columns, code.h as usize),
        )
    };
    let values: Vec<_> = statement.circuits.iter().enumerate().map(commit).collect();
    let mut roots: Vec<Digest> = values.iter().map(CommittedValues::root).collect();
    let mut joint_trees = Vec::new();
    if registered.is_joint() {
        let symbols: Vec<_> = values
            .iter()
            .map(|oracle| joint_forger::symbols(oracle, params.log_n()))
            .collect();
        let value_tree = JointTree::new(&symbols, |symbols| cheat.value_parts(symbols));
        roots = vec![value_tree.root()];
        joint_trees = vec![JointTree::of_weights(forger.toy), value_tree];
    }
    let mut main_state = main_transcript::<Blake2s>(registered, &statement);
    absorb_roots(&mut main_state, &roots);
    let seed_nonce = Honest.grind(&mut main_state, registered.security.g_seed.into());
    let seed = Seed(main_state.digest());
    let point = |l| boundary_point::<Blake2s>(&seed, &statement, registered, l);
    let boundaries: Vec<QM31> = (0..statement.circuits.len() - 1)
        .flat_map(|l| forger.boundary(l, &point(l)))
        .collect();
    let mut segments = Vec::new();
    let mut states = Vec::new();
    let mut closing_digests = Vec::new();
    let mut start = seed;
    for (l, values) in values.iter().enumerate() {
        let input = input_for_segment::<Blake2s>(
            registered,
            &statement,
            &seed,
            l,
            &statement.circuits[l],
            SegmentBoundaries::select(&boundaries, 1, l),
        );
        let mut transcript = segment_fork::<Blake2s>(&start, &statement, l);
        let (claims, opening_claims, _) = prove_claims(
            &mut transcript,
            &input,
            &forger.columns[l],
            &matrix_rows(
                input.circuit,
                &forger.toy.model.weights.segments[l].matrices,
            ),
            l,
            cheat.steps(l),
        );
        let digest_before_rows = transcript.digest();
        let value_root = *roots.get(l).unwrap_or(&roots[0]);
        let oracle_claims = oracle_claims(registered, input.circuit, l, value_root, opening_claims);
        let rooted = |o: &OracleClaim| {
            let oracle: &dyn Oracle<Simd> = match &o.claim {
                Claim::Tiles { .. } => cheat
                    .weights(l)
                    .unwrap_or_else(|| forger.toy.oracles[l].as_ref().unwrap()),
                Claim::Point { .. } => values,
            };
            let root = if registered.is_joint() {
                o.root
            } else {
                oracle.root()
            };
            Rooted { oracle, root }
        };
        let oracles: Vec<Rooted<'_>> = oracle_claims.iter().map(rooted).collect();
        let inputs: Vec<OpeningInput<'_, Simd>> = oracles
            .iter()
            .zip(oracle_claims)
            .map(|(oracle, o)| OpeningInput {
                oracle,
                claim: o.claim,
                partials: None,
            })
            .collect();
        let (rows, residuals) = prove_rows(backend(), &mut transcript, &params, &inputs).unwrap();
        closing_digests.push(cheat.closing_digest(l, digest_before_rows, transcript.digest()));
        let mode = Mode::from_id(forger.mode).filter(|_| !forger.unchained);
        start = next_start(mode.unwrap_or(Mode::Forked), start, transcript.digest());
        for (&Rooted { oracle, .. }, residual) in oracles.iter().zip(residuals) {
            let folded = oracle.combine(backend(), &residual.coefficients).to_host();
            states.push(OracleState {
                residual,
                folded,
                oracle,
            });
        }
        segments.push(SegmentProof {
            claims,
            pads: None,
            opening: OpeningProof {
                rows,
                combined: None,
            },
        });
    }
    let opening = Some(prove_aggregated_opening(
        &mut main_state,
        &params,
        &closing_digests,
        states,
        &joint_trees,
        cheat,
    ));
    let header = Header {
        version: registered.proof_version(),
        suite: Blake2s::ID,
        mode: forger.mode,
        model_id: statement.model_id,
        ids: forger.ids.clone(),
        sequences: forger.sequences.clone(),
        output: forger.output.clone(),
        roots,
        seed_nonce,
        boundaries,
    };
    let mut proof = Proof {
        header,
        segments,
        opening,
    };
    cheat.proof(&mut proof);
    proof
}

/// Proves the aggregated opening of all oracles. `joint_trees` is empty for a separate
/// registration.
pub fn prove_aggregated_opening(
    transcript: &mut Transcript<Blake2s>,
    params: &OpeningParams,
    closing_digests: &[Digest],
    mut states: Vec<OracleState<'_>>,
    joint_trees: &[JointTree],
    cheat: &dyn Cheat,
) -> CombinedProof {
    let backend = backend();
    let delta = eq_vector(&cheat.join_forks(transcript, closing_digests, params, states.len()));
    cheat.oracle_states(&mut states);
    let claim = states
        .iter()
        .zip(&delta)
        .fold(ZERO, |acc, (o, &d)| acc + d * o.residual.value);
    let mut weighted_kernels: Vec<Vec<QM31>> = states
        .iter()
        .zip(&delta)
        .map(|(o, &d)| kernel(backend, &o.residual, d).to_host())
        .collect();
    cheat.kernels(&mut weighted_kernels);
    let (polys, zeta, claim) =
        joint_sumcheck(transcript, params, &states, weighted_kernels, claim, cheat);
    let kernels_at_zeta = states
        .iter()
        .zip(&delta)
        .map(|(o, &d)| d * o.residual.kernel_at(&zeta))
        .collect();
    let final_check = FinalCheck {
        kernels: kernels_at_zeta,
        claim,
    };
    let mut values: Vec<QM31> = states
        .iter()
        .map(|o| inner(&o.folded, &eq_vector(&zeta)))
        .collect();
    cheat.values(&mut values, &final_check);
    cheat.absorb_values(transcript, &values);
    let (theta_nonces, theta): (Vec<u64>, Vec<QM31>) = (0..row_vars(states.len()))
        .map(|_| grind_and_draw(backend, transcript, params.g_fold, label::THETA))
        .unzip();
    let theta = eq_vector(&theta);
    cheat.sent_values(&mut values, &final_check, &theta);
    let mut row = vec![ZERO; 1 << params.h];
    for (o, &w) in states.iter().zip(&theta) {
        row.iter_mut()
            .zip(&o.folded)
            .for_each(|(sum, &v)| *sum += w * v);
    }
    cheat.combined_row(&mut row, &states, &theta);
    let Folds {
        rounds,
        roots,
        message,
        words: codewords,
    } = forged_fold_phase(
        transcript,
        params,
        &zeta,
        row,
        inner(&theta, &values),
        cheat,
    );
    let (query_nonce, mut positions) = draw_queries(backend, transcript, params);
    cheat.positions(&mut positions);
    let mut oracles: Vec<_> = states
        .iter()
        .map(|o| open_oracle(backend, params, o.oracle, &positions))
        .collect();
    if !joint_trees.is_empty() {
        attach_multiproofs(joint_trees, &positions, &mut oracles);
    }
    cheat.trees(&mut oracles);
    let layers = open_layers(backend, params, &codewords, &positions);
    CombinedProof {
        joint: polys,
        values,
        theta_nonces,
        roots,
        folds: rounds,
        message,
        query_nonce,
        oracles,
        layers,
    }
}

/// Runs the joint sumcheck and returns its round polynomials, its point and the last claim.
fn joint_sumcheck(
    transcript: &mut Transcript<Blake2s>,
    params: &OpeningParams,
    states: &[OracleState<'_>],
    mut weighted_kernels: Vec<Vec<QM31>>,
    mut claim: QM31,
    cheat: &dyn Cheat,
) -> (Vec<RoundPoly<2>>, Vec<QM31>, QM31) {
    let mut partial_rows: Vec<Vec<QM31>> = states.iter().map(|o| o.folded.clone()).collect();
    let mut polys = Vec::new();
    let mut zeta = Vec::new();
    for round in 0..params.h as usize {
        let mut parts = partial_rows
            .iter()
            .zip(&weighted_kernels)
            .map(|(f, k)| {
                backend().product_round(&backend().ext(f.clone()), &backend().ext(k.clone()))
            })
            .collect();
        cheat.parts(round, &mut parts);
        let mut poly = RoundPoly(
            parts
                .iter()
                .fold([ZERO; 2], |sum, part| [sum[0] + part[0], sum[1] + part[1]]),
        );
        cheat.poly(round, &mut poly);
        transcript.absorb_felts(label::JOINT_POLY, &poly.0);
        let z = transcript.draw(label::ZETA);
        claim = poly.eval(claim, z);
        for v in partial_rows.iter_mut().chain(&mut weighted_kernels) {
            *v = fold(v, z);
        }
        polys.push(poly);
        zeta.push(z);
    }
    (polys, zeta, claim)
}

/// Runs the fold phase. The cheat chooses the final message that is sent, and therefore absorbed.
fn forged_fold_phase(
    transcript: &mut Transcript<Blake2s>,
    params: &OpeningParams,
    zeta: &[QM31],
    row: Vec<QM31>,
    mut claim: QM31,
    cheat: &dyn Cheat,
) -> Folds<Simd> {
    // The honest fold phase ends by absorbing its own message, so replay the transcript up to that
    // point to recover the challenges.
    let mut replay = transcript.clone();
    let mut out = fold_phase(
        backend(),
        &mut transcript.clone(),
        params,
        zeta,
        backend().ext(row),
    );
    let mut roots = out.roots.iter();
    let mut alphas = Vec::new();
    for (k, round) in out.rounds.iter().enumerate() {
        // A codeword is committed once every three folds.
        if k % 3 == 0
            && let Some(root) = roots.next()
        {
            replay.absorb_digest(label::ROOT, root);
        }
        replay.absorb_felts(label::FOLD_POLY, &round.poly.0);
        replay.accept_pow(params.g_fold, round.nonce);
        let a = replay.draw(label::ALPHA);
        claim = round.poly.eval(claim, a);
        alphas.push(a);
    }
    let (bound, free) = zeta.split_at(alphas.len());
    let scale = eq_eval(bound, &alphas);
    let kernel: Vec<QM31> = eq_vector(free).into_iter().map(|e| e * scale).collect();
    let error = claim - inner(&out.message, &kernel);
    cheat.message(&mut out.message, error, &kernel);
    replay.absorb_felts(label::MESSAGE, &out.message);
    *transcript = replay;
    out
}

/// Adjusts the final message so that it absorbs the error of a false value.
pub fn compensate_in_message(message: &mut [QM31], error: QM31, kernel: &[QM31]) {
    message[0] += error * kernel[0].inverse();
}

/// Verifies a proof both as a struct and as serialised bytes, asserts that the results agree, and
/// returns the result.
pub fn verdict(toy: &Toy, proof: &Proof) -> Result<(), VerifyError> {
    let direct = verify::<Blake2s>(&toy.registered, proof).map(|_| ());
    let parsed = verify_reduced::<Blake2s>(&toy.registered, &proof.write()).map(|_| ());
    assert_eq!(direct, parsed);
    crate::recorded::assert_agrees(&toy.registered, proof, &direct);
    direct
}

/// Proves the honest statement using `cheat`, without grinding, and returns the verifier's verdict.
pub fn attempt(cheat: &dyn Cheat) -> Result<(), VerifyError> {
    let toy = toy_without_grinding();
    verdict(toy, &prove(&honest(toy), cheat))
}

/// Wraps an error of the aggregated opening as the verifier reports it.
pub fn aggregated_error(e: OpeningError) -> Result<(), VerifyError> {
    Err(VerifyError::Opening(e.to_string()))
}

/// A non-zero offset that makes a value false.
pub const OFFSET: QM31 = ONE;

#[test]
fn proof_without_a_cheat_is_accepted() {
    assert_eq!(attempt(&NoCheat), Ok(()));
    let toy = crate::harness::toy();
    assert_eq!(verdict(toy, &prove(&honest(toy), &NoCheat)), Ok(()));
}
