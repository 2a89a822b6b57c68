//! Tests the cluster as a whole, mostly with a toy engine instead of the prover: in virtual time
//! against the scheduler, and over real sockets.

mod downloads;
mod fixture;
mod fleet;
mod group_rules;
mod group_scheduling;
mod groups;
mod hidden;
mod hidden_groups;
mod joining;
mod leadership;
mod links;
mod loopback;
mod members;
mod observability;
mod outlive;
mod owners;
mod process;
mod proof_forwarding;
mod restarts;
mod retests;
mod simulator;
mod simulator_faults;
mod simulator_fleet;
mod simulator_tasks;
mod simulator_weights;
mod toy;
mod toy_groups;
mod transfer;
mod ungrouped;

/// The same allocator as in the binary, because the simulations allocate heavily.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
