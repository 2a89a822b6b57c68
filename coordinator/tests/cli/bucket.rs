//! Tests `coordinator serve` with an S3 bucket: the exit code distinguishes bad settings from an
//! unreachable server, keys are renewed while it runs, and the secret key is never printed.

use crate::cluster_register::isolate_environment;
use crate::nodes::{coordinator_with, node, token};
use crate::toy::{RunOutput, TestHome};
use obelysk_test_support::bucket::{BUCKET, BucketServer, KEY_ID, SECRET, key_file};
use obelysk_test_support::http::{MockServer, Response};
use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::sync::{Arc, Mutex};

fn serve(sandbox: &TestHome, store: &str, secret_key: Option<&str>) -> RunOutput {
    let listen_args = [
        "--listen",
        "127.0.0.1:0",
        "--metrics-listen",
        "none",
        "--state",
        "state",
    ];
    let args = [
        &[
            "coordinator",
            "serve",
            "--config",
            "s3.toml",
            "--store",
            store,
        ],
        &listen_args[..],
    ]
    .concat();
    let mut command = sandbox.command(&args);
    for name in [
        "AWS_ACCESS_KEY_ID",
        "AWS_SECRET_ACCESS_KEY",
        "AWS_SESSION_TOKEN",
        "OBELYSK_S3_CREDENTIALS",
    ] {
        command.env_remove(name);
    }
    if let Some(secret) = secret_key {
        command
            .env("AWS_ACCESS_KEY_ID", "somebody")
            .env("AWS_SECRET_ACCESS_KEY", secret);
    }
    command.output().expect("runs").into()
}

#[test]
fn an_unusable_bucket_stops_the_coordinator_with_a_helpful_error() {
    let sandbox = TestHome::empty();
    // Nothing listens on this port.
    sandbox.write("s3.toml", b"store_endpoint = \"http://127.0.0.1:1\"\n");
    for (store, secret_key, exit_code, expected) in [
        ("s3://bucket/prefix", None, 2, "AWS_ACCESS_KEY_ID"),
        (
            "gs://bucket/prefix",
            Some("hush-hush"),
            2,
            "setting `store`",
        ),
        (
            "s3://Bucket/prefix",
            Some("hush-hush"),
            2,
            "setting `store`",
        ),
        (
            "s3://bucket/prefix",
            Some("hush-hush"),
            3,
            "http://127.0.0.1:1 cannot be reached",
        ),
    ] {
        let output = serve(&sandbox, store, secret_key).expect(exit_code);
        assert!(
            output.stderr.contains(expected),
            "{store}: {}",
            output.stderr
        );
        assert!(
            !output.stderr.contains("hush-hush") && !output.stdout.contains("hush-hush"),
            "{}",
            output.stderr
        );
    }
}

/// Starts a server that passes requests with the `valid` session token on to `bucket`.
fn start_token_check(bucket: SocketAddr, valid: Arc<Mutex<&'static str>>) -> MockServer {
    MockServer::start_raw(move |request, client| {
        let valid = *valid.lock().unwrap();
        let is_in_link = request.target.contains(&format!("Security-Token={valid}"));
        if request.header("x-amz-security-token") != Some(valid) && !is_in_link {
            let expired = Response::new(400, "<Error><Code>ExpiredToken</Code></Error>");
            return client.write_all(&expired.to_bytes());
        }
        let mut server = TcpStream::connect(bucket)?;
        let head = format!("{}\r\nconnection: close\r\n\r\n", request.head.trim_end());
        server.write_all(&[head.as_bytes(), &request.body].concat())?;
        std::io::copy(&mut server, client).map(drop)
    })
}

#[test]
#[ignore = "slow"]
fn a_cluster_goes_on_when_its_session_token_is_replaced() {
    let home = TestHome::with_toy();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let Some(bucket) = runtime.block_on(BucketServer::start(&home.path("s3"), None)) else {
        return;
    };
    let valid = Arc::new(Mutex::new("first"));
    let gate = start_token_check(bucket.address(), valid.clone());
    let file = key_file(&home.path(""), KEY_ID, SECRET);
    let key = std::fs::read_to_string(&file).unwrap();
    let write_token = |token| std::fs::write(&file, format!("{key}session_token = '{token}'"));
    write_token("first").unwrap();
    let settings = format!(
        "store = 's3://{BUCKET}/cluster'\nstore_endpoint = '{}'\nstore_credentials = '{file}'",
        gate.url()
    );
    home.write("s3.toml", settings.as_bytes());
    let flags = ["--config", "s3.toml", "--metrics-listen", "none"];
    let (_coordinator, address) = coordinator_with(&home, &flags);
    let push = || home.run(&["model", "push", "toy"]);
    push().expect(0);

    *valid.lock().unwrap() = "second";
    let refused = push();
    assert!(
        refused.code != Some(0) && refused.stderr.contains("session token has expired"),
        "{}",
        refused.stderr
    );
    assert!(refused.stderr.contains(&file), "{}", refused.stderr);

    write_token("second").unwrap();
    let worker = TestHome::empty();
    let _node = node(&worker, &token(&home), &[]);
    let ids = ["--ids", "3,1,4"];
    let proof = home.prove(&[&ids[..], &["--coordinator", &address]].concat(), "a.obk");
    assert!(proof == home.prove(&ids, "b.obk"));
}

#[test]
fn the_metadata_service_is_asked_only_if_a_setting_names_it() {
    let home = TestHome::empty();
    let bucket = MockServer::start(|_| Response::new(404, ""));
    let metadata = MockServer::start(|_| Response::new(404, ""));
    let proxy = MockServer::start(|_| Response::new(502, ""));
    let serve = |credentials: &str| {
        let settings = format!(
            "store = 's3://bucket/a'\nstore_endpoint = '{}'\nstore_credentials = '{credentials}'",
            bucket.url()
        );
        home.write("s3.toml", settings.as_bytes());
        let line = "coordinator serve --config s3.toml --listen 127.0.0.1:0 --metrics-listen none";
        let mut command = isolate_environment(home.command(&line.split(' ').collect::<Vec<_>>()));
        command
            .env_remove("AWS_ACCESS_KEY_ID")
            .env_remove("AWS_EC2_METADATA_DISABLED")
            .env_remove("OBELYSK_S3_CREDENTIALS")
            .env("ALL_PROXY", proxy.url())
            .env("AWS_EC2_METADATA_SERVICE_ENDPOINT", metadata.url());
        RunOutput::from(command.output().unwrap()).expect(2).stderr
    };
    assert!(serve("").contains("needs credentials"));
    assert!(metadata.requests().is_empty());
    let refused = serve("role:instance");
    assert!(refused.contains("a role is attached"), "{refused}");
    assert_eq!(metadata.requests()[0].target, "/latest/api/token");
    assert!(bucket.requests().is_empty() && proxy.requests().is_empty());
}
