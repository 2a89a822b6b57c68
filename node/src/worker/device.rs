//! The device thread, which runs one work item at a time. Engines therefore need no locking, and
//! only one item uses memory at a time.
//!
//! A cancelled item is stopped by unwinding when its engine next reports progress, so engines need
//! no cancellation logic. Between an engine's own reports, a [`Heartbeat`] renews the lease (the
//! item's time-limited assignment to this node) as long as the item's parallel loops advance. Each
//! lease is identified by a unique number, its epoch.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc as std_mpsc};
use std::time::Duration;

use obelysk_parallel::WorkMeter;
use tokio::sync::mpsc;

use crate::heartbeat::{self, Heartbeat};
use crate::metrics::NodeMetrics;
use crate::model_cache::PinnedSegment;
use obelysk_net::engine::{Engine, EngineError, WorkOutput, WorkRequest};
use obelysk_net::error::NodeError;
use obelysk_net::trace::run_span;

/// Maximum number of queued work items. The coordinator leases one at a time, and a second slot
/// covers a reassignment in flight.
const MAX_WAITING: usize = 2;
/// Capacity of the event queue to the session. When it is full, progress events are dropped and
/// results wait.
const MAX_EVENTS: usize = 64;

/// A work item with its input bytes.
#[derive(Debug)]
pub(super) struct Task {
    pub(super) epoch: u64,
    pub(super) request: WorkRequest,
    pub(super) inputs: Vec<Vec<u8>>,
    /// Keeps the item's weights from being evicted, if they are in the model cache.
    pub(super) pinned_segments: Vec<PinnedSegment>,
}

/// The unwind payload that aborts an engine in the middle of a cancelled item.
struct Cancellation;

/// An event from the device thread.
#[derive(Debug)]
pub(super) enum DeviceEvent {
    Progress {
        epoch: u64,
        permille: u32,
    },
    Finished {
        epoch: u64,
        outcome: Result<WorkOutput, EngineError>,
    },
}

/// Handle to the device thread; the thread ends when this is dropped and its current item is done.
#[derive(Debug)]
pub(super) struct Device {
    tasks: std_mpsc::SyncSender<Task>,
    pub(super) events: mpsc::Receiver<DeviceEvent>,
    controls: Arc<Controls>,
}

/// Values that the session sets while the device thread works.
#[derive(Debug, Default)]
struct Controls {
    /// Epoch of the item to cancel. One value suffices, because only one item runs at a time.
    cancelled_epoch: AtomicU64,
    /// The coordinator's lease period; 0 before it is known.
    lease_ms: AtomicU64,
}

impl Device {
    /// Starts the thread. `name` is the node's name, used in traces.
    pub(super) fn start(
        engine: Arc<dyn Engine>,
        metrics: Arc<NodeMetrics>,
        name: String,
    ) -> Result<Self, NodeError> {
        let (tasks, inbox) = std_mpsc::sync_channel::<Task>(MAX_WAITING);
        let (outbox, events) = mpsc::channel(MAX_EVENTS);
        let controls = Arc::new(Controls::default());
        let thread_controls = controls.clone();
        let work = move || {
            while let Ok(task) = inbox.recv() {
                let WorkRequest {
                    job, kind, group, ..
                } = &task.request;
                let span = run_span(job, &format!("{}/{group}", kind.name()), task.epoch, &name);
                let outcome = span.in_scope(|| {
                    metrics.measure_item(*kind, || {
                        run_task(engine.as_ref(), &task, &outbox, &thread_controls)
                    })
                });
                drop(span);
                let epoch = task.epoch;
                if matches!(outcome, Err(EngineError::Model(_))) {
                    task.pinned_segments
                        .iter()
                        .for_each(PinnedSegment::invalidate);
                }
                // Release the task before reporting its result, because the next item may need its
                // space.
                drop(task);
                let event = DeviceEvent::Finished { epoch, outcome };
                if outbox.blocking_send(event).is_err() {
                    return;
                }
            }
        };
        std::thread::Builder::new()
            .name("device".to_owned())
            .spawn(work)
            .map_err(|e| NodeError::Worker(e.to_string()))?;
        Ok(Self {
            tasks,
            events,
            controls,
        })
    }

    /// Queues a work item. Returns `false` if the device cannot accept more.
    pub(super) fn submit(&self, task: Task) -> bool {
        self.tasks.try_send(task).is_ok()
    }

    /// Cancels a submitted, unfinished work item. It stops when its engine next reports progress.
    pub(super) fn cancel(&self, epoch: u64) {
        self.controls
            .cancelled_epoch
            .store(epoch, Ordering::Relaxed);
    }

    /// Sets the lease period that heartbeats must stay within.
    pub(super) fn set_lease(&self, lease_ms: u64) {
        self.controls.lease_ms.store(lease_ms, Ordering::Relaxed);
    }
}

/// Runs a task on the engine and forwards its progress. A cancellation or a panic becomes an error.
fn run_task(
    engine: &dyn Engine,
    task: &Task,
    outbox: &mpsc::Sender<DeviceEvent>,
    controls: &Controls,
) -> Result<WorkOutput, EngineError> {
    let report = |permille: u32| {
        // If the queue is full, only this value is lost, and a later, higher one supersedes it.
        let _ = outbox.try_send(DeviceEvent::Progress {
            epoch: task.epoch,
            permille,
        });
    };
    let heartbeat = Heartbeat::new(WorkMeter::default(), &report);
    let interval = heartbeat::interval(Duration::from_millis(
        controls.lease_ms.load(Ordering::Relaxed),
    ));
    let check_cancelled = || {
        if controls.cancelled_epoch.load(Ordering::Relaxed) == task.epoch {
            // Unlike a panic, this calls no hook and logs nothing.
            resume_unwind(Box::new(Cancellation));
        }
    };
    let progress = |permille: u32| {
        check_cancelled();
        heartbeat.report(permille);
    };
    let attempt = catch_unwind(AssertUnwindSafe(|| {
        check_cancelled();
        heartbeat.during(interval, || {
            engine.run(&task.request, &task.inputs, &progress)
        })
    }));
    attempt.unwrap_or_else(|panic| {
        if panic.is::<Cancellation>() {
            return Err(EngineError::Unwanted);
        }
        let text = panic
            .downcast_ref::<&str>()
            .map(|s| (*s).to_owned())
            .or_else(|| panic.downcast_ref::<String>().cloned());
        Err(EngineError::Internal(format!(
            "panicked: {}",
            text.unwrap_or_else(|| "without a message".to_owned())
        )))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_net::engine::WorkKind;

    /// An engine that reports progress and never finishes.
    struct EndlessEngine;

    impl Engine for EndlessEngine {
        fn models(&self) -> Vec<[u8; 32]> {
            Vec::new()
        }

        fn run(
            &self,
            _: &WorkRequest,
            _: &[Vec<u8>],
            progress: &dyn Fn(u32),
        ) -> Result<WorkOutput, EngineError> {
            loop {
                progress(1);
                std::thread::sleep(std::time::Duration::from_millis(1));
            }
        }
    }

    #[test]
    fn a_cancelled_item_stops_at_its_next_progress_report() {
        let mut device = Device::start(Arc::new(EndlessEngine), NodeMetrics::new(), "n".to_owned())
            .expect("starts");
        let spec = Vec::new();
        let extra = Vec::new();
        let request = WorkRequest {
            job: [0; 32],
            model: [0; 32],
            kind: WorkKind::Commit,
            group: 0,
            spec,
            extra,
        };
        for epoch in 1..=2 {
            assert!(device.submit(Task {
                epoch,
                request: request.clone(),
                inputs: Vec::new(),
                pinned_segments: Vec::new()
            }));
            let first = device.events.blocking_recv();
            assert!(
                matches!(first, Some(DeviceEvent::Progress { epoch: event_epoch, .. }) if event_epoch == epoch),
                "{first:?}"
            );
            device.cancel(epoch);
            let last = device.events.blocking_recv();
            assert!(
                matches!(
                    last,
                    Some(DeviceEvent::Finished {
                        outcome: Err(EngineError::Unwanted),
                        ..
                    })
                ),
                "{last:?}"
            );
        }
    }

    /// An engine that never reports progress. It runs parallel loops until `hang` is set, and then
    /// blocks for a while.
    struct SilentEngine {
        hang: Arc<AtomicU64>,
    }

    impl Engine for SilentEngine {
        fn models(&self) -> Vec<[u8; 32]> {
            Vec::new()
        }

        fn run(
            &self,
            _: &WorkRequest,
            _: &[Vec<u8>],
            _: &dyn Fn(u32),
        ) -> Result<WorkOutput, EngineError> {
            use obelysk_parallel::prelude::*;
            while self.hang.load(Ordering::SeqCst) == 0 {
                (0..4_usize)
                    .into_par_iter()
                    .for_each(|_| std::thread::sleep(Duration::from_millis(1)));
            }
            // Twenty heartbeat intervals without any work.
            std::thread::sleep(Duration::from_millis(200));
            Err(EngineError::Unwanted)
        }
    }

    #[test]
    fn an_item_reports_progress_while_its_loops_advance_and_not_once_it_hangs() {
        let hang = Arc::new(AtomicU64::new(0));
        let engine = Arc::new(SilentEngine { hang: hang.clone() });
        let mut device = Device::start(engine, NodeMetrics::new(), "n".to_owned()).expect("starts");
        device.set_lease(60);
        let request = WorkRequest {
            job: [0; 32],
            model: [0; 32],
            kind: WorkKind::Prove,
            group: 0,
            spec: Vec::new(),
            extra: Vec::new(),
        };
        assert!(device.submit(Task {
            epoch: 1,
            request,
            inputs: Vec::new(),
            pinned_segments: Vec::new()
        }));
        for expected in 1..=3 {
            let event = device.events.blocking_recv();
            assert!(
                matches!(event, Some(DeviceEvent::Progress { permille, .. }) if permille == expected),
                "{event:?}"
            );
        }
        hang.store(1, Ordering::SeqCst);
        while device.events.try_recv().is_ok() {}
        let mut late_reports = 0;
        while let Some(DeviceEvent::Progress { .. }) = device.events.blocking_recv() {
            late_reports += 1;
        }
        // The last loop has four iterations, and one report may have been on its way.
        assert!(late_reports <= 6, "{late_reports} reports from a hung item");
    }
}
