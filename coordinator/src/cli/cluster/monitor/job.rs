//! Implements `obelysk job list|show|cancel|logs`, which manage a cluster's jobs using the admin
//! credentials file.

use super::args::JobCommand;
use super::observe::{
    event_json, format_duration, format_time_left, format_timestamp, is_finished, item_json,
    job_json, percent_done, short_id, state_name, strip_control_chars, work_label,
};
use super::service_watch::ServiceWatch;
use crate::cli::cluster::admin_client::{AdminClient, find_by_prefix};
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size, hex};
use obelysk_coordinator_server::{SUBMISSIONS_SERVICE, SubmissionStatus};
use obelysk_node::WorkKind;
use obelysk_protocol::wire::{ItemPhase, JobCancel, JobEntry, LogEntry, MAX_PAGE, Message};
use serde_json::json;
use std::time::Duration;

/// Number of finished jobs that are listed without `--all`.
const MAX_FINISHED_LISTED: usize = 20;
/// Names of the events that track a proof's submission to a contract.
const ON_CHAIN_EVENTS: [&str; 4] = ["submitting", "delayed", "verified", "unverified"];
/// Polling interval of `job logs --follow`.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);

/// Runs `job …`.
pub fn run(out: &Out, home: &Home, command: JobCommand) -> Result<(), Failure> {
    runtime()?.block_on(async {
        match command {
            JobCommand::List { all, admin } => {
                let client = AdminClient::open(home, &admin).await?;
                let jobs = client.jobs().await?;
                client.close();
                list(out, &jobs, all);
                Ok(())
            }
            JobCommand::Show { id, admin } => {
                let client = AdminClient::open(home, &admin).await?;
                let job = find_job(&client, &id).await?;
                let result = show(out, &client, &job).await;
                client.close();
                result
            }
            JobCommand::Cancel { id, admin } => {
                let client = AdminClient::open(home, &admin).await?;
                let job = find_job(&client, &id).await?.job;
                client
                    .execute(out, Message::JobCancel(JobCancel { job }))
                    .await?;
                client.close();
                Ok(())
            }
            JobCommand::Logs { id, follow, admin } => {
                let client = AdminClient::open(home, &admin).await?;
                let job = find_job(&client, &id).await?.job;
                let result = print_logs(out, &client, job, follow).await;
                client.close();
                result
            }
        }
    })
}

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

fn list(out: &Out, jobs: &[JobEntry], all: bool) {
    out.json(&jobs.iter().map(job_json).collect::<Vec<_>>());
    if jobs.is_empty() {
        out.line("no jobs yet; submit one with `obelysk prove --coordinator ADDRESS`");
        return;
    }
    let mut finished_count = 0;
    for job in jobs {
        finished_count += usize::from(is_finished(job));
        if finished_count > MAX_FINISHED_LISTED && !all {
            out.line("use --all to list older jobs");
            return;
        }
        let submitted_at = if job.submitted_unix_s > 0 {
            format_timestamp(job.submitted_unix_s * 1000)
        } else {
            "-".to_owned()
        };
        let submitted_at = submitted_at.split('.').next().unwrap_or_default();
        out.row(format_args!(
            "{}  {:9} {submitted_at}  {}",
            short_id(&job.job),
            state_name(job),
            summary(job)
        ));
    }
}

/// Describes a job in one line: its progress, the reason why it failed, or its duration and proof
/// size.
fn summary(job: &JobEntry) -> String {
    if !is_finished(job) {
        return format!(
            "{} % of {} segments, {} left",
            percent_done(job),
            job.segments,
            format_time_left(job)
        );
    }
    if !job.reason.is_empty() {
        return strip_control_chars(&job.reason);
    }
    let duration = format_duration(job.ended_unix_s.saturating_sub(job.submitted_unix_s) * 1000);
    format!(
        "{} segments in {duration}, proof of {}",
        job.segments,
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

async fn show(out: &Out, client: &AdminClient, job: &JobEntry) -> Result<(), Failure> {
    let items = client.items(job).await?;
    // For a finished job, the event log records which node produced each result.
    let log = if is_finished(job) {
        fetch_events(client, job.job).await.unwrap_or_default()
    } else {
        Vec::new()
    };
    let accepted = accepted_results(&log);
    let mut value = job_json(job);
    value["items"] = items.iter().map(item_json).collect();
    // `pieces` is the released JSON key for the accepted results.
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
    out.field("job", hex(&job.job));
    out.field("model", hex(&job.model));
    out.field("state", state_name(job));
    out.field("", summary(job));
    if let Some((state, text)) = current.or(onchain).or(skipped) {
        out.field("on chain", strip_control_chars(&format!("{state}: {text}")));
    }
    // `ALL` lists the four kinds of work that every job has, without mode 2's joint steps.
    for (kind, (done, core_us)) in WorkKind::ALL
        .into_iter()
        .zip(job.accepted.into_iter().zip(job.core_us))
    {
        out.field(
            kind.name(),
            format_args!(
                "{done} of {}, {:.2} s CPU time",
                job.segments,
                core_us as f64 / 1e6
            ),
        );
    }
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
        out.row(format_args!(
            "  {:12} {phase}{node}{progress}{tries}{disputed}",
            work_label(item.kind, item.segment)
        ));
    }
    for entry in &accepted {
        out.row(format_args!(
            "  {:12} {} {}",
            entry.work,
            short_id(&entry.digest.digest),
            entry.node
        ));
    }
    Ok(())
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
    let mut text = format!(
        "{}  {:11} {:12}",
        format_timestamp(event.unix_ms),
        event.event,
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
        text += &format!("  {}", strip_control_chars(&event.text));
    }
    text
}
