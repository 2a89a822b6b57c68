//! Tests the nodes of `node join --device cuda:all` on the stand-in driver: they share one model
//! cache, and one of them generates on the GPUs of all that remain.

use super::{
    Cluster, PLACEMENT_POLL, SEGMENTS, SETTINGS, model_id, register_source, registrar_home,
};
use crate::nodes::Running;
use crate::stand_in::stand_in;
use crate::toy::{TestHome, folder_contents};
use obelysk_node::resources::model_disk_bytes;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_test_driver::{Counts, FAULT_PREFIX, Setting, StandIn, set_faults};
use obelysk_test_models::tiny::{self, Family, Options};
use serde_json::Value;
use std::fs::File;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const GENERATE: [&str; 6] = [
    "generate",
    "--ids",
    "7,8",
    "--max-tokens",
    "2",
    "--ignore-eos",
];

/// Time for each step, which may have to compile the kernels on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(600);

/// A cluster that has the model, and one process with several GPUs.
struct GpuMachine {
    process: Running,
    cluster: Cluster,
    home: TestHome,
    driver: TempDir,
    expected_ids: Value,
}

impl GpuMachine {
    fn join(
        cluster: Cluster,
        registrar: &TestHome,
        home: TestHome,
        gpus: &StandIn,
        configure: impl FnOnce(&mut Command) -> &mut Command,
    ) -> Self {
        let create = ["token", "create", "--uses", "8", "--json"];
        let token = cluster.coordinator_home.run(&create).expect(0).json();
        home.share_kernel_cache();
        // A file in this place turns off the calibration, which would take the stand-in longest.
        let _ = std::fs::remove_dir_all(home.path("home/cache/calibration"));
        home.write("home/cache/calibration", b"");
        let join = ["node", "join", "--name", "box", "--device", "cuda:all"];
        let mut command = home.command(&join);
        let driver = gpus.prepare(&mut command);
        configure(&mut command)
            .env("OBELYSK_TOKEN", token["token"].as_str().unwrap())
            .stdout(Stdio::null())
            .stderr(File::create(home.path("log")).unwrap());
        let local = registrar.run(&[&GENERATE[..], &["--model", "tiny", "--json"]].concat());
        Self {
            process: Running::new(command.spawn().unwrap()),
            cluster,
            home,
            driver,
            expected_ids: local.expect(0).json()["ids"].clone(),
        }
    }

    fn log(&self) -> String {
        String::from_utf8_lossy(&self.home.read("log")).into_owned()
    }

    fn generate(&self) {
        let output = self.cluster.run(&GENERATE);
        let log = self.log();
        assert!(!log.contains(FAULT_PREFIX), "{log}");
        assert_eq!(output.expect(0).json()["ids"], self.expected_ids, "{log}");
    }

    fn admin(&self, args: &[&str]) -> String {
        self.cluster.coordinator_home.run(args).expect(0).stdout
    }

    /// Waits until `node list` has this text, and returns the id of the node above it.
    fn wait_for_line(&self, text: &str) -> String {
        let started = Instant::now();
        let list = loop {
            let list = self.admin(&["node", "list"]);
            if list.contains(text) {
                break list;
            }
            assert!(started.elapsed() < TIMEOUT, "{text}\n{list}{}", self.log());
            std::thread::sleep(3 * PLACEMENT_POLL);
        };
        let above = list.split(text).next().unwrap().lines();
        let node = above.rev().find(|line| !line.starts_with(' ')).unwrap();
        node.split(' ').next().unwrap().to_owned()
    }
}

#[test]
#[ignore = "long: a slow variant of generating on GPUs"]
fn the_gpus_of_a_process_share_a_cache_and_one_stage_that_outlasts_its_node() {
    let Some(gpus) = stand_in() else { return };
    let registrar = registrar_home();
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&registrar);

    // Release 0.2.0 kept a cache for each GPU. This one lacks only the head.
    let state = "home/nodes/box";
    cluster.add_node_with(TestHome::empty(), &["--state", "earlier"]);
    cluster.wait_for_placement(1);
    let (node, home) = cluster.nodes.pop().unwrap();
    node.signal("-TERM");
    assert_eq!({ node }.exit_code(), Some(0));
    let model = format!("models/id-{}", hex::encode(&model_id(&registrar)[..16]));
    let contents = folder_contents(&home.path(&format!("earlier/{model}")));
    let size = |(_, bytes): &(String, Vec<u8>)| bytes.len() as u64;
    let model_bytes: u64 = contents.iter().map(size).sum();
    let is_per_segment =
        |(name, _): &&(String, _)| name.starts_with("segment-") || name.starts_with("group-");
    let registered = ModelFolder::open_any(&registrar.path("home/models/tiny"))
        .unwrap()
        .registered;
    let estimate = model_disk_bytes(&registered, 0..SEGMENTS as usize);
    let actual: u64 = contents.iter().filter(is_per_segment).map(size).sum();
    assert!(
        estimate.abs_diff(actual) < actual / 100,
        "{estimate} {actual}"
    );
    std::fs::remove_file(home.path(&format!("earlier/{model}/segment-0005.bin"))).unwrap();
    std::fs::create_dir_all(home.path(&format!("{state}/cards/2"))).unwrap();
    let earlier_cache = home.path(&format!("{state}/cards/2/models"));
    std::fs::rename(home.path("earlier/models"), &earlier_cache).unwrap();

    // A third of this limit holds no layer group.
    let limit = (model_bytes * 5 / 4).to_string();
    let gpus = gpus.with(Setting::Gpus, 3);
    let mut machine = GpuMachine::join(cluster, &registrar, home, &gpus, |join| {
        join.args(["--fetch-models", &limit])
    });
    machine.wait_for_line("generates on 3 GPUs");
    machine.cluster.wait_for_placement(3);
    machine.generate();
    let first = machine.wait_for_line("generates tiny in stages on 3 GPUs: the model is too small");
    machine.wait_for_line("lends its GPU to node box");
    assert_eq!(
        Counts::read(machine.driver.path()).get("ncclCommInitRankConfig"),
        0
    );

    machine.admin(&["node", "drain", &first]);
    let second = machine.wait_for_line("2 GPUs");
    machine.generate();
    machine.admin(&["node", "evict", &second]);
    machine.wait_for_line("1 GPU");
    machine.generate();
    machine.wait_for_line("generates tiny on 1 GPU");

    let log = machine.log();
    assert!(!log.contains("CPU") && !earlier_cache.exists(), "{log}");
    assert_eq!(log.matches("fetching a segment").count(), 1, "{log}");
    machine.process.signal("-TERM");
    assert_eq!(machine.process.exit_code(), Some(3), "a node was evicted");
}

/// Breaks one of two GPUs from this setting on, after `earlier_answers` answers.
fn generation_goes_on_without_a_faulty_gpu(fault: Setting, earlier_answers: usize) {
    let Some(gpus) = stand_in() else { return };
    let gpus = gpus
        .with(Setting::Gpus, 2)
        .with(Setting::FaultyGpu, 1)
        .with(fault, 0)
        .with(Setting::Triggered, true);
    let registrar = registrar_home();
    let cluster = Cluster::start(SETTINGS);
    cluster.push_model(&registrar);
    let machine = GpuMachine::join(cluster, &registrar, TestHome::empty(), &gpus, |join| join);
    machine.wait_for_line("generates on 2 GPUs");
    machine.cluster.wait_for_placement(2);
    (0..earlier_answers).for_each(|_| machine.generate());
    set_faults(machine.driver.path(), true);
    machine.generate();
    machine.wait_for_line("proves on the CPU: its GPU is lost");
    machine.wait_for_line("1 GPU");
    machine.generate();
    machine.wait_for_line("generates tiny on 1 GPU");
}

#[test]
#[ignore = "long: one of several faults of a stand-in GPU"]
fn generation_goes_on_without_a_lost_gpu_and_node_list_says_so() {
    generation_goes_on_without_a_faulty_gpu(Setting::LostFromCall, 1);
}

#[test]
#[ignore = "long: one of several faults of a stand-in GPU"]
fn a_gpu_that_miscomputes_before_the_first_request_is_left_out() {
    generation_goes_on_without_a_faulty_gpu(Setting::WrongFromLaunch, 0);
}

#[test]
#[ignore = "slow"]
fn node_list_says_before_the_first_request_that_a_model_exceeds_the_gpus() {
    let Some(gpus) = stand_in() else { return };
    let source = TestHome::empty();
    std::fs::create_dir(source.path("source")).unwrap();
    // These weights take 2.7 MB, and a GPU of 4 MB offers 1.75 for them.
    let options = Options {
        width: 256,
        head_dim: 64,
        ffn: 512,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &source.path("source"), 3, &options).unwrap();
    let registrar = register_source(source);
    let cluster = Cluster::start(SETTINGS);
    cluster.push_model(&registrar);
    let machine = GpuMachine::join(cluster, &registrar, TestHome::empty(), &gpus, |join| {
        join.env("OBELYSK_GPU_MEMORY_BYTES", "4000000")
    });
    machine.wait_for_line("would generate tiny on the CPU: its weights (");
    machine.generate();
    machine.wait_for_line("generates tiny on the CPU: the weights (");
}

#[test]
#[ignore = "long: one of several faults of a stand-in GPU"]
fn stages_give_the_cpus_tokens_although_copies_between_their_gpus_are_lost() {
    let Some(gpus) = stand_in() else { return };
    let gpus = gpus.with(Setting::Gpus, 2).with(Setting::LostCopies, true);
    let registrar = registrar_home();
    for has_nvlink in [true, false] {
        let cluster = Cluster::start(SETTINGS);
        cluster.push_model(&registrar);
        let gpus = gpus.with(Setting::PeerAccess, has_nvlink);
        let machine = GpuMachine::join(cluster, &registrar, TestHome::empty(), &gpus, |it| it);
        machine.wait_for_line("generates on 2 GPUs");
        machine.generate();
        // Without NVLink the driver is not even asked, and with it only once.
        let lost = Counts::read(machine.driver.path()).get("lost copies");
        assert_eq!(lost, u64::from(has_nvlink));
        assert_eq!(machine.log().contains("did not arrive intact"), has_nvlink);
    }
}

/// Registers a narrow decoder with two layer groups.
fn registrar_of(options: Options) -> TestHome {
    let home = TestHome::empty();
    std::fs::create_dir(home.path("source")).unwrap();
    tiny::write(Family::Llama, &home.path("source"), 3, &options).unwrap();
    super::register_source_with(home, &["--groups", "2", "--accept-low-fidelity"])
}

fn ids(range: std::ops::Range<u32>) -> String {
    let ids: Vec<String> = range.map(|id| (5 + id % 64).to_string()).collect();
    ids.join(",")
}

#[test]
#[ignore = "long: a slow variant of generating on GPUs"]
fn a_pass_downloads_only_the_states_between_groups() {
    const ROWS: u32 = 32;
    let Some(gpu) = stand_in() else { return };
    let options = Options {
        layers: 8,
        ..Options::for_family(Family::Llama)
    };
    let state_bytes = u64::from(ROWS) * 4 * options.width as u64;
    let registrar = registrar_of(options);
    let cluster = Cluster::start(SETTINGS);
    cluster.push_model(&registrar);
    let machine = GpuMachine::join(cluster, &registrar, TestHome::empty(), &gpu, |it| it);
    machine.wait_for_line("generates on 1 GPU");
    machine.generate();
    let downloaded = || Counts::read(machine.driver.path()).get("bytes downloaded");
    let before = downloaded();
    let generate = ["generate", "--max-tokens", "1", "--ids", &ids(0..ROWS)];
    machine.cluster.run(&generate).expect(0);
    // One state enters the second group, and one the head.
    assert_eq!((downloaded() - before) / state_bytes, 2);
}
