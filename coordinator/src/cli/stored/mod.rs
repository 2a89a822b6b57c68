//! Reads and describes the models and proofs that have no layer groups.

pub(crate) mod inspect;
pub(crate) mod model;

use crate::cli::proving::inspect::LAYER_GROUPS;
use obelysk_sdk::Trees;

/// Names a format, for both `model show` and `inspect`. `trees` is a [`Trees::name`].
pub(crate) fn format_name(trees: &str) -> String {
    if trees == Trees::Groups.name() {
        LAYER_GROUPS.to_owned()
    } else {
        format!("{trees} trees")
    }
}
