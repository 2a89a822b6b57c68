//! Arguments of `bench`.

use crate::cli::args::{KeepWords, Weights, parse_tokens};
use crate::cli::exit::EXIT_CODES;
use clap::{Args, Subcommand};
use std::path::PathBuf;

/// Arguments of `bench`.
#[derive(Debug, Args)]
#[command(after_help = EXIT_CODES, args_conflicts_with_subcommands = true)]
pub struct BenchArgs {
    /// What else can be measured.
    #[command(subcommand)]
    pub command: Option<BenchCommand>,
    /// Registered name or folder.
    #[arg(long, default_value = "minilm")]
    pub model: String,
    /// Token counts, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "8,32,128,512", value_parser = parse_tokens)]
    pub tokens: Vec<usize>,
    /// cuda:N to measure the card of that number, beside its own ceilings and the processors; shim to count what a card would be
    /// asked for, with its kernels on the processors [default: cpu].
    #[arg(long, value_name = "DEVICE")]
    pub device: Option<String>,
}

/// What else `bench` measures.
#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Prove layers of a model's shape with random weights, read from disk segment by segment.
    #[command(after_help = EXIT_CODES)]
    Layer(LayerArgs),
    /// Register a bf16 checkpoint of some shape with random weights, and measure the time and memory that takes.
    #[command(after_help = EXIT_CODES)]
    Register(super::register::RegisterBenchArgs),
    /// Prove the same in this process and on nodes: equal bytes, and what the cluster costs beside.
    #[command(after_help = EXIT_CODES)]
    Cluster(ClusterBenchArgs),
    /// Measure how fast a decoder goes on with texts, one alone and several at once; nothing is proved.
    #[command(after_help = EXIT_CODES)]
    Generate(GenerateBenchArgs),
    /// Measure how long the coordinator's brain thinks about one input, with a fleet that is made up.
    #[command(after_help = EXIT_CODES)]
    Brain(BrainArgs),
    /// Simulate how busy the scheduler keeps many nodes with jobs of Llama 3 70B; nothing is proved.
    #[command(after_help = EXIT_CODES)]
    Fleet(super::fleet::FleetArgs),
    /// Measure how fast blobs move, beside a plain copy over TCP in the same run, without and with delay.
    #[command(after_help = EXIT_CODES)]
    Transfer(TransferArgs),
    /// Generate and prove with a model that no single process can hold, on processes with capped memory.
    #[command(after_help = EXIT_CODES)]
    Scale(super::scale::ScaleArgs),
}

/// Arguments of `bench transfer`.
#[derive(Debug, Args)]
pub struct TransferArgs {
    /// Size of the blob. Two processes hold it twice.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    pub mib: u32,
    /// Runs of each; medians count.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
    /// Delay of the second part, each way.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub delay_ms: u32,
    /// Rate of the line of the third part, which has the same delay; 0: no third part.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(0..=100_000))]
    pub rate_mbit: u32,
    /// Which of the two processes this is.
    #[arg(long, hide = true)]
    pub side: Option<TransferSide>,
    /// Where the serving side listens.
    #[arg(long, hide = true, default_value = "127.0.0.1")]
    pub host: String,
    /// Where the measuring side finds it.
    #[arg(long, hide = true)]
    pub at: Option<String>,
}

/// A side of `bench transfer`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum TransferSide {
    /// Stands where a coordinator does.
    Serve,
    /// Stands where a node does.
    Measure,
}

/// Arguments of `bench cluster`.
#[derive(Debug, Args)]
pub struct ClusterBenchArgs {
    /// Registered name or folder.
    #[arg(long, default_value = "pocket")]
    pub model: String,
    /// Token counts, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "64,256", value_parser = parse_tokens)]
    pub tokens: Vec<usize>,
    /// Node processes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub nodes: u32,
    /// Runs of each, in turn; the median counts.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
}

/// Arguments of `bench generate`.
#[derive(Debug, Args)]
pub struct GenerateBenchArgs {
    /// Registered name or folder.
    #[arg(long, default_value = "smollm2")]
    pub model: String,
    /// Numbers of sequences that are generated at once, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1,8", value_parser = clap::value_parser!(u32).range(1..=512))]
    pub sequences: Vec<u32>,
    /// Tokens of each.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(2..=4096))]
    pub tokens: u32,
    /// Tokens of each one's prompt.
    #[arg(long, default_value_t = 40, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub prompt_tokens: u32,
}

/// Arguments of `bench brain`.
#[derive(Debug, Args)]
pub struct BrainArgs {
    /// Nodes.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub nodes: u32,
    /// Jobs at once.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub jobs: u32,
    /// Segments of each job, of four items each.
    #[arg(long, default_value_t = 625, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub segments: u32,
}

/// Arguments of `bench layer`.
#[derive(Debug, Args)]
pub struct LayerArgs {
    /// A preset such as llama3-70b, or width,heads,kv_heads,head_dim,ffn such as 512,8,4,64,1536.
    #[arg(long)]
    pub shape: String,
    /// Token counts, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1,8,64", value_parser = parse_tokens)]
    pub tokens: Vec<usize>,
    /// Numbers of layers, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1", value_parser = clap::value_parser!(u32).range(1..=128))]
    pub layers: Vec<u32>,
    /// Precision of the weights.
    #[arg(long, value_enum, default_value_t = Weights::Int8)]
    pub weights: Weights,
    /// Vocabulary: small, so that the layers are what is measured.
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u32).range(2..=1 << 20))]
    pub vocab: u32,
    /// Whether words of encoded weights are kept on disk or recomputed where a proof opens them.
    #[arg(long, value_enum, default_value_t = KeepWords::Auto)]
    pub codewords: KeepWords,
    /// shim to count what a card would be asked for, at any size: nothing is computed or timed.
    #[arg(long, value_name = "DEVICE", value_parser = [super::shim::NAME])]
    pub device: Option<String>,
    /// Memory that this card has for buffers [default: 128, an H200's].
    #[arg(long, requires = "device", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub card_gib: Option<u32>,
    /// Numbers of such cards that every segment is split over, separated by commas [default: 1].
    #[arg(long, value_name = "CARDS", value_delimiter = ',', requires = "device", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub split: Vec<u32>,
    /// Another build of obelysk, such as an earlier release: both prove the same in turn, and their processor times are compared.
    #[arg(long, value_name = "PROGRAM", conflicts_with = "device")]
    pub peer: Option<PathBuf>,
    /// Runs of each; medians count [default: 3].
    #[arg(long, requires = "peer", value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: Option<u32>,
}
