//! Tests join tokens and membership commands: secrets stay out of logs and process lists, and admin
//! commands have the intended effect.

use crate::nodes::token;
use crate::toy::{RunOutput, TestHome};
use std::fs::File;
use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

/// A child process that is killed on drop.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Running {
    #[track_caller]
    fn exit_code(&mut self) -> Option<i32> {
        wait_for("the process ends", || {
            self.0
                .try_wait()
                .expect("waits")
                .map(|status| status.code())
        })
    }

    fn command_line(&self) -> String {
        String::from_utf8_lossy(
            &std::fs::read(format!("/proc/{}/cmdline", self.0.id())).expect("runs"),
        )
        .into_owned()
    }
}

#[track_caller]
fn wait_for<T>(description: &str, mut value: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(60) {
        if let Some(value) = value() {
            return value;
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    panic!("timed out waiting until: {description}");
}

/// Starts a command with trace logging redirected to the file `log`.
fn spawn_logged(sandbox: &TestHome, args: &[&str], log: &str, token: Option<&str>) -> Running {
    let mut command = sandbox.command(args);
    let file = File::create(sandbox.path(log)).expect("log");
    command
        .env("OBELYSK_LOG", "trace")
        .stderr(file)
        .stdout(Stdio::piped());
    if let Some(token) = token {
        command.env("OBELYSK_TOKEN", token);
    }
    Running(command.spawn().expect("starts"))
}

fn start_coordinator(sandbox: &TestHome) -> Running {
    let mut child = spawn_logged(
        sandbox,
        &["coordinator", "serve", "--listen", "127.0.0.1:0", "--json"],
        "coordinator.log",
        None,
    );
    let mut line = String::new();
    BufReader::new(child.0.stdout.take().expect("piped"))
        .read_line(&mut line)
        .expect("a line");
    assert!(line.contains("address"), "{line}");
    child
}

/// Returns the id of the node with this name and state, if `node list` shows it.
fn find_node(sandbox: &TestHome, name: &str, state: &str) -> Option<String> {
    let nodes = sandbox.run(&["node", "list", "--json"]).expect(0).json();
    let found = nodes
        .as_array()
        .expect("a list")
        .iter()
        .find(|node| node["name"] == name && node["state"] == state);
    found.map(|n| n["id"].as_str().expect("an id").to_owned())
}

/// Returns the private keys on disk in hexadecimal: the 32 secret bytes of each P-256 PKCS #8 key.
fn private_keys(sandbox: &TestHome) -> Vec<String> {
    // The secret is bytes 36 to 68 of the DER encoding, and each byte takes two hexadecimal digits.
    let secret_bytes = |der: &str| der[36 * 2..68 * 2].to_owned();
    let mut keys = Vec::new();
    for file in [
        "home/coordinator/admin.toml",
        "home/nodes/file/identity.toml",
        "home/nodes/env/identity.toml",
    ] {
        let text = String::from_utf8(sandbox.read(file)).expect("text");
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix("key = "))
            .expect("a key")
            .trim_matches('"')
            .to_owned();
        keys.push(secret_bytes(&line));
    }
    // The certificate authority's key is stored in a document in the coordinator's log.
    let log = String::from_utf8_lossy(&sandbox.read("home/coordinator/ledger/log")).into_owned();
    let list = log
        .split("\"key\":[")
        .nth(1)
        .and_then(|rest| rest.split(']').next())
        .expect("the authority's key");
    let der: Vec<u8> = list
        .split(',')
        .map(|b| b.trim().parse().expect("byte"))
        .collect();
    keys.push(secret_bytes(&hex::encode(&der)));
    keys
}

#[test]
fn joining_leaks_no_secret_to_logs_or_process_lists() {
    let sandbox = TestHome::with_toy();
    let coordinator = start_coordinator(&sandbox);
    let file_token = token(&sandbox);
    let env_token = token(&sandbox);
    let pipe_token = token(&sandbox);
    // This is what PowerShell saves of the output of `cluster token create`.
    let saved = format!("\u{feff}obelysk node join {file_token}\r\n");
    let saved: Vec<u8> = saved.encode_utf16().flat_map(u16::to_le_bytes).collect();
    sandbox.write("token", &saved);
    let path = sandbox.path("token");
    let join = ["node", "join", "--threads", "1", "--name"];
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).expect("set");
    let world_readable: RunOutput =
        sandbox.run(&[&join[..], &["file", "--token-file", "token"]].concat());
    assert!(world_readable.expect(2).stderr.contains("chmod 600"));
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).expect("set");
    let file_node = spawn_logged(
        &sandbox,
        &[&join[..], &["file", "--token-file", "token"]].concat(),
        "file.log",
        None,
    );
    let env_node = spawn_logged(
        &sandbox,
        &[&join[..], &["env"]].concat(),
        "env.log",
        Some(&env_token),
    );
    let mut pipe_command = sandbox.command(&[&join[..], &["pipe", "-"]].concat());
    pipe_command
        .env("OBELYSK_LOG", "trace")
        .stdin(Stdio::piped())
        .stdout(Stdio::null());
    let mut pipe_node = Running(
        pipe_command
            .stderr(File::create(sandbox.path("pipe.log")).expect("log"))
            .spawn()
            .expect("starts"),
    );
    writeln!(pipe_node.0.stdin.take().expect("piped"), "{pipe_token}").expect("written");
    for name in ["file", "env", "pipe"] {
        wait_for(name, || find_node(&sandbox, name, "here"));
    }
    let command_lines = [&coordinator, &file_node, &env_node, &pipe_node]
        .map(Running::command_line)
        .concat();
    // The token's secret seed is in bytes 65 to 97, which are base32-encoded.
    let mut secrets: Vec<String> = [file_token, env_token, pipe_token]
        .map(|token| token[8 + 106..8 + 152].to_owned())
        .into();
    secrets.extend(private_keys(&sandbox));
    let logs = ["coordinator.log", "file.log", "env.log", "pipe.log"]
        .map(|log| String::from_utf8(sandbox.read(log)).expect("text"));
    assert!(
        logs.iter().all(|log| log.len() > 200),
        "the logs are too short for a meaningful search"
    );
    for secret in &secrets {
        let found = logs
            .iter()
            .chain([&command_lines])
            .any(|text| text.to_ascii_lowercase().contains(&secret[..32]));
        assert!(!found, "a secret is in a log or a process list");
    }
    for file in [
        "coordinator/ledger/log",
        "coordinator/ledger/term",
        "coordinator/admin.toml",
        "nodes/env/identity.toml",
    ] {
        let mode = std::fs::metadata(sandbox.path("home").join(file))
            .expect("there")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600, "{file}");
    }
    // The membership registry, in the same log, contains no secret that would allow joining.
    let log = String::from_utf8_lossy(&sandbox.read("home/coordinator/ledger/log")).into_owned();
    assert!(log.contains("tokens") && secrets.iter().all(|secret| !log.contains(secret.as_str())));
}

#[test]
#[ignore = "slow"]
fn an_unlimited_token_admits_nodes_until_it_is_revoked() {
    let sandbox = TestHome::with_toy();
    let coordinator = start_coordinator(&sandbox);
    let create = |uses: &str, ttl: &str| {
        sandbox.run(&["token", "create", "--uses", uses, "--ttl", ttl, "--json"])
    };
    for uses in ["0", "10001", "4294967295", "many"] {
        create(uses, "1h").expect(2);
    }
    let too_long = create("1", "3651d").expect(3);
    assert!(too_long.stderr.contains("ten years"), "{}", too_long.stderr);
    let created = create("unlimited", "3650d").expect(0).json();
    let text = |key: &str| created[key].as_str().expect("text");
    let _nodes = ["a", "b"].map(|name| {
        let node = crate::nodes::node(&sandbox, text("token"), &["--name", name]);
        wait_for("the node joins", || find_node(&sandbox, name, "here"));
        node
    });
    let listed = sandbox.run(&["token", "list", "--json"]).expect(0).json();
    assert_eq!(listed[0]["state"], "open");
    assert_eq!(listed[0]["unlimited"], true);
    assert_eq!(listed[0]["uses_left"], listed[0]["uses"]);
    let table = sandbox.run(&["token", "list"]).expect(0).stdout;
    assert!(table.contains("unlimited uses"), "{table}");

    let check =
        |token: &str, code: i32| sandbox.run(&["token", "check", token]).expect(code).stdout;
    let passed = check(text("token"), 0);
    assert!(passed.contains("passed  release 127.0.0.1:"), "{passed}");
    sandbox.run(&["token", "revoke", text("id")]).expect(0);
    assert!(check(text("token"), 1).contains("revoked"));
    let mut refused = crate::nodes::node(&sandbox, text("token"), &["--name", "c"]);
    assert_eq!(refused.exit_code(), Some(3));
    assert!(find_node(&sandbox, "a", "here").is_some());

    // A check spends no use, and fails without a token or a leader.
    let single_use = token(&sandbox);
    check(&single_use, 0);
    check(&single_use, 0);
    sandbox.run(&["token", "check"]).expect(2);
    drop(coordinator);
    check(&single_use, 1);
}

#[test]
#[ignore = "slow"]
fn admin_commands_drain_evict_and_revoke() {
    let sandbox = TestHome::with_toy();
    let _coordinator = start_coordinator(&sandbox);
    let join_token = token(&sandbox);
    let mut node = spawn_logged(
        &sandbox,
        &["node", "join", "--threads", "1", "--name", "n"],
        "n.log",
        Some(&join_token),
    );
    let id = wait_for("the node joins", || find_node(&sandbox, "n", "here"));
    let tokens = sandbox.run(&["token", "list", "--json"]).expect(0).json();
    assert_eq!(
        (&tokens[0]["state"], &tokens[0]["uses_left"]),
        (&"spent".into(), &0.into())
    );
    assert!(!tokens.to_string().contains(&join_token[8..40]));
    // A second process with the same node name finds the folder locked.
    let second = sandbox.run(&["node", "join", "--name", "n"]).expect(2);
    assert!(
        second.stderr.contains("in use by another process"),
        "{}",
        second.stderr
    );
    let doctor = sandbox.run(&["node", "doctor", "--name", "n", "--json"]);
    let diagnosis = serde_json::from_str::<serde_json::Value>(&doctor.stdout).expect("JSON");
    let outcome = |name: &str| {
        let checks = diagnosis["checks"].as_array().expect("checks");
        checks
            .iter()
            .find(|check| check["name"].as_str().is_some_and(|n| n.starts_with(name)))
            .map(|check| check["outcome"].clone())
    };
    for name in [
        "identity",
        "reach",
        "cluster",
        "clock",
        "release",
        "membership",
    ] {
        assert_eq!(outcome(name), Some("passed".into()), "{diagnosis}");
    }
    assert_eq!(
        outcome("in use"),
        Some("warned".into()),
        "the node runs: {diagnosis}"
    );
    assert_eq!(outcome("path"), Some("passed".into()), "{diagnosis}");
    sandbox.run(&["node", "drain", &id[..8]]).expect(0);
    assert_eq!(node.exit_code(), Some(0), "drained");
    // The node rejoins without a token, and is then evicted.
    let mut rejoined = spawn_logged(
        &sandbox,
        &["node", "join", "--threads", "1", "--name", "n"],
        "back.log",
        None,
    );
    assert_eq!(
        wait_for("the node rejoins", || find_node(&sandbox, "n", "here")),
        id
    );
    sandbox
        .run(&["node", "evict", &id, "--reason", "sold"])
        .expect(0);
    assert_eq!(rejoined.exit_code(), Some(3), "evicted");
    let again = sandbox
        .run(&["node", "join", "--threads", "1", "--name", "n"])
        .expect(3);
    assert!(again.stderr.contains("sold"), "{}", again.stderr);
    assert!(find_node(&sandbox, "n", "evicted").is_some());
    std::fs::write(sandbox.path("node.toml"), "name = \"n\"\n").expect("written");
    let doctor = sandbox
        .run(&["node", "doctor", "--config", "node.toml"])
        .expect(1);
    assert!(
        doctor.stdout.contains("failed  membership") && doctor.stdout.contains("sold"),
        "{}",
        doctor.stdout
    );
    let unknown = sandbox.run(&["node", "evict", "ffff"]).expect(2);
    assert!(
        unknown.stderr.contains("obelysk node list"),
        "{}",
        unknown.stderr
    );
    let token_to_revoke = token(&sandbox);
    // The doctor's admission check does not consume a use of the token, but gets the same response
    // as a join.
    let admission = |join_token: &str, code: i32| {
        let doctor = sandbox
            .run(&["node", "doctor", join_token, "--name", "late", "--json"])
            .expect(code);
        let diagnosis = serde_json::from_str::<serde_json::Value>(&doctor.stdout).expect("JSON");
        let checks = diagnosis["checks"].as_array().expect("checks").clone();
        checks
            .into_iter()
            .find(|check| check["name"] == "admission")
            .expect("an admission check")
    };
    assert_eq!(
        [0; 2].map(|code| admission(&token_to_revoke, code)["outcome"].clone()),
        ["passed", "passed"]
    );
    let spent_token_check = admission(&join_token, 1);
    assert!(
        spent_token_check["outcome"] == "failed"
            && spent_token_check["detail"]
                .as_str()
                .is_some_and(|text| text.contains("used")),
        "{spent_token_check}"
    );
    let open_token_id = sandbox.run(&["token", "list", "--json"]).expect(0).json();
    let open_token_id = open_token_id
        .as_array()
        .expect("list")
        .iter()
        .find(|token| token["state"] == "open")
        .expect("an open token")["id"]
        .clone();
    sandbox
        .run(&["token", "revoke", open_token_id.as_str().expect("an id")])
        .expect(0);
    let refused = sandbox
        .run(&[
            "node",
            "join",
            &token_to_revoke,
            "--threads",
            "1",
            "--name",
            "late",
        ])
        .expect(3);
    assert!(refused.stderr.contains("was revoked"), "{}", refused.stderr);
    assert!(
        admission(&token_to_revoke, 1)["detail"]
            .as_str()
            .is_some_and(|text| text.contains("was revoked"))
    );
}

#[test]
fn admin_commands_and_doctor_give_hints_without_a_coordinator() {
    let sandbox = TestHome::with_toy();
    let output = sandbox.run(&["token", "create"]).expect(2);
    assert!(
        output.stderr.contains("coordinator serve"),
        "{}",
        output.stderr
    );
    let diagnosis = sandbox.run(&["node", "doctor", "--json"]);
    assert_eq!(diagnosis.code, Some(1));
    assert!(
        diagnosis.stdout.contains("obelysk cluster token create"),
        "{}",
        diagnosis.stdout
    );
    let nonsense = sandbox.run(&["node", "doctor", "nonsense", "--json"]);
    assert!(
        nonsense.code == Some(1) && nonsense.stdout.contains("not a token"),
        "{}",
        nonsense.stdout
    );
}
