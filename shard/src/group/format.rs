//! Chooses between layer groups and the earlier formats, once for each job.

use crate::earlier_formats::group::EarlierFormat;
use crate::earlier_formats::segment::OwnTree;
use obelysk_protocol::verifier::registered::Registered;

/// The format of a registration's proofs.
#[derive(Clone, Copy)]
pub(crate) enum Format {
    Groups,
    Earlier(EarlierFormat),
}

/// The settings of a device that depend on the format.
#[derive(Clone, Copy)]
pub(crate) struct PipelineSettings {
    /// A GPU's memory, divided by this, is the most that cached weights may take.
    pub weights_divisor: usize,
    /// Whether a GPU makes room before each span, from the memory that is really free.
    pub plans_memory: bool,
    /// Whether a CPU frees a span's weight tiles after each use.
    pub evicts_tiles: bool,
    /// The tree of a witness that is in no shared tree.
    pub own_tree: Option<OwnTree>,
}

impl Format {
    pub fn of(registered: &Registered) -> Self {
        if registered.is_grouped() {
            Self::Groups
        } else {
            Self::Earlier(EarlierFormat::of(registered))
        }
    }

    pub fn settings(self) -> PipelineSettings {
        match self {
            Self::Groups => PipelineSettings {
                // Half of a 24 GB GPU holds the largest default group.
                weights_divisor: 2,
                plans_memory: true,
                evicts_tiles: true,
                own_tree: None,
            },
            Self::Earlier(format) => format.settings(),
        }
    }
}
