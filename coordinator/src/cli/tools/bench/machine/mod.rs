//! Implements `obelysk bench machine`, the first thing to run on a rented machine. It starts a real
//! coordinator and a node for each GPU, generates and proves with seeded weights, and compares every
//! time with the estimate of `bench fleet`.

mod agent;
mod cluster;
mod report;
mod trial;

use super::fleet::this_machine::{Estimates, Hardware};
use super::layer_on_gpu::LayerOnGpu;
use super::seeded_model::SeededModel;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use crate::cli::model::register::RegisterOptions;
use crate::cli::proving::compress::check_writable;
use agent::AgentArgs;
use anyhow::anyhow;
use clap::Args;
use cluster::LocalMachine;
use obelysk_coordinator::bench::parse_shape;
use obelysk_cuda::device::{Device as _, DeviceInfo};
use obelysk_cuda::estimate::{SampleGroup, SampleSize};
use obelysk_model::random_model::Shape;
use obelysk_node::DeviceChoice;
use obelysk_protocol::circuit::descriptor::MAX_TOKENS;
use report::Report;
use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use trial::{Event, Trial};

/// The shapes that are tried by default, from the largest down.
const SHAPES: [&str; 5] = [
    "llama3-70b",
    "llama3-8b",
    "smollm2-1.7b",
    "smollm2-360m",
    "smollm2",
];
/// The vocabulary of the embedding and the head around the profiled layers, which are not timed.
const SAMPLE_VOCAB: u32 = 1024;
/// The interval at which the coordinator and the nodes are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A run in which nothing finishes for this long has hung. Loading 70B weights takes a few minutes.
const STALL_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Arguments of `bench machine`.
#[derive(Debug, Args)]
pub(crate) struct MachineArgs {
    /// Model shape: a preset name, or width,heads,kv_heads,head_dim,ffn. The weights are derived
    /// from a seed [default: the largest of a few presets that fits].
    #[arg(long)]
    shape: Option<String>,
    /// Number of layers [default: the shape's].
    #[arg(long, requires = "shape", value_parser = clap::value_parser!(u32).range(1..=128))]
    layers: Option<u32>,
    /// The devices to use: cuda:all, a list such as cuda:0,1, or cpu.
    #[arg(long, default_value = "cuda:all")]
    device: String,
    /// Number of prompt tokens. Together with the generated ones, they can be 4,096.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=4095))]
    prompt_tokens: u32,
    /// Number of generated tokens.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(2..=4096))]
    max_tokens: u32,
    /// Number of users who ask at the same time, in the part under load.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=64))]
    users: u32,
    /// Time for which those users start new answers. Each gets at least two.
    #[arg(long, default_value_t = 600, value_parser = clap::value_parser!(u64).range(0..=86_400))]
    seconds: u64,
    #[command(flatten)]
    agent: AgentArgs,
    /// Keep the hash trees of the weights in this folder, so that later runs skip building them.
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
    /// Write the report to this file.
    #[arg(long, value_name = "FILE", default_value = "machine-report.json")]
    out: PathBuf,
}

/// Runs `bench machine`. The report is written even if the machine fails, which it then describes.
pub(crate) fn run(out: &Out, home: &Home, args: &MachineArgs) -> Result<(), Failure> {
    if (args.prompt_tokens + args.max_tokens - 1) as usize > MAX_TOKENS {
        return Err(Failure::input(format!(
            "a text can have {MAX_TOKENS} tokens here: lower --prompt-tokens or --max-tokens"
        )));
    }
    args.agent.check()?;
    let device: DeviceChoice = args.device.parse().map_err(Failure::input)?;
    if let Some(shape) = &args.shape {
        parse_shape(shape, args.layers)?;
    }
    check_writable(&args.out)?;
    let mut report = Report::new(args, &device);
    let outcome = measure(out, home, args, &device, &mut report);
    report.finish(outcome.as_ref().err());
    report.save()?;
    out.field("report", args.out.display());
    outcome?;
    out.json(&report);
    Ok(())
}

/// Returns the shape that was named, or else the largest that fits, with its estimates.
fn choose_shape(
    home: &Home,
    args: &MachineArgs,
    hardware: &Hardware<'_>,
) -> Result<(String, Estimates), Failure> {
    let named = args.shape.as_deref().map(|shape| vec![shape]);
    let mut refusal = String::new();
    for shape in named.unwrap_or_else(|| SHAPES.to_vec()) {
        let mut job = vec![
            format!("--shape={shape}"),
            format!("--prompt-tokens={}", args.prompt_tokens),
            format!("--max-tokens={}", args.max_tokens),
            format!("--in-flight={}", args.users),
        ];
        job.extend(args.layers.map(|layers| format!("--layers={layers}")));
        let estimates = Estimates::new(home, hardware, &job, &args.agent.steps())?;
        match &estimates.shortage {
            None => return Ok((shape.to_owned(), estimates)),
            Some(shortage) => refusal = format!("{shape} does not fit this machine: {shortage}"),
        }
    }
    Err(Failure::input(format!(
        "{refusal}; name a smaller --shape, fewer --layers or fewer tokens"
    )))
}

fn measure(
    out: &Out,
    home: &Home,
    args: &MachineArgs,
    device: &DeviceChoice,
    report: &mut Report,
) -> Result<(), Failure> {
    std::fs::create_dir_all(home.root())?;
    let spinner = out.spinner("compiling the kernels, and testing each GPU");
    // The GPUs are closed again, so that the nodes get all their memory.
    let gpus = device.open(&home.kernel_cache());
    spinner.finish_and_clear();
    let gpus: Vec<DeviceInfo> = gpus?.into_iter().map(|gpu| gpu.facts()).collect();
    let hardware = Hardware {
        gpus: &gpus,
        cores: std::thread::available_parallelism().map_or(1, usize::from) as u32,
        memory_bytes: obelysk_model::machine::memory().total,
    };
    report.set_hardware(out, &hardware);
    let (shape_name, estimates) = choose_shape(home, args, &hardware)?;
    let shape = parse_shape(&shape_name, args.layers)?;
    report.set_shape(out, &shape_name, shape.layers);

    let mut builder = tempfile::Builder::new();
    let work_dir = builder.prefix(".bench-").tempdir_in(home.root())?;
    let parent = args.cache.as_deref().unwrap_or(work_dir.path());
    let options = RegisterOptions::default().device(device.clone());
    let options = options.gpu_only(!gpus.is_empty());
    let tokens = (args.prompt_tokens + args.max_tokens).max(args.agent.text_tokens());
    let started = Instant::now();
    let model = SeededModel::open_or_register(out, home, &shape, tokens, &options, parent)?;
    if !model.was_cached {
        report.add_time(out, "hash trees", started.elapsed(), Some(estimates.trees))?;
    }
    let started = Instant::now();
    let mut machine = LocalMachine::start(home, args, gpus.len(), &model.folder, work_dir.path())?;
    let trial = Trial::new(args, machine.client(), shape.vocab, started);
    let outcome = follow(out, trial, &mut machine, &estimates, report);
    report.set_cluster(out, machine.devices(), machine.log());
    outcome?;
    // The nodes return their GPUs' memory.
    drop(machine);
    profile_layers(out, home, args, device, &shape, tokens, report)
}

/// Times each kernel of one layer group on the first GPU, for a lone answer and for the agent's last
/// step. That slows a proof down, so the nodes do not do it.
fn profile_layers(
    out: &Out,
    home: &Home,
    args: &MachineArgs,
    device: &DeviceChoice,
    shape: &Shape,
    context: u32,
    report: &mut Report,
) -> Result<(), Failure> {
    let Some(gpu) = device.open(&home.kernel_cache())?.into_iter().next() else {
        return Ok(());
    };
    let build = |shape: &Shape| Ok(SeededModel::source(shape, context));
    let vocab = shape.vocab.min(SAMPLE_VOCAB);
    let sample = SampleGroup::new(shape, vocab, &build).code(Code::Internal)?;
    let layer = LayerOnGpu::register_group(gpu, &sample, tempfile::tempdir_in(home.root())?)?;
    let answer = SampleSize::from(args.prompt_tokens + args.max_tokens - 1);
    report.add_profile(out, "answer", layer.measure(answer)?)?;
    if let [_, .., step] = args.agent.steps()[..] {
        let size = SampleSize {
            tokens: step.tokens() as u32 - 1,
            inherited: Some(step.inherited_tokens as u32),
        };
        report.add_profile(out, "step", layer.measure(size)?)?;
    }
    Ok(())
}

/// Reports a trial's results as they arrive, until it ends, hangs or loses its cluster.
fn follow(
    out: &Out,
    trial: Trial,
    machine: &mut LocalMachine,
    estimates: &Estimates,
    report: &mut Report,
) -> Result<(), Failure> {
    let (events, received) = mpsc::channel();
    // A client waits for its cluster without a limit, so nothing may wait for this thread for ever.
    let thread = std::thread::spawn(move || trial.run(&events));
    let mut last_event = Instant::now();
    loop {
        match received.recv_timeout(POLL_INTERVAL) {
            Ok(event) => {
                last_event = Instant::now();
                record(out, event, estimates, report)?;
            }
            Err(RecvTimeoutError::Timeout) if last_event.elapsed() < STALL_TIMEOUT => {
                machine.require_running()?;
            }
            Err(RecvTimeoutError::Timeout) => {
                let error = anyhow!("nothing has finished for half an hour, so the run has hung");
                return Err(error).code(Code::Cluster);
            }
            Err(RecvTimeoutError::Disconnected) => {
                let outcome = thread.join();
                return outcome.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            }
        }
    }
}

fn record(
    out: &Out,
    event: Event,
    estimates: &Estimates,
    report: &mut Report,
) -> Result<(), Failure> {
    let (step, time, estimate) = match event {
        Event::Loaded(time) => ("load weights", time, Some(estimates.load)),
        Event::FirstProof(time) => ("first proof", time, None),
        Event::Prefill(time) => ("prefill", time, Some(estimates.prefill)),
        Event::Token(time) => ("one token", time, Some(estimates.token)),
        Event::Proof(time) => ("prove", time, Some(estimates.prove)),
        Event::TokenUnderLoad(time) => ("token under load", time, Some(estimates.token_under_load)),
        Event::Step(index, times) => {
            return report.add_step(out, times, estimates.steps[index]);
        }
        Event::Verified => return report.count_proof(),
        Event::TokensPerSecond(rate) => {
            return report.add_rate(out, rate, estimates.tokens_per_second);
        }
    };
    report.add_time(out, step, time, estimate)
}
