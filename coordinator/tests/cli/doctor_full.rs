//! Tests `node doctor --full` and its report, on the stand-in driver and without a driver.

use crate::stand_in::stand_in;
use crate::toy::{TestHome, assert_has_keys};
use obelysk_cuda::full_check::all_kernels;
use obelysk_cuda::gpu::probe;
use obelysk_test_driver::Setting;
use serde_json::Value;
use std::collections::BTreeSet;

const FULL: [&str; 5] = ["node", "doctor", "--device", "cuda:0", "--full"];
const DEFAULT_REPORT: &str = "obelysk-gpu-report.json";

/// Reads a report, and asserts that it does not name the test's folder.
fn read_report(home: &TestHome, name: &str) -> Value {
    let text = String::from_utf8(home.read(name)).unwrap();
    let folder = home.path("home");
    let folder = folder.parent().unwrap().to_str().unwrap();
    assert!(!text.contains(folder), "{text}");
    serde_json::from_str(&text).unwrap()
}

fn failed_checks(report: &Value) -> Vec<&str> {
    let checks = report["checks"].as_array().unwrap().iter();
    checks
        .filter(|check| check["outcome"] == "failed")
        .map(|check| check["name"].as_str().unwrap())
        .collect()
}

#[test]
#[ignore = "slow: runs every kernel on the stand-in GPU"]
fn a_healthy_gpu_passes_and_the_report_lists_every_kernel() {
    let Some(machine) = stand_in() else { return };
    let home = TestHome::empty();
    let output = home.run_on(&machine, &FULL);
    println!("{}", output.stdout);
    assert!(output.expect(0).stdout.contains(DEFAULT_REPORT));
    let report = read_report(&home, DEFAULT_REPORT);
    assert_eq!(report["format"], 1);
    assert_eq!(report["passed"], true);
    assert_eq!(report["driver"], "12.9");
    assert_has_keys(&report, &["obelysk", "system", "nvrtc", "nccl"]);
    let gpu = &report["gpus"][0];
    let measured = &gpu["measured"];
    assert!(gpu["compile_target"].is_string());
    assert_eq!(gpu["modules"].as_array().unwrap().len(), 4);
    assert!(measured["rates"]["per_second"]["hashes"].as_f64() > Some(0.0));
    assert!(measured["uploads"]["ordered_bytes_per_second"].as_f64() > Some(0.0));
    for source in ["measured", "estimated"] {
        let times = &measured["default_proof"][source];
        assert!(times["gpu_seconds"].as_f64() > Some(0.0), "{measured}");
        // Uploads overlap kernels, so the GPU's time may exceed this one.
        assert!(times["wall_seconds"].as_f64() > Some(0.0), "{measured}");
    }
    let proof = &measured["default_proof"];
    let estimated = &proof["estimated"];
    assert!(
        estimated["high_wall_seconds"].as_f64() > estimated["wall_seconds"].as_f64(),
        "{proof}"
    );
    let kernels = measured["kernel_times"].as_object().unwrap();
    let seconds = |kernel: &Value| kernel["measured_seconds"].as_f64();
    assert!(seconds(&kernels["logup_leaves"]) > Some(0.0));
    let sum: f64 = kernels.values().filter_map(seconds).sum();
    assert!(
        Some(sum) <= proof["measured"]["gpu_seconds"].as_f64(),
        "{measured}"
    );
    let checks = report["checks"].as_array().unwrap().iter();
    let listed: BTreeSet<&str> = checks
        .filter_map(|check| check["kernels"].as_array())
        .chain(measured["kernels_for_other_gpus"].as_array())
        .flatten()
        .filter_map(Value::as_str)
        .collect();
    assert_eq!(listed, all_kernels());
}

/// This GPU has no tensor cores, so the test also shows that all their fallbacks are launched.
#[test]
#[ignore = "long: runs every kernel on the stand-in GPU again"]
fn a_wrong_kernel_fails_its_check_and_is_named() {
    let Some(healthy) = stand_in() else { return };
    let machine = healthy
        .with(Setting::Architecture, 79)
        .with(Setting::WrongKernel, "weights_with_tails");
    let home = TestHome::empty();
    let args = [&FULL[..], &["--json", "--report", "wrong.json"]].concat();
    let printed = home.run_on(&machine, &args).expect(1).json();
    let report = read_report(&home, "wrong.json");
    for result in [&printed, &report] {
        assert_eq!(result["passed"], false);
        assert_eq!(failed_checks(result), ["cuda:0 registration"], "{result}");
        let text = result.to_string();
        assert!(
            text.contains("suspected kernels: weights_with_tails\""),
            "{text}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn a_lost_gpu_ends_the_checks_and_still_gets_a_report() {
    let Some(healthy) = stand_in() else { return };
    let home = TestHome::empty();
    let machine = healthy.with(Setting::LostFromCall, 600);
    let printed = home.run_on(&machine, &FULL).expect(1).stdout;
    assert!(printed.contains("no longer responds"), "{printed}");
    let report = read_report(&home, DEFAULT_REPORT);
    assert!(failed_checks(&report).contains(&"cuda:0 every kernel"));
}

#[test]
fn without_a_driver_the_report_is_still_written() {
    let home = TestHome::empty();
    let usage = home
        .run(&["node", "doctor", "--full", "--device", "cpu"])
        .expect(2);
    assert!(usage.stderr.contains("--device cuda"), "{}", usage.stderr);
    assert!(!home.path(DEFAULT_REPORT).exists());
    if probe::driver(0).is_ok() {
        return;
    }
    let printed = home
        .run(&["node", "doctor", "--full", "--json"])
        .expect(1)
        .json();
    assert!(!failed_checks(&printed).contains(&"membership"));
    assert_eq!(printed["report"], DEFAULT_REPORT);
    let report = read_report(&home, DEFAULT_REPORT);
    assert!(report["driver"].is_null() && failed_checks(&report).contains(&"driver"));
}
