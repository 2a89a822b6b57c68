//! Computes the soundness error of every challenge of an opening, whose steps are numbered as in
//! the parent module. The bounds are for the unique-decoding regime and rely on no conjecture. A
//! tail is the random suffix that hides a committed row in zero-knowledge proofs.
//!
//! The circle code of length `n` and dimension `N`, tails included, is a codimension-1 subcode of a
//! generalised Reed–Solomon code `GRS[n, N + 1]` with public non-zero multipliers. Both have
//! distance at least `n - N`, so within relative distance `δ = (1 - N/n) / 2` the nearest codeword
//! is unique. The proximity gap of the Reed–Solomon code (error `n / q` for a line over a field of
//! size `q`, BCIKS20, Thm 4.1) carries over to the subcode: if two combinations of a line lie in a
//! linear subcode, so do the two words that span it.

use super::masked::EXTRA_VECTORS;
use super::shape::{OpeningParams, OpeningShape, STEP};
use crate::transcript::HASHES_PER_DEGREE;

/// The security of Blake2s-256 against collisions, which only stretched proofs come close to.
const COLLISION_BITS: f64 = 128.0;

/// Returns log2 of `q`, the size of the challenge field.
fn field_bits() -> f64 {
    4.0 * f64::from(crate::field::P).log2()
}

/// The security of one challenge: its name, its round-by-round soundness in bits without grinding,
/// and the grinding bits directly before it.
pub type ChallengeBits = (String, f64, u32);

/// Returns the security of every challenge in the opening of one segment's oracles.
///
/// A Point claim evaluates an oracle at one point, and a Tiles claim is a weighted sum of
/// evaluations of its tiles. The row coordinates of Point claims are listed too, although the
/// caller draws them.
#[must_use]
pub fn opening_bits(shape: &OpeningShape) -> Vec<ChallengeBits> {
    let mut challenges = row_bits(shape);
    challenges.extend(combined_bits(&shape.params, shape.oracles.len()));
    challenges
}

/// Returns the security of the challenges of step 1 (rows), which are drawn in the segment's own
/// transcript.
#[must_use]
pub fn row_bits(shape: &OpeningShape) -> Vec<ChallengeBits> {
    let params = &shape.params;
    let log_q = field_bits();
    let codeword_len = (params.log_n() as f64).exp2();
    let mut challenges = Vec::new();
    let max_row_vars = |form| {
        shape
            .oracles
            .iter()
            .filter(|oracle| oracle.form == form)
            .map(|oracle| super::row_vars(oracle.rows))
            .max()
    };
    if max_row_vars(super::Form::Point).is_some_and(|v| v > 0) {
        // A row coordinate of a point combines two halves of the rows, so it is a proximity-gap
        // challenge.
        challenges.push((
            "row coordinate of a point claim: n/q".to_owned(),
            log_q - codeword_len.log2(),
            params.g_fold,
        ));
    }
    if max_row_vars(super::Form::Tiles).is_some_and(|v| v > 0) {
        challenges.push((
            "row challenge of a tile claim: (n+2)/q".to_owned(),
            log_q - (codeword_len + 2.0).log2(),
            params.g_fold,
        ));
    }
    challenges
}

/// Returns the security of the challenges of steps 2 to 5, for `oracles` oracles of one segment or
/// of all segments.
#[must_use]
pub fn combined_bits(params: &OpeningParams, oracles: usize) -> Vec<ChallengeBits> {
    // This delta is the challenge that weights the oracles' claims in the joint sumcheck, not the
    // decoding radius. Theta later combines the oracles themselves.
    let vars = f64::from(super::row_vars(oracles));
    let delta = (vars > 0.0).then(|| {
        (
            "delta: log2(oracles)/q".to_owned(),
            field_bits() - vars.log2(),
            0,
        )
    });
    delta
        .into_iter()
        .chain(post_batching_bits(params, oracles))
        .collect()
}

/// Returns the security of every challenge of a masked opening, whose claims are affine forms in
/// one-time masks (pads). `equations` is the number of equations between padded values, and `pads`
/// is an upper bound on the number of pads.
#[must_use]
pub(crate) fn masked_bits(
    shape: &OpeningShape,
    equations: usize,
    pads: usize,
) -> Vec<ChallengeBits> {
    let mut challenges = masked_fork_bits(shape, equations, pads);
    challenges.extend(masked_all_bits(&shape.params, 1, shape.oracles.len()));
    challenges
}

/// Like [`masked_bits`], but only up to the segment's batched claim.
pub(in crate::verifier) fn masked_fork_bits(
    shape: &OpeningShape,
    equations: usize,
    pads: usize,
) -> Vec<ChallengeBits> {
    let log_q = field_bits();
    let oracles = shape.oracles.len();
    let mut challenges = row_bits(shape);
    // Eta batches the equations and the line's delta checks their products. Tau batches the claims,
    // epsilon adds the pad row's value to them.
    challenges.push((
        "line eta: equations/q".to_owned(),
        log_q - (equations.max(1) as f64).log2(),
        0,
    ));
    challenges.push(("line delta: 3/q".to_owned(), log_q - 3f64.log2(), 0));
    // There are at most `pads + 1` forms that must be 0: one per mask, which counts as a pad, and
    // one more.
    challenges.push((
        "tau: (oracles + forms)/q".to_owned(),
        log_q - ((oracles + pads + 1) as f64).log2(),
        0,
    ));
    challenges.push(("epsilon: 1/q".to_owned(), log_q, 0));
    challenges
}

/// Returns the security of the challenges of a masked opening that follow the batched claims of
/// `segments` segments, which have `oracles` oracles in all.
pub(in crate::verifier) fn masked_all_bits(
    params: &OpeningParams,
    segments: usize,
    oracles: usize,
) -> Vec<ChallengeBits> {
    let log_q = field_bits();
    let codeword_len = f64::from(params.log_n()).exp2();
    let mut challenges = Vec::new();
    // Delta weights the segments' claims, and chi the theta combination.
    let vars = f64::from(super::row_vars(segments));
    if vars > 0.0 {
        challenges.push(("delta: log2(segments)/q".to_owned(), log_q - vars.log2(), 0));
    }
    challenges.push((
        "chi: (n+2)/q".to_owned(),
        log_q - (codeword_len + 2.0).log2(),
        params.g_fold,
    ));
    // The combination also includes each segment's pad row and random vector.
    let vectors = oracles + EXTRA_VECTORS * segments;
    challenges.extend(post_batching_bits(params, vectors));
    challenges
}

/// Returns the security of the challenges of steps 2 to 5 that follow the claims' weights, when
/// `vectors` vectors are combined.
fn post_batching_bits(params: &OpeningParams, vectors: usize) -> Vec<ChallengeBits> {
    let log_q = field_bits();
    let codeword_len = (params.log_n() as f64).exp2();
    let mut challenges = Vec::new();
    let vars = f64::from(super::row_vars(vectors));
    if vars > 0.0 {
        challenges.push((
            "theta coordinate: log2(oracles)(n+1)/q".to_owned(),
            log_q - (codeword_len + 1.0).log2() - vars.log2(),
            params.g_fold,
        ));
    }
    challenges.push(("joint sumcheck round: 2/q".to_owned(), log_q - 1.0, 0));
    for k in 0..params.folds() {
        // The word folded in round k has n / 2^k positions. Words between two roots are not
        // committed, so the bound uses the last committed length.
        let committed_len = codeword_len / f64::from(k / STEP * STEP).exp2();
        challenges.push((
            format!("fold {k}: (n_k+2)/q"),
            log_q - (committed_len + 2.0).log2(),
            params.g_fold,
        ));
    }
    challenges.push(query_bits(params));
    challenges
}

/// Returns the security of the query positions.
pub(in crate::verifier) fn query_bits(params: &OpeningParams) -> ChallengeBits {
    // Here delta is the unique-decoding radius: half of the code's relative distance.
    let delta = params.distance() / 2.0;
    (
        format!("{} queries: (1-delta)^queries", params.queries),
        -(params.queries as f64) * (1.0 - delta).log2(),
        params.g_query,
    )
}

/// Returns the security of every challenge of a stretched transcript, except for those that the
/// seed's grinding protects. It depends on neither the circuit nor the number of oracles.
pub(in crate::verifier) fn stretched_bits(params: &OpeningParams) -> Vec<ChallengeBits> {
    let codeword_len = f64::from(params.log_n()).exp2();
    vec![
        // A row coordinate can also be a round of the final sumcheck, with the error 5/q. The
        // larger error of theta is paid for by `OpeningParams::theta_grinding`.
        (
            "row, theta, chi and fold: (n+5)/q".to_owned(),
            field_bits() - (codeword_len + 5.0).log2(),
            params.g_fold,
        ),
        query_bits(params),
        (
            format!("stretched challenge: d/q in {HASHES_PER_DEGREE}d hashes"),
            field_bits() + (HASHES_PER_DEGREE as f64).log2(),
            0,
        ),
        ("hash collisions".to_owned(), COLLISION_BITS, 0),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verifier::opening::{Form, OpeningParams, OracleShape};

    #[test]
    fn defaults_reach_the_promised_bits() {
        for (blowup_log, queries) in [(1, 195), (2, 120), (3, 98), (4, 88)] {
            let params = OpeningParams {
                h: 24 - blowup_log,
                blowup_log,
                tail: 0,
                salt: 0,
                queries,
                g_fold: 8,
                g_query: 20,
            };
            let oracles = vec![
                OracleShape {
                    rows: 190,
                    form: Form::Point,
                },
                OracleShape {
                    rows: 110,
                    form: Form::Tiles,
                },
                OracleShape {
                    rows: 4,
                    form: Form::Tiles,
                },
            ];
            let bits = opening_bits(&OpeningShape { params, oracles });
            let min_bits = bits
                .iter()
                .map(|(_, b, g)| b + f64::from(*g))
                .fold(f64::INFINITY, f64::min);
            assert!(
                (100.0..110.0).contains(&min_bits),
                "rate 2^-{blowup_log}: {min_bits} of {bits:?}"
            );
        }
    }

    /// A tail of 1/16 of the message length reduces the code's distance. Up to fifteen more queries
    /// make up for it.
    #[test]
    fn extra_queries_compensate_for_tails() {
        for (blowup_log, queries, queries_without_tail) in
            [(1, 210, 195), (2, 123, 120), (3, 99, 98), (4, 89, 88)]
        {
            let h = 24 - blowup_log;
            let params = OpeningParams {
                h,
                blowup_log,
                tail: 1 << (h - 4),
                salt: 5,
                queries,
                g_fold: 8,
                g_query: 20,
            };
            assert!(params.validate().is_ok());
            let query_bits = |params: OpeningParams| {
                combined_bits(&params, 3)
                    .last()
                    .map_or(0.0, |(_, bits, _)| *bits)
            };
            assert!(query_bits(params) >= 80.5, "{}", query_bits(params));
            assert!(
                query_bits(OpeningParams {
                    queries: queries_without_tail,
                    ..params
                }) < 80.5
            );
        }
    }

    #[test]
    fn joint_opening_keeps_the_security_level() {
        // Covers the oracles of a thousand layers, and the maximum for any opening.
        for (blowup_log, queries) in [(1, 195), (2, 120), (3, 98), (4, 88)] {
            let params = OpeningParams {
                h: 24 - blowup_log,
                blowup_log,
                tail: 0,
                salt: 0,
                queries,
                g_fold: 8,
                g_query: 20,
            };
            let min_bits = |oracles| {
                combined_bits(&params, oracles)
                    .iter()
                    .map(|(_, b, g)| b + f64::from(*g))
                    .fold(f64::MAX, f64::min)
            };
            for oracles in [3, 163, 2_051, crate::verifier::opening::MAX_ORACLES] {
                assert!(
                    (100.0..110.0).contains(&min_bits(oracles)),
                    "rate 2^-{blowup_log}, {oracles} oracles: {}",
                    min_bits(oracles)
                );
            }
            // More oracles cost security only through the error of θ.
            let theta = |oracles| {
                combined_bits(&params, oracles)
                    .iter()
                    .find(|b| b.0.starts_with("theta"))
                    .map(|b| b.1)
            };
            let lost_bits = theta(4).zip(theta(256)).map(|(few, many)| few - many);
            assert!(
                lost_bits.is_some_and(|lost_bits| (lost_bits - 2.0).abs() < 1e-9),
                "{lost_bits:?}"
            );
        }
    }

    #[test]
    fn fewer_queries_and_no_grinding_lower_the_bits() {
        let params = OpeningParams {
            h: 16,
            blowup_log: 2,
            tail: 0,
            salt: 0,
            queries: 60,
            g_fold: 0,
            g_query: 0,
        };
        let shape = OpeningShape {
            params,
            oracles: vec![OracleShape {
                rows: 1,
                form: Form::Point,
            }],
        };
        let min_bits = opening_bits(&shape)
            .iter()
            .map(|(_, b, g)| b + f64::from(*g))
            .fold(f64::INFINITY, f64::min);
        assert!((40.0..41.0).contains(&min_bits), "{min_bits}");
    }
}
