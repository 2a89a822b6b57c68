//! Tests that the turns of a conversation share one proof, that a server cannot cheat with it, and
//! that released clients still get a proof of each turn.

use crate::endpoint::{Server, download};
use crate::engine_server::Dialect;
use crate::faults::wait_until;
use crate::nodes::{coordinator_with, node, token};
use crate::receipts::{CHAT, assert_fails, exchange, operator_audit, save, with};
use crate::seeds::{copy_private_folder, golden_path};
use crate::structured;
use crate::toy::{TestHome, folder_contents};
use crate::upstream::{InexactEngine, audit, decoder_home, fetch_proof};
use obelysk_model::import::TextTokenizer;
use obelysk_model::tiny::{self, Family, Options};
use obelysk_sdk::{
    Mismatch, Model, ResponseError, ResponseOptions, ResponseVerifier, VerifiedResponse,
};
use serde_json::{Value, json};
use std::collections::BTreeMap;

const COMPLETIONS: &str = "/v1/completions";
const PREFERRED: &str = "scope=conversation&grammar=2";
/// With this delay, only a waiting client starts a proof.
const PATIENT: [&str; 2] = ["--batch-wait", "1h"];
/// The messages to which the toy model replies with text that gives the same tokens again.
const MESSAGES: [&str; 10] = ["a", "a", "b", "a", "a", "a", "a", "a", "a", "a"];
const END_TOKEN: u32 = 5;

fn verifier(home: &TestHome) -> ResponseVerifier {
    let folder = home.path("home/models/tiny");
    ResponseVerifier::new(Model::open(&folder).unwrap().id())
        .strict(obelysk_sdk::WarningCode::ALL)
        .files(folder)
}

fn verify(verifier: &ResponseVerifier, turn: &Value) -> Result<VerifiedResponse, ResponseError> {
    verifier.verify(turn["request"].to_string(), turn["response"].to_string())
}

/// Verifies each turn as a client does, and numbers their proofs in the order of their first use.
#[track_caller]
fn proofs_of(home: &TestHome, server: &Server, turns: &[Value]) -> Vec<usize> {
    let verifier = verifier(home).server(&format!("http://{}/v1", server.address));
    let mut digests = Vec::new();
    let number = |turn: &Value| {
        let verified = verify(&verifier, turn).unwrap_or_else(|error| panic!("{error}: {turn}"));
        assert!(!warnings(&verified).contains("cut the answer"), "{turn}");
        let digest = verified.choices[0].digest.clone();
        if !digests.contains(&digest) {
            digests.push(digest.clone());
        }
        digests.iter().position(|other| *other == digest).unwrap()
    };
    turns.iter().map(number).collect()
}

fn warnings(verified: &VerifiedResponse) -> String {
    verified.warnings.concat()
}

fn file_count(home: &TestHome, folder: &str) -> usize {
    folder_contents(&home.path(&format!("home/serve/{folder}"))).len()
}

/// Returns the file of each entry's released proof, as a program that reads the folder finds it.
fn released_files(home: &TestHome) -> BTreeMap<u64, String> {
    let outcomes = String::from_utf8(home.read("home/serve/proofs.jsonl")).unwrap();
    let mut files = BTreeMap::new();
    for line in outcomes.lines() {
        let outcome: Value = serde_json::from_str(line).unwrap_or_default();
        for entry in outcome["entries"].as_array().into_iter().flatten() {
            let file = format!(
                "home/serve/proofs/{}.obk",
                outcome["file"].as_str().unwrap()
            );
            files.insert(entry[0].as_u64().unwrap(), file);
        }
    }
    files
}

fn route(turn: &Value) -> String {
    format!("/v1/proofs/{}", turn["response"]["id"].as_str().unwrap())
}

fn preferred_state(server: &Server, turn: &Value) -> Value {
    let path = format!("{}?{PREFERRED}", route(turn));
    server.get(&path, &[]).json()["state"].take()
}

/// Holds a chat in which the client sends the history as text.
fn chat(server: &Server, turns: usize) -> Vec<Value> {
    let mut messages = Vec::new();
    let turn = |text: &&str| {
        messages.push(json!({ "role": "user", "content": text }));
        let request =
            json!({ "model": "tiny", "user": "ann", "messages": messages, "max_tokens": 2 });
        let turn = exchange(server, CHAT, &request);
        let content = &turn["response"]["choices"][0]["message"]["content"];
        messages.push(json!({ "role": "assistant", "content": content }));
        turn
    };
    MESSAGES[..turns].iter().map(turn).collect()
}

fn ids(list: &Value) -> Vec<u32> {
    serde_json::from_value(list.clone()).unwrap()
}

fn prompt(turn: &Value) -> Vec<u32> {
    ids(&turn["request"]["prompt"])
}

fn reply(turn: &Value) -> Vec<u32> {
    ids(&turn["response"]["choices"][0]["token_ids"])
}

/// Sends token ids, so that the history is exact whatever the toy model replies.
fn complete(server: &Server, prompt: &[u32], fields: Value) -> Value {
    let request = json!({ "model": "tiny", "user": "ann", "prompt": prompt, "max_tokens": 3, "return_token_ids": true });
    exchange(server, COMPLETIONS, &with(&request, fields))
}

/// Sends the turn after `previous`, with two tokens from the user.
fn follow(server: &Server, previous: &Value, user_token: u32, fields: Value) -> Value {
    let history = [prompt(previous), reply(previous), vec![user_token, 80]];
    complete(server, &history.concat(), fields)
}

/// Holds a conversation with one turn for each set of fields.
fn converse<const N: usize>(server: &Server, fields: [Value; N]) -> [Value; N] {
    let mut previous: Option<Value> = None;
    fields.map(|fields| {
        let turn = match &previous {
            None => complete(server, &[0, 50, 60], fields),
            Some(previous) => follow(server, previous, 70, fields),
        };
        previous.insert(turn).clone()
    })
}

fn greedy() -> Value {
    json!({})
}

fn top_k(seed: u64) -> Value {
    json!({ "temperature": 2, "top_k": 20, "seed": seed })
}

/// A server that proves any text as a conversation, and writes any response.
struct Cheater {
    home: TestHome,
}

impl Cheater {
    /// Returns a verifier with a valid proof of `text`, of which `prompt` tokens have no rows.
    fn prove(&self, text: &[u32], prompt: usize) -> ResponseVerifier {
        let (first, rest) = text.split_at(prompt);
        self.home
            .write("rest.json", json!(rest).to_string().as_bytes());
        let first: Vec<String> = first.iter().map(u32::to_string).collect();
        let line = format!(
            "prove --model tiny --ids {} --completion-ids rest.json --out forged.obk",
            first.join(",")
        );
        self.home
            .run(&line.split(' ').collect::<Vec<_>>())
            .expect(0);
        verifier(&self.home).proof(self.home.read("forged.obk"))
    }

    /// Returns a turn with a consistent response that has other tokens.
    fn respond(&self, turn: &Value, tokens: &[u32]) -> Value {
        let path = self.home.path("home/models/tiny/tokenizer.json");
        let tokenizer = TextTokenizer::read(&path).unwrap();
        let has_ended = tokens.last() == Some(&END_TOKEN);
        let text = tokenizer.decode(&tokens[..tokens.len() - usize::from(has_ended)], false);
        let prompt = prompt(turn);
        let mut turn = turn.clone();
        let response = &mut turn["response"];
        response["choices"][0] = json!({
            "index": 0, "text": text.unwrap(), "token_ids": tokens, "prompt_token_ids": prompt,
            "finish_reason": if has_ended { "stop" } else { "length" },
        });
        response["usage"]["prompt_tokens"] = json!(prompt.len());
        response["usage"]["completion_tokens"] = json!(tokens.len());
        response["usage"]["total_tokens"] = json!(prompt.len() + tokens.len());
        response["obelysk"]["receipt"].take();
        turn
    }
}

#[track_caller]
fn rejection(verifier: &ResponseVerifier, turn: &Value) -> Mismatch {
    match verify(verifier, turn) {
        Err(ResponseError::Rejected(mismatch)) => mismatch,
        other => panic!("{other:?}"),
    }
}

/// Returns a turn with other fields in its request.
fn asked(turn: &Value, fields: Value) -> Value {
    with(turn, json!({ "request": with(&turn["request"], fields) }))
}

/// Returns a greedy turn whose request and response both claim that it was sampled.
fn claim_sampled(turn: &Value, fields: Value) -> Value {
    let mut turn = asked(turn, fields.clone());
    let claims = with(&fields, json!({ "sampling": "drawn" }));
    turn["response"]["obelysk"] = with(&turn["response"]["obelysk"], claims);
    if fields.get("top_k").is_some() {
        turn["response"]["obelysk"]["top_p"] = json!(1);
    }
    turn
}

#[test]
fn a_server_cannot_cheat_with_the_proof_of_a_conversation() {
    let home = decoder_home();
    let server = Server::start(&home, &["--prove", "none"]);
    let [first, second, third] = converse(&server, [greedy(), greedy(), greedy()]);
    let of_other_user = follow(&server, &first, 71, greedy());
    drop(server);
    let cheater = Cheater { home };
    let text = [prompt(&third), reply(&third)].concat();
    let start = prompt(&second).len();
    let true_reply = reply(&second);
    let honest = cheater.prove(&text, prompt(&first).len());
    for turn in [&first, &second, &third] {
        let verified = verify(&honest, &cheater.respond(turn, &reply(turn))).unwrap();
        assert!(verified.choices[0].exact && !warnings(&verified).contains("cut"));
        assert_eq!(verified.choices[0].prompt_tokens, prompt(turn).len());
    }

    // Another user's turn has no proof here, and another turn's reply answers another prompt.
    assert_eq!(rejection(&honest, &of_other_user), Mismatch::Prompt(0));
    // Nor may the reply be cut short, extended, or begin elsewhere.
    for tokens in [
        &reply(&first)[..],
        &true_reply[..2],
        &text[start..start + 4],
        &text[start - 1..start + 2],
        &text[start + 1..start + 4],
    ] {
        let mismatch = rejection(&honest, &cheater.respond(&second, tokens));
        assert!(matches!(mismatch, Mismatch::Field { .. }), "{mismatch}");
    }
    // If the request allows more tokens, the user's do not become the model's.
    let longer = asked(&second, json!({ "max_tokens": 5 }));
    let extended = cheater.respond(&longer, &text[start..start + 5]);
    let inexact = Mismatch::Inexact {
        choice: 0,
        least: None,
    };
    assert_eq!(rejection(&honest, &extended), inexact);
    assert!(warnings(&verify(&honest, &longer).unwrap()).contains("cut the answer off"));

    for sampled in [top_k(7), json!({ "temperature": 2, "seed": 7 })] {
        for turn in [&first, &second] {
            let mismatch = rejection(&honest, &claim_sampled(turn, sampled.clone()));
            assert_eq!(mismatch, Mismatch::Sampling(0));
        }
    }

    // The boundary moves, so that the reply's first token is in the prompt, which is not proved.
    let forced = [&[90], &true_reply[1..]].concat();
    let forged_text = |reply: &[u32]| [&text[..start], reply, &text[start + 3..]].concat();
    let moved = cheater.prove(&text, start + 1);
    assert_eq!(rejection(&moved, &second), Mismatch::Prompt(0));
    verify(&moved, &third).unwrap();

    for tokens in [
        forced,
        vec![true_reply[0], true_reply[1], 90],
        vec![true_reply[0], END_TOKEN],
    ] {
        let proof = cheater.prove(&forged_text(&tokens), prompt(&first).len());
        assert_eq!(
            rejection(&proof, &cheater.respond(&second, &tokens)),
            inexact
        );
        verify(&proof, &first).unwrap();
    }
}

#[test]
fn ten_turns_are_proved_once_and_audited_one_by_one() {
    let home = decoder_home();
    let server = Server::start(&home, &PATIENT);
    let turns = chat(&server, 10);
    assert_eq!(proofs_of(&home, &server, &turns), [0; 10]);
    assert_eq!(
        (file_count(&home, "proofs"), file_count(&home, "proofs-2")),
        (0, 1)
    );
    let listed = server.get(&format!("/v1/proofs?{PREFERRED}"), &[]).json();
    let url = listed["data"][9]["file_url"].as_str().unwrap();
    download(&server, url, &home.path("p.obk"));
    structured::verify(&home, &turns[3]["request"], &turns[3]["response"]).expect(0);
    // Without a request, nothing says which tokens are the model's.
    assert_fails(home.run(&["verify", "p.obk", "--model", "tiny"]), "own");

    save(&home, &turns[1..2]);
    let receipts = ["--prove", "--receipts", "receipts.jsonl"];
    operator_audit(&home, &[]).expect(0);
    audit(
        &home,
        "home/serve",
        &[&receipts[..], &["--out", "proved"]].concat(),
    )
    .expect(0);
    let report: Value = serde_json::from_slice(&home.read("proved/report.json")).unwrap();
    let file = format!(
        "proved/{}",
        report["entries"][0]["proof"][0].as_str().unwrap()
    );
    let audited = verifier(&home).proof(home.read(&file));
    verify(&audited, &turns[1]).unwrap();
    assert_eq!(rejection(&audited, &turns[2]), Mismatch::Prompt(0));
}

#[test]
#[ignore = "slow"]
fn sampled_turns_share_the_proof_only_with_a_small_top_k() {
    let home = decoder_home();
    let server = Server::start(&home, &PATIENT);
    let key = server.get("/v1/models/tiny", &[]).json()["obelysk"]["seed_key"].take();
    let nonce = json!({ "temperature": 1, "top_k": 64, "top_p": 0.9, "seed_key": key, "seed_nonce": "0123456789abcdef" });
    let turns = converse(
        &server,
        [
            top_k(1),
            greedy(),
            json!({ "temperature": 2, "seed": 3 }),
            top_k(4),
            json!({ "response_format": structured::json_format(&json!({ "type": "integer" })) }),
            nonce,
        ],
    );
    assert_eq!(proofs_of(&home, &server, &turns), [0, 0, 1, 0, 2, 0]);
    let path = format!("{}/proof.obk?{PREFERRED}", route(&turns[0]));
    download(&server, &path, &home.path("p.obk"));
    let offline = verifier(&home).proof(home.read("p.obk"));
    for turn in [&turns[0], &turns[3]] {
        assert!(!verify(&offline, turn).unwrap().choices[0].server_chose_sampling);
        for other in [top_k(9), with(&turn["request"], json!({ "top_k": 21 }))] {
            let fields =
                json!({ "temperature": 2, "top_k": other["top_k"], "seed": other["seed"] });
            rejection(&offline, &claim_sampled(turn, fields));
        }
        let mut as_greedy = asked(
            turn,
            json!({ "temperature": 0, "top_k": null, "seed": null }),
        );
        as_greedy["response"]["obelysk"].take();
        assert!(matches!(
            rejection(&offline, &as_greedy),
            Mismatch::Inexact { .. } | Mismatch::Sampling(_)
        ));
    }
    rejection(&offline, &claim_sampled(&turns[1], top_k(7)));

    // Without the field that names the server's seed, only a turn's own proof has it.
    let mut unseeded = follow(
        &server,
        &turns[5],
        70,
        json!({ "temperature": 1, "top_k": 5 }),
    );
    let last = follow(&server, &unseeded, 70, greedy());
    let named = unseeded.clone();
    unseeded["response"]["obelysk"].take();
    assert_eq!(
        proofs_of(&home, &server, &[named, last, unseeded]),
        [0, 0, 1]
    );
}

#[test]
#[ignore = "slow"]
fn retries_branches_and_other_users_get_proofs_that_cover_them() {
    let home = decoder_home();
    let server = Server::start(&home, &PATIENT);
    let [first, second] = converse(&server, [greedy(), greedy()]);
    let retry = follow(&server, &first, 70, greedy());
    let branch = follow(&server, &first, 71, greedy());
    let of_other_user = follow(&server, &second, 70, json!({ "user": "other" }));
    let after_branch = follow(&server, &branch, 70, greedy());
    let turns = [first, second, retry, branch, after_branch, of_other_user];
    assert_eq!(proofs_of(&home, &server, &turns), [0, 0, 0, 1, 1, 2]);
    // Turns that arrive after a proof was made get a new one.
    let third = follow(&server, &turns[1], 72, greedy());
    let fourth = follow(&server, &third, 70, greedy());
    let later = [turns[0].clone(), third, fourth];
    assert_eq!(proofs_of(&home, &server, &later), [0, 1, 1]);
}

/// Registers a decoder with default settings and a template that describes tools.
fn home_with_tools() -> TestHome {
    const TEMPLATE: &str = "{% for tool in tools or [] %}{{ tool.function.name }}{% endfor %}\
        {% for m in messages %}{{ m.role[0] }}:{{ m.content }}{% for call in m.tool_calls or [] %}\
        <tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}<|end|>{% endfor %}\
        {% if add_generation_prompt %}a:{% endif %}";
    let home = TestHome::empty();
    std::fs::create_dir(home.path("source")).unwrap();
    let options = Options {
        vocab: tiny::MIN_VOCAB,
        layers: 1,
        positions: 128,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &home.path("source"), 3, &options).unwrap();
    let config = json!({ "chat_template": TEMPLATE }).to_string();
    home.write("source/tokenizer_config.json", config.as_bytes());
    home.write_short_texts("source");
    home.run(&["model", "register", "source", "--name", "tiny"])
        .expect(0);
    home
}

#[test]
fn tool_results_join_a_conversation_and_rewritten_histories_do_not() {
    let home = home_with_tools();
    let server = Server::start(&home, &PATIENT);
    let tools = json!([{ "type": "function", "function": { "name": "f", "parameters": {} } }]);
    let ask = |messages: Value, fields: Value| {
        let request = json!({ "model": "tiny", "user": "ann", "messages": messages, "tools": tools, "max_tokens": 1 });
        exchange(&server, CHAT, &with(&request, fields))
    };
    let content = |turn: &Value| turn["response"]["choices"][0]["message"]["content"].clone();
    let mut questions = ('a'..='z').map(|text| json!({ "role": "user", "content": text }));
    let gets_text = |question: &Value| {
        let reply = content(&ask(json!([question]), json!({ "prove": false })));
        reply.as_str().is_some_and(|text| text.len() == 1)
    };
    let question = questions.find(gets_text).unwrap();
    let first = ask(json!([question]), greedy());
    let call =
        json!({ "id": "1", "type": "function", "function": { "name": "f", "arguments": "{}" } });
    let after = |content: Value, fields: Value| {
        let messages = json!([
            question,
            { "role": "assistant", "content": content, "tool_calls": [call] },
            { "role": "tool", "tool_call_id": "1", "content": "7" },
        ]);
        ask(messages, with(&fields, json!({ "stream": true })))
    };
    let rewritten = after(json!("é"), greedy());
    let result = after(content(&first), top_k(1));
    let turns = [first, result, rewritten];
    assert_eq!(proofs_of(&home, &server, &turns), [0, 0, 1]);

    // The scale of the logits gives a server no choice in either turn.
    let online = verifier(&home).server(&format!("http://{}/v1", server.address));
    assert_eq!(warnings(&verify(&online, &turns[0]).unwrap()), "");
    assert_eq!(warnings(&verify(&online, &turns[1]).unwrap()), "");
}

/// The log does not say whether a request's limit or the server ended a reply.
#[test]
fn a_reply_whose_end_the_proof_would_hide_keeps_its_own_proof() {
    let home = decoder_home();
    let server = Server::start(&home, &PATIENT);
    let unproved = json!({ "max_tokens": 5, "prove": false });
    let whole = complete(&server, &[0, 50, 60], unproved);
    let cut = complete(&server, &[0, 50, 60], greedy());
    let second = follow(&server, &whole, 70, greedy());
    let third = follow(&server, &second, 70, greedy());
    let turns = [cut, second, third];
    assert_eq!(proofs_of(&home, &server, &turns), [0, 1, 1]);

    // A client that stops reading a stream and goes on has an unfinished turn in the middle.
    let streamed = with(&turns[1]["request"], json!({ "stream": true }));
    let mut stopped = exchange(&server, COMPLETIONS, &streamed);
    stopped["request"]["max_tokens"] = json!(50);
    stopped["response"].as_array_mut().unwrap().truncate(1);
    let path = format!("{}/proof.obk?{PREFERRED}", route(&turns[1]));
    download(&server, &path, &home.path("p.obk"));
    let mut options = ResponseOptions::default();
    options.unfinished = true;
    let offline = verifier(&home).options(options).proof(home.read("p.obk"));
    assert!(warnings(&verify(&offline, &stopped).unwrap()).contains("unfinished"));
}

#[test]
fn the_turns_of_an_upstream_share_a_proof() {
    let home = decoder_home();
    let upstream = InexactEngine::start(&home, Dialect::Vllm);
    let url = upstream.engine.url();
    let server = Server::start(&home, &[&PATIENT[..], &["--upstream", &url]].concat());
    let turns = converse(&server, [greedy(), json!({ "logprobs": 1 }), greedy()]);
    assert_eq!(proofs_of(&home, &server, &turns), [0, 1, 0]);
}

#[test]
#[ignore = "slow"]
fn a_released_client_gets_a_proof_of_each_turn() {
    let home = decoder_home();
    let server = Server::start(&home, &["--batch-wait", "1s"]);
    let [first, second] = converse(&server, [greedy(), greedy()]);
    let accepts_own_proof = |turn: &Value| {
        let verify = ["verify", "p.obk", "--model", "tiny", "--json"];
        let verdict = home.run(&verify).expect(0).json();
        let whole = [prompt(turn), reply(turn)].concat();
        assert!(
            ids(&verdict["ids"])
                .windows(whole.len())
                .any(|ids| ids == whole)
        );
    };
    proofs_of(&home, &server, std::slice::from_ref(&second));
    // This client downloads without waiting, long after its answer.
    download(
        &server,
        &format!("{}/proof.obk", route(&first)),
        &home.path("p.obk"),
    );
    accepts_own_proof(&first);

    // Its key now gets such proofs unasked, and a list queues the missing ones.
    let third = follow(&server, &second, 70, greedy());
    let fourth = follow(&server, &third, 70, greedy());
    let shared_files = file_count(&home, "proofs-2");
    proofs_of(&home, &server, &[third, fourth.clone()]);
    assert_eq!(file_count(&home, "proofs-2"), shared_files);
    server.get("/v1/proofs", &[]);
    wait_until("each turn has a released proof", || {
        released_files(&home).len() == 4
    });
    for turn in [&second, &fourth] {
        fetch_proof(&home, &server, &turn["response"]["id"], "p.obk");
        accepts_own_proof(turn);
    }
}

#[test]
#[ignore = "slow"]
fn an_encrypted_conversation_survives_restarts_and_is_erased_with_any_turn() {
    let home = decoder_home();
    let server = Server::start(&home, &[&PATIENT[..], &["--encrypt-log"]].concat());
    let turns = converse(&server, [greedy(), top_k(1), greedy()]);
    drop(server);
    let server = Server::start(&home, &PATIENT);
    assert_eq!(proofs_of(&home, &server, &turns), [0; 3]);
    drop(server);
    let server = Server::start(&home, &PATIENT);
    assert_eq!(preferred_state(&server, &turns[1]), "proved");
    let path = format!("{}/proof.obk?{PREFERRED}", route(&turns[1]));
    download(&server, &path, &home.path("shared.obk"));
    let (_, stored) = folder_contents(&home.path("home/serve/proofs-2")).remove(0);
    let start = &home.read("shared.obk")[..32];
    assert!(!stored.windows(32).any(|bytes| bytes == start));
    fetch_proof(&home, &server, &turns[2]["response"]["id"], "p.obk");
    drop(server);

    let erased = home.run(&["log", "erase", "2", "--json"]).expect(0).json();
    assert_eq!(erased["proofs_lost"], 2);
    assert_eq!(
        file_count(&home, "proofs") + file_count(&home, "proofs-2"),
        0
    );
    let server = Server::start(&home, &PATIENT);
    for turn in turns.iter().rev() {
        assert_eq!(preferred_state(&server, turn), "expired");
        server.post(&format!("{}?{PREFERRED}", route(turn)), &[], &json!({}));
    }
    assert_eq!(preferred_state(&server, &turns[2]), "failed");
    assert_eq!(proofs_of(&home, &server, &turns[..2]), [0, 0]);
    download(&server, &path, &home.path("p.obk"));
    let offline = verifier(&home).proof(home.read("p.obk"));
    assert_eq!(rejection(&offline, &turns[2]), Mismatch::Prompt(0));
}

#[test]
#[ignore = "slow"]
fn waiting_turns_do_not_fill_the_queue_and_sharing_can_be_turned_off() {
    let home = decoder_home();
    home.write("serve.toml", b"batch_wait_s = 3600\nmax_unproved = 4\n");
    let server = Server::start(&home, &["--config", "serve.toml"]);
    let turns = converse(&server, [greedy(), greedy(), greedy()]);
    wait_until("the first turns are proved unasked", || {
        preferred_state(&server, &turns[0]) == "proved"
    });
    drop(server);

    home.write("serve.toml", b"batch_tokens = 1\n");
    let server = Server::start(&home, &["--config", "serve.toml", "--state", "alone"]);
    let turns = converse(&server, [greedy(), greedy()]);
    assert_eq!(proofs_of(&home, &server, &turns), [0, 1]);
}

#[test]
fn the_queue_limits_only_requests_that_need_a_proof() {
    let home = decoder_home();
    home.write("serve.toml", b"max_unproved = 1\n");
    let server = Server::start(&home, &["--config", "serve.toml"]);
    for (prove, status) in [(true, 429), (false, 200)] {
        let request =
            json!({ "model": "tiny", "prompt": ["a", "b"], "max_tokens": 1, "prove": prove });
        assert_eq!(server.post("/v1/completions", &[], &request).status, status);
    }
}

#[test]
fn a_cluster_proves_the_same_conversation() {
    let home = decoder_home();
    let cluster = TestHome::empty();
    let model = home.path("home/models/tiny").display().to_string();
    let admin = cluster.path("home/coordinator/admin.toml");
    let (_coordinator, address) = coordinator_with(&cluster, &["--model", &model]);
    let _node = node(&cluster, &token(&cluster), &["--model", &model]);
    let remote = [
        "--coordinator",
        &address,
        "--client",
        admin.to_str().unwrap(),
    ];
    let server = Server::start(&home, &[&PATIENT[..], &remote].concat());
    let turns = converse(&server, [greedy(), top_k(1), greedy()]);
    assert_eq!(proofs_of(&home, &server, &turns), [0; 3]);
    let stored = folder_contents(&golden_path("conversation-1/serve/proofs-2"));
    assert!(folder_contents(&home.path("home/serve/proofs-2")) == stored);
    fetch_proof(&home, &server, &turns[0]["response"]["id"], "p.obk");
    home.run(&["verify", "p.obk", "--model", "tiny"]).expect(0);
}

#[test]
fn a_stored_conversation_stays_valid() {
    let home = decoder_home();
    copy_private_folder(
        &golden_path("conversation-1/serve"),
        &home.path("home/serve"),
    );
    let saved = std::fs::read_to_string(golden_path("conversation-1/receipts.jsonl")).unwrap();
    let turns: Vec<Value> = saved
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    home.write("serve.toml", b"keep_proofs_days = 0\n");
    let server = Server::start(&home, &["--config", "serve.toml"]);
    for turn in &turns {
        assert_eq!(preferred_state(&server, turn), "proved");
    }
    assert_eq!(proofs_of(&home, &server, &turns), [0; 3]);
}
