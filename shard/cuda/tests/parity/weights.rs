//! Compares the trees of a registration with the CPU's, and plants faults that the checks of these
//! trees must catch.

use crate::devices::host;
use crate::rng::Rng;
use obelysk_cuda::device::{Arg, DeviceInfo, LaunchShape};
use obelysk_cuda::{CudaBackend, Device, DeviceError};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Blake2s, HashSuite, Poseidon252};
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::{CodeShape, Masks};
use obelysk_shard::prover::commitment::ByteRows;
use obelysk_shard::registration::{EncodeTask, WeightEncoder as _};
use obelysk_test_gpu::host::Host;
use std::sync::atomic::{AtomicUsize, Ordering};

fn task(h: u32, rows: usize, digits: usize) -> EncodeTask {
    let rows = ByteRows {
        bytes: Rng::new(rows as u64).bytes((digits * rows) << h),
        digits,
        masks: None,
    };
    EncodeTask::new(rows, CodeShape { h, blowup_log: 1 })
}

fn leaf_bytes(task: &EncodeTask) -> usize {
    (4 * task.rows.rows(task.code.h).unwrap()) << task.code.log_n()
}

fn assert_matches_cpu<S: HashSuite, D: Device>(backend: &CudaBackend<D>, task: &EncodeTask) {
    let buffer = || (task.rows.masks.is_none()).then(|| vec![0u8; leaf_bytes(task)]);
    let mut expected_leaves = buffer();
    let expected = Reference
        .encode_weights::<S>(task.clone(), expected_leaves.as_deref_mut())
        .unwrap();
    let mut leaves = buffer();
    let nodes = backend.weight_tree(S::ID, task, leaves.as_deref_mut());
    assert!(nodes.unwrap() == expected && leaves == expected_leaves);
}

/// Checks public and hidden weights, at once and in the smallest tiles. The salts of hidden weights
/// begin inside a tile, cross into the next, or have one of their own.
pub fn registration_trees<D: Device>(backend: &CudaBackend<D>) {
    let low_memory = backend.with_memory_limit(0);
    for (h, rows, digits) in [(2, 1, 1), (5, 14, 2), (3, 32, 1), (4, 35, 2)] {
        let public = task(h, rows, digits);
        let masks = Masks {
            key: Key::new([rows as u8; 32]),
            tail: (1 << h) - 1,
            salt: 5,
        };
        let hidden = EncodeTask::new(public.rows.clone().masked(masks), public.code);
        for backend in [backend, &low_memory] {
            assert_matches_cpu::<Blake2s, D>(backend, &public);
            assert_matches_cpu::<Blake2s, D>(backend, &hidden);
        }
    }
    assert_matches_cpu::<Poseidon252, D>(&low_memory, &task(2, 19, 2));
}

#[test]
fn weights_need_not_fit_on_the_device() {
    let Some(host) = host() else { return };
    let task = task(6, 4000, 2);
    let backend = CudaBackend::new(host.with_budget(task.rows.bytes.len() / 2));
    assert_matches_cpu::<Blake2s, _>(&backend, &task);
    let full = CudaBackend::new(host.with_budget(0)).weight_tree(Blake2s::ID, &task, None);
    assert!(full.is_err_and(|error| error.is_full()));
}

/// A device that changes the data that is copied from or to it.
struct FaultyDevice {
    host: Host,
    downloads: AtomicUsize,
    on_upload: fn(&mut [u8]),
    /// Also receives the number of earlier downloads.
    on_download: fn(usize, &mut [u8]),
}

impl Device for FaultyDevice {
    type Memory = <Host as Device>::Memory;
    type Mark = <Host as Device>::Mark;
    type Module = <Host as Device>::Module;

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
        let mut bytes = bytes.to_vec();
        (self.on_upload)(&mut bytes);
        self.host.upload(to, offset, &bytes)
    }

    fn download(&self, from: &Self::Memory, at: usize, out: &mut [u8]) -> Result<(), DeviceError> {
        self.host.download(from, at, out)?;
        (self.on_download)(self.downloads.fetch_add(1, Ordering::Relaxed), out);
        Ok(())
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
        // SAFETY: the caller's guarantees hold for the same launch on the wrapped device.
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

/// A run of weights that [`change_marked_weight`] finds in any upload.
const MARK: [u8; 8] = *b"a weight";

fn change_marked_weight(bytes: &mut [u8]) {
    if let Some(at) = bytes.windows(MARK.len()).position(|run| run == MARK) {
        bytes[at] ^= 1;
    }
}

#[test]
fn a_wrong_tree_is_not_returned() {
    let Some(host) = host() else { return };
    let mut task = task(10, 3, 1);
    task.rows.bytes[300..][..MARK.len()].copy_from_slice(&MARK.map(u8::cast_signed));
    let is_rejected = |on_upload: fn(&mut [u8]), on_download: fn(usize, &mut [u8]), leaves| {
        let device = FaultyDevice {
            host: host.with_thread_order(0),
            downloads: AtomicUsize::new(0),
            on_upload,
            on_download,
        };
        match CudaBackend::new(device).weight_tree(Blake2s::ID, &task, leaves) {
            Ok(_) => false,
            Err(DeviceError::Differs { .. }) => true,
            Err(error) => panic!("{error}"),
        }
    };
    assert!(!is_rejected(|_| (), |_, _| (), None));
    assert!(
        is_rejected(change_marked_weight, |_, _| (), None),
        "one weight is wrong in both runs"
    );
    assert!(
        is_rejected(|_| (), |_, nodes| nodes[nodes.len() - 1] ^= 1, None),
        "the root is wrong in both runs"
    );
    assert!(
        is_rejected(|_| (), |run, nodes| nodes[0] ^= u8::from(run == 0), None),
        "one leaf is wrong in one run"
    );
    // The codewords are downloaded first.
    let erase_codewords = |run: usize, bytes: &mut [u8]| {
        if run == 0 {
            bytes.fill(0);
        }
    };
    let mut leaves = vec![0; leaf_bytes(&task)];
    assert!(is_rejected(|_| (), erase_codewords, Some(&mut leaves)));
}
