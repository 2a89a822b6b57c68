//! A profiling wrapper for a device. It attributes device time to each kernel and to the `tracing`
//! span that launched it.

use crate::device::{
    Arg, Call, Collective, Device, DeviceError, DeviceInfo, Graph, LaunchShape, Location, Rank,
};
use crate::gpu::turns::Turns;
use obelysk_shard::kernels::InFlight;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

/// Maximum number of calls whose timing events have not been read yet. Events are driver resources
/// and have a cost.
const MAX_PENDING: usize = 4096;

/// Accumulated cost of one kind of call.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CallStats {
    /// Seconds by the device's clock.
    pub seconds: f64,
    /// Number of calls.
    pub count: usize,
    /// Bytes moved, for copies.
    pub bytes: usize,
}

impl CallStats {
    fn add_call(&mut self, seconds: f64, bytes: usize) {
        self.seconds += seconds;
        self.count += 1;
        self.bytes += bytes;
    }
}

/// Statistics keyed by span name and kernel name. Copies appear as `upload` and `download`. Calls
/// outside any span have an empty span name.
pub type Times = BTreeMap<(&'static str, &'static str), CallStats>;

/// A call whose timing events have not been read yet.
struct PendingCall<M> {
    key: (&'static str, &'static str),
    bytes: usize,
    events: [M; 2],
}

struct Meter<M> {
    times: Times,
    pending: Vec<PendingCall<M>>,
}

/// A device with a profiler. Profiling is off initially, because measuring a call slows it down.
pub struct Metered<D: Device> {
    device: D,
    // The device's priority queue shares the other fields.
    is_enabled: Arc<AtomicBool>,
    meter: Arc<Mutex<Meter<D::Mark>>>,
    /// Recorded also while profiling is off, and also if the launch fails.
    launched: Arc<Mutex<BTreeSet<&'static str>>>,
}

impl<D: Device> Metered<D> {
    /// Wraps a device, with profiling off.
    #[must_use]
    pub fn new(device: D) -> Self {
        let meter = Meter {
            times: Times::new(),
            pending: Vec::new(),
        };
        Self {
            device,
            is_enabled: Arc::default(),
            meter: Arc::new(Mutex::new(meter)),
            launched: Arc::default(),
        }
    }

    /// Returns the names of the kernels that were launched since the last call.
    pub(crate) fn take_launched(&self) -> BTreeSet<&'static str> {
        std::mem::take(&mut self.launched.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Resets the statistics and starts profiling.
    pub fn start(&self) {
        let mut meter = self.meter.lock().unwrap_or_else(PoisonError::into_inner);
        meter.times = Times::new();
        meter.pending = Vec::new();
        self.is_enabled.store(true, Ordering::Relaxed);
    }

    /// Stops profiling and returns the statistics.
    ///
    /// # Errors
    /// [`DeviceError::Failed`] if any of the work failed.
    pub fn stop(&self) -> Result<Times, DeviceError> {
        self.is_enabled.store(false, Ordering::Relaxed);
        let mut meter = self.meter.lock().unwrap_or_else(PoisonError::into_inner);
        self.drain_pending(&mut meter)?;
        Ok(std::mem::take(&mut meter.times))
    }

    /// Waits for the pending calls and adds their durations to the statistics.
    fn drain_pending(&self, meter: &mut Meter<D::Mark>) -> Result<(), DeviceError> {
        for call in std::mem::take(&mut meter.pending) {
            let seconds = self.device.seconds(&call.events[0], &call.events[1])?;
            let stats = meter.times.entry(call.key).or_default();
            stats.add_call(seconds, call.bytes);
        }
        Ok(())
    }

    fn measure(
        &self,
        kernel: &'static str,
        bytes: usize,
        call: impl FnOnce() -> Result<(), DeviceError>,
    ) -> Result<(), DeviceError> {
        if !self.is_enabled.load(Ordering::Relaxed) {
            return call();
        }
        let span = current_span();
        let from = self.device.mark()?;
        call()?;
        let marks = [from, self.device.mark()?];
        let mut meter = self.meter.lock().unwrap_or_else(PoisonError::into_inner);
        meter.pending.push(PendingCall {
            key: (span, kernel),
            bytes,
            events: marks,
        });
        if meter.pending.len() >= MAX_PENDING {
            self.drain_pending(&mut meter)
        } else {
            Ok(())
        }
    }
}

/// Returns the name of the calling thread's span, which is empty outside any span.
fn current_span() -> &'static str {
    tracing::Span::current().metadata().map_or("", |m| m.name())
}

impl<D: Device> Device for Metered<D> {
    type Memory = D::Memory;
    type Mark = D::Mark;
    type Module = D::Module;

    fn facts(&self) -> DeviceInfo {
        self.device.facts()
    }

    fn used(&self) -> usize {
        self.device.used()
    }

    fn allocate(&self, bytes: usize) -> Result<D::Memory, DeviceError> {
        self.device.allocate(bytes)
    }

    fn checks_accesses(&self) -> bool {
        self.device.checks_accesses()
    }

    fn address(&self, memory: &D::Memory) -> u64 {
        self.device.address(memory)
    }

    fn upload(&self, memory: &D::Memory, offset: usize, bytes: &[u8]) -> Result<(), DeviceError> {
        self.measure("upload", bytes.len(), || {
            self.device.upload(memory, offset, bytes)
        })
    }

    fn has_copy_stream(&self) -> bool {
        self.device.has_copy_stream()
    }

    fn allocate_idle(&self, bytes: usize) -> Result<D::Memory, DeviceError> {
        self.device.allocate_idle(bytes)
    }

    fn upload_overlapped(
        &self,
        memory: &D::Memory,
        offset: usize,
        bytes: &[u8],
    ) -> Result<(), DeviceError> {
        // Timing events are on the kernels' stream and would miss this copy. The call lasts as long
        // as the copy, so the host's clock measures it.
        let started = Instant::now();
        self.device.upload_overlapped(memory, offset, bytes)?;
        if self.is_enabled.load(Ordering::Relaxed) {
            let mut meter = self.meter.lock().unwrap_or_else(PoisonError::into_inner);
            let stats = meter.times.entry((current_span(), "upload")).or_default();
            stats.add_call(started.elapsed().as_secs_f64(), bytes.len());
        }
        Ok(())
    }

    fn download(
        &self,
        memory: &D::Memory,
        offset: usize,
        out: &mut [u8],
    ) -> Result<(), DeviceError> {
        self.measure("download", out.len(), || {
            self.device.download(memory, offset, out)
        })
    }

    fn fetch_to(
        &self,
        to: (&D::Memory, usize),
        from: (&Self, &D::Memory),
        offset: usize,
        bytes: usize,
    ) -> Result<bool, DeviceError> {
        self.device
            .fetch_to(to, (&from.0.device, from.1), offset, bytes)
    }

    fn reaches(&self, from: &Self) -> bool {
        self.device.reaches(&from.device)
    }

    fn copy_from(
        &self,
        memory: &D::Memory,
        offset: usize,
        from: Location<'_, Self>,
        bytes: usize,
    ) -> Result<bool, DeviceError> {
        let from = Location::new(&from.device.device, from.memory, from.offset);
        self.device.copy_from(memory, offset, from, bytes)
    }

    fn priority_queue(&self) -> Result<Option<Self>, DeviceError> {
        Ok(self.device.priority_queue()?.map(|device| Self {
            device,
            is_enabled: self.is_enabled.clone(),
            meter: self.meter.clone(),
            launched: self.launched.clone(),
        }))
    }

    fn run_in_flight(&self, tasks: InFlight<'_>) {
        // Another thread's kernels would fall between a call's timing events.
        if self.is_enabled.load(Ordering::Relaxed) {
            tasks.run_in_order();
        } else {
            self.device.run_in_flight(tasks);
        }
    }

    fn turns(&self) -> Option<Turns> {
        self.device.turns()
    }

    fn memory_bytes_per_second(&self) -> Option<f64> {
        self.device.memory_bytes_per_second()
    }

    fn multiprocessors(&self) -> Option<usize> {
        self.device.multiprocessors()
    }

    fn connect(devices: &[&Self]) -> Result<Box<dyn Collective>, DeviceError> {
        let devices: Vec<&D> = devices.iter().map(|metered| &metered.device).collect();
        D::connect(&devices)
    }

    unsafe fn capture(
        &self,
        module: &D::Module,
        calls: &[Call],
        rank: Option<&Rank>,
    ) -> Result<Option<Box<dyn Graph>>, DeviceError> {
        // A graph's kernels cannot be timed one by one.
        if self.is_enabled.load(Ordering::Relaxed) {
            return Ok(None);
        }
        // SAFETY: the caller's guarantees are exactly those that the inner device requires.
        unsafe { self.device.capture(module, calls, rank) }
    }

    unsafe fn run_together(
        &self,
        module: &D::Module,
        calls: &[Call],
        rank: &Rank,
    ) -> Result<bool, DeviceError> {
        // As for a graph.
        if self.is_enabled.load(Ordering::Relaxed) {
            return Ok(false);
        }
        // SAFETY: the caller's guarantees are exactly those that the inner device requires.
        unsafe { self.device.run_together(module, calls, rank) }
    }

    fn compile(&self, text: &str) -> Result<D::Module, DeviceError> {
        self.device.compile(text)
    }

    unsafe fn launch(
        &self,
        module: Option<&D::Module>,
        kernel: &'static str,
        shape: LaunchShape,
        args: &[Arg],
    ) -> Result<(), DeviceError> {
        self.launched
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(kernel);
        // SAFETY: the caller's guarantees are exactly those that the inner device requires.
        self.measure(kernel, 0, || unsafe {
            self.device.launch(module, kernel, shape, args)
        })
    }

    fn synchronise(&self) -> Result<(), DeviceError> {
        self.device.synchronise()
    }

    fn mark(&self) -> Result<D::Mark, DeviceError> {
        self.device.mark()
    }

    fn seconds(&self, from: &D::Mark, to: &D::Mark) -> Result<f64, DeviceError> {
        self.device.seconds(from, to)
    }
}
