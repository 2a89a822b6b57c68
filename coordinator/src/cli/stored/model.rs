//! Describes a model without layer groups, for `obelysk model`.

use crate::cli::common::output::Out;
use crate::cli::model::commands::Openings;
use crate::cli::model::validate::layout::TreeFiles;
use obelysk_protocol::circuit::{Circuit, segment_count};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::soundness;
use obelysk_sdk::{Limits, Mode, Trees};
use obelysk_shard::registration::weight_tree_bytes;

/// Describes the openings of a model, unless it has layer groups. `segment_bits` is the security of
/// its `circuits` in the default mode, and `opening_bits` that of the aggregated opening.
pub(crate) fn openings(
    model: &Registered,
    circuits: &[Circuit],
    segment_bits: f64,
    opening_bits: f64,
) -> Option<Openings> {
    if model.is_grouped() {
        return None;
    }
    let mode_2 = soundness::budget(model, Mode::Aggregated, circuits);
    let aggregated_bits = opening_bits.min(soundness::minimum(&mode_2));
    Some(Openings {
        // With a joint tree, every mode has the aggregated opening.
        bits: if model.is_joint() {
            aggregated_bits
        } else {
            segment_bits
        },
        aggregated_bits,
        title: "In mode 2 (one joint opening of all segments)",
        group_sizes: None,
    })
}

/// Describes the files of a model's trees, unless it has layer groups.
pub(crate) fn tree_files(model: &Registered) -> Option<TreeFiles> {
    let joint_bytes = || weight_tree_bytes(&model.descriptor);
    (!model.is_grouped()).then(|| TreeFiles {
        groups: None,
        bytes: model.is_joint().then(joint_bytes),
    })
}

/// Prints what one joint tree costs in a cluster.
pub(crate) fn print_cluster_limit(out: &Out, limits: &Limits) {
    if limits.trees == Trees::Joint {
        out.field("in a cluster", "one node makes each proof");
    }
}

/// Estimates the size of a proof in mode 1, if the model has separate trees. That gives 3.7 MB for
/// GPT-2 and 8.4 MB for SmolLM2-135M, whose short proofs have 3.9 and 8.2 MB.
pub(crate) fn separate_proof_bytes(model: &Registered) -> Option<u64> {
    const SEGMENT_BYTES: u64 = 256 << 10;
    (!model.is_joint()).then(|| segment_count(&model.descriptor) as u64 * SEGMENT_BYTES)
}
