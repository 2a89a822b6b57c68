//! Holds what only proof formats 2 and 3, and mode 0, need. Skip it on a first reading.
//!
//! | Format | Merkle trees | Openings | Used by |
//! |---|---|---|---|
//! | 4, [layer groups](super::groups) | joint, per group | one per group | default registrations |
//! | 3 | joint, for the whole model | one | `--trees joint`, a single group, contracts |
//! | 2 | separate, per segment | one per segment; one in mode 2 | `--trees separate`, contracts |
//!
//! All formats prove segments in the same way. The registration fixes the format, so a prover
//! cannot choose it.

mod registration;
mod segment_opening;
mod sequential;
mod single_group;

pub use segment_opening::{verify_own_opening, verify_padded};
pub use sequential::{check_sequential, next_start};
pub use single_group::verify_aggregated;
pub(super) use single_group::verify_single_group;
