//! Tests the reading of whole requests.

use obelysk_protocol::circuit::sampling::SEED_LIMIT;
use obelysk_response::reply::{
    Abilities, Kind, Prompt, Request, RequestError, RequestRules, read_request,
};
use obelysk_text::chat::Message;

/// Parses a request body for a model that can at most sample.
fn read(kind: Kind, body: &[u8], logit_fraction: Option<u8>) -> Result<Request, RequestError> {
    read_request(kind, body, RequestRules::default(), |_| Abilities {
        logit_fraction,
        ..Abilities::default()
    })
}

fn chat(messages: &str) -> Result<Vec<Message>, RequestError> {
    let request = read(
        Kind::Chat,
        format!("{{\"model\": \"m\", \"messages\": {messages}}}").as_bytes(),
        None,
    )?;
    let Some((Prompt::Messages(messages), _)) = request.prompts.into_iter().next() else {
        panic!("a conversation")
    };
    Ok(messages)
}

#[test]
fn messages_are_parsed_in_the_formats_that_clients_send() {
    let parts = r#"[{"role": "developer", "content": "Be brief."},
            {"role": "user", "name": "a", "content": [{"type": "text", "text": "What "}, {"type": "text", "text": "is it?"}]}]"#;
    assert_eq!(
        chat(parts).unwrap(),
        [
            Message::new("system", "Be brief."),
            Message::new("user", "What \nis it?")
        ]
    );
    for (messages, param) in [
        (
            r#"[{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "x"}}]}]"#,
            "messages[0].content",
        ),
        (
            r#"[{"role": "user", "content": "a"}, {"role": "tool", "content": "b"}]"#,
            "messages[1].tool_call_id",
        ),
        (r#"[{"content": "a"}]"#, "messages[0].role"),
        (
            r#"[{"role": "assistant", "content": null, "tool_calls": [{}]}]"#,
            "messages[0].tool_calls[0]",
        ),
        ("[]", "messages"),
        (r#""a""#, "messages"),
    ] {
        assert_eq!(chat(messages).unwrap_err().param, param, "{messages}");
    }
}

#[test]
fn prompts_are_text_or_token_ids_alone_or_in_a_list() {
    let parse = |prompt: &str| {
        let request = read(
            Kind::Completion,
            format!("{{\"model\": \"m\", \"prompt\": {prompt}}}").as_bytes(),
            None,
        )?;
        assert_eq!(request.max_tokens, Some(16));
        Ok::<_, RequestError>(
            request
                .prompts
                .into_iter()
                .map(|(prompt, _)| prompt)
                .collect::<Vec<_>>(),
        )
    };
    assert_eq!(parse(r#""a""#).unwrap(), [Prompt::Text("a".into())]);
    assert_eq!(parse(r#"["a", "b"]"#).unwrap().len(), 2);
    assert_eq!(parse("[1, 2]").unwrap(), [Prompt::Ids(vec![1, 2])]);
    assert_eq!(
        parse("[[1], [2, 3]]").unwrap(),
        [Prompt::Ids(vec![1]), Prompt::Ids(vec![2, 3])]
    );
    for prompt in ["[]", "[-1]", "{}", "null", r#"["a", 1]"#] {
        assert_eq!(parse(prompt).unwrap_err().param, "prompt", "{prompt}");
    }
}

#[test]
fn each_choice_gets_its_own_seed() {
    let body = r#"{"model": "m", "prompt": ["a", "b"], "n": 2, "temperature": 1, "seed": 9007199254740991}"#;
    let request = read(Kind::Completion, body.as_bytes(), Some(20)).unwrap();
    assert_eq!(
        request.prompts.len(),
        2,
        "a prompt is stored once, however many answers it gets"
    );
    let texts: Vec<_> = request
        .answer_prompts()
        .map(|(_, original)| original.as_str().unwrap())
        .collect();
    let seeds: Vec<_> = (0..4)
        .map(|i| request.sampling_of(i).unwrap().seed)
        .collect();
    assert_eq!(
        (texts, seeds),
        (vec!["a", "a", "b", "b"], vec![SEED_LIMIT - 1, 0, 1, 2])
    );
    for (body, param) in [
        (r#"{"model": "m", "prompt": "a", "n": 2}"#, "n"),
        (
            r#"{"model": "m", "prompt": "a", "n": 0, "temperature": 1}"#,
            "n",
        ),
        (
            r#"{"model": "m", "prompt": "a", "n": 2, "temperature": 1, "top_k": 1}"#,
            "n",
        ),
    ] {
        let error = read(Kind::Completion, body.as_bytes(), Some(20)).unwrap_err();
        assert_eq!(error.param, param, "{body}");
    }
}

#[test]
fn both_token_limit_fields_are_accepted_and_invalid_options_rejected() {
    let read = |extra_fields: &str| {
        read(
                Kind::Chat,
                format!(
                    r#"{{"model": "m", "messages": [{{"role": "user", "content": "a"}}], {extra_fields}}}"#
                )
                .as_bytes(),
                None,
            )
    };
    assert_eq!(read(r#""max_tokens": 5"#).unwrap().max_tokens, Some(5));
    assert_eq!(read(r#""n_predict": 5.0"#).unwrap().max_tokens, Some(5));
    assert_eq!(read(r#""max_tokens": -1"#).unwrap().max_tokens, None);
    assert_eq!(read(r#""dimensions": 8"#).unwrap().ignored, ["dimensions"]);
    assert_eq!(
        read(r#""max_tokens": 5, "max_completion_tokens": 7"#)
            .unwrap()
            .max_tokens,
        Some(7)
    );
    assert_eq!(
        read(r#""stop": "x", "stream": true, "stream_options": {"include_usage": true}"#)
            .unwrap()
            .stops,
        ["x"]
    );
    for invalid_field in [
        r#""max_tokens": 0"#,
        r#""max_tokens": -2"#,
        r#""stop": [""]"#,
        r#""stream": "yes""#,
        r#""encoding_format": "hex""#,
    ] {
        assert!(
            invalid_field.contains(&read(invalid_field).unwrap_err().param),
            "{invalid_field}"
        );
    }
}
