//! Holds what the commands need only for the formats before layer groups: separate trees, one joint
//! tree, and the modes of their proofs.

pub mod inspect;
pub mod model;

use crate::cli::args::DemoArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::output::Out;
use crate::cli::proving::inspect::LAYER_GROUPS;
use obelysk_sdk::error::RequestError;
use obelysk_sdk::{Mode, Trees};

/// Names a format, for both `model show` and `inspect`. `trees` is a value of `--trees`.
pub fn format_name(trees: &str) -> String {
    if trees == Trees::Groups.name() {
        LAYER_GROUPS.to_owned()
    } else {
        format!("{trees} trees")
    }
}

/// Returns the mode with this number, if the user gave one.
pub fn mode(number: Option<u8>) -> Result<Option<Mode>, Failure> {
    let Some(number) = number else {
        return Ok(None);
    };
    let mode = Mode::from_id(number)
        .ok_or_else(|| Failure::input(format!("there is no mode {number}: give 0, 1 or 2")))?;

    Ok(Some(mode))
}

/// Refuses a demo that asks for nodes in mode 0, in which each segment waits for the one before it.
pub fn check_demo_nodes(args: &DemoArgs) -> Result<(), Failure> {
    if mode(args.mode)? == Some(Mode::Sequential) && args.nodes.is_some() {
        return Err(RequestError::SequentialOnCluster.into());
    }
    Ok(())
}

/// Returns whether the demo must prove without nodes, and says so.
pub fn keeps_demo_in_process(out: &Out, mode: Mode) -> bool {
    let is_sequential = mode == Mode::Sequential;
    if is_sequential {
        out.note("mode 0 is proved in this process, without nodes");
    }
    is_sequential
}
