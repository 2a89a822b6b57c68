//! Tests that registration obeys or names a model's settings of generation, that the id of earlier
//! releases stays usable, and that `--try-finer` keeps the best options.

use crate::checkpoint_server::CheckpointServer;
use crate::cluster_register::isolate_environment;
use crate::endpoint::Server;
use crate::registering::{model_id, overwrite_tensor, register};
use crate::toy::{RunOutput, TestHome};
use crate::verdicts::edit_json;
use obelysk_test_models::tiny::{self, Family, Options, WeightFormat};
use serde_json::{Value, json};

/// Returns a home folder with a checkpoint in `float`.
fn checkpoint() -> TestHome {
    let home = TestHome::empty();
    std::fs::create_dir(home.path("float")).unwrap();
    let options = Options {
        layers: 1,
        stored: WeightFormat::F32,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &home.path("float"), 1, &options).unwrap();
    home.write_short_texts("float");
    home
}

fn run(home: &TestHome, line: &str) -> RunOutput {
    home.run(&line.split(' ').collect::<Vec<_>>())
}

/// Registers `float` as `old`, as the releases before 0.2.2 did, and returns its id.
fn register_misread(home: &TestHome) -> String {
    let folder = crate::registering::register_with_recipe(home, "0.2.0");
    std::fs::rename(folder, home.path("home/models/old")).unwrap();
    model_id(&run(home, "model show old --json").expect(0))
}

/// Returns the completion of the one sequence that a command has generated.
fn completion(output: RunOutput) -> Vec<u64> {
    let output = output.expect(0).json();
    let ids: Vec<u64> = serde_json::from_value(output["ids"].clone()).unwrap();
    ids[output["sequences"][0][0].as_u64().unwrap() as usize..].to_vec()
}

fn set_settings(home: &TestHome, settings: &Value) {
    home.write(
        "float/generation_config.json",
        settings.to_string().as_bytes(),
    );
}

/// Moves the chat template from the tokenizer's settings to `chat_template.json`.
fn move_template(home: &TestHome) {
    edit_json(&home.path("float/tokenizer_config.json"), |config| {
        let file = json!({ "chat_template": config["chat_template"].take() }).to_string();
        home.write("float/chat_template.json", file.as_bytes());
    });
}

#[test]
#[ignore = "slow"]
fn suppressed_tokens_are_never_generated_and_the_earlier_id_stays_usable() {
    let home = checkpoint();
    register(&home, "plain", &[]).expect(0);
    let generate = "generate --prompt Hi --max-tokens 3 --json --model";
    let token = completion(run(&home, &format!("{generate} plain")))[0];
    let settings = json!({
        "eos_token_id": tiny::EOS, "suppress_tokens": [token], "repetition_penalty": 1.1,
        "begin_suppress_tokens": [9],
    });
    set_settings(&home, &settings);
    let registered = register(&home, "new", &[]).expect(0);
    for phrase in [
        "never be generated",
        "repetition_penalty 1.1",
        "begin_suppress_tokens [9]",
    ] {
        assert!(registered.stderr.contains(phrase), "{}", registered.stderr);
    }
    let shown = run(&home, "model show new --json").expect(0).json();
    assert_eq!(shown["generation"]["suppressed_tokens"], json!([token]));
    assert_eq!(
        shown["generation"]["penalties"],
        json!(["repetition_penalty 1.1"])
    );
    let biased = format!("{generate} new --logit-bias {token}=100");
    assert!(!completion(run(&home, &biased)).contains(&token));
    let prove = "prove --prompt Hi --max-tokens 3 --json --continuable --out new.obk --model new";
    assert!(!completion(run(&home, prove)).contains(&token));
    run(&home, "verify new.obk --model new").expect(0);
    let checked = run(&home, "model check new --source float").expect(0);
    assert!(!checked.stdout.contains("generation settings"));

    // An earlier recipe gives the earlier function, and the name then keeps it.
    let earlier = register_misread(&home);
    let again = register(&home, "old", &[]).expect(0);
    assert_eq!(model_id(&again), earlier);
    assert!(again.stderr.contains("--replace"), "{}", again.stderr);
    let prove = "prove --prompt Hi --max-tokens 1 --json --out old.obk --model old";
    assert_eq!(completion(run(&home, prove)), [token]);
    let checked = run(&home, "model check old --source float").expect(0);
    assert!(checked.stdout.contains("generation settings"));
    run(&home, "verify old.obk --model new").expect(1);
    let pinned = format!("verify old.obk --model new --model-id {}", earlier);
    run(&home, &pinned).expect(0);
}

#[test]
fn an_end_token_and_a_template_that_only_other_files_have_are_obeyed() {
    let home = checkpoint();
    set_settings(&home, &json!({ "eos_token_id": 4 }));
    move_template(&home);
    // Neither a stray file nor an earlier release's record selects that release's reading.
    std::fs::create_dir_all(home.path("home/lost+found")).unwrap();
    home.write("home/defaults.json", br#"{"format":1,"release":"0.2.0"}"#);
    register(&home, "new", &[]).expect(0);
    register_misread(&home);
    register(&home, "old", &[]).expect(0);
    let eos = u64::from(tiny::EOS);
    let generate = format!("generate --prompt Hi --max-tokens 2 --logit-bias {eos}=100 --json");
    assert_eq!(
        completion(run(&home, &format!("{generate} --chat --model new"))),
        [eos]
    );
    assert_eq!(
        completion(run(&home, &format!("{generate} --model old"))),
        [eos, eos]
    );
    let refused = run(&home, &format!("{generate} --chat --model old")).expect(2);
    assert!(refused.stderr.contains("no chat template"));
    for name in ["new", "old"] {
        run(&home, &format!("model check {name} --source float")).expect(0);
    }

    let line = "serve --json --port 0 --prove none --model new --model old";
    let server = Server::spawn(&mut home.command(&line.split(' ').collect::<Vec<_>>()));
    let ask = |model: &str| {
        let request = json!({ "model": model, "prompt": "Hi", "max_tokens": 1 });
        server.post("/v1/completions", &[], &request)
    };
    assert_eq!(ask("new").status, 200);
    let refusal = ask("old");
    assert_eq!(refusal.status, 409);
    assert!(
        refusal.body.contains("--name old --replace"),
        "{}",
        refusal.body
    );
}

#[test]
#[ignore = "slow"]
fn a_stored_proof_of_a_misread_model_verifies_by_its_published_name() {
    let publisher = checkpoint();
    move_template(&publisher);
    let hub = CheckpointServer::start(&publisher.path("float"));
    let home = TestHome::empty();
    let run_with_hub = |line: &str| -> RunOutput {
        let args: Vec<&str> = line.split(' ').chain(["--model", "hf:org/tiny"]).collect();
        let mut command = isolate_environment(home.command(&args));
        RunOutput::from(command.env("HF_ENDPOINT", hub.url()).output().unwrap()).expect(0)
    };
    // This needs the download to have `chat_template.json`.
    run_with_hub("prove --chat --prompt Hi --max-tokens 1 --out own.obk");
    let publisher = TestHome::empty();
    crate::seeds::copy_private_folder(
        &home.path("home/cache/hf-org--tiny"),
        &publisher.path("float"),
    );
    std::fs::create_dir_all(publisher.path("home/models")).unwrap();
    register_misread(&publisher);
    run(
        &publisher,
        "prove --prompt Hi --max-tokens 1 --out old.obk --model old",
    )
    .expect(0);
    home.write("old.obk", &publisher.read("old.obk"));
    let notes = run_with_hub("verify old.obk").stderr;
    assert!(notes.contains("recipe of release 0.2.0"), "{notes}");
}

#[test]
fn a_poor_report_names_the_finer_options_and_one_option_keeps_the_best() {
    let home = checkpoint();
    // One large channel of the first token leaves the others few bits, unless the basis is rotated.
    overwrite_tensor(&home, "model.embed_tokens.weight", &[300.0]);
    let divergence = |name: &str| {
        let shown = run(&home, &format!("model show {name} --json")).expect(0);
        shown.json()["fidelity"]["divergence"].as_f64().unwrap()
    };
    let plain = register(&home, "plain", &["--accept-low-fidelity"]).expect(0);
    assert!(
        plain
            .stderr
            .contains("--basis rotated --precision extended may")
    );
    let finer = register(&home, "finer", &["--try-finer"]).expect(0);
    assert!(divergence("plain") > 0.001 && divergence("finer") < 0.001);
    let explicit = ["--basis", "rotated", "--precision", "extended"];
    let explicit = register(&home, "explicit", &explicit).expect(0);
    assert_eq!(model_id(&finer), model_id(&explicit));
    run(&home, "model check finer --source float").expect(0);

    let fixed = [
        "--try-finer",
        "--basis",
        "original",
        "--accept-low-fidelity",
    ];
    let fixed = register(&home, "fixed", &fixed).expect(0);
    assert!(
        fixed.stderr.contains("trying --precision extended") && !fixed.stderr.contains("rotated")
    );
    let unfinished = std::fs::read_dir(home.path("home/models"))
        .unwrap()
        .flatten();
    assert!(
        unfinished
            .into_iter()
            .all(|it| !it.file_name().to_string_lossy().contains("unfinished"))
    );
}

#[test]
fn a_new_family_gets_fine_attention_and_calibrates_on_chats() {
    let home = TestHome::empty();
    std::fs::create_dir(home.path("float")).unwrap();
    let options = Options {
        layers: 2,
        ..Options::for_family(Family::Qwen3)
    };
    tiny::write_hybrid(&home.path("float"), 1, &options).unwrap();
    home.write_short_texts("float");
    let registered = |name: &str, flags: &[&str]| {
        let flags = [flags, &["--accept-low-fidelity"]].concat();
        model_id(&register(&home, name, &flags).expect(0))
    };
    assert_eq!(
        registered("default", &[]),
        registered("explicit", &["--attention", "fine", "--try-finer"])
    );
    let manifest = home.read("home/models/default/manifest.json");
    let manifest: Value = serde_json::from_slice(&manifest).unwrap();
    assert_eq!(manifest["quantisation"]["calibration_chats"], 4);
}

#[test]
fn a_padded_proof_may_have_a_suppressed_token_anywhere_in_its_prompt() {
    let home = checkpoint();
    set_settings(
        &home,
        &json!({ "eos_token_id": tiny::EOS, "suppress_tokens": [70] }),
    );
    register(&home, "new", &[]).expect(0);
    let prove =
        "prove --model new --ids 70,70,5,6,7,70 --max-tokens 2 --ignore-eos --padded --out p.obk";
    run(&home, prove).expect(0);
    run(&home, "verify p.obk --model new").expect(0);
}
