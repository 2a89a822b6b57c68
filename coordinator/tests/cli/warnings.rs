//! Tests the warnings of `verify`, proofs made under earlier registrations, and model folders that
//! change while they are read.

use crate::toy::TestHome;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{PublicInput, Sampling, Sequence};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_runtime::proving::local_prover;
use serde_json::{Value, json};
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::JoinHandle;

const SEVERAL_ANSWERS_WARNING: &str = "may admit several answers";
const SEED_WARNING: &str = "the seed was not compared";
/// The golden proof of this model completes "Hi" at temperature 0.8 with seed 5.
const SAMPLING_MODEL: &str = "74861ab/home/models/drawn";
const SAMPLED_PROOF: &str = "74861ab/proofs/drawn-1.obk";

/// Returns the path of a golden file, a stored model or proof that must stay usable.
fn golden_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../tests/golden")
        .join(path)
}

/// Returns a test home with a copy of a golden model's folder in `model` and of a golden proof in
/// `p.obk`.
fn home_with_golden(model: &str, proof: &str) -> TestHome {
    let home = TestHome::empty();
    fs::create_dir(home.path("model")).unwrap();
    for entry in fs::read_dir(golden_path(model))
        .unwrap()
        .map(Result::unwrap)
    {
        fs::copy(entry.path(), home.path("model").join(entry.file_name())).unwrap();
    }
    fs::copy(golden_path(proof), home.path("p.obk")).unwrap();
    home
}

fn verify(home: &TestHome, flags: &[&str]) -> crate::toy::RunOutput {
    home.run(&[&["verify", "p.obk", "--model", "model"], flags].concat())
}

/// Returns whether the proof is accepted with this warning. Asserts that the text and JSON outputs
/// agree.
#[track_caller]
fn has_warning(home: &TestHome, flags: &[&str], warning: &str) -> bool {
    let verdict = verify(home, &[flags, &["--json"]].concat())
        .expect(0)
        .json();
    let in_json = verdict["warnings"]
        .as_array()
        .unwrap()
        .iter()
        .any(|text| text.as_str().unwrap().contains(warning));
    let text = verify(home, flags).expect(0).stdout;
    assert_eq!(
        text.lines()
            .any(|line| line.starts_with("warning") && line.contains(warning)),
        in_json,
        "{text}{verdict}"
    );
    in_json
}

/// Writes the marker file that `model check` leaves for a model id that it has confirmed.
fn mark_checked(home: &TestHome, folder: &str, id: &str) {
    fs::create_dir_all(home.path(folder)).unwrap();
    home.write(&format!("{folder}/{id}"), b"");
}

fn model_id(home: &TestHome) -> String {
    hex::encode(ModelFolder::open_any(&home.path("model")).unwrap().id)
}

#[test]
fn both_answers_of_a_forged_registration_come_with_a_warning() {
    let homes = ["first", "second"]
        .map(|name| home_with_golden("two-answers", &format!("two-answers/{name}.obk")));
    let [first, second] = homes
        .each_ref()
        .map(|home| verify(home, &["--json"]).expect(0).json());
    assert_eq!(first["model_id"], second["model_id"]);
    assert_ne!(first["ids"], second["ids"]);
    for home in &homes {
        assert!(
            has_warning(home, &[], SEVERAL_ANSWERS_WARNING)
                && has_warning(
                    home,
                    &[],
                    "obelysk model check REGISTRATION --source SOURCE"
                )
        );
    }
}

#[test]
fn only_the_verifiers_own_check_of_this_registration_removes_the_warning() {
    let home = home_with_golden(
        "b880065/home/models/encoder",
        "b880065/proofs/encoder-1.obk",
    );
    let id = model_id(&home);
    mark_checked(&home, "model/checked", &id);
    mark_checked(&home, "home/checked", &"0".repeat(64));
    assert!(has_warning(&home, &[], SEVERAL_ANSWERS_WARNING));
    mark_checked(&home, "home/checked", &id);
    assert!(!has_warning(&home, &[], SEVERAL_ANSWERS_WARNING));
    let hidden = home_with_golden("3c5471d/home/models/hidden", "3c5471d/proofs/hidden-1.obk");
    assert!(!has_warning(&hidden, &[], SEVERAL_ANSWERS_WARNING));
}

#[test]
fn a_seed_that_was_not_compared_gives_a_warning() {
    let home = home_with_golden(SAMPLING_MODEL, SAMPLED_PROOF);
    assert!(has_warning(&home, &["--sampled"], SEED_WARNING));
    assert!(has_warning(
        &home,
        &["--temperature", "0.8", "--prompt", "Hi"],
        SEED_WARNING
    ));
    assert!(!has_warning(
        &home,
        &["--temperature", "0.8", "--seed", "5"],
        SEED_WARNING
    ));
    verify(&home, &["--temperature", "0.8", "--seed", "6"]).expect(1);
    verify(&home, &["--prompt", "Hi"]).expect(1);
}

/// Proves three answers to "Hi" together, as `serve` does for several clients: greedy, with seed 5
/// and with seed 6.
fn prove_mixed_batch(home: &TestHome) {
    let mut input = PublicInput::default();
    for seed in [None, Some(5), Some(6)] {
        let sampling = seed
            .map(|seed| format!("--temperature 0.8 --seed {seed}"))
            .unwrap_or_default();
        let command =
            format!("generate --model model --prompt Hi --max-tokens 1 --json {sampling}");
        let generated = home
            .run(&command.split_whitespace().collect::<Vec<_>>())
            .expect(0)
            .json();
        let ids: Vec<u32> = serde_json::from_value(generated["ids"].clone()).unwrap();
        // The temperature is in thousandths.
        let sampling = seed.map(|seed| Sampling {
            temperature: 800,
            seed,
        });
        input.sequences.push(Sequence {
            prompt: ids.len() as u32 - 1,
            completion: 1,
            sampling,
        });
        input.ids.extend(ids);
    }
    let model = ModelFolder::open_any(&home.path("model")).unwrap();
    let spec = JobSpec::new(model.id, Mode::Forked as u8, input.ids, input.sequences);
    let prover = local_prover::load(&model, Vec::new()).unwrap();
    home.write(
        "p.obk",
        &prover.prove(&spec, &|_, _, _| ()).unwrap().0.write(),
    );
}

#[test]
fn sampled_sequences_beside_the_compared_one_are_marked() {
    let home = home_with_golden(SAMPLING_MODEL, SAMPLED_PROOF);
    prove_mixed_batch(&home);
    let uncompared_marks = |flags: &[&str]| -> Vec<bool> {
        let text = verify(&home, flags).expect(0).stdout;
        text.lines()
            .filter(|line| line.starts_with("sampled"))
            .map(|line| line.contains("seed not compared"))
            .collect()
    };
    let greedy_flags = ["--prompt", "Hi"];
    assert!(has_warning(&home, &greedy_flags, "sampled sequences 1, 2,"));
    assert_eq!(uncompared_marks(&greedy_flags), [true, true]);
    let own_sequence = [
        "--prompt",
        "Hi",
        "--sequence",
        "1",
        "--temperature",
        "0.8",
        "--seed",
        "5",
    ];
    assert!(has_warning(&home, &own_sequence, "sampled sequence 2,"));
    assert_eq!(uncompared_marks(&own_sequence), [false, true]);
    assert_eq!(
        verify(&home, &[&own_sequence[..], &["--json"]].concat())
            .expect(0)
            .json()["uncompared_seeds"],
        json!([2])
    );
    verify(&home, &[]).expect(1);
    verify(&home, &["--prompt", "Hi", "--sequence", "2"]).expect(1);
    assert!(
        verify(&home, &["--prompt", "Hi", "--sequence", "3"])
            .expect(1)
            .stdout
            .contains("no sequence 3")
    );
}

#[test]
fn a_newer_registration_verifies_and_inspects_an_older_proof() {
    let home = home_with_golden(
        "f0d951a/home/models/decoder",
        "f0d951a/proofs/decoder-1.obk",
    );
    let old_id = model_id(&home);
    let mut registered = ModelFolder::open_any(&home.path("model"))
        .unwrap()
        .registered;
    let Descriptor::Int16(decoder) = &mut registered.descriptor else {
        panic!("an int16 decoder")
    };
    // Adding the number of fractional bits of a logit, which sampling needs, changes the model id
    // but not the weights.
    decoder.head.fraction = Some(20);
    home.write("model/registered.obr", &registered.write());
    let new_id = model_id(&home);
    for id in [&old_id, &new_id] {
        assert_eq!(
            verify(&home, &["--model-id", id, "--json"])
                .expect(0)
                .json()["model_id"],
            *old_id
        );
    }
    verify(&home, &["--model-id", &"0".repeat(64)]).expect(1);
    home.run(&["inspect", "p.obk", "--model", "model"])
        .expect(0);
    // Both commit to the same weights.
    mark_checked(&home, "home/checked", &new_id);
    assert!(!has_warning(&home, &[], SEVERAL_ANSWERS_WARNING));
}

/// Replaces a file with a named pipe. When the first reader opens it, runs `meanwhile` and then
/// sends that reader the genuine bytes.
fn on_first_read(
    path: PathBuf,
    before_sending: impl FnOnce(&Path) + Send + 'static,
) -> JoinHandle<()> {
    let genuine = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    assert!(
        Command::new("mkfifo")
            .arg(&path)
            .status()
            .unwrap()
            .success()
    );
    std::thread::spawn(move || {
        // Returns once the reader has opened the pipe.
        let mut pipe = fs::OpenOptions::new().write(true).open(&path).unwrap();
        fs::remove_file(&path).unwrap();
        before_sending(&path);
        pipe.write_all(&genuine).unwrap();
    })
}

#[test]
fn a_chat_template_that_is_replaced_after_hashing_is_not_used() {
    let home = home_with_golden(SAMPLING_MODEL, SAMPLED_PROOF);
    // Turns every message into the proved prompt.
    let forged = json!({ "chat_template": "<s>Hi" }).to_string();
    let swap = on_first_read(home.path("model/tokenizer_config.json"), move |path| {
        fs::write(path, forged).unwrap()
    });
    let verdict = verify(
        &home,
        &["--sampled", "--chat", "--prompt", "Did Alice sign?"],
    )
    .expect(1);
    assert!(
        verdict
            .stdout
            .contains("its prompt differs from the text given"),
        "{}",
        verdict.stdout
    );
    swap.join().unwrap();
}

#[test]
fn a_manifest_that_disappears_does_not_make_a_listed_file_optional() {
    let home = home_with_golden(SAMPLING_MODEL, SAMPLED_PROOF);
    fs::remove_file(home.path("model/generation_config.json")).unwrap();
    // The manifest is there for the tokenizer, gone while the missing file is looked for, and back
    // for `config.json`.
    let manifest = home.path("model/manifest.json");
    let bytes = fs::read(&manifest).unwrap();
    let hide = on_first_read(manifest.clone(), |_| ());
    let _restore = on_first_read(home.path("model/config.json"), move |_| {
        fs::write(manifest, bytes).unwrap()
    });
    let refused = verify(&home, &["--sampled", "--ended"]).expect(2);
    assert!(
        refused.stderr.contains("has no generation_config.json"),
        "{}",
        refused.stderr
    );
    hide.join().unwrap();
}

#[test]
fn encoder_settings_that_are_replaced_after_hashing_are_not_used() {
    let home = TestHome::empty();
    home.save_integer_toy("source", 5);
    home.write(
        "source/sentence.json",
        br#"{"longest": null, "unscaled": true}"#,
    );
    home.run(&["model", "register", "source", "--name", "model"])
        .expect(0);
    home.run(&[
        "prove", "--model", "model", "--ids", "1,2,3", "--out", "p.obk",
    ])
    .expect(0);
    let embedding =
        || -> Value { verify(&home, &["--json"]).expect(0).json()["embedding"].clone() };
    let genuine = embedding();
    let forge = |path: &Path| fs::write(path, br#"{"longest": null, "unscaled": false}"#).unwrap();
    let swap = on_first_read(home.path("home/models/model/sentence.json"), forge);
    assert!(genuine.is_array() && embedding() == genuine);
    swap.join().unwrap();
}
