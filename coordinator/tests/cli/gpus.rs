//! Tests the GPU options without needing a GPU. A request for an unavailable device must fail
//! before any work starts.

use crate::toy::TestHome;
use obelysk_cuda::gpu::probe;

/// A GPU index that does not exist.
const MISSING_GPU: &str = "cuda:4095";

#[test]
fn a_device_that_cannot_be_used_is_refused_before_any_work() {
    let sandbox = TestHome::with_toy();
    let mut cases: Vec<(Vec<&str>, &str)> = vec![
        (vec!["--device", "gpu"], "is not a valid device"),
        (vec!["--gpu-only"], "--device"),
        (vec!["--device", "cpu", "--gpu-only"], "needs a GPU"),
        (
            vec!["--device", "cuda:0", "--nodes", "2"],
            "in this process",
        ),
        (vec!["--device", MISSING_GPU], "--device"),
        (vec!["--split", "2"], "--device"),
        (
            vec!["--device", "cpu", "--split", "2"],
            "needs that many GPUs",
        ),
    ];
    let report = probe::report();
    if report.driver.is_err() {
        cases.push((vec!["--device", "cuda:0"], "NVIDIA driver"));
    }
    for (args, cause) in cases {
        let output = sandbox
            .run(
                &[
                    &["prove", "--model", "toy", "--ids", "1,2", "--out", "p.obk"],
                    args.as_slice(),
                ]
                .concat(),
            )
            .expect(2);
        let cause = if args.contains(&MISSING_GPU) && report.driver.is_ok() {
            "there is no device"
        } else {
            cause
        };
        assert!(output.stderr.contains(cause), "{args:?}: {}", output.stderr);
        assert!(!sandbox.path("p.obk").exists());
    }
    sandbox
        .run(&["node", "join", "--device", MISSING_GPU])
        .expect(2);
    let measured = sandbox
        .run(&[
            "bench",
            "--model",
            "toy",
            "--tokens",
            "2",
            "--device",
            MISSING_GPU,
        ])
        .expect(2);
    assert!(measured.stderr.contains("--device"), "{}", measured.stderr);
    sandbox
        .run(&[
            "prove", "--model", "toy", "--ids", "1,2", "--device", "cpu", "--out", "p.obk",
        ])
        .expect(0);
}

#[test]
fn a_missing_gpu_is_reported_before_a_model_is_registered_or_generates() {
    let sandbox = TestHome::empty();
    let request = ["--prompt", "In the", "--ids-out", "ids.txt"];
    for command in [
        &[&["prove", "--out", "p.obk"], &request[..]].concat()[..],
        &[&["generate"], &request[..]].concat(),
        &["bench", "generate"],
        &["serve", "--port", "0"],
    ] {
        let args = [command, &["--model", "pocket", "--device", MISSING_GPU]].concat();
        let output = sandbox.run(&args).expect(2);
        assert!(output.stderr.contains("--device"), "{}", output.stderr);
        assert!(!sandbox.path("ids.txt").exists() && !sandbox.path("home/models/pocket").exists());
    }
}

#[test]
fn doctor_checks_the_driver_and_fails_only_for_a_requested_gpu() {
    let sandbox = TestHome::with_toy();
    let run_doctor = |args: &[&str]| {
        let output = sandbox.run(&[&["node", "doctor", "--json"], args].concat());
        output.json()["checks"].as_array().expect("a list").clone()
    };
    let count_failed = |checks: &[serde_json::Value]| {
        checks
            .iter()
            .filter(|check| check["outcome"] == "failed")
            .count()
    };
    let default_checks = run_doctor(&[]);
    let gpu_checks = run_doctor(&["--device", MISSING_GPU]);
    assert!(
        default_checks
            .iter()
            .chain(&gpu_checks)
            .filter(|check| check["name"] == "driver")
            .count()
            == 2,
        "{default_checks:?}"
    );
    assert!(
        count_failed(&gpu_checks) > count_failed(&default_checks),
        "{gpu_checks:?}"
    );
    sandbox
        .run(&["node", "doctor", "--device", "card"])
        .expect(2);
}
