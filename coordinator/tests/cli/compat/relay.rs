//! Checks backward compatibility of the relay's commands and routes, and opens the state folders
//! that released relays wrote.

use super::session::{Request, Session, copy_private, expect_str};
use super::{assert_superset, folders_with};
use crate::nodes::Running;
use serde_json::{Value, json};

const ENROLMENT_SECRET: &str = "a secret of enough length";
/// The content of every uploaded file.
const CONTENT: &str = "1234";
/// File with an owner's key, and the list of reports that the release returned for it.
const OWNER_FILE: &str = "relay-owner.json";

/// A relay on the folder `relay`, and the key with which requests are sent.
struct Relay<'a> {
    session: &'a mut Session,
    process: Running,
    url: String,
    key: String,
}

impl<'a> Relay<'a> {
    fn start(session: &'a mut Session, key: &Value) -> Self {
        session.sandbox.write("secret", ENROLMENT_SECRET.as_bytes());
        session
            .sandbox
            .write("relay.toml", b"enrolment_secret_file = 'secret'\n");
        let (process, ready) = session
            .start_server("relay serve --state relay --listen 127.0.0.1:0 --config relay.toml");
        session.surface.add_json("relay serve: $", &ready);
        Self {
            session,
            process,
            url: expect_str(&ready["url"]).to_owned(),
            key: expect_str(key).to_owned(),
        }
    }

    /// Sends and records a request. `route` is a method and a path in which `ID` stands for `id`.
    #[track_caller]
    fn send(&mut self, route: &str, id: &str, body: Option<Value>, status: u16) -> Value {
        let (method, path) = route.split_once(' ').expect("a method");
        let url = format!("{}/api/v1/{}", self.url, path.replace("ID", id));
        let request = Request {
            body,
            status,
            ..Request::get(url, &self.key)
        };
        let route = format!("{route} ({status})");
        let response = self.session.request_with_method(method, &route, &request);
        let response: Value = serde_json::from_str(&response).expect("JSON");
        self.session
            .surface
            .add_values(&route, &response, &["/error/code", "/state", "/status"]);
        response
    }

    /// Uploads a report with one file, and returns its id.
    fn upload(&mut self, name: &str) -> String {
        let digest = ring::digest::digest(&ring::digest::SHA256, CONTENT.as_bytes());
        let file =
            json!({ "name": "report.json", "size": CONTENT.len(), "sha256": hex::encode(digest) });
        let announcement =
            json!({ "name": name, "model": "tiny", "forward_unencrypted": false, "files": [file] });
        let report = self.send("POST relay/reports", "", Some(announcement), 200);
        let id = expect_str(&report["id"]);
        self.send("POST relay/reports/ID/commit", id, None, 409);
        self.send(
            "PUT relay/reports/ID/files/0?offset=0",
            id,
            CONTENT.parse().ok(),
            200,
        );
        self.send("POST relay/reports/ID/commit", id, None, 200);
        id.to_owned()
    }

    #[track_caller]
    fn assert_has_file(&mut self, id: &str) {
        let file = self.send("GET relay/reports/ID/files/0", id, None, 200);
        assert_eq!(file.to_string(), CONTENT);
    }

    fn list(&mut self) -> Value {
        self.send("GET relay/reports", "", None, 200)
    }
}

#[test]
fn relay_routes_are_backward_compatible() {
    let mut session = Session::empty();
    session.record("relay key create", "alice --ttl 1h --state relay");
    let key = session.record("relay key renew", "alice --state relay");
    session.record("relay key list", "--state relay");
    let mut relay = Relay::start(&mut session, &key["key"]);
    let page = Request::get(format!("{}/storage", relay.url), "");
    relay.session.request("GET /storage", &page);
    relay.send("GET relay/limits", "", None, 200);
    let id = relay.upload("first");
    relay.assert_has_file(&id);
    relay.list();
    relay.send("GET relay/reports/ID", &id, None, 200);
    relay.send("DELETE relay/reports/ID", &id, None, 200);
    relay.send("GET relay/reports/ID", &id, None, 404);
    relay.send("POST relay/reports", "", Some(json!({})), 400);
    let data = data_encoding::BASE64.encode(CONTENT.as_bytes());
    let upload = json!({ "auditId": "second", "modelName": "tiny", "data": data });
    relay.send("POST pipeline/upload", "", Some(upload), 200);

    let machine = Some(json!({ "machineId": "m1" }));
    relay.send("POST pipeline/register", "", machine.clone(), 403);
    relay.key = ENROLMENT_SECRET.to_owned();
    relay.send("POST pipeline/register", "", machine.clone(), 200);
    relay.send("POST pipeline/register", "", machine, 200);
    relay.send("GET relay/reports", "", None, 401);
    relay
        .session
        .record("relay key revoke", "alice --state relay");
    assert_superset("relay.txt", &session.surface);
}

#[test]
fn a_relay_keeps_its_keys_and_reports() {
    for release in folders_with("tests/golden", OWNER_FILE) {
        let owner = std::fs::read(release.join(OWNER_FILE)).expect("a file");
        let owner: Value = serde_json::from_slice(&owner).expect("JSON");
        let mut session = Session::empty();
        copy_private(&release.join("relay"), &session.sandbox.path("relay"));
        let mut relay = Relay::start(&mut session, &owner["key"]);
        let list = relay.list();
        assert!(super::stored::includes(&list, &owner["list"]), "{list}");
        let stored_id = &list["reports"][0]["id"];
        relay.assert_has_file(expect_str(stored_id));
        relay.upload("later");
        assert_eq!(&relay.list()["reports"][1]["id"], stored_id);
    }
}

/// Writes a relay's folder with one owner and one report into the session's folder `new`.
pub fn write_stored_relay(session: &mut Session) {
    let key = session.json("relay key create golden --state relay");
    let mut relay = Relay::start(session, &key["key"]);
    relay.upload("golden");
    let owner = json!({ "key": relay.key, "list": relay.list() });
    relay.process.signal("-TERM");
    assert_eq!(relay.process.exit_code(), Some(0));
    let sandbox = &session.sandbox;
    copy_private(&sandbox.path("relay"), &sandbox.path("new/relay"));
    sandbox.write(
        &format!("new/{OWNER_FILE}"),
        format!("{owner:#}\n").as_bytes(),
    );
}
