//! Tests that only capable nodes count as supply: what operators and clients are told about the
//! others, and how many nodes the cluster asks for.

use crate::nodes::{Running, coordinator_with, node, token};
use crate::replication::wait_until;
use crate::toy::TestHome;
use obelysk_net::engine::{Engine, EngineError, WorkOutput, WorkRequest};
use obelysk_net::identity::IdentityStore;
use obelysk_node::Node;
use obelysk_node::config::NodeSettings;
use obelysk_node::model_cache::ModelStorage;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_test_models::tiny::{self, Family, Options};
use serde_json::Value;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Each query starts a process, which takes CPU time from the cluster.
const POLL: Duration = Duration::from_millis(300);

/// A coordinator whose home has the model `toy`.
struct Cluster {
    home: TestHome,
    coordinator: Running,
    address: String,
    nodes: Vec<(Running, TestHome)>,
}

impl Cluster {
    fn start(home: TestHome, settings: &str) -> Self {
        home.write("settings.toml", settings.as_bytes());
        let (coordinator, address) = coordinator_with(&home, &["--config", "settings.toml"]);
        Self {
            home,
            coordinator,
            address,
            nodes: Vec::new(),
        }
    }

    fn json(&self, line: &str) -> Value {
        let words: Vec<&str> = line.split(' ').chain(["--json"]).collect();
        self.home.run(&words).expect(0).json()
    }

    fn wait_for(&self, line: &str, condition: impl Fn(&Value) -> bool) -> Value {
        wait_until(line, || {
            std::thread::sleep(POLL);
            Some(self.json(line)).filter(&condition)
        })
    }

    fn add_node(&mut self, home: TestHome, options: &str) {
        let options: Vec<&str> = options.split(' ').collect();
        let process = node(&home, &token(&self.home), &options);
        self.nodes.push((process, home));
    }

    /// Waits until a node has exactly these problems, and returns its entry in `node list`.
    fn wait_for_causes(&self, name: &str, causes: &[&str]) -> Value {
        let is_it = |node: &&Value| {
            let problems = node["problems"].as_array().unwrap().iter();
            let found: Vec<_> = problems.filter_map(|it| it["cause"].as_str()).collect();
            node["name"] == name && node["state"] == "here" && found == causes
        };
        let find = |list: &Value| list.as_array().unwrap().iter().find(is_it).cloned();
        find(&self.wait_for("node list", |list| find(list).is_some())).unwrap()
    }

    /// Starts a client's command, whose messages go to the file `log`.
    fn spawn(&self, line: &str, log: &str) -> Running {
        let mut command = self.home.command(&line.split(' ').collect::<Vec<_>>());
        command
            .args(["--model", "toy", "--coordinator", &self.address])
            .stdout(Stdio::null())
            .stderr(File::create(self.home.path(log)).unwrap());
        Running::new(command.spawn().unwrap())
    }

    fn wait_for_message(&self, log: &str, message: &str) {
        let mut shown_bytes = 0;
        wait_until(message, || {
            let text = super::text(&self.home, log);
            // A failed test then shows what the client printed instead.
            eprint!("{}", &text[shown_bytes..]);
            shown_bytes = text.len();
            text.contains(message).then_some(())
        });
    }

    /// Runs a client's command that must fail, and returns its error.
    fn failure_of(&self, line: &str) -> String {
        let mut client = self.spawn(line, "failure.log");
        assert_eq!(client.exit_code(), Some(3));
        let log = super::text(&self.home, "failure.log");
        log[log.find("error").expect(&log)..].to_owned()
    }
}

const PLAN: &str = "autoscale --provider true --max 4 --dry-run";
const PROVE: &str = "prove --ids 1,2,3 --out p.obk";
const GENERATE: &str = "prove --ids 5 --max-tokens 2 --generate-on cluster --out g.obk";

/// Creates a home in which `toy` is a decoder that can generate on nodes.
fn home_with_decoder() -> TestHome {
    let home = TestHome::empty();
    std::fs::create_dir(home.path("source")).unwrap();
    let options = Options {
        layers: 1,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &home.path("source"), 3, &options).unwrap();
    home.write_short_texts("source");
    home.run(&["model", "register", "source", "--name", "toy"])
        .expect(0);
    home
}

#[test]
#[ignore = "long: one of several checks of the wanted nodes"]
fn unfit_nodes_are_explained_and_do_not_keep_the_autoscaler_from_starting_a_machine() {
    let mut cluster = Cluster::start(TestHome::with_toy(), "");
    cluster.json("model push toy");
    let other_model = || {
        let home = TestHome::empty();
        home.register_toy("other", 6);
        home
    };
    cluster.add_node(TestHome::empty(), "--name small --fetch-models 100");
    cluster.add_node(other_model(), "--name offline --fetch-models 0");
    cluster.add_node(other_model(), "--name fixed --model other");
    let mut client = cluster.spawn(PROVE, "client.log");
    cluster.wait_for_causes("offline", &["downloads_disabled"]);
    cluster.wait_for_causes("fixed", &["other_models"]);
    let problem = &cluster.wait_for_causes("small", &["cache_too_small"])["problems"][0];
    assert_eq!(problem["model_name"], "toy");
    assert_eq!(problem["blocks_proving"], true);
    let remedy = "raise its `fetch_models_bytes`";
    let list = cluster.home.run(&["node", "list"]).expect(0).stdout;
    assert!(list.contains("toy: its model cache holds 100 B") && list.contains(remedy));
    cluster.wait_for_message("client.log", remedy);
    let plan = cluster.wait_for(PLAN, |plan| plan["unfit_nodes"] == 3);
    assert_eq!(plan["desired_machines"], 1);

    // The job has waited for the machine.
    cluster.add_node(TestHome::empty(), "--name large");
    assert_eq!(client.exit_code(), Some(0));
    cluster.wait_for(PLAN, |plan| plan["desired_machines"] == 0);
}

#[test]
#[ignore = "slow"]
fn work_on_a_model_that_is_not_pushed_fails_with_the_remedy_before_its_deadline() {
    let mut cluster = Cluster::start(home_with_decoder(), "wait_deadline_ms = 86400000\n");
    cluster.add_node(TestHome::empty(), "--name bare");
    let mut request = cluster.spawn(GENERATE, "request.log");
    let error = cluster.failure_of(PROVE);
    assert!(error.contains("no node could work on this job"), "{error}");
    assert!(error.contains("node bare") && error.contains("`obelysk model push`"));
    assert_eq!(request.exit_code(), Some(3));
    let log = super::text(&cluster.home, "request.log");
    assert!(
        log.contains("generate with this model: node bare is unfit"),
        "{log}"
    );
    cluster.wait_for_causes("bare", &["not_pushed"]);

    cluster.json("model push toy");
    assert_eq!(cluster.spawn(GENERATE, "request.log").exit_code(), Some(0));
    cluster.wait_for_causes("bare", &[]);
}

#[test]
#[ignore = "long: one of several checks of the wanted nodes"]
fn a_job_waits_for_the_return_of_a_node_that_has_its_own_copy() {
    let mut cluster = Cluster::start(TestHome::with_toy(), "wait_deadline_ms = 12000\n");
    cluster.add_node(TestHome::empty(), "--name bare");
    cluster.add_node(TestHome::with_toy(), "--name own");
    cluster.wait_for_causes("own", &[]);
    assert_eq!(cluster.spawn(PROVE, "client.log").exit_code(), Some(0));
    cluster.wait_for_causes("bare", &["not_pushed"]);
    let (own, _) = &mut cluster.nodes[1];
    own.signal("-TERM");
    own.exit_code();
    let error = cluster.failure_of("prove --ids 4,5 --out p.obk");
    let (_, rest) = error.split_once("this job for ").expect(&error);
    let (waited_ms, reason) = rest.split_once(" ms: ").expect(&error);
    assert!(waited_ms.parse::<u64>().unwrap() >= 12_000, "{error}");
    assert!(reason.contains("`obelysk model push`"), "{error}");
}

#[test]
#[ignore = "long: one of several checks of the wanted nodes"]
fn requests_want_a_machine_beside_an_unfit_node_and_no_more_for_each_that_joins() {
    let mut cluster = Cluster::start(home_with_decoder(), "");
    cluster.json("model push toy");
    cluster.add_node(TestHome::empty(), "--name small --fetch-models 100");
    cluster.wait_for_causes("small", &["cache_too_small"]);
    let mut request = cluster.spawn(GENERATE, "request.log");
    cluster.wait_for_message("request.log", "node small is unfit");
    let plan = cluster.wait_for(PLAN, |plan| plan["unfit_nodes"] == 1);
    assert_eq!(plan["desired_machines"], 1);
    for name in ["a", "b"] {
        cluster.add_node(TestHome::empty(), &format!("--name {name}"));
        assert_eq!(request.exit_code(), Some(0));
        cluster.wait_for_causes(name, &[]);
        request = cluster.spawn(GENERATE, "request.log");
    }
    assert_eq!(request.exit_code(), Some(0));
    // This is the highest demand so far: at most one node that generates, and one that proves.
    let desired = cluster.json("status")["desired_nodes"].as_u64().unwrap();
    assert!((1..=2).contains(&desired), "{desired}");
}

#[test]
#[ignore = "long: one of several checks of the wanted nodes"]
fn a_restarted_coordinator_wants_as_many_nodes_for_the_same_queue() {
    // Without a settling time, only the saved costs can restore the demand.
    let settings = "scale_target_s = 1\nscale_settle_s = 0\n";
    let mut cluster = Cluster::start(TestHome::with_toy(), settings);
    cluster.add_node(TestHome::with_toy(), "--name only");
    assert_eq!(cluster.spawn(PROVE, "client.log").exit_code(), Some(0));
    let (only, _) = &mut cluster.nodes[0];
    only.signal("-TERM");
    only.exit_code();
    let prove = |id| {
        cluster.spawn(
            &format!("prove --ids {id},7,7 --out {id}.obk"),
            "client.log",
        )
    };
    let _clients = [1, 2, 3, 4, 5, 6].map(prove);
    // The first job is listed too.
    cluster.wait_for("job list", |jobs| jobs.as_array().unwrap().len() == 7);
    let demand = |cluster: &Cluster| {
        let mut last = [0.0; 2];
        wait_until("the demand is steady", || {
            // It is computed and saved once a second.
            std::thread::sleep(Duration::from_millis(1500));
            let status = cluster.json("status");
            let keys = ["queued_core_seconds", "desired_nodes"];
            let now = keys.map(|key| status[key].as_f64().unwrap());
            (now[0] > 0.0 && std::mem::replace(&mut last, now) == now).then_some(now)
        })
    };
    let [work_before, nodes_before] = demand(&cluster);

    cluster.coordinator.signal("-TERM");
    cluster.coordinator.exit_code();
    (cluster.coordinator, _) = coordinator_with(&cluster.home, &["--config", "settings.toml"]);
    let [work, nodes] = demand(&cluster);
    assert!(
        (work / work_before - 1.0).abs() < 0.25,
        "{work_before} to {work}"
    );
    // The number of nodes is rounded up.
    let tolerance = (nodes_before / 4.0).ceil();
    assert!(
        (nodes - nodes_before).abs() <= tolerance,
        "{nodes_before} to {nodes}"
    );
}

/// A node whose free disk space a test sets, and whose GPU is always full.
struct CrampedMachine {
    folder: PathBuf,
    free_bytes: AtomicU64,
    models: Mutex<Vec<[u8; 32]>>,
}

impl ModelStorage for CrampedMachine {
    fn folder(&self) -> &Path {
        &self.folder
    }

    fn limit(&self) -> u64 {
        1 << 30
    }

    fn free(&self) -> Option<u64> {
        Some(self.free_bytes.load(Ordering::Relaxed))
    }

    fn adopt(&self, model: ModelFolder) {
        self.models.lock().unwrap().push(model.id);
    }

    fn dropped(&self, _: &[u8; 32], _: u32) {}
}

impl Engine for CrampedMachine {
    fn models(&self) -> Vec<[u8; 32]> {
        self.models.lock().unwrap().clone()
    }

    fn run(
        &self,
        _: &WorkRequest,
        _: &[Vec<u8>],
        _: &dyn Fn(u32),
    ) -> Result<WorkOutput, EngineError> {
        Err(EngineError::Resources("room on its GPU".to_owned()))
    }
}

#[test]
#[ignore = "slow"]
fn a_full_disk_is_reported_until_it_has_space_and_a_lack_of_memory_is_known_by_its_type() {
    // The node's report of its disk must arrive before the item has used up its attempts.
    let cluster = Cluster::start(TestHome::with_toy(), "retry_pause_ms = 1500\n");
    cluster.json("model push toy");
    let machine = Arc::new(CrampedMachine {
        folder: cluster.home.path("cache"),
        free_bytes: AtomicU64::new(0),
        models: Mutex::default(),
    });
    let membership = (
        IdentityStore::Memory,
        Some(token(&cluster.home).parse().unwrap()),
    );
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.spawn(Node::serve(
        NodeSettings::new("cramped"),
        membership,
        (machine.clone(), Some(machine.clone())),
        std::future::pending(),
    ));
    let set_free = |bytes| machine.free_bytes.store(bytes, Ordering::Relaxed);
    cluster.wait_for_causes("cramped", &["disk_full"]);
    set_free(1 << 40);
    wait_until("the model is adopted", || machine.models().pop());

    // The disk fills again before the first weights arrive.
    set_free(0);
    let mut client = cluster.spawn(PROVE, "client.log");
    cluster.wait_for_message("client.log", "its disk is full");
    assert_eq!(cluster.json("node list")[0]["fitness"], "faulty");
    let jobs = cluster.json("job list");
    cluster.json(&format!("job cancel {}", jobs[0]["id"].as_str().unwrap()));
    assert_eq!(client.exit_code(), Some(3));
    set_free(1 << 40);
    let error = cluster.failure_of("prove --ids 4,5 --out p.obk");
    assert!(error.contains("failed 2 times"), "{error}");
}
