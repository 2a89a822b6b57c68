//! Tests `model register --groups`: which trees a registration gets, and that the
//! commands that prove, inspect and check follow them.

use crate::registering::{model_id, overwrite_tensor, register, write_checkpoint};
use crate::toy::{TestHome, folder_contents, with_trees};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_sdk::Trees;
use obelysk_test_models::tiny::{Family, Options};
use std::fs;

/// Runs a command that has no spaces in its arguments.
fn run(sandbox: &TestHome, command: &str) -> crate::toy::RunOutput {
    sandbox.run(&command.split(' ').chain(["--json"]).collect::<Vec<_>>())
}

#[test]
#[ignore = "slow"]
fn a_registration_keeps_its_trees_and_they_set_the_default_mode() {
    let sandbox = TestHome::empty();
    sandbox.save_integer_toy("integer", 5);
    let json = |command: &str| run(&sandbox, command).expect(0).json();
    let register = |name, options| {
        sandbox
            .register_with_sdk("integer", name, options)
            .expect(0)
    };
    for (kind, default_mode) in [(Trees::Groups, 2), (Trees::Joint, 2), (Trees::Separate, 1)] {
        let trees = kind.name();
        let first = register(trees, with_trees(kind)).json();
        assert_eq!(
            json(&format!("model show {trees} --tokens 4"))["trees"],
            trees
        );
        let again = json(&format!("model register integer --name {trees}"));
        let copy = json(&format!(
            "model register home/models/{trees} --name copy --replace"
        ));
        assert_eq!(
            [&again["model_id"], &copy["model_id"]],
            [&first["model_id"]; 2]
        );

        let proved = json("prove --model copy --ids 1,2,4 --out p.obk");
        assert_eq!(proved["mode"], default_mode);
        assert_eq!(
            json(&format!("verify p.obk --model {trees}"))["accepted"],
            true
        );
        let format = match trees {
            "groups" => "layer groups".to_owned(),
            _ => format!("{trees} trees"),
        };
        let lines = format!("\nformat           {format}\nhash suite       blake2s\n");
        for command in [
            &["inspect", "p.obk", "--model", trees][..],
            &["model", "show", trees, "--tokens", "4"],
        ] {
            let text = sandbox.run(command).expect(0).stdout;
            assert!(text.contains(&lines), "{text}");
        }
        let sizes = json(&format!("inspect p.obk --model {trees}"));
        assert_eq!(sizes["joint_opening_bytes"].is_u64(), trees != "separate");
        assert_eq!(sizes["groups"].is_array(), trees == "groups");
    }
    let chosen = register("rows", with_trees(Trees::Joint).row_log(10)).json();
    assert_eq!(json("model show rows --tokens 4")["row_log"], 10);
    assert_eq!(
        json("model register integer --name rows")["model_id"],
        chosen["model_id"]
    );
    json("model register integer --name default");
    assert_eq!(json("model show default --tokens 4")["trees"], "groups");
    let shown = json("model show default");
    assert_eq!(shown["tokens"], shown["positions"]);
}

#[test]
fn model_check_recomputes_a_joint_tree() {
    let sandbox = TestHome::empty();
    let options = Options {
        layers: 1,
        ..Options::for_family(Family::Llama)
    };
    write_checkpoint(&sandbox, Family::Llama, &options);
    let id = model_id(
        &sandbox
            .register_with_sdk("float", "m", with_trees(Trees::Joint))
            .expect(0),
    );
    let check = || run(&sandbox, "model check m --source float");
    assert_eq!(model_id(&check().expect(0)), id);
    overwrite_tensor(&sandbox, "model.layers.0.mlp.up_proj.weight", &[0.25]);
    assert!(check().expect(1).stdout.contains("different roots"));
}

#[track_caller]
fn assert_refused(sandbox: &TestHome, command: &str, cause: &str) {
    let stderr = run(sandbox, command).expect(2).stderr;
    assert!(stderr.contains(cause), "{stderr}");
}

fn home_with_integer_decoder() -> TestHome {
    let sandbox = TestHome::empty();
    let model = toy::int16(&Int16Toy {
        layers: 4,
        ..Int16Toy::default()
    });
    model.save(&sandbox.path("integer"), None).unwrap();
    sandbox
}

#[test]
fn a_name_keeps_its_groups_and_a_conversion_gives_the_id_of_a_new_registration() {
    let sandbox = TestHome::empty();
    sandbox.save_integer_toy("integer", 5);
    let id = |args: &str| model_id(&run(&sandbox, &format!("model register {args}")).expect(0));
    let three = id("integer --name three --groups 3");
    assert_eq!(id("integer --name three"), three);
    let shown = run(&sandbox, "model show three").expect(0).json();
    // An encoder's head has no weights, and stays in the last group.
    assert_eq!(shown["groups"], serde_json::json!([1, 1, 2]));
    run(&sandbox, "model check three --source integer").expect(0);
    let options = with_trees(Trees::Joint).row_log(10);
    let joint = model_id(
        &sandbox
            .register_with_sdk("integer", "short", options)
            .expect(0),
    );
    // A script that has always asked for one group keeps its id.
    assert_eq!(id("integer --name short --groups 1"), joint);
    assert_eq!(id("home/models/short --name converted --groups 3"), three);
    assert_eq!(
        id("home/models/three --name one --groups 1"),
        id("integer --name two --groups 2")
    );
    for (options, cause) in [
        ("--groups 4", "1 to 3 groups"),
        ("--groups 0", "--groups"),
        ("--groups 2", "--replace"),
    ] {
        assert_refused(
            &sandbox,
            &format!("model register integer --name three {options}"),
            cause,
        );
    }
}

#[test]
fn missing_and_truncated_group_trees_are_rebuilt_and_inspect_counts_every_byte() {
    let sandbox = home_with_integer_decoder();
    run(&sandbox, "model register integer --name toy --groups 2").expect(0);
    let folder = sandbox.path("home/models/toy");
    let registered = folder_contents(&folder);
    fs::remove_file(folder.join("group-000.obw")).unwrap();
    fs::write(folder.join("group-001.obw"), b"obk").unwrap();
    let proof = sandbox.prove(&["--ids", "3,14", "--max-tokens", "1"], "p.obk");
    assert!(folder_contents(&folder) == registered);
    let sizes = run(&sandbox, "inspect p.obk").expect(0).json();
    let sum = |key: &str| -> u64 {
        let groups = sizes["groups"].as_array().unwrap();
        groups
            .iter()
            .map(|group| group[key].as_u64().unwrap())
            .sum()
    };
    assert_eq!(sizes["header_bytes"], proof.len() as u64 - sum("bytes"));
    assert_eq!(sum("spans"), 4, "each group's layers are merged");
}

#[test]
fn finished_groups_are_reused_only_if_intact_and_the_same() {
    let sandbox = TestHome::empty();
    write_checkpoint(&sandbox, Family::Llama, &Options::for_family(Family::Llama));
    sandbox.write_short_texts("float");
    let command = "model register float --name m --accept-low-fidelity --groups";
    assert_refused(&sandbox, &format!("{command} 5"), "1 to 4 groups");
    assert!(!sandbox.path("home/models").exists());
    // A name that is taken makes a run fail at the very end, with all progress saved.
    sandbox.register_toy("m", 5);
    for options in ["4 --row-log 12", "4 --row-log 13"] {
        let stderr = run(&sandbox, &format!("{command} {options}"))
            .expect(2)
            .stderr;
        assert!(
            stderr.contains("--replace") && !stderr.contains("groups were"),
            "{stderr}"
        );
    }
    let checkpoint = "home/models/.unfinished-m/tree-checkpoint.1";
    let mut damaged = sandbox.read(checkpoint);
    damaged[200] ^= 1;
    sandbox.write(checkpoint, &damaged);
    let resumed = run(&sandbox, &format!("{command} 4 --row-log 13 --replace")).expect(0);
    assert!(
        resumed.stderr.contains("3 of 4 groups"),
        "{}",
        resumed.stderr
    );
    run(&sandbox, "model register home/models/m --name whole").expect(0);
    let files = |name: &str| folder_contents(&sandbox.path("home/models").join(name));
    assert!(files("m") == files("whole"));
}

#[test]
fn validate_assumes_the_layout_that_register_chooses() {
    let sandbox = TestHome::empty();
    write_checkpoint(&sandbox, Family::Llama, &Options::for_family(Family::Llama));
    let validate =
        |source: &str| run(&sandbox, &format!("model validate {source} --tokens 8")).json();
    let before = validate("float");
    register(&sandbox, "m", &[]).expect(0);
    assert_eq!(before["layout"], validate("m")["layout"]);
    let files = folder_contents(&sandbox.path("home/models/m"));
    let trees = files.iter().filter(|(name, _)| name.ends_with(".obw"));
    let tree_bytes: usize = trees.map(|(_, bytes)| bytes.len()).sum();
    assert_eq!(before["estimates"]["codeword_bytes"], tree_bytes);
    let large = &validate("--preset llama3-70b")["layout"];
    assert!(large["groups"] == 16 && large["blowup_log"] == 1, "{large}");
}

#[test]
#[ignore = "slow"]
fn chain_cost_counts_groups_only_if_registered_for_the_contract() {
    let sandbox = TestHome::empty();
    sandbox.save_integer_toy("integer", 5);
    let forecast = |trees| {
        let options = with_trees(trees).replace(true);
        sandbox.register_with_sdk("integer", "m", options).expect(0);
        run(&sandbox, "chain cost --model m").expect(0).json()
    };
    let mut grouped = forecast(Trees::Groups);
    let compressed = grouped
        .as_object_mut()
        .unwrap()
        .remove("compressed")
        .unwrap();
    assert!(compressed["submit"]["l2_gas"].as_u64() < grouped["submit"]["l2_gas"].as_u64());
    assert_eq!(grouped, forecast(Trees::Joint));
    let command = "model register integer --name c --suite poseidon252 --groups 2 --row-log 6";
    run(&sandbox, command).expect(0);
    let cost = run(&sandbox, "chain cost --model c").expect(0).json();
    assert!(
        cost["submit"]["calls"]
            .to_string()
            .contains("the opening of group 1")
    );
}
