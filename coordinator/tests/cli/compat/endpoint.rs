//! Checks backward compatibility of the routes, headers and JSON keys of `obelysk serve`, and of
//! the JSON keys of the API key commands.

use super::assert_superset;
use super::session::{Request, Session, copy_private, expect_str, poll_until};
use crate::toy::TestHome;
use crate::toy::with_trees;
use obelysk_sdk::Trees;
use serde_json::{Value, json};

const TOOL_CALL: &str = r#"<tool_call>{"name": "H", "arguments": {}}</tool_call>"#;
/// The query with which verifiers of whole responses ask for proofs.
const CONVERSATION_QUERY: &str = "scope=conversation&grammar=2";

/// Registers a model with separate trees, as the stored ones beside it have.
fn register(sandbox: &TestHome, folder: &str, name: &str) {
    sandbox
        .register_with_sdk(folder, name, with_trees(Trees::Separate))
        .expect(0);
}

/// Registers an encoder as `words`, including the tokenizer that `serve` requires.
pub fn register_encoder(sandbox: &TestHome) {
    sandbox.save_integer_toy("source", 5);
    let model = json!({ "type": "WordLevel", "vocab": { "[UNK]": 0, "a": 1, "b": 2 }, "unk_token": "[UNK]" });
    let tokenizer = json!({ "version": "1.0", "added_tokens": [], "pre_tokenizer": { "type": "Whitespace" }, "model": model });
    sandbox.write("source/tokenizer.json", tokenizer.to_string().as_bytes());
    register(sandbox, "source", "words");
}

/// Registers a copy of `tiny` as `tools`. With the tool `H` and the message `i`, its prompt is
/// `Hi`. The answer begins with a byte that is not UTF-8, which its tokenizer decodes as a call.
pub fn register_tool_model(sandbox: &TestHome) {
    register_model_that_says(sandbox, TOOL_CALL);
}

/// Like [`register_tool_model`], with `text` in place of the call.
pub fn register_model_that_says(sandbox: &TestHome, text: &str) {
    copy_private(&sandbox.path("home/models/tiny"), &sandbox.path("calling"));
    let template = "<s>{% for tool in tools or [] %}{{ tool.function.name }}{% endfor %}\
        {% for message in messages %}{{ message.content }}{% for call in message.tool_calls %}\
        <tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}{% endfor %}";
    sandbox.write("calling/chat_template.jinja", template.as_bytes());
    let mut tokenizer: Value =
        serde_json::from_slice(&sandbox.read("calling/tokenizer.json")).expect("JSON");

    let replace =
        json!({ "type": "Replace", "pattern": { "String": "\u{fffd}" }, "content": text });
    tokenizer["decoder"] =
        json!({ "type": "Sequence", "decoders": [tokenizer["decoder"], replace] });
    sandbox.write("calling/tokenizer.json", tokenizer.to_string().as_bytes());
    for file in ["manifest.json", "registered.obr"] {
        std::fs::remove_file(sandbox.path("calling").join(file)).expect("removed");
    }
    register(sandbox, "calling", "tools");
}

/// Returns requests that together get every optional key of a response, each with its route.
pub fn generation_requests(seed_key: &Value) -> [(&'static str, Value); 7] {
    let messages = json!([{ "role": "user", "content": "Hi" }]);
    let function = json!({ "type": "function", "name": "H", "description": "d", "parameters": { "type": "object" } });
    [
        (
            "/v1/chat/completions",
            json!({ "model": "tiny", "messages": messages, "max_tokens": 2 }),
        ),
        (
            "/v1/chat/completions",
            json!({
                "model": "tiny", "messages": messages, "max_tokens": 2, "temperature": 0.001, "top_k": 2, "top_p": 0.9,
                "logprobs": true, "top_logprobs": 2, "seed_key": seed_key, "seed_nonce": "0123456789abcdef",
            }),
        ),
        (
            "/v1/chat/completions",
            json!({
                "model": "tools", "messages": [{ "role": "user", "content": "i" }], "max_tokens": 1,
                "tools": [{ "type": "function", "function": function }],
            }),
        ),
        (
            "/v1/completions",
            json!({ "model": "tiny", "prompt": "Hi", "max_tokens": 2, "temperature": 0.8, "seed": 5 }),
        ),
        (
            "/v1/completions",
            json!({ "model": "tiny", "prompt": "Hi", "max_tokens": 2, "logprobs": 0 }),
        ),
        (
            "/v1/responses",
            json!({ "model": "tiny", "input": "Hi", "max_output_tokens": 2 }),
        ),
        (
            "/v1/responses",
            json!({ "model": "tools", "input": "i", "max_output_tokens": 1, "tools": [function] }),
        ),
    ]
}

/// Repeats a long prompt until each API reports that the prefix cache had it.
fn record_cached_tokens(session: &mut Session, post: impl Fn(&str, Value) -> Request) {
    let prompt = "A prompt that is long enough to be cached";
    let messages = json!([{ "role": "user", "content": prompt }]);
    let in_usage = "/usage/prompt_tokens_details/cached_tokens";
    for (path, body, count) in [
        (
            "/v1/completions",
            json!({ "model": "tiny", "prompt": prompt, "max_tokens": 1 }),
            in_usage,
        ),
        (
            "/v1/chat/completions",
            json!({ "model": "tiny", "messages": messages, "max_tokens": 1 }),
            in_usage,
        ),
        (
            "/v1/responses",
            json!({ "model": "tiny", "input": prompt, "max_output_tokens": 1 }),
            "/obelysk/cached_tokens",
        ),
    ] {
        let request = post(path, body);
        let tokens = poll_until(count, || request.json().pointer(count).cloned());
        let subject = format!("POST {path} again: {count}");
        session.surface.add_json(&subject, &tokens);
    }
}

#[test]
fn endpoint_routes_are_backward_compatible() {
    let mut session = Session::empty().and_decoder();
    register_encoder(&session.sandbox);
    register_tool_model(&session.sandbox);
    session.sandbox.write("serve.toml", b"batch_wait_s = 0\n");
    session.record("key create", "spare --ttl 1h --model tiny --per-minute 5");
    session.record("key renew", "spare");
    session.record("key list", "");
    let key = session.record("key create", "own");
    let key = expect_str(&key["key"]);
    session.record(
        "key update",
        "spare --monthly-tokens 9 --monthly-proved-tokens 9",
    );
    let operator = session.record("key create", "shop --operator");
    let serve = "serve --model tiny --model words --model tools --public-model tiny \
                 --public-model words --public-model tools --listen 127.0.0.1:0 --prove requested \
                 --config serve.toml";
    let (server, ready) = session.start_server(serve);
    session.surface.add_json("serve: $", &ready);
    let origin = expect_str(&ready["address"]).trim_end_matches("/v1");
    let get = |path: &str| Request::get(format!("{origin}{path}"), key);
    let post = |path: &str, body: Value| Request {
        body: Some(body),
        ..get(path)
    };

    for path in [
        "/",
        "/assets/icon.svg",
        "/health",
        "/live",
        "/v1/models",
        "/v1/models/tiny",
        "/v1/models/tiny/registered.obr",
    ] {
        session.request(&format!("GET {path}"), &get(path));
    }
    for file in [
        "manifest.json",
        "tokenizer.json",
        "tokenizer_config.json",
        "generation_config.json",
        "config.json",
    ] {
        // The content depends on the model, so only the status is checked.
        get(&format!("/v1/models/tiny/{file}")).json();
    }
    session.request(
        "GET /v1/models without a key",
        &Request {
            key: "wrong".to_owned(),
            status: 401,
            ..get("/v1/models")
        },
    );
    session.request(
        "GET /v1/models/missing",
        &Request {
            status: 404,
            ..get("/v1/models/missing")
        },
    );

    let model = get("/v1/models/tiny").json();
    for (path, mut body) in generation_requests(&model["obelysk"]["seed_key"]) {
        body["return_token_ids"] = json!(true);
        session.request(&format!("POST {path}"), &post(path, body.clone()));
        body["stream"] = json!(true);
        body["stream_options"] = json!({ "include_usage": true });
        session.request(&format!("POST {path} streaming"), &post(path, body));
    }
    session.request(
        "POST /v1/embeddings",
        &post(
            "/v1/embeddings",
            json!({ "model": "words", "input": "a b" }),
        ),
    );
    let encoded =
        json!({ "model": "words", "input": ["a", "b"], "encoding_format": "base64", "user": "a" });
    session.request(
        "POST /v1/embeddings in base64",
        &post("/v1/embeddings", encoded),
    );
    let mut turn = json!({ "model": "tiny", "input": "Hi", "max_output_tokens": 2 });
    let first_id = post("/v1/responses", turn.clone()).json()["id"].take();
    session.request(
        "GET /v1/proofs/RESPONSE_ID",
        &get(&format!("/v1/proofs/{}", expect_str(&first_id))),
    );
    turn["previous_response_id"] = first_id;
    let second = post("/v1/responses", turn).json();
    session.surface.add_values(
        "POST /v1/responses with previous_response_id",
        &second,
        &["/usage/input_tokens"],
    );

    let proving_request =
        json!({ "model": "tiny", "prompt": "Hi", "max_tokens": 2, "prove": true });
    let answer = session.request(
        "POST /v1/completions",
        &post("/v1/completions", proving_request),
    );
    let answer: Value = serde_json::from_str(&answer).expect("JSON");
    let proof_path = format!(
        "/v1/proofs/{}",
        expect_str(&answer["obelysk"]["proofs"][0]["id"])
    );
    // The intermediate states depend on timing, so they are not recorded.
    poll_until("the proof", || {
        let state = get(&format!("{proof_path}?wait=20")).json();
        assert_ne!(state["state"], "failed", "{state}");
        (state["state"] == "proved").then_some(())
    });
    for suffix in ["", "/proof.obk"] {
        session.request(
            &format!("GET /v1/proofs/ID{suffix}"),
            &get(&format!("{proof_path}{suffix}")),
        );
    }
    session.request("POST /v1/proofs/ID", &post(&proof_path, json!({})));
    session.request("GET /v1/proofs", &get("/v1/proofs"));
    for (route, path) in [
        ("/v1/proofs", "/v1/proofs"),
        ("/v1/proofs/ID", &proof_path),
        (
            "/v1/proofs/ID/proof.obk",
            &format!("{proof_path}/proof.obk"),
        ),
    ] {
        session.request(
            &format!("GET {route}?{CONVERSATION_QUERY}"),
            &get(&format!("{path}?{CONVERSATION_QUERY}")),
        );
    }
    record_cached_tokens(&mut session, post);
    let as_operator = |request: Request| Request {
        key: expect_str(&operator["key"]).to_owned(),
        ..request
    };
    for (subject, request) in [
        (
            "POST /tokenize",
            post("/tokenize", json!({ "model": "tiny", "prompt": "Hi" })),
        ),
        (
            "POST /detokenize",
            post("/detokenize", json!({ "model": "tiny", "tokens": [10] })),
        ),
        ("GET /v1/usage", get("/v1/usage")),
        (
            "POST /v1/operator/keys",
            as_operator(post("/v1/operator/keys", json!({ "name": "new" }))),
        ),
        (
            "GET /v1/operator/usage",
            as_operator(get("/v1/operator/usage")),
        ),
    ] {
        session.request(subject, &request);
    }

    // A log entry is served only once a checkpoint covers it. Restarting signs a checkpoint
    // immediately, instead of after a minute.
    drop(server);
    let (_server, ready) = session.start_server(serve);
    let url = format!(
        "{}{proof_path}/entry",
        expect_str(&ready["address"]).trim_end_matches("/v1")
    );
    session.request("GET /v1/proofs/ID/entry", &Request::get(url, key));
    session.record("key revoke", "spare");
    assert_superset("endpoint.txt", &session.surface);
}

/// Records the reasoning fields of both APIs. `post` makes a request from a path and a body.
fn record_reasoning(session: &mut Session, post: impl Fn(&str, Value) -> Request) {
    let effects = [
        "/choices/0/message/content",
        "/choices/0/message/reasoning",
        "/choices/0/message/reasoning_content",
        "/output/0/content/0/text",
        "/output/0/type",
    ];
    for (path, mut body) in generation_requests(&Value::Null) {
        if body["model"] != "tools" {
            continue;
        }
        let route = format!("POST {path}");
        let response = session.request(&route, &post(path, body.clone()));
        let response = serde_json::from_str(&response).expect("JSON");
        session.surface.add_values(&route, &response, &effects);
        body["stream"] = json!(true);
        session.request(&format!("{route} streaming"), &post(path, body.clone()));
        body["stream"] = json!(false);
        body["tool_choice"] = json!("required");
        session.request(&format!("{route} with a required call"), &post(path, body));
    }
}

#[test]
fn classifier_routes_and_reasoning_are_backward_compatible() {
    let mut session = Session::with_groups().and_decoder();
    let answer = format!("<think>Hm</think> So. {TOOL_CALL}");
    register_model_that_says(&session.sandbox, &answer);
    let key = session.json("key create own");
    let (_server, ready) = session.start_server(
        "serve --model tools --model reranker --public-model tools --public-model reranker \
         --listen 127.0.0.1:0 --prove requested",
    );
    let origin = expect_str(&ready["address"]).trim_end_matches("/v1");
    let get = |path: &str| Request::get(format!("{origin}{path}"), expect_str(&key["key"]));
    let post = |path: &str, body: Value| Request {
        body: Some(body),
        ..get(path)
    };

    record_reasoning(&mut session, post);
    get("/v1/models/reranker/classifier.json").json();
    let texts = json!({ "model": "reranker", "input": ["a", "b"], "use_activation": false });
    session.request("POST /classify", &post("/classify", texts));
    let search = json!({ "model": "reranker", "query": "a", "documents": ["b", "c"], "top_n": 1 });
    for path in ["/rerank", "/v1/rerank", "/v2/rerank"] {
        session.request(&format!("POST {path}"), &post(path, search.clone()));
    }
    for (field, limit) in [("max_tokens_per_doc", 2), ("truncate_prompt_tokens", 6)] {
        let mut body = search.clone();
        body["documents"] = json!(["b c b c b c b c"]);
        body[field] = json!(limit);
        session.surface.add_values(
            &format!("POST /rerank with {field}"),
            &post("/rerank", body).json(),
            &["/obelysk/ignored", "/usage/total_tokens"],
        );
    }
    assert_superset("endpoint-models.txt", &session.surface);
}
