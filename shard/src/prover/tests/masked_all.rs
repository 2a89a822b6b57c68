//! Tests one zero-knowledge opening of several segments, each with the rows and claims of the
//! `masked` tests: true claims verify on every backend, no segment can make up for another's false
//! claim, and the proof is independent of the data.

use super::masked::{
    CELLS_PER_ROW, Case, CellOracle, PARAMS, ROW_LOG, STACK_ROWS, claims_on_cells, sent_symbols,
    view_columns,
};
use super::view::{FixedChallenges, rank};
use crate::kernels::CommitKernels;
use crate::kernels::reference::Reference;
use crate::kernels::simd::Simd;
use crate::prover::commitment::Oracle;
use crate::prover::masked::{MaskedPart, prove_masked_all};
use crate::prover::opening::open_oracle;
use obelysk_protocol::field::{M31, ONE, QM31, ZERO};
use obelysk_protocol::transcript::{Blake2s, HashSuite, Transcript};
use obelysk_protocol::verifier::aggregate::absorb_closing;
use obelysk_protocol::verifier::joint::TreeLayout;
use obelysk_protocol::verifier::opening::{
    BatchedSegment, CombinedProof, FRESH_ROWS, MaskedClaims, OpeningError, OpeningParams,
    draw_segment_weights, verify_masked_all,
};

/// A segment's oracles and its claims on them.
type Segment<'a, B> = ([&'a dyn Oracle<B>; 2], MaskedClaims<'a>);

/// Every segment's σ, and the opening.
#[derive(Clone, PartialEq)]
struct SharedProof {
    sigmas: Vec<QM31>,
    opening: CombinedProof,
}

/// Returns a transcript whose challenges differ by segment, even with [`FixedChallenges`].
fn fork<S: HashSuite>(segment: usize) -> Transcript<S> {
    let mut transcript = Transcript::new("fork");
    (0..segment).for_each(|_| transcript.absorb_felts("next", &[]));
    transcript
}

fn prove<S: HashSuite, B: CommitKernels>(
    backend: &B,
    params: &OpeningParams,
    segments: &[Segment<'_, B>],
) -> SharedProof {
    let mut main = Transcript::<S>::new("main");
    let batch = |(index, (oracles, claims)): (usize, &Segment<'_, B>)| {
        let mut fork = fork::<S>(index);
        let batched = MaskedPart::batch(backend, &mut fork, params, oracles, claims).unwrap();
        absorb_closing(&mut main, &fork.digest());
        batched
    };
    let (batched, parts): (Vec<_>, Vec<_>) = segments.iter().enumerate().map(batch).unzip();
    let sigmas = parts.iter().map(MaskedPart::sigma).collect();
    let (mut opening, positions) =
        prove_masked_all(backend, &mut main, params, &batched, parts).unwrap();
    let oracles = segments.iter().flat_map(|(oracles, _)| oracles);
    opening.oracles = oracles
        .map(|&oracle| open_oracle(backend, params, oracle, &positions))
        .collect();
    SharedProof { sigmas, opening }
}

/// Three segments with different rows, so that one weight of δ and four of θ are unused.
fn cases<S: HashSuite, B: CommitKernels>(backend: &B) -> [Case<B>; 3] {
    [20, 21, 22].map(|seed| Case::with_seed::<S>(backend, seed))
}

fn prove_cases<S: HashSuite, B: CommitKernels>(backend: &B, cases: &[Case<B>]) -> SharedProof {
    let segments: Vec<Segment<'_, B>> = cases
        .iter()
        .map(|case| (case.oracles(), case.claims()))
        .collect();
    prove::<S, B>(backend, &cases[0].params, &segments)
}

/// Runs the verifier's forks. Returns the main transcript after them, and their batched claims.
fn join<S: HashSuite>(
    cases: &[Case<Reference>],
    sigmas: &[QM31],
) -> (Transcript<S>, Vec<BatchedSegment>) {
    let mut main = Transcript::new("main");
    let batch = |(index, (case, &sigma)): (usize, (&Case<Reference>, &QM31))| {
        let mut fork = fork::<S>(index);
        let batched = BatchedSegment::draw(&mut fork, &case.params, &case.claims(), |_| sigma);
        absorb_closing(&mut main, &fork.digest());
        batched.unwrap()
    };
    let batched = cases.iter().zip(sigmas).enumerate().map(batch).collect();
    (main, batched)
}

fn verify<S: HashSuite>(
    cases: &[Case<Reference>],
    proof: &SharedProof,
) -> Result<(), OpeningError> {
    let (mut main, batched) = join::<S>(cases, &proof.sigmas);
    let params = &cases[0].params;
    verify_masked_all(
        &mut main,
        params,
        TreeLayout::Separate,
        &batched,
        &proof.opening,
    )
}

#[test]
fn true_claims_of_all_segments_verify_and_every_backend_proves_them_alike() {
    let honest = cases::<Blake2s, _>(&Reference);
    let proof = prove_cases::<Blake2s, _>(&Reference, &honest);
    assert_eq!(verify::<Blake2s>(&honest, &proof), Ok(()));
    for simd in Simd::all() {
        let simd_proof = prove_cases::<Blake2s, _>(&simd, &cases::<Blake2s, _>(&simd));
        assert!(simd_proof == proof, "{simd:?}");
    }
    // Without its last segment, the opening is of another statement.
    assert!(verify::<Blake2s>(&honest[..2], &proof).is_err());
}

#[test]
fn a_false_claim_in_any_segment_is_rejected() {
    for segment in 0..3 {
        for claim in 0..3 {
            let mut forged = cases::<Blake2s, _>(&Reference);
            let claims = &mut forged[segment].segment_claims;
            match claims.oracles.get_mut(claim) {
                Some(oracle) => oracle.residual.value.constant += ONE,
                None => claims.zeros[0].constant += ONE,
            }
            let proof = prove_cases::<Blake2s, _>(&Reference, &forged);
            let verdict = verify::<Blake2s>(&forged, &proof);
            assert_eq!(verdict, Err(OpeningError::Fold), "{segment}, {claim}");
        }
    }
}

/// The claim on the first segment's weights is sent under the pad of the same number, first from
/// its own pad row and then from its neighbour's.
#[test]
fn a_segment_cannot_use_the_pads_of_another() {
    for pad_owner in 0..2 {
        let mut forged = cases::<Blake2s, _>(&Reference);
        let shift = forged[0].segment_claims.pads[1] - forged[pad_owner].segment_claims.pads[1];
        forged[0].segment_claims.oracles[0].residual.value.constant += shift;
        let proof = prove_cases::<Blake2s, _>(&Reference, &forged);
        assert_eq!(verify::<Blake2s>(&forged, &proof).is_ok(), pad_owner == 0);
    }
}

/// A prover that knows δ can cancel one segment's false claim with another segment's σ.
#[test]
fn every_closing_digest_is_absorbed_before_the_segments_are_weighted() {
    fn forgery_accepted<S: HashSuite>() -> bool {
        let mut forged = cases::<S, _>(&Reference);
        let mut proof = prove_cases::<S, _>(&Reference, &forged);
        assert_eq!(verify::<S>(&forged, &proof), Ok(()));
        let true_value = join::<S>(&forged, &proof.sigmas).1[0].value();
        forged[0].segment_claims.oracles[0].residual.value.constant += ONE;
        assert!(verify::<S>(&forged, &proof).is_err());
        let (mut main, batched) = join::<S>(&forged, &proof.sigmas);
        let delta = draw_segment_weights(&mut main, &forged[0].params, &batched).unwrap();
        proof.sigmas[2] -= (batched[0].value() - true_value) * delta[0] / delta[2];
        verify::<S>(&forged, &proof).is_ok()
    }
    assert!(forgery_accepted::<FixedChallenges>() && !forgery_accepted::<Blake2s>());
}

/// Even with known challenges, errors that cancel under equal weights do not cancel under δ.
#[test]
fn segments_have_different_weights() {
    let honest = cases::<FixedChallenges, _>(&Reference);
    let mut proof = prove_cases::<FixedChallenges, _>(&Reference, &honest);
    proof.sigmas[0] += ONE;
    proof.sigmas[1] -= ONE;
    assert_eq!(
        verify::<FixedChallenges>(&honest, &proof),
        Err(OpeningError::Fold)
    );
    proof.opening.values.push(ZERO);
    let verdict = verify::<FixedChallenges>(&honest, &proof);
    assert!(matches!(verdict, Err(OpeningError::ProofShape { .. })));
}

/// Number of rows of a segment: the registered row, and those of the fresh tree.
const SEGMENT_ROWS: usize = 1 + STACK_ROWS + FRESH_ROWS;

/// Returns everything that is sent for these cells of all segments.
fn view(cells: &[M31]) -> Vec<M31> {
    let rows = || {
        cells
            .as_chunks::<{ SEGMENT_ROWS * CELLS_PER_ROW }>()
            .0
            .iter()
    };
    let claims: Vec<_> = rows().map(|row| claims_on_cells(row)).collect();
    let oracles: Vec<[CellOracle<'_>; 2]> = rows()
        .map(|rows| <[_; 2]>::from(rows.split_at(CELLS_PER_ROW)).map(CellOracle))
        .collect();
    let mut segments: Vec<Segment<'_, Reference>> = Vec::new();
    for ([weights, fresh], claims) in oracles.iter().zip(&claims) {
        segments.push(([weights, fresh], claims.masked()));
    }
    let proof = prove::<FixedChallenges, _>(&Reference, &PARAMS, &segments);
    let sent = claims.into_iter().flat_map(|claims| claims.sent);
    sent_symbols(sent.chain(proof.sigmas).collect(), proof.opening)
}

/// As `the_proof_is_independent_of_the_data`, for two segments.
#[test]
fn the_opening_of_all_segments_is_independent_of_the_data() {
    let columns = view_columns(2 * SEGMENT_ROWS * CELLS_PER_ROW, view);
    // In each segment, row 0 is registered, row 1 holds data, row 2 is the mask column, row 3 holds
    // the pads, and the other rows the random vector.
    let is_message = |cell: usize| cell < 1 << ROW_LOG;
    let leaked_dimensions = |left_out: &dyn Fn(usize, usize, usize) -> bool| {
        let mut data = Vec::new();
        let mut random = Vec::new();
        for (index, column) in columns.iter().enumerate() {
            let segment = index / CELLS_PER_ROW / SEGMENT_ROWS;
            let row = index / CELLS_PER_ROW % SEGMENT_ROWS;
            let cell = index % CELLS_PER_ROW;
            if row < 2 && is_message(cell) {
                data.push(column.clone());
            } else if !left_out(segment, row, cell) {
                random.push(column.clone());
            }
        }
        rank([&random[..], &data].concat()) - rank(random)
    };
    assert_eq!(leaked_dimensions(&|_, _, _| false), 0);
    assert_eq!(
        leaked_dimensions(&|segment, row, cell| segment == 0 && row > 3 && is_message(cell)),
        0,
        "one random vector is enough"
    );
    assert!(
        leaked_dimensions(&|_, row, cell| row > 3 && is_message(cell)) > 0,
        "without random vectors"
    );
    assert!(
        leaked_dimensions(&|_, row, cell| row == 2 && is_message(cell)) > 0,
        "without mask columns"
    );
    assert!(
        leaked_dimensions(&|_, row, cell| row == 3 && is_message(cell) && cell >= 12) > 0,
        "with zeros after the pads"
    );
    assert!(
        leaked_dimensions(&|segment, row, cell| segment == 1
            && row == 0
            && cell >= CELLS_PER_ROW - 3)
            > 0,
        "with one tail that is shorter than the number of positions"
    );
}
