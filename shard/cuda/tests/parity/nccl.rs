//! Tests direct copies between GPUs: with the real NCCL library as far as this machine allows.
//!
//! With `REQUIRE_NCCL=1`, a missing library fails the test instead of skipping it.

use crate::circuits::{default_decoder, default_input};
use crate::devices::{available_or_skip, cache_folder};
use crate::end_to_end::{TOY_SECURITY, prove_and_verify};
use obelysk_cuda::gpu::nccl::{Communicators, link, version};
use obelysk_cuda::gpu::{Gpu, probe};
use obelysk_cuda::{CudaBackend, DeviceError};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_shard::hidden::hidden_len;
use obelysk_shard::job::LoadedModel;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::{ProverDevice, prove_across_devices};
use obelysk_shard::registration::{Codewords, register};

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
