//! Defines the flags and the output of `obelysk model register --coordinator`.

use super::commands::print_limits;
use crate::cli::common::output::{Out, format_size, hex};
use crate::cli::proving::proof_report::print_job_commands;
use clap::Args;
use obelysk_net::service::task_jobs::Accepted;
use obelysk_sdk::{ClusterRegisterOptions, PublishedModel};
use std::path::PathBuf;
use std::time::Duration;

/// Options for registering a model on a cluster.
#[derive(Debug, Args)]
#[command(next_help_heading = "Registration by a cluster")]
pub(crate) struct ClusterArgs {
    /// Register on the cluster at this address: its nodes download, quantise and commit the layers,
    /// and the model is published there. SOURCE must be a preset, `hf:OWNER/NAME`,
    /// `s3://BUCKET/FOLDER` or `https://HOST/FOLDER`. Run the command again to resume.
    #[arg(long, value_name = "ADDRESS", conflicts_with = "device")]
    pub coordinator: Option<String>,
    /// Admin credentials file written by `coordinator serve` [default: `coordinator/admin.toml` in
    /// the home folder].
    #[arg(long, value_name = "FILE", requires = "coordinator")]
    pub admin: Option<PathBuf>,
    /// Accept each result from one node instead of comparing two. This halves the work, but a
    /// single faulty node can then alter the model.
    #[arg(long, requires = "coordinator")]
    pub trust_nodes: bool,
    /// Send your hub access token to the nodes if the hub signs no links to the weights.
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
    /// Return once the cluster has stored the job, which its leader then directs. The leader reads the
    /// source with the tokens and keys of its own environment.
    #[arg(long, requires = "coordinator")]
    pub detach: bool,
}

impl ClusterArgs {
    /// Returns the cluster that is to register the model, if there is one.
    pub(crate) fn options(&self) -> Option<ClusterRegisterOptions> {
        Some(
            ClusterRegisterOptions::new(self.coordinator.clone()?)
                .credential(self.admin.clone())
                .trust_nodes(self.trust_nodes)
                .share_hub_token(self.share_hub_token)
                .timeout(Duration::from_secs(self.wait)),
        )
    }
}

/// Prints a registration that continues without this process.
pub(crate) fn print_detached(out: &Out, args: &ClusterArgs, name: &str, job: &Accepted) {
    out.json(&serde_json::json!({ "job": job.job, "joined": job.is_joined, "name": name }));
    out.field("job", job.job);
    let address = args.coordinator.as_deref().unwrap_or_default();
    print_job_commands(out, job.job, address, args.admin.as_deref(), None);
}

/// Prints the result of a registration by a cluster.
pub(crate) fn print(out: &Out, name: &str, model: &PublishedModel) {
    out.json(model.report());
    out.field("registered", name);
    out.field("model id", hex(&model.id()));
    if model.single_machine_tasks() > 0 {
        out.field(
            "checked",
            format_args!(
                "both results of {} of {} tasks came from one machine, which must be trusted",
                model.single_machine_tasks(),
                model.tasks()
            ),
        );
    }
    if !model.is_new() {
        return;
    }
    out.field("source", model.source());
    out.field("published", format_size(model.size_bytes()));
    if let Some(limits) = model.limits() {
        print_limits(out, limits);
    }
    for node in model.outvoted_nodes() {
        out.field("outvoted node", node);
    }
}
