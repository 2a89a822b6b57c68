//! Tests a cluster that several clients share: detached and repeated jobs, who may see them, limits
//! and usage.

mod lasting;
mod other_coordinators;
mod own_things;
mod task_jobs;

use crate::journeys::cluster::{Cluster, Machine, wait_until};
use crate::sdk::register_tiny;
use obelysk_sdk::error::{ClusterError, RequestError};
use obelysk_sdk::{DeviceChoice, Error, Home, JobState, ProveOptions};
use serde_json::{Value, json};
use std::time::Duration;

/// A client's machine, which has its credential and no model.
struct Team {
    machine: Machine,
    /// The start of its `prove` commands.
    prove: String,
}

impl Team {
    /// Creates a credential with these arguments, in the place where commands look for it.
    fn new(cluster: &Cluster, name_and_limits: &str) -> Self {
        let machine = Machine::new("auto", None);
        std::fs::create_dir_all(machine.home.path("home")).unwrap();
        let file = machine.path("home/client.toml");
        cluster.run(&format!("client create {name_and_limits} --out {file}"));
        let prove = format!("prove --coordinator {}", cluster.address);
        Self { machine, prove }
    }

    /// Returns the command that proves the toy model's embedding of these ids.
    fn toy(&self, ids: &str) -> String {
        format!("{} --model toy --ids {ids}", self.prove)
    }

    /// Submits a detached job, and returns its id.
    #[track_caller]
    fn detach(&self, ids: &str) -> String {
        let job = self.machine.run(&format!("{} --detach", self.toy(ids)));
        job["job"].as_str().unwrap().to_owned()
    }

    /// Starts a command in the background, and returns the line in which it names its job.
    fn start(&mut self, line: &str) -> String {
        self.machine.start(line);
        wait_until("the job is accepted", || {
            let log = String::from_utf8(self.machine.home.read("server.log")).unwrap();
            let mut lines = log.split_inclusive('\n');
            let names_job = |line: &&str| line.ends_with('\n') && job_in(line).is_some();
            lines.find(names_job).map(str::to_owned)
        })
    }
}

/// Returns the id that follows the word `job` in a line.
fn job_in(line: &str) -> Option<&str> {
    let id = line.split_once("job ")?.1.get(..64)?;
    id.bytes().all(|b| b.is_ascii_hexdigit()).then_some(id)
}

/// Starts a coordinator that publishes the toy model. Jobs wait until a test adds nodes.
fn cluster_with_toy() -> Cluster {
    let cluster = Cluster::start(1, "auto", "");
    cluster.coordinators[0].home.register_toy("toy", 5);
    cluster.run("model push toy");
    cluster
}

/// Returns the values of a key in a list of objects.
fn column(rows: &Value, key: &str) -> Vec<Value> {
    let rows = rows.as_array().unwrap().iter();
    rows.map(|row| row[key].clone()).collect()
}

#[test]
#[ignore = "slow"]
fn a_detached_job_is_seen_fetched_and_cancelled_by_its_owner_alone() {
    let mut cluster = cluster_with_toy();
    let search = Team::new(&cluster, "search");
    let support = Team::new(&cluster, "support");
    let job = search.detach("3,1,4");
    assert_eq!(
        column(&search.machine.run("job list"), "id"),
        [job.as_str()]
    );
    assert_eq!(support.machine.run("job list"), json!([]));

    // An equal input does not lead to another client's job.
    let other_job = support.detach("3,1,4");
    assert_ne!(other_job, job);
    let assert_hidden = || {
        for command in ["wait", "fetch --out stolen.obk", "cancel", "show", "logs"] {
            let refusal = |id: &str| {
                let output = support.machine.try_run(&format!("job {command} {id}"));
                output.expect(2).stderr.replace(id, "")
            };
            assert_eq!(refusal(&job), refusal(&"0".repeat(64)), "{command}");
        }
    };
    assert_hidden();
    let as_admin = format!("job show {job} --admin home/client.toml");
    support.machine.try_run(&as_admin).expect(2);

    for early in ["wait --timeout 1s", "fetch --out p.obk"] {
        let line = format!("job {early} {job}");
        search.machine.try_run(&line).expect(5);
    }
    let cancelled = support
        .machine
        .run(&format!("job cancel {}", &other_job[..8]));
    assert_eq!(cancelled["cancelled"], true);
    for late in ["wait", "fetch --out p.obk", "cancel"] {
        let output = support.machine.try_run(&format!("job {late} {other_job}"));
        assert!(output.expect(3).stderr.contains("cancelled"));
    }
    let all = cluster.run("job list");
    assert_eq!(column(&all, "owner_name"), ["search", "support"]);
    assert_eq!(all[1]["state"], "failed");
    assert_eq!(support.machine.run("job list"), json!([all[1]]));
    let table = cluster.coordinators[0].home.run(&["job", "list"]).stdout;
    let row = table.lines().last().unwrap().split_whitespace();
    let cells: Vec<&str> = row.collect();
    assert_eq!([cells[1], cells[3]], ["cancelled", "support"], "{table}");

    // The credential is all that another machine needs.
    cluster.add_nodes(1, None);
    let laptop = Machine::new("auto", None);
    let credential = search.machine.path("home/client.toml");
    let fetch = format!("job fetch {job} --client {credential} --out p.obk");
    let fetched = laptop.run(&format!("{fetch} --wait"));
    assert_eq!(fetched["ids"], json!([3, 1, 4]));
    let local = cluster.coordinators[0]
        .home
        .prove(&["--ids", "3,1,4"], "local.obk");
    assert!(laptop.home.read("p.obk") == local);
    assert_eq!(search.machine.run(&format!("job wait {job}"))["tokens"], 3);
    let shown = search.machine.run(&format!("job show {job}"));
    assert_eq!([&shown["state"], &shown["owner_name"]], ["done", "search"]);
    let log = search.machine.try_run(&format!("job logs {job}")).expect(0);
    assert!(log.stdout.contains("accepted"), "{}", log.stdout);
    assert_hidden();
    assert!(!support.machine.home.path("stolen.obk").exists());

    laptop.home.register_toy("other", 6);
    let output = laptop.try_run(&format!("{fetch} --model other")).expect(2);
    assert!(output.stderr.contains("the job is for the model"));
}

#[test]
fn options_that_need_the_waiting_client_are_refused_before_anything_is_opened() {
    let machine = Machine::new("auto", None);
    for (flags, reason) in [
        ("--coordinator nowhere --out p.obk", "job fetch"),
        ("--coordinator nowhere --hide prompt", "opening"),
        ("", "--coordinator"),
    ] {
        let output = machine.try_run(&format!("prove --model none --ids 1 --detach {flags}"));
        assert!(output.expect(2).stderr.contains(reason), "{flags}");
    }
}

#[test]
#[ignore = "long: a slow variant of the tests of teams"]
fn a_repeated_command_joins_its_job_until_someone_has_the_proof() {
    let mut cluster = cluster_with_toy();
    let mut team = Team::new(&cluster, "search");
    let [first, second, third] = ["1", "2", "3"].map(|ids| team.toy(ids) + " --out p.obk");

    // Ctrl-C cancels a job, unless it is detached.
    let interrupt = |team: &mut Team| {
        let line = team.start(&first);
        let process = team.machine.process.as_mut().unwrap();
        process.signal("-INT");
        assert_eq!(process.exit_code(), Some(3));
        job_in(&line).unwrap().to_owned()
    };
    let cancelled = interrupt(&mut team);
    let wait = format!("job wait {cancelled}");
    team.machine.try_run(&wait).expect(3);
    let detached = team.detach("1");
    assert_ne!(detached, cancelled);
    assert_eq!(interrupt(&mut team), detached);

    // One job is joined while it waits, and one after it has ended.
    let mut kill = |line: &str| {
        let accepted = team.start(line);
        team.machine.process = None;
        assert!(accepted.ends_with("accepted\n"), "{accepted}");
        job_in(&accepted).unwrap().to_owned()
    };
    let waiting = kill(&second);
    let finished = kill(&third);
    let joined = team.start(&second);
    assert!(joined.starts_with(&format!("joined job {waiting}")));
    cluster.add_nodes(1, None);
    for job in [&detached, &waiting, &finished] {
        team.machine.run(&format!("job wait {job}"));
    }
    assert_eq!(team.machine.process.as_mut().unwrap().exit_code(), Some(0));
    assert_eq!(team.machine.run(&third)["job"], finished);
    let owner = &cluster.coordinators[0].home;
    assert!(team.machine.home.read("p.obk") == owner.prove(&["--ids", "3"], "local.obk"));
    let usage = team.machine.run("client usage");
    assert_eq!(usage[0]["proved_jobs"], 3);
    assert_eq!(usage[0]["cancelled_jobs"], 1);

    wait_until("a delivered proof is made again", || {
        (team.machine.run(&third)["job"] != finished).then_some(())
    });
}

#[test]
#[ignore = "long: fills a cluster with jobs"]
fn a_flood_through_the_sdk_leaves_room_for_another_client() {
    let cluster = cluster_with_toy();
    let bulk = Team::new(&cluster, "bulk");
    let home = Home::at(bulk.machine.home.path("home")).unwrap();
    let remote = home.cluster(&cluster.address, None).unwrap();
    let model = remote.open("toy").unwrap();
    let input = |number: u32| model.encoder_ids(vec![number / 9, number % 9]).unwrap();
    let urgent = ProveOptions::default().priority(9);
    let submit = |number| remote.submit(&model, &input(number), &urgent);
    let jobs: Vec<_> = (0..64).map(|n| submit(n).unwrap().status.id).collect();
    assert!(matches!(submit(64), Err(Error::Cluster(_))));
    Team::new(&cluster, "single").detach("1");

    // Joining a job needs no room.
    let again = submit(0).unwrap();
    assert!(again.joined && again.status.id == jobs[0]);
    assert_eq!(remote.jobs().unwrap().len(), jobs.len());
    assert!(matches!(
        remote.wait(jobs[0], Some(Duration::ZERO)),
        Err(Error::Cluster(ClusterError::JobInProgress(_)))
    ));
    assert_eq!(remote.cancel(jobs[0]).unwrap().state, JobState::Cancelled);
    assert!(matches!(
        remote.fetch(&model, jobs[0]),
        Err(Error::Cluster(ClusterError::JobFailed { .. }))
    ));
    assert!(!submit(64).unwrap().joined);

    let mut local = home.prover(DeviceChoice::Cpu).unwrap();
    assert!(matches!(
        local.plan(&model, &input(0), &urgent).unwrap().detach(),
        Err(Error::Request(RequestError::DetachWithoutCluster))
    ));
}

#[test]
#[ignore = "slow"]
fn limits_hold_and_usage_is_counted_once_across_a_restart() {
    let mut cluster = cluster_with_toy();
    let limits = "--weight 3 --max-priority 2 --max-jobs 1 --monthly-tokens 5";
    let search = Team::new(&cluster, &format!("search {limits}"));
    let formula = Team::new(&cluster, "=1+1");
    let refusal = |ids: &str| {
        let line = format!("{} --detach", search.toy(ids));
        search.machine.try_run(&line).expect(3).stderr
    };
    let line = format!("{} --detach --priority 9", search.toy("3,1,4"));
    let lowered = search.machine.try_run(&line).expect(0);
    assert!(lowered.stderr.contains("priority"), "{}", lowered.stderr);
    let job = lowered.json()["job"].as_str().unwrap().to_owned();
    assert!(refusal("1,5").contains("in progress"));

    let restart = |cluster: &mut Cluster| {
        let (listen, _) = cluster.address.split_once('#').unwrap();
        let coordinator = &mut cluster.coordinators[0];
        coordinator.process = None;
        coordinator.start(&format!(
            "coordinator serve --listen {listen} --metrics-listen none"
        ));
        coordinator.started();
    };
    restart(&mut cluster);
    cluster.add_nodes(1, None);
    search.machine.run(&format!("job wait {job}"));
    search.machine.run(&(search.toy("1,5") + " --out p.obk"));
    formula.machine.run(&(formula.toy("9") + " --out p.obk"));
    // An acknowledged change is durable, and so is the usage that was recorded before it.
    cluster.run("client update search --weight 4");
    let bill = cluster.run("client usage --from 2020-01-01");
    assert_eq!(column(&bill, "name"), ["=1+1", "search"]);
    assert_eq!(column(&bill, "proved_jobs"), [1, 2]);
    assert_eq!(column(&bill, "proved_tokens"), [1, 5]);
    assert!(bill[1]["cpu_seconds"].as_f64() > Some(0.0), "{bill}");

    restart(&mut cluster);
    search.machine.run(&format!("job fetch {job} --out p.obk"));
    assert_eq!(cluster.run("client usage --from 2020-01-01"), bill);
    let own = search.machine.run("client usage --from 2020-01-01");
    assert_eq!(own, json!([bill[1]]));
    assert_eq!(cluster.run("client usage --to 2020-01-31"), json!([]));
    let export = ["client", "usage", "--from", "2020-01-01", "--csv"];
    let csv = cluster.coordinators[0].home.run(&export).expect(0).stdout;
    let mut reader = csv::Reader::from_reader(csv.as_bytes());
    assert_eq!(&reader.headers().unwrap()[5], "proved_tokens");
    let record = reader.records().next().unwrap().unwrap();
    assert_eq!([&record[1], &record[5]], ["'=1+1", "1"]);

    assert!(refusal("2,6").contains("quota"));
    let own_update = "client update search --monthly-tokens none --admin home/client.toml";
    search.machine.try_run(own_update).expect(3);
    let updated = cluster.run("client update search --monthly-tokens none");
    let expected = json!({
        "weight": 4, "max_priority": 2, "max_jobs": 1,
        "monthly_tokens": null, "monthly_cpu_seconds": null, "monthly_gpu_seconds": null,
    });
    assert_eq!(updated["limits"], expected);
    assert!(column(&cluster.run("client list"), "limits").contains(&expected));
    search.detach("2,6");
    for wrong in [
        "update search",
        "update nobody --weight 2",
        "usage --from 2020-1-1",
        "usage --from 2020-02-01 --to 2020-01-31",
    ] {
        let line = format!("client {wrong}");
        cluster.coordinators[0].try_run(&line).expect(2);
    }
}

#[test]
#[ignore = "long: a slow variant of the tests of teams"]
fn a_sampled_answer_is_joined_with_the_printed_seed_and_fetched_with_its_text() {
    let mut cluster = Cluster::start(1, "auto", "");
    let mut team = Team::new(&cluster, "search");
    register_tiny(&team.machine.home);
    let folder = team.machine.path("home/models/tiny");
    cluster.run(&format!("model push {folder}"));
    let request = "--model tiny --prompt Hi --max-tokens 2 --temperature 0.8";
    let prove = format!("{} {request}", team.prove);
    let accepted = team.start(&format!("{prove} --out p.obk"));
    let job = job_in(&accepted).unwrap();
    team.machine.process = None;
    let log = String::from_utf8(team.machine.home.read("server.log")).unwrap();
    let (_, advice) = log.split_once("--seed ").expect("a note names the seed");
    let (seed, _) = advice.split_once(' ').unwrap();
    let again = team.machine.run(&format!("{prove} --seed {seed} --detach"));
    assert_eq!(
        [&again["job"], &again["joined"]],
        [&json!(job), &json!(true)]
    );

    cluster.add_nodes(1, None);
    let fetch = ["job", "fetch", job, "--wait", "--out", "p.obk"];
    let printed = team.machine.home.run(&fetch).expect(0).stdout;
    assert!(printed.contains("Hi"), "{printed}");
    let (_, check) = printed.split_once("obelysk verify").unwrap();
    let verdict = team.machine.run(&format!("verify {check}"));
    assert_eq!(verdict["ids"], again["ids"]);
}
