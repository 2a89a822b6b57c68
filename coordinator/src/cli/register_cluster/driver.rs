//! Runs a graph of tasks on the nodes until enough of them agree on each. It knows nothing of what the tasks compute.

use super::super::exit::{Code, Failure};
use super::super::output::Out;
use super::schedule::{Pending, Scheduler, Verdict, describe};
use super::session::Session;
use super::source::source_failure;
use obelysk_model::fetch::remote::{Pinned, RemoteError};
use obelysk_node::identity::NodeKeyId;
use obelysk_node::service::tasks::{Blob, Cause, Event, Request, Response, Task, TaskId, Worker};
use obelysk_protocol::wire::BlobRef;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Links are made anew after this time; those that the hub signs last an hour.
const MAX_LINK_AGE: Duration = Duration::from_secs(600);
/// How long nodes may be missing before the user is told: they need a moment to come back to a restarted coordinator.
const QUIET_WAIT: Duration = Duration::from_secs(3);

/// An input of a job.
#[derive(Clone, Copy, Debug)]
pub enum Input {
    Blob(Blob),
    /// An output of an earlier job of the same graph.
    Output {
        job: usize,
        index: usize,
    },
}

/// A task whose inputs may not exist yet.
#[derive(Debug)]
pub struct Job {
    /// A description for messages: "quantising layer 3".
    pub label: String,
    pub spec: String,
    pub inputs: Vec<Input>,
    pub output_count: usize,
    pub max_output_bytes: u64,
    /// The segment whose tensors it reads.
    pub segment: Option<usize>,
}

/// What happened during a registration.
#[derive(Debug, Default)]
pub struct Totals {
    /// Results that nodes delivered to this command.
    pub results: usize,
    /// Nodes that gave a wrong result.
    pub outvoted: Vec<String>,
}

/// A task that waits for results.
struct OpenTask<'j> {
    job: &'j Job,
    task: Task,
    id: TaskId,
}

/// Has a cluster run tasks on one checkpoint.
pub struct Driver<'a> {
    out: &'a Out,
    session: Session<'a>,
    scheduler: Scheduler,
    source: &'a Pinned,
    /// How long missing nodes are waited for.
    timeout: Duration,
    /// Inputs that were made here. They are uploaded whenever the coordinator lacks them.
    local: BTreeMap<Blob, Vec<u8>>,
    /// The JSON of the links to the checkpoint, and when they were made.
    links: Option<(Vec<u8>, Instant)>,
    /// Whether enough usable nodes were seen. No task is started before.
    has_started: bool,
    stuck_since: Option<Instant>,
    /// Notes that were printed, so that none is repeated.
    notes: BTreeSet<String>,
    pub totals: Totals,
}

fn cluster_failure(text: impl std::fmt::Display) -> Failure {
    Failure { code: Code::Cluster, error: anyhow::anyhow!("{text}") }
}

fn unexpected() -> Failure {
    cluster_failure("the coordinator's response does not fit the request; install the same release on both machines")
}

impl<'a> Driver<'a> {
    pub fn new(out: &'a Out, session: Session<'a>, scheduler: Scheduler, source: &'a Pinned, timeout: Duration) -> Self {
        Self {
            out,
            session,
            scheduler,
            source,
            timeout,
            local: BTreeMap::new(),
            links: None,
            has_started: false,
            stuck_since: None,
            notes: BTreeSet::new(),
            totals: Totals::default(),
        }
    }

    /// Makes bytes available as an input.
    pub fn input(&mut self, bytes: Vec<u8>) -> Input {
        let blob = BlobRef::of(&bytes).into();
        self.local.insert(blob, bytes);
        Input::Blob(blob)
    }

    /// Downloads a small output.
    pub fn get(&mut self, blob: Blob) -> Result<Vec<u8>, Failure> {
        let (_, bytes) = self.session.call(&Request::Get(blob), &[])?;
        if BlobRef::of(&bytes) == blob.into() { Ok(bytes) } else { Err(unexpected()) }
    }

    /// Sends a request that has no answer but success.
    pub fn order(&mut self, request: &Request, payload: &[u8]) -> Result<(), Failure> {
        self.session.call(request, payload).map(drop)
    }

    fn note_once(&mut self, text: String) {
        if self.notes.insert(text.clone()) {
            self.out.note(&text);
        }
    }

    /// Runs jobs, earlier ones first, and returns the outputs of each. Stored results are used where there are any.
    pub fn run(&mut self, what: &'static str, jobs: &[Job]) -> Result<Vec<Vec<Blob>>, Failure> {
        let bar = self.out.bar(jobs.len(), what);
        let mut outputs = vec![None; jobs.len()];
        let mut workers = None::<Vec<Worker>>;
        let ended = (|| loop {
            let open = self.settle(jobs, &mut outputs)?;
            bar.set_position(outputs.iter().flatten().count() as u64);
            if open.is_empty() {
                return Ok(());
            }
            if let Some(workers) = &workers {
                self.dispatch(&open, workers)?;
            }
            workers = Some(self.poll(&open)?);
        })();
        bar.finish_and_clear();
        ended.map(|()| outputs.into_iter().flatten().collect())
    }

    /// Enters the outputs that are agreed on, and returns the tasks that can be computed next.
    fn settle<'j>(&mut self, jobs: &'j [Job], outputs: &mut [Option<Vec<Blob>>]) -> Result<Vec<OpenTask<'j>>, Failure> {
        self.restore();
        let mut open = Vec::new();
        for (at, job) in jobs.iter().enumerate() {
            let resolve = |input: &Input| match *input {
                Input::Blob(blob) => Some(blob),
                Input::Output { job, index } => outputs[job].as_ref().map(|outputs| outputs[index]),
            };
            let inputs: Option<Vec<Blob>> = job.inputs.iter().map(resolve).collect();
            let Some(inputs) = inputs.filter(|_| outputs[at].is_none()) else { continue };
            let task = Task { spec: job.spec.clone(), inputs, max_output_bytes: job.max_output_bytes };
            let id = task.id();
            let label = &job.label;
            match self.scheduler.judge(id) {
                Verdict::Open => open.push(OpenTask { job, task, id }),
                Verdict::Agreed { outputs: agreed, outvoted } if agreed.len() == job.output_count => {
                    for node in outvoted {
                        self.out.note(&format!(
                            "node {node} gave a wrong result when {label}, as other nodes show, and gets no more of this work; \
                             check the machine, or remove it with `obelysk node evict`"
                        ));
                        self.totals.outvoted.push(node);
                    }
                    outputs[at] = Some(agreed);
                }
                Verdict::Agreed { .. } => {
                    return Err(cluster_failure(format!(
                        "{label} gave the wrong number of outputs; install this release on all nodes"
                    )));
                }
                Verdict::Refused(reason) => return Err(Failure::input(format!("{label}: {reason}"))),
                Verdict::NoAgreement(nodes) => {
                    return Err(cluster_failure(format!(
                        "{label} gives different results on {}; check that all read the same checkpoint and run the same release, \
                         and register again under another name",
                        nodes.join(", ")
                    )));
                }
            }
        }
        Ok(open)
    }

    fn restore(&mut self) {
        if let Some(results) = self.session.take_restored() {
            self.scheduler.restore(results);
        }
    }

    /// Waits a moment for results and failures, and returns the workers.
    fn poll(&mut self, open: &[OpenTask<'_>]) -> Result<Vec<Worker>, Failure> {
        let (Response::Status(workers, events), _) = self.session.call(&Request::Poll, &[])? else { return Err(unexpected()) };
        // The stored results of a new connection are older than its events.
        self.restore();
        for event in events {
            match event {
                Event::Finished(result) => {
                    self.totals.results += 1;
                    self.scheduler.finished(result, Instant::now());
                }
                Event::Failed { task, node, name, failure } => {
                    let Some(failed) = open.iter().find(|open| open.id == task) else { continue };
                    if failure.cause != Cause::Node {
                        self.check_source()?;
                    }
                    self.note_once(format!(
                        "node {} failed when {}: {}",
                        describe(&name, node),
                        failed.job.label,
                        failure.reason
                    ));
                    self.scheduler.failed(task, node, &failure, Instant::now());
                }
            }
        }
        Ok(workers)
    }

    /// A node could not read the checkpoint. If that is the server's doing, no other node will be able to.
    fn check_source(&mut self) -> Result<(), Failure> {
        self.links = None;
        match self.source.check_unchanged() {
            Err(error @ (RemoteError::Changed { .. } | RemoteError::NoRanges { .. })) => Err(source_failure(error)),
            // The nodes try again, and say why if they keep failing.
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn dispatch(&mut self, open: &[OpenTask<'_>], workers: &[Worker]) -> Result<(), Failure> {
        let pending: Vec<Pending> = open.iter().map(|open| Pending { id: open.id, segment: open.job.segment }).collect();
        let usable = workers.iter().filter(|worker| self.scheduler.unusable(worker).is_none()).count();
        self.has_started |= usable >= self.scheduler.replicas();
        if !self.has_started || self.scheduler.is_stuck(&pending, workers) {
            return self.wait_for_nodes(&open[0], workers);
        }
        self.stuck_since = None;
        let now = Instant::now();
        for (at, node) in self.scheduler.assign(&pending, workers, now) {
            self.start(node, &open[at].task)?;
        }
        for worker in workers {
            let running = open.iter().find(|open| worker.running == Some(open.id));
            if let Some(slow) = running.filter(|_| self.scheduler.is_overdue(worker.node, now)) {
                let node = describe(&worker.name, worker.node);
                self.note_once(format!("node {node} is slow {}; the next free node does it too", slow.job.label));
            }
        }
        Ok(())
    }

    fn start(&mut self, node: NodeKeyId, task: &Task) -> Result<(), Failure> {
        let (links, made) = match self.links.take().filter(|(_, made)| made.elapsed() < MAX_LINK_AGE) {
            Some(fresh) => fresh,
            None => (serde_json::to_vec(&self.source.links().map_err(source_failure)?)?, Instant::now()),
        };
        let request = Request::Start(node, task.clone());
        if let (Response::Missing(blobs), _) = self.session.call(&request, &links)? {
            for blob in blobs {
                let lost = "the coordinator's store has lost a result; run this command again, which makes only that result anew";
                self.session.call(&Request::Put, self.local.get(&blob).ok_or_else(|| cluster_failure(lost))?)?;
            }
            // If the node does not get the task, the next status shows that, and the task is assigned again.
            self.session.call(&request, &links)?;
        }
        self.links = Some((links, made));
        Ok(())
    }

    /// No node can do the next task: says why, and fails after the timeout.
    fn wait_for_nodes(&mut self, next: &OpenTask<'_>, workers: &[Worker]) -> Result<(), Failure> {
        let waited = self.stuck_since.get_or_insert_with(Instant::now).elapsed();
        if waited < QUIET_WAIT.min(self.timeout) {
            return Ok(());
        }
        let (Response::Connected(connected), _) = self.session.call(&Request::CountNodes, &[])? else { return Err(unexpected()) };
        let needed = if self.scheduler.replicas() == 1 { "one node" } else { "two different nodes that agree" };
        let mut lines = vec![format!("too few nodes for {}: each result needs {needed}; connected: {connected}", next.job.label)];
        for worker in workers {
            let why = self.scheduler.unusable(worker).or_else(|| self.scheduler.answer_of(worker.node, next.id));
            lines.push(format!("  {} {}", describe(&worker.name, worker.node), why.as_deref().unwrap_or("can take part")));
        }
        if connected > workers.len() {
            lines.push(format!(
                "  {} without registration tasks: of an earlier release (upgrade them), started with --model or --fetch-models 0, or \
                 further GPUs of one machine",
                connected - workers.len()
            ));
        }
        let report = lines.join("\n");
        if waited < self.timeout {
            self.note_once(format!("{report}\nwaiting up to {} s for more", self.timeout.as_secs()));
            return Ok(());
        }
        let trust = if self.scheduler.replicas() == 1 { "" } else { ", or pass --trust-nodes if one node's word is enough" };
        Err(cluster_failure(format!("{report}\nadd nodes{trust}; running this command again keeps the finished layers")))
    }
}
