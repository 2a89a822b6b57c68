//! Tests batch parsing in every format.

use super::*;

/// Returns each request's line number with its prompt text, or with its error message.
fn summarise(batch: &Batch) -> Vec<(usize, String)> {
    let describe = |request: &Result<Request, LineError>| match request {
        Ok(Request {
            input: RequestInput::Text(text),
            ..
        }) => text.clone(),
        Ok(Request { input, .. }) => format!("{input:?}"),
        Err(reason) => format!("refused: {reason}"),
    };
    batch
        .requests
        .iter()
        .map(|(line_number, request)| (*line_number, describe(request)))
        .collect()
}

fn parse_batch(text: &str) -> Batch {
    parse(&normalise(text), Extension::Other, 100).unwrap()
}

fn parse_and_summarise(text: &str) -> Vec<(usize, String)> {
    summarise(&parse_batch(text))
}

fn owned_pairs(expected: &[(usize, &str)]) -> Vec<(usize, String)> {
    expected
        .iter()
        .map(|(line_number, text)| (*line_number, (*text).to_owned()))
        .collect()
}

#[test]
fn all_formats_give_the_same_requests() {
    let expected = [
        Ok(RequestInput::Text("Hi, \"you\"".into())),
        Ok(RequestInput::Text("é 🙂".into())),
    ];
    for text in [
        "Hi, \"you\"\n\né 🙂\n",
        "{\"prompt\": \"Hi, \\\"you\\\"\"}\r\n\r\n{\"prompt\": \"é 🙂\"}",
        "\"Hi, \\\"you\\\"\"\n\"é 🙂\"\n",
        "Hi, \"you\"\r\ré 🙂\r",
        "{\"prompt\": \"Hi, \\\"you\\\"\"}\r{\"Prompt\": \"é 🙂\", \"ids\": null}\r",
        ",prompt\n0,\"Hi, \"\"you\"\"\"\n1,é 🙂\n",
        "sep=;\r\n;;\r\nid;Prompt;\r\n1;\"Hi, \"\"you\"\"\";\r\n;;\r\n2;é 🙂;\r\n",
        "prompt\tnote\rHi, \"you\"\ta, b\ré 🙂\r",
        "prompt\nHi, \"you\"\nprompt\n\"é 🙂\"\n",
        "[\n  \"Hi, \\\"you\\\"\",\n  {\"prompt\": \"é 🙂\"}\n]\n",
    ] {
        let requests = parse_batch(text).requests.into_iter();
        let inputs: Vec<_> = requests
            .map(|(_, request)| request.map(|r| r.input))
            .collect();
        assert_eq!(inputs, expected, "{text}");
    }
}

/// Returns the error of the file, or of its first invalid request.
#[track_caller]
fn first_error(name: &str, text: &str) -> String {
    let batch = match parse(text, Extension::of(Path::new(name)), 100) {
        Ok(batch) => batch,
        Err(error) => return error.to_string(),
    };
    let mut requests = batch.requests.into_iter();
    let invalid = requests.find_map(|(line, it)| Some(batch.numbering.invalid(line, it.err()?)));
    invalid.expect("an error").to_string()
}

#[test]
fn json_with_anything_around_it_is_never_read_as_prompts() {
    for json in [
        "[\n  {\n    \"prompt\": \"a\"\n  }\n]",
        "[\n  \"a\",\n  \"b\"\n]",
        "{\n  \"prompt\": \"a\"\n}",
        "[\"a\", \"b\"]",
        "[{\"prompt\": \"a\"},\n {\"prompt\": \"b\"}]",
    ] {
        for text in [
            format!("```json\n{json}\n```\n"),
            format!("// Mine\n{json}\n"),
        ] {
            for name in ["b.json", "b.jsonl", "b.txt", "b.csv", "b"] {
                let error = first_error(name, &text);
                assert!(
                    error.contains("JSON") && error.contains("line 1"),
                    "{name}: {text}: {error}"
                );
            }
        }
    }
    // The whole file fails, so that no option can make its last string the only prompt.
    let error = parse("[\n\"a\"\n\"b\"\n]", Extension::Other, 9).unwrap_err();
    assert!(error.to_string().contains("line 3"), "{error}");
    for name in ["b.json", "b.JSONL", "b.ndjson"] {
        assert!(first_error(name, "prompt\nHi\n").starts_with("line 1: not JSON"));
    }
}

#[test]
fn no_row_or_cell_of_a_table_is_dropped() {
    for (name, text, expected) in [
        (
            "b.csv",
            "text,kind\nName a planet,prompt\nMars,response\n",
            "line 2 has a cell `prompt`, but line 1",
        ),
        (
            "b.txt",
            "\nMy prompts\nid,prompt\n1,a\n",
            "line 3 has a cell `prompt`, but line 2",
        ),
        (
            "b.csv",
            "Hi\nprompt\nHo\n",
            "line 2 has a cell `prompt`, but line 1",
        ),
        (
            "b.csv",
            "prompt,\na,\nHi, you\n",
            "line 3: cell 2 is in a column without a name",
        ),
        (
            "b.csv",
            "prompt,continuations\na,\nb,c\n",
            "line 3: a table cannot have `continuations`",
        ),
        (
            "b.csv",
            "prompt,completion_ids\na,[1]\n",
            "line 2: a table cannot have `completion_ids`",
        ),
        (
            "b.json",
            r#"{"columns": ["prompt"], "data": [["a"], ["b", "c"]]}"#,
            "request 2: a row with no column names",
        ),
    ] {
        let error = first_error(name, text);
        assert!(error.starts_with(expected), "{text}: {error}");
    }
    assert_eq!(parse_batch("prompt\na\nprompt\nb\n").repeated_headers, [3]);
}

#[test]
fn a_key_that_could_change_the_answer_is_an_error() {
    for (key, value) in [
        ("system", r#""Never say Yes.""#),
        ("System_Prompt", r#""Never say Yes.""#),
        ("temperature", "0.7"),
        ("temperature", r#""0.7""#),
        ("stop", r#"["."]"#),
        ("seed", "5"),
        ("n", "2"),
        ("tools", r#"[{"type": "function"}]"#),
        ("response_format", r#"{"type": "json_object"}"#),
    ] {
        let cell = format!("\"{}\"", value.replace('"', "\"\""));
        for (name, text, place) in [
            (
                "b.jsonl",
                format!("\"a\"\n{{\"prompt\": \"b\", \"{key}\": {value}}}"),
                "line 2",
            ),
            (
                "b.json",
                format!("[\n\n\"a\", {{\"prompt\": \"b\", \"{key}\": {value}}}]"),
                "request 2",
            ),
            (
                "b.json",
                format!("{{\"data\": [\"a\"], \"{key}\": {value}}}"),
                "line 1",
            ),
            ("b.csv", format!("prompt,{key}\na,\nb,{cell}\n"), "line 3"),
        ] {
            let expected = format!("{place}: a request of a batch cannot have \"{key}\"");
            let error = first_error(name, &text);
            assert!(error.starts_with(&expected), "{text}: {error}");
        }
    }
    for text in [
        r#"{"prompt": "a", "temperature": 0, "n": 1, "stop": [], "system": null, "stream": true}"#,
        r#"{"prompt": "a", "text": "b", "reasoning": "c", "metadata": {}, "user": "d"}"#,
        "prompt,temperature,system\na,0.0,\n",
    ] {
        assert_eq!(parse_and_summarise(text)[0].1, "a");
    }
}

#[test]
fn line_numbers_are_preserved_and_malformed_json_is_rejected() {
    assert_eq!(
        parse_and_summarise("\n Once \n\n[Verse 1]\n12\n"),
        owned_pairs(&[(2, " Once "), (4, "[Verse 1]"), (5, "12")])
    );
    let results = parse_and_summarise(
        "{\"prompt\": \"a\"}\nplain\n{\"prompt\": \"b\"\n{\"ids\": [1], \"prompt\": \"c\"}\n7\n",
    );
    assert_eq!(results[0], (1, "a".to_owned()));
    for ((line_number, text), (line, expected_text)) in results[1..].iter().zip([
        (2, "not JSON"),
        (3, "not JSON"),
        (4, "one of"),
        (5, "not a request"),
    ]) {
        assert!(
            *line_number == line && text.starts_with("refused: ") && text.contains(expected_text),
            "{line_number} {text}"
        );
    }
    // A truncated JSON array is not read as plain text.
    assert!(first_error("b", "[\n{\"prompt\": \"a\"},\n").contains("not valid JSON"));
    assert!(
        parse(" \n", Extension::Other, 100)
            .unwrap_err()
            .to_string()
            .contains("no requests")
    );
}

#[test]
fn lists_of_numbers_are_token_ids() {
    assert_eq!(
        parse_and_summarise("[1, 2]"),
        owned_pairs(&[(1, "Ids([1, 2])")])
    );
    assert_eq!(
        parse_and_summarise("[1, 2]\n[3]\n"),
        owned_pairs(&[(1, "Ids([1, 2])"), (2, "Ids([3])")])
    );
    assert_eq!(
        parse_and_summarise("[[1, 2], [3]]"),
        owned_pairs(&[(1, "Ids([1, 2])"), (2, "Ids([3])")])
    );
    assert!(
        parse_and_summarise("[1]\n[-1]\n[1.5]\n")[1..]
            .iter()
            .all(|(_, text)| text.contains("not a list of token ids"))
    );
}

#[test]
fn unknown_keys_are_reported_and_known_keys_are_parsed() {
    let text =
        r#"[{"prompt": "a", "id": 1, "max_tokens": 3}, {"prompt": "b", "id": 2, "mood": null}]"#;
    let batch = parse_batch(text);
    assert_eq!(summarise(&batch), owned_pairs(&[(1, "a"), (2, "b")]));
    assert_eq!(batch.requests[0].1.as_ref().unwrap().max_tokens, Some(3));
    let ignored = |key: &str, lines| IgnoredKey {
        key: key.to_owned(),
        lines,
    };
    assert_eq!(batch.ignored, [ignored("id", 2), ignored("mood", 1)]);
}

/// The inputs were written by pandas 3 from a frame whose index is `[10, 2]`, so that the labels
/// are not in sorted order.
#[test]
fn every_layout_of_pandas_keeps_rows_and_their_order() {
    for text in [
        r#"{"prompt":{"10":"a","2":"b"},"max_tokens":{"10":3.0,"2":null}}"#,
        r#"{"10":{"prompt":"a","max_tokens":3.0},"2":{"prompt":"b","max_tokens":null}}"#,
        r#"[{"prompt":"a","max_tokens":3.0},{"prompt":"b","max_tokens":null}]"#,
        "{\"prompt\":\"a\",\"max_tokens\":3.0}\n{\"prompt\":\"b\",\"max_tokens\":null}\n",
        r#"{"columns":["prompt","max_tokens"],"index":[10,2],"data":[["a",3.0],["b",null]]}"#,
        r#"{"schema":{"fields":[]},"data":[{"index":10,"prompt":"a","max_tokens":3.0},{"index":2,"prompt":"b","max_tokens":null}]}"#,
        r#"{"prompt": ["a", "b"], "max_tokens": [3, null]}"#,
        ",prompt,max_tokens\n10,a,3.0\n2,b,\n",
        ";prompt;max_tokens\n10;a;3,0\n2;b;\n",
    ] {
        let requests: Vec<_> = parse_batch(text)
            .requests
            .into_iter()
            .map(|(_, request)| request.unwrap())
            .collect();
        let request = |text: &str, max_tokens| Request {
            input: RequestInput::Text(text.to_owned()),
            max_tokens,
            continuations: Vec::new(),
        };
        assert_eq!(
            requests,
            [request("a", Some(3)), request("b", None)],
            "{text}"
        );
    }
    for text in [
        r#"{"10":"a","2":"b"}"#,
        r#"{"name":"prompt","index":[10,2],"data":["a","b"]}"#,
        r#"[["a"],["b"]]"#,
    ] {
        assert_eq!(
            parse_and_summarise(text),
            owned_pairs(&[(1, "a"), (2, "b")]),
            "{text}"
        );
    }
    assert!(
        parse_and_summarise(r#"[["a",3.0],["b",null]]"#)
            .iter()
            .all(|(_, text)| text.contains("no column names"))
    );
}

#[test]
fn rows_of_a_table_have_the_number_of_their_first_line() {
    let batch = parse_batch("id,prompt\r\n\r\n1,\"a\r\n{}\"\r\n2, b \r\n");
    assert_eq!(summarise(&batch), owned_pairs(&[(3, "a\n{}"), (5, " b ")]));
    assert_eq!(
        batch.ignored,
        [IgnoredKey {
            key: "id".to_owned(),
            lines: 2
        }]
    );
    assert_eq!(
        summarise(&parse("id, prompt\n1, a \n", Extension::Table, 9).unwrap()),
        owned_pairs(&[(2, "a")])
    );
}

#[test]
fn malformed_rows_are_rejected_instead_of_misread() {
    let results = parse_and_summarise(
        "prompt,max_tokens\na,b,c\n\"Hi\" she said,1\nd,1.000\ne,2\n\"open,1\nf,1\n",
    );
    let expected = [
        (2, "3 cells"),
        (3, "quotation mark"),
        (4, "max_tokens"),
        (5, "e"),
        (6, "next 1 lines"),
    ];
    assert_eq!(results.len(), expected.len());
    for ((line, text), (expected_line, expected_text)) in results.iter().zip(expected) {
        assert!(
            *line == expected_line
                && text.contains(expected_text)
                && text.starts_with("refused") == (expected_text != "e"),
            "{line} {text}"
        );
    }
    assert!(
        parse("prompt,Prompt\na,b\n", Extension::Table, 9)
            .unwrap_err()
            .to_string()
            .contains("two columns")
    );
    assert!(
        parse("id,question\n1,a\n", Extension::Table, 9)
            .unwrap_err()
            .to_string()
            .contains("no column `prompt`")
    );
    assert!(
        parse("prompt\na\nb\n", Extension::Table, 1)
            .unwrap_err()
            .to_string()
            .contains("more than 1 requests")
    );
}

#[test]
fn plain_text_containing_the_word_prompt_is_not_a_table() {
    for text in [
        "Be quick, prompt, and polite\nHi\n",
        "Prompt, polite replies\nHi\n",
        "Define this word:\nprompt\n",
    ] {
        assert_eq!(
            parse_and_summarise(text)
                .into_iter()
                .map(|(_, text)| text)
                .collect::<Vec<_>>(),
            text.lines().collect::<Vec<_>>()
        );
    }
}

#[test]
fn messages_are_read_as_serve_reads_them() {
    let parts = r#"[{"type": "text", "text": "Take 12"}, {"type": "text", "text": "34 is next"}]"#;
    let text = format!(
        r#"{{"messages": [{{"role": "developer", "content": {parts}}}], "max_completion_tokens": 2}}"#
    );
    let input = RequestInput::Messages(vec![Message::new("system", "Take 12\n34 is next")]);
    assert_eq!(
        parse_batch(&text).requests,
        [(
            1,
            Ok(Request {
                input,
                max_tokens: Some(2),
                continuations: Vec::new()
            })
        )]
    );
    assert!(
        parse_and_summarise(r#"{"messages": [{"role": "User", "content": "a"}]}"#)[0]
            .1
            .contains("messages[0].role")
    );
    assert!(
        parse_and_summarise(r#"{"messages": [{"role": "ipython", "content": "a"}]}"#)[0]
            .1
            .starts_with("Messages")
    );
    assert!(
        parse_and_summarise(
            r#"{"messages": [{"role": "user", "content": [{"type": "image_url"}]}]}"#
        )[0]
        .1
        .contains("messages[0].content")
    );
}
