//! Tests the reading of single fields.

use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::sampling::SEED_LIMIT;
use obelysk_response::reply::{
    Abilities, Fields, Kind, Request, RequestRules, TokenOptions, read_request,
};

/// Reads a completion with these fields, for a model that can at most sample.
fn read(fields: &str, logit_fraction: Option<u8>) -> Result<Request, String> {
    let body = fields.replacen('{', r#"{"model": "m", "prompt": "a","#, 1);
    let rules = RequestRules {
        random_seed: 77,
        ..RequestRules::SERVED
    };
    let abilities = |_: &str| Abilities {
        logit_fraction,
        ..Abilities::default()
    };
    read_request(Kind::Completion, body.as_bytes(), rules, abilities).map_err(|error| error.param)
}

fn ignored_fields(body: &str, strict: bool) -> Result<Vec<String>, String> {
    let request = read(body, None)?;
    request.check_obeyed(!strict).map_err(|error| error.param)?;
    Ok(request.ignored)
}

#[test]
fn ignored_fields_are_reported_and_unsupported_fields_are_rejected() {
    let sampled = r#"{"temperature": 0.7, "top_p": 1, "seed": 3, "store": true, "n": 1, "stop_sequence": "x", "tools": null}"#;
    assert_eq!(
        ignored_fields(sampled, false).unwrap(),
        ["seed", "stop_sequence", "temperature"]
    );
    assert_eq!(ignored_fields(sampled, true), Err("temperature".to_owned()));
    // A greedy answer obeys these.
    let greedy = r#"{"temperature": 0.0001, "top_p": 0.5}"#;
    assert_eq!(
        ignored_fields(greedy, true).unwrap(),
        ["temperature", "top_p"]
    );
    let llama_cpp_defaults = r#"{"seed": -1, "top_k": 0, "repeat_penalty": 1.0, "grammar": "",
            "logit_bias": [], "n_probs": 0, "cache_prompt": true, "ignore_eos": false}"#;
    assert_eq!(ignored_fields(llama_cpp_defaults, true), Ok(Vec::new()));
    assert_eq!(
        ignored_fields(
            r#"{"temperature": 0, "top_p": 1.0, "response_format": {"type": "text"}}"#,
            true
        ),
        Ok(Vec::new())
    );
    for (name, value) in [
        ("n", "2"),
        ("logprobs", "true"),
        ("grammar", r#""root ::= x""#),
        ("tool_choice", r#""required""#),
        ("tools", r#"[{"type": "function"}]"#),
        ("logit_bias", r#"{"5": 1}"#),
    ] {
        assert_eq!(
            ignored_fields(&format!("{{\"{name}\": {value}}}"), false),
            Err(name.to_owned())
        );
    }
}

#[test]
fn sampling_follows_the_request_or_falls_back_to_greedy() {
    let parse = |body: &str| {
        let request = read(body, Some(20)).unwrap();
        (request.sampling(), request.ignored)
    };
    let sampled = |temperature, seed| Some(Sampling { temperature, seed });
    assert_eq!(
        parse(r#"{"temperature": 0.7, "top_p": 1, "seed": 3}"#),
        (sampled(700, 3), vec![])
    );
    assert_eq!(
        parse(r#"{"temperature": 2, "seed": -2, "top_k": -1}"#),
        (sampled(2000, SEED_LIMIT - 2), vec![])
    );
    for unseeded in [
        r#"{"temperature": 1}"#,
        r#"{"temperature": 1, "seed": null}"#,
        r#"{"temperature": 1, "seed": -1}"#,
    ] {
        assert_eq!(parse(unseeded), (sampled(1000, 77), vec![]));
    }
    for greedy in [
        r#"{"seed": 3}"#,
        r#"{"temperature": 0, "seed": 3}"#,
        r#"{"temperature": 0.0001, "seed": 3}"#,
        r#"{"temperature": 0.7, "top_p": 0}"#,
        r#"{"temperature": 0.7, "top_k": 1}"#,
    ] {
        assert_eq!(parse(greedy).0, None, "{greedy}");
    }
    for name in ["top_p", "min_p", "repeat_penalty"] {
        assert_eq!(
            parse(&format!(
                r#"{{"temperature": 0.7, "{name}": 0.9, "seed": 3.0}}"#
            )),
            (sampled(700, 3), vec![name.to_owned()])
        );
    }
}

#[test]
fn token_options_follow_each_route() {
    let parse = |kind, body: &str| {
        let options = Fields::read(body.as_bytes()).and_then(|fields| fields.token_options(kind));
        options.map_err(|error| error.param)
    };
    assert_eq!(
        parse(
            Kind::Completion,
            r#"{"top_k": 40, "top_p": 0.9, "logprobs": 5, "echo": true}"#
        ),
        Ok(TokenOptions {
            top_k: Some(40),
            top_p: Some(0.9),
            logprobs: Some(5),
            echo: true
        })
    );
    assert_eq!(
        parse(
            Kind::Chat,
            r#"{"top_k": -1, "top_p": 1, "logprobs": true, "top_logprobs": 3}"#
        ),
        Ok(TokenOptions {
            logprobs: Some(3),
            ..TokenOptions::default()
        })
    );
    for (kind, body, name) in [
        (Kind::Chat, r#"{"logprobs": 5}"#, "logprobs"),
        (Kind::Chat, r#"{"top_logprobs": 5}"#, "top_logprobs"),
        (
            Kind::Chat,
            r#"{"logprobs": true, "top_logprobs": 21}"#,
            "top_logprobs",
        ),
        (Kind::Completion, r#"{"logprobs": 21}"#, "logprobs"),
        (Kind::Completion, r#"{"logprobs": "5"}"#, "logprobs"),
    ] {
        assert_eq!(parse(kind, body), Err(name.to_owned()), "{body}");
    }
}

#[test]
fn errors_identify_mistyped_fields_missing_fields_and_invalid_json() {
    let mut fields = Fields::read(br#"{"model": 3, "stream": null}"#).unwrap();
    assert_eq!(fields.take::<bool>("stream", "true or false"), Ok(None));
    assert_eq!(
        fields
            .require::<String>("model", "a text")
            .unwrap_err()
            .message,
        "`model` must be a text"
    );
    assert_eq!(
        fields
            .require::<String>("model", "a text")
            .unwrap_err()
            .code,
        "missing_required_parameter"
    );
    for body in ["", "[1]", "{", "\u{feff}{}"] {
        assert_eq!(
            Fields::read(body.as_bytes()).err().map(|error| error.code),
            Some("invalid_json"),
            "{body:?}"
        );
    }
    for body in [&b"\xef\xbb\xbf{}"[..], b"\xff\xfe{\0}\0", b"\xfe\xff\0{\0}"] {
        let message = Fields::read(body).err().unwrap().to_string();
        assert!(message.contains("byte order mark"), "{message}");
    }
}
