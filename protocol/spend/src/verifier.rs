//! The verifier of spend proofs, which follows section 4 of `docs/specification/pool-proof.md` step
//! by step. It accepts only a proof of exactly the given statement.
//!
//! The prover commits to rows of cells, claims their values under *kernels* (weighted sums of
//! cells), and sends the *combined message*, a random linear combination of the rows. *Round pads*
//! are the committed one-time masks of the sumcheck's coefficients. The *mask* is an extra random
//! row that hides the combination, and the *head* is everything that the prover sends before the
//! query positions are drawn.

use crate::circuit::Chip;
use crate::exchange::{Challenges, SpendTranscript};
use crate::kernels::{combined, kernels, round_weights, symbol_weights};
use crate::proof::{Head, Opening};
use crate::shape::{READINGS, ROWS, STEP_LOG, SYMBOLS, WORD_LOG};
use crate::{Error, MAX_FELTS};
use obelysk_notes::{Felt, Statement};
use obelysk_protocol::field::{M31, QM31, eq_vector, inner};
use obelysk_protocol::transcript::{HashSuite as _, Poseidon252};
use obelysk_protocol::verifier::code::CodeDomain;
use obelysk_protocol::verifier::merkle;

/// Checks that the prover of `proof` knew a witness for `statement`.
///
/// # Errors
/// The first check that fails.
///
/// # Soundness
/// The caller must check that the domain (the separator that identifies a pool) and root belong to
/// its pool, that the nullifiers are distinct and unspent, and that the context hash matches the
/// actual payee, fee, memos and expiry.
pub fn verify(statement: &Statement, proof: &[Felt]) -> Result<(), Error> {
    verify_felts(&statement.felts(), proof)
}

/// Like [`verify`], but takes the statement as felts, as the contract receives it.
///
/// # Errors
/// As [`verify`].
pub fn verify_felts(statement: &[Felt], mut proof: &[Felt]) -> Result<(), Error> {
    let statement = Statement::from_felts(statement)?;
    if proof.len() > MAX_FELTS {
        return Err(Error::Length);
    }
    let head = Head::read(&mut proof)?;
    let challenges = challenges(&statement, &head)?;
    check_values(&Chip::new(&statement)?, &head, &challenges)?;
    let opening = Opening::read(proof, challenges.positions.len())?;
    check_symbols(&head.message, &opening.leaves, &challenges)?;
    // Check C: the opened leaves match the Merkle root.
    let digests = opening.leaves.iter().map(|leaf| Poseidon252::leaf(leaf));
    let leaves: Vec<_> = challenges.positions.iter().copied().zip(digests).collect();
    Ok(merkle::verify::<Poseidon252>(
        &head.root,
        WORD_LOG,
        &leaves,
        &opening.nodes,
    )?)
}

/// Replays steps 1 to 5 of the transcript, and returns all challenges.
///
/// # Errors
/// [`Error::Grinding`] if the nonce fails the proof of work.
pub fn challenges(statement: &Statement, head: &Head) -> Result<Challenges, Error> {
    let mut transcript = SpendTranscript::new(statement);
    let (alpha, rho) = transcript.commit(&head.root);
    let point = head
        .rounds
        .map(|coefficients| transcript.round(&coefficients));
    let theta = transcript.values(&head.values);
    transcript.message(&head.message);
    Ok(Challenges {
        alpha,
        rho,
        point,
        theta,
        positions: transcript.positions(head.nonce)?,
    })
}

/// Returns the value that the first row must have under the last kernel. The round pads must make
/// up the difference between the combined constraints, evaluated at the claimed values, and the
/// weighted sum of the masked round coefficients.
#[must_use]
pub fn value_of_pads(chip: &Chip, head: &Head, challenges: &Challenges) -> QM31 {
    let eq = eq_vector(&challenges.point[..STEP_LOG]);
    let public_values = chip.public().map(|column| {
        column
            .iter()
            .zip(&eq)
            .map(|(&cell, &weight)| weight * cell)
            .sum()
    });
    let variables: Vec<QM31> = head.values[..READINGS * ROWS]
        .iter()
        .copied()
        .chain(public_values)
        .collect();
    let masked_sum = inner(
        head.rounds.as_flattened(),
        &round_weights(&challenges.rho, &challenges.point),
    );
    chip.combined_constraints(challenges.alpha).at(&variables) - masked_sum
}

/// Check A: under each kernel, the combined message must equal the combination of the claimed
/// values. `head` must have the lengths that the shape prescribes.
///
/// # Errors
/// [`Error::Kernel`] for the first kernel under which they differ.
///
/// # Soundness
/// This check proves nothing until the message has also been checked against the Merkle tree.
pub fn check_values(chip: &Chip, head: &Head, challenges: &Challenges) -> Result<(), Error> {
    let weights = symbol_weights(&challenges.theta);
    // The values are those of all `ROWS` rows under each of the first `READINGS` kernels, followed
    // by the mask's under every kernel. Under the last kernel, only the first row is non-zero.
    let (row_values, mask_values) = head.values.split_at(READINGS * ROWS);
    let pads = [value_of_pads(chip, head, challenges)];
    let claimed = row_values.chunks(ROWS).chain([&pads[..]]).zip(mask_values);
    for (i, (kernel, (rows, &mask))) in kernels(&challenges.rho, &challenges.point)
        .iter()
        .zip(claimed)
        .enumerate()
    {
        if kernel.apply(&head.message) != inner(rows, &weights) + weights[ROWS] * mask {
            return Err(Error::Kernel(i));
        }
    }
    Ok(())
}

/// Check B: at each query position, the encoding of the combined message must equal the combination
/// of the leaf's symbols. `leaves` must hold one leaf per position.
///
/// # Errors
/// [`Error::Symbol`] for the first position at which they differ.
///
/// # Soundness
/// The caller must still check the leaves against the Merkle root.
pub fn check_symbols(
    message: &[QM31],
    leaves: &[[M31; SYMBOLS]],
    challenges: &Challenges,
) -> Result<(), Error> {
    let weights = symbol_weights(&challenges.theta);
    // This domain is the code's set of `2^WORD_LOG` evaluation points.
    let domain = CodeDomain::new(WORD_LOG);
    let mut opened = challenges.positions.iter().zip(leaves);
    let mismatch = opened.find(|&(&position, leaf)| {
        combined(&weights, leaf) != domain.encode_at(0, position, message)
    });
    mismatch.map_or(Ok(()), |(&position, _)| Err(Error::Symbol(position)))
}
