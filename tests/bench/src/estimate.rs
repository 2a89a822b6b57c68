//! Implements `estimate`, which prints the tracer's estimate for one layer group of the default
//! registration.

use crate::output::{Out, format_size};
use anyhow::{Result, anyhow, ensure};
use clap::Args;
use obelysk_coordinator::bench::RandomLayers;
use obelysk_cuda::estimate::{GpuSpec, SampleGroup, SampleSize, TimeRange};
use obelysk_runtime::models::home::HomeFolder;
use obelysk_test_gpu::estimate::{
    Estimate, GroupEstimate, LayerEstimate, assumptions, estimate_group_on_each,
};
use serde::Serialize;

/// Number of kernels printed, slowest first. `--json` lists all of them.
const MAX_PRINTED_KERNELS: usize = 12;

/// Arguments of `estimate`.
#[derive(Debug, Args)]
pub struct EstimateArgs {
    /// The kind of GPU, such as h100.
    #[arg(long)]
    gpu: String,
    #[command(flatten)]
    layers: RandomLayers,
    /// Memory for proving, in GiB [default: all of the GPU's].
    #[arg(long, value_name = "GIB", value_parser = clap::value_parser!(u32).range(1..=4096))]
    gpu_gib: Option<u32>,
}

/// Results for one token count.
#[derive(Serialize)]
struct Row {
    tokens: usize,
    /// Null unless the proof is a continued one.
    inherited_tokens: Option<usize>,
    #[serde(flatten)]
    estimate: LayerEstimate,
    group: GroupEstimate,
    /// Driver calls with resident weights, including the frees.
    driver_calls: usize,
    /// Share of the wall time, with resident weights, in which the GPU waits for the host.
    idle_share: f64,
}

fn known_gpus() -> String {
    let names: Vec<&str> = GpuSpec::all()
        .iter()
        .map(|spec| spec.name.as_str())
        .collect();
    names.join(", ")
}

/// Runs `estimate`.
pub fn run(out: &Out, home: &HomeFolder, args: &EstimateArgs) -> Result<()> {
    let EstimateArgs {
        gpu,
        layers,
        gpu_gib,
    } = args;
    let shape = layers.checked_shape()?;
    ensure!(
        layers.layers == [1] && layers.groups.is_none(),
        "an estimate is for one of the default groups: remove --layers and --groups"
    );
    let spec = GpuSpec::named(gpu).ok_or_else(|| {
        anyhow!(
            "the cost model does not know the GPU `{gpu}`: give one of {}",
            known_gpus()
        )
    })?;
    let budget = gpu_gib.map_or(spec.budget(), |gib| (gib as usize) << 30);
    let sample = SampleGroup::new(&shape, layers.vocab, &|shape| layers.random_model(shape))?;
    let kernel_cache = crate::kernel_cache(home);
    let mut rows = Vec::new();
    for &tokens in &layers.tokens {
        let spinner = out.spinner(format!("estimating {tokens} tokens"));
        let folder = crate::scratch_folder(home)?;
        let size = SampleSize {
            tokens: tokens as u32,
            inherited: layers.inherited_tokens.map(|inherited| inherited as u32),
        };
        let groups =
            estimate_group_on_each(&[spec], budget, &sample, size, &kernel_cache, folder.path());
        spinner.finish_and_clear();
        let group = groups?.swap_remove(0);
        let row = Row {
            tokens,
            inherited_tokens: layers.inherited_tokens,
            driver_calls: group.layer.resident.calls.total(),
            idle_share: group.layer.resident.idle_share(),
            estimate: group.layer.clone(),
            group,
        };
        print_row(out, spec, &row);
        print_group(out, &row.group);
        rows.push(row);
    }
    let assumptions = assumptions(spec);
    out.heading("Assumptions");
    assumptions
        .iter()
        .for_each(|assumption| out.line(format_args!("  - {assumption}")));
    out.json(&serde_json::json!({ "shape": layers.shape, "gpu": spec, "rows": rows, "assumptions": assumptions }));
    Ok(())
}

fn print_phases(out: &Out, estimate: &Estimate) {
    out.line("  phase, ms  launches   kernels    copies  GPU idle      wall     up to");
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
        out.line(format_args!(
            "  {:<10} {:>8}{estimated}",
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
    let weights = if row.group.weights_resident {
        "resident"
    } else {
        "streamed"
    };
    let inherited =
        (row.inherited_tokens).map_or_else(String::new, |n| format!(", {n} of them inherited"));
    out.heading(&format!(
        "One layer, {} tokens{inherited}: estimate for {}, with {weights} weights",
        row.tokens, spec.device_name
    ));
    print_phases(out, resident);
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
