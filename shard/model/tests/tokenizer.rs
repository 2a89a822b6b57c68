//! Tests how texts are cut into chunks, and that a `tokenizer.json` of format 2.0 gives the ids of
//! its equivalent in format 1.0.

use obelysk_model::import::{ImportError, TextTokenizer};
use obelysk_test_models::tiny::{self, BOS, Family, Options};
use serde_json::{Value, json};

/// The pattern at which tokenizers 1.0 splits for a byte-level vocabulary.
const BYTE_LEVEL_PATTERN: &str =
    r"'s|'t|'re|'ve|'m|'ll|'d| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+";

/// Returns the format 1.0 tokenizer of a tiny Llama, which has a BOS token.
fn v1_file() -> Value {
    let folder = tempfile::tempdir().unwrap();
    tiny::write(
        Family::Llama,
        folder.path(),
        1,
        &Options::for_family(Family::Llama),
    )
    .unwrap();
    serde_json::from_slice(&std::fs::read(folder.path().join("tokenizer.json")).unwrap()).unwrap()
}

fn read(file: &Value) -> Result<TextTokenizer, ImportError> {
    TextTokenizer::from_bytes(file.to_string().as_bytes())
}

/// Returns the same file as tokenizers 1.0 saves it, in format 2.0.
fn to_v2(mut file: Value) -> Value {
    file["version"] = json!("2.0");
    file["piece_normalizer"] = Value::Null;
    file["role_to_token"] = Value::Null;
    file["model"]["byte_level"] = json!(true);
    file["pre_tokenizer"] = json!({ "type": "Split", "pattern": { "Regex": { "pattern": BYTE_LEVEL_PATTERN, "syntax": "fancy_regex" } } });
    let single = json!([{ "ids": [0], "type_id": 0 }, { "seq": "A", "type_id": 0 }]);
    let pair = json!([{ "ids": [0], "type_id": 0 }, { "seq": "A", "type_id": 0 }, { "seq": "B", "type_id": 1 }]);
    file["post_processor"] =
        json!({ "type": "TemplateProcessing", "single": single, "pair": pair });
    file
}

#[test]
fn format_2_gives_the_same_tokens() {
    let v1 = read(&v1_file()).unwrap();
    let v2 = read(&to_v2(v1_file())).unwrap();
    for text in [
        "",
        "Hello  world",
        " it's 3.14\n\n  Zoë — 北京 <|end|> ab\tcd ",
        "🙂🙂",
    ] {
        let ids = v1.encode(text).unwrap();
        assert_eq!(v2.encode(text).unwrap(), ids, "{text:?}");
        assert_eq!(v2.encode_plain(text).unwrap(), ids[1..], "{text:?}");
        assert_eq!(
            v2.decode(&ids, false).unwrap(),
            v1.decode(&ids, false).unwrap()
        );
    }
}

#[test]
fn metaspace_normalizer_is_converted() {
    let vocab = json!({ "?": 0, "▁a": 1, "▁b": 2, "a": 3, "▁": 4, "b": 5 });
    let model = json!({ "type": "WordLevel", "vocab": vocab, "unk_token": "?" });
    for (scheme, spaced) in [
        ("always", false),
        ("first", false),
        ("never", false),
        ("always", true),
    ] {
        let metaspace = json!({ "type": "Metaspace", "replacement": "▁", "prepend_scheme": scheme, "split": true });
        let sequence = json!({ "type": "Sequence", "pretokenizers": [{ "type": "WhitespaceSplit" }, metaspace] });
        let older = json!({ "version": "1.0", "model": model, "pre_tokenizer": if spaced { sequence } else { metaspace } });
        let marker = json!({ "type": "MetaspaceNormalizer", "replacement": "▁", "prepend": scheme, "drop_whitespace": spaced });
        let pre_tokenizer = json!({ "type": "Split", "pattern": { "String": "▁" }, "behavior": "MergedWithNext", "invert": false });
        let normalizer = json!({ "type": "Sequence", "normalizers": [{ "type": "NFC" }, marker] });
        for normalizer in [marker, normalizer] {
            let newer = json!({ "version": "2.0", "model": model, "normalizer": normalizer, "pre_tokenizer": pre_tokenizer });
            let older = read(&older).unwrap();
            let newer = read(&newer).unwrap();
            for text in ["a b", " a  b ", "b"] {
                assert_eq!(
                    newer.encode(text).unwrap(),
                    older.encode(text).unwrap(),
                    "{scheme} {spaced} {text:?}"
                );
            }
        }
    }
}

#[test]
fn unsupported_components_are_reported_by_name() {
    let error_with = |name: &str, value: Value| {
        let mut file = to_v2(v1_file());
        file[name] = value;
        read(&file)
            .err()
            .expect("the file must be rejected")
            .to_string()
    };
    for (name, value, word) in [
        ("version", json!("3.0"), "version 3.0"),
        (
            "piece_normalizer",
            json!({ "type": "Lowercase" }),
            "piece_normalizer",
        ),
        ("post_processor", json!({ "type": "Tomorrow" }), "Tomorrow"),
        (
            "normalizer",
            json!({ "type": "MetaspaceNormalizer", "replacement": "_" }),
            "spaces",
        ),
    ] {
        let text = error_with(name, value);
        assert!(
            text.contains(word) && text.contains("tokenizers 0.x"),
            "{text}"
        );
    }
    // Parts with the wrong JSON type must give an error, not a panic.
    for name in ["model", "pre_tokenizer", "post_processor", "normalizer"] {
        for value in [json!(3), json!([1]), json!("x"), json!({})] {
            error_with(name, value);
        }
    }
}

#[test]
fn every_chunk_starts_with_the_leading_special_tokens() {
    for (family, has_bos) in [(Family::Gemma2, true), (Family::Qwen3, false)] {
        let folder = tempfile::tempdir().unwrap();
        tiny::write(family, folder.path(), 1, &Options::for_family(family)).unwrap();
        let tokenizer = TextTokenizer::published(folder.path()).unwrap();
        let text = "One text, and no end to it. ".repeat(9);
        let chunks = tokenizer.encode_chunks(&text, 50, 100).unwrap();
        let last = chunks.len() - 1;
        assert!(
            last > 1
                && chunks[..last].iter().all(|chunk| chunk.len() == 50)
                && chunks[last].len() <= 50
        );
        assert!(
            chunks.iter().all(|chunk| (chunk[0] == BOS) == has_bos),
            "{family:?}"
        );
        let joined: Vec<u32> = chunks
            .iter()
            .flat_map(|chunk| &chunk[usize::from(has_bos)..])
            .copied()
            .collect();
        assert_eq!(joined, tokenizer.encode_plain(&text).unwrap());
        assert_eq!(tokenizer.encode_chunks(&text, 50, 2).unwrap(), chunks[..2]);
        assert!(tokenizer.encode_chunks("", 50, 2).unwrap().is_empty());
    }
}
