//! Uses a model that a cluster registered with the commands that take a model, on a client without
//! weights. Each works, or is refused with a remedy that applies.

use super::{Cluster, SETTINGS, register_source, used_forward_items};
use crate::checkpoint_server::CheckpointServer;
use crate::engine_server::Dialect;
use crate::nodes::{coordinator_with, token};
use crate::receipts::{CHAT, exchange, with};
use crate::structured;
use crate::toy::{RunOutput, TestHome};
use crate::upstream::{InexactEngine, fetch_proof};
use obelysk_test_models::tiny::{self, Family, Options};
use serde_json::json;

const AUDIT: &str = "audit --randomness 00112233445566778899aabbccddeeff --tolerance 4";

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Writes a checkpoint of one layer to the folder `source`.
fn write_checkpoint(home: &TestHome) {
    std::fs::create_dir(home.path("source")).unwrap();
    let options = Options {
        layers: 1,
        vocab: tiny::MIN_VOCAB,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &home.path("source"), 1, &options).unwrap();
    home.write_short_texts("source");
}

#[track_caller]
fn assert_refused(output: RunOutput, remedy: &str) {
    let RunOutput { stdout, stderr, .. } = output.expect(2);
    let text = stdout + &stderr;
    assert!(text.contains(remedy), "{remedy}: {text}");
}

#[test]
#[ignore = "long: the journeys cover its main path"]
fn every_command_works_with_a_model_that_the_cluster_registered_or_names_a_remedy() {
    let mut cluster = Cluster::start(SETTINGS);
    (0..2).for_each(|_| cluster.add_node(TestHome::empty()));
    // A local registration of the same checkpoint gives the expected results.
    let local = TestHome::empty();
    write_checkpoint(&local);
    let local = register_source(local);
    let checkpoint = CheckpointServer::start(&local.path("source"));
    let register = format!(
        "model register {}/folder --name tiny --trust-nodes --coordinator {}",
        checkpoint.url(),
        cluster.address
    );
    cluster.coordinator_home.run(&words(&register)).expect(0);

    let folder = score_and_prove(&cluster, &local);
    let upstream = InexactEngine::start(&local, Dialect::Vllm);
    serve_and_audit(&cluster, &local, &upstream);
    serve_with_a_schema(&cluster, &local);
    cluster
        .run(&words("run --prompt Hi --max-tokens 2 --skip-setup"))
        .expect(0);
    use_the_registration_alone(&cluster.client, &folder);
    check_refusals(&cluster, &folder, &upstream.engine.url());
}

/// Returns the folder of the fetched registration.
fn score_and_prove(cluster: &Cluster, local: &TestHome) -> String {
    let write_ids = |ids: &[u8]| {
        local.write("ids.json", ids);
        cluster.client.write("ids.json", ids);
    };
    let sampled = "prove --ids 5,6 --temperature 0.8 --seed 5";
    let truncated = format!("{sampled} --top-k 5 --top-p 0.9");
    let own = format!("{truncated} --model tiny --max-tokens 3 --ids-out ids.json --out p.obk");
    local.run(&words(&own)).expect(0);
    write_ids(&local.read("ids.json"));
    let given = format!("{truncated} --completion-ids ids.json --out p.obk");
    cluster.run(&words(&given)).expect(0);
    assert!(cluster.client.read("p.obk") == local.read("p.obk"));

    // The nodes generate with every decoding, and only the client computes masks.
    let adjusted = format!("{truncated} --presence-penalty 1 --regex [a-z]{{2}}");
    for line in [&truncated, &adjusted] {
        cluster.prove_like(local, &words(&format!("{line} --max-tokens 4")));
    }

    // Two stages divide this many tokens into two chunks.
    write_ids(json!(Vec::from_iter(10..30)).to_string().as_bytes());
    let given = format!("{sampled} --completion-ids ids.json --logprobs 3");
    let proved = cluster.prove_like(local, &words(&given));
    assert!(!used_forward_items(&proved), "{proved}");

    let score = words("score --prompt Hi --continuation a --continuation ab");
    let scored = cluster.prove_like(local, &score);
    scored["model_folder"].as_str().unwrap().to_owned()
}

/// Logs an upstream's answer and one of the cluster's own, and audits both.
fn serve_and_audit(cluster: &Cluster, local: &TestHome, upstream: &InexactEngine) {
    let url = upstream.engine.url();
    let server = cluster.serve(&["--upstream", &url]);
    upstream.set_error(300);
    let request = json!({ "model": "tiny", "prompt": "Once", "max_tokens": 4, "temperature": 0, "logprobs": 2 });
    let reply = server.post("/v1/completions", &[], &request).json();
    let logprob = &reply["choices"][0]["logprobs"]["token_logprobs"][0];
    assert!(logprob.is_f64(), "{reply}");
    fetch_proof(
        local,
        &server,
        &reply["obelysk"]["proofs"][0]["id"],
        "p.obk",
    );
    let verdict = local.run(&words("verify p.obk --model tiny --tolerance 4 --json"));
    assert_eq!(
        &verdict.expect(0).json()["scores"][0]["tokens"][0]["logprob"],
        logprob
    );
    drop(server);

    let calibrate = format!("model calibrate tiny --upstream {url} --tokens 8 --json");
    let on_cluster = format!("{calibrate} --coordinator {}", cluster.address);
    assert_eq!(
        cluster.client.run(&words(&on_cluster)).expect(0).json(),
        local.run(&words(&calibrate)).expect(0).json()
    );

    cluster
        .run(&words(
            "generate --prompt Hi --max-tokens 2 --log home/serve",
        ))
        .expect(0);
    let audited = cluster.run(&words(&format!("{AUDIT} --prove")));
    assert_eq!(audited.expect(0).json()["proved"], 2);
}

/// Generates, proves and audits a sampled answer whose masks only the client computes.
fn serve_with_a_schema(cluster: &Cluster, local: &TestHome) {
    let server = cluster.serve(&["--state", "schemas"]);
    let request = with(
        &structured::request(),
        json!({ "temperature": 2, "seed": 1 }),
    );
    let response = &exchange(&server, CHAT, &request)["response"];
    assert_eq!(response["choices"][0]["finish_reason"], "stop");
    fetch_proof(
        local,
        &server,
        &response["obelysk"]["proofs"][0]["id"],
        "p.obk",
    );
    structured::verify(local, &request, response).expect(0);
    let audit = format!("{AUDIT} schemas --evaluate --allow-seeds any --allow-schemas --out rerun");
    cluster.run(&words(&audit)).expect(0);
}

fn use_the_registration_alone(client: &TestHome, folder: &str) {
    let run = |line| client.run(&[&words(line)[..], &[folder]].concat());
    for line in [
        "verify p.obk --scored --model",
        "inspect p.obk --model",
        "tokenize --prompt Hi --model",
        "audit check audit/report.json --tolerance 4 --model",
        "chain cost --model",
        "key create reader --model",
        "model show",
    ] {
        run(line).expect(0);
    }
    let report = run("node doctor --model").stdout;
    assert!(report.contains("memory for"), "{report}");
    coordinator_with(
        &TestHome::empty(),
        &["--metrics-listen", "none", "--model", folder],
    );
    // Contracts need no weights, but an exact answer.
    assert_refused(run("chain key p.obk --model"), "exact answers");
}

fn check_refusals(cluster: &Cluster, folder: &str, upstream: &str) {
    let run = |line: &str| cluster.client.run(&[&words(line)[..], &[folder]].concat());
    for line in [
        "generate --prompt Hi --model",
        "prove --prompt Hi --out x.obk --model",
        "prove --prompt Hi --out x.obk --nodes 1 --model",
        "score --text Hello --model",
        "serve --port 0 --model",
        "run --prompt Hi --model",
        &format!("{AUDIT} --evaluate --model"),
        &format!("model calibrate --upstream {upstream}"),
    ] {
        assert_refused(run(line), "give --coordinator");
    }
    for command in ["demo", "bench", "bench generate", "bench scale"] {
        assert_refused(
            run(&format!("{command} --model")),
            "does not use a running cluster",
        );
    }
    assert_refused(run("model push"), "needs no push");
    let mut join = cluster.client.command(&["node", "join", "--model", folder]);
    join.env("OBELYSK_TOKEN", token(&cluster.coordinator_home));
    assert_refused(join.output().unwrap().into(), "remove --model");
    for (line, remedy) in [
        (
            "prove --ids 5 --out x.obk --generate-on client",
            "remove --generate-on",
        ),
        ("run --prompt Hi --benchmark", "remove --benchmark"),
    ] {
        assert_refused(cluster.run(&words(line)), remedy);
    }
    assert_refused(
        cluster.client.run(&words("verify p.obk --model tiny")),
        folder,
    );
}

#[test]
fn a_model_that_stages_cannot_run_generates_locally_or_is_refused_at_the_start() {
    let cluster = Cluster::start(SETTINGS);
    let folder = cluster.client.path("home/models/tiny");
    write_checkpoint(&cluster.client);
    cluster
        .client
        .run(&words("model register source --name tiny --hidden"))
        .expect(0);
    let generate = words("generate --ids 5 --max-tokens 1");
    let note = cluster.run(&generate).expect(0).stderr;
    assert!(note.contains("generating on this machine"), "{note}");
    assert_refused(cluster.run(&words("score --text Hello")), "hidden weights");
    std::fs::remove_file(folder.join("descriptor.bin")).unwrap();
    assert_refused(cluster.run(&generate), "whose weights are public");
}

/// Registers a checkpoint of one layer, and pushes it. Returns the home folder with its weights.
fn push_one_layer(cluster: &Cluster) -> TestHome {
    let owner = TestHome::empty();
    write_checkpoint(&owner);
    let owner = register_source(owner);
    cluster.push_model(&owner);
    owner
}

#[test]
#[ignore = "slow"]
fn an_audit_warns_wherever_it_relies_on_the_cluster() {
    let mut cluster = Cluster::start(SETTINGS);
    cluster.add_node(TestHome::empty());
    push_one_layer(&cluster);
    let generate = words("generate --prompt Hi --max-tokens 1 --log home/serve");
    let generated = cluster.run(&generate).expect(0).json();
    let id = generated["model_id"].as_str().unwrap();
    for (options, expected) in [
        ("--evaluate --model tiny", [true, true]),
        ("--evaluate --model tiny --json", [true, true]),
        (&format!("--evaluate --model {id}"), [true, false]),
        ("--prove --model tiny", [false, true]),
    ] {
        let line = format!("{AUDIT} {options} --coordinator {}", cluster.address);
        let verdict = cluster.client.run(&words(&line)).expect(0).stdout;
        let page = String::from_utf8(cluster.client.read("audit/report.html")).unwrap();
        for text in [verdict, page] {
            let warnings = ["re-run without a proof", "the coordinator chose"];
            assert_eq!(
                warnings.map(|warning| text.contains(warning)),
                expected,
                "{text}"
            );
        }
    }
}

#[test]
fn without_nodes_local_weights_score_and_other_clients_may_try_later() {
    let cluster = Cluster::start(b"wait_deadline_ms = 200\n");
    let owner = push_one_layer(&cluster);
    let scored = cluster.run(&words("score --text Hello")).stderr;
    assert!(scored.contains("the cluster is unavailable"), "{scored}");
    // Generation keeps the frame that earlier clients know.
    let generated = cluster
        .run(&words("generate --ids 5 --max-tokens 1"))
        .stderr;
    assert!(generated.contains("refused:"), "{generated}");

    owner.write("home/client.toml", &cluster.client.read("home/client.toml"));
    let sdk = obelysk_sdk::Home::at(owner.path("home")).unwrap();
    let given = obelysk_sdk::GivenCompletion::new(vec![5], vec![6]);
    let remote = sdk.cluster(&cluster.address, None).unwrap();
    remote.score(&sdk.open("tiny").unwrap(), &[given]).unwrap();
}

#[test]
#[ignore = "long: registers the built-in model"]
fn another_model_that_is_published_as_pocket_is_not_used() {
    let cluster = Cluster::start(b"wait_deadline_ms = 200\n");
    let owner = &cluster.coordinator_home;
    write_checkpoint(owner);
    let register = words("model register source --name pocket --json");
    let other = owner.run(&register).expect(0).json();
    owner.run(&words("model push pocket")).expect(0);
    let line = format!(
        "generate --model pocket --ids 5 --max-tokens 1 --json --coordinator {}",
        cluster.address
    );
    let generated = cluster.client.run(&words(&line)).expect(0);
    assert!(generated.stderr.contains("`pocket` is not used"));
    assert_ne!(generated.json()["model_id"], other["model_id"]);
    assert!(cluster.client.path("home/models/pocket").is_dir());
}
