//! Defines the errors of encoding circuits and proofs for the contract, and of decoding felts.

use obelysk_protocol::circuit::BuildError;

/// The reason why a list of felts is not a valid encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// The input ends before the next item is complete.
    #[error(
        "{missing} more felts are needed: the calldata is truncated; build it again from the proof"
    )]
    Truncated {
        /// Number of missing felts.
        missing: usize,
    },
    /// Felts remain after the last item.
    #[error("{left} felts follow the last item: the calldata was made for another shape")]
    Surplus {
        /// Number of remaining felts.
        left: usize,
    },
    /// A packed number is out of range, or a bit above the last number is set.
    #[error("felt {at} is not canonical: a packed number is too large or an unused bit is set")]
    NotCanonical {
        /// Index of the felt.
        at: usize,
    },
    /// The 16-bit words do not encode a program.
    #[error("word {at} of the program: {what}: build it again from the registered model")]
    Program {
        /// Index of the word.
        at: usize,
        /// Description of the problem.
        what: &'static str,
    },
    /// A count or length does not match the expected shape. The parser of a proof's bytes would
    /// reject the same data.
    #[error("{what}: the calldata was made for another shape")]
    Shape {
        /// The part that does not match.
        what: &'static str,
    },
}

/// The reason why a segment's circuit cannot be encoded as a program for the contract.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProgramError {
    /// A count or index is too large for the program format.
    #[error(
        "{what}: {found} exceeds the program format's limit of {bound}: use a smaller model or \
         fewer tokens in a proof"
    )]
    Limit {
        /// The quantity that is too large.
        what: &'static str,
        /// Its value.
        found: u64,
        /// The largest allowed value.
        bound: u64,
    },
    /// Part of the circuit depends on the token ids in a way that programs cannot express.
    #[error(
        "{what} of segment {segment} depend on the token ids in an unsupported way: this model \
         cannot be verified on chain"
    )]
    Dependent {
        /// Index of the segment.
        segment: usize,
        /// The part of the circuit that differs between inputs.
        what: &'static str,
    },
    /// The encoded program does not decode to the same program.
    #[error(
        "the program of segment {segment} changes when it is encoded and decoded: its circuit \
         cannot be verified on chain"
    )]
    Unreadable {
        /// Index of the segment.
        segment: usize,
    },
    /// The contract would refuse to register the model.
    #[error("the contract cannot register this model: {0}")]
    Contract(String),
    /// The model does not accept this input shape.
    #[error("shape: {0}")]
    Shape(String),
    /// No circuit can be built from the model.
    #[error("the registered model is not provable: {0}")]
    Circuit(#[from] BuildError),
}
