//! The cluster as a whole, with a toy engine in place of the prover: in virtual time against the brain, and over real sockets.

mod aggregated;
#[path = "../support/bucket_server.rs"]
mod bucket_server;
mod fleet;
mod hidden;
mod joining;
mod leading;
mod loopback;
mod members;
mod observed;
mod onward;
mod outlive;
mod process;
mod restarts;
mod segments;
mod simulator;
mod simulator_faults;
mod simulator_fleet;
mod simulator_weights;
mod toy;
mod transfer;

/// As in the program: lives in virtual time allocate all the time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
