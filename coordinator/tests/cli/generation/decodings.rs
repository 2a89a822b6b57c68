//! Tests that a cluster gives the tokens and lists of one process with every decoding, and proves
//! them.

use super::{Cluster, FAILOVER_SETTINGS, SETTINGS, model_id, registrar_home};
use crate::toy::TestHome;
use obelysk_coordinator::{CoordinatorError, JobResult, Submitter, submit_remote_as};
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::score::{GivenCompletion, Measured, measure};
use obelysk_model::{StoredModel, WeightSource};
use obelysk_net::service::generate::{self, Prompt, Request, Update};
use obelysk_net::service::jobs::{self, MAX_SMALL_SPEC_BYTES};
use obelysk_net::service::masks::{MASKS_AHEAD, MaskSource};
use obelysk_net::service::score::{self, TooFar};
use obelysk_net::service::{Dialer, ServiceError};
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::decoding::{Decoding, DecodingOption};
use obelysk_protocol::circuit::lists::{SequenceLists, TokenMask};
use obelysk_protocol::verifier::mode::MODE_AGGREGATED;
use obelysk_runtime::proving::job_bytes::JobSpec;
use std::collections::BTreeSet;
use tokio::runtime::Runtime;

const VOCAB: u32 = 320;
/// It repeats itself, so that the coordinator finds drafts.
const PROMPT: [u32; 6] = [5, 6, 7, 5, 6, 7];

/// Something that a request can ask for.
#[derive(Clone, Copy, Debug)]
pub(super) enum Feature {
    Temperature,
    Option(DecodingOption),
    Bias,
    Masks,
    Logprobs,
}

/// A request for one answer.
#[derive(Clone, Debug)]
pub(super) struct Question {
    prompt: Vec<u32>,
    tokens: usize,
    decoding: Decoding,
    is_masked: bool,
}

/// Returns a mask that depends on the completion, and is free at every fourth position.
fn mask_after(completion: &[u32]) -> TokenMask {
    let shift = completion.iter().sum::<u32>();
    match completion.len() % 4 {
        3 => TokenMask::free(),
        _ => (0..VOCAB)
            .filter(|id| (id + shift).is_multiple_of(3))
            .collect(),
    }
}

impl Question {
    pub(super) fn new(features: &[Feature], seed: u64, tokens: usize) -> Self {
        let sampled = |decoding: Decoding| {
            let temperature = 900;
            decoding.with_sampling(Some(Sampling { temperature, seed }))
        };
        let add = |decoding: Decoding, feature: &Feature| match *feature {
            Feature::Temperature => sampled(decoding),
            Feature::Option(option) => {
                let value = match option {
                    DecodingOption::TopK => 5.0,
                    _ if option.needs_sampling() => 0.4,
                    _ => 1.8,
                };
                let decoding = decoding.with_option(option, value).unwrap();
                if option.needs_sampling() {
                    sampled(decoding)
                } else {
                    decoding
                }
            }
            Feature::Bias => (decoding.with_logit_bias([(6, 9.0), (7, -100.0)])).unwrap(),
            Feature::Masks => decoding,
            Feature::Logprobs => decoding.with_top_logprobs(Some(3)),
        };
        Self {
            prompt: PROMPT.to_vec(),
            tokens,
            decoding: features.iter().fold(Decoding::default(), add),
            is_masked: features.iter().any(|it| matches!(it, Feature::Masks)),
        }
    }

    fn given(&self, completion: Vec<u32>) -> GivenCompletion {
        let masks = (0..completion.len()).map(|index| mask_after(&completion[..index]));
        let masks = masks.filter(|_| self.is_masked).collect();
        let given = GivenCompletion::new(self.prompt.clone(), completion);
        given.decoded(self.decoding.clone()).masked(masks)
    }

    fn prompt(&self) -> Prompt {
        Prompt::with_decoding(self.prompt.clone(), self.tokens, &self.decoding)
    }
}

/// The test model in this process, and on a cluster.
pub(super) struct Generators {
    weights: StoredModel,
    model: [u8; 32],
    dialer: Dialer,
    runtime: Runtime,
    /// The folder from which the weights are read.
    _registrar: TestHome,
}

impl Generators {
    pub(super) fn new(registrar: TestHome, cluster: &Cluster) -> Self {
        Self {
            weights: StoredModel::open(&registrar.path("home/models/tiny"), 1 << 24).unwrap(),
            model: model_id(&registrar),
            dialer: cluster.dialer(),
            runtime: Runtime::new().unwrap(),
            _registrar: registrar,
        }
    }

    fn generate_here(&self, question: &Question) -> GivenCompletion {
        let mut generator = BatchGenerator::new(self.weights.descriptor()).unwrap();
        let sequence = (generator.join_with(&question.prompt, &question.decoding)).unwrap();
        let mut completion = Vec::new();
        while completion.len() < question.tokens {
            if question.is_masked {
                let mask = mask_after(&completion);
                generator.set_mask(sequence, mask).unwrap();
            }
            let tokens = generator.step(&self.weights as &dyn WeightSource).unwrap();
            completion.extend(tokens.iter().map(|token| token.id));
        }
        question.given(completion)
    }

    fn measure_here(&self, given: &GivenCompletion) -> SequenceLists {
        let source: &dyn WeightSource = &self.weights;
        let measured = measure(self.weights.descriptor(), source, given);
        measured.unwrap().lists
    }

    pub(super) fn generate(
        &self,
        question: &Question,
        on_update: &mut (dyn FnMut(&Update) + Send),
    ) -> Result<GivenCompletion, ServiceError> {
        let request = &mut Request::new(self.model, vec![question.prompt()], Vec::new());
        let dialer = &mut self.dialer.clone();
        if question.is_masked {
            let masks = &mut MaskSource::new(Box::new(|ids| Some(mask_after(ids))), VOCAB);
            let generated = generate::generate_masked(dialer, request, masks, on_update);
            self.runtime.block_on(generated)?;
        } else {
            let generated = generate::generate(dialer, request, on_update);
            self.runtime.block_on(generated)?;
        }
        Ok(question.given(request.prompts.remove(0).completion))
    }

    /// Returns the lists of each answer, with its masks.
    pub(super) fn score(
        &self,
        answers: &[GivenCompletion],
        on_update: &mut (dyn FnMut(&Update) + Send),
    ) -> Result<Vec<Result<SequenceLists, TooFar>>, ServiceError> {
        let text = |it: &GivenCompletion| {
            Prompt::to_score(&it.ids(), it.sequence(), it.decoding(), it.masks(), true)
        };
        let texts: Vec<Prompt> = answers.iter().map(text).collect();
        let dialer = &mut self.dialer.clone();
        let scored = score::score(dialer, self.model, &texts, on_update);
        let with_masks = |(given, lists): (_, Result<SequenceLists, TooFar>)| {
            let measured = Measured::from_lists(self.weights.descriptor(), given, lists?);
            Ok(measured.unwrap().lists)
        };
        let results = self.runtime.block_on(scored)?;
        Ok(answers.iter().zip(results).map(with_masks).collect())
    }

    /// Returns the job for these answers, with the cluster's lists.
    pub(super) fn job(&self, answers: &[GivenCompletion]) -> JobSpec {
        let lists = self.score(answers, &mut |_| ()).unwrap().into_iter();
        JobSpec {
            lists: obelysk_protocol::circuit::lists::encode(
                &lists.map(Result::unwrap).collect::<Vec<_>>(),
            ),
            ..JobSpec::new(
                self.model,
                MODE_AGGREGATED,
                answers.iter().flat_map(GivenCompletion::ids).collect(),
                answers.iter().map(GivenCompletion::sequence).collect(),
            )
        }
    }
}

impl Cluster {
    pub(super) fn prove_job(&self, spec: &JobSpec) -> Result<JobResult, CoordinatorError> {
        let submitter = Submitter {
            name: "test",
            identity: Some(&self.client_identity("home/client.toml")),
            others: &[],
            priority: 5,
        };
        let address = self.address.parse().unwrap();
        let bytes = spec.encode();
        let job = submit_remote_as(submitter, &address, &bytes, spec.model, |_| ());
        Runtime::new().unwrap().block_on(job)
    }
}

fn cluster_of_two(settings: &[u8]) -> (Cluster, Generators) {
    let registrar = registrar_home();
    let mut cluster = Cluster::start(settings);
    cluster.push_model(&registrar);
    (0..2).for_each(|_| cluster.add_node(TestHome::empty()));
    cluster.wait_for_placement(2);
    let generators = Generators::new(registrar, &cluster);
    (cluster, generators)
}

#[test]
#[ignore = "slow"]
fn all_pairs_of_options_give_the_tokens_and_lists_of_one_process() {
    let (_cluster, generators) = cluster_of_two(SETTINGS);
    let mut features = vec![
        Feature::Temperature,
        Feature::Bias,
        Feature::Masks,
        Feature::Logprobs,
    ];
    features.extend(DecodingOption::ALL.iter().copied().map(Feature::Option));
    let mut questions = vec![Question::new(&features, 1, 8)];
    for (index, &first) in features.iter().enumerate() {
        let pair = |&second: &Feature| Question::new(&[first, second], 1, 8);
        questions.extend(features[index..].iter().map(pair));
    }
    let expected: Vec<_> = (questions.iter())
        .map(|question| generators.generate_here(question))
        .collect();
    let distinct: BTreeSet<_> = expected.iter().map(GivenCompletion::ids).collect();
    assert!(distinct.len() > questions.len() / 4, "{distinct:?}");

    // Several at a time, so that chunks of different kinds share passes.
    let run = |questions: &[Question], expected: &[GivenCompletion]| {
        let mut drafted_tokens = 0;
        for (question, expected) in questions.iter().zip(expected) {
            let mut count = |update: &Update| {
                let is_drafted = matches!(update, Update::Token { speculated, .. } if *speculated);
                drafted_tokens += usize::from(is_drafted && question.decoding.is_adjusted());
            };
            let answer = generators.generate(question, &mut count).unwrap();
            assert_eq!(answer.ids(), expected.ids(), "{question:?}");
        }
        let scored = generators.score(expected, &mut |_| ()).unwrap();
        for (given, lists) in expected.iter().zip(scored) {
            assert!(lists == Ok(generators.measure_here(given)), "{given:?}");
        }
        drafted_tokens
    };
    let drafted_tokens: usize = std::thread::scope(|scope| {
        let batches = questions.chunks(10).zip(expected.chunks(10));
        let threads: Vec<_> = batches
            .map(|(questions, expected)| scope.spawn(move || run(questions, expected)))
            .collect();
        threads.into_iter().map(|it| it.join().unwrap()).sum()
    });
    assert!(drafted_tokens > 0);

    // A client's mistakes are refused or reported, and fail no stage.
    let mut question = Question::new(&[Feature::Bias], 1, 2);
    let banned = question.given(vec![6, 7]);
    let scored = generators.score(std::slice::from_ref(&banned), &mut |_| ());
    assert_eq!(scored.unwrap(), [Err(TooFar::new(1))]);
    let forbidden = banned.masked(vec![TokenMask::from_iter([6]); 2]);
    let error = generators.score(&[forbidden], &mut |_| ()).unwrap_err();
    assert!(error.to_string().contains("its mask forbids"), "{error}");
    question.decoding = (Decoding::default().with_logit_bias([(VOCAB, 1.0)])).unwrap();
    let error = generators.generate(&question, &mut |_| ()).unwrap_err();
    assert!(error.to_string().contains("names token 320"), "{error}");
    let answer = generators.generate(&questions[0], &mut |_| ()).unwrap();
    assert_eq!(answer, expected[0]);
}

#[test]
#[ignore = "long: a slow variant of generating on a cluster"]
fn a_masked_answer_with_penalties_survives_a_lost_stage_and_a_restarted_coordinator() {
    let (mut cluster, generators) = cluster_of_two(FAILOVER_SETTINGS);
    let features = [
        Feature::Masks,
        Feature::Logprobs,
        Feature::Option(DecodingOption::TopP),
        Feature::Option(DecodingOption::FrequencyPenalty),
    ];
    let question = Question::new(&features, 2, 3 * MASKS_AHEAD);
    let expected = generators.generate_here(&question);
    let mut tokens = 0;
    let mut lose_stage = |update: &Update| {
        tokens += usize::from(matches!(update, Update::Token { .. }));
        if matches!(update, Update::Token { .. }) && tokens == 9 {
            cluster.nodes[0].0.kill();
        }
    };
    let answer = generators.generate(&question, &mut lose_stage).unwrap();
    assert_eq!(answer, expected);
    let mut restart = |update: &Update| {
        if matches!(update, Update::Scored { part, .. } if part.tokens.start == 0) {
            cluster.restart_coordinator();
        }
    };
    let scored = generators.score(&[answer], &mut restart).unwrap();
    assert!(scored == [Ok(generators.measure_here(&expected))]);
}

#[test]
#[ignore = "long: a slow variant of generating on a cluster"]
fn a_job_above_one_mebibyte_is_proved() {
    let (cluster, generators) = cluster_of_two(SETTINGS);
    // Every sequence states its bias, which makes the job large with few tokens.
    let biases = (0..VOCAB).map(|id| (id, 0.5 + f64::from(id % 3)));
    let decoding = Question::new(&[Feature::Logprobs, Feature::Temperature], 3, 1).decoding;
    let decoding = decoding.with_option(DecodingOption::TopK, 100.0).unwrap();
    let decoding = decoding.with_logit_bias(biases).unwrap();
    let question = |id: u32| Question {
        prompt: vec![id],
        tokens: 1,
        decoding: decoding.clone(),
        is_masked: false,
    };
    let questions: Vec<Question> = (0..VOCAB).map(question).collect();
    let prompts = questions.iter().map(Question::prompt).collect();
    let mut request = Request::new(generators.model, prompts, Vec::new());
    let Generators { runtime, model, .. } = &generators;
    let dialer = &mut cluster.dialer();
    runtime
        .block_on(generate::generate(dialer, &mut request, &mut |_| ()))
        .unwrap();
    let answers: Vec<_> = (questions.iter().zip(request.prompts))
        .map(|(question, prompt)| question.given(prompt.completion))
        .collect();
    let spec = generators.job(&answers);
    let bytes = spec.encode();
    assert!(bytes.len() as u64 > MAX_SMALL_SPEC_BYTES);
    let proved = cluster.prove_job(&spec).unwrap();
    assert!(proved.phases.iter().all(|phase| phase.name != "forward"));
    assert!(proved.proof.len() as u64 > MAX_SMALL_SPEC_BYTES);

    // The jobs service takes such a specification too, and explains its limit.
    let mut find = |spec| runtime.block_on(jobs::find_unclaimed(dialer, *model, spec));
    assert!(find(&bytes).is_ok());
    let oversized = vec![0; 18 << 20];
    let error = find(&oversized).unwrap_err();
    assert!(error.to_string().contains("is too large"), "{error}");
}
