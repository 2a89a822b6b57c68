//! Serves an administrator's stream of the task service. The stream opens one run (a distributed
//! model registration), and then gets one response to each request.

use std::time::Duration;

use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_net::service::catalog::is_valid_name;
use obelysk_net::service::tasks::{
    Blob, Event, MAX_ACCESS_BYTES, MAX_INPUTS, MAX_PAYLOAD_BYTES, Order, Request, Response, Task,
    Worker,
};
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use obelysk_protocol::wire::{MAX_TEXT_BYTES, NodeState};
use tokio::sync::broadcast::error::TryRecvError;
use tokio::sync::{broadcast, watch};

use super::error::RequestError;
use super::runs;
use super::state::Assignment;
use crate::commands::Command;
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
        run_name: name,
        knows_machines,
        events: shared.tasks.events.subscribe(),
        changed: shared.tasks.changed.subscribe(),
    };
    session.changed.mark_changed();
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
            Request::Get(blob) => session.get_blob(blob).await,
            request => session
                .execute(request, payload)
                .await
                .map(|response| (response, Vec::new())),
        };
    }
    Ok(())
}

impl Session<'_> {
    /// Begins or resumes the run. The payload lists the earlier results that can be reused.
    async fn open(&self, source: &str) -> Answer {
        if !is_valid_name(&self.run_name) {
            return Err(RequestError::InvalidName);
        }
        let earlier_run = runs::open(self.shared, &self.run_name, source).await?;
        let earlier_source = (!earlier_run.results.is_empty()).then_some(earlier_run.source);
        let mut reusable_results = Vec::new();
        for result in earlier_run.results {
            // A result whose outputs the store has lost is recomputed.
            if self.is_shown(result.first_node)
                && self.missing_blobs(&result.outputs).await?.is_empty()
            {
                reusable_results.push(result);
            }
        }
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

    /// Returns the blobs that the cluster does not have. The others are protected from garbage
    /// collection for a while.
    async fn missing_blobs(&self, blobs: &[Blob]) -> Result<Vec<Blob>, RequestError> {
        let store = &self.shared.blobs;
        let mut missing = Vec::new();
        for &blob in blobs {
            store.touch(blob.into()).await;
            let found = if store.is_shared() {
                store.has(blob.into()).await
            } else {
                store.find(blob.into()).await
            };
            // If only an unreachable coordinator may have the blob, recomputing it is faster than
            // waiting.
            match found {
                Ok(true) => {}
                Err(error) if store.is_shared() => return Err(error.into()),
                Ok(false) | Err(_) => missing.push(blob),
            }
        }
        Ok(missing)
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
        let workers = shown.map(|(&node, worker)| Worker {
            node,
            name: worker.name.clone(),
            resources: worker.resources,
            running: worker
                .assignment
                .as_ref()
                .map(|assignment| assignment.task.id()),
        });
        Some(Response::Status(workers.collect(), events))
    }

    async fn get_blob(&self, blob: Blob) -> Answer {
        if blob.length > MAX_PAYLOAD_BYTES {
            return Err(RequestError::ResultTooLarge(blob.length));
        }
        let bytes = self.shared.blobs.get(blob.into()).await?;
        Ok((Response::Done, bytes.to_vec()))
    }

    async fn execute(&self, request: Request, payload: Vec<u8>) -> Result<Response, RequestError> {
        let blobs = &self.shared.blobs;
        match request {
            Request::CheckSpace(bytes) => blobs.check_space(bytes)?,
            Request::CountNodes => return self.count_nodes().await.map(Response::Connected),
            Request::Start(node, task) => return self.start_task(node, task, payload).await,
            Request::Put => blobs.touch(blobs.put(payload).await?).await,
            Request::Publish(model, manifest) => self.publish(model, manifest).await?,
            Request::Open { .. } | Request::Poll | Request::Get(_) => {
                return Err(RequestError::AlreadyOpen);
            }
        }
        Ok(Response::Done)
    }

    async fn count_nodes(&self) -> Result<usize, RequestError> {
        let states = self.shared.ask(|reply| Command::GetNodeStates { reply });
        let states = states.await.ok_or(RequestError::Stopping)?;
        Ok(states
            .values()
            // `Here` means that the node is connected and accepts work.
            .filter(|(state, _)| matches!(state, NodeState::Here))
            .count())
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
        let missing = self.missing_blobs(&task.inputs).await?;
        if !missing.is_empty() {
            return Ok(Response::Missing(missing));
        }
        let mut workers = self.shared.tasks.workers();
        let Some(worker) = workers
            .get_mut(&node)
            .filter(|worker| worker.assignment.is_none())
        else {
            return Ok(Response::Busy);
        };
        if worker
            .orders
            .try_send((Order::Run(task.clone()), access))
            .is_err()
        {
            return Ok(Response::Busy);
        }
        // `holds` names an undelivered task that the node began on an earlier connection.
        worker.resources.holds = None;
        worker.assignment = Some(Assignment {
            run_name: self.run_name.clone(),
            task,
            outputs: None,
        });
        Ok(Response::Done)
    }

    async fn publish(&self, model: Id<32>, manifest: Blob) -> Result<(), RequestError> {
        let bytes = self.shared.models.publish(model.0, manifest.into()).await?;
        self.shared.models.set_name(model.0, &self.run_name).await?;
        tracing::info!(%model, name = self.run_name, bytes, "model published");
        Ok(runs::forget(self.shared, &self.run_name).await?)
    }
}
