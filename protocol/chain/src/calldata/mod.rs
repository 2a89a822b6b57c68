//! Converts the parts of a proof to the calldata of an on-chain verification session, and back.
//!
//! There are three kinds of part: a segment's claims and row rounds, the head of an opening, and
//! one part for each opened Merkle tree. All lengths follow from the programs, the opening
//! parameters and the query positions, so nothing is length-prefixed. Oracles that share a root are
//! opened only once.
//!
//! A *program* is a segment's circuit as the contract reads it. An *oracle* is a committed matrix,
//! and its *row rounds* are the sumcheck rounds that combine its rows into one.

mod claims;
mod joint;
mod runs;
mod tree;

pub(super) use claims::ClaimsLayout;
pub use claims::write_claims;
pub(crate) use claims::{ClaimsShape, read_claims, read_rows, write_rows};
pub use joint::write_head;
pub(crate) use joint::{JointShape, read_head};
pub(crate) use runs::SplittableTree;
pub use runs::{OpenTreesCall, reassemble_trees};
pub use tree::{OpenedShape, TreeShape};
pub(crate) use tree::{read_layer, read_oracle, write_layer, write_oracle};

use super::felts::Felts;
use super::program::Program;
use super::{Felt, ReadError};
use obelysk_protocol::verifier::opening::{CombinedProof, GrindingRound, OpeningProof};
use obelysk_protocol::verifier::segment::ClaimsProof;

/// The calldata of an opening, from the point where each oracle's rows have been combined.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OpeningData {
    /// Everything except the opened Merkle trees.
    pub head: Vec<Felt>,
    /// The opened tree of each distinct oracle, then that of each fold layer (a codeword committed
    /// during BaseFold).
    pub trees: Vec<Vec<Felt>>,
}

/// Encodes a segment's claims and row rounds.
///
/// # Errors
/// [`ReadError`] if the proof's lengths differ from those that the program prescribes: the calldata
/// would not decode to the same proof.
pub fn write_segment(
    program: &Program,
    row_length_log: usize,
    claims: &ClaimsProof,
    opening: &OpeningProof,
) -> Result<Vec<Felt>, ReadError> {
    let mut out = Vec::new();
    write_claims(claims, &mut out);
    write_rows(opening, &mut out);
    let (decoded, rows) = read_segment(program, row_length_log, &out)?;
    if decoded == *claims && rows == opening.rows {
        Ok(out)
    } else {
        Err(ReadError::Shape {
            what: "lengths in a segment",
        })
    }
}

/// Decodes a segment's claims and row rounds.
///
/// # Errors
/// [`ReadError`] unless the felts are the output of [`write_segment`] for some proof.
pub fn read_segment(
    program: &Program,
    row_length_log: usize,
    felts: &[Felt],
) -> Result<(ClaimsProof, Vec<Vec<GrindingRound>>), ReadError> {
    let mut reader = Felts::new(felts);
    let claims = read_claims(&mut reader, &ClaimsShape::of(program, row_length_log))?;
    let rows = read_rows(&mut reader, program, row_length_log)?;
    reader.finish()?;
    Ok((claims, rows))
}

/// Encodes an opening as a head and one part for each Merkle tree.
///
/// # Errors
/// [`ReadError`] if the opening does not have this shape: the calldata would not decode to the same
/// opening.
pub fn write_opening(shape: &OpenedShape, proof: &CombinedProof) -> Result<OpeningData, ReadError> {
    let mut out = OpeningData::default();
    write_head(proof, &mut out.head);
    for (i, (tree, opening)) in shape.oracle_trees().iter().zip(&proof.oracles).enumerate() {
        if shape.first_with_same_root(i) == i {
            out.trees.push(write_oracle(tree, opening));
        }
    }
    out.trees.extend(
        shape
            .layer_trees()
            .iter()
            .zip(&proof.layers)
            .map(|(tree, opening)| write_layer(tree, opening)),
    );
    let decoded = read_opening(shape, &out)?;
    if decoded == *proof {
        Ok(out)
    } else {
        Err(ReadError::Shape {
            what: "lengths in an opening",
        })
    }
}

/// Decodes an opening.
///
/// # Errors
/// [`ReadError`] unless the felts are the output of [`write_opening`] for some opening of this
/// shape.
pub fn read_opening(shape: &OpenedShape, data: &OpeningData) -> Result<CombinedProof, ReadError> {
    let oracles = shape.oracle_trees();
    let layers = shape.layer_trees();
    let distinct_oracles = (0..oracles.len())
        .filter(|&i| shape.first_with_same_root(i) == i)
        .count();
    if data.trees.len() != distinct_oracles + layers.len() {
        return Err(ReadError::Shape {
            what: "number of trees",
        });
    }
    let mut reader = Felts::new(&data.head);
    let head = read_head(
        &mut reader,
        &JointShape {
            params: shape.params,
            oracles: oracles.len(),
        },
    )?;
    reader.finish()?;
    let mut trees = data.trees.iter();
    let mut openings = Vec::new();
    for (i, tree) in oracles.iter().enumerate() {
        let opening = match openings.get(shape.first_with_same_root(i)) {
            Some(opening) => Clone::clone(opening),
            None => read_oracle(
                tree,
                trees.next().ok_or(ReadError::Shape { what: "trees" })?,
            )?,
        };
        openings.push(opening);
    }
    let layers = layers
        .iter()
        .zip(trees)
        .map(|(tree, felts)| read_layer(tree, felts))
        .collect::<Result<_, _>>()?;
    Ok(CombinedProof {
        oracles: openings,
        layers,
        ..head
    })
}
