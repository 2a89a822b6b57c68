//! Tests that an answer goes on while it moves off a draining node.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use super::replicas::{Case, SAMPLED, is_whole_replica};
use super::{Cluster, SETTINGS, registrar_home};
use crate::faults::wait_until;
use crate::toy::TestHome;
use obelysk_net::service::generate;
use obelysk_net::service::masks::MaskSource;
use obelysk_protocol::circuit::lists::TokenMask;

const TOKENS: usize = 120;

/// An answer that advances only as far as the test allows, by withholding masks.
struct PacedAnswer {
    allowed: Arc<AtomicUsize>,
    received: Arc<AtomicUsize>,
    client: JoinHandle<()>,
}

impl PacedAnswer {
    fn start(cluster: &Cluster, registrar: &TestHome) -> Self {
        let mut case = Case::new(registrar, &[7; 100], TOKENS, SAMPLED);
        let [allowed, received] = [0; 2].map(|count| Arc::new(AtomicUsize::new(count)));
        let limit = Arc::downgrade(&allowed);
        let count = received.clone();
        let next_mask = move |completion: &[u32]| {
            count.store(completion.len(), Ordering::SeqCst);
            while completion.len() >= limit.upgrade()?.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(5));
            }
            Some(TokenMask::free())
        };
        let mut dialer = cluster.dialer();
        let client = std::thread::spawn(move || {
            let mut masks = MaskSource::new(Box::new(next_mask), u32::MAX);
            let runtime = tokio::runtime::Runtime::new().unwrap();
            runtime
                .block_on(generate::generate_masked(
                    &mut dialer,
                    &mut case.request,
                    &mut masks,
                    &mut |_| (),
                ))
                .unwrap();
            assert_eq!(case.request.prompts[0].completion, case.expected);
        });
        Self {
            allowed,
            received,
            client,
        }
    }

    #[track_caller]
    fn advance(&self, tokens: usize) {
        let wanted = self.allowed.fetch_add(tokens, Ordering::SeqCst) + tokens;
        wait_until("the tokens arrive", || {
            self.received.load(Ordering::SeqCst) == wanted
        });
    }

    /// Requires the tokens of one process, each billed once.
    fn finish(self, cluster: &Cluster) {
        self.allowed.store(TOKENS, Ordering::SeqCst);
        self.client.join().unwrap();
        let usage = cluster.usage("home/client.toml");
        assert_eq!(
            [usage.prompt_tokens, usage.generated_tokens],
            [100, TOKENS as u64]
        );
    }
}

/// Waits until the plan leaves out a node.
fn wait_for_plan_without(cluster: &Cluster, node: &str) {
    cluster.wait_for_shares(|shares| {
        let mut own = shares.iter().filter(|share| share["node_name"] == node);
        own.all(|share| share["replica"].is_null())
    });
}

#[test]
#[ignore = "slow"]
fn a_draining_node_decodes_until_its_successor_has_caught_up() {
    let registrar = registrar_home();
    // A frozen node is neither dropped nor excluded while the test waits for tokens.
    let mut cluster = Cluster::start(b"idle_timeout_ms = 600000\nlease_ms = 600000\n");
    cluster.push_model(&registrar);
    cluster.add_node_with(TestHome::empty(), &[]);
    let answer = PacedAnswer::start(&cluster, &registrar);
    answer.advance(5);
    cluster.add_node_with(TestHome::empty(), &[]);
    cluster.wait_for_shares(|shares| shares.len() == 2 && shares.iter().all(is_whole_replica));

    cluster.nodes[1].0.signal("-STOP");
    cluster.nodes[0].0.signal("-TERM");
    wait_for_plan_without(&cluster, "node0");
    answer.advance(40);
    cluster.nodes[1].0.signal("-CONT");
    // The answer is unfinished, so the node can leave only because it has moved.
    assert_eq!(cluster.nodes[0].0.exit_code(), Some(0));
    answer.finish(&cluster);
}

#[test]
#[ignore = "long: a slow variant of generating on a cluster"]
fn an_answer_moves_to_a_route_that_gives_the_remaining_nodes_other_segments() {
    let registrar = registrar_home();
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&registrar);
    (0..3).for_each(|_| cluster.add_node(TestHome::empty()));
    cluster.wait_for_placement(3);
    let answer = PacedAnswer::start(&cluster, &registrar);
    answer.advance(5);
    cluster.nodes[1].0.signal("-TERM");
    for _ in 0..80 {
        answer.advance(1);
    }
    assert_eq!(cluster.nodes[1].0.exit_code(), Some(0));
    answer.finish(&cluster);
    let shares = cluster.wait_for_placement(2);
    assert!(
        shares.iter().all(|share| share["failure"].is_null()),
        "{shares:?}"
    );
}
