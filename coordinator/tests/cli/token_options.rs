//! Tests that `serve` obeys `logprobs`, `top_logprobs`, `echo`, `top_k` and `top_p`, and that its
//! proofs state what the client received.

use crate::endpoint::{Server, chat_request};
use crate::toy::TestHome;
use crate::upstream::{audit, decoder_home, events, fetch_proof};
use obelysk_protocol::verifier::{CompletionScore, VerifyOptions, verify};
use obelysk_runtime::models::model_folder::ModelFolder;
use serde_json::{Value, json};

const CHAT: &str = "/v1/chat/completions";
const COMPLETIONS: &str = "/v1/completions";

/// Fetches the proof of a response into `p.obk`, and returns what it states about the answer.
fn proved_score(home: &TestHome, server: &Server, reply: &Value) -> CompletionScore {
    let index = fetch_proof(home, server, &reply["obelysk"]["proofs"][0]["id"], "p.obk");
    let model = ModelFolder::open_any(&home.path("home/models/tiny")).unwrap();
    let verdict = verify(
        &model.registered,
        &home.read("p.obk"),
        &VerifyOptions::any_statement(),
    );
    verdict.unwrap().scores()[index.parse::<usize>().unwrap()].clone()
}

/// Parsing JSON may change the last digit of a number.
fn assert_close(received: &Value, proved: f64) {
    assert!(
        (received.as_f64().unwrap() - proved).abs() < 1e-9,
        "{received} {proved}"
    );
}

#[test]
#[ignore = "slow"]
fn the_log_probabilities_of_a_response_are_the_proved_ones() {
    let home = decoder_home();
    let server = Server::start(&home, &["--batch-wait", "1s"]);
    let mut chat = chat_request("Hello");
    chat["logprobs"] = json!(true);
    chat["top_logprobs"] = json!(3);
    let reply = server.post(CHAT, &[], &chat).json();
    let mut echo = json!({ "model": "tiny", "prompt": "Once upon", "max_tokens": 2, "echo": true, "logprobs": 1 });
    let echoed = server.post(COMPLETIONS, &[], &echo).json();

    let score = proved_score(&home, &server, &reply);
    let content = reply["choices"][0]["logprobs"]["content"]
        .as_array()
        .unwrap();
    assert_eq!(
        (content.len(), score.is_exact()),
        (score.tokens().len(), true)
    );
    for (received, proved) in content.iter().zip(score.tokens()) {
        assert_close(&received["logprob"], proved.logprob.unwrap());
        assert_eq!(received["top_logprobs"].as_array().unwrap().len(), 3);
        assert_eq!(received["top_logprobs"][0]["token"], received["token"]);
        assert_close(
            &received["top_logprobs"][2]["logprob"],
            proved.top[2].logprob,
        );
    }
    home.run(&["verify", "p.obk", "--model", "tiny"]).expect(0);
    chat["stream"] = json!(true);
    let last_event = events(&server.post(CHAT, &[], &chat).body).pop().unwrap();
    assert_eq!(
        last_event["choices"][0]["logprobs"],
        reply["choices"][0]["logprobs"]
    );

    let score = proved_score(&home, &server, &echoed);
    let choice = &echoed["choices"][0];
    assert!(choice["text"].as_str().unwrap().starts_with("Once upon"));
    let logprobs = choice["logprobs"]["token_logprobs"].as_array().unwrap();
    assert_eq!(json!(logprobs.len()), echoed["usage"]["total_tokens"]);
    assert_eq!(
        (&logprobs[0], logprobs.len()),
        (&Value::Null, score.tokens().len() + 1)
    );
    for (received, proved) in logprobs[1..].iter().zip(score.tokens()) {
        assert_close(received, proved.logprob.unwrap());
    }
    home.run(&["verify", "p.obk", "--model", "tiny", "--scored"])
        .expect(0);
    echo["temperature"] = json!(1);
    assert_eq!(
        server.post(COMPLETIONS, &[], &echo).json()["error"]["param"],
        "echo"
    );
    audit(&home, "home/serve", &["--evaluate"]).expect(0);
}

#[test]
#[ignore = "slow"]
fn top_k_and_top_p_are_obeyed_proved_and_audited() {
    let home = decoder_home();
    let server = Server::start(&home, &["--batch-wait", "1s"]);
    let mut request = json!({
        "model": "tiny", "prompt": "Once", "max_tokens": 10, "temperature": 2, "seed": 7,
        "top_k": 3, "top_p": 0.95, "logprobs": 3,
    });
    let reply = server.post(COMPLETIONS, &[], &request).json();
    let about = &reply["obelysk"];
    assert_eq!(
        [&about["ignored"], &about["top_k"], &about["top_p"]],
        [&json!([]), &json!(3), &json!(0.95)]
    );
    let score = proved_score(&home, &server, &reply);
    let rank = |token: &obelysk_protocol::verifier::TokenScore| {
        token.top.iter().position(|top| top.id == token.id).unwrap()
    };
    let lowest_rank = score.tokens().iter().map(rank).max().unwrap();
    assert!((1..3).contains(&lowest_rank), "{lowest_rank}");
    let verify = [
        "verify",
        "p.obk",
        "--model",
        "tiny",
        "--temperature",
        "2",
        "--seed",
        "7",
    ];
    home.run(&verify).expect(1);
    home.run(&[&verify[..], &["--top-k", "3", "--top-p", "0.95"]].concat())
        .expect(0);

    let audit_with = |request: &Value| {
        home.write("requests.json", request.to_string().as_bytes());
        audit(
            &home,
            "home/serve",
            &["--prove", "--requests", "requests.json"],
        )
    };
    audit_with(&request).expect(0);
    request["top_k"] = json!(4);
    audit_with(&request).expect(1);
    request["top_k"] = json!(40_000);
    request["prove"] = json!(false);
    assert_eq!(server.post(COMPLETIONS, &[], &request).status, 400);
}
