//! Tests direct copies between GPUs: with the real NCCL library as far as this machine allows, and
//! in whole proofs with mocks of the driver, NVRTC and NCCL.
//!
//! With `REQUIRE_NCCL=1`, a missing library fails the test instead of skipping it.

use crate::circuits::{default_decoder, default_input};
use crate::devices::{available_or_skip, cache_folder, host};
use crate::end_to_end::{TOY_SECURITY, prove_and_verify};
use obelysk_cuda::gpu::nccl::{Communicators, link, version};
use obelysk_cuda::gpu::{Gpu, probe};
use obelysk_cuda::{CudaBackend, Device as _, DeviceError};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_shard::hidden::hidden_len;
use obelysk_shard::job::LoadedModel;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::{ProverDevice, prove_across_devices};
use obelysk_shard::registration::{Codewords, register};
use std::process::Command;

/// Environment variable with the path of the emulator's kernel library. It is set in the child
/// process that uses the mocks.
const KERNELS_ENV: &str = "STAND_IN_KERNELS";
/// Behaviour of the mock's copies: succeed, fail, corrupt the data, or fail later.
const SUCCEED: i32 = 0;
const FAIL: i32 = 1;
const CORRUPT: i32 = 2;
const FAIL_LATER: i32 = 3;

/// Proves a decoder with `layers` layers on these GPUs in parallel, and asserts that the proof
/// equals the CPU's. Returns the number of bytes that must be copied between two GPUs.
fn assert_matches_cpu(gpus: &[CudaBackend<Gpu>], layers: usize) -> usize {
    let model = default_decoder(layers);
    let dir = tempfile::tempdir().unwrap();
    let input = default_input(&model);
    let simd = Simd::default();
    let mode = Mode::Aggregated;
    let registered =
        register::<Blake2s, _>(&simd, &model, TOY_SECURITY, [7; 32], dir.path(), &|_| ()).unwrap();
    let loaded = [0, 1].map(|_| {
        LoadedModel::<Blake2s, _>::new(registered.clone(), model.clone(), dir.path().to_owned())
    });
    let workers: Vec<_> = gpus
        .iter()
        .zip(&loaded)
        .map(|(backend, model)| ProverDevice { backend, model })
        .collect();
    let proof = prove_across_devices(&workers, &input, mode, &|_, _, _| ())
        .unwrap()
        .0
        .write();
    assert!(
        proof
            == prove_and_verify::<Blake2s, _>(
                &simd,
                &model,
                &input,
                TOY_SECURITY,
                mode,
                Codewords::Recomputed
            )
    );
    // The hidden state after each layer, and the rows of the second GPU's two segments.
    2 * 4 * hidden_len(&model.descriptor, &input) + 2 * (16 << model.descriptor.row_log())
}

#[test]
fn nccl_links_two_gpus_or_reports_the_reason() {
    let Some((major, minor)) = available_or_skip(version(), "REQUIRE_NCCL") else {
        return;
    };
    println!("NCCL {major}.{minor}");
    for call in "CommInitAll CommAbort CommGetAsyncError GetErrorString GroupStart GroupEnd Send \
                 Recv"
        .split(' ')
    {
        // SAFETY: the library is present, and the symbol is never called.
        assert!(
            unsafe {
                cudarc::nccl::sys::culib().get::<*const ()>(format!("nccl{call}").as_bytes())
            }
            .is_ok(),
            "{call}"
        );
    }
    if probe::gpus().is_ok_and(|gpus| gpus > 1) {
        let mut gpus = [0, 1].map(|ordinal| Gpu::open(ordinal, cache_folder(), None).unwrap());
        link(&mut gpus).unwrap();
        let [first, second] = gpus.map(CudaBackend::new);
        assert_matches_cpu(&[first.clone(), second.clone()], 2);
        assert_matches_cpu(&[first.with_peers(&[second]).with_shard_threshold(0)], 2);
    } else {
        let Err(error @ DeviceError::Link(_)) = Communicators::open(&[0, 1]) else {
            panic!("opening two communicators must fail with fewer than two GPUs")
        };
        println!("SKIPPED, nothing was copied: {error}");
    }
}

#[test]
fn proofs_are_identical_whether_the_link_works_or_fails() {
    if std::env::var_os(KERNELS_ENV).is_some() {
        return run_with_mock_libraries();
    }
    let (Some(host), dir) = (host(), tempfile::tempdir().unwrap()) else {
        return;
    };
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/parity/stand_in.cpp");
    let library = dir.path().join("libcuda.so");
    assert!(
        Command::new("c++")
            .args(["-std=c++17", "-shared", "-fPIC", source, "-ldl", "-o"])
            .arg(&library)
            .status()
            .unwrap()
            .success()
    );
    for name in ["libnvrtc.so", "libnccl.so"] {
        std::fs::hard_link(&library, dir.path().join(name)).unwrap();
    }
    // The library search path is fixed at process start, so the test runs again in a child process.
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args([
        "--exact",
        "nccl::proofs_are_identical_whether_the_link_works_or_fails",
    ]);
    let output = child
        .env("LD_LIBRARY_PATH", dir.path())
        .env(KERNELS_ENV, host.library().unwrap())
        .output()
        .unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success() && stdout.contains("1 passed"),
        "{}: {stdout}",
        output.status
    );
}

/// Runs in the child process. `set_fault` selects the behaviour of the mock's next copies and
/// returns the number of bytes copied since its last call.
fn run_with_mock_libraries() {
    // SAFETY: the library is the mock, whose functions have these types.
    let (set_fault, open_communicators) = unsafe {
        let library = cudarc::nccl::sys::culib();
        let set_fault = library
            .get::<extern "C" fn(i32) -> usize>(b"stand_in_next")
            .unwrap();
        (
            set_fault,
            library
                .get::<extern "C" fn() -> usize>(b"stand_in_communicators")
                .unwrap(),
        )
    };
    let cache = tempfile::tempdir().unwrap();
    assert!(matches!(
        Gpu::open(1, cache.path(), None),
        Err(DeviceError::Occupied { .. })
    ));
    // Open the GPUs so that their ranks differ from their ordinals.
    let mut gpus = [2, 0].map(|ordinal| Gpu::open(ordinal, cache.path(), None).unwrap());
    for fault in [FAIL, CORRUPT] {
        set_fault(fault);
        assert!(matches!(link(&mut gpus), Err(DeviceError::Link(_))) && open_communicators() == 0);
    }
    set_fault(SUCCEED);
    link(&mut gpus).unwrap();

    // Copy more than one staging buffer, starting in the middle of an allocation.
    let sent = (0..251).collect::<Vec<u8>>().repeat(140_000);
    let [from, to] = gpus.each_ref().map(|gpu| gpu.allocate(sent.len()).unwrap());
    let mut received = vec![0; sent.len() - 8];
    gpus[0].upload(&from, 0, &sent).unwrap();
    assert!(
        gpus[1]
            .fetch(&to, (&gpus[0], &from), 9, received.len())
            .is_err()
    );
    assert_eq!(
        gpus[1].fetch(&to, (&gpus[0], &from), 8, received.len()),
        Ok(true)
    );
    gpus[1].download(&to, 0, &mut received).unwrap();
    assert!(received == sent[8..]);

    set_fault(SUCCEED);
    let gpus = gpus.map(CudaBackend::new);
    assert_eq!(
        assert_matches_cpu(&gpus, 2),
        set_fault(FAIL_LATER),
        "all bytes should be copied by NCCL"
    );
    assert_matches_cpu(&[gpus[0].with_peers(&gpus[1..]).with_shard_threshold(0)], 1);
    assert!(
        set_fault(SUCCEED) > 0 && open_communicators() == 0,
        "the link should fail during a split segment and then be closed"
    );
    assert_matches_cpu(&gpus, 1);
}
