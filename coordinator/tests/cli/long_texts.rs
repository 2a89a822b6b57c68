//! Tests fine attention as users meet it: converting a model, measuring it, and the limits of `serve`.

use crate::endpoint::Server;
use crate::receipts::{auditor_check, exchange};
use crate::toy::{RunOutput, TestHome};
use crate::upstream::audit;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_sdk::{Attention, Format, RegisterOptions, Trees, Weights};
use obelysk_test_models::tiny::{self, Family, Options};
use obelysk_test_support::http::{MockServer, Response};
use serde_json::{Value, json};

fn run(home: &TestHome, line: &str) -> RunOutput {
    home.run(&line.split(' ').collect::<Vec<_>>())
}

fn id(home: &TestHome, line: &str) -> Value {
    run(home, &format!("{line} --json")).expect(0).json()["model_id"].take()
}

/// Returns a home with the float model `checkpoint`, whose context is longer than any proof.
fn home_with_checkpoint() -> TestHome {
    let home = TestHome::empty();
    let options = Options {
        vocab: tiny::MIN_VOCAB,
        layers: 1,
        positions: 65_536,
        ..Options::for_family(Family::Llama)
    };
    std::fs::create_dir(home.path("checkpoint")).unwrap();
    tiny::write(Family::Llama, &home.path("checkpoint"), 7, &options).unwrap();
    home.write_short_texts("checkpoint");
    home
}

#[test]
#[ignore = "slow"]
fn a_conversion_has_the_weights_of_its_original_and_the_id_of_a_new_registration() {
    let home = home_with_checkpoint();
    let original = id(
        &home,
        "model register checkpoint --name tiny --security 110",
    );
    let converted = id(&home, "model convert tiny");
    assert_ne!(converted, original);
    let [standard, fine] = ["tiny", "tiny-fine"].map(|name| {
        Registered::read(&home.read(&format!("home/models/{name}/registered.obr"))).unwrap()
    });
    assert_eq!(
        (standard.roots, standard.manifest),
        (fine.roots, fine.manifest)
    );

    let register = "model register checkpoint --security 110 --name";
    assert_eq!(
        id(&home, &format!("{register} new --attention fine")),
        converted
    );
    // A service that registers on every start need not repeat the option.
    assert_eq!(id(&home, &format!("{register} new")), converted);
    assert_eq!(id(&home, "model convert tiny-fine --name again"), converted);
    let back =
        "model register home/models/tiny-fine --security 110 --attention standard --name back";
    assert_eq!(id(&home, back), original);
    run(&home, "model check tiny-fine --source checkpoint").expect(0);
    // The name's own attention does not replace that of a registered source.
    run(
        &home,
        "model register home/models/tiny-fine --security 110 --name tiny",
    )
    .expect(2);

    // Neither model's proof passes for the other's.
    run(
        &home,
        "prove --model tiny-fine --ids 5,6 --max-tokens 2 --out p.obk",
    )
    .expect(0);
    run(&home, "verify p.obk --model tiny-fine").expect(0);
    run(&home, "verify p.obk --model tiny").expect(1);
}

#[test]
fn a_presets_name_with_fine_is_converted_on_first_use() {
    let home = home_with_checkpoint();
    // A registered model takes precedence over the preset, so nothing is downloaded.
    run(&home, "model register checkpoint --name smollm2").expect(0);
    let prove = "prove --model smollm2-fine --ids 5,6 --max-tokens 2 --out p.obk";
    assert!(run(&home, prove).expect(0).stderr.contains("converting"));
    let converted = id(&home, "model convert smollm2 --name by-hand");
    assert_eq!(id(&home, "verify p.obk --model smollm2-fine"), converted);
}

#[test]
fn a_published_model_is_not_refused_before_its_download() {
    let home = TestHome::empty();
    let hub = MockServer::start(|_| Response::new(404, ""));
    let mut command = home.command(&["model", "register", "smollm2", "--attention", "fine"]);
    command.env("HF_ENDPOINT", hub.url());
    command.env("HF_HUB_CACHE", home.path("hub"));
    let output = RunOutput::from(command.output().unwrap());
    assert!(
        output.stderr.contains("the hub has no model"),
        "{}",
        output.stderr
    );
}

#[test]
fn models_whose_proofs_cannot_be_continued_are_not_converted() {
    let home = home_with_checkpoint();
    let default = RegisterOptions::default().replace(true);
    for options in [
        default.weights(Weights::Int8),
        default.format(Format::V2),
        default.trees(Trees::Joint),
    ] {
        home.register_with_sdk("checkpoint", "old", options)
            .expect(0);
        let fine = options.attention(Attention::Fine);
        for refused in [
            run(&home, "model convert old"),
            home.register_with_sdk("checkpoint", "old", fine),
        ] {
            let message = refused.expect(2).stderr;
            assert!(
                message.contains("fine attention needs"),
                "{options:?}: {message}"
            );
        }
    }
    assert!(!home.path("home/models/old-fine").exists());
}

#[test]
fn fidelity_is_measured_at_each_half_of_a_length() {
    let home = home_with_checkpoint();
    run(&home, "model register checkpoint --name tiny").expect(0);
    let words = (0..1500).map(|i| (i * 7919 % 1009).to_string());
    home.write("text.txt", words.collect::<Vec<_>>().join(" ").as_bytes());
    let check = "model check tiny --text-file text.txt --json --tokens";
    let measured = run(&home, &format!("{check} 4200 --source checkpoint"))
        .expect(0)
        .json();
    let lengths = measured["lengths"].as_array().unwrap();
    let tokens: Vec<_> = lengths.iter().map(|length| &length["tokens"]).collect();
    assert_eq!(tokens, [1050, 2100, 4200]);
    let divergence = |length: &Value, kind: &str| length[kind]["divergence"].as_f64().unwrap();
    // This model attends almost evenly, so its weights of about 8 are rounded coarsely.
    let longest = &lengths[2];
    assert!(
        divergence(longest, "fine") < divergence(longest, "standard"),
        "{longest}"
    );
    assert!(
        lengths
            .iter()
            .all(|length| divergence(length, "fine") < 1e-3),
        "{measured}"
    );

    let alone = run(&home, &format!("{check} 100")).expect(0).json();
    assert_eq!(alone["lengths"][0]["positions"], 99);
    assert!(alone["lengths"][0]["fine"].is_null());
    for (tokens, reason) in [(30_000, "the text has only"), (40_000, "2 to 32768 tokens")] {
        let output = run(&home, &format!("{check} {tokens}")).expect(2);
        assert!(format!("{}{}", output.stdout, output.stderr).contains(reason));
    }
}

/// Returns the message with which a prompt of this length is refused.
fn refusal(server: &Server, tokens: usize, is_continued: bool) -> String {
    let request =
        json!({ "model": "tiny", "prompt": vec![7; tokens], "continued_proofs": is_continued });
    let reply = server.post("/v1/completions", &[], &request);
    assert_eq!(reply.status, 400, "{}", reply.body);
    reply.body
}

#[test]
#[ignore = "slow"]
fn each_limit_on_a_text_names_the_way_past_it() {
    let home = home_with_checkpoint();
    run(&home, "model register checkpoint --name tiny").expect(0);
    let ids = ["7"; 16_385].join(",");
    for option in ["", " --continuable"] {
        let prove = format!("prove --model tiny --ids {ids} --max-tokens 1 --out p.obk{option}");
        let message = run(&home, &prove).expect(2).stderr;
        assert!(message.contains("obelysk model convert"), "{message}");
    }
    let options = ["--prove", "requested", "--max-tokens", "40000"];
    let server = Server::start(&home, &options);
    assert!(refusal(&server, 16_384, true).contains("obelysk model convert"));
    drop(server);

    run(&home, "model convert tiny --name tiny --replace").expect(0);
    let server = Server::start(&home, &options);
    let about = server.get("/v1/models/tiny", &[]).json();
    assert_eq!(about["max_model_len"], 16_384);
    assert_eq!(about["obelysk"]["max_continued_tokens"], 32_768);
    assert!(refusal(&server, 16_384, false).contains("continued_proofs"));
    let too_long = refusal(&server, 32_768, true);
    assert!(
        too_long.contains("32768 tokens") && !too_long.contains("convert"),
        "{too_long}"
    );

    let request = json!({
        "model": "tiny", "prompt": vec![7; 16_400], "max_tokens": 2, "continued_proofs": true, "logprobs": 1,
    });
    let answer = server.post("/v1/completions", &[], &request).json();
    assert_eq!(answer["usage"]["prompt_tokens"], 16_400, "{answer}");
    // A verifier that keeps no checkpoints learns why it gets no proof.
    let id = answer["obelysk"]["proofs"][0]["id"].as_str().unwrap();
    let demanded = server.post(&format!("/v1/proofs/{id}"), &[], &json!({}));
    assert!(demanded.status < 300, "{}", demanded.body);
    let state = server.wait_for_proof(id);
    assert!(
        state["reason"].as_str().unwrap().contains("only in links"),
        "{state}"
    );
}

#[test]
#[ignore = "long: proves 16,400 tokens"]
fn an_audit_proves_a_longer_answer_in_links() {
    let home = home_with_checkpoint();
    run(
        &home,
        "model register checkpoint --name tiny --attention fine",
    )
    .expect(0);
    let server = Server::start(&home, &["--prove", "requested"]);
    let request = json!({
        "model": "tiny", "prompt": vec![7; 16_400], "max_tokens": 2, "continued_proofs": true, "temperature": 0.7,
        "top_k": 5,
    });
    exchange(&server, "/v1/completions", &request);
    drop(server);
    audit(&home, "home/serve", &["--prove", "--allow-seeds", "any"]).expect(0);
    let checked = auditor_check(&home, &["--json", "--allow-seeds", "any"])
        .expect(0)
        .json();
    assert_eq!(checked["proved"], 1, "{checked}");
}
