//! Implements `obelysk bench --device shim` and `bench layer --device shim`, which count the kernel
//! launches, copies and memory that a proof needs on a GPU, without using one. The shim is a
//! stand-in for a GPU that runs on the CPU, so no timings are reported.

use super::args::{BenchArgs, LayerArgs};
use super::layer::random_model;
use super::{Model, bench_input, earlier_formats, layout};
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size};
use obelysk_cuda::counts::{
    BUDGET_BYTES, CountedProof, Counts, DriverCalls, GpuCounts, SegmentCounts, count_groups,
    prove_counted_with_calls,
};
use obelysk_cuda::estimate::write_blank_tree;
use obelysk_cuda::groups::form_groups;
use obelysk_cuda::host::Host;
use obelysk_cuda::{CudaBackend, DeviceError, attempt};
use obelysk_model::random_model::Shape;
use obelysk_model::source::WEIGHT_BYTES;
use obelysk_model::{StoredModel, WeightSource};
use obelysk_node::{ModelFolder, NodeSuite, local_prover};
use obelysk_protocol::circuit::encode::encode;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::verifier::aggregate::check_input;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::group::weight_cache_bytes;
use obelysk_shard::job::{JobError, LoadedModel};
use obelysk_shard::registration::Codewords;
use serde::Serialize;
use std::path::Path;

/// The value of `--device` that selects the shim.
pub const DEVICE_NAME: &str = "shim";

type ShimModel = LoadedModel<NodeSuite, CudaBackend<Host>>;

/// Counts for one proof on GPUs that start with nothing cached.
#[derive(Debug, Serialize)]
struct Row {
    tokens: usize,
    /// Highest peak memory use of any GPU.
    card_bytes: usize,
    /// Counts per segment, summed over all GPUs.
    segments: Vec<SegmentCounts>,
    /// Counts per GPU.
    cards: Vec<GpuCounts>,
    /// Driver calls per segment, including the frees, summed over all GPUs.
    driver_calls: Vec<usize>,
}

/// Runs the GPU kernels on the CPU, and checks that the proof equals the CPU backend's. Without
/// NVRTC, only counts.
pub fn run(out: &Out, home: &Home, args: &BenchArgs) -> Result<(), Failure> {
    let folder = crate::cli::model::register::open(out, home, &args.model)
        .and_then(crate::cli::model::register::with_weights)?;
    let model: Model = folder.load()?;
    let host = match Host::new(&home.cache().join("shim"), 0) {
        Err(error @ (DeviceError::NoCompiler | DeviceError::OldCompiler { .. })) => {
            out.note(&format!(
                "operations are counted, but no kernel runs and no proof is compared: {error}"
            ));
            return count_model(out, home, args, &folder, &model);
        }
        host => host?,
    };
    let mut rows = Vec::new();
    for &tokens in &args.tokens {
        let input = bench_input(&model, tokens)?;
        let shim_model = folder.load_with_limits(
            WEIGHT_BYTES / 2,
            weight_cache_bytes(BUDGET_BYTES, &folder.registered),
            &|_| (),
        )?;
        let (proof, row) = count_operations(
            out,
            vec![host.with_budget(BUDGET_BYTES)],
            &shim_model,
            &input,
            prove_counted_with_calls,
        )?;
        let proof = proof.write();
        if proof != local_prover::prove(&model, &input)?.0.write() {
            return Err(Failure {
                code: Code::Internal,
                error: anyhow::anyhow!("the shim's proof differs from the CPU's: report this"),
            });
        }
        out.field(
            "proof",
            format_args!(
                "{}, identical to the CPU's",
                format_size(proof.len() as u64)
            ),
        );
        rows.push(row);
    }
    out.json(&serde_json::json!({ "device": DEVICE_NAME, "rows": rows, "compared": true }));
    Ok(())
}

/// Counts operations for a registered model, without running any kernel.
fn count_model(
    out: &Out,
    home: &Home,
    args: &BenchArgs,
    folder: &ModelFolder,
    model: &Model,
) -> Result<(), Failure> {
    std::fs::create_dir_all(home.root())?;
    let dir = tempfile::Builder::new()
        .prefix(".bench-")
        .tempdir_in(home.root())?;
    let registered = register_blank(
        out,
        &model.registered,
        &*model.model,
        Codewords::default(),
        dir.path(),
    )?;
    let mut rows = Vec::new();
    for &tokens in &args.tokens {
        let mut input = bench_input(model, tokens)?;
        // No kernel runs, so the LM head always predicts token 0.
        input.ids[tokens..].fill(0);
        let counted = LoadedModel::with_tile_limit(
            registered.clone(),
            StoredModel::open(&folder.path, WEIGHT_BYTES / 2)?,
            dir.path().to_owned(),
            weight_cache_bytes(BUDGET_BYTES, &registered),
        );
        let devices = vec![Host::counting().with_budget(BUDGET_BYTES)];
        rows.push(count_only(out, devices, &counted, &input)?);
    }
    out.json(&serde_json::json!({ "device": DEVICE_NAME, "rows": rows, "compared": false }));
    Ok(())
}

/// Counts operations for layers of a given shape, without running any kernel.
pub fn count_layers(
    out: &Out,
    home: &Home,
    args: &LayerArgs,
    shape: &Shape,
) -> Result<(), Failure> {
    let budget = args
        .card_gib
        .map_or(BUDGET_BYTES, |gib| (gib as usize) << 30);
    std::fs::create_dir_all(home.root())?;
    let mut models = Vec::new();
    for &layers in &args.layers {
        let source = random_model(
            &Shape {
                layers,
                vocab: args.vocab,
                ..*shape
            },
            args,
        )
        .code(Code::Internal)?;
        let dir = tempfile::Builder::new()
            .prefix(".bench-")
            .tempdir_in(home.root())?;
        let codewords = args.codewords.into();
        let options = args.layout().options().codewords(codewords);
        let planned = layout::blank_registration(home, &options, &source)?;
        source.save_seed(dir.path())?;
        // The layout chooses the row length and the code rate.
        std::fs::write(
            dir.path().join("descriptor.bin"),
            encode(&planned.descriptor),
        )?;
        let open_weights = || StoredModel::open(dir.path(), 0);
        let registered = register_blank(out, &planned, &open_weights()?, codewords, dir.path())?;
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
            check_input(source.descriptor(), &input).code(Code::Input)?;
            for &gpus in if args.split.is_empty() {
                &[1][..]
            } else {
                &args.split
            } {
                let gpus = gpus as usize;
                let dir = dir.path().to_owned();
                let model = LoadedModel::with_tile_limit(
                    registered.clone(),
                    open_weights()?,
                    dir,
                    weight_cache_bytes(gpus * budget, &registered),
                );
                rows.push(count_only(
                    out,
                    // `usize::MAX` is the number of the copy at which the simulated link
                    // between the GPUs fails, so it never does.
                    Host::counting()
                        .with_budget(budget)
                        .linked_devices(gpus, usize::MAX),
                    &model,
                    &input,
                )?);
            }
        }
        models.push(serde_json::json!({ "layers": layers, "groups": registered.groups().count(), "rows": rows }));
    }
    out.json(&serde_json::json!({ "shape": args.shape, "device": DEVICE_NAME, "models": models }));
    Ok(())
}

/// Returns a registration like `model` that a counting device can prove, with its trees in `dir`.
/// Such a device returns zeros, so it cannot open real commitments.
fn register_blank(
    out: &Out,
    model: &Registered,
    weights: &dyn WeightSource,
    codewords: Codewords,
    dir: &Path,
) -> Result<Registered, Failure> {
    if !model.is_grouped() {
        return earlier_formats::register_blank(out, model, weights, codewords, dir);
    }
    for group in 0..model.groups().count() {
        write_blank_tree(model, group, dir).code(Code::Input)?;
    }
    Ok(model.clone())
}

/// Counts operations on devices that run no kernel.
fn count_only(
    out: &Out,
    devices: Vec<Host>,
    model: &ShimModel,
    input: &PublicInput,
) -> Result<Row, Failure> {
    Ok(if model.registered.is_grouped() {
        count_operations(out, devices, model, input, count_groups)?.1
    } else {
        count_operations(out, devices, model, input, prove_counted_with_calls)?.1
    })
}

fn count_operations<P>(
    out: &Out,
    devices: Vec<Host>,
    model: &ShimModel,
    input: &PublicInput,
    prove: impl Fn(&CudaBackend<Host>, &ShimModel, &PublicInput) -> Result<CountedProof<P>, JobError>,
) -> Result<(P, Row), Failure> {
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
    let gpu_bytes = gpus.iter().map(|gpu| gpu.card_bytes).max().unwrap_or(0);
    let row = Row {
        tokens: input.tokens(),
        card_bytes: gpu_bytes,
        segments,
        cards: gpus,
        driver_calls: calls.iter().map(DriverCalls::total).collect(),
    };
    print_row(out, &row);
    Ok((proof, row))
}

fn print_row(out: &Out, row: &Row) {
    let gpu_suffix = if row.cards.len() > 1 {
        format!(", total over {} GPUs", row.cards.len())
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
        format_args!("{} at peak", format_size(row.card_bytes as u64)),
    );
    if row.cards.len() > 1 {
        print_gpus(out, &row.cards);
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
            gpu.card_bytes,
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
