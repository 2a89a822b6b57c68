//! Proves the steps that compress a proof on emulated GPUs, sound and faulty.

use super::DeviceEngine;
use super::tests::emulated_device;
use crate::{NodeBackend, NodeSuite};
use obelysk_cuda::host::Host;
use obelysk_cuda::source;
use obelysk_gates::Key;
use obelysk_gates_prover::{prove, workload};
use obelysk_runtime::compression::GateTask;

fn engine(device: Host) -> DeviceEngine<NodeSuite, Host> {
    DeviceEngine::new(Some(device), false, Vec::new(), 1 << 30)
}

/// Asserts that the GPU has held the byte table, and passed no work to the CPU.
#[track_caller]
fn assert_gpu_worked(engine: &DeviceEngine<NodeSuite, Host>) {
    assert_eq!(
        engine.proving_fallback().map(|fallback| fallback.reason),
        None
    );
    let DeviceEngine::Card(engine) = engine else {
        panic!("a device was given")
    };
    assert!(engine.gpu.backend().device().peak_bytes() >= 1 << 20);
}

#[test]
#[ignore = "long: interprets three proofs of the whole byte table"]
fn a_step_has_the_same_bytes_on_a_sound_a_full_and_a_faulty_gpu() {
    let folder = tempfile::tempdir().unwrap();
    let Some(device) = emulated_device(folder.path(), source::text()) else {
        return;
    };
    let record = || workload::record(3, 5, 1);
    let expected = prove::<NodeSuite, _>(&NodeBackend::default(), record().unwrap()).unwrap();
    let prove_with = |device: Host, key: &Key| {
        let engine = engine(device);
        let proof = GateTask::new(key, &record).prove(&engine.encoder());
        assert!(proof.unwrap() == expected);
        engine
    };
    assert_gpu_worked(&prove_with(device.with_budget(1 << 30), &expected.key));

    let full = prove_with(device.with_budget(0), &expected.key);
    assert!(!full.proving_fallback().unwrap().is_permanent);

    // A task with a wrong key must not cost a node its GPU.
    let wrong_key = Key::new(expected.key.shape(), [0; 32]);
    assert_gpu_worked(&prove_with(device.with_budget(1 << 30), &wrong_key));

    // With this bug, leaves are padded with ones.
    let text = source::text().replace("n + i] : 0;", "n + i] : 1;");
    assert_ne!(text, source::text());
    let faulty = prove_with(
        emulated_device(folder.path(), &text).unwrap(),
        &expected.key,
    );
    assert!(faulty.proving_fallback().unwrap().is_permanent);
}
