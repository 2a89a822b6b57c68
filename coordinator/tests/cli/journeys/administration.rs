//! Runs every administrative command against three voters, where a write needs a reply from another
//! process.

use std::cell::RefCell;

use serde_json::Value;

use super::cluster::{Cluster, Machine, wait_until};

fn id(value: &Value) -> &str {
    value["id"].as_str().unwrap()
}

/// Returns the commands below `command` that take `--admin`, according to their help.
fn administrative_commands(machine: &Machine, command: &[&str]) -> Vec<String> {
    let help = machine
        .home
        .run(&[command, &["--help"]].concat())
        .expect(0)
        .stdout;
    let Some((_, list)) = help.split_once("Commands:\n") else {
        return Vec::from_iter(help.contains("--admin <").then(|| command.join(" ")));
    };
    let lines = list.lines().take_while(|line| !line.is_empty());
    lines
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
        .filter(|name| !["", "help"].contains(name))
        .flat_map(|name| administrative_commands(machine, &[command, &[name]].concat()))
        .collect()
}

#[test]
#[ignore = "slow: runs every command against three coordinators"]
fn every_administrative_command_works_with_three_voters() {
    let mut cluster = Cluster::start(3, "auto", "");
    let mut operator = Machine::new("auto", None);
    operator.home.save_integer_toy("integer", 5);
    operator.run("model register integer --name toy");
    let admin = operator.path("admin.toml");
    cluster.run(&format!("admin create {admin}"));
    cluster.admin = format!("--admin {admin}");
    let client_flags = cluster.client_flags(&operator);
    // Setting up has run these. The journey `replicated` registers a model.
    let lines = [
        "coordinator join",
        "coordinator alive",
        "admin create",
        "client create",
        "model register",
    ];
    let lines = RefCell::new(lines.map(str::to_owned).to_vec());
    let shell = Machine::new("auto", None);
    let try_run = |line: &str| {
        lines.borrow_mut().push(line.to_owned());
        shell.try_run(&format!("{line} --admin {admin}"))
    };
    let run = |line: &str| try_run(line).expect(0).json();

    let token = run("token create");
    run(&format!("token revoke {}", id(&token)));
    assert_eq!(run("token list")[0]["state"], "revoked");

    // Without nodes, a job waits until it is cancelled.
    let folder = operator.path("home/models/toy");
    run(&format!("model push {folder}"));
    let prove = format!("prove --model toy --ids 3,1,4 --out p.obk {client_flags}");
    operator.start(&prove);
    let job = wait_until("a job", || run("job list").get(0).cloned());
    // No result has arrived, so only the coordinator can tell what the job's items cover.
    let shown = shell
        .home
        .run(&["cluster", "job", "show", id(&job), "--admin", &admin])
        .expect(0);
    assert!(shown.stdout.contains(" layer groups"), "{}", shown.stdout);
    run(&format!("job cancel {}", id(&job)));
    assert_eq!(operator.process.as_mut().unwrap().exit_code(), Some(3));
    assert_eq!(run(&format!("job show {}", id(&job)))["state"], "failed");
    assert!(
        try_run(&format!("job logs {}", id(&job)))
            .expect(0)
            .stdout
            .contains("cancel")
    );

    let members = run("coordinator members");
    let members = members["members"].as_array().unwrap();
    let old_leader = members
        .iter()
        .find(|member| member["leads"] == true)
        .unwrap();
    let new_leader = members
        .iter()
        .find(|member| member["leads"] == false)
        .unwrap();
    run(&format!("coordinator transfer {}", id(new_leader)));
    let probe = format!(
        "coordinator alive --at {}",
        new_leader["service"].as_str().unwrap()
    );
    wait_until("the transfer", || {
        (try_run(&probe).json()["leads"] == true).then_some(())
    });

    cluster.add_nodes(2, None);
    let proved = operator.run(&prove);
    let model_id = &proved["model_id"];
    let job = proved["job"].as_str().unwrap();
    assert_eq!(run(&format!("job wait {job}"))["owner_name"], "buyer");
    run(&format!(
        "job fetch {job} --out fetched.obk --model {folder}"
    ));
    assert!(shell.home.read("fetched.obk") == operator.home.read("p.obk"));
    assert_eq!(run("client update buyer --weight 2")["limits"]["weight"], 2);
    assert_eq!(run("client usage")[0]["proved_jobs"], 1);
    assert_eq!(run("status")["nodes"]["here"], 2);
    for line in [
        "token list",
        "client list",
        "client usage",
        &format!("job show {job}"),
    ] {
        assert_eq!(run(&format!("cluster {line}")), run(line), "{line}");
    }
    operator.start(&format!("top {}", cluster.admin));
    assert_eq!(operator.started()["nodes"].as_array().unwrap().len(), 2);
    operator.process = None;
    let nodes = run("node list");
    run(&format!("node drain {}", id(&nodes[0])));
    run(&format!("node evict {}", id(&nodes[1])));
    assert_eq!(run("node list")[1]["state"], "evicted");
    for node in &mut cluster.nodes {
        assert!(node.process.as_mut().unwrap().exit_code().is_some());
    }

    run(&format!("model withdraw {}", model_id.as_str().unwrap()));
    shell.try_run(&prove).expect(2);
    run(&format!("client revoke {}", id(&run("client list")[0])));
    assert_eq!(run("client list")[0]["state"], "revoked");
    run("client replace buyer --out next.toml");
    let usage = shell.run("client usage --client next.toml");
    assert_eq!(usage[0]["proved_jobs"], 1, "it is still the team's");
    run("coordinator backup saved");
    run("admin create other.toml");
    run("admin revoke-others");
    shell.try_run("token list --admin other.toml").expect(3);
    run(&format!("coordinator remove {}", id(old_leader)));
    assert_eq!(
        run("coordinator members")["members"]
            .as_array()
            .unwrap()
            .len(),
        2
    );

    for group in [
        "admin",
        "client",
        "coordinator",
        "job",
        "model",
        "node",
        "status",
        "token",
    ] {
        let commands = administrative_commands(&shell, &[group]);
        assert!(!commands.is_empty(), "{group}");
        for command in commands {
            assert!(
                lines.borrow().iter().any(|line| line.starts_with(&command)),
                "`{command}` was not run"
            );
        }
    }
}
