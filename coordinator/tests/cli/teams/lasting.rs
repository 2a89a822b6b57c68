//! Tests that a team outlasts its credentials, and shares only nodes with the others.

use super::{Team, cluster_with_toy, column};
use crate::endpoint::Server;
use crate::journeys::cluster::{Cluster, wait_until};
use crate::verdicts::shared_decoder_home;
use obelysk_net::identity::unix_now;
use serde_json::{Value, json};

fn open_client(cluster: &Cluster, name: &str) -> Value {
    let clients = cluster.run("client list");
    let is_it = |it: &&Value| it["name"] == name && it["state"] == "open";
    clients
        .as_array()
        .unwrap()
        .iter()
        .find(is_it)
        .unwrap()
        .clone()
}

#[test]
#[ignore = "long: a slow variant of the tests of teams"]
fn a_replaced_credential_leaves_jobs_limits_and_usage_to_its_team_across_a_failover() {
    let mut cluster = Cluster::start(3, "auto", "");
    cluster.coordinators[0].home.register_toy("toy", 5);
    cluster.run("model push toy");
    let team = Team::new(&cluster, "payroll --ttl 20h --weight 3 --monthly-tokens 5");
    let problems = |cluster: &Cluster| cluster.run("status")["problems"].to_string();
    assert!(problems(&cluster).contains("payroll ends within 20 hours"));
    let job = team.detach("3,1,4");

    let [old, new] = ["old.toml", "home/client.toml"].map(|name| team.machine.path(name));
    std::fs::rename(&new, &old).unwrap();
    cluster.run(&format!("client replace payroll --ttl 90d --out {new}"));
    assert!(!problems(&cluster).contains("payroll"));
    cluster.run("client update payroll --max-jobs 9");
    let client = open_client(&cluster, "payroll");
    assert_eq!(
        [&client["limits"]["weight"], &client["limits"]["max_jobs"]],
        [3, 9]
    );
    assert_eq!(client["renews"], true);

    cluster.kill_leader();
    let revoked = team.machine.try_run(&format!("job list --client {old}"));
    assert!(revoked.expect(3).stderr.contains("revoked"));
    assert_eq!(column(&team.machine.run("job list"), "id"), [job.as_str()]);
    team.detach("2,7");
    // Nothing is billed yet, but both credentials' jobs are queued.
    let third = team.machine.try_run(&format!("{} --detach", team.toy("1")));
    assert!(third.expect(3).stderr.contains("quota"));
}

#[test]
#[ignore = "long: a slow variant of the tests of teams"]
fn serve_renews_its_credential_and_takes_a_replacement_without_a_restart() {
    let mut cluster = Cluster::start(1, "auto", "");
    let registrar = shared_decoder_home();
    let model = registrar.path("home/models/tiny");
    cluster.run(&format!("model push {}", model.display()));
    cluster.add_nodes(1, None);
    let team = Team::new(&cluster, "api --ttl 30s --renew true");
    let guest = Team::new(&cluster, "guest --ttl 30s");
    let first_end = open_client(&cluster, "guest")["expires_unix_s"].as_u64();
    let options = ["--coordinator", &cluster.address, "--batch-wait", "1s"];
    let server = Server::start(&team.machine.home, &options);
    let assert_proves = |token: u32| {
        let request = json!({ "model": "tiny", "prompt": [5, token], "max_tokens": 2 });
        let response = server.post("/v1/completions", &[], &request).json();
        let state = server.wait_for_proof(response["id"].as_str().unwrap());
        assert_eq!(state["state"], "proved", "{state}");
    };
    wait_until("the first certificates have ended", || {
        // Using a credential with a chosen lifetime does not prolong it.
        let list = format!("job list --coordinator {}", cluster.address);
        guest.machine.try_run(&list);
        std::thread::sleep(std::time::Duration::from_secs(2));
        (Some(unix_now()) > first_end).then_some(())
    });
    assert_proves(6);
    let states = column(&cluster.run("client list"), "state");
    assert!(states.contains(&json!("expired")), "{states:?}");

    let [next, file] = ["next.toml", "home/client.toml"].map(|name| team.machine.path(name));
    cluster.run(&format!("client replace api --ttl 1h --out {next}"));
    wait_until("the server is not ready", || {
        (server.get("/ready", &[]).status == 503).then_some(())
    });
    std::fs::rename(next, file).unwrap();
    assert_proves(7);
    wait_until("the server is ready", || {
        (server.get("/ready", &[]).status == 200).then_some(())
    });
    assert_eq!(column(&cluster.run("client usage"), "proved_jobs"), [2]);
}

#[test]
#[ignore = "slow"]
fn a_team_uses_only_its_models_and_a_second_name_keeps_the_first() {
    let cluster = cluster_with_toy();
    let operator = &cluster.coordinators[0].home;
    operator.register_toy("payroll", 6);
    operator.register_toy("alias", 5);
    cluster.run("model push payroll");
    cluster.run("model push alias");
    let team = Team::new(&cluster, "support --model alias");
    Team::new(&cluster, "guest --ttl 90d");
    let renews = |name| open_client(&cluster, name)["renews"].clone();
    assert_eq!([renews("support"), renews("guest")], [true, false]);
    team.detach("3,1,4");
    let prove = |model: &str| {
        let line = format!("{} --model {model} --ids 1,2 --detach", team.prove);
        team.machine.try_run(&line)
    };
    prove("alias").expect(0);
    let unknown = prove("nothing").stderr;
    assert!(
        unknown.contains("toy") && !unknown.contains("payroll"),
        "{unknown}"
    );
    assert_eq!(
        prove("payroll").stderr,
        unknown.replace("nothing", "payroll")
    );
    // Its own copy of the registration does not help.
    team.machine.home.register_toy("payroll", 6);
    let refusal = prove("payroll").expect(3).stderr;
    assert!(refusal.contains("may not use that model"), "{refusal}");
    assert_eq!(
        cluster.run("client update support --all-models")["models"],
        json!([])
    );
    prove("payroll").expect(0);
}
