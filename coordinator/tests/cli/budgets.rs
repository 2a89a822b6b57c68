//! Tests the disk budget, and the codewords that nodes cache within it.

use crate::nodes::{Running, coordinator, token};
use crate::sdk::register_tiny;
use crate::toy::{RunOutput, TestHome};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

/// By default, a tiny model's codewords are not worth caching.
const CACHE_TINY_MODELS: (&str, &str) = ("OBELYSK_CODEWORD_CACHE_MB", "1000");
const FIRST_GROUP: &str = "codewords/group-000.v1";

/// Proves a text that starts with this token, and returns the proof.
fn prove(home: &TestHome, token: u32, options: &[&str], env: &[(&str, &str)]) -> Vec<u8> {
    let line = format!("prove --model tiny --ids {token},5 --max-tokens 1 --out p.obk");
    let args: Vec<_> = line.split(' ').chain(options.iter().copied()).collect();
    let output = home.command(&args).envs(env.iter().copied()).output();
    RunOutput::from(output.unwrap()).expect(0);
    home.read("p.obk")
}

fn start_node(home: &TestHome, token: &str, options: &[&str]) -> Running {
    let args = [&["node", "join", "--threads", "1", "--name", "n"], options].concat();
    let mut command = home.command(&args);
    command
        .envs([("OBELYSK_TOKEN", token), CACHE_TINY_MODELS])
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    Running::new(command.spawn().unwrap())
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).unwrap().map(|it| it.unwrap().path())
}

#[test]
#[ignore = "slow"]
fn a_node_caches_codewords_in_the_space_that_its_models_leave() {
    let home = TestHome::empty();
    register_tiny(&home);
    let (_coordinator, address) = coordinator(&home);
    home.run(&["model", "push", "tiny"]).expect(0);
    let prove_on_node = |token| {
        let proof = prove(&home, token, &["--coordinator", &address], &[]);
        assert!(proof == prove(&home, token, &[], &[]));
    };
    let node_home = TestHome::empty();
    let mut node = start_node(&node_home, &token(&home), &[]);
    prove_on_node(1);
    let model = entries(&node_home.path("home/nodes/n/models"))
        .find(|path| path.join("codewords").exists())
        .unwrap();
    let file = model.join(FIRST_GROUP);
    assert!(!file.exists());
    prove_on_node(2);
    let intact = fs::read(&file).unwrap();

    // Only a proof that reads the file notices the damage.
    fs::write(&file, vec![0; intact.len()]).unwrap();
    prove_on_node(3);
    assert!(!file.exists());
    fs::write(&file, &intact).unwrap();

    // This limit has room for the model, but not for its codewords too.
    node.signal("-TERM");
    node.exit_code();
    let sizes = entries(&model).map(|path| path.metadata().unwrap().len());
    let limit = (sizes.sum::<u64>() + intact.len() as u64 - 1).to_string();
    let _node = start_node(&node_home, &token(&home), &["--fetch-models", &limit]);
    prove_on_node(4);
    assert!(!file.exists());
}

#[test]
fn a_disk_without_space_leaves_the_proof_unchanged() {
    let home = TestHome::empty();
    let model = register_tiny(&home).1.path().to_owned();
    let expected = prove(&home, 1, &[], &[CACHE_TINY_MODELS]);
    for budget in ["0", "much"] {
        let env = [CACHE_TINY_MODELS, ("OBELYSK_DISK_CACHE_MB", budget)];
        assert!(prove(&home, 1, &[], &env) == expected);
        assert_eq!(entries(&model.join("codewords")).count(), 0);
    }
    if cfg!(target_os = "linux") {
        // The disk fills up after the budget was checked.
        std::os::unix::fs::symlink("/dev/full", model.join("codewords/partial")).unwrap();
        assert!(prove(&home, 1, &[], &[CACHE_TINY_MODELS]) == expected);
        let error = fs::read_to_string(model.join("codewords/failed")).unwrap();
        assert!(error.contains("No space left"), "{error}");
        assert!(!model.join(FIRST_GROUP).exists());
    }
}
