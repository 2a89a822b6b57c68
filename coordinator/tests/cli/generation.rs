//! Tests generation on the nodes for clients that have no weights. Each node runs one stage of the
//! pipeline, which is its share of consecutive layers. Tokens and proof bytes must match a local
//! run, even when nodes or the coordinator fail.

mod on_gpu;

use crate::endpoint::{Server, chat_request};
use crate::faults::wait_until;
use crate::nodes::{Running, coordinator_with, node, token};
use crate::toy::{RunOutput, TestHome};
use obelysk_model::tiny::{self, Family, Options, Variant};
use obelysk_node::identity::Credential;
use obelysk_node::service::Dialer;
use obelysk_node::service::generate::{self, Prompt, Request, Update};
use serde_json::{Value, json};

const SETTINGS: &[u8] = b"retry_pause_ms = 10\n";
/// Detects lost peers sooner. On a busy machine it also drops healthy ones, which changes the
/// placement.
const FAILOVER_SETTINGS: &[u8] = b"idle_timeout_ms = 3000\nretry_pause_ms = 10\n";
/// Segments of the test model: the embedding, four layers and the head.
const SEGMENTS: u64 = 6;

/// Creates a home folder with a four-layer decoder registered as `tiny`.
fn registrar_home(seed: u64) -> TestHome {
    let sandbox = TestHome::empty();
    std::fs::create_dir(sandbox.path("source")).unwrap();
    let options = Options {
        layers: 4,
        positions: 256,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &sandbox.path("source"), seed, &options).unwrap();
    register_source(sandbox)
}

fn register_source(sandbox: TestHome) -> TestHome {
    // Short texts keep registration quick.
    sandbox.write(
        "source/calibration.txt",
        b"Once upon a time there was a small model, which told a story.",
    );
    sandbox.write(
        "source/eval.txt",
        b"The story was short, and it was about a small model.",
    );
    sandbox
        .run(&["model", "register", "source", "--name", "tiny"])
        .expect(0);
    sandbox
}

/// A coordinator that starts without a model, its nodes, and a client that has nothing but its
/// credential.
struct Cluster {
    coordinator_home: TestHome,
    client: TestHome,
    coordinator: Running,
    address: String,
    nodes: Vec<(Running, TestHome)>,
}

impl Cluster {
    fn start(settings: &[u8]) -> Self {
        let coordinator_home = TestHome::empty();
        let client = TestHome::empty();
        coordinator_home.write("settings.toml", settings);
        let (coordinator, address) = coordinator_with(
            &coordinator_home,
            &["--config", "settings.toml", "--metrics-listen", "none"],
        );
        std::fs::create_dir(client.path("home")).unwrap();
        coordinator_home
            .run(&[
                "client",
                "create",
                "laptop",
                "--out",
                client.path("home/client.toml").to_str().unwrap(),
            ])
            .expect(0);
        Self {
            coordinator_home,
            client,
            coordinator,
            address,
            nodes: Vec::new(),
        }
    }

    fn add_node(&mut self, sandbox: TestHome) {
        let name = format!("node{}", self.nodes.len());
        self.nodes.push((
            node(&sandbox, &token(&self.coordinator_home), &["--name", &name]),
            sandbox,
        ));
    }

    fn push_model(&self, registrar: &TestHome) {
        let admin = self.coordinator_home.path("home/coordinator/admin.toml");
        registrar
            .run(&["model", "push", "tiny", "--admin", admin.to_str().unwrap()])
            .expect(0);
    }

    /// Waits until `nodes` nodes have loaded their shares, and returns the shares.
    fn wait_for_placement(&self, nodes: usize) -> Vec<Value> {
        let mut shares = Vec::new();
        wait_until("the nodes load their layers", || {
            shares = self
                .coordinator_home
                .run(&["top", "--count", "1", "--json"])
                .expect(0)
                .json()["placement"]
                .as_array()
                .unwrap()
                .clone();
            let loaded: u64 = shares
                .iter()
                .map(|share| share["loaded"].as_u64().unwrap())
                .sum();
            shares.len() == nodes
                && loaded == SEGMENTS
                && shares.iter().all(|share| share["segments"] != 0)
        });
        shares
    }

    fn run(&self, args: &[&str]) -> RunOutput {
        self.client.run(
            &[
                args,
                &["--model", "tiny", "--coordinator", &self.address, "--json"],
            ]
            .concat(),
        )
    }

    fn restart_coordinator(&mut self) {
        self.coordinator.kill();
        self.coordinator.exit_code();
        let listen = self.address.split_once('#').unwrap().0;
        let mut serve = self.coordinator_home.command(&[
            "coordinator",
            "serve",
            "--config",
            "settings.toml",
            "--metrics-listen",
            "none",
        ]);
        serve
            .args(["--listen", listen])
            .stdout(std::process::Stdio::null())
            .stderr(std::process::Stdio::null());
        self.coordinator = Running::new(serve.spawn().unwrap());
    }
}

/// Returns whether the job had a phase of forward work items, which compute the segments'
/// activations.
fn used_forward_items(proved: &Value) -> bool {
    proved["phases"]
        .as_array()
        .unwrap()
        .iter()
        .any(|phase| phase["name"] == "forward")
}

#[test]
fn a_client_without_weights_gets_the_same_tokens_and_proofs_as_a_local_run() {
    let registrar = registrar_home(1);
    let mut cluster = Cluster::start(SETTINGS);
    (0..2).for_each(|_| cluster.add_node(TestHome::empty()));
    cluster.push_model(&registrar);

    // The layers are loaded before any job starts, on the nodes that the placement lists.
    for share in cluster.wait_for_placement(2) {
        let name = share["node_name"].as_str().unwrap();
        let (_, sandbox) = &cluster.nodes[name["node".len()..].parse::<usize>().unwrap()];
        let folder = sandbox.path(&format!(
            "home/nodes/{name}/models/id-{}",
            &share["model"].as_str().unwrap()[..32]
        ));
        assert!(
            folder
                .join(format!(
                    "segment-{:04}.bin",
                    share["first_segment"].as_u64().unwrap()
                ))
                .is_file(),
            "{share}"
        );
    }
    let screen = cluster
        .coordinator_home
        .run(&["top", "--count", "1"])
        .expect(0)
        .stdout;
    assert!(
        screen.contains("embedding") && screen.contains("on disk"),
        "{screen}"
    );

    let batch = b"{\"prompt\": \"Once upon a time\", \"max_tokens\": 5}\n{\"ids\": [7, 8], \"max_tokens\": 2}\n";
    [&registrar, &cluster.client]
        .into_iter()
        .for_each(|sandbox| sandbox.write("batch.jsonl", batch));
    let greedy_args = ["--chat", "--prompt", "Hi", "--max-tokens", "3"];
    let sampled_args = [
        "--batch",
        "batch.jsonl",
        "--temperature",
        "0.8",
        "--seed",
        "5",
        "--ignore-eos",
        "--mode",
        "2",
    ];
    let mut proved = Value::Null;
    for request in [&sampled_args[..], &greedy_args] {
        let prove = [&["prove", "--out", "p.obk"], request].concat();
        registrar
            .run(&[&prove[..], &["--model", "tiny"]].concat())
            .expect(0);
        proved = cluster.run(&prove).expect(0).json();
        assert!(
            cluster.client.read("p.obk") == registrar.read("p.obk"),
            "same bytes"
        );
        assert!(!used_forward_items(&proved), "{proved}");
    }
    let folder = proved["model_folder"].as_str().unwrap();
    cluster
        .client
        .run(&[
            "verify", "p.obk", "--model", folder, "--chat", "--prompt", "Hi",
        ])
        .expect(0);
    assert!(
        crate::toy::folder_contents(folder.as_ref())
            .iter()
            .all(|(name, _)| !name.starts_with("segment")),
        "no weights"
    );
    assert_eq!(
        cluster
            .run(&[&["generate"], &greedy_args[..]].concat())
            .expect(0)
            .json()["ids"],
        proved["ids"]
    );

    let server = Server::start(
        &cluster.client,
        &["--coordinator", &cluster.address, "--batch-wait", "1s"],
    );
    let answer = server.post("/v1/chat/completions", &[], &json!({ "return_token_ids": true, "temperature": 0, "max_tokens": 3, "model": "tiny", "messages": chat_request("Hi")["messages"] })).json();
    assert_eq!(
        answer["choices"][0]["message"]["content"], proved["texts"][0]["completion"],
        "{answer}"
    );
    assert_eq!(
        server.wait_for_proof(answer["obelysk"]["proofs"][0]["id"].as_str().unwrap())["state"],
        "proved"
    );

    let local = cluster
        .client
        .run(&["generate", "--model", folder, "--prompt", "Hi"])
        .expect(2);
    assert!(
        local.stderr.contains("not its weights") && local.stderr.contains("--coordinator"),
        "{}",
        local.stderr
    );
    let unknown = cluster.client.run(&[
        "generate",
        "--model",
        "tinny",
        "--prompt",
        "Hi",
        "--coordinator",
        &cluster.address,
    ]);
    assert!(unknown.expect(2).stderr.contains("it has tiny"));
}

/// Llama 4's layers are sliced, and its shared expert reads the norm of the slice before it.
#[test]
fn slices_of_a_mixture_and_passes_of_a_long_batch_give_the_local_proofs() {
    let registrar = TestHome::empty();
    std::fs::create_dir(registrar.path("source")).unwrap();
    let variant = Variant::Llama4Scout;
    let options = Options {
        layers: 1,
        positions: 600,
        heads: 1,
        kv_heads: 1,
        ..variant.options()
    };
    variant
        .write(&registrar.path("source"), 1, &options)
        .unwrap();
    let registrar = register_source(registrar);
    let mut cluster = Cluster::start(SETTINGS);
    (0..2).for_each(|_| cluster.add_node(TestHome::empty()));
    cluster.push_model(&registrar);
    for (sequences, tokens) in [(9, 511), (2, 5)] {
        let line =
            json!({ "ids": (0..tokens).map(|i| i % 97).collect::<Vec<_>>(), "max_tokens": 2 });
        for sandbox in [&registrar, &cluster.client] {
            sandbox.write(
                "batch.jsonl",
                format!("{line}\n").repeat(sequences).as_bytes(),
            );
        }
        let prove = [
            "prove",
            "--batch",
            "batch.jsonl",
            "--ignore-eos",
            "--out",
            "p.obk",
        ];
        registrar
            .run(&[&prove[..], &["--model", "tiny"]].concat())
            .expect(0);
        cluster.run(&prove).expect(0);
        assert!(
            cluster.client.read("p.obk") == registrar.read("p.obk"),
            "{tokens} tokens"
        );
    }
    let shown = registrar.run(&["model", "show", "tiny", "--tokens", "4608", "--json"]);
    assert!(shown.expect(0).json()["security_bits"].as_f64().unwrap() >= 100.0);
}

#[test]
fn generation_survives_a_killed_stage_and_a_restarted_coordinator() {
    let registrar = registrar_home(2);
    let request = ["--ids", "5,6,7", "--max-tokens", "120", "--ignore-eos"];
    let expected = registrar
        .run(&[&["generate", "--model", "tiny", "--json"], &request[..]].concat())
        .expect(0)
        .json();
    let mut cluster = Cluster::start(FAILOVER_SETTINGS);
    cluster.push_model(&registrar);
    (0..2).for_each(|_| cluster.add_node(TestHome::empty()));
    cluster.wait_for_placement(2);

    let credential = Credential::from_text(
        std::str::from_utf8(&cluster.client.read("home/client.toml")).unwrap(),
    )
    .unwrap();
    let mut dialer = Dialer::new(
        [cluster.address.parse().unwrap()],
        Some(credential.client_identity()),
    );
    let model: obelysk_node::identity::Id<32> =
        expected["model_id"].as_str().unwrap().parse().unwrap();
    let mut request = Request::new(
        model.0,
        vec![Prompt::new(vec![5, 6, 7], 120, None)],
        Vec::new(),
    );
    let mut token_count = 0;
    let mut inject_faults = |update: &Update| {
        token_count += usize::from(matches!(update, Update::Token { .. }));
        match (update, token_count) {
            (Update::Token { .. }, 2) => cluster.nodes[0].0.kill(),
            (Update::Token { .. }, 60) => cluster.restart_coordinator(),
            _ => {}
        }
    };
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .unwrap();
    runtime
        .block_on(generate::generate(
            &mut dialer,
            &mut request,
            &mut inject_faults,
        ))
        .unwrap();
    assert_eq!(
        json!([&[5, 6, 7], &request.prompts[0].completion[..]].concat()),
        expected["ids"]
    );
}

#[test]
fn a_lying_stage_is_quarantined_and_serve_marks_its_answer_as_failed() {
    let honest = registrar_home(3);
    // The dishonest node has the model's registration, but another model's weights.
    let liar = registrar_home(4);
    for (name, bytes) in crate::toy::folder_contents(&honest.path("home/models/tiny")) {
        if !name.starts_with("segment") || !name.ends_with(".bin") {
            liar.write(&format!("home/models/tiny/{name}"), &bytes);
        }
    }
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&honest);
    // The nodes join one at a time, which keeps the liar from being the last stage. With only the
    // head segment, it would send no false activations and could not be identified.
    let mut shares = Vec::new();
    for (count, home) in (1..).zip([liar, TestHome::empty(), TestHome::empty()]) {
        cluster.add_node(home);
        shares = cluster.wait_for_placement(count);
    }
    assert_ne!(shares[2]["node_name"], "node0", "{shares:?}");
    let server = Server::start(
        &cluster.client,
        &["--coordinator", &cluster.address, "--batch-wait", "1s"],
    );
    let mut request = chat_request("Hi");
    request["temperature"] = json!(0);
    let answer = server.post("/v1/chat/completions", &[], &request).json();
    let proof = server.wait_for_proof(answer["obelysk"]["proofs"][0]["id"].as_str().unwrap());
    assert_eq!(proof["state"], "failed", "{proof}");
    let nodes = cluster
        .coordinator_home
        .run(&["node", "list", "--json"])
        .expect(0)
        .json();
    let quarantined = nodes
        .as_array()
        .unwrap()
        .iter()
        .filter(|node| node["state"] == "quarantined");
    assert_eq!(
        quarantined.map(|node| &node["name"]).collect::<Vec<_>>(),
        ["node0"],
        "{nodes}"
    );

    // The other nodes take over its layers.
    let answer = server.post("/v1/chat/completions", &[], &request).json();
    assert_eq!(
        server.wait_for_proof(answer["obelysk"]["proofs"][0]["id"].as_str().unwrap())["state"],
        "proved"
    );
}

#[test]
fn a_request_that_no_node_can_serve_fails_with_the_cause() {
    let cluster = Cluster::start(b"wait_deadline_ms = 500\n");
    cluster.push_model(&registrar_home(5));
    let output = cluster.run(&["generate", "--prompt", "Hi"]).expect(3);
    assert!(
        output.stdout.contains("none is connected") || output.stderr.contains("none is connected"),
        "{}{}",
        output.stdout,
        output.stderr
    );
}
