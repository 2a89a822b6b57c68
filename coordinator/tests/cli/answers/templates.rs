//! Tests `chain template`, and the options of `tokenize` that serve it. They need no node.

use super::{MODEL, ids, machine_with_list};
use crate::compressing::assert_fails;
use crate::seeds::golden_path;
use crate::toy::TestHome;
use obelysk_test_models::tiny::{self, Family, Options};
use serde_json::json;

#[test]
fn a_template_has_the_ids_of_its_parts_and_refuses_what_no_contract_could_use() {
    let machine = machine_with_list();
    let template = machine.run(&format!(
        "chain template --prompt a{{text}}{{#n}}{{}} --choices Yes,No {MODEL}"
    ));
    for (key, expected) in [
        ("parts", json!([[0, ids("a")[0]], [], ids("{}")])),
        ("options", json!(ids("YN"))),
        ("ordinary", json!([6, 261])),
        ("ends", json!([1, 5])),
        ("digits", json!(ids("0123456789"))),
        ("space", json!(ids(" "))),
        ("max_tokens", json!(128)),
    ] {
        assert_eq!(template[key], expected, "{key}");
    }
    for (arguments, cause) in [
        (
            format!("--prompt a --choices Yes,Yet {MODEL}"),
            "same token",
        ),
        (
            format!("--prompt a --choices Yes,<|end|> {MODEL}"),
            "control token",
        ),
        (
            format!("--prompt {} {MODEL}", "a".repeat(127)),
            "shorten it",
        ),
        (
            "--prompt a --model grouped --key-list small.obk".to_owned(),
            "small.obk",
        ),
        (
            format!(
                "--prompt a --model {}",
                golden_path("classifier-1").display()
            ),
            "encoder",
        ),
    ] {
        assert_fails(&machine, &format!("chain template {arguments}"), 2, cause);
    }
}

#[test]
fn evidence_has_no_special_tokens_and_an_unusual_split_is_named() {
    let home = TestHome::empty();
    std::fs::create_dir_all(home.path("checkpoint")).unwrap();
    // The first token beyond the bytes is "aa".
    let options = Options {
        vocab: tiny::MIN_VOCAB + 1,
        layers: 1,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &home.path("checkpoint"), 1, &options).unwrap();
    let tokenize =
        |args: &[&str]| home.run(&[&["tokenize", "--model", "checkpoint"], args].concat());
    let evidence = tokenize(&["--evidence", "aa!"]).expect(0).stdout;
    assert_eq!(evidence, "[262, 39]\n");
    assert!(
        tokenize(&["--evidence", "a<|end|>"])
            .expect(2)
            .stderr
            .contains("<|end|>")
    );

    let decode = |ids: &str| tokenize(&["--ids", ids, "--json"]).expect(0).json();
    assert_eq!(decode(&evidence)["usual"], true);
    let split = decode("103,0x67,39");
    assert_eq!(split["texts"], json!(["aa!"]));
    assert_eq!(
        [&split["usual"], &split["usual_ids"]],
        [&json!(false), &json!([262, 39])]
    );
    let hidden = decode("39,5,263");
    assert_eq!(
        [&hidden["usual"], &hidden["control_ids"]],
        [&json!(false), &json!([5, 263])]
    );
    tokenize(&["--ids", "39,-1"]).expect(2);
}
