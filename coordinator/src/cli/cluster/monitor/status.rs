//! `obelysk cluster status`: prints a short summary of a cluster's coordinators, nodes, jobs and resource
//! use, and its problems.

use super::args::StatusArgs;
use super::health::{Health, coordinator_state, describe_storage, fetch_overview};
use super::observe::{RESULT_NAMES, format_duration, strip_control_chars};
use crate::cli::cluster::admin_client::AdminClient;
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size, hex, plural};
use obelysk_coordinator_server::overview::Request;
use obelysk_net::engine::WorkKind;
use obelysk_wire::{ItemPhase, NodeState, Status};

/// Runs `status`.
pub(crate) fn run(out: &Out, home: &Home, args: &StatusArgs) -> Result<(), Failure> {
    let (status, health) = runtime()?.block_on(async {
        let admin = AdminClient::open(home, &args.admin).await?;
        let status = admin.status().await?;
        let jobs = admin.jobs().await?;
        let overview = fetch_overview(&admin, &Request::default()).await;
        admin.close();
        let health = Health::new(&status, &jobs, overview);
        Ok::<_, Failure>((status, health))
    })?;
    out.json(&health.to_json(&status));
    for (name, text) in summary_lines(&status, &health) {
        out.field(name, text);
    }
    Ok(())
}

/// Formats the non-zero counts with their names, such as `2 running, 1 done`. Returns `none` if all
/// are zero.
pub(crate) fn format_counts<T: Copy + Into<u64>>(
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
fn summary_lines(status: &Status, health: &Health) -> Vec<(&'static str, String)> {
    let core_seconds = |microseconds: u64| format!("{:.1}", microseconds as f64 / 1e6);
    let core_seconds_by_kind = WorkKind::ALL
        .into_iter()
        .zip(status.core_us)
        .map(|(kind, microseconds)| format!("{} {}", kind.name(), core_seconds(microseconds)));
    let (job_states, job_counts) = health.job_counts(status);
    let mut lines = vec![
        ("cluster", hex(&status.cluster)),
        (
            "coordinator",
            format!(
                "release {}, up {}",
                status.release,
                format_duration(status.uptime_ms)
            ),
        ),
    ];
    lines.extend(coordinator_lines(health));
    lines.extend([
        (
            "nodes",
            format_counts(NodeState::ALL.map(NodeState::name), &status.nodes),
        ),
        ("cores", status.cores.to_string()),
    ]);
    lines.extend(health.gpus().map(|text| ("GPU memory", text)));
    lines.extend([
        ("jobs", format_counts(job_states, &job_counts)),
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
                "{} core-seconds; {} wanted",
                core_seconds(status.queued_core_us),
                plural(status.desired_nodes as usize, "node")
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
            "blob cache",
            format!("{} in memory", format_size(status.store_bytes[0])),
        ),
    ]);
    lines.extend(health.backlog().map(|text| ("backlog", text)));
    lines.extend(health.autoscaler().map(|text| ("autoscaler", text)));
    lines.extend(health.storage().map(|text| ("storage", text)));
    if health.problems.is_empty() {
        lines.push(("problems", "none".to_owned()));
    }
    lines.extend(health.problems.iter().map(|text| ("problem", text.clone())));
    lines
}

/// Describes the margin, and each of several coordinators.
fn coordinator_lines(health: &Health) -> Vec<(&'static str, String)> {
    let mut lines = Vec::from_iter(health.margin().map(|text| ("coordinators", text)));
    let members = health.overview.iter().map(|o| &o.coordinators);
    for member in members.filter(|members| members.len() > 1).flatten() {
        let storage = describe_storage(&member.storage).unwrap_or_default();
        let text = format!(
            "{:6} {}  {storage}",
            coordinator_state(member),
            member.address
        );
        lines.push(("", strip_control_chars(text.trim_end())));
    }
    lines
}
