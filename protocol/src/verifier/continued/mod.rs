//! Verifies *continued* proofs, format 5 (`docs/specification/continued.md`).
//!
//! Such a proof is a chain of *links*. A link is verified like a proof with layer groups, but also
//! commits to its layers' keys and values, their *state*. It may inherit any prefix of the state of
//! its *parent*: the link before it, or a [`Checkpoint`] that the caller supplies. A hybrid's
//! recurrent states can be inherited only at two positions, their *slots*.
//!
//! | Step | File |
//! |---|---|
//! | reading a link's statement and commitments | `header` |
//! | comparing them with the parent, and absorbing them | `link` |
//! | proving attention weights from their indices | `histogram` |
//! | tying a span's columns to both states | `claims` |
//! | requiring that the links cover one answer | `chain` |

mod chain;
#[deny(clippy::arithmetic_side_effects)]
mod checkpoint;
mod claims;
#[deny(clippy::arithmetic_side_effects)]
mod header;
pub mod histogram;
mod link;

pub use chain::{MAX_LINKS, VerifiedLink, check_link};
pub(super) use chain::{VerifiedChain, verify_chain};
pub use checkpoint::Checkpoint;
pub use claims::{StateOracle, StateTree, state_claims};
pub use header::{LinkHeader, is_continued};
pub(super) use link::check_prefix;
pub use link::{Link, check_model};

/// The format number in the header of a link.
pub const CONTINUED_PROOF_VERSION: u32 = 5;
