//! Defines the arguments of the commands that monitor a cluster: `status` and `top`.

use crate::cli::cluster::args::AdminArgs;
use clap::Args;

/// Arguments of `status`.
#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Admin credentials.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// Arguments of `top`.
#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    /// Refresh interval in seconds (1 to 5).
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=5))]
    pub interval: u64,
    /// Exit after this many refreshes [default: run until interrupted].
    #[arg(long)]
    pub count: Option<u64>,
    /// Serve the dashboard to a browser on this machine instead of the terminal. ADDRESS defaults
    /// to 127.0.0.1:7453.
    #[arg(long, value_name = "ADDRESS", num_args = 0..=1, default_missing_value = "127.0.0.1:7453")]
    pub web: Option<std::net::SocketAddr>,
    /// Admin credentials.
    #[command(flatten)]
    pub admin: AdminArgs,
}
