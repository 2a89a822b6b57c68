//! Implements `obelysk bench layer`, which proves layers of any shape with random weights, out of
//! core.
//!
//! The model is written to disk, registered and proved with only one segment's weights in memory at
//! a time, and every proof is verified. In addition to the phase timings, the benchmark reports how
//! many times a proof reads the weights, and how that read rate compares with plain memory
//! bandwidth.

use super::args::LayerArgs;
use super::continued::{self, ContinuedRow};
use super::{Row, bytes_per_weight, layout, measure, measure_peak_rates, on_threads, print_row};
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size};
use obelysk_coordinator::bench::{Model, RandomLayers};
use obelysk_model::random_model::Shape;
use obelysk_model::{StoredModel, WeightSource as _, store};
use obelysk_net::usage;
use obelysk_runtime::inference::products;
use obelysk_runtime::proving::caches;
use obelysk_runtime::ungrouped::trees::trees_name;
use obelysk_shard::ceilings;
use obelysk_shard::peak::Operations;
use serde::Serialize;
use std::time::Instant;

/// Buffer size for measuring memory bandwidth. It exceeds the CPU caches.
const STREAM_BYTES: usize = 1 << 29;
/// The spans that read the weights, as (span name, display label).
const WEIGHT_READ_SPANS: [(&str, &str); 5] = [
    ("forward", "forward"),
    ("products.weights", "fold, products"),
    ("open.partials", "tiles, opening"),
    ("open.combine", "rows, opening"),
    ("open.leaves", "leaves, opening"),
];

/// Results for one layer count.
#[derive(Debug, Serialize)]
struct ModelResult {
    layers: u32,
    /// Number of weights in the whole model.
    weights: usize,
    trees: &'static str,
    groups: usize,
    register_seconds: f64,
    rows: Vec<LayerRow>,
}

/// Results for one token count.
#[derive(Debug, Serialize)]
#[serde(untagged)]
enum LayerRow {
    Whole {
        #[serde(flatten)]
        row: Box<Row>,
        reads: Vec<WeightRead>,
    },
    Continued(ContinuedRow),
}

/// Statistics for one proving step that reads the weights.
#[derive(Debug, Serialize)]
struct WeightRead {
    /// Display label of the step.
    what: &'static str,
    /// Number of times that each weight was read.
    passes: f64,
    seconds: f64,
    /// Bytes of weights per second of wall time.
    bytes_per_second: f64,
}

/// Runs `bench layer`.
pub(crate) fn run(out: &Out, home: &Home, args: &LayerArgs) -> Result<(), Failure> {
    let LayerArgs {
        layers: args,
        device,
    } = args;
    let shape = args.checked_shape()?;
    if let Some(device) = device {
        return super::layer_on_gpu::run(out, home, args, &shape, device);
    }
    let peak = measure_peak_rates(out)?;
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let begin = Instant::now();
    let stream_rate = on_threads(cores, || {
        ceilings::stream_rate(STREAM_BYTES, &|| begin.elapsed())
    })?;
    out.field(
        "stream, all cores",
        format_args!("{:.1} GB/s", stream_rate / 1e9),
    );
    let mut results = Vec::new();
    for &layers in &args.layers {
        let shape = Shape {
            layers,
            vocab: args.vocab,
            ..shape
        };
        results.push(measure_model(
            out,
            home,
            args,
            &shape,
            &peak,
            stream_rate,
            cores,
        )?);
    }
    out.json(&serde_json::json!({ "shape": args.shape, "cores": cores, "stream_bytes": stream_rate, "models": results }));
    Ok(())
}

fn measure_model(
    out: &Out,
    home: &Home,
    args: &RandomLayers,
    shape: &Shape,
    peak: &Operations,
    stream_rate: f64,
    cores: usize,
) -> Result<ModelResult, Failure> {
    std::fs::create_dir_all(home.root())?;
    let dir = tempfile::Builder::new()
        .prefix(".bench-")
        .tempdir_in(home.root())?;
    let spinner = out.spinner(format!(
        "generating {} layers of random weights",
        shape.layers
    ));
    store::save(&args.random_model(shape).code(Code::Internal)?, dir.path())?;
    spinner.finish_and_clear();
    let options = args.register_options();
    let start = Instant::now();
    let folder = layout::register(out, home, &options, dir.path())?;
    let register_seconds = start.elapsed().as_secs_f64();
    caches::cache_codewords(out, &folder);
    // Load one segment at a time, as a node with little memory does.
    let products = products::for_inference(&folder.registered, dir.path());
    let folder = folder.with_products(products.clone());
    let stored = StoredModel::open(dir.path(), 0)?.with_products(products);
    let weights = stored.cells()?;
    let weight_bytes = weights * bytes_per_weight(stored.descriptor());
    let model = Model::with_tile_limit(
        folder.registered.clone(),
        stored,
        dir.path().to_path_buf(),
        0,
    );
    out.heading(&format!(
        "{} layers, {:.1} M weights, {}",
        shape.layers,
        weights as f64 / 1e6,
        layout::describe(&model.registered)
    ));
    out.field(
        "registered",
        format_args!(
            "{register_seconds:.1} s, peak memory so far {}",
            format_size(usage::peak_memory_bytes())
        ),
    );
    let mut rows = Vec::new();
    for &tokens in &args.tokens {
        if let Some(inherited) = args.inherited_tokens {
            let row = continued::measure(out, &folder, &model, peak, tokens, inherited, cores)?;
            continued::print(out, &row);
            rows.push(LayerRow::Continued(row));
            continue;
        }
        let row = Box::new(measure(out, &model, peak, tokens, cores)?);
        print_row(out, &row);
        let reads = weight_reads(&row, weight_bytes, &model);
        print_reads(out, &reads, stream_rate);
        rows.push(LayerRow::Whole { row, reads });
    }
    Ok(ModelResult {
        layers: shape.layers,
        weights,
        trees: trees_name(&model.registered),
        groups: model.registered.groups().count(),
        register_seconds,
        rows,
    })
}

/// Computes the read statistics. The forward pass reads one segment's weights at a time, and the
/// other steps read those of all layers that share a circuit.
fn weight_reads(row: &Row, weight_bytes: usize, model: &Model) -> Vec<WeightRead> {
    let segments = model.model.segments();
    let circuits = model.registered.layout(row.tokens).spans().count();
    let read_statistics = |(name, label): (&str, &'static str)| {
        let span_time = row.spans.time_of(name);
        let reads_per_pass = if name == "forward" {
            segments
        } else {
            circuits.min(segments)
        };
        let passes = span_time.count as f64 / reads_per_pass as f64;
        let bytes_per_second = if span_time.seconds > 0.0 {
            weight_bytes as f64 * passes / span_time.seconds
        } else {
            0.0
        };
        WeightRead {
            what: label,
            passes,
            seconds: span_time.seconds,
            bytes_per_second,
        }
    };
    WEIGHT_READ_SPANS
        .into_iter()
        .map(read_statistics)
        .filter(|weight_read| weight_read.passes > 0.0)
        .collect()
}

fn print_reads(out: &Out, reads: &[WeightRead], stream_rate: f64) {
    out.line("  weights read by      passes    seconds     GB/s   of stream");
    for weight_read in reads {
        let rate = weight_read.bytes_per_second / 1e9;
        let share = 100.0 * weight_read.bytes_per_second / stream_rate;
        out.line(format_args!(
            "  {:<18} {:>8.2}   {:>8.3} {rate:>8.2}   {share:>8.0}%",
            weight_read.what, weight_read.passes, weight_read.seconds
        ));
    }
    let passes: f64 = reads
        .iter()
        .filter(|weight_read| weight_read.what != WEIGHT_READ_SPANS[0].1)
        .map(|weight_read| weight_read.passes)
        .sum();
    out.field(
        "passes",
        format_args!("{passes:.2} for the proof, plus the forward pass"),
    );
}
