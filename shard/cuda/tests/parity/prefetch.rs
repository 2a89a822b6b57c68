//! Tests that a proof loads each segment's weights during the previous segment, on a device that
//! has a copy stream and only counts. The proofs on a GPU check the bytes.

use crate::circuits::{default_decoder, default_input};
use crate::end_to_end::TOY_SECURITY;
use obelysk_cuda::device::{Arg, DeviceInfo, LaunchShape};
use obelysk_cuda::{CudaBackend, Device, DeviceError, attempt};
use obelysk_model::IntegerModel;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::job::{JobError, LoadedModel};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::{ProverDevice, prove_across_devices};
use obelysk_shard::registration::{Codewords, oracle_path, register_with_codewords, weight_stack};
use obelysk_test_gpu::host::{Counts, Host};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::ThreadId;
use tempfile::TempDir;

const LAYERS: usize = 5;
/// A budget too small for the backend's memory pool, whose blocks would blur the peak.
const BUDGET_BYTES: usize = 64 << 20;

/// What the second stream does with an upload.
#[derive(Clone, Copy, PartialEq)]
enum CopyStream {
    Absent,
    Works,
    HasNoMemory,
    Fails,
}

/// A count-only device with a second stream.
struct TwoStreams {
    host: Host,
    copy_stream: CopyStream,
    /// The thread that reserved the latest idle memory.
    reserver: Mutex<Option<ThreadId>>,
    /// Number of uploads by a thread other than the one that reserved their memory.
    prefetches: AtomicUsize,
}

fn failure() -> DeviceError {
    DeviceError::Failed {
        at: "upload".to_owned(),
        reason: "planted".to_owned(),
    }
}

impl Device for TwoStreams {
    type Memory = <Host as Device>::Memory;
    type Mark = <Host as Device>::Mark;
    type Module = <Host as Device>::Module;

    fn has_copy_stream(&self) -> bool {
        self.copy_stream != CopyStream::Absent
    }

    fn allocate_idle(&self, bytes: usize) -> Result<Self::Memory, DeviceError> {
        if self.copy_stream == CopyStream::HasNoMemory {
            return self.host.with_budget(0).allocate(bytes);
        }
        *self.reserver.lock().unwrap() = Some(std::thread::current().id());
        self.host.allocate(bytes)
    }

    fn upload_overlapped(
        &self,
        to: &Self::Memory,
        offset: usize,
        bytes: &[u8],
    ) -> Result<(), DeviceError> {
        if *self.reserver.lock().unwrap() != Some(std::thread::current().id()) {
            self.prefetches.fetch_add(1, Ordering::Relaxed);
            if self.copy_stream == CopyStream::Fails {
                return Err(failure());
            }
        }
        self.host.upload(to, offset, bytes)
    }

    fn facts(&self) -> DeviceInfo {
        self.host.facts()
    }

    fn used(&self) -> usize {
        self.host.used()
    }

    fn allocate(&self, bytes: usize) -> Result<Self::Memory, DeviceError> {
        self.host.allocate(bytes)
    }

    fn address(&self, memory: &Self::Memory) -> u64 {
        self.host.address(memory)
    }

    fn upload(&self, to: &Self::Memory, offset: usize, bytes: &[u8]) -> Result<(), DeviceError> {
        self.host.upload(to, offset, bytes)
    }

    fn download(
        &self,
        from: &Self::Memory,
        offset: usize,
        out: &mut [u8],
    ) -> Result<(), DeviceError> {
        self.host.download(from, offset, out)
    }

    fn compile(&self, text: &str) -> Result<Self::Module, DeviceError> {
        self.host.compile(text)
    }

    unsafe fn launch(
        &self,
        module: Option<&Self::Module>,
        kernel: &'static str,
        shape: LaunchShape,
        args: &[Arg],
    ) -> Result<(), DeviceError> {
        // SAFETY: a count-only device runs nothing.
        unsafe { self.host.launch(module, kernel, shape, args) }
    }

    fn synchronise(&self) -> Result<(), DeviceError> {
        self.host.synchronise()
    }

    fn mark(&self) -> Result<Self::Mark, DeviceError> {
        self.host.mark()
    }

    fn seconds(&self, from: &Self::Mark, to: &Self::Mark) -> Result<f64, DeviceError> {
        self.host.seconds(from, to)
    }
}

/// A registered decoder, and how to prove with it.
struct Setup {
    model: IntegerModel,
    folder: TempDir,
    registered: Registered,
    mode: Mode,
    device_count: usize,
    /// The tile cache's limit, in layers.
    cached_layers: usize,
}

/// What the devices of one proof did.
#[derive(Debug, PartialEq)]
struct Work {
    prefetches: usize,
    counts: Vec<Counts>,
    peak_bytes: usize,
}

impl Setup {
    fn new() -> Self {
        let model = default_decoder(LAYERS);
        let folder = tempfile::tempdir().unwrap();
        let simd = Simd::default();
        let registered = register_with_codewords::<Blake2s, _>(
            &simd,
            &model,
            TOY_SECURITY,
            [7; 32],
            folder.path(),
            Codewords::Recomputed,
            &|_| (),
        );
        Self {
            model,
            folder,
            registered: registered.unwrap(),
            mode: Mode::Forked,
            device_count: 1,
            cached_layers: 100,
        }
    }

    fn layer_bytes(&self) -> usize {
        let matrices = &self.model.weights.segments[1].matrices;
        weight_stack(&self.model.descriptor, matrices).bytes.len()
    }

    fn prove(&self, copy_stream: CopyStream) -> Result<Work, JobError> {
        let load = |_| {
            let backend = CudaBackend::new(TwoStreams {
                host: Host::counting().with_budget(BUDGET_BYTES),
                copy_stream,
                reserver: Mutex::default(),
                prefetches: AtomicUsize::new(0),
            });
            let model = LoadedModel::<Blake2s, _>::with_tile_limit(
                self.registered.clone(),
                self.model.clone(),
                self.folder.path().to_owned(),
                self.cached_layers * self.layer_bytes(),
            );
            (backend, model)
        };
        let loaded: Vec<_> = (0..self.device_count).map(load).collect();
        let devices: Vec<_> = loaded
            .iter()
            .map(|(backend, model)| ProverDevice { backend, model })
            .collect();
        let input = default_input(&self.model);
        match prove_across_devices(&devices, &input, self.mode, &|_, _, _| ()) {
            // Mode 2 ends by checking its answers, which are zeros on this device.
            Ok(_) | Err(JobError::Aggregate(_)) => {}
            Err(error) => return Err(error),
        }
        let devices = || loaded.iter().map(|(backend, _)| backend.device());
        Ok(Work {
            prefetches: devices()
                .map(|device| device.prefetches.load(Ordering::Relaxed))
                .sum(),
            counts: devices().map(|device| device.host.take_counts()).collect(),
            peak_bytes: devices().map(|device| device.host.peak_bytes()).sum(),
        })
    }
}

#[test]
fn weights_are_loaded_ahead_once_if_they_all_fit() {
    let mut setup = Setup::new();
    let with_weights = setup.registered.roots.iter().skip(1).flatten().count();
    let ahead = setup.prove(CopyStream::Works).unwrap();
    let plain = setup.prove(CopyStream::Absent).unwrap();
    assert_eq!([ahead.prefetches, plain.prefetches], [with_weights, 0]);
    assert_eq!(
        ahead.counts[0].uploaded_bytes,
        plain.counts[0].uploaded_bytes
    );
    // The second device's first segment has no earlier one.
    setup.device_count = 2;
    assert_eq!(
        setup.prove(CopyStream::Works).unwrap().prefetches,
        with_weights - 1
    );
}

#[test]
#[ignore = "slow"]
fn every_pass_loads_ahead_within_the_cache_limit_and_repeatably() {
    let mut setup = Setup::new();
    setup.cached_layers = 2;
    // The first pass can load the layers and the head ahead. Mode 1 adds a pass, and mode 2
    // another.
    let mut with_fewer_passes = LAYERS + 1;
    for mode in [Mode::Forked, Mode::Aggregated] {
        setup.mode = mode;
        let ahead = setup.prove(CopyStream::Works).unwrap();
        assert!(ahead.prefetches > with_fewer_passes, "{ahead:?}");
        with_fewer_passes = ahead.prefetches;
        assert!(
            ahead.peak_bytes
                <= setup.prove(CopyStream::Absent).unwrap().peak_bytes + setup.layer_bytes()
        );
        assert_eq!(setup.prove(CopyStream::Works).unwrap(), ahead);
    }
    setup.cached_layers = 0;
    assert_eq!(setup.prove(CopyStream::Works).unwrap().prefetches, 0);
}

#[test]
fn failures_of_the_second_thread_reach_the_caller() {
    let mut setup = Setup::new();
    assert_eq!(setup.prove(CopyStream::HasNoMemory).unwrap().prefetches, 0);
    for device_count in [1, 2] {
        setup.device_count = device_count;
        assert_eq!(
            attempt(|| setup.prove(CopyStream::Fails)).err(),
            Some(failure())
        );
    }
    std::fs::remove_file(oracle_path(setup.folder.path(), 3)).unwrap();
    assert!(matches!(
        setup.prove(CopyStream::Works),
        Err(JobError::Register(_))
    ));
}
