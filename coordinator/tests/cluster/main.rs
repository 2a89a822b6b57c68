//! Tests the cluster as a whole, mostly with a toy engine instead of the prover: in virtual time
//! against the scheduler, and over real sockets.

mod aggregated;
mod fleet;
mod group_rules;
mod group_scheduling;
mod groups;
mod hidden;
mod hidden_groups;
mod joining;
mod joint_trees;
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
mod segments;
mod simulator;
mod simulator_faults;
mod simulator_fleet;
mod simulator_weights;
mod toy;
mod toy_groups;
mod transfer;

/// The same allocator as in the binary, because the simulations allocate heavily.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
