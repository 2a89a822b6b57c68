//! Tests zero-knowledge openings, whose claims are affine forms in pads (one-time masks of sent
//! values): true claims verify on every backend, false claims are rejected, and the proof is
//! independent of the data. Rows have tails of random coefficients, and the *fresh* tree is the one
//! that is committed anew for each proof.

use super::Rng;
use super::view::{FixedChallenges, rank};
use crate::kernels::reference::{Reference, code};
use crate::kernels::simd::Simd;
use crate::kernels::{CodeShape, CommitKernels, Masks};
use crate::prover::commitment::{CommittedValues, Oracle};
use crate::prover::masked::prove_masked;
use crate::prover::opening::grind_and_draw;
use obelysk_protocol::field::{M31, ONE, QM31, ZERO, mle_eval, mle_eval_base};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Transcript};
use obelysk_protocol::verifier::affine::{Affine, Padded};
use obelysk_protocol::verifier::code::CodeDomain;
use obelysk_protocol::verifier::opening::{
    BatchedClaim, CombinedProof, FRESH_ROWS, MaskedClaims, OpeningError, OpeningParams,
    ReducedOracle, Residual, label, verify_masked,
};

/// log2 of the row length.
pub(super) const ROW_LOG: u32 = 5;
/// Number of rows that the claims are about: one of data, and one of random cells that nothing
/// reads.
pub(super) const STACK_ROWS: usize = 2;
pub(super) const PARAMS: OpeningParams = OpeningParams {
    h: ROW_LOG,
    blowup_log: 2,
    tail: 8,
    salt: 0,
    queries: 7,
    g_fold: 0,
    g_query: 0,
};

/// The claims that a segment would produce: a value of the stack (the witness rows) and a value of
/// the registered rows, sent under pads 0 and 1, and the point `mask + delta * value` on the line
/// through the first value, whose mask is pad 2.
pub(super) struct SegmentClaims {
    pub oracles: Vec<ReducedOracle<Affine>>,
    /// Affine forms that must equal zero.
    pub zeros: Vec<Affine>,
    pub sent: Vec<QM31>,
    /// The values of the three pads.
    pub pads: [QM31; 3],
}

impl SegmentClaims {
    pub fn masked(&self) -> MaskedClaims<'_> {
        MaskedClaims {
            oracles: &self.oracles,
            zeros: &self.zeros,
        }
    }
}

fn segment_claims(
    stack: &[M31],
    pads: &[M31],
    weights: &[M31],
    roots: [Digest; 2],
) -> SegmentClaims {
    let mut rng = Rng::new(11);
    let r = rng.felts(ROW_LOG as usize + 1);
    let point = rng.felts(ROW_LOG as usize);
    let delta = rng.felt();
    let pad = |j: usize| QM31::from_m31_array(std::array::from_fn(|k| pads[4 * j + k]));
    let value = mle_eval_base(stack, &r);
    let weight = mle_eval_base(weights, &point);
    let sent = vec![value - pad(0), weight - pad(1), pad(2) + delta * value];
    let form = |i: usize| {
        Affine::from(Padded {
            sent: sent[i],
            pad: i as u32,
        })
    };
    let mut line = Affine::pad(2);
    line += form(0) * delta;
    line -= sent[2].into();
    let weights = ReducedOracle {
        root: roots[0],
        residual: Residual::after_rows(1, &[], vec![ONE], point, form(1)),
    };
    let values = ReducedOracle {
        root: roots[1],
        residual: Residual::from_point(ROW_LOG, STACK_ROWS, &r, form(0)),
    };
    SegmentClaims {
        oracles: vec![weights, values],
        zeros: vec![line],
        sent,
        pads: [0, 1, 2].map(pad),
    }
}

/// Committed rows with their claims.
pub(super) struct Case<B: CommitKernels> {
    pub params: OpeningParams,
    trees: [CommittedValues<B>; 2],
    pub segment_claims: SegmentClaims,
}

impl<B: CommitKernels> Case<B> {
    fn new<S: HashSuite>(backend: &B) -> Self {
        Self::with_seed::<S>(backend, 12)
    }

    pub fn with_seed<S: HashSuite>(backend: &B, seed: u64) -> Self {
        let params = OpeningParams {
            salt: 5,
            g_fold: 2,
            g_query: 3,
            ..PARAMS
        };
        let mut rng = Rng::new(seed);
        let fresh = rng.rows(STACK_ROWS + FRESH_ROWS, ROW_LOG);
        let weights = rng.rows(1, ROW_LOG);
        let tree = |rows: &[M31], key| {
            let masks = Masks {
                key: Key::new([key; 32]),
                tail: params.tail,
                salt: params.salt,
            };
            let code = CodeShape {
                h: ROW_LOG,
                blowup_log: params.blowup_log,
            };
            let values = backend.base(rows.to_vec());
            CommittedValues::with_masks::<S>(
                backend,
                code,
                values,
                rows.len() >> ROW_LOG,
                Some(masks),
            )
        };
        let trees = [tree(&weights, 1), tree(&fresh, 2)];
        let (stack, mask_rows) = fresh.split_at(STACK_ROWS << ROW_LOG);
        let claimed = segment_claims(
            stack,
            mask_rows,
            &weights,
            [trees[0].root(), trees[1].root()],
        );
        Self {
            params,
            trees,
            segment_claims: claimed,
        }
    }

    pub fn claims(&self) -> MaskedClaims<'_> {
        self.segment_claims.masked()
    }

    pub fn oracles(&self) -> [&dyn Oracle<B>; 2] {
        [&self.trees[0], &self.trees[1]]
    }

    fn prove<S: HashSuite>(&self, backend: &B) -> CombinedProof {
        prove_masked(
            backend,
            &mut Transcript::<S>::new("test"),
            &self.params,
            &self.oracles(),
            &self.claims(),
        )
        .unwrap()
    }

    fn verify<S: HashSuite>(&self, proof: &CombinedProof) -> Result<(), OpeningError> {
        verify_masked(
            &mut Transcript::<S>::new("test"),
            &self.params,
            &self.claims(),
            proof,
        )
    }
}

#[test]
fn true_claims_verify_and_every_backend_proves_them_alike() {
    let case = Case::new::<Blake2s>(&Reference);
    let proof = case.prove::<Blake2s>(&Reference);
    assert_eq!(case.verify::<Blake2s>(&proof), Ok(()));
    for simd in Simd::all() {
        assert!(
            Case::new::<Blake2s>(&simd).prove::<Blake2s>(&simd) == proof,
            "{simd:?}"
        );
    }
}

#[test]
fn forged_claims_on_pads_are_rejected() {
    type Change = fn(&mut SegmentClaims);
    let changes: [Change; 6] = [
        |c| c.oracles[0].residual.value.constant += ONE,
        |c| c.oracles[1].residual.value.constant += ONE,
        // A wrong pad, then a wrong coefficient.
        |c| {
            c.oracles[1].residual.value = Affine::from(Padded {
                sent: c.sent[0],
                pad: 1,
            })
        },
        |c| *c.zeros[0].pads.entry(0).or_default() += ONE,
        |c| c.zeros[0].constant += ONE,
        // Errors that would cancel under equal weights.
        |c| {
            c.oracles[0].residual.value.constant += ONE;
            c.oracles[1].residual.value.constant -= ONE;
        },
    ];
    for (i, change) in changes.into_iter().enumerate() {
        let mut case = Case::new::<Blake2s>(&Reference);
        change(&mut case.segment_claims);
        let proof = case.prove::<Blake2s>(&Reference);
        assert!(case.verify::<Blake2s>(&proof).is_err(), "change {i}");
    }
    // The values sent for the pad row and for the combination are binding too.
    let case = Case::new::<Blake2s>(&Reference);
    for i in 0..2 {
        let mut proof = case.prove::<Blake2s>(&Reference);
        proof.values[i] += ONE;
        assert!(case.verify::<Blake2s>(&proof).is_err(), "value {i}");
    }
    let mut case = Case::new::<Blake2s>(&Reference);
    let proof = case.prove::<Blake2s>(&Reference);
    case.segment_claims
        .zeros
        .push(Affine::pad(1 << (ROW_LOG - 2)));
    assert_eq!(
        case.verify::<Blake2s>(&proof),
        Err(OpeningError::Claim { oracle: 1 })
    );
    case.params.tail = 0;
    assert_eq!(case.verify::<Blake2s>(&proof), Err(OpeningError::Params));
}

/// A prover that learns a claim's weight before sending the pad row's value can use that value to
/// compensate for a false claim. Deriving the challenges from the sent values prevents this.
#[test]
fn the_pad_row_value_is_absorbed_before_its_weight_is_drawn() {
    fn forgery_accepted<S: HashSuite>() -> bool {
        let mut case = Case::new::<S>(&Reference);
        let mut proof = case.prove::<S>(&Reference);
        assert_eq!(case.verify::<S>(&proof), Ok(()));
        case.segment_claims.oracles[0].residual.value.constant += ONE;
        assert!(case.verify::<S>(&proof).is_err());
        let (joined, _) = BatchedClaim::draw(
            &mut Transcript::<S>::new("test"),
            &case.params,
            &case.claims(),
            |_| proof.values[0],
        );
        proof.values[0] -= joined.weights[0];
        case.verify::<S>(&proof).is_ok()
    }
    assert!(forgery_accepted::<FixedChallenges>() && !forgery_accepted::<Blake2s>());
}

/// The same ordering is required for the combination's value and the challenge χ, which weights
/// that value against the joint sumcheck's final claim.
#[test]
fn the_combination_value_is_absorbed_before_its_weight_is_drawn() {
    /// Replays the transcript and returns the final claim of the joint sumcheck, and χ.
    fn replay<S: HashSuite>(case: &Case<Reference>, proof: &CombinedProof) -> (QM31, QM31) {
        let transcript = &mut Transcript::<S>::new("test");
        let claim = BatchedClaim::draw(transcript, &case.params, &case.claims(), |_| {
            proof.values[0]
        })
        .1;
        let end = proof.joint.iter().fold(claim, |claim, poly| {
            transcript.absorb_felts(label::JOINT_POLY, &poly.0);
            poly.eval(claim, transcript.draw(label::ZETA))
        });
        for _ in 1..proof.theta_nonces.len() {
            grind_and_draw(&Reference, transcript, case.params.g_fold, label::THETA);
        }
        transcript.absorb_felts(label::VALUES, &proof.values[1..]);
        (
            end,
            grind_and_draw(&Reference, transcript, case.params.g_fold, label::CHI).1,
        )
    }
    fn forgery_accepted<S: HashSuite>() -> bool {
        let mut case = Case::new::<S>(&Reference);
        let mut proof = case.prove::<S>(&Reference);
        let (true_claim, chi) = replay::<S>(&case, &proof);
        case.segment_claims.oracles[0].residual.value.constant += ONE;
        let false_claim = replay::<S>(&case, &proof).0;
        proof.values[1] += (true_claim - false_claim) / chi;
        case.verify::<S>(&proof).is_ok()
    }
    assert!(forgery_accepted::<FixedChallenges>() && !forgery_accepted::<Blake2s>());
}

/// An oracle whose rows and tails are given cell by cell, without a Merkle tree.
pub(super) struct CellOracle<'a>(pub &'a [M31]);

/// Number of cells in a row, including its tail.
pub(super) const CELLS_PER_ROW: usize = (1 << ROW_LOG) + PARAMS.tail as usize;

impl CellOracle<'_> {
    fn combined(&self, coefficients: &[QM31]) -> Vec<QM31> {
        let mut out = vec![ZERO; CELLS_PER_ROW];
        for (row, &c) in self
            .0
            .as_chunks::<CELLS_PER_ROW>()
            .0
            .iter()
            .zip(coefficients)
        {
            out.iter_mut()
                .zip(row)
                .for_each(|(out, &cell)| *out += c * cell);
        }
        out
    }
}

impl Oracle<Reference> for CellOracle<'_> {
    fn rows(&self) -> usize {
        self.0.len() / CELLS_PER_ROW
    }
    fn root(&self) -> Digest {
        [0; 32]
    }
    fn partials(&self, _: &Reference, _: &[QM31]) -> Vec<QM31> {
        Vec::new()
    }
    fn combine(&self, _: &Reference, coefficients: &[QM31]) -> Vec<QM31> {
        self.combined(coefficients)[..1 << ROW_LOG].to_vec()
    }
    fn tail(&self, _: &Reference, coefficients: &[QM31]) -> Vec<QM31> {
        self.combined(coefficients).split_off(1 << ROW_LOG)
    }
    fn leaves(&self, _: &Reference, positions: &[usize]) -> Vec<M31> {
        let domain = CodeDomain::new(PARAMS.log_n());
        let words: Vec<Vec<M31>> = self
            .0
            .as_chunks::<CELLS_PER_ROW>()
            .0
            .iter()
            .map(|row| code::encode(row, &domain))
            .collect();
        positions
            .iter()
            .flat_map(|&i| words.iter().map(move |word| word[i]))
            .collect()
    }
    fn nodes(&self, _: &Reference, node_ids: &[(u32, usize)]) -> Vec<Digest> {
        vec![[0; 32]; node_ids.len()]
    }
}

/// Returns the verifier's view: everything that is sent for these cells of the registered row and
/// the fresh tree.
fn view(cells: &[M31]) -> Vec<M31> {
    view_with_challenges(0, cells)
}

/// Like [`view`]; each value of `challenges` selects a different set of challenges.
fn view_with_challenges(challenges: usize, cells: &[M31]) -> Vec<M31> {
    let mut transcript = Transcript::<FixedChallenges>::new("view");
    (0..challenges).for_each(|_| transcript.absorb_felts("other", &[]));
    let (weights, fresh) = cells.split_at(CELLS_PER_ROW);
    let claimed = claims_on_cells(cells);
    let oracles: [&dyn Oracle<Reference>; 2] = [&CellOracle(weights), &CellOracle(fresh)];
    let proof = prove_masked(
        &Reference,
        &mut transcript,
        &PARAMS,
        &oracles,
        &claimed.masked(),
    );
    sent_symbols(claimed.sent, proof.unwrap())
}

/// Returns the claims on these cells of the registered row and the fresh tree.
pub(super) fn claims_on_cells(cells: &[M31]) -> SegmentClaims {
    let messages = |rows: &[M31]| {
        rows.as_chunks::<CELLS_PER_ROW>()
            .0
            .iter()
            .flat_map(|row| row[..1 << ROW_LOG].to_vec())
            .collect::<Vec<_>>()
    };
    let (weights, fresh) = cells.split_at(CELLS_PER_ROW);
    let (stack, mask_rows) = fresh.split_at(STACK_ROWS * CELLS_PER_ROW);
    segment_claims(
        &messages(stack),
        &messages(mask_rows),
        &messages(weights),
        [[0; 32]; 2],
    )
}

/// Returns the symbols of the values sent before an opening, and all symbols of that opening.
pub(super) fn sent_symbols(sent: Vec<QM31>, proof: CombinedProof) -> Vec<M31> {
    let rounds = proof
        .joint
        .iter()
        .chain(proof.folds.iter().map(|round| &round.poly))
        .flat_map(|poly| poly.0);
    let felts = sent
        .into_iter()
        .chain(proof.values)
        .chain(rounds)
        .chain(proof.message);
    let felts = felts.chain(proof.layers.into_iter().flat_map(|layer| layer.symbols));
    let symbols = proof.oracles.into_iter().flat_map(|oracle| oracle.symbols);
    felts
        .flat_map(|felt| felt.to_m31_array())
        .chain(symbols)
        .collect()
}

/// For fixed challenges, a proof is `A·random + B·data + c`, with constant matrices `A` and `B` and
/// a constant vector `c`. Every random cell is uniform, so the proof is independent of the data if
/// the columns of `A` span those of `B`. A prover that omits some of the random cells leaks
/// information.
#[test]
fn the_proof_is_independent_of_the_data() {
    let rows = 1 + STACK_ROWS + FRESH_ROWS;
    let zero = vec![M31::from_u32_unchecked(0); rows * CELLS_PER_ROW];
    let baseline = view(&zero);
    let view_delta = |cell: usize| {
        let mut cells = zero.clone();
        cells[cell] = M31::from_u32_unchecked(1);
        view(&cells)
            .iter()
            .zip(&baseline)
            .map(|(&a, &b)| a - b)
            .collect::<Vec<M31>>()
    };
    let columns: Vec<Vec<M31>> = (0..rows * CELLS_PER_ROW).map(view_delta).collect();
    // Row 0 is registered, row 1 holds data, row 2 the cells that nothing reads, row 3 the pads,
    // and the other rows the random vector.
    let is_data =
        |cell: usize| matches!(cell / CELLS_PER_ROW, 0 | 1) && cell % CELLS_PER_ROW < 1 << ROW_LOG;
    let leaked_dimensions = |left_out: &dyn Fn(usize, usize) -> bool| {
        let random = (0..columns.len()).filter(|&cell| {
            !is_data(cell) && !left_out(cell / CELLS_PER_ROW, cell % CELLS_PER_ROW)
        });
        let random: Vec<Vec<M31>> = random.map(|cell| columns[cell].clone()).collect();
        let data = (0..columns.len())
            .filter(|&cell| is_data(cell))
            .map(|cell| columns[cell].clone());
        rank(random.iter().cloned().chain(data).collect()) - rank(random)
    };
    assert_eq!(leaked_dimensions(&|_, _| false), 0);
    let is_message = |cell: usize| cell < 1 << ROW_LOG;
    assert!(
        leaked_dimensions(&|row, cell| row == 2 && is_message(cell)) > 0,
        "without cells that nothing reads"
    );
    assert!(
        leaked_dimensions(&|row, cell| row == 2 && is_message(cell) && cell >= 16) > 0,
        "with half a row of them"
    );
    assert!(
        leaked_dimensions(&|row, cell| row == 3 && is_message(cell) && cell >= 12) > 0,
        "with zeros after the pads"
    );
    assert!(
        leaked_dimensions(&|row, cell| row > 3 && is_message(cell)) > 0,
        "without the random vector"
    );
    assert!(
        leaked_dimensions(&|row, cell| row < 2 && cell >= CELLS_PER_ROW - 3) > 0,
        "with shorter tails than there are positions"
    );
}

/// Returns the matrix of a view that is affine in `cells` cells, with one column per cell.
pub(super) fn view_columns(cells: usize, view: impl Fn(&[M31]) -> Vec<M31>) -> Vec<Vec<M31>> {
    let unit = |cell: usize| {
        (0..cells)
            .map(|i| M31::from_u32_unchecked((i == cell).into()))
            .collect::<Vec<M31>>()
    };
    let baseline = view(&unit(cells));
    let view_delta = |cell: usize| {
        view(&unit(cell))
            .iter()
            .zip(&baseline)
            .map(|(&a, &b)| a - b)
            .collect::<Vec<M31>>()
    };
    (0..cells).map(view_delta).collect()
}

/// Returns the number of dimensions of the `data` cells that leak through a view which is affine in
/// `cells` cells. All other cells are random.
fn leakage(cells: usize, view: impl Fn(&[M31]) -> Vec<M31>, data: impl Fn(usize) -> bool) -> usize {
    let columns = view_columns(cells, view);
    let random = columns
        .iter()
        .enumerate()
        .filter(|(cell, _)| !data(*cell))
        .map(|(_, column)| column.clone())
        .collect();
    rank(columns) - rank(random)
}

/// Shows why a masking key must be used with only one seed.
#[test]
fn two_openings_with_one_random_vector_leak_every_cell() {
    let is_data = |cell: usize| cell / CELLS_PER_ROW < 2 && cell % CELLS_PER_ROW < 1 << ROW_LOG;
    let leaked_dimensions = |second: usize| {
        leakage(
            (1 + STACK_ROWS + FRESH_ROWS) * CELLS_PER_ROW,
            |cells| {
                [
                    view_with_challenges(0, cells),
                    view_with_challenges(second, cells),
                ]
                .concat()
            },
            is_data,
        )
    };
    assert_eq!(
        [leaked_dimensions(0), leaked_dimensions(1)],
        [0, 2 << ROW_LOG]
    );
}

/// Shows why the number of proofs is limited: each proof has a fresh tree, but all of them open the
/// same registered row, which has only eight random symbols.
#[test]
fn openings_beyond_the_budget_leak_the_weights() {
    let fresh = (STACK_ROWS + FRESH_ROWS) * CELLS_PER_ROW;
    let leaked_dimensions = |proofs: usize| {
        let proof_view = |cells: &[M31], n: usize| {
            view_with_challenges(
                n,
                &[
                    &cells[..CELLS_PER_ROW],
                    &cells[CELLS_PER_ROW + n * fresh..][..fresh],
                ]
                .concat(),
            )
        };
        leakage(
            CELLS_PER_ROW + proofs * fresh,
            |cells| (0..proofs).flat_map(|n| proof_view(cells, n)).collect(),
            |cell| cell < 1 << ROW_LOG,
        )
    };
    assert_eq!(leaked_dimensions(1), 0);
    assert!((1..=2 * PARAMS.queries - PARAMS.tail as usize + 1).contains(&leaked_dimensions(2)));
}

#[test]
fn as_many_queries_as_tail_symbols_are_rejected() {
    let mut case = Case::new::<Blake2s>(&Reference);
    let proof = case.prove::<Blake2s>(&Reference);
    assert_eq!(
        (case.params.queries + 1, case.verify::<Blake2s>(&proof)),
        (case.params.tail as usize, Ok(()))
    );
    case.params.queries += 1;
    assert_eq!(case.verify::<Blake2s>(&proof), Err(OpeningError::Params));
}

/// A registered row in which the prover swaps the first few weights with symbols of the random
/// tail.
struct SwappedTail<'a>(&'a CommittedValues<Reference>, usize);

impl SwappedTail<'_> {
    fn message_and_tail(&self, coefficients: &[QM31]) -> (Vec<QM31>, Vec<QM31>) {
        let mut message = self.0.combine(&Reference, coefficients);
        let mut tail = self.0.tail(&Reference, coefficients);
        message[..self.1].swap_with_slice(&mut tail[..self.1]);
        (message, tail)
    }
}

impl Oracle<Reference> for SwappedTail<'_> {
    fn rows(&self) -> usize {
        1
    }
    fn root(&self) -> Digest {
        self.0.root()
    }
    fn partials(&self, _: &Reference, _: &[QM31]) -> Vec<QM31> {
        Vec::new()
    }
    fn combine(&self, _: &Reference, coefficients: &[QM31]) -> Vec<QM31> {
        self.message_and_tail(coefficients).0
    }
    fn tail(&self, _: &Reference, coefficients: &[QM31]) -> Vec<QM31> {
        self.message_and_tail(coefficients).1
    }
    fn leaves(&self, backend: &Reference, positions: &[usize]) -> Vec<M31> {
        self.0.leaves(backend, positions)
    }
    fn nodes(&self, backend: &Reference, node_ids: &[(u32, usize)]) -> Vec<Digest> {
        self.0.nodes(backend, node_ids)
    }
}

#[test]
fn tail_symbols_cannot_be_passed_off_as_weights() {
    for symbols in [0, 1, PARAMS.tail as usize] {
        let mut case = Case::new::<Blake2s>(&Reference);
        let swapped = SwappedTail(&case.trees[0], symbols);
        let claim = &mut case.segment_claims.oracles[0].residual;
        let evaluate = |row: Vec<QM31>| mle_eval(&row, &claim.point);
        let shift = evaluate(swapped.combine(&Reference, &[ONE]))
            - evaluate(case.trees[0].combine(&Reference, &[ONE]));
        claim.value.constant += shift;
        let oracles: [&dyn Oracle<Reference>; 2] = [&swapped, &case.trees[1]];
        let proof = prove_masked(
            &Reference,
            &mut Transcript::<Blake2s>::new("test"),
            &case.params,
            &oracles,
            &case.claims(),
        );
        assert_eq!(
            case.verify::<Blake2s>(&proof.unwrap()).is_ok(),
            symbols == 0,
            "{symbols}"
        );
    }
}
