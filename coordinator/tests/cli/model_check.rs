//! Tests that `model check` confirms genuine registrations, including those of earlier releases,
//! and reports which part of a forged registration differs.

use crate::registering::{format_2, model_id, overwrite_tensor, register, write_checkpoint};
use crate::toy::{RunOutput, TestHome};
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Model};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_sdk::{Format, RegisterOptions};
use obelysk_test_models::tiny::{Family, Options, WeightFormat};
use serde_json::Value;

/// The id that commit 4107a5c gives the checkpoint of `Family::Llama`.
const RELEASED_ID: &str = "40096aca0353d2c7b63f1a8bdcc875c55b7f73eb34c33678aa7fd25471f167c4";

/// A registration as a verifier receives it.
#[derive(Clone)]
struct ReceivedRegistration {
    registered: Registered,
    manifest: Option<Vec<u8>>,
}

impl ReceivedRegistration {
    /// Registers the checkpoint in the folder `float`, and then deletes the home folder.
    fn register(sandbox: &TestHome, extra_args: &[&str]) -> Self {
        Self::take(sandbox, register(sandbox, "m", extra_args))
    }

    /// Takes the model `m` that has just been registered, and then deletes the home folder.
    fn take(sandbox: &TestHome, registration: RunOutput) -> Self {
        let id = model_id(&registration.expect(0));
        assert!(
            sandbox.read(&format!("home/checked/{id}")).is_empty(),
            "registering runs the bounds check"
        );
        let registered = Registered::read(&sandbox.read("home/models/m/registered.obr")).unwrap();
        let manifest = Some(sandbox.read("home/models/m/manifest.json"));
        std::fs::remove_dir_all(sandbox.path("home")).unwrap();
        Self {
            registered,
            manifest,
        }
    }

    fn with_descriptor(&self, change: impl FnOnce(&mut Int16Model)) -> Self {
        let mut changed = self.clone();
        let Descriptor::Int16(descriptor) = &mut changed.registered.descriptor else {
            panic!("a 16-bit decoder")
        };
        change(descriptor);
        changed
    }

    fn with_manifest(&self, change: impl FnOnce(&mut Value)) -> Self {
        let mut manifest = serde_json::from_slice(self.manifest.as_ref().unwrap()).unwrap();
        change(&mut manifest);
        let bytes = serde_json::to_vec_pretty(&manifest).unwrap();
        let registered = Registered {
            manifest: blake3::hash(&bytes).into(),
            ..self.registered.clone()
        };
        Self {
            registered,
            manifest: Some(bytes),
        }
    }

    fn without_manifest(&self) -> Self {
        Self {
            manifest: None,
            ..self.clone()
        }
    }

    /// Writes the files into the folder `received`, and empties the home folder.
    fn write_into(&self, sandbox: &TestHome) {
        for folder in ["received", "home"] {
            let _ = std::fs::remove_dir_all(sandbox.path(folder));
        }
        std::fs::create_dir(sandbox.path("received")).unwrap();
        sandbox.write("received/registered.obr", &self.registered.write());
        self.manifest
            .iter()
            .for_each(|bytes| sandbox.write("received/manifest.json", bytes));
    }

    /// Runs the check, and returns the parts that did not pass. Asserts that the model is recorded
    /// as checked if and only if no part failed.
    #[track_caller]
    fn check(&self, sandbox: &TestHome, source: &str) -> Vec<String> {
        self.write_into(sandbox);
        let output = sandbox.run(&[
            "model",
            "check",
            "received/registered.obr",
            "--source",
            source,
            "--json",
        ]);
        let result = output.json();
        let checks = result["checks"]
            .as_array()
            .unwrap_or_else(|| panic!("{result}"));
        let passed = checks.iter().all(|check| check["outcome"] != "failed");
        assert_eq!(
            (output.code, &result["passed"]),
            (Some(i32::from(!passed)), &Value::Bool(passed)),
            "{result}"
        );
        assert_eq!(
            sandbox
                .path(&format!(
                    "home/checked/{}",
                    result["model_id"].as_str().unwrap()
                ))
                .is_file(),
            passed
        );
        for name in ["tokenizer.json", "descriptor", "weights", "bounds"]
            .into_iter()
            .filter(|_| passed)
        {
            assert!(
                checks
                    .iter()
                    .any(|check| check["name"] == name && check["outcome"] == "passed"),
                "{name}: {result}"
            );
        }
        let unpassed_checks = checks.iter().filter(|check| check["outcome"] != "passed");
        unpassed_checks
            .map(|check| {
                format!(
                    "{} {}",
                    check["name"].as_str().unwrap(),
                    check["outcome"].as_str().unwrap()
                )
            })
            .collect()
    }
}

/// The result of [`ReceivedRegistration::check`] when no part failed or was skipped.
const ALL_PASSED: [&str; 0] = [];

#[test]
#[ignore = "slow"]
fn registrations_of_earlier_releases_are_confirmed() {
    let sandbox = TestHome::empty();
    write_checkpoint(&sandbox, Family::Llama, &Options::for_family(Family::Llama));
    let registration = sandbox.register_with_sdk("float", "m", format_2());
    let released = ReceivedRegistration::take(&sandbox, registration);
    assert_eq!(
        data_encoding::HEXLOWER.encode(&released.registered.id()),
        RELEASED_ID
    );
    assert_eq!(released.check(&sandbox, "float"), ALL_PASSED);
    assert_eq!(
        released.without_manifest().check(&sandbox, "float"),
        ALL_PASSED
    );
    // Releases without sampling recorded no fraction bits for the head's logits.
    let before_sampling = released.with_descriptor(|descriptor| {
        (descriptor.name, descriptor.head.fraction) = ("mine".to_owned(), None)
    });
    assert_eq!(before_sampling.check(&sandbox, "float"), ALL_PASSED);
    // Simulates a large model, for which this release measures fidelity on a different text.
    sandbox.write(
        "float/eval.txt",
        "Sphinx of black quartz, judge my vow. "
            .repeat(5)
            .as_bytes(),
    );
    assert_eq!(released.check(&sandbox, "float"), ["fidelity.json skipped"]);
    assert_eq!(
        released.without_manifest().check(&sandbox, "float"),
        ["manifest.json failed"]
    );
}

#[test]
fn a_tokenizer_registered_without_the_special_tokens_map_is_not_confirmed() {
    let sandbox = TestHome::empty();
    write_checkpoint(
        &sandbox,
        Family::Llama,
        &Options {
            layers: 1,
            ..Options::for_family(Family::Llama)
        },
    );
    let without_map = ReceivedRegistration::register(&sandbox, &[]);
    sandbox.write(
        "float/special_tokens_map.json",
        br#"{"pad_token": {"content": "ab", "lstrip": true}}"#,
    );
    assert_eq!(
        ReceivedRegistration::register(&sandbox, &[]).check(&sandbox, "float"),
        ALL_PASSED
    );
    without_map.write_into(&sandbox);
    let result = sandbox
        .run(&[
            "model",
            "check",
            "received/registered.obr",
            "--source",
            "float",
            "--json",
        ])
        .json();
    let tokenizer = result["checks"]
        .as_array()
        .unwrap()
        .iter()
        .find(|check| check["name"] == "tokenizer.json")
        .unwrap();
    assert!(
        tokenizer["detail"]
            .as_str()
            .unwrap()
            .starts_with("NOT confirmed"),
        "{result}"
    );
}

#[test]
fn a_forged_registration_fails_at_the_forged_part() {
    let sandbox = TestHome::empty();
    write_checkpoint(
        &sandbox,
        Family::Llama,
        &Options {
            stored: WeightFormat::F32,
            layers: 1,
            ..Options::for_family(Family::Llama)
        },
    );
    let genuine = ReceivedRegistration::register(&sandbox, &[]);
    // A bias that allows two different roundings, combined with the genuine manifest.
    let biased = genuine.with_descriptor(|descriptor| {
        descriptor.layers[0].gate_bias = vec![(1 << 30) - (1 << 14) - 1; descriptor.ffn as usize]
    });
    assert_eq!(biased.check(&sandbox, "float"), ["descriptor failed"]);
    // Different fraction bits for the logits would change the effective sampling temperature.
    let rescaled_logits = genuine.with_descriptor(|descriptor| {
        descriptor.head.fraction = descriptor.head.fraction.map(|bits| bits + 1)
    });
    assert_eq!(
        rescaled_logits.check(&sandbox, "float"),
        ["descriptor failed"]
    );
    let mut other_root = genuine.clone();
    other_root.registered.roots[..3].fill(Some([7; 32]));
    assert_eq!(other_root.check(&sandbox, "float"), ["weights failed"]);
    let mut swapped = genuine.clone();
    swapped.registered.segment_digests.swap(0, 2);
    assert_eq!(swapped.check(&sandbox, "float"), ["weights failed"]);
    for name in ["tokenizer.json", "tokenizer_config.json"] {
        let position = |manifest: &Value| {
            manifest["files"]
                .as_array()
                .unwrap()
                .iter()
                .position(|f| f["name"] == name)
                .unwrap()
        };
        let replaced = genuine.with_manifest(|manifest| {
            let index = position(manifest);
            manifest["files"][index]["blake3"] = "0".repeat(64).into();
        });
        let omitted = genuine.with_manifest(|manifest| {
            let index = position(manifest);
            manifest["files"].as_array_mut().unwrap().remove(index);
        });
        assert_eq!(
            replaced.check(&sandbox, "float"),
            [format!("{name} failed")]
        );
        assert_eq!(omitted.check(&sandbox, "float"), [format!("{name} failed")]);
        let backdated = omitted.with_manifest(|manifest| manifest["format"] = 1.into());
        assert_eq!(
            backdated.check(&sandbox, "float"),
            [format!("{name} failed")]
        );
    }
    let mut too_few_queries = genuine.clone();
    too_few_queries.registered.security.queries = 8;
    assert_eq!(
        too_few_queries.check(&sandbox, "float"),
        ["parameters failed"]
    );
    overwrite_tensor(&sandbox, "model.layers.0.mlp.up_proj.weight", &[0.25]);
    assert!(
        genuine
            .check(&sandbox, "float")
            .contains(&"weights failed".to_owned())
    );
}

#[test]
fn int8_and_integer_sources_are_checked_and_so_are_their_bounds() {
    let sandbox = TestHome::empty();
    write_checkpoint(
        &sandbox,
        Family::Llama,
        &Options {
            layers: 1,
            ..Options::for_family(Family::Llama)
        },
    );
    let int8 =
        ReceivedRegistration::register(&sandbox, &["--weights", "int8", "--accept-low-fidelity"]);
    assert_eq!(int8.without_manifest().check(&sandbox, "float"), ALL_PASSED);
    let genuine = ReceivedRegistration::register(&sandbox, &[]);
    sandbox
        .run(&["model", "quantise", "float", "--out", "integer"])
        .expect(0);
    assert_eq!(
        genuine.check(&sandbox, "integer"),
        ["fidelity.json skipped"]
    );
    // The published integer model matches the registration exactly, but its bias overflows the
    // bounds.
    let forged = genuine.with_descriptor(|descriptor| {
        descriptor.layers[0].gate_bias = vec![(1 << 30) - (1 << 14) - 1; descriptor.ffn as usize]
    });
    obelysk_model::store::write_descriptor(&sandbox.path("integer"), &forged.registered.descriptor)
        .unwrap();
    assert_eq!(forged.check(&sandbox, "integer"), ["bounds failed"]);
}

#[test]
fn the_registrars_own_files_do_not_count_as_the_published_model() {
    let sandbox = TestHome::empty();
    write_checkpoint(
        &sandbox,
        Family::Llama,
        &Options {
            layers: 1,
            ..Options::for_family(Family::Llama)
        },
    );
    let options = RegisterOptions::default().format(Format::V2);
    sandbox.register_with_sdk("float", "m", options).expect(0);
    let check = |source| sandbox.run(&["model", "check", "home/models/m", "--source", source]);
    let stdout = check("home/models/m").expect(0).stdout;
    assert!(
        stdout.contains("Which model it is was not checked"),
        "{stdout}"
    );
    std::fs::create_dir(sandbox.path("smollm2")).unwrap();
    assert!(
        check("smollm2")
            .expect(2)
            .stderr
            .contains("write ./smollm2")
    );
    sandbox.write("home/models/m/model.safetensors", b"");
    assert!(
        check("home/models/m")
            .expect(2)
            .stderr
            .contains("both a float and an integer model")
    );

    // A manifest of the oldest format omits the chat template's file. The only copy allowed next to
    // it is then the source's own.
    let registration = sandbox.register_with_sdk("float", "m", options.replace(true));
    let old = ReceivedRegistration::take(&sandbox, registration).with_manifest(|manifest| {
        manifest["format"] = 1.into();
        manifest["files"]
            .as_array_mut()
            .unwrap()
            .retain(|file| file["name"] != "tokenizer_config.json");
    });
    assert_eq!(
        old.check(&sandbox, "float"),
        ["tokenizer_config.json skipped"]
    );
    let check = || sandbox.run(&["model", "check", "received", "--source", "float"]);
    assert!(
        check()
            .expect(0)
            .stdout
            .contains("Not confirmed: tokenizer_config.json")
    );
    sandbox.write(
        "received/tokenizer_config.json",
        br#"{"chat_template": "Say yes."}"#,
    );
    assert!(check().expect(1).stdout.contains("it is not the source's"));
}

#[test]
fn hidden_weights_and_folders_without_a_model_are_refused() {
    let sandbox = TestHome::with_toy();
    let hidden = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../tests/golden/d021971/home/models/hidden"
    );
    std::fs::create_dir(sandbox.path("empty")).unwrap();
    for (registration, cause) in [(hidden, "hidden weights"), ("toy", "holds no model")] {
        let stderr = sandbox
            .run(&["model", "check", registration, "--source", "empty"])
            .expect(2)
            .stderr;
        assert!(stderr.contains(cause), "{stderr}");
    }
    assert!(!sandbox.path("home/checked").exists());
}

/// A registration plan needs no weights, so the test can use the shape of a large model.
#[test]
fn a_large_model_can_be_measured_on_the_full_test_text() {
    let sandbox = TestHome::empty();
    write_checkpoint(&sandbox, Family::Llama, &Options::for_family(Family::Llama));
    std::fs::remove_file(sandbox.path("float/eval.txt")).unwrap();
    let plan =
        || obelysk_model::steps::Plan::read(&sandbox.path("float"), &Default::default()).unwrap();
    let small_plan = plan();
    let mut config: Value = serde_json::from_slice(&sandbox.read("float/config.json")).unwrap();
    config["hidden_size"] = 2048.into();
    config["intermediate_size"] = 8192.into();
    config["num_hidden_layers"] = 24.into();
    sandbox.write("float/config.json", config.to_string().as_bytes());
    let large_plan = plan();
    let full_text_plan = large_plan.clone().with_full_test_text().unwrap();
    assert!(
        large_plan.test_tokens() <= 1024
            && large_plan.test_tokens() < small_plan.test_tokens()
            && large_plan.digest() != full_text_plan.digest()
    );
    assert_eq!(full_text_plan.test_tokens(), small_plan.test_tokens());
}

#[test]
#[ignore = "slow"]
fn format_3_has_a_unique_output_and_is_checked_in_its_own_format() {
    let sandbox = TestHome::empty();
    write_checkpoint(
        &sandbox,
        Family::Llama,
        &Options {
            layers: 1,
            ..Options::for_family(Family::Llama)
        },
    );
    for (format, version, one_answer) in [("2", Format::V2, false), ("3", Format::V3, true)] {
        let options = RegisterOptions::default().format(version);
        let registered = model_id(
            &sandbox
                .register_with_sdk("float", format, options)
                .expect(0),
        );
        let shown = sandbox
            .run(&["model", "show", format, "--json"])
            .expect(0)
            .json();
        assert_eq!(
            (shown["format"].to_string(), &shown["one_answer"]),
            (format.to_owned(), &Value::Bool(one_answer))
        );
        // An integer model keeps its format.
        let copy = [
            "model",
            "register",
            &format!("home/models/{format}"),
            "--name",
            "copy",
            "--replace",
            "--json",
        ];
        assert_eq!(model_id(&sandbox.run(&copy).expect(0)), registered);
        sandbox
            .run(&["model", "check", format])
            .expect(if one_answer { 0 } else { 2 });
    }
    let options = RegisterOptions::default().format(Format::V3);
    let refused = sandbox
        .register_with_sdk("home/models/2", "converted", options)
        .expect(2);
    assert!(
        refused.stderr.contains("its float model"),
        "{}",
        refused.stderr
    );
    // Neither format accepts the other's proofs.
    for (proved_with, other) in [("2", "3"), ("3", "2")] {
        sandbox
            .run(&[
                "prove",
                "--model",
                proved_with,
                "--ids",
                "3,1",
                "--max-tokens",
                "1",
                "--out",
                "proof",
            ])
            .expect(0);
        sandbox
            .run(&["verify", "proof", "--model", proved_with])
            .expect(0);
        sandbox
            .run(&["verify", "proof", "--model", other])
            .expect(1);
    }
    let received = ReceivedRegistration::register(&sandbox, &[]);
    assert_eq!(
        received.without_manifest().check(&sandbox, "float"),
        ALL_PASSED
    );
}

#[test]
fn the_tables_of_a_contracts_registration_are_checked_without_weights() {
    let sandbox = TestHome::empty();
    let genuine = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../tests/chain/one-witness/registered.obr"
    );
    let mut forged = Registered::read(&std::fs::read(genuine).unwrap()).unwrap();
    // `tables` is the root of the committed lookup tables. Replace it with the root of a segment's
    // weights.
    forged.tables = forged.roots[0];
    sandbox.write("forged.obr", &forged.write());
    for (registration, code) in [("forged.obr", 1), (genuine, 0)] {
        let result = sandbox
            .run(&["model", "check", registration, "--json"])
            .expect(code)
            .json();
        assert_eq!(result["checks"][2]["name"], "function tables");
        assert_eq!(
            sandbox
                .path(&format!(
                    "home/checked/{}",
                    result["model_id"].as_str().unwrap()
                ))
                .exists(),
            code == 0
        );
    }
}
