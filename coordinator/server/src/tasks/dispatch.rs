//! Runs the leader's loop that shares the nodes among the jobs' graphs, starts the jobs that need no client, and
//! ends those whose client is gone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use obelysk_coordinator_core::JobId;
use obelysk_net::service::jobs::JobKind;
use obelysk_net::service::tasks::{Blob, Worker};
use obelysk_net::watch::WatchExt as _;
use obelysk_wire::{MAX_TEXT_BYTES, NodeState};
use tokio::task::JoinSet;

use super::error::RequestError;
use super::graph::{Finding, FindingKind};
use super::state::SharedGraph;
use super::{compression, jobs, registration, runs};
use crate::accounts::{JobEnd, Owner, TaskJob};
use crate::commands::{Command, SchedulerGate};
use crate::observer::Entry;
use crate::replies::clip;
use crate::shared::Shared;

/// The longest and the shortest time between two rounds.
const MAX_ROUND_INTERVAL: Duration = Duration::from_millis(250);
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(5);
/// Interval at which the records are searched for new and abandoned jobs.
const SCAN_INTERVAL: Duration = Duration::from_millis(200);
/// Pause before a job goes on after the store or the log has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// A job that is not detached ends once it has had no client for this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(600);
/// Interval at which old jobs are forgotten, and inputs are protected from garbage collection anew.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the number of nodes that are connected and accept work, whether or not they take tasks.
pub(super) async fn count_nodes(shared: &Shared) -> Option<usize> {
    let states = shared.ask(|reply| Command::GetNodeStates { reply }).await?;
    Some(
        states
            .values()
            .filter(|(state, _)| *state == NodeState::Here)
            .count(),
    )
}

/// Dispatches whenever this coordinator leads.
pub(crate) async fn run(shared: Arc<Shared>) {
    let mut changed = shared.tasks.changed.subscribe();
    let mut current: Option<Term> = None;
    loop {
        let _ = tokio::time::timeout(MAX_ROUND_INTERVAL, changed.changed()).await;
        let is_open = matches!(shared.gate.get(), SchedulerGate::Open(_));
        let number = shared.leader_term().filter(|_| is_open);
        if current
            .take_if(|term| Some(term.number) != number)
            .is_some()
        {
            shared.tasks.graphs().clear();
            shared.tasks.runners().clear();
        }
        if let Some(number) = number {
            current
                .get_or_insert_with(|| Term::new(number))
                .round(&shared)
                .await;
        }
        tokio::time::sleep(MIN_ROUND_INTERVAL).await;
    }
}

/// The loop's state during one term. Its tasks end with it.
struct Term {
    number: u64,
    tasks: JoinSet<()>,
    /// The task that directs each job which needs no client.
    directors: BTreeMap<JobId, tokio::task::AbortHandle>,
    /// The time since which each job has had no client.
    alone_since: BTreeMap<JobId, Instant>,
    scanned_at: Option<Instant>,
    upkept_at: Instant,
    connected_nodes: usize,
    /// The time at which each owner last got a node.
    served_at: BTreeMap<Owner, Instant>,
}

impl Term {
    fn new(number: u64) -> Self {
        Self {
            number,
            tasks: JoinSet::new(),
            directors: BTreeMap::new(),
            alone_since: BTreeMap::new(),
            scanned_at: None,
            upkept_at: Instant::now(),
            connected_nodes: 0,
            served_at: BTreeMap::new(),
        }
    }

    async fn round(&mut self, shared: &Arc<Shared>) {
        while self.tasks.try_join_next().is_some() {}
        let graphs = shared.tasks.graphs().clone();
        if self
            .scanned_at
            .is_none_or(|at| at.elapsed() >= SCAN_INTERVAL)
        {
            self.scanned_at = Some(Instant::now());
            self.scan(shared);
            if graphs.values().any(|graph| graph.lock().is_stuck()) {
                self.connected_nodes = count_nodes(shared).await.unwrap_or(0);
            }
        }
        if self.upkept_at.elapsed() >= UPKEEP_INTERVAL {
            self.upkept_at = Instant::now();
            self.tasks.spawn(keep_up(shared.clone()));
        }
        if graphs.is_empty() {
            return;
        }
        assign(shared, &graphs, self.connected_nodes, &mut self.served_at);
        for (run_name, graph) in graphs {
            let (job, findings) = {
                let mut graph = graph.lock();
                (graph.job, std::mem::take(&mut graph.findings))
            };
            for finding in findings {
                self.report(shared, job, &run_name, finding);
            }
        }
    }

    /// Starts the jobs that the leader directs, and ends those that nobody does.
    fn scan(&mut self, shared: &Arc<Shared>) {
        let open = shared.accounts.open_task_jobs();
        self.directors.retain(|_, task| !task.is_finished());
        (self.alone_since)
            .retain(|id, _| !shared.job_waiters.has(id) && open.iter().any(|it| it.id() == *id));
        for job in open {
            let id = job.id();
            if !job.is_detached
                && !shared.job_waiters.has(&id)
                && self
                    .alone_since
                    .entry(id)
                    .or_insert_with(Instant::now)
                    .elapsed()
                    > ABANDONED_AFTER
            {
                self.alone_since.remove(&id);
                let reason = "its command has ended; running that again keeps the finished work";
                let shared = shared.clone();
                self.tasks.spawn(async move {
                    drop(jobs::end(&shared, id, JobEnd::Failed(reason.to_owned())).await)
                });
            } else if job.spec.is_some() && !self.directors.contains_key(&id) {
                let director = self.tasks.spawn(direct(shared.clone(), job));
                self.directors.insert(id, director);
            }
        }
    }

    /// Logs an event, and has a wrong result retracted and its node quarantined.
    fn report(&mut self, shared: &Arc<Shared>, job: JobId, run_name: &str, finding: Finding) {
        let mut entry = Entry {
            work: format!("step/{}", finding.step),
            node: finding.name.replace(char::is_control, " "),
            id: finding.node.to_string(),
            text: clip(finding.text, MAX_TEXT_BYTES),
            ..Entry::default()
        };
        let mut name_output = |output: Option<Blob>| {
            entry.digest = output.map(|it| it.digest.to_string()).unwrap_or_default();
            entry.bytes = output.map_or(0, |it| it.length);
        };
        let event = match finding.kind {
            FindingKind::Accepted(output) => {
                name_output(output);
                "accepted"
            }
            FindingKind::Failed => "lost",
            FindingKind::Wrong { result, is_certain } => {
                name_output(result.outputs.first().copied());
                let reason = format!("in job {job} it {}", entry.text);
                let (shared, run_name) = (shared.clone(), run_name.to_owned());
                self.tasks.spawn(async move {
                    if is_certain {
                        let _ = shared
                            .send_command(Command::QuarantineNode {
                                key: result.node,
                                reason,
                                generated_at: Instant::now(),
                            })
                            .await;
                    }
                    let _ = runs::retract(&shared, &run_name, &result).await;
                });
                "rejected"
            }
        };
        event.clone_into(&mut entry.event);
        shared.observer.on_task_event(job, entry);
    }
}

/// Directs a job until it ends. After a temporary failure, the next scan starts it again.
async fn direct(shared: Arc<Shared>, job: TaskJob) {
    let outcome = async {
        let planning = shared.tasks.planning.acquire().await;
        let planning = planning.map_err(|_| RequestError::Stopping)?;
        let spec = job.spec.ok_or_else(compression::lost)?;
        let spec = compression::read(&shared, spec)
            .await?
            .ok_or_else(compression::lost)?;
        match job.status.kind {
            JobKind::Register => {
                drop(planning);
                registration::direct(&shared, &job, spec).await
            }
            JobKind::Compress | JobKind::Wrap => {
                compression::direct(&shared, &job, spec, planning).await
            }
            _ => Err(RequestError::Job(
                "the leader is older than the job; upgrade it".to_owned(),
            )),
        }
    };
    let outcome = match outcome.await {
        // The job may have been cancelled and submitted again meanwhile.
        Err(RequestError::Job(reason))
            if shared
                .accounts
                .task_job(job.id())
                .is_some_and(|it| it.attempt == job.attempt) =>
        {
            jobs::end(&shared, job.id(), JobEnd::Failed(reason)).await
        }
        outcome => outcome,
    };
    if let Err(error) = outcome {
        tracing::warn!(job = %job.id(), %error, "a job is interrupted, and will go on");
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn keep_up(shared: Arc<Shared>) {
    let graphs = shared.tasks.graphs().clone();
    for graph in graphs.values() {
        let inputs = graph.lock().inputs();
        for blob in inputs {
            shared.blobs.touch(blob.into()).await;
        }
    }
    let retained = shared.accounts.forget_old_task_jobs();
    if let Err(error) = runs::forget_others(&shared, |name| retained.contains(name)).await {
        tracing::debug!(%error, "the results of old jobs were not removed");
    }
}

/// Advances every graph, and gives idle nodes to the credentials that have the fewest for their weight.
fn assign(
    shared: &Shared,
    graphs: &BTreeMap<String, SharedGraph>,
    connected_nodes: usize,
    served_at: &mut BTreeMap<Owner, Instant>,
) {
    // The records are locked before the workers, never after.
    let describe = |(name, graph): (_, &SharedGraph)| {
        let (job, owner) = {
            let graph = graph.lock();
            (graph.job, graph.owner)
        };
        Claim {
            run_name: name,
            graph: graph.clone(),
            job,
            owner,
            weight: shared.accounts.limits(owner).weight,
        }
    };
    let mut claims: Vec<Claim<'_>> = graphs
        .iter()
        .map(|(name, graph)| describe((name.as_str(), graph)))
        .collect();
    claims.sort_by_key(|claim| claim.graph.lock().started_at);
    let now = Instant::now();
    let mut states = shared.tasks.workers();
    let mut workers: Vec<Worker> = states.iter().map(|(node, it)| it.describe(*node)).collect();
    let mut nodes_of: BTreeMap<Owner, u64> = BTreeMap::new();
    for claim in &claims {
        claim
            .graph
            .lock()
            .advance(&workers, connected_nodes.max(workers.len()), now);
        let assignments = states.values().filter_map(|it| it.assignment.as_ref());
        let running = assignments
            .filter(|it| it.run_name == claim.run_name)
            .count();
        *nodes_of.entry(claim.owner).or_default() += running as u64;
    }
    loop {
        let idle = workers.iter().filter(|it| it.running.is_none()).count();
        // Equal owners take turns. Each one's oldest job comes first, so that its jobs end one after another.
        let share = |claim: &Claim<'_>| {
            let nodes = (nodes_of[&claim.owner] << 20) / u64::from(claim.weight.max(1));
            (nodes, served_at.get(&claim.owner).copied())
        };
        let Some(index) = (0..claims.len())
            .min_by_key(|index| share(&claims[*index]))
            .filter(|_| idle > 0)
        else {
            return;
        };
        let claim = &claims[index];
        let mut graph = claim.graph.lock();
        // With many idle nodes, larger steps towards the fair shares save rounds.
        let assigned = graph.assign(&workers, (idle / (4 * nodes_of.len())).max(1), now);
        let mut has_started = false;
        for (node, task) in assigned {
            let access = graph.access.clone().unwrap_or_default();
            let state = states.get_mut(&node);
            if let Some(state) = state
                && state.start(claim.run_name, claim.job, task, access)
                && let Ok(position) = workers.binary_search_by_key(&node, |it| it.node)
            {
                workers[position] = state.describe(node);
                *nodes_of.entry(claim.owner).or_default() += 1;
                served_at.insert(claim.owner, Instant::now());
                has_started = true;
            }
        }
        drop(graph);
        if !has_started {
            claims.remove(index);
        }
    }
}

/// A graph that wants nodes.
struct Claim<'a> {
    run_name: &'a str,
    graph: SharedGraph,
    job: JobId,
    owner: Owner,
    weight: u32,
}
