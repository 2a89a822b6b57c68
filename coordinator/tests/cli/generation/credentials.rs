//! Tests what generation owes to each credential: a fair share, a prefix cache of its own, an exact
//! bill, and a clear refusal beyond its quota.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use super::replicas::{Case, SAMPLED};
use super::{Cluster, SETTINGS, registrar_home};
use crate::endpoint::chat_request;
use crate::faults::wait_until;
use crate::toy::TestHome;
use obelysk_model::infer::int16::score::GivenCompletion;
use obelysk_net::identity::Id;
use obelysk_net::service::accounts::{self, Limits};
use obelysk_net::service::generate::{self, Prompt, Request, Update};
use obelysk_net::service::score::{self, Scoring};
use obelysk_net::service::{Dialer, ServiceError};
use tokio::runtime::Runtime;

/// Returns a cluster of one node, and the dialer of a second credential.
fn shared_cluster(registrar: &TestHome, node_args: &[&str]) -> (Cluster, Dialer) {
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(registrar);
    cluster.add_node_with(TestHome::empty(), node_args);
    let path = cluster.client.path("other.toml");
    let create = ["client", "create", "other", "--out", path.to_str().unwrap()];
    cluster.coordinator_home.run(&create).expect(0);
    let other = cluster.dialer_of("other.toml");
    (cluster, other)
}

/// Returns the updates of a request.
fn updates(mut dialer: Dialer, mut request: Request) -> Result<Vec<Update>, ServiceError> {
    let mut updates = Vec::new();
    let mut collect = |update: &Update| updates.push(update.clone());
    let generating = generate::generate(&mut dialer, &mut request, &mut collect);
    Runtime::new().unwrap().block_on(generating)?;
    Ok(updates)
}

fn generation_cpu_seconds(node: SocketAddr) -> f64 {
    let mut stream = TcpStream::connect(node).unwrap();
    let request = b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n";
    stream.write_all(request).unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).unwrap();
    let mut lines = text.lines();
    let value =
        lines.find_map(|line| line.strip_prefix("obelysk_node_generation_cpu_seconds_total "));
    value.unwrap().parse().unwrap()
}

#[test]
#[ignore = "long: a slow variant of generating on a cluster"]
fn a_short_request_overtakes_a_flood_that_fills_every_slot_and_no_token_changes() {
    let registrar = registrar_home();
    let (cluster, other) = shared_cluster(&registrar, &[]);
    let short = Case::new(&registrar, &[8, 9], 2, SAMPLED);
    let mut flood = Case::new(&registrar, &[5, 6, 7], 48, SAMPLED);
    flood.request.prompts = vec![flood.request.prompts[0].clone(); 260];
    flood.request.draft = "none".into();
    let flood_tokens = AtomicUsize::new(0);
    let flood_answers = AtomicUsize::new(0);
    let node = &cluster.nodes[0].0;
    let mut count = |update: &Update| {
        if let Update::Token { last, .. } = update {
            if flood_tokens.load(Ordering::SeqCst) == 0 {
                node.signal("-STOP");
            }
            flood_tokens.fetch_add(1, Ordering::SeqCst);
            flood_answers.fetch_add(usize::from(*last), Ordering::SeqCst);
        }
    };
    let mut dialer = cluster.dialer();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let generating = generate::generate(&mut dialer, &mut flood.request, &mut count);
            Runtime::new().unwrap().block_on(generating).unwrap();
        });
        wait_until("the flood runs", || flood_tokens.load(Ordering::SeqCst) > 0);
        // The node stands still while the short request connects.
        scope.spawn(|| {
            std::thread::sleep(Duration::from_secs(4));
            node.signal("-CONT");
        });
        short.run(other, "none", || {
            assert_eq!(flood_answers.load(Ordering::SeqCst), 0)
        });
    });
    let mut prompts = flood.request.prompts.iter();
    assert!(prompts.all(|prompt| prompt.completion == flood.expected));
    // One of the flood's prompts was preempted, and prefilled twice.
    let usage = cluster.usage("home/client.toml");
    assert_eq!(
        [usage.prompt_tokens, usage.generated_tokens],
        [260 * 3, 260 * 48]
    );
}

#[test]
#[ignore = "slow"]
fn each_credential_has_its_own_prefix_cache_bill_and_quota() {
    let registrar = registrar_home();
    let metrics = obelysk_test_support::free_address();
    let (cluster, mut other) =
        shared_cluster(&registrar, &["--metrics-listen", &metrics.to_string()]);
    let mut request = Case::new(&registrar, &[7; 40], 5, None).request;
    request.prompts[0].cache_scope = Some(Id([1; 32]));
    let is_cached = [cluster.dialer(), other.clone(), cluster.dialer()].map(|dialer| {
        let updates = updates(dialer, request.clone()).unwrap();
        updates
            .iter()
            .any(|update| matches!(update, Update::Cached { .. }))
    });
    assert_eq!(is_cached, [false, false, true]);

    let runtime = Runtime::new().unwrap();
    let given = GivenCompletion::new(vec![5, 6], (10..30).collect());
    let texts = [Prompt::given(
        &given.ids(),
        given.sequence(),
        Scoring::new(None, None),
    )];
    runtime
        .block_on(score::score(
            &mut other,
            request.model.0,
            &texts,
            &mut |_| (),
        ))
        .unwrap();
    let bills = || ["home/client.toml", "other.toml"].map(|file| cluster.usage(file));
    let tokens = bills().map(|usage| [usage.prompt_tokens, usage.generated_tokens]);
    assert_eq!(tokens, [[80, 10], [40 + 22, 5]]);
    wait_until("the bills equal the node's time", || {
        let billed_us = bills().map(|usage| usage.cpu_us);
        let billed = billed_us.iter().sum::<u64>() as f64 / 1e6;
        !billed_us.contains(&0) && (billed - generation_cpu_seconds(metrics)).abs() < 1e-5
    });

    let own = runtime.block_on(accounts::usage(
        &mut cluster.dialer(),
        "2000-01-01",
        "9999-12-31",
    ));
    let id = own.unwrap()[0].owner.unwrap();
    let admin = cluster.coordinator_home.read("home/coordinator/admin.toml");
    cluster.client.write("admin.toml", &admin);
    let mut limits = Limits::default();
    limits.monthly_tokens = Some(90);
    runtime
        .block_on(accounts::set_limits(
            &mut cluster.dialer_of("admin.toml"),
            id,
            limits,
        ))
        .unwrap();
    let server = cluster.serve(&["--prove", "none"]);
    let refused = server.post("/v1/chat/completions", &[], &chat_request("Hi"));
    assert_eq!(refused.status, 429, "{}", refused.body);
    assert_eq!(refused.json()["error"]["code"], "insufficient_quota");
    assert!(refused.body.contains("quota of 90 tokens"));
    updates(other, request).unwrap();
}
