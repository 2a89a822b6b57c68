//! `obelysk-bench`: the benchmarks that only Obelysk's developers use. Those for users are in
//! `obelysk bench`.

mod cluster;
mod compare_builds;
mod compare_llama;
mod count;
mod estimate;
mod gates;
mod output;
mod program;
mod scheduler;
mod times;
mod transfer;

use anyhow::Result;
use clap::{Parser, Subcommand};
use core::ffi::c_long;
use libmimalloc_sys::{
    mi_option_arena_purge_immediate_size, mi_option_purge_delay, mi_option_remap_threshold,
    mi_option_set,
};
use obelysk_net::transport::Transport;
use obelysk_runtime::models::home::HomeFolder;
use output::Out;
use std::path::PathBuf;
use std::process::ExitCode;
use tempfile::TempDir;

// Times are comparable with those of `obelysk` only with its allocator.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Milliseconds before freed memory goes back to the kernel: longer than the pause between proofs.
const PURGE_DELAY_MS: c_long = 60_000;

/// Benchmarks for Obelysk's developers.
#[derive(Debug, Parser)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// The home folder of obelysk, for models and caches.
    #[arg(long, global = true, value_name = "DIR")]
    home: Option<PathBuf>,
    /// Print the result as JSON.
    #[arg(long, global = true)]
    json: bool,
    /// The transport of `transfer`: udp or tcp.
    #[arg(long, global = true)]
    transport: Option<Transport>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Estimate the time of one layer on a GPU such as h100, without using one. Needs NVRTC.
    Estimate(estimate::EstimateArgs),
    /// Write the estimates for every GPU, in the format of configs/layer-times.toml. Needs NVRTC,
    /// and takes minutes.
    Times {
        /// The file to write.
        file: PathBuf,
    },
    /// Count the GPU launches and copies for a shape of any size, without computing anything.
    Count(count::CountArgs),
    /// Prove with a registered model on an emulated GPU, and compare with the CPU. Needs NVRTC.
    Emulate(count::EmulateArgs),
    /// Measure the cost of proving Blake2s compressions and field products in a gate circuit.
    Gates(gates::GatesArgs),
    /// Measure the overhead of a local cluster over a single process, and check that their proofs
    /// are identical.
    Cluster(cluster::ClusterArgs),
    /// Measure the scheduler's latency per event on a simulated fleet.
    Scheduler(scheduler::SchedulerArgs),
    /// Compare blob transfer throughput with a plain TCP copy, with and without network delay.
    Transfer(transfer::TransferArgs),
    /// Run `obelysk bench layer` of two binaries alternately, and compare their CPU times.
    CompareBuilds(compare_builds::CompareBuildsArgs),
    /// Run `obelysk bench generate` and llama.cpp alternately, and compare their rates.
    CompareLlama(compare_llama::CompareLlamaArgs),
}

fn main() -> ExitCode {
    retain_freed_buffers();
    match run(Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: Cli) -> Result<()> {
    cli.transport
        .unwrap_or(Transport::Auto)
        .set_process_default();
    let out = &Out { json: cli.json };
    let home = &HomeFolder::find(cli.home)?;
    match &cli.command {
        Command::Estimate(args) => estimate::run(out, home, args),
        Command::Times { file } => times::run(out, home, file),
        Command::Count(args) => count::run(out, home, args),
        Command::Emulate(args) => count::emulate(out, home, args),
        Command::Gates(args) => gates::run(out, home, args),
        Command::Cluster(args) => cluster::run(out, home, args),
        Command::Scheduler(args) => scheduler::run(out, args),
        Command::Transfer(args) => transfer::run(out, args),
        Command::CompareBuilds(args) => compare_builds::run(out, home, args),
        Command::CompareLlama(args) => compare_llama::run(out, home, args),
    }
}

/// Makes the allocator reuse large buffers, as `obelysk` does, so that a proof pays for no more page
/// faults here than there.
fn retain_freed_buffers() {
    for (option, value) in [
        (mi_option_arena_purge_immediate_size, c_long::MAX / 1024),
        (mi_option_remap_threshold, 0),
        (mi_option_purge_delay, PURGE_DELAY_MS),
    ] {
        // SAFETY: the call stores one integer in the allocator's table of options, and no other
        // thread has started.
        unsafe { mi_option_set(option, value) }
    }
}

/// Returns the folder in which the interpreter's PTX is cached.
fn kernel_cache(home: &HomeFolder) -> PathBuf {
    home.cache().join("ptx")
}

/// Creates a folder on the home folder's disk, since trees may not fit the system's temporary one.
fn scratch_folder(home: &HomeFolder) -> std::io::Result<TempDir> {
    std::fs::create_dir_all(home.root())?;
    tempfile::Builder::new()
        .prefix(".bench-")
        .tempdir_in(home.root())
}
