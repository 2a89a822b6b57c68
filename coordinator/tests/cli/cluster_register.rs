//! Tests `model register --coordinator`: nodes read a tiny checkpoint from a loopback server, and
//! must produce the same model as a local registration. Unless `--trust-nodes` is given, two
//! different nodes must agree on the result of each task.

use crate::checkpoint_server::{COMMIT, CheckpointServer};
use crate::model_formats::write_case;
use crate::nodes::{Running, token};
use crate::registering::{
    break_quantisation_of_layer_1, long_test_text, overwrite_tensor, register, write_checkpoint,
};
use crate::stand_in::stand_in;
use crate::toy::{RunOutput, TestHome};
use obelysk_test_driver::{Counts, Setting};
use obelysk_test_models::tiny::{self, Family, Options, WeightFormat};
use obelysk_test_support::bucket::{BUCKET, BucketServer, KEY_ID, SECRET};
use serde_json::Value;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const HUB_SOURCE: &str = "hf:org/tiny";
/// Number of tasks for the checkpoint: two files are hashed, three segments are calibrated, and
/// four segments are quantised and measured. Then two groups are committed.
const TASK_COUNT: u64 = 2 + 3 + 2 * 4 + 2;
/// Number of tensor requests after which two nodes have calibrated the embedding and the first
/// layer.
const REQUESTS_FOR_TWO_SEGMENTS: usize = 2 * (1 + 9);
/// Longer than any wait takes on a loaded machine, including the compilation of the GPU's kernels.
const TIMEOUT: Duration = Duration::from_secs(600);

/// A coordinator, its nodes, and a checkpoint on a server.
struct Cluster {
    sandbox: TestHome,
    server: CheckpointServer,
    coordinator: Running,
    address: String,
}

/// Removes the host's proxy settings and hub tokens from a command's environment.
pub fn isolate_environment(mut command: Command) -> Command {
    for name in [
        "ALL_PROXY",
        "HTTPS_PROXY",
        "HTTP_PROXY",
        "NO_PROXY",
        "HF_TOKEN",
        "HUGGING_FACE_HUB_TOKEN",
        "HF_HUB_OFFLINE",
    ] {
        command
            .env_remove(name)
            .env_remove(name.to_ascii_lowercase());
    }
    command.env("HF_HOME", "hub-home");
    command
}

fn start_coordinator(sandbox: &TestHome, listen: &str) -> (Running, String) {
    let args = [
        "coordinator",
        "serve",
        "--config",
        "coordinator.toml",
        "--listen",
        listen,
        "--metrics-listen",
        "none",
        "--json",
    ];
    let mut child = isolate_environment(sandbox.command(&args))
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap())
        .read_line(&mut line)
        .unwrap();
    let address = serde_json::from_str::<Value>(&line).unwrap()["address"]
        .as_str()
        .unwrap()
        .to_owned();
    (Running::new(child), address)
}

impl Cluster {
    fn start() -> Self {
        Self::start_with(
            Family::Llama,
            Options {
                shards: 2,
                ..Options::for_family(Family::Llama)
            },
        )
    }

    fn start_with(family: Family, options: Options) -> Self {
        let sandbox = TestHome::empty();
        let folder = sandbox.path(&format!("buckets/{BUCKET}/tiny"));
        std::fs::create_dir_all(&folder).unwrap();
        tiny::write(family, &folder, 7, &options).unwrap();
        // A folder may contain its own calibration and test texts, and short texts make the tests
        // fast. They are ignored for hub sources.
        std::fs::write(
            folder.join("calibration.txt"),
            "The nodes read their own layers. ".repeat(4),
        )
        .unwrap();
        std::fs::write(
            folder.join("eval.txt"),
            "Two of them must agree on every result. ".repeat(4),
        )
        .unwrap();
        sandbox.write("coordinator.toml", b"idle_timeout_ms = 8000\n");
        let (coordinator, address) = start_coordinator(&sandbox, "127.0.0.1:0");
        Self {
            server: CheckpointServer::start(&folder),
            sandbox,
            coordinator,
            address,
        }
    }

    /// Starts another server with the same checkpoint.
    fn start_mirror(&self) -> CheckpointServer {
        CheckpointServer::start(&self.sandbox.path(&format!("buckets/{BUCKET}/tiny")))
    }

    fn folder_url(&self) -> String {
        format!("{}/folder", self.server.url())
    }

    /// Starts a node and waits until it has joined. If `proxy` is given, the node's downloads go to
    /// that server.
    fn start_node(
        &self,
        name: &str,
        proxy: Option<&CheckpointServer>,
        extra_args: &[&str],
    ) -> Running {
        let mut command = isolate_environment(
            self.sandbox.command(
                &[
                    &["node", "join", "--threads", "1", "--name", name],
                    extra_args,
                ]
                .concat(),
            ),
        );
        command
            .env("OBELYSK_TOKEN", token(&self.sandbox))
            .envs(proxy.map(|server| ("ALL_PROXY", server.url())));
        let node = Running::new(
            command
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .unwrap(),
        );
        self.wait_for_node(name);
        node
    }

    fn wait_for_node(&self, name: &str) {
        let started = Instant::now();
        let has_joined = |node: &Value| node["name"] == name && node["state"] == "here";
        while !self
            .sandbox
            .run(&["node", "list", "--json"])
            .json()
            .as_array()
            .unwrap()
            .iter()
            .any(has_joined)
        {
            assert!(started.elapsed() < TIMEOUT, "{name} did not join");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = isolate_environment(self.sandbox.command(args));
        command.env("HF_ENDPOINT", self.server.url());
        command
    }

    fn register_command(&self, source: &str, extra_args: &[&str]) -> Command {
        self.command(
            &[
                &[
                    "model",
                    "register",
                    source,
                    "--name",
                    "tiny",
                    "--coordinator",
                    &self.address,
                    "--json",
                ],
                extra_args,
            ]
            .concat(),
        )
    }

    fn register(&self, source: &str, extra_args: &[&str]) -> RunOutput {
        self.register_command(source, extra_args)
            .output()
            .unwrap()
            .into()
    }

    fn spawn_register(&self, source: &str) -> Running {
        let create_file = |name| File::create(self.sandbox.path(name)).unwrap();
        Running::new(
            self.register_command(source, &[])
                .stdout(create_file("stdout"))
                .stderr(create_file("stderr"))
                .spawn()
                .unwrap(),
        )
    }

    /// Waits for a process from [`Self::spawn_register`] to exit, and returns its output.
    fn wait_for_output(&self, mut register: Running) -> RunOutput {
        let started = Instant::now();
        while register.is_running() && started.elapsed() < TIMEOUT {
            std::thread::sleep(Duration::from_millis(20));
        }
        let code = register.exit_code();
        let text = |name| String::from_utf8(self.sandbox.read(name)).unwrap();
        RunOutput {
            code,
            stdout: text("stdout"),
            stderr: text("stderr"),
        }
    }

    /// Registers the source locally, in the home folder `alone`, and returns the model id.
    fn local_model_id(&self, source: &str) -> Value {
        let mut command = isolate_environment(Command::new(env!("CARGO_BIN_EXE_obelysk")));
        command
            .current_dir(self.sandbox.path(""))
            .env("HF_ENDPOINT", self.server.url());
        let output: RunOutput = command
            .args([
                "--home", "alone", "model", "register", source, "--name", "tiny", "--json",
            ])
            .output()
            .unwrap()
            .into();
        output.expect(0).json()["model_id"].clone()
    }

    fn local_model_id_of_folder(&self) -> Value {
        self.local_model_id(&format!("buckets/{BUCKET}/tiny"))
    }
}

#[track_caller]
fn assert_stderr_contains(output: &RunOutput, phrases: &[&str]) {
    phrases.iter().for_each(|phrase| {
        assert!(
            output.stderr.contains(phrase),
            "`{phrase}` is not in: {}",
            output.stderr
        )
    });
}

#[test]
#[ignore = "long: registers on a cluster from other formats"]
fn nodes_dequantise_packed_integers_and_refuse_an_adapter() {
    let cluster = Cluster::start();
    let _node = cluster.start_node("only", None, &[]);
    let folder = format!("buckets/{BUCKET}/packed");
    for name in ["gptq_act_order", "packed_mixed"] {
        write_case(&cluster.sandbox, "quantised", name, &folder);
        let server = CheckpointServer::start(&cluster.sandbox.path(&folder));
        let url = format!("{}/folder", server.url());
        let result = cluster
            .register(&url, &["--trust-nodes", "--replace"])
            .expect(0);
        let local = cluster
            .sandbox
            .run(&["model", "register", &folder, "--name", name, "--json"]);
        assert_eq!(
            result.json()["model_id"],
            local.expect(0).json()["model_id"]
        );
    }
    write_case(&cluster.sandbox, "quantised", "lora", "base");
    let server = CheckpointServer::start(&cluster.sandbox.path("adapter"));
    let refused = cluster
        .register(&format!("{}/folder", server.url()), &[])
        .expect(2);
    assert_stderr_contains(&refused, &["holds an adapter", "without --coordinator"]);
}

#[test]
#[ignore = "long: registers on a cluster with another option"]
fn nodes_register_any_number_of_groups() {
    let cluster = Cluster::start();
    let _node = cluster.start_node("only", None, &[]);
    for count in ["1", "3"] {
        let flags = ["--groups", count];
        let result = cluster
            .register(
                &cluster.folder_url(),
                &[&["--trust-nodes", "--replace"], &flags[..]].concat(),
            )
            .expect(0)
            .json();
        let record = cluster.sandbox.path(&format!(
            "home/checked/{}",
            result["model_id"].as_str().unwrap()
        ));
        assert!(
            !record.exists(),
            "the nodes checked the bounds, not this machine"
        );
        let source = format!("buckets/{BUCKET}/tiny");
        let local = ["model", "register", &source, "--name", count, "--json"];
        let local = cluster.sandbox.run(&[&local[..], &flags].concat());
        assert_eq!(
            result["model_id"],
            local.expect(0).json()["model_id"],
            "{count} groups"
        );
    }
}

#[test]
#[ignore = "long: registers on a cluster with another option"]
fn nodes_measure_a_sample_and_then_the_full_text_if_it_is_poor() {
    let options = Options {
        stored: tiny::WeightFormat::F32,
        layers: 2,
        ..Options::for_family(Family::Llama)
    };
    let cluster = Cluster::start_with(Family::Llama, options);
    let sandbox = &cluster.sandbox;
    let source = format!("buckets/{BUCKET}/tiny");
    sandbox.write(&format!("{source}/eval.txt"), long_test_text().as_bytes());
    let _node = cluster.start_node("only", None, &[]);
    for is_poor in [false, true] {
        if is_poor {
            write_checkpoint(sandbox, Family::Llama, &options);
            break_quantisation_of_layer_1(sandbox, options.width);
            sandbox.write(
                &format!("{source}/model.safetensors"),
                &sandbox.read("float/model.safetensors"),
            );
        }
        let server = cluster.start_mirror();
        let flags = [
            "--replace",
            "--accept-low-fidelity",
            "--test-text",
            "sample",
        ];
        let url = format!("{}/folder", server.url());
        let result = cluster
            .register(&url, &[&flags[..], &["--trust-nodes"]].concat())
            .expect(0)
            .json();
        let local = ["model", "register", &source, "--name", "local", "--json"];
        let local = sandbox.run(&[&local[..], &flags].concat()).expect(0).json();
        assert_eq!(result["model_id"], local["model_id"]);
        assert_eq!(result["fidelity"]["tokens"].as_u64() > Some(1020), is_poor);
    }
}

#[test]
#[ignore = "long: the journeys cover its main path"]
fn nodes_give_a_sliced_mixture_of_experts_its_local_id() {
    assert_nodes_give_the_local_id(tiny::Variant::GptOss, "--slice-weights=30000");
}

#[test]
#[ignore = "long: the journeys cover its main path"]
fn nodes_give_gemma4_and_deepseek_their_local_ids() {
    assert_nodes_give_the_local_id(tiny::Variant::Gemma4, "--slice-weights=1000000");
    assert_nodes_give_the_local_id(tiny::Variant::Gemma4Moe, "--slice-weights=1000000");
    assert_nodes_give_the_local_id(tiny::Variant::DeepSeekV3, "--slice-weights=16000");
}

fn assert_nodes_give_the_local_id(variant: tiny::Variant, slices: &str) {
    let cluster = Cluster::start_with(Family::Llama, Options::for_family(Family::Llama));
    let sandbox = &cluster.sandbox;
    let source = format!("buckets/{BUCKET}/tiny");

    variant
        .write(&sandbox.path(&source), 1, &variant.options())
        .unwrap();
    let server = cluster.start_mirror();
    let _node = cluster.start_node("only", None, &[]);

    let precision = "--precision=extended";
    let url = format!("{}/folder", server.url());
    let result = cluster
        .register(&url, &[slices, precision, "--trust-nodes"])
        .expect(0);
    let local = [
        "model",
        "register",
        &source,
        "--name=local",
        "--json",
        slices,
        precision,
    ];
    let local = sandbox.run(&local).expect(0);
    assert_eq!(result.json()["model_id"], local.json()["model_id"]);
}

#[test]
#[ignore = "long: registers on a cluster with another option"]
fn nodes_register_at_a_higher_security_level() {
    let cluster = Cluster::start();
    let _node = cluster.start_node("only", None, &[]);
    let result = cluster.register(
        &cluster.folder_url(),
        &["--trust-nodes", "--security", "128"],
    );
    let source = format!("buckets/{BUCKET}/tiny");
    let local = cluster.sandbox.run(&[
        "model",
        "register",
        &source,
        "--name",
        "local",
        "--security",
        "128",
        "--json",
    ]);
    assert_eq!(
        result.expect(0).json()["model_id"],
        local.expect(0).json()["model_id"]
    );
}

#[test]
#[ignore = "long: one of several faults during a registration"]
fn three_nodes_match_local_registration_when_one_is_killed() {
    let cluster = Cluster::start();
    let proxies = [
        cluster.start_mirror(),
        cluster.start_mirror(),
        cluster.start_mirror(),
    ];
    proxies[0].behaviour().stall_after = Some(0);
    proxies[1].behaviour().truncate_at = Some(5000);
    let mut victim = cluster.start_node("doomed", Some(&proxies[0]), &[]);
    let _others = [
        cluster.start_node("second", Some(&proxies[1]), &[]),
        cluster.start_node("third", Some(&proxies[2]), &[]),
    ];
    let register = cluster.spawn_register(HUB_SOURCE);
    proxies[0].wait_until_stalled();
    victim.kill();
    let output = cluster.wait_for_output(register).expect(0);
    assert_stderr_contains(&output, &["node doomed", "lost its connection"]);
    let result = output.json();
    assert_eq!(result["results"], 2 * TASK_COUNT);
    assert_eq!(result["source"], format!("{HUB_SOURCE}@{COMMIT}"));
    assert!(
        cluster.server.behaviour().weight_bytes_sent < 10_000,
        "the command reads headers only"
    );
    assert_eq!(result["model_id"], cluster.local_model_id(HUB_SOURCE));

    // The published files give the same proof bytes as a local run, and are the same files that
    // `model push` publishes.
    let prove = [
        "prove",
        "--model",
        "alone/models/tiny",
        "--ids",
        "3,1,4",
        "--max-tokens",
        "2",
        "--out",
    ];
    cluster
        .sandbox
        .run(&[&prove[..], &["alone.obk"]].concat())
        .expect(0);
    cluster
        .sandbox
        .run(
            &[
                &prove[..],
                &["cluster.obk", "--coordinator", &cluster.address],
            ]
            .concat(),
        )
        .expect(0);
    assert!(cluster.sandbox.read("alone.obk") == cluster.sandbox.read("cluster.obk"));
    assert_stderr_contains(
        &cluster.register(HUB_SOURCE, &["--groups=3"]).expect(2),
        &["published in this cluster already", "--replace"],
    );
    let pushed = cluster
        .sandbox
        .run(&["model", "push", "alone/models/tiny"])
        .expect(0);
    assert!(
        pushed
            .stdout
            .contains(&format!("({} bytes)", result["bytes"])),
        "{}",
        pushed.stdout
    );
}

#[test]
#[ignore = "long: the stand-in GPU interprets several proofs"]
fn the_gpu_nodes_of_one_machine_share_the_tasks_until_a_second_machine_checks_them() {
    const FILES: usize = 3;
    const NODES: [&str; 4] = ["box", "box-2", "box-3", "box-4"];
    let Some(machine) = stand_in() else { return };
    let options = Options {
        shards: FILES,
        ..Options::for_family(Family::Llama)
    };
    let cluster = Cluster::start_with(Family::Llama, options);
    let home = TestHome::empty();
    home.share_kernel_cache();
    // A file in the calibration model's place spares the stand-in the nodes' trials.
    home.write("home/cache/calibration", b"");
    let invite = ["token", "create", "--uses", "4", "--json"];
    let invite = cluster.sandbox.run(&invite).expect(0).json();
    let join = [
        "node",
        "join",
        "--name",
        "box",
        "--device",
        "cuda:all",
        "--gpu-only",
    ];
    let mut join = isolate_environment(home.command(&join));
    join.env("OBELYSK_TOKEN", invite["token"].as_str().unwrap());
    let libraries = machine.with(Setting::Gpus, NODES.len()).prepare(&mut join);
    let _process = Running::new(
        join.stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    NODES.iter().for_each(|name| cluster.wait_for_node(name));
    let launches = |gpu| Counts::read(libraries.path()).get(&format!("launches on GPU {gpu}"));
    let launches_before: Vec<u64> = (0..NODES.len()).map(launches).collect();

    // A task downloads one tensor at a time, so each stalled request is a task that is running.
    cluster.server.behaviour().stall_after = Some(0);
    let register = cluster.spawn_register(&cluster.folder_url());
    let started = Instant::now();
    while cluster.server.behaviour().stalled_requests < FILES {
        assert!(started.elapsed() < TIMEOUT, "the tasks do not overlap");
        std::thread::sleep(Duration::from_millis(20));
    }
    cluster.server.behaviour().stall_after = None;
    let output = cluster.wait_for_output(register).expect(0);
    assert_stderr_contains(&output, &["only one machine", "not a dishonest machine"]);
    let result = output.json();
    let tasks = TASK_COUNT + 1;
    assert_eq!(
        [&result["tasks"], &result["single_machine_tasks"]],
        [tasks; 2]
    );
    assert_eq!(result["results"], 2 * tasks);
    let model_id = cluster.local_model_id_of_folder();
    assert_eq!(result["model_id"], model_id);
    // Two nodes build each of the two trees.
    assert!((0..NODES.len()).all(|gpu| launches(gpu) > launches_before[gpu]));
    let server = cluster.server.behaviour();
    let weights = server
        .files
        .iter()
        .filter(|(name, _)| name.ends_with(".safetensors"));
    let checkpoint_bytes: usize = weights.map(|(_, bytes)| bytes.len()).sum();
    // One download for each result, and the headers for the command.
    assert!(
        server.weight_bytes_sent < 2 * checkpoint_bytes + 100,
        "{}",
        server.weight_bytes_sent
    );
    drop(server);

    let _other = cluster.start_node("other", None, &[]);
    // The node is listed before it has offered to take tasks.
    let started = Instant::now();
    loop {
        let result = cluster
            .register(&cluster.folder_url(), &["--replace"])
            .expect(0)
            .json();
        assert_eq!(result["model_id"], model_id);
        if result["single_machine_tasks"] == 0 {
            break;
        }
        assert!(started.elapsed() < TIMEOUT, "{result}");
    }
}

#[test]
#[ignore = "long: one of several faults during a registration"]
fn detached_registrations_run_side_by_side_and_outlive_the_coordinator() {
    let mut cluster = Cluster::start();
    let source = cluster.folder_url();
    let detach = |name: &str| {
        let line = format!(
            "model register {source} --name {name} --coordinator {} --trust-nodes --detach --json",
            cluster.address
        );
        let output = cluster.command(&Vec::from_iter(line.split(' '))).output();
        let job = RunOutput::from(output.unwrap()).expect(0).json()["job"].take();
        job.as_str().unwrap().to_owned()
    };
    let [job, second, other] = ["tiny", "second", "unwanted"].map(detach);
    assert_eq!(detach("tiny"), job);
    assert_stderr_contains(&cluster.register(&source, &[]).expect(3), &["already"]);
    cluster.sandbox.run(&["job", "cancel", &other]).expect(0);

    cluster.server.behaviour().stall_after = Some(REQUESTS_FOR_TWO_SEGMENTS / 2);
    let _node = cluster.start_node("only", None, &[]);
    cluster.server.wait_until_stalled();
    cluster.coordinator.kill();
    cluster.coordinator.exit_code();
    cluster.server.behaviour().stall_after = None;
    cluster.coordinator =
        start_coordinator(&cluster.sandbox, cluster.address.split('#').next().unwrap()).0;
    let run = |args: &[&str]| cluster.sandbox.run(&[args, &["--json"]].concat());
    let done = run(&["job", "wait", &job, "--timeout", "5m"])
        .expect(0)
        .json();
    assert_eq!(done["kind"], "register");
    assert_eq!(done["model"], cluster.local_model_id_of_folder());
    let second = run(&["job", "wait", &second, "--timeout", "5m"]).expect(0);
    assert_eq!(second.json()["model"], done["model"]);
    run(&["job", "wait", &other]).expect(3);
    let fetch = run(&["job", "fetch", &job, "--out", "p.obk"]).expect(2);
    assert_stderr_contains(&fetch, &["no proof to fetch"]);
    let bill = run(&["client", "usage"]).json();
    assert!(bill[0]["cpu_seconds"].as_f64() > Some(0.0), "{bill}");
    let prove = "prove --model tiny --ids 3,1 --max-tokens 1 --out p.obk --coordinator";
    run(&Vec::from_iter(prove.split(' ').chain([&*cluster.address]))).expect(0);
}

#[test]
fn a_node_with_a_wrong_result_is_outvoted_and_named() {
    let cluster = Cluster::start();
    let damaged_mirror = cluster.start_mirror();
    for (_, bytes) in damaged_mirror
        .behaviour()
        .files
        .iter_mut()
        .filter(|(name, _)| name.ends_with(".safetensors"))
    {
        *bytes.iter_mut().nth_back(1).unwrap() ^= 1;
    }
    let _nodes = [
        cluster.start_node("wrong", Some(&damaged_mirror), &[]),
        cluster.start_node("right", None, &[]),
    ];
    let undecided = cluster
        .register(&cluster.folder_url(), &["--wait", "5"])
        .expect(3);
    assert_stderr_contains(
        &undecided,
        &[
            "too few nodes for hashing",
            "has given its result",
            "add nodes",
        ],
    );
    let _third = cluster.start_node("third", None, &[]);
    let output = cluster.register(&cluster.folder_url(), &[]).expect(0);
    assert_stderr_contains(
        &output,
        &[
            "node wrong (",
            "gave a wrong result when hashing",
            "node evict",
        ],
    );
    assert_eq!(output.json()["wrong_nodes"].as_array().unwrap().len(), 1);
    assert_eq!(
        output.json()["model_id"],
        cluster.local_model_id_of_folder()
    );
    let nodes = cluster.sandbox.run(&["node", "list", "--json"]).json();
    for node in nodes.as_array().unwrap() {
        let is_quarantined = node["state"] == "quarantined";
        assert_eq!(is_quarantined, node["name"] == "wrong", "{nodes}");
    }
}

#[test]
#[ignore = "long: one of several faults during a registration"]
fn finished_layers_survive_client_and_coordinator_restarts() {
    let mut cluster = Cluster::start();
    let _nodes = [
        cluster.start_node("first", None, &[]),
        cluster.start_node("second", None, &[]),
    ];
    cluster.server.behaviour().stall_after = Some(REQUESTS_FOR_TWO_SEGMENTS);
    let mut register = cluster.spawn_register(&cluster.folder_url());
    cluster.server.wait_until_stalled();
    register.kill();

    // The second command is running when the coordinator is killed.
    let register = cluster.spawn_register(&cluster.folder_url());
    let started = Instant::now();
    while !String::from_utf8_lossy(&cluster.sandbox.read("stderr")).contains("resuming") {
        assert!(
            started.elapsed() < Duration::from_secs(60),
            "the command did not resume"
        );
        std::thread::sleep(Duration::from_millis(50));
    }
    cluster.coordinator.kill();
    cluster.coordinator.exit_code();
    cluster.server.behaviour().stall_after = None;
    cluster.coordinator =
        start_coordinator(&cluster.sandbox, cluster.address.split('#').next().unwrap()).0;
    let output = cluster.wait_for_output(register).expect(0);
    assert_stderr_contains(&output, &["lost the coordinator"]);
    // Two nodes compute each task. Two hashing tasks and two calibration tasks are not repeated.
    assert_eq!(
        output.json()["results"],
        2 * (TASK_COUNT - 4),
        "two files and two segments were finished before"
    );
    assert_eq!(
        output.json()["model_id"],
        cluster.local_model_id_of_folder()
    );
}

#[test]
#[ignore = "long: one of several faults during a registration"]
fn a_checkpoint_that_changes_ends_the_run_and_can_be_restored() {
    let cluster = Cluster::start();
    let _nodes = [
        cluster.start_node("first", None, &[]),
        cluster.start_node("second", None, &[]),
    ];
    cluster.server.behaviour().stall_after = Some(REQUESTS_FOR_TWO_SEGMENTS);
    let register = cluster.spawn_register(&cluster.folder_url());
    cluster.server.wait_until_stalled();
    cluster.server.behaviour().etag = "second".to_owned();
    cluster.server.behaviour().stall_after = None;
    assert_stderr_contains(
        &cluster.wait_for_output(register).expect(2),
        &["has changed on the server", "another ETag", "restore it"],
    );

    // Changed bytes with an unchanged ETag are detected by their digests.
    let flip_weight_bits = || {
        let mut behaviour = cluster.server.behaviour();
        let weights = behaviour
            .files
            .iter_mut()
            .filter(|(name, _)| name.ends_with(".safetensors"));
        weights.for_each(|(_, bytes)| {
            bytes
                .iter_mut()
                .skip(4096)
                .step_by(64)
                .for_each(|byte| *byte ^= 1)
        });
    };
    cluster.server.behaviour().etag = "first".to_owned();
    flip_weight_bits();
    assert_stderr_contains(
        &cluster.register(&cluster.folder_url(), &[]).expect(2),
        &["error:", "have another digest"],
    );
    flip_weight_bits();
    let result = cluster
        .register(&cluster.folder_url(), &[])
        .expect(0)
        .json();
    assert_eq!(result["results"], 2 * (TASK_COUNT - 4));
    assert_eq!(result["model_id"], cluster.local_model_id_of_folder());
}

#[test]
fn a_commit_that_disappears_from_the_hub_is_reported() {
    let cluster = Cluster::start();
    let _nodes = [
        cluster.start_node("first", None, &[]),
        cluster.start_node("second", None, &[]),
    ];
    cluster.server.behaviour().stall_after = Some(0);
    let register = cluster.spawn_register(HUB_SOURCE);
    cluster.server.wait_until_stalled();
    cluster.server.behaviour().commit = "f".repeat(40);
    cluster.server.behaviour().stall_after = None;
    assert_stderr_contains(
        &cluster.wait_for_output(register).expect(2),
        &[&format!("{HUB_SOURCE}@{COMMIT} no longer has it")],
    );
}

#[test]
#[ignore = "long: one of several faults during a registration"]
fn a_node_with_a_full_disk_is_reported_and_registration_succeeds() {
    let cluster = Cluster::start();
    let proxy = cluster.start_mirror();
    proxy.behaviour().stall_after = Some(0);
    let _nodes = [
        cluster.start_node("full", Some(&proxy), &[]),
        cluster.start_node("second", None, &[]),
        cluster.start_node("third", None, &[]),
    ];
    let register = cluster.spawn_register(&cluster.folder_url());
    proxy.wait_until_stalled();
    // Every write to this device fails for lack of space. The node's next output goes there.
    std::os::unix::fs::symlink(
        "/dev/full",
        cluster.sandbox.path("home/nodes/full/tasks/scratch/stream"),
    )
    .unwrap();
    proxy.behaviour().stall_after = None;
    let output = cluster.wait_for_output(register).expect(0);
    assert_stderr_contains(
        &output,
        &["node full (", "No space left", "free space on that disk"],
    );
    assert_eq!(
        output.json()["model_id"],
        cluster.local_model_id_of_folder()
    );
}

#[test]
#[ignore = "long: the journeys cover its main path"]
fn one_node_is_enough_only_if_trusted_and_reads_a_bucket_without_its_key() {
    let cluster = Cluster::start();
    // A node that does not fetch models opens no task stream.
    cluster.sandbox.register_toy("toy", 5);
    let _nodes = [
        cluster.start_node("only", None, &[]),
        cluster.start_node("other", None, &["--model", "toy"]),
    ];
    let refused = cluster
        .register(&cluster.folder_url(), &["--wait", "1"])
        .expect(3);
    assert_stderr_contains(
        &refused,
        &[
            "two different nodes",
            "only (",
            "1 without registration tasks",
            "--fetch-models 0",
            "--trust-nodes",
        ],
    );
    assert!(
        cluster.server.behaviour().weight_bytes_sent < 10_000,
        "no work should have started"
    );

    let runtime = tokio::runtime::Runtime::new().unwrap();
    let Some(bucket) =
        runtime.block_on(BucketServer::start(&cluster.sandbox.path("buckets"), None))
    else {
        return;
    };
    let mut command = cluster.register_command(&format!("s3://{BUCKET}/tiny"), &["--trust-nodes"]);
    command
        .env("AWS_ENDPOINT_URL_S3", bucket.endpoint())
        .env("AWS_ACCESS_KEY_ID", KEY_ID)
        .env("AWS_SECRET_ACCESS_KEY", SECRET);
    let output =
        RunOutput::from(command.env_remove("AWS_SESSION_TOKEN").output().unwrap()).expect(0);
    assert_stderr_contains(&output, &["the secret key stays here", "nothing checks"]);
    assert_eq!(output.json()["results"], TASK_COUNT);
    assert_eq!(
        output.json()["model_id"],
        cluster.local_model_id_of_folder()
    );
}

#[test]
fn tied_embeddings_and_learned_positions_match_local_registration() {
    let cluster = Cluster::start_with(Family::Gpt2, Options::for_family(Family::Gpt2));
    let _node = cluster.start_node("only", None, &[]);
    let result = cluster
        .register(&cluster.folder_url(), &["--trust-nodes"])
        .expect(0)
        .json();
    assert_eq!(result["model_id"], cluster.local_model_id_of_folder());
}

#[test]
#[ignore = "slow"]
fn the_hub_token_reaches_nodes_only_on_request() {
    let cluster = Cluster::start_with(
        Family::Llama,
        Options {
            layers: 1,
            ..Options::for_family(Family::Llama)
        },
    );
    let proxy = cluster.start_mirror();
    let _node = cluster.start_node("only", Some(&proxy), &[]);
    let command = |extra_args: &[&str]| {
        let mut command =
            cluster.register_command(HUB_SOURCE, &[&["--trust-nodes"], extra_args].concat());
        command.env("HF_TOKEN", "hf_hush");
        command
    };
    // Runs the command until the node has hashed the weights and requests a tensor. Returns the
    // command's stderr.
    let run_until_first_tensor = |extra_args: &[&str]| {
        proxy.behaviour().stall_after = Some(0);
        let register = Running::new(
            command(extra_args)
                .stderr(File::create(cluster.sandbox.path("stderr")).unwrap())
                .spawn()
                .unwrap(),
        );
        proxy.wait_until_stalled();
        drop(register);
        String::from_utf8(cluster.sandbox.read("stderr")).unwrap()
    };
    let storage = cluster.start_mirror();
    cluster.server.behaviour().token = Some("hf_hush".to_owned());
    assert_stderr_contains(
        &RunOutput::from(command(&[]).output().unwrap()).expect(2),
        &["only with your access token", "--share-hub-token"],
    );

    cluster.server.behaviour().storage = Some(storage.address);
    assert!(
        run_until_first_tensor(&["--share-hub-token"]).contains("your access token stays here")
    );
    assert_eq!(
        proxy.behaviour().authorised_requests + storage.behaviour().authorised_requests,
        0
    );

    cluster.server.behaviour().storage = None;
    proxy.behaviour().stall_after = None;
    let output = RunOutput::from(command(&["--share-hub-token"]).output().unwrap()).expect(0);
    assert_stderr_contains(&output, &["the nodes get your hub access token"]);
    assert!(proxy.behaviour().authorised_requests > 0 && !output.stderr.contains("hf_hush"));
}

#[test]
#[ignore = "long: one of several faults during a registration"]
fn a_registration_outlasts_the_hubs_anonymous_quota_and_its_links() {
    let options = Options {
        layers: 1,
        ..Options::for_family(Family::Llama)
    };
    let cluster = Cluster::start_with(Family::Llama, options);
    let storage = cluster.start_mirror();
    let sign_with = |signature: &str| {
        for server in [&cluster.server, &storage] {
            server.behaviour().signature = Some(signature.to_owned());
        }
    };
    sign_with("first");
    cluster.server.behaviour().limits_anonymous = true;
    cluster.server.behaviour().storage = Some(storage.address);
    storage.behaviour().needs_bounded_ranges = true;
    storage.behaviour().stall_after = Some(0);
    let _node = cluster.start_node("only", None, &[]);
    let create_file = |name| File::create(cluster.sandbox.path(name)).unwrap();
    let mut command = cluster.register_command(HUB_SOURCE, &["--trust-nodes"]);
    command
        .env("HF_TOKEN", "hf_hush")
        .stdout(create_file("stdout"))
        .stderr(create_file("stderr"));
    let mut register = Running::new(command.spawn().unwrap());

    // The node's link expires in the middle of a task.
    storage.wait_until_stalled();
    sign_with("second");
    storage.behaviour().stall_after = None;
    let started = Instant::now();
    while register.is_running() && started.elapsed() < Duration::from_secs(300) {
        std::thread::sleep(Duration::from_millis(100));
    }
    let output = cluster.wait_for_output(register).expect(0);
    assert_stderr_contains(
        &output,
        &[
            "your access token stays here",
            "HTTP 403",
            "repeated with a new one",
        ],
    );
    assert_eq!(storage.behaviour().authorised_requests, 0);
}

#[test]
fn unsupported_cluster_registrations_are_refused_before_any_work() {
    let cluster = Cluster::start_with(Family::Qwen3, Options::for_family(Family::Qwen3));
    assert_stderr_contains(
        &cluster.register(HUB_SOURCE, &["--hidden"]).expect(2),
        &["every node would read the whole checkpoint"],
    );
    assert_stderr_contains(
        &cluster
            .register(HUB_SOURCE, &["--weights", "int8"])
            .expect(2),
        &["int16 weights only"],
    );
    assert_stderr_contains(
        &cluster.register("buckets", &[]).expect(2),
        &["nodes cannot download"],
    );
    let with_password = cluster.folder_url().replace("//", "//user:hush@");
    assert!(
        !cluster
            .register(&with_password, &[])
            .expect(2)
            .stderr
            .contains("hush")
    );
    cluster.server.behaviour().ignores_ranges = true;
    for source in [HUB_SOURCE, &cluster.folder_url()] {
        assert_stderr_contains(
            &cluster.register(source, &[]).expect(2),
            &["ignores byte ranges", "supports Range requests"],
        );
    }
}

#[test]
#[ignore = "long: the journeys cover its main path"]
fn nodes_choose_the_finer_options_and_suppress_tokens_as_one_machine_does() {
    let options = Options {
        layers: 1,
        stored: WeightFormat::F32,
        ..Options::for_family(Family::Llama)
    };
    let cluster = Cluster::start_with(Family::Llama, options);
    let sandbox = &cluster.sandbox;
    let folder = format!("buckets/{BUCKET}/tiny");
    std::os::unix::fs::symlink(sandbox.path(&folder), sandbox.path("float")).unwrap();
    overwrite_tensor(sandbox, "model.embed_tokens.weight", &[300.0]);
    let settings = br#"{ "eos_token_id": 4, "suppress_tokens": [0, 70] }"#;
    sandbox.write("float/generation_config.json", settings);
    let server = cluster.start_mirror();
    let _node = cluster.start_node("node", None, &[]);
    let source = format!("{}/folder", server.url());
    let published = cluster
        .register(&source, &["--try-finer", "--trust-nodes"])
        .expect(0);
    assert_stderr_contains(
        &published,
        &["keeping --basis rotated", "never be generated"],
    );
    let local = register(sandbox, "local", &["--try-finer"]).expect(0);
    assert_eq!(published.json()["model_id"], local.json()["model_id"]);
}
