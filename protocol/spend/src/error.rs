//! Why a proof of a spend is refused.

use obelysk_protocol::circuit::BuildError;
use obelysk_protocol::verifier::merkle::MerkleError;

/// The first check that failed, in the verifier's order.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The felts are those of no statement.
    #[error("the statement is refused: {0}")]
    Statement(#[from] obelysk_notes::Error),
    /// The circuit breaks a rule of the chip language.
    #[error("the circuit of a spend is refused, which is a defect of this program: {0}")]
    Circuit(#[from] BuildError),
    /// Felts are missing, or left over.
    #[error("the proof has another length than its positions need: send it whole and alone")]
    Length,
    /// A limb is p, a bit that nothing uses is set, or the nonce has more than 64 bits.
    #[error("a felt of the proof is not the one encoding of its values: send it as the prover made it")]
    Encoding,
    /// The nonce is not ground.
    #[error("the proof's nonce does not fit: it is a proof of another statement, or was changed")]
    Grinding,
    /// The values that are said contradict the combined message.
    #[error("what the proof says under kernel {0} is not true of its rows: the spend is false, or the proof was changed")]
    Kernel(usize),
    /// An opened leaf contradicts the combined message.
    #[error("the proof's message is not that of its rows at position {0}: the spend is false, or the proof was changed")]
    Symbol(usize),
    /// The leaves are not under the root.
    #[error("the proof's leaves are refused: {0}")]
    Tree(#[from] MerkleError),
}
