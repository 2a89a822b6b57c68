//! Runs classifiers and rerankers: in one process, on a cluster, on a GPU and behind `serve`.

use super::cluster::{Cluster, Machine};
use crate::compat::endpoint::register_encoder;
use crate::endpoint::Server;
use crate::receipts::{
    assert_changes_are_rejected, exchange, operator_audit, pointers, save, with,
};
use crate::stand_in::stand_in;
use crate::toy::{RunOutput, TestHome};
use crate::upstream::fetch_proof;
use obelysk_sdk::{Model, ResponseError, ResponseVerifier, Verifier};
use serde_json::{Value, json};

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/formats/files");
const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden/classifier-1");
const HEAD_FILE: &str = "home/models/tiny/classifier.json";
const PROVE: &str = "prove --model tiny --text Café? --text-pair no --out p.obk";
const RERANK: &str = "/v1/rerank";

/// Runs a command, in which `@` stands for the folder with the checkpoints.
fn run(home: &TestHome, line: &str) -> RunOutput {
    let words: Vec<_> = line
        .split(' ')
        .map(|word| word.replace('@', FILES))
        .collect();
    home.run(&words.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Returns the best label and score that `transformers` gives the pair of [`PROVE`].
fn best_of_transformers(family: &str) -> Value {
    let bytes = std::fs::read(format!("{FILES}/{family}/transformers.json")).unwrap();
    serde_json::from_slice::<Value>(&bytes).unwrap()[3]["ranked"][0].take()
}

#[test]
#[ignore = "slow"]
fn a_label_is_shown_only_for_the_proved_texts_and_the_registered_head() {
    let home = TestHome::empty();
    let run = |line: &str| run(&home, line);
    run("tokenize --model @/distilbert --prompt a").expect(0);
    run("model register @/distilbert --name tiny").expect(0);
    let label = best_of_transformers("distilbert")["label"].to_string();
    let verify = "verify p.obk --model tiny";
    for line in [PROVE, verify] {
        let stdout = run(line).expect(0).stdout;
        let has_line = |name, value: &str| {
            stdout
                .lines()
                .any(|line| line.contains(name) && line.contains(value))
        };
        assert!(
            has_line("label", &label) && has_line("text pair", "\"no\""),
            "{stdout}"
        );
    }
    let verdict = run(&format!("{verify} --text Café? --text-pair no --json"))
        .expect(0)
        .json();
    assert_eq!(verdict["pair"], json!(["cafe [UNK]", "no"]));
    assert!(verdict["embedding"].is_null() && verdict["text"]["exact"] == false);
    // The last text has the same tokens, but not the same token types.
    for texts in [
        "Café? --text-pair on",
        "no --text-pair Café?",
        "Café?",
        "Café?[SEP]no",
    ] {
        let rejected = run(&format!("{verify} --json --text {texts}")).expect(1);
        assert!(rejected.json()["classification"].is_null());
    }
    let model = Model::open(home.path("home/models/tiny")).unwrap();
    let proof = model
        .prove(&model.pair_input("Café?", "no").unwrap())
        .unwrap();
    let verified = Verifier::new(&model)
        .allow(obelysk_sdk::WarningCode::ALL)
        .text_pair("Café?", "no")
        .verify(&proof)
        .unwrap();
    assert_eq!(
        json!(verified.classification().unwrap().label).to_string(),
        label
    );
    run("model check tiny --source @/distilbert").expect(0);

    let head = String::from_utf8(home.read(HEAD_FILE)).unwrap();
    home.write(HEAD_FILE, head.replace(&label, "\"forged\"").as_bytes());
    let verdict = run(&format!("{verify} --json")).expect(0).json();
    assert!(verdict["classification"].is_null());
    assert!(
        verdict["warnings"]
            .to_string()
            .contains("classifier.json is not the file")
    );
    run(PROVE).expect(2);
    // A registrar who covers the false head with another id is caught by the source.
    for file in ["manifest.json", "registered.obr"] {
        std::fs::remove_file(home.path("home/models/tiny").join(file)).unwrap();
    }
    run("model register home/models/tiny --name forged").expect(0);
    let stdout = run("model check forged --source @/distilbert")
        .expect(1)
        .stdout;
    assert!(
        stdout
            .lines()
            .any(|line| line.contains("classifier.json") && line.contains("different")),
        "{stdout}"
    );

    register_encoder(&home);
    for (line, reason) in [
        (
            "model register @/bert --name a --suite poseidon252",
            "is a classifier",
        ),
        (
            "model register home/models/tiny --name a --suite poseidon252",
            "is a classifier",
        ),
        ("model register @/bert --name a --hidden", "remove --hidden"),
        (
            "prove --model forged --text a --for starknet --out q.obk",
            "is a classifier",
        ),
        (
            "prove --model words --text a --text-pair b --out q.obk",
            "remove --text-pair",
        ),
        (
            "verify p.obk --model words --text a --text-pair b",
            "remove --text-pair",
        ),
    ] {
        let stderr = run(line).expect(2).stderr;
        assert!(stderr.contains(reason), "{line}: {stderr}");
    }
}

#[test]
fn a_cluster_gives_a_client_without_weights_the_proof_of_one_process() {
    let mut cluster = Cluster::start(1, "udp", "");
    cluster.add_nodes(2, None);
    let client = Machine::new("udp", None);
    let flags = cluster.client_flags(&client);
    let registrar = &cluster.coordinators[0];
    run(
        &registrar.home,
        "model register @/bert --name tiny --groups 2",
    )
    .expect(0);
    cluster.run("model push tiny");
    let proved = client.run(&format!("{PROVE} {flags}"));
    // The golden proof was made in one process.
    assert!(client.home.read("p.obk") == std::fs::read(format!("{GOLDEN}/proof.obk")).unwrap());
    let golden = Model::open(GOLDEN).unwrap();
    let verified = Verifier::new(&golden)
        .allow(obelysk_sdk::WarningCode::ALL)
        .verify(client.home.read("p.obk"))
        .unwrap();
    let score = proved["classification"]["scores"][0].as_f64().unwrap();
    assert_eq!(verified.classification().unwrap().scores, [score as f32]);
    assert!((score - best_of_transformers("bert")["score"].as_f64().unwrap()).abs() < 0.005);
}

#[test]
#[ignore = "slow"]
fn a_gpu_gives_the_proof_of_the_cpu() {
    let Some(machine) = stand_in() else { return };
    let home = TestHome::empty();
    run(&home, "model register @/bert --name tiny").expect(0);
    home.reduce_grinding("tiny");
    let prove = "prove --model tiny --ids 2,5,1000000003 --out";
    run(&home, &format!("{prove} cpu.obk")).expect(0);
    let line = format!("{prove} gpu.obk --device cuda:0 --gpu-only");
    home.run_on(&machine, &line.split(' ').collect::<Vec<_>>())
        .expect(0);
    assert!(home.read("gpu.obk") == home.read("cpu.obk"));
}

#[test]
#[ignore = "slow"]
fn responses_verify_and_pass_an_audit_unless_they_are_changed() {
    let home = TestHome::empty();
    run(&home, "model register @/bert --name tiny").expect(0);
    run(&home, "model register @/roberta --name labels").expect(0);
    run(&home, "model register @/sdpa-17.onnx --name vectors").expect(0);
    let models = ["--model", "labels", "--model", "vectors"];
    let server = Server::start(&home, &[&models[..], &["--batch-wait", "1s"]].concat());
    let search = json!({ "model": "tiny", "query": "a", "documents": ["b", "c d"], "top_n": 1 });
    let text = json!({ "model": "labels", "input": "a" });
    let vectors = json!({ "model": "vectors" });
    let long = with(
        &search,
        json!({ "documents": ["b", { "text": "c ".repeat(99) }] }),
    );
    let refusal = server.post(RERANK, &[], &long).body;
    assert!(refusal.contains("document 1,"), "{refusal}");
    let nothing = server.post(RERANK, &[], &with(&search, json!({ "documents": [] })));
    assert_eq!(nothing.json()["results"], json!([]), "{}", nothing.body);
    let saved = [
        exchange(&server, RERANK, &search),
        exchange(&server, "/classify", &text),
        exchange(
            &server,
            "/classify",
            &with(&text, json!({ "use_activation": false })),
        ),
        exchange(&server, "/v1/embeddings", &with(&text, vectors.clone())),
        exchange(
            &server,
            RERANK,
            &with(&long, json!({ "truncate_prompt_tokens": -1 })),
        ),
    ];
    let number = |index: usize, pointer: &str| {
        saved[index]["response"]
            .pointer(pointer)
            .unwrap()
            .as_f64()
            .unwrap()
    };
    let best = number(0, "/obelysk/scores/0").max(number(0, "/obelysk/scores/1"));
    assert_eq!(number(0, "/results/0/relevance_score"), best);
    assert!(saved[0]["response"]["results"][1].is_null());
    let [score, logit] = [1, 2].map(|index| number(index, "/data/0/probs/0"));
    assert!((score * (1.0 + (-logit).exp()) - 1.0).abs() < 1e-6);

    for honest in &saved {
        assert_only_this_response_verifies(&home, &server, &honest["request"], &honest["response"]);
    }
    // Release 0.2.0 scores the whole documents, and lists the parameter as ignored.
    let request = with(&search, json!({ "truncate_prompt_tokens": 4 }));
    let mut response = saved[0]["response"].clone();
    let id = Model::open(home.path("home/models/tiny")).unwrap().id();
    let verifier = ResponseVerifier::new(id)
        .strict(obelysk_sdk::WarningCode::ALL)
        .server(&format!("http://{}/v1", server.address));
    assert!(
        verifier
            .verify(request.to_string(), response.to_string())
            .is_err()
    );
    response["obelysk"]["ignored"] = json!(["truncate_prompt_tokens"]);
    let verdict = verifier.verify(request.to_string(), response.to_string());
    assert!(
        verdict
            .unwrap()
            .warnings
            .concat()
            .contains("truncate_prompt_tokens")
    );

    save(&home, &saved);
    assert_eq!(
        operator_audit(&home, &models).expect(0).json()["receipts"],
        7
    );
    assert_changes_are_rejected(&home, &saved);

    let flood = json!({ "query": " ".repeat(5000), "documents": vec!["a"; 1000] });
    for (route, request, param) in [
        (RERANK, with(&search, json!({ "model": "labels" })), "model"),
        (
            RERANK,
            with(&search, json!({ "max_tokens_per_doc": 0 })),
            "max_tokens_per_doc",
        ),
        (
            RERANK,
            with(&search, json!({ "documents": ["a ".repeat(70)] })),
            "documents",
        ),
        (RERANK, with(&search, json!({ "top_n": -1 })), "top_n"),
        (RERANK, with(&search, flood), "query"),
        ("/classify", with(&text, vectors), "model"),
        ("/v1/embeddings", text, "model"),
    ] {
        let reply = server.post(route, &[], &request);
        assert!(
            reply.status == 400 && reply.json()["error"]["param"] == param,
            "{}",
            reply.body
        );
    }
}

fn assert_only_this_response_verifies(
    home: &TestHome,
    server: &Server,
    request: &Value,
    response: &Value,
) {
    let folder = home
        .path("home/models")
        .join(request["model"].as_str().unwrap());
    let id = Model::open(&folder).unwrap().id();
    let downloading = ResponseVerifier::new(id)
        .strict(obelysk_sdk::WarningCode::ALL)
        .server(&format!("http://{}/v1", server.address));
    downloading
        .verify(request.to_string(), response.to_string())
        .unwrap();
    let is_rejected = |verifier: &ResponseVerifier, request: &Value, response: &Value| {
        let outcome = verifier.verify(request.to_string(), response.to_string());
        matches!(outcome, Err(ResponseError::Rejected(_)))
    };
    let mut verifier = ResponseVerifier::new(id)
        .strict(obelysk_sdk::WarningCode::ALL)
        .files(folder);
    for (index, proof) in response["obelysk"]["proofs"]
        .as_array()
        .unwrap()
        .iter()
        .enumerate()
    {
        assert!(
            index == 0 || is_rejected(&verifier, request, response),
            "a proof is missing"
        );
        fetch_proof(home, server, &proof["id"], "p.obk");
        verifier = verifier.proof(home.read("p.obk"));
    }
    let key = String::from_utf8(home.read("home/serve/log/key.pub")).unwrap();
    let signed = verifier.clone().log_key(key.parse().unwrap());
    let proved = signed.verify(request.to_string(), response.to_string());
    let message = json!(proved.unwrap().choices[0].message);
    let item = &response["data"][0];
    let scores = match request.get("query") {
        Some(_) => json!([response["obelysk"]["scores"][0]]),
        None => item["probs"].clone(),
    };
    let floats = |list: &Value| serde_json::from_value::<Option<Vec<f32>>>(list.clone()).unwrap();
    assert_eq!(floats(&message["scores"]), floats(&scores));
    assert_eq!(floats(&message["embedding"]), floats(&item["embedding"]));
    assert_eq!(message["label"], item["label"]);
    let (input, answers) = match request.get("query") {
        Some(_) => ("query", "results"),
        None => ("input", "data"),
    };
    assert!(is_rejected(
        &verifier,
        &with(request, json!({ input: "b" })),
        response
    ));
    for pointer in pointers(&format!("/{answers}"), &response[answers]) {
        let mut changed = response.clone();
        let value = changed.pointer_mut(&pointer).unwrap();
        *value = value
            .as_f64()
            .map_or(json!("other"), |number| json!(number + 1e-6));
        assert!(is_rejected(&verifier, request, &changed), "{pointer}");
    }
}
