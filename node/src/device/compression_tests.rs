//! Proves the steps that compress a proof on emulated GPUs, sound and faulty.

use super::DeviceEngine;
use super::tests::{emulated_device, engine_for};
use obelysk_cuda::source;
use obelysk_gates_prover::{prove, workload};
use obelysk_runtime::compression::GateTask;
use obelysk_runtime::{NodeBackend, NodeSuite};
use obelysk_test_gpu::host::Host;

#[test]
#[ignore = "long: interprets two proofs of the whole byte table"]
fn a_step_has_the_same_bytes_on_a_sound_a_full_and_a_faulty_gpu() {
    let folder = tempfile::tempdir().unwrap();
    let Some(device) = emulated_device(folder.path(), source::text()) else {
        return;
    };
    let record = || workload::record(3, 5, 1);
    let expected = prove::<NodeSuite, _>(&NodeBackend::default(), record().unwrap()).unwrap();
    let prove_with = |device: Host, steps: usize| {
        let engine = engine_for(Some(device), false, &[]);
        for _ in 0..steps {
            let proof = GateTask::new(&expected.key, &record).prove(&engine.encoder());
            assert!(proof.unwrap() == expected);
        }
        engine
    };
    let sound = prove_with(device.with_budget(1 << 30), 1);
    assert_eq!(sound.proving_fallback().map(|it| it.reason), None);
    let DeviceEngine::Gpu(sound) = sound else {
        panic!("a device was given")
    };
    assert!(sound.gpu.backend().device().peak_bytes() > 1 << 20);

    // With this bug, leaves are padded with ones.
    let text = source::text().replace("(u32)n] : 0;", "(u32)n] : 1;");
    assert_ne!(text, source::text());
    let faulty = emulated_device(folder.path(), &text).unwrap();
    // A full GPU gets the second step too, and a faulty one does not. Both stay in use for work items.
    for (device, failures) in [(device.with_budget(0), 2), (faulty, 1)] {
        let fallback = prove_with(device, 2).proving_fallback().unwrap();
        assert_eq!(
            (fallback.failures, fallback.is_permanent),
            (failures, false)
        );
    }
}
