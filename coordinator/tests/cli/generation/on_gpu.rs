//! Tests generation on the stand-in driver's GPU, in one process and on a node. The tokens must
//! equal the CPU's.

use super::{Cluster, SETTINGS, registrar_home};
use crate::endpoint::{Server, chat_request};
use crate::nodes::{Running, token};
use crate::stand_in::stand_in;
use crate::toy::TestHome;
use obelysk_test_driver::{Counts, Setting};
use serde_json::json;
use std::process::Stdio;

const GENERATE: [&str; 10] = [
    "generate",
    "--ids",
    "5,6,7",
    "--max-tokens",
    "4",
    "--ignore-eos",
    "--temperature",
    "0.8",
    "--seed",
    "5",
];
const ON_GPU: [&str; 2] = ["--device", "cuda:0"];
const GPU_ONLY: [&str; 3] = ["--device", "cuda:0", "--gpu-only"];

#[test]
#[ignore = "slow"]
fn commands_generate_the_same_tokens_on_a_gpu_or_say_why_they_do_not_use_it() {
    let Some(machine) = stand_in() else { return };
    let home = registrar_home();
    let generate =
        |flags: &[&'static str]| [&GENERATE[..], &["--model", "tiny", "--json"], flags].concat();
    let expected = home.run(&generate(&[])).expect(0).json();
    let (output, counts) = home.run_counted(&machine, &generate(&GPU_ONLY));
    assert_eq!(output.expect(0).json()["ids"], expected["ids"]);
    // The start-up check chooses three tokens.
    assert_eq!(counts.get("kernel choose_tokens"), 3 + 4);

    let miscomputing = machine.with(Setting::WrongKernel, "activate");
    let lost_midway = machine.with(Setting::LostFromCall, counts.get("calls") - 100);
    for faulty in [miscomputing, lost_midway] {
        let output = home.run_on(&faulty, &generate(&ON_GPU)).expect(0);
        assert!(
            output.stderr.contains("generating on the CPU"),
            "{}",
            output.stderr
        );
        assert_eq!(output.json()["ids"], expected["ids"]);
        home.run_on(&faulty, &generate(&GPU_ONLY)).expect(4);
    }

    let bench = [
        "bench",
        "generate",
        "--model",
        "tiny",
        "--sequences",
        "1",
        "--tokens",
        "2",
        "--prompt-tokens",
        "2",
    ];
    let (output, counts) = home.run_counted(&machine, &[&bench[..], &GPU_ONLY].concat());
    output.expect(0);
    assert_eq!(counts.get("kernel choose_tokens"), 3 + 2);

    let serve = [
        "serve",
        "--json",
        "--model",
        "tiny",
        "--listen",
        "127.0.0.1:0",
        "--prove",
        "none",
    ];
    let mut command = home.command(&[&serve[..], &GPU_ONLY].concat());
    let _libraries = machine.prepare(&mut command);
    let request = json!({ "model": "tiny", "temperature": 0, "max_tokens": 3, "messages": chat_request("Hi")["messages"] });
    let answer = Server::spawn(&mut command)
        .post("/v1/chat/completions", &[], &request)
        .json();
    let chat = [
        "generate",
        "--model",
        "tiny",
        "--json",
        "--chat",
        "--prompt",
        "Hi",
        "--max-tokens",
        "3",
    ];
    let expected = home.run(&chat).expect(0).json();
    assert_eq!(
        answer["choices"][0]["message"]["content"],
        expected["texts"][0]["completion"]
    );

    home.run(&[
        "model",
        "register",
        "source",
        "--name",
        "int8",
        "--weights",
        "int8",
        "--accept-low-fidelity",
    ])
    .expect(0);
    let int8 = [
        "generate",
        "--model",
        "int8",
        "--ids",
        "5",
        "--max-tokens",
        "1",
    ];
    let output = home
        .run_on(&machine, &[&int8[..], &GPU_ONLY].concat())
        .expect(0);
    assert!(
        output.stderr.contains("int8 decoders generate on the CPU"),
        "{}",
        output.stderr
    );

    let prove = |out| [&["prove"], &int8[1..], &["--out", out]].concat();
    home.run(&prove("cpu.obk")).expect(0);
    let strict = [&prove("gpu.obk")[..], &GPU_ONLY].concat();
    let refused = home.run_on(&machine, &strict).expect(2).stderr;
    assert!(refused.contains("GPUs cannot prove an int8"), "{refused}");
    let lenient = [&prove("gpu.obk")[..], &GPU_ONLY[..2]].concat();
    let note = home.run_on(&machine, &lenient).expect(0).stderr;
    assert!(note.contains("are proved on the CPU"), "{note}");
    assert!(home.read("gpu.obk") == home.read("cpu.obk"));
}

#[test]
#[ignore = "long: the journeys cover its main path"]
fn a_node_runs_its_stage_on_its_gpu() {
    let Some(machine) = stand_in() else { return };
    let registrar = registrar_home();
    let local = [&GENERATE[..], &["--model", "tiny", "--json"]].concat();
    let expected = registrar.run(&local).expect(0).json();
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&registrar);
    let node_home = TestHome::empty();
    node_home.share_kernel_cache();
    let mut command =
        node_home.command(&[&["node", "join", "--threads", "1"][..], &GPU_ONLY].concat());
    command.env("OBELYSK_TOKEN", token(&cluster.coordinator_home));
    let libraries = machine.prepare(&mut command);
    let child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    cluster
        .nodes
        .push((Running::new(child.unwrap()), node_home));
    cluster.wait_for_placement(1);
    assert_eq!(
        cluster.run(&GENERATE).expect(0).json()["ids"],
        expected["ids"]
    );
    let score = ["score", "--text", "Once"];
    let local = registrar.run(&[&score[..], &["--model", "tiny", "--json"]].concat());
    assert_eq!(
        cluster.run(&score).expect(0).json()["scores"],
        local.expect(0).json()["scores"]
    );
    let (node, _) = &mut cluster.nodes[0];
    node.signal("-TERM");
    assert_eq!(node.exit_code(), Some(0));
    let counts = Counts::read(libraries.path());
    // The start-up check, the generated tokens, and the head of the scored text.
    assert_eq!(counts.get("kernel choose_tokens"), 3 + 4 + 1);
}
