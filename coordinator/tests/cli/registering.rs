//! Tests streaming registration, which processes a model one segment at a time: model ids are
//! stable, a killed run resumes, and an integer model that strays too far from the float model (low
//! fidelity) is refused.

use crate::toy::{RunOutput, TestHome, assert_has_keys, folder_contents, with_trees};
use obelysk_model::store::segment_file;
use obelysk_sdk::{Format, Precision, RegisterOptions, Trees, Weights};
use obelysk_test_models::tiny::{self, Family, Options, WeightFormat};
use std::os::unix::fs::MetadataExt as _;
use std::process::Stdio;
use std::time::Duration;

/// The folder in which the registration of the model `m` saves its progress.
const PROGRESS_FOLDER: &str = "home/models/.unfinished-m";

/// Returns the options that give an int16 decoder format 2 throughout.
pub fn format_2() -> RegisterOptions {
    with_trees(Trees::Separate).format(Format::V2)
}

/// Writes a checkpoint with short calibration and test texts into the folder `float`.
pub fn write_checkpoint(sandbox: &TestHome, family: Family, options: &Options) {
    std::fs::create_dir_all(sandbox.path("float")).unwrap();
    tiny::write(family, &sandbox.path("float"), 1, options).unwrap();
    sandbox.write(
        "float/calibration.txt",
        "The quick brown fox jumps over the lazy dog. "
            .repeat(9)
            .as_bytes(),
    );
    sandbox.write(
        "float/eval.txt",
        "Pack my box with five dozen liquor jugs! "
            .repeat(10)
            .as_bytes(),
    );
}

pub fn register(sandbox: &TestHome, name: &str, extra_args: &[&str]) -> RunOutput {
    sandbox.run(
        &[
            &["model", "register", "float", "--json", "--name", name],
            extra_args,
        ]
        .concat(),
    )
}

pub fn model_id(output: &RunOutput) -> String {
    output.json()["model_id"].as_str().unwrap().to_owned()
}

/// Overwrites the leading values of an f32 tensor in the checkpoint.
pub fn overwrite_tensor(sandbox: &TestHome, tensor: &str, values: &[f32]) {
    let mut bytes = sandbox.read("float/model.safetensors");
    // A safetensors file has the header's length in 8 bytes, then the JSON header, then the data.
    let data_start = 8 + u64::from_le_bytes(*bytes.first_chunk().unwrap()) as usize;
    let header: serde_json::Value = serde_json::from_slice(&bytes[8..data_start]).unwrap();
    let start = data_start + header[tensor]["data_offsets"][0].as_u64().unwrap() as usize;
    bytes.splice(
        start..start + 4 * values.len(),
        values.iter().flat_map(|value| value.to_le_bytes()),
    );
    sandbox.write("float/model.safetensors", &bytes);
}

/// The expected ids come from the release that loaded the whole model into memory.
#[test]
fn streaming_registration_gives_the_released_model_ids() {
    for (family, expected) in [
        (
            Family::Llama,
            "40096aca0353d2c7b63f1a8bdcc875c55b7f73eb34c33678aa7fd25471f167c4",
        ),
        (
            Family::Gpt2,
            "6db77ac923d65801adc8f16735a1dc31c6c551162f22c626889d85a00388c146",
        ),
        (
            Family::Qwen2,
            "995f1aad6d54291193ac0247ccbcdc9dea9c1371cea10f29bec5410449ece57b",
        ),
    ] {
        let sandbox = TestHome::empty();
        write_checkpoint(&sandbox, family, &Options::for_family(family));
        assert_eq!(
            model_id(
                &sandbox
                    .register_with_sdk("float", "m", format_2())
                    .expect(0)
            ),
            expected,
            "{family:?}"
        );
        assert!(!sandbox.path(PROGRESS_FOLDER).exists());
    }
}

#[test]
fn new_registrations_have_a_unique_output_and_existing_names_keep_their_format() {
    let sandbox = TestHome::empty();
    write_checkpoint(
        &sandbox,
        Family::Llama,
        &Options {
            layers: 1,
            ..Options::for_family(Family::Llama)
        },
    );
    let new_format_id = model_id(&register(&sandbox, "new", &[]).expect(0));
    assert_eq!(
        sandbox
            .run(&["model", "show", "new", "--json"])
            .expect(0)
            .json()["one_answer"],
        true
    );
    let old_format_id = model_id(
        &sandbox
            .register_with_sdk("float", "m", format_2())
            .expect(0),
    );
    let again = register(&sandbox, "m", &[]).expect(0);
    assert!(
        model_id(&again) == old_format_id
            && old_format_id != new_format_id
            && again.stderr.contains("keeps format 2"),
        "{}",
        again.stderr
    );
    assert_eq!(
        model_id(&register(&sandbox, "m", &["--replace"]).expect(0)),
        new_format_id
    );
}

#[test]
#[ignore = "slow"]
fn a_killed_registration_resumes_without_redoing_finished_layers() {
    let sandbox = TestHome::empty();
    write_checkpoint(
        &sandbox,
        Family::Llama,
        &Options {
            layers: 12,
            ..Options::for_family(Family::Llama)
        },
    );
    let mut command = sandbox.command(&["model", "register", "float", "--name", "m"]);
    let mut child = command
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    // Segment 2 is finished by the time that this one is written.
    while !sandbox
        .path(&format!("{PROGRESS_FOLDER}/segment-0004.bin"))
        .exists()
    {
        assert!(
            child.try_wait().unwrap().is_none(),
            "the registration ended before it could be killed"
        );
        std::thread::sleep(Duration::from_millis(1));
    }
    child.kill().unwrap();
    child.wait().unwrap();
    assert!(
        sandbox
            .run(&["model", "show"])
            .expect(0)
            .stderr
            .contains("`m` is not finished")
    );
    let file_identity = |path: String| {
        sandbox
            .path(&path)
            .metadata()
            .map(|file| (file.ino(), file.modified().unwrap()))
            .unwrap()
    };
    let files = ["segment-0001.bin", "segment-0002.bin"];
    let before = files.map(|file| file_identity(format!("{PROGRESS_FOLDER}/{file}")));
    let resumed = register(&sandbox, "m", &[]).expect(0);
    assert!(
        resumed
            .stderr
            .contains("of 14 segments were finished already"),
        "{}",
        resumed.stderr
    );
    assert_eq!(
        files.map(|file| file_identity(format!("home/models/m/{file}"))),
        before
    );
    assert!(!sandbox.path(PROGRESS_FOLDER).exists());
    register(&sandbox, "whole", &[]).expect(0);
    assert!(
        folder_contents(&sandbox.path("home/models/m"))
            == folder_contents(&sandbox.path("home/models/whole"))
    );
}

#[test]
#[ignore = "long: one of several faults during a registration"]
fn saved_progress_of_separate_trees_is_reused_only_if_intact_and_for_the_same_inputs() {
    let sandbox = TestHome::empty();
    write_checkpoint(
        &sandbox,
        Family::Llama,
        &Options {
            stored: WeightFormat::F32,
            ..Options::for_family(Family::Llama)
        },
    );
    // With separate trees, each segment is committed as soon as it is quantised, to a file of its own.
    let separate = with_trees(Trees::Separate);
    let register = |name, options| sandbox.register_with_sdk("float", name, options);
    let expected = model_id(&register("whole", separate).expect(0));
    let replace = separate.replace(true);
    // A name that is already taken makes the run fail at the very end, with all progress saved.
    let register_until_failure = |options| {
        sandbox.register_format_2_toy("m", 5);
        let stderr = register("m", options).expect(2).stderr;
        assert!(
            stderr.contains("--replace") && stderr.contains("the next run resumes"),
            "{stderr}"
        );
        stderr
    };
    // Nodes compare these records, and the next release may resume from them. If they change, their
    // version must be raised.
    let assert_saved = |golden: &str| {
        let line = |(name, bytes): &(String, Vec<u8>)| {
            format!("{name} {} {}\n", bytes.len(), blake3::hash(bytes))
        };
        let saved: String = folder_contents(&sandbox.path(PROGRESS_FOLDER))
            .iter()
            .map(line)
            .collect();
        let golden = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../tests/golden")
            .join(golden);
        assert!(
            saved == std::fs::read_to_string(golden).unwrap_or_default(),
            "\n{saved}"
        );
    };
    register_until_failure(format_2());
    assert_saved("registration-progress-v1.txt");
    assert!(
        !register_until_failure(separate).contains("resumed"),
        "another format needs other weights"
    );
    assert!(register_until_failure(separate).contains("4 of 4 segments"));
    assert_saved("registration-progress-v1-format-3.txt");
    for damaged in [
        "segment-0001.bin",
        "oracle-002.obw",
        "stream-0000",
        "statistics-0002",
    ] {
        let mut bytes = sandbox.read(&format!("{PROGRESS_FOLDER}/{damaged}"));
        bytes[60] ^= 1;
        sandbox.write(&format!("{PROGRESS_FOLDER}/{damaged}"), &bytes);
    }
    assert_eq!(model_id(&register("m", replace).expect(0)), expected);
    assert!(
        folder_contents(&sandbox.path("home/models/m"))
            == folder_contents(&sandbox.path("home/models/whole"))
    );

    register_until_failure(separate);
    overwrite_tensor(&sandbox, "model.layers.0.mlp.up_proj.weight", &[0.25]);
    let changed = register("m", replace).expect(0);
    assert!(
        changed.stderr.contains("starting from the beginning"),
        "{}",
        changed.stderr
    );
    assert_eq!(
        model_id(&changed),
        model_id(&register("changed", separate).expect(0))
    );
    assert_ne!(model_id(&changed), expected);
}

/// Returns a test text of more than four chunks, so that a sample leaves some out.
pub fn long_test_text() -> String {
    "Pack my box with five dozen liquor jugs! ".repeat(32)
}

/// Returns the number of positions in the fidelity report of a registered model.
fn measured_tokens(sandbox: &TestHome, name: &str) -> u64 {
    let report = sandbox.read(&format!("home/models/{name}/fidelity.json"));
    let report: serde_json::Value = serde_json::from_slice(&report).unwrap();
    report["tokens"].as_u64().unwrap()
}

#[test]
fn a_sample_of_the_test_text_changes_the_report_but_no_weight() {
    let sandbox = TestHome::empty();
    let options = Options {
        layers: 1,
        ..Options::for_family(Family::Llama)
    };
    write_checkpoint(&sandbox, Family::Llama, &options);
    sandbox.write("float/eval.txt", long_test_text().as_bytes());
    let sample = register(&sandbox, "sample", &["--test-text", "sample"]).expect(0);
    let default = register(&sandbox, "default", &[]).expect(0);
    assert_ne!(model_id(&sample), model_id(&default));
    assert!(measured_tokens(&sandbox, "sample") <= 1020);
    assert!(measured_tokens(&sandbox, "default") > 1020, "a tiny model");
    for file in [
        "descriptor.bin".to_owned(),
        segment_file(0),
        segment_file(1),
        segment_file(2),
    ] {
        let read = |name: &str| sandbox.read(&format!("home/models/{name}/{file}"));
        assert!(read("sample") == read("default"), "{file}");
    }
    // Without the report and the manifest, `model check` has to try both texts.
    sandbox.write(
        "registered.obr",
        &sandbox.read("home/models/sample/registered.obr"),
    );
    for (registration, is_measured_again) in [("sample", false), ("registered.obr", true)] {
        let checked = sandbox
            .run(&["model", "check", registration, "--source", "float"])
            .expect(0);
        assert!(checked.stdout.contains("the source gives the same report"));
        assert_eq!(checked.stderr.contains("fidelity again"), is_measured_again);
    }
}

/// Adds an outlier in a channel that is never active. It does not affect the float model, but makes
/// the rest of its matrix round to zero.
pub fn break_quantisation_of_layer_1(sandbox: &TestHome, width: usize) {
    overwrite_tensor(
        sandbox,
        "model.layers.1.mlp.gate_proj.weight",
        &vec![0.0; width],
    );
    overwrite_tensor(sandbox, "model.layers.1.mlp.up_proj.weight", &[1e4]);
}

#[test]
fn a_poor_sample_is_followed_by_the_full_test_text() {
    let sandbox = TestHome::empty();
    let options = Options {
        stored: WeightFormat::F32,
        layers: 2,
        ..Options::for_family(Family::Llama)
    };
    write_checkpoint(&sandbox, Family::Llama, &options);
    sandbox.write("float/eval.txt", long_test_text().as_bytes());
    break_quantisation_of_layer_1(&sandbox, options.width);
    let refused = register(&sandbox, "m", &["--test-text", "sample"]).expect(2);
    assert!(
        refused.stderr.contains("measuring on the full text"),
        "{}",
        refused.stderr
    );
    let accept = |name: &str, test_text: &str| {
        register(
            &sandbox,
            name,
            &["--accept-low-fidelity", "--test-text", test_text],
        )
        .expect(0)
    };
    let resumed = accept("m", "sample");
    assert!(
        resumed.stderr.contains("4 of 4 segments"),
        "{}",
        resumed.stderr
    );
    assert_eq!(model_id(&resumed), model_id(&accept("full", "full")));
}

#[test]
fn a_low_fidelity_model_is_refused_unless_explicitly_accepted() {
    let sandbox = TestHome::empty();
    let options = Options {
        stored: WeightFormat::F32,
        layers: 3,
        ..Options::for_family(Family::Llama)
    };
    write_checkpoint(&sandbox, Family::Llama, &options);
    break_quantisation_of_layer_1(&sandbox, options.width);
    for refused in [
        register(&sandbox, "m", &[]),
        sandbox.run(&["model", "quantise", "float", "--out", "integer"]),
    ] {
        let stderr = refused.expect(2).stderr;
        assert!(
            stderr.contains("Most is lost in layer 1,") && stderr.contains("--accept-low-fidelity"),
            "{stderr}"
        );
    }
    assert!(!sandbox.path("home/models/m").exists() && !sandbox.path("integer").exists());
    let accepted = register(&sandbox, "m", &["--accept-low-fidelity"]).expect(0);
    assert!(
        accepted.stderr.contains("5 of 5 segments") && accepted.stderr.contains("layer 1"),
        "{}",
        accepted.stderr
    );
    sandbox
        .run(&[
            "model",
            "quantise",
            "float",
            "--out",
            "integer",
            "--accept-low-fidelity",
        ])
        .expect(0);
    assert_eq!(
        model_id(
            &sandbox
                .run(&["model", "register", "integer", "--name", "n", "--json"])
                .expect(0)
        ),
        model_id(&accepted)
    );
}

#[test]
fn the_benchmark_registers_the_checkpoint_that_it_can_also_write() {
    let sandbox = TestHome::empty();
    let bench = |extra_args: &[&str]| {
        sandbox.run(
            &[
                &[
                    "bench",
                    "register",
                    "--shape",
                    "32,2,1,16,64",
                    "--vocab",
                    "320",
                    "--json",
                ],
                extra_args,
            ]
            .concat(),
        )
    };
    let measured = bench(&[]).expect(0).json();
    let row = &measured["rows"][0];
    assert_has_keys(
        row,
        &[
            "layers",
            "calibration_tokens",
            "test_tokens",
            "seconds",
            "core_seconds",
            "peak_memory_bytes",
            "disk_bytes",
        ],
    );
    assert!(row["top1_agreement"].as_f64().unwrap() > 0.98, "{row}");
    bench(&["--out", "float"]).expect(0);
    assert!(
        bench(&["--out", "float"])
            .expect(2)
            .stderr
            .contains("not empty")
    );
    assert_eq!(
        model_id(&register(&sandbox, "m", &[]).expect(0)),
        row["model_id"]
    );
    sandbox
        .run(&[
            "generate",
            "--model",
            "m",
            "--chat",
            "--prompt",
            "Hello, Zürich",
            "--max-tokens",
            "4",
        ])
        .expect(0);
}

#[test]
fn the_rotated_basis_survives_an_outlying_weight_and_is_recomputed() {
    let sandbox = TestHome::empty();
    let options = Options {
        stored: WeightFormat::F32,
        ..Options::for_family(Family::Llama)
    };
    write_checkpoint(&sandbox, Family::Llama, &options);
    break_quantisation_of_layer_1(&sandbox, options.width);
    register(&sandbox, "m", &["--basis", "original"]).expect(2);
    register(&sandbox, "m", &["--basis", "rotated", "--weights", "int8"]).expect(2);
    let rotated = register(&sandbox, "m", &["--basis", "rotated"]).expect(0);
    let again = register(&sandbox, "m", &[]).expect(0);
    assert_eq!(model_id(&rotated), model_id(&again));
    sandbox.write("bare.obr", &sandbox.read("home/models/m/registered.obr"));
    for (registration, tries_both) in [("m", false), ("bare.obr", true)] {
        let checked = sandbox
            .run(&["model", "check", registration, "--source", "float"])
            .expect(0);
        assert_eq!(checked.stderr.contains("trying the other"), tries_both);
    }
}

#[test]
#[ignore = "slow"]
fn extended_precision_is_kept_by_a_name_and_recomputed_from_a_bare_registration() {
    let sandbox = TestHome::empty();
    write_checkpoint(&sandbox, Family::Llama, &Options::for_family(Family::Llama));
    let extended = "--precision=extended";
    let in_format_2 = format_2().precision(Precision::Extended);
    for (refused, cause) in [
        (
            register(&sandbox, "m", &[extended, "--weights=int8"]),
            "--precision",
        ),
        (
            sandbox.register_with_sdk("float", "m", in_format_2),
            "extended precision",
        ),
    ] {
        let stderr = refused.expect(2).stderr;
        assert!(stderr.contains(cause), "{stderr}");
    }
    let id = |name: &str, args: &[&str]| model_id(&register(&sandbox, name, args).expect(0));
    let first = id("m", &[extended]);
    assert_eq!(id("m", &[]), first);
    assert_ne!(id("standard", &[]), first);
    let for_contract = sandbox.run(&[
        "model",
        "register",
        "home/models/m",
        "--name=c",
        "--suite=poseidon252",
        "--json",
    ]);
    assert_ne!(model_id(&for_contract.expect(0)), first);
    sandbox.write("bare.obr", &sandbox.read("home/models/m/registered.obr"));
    sandbox
        .run(&["model", "check", "bare.obr", "--source", "float"])
        .expect(0);
}

#[test]
#[ignore = "slow"]
fn slices_are_kept_by_a_name_and_recomputed_from_a_bare_registration() {
    let sandbox = TestHome::empty();
    let options = Options::for_family(Family::Qwen2);
    write_checkpoint(&sandbox, Family::Qwen2, &options);
    let limit = (2 * options.width * options.ffn).to_string();
    let sliced = |extra: &[&str]| {
        register(
            &sandbox,
            "m",
            &[&["--slice-weights", limit.as_str()], extra].concat(),
        )
    };
    for (flag, cause) in [
        ("--weights=int8", "--slice-weights"),
        ("--hidden", "cannot be hidden"),
    ] {
        let stderr = sliced(&[flag]).expect(2).stderr;
        assert!(stderr.contains(cause), "{stderr}");
    }
    let id = model_id(&sliced(&[]).expect(0));
    assert_eq!(model_id(&register(&sandbox, "m", &[]).expect(0)), id);
    let shown = sandbox
        .run(&["model", "show", "m", "--json"])
        .expect(0)
        .json();
    assert_eq!(shown["layers"], options.layers);
    assert!(shown["slices"].as_u64() >= Some(3 * options.layers as u64));
    sandbox.write("bare.obr", &sandbox.read("home/models/m/registered.obr"));
    sandbox
        .run(&["model", "check", "bare.obr", "--source", "float"])
        .expect(0);
}

#[test]
#[ignore = "slow"]
fn a_name_keeps_int8_weights_and_layer_features_are_refused_with_the_cause() {
    let sandbox = TestHome::empty();
    write_checkpoint(
        &sandbox,
        Family::Gemma2,
        &Options::for_family(Family::Gemma2),
    );
    let id = |name: &str, args: &[&str]| model_id(&register(&sandbox, name, args).expect(0));
    let int8 = id("old", &["--weights", "int8"]);
    assert_eq!(id("old", &[]), int8);
    assert_ne!(id("new", &[]), int8);
    id("hidden", &["--hidden"]);
    for (refused, remedy) in [
        (
            sandbox.register_with_sdk("float", "m", format_2().weights(Weights::Int16)),
            "format 2",
        ),
        (register(&sandbox, "m", &["--basis", "rotated"]), "--basis"),
    ] {
        let stderr = refused.expect(2).stderr;
        assert!(
            stderr.contains("norms after its branches") && stderr.contains(remedy),
            "{stderr}"
        );
    }
}

/// Registers the checkpoint `float` as a release did, and returns the new model's folder in the cache.
pub fn register_with_recipe(home: &TestHome, release: &str) -> std::path::PathBuf {
    use obelysk_runtime::models::{defaults::Defaults, home::HomeFolder};
    use obelysk_runtime::{host::LogHost, register};
    let cache = HomeFolder::find(Some(home.path("home"))).unwrap();
    let cache = cache.recipe_cache(&Defaults::named(release).unwrap());
    let options = RegisterOptions::default();
    let model = register::register(&LogHost, &cache, &home.path("float"), "earlier", &options);
    model.unwrap().path
}
