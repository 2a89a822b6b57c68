//! Tracks the work that is queued on a GPU, so that no call waits for a hung GPU for ever.
//!
//! Every wait polls an event and has a timeout. The driver also waits inside some other calls: when
//! its queue is full, and when it loads or unloads a module, frees memory outside its pool or
//! releases a context. So the queue is kept short, and those calls are made after a wait for both the
//! prover's and generation's stream, which has a timeout. What a hung GPU holds is never released, because that would block.

use super::exclusion::Activity;
use super::turns::{Gate, Turns};
use super::wait::Timeout;
use super::{driver_error, lock, memory};
use crate::device::DeviceError;
use cudarc::driver::{CudaContext, CudaEvent, CudaStream, DriverError, result, sys};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

/// Environment variable that changes [`DEFAULT_TIMEOUT`].
const TIMEOUT_VARIABLE: &str = "OBELYSK_GPU_TIMEOUT_MS";
/// Timeout of one wait. The work between two waits is estimated at seconds for the largest models,
/// and the rest is a margin for a GPU that other processes use too.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(300);
/// Number of operations between two checkpoints. At most twice as many are queued, which keeps the
/// GPU busy and stays below the driver's limit of about a thousand.
const CHECKPOINT_INTERVAL: usize = 256;

/// The state that the queues of one GPU share.
struct Shared {
    timeout: Timeout,
    is_hung: AtomicBool,
    gate: Gate,
    /// Generation's stream, once it exists.
    priority_stream: OnceLock<Arc<CudaStream>>,
}

/// A GPU's context, and the stream that runs the prover's or generation's kernels.
pub(super) struct Queue {
    pub(super) stream: Arc<CudaStream>,
    shared: Arc<Shared>,
    /// The prover's queue, if this is generation's.
    prover: Option<Arc<Queue>>,
    /// Number of operations that were queued so far.
    operations: AtomicUsize,
    /// The event at the latest checkpoint.
    checkpoint: Mutex<Option<CudaEvent>>,
    /// Held while generation is active, by the prover's thread that queues an operation.
    admission: Mutex<()>,
}

impl Queue {
    /// Creates the prover's queue.
    pub(super) fn new(context: &Arc<CudaContext>) -> Self {
        let shared = Shared {
            timeout: Timeout::from_env(TIMEOUT_VARIABLE, DEFAULT_TIMEOUT),
            is_hung: AtomicBool::new(false),
            gate: Gate::default(),
            priority_stream: OnceLock::new(),
        };
        Self {
            stream: context.default_stream(),
            shared: Arc::new(shared),
            prover: None,
            operations: AtomicUsize::new(0),
            checkpoint: Mutex::new(None),
            admission: Mutex::new(()),
        }
    }

    /// Creates a queue on the GPU's non-blocking stream of the highest priority. The GPU must be
    /// bound.
    pub(super) fn with_priority(self: &Arc<Self>) -> Result<Self, DriverError> {
        let (_lowest, highest) = result::stream::get_priority_range()?;
        let stream = self.context().new_stream_with_priority(highest)?;
        Ok(Self {
            stream: self.shared.priority_stream.get_or_init(|| stream).clone(),
            shared: self.shared.clone(),
            prover: Some(self.prover.as_ref().unwrap_or(self).clone()),
            operations: AtomicUsize::new(0),
            checkpoint: Mutex::new(None),
            admission: Mutex::new(()),
        })
    }

    pub(super) fn timeout(&self) -> Timeout {
        self.shared.timeout
    }

    pub(super) fn gate(&self) -> &Gate {
        &self.shared.gate
    }

    /// Returns `None` for the prover's queue.
    pub(super) fn turns(self: &Arc<Self>) -> Option<Turns> {
        Some(Turns {
            prover: self.prover.clone()?,
            generation: self.clone(),
        })
    }

    fn is_hung(&self) -> bool {
        self.shared.is_hung.load(Ordering::Relaxed)
    }

    pub(super) fn context(&self) -> &Arc<CudaContext> {
        self.stream.context()
    }

    /// Makes this GPU the calling thread's current one. Fails at once if the GPU has hung.
    pub(super) fn bind(&self) -> Result<(), DeviceError> {
        if self.is_hung() {
            return Err(self.hung_error());
        }
        self.context()
            .bind_to_thread()
            .map_err(driver_error("binding the GPU context"))
    }

    /// Like [`Self::bind`], before one operation is added to the stream. At a checkpoint, it waits
    /// until the GPU has passed the previous one. While generation is active, each of the prover's
    /// operations is a checkpoint, and waits for the prover's turn. A thread that holds the result
    /// until it has queued its operation keeps the others from adding theirs at the same checkpoint.
    pub(super) fn admit(&self) -> Result<Option<MutexGuard<'_, ()>>, DeviceError> {
        self.bind()?;
        let is_prover = self.prover.is_none();
        let admission = (is_prover && self.gate().is_active()).then(|| lock(&self.admission));
        let count = self.operations.fetch_add(1, Ordering::Relaxed) + 1;
        if count.is_multiple_of(CHECKPOINT_INTERVAL) || admission.is_some() {
            let event = record(&self.stream)?;
            let previous = lock(&self.checkpoint).replace(event);
            previous.map_or(Ok(()), |event| self.wait(&event))?;
        }
        if is_prover {
            self.gate().admit_prover();
        }
        Ok(admission)
    }

    /// Records a timing event after the work that is in the stream now.
    pub(super) fn mark(&self) -> Result<CudaEvent, DeviceError> {
        self.bind()?;
        // Without an explicit flag, the event would be created with timing disabled.
        self.stream
            .record_event(Some(sys::CUevent_flags::CU_EVENT_DEFAULT))
            .map_err(driver_error("recording a timing event"))
    }

    /// Waits until the GPU has passed an event.
    pub(super) fn wait(&self, event: &CudaEvent) -> Result<(), DeviceError> {
        self.bind()?;
        let has_passed = self.shared.timeout.poll(|| event.try_is_complete());
        if has_passed.map_err(driver_error("waiting for the GPU"))? {
            return Ok(());
        }
        if !self.shared.is_hung.swap(true, Ordering::Relaxed) {
            std::mem::forget(self.context().clone());
        }
        Err(self.hung_error())
    }

    /// Waits for the work that is in one of this GPU's streams now.
    pub(super) fn finish(&self, stream: &CudaStream) -> Result<(), DeviceError> {
        self.bind()?;
        self.wait(&record(stream)?)
    }

    /// Waits for the work that the prover and generation have queued so far.
    fn finish_all(&self) -> Result<(), DeviceError> {
        self.finish(&self.prover.as_deref().unwrap_or(self).stream)?;
        let priority_stream = self.shared.priority_stream.get();
        priority_stream.map_or(Ok(()), |stream| self.finish(stream))
    }

    /// Makes a call inside which the driver may wait for the whole GPU.
    pub(super) fn when_idle<T>(&self, call: impl FnOnce() -> T) -> Result<T, DeviceError> {
        self.finish_all()?;
        Ok(Activity::Blocking.run(call))
    }

    /// Makes a call that releases a resource, unless the GPU has hung, so that the call would
    /// block. On a lost GPU it is made, because it fails.
    pub(super) fn release<T>(&self, call: impl FnOnce() -> T) -> Option<T> {
        (self.finish_all().is_ok() || !self.is_hung()).then(|| Activity::Blocking.run(call))
    }

    /// Waits for the queued frees, and returns the pool's unused memory to the driver.
    pub(super) fn trim_pool(&self) -> Result<(), DeviceError> {
        self.when_idle(|| memory::trim_pool(self.context()))?
    }

    /// Calls `allocate`, and once more if the driver had no memory. The pool keeps what is freed,
    /// and can refuse while frees are queued, so it is trimmed in between.
    pub(super) fn retry_if_full<T>(
        &self,
        allocate: impl Fn() -> Result<Result<T, DriverError>, DeviceError>,
    ) -> Result<Result<T, DriverError>, DeviceError> {
        match allocate()? {
            Err(DriverError(sys::CUresult::CUDA_ERROR_OUT_OF_MEMORY)) => {
                self.trim_pool()?;
                allocate()
            }
            outcome => Ok(outcome),
        }
    }

    fn hung_error(&self) -> DeviceError {
        DeviceError::Failed {
            at: "waiting for the GPU".to_owned(),
            reason: format!(
                "cuda:{} did not finish its work within {}",
                self.context().ordinal(),
                self.shared.timeout
            ),
        }
    }
}

impl Drop for Queue {
    /// Finds out whether the GPU has hung, before the stream's handle releases the context.
    fn drop(&mut self) {
        self.release(|| ());
    }
}

fn record(stream: &CudaStream) -> Result<CudaEvent, DeviceError> {
    stream
        .record_event(None)
        .map_err(driver_error("waiting for the GPU"))
}
