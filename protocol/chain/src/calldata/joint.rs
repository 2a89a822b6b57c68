//! Encodes and decodes the *head* of an opening: the joint sumcheck, which reduces the claims on
//! all oracles (committed matrices) to one point, the BaseFold rounds and their nonces, but not the
//! opened Merkle trees.

use super::super::felts::{Felts, NONCES, put_extension};
use super::super::{Felt, ReadError};
use super::claims::{read_grinding_round, read_quadratic, write_grinding_round};
use obelysk_protocol::verifier::opening::{CombinedProof, OpeningParams, row_vars};

/// Parameters that determine the lengths in the head of an opening.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct JointShape {
    /// The model's opening parameters.
    pub params: OpeningParams,
    /// Number of oracles that are opened together.
    pub oracles: usize,
}

/// Appends the head of an opening, which is everything except the opened Merkle trees.
pub fn write_head(proof: &CombinedProof, out: &mut Vec<Felt>) {
    proof
        .joint
        .iter()
        .for_each(|poly| put_extension(&poly.0, out));
    put_extension(&proof.values, out);
    NONCES.put(&proof.theta_nonces, out);
    out.extend(proof.roots.iter().map(Felt::from_bytes_be));
    proof
        .folds
        .iter()
        .for_each(|round| write_grinding_round(round, out));
    put_extension(&proof.message, out);
    out.push(Felt::from(proof.query_nonce));
}

/// Reads the head of an opening. The tree openings (`oracles` and `layers`) of the result are
/// empty.
///
/// # Errors
/// [`ReadError`] if the felts are truncated or not canonical.
pub(crate) fn read_head(
    reader: &mut Felts<'_>,
    shape: &JointShape,
) -> Result<CombinedProof, ReadError> {
    let params = &shape.params;
    let oracles = shape.oracles;
    // The joint sumcheck has `h` rounds, where `h` is log2 of the row length.
    let joint = (0..params.h)
        .map(|_| read_quadratic(reader))
        .collect::<Result<_, _>>()?;
    let values = reader.extension(oracles)?;
    // There is one nonce for each coordinate of theta, the challenge that combines the oracles.
    let theta_nonces = reader.numbers(NONCES, row_vars(oracles) as usize)?;
    let roots = reader
        .take(params.layers() as usize)?
        .iter()
        .map(Felt::to_bytes_be)
        .collect();
    let folds = (0..params.folds())
        .map(|_| read_grinding_round(reader))
        .collect::<Result<_, _>>()?;
    let message = reader.extension(params.clear_len())?;
    let query_nonce = reader.number()?;
    let oracles = Vec::new();
    let layers = Vec::new();
    Ok(CombinedProof {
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
