//! Proves a layer's claims on attention weights from its [indexed scores](IndexedScores), with
//! Logup* (Soukhanov 2025, ePrint 2025/946; `docs/specification/indexed-scores.md`).
//!
//! Together, the claims give every score i a random weight `w_i`, and state `sum w_i E(index_i)`. The
//! prover commits to the *histogram* Y, whose row x has the total weight of the scores with index x.
//! That sum is then `sum Y(x) E(x)`, and Y is right if `sum w_i / (beta - index_i)` equals
//! `sum Y(x) / (beta - x)` at a random beta. One tree of fractions adds up the side of Y, and others
//! that of the scores.

use crate::circuit::int16::{EXP_LOG, IndexedScores, Mass, ScoreTree};
use crate::circuit::segment::{Circuit, log2_ceil};
use crate::field::mle::{eq_at_index, eq_vector, identity_mle, inner, lt_mle, mle_eval};
use crate::field::{Element, M31, QM31, multiply, signed, signed_ext};
use crate::transcript::{Digest, Machine, Transcript};
use crate::verifier::bytes::{BytesError, Reader};
use crate::verifier::error::VerifyError;
use crate::verifier::groups::round_values;
use crate::verifier::logup::{self, GkrLayer, LeafClaim};
use crate::verifier::opening::{Claim, Form, OracleClaim, OracleShape};
use crate::verifier::plan::{ColumnClaims, LinearGroup};
use crate::verifier::points::Points;
use crate::verifier::product::powers;
use crate::verifier::proof::{read_tree, write_tree};
use crate::verifier::registered::Registered;
use crate::verifier::statement::StatementView;
use std::ops::Range;

/// The number of base coordinates of a histogram's row. Each is committed as a *plane* of its own.
pub const PLANES: usize = 4;

/// Returns the indexed scores of a span. Only a link can have any.
///
/// # Errors
/// [`VerifyError::Input`] if the circuit is malformed.
pub fn indexed_scores(
    model: &Registered,
    statement: &impl StatementView,
    span: &Range<usize>,
    circuit: &Circuit,
) -> Result<Option<IndexedScores>, VerifyError> {
    let Some((decoder, _)) = model.descriptor.int16().zip(statement.link()) else {
        return Ok(None);
    };
    IndexedScores::of_span(decoder, span, circuit).map_err(|it| VerifyError::Input(it.to_owned()))
}

/// A committed histogram.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistogramOracle {
    /// log2 of its number of rows, which bounds every index.
    pub index_log: u8,
    /// The root of its tree.
    pub root: Digest,
}

impl HistogramOracle {
    /// Describes a histogram of `2^index_log` rows.
    #[must_use]
    pub const fn new(index_log: u8, root: Digest) -> Self {
        Self { index_log, root }
    }

    /// Returns the size that estimates assume. Its farthest score is 64 to 128 nats below Lambda.
    #[must_use]
    pub const fn typical() -> Self {
        Self::new(17, [0; 32])
    }

    /// Returns the number of committed rows of `2^row_log` cells, and the kind of claim.
    #[must_use]
    pub const fn shape(&self, row_log: usize) -> OracleShape {
        OracleShape {
            rows: (PLANES << self.index_log).div_ceil(1 << row_log),
            form: Form::Tiles,
        }
    }

    /// Adds the histogram to the transcript, before the grinding that protects beta.
    pub fn absorb<M: Machine>(&self, transcript: &mut Transcript<M>) {
        transcript.absorb_u64("scores.index_log", self.index_log.into());
        let root = transcript.machine().constant_digest(&self.root);
        transcript.absorb_digest("scores.root", &root);
    }

    /// Returns the claim that the histogram's extension has the numerator of `leaf` at its point.
    pub fn claim<M: Machine>(
        &self,
        machine: M,
        row_log: usize,
        leaf: &LeafClaim<M::Element, M::Element>,
    ) -> OracleClaim<M::Element, M::Element, M::Digest> {
        let rows = self.shape(row_log).rows;
        let (point, tile) = leaf.point.split_at(leaf.point.len().min(row_log));
        let tiles = eq_vector(tile);
        // Y is the sum of its planes, each times one element of the field's basis.
        let mut weights = Vec::new();
        for plane in 0..PLANES {
            let unit = std::array::from_fn(|k| M31::from(u32::from(k == plane)));
            let basis = M::Element::from(QM31::from_m31_array(unit));
            weights.extend(tiles.iter().map(|&tile| tile * basis));
        }
        weights.resize(rows << (row_log - point.len()), M::Element::ZERO);
        OracleClaim {
            root: machine.constant_digest(&self.root),
            rows,
            claim: Claim::Tiles {
                weights,
                point: point.to_vec(),
                value: leaf.numerator,
            },
        }
    }
}

/// The messages that prove a layer's claims on attention weights.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistogramProof {
    /// The commitment.
    pub oracle: HistogramOracle,
    /// The grinding nonce before beta.
    pub nonce: u64,
    /// The layers of each tree of scores, and last those of the histogram's tree.
    pub trees: Vec<Vec<GkrLayer>>,
}

impl HistogramProof {
    /// Collects the messages.
    #[must_use]
    pub const fn new(oracle: HistogramOracle, nonce: u64, trees: Vec<Vec<GkrLayer>>) -> Self {
        Self {
            oracle,
            nonce,
            trees,
        }
    }

    pub(in crate::verifier) fn write(&self, out: &mut Vec<u8>) {
        out.extend(u32::from(self.oracle.index_log).to_le_bytes());
        out.extend(self.oracle.root);
        out.extend(self.nonce.to_le_bytes());
        for tree in &self.trees {
            write_tree(tree, round_values(false), out);
        }
    }

    pub(in crate::verifier) fn read(
        reader: &mut Reader<'_>,
        scores: &IndexedScores,
    ) -> Result<Self, BytesError> {
        // With more bits, an index times 2^g could wrap mod p, and a far key could pass as a near one.
        let index_log = reader.count(scores.max_index_log)?;
        let oracle = HistogramOracle::new(index_log as u8, reader.digest()?);
        let nonce = reader.u64()?;
        let depths = scores.trees.iter().map(ScoreTree::depth).chain([index_log]);
        let trees = depths.map(|depth| read_tree(reader, depth, round_values(false)));
        Ok(Self::new(oracle, nonce, trees.collect::<Result<_, _>>()?))
    }
}

/// The weights of the scores in one tree: leaf i has `factor eq(point, i)`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct TreeWeights<E = QM31> {
    /// The point of the claims, followed by the coordinates that select a block.
    pub point: Vec<E>,
    /// The weight of the whole tree.
    pub factor: E,
    /// For each level from the leaves up, the weight of an odd child over that of its even sibling.
    pub odd_weights: Vec<E>,
}

impl<E: Element> TreeWeights<E> {
    /// Draws the weights of all trees. The claims must have been absorbed, or their errors could be
    /// made to cancel. Shared with the prover.
    ///
    /// # Errors
    /// [`VerifyError::Lookups`] if a coordinate is 1, which takes about 2^120 attempts.
    pub fn draw<M: Machine<Element = E>>(
        transcript: &mut Transcript<M>,
        scores: &IndexedScores,
        points: &Points<E>,
    ) -> Result<Vec<Self>, VerifyError> {
        let blocks_log = scores.trees.iter().map(ScoreTree::blocks_log).max();
        let gamma = transcript.draw_many("scores.gamma", blocks_log.unwrap_or(0));
        let delta = transcript.draw_many("scores.delta", log2_ceil(scores.trees.len()));
        let of_tree = |(tree, factor): (&ScoreTree, E)| {
            let point = [&points.resolve(&tree.point)?, &gamma[..tree.blocks_log()]].concat();
            let ratio = |&z: &E| Some(z * (E::ONE - z).require_inverse()?);
            let odd_weights: Option<_> = point.iter().map(ratio).collect();
            Ok(Self {
                odd_weights: odd_weights.ok_or(VerifyError::Lookups)?,
                point,
                factor,
            })
        };
        let trees = scores.trees.iter();
        trees.zip(eq_vector(&delta)).map(of_tree).collect()
    }
}

/// The challenges that follow the histogram.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct HistogramChallenges<E = QM31> {
    /// The point at which both sums of fractions are compared.
    pub beta: E,
    /// Adds the claims on `E(index)` and on `E(index - 1)` to that equation.
    pub lambda: E,
}

impl<E: Element> HistogramChallenges<E> {
    /// Draws both. Shared with the prover.
    pub fn draw<M: Machine<Element = E>>(transcript: &mut Transcript<M>) -> Self {
        Self {
            beta: transcript.draw("scores.beta"),
            lambda: transcript.draw("scores.lambda"),
        }
    }

    /// Returns the denominators of the histogram's first 2^14 leaves. Each is the inverse of
    /// `1 / (beta - x) + lambda E(x) + lambda^2 E(x - 1)`. From there on, that is `beta - x`.
    ///
    /// # Errors
    /// [`VerifyError::Lookups`] if one does not exist, which takes about 2^110 attempts.
    pub fn denominators(&self, mass: Mass) -> Result<Vec<E>, VerifyError> {
        let Self { beta, lambda } = *self;
        let [at, before] = mass.exponentials();
        let lambda_squared = lambda * lambda;
        let pole = |x: usize| beta - signed_ext(x as i64).into();
        let divisor = |x: usize| {
            let entries = lambda * signed(at[x].into()) + lambda_squared * signed(before[x].into());
            E::ONE.plus_product(pole(x), entries)
        };
        let divisors: Vec<E> = (0..1 << EXP_LOG).map(divisor).collect();
        // One inversion serves all rows: each divisor is the quotient of two running products.
        let mut product = E::ONE;
        let mut quotients = Vec::with_capacity(divisors.len());
        for (x, &divisor) in divisors.iter().enumerate() {
            quotients.push(multiply(pole(x), product));
            product = multiply(product, divisor);
        }
        let mut inverse = product.require_inverse().ok_or(VerifyError::Lookups)?;
        for (quotient, &divisor) in quotients.iter_mut().zip(&divisors).rev() {
            *quotient = multiply(*quotient, inverse);
            inverse = multiply(inverse, divisor);
        }
        Ok(quotients)
    }

    /// Returns the extension of the denominators of the histogram's leaves.
    fn denominator_at(&self, mass: Mass, point: &[E]) -> Result<E, VerifyError> {
        let (low, high) = point.split_at(EXP_LOG);
        let first_rows = mle_eval(&self.denominators(mass)?, low);
        let correction = first_rows - (self.beta - identity_mle(low));
        Ok(self.beta - identity_mle(point) + eq_at_index(0, high) * correction)
    }

    /// Batches what the leaves of all trees of scores state about the columns of indices. Shared
    /// with the prover.
    pub fn index_claims<M: Machine<Element = E>>(
        &self,
        transcript: &mut Transcript<M>,
        scores: &IndexedScores,
        leaves: &[LeafClaim<E, E>],
    ) -> ColumnClaims<E> {
        // The powers start at the first, because the final sumcheck's first item has the weight 1.
        let nu = transcript.draw_with_degree("scores.nu", leaves.len());
        let weights = powers(nu, leaves.len() + 1);
        let mut claims = ColumnClaims::default();
        for ((tree, leaf), &weight) in scores.trees.iter().zip(leaves).zip(&weights[1..]) {
            let (point, block) = leaf.point.split_at(tree.point.len());
            // A score's denominator is `beta - index`, and that of the padding is 1.
            let used = lt_mle(tree.blocks.len(), block);
            let indices = used * self.beta + (E::ONE - used) - leaf.denominator;
            claims.value += weight * indices;
            let terms = tree.blocks.iter().zip(eq_vector(block));
            claims.groups.push(LinearGroup {
                point: point.to_vec(),
                terms: terms.map(|(it, eq)| (it.column, weight * eq)).collect(),
            });
        }
        claims
    }
}

/// What [`verify`] leaves to the later steps.
pub(in crate::verifier) struct HistogramClaims<E> {
    /// The claims for the final sumcheck.
    pub indices: ColumnClaims<E>,
    /// The claim for [`HistogramOracle::claim`].
    pub histogram: LeafClaim<E, E>,
}

/// Verifies the claims on attention weights among `claims`, those of the product sumcheck. It fills
/// in the values that the encoding of `proof` leaves out.
///
/// # Soundness
/// The transcript must have absorbed `claims`, and the caller must prove both results. The machine
/// must not record gates, because the histogram's root is a constant to it.
pub(in crate::verifier) fn verify<M: Machine>(
    transcript: &mut Transcript<M>,
    scores: &IndexedScores,
    points: &Points<M::Element>,
    claims: &[M::Element],
    proof: &mut HistogramProof,
    grinding_bits: u32,
) -> Result<HistogramClaims<M::Element>, VerifyError> {
    check_lengths(scores, proof)?;
    let weights = TreeWeights::draw(transcript, scores, points)?;
    // The histogram depends on the weights, and must not depend on beta.
    proof.oracle.absorb(transcript);
    if !transcript.accept_pow(grinding_bits, proof.nonce) {
        return Err(VerifyError::Grinding("the histogram's challenges"));
    }
    let challenges = HistogramChallenges::draw(transcript);
    let lambda = challenges.lambda;

    // The side of the scores: `sum w_i (1 / (beta - index_i) + lambda p_i + lambda^2 before_i)`.
    let mut total = M::Element::ZERO;
    let mut leaves = Vec::new();
    let (score_trees, histogram_tree) = proof.trees.split_at_mut(scores.trees.len());
    for ((tree, weights), layers) in scores.trees.iter().zip(&weights).zip(score_trees) {
        let (sum, leaf) = logup::verify_sum(transcript, layers, &weights.odd_weights)
            .map_err(|_| VerifyError::FinalClaim("fractions of the scores"))?;
        let (_, gamma) = weights.point.split_at(tree.point.len());
        // Every score has the numerator 1, so none is left out.
        let used = lt_mle(tree.blocks.len(), &leaf.point[tree.point.len()..]);
        if !leaf.numerator.require_equal(used) {
            return Err(VerifyError::FinalClaim("numerators of the scores"));
        }
        let batched = tree.blocks.iter().map(|block| {
            let [weight, previous] = block.claims.map(|claim| claims[claim]);
            lambda * (weight + lambda * previous)
        });
        let claimed = inner(&batched.collect::<Vec<_>>(), &eq_vector(gamma));
        // The tree gives leaf 0 the weight 1, in place of `eq(point, 0)`.
        total += weights.factor * (eq_at_index(0, &weights.point) * sum + claimed);
        leaves.push(leaf);
    }

    // The side of the histogram: `sum Y(x) (1 / (beta - x) + lambda E(x) + lambda^2 E(x - 1))`.
    let (sum, histogram) = logup::verify_sum(transcript, &mut histogram_tree[0], &[])
        .map_err(|_| VerifyError::FinalClaim("fractions of the histogram"))?;
    let denominator = challenges.denominator_at(scores.mass, &histogram.point)?;
    if !histogram.denominator.require_equal(denominator) {
        return Err(VerifyError::FinalClaim("denominators of the histogram"));
    }
    // An index outside the histogram leaves a pole that no row cancels.
    if !sum.require_equal(total) {
        return Err(VerifyError::FinalClaim("attention weights"));
    }
    Ok(HistogramClaims {
        indices: challenges.index_claims(transcript, scores, &leaves),
        histogram,
    })
}

/// Checks the size of the histogram, and that every tree has its layers and their rounds.
fn check_lengths(scores: &IndexedScores, proof: &HistogramProof) -> Result<(), VerifyError> {
    let index_log = usize::from(proof.oracle.index_log);
    let depths = scores.trees.iter().map(ScoreTree::depth).chain([index_log]);
    let has_rounds =
        |tree: &Vec<GkrLayer>| (tree.iter().map(|layer| layer.rounds.len())).eq(0..tree.len());
    let is_valid = (EXP_LOG..=scores.max_index_log).contains(&index_log)
        && proof.trees.iter().map(Vec::len).eq(depths)
        && proof.trees.iter().all(has_rounds);
    let reason = || "the histogram of attention's indices has an invalid size".to_owned();
    is_valid
        .then_some(())
        .ok_or_else(|| VerifyError::Malformed(reason()))
}
