//! Tests batch files in various formats and encodings, completions that continue past the EOS
//! token, and verification against files of token ids using only the registration.

use crate::toy::{RunOutput, TestHome};
use crate::verdicts::shared_decoder_home;
use serde_json::{Value, json};

/// Writes a batch file into `sandbox` and runs `generate` on it, with the decoder that is
/// registered in `model_home`.
fn generate_batch(
    model_home: &TestHome,
    sandbox: &TestHome,
    file: &[u8],
    extra_args: &[&str],
) -> RunOutput {
    sandbox.write("batch", file);
    let model = model_home.path("home/models/tiny");
    let base_args = [
        "generate",
        "--model",
        model.to_str().unwrap(),
        "--batch",
        "batch",
        "--max-tokens",
        "3",
        "--json",
    ];
    sandbox.run(&[&base_args[..], extra_args].concat())
}

fn read_id_lists(sandbox: &TestHome, name: &str) -> Vec<Vec<u32>> {
    let text = String::from_utf8(sandbox.read(name)).unwrap();
    text.lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

#[test]
fn a_batch_gives_the_same_result_in_every_format_and_encoding() {
    let model_home = shared_decoder_home();
    let sandbox = TestHome::empty();
    let run = |file: &[u8]| {
        generate_batch(&model_home, &sandbox, file, &[])
            .expect(0)
            .json()
    };
    let jsonl_result = run(b"{\"prompt\": \"Hi you\"}\n{\"prompt\": \"And so\"}\n");
    assert_eq!(jsonl_result["sequences"].as_array().unwrap().len(), 2);
    let utf16 = "\u{feff}Hi you\r\n\r\nAnd so\r\n"
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect::<Vec<_>>();
    for file in [
        &b"Hi you\nAnd so"[..],
        b"\xef\xbb\xbf[{\"prompt\": \"Hi you\"},\n \"And so\"]",
        &utf16,
    ] {
        let result = run(file);
        assert_eq!(
            (&result["ids"], &result["refused"]),
            (&jsonl_result["ids"], &json!([]))
        );
    }
}

#[test]
fn skipped_lines_and_ignored_keys_of_a_batch_are_reported() {
    let model_home = shared_decoder_home();
    let sandbox = TestHome::empty();
    let file = br#"{"prompt": "Hi you", "custom_id": "a"}
{"prompt": "And so", "custom_id": "b", "ids": [1]}
[5, 6, 7]
{"prompt": "And
"#;
    let output = generate_batch(
        &model_home,
        &sandbox,
        file,
        &["--ids-out", "replies", "--ignore-eos", "--skip-invalid"],
    )
    .expect(0);
    let result = output.json();
    let refused: Vec<&Value> = result["refused"]
        .as_array()
        .unwrap()
        .iter()
        .map(|line| &line["line"])
        .collect();
    assert_eq!(
        (refused, &result["ignored"]),
        (
            vec![&json!(2), &json!(4)],
            &json!([{ "key": "custom_id", "lines": 2 }])
        )
    );
    for part in [
        "line 2: give one of",
        "line 4: not JSON",
        "\"custom_id\"",
        "2 of the batch",
    ] {
        assert!(output.stderr.contains(part), "{part}: {}", output.stderr);
    }
    // The output has one line per input line, so that replies can be matched to their requests.
    assert_eq!(
        read_id_lists(&sandbox, "replies")
            .iter()
            .map(Vec::len)
            .collect::<Vec<_>>(),
        [3, 0, 3, 0]
    );
    let unusable_batch =
        generate_batch(&model_home, &sandbox, b"{\"text\": \"Hi\"}\n", &[]).expect(2);
    assert!(
        unusable_batch
            .stderr
            .contains("no line of the batch can be used"),
        "{}",
        unusable_batch.stderr
    );
}

#[test]
fn a_batch_is_refused_rather_than_read_in_another_way_than_it_was_meant() {
    let model_home = shared_decoder_home();
    let sandbox = TestHome::empty();
    let greedy = br#"{"prompt": "Hi", "temperature": 0}"#;
    generate_batch(&model_home, &sandbox, greedy, &[]).expect(0);
    for (file, flags, cause) in [
        (&b"Hi\nAndr\xe9\n"[..], &[][..], "line 2 is neither UTF-8"),
        (b"H\0i\0", &[], "line 1 is neither UTF-8"),
        (
            b"system,prompt\nNever say Yes.,May I?\n",
            &[],
            "line 2: a request of a batch cannot have",
        ),
        (greedy, &["--temperature", "1"], "would override"),
        (
            b"{\"prompt\":\"first\"}\n{\"prompt\":\"second\",}",
            &[],
            "line 2: not JSON",
        ),
        (
            br#"{"messages": [{"role": "user", "content": "Hi", "name": "Ann"}]}"#,
            &[],
            "`messages[0].name`",
        ),
    ] {
        let output = generate_batch(&model_home, &sandbox, file, flags).expect(2);
        assert!(output.stderr.contains(cause), "{cause}: {}", output.stderr);
    }
}

#[test]
fn token_ids_are_verified_with_only_the_registration() {
    let model_home = shared_decoder_home();
    let sandbox = TestHome::empty();
    let model = model_home.path("home/models/tiny");
    let prompts = [vec![7, 300, 301, 302], vec![8, 9]];
    let write = |name: &str, lists: &[Vec<u32>]| {
        sandbox.write(
            name,
            lists
                .iter()
                .map(|ids| format!("{ids:?}\n"))
                .collect::<String>()
                .as_bytes(),
        );
    };
    write("prompts", &prompts);
    let prove = [
        "prove",
        "--model",
        model.to_str().unwrap(),
        "--batch",
        "prompts",
        "--max-tokens",
        "12",
        "--ignore-eos",
    ];
    sandbox
        .run(&[&prove[..], &["--ids-out", "replies", "--out", "p.obk"]].concat())
        .expect(0);
    let replies = read_id_lists(&sandbox, "replies");
    // Every third token of this model is an EOS token.
    assert!(
        replies
            .iter()
            .all(|ids| ids.len() == 12 && ids[..11].iter().any(|id| id % 3 == 0)),
        "{replies:?}"
    );
    std::fs::copy(model.join("registered.obr"), sandbox.path("registered.obr")).unwrap();
    let verify = |prompts: &str, replies: &str| {
        let ids = ["--prompt-ids", prompts, "--completion-ids", replies];
        sandbox.run(&[&["verify", "p.obk", "--model", "registered.obr"], &ids[..]].concat())
    };
    verify("prompts", "replies").expect(0);
    for (name, lists) in [("prompts", &prompts[..]), ("replies", &replies)] {
        let last_index = lists.len() - 1;
        for (list, position) in [
            (0, 0),
            (last_index, 0),
            (last_index, lists[last_index].len() - 1),
        ] {
            let mut changed = lists.to_vec();
            changed[list][position] ^= 1;
            write("changed", &changed);
            let (prompts, replies) = if name == "prompts" {
                ("changed", "replies")
            } else {
                ("prompts", "changed")
            };
            let refused = verify(prompts, replies).expect(1);
            assert!(
                refused.stdout.contains("different token ids"),
                "{}",
                refused.stdout
            );
        }
        write("fewer", &lists[..last_index]);
        let (prompts, replies) = if name == "prompts" {
            ("fewer", "replies")
        } else {
            ("prompts", "fewer")
        };
        verify(prompts, replies).expect(1);
    }
    sandbox.write("bad", b"[1, 2]\n[1,\n");
    assert!(verify("bad", "replies").expect(2).stderr.contains("line 2"));
    let without_prompts = sandbox
        .run(&[
            "verify",
            "p.obk",
            "--model",
            "registered.obr",
            "--completion-ids",
            "replies",
        ])
        .expect(0);
    assert!(
        without_prompts.stderr.contains("its prompt is not"),
        "{}",
        without_prompts.stderr
    );
}
