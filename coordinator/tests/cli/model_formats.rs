//! Tests the commands on GGUF and ONNX files, 4-bit weights and adapters, from registration to a verified proof.

use crate::toy::TestHome;
use serde_json::Value;
use std::path::Path;

/// The tokens of the cases in `shard/model/tests`.
const TEXT: &str = "d b e b f h c g f d a c";

/// Returns a home folder with copies of these files from `tests/formats/files`.
fn home_with(names: &[&str]) -> TestHome {
    let home = TestHome::empty();
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/formats/files");
    for name in names {
        std::fs::copy(files.join(name), home.path(name)).expect("copied");
    }
    home
}

/// Writes the checkpoint `name` from the `group` of `shard/model/tests` into a folder, and returns its
/// case. Those checkpoints have the eight tokens `a` to `h`.
pub fn write_case(home: &TestHome, group: &str, name: &str, folder: &str) -> Value {
    let data = |file: &str| {
        let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("../shard/model/tests");
        std::fs::read(tests.join(file)).expect("test data")
    };
    let cases = data(&format!("{group}/cases.jsonl"));
    let mut cases = serde_json::Deserializer::from_slice(&cases)
        .into_iter::<Value>()
        .flatten();
    let case = cases
        .find(|case| case["name"] == name || case["weights"] == name)
        .expect("a case");
    let config = case
        .get("config")
        .unwrap_or(&case["configs"][0])
        .to_string();
    let write = |folder: &str, file: &str, bytes: &[u8]| {
        std::fs::create_dir_all(home.path(folder)).expect("created");
        home.write(&format!("{folder}/{file}"), bytes);
    };
    write(folder, "config.json", config.as_bytes());
    write(
        folder,
        "model.safetensors",
        &data(&format!("{group}/{name}.safetensors")),
    );
    write(folder, "tokenizer.json", &data("quantised/tokenizer.json"));
    write(
        folder,
        "calibration.txt",
        format!("{TEXT} h g f e d c b a").as_bytes(),
    );
    write(folder, "eval.txt", TEXT.as_bytes());
    if let Some(settings) = case["adapter"].as_str() {
        let weights = data(&format!("{group}/{name}_adapter.safetensors"));
        write("adapter", "adapter_config.json", settings.as_bytes());
        write("adapter", "adapter_model.safetensors", &weights);
    }
    case
}

/// Checks the probability that a registered model gives the last token of [`TEXT`] followed by `a`.
#[track_caller]
fn assert_close_to_transformers(home: &TestHome, model: &str, case: &Value) {
    let text = format!("{TEXT} a");
    let scores = home
        .run(&["score", "--model", model, "--text", &text, "--json"])
        .expect(0)
        .json();
    let last = scores["scores"][0]["tokens"]
        .as_array()
        .and_then(|tokens| tokens.last());
    let ours = last
        .and_then(|token| token["logprob"].as_f64())
        .expect("a score");
    let logits: Vec<f64> = serde_json::from_value(case["logits"].clone()).expect("logits");
    let theirs = logits[0] - logits.iter().map(|logit| logit.exp()).sum::<f64>().ln();
    assert!((ours - theirs).abs() < 0.01, "{model}: {ours}, {theirs}");
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn a_gguf_file_is_registered_as_its_dequantised_weights() {
    let home = home_with(&["llama-Q8_0.gguf"]);
    let run = |line: &str| home.run(&words(line));
    run("model validate llama-Q8_0.gguf").expect(0);
    let registered = run("model register llama-Q8_0.gguf --name mine").expect(0);
    assert!(registered.stderr.contains("dequantised weights"));
    let shown = run("model show mine --json").expect(0).json();
    assert_eq!(shown["fidelity"]["dequantised_from"], "GGUF Q8_0");
    // The id covers the file's contents but not its name, and proving does not need the file.
    std::fs::rename(home.path("llama-Q8_0.gguf"), home.path("blob")).expect("renamed");
    run("prove --model mine --chat --prompt Hi --max-tokens 2 --out p.obk").expect(0);
    run("verify p.obk --model mine --chat --prompt Hi").expect(0);
    let checked = run("model check mine --source blob --json")
        .expect(0)
        .json();
    assert_eq!(checked["source_folder"], "blob");
    let ids = ["mine", "blob"].map(|model| {
        run(&format!(
            "tokenize --model {model} --chat --prompt Hi --json"
        ))
        .expect(0)
        .json()
    });
    assert_eq!(ids[0], ids[1]);

    let refused = run("model register blob --name other --coordinator unused").expect(2);
    assert!(refused.stderr.contains("without --coordinator"));

    home.write("short.gguf", &home.read("blob")[..20_000]);
    let refused = run("model register short.gguf --name short").expect(2);
    assert!(refused.stderr.contains("short.gguf is a truncated"));
}

#[test]
fn a_run_proves_the_embedding_of_an_onnx_file() {
    let home = home_with(&["sdpa-17.onnx", "eager-11.onnx", "tokenizer.json"]);
    let run = |line: &str| home.run(&words(line));
    let line = "run --onnx sdpa-17.onnx --name encoder --text a.b --skip-setup --out run";
    run(line).expect(0);
    let summary: Value = serde_json::from_slice(&home.read("run/run_summary.json")).expect("JSON");
    assert_eq!(summary["accepted"], true);
    assert_eq!(summary["embedding"].as_array().map(Vec::len), Some(8));
    run("verify run/proof.obk --model encoder --text a.b").expect(0);
    run("verify run/proof.obk --model encoder --text a.c").expect(1);
    // The name now stands for the first file.
    let other = run("run --onnx eager-11.onnx --name encoder --skip-setup").expect(2);
    assert!(other.stderr.contains("registered from other files"));
    run("run --onnx tokenizer.json").expect(2);
}

#[test]
#[ignore = "slow"]
fn newer_families_and_4_bit_weights_keep_their_function_as_integers() {
    let home = TestHome::empty();
    let run = |line: &str| home.run(&words(line)).expect(0);
    for (group, name) in [
        ("families", "hy_v3"),
        ("families", "mimo_v2_flash"),
        ("families", "mimo_sparse"),
        ("families", "minimax_m2"),
        ("families", "qwen3_moe_unconverted"),
        ("quantised", "modelopt_nvfp4"),
    ] {
        let case = write_case(&home, group, name, "source");
        run(&format!("model register source --name {name}"));
        assert_close_to_transformers(&home, name, &case);
    }
    let shown = run("model show modelopt_nvfp4 --json").json();
    assert_eq!(shown["fidelity"]["dequantised_from"], "NVFP4");
    // Only some of its layers have sinks.
    run("prove --model mimo_sparse --prompt b --max-tokens 6 --out p.obk");
    run("verify p.obk --model mimo_sparse --prompt b");

    write_case(&home, "families", "glm_moe_dsa", "source");
    run("model register source --name glm");
    assert!(run("model show glm").stdout.contains("positions 12"));
    home.run(&[
        "generate",
        "--model",
        "glm",
        "--prompt",
        &format!("{TEXT} a b"),
    ])
    .expect(2);
}

#[test]
fn an_adapter_is_registered_and_checked_together_with_its_base() {
    let home = TestHome::empty();
    let run = |line: &str| home.run(&words(line));
    let case = write_case(&home, "quantised", "lora", "base");
    let refused = run("model register adapter --name tuned").expect(2);
    assert!(refused.stderr.contains("give it with --base"));
    run("model validate adapter --base base").expect(0);
    run("model register adapter --base base --name tuned").expect(0);
    assert_close_to_transformers(&home, "tuned", &case);
    run("model check tuned --source adapter --base base").expect(0);
    run("model check tuned --source base").expect(1);
    let refused = run("model register base --base base --name other").expect(2);
    assert!(refused.stderr.contains("holds no adapter"));

    let mut settings: Value =
        serde_json::from_slice(&home.read("adapter/adapter_config.json")).expect("JSON");
    let mut name_base = |base: &str| {
        settings["base_model_name_or_path"] = base.into();
        home.write(
            "adapter/adapter_config.json",
            settings.to_string().as_bytes(),
        );
    };
    name_base("base");
    run("model register adapter --name named").expect(0);
    assert_close_to_transformers(&home, "named", &case);
    let refused = run("model register adapter --name other --coordinator unused").expect(2);
    assert!(refused.stderr.contains("nodes cannot merge an adapter"));
    name_base("org/tiny");
    let refused = run("model validate adapter").expect(2);
    assert!(refused.stderr.contains("obelysk model fetch hf:org/tiny"));
}
