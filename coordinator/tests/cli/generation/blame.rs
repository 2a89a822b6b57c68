//! Tests that a stage is quarantined for a false text that no dispute can attribute to it, and that
//! neither a client nor another node can get an honest stage quarantined that way.

use super::decodings::{Feature, Generators, Question};
use super::{
    Cluster, SEGMENTS, SETTINGS, cluster_with_a_liar, decoder_source, liar_home, model_id,
    register_source_with, registrar_home,
};
use crate::faults::wait_until;
use crate::toy::TestHome;
use obelysk_coordinator::CoordinatorError;
use obelysk_net::service::generate::{self, Prompt, Request};
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::decoding::DecodingOption;
use obelysk_protocol::verifier::mode::MODE_AGGREGATED;
use obelysk_runtime::proving::job_bytes::JobSpec;

const PROMPT: [u32; 3] = [5, 6, 7];
const TOKENS: usize = 6;

impl Cluster {
    /// Completes [`PROMPT`] as a client does that resumes a request with these tokens.
    fn resume(&self, model: [u8; 32], received: &[u32]) -> JobSpec {
        let mut prompt = Prompt::new(PROMPT.to_vec(), TOKENS, None);
        prompt.completion = received.to_vec();
        let mut request = Request::new(model, vec![prompt], Vec::new());
        let runtime = tokio::runtime::Runtime::new().unwrap();
        runtime
            .block_on(generate::generate(
                &mut self.dialer(),
                &mut request,
                &mut |_| (),
            ))
            .unwrap();
        JobSpec::new(
            model,
            MODE_AGGREGATED,
            [&PROMPT[..], &request.prompts[0].completion].concat(),
            vec![Sequence::greedy(PROMPT.len() as u32, TOKENS as u32)],
        )
    }

    #[track_caller]
    fn fail_to_prove(&self, spec: &JobSpec) {
        let outcome = self.prove_job(spec);
        assert!(matches!(outcome, Err(CoordinatorError::Job(_))));
    }

    #[track_caller]
    fn expect_quarantine_of_node0(&self) {
        wait_until("a node is quarantined", || {
            std::thread::sleep(super::PLACEMENT_POLL);
            !self.quarantined_nodes().is_empty()
        });
        assert_eq!(self.quarantined_nodes(), ["node0"]);
    }
}

/// Starts three nodes, of which `node0` is the only stage and has a false head.
fn cluster_with_a_false_head(layout: &[&str]) -> (TestHome, Cluster) {
    let honest = register_source_with(decoder_source(3), layout);
    let liar = crate::toy::Snapshot::of(&honest).restore();
    let head = format!("home/models/tiny/segment-{:04}.bin", SEGMENTS - 1);
    let stranger = register_source_with(decoder_source(4), layout);
    liar.write(&head, &stranger.read(&head));
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&honest);
    // Only the liar can hold the model.
    cluster.add_node_with(liar, &[]);
    (0..2).for_each(|_| cluster.add_node(TestHome::empty()));
    cluster.wait_for_placement(3);
    (honest, cluster)
}

fn prove(cluster: &Cluster, options: &str) {
    let command = format!("prove --ids 5,6,7 --max-tokens 4 --out p.obk{options}");
    let words: Vec<&str> = command.split(' ').collect();
    cluster.run(&words).expect(3);
}

#[test]
#[ignore = "long: one of several lies of a stage"]
fn a_false_head_is_quarantined_for_a_job_with_token_lists() {
    let (_, cluster) = cluster_with_a_false_head(&["--groups", "3"]);
    prove(&cluster, " --logprobs 2");
    cluster.expect_quarantine_of_node0();
}

const DECODING: [Feature; 3] = [
    Feature::Masks,
    Feature::Option(DecodingOption::MinP),
    Feature::Option(DecodingOption::RepetitionPenalty),
];

#[test]
#[ignore = "slow"]
fn a_false_head_is_quarantined_for_a_job_with_a_decoding() {
    let (honest, cluster) = cluster_with_a_false_head(&["--groups", "3"]);
    let generators = Generators::new(honest, &cluster);
    let answer = generators.generate(&Question::new(&DECODING, 1, TOKENS), &mut |_| ());
    cluster.fail_to_prove(&generators.job(&[answer.unwrap()]));
    cluster.expect_quarantine_of_node0();
}

#[test]
#[ignore = "long: one of several lies of a stage"]
fn a_token_that_honest_lists_contradict_is_blamed_without_a_job() {
    let (honest, mut cluster) = cluster_with_a_false_head(&["--groups", "3"]);
    let generators = Generators::new(honest, &cluster);
    let answer = generators.generate(&Question::new(&DECODING, 1, TOKENS), &mut |_| ());
    cluster.nodes[0].0.signal("-TERM");
    cluster.nodes[0].0.exit_code();
    let scored = generators.score(&[answer.unwrap()], &mut |_| ()).unwrap();
    assert!(scored[0].is_err());
    cluster.expect_quarantine_of_node0();
}

#[test]
#[ignore = "long: the unit tests of reruns cover it"]
fn a_false_head_is_quarantined_for_a_resumed_request() {
    let (honest, cluster) = cluster_with_a_false_head(&["--groups", "3"]);
    cluster.fail_to_prove(&cluster.resume(model_id(&honest), &[9]));
    cluster.expect_quarantine_of_node0();
}

#[test]
#[ignore = "long: one of several lies of a stage"]
fn a_lying_stage_that_leaves_with_its_states_is_quarantined() {
    let mut cluster = cluster_with_a_liar();
    let spec = cluster.resume(model_id(&registrar_home()), &[]);
    cluster.nodes[0].0.signal("-TERM");
    cluster.nodes[0].0.exit_code();
    // Otherwise the rerun would wait for a second witness of the other stages.
    cluster.add_node(TestHome::empty());
    cluster.fail_to_prove(&spec);
    cluster.expect_quarantine_of_node0();
}

#[test]
#[ignore = "slow"]
fn a_clients_false_token_and_a_lying_witness_get_no_honest_stage_quarantined() {
    let honest = registrar_home();
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&honest);
    cluster.restart_coordinator();
    // The liar joins first, which makes it the first witness. Only `node1` can hold the model.
    cluster.add_node(liar_home(&honest));
    cluster.wait_for_placement(1);
    cluster.add_node_with(TestHome::empty(), &[]);
    (0..2).for_each(|_| cluster.add_node(TestHome::empty()));
    cluster.wait_for_shares(|shares| shares.len() == 4);
    let model = model_id(&honest);
    let true_token = cluster.resume(model, &[]).ids[PROMPT.len()];
    cluster.fail_to_prove(&cluster.resume(model, &[true_token ^ 1]));
    wait_until("the rerun ends", || {
        let log = String::from_utf8(cluster.coordinator_home.read("log")).unwrap();
        log.contains("a rerun found no stage at fault")
    });
    let quarantined = cluster.quarantined_nodes();
    assert!(
        quarantined.iter().all(|name| name == "node0"),
        "{quarantined:?}"
    );
}
