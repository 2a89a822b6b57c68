//! Tests a replicated coordinator through the CLI: three coordinators form a Raft group, lose their
//! leader during a proof, take it back, and remove a member. Every member redirects clients to the
//! leader.

mod failover;
mod shared_work;
mod wiped_member;

use crate::nodes::{Running, node};
use crate::toy::TestHome;
use obelysk_test_support::free_address;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};

/// Upper bound for any wait in these tests, even on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const IDS: &str = "3,1,4,1,5,9,2,6";

/// One coordinator's state folder and ports, which persist across restarts of its process.
pub struct Replica {
    state: String,
    /// Address on which nodes and clients connect.
    service_address: String,
    /// Address on which the other Raft members connect.
    peer_address: String,
    /// Number of launches so far, which gives each process its own output files.
    launch_count: usize,
    /// The contents of its settings file.
    settings: &'static str,
    /// The value of `--metrics-listen`.
    metrics_address: String,
}

impl Replica {
    pub fn new(name: &str) -> Self {
        Self {
            state: name.to_owned(),
            service_address: free_address().to_string(),
            peer_address: free_address().to_string(),
            launch_count: 0,
            // Shorter timeouts than the defaults, so that a dead peer is detected sooner.
            settings: "idle_timeout_ms = 2000\naway_grace_ms = 5000\n",
            metrics_address: "none".to_owned(),
        }
    }

    fn admin_file(&self) -> String {
        format!("{}/admin.toml", self.state)
    }

    /// Starts the coordinator and waits until it prints the address that it serves on.
    #[track_caller]
    pub fn start(&mut self, home: &TestHome, subcommand: &[&str]) -> Running {
        let mut child = self.spawn(home, subcommand);
        let output = || String::from_utf8(home.read(&self.output_file("out"))).expect("text");
        wait_until("the coordinator is serving", || {
            assert!(child.is_running(), "{}", self.log(home));
            output().contains("\"address\"").then_some(())
        });
        child
    }

    fn spawn(&mut self, home: &TestHome, subcommand: &[&str]) -> Running {
        self.launch_count += 1;
        let out = self.output_file("out");
        let log = self.output_file("log");
        home.write("fast.toml", self.settings.as_bytes());
        let location_args = [
            "--state",
            &self.state,
            "--listen",
            &self.service_address,
            "--peer-listen",
            &self.peer_address,
        ];
        let args = [
            &["coordinator"],
            subcommand,
            &location_args,
            &[
                "--config",
                "fast.toml",
                "--metrics-listen",
                &self.metrics_address,
                "--json",
            ],
        ]
        .concat();
        let mut command = home.command(&args);
        command.env("OBELYSK_LOG", "info");
        command
            .stdout(File::create(home.path(&out)).expect("a file"))
            .stderr(File::create(home.path(&log)).expect("a file"));
        Running::new(command.spawn().expect("starts"))
    }

    fn output_file(&self, kind: &str) -> String {
        format!(
            "{}.{}.{kind}",
            self.state.replace('/', "-"),
            self.launch_count
        )
    }

    fn log(&self, home: &TestHome) -> String {
        String::from_utf8_lossy(&home.read(&self.output_file("log"))).into_owned()
    }

    /// Returns the address that clients connect to.
    pub fn address(&self, home: &TestHome) -> String {
        let output: serde_json::Value =
            serde_json::from_slice(&home.read(&self.output_file("out"))).expect("JSON");
        output["address"].as_str().expect("an address").to_owned()
    }

    pub fn id(&self, home: &TestHome) -> String {
        let output: serde_json::Value =
            serde_json::from_slice(&home.read(&self.output_file("out"))).expect("JSON");
        output["coordinator"].as_str().expect("an id").to_owned()
    }

    /// Returns the work items that the current process has logged as accepted.
    fn accepted_items(&self, home: &TestHome) -> Vec<String> {
        let log = self.log(home);
        let lines = log
            .lines()
            .filter(|line| line.contains("event=\"accepted\""));
        lines
            .filter_map(|line| {
                Some(
                    line.split("work=")
                        .nth(1)?
                        .split_whitespace()
                        .next()?
                        .to_owned(),
                )
            })
            .collect()
    }
}

/// Polls until `poll` returns a value. Panics with `description` on timeout.
#[track_caller]
pub fn wait_until<T>(description: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    while started.elapsed() < TIMEOUT {
        if let Some(found) = poll() {
            return found;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    panic!("timed out waiting until {description}");
}

/// Returns the members as one coordinator sees them, each as (service address, is leader, is voter,
/// is live).
fn members(home: &TestHome, admin: &str) -> Vec<(String, bool, bool, bool)> {
    let command_output = home.run(&["coordinator", "members", "--json", "--admin", admin]);
    if command_output.code != Some(0) {
        return Vec::new();
    }
    let output = command_output.json();
    let flag = |member: &serde_json::Value, key: &str| member[key].as_bool().expect("a flag");
    let parse_member = |member: &serde_json::Value| {
        (
            member["service"].as_str().expect("an address").to_owned(),
            flag(member, "leads"),
            flag(member, "votes"),
            flag(member, "live"),
        )
    };
    output["members"]
        .as_array()
        .expect("a list")
        .iter()
        .map(parse_member)
        .collect()
}

/// Waits until the group consists of `voters` live voters and has a leader. Returns the leader's
/// address.
#[track_caller]
pub fn wait_for_group(home: &TestHome, admin: &str, voters: usize) -> String {
    wait_until("the Raft group is formed", || {
        let members = members(home, admin);
        let is_complete =
            members.len() == voters && members.iter().all(|(_, _, votes, live)| *votes && *live);
        members
            .into_iter()
            .find(|(_, leads, ..)| *leads && is_complete)
            .map(|(service, ..)| service)
    })
}

/// Starts a group of three, whose first member has the state folder `c0`.
fn start_group(home: &TestHome, replicas: &mut [Replica; 3]) -> Vec<Running> {
    let mut running = vec![replicas[0].start(home, &["serve"])];
    for replica in &mut replicas[1..] {
        running.push(replica.start(home, &["join", "--admin", "c0/admin.toml"]));
    }
    wait_for_group(home, "c0/admin.toml", 3);
    running
}

/// Returns the digests of the blobs in a coordinator's state folder.
pub fn blobs(home: &TestHome, state: &str) -> BTreeSet<String> {
    let list = |path: &Path| {
        std::fs::read_dir(path)
            .expect("a folder")
            .map(|entry| entry.expect("entry").path())
    };
    let files = list(&home.path(&format!("{state}/blobs/blobs")))
        .flat_map(|folder| list(&folder).collect::<Vec<_>>());
    files
        .map(|file| {
            file.file_name()
                .expect("a name")
                .to_string_lossy()
                .into_owned()
        })
        .collect()
}

#[test]
#[ignore = "long: one of several failovers during a proof"]
fn leader_failover_during_a_proof_does_not_change_its_bytes() {
    let home = TestHome::empty();
    home.register_layered_toy("toy", 5, 8);
    let local_proof = home.prove(&["--ids", IDS], "alone.obk");
    let mut replicas = [Replica::new("c0"), Replica::new("c1"), Replica::new("c2")];
    let mut running: Vec<Running> = vec![replicas[0].start(&home, &["serve"])];
    let token = |home: &TestHome, admin: &str| {
        let created = home
            .run(&["token", "create", "--json", "--uses", "2", "--admin", admin])
            .expect(0)
            .json();
        created["token"].as_str().expect("a token").to_owned()
    };
    // Nodes that joined a single coordinator must learn about the coordinators that are added
    // later.
    let token = token(&home, &replicas[0].admin_file());
    let _nodes = [
        node(&home, &token, &["--name", "a"]),
        node(&home, &token, &["--name", "b"]),
    ];
    // A new coordinator must have all previously published blobs by the time it becomes a voter.
    home.run(&["model", "push", "toy", "--admin", &replicas[0].admin_file()])
        .expect(0);
    let published = blobs(&home, "c0");
    assert!(published.len() > 3, "{published:?}");
    for replica in &mut replicas[1..] {
        running.push(replica.start(&home, &["join", "--admin", "c0/admin.toml"]));
    }
    assert_eq!(
        wait_for_group(&home, &replicas[1].admin_file(), 3),
        replicas[0].service_address,
        "the first coordinator is still the leader"
    );
    let check_alive = |home: &TestHome, replica: &Replica| {
        home.run(&[
            "coordinator",
            "alive",
            "--ready",
            "--json",
            "--at",
            &replica.service_address,
            "--admin",
            "c1/admin.toml",
        ])
    };
    for replica in &replicas {
        // A member learns that it votes after the leader does.
        let output = wait_until("the member is ready", || {
            let output = check_alive(&home, replica);
            (output.code == Some(0)).then(|| output.json())
        });
        assert_eq!(
            (&output["votes"], &output["leads"]),
            (
                &true.into(),
                &(replica.service_address == replicas[0].service_address).into()
            ),
            "{output}"
        );
    }
    for replica in ["c1", "c2"] {
        assert!(
            blobs(&home, replica).is_superset(&published),
            "{replica} is a voter, but lacks blobs that it would have to serve as leader"
        );
    }

    let address = replicas[0].address(&home);
    let mut client = home.command(&[
        "prove",
        "--model",
        "toy",
        "--ids",
        IDS,
        "--out",
        "several.obk",
        "--coordinator",
        &address,
        "--client",
        "c0/admin.toml",
    ]);
    let mut client = Running::new(client.spawn().expect("starts"));
    wait_until("work items are accepted", || {
        (replicas[0].accepted_items(&home).len() > 6).then_some(())
    });
    running[0].kill();
    let killed_at = Instant::now();
    let accepted = replicas[0].accepted_items(&home);
    assert!(client.is_running(), "the proof must still be in progress");
    check_alive(&home, &replicas[0]).expect(3);
    let leader = wait_until("a new leader is elected", || {
        members(&home, &replicas[1].admin_file())
            .into_iter()
            .find(|(address, leads, ..)| *leads && *address != replicas[0].service_address)
    });
    println!(
        "the CLI saw a new leader {:.1} s after the kill",
        killed_at.elapsed().as_secs_f64()
    );
    assert_eq!(client.exit_code(), Some(0));
    assert!(home.read("several.obk") == local_proof, "same bytes");
    let new_leader = replicas
        .iter()
        .find(|replica| replica.service_address == leader.0)
        .expect("the leader is a known replica");
    let reproved: Vec<String> = new_leader
        .accepted_items(&home)
        .into_iter()
        .filter(|work| accepted.contains(work))
        .collect();
    assert!(
        reproved.is_empty(),
        "accepted before, and proved again: {reproved:?}"
    );
    // The job has three kinds of work for each of eight groups. The bound allows eight more items.
    assert!(
        !new_leader.accepted_items(&home).is_empty()
            && new_leader.accepted_items(&home).len() + accepted.len() <= 3 * 8 + 8,
        "each remaining item is proved only once"
    );

    // The killed coordinator restarts and redirects clients to the new leader.
    running[0] = replicas[0].start(&home, &["serve"]);
    let leader_address = wait_for_group(&home, &replicas[0].admin_file(), 3);
    assert_eq!(leader_address, leader.0);
    home.prove(
        &[
            "--ids",
            IDS,
            "--coordinator",
            &address,
            "--client",
            "c0/admin.toml",
        ],
        "told.obk",
    );
    assert!(home.read("told.obk") == local_proof, "same bytes");
    let target_id = replicas[0].id(&home);
    home.run(&[
        "coordinator",
        "transfer",
        &target_id[..8],
        "--admin",
        &replicas[1].admin_file(),
    ])
    .expect(0);
    wait_until("the first coordinator is the leader again", || {
        (wait_for_group(&home, &replicas[2].admin_file(), 3) == replicas[0].service_address)
            .then_some(())
    });

    // Remove one member. The member list must reflect that.
    let removed_id = replicas[2].id(&home);
    home.run(&[
        "coordinator",
        "remove",
        &removed_id,
        "--admin",
        &replicas[0].admin_file(),
    ])
    .expect(0);
    assert_eq!(
        wait_for_group(&home, &replicas[0].admin_file(), 2),
        replicas[0].service_address
    );
    running[1].signal("-TERM");
    assert_eq!(running[1].exit_code(), Some(0), "clean exit on SIGTERM");
    let list = home
        .run(&[
            "coordinator",
            "members",
            "--admin",
            &replicas[0].admin_file(),
        ])
        .expect(0);
    assert!(list.stdout.lines().count() == 2, "{}", list.stdout);
}

#[test]
#[ignore = "slow: waits 15 s for the deletion"]
fn a_follower_keeps_only_the_model_and_the_proof_of_an_ended_job() {
    let home = TestHome::with_toy();
    let admin = "home/coordinator/admin.toml";
    let [mut leader, mut follower] = ["home/coordinator", "c1"].map(Replica::new);
    let _leader = leader.start(&home, &["serve"]);
    let _follower = follower.start(&home, &["join", "--admin", admin]);
    wait_for_group(&home, admin, 2);
    home.run(&["model", "push", "toy"]).expect(0);
    let model = blobs(&home, "home/coordinator");
    assert!(blobs(&home, "c1").is_superset(&model), "push waits");
    let _node = node(&home, &crate::nodes::token(&home), &[]);
    let proof = home.prove(
        &["--ids", IDS, "--coordinator", &leader.address(&home)],
        "p.obk",
    );
    let kept = wait_until("the follower deletes the job's results", || {
        std::thread::sleep(Duration::from_millis(500));
        let stored = blobs(&home, "c1");
        (stored.is_superset(&model) && stored.len() <= model.len() + 1).then_some(stored)
    });
    assert!(
        kept.iter()
            .any(|name| name.contains(blake3::hash(&proof).to_hex().as_str()))
    );
}

#[test]
#[ignore = "slow"]
fn a_state_folder_is_rejected_when_used_in_the_wrong_way() {
    let home = TestHome::with_toy();
    let mut replica = Replica::new("one");
    let mut first = replica.start(&home, &["serve"]);
    let standalone = home
        .run(&[
            "coordinator",
            "serve",
            "--state",
            "one",
            "--listen",
            "127.0.0.1:0",
        ])
        .expect(2);
    assert!(
        standalone.stderr.contains("in use") || standalone.stderr.contains("another process"),
        "{}",
        standalone.stderr
    );
    first.signal("-TERM");
    assert_eq!(first.exit_code(), Some(0));
    let standalone = home
        .run(&[
            "coordinator",
            "serve",
            "--state",
            "one",
            "--listen",
            "127.0.0.1:0",
        ])
        .expect(2);
    assert!(
        standalone.stderr.contains("--peer-listen"),
        "{}",
        standalone.stderr
    );
    let mut first = replica.start(&home, &["serve"]);
    // A different key at the same address would be a different member.
    let state = "two";
    let free_address = free_address().to_string();
    let without_peer_listen = [
        "coordinator",
        "join",
        "--state",
        state,
        "--admin",
        "one/admin.toml",
        "--listen",
        &free_address,
    ];
    let refused = home.run(&without_peer_listen).expect(2);
    assert!(
        refused.stderr.contains("--peer-listen"),
        "{}",
        refused.stderr
    );
    let missing_admin_args = [
        "coordinator",
        "join",
        "--state",
        state,
        "--admin",
        "none.toml",
        "--listen",
        &free_address,
        "--peer-listen",
        &free_address,
    ];
    assert!(
        home.run(&missing_admin_args)
            .expect(2)
            .stderr
            .contains("the admin credential file")
    );
    first.signal("-TERM");
    assert_eq!(first.exit_code(), Some(0));
    // A coordinator that requested to join but never received the response must not start a cluster
    // of its own.
    std::fs::create_dir_all(home.path("three")).expect("created");
    home.write("three/peer.key", b"a key");
    let unfinished = home.run(&[
        "coordinator",
        "serve",
        "--state",
        "three",
        "--listen",
        &free_address,
        "--peer-listen",
        &free_address,
    ]);
    assert!(
        unfinished
            .expect(2)
            .stderr
            .contains("joining was not finished")
    );
    // A coordinator must not start with changed addresses either, because its peers and clients
    // could not find it.
    let moved = home.run(&[
        "coordinator",
        "serve",
        "--state",
        "one",
        "--listen",
        &free_address,
        "--peer-listen",
        &replica.peer_address,
    ]);
    assert!(moved.expect(3).stderr.contains(&replica.service_address));
    // A coordinator that has lost its Raft log must not start a second cluster with the same key.
    std::fs::remove_dir_all(home.path("one/raft")).expect("removed");
    let lost = home.run(&[
        "coordinator",
        "serve",
        "--state",
        "one",
        "--listen",
        &replica.service_address,
        "--peer-listen",
        &replica.peer_address,
    ]);
    assert!(lost.expect(2).stderr.contains("log is lost"));
    let join = [
        "coordinator",
        "join",
        "--state",
        "one",
        "--admin",
        "one/admin.toml",
        "--listen",
        &replica.service_address,
    ];
    let rejoined = home.run(&[&join[..], &["--peer-listen", &replica.peer_address]].concat());
    assert!(
        rejoined.expect(2).stderr.contains("log is lost"),
        "a coordinator that has lost its votes must not rejoin"
    );
}
