//! Tests that the batch files of both releases give their prompts.

use super::{decoder_home, run};
use serde_json::json;

#[test]
fn batch_files_give_the_results_of_their_prompts() {
    let home = decoder_home(obelysk_sdk::Weights::Int16);
    let generate = |file: &str, text: &str| {
        home.write(file, text.as_bytes());
        run(
            &home,
            &format!("generate --model tiny --max-tokens 2 --strict --batch {file}"),
        )
    };
    for (file, text, prompts, has_note) in [
        // Release 4107a5c read lines or JSON, whatever the extension.
        (
            "b.csv",
            "Hi\r\n\r\nOnce upon\r\n",
            ["Hi", "Once upon"],
            true,
        ),
        (
            "b.csv",
            "Hi, you\nYes, 1 more\n",
            ["Hi, you", "Yes, 1 more"],
            true,
        ),
        ("b.csv", "Add 1,000\nHi\n", ["Add 1,000", "Hi"], true),
        (
            "b.tsv",
            "\"Hi\" she said\nHi\n",
            ["\"Hi\" she said", "Hi"],
            true,
        ),
        ("b.csv", "\"a\\tb\"\n\"c\"\n", ["a\tb", "c"], false),
        ("b.csv", "\"a\"\n{\"prompt\": \"b\"}\n", ["a", "b"], false),
        ("b.txt", "1,a\n2,b\n", ["1,a", "2,b"], false),
        // It took a spreadsheet's quotation marks for a part of the prompt, which was wrong.
        ("b.csv", "\"Hi, you\"\nHi\n", ["Hi, you", "Hi"], true),
        // Release 7ca264fa added tables.
        ("b.csv", "prompt\nHi, you\nb\n", ["Hi, you", "b"], false),
        ("b.csv", "id;Prompt\n1;a\n2;\"b;c\"\n", ["a", "b;c"], false),
        (
            "b.json",
            r#"{"prompt":{"0":"a","1":"b"}}"#,
            ["a", "b"],
            false,
        ),
    ] {
        let found = generate(file, text).expect(0);
        let expected = generate("list.json", &json!(prompts).to_string()).expect(0);
        assert_eq!(
            found.json()["ids"].as_array().unwrap(),
            expected.json()["ids"].as_array().unwrap(),
            "{text}"
        );
        assert_eq!(found.stderr.contains("no header"), has_note, "{text}");
    }
    let refused = generate("b.csv", "id,question\n1,Hi\n").expect(2);
    assert!(refused.stderr.contains("no column `prompt`"));
}
