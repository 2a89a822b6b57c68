//! Tests incremental decoding, stop sequences and the bytes of tokens.

use crate::model::byte_tokenizer;
use obelysk_response::reply::{
    EncodedPrompt, LogprobWriter, ReplyDecoder, ReplyFormat, decode_as_served,
};
use obelysk_text::tokenizer::{self, Tokenize};
use serde_json::{Map, json};
use tokenizers::Tokenizer;

/// Returns a tokenizer like Llama 2's: it falls back to bytes, and drops a leading space.
fn fallback_tokenizer() -> Tokenizer {
    let spell = |byte: u8| match byte {
        0..0x80 => char::from(byte).to_string(),
        _ => format!("<0x{byte:02X}>"),
    };
    let vocab: Map<_, _> = (0..=255).map(|byte| (spell(byte), json!(byte))).collect();
    let strip = json!({ "type": "Strip", "content": " ", "start": 1, "stop": 0 });
    let file = json!({
        "version": "1.0", "added_tokens": [],
        "decoder": { "type": "Sequence", "decoders": [{ "type": "ByteFallback" }, { "type": "Fuse" }, strip] },
        "model": { "type": "BPE", "vocab": vocab, "merges": [], "byte_fallback": true },
    });
    tokenizer::parse(file.to_string().as_bytes()).unwrap()
}

#[test]
fn chunks_concatenate_to_the_text_without_partial_characters() {
    for tokenizer in [byte_tokenizer(&[]), fallback_tokenizer()] {
        let ids = |text| tokenizer.to_ids(text, false).unwrap();
        for text in ["one two  three", "né à 日本 🦀!", " space", "\nline\n"] {
            let mut decoder = ReplyDecoder::new(&ReplyFormat::default(), &ids("Say:"), &[]);
            let sent: String = ids(text)
                .iter()
                .map(|&id| decoder.push(&tokenizer, id).text)
                .collect();
            assert_eq!(sent, text);
        }
        assert_eq!(
            decode_as_served(&tokenizer, &[], &ids("é")[..1]),
            "\u{fffd}"
        );
    }
}

#[test]
fn a_part_of_a_character_has_its_bytes() {
    for tokenizer in [byte_tokenizer(&[]), fallback_tokenizer()] {
        let writer = LogprobWriter::new(&tokenizer, 0);
        for byte in 0..=u8::MAX {
            assert_eq!(writer.bytes(byte.into()), Some(vec![byte]));
        }
    }
}

#[test]
fn an_answer_ends_before_its_stop_sequence() {
    let tokenizer = byte_tokenizer(&["<|note|>"]);
    for (stops, answer, text, stopping_token) in [
        (&["\n\n"][..], "one\ntwo\n\nthree", "one\ntwo", Some(9)),
        (&["END", "N"], "a END", "a E", Some(4)),
        (&["END"], "a EN", "a EN", None),
        (&["aab"], "aaab", "a", Some(4)),
        (&["éé"], "aéb", "aéb", None),
        (&[], "all of it", "all of it", None),
        (&["<|note|>"], "a<|note|>b", "a", Some(2)),
        (&["\n<|note|>b"], "\n<|note|>a\n<|note|>b", "\na", Some(6)),
        (&["bc"], "ab<|note|>cd", "a", Some(4)),
        (&["note", "<", ">"], "a<|note|>b", "ab", None),
    ] {
        let stops: Vec<String> = stops.iter().map(ToString::to_string).collect();
        let ids = tokenizer.to_ids(answer, false).unwrap();
        let read = EncodedPrompt::default().read(&tokenizer, &ids, &[], &stops);
        assert_eq!(read.text, text);
        assert_eq!(
            (read.finish_reason == "stop").then_some(read.tokens),
            stopping_token,
            "{answer}"
        );
    }
}

/// Some releases of the tokenizers library spell such a token as the normaliser does. The same ids
/// would then have another text than in the verifiers that users already have.
#[test]
fn a_normalised_added_token_decodes_as_the_file_spells_it() {
    let added = |id, content, special| json!({ "id": id, "content": content, "special": special, "normalized": true, "single_word": false, "lstrip": false, "rstrip": false });
    let file = json!({
        "version": "1.0", "added_tokens": [added(1, "<END>", true), added(2, "Word", false)],
        "normalizer": { "type": "Lowercase" },
        "model": { "type": "BPE", "vocab": { "a": 0 }, "merges": [] },
    });
    let tokenizer = tokenizer::parse(file.to_string().as_bytes()).unwrap();
    assert_eq!(tokenizer.to_text(&[2, 1], true).unwrap(), "Word <END>");
    assert_eq!(tokenizer.to_text(&[2, 1], false).unwrap(), "Word");
}
