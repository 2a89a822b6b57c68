//! Holds the device settings that differ between models with and without layer groups.

use crate::ungrouped;
use crate::ungrouped::segment::OwnTree;
use obelysk_protocol::verifier::registered::Registered;

/// The settings of a device that depend on the format.
#[derive(Clone, Copy)]
pub(crate) struct PipelineSettings {
    /// A GPU's memory, divided by this, is the most that cached weights may take.
    pub weights_divisor: usize,
    /// Whether a GPU makes room before each span, from the memory that is really free.
    pub plans_memory: bool,
    /// Whether a CPU frees a span's weight tiles after each use.
    pub evicts_tiles: bool,
    /// Whether the opening may read weights in their matrices, without a tiled copy.
    pub opens_in_place: bool,
    /// The tree of a witness that is in no shared tree.
    pub own_tree: Option<OwnTree>,
}

impl PipelineSettings {
    const GROUPS: Self = Self {
        // Half of a 24 GB GPU holds the largest default group.
        weights_divisor: 2,
        plans_memory: true,
        evicts_tiles: true,
        opens_in_place: true,
        own_tree: None,
    };

    pub(crate) fn of(registration: &Registered) -> Self {
        registration
            .ungrouped()
            .map_or(Self::GROUPS, ungrouped::group::settings)
    }
}
