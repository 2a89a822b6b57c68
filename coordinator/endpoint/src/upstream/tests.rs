//! Tests the clients of all three engines against a mock, with a model
//! whose logits are a simple function of its input.

#[path = "../../../tests/support/engine_server.rs"]
mod engine_server;

use super::*;
use crate::engine::Finish;
use crate::error::ApiError;
use engine_server::{Behaviour, Dialect, MockEngine, MockModel};
use obelysk_test_models::tiny::{self, Family, Options};
use obelysk_test_support::http::{MockServer, Response};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const VOCAB: u32 = 300;
const END: u32 = 299;
const FRACTION_BITS: u8 = 20;
const PROMPT: [u32; 3] = [5, 6, 7];
const KEY: &str = "sk-upstream-secret";
const DIALECTS: [Dialect; 4] = [
    Dialect::LlamaCpp,
    Dialect::Vllm,
    Dialect::Sglang,
    Dialect::SglangIncremental,
];

/// Returns logits so flat that tokens beyond the 64 likeliest are often sampled. The end token
/// comes only as the 15th token.
fn logits(ids: &[u32]) -> Vec<f64> {
    let state = ids.iter().fold(0, |state, id| (state * 31 + id) % 1009);
    let logit = |id: u32| match id {
        END if ids.len() == 14 => 50.0,
        END => -50.0,
        _ => f64::from((id + 1) * (state + 1) * 7 % 1013) / 500.0,
    };
    (0..VOCAB).map(logit).collect()
}

/// Generates with the noise of the whole vocabulary, as the proof sees it.
fn expected(sampling: Option<Sampling>, max_tokens: usize) -> Vec<u32> {
    let mut ids = PROMPT.to_vec();
    while ids.len() < PROMPT.len() + max_tokens && ids.last() != Some(&END) {
        let source = sampling.map(|sampling| sampling.for_prompt(&PROMPT));
        let noise = source.and_then(|source| source.noise(FRACTION_BITS, ids.len() as u32 - 1));
        let logits = logits(&ids);
        let noisy = |id: u32| {
            let units = noise.map_or(0, |noise| noise.for_token(id));
            logits[id as usize] + f64::from(units) / f64::from(1 << FRACTION_BITS)
        };
        ids.extend((0..VOCAB).max_by(|&a, &b| noisy(a).total_cmp(&noisy(b))));
    }
    ids.split_off(PROMPT.len())
}

fn tokenizer() -> TextTokenizer {
    let folder = tempfile::tempdir().unwrap();
    let options = Options {
        layers: 1,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, folder.path(), 1, &options).unwrap();
    TextTokenizer::read(&folder.path().join("tokenizer.json")).unwrap()
}

fn mock(dialect: Dialect, tokenizer: &TextTokenizer) -> MockEngine {
    let tokenizer = tokenizer.clone();
    let decode = move |ids: &[u32]| tokenizer.decode(ids, false).unwrap();
    MockEngine::start(dialect, MockModel::new(logits, decode, &[END]))
}

async fn connect(url: &str, tokenizer: &TextTokenizer) -> Result<Upstream, UpstreamError> {
    let options = UpstreamOptions {
        url: url.to_owned(),
        key: Some(KEY.to_owned()),
        ..UpstreamOptions::default()
    };
    let model = ModelFacts {
        vocab: VOCAB,
        end_tokens: vec![END],
        logit_fraction: Some(FRACTION_BITS),
    };
    let connection = handshake::connect(&options, model, tokenizer).await?;
    Ok(Upstream(Arc::new(connection)))
}

/// Returns the tokens that arrive before a completion fails, and its error.
async fn failure_of(upstream: &Upstream) -> (Vec<u32>, UpstreamError) {
    let mut tokens = upstream.stream(PROMPT.to_vec(), None, 20, None);
    let mut ids = Vec::new();
    loop {
        match tokens.recv().await.expect("the completion fails") {
            Ok(token) => ids.push(token.id),
            Err(error) => return (ids, error),
        }
    }
}

#[tokio::test]
async fn every_engine_is_detected_and_gives_the_greedy_tokens() {
    let tokenizer = tokenizer();
    let names = ["llama.cpp", "vllm", "sglang", "sglang"];
    for (dialect, name) in DIALECTS.into_iter().zip(names) {
        let engine = mock(dialect, &tokenizer);
        let url = format!("{}/v1/", engine.url());
        let upstream = connect(&url, &tokenizer).await.unwrap();
        assert_eq!(
            (upstream.engine().name(), upstream.max_tokens()),
            (name, 127)
        );
        assert_eq!(upstream.can_sample(), dialect == Dialect::LlamaCpp);
        for (max_tokens, finish) in [(5, Finish::Length), (20, Finish::Stop)] {
            let mut stream = upstream.stream(PROMPT.to_vec(), None, max_tokens, None);
            let mut tokens = Vec::new();
            while let Some(token) = stream.recv().await {
                tokens.push(token.unwrap());
            }
            let ids: Vec<u32> = tokens.iter().map(|token| token.id).collect();
            assert_eq!(ids, expected(None, max_tokens), "{dialect:?}");
            assert_eq!(tokens.pop().unwrap().end, Some(finish));
            assert!(tokens.iter().all(|token| token.end.is_none()));
        }
        let bearer = format!("Bearer {KEY}");
        let requests = engine.requests();
        assert!(
            requests
                .iter()
                .all(|request| request.header("authorization") == Some(&bearer))
        );
    }
}

#[tokio::test]
async fn an_engine_that_stops_early_is_asked_to_continue() {
    let tokenizer = tokenizer();
    for dialect in DIALECTS {
        let engine = mock(dialect, &tokenizer);
        let upstream = connect(&engine.url(), &tokenizer).await.unwrap();
        engine.behave(Behaviour::StopsAfter(3));
        let ids = upstream.generate(PROMPT.to_vec(), None, 20).await;
        assert_eq!(ids, Ok(expected(None, 20)), "{dialect:?}");
        engine.behave(Behaviour::StopsAfter(0));
        let (ids, error) = failure_of(&upstream).await;
        assert!(
            ids.is_empty() && matches!(error, UpstreamError::Interrupted(_)),
            "{error}"
        );
    }
}

#[tokio::test]
async fn an_id_that_a_stream_skips_is_fetched_again_or_ends_the_answer() {
    let tokenizer = tokenizer();
    for dialect in DIALECTS {
        let engine = mock(dialect, &tokenizer);
        let upstream = connect(&engine.url(), &tokenizer).await.unwrap();
        // The second index is that of the last token.
        for index in [2, 11] {
            engine.behave(Behaviour::SkipsId(index));
            if dialect == Dialect::LlamaCpp {
                let ids = upstream.generate(PROMPT.to_vec(), None, 20).await;
                assert_eq!(ids, Ok(expected(None, 20)));
                continue;
            }
            let (ids, error) = failure_of(&upstream).await;
            assert_eq!(ids, expected(None, index), "{dialect:?}");
            assert!(matches!(error, UpstreamError::MissingIds { .. }), "{error}");
        }
    }
}

#[tokio::test]
async fn a_failing_engine_gives_its_correct_tokens_and_then_an_error() {
    let tokenizer = tokenizer();
    for dialect in DIALECTS {
        let engine = mock(dialect, &tokenizer);
        let upstream = connect(&engine.url(), &tokenizer).await.unwrap();
        for (behaviour, tokens, status, message) in [
            (Behaviour::DiesAfter(4), 4, 502, "broke off"),
            (Behaviour::ReportsErrorAfter(2), 2, 502, "out of memory"),
            (Behaviour::Refuses(429), 0, 429, "busy"),
            (Behaviour::Refuses(401), 0, 502, "--upstream-key-file"),
            (
                Behaviour::Refuses(500),
                0,
                502,
                "answered 500: no: Bearer [key]",
            ),
            (
                Behaviour::TruncatesPrompt,
                0,
                502,
                "read 2 tokens of a prompt that has 3",
            ),
            (Behaviour::Answers(VOCAB), 0, 502, "another tokenizer"),
        ] {
            engine.behave(behaviour);
            let (ids, error) = failure_of(&upstream).await;
            assert_eq!(ids, expected(None, tokens), "{dialect:?} {behaviour:?}");
            assert!(error.to_string().contains(message), "{dialect:?}: {error}");
            let for_client = ApiError::from(&error);
            assert_eq!(for_client.status, status);
            assert_eq!(for_client.retry_after_s == Some(7), status == 429);
            assert!(!format!("{error:?}{for_client:?}").contains(KEY));
        }
    }
}

#[tokio::test]
async fn llama_cpp_samples_the_winner_of_the_whole_vocabulary() {
    let tokenizer = tokenizer();
    let engine = mock(Dialect::LlamaCpp, &tokenizer);
    let upstream = connect(&engine.url(), &tokenizer).await.unwrap();
    let mut unlisted_winners = 0;
    for (temperature, seed) in [(50, 1), (700, 2), (2000, 3)] {
        let sampling = Some(Sampling { temperature, seed });
        let ids = upstream
            .generate(PROMPT.to_vec(), sampling, 20)
            .await
            .unwrap();
        assert_eq!(ids, expected(sampling, 20));
        for (index, &id) in ids.iter().enumerate() {
            let logits = logits(&[&PROMPT[..], &ids[..index]].concat());
            let rank = logits
                .iter()
                .filter(|&&other| other > logits[id as usize])
                .count();
            unlisted_winners += usize::from(rank >= 64);
        }
    }
    assert!(unlisted_winners > 3, "{unlisted_winners}");
}

#[tokio::test]
async fn vllm_samples_only_with_the_logits_processor() {
    let tokenizer = tokenizer();
    let sampling = Sampling {
        temperature: 700,
        seed: 5,
    };
    let engine = mock(Dialect::Vllm, &tokenizer);
    let upstream = connect(&engine.url(), &tokenizer).await.unwrap();
    let refused = upstream.generate(PROMPT.to_vec(), Some(sampling), 5).await;
    assert_eq!(refused, Err(UpstreamError::CannotSample));

    let engine = mock(Dialect::VllmWithProcessor, &tokenizer);
    let upstream = connect(&engine.url(), &tokenizer).await.unwrap();
    engine.behave(Behaviour::StopsAfter(3));
    upstream
        .generate(PROMPT.to_vec(), Some(sampling), 5)
        .await
        .unwrap();
    let noise = sampling
        .for_prompt(&PROMPT)
        .noise(FRACTION_BITS, 0)
        .unwrap();
    // The request that continues the answer must keep the noise of the original prompt.
    for request in engine.requests().iter().rev().take(2) {
        let body: Value = serde_json::from_slice(&request.body).unwrap();
        let argument = vllm::noise_argument(noise, FRACTION_BITS);
        assert_eq!(body["vllm_xargs"], json!({ "obelysk_noise": argument }));
        assert_eq!([&body["temperature"], &body["repetition_penalty"]], [0, 1]);
    }
}

/// `tests/upstream/noise_suite.py` holds the logits processor to the same values.
#[test]
fn the_logits_processor_is_tested_with_the_real_noise() {
    #[derive(serde::Deserialize)]
    struct Case {
        #[serde(flatten)]
        sampling: crate::SamplingJson,
        prompt: Vec<u32>,
        fraction_bits: u8,
        position: u32,
        argument: String,
        noise: BTreeMap<String, f64>,
    }
    let text = include_str!("../../../../tests/upstream/noise.json");
    for case in serde_json::from_str::<Vec<Case>>(text).unwrap() {
        let source = case.sampling.0.for_prompt(&case.prompt);
        let noise = source.noise(case.fraction_bits, case.position).unwrap();
        assert_eq!(
            vllm::noise_argument(noise, case.fraction_bits),
            case.argument
        );
        for (id, nats) in case.noise {
            let units = f64::from(noise.for_token(id.parse().unwrap()));
            let error = units / f64::from(1 << case.fraction_bits) - nats;
            assert!(error.abs() < 5e-5, "token {id}: {error}");
        }
    }
}

#[tokio::test]
async fn an_unusable_upstream_is_refused_with_the_cause() {
    let tokenizer = tokenizer();
    let refusal = async |url: &str| connect(url, &tokenizer).await.err().unwrap().to_string();
    let other_tokenizer = MockModel::new(logits, |_| "other words".to_owned(), &[END]);
    for dialect in DIALECTS {
        let engine = MockEngine::start(dialect, other_tokenizer.clone());
        assert!(refusal(&engine.url()).await.contains("as \"other words\""));
    }
    for (body, message) in [
        (
            r#"{"data": [{"id": "a", "owned_by": "library"}]}"#,
            "--upstream-engine",
        ),
        (
            r#"{"data": [{"id": "a"}, {"id": "b"}]}"#,
            "`a`, `b`: choose one",
        ),
        (r#"{"data": []}"#, "lists no model"),
        ("<html>", "unusable"),
    ] {
        let server = MockServer::start(move |_| Response::new(200, body));
        let refusal = refusal(&server.url()).await;
        assert!(refusal.contains(message), "{refusal}");
    }
    let target = MockServer::start(|_| Response::new(200, "{}"));
    let location = target.url();
    let server = MockServer::start(move |_| Response::new(307, "").header("location", &location));
    assert!(refusal(&server.url()).await.contains("redirect"));
    let address = target.address();
    for url in [
        format!("http://user:{KEY}@{address}"),
        format!("http://{address}/?key={KEY}"),
        format!("ftp://{address}"),
        address.to_string(),
    ] {
        let refusal = refusal(&url).await;
        assert!(
            refusal.contains("address") && !refusal.contains(KEY),
            "{refusal}"
        );
    }
    assert!(target.requests().is_empty());
}
