//! Runs the engines of two GPU nodes in one process, as `node join --device cuda:all` does, on the
//! stand-in driver.

use crate::stand_in::stand_in;
use obelysk_cuda::CudaBackend;
use obelysk_cuda::gpu::{Gpu, nccl};
use obelysk_model::IntegerModel;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_node::job_bytes::JobSpec;
use obelysk_node::{
    CacheLimits, ModelFolder, NodeBackend, NodeSuite, SuiteEngine, WorkKind, WorkRequest,
};
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_shard::hidden_state::hidden_len;
use obelysk_shard::registration::register_groups;
use obelysk_test_driver::{Setting, is_active};
use std::path::Path;
use std::process::Command;

/// The bytes with which two GPUs test their link.
const LINK_TEST_BYTES: usize = 2 << 16;

/// The head is not run, so the completion need not be the model's.
fn job(model: [u8; 32]) -> JobSpec {
    JobSpec {
        model,
        mode: Mode::Aggregated as u8,
        ids: vec![1, 2, 3, 4],
        sequences: vec![Sequence::greedy(3, 1)],
        permit: None,
    }
}

/// Runs the embedding on one GPU and the layer on the other, and compares them with the CPU.
fn run_items(model: &IntegerModel) {
    let dir = tempfile::tempdir().unwrap();
    model.save(dir.path(), None).unwrap();
    let groups = Groups::from_sizes([1, 1, 1]).unwrap();
    let security = SecurityParams::standard(model.descriptor.blowup_log());
    let registered = register_groups::<NodeSuite, _>(
        &NodeBackend::default(),
        model,
        &groups,
        security,
        [7; 32],
        dir.path(),
        &|_| (),
    );
    std::fs::write(
        dir.path().join("registered.obr"),
        registered.unwrap().write(),
    )
    .unwrap();
    let folder = ModelFolder::open_any(dir.path()).unwrap();

    let kernel_cache = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let mut gpus = [0, 1].map(|ordinal| Gpu::open(ordinal, kernel_cache, None).unwrap());
    nccl::link(&mut gpus).unwrap();
    let engine = |gpu| {
        SuiteEngine::shared_on_backend(gpu, true, vec![folder.clone()], CacheLimits::default())
    };
    let nodes = gpus.map(|gpu| engine(Some(CudaBackend::new(gpu))));
    let cpu = engine(None);
    let run = |kind, group: usize, inputs: &[Vec<u8>]| {
        let request = WorkRequest {
            job: [5; 32],
            model: folder.id,
            kind,
            segment: group as u32,
            spec: job(folder.id).encode(),
            extra: Vec::new(),
        };
        let [actual, expected] =
            [&nodes[group], &cpu].map(|engine| engine.run(&request, inputs, &|_| ()).unwrap().blob);
        assert!(actual == expected, "{kind:?} of group {group}");
        actual
    };
    let mut inputs = [run(WorkKind::Forward, 0, &[])];
    run(WorkKind::Commit, 1, &inputs);
    // This input is not what the first GPU holds, so nothing may be fetched.
    inputs[0][0] ^= 1;
    run(WorkKind::Forward, 1, &inputs);
}

#[test]
fn nodes_of_one_process_fetch_a_state_through_nccl() {
    let model = toy::int16(&Int16Toy {
        layers: 1,
        ..Int16Toy::default()
    });
    if is_active() {
        return run_items(&model);
    }
    let Some(machine) = stand_in() else { return };
    // The driver is chosen when a process starts, so this test runs again in a child.
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", std::thread::current().name().unwrap()]);
    let (output, counts) = machine.with(Setting::Gpus, 2).run(&mut child);
    assert!(output.status.success(), "{output:?}");
    let state_bytes = 4 * hidden_len(&model.descriptor, &job([0; 32]).input());
    assert_eq!(
        counts.get("bytes between GPUs"),
        (LINK_TEST_BYTES + state_bytes) as u64
    );
}
