//! Tests that `serve` obeys all options together with constraints, and a default sampling.

use crate::agents::{ask, parts, rate, scripted_home, tools, warnings};
use crate::endpoint::Server;
use crate::receipts::{
    CHAT, RESPONSES, assert_fails, auditor_check, exchange, operator_audit, save, sign_envelope,
    with,
};
use crate::structured::{fetch, verify};
use crate::toy::{RunOutput, TestHome};
use crate::upstream::audit;
use serde_json::{Value, json};

const COMPLETIONS: &str = "/v1/completions";
const NO_WARNINGS: [&str; 0] = [];

/// Returns sampling options with which the model still follows its script.
fn options() -> Value {
    json!({
        "temperature": 0.1, "seed": 3, "top_p": 0.5, "top_k": 20, "min_p": 0.05,
        "repetition_penalty": 1.01,
    })
}

fn verify_saved(home: &TestHome, saved: &Value) -> RunOutput {
    verify(home, &saved["request"], &saved["response"])
}

/// Returns an exchange whose request has these fields instead.
fn requested_with(saved: &Value, fields: Value) -> Value {
    with(saved, json!({ "request": with(&saved["request"], fields) }))
}

/// Proves the saved answers in an audit, and puts its only proof into `p.obk`.
fn prove_in_audit(home: &TestHome) -> Value {
    let receipts = ["--receipts", "receipts.jsonl"];
    audit(home, "home/serve", &[&["--prove"][..], &receipts].concat()).expect(0);
    let report: Value = serde_json::from_slice(&home.read("audit/report.json")).unwrap();
    let file = report["entries"][0]["proof"][0].as_str().unwrap();
    home.write("p.obk", &home.read(&format!("audit/{file}")));
    auditor_check(home, &[&["--json"][..], &receipts].concat())
        .expect(0)
        .json()
}

#[test]
#[ignore = "slow"]
fn all_options_and_strict_tools_are_obeyed_together_and_no_other_request_fits() {
    let home = scripted_home();
    let server = Server::start(&home, &[]);
    let penalties = json!({
        "presence_penalty": 0.1, "frequency_penalty": 0.1, "logit_bias": { "7": -100 },
    });
    let fields = with(
        &with(&options(), penalties),
        json!({ "tools": tools(4), "logprobs": true }),
    );
    let saved = exchange(&server, CHAT, &ask("T", fields));
    let response = &saved["response"];
    assert_eq!(
        parts(response),
        json!(["Hm.", null, "{\"euros\": 3}", "tool_calls"])
    );
    assert_eq!(response["obelysk"]["ignored"], json!([]));
    assert_eq!(response["obelysk"]["oldest_verifier"], "0.2.2");
    assert!(response["choices"][0]["logprobs"]["content"][0]["logprob"].is_number());
    fetch(&home, &server, response);
    assert_eq!(warnings(&home, &saved), NO_WARNINGS);

    for (name, value, reason) in [
        ("min_p", json!(0.06), "`min_p`"),
        ("repetition_penalty", json!(null), "`repetition_penalty`"),
        ("frequency_penalty", json!(0.2), "`frequency_penalty`"),
        ("logit_bias", json!({ "8": -100 }), "`logit_bias`"),
        ("top_p", json!(0.6), "top-k and top-p"),
        ("tools", tools(3), "the tokens that the request allows"),
    ] {
        let other = requested_with(&saved, json!({ name: value }));
        assert_fails(verify_saved(&home, &other), reason);
    }
    let mut lowered = saved.clone();
    lowered["response"]["obelysk"]["oldest_verifier"] = json!(null);
    assert_fails(
        verify_saved(&home, &lowered),
        "needs the `oldest_verifier` 0.2.2",
    );
    // Some clients drop the whole field.
    lowered["response"]["obelysk"] = json!(null);
    assert_eq!(warnings(&home, &lowered), NO_WARNINGS);

    for (fields, param) in [
        (json!({ "logit_bias": { "99999": 1 } }), "logit_bias"),
        (json!({ "oldest_verifier": "0.2.1" }), "oldest_verifier"),
        (json!({ "oldest_verifier": "0.3.0" }), "oldest_verifier"),
        (
            json!({ "model": "misspelt", "presence_penalty": 1 }),
            "model",
        ),
    ] {
        let refusal = server.post(CHAT, &[], &ask("G", fields));
        assert_eq!(refusal.json()["error"]["param"], param, "{}", refusal.body);
    }
}

#[test]
fn every_api_is_audited_with_its_options_and_a_bias_needs_a_receipt() {
    let home = scripted_home();
    let server = Server::start(&home, &["--prove", "none"]);
    // The bias dictates this greedy answer, whose seed a recorder has added.
    let dictated = json!({
        "model": "tiny", "prompt": "G", "max_tokens": 2, "seed": 9, "logit_bias": { "70": 100 },
        "return_token_ids": true,
    });
    let choices =
        json!({ "model": "tiny", "input": "G", "structured_outputs": { "choice": ["no"] } });
    let streamed = json!({ "response_format": rate(), "stream": true });
    let saved = [
        exchange(&server, COMPLETIONS, &dictated),
        exchange(&server, RESPONSES, &with(&choices, options())),
        exchange(&server, CHAT, &ask("S", with(&streamed, options()))),
    ];
    assert_eq!(
        saved[0]["response"]["choices"][0]["token_ids"],
        json!([70, 70])
    );
    assert_eq!(
        saved[1]["response"]["output"][0]["content"][0]["text"],
        "no"
    );
    save(&home, &saved);
    let verdict = prove_in_audit(&home);
    assert!(!verdict.to_string().contains("_parameter"), "{verdict}");
    for saved in &saved {
        assert_eq!(warnings(&home, saved), NO_WARNINGS, "{saved}");
    }
    let unbiased = requested_with(&saved[0], json!({ "logit_bias": null }));
    assert_fails(verify_saved(&home, &unbiased), "`logit_bias`");

    // The server signs a request whose bias or choices it added or replaced.
    let other_choices = json!({ "structured_outputs": { "choice": ["no", "yes"] } });
    for (forged, reason) in [
        (unbiased, "the log has another logit_bias"),
        (
            requested_with(&saved[1], other_choices),
            "the log has another schema",
        ),
        (
            requested_with(&saved[2], json!({ "min_p": 0.5 })),
            "the log has another min_p",
        ),
    ] {
        save(&home, [&sign_envelope(&home, forged)]);
        assert_fails(operator_audit(&home, &["--allow-schemas"]), reason);
    }

    let without_receipts = |flags: &[&str]| {
        audit(
            &home,
            "home/serve",
            &[&["--evaluate", "--allow-seeds", "any"], flags].concat(),
        )
    };
    assert_fails(
        without_receipts(&[]),
        "could have dictated it with its bias",
    );
    let allowed = without_receipts(&["--allow-schemas"]).expect(0).stdout;
    assert!(
        allowed.contains("for 3 of the answers, no client confirms the bias"),
        "{allowed}"
    );
    // The clients' own requests confirm the options of the two sampled answers.
    let requests = json!([saved[1]["request"], saved[2]["request"]]);
    home.write("requests.json", requests.to_string().as_bytes());
    let confirmed = without_receipts(&["--allow-schemas", "--requests", "requests.json"]).expect(0);
    assert_eq!(confirmed.json()["seeds_confirmed"], 2);
    assert!(
        confirmed
            .stdout
            .contains("for 1 of the answers, no client confirms the bias")
    );
}

/// A conversation's proof is a greedy sequence too, of which a verifier accepts any part.
#[test]
#[ignore = "slow"]
fn a_biased_proof_is_no_conversation_for_a_request_without_the_bias() {
    let home = scripted_home();
    let server = Server::start(&home, &["--prove", "requested"]);
    let biased = |prompt: &[u32], fields: Value| {
        let request = json!({ "model": "tiny", "prompt": prompt, "logit_bias": { "70": 100 } });
        exchange(&server, COMPLETIONS, &with(&request, fields))
    };
    let whole = biased(&[50, 70], json!({ "max_tokens": 3, "prove": true }));
    fetch(&home, &server, &whole["response"]);
    assert_eq!(warnings(&home, &whole), NO_WARNINGS);
    for (prompt, max_tokens, reason) in [
        (&[50, 70][..], 3, "`logit_bias`"),
        (&[50, 70, 70], 2, "no proof has the request's prompt"),
        (&[50], 4, "no proof has the request's prompt"),
    ] {
        let part = biased(prompt, json!({ "max_tokens": max_tokens }));
        let unbiased = requested_with(&part, json!({ "logit_bias": null }));
        assert_fails(verify_saved(&home, &unbiased), reason);
    }
}

#[test]
fn a_default_sampling_is_named_and_warned_of_unless_it_is_expected() {
    let home = scripted_home();
    let list = "temperature=0.1,top_p=0.5";
    let server = Server::start(&home, &["--prove", "none", "--default-sampling", list]);
    let request = ask("G", json!({ "seed": 5 }));
    let saved = exchange(&server, CHAT, &request);
    let claims = &saved["response"]["obelysk"];
    assert_eq!(
        claims["default_sampling"],
        json!({ "temperature": 0.1, "top_p": 0.5 })
    );
    assert_eq!(
        (&claims["seed"], &claims["top_p"]),
        (&json!(5), &json!(0.5))
    );
    // A request with a temperature gets what it says.
    let greedy = exchange(&server, CHAT, &with(&request, json!({ "temperature": 0 })));
    let claims = &greedy["response"]["obelysk"];
    assert_eq!(
        (&claims["sampling"], &claims["default_sampling"]),
        (&json!("greedy"), &Value::Null)
    );

    save(&home, [&saved]);
    assert!(
        prove_in_audit(&home)
            .to_string()
            .contains("default_sampling")
    );
    assert_eq!(warnings(&home, &saved), ["default_sampling"]);
    for (expected, is_warned) in [(list, false), ("temperature=0.1", true)] {
        let line =
            "verify p.obk --model tiny --json --prompt-from request.json --response response.json";
        let args: Vec<_> = line
            .split(' ')
            .chain(["--default-sampling", expected])
            .collect();
        let codes = home.run(&args).expect(0).json()["warning_codes"].to_string();
        assert_eq!(codes.contains("default_sampling"), is_warned);
    }
    let mut hidden = saved.clone();
    hidden["response"]["obelysk"]["default_sampling"] = json!(null);
    assert_fails(verify_saved(&home, &hidden), "temperature");
}

#[test]
fn min_p_and_top_p_beside_a_large_top_k_narrow_the_answers() {
    let home = scripted_home();
    let server = Server::start(&home, &["--prove", "none"]);
    let count_answers = |limits: Value| {
        let fields = json!({ "temperature": 2, "seed": 1, "n": 12, "max_tokens": 8 });
        let response = server.post(CHAT, &[], &ask("G", with(&fields, limits)));
        let response = response.json();
        let choices = response["choices"].as_array().unwrap().iter();
        let texts = choices.map(|choice| choice["message"].to_string());
        texts.collect::<std::collections::BTreeSet<_>>().len()
    };
    assert!(count_answers(json!({})) > 1);
    assert_eq!(count_answers(json!({ "min_p": 0.99 })), 1);
    assert_eq!(count_answers(json!({ "top_p": 0.01, "top_k": 200 })), 1);
}

#[test]
fn an_audit_notices_that_a_large_top_k_was_dropped() {
    let home = scripted_home();
    let server = Server::start(&home, &["--prove", "none"]);
    let served = ask("G", json!({ "temperature": 0.1, "seed": 3 }));
    exchange(&server, CHAT, &served);
    let sent = with(&served, json!({ "top_k": 200, "top_p": 0.9 }));
    for (request, code) in [(served, 0), (sent, 1)] {
        home.write("requests.json", request.to_string().as_bytes());
        let line = "--evaluate --requests requests.json --allow unmatched_request";
        let verdict = audit(&home, "home/serve", &Vec::from_iter(line.split(' '))).expect(code);
        assert_eq!(verdict.stdout.contains("waived_parameter"), code == 1);
    }
}

#[test]
#[ignore = "slow"]
fn an_answer_that_the_server_cut_or_seeded_is_rejected_with_or_without_the_response() {
    let home = scripted_home();
    let server = Server::start(&home, &["--max-tokens", "4"]);
    let verify = |request: &Value, flags: &str| {
        home.write("request.json", request.to_string().as_bytes());
        let line = format!("verify p.obk --model tiny --prompt-from request.json {flags}");
        home.run(&Vec::from_iter(line.split(' ')))
    };
    let answer = |request: &Value| {
        let response = exchange(&server, CHAT, request)["response"].take();
        home.write("response.json", response.to_string().as_bytes());
        fetch(&home, &server, &response);
    };
    let with_response = "--strict --response response.json";
    let cut = ask("T", json!({ "max_tokens": 100 }));
    answer(&cut);
    assert_fails(verify(&cut, with_response), "--allow early_cutoff");
    assert_fails(verify(&cut, "--strict"), "--allow early_cutoff");

    let short = ask("T", json!({ "max_tokens": 2 }));
    answer(&short);
    verify(&short, "--strict").expect(0);
    for (fields, reason) in [
        (json!({ "max_tokens": 1 }), "--allow early_cutoff"),
        (json!({ "temperature": 1 }), "the request's `temperature`"),
        (
            json!({ "logit_bias": { "7": 1 } }),
            "the request's `logit_bias`",
        ),
        (json!({ "stop": "a" }), "only `--response`"),
    ] {
        assert_fails(verify(&with(&short, fields), "--strict"), reason);
    }

    let unseeded = with(&short, json!({ "temperature": 0.1 }));
    answer(&unseeded);
    assert_fails(verify(&unseeded, with_response), "--allow server_seed");
}
