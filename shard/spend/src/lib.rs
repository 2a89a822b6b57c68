//! Proves a spend of notes (encrypted amounts) in the shielded pool. This is the counterpart of the
//! verifier in `obelysk-spend`, and follows section 4 of `docs/specification/pool-proof.md` step by
//! step.
//!
//! The crate generates no randomness and does no I/O. Its steps are public so that tests can
//! combine them differently. Types that contain witness cells do not implement `Debug`, so they
//! cannot be printed.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]

pub mod code;
pub mod hashing;
pub mod rows;
pub mod sumcheck;
pub mod trace;

use hashing::Tree;
use obelysk_notes::{Felt, Statement, Witness};
use obelysk_protocol::masks::Key;
use obelysk_spend::circuit::Chip;
use obelysk_spend::exchange::SpendTranscript;
use obelysk_spend::kernels::kernels;
use obelysk_spend::proof::{Head, Opening};
use rows::Rows;
use sumcheck::Sumcheck;
use trace::Trace;

/// Error from proving a spend.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The witness does not satisfy the statement.
    #[error("this spend cannot be proved: {0}")]
    Witness(#[from] obelysk_notes::Error),
    /// The verifier rejected the generated proof.
    #[error(
        "the generated proof was rejected, which indicates a software bug or a hardware fault: {0}"
    )]
    Refused(#[from] obelysk_spend::Error),
}

/// Creates a zero-knowledge proof of `statement` and verifies it before returning it. `key` must be
/// random and secret: anyone who has it can test guesses of the witness.
///
/// The same arguments give the same proof. Reusing a key for another statement or witness gives
/// different masks.
///
/// # Errors
/// Returns [`Error::Witness`] if [`Witness::check`] fails.
pub fn prove(statement: &Statement, witness: &Witness, key: &[u8; 32]) -> Result<Vec<Felt>, Error> {
    witness.check(statement)?;
    let chip = Chip::new(statement)?;
    let trace = Trace::from_witness(statement, witness)?.with_derived_columns(&chip);
    let proof = prove_trace(statement, &chip, &trace, key)?;
    // A faulty proof is not guaranteed to be zero-knowledge, so it must never be returned.
    obelysk_spend::verify(statement, &proof)?;
    Ok(proof)
}

/// Runs the prover's steps on any trace. The result is a valid proof only if the trace satisfies
/// `chip`, the circuit of `statement`.
///
/// # Errors
/// Returns [`Error::Refused`] if the nonce found by grinding is invalid.
pub fn prove_trace(
    statement: &Statement,
    chip: &Chip,
    trace: &Trace,
    key: &[u8; 32],
) -> Result<Vec<Felt>, Error> {
    let mut transcript = SpendTranscript::new(statement);
    // Step 1: commit to the rows.
    let rows = Rows::new(trace, &mask_key(key, &transcript, trace));
    let leaves = code::encode(&rows.0);
    let tree = Tree::new(&leaves);
    // `alpha` batches the constraints, and `rho` is the random point at which they are checked.
    let (alpha, rho) = transcript.commit(&tree.root());
    // Step 2: run the sumcheck.
    let (rounds, point) =
        Sumcheck::new(chip, &rows, alpha, rho).run(|coefficients| transcript.round(coefficients));
    // Step 3: send the evaluations of the rows and of the mask, a random row that hides their
    // combination. `kernels` gives the weights of these evaluations.
    let values = rows.values(&kernels(&rho, &point));
    let theta = transcript.values(&values);
    // Step 4: send the combined row, whose weights are derived from the challenges `theta`.
    let message = rows.combined(&theta);
    let nonce = hashing::grind(&transcript.message(&message));
    // Step 5: open the leaves at the query positions.
    let positions = transcript.positions(nonce)?;
    let head = Head {
        root: tree.root(),
        rounds,
        values,
        message,
        nonce,
    };
    let opening = Opening {
        leaves: positions.iter().map(|&position| leaves[position]).collect(),
        nodes: tree.nodes(&positions),
    };
    Ok([head.felts(), opening.felts()].concat())
}

/// Derives the key for all random cells. It depends on everything that the challenges depend on, so
/// a mask is never used with two different transcripts.
#[must_use]
pub fn mask_key(key: &[u8; 32], transcript: &SpendTranscript, trace: &Trace) -> Key {
    let cells: Vec<u32> = trace.0.as_flattened().iter().map(|cell| cell.0).collect();
    Key::new(Key::new(*key).job(0, &transcript.digest()).text(&cells))
}
