//! Defines the arguments of `obelysk bench` and its subcommands.

use crate::cli::args::{CodewordStorage, Weights, parse_text_length, parse_token_count};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use obelysk_model::import::hybrid::DeltaHeads;
use std::ffi::OsStr;
use std::path::PathBuf;

/// Arguments of `bench`.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct BenchArgs {
    /// A specialised benchmark to run instead of the default proving benchmark.
    #[command(subcommand)]
    pub command: Option<BenchCommand>,
    /// A registered model's name or folder, a preset, or hf:OWNER/NAME.
    #[arg(long, default_value = "minilm")]
    pub model: String,
    /// Token counts to benchmark, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "8,32,128,512", value_parser = parse_token_count)]
    pub tokens: Vec<usize>,
    /// Device to benchmark. `cuda:N` compares GPU N with its own peak throughput and with the CPU.
    /// `shim` runs the GPU kernels on the CPU and counts launches and copies [default: cpu].
    #[arg(long, value_name = "DEVICE")]
    pub device: Option<String>,
}

/// Subcommands of `bench`.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Benchmark proving layers of a given shape with random weights, streamed from disk one
    /// segment at a time.
    Layer(LayerArgs),
    /// Measure the time and memory needed to register a bf16 checkpoint of a given shape with
    /// random weights.
    Register(super::register::RegisterBenchArgs),
    /// Measure the overhead of a local cluster over a single process, and check that their proofs
    /// are identical.
    Cluster(ClusterBenchArgs),
    /// Measure a decoder's generation speed at several batch sizes, without proving.
    Generate(GenerateBenchArgs),
    /// Measure the scheduler's latency per event on a simulated fleet.
    #[command(alias = "brain")]
    Scheduler(SchedulerArgs),
    /// Estimate whether a model fits a fleet, and the time and cost of an answer there.
    Fleet(super::fleet::FleetArgs),
    /// Generate and prove with seeded weights on all GPUs of this machine, compare each time with
    /// its estimate, and write a report.
    Machine(super::machine::MachineArgs),
    /// Compare blob transfer throughput with a plain TCP copy, with and without network delay.
    Transfer(TransferArgs),
    /// Generate and prove with a model too large for one process, using processes with capped
    /// memory.
    Scale(super::scale::ScaleArgs),
    /// Measure the cost of proving Blake2s compressions and field products in a gate circuit.
    Gates(super::gates::GatesArgs),
}

/// Arguments of `bench transfer`.
#[derive(Debug, Args)]
pub struct TransferArgs {
    /// Blob size in MiB. Each of the two processes holds two copies in memory.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    pub mib: u32,
    /// Number of runs per measurement; the median is reported.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
    /// One-way delay of the simulated link, in milliseconds.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub delay_ms: u32,
    /// Bandwidth of an additional rate-limited link with the same delay, in Mbit/s; 0 skips this
    /// measurement.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(0..=100_000))]
    pub rate_mbit: u32,
    /// Also measure the rate-limited link while it loses this percentage of its packets, such as
    /// 0.1,1. The TCP copy loses nothing.
    #[arg(long, value_name = "PERCENT", value_delimiter = ',', value_parser = parse_loss)]
    pub loss: Vec<f64>,
    /// Role of this child process.
    #[arg(long, hide = true)]
    pub side: Option<TransferSide>,
    /// Host on which the serving process listens.
    #[arg(long, hide = true, default_value = "127.0.0.1")]
    pub host: String,
    /// Addresses of the serving process, as JSON, for the measuring process.
    #[arg(long, hide = true)]
    pub at: Option<String>,
}

fn parse_loss(text: &str) -> Result<f64, String> {
    let percent = text.trim_end_matches('%').parse().ok();
    percent
        .filter(|percent| (0.01..=20.0).contains(percent))
        .ok_or_else(|| "must be a percentage from 0.01 to 20".to_owned())
}

/// The role of a child process of `bench transfer`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum TransferSide {
    /// Acts as the coordinator.
    Serve,
    /// Acts as a node.
    Measure,
}

/// Arguments of `bench cluster`.
#[derive(Debug, Args)]
pub struct ClusterBenchArgs {
    /// A registered model's name or folder, a preset, or hf:OWNER/NAME.
    #[arg(long, default_value = "pocket")]
    pub model: String,
    /// Token counts to benchmark, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "64,256", value_parser = parse_token_count)]
    pub tokens: Vec<usize>,
    /// Number of node processes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub nodes: u32,
    /// Number of runs, alternating between one process and the cluster; the median is reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
}

/// Arguments of `bench generate`.
#[derive(Debug, Args)]
pub struct GenerateBenchArgs {
    /// A registered model's name or folder, a preset, or hf:OWNER/NAME.
    #[arg(long, default_value = "smollm2")]
    pub model: String,
    /// Batch sizes (numbers of concurrent sequences), separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1,8", value_parser = clap::value_parser!(u32).range(1..=512))]
    pub sequences: Vec<u32>,
    /// Number of tokens to generate per sequence.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(2..=4096))]
    pub tokens: u32,
    /// Number of prompt tokens per sequence.
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub prompt_tokens: u32,
    /// The device that generates.
    #[command(flatten)]
    pub device: crate::cli::common::generation_device::GenerationDeviceArgs,
    /// The engine to compare with.
    #[command(flatten)]
    pub peer: GeneratePeerArgs,
}

/// Options of `bench generate` that compare with llama.cpp.
#[derive(Debug, Args)]
pub struct GeneratePeerArgs {
    /// Alternate with this llama-bench program of llama.cpp, and print the ratios. Compile it for
    /// this CPU: packaged builds may lack vector instructions.
    #[arg(long, value_name = "PROGRAM", requires_all = ["peer_model", "peer_build"])]
    pub peer: Option<PathBuf>,
    /// The same model as a GGUF file, for the peer.
    #[arg(long, value_name = "FILE", requires = "peer")]
    pub peer_model: Option<PathBuf>,
    /// The peer's version and build flags, which are recorded with the result.
    #[arg(
        long,
        value_name = "TEXT",
        requires = "peer",
        allow_hyphen_values = true
    )]
    pub peer_build: Option<String>,
    /// Number of alternating pairs of runs.
    #[arg(long, default_value_t = 5, requires = "peer", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
}

/// Arguments of `bench scheduler`.
#[derive(Debug, Args)]
pub struct SchedulerArgs {
    /// Number of simulated nodes.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub nodes: u32,
    /// Number of concurrent jobs.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub jobs: u32,
    /// Number of segments per job. Each segment has four work items.
    #[arg(long, default_value_t = 625, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub segments: u32,
}

/// Accepts `shim` and GPUs as the device of `bench layer`.
#[derive(Clone)]
struct LayerDeviceParser;

/// The values that help and errors list. Any `cuda:` device stands for `cuda:N`.
const LAYER_DEVICES: [&str; 2] = [super::shim::DEVICE_NAME, "cuda:N"];

impl TypedValueParser for LayerDeviceParser {
    type Value = String;

    fn parse_ref(
        &self,
        command: &clap::Command,
        arg: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<String, clap::Error> {
        match value.to_str() {
            Some(gpu) if gpu.starts_with("cuda:") => Ok(gpu.to_owned()),
            _ => PossibleValuesParser::new(LAYER_DEVICES).parse_ref(command, arg, value),
        }
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(LAYER_DEVICES.into_iter().map(PossibleValue::new)))
    }
}

/// Arguments of `bench layer`.
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("gpu").args(["device", "estimate"]).multiple(true)))]
pub struct LayerArgs {
    /// Layer shape: a preset such as llama3-70b, or width,heads,kv_heads,head_dim,ffn such as
    /// 512,8,4,64,1536.
    #[arg(long)]
    pub shape: String,
    /// Token counts to benchmark, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1,8,64", value_parser = parse_text_length)]
    pub tokens: Vec<usize>,
    /// Measure a continued proof that inherits this many of the tokens, or none with 0. Needs
    /// `--weights int16`.
    #[arg(long, value_name = "N", conflicts_with = "peer")]
    pub inherited_tokens: Option<usize>,
    /// Precision of the attention weights, as for `model register`. A continued proof with fine ones
    /// can have 32,768 tokens [default: standard].
    #[arg(long, value_enum, conflicts_with = "peer")]
    pub attention: Option<obelysk_sdk::Attention>,
    /// Give each layer this part of a hybrid such as Qwen3.5 in place of plain attention. Needs
    /// `--weights int16`, and makes fine attention the default.
    #[arg(long, value_enum, conflicts_with = "peer")]
    pub hybrid: Option<HybridLayer>,
    /// The hybrid's delta rule, as key_heads,value_heads,head_dim.
    #[arg(long, value_name = "HEADS", default_value = "16,48,128", requires = "hybrid", value_parser = parse_delta_heads)]
    pub delta_heads: DeltaHeads,
    /// Layer counts to benchmark, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1", value_parser = clap::value_parser!(u32).range(1..=128))]
    pub layers: Vec<u32>,
    /// Precision of the weights.
    #[arg(long, value_enum, default_value_t = Weights::Int8)]
    pub weights: Weights,
    /// Vocabulary size. The default is small, so that the layers dominate the measurement.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(2..=1 << 20))]
    pub vocab: u32,
    /// Whether to store the encoded weights on disk or recompute them during proving.
    #[arg(long, hide = true, value_enum, default_value_t = CodewordStorage::Auto)]
    pub codewords: CodewordStorage,
    /// Merkle trees of the registration, as for `model register`. A peer uses its own default.
    #[arg(long, hide = true, value_enum, conflicts_with = "estimate")]
    pub trees: Option<crate::cli::model::register::Trees>,
    /// Number of layer groups, as for `model register`. A peer uses its own default.
    #[arg(long, value_name = "N", conflicts_with = "estimate")]
    pub groups: Option<std::num::NonZeroUsize>,
    /// `shim` counts the GPU launches and copies for a shape of any size, without computing or
    /// timing anything. `cuda:N` measures one layer on GPU N, beside the estimate for it.
    #[arg(long, value_name = "DEVICE", value_parser = LayerDeviceParser)]
    pub device: Option<String>,
    /// Estimate the time of one layer on a GPU such as h100, without using one. Needs NVRTC.
    #[arg(long, value_name = "GPU", conflicts_with = "peer")]
    pub estimate: Option<String>,
    /// Memory for proving, in GiB [default: 128, as on an H200]. `--estimate` defaults to all of its
    /// GPU's memory.
    #[arg(long = "gpu-gib", alias = "card-gib", value_name = "GIB", requires = "gpu", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub card_gib: Option<u32>,
    /// Numbers of simulated GPUs to split each segment across, separated by commas [default: 1].
    #[arg(long, value_name = "GPUS", value_delimiter = ',', requires = "device", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub split: Vec<u32>,
    /// Path of another obelysk binary, such as an earlier release. Both binaries run the same
    /// proofs alternately, and their CPU times are compared.
    #[arg(long, value_name = "PROGRAM", conflicts_with = "device")]
    pub peer: Option<PathBuf>,
    /// Number of runs per binary; the median is reported [default: 3].
    #[arg(long, requires = "peer", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: Option<u32>,
}

/// A kind of layer of a hybrid.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum HybridLayer {
    /// The gated delta rule.
    Delta,
    /// Attention with a gate on its output.
    Attention,
}

fn parse_delta_heads(text: &str) -> Result<DeltaHeads, &'static str> {
    let numbers: Option<Vec<usize>> = text.split(',').map(|n| n.trim().parse().ok()).collect();
    let heads = match numbers.as_deref() {
        Some(&[key_heads, value_heads, dim]) => DeltaHeads::new(key_heads, value_heads, dim),
        _ => None,
    };
    heads.ok_or(
        "give the key heads, a small multiple of them, and 8, 16, 32, 64 or 128 channels, such as \
         16,48,128",
    )
}

impl LayerArgs {
    pub(super) fn layout(&self) -> super::layout::LayoutArgs {
        super::layout::LayoutArgs {
            trees: self.trees,
            groups: self.groups,
        }
    }
}
