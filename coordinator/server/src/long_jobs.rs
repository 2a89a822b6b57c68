//! Handles what differs in the job of a long text, whose layers take several passes each.

use obelysk_net::engine::CheckError;

use crate::shared::Shared;

/// Refuses a job whose hidden states no node could upload.
pub(super) fn check_state_size(
    shared: &Shared,
    model: &[u8; 32],
    spec: &[u8],
) -> Result<(), CheckError> {
    let largest = || {
        let registered = shared.checker.registration(model)?;
        let decoder = registered.descriptor.int16()?;
        let segments = registered.segments(&shared.checker.public_input(model, spec)?);
        let groups = registered.groups();
        let is_uploaded = |segment: &usize| {
            let mut starts = groups
                .ranges()
                .iter()
                .map(|group| segments.first_of(group.start));
            starts.any(|start| start == *segment)
        };
        let passes = (0..segments.count())
            .filter(is_uploaded)
            .filter_map(|segment| segments.pass(segment));
        passes
            .map(|pass| (pass.input_len(decoder) * size_of::<i32>()) as u64)
            .max()
    };
    let link_bytes = shared
        .checker
        .job(spec)
        .ok()
        .map(|job| job.link_state_bytes());
    match largest().max(link_bytes) {
        Some(bytes) if bytes > shared.config.max_blob_bytes => Err(CheckError::Spec(format!(
            "its hidden states have up to {bytes} bytes; raise max_blob_bytes on the coordinator and \
             the nodes, or shorten the text"
        ))),
        _ => Ok(()),
    }
}
