//! Proves a batched opening. It mirrors the verifier's `opening` module and has the same steps: 1
//! rows, 2 joint sumcheck, 3 combination, 4 folds, 5 queries. The `aggregate` module reuses these
//! functions to run steps 2 to 5 over the oracles of all segments.
//!
//! An oracle o is a committed stack of rows of `2^h` values. Step 1 reduces its claim to the inner
//! product of a folded row `F_o` (a combination of its rows) with a public kernel `K_o`. A row of
//! weights holds `2^s` tiles (blocks of a matrix), one per slot.
//!
//! `<a, b>` is an inner product. The challenges δ and θ batch the oracles in steps 2 and 3, and ζ
//! is the point at which the joint sumcheck ends. A `Point` claim is one evaluation of the whole
//! stack; a `Tiles` claim is a weighted sum of evaluations of its tiles.

use super::aggregate::rounds::SegmentRounds;
use super::blinder::Blinder;
use super::commitment::Oracle;
use crate::kernels::{BlockQueries, CodeShape, CommitKernels};
#[cfg(test)]
use obelysk_protocol::field::inner;
use obelysk_protocol::field::{ONE, QM31, RoundPoly, ZERO, eq_vector, fold};
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::merkle::proof_nodes;
use obelysk_protocol::verifier::opening::{
    Claim, GrindingRound, OpeningError, OpeningParams, OpeningShape, OracleClaim, Residual, STEP,
    TreeOpening, absorb_statement, label,
};

pub use crate::prover::whole_opening::prove;

/// One oracle to open.
pub struct OpeningInput<'a, B: CommitKernels> {
    /// The committed data.
    pub oracle: &'a dyn Oracle<B>,
    /// The claim about the data.
    pub claim: Claim,
    /// The partial evaluations `A[row·2^s + slot]` of a `Tiles` claim, if the caller already has
    /// them (the product sumcheck folds the same tiles).
    pub partials: Option<Vec<QM31>>,
}

/// Returns the shape of the code that `params` describes.
#[must_use]
pub fn code_shape(params: &OpeningParams) -> CodeShape {
    CodeShape {
        h: params.h,
        blowup_log: params.blowup_log,
    }
}

/// Step 1: reduces every claim to <F_o, K_o> = value, where F_o is a combination of the oracle's
/// rows. Returns the row sumchecks and these residual claims.
///
/// # Errors
/// [`OpeningError`] if the parameters or claims do not match the oracles.
pub fn prove_rows<S: HashSuite, B: CommitKernels>(
    backend: &B,
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    inputs: &[OpeningInput<'_, B>],
) -> Result<(Vec<Vec<GrindingRound>>, Vec<Residual>), OpeningError> {
    let claims: Vec<OracleClaim> = inputs
        .iter()
        .map(|i| OracleClaim {
            root: i.oracle.root(),
            rows: i.oracle.rows(),
            claim: i.claim.clone(),
        })
        .collect();
    OpeningShape::of(params, &claims)?;
    absorb_statement(transcript, params, &claims);
    Ok(inputs
        .iter()
        .map(|i| row_phase(backend, transcript, params, i, &mut Blinder::Clear))
        .unzip())
}

/// Grinds, then draws the query positions and returns them sorted and deduplicated.
pub fn draw_queries<S: HashSuite, B: CommitKernels>(
    backend: &B,
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
) -> (u64, Vec<usize>) {
    let nonce = grind(backend, transcript, params.g_query);
    let mut positions = transcript.draw_positions(label::QUERY, params.log_n(), params.queries);
    positions.sort_unstable();
    positions.dedup();
    (nonce, positions)
}

/// Finds and absorbs the smallest nonce.
pub fn grind<S: HashSuite, B: CommitKernels>(
    backend: &B,
    transcript: &mut Transcript<S>,
    bits: u32,
) -> u64 {
    let nonce = tracing::info_span!("grind")
        .in_scope(|| backend.grind::<S>(&transcript.pow_prefix(bits), bits));
    transcript.accept_pow(bits, nonce);
    nonce
}

/// Grinds, then draws the challenge that the nonce protects.
pub fn grind_and_draw<S: HashSuite, B: CommitKernels>(
    backend: &B,
    transcript: &mut Transcript<S>,
    bits: u32,
    step: &'static str,
) -> (u64, QM31) {
    let nonce = grind(backend, transcript, bits);
    (nonce, transcript.draw(step))
}

/// Step 1 for one oracle. A Point claim needs no rounds; a Tiles claim has a sumcheck over its row
/// variables.
pub(crate) fn row_phase<S: HashSuite, B: CommitKernels>(
    backend: &B,
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    input: &OpeningInput<'_, B>,
    blinder: &mut Blinder<'_>,
) -> (Vec<GrindingRound>, Residual) {
    let rows = input.oracle.rows();
    match &input.claim {
        Claim::Point { r, value } => (Vec::new(), Residual::from_point(params.h, rows, r, *value)),
        Claim::Tiles {
            weights,
            point,
            value,
        } => {
            let slot_log = params.h - point.len() as u32;
            let partials = input
                .partials
                .clone()
                .unwrap_or_else(|| input.oracle.partials(backend, point));
            let mut partial_columns = slot_columns(&partials, rows, slot_log);
            let mut weight_columns = slot_columns(weights, rows, slot_log);
            let mut rounds = Vec::new();
            let mut beta = Vec::new();
            let mut claim = *value;
            while partial_columns
                .first()
                .is_some_and(|column| column.len() > 1)
            {
                let poly = blinder.poly(&row_poly(&partial_columns, &weight_columns));
                transcript.absorb_felts(label::ROW_POLY, &poly.0);
                let (nonce, challenge) =
                    grind_and_draw(backend, transcript, params.g_fold, label::ROW);
                claim = poly.eval(claim, challenge);
                for column in partial_columns.iter_mut().chain(&mut weight_columns) {
                    *column = fold(column, challenge);
                }
                rounds.push(GrindingRound { poly, nonce });
                beta.push(challenge);
            }
            let slots = weight_columns.into_iter().flatten().collect();
            (
                rounds,
                Residual::after_rows(rows, &beta, slots, point.clone(), claim),
            )
        }
    }
}

/// Splits `v` into one vector per slot, indexed by row and zero-padded to a power of two.
fn slot_columns(v: &[QM31], rows: usize, slot_log: u32) -> Vec<Vec<QM31>> {
    let column = |slot| {
        let mut out: Vec<QM31> = v
            .iter()
            .skip(slot)
            .step_by(1 << slot_log)
            .copied()
            .collect();
        out.resize(rows.next_power_of_two(), ZERO);
        out
    };
    (0..1usize << slot_log).map(column).collect()
}

/// Computes a round polynomial of the inner product of `a` and `w`, summed over the slots, at 0
/// and 2.
fn row_poly(a: &[Vec<QM31>], w: &[Vec<QM31>]) -> RoundPoly<2> {
    let mut out = [ZERO; 2];
    for (a, w) in a.iter().zip(w) {
        for (a, w) in a.as_chunks::<2>().0.iter().zip(w.as_chunks::<2>().0) {
            out[0] += a[0] * w[0];
            out[1] += (a[1] + a[1] - a[0]) * (w[1] + w[1] - w[0]);
        }
    }
    RoundPoly(out)
}

/// The result of step 2, the joint sumcheck.
pub(crate) struct JointSumcheck {
    pub polys: Vec<RoundPoly<2>>,
    pub zeta: Vec<QM31>,
    pub values: Vec<QM31>,
}

/// Step 2: runs the joint sumcheck, then absorbs the values of all folded rows at ζ.
pub(crate) fn joint_phase<S: HashSuite, B: CommitKernels>(
    backend: &B,
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    oracle_vars: u32,
    residuals: &[Residual],
    folded_rows: &[B::Ext],
) -> JointSumcheck {
    let delta = eq_vector(&transcript.draw_many(label::DELTA, oracle_vars as usize));
    let kernels = residuals
        .iter()
        .zip(&delta)
        .map(|(r, &d)| kernel(backend, r, d))
        .collect();
    let (
        JointSumcheck {
            polys,
            zeta,
            values,
        },
        _,
    ) = joint_rounds(backend, transcript, params, folded_rows, kernels);
    transcript.absorb_felts(label::VALUES, &values);
    JointSumcheck {
        polys,
        zeta,
        values,
    }
}

/// Runs the sumcheck of `sum_o <F_o, K_o>` and also returns the fully bound kernels. The values at
/// ζ are not absorbed.
pub(crate) fn joint_rounds<S: HashSuite, B: CommitKernels>(
    backend: &B,
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    folded_rows: &[B::Ext],
    mut kernels: Vec<B::Ext>,
) -> (JointSumcheck, Vec<B::Ext>) {
    let mut polys = Vec::new();
    let mut zeta = Vec::new();
    let mut bound: Vec<B::Ext> = Vec::new();
    for _ in 0..params.h {
        let current = if bound.is_empty() {
            folded_rows
        } else {
            &bound
        };
        let mut evals = [ZERO; 2];
        for [s0, s2] in backend.product_rounds(current, &kernels) {
            evals = [evals[0] + s0, evals[1] + s2];
        }
        let poly = RoundPoly(evals);
        transcript.absorb_felts(label::JOINT_POLY, &poly.0);
        let z = transcript.draw(label::ZETA);
        let vectors: Vec<&B::Ext> = current.iter().chain(&kernels).collect();
        bound = backend.bind_all(&vectors, z);
        kernels = bound.split_off(folded_rows.len());
        polys.push(poly);
        zeta.push(z);
    }
    let values = bound.iter().map(|f| backend.to_host(f)[0]).collect();
    (
        JointSumcheck {
            polys,
            zeta,
            values,
        },
        kernels,
    )
}

/// Returns the kernel of a residual claim, scaled by `weight`, as a vector of length `2^h`: `weight
/// · K(slot, col) = weight · w'(slot) · eq(point, col)`. Here `w'` is `residual.slots`, and `col`
/// is the position within a tile.
pub fn kernel<B: CommitKernels, F>(backend: &B, residual: &Residual<F>, weight: QM31) -> B::Ext {
    // The host computes both factors, so they get about the same length.
    let vars = residual.point.len() + residual.slots.len().max(1).ilog2() as usize;
    let (low, high) = residual
        .point
        .split_at(vars.div_ceil(2).min(residual.point.len()));
    let high = eq_vector(high);
    let upper: Vec<QM31> = residual
        .slots
        .iter()
        .flat_map(|&w| high.iter().map(move |&e| weight * w * e))
        .collect();
    backend.outer(&eq_vector(low), &upper)
}

/// The result of step 4, the folds.
pub struct Folds<B: CommitKernels> {
    /// Round polynomials with their nonces.
    pub rounds: Vec<GrindingRound>,
    /// Merkle roots of the committed codewords.
    pub roots: Vec<[u8; 32]>,
    /// The message that remains after the last fold.
    pub message: Vec<QM31>,
    /// The committed codewords with their trees.
    pub words: Vec<(B::ExtWord, B::Tree)>,
}

/// Step 4: BaseFold of the combined row at `zeta`.
pub fn fold_phase<S: HashSuite, B: CommitKernels>(
    backend: &B,
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    zeta: &[QM31],
    combined_row: B::Ext,
) -> Folds<B> {
    fold_with_tail(backend, transcript, params, zeta, combined_row, Vec::new())
}

/// Like [`fold_phase`], for a message with a tail of random coefficients, about which no claim is
/// made.
pub(crate) fn fold_with_tail<S: HashSuite, B: CommitKernels>(
    backend: &B,
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    zeta: &[QM31],
    combined_row: B::Ext,
    mut tail: Vec<QM31>,
) -> Folds<B> {
    let code = code_shape(params);
    let mut rounds = Vec::new();
    let mut roots = Vec::new();
    let mut codewords = Vec::new();
    let mut message = if params.folds() > 0 {
        let mut codeword = Some(if tail.is_empty() {
            backend.encode_ext(&combined_row, code)
        } else {
            backend.encode_tailed(&combined_row, &tail, code)
        });
        // The rounds do not depend on the claim's value.
        let claim = [Residual::from_point(params.h, 1, zeta, ZERO)];
        let row = [combined_row];
        let mut sumcheck = SegmentRounds::new(backend, &claim, &row, &[ONE], params.folds());
        for round in 0..params.folds() {
            // The codeword is committed only once every `STEP` folds.
            if round % STEP == 0
                && let Some(codeword) = codeword.take()
            {
                let tree = backend.blocks_tree::<S>(&codeword, STEP);
                let root = backend.root(&tree);
                transcript.absorb_digest(label::ROOT, &root);
                roots.push(root);
                codewords.push((codeword, tree));
            }
            let [at_0, _, at_2] = sumcheck.share(backend, &row);
            let poly = RoundPoly([at_0, at_2]);
            transcript.absorb_felts(label::FOLD_POLY, &poly.0);
            let (nonce, alpha) = grind_and_draw(backend, transcript, params.g_fold, label::ALPHA);
            sumcheck.bind(backend, &row, alpha);
            tail = fold(&tail, alpha);
            // After the last committed codeword, only the message needs folding.
            if round / STEP + 1 < params.layers() {
                let from = codeword.as_ref().or(codewords.last().map(|(w, _)| w));
                codeword = from.map(|w| backend.fold_word(w, code, round, alpha));
            }
            rounds.push(GrindingRound { poly, nonce });
        }
        sumcheck.bound_rows(backend, &row).concat()
    } else {
        backend.to_host(&combined_row)
    };
    message.append(&mut tail);
    debug_assert_eq!(message.len(), params.clear_len());
    transcript.absorb_felts(label::MESSAGE, &message);
    Folds {
        rounds,
        roots,
        message,
        words: codewords,
    }
}

/// Step 5: opens one oracle at sorted, distinct positions.
pub fn open_oracle<B: CommitKernels>(
    backend: &B,
    params: &OpeningParams,
    oracle: &dyn Oracle<B>,
    positions: &[usize],
) -> TreeOpening<obelysk_protocol::field::M31> {
    let nodes = proof_nodes(params.log_n(), positions);
    let (symbols, nodes) = oracle.opened(backend, positions, &nodes);
    TreeOpening { symbols, nodes }
}

/// Step 5: opens every committed codeword at the blocks that contain the positions.
pub fn open_layers<B: CommitKernels>(
    backend: &B,
    params: &OpeningParams,
    codewords: &[(B::ExtWord, B::Tree)],
    positions: &[usize],
) -> Vec<TreeOpening<QM31>> {
    let mut blocks = positions.to_vec();
    let mut queries = Vec::with_capacity(codewords.len());
    for (layer, (word, tree)) in codewords.iter().enumerate() {
        for block in &mut blocks {
            *block >>= STEP;
        }
        blocks.dedup();
        queries.push(BlockQueries::<B> {
            word,
            tree,
            blocks: blocks.clone(),
            nodes: proof_nodes(params.layer_depth(layer as u32), &blocks),
        });
    }
    backend.open_blocks(&queries, STEP)
}

/// Computes the value of a `Tiles` claim from its weights and partial evaluations, for callers that
/// do not have it yet.
#[must_use]
#[cfg(test)]
pub(crate) fn tiles_value(weights: &[QM31], partials: &[QM31]) -> QM31 {
    inner(weights, partials)
}
