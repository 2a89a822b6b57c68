//! Tests that audits and verifiers report what an operator or a stop sequence takes away from a
//! constrained reply, and that they accept honest ones.

use crate::agents::{ask, lax_tools, parts, rate, record, scripted_home, tools, warnings};
use crate::endpoint::Server;
use crate::receipts::{CHAT, assert_fails, exchange, operator_audit, save, sign_envelope, with};
use crate::structured::{fetch, json_format};
use crate::upstream::audit;
use serde_json::json;

#[test]
fn an_audit_warns_of_reasoning_that_only_the_masks_suppressed() {
    let home = scripted_home();
    let server = Server::start(&home, &["--prove", "none"]);
    let mut saved = exchange(
        &server,
        CHAT,
        &ask("T", json!({ "response_format": rate() })),
    );
    let has_warning = |saved| {
        save(&home, [&saved]);
        let verdict = operator_audit(&home, &[]).expect(0);
        verdict.stdout.contains("earlier_dialect")
    };
    assert!(!has_warning(saved.clone()));
    // This request has the same prompt, and lets the model reason.
    saved["request"]["chat_template_kwargs"] = json!({ "enable_thinking": true });
    assert!(has_warning(sign_envelope(&home, saved)));
}

#[test]
fn an_audit_accepts_schemas_whose_doubles_drift_when_they_are_parsed() {
    let home = scripted_home();
    let server = Server::start(&home, &["--prove", "none"]);
    let schema = record(
        "rate",
        &json!({ "type": "number", "default": 90.152_603_015_387_21 }),
    );
    let mut tools = tools(4);
    tools[0]["function"]["parameters"] = schema.clone();
    let request = ask(
        "S",
        json!({ "tools": tools, "response_format": json_format(&schema) }),
    );
    let saved = exchange(&server, CHAT, &request).to_string();
    for number in ["90.15260301538721", "90.1526030153872"] {
        let saved = saved.replace("90.15260301538721", number);
        home.write("receipts.jsonl", saved.as_bytes());
        operator_audit(&home, &[]).expect(0);
    }
    // The receipt's digest does not tell this number from the sent one.
    let other = saved.replace("90.15260301538721", "90.152603015");
    home.write("receipts.jsonl", other.as_bytes());
    assert_fails(operator_audit(&home, &[]), "the log has another schema");
}

#[test]
#[ignore = "slow"]
fn a_call_that_a_stop_sequence_cuts_off_is_marked() {
    let home = scripted_home();
    let server = Server::start(&home, &[]);
    let request = ask("T", json!({ "tools": tools(4), "stop": "}" }));
    let mut saved = exchange(&server, CHAT, &request);
    let reply = parts(&saved["response"]);
    assert_eq!(
        (&reply[2], &reply[3]),
        (&json!("{\"euros\": 3"), &json!("length"))
    );
    fetch(&home, &server, &saved["response"]);
    save(&home, [&saved]);
    let verdict = operator_audit(&home, &[]).expect(0);
    assert!(verdict.stdout.contains("waived_parameter"));
    let declared = &mut saved["response"]["obelysk"]["ignored"];
    assert_eq!(*declared, json!(["tools.strict"]));
    *declared = json!([]);
    assert_eq!(warnings(&home, &saved), [""; 0]);
}

#[test]
fn an_audit_with_requests_warns_of_strict_tools_that_were_not_obeyed() {
    let home = scripted_home();
    let server = Server::start(&home, &["--prove", "none"]);
    // The server keeps the client's tools, replaces them, or drops `strict`.
    for (seed, served, is_waived) in [
        (1, tools(4), false),
        (2, tools(9), true),
        (3, lax_tools(), true),
    ] {
        let request = ask(
            "G",
            json!({ "tools": tools(4), "temperature": 0.1, "seed": seed }),
        );
        exchange(&server, CHAT, &with(&request, json!({ "tools": served })));
        let kept = with(&request, json!({ "log_entries": [seed - 1] }));
        home.write("requests.jsonl", kept.to_string().as_bytes());
        let line = "--evaluate --requests requests.jsonl --allow-seeds any";
        let args: Vec<_> = line.split(' ').collect();
        let verdict = audit(&home, "home/serve", &args).expect(0);
        assert_eq!(verdict.json()["seeds_confirmed"], 1);
        assert_eq!(
            verdict.stdout.contains("without the strict tools"),
            is_waived
        );
    }
}
