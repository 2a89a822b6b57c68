//! Tests generation and scoring on the nodes for clients that have no weights. Each node runs one
//! stage of the pipeline, which is its share of consecutive layers. Tokens, scores and proof bytes
//! must match a local run, even when nodes or the coordinator fail.

mod backlog;
mod blame;
mod credentials;
mod decodings;
mod drains;
mod every_command;
mod gpu_machine;
mod long_texts;
mod on_gpu;
mod out_of_range;
mod prefix_cache;
mod products;
mod rented;
mod replicas;
mod top_p;
pub mod weight_sources;

use crate::endpoint::{Server, chat_request};
use crate::faults::wait_until;
use crate::nodes::{Running, coordinator_with, node, token};
use crate::toy::{RunOutput, Snapshot, TestHome};
use obelysk_model::infer::int16::score::{GivenCompletion, measure};
use obelysk_model::{StoredModel, WeightSource};
use obelysk_net::identity::Credential;
use obelysk_net::service::Dialer;
use obelysk_net::service::accounts::{self, Usage};
use obelysk_net::service::generate::{self, Prompt, Request, Update};
use obelysk_net::service::score::{self, Scoring};
use obelysk_net::transport::ClientIdentity;
use obelysk_protocol::transcript::Blake2s;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_test_models::tiny::{self, Family, Options, Variant};
use serde_json::{Value, json};
use std::process::Stdio;
use std::sync::LazyLock;
use std::time::Duration;

const SETTINGS: &[u8] = b"retry_pause_ms = 10\n";
/// Detects lost peers sooner. On a busy machine it also drops healthy ones, which changes the
/// placement.
const FAILOVER_SETTINGS: &[u8] = b"idle_timeout_ms = 3000\nretry_pause_ms = 10\n";
/// Segments of the test model: the embedding, four layers and the head.
const SEGMENTS: u64 = 6;
/// With this flag no node can hold the model, so that every node becomes a stage.
const SMALL_STAGE: &str = "--stage-bytes=1";
/// Each query of the placement starts a process, which takes CPU time from the nodes.
const PLACEMENT_POLL: Duration = Duration::from_millis(100);

/// Creates a home folder with a decoder of four layers in three groups, registered as `tiny`. All
/// tests share one registration.
fn registrar_home() -> TestHome {
    static SHARED: LazyLock<Snapshot> = LazyLock::new(|| Snapshot::of(&register_decoder(3)));
    SHARED.restore()
}

fn register_decoder(seed: u64) -> TestHome {
    register_source_with(decoder_source(seed), &["--groups", "3"])
}

fn decoder_source(seed: u64) -> TestHome {
    let sandbox = TestHome::empty();
    std::fs::create_dir(sandbox.path("source")).unwrap();
    let options = Options {
        layers: 4,
        positions: 256,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &sandbox.path("source"), seed, &options).unwrap();
    sandbox
}

fn model_id(registrar: &TestHome) -> [u8; 32] {
    let folder = ModelFolder::open::<Blake2s>(&registrar.path("home/models/tiny"));
    folder.unwrap().id
}

fn register_source(sandbox: TestHome) -> TestHome {
    register_source_with(sandbox, &[])
}

fn register_source_with(sandbox: TestHome, args: &[&str]) -> TestHome {
    sandbox.write_short_texts("source");
    sandbox
        .run(&[&["model", "register", "source", "--name", "tiny"], args].concat())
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
        self.add_node_with(sandbox, &[SMALL_STAGE]);
    }

    fn add_node_with(&mut self, sandbox: TestHome, args: &[&str]) {
        let name = format!("node{}", self.nodes.len());
        self.nodes.push((
            node(
                &sandbox,
                &token(&self.coordinator_home),
                &[&["--name", &name], args].concat(),
            ),
            sandbox,
        ));
    }

    fn push_model(&self, registrar: &TestHome) {
        self.push(registrar, "tiny");
    }

    fn push(&self, registrar: &TestHome, name: &str) {
        let admin = self.coordinator_home.path("home/coordinator/admin.toml");
        registrar
            .run(&["model", "push", name, "--admin", admin.to_str().unwrap()])
            .expect(0);
    }

    /// Waits until `nodes` nodes have loaded their shares, and returns the shares.
    fn wait_for_placement(&self, nodes: usize) -> Vec<Value> {
        self.wait_for_shares(|shares| {
            let loaded: u64 = shares
                .iter()
                .map(|share| share["loaded"].as_u64().unwrap())
                .sum();
            shares.len() == nodes
                && loaded == SEGMENTS
                && shares.iter().all(|share| share["segments"] != 0)
        })
    }

    fn wait_for_shares(&self, is_ready: impl Fn(&[Value]) -> bool) -> Vec<Value> {
        let mut shares = Vec::new();
        wait_until("the nodes load their layers", || {
            std::thread::sleep(PLACEMENT_POLL);
            let top = self
                .coordinator_home
                .run(&["top", "--count", "1", "--json"]);
            // On a busy machine, `top` may time out.
            let Some(placement) = top.expect(0).json()["placement"].as_array().cloned() else {
                return false;
            };
            shares = placement;
            is_ready(&shares)
        });
        shares
    }

    fn client_identity(&self, file: &str) -> ClientIdentity {
        let text = String::from_utf8(self.client.read(file)).unwrap();
        Credential::from_text(&text).unwrap().client_identity()
    }

    fn dialer_of(&self, file: &str) -> Dialer {
        let identity = self.client_identity(file);
        Dialer::new([self.address.parse().unwrap()], Some(identity))
    }

    fn dialer(&self) -> Dialer {
        self.dialer_of("home/client.toml")
    }

    /// Returns all that the credential in this file has used.
    fn usage(&self, file: &str) -> Usage {
        let mut dialer = self.dialer_of(file);
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let days = runtime.block_on(accounts::usage(&mut dialer, "2000-01-01", "9999-12-31"));
        let mut total = Usage::default();
        days.unwrap().iter().for_each(|day| total.add(&day.usage));
        total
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

    /// Starts `serve` on the client. It proves each answer at once.
    fn serve(&self, args: &[&str]) -> Server {
        self.client.write("serve.toml", b"batch_wait_s = 0\n");
        let common = ["--coordinator", &self.address, "--config", "serve.toml"];
        Server::start(&self.client, &[&common, args].concat())
    }

    /// Runs a command that proves, here and in `registrar`, and requires the same proof and scores.
    #[track_caller]
    fn prove_like(&self, registrar: &TestHome, args: &[&str]) -> Value {
        let args = [args, &["--out", "p.obk"]].concat();
        let local = registrar.run(&[&args[..], &["--model", "tiny", "--json"]].concat());
        let proved = self.run(&args).expect(0).json();
        assert_eq!(proved["scores"], local.expect(0).json()["scores"]);
        assert!(
            self.client.read("p.obk") == registrar.read("p.obk"),
            "{args:?}"
        );
        proved
    }

    fn quarantined_nodes(&self) -> Vec<Value> {
        let list = self.coordinator_home.run(&["node", "list", "--json"]);
        let nodes = list.expect(0).json();
        let nodes = nodes.as_array().unwrap().iter();
        nodes
            .filter(|node| node["state"] == "quarantined")
            .map(|node| node["name"].clone())
            .collect()
    }

    /// Restarts the coordinator, which from then on writes the file `log`.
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
            .env("OBELYSK_LOG", "info")
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(self.coordinator_home.path("log")).unwrap());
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
#[ignore = "long: the journeys cover its main path"]
fn a_client_without_weights_gets_the_same_tokens_and_proofs_as_a_local_run() {
    let registrar = registrar_home();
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
        proved = cluster.prove_like(&registrar, &[&["prove"], request].concat());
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

    let server = cluster.serve(&["--prove", "none"]);
    let answer = server.post("/v1/chat/completions", &[], &json!({ "return_token_ids": true, "temperature": 0, "max_tokens": 3, "model": "tiny", "messages": chat_request("Hi")["messages"] })).json();
    assert_eq!(
        answer["choices"][0]["message"]["content"], proved["texts"][0]["completion"],
        "{answer}"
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

/// Returns a home with a mixture of experts, and a cluster that has it. Llama 4's layers are
/// sliced, and its shared expert reads the norm of the slice before it.
fn mixture_on_cluster() -> (TestHome, Cluster) {
    variant_on_cluster(Variant::Llama4Scout)
}

fn variant_on_cluster(variant: Variant) -> (TestHome, Cluster) {
    let registrar = TestHome::empty();
    std::fs::create_dir(registrar.path("source")).unwrap();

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
    // A node that is placed later can change the route, whose saved states are then lost.
    let is_loaded = |share: &Value| share["loaded"] == share["segments"];
    cluster.wait_for_shares(|shares| shares.len() == 2 && shares.iter().all(is_loaded));
    (registrar, cluster)
}

fn prove_batch(registrar: &TestHome, cluster: &Cluster, sequences: usize, tokens: u32) {
    let line = json!({ "ids": (0..tokens).map(|i| i % 97).collect::<Vec<_>>(), "max_tokens": 2 });
    for sandbox in [registrar, &cluster.client] {
        sandbox.write(
            "batch.jsonl",
            format!("{line}\n").repeat(sequences).as_bytes(),
        );
    }
    let proved = cluster.prove_like(
        registrar,
        &[
            "prove",
            "--batch",
            "batch.jsonl",
            "--ignore-eos",
            "--logprobs",
            "2",
        ],
    );
    assert!(!used_forward_items(&proved), "{proved}");
}

#[test]
#[ignore = "long: a slow variant of generating on a cluster"]
fn slices_of_a_mixture_generate_and_score_as_a_local_run_does() {
    let (registrar, cluster) = mixture_on_cluster();
    prove_batch(&registrar, &cluster, 2, 5);
}

#[test]
#[ignore = "long: registers two models and starts two clusters"]
fn gemma4_and_deepseek_generate_and_score_as_a_local_run_does() {
    for variant in [Variant::Gemma4, Variant::Gemma4Moe, Variant::DeepSeekV3] {
        let (registrar, cluster) = variant_on_cluster(variant);
        prove_batch(&registrar, &cluster, 2, 5);
    }
}

#[test]
#[ignore = "long: proves 4,509 tokens twice"]
fn passes_of_a_long_batch_give_the_local_proof() {
    let (registrar, cluster) = mixture_on_cluster();
    prove_batch(&registrar, &cluster, 9, 500);
    let shown = registrar.run(&["model", "show", "tiny", "--tokens", "4608", "--json"]);
    assert!(shown.expect(0).json()["security_bits"].as_f64().unwrap() >= 100.0);
}

#[test]
fn generation_and_scoring_survive_a_killed_stage_and_a_restarted_coordinator() {
    let registrar = registrar_home();
    let request = ["--ids", "5,6,7", "--max-tokens", "120", "--ignore-eos"];
    let expected = registrar
        .run(&[&["generate", "--model", "tiny", "--json"], &request[..]].concat())
        .expect(0)
        .json();
    let mut cluster = Cluster::start(FAILOVER_SETTINGS);
    cluster.push_model(&registrar);
    // Over TCP, the loss of a peer is noticed at once.
    (0..2).for_each(|_| {
        cluster.add_node_with(TestHome::empty(), &["--transport", "tcp", SMALL_STAGE])
    });
    cluster.wait_for_placement(2);

    let mut dialer = cluster.dialer();
    let model: obelysk_net::identity::Id<32> =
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
    // These texts take more passes than the two tokens before the first fault.
    let given = GivenCompletion::new(vec![5, 6], (10..210).collect()).logprobs(Some(2));
    let text = Prompt::given(&given.ids(), given.sequence(), Scoring::new(None, Some(2)));
    let mut scoring_dialer = dialer.clone();
    let scoring = runtime.spawn(async move {
        score::score(&mut scoring_dialer, model.0, &vec![text; 16], &mut |_| ()).await
    });
    let generating = generate::generate(&mut dialer, &mut request, &mut inject_faults);
    runtime.block_on(generating).unwrap();
    let weights = StoredModel::open(&registrar.path("home/models/tiny"), 1 << 24).unwrap();
    let local = measure(weights.descriptor(), &weights as &dyn WeightSource, &given).unwrap();
    assert!(runtime.block_on(scoring).unwrap().unwrap() == vec![Ok(local.lists); 16]);
    assert_eq!(
        json!([&[5, 6, 7], &request.prompts[0].completion[..]].concat()),
        expected["ids"]
    );
}

/// Creates a home with the model's registration, but another model's weights.
fn liar_home(honest: &TestHome) -> TestHome {
    let liar = register_decoder(4);
    for (name, bytes) in crate::toy::folder_contents(&honest.path("home/models/tiny")) {
        if !name.starts_with("segment") || !name.ends_with(".bin") {
            liar.write(&format!("home/models/tiny/{name}"), &bytes);
        }
    }
    liar
}

/// Starts three nodes, of which `node0` lies.
fn cluster_with_a_liar() -> Cluster {
    let honest = registrar_home();
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&honest);
    // The liar joins first, which keeps it from being the last stage.
    cluster.add_node(liar_home(&honest));
    cluster.wait_for_placement(1);
    (0..2).for_each(|_| cluster.add_node(TestHome::empty()));
    let shares = cluster.wait_for_placement(3);
    assert_ne!(shares[2]["node_name"], "node0", "{shares:?}");
    cluster
}

#[test]
#[ignore = "slow"]
fn a_lying_stage_is_quarantined_and_the_other_nodes_take_over() {
    let cluster = cluster_with_a_liar();
    let prove = [
        "prove",
        "--ids",
        "5,6,7",
        "--max-tokens",
        "2",
        "--logprobs",
        "2",
        "--out",
        "p.obk",
    ];
    let failed = cluster.run(&prove).expect(3);
    assert_eq!(
        cluster.quarantined_nodes(),
        ["node0"],
        "{}{}",
        failed.stdout,
        failed.stderr
    );
    cluster.run(&prove).expect(0);
}

#[test]
#[ignore = "long: one of several lies of a stage"]
fn a_stage_that_lies_only_in_the_last_group_is_quarantined() {
    let honest = registrar_home();
    let liar = registrar_home();
    let head = format!("home/models/tiny/segment-{:04}.bin", SEGMENTS - 1);
    liar.write(&head, &register_decoder(4).read(&head));
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&honest);
    // Only the liar can hold the model, so it is the only stage.
    cluster.add_node_with(liar, &[]);
    (0..2).for_each(|_| cluster.add_node(TestHome::empty()));
    cluster.wait_for_placement(3);
    let prove = [
        "prove",
        "--ids",
        "5,6,7",
        "--max-tokens",
        "4",
        "--out",
        "p.obk",
    ];
    let failed = cluster.run(&prove).expect(3);
    assert_eq!(cluster.quarantined_nodes(), ["node0"], "{}", failed.stderr);
}

#[test]
#[ignore = "long: serve backs off for 30 s before it gives up a proof"]
fn serve_marks_the_answer_of_a_lying_stage_as_failed() {
    let cluster = cluster_with_a_liar();
    let server = cluster.serve(&[]);
    let mut request = chat_request("Hi");
    request["temperature"] = json!(0);
    let answer = server.post("/v1/chat/completions", &[], &request).json();
    let proof = server.wait_for_proof(answer["obelysk"]["proofs"][0]["id"].as_str().unwrap());
    assert_eq!(proof["state"], "failed", "{proof}");
    assert_eq!(cluster.quarantined_nodes(), ["node0"]);

    // The other nodes take over its layers.
    let answer = server.post("/v1/chat/completions", &[], &request).json();
    assert_eq!(
        server.wait_for_proof(answer["obelysk"]["proofs"][0]["id"].as_str().unwrap())["state"],
        "proved"
    );
}

#[test]
fn a_request_that_no_node_can_serve_fails_with_the_cause() {
    let cluster = Cluster::start(b"wait_deadline_ms = 100\n");
    cluster.push_model(&registrar_home());
    let output = cluster.run(&["generate", "--prompt", "Hi"]).expect(3);
    assert!(
        output.stdout.contains("none is connected") || output.stderr.contains("none is connected"),
        "{}{}",
        output.stdout,
        output.stderr
    );
}
