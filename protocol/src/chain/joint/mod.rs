//! Encodes a proof with joint trees for the contract, and plans its session.
//!
//! Such a proof has three Merkle trees of oracles: all weights, the function tables and all values.
//! Its segments need much gas and little calldata, and its trees the reverse. The contract accepts
//! them in any order, so the plan puts both into every transaction.

mod layout;
mod plan;

pub use layout::JointLayout;
pub(super) use layout::OracleTree;
pub use plan::{Plan, PlannedCall, Work};
