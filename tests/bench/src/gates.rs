//! Implements `gates`, which measures what a hash and a product cost to prove in a
//! gate circuit.

use crate::output::{Out, format_size};
use anyhow::{Result, anyhow};
use clap::{Args, value_parser};
use obelysk_coordinator::bench::spans;
use obelysk_cuda::CudaBackend;
use obelysk_cuda::gpu::Gpu;
use obelysk_gates::circuit::GateCircuit;
use obelysk_gates_prover::{prove, workload};
use obelysk_net::usage;
use obelysk_node::DeviceChoice;
use obelysk_runtime::models::home::HomeFolder;
use obelysk_runtime::proving::device::describe;
use obelysk_runtime::{NodeBackend, NodeSuite};
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Instant;

/// The phases of a proof, in order. `key` commits to the wiring.
const PHASES: [&str; 8] = [
    "record", "key", "witness", "encode", "logup", "final", "open", "grind",
];
const SEED: u32 = 1;

/// Arguments of `gates`.
#[derive(Debug, Args)]
pub struct GatesArgs {
    /// Number of Blake2s compressions in the first proof; 0 skips it.
    #[arg(long, default_value_t = 1 << 15, value_parser = value_parser!(u32).range(..=1 << 17))]
    compressions: u32,
    /// Number of QM31 products in the second proof; 0 skips it.
    #[arg(long, default_value_t = 1 << 22, value_parser = value_parser!(u32).range(..=1 << 24))]
    products: u32,
    /// Device that proves: `cpu`, or `cuda:N` for GPU N.
    #[arg(long, default_value = "cpu")]
    device: String,
}

/// Measurements of one proof.
#[derive(Debug, Serialize)]
struct Row {
    compressions: u32,
    products: u32,
    /// Committed cells, with the fixed ones.
    cells: u64,
    /// Fractions on the bus.
    leaves: u64,
    seconds: f64,
    core_seconds: f64,
    phase_core_seconds: BTreeMap<&'static str, f64>,
    proof_bytes: usize,
    proof_blake3: String,
    verify_seconds: f64,
}

/// Runs `gates`.
pub fn run(out: &Out, home: &HomeFolder, args: &GatesArgs) -> Result<()> {
    let device: DeviceChoice = args.device.parse().map_err(anyhow::Error::msg)?;
    let mut gpus = device.open(&home.kernel_cache())?;
    if gpus.len() > 1 {
        return Err(anyhow!("this benchmark uses one GPU: give --device cuda:N",));
    }
    gpus.iter().for_each(|gpu| out.field("GPU", describe(gpu)));
    let gpu = gpus.pop().map(CudaBackend::new);
    let mut rows = Vec::new();
    for (name, compressions, products) in [
        ("Blake2s compressions", args.compressions, 0),
        ("QM31 products", 0, args.products),
    ] {
        if let count @ 1.. = compressions + products {
            out.heading(&format!("{name}: {count}"));
            let row = measure(gpu.as_ref(), compressions, products)?;
            print_row(out, &row, count.into());
            rows.push(row);
        }
    }
    let peak_memory_bytes = usage::peak_memory_bytes();
    out.field("peak memory", format_size(peak_memory_bytes));
    out.json(&serde_json::json!({ "rows": rows, "peak_memory_bytes": peak_memory_bytes }));
    Ok(())
}

fn measure(gpu: Option<&CudaBackend<Gpu>>, compressions: u32, products: u32) -> Result<Row> {
    let started = Instant::now();
    let cpu_before = usage::cpu_time();
    let (proved, spans) = spans::record(|| -> Result<_> {
        let record = || workload::record(compressions as usize, products as usize, SEED);
        let recording = tracing::info_span!("record").in_scope(record)?;
        let shape = recording.shape();
        let output = *recording.output();
        let proof = match gpu {
            None => prove::<NodeSuite, _>(&NodeBackend::default(), recording),
            Some(gpu) => obelysk_cuda::attempt(|| prove::<NodeSuite, _>(gpu, recording))?,
        };
        Ok((shape, output, proof?))
    });
    let (shape, output, proof) = proved?;
    let seconds = started.elapsed().as_secs_f64();
    let core_seconds = (usage::cpu_time() - cpu_before).as_secs_f64();

    let started = Instant::now();
    obelysk_gates::verify::<NodeSuite>(&proof.key, &output, &proof.bytes)?;
    let verify_seconds = started.elapsed().as_secs_f64();
    let circuit = GateCircuit::new(shape, &output);
    let leaves = circuit.whole().leaves();
    Ok(Row {
        compressions,
        products,
        cells: circuit.whole().placement().1,
        leaves: leaves.iter().map(|block| 1 << block.log_size).sum(),
        seconds,
        core_seconds,
        phase_core_seconds: PHASES
            .map(|phase| (phase, spans.phase_core_seconds(phase)))
            .into(),
        proof_bytes: proof.bytes.len(),
        proof_blake3: blake3::hash(&proof.bytes).to_string(),
        verify_seconds,
    })
}

fn print_row(out: &Out, row: &Row, count: u64) {
    let each_us = 1e6 * row.core_seconds / count as f64;
    let [cells, leaves] = [row.cells, row.leaves].map(|total| total / count);
    out.field(
        "each",
        format_args!("{each_us:.2} core-µs, {cells} cells, {leaves} lookups"),
    );
    out.field(
        "time",
        format_args!("{:.2} s, {:.2} core-s", row.seconds, row.core_seconds),
    );
    let phases = PHASES.map(|phase| format!("{phase} {:.2}", row.phase_core_seconds[phase]));
    out.field("core-s by phase", phases.join(", "));
    let size = format_size(row.proof_bytes as u64);
    out.field(
        "proof",
        format_args!("{size}, verified in {:.1} ms", 1e3 * row.verify_seconds),
    );
}
