//! Tests on the stand-in driver how a node's engine measures its GPU, and tests it again.

use crate::stand_in::stand_in;
use obelysk_cuda::gpu::Gpu;
use obelysk_cuda::{CudaBackend, Device as _};
use obelysk_net::engine::{WorkKind, WorkRequest};
use obelysk_node::{CacheLimits, SuiteEngine, calibration};
use obelysk_test_driver::{Setting, own_folder, set_faults};
use std::path::Path;
use std::process::Command;

fn measure_and_retest(stand_in_folder: &Path) {
    let kernel_cache = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let backends =
        [0, 1, 2].map(|ordinal| CudaBackend::new(Gpu::open(ordinal, kernel_cache, None).unwrap()));
    let engines = backends.clone().map(|backend| {
        SuiteEngine::shared_on_backend(Some(backend), false, Vec::new(), CacheLimits::default())
    });
    let [first, equal, slower] = engines
        .each_ref()
        .map(|engine| engine.gpu_report().unwrap().layer_us.unwrap());
    // The stand-in's clock counts instructions, so these are no measured times.
    assert!(first.abs_diff(equal) <= first / 1000, "{first} {equal}");
    assert!((2 * first..5 * first).contains(&slower), "{first} {slower}");

    let folder = tempfile::tempdir().unwrap();
    let model = calibration::open_or_create(&folder.path().join("calibration")).unwrap();
    let request = WorkRequest {
        job: [0; 32],
        model: model.id,
        kind: WorkKind::Commit,
        group: 0,
        spec: calibration::spec(model.id, 1).encode(),
        extra: Vec::new(),
    };
    let engine = &engines[0];
    engine.adopt(model);
    let expected = engine.run(&request, &[], &|_| ()).unwrap().blob;
    assert!(backends[0].device().used() > 0);
    engine.retest_gpu().unwrap();
    assert_eq!(backends[0].device().used(), 0, "nothing stays on the GPU");

    set_faults(stand_in_folder, true);
    let error = engine.retest_gpu().unwrap_err().to_string();
    assert!(error.contains("differently from the CPU"), "{error}");
    assert!(engine.gpu_report().unwrap().is_lost);
    assert!(engine.run(&request, &[], &|_| ()).unwrap().blob == expected);
}

#[test]
#[ignore = "slow"]
fn gpus_are_rated_by_their_own_clocks_and_a_retest_finds_a_lasting_fault() {
    if let Some(folder) = own_folder() {
        return measure_and_retest(&folder);
    }
    let Some(machine) = stand_in() else { return };
    // The driver is chosen when a process starts, so this test runs again in a child.
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", std::thread::current().name().unwrap()]);
    let machine = machine
        .with(Setting::Gpus, 3)
        .with(Setting::Speed, "1,1,0.25")
        .with(Setting::Triggered, true)
        .with(Setting::WrongFromLaunch, 0);
    let (output, _) = machine.run(&mut child);
    assert!(output.status.success(), "{output:?}");
}
