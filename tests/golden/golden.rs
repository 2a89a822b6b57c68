//! Checks that files stored by earlier releases (registrations, proofs and a coordinator's folder)
//! still load, and that they are rejected if one byte is changed.
//!
//! `README.md` describes the files in this folder and how to generate them for a release.

use crate::nodes::{coordinator_with, node, token};
use crate::toy::TestHome;
use obelysk_coordinator::{CoordinatorError, CoordinatorState};
use obelysk_model::weights::IntegerModel;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_test_models::tiny::{self, Family, MIN_VOCAB, Options, Rope};
use obelysk_test_models::toy::{self, DecoderToy};
use obelysk_wire::BlobRef;
use serde_json::{Value, json};
use std::fs;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The file with the results that a release reported for its own files.
const EXPECTED_FILE: &str = "said.json";
/// The JSON keys of a verified proof whose values must not change. Other keys are ignored.
const STABLE_PROOF_KEYS: [&str; 5] = ["model_id", "mode", "ids", "sequences", "embedding"];
/// The JSON keys of a finished job whose values must not change.
const STABLE_JOB_KEYS: [&str; 8] = [
    "id",
    "model",
    "segments",
    "state",
    "submitted_unix_s",
    "ended_unix_s",
    "proof",
    "proof_bytes",
];
/// Arguments for a private coordinator that serves one model.
const SERVE_ARGS: [&str; 2] = ["--model", "encoder"];

/// The golden files of one release, and the results that it reported for them.
struct Release {
    folder: PathBuf,
    expected: Value,
}

impl Release {
    fn all() -> Vec<Self> {
        let golden_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden");
        let folders = fs::read_dir(golden_dir)
            .expect("golden files")
            .map(|entry| entry.expect("entry").path());
        let read_expected = |folder: &PathBuf| fs::read(folder.join(EXPECTED_FILE)).ok();
        let releases =
            folders.filter_map(|folder| read_expected(&folder).map(|bytes| (folder, bytes)));
        let parsed = releases.map(|(folder, bytes)| Self {
            folder,
            expected: serde_json::from_slice(&bytes).expect("JSON"),
        });
        let all: Vec<_> = parsed.collect();
        assert!(!all.is_empty(), "no release has golden files");
        all
    }

    /// Copies the release's home folder to a temporary folder and restores its private permissions,
    /// which git does not store.
    fn copy_to_sandbox(&self) -> TestHome {
        let sandbox = TestHome::empty();
        copy(&self.folder.join("home"), &sandbox.path("home"));
        sandbox
    }

    /// Returns the releases whose golden files include a coordinator's folder.
    fn with_job() -> Vec<Self> {
        let all: Vec<_> = Self::all()
            .into_iter()
            .filter(|release| !release.expected["job"].is_null())
            .collect();
        assert!(
            !all.is_empty(),
            "no release has a golden coordinator folder"
        );
        all
    }

    /// Returns the non-empty list under `key` in the release's expected results.
    fn list(&self, key: &str) -> &[Value] {
        let list = self.expected[key]
            .as_array()
            .map(Vec::as_slice)
            .unwrap_or_default();
        assert!(
            !list.is_empty(),
            "{} has no entries for {key}",
            self.folder.display()
        );
        list
    }

    fn proof(&self, name: &str) -> Vec<u8> {
        fs::read(self.folder.join("proofs").join(name)).expect("a proof")
    }
}

/// Copies a folder recursively, with permissions for the owner only.
fn copy(from: &Path, to: &Path) {
    fs::DirBuilder::new()
        .mode(0o700)
        .recursive(true)
        .create(to)
        .expect("the folder is created");
    for entry in fs::read_dir(from)
        .expect("a folder")
        .map(|entry| entry.expect("entry"))
    {
        let from = entry.path();
        let to = to.join(entry.file_name());
        if from.is_dir() {
            copy(&from, &to);
        } else {
            fs::copy(&from, &to).expect("copied");
            fs::set_permissions(&to, fs::Permissions::from_mode(0o600)).expect("set");
        }
    }
}

fn text(value: &Value) -> &str {
    value
        .as_str()
        .unwrap_or_else(|| panic!("{value} is not a string"))
}

/// Returns the object with only the given keys.
fn only(keys: &[&str], object: &Value) -> Value {
    keys.iter()
        .map(|key| ((*key).to_owned(), object[*key].clone()))
        .collect()
}

fn models(sandbox: &TestHome) -> Value {
    let shown = sandbox.run(&["model", "show", "--json"]).expect(0).json();
    let models = shown["models"].as_array().expect("a list").iter();
    models
        .map(|model| only(&["name", "model_id"], model))
        .collect()
}

/// Returns the stable part of `verify`'s output for a proof made with `args`. The sampling
/// arguments are passed on, because a sampled completion is only accepted with them.
fn verified(sandbox: &TestHome, proof: &str, model: &str, args: &[&str]) -> Value {
    let sampling_args = args
        .iter()
        .position(|arg| *arg == "--temperature")
        .map_or(&[][..], |at| &args[at..at + 4]);
    only(
        &STABLE_PROOF_KEYS,
        &sandbox
            .run(
                &[
                    &["verify", proof, "--model", model, "--json"],
                    sampling_args,
                ]
                .concat(),
            )
            .expect(0)
            .json(),
    )
}

/// Returns the `prove` command line that produced a golden proof.
fn prove_args<'a>(proof: &'a Value, out: &'a str) -> Vec<&'a str> {
    let args = proof["args"]
        .as_array()
        .expect("arguments")
        .iter()
        .map(text);
    ["prove", "--model", text(&proof["model"]), "--out", out]
        .into_iter()
        .chain(args)
        .collect()
}

/// Changes a byte in the middle of a file.
fn corrupt(path: &Path) {
    let mut bytes = fs::read(path).expect("a file");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).expect("written");
}

#[test]
fn registrations_keep_their_ids_and_prove_the_same_bytes() {
    for release in Release::all() {
        let sandbox = release.copy_to_sandbox();
        assert_eq!(models(&sandbox), release.expected["models"]);
        for proof in release.list("proofs") {
            let name = text(&proof["name"]);
            let folder = format!("home/models/{}", text(&proof["model"]));
            if sandbox.path(&folder).join("descriptor.bin").exists() {
                sandbox.run(&prove_args(proof, "again.obk")).expect(0);
                assert!(
                    sandbox.read("again.obk") == release.proof(name),
                    "{name} differs from the golden proof"
                );
            }
        }
    }
}

#[test]
fn proofs_verify_and_are_rejected_with_a_changed_byte() {
    for release in Release::all() {
        let sandbox = release.copy_to_sandbox();
        for proof in release.list("proofs") {
            let name = text(&proof["name"]);
            let model = text(&proof["model"]);
            sandbox.write(name, &release.proof(name));
            let args: Vec<&str> = proof["args"]
                .as_array()
                .expect("arguments")
                .iter()
                .map(text)
                .collect();
            assert_eq!(
                verified(&sandbox, name, model, &args),
                proof["said"],
                "{name}"
            );
            if args.contains(&"--hide") {
                sandbox.write("opening", &release.proof(&format!("{name}.opening")));
                let opened = sandbox
                    .run(&[
                        "verify",
                        name,
                        "--model",
                        model,
                        "--opening",
                        "opening",
                        "--json",
                    ])
                    .expect(0)
                    .json();
                assert_eq!(opened["ids"], proof["opened"], "{name}");
            }
            corrupt(&sandbox.path(name));
            sandbox.run(&["verify", name, "--model", model]).expect(1);
        }
    }
}

#[test]
fn registrations_with_a_changed_byte_are_rejected() {
    for release in Release::all() {
        let proof = &release.list("proofs")[0];
        let model = text(&proof["model"]);
        for file in ["descriptor.bin", "segment-0001.bin"] {
            let sandbox = release.copy_to_sandbox();
            if !sandbox
                .path(&format!("home/models/{model}/{file}"))
                .exists()
            {
                continue;
            }
            corrupt(&sandbox.path(&format!("home/models/{model}/{file}")));
            let failure = sandbox.run(&prove_args(proof, "again.obk")).expect(2);
            assert!(
                failure.stderr.contains(model) && !sandbox.path("again.obk").exists(),
                "{file}: {}",
                failure.stderr
            );
        }
        let sandbox = release.copy_to_sandbox();
        sandbox.write("proof", &release.proof(text(&proof["name"])));
        corrupt(&sandbox.path(&format!("home/models/{model}/registered.obr")));
        let failure = sandbox.run(&["verify", "proof", "--model", model]);
        assert!(
            matches!(failure.code, Some(1 | 2)),
            "{}{}",
            failure.stdout,
            failure.stderr
        );
    }
}

#[test]
fn hidden_weight_links_verify_and_are_rejected_with_a_changed_byte() {
    let links: Vec<_> = Release::all()
        .into_iter()
        .filter(|release| release.folder.join("proofs").join(LINK).exists())
        .collect();
    assert!(!links.is_empty(), "no release has a golden link");
    for release in links {
        let sandbox = release.copy_to_sandbox();
        sandbox.write(LINK, &release.proof(LINK));
        let same_args = ["model", "same", "hidden-before", "hidden", LINK];
        sandbox.run(&same_args).expect(0);
        corrupt(&sandbox.path(LINK));
        sandbox.run(&same_args).expect(1);
    }
}

#[test]
fn coordinator_resumes_from_an_earlier_release_folder() {
    for release in Release::with_job() {
        let sandbox = release.copy_to_sandbox();
        let expected = &release.expected["job"];
        let (_coordinator, _) = coordinator_with(&sandbox, &SERVE_ARGS);
        let jobs = sandbox
            .run(&["job", "list", "--all", "--json"])
            .expect(0)
            .json();
        assert_eq!(jobs.as_array().map(Vec::len), Some(1), "{jobs}");
        assert_eq!(
            (&only(&STABLE_JOB_KEYS, &jobs[0]), &jobs[0]["state"]),
            (expected, &json!("done"))
        );
        let log = sandbox
            .run(&["job", "logs", text(&expected["id"]), "--json"])
            .expect(0)
            .stdout;
        let last: Value = serde_json::from_str(log.lines().last().expect("events")).expect("JSON");
        assert_eq!(
            (&last["event"], &last["digest"]),
            (&json!("done"), &expected["proof"]),
            "{log}"
        );
    }
}

#[test]
fn a_coordinator_keeps_its_proofs_and_rejects_changed_bytes() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    for release in Release::with_job() {
        let sandbox = release.copy_to_sandbox();
        let expected = &release.expected["job"];
        let proofs = release
            .list("proofs")
            .iter()
            .map(|proof| release.proof(text(&proof["name"])));
        let is_job_proof =
            |proof: &Vec<u8>| expected["proof"] == blake3::hash(proof).to_hex().as_str();
        let proof = proofs
            .into_iter()
            .find(is_job_proof)
            .expect("the job's proof equals a locally generated proof");
        let folder = sandbox.path("home/coordinator");
        let load_proof = async || -> Result<_, CoordinatorError> {
            let blobs = CoordinatorState::open(&folder)?.blobs.expect("a store");
            Ok(blobs.get(BlobRef::of(&proof)).await?)
        };
        assert!(*runtime.block_on(load_proof()).expect("the proof") == proof);
        corrupt(&find_file(&folder.join("blobs"), &proof));
        runtime
            .block_on(load_proof())
            .expect_err("a corrupt proof must be rejected");
        corrupt(&folder.join("ledger/log"));
        let failure = runtime
            .block_on(load_proof())
            .expect_err("a corrupt log must be rejected")
            .to_string();
        assert!(failure.contains("ledger/log is damaged"), "{failure}");
    }
}

/// Searches a folder recursively for the file with these contents.
fn find_file(folder: &Path, bytes: &[u8]) -> PathBuf {
    let mut paths = fs::read_dir(folder)
        .expect("a folder")
        .map(|entry| entry.expect("entry").path());
    let found = paths.find_map(|path| match path.is_dir() {
        true => Some(find_file(&path, bytes)).filter(|path| path.is_file()),
        false => Some(path).filter(|path| fs::read(path).expect("a file") == bytes),
    });
    found.unwrap_or_default()
}

/// The link file, which proves that `hidden` has the same weights as `hidden-before`.
const LINK: &str = "link.obl";
/// Registration arguments that keep the files small.
const SMALL: [&str; 4] = ["--codewords", "recomputed", "--trees", "separate"];
/// The models to register, as (name, extra arguments). `drawn` is used for sampling at a
/// temperature, `contract` for Starknet, and `sections` for format 3.
const MODELS: [(&str, &[&str]); 7] = [
    ("encoder", &SMALL),
    ("decoder", &SMALL),
    ("drawn", &SMALL),
    (
        "contract",
        &["--suite", "poseidon252", "--trees", "separate"],
    ),
    ("hidden", &["--hidden"]),
    ("biased", &["--hidden"]),
    ("sections", &SMALL),
];
/// The proofs to generate, as (file name, model name, arguments).
const PROOFS: [(&str, &str, &[&str]); 9] = [
    (
        "hidden-1.obk",
        "hidden",
        &[
            "--prompt",
            "Hi",
            "--max-tokens",
            "2",
            "--hide",
            "prompt,completion",
        ],
    ),
    (
        "drawn-1.obk",
        "drawn",
        &[
            "--prompt",
            "Hi",
            "--max-tokens",
            "2",
            "--mode",
            "1",
            "--temperature",
            "0.8",
            "--seed",
            "5",
        ],
    ),
    (
        "encoder-1.obk",
        "encoder",
        &["--ids", "3,1,4", "--mode", "1"],
    ),
    (
        "decoder-0.obk",
        "decoder",
        &["--prompt", "Hi", "--max-tokens", "2", "--mode", "0"],
    ),
    (
        "decoder-1.obk",
        "decoder",
        &["--prompt", "Hi", "--max-tokens", "2", "--mode", "1"],
    ),
    (
        "decoder-2.obk",
        "decoder",
        &["--prompt", "Hi", "--max-tokens", "2", "--mode", "2"],
    ),
    (
        "contract-2.obk",
        "contract",
        &["--ids", "3,1", "--max-tokens", "1", "--mode", "2"],
    ),
    (
        "biased-0.obk",
        "biased",
        &["--prompt", "Hi", "--max-tokens", "3", "--mode", "0"],
    ),
    (
        "sections-2.obk",
        "sections",
        &["--prompt", "Hi", "--max-tokens", "2", "--mode", "2"],
    ),
];

/// Sets an integer model's row length to 2^`log` symbols. Long rows give small proofs, and short
/// rows give small registrations.
fn set_row_log(folder: &Path, log: u8) {
    let mut model = IntegerModel::load(folder).expect("a model");
    match &mut model.descriptor {
        Descriptor::Encoder(d) => d.row_log = log,
        Descriptor::Int8(d) => d.row_log = log,
        Descriptor::Int16(d) => d.row_log = log,
    }
    model.save(folder, None).expect("saved");
}

/// Writes a tiny model of each kind.
fn write_sources(sandbox: &TestHome) {
    fs::create_dir(sandbox.path("float")).expect("the folder is created");
    toy::model(5)
        .save(&sandbox.path("encoder"), None)
        .expect("saved");
    toy::decoder(&DecoderToy {
        layers: 1,
        ..DecoderToy::default()
    })
    .save(&sandbox.path("contract"), None)
    .expect("saved");
    let rope = Rope::Plain;
    let small = Options::for_family(Family::Llama);
    let small = Options {
        vocab: MIN_VOCAB,
        width: 32,
        layers: 1,
        heads: 2,
        kv_heads: 1,
        ffn: 32,
        positions: 128,
        rope,
        ..small
    };
    tiny::write(Family::Llama, &sandbox.path("float"), 1, &small).expect("written");
    for (name, format) in [("decoder", "2"), ("drawn", "2"), ("sections", "3")] {
        sandbox
            .run(&[
                "model", "quantise", "float", "--format", format, "--out", name,
            ])
            .expect(0);
    }
    // This model is quantised during registration.
    copy(&sandbox.path("float"), &sandbox.path("hidden"));
    fs::create_dir(sandbox.path("biased")).expect("the folder is created");
    let biased = Options {
        vocab: MIN_VOCAB,
        layers: 1,
        positions: 128,
        ..Options::for_family(Family::Gpt2)
    };
    tiny::write(Family::Gpt2, &sandbox.path("biased"), 1, &biased).expect("written");
    for (name, log) in [
        ("encoder", 10),
        ("decoder", 10),
        ("drawn", 10),
        ("sections", 10),
        ("contract", 12),
    ] {
        set_row_log(&sandbox.path(name), log);
    }
}

/// Runs one job on one node and returns the job's stable JSON keys.
fn run_job(sandbox: &TestHome) -> Value {
    let (mut coordinator, address) = coordinator_with(sandbox, &SERVE_ARGS);
    let _node = node(sandbox, &token(sandbox), &SERVE_ARGS);
    let (_, model, args) = PROOFS[2];
    sandbox
        .run(
            &[
                &[
                    "prove",
                    "--model",
                    model,
                    "--coordinator",
                    &address,
                    "--out",
                    "job",
                ],
                args,
            ]
            .concat(),
        )
        .expect(0);
    let job = sandbox.run(&["job", "list", "--json"]).expect(0).json()[0].clone();
    let started = Instant::now();
    while !sandbox
        .run(&["job", "logs", text(&job["id"])])
        .expect(0)
        .stdout
        .contains("  done ")
    {
        assert!(
            started.elapsed() < Duration::from_secs(60),
            "the log is not on disk"
        );
        std::thread::sleep(Duration::from_millis(50));
    }
    coordinator.signal("-TERM");
    assert_eq!(coordinator.exit_code(), Some(0));
    only(&STABLE_JOB_KEYS, &job)
}

#[test]
#[ignore = "writes tests/golden/new"]
fn write_golden() {
    let sandbox = TestHome::empty();
    let to = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/golden/new");
    assert!(!to.exists(), "{} already exists", to.display());
    let selected = std::env::var("GOLDEN").ok();
    let wanted = |model: &str| selected.as_deref().is_none_or(|selected| selected == model);
    write_sources(&sandbox);
    for (name, args) in MODELS.into_iter().filter(|(name, _)| wanted(name)) {
        sandbox
            .run(&[&["model", "register", name, "--name", name], args].concat())
            .expect(0);
    }
    fs::create_dir_all(to.join("proofs")).expect("the folder is created");
    if wanted("hidden") {
        let before = sandbox.path("home/models/hidden-before");
        fs::create_dir(&before).expect("the folder is created");
        fs::copy(
            sandbox.path("home/models/hidden/registered.obr"),
            before.join("registered.obr"),
        )
        .expect("copied");
        sandbox
            .run(&["model", "renew", "hidden", "--out", LINK])
            .expect(0);
        fs::copy(sandbox.path(LINK), to.join("proofs").join(LINK)).expect("copied");
    }
    let mut proofs = Vec::new();
    for (name, model, args) in PROOFS.into_iter().filter(|(_, model, _)| wanted(model)) {
        let prove_output = sandbox
            .run(&[&["prove", "--model", model, "--out", name, "--json"], args].concat())
            .expect(0)
            .json();
        let expected = verified(&sandbox, name, model, args);
        proofs.push(json!({ "name": name, "model": model, "args": args, "said": expected, "opened": prove_output["ids"] }));
        for file in [name].into_iter().chain(prove_output["opening"].as_str()) {
            fs::copy(sandbox.path(file), to.join("proofs").join(file)).expect("copied");
        }
    }
    let job = wanted("encoder").then(|| run_job(&sandbox));
    let expected = json!({ "models": models(&sandbox), "proofs": proofs, "job": job });
    fs::write(
        to.join(EXPECTED_FILE),
        serde_json::to_vec_pretty(&expected).expect("JSON"),
    )
    .expect("written");
    for part in ["models", "coordinator"]
        .into_iter()
        .filter(|part| sandbox.path("home").join(part).exists())
    {
        copy(
            &sandbox.path("home").join(part),
            &to.join("home").join(part),
        );
    }
    // For these models, keep only the file that a verifier needs. The encoded weights of `contract`
    // are by far the largest files, and hidden weights are proved only where they were registered.
    let folders = ["contract", "hidden", "biased"].map(|name| to.join("home/models").join(name));
    let files = folders
        .iter()
        .flat_map(|folder| fs::read_dir(folder).into_iter().flatten());
    for path in files
        .map(|entry| entry.expect("entry").path())
        .filter(|path| !path.ends_with("registered.obr"))
    {
        fs::remove_file(path).expect("removed");
    }
}
