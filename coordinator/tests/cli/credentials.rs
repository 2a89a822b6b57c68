//! Tests that a secret reaches only its intended host, and never another store, a redirect target,
//! a proxy, a child process, a log or a file.

use crate::report_stores::{Behaviour, FileServer, Report};
use crate::toy::{RunOutput, TestHome};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::json;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;

const SEED: [u8; 32] = [77; 32];

fn key_pair() -> Vec<u8> {
    [
        &SEED,
        Ed25519KeyPair::from_seed_unchecked(&SEED)
            .expect("a seed")
            .public_key()
            .as_ref(),
    ]
    .concat()
}

fn run_with_env(mut command: Command, variables: &[(&str, &str)]) -> RunOutput {
    command
        .envs(variables.iter().copied())
        .output()
        .expect("runs")
        .into()
}

/// Uploads a report from scratch, ignoring what earlier commands uploaded.
fn upload_report(report: &Report, stores: &[&str], variables: &[(&str, &str)]) -> RunOutput {
    let _ = std::fs::remove_file(report.home.path(report.output_folder).join("stored.json"));
    let mut command = report.command(&["--permanent"]);
    command.args(stores.iter().flat_map(|store| ["--store", store]));
    run_with_env(command, variables)
}

fn host_token_variable(server: &FileServer) -> String {
    format!(
        "OBELYSK_STORE_TOKEN_127_0_0_1_{}",
        server
            .address
            .trim_end_matches('/')
            .rsplit(':')
            .next()
            .expect("a port")
    )
}

/// Starts a server that responds to every request with this status and these headers. Returns its
/// URL and a channel of the request headers that it receives.
fn mock_server(status_and_headers: String) -> (String, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = format!("http://{}", listener.local_addr().expect("bound"));
    let (sender, request_headers) = mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let lines = BufReader::new(&stream)
                .lines()
                .map_while(Result::ok)
                .take_while(|line| !line.is_empty());
            let _ = sender.send(lines.collect::<Vec<_>>().join("\n"));
            let _ = write!(
                stream,
                "HTTP/1.1 {status_and_headers}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n"
            );
            // Closing with a body unread would reset the connection.
            let _ = std::io::copy(&mut stream, &mut std::io::sink());
        }
    });
    (address, request_headers)
}

#[test]
fn a_private_key_in_a_token_variable_is_sent_to_no_store() {
    let report = Report::new("credentials-1");
    let base58 = bs58::encode(key_pair()).into_string();
    let keys = [
        json!(key_pair()).to_string(),
        json!(SEED).to_string(),
        format!(" {base58}\n"),
        "[77, 77, 77,".to_owned(),
        json!({ "kty": "RSA", "d": "AQAB" }).to_string(),
    ];
    for key in &keys {
        let server = FileServer::start(Behaviour::Store);
        let ipfs = format!("ipfs:{}", server.address);
        for (address, variable) in [
            (&server.address, "OBELYSK_STORE_TOKEN"),
            (&ipfs, &host_token_variable(&server)),
        ] {
            let output = upload_report(&report, &[address], &[(variable, key)]).expect(0);
            let requests = server.take_requests();
            assert!(
                !requests.is_empty() && requests.iter().all(|request| !request.contains("bearer")),
                "{requests:?}"
            );
            assert!(
                output.stderr.contains("holds a private key")
                    && !output.stderr.contains(key.trim()),
                "{}",
                output.stderr
            );
        }
    }
    // A bare seed in base58 is treated as a token, unless it is also the Arweave key.
    let server = FileServer::start(Behaviour::Store);
    let seed = bs58::encode(SEED).into_string();
    upload_report(
        &report,
        &[&server.address],
        &[
            ("OBELYSK_STORE_TOKEN", &seed),
            ("OBELYSK_ARWEAVE_KEY", &seed),
        ],
    )
    .expect(0);
    assert!(
        server
            .take_requests()
            .iter()
            .all(|request| !request.contains("bearer"))
    );
    upload_report(
        &report,
        &[&server.address],
        &[("OBELYSK_STORE_TOKEN", &seed)],
    )
    .expect(0);
    assert!(
        server
            .take_requests()
            .iter()
            .all(|request| request.ends_with(&format!("bearer {}", seed.to_lowercase())))
    );
}

#[test]
fn the_arweave_key_is_read_from_its_variable_or_the_token_variable() {
    let report = Report::new("credentials-2");
    let service = FileServer::start(Behaviour::Store);
    let web = FileServer::start(Behaviour::HangUp);
    let arweave = format!("arweave:{}", service.address);
    let key = json!(key_pair()).to_string();
    let key_and_token = [
        ("OBELYSK_ARWEAVE_KEY", key.as_str()),
        ("OBELYSK_STORE_TOKEN", "hush"),
    ];
    let output = upload_report(&report, &[&web.address, &arweave], &key_and_token).expect(0);
    assert!(!output.stderr.contains("OBELYSK_"), "{}", output.stderr);
    let requests = web.take_requests();
    assert!(
        !requests.is_empty()
            && requests
                .iter()
                .all(|request| request.ends_with("bearer hush")),
        "{requests:?}"
    );
    // The same key gives the same files the same ids.
    let files = report.manifest()["files"].clone();
    for variable in ["OBELYSK_STORE_TOKEN", &host_token_variable(&service)] {
        report
            .run(&["--store", "dir:credentials-2-copies"])
            .expect(0);
        let output = run_with_env(
            report.command(&["--permanent", "--store", &arweave]),
            &[(variable, &key)],
        )
        .expect(0);
        assert!(
            output.stderr.contains("to OBELYSK_ARWEAVE_KEY"),
            "{}",
            output.stderr
        );
        assert_eq!(report.manifest()["files"], files);
    }
    // Each of the six uploads is followed by a request for its status.
    let requests = service.take_requests();
    assert!(
        requests.len() == 12 && requests.iter().all(|request| !request.contains("bearer")),
        "{requests:?}"
    );
}

#[test]
fn hosts_whose_token_variables_collide_are_refused() {
    let report = Report::new("credentials-3");
    // The folder comes first and would accept the report, so no host is contacted even if the
    // command is not refused.
    let stores = [
        "dir:credentials-3-copies",
        "https://a.b.invalid/",
        "https://a-b.invalid/",
    ];
    let refused = upload_report(
        &report,
        &stores,
        &[("OBELYSK_STORE_TOKEN_A_B_INVALID", "hush")],
    )
    .expect(2);
    assert!(
        refused
            .stderr
            .contains("would go to both a.b.invalid and a-b.invalid"),
        "{}",
        refused.stderr
    );
}

#[test]
fn a_redirect_leaks_neither_the_token_nor_the_report() {
    let report = Report::new("credentials-4");
    let (redirect_target, leaked) = mock_server("404 Not Found".to_owned());
    let (server, received) = mock_server(format!(
        "307 Temporary Redirect\r\nlocation: {redirect_target}/moved"
    ));
    let variables = [
        ("OBELYSK_STORE_TOKEN", "hush"),
        ("AWS_ENDPOINT_URL_S3", &server),
        ("AWS_ACCESS_KEY_ID", "id"),
        ("AWS_SECRET_ACCESS_KEY", "secret"),
        ("AWS_SESSION_TOKEN", "hush"),
        // Nor may a proxy get them, because the server is on this machine.
        ("HTTP_PROXY", &redirect_target),
        ("http_proxy", &redirect_target),
        ("NO_PROXY", ""),
        ("no_proxy", ""),
    ];
    for (address, reason) in [
        (server.as_str(), "another address"),
        ("s3://bucket/reports", "responded with a redirect"),
    ] {
        let refused = upload_report(&report, &[address], &variables);
        assert_eq!(leaked.try_iter().collect::<Vec<_>>(), [""; 0], "{address}");
        assert!(
            received
                .try_iter()
                .last()
                .is_some_and(|head| head.contains("hush")),
            "{address}"
        );
        assert!(
            refused.code == Some(2) && refused.stderr.contains(reason),
            "{}",
            refused.stderr
        );
    }
}

#[test]
fn the_rpc_key_of_a_local_starknet_node_is_not_sent_through_a_proxy() {
    let (proxy, leaked) = mock_server("403 Forbidden".to_owned());
    let (node, received) = mock_server("403 Forbidden".to_owned());
    let sandbox = TestHome::empty();
    let command = sandbox.command(&[
        "chain",
        "status",
        "--network",
        "devnet",
        "--rpc",
        &format!("{node}/hush"),
    ]);
    let output = run_with_env(
        command,
        &[
            ("HTTP_PROXY", &proxy),
            ("http_proxy", &proxy),
            ("NO_PROXY", ""),
            ("no_proxy", ""),
        ],
    )
    .expect(3);
    assert_eq!(leaked.try_iter().collect::<Vec<_>>(), [""; 0]);
    assert!(
        received
            .try_recv()
            .is_ok_and(|head| head.starts_with("POST /hush "))
            && !output.stderr.contains("hush"),
        "{}",
        output.stderr
    );
}

#[test]
#[ignore = "slow"]
fn the_environment_overrides_a_secrets_file_under_either_name() {
    for name in ["OBELYSK_RPC", "STARKNET_RPC"] {
        let (node, received) = mock_server("403 Forbidden".to_owned());
        let home = TestHome::empty();
        home.write("env", format!("{name}={node}/file\n").as_bytes());
        let url = format!("{node}/environment");
        let variables = [("OBELYSK_SECRETS_KEY", "a long passphrase"), (name, &url)];
        let run = |line: &str| {
            let arguments: Vec<_> = line.split(' ').collect();
            run_with_env(home.command(&arguments), &variables)
        };
        run("secrets encrypt env").expect(0);
        run("chain status --network devnet --secrets env.age").expect(3);
        let head = received.try_recv().unwrap();
        assert!(head.starts_with("POST /environment "), "{name}: {head}");
    }
}

fn assert_no_file_has(folder: &Path, text: &str) {
    for entry in std::fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            assert_no_file_has(&path, text);
        } else {
            assert!(
                !String::from_utf8_lossy(&std::fs::read(&path).expect("a file")).contains(text),
                "{}",
                path.display()
            );
        }
    }
}

#[test]
fn secrets_stay_out_of_check_commands_logs_and_run_folders() {
    let report = Report::new("credentials-5");
    let server = FileServer::start(Behaviour::Store);
    let secret_variables = [
        "OBELYSK_SECRETS_KEY",
        "OBELYSK_SECRETS_NEW_KEY",
        "OBELYSK_TOKEN",
        "OBELYSK_STARKNET_KEY",
        "STARKNET_PRIVATE_KEY",
        "OBELYSK_STARKNET_PASSWORD",
        "OBELYSK_WALLET_PASSWORD",
        "OBELYSK_PAYMASTER_KEY",
        "OBELYSK_ARWEAVE_KEY",
        "OBELYSK_STORE_TOKEN_RELAY_EXAMPLE",
    ];
    let mut variables = secret_variables
        .map(|name| (name, "canary-secret"))
        .to_vec();
    variables.extend([
        ("OBELYSK_STORE_TOKEN", "canary-token"),
        ("OBELYSK_LOG", "trace"),
        ("JUDGE_KEY", "judge"),
    ]);
    let check = r#"printf '{"passed": true, "detail": "%s sees %s"}' "$JUDGE_KEY" "$(env | grep -c 'canar[y]')""#;
    run_with_env(report.command(&["--check", check]), &variables).expect(0);
    assert!(String::from_utf8_lossy(&report.read("report.json")).contains("judge sees 0"));

    variables.extend([
        ("HF_TOKEN", "canary-secret"),
        ("AWS_SECRET_ACCESS_KEY", "canary-secret"),
    ]);
    let args = [
        "run",
        "--model",
        "tiny",
        "--prompt",
        "Hi",
        "--max-tokens",
        "2",
        "--out",
        "credentials-run",
        "--store",
        &server.address,
    ];
    let output = run_with_env(report.home.command(&args), &variables).expect(0);
    assert!(
        !output.stdout.contains("canary") && !output.stderr.contains("canary"),
        "{}{}",
        output.stdout,
        output.stderr
    );
    assert_no_file_has(&report.home.path("credentials-run"), "canary");
    assert!(
        server.file_count() > 0
            && server
                .take_requests()
                .iter()
                .all(|request| request.ends_with("bearer canary-token"))
    );
}
