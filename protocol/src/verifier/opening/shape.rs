//! Defines the public shape of an opening: parameters, claims, fold schedule and exact sizes. None
//! of this is read from a proof.
//!
//! An oracle is a matrix whose encoded rows share one Merkle tree. A row of weights is divided into
//! slots, each of which holds one tile (a block of a weight matrix). The parent module lists the
//! steps of an opening.

use super::OpeningError;
use crate::field::mle::{eq_at_index, eq_eval, eq_vector, inner};
use crate::field::{Element, QM31, QM31_BYTES, RoundPoly};
use crate::transcript::{Digest, Machine, Transcript};
use crate::verifier::value;

/// Number of folds between two committed words (codewords), so that one Merkle path covers three
/// rounds.
pub const STEP: u32 = 3;
/// The message is sent in the clear once it has at most `2^CLEAR_LOG` entries, after a multiple of
/// [`STEP`] folds.
pub(crate) const CLEAR_LOG: u32 = 4;
/// Maximum number of rows in one oracle, which bounds the size of a leaf.
pub const MAX_ROWS: usize = 1 << 22;
/// Maximum number of oracles in one opening.
pub const MAX_ORACLES: usize = 1 << 12;
/// Maximum number of queries, far above what any code rate needs.
pub(crate) const MAX_QUERIES: usize = 1 << 10;
/// Maximum number of grinding bits. A prover could not find more in reasonable time.
pub const MAX_POW: u32 = 40;
/// Maximum number of symbols in a salt, which is about the size of a digest.
pub(crate) const MAX_SALT: u32 = 8;

/// Registered parameters of every opening of a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpeningParams {
    /// log2 of the length of a message row, the same for every oracle.
    pub h: u32,
    /// log2 of the blowup factor, `b`. The code has rate `2^-b`, not counting tails.
    pub blowup_log: u32,
    /// Number of random symbols appended to the `2^h` of every row to hide it. No claim covers
    /// them. Either 0 or a power of two greater than `queries`.
    pub tail: u32,
    /// Number of random symbols appended to every Merkle leaf of an oracle. They are not part of
    /// any codeword.
    pub salt: u32,
    /// Number of query positions, drawn with repetition.
    pub queries: usize,
    /// Grinding bits before each challenge that combines rows, combines oracles (θ) or folds a
    /// word.
    pub g_fold: u32,
    /// Grinding bits before the query positions.
    pub g_query: u32,
}

impl OpeningParams {
    /// Returns log2 of the codeword length.
    #[must_use]
    pub fn log_n(&self) -> u32 {
        self.h + self.blowup_log
    }

    /// Returns the number of folds before the message is sent in the clear. This is the smallest
    /// multiple of [`STEP`] that leaves at most `2^CLEAR_LOG` entries, limited to the number of
    /// times that the tail can be halved.
    #[must_use]
    pub fn folds(&self) -> u32 {
        let layers = self.h.saturating_sub(CLEAR_LOG).div_ceil(STEP);
        match self.tail.checked_ilog2() {
            Some(tail_log) => layers.min(tail_log / STEP) * STEP,
            None => layers * STEP,
        }
    }

    /// Returns the number of committed words, of which the combined word is the first. It is 0 if
    /// the message is short enough to be sent without folding.
    #[must_use]
    pub fn layers(&self) -> u32 {
        self.folds() / STEP
    }

    /// Returns the depth of the Merkle tree of layer `layer`, whose leaves hold `2^STEP`
    /// neighbouring symbols.
    #[must_use]
    pub fn layer_depth(&self, layer: u32) -> u32 {
        self.log_n().saturating_sub(STEP * (layer + 1))
    }

    /// Returns the length of the message that is sent in the clear, including the folded tail at
    /// its end.
    #[must_use]
    pub fn clear_len(&self) -> usize {
        (1 << (self.h - self.folds())) + (self.tail >> self.folds()) as usize
    }

    /// Returns the code's relative distance: the minimum fraction of positions at which two
    /// codewords differ.
    #[must_use]
    pub fn distance(&self) -> f64 {
        1.0 - (1.0 + f64::from(self.tail) / f64::from(self.h).exp2())
            / f64::from(self.blowup_log).exp2()
    }

    /// Checks that the parameters are supported.
    ///
    /// # Errors
    /// [`OpeningError::Params`] outside the supported ranges.
    pub fn validate(&self) -> Result<(), OpeningError> {
        let is_supported = (2..=24).contains(&self.h)
            && (1..=4).contains(&self.blowup_log)
            && (1..=MAX_QUERIES).contains(&self.queries)
            && self.g_fold <= MAX_POW
            && self.g_query <= MAX_POW
            && self.salt <= MAX_SALT
            // A tail of t symbols masks any t - 1 positions but not every set of t, so it must be
            // longer than the number of queries.
            && (self.tail == 0 || self.tail.is_power_of_two() && self.tail as usize > self.queries && self.tail.ilog2() < self.h);
        if is_supported {
            Ok(())
        } else {
            Err(OpeningError::Params)
        }
    }
}

/// A claim about one oracle, whose `R` rows of length `2^h` are concatenated into the stack `P`
/// (index = `row·2^h + col`, low variable first). The type `F` is a field element, or an affine
/// form in pads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Claim<F = QM31, E = QM31> {
    /// The stack's multilinear extension at `r` (length `h + ceil(log2 R)`) equals `value`.
    ///
    /// # Soundness
    /// The caller must have checked `g_fold` bits of grinding directly before each `r[j]` with
    /// `j >= h`, because these are the row challenges.
    Point {
        /// The point, column variables first.
        r: Vec<E>,
        /// The claimed value.
        value: F,
    },
    /// A weighted sum of tile evaluations, where each row is split into `2^s` slots of one tile
    /// each: `sum over row, slot of weights[row·2^s + slot] · <P(row, slot·2^(h-s) + ·),
    /// eq(point)> = value`.
    Tiles {
        /// One weight per row and slot, slot fastest; length `R·2^s`.
        weights: Vec<E>,
        /// The point inside a slot, length `h - s`.
        point: Vec<E>,
        /// The claimed value.
        value: F,
    },
}

impl<F: value::Form<E>, E> Claim<F, E> {
    /// Returns the claimed value. For an affine form in one-time masks (pads), this is its constant
    /// term.
    #[must_use]
    pub fn value(&self) -> E {
        match self {
            Self::Point { value, .. } | Self::Tiles { value, .. } => value.sent(),
        }
    }
}

/// The verifier's view of one oracle and its claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OracleClaim<F = QM31, E = QM31, D = Digest> {
    /// Root of the Merkle tree over the encoded rows.
    pub root: D,
    /// Number of rows, `R >= 1`. The padding rows up to the next power of two are zero and never
    /// stored.
    pub rows: usize,
    /// The claim.
    pub claim: Claim<F, E>,
}

/// An oracle's claim on a machine, if values are not masked.
pub type OracleClaimOn<M> =
    OracleClaim<<M as Machine>::Element, <M as Machine>::Element, <M as Machine>::Digest>;

/// Returns the number of row variables of an oracle with `rows` rows.
#[must_use]
pub fn row_vars(rows: usize) -> u32 {
    rows.checked_next_power_of_two()
        .map_or(usize::BITS, usize::trailing_zeros)
}

/// The kind of a [`Claim`], without its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// [`Claim::Point`].
    Point,
    /// [`Claim::Tiles`].
    Tiles,
}

/// Shape of one oracle in an opening.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OracleShape {
    /// Number of rows.
    pub rows: usize,
    /// Kind of the oracle's claim.
    pub form: Form,
}

impl OracleShape {
    /// Returns the number of rounds of the row sumcheck.
    #[must_use]
    pub fn row_rounds(&self) -> u32 {
        match self.form {
            Form::Point => 0,
            Form::Tiles => row_vars(self.rows),
        }
    }
}

/// Shape of a whole opening; fixes every length in its proof except those that follow from the
/// queried positions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpeningShape {
    /// Parameters.
    pub params: OpeningParams,
    /// Oracles in claim order.
    pub oracles: Vec<OracleShape>,
}

impl OpeningShape {
    /// Checks the parameters and claims against each other, and returns their shape.
    ///
    /// # Errors
    /// [`OpeningError::Params`] or [`OpeningError::Claim`] naming the first oracle whose lengths do
    /// not fit.
    pub fn of<F>(
        params: &OpeningParams,
        oracles: &[OracleClaim<F, impl Sized, impl Sized>],
    ) -> Result<Self, OpeningError> {
        params.validate()?;
        if oracles.is_empty() || oracles.len() > MAX_ORACLES {
            return Err(OpeningError::Params);
        }
        let h = params.h as usize;
        let shape = |(oracle, o): (usize, &OracleClaim<F, _, _>)| {
            let fits = (1..=MAX_ROWS).contains(&o.rows)
                && match &o.claim {
                    Claim::Point { r, .. } => r.len() == h + row_vars(o.rows) as usize,
                    Claim::Tiles { weights, point, .. } => {
                        point.len() <= h
                            && Some(weights.len()) == o.rows.checked_mul(1 << (h - point.len()))
                    }
                };
            let form = match o.claim {
                Claim::Point { .. } => Form::Point,
                Claim::Tiles { .. } => Form::Tiles,
            };
            if fits {
                Ok(OracleShape { rows: o.rows, form })
            } else {
                Err(OpeningError::Claim { oracle })
            }
        };
        Ok(Self {
            params: *params,
            oracles: oracles
                .iter()
                .enumerate()
                .map(shape)
                .collect::<Result<_, _>>()?,
        })
    }

    /// Returns the number of rows of every oracle.
    #[must_use]
    pub fn row_counts(&self) -> Vec<usize> {
        self.oracles.iter().map(|o| o.rows).collect()
    }

    /// Returns the number of variables that index the oracles, which is the length of the
    /// challenges δ, which batches their claims, and θ, which combines their words.
    #[must_use]
    pub fn oracle_vars(&self) -> u32 {
        row_vars(self.oracles.len())
    }

    /// Returns the size in bytes of the part of a serialised proof that does not depend on the
    /// queried positions.
    #[must_use]
    pub fn fixed_bytes(&self) -> usize {
        let poly_bytes = size_of::<RoundPoly<2>>() / size_of::<QM31>() * QM31_BYTES;
        let row_step_bytes: usize = self
            .oracles
            .iter()
            .map(|o| o.row_rounds() as usize * (poly_bytes + 8))
            .sum();
        // A nonce takes 8 bytes and a Merkle root 32.
        let params = &self.params;
        row_step_bytes
            + params.h as usize * poly_bytes
            + self.oracles.len() * QM31_BYTES
            + self.oracle_vars() as usize * 8
            + params.layers() as usize * 32
            + params.folds() as usize * (poly_bytes + 8)
            + params.clear_len() * QM31_BYTES
            + 8
    }
}

/// Transcript labels of the opening, one per step.
pub mod label {
    /// The opening's statement: parameters, roots and claims.
    pub(crate) const STATEMENT: &str = "opening";
    /// The statement of an aggregated opening of all segments: parameters and number of oracles.
    pub const ALL: &str = "opening/all";
    /// Row sumcheck of a Tiles claim: round polynomial.
    pub const ROW_POLY: &str = "opening/row";
    /// Row challenge.
    pub const ROW: &str = "opening/beta";
    /// Weights of the oracles in the joint sumcheck.
    pub const DELTA: &str = "opening/delta";
    /// Joint sumcheck: round polynomial.
    pub const JOINT_POLY: &str = "opening/joint";
    /// Joint challenge.
    pub const ZETA: &str = "opening/zeta";
    /// Values of all combined rows at ζ, the end point of the joint sumcheck.
    pub const VALUES: &str = "opening/values";
    /// Weights of the oracles in the combined word.
    pub const THETA: &str = "opening/theta";
    /// Weights of the claims in a masked opening.
    pub(crate) const TAU: &str = "opening/tau";
    /// The random point at which the pad row (the committed row of one-time masks) is evaluated,
    /// and its value there.
    pub(crate) const PADS: &str = "opening/pads";
    /// Weight of the claims relative to the pad row's value.
    pub(crate) const EPSILON: &str = "opening/epsilon";
    /// Weight of the θ-combination relative to the claimed combination.
    pub const CHI: &str = "opening/chi";
    /// Root of a committed word.
    pub const ROOT: &str = "opening/layer";
    /// Fold sumcheck: round polynomial.
    pub const FOLD_POLY: &str = "opening/fold";
    /// Fold challenge.
    pub const ALPHA: &str = "opening/alpha";
    /// The final message, sent in the clear.
    pub const MESSAGE: &str = "opening/message";
    /// Queried positions.
    pub const QUERY: &str = "opening/query";
}

/// Absorbs parameters, roots and claims.
///
/// The claims already follow from what the caller has absorbed, but absorbing them again makes the
/// opening sound on its own. For an affine form only the constant is absorbed, so the caller must
/// have fixed the coefficients of the pads.
pub fn absorb_statement<M: Machine, F: value::Form<M::Element>>(
    transcript: &mut Transcript<M>,
    params: &OpeningParams,
    oracles: &[OracleClaim<F, M::Element, M::Digest>],
) {
    transcript.absorb_u32s(label::STATEMENT, &encode_params(params, oracles.len()));
    for oracle in oracles {
        transcript.absorb_digest("root", &oracle.root);
        transcript.absorb_u64("rows", oracle.rows as u64);
        match &oracle.claim {
            Claim::Point { r, .. } => transcript.absorb_felts("point", r),
            Claim::Tiles { weights, point, .. } => {
                transcript.absorb_felts("tiles", weights);
                transcript.absorb_felts("tile point", point);
            }
        }
        transcript.absorb_felts("value", &[oracle.claim.value()]);
    }
}

/// Starts the aggregated opening of all segments' oracles. Call it after absorbing the closing
/// digest of every segment's transcript.
///
/// # Soundness
/// Roots and claims are not absorbed again. The closing digests commit to them, so every closing
/// digest must have been absorbed.
pub fn absorb_all<M: Machine>(
    transcript: &mut Transcript<M>,
    params: &OpeningParams,
    oracles: usize,
) {
    transcript.absorb_u32s(label::ALL, &encode_params(params, oracles));
}

/// Encodes the parameters for the transcript. Tail and salt are included only if one of them is
/// non-zero.
fn encode_params(params: &OpeningParams, oracles: usize) -> Vec<u32> {
    let mut out = vec![
        params.h,
        params.blowup_log,
        params.queries as u32,
        params.g_fold,
        params.g_query,
        oracles as u32,
    ];
    if params.tail > 0 || params.salt > 0 {
        out.extend([params.tail, params.salt]);
    }
    out
}

/// An oracle after its rows have been combined: the input of steps 2 to 5.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReducedOracle<F = QM31, E = QM31, D = Digest> {
    /// Root of the Merkle tree over the encoded rows.
    pub root: D,
    /// The remaining claim on the combined row.
    pub residual: Residual<F, E>,
}

/// A reduced oracle on a machine, if values are not masked.
pub type ReducedOracleOn<M> =
    ReducedOracle<<M as Machine>::Element, <M as Machine>::Element, <M as Machine>::Digest>;

/// The claim that remains once an oracle's rows are combined: the inner product `<F, K> = value`,
/// with `F = sum_row coefficients[row]·P_row`. The kernel `K` is a public vector, whose entry `i`
/// of slot `j` is `slots[j]·eq(point, i)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Residual<F = QM31, E = QM31> {
    /// Weight of every stored row, length `R`.
    pub coefficients: Vec<E>,
    /// The weight `w'(slot)` of each slot in the combined row, length `2^s`. A Point claim has a
    /// single weight of 1.
    pub slots: Vec<E>,
    /// The point inside a slot, length `h - s`.
    pub point: Vec<E>,
    /// The claimed inner product.
    pub value: F,
}

impl<F, E: Element> Residual<F, E> {
    /// Returns the residual of a Point claim. It needs no interaction, because the high coordinates
    /// of `r` are the row challenges.
    #[must_use]
    pub fn from_point(row_log: u32, rows: usize, r: &[E], value: F) -> Self {
        let (point, high) = r.split_at((row_log as usize).min(r.len()));
        Self::after_rows(rows, high, vec![E::ONE], point.to_vec(), value)
    }

    /// Returns the residual after the row variables are bound to `beta`.
    #[must_use]
    pub fn after_rows(rows: usize, beta: &[E], slots: Vec<E>, point: Vec<E>, value: F) -> Self {
        let mut coefficients = eq_vector(beta);
        coefficients.truncate(rows);
        Self {
            coefficients,
            slots,
            point,
            value,
        }
    }

    /// Returns whether the slots and the point together span a row of length `2^h`, and the number
    /// of rows is within the limits.
    #[must_use]
    pub fn fits(&self, params: &OpeningParams) -> bool {
        let slots = (params.h as usize)
            .checked_sub(self.point.len())
            .and_then(|s| 1usize.checked_shl(s as u32));
        slots == Some(self.slots.len()) && (1..=MAX_ROWS).contains(&self.coefficients.len())
    }

    /// Evaluates the kernel `K(ζ)` at a point `ζ` of length `h`.
    #[must_use]
    pub fn kernel_at(&self, zeta: &[E]) -> E {
        let (low, high) = zeta.split_at(self.point.len().min(zeta.len()));
        inner(&self.slots, &eq_vector(high)) * eq_eval(&self.point, low)
    }
}

impl<E: Element> Residual<E, E> {
    /// Returns the slot weights `w'(slot)` of a Tiles claim after its row variables are bound to
    /// `beta`.
    #[must_use]
    pub(crate) fn slot_weights(weights: &[E], slots_log: u32, beta: &[E]) -> Vec<E> {
        let mut out = vec![E::ZERO; 1 << slots_log];
        for (row, row_weights) in weights.chunks(1 << slots_log).enumerate() {
            let row_coefficient = eq_at_index(row, beta);
            for (slot, w) in out.iter_mut().zip(row_weights) {
                *slot = slot.plus_product(row_coefficient, *w);
            }
        }
        out
    }
}
