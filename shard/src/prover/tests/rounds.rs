//! Tests that the rounds of the opening's joint sumcheck are uniformly distributed in a
//! zero-knowledge proof (`docs/specification/zero-knowledge.md`, "Zero knowledge", lemma 3), even
//! when the pad row (the committed row of one-time masks) holds as many pads as a proof can use.
//! Also tests that each condition of the lemma is necessary. Uniformity is measured as the linear
//! rank of the verifier's view.

use super::Rng;
use super::view::{FixedChallenges, rank};
use obelysk_protocol::field::{M31, ONE, QM31, ZERO, eq_vector, inner};
use obelysk_protocol::transcript::Transcript;
use obelysk_protocol::verifier::affine::Affine;
use obelysk_protocol::verifier::opening::{BatchedClaim, MaskedClaims, OpeningParams};
use std::ops::Range;

/// log2 of the row length.
const H: usize = 10;
const CELLS: usize = 1 << H;
const PARAMS: OpeningParams = OpeningParams {
    h: H as u32,
    blowup_log: 2,
    tail: 8,
    salt: 0,
    queries: 7,
    g_fold: 0,
    g_query: 0,
};
/// Number of base-field coordinates in the mask column's value, the pad row's value σ, and the two
/// values of each round. The mask column is a committed row of random cells that no constraint
/// reads.
const COORDINATES: usize = 4 * (2 * H + 2);

/// Evaluates every round polynomial of the inner product of `f` and `kernel` at 0 and at 2, given
/// the sumcheck's challenges `zeta`.
fn round_values(mut f: Vec<QM31>, mut kernel: Vec<QM31>, zeta: &[QM31]) -> Vec<QM31> {
    let bind = |v: &[QM31], x: QM31| {
        v.as_chunks::<2>()
            .0
            .iter()
            .map(|pair| pair[0] + x * (pair[1] - pair[0]))
            .collect::<Vec<QM31>>()
    };
    let mut out = Vec::new();
    for &z in zeta {
        out.extend([ZERO, ONE + ONE].map(|x| inner(&bind(&f, x), &bind(&kernel, x))));
        f = bind(&f, z);
        kernel = bind(&kernel, z);
    }
    out
}

/// Returns the rank of the verifier's view when the given cells of the mask column and the pad row
/// are random. `with_point` selects whether the kernel includes the pad row's own evaluation point.
fn view_rank(mask_cells: Range<usize>, free_cells: Range<usize>, with_point: bool) -> usize {
    let mut rng = Rng::new(13);
    let mask_point_eq = eq_vector(&rng.felts(H));
    let zeta = rng.felts(H);
    let zeros: Vec<Affine> = (0..free_cells.start as u32 / 4).map(Affine::pad).collect();
    let mut pad_point_eq = Vec::new();
    let sigma = |point: &[QM31]| {
        pad_point_eq = eq_vector(point);
        ZERO
    };
    let claims = MaskedClaims {
        oracles: &[],
        zeros: &zeros,
    };
    let mut kernel = BatchedClaim::draw(
        &mut Transcript::<FixedChallenges>::new("rounds"),
        &PARAMS,
        &claims,
        sigma,
    )
    .0
    .pad_kernel();
    if !with_point {
        kernel
            .iter_mut()
            .zip(&pad_point_eq)
            .for_each(|(kernel, &a)| *kernel -= a);
    }
    let mut random_row = |cells: &Range<usize>| -> Vec<QM31> {
        let row = rng.rows(1, H as u32);
        row.into_iter()
            .enumerate()
            .map(|(i, cell)| {
                if cells.contains(&i) {
                    cell.into()
                } else {
                    ZERO
                }
            })
            .collect()
    };
    let view = |_| -> Vec<M31> {
        let mask = random_row(&mask_cells);
        let pads = random_row(&free_cells);
        let values = [inner(&mask, &mask_point_eq), inner(&pads, &pad_point_eq)];
        let summed_rounds = round_values(mask, mask_point_eq.clone(), &zeta)
            .into_iter()
            .zip(round_values(pads, kernel.clone(), &zeta))
            .map(|(u, v)| u + v);
        values
            .into_iter()
            .chain(summed_rounds)
            .flat_map(|v| v.to_m31_array())
            .collect()
    };
    rank((0..COORDINATES + 4).map(view).collect())
}

#[test]
fn the_joint_rounds_are_uniform_with_four_pads_to_spare() {
    // A pad takes four cells, so 16 cells are four spare pads.
    let spare = CELLS / 2 - 16..CELLS;
    assert_eq!(view_rank(0..CELLS, spare.clone(), true), COORDINATES);
    assert_eq!(
        view_rank(0..CELLS, CELLS / 2..CELLS, true),
        COORDINATES - 4,
        "with no spare pads"
    );
    assert!(
        view_rank(0..CELLS, spare.clone(), false) < COORDINATES,
        "without the pad row's own point"
    );
    assert!(
        view_rank(0..16, spare.clone(), true) < COORDINATES,
        "with 16 cells of the mask column"
    );
    assert!(
        view_rank(0..0, spare, true) < COORDINATES,
        "without the mask column"
    );
}
