//! Tests that what each release needed from its surroundings still suffices: a proxy's routes, the
//! installed compilers, and the folders of crates.

use super::{command, decoder_home};
use crate::report_services::run_with;
use crate::report_stores::Report;
use crate::toy::TestHome;
use data_encoding::BASE64URL_NOPAD;
use obelysk_test_support::http::{MockServer, Response};
use ring::digest::{SHA256, digest};
use serde_json::json;
use std::path::Path;

#[test]
fn arweave_uploads_pass_a_proxy_for_the_routes_of_either_release() {
    for (name, routes, closed) in [
        ("proxy-1", "/v1/tx/", 404),
        ("proxy-2", "/v1/tx/", 403),
        ("proxy-3", "/tx/", 404),
    ] {
        let proxy = MockServer::start(move |request| match request.target.strip_prefix(routes) {
            Some("solana") => {
                // An item's id is the digest of its signature.
                let id = BASE64URL_NOPAD.encode(digest(&SHA256, &request.body[2..66]).as_ref());
                Response::new(200, json!({ "id": id }).to_string())
            }
            Some(_) => Response::new(200, r#"{"status": "CONFIRMED"}"#),
            None => Response::new(closed, ""),
        });
        let report = Report::new(name);
        let store = format!("arweave:{}", proxy.url());
        run_with(report.command(&["--permanent", "--store", &store]), &[]).expect(0);
        assert!(report.manifest().to_string().contains("ar://"));
    }
}

#[test]
fn the_shim_counts_without_nvrtc() {
    let homes = [("toy", TestHome::with_toy()), ("tiny", decoder_home(""))];
    for (model, home) in homes {
        let line = format!("bench --device shim --model {model} --tokens 2");
        let no_libraries = [("OBELYSK_CUDA_PATH", "/nonexistent")];
        let output = run_with(command(&home, &line), &no_libraries).expect(0);
        let result = output.json();
        assert!(result["rows"][0]["card_bytes"].as_u64().unwrap() > 0);
        assert_eq!(result["compared"], false);
        assert!(
            output.stderr.contains("no kernel runs"),
            "{}",
            output.stderr
        );
    }
}

#[test]
fn the_folders_of_4107a5c_have_their_crates_in_version_0_1() {
    let manifest = |folder: &Path| -> toml::Table {
        toml::from_str(&std::fs::read_to_string(folder.join("Cargo.toml")).unwrap()).unwrap()
    };
    let folders = [
        ("obelysk", "endpoint net pool starknet"),
        (
            "obelysk-coordinator",
            "blobs checker consensus core identity netem raft server",
        ),
    ];
    for (prefix, names) in folders {
        for name in names.split(' ') {
            let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
            let found = manifest(&folder);
            let package = &found["package"];
            assert_eq!(package["name"].as_str(), Some(&*format!("{prefix}-{name}")));
            assert!(package["version"].as_str().unwrap().starts_with("0.1."));
            // `net` and `netem` re-export a crate from another folder.
            if let Some(dependency) = found["dependencies"].get("moved") {
                let moved = manifest(&folder.join(dependency["path"].as_str().unwrap()));
                assert_eq!(
                    [&package["name"], &dependency["package"]],
                    [&moved["package"]["name"]; 2]
                );
                assert!(
                    folder
                        .join(found["lib"]["path"].as_str().unwrap())
                        .is_file()
                );
            }
        }
    }
}
