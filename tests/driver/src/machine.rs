//! Holds the state of the pretended machine, and turns failures into result codes. One lock guards
//! all of it, so calls from different threads take turns.

use crate::FAULT_PREFIX;
use crate::kernels::{Function, Module};
use crate::memory::{DeviceMemory, PinnedMemory};
use crate::nccl::Network;
use crate::scenario::{COUNTS_VARIABLE, Scenario};
use crate::streams::{Event, Stream, StreamKind};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_int};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};

/// The driver's result codes, with the values of `cuda.h`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    InvalidValue = 1,
    OutOfMemory = 2,
    NoDevice = 100,
    InvalidDevice = 101,
    InvalidContext = 201,
    NoBinaryForGpu = 209,
    InvalidPtx = 218,
    NotFound = 500,
    NotReady = 600,
    IllegalAddress = 700,
    Unknown = 999,
}

/// The reason why a call does not succeed.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    code: Code,
    report: String,
    /// Whether the program under test is to blame.
    is_fault: bool,
}

impl Failure {
    /// Returns a failure that a correct program can meet.
    pub fn expected(code: Code, report: &str) -> Self {
        Self {
            code,
            report: report.to_owned(),
            is_fault: false,
        }
    }

    /// Returns a failure that shows a mistake in the program.
    pub fn fault(code: Code, report: impl ToString) -> Self {
        Self {
            code,
            report: report.to_string(),
            is_fault: true,
        }
    }
}

/// One pretended GPU.
#[derive(Default)]
pub(crate) struct Gpu {
    /// Number of references to the primary context.
    pub references: usize,
    /// The failure that every further call returns.
    pub failure: Option<Failure>,
}

/// The state of the driver, the GPUs and NCCL.
pub(crate) struct Machine {
    pub scenario: Scenario,
    pub gpus: Vec<Gpu>,
    /// The first streams are the GPUs' legacy default streams.
    pub streams: Vec<Stream>,
    pub events: Handles<Event>,
    pub modules: Handles<Arc<Module>>,
    pub functions: Handles<Function>,
    pub memory: DeviceMemory,
    pub pinned: PinnedMemory,
    pub network: Network,
    counts: BTreeMap<String, u64>,
    /// The latest report for each result code, which `cuGetErrorString` returns.
    reports: BTreeMap<c_int, &'static CStr>,
}

/// Objects that the program refers to by handle. A handle is never 0 and never reused.
pub(crate) struct Handles<T> {
    objects: BTreeMap<usize, T>,
    latest: usize,
}

impl<T> Default for Handles<T> {
    fn default() -> Self {
        Self {
            objects: BTreeMap::new(),
            latest: 0,
        }
    }
}

impl<T> Handles<T> {
    pub fn insert(&mut self, object: T) -> usize {
        self.latest += 1;
        self.objects.insert(self.latest, object);
        self.latest
    }

    pub fn get(&mut self, handle: usize) -> Result<&mut T, Failure> {
        self.objects.get_mut(&handle).ok_or_else(invalid_handle)
    }

    pub fn remove(&mut self, handle: usize) -> Result<T, Failure> {
        self.objects.remove(&handle).ok_or_else(invalid_handle)
    }
}

pub(crate) fn invalid_handle() -> Failure {
    Failure::fault(Code::InvalidValue, "a handle is unknown or was destroyed")
}

static MACHINE: LazyLock<Mutex<Machine>> = LazyLock::new(|| Mutex::new(Machine::new()));

thread_local! {
    /// The GPU whose context is current on this thread.
    pub(crate) static CURRENT_GPU: Cell<Option<usize>> = const { Cell::new(None) };
}

unsafe extern "C" {
    safe fn atexit(callback: extern "C" fn()) -> c_int;
}

pub(crate) fn machine() -> MutexGuard<'static, Machine> {
    MACHINE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Runs an API function that needs no context, and returns its result code.
pub(crate) fn call(name: &str, body: impl FnOnce(&mut Machine) -> Result<(), Failure>) -> c_int {
    let mut machine = machine();
    machine.count(name, 1);
    match body(&mut machine) {
        Ok(()) => 0,
        Err(failure) => machine.report(name, failure),
    }
}

/// Runs an API function on the GPU whose context is current.
pub(crate) fn call_on_gpu(
    name: &str,
    body: impl FnOnce(&mut Machine, usize) -> Result<(), Failure>,
) -> c_int {
    call(name, |machine| {
        let no_context = || Failure::fault(Code::InvalidContext, "no context is current");
        let gpu = CURRENT_GPU.get().ok_or_else(no_context)?;
        if machine.count("calls", 1) >= machine.scenario.lost_from_call {
            return Err(Failure::expected(
                Code::Unknown,
                "the GPU has fallen off the bus",
            ));
        }
        match &machine.gpus[gpu].failure {
            Some(failure) => Err(failure.clone()),
            None => body(machine, gpu),
        }
    })
}

/// Ends the process where a real library would never return.
pub(crate) fn block_for_ever(reason: &str) -> ! {
    eprintln!("{FAULT_PREFIX}a call without a timeout would block for ever: {reason}");
    std::process::abort()
}

extern "C" fn write_counts() {
    let Some(path) = std::env::var_os(COUNTS_VARIABLE) else {
        return;
    };
    let line = |(name, count): (&String, &u64)| format!("{name}\t{count}\n");
    let text: String = machine().counts.iter().map(line).collect();
    if let Err(error) = std::fs::write(path, text) {
        eprintln!("the stand-in cannot write its counts: {error}");
    }
}

impl Machine {
    fn new() -> Self {
        atexit(write_counts);
        let scenario = Scenario::from_env();
        let default_stream = |gpu| Stream::new(gpu, StreamKind::LegacyDefault);
        Self {
            gpus: (0..scenario.gpus).map(|_| Gpu::default()).collect(),
            streams: (0..scenario.gpus).map(default_stream).collect(),
            scenario,
            events: Handles::default(),
            modules: Handles::default(),
            functions: Handles::default(),
            memory: DeviceMemory::default(),
            pinned: PinnedMemory::default(),
            network: Network::default(),
            counts: BTreeMap::new(),
            reports: BTreeMap::new(),
        }
    }

    /// Adds to a count, and returns its previous value.
    pub fn count(&mut self, name: &str, amount: u64) -> u64 {
        match self.counts.get_mut(name) {
            Some(count) => std::mem::replace(count, *count + amount),
            None => self.counts.insert(name.to_owned(), amount).unwrap_or(0),
        }
    }

    /// Records why a call failed, and returns its result code. A fault is printed, because the
    /// program may ignore the code, and it disables the current GPU.
    pub fn report(&mut self, call: &str, failure: Failure) -> c_int {
        let code = failure.code as c_int;
        let is_known = |known: &&CStr| known.to_bytes() == failure.report.as_bytes();
        if !self.reports.get(&code).is_some_and(is_known) {
            // The program may keep the string for as long as it runs.
            let text = CString::new(failure.report.as_str()).unwrap_or_default();
            self.reports
                .insert(code, Box::leak(text.into_boxed_c_str()));
        }
        if failure.is_fault {
            eprintln!("{FAULT_PREFIX}{call}: {}", failure.report);
            if let Some(gpu) = CURRENT_GPU.get() {
                self.gpus[gpu].failure = Some(Failure {
                    is_fault: false,
                    ..failure
                });
            }
        }
        code
    }

    /// Returns the latest report for a result code.
    pub fn report_for(&self, code: c_int) -> &'static CStr {
        self.reports.get(&code).copied().unwrap_or(c"no error")
    }
}
