//! `model fetch` and `model validate`.

use crate::toy::{Place, Ran, has_keys};
use obelysk_model::tiny::{self, Family, Options};
use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;

const COMMIT: &str = "0123456789abcdef0123456789abcdef01234567";

/// A hub that does not answer, and the cache of its own tools.
fn offline(place: &Place, args: &[&str]) -> Ran {
    let mut command = place.command(args);
    command.env("HF_ENDPOINT", "http://127.0.0.1:1").env("HF_HUB_CACHE", place.path("hub")).env_remove("HF_TOKEN");
    command.output().expect("runs").into()
}

fn write_tiny(folder: &Path) {
    std::fs::create_dir_all(folder).expect("folder");
    tiny::write(Family::Qwen3, folder, 1, &Options::of(Family::Qwen3)).expect("written");
}

#[test]
fn a_fetched_model_is_validated() {
    let place = Place::empty();
    let cached = place.path("hub/models--org--m");
    write_tiny(&cached.join("snapshots").join(COMMIT));
    std::fs::create_dir_all(cached.join("refs")).unwrap();
    std::fs::write(cached.join("refs/main"), COMMIT).unwrap();
    let early = offline(&place, &["model", "validate", "hf:org/m"]).expect(2);
    assert!(early.stderr.contains("obelysk model fetch hf:org/m"), "{}", early.stderr);
    let made = offline(&place, &["model", "fetch", "hf:org/m", "--json"]).expect(0).json();
    has_keys(&made, &["source", "revision", "folder", "files", "preset"]);
    assert_eq!(made["revision"], COMMIT);
    let seen = offline(&place, &["model", "validate", "hf:org/m", "--tokens", "16", "--json"]).expect(0).json();
    has_keys(&seen, &["source", "folder", "passed", "checks", "estimates"]);
    assert_eq!(seen["passed"], true, "{seen}");
    has_keys(&seen["estimates"], &["memory_bytes", "weight_bytes", "codeword_bytes", "core_seconds", "rate", "segments"]);
    assert_eq!(seen["estimates"]["tokens"], 16);
    for task in ["register", "generate", "prove"] {
        has_keys(&seen["costs"][task], &["core_seconds", "memory_bytes", "disk_bytes"]);
    }
    assert_eq!(seen["costs"]["prove"]["core_seconds"], seen["estimates"]["core_seconds"]);
    // A byte changes: the digests of the fetch tell.
    let weights = Path::new(made["folder"].as_str().unwrap()).join("model.safetensors");
    let mut bytes = std::fs::read(&weights).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&weights, bytes).unwrap();
    let seen = offline(&place, &["model", "validate", "hf:org/m", "--json"]).expect(1).json();
    assert_eq!(seen["passed"], false);
    let text = offline(&place, &["model", "validate", "hf:org/m"]).expect(1).stdout;
    assert!(text.contains("does not pass") && text.contains("other bytes than were fetched"), "{text}");
}

#[test]
fn presets_are_known_by_name() {
    let place = Place::empty();
    let gone = offline(&place, &["model", "fetch", "--preset", "llama3-8b"]).expect(3);
    for part in ["licence", "cannot reach http://127.0.0.1:1"] {
        assert!(gone.stderr.contains(part), "{part}: {}", gone.stderr);
    }
    let unknown = offline(&place, &["model", "fetch", "--preset", "llama9"]).expect(2);
    assert!(unknown.stderr.contains("llama3-8b"), "{}", unknown.stderr);
    offline(&place, &["model", "fetch"]).expect(2);
    offline(&place, &["model", "fetch", ".", "--preset", "llama3-8b"]).expect(2);
    let seen = offline(&place, &["model", "validate", "--preset", "phi3-mini", "--tokens", "8", "--json"]);
    // Whether registered weights fit depends on this machine's disk; everything else does not.
    let seen = seen.json();
    let failed = |check: &serde_json::Value| check["outcome"] == "failed" && check["name"] != "free disk";
    assert!(!seen["checks"].as_array().unwrap().iter().any(failed), "{seen}");
    assert!(seen["estimates"]["parameters"].as_u64().unwrap() > 3_500_000_000);
    for (preset, precision) in [("gpt2", "int16"), ("smollm2", "int16"), ("qwen3-14b", "int8")] {
        let text = offline(&place, &["model", "validate", "--preset", preset, "--tokens", "8"]).stdout;
        let weights = text.lines().find(|line| line.starts_with("weights")).unwrap_or_else(|| panic!("{preset}: {text}"));
        assert!(weights.ends_with(&format!(" M {precision}")), "{preset}: {weights}");
    }
}

/// A certificate as files of authorities have it (RFC 7468).
fn pem(der: &[u8]) -> String {
    const DIGITS: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let four = |three: &[u8]| -> String {
        let bits = three.iter().chain(&[0; 3]).take(3).fold(0, |bits, byte| bits << 8 | usize::from(*byte));
        let digit = |i: usize| if i > three.len() { '=' } else { char::from(DIGITS[bits >> (18 - 6 * i) & 63]) };
        (0..4).map(digit).collect()
    };
    let lines: Vec<String> = der.chunks(48).map(|line| line.chunks(3).map(four).collect()).collect();
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

/// A hub that knows no model, over TLS: its certificate, and its address.
fn encrypted_hub() -> (String, String) {
    let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("certificate");
    let key = rustls::pki_types::PrivateKeyDer::try_from(own.signing_key.serialize_der()).expect("key");
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().expect("versions");
    let config = Arc::new(config.with_no_client_auth().with_single_cert(vec![own.cert.der().clone()], key).expect("served"));
    let listener = TcpListener::bind("localhost:0").expect("port");
    let address = format!("https://localhost:{}", listener.local_addr().expect("address").port());
    std::thread::spawn(move || {
        for socket in listener.incoming() {
            let Ok(connection) = rustls::ServerConnection::new(config.clone()) else { continue };
            let mut stream = rustls::StreamOwned::new(connection, socket.expect("socket"));
            // Whoever does not trust the certificate hangs up here.
            if stream.read(&mut [0; 4096]).is_ok() {
                let answer = b"HTTP/1.1 404 Not Found\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
                stream.write_all(answer).and_then(|()| stream.flush()).expect("answered");
            }
        }
    });
    (pem(own.cert.der()), address)
}

#[test]
fn a_hub_may_have_a_certificate_that_only_this_machine_trusts() {
    let place = Place::empty();
    let (certificate, address) = encrypted_hub();
    let authority = place.path("authority.pem");
    std::fs::write(&authority, certificate).expect("written");
    let fetched = |authorities: &Path| {
        let mut command = place.command(&["model", "fetch", "hf:org/m"]);
        command.env("HF_ENDPOINT", &address).env("HF_HUB_CACHE", place.path("hub")).env_remove("SSL_CERT_DIR");
        Ran::from(command.env("SSL_CERT_FILE", authorities).output().expect("runs"))
    };
    let known = fetched(&authority);
    assert!(known.stderr.contains("the hub has no model `org/m`"), "{}", known.stderr);
    let other = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("certificate");
    std::fs::write(&authority, pem(other.cert.der())).expect("written");
    let unknown = fetched(&authority).expect(3);
    assert!(unknown.stderr.contains("certificate"), "{}", unknown.stderr);
}
