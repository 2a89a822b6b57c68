//! Prints jobs as a table and as JSON, in the same form for clients and administrators.

use crate::cli::cluster::monitor::observe::{
    format_duration, format_timestamp, is_finished, job_json, percent_done, short_id, state_name,
    strip_control_chars,
};
use crate::cli::common::output::{Out, format_size, table};
use obelysk_sdk::{JobKind, JobState, JobStatus};
use obelysk_wire::JobEntry;
use serde_json::{Value, json};

/// Number of finished jobs that are listed without `--all`.
const MAX_FINISHED_LISTED: usize = 20;

/// A job to print.
pub(crate) struct ListedJob {
    /// The job's basic fields, which every release reports.
    entry: JobEntry,
    /// Its owner and the rest, which a coordinator without the jobs service does not report.
    status: Option<JobStatus>,
}

impl From<JobEntry> for ListedJob {
    fn from(entry: JobEntry) -> Self {
        Self {
            entry,
            status: None,
        }
    }
}

impl From<JobStatus> for ListedJob {
    fn from(status: JobStatus) -> Self {
        let entry = status.entry();
        Self {
            entry,
            status: Some(status),
        }
    }
}

impl ListedJob {
    /// Takes the estimate of the remaining time from the administrator's list.
    pub(crate) fn add_time_left(&mut self, entries: &[JobEntry]) {
        let entry = entries.iter().find(|entry| entry.job == self.entry.job);
        if let Some(entry) = entry.filter(|_| !is_finished(&self.entry)) {
            self.entry.left_ms = entry.left_ms;
        }
    }

    /// Returns the job as JSON. A cancelled job has the state `failed`, as in every release.
    pub(crate) fn json(&self) -> Value {
        let status = self.status.as_ref();
        let mut value = job_json(&self.entry);
        if let Some(status) = status {
            value["cancelled"] = json!(status.state == JobState::Cancelled);
        }
        value["kind"] = json!(self.kind());
        value["owner"] = json!(status.and_then(|status| status.owner));
        value["owner_name"] = json!(self.owner_name());
        value["model_name"] = json!(self.model_name());
        value["tokens"] = json!(self.tokens());
        value
    }

    fn kind(&self) -> JobKind {
        self.status.as_ref().map_or(JobKind::Prove, |it| it.kind)
    }

    fn owner_name(&self) -> Option<&str> {
        Some(self.status.as_ref()?.owner_name.as_str()).filter(|name| !name.is_empty())
    }

    fn model_name(&self) -> Option<&str> {
        self.status.as_ref()?.model_name.as_deref()
    }

    fn tokens(&self) -> Option<u64> {
        Some(self.status.as_ref()?.tokens).filter(|&tokens| tokens > 0)
    }

    /// Describes the job's progress, the reason why it failed, or its duration and proof size.
    pub(crate) fn summary(&self) -> String {
        let job = &self.entry;
        let kind = match self.kind() {
            JobKind::Prove => String::new(),
            kind => format!("{}: ", kind.name()),
        };
        let seconds = job.ended_unix_s.saturating_sub(job.submitted_unix_s);
        let duration = format_duration(seconds.saturating_mul(1000));
        let text = if !is_finished(job) {
            match job.left_ms {
                u64::MAX => format!("{} %", percent_done(job)),
                left_ms => format!("{} %, {} left", percent_done(job), format_duration(left_ms)),
            }
        } else if !job.reason.is_empty() {
            strip_control_chars(&job.reason)
        } else if self.kind() == JobKind::Register {
            format!("model {} in {duration}", short_id(&job.model))
        } else {
            format!("proof of {} in {duration}", format_size(job.proof.length))
        };
        kind + &text
    }

    fn cells(&self) -> Vec<String> {
        let job = &self.entry;
        let status = self.status.as_ref();
        let state = status.map_or_else(|| state_name(job), |status| status.state.name());
        let submitted = match job.submitted_unix_s {
            0 => "-".to_owned(),
            seconds => format_timestamp(seconds.saturating_mul(1000)).replace(".000Z", ""),
        };
        vec![
            short_id(&job.job),
            state.to_owned(),
            submitted,
            self.owner_name().unwrap_or("-").to_owned(),
            self.model_name()
                .map_or_else(|| short_id(&job.model), str::to_owned),
            self.tokens()
                .map_or_else(|| "-".to_owned(), |tokens| tokens.to_string()),
            self.summary(),
        ]
    }
}

/// Prints the result of `job list`. Unfinished jobs must come first.
pub(crate) fn print(out: &Out, jobs: &[ListedJob], all: bool) {
    out.json(&jobs.iter().map(ListedJob::json).collect::<Vec<_>>());
    if jobs.is_empty() {
        out.line("no jobs yet; submit one with `obelysk prove --coordinator ADDRESS`");
        return;
    }
    let unfinished = jobs.iter().filter(|job| !is_finished(&job.entry)).count();
    let listed = if all {
        jobs.len()
    } else {
        unfinished + MAX_FINISHED_LISTED
    };
    let header = [
        "job",
        "state",
        "submitted",
        "owner",
        "model",
        "tokens",
        "result",
    ];
    table::print(out, &header, jobs.iter().take(listed).map(ListedJob::cells));
    if jobs.len() > listed {
        out.line("use --all to list older jobs");
    }
}
