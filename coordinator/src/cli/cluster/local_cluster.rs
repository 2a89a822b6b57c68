//! Starts local nodes and prepares their jobs, for the commands that keep them for several proofs.

use crate::cli::common::exit::Failure;
use crate::cli::common::home::{Home, this_program};
use crate::cli::common::output::Out;
pub use obelysk_coordinator::local_cluster::LocalCluster;
use obelysk_node::ModelFolder;
use obelysk_node::job_bytes::JobSpec;
pub use obelysk_runtime::cluster::blocking::Runtime;
use obelysk_runtime::proving::prove;

/// Creates a multi-threaded runtime.
pub fn runtime() -> Result<Runtime, Failure> {
    Ok(Runtime::new()?)
}

/// Calls [`LocalCluster::start`] with this program.
pub fn start_nodes(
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

/// Counts a proof with hidden weights, and adds its permit to the job. Other models need no permit.
pub fn permit(model: &ModelFolder, spec: &mut JobSpec) -> Result<(), Failure> {
    prove::check_provable_on_nodes(&model.registered)?;
    Ok(prove::attach_permit(model, spec, None)?)
}
