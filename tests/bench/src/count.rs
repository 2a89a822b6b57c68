//! Implements `count` and `emulate`, which count the kernel launches, copies and memory that a proof
//! needs on a GPU, without using one. The emulated GPU runs on the CPU, so no timings are reported.

use crate::output::{Out, format_size};
use anyhow::{Result, ensure};
use clap::Args;
use obelysk_coordinator::bench::{Model, RandomLayers, bench_input, blank_registration};
use obelysk_cuda::estimate::DEFAULT_BUDGET_BYTES;
use obelysk_cuda::groups::form_groups;
use obelysk_cuda::{CudaBackend, attempt};
use obelysk_model::random_model::Shape;
use obelysk_model::source::WEIGHT_BYTES;
use obelysk_model::{StoredModel, WeightSource as _};
use obelysk_protocol::circuit::encode::encode;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::verifier::aggregate::check_input;
use obelysk_runtime::NodeSuite;
use obelysk_runtime::models::home::HomeFolder;
use obelysk_runtime::proving::local_prover;
use obelysk_shard::group::weight_cache_bytes;
use obelysk_shard::job::{JobError, LoadedModel};
use obelysk_test_gpu::counts::{
    CountedProof, GpuCounts, SegmentCounts, count_groups, prove_counted,
};
use obelysk_test_gpu::estimate::write_blank_tree;
use obelysk_test_gpu::host::{Counts, DriverCalls, Host};
use serde::Serialize;

/// Arguments of `count`.
#[derive(Debug, Args)]
pub struct CountArgs {
    #[command(flatten)]
    layers: RandomLayers,
    /// Memory of each GPU, in GiB [default: 128, as on an H200].
    #[arg(long, value_name = "GIB", value_parser = clap::value_parser!(u32).range(1..=4096))]
    gpu_gib: Option<u32>,
    /// Numbers of GPUs to split each segment across, separated by commas.
    #[arg(long, value_name = "GPUS", value_delimiter = ',', default_value = "1", value_parser = clap::value_parser!(u32).range(1..=64))]
    split: Vec<u32>,
}

/// Arguments of `emulate`.
#[derive(Debug, Args)]
pub struct EmulateArgs {
    /// A registered model's name or folder.
    #[arg(long)]
    model: String,
    /// Token counts, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "8")]
    tokens: Vec<usize>,
}

type EmulatedModel = LoadedModel<NodeSuite, CudaBackend<Host>>;

/// Counts for one proof on GPUs that start with nothing cached.
#[derive(Debug, Serialize)]
struct Row {
    tokens: usize,
    /// Highest peak memory use of any GPU.
    gpu_bytes: usize,
    /// Counts per segment, summed over all GPUs.
    segments: Vec<SegmentCounts>,
    /// Counts per GPU.
    gpus: Vec<GpuCounts>,
    /// Driver calls per segment, including the frees, summed over all GPUs.
    driver_calls: Vec<usize>,
}

/// Runs the GPU kernels on the CPU, and checks that the proof equals the CPU backend's.
pub fn emulate(out: &Out, home: &HomeFolder, args: &EmulateArgs) -> Result<()> {
    let folder = home.open(&args.model)?;
    let model: Model = folder.load()?;
    let host = Host::new(&crate::kernel_cache(home), 0)?;
    let mut rows = Vec::new();
    for &tokens in &args.tokens {
        let input = bench_input(&model, tokens)?;
        let emulated_model = folder.load_with_limits(
            WEIGHT_BYTES / 2,
            weight_cache_bytes(DEFAULT_BUDGET_BYTES, &folder.registered),
            &|_| (),
        )?;
        let (proof, row) = count_operations(
            out,
            vec![host.with_budget(DEFAULT_BUDGET_BYTES)],
            &emulated_model,
            &input,
            prove_counted,
        )?;
        let proof = proof.write();
        ensure!(
            proof == local_prover::prove(&model, &input)?.0.write(),
            "the emulated GPU's proof differs from the CPU's"
        );
        out.field(
            "proof",
            format_args!(
                "{}, identical to the CPU's",
                format_size(proof.len() as u64)
            ),
        );
        rows.push(row);
    }
    out.json(&serde_json::json!({ "rows": rows }));
    Ok(())
}

/// Counts operations for layers of a given shape, without running any kernel.
pub fn run(out: &Out, home: &HomeFolder, args: &CountArgs) -> Result<()> {
    let CountArgs {
        layers: args,
        gpu_gib,
        split,
    } = args;
    let shape = args.checked_shape()?;
    ensure!(
        args.inherited_tokens.is_none(),
        "a continued proof is not counted: use `estimate`"
    );
    let budget = gpu_gib.map_or(DEFAULT_BUDGET_BYTES, |gib| (gib as usize) << 30);
    let mut models = Vec::new();
    for &layers in &args.layers {
        let source = args.random_model(&Shape {
            layers,
            vocab: args.vocab,
            ..shape
        })?;
        let dir = crate::scratch_folder(home)?;
        let registered = blank_registration(home, &args.register_options(), &source)?;
        source.save_seed(dir.path())?;
        // The layout chooses the row length and the code rate.
        std::fs::write(
            dir.path().join("descriptor.bin"),
            encode(&registered.descriptor),
        )?;
        // A counting device returns zeros, so it cannot open real commitments.
        for group in 0..registered.groups().count() {
            write_blank_tree(&registered, group, dir.path())?;
        }
        let mut rows = Vec::new();
        for &tokens in &args.tokens {
            // No kernel runs, so the LM head always predicts token 0.
            let ids = (0..tokens as u32)
                .map(|i| i % args.vocab)
                .chain([0])
                .collect();
            let input = PublicInput {
                ids,
                sequences: vec![Sequence::greedy(tokens as u32, 1)],
                output: Vec::new(),
            };
            check_input(source.descriptor(), &input)?;
            for &gpus in split {
                let gpus = gpus as usize;
                let model = LoadedModel::with_tile_limit(
                    registered.clone(),
                    StoredModel::open(dir.path(), 0)?,
                    dir.path().to_owned(),
                    weight_cache_bytes(gpus * budget, &registered),
                );
                // `usize::MAX` is the number of the copy at which the simulated link between the
                // GPUs fails, so it never does.
                let devices = Host::counting()
                    .with_budget(budget)
                    .linked_devices(gpus, usize::MAX);
                rows.push(count_operations(out, devices, &model, &input, count_groups)?.1);
            }
        }
        models.push(serde_json::json!({ "layers": layers, "groups": registered.groups().count(), "rows": rows }));
    }
    out.json(&serde_json::json!({ "shape": args.shape, "models": models }));
    Ok(())
}

fn count_operations<P>(
    out: &Out,
    devices: Vec<Host>,
    model: &EmulatedModel,
    input: &PublicInput,
    prove: impl Fn(
        &CudaBackend<Host>,
        &EmulatedModel,
        &PublicInput,
    ) -> Result<CountedProof<P>, JobError>,
) -> Result<(P, Row)> {
    let backend = form_groups(devices, usize::MAX).swap_remove(0);
    let spinner = out.spinner(format!("counting {} tokens", input.tokens()));
    let outcome = attempt(|| prove(&backend, model, input));
    spinner.finish_and_clear();
    let CountedProof {
        proof,
        segments,
        gpus,
        calls,
        ..
    } = outcome??;
    let gpu_bytes = gpus.iter().map(|gpu| gpu.gpu_bytes).max().unwrap_or(0);
    let row = Row {
        tokens: input.tokens(),
        gpu_bytes,
        segments,
        gpus,
        driver_calls: calls.iter().map(DriverCalls::total).collect(),
    };
    print_row(out, &row);
    Ok((proof, row))
}

fn print_row(out: &Out, row: &Row) {
    let gpu_suffix = if row.gpus.len() > 1 {
        format!(", total over {} GPUs", row.gpus.len())
    } else {
        String::new()
    };
    out.heading(&format!("{} tokens{gpu_suffix}", row.tokens));
    out.line(
        "  segment  launches  driver calls   waits      copied vs minimum  uploaded twice  \
         committed twice  encoded twice",
    );
    for (segment, stats) in row.segments.iter().enumerate() {
        let launches = stats.counts.launches;
        let calls = row.driver_calls[segment];
        let waits = stats.counts.waits;
        let copy_ratio = stats.counts.copied_bytes() as f64 / stats.fewest_bytes as f64;
        let bytes = [
            stats.counts.copied_bytes(),
            stats.counts.uploaded_twice_bytes,
            stats.committed_twice_bytes,
            stats.encoded_twice_bytes,
        ];
        let [copied, uploaded, committed, encoded] = bytes.map(|bytes| format_size(bytes as u64));
        out.line(format_args!(
            "  {segment:>7} {launches:>9} {calls:>13} {waits:>7} {copied:>11} {copy_ratio:>9.2}x \
             {uploaded:>15} {committed:>16} {encoded:>14}"
        ));
    }
    out.field(
        "GPU memory",
        format_args!("{} at peak", format_size(row.gpu_bytes as u64)),
    );
    if row.gpus.len() > 1 {
        print_gpus(out, &row.gpus);
    }
}

fn print_gpus(out: &Out, gpus: &[GpuCounts]) {
    out.line(
        "   GPU    peak memory   in the first layer: launches   waits   committed     written   \
         sends        sent",
    );
    for (number, gpu) in gpus.iter().enumerate() {
        // Segment 0 is the embedding, so segment 1 is the first layer.
        let layer = &gpu.segments[1];
        let bytes = [
            gpu.gpu_bytes,
            layer.committed_bytes,
            layer.allocated_bytes,
            layer.sent_bytes,
        ];
        let [peak_memory, committed, written, sent] = bytes.map(|b| format_size(b as u64));
        let Counts {
            launches,
            waits,
            sends,
            ..
        } = layer;
        out.line(format_args!(
            "  {number:>4} {peak_memory:>14} {launches:>30} {waits:>7} {committed:>11} \
             {written:>11} {sends:>7} {sent:>11}"
        ));
    }
}
