//! Serves the inputs of items that cover a layer group: its weights, and a hidden state that may
//! have stayed on the nodes since generation.

use std::ops::Range;

use obelysk_coordinator_core::{Input, JobId};
use obelysk_wire::{Assign, BlobRef};

use crate::commands::Command;
use crate::generation::uploads::fetch_state;
use crate::shared::Shared;

/// Returns the segments whose weights an assignment needs.
pub(super) fn weights_of(shared: &Shared, assign: &Assign) -> Option<Range<u32>> {
    let model = shared.checker.registration(&assign.model)?;
    let groups = model.groups();
    let segments = groups.ranges().get(assign.group as usize)?;
    Some(segments.start as u32..segments.end as u32)
}

/// Brings an item's input into the store if a node holds it, and otherwise has it recomputed. The
/// scheduler hears of that before the requesting node fails, so it does not blame that node.
pub(super) async fn recover_input(shared: &Shared, job: JobId, blob: BlobRef) {
    if !shared.store.has(blob) && !fetch_state(shared, job, blob).await {
        let _ = shared
            .send_command(Command::Core(Input::BlobLost { blob }))
            .await;
    }
}
