//! Runs a [`Job`], in this process or on nodes. Every proof that a command, a server or the SDK makes
//! passes through [`Executor::run`].

use super::chain::{self, ChainSummary, LinkLimits};
use super::cost::Cost;
use super::in_process::{self, DevicePlan, RetainedStates};
use super::job::Job;
use super::nodes::{self, Nodes};
use crate::error::Error;
use crate::host::Host;
use crate::models::model_folder::ModelFolder;

/// The place where a job is proved. Both give the same bytes.
pub enum Executor<'a> {
    /// This process.
    InProcess {
        /// Its CPU or GPUs.
        devices: DevicePlan,
        /// The states that a chain may start from, and to which it adds its own.
        states: &'a mut RetainedStates,
    },
    /// A cluster, which may be one of processes on this machine.
    Nodes {
        /// The way to its coordinator.
        nodes: &'a dyn Nodes,
        /// The job's priority, from 0 to 9.
        priority: u8,
    },
}

/// A proof that has passed verification, and states what its job does.
#[derive(Clone, Debug)]
pub struct ProvedJob {
    /// The bytes of the proof, or of all its links.
    pub proof: Vec<u8>,
    /// The cost of making and verifying it.
    pub cost: Cost,
    /// Present if the proof is continued.
    pub chain: Option<ChainSummary>,
    /// The id under which a coordinator proved it, unless it is a chain, whose links have one each.
    pub id: Option<[u8; 32]>,
}

impl Executor<'_> {
    /// Proves a job that has its [permit](Job::permit), and verifies the proof.
    ///
    /// # Errors
    /// Fails if the weights cannot be loaded, the tokens are not the model's, a device or the cluster fails,
    /// or the proof is invalid or states something else.
    pub fn run(self, host: &dyn Host, model: &ModelFolder, job: &Job) -> Result<ProvedJob, Error> {
        // A chain is cut only now, because its links must fit the memory of whatever proves them.
        let links = job.links(model, || self.link_limits(model))?;
        match self {
            Self::InProcess { devices, states } => {
                in_process::prove(host, model, job, &links, devices, states)
            }
            Self::Nodes { nodes, priority } => {
                nodes::prove(host, model, job, &links, nodes, priority)
            }
        }
    }

    fn link_limits(&self, model: &ModelFolder) -> Result<LinkLimits, Error> {
        Ok(match self {
            Self::InProcess { devices, .. } => devices.link_limits(),
            Self::Nodes { nodes, .. } => chain::node_limits(nodes.link_memory(model)?),
        })
    }
}
