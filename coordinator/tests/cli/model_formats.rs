//! Tests the commands on GGUF and ONNX files, from registration to a verified proof.

use crate::toy::TestHome;
use std::path::Path;

/// Returns a home folder with copies of these files from `tests/formats/files`.
fn home_with(names: &[&str]) -> TestHome {
    let home = TestHome::empty();
    let files = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/formats/files");
    for name in names {
        std::fs::copy(files.join(name), home.path(name)).expect("copied");
    }
    home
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
    let summary: serde_json::Value =
        serde_json::from_slice(&home.read("run/run_summary.json")).expect("JSON");
    assert_eq!(summary["accepted"], true);
    assert_eq!(summary["embedding"].as_array().map(Vec::len), Some(8));
    run("verify run/proof.obk --model encoder --text a.b").expect(0);
    run("verify run/proof.obk --model encoder --text a.c").expect(1);
    // The name now stands for the first file.
    let other = run("run --onnx eager-11.onnx --name encoder --skip-setup").expect(2);
    assert!(other.stderr.contains("registered from other files"));
    run("run --onnx tokenizer.json").expect(2);
}
