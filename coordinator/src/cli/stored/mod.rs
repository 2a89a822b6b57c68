//! Reads and describes the models and proofs that have no layer groups.

pub mod inspect;
pub mod model;

use crate::cli::proving::inspect::LAYER_GROUPS;
use obelysk_sdk::Trees;

/// Names a format, for both `model show` and `inspect`. `trees` is a [`Trees::name`].
pub fn format_name(trees: &str) -> String {
    if trees == Trees::Groups.name() {
        LAYER_GROUPS.to_owned()
    } else {
        format!("{trees} trees")
    }
}
