//! Derives the id of a registration's job, under which its run is stored too.

use obelysk_coordinator_core::JobId;

/// Returns the id of the job that registers a model under this name.
pub(super) fn registration_id(name: &str) -> JobId {
    JobId(blake3::derive_key(
        "obelysk registration job",
        name.as_bytes(),
    ))
}
