//! Tests that the SDK and the command line agree, on one machine and on a cluster, and how commands
//! resolve model names. Also runs the SDK's examples, which are included as modules because cargo
//! builds no other package's examples for a test.

#[expect(dead_code, reason = "the test replaces `main`")]
#[path = "../../../shard/sdk/examples/cluster.rs"]
mod cluster_example;
#[expect(dead_code, reason = "the test replaces `main`")]
#[path = "../../../shard/sdk/examples/compress.rs"]
mod compress_example;
#[expect(dead_code, reason = "the test replaces `main`")]
#[path = "../../../shard/sdk/examples/hidden_weights.rs"]
mod hidden_weights_example;
#[expect(dead_code, reason = "the test replaces `main`")]
#[path = "../../../shard/sdk/examples/prove_and_verify.rs"]
mod prove_and_verify_example;

use crate::nodes::{coordinator, node, token};
use crate::toy::TestHome;
use obelysk_coordinator::SdkExtension;
use obelysk_sdk::{
    DeviceChoice, Error, Home, Model, ProveOptions, Purpose, RegisterOptions, Request, Verifier,
};
use obelysk_test_models::tiny::{self, Family, Options};
use serde_json::json;

/// Writes the checkpoint of a tiny decoder, and returns its path.
fn write_tiny(sandbox: &TestHome) -> String {
    let source = sandbox.path("source");
    std::fs::create_dir(&source).unwrap();
    let shape = Options {
        layers: 1,
        positions: 128,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &source, 1, &shape).unwrap();
    // Short texts keep registration quick.
    sandbox.write(
        "source/calibration.txt",
        b"Once upon a time there was a small model, which told a story.",
    );
    sandbox.write(
        "source/eval.txt",
        b"The story was short, and it was about a small model.",
    );
    source.to_str().unwrap().to_owned()
}

/// Registers a tiny decoder as `tiny` through the SDK.
pub fn register_tiny(sandbox: &TestHome) -> (Home, Model) {
    let home = Home::at(sandbox.path("home")).unwrap();
    let model = home
        .register(&write_tiny(sandbox), "tiny", &RegisterOptions::default())
        .unwrap();
    (home, model)
}

#[test]
fn the_sdk_a_cluster_and_the_command_give_the_same_proof_and_verdicts() {
    let sandbox = TestHome::empty();
    let (home, model) = register_tiny(&sandbox);
    let request = Request::new("Hi").max_tokens(2);
    let answer = model.generate(&request).unwrap();
    let proof = model.prove(&answer).unwrap();

    let printed = sandbox
        .run(&[
            "prove",
            "--model",
            "tiny",
            "--prompt",
            "Hi",
            "--max-tokens",
            "2",
            "--out",
            "p.obk",
        ])
        .expect(0)
        .stdout;
    assert!(sandbox.read("p.obk") == proof.bytes());
    assert!(
        printed.contains("proof size") && !printed.contains("peak memory"),
        "{printed}"
    );

    let verify = |extra_args: &[&str]| {
        sandbox.run(
            &[
                &["verify", "p.obk", "--model", "tiny", "--json"],
                extra_args,
            ]
            .concat(),
        )
    };
    let verified = Verifier::new(&model)
        .allow(obelysk_sdk::WarningCode::ALL)
        .completion(answer.completion())
        .verify(&proof)
        .unwrap();
    let verdict = verify(&[&format!("--completion={}", answer.completion())])
        .expect(0)
        .json();
    assert_eq!(verdict["warnings"], json!(verified.warnings()));
    assert_eq!(verdict["texts"], json!(verified.texts()));
    let Err(Error::Rejected(reason)) = Verifier::new(&model)
        .allow(obelysk_sdk::WarningCode::ALL)
        .prompt("Ho")
        .verify(&proof)
    else {
        panic!("the prompt differs");
    };
    assert_eq!(
        verify(&["--prompt", "Ho"]).expect(1).json()["reason"],
        reason.to_string()
    );

    let (_coordinator, address) = coordinator(&sandbox);
    let _node = node(&sandbox, &token(&sandbox), &[]);
    let cluster = home.cluster(&address, None).unwrap();
    assert!(
        cluster
            .prove(&model, &answer, &ProveOptions::default())
            .unwrap()
            .bytes()
            == proof.bytes()
    );
    sandbox.run(&["model", "push", "tiny"]).expect(0);
    assert_eq!(
        cluster.generate(&model, &request).unwrap().completion_ids(),
        answer.completion_ids()
    );
}

#[test]
#[ignore = "slow"]
fn a_program_without_the_model_fetches_its_registration_and_proves_on_a_cluster() {
    let owner = TestHome::empty();
    let (owner_home, original) = register_tiny(&owner);
    let (_coordinator, address) = coordinator(&owner);
    let _node = node(&owner, &token(&owner), &[]);
    owner_home.push(&original, None).unwrap();
    owner
        .run(&["client", "create", "app", "--out", "app.toml"])
        .expect(0);

    let home = Home::at(owner.path("client")).unwrap();
    let cluster = home
        .cluster(&address, Some(&owner.path("app.toml")))
        .unwrap();
    let model = cluster.open("tiny").unwrap();
    assert_eq!(model.id(), original.id());
    assert!(!model.has_weights());
    // Only the coordinator vouches for the name, so it means nothing without the cluster.
    for unknown in [home.open("tiny"), cluster.open("other")] {
        assert!(matches!(unknown, Err(Error::UnknownModel { .. })));
    }

    let request = Request::batch([("Hi".into(), 2), ("Ho".into(), 1)]).ignore_eos(true);
    assert!(matches!(model.generate(&request), Err(Error::NoWeights(_))));
    let answers = cluster.generate(&model, &request).unwrap();
    assert_eq!(answers.ids(), original.generate(&request).unwrap().ids());
    let proof = cluster
        .prove(&model, &answers, &ProveOptions::default())
        .unwrap();
    assert_eq!(proof.nodes(), 1);
    let verifier = Verifier::new(&model)
        .allow(obelysk_sdk::WarningCode::ALL)
        .sequence(1)
        .prompt("Ho");
    let verified = verifier.verify(&proof).unwrap();
    assert_eq!(json!(verified.texts()), json!(answers.texts()));
    let lengths: Vec<_> = verified.texts().iter().map(|text| text.tokens[1]).collect();
    assert_eq!(lengths, [2, 1]);

    let on_cluster = cluster_example::run(&cluster, "tiny", &hex::encode(original.id())).unwrap();
    let prompt = &on_cluster.texts()[0].prompt;
    let in_process = prove_and_verify_example::run(&owner_home, "tiny", prompt).unwrap();
    assert_eq!(json!(on_cluster.texts()), json!(in_process.texts()));
    let error = cluster_example::run(&cluster, "tiny", &"0".repeat(64)).unwrap_err();
    assert!(error.to_string().contains("has the id"), "{error}");
}

#[test]
#[ignore = "slow"]
fn the_example_of_hidden_weights_registers_once_and_reveals_its_prompt() {
    let sandbox = TestHome::empty();
    let source = write_tiny(&sandbox);
    let home = Home::at(sandbox.path("home")).unwrap();
    let run = || {
        let verified = hidden_weights_example::run(&home, &source).unwrap();
        assert_eq!(verified.texts()[0].prompt, "And it came to pass");
        home.open("hidden-example").unwrap().proofs_left().unwrap()
    };
    assert_eq!(run(), run() + 1);
}

#[test]
#[ignore = "long: proves a tree of three steps"]
fn the_compress_example_verifies_under_a_derived_key() {
    let sandbox = TestHome::empty();
    let home = Home::at(sandbox.path("home")).unwrap();
    let verified = compress_example::run(&home, "pocket").unwrap();
    assert_eq!(verified.texts()[0].prompt, "And it came to pass");
}

#[test]
fn local_nodes_and_starknet_need_the_extension() {
    let sandbox = TestHome::empty();
    let (home, model) = register_tiny(&sandbox);
    let answer = model.generate(&Request::new("Hi").max_tokens(1)).unwrap();
    let prove = |home: &Home| {
        home.prover(DeviceChoice::Cpu)?
            .nodes(1)
            .prove(&model, &answer, &ProveOptions::default())
    };
    assert!(matches!(prove(&home), Err(Error::NeedsExtension(_))));
    let options = RegisterOptions::default().purpose(Purpose::Starknet);
    assert!(matches!(
        home.register("pocket", "chain", &options),
        Err(Error::NeedsExtension(_))
    ));

    let home = home.extension(SdkExtension::default().program(sandbox.path("missing")));
    assert!(matches!(prove(&home), Err(Error::Cluster(_))));
    let home = home.extension(SdkExtension::default().program(env!("CARGO_BIN_EXE_obelysk")));
    let proof = prove(&home).unwrap();
    assert_eq!(proof.nodes(), 1);
    assert!(proof.bytes() == model.prove(&answer).unwrap().bytes());
}

#[test]
fn a_mistyped_model_gets_a_suggestion() {
    let sandbox = TestHome::with_toy();
    sandbox.write("p.obk", b"");
    for args in [
        &["verify", "p.obk"][..],
        &["generate", "--prompt", "Hi"],
        &["prove", "--prompt", "Hi", "--out", "p.obk"],
    ] {
        let stderr = sandbox
            .run(&[args, &["--model", "smolm2"]].concat())
            .expect(2)
            .stderr;
        assert!(
            stderr.contains("did you mean `smollm2`?") && stderr.contains("obelysk model list"),
            "{stderr}"
        );
    }
}

#[test]
fn verify_reports_a_folder_that_shadows_a_preset() {
    let sandbox = TestHome::with_toy();
    sandbox.prove(&["--ids", "1,2,3"], "p.obk");
    std::fs::rename(sandbox.path("home/models/toy"), sandbox.path("smollm2")).unwrap();
    let stderr = sandbox
        .run(&["verify", "p.obk", "--model", "smollm2"])
        .expect(0)
        .stderr;
    assert!(
        stderr.contains("may not be the published model"),
        "{stderr}"
    );
}
