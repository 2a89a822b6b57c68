//! Tests `model fetch` and `model validate`.

use crate::toy::{RunOutput, TestHome, assert_has_keys};
use obelysk_test_models::tiny::{self, Family, Options};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";

/// Runs a command with an unreachable Hugging Face hub and a private hub cache.
fn run_offline(sandbox: &TestHome, args: &[&str]) -> RunOutput {
    let mut command = sandbox.command(args);
    command
        .env("HF_ENDPOINT", "http://127.0.0.1:1")
        .env("HF_HUB_CACHE", sandbox.path("hub"))
        .env_remove("HF_TOKEN");
    command.output().expect("runs").into()
}

fn write_tiny_checkpoint(folder: &Path) {
    std::fs::create_dir_all(folder).expect("folder");
    tiny::write(
        Family::Qwen3,
        folder,
        1,
        &Options::for_family(Family::Qwen3),
    )
    .expect("written");
}

#[test]
fn a_fetched_model_is_validated() {
    let sandbox = TestHome::empty();
    let cached = sandbox.path("hub/models--org--m");
    write_tiny_checkpoint(&cached.join("snapshots").join(COMMIT));
    std::fs::create_dir_all(cached.join("refs")).unwrap();
    std::fs::write(cached.join("refs/main"), COMMIT).unwrap();
    let before_fetch = run_offline(&sandbox, &["model", "validate", "hf:org/m"]).expect(2);
    assert!(
        before_fetch.stderr.contains("obelysk model fetch hf:org/m"),
        "{}",
        before_fetch.stderr
    );
    let fetched = run_offline(&sandbox, &["model", "fetch", "hf:org/m", "--json"])
        .expect(0)
        .json();
    assert_has_keys(
        &fetched,
        &["source", "revision", "folder", "files", "preset"],
    );
    assert_eq!(fetched["revision"], COMMIT);
    let validation = run_offline(
        &sandbox,
        &["model", "validate", "hf:org/m", "--tokens", "16", "--json"],
    )
    .expect(0)
    .json();
    assert_has_keys(
        &validation,
        &["source", "folder", "passed", "checks", "estimates"],
    );
    assert_eq!(validation["passed"], true, "{validation}");
    assert_has_keys(
        &validation["estimates"],
        &[
            "memory_bytes",
            "weight_bytes",
            "codeword_bytes",
            "core_seconds",
            "rate",
            "segments",
        ],
    );
    assert_eq!(validation["estimates"]["tokens"], 16);
    for task in ["register", "generate", "prove"] {
        assert_has_keys(
            &validation["costs"][task],
            &["core_seconds", "memory_bytes", "disk_bytes"],
        );
    }
    assert_eq!(
        validation["costs"]["prove"]["core_seconds"],
        validation["estimates"]["core_seconds"]
    );
    // A changed byte is detected by the digests recorded during the fetch.
    let weights = Path::new(fetched["folder"].as_str().unwrap()).join("model.safetensors");
    let mut bytes = std::fs::read(&weights).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&weights, bytes).unwrap();
    let validation = run_offline(&sandbox, &["model", "validate", "hf:org/m", "--json"])
        .expect(1)
        .json();
    assert_eq!(validation["passed"], false);
    let text = run_offline(&sandbox, &["model", "validate", "hf:org/m"])
        .expect(1)
        .stdout;
    assert!(
        text.contains("hf:org/m: failed") && text.contains("has changed since it was fetched"),
        "{text}"
    );
}

#[test]
fn presets_are_known_by_name() {
    let sandbox = TestHome::empty();
    let unreachable = run_offline(&sandbox, &["model", "fetch", "--preset", "llama3-8b"]).expect(3);
    for part in ["licence", "cannot reach http://127.0.0.1:1"] {
        assert!(
            unreachable.stderr.contains(part),
            "{part}: {}",
            unreachable.stderr
        );
    }
    let unknown = run_offline(&sandbox, &["model", "fetch", "--preset", "llama9"]).expect(2);
    assert!(unknown.stderr.contains("llama3-8b"), "{}", unknown.stderr);
    run_offline(&sandbox, &["model", "fetch"]).expect(2);
    run_offline(&sandbox, &["model", "fetch", ".", "--preset", "llama3-8b"]).expect(2);
    let validation = run_offline(
        &sandbox,
        &[
            "model",
            "validate",
            "--preset",
            "phi3-mini",
            "--tokens",
            "8",
            "--json",
        ],
    );
    // Only the disk space check depends on this machine.
    let validation = validation.json();
    let is_unexpected_failure =
        |check: &serde_json::Value| check["outcome"] == "failed" && check["name"] != "free disk";
    assert!(
        !validation["checks"]
            .as_array()
            .unwrap()
            .iter()
            .any(is_unexpected_failure),
        "{validation}"
    );
    assert!(validation["estimates"]["parameters"].as_u64().unwrap() > 3_500_000_000);
    for (preset, precision) in [
        ("gpt2", "int16"),
        ("smollm2", "int16"),
        ("qwen3-14b", "int16"),
    ] {
        let text = run_offline(
            &sandbox,
            &["model", "validate", "--preset", preset, "--tokens", "8"],
        )
        .stdout;
        let weights = text
            .lines()
            .find(|line| line.starts_with("weights"))
            .unwrap_or_else(|| panic!("{preset}: {text}"));
        assert!(
            weights.ends_with(&format!(" M {precision}")),
            "{preset}: {weights}"
        );
    }
}

/// Returns the report on a preset, whatever the check of the free disk says.
fn validate_preset(options: &str) -> serde_json::Value {
    let line = format!("model validate --json --preset {options}");
    run_offline(&TestHome::empty(), &line.split(' ').collect::<Vec<_>>()).json()
}

fn core_seconds(report: &serde_json::Value, task: &str) -> f64 {
    report["costs"][task]["core_seconds"].as_f64().unwrap()
}

fn assert_near(actual: f64, expected: f64) {
    assert!(
        (actual / expected - 1.0).abs() < 1e-9,
        "{actual}, not {expected}"
    );
}

#[test]
fn the_estimate_prices_every_operation_of_the_real_circuits() {
    let prices = include_str!("../../../configs/cpu-prices.toml");
    let prices: serde_json::Value = toml::from_str(prices).unwrap();
    let report = validate_preset("smollm2 --tokens 64");
    assert_eq!(report["timing"]["cpu"], prices["cpu"]);
    let operations = report["timing"]["operations"].as_object().unwrap();
    let count = |name: &str| operations[name].as_f64().unwrap();
    let price = |name: &String| prices["nanoseconds"][name].as_f64().expect(name) * count(name);
    let nanoseconds: f64 = operations.keys().map(price).sum();
    assert_near(core_seconds(&report, "prove"), 1e-9 * nanoseconds);
    // The model has 30 layers of 9 heads, and generation has done all multiplications.
    assert_near(count("score"), f64::from(30 * 9 * 64 * 65 / 2));
    assert_near(
        count("weight"),
        report["estimates"]["parameters"].as_f64().unwrap(),
    );
    assert_eq!(count("multiplication"), 0.0);

    // A prompt has no rows in the head, and each row has two cells for each token id.
    let prompted = validate_preset("smollm2 --tokens 64 --prompt-tokens 33");
    let saved_cells = count("cell") - prompted["timing"]["operations"]["cell"].as_f64().unwrap();
    let cells_per_logit = saved_cells / (32.0 * 49_152.0);
    assert!((1.9..2.2).contains(&cells_per_logit), "{cells_per_logit}");
}

#[test]
fn a_run_is_priced_with_continued_proofs_and_with_whole_histories() {
    let text = "smollm2 --tokens 1124 --prompt-tokens 1101";
    let options = format!("{text} --inherited-tokens 1024 --steps 3 --step-tokens 100");
    let report = validate_preset(&options);
    let run = &report["run"];
    let steps = run["steps"].as_array().unwrap();
    let column = |key: &'static str| steps.iter().map(move |step| step[key].as_f64().unwrap());
    assert!(column("tokens").eq([1124.0, 1224.0, 1324.0]), "{run}");
    assert!(column("inherited_tokens").eq([1024.0, 1124.0, 1224.0]));
    let [continued, whole_history] = ["continued", "whole_history"].map(|key| {
        assert_near(run[key].as_f64().unwrap(), column(key).sum());
        column(key).sum::<f64>()
    });
    assert!(2.0 * continued < whole_history, "{run}");

    // The other keys still describe a proof of the first step's whole text.
    let alone = validate_preset(text);
    assert!(alone["run"].is_null());
    assert_eq!(
        report["estimates"]["segments"],
        alone["estimates"]["segments"]
    );
    let first = steps[0]["whole_history"].as_f64().unwrap();
    assert_near(first, core_seconds(&report, "prove"));
}

#[test]
#[ignore = "slow"]
fn a_rate_or_a_measurement_replaces_the_default_speed() {
    let default = validate_preset("gpt2 --tokens 8");
    let weights = default["estimates"]["parameters"].as_f64().unwrap();
    let rated = validate_preset("gpt2 --tokens 8 --rate 2");
    assert_near(core_seconds(&rated, "prove"), weights * 8.0 / 2e6);

    let measured = validate_preset("gpt2 --tokens 8 --measure");
    assert_eq!(measured["timing"]["cpu"], "this machine");
    let prices = include_str!("../../../configs/cpu-prices.toml");
    let prices: serde_json::Value = toml::from_str(prices).unwrap();
    let [sample, reference] =
        [&measured["timing"], &prices].map(|cpu| cpu["sample_core_seconds"].as_f64().unwrap());
    for task in ["register", "generate", "prove"] {
        let expected = core_seconds(&default, task) * sample / reference;
        assert_near(core_seconds(&measured, task), expected);
    }
}

/// Encodes a certificate as PEM (RFC 7468).
fn pem(der: &[u8]) -> String {
    const BASE64_ALPHABET: &[u8; 64] =
        b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    // Packs up to three bytes into 24 bits, and writes them as four 6-bit digits, padded with `=`.
    let encode_group = |group: &[u8]| -> String {
        let bits = group
            .iter()
            .chain(&[0; 3])
            .take(3)
            .fold(0, |bits, byte| bits << 8 | usize::from(*byte));
        let digit = |i: usize| {
            if i > group.len() {
                '='
            } else {
                char::from(BASE64_ALPHABET[bits >> (18 - 6 * i) & 63])
            }
        };
        (0..4).map(digit).collect()
    };
    let lines: Vec<String> = der
        .chunks(48)
        .map(|line| line.chunks(3).map(encode_group).collect())
        .collect();
    format!(
        "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
        lines.join("\n")
    )
}

/// Starts a TLS mock hub that responds 404 to every request. Returns its certificate and URL.
fn mock_tls_hub() -> (String, String) {
    let self_signed =
        rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("certificate");
    let key = rustls::pki_types::PrivateKeyDer::try_from(self_signed.signing_key.serialize_der())
        .expect("key");
    let provider = Arc::new(obelysk_net::crypto::provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions");
    let config = Arc::new(
        config
            .with_no_client_auth()
            .with_single_cert(vec![self_signed.cert.der().clone()], key)
            .expect("served"),
    );
    let listener = TcpListener::bind("localhost:0").expect("port");
    let address = format!(
        "https://localhost:{}",
        listener.local_addr().expect("address").port()
    );
    std::thread::spawn(move || {
        for socket in listener.incoming() {
            let Ok(connection) = rustls::ServerConnection::new(config.clone()) else {
                continue;
            };
            let mut stream = rustls::StreamOwned::new(connection, socket.expect("socket"));
            // A client that does not trust the certificate disconnects here.
            if stream.read(&mut [0; 4096]).is_ok() {
                let response =
                    b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
                stream
                    .write_all(response)
                    .and_then(|()| stream.flush())
                    .expect("answered");
            }
        }
    });
    (pem(self_signed.cert.der()), address)
}

#[test]
fn a_hub_may_have_a_certificate_that_only_this_machine_trusts() {
    let sandbox = TestHome::empty();
    let (certificate, address) = mock_tls_hub();
    let authority = sandbox.path("authority.pem");
    std::fs::write(&authority, certificate).expect("written");
    let fetch = |authorities: &Path| {
        let mut command = sandbox.command(&["model", "fetch", "hf:org/m"]);
        command
            .env("HF_ENDPOINT", &address)
            .env("HF_HUB_CACHE", sandbox.path("hub"))
            .env_remove("SSL_CERT_DIR");
        RunOutput::from(
            command
                .env("SSL_CERT_FILE", authorities)
                .output()
                .expect("runs"),
        )
    };
    let trusted = fetch(&authority);
    assert!(
        trusted.stderr.contains("the hub has no model `org/m`"),
        "{}",
        trusted.stderr
    );
    let other_certificate =
        rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("certificate");
    std::fs::write(&authority, pem(other_certificate.cert.der())).expect("written");
    let untrusted = fetch(&authority).expect(3);
    assert!(
        untrusted.stderr.contains("certificate"),
        "{}",
        untrusted.stderr
    );
}
