//! Reads and writes `proof.obk`, the canonical, versioned and size-bounded encoding of a proof.
//!
//! A proof starts with a header that holds the statement. Each layer group follows, with the claims
//! and row sumchecks of its spans and then its aggregated opening. A model without layer groups has one
//! group, whose segments may have their own openings. Lengths follow from the registered model and the
//! header, so almost nothing is length-prefixed and every proof has exactly one encoding.

use super::bytes::{BytesError, Reader, put_felts};
use super::continued::CONTINUED_PROOF_VERSION;
use super::final_sumcheck::{FinalProof, point_len, value_rows};
use super::groups::GROUPS_PROOF_VERSION;
use super::hiding::PadsProof;
use super::logup::GkrLayer;
use super::opening::{CombinedProof, Form, OpeningParams, OpeningProof, OpeningShape, OracleShape};
use super::product::ProductProof;
use super::segment::{ClaimsProof, registered_rows};
use super::ungrouped::JOINT_PROOF_VERSION;
use crate::PROTOCOL_VERSION;
use crate::circuit::descriptor::MAX_SEQUENCES;
use crate::circuit::lists::ListsError;
use crate::circuit::lists::MAX_OUTPUT_VALUES;
use crate::circuit::passes::MAX_LONG_TOKENS;
use crate::circuit::segment::Circuit;
use crate::circuit::{PublicInput, Sequence};
use crate::field::{QM31, RoundPoly};
use crate::transcript::Digest;

pub(super) const MAGIC: [u8; 4] = *b"OBKP";
/// The first bytes of a compressed proof, which `obelysk-gates` reads.
pub const COMPRESSED_MAGIC: [u8; 4] = *b"OBKC";
/// Maximum number of channels in an output.
const MAX_WIDTH: usize = 1 << 16;
/// Maximum number of token ids. Every row reads one token, and every sequence (at least one row)
/// predicts one more.
const MAX_IDS: usize = MAX_LONG_TOKENS + MAX_SEQUENCES;
/// Maximum number of limbs (columns) in a boundary.
const MAX_LIMBS: usize = 64;
/// Maximum number of segments in a model.
const MAX_SEGMENTS: usize = 1 << 12;
/// The degree of a LogUp round, which is also the number of its values.
pub(super) const LOGUP_DEGREE: usize = 3;

/// The statement of a proof, and the commitments from which its Fiat-Shamir seed is derived.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    /// The format number: the protocol version, `JOINT_PROOF_VERSION` or `GROUPS_PROOF_VERSION`.
    pub version: u32,
    /// Hash suite id.
    pub suite: u8,
    /// The id of the [mode](super::mode), which says where commitments are opened.
    pub mode: u8,
    /// Model id.
    pub model_id: Digest,
    /// Token ids.
    pub ids: Vec<u32>,
    /// Decoders only: the split of `ids` into prompts and completions.
    pub sequences: Vec<Sequence>,
    /// An encoder's claimed pooled sums, or a decoder's [token lists](crate::circuit::lists).
    pub output: Vec<i64>,
    /// Root of each segment's value oracle, or of each group's joint tree. The commitment to
    /// the hidden tokens follows if there are any.
    pub roots: Vec<Digest>,
    /// Grinding nonce that precedes the seed.
    pub seed_nonce: u64,
    /// Value of each boundary at its random point, limb by limb. There is one boundary fewer than
    /// there are segments. One more value follows if tokens are hidden.
    pub boundaries: Vec<QM31>,
}

/// The part of a proof that belongs to one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SegmentProof {
    /// Lookups, products, final sumcheck.
    pub claims: ClaimsProof,
    /// The additional messages of a zero-knowledge proof, whose values are masked with one-time
    /// pads.
    pub pads: Option<PadsProof>,
    /// Opening of the weight and value oracles. In mode 2, only the row part of the opening.
    pub opening: OpeningProof,
}

/// A complete proof, in the form that every format fits. The verifier and the prover work on its
/// header and [pieces](super::groups::GroupProof).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proof {
    /// Statement and commitments.
    pub header: Header,
    /// Segments in order. With layer groups these are the spans, and the last one of each group has
    /// the group's opening.
    pub segments: Vec<SegmentProof>,
    /// In mode 2 or with joint trees: the aggregated opening of all segments' rows, with the
    /// oracles in segment order. The first oracle of a joint tree carries that tree's multiproof.
    pub opening: Option<CombinedProof>,
}

impl Header {
    /// Returns the public input of the statement.
    #[must_use]
    pub fn input(&self) -> PublicInput {
        PublicInput {
            ids: self.ids.clone(),
            sequences: self.sequences.clone(),
            output: self.output.clone(),
        }
    }

    /// Returns this header with the [ordinary statement](crate::circuit::padded::unpadded) that it claims.
    ///
    /// # Errors
    /// [`ListsError`] if its padding or its choices are malformed.
    pub fn unpadded(&self) -> Result<Self, ListsError> {
        let input = crate::circuit::padded::unpadded(&self.input())?.into_owned();
        Ok(Self {
            ids: input.ids,
            sequences: input.sequences,
            output: input.output,
            ..self.clone()
        })
    }

    /// Appends the canonical bytes.
    pub fn write(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&self.version.to_le_bytes());
        out.extend_from_slice(&[self.suite, self.mode]);
        out.extend_from_slice(&self.model_id);
        let write_count =
            |out: &mut Vec<u8>, n: usize| out.extend_from_slice(&(n as u32).to_le_bytes());
        write_count(out, self.ids.len());
        self.ids
            .iter()
            .for_each(|v| out.extend_from_slice(&v.to_le_bytes()));
        write_count(out, self.sequences.len());
        self.sequences
            .iter()
            .flat_map(Sequence::words)
            .for_each(|v| out.extend_from_slice(&v.to_le_bytes()));
        write_count(out, self.output.len());
        self.output
            .iter()
            .for_each(|v| out.extend_from_slice(&v.to_le_bytes()));
        write_count(out, self.roots.len());
        self.roots.iter().for_each(|v| out.extend_from_slice(v));
        out.extend_from_slice(&self.seed_nonce.to_le_bytes());
        write_count(out, self.boundaries.len());
        put_felts(out, &self.boundaries);
    }

    /// Reads a header and leaves the reader at the first segment.
    ///
    /// # Errors
    /// [`HeaderError`] for a wrong magic number or version, or for truncated or non-canonical
    /// bytes.
    pub fn read(reader: &mut Reader<'_>) -> Result<Self, HeaderError> {
        if reader.take(4)? != MAGIC {
            return Err(HeaderError::Magic);
        }
        let version = reader.u32()?;
        if ![PROTOCOL_VERSION, JOINT_PROOF_VERSION, GROUPS_PROOF_VERSION].contains(&version) {
            return Err(HeaderError::Version(version));
        }
        Ok(Self::read_fields(reader, version)?)
    }

    /// Reads what follows the format number.
    pub(super) fn read_fields(reader: &mut Reader<'_>, version: u32) -> Result<Self, BytesError> {
        let suite = reader.u8()?;
        let mode = reader.u8()?;
        let model_id = reader.digest()?;
        let n = reader.count(MAX_IDS)?;
        let ids = reader.many(n, Reader::u32)?;
        let n = reader.count(MAX_SEQUENCES)?;
        let sequences = reader.many(n, |reader| Sequence::read(|| reader.u32()))?;
        let n = reader.count(if sequences.is_empty() {
            MAX_WIDTH
        } else {
            MAX_OUTPUT_VALUES
        })?;
        let output = reader.many(n, |reader| reader.u64().map(|v| v as i64))?;
        let n = reader.count(MAX_SEGMENTS)?;
        let roots = reader.many(n, Reader::digest)?;
        let seed_nonce = reader.u64()?;
        let n = reader.count(MAX_SEGMENTS * MAX_LIMBS)?;
        let boundaries = reader.many(n, Reader::felt)?;
        Ok(Self {
            version,
            suite,
            mode,
            model_id,
            ids,
            sequences,
            output,
            roots,
            seed_nonce,
            boundaries,
        })
    }
}

/// An error from parsing a proof header.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The bytes do not start with the magic number of a proof.
    #[error("this is not an Obelysk proof (its first four bytes are not OBKP)")]
    Magic,
    /// The proof has a different protocol version.
    #[error("{}", explain_version(*.0))]
    Version(u32),
    /// Truncated or not canonical.
    #[error(transparent)]
    Bytes(#[from] BytesError),
}

fn explain_version(version: u32) -> String {
    if version == CONTINUED_PROOF_VERSION {
        return format!(
            "the proof has protocol version {version}, so it is a continued proof, and this step \
             needs one that stands alone: prove the whole text without continuing"
        );
    }
    format!(
        "the proof has protocol version {version}, but this verifier supports versions \
         {PROTOCOL_VERSION} to {CONTINUED_PROOF_VERSION}: use the matching release"
    )
}

/// Returns the shape of a segment's opening. The oracles (committed matrices) are the weights, then
/// the lookup tables of functions if they are committed, then the values.
#[must_use]
pub fn opening_shape(circuit: &Circuit, params: &OpeningParams) -> OpeningShape {
    let row_log = params.h as usize;
    let weights = registered_rows(circuit, row_log).map(|rows| OracleShape {
        rows,
        form: Form::Tiles,
    });
    let tables = circuit
        .functions
        .as_ref()
        .filter(|_| circuit.function_claims() > 0);
    let tables = tables.map(|layout| OracleShape {
        rows: layout.rows(),
        form: Form::Tiles,
    });
    let values = OracleShape {
        rows: value_rows(circuit, row_log),
        form: Form::Point,
    };
    OpeningShape {
        params: *params,
        oracles: weights.into_iter().chain(tables).chain([values]).collect(),
    }
}

/// Appends a segment's claims.
pub fn write_claims(proof: &ClaimsProof, out: &mut Vec<u8>) {
    write_claims_with(proof, LOGUP_DEGREE, out);
}

/// Like [`write_claims`], with only the first `round_values` values of each LogUp round.
pub(super) fn write_claims_with(proof: &ClaimsProof, round_values: usize, out: &mut Vec<u8>) {
    write_tree(&proof.logup, round_values, out);
    put_felts(out, &proof.tables);
    put_felts(out, &proof.product.accumulators);
    proof
        .product
        .rounds
        .iter()
        .for_each(|round| put_felts(out, &round.0));
    put_felts(out, &proof.product.claims);
    put_felts(out, &proof.product.weights);
    proof
        .last
        .rounds
        .iter()
        .for_each(|round| put_felts(out, &round.0));
    put_felts(out, &proof.last.columns);
    proof
        .last
        .nonces
        .iter()
        .for_each(|n| out.extend_from_slice(&n.to_le_bytes()));
}

/// Reads a segment's claims; every length follows from the circuit.
///
/// # Errors
/// [`BytesError`] for truncated or non-canonical bytes.
pub fn read_claims(
    reader: &mut Reader<'_>,
    circuit: &Circuit,
    row_log: usize,
) -> Result<ClaimsProof, BytesError> {
    read_claims_with(reader, circuit, row_log, LOGUP_DEGREE)
}

/// Reads what [`write_claims_with`] wrote, and leaves the other values of each LogUp round at 0.
pub(super) fn read_claims_with(
    reader: &mut Reader<'_>,
    circuit: &Circuit,
    row_log: usize,
    round_values: usize,
) -> Result<ClaimsProof, BytesError> {
    let logup = read_tree(reader, circuit.tree_log(), round_values)?;
    let tables = reader.many(circuit.function_claims(), Reader::felt)?;
    let product = ProductProof {
        accumulators: reader.many(circuit.products.len(), Reader::felt)?,
        rounds: reader.many(circuit.product_vars(), read_round_poly::<3>)?,
        claims: reader.many(circuit.claims.len(), Reader::felt)?,
        weights: reader.many(circuit.matrices.len(), Reader::felt)?,
    };
    let final_sumcheck = FinalProof {
        rounds: reader.many(circuit.max_log(), read_round_poly::<4>)?,
        columns: reader.many(circuit.columns.len(), Reader::felt)?,
        nonces: reader.many(
            point_len(circuit, row_log).saturating_sub(row_log),
            Reader::u64,
        )?,
    };
    Ok(ClaimsProof {
        logup,
        tables,
        product,
        last: final_sumcheck,
    })
}

/// Appends the layers of a tree of fractions, with the first `round_values` values of each round.
pub(super) fn write_tree(layers: &[GkrLayer], round_values: usize, out: &mut Vec<u8>) {
    for layer in layers {
        layer
            .rounds
            .iter()
            .for_each(|round| put_felts(out, round.0.iter().take(round_values)));
        put_felts(out, &layer.mask);
    }
}

/// Reads what [`write_tree`] wrote for a tree of this depth.
pub(super) fn read_tree(
    reader: &mut Reader<'_>,
    depth: usize,
    round_values: usize,
) -> Result<Vec<GkrLayer>, BytesError> {
    let mut layers = Vec::new();
    for level in 0..depth {
        let rounds = reader.many(level, |reader| read_round_values(reader, round_values))?;
        let mask = [
            reader.felt()?,
            reader.felt()?,
            reader.felt()?,
            reader.felt()?,
        ];
        layers.push(GkrLayer { rounds, mask });
    }
    Ok(layers)
}

fn read_round_poly<const D: usize>(reader: &mut Reader<'_>) -> Result<RoundPoly<D>, BytesError> {
    read_round_values(reader, D)
}

fn read_round_values<const D: usize>(
    reader: &mut Reader<'_>,
    count: usize,
) -> Result<RoundPoly<D>, BytesError> {
    let mut out = RoundPoly([QM31::default(); D]);
    for v in out.0.iter_mut().take(count) {
        *v = reader.felt()?;
    }
    Ok(out)
}
