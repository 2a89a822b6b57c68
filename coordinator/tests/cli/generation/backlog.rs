//! Tests that proofs which wait in `serve` are demand, that more machines drain them, and that an
//! operator can limit how late they are.

use super::{Cluster, PLACEMENT_POLL, SETTINGS, registrar_home};
use crate::endpoint::{HttpResponse, Server};
use crate::metadata_service::MetadataService;
use crate::nodes::{Running, coordinator_command};
use crate::replication::wait_until;
use crate::stand_in::stand_in;
use crate::toy::TestHome;
use obelysk_netem::{Faults, UdpRelay};
use obelysk_test_driver::{FAULT_PREFIX, Setting};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::fs::File;
use std::time::{Duration, Instant};

const LOCAL_PROVIDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/autoscale/local");

/// Returns a prompt that differs for each number.
fn prompt(number: u32, tokens: u32) -> Vec<u32> {
    let rest = (2..tokens).map(|position| 5 + position % 40);
    [5 + number % 40, 5 + number / 40]
        .into_iter()
        .chain(rest)
        .collect()
}

/// Asks for a completion, each as another user, so that no two share a proof.
fn ask(server: &Server, number: u32, tokens: u32) -> HttpResponse {
    let request = json!({
        "model": "tiny", "prompt": prompt(number, tokens), "temperature": 0, "max_tokens": 2,
        "user": format!("u{number}"),
    });
    server.post("/v1/completions", &[], &request)
}

fn answer_id(response: &HttpResponse) -> String {
    assert_eq!(response.status, 200, "{}", response.body);
    response.json()["id"].as_str().unwrap().to_owned()
}

impl Cluster {
    pub(super) fn admin_json(&self, line: &str) -> Value {
        let words: Vec<&str> = line.split(' ').chain(["--json"]).collect();
        self.coordinator_home.run(&words).expect(0).json()
    }

    #[track_caller]
    pub(super) fn wait_for_status(&self, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
        wait_until(what, || {
            std::thread::sleep(3 * PLACEMENT_POLL);
            Some(self.admin_json("status")).filter(&holds)
        })
    }

    fn credential(&self) -> String {
        self.client.path("home/client.toml").display().to_string()
    }

    /// Starts a server that has the weights and generates itself, so that it answers without nodes.
    fn serve_from(&self, registrar: &TestHome, options: &[&str]) -> Server {
        registrar.write("serve.toml", b"batch_wait_s = 0\n");
        let credential = self.credential();
        let cluster = ["--coordinator", &self.address, "--client", &credential];
        let local = ["--generate-on", "client", "--config", "serve.toml"];
        Server::start(registrar, &[&cluster[..], &local, options].concat())
    }

    /// Proves a text that `registrar` generates, with the credential in this file.
    fn submit(&self, registrar: &TestHome, credential: &str, ids: &[u32], end: &[&str]) {
        let ids: Vec<String> = ids.iter().map(u32::to_string).collect();
        let text = [
            "prove",
            "--model",
            "tiny",
            "--max-tokens",
            "2",
            "--ids",
            &ids.join(","),
        ];
        let cluster = ["--coordinator", &self.address, "--client", credential];
        let args = [&text[..], &cluster, &["--generate-on", "client"], end].concat();
        registrar.run(&args).expect(0);
    }

    fn drain_nodes(&mut self) {
        for (mut node, _) in self.nodes.drain(..) {
            node.signal("-TERM");
            assert_eq!(node.exit_code(), Some(0));
        }
    }

    /// Counts the commit and prove items in the coordinator's log, by the node that did them.
    fn items_by_node(&self) -> BTreeMap<String, usize> {
        let log = String::from_utf8_lossy(&self.coordinator_home.read("log")).into_owned();
        let mut items = BTreeMap::new();
        let accepted = log
            .lines()
            .filter(|line| line.contains("event=\"accepted\""));
        for line in accepted.filter(|line| !line.contains("work=\"forward")) {
            let (_, rest) = line.split_once("node=\"").expect(line);
            *items
                .entry(rest.split(' ').next().unwrap().to_owned())
                .or_default() += 1;
        }
        items
    }
}

fn open_jobs(status: &Value) -> u64 {
    let count = |state| status["jobs"][state].as_u64().unwrap();
    count("running") + count("waiting") + count("finishing")
}

/// Both counts follow from the same measured times, so the test does not depend on this machine.
#[test]
#[ignore = "long: one of several checks of the wanted nodes"]
fn a_backlog_behind_serve_wants_as_many_nodes_as_the_same_jobs() {
    const TEXTS: u32 = 40;
    const TOKENS: u32 = 48;
    let registrar = registrar_home();
    let mut cluster =
        Cluster::start(b"scale_target_s = 1\nscale_settle_s = 1\nscale_max = 10000\n");
    cluster.push_model(&registrar);
    cluster.add_node(TestHome::empty());
    let credential = cluster.credential();
    cluster.submit(
        &registrar,
        &credential,
        &prompt(0, TOKENS),
        &["--out", "p.obk"],
    );
    cluster.drain_nodes();
    // The demand is assessed once a second, and settles within another.
    let wanted_nodes = |cluster: &Cluster| {
        let is_whole =
            |it: &Value| open_jobs(it) + it["backlog_jobs"].as_u64().unwrap() == u64::from(TEXTS);
        cluster.wait_for_status("the cluster knows all texts", is_whole);
        std::thread::sleep(Duration::from_secs(4));
        cluster.admin_json("status")
    };

    let server = cluster.serve_from(&registrar, &[]);
    for number in 1..=TEXTS {
        answer_id(&ask(&server, number, TOKENS));
    }
    let behind_serve = wanted_nodes(&cluster);
    assert!(open_jobs(&behind_serve) < 10, "{behind_serve}");
    let text = cluster.coordinator_home.run(&["status"]).expect(0).stdout;
    assert!(
        text.contains("proofs not yet submitted by servers"),
        "{text}"
    );
    drop(server);
    for job in cluster.admin_json("job list").as_array().unwrap() {
        let cancel = ["job", "cancel", job["id"].as_str().unwrap()];
        cluster.coordinator_home.run(&cancel);
    }
    cluster.wait_for_status("nothing is wanted", |it| it["desired_nodes"] == 0);

    for number in 101..=100 + TEXTS {
        cluster.submit(
            &registrar,
            &credential,
            &prompt(number, TOKENS),
            &["--detach"],
        );
    }
    let as_jobs = wanted_nodes(&cluster);
    let [behind_serve, as_jobs] =
        [behind_serve, as_jobs].map(|it| it["desired_nodes"].as_f64().unwrap());
    println!("{behind_serve} nodes behind serve, {as_jobs} for jobs");
    assert!(as_jobs >= 4.0 && (behind_serve / as_jobs - 1.0).abs() <= 0.25);
}

#[test]
#[ignore = "slow"]
fn requests_are_refused_while_their_proofs_would_be_too_late() {
    let registrar = registrar_home();
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&registrar);
    let server = cluster.serve_from(&registrar, &["--max-proof-delay", "1s"]);
    let mut answers = vec![answer_id(&ask(&server, 0, 4))];
    let refusal = wait_until("a request is refused", || {
        std::thread::sleep(Duration::from_millis(500));
        let response = ask(&server, answers.len() as u32, 4);
        answers.extend((response.status == 200).then(|| answer_id(&response)));
        Some(response).filter(|it| it.status != 200)
    });
    assert_eq!(refusal.status, 429);
    assert_eq!(refusal.json()["error"]["code"], "proofs_too_late");
    let head = refusal.head.to_lowercase();
    let (_, retry_after) = head.split_once("retry-after: ").expect(&head);
    let seconds: u32 = retry_after.lines().next().unwrap().parse().unwrap();
    assert!((1..=600).contains(&seconds));

    cluster.add_node(TestHome::empty());
    for id in &answers {
        assert_eq!(server.wait_for_proof(id)["state"], "proved");
    }
    wait_until("requests are accepted again", || {
        std::thread::sleep(PLACEMENT_POLL);
        (ask(&server, 99, 4).status == 200).then_some(())
    });
}

#[test]
#[ignore = "long: proves two dozen jobs"]
fn a_node_that_joins_late_does_its_share_of_the_waiting_queue() {
    let registrar = registrar_home();
    let mut cluster = Cluster::start(SETTINGS);
    cluster.restart_coordinator();
    cluster.push_model(&registrar);
    for number in 0..24 {
        cluster.submit(
            &registrar,
            &cluster.credential(),
            &prompt(number, 16),
            &["--detach"],
        );
    }
    for name in ["node0", "node1"] {
        cluster.add_node(TestHome::empty());
        wait_until(name, || cluster.items_by_node().remove(name));
    }
    let before = cluster.items_by_node()["node0"];
    cluster.wait_for_status("the jobs end", |status| open_jobs(status) == 0);
    let items = cluster.items_by_node();
    let [first, second] = [items["node0"] - before, items["node1"]];
    println!("{first} and {second} items");
    assert!(10 * second >= 3 * (first + second) && first + second > 48);
}

#[test]
#[ignore = "long: proves long texts"]
fn equal_teams_get_equal_time_whatever_the_length_of_their_texts() {
    let registrar = registrar_home();
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&registrar);
    for (team, jobs, tokens) in [("short", 60, 4), ("long", 24, 250)] {
        let file = registrar
            .path(&format!("{team}.toml"))
            .display()
            .to_string();
        cluster.admin_json(&format!("client create {team} --out {file}"));
        for number in 0..jobs {
            cluster.submit(&registrar, &file, &prompt(number, tokens), &["--detach"]);
        }
    }
    cluster.add_node(TestHome::empty());
    let usage = || {
        let csv = cluster
            .coordinator_home
            .run(&["client", "usage", "--csv"])
            .expect(0)
            .stdout;
        ["short", "long"].map(|team| {
            let mut rows = csv.lines().map(|line| line.split(',').collect::<Vec<_>>());
            let row = rows.find(|row| row[1].trim_matches('"') == team);
            // The number of proofs, and their core-seconds.
            [2, 8].map(|column| {
                row.as_ref()
                    .map_or(0.0, |row| row[column].parse::<f64>().unwrap())
            })
        })
    };
    let [[_, short], [_, long]] = wait_until("one team is nearly done", || {
        std::thread::sleep(Duration::from_secs(1));
        Some(usage()).filter(|[short, long]| short[0] >= 45.0 || long[0] >= 16.0)
    });
    println!("{short} and {long} core-s");
    assert!(short.max(long) <= 1.25 * short.min(long));
}

/// Starts a coordinator that nodes reach only through a relay which loses 1 % of their packets.
fn cluster_behind_lossy_link(settings: &[u8]) -> (Cluster, UdpRelay) {
    let mut cluster = Cluster::start(settings);
    let listen = cluster.address.split_once('#').unwrap().0.to_owned();
    let faults = Faults {
        seed: 96,
        lost: 100,
        ..Faults::delayed(Duration::from_millis(25))
    };
    let relay = UdpRelay::start(listen.parse().unwrap(), faults).unwrap();
    cluster.coordinator.kill();
    let advertised = relay.address().to_string();
    let options = [
        "--config",
        "settings.toml",
        "--metrics-listen",
        "none",
        "--advertise",
        &advertised,
    ];
    let home = &cluster.coordinator_home;
    let mut serve = coordinator_command(home, &listen, &options);
    let log = File::create(home.path("log")).unwrap();
    serve
        .env("OBELYSK_LOG", "info")
        .stdout(log.try_clone().unwrap())
        .stderr(log);
    cluster.coordinator = Running::new(serve.spawn().unwrap());
    (cluster, relay)
}

#[test]
#[ignore = "long: stand-in GPUs prove a burst of answers"]
fn a_burst_rents_gpu_machines_over_a_lossy_link_and_ends_with_none() {
    const ANSWERS: u32 = 24;
    let Some(gpus) = stand_in() else { return };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let registrar = registrar_home();
    registrar.reduce_grinding("tiny");
    let (cluster, _relay) = cluster_behind_lossy_link(b"scale_target_s = 1\nscale_settle_s = 5\n");
    cluster.push_model(&registrar);
    let metadata = MetadataService::start();

    // The machines have no model, and share only the compiled kernels.
    let machines = TestHome::empty();
    machines.share_kernel_cache();
    machines.write("home/cache/calibration", b"");
    machines.write("node.toml", metadata.settings("gcp").as_bytes());
    let admin = cluster.coordinator_home.path("home/coordinator/admin.toml");
    let mut autoscale =
        machines.command(&["autoscale", "--provider", LOCAL_PROVIDER, "--max", "2"]);
    let _driver = gpus.with(Setting::Gpus, 2).prepare(&mut autoscale);
    let log = File::create(machines.path("log")).unwrap();
    autoscale
        .args(["--interval", "1s", "--cool-down", "5s", "--admin"])
        .arg(admin)
        .env("OBELYSK", env!("CARGO_BIN_EXE_obelysk"))
        .env("OBELYSK_HOME", machines.path("home"))
        .env("MACHINES", "machines")
        .env(
            "NODE_ARGS",
            "--device cuda:all --gpu-only --config node.toml --give-up-after 20",
        )
        .stdout(log.try_clone().unwrap())
        .stderr(log);
    let _autoscaler = Running::new(autoscale.spawn().unwrap());
    let log = || String::from_utf8_lossy(&machines.read("log")).into_owned();
    let items_by_machine = || {
        let mut items: BTreeMap<String, usize> = BTreeMap::new();
        for (node, count) in cluster.items_by_node() {
            // A machine's second node has a number after the machine's name.
            let machine: Vec<&str> = node.split('-').take(3).collect();
            *items.entry(machine.join("-")).or_default() += count;
        }
        items
    };
    let wait = |what: &str, holds: &dyn Fn() -> bool| {
        let started = Instant::now();
        while !holds() {
            assert!(
                started.elapsed() < Duration::from_secs(1200),
                "{what}: {}",
                log()
            );
            std::thread::sleep(Duration::from_secs(1));
        }
    };

    let server = cluster.serve_from(&registrar, &[]);
    let answers: Vec<String> = (0..ANSWERS)
        .map(|it| answer_id(&ask(&server, it, 4)))
        .collect();
    wait("two machines work", &|| items_by_machine().len() == 2);
    let at_notice = items_by_machine();
    metadata.preempt_next_machine();
    let is_proved =
        |id: &String| server.get(&format!("/v1/proofs/{id}"), &[]).json()["state"] == "proved";
    wait("every answer is proved", &|| answers.iter().all(is_proved));
    let machine_count = || {
        std::fs::read_dir(machines.path("machines"))
            .unwrap()
            .count()
    };
    wait("the fleet is back to zero", &|| machine_count() == 0);

    let items = items_by_machine();
    println!("{}{at_notice:?} at the notice, {items:?} in all", log());
    assert!(!log().contains(FAULT_PREFIX));
    assert_eq!(
        log().matches("start obk").count(),
        3,
        "one machine replaces the preempted one"
    );
    assert_eq!(cluster.items_by_node().len(), 6, "every GPU has worked");
    // The two that were not preempted ran at the same time for most of the queue.
    let mut counts: Vec<usize> = items.into_values().collect();
    counts.sort_unstable();
    assert!(10 * counts[1] >= 3 * (counts[1] + counts[2]), "{counts:?}");
    let status = cluster.admin_json("status");
    assert_eq!(status["autoscaler"]["nodes_per_machine"], 2);
    assert!(status["autoscaler"]["machine_seconds"].as_u64() > Some(0));
    // A nearly full disk is the host's own problem.
    let mut problems = status["problems"].as_array().unwrap().iter();
    let is_about_disk = |it: &Value| it.as_str().unwrap().contains("free on its disk");
    assert!(problems.all(is_about_disk), "{status}");
}
