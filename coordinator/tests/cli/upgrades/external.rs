//! Tests that what each release needed from its surroundings still suffices: a proxy's routes.

use crate::report_services::run_with;
use crate::report_stores::Report;
use data_encoding::BASE64URL_NOPAD;
use obelysk_test_support::http::{MockServer, Response};
use ring::digest::{SHA256, digest};
use serde_json::json;

#[test]
#[ignore = "slow"]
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
