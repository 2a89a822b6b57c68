//! Checks backward compatibility of the cluster commands' JSON keys, the routes of `top --web`, and
//! the coordinator and node metrics.

use super::assert_superset;
use super::session::{Request, Session, expect_str, poll_until};
use crate::checkpoint_server::CheckpointServer;
use crate::nodes::Running;
use serde_json::Value;
use std::fs::File;
use std::process::Stdio;

const DEFAULT_LIMITS: [&str; 3] = ["/limits/max_jobs", "/limits/max_priority", "/limits/weight"];

/// Records the name and type of each metric, and the names of its labels.
fn record_metrics(session: &mut Session, process: &str, url: &str) {
    let body = session.request(
        &format!("{process} GET /metrics"),
        &Request::get(url.to_owned(), ""),
    );
    for line in body.lines() {
        if let Some(declaration) = line.strip_prefix("# TYPE ") {
            session
                .surface
                .add(format!("{process} metric {declaration}"));
        } else if let Some((series, labels)) =
            line.split_once('{').filter(|_| !line.starts_with('#'))
        {
            let names: Vec<_> = labels
                .split(',')
                .filter_map(|label| Some(label.split_once('=')?.0))
                .collect();
            names.iter().for_each(|name| {
                session
                    .surface
                    .add(format!("{process} series {series} has label {name}"))
            });
        }
    }
}

/// Starts a node, and returns it with the URL of its metrics, which it logs.
fn start_node(session: &Session, token: &str) -> (Running, String) {
    let mut command = session.sandbox.command(&[
        "--json",
        "--log-format",
        "json",
        "node",
        "join",
        token,
        "--threads",
        "1",
    ]);
    command
        .args(["--metrics-listen", "127.0.0.1:0"])
        .env("OBELYSK_LOG", "info")
        .env("NO_PROXY", "127.0.0.1")
        .stdin(Stdio::null());
    let file = |name: &str| File::create(session.sandbox.path(name)).expect("a file");
    let node = Running::new(
        command
            .stdout(file("node.stdout"))
            .stderr(file("node.log"))
            .spawn()
            .expect("starts"),
    );
    let url = poll_until("the node's metrics", || {
        let log = String::from_utf8(session.sandbox.read("node.log")).expect("text");
        let mut events = log
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let event = events.find(|event| event["message"] == "metrics")?;
        Some(format!("http://{}/metrics", expect_str(&event["address"])))
    });
    (node, url)
}

/// Proves the input that `flags` name on the cluster at `address`, and records the job.
pub fn record_job_commands(session: &mut Session, address: &str, flags: &str) {
    session.record(
        "prove",
        &format!("{flags} --coordinator {address} --out proof.obk"),
    );
    session.wait_for("job list", |jobs| jobs[0]["state"] == "done");
    let jobs = session.record("job list", "--all");
    let id = expect_str(&jobs[0]["id"]);
    session.wait_for_job_log(id);
    session.record("job logs", id);
    session.record("job show", id);
    session.record("job wait", id);
    session.record("job fetch", &format!("{id} --out fetched.obk"));
    session.record_exit(3, "job cancel", id);
}

/// Records a detached job, the limits and the bill of the client with this id, whose credential is
/// `client.toml`.
fn record_account_commands(session: &mut Session, address: &str, client: &str) {
    let quotas = "--monthly-tokens 1000 --monthly-cpu-seconds 1000 --monthly-gpu-seconds 1000";
    session.record("client update", &format!("{client} {quotas}"));
    let job = session.record(
        "prove --detach",
        &format!("--model toy --ids 2,7 --coordinator {address} --client client.toml"),
    );
    let job = expect_str(&job["job"]);
    session.record(
        "job fetch --client",
        &format!("client.toml {job} --wait --out detached.obk"),
    );
    session.record("job list --client", "client.toml --all");
    session.wait_for("client usage", |usage| usage[0]["proved_jobs"] == 2);
    session.record("client usage", "");
    session.record("client usage --daily", "--client client.toml");
    let bill = session.sandbox.run(&["client", "usage", "--csv"]);
    let bill = bill.expect(0).stdout;
    let header = bill.lines().next().expect("a header");
    for (position, column) in header.split(',').enumerate() {
        let line = format!("client usage --csv has {column} at {position}");
        session.surface.add(line);
    }
}

fn record_top_routes(session: &mut Session) {
    let (_top, ready) = session.start_server("top --web 127.0.0.1:0");
    session.surface.add_json("top --web: $", &ready);
    let (origin, secret) = expect_str(&ready["address"])
        .split_once("/#k=")
        .expect("a secret");
    for path in ["/", "/assets/icon.svg", "/web/top"] {
        session.request(
            &format!("top GET {path}"),
            &Request::get(format!("{origin}{path}"), secret),
        );
    }
}

#[test]
fn cluster_json_keys_and_metrics_are_backward_compatible() {
    let mut session = Session::with_encoder();
    let addresses = format!(
        "--listen {} --peer-listen {}",
        obelysk_test_support::free_address(),
        obelysk_test_support::free_address()
    );
    let (coordinator, ready) = session.start_server(&format!(
        "coordinator serve {addresses} --metrics-listen 127.0.0.1:0"
    ));
    session.surface.add_json("coordinator serve: $", &ready);
    let token = session.record("token create", "--uses 2");
    let client = session.record("client create", "laptop");
    session
        .surface
        .add_values("client create by default", &client, &DEFAULT_LIMITS);
    session.record("token check", expect_str(&token["token"]));
    session.record("admin create", "second-admin.toml");
    session.record("model push", "toy");
    session.record("autoscale", "--provider true --min 1 --max 1 --dry-run");
    let (mut node, node_metrics) = start_node(&session, expect_str(&token["token"]));
    session.wait_for("status", |status| status["nodes"]["here"] == 1);
    record_job_commands(
        &mut session,
        expect_str(&ready["address"]),
        "--model toy --ids 3,1,4 --client client.toml",
    );
    record_account_commands(
        &mut session,
        expect_str(&ready["address"]),
        expect_str(&client["id"]),
    );
    session.record("coordinator backup", "backup");

    for command in [
        "status",
        "token list",
        "client list",
        "coordinator members",
        "coordinator evidence",
    ] {
        session.record(command, "");
    }
    let members = session.json("coordinator members");
    session.record(
        "coordinator alive",
        &format!("--at {}", expect_str(&members["members"][0]["service"])),
    );
    session.wait_for("top --count 1", |top| top["placement"][0].is_object());
    session.record("top", "--count 2");
    record_top_routes(&mut session);
    // The series of credentials and models appear at the coordinator's next sample.
    poll_until("the sampled metrics", || {
        let request = Request::get(expect_str(&ready["metrics"]).to_owned(), "");
        let metrics = session.request("coordinator GET /metrics", &request);
        let sampled = [
            "obelysk_credential_quota_used_ratio{",
            "obelysk_model_jobs{",
        ];
        sampled
            .iter()
            .all(|series| metrics.contains(series))
            .then_some(())
    });
    record_metrics(&mut session, "coordinator", expect_str(&ready["metrics"]));
    record_metrics(&mut session, "node", &node_metrics);

    let nodes = session.record("node list", "");
    session.record("node drain", expect_str(&nodes[0]["id"]));
    assert_eq!(node.exit_code(), Some(0));
    session.surface.add_json(
        "node join: $",
        &serde_json::from_slice(&session.sandbox.read("node.stdout")).expect("JSON"),
    );
    // The doctor's verdict depends on the machine; its keys do not.
    session
        .surface
        .add_json("node doctor: $", &session.run("node doctor").json());
    session.record("node evict", expect_str(&nodes[0]["id"]));
    session.record("token revoke", expect_str(&token["id"]));
    session.record("client revoke", expect_str(&client["id"]));
    session.record("admin revoke-others", "");
    let model = session.json("model show toy --tokens 8");
    session.record("model withdraw", expect_str(&model["model_id"]));

    drop(coordinator);
    session.record("coordinator recover", "");
    session.record(
        "coordinator restore",
        "backup --state restored --keep-clients",
    );
    assert_superset("cluster.txt", &session.surface);
}

/// Registers the session's checkpoint as `remote` on a cluster with one node. `cluster` has the
/// flags that name the cluster.
pub fn register_on_cluster(session: &mut Session, cluster: &str) {
    let server = CheckpointServer::start(&session.sandbox.path("float"));
    session.record(
        "model register",
        &format!(
            "{}/folder --name remote --trust-nodes {cluster}",
            server.url()
        ),
    );
}

#[test]
fn registration_and_generation_on_a_cluster_are_backward_compatible() {
    let mut session = Session::empty().and_checkpoint();
    let (_coordinator, ready) = session.start_server(
        "coordinator serve --listen 127.0.0.1:0 --metrics-listen 127.0.0.1:0 --relay 127.0.0.1:0",
    );
    session.surface.add_json("coordinator serve: $", &ready);
    session.record("relay link", "");
    let (_node, node_metrics) = start_node(&session, &crate::nodes::token(&session.sandbox));
    session.wait_for("status", |status| status["nodes"]["here"] == 1);
    let cluster = format!("--coordinator {}", expect_str(&ready["address"]));
    register_on_cluster(&mut session, &cluster);
    session.record(
        "generate",
        &format!("--model remote --prompt Hi --max-tokens 2 {cluster}"),
    );
    let top = session.json("top --count 1");
    session
        .surface
        .add_json("top: $.placement", &top["placement"]);
    record_metrics(&mut session, "coordinator", expect_str(&ready["metrics"]));
    record_metrics(&mut session, "node", &node_metrics);
    assert_superset("cluster-models.txt", &session.surface);
}
