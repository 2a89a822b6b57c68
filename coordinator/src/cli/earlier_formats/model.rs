//! Describes a model without layer groups, for `obelysk model`.

use crate::cli::common::output::Out;
use crate::cli::model::commands::Openings;
use obelysk_protocol::circuit::Circuit;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::soundness;
use obelysk_sdk::{Limits, Mode, Trees};
use obelysk_shard::registration::weight_tree_bytes;

/// Describes the openings of a model, unless it has layer groups. `segment_bits` is the security of
/// its `circuits` in the default mode, and `opening_bits` that of the aggregated opening.
pub fn openings(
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

/// Returns the size of the tree of a model without layer groups, or `None` for separate trees.
pub fn joint_tree_bytes(model: &Registered) -> Option<u64> {
    model
        .is_joint()
        .then(|| weight_tree_bytes(&model.descriptor))
}

/// Prints what one joint tree costs in a cluster.
pub fn print_cluster_limit(out: &Out, limits: &Limits) {
    if limits.trees == Trees::Joint {
        out.field(
            "in a cluster",
            "the coordinator does much of each proof's work",
        );
    }
}
