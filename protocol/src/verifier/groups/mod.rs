//! Defines *layer groups*, proof format 4 (`docs/specification/layer-groups.md`).
//!
//! A group is a range of segments with one joint tree of weights, one of values and one opening.
//! Groups share only the seed and the values of their boundaries, so one machine can commit, prove
//! and open a whole group, and its *piece* of the proof can be verified alone.

mod choice;
mod claims;
mod layout;
mod piece;
mod registration;
mod verify;

pub use choice::{GroupChoice, choose, choose_at_own_rate};
pub(super) use claims::{GroupClaims, no_claims, verify_aggregated_in};
pub(super) use layout::SpanCircuit;
pub use layout::{Group, ProofLayout, span_circuit};
pub(super) use piece::round_values;
pub use piece::{AssembleError, GroupProof, SpanProof, join_link, join_pieces};
pub use registration::{Groups, GroupsError};
pub use verify::{GroupInstance, VerifiedGroup, opening_fork};
pub(super) use verify::{verify_groups, verify_opening, verify_spans};

/// The format number in the header of a proof with layer groups.
pub(crate) const GROUPS_PROOF_VERSION: u32 = 4;
