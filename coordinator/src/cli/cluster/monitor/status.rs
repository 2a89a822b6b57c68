//! `obelysk status`: prints a short summary of a cluster's nodes, jobs and resource use.

use super::args::StatusArgs;
use super::observe::{RESULT_NAMES, format_duration, status_json};
use crate::cli::cluster::admin_client::AdminClient;
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size, hex};
use obelysk_node::WorkKind;
use obelysk_protocol::wire::{ItemPhase, JobState, NodeState, Status};

/// Runs `status`.
pub fn run(out: &Out, home: &Home, args: &StatusArgs) -> Result<(), Failure> {
    let status = runtime()?.block_on(async {
        let admin = AdminClient::open(home, &args.admin).await?;
        let status = admin.status().await?;
        admin.close();
        Ok::<_, Failure>(status)
    })?;
    out.json(&status_json(&status));
    for (name, text) in summary_lines(&status) {
        out.field(name, text);
    }
    Ok(())
}

/// Formats the non-zero counts with their names, such as `2 running, 1 done`. Returns `none` if all
/// are zero.
pub fn format_counts<T: Copy + Into<u64>>(
    names: impl IntoIterator<Item = &'static str>,
    values: &[T],
) -> String {
    let non_zero_counts = names
        .into_iter()
        .zip(values)
        .map(|(name, value)| (name, (*value).into()))
        .filter(|(_, count)| *count > 0);
    let text = non_zero_counts
        .map(|(name, count)| format!("{count} {name}"))
        .collect::<Vec<_>>()
        .join(", ");
    if text.is_empty() {
        "none".to_owned()
    } else {
        text
    }
}

/// Returns the label and text of each line of the summary.
fn summary_lines(status: &Status) -> Vec<(&'static str, String)> {
    let core_seconds = |microseconds: u64| format!("{:.1}", microseconds as f64 / 1e6);
    let core_seconds_by_kind = WorkKind::ALL
        .into_iter()
        .zip(status.core_us)
        .map(|(kind, microseconds)| format!("{} {}", kind.name(), core_seconds(microseconds)));
    vec![
        ("cluster", hex(&status.cluster)),
        (
            "coordinator",
            format!(
                "release {}, up {}",
                status.release,
                format_duration(status.uptime_ms)
            ),
        ),
        (
            "nodes",
            format_counts(NodeState::ALL.map(NodeState::name), &status.nodes),
        ),
        ("cores", status.cores.to_string()),
        (
            "jobs",
            format_counts(JobState::ALL.map(JobState::name), &status.jobs),
        ),
        (
            "work items",
            format_counts(ItemPhase::ALL.map(ItemPhase::name), &status.items),
        ),
        ("results", format_counts(RESULT_NAMES, &status.events)),
        (
            "core-seconds",
            core_seconds_by_kind.collect::<Vec<_>>().join(", "),
        ),
        (
            "queued",
            format!(
                "{} core-seconds; {} nodes wanted",
                core_seconds(status.queued_core_us),
                status.desired_nodes
            ),
        ),
        (
            "network",
            format!(
                "{} received, {} sent",
                format_size(status.received_bytes),
                format_size(status.sent_bytes)
            ),
        ),
        (
            "blobs",
            format!(
                "{} of {}",
                // These are the bytes that the blob store uses, and its capacity.
                format_size(status.store_bytes[0]),
                format_size(status.store_bytes[1])
            ),
        ),
    ]
}
