//! Defines the proxy's command-line arguments.

use crate::sample::MAX_OPEN_DEMANDS;
use clap::{Args, value_parser};
use obelysk_gates::compressed::VerificationKey;
use obelysk_protocol::verifier::Tolerance;
use obelysk_response::receipt::LogKey;
use obelysk_response::sample::Share;
use obelysk_response::verify::DefaultSampling;
use obelysk_response::warnings::WarningCode;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// A day. Longer times could overflow a clock.
const MAX_SECONDS: u64 = 24 * 3600;

/// Arguments of `proxy`.
#[derive(Debug, Args)]
#[non_exhaustive]
pub struct ProxyArgs {
    /// Base URL of the server, such as `https://llm.example.com/v1`.
    pub url: String,
    /// The model that must give every answer: a known name such as smollm2, or a model id. `obelysk
    /// proxy` also takes a registered name or folder. Never take it from the server.
    #[arg(long)]
    pub model: String,
    /// Address to listen on. Any but a loopback address needs --client-key-file.
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1:8100")]
    pub listen: SocketAddr,
    /// File with the server's API key [default: $OBELYSK_API_KEY].
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// File with a key that the proxy's own clients must send as their API key.
    #[arg(long, value_name = "FILE")]
    pub client_key_file: Option<PathBuf>,
    /// Release each turn on its signed receipt, and prove only this share of the tokens afterwards,
    /// such as 1% [default: prove every turn first].
    #[arg(long, value_name = "PERCENT")]
    pub sample: Option<Share>,
    /// A drawn turn's proof is overdue this long after its draw.
    #[arg(long, value_name = "SECONDS", requires = "sample", default_value_t = 3600, value_parser = value_parser!(u64).range(1..=MAX_SECONDS))]
    pub proof_deadline: u64,
    /// Take no request while more proofs than this are overdue or refused.
    #[arg(long, value_name = "N", requires = "sample", default_value_t = 0, value_parser = value_parser!(u64).range(..MAX_OPEN_DEMANDS))]
    pub max_overdue: u64,
    /// The key of the server's log, with which every response must be signed [default: with
    /// --sample, the first that the server names].
    #[arg(long, value_name = "KEY")]
    pub log_key: Option<LogKey>,
    /// Accept answers of another engine whose tokens are within this many nats of the model's
    /// choice. That shows which model ran, not what it decided [default: only exact answers pass].
    #[arg(long, value_name = "NATS", allow_negative_numbers = true)]
    pub tolerance: Option<Tolerance>,
    /// Hold back all text until the turn is proved, even in a chat without tools.
    #[arg(long)]
    pub hold_text: bool,
    /// Code of a warning that does not reject a response, such as `unchecked_weights`. Can be
    /// repeated, or be a list with commas.
    #[arg(long, value_name = "CODE", value_delimiter = ',')]
    pub allow: Vec<WarningCode>,
    /// Ask for compressed proofs of 0.4 MB, which take longer to make. An answer without one is
    /// verified with its ordinary proof.
    #[arg(long)]
    pub compressed: bool,
    /// The model key from `obelysk chain key`, which compressed proofs need unless the model is a
    /// known one. Never take it from the server.
    #[arg(long, value_name = "HEX", requires = "compressed")]
    pub model_key: Option<VerificationKey>,
    /// Keep each request with its response and proofs in this folder, for `obelysk export`
    /// [default: a sample keeps them in its own].
    #[arg(long, value_name = "DIR")]
    pub evidence: Option<PathBuf>,
    /// Sampling of requests without a temperature, such as temperature=0.6,top_p=0.95 [default:
    /// greedy].
    #[arg(long, value_name = "SAMPLING")]
    pub default_sampling: Option<DefaultSampling>,
    /// Limit on the tokens of each answer [default: the most that one proof covers].
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub max_tokens: Option<u32>,
    /// Give up a request after this time without a new token or progress of its proof.
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = value_parser!(u64).range(1..=MAX_SECONDS))]
    pub timeout: u64,
    /// Time between the keep-alives that a waiting client gets.
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = value_parser!(u64).range(1..=MAX_SECONDS))]
    pub keep_alive: u64,
    /// Folder for checkpoints, samples and the tokenizer [default: `proxy` in the home folder; for
    /// `obelysk-proxy`, ~/.cache/obelysk/proxy].
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
}

impl ProxyArgs {
    pub(crate) fn allows(&self, code: WarningCode) -> bool {
        self.allow.contains(&code) || (code == WarningCode::TOLERANCE && self.is_tolerant())
    }

    pub(crate) fn is_tolerant(&self) -> bool {
        self.tolerance.is_some_and(|it| it != Tolerance::EXACT)
    }

    pub(crate) const fn idle_timeout(&self) -> Duration {
        Duration::from_secs(self.timeout)
    }
}
