//! Implements `obelysk bench --device cuda:0`, which times each proving phase on a GPU. It compares
//! the times with the GPU's ceilings (peak rates measured in the same run) and with this machine's
//! CPU, whose proof must be byte-identical.

use super::args::BenchArgs;
use super::{PHASES, PHASES_WITHOUT_CEILING};
use crate::cli::common::device;
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size};
use obelysk_coordinator::bench::spans::{Spans, record};
use obelysk_coordinator::bench::{Model, input_variant};
use obelysk_cuda::ceilings::{Ceilings, Work, recomputed_symbols, work};
use obelysk_cuda::metered::{Metered, Times};
use obelysk_cuda::{BenchmarkSize, CudaBackend, Device, attempt};
use obelysk_node::DeviceChoice;
use obelysk_protocol::circuit::{PublicInput, build_with_form, exp_tables};
use obelysk_protocol::verifier::proof::Proof;
use obelysk_runtime::models::model_folder::{ModelFolder, ModelFolderError};
use obelysk_runtime::proving::local_prover::{self, MeteredProver};
use obelysk_shard::job::JobError;
use obelysk_shard::local::Phases;
use obelysk_shard::registration::{Codewords, committed_bytes, oracle_path};
use serde::Serialize;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::time::Instant;

/// Number of timed proofs, of which the median is reported. They follow a warm-up proof that
/// compiles kernels and reads weights.
const RUNS: u32 = 3;
/// Number of kernels printed, slowest first. `--json` lists all of them.
const MAX_PRINTED_KERNELS: usize = 12;

/// Timings of one proving phase at one token count.
#[derive(Debug, Serialize)]
struct PhaseTiming {
    phase: &'static str,
    /// Median wall time on the GPU.
    seconds: f64,
    /// Time spent in kernels and copies, by the GPU's clock.
    card_seconds: f64,
    /// Minimum possible time at the GPU's ceilings. Null for phases without a ceiling.
    least_seconds: Option<f64>,
    /// Name of the ceiling that determines that minimum.
    bound: Option<&'static str>,
    /// `least_seconds / seconds`.
    fraction: Option<f64>,
    /// Wall time on the CPU, using all cores.
    processor_seconds: f64,
}

/// Time spent in one kernel, or in copies, within a tracing span.
#[derive(Debug, Serialize)]
struct KernelTiming {
    span: &'static str,
    kernel: &'static str,
    seconds: f64,
    count: usize,
    bytes: usize,
}

/// Results for one token count.
#[derive(Debug, Serialize)]
struct Row {
    tokens: usize,
    /// Median wall time of the whole proof on the GPU.
    seconds: f64,
    /// Wall time of the whole proof on the CPU, using all cores.
    processor_seconds: f64,
    proof_bytes: usize,
    phases: Vec<PhaseTiming>,
    calls: Vec<KernelTiming>,
}

/// Runs `bench` on the GPU selected by `choice`.
pub(crate) fn run(
    out: &Out,
    home: &Home,
    args: &BenchArgs,
    choice: &DeviceChoice,
) -> Result<(), Failure> {
    // Open the GPU first, so that a missing one is reported before the model is read.
    let gpus = device::open(home, choice)?;
    device::print_gpus(out, &gpus);
    let Ok([gpu]) = <[_; 1]>::try_from(gpus) else {
        return Err(Failure::input(
            "only one GPU can be benchmarked at a time: run with --device cuda:0, then with cuda:1",
        ));
    };
    let on_gpu = obelysk_sdk::RegisterOptions::default().device(choice.clone());
    let folder = crate::cli::model::register::open_with(out, home, &args.model, on_gpu)
        .and_then(crate::cli::model::register::with_weights)?;
    let facts = gpu.facts();
    let (ceilings, rows) = measure(
        out,
        &folder,
        gpu,
        local_prover::load_metered_gpu,
        &args.tokens,
        RUNS,
        BenchmarkSize::for_device(&facts),
    )?;
    out.json(&serde_json::json!({
        "device": facts.name, "architecture": facts.architecture, "ceilings": ceilings, "rows": rows,
    }));
    Ok(())
}

/// Loads a model onto a device.
type ModelLoader<D> = fn(
    CudaBackend<Metered<D>>,
    &ModelFolder,
    usize,
) -> Result<Box<dyn MeteredProver>, ModelFolderError>;

/// Measures a device's ceilings, then times `runs` proofs on it for each token count.
fn measure<D: Device>(
    out: &Out,
    folder: &ModelFolder,
    device: D,
    load: ModelLoader<D>,
    tokens: &[usize],
    runs: u32,
    benchmark_size: BenchmarkSize,
) -> Result<(Ceilings, Vec<Row>), Failure> {
    let tile_bytes =
        obelysk_shard::group::weight_cache_bytes(device.facts().budget, &folder.registered);
    let backend = CudaBackend::new(Metered::new(device));
    let spinner = out.spinner("measuring the GPU's ceilings");
    let ceilings = backend.ceilings(benchmark_size, RandomState::new().hash_one(0))?;
    spinner.finish_and_clear();
    print_ceilings(out, &ceilings);
    let gpu_prover = load(backend, folder, tile_bytes)?;
    let model: Model = folder.load()?;
    let measure_length = |&tokens: &usize| {
        let row = measure_row(out, folder, &*gpu_prover, &model, &ceilings, tokens, runs)?;
        print_row(out, &row);
        Ok::<_, Failure>(row)
    };
    let rows = tokens
        .iter()
        .map(measure_length)
        .collect::<Result<_, _>>()?;
    Ok((ceilings, rows))
}

/// A proof with its wall time and its spans.
struct TimedProof {
    bytes: Vec<u8>,
    seconds: f64,
    spans: Spans,
}

fn time_proof(
    prove: impl FnOnce() -> Result<(Proof, Phases), JobError>,
) -> Result<TimedProof, Failure> {
    let start = Instant::now();
    let (outcome, spans) = record(prove);
    let seconds = start.elapsed().as_secs_f64();
    Ok(TimedProof {
        bytes: outcome?.0.write(),
        seconds,
        spans,
    })
}

fn measure_row(
    out: &Out,
    folder: &ModelFolder,
    gpu_prover: &dyn MeteredProver,
    model: &Model,
    ceilings: &Ceilings,
    tokens: usize,
    runs: u32,
) -> Result<Row, Failure> {
    let spinner = out.spinner(format!("proving {tokens} tokens on the GPU and on the CPU"));
    let prove_one = |number| {
        attempt(|| {
            let input = input_variant(model, tokens, number)?;
            time_proof(|| gpu_prover.prove(&input))
        })?
    };
    prove_one(0)?;
    let timed_runs = (1..=runs).map(prove_one).collect::<Result<Vec<_>, _>>()?;
    // Per-kernel timing needs a separate run, because the timing marks between kernels add
    // overhead.
    gpu_prover.start();
    let metered_proof = prove_one(runs + 1)?;
    let times = gpu_prover.stop()?;
    let input = input_variant(model, tokens, runs + 1)?;
    // The reference proof from the CPU, which `bench` verifies when run without a device.
    let cpu_proof = time_proof(|| local_prover::prove(model, &input))?;
    spinner.finish_and_clear();
    if metered_proof.bytes != cpu_proof.bytes {
        let text = "the GPU's proof differs from the CPU's: do not use this GPU, and report this \
                    with the driver version";
        return Err(Failure {
            code: Code::Internal,
            error: anyhow::anyhow!(text),
        });
    }
    let work_by_phase = phase_work(folder, model, &input)?;
    let phase = |&phase: &&'static str| {
        let seconds = median(
            timed_runs
                .iter()
                .map(|p| p.spans.phase_seconds(phase))
                .collect(),
        );
        let bound = work_by_phase.get(phase).map(|w| w.min_seconds(ceilings));
        PhaseTiming {
            phase,
            seconds,
            card_seconds: times
                .iter()
                .filter(|((span, _), _)| is_in_phase(span, phase))
                .map(|(_, s)| s.seconds)
                .sum(),
            least_seconds: bound.map(|b| b.0),
            bound: bound.map(|b| b.1),
            fraction: bound.map(|b| b.0 / seconds),
            processor_seconds: cpu_proof.spans.phase_seconds(phase),
        }
    };
    Ok(Row {
        tokens,
        seconds: median(timed_runs.iter().map(|p| p.seconds).collect()),
        processor_seconds: cpu_proof.seconds,
        proof_bytes: cpu_proof.bytes.len(),
        phases: PHASES
            .iter()
            .chain(&PHASES_WITHOUT_CEILING)
            .map(phase)
            .collect(),
        calls: kernel_timings(&times),
    })
}

/// Returns whether a span is the given phase or one of its parts.
fn is_in_phase(span: &str, phase: &str) -> bool {
    span.split('.').next() == Some(phase)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}

/// Sums the work of all segments by phase. Each segment's work depends on `row_log`, the log2 of a
/// committed row's length, and on `blowup_log`, the log2 of the code's expansion factor.
fn phase_work(
    folder: &ModelFolder,
    model: &Model,
    input: &PublicInput,
) -> Result<BTreeMap<&'static str, Work>, Failure> {
    let descriptor = &model.registered.descriptor;
    let exponential_tables = exp_tables();
    let mut sums = BTreeMap::new();
    let segments = model.registered.segments(input);
    for segment in 0..segments.count() {
        let form = model.registered.layer_form(input.tokens());
        let circuit = build_with_form(descriptor, &exponential_tables, input, segment, form)?;
        for (phase, segment_work) in work(
            &circuit,
            usize::from(descriptor.row_log()),
            usize::from(descriptor.blowup_log()),
        ) {
            let sum: &mut Work = sums.entry(phase).or_default();
            *sum = sum.plus(&segment_work);
        }
        let segment = segments.registered(segment);
        let stored_bytes =
            std::fs::metadata(oracle_path(&folder.path, segment)).map_or(0, |file| file.len());
        if stored_bytes < committed_bytes(descriptor, Codewords::Kept, segment) {
            let sum: &mut Work = sums.entry("open").or_default();
            let queries = usize::from(model.registered.security.queries);
            *sum = sum.plus(&recomputed_symbols(
                &circuit,
                descriptor.weight_digits(),
                queries,
            ));
        }
    }
    Ok(sums)
}

/// Lists the kernel timings, slowest first.
fn kernel_timings(times: &Times) -> Vec<KernelTiming> {
    let to_timing = |(&(span, kernel), stats): (
        &(&'static str, &'static str),
        &obelysk_cuda::metered::CallStats,
    )| KernelTiming {
        span,
        kernel,
        seconds: stats.seconds,
        count: stats.count,
        bytes: stats.bytes,
    };
    let mut timings: Vec<KernelTiming> = times.iter().map(to_timing).collect();
    timings.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
    timings
}

fn print_ceilings(out: &Out, ceilings: &Ceilings) {
    out.heading("GPU ceilings (measured peak rates)");
    let giga = |v: f64, unit: &str| format!("{:.1} G {unit}/s", v / 1e9);
    out.field("copy", giga(ceilings.copy_bytes, "bytes read and written"));
    out.field("int8 dot products", giga(ceilings.dot_products, "products"));
    out.field(
        "int8 tensor cores",
        ceilings
            .tensor_products
            .map_or_else(|| "none".to_owned(), |v| giga(v, "products")),
    );
    out.field(
        "multiplications",
        giga(ceilings.multiplications, "32-bit products"),
    );
    out.field("Blake2s", giga(ceilings.hashes, "blocks"));
}

fn print_row(out: &Out, row: &Row) {
    out.heading(&format!("{} tokens", row.tokens));
    out.line(
        "  phase         wall s      GPU s   at ceiling              fraction           CPU s",
    );
    for phase in &row.phases {
        let min_seconds = phase
            .least_seconds
            .map_or_else(|| "-".to_owned(), |s| format!("{s:.5}"));
        let fraction = phase
            .fraction
            .map_or_else(|| "-".to_owned(), |f| format!("{:.0}%", f * 100.0));
        let bound = phase.bound.unwrap_or_default();
        let cpu = phase.processor_seconds;
        let times = format!(
            "{:>8.4}   {:>8.4}   {min_seconds:>10} {bound:<10}",
            phase.seconds, phase.card_seconds
        );
        out.line(format_args!(
            "  {:<10} {times}   {fraction:>8}   {cpu:>13.4}",
            phase.phase
        ));
    }
    out.line("  slowest kernels           span             seconds    calls      copied");
    for timing in row.calls.iter().take(MAX_PRINTED_KERNELS) {
        let copied = if timing.bytes == 0 {
            "-".to_owned()
        } else {
            format_size(timing.bytes as u64)
        };
        out.line(format_args!(
            "  {:<25} {:<15} {:>8.4} {:>8}   {copied:>9}",
            timing.kernel, timing.span, timing.seconds, timing.count
        ));
    }
    let gpu_seconds = row.seconds;
    let cpu_seconds = row.processor_seconds;
    out.field(
        "whole proof",
        format_args!(
            "{gpu_seconds:.3} s, {cpu_seconds:.3} s on the CPU, {:.1}x",
            cpu_seconds / gpu_seconds
        ),
    );
    out.field(
        "proof",
        format_args!(
            "{}, identical to the CPU's",
            format_size(row.proof_bytes as u64)
        ),
    );
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use obelysk_model::toy::{self, Int16Toy};
    use obelysk_protocol::verifier::registered::SecurityParams;
    use obelysk_runtime::{NodeBackend, NodeSuite};
    use obelysk_shard::registration::register;
    use obelysk_test_gpu::host::Host;
    use std::path::Path;

    /// Few queries and little grinding, which takes seconds on an emulated GPU.
    pub(crate) const TOY_SECURITY: SecurityParams = SecurityParams {
        queries: 12,
        g_seed: 3,
        g_fold: 2,
        g_query: 4,
        ..SecurityParams::standard(1)
    };

    /// Returns an emulated GPU. Without NVRTC, it prints a skip notice and returns `None`, or
    /// panics if `REQUIRE_KERNELS` is `1`.
    pub(crate) fn emulated_gpu() -> Option<Host> {
        // The integration tests cache their kernels there too.
        let cache = obelysk_test_support::target_tmp();
        match Host::new(&cache, 0) {
            Ok(device) => Some(device),
            Err(error) => {
                assert!(
                    std::env::var("REQUIRE_KERNELS").as_deref() != Ok("1"),
                    "REQUIRE_KERNELS=1, and {error}"
                );
                println!("SKIPPED, nothing was measured: {error}");
                None
            }
        }
    }

    /// Registers a decoder without layers. Its head goes through every phase of a proof.
    fn register_toy(folder: &Path) -> ModelFolder {
        let model = toy::int16(&Int16Toy {
            layers: 0,
            ..Int16Toy::default()
        });
        model.save(folder, None).unwrap();
        let backend = NodeBackend::default();
        let registered =
            register::<NodeSuite, _>(&backend, &model, TOY_SECURITY, [0; 32], folder, &|_| ());
        std::fs::write(folder.join("registered.obr"), registered.unwrap().write()).unwrap();
        ModelFolder::open::<NodeSuite>(folder).unwrap()
    }

    /// Running the kernels on the CPU gives no meaningful timings, but exercises the whole command.
    #[test]
    #[ignore = "slow"]
    fn phases_are_measured_on_any_device() {
        let Some(device) = emulated_gpu() else { return };
        let dir = tempfile::tempdir().unwrap();
        let folder = register_toy(dir.path());
        let benchmark_size = BenchmarkSize {
            bytes: 1 << 12,
            blocks: 1,
            rounds: 2,
            runs: 1,
        };
        let (_, rows) = measure(
            &Out::new(true),
            &folder,
            device,
            local_prover::load_metered,
            &[4],
            1,
            benchmark_size,
        )
        .unwrap();
        let [row] = rows.as_slice() else {
            panic!("expected one row for one token count")
        };
        let phases_with_ceiling = row
            .phases
            .iter()
            .filter(|p| p.fraction.is_some_and(|f| f > 0.0 && f.is_finite()));
        assert_eq!(phases_with_ceiling.count(), PHASES.len(), "{row:?}");
        assert!(
            row.phases
                .iter()
                .take(PHASES.len())
                .all(|p| p.card_seconds > 0.0 && p.processor_seconds > 0.0),
            "{row:?}"
        );
        assert!(
            row.calls
                .iter()
                .any(|c| c.span == "products.weights" && c.kernel == "fold_packed"),
            "{:?}",
            row.calls
        );
        assert!(
            row.calls
                .iter()
                .all(|c| (c.bytes > 0) == ["upload", "download"].contains(&c.kernel)),
            "{:?}",
            row.calls
        );
    }
}
