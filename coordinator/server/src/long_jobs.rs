//! Handles what differs in the job of a long text, whose layers take several passes each.

use obelysk_coordinator_blobs::BlobError;
use obelysk_net::engine::CheckError;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::wire::Assign;

use crate::shared::Shared;

/// Returns the segment of the registration whose weights an assignment needs.
pub(super) async fn weights_of(shared: &Shared, assign: &Assign) -> Result<u32, BlobError> {
    let model = shared.checker.registration(&assign.model);
    let Some(model) = model.filter(|model| model.max_tokens() > model.descriptor.max_tokens())
    else {
        return Ok(assign.segment);
    };
    // Most jobs are short, which the log shows without a read from the store.
    let is_short = shared.ledger.lock().open_jobs().any(|(id, job)| {
        id.0 == assign.job && job.segments as usize == segment_count(&model.descriptor)
    });
    if is_short {
        return Ok(assign.segment);
    }
    let spec = shared.store.fetch(assign.spec).await?;
    let input = spec.and_then(|spec| shared.checker.public_input(&assign.model, &spec));
    Ok(model
        .segments(&input.unwrap_or_default())
        .registered(assign.segment as usize) as u32)
}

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
            groups.count() == 1 || starts.any(|start| start == *segment)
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
        .groups(spec)
        .map(|job| job.link_state_bytes());
    match largest().max(link_bytes) {
        Some(bytes) if bytes > shared.config.max_blob_bytes => Err(CheckError::Spec(format!(
            "its hidden states have up to {bytes} bytes; raise max_blob_bytes on the coordinator and \
             the nodes, or shorten the text"
        ))),
        _ => Ok(()),
    }
}
