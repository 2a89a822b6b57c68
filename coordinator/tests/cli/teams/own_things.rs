//! Tests what is a team's own: the models that it pushes, its bill for each model, and its unfetched proofs.

use super::{Team, cluster_with_toy, column};
use crate::journeys::cluster::{Cluster, wait_until};
use serde_json::json;

#[test]
#[ignore = "slow"]
fn a_team_pushes_a_model_that_no_other_sees_and_is_billed_for_each_model() {
    let mut cluster = cluster_with_toy();
    cluster.add_nodes(1, None);
    let lab = Team::new(&cluster, "lab");
    let rival = Team::new(&cluster, "rival --push-gb 1");
    lab.machine.home.register_toy("secret", 6);
    let refusal = lab.machine.try_run("model push secret").expect(3);
    assert!(refusal.stderr.contains("--push-gb"), "{}", refusal.stderr);
    let rules = cluster.run("client update lab --push-gb 1");
    assert_eq!(rules["push_bytes"], 1_000_000_000);
    lab.machine.run("model push secret");

    let prove = |team: &Team, model: &str| {
        let line = format!("{} --model {model} --ids 3,1 --out p.obk", team.prove);
        team.machine.try_run(&line)
    };
    let id = prove(&lab, "secret").expect(0).json()["model_id"].take();
    let id = id.as_str().unwrap();
    lab.machine.run(&(lab.toy("3,1,4") + " --out p.obk"));
    for name in ["secret", id] {
        let refusal = prove(&rival, name);
        assert!(refusal.code != Some(0) && !rival.machine.home.path("p.obk").exists());
        assert_eq!(refusal.stderr.contains("secret"), name == "secret");
    }
    rival
        .machine
        .try_run(&format!("model withdraw {id}"))
        .expect(2);

    // Another's name stays with its model, and the operator's model stays published.
    for (name, seed) in [("secret", 7), ("toy", 8)] {
        rival.machine.home.register_toy(name, seed);
        let refusal = rival.machine.try_run(&format!("model push {name}"));
        assert!(refusal.expect(3).stderr.contains("name"));
    }
    let toy = lab.machine.run(&(lab.toy("2") + " --out p.obk"))["model_id"].take();
    let withdraw = format!("model withdraw {}", toy.as_str().unwrap());
    assert_ne!(rival.machine.try_run(&withdraw).code, Some(0));

    let bill = lab.machine.run("client usage --by-model");
    let mut lines: Vec<_> = (bill.as_array().unwrap().iter())
        .map(|it| json!([it["model_name"], it["proved_jobs"], it["proved_tokens"]]))
        .collect();
    lines.sort_by_key(ToString::to_string);
    assert_eq!(lines, [json!(["secret", 1, 2]), json!(["toy", 2, 4])]);
    assert_eq!(column(&cluster.run("client usage"), "proved_tokens"), [6]);
    let export = ["client", "usage", "--by-model", "--csv"];
    let csv = cluster.coordinators[0].home.run(&export).expect(0).stdout;
    let mut reader = csv::Reader::from_reader(csv.as_bytes());
    assert_eq!(
        reader.headers().unwrap().iter().next_back(),
        Some("fee_strk")
    );
    assert_eq!(reader.records().map(Result::unwrap).count(), 2);

    lab.machine.run(&format!("model withdraw {id}"));
    let folder = lab.machine.path("home/models/secret");
    assert_ne!(prove(&rival, &folder).code, Some(0), "nodes retain it");
    cluster.run(&format!("model push {folder}"));
    prove(&rival, id).expect(0);
}

#[test]
#[ignore = "long: fills a cluster with jobs"]
fn an_unfetched_proof_outlasts_other_teams_jobs_and_new_work_is_refused_instead() {
    let mut cluster = Cluster::start(1, "auto", "--max-retained-bytes 1000");
    cluster.coordinators[0].home.register_toy("toy", 5);
    cluster.run("model push toy");
    let [night, day] = ["night", "day"].map(|name| Team::new(&cluster, name));
    // The size of a proof is unknown until it exists.
    let jobs: Vec<_> = (0..4).map(|id| night.detach(&id.to_string())).collect();
    cluster.add_nodes(1, None);
    for job in &jobs {
        night.machine.run(&format!("job wait {job}"));
    }
    for (team, cause) in [(&night, "this credential"), (&day, "cluster")] {
        let refusal = team.machine.try_run(&(team.toy("7") + " --detach"));
        let refusal = refusal.expect(3).stderr;
        assert!(
            refusal.contains("4 jobs") && refusal.contains(cause),
            "{refusal}"
        );
    }
    // A client that waits takes its proof at once.
    day.machine.run(&(day.toy("7") + " --out p.obk"));
    for job in &jobs {
        night.machine.run(&format!("job fetch {job} --out p.obk"));
    }
    wait_until("there is room again", || {
        let output = night.machine.try_run(&(night.toy("7") + " --detach"));
        (output.code == Some(0)).then_some(())
    });
}
