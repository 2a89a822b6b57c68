//! The flags of `obelysk model register` that have a cluster do the work.

use clap::Args;
use std::path::PathBuf;

/// Registration by a cluster.
#[derive(Debug, Args)]
#[command(next_help_heading = "Registration by a cluster")]
pub struct ClusterArgs {
    /// Have the nodes of this cluster download, quantise and commit the layers, and publish the model there. SOURCE is then a
    /// preset, `hf:ORG/NAME`, `s3://BUCKET/FOLDER` or `https://HOST/FOLDER`. Running the command again resumes.
    #[arg(long, value_name = "ADDRESS", conflicts_with = "codewords")]
    pub coordinator: Option<String>,
    /// The administrator's file that `coordinator serve` wrote [default: `coordinator/admin.toml` in the home folder].
    #[arg(long, value_name = "FILE", requires = "coordinator")]
    pub admin: Option<PathBuf>,
    /// Take each result from one node instead of comparing two. Halves the work, but one faulty node can then alter the model.
    #[arg(long, requires = "coordinator")]
    pub trust_nodes: bool,
    /// Send your hub access token to the nodes if the hub gives them no other way to read the weights.
    #[arg(long, requires = "coordinator")]
    pub share_hub_token: bool,
    /// How long to wait for missing nodes, or for a coordinator that went away.
    #[arg(long, value_name = "SECONDS", default_value_t = 120, requires = "coordinator")]
    pub wait: u64,
}
