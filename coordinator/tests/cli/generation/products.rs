//! Tests that every layer is multiplied once: in one process, with local nodes, behind `serve` and on
//! a cluster. Losing the cached products changes no proof.

use super::{Cluster, SETTINGS, decoder_source, register_source_with, registrar_home};
use crate::endpoint::Server;
use crate::toy::{RunOutput, TestHome};
use serde_json::{Value, json};
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::PathBuf;
use std::process::Command;

/// With this setting, all products are spilled.
const NO_MEMORY: (&str, &str) = ("OBELYSK_PRODUCT_CACHE_MB", "0");
const NO_DISK: (&str, &str) = ("OBELYSK_DISK_CACHE_MB", "0");
/// The columns of a row in a layer: one for each of `q`, `k`, `v`, `gate` and `up`, and two limbs for
/// each of `o` and `down`. A limb of zeros is not counted.
const COLUMNS_PER_ROW: u64 = 9;
/// The rows of a conversation, which need no padding.
const ROWS: u64 = 64;

/// Proves a padded text, and returns how often each layer and the head were multiplied.
fn prove(home: &TestHome, args: &str, variables: &[(&str, &str)]) -> Vec<f64> {
    let line = format!("prove --model tiny --ids 5,6,7 --max-tokens 3 --out p.obk --json {args}");
    let mut command = home.command(&Vec::from_iter(line.split_whitespace()));
    let output = command.envs(variables.iter().copied()).output().unwrap();
    let mut report = RunOutput::from(output).expect(0).json();
    serde_json::from_value(report["times_multiplied"].take()).unwrap()
}

#[test]
#[ignore = "slow"]
fn prove_multiplies_once_if_it_has_memory_or_disk() {
    let home = registrar_home();
    assert_eq!(prove(&home, "", &[NO_DISK]), [1.0; 5]);
    let expected = home.read("p.obk");
    for args in ["", "--nodes 2"] {
        assert_eq!(prove(&home, args, &[NO_MEMORY]), [1.0; 5]);
        assert!(home.read("p.obk") == expected);
    }
    let times = prove(&home, "", &[NO_MEMORY, NO_DISK]);
    assert!(times.iter().all(|times| *times > 1.0), "{times:?}");
    assert!(home.read("p.obk") == expected);
    // These are scored after they are generated.
    let truncated = "--temperature 1 --seed 1 --top-k 3";
    assert_eq!(prove(&home, truncated, &[NO_MEMORY]), [1.0; 5]);
}

#[test]
#[ignore = "slow"]
fn products_of_hidden_weights_are_cached_but_never_spilled() {
    let home = register_source_with(decoder_source(3), &["--hidden"]);
    assert_eq!(prove(&home, "--hide prompt", &[]), [1.0; 5]);
    std::fs::remove_file(home.path("p.obk.opening")).unwrap();
    let times = prove(&home, "--hide prompt", &[NO_MEMORY]);
    assert!(times.iter().all(|times| *times > 1.0), "{times:?}");
}

/// Holds a conversation of two turns and [`ROWS`] rows, and returns the route of the last turn's own proof.
fn converse(server: &Server, first_token: u64) -> String {
    let mut text: Vec<Value> = (first_token..first_token + 30).map(Value::from).collect();
    let mut turn = |prompt_tokens: u64| {
        text.resize(prompt_tokens as usize, json!(9));
        let request = json!({
            "model": "tiny", "user": "ann", "prompt": text, "max_tokens": 3, "return_token_ids": true,
        });
        let response = server.post("/v1/completions", &[], &request).json();
        let reply = response["choices"][0]["token_ids"].as_array().unwrap();
        assert_eq!(reply.len(), 3, "{response}");
        text.extend(reply.iter().cloned());
        response
    };
    turn(30);
    let last = turn(ROWS - 2);
    assert_eq!(last["usage"]["prompt_tokens_details"]["cached_tokens"], 32);
    let id = last["id"].as_str().unwrap();
    format!("/v1/proofs/{id}?wait=20")
}

fn wait_until_proved(server: &Server, route: &str) {
    let state = |_| server.get(route, &[]).json()["state"].take();
    let is_final = |state: &Value| state != "queued" && state != "proving";
    assert_eq!((0..30).map(state).find(is_final), Some(json!("proved")));
}

/// Starts `serve` without memory for products. It writes the files `pid` and `log`.
fn spilling_server(home: &TestHome) -> Server {
    let line = "serve --json --model tiny --listen 127.0.0.1:0 --batch-wait 1h";
    let serve = home.command(&Vec::from_iter(line.split(' ')));
    Server::spawn(
        Command::new("sh")
            .args(["-c", r#"echo $$ >pid; exec "$0" "$@" 2>log"#])
            .arg(serve.get_program())
            .args(serve.get_args())
            .current_dir(home.path(""))
            .envs([NO_MEMORY, ("NO_COLOR", "1")])
            .env("OBELYSK_LOG", "obelysk::cli::serving=debug"),
    )
}

/// Returns a count in the server's last report on products.
fn logged(home: &TestHome, name: &str) -> u64 {
    let log = String::from_utf8(home.read("log")).unwrap();
    let (_, rest) = log.rsplit_once(&format!(" {name}=")).expect(&log);
    rest.split_whitespace().next().unwrap().parse().unwrap()
}

/// Returns the server's open files that are in the model's folder, and have no name there.
fn spill_files(home: &TestHome) -> Vec<PathBuf> {
    let pid = String::from_utf8(home.read("pid")).unwrap();
    let folder = home.path("home/models/tiny").canonicalize().unwrap();
    let is_spill = |path: &PathBuf| {
        path.read_link()
            .is_ok_and(|target| target.starts_with(&folder) && !target.exists())
    };
    let open = std::fs::read_dir(format!("/proc/{}/fd", pid.trim())).unwrap();
    (open.flatten().map(|entry| entry.path()).filter(is_spill)).collect()
}

#[test]
#[ignore = "slow: finds files through /proc"]
fn serve_multiplies_a_conversation_once_and_survives_a_damaged_spill() {
    let home = registrar_home();
    let server = spilling_server(&home);
    wait_until_proved(&server, &converse(&server, 10));
    // Only the head is multiplied, for the rows that predict the user's tokens.
    let head_rows = ROWS - 29;
    assert!(logged(&home, "multiplied") < head_rows);
    assert!(logged(&home, "generated") <= 4 * ROWS * COLUMNS_PER_ROW + 6);
    assert!(logged(&home, "reused") > logged(&home, "generated"));

    let route = converse(&server, 40);
    let files = spill_files(&home);
    assert!(!files.is_empty());
    for path in files {
        let mut bytes = std::fs::read(&path).unwrap();
        bytes.iter_mut().step_by(997).for_each(|byte| *byte ^= 1);
        let file = std::fs::File::options().write(true).open(path).unwrap();
        (&file).write_all(&bytes).unwrap();
        file.set_len(bytes.len() as u64 * 9 / 10).unwrap();
    }
    // The server verifies each proof.
    wait_until_proved(&server, &route);
    assert!(logged(&home, "multiplied") > 2 * head_rows);
}

/// Returns a node's count of columns from one source, for each layer.
fn layer_columns(node: SocketAddr, source: &str) -> [u64; 4] {
    let mut stream = TcpStream::connect(node).unwrap();
    let request = b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    stream.write_all(request).unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    [1, 2, 3, 4].map(|segment| {
        let name = format!(
            "obelysk_node_product_columns_total{{segment=\"{segment}\",source=\"{source}\"}} "
        );
        let value = text.lines().find_map(|line| line.strip_prefix(&name));
        value.expect(&text).parse().unwrap()
    })
}

#[test]
#[ignore = "slow"]
fn a_node_multiplies_once_and_shows_nobody_what_another_credential_has_generated() {
    let registrar = registrar_home();
    let metrics = obelysk_test_support::free_address();
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&registrar);
    cluster.add_node_with(
        TestHome::empty(),
        &["--metrics-listen", &metrics.to_string()],
    );
    cluster.wait_for_placement(1);
    let is_one_pass = |columns: [u64; 4]| {
        let one_pass = ROWS * (COLUMNS_PER_ROW - 2)..=ROWS * COLUMNS_PER_ROW;
        columns.iter().all(|count| one_pass.contains(count))
    };

    let args = ["--coordinator", &cluster.address, "--batch-wait", "1h"];
    // The rows of rejected drafts would be counted too.
    let server = Server::start(&cluster.client, &[&args[..], &["--draft", "none"]].concat());
    wait_until_proved(&server, &converse(&server, 10));
    assert_eq!(layer_columns(metrics, "proof"), [0; 4]);
    assert!(is_one_pass(layer_columns(metrics, "generation")));

    // The administrator generates the same prompt elsewhere. Its forward items multiply all of it,
    // and its commit and prove items nothing.
    let ids = Vec::from_iter((100..162).map(|id: u32| id.to_string())).join(",");
    let text = ["--ids", &ids, "--max-tokens", "3", "--ignore-eos"];
    cluster.run(&[&["generate"], &text[..]].concat()).expect(0);
    let admin = cluster.coordinator_home.path("home/coordinator/admin.toml");
    let remote = [
        "--coordinator",
        &cluster.address,
        "--client",
        admin.to_str().unwrap(),
        "--generate-on",
        "client",
    ];
    let prove = ["prove", "--model", "tiny", "--out", "p.obk"];
    registrar
        .run(&[&prove[..], &text, &remote].concat())
        .expect(0);
    assert!(is_one_pass(layer_columns(metrics, "proof")));
}
