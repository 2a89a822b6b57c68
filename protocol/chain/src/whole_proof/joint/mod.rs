//! Encodes a proof with joint trees for the contract, and plans its session.
//!
//! Each layer group has three Merkle trees of oracles: weights, function tables and values.
//! Its segments need much gas and little calldata, and its trees the reverse. The contract accepts
//! them in any order, so the plan puts both into every transaction.

mod layout;
mod naming;
mod plan;
mod sizes;

pub use layout::JointLayout;
pub(crate) use layout::OracleTree;
pub(crate) use naming::GroupNaming;
pub use plan::{Plan, PlannedCall, Work};
