//! Defines the reasons why a relayer refuses a spend.

use super::MARGIN_BLOCKS;
use crate::PoolError;
use obelysk_starknet::Felt;
use obelysk_starknet::fee::strk_rounded_up;

/// The reason why a spend is not relayed. The message goes to the client, so it reveals nothing
/// about the relayer's node or files.
#[derive(Debug, thiserror::Error)]
pub enum Refusal {
    #[error("the calldata is not a valid argument list for `spend`")]
    Calldata,
    #[error("the relayer accepts no fees in this asset")]
    Asset,
    #[error("the spend does not pay {fee} base units to {account:#x}")]
    Fee { fee: u128, account: Felt },
    #[error("the proof is invalid")]
    InvalidProof,
    #[error("a spend of this note is already queued")]
    AlreadyQueued,
    /// The call to the pool cannot be built.
    #[error(transparent)]
    Call(Box<PoolError>),
    #[error("the spend is valid for less than {MARGIN_BLOCKS} more blocks")]
    ExpiresSoon,
    /// The pool rejects or would reject the spend, with this revert reason.
    #[error("the spend fails: {0}")]
    Reverts(String),
    #[error("gas currently costs {} STRK, which is more than its fee", strk_rounded_up(*.cost))]
    GasAboveFee { cost: u128 },
    #[error("gas currently costs more than the relayer's limit")]
    GasAboveLimit,
    #[error("the relayer has reached its operator's loss limit and accepts no more spends")]
    LossLimit,
    #[error("the relayer has trouble with its node or its account")]
    Internal,
}
