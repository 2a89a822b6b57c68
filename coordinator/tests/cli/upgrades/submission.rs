//! Tests that a cluster from before 0.2.0 pays for published models only once it is told to.

use crate::nodes::{coordinator_with, node, token};
use crate::toy::TestHome;
use obelysk_coordinator::CoordinatorState;
use obelysk_coordinator::identity::{Document, Storage as _};
use obelysk_test_support::http::{MockServer, Response};
use std::os::unix::fs::PermissionsExt as _;

const FLAG: &str = "--submit-published";

#[test]
#[ignore = "long: Poseidon hashes slowly"]
fn an_earlier_cluster_pays_for_published_models_after_one_confirmation() {
    let server = TestHome::empty();
    let client = TestHome::with_toy();
    server.write("account.json", br#"{"address":"0x5","private_key":"0x7"}"#);
    let private = std::fs::Permissions::from_mode(0o600);
    std::fs::set_permissions(server.path("account.json"), private).unwrap();
    let chain = MockServer::start(|_| Response::new(503, ""));
    let admin = server.path("home/coordinator/admin.toml");
    let admin = admin.to_str().unwrap();

    // Starts the coordinator, and returns what it tells a client about the proof's submission.
    let mut last_ids = 0..;
    let mut notice_with = |flags: &str| {
        let line = format!(
            "--metrics-listen none --submit --network sepolia --rpc {} --account account.json \
             {flags}",
            chain.url()
        );
        let flags: Vec<&str> = line.split_whitespace().collect();
        let (_coordinator, address) = coordinator_with(&server, &flags);
        let push = ["model", "push", "toy", "--admin", admin];
        client.run(&push).expect(0);
        let worker = TestHome::empty();
        let _node = node(&worker, &token(&server), &[]);
        // An equal job may still be retained from the last start, and another contract would ignore it.
        let id = last_ids.next().unwrap();
        let line = format!(
            "prove --model toy --ids 3,1,{id} --out p.obk --coordinator {address} --client {admin}"
        );
        let prove = || client.run(&line.split(' ').collect::<Vec<_>>()).expect(0);
        prove();
        // Once it has decided on a job, the leader has recorded its settings.
        let is_decided = || {
            let top = server.run(&["top", "--count", "1", "--json"]).expect(0);
            let state = &top.json()["submissions"][0]["state"];
            state == "skipped" || state == "unverified"
        };
        assert!(
            (0..300).any(|_| {
                std::thread::sleep(std::time::Duration::from_millis(200));
                is_decided()
            }),
            "{flags:?}"
        );
        prove().stderr
    };
    // The contract cannot verify the toy model, which is only found out for a model that is paid for.
    let assert_considered = |notice: String| {
        assert!(
            notice.contains("poseidon252") && !notice.contains(FLAG),
            "{notice}"
        );
    };
    assert_considered(notice_with("--contract 0x5"));

    let state = CoordinatorState::open(&server.path("home/coordinator")).unwrap();
    let earlier_record = b"to 0 contract 0x5 on sepolia\n";
    state
        .storage()
        .write(Document::Deliveries, earlier_record)
        .unwrap();
    drop(state);
    for flags in ["--contract 0x5", "--contract 0x6"] {
        let notice = notice_with(flags);
        assert!(notice.contains(FLAG), "{flags}: {notice}");
    }
    assert_considered(notice_with(&format!("--contract 0x6 {FLAG}")));
    assert_considered(notice_with("--contract 0x6"));
    assert!(chain.requests().is_empty());
}
