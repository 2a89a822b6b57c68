//! Tests what each level reads from a request, the decoding's form in the log, and default sampling.

use obelysk_response::reply::{
    Abilities, AnswerDecoding, DefaultSampling, Kind, Request, RequestError, RequestRules,
    VerifierLevel, read_request,
};
use serde_json::{Value, json};

fn read_with(abilities: Abilities, mut body: Value) -> Result<Request, RequestError> {
    body["model"] = json!("m");
    body["prompt"] = json!("a");
    let body = body.to_string();
    let rules = RequestRules::default();
    read_request(Kind::Completion, body.as_bytes(), rules, |_| abilities)
}

fn read(body: Value) -> Request {
    read_with(Abilities::ALL, body).unwrap()
}

#[test]
fn only_a_request_that_was_refused_before_raises_its_level() {
    let schema = json!({ "type": "json_object" });
    for (body, is_raised) in [
        (json!({ "presence_penalty": 1 }), true),
        (json!({ "frequency_penalty": -1 }), true),
        (json!({ "logit_bias": { "5": 1 } }), true),
        (json!({ "response_format": schema, "logprobs": 0 }), true),
        (json!({ "presence_penalty": 0, "logit_bias": {} }), false),
        (json!({ "repetition_penalty": 2, "min_p": 0.1 }), false),
        (json!({ "guided_json": {}, "logprobs": 0 }), false),
        (
            json!({ "response_format": schema, "logprobs": false }),
            false,
        ),
    ] {
        let request = read(body.clone());
        assert_eq!(request.level == VerifierLevel::V0_2_2, is_raised, "{body}");
        assert_eq!(request.decoding.needs_new_verifier(), is_raised, "{body}");
    }
}

#[test]
fn options_stand_beside_a_schema_only_where_level_and_model_allow_it() {
    let ungrouped = Abilities {
        can_compose: false,
        ..Abilities::ALL
    };
    for (level, abilities, ignored) in [
        ("0.2.1", Abilities::ALL, &["min_p", "top_p"][..]),
        ("0.2.2", ungrouped, &["min_p", "top_p"]),
        ("0.2.2", Abilities::ALL, &[]),
    ] {
        let body = json!({
            "oldest_verifier": level, "temperature": 1, "top_p": 0.5, "min_p": 0.1,
            "response_format": { "type": "json_object" },
        });
        let request = read_with(abilities, body).unwrap();
        assert_eq!(request.ignored, ignored);
        assert_eq!(request.decoding.parameters.is_plain(), !ignored.is_empty());
        assert_eq!(request.has_long_masks, ignored.is_empty());
    }
    let refusal = read_with(ungrouped, json!({ "presence_penalty": 1 }));
    assert_eq!(refusal.unwrap_err().param, "presence_penalty");
    let scored = json!({ "response_format": { "type": "json_object" }, "logprobs": 1 });
    let refusal = read_with(ungrouped, scored).unwrap_err();
    assert!(refusal.message.contains("`logprobs`"), "{refusal}");
}

#[test]
fn the_newest_level_does_not_report_what_cannot_change_a_greedy_answer() {
    for (mut body, earlier, newest) in [
        (json!({ "seed": 1 }), &["seed"][..], &[][..]),
        (
            json!({ "temperature": 0, "seed": 1, "top_p": 0.5 }),
            &["seed", "top_p"],
            &[],
        ),
        (
            json!({ "temperature": 1, "top_k": 1 }),
            &["temperature"],
            &[],
        ),
        (json!({ "top_p": 0.5 }), &["top_p"], &["top_p"]),
    ] {
        assert_eq!(read(body.clone()).ignored, earlier);
        body["oldest_verifier"] = json!("0.2.2");
        assert_eq!(read(body).ignored, newest);
    }
}

#[test]
fn invalid_biases_and_scored_prompts_with_options_are_refused() {
    for (body, param) in [
        (json!({ "logit_bias": { "word": 1 } }), "logit_bias"),
        (json!({ "logit_bias": { "5": 101 } }), "logit_bias"),
        (json!({ "logit_bias": [[5, 1]] }), "logit_bias"),
        (
            json!({ "logit_bias": { "5": 1 }, "echo": true, "logprobs": 1 }),
            "echo",
        ),
        (
            json!({ "response_format": { "type": "json_object" }, "echo": true, "logprobs": 1 }),
            "echo",
        ),
    ] {
        assert_eq!(read_with(Abilities::ALL, body).unwrap_err().param, param);
    }
}

#[test]
fn logged_decodings_keep_their_bytes_and_refuse_unknown_keys() {
    for text in [
        r#"{"upstream":"vllm","top_logprobs":0,"scores_prompt":true}"#,
        r#"{"top_k":5,"top_p":1.0,"top_logprobs":3}"#,
        r#"{"top_k":64,"top_p":0.95}"#,
        r#"{"constraint":{"grammar":2,"schema":"true","has_grammar_1":true}}"#,
        r#"{"top_k":64,"top_p":1.0,"min_p":0.05,"presence_penalty":-1.5,"logit_bias":{"7":-100.0}}"#,
    ] {
        let decoding: AnswerDecoding = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&decoding).unwrap(), text);
    }
    for text in [
        r#"{"typical_p":0.5}"#,
        r#"{"top_k":32769}"#,
        r#"{"min_p":"0.1"}"#,
    ] {
        serde_json::from_str::<AnswerDecoding>(text).expect_err(text);
    }
}

#[test]
fn a_default_sampling_follows_the_model_and_yields_to_the_request() {
    let recommended = |config: Value| DefaultSampling::of_generation_config(&config).unwrap();
    let config = json!({ "do_sample": true, "temperature": 0.6, "top_p": 0.95, "top_k": 20, "eos_token_id": 2 });
    let sampling = recommended(config).unwrap();
    assert_eq!(sampling.to_string(), "temperature=0.6,top_k=20,top_p=0.95");
    assert_eq!(sampling.to_string().parse(), Ok(sampling));
    assert_eq!(sampling.to_json().to_string().parse(), Ok(sampling));
    assert_eq!(
        recommended(json!({ "do_sample": true })),
        "temperature=1".parse().ok()
    );
    assert_eq!(
        recommended(json!({ "do_sample": false, "temperature": 1 })),
        None
    );
    assert_eq!(recommended(json!({ "eos_token_id": 2 })), None);
    for text in [
        "top_p=0.9",
        "temperature=3",
        "temperature=1,top_k=32769",
        "temperature=1,n=2",
        "hot",
    ] {
        text.parse::<DefaultSampling>().expect_err(text);
    }

    let abilities = Abilities {
        default_sampling: Some(sampling),
        ..Abilities::ALL
    };
    for (mut body, expected) in [
        (json!({}), Some((20, 0.95))),
        (json!({ "top_p": 0.5, "n": 2 }), Some((20, 0.5))),
        (json!({ "temperature": 1 }), None),
        (json!({ "echo": true, "logprobs": 1 }), None),
    ] {
        body["oldest_verifier"] = json!("0.2.2");
        let request = read_with(abilities, body).unwrap();
        let truncation = request.decoding.parameters.truncation();
        assert_eq!(truncation.map(|it| (it.top_k(), it.top_p())), expected);
        assert_eq!(request.default_sampling, expected.and(Some(sampling)));
    }
}
