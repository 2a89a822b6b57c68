//! Serves a node's stream of the task service, over which it runs steps of registering and compressing.
//! Nothing that the node sends is trusted; it is recorded only as that node's own result.

use obelysk_net::error::TransportError;
use obelysk_net::identity::{NodeKeyId, unix_now};
use obelysk_net::service::task_jobs::{MAX_SPENT_BYTES, Spent};
use obelysk_net::service::tasks::{
    Blob, Cause, MAX_OUTPUTS, Order, Report, TaskFailure, TaskResult,
};
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::answer_fetch;
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use obelysk_wire::{BlobFetch, BlobRef, MAX_TEXT_BYTES};
use tokio::sync::mpsc;

use super::error::ResultError;
use super::journal::StoredResult;
use super::state::{Assignment, Tasks, WorkerState};
use super::{graph, runs};
use crate::caller::NodeCaller;
use crate::replies::{clip, refuse};
use crate::shared::Shared;

/// Capacity of a node's command queue. A node has one task, which needs two commands: `Run` and
/// `Upload`.
const MAX_ORDERS: usize = 2;

/// A node's entry among the workers. Dropping it removes the entry and fails the node's task.
struct WorkerGuard<'a> {
    tasks: &'a Tasks,
    node: NodeKeyId,
    cores: u32,
    orders: mpsc::Sender<(Order, Vec<u8>)>,
}

impl WorkerGuard<'_> {
    /// Updates the entry, unless a later stream of the node has replaced it.
    fn update<T>(&self, change: impl FnOnce(&mut WorkerState) -> T) -> Option<T> {
        self.tasks
            .workers()
            .get_mut(&self.node)
            .filter(|worker| worker.orders.same_channel(&self.orders))
            .map(change)
    }

    fn end_task(&self, outcome: Result<StoredResult, TaskFailure>) {
        self.update(|worker| end_task(self.tasks, self.node, worker, outcome));
    }
}

impl Drop for WorkerGuard<'_> {
    fn drop(&mut self) {
        let mut workers = self.tasks.workers();
        if workers
            .get(&self.node)
            .is_some_and(|worker| worker.orders.same_channel(&self.orders))
            && let Some(mut worker) = workers.remove(&self.node)
        {
            end_task(
                self.tasks,
                self.node,
                &mut worker,
                Err(disconnection_failure()),
            );
        }
    }
}

fn disconnection_failure() -> TaskFailure {
    TaskFailure::new(
        Cause::Node,
        "it lost its connection; if it was killed for lack of memory, give it more",
    )
}

/// Ends the worker's task and notifies its job. The caller holds the lock of the workers, so that the
/// task is not assigned again in between.
fn end_task(
    tasks: &Tasks,
    node: NodeKeyId,
    worker: &mut WorkerState,
    outcome: Result<StoredResult, TaskFailure>,
) {
    if let Some(assignment) = worker.assignment.take()
        && let Some(graph) = tasks.graph(&assignment.run_name)
    {
        graph.lock().reports.push(match outcome {
            Ok(stored) => graph::Report::Finished(stored, assignment.started_at.elapsed()),
            Err(failure) => graph::Report::Failed {
                task: assignment.id,
                node,
                name: worker.name.clone(),
                failure,
            },
        });
    }
    tasks.changed.send_replace(());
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
    let guard = WorkerGuard {
        tasks: &shared.tasks,
        node: caller.key,
        cores: caller.cores,
        orders: orders.clone(),
    };
    {
        let mut workers = shared.tasks.workers();
        let worker = WorkerState {
            name: caller.name.clone(),
            resources,
            orders,
            assignment: None,
        };
        if let Some(mut replaced_worker) = workers.insert(caller.key, worker) {
            end_task(
                &shared.tasks,
                caller.key,
                &mut replaced_worker,
                Err(disconnection_failure()),
            );
        }
        shared.tasks.changed.send_replace(());
    }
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
            Report::Ready(resources) => drop(guard.update(|worker| worker.resources = resources)),
            Report::Made(outputs) => {
                let spent = serde_json::from_slice(&payload).ok();
                if guard.update(|worker| accept_outputs(worker, outputs, spent)) != Some(true) {
                    let reason = "it announced outputs that its task cannot have; install this \
                                  release on it";
                    guard.end_task(Err(TaskFailure::new(Cause::Node, reason)));
                    return Err(ServiceError::Invalid(reason.to_owned()));
                }
            }
            Report::Uploaded => {
                let stored = store_result(shared, guard).await;
                guard.end_task(
                    stored.map_err(|error| TaskFailure::new(Cause::Node, error.to_string())),
                );
            }
            Report::Failed(TaskFailure { cause, reason }) => {
                bill_failure(shared, guard);
                // The text is printed on the client's terminal.
                let reason = clip(reason, MAX_TEXT_BYTES).replace(char::is_control, " ");
                guard.end_task(Err(TaskFailure { cause, reason }));
            }
        }
    }
    Ok(())
}

/// Lets the node upload these outputs, if they are the first that it announced for its task and are
/// within the task's limits.
fn accept_outputs(worker: &mut WorkerState, outputs: Vec<Blob>, spent: Option<Spent>) -> bool {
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

/// Checks that the announced outputs have arrived, and records the result in the journal, and bills it.
async fn store_result(
    shared: &Shared,
    guard: &WorkerGuard<'_>,
) -> Result<StoredResult, ResultError> {
    let worker = guard
        .update(|worker| worker.clone())
        .ok_or(ResultError::NoTask)?;
    let assignment = worker.assignment.ok_or(ResultError::NoTask)?;
    let spent = billable_time(shared, &assignment, guard.cores);
    let outputs = assignment.outputs.ok_or(ResultError::NoOutputs)?;
    for &blob in &outputs {
        if !shared.blobs.has(blob.into()).await? {
            return Err(ResultError::OutputsMissing);
        }
        // A step of compressing is small and costly, so a majority has it before the journal names it. The
        // followers fetch a registration's weights afterwards.
        if assignment.run_name.starts_with(runs::JOB_RUN_PREFIX) {
            let bytes = shared.blobs.get(blob.into()).await?;
            shared.blobs.put_as(blob.into(), bytes).await?;
        }
    }
    let result = TaskResult {
        task: assignment.id,
        node: guard.node,
        name: worker.name,
        outputs,
        first_node: worker.resources.first_node,
    };
    let stored = StoredResult {
        result,
        spent: Some(spent),
        is_self_checked: assignment.spent.is_some(),
    };
    let total = runs::record(shared, &assignment.run_name, stored.clone()).await?;
    shared.accounts.bill_task_job(assignment.job, total);
    Ok(stored)
}

/// Bills a compression for a step that its node has given up, as one core. A client's false key shows only at the
/// step's end, and must not buy that work for nothing.
fn bill_failure(shared: &Shared, guard: &WorkerGuard<'_>) {
    let assignment = guard.update(|worker| worker.assignment.clone()).flatten();
    if let Some(assignment) = assignment.filter(|it| it.run_name.starts_with(runs::JOB_RUN_PREFIX))
    {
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
