//! Starts local nodes, for the commands that keep them for several proofs.

use crate::cli::common::exit::Failure;
use crate::cli::common::home::{Home, this_program};
use crate::cli::common::output::Out;
pub(crate) use obelysk_coordinator::local_cluster::LocalCluster;
pub(crate) use obelysk_runtime::cluster::blocking::Runtime;
use obelysk_runtime::models::model_folder::ModelFolder;

/// Creates a multi-threaded runtime.
pub(crate) fn runtime() -> Result<Runtime, Failure> {
    Ok(Runtime::new()?)
}

/// Calls [`LocalCluster::start`] with this program.
pub(crate) fn start_nodes(
    out: &Out,
    home: &Home,
    model: &ModelFolder,
    nodes: u32,
    low_priority: bool,
) -> Result<LocalCluster, Failure> {
    Ok(LocalCluster::start(
        out,
        &this_program(),
        home,
        model,
        nodes,
        low_priority,
    )?)
}
