//! Holds what only proof formats 2 and 3, and the [modes](mode), need. Skip it on a first reading.
//!
//! | Format | Merkle trees | Openings | Used by |
//! |---|---|---|---|
//! | 4, [layer groups](super::groups) | joint, per group | one per group | default registrations |
//! | 3 | joint, for the whole model | one | `--for starknet` |
//! | 2 | separate, per segment | one per segment; one in mode 2 | `--suite poseidon252` |
//!
//! All formats prove segments in the same way. The registration fixes the format, so a prover
//! cannot choose it.

#[deny(clippy::arithmetic_side_effects)]
mod encoding;
pub mod mode;
mod registration;
mod segment_opening;
mod sequential;
mod single_group;
mod size;
mod soundness;

pub use encoding::{read_segment, write_segment};
pub(crate) use registration::JOINT_PROOF_VERSION;
pub(super) use registration::JOINT_TRAILER;
pub use registration::{Ungrouped, former_registration};
pub use segment_opening::check_supported;
pub use segment_opening::{
    verify_own_opening, verify_padded, verify_rows, verify_segment, verify_segment_opening,
};
pub(super) use sequential::{cap_in_mode_0, check_stretched};
pub use sequential::{check_sequential, next_start};
pub use single_group::verify_aggregated;
pub use soundness::budget;
