//! Tests that `serve` gives the released answers, and refuses what releases only ignored.

use super::{command, decoder_home, released, run, warns};
use crate::endpoint::{HttpResponse, Server, chat_request};
use crate::toy::TestHome;
use serde_json::{Value, json};

fn serve(home: &TestHome, options: &str) -> Server {
    let line = format!("serve --model tiny --listen 127.0.0.1:0 {options}");
    Server::spawn(&mut command(home, &line))
}

/// Returns a chat request with these fields added or replaced.
fn request(fields: &Value) -> Value {
    let mut body = chat_request("Hi");
    body["return_token_ids"] = json!(true);
    body.as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    body
}

fn chat(server: &Server, fields: &Value) -> HttpResponse {
    server.post("/v1/chat/completions", &[], &request(fields))
}

#[test]
fn a_parameter_is_obeyed_or_refused_unless_it_changes_nothing() {
    let home = decoder_home(obelysk_sdk::Weights::Int16);
    let server = serve(&home, "--prove none");
    let pinned = &released()["requests"];
    // The released answer to this one was without its `min_p`.
    let is_obeyed = |case: &&Value| case["fields"]["min_p"].is_null();
    for case in pinned.as_array().unwrap().iter().filter(is_obeyed) {
        let response = chat(&server, &case["fields"]);
        assert_eq!(response.status, 200, "{case}: {}", response.body);
        assert_eq!(
            response.json()["choices"][0]["token_ids"],
            case["token_ids"],
            "{case}"
        );
    }
    let harmless = json!({ "no_such_field": 1, "top_p": 0.5, "verbosity": "low" });
    for (name, value) in harmless.as_object().unwrap() {
        let answer = chat(&server, &json!({ name: value })).json();
        assert_eq!(answer["choices"][0]["token_ids"], pinned[0]["token_ids"]);
        assert_eq!(answer["obelysk"]["ignored"], json!([name]));
    }

    let unsupported = json!({
    "add_special_tokens": false, "allowed_token_ids": [1], "audio": {}, "background": true,
    "bad_words": ["a"], "best_of": 2, "chat_template": "a", "dry_multiplier": 1,
    "dynatemp_range": 1, "functions": [{}], "grammar": "root ::= a", "guided_grammar": "a",
    "guided_whitespace_pattern": " ", "include_reasoning": false,
    "include_stop_str_in_output": true, "length_penalty": 2,
    "logits_processors": ["a"], "lora": [{}], "min_tokens": 2, "mirostat": 1,
    "modalities": ["audio"], "moderation": {}, "n_probs": 2, "oldest_verifier": "0.2.1",
    });
    let more_unsupported = json!({
        "output_format": {}, "stop_sequences": ["a"], "system": "a", "thinking": {},
        "prompt_embeds": "a", "prompt_logprobs": 1, "repeat_penalty": 1.1,
        "repetition_detection": { "a": 1 }, "return_tokens_as_token_ids": true,
        "skip_special_tokens": false, "spaces_between_special_tokens": false,
        "structural_tag": "a", "suffix": "a", "thinking_token_budget": 5,
        "tool_choice": "required", "top_n_sigma": 1, "truncate_prompt_tokens": 2, "typical_p": 0.5,
        "use_beam_search": true, "vllm_xargs": { "a": 1 }, "xtc_probability": 0.5,
    });
    // This model has no layer groups.
    let unprovable = json!({
        "logit_bias": { "5": 1 }, "n": 2, "presence_penalty": 1, "repetition_penalty": 1.1,
    });
    let invalid = json!({
        "add_generation_prompt": "yes", "chat_template_kwargs": "a", "continue_final_message": 0,
        "max_tokens": "4", "metadata": "a", "min_p": 5, "n_predict": 0, "parallel_tool_calls": "no",
        "seed": "5", "store": "no", "stream": "yes", "temperature": 3, "top_k": 0.5, "top_p": 95,
    });
    let assert_refused = |server: &Server, fields: Value, name: &str| {
        let response = chat(server, &fields);
        assert_eq!(response.status, 400, "{fields}");
        assert_eq!(response.json()["error"]["param"], name, "{fields}");
    };
    for fields in [unsupported, more_unsupported, unprovable, invalid] {
        for (name, value) in fields.as_object().unwrap() {
            assert_refused(&server, json!({ name: value }), name);
        }
    }
    assert_refused(
        &server,
        json!({ "temperature": 1, "top_p": 0.1, "top_k": 200 }),
        "top_k",
    );
    assert_refused(&server, json!({ "temperature": 1, "min_p": 0.1 }), "min_p");
    let chosen = chat(&server, &json!({ "guided_choice": ["a"] })).json();
    assert_eq!(chosen["choices"][0]["message"]["content"], "a");

    let sampled = json!({ "temperature": 1, "top_p": 0.5 });
    let strict = serve(&home, "--prove none --sampling strict --state strict");
    assert_refused(&strict, sampled.clone(), "temperature");
    let lenient = serve(&home, "--prove none --sampling lenient --state lenient");
    let ignored = &chat(&lenient, &sampled).json()["obelysk"]["ignored"];
    assert_eq!(*ignored, json!(["temperature", "top_p"]));
}

#[test]
fn the_verdict_warns_of_skipped_fields_and_concatenated_parts() {
    let home = decoder_home(obelysk_sdk::Weights::Int16);
    let prove = "prove --model tiny --chat --prompt ab --max-tokens 1 --out p.obk";
    run(&home, prove).expect(0);
    let parts = json!([{ "type": "text", "text": "a" }, { "type": "text", "text": "b" }]);
    let body = json!({
        "messages": [{ "role": "user", "content": parts }], "continue_final_message": "true",
    });
    home.write("sent.json", body.to_string().as_bytes());
    let verify = "verify p.obk --model tiny --prompt-from sent.json";
    let verdict = run(&home, verify).expect(0);
    let text = home
        .run(&Vec::from_iter(verify.split(' ')))
        .expect(0)
        .stdout;
    for warning in ["`continue_final_message`", "without newlines"] {
        assert!(warns(&verdict, warning) && text.contains(warning), "{text}");
    }
}
