//! Tests generation on nodes that can each hold the whole model: replicas, drains, speculative
//! decoding, and proofs that use more nodes than generation did.

use super::{
    Cluster, SEGMENTS, SETTINGS, SMALL_STAGE, model_id, register_decoder, register_source_with,
    registrar_home, used_forward_items,
};
use crate::faults::wait_until;
use crate::toy::TestHome;
use obelysk_model::infer::sample_batch;
use obelysk_model::{StoredModel, WeightSource};
use obelysk_net::service::Dialer;
use obelysk_net::service::generate::{self, Prompt, Request, Update};
use obelysk_protocol::circuit::Sampling;
use serde_json::Value;

pub(super) const SAMPLED: Option<Sampling> = Some(Sampling {
    temperature: 800,
    seed: 5,
});

/// A request, with the completion that one process gives each of its prompts.
#[derive(Clone)]
pub(super) struct Case {
    pub(super) request: Request,
    pub(super) expected: Vec<u32>,
}

impl Case {
    pub(super) fn new(
        registrar: &TestHome,
        ids: &[u32],
        tokens: usize,
        sampling: Option<Sampling>,
    ) -> Self {
        let path = registrar.path("home/models/tiny");
        let weights = StoredModel::open(&path, 1 << 24).unwrap();
        let source: &dyn WeightSource = &weights;
        let local = sample_batch(weights.descriptor(), source, &[ids], sampling, tokens, &[]);
        let prompts = vec![Prompt::new(ids.to_vec(), tokens, sampling)];
        Self {
            request: Request::new(model_id(registrar), prompts, Vec::new()),
            expected: local.unwrap().remove(0),
        }
    }

    /// Requires the expected tokens from the cluster, and returns the round trips that they took.
    pub(super) fn run(
        &self,
        mut dialer: Dialer,
        draft: &str,
        at_first_token: impl Fn() + Sync,
    ) -> usize {
        let mut request = self.request.clone();
        request.draft = draft.into();
        let mut round_trips = 0;
        let mut count = |update: &Update| {
            if matches!(
                update,
                Update::Token {
                    speculated: false,
                    ..
                }
            ) {
                round_trips += 1;
                if round_trips == 1 {
                    at_first_token();
                }
            }
        };
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime
            .block_on(generate::generate(&mut dialer, &mut request, &mut count))
            .unwrap();
        for prompt in request.prompts {
            assert_eq!(prompt.completion, self.expected, "{draft}");
        }
        round_trips
    }
}

pub(super) fn is_whole_replica(share: &Value) -> bool {
    share["stage_resident"] == SEGMENTS
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
#[ignore = "long: a slow variant of generating on a cluster"]
fn drafts_save_round_trips_and_change_no_token_or_proof() {
    let registrar = registrar_home();
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&registrar);
    // The twin's drafts are always right, and the stranger's almost never.
    registrar
        .run(&words("model register source --name twin --groups 1"))
        .expect(0);
    cluster.push(&registrar, "twin");
    let stranger = register_decoder(4);
    std::fs::rename(
        stranger.path("home/models/tiny"),
        stranger.path("home/models/stranger"),
    )
    .unwrap();
    cluster.push(&stranger, "stranger");
    (0..2).for_each(|_| cluster.add_node(TestHome::empty()));
    cluster.wait_for_shares(|shares| {
        shares.len() == 6 && shares.iter().all(|share| share["loaded"] != 0)
    });
    for model in ["twin", "stranger"] {
        let load = format!(
            "generate --ids 5 --max-tokens 1 --model {model} --coordinator {}",
            cluster.address
        );
        cluster.client.run(&words(&load)).expect(0);
    }
    for sampling in [None, SAMPLED] {
        let case = Case::new(&registrar, &[5, 6, 7, 5, 6], 100, sampling);
        let [none, prompt, twin, stranger] = ["none", "prompt", "twin", "stranger"]
            .map(|draft| case.run(cluster.dialer(), draft, || ()));
        println!("round trips: {none}, {prompt}, {twin}, {stranger}");
        assert!(none == 100 && twin <= 15 && stranger > twin);
        // Only the greedy text repeats itself.
        assert!(prompt < none || sampling.is_some());
    }
    let prove = "prove --ids 8,9,8,9 --max-tokens 9 --ignore-eos --out p.obk";
    registrar
        .run(&words(&format!("{prove} --model tiny")))
        .expect(0);
    let proved = cluster
        .run(&words(&format!("{prove} --draft stranger")))
        .expect(0)
        .json();
    assert!(!used_forward_items(&proved), "{proved}");
    assert!(cluster.client.read("p.obk") == registrar.read("p.obk"));
    let refused = cluster
        .run(&words("generate --ids 5 --draft absent"))
        .expect(3);
    assert!((refused.stdout + &refused.stderr).contains("remove --draft"));
}

#[test]
#[ignore = "long: a slow variant of generating on a cluster"]
fn one_stage_generates_and_two_nodes_prove_without_fetching_a_state() {
    let registrar = registrar_home();
    std::fs::remove_dir_all(registrar.path("home/models/tiny")).unwrap();
    let registrar = register_source_with(registrar, &["--groups", "2"]);
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&registrar);
    cluster.restart_coordinator();
    // In this order, the node that cannot generate gets the second group.
    cluster.add_node_with(TestHome::empty(), &[]);
    cluster.wait_for_placement(1);
    cluster.add_node_with(TestHome::empty(), &[SMALL_STAGE]);
    cluster.wait_for_placement(2);
    // The longer answers end in a short block, with and without padding rows.
    for tokens in [9, 62, 65] {
        let prove = format!("prove --ids 5,6,5,6 --max-tokens {tokens} --ignore-eos");
        let proved = cluster.prove_like(&registrar, &words(&prove));
        assert!(!used_forward_items(&proved), "{proved}");
    }
    let shares = cluster.wait_for_placement(2);
    assert!(
        is_whole_replica(&shares[0]) && shares[1]["replica"].is_null(),
        "{shares:?}"
    );
    let log = String::from_utf8(cluster.coordinator_home.read("log")).unwrap();
    assert!(
        log.contains("pipeline changed") && !log.contains("fetching a state"),
        "{log}"
    );
}

#[test]
#[ignore = "slow"]
fn replicas_share_requests_and_take_over_from_lost_and_drained_nodes() {
    let registrar = registrar_home();
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&registrar);
    // Over TCP, the loss of a peer is noticed at once.
    let add_replica =
        |cluster: &mut Cluster| cluster.add_node_with(TestHome::empty(), &["--transport", "tcp"]);
    let two_replicas = |shares: &[Value]| shares.len() == 2 && shares.iter().all(is_whole_replica);
    let short = Case::new(&registrar, &[5, 6, 7], 30, SAMPLED);
    (0..2).for_each(|_| add_replica(&mut cluster));
    short.run(cluster.dialer(), "prompt", || ());
    cluster.wait_for_shares(two_replicas);

    // Whichever replica is preferred, the other gets requests once the first has enough.
    for (frozen, signal) in [(1, "-CONT"), (0, "-KILL")] {
        cluster.nodes[frozen].0.signal("-STOP");
        let mut clients = Vec::new();
        wait_until("the other replica answers", || {
            for _ in 0..4 {
                let case = short.clone();
                let dialer = cluster.dialer();
                clients.push(std::thread::spawn(move || {
                    case.run(dialer, "prompt", || ())
                }));
            }
            std::thread::sleep(4 * super::PLACEMENT_POLL);
            clients.iter().any(|client| client.is_finished())
        });
        cluster.wait_for_shares(two_replicas);
        cluster.nodes[frozen].0.signal(signal);
        for client in clients {
            client.join().unwrap();
        }
    }

    // The first drained node has a successor. The last has none, and finishes its request.
    add_replica(&mut cluster);
    cluster.wait_for_shares(|shares| {
        two_replicas(shares) && shares.iter().all(|share| share["node_name"] != "node0")
    });
    let mut long = Case::new(&registrar, &[5, 6, 7], 250, SAMPLED);
    long.request.prompts = vec![long.request.prompts[0].clone(); 4];
    for drained in [1, 2] {
        let node = &cluster.nodes[drained].0;
        long.run(cluster.dialer(), "prompt", || node.signal("-TERM"));
        assert_eq!(cluster.nodes[drained].0.exit_code(), Some(0));
    }
}
