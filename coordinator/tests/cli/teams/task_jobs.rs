//! Tests that compressing is a team's job like any other.

use super::{Team, column};
use crate::compressing::{PROVE, machine_with_key, stored};
use crate::journeys::cluster::{Cluster, Machine, wait_until};
use serde_json::json;

/// Returns a team with the model `grouped` and its proof `p.obk`, and the command that compresses that.
fn team_with_proof(cluster: &Cluster, name_and_limits: &str) -> (Team, String) {
    let machine = machine_with_key();
    machine.run(PROVE);
    let file = machine.path("home/client.toml");
    cluster.run(&format!("client create {name_and_limits} --out {file}"));
    let target = format!("--coordinator {}", cluster.address);
    let prove = format!("{PROVE} {target}");
    let compress = format!("compress p.obk --model grouped {target}");
    (Team { machine, prove }, compress)
}

fn publish(cluster: &Cluster, team: &Team) {
    let folder = team.machine.path("home/models/grouped");
    cluster.run(&format!("model push {folder}"));
}

#[test]
#[ignore = "long: a slow variant of the tests of teams"]
fn a_compression_is_listed_limited_detached_and_cancelled_and_outlives_its_leader() {
    let mut cluster = Cluster::start(3, "auto", "");
    let (mut team, compress) = team_with_proof(&cluster, "search --max-jobs 1");
    let detach = format!("{compress} --detach");
    let unpublished = team.machine.try_run(&detach).expect(3);
    assert!(
        unpublished.stderr.contains("model"),
        "{}",
        unpublished.stderr
    );
    publish(&cluster, &team);
    let job = team.machine.run(&detach)["job"].take();
    let id = job.as_str().unwrap();
    let full = team.prove.replace("--out p.obk", "--detach");
    assert!(
        team.machine
            .try_run(&full)
            .expect(3)
            .stderr
            .contains("in progress")
    );

    let (other, _) = team_with_proof(&cluster, "support --monthly-tokens 5");
    for command in ["show", "logs", "cancel", "fetch --out c.obk"] {
        other
            .machine
            .try_run(&format!("job {command} {id}"))
            .expect(2);
    }
    let own = other.machine.run(&detach)["job"].take();
    assert_ne!(own, job);
    // Its 8 queued tokens have used up the quota.
    assert!(
        other
            .machine
            .try_run(&full)
            .expect(3)
            .stderr
            .contains("quota")
    );

    cluster.kill_leader();
    let survivor = &cluster.coordinators[0];
    let listed = team.machine.run("job list");
    assert_eq!(column(&listed, "id"), [id]);
    let row = ["kind", "model_name", "tokens"].map(|key| listed[0][key].clone());
    assert_eq!(row, [json!("compress"), json!("grouped"), json!(8)]);
    assert_eq!(column(&survivor.run("job list"), "kind"), ["compress"; 2]);
    wait_until("nodes are wanted", || {
        (survivor.run("status")["desired_nodes"].as_u64() > Some(0)).then_some(())
    });
    assert_eq!(
        team.machine.run(&format!("job show {id}"))["owner_name"],
        "search"
    );
    team.machine
        .try_run(&format!("job fetch {id} --out c.obk"))
        .expect(5);

    let joined = team.start(&format!("{compress} --out c.obk"));
    assert!(joined.contains(&format!("joined job {id}")), "{joined}");
    assert_eq!(
        team.machine.run(&format!("job cancel {id}"))["cancelled"],
        true
    );
    assert_eq!(team.machine.process.as_mut().unwrap().exit_code(), Some(3));
    let usage = team.machine.run("client usage");
    assert_eq!(
        [&usage[0]["cancelled_jobs"], &usage[0]["compressed_jobs"]],
        [1, 0]
    );
    team.machine.run(&full);
}

#[test]
fn prove_refuses_before_proving_what_it_could_not_compress() {
    let machine = machine_with_key();
    for (flags, cause) in [
        ("--continuable", "cannot be used with"),
        ("--presence-penalty 0.5", "compress"),
    ] {
        let output = machine.try_run(&format!("{PROVE} --compress {flags}"));
        assert!(output.expect(2).stderr.contains(cause), "{flags}");
    }
    assert!(!machine.home.path("p.obk").exists());
}

/// Returns the CPU seconds that the nodes' processes have used.
fn cpu_seconds(nodes: &[Machine]) -> f64 {
    let ticks = nodes.iter().map(|node| {
        let id = node.process.as_ref().unwrap().id();
        let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap();
        let fields = stat.rsplit_once(") ").unwrap().1.split(' ');
        let user_and_system = fields.skip(11).take(2);
        user_and_system
            .map(|it| it.parse::<f64>().unwrap())
            .sum::<f64>()
    });
    ticks.sum::<f64>() / 100.0
}

#[test]
#[ignore = "long: proves a tree of three steps"]
fn a_detached_compression_is_billed_the_nodes_time_across_a_failover() {
    let mut cluster = Cluster::start(3, "auto", "");
    let (team, compress) = team_with_proof(&cluster, "search");
    publish(&cluster, &team);
    cluster.add_nodes(1, None);
    // The node's calibration is nobody's work.
    wait_until("the node is idle", || {
        let before = cpu_seconds(&cluster.nodes);
        std::thread::sleep(std::time::Duration::from_secs(3));
        (cpu_seconds(&cluster.nodes) < before + 0.1).then_some(())
    });
    let before = cpu_seconds(&cluster.nodes);
    let job = team.machine.run(&format!("{compress} --detach"))["job"].take();
    let job = job.as_str().unwrap();
    wait_until("one step is done, and the next has begun", || {
        let log = cluster.nodes[0].home.read("server.log");
        let steps = String::from_utf8_lossy(&log)
            .matches("compressing a proof")
            .count();
        (steps > 1).then_some(())
    });
    cluster.kill_leader();
    let fetched = team
        .machine
        .run(&format!("job fetch {job} --wait --out c.obk"));
    assert_eq!(fetched["tokens"], 8);
    assert!(team.machine.home.read("c.obk") == stored("grouped.obk"));
    let used = cpu_seconds(&cluster.nodes) - before;
    let bill = team.machine.run("client usage --by-model")[0].take();
    let billed = bill["cpu_seconds"].as_f64().unwrap();
    println!("billed {billed:.1} s of {used:.1} s");
    assert!((billed - used).abs() <= 0.05 * used, "{billed} of {used}");
    assert_eq!(
        [&bill["compressed_jobs"], &bill["compressed_tokens"]],
        [1, 8]
    );

    // The same proof has the same job, which is neither run nor billed again.
    let both = team.machine.run(&format!("{} --compress", team.prove));
    assert!(both["original_bytes"].is_u64() && both["key"].is_string());
    assert!(team.machine.home.read("p.obk") == stored("grouped.obk"));
    let bill = team.machine.run("client usage")[0].take();
    assert_eq!([&bill["proved_jobs"], &bill["compressed_jobs"]], [1, 1]);
}
