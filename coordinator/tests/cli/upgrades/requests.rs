//! Tests that `serve` answers the requests of both releases, and that the answers can be checked.

use super::{NEW, OLD, UNSET, command, decoder_home, released, run, warns};
use crate::endpoint::{HttpResponse, Server, chat_request, download};
use crate::toy::TestHome;
use serde_json::{Value, json};

fn serve(home: &TestHome, defaults: &str, options: &str) -> Server {
    let line = format!("serve --model tiny --listen 127.0.0.1:0 {options}");
    Server::spawn(&mut command(home, defaults, &line))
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
fn every_request_that_a_release_answered_is_answered() {
    let home = decoder_home("");
    let server = serve(&home, UNSET, "--prove none");
    let strict = serve(
        &home,
        UNSET,
        "--prove none --strict-parameters --state strict",
    );
    let pinned = &released()["requests"];
    let assert_answer = |server: &Server, fields: &Value, tokens: &Value, ignored: &Value| {
        let response = chat(server, fields);
        assert_eq!(response.status, 200, "{fields}: {}", response.body);
        let answer = response.json();
        assert_eq!(answer["choices"][0]["token_ids"], *tokens, "{fields}");
        assert_eq!(answer["obelysk"]["ignored"], *ignored, "{fields}");
    };
    for case in pinned.as_array().unwrap() {
        for server in [&server, &strict] {
            assert_answer(
                server,
                &case["fields"],
                &case["token_ids"],
                &case["ignored"],
            );
        }
    }

    // Release 4107a5c gave the greedy answer despite each of these, and 7ca264fa refused it.
    let unsupported = json!({
        "allowed_token_ids": [1], "background": true, "bad_words": ["a"], "chat_template": "a",
        "grammar": "root ::= a", "guided_choice": ["a"], "guided_grammar": "a", "guided_json": {},
        "guided_regex": "a", "ignore_eos": true, "json_schema": {}, "lora": [{}], "min_tokens": 2,
        "moderation": {}, "n_probs": 2, "prompt_logprobs": 1, "stop_token_ids": [1],
        "structured_outputs": {}, "tool_choice": "required", "truncate_prompt_tokens": 2,
        "use_beam_search": true,
    });
    let invalid = json!({
        "add_generation_prompt": "yes", "chat_template_kwargs": "a", "continue_final_message": 0,
        "metadata": "a", "min_p": 5, "n_predict": 0, "parallel_tool_calls": "no", "seed": "5",
        "store": "no", "temperature": 3, "top_k": 0.5, "top_p": 95, "verbosity": "terse",
    });
    let assert_refused = |server: &Server, name: &str, value: &Value| {
        // Without this level, a request that earlier releases refused may be obeyed.
        let response = chat(server, &json!({ name: value, "oldest_verifier": "0.2.1" }));
        assert_eq!(response.status, 400, "{name}");
        assert_eq!(response.json()["error"]["param"], name);
    };
    for (name, value) in [&unsupported, &invalid]
        .into_iter()
        .flat_map(|fields| fields.as_object().unwrap())
    {
        assert_answer(
            &server,
            &json!({ name: value }),
            &pinned[0]["token_ids"],
            &json!([name]),
        );
        assert_refused(&strict, name, value);
    }

    let chosen = chat(&strict, &json!({ "guided_choice": ["a"] })).json();
    assert_eq!(chosen["choices"][0]["message"]["content"], "a");

    // Both releases refused these.
    let refused = json!({
        "logit_bias": { "5": 1 }, "max_tokens": "4", "n": 2, "presence_penalty": 1,
        "response_format": { "type": "grammar" }, "stream": "yes",
    });
    for (name, value) in refused.as_object().unwrap() {
        assert_refused(&server, name, value);
    }
    let greedy = serve(
        &home,
        UNSET,
        "--prove none --sampling strict --state greedy",
    );
    assert_refused(&greedy, "temperature", &json!(3));
}

#[test]
fn text_parts_are_joined_as_the_release_did_and_verifiers_say_how() {
    let home = decoder_home("");
    let fields = |content: Value| {
        json!({
            "messages": [{ "role": "user", "content": content }], "max_tokens": 1,
            "temperature": 1, "seed": 7, "store": "no",
        })
    };
    let parts = |last: &str| {
        fields(json!([{ "type": "text", "text": "a" }, { "type": "text", "text": last }]))
    };
    home.write("sent.json", request(&parts("b")).to_string().as_bytes());
    home.write("other.json", request(&parts("c")).to_string().as_bytes());
    for (release, joined) in [(OLD, "ab"), (NEW, "a\nb")] {
        let server = serve(
            &home,
            release,
            &format!("--state {release} --batch-wait 1s"),
        );
        let answer = chat(&server, &parts("b")).json();
        let id = answer["id"].as_str().unwrap();
        assert_eq!(server.wait_for_proof(id)["state"], "proved");
        download(
            &server,
            &format!("/v1/proofs/{id}/proof.obk"),
            &home.path("p.obk"),
        );
        drop(server);

        let verify = "verify p.obk --model tiny --temperature 1 --seed 7";
        let by_text = verify.split(' ').chain(["--chat", "--prompt", joined]);
        home.run(&by_text.collect::<Vec<_>>()).expect(0);
        let verdict = run(&home, UNSET, &format!("{verify} --prompt-from sent.json")).expect(0);
        assert_eq!(warns(&verdict, "without newlines"), release == OLD);
        run(&home, UNSET, &format!("{verify} --prompt-from other.json")).expect(1);

        let audit = |requests: &str| {
            let line = format!(
                "audit {release} --model tiny --randomness 00112233445566778899aabbccddeeff \
                 --evaluate --out {release}-{requests} --requests {requests}.json"
            );
            run(&home, UNSET, &line)
        };
        let audited = audit("sent").expect(0);
        for subject in ["answers", "requests"] {
            assert_eq!(
                warns(&audited, &format!("{subject}, the server chose")),
                release == OLD
            );
        }
        assert!(!warns(&audited, "differs from the prompt"));
        audit("other").expect(1);
    }
}

#[test]
fn the_verdict_warns_of_skipped_fields_and_concatenated_parts() {
    let home = decoder_home("");
    let prove = "prove --model tiny --chat --prompt ab --max-tokens 1 --out p.obk";
    run(&home, UNSET, prove).expect(0);
    let parts = json!([{ "type": "text", "text": "a" }, { "type": "text", "text": "b" }]);
    let body = json!({
        "messages": [{ "role": "user", "content": parts }], "continue_final_message": "true",
    });
    home.write("sent.json", body.to_string().as_bytes());
    let verify = "verify p.obk --model tiny --prompt-from sent.json";
    let verdict = run(&home, UNSET, verify).expect(0);
    let text = home
        .run(&Vec::from_iter(verify.split(' ')))
        .expect(0)
        .stdout;
    for warning in ["`continue_final_message`", "without newlines"] {
        assert!(warns(&verdict, warning) && text.contains(warning), "{text}");
    }
}
