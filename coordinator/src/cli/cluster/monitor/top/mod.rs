//! `obelysk top`: a live view of a cluster, refreshed once a second by default. It draws a
//! full-screen view on a terminal, and otherwise prints text or JSON lines. With `--web`, it serves
//! a web page instead.

mod layers;
mod screen;

use super::args::TopArgs;
use super::health::Health;
use super::observe::{
    detailed_job_json, details, is_cancelled, is_finished, item_json, worker_json,
};
use super::service_watch::ServiceWatch;
use crate::cli::cluster::admin_client::AdminClient;
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use anyhow::anyhow;
use obelysk_coordinator_server::overview::{self, Overview};
use obelysk_coordinator_server::{SUBMISSIONS_SERVICE, SubmissionStatus};
use obelysk_endpoint::dashboard;
use obelysk_net::identity::Id;
use obelysk_net::service::jobs::JobStatus;
use obelysk_net::service::placement::{self, Share};
use obelysk_wire::{ItemEntry, JobEntry, JobState, Status, WorkerEntry};
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use serde_json::{Value, json};
use std::io::IsTerminal as _;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// Maximum number of jobs whose work items are fetched. More would not fit on a screen.
const MAX_DETAILED_JOBS: usize = 4;
/// Number of failed jobs that are shown, and of jobs that ended otherwise.
const MAX_ENDED_JOBS: usize = 10;
/// Maximum number of submissions that are shown.
const MAX_SUBMISSIONS: usize = 8;
/// Timeout for fetching one snapshot, after which the coordinator is shown as unreachable.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which the keyboard is polled.
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The state of the cluster at one point in time.
#[derive(Debug)]
pub(crate) struct Snapshot {
    taken_at: Instant,
    status: Status,
    workers: Vec<WorkerEntry>,
    /// The placement of layers on nodes.
    shares: Vec<Share>,
    /// Jobs in progress. Only the first [`MAX_DETAILED_JOBS`] have their work items.
    jobs: Vec<(JobEntry, Vec<ItemEntry>)>,
    /// The jobs that ended last, the most recent first.
    ended_jobs: Vec<JobEntry>,
    health: Health,
    /// Submissions to a contract: first the active ones, then the newest.
    submissions: Vec<SubmissionStatus>,
}

impl Snapshot {
    /// Returns what the overview says about a job, such as its owner.
    fn job_status(&self, job: &JobEntry) -> Option<&JobStatus> {
        let overview = self.health.overview.as_ref()?;
        overview.jobs.iter().find(|status| status.id.0 == job.job)
    }
}

/// The services that each snapshot polls.
struct Watches {
    overview: ServiceWatch,
    placement: ServiceWatch,
    submissions: ServiceWatch,
}

impl Watches {
    const fn new() -> Self {
        Self {
            overview: ServiceWatch::new(overview::SERVICE),
            placement: ServiceWatch::new(placement::SERVICE),
            submissions: ServiceWatch::new(SUBMISSIONS_SERVICE),
        }
    }

    async fn close(self) {
        tokio::join!(
            self.overview.close(),
            self.placement.close(),
            self.submissions.close()
        );
    }
}

/// The latest snapshot, the previous snapshot (for computing rates), and the error of the last
/// refresh if it failed.
#[derive(Debug, Default)]
pub(crate) struct TopState {
    latest: Option<Snapshot>,
    previous: Option<Snapshot>,
    error: Option<String>,
}

/// Runs `top`.
pub(crate) fn run(out: &Out, home: &Home, args: &TopArgs) -> Result<(), Failure> {
    let is_interactive = std::io::stdout().is_terminal() && !out.json && args.web.is_none();
    let runtime = runtime()?;
    // Connect before taking over the screen, so that bad credential files are reported as normal
    // errors. If the coordinator becomes unreachable later, that is displayed and the connection is
    // retried.
    let mut admin = Some(runtime.block_on(AdminClient::open(home, &args.admin))?);
    let web = args
        .web
        .map(|listen| runtime.block_on(start_web_server(out, listen)))
        .transpose()?;
    let mut terminal = is_interactive
        .then(ratatui::try_init)
        .transpose()
        .code(Code::Internal)?;
    let mut state = TopState::default();
    let mut watches = Watches::new();
    let mut refresh_count = 0;
    let outcome = loop {
        let started = Instant::now();
        runtime.block_on(refresh(&mut state, &mut admin, &mut watches, home, args));
        refresh_count += 1;
        let display_result = match (&mut terminal, &web) {
            (Some(terminal), _) => terminal
                .draw(|frame| screen::draw(frame, &state))
                .map(|_| ())
                .code(Code::Internal),
            (None, Some(web)) => {
                web.send_replace((refresh_count, snapshot_json(&state)));
                Ok(())
            }
            (None, None) => {
                print_snapshot(out, &state);
                Ok(())
            }
        };
        let is_last_refresh = args.count.is_some_and(|count| refresh_count >= count);
        if display_result.is_err()
            || is_last_refresh
            || wait_or_quit(
                terminal.is_some(),
                started + Duration::from_secs(args.interval),
            )
        {
            break display_result;
        }
    };
    if terminal.is_some() {
        ratatui::restore();
    }
    runtime.block_on(watches.close());
    if let Some(admin) = admin {
        admin.close();
    }
    outcome
}

/// Waits until the next refresh is due. Returns `true` if `top` should quit instead.
fn wait_or_quit(read_keys: bool, deadline: Instant) -> bool {
    while let Some(remaining) = deadline
        .checked_duration_since(Instant::now())
        .filter(|remaining| !remaining.is_zero())
    {
        if !read_keys {
            std::thread::sleep(remaining);
            return false;
        }
        match event::poll(remaining.min(KEY_POLL_INTERVAL))
            .and_then(|ready| ready.then(event::read).transpose())
        {
            Ok(Some(Event::Key(key))) if is_quit_key(key) => return true,
            Ok(Some(Event::Resize(..))) => return false,
            Ok(_) => {}
            // The terminal has been closed.
            Err(_) => return true,
        }
    }
    false
}

fn is_quit_key(key: KeyEvent) -> bool {
    let is_control_c =
        key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
    key.kind != KeyEventKind::Release
        && (is_control_c || matches!(key.code, KeyCode::Char('q') | KeyCode::Esc))
}

/// Fetches a new snapshot. On failure, it records the error for display, and the next call
/// reconnects.
async fn refresh(
    state: &mut TopState,
    admin: &mut Option<AdminClient>,
    watches: &mut Watches,
    home: &Home,
    args: &TopArgs,
) {
    let attempt = async {
        let client = match admin.take() {
            Some(client) => client,
            None => {
                // The next leader may run another release, with other services.
                *watches = Watches::new();
                AdminClient::open(home, &args.admin).await?
            }
        };
        let snapshot = fetch_snapshot(&client, watches, args.web.is_some()).await?;
        *admin = Some(client);
        Ok::<_, Failure>(snapshot)
    };
    let snapshot = tokio::time::timeout(SNAPSHOT_TIMEOUT, attempt).await;
    match snapshot.unwrap_or_else(|_| {
        Err(Failure {
            code: Code::Cluster,
            error: anyhow!("the coordinator did not respond in time"),
        })
    }) {
        Ok(snapshot) => {
            state.previous = state.latest.replace(snapshot);
            state.error = None;
        }
        Err(failure) => state.error = Some(failure.error.to_string()),
    }
}

async fn fetch_snapshot(
    admin: &AdminClient,
    watches: &mut Watches,
    with_leases: bool,
) -> Result<Snapshot, Failure> {
    let status = admin.status().await?;
    let workers = admin.workers().await?;
    let all_jobs = admin.jobs().await?;
    let mut jobs = Vec::new();
    for job in all_jobs.iter().filter(|job| !is_finished(job)) {
        let items = if jobs.len() < MAX_DETAILED_JOBS {
            admin.items(job).await?
        } else {
            Vec::new()
        };
        jobs.push((job.clone(), items));
    }
    let taken_at = Instant::now();
    let ended_jobs = last_ended(&all_jobs);
    let mut request = overview::Request::default();
    let shown_jobs = jobs.iter().map(|(job, _)| job).chain(&ended_jobs);
    request.jobs = shown_jobs.map(|job| Id(job.job)).collect();
    request.with_leases = with_leases;
    let overview: Option<Overview> = watches.overview.request(admin, &request).await;
    let mut submissions: Vec<SubmissionStatus> =
        watches.submissions.fetch(admin).await.unwrap_or_default();
    submissions.sort_by_key(|submission| !submission.is_active());
    submissions.truncate(MAX_SUBMISSIONS);
    Ok(Snapshot {
        taken_at,
        health: Health::new(&status, &all_jobs, overview),
        status,
        workers,
        shares: watches.placement.fetch(admin).await.unwrap_or_default(),
        submissions,
        jobs,
        ended_jobs,
    })
}

/// Selects the jobs that ended last. Failures are counted apart, so that no success displaces them.
fn last_ended(jobs: &[JobEntry]) -> Vec<JobEntry> {
    let mut ended: Vec<&JobEntry> = jobs.iter().filter(|job| is_finished(job)).collect();
    ended.sort_by_key(|job| std::cmp::Reverse(job.ended_unix_s));
    let mut counts = [0; 2];
    ended.retain(|job| {
        let has_failed = job.state == JobState::Failed as u8 && !is_cancelled(job);
        counts[usize::from(has_failed)] += 1;
        counts[usize::from(has_failed)] <= MAX_ENDED_JOBS
    });
    ended.into_iter().cloned().collect()
}

/// Rates per second, measured between two snapshots.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Rates {
    /// Work items accepted per second.
    items: f64,
    /// CPU seconds used per second, which is the average number of busy cores.
    busy_cores: f64,
    received_bytes: f64,
    sent_bytes: f64,
}

impl TopState {
    fn rates(&self) -> Rates {
        let (Some(latest), Some(previous)) = (&self.latest, &self.previous) else {
            return Rates::default();
        };
        let seconds = latest
            .taken_at
            .duration_since(previous.taken_at)
            .as_secs_f64()
            .max(f64::MIN_POSITIVE);
        let rate = |counter: &dyn Fn(&Status) -> u64| {
            counter(&latest.status).saturating_sub(counter(&previous.status)) as f64 / seconds
        };
        Rates {
            // The first event counter is the number of accepted results.
            items: rate(&|status| status.events[0]),
            busy_cores: rate(&|status| status.core_us.iter().sum()) / 1e6,
            received_bytes: rate(&|status| status.received_bytes),
            sent_bytes: rate(&|status| status.sent_bytes),
        }
    }
}

/// Starts the web server for `--web`, and returns the channel through which it receives snapshots.
async fn start_web_server(
    out: &Out,
    listen: SocketAddr,
) -> Result<watch::Sender<(u64, Value)>, Failure> {
    let (sender, latest) = watch::channel((
        0,
        json!({ "error": "no data has been received from the cluster yet" }),
    ));
    let address = dashboard::serve(listen, latest).await?;
    out.json(&json!({ "address": address }));
    out.field("open", &address);
    out.note(
        "anyone with this URL can see the same view of the cluster, but cannot change anything",
    );
    Ok(sender)
}

/// Prints the latest snapshot as a JSON line, or as text rendered to an off-screen buffer.
fn print_snapshot(out: &Out, state: &TopState) {
    out.json(&snapshot_json(state));
    match &state.error {
        Some(error) => out.note(error),
        None => out.line(screen::render_text(state)),
    }
}

/// Converts the latest snapshot, or the current error, to JSON.
fn snapshot_json(state: &TopState) -> Value {
    let (None, Some(latest)) = (&state.error, &state.latest) else {
        return json!({ "error": state.error });
    };
    let overview = latest.health.overview.as_ref();
    let job = |job: &JobEntry| detailed_job_json(job, overview);
    let open_job = |(entry, items): &(JobEntry, Vec<ItemEntry>)| {
        let mut value = job(entry);
        value["items"] = items.iter().map(item_json).collect();
        value
    };
    let submission = |submission: &SubmissionStatus| {
        let mut value = json!(submission);
        value["details"] = details(&submission.state, &submission.text).into();
        value
    };
    let rates = state.rates();
    json!({
        "status": latest.health.to_json(&latest.status), "nodes": latest.workers.iter().map(worker_json).collect::<Vec<Value>>(),
        "jobs": latest.jobs.iter().map(open_job).collect::<Vec<Value>>(),
        "ended_jobs": latest.ended_jobs.iter().map(job).collect::<Vec<Value>>(),
        "unix_ms": overview.map(|overview| overview.unix_ms),
        "placement": latest.shares.iter().map(layers::to_json).collect::<Vec<Value>>(),
        "submissions": latest.submissions.iter().map(submission).collect::<Vec<Value>>(),
        "rates": { "items": rates.items, "cores": rates.busy_cores, "received_bytes": rates.received_bytes, "sent_bytes": rates.sent_bytes },
    })
}
