//! Verifies a segment of a model with hidden weights (`docs/specification/zero-knowledge.md`,
//! "Segments under pads"). The proof sends every value minus a pad, a committed one-time mask. The
//! verifier therefore computes with affine forms in the pads instead of field elements.
//!
//! The steps of `segment` and the row step of the opening run on padded values. The `line` proof
//! makes the non-linear equations linear, and one opening then proves the remaining claims on pads,
//! values and weights.
//!
//! Pads are numbered in this order:
//!
//! 1. The pads of boundary values, which both neighbouring segments share.
//! 2. One per sent value: the claims in the order of the proof's bytes, the inverse, and the row
//!    rounds.
//! 3. The masks of values that occur in products.
//! 4. The three pads of the line proof's coefficients.
//!
//! The verifier rejects rows that are too short for the pads. It also rejects models other than
//! int16 decoders, because their descriptors reveal too much about the weights.

mod aggregated;

pub(crate) use aggregated::verify_batched_fork;

use super::affine::{Affine, Equations, MAX_FACTORS, Padded, padded};
use super::boundary;
use super::bytes::{BytesError, Reader, put_count, put_felts};
use super::error::VerifyError;
use super::instance::SegmentBoundaries;
use super::line::{LineProof, multiplied};
use super::opening::{
    GrindingRound, OpeningError, OpeningParams, OpeningShape, OracleClaim, ReducedOracle,
    absorb_statement, reduce_rows,
};
use super::registered::Registered;
use super::segment::{self, Boundary, ClaimsProof, SegmentInput};
use super::span::{check_registered, oracle_claims};
use super::statement::StatementView;
use crate::PROTOCOL_VERSION;
use crate::circuit::segment::{Circuit, Column};
use crate::field::{QM31, RoundPoly};
use crate::transcript::{Digest, ForkKind, HashSuite, Seed, Transcript, fork};

/// The part of a segment's proof that exists only with pads, in addition to the claims and the
/// opening.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PadsProof {
    /// The inverse of the lookups' common denominator, minus its pad.
    pub inverse: QM31,
    /// The proof of the equations between padded values.
    pub line: LineProof,
}

impl PadsProof {
    /// Appends the canonical encoding.
    pub fn write(&self, out: &mut Vec<u8>) {
        self.write_with(None, out);
    }

    /// Like [`Self::write`], with σ at the end of the list of the lines' points.
    pub(super) fn write_with(&self, sigma: Option<QM31>, out: &mut Vec<u8>) {
        put_felts(out, std::iter::once(&self.inverse).chain(&self.line.lower));
        put_count(out, self.line.masked.len() + usize::from(sigma.is_some()));
        put_felts(out, self.line.masked.iter().chain(&sigma));
    }

    /// Reads the encoding produced by [`Self::write`].
    ///
    /// # Errors
    /// [`BytesError`]; memory use stays proportional to the bytes given.
    pub fn read(reader: &mut Reader<'_>, params: &OpeningParams) -> Result<Self, BytesError> {
        let inverse = reader.felt()?;
        let lower = [reader.felt()?, reader.felt()?, reader.felt()?];
        let point_count = reader.count(max_pads(params))?;
        Ok(Self {
            inverse,
            line: LineProof {
                lower,
                masked: reader.many(point_count, Reader::felt)?,
            },
        })
    }
}

/// Adds the mask column to the circuit if the model's proofs use pads. It is a full row of random
/// cells that no constraint reads.
#[must_use]
pub fn add_mask_column(model: &Registered, mut circuit: Circuit) -> Circuit {
    if model.has_hidden_weights() {
        circuit.columns.push(Column {
            name: "mask".to_owned(),
            log_size: usize::from(model.descriptor.row_log()),
        });
    }
    circuit
}

/// Returns the maximum number of pads of a segment, at four cells each. The pad row is the
/// committed row of `2^h` cells that holds them. Pads may fill half of it; the other half masks the
/// evaluations of that row that the proof reveals.
#[must_use]
pub fn max_pads(params: &OpeningParams) -> usize {
    (1 << params.h) / 8
}

/// Returns an upper bound on the number of equations that the steps record: two for the LogUp root,
/// one per further layer, and one each for the products, the columns and the output.
#[must_use]
pub(crate) fn equation_count(circuit: &Circuit) -> usize {
    circuit.tree_log() + 4
}

/// Returns the extra coordinate of a boundary's point, which multiplies the pad that both
/// neighbouring segments share. If a prover knew it before committing, it could shift the hidden
/// state by a constant.
#[must_use]
pub fn boundary_pad_weight<S: HashSuite>(
    seed: &Seed,
    statement: &impl StatementView,
    model: &Registered,
    boundary_index: usize,
) -> QM31 {
    let mut transcript = fork::<S>(
        seed,
        PROTOCOL_VERSION,
        statement.mode(),
        ForkKind::Boundary,
        boundary_index as u32,
    );
    transcript.draw_many(
        "boundary.point",
        boundary::boundary_vars(statement, model, boundary_index),
    );
    transcript.draw("boundary.mask")
}

/// Like [`boundary::input_for_span`] for one segment, but each boundary value is a form: the sent value minus
/// [`boundary_pad_weight`] times a pad.
#[must_use]
pub fn input_with_pads<'a, S: HashSuite>(
    model: &Registered,
    statement: &'a impl StatementView,
    seed: &Seed,
    index: usize,
    circuit: &'a Circuit,
    boundaries: SegmentBoundaries<'_>,
) -> SegmentInput<'a, Affine> {
    let SegmentInput {
        boundary_in,
        boundary_out,
        output,
        shape,
        ..
    } = boundary::input_for_span::<S>(
        model,
        statement,
        seed,
        index..index + 1,
        circuit,
        boundaries,
    );
    let mut pad_indices = 0..;
    let mut with_pads = |boundary: Boundary, boundary_index: usize| {
        let weight = boundary_pad_weight::<S>(seed, statement, model, boundary_index);
        let form = |constant| Affine {
            constant,
            ..Affine::pad(pad_indices.next().unwrap_or(u32::MAX)) * -weight
        };
        Boundary {
            point: boundary.point,
            values: boundary.values.into_iter().map(form).collect(),
        }
    };
    let boundary_in = with_pads(boundary_in, boundary::segment_before(model, index));
    SegmentInput {
        circuit,
        boundary_in,
        boundary_out: with_pads(boundary_out, index),
        output,
        shape,
    }
}

/// The claims and equations that remain after the steps before the opening.
#[derive(Clone, Debug)]
pub struct PendingClaims {
    /// Claims on committed rows.
    pub oracles: Vec<OracleClaim<Affine>>,
    /// Equations that the padded values must satisfy.
    pub equations: Equations,
    /// Index of the first unused pad.
    pub free: u32,
}

/// Returns the number of boundary pads, which come first among a segment's pads.
#[must_use]
pub fn shared_pads(input: &SegmentInput<'_, Affine>) -> u32 {
    (input.boundary_in.values.len() + input.boundary_out.values.len()) as u32
}

/// Runs the steps before the opening and absorbs the opening's statement. Shared with the prover.
///
/// # Errors
/// Any [`VerifyError`] of the steps.
///
/// # Soundness
/// As for [`segment::reduce`]. The returned claims and equations must still be proved.
pub fn reduce_padded_claims<S: HashSuite>(
    transcript: &mut Transcript<S>,
    model: &Registered,
    input: &SegmentInput<'_, Affine>,
    index: usize,
    root: Digest,
    sent: &ClaimsProof,
    inverse: QM31,
) -> Result<PendingClaims, VerifyError> {
    check_registered(model, index, input.circuit)?;
    let first_pad = shared_pads(input);
    let values = padded(sent, first_pad);
    let inverse_pad = first_pad + sent.count() as u32;
    let mut equations = Equations::new(Padded {
        sent: inverse,
        pad: inverse_pad,
    });
    let claims = segment::reduce(transcript, input, &values, &mut equations)?;
    let params = model.opening();
    let oracles = oracle_claims(model, input.circuit, index, root, claims);
    OpeningShape::of(&params, &oracles).map_err(opening_error)?;
    absorb_statement(transcript, &params, &oracles);
    Ok(PendingClaims {
        oracles,
        equations,
        free: inverse_pad + 1,
    })
}

/// Runs step 1 of the opening, which combines each oracle's rows, on padded values. Shared with the
/// prover.
///
/// # Errors
/// As `reduce_rows`.
///
/// # Soundness
/// As `reduce_rows`.
pub fn rows<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    pending: &mut PendingClaims,
    sent: &[Vec<GrindingRound>],
) -> Result<Vec<ReducedOracle<Affine>>, VerifyError> {
    let free = &mut pending.free;
    let mut assign_pad = |sent| {
        *free += 1;
        Padded {
            sent,
            pad: *free - 1,
        }
    };
    let mut pad_round = |pad_round: &GrindingRound| GrindingRound {
        poly: RoundPoly(pad_round.poly.0.map(&mut assign_pad)),
        nonce: pad_round.nonce,
    };
    let rows: Vec<Vec<GrindingRound<Padded>>> = sent
        .iter()
        .map(|rounds| rounds.iter().map(&mut pad_round).collect())
        .collect();
    reduce_rows(transcript, params, &pending.oracles, &rows).map_err(opening_error)
}

/// Rejects a segment whose pads would fill more than half of the pad row.
///
/// # Errors
/// [`VerifyError::Input`] if there are too many pads; otherwise as for [`multiplied`].
pub fn check_pad_capacity(
    params: &OpeningParams,
    pending: &PendingClaims,
) -> Result<(), VerifyError> {
    let found = pending.free as usize + multiplied(&pending.equations)?.len() + MAX_FACTORS;
    let capacity = max_pads(params);
    if found <= capacity {
        return Ok(());
    }
    let reason = format!(
        "a segment needs {found} pads, but rows of length 2^{} hold only {capacity}",
        params.h
    );
    Err(VerifyError::Input(format!(
        "{reason}: register the model with a larger row_log"
    )))
}

/// Checks that proofs of this model can use pads.
///
/// # Errors
/// [`VerifyError::Input`] unless the model is an int16 decoder with hidden weights and without
/// committed function tables.
pub fn check_model(model: &Registered) -> Result<(), VerifyError> {
    let decoder = model.descriptor.int16();
    if decoder.is_some_and(|decoder| decoder.hidden_weights) && model.tables.is_none() {
        return Ok(());
    }
    Err(VerifyError::Input(
        "only 16-bit decoders can be registered with hidden weights: register this model without \
         them"
            .to_owned(),
    ))
}

pub(super) fn opening_error(error: OpeningError) -> VerifyError {
    VerifyError::Opening(error.to_string())
}
