//! Provides the admin queries and the text and JSON formatting shared by the commands that monitor
//! a cluster (`status`, `top`, `job`).

use crate::cli::cluster::admin_client::{AdminClient, unexpected_response};
use crate::cli::common::exit::Failure;
use chrono::{DateTime, SecondsFormat, Utc};
use obelysk_coordinator_server::is_cancellation;
use obelysk_coordinator_server::overview::Overview;
use obelysk_net::engine::WorkKind;
use obelysk_net::identity::Id;
use obelysk_wire::{
    ItemEntry, ItemPhase, JobEntry, JobItemsGet, JobLog, JobLogAfter, JobState, JobsAfter,
    LogEntry, Message, NodeState, Status, StatusGet, WorkerEntry, WorkersAfter,
};
use serde_json::{Value, json};

impl AdminClient {
    /// Fetches the cluster-wide totals.
    pub(crate) async fn status(&self) -> Result<Status, Failure> {
        let unix_s = obelysk_net::identity::unix_now();
        match self
            .request(Message::StatusGet(StatusGet { unix_s }))
            .await?
        {
            Message::Status(status) => Ok(status),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Fetches all nodes that have connected since the coordinator started.
    pub(crate) async fn workers(&self) -> Result<Vec<WorkerEntry>, Failure> {
        let mut workers: Vec<WorkerEntry> = Vec::new();
        loop {
            let node = workers.last().map_or(0, |worker| worker.node);
            match self
                .request(Message::WorkersAfter(WorkersAfter { node }))
                .await?
            {
                Message::Workers(page) if page.workers.is_empty() => return Ok(workers),
                Message::Workers(page) => workers.extend(page.workers),
                other => return Err(unexpected_response(&other)),
            }
        }
    }

    /// Fetches all jobs, with unfinished jobs first and the newest first within each group.
    pub(crate) async fn jobs(&self) -> Result<Vec<JobEntry>, Failure> {
        let mut jobs: Vec<JobEntry> = Vec::new();
        loop {
            let job = jobs.last().map_or([0; 32], |job| job.job);
            match self.request(Message::JobsAfter(JobsAfter { job })).await? {
                Message::Jobs(page) if page.jobs.is_empty() => break,
                Message::Jobs(page) => jobs.extend(page.jobs),
                other => return Err(unexpected_response(&other)),
            }
        }
        jobs.sort_by_key(|job| {
            (
                is_finished(job),
                std::cmp::Reverse((job.submitted_unix_s, job.job)),
            )
        });
        Ok(jobs)
    }

    /// Fetches all work items of a job in progress. Returns an empty list for a finished job.
    pub(crate) async fn items(&self, job: &JobEntry) -> Result<Vec<ItemEntry>, Failure> {
        let mut items: Vec<ItemEntry> = Vec::new();
        loop {
            let group = items.last().map_or(0, |item| item.group + 1);
            if is_finished(job) || group >= job.groups {
                return Ok(items);
            }
            match self
                .request(Message::JobItemsGet(JobItemsGet {
                    job: job.job,
                    group,
                }))
                .await?
            {
                Message::JobItems(page) if page.items.is_empty() => return Ok(items),
                Message::JobItems(page) => items.extend(page.items),
                other => return Err(unexpected_response(&other)),
            }
        }
    }

    /// Fetches the next page of a job's events after event `number`.
    pub(crate) async fn log(&self, job: [u8; 32], number: u64) -> Result<JobLog, Failure> {
        match self
            .request(Message::JobLogAfter(JobLogAfter { job, number }))
            .await?
        {
            Message::JobLog(log) => Ok(log),
            other => Err(unexpected_response(&other)),
        }
    }
}

/// The part of the model that each of a job's items covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JobUnit {
    LayerGroup,
    Segment,
}

impl JobUnit {
    /// Returns the unit that the leader's overview reports. The overview
    /// does not know a withdrawn model. Such a job has layer groups if its open
    /// results took no node's time.
    pub(crate) fn of(job: &JobEntry, overview: Option<&Overview>) -> Self {
        let is_reported =
            overview.is_some_and(|overview| overview.jobs_with_groups.contains(&Id(job.job)));
        let [_, _, _, opens] = job.accepted;
        let [_, _, prove_us, open_us] = job.core_us;
        if is_reported || job.groups == 1 || (opens > 0 && prove_us > 0 && open_us == 0) {
            Self::LayerGroup
        } else {
            Self::Segment
        }
    }

    /// Formats the size of a job, such as `4 layer groups`.
    pub(crate) fn count(self, job: &JobEntry) -> String {
        match self {
            Self::LayerGroup if job.groups == 1 => "1 group".to_owned(),
            Self::LayerGroup => format!("{} layer groups", job.groups),
            Self::Segment => format!("{} segments", job.groups),
        }
    }

    /// Returns whether to show the items with this label, or of the kind with this name. A layer
    /// group's open item is always empty.
    pub(crate) fn shows(self, label: &str) -> bool {
        self == Self::Segment || !label.starts_with(WorkKind::Open.name())
    }
}

/// Returns whether a job has ended.
pub(crate) fn is_finished(job: &JobEntry) -> bool {
    matches!(
        JobState::from_code(job.state),
        Some(JobState::Done | JobState::Failed) | None
    )
}

/// Returns whether a job was cancelled. On the wire, such a job has failed.
pub(crate) fn is_cancelled(job: &JobEntry) -> bool {
    job.state == JobState::Failed as u8 && is_cancellation(&job.reason)
}

/// Returns the name of a job's state, for people.
pub(crate) fn state_name(job: &JobEntry) -> &'static str {
    if is_cancelled(job) {
        "cancelled"
    } else {
        wire_state_name(job)
    }
}

/// Returns the name of a job's state in JSON, where scripts wait for `done` or `failed`.
fn wire_state_name(job: &JobEntry) -> &'static str {
    JobState::from_code(job.state).map_or("unknown", JobState::name)
}

/// Returns the name of a node's state.
pub(crate) fn node_state(worker: &WorkerEntry) -> &'static str {
    NodeState::from_code(worker.state).map_or("unknown", NodeState::name)
}

/// Formats a work item as `kind/group`.
pub(crate) fn work_label(kind: u8, group: u32) -> String {
    format!(
        "{}/{group}",
        WorkKind::from_code(kind).map_or("unknown", WorkKind::name)
    )
}

/// Returns the percentage of a job's work items that have been accepted.
pub(crate) fn percent_done(job: &JobEntry) -> u64 {
    let done: u64 = job.accepted.iter().map(|count| u64::from(*count)).sum();
    (100 * done)
        .checked_div(u64::from(job.groups) * job.accepted.len() as u64)
        .unwrap_or(0)
}

/// Returns the first four bytes of an id in hexadecimal, which is enough for display and for use as
/// an argument.
pub(crate) fn short_id(id: &[u8]) -> String {
    crate::cli::common::output::hex(id.get(..4).unwrap_or(id))
}

/// Formats a duration using its two largest units.
pub(crate) fn format_duration(ms: u64) -> String {
    let seconds = ms / 1000;
    match seconds {
        0..10 => format!("{}.{} s", seconds, ms % 1000 / 100),
        10..60 => format!("{seconds} s"),
        60..3600 => format!("{} min {:02} s", seconds / 60, seconds % 60),
        3600..86_400 => format!("{} h {:02} min", seconds / 3600, seconds / 60 % 60),
        _ => format!("{} d {:02} h", seconds / 86_400, seconds / 3600 % 24),
    }
}

/// Formats a job's estimated remaining time, or returns a dash if it is unknown.
pub(crate) fn format_time_left(job: &JobEntry) -> String {
    if job.left_ms == u64::MAX {
        "-".to_owned()
    } else {
        format_duration(job.left_ms)
    }
}

/// Replaces control characters with spaces, so that text from a peer cannot control the terminal.
pub(crate) fn strip_control_chars(text: &str) -> String {
    text.replace(crate::cli::common::output::escape::controls_display, " ")
}

/// Returns the text that goes with a state or event, without that word if the text begins with it.
pub(crate) fn details<'a>(state: &str, text: &'a str) -> &'a str {
    let rest = text.strip_prefix(state);
    rest.and_then(|rest| rest.strip_prefix(": "))
        .unwrap_or(text)
}

/// Formats a Unix time in milliseconds as an RFC 3339 timestamp in UTC.
pub(crate) fn format_timestamp(unix_ms: u64) -> String {
    i64::try_from(unix_ms)
        .ok()
        .and_then(DateTime::from_timestamp_millis)
        .unwrap_or(DateTime::<Utc>::MAX_UTC)
        .to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Builds a JSON object from parallel lists of names and values.
fn json_object<T: Copy + Into<Value>>(
    names: impl IntoIterator<Item = &'static str>,
    values: &[T],
) -> Value {
    names
        .into_iter()
        .zip(values)
        .map(|(name, value)| (name.to_owned(), (*value).into()))
        .collect()
}

/// Builds a JSON object with the core-seconds spent on each kind of work. `WorkKind::ALL` lists the
/// four kinds that every job has: forward, commit, prove and open.
fn core_seconds(core_us: &[u64]) -> Value {
    let seconds: Vec<f64> = core_us.iter().map(|us| *us as f64 / 1e6).collect();
    json_object(WorkKind::ALL.map(WorkKind::name), &seconds)
}

/// Names of the counters in [`Status::events`].
pub(crate) const RESULT_NAMES: [&str; 7] = [
    "accepted",
    "redone",
    "rejected",
    "disputed",
    "failed",
    "lost",
    "quarantined",
];

/// Converts the cluster-wide totals to JSON.
pub(crate) fn status_json(status: &Status) -> Value {
    json!({
        "cluster": crate::cli::common::output::hex(&status.cluster), "release": status.release, "unix_s": status.unix_s, "uptime_s": status.uptime_ms / 1000,
        "nodes": json_object(NodeState::ALL.map(NodeState::name), &status.nodes), "cores": status.cores,
        "jobs": json_object(JobState::ALL.map(JobState::name), &status.jobs),
        "items": json_object(ItemPhase::ALL.map(ItemPhase::name), &status.items),
        "results": json_object(RESULT_NAMES, &status.events), "core_seconds": core_seconds(&status.core_us),
        "queued_core_seconds": status.queued_core_us as f64 / 1e6, "desired_nodes": status.desired_nodes,
        "received_bytes": status.received_bytes, "sent_bytes": status.sent_bytes,
        "store_bytes": status.store_bytes[0], "store_limit_bytes": status.store_bytes[1],
    })
}

/// Converts a node's entry to JSON. For a running work item, `epoch` is its lease number and
/// `permille` its progress in thousandths.
pub(crate) fn worker_json(worker: &WorkerEntry) -> Value {
    let running = worker.busy.then(|| {
        json!({ "job": crate::cli::common::output::hex(&worker.job), "work": work_label(worker.kind, worker.group), "epoch": worker.epoch, "permille": worker.permille })
    });
    json!({
        "node": worker.node, "id": crate::cli::common::output::hex(&worker.id), "name": worker.name, "state": node_state(worker), "cores": worker.cores,
        "accepted": worker.accepted, "core_seconds": worker.core_us as f64 / 1e6, "running": running,
    })
}

/// Converts a job's entry to JSON.
pub(crate) fn job_json(job: &JobEntry) -> Value {
    let non_zero = |value: u64| (value > 0).then_some(value);
    json!({
        "id": crate::cli::common::output::hex(&job.job), "model": crate::cli::common::output::hex(&job.model), "segments": job.groups, "state": wire_state_name(job),
        "submitted_unix_s": non_zero(job.submitted_unix_s), "ended_unix_s": non_zero(job.ended_unix_s), "percent": percent_done(job),
        "accepted": json_object(WorkKind::ALL.map(WorkKind::name), &job.accepted), "core_seconds": core_seconds(&job.core_us),
        "left_s": (job.left_ms != u64::MAX).then_some(job.left_ms as f64 / 1e3),
        "proof": non_zero(job.proof.length).map(|_| crate::cli::common::output::hex(&job.proof.digest)), "proof_bytes": non_zero(job.proof.length),
        "reason": job.reason, "cancelled": is_cancelled(job),
    })
}

/// Like [`job_json`], with the job's owner and leases as far as the overview has them.
pub(crate) fn detailed_job_json(job: &JobEntry, overview: Option<&Overview>) -> Value {
    let id = Id(job.job);
    let status = overview.and_then(|o| o.jobs.iter().find(|status| status.id == id));
    let leases = overview.iter().flat_map(|overview| &overview.leases);
    let mut value = job_json(job);
    value["owner"] = json!(status.and_then(|status| status.owner));
    value["owner_name"] = json!(
        status
            .map(|status| &status.owner_name)
            .filter(|name| !name.is_empty())
    );
    value["model_name"] = json!(status.and_then(|status| status.model_name.as_ref()));
    value["leases"] = json!(Vec::from_iter(leases.filter(|lease| lease.job == Some(id))));
    value
}

/// Converts a work item to JSON.
pub(crate) fn item_json(item: &ItemEntry) -> Value {
    json!({
        "work": work_label(item.kind, item.group), "phase": ItemPhase::from_code(item.phase).map_or("unknown", ItemPhase::name),
        "node": (item.node > 0).then_some(item.node), "permille": item.permille, "disputed": item.disputed, "tries": item.tries,
    })
}

/// Converts a job event to JSON.
pub(crate) fn event_json(event: &LogEntry) -> Value {
    let non_empty = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    json!({
        "number": event.number, "unix_ms": event.unix_ms, "event": event.event, "work": non_empty(&event.work), "epoch": (event.epoch > 0).then_some(event.epoch),
        "node": non_empty(&event.node), "id": (event.id != [0; 32]).then(|| crate::cli::common::output::hex(&event.id)),
        "digest": (event.digest.length > 0).then(|| crate::cli::common::output::hex(&event.digest.digest)),
        "bytes": (event.digest.length > 0).then_some(event.digest.length), "text": event.text,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_match_known_dates() {
        // Known timestamps, including the epoch, a leap day and the last millisecond of a century.
        assert_eq!(format_timestamp(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(
            format_timestamp(951_782_400_000),
            "2000-02-29T00:00:00.000Z"
        );
        assert_eq!(
            format_timestamp(1_000_000_000_123),
            "2001-09-09T01:46:40.123Z"
        );
        assert_eq!(
            format_timestamp(4_102_444_799_999),
            "2099-12-31T23:59:59.999Z"
        );
    }

    #[test]
    fn durations_use_the_two_largest_units() {
        let formatted = [900, 9_940, 59_999, 61_000, 3_660_000, 90_000_000].map(format_duration);
        assert_eq!(
            formatted,
            [
                "0.9 s",
                "9.9 s",
                "59 s",
                "1 min 01 s",
                "1 h 01 min",
                "1 d 01 h"
            ]
        );
    }

    #[test]
    fn details_do_not_repeat_their_state() {
        assert_eq!(details("verified", "verified: key 0x1"), "key 0x1");
        assert_eq!(details("verified", "verified before"), "verified before");
    }

    #[test]
    fn control_characters_become_spaces() {
        assert_eq!(strip_control_chars("a\u{1b}[2J\nb"), "a [2J b");
    }
}
