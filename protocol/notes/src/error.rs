//! Why a digest, a statement or a witness is refused. No message holds a secret.

/// A refusal. Inputs and outputs are counted from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// A felt packs no digest, or no domain.
    #[error("a felt is not the packing of elements below 2^31 - 1: check where it was copied from")]
    Packing,
    /// An amount has more than 112 bits.
    #[error("an amount is 2^112 base units or more: take a smaller one")]
    Value,
    /// An asset's id is no element of the field.
    #[error("an asset's id is 2^31 - 1 or more: take one that the pool lists")]
    Asset,
    /// Felts are not those of a statement.
    #[error("a statement is ten felts, of which the ninth is 0 or 1: check where it was copied from")]
    Statement,
    /// No two leaves are left.
    #[error("the tree of notes is full: withdraw whole notes")]
    Full,
    /// A leaf or a size that the tree never had.
    #[error("the tree has no such leaf or size: scan again")]
    Position,
    /// Both inputs have one nullifier.
    #[error("both inputs are the same note: take another, or a dummy")]
    Twice,
    /// An input's nullifier is not the statement's.
    #[error("input {0} does not have the stated nullifier: check keys, asset and index")]
    Nullifier(usize),
    /// An input with a value is not in the tree.
    #[error("input {0} does not lie under the stated root: scan again")]
    Root(usize),
    /// An output is not the note that the statement names.
    #[error("output {0} is not the stated note of the stated asset: make the statement anew")]
    Output(usize),
    /// A spend that appends nothing has an output with a value.
    #[error("a last spend makes no notes: let all of its value leave")]
    Last,
    /// Money would be made or lost.
    #[error("inputs are not the sum of outputs and what leaves: correct the change")]
    Balance,
}
