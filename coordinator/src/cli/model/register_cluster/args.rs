//! Defines the flags of `obelysk model register` that run the registration on a cluster.

use clap::Args;
use std::path::PathBuf;

/// Options for registering a model on a cluster.
#[derive(Debug, Args)]
#[command(next_help_heading = "Registration by a cluster")]
pub struct ClusterArgs {
    /// Register on the cluster at this address: its nodes download, quantise and commit the layers,
    /// and the model is published there. SOURCE must be a preset, `hf:OWNER/NAME`,
    /// `s3://BUCKET/FOLDER` or `https://HOST/FOLDER`. Run the command again to resume.
    #[arg(long, value_name = "ADDRESS", conflicts_with_all = ["codewords", "device"])]
    pub coordinator: Option<String>,
    /// Admin credentials file written by `coordinator serve` [default: `coordinator/admin.toml` in
    /// the home folder].
    #[arg(long, value_name = "FILE", requires = "coordinator")]
    pub admin: Option<PathBuf>,
    /// Accept each result from one node instead of comparing two. This halves the work, but a
    /// single faulty node can then alter the model.
    #[arg(long, requires = "coordinator")]
    pub trust_nodes: bool,
    /// Send your hub access token to the nodes if the hub offers them no other way to read the
    /// weights.
    #[arg(long, requires = "coordinator")]
    pub share_hub_token: bool,
    /// Seconds to wait for missing nodes or an unreachable coordinator.
    #[arg(
        long,
        value_name = "SECONDS",
        default_value_t = 120,
        requires = "coordinator"
    )]
    pub wait: u64,
}
