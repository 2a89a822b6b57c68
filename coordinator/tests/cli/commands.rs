//! Tests the commands that run on a single machine, such as `prove`, `verify`, `inspect`,
//! `model register` and `bench`.

use crate::toy::{TestHome, assert_has_keys, folder_contents};
use obelysk_protocol::verifier::registered::SecurityParams;

const PROVE_KEYS: [&str; 6] = [
    "seconds",
    "core_seconds",
    "peak_memory_bytes",
    "proof_bytes",
    "nodes",
    "phases",
];
const VERIFY_KEYS: [&str; 6] = [
    "accepted",
    "security_bits",
    "seconds",
    "proof_bytes",
    "model_id",
    "mode",
];

#[test]
fn a_proof_is_made_verified_and_inspected() {
    let sandbox = TestHome::with_toy();
    let proved = sandbox
        .run(&[
            "prove", "--model", "toy", "--ids", "1,2,3", "--out", "p.obk", "--json",
        ])
        .expect(0)
        .json();
    assert_has_keys(&proved, &PROVE_KEYS);
    assert_eq!(proved["proof_bytes"], sandbox.read("p.obk").len());
    assert!(
        proved["core_seconds"].as_f64().unwrap() > 0.0
            && proved["peak_memory_bytes"].as_u64().unwrap() > 1 << 20
    );
    let verdict = sandbox
        .run(&["verify", "p.obk", "--model", "toy", "--json"])
        .expect(0)
        .json();
    assert_has_keys(&verdict, &VERIFY_KEYS);
    assert_eq!(
        (&verdict["accepted"], &verdict["mode"]),
        (&true.into(), &2.into())
    );
    assert_eq!(verdict["ids"], serde_json::json!([1, 2, 3]));
    let result = sandbox
        .run(&["inspect", "p.obk", "--json"])
        .expect(0)
        .json();
    assert_eq!(result["model_id"], verdict["model_id"]);
    let groups = result["groups"].as_array().expect("the model is known");
    let group_bytes: u64 = groups
        .iter()
        .map(|group| group["bytes"].as_u64().unwrap())
        .sum();
    assert_eq!(
        group_bytes + result["header_bytes"].as_u64().unwrap(),
        result["proof_bytes"].as_u64().unwrap()
    );
    let text = sandbox
        .run(&["verify", "p.obk", "--model", "toy"])
        .expect(0);
    assert!(text.stdout.starts_with("accepted"), "{}", text.stdout);
    assert!(!text.stdout.contains('\u{1b}'), "colour only on a terminal");
}

#[test]
fn verification_needs_the_registration_only() {
    let sandbox = TestHome::with_toy();
    sandbox.prove(&["--ids", "4"], "p.obk");
    std::fs::create_dir(sandbox.path("verifier")).unwrap();
    std::fs::copy(
        sandbox.path("home/models/toy/registered.obr"),
        sandbox.path("verifier/registered.obr"),
    )
    .unwrap();
    std::fs::remove_dir_all(sandbox.path("home")).unwrap();
    for model in ["verifier", "verifier/registered.obr"] {
        sandbox
            .run(&["verify", "p.obk", "--model", model])
            .expect(0);
    }
    let result = sandbox
        .run(&["inspect", "p.obk", "--json"])
        .expect(0)
        .json();
    assert!(
        result["segments"].is_null(),
        "the model is not registered here"
    );
}

#[test]
fn rejected_proofs_exit_with_1_and_bad_input_with_2() {
    let sandbox = TestHome::with_toy();
    let proof = sandbox.prove(&["--ids", "1,2,3,4"], "p.obk");
    let mut changed = proof.clone();
    *changed.last_mut().unwrap() ^= 1;
    let longer = [&proof[..], &[0]].concat();
    let cases: [(&str, &[u8]); 5] = [
        ("cut", &proof[..proof.len() - 5]),
        ("empty", &[]),
        ("head", &proof[..20]),
        ("changed", &changed),
        ("longer", &longer),
    ];
    for (name, bytes) in cases {
        sandbox.write(name, bytes);
        let verdict = sandbox
            .run(&["verify", name, "--model", "toy", "--json"])
            .expect(1)
            .json();
        assert_has_keys(&verdict, &VERIFY_KEYS);
        assert_eq!(verdict["accepted"], false, "{name}");
        assert!(!verdict["reason"].as_str().unwrap().is_empty(), "{name}");
    }
    assert!(
        sandbox
            .run(&["verify", "cut", "--model", "toy"])
            .expect(1)
            .stdout
            .contains("truncated")
    );
    let missing = sandbox
        .run(&["verify", "nowhere.obk", "--model", "toy"])
        .expect(2);
    assert!(missing.stderr.contains("nowhere.obk"), "{}", missing.stderr);
    let unknown = sandbox
        .run(&["verify", "p.obk", "--model", "other", "--json"])
        .expect(2);
    assert!(
        unknown.stderr.contains("registered: toy"),
        "{}",
        unknown.stderr
    );
    assert_eq!(unknown.json()["exit_code"], 2);
    sandbox.run(&["verify", "p.obk"]).expect(2);
    sandbox.run(&["inspect", "cut"]).expect(2);
    let bytes = sandbox.read("home/models/toy/registered.obr");
    sandbox.write("home/models/toy/registered.obr", &bytes[..bytes.len() / 2]);
    let damaged_registration = sandbox
        .run(&["verify", "p.obk", "--model", "toy"])
        .expect(2);
    assert!(
        damaged_registration.stderr.contains("registration file"),
        "{}",
        damaged_registration.stderr
    );
}

#[test]
fn a_proof_for_another_model_is_reported_as_such() {
    let sandbox = TestHome::with_toy();
    sandbox.register_toy("second", 6);
    sandbox.prove(&["--ids", "1,2"], "p.obk");
    let verdict = sandbox
        .run(&["verify", "p.obk", "--model", "second"])
        .expect(1);
    assert!(
        verdict.stdout.contains("model id of the proof is"),
        "{}",
        verdict.stdout
    );
    let result = sandbox
        .run(&["inspect", "p.obk", "--model", "second"])
        .expect(2);
    assert!(
        result.stderr.contains("the proof is for model"),
        "{}",
        result.stderr
    );
}

#[test]
#[ignore = "slow"]
fn all_modes_of_format_2_work_locally_and_mode_0_on_a_node() {
    let sandbox = TestHome::empty();
    sandbox.register_format_2_toy("toy", 5);
    for mode in ["0", "1", "2"] {
        let out = format!("{mode}.obk");
        let args = [
            "prove", "--model", "toy", "--ids", "1,2,3", "--mode", mode, "--out", &out, "--json",
        ];
        let proved = sandbox.run(&args).expect(0).json();
        assert_eq!(proved["mode"].to_string(), mode);
        let checked = sandbox
            .run(&["verify", &out, "--model", "toy", "--json"])
            .expect(0)
            .json();
        assert_eq!(
            (checked["accepted"].as_bool(), checked["mode"].to_string()),
            (Some(true), mode.to_owned())
        );
        let printed = sandbox
            .run(&["verify", &out, "--model", "toy", "-v"])
            .expect(0);
        assert!(
            printed
                .stdout
                .lines()
                .any(|line| line.starts_with("mode") && line.ends_with(mode)),
            "{}",
            printed.stdout
        );
        let result = sandbox.run(&["inspect", &out, "--json"]).expect(0).json();
        assert_eq!(result["joint_opening_bytes"].is_null(), mode != "2");
    }
    let on_a_node = sandbox.prove(
        &["--ids", "1,2,3", "--mode", "0", "--nodes", "1"],
        "node.obk",
    );
    assert!(on_a_node == sandbox.read("0.obk"), "same bytes");
    sandbox
        .run(&[
            "prove", "--model", "toy", "--ids", "1", "--mode", "3", "--out", "x.obk",
        ])
        .expect(2);
}

#[test]
fn invalid_model_input_is_refused() {
    let sandbox = TestHome::with_toy();
    let cases: [(&[&str], &str); 6] = [
        (&["--ids", "1,2,3,4,5,6,7,8,9"], "9 tokens, but at most 8"),
        (&["--ids", "1,99"], "outside the vocabulary"),
        (&["--text", "hello"], "--ids"),
        (&["--ids", "1", "--text", "hello"], "cannot be used with"),
        (&[], "required"),
        (&["--ids", "x"], "invalid value"),
    ];
    for (args, cause) in cases {
        let output = sandbox
            .run(&[&["prove", "--model", "toy", "--out", "p.obk"], args].concat())
            .expect(2);
        assert!(output.stderr.contains(cause), "{args:?}: {}", output.stderr);
        assert!(!sandbox.path("p.obk").exists());
    }
    let output = sandbox
        .run(&[
            "prove",
            "--model",
            "toy",
            "--ids",
            "1",
            "--out",
            "no/such/folder/p.obk",
        ])
        .expect(2);
    assert!(output.stderr.contains("cannot write"), "{}", output.stderr);
}

#[test]
fn registration_is_deterministic_and_overwrites_only_with_replace() {
    let sandbox = TestHome::empty();
    sandbox.save_integer_toy("source", 3);
    let register = |extra_args: &[&str]| {
        sandbox.run(
            &[
                &["model", "register", "source", "--name", "small", "--json"],
                extra_args,
            ]
            .concat(),
        )
    };
    let first = register(&[]).expect(0).json();
    let original_files = folder_contents(&sandbox.path("home/models/small"));
    assert!(
        original_files
            .iter()
            .any(|(name, _)| name == "registered.obr")
    );
    assert_eq!(register(&[]).expect(0).json(), first);
    assert!(folder_contents(&sandbox.path("home/models/small")) == original_files);
    std::fs::remove_dir_all(sandbox.path("source")).unwrap();
    sandbox.save_integer_toy("source", 4);
    let refused = register(&[]).expect(2);
    assert!(refused.stderr.contains("--replace"), "{}", refused.stderr);
    assert!(
        folder_contents(&sandbox.path("home/models/small")) == original_files,
        "the existing model must be unchanged"
    );
    assert_ne!(
        register(&["--replace"]).expect(0).json()["model_id"],
        first["model_id"]
    );
    let entries = std::fs::read_dir(sandbox.path("home/models"))
        .unwrap()
        .count();
    assert_eq!(entries, 1, "no temporary folder may remain");
    let result = sandbox
        .run(&["model", "show", "small", "--tokens", "4", "--json"])
        .expect(0)
        .json();
    assert_has_keys(
        &result,
        &[
            "model_id",
            "width",
            "layers",
            "roots",
            "security_bits",
            "security",
            "fidelity",
        ],
    );
    assert!(result["security_bits"].as_f64().unwrap() >= 100.0);
    let listed = sandbox.run(&["model", "show", "--json"]).expect(0).json();
    assert_eq!(listed["models"][0]["name"], "small");
}

#[test]
fn invalid_model_sources_are_refused() {
    let sandbox = TestHome::empty();
    std::fs::create_dir(sandbox.path("empty")).unwrap();
    std::fs::create_dir(sandbox.path("other")).unwrap();
    sandbox.write(
        "other/config.json",
        br#"{"architectures":["MambaForCausalLM"],"hidden_act":"silu"}"#,
    );
    sandbox.save_integer_toy("damaged", 3);
    let mut bytes = sandbox.read("damaged/segment-0001.bin");
    bytes[100] ^= 1;
    sandbox.write("damaged/segment-0001.bin", &bytes);
    for (source, cause) in [
        ("empty", "config.json"),
        ("other", "MambaForCausalLM"),
        ("damaged", "digest"),
        ("nowhere", "not a model source"),
        ("hf:broken", "not a model source"),
    ] {
        let output = sandbox
            .run(&["model", "register", source, "--name", "x"])
            .expect(2);
        assert!(output.stderr.contains(cause), "{source}: {}", output.stderr);
        let leftover_count =
            std::fs::read_dir(sandbox.path("home/models")).map_or(0, Iterator::count);
        assert_eq!(leftover_count, 0, "{source}");
    }
    sandbox
        .run(&["model", "register", "damaged", "--name", "../x"])
        .expect(2);
}

#[test]
fn damaged_weights_are_found_before_proving() {
    let sandbox = TestHome::with_toy();
    let mut bytes = sandbox.read("home/models/toy/segment-0001.bin");
    bytes[100] ^= 1;
    sandbox.write("home/models/toy/segment-0001.bin", &bytes);
    let output = sandbox
        .run(&["prove", "--model", "toy", "--ids", "1", "--out", "p.obk"])
        .expect(2);
    assert!(
        output.stderr.contains("segment-0001.bin") && output.stderr.contains("digest"),
        "{}",
        output.stderr
    );
}

#[test]
fn a_model_registered_with_too_few_security_bits_is_refused() {
    let sandbox = TestHome::empty();
    sandbox.register_toy_with_security(
        "weak",
        5,
        SecurityParams {
            // The `g_` fields are the bits of grinding before the seed, the folding challenges and
            // the queries.
            queries: 12,
            g_seed: 3,
            g_fold: 2,
            g_query: 4,
            ..SecurityParams::standard(1)
        },
    );
    let output = sandbox
        .run(&["prove", "--model", "weak", "--ids", "1", "--out", "p.obk"])
        .expect(2);
    assert!(
        output.stderr.contains("bits of security only"),
        "{}",
        output.stderr
    );
}

#[test]
fn help_documents_the_exit_codes() {
    let sandbox = TestHome::empty();
    for command in [
        &["--help"][..],
        &["verify", "--help"],
        &["prove", "--help"],
        &["node", "join", "--help"],
    ] {
        let output = sandbox.run(command).expect(0);
        assert!(
            output.stdout.contains("Exit codes") && output.stdout.contains("1 proof rejected"),
            "{}",
            output.stdout
        );
    }
    sandbox.run(&["unknown"]).expect(2);
}
