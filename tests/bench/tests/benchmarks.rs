//! Runs the benchmarks with tiny workloads, and checks that `configs/layer-times.toml` is current.
//! `coordinator/tests/cli/benchmarks.rs` tests those that need the `obelysk` binary.

use obelysk_cuda::estimate::layer_times::{RUNS, Run};
use obelysk_test_driver::StandIn;
use serde::Deserialize;
use serde_json::Value;
use std::process::{Command, Output};
use tempfile::TempDir;

/// The change in a layer's time beyond which the table must be written again.
const STALE_SHARE: f64 = 0.05;

/// An empty home folder that uses the kernels that other tests have compiled.
struct Home(TempDir);

impl Home {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let cache = folder.path().join("cache");
        std::fs::create_dir(&cache).unwrap();
        for name in ["cuda", "ptx"] {
            std::os::unix::fs::symlink(env!("CARGO_TARGET_TMPDIR"), cache.join(name)).unwrap();
        }
        Self(folder)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_obelysk-bench"));
        command
            .current_dir(&self.0)
            .arg("--home")
            .arg(self.0.path());
        command.args(line.split_whitespace());
        command
    }

    fn text(&self, line: &str) -> String {
        stdout(self.command(line).output().unwrap())
    }

    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.text(&format!("{line} --json"))).unwrap()
    }

    #[track_caller]
    fn assert_refused(&self, line: &str, cause: &str) {
        let output = self.command(line).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && stderr.contains(cause),
            "{line}: {stderr}"
        );
    }
}

fn stdout(output: Output) -> String {
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

fn number(value: &Value) -> f64 {
    value.as_f64().expect("a number")
}

/// Without NVRTC, prints a skip notice and returns `false`, or panics if `REQUIRE_KERNELS` is `1`.
fn has_compiler() -> bool {
    let Err(error) = obelysk_cuda::gpu::compile::version() else {
        return true;
    };
    let is_required = std::env::var("REQUIRE_KERNELS").as_deref() == Ok("1");
    assert!(!is_required, "REQUIRE_KERNELS=1, and {error}");
    println!("SKIPPED, no kernel was run: {error}");
    false
}

#[test]
fn gpu_operations_are_counted_without_a_gpu() {
    let home = Home::new();
    let count = "count --shape 128,4,2,32,320 --tokens 8";
    let result = home.json(&format!("{count} --layers 2 --weights int16"));
    let segments = result["models"][0]["rows"][0]["segments"]
        .as_array()
        .expect("a list");
    assert_eq!(segments.len(), 4);
    assert_eq!(result["models"][0]["groups"], 2);
    // `waits` counts the calls that block until the device is idle. `committed_twice_bytes`
    // counts the codeword bytes that were hashed more than once.
    assert!(
        segments
            .iter()
            .all(|segment| segment["waits"].as_u64() > Some(0)
                && segment["committed_twice_bytes"] == 0),
        "{result}"
    );
    let result = home.json(&format!("{count} --weights int16 --split 1,3"));
    let rows = result["models"][0]["rows"].as_array().expect("a list");
    assert!(
        rows.iter()
            .map(|row| row["gpus"].as_array().expect("a list").len())
            .eq([1, 3]),
        "{result}"
    );
    assert!(
        rows[1]["segments"][1]["sent_bytes"].as_u64() > Some(0)
            && rows[0]["segments"][1]["sends"] == 0,
        "{result}"
    );
    home.assert_refused(&format!("{count} --split 0"), "--split");
    home.assert_refused(&format!("{count} --weights int8"), "--weights int16");
}

#[test]
#[ignore = "long: runs a benchmark"]
fn a_layer_is_estimated_for_a_named_gpu() {
    let home = Home::new();
    let estimate = "estimate --shape 32,2,1,16,32 --vocab 16 --weights int16 --tokens 8";
    home.assert_refused(&format!("{estimate} --gpu h9"), "a100-40, a100-80, b200");
    home.assert_refused(
        &format!("{estimate} --gpu h100 --layers 2"),
        "remove --layers",
    );
    if !has_compiler() {
        return;
    }
    let result = home.json(&format!("{estimate} --gpu h100"));
    let row = &result["rows"][0];
    let total = &row["resident"]["total"];
    assert!(
        number(&total["kernel_seconds"]) > 0.0
            && number(&total["wall_seconds"]) > number(&total["kernel_seconds"]),
        "{row}"
    );
    assert!(
        number(&row["driver_calls"]) > number(&total["launches"]),
        "{row}"
    );
    assert!(
        number(&row["first_use"]["uploaded_bytes"]) > number(&row["resident"]["uploaded_bytes"]),
        "{row}"
    );
    assert!(result["gpu"]["multiprocessors"] == 132, "{result}");
    // This group has one layer, so its two steps are that layer's total.
    let group = &row["group"];
    let [commit, prove] = ["commit", "prove"].map(|step| number(&group[step]["wall_seconds"]));
    assert!(
        (commit + prove - number(&total["wall_seconds"])).abs() < 1e-9,
        "{row}"
    );
    assert!(
        (1e-6..commit).contains(&number(&group["output_seconds"]))
            && (1e-6..prove).contains(&number(&group["opening_seconds"]))
            && group["weights_resident"] == true,
        "{group}"
    );
    assert!(
        number(&total["high_wall_seconds"]) > number(&total["wall_seconds"])
            && number(&total["measured_host_seconds"]) > 0.0
            && number(&row["resident"]["kernels"][0]["registers"]) >= 8.0,
        "{row}"
    );
    let text = home.text(&format!("{estimate} --gpu H100 --gpu-gib 1"));
    for expected in [
        "registers",
        "estimate for NVIDIA H100",
        "logup",
        "waiting for the host",
        "open the group",
        "132 SMs at 1.75 GHz",
    ] {
        assert!(text.contains(expected), "{text}");
    }
}

fn assert_current(listed: f64, current: f64) {
    assert!(
        (listed / current - 1.0).abs() < STALE_SHARE,
        "the table has {listed} s for a layer, and the cost model gives {current} s: write \
         configs/layer-times.toml as its header says, and then run docs/images/estimates.py"
    );
}

#[test]
#[ignore = "long: runs the cost model on a group of 70B layers"]
fn the_shortest_run_in_the_table_of_times_is_current() {
    if !has_compiler() {
        return;
    }
    let run = &RUNS[0];
    let line = format!(
        "estimate --gpu h100 --shape llama3-70b --weights int16 --tokens {}",
        run.layer.rows
    );
    let result = Home::new().json(&line);
    let current = number(&result["rows"][0]["resident"]["total"]["wall_seconds"]);
    assert_current(run.gpus["h100"].low.total(), current);
}

#[test]
#[ignore = "long: runs the cost model for every length"]
fn the_whole_table_of_times_is_current() {
    #[derive(Deserialize)]
    struct Table {
        run: Vec<Run>,
    }

    if !has_compiler() {
        return;
    }
    let home = Home::new();
    home.text("times times.toml");
    let text = std::fs::read_to_string(home.0.path().join("times.toml")).unwrap();
    let current = toml::from_str::<Table>(&text).unwrap().run;
    assert_eq!(RUNS.len(), current.len(), "the table has other runs");
    for (listed, current) in RUNS.iter().zip(&current) {
        assert_eq!(listed.layer, current.layer);
        for (gpu, times) in &current.gpus {
            assert_current(listed.gpus[gpu].low.total(), times.low.total());
        }
    }
}

#[test]
fn gates_prove_hashes_and_products() {
    let home = Home::new();
    let result = home.json("gates --compressions 4 --products 500");
    let [hashes, products] = [0, 1].map(|row| &result["rows"][row]);
    assert!(
        hashes["compressions"] == 4 && products["products"] == 500,
        "{result}"
    );
    assert!(
        hashes["leaves"].as_u64() > products["leaves"].as_u64(),
        "{result}"
    );
    home.assert_refused("gates --compressions 1000000", "--compressions");
}

#[test]
#[ignore = "long: interprets a proof of the whole byte table"]
fn a_gate_circuit_on_a_gpu_gives_the_bytes_of_the_cpu() {
    if !has_compiler() {
        return;
    }
    let home = Home::new();
    let line = "gates --compressions 3 --products 0";
    let mut command = home.command(&format!("{line} --json --device cuda:0"));
    let (output, counts) = StandIn::default().run(&mut command);
    let on_gpu: Value = serde_json::from_str(&stdout(output)).unwrap();
    let digests = [home.json(line), on_gpu].map(|result| result["rows"][0]["proof_blake3"].clone());
    assert!(
        digests[0].is_string() && digests[0] == digests[1],
        "{digests:?}"
    );
    assert!(counts.get("kernel absorb_rows") > 0, "{counts:?}");
}

#[test]
fn the_scheduler_leases_every_segment() {
    let result = Home::new().json("scheduler --nodes 2 --jobs 1 --segments 2");
    assert!(number(&result["leases"]) >= 2.0, "{result}");
    assert!(
        number(&result["max_ms"]) >= number(&result["p50_ms"]),
        "{result}"
    );
}
