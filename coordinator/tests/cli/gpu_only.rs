//! Registers an int16 decoder, generates with it and proves the answer under `--gpu-only`, on the
//! stand-in driver. Model id, tokens and proof must be the CPU's.

use crate::stand_in::stand_in;
use crate::toy::TestHome;
use obelysk_test_driver::StandIn;
use obelysk_test_models::tiny::{self, Family, Options, Variant};
use serde_json::Value;

const GPU_ONLY: [&str; 3] = ["--device", "cuda:0", "--gpu-only"];
/// The proof counter of the model with hidden weights.
const COUNTER: &str = "home/models/gpu/proofs.count";

/// Returns a home folder with a tiny checkpoint, which has biases.
fn home_with_checkpoint() -> TestHome {
    let home = TestHome::empty();
    std::fs::create_dir(home.path("source")).unwrap();
    let options = Options {
        width: 32,
        heads: 2,
        kv_heads: 1,
        ffn: 32,
        layers: 1,
        positions: 128,
        bias: true,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &home.path("source"), 1, &options).unwrap();
    home
}

fn register_on_gpu(home: &TestHome, machine: &StandIn, flags: &[&str]) {
    let args = ["model", "register", "source", "--name", "gpu"];
    let (output, counts) = home.run_counted(machine, &[&args, flags, &GPU_ONLY].concat());
    output.expect(0);
    assert!(counts.get("kernel absorb_rows") > 0, "{counts:?}");
}

fn prove_args<'a>(model: &'a str, file: &'a str) -> Vec<&'a str> {
    let text = ["--prompt", "Hi", "--max-tokens", "2", "--json"];
    [&["prove", "--model", model, "--out", file], &text[..]].concat()
}

/// Proves on the GPU, and compares tokens and proof with the CPU's, which is in `cpu.obk`.
fn assert_gpu_proof_matches(home: &TestHome, machine: &StandIn, on_cpu: &Value) {
    let args = [prove_args("gpu", "gpu.obk"), GPU_ONLY.to_vec()].concat();
    let (output, counts) = home.run_counted(machine, &args);
    assert_eq!(output.expect(0).json()["ids"], on_cpu["ids"]);
    assert!(home.read("gpu.obk") == home.read("cpu.obk"));
    for kernel in ["gather_weights", "block_softmax", "logit_gaps"] {
        assert!(counts.get(&format!("kernel {kernel}")) > 0, "{counts:?}");
    }
    // This kernel would expand columns that the CPU has computed.
    assert_eq!(counts.get("kernel widen_cells"), 0);
}

#[test]
#[ignore = "slow"]
fn public_weights_give_the_bytes_of_the_cpu() {
    let Some(machine) = stand_in() else { return };
    let home = home_with_checkpoint();
    register_on_gpu(&home, &machine, &[]);
    home.run(&["model", "register", "source", "--name", "cpu"])
        .expect(0);
    let [on_gpu, on_cpu] =
        ["gpu", "cpu"].map(|name| home.read(&format!("home/models/{name}/registered.obr")));
    assert!(on_gpu == on_cpu);
    let on_cpu = home.run(&prove_args("cpu", "cpu.obk")).expect(0).json();
    assert_gpu_proof_matches(&home, &machine, &on_cpu);
}

#[test]
#[ignore = "long: interprets several proofs"]
fn token_lists_links_and_scores_give_the_bytes_of_the_cpu() {
    let Some(machine) = stand_in() else { return };
    let home = home_with_checkpoint();
    home.run(&["model", "register", "source", "--name", "tiny"])
        .expect(0);
    home.reduce_grinding("tiny");
    let prove = "prove --max-tokens 2 --temperature 2 --seed 1 --top-k 20 --top-p 0.9";
    for line in [
        format!("{prove} --prompt Hi --continuable --out a.obk"),
        format!(
            "{prove} --prompt Hint --min-p 0.01 --presence-penalty 1 --continue a.obk --out b.obk"
        ),
        format!("{prove} --prompt Hi --choices a,b --out c.obk"),
        "score --text Hint --logprobs 2 --out d.obk".to_owned(),
    ] {
        let args: Vec<&str> = line.split(' ').chain(["--model", "tiny"]).collect();
        let file = args[args.len() - 3];
        home.run(&args).expect(0);
        let on_cpu = home.read(file);
        std::fs::remove_file(home.path(file)).unwrap();
        let output = home.run_on(&machine, &[&args[..], &GPU_ONLY].concat());
        assert!(!output.expect(0).stderr.contains("CPU"), "{line}");
        assert!(home.read(file) == on_cpu, "{line}");
    }
}

#[test]
#[ignore = "long: interprets two whole proofs"]
fn gemma4_and_deepseek_give_the_bytes_of_the_cpu() {
    let Some(machine) = stand_in() else { return };
    for variant in [Variant::Gemma4, Variant::Gemma4Moe, Variant::DeepSeekV3] {
        let home = TestHome::empty();
        std::fs::create_dir(home.path("source")).unwrap();
        let options = Options {
            width: 32,
            heads: 1,
            kv_heads: 1,
            ffn: 16,
            layers: 1,
            positions: 128,
            ..variant.options()
        };
        variant.write(&home.path("source"), 1, &options).unwrap();
        home.run(&["model", "register", "source", "--name", "gpu"])
            .expect(0);
        let on_cpu = home.run(&prove_args("gpu", "cpu.obk")).expect(0).json();
        assert_gpu_proof_matches(&home, &machine, &on_cpu);
    }
}

/// Each registration draws a new secret, so both devices prove with the GPU's. The CPU's proof
/// verifies only if the GPU's commitments are those that the CPU would make.
#[test]
#[ignore = "long: the journeys cover its main path"]
fn hidden_weights_give_the_bytes_of_the_cpu_for_the_same_permit() {
    let Some(machine) = stand_in() else { return };
    let home = home_with_checkpoint();
    register_on_gpu(&home, &machine, &["--hidden"]);
    let on_cpu = home.run(&prove_args("gpu", "cpu.obk")).expect(0).json();
    // A permit depends on the number of its proof, so this test takes its first proof back.
    let counter = String::from_utf8(home.read(COUNTER)).unwrap();
    let identity = counter.strip_suffix(" 1\n").unwrap();
    home.write(COUNTER, format!("{identity} 0\n").as_bytes());
    assert_gpu_proof_matches(&home, &machine, &on_cpu);
}
