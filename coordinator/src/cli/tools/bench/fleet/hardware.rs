//! Describes a fleet of equal machines.

use super::HardwareArgs;
use super::coordinator::Machine;
use crate::cli::common::exit::Failure;
use obelysk_cuda::estimate::{GpuSpec, Link};
use std::fmt;

pub(crate) const GIB: u64 = 1 << 30;
/// The most memory or disk space of one machine, which also stands for more than enough.
pub(crate) const MAX_GIB: u64 = 1 << 20;
/// Rented machines have at least about this many cores for each GPU.
const USUAL_CORES_PER_GPU: u32 = 8;

/// Equal machines, each of which runs one `node join`, and their coordinator.
#[derive(Clone)]
pub(crate) struct Fleet {
    pub gpu: Option<GpuSpec>,
    /// Replaces the memory budget that such a GPU usually has.
    pub gpu_budget_bytes: Option<usize>,
    pub machines: u32,
    /// A machine's GPUs, or 1 if it has none.
    pub nodes_per_machine: u32,
    /// The cores of one machine.
    pub cores: u32,
    /// The host memory of one machine.
    pub memory_bytes: u64,
    /// The free disk space of one machine.
    pub disk_bytes: u64,
    /// The price of one machine for an hour.
    pub price: Option<f64>,
    pub coordinator: Machine,
    has_remote_coordinator: bool,
}

impl Fleet {
    pub(crate) fn new(args: &HardwareArgs) -> Result<Self, Failure> {
        let gpus = args.gpus_per_machine;
        if !args.nodes.is_multiple_of(gpus) {
            return Err(Failure::input(format!(
                "--nodes counts the GPUs of all machines, so it must be a multiple of \
                 --gpus-per-machine: pass --nodes {}",
                args.nodes.next_multiple_of(gpus)
            )));
        }
        let linked = |spec: &GpuSpec| {
            if args.pcie {
                spec.with_link(Link::pcie())
            } else {
                spec.clone()
            }
        };
        Ok(Self {
            gpu: args.gpu.map(linked),
            gpu_budget_bytes: None,
            machines: args.nodes / gpus,
            nodes_per_machine: gpus,
            cores: match args.gpu {
                Some(_) => args.host_cores.unwrap_or(USUAL_CORES_PER_GPU * gpus),
                None => args.cores,
            },
            memory_bytes: args.memory_gib.unwrap_or(MAX_GIB) * GIB,
            disk_bytes: args.disk_gib.unwrap_or(MAX_GIB) * GIB,
            price: args.price,
            coordinator: Machine {
                cores: args.coordinator_cores,
                gbit: args.gbit,
                latency_ms: args.latency_ms,
            },
            has_remote_coordinator: args.remote_coordinator,
        })
    }

    pub(crate) const fn nodes(&self) -> u32 {
        self.machines * self.nodes_per_machine
    }

    /// Returns whether the coordinator runs on the fleet's only machine.
    pub(crate) const fn has_coordinator(&self) -> bool {
        self.machines == 1 && !self.has_remote_coordinator
    }

    /// Returns the memory budgets of one machine's GPUs.
    pub(crate) fn gpu_budgets(&self) -> Vec<usize> {
        let budgets = |gpu: &GpuSpec| {
            vec![self.gpu_budget_bytes.unwrap_or(gpu.budget()); self.nodes_per_machine as usize]
        };
        self.gpu.as_ref().map_or_else(Vec::new, budgets)
    }

    pub(crate) fn network_bytes_per_second(&self) -> f64 {
        f64::from(self.coordinator.gbit) * 1e9 / 8.0
    }

    /// Returns a fleet of at least `nodes` nodes, in machines with at most `max_per_machine`.
    pub(crate) fn resized(&self, nodes: u32, max_per_machine: u32) -> Self {
        let nodes_per_machine = nodes.min(max_per_machine);
        Self {
            machines: nodes.div_ceil(nodes_per_machine),
            nodes_per_machine,
            ..self.clone()
        }
    }
}

/// Writes a number with its noun, as in "1 machine" or "2 machines".
pub(crate) fn count(number: impl Into<u64>, noun: &str) -> String {
    match number.into() {
        1 => format!("1 {noun}"),
        number => format!("{number} {noun}s"),
    }
}

impl fmt::Display for Fleet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = match &self.gpu {
            Some(gpu) => {
                let name = gpu.name.to_uppercase().replace("RTX-", "RTX ");
                format!("{} x {name}", self.nodes_per_machine)
            }
            None => count(self.cores, "core"),
        };
        write!(f, "{} with {parts}", count(self.machines, "machine"))
    }
}
