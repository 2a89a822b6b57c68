//! The prover of a spend: the twin of `obelysk-spend`, step for step as section 4 of `docs/pool-proof.md`.
//!
//! It draws no chance and has no I/O. Its steps are public so that tests can take them in other ways; nothing that holds a cell can be printed.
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
use obelysk_spend::exchange::Exchange;
use obelysk_spend::kernels::kernels;
use obelysk_spend::proof::{Head, Opening};
use rows::Rows;
use sumcheck::Sumcheck;
use trace::Trace;

/// Why there is no proof.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The witness does not make the statement true.
    #[error("this spend cannot be proved: {0}")]
    Witness(#[from] obelysk_notes::Error),
    /// The verifier refuses what was made.
    #[error("a proof was made and refused, which is a defect of this program or this machine: {0}")]
    Refused(#[from] obelysk_spend::Error),
}

/// A proof of `statement` that tells nothing else, verified. `key` must be random and secret: whoever has it can test guesses of the witness.
///
/// The same arguments give the same felts, and a key that is used again for another statement or witness gives other masks.
///
/// # Errors
/// [`Error::Witness`] as [`Witness::check`].
pub fn prove(statement: &Statement, witness: &Witness, key: &[u8; 32]) -> Result<Vec<Felt>, Error> {
    witness.check(statement)?;
    let chip = Chip::new(statement)?;
    let trace = Trace::given(statement, witness)?.completed(&chip);
    let proof = prove_trace(statement, &chip, &trace, key)?;
    // A proof with a fault in it is not known to hide.
    obelysk_spend::verify(statement, &proof)?;
    Ok(proof)
}

/// The prover's steps on any cells: a proof only if they satisfy `chip`, the statement's.
///
/// # Errors
/// [`Error::Refused`] if the nonce that is found is none.
pub fn prove_trace(statement: &Statement, chip: &Chip, trace: &Trace, key: &[u8; 32]) -> Result<Vec<Felt>, Error> {
    let mut exchange = Exchange::new(statement);
    // Step 1.
    let rows = Rows::new(trace, &masks(key, &exchange, trace));
    let leaves = code::encode(&rows.0);
    let tree = Tree::new(&leaves);
    let (alpha, rho) = exchange.commit(&tree.root());
    // Step 2.
    let (rounds, point) = Sumcheck::new(chip, &rows, alpha, rho).run(|said| exchange.round(said));
    // Step 3.
    let values = rows.values(&kernels(&rho, &point));
    let theta = exchange.values(&values);
    // Step 4.
    let message = rows.combined(&theta);
    let nonce = hashing::grind(&exchange.message(&message));
    // Step 5.
    let positions = exchange.positions(nonce)?;
    let head = Head { root: tree.root(), rounds, values, message, nonce };
    let opening = Opening { leaves: positions.iter().map(|&position| leaves[position]).collect(), nodes: tree.nodes(&positions) };
    Ok([head.felts(), opening.felts()].concat())
}

/// The key of all random cells. It follows from all that the challenges follow from, so no mask ever meets two transcripts.
#[must_use]
pub fn masks(key: &[u8; 32], exchange: &Exchange, trace: &Trace) -> Key {
    let cells: Vec<u32> = trace.0.as_flattened().iter().map(|cell| cell.0).collect();
    Key::new(Key::new(*key).job(0, &exchange.digest()).text(&cells))
}
