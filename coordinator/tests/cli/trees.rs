//! Tests `model register --trees`: which trees a registration gets, and that the commands that
//! prove, inspect and check follow them.

use crate::registering::{model_id, overwrite_tensor, register, write_checkpoint};
use crate::toy::TestHome;
use obelysk_model::tiny::{Family, Options};

/// Runs a command that has no spaces in its arguments.
fn run(sandbox: &TestHome, command: &str) -> crate::toy::RunOutput {
    sandbox.run(&command.split(' ').chain(["--json"]).collect::<Vec<_>>())
}

#[test]
fn a_registration_keeps_its_trees_and_they_set_the_default_mode() {
    let sandbox = TestHome::empty();
    sandbox.save_integer_toy("integer", 5);
    let json = |command: &str| run(&sandbox, command).expect(0).json();
    for (trees, default_mode) in [("joint", 2), ("separate", 1)] {
        let first = json(&format!(
            "model register integer --name {trees} --trees {trees}"
        ));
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
        let sizes = json(&format!("inspect p.obk --model {trees}"));
        assert_eq!(sizes["joint_opening_bytes"].is_u64(), trees == "joint");
    }
    let chosen = json("model register integer --name rows --trees joint --row-log 10");
    assert_eq!(json("model show rows --tokens 4")["row_log"], 10);
    assert_eq!(
        json("model register integer --name rows")["model_id"],
        chosen["model_id"]
    );
    json("model register integer --name default");
    assert_eq!(json("model show default --tokens 4")["trees"], "joint");
    let shown = json("model show default");
    assert_eq!(shown["tokens"], shown["positions"]);
    let cached = "model register integer --name cached --trees joint --codewords cached";
    assert!(
        run(&sandbox, cached)
            .expect(2)
            .stderr
            .contains("--trees separate")
    );
}

#[test]
fn model_check_recomputes_a_joint_tree() {
    let sandbox = TestHome::empty();
    let options = Options {
        layers: 1,
        ..Options::for_family(Family::Llama)
    };
    write_checkpoint(&sandbox, Family::Llama, &options);
    let id = model_id(&register(&sandbox, "m", &["--trees", "joint"]).expect(0));
    let check = || run(&sandbox, "model check m --source float");
    assert_eq!(model_id(&check().expect(0)), id);
    overwrite_tensor(&sandbox, "model.layers.0.mlp.up_proj.weight", &[0.25]);
    assert!(check().expect(1).stdout.contains("different roots"));
}
