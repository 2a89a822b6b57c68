//! Compares the kernel rates of `obelysk bench` with Plonky3's and stwo's, on one core. The sizes
//! and the method are those of `shard/src/ceilings.rs`. Start it with `tests/peers/run`.

mod plonky3;
mod s_two;

use cpu_time::ProcessTime;
use std::error::Error;
use std::process::{Command, Stdio};

// The peers get the allocator that Obelysk has.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const COLUMNS: usize = 16;
const MESSAGE_LOG: usize = 13;
const CODEWORD_LOG: usize = 15;
const FRACTIONS_LOG: usize = 16;
const RUNS: usize = 8;
const REPETITIONS: usize = 5;

/// Returns the best number of items per core-second. Copying the input is not timed.
fn best_rate<I: Clone, O>(items: usize, input: &I, run: impl Fn(I) -> O) -> f64 {
    let time_once = |_| {
        let input = input.clone();
        let start = ProcessTime::now();
        std::hint::black_box(run(input));
        start.elapsed().as_secs_f64()
    };
    let times = (0..REPETITIONS).map(|_| (0..RUNS).map(time_once).sum());
    (RUNS * items) as f64 / times.fold(f64::INFINITY, f64::min)
}

/// Returns an arbitrary number below 2^30.
fn sample(index: usize) -> u32 {
    (index as u32 + 1).wrapping_mul(2_654_435_761) >> 2
}

fn main() -> Result<(), Box<dyn Error>> {
    let program = std::env::args().nth(1).ok_or("name the obelysk program")?;
    let output = Command::new(program)
        .args(["bench", "--model", "pocket", "--tokens", "1", "--json"])
        .stderr(Stdio::inherit())
        .output()?;
    if !output.status.success() {
        return Err("obelysk bench failed".into());
    }
    let report: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    println!("| kernel | peer | Obelysk, ns | peer, ns | ratio |\n|---|---|---|---|---|");
    for (kernel, key, peer, rate) in [
        ("encoding", "fft_cells", "Plonky3", plonky3::encode()),
        ("encoding", "fft_cells", "stwo", s_two::encode()),
        (
            "Merkle tree",
            "merkle_cells",
            "Plonky3, Keccak",
            plonky3::merkle(),
        ),
        ("LogUp", "logup_fractions", "stwo", s_two::logup()),
    ] {
        let ours = report["ceilings"][key]
            .as_f64()
            .ok_or("the report lacks a rate")?;
        println!(
            "| {kernel} | {peer} | {:.1} | {:.1} | {:.2} |",
            1e9 / ours,
            1e9 / rate,
            rate / ours
        );
    }
    Ok(())
}
