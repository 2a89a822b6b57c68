//! A device that computes nothing, but estimates how long each call would take on a GPU. It works
//! at any problem size, because it stores only small uploads. Every download returns zeros.

use super::cost::{LaunchCost, launch_cost};
use super::resources::{KernelResources, kernel_resources};
use super::sample::sample_blocks;
use super::timeline::{Estimate, PhaseEstimate, Timeline};
use crate::host::Kernels;
use obelysk_cuda::device::{Arg, Device, DeviceError, DeviceInfo, LaunchShape};
use obelysk_cuda::estimate::GpuSpec;
use obelysk_cuda::source;
use obelysk_ptx::{Fault, Memory};
use obelysk_shard::kernels::InFlight;
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::ThreadId;

/// The largest upload whose contents kernels see. Tables of descriptors are smaller.
const MAX_STORED_BYTES: usize = 4 << 20;
/// The phase of calls outside any span.
const NO_PHASE: &str = "other";

/// The cost of one launch on each of a tracer's GPUs.
type Costs = Arc<[LaunchCost]>;

/// Everything that determines the cost of a launch that reads no uploaded data.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct LaunchKey {
    kernel: &'static str,
    /// The shape, the scalar arguments, and whether each address is null.
    numbers: Vec<u64>,
}

impl LaunchKey {
    fn new(kernel: &'static str, shape: LaunchShape, args: &[Arg]) -> Self {
        let mut numbers = [shape.blocks, shape.threads, shape.shared]
            .map(u64::from)
            .to_vec();
        numbers.extend(args.iter().map(|arg| match *arg {
            Arg::Address(address) => u64::from(address != 0),
            Arg::U32(number) => number.into(),
            Arg::U64(number) => number,
            // Field elements do not steer a kernel.
            Arg::Ext(_) => 0,
        }));
        Self { kernel, numbers }
    }
}

/// The costs of launches that read uploaded data. Equal layers upload equal tables, so the n-th
/// launch of one kind in a phase costs the same in each of them.
#[derive(Default)]
struct RepeatedCosts {
    by_phase: BTreeMap<&'static str, BTreeMap<LaunchKey, Vec<Costs>>>,
    /// The launches since the running phase began.
    launched: BTreeMap<LaunchKey, usize>,
    phase: &'static str,
}

impl RepeatedCosts {
    /// Counts a launch, and returns its cost in an earlier layer.
    fn next(&mut self, phase: &'static str, key: &LaunchKey) -> Option<Costs> {
        if std::mem::replace(&mut self.phase, phase) != phase {
            self.launched.clear();
        }
        let launched = self.launched.entry(key.clone()).or_default();
        *launched += 1;
        self.by_phase
            .get(self.phase)?
            .get(key)?
            .get(*launched - 1)
            .cloned()
    }

    fn push(&mut self, key: LaunchKey, cost: Costs) {
        self.by_phase
            .entry(self.phase)
            .or_default()
            .entry(key)
            .or_default()
            .push(cost);
    }
}

/// The CPU time of a thread when it last returned from the tracer.
struct Departure {
    thread: ThreadId,
    cpu_seconds: f64,
}

pub(super) struct State {
    memory: Memory,
    used_bytes: usize,
    peak_bytes: usize,
    costs: BTreeMap<LaunchKey, Costs>,
    repeated_costs: Option<RepeatedCosts>,
    is_recording: bool,
    /// One timeline for each GPU.
    timelines: Vec<Timeline>,
    /// The names of the spans that have been entered, outermost first.
    pub(super) spans: Vec<&'static str>,
    departure: Option<Departure>,
}

impl State {
    /// Returns the running phase: the name of the innermost span, up to its first dot.
    fn phase(&self) -> &'static str {
        self.spans
            .last()
            .and_then(|span| span.split('.').next())
            .unwrap_or(NO_PHASE)
    }

    pub(super) fn record(&mut self, mut event: impl FnMut(&mut Timeline, &'static str)) {
        if self.is_recording {
            let phase = self.phase();
            for timeline in &mut self.timelines {
                event(timeline, phase);
            }
        }
    }
}

fn thread_cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 * 1e-9
}

/// The tracer's state, which its allocations and its span listener share.
#[derive(Clone)]
pub(super) struct SharedState(Arc<Mutex<State>>);

impl SharedState {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the host's CPU time since the last call, but not the time of `call`.
    pub(super) fn call<T>(&self, call: impl FnOnce(&mut State) -> T) -> T {
        let arrival = thread_cpu_seconds();
        let thread = std::thread::current().id();
        let mut state = self.lock();
        if let Some(departure) = state
            .departure
            .take()
            .filter(|departure| departure.thread == thread)
        {
            state.record(|timeline, phase| {
                timeline.add_measured_host_time(phase, arrival - departure.cpu_seconds)
            });
        }
        let result = call(&mut state);
        state.departure = Some(Departure {
            thread,
            cpu_seconds: thread_cpu_seconds(),
        });
        result
    }
}

/// A device that estimates the times of its calls on a given GPU; see [`Self::observe`].
pub struct Tracer {
    /// The GPUs for which each call is priced. The device presents itself as the first.
    specs: Vec<&'static GpuSpec>,
    budget: usize,
    folder: PathBuf,
    kernels: TracedModule,
    pub(super) state: SharedState,
}

/// The kernels of one source text on a [`Tracer`].
pub struct TracedModule {
    code: Kernels,
    /// The kernels' resources on each of the tracer's GPUs.
    resources: Vec<BTreeMap<String, KernelResources>>,
}

impl TracedModule {
    fn compile(specs: &[&GpuSpec], folder: &Path, text: &str) -> Result<Self, DeviceError> {
        let first = specs.first().ok_or(DeviceError::NoDevice {
            wanted: 0,
            found: 0,
        })?;
        let code = Kernels::compile(folder, text, first.architecture)?;
        let resources = specs
            .iter()
            .map(|spec| kernel_resources(folder, text, spec.architecture));
        Ok(Self {
            code,
            resources: resources.collect::<Result<_, _>>()?,
        })
    }
}

/// An allocation of a [`Tracer`].
pub struct TracedMemory {
    address: u64,
    bytes: usize,
    state: SharedState,
}

impl Drop for TracedMemory {
    fn drop(&mut self) {
        self.state.call(|state| {
            state.used_bytes -= self.bytes;
            // This value is the allocation's only owner, so freeing it cannot fail.
            let _ = state.memory.free(self.address);
        });
    }
}

fn failed(operation: &str, fault: &Fault) -> DeviceError {
    DeviceError::Failed {
        at: operation.to_owned(),
        reason: fault.to_string(),
    }
}

impl Tracer {
    /// Creates a tracer that is not recording. It compiles the kernels into `folder`, unless they
    /// are cached there.
    ///
    /// # Errors
    /// Same as [`Host::new`](crate::host::Host::new).
    pub fn new(spec: &'static GpuSpec, folder: &Path) -> Result<Self, DeviceError> {
        Self::for_each(&[spec], spec.budget(), folder)
    }

    /// Like [`Self::new`], for several GPUs that get the same calls.
    pub(super) fn for_each(
        specs: &[&'static GpuSpec],
        budget: usize,
        folder: &Path,
    ) -> Result<Self, DeviceError> {
        let state = State {
            memory: Memory::sparse(),
            used_bytes: 0,
            peak_bytes: 0,
            costs: BTreeMap::new(),
            repeated_costs: None,
            is_recording: false,
            timelines: vec![Timeline::default(); specs.len()],
            spans: Vec::new(),
            departure: None,
        };
        Ok(Self {
            specs: specs.to_vec(),
            budget,
            folder: folder.to_owned(),
            kernels: TracedModule::compile(specs, folder, source::text())?,
            state: SharedState(Arc::new(Mutex::new(state))),
        })
    }

    /// Interprets the launches of only the first of several equal layers.
    pub(super) fn with_equal_layers(self) -> Self {
        self.state.lock().repeated_costs = Some(RepeatedCosts::default());
        self
    }

    pub(super) fn peak_bytes(&self) -> usize {
        self.state.lock().peak_bytes
    }

    /// Returns the total of each GPU's estimate so far.
    pub(super) fn totals(&self) -> Vec<PhaseEstimate> {
        let total = |timeline: &Timeline| timeline.clone().finish().total;
        self.state
            .call(|state| state.timelines.iter().map(total).collect())
    }

    /// Starts or pauses recording.
    pub fn set_recording(&self, is_recording: bool) {
        self.state.call(|state| state.is_recording = is_recording);
    }

    /// Returns the estimate for the calls recorded since the last call of this function.
    pub fn take_estimate(&self) -> Estimate {
        self.take_estimates().swap_remove(0)
    }

    /// Like [`Self::take_estimate`], for each GPU.
    pub(super) fn take_estimates(&self) -> Vec<Estimate> {
        let take = |timeline: &mut Timeline| std::mem::take(timeline).finish();
        self.state
            .call(|state| state.timelines.iter_mut().map(take).collect())
    }

    fn write(
        &self,
        memory: &TracedMemory,
        offset: usize,
        bytes: &[u8],
        is_overlapped: bool,
    ) -> Result<(), DeviceError> {
        self.state.call(|state| {
            state.record(|timeline, phase| timeline.upload(phase, bytes.len(), is_overlapped));
            let address = memory.address + offset as u64;
            let result = if bytes.len() <= MAX_STORED_BYTES {
                state.memory.write(address, bytes)
            } else {
                state.memory.mark_unwritten(address, bytes.len())
            };
            result.map_err(|fault| failed("upload", &fault))
        })
    }
}

impl Device for Tracer {
    type Memory = TracedMemory;
    type Mark = ();
    type Module = TracedModule;

    fn facts(&self) -> DeviceInfo {
        DeviceInfo {
            name: self.specs[0].device_name.clone(),
            architecture: self.specs[0].architecture,
            memory: self.budget,
            budget: self.budget,
        }
    }

    fn multiprocessors(&self) -> Option<usize> {
        Some(self.specs[0].multiprocessors as usize)
    }

    fn used(&self) -> usize {
        self.state.lock().used_bytes
    }

    fn allocate(&self, bytes: usize) -> Result<TracedMemory, DeviceError> {
        let address = self.state.call(|state| {
            let budget = self.budget;
            if state.used_bytes.saturating_add(bytes) > budget {
                return Err(DeviceError::Full {
                    wanted: bytes,
                    used: state.used_bytes,
                    budget,
                });
            }
            let address = state
                .memory
                .allocate(0, bytes)
                .map_err(|fault| failed("allocation", &fault))?;
            state.used_bytes += bytes;
            state.peak_bytes = state.peak_bytes.max(state.used_bytes);
            state.record(Timeline::allocate);
            Ok(address)
        })?;
        Ok(TracedMemory {
            address,
            bytes,
            state: self.state.clone(),
        })
    }

    fn address(&self, memory: &TracedMemory) -> u64 {
        memory.address
    }

    fn upload(
        &self,
        memory: &TracedMemory,
        offset: usize,
        bytes: &[u8],
    ) -> Result<(), DeviceError> {
        self.write(memory, offset, bytes, false)
    }

    fn upload_overlapped(
        &self,
        memory: &TracedMemory,
        offset: usize,
        bytes: &[u8],
    ) -> Result<(), DeviceError> {
        self.write(memory, offset, bytes, true)
    }

    fn download(&self, _: &TracedMemory, _: usize, out: &mut [u8]) -> Result<(), DeviceError> {
        self.state.call(|state| {
            state.record(|timeline, phase| timeline.download(phase, out.len()));
            out.fill(0);
        });
        Ok(())
    }

    // Threads would make the estimate vary, so the tasks run in turn and the timelines interleave them.
    fn run_in_flight(&self, tasks: InFlight<'_>) {
        let record = |event: &dyn Fn(&mut Timeline)| {
            (self.state).call(|state| state.record(|timeline, _| event(timeline)));
        };
        for number in 0..tasks.count {
            record(&|timeline| timeline.start_task(tasks.threads));
            (tasks.task)(number);
        }
        record(&Timeline::end_flight);
    }

    fn compile(&self, text: &str) -> Result<TracedModule, DeviceError> {
        self.state
            .call(|_| TracedModule::compile(&self.specs, &self.folder, text))
    }

    unsafe fn launch(
        &self,
        module: Option<&TracedModule>,
        kernel: &'static str,
        shape: LaunchShape,
        args: &[Arg],
    ) -> Result<(), DeviceError> {
        self.state.call(|state| {
            if !state.is_recording || shape.blocks == 0 {
                return Ok(());
            }
            let key = LaunchKey::new(kernel, shape, args);
            let phase = state.spans.first().copied().unwrap_or(NO_PHASE);
            let repeated = state
                .repeated_costs
                .as_mut()
                .and_then(|costs| costs.next(phase, &key));
            let known = state.costs.get(&key).cloned().or(repeated);
            let cost = match known.filter(|_| module.is_none()) {
                Some(cost) => cost,
                None => {
                    let kernels = module.unwrap_or(&self.kernels);
                    let samples =
                        sample_blocks(&kernels.code, &mut state.memory, kernel, shape, args)?;
                    let cost: Costs = (self.specs.iter().zip(&kernels.resources))
                        .map(|(spec, resources)| {
                            let resources = resources.get(kernel).copied().unwrap_or_default();
                            launch_cost(spec, resources, shape, &samples)
                        })
                        .collect();
                    // Kernels of different modules may have the same name, so those are not cached.
                    if module.is_none() && !samples.iter().any(|block| block.read_host_data) {
                        state.costs.insert(key, cost.clone());
                    } else if let Some(costs) = &mut state.repeated_costs {
                        costs.push(key, cost.clone());
                    }
                    cost
                }
            };
            let phase = state.phase();
            for (timeline, &cost) in state.timelines.iter_mut().zip(&*cost) {
                timeline.launch(phase, kernel, cost);
            }
            Ok(())
        })
    }

    fn synchronise(&self) -> Result<(), DeviceError> {
        self.state.call(|state| state.record(Timeline::wait));
        Ok(())
    }

    fn mark(&self) -> Result<(), DeviceError> {
        Ok(())
    }

    fn seconds(&self, (): &(), (): &()) -> Result<f64, DeviceError> {
        Ok(0.0)
    }
}
