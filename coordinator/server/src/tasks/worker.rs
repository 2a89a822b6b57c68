//! Serves a node's stream of the task service, over which it runs steps of registering and compressing.
//! Nothing that the node sends is trusted; it is recorded only as that node's own result.

use obelysk_coordinator_core::{TaskOffer, TaskRecord};
use obelysk_net::error::TransportError;
use obelysk_net::identity::{NodeKeyId, unix_now};
use obelysk_net::service::jobs::JobKind;
use obelysk_net::service::task_jobs::{MAX_SPENT_BYTES, Spent};
use obelysk_net::service::tasks::{
    Blob, Cause, MAX_OUTPUTS, Order, Report, TaskFailure, TaskResult, Worker,
};
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::answer_fetch;
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use obelysk_wire::{BlobFetch, BlobRef, MAX_TEXT_BYTES};
use tokio::sync::mpsc;

use super::error::ResultError;
use super::state::{Assignment, TaskStream, Tasks};
use crate::caller::NodeCaller;
use crate::commands::{Command, TaskCommand};
use crate::replies::{clip, refuse};
use crate::shared::Shared;

/// Capacity of a node's command queue. A node has one task, which needs two commands: `Run` and
/// `Upload`.
const MAX_ORDERS: usize = 2;

/// A node's entry among the streams. Dropping it removes the entry, and tells the scheduler.
struct WorkerGuard<'a> {
    tasks: &'a Tasks,
    commands: mpsc::Sender<Command>,
    node: NodeKeyId,
    cores: u32,
    stream: u64,
}

impl WorkerGuard<'_> {
    /// Updates the entry, unless a later stream of the node has replaced it.
    fn update<T>(&self, change: impl FnOnce(&mut TaskStream) -> T) -> Option<T> {
        let mut streams = self.tasks.streams();
        let own = streams.get_mut(&self.node);
        own.filter(|it| it.offer.stream == self.stream).map(change)
    }

    /// Sends the scheduler a command. If its term has ended, so does the node's connection.
    async fn send(&self, command: TaskCommand) {
        let _ = self.commands.send(Command::Task(command)).await;
    }

    async fn end_task(&self, outcome: Result<TaskRecord, TaskFailure>) {
        if let Some(Some(assignment)) = self.update(|stream| stream.assignment.take()) {
            let Assignment { job, epoch, .. } = assignment;
            let key = self.node;
            let outcome = Box::new(outcome);
            self.send(TaskCommand::End {
                key,
                epoch,
                job,
                outcome,
            })
            .await;
        }
    }
}

impl Drop for WorkerGuard<'_> {
    fn drop(&mut self) {
        (self.tasks.streams()).retain(|_, it| it.offer.stream != self.stream);
        let commands = self.commands.clone();
        let command = Command::Task(TaskCommand::ReadOffer { key: self.node });
        // There is no runtime if this is dropped during a shutdown.
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move { drop(commands.send(command).await) });
        }
    }
}

/// Serves the stream until the node leaves.
pub(crate) async fn serve(
    shared: &Shared,
    caller: &NodeCaller,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    service::accept(send).await?;
    let Some((Report::Ready(resources), _)) = service::receive(recv, 0).await? else {
        return Err(ServiceError::Invalid(
            "the node's resources were expected".to_owned(),
        ));
    };
    let (orders, mut order_receiver) = mpsc::channel(MAX_ORDERS);
    let Ok(commands) = shared.scheduler_queue().await else {
        return Ok(());
    };
    let guard = WorkerGuard {
        tasks: &shared.tasks,
        commands,
        node: caller.key,
        cores: caller.cores,
        stream: shared.tasks.next_number(),
    };
    let worker = Worker {
        node: caller.key,
        name: caller.name.clone(),
        resources,
    };
    let stream = TaskStream {
        offer: TaskOffer {
            worker,
            stream: guard.stream,
        },
        orders,
        assignment: None,
    };
    // An earlier stream of the node ends with its queue of orders.
    shared.tasks.streams().insert(caller.key, stream);
    guard.send(TaskCommand::ReadOffer { key: caller.key }).await;
    let write_orders = async {
        while let Some((order, payload)) = order_receiver.recv().await {
            service::send(send, &order, &payload).await?;
        }
        Ok(())
    };
    tokio::select! {
        outcome = write_orders => outcome,
        outcome = read_reports(shared, &guard, recv) => outcome,
    }
}

async fn read_reports(
    shared: &Shared,
    guard: &WorkerGuard<'_>,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    while let Some((report, payload)) = service::receive(recv, MAX_SPENT_BYTES).await? {
        match report {
            Report::Ready(resources) => {
                guard.update(|stream| stream.offer.worker.resources = resources);
                guard.send(TaskCommand::ReadOffer { key: guard.node }).await;
            }
            Report::Made(outputs) => {
                let spent = serde_json::from_slice(&payload).ok();
                if guard.update(|worker| accept_outputs(worker, outputs, spent)) != Some(true) {
                    let reason = "it announced outputs that its task cannot have; install this \
                                  release on it";
                    guard
                        .end_task(Err(TaskFailure::new(Cause::Node, reason)))
                        .await;
                    return Err(ServiceError::Invalid(reason.to_owned()));
                }
            }
            Report::Uploaded => {
                let stored = store_result(shared, guard).await;
                guard
                    .end_task(
                        stored.map_err(|error| TaskFailure::new(Cause::Node, error.to_string())),
                    )
                    .await;
            }
            Report::Failed(TaskFailure { cause, reason }) => {
                bill_failure(shared, guard);
                // The text is printed on the client's terminal.
                let reason = clip(reason, MAX_TEXT_BYTES).replace(char::is_control, " ");
                guard.end_task(Err(TaskFailure { cause, reason })).await;
            }
        }
    }
    Ok(())
}

/// Lets the node upload these outputs, if they are the first that it announced for its task and are
/// within the task's limits.
fn accept_outputs(worker: &mut TaskStream, outputs: Vec<Blob>, spent: Option<Spent>) -> bool {
    let Some(assignment) = worker
        .assignment
        .as_mut()
        .filter(|assignment| assignment.outputs.is_none())
    else {
        return false;
    };
    let bytes = outputs
        .iter()
        .map(|blob| blob.length)
        .fold(0, u64::saturating_add);
    // An empty blob is never uploaded, so nothing else checks its digest.
    let is_false = |blob: &Blob| blob.length == 0 && BlobRef::of(&[]) != (*blob).into();
    if outputs.len() > MAX_OUTPUTS
        || bytes > assignment.task.max_output_bytes
        || outputs.iter().any(is_false)
    {
        return false;
    }
    assignment.outputs = Some(outputs);
    assignment.spent = spent;
    worker.orders.try_send((Order::Upload, Vec::new())).is_ok()
}

/// Returns whether a task is a step of compressing or wrapping.
fn is_compressing(shared: &Shared, assignment: &Assignment) -> bool {
    let job = shared.accounts.task_job(assignment.job);
    job.is_some_and(|job| job.status.kind != JobKind::Register)
}

/// Checks that the announced outputs have arrived, and returns the result with its cost.
async fn store_result(shared: &Shared, guard: &WorkerGuard<'_>) -> Result<TaskRecord, ResultError> {
    let (worker, assignment) = guard
        .update(|stream| Some((stream.offer.worker.clone(), stream.assignment.clone()?)))
        .flatten()
        .ok_or(ResultError::NoTask)?;
    let needs_majority = is_compressing(shared, &assignment);
    let spent = billable_time(shared, &assignment, guard.cores);
    let outputs = assignment.outputs.ok_or(ResultError::NoOutputs)?;
    for &blob in &outputs {
        if !shared.blobs.has(blob.into()).await? {
            return Err(ResultError::OutputsMissing);
        }
        // A step of compressing is small and costly, so a majority has it before the ledger names it. The
        // followers fetch a registration's weights afterwards.
        if needs_majority {
            let bytes = shared.blobs.get(blob.into()).await?;
            shared.blobs.put_as(blob.into(), bytes).await?;
        }
    }
    let result = TaskResult {
        task: assignment.task.id(),
        node: guard.node,
        name: worker.name,
        outputs,
        first_node: worker.resources.first_node,
    };
    Ok(TaskRecord { result, spent })
}

/// Bills a compression for a step that its node has given up, as one core. A client's false key shows only at the
/// step's end, and must not buy that work for nothing.
fn bill_failure(shared: &Shared, guard: &WorkerGuard<'_>) {
    let assignment = guard.update(|worker| worker.assignment.clone()).flatten();
    if let Some(assignment) = assignment.filter(|it| is_compressing(shared, it)) {
        let spent = billable_time(shared, &assignment, guard.cores);
        shared.accounts.bill_failed_task(assignment.job, spent);
    }
}

/// Returns the time that a node has reported, but no more than it can have spent. A node
/// that reports none counts as one core.
fn billable_time(shared: &Shared, assignment: &Assignment, cores: u32) -> Spent {
    let mut elapsed_us =
        u64::try_from(assignment.started_at.elapsed().as_micros()).unwrap_or(u64::MAX);
    let Some(spent) = assignment.spent else {
        return Spent {
            cpu_us: elapsed_us,
            gpu_us: 0,
        };
    };
    let job = assignment.was_held.then_some(assignment.job);
    if let Some(job) = job.and_then(|job| shared.accounts.task_job(job)) {
        let age_s = unix_now().saturating_sub(job.status.submitted_unix_s) + 1;
        elapsed_us = elapsed_us.max(age_s.saturating_mul(1_000_000));
    }
    Spent {
        cpu_us: spent
            .cpu_us
            .min(elapsed_us.saturating_mul(cores.max(1).into())),
        gpu_us: spent.gpu_us.min(elapsed_us),
    }
}

/// Sends a task's input to a node.
pub(crate) async fn send_input(
    shared: &Shared,
    fetch: &BlobFetch,
    send: &mut SendStream,
) -> Result<(), TransportError> {
    match shared.blobs.source(fetch.blob).await {
        Ok(source) => answer_fetch(send, &*source, fetch).await?,
        Err(error) => return refuse(send, true, &error.to_string()).await,
    }
    let _ = send.finish();
    Ok(())
}
