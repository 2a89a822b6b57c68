//! Serves an administrator of release 0.2.1 or earlier, who chooses the nodes and compares their results.
//! The stream opens one run, and then gets one response to each request. A registration is a job all the
//! same, and the time of a compression is billed to the administrator.

use std::time::Duration;

use obelysk_coordinator_core::JobId;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::tasks::{
    COMPRESSION_RUN, Event, MAX_ACCESS_BYTES, MAX_INPUTS, MAX_PAYLOAD_BYTES, Request, Response,
    Task,
};
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use obelysk_protocol::wire::MAX_TEXT_BYTES;
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::{broadcast, watch};

use super::error::RequestError;
use super::{dispatch, jobs, registration, runs, store};
use crate::replies::clip;
use crate::shared::Shared;

/// Maximum time that a poll waits for a change.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);

/// A response and its payload, or the reason why the request failed.
type Answer = Result<(Response, Vec<u8>), RequestError>;

struct Session<'a> {
    shared: &'a Shared,
    /// Name of the run, which becomes the name of the published model.
    run_name: String,
    job: Option<JobId>,
    /// Whether the administrator can tell that several nodes are in one process.
    knows_machines: bool,
    events: broadcast::Receiver<(String, Event)>,
    changed: watch::Receiver<()>,
}

/// Serves the stream until the administrator leaves. It ends early when this coordinator stops
/// leading or events were missed; the administrator then opens the run again.
pub(crate) async fn serve(
    shared: &Shared,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    service::accept(send).await?;
    let Some((
        Request::Open {
            name,
            source,
            knows_machines,
        },
        _,
    )) = service::receive(recv, 0).await?
    else {
        return Err(ServiceError::Invalid(
            "a run must be opened first".to_owned(),
        ));
    };
    // Subscribes before the journal is read, so that no result falls between the two.
    let mut session = Session {
        shared,
        job: (name != COMPRESSION_RUN).then(|| registration::job_id(&name)),
        run_name: name,
        knows_machines,
        events: shared.tasks.events.subscribe(),
        changed: shared.tasks.changed.subscribe(),
    };
    session.changed.mark_changed();
    let _waiter = session.job.map(|job| shared.job_waiters.take(job));
    let mut answer = session.open(&clip(source, MAX_TEXT_BYTES)).await;
    while shared.scheduler_queue().await.is_ok() {
        if answer.is_err() && shared.is_stepping_down().await {
            break;
        }
        let (response, payload) =
            answer.unwrap_or_else(|error| (Response::Failed(error.to_string()), Vec::new()));
        service::send(send, &response, &payload).await?;
        let Some((request, payload)) = service::receive(recv, MAX_PAYLOAD_BYTES).await? else {
            break;
        };
        answer = match request {
            Request::Poll => match session.poll().await {
                Some(status) => Ok((status, Vec::new())),
                None => break,
            },
            request => session.execute(request, payload).await,
        };
    }
    Ok(())
}

impl Session<'_> {
    /// Begins or resumes the run. The payload lists the earlier results that can be reused.
    async fn open(&self, source: &str) -> Answer {
        let earlier_run = match self.job {
            Some(_) => {
                registration::open_job(self.shared, &self.run_name, Some(source), None)
                    .await?
                    .0
            }
            None => runs::open(self.shared, &self.run_name, Some(source), &[]).await?,
        };
        let earlier_source = (!earlier_run.results.is_empty()).then_some(earlier_run.source);
        let stored = store::reusable(self.shared, earlier_run.results).await?;
        let mut reusable_results: Vec<_> = stored.into_iter().map(|it| it.result).collect();
        reusable_results.retain(|result| self.is_shown(result.first_node));
        Ok((
            Response::Opened { earlier_source },
            serde_json::to_vec(&reusable_results)?,
        ))
    }

    /// Returns whether the administrator may see a node that names this first node. One that does
    /// not know machines would count a process's nodes as independent.
    const fn is_shown(&self, first_node: Option<NodeKeyId>) -> bool {
        self.knows_machines || first_node.is_none()
    }

    /// Waits briefly for a change and returns the status, or `None` if events were missed.
    async fn poll(&mut self) -> Option<Response> {
        let _ = tokio::time::timeout(POLL_TIMEOUT, self.changed.changed()).await;
        let workers = self.shared.tasks.workers();
        let mut events = Vec::new();
        loop {
            match self.events.try_recv() {
                Ok((run, event)) => events.extend((run == self.run_name).then_some(event)),
                Err(TryRecvError::Empty) => break,
                Err(_) => return None,
            }
        }
        events.retain(|event| match event {
            Event::Finished(result) => self.is_shown(result.first_node),
            Event::Failed { .. } => true,
        });
        let shown = workers
            .iter()
            .filter(|(_, worker)| self.is_shown(worker.resources.first_node));
        let workers = shown.map(|(&node, worker)| worker.describe(node));
        Some(Response::Status(workers.collect(), events))
    }

    async fn execute(&self, request: Request, payload: Vec<u8>) -> Answer {
        if let Some(job) = self.job {
            jobs::require_alive(self.shared, job)?;
        }
        let response = match request {
            Request::CountNodes => {
                let connected = dispatch::count_nodes(self.shared).await;
                Response::Connected(connected.ok_or(RequestError::Stopping)?)
            }
            Request::Start(node, task) => self.start_task(node, task, payload).await?,
            request => {
                let stored =
                    store::execute(self.shared, &self.run_name, self.job, request, payload);
                return Ok((Response::Done, stored.await?));
            }
        };
        Ok((response, Vec::new()))
    }

    /// Assigns a task to an idle node, provided that the cluster has all of the task's inputs.
    /// `access` is the data that the node needs to read the task's files, such as signed URLs.
    async fn start_task(
        &self,
        node: NodeKeyId,
        task: Task,
        access: Vec<u8>,
    ) -> Result<Response, RequestError> {
        if task.inputs.len() > MAX_INPUTS || access.len() as u64 > MAX_ACCESS_BYTES {
            return Err(RequestError::TooManyFiles);
        }
        let missing = store::missing_blobs(self.shared, task.inputs.clone()).await?;
        if !missing.is_empty() {
            return Ok(Response::Missing(missing));
        }
        let mut workers = self.shared.tasks.workers();
        let worker = workers.get_mut(&node);
        Ok(
            match worker.is_some_and(|it| it.start(&self.run_name, self.job, task, access)) {
                true => Response::Done,
                false => Response::Busy,
            },
        )
    }
}
