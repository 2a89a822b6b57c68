//! Verifies a segment's proof from its [`Program`] alone, following the verifier contract step by
//! step.
//!
//! The main verifier (`obelysk_protocol::verifier`) reads circuits; this interpreter reads programs, which are
//! lists of felts that anyone can hash. Unlike the main verifier, it builds no list of the final
//! sumcheck's terms. It composes the sumcheck rounds into one affine map of the initial claim, and
//! accumulates the initial claim and the expected final value in one pass over the program. The two
//! verifiers must agree on every proof, and tests compare them step by step.
//!
//! An *oracle* is a committed matrix of weights, function tables or values, and a *tile* is a block
//! of a weight matrix or table within one. A *registered function* is a lookup table column that is
//! given by its entries, and an *accumulator* is the claimed value of a summed product, such as a
//! matrix product. The points rho, kappa and r come from LogUp, the product sumcheck and the final
//! sumcheck respectively.

mod joint;
mod public;
mod rows;
mod sums;

pub use joint::JointTrace;
pub(crate) use joint::verify_head;
pub use rows::RowTrace;
pub(crate) use rows::reduce_rows;

use super::program::Program;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::field::{ONE, QM31, RoundPoly, ZERO, eq_vector, inner, mle_eval, signed_ext};
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::logup::{self, LeafClaim};
use obelysk_protocol::verifier::points::Points;
use obelysk_protocol::verifier::segment::{Boundary, ClaimsProof, TileClaim};
use obelysk_protocol::verifier::value::Clear;
use sums::FinalSums;

/// Maximum number of tiles in an oracle. It keeps the allocations of any program interpreter below
/// a gigabyte, and is far above the needs of any segment.
const MAX_TILES: usize = 1 << 24;

/// The public input as a program reads it: the token id of each row, and the tokens that are proven
/// to follow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PublicValues {
    /// Token id of every real (non-padding) row of the token axis.
    pub ids: Vec<u32>,
    /// Claimed next token of every checked row.
    pub targets: Vec<u32>,
    /// For an encoder, the claimed pooled sums.
    pub output: Vec<i64>,
}

impl PublicValues {
    /// Extracts the values from a public input.
    #[must_use]
    pub fn of(input: &PublicInput) -> Self {
        let ids = input.rows().iter().map(|row| row.id).collect();
        let targets = input.checked().iter().map(|c| c.target).collect();
        Self {
            ids,
            targets,
            output: input.output.clone(),
        }
    }
}

/// The inputs of a segment's verification, all known when its fork of the transcript starts.
#[derive(Clone, Debug)]
pub(crate) struct SegmentContext<'a> {
    /// The segment's program.
    pub program: &'a Program,
    /// The public input.
    pub stated: &'a PublicValues,
    /// The boundary with the previous segment; empty for the first segment.
    pub boundary_in: Boundary,
    /// The boundary with the next segment; empty for the last segment.
    pub boundary_out: Boundary,
    /// log2 of the length of an oracle's rows.
    pub h: usize,
    /// Bits of grinding before each coordinate of r that becomes a row challenge.
    pub g_fold: u32,
}

/// The challenges and intermediate values from verifying a segment's claims, up to its opening.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimsTrace {
    /// The LogUp challenges: alpha combines a tuple into its fingerprint `f`, and beta gives the
    /// denominator `beta - f`.
    pub alpha_beta: (QM31, QM31),
    /// The claim on the leaves' numerators and denominators that the LogUp tree reduces to.
    pub leaf: LeafClaim,
    /// The points rho and kappa, and the two boundary points.
    pub points: Points,
    /// The product sumcheck's batching challenge, initial claim and claim after the last round.
    pub product: [QM31; 3],
    /// The final sumcheck's batching challenge, initial claim and claim after the last round.
    pub last: [QM31; 3],
    /// The point at which the final sumcheck ends.
    pub r: Vec<QM31>,
    /// Claimed value `P(r)`, where `P` is the multilinear extension of all committed columns laid
    /// end to end (the stack).
    pub value: QM31,
    /// Batching challenge for the claims on weight matrices.
    pub(crate) gamma: Vec<QM31>,
    /// The batched claim on the weight oracle.
    pub weights: Option<TileClaim>,
    /// Batching challenge for the claims on registered functions.
    pub(crate) tables_gamma: Vec<QM31>,
    /// The batched claim on the function oracle.
    pub tables: Option<TileClaim>,
}

impl ClaimsTrace {
    /// Returns the factor by which the final sumcheck's rounds multiply its claim. It depends only
    /// on their challenges.
    pub(crate) fn final_slope(&self, program: &Program) -> QM31 {
        let challenges = self.r.iter().take(program.sizes.max_log);
        challenges.fold(ONE, |slope, &x| slope * RoundPoly([ZERO; 4]).eval(ONE, x))
    }
}

/// The map `claim -> slope * claim + offset`. A round polynomial is sent without its value at 1,
/// which follows from the claim, so each sumcheck round is an affine map of the claim, and so is
/// any sequence of rounds.
#[derive(Clone, Copy, Debug)]
struct AffineMap {
    slope: QM31,
    offset: QM31,
}

impl AffineMap {
    const IDENTITY: Self = Self {
        slope: ONE,
        offset: ZERO,
    };

    /// Composes the map with one more round, whose challenge is `x`.
    fn compose_round<const D: usize>(self, poly: &RoundPoly<D>, x: QM31) -> Self {
        let offset = poly.eval(ZERO, x);
        let slope = poly.eval(ONE, x) - offset;
        Self {
            slope: slope * self.slope,
            offset: slope * self.offset + offset,
        }
    }

    fn apply(self, claim: QM31) -> QM31 {
        self.slope * claim + self.offset
    }
}

/// Verifies a segment's claims. `transcript` is the segment's own fork of the main transcript.
///
/// # Errors
/// [`VerifyError`] if a check fails, or if the program refers to an item that does not exist.
///
/// # Soundness
/// Equivalent to [`obelysk_protocol::verifier::segment::verify`], provided that the program is the registered
/// one. The caller must still open the returned claims.
pub fn verify_claims<S: HashSuite>(
    transcript: &mut Transcript<S>,
    context: &SegmentContext<'_>,
    proof: &ClaimsProof,
) -> Result<ClaimsTrace, VerifyError> {
    let program = context.program;
    check_lengths(context, proof)?;
    transcript.absorb_felts("boundary.in", &context.boundary_in.values);
    transcript.absorb_felts("boundary.out", &context.boundary_out.values);
    let alpha_beta = (transcript.draw("alpha"), transcript.draw("beta"));
    let leaf = logup::verify(transcript, &proof.logup, &mut Clear)?;
    let mut rho = leaf.point.clone();
    rho.extend(transcript.draw_many(
        "rho.extend",
        program.sizes.rho_len.saturating_sub(rho.len()),
    ));
    let boundary_in = context.boundary_in.point.clone();
    let boundary_out = context.boundary_out.point.clone();
    let mut points = Points {
        rho,
        kappa: Vec::new(),
        boundary_in,
        boundary_out,
    };
    transcript.absorb_felts("tables", &proof.tables);
    check_output(context, &points, &proof.product.accumulators)?;

    // Product sumcheck.
    transcript.absorb_felts("product.accumulators", &proof.product.accumulators);
    let lambda = transcript.draw("product.lambda");
    let mut rounds = AffineMap::IDENTITY;
    for poly in &proof.product.rounds {
        transcript.absorb_felts("product.round", &poly.0);
        let x = transcript.draw("product.round");
        rounds = rounds.compose_round(poly, x);
        points.kappa.push(x);
    }
    let (claim, expected) = sums::product_sums(context, &points, lambda, &proof.product)?;
    let product = [lambda, claim, rounds.apply(claim)];
    if product[2] != expected {
        return Err(VerifyError::FinalClaim("products"));
    }
    transcript.absorb_felts("product.claims", &proof.product.claims);
    transcript.absorb_felts("product.weights", &proof.product.weights);

    // Final sumcheck.
    let lambda = transcript.draw("final.lambda");
    let (r, rounds) = run_final_rounds(transcript, context, proof)?;
    let mut sums = FinalSums::new(context, &points, &r, proof)?;
    sums.add_lookups(alpha_beta, &leaf, lambda)?;
    sums.add_constraints()?;
    sums.add_relations()?;
    let (claim, expected) = sums.totals();
    let final_sumcheck = [lambda, claim, rounds.apply(claim)];
    if final_sumcheck[2] != expected {
        return Err(VerifyError::FinalClaim(
            "constraints, lookups and relations",
        ));
    }
    let value = stack_value(program, &r, &proof.last.columns)?;
    let (gamma, weights) =
        batch_matrix_claims(transcript, context, &points, &proof.product.weights)?;
    let (tables_gamma, tables) =
        batch_function_claims(transcript, context, &points, &proof.tables)?;
    Ok(ClaimsTrace {
        alpha_beta,
        leaf,
        points,
        product,
        last: final_sumcheck,
        r,
        value,
        gamma,
        weights,
        tables_gamma,
        tables,
    })
}

/// Checks that every list in the proof has the length that the program prescribes.
fn check_lengths(context: &SegmentContext<'_>, proof: &ClaimsProof) -> Result<(), VerifyError> {
    let program = context.program;
    let sizes = &context.program.sizes;
    let check = |step: &'static str, found: usize, expected: usize| {
        if found == expected {
            Ok(())
        } else {
            Err(VerifyError::Count {
                step,
                found,
                expected,
            })
        }
    };
    check("logup layers", proof.logup.len(), sizes.tree_log)?;
    for (depth, layer) in proof.logup.iter().enumerate() {
        check("logup rounds", layer.rounds.len(), depth)?;
    }
    check("function claims", proof.tables.len(), program.tables.len())?;
    check(
        "accumulators",
        proof.product.accumulators.len(),
        program.products.len(),
    )?;
    check(
        "product rounds",
        proof.product.rounds.len(),
        sizes.product_vars,
    )?;
    check("input claims", proof.product.claims.len(), sizes.claims)?;
    check(
        "weight claims",
        proof.product.weights.len(),
        program.matrices.len(),
    )?;
    check("final rounds", proof.last.rounds.len(), sizes.max_log)?;
    check("columns", proof.last.columns.len(), program.columns())?;
    check(
        "nonces",
        proof.last.nonces.len(),
        sizes.point_len.saturating_sub(context.h),
    )?;
    for (boundary, (vars, limbs)) in [
        (&context.boundary_in, sizes.boundary_in),
        (&context.boundary_out, sizes.boundary_out),
    ] {
        check("coordinates of a boundary", boundary.point.len(), vars)?;
        check("limbs of a boundary", boundary.values.len(), limbs)?;
    }
    Ok(())
}

/// For an encoder's head, checks that the pooled product equals the multilinear extension of the
/// claimed output at rho.
fn check_output(
    context: &SegmentContext<'_>,
    points: &Points,
    accumulators: &[QM31],
) -> Result<(), VerifyError> {
    let Some(i) = context.program.sizes.pooled else {
        return Ok(());
    };
    let mut values: Vec<QM31> = context
        .stated
        .output
        .iter()
        .map(|&v| signed_ext(v))
        .collect();
    values.resize(values.len().next_power_of_two(), ZERO);
    let vars = values.len().trailing_zeros() as usize;
    let expected = mle_eval(
        &values,
        points.rho_range(context.program.sizes.token_log, vars)?,
    );
    if accumulators.get(i) == Some(&expected) {
        Ok(())
    } else {
        Err(VerifyError::Output)
    }
}

/// Runs the rounds of the final sumcheck, and returns the point r and the rounds as one affine map.
/// A column's claimed value is absorbed as soon as all its variables are bound, before the next
/// coordinate is drawn.
fn run_final_rounds<S: HashSuite>(
    transcript: &mut Transcript<S>,
    context: &SegmentContext<'_>,
    proof: &ClaimsProof,
) -> Result<(Vec<QM31>, AffineMap), VerifyError> {
    let program = context.program;
    let final_proof = &proof.last;
    let columns_with_vars = |j: usize| -> Vec<QM31> {
        let ids = program
            .stack
            .iter()
            .filter(|group| group.log == j)
            .flat_map(|g| &g.columns);
        ids.filter_map(|&id| final_proof.columns.get(id as usize).copied())
            .collect()
    };
    let mut r = Vec::new();
    let mut rounds = AffineMap::IDENTITY;
    let mut nonces = final_proof.nonces.iter();
    for j in 0..program.sizes.point_len {
        let poly = final_proof.rounds.get(j);
        if let Some(poly) = poly {
            transcript.absorb_felts("final.round", &poly.0);
        }
        transcript.absorb_felts("final.columns", &columns_with_vars(j));
        if j >= context.h
            && !nonces
                .next()
                .is_some_and(|&nonce| transcript.accept_pow(context.g_fold, nonce))
        {
            return Err(VerifyError::Grinding("a coordinate of r"));
        }
        let x = transcript.draw("final.r");
        if let Some(poly) = poly {
            rounds = rounds.compose_round(poly, x);
        }
        r.push(x);
    }
    transcript.absorb_felts("final.columns", &columns_with_vars(program.sizes.point_len));
    Ok((r, rounds))
}

/// Computes `P(r) = sum_i eq(offset_i >> n_i, r[n_i..]) v_i` from the claimed values `v_i` of
/// columns with `n_i` variables. The columns are stacked largest first, so every offset is a
/// multiple of its column's size.
fn stack_value(program: &Program, r: &[QM31], columns: &[QM31]) -> Result<QM31, VerifyError> {
    let mut value = ZERO;
    let mut offset = 0usize;
    for group in &program.stack {
        let high = public::subpoint("r", r, group.log, r.len().saturating_sub(group.log))?;
        for &id in &group.columns {
            let v = columns.get(id as usize).ok_or(VerifyError::Dangling {
                what: "a column",
                index: id as usize,
            })?;
            value += *v * public::checked_eq("a column's offset", offset >> group.log, high)?;
            offset += 1 << group.log;
        }
    }
    Ok(value)
}

/// Batches the claims on weight matrices into one claim with one weight per tile. Returns the
/// challenge gamma and that claim.
fn batch_matrix_claims<S: HashSuite>(
    transcript: &mut Transcript<S>,
    context: &SegmentContext<'_>,
    points: &Points,
    weights: &[QM31],
) -> Result<(Vec<QM31>, Option<TileClaim>), VerifyError> {
    let program = context.program;
    let sizes = &context.program.sizes;
    if program.matrices.is_empty() {
        return Ok((Vec::new(), None));
    }
    let challenge = transcript.draw_many("gamma", public::log2_ceil(program.matrices.len()));
    let gamma = eq_vector(&challenge);
    let tiles: usize = program
        .matrices
        .iter()
        .map(|(input_tiles, output_tiles)| input_tiles * output_tiles)
        .sum();
    // A slot is the position of a tile within an oracle row, so a row holds `2^slots_log` tiles.
    let slots_log = context.h.checked_sub(sizes.tile_k_log + sizes.tile_n_log);
    let fits = |log: &usize| tiles <= MAX_TILES && sizes.weight_rows == tiles.div_ceil(1 << log);
    let slots_log = slots_log.filter(fits).ok_or(VerifyError::Dangling {
        what: "a tile",
        index: tiles,
    })?;
    let mut tile_weights = Vec::with_capacity(sizes.weight_rows << slots_log);
    for (&(input_tiles, output_tiles), &g) in program.matrices.iter().zip(&gamma) {
        // `k` and `n` weight the tiles along the input and output axes. They use the coordinates
        // above those that index within a tile.
        let k = eq_vector(public::subpoint(
            "kappa",
            &points.kappa,
            sizes.tile_k_log,
            public::log2_ceil(input_tiles),
        )?);
        let n = eq_vector(points.rho_range(
            sizes.token_log + sizes.tile_n_log,
            public::log2_ceil(output_tiles),
        )?);
        for &n in n.iter().take(output_tiles) {
            tile_weights.extend(k.iter().take(input_tiles).map(|&k| g * n * k));
        }
    }
    tile_weights.resize(sizes.weight_rows << slots_log, ZERO);
    let point = [
        points.kappa_to(sizes.tile_k_log)?,
        points.rho_range(sizes.token_log, sizes.tile_n_log)?,
    ]
    .concat();
    Ok((
        challenge,
        Some(TileClaim {
            weights: tile_weights,
            point,
            value: inner(weights, &gamma),
        }),
    ))
}

/// Batches the claims on registered functions into one claim with one weight per tile of the
/// function oracle. Returns the challenge gamma and that claim.
fn batch_function_claims<S: HashSuite>(
    transcript: &mut Transcript<S>,
    context: &SegmentContext<'_>,
    points: &Points,
    values: &[QM31],
) -> Result<(Vec<QM31>, Option<TileClaim>), VerifyError> {
    let program = context.program;
    let tile_log = context.program.sizes.table_tile_log;
    if program.tables.is_empty() {
        return Ok((Vec::new(), None));
    }
    let tile_too_long = VerifyError::Dangling {
        what: "a tile longer than a row",
        index: tile_log,
    };
    let rows = program.table_rows(context.h).ok_or(tile_too_long)?;
    if program.sizes.table_tiles > MAX_TILES {
        return Err(VerifyError::Dangling {
            what: "a function's tile",
            index: program.sizes.table_tiles,
        });
    }
    let challenge = transcript.draw_many("tables.gamma", public::log2_ceil(program.tables.len()));
    let gamma = eq_vector(&challenge);
    let mut tile_weights = vec![ZERO; rows << (context.h - tile_log)];
    for (claim, &g) in program.tables.iter().zip(&gamma) {
        let tiles = eq_vector(points.rho_range(tile_log, claim.tiles_log)?);
        let mut weight = g;
        for limb in 0..claim.limbs {
            let first = claim.first + (limb << claim.tiles_log);
            let slots = tile_weights.get_mut(first..first + tiles.len());
            let slots = slots.ok_or(VerifyError::Dangling {
                what: "a function's tile",
                index: first,
            })?;
            slots
                .iter_mut()
                .zip(&tiles)
                .for_each(|(out, &e)| *out += weight * e);
            // Each limb is one byte of the function's value.
            weight *= signed_ext(256);
        }
    }
    let point = points.rho_range(0, tile_log)?.to_vec();
    Ok((
        challenge,
        Some(TileClaim {
            weights: tile_weights,
            point,
            value: inner(values, &gamma),
        }),
    ))
}
