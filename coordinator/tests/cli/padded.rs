//! Tests padded proofs, their choices and their model key. The quick tests use stored files, and the long ones must
//! give the same bytes.

use crate::compressing::{assert_fails, machine};
use crate::journeys::cluster::{Cluster, Machine};
use crate::seeds::golden_path;
use serde_json::json;

/// With `--max-tokens 3`, gives the original of `compressed.obk`.
const PROVE: &str = "prove --model grouped --ids 3,1,4,1,5,9 --choices-file choices.jsonl --padded";
const VERIFY: &str = "verify compressed.obk --model grouped --choices-file choices.jsonl";

fn stored(name: &str) -> Vec<u8> {
    std::fs::read(golden_path("reference-4").join(name)).unwrap()
}

fn machine_with_files() -> Machine {
    let machine = machine();
    for name in ["choices.jsonl", "compressed.obk", "list.obl"] {
        machine.home.write(name, &stored(name));
    }
    machine
}

#[test]
fn a_padded_proof_has_the_verdict_of_the_ordinary_one() {
    let machine = machine_with_files();
    let proved = machine.run(&format!("{PROVE} --max-tokens 70 --out p.obk"));
    assert!(machine.home.read("p.obk") == stored("padded.obk"));
    let ordinary = PROVE.replace(" --padded", "");
    let unpadded = machine.run(&format!("{ordinary} --max-tokens 70 --out o.obk"));
    assert_eq!(proved["ids"], unpadded["ids"]);
    let verify = |file: &str| format!("verify {file} --model grouped --choices-file choices.jsonl");
    let [padded, original] = ["p.obk", "o.obk"].map(|file| machine.run(&verify(file)));
    for field in ["ids", "sequences", "texts", "decoding", "warnings"] {
        assert_eq!(padded[field], original[field], "{field}");
    }
    let inspected = machine.run("inspect p.obk --model grouped");
    assert_eq!(inspected["sequences"], json!([[6, 70]]));
    assert_eq!(
        inspected["padded"],
        json!({ "rows": 127, "checked_rows": 127 })
    );
    assert_fails(
        &machine,
        "compress o.obk --model grouped --out c.obk",
        2,
        "--padded",
    );
}

#[test]
fn choices_pass_only_if_the_caller_states_the_same() {
    let machine = machine_with_files();
    let verify = "verify compressed.obk --model grouped --key-list list.obl";
    assert_fails(&machine, verify, 1, "--choices");
    assert_fails(
        &machine,
        "chain key compressed.obk --model grouped",
        1,
        "can dictate",
    );
    // The last has a position beyond the answer's end.
    for other in [
        "[2,3,7]\n[]\n[9]",
        "[2,3,7]",
        "[7]\n[184]\n[9]",
        "[2,3,7]\n[]\n[5,9]\n[1]",
    ] {
        machine.home.write("other.jsonl", other.as_bytes());
        let flags = "--choices-file other.jsonl";
        assert_fails(&machine, &format!("{verify} {flags}"), 1, "constraint");
        let key = format!("chain key compressed.obk --model grouped {flags}");
        assert_fails(&machine, &key, 1, "does not have these choices");
    }
    // Order, repetitions and the way a spreadsheet saves lines do not matter.
    machine.home.write(
        "same.jsonl",
        b"\xef\xbb\xbf[7, 3, 2, 3]\r\n[]\r\n[9,5]\r\n\r\n",
    );
    let verdict = machine.run(&format!("{verify} --choices-file same.jsonl"));
    assert_eq!(verdict["derivation"], 2);
    assert_eq!(verdict["sequences"], json!([[6, 3]]));
}

#[test]
fn a_key_list_counts_only_for_its_model_key_and_for_padded_proofs() {
    let machine = machine_with_files();
    let list = obelysk_sdk::KeyList::read(&stored("list.obl")).unwrap();
    let key = format!("--key {}", list.model_key());
    machine.run(&format!("{VERIFY} {key} --key-list list.obl"));
    assert_fails(
        &machine,
        &format!("{VERIFY} {key}"),
        1,
        "prompt of 6 tokens and an answer of 3",
    );
    let mut other = stored("list.obl");
    *other.last_mut().unwrap() ^= 1;
    machine.home.write("other.obl", &other);
    assert_fails(
        &machine,
        &format!("{VERIFY} {key} --key-list other.obl"),
        1,
        "has the model key",
    );
    assert_fails(
        &machine,
        &format!("{VERIFY} --key-list small.obk"),
        2,
        "small.obk",
    );
    let with_list = "--model grouped --key-list list.obl";
    assert_fails(
        &machine,
        &format!("verify small.obk {with_list}"),
        1,
        "not padded",
    );
    machine.run(crate::compressing::PROVE);
    assert_fails(
        &machine,
        &format!("verify p.obk {with_list}"),
        1,
        "not compressed",
    );
    assert!(!machine.home.path("home/cache/keys").exists());
}

#[test]
fn what_cannot_be_padded_is_refused_with_its_cause() {
    let machine = machine();
    machine.home.write("batch.txt", b"a\nb\n");
    let prove = "prove --model grouped --max-tokens 2 --padded --out p.obk";
    for (flags, cause) in [
        ("--prompt a --temperature 1", "only a greedy answer"),
        ("--batch batch.txt", "single greedy answer"),
        ("--prompt a --logprobs 1", "exact answer"),
        ("--prompt a --presence-penalty 1", "exact answer"),
        ("--prompt a --regex .*", "at most 128 tokens"),
        ("--prompt a --choices ab,ac", "begin with the same token"),
        ("--prompt a --choices a,", "empty"),
        ("--prompt a --continuable", "--continuable"),
    ] {
        assert_fails(&machine, &format!("{prove} {flags}"), 2, cause);
    }
    assert!(!machine.home.path("p.obk").exists());
    let classifier = golden_path("classifier-1");
    for (flags, cause) in [
        (
            format!("--model {}", classifier.display()),
            "--prompt-tokens",
        ),
        (
            "--model grouped --temperature 1 --seed 2".to_owned(),
            "only greedy answers",
        ),
        (
            "--model grouped --out missing/list.obl".to_owned(),
            "missing/list.obl",
        ),
    ] {
        assert_fails(&machine, &format!("chain key {flags}"), 2, cause);
    }
}

#[test]
#[ignore = "long: derives two classes, and proves a tree"]
fn a_team_compresses_a_padded_answer_to_the_stored_bytes_under_the_stored_list() {
    let machine = machine_with_files();
    let mut cluster = Cluster::start(1, "auto", "");
    cluster.add_nodes(1, None);
    machine.run(&format!("model push grouped {}", cluster.admin));
    let team = cluster.client_flags(&machine);
    machine.run(&format!(
        "{PROVE} --max-tokens 3 --compress --out c.obk {team}"
    ));
    assert!(machine.home.read("c.obk") == stored("compressed.obk"));
    machine.run("chain key --model grouped --max-tokens 64 --derive --out own.obl");
    assert!(machine.home.read("own.obl") == stored("list.obl"));
    let verdict = machine.run(VERIFY);
    let names = machine.run("chain key c.obk --model grouped --choices-file choices.jsonl");
    assert_eq!(names["key"], verdict["key"]);
}
