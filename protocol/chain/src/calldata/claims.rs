//! Encodes a segment's claims (its LogUp, product and final sumcheck messages) and the row rounds
//! of its opening as calldata, and decodes them. Row rounds are the sumcheck rounds that combine
//! the rows of an oracle (a committed matrix) into one.

use super::super::felts::{Felts, NONCES, SYMBOLS, put_extension};
use super::super::program::Program;
use super::super::{Felt, ReadError};
use obelysk_protocol::field::{QM31, RoundPoly};
use obelysk_protocol::verifier::final_sumcheck::FinalProof;
use obelysk_protocol::verifier::logup::GkrLayer;
use obelysk_protocol::verifier::opening::{GrindingRound, OpeningProof, row_vars};
use obelysk_protocol::verifier::product::ProductProof;
use obelysk_protocol::verifier::segment::ClaimsProof;
use std::ops::Range;

/// Lengths of the lists in a segment's [`ClaimsProof`]. They follow from the program (the segment's
/// circuit as the contract reads it), so the calldata omits them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClaimsShape {
    /// Number of layers of the LogUp tree.
    pub tree_log: usize,
    /// Number of claimed evaluations of registered functions: lookup-table columns, such as an
    /// activation, that are given entry by entry.
    pub tables: usize,
    /// Number of products (sums of products, such as a matrix multiplication); each has one claimed
    /// result, its accumulator.
    pub products: usize,
    /// Number of rounds of the product sumcheck.
    pub product_vars: usize,
    /// Number of claimed evaluations of product inputs.
    pub claims: usize,
    /// Number of weight matrices; each has one claimed evaluation.
    pub matrices: usize,
    /// Number of rounds of the final sumcheck.
    pub max_log: usize,
    /// Number of committed columns; each has one claimed evaluation.
    pub columns: usize,
    /// Number of grinding nonces in the final sumcheck.
    pub nonces: usize,
}

/// The positions of lists in the stream of a segment's claims, which ends with the columns.
pub(crate) struct ClaimsLayout {
    pub tables: Range<usize>,
    pub accumulators: Range<usize>,
    pub claims: Range<usize>,
    pub weights: Range<usize>,
    pub final_rounds: Range<usize>,
    pub columns: Range<usize>,
}

impl ClaimsShape {
    /// Returns the lengths for a program whose oracles have rows of length `2^row_length_log`.
    #[must_use]
    pub fn of(program: &Program, row_length_log: usize) -> Self {
        Self {
            tree_log: program.sizes.tree_log,
            tables: program.tables.len(),
            products: program.products.len(),
            product_vars: program.sizes.product_vars,
            claims: program.sizes.claims,
            matrices: program.matrices.len(),
            max_log: program.sizes.max_log,
            columns: program.columns(),
            // Each coordinate of the final sumcheck's point beyond those within a row has one
            // nonce.
            nonces: program.sizes.point_len.saturating_sub(row_length_log),
        }
    }

    /// Returns the positions of the extension-field elements. LogUp layer `depth` has
    /// `depth` round polynomials of 3 elements, and 4 child values. A round has 3 elements in the
    /// product sumcheck, and 4 in the final sumcheck.
    pub(crate) fn layout(&self) -> ClaimsLayout {
        let mut end: usize = (0..self.tree_log).map(|depth| 3 * depth + 4).sum();
        let mut next = |count: usize| {
            end += count;
            end - count..end
        };
        let tables = next(self.tables);
        let accumulators = next(self.products);
        next(3 * self.product_vars);
        ClaimsLayout {
            tables,
            accumulators,
            claims: next(self.claims),
            weights: next(self.matrices),
            final_rounds: next(4 * self.max_log),
            columns: next(self.columns),
        }
    }

    fn element_count(&self) -> usize {
        self.layout().columns.end
    }

    /// Returns the number of felts that the encoded claims occupy.
    #[must_use]
    pub fn felts(&self) -> usize {
        // An extension-field element consists of four M31 symbols.
        SYMBOLS.felts(4 * self.element_count()) + NONCES.felts(self.nonces)
    }
}

/// Appends a segment's claims: all extension-field elements as one packed stream, then all nonces.
pub fn write_claims(proof: &ClaimsProof, out: &mut Vec<Felt>) {
    let mut stream: Vec<QM31> = Vec::new();
    for layer in &proof.logup {
        layer.rounds.iter().for_each(|round| stream.extend(round.0));
        // The `mask` holds the layer's four child values.
        stream.extend(layer.mask);
    }
    stream.extend(&proof.tables);
    stream.extend(&proof.product.accumulators);
    proof
        .product
        .rounds
        .iter()
        .for_each(|round| stream.extend(round.0));
    stream.extend(&proof.product.claims);
    stream.extend(&proof.product.weights);
    proof
        .last
        .rounds
        .iter()
        .for_each(|round| stream.extend(round.0));
    stream.extend(&proof.last.columns);
    put_extension(&stream, out);
    NONCES.put(&proof.last.nonces, out);
}

/// Reads the claims that [`write_claims`] wrote.
///
/// # Errors
/// [`ReadError`] if the felts are truncated or not canonical. Allocation is bounded by the size of
/// the input.
pub(crate) fn read_claims(
    reader: &mut Felts<'_>,
    shape: &ClaimsShape,
) -> Result<ClaimsProof, ReadError> {
    let stream = reader.extension(shape.element_count())?;
    let mut cursor = ElementCursor(stream.iter());
    let mut logup = Vec::new();
    for depth in 0..shape.tree_log {
        logup.push(GkrLayer {
            rounds: cursor.take_round_polys(depth)?,
            mask: cursor.take_array()?,
        });
    }
    let tables = cursor.take(shape.tables)?;
    let product = ProductProof {
        accumulators: cursor.take(shape.products)?,
        rounds: cursor.take_round_polys(shape.product_vars)?,
        claims: cursor.take(shape.claims)?,
        weights: cursor.take(shape.matrices)?,
    };
    let rounds = cursor.take_round_polys(shape.max_log)?;
    let columns = cursor.take(shape.columns)?;
    let nonces = reader.numbers(NONCES, shape.nonces)?;
    Ok(ClaimsProof {
        logup,
        tables,
        product,
        last: FinalProof {
            rounds,
            columns,
            nonces,
        },
    })
}

/// A cursor over a decoded stream of extension-field elements.
struct ElementCursor<'a>(std::slice::Iter<'a, QM31>);

impl ElementCursor<'_> {
    fn take(&mut self, n: usize) -> Result<Vec<QM31>, ReadError> {
        let out: Vec<QM31> = self.0.by_ref().take(n).copied().collect();
        if out.len() == n {
            Ok(out)
        } else {
            Err(ReadError::Truncated {
                missing: n - out.len(),
            })
        }
    }

    fn take_array<const D: usize>(&mut self) -> Result<[QM31; D], ReadError> {
        self.take(D)?
            .try_into()
            .map_err(|_| ReadError::Truncated { missing: D })
    }

    fn take_round_polys<const D: usize>(
        &mut self,
        n: usize,
    ) -> Result<Vec<RoundPoly<D>>, ReadError> {
        (0..n).map(|_| self.take_array().map(RoundPoly)).collect()
    }
}

/// Appends a sumcheck round with grinding: one felt for the polynomial's two elements, and one for
/// the nonce.
pub(super) fn write_grinding_round(round: &GrindingRound, out: &mut Vec<Felt>) {
    put_extension(&round.poly.0, out);
    out.push(Felt::from(round.nonce));
}

/// Reads a round that [`write_grinding_round`] wrote.
pub(super) fn read_grinding_round(reader: &mut Felts<'_>) -> Result<GrindingRound, ReadError> {
    Ok(GrindingRound {
        poly: read_quadratic(reader)?,
        nonce: reader.number()?,
    })
}

/// Reads a round polynomial of degree 2, which is sent as its values at 0 and 2.
pub(super) fn read_quadratic(reader: &mut Felts<'_>) -> Result<RoundPoly<2>, ReadError> {
    let pair = reader.extension(2)?;
    Ok(RoundPoly([
        pair.first().copied().unwrap_or_default(),
        pair.get(1).copied().unwrap_or_default(),
    ]))
}

/// Appends the row rounds of every oracle: the sumcheck rounds that combine the oracle's rows into
/// one.
pub(crate) fn write_rows(opening: &OpeningProof, out: &mut Vec<Felt>) {
    opening
        .rows
        .iter()
        .flatten()
        .for_each(|round| write_grinding_round(round, out));
}

/// Reads the row rounds of a segment's oracles, in the order weights, functions, values. The value
/// oracle has no rounds, because its row challenges are coordinates of the final sumcheck's point.
///
/// # Errors
/// [`ReadError`] if the felts are truncated or not canonical.
pub(crate) fn read_rows(
    reader: &mut Felts<'_>,
    program: &Program,
    row_length_log: usize,
) -> Result<Vec<Vec<GrindingRound>>, ReadError> {
    let read_rounds = |reader: &mut Felts<'_>, rows: usize| {
        (0..row_vars(rows))
            .map(|_| read_grinding_round(reader))
            .collect::<Result<Vec<_>, _>>()
    };
    let mut out = Vec::new();
    let (weights, tables, _) = program.oracle_rows(row_length_log);
    for rows in weights.into_iter().chain(tables) {
        out.push(read_rounds(reader, rows)?);
    }
    out.push(Vec::new());
    Ok(out)
}
