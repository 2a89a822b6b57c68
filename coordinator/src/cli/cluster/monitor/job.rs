//! Implements `obelysk cluster job show|logs`, which show one job in detail, to its owner or an administrator.

use super::health::fetch_overview;
use super::observe::{
    JobUnit, detailed_job_json, details, event_json, format_duration, format_time_left,
    format_timestamp, is_finished, item_json, percent_done, short_id, state_name,
    strip_control_chars, work_label,
};
use super::service_watch::ServiceWatch;
use crate::cli::cluster::admin_client::{AdminClient, find_by_prefix};
use crate::cli::cluster::args::AdminArgs;
use crate::cli::cluster::jobs::listing::ListedJob;
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size, hex};
use obelysk_coordinator_server::{
    FAILED, SUBMISSIONS_SERVICE, SubmissionStatus, is_cancellation, overview,
};
use obelysk_net::engine::WorkKind;
use obelysk_net::identity::Id;
use obelysk_sdk::{JobKind, JobStatus};
use obelysk_wire::{ItemEntry, ItemPhase, JobEntry, LogEntry, MAX_PAGE};
use serde_json::json;
use std::time::Duration;

/// Names of the events that track a proof's submission to a contract.
const ON_CHAIN_EVENTS: [&str; 4] = ["submitting", "delayed", "verified", "unverified"];
/// Polling interval of `job logs --follow`.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);

/// Runs `job show`.
pub(crate) fn show(out: &Out, home: &Home, id: &str, admin: &AdminArgs) -> Result<(), Failure> {
    runtime()?.block_on(async {
        let client = AdminClient::open(home, admin).await?;
        let job = find_job(&client, id).await?;
        let result = print_job(out, &client, &job).await;
        client.close();
        result
    })
}

/// Runs `job logs`.
pub(crate) fn logs(
    out: &Out,
    home: &Home,
    id: &str,
    follow: bool,
    admin: &AdminArgs,
) -> Result<(), Failure> {
    runtime()?.block_on(async {
        let client = AdminClient::open(home, admin).await?;
        let job = find_job(&client, id).await?.job;
        let result = print_logs(out, &client, job, follow).await;
        client.close();
        result
    })
}

/// Returns the only job whose id begins with `id`.
async fn find_job(client: &AdminClient, id: &str) -> Result<JobEntry, Failure> {
    let jobs = client.jobs().await?;
    let job = find_by_prefix(
        "job",
        id,
        jobs.iter().map(|entry| (entry.job, hex(&entry.job))),
    )?;
    jobs.into_iter()
        .find(|entry| entry.job == job)
        .ok_or_else(|| Failure::input("the job no longer exists"))
}

/// Describes a job in one line: its progress, the reason why it failed, or its duration and proof
/// size.
fn summary(job: &JobEntry, unit: JobUnit) -> String {
    if !is_finished(job) {
        return format!(
            "{} % of {}, {} left",
            percent_done(job),
            unit.count(job),
            format_time_left(job)
        );
    }
    if !job.reason.is_empty() {
        return strip_control_chars(&job.reason);
    }
    let duration = format_duration(job.ended_unix_s.saturating_sub(job.submitted_unix_s) * 1000);
    format!(
        "{} in {duration}, proof of {}",
        unit.count(job),
        format_size(job.proof.length)
    )
}

/// Fetches all events of a job that the coordinator still retains.
async fn fetch_events(client: &AdminClient, job: [u8; 32]) -> Result<Vec<LogEntry>, Failure> {
    let mut events: Vec<LogEntry> = Vec::new();
    loop {
        let page = client
            .log(job, events.last().map_or(0, |event| event.number))
            .await?
            .events;
        let is_last_page = page.len() < MAX_PAGE;
        events.extend(page);
        if is_last_page {
            return Ok(events);
        }
    }
}

/// Fetches the state of a job's submission, if it has one.
async fn fetch_submission(client: &AdminClient, job: &JobEntry) -> Option<SubmissionStatus> {
    if !is_finished(job) {
        return None;
    }
    let mut watch = ServiceWatch::new(SUBMISSIONS_SERVICE);
    let all = watch.fetch::<SubmissionStatus>(client).await;
    watch.close().await;
    all?.into_iter().find(|status| status.job.0 == job.job)
}

/// Prints a job that compresses or registers. Its log names the node of each step.
fn print_task_job(out: &Out, status: JobStatus) {
    let job = ListedJob::from(status.clone());
    out.json(&job.json());
    out.field("job", status.id);
    out.field("kind", status.kind.name());
    let model = status
        .model_name
        .unwrap_or_else(|| status.model.to_string());
    out.field("model", strip_control_chars(&model));
    out.field("owner", strip_control_chars(&status.owner_name));
    out.field("state", status.state.name());
    out.field("", job.summary());
    let seconds = status.core_us.iter().sum::<u64>() as f64 / 1e6;
    let (done, steps) = (status.accepted[0], status.groups);
    out.field(
        "steps",
        format_args!("{done} of {steps}, {seconds:.2} s CPU time"),
    );
}

async fn print_job(out: &Out, client: &AdminClient, job: &JobEntry) -> Result<(), Failure> {
    let status = client.job_status(job.job).await;
    if let Some(status) = status.clone().filter(|it| it.kind != JobKind::Prove) {
        print_task_job(out, status);
        return Ok(());
    }
    let items = client.items(job).await?;
    // For a finished job, the event log records which node produced each result.
    let log = if is_finished(job) {
        fetch_events(client, job.job).await.unwrap_or_default()
    } else {
        Vec::new()
    };
    let accepted = accepted_results(&log);
    let mut request = overview::Request::default();
    request.jobs = vec![Id(job.job)];
    request.with_leases = out.json;
    let overview = fetch_overview(client, &request).await;
    let mut value = detailed_job_json(job, overview.as_ref());
    value["kind"] = json!(JobKind::Prove);
    // A team gets no overview.
    if let Some(status) = status.filter(|_| overview.is_none()) {
        value["owner"] = json!(status.owner);
        value["owner_name"] = json!(status.owner_name);
    }
    value["items"] = items.iter().map(item_json).collect();
    // `pieces` is the JSON key for the accepted results.
    value["pieces"] = accepted
        .iter()
        .map(|event| json!({ "work": event.work, "node": event.node, "digest": hex(&event.digest.digest) }))
        .collect();
    let submission = fetch_submission(client, job).await;
    // The log has only this coordinator's events, but a leader of version 0.1 has nothing else.
    let current = submission
        .as_ref()
        .map(|status| (&status.state, &status.text));
    let history = log
        .iter()
        .map(|event| (&event.event, &event.text))
        .chain(current);
    let onchain = history
        .clone()
        .rfind(|(event, _)| ON_CHAIN_EVENTS.contains(&event.as_str()));
    let skipped = history
        .clone()
        .rfind(|(event, _)| onchain.is_none() && *event == "skipped");
    value["on_chain"] = json!(onchain.map(|(event, text)| json!({ "event": event, "text": text })));
    value["not_submitted"] = json!(skipped.map(|(_, text)| text));
    value["submission"] = json!(submission);
    out.json(&value);
    let unit = JobUnit::of(job, overview.as_ref());
    out.field("job", hex(&job.job));
    out.field("model", hex(&job.model));
    if let Some(name) = value["owner_name"].as_str() {
        let id = value["owner"].as_str().unwrap_or_default();
        out.field(
            "owner",
            strip_control_chars(format!("{name} {id}").trim_end()),
        );
    }
    out.field("state", state_name(job));
    out.field("", summary(job, unit));
    if let Some((state, text)) = current.or(onchain).or(skipped) {
        let text = details(state, text);
        out.field("on chain", strip_control_chars(&format!("{state}: {text}")));
    }
    for (kind, (done, core_us)) in WorkKind::ALL
        .into_iter()
        .zip(job.accepted.into_iter().zip(job.core_us))
        .filter(|(kind, _)| unit.shows(kind.name()))
    {
        out.field(
            kind.name(),
            format_args!(
                "{done} of {}, {:.2} s CPU time",
                job.groups,
                core_us as f64 / 1e6
            ),
        );
    }
    for row in item_rows(unit, &items, &accepted) {
        out.row(format_args!("  {row}"));
    }
    Ok(())
}

/// Formats a row for each item that is under way, and for each result of a finished job.
fn item_rows(unit: JobUnit, items: &[ItemEntry], accepted: &[&LogEntry]) -> Vec<String> {
    let mut rows = Vec::new();
    for item in items
        .iter()
        .filter(|item| item.phase != ItemPhase::Blocked as u8)
    {
        let phase = ItemPhase::from_code(item.phase).map_or("unknown", ItemPhase::name);
        let progress = if item.phase == ItemPhase::Leased as u8 {
            format!(" {} %", item.permille / 10)
        } else {
            String::new()
        };
        let node = if item.node > 0 {
            format!(" node {}", item.node)
        } else {
            String::new()
        };
        let tries = if item.tries > 0 {
            format!(", {} earlier attempts", item.tries)
        } else {
            String::new()
        };
        let disputed = if item.disputed { ", disputed" } else { "" };
        rows.push(format!(
            "{:12} {phase}{node}{progress}{tries}{disputed}",
            work_label(item.kind, item.group)
        ));
    }
    for entry in accepted {
        rows.push(format!(
            "{:12} {} {}",
            entry.work,
            short_id(&entry.digest.digest),
            entry.node
        ));
    }
    rows.retain(|row| unit.shows(row));
    rows
}

/// Returns the `accepted` events that no later event invalidated, in log order.
fn accepted_results(log: &[LogEntry]) -> Vec<&LogEntry> {
    let mut accepted: Vec<&LogEntry> = Vec::new();
    for entry in log {
        match entry.event.as_str() {
            "accepted" => accepted.push(entry),
            "redo" => accepted.retain(|event| event.work != entry.work),
            // Restarting the aggregated opening of all segments discards every result of the
            // previous attempt.
            "joining" if entry.text == "joint step 0" => {
                accepted.retain(|event| !event.work.starts_with("joint/"))
            }
            _ => {}
        }
    }
    accepted
}

async fn print_logs(
    out: &Out,
    client: &AdminClient,
    job: [u8; 32],
    follow: bool,
) -> Result<(), Failure> {
    let mut last_number = 0;
    loop {
        let page = client.log(job, last_number).await?;
        for event in &page.events {
            if last_number > 0 && event.number > last_number + 1 {
                out.note(&format!(
                    "{} events are missing here",
                    event.number - last_number - 1
                ));
            }
            last_number = event.number;
            out.json(&event_json(event));
            out.line(format_event(event));
        }
        let has_more = page.events.len() >= MAX_PAGE;
        if page.ended || !(follow || has_more) {
            return Ok(());
        }
        if !has_more {
            tokio::time::sleep(FOLLOW_INTERVAL).await;
        }
    }
}

fn format_event(event: &LogEntry) -> String {
    let name = match event.event.as_str() {
        FAILED if is_cancellation(&event.text) => "cancelled",
        name => name,
    };
    let mut text = format!(
        "{}  {name:11} {:12}",
        format_timestamp(event.unix_ms),
        event.work
    );
    if !event.node.is_empty() {
        text += &format!(" {}", event.node);
    }
    if event.digest.length > 0 {
        text += &format!(
            "  {} {}",
            short_id(&event.digest.digest),
            format_size(event.digest.length)
        );
    }
    if !event.text.is_empty() {
        text += &format!("  {}", strip_control_chars(details(name, &event.text)));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_wire::{BlobRef, JobState};

    #[test]
    fn a_job_with_layer_groups_is_shown_without_open_items() {
        let mut job = JobEntry {
            job: [1; 32],
            model: [2; 32],
            groups: 4,
            state: JobState::Done as u8,
            submitted_unix_s: 1,
            ended_unix_s: 3,
            accepted: [4; 4],
            core_us: [10, 20, 30, 0],
            left_ms: 0,
            proof: BlobRef::of(b"proof"),
            reason: String::new(),
        };
        let items = [WorkKind::Prove, WorkKind::Open].map(|kind| ItemEntry {
            kind: kind.code(),
            group: 0,
            phase: ItemPhase::Accepted as u8,
            node: 1,
            permille: 0,
            disputed: false,
            tries: 0,
        });
        let text = |job: &JobEntry| {
            let unit = JobUnit::of(job, None);
            summary(job, unit) + &item_rows(unit, &items, &[]).concat()
        };
        let grouped = text(&job);
        assert!(grouped.starts_with("4 layer groups in "), "{grouped}");
        assert!(
            grouped.contains("prove/0") && !grouped.contains("open/0"),
            "{grouped}"
        );
        job.core_us[3] = 40;
        let earlier = text(&job);
        assert!(
            earlier.starts_with("4 segments in ") && earlier.contains("open/0"),
            "{earlier}"
        );
    }
}
