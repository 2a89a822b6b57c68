//! Implements `obelysk bench generate`, which measures the integer model's prefill and decode speed
//! at several batch sizes. Nothing is proved.

use super::args::GenerateBenchArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size};
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::store::segment_file;
use obelysk_model::{StoredModel, WeightSource};
use obelysk_net::usage;
use obelysk_protocol::circuit::descriptor::Descriptor;
use serde::Serialize;
use std::time::{Duration, Instant};

/// Results for one batch size.
#[derive(Debug, Serialize)]
struct Row {
    sequences: usize,
    /// Time to first token, with all sequences starting together.
    first_token_seconds: f64,
    /// Prefill throughput: all prompt tokens divided by the time to first token.
    prompt_tokens_per_second: f64,
    /// Decode throughput over all sequences, excluding each sequence's first token.
    tokens_per_second: f64,
    /// CPU time per decoded token.
    core_ms_per_token: f64,
}

/// Measures elapsed wall time and CPU time.
struct Stopwatch {
    started: Instant,
    cpu_before: Duration,
}

impl Stopwatch {
    fn start() -> Self {
        Self {
            started: Instant::now(),
            cpu_before: usage::cpu_time(),
        }
    }

    fn seconds(&self) -> f64 {
        self.started.elapsed().as_secs_f64()
    }

    fn core_seconds(&self) -> f64 {
        (usage::cpu_time() - self.cpu_before).as_secs_f64()
    }
}

/// Runs the benchmark and prints a row for each batch size.
pub(crate) fn run(out: &Out, home: &Home, args: &GenerateBenchArgs) -> Result<(), Failure> {
    let devices = args.device.open(out, home)?;
    let first_use = args.device.register_options()?;
    let folder = crate::cli::model::register::open_with(out, home, &args.model, first_use)
        .and_then(crate::cli::model::register::with_weights)?;
    if !folder.registered.descriptor.generates() {
        return Err(Failure::input(
            "this model is an encoder and cannot generate text; choose a decoder",
        ));
    }
    let stopwatch = Stopwatch::start();
    let cache_bytes = obelysk_runtime::cluster::remote::generation_cache_bytes();
    let model = StoredModel::open(&folder.path, cache_bytes)?;
    let offload = devices.load(&model, cache_bytes, |text| out.note(text))?;
    let load_seconds = stopwatch.seconds();
    let load_core_seconds = stopwatch.core_seconds();
    out.field(
        "loaded",
        format_args!("{load_seconds:.2} s, {load_core_seconds:.2} core-s"),
    );
    let mut rows = Vec::new();
    for &sequences in &args.sequences {
        let row = measure(&model, offload.clone(), args, sequences as usize)?;
        out.field(
            &format!("{sequences} at once"),
            format_args!(
                "{:.1} tokens/s, {:.1} core-ms per token; first token after {:.3} s, {:.0} prompt \
                 tokens/s",
                row.tokens_per_second,
                row.core_ms_per_token,
                row.first_token_seconds,
                row.prompt_tokens_per_second
            ),
        );
        rows.push(row);
    }
    let stored_bytes: u64 = (0..model.segments())
        .filter_map(|i| Some(folder.path.join(segment_file(i)).metadata().ok()?.len()))
        .sum();
    let weight_reads = bytes_read().map(|read| read as f64 / stored_bytes.max(1) as f64);
    weight_reads.into_iter().for_each(|read_count| {
        out.field(
            "weights",
            format_args!("{}, read {read_count:.2} times", format_size(stored_bytes)),
        )
    });
    out.json(&serde_json::json!({
        "weight_reads": weight_reads,
        "prompt_tokens": args.prompt_tokens, "tokens": args.tokens, "load_seconds": load_seconds, "load_core_seconds": load_core_seconds,
        "rows": rows,
    }));
    Ok(())
}

/// Returns the number of bytes that this process has read, if the operating system reports it.
fn bytes_read() -> Option<u64> {
    std::fs::read_to_string("/proc/self/io")
        .ok()?
        .lines()
        .find_map(|line| line.strip_prefix("rchar: ")?.parse().ok())
}

fn measure(
    model: &StoredModel,
    offload: Option<Offload<'_>>,
    args: &GenerateBenchArgs,
    sequences: usize,
) -> Result<Row, Failure> {
    let source: &dyn WeightSource = model;
    let descriptor = model.descriptor();
    let vocab = match descriptor {
        Descriptor::Encoder(descriptor) => descriptor.vocab,
        Descriptor::Int8(descriptor) => descriptor.vocab,
        Descriptor::Int16(descriptor) => descriptor.vocab,
    };
    let mut batch = BatchGenerator::with_offload(descriptor, offload)?;
    for sequence_index in 0..sequences as u32 {
        // The ids are arbitrary, because every token costs the same.
        let prompt: Vec<u32> = (0..args.prompt_tokens)
            .map(|i| (17 + 7 * sequence_index + 31 * i) % vocab)
            .collect();
        batch.join(&prompt)?;
    }
    let stopwatch = Stopwatch::start();
    let mut first_tokens = 0;
    while first_tokens < sequences {
        first_tokens += batch
            .try_step(source)
            .map_err(obelysk_sdk::Error::from)?
            .len();
    }
    let first_token_seconds = stopwatch.seconds();
    let stopwatch = Stopwatch::start();
    let mut tokens = 0;
    while tokens < sequences * (args.tokens as usize - 1) {
        tokens += batch
            .try_step(source)
            .map_err(obelysk_sdk::Error::from)?
            .len();
    }
    let seconds = stopwatch.seconds();
    let core_seconds = stopwatch.core_seconds();
    Ok(Row {
        sequences,
        first_token_seconds,
        prompt_tokens_per_second: f64::from(args.prompt_tokens) * sequences as f64
            / first_token_seconds,
        tokens_per_second: tokens as f64 / seconds,
        core_ms_per_token: 1000.0 * core_seconds / tokens as f64,
    })
}
