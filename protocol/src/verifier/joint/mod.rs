//! Defines *joint trees*: one Merkle tree for the weights of a group's segments, and one for their
//! values (`docs/specification/soundness.md` §6, "Joint trees"). A proof then has one path per
//! query and tree, instead of one per query, tree and segment.
//!
//! Leaf `j` of a joint tree is the hash of one 32-byte *part* per oracle, in segment order. A part
//! depends only on its own oracle's symbols at position `j`, so segments compute their parts
//! independently.

mod oracles;
mod tree;

pub use oracles::{GroupOracles, LinkTree};
pub(super) use tree::verify_oracles;
pub use tree::{MAX_PACKED_ROWS, TreeLayout, is_packed, leaves, part, parts, verify_tree};
