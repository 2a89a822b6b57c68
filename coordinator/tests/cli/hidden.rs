//! Tests hidden weights, which stay with their owner: the files that a verifier needs, the
//! information that must not leak, and the limit on the number of proofs.
//!
//! Each proof uses up a permit, the owner's authorisation for one proof. Renewal gives new permits
//! under a new model id, and writes a link: a proof that both registrations commit to the same
//! weights. An opening is the file that reveals a proof's hidden texts.

use crate::endpoint::{Server, chat_request};
use crate::faults::wait_until;
use crate::nodes::{Running, coordinator_with, node, token};
use crate::toy::{TestHome, with_trees};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::verify_sampled;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_sdk::Trees;
use obelysk_shard::registration::group_tree_path;
use obelysk_test_models::tiny::{self, Family, Options};
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Stdio;

pub fn write_checkpoint(sandbox: &TestHome, name: &str, family: Family) {
    std::fs::create_dir(sandbox.path(name)).unwrap();
    let options = Options {
        layers: 1,
        positions: 128,
        ..Options::for_family(family)
    };
    tiny::write(family, &sandbox.path(name), 1, &options).unwrap();
    sandbox.write_short_texts(name);
}

fn home_with_checkpoint() -> TestHome {
    let sandbox = TestHome::empty();
    write_checkpoint(&sandbox, "source", Family::Llama);
    sandbox
}

fn register_hidden_model() -> TestHome {
    let sandbox = home_with_checkpoint();
    let result = sandbox
        .run(&[
            "model", "register", "source", "--name", "mine", "--hidden", "--json",
        ])
        .expect(0)
        .json();
    assert!(
        result["hidden"] == true && result["proofs_left"].as_u64().unwrap() > 30,
        "{result}"
    );
    sandbox
}

/// Registers hidden weights without layer groups, as stored folders may have them.
fn register_hidden_model_with_separate_trees() -> TestHome {
    let sandbox = home_with_checkpoint();
    let options = with_trees(Trees::Separate).hidden(true);
    sandbox
        .register_with_sdk("source", "mine", options)
        .expect(0);
    sandbox
}

#[test]
#[ignore = "slow"]
fn hidden_weights_without_groups_are_proved_locally_and_verified_with_only_the_registration() {
    let sandbox = register_hidden_model_with_separate_trees();
    let prove = |extra_args: &[&str]| {
        sandbox.run(
            &[
                &[
                    "prove",
                    "--model",
                    "mine",
                    "--prompt",
                    "Hi",
                    "--max-tokens",
                    "2",
                ],
                extra_args,
            ]
            .concat(),
        )
    };
    let initial_permits = sandbox
        .run(&["model", "show", "mine", "--json"])
        .expect(0)
        .json()["proofs_left"]
        .as_u64()
        .unwrap();
    let result = prove(&["--out", "p.obk", "--json"]).expect(0).json();
    assert_eq!(result["proofs_left"], initial_permits - 1);
    // Proving the same answer again gives a different file, because the random masking values
    // differ.
    prove(&["--out", "q.obk", "--mode", "0"]).expect(0);
    assert_eq!(
        sandbox
            .run(&["verify", "q.obk", "--model", "mine", "--json"])
            .expect(0)
            .json()["mode"],
        0
    );
    prove(&["--out", "q.obk"]).expect(0);
    assert_ne!(
        std::fs::read(sandbox.path("p.obk")).unwrap(),
        std::fs::read(sandbox.path("q.obk")).unwrap()
    );

    let verifier = TestHome::empty();
    for (from, to) in [
        ("p.obk", "p.obk"),
        ("home/models/mine/registered.obr", "mine.obr"),
    ] {
        std::fs::copy(sandbox.path(from), verifier.path(to)).unwrap();
    }
    let verdict = verifier
        .run(&["verify", "p.obk", "--model", "mine.obr", "--json"])
        .expect(0)
        .json();
    assert_eq!(
        (&verdict["accepted"], &verdict["hidden"], &verdict["ids"]),
        (&true.into(), &true.into(), &result["ids"])
    );
    assert!(verdict["security_bits"].as_f64().unwrap() > 100.0);
    let mut bytes = std::fs::read(verifier.path("p.obk")).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(verifier.path("p.obk"), bytes).unwrap();
    verifier
        .run(&["verify", "p.obk", "--model", "mine.obr"])
        .expect(1);

    // Only one process can prove mode 2, and a refusal costs no proof.
    let refused = prove(&["--mode", "2", "--nodes", "2", "--out", "r.obk"]).expect(2);
    assert!(refused.stderr.contains("mode 1"), "{}", refused.stderr);
    let aggregated = prove(&["--mode", "2", "--out", "one.obk", "--json"]).expect(0);
    assert_eq!(aggregated.json()["proofs_left"], initial_permits - 4);
    sandbox
        .run(&["verify", "one.obk", "--model", "mine"])
        .expect(0);

    // A coordinator does not load hidden weights unless they are named explicitly.
    let refused = sandbox
        .run(&["coordinator", "serve", "--listen", "127.0.0.1:0"])
        .expect(2);
    assert!(
        refused.stderr.contains("name a hidden one with --model"),
        "{}",
        refused.stderr
    );

    // All steps of `obelysk run` work, including the audit report.
    sandbox
        .run(&[
            "run",
            "--model",
            "mine",
            "--prompt",
            "Hi",
            "--max-tokens",
            "2",
            "--out",
            "run",
        ])
        .expect(0);
    let refused = sandbox
        .run(&[
            "run", "source", "--name", "mine", "--prompt", "Hi", "--out", "other",
        ])
        .expect(2);
    assert!(
        refused.stderr.contains("hidden weights"),
        "{}",
        refused.stderr
    );

    // Renewal gives the model a new id, whether or not its permits are used up. Anyone with both
    // registrations can check that the weights are the same.
    let renewed = sandbox
        .run(&["model", "renew", "mine", "--out", "link.obl", "--json"])
        .expect(0)
        .json();
    assert!(
        renewed["model_id"] != result["model_id"] && renewed["proofs_left"] == initial_permits,
        "{renewed}"
    );
    std::fs::copy(
        sandbox.path("home/models/mine/registered.obr"),
        verifier.path("new.obr"),
    )
    .unwrap();
    std::fs::copy(sandbox.path("link.obl"), verifier.path("link.obl")).unwrap();
    // Earlier proofs are verified against the saved copy of the old registration.
    sandbox
        .run(&["verify", "p.obk", "--model", "link.old.obr"])
        .expect(0);
    let link_verdict = verifier
        .run(&["model", "same", "mine.obr", "new.obr", "link.obl", "--json"])
        .expect(0)
        .json();
    assert!(
        link_verdict["accepted"] == true && link_verdict["security_bits"].as_f64().unwrap() > 100.0,
        "{link_verdict}"
    );
    verifier
        .run(&["model", "same", "new.obr", "mine.obr", "link.obl"])
        .expect(1);
    prove(&["--out", "p.obk"]).expect(0);
    prove(&["--out", "q.obk"]).expect(0);

    // A model folder may be moved. A copy is refused, because it cannot know how many proofs the
    // original has made.
    std::fs::rename(
        sandbox.path("home/models/mine"),
        sandbox.path("home/models/moved"),
    )
    .unwrap();
    let proofs_left = || {
        sandbox
            .run(&["model", "show", "moved", "--json"])
            .expect(0)
            .json()["proofs_left"]
            .clone()
    };
    assert_eq!(proofs_left(), initial_permits - 2);
    let counter_path = sandbox.path("home/models/moved/proofs.count");
    let saved = std::fs::read(&counter_path).unwrap();
    std::fs::remove_file(&counter_path).unwrap();
    std::fs::write(&counter_path, saved).unwrap();
    let refused = sandbox
        .run(&[
            "prove", "--model", "moved", "--prompt", "Hi", "--out", "r.obk",
        ])
        .expect(2);
    assert!(
        refused.stderr.contains("copied") && refused.stderr.contains("--hidden"),
        "{}",
        refused.stderr
    );
    assert!(proofs_left().is_null() && !sandbox.path("r.obk").exists());
    // A copy cannot be renewed either, because the link between the two registrations also reveals
    // some symbols of the encoded weights.
    let refused = sandbox
        .run(&["model", "renew", "moved", "--out", "other.obl"])
        .expect(2);
    assert!(
        refused.stderr.contains("copied") && !sandbox.path("other.obl").exists(),
        "{}",
        refused.stderr
    );
}

#[test]
#[ignore = "long: the journeys cover its main path"]
fn a_cluster_that_was_given_hidden_weights_proves_what_is_permitted() {
    let sandbox = register_hidden_model();
    let (_coordinator, address) = coordinator_with(&sandbox, &["--model", "mine"]);
    // Remove the key files, to match a folder written by an earlier release.
    (0..3).for_each(|segment| {
        std::fs::remove_file(sandbox.path(&format!("home/models/mine/segment-000{segment}.key")))
            .unwrap()
    });
    let keyless_home = TestHome::empty();
    std::fs::create_dir(keyless_home.path("copy")).unwrap();
    let files = crate::toy::folder_contents(&sandbox.path("home/models/mine"))
        .into_iter()
        .filter(|(name, _)| name != "weights.secret");
    files.for_each(|(name, bytes)| keyless_home.write(&format!("copy/{name}"), &bytes));
    let refused = keyless_home
        .run(&["node", "join", &token(&sandbox), "--model", "./copy"])
        .expect(2);
    assert!(
        refused.stderr.contains("segment-NNNN.key"),
        "{}",
        refused.stderr
    );
    sandbox.run(&["model", "show", "mine"]).expect(0);
    std::fs::remove_file(sandbox.path("home/models/mine/segment-0001.key")).unwrap();
    sandbox.run(&["model", "push", "mine"]).expect(0);
    let nodes = [TestHome::empty(), TestHome::empty()];
    let _running = nodes
        .each_ref()
        .map(|node_home| node(node_home, &token(&sandbox), &["--name", "bare"]));
    let proofs_left = || {
        sandbox
            .run(&["model", "show", "mine", "--json"])
            .expect(0)
            .json()["proofs_left"]
            .as_u64()
            .unwrap()
    };
    let permits_before = proofs_left();
    let prove = [
        "prove",
        "--model",
        "mine",
        "--prompt",
        "Hi",
        "--max-tokens",
        "2",
        "--coordinator",
        &address,
        "--out",
        "p.obk",
    ];
    sandbox.run(&prove).expect(0);
    assert_eq!(proofs_left(), permits_before - 1);
    sandbox
        .run(&[
            "verify",
            "p.obk",
            "--model",
            "home/models/mine/registered.obr",
        ])
        .expect(0);
    let model_folders = nodes.iter().flat_map(|node_home| {
        std::fs::read_dir(node_home.path("home/nodes/bare/models"))
            .unwrap()
            .flatten()
    });
    let fetched: Vec<_> = model_folders
        .map(|entry| entry.path())
        .filter(|path| path.join("registered.obr").exists())
        .collect();
    let has_segment_files = |folder: &Path, extension: &str| {
        (0..3)
            .map(|segment| {
                folder
                    .join(format!("segment-000{segment}.{extension}"))
                    .exists()
            })
            .collect::<Vec<_>>()
    };
    assert!((0..3).all(|segment| {
        fetched
            .iter()
            .any(|folder| has_segment_files(folder, "key")[segment])
    }));
    for folder in fetched {
        assert!(
            has_segment_files(&folder, "key") == has_segment_files(&folder, "bin")
                && !folder.join("weights.secret").exists(),
            "{}",
            folder.display()
        );
        let mode = std::os::unix::fs::PermissionsExt::mode(
            &std::fs::metadata(&folder).unwrap().permissions(),
        );
        assert!(
            mode & 0o77 == 0 && !folder.join("proofs.count").exists(),
            "{}",
            folder.display()
        );
    }
    // The files that nodes receive are enough to do work, but not to request new proofs.
    let copy = nodes[0].path("home/models/mine");
    std::fs::create_dir_all(&copy).unwrap();
    for (name, bytes) in crate::toy::folder_contents(&sandbox.path("home/models/mine")) {
        std::fs::write(copy.join(name), bytes).unwrap();
    }
    let refused = nodes[0]
        .run(&[
            "prove", "--model", "mine", "--prompt", "Hi", "--nodes", "1", "--out", "r.obk",
        ])
        .expect(2);
    assert!(refused.stderr.contains("copied"), "{}", refused.stderr);
}

#[test]
#[ignore = "slow"]
fn renewal_keeps_the_layer_groups_and_links_them() {
    let sandbox = register_hidden_model();
    let run = |command: &str| {
        sandbox
            .run(&command.split(' ').collect::<Vec<_>>())
            .expect(0)
    };
    let remove_tree =
        || std::fs::remove_file(group_tree_path(&sandbox.path("home/models/mine"), 1)).unwrap();
    // A group's tree is rebuilt whenever it is missing.
    remove_tree();
    run("model renew mine --out link.obl");
    run("model same link.old.obr home/models/mine/registered.obr link.obl");
    let [old, new] = ["link.old.obr", "home/models/mine/registered.obr"]
        .map(|file| Registered::read(&sandbox.read(file)).unwrap());
    assert!(new.is_grouped() && new.groups() == old.groups());
    remove_tree();
    let proved =
        run("prove --model mine --prompt Hi --max-tokens 1 --mode 0 --out p.obk --json").json();
    assert_eq!(proved["proofs_left"], new.max_proofs().unwrap() - 1);
    run("verify p.obk --model mine");
}

const SECRET_PROMPT: &str = "The code is zebra";

#[test]
fn a_hidden_text_is_revealed_only_with_its_opening() {
    let sandbox = register_hidden_model();
    let prove = |extra_args: &[&str]| {
        let mut command = sandbox.command(&[
            "prove",
            "--model",
            "mine",
            "--prompt",
            SECRET_PROMPT,
            "--max-tokens",
            "3",
            "--json",
        ]);
        let output = command
            .args(extra_args)
            .env("OBELYSK_LOG", "obelysk=trace")
            .output()
            .unwrap();
        (
            serde_json::from_slice::<Value>(&output.stdout).unwrap(),
            String::from_utf8(output.stderr).unwrap(),
        )
    };
    let verify = |proof: &str, extra_args: &[&str]| {
        sandbox.run(&[&["verify", proof, "--model", "mine"], extra_args].concat())
    };
    let (result, log) = prove(&[
        "--hide",
        "prompt",
        "--hide",
        "Completion",
        "--nodes",
        "2",
        "--out",
        "p.obk",
    ]);
    let ids = result["ids"]
        .as_array()
        .unwrap_or_else(|| panic!("{result}"));
    let verdict_without_opening = verify("p.obk", &["--json"]).expect(0).json();
    assert_eq!(
        (
            &verdict_without_opening["ids"],
            &verdict_without_opening["ends"]
        ),
        (&json!(vec![-1; ids.len()]), &json!([null]))
    );
    for expectation_args in [
        &["--prompt", SECRET_PROMPT][..],
        &["--completion", ""],
        &["--ended"],
    ] {
        assert!(
            verify("p.obk", expectation_args)
                .expect(1)
                .stdout
                .contains("--opening")
        );
    }
    let verdict_with_opening = verify(
        "p.obk",
        &[
            "--opening",
            "p.obk.opening",
            "--prompt",
            SECRET_PROMPT,
            "--json",
        ],
    )
    .expect(0)
    .json();
    assert_eq!(
        (&verdict_with_opening["ids"], &verdict_with_opening["texts"]),
        (&result["ids"], &result["texts"])
    );
    assert_eq!(
        sandbox
            .path("p.obk.opening")
            .metadata()
            .unwrap()
            .permissions()
            .mode()
            & 0o77,
        0
    );
    // Callers that treat the ids as real tokens, such as audits, get an error instead of a
    // statement with hidden text.
    let registration = Registered::read(&sandbox.read("home/models/mine/registered.obr")).unwrap();
    assert_eq!(
        verify_sampled(&registration, &sandbox.read("p.obk")),
        Err(VerifyError::HiddenText)
    );

    let opening = String::from_utf8(sandbox.read("p.obk.opening")).unwrap();
    let salt = serde_json::from_str::<Value>(&opening).unwrap()["salt"]
        .as_str()
        .unwrap()
        .to_owned();
    let secret = String::from_utf8(sandbox.read("home/models/mine/weights.secret")).unwrap();
    let tokens: Vec<String> = ids[1..6].iter().map(Value::to_string).collect();
    assert!(log.contains("accepted"), "{log}");
    for shown in [
        log,
        sandbox
            .run(&["inspect", "p.obk", "--verbose"])
            .expect(0)
            .stdout,
        verify("p.obk", &["--verbose"]).expect(0).stdout,
    ] {
        for secret_text in [
            "zebra",
            &salt[..16],
            &secret[..16],
            &tokens.join(", "),
            &tokens.join(","),
        ] {
            assert!(!shown.contains(secret_text), "{secret_text} in {shown}");
        }
    }

    prove(&["--hide", "prompt", "--out", "q.obk"]);
    let shown = verify("q.obk", &["--json"]).expect(0).json();
    assert_eq!(shown["warning_codes"], json!(["hidden_prompt"]));
    verify("q.obk", &["--strict"]).expect(1);
    assert_eq!(
        (
            &shown["texts"][0]["hidden"],
            shown["ids"].as_array().unwrap().last()
        ),
        (&json!([true, false]), ids.last())
    );
    assert!(
        verify("q.obk", &["--opening", "p.obk.opening"])
            .expect(1)
            .stdout
            .contains("not that of this proof")
    );
    sandbox.write(
        "mailed",
        format!(
            "\u{feff}\r\n{}\r\n",
            opening.replace(&salt, &salt.to_uppercase())
        )
        .as_bytes(),
    );
    verify("p.obk", &["--opening", "mailed"]).expect(0);
    sandbox.write("cut", &opening.as_bytes()[..90]);
    assert!(
        verify("p.obk", &["--opening", "cut"])
            .expect(2)
            .stderr
            .contains("prove --hide")
    );
    let (refused, _) = prove(&["--hide", "prompt", "--temperature", "1", "--out", "r.obk"]);
    assert!(refused["error"].as_str().unwrap().contains("--temperature"));
    sandbox.register_toy("toy", 1);
    let public_model_output = sandbox
        .run(&[
            "prove", "--model", "toy", "--ids", "1", "--hide", "prompt", "--out", "r.obk",
        ])
        .expect(2);
    assert!(
        public_model_output.stderr.contains("--hidden"),
        "{}",
        public_model_output.stderr
    );
}

/// Overwrites the proof counter. In practice, only rolling back the machine could do this.
fn set_proof_counter(sandbox: &TestHome, proofs: u64) {
    let file = "home/models/mine/proofs.count";
    let text = String::from_utf8(sandbox.read(file)).unwrap();
    sandbox.write(
        file,
        format!("{} {proofs}", text.rsplit_once(' ').unwrap().0).as_bytes(),
    );
}

#[test]
#[ignore = "long: the journeys cover its main path"]
fn the_last_permit_gives_the_same_bytes_in_a_cluster_that_loses_a_node() {
    let sandbox = register_hidden_model();
    let last_permit = sandbox
        .run(&["model", "show", "mine", "--json"])
        .expect(0)
        .json()["proofs_left"]
        .as_u64()
        .unwrap()
        - 1;
    let prove = [
        "prove",
        "--model",
        "mine",
        "--prompt",
        "Hi",
        "--max-tokens",
        "2",
        "--out",
    ];
    set_proof_counter(&sandbox, last_permit);
    sandbox
        .run(&[&prove[..], &["alone.obk"]].concat())
        .expect(0);
    let refused = sandbox.run(&[&prove[..], &["more.obk"]].concat()).expect(2);
    assert!(
        refused.stderr.contains("model renew") && !sandbox.path("more.obk").exists(),
        "{}",
        refused.stderr
    );

    set_proof_counter(&sandbox, last_permit);
    sandbox.write(
        "fast.toml",
        b"idle_timeout_ms = 2000\naway_grace_ms = 2000\n",
    );
    let (_coordinator, address) =
        coordinator_with(&sandbox, &["--model", "mine", "--config", "fast.toml"]);
    let join = |name| {
        node(
            &sandbox,
            &token(&sandbox),
            &["--model", "mine", "--name", name],
        )
    };
    let mut first = join("first");
    let mut client =
        sandbox.command(&[&prove[..], &["cluster.obk", "--coordinator", &address]].concat());
    let mut client = Running::new(client.stdout(Stdio::null()).spawn().unwrap());
    wait_until("a segment is being proved", || {
        sandbox
            .path("home/models/mine/seeds")
            .read_dir()
            .is_ok_and(|seeds| seeds.count() > 0)
    });
    first.kill();
    let _others = ["second", "third"].map(join);
    assert_eq!(client.exit_code(), Some(0));
    assert!(sandbox.read("cluster.obk") == sandbox.read("alone.obk"));
}

#[test]
fn a_hidden_registration_does_not_identify_the_weights() {
    let sandbox = register_hidden_model();
    let folder = sandbox.path("home/models/mine");
    let manifest: Value =
        serde_json::from_slice(&std::fs::read(folder.join("manifest.json")).unwrap()).unwrap();
    let listed: Vec<&str> = manifest["files"]
        .as_array()
        .unwrap()
        .iter()
        .map(|file| file["name"].as_str().unwrap())
        .collect();
    assert!(
        listed.contains(&"tokenizer.json")
            && !listed.iter().any(|name| name.ends_with(".safetensors")),
        "{listed:?}"
    );
    assert!(
        manifest["fidelity"].is_null()
            && manifest["quantisation"].is_null()
            && !folder.join("fidelity.json").exists()
    );
    // Registering the same weights again gives different roots, so the two registrations cannot be
    // linked.
    sandbox
        .run(&["model", "register", "source", "--name", "again", "--hidden"])
        .expect(0);
    let again = std::fs::read(sandbox.path("home/models/again/registered.obr")).unwrap();
    assert_ne!(std::fs::read(folder.join("registered.obr")).unwrap(), again);
    // A hidden model cannot be registered as a public model by accident.
    let refused = sandbox
        .run(&["model", "register", "home/models/mine", "--name", "open"])
        .expect(2);
    assert!(refused.stderr.contains("--hidden"), "{}", refused.stderr);
}

#[test]
#[ignore = "slow"]
fn hidden_models_with_biases_give_the_same_tokens_as_public_ones() {
    let sandbox = TestHome::empty();
    for (name, family) in [("gpt2", Family::Gpt2), ("qwen2", Family::Qwen2)] {
        write_checkpoint(&sandbox, name, family);
        sandbox
            .run(&[
                "model",
                "register",
                name,
                "--name",
                "mine",
                "--hidden",
                "--replace",
            ])
            .expect(0);
        let registered =
            Registered::read(&sandbox.read("home/models/mine/registered.obr")).unwrap();
        assert!(
            registered.descriptor.int16().is_some_and(
                |descriptor| descriptor.hidden_biases != 0 && !descriptor.has_public_biases()
            ),
            "{name}"
        );
        sandbox
            .run(&["model", "register", name, "--name", "open", "--replace"])
            .expect(0);
        let request = ["--prompt", "Hi", "--max-tokens", "3", "--json"];
        sandbox
            .run(
                &[
                    &["prove", "--model", "mine", "--out", "p.obk"],
                    &request[..],
                ]
                .concat(),
            )
            .expect(0);
        let verdict = sandbox
            .run(&[
                "verify",
                "p.obk",
                "--model",
                "home/models/mine/registered.obr",
                "--json",
            ])
            .expect(0)
            .json();
        let public_result = sandbox
            .run(&[&["generate", "--model", "open"], &request[..]].concat())
            .expect(0)
            .json();
        assert_eq!(
            (&verdict["hidden"], &verdict["ids"]),
            (&true.into(), &public_result["ids"]),
            "{name}"
        );
    }
}

/// While no node is proving, only one permit is reserved, however often and for whichever answers
/// the job is retried. No two batches share a permit.
#[test]
#[ignore = "slow"]
fn serve_neither_wastes_permits_nor_uses_one_twice() {
    let sandbox = TestHome::empty();
    write_checkpoint(&sandbox, "source", Family::Llama);
    let registered = sandbox
        .run(&[
            "model", "register", "source", "--name", "tiny", "--hidden", "--json",
        ])
        .expect(0)
        .json();
    let permits_used = || {
        let permits_left = sandbox
            .run(&["model", "show", "tiny", "--json"])
            .expect(0)
            .json()["proofs_left"]
            .as_u64()
            .unwrap();
        registered["proofs_left"].as_u64().unwrap() - permits_left
    };
    sandbox.write("impatient.toml", b"wait_deadline_ms = 300\n");
    let (_coordinator, address) =
        coordinator_with(&sandbox, &["--model", "tiny", "--config", "impatient.toml"]);
    let server = Server::start(
        &sandbox,
        &[
            "--state",
            "serve",
            "--batch-wait",
            "1s",
            "--coordinator",
            &address,
        ],
    );
    let count_failed_jobs = || {
        std::thread::sleep(std::time::Duration::from_millis(300));
        let jobs = sandbox
            .run(&["job", "list", "--all", "--json"])
            .expect(0)
            .json();
        jobs.as_array()
            .unwrap()
            .iter()
            .filter(|job| job["state"] == "failed")
            .count()
    };
    let request_answer = |(text, tries): (&str, usize)| {
        let reply = server
            .post("/v1/chat/completions", &[], &chat_request(text))
            .json();
        wait_until("the proving job fails for lack of nodes", || {
            count_failed_jobs() >= tries
        });
        assert_eq!(permits_used(), 1);
        reply["obelysk"]["proofs"][0]["id"]
            .as_str()
            .unwrap_or_else(|| panic!("{reply}"))
            .to_owned()
    };
    let answers = [("One", 1), ("Two", 2)].map(request_answer);
    let _node = node(&sandbox, &token(&sandbox), &["--model", "tiny"]);
    assert!(
        answers
            .iter()
            .all(|id| server.wait_for_proof(id)["state"] == "proved")
    );
    // The node has recorded one proof seed per permit.
    assert_eq!(
        (
            permits_used(),
            sandbox
                .path("home/models/tiny/seeds")
                .read_dir()
                .unwrap()
                .count()
        ),
        (2, 2)
    );
}

#[test]
#[ignore = "slow"]
fn the_last_proofs_lose_no_opening_and_no_answer() {
    let sandbox = register_hidden_model();
    let run = |line: &str| sandbox.run(&Vec::from_iter(line.split(' ')));
    let proofs_left = || run("model show mine --json").expect(0).json()["proofs_left"].as_u64();
    set_proof_counter(&sandbox, proofs_left().unwrap() - 2);
    let prove = "prove --model mine --max-tokens 1 --hide prompt --out p.obk --prompt";
    run(&format!("{prove} first")).expect(0);
    let refusal = run(&format!("{prove} second")).expect(2).stderr;
    assert!(
        refusal.contains("only opening of an earlier proof"),
        "{refusal}"
    );
    run("verify p.obk --model mine --opening p.obk.opening --prompt first").expect(0);
    assert_eq!(proofs_left(), Some(1));

    // Hidden weights need no declaration beside a key.
    let key = run("key create buyer").expect(0).stdout;
    let key = format!("Authorization: Bearer {}", key.trim());
    let serve = "serve --json --model mine --port 0 --batch-wait 1h";
    let server = Server::spawn(&mut sandbox.command(&Vec::from_iter(serve.split(' '))));
    let ask = |prompts: &[&str], prove: bool| {
        let request =
            json!({ "model": "mine", "prompt": prompts, "max_tokens": 1, "prove": prove });
        server.post("/v1/completions", &[&key], &request)
    };
    let route =
        |response: Value| format!("/v1/proofs/{}?wait=60", response["id"].as_str().unwrap());
    let used_up = (503, "no_proofs_left".to_owned());
    assert_eq!(ask(&["a", "b"], true).error_code(), used_up);
    let last = route(ask(&["a"], true).json());
    assert_eq!(ask(&["b"], true).error_code().0, 429);
    assert_eq!(server.get("/ready", &[]).status, 200);
    wait_until("the last proof is made", || {
        server.get(&last, &[&key]).json()["state"] == "proved"
    });
    let billed = server.get("/v1/usage", &[&key]).json();
    assert_eq!(ask(&["b"], true).error_code(), used_up);
    assert_eq!(server.get("/v1/usage", &[&key]).json(), billed);
    assert_eq!(server.get("/ready", &[]).error_code(), used_up);
    let unproved = route(ask(&["b"], false).json());
    assert_eq!(
        server.post(&unproved, &[&key], &json!({})).error_code(),
        used_up
    );
}
