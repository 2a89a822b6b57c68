//! Verifies one segment in its fork (the segment's own Fiat-Shamir transcript): the lookups, the
//! matrix products and the final sumcheck. The resulting claims go to the openings of the oracles,
//! the committed matrices of values and weights (`docs/specification/soundness.md` §4).
//!
//! The order of the steps is part of the protocol: boundary values, the lookup challenges alpha and
//! beta, LogUp, function values (if the tables are committed), accumulators, products, the batching
//! challenge lambda, final sumcheck, and the batching challenges gamma for the matrices and then
//! for the functions.

use super::error::VerifyError;
use super::final_sumcheck::{self, FinalProof, RowShape, closing_columns, point_len};
use super::logup::{self, GkrLayer, LeafClaim};
use super::plan::{ColumnClaims, PlanInput, item_count, plan_with};
use super::points::{Points, tile_point, tile_weights, weight_rows};
use super::product::{self, ProductProof};
use super::statement_data::{InCircuit, StatementData};
use super::tables;
use super::value::{Checks, Form, Sum, Unmasked, Value, weighted_sum};
use crate::circuit::segment::{Circuit, log2_ceil};
use crate::field::mle::{eq_vector, mle_eval};
use crate::field::{Element, QM31, RoundPoly, signed_ext};
use crate::transcript::{HashSuite, Machine, Transcript};

/// A segment's proof without the openings.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct ClaimsProof<V = QM31> {
    /// One entry per layer of the LogUp tree, root first.
    pub logup: Vec<GkrLayer<V>>,
    /// Claimed value of each function that a lookup table tabulates, if the tables are committed.
    pub tables: Vec<V>,
    /// The product sumcheck.
    pub product: ProductProof<V>,
    /// Final sumcheck.
    pub last: FinalProof<V>,
}

impl<V: Copy> ClaimsProof<V> {
    /// Returns the number of values.
    #[must_use]
    pub fn count(&self) -> usize {
        let mut values = 0;
        let _ = self.map(|_| values += 1);
        values
    }

    /// Applies `f` to every value, in the order in which a proof encodes them, and keeps the
    /// structure.
    #[must_use]
    pub fn map<W>(&self, mut f: impl FnMut(V) -> W) -> ClaimsProof<W> {
        fn map_rounds<V: Copy, W, const D: usize>(
            rounds: &[RoundPoly<D, V>],
            f: &mut impl FnMut(V) -> W,
        ) -> Vec<RoundPoly<D, W>> {
            rounds
                .iter()
                .map(|poly| RoundPoly(poly.0.map(&mut *f)))
                .collect()
        }
        fn map_values<V: Copy, W>(values: &[V], f: &mut impl FnMut(V) -> W) -> Vec<W> {
            values.iter().map(|&value| f(value)).collect()
        }
        let f = &mut f;
        let layer = |layer: &GkrLayer<V>| GkrLayer {
            rounds: map_rounds(&layer.rounds, f),
            mask: layer.mask.map(&mut *f),
        };
        ClaimsProof {
            logup: self.logup.iter().map(layer).collect(),
            tables: map_values(&self.tables, f),
            product: ProductProof {
                accumulators: map_values(&self.product.accumulators, f),
                rounds: map_rounds(&self.product.rounds, f),
                claims: map_values(&self.product.claims, f),
                weights: map_values(&self.product.weights, f),
            },
            last: FinalProof {
                rounds: map_rounds(&self.last.rounds, f),
                columns: map_values(&self.last.columns, f),
                nonces: self.last.nonces.clone(),
            },
        }
    }
}

/// The hidden state between two segments, reduced to a random point and the values that both
/// segments must open to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Boundary<F = QM31, E = QM31> {
    /// Point over (token, channel).
    pub point: Vec<E>,
    /// Value of the hidden state's multilinear extension at `point`, one per limb into which its
    /// integers are split.
    pub values: Vec<F>,
}

impl<F, E> Boundary<F, E> {
    /// The boundary at either end of a model.
    pub const EMPTY: Self = Self {
        point: Vec::new(),
        values: Vec::new(),
    };
}

impl<F> Default for Boundary<F> {
    fn default() -> Self {
        Self::EMPTY
    }
}

/// The public inputs of a segment's verification.
#[derive(Clone, Debug)]
pub struct SegmentInput<'a, F = QM31, E = QM31> {
    /// The circuit, built from the registered model and the public input.
    pub circuit: &'a Circuit,
    /// Boundary with the previous segment. For the first segment it is empty or carries the hidden
    /// tokens.
    pub boundary_in: Boundary<F, E>,
    /// Boundary with the next segment. For the last segment it is empty or carries the hidden
    /// tokens.
    pub boundary_out: Boundary<F, E>,
    /// Claimed pooled output (used by the last segment).
    pub output: &'a [i64],
    /// Row shape and grinding.
    pub shape: RowShape,
}

/// The claims that remain for the openings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpeningClaims<F = QM31, E = QM31> {
    /// The final sumcheck's end point `r`, and the claimed value there of this proof's value
    /// oracle, which holds all committed columns.
    pub values: (Vec<E>, F),
    /// Tile weights, column point and value on the registered weight oracle; `None` without
    /// matrices.
    pub weights: Option<TileClaim<F, E>>,
    /// The corresponding claim on the registered oracle of function tables; `None` if the verifier
    /// evaluates the tables or there are none.
    pub tables: Option<TileClaim<F, E>>,
}

/// A claim on an oracle `P` whose rows are split into slots, each holding one tile (a block of a
/// matrix): `sum_{row, slot} weights P(row, slot, .) eq(point) = value`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TileClaim<F = QM31, E = QM31> {
    /// Coefficient of each tile. The slot index varies fastest.
    pub weights: Vec<E>,
    /// Column point inside a tile.
    pub point: Vec<E>,
    /// Claimed value.
    pub value: F,
}

/// A claim on tiles, for a proof whose values have the type `V`.
pub type TileClaimOn<M, V> =
    TileClaim<<V as Value<<M as Machine>::Element>>::Form, <M as Machine>::Element>;
/// The input of a segment whose values are not masked.
pub type InputOn<'a, M> = SegmentInput<'a, <M as Machine>::Element, <M as Machine>::Element>;
/// The claims of a segment whose values are not masked.
pub type ClaimsOn<M> = OpeningClaims<<M as Machine>::Element, <M as Machine>::Element>;

/// Starts a segment's fork: absorbs the boundary values and draws `(alpha, beta)`. Shared with the
/// prover.
pub fn open_fork<M: Machine, F: Form<M::Element>>(
    transcript: &mut Transcript<M>,
    input: &SegmentInput<'_, F, M::Element>,
) -> (M::Element, M::Element) {
    let sent =
        |boundary: &Boundary<F, _>| boundary.values.iter().map(Form::sent).collect::<Vec<_>>();
    transcript.absorb_felts("boundary.in", &sent(&input.boundary_in));
    transcript.absorb_felts("boundary.out", &sent(&input.boundary_out));
    (transcript.draw("alpha"), transcript.draw("beta"))
}

/// Extends rho, the point at which lookups, constraints and the products' outputs (accumulators)
/// are claimed, beyond the LogUp tree's point by drawing the remaining coordinates that the circuit
/// uses. Shared with the prover.
pub fn extend_rho<M: Machine>(
    transcript: &mut Transcript<M>,
    circuit: &Circuit,
    mut rho: Vec<M::Element>,
) -> Vec<M::Element> {
    let missing = circuit.rho_len().saturating_sub(rho.len());
    rho.extend(transcript.draw_many("rho.extend", missing));
    rho
}

/// Checks that every list of the proof has the length the circuit prescribes.
///
/// # Errors
/// [`VerifyError::Count`] naming the part.
pub(crate) fn check_counts<V>(
    circuit: &Circuit,
    row_log: usize,
    proof: &ClaimsProof<V>,
) -> Result<(), VerifyError> {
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
    check("logup layers", proof.logup.len(), circuit.tree_log())?;
    for (depth, layer) in proof.logup.iter().enumerate() {
        check("logup rounds", layer.rounds.len(), depth)?;
    }
    check(
        "function claims",
        proof.tables.len(),
        circuit.function_claims(),
    )?;
    check(
        "accumulators",
        proof.product.accumulators.len(),
        circuit.products.len(),
    )?;
    check(
        "product rounds",
        proof.product.rounds.len(),
        circuit.product_vars(),
    )?;
    check(
        "input claims",
        proof.product.claims.len(),
        circuit.claims.len(),
    )?;
    check(
        "weight claims",
        proof.product.weights.len(),
        circuit.matrices.len(),
    )?;
    check("final rounds", proof.last.rounds.len(), circuit.max_log())?;
    check("columns", proof.last.columns.len(), circuit.columns.len())?;
    check(
        "nonces",
        proof.last.nonces.len(),
        point_len(circuit, row_log) - row_log,
    )
}

/// Checks that the boundaries have exactly as many coordinates and limbs as the circuit uses.
fn check_boundaries<F, E>(input: &SegmentInput<'_, F, E>) -> Result<(), VerifyError> {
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
    for (boundary, (vars, limbs)) in [&input.boundary_in, &input.boundary_out]
        .into_iter()
        .zip(input.circuit.boundaries())
    {
        check("coordinates of a boundary", boundary.point.len(), vars)?;
        check("limbs of a boundary", boundary.values.len(), limbs)?;
    }
    Ok(())
}

/// Verifies everything up to the openings.
///
/// # Errors
/// Any [`VerifyError`] from the first step that fails.
///
/// # Soundness
/// The caller must open the returned claims on the roots absorbed before the seed.
pub fn verify<S: HashSuite>(
    transcript: &mut Transcript<S>,
    input: &SegmentInput<'_>,
    proof: &ClaimsProof,
) -> Result<OpeningClaims, VerifyError> {
    verify_with(transcript, input, proof, &InCircuit)
}

/// Like [`verify`], on any machine, for a circuit that leaves some of its data to `statement`.
///
/// # Errors
/// As [`verify`].
///
/// # Soundness
/// As [`verify`]. The proof's values must be the machine's hints, and nothing else may make hints of
/// them.
pub fn verify_with<M: Machine>(
    transcript: &mut Transcript<M>,
    input: &InputOn<'_, M>,
    proof: &ClaimsProof<M::Element>,
    statement: &dyn StatementData<M::Element>,
) -> Result<ClaimsOn<M>, VerifyError> {
    reduce_with(transcript, input, proof, &mut Unmasked, statement)
}

/// Like [`verify`], for any value type: the required equations are passed to `checks`, and the
/// claims left for the openings are linear forms.
///
/// # Errors
/// Any [`VerifyError`] of the steps.
///
/// # Soundness
/// As [`verify`]. The caller must also prove every equation that `checks` defers.
pub fn reduce<S: HashSuite, V: Value>(
    transcript: &mut Transcript<S>,
    input: &SegmentInput<'_, V::Form>,
    proof: &ClaimsProof<V>,
    checks: &mut impl Checks<V>,
) -> Result<OpeningClaims<V::Form>, VerifyError> {
    reduce_with(transcript, input, proof, checks, &InCircuit)
}

/// Like [`reduce`], on any machine, for a circuit that leaves some of its data to `statement`.
fn reduce_with<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    input: &SegmentInput<'_, V::Form, M::Element>,
    proof: &ClaimsProof<V>,
    checks: &mut impl Checks<V, M::Element>,
    statement: &dyn StatementData<M::Element>,
) -> Result<OpeningClaims<V::Form, M::Element>, VerifyError> {
    // Later steps zip lists, so a list that is too short would silently drop an equation.
    check_counts(input.circuit, input.shape.h, proof)?;
    check_boundaries(input)?;
    check_all_tied(input.circuit)?;
    // Lookups: sum 1 / (beta - row) = sum multiplicity / (beta - table row), where alpha compresses
    // a row to one element. They enforce all ranges and non-linear functions.
    let alpha_beta = open_fork(transcript, input);
    let leaf = logup::verify(transcript, &proof.logup, checks)?;
    let lookups = ReducedLookups { alpha_beta, leaf };
    let no_step = &mut |_: &mut _, _: &_, _: &_| Ok(ColumnClaims::default());
    reduce_after_lookups(
        transcript, input, proof, checks, &lookups, statement, no_step,
    )
}

/// Rejects a circuit with indexed scores, where nothing would prove their weights.
pub(super) fn check_all_tied(circuit: &Circuit) -> Result<(), VerifyError> {
    if circuit.untied_claims().is_empty() {
        return Ok(());
    }
    let reason = "a circuit with indexed scores can be verified only as part of a link";
    Err(VerifyError::Input(reason.to_owned()))
}

/// A step between the product sumcheck and the final one. It receives the products' points and claims.
pub(super) type AfterProducts<'a, M, V> = dyn FnMut(
        &mut Transcript<M>,
        &Points<<M as Machine>::Element>,
        &[V],
    ) -> Result<ColumnClaims<<M as Machine>::Element>, VerifyError>
    + 'a;

/// The challenges and the result of LogUp.
struct ReducedLookups<F, E> {
    alpha_beta: (E, E),
    leaf: LeafClaim<F, E>,
}

/// Like [`verify_with`], for claims that were read without their derivable values, which it fills in.
pub(super) fn verify_compact<M: Machine>(
    transcript: &mut Transcript<M>,
    input: &InputOn<'_, M>,
    proof: &mut ClaimsProof,
    statement: &dyn StatementData<M::Element>,
    after_products: &mut AfterProducts<'_, M, M::Element>,
) -> Result<ClaimsOn<M>, VerifyError> {
    check_counts(input.circuit, input.shape.h, proof)?;
    check_boundaries(input)?;
    // LogUp makes its own hints, round by round.
    let mut layers = std::mem::take(&mut proof.logup);
    let machine = transcript.machine();
    let rest = proof.map(|value| machine.hint(value));
    let alpha_beta = open_fork(transcript, input);
    let leaf = logup::verify_compact(transcript, &mut layers)?;
    proof.logup = layers;
    let checks = &mut Unmasked;
    let lookups = ReducedLookups { alpha_beta, leaf };
    reduce_after_lookups(
        transcript,
        input,
        &rest,
        checks,
        &lookups,
        statement,
        after_products,
    )
}

/// Runs the steps that follow LogUp.
fn reduce_after_lookups<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    input: &SegmentInput<'_, V::Form, M::Element>,
    proof: &ClaimsProof<V>,
    checks: &mut impl Checks<V, M::Element>,
    ReducedLookups { alpha_beta, leaf }: &ReducedLookups<V::Form, M::Element>,
    statement: &dyn StatementData<M::Element>,
    after_products: &mut AfterProducts<'_, M, V>,
) -> Result<OpeningClaims<V::Form, M::Element>, VerifyError> {
    let circuit = input.circuit;
    // Lookups, constraints and products are all claimed at one point rho, so that each column needs
    // only one evaluation.
    let mut points = Points {
        rho: extend_rho(transcript, circuit, leaf.point.clone()),
        kappa: Vec::new(),
        boundary_in: input.boundary_in.point.clone(),
        boundary_out: input.boundary_out.point.clone(),
    };
    tables::absorb(transcript, circuit, &proof.tables);
    check_output(
        circuit,
        &points,
        input.output,
        &proof.product.accumulators,
        checks,
        statement,
    )?;
    // Products: Y(rho) = sum_k X(k, rho) W(k, rho). Y is never committed. What remains is one claim
    // on each input X and on each matrix W, at k = kappa.
    product::verify_with(
        transcript,
        circuit,
        &mut points,
        &proof.product,
        checks,
        statement,
    )?;
    // In a link, the claims on attention weights that have no column become claims on their indices.
    let further_claims = after_products(transcript, &points, &proof.product.claims)?;
    // Every claim on a column is now absorbed: lookup leaves, constraints, both ends of each
    // product, and boundaries. If one is false, so is sum_i lambda^i claim_i, except for fewer
    // values of lambda than there are claims.
    let lambda = transcript.draw_with_degree("final.lambda", item_count(circuit));
    let mut plan = plan_with(
        circuit,
        &points,
        &PlanInput::of(
            *alpha_beta,
            lambda,
            leaf,
            input,
            &proof.tables,
            &proof.product,
        ),
        statement,
    )?;
    further_claims.add_to(&mut plan);
    // One sumcheck reduces that sum to P(r) = v, where P is the stack of all columns.
    let values = final_sumcheck::verify_with(
        transcript,
        circuit,
        &plan,
        input.shape,
        &proof.last,
        checks,
        statement,
    )?;
    closing_columns(transcript, circuit, values.0.len(), &proof.last.columns);
    // The matrices are in another oracle, so their claims get a batch of their own: sum_m eq(gamma,
    // m) W_m(kappa, rho).
    let weights = join_tiles(
        transcript,
        circuit,
        &points,
        input.shape.h,
        &proof.product.weights,
    )?;
    let tables = tables::join(transcript, circuit, &points, &proof.tables)?;
    Ok(OpeningClaims {
        values,
        weights,
        tables,
    })
}

/// Collects the values a plan needs. `alpha_beta` is the result of [`open_fork`]. Shared with the
/// prover.
#[must_use]
pub fn collect_plan_input<'a, V: Value>(
    alpha_beta: (QM31, QM31),
    lambda: QM31,
    leaf: &'a LeafClaim<V::Form>,
    input: &'a SegmentInput<'_, V::Form>,
    tables: &'a [V],
    product: &'a ProductProof<V>,
) -> PlanInput<'a, V> {
    PlanInput::of(alpha_beta, lambda, leaf, input, tables, product)
}

impl<'a, V: Value<E>, E: Element> PlanInput<'a, V, E> {
    /// Like [`collect_plan_input`], on any machine.
    fn of(
        (alpha, beta): (E, E),
        lambda: E,
        leaf: &'a LeafClaim<V::Form, E>,
        input: &'a SegmentInput<'_, V::Form, E>,
        tables: &'a [V],
        product: &'a ProductProof<V>,
    ) -> Self {
        Self {
            alpha,
            beta,
            lambda,
            leaf,
            tables,
            accumulators: &product.accumulators,
            claims: &product.claims,
            boundary_in: &input.boundary_in.values,
            boundary_out: &input.boundary_out.values,
        }
    }
}

/// For an encoder, checks that the value of the product that pools (sums) the tokens equals the
/// claimed output's multilinear extension at `rho[token_log..]`, the coordinates that index
/// channels.
fn check_output<E: Element, V: Value<E>>(
    circuit: &Circuit,
    points: &Points<E>,
    output: &[i64],
    accumulators: &[V],
    checks: &mut impl Checks<V, E>,
    statement: &dyn StatementData<E>,
) -> Result<(), VerifyError> {
    let Some(pooled_index) = circuit.pooled else {
        return Ok(());
    };
    let in_header = || output.iter().map(|&v| signed_ext(v).into()).collect();
    let mut values = statement.output().unwrap_or_else(in_header);
    let vars = log2_ceil(values.len());
    values.resize(1 << vars, E::ZERO);
    let expected = mle_eval(&values, points.rho_range(circuit.token_log, vars)?);
    let mut pooled = V::Sum::default();
    pooled.add(
        E::ONE,
        &[*accumulators.get(pooled_index).ok_or(VerifyError::Output)?],
    );
    checks.equal(expected.into(), pooled, VerifyError::Output)
}

/// Draws gamma and batches the matrices' claims with its eq weights. Returns `None` without
/// matrices. Shared with the prover.
///
/// # Errors
/// [`VerifyError::Count`] unless there is one value per matrix; [`VerifyError::Point`].
pub fn join_tiles<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    circuit: &Circuit,
    points: &Points<M::Element>,
    row_log: usize,
    weights: &[V],
) -> Result<Option<TileClaimOn<M, V>>, VerifyError> {
    let found = weights.len();
    let expected = circuit.matrices.len();
    if found != expected {
        return Err(VerifyError::Count {
            step: "weight claims",
            found,
            expected,
        });
    }
    if circuit.matrices.is_empty() {
        return Ok(None);
    }
    let gamma = eq_vector(&transcript.draw_many("gamma", log2_ceil(circuit.matrices.len())));
    let value = weighted_sum(weights, &gamma);
    Ok(Some(TileClaim {
        weights: tile_weights(circuit, points, &gamma, row_log)?,
        point: tile_point(circuit, points)?,
        value,
    }))
}

/// Returns the number of rows in the segment's registered weight oracle, or `None` if the segment
/// has no matrices.
#[must_use]
pub fn registered_rows(circuit: &Circuit, row_log: usize) -> Option<usize> {
    (!circuit.matrices.is_empty()).then(|| weight_rows(circuit, row_log))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::field::ZERO;
    use crate::transcript::Blake2s;

    #[test]
    fn boundary_data_unused_by_the_circuit_is_rejected() {
        let circuit = Circuit::default();
        let input = SegmentInput {
            circuit: &circuit,
            boundary_in: Boundary::default(),
            boundary_out: Boundary::default(),
            output: &[],
            shape: RowShape { h: 2, g_fold: 0 },
        };
        let verdict = |input: &SegmentInput<'_>| {
            verify(
                &mut Transcript::<Blake2s>::new("t"),
                input,
                &ClaimsProof::default(),
            )
            .map(|_| ())
        };
        assert_eq!(verdict(&input), Ok(()));
        let extra_coordinate = SegmentInput {
            boundary_in: Boundary {
                point: vec![ZERO],
                values: Vec::new(),
            },
            ..input.clone()
        };
        assert!(matches!(
            verdict(&extra_coordinate),
            Err(VerifyError::Count {
                step: "coordinates of a boundary",
                ..
            })
        ));
        let extra_limb = SegmentInput {
            boundary_out: Boundary {
                point: Vec::new(),
                values: vec![ZERO],
            },
            ..input
        };
        assert!(matches!(
            verdict(&extra_limb),
            Err(VerifyError::Count {
                step: "limbs of a boundary",
                ..
            })
        ));
    }
}
