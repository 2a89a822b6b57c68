//! Has a cluster run the graphs of a registration, one after another, and keeps its nodes supplied with
//! links to the *checkpoint*, which is the published float model.

use crate::cluster::task_job::{Session, cluster_failure, unexpected_response};
use crate::error::{Error, RegistrationError};
use crate::host::{Host, Stage};
use obelysk_model::fetch::remote::{PinnedCheckpoint, RemoteError};
use obelysk_net::service::task_jobs::{Input, Outcome, Request, Response, Step};
use obelysk_net::service::tasks::{self, Blob};
use obelysk_wire::BlobRef;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Age after which download links are regenerated. Links signed by the hub expire after an hour, and
/// a bucket's with the key that signed them. A task whose link expires is repeated with new ones.
const MAX_LINK_AGE: Duration = Duration::from_secs(600);
/// Maximum number of times that the store names missing inputs of one graph, up to 256 each time.
const MAX_UPLOAD_ROUNDS: usize = 64;
/// Time for which the hub, or the issuer of a bucket's key, may be down.
const MAX_SOURCE_OUTAGE: Duration = Duration::from_secs(1800);

/// Statistics of one registration.
#[derive(Debug, Default)]
pub struct Totals {
    /// Number of results that nodes delivered to this command.
    pub results: usize,
    /// Number of tasks that were decided.
    pub tasks: usize,
    /// Number of those on which only nodes of one machine agreed.
    pub single_machine_tasks: usize,
    /// Nodes that gave a wrong result.
    pub outvoted: BTreeSet<String>,
}

/// Directs one registration.
pub struct Driver<'a> {
    host: &'a dyn Host,
    session: Session<'a>,
    source: &'a PinnedCheckpoint,
    /// Inputs created by this process. They are uploaded whenever the coordinator lacks them.
    local_inputs: BTreeMap<Blob, Vec<u8>>,
    /// The time at which the leader got its links, if it has any.
    links_sent_at: Option<Instant>,
    /// The time since which no links could be created.
    links_failing_since: Option<Instant>,
    pub totals: Totals,
}

impl<'a> Driver<'a> {
    pub(crate) fn new(
        host: &'a dyn Host,
        session: Session<'a>,
        source: &'a PinnedCheckpoint,
    ) -> Self {
        Self {
            host,
            session,
            source,
            local_inputs: BTreeMap::new(),
            links_sent_at: None,
            links_failing_since: None,
            totals: Totals::default(),
        }
    }

    /// Makes bytes available as an input.
    pub(crate) fn add_input(&mut self, bytes: Vec<u8>) -> Input {
        let blob = BlobRef::of(&bytes).into();
        self.local_inputs.insert(blob, bytes);
        Input::Blob(blob)
    }

    /// Downloads a small output.
    pub fn download(&mut self, blob: Blob) -> Result<Vec<u8>, Error> {
        let request = Request::Store(tasks::Request::Get(blob));
        let (_, bytes) = self.session.call(&request, &[])?;
        if BlobRef::of(&bytes) == blob.into() {
            Ok(bytes)
        } else {
            Err(unexpected_response())
        }
    }

    /// Sends a request to the store, whose response only signals success.
    pub fn send(&mut self, request: tasks::Request, payload: &[u8]) -> Result<(), Error> {
        (self.session.call(&Request::Store(request), payload)).map(drop)
    }

    /// Ends the job because of this error.
    pub(crate) fn fail(&mut self, error: &Error) {
        self.session.fail(error.to_string());
    }

    /// Runs the steps, giving priority to earlier ones, and returns the outputs of each. Results
    /// that the coordinator has stored are reused.
    pub fn run(&mut self, label: &'static str, steps: &[Step]) -> Result<Vec<Vec<Blob>>, Error> {
        let bar = self.host.bar(steps.len(), label);
        let outputs = self.follow(steps, &*bar);
        bar.finish();
        outputs
    }

    fn follow(&mut self, steps: &[Step], bar: &dyn Stage) -> Result<Vec<Vec<Blob>>, Error> {
        self.send_graph(steps)?;
        loop {
            self.renew_links()?;
            let progress = self.session.poll()?;
            self.totals.results += progress.results;
            self.totals.outvoted.extend(progress.outvoted);
            if self.session.has_reconnected() {
                self.links_sent_at = None;
                self.send_graph(steps)?;
                continue;
            }
            if progress.has_source_failed {
                self.check_source()?;
            }
            bar.set_position(progress.decided as u64);
            match progress.outcome {
                None => {}
                Some(Outcome::Done {
                    outputs,
                    single_machine_steps,
                }) => {
                    let counts = steps.iter().map(|step| step.output_count);
                    if !outputs.iter().map(Vec::len).eq(counts) {
                        return Err(unexpected_response());
                    }
                    self.totals.tasks += steps.len();
                    self.totals.single_machine_tasks += single_machine_steps;
                    return Ok(outputs);
                }
                Some(Outcome::Refused(reason)) => {
                    return Err(RegistrationError::NotOnCluster(reason).into());
                }
                Some(Outcome::Failed(reason)) => return Err(cluster_failure(reason)),
            }
        }
    }

    /// Gives the leader a graph, and any of its inputs that the store lacks.
    fn send_graph(&mut self, steps: &[Step]) -> Result<(), Error> {
        let graph = serde_json::to_vec(steps)?;
        let lost = || {
            cluster_failure(
                "the coordinator's store has lost a result; run this command again to recompute only \
                 that result",
            )
        };
        for _ in 0..MAX_UPLOAD_ROUNDS {
            let (Response::Missing(blobs), _) = self.session.call(&Request::Run, &graph)? else {
                return Ok(());
            };
            for blob in blobs {
                let bytes = self.local_inputs.get(&blob).ok_or_else(lost)?;
                (self.session).call(&Request::Store(tasks::Request::Put), bytes)?;
            }
        }
        Err(lost())
    }

    /// Checks the source after a node failed to read the checkpoint. If the server is at fault, no
    /// other node can read it either.
    fn check_source(&mut self) -> Result<(), Error> {
        self.links_sent_at = None;
        match self.source.check_unchanged() {
            Err(error @ (RemoteError::Changed { .. } | RemoteError::NoRanges { .. })) => {
                Err(error.into())
            }
            // The nodes retry, and report the reason if they keep failing.
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Gives the leader new download links if it needs them. An outage of the hub, or of the issuer of a
    /// bucket's key, must not end a registration that has run for hours.
    fn renew_links(&mut self) -> Result<(), Error> {
        if (self.links_sent_at).is_some_and(|at| at.elapsed() < MAX_LINK_AGE) {
            return Ok(());
        }
        let now = Instant::now();
        match self.source.links() {
            Ok(links) => {
                (self.session).call(&Request::SetAccess, &serde_json::to_vec(&links)?)?;
                self.links_sent_at = Some(now);
                self.links_failing_since = None;
                Ok(())
            }
            Err(error @ (RemoteError::Unreachable { .. } | RemoteError::Link { .. })) => {
                let since = *self.links_failing_since.get_or_insert(now);
                if since.elapsed() > MAX_SOURCE_OUTAGE {
                    return Err(error.into());
                }
                if since == now {
                    let minutes = MAX_SOURCE_OUTAGE.as_secs() / 60;
                    self.host.note(&format!(
                        "{error}\ntrying for up to {minutes} minutes to get new links"
                    ));
                }
                Ok(())
            }
            Err(error) => Err(error.into()),
        }
    }
}
