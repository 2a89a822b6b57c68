//! Tracks the work that is queued on a GPU, so that no call waits for a hung GPU for ever.
//!
//! Every wait polls an event and has a timeout. The driver also waits inside some other calls: when
//! its queue is full, and when it loads or unloads a module, frees memory outside its pool or
//! releases a context. So the queue is kept short, and those calls are made after a wait that has a
//! timeout. What a hung GPU holds is never released, because that would block.

use super::driver_error;
use super::wait::Timeout;
use crate::device::DeviceError;
use cudarc::driver::{CudaContext, CudaEvent, CudaStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Environment variable that changes [`DEFAULT_TIMEOUT`].
const TIMEOUT_VARIABLE: &str = "OBELYSK_GPU_TIMEOUT_MS";
/// Timeout of one wait. The work between two waits is estimated at seconds for the largest models,
/// and the rest is a margin for a GPU that other processes use too.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
/// Number of operations between two checkpoints. At most twice as many are queued, which keeps the
/// GPU busy and stays below the driver's limit of about a thousand.
const CHECKPOINT_INTERVAL: usize = 256;

/// A GPU's context, and the stream that runs its kernels.
pub(super) struct Queue {
    pub(super) stream: Arc<CudaStream>,
    timeout: Timeout,
    is_hung: AtomicBool,
    /// Number of operations that were queued so far.
    operations: AtomicUsize,
    /// The event at the latest checkpoint.
    checkpoint: Mutex<Option<CudaEvent>>,
}

impl Queue {
    pub(super) fn new(context: &Arc<CudaContext>) -> Self {
        Self {
            stream: context.default_stream(),
            timeout: Timeout::from_env(TIMEOUT_VARIABLE, DEFAULT_TIMEOUT),
            is_hung: AtomicBool::new(false),
            operations: AtomicUsize::new(0),
            checkpoint: Mutex::new(None),
        }
    }

    pub(super) fn context(&self) -> &Arc<CudaContext> {
        self.stream.context()
    }

    /// Makes this GPU the calling thread's current one. Fails at once if the GPU has hung.
    pub(super) fn bind(&self) -> Result<(), DeviceError> {
        if self.is_hung.load(Ordering::Relaxed) {
            return Err(self.hung_error());
        }
        self.context()
            .bind_to_thread()
            .map_err(driver_error("binding the GPU context"))
    }

    /// Like [`Self::bind`], before one operation is added to the stream. At a checkpoint, it waits
    /// until the GPU has passed the previous one.
    pub(super) fn admit(&self) -> Result<(), DeviceError> {
        self.bind()?;
        let count = self.operations.fetch_add(1, Ordering::Relaxed) + 1;
        if !count.is_multiple_of(CHECKPOINT_INTERVAL) {
            return Ok(());
        }
        let event = record(&self.stream)?;
        let previous = self
            .checkpoint
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .replace(event);
        previous.map_or(Ok(()), |event| self.wait(&event))
    }

    /// Waits until the GPU has passed an event.
    pub(super) fn wait(&self, event: &CudaEvent) -> Result<(), DeviceError> {
        self.bind()?;
        let has_passed = self.timeout.poll(|| event.try_is_complete());
        if has_passed.map_err(driver_error("waiting for the GPU"))? {
            return Ok(());
        }
        if !self.is_hung.swap(true, Ordering::Relaxed) {
            std::mem::forget(self.context().clone());
        }
        Err(self.hung_error())
    }

    /// Waits for the work that is in one of this GPU's streams now.
    pub(super) fn finish(&self, stream: &CudaStream) -> Result<(), DeviceError> {
        self.bind()?;
        self.wait(&record(stream)?)
    }

    /// Waits for the queued kernels, and returns whether a call that releases a resource is safe
    /// from blocking. On a lost GPU it is, because the call fails.
    pub(super) fn may_release(&self) -> bool {
        self.finish(&self.stream).is_ok() || !self.is_hung.load(Ordering::Relaxed)
    }

    fn hung_error(&self) -> DeviceError {
        DeviceError::Failed {
            at: "waiting for the GPU".to_owned(),
            reason: format!(
                "cuda:{} did not finish its work within {}",
                self.context().ordinal(),
                self.timeout
            ),
        }
    }
}

impl Drop for Queue {
    /// Finds out whether the GPU has hung, before the stream's handle releases the context.
    fn drop(&mut self) {
        self.may_release();
    }
}

fn record(stream: &CudaStream) -> Result<CudaEvent, DeviceError> {
    stream
        .record_event(None)
        .map_err(driver_error("waiting for the GPU"))
}
