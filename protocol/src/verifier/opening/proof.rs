//! Defines the opening proof and its canonical encoding; the parent module lists the steps. The row
//! step always belongs to one segment. The later steps belong either to one segment or to all
//! segments together.
//!
//! Lengths that follow from public shapes are not written. Lengths that depend on the queried
//! positions are written, bounded when read, and checked against the positions by the verifier.

use super::shape::{OpeningParams, OpeningShape, OracleShape, STEP, row_vars};
use super::{FRESH_ROWS, Field, OpeningError};
use crate::field::{M31, QM31, RoundPoly};
use crate::transcript::{Digest, Machine};
use crate::verifier::bytes::{BytesError, Reader, put_base, put_count, put_felts};

/// A sumcheck round whose challenge is preceded by grinding (proof of work).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GrindingRound<V = QM31> {
    /// The round polynomial.
    pub poly: RoundPoly<2, V>,
    /// The grinding nonce, found after the polynomial was absorbed.
    pub nonce: u64,
}

impl GrindingRound {
    /// Makes hints of the polynomial's values.
    pub(super) fn hints<M: Machine>(&self, machine: M) -> GrindingRound<M::Element> {
        GrindingRound {
            poly: RoundPoly(self.poly.0.map(|value| machine.hint(value))),
            nonce: self.nonce,
        }
    }
}

/// Opened leaves of one tree with their multiproof.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TreeOpening<T> {
    /// The symbols of all opened leaves, concatenated in position order.
    pub symbols: Vec<T>,
    /// Nodes in canonical order.
    pub nodes: Vec<Digest>,
}

/// The part of the opening proof that belongs to one segment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpeningProof {
    /// Row sumcheck of every oracle; empty for claims at a single point and for single rows.
    pub rows: Vec<Vec<GrindingRound>>,
    /// The proof of steps 2 to 5, or `None` if these run once for all segments.
    pub combined: Option<CombinedProof>,
}

/// The proof of steps 2 to 5, which opens one combined word at one point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CombinedProof {
    /// The round polynomials of the joint sumcheck, one per variable of a row.
    pub joint: Vec<RoundPoly<2>>,
    /// The value `F_o(ζ)` of every oracle's combined row `F_o` at the joint sumcheck's end point ζ.
    pub values: Vec<QM31>,
    /// The grinding nonce before each coordinate of θ, the challenge that combines the oracles.
    pub theta_nonces: Vec<u64>,
    /// Merkle roots of the committed words: the combined codeword, and its folded form after every
    /// `STEP` folds.
    pub roots: Vec<Digest>,
    /// Fold rounds.
    pub folds: Vec<GrindingRound>,
    /// The message left after all folds.
    pub message: Vec<QM31>,
    /// The grinding nonce before the query positions.
    pub query_nonce: u64,
    /// The opening of every oracle at the query positions.
    pub oracles: Vec<TreeOpening<M31>>,
    /// The opening of every committed word at the blocks that contain the query positions.
    pub layers: Vec<TreeOpening<QM31>>,
}

impl OpeningProof {
    /// Checks that every oracle has the row rounds that `shape` fixes.
    pub(in crate::verifier) fn check_rows(&self, shape: &OpeningShape) -> Result<(), OpeningError> {
        let has_expected_rounds = |(rounds, oracle): (&Vec<GrindingRound>, &OracleShape)| {
            rounds.len() == oracle.row_rounds() as usize
        };
        if self.rows.len() != shape.oracles.len()
            || !self
                .rows
                .iter()
                .zip(&shape.oracles)
                .all(has_expected_rounds)
        {
            return Err(OpeningError::ProofShape { field: Field::Rows });
        }
        Ok(())
    }

    /// Appends the canonical encoding.
    pub fn write(&self, out: &mut Vec<u8>) {
        for round in self.rows.iter().flatten() {
            write_grinding_round(out, round);
        }
        if let Some(combined) = &self.combined {
            combined.write(out);
        }
    }

    /// Reads a complete opening of this shape, as encoded by [`Self::write`]. The caller must check
    /// for trailing data.
    ///
    /// # Errors
    /// [`BytesError`]; memory use stays proportional to the bytes given.
    pub fn read(reader: &mut Reader<'_>, shape: &OpeningShape) -> Result<Self, BytesError> {
        let rows = Self::read_rows(reader, shape)?.rows;
        Ok(Self {
            rows,
            combined: Some(CombinedProof::read(
                reader,
                &shape.params,
                &shape.row_counts(),
            )?),
        })
    }

    /// Like [`Self::read`], for a masked (zero-knowledge) opening, whose last oracle has
    /// [`FRESH_ROWS`] extra rows.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub(crate) fn read_masked(
        reader: &mut Reader<'_>,
        shape: &OpeningShape,
    ) -> Result<Self, BytesError> {
        let rows = Self::read_rows(reader, shape)?.rows;
        let mut counts = shape.row_counts();
        counts
            .last_mut()
            .into_iter()
            .for_each(|fresh| *fresh += FRESH_ROWS);
        let lengths = OpeningLengths::masked(counts.len());
        Ok(Self {
            rows,
            combined: Some(CombinedProof::read_lengths(
                reader,
                &shape.params,
                &counts,
                lengths,
            )?),
        })
    }

    /// Like [`Self::read`], for the row step alone.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub(crate) fn read_rows(
        reader: &mut Reader<'_>,
        shape: &OpeningShape,
    ) -> Result<Self, BytesError> {
        let rows = shape
            .oracles
            .iter()
            .map(|oracle| reader.many(oracle.row_rounds() as usize, read_grinding_round))
            .collect::<Result<_, _>>()?;
        Ok(Self {
            rows,
            combined: None,
        })
    }
}

/// The lengths in which a masked opening differs from a plain one.
#[derive(Clone, Copy)]
pub(super) struct OpeningLengths {
    /// The number of claimed values.
    values: usize,
    /// The number of grinding nonces for θ and, in a masked opening, for the challenge χ that
    /// weights the θ-combination.
    nonces: u32,
}

impl OpeningLengths {
    fn plain(oracles: usize) -> Self {
        Self {
            values: oracles,
            nonces: row_vars(oracles),
        }
    }

    /// A masked opening sends two values. Its θ also covers two more vectors, the row of pads and a
    /// random vector, and one more nonce precedes χ.
    pub(super) fn masked(oracles: usize) -> Self {
        Self {
            values: 2,
            nonces: row_vars(oracles + 2) + 1,
        }
    }

    /// A masked opening of all segments sends one value, because the segments have sent those of
    /// their pad rows. Its θ covers `vectors` vectors.
    pub(super) fn masked_all(vectors: usize) -> Self {
        Self {
            values: 1,
            nonces: row_vars(vectors) + 1,
        }
    }
}

impl CombinedProof {
    /// Checks all lengths that parameters and the number of oracles fix.
    ///
    /// # Errors
    /// [`OpeningError::ProofShape`] with the first field that does not fit.
    pub fn check_shape(&self, params: &OpeningParams, oracles: usize) -> Result<(), OpeningError> {
        self.check_lengths(params, oracles, OpeningLengths::plain(oracles))
    }

    /// Like [`Self::check_shape`], but with explicit numbers of values and θ nonces.
    pub(super) fn check_lengths(
        &self,
        params: &OpeningParams,
        oracles: usize,
        lengths: OpeningLengths,
    ) -> Result<(), OpeningError> {
        let OpeningLengths { values, nonces } = lengths;
        let length_checks = [
            (Field::Joint, self.joint.len() == params.h as usize),
            (Field::Values, self.values.len() == values),
            (
                Field::ThetaNonces,
                self.theta_nonces.len() == nonces as usize,
            ),
            (Field::Roots, self.roots.len() == params.layers() as usize),
            (Field::Folds, self.folds.len() == params.folds() as usize),
            (Field::Message, self.message.len() == params.clear_len()),
            (Field::Oracles, self.oracles.len() == oracles),
            (Field::Layers, self.layers.len() == params.layers() as usize),
        ];
        match length_checks.into_iter().find(|(_, fits)| !fits) {
            Some((field, _)) => Err(OpeningError::ProofShape { field }),
            None => Ok(()),
        }
    }

    /// Appends the canonical encoding.
    pub fn write(&self, out: &mut Vec<u8>) {
        put_felts(out, self.joint.iter().flat_map(|poly| &poly.0));
        put_felts(out, &self.values);
        for nonce in &self.theta_nonces {
            out.extend_from_slice(&nonce.to_le_bytes());
        }
        for root in &self.roots {
            out.extend_from_slice(root);
        }
        for round in &self.folds {
            write_grinding_round(out, round);
        }
        put_felts(out, &self.message);
        out.extend_from_slice(&self.query_nonce.to_le_bytes());
        self.oracles.iter().for_each(|oracle| oracle.write(out));
        for layer in &self.layers {
            put_count(out, layer.symbols.len());
            put_felts(out, &layer.symbols);
            write_nodes(out, &layer.nodes);
        }
    }

    /// Reads the encoding produced by [`Self::write`], for oracles with these row counts.
    ///
    /// # Errors
    /// [`BytesError`]; memory use stays proportional to the bytes given.
    pub fn read(
        reader: &mut Reader<'_>,
        params: &OpeningParams,
        rows: &[usize],
    ) -> Result<Self, BytesError> {
        Self::read_lengths(reader, params, rows, OpeningLengths::plain(rows.len()))
    }

    /// Like [`Self::read`], with explicit lengths as in [`Self::check_lengths`].
    pub(super) fn read_lengths(
        reader: &mut Reader<'_>,
        params: &OpeningParams,
        rows: &[usize],
        lengths: OpeningLengths,
    ) -> Result<Self, BytesError> {
        let OpeningLengths { values, nonces } = lengths;
        let queries = params.queries;
        let joint = reader.many(params.h as usize, read_poly)?;
        let values = reader.many(values, Reader::felt)?;
        let theta_nonces = reader.many(nonces as usize, Reader::u64)?;
        let roots = reader.many(params.layers() as usize, Reader::digest)?;
        let folds = reader.many(params.folds() as usize, read_grinding_round)?;
        let message = reader.many(params.clear_len(), Reader::felt)?;
        let query_nonce = reader.u64()?;
        let mut oracles = Vec::new();
        for &rows in rows {
            oracles.push(TreeOpening::read(reader, params, rows)?);
        }
        let mut layers = Vec::new();
        for layer in 0..params.layers() {
            layers.push(read_tree(
                reader,
                queries << STEP,
                params.layer_depth(layer),
                queries,
                Reader::felt,
            )?);
        }
        Ok(Self {
            joint,
            values,
            theta_nonces,
            roots,
            folds,
            message,
            query_nonce,
            oracles,
            layers,
        })
    }
}

impl TreeOpening<M31> {
    /// Appends the canonical encoding.
    pub fn write(&self, out: &mut Vec<u8>) {
        put_count(out, self.symbols.len());
        put_base(out, &self.symbols);
        write_nodes(out, &self.nodes);
    }

    /// Reads the encoding produced by [`Self::write`], for an oracle with `rows` rows.
    ///
    /// # Errors
    /// [`BytesError`]; memory use stays proportional to the bytes given.
    pub fn read(
        reader: &mut Reader<'_>,
        params: &OpeningParams,
        rows: usize,
    ) -> Result<Self, BytesError> {
        let width = rows.saturating_add(params.salt as usize);
        read_tree(
            reader,
            params.queries.saturating_mul(width),
            params.log_n(),
            params.queries,
            Reader::base,
        )
    }
}

fn write_grinding_round(out: &mut Vec<u8>, round: &GrindingRound) {
    put_felts(out, &round.poly.0);
    out.extend_from_slice(&round.nonce.to_le_bytes());
}

fn write_nodes(out: &mut Vec<u8>, nodes: &[Digest]) {
    put_count(out, nodes.len());
    for node in nodes {
        out.extend_from_slice(node);
    }
}

fn read_poly(reader: &mut Reader<'_>) -> Result<RoundPoly<2>, BytesError> {
    Ok(RoundPoly([reader.felt()?, reader.felt()?]))
}

fn read_grinding_round(reader: &mut Reader<'_>) -> Result<GrindingRound, BytesError> {
    Ok(GrindingRound {
        poly: read_poly(reader)?,
        nonce: reader.u64()?,
    })
}

/// Reads a tree's opened symbols and its multiproof, which has at most `depth` nodes per query.
fn read_tree<'a, T>(
    reader: &mut Reader<'a>,
    max_symbols: usize,
    depth: u32,
    queries: usize,
    read_symbol: impl Fn(&mut Reader<'a>) -> Result<T, BytesError>,
) -> Result<TreeOpening<T>, BytesError> {
    let symbol_count = reader.count(max_symbols)?;
    let symbols = reader.many(symbol_count, read_symbol)?;
    let node_count = reader.count(queries.saturating_mul(depth as usize))?;
    Ok(TreeOpening {
        symbols,
        nodes: reader.many(node_count, Reader::digest)?,
    })
}
