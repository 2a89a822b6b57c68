//! Tests `--store auto`, `--privacy`, and what is reported when an upload service fails. The mock
//! services follow Irys's SDK, the source of Turbo and the client of the BitSage marketplace.

use crate::report_stores::Report;
use crate::secrets::{age_is_installed, age_key_pair};
use crate::toy::{RunOutput, TestHome};
use data_encoding::{BASE64, BASE64URL_NOPAD};
use obelysk_test_support::http::{MockServer, Request, Response};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

/// The Solana key of the first test vector of RFC 8032, as a seed in base58, and its address.
pub const WALLET_KEY: &str = "BbMQkQYZspmkytduTWvXEtc4mMURjsekJDvty2WtKeSb";
const WALLET_ADDRESS: &str = "FVen3X669xLzsi6N2V91DoiyzHzg1uAgqiT8jZ9nS96Z";
/// Size of a data item without its data.
const ITEM_HEADER_BYTES: usize = 116;
const AGE_HEADER: &[u8] = b"age-encryption.org/v1\n";

fn ok(body: Value) -> Response {
    Response::new(200, body.to_string())
}

fn not_found() -> Response {
    Response::new(404, "Not Found")
}

fn web_page() -> Response {
    Response::new(200, "<html>Sign in</html>").header("content-type", "text/html")
}

/// Returns the id of the data item in a request: the digest of its signature.
fn item_id(request: &Request) -> Vec<u8> {
    digest(&SHA256, &request.body[2..66]).as_ref().to_vec()
}

pub fn irys(request: &Request, balance: u64) -> Response {
    match request.target.split(['/', '?']).skip(1).collect::<Vec<_>>()[..] {
        ["price", "solana", _] => ok(json!(5000)),
        ["account", "balance", "solana", _] => ok(json!({ "balance": balance.to_string() })),
        ["tx", "solana"] => ok(json!({ "id": bs58::encode(item_id(request)).into_string() })),
        ["tx", id] => ok(json!({ "id": id })),
        _ => not_found(),
    }
}

fn marketplace(request: &Request) -> Response {
    match request.target.as_str() {
        "/api/v1/pipeline/upload" => ok(json!({ "arweaveTxId": "an-id" })),
        _ => not_found(),
    }
}

fn posts(server: &MockServer) -> Vec<Request> {
    let requests = server.requests().into_iter();
    requests
        .filter(|request| request.method == "POST")
        .collect()
}

/// Runs a command with only the given variables of the stores set.
pub fn run_with(mut command: Command, variables: &[(&str, &str)]) -> RunOutput {
    for name in [
        "IRYS_TOKEN",
        "IRYS_URL",
        "MARKETPLACE_URL",
        "MARKETPLACE_API_KEY",
        "OBELYSK_ARWEAVE_KEY",
    ] {
        command.env_remove(name);
    }
    command
        .envs(variables.iter().copied())
        .output()
        .expect("runs")
        .into()
}

fn assert_mentions(output: &RunOutput, words: &[&str]) {
    for word in words {
        assert!(output.stderr.contains(word), "{word}: {}", output.stderr);
    }
}

#[test]
fn auto_encrypts_a_report_that_age_decrypts_and_audit_check_passes() {
    let report = Report::new("auto-1");
    let node = MockServer::start(|request| irys(request, 5000));
    let market = MockServer::start(marketplace);
    let variables = [
        ("IRYS_TOKEN", WALLET_KEY),
        ("IRYS_URL", &node.url()),
        ("MARKETPLACE_URL", &market.url()),
        ("MARKETPLACE_API_KEY", "hush"),
    ];
    let command = report.command(&["--prove", "--store", "auto"]);
    let uploaded = run_with(command, &variables).expect(0).json()["uploaded"].clone();
    assert!(market.requests().is_empty());
    assert!(
        uploaded["report"]
            .as_str()
            .unwrap()
            .starts_with(&node.url())
    );
    let key_file = uploaded["key_file"].as_str().unwrap();
    let mode = std::fs::metadata(key_file).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    for request in node.requests() {
        assert!(!request.head.contains(WALLET_KEY) && request.header("authorization").is_none());
    }

    let names = ["proof-1.obk", "report.html", "report.json"];
    let uploads = posts(&node);
    assert_eq!(uploads.len(), names.len());
    std::fs::create_dir(report.home.path("download-1")).unwrap();
    for (name, upload) in names.iter().zip(&uploads) {
        let file = &upload.body[ITEM_HEADER_BYTES..];
        assert!(file.starts_with(AGE_HEADER), "{name}");
        report.home.write(&format!("download-1/{name}.age"), file);
    }
    let check = |file: &str| {
        let verdict = report
            .home
            .run(&["audit", "check", file, "--model", "tiny", "--json"]);
        assert_eq!(verdict.expect(0).json()["proved"], 1);
    };
    check("download-1/report.json.age");
    if age_is_installed("auto_encrypts_a_report_that_age_decrypts_and_audit_check_passes") {
        for name in names {
            let mut age = Command::new("age");
            age.current_dir(report.home.path("download-1"));
            age.args(["-d", "-i", key_file, "-o", name, &format!("{name}.age")]);
            assert!(age.status().unwrap().success());
        }
        check("download-1/report.json");
    }
}

#[test]
fn a_marketplace_gets_its_key_and_no_readable_report_without_consent() {
    let report = Report::new("auto-2");
    let market = MockServer::start(marketplace);
    let url = market.url();
    let variables = [
        ("MARKETPLACE_URL", url.as_str()),
        ("MARKETPLACE_API_KEY", "hush"),
    ];
    let public = ["--store", "auto", "--privacy", "public"];
    assert_mentions(
        &run_with(report.command(&public), &variables).expect(2),
        &["--permanent"],
    );
    assert!(posts(&market).is_empty());

    let command = report.command(&[&public[..], &["--permanent"]].concat());
    let uploaded = run_with(command, &variables).expect(0).json()["uploaded"].clone();
    assert_eq!(uploaded["report"], "ar://an-id");
    assert_eq!(uploaded["page"], format!("{url}/storage"));
    let upload = posts(&market).pop().unwrap();
    assert_eq!(upload.header("x-api-key"), Some("hush"));
    let body: Value = serde_json::from_slice(&upload.body).unwrap();
    let data = BASE64.decode(body["data"].as_str().unwrap().as_bytes());
    assert_eq!(data.unwrap(), report.read("report.json"));
    assert_eq!(body["modelName"], "tiny");

    // A command of `--check` sees neither key.
    let check = r#"test -z "$IRYS_TOKEN$MARKETPLACE_API_KEY" && echo '{"passed":true}'"#;
    let keys = [("IRYS_TOKEN", WALLET_KEY), ("MARKETPLACE_API_KEY", "hush")];
    let verdict = run_with(report.command(&["--check", check]), &keys).expect(0);
    assert_eq!(verdict.json()["failed_checks"][check], json!([]));
}

#[test]
fn any_store_can_be_private_and_recipients_replace_the_own_key() {
    let report = Report::new("auto-3");
    let (secret_key, public_key) = age_key_pair();
    let args = [
        "--prove",
        "--store",
        "dir:copies-auto-3",
        "--privacy",
        "private",
        "--recipient",
        &public_key,
    ];
    let verdict = report.run(&args).expect(0).json();
    assert_eq!(verdict["uploaded"]["key_file"], Value::Null);
    let copies = crate::toy::folder_contents(&report.home.path("copies-auto-3"));
    assert!(
        copies.len() == 3
            && copies
                .iter()
                .all(|(_, bytes)| bytes.starts_with(AGE_HEADER))
    );
    let key_file = report.home.path("auto-3.key");
    obelysk_files::replace(
        &key_file,
        secret_key.as_bytes(),
        obelysk_files::Access::Private,
    )
    .unwrap();
    let check = [
        "audit",
        "check",
        "auto-3/report.json.age",
        "--model",
        "tiny",
        "--identity",
        "auto-3.key",
    ];
    report.home.run(&check).expect(0);
}

#[test]
fn missing_stores_limits_and_funds_are_reported_before_proving() {
    let home = TestHome::empty();
    let run = home.command(&["run", "--model", "pocket", "--store", "auto"]);
    let refused = run_with(run, &[]).expect(2);
    assert_mentions(
        &refused,
        &[
            "IRYS_TOKEN",
            "MARKETPLACE_URL",
            "MARKETPLACE_API_KEY",
            "relay",
        ],
    );
    assert!(!home.path("home/models/pocket").exists());

    let report = Report::new("auto-4");
    let node = MockServer::start(|request| irys(request, 4999));
    let turbo = MockServer::start(|_| ok(json!({ "freeUploadLimitBytes": 102_400 })));
    let relay = MockServer::start(|_| {
        ok(json!({
            "format": "obelysk.relay/1", "max_report_bytes": 1 << 30, "max_files": 9,
            "max_part_bytes": 9, "remaining_bytes": 1000, "remaining_reports": 9,
        }))
    });
    let attempt = |store: &str, wallet_key: &str| {
        let variables = [
            ("IRYS_TOKEN", wallet_key),
            ("IRYS_URL", &node.url()),
            ("MARKETPLACE_URL", &relay.url()),
            ("MARKETPLACE_API_KEY", "hush"),
        ];
        let command = report.command(&["--prove", "--privacy", "private", "--store", store]);
        let refused = run_with(command, &variables).expect(2);
        assert!(!report.home.path("auto-4").exists() && !refused.stderr.contains(wallet_key));
        refused
    };
    assert_mentions(
        &attempt("auto", WALLET_KEY),
        &["5000 lamports", WALLET_ADDRESS, "quota"],
    );
    assert_mentions(
        &attempt("auto", "an-api-token"),
        &["Irys has no API tokens"],
    );
    let arweave = format!("arweave:{}", turbo.url());
    assert_mentions(
        &attempt(&arweave, WALLET_KEY),
        &["for free", "OBELYSK_ARWEAVE_KEY"],
    );
    assert!(
        [node, turbo, relay]
            .iter()
            .all(|server| posts(server).is_empty())
    );
}

#[test]
#[ignore = "slow"]
fn nothing_is_called_stored_unless_the_service_confirms_it() {
    /// A kind of store, its response to each request, and the expected exit code and message.
    struct Case(&'static str, fn(&Request) -> Response, i32, &'static str);
    fn on_upload(request: &Request, response: Response) -> Response {
        if request.method == "GET" {
            not_found()
        } else {
            response
        }
    }
    fn accept_item(request: &Request) -> Response {
        match request.method.as_str() {
            "POST" => ok(json!({ "id": BASE64URL_NOPAD.encode(&item_id(request)) })),
            _ => not_found(),
        }
    }
    fn fail_to_pin(request: &Request) -> Response {
        match request.target.starts_with("/api/v0/add") {
            true => ok(json!({ "Hash": "bafk" })),
            false => Response::new(500, r#"{"Message":"'bafk' is not pinned\u001b"}"#),
        }
    }
    let cases = [
        Case(
            "irys:",
            |request| on_upload(request, Response::new(402, "")),
            3,
            WALLET_ADDRESS,
        ),
        Case(
            "irys:",
            |_| Response::new(429, ""),
            3,
            "rate of requests (429)",
        ),
        Case(
            "irys:",
            |_| web_page(),
            2,
            "does not respond like an upload service",
        ),
        Case("irys:", accept_item, 3, "not yet confirmed"),
        Case(
            "irys:",
            |request| on_upload(request, Response::new(201, "")),
            3,
            "has not confirmed",
        ),
        Case(
            "arweave:",
            |request| on_upload(request, Response::new(202, "")),
            3,
            "has not confirmed",
        ),
        Case(
            "arweave:",
            |request| on_upload(request, Response::new(402, "")),
            3,
            "OBELYSK_ARWEAVE_KEY",
        ),
        Case("arweave:", accept_item, 3, "not yet confirmed"),
        Case("ipfs:", fail_to_pin, 3, r"is not pinned\u{1b}"),
        Case(
            "",
            |request| on_upload(request, Response::new(409, "")),
            2,
            "create the folder",
        ),
        Case(
            "",
            |request| on_upload(request, Response::new(201, "")),
            3,
            "cannot return it",
        ),
        Case("", |_| web_page(), 3, "a web page"),
        Case(
            "marketplace",
            |_| web_page(),
            2,
            "does not respond like a marketplace",
        ),
        Case(
            "marketplace",
            |_| Response::new(402, ""),
            3,
            "requires payment",
        ),
        Case(
            "marketplace",
            |_| Response::new(401, ""),
            2,
            "MARKETPLACE_API_KEY",
        ),
    ];
    let report = Report::new("auto-5");
    for Case(kind, respond, code, message) in cases {
        let server = MockServer::start(respond);
        let url = server.url();
        let store = if kind == "marketplace" {
            kind.to_owned()
        } else {
            format!("{kind}{url}")
        };
        let variables = [
            ("IRYS_TOKEN", WALLET_KEY),
            ("MARKETPLACE_URL", &url),
            ("OBELYSK_STORE_CONFIRM_SECONDS", "0"),
            ("MARKETPLACE_API_KEY", "hush"),
        ];
        let command = report.command(&["--privacy", "private", "--store", &store]);
        let failed = run_with(command, &variables).expect(code);
        assert_mentions(&failed, &[message, "The complete report is in"]);
        assert_eq!(
            report.manifest()["files"][0]["address"],
            Value::Null,
            "{message}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn a_late_confirmation_is_awaited() {
    let first_upload = std::sync::OnceLock::new();
    let server = MockServer::start(move |request| {
        if request.method == "POST" {
            first_upload.get_or_init(std::time::Instant::now);
            ok(json!({ "id": BASE64URL_NOPAD.encode(&item_id(request)) }))
        } else if first_upload
            .get()
            .is_some_and(|at| at.elapsed().as_secs() >= 4)
        {
            ok(json!({ "status": "CONFIRMED" }))
        } else {
            not_found()
        }
    });
    let report = Report::new("late-confirmation");
    let store = format!("arweave:{}", server.url());
    run_with(
        report.command(&["--privacy", "private", "--store", &store]),
        &[],
    )
    .expect(0);
    assert!(report.manifest()["files"][0]["address"].is_string());
}

#[test]
#[ignore = "slow"]
fn an_unreachable_store_does_not_stop_the_report_and_a_killed_upload_resumes() {
    let report = Report::new("auto-6");
    let command = |server: &MockServer| {
        let mut command =
            report.command(&["--prove", "--store", &format!("irys:{}", server.url())]);
        command.env("IRYS_TOKEN", WALLET_KEY);
        command
    };
    let hangs_up = MockServer::start_raw(|_, _| Ok(()));
    let failed = RunOutput::from(command(&hangs_up).output().unwrap()).expect(3);
    assert_mentions(&failed, &["tried again when the report is ready"]);
    let encrypted_report = report.read("report.json.age");

    // The second upload gets no response until the client is dead.
    let (stalled, has_stalled) = mpsc::channel();
    let upload_count = AtomicUsize::new(0);
    let node = MockServer::start_raw(move |request, stream| {
        if request.method == "POST" && upload_count.fetch_add(1, Ordering::SeqCst) == 1 {
            stalled.send(()).unwrap();
            return std::io::copy(stream, &mut std::io::sink()).map(drop);
        }
        stream.write_all(&irys(request, 5000).to_bytes())
    });
    let mut child = command(&node).stdout(Stdio::null()).spawn().unwrap();
    has_stalled
        .recv_timeout(std::time::Duration::from_secs(300))
        .unwrap();
    child.kill().unwrap();
    child.wait().unwrap();
    RunOutput::from(command(&node).output().unwrap()).expect(0);
    let uploads = posts(&node);
    assert_eq!(uploads.len(), 4, "only the interrupted file is sent twice");
    assert_eq!(uploads[1].body, uploads[2].body);
    assert_eq!(uploads[3].body[ITEM_HEADER_BYTES..], encrypted_report);
}
