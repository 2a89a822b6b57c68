//! Verifies a batched opening of circle-code commitments. The claim about every oracle (a Merkle-committed stack of encoded rows) is reduced to one common point, and a single BaseFold proof opens them all.
//!
//! The steps are numbered as in the off-chain verifier: 1 rows, 2 joint sumcheck, 3 combination, 4
//! folds, 5 queries. Steps 2 to 4 run in one call. Step 5 may be spread over several calls, which
//! pass a `state::Opening` between them. Calldata is consumed from the front of a span, and the
//! caller must check any remainder.

pub mod code;
pub mod combined;
pub mod joint;
pub mod joint_tree;
pub mod kernel;
pub mod lanes;
pub mod packed;
pub mod rows;
pub mod shape;
pub mod state;
pub mod summary;
pub mod trees;
