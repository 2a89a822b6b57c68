//! Implements `obelysk bench layer --estimate GPU`, which prints the cost model's estimate for one
//! layer group of the default registration, and `bench layer --device cuda:N`, which prints a
//! measurement beside it. Stored codewords need separate trees, and are estimated with those.

use super::args::LayerArgs;
use super::layer::random_model;
use super::layer_on_gpu::{LayerOnGpu, MAX_PRINTED_KERNELS, Measurement};
use crate::cli::common::device;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size};
use obelysk_cuda::Device as _;
use obelysk_cuda::estimate::{
    Estimate, EstimateError, GpuSpec, GroupEstimate, LayerEstimate, SampleGroup, SampleSize,
    TimeRange, assumptions, estimate_group_on_each, estimate_layer,
};
use obelysk_cuda::gpu::Gpu;
use obelysk_model::random_model::Shape;
use obelysk_node::DeviceChoice;
use obelysk_shard::registration::Codewords;
use serde::Serialize;

/// Results for one token count.
#[derive(Serialize)]
struct Row {
    tokens: usize,
    /// Null unless the proof is a continued one.
    inherited_tokens: Option<usize>,
    #[serde(flatten)]
    estimate: LayerEstimate,
    /// Null with separate trees.
    group: Option<GroupEstimate>,
    /// Driver calls with resident weights, including the frees.
    driver_calls: usize,
    /// Share of the wall time, with resident weights, in which the GPU waits for the host.
    idle_share: f64,
    /// Null without a GPU.
    measured: Option<Measurement>,
}

fn known_gpus() -> String {
    let names: Vec<&str> = GpuSpec::all()
        .iter()
        .map(|spec| spec.name.as_str())
        .collect();
    names.join(", ")
}

/// Opens the one GPU that `--device` names.
fn open_gpu(out: &Out, home: &Home, name: &str) -> Result<Gpu, Failure> {
    let choice: DeviceChoice = name.parse().map_err(Failure::input)?;
    let gpus = device::open(home, &choice)?;
    device::print_gpus(out, &gpus);
    match <[Gpu; 1]>::try_from(gpus) {
        Ok([gpu]) => Ok(gpu),
        Err(_) => Err(Failure::input(
            "a layer is measured on one GPU: run with --device cuda:0, then with cuda:1",
        )),
    }
}

/// Returns the GPU that `--estimate` names, or else the kind of the GPU that is measured.
fn choose_spec(name: Option<&str>, gpu: Option<&Gpu>) -> Result<&'static GpuSpec, Failure> {
    let facts = gpu.map(Gpu::facts);
    let spec = match (name, &facts) {
        (Some(name), _) => GpuSpec::named(name),
        (None, Some(facts)) => GpuSpec::of_device(&facts.name, facts.architecture),
        (None, None) => None,
    };
    spec.ok_or_else(|| {
        let name = name
            .or(facts.as_ref().map(|facts| facts.name.as_str()))
            .unwrap_or_default();
        Failure::input(format!(
            "the cost model does not know the GPU `{name}`: pass --estimate with one of {}",
            known_gpus()
        ))
    })
}

/// Runs `bench layer` with `--estimate`, a GPU, or both.
pub fn run(out: &Out, home: &Home, args: &LayerArgs, shape: &Shape) -> Result<(), Failure> {
    if args.device.as_deref() == Some(super::shim::DEVICE_NAME) {
        return Err(Failure::input(
            "--estimate needs no device: remove --device shim",
        ));
    }
    if args.layers != [1] || !args.split.is_empty() {
        return Err(Failure::input(
            "an estimate is for one layer on one GPU: remove --layers and --split",
        ));
    }
    let codewords: Codewords = args.codewords.into();
    if args.card_gib.is_some() && (args.device.is_some() || codewords == Codewords::Kept) {
        return Err(Failure::input(
            "a measurement, or a layer with stored codewords, uses the whole GPU: remove --gpu-gib",
        ));
    }
    if args.inherited_tokens.is_some() && codewords == Codewords::Kept {
        return Err(Failure::input(
            "a model with stored codewords has no continued proofs: remove --codewords",
        ));
    }
    if args.trees.is_some() || args.groups.is_some() {
        return Err(Failure::input(
            "a GPU is measured with the default groups: remove --trees and --groups",
        ));
    }
    let gpu = args
        .device
        .as_deref()
        .map(|name| open_gpu(out, home, name))
        .transpose()?;
    let spec = choose_spec(args.estimate.as_deref(), gpu.as_ref())?;
    let source = random_model(
        &Shape {
            layers: 1,
            vocab: args.vocab,
            ..*shape
        },
        args,
    )
    .code(Code::Internal)?;
    std::fs::create_dir_all(home.root())?;
    let scratch = || {
        tempfile::Builder::new()
            .prefix(".bench-")
            .tempdir_in(home.root())
    };
    let budget = (args.card_gib).map_or(spec.budget(), |gib| (gib as usize) << 30);
    let sample = (codewords != Codewords::Kept)
        .then(|| SampleGroup::new(shape, args.vocab, &|shape| random_model(shape, args)))
        .transpose()
        .code(Code::Input)?;
    let on_gpu = gpu
        .map(|gpu| match &sample {
            Some(sample) => LayerOnGpu::register_group(gpu, sample, scratch()?),
            None => LayerOnGpu::register(gpu, &source, codewords, scratch()?),
        })
        .transpose()?;
    let kernel_cache = home.cache().join("shim");
    let mut rows = Vec::new();
    for &tokens in &args.tokens {
        let spinner = out.spinner(format!("estimating {tokens} tokens"));
        let folder = scratch()?;
        let length = tokens as u32;
        let size = SampleSize {
            tokens: length,
            inherited: args.inherited_tokens.map(|inherited| inherited as u32),
        };
        let mut group = None;
        let estimate = match &sample {
            Some(sample) => {
                estimate_group_on_each(&[spec], budget, sample, size, &kernel_cache, folder.path())
                    .map(|mut estimates| group.insert(estimates.swap_remove(0)).layer.clone())
            }
            None => estimate_layer(
                spec,
                source.clone(),
                length,
                codewords,
                &kernel_cache,
                folder.path(),
            ),
        };
        spinner.finish_and_clear();
        let estimate = match estimate {
            Err(EstimateError::Device(error)) => return Err(error.into()),
            other => other.code(Code::Input)?,
        };
        let row = Row {
            tokens,
            inherited_tokens: args.inherited_tokens,
            driver_calls: estimate.resident.calls.total(),
            idle_share: estimate.resident.idle_share(),
            estimate,
            group,
            measured: on_gpu
                .as_ref()
                .map(|layer| layer.measure(size))
                .transpose()?,
        };
        print_row(out, spec, &row);
        if let Some(group) = &row.group {
            print_group(out, group);
        }
        if let Some(measured) = &row.measured {
            out.heading("One layer, as measured");
            measured.print(out);
        }
        rows.push(row);
    }
    let assumptions = assumptions(spec);
    out.heading("Assumptions");
    assumptions
        .iter()
        .for_each(|assumption| out.line(format_args!("  - {assumption}")));
    out.json(&serde_json::json!({ "shape": args.shape, "gpu": spec, "rows": rows, "assumptions": assumptions }));
    Ok(())
}

fn print_phases(out: &Out, estimate: &Estimate, measured: Option<&Measurement>) {
    let measured_heading = if measured.is_some() {
        "  | measured: GPU      wall"
    } else {
        ""
    };
    out.line(format_args!(
        "  phase, ms  launches   kernels    copies  GPU idle      wall     up to{measured_heading}"
    ));
    let cell = |seconds: f64| format!("{:>10.1}", seconds * 1e3);
    for phase in estimate.phases.iter().chain([&estimate.total]) {
        let estimated = [
            phase.kernel_seconds,
            phase.copy_seconds,
            phase.idle_seconds,
            phase.wall_seconds,
            phase.high_wall_seconds,
        ]
        .map(cell)
        .concat();
        let beside = measured.map_or_else(String::new, |measured| {
            let times = if phase.phase == estimate.total.phase {
                measured.total
            } else {
                measured.phase(phase.phase)
            };
            format!(
                "  |    {}{}",
                cell(times.gpu_seconds),
                cell(times.wall_seconds)
            )
        });
        out.line(format_args!(
            "  {:<10} {:>8}{estimated}{beside}",
            phase.phase, phase.launches
        ));
    }
}

fn print_row(out: &Out, spec: &GpuSpec, row: &Row) {
    let LayerEstimate {
        resident,
        first_use,
        ..
    } = &row.estimate;
    let is_resident = row
        .group
        .as_ref()
        .is_none_or(|group| group.weights_resident);
    let weights = if is_resident { "resident" } else { "streamed" };
    let inherited =
        (row.inherited_tokens).map_or_else(String::new, |n| format!(", {n} of them inherited"));
    out.heading(&format!(
        "One layer, {} tokens{inherited}: estimate for {}, with {weights} weights",
        row.tokens, spec.device_name
    ));
    print_phases(out, resident, row.measured.as_ref());
    out.line("  slowest kernels          phase     launches        ms  registers  threads/SM  limited by");
    for kernel in resident.kernels.iter().take(MAX_PRINTED_KERNELS) {
        out.line(format_args!(
            "  {:<24} {:<9} {:>8} {:>9.2} {:>10} {:>11}  {}",
            kernel.kernel,
            kernel.phase,
            kernel.launches,
            kernel.seconds * 1e3,
            kernel.registers,
            kernel.resident_threads,
            kernel.bound
        ));
    }
    out.field("one layer", resident.total.wall_range());
    out.field(
        "driver calls",
        format_args!(
            "{}, of which {} are launches",
            row.driver_calls, resident.total.launches
        ),
    );
    out.field(
        "GPU idle",
        format_args!(
            "{:.0}% of the time, waiting for the host",
            100.0 * row.idle_share
        ),
    );
    out.field(
        "host",
        format_args!(
            "{} with the driver; the prover alone took {} on this machine",
            TimeRange::exact(resident.total.host_seconds),
            TimeRange::exact(resident.total.measured_host_seconds)
        ),
    );
    out.field(
        "with upload",
        format_args!(
            "{} if {} arrive during the layer before; {} on first use, when one core also \
             prepares them",
            (resident.total.wall_range()).max(TimeRange::exact(row.estimate.overlapped_seconds)),
            format_size(first_use.uploaded_bytes as u64),
            first_use.total.wall_range(),
        ),
    );
}

fn print_group(out: &Out, group: &GroupEstimate) {
    out.heading("The layer group, of which the above is the average");
    out.field(
        "layers",
        format_args!(
            "{} in one of {} groups; rows of 2^{} at rate 1/{}",
            group.layers,
            group.groups,
            group.row_log,
            1 << group.blowup_log
        ),
    );
    out.field(
        "commit",
        format_args!(
            "{}; the next group can start after {}",
            group.commit.wall_range(),
            group.output.wall_range()
        ),
    );
    out.field(
        "prove",
        format_args!(
            "{}, of which {} open the group",
            group.prove.wall_range(),
            group.opening.wall_range()
        ),
    );
    out.field(
        "GPU memory",
        format_args!("{} at peak", format_size(group.peak_bytes as u64)),
    );
}
