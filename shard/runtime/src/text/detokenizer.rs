//! Decodes token ids with a model's tokenizer, using [`obelysk_text::detokenizer`].

use obelysk_model::import::TextTokenizer;
pub use obelysk_text::detokenizer::DecodedText;

/// Decodes token ids with a model's tokenizer, and checks whether the text round-trips.
pub(crate) type Detokenizer = obelysk_text::detokenizer::Detokenizer<TextTokenizer>;

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_test_models::tiny::{self, BOS, Family, Options};
    use serde_json::json;
    use std::collections::BTreeMap;

    fn tiny_detokenizer(family: Family) -> Detokenizer {
        let folder = tempfile::tempdir().unwrap();
        tiny::write(
            family,
            folder.path(),
            1,
            &Options {
                layers: 1,
                ..Options::for_family(family)
            },
        )
        .unwrap();
        Detokenizer::new(TextTokenizer::read(&folder.path().join("tokenizer.json")).unwrap())
    }

    /// Builds a tokenizer like those of Llama 2, Mistral and Phi-3, which prepend a space to each
    /// text and strip it again when decoding.
    fn space_prefixing_detokenizer() -> Detokenizer {
        let mark = json!({ "type": "Replace", "pattern": { "String": " " }, "content": "▁" });
        let added_token = |id: usize, word: &str| {
            json!({ "id": id, "content": word, "single_word": false, "lstrip": false, "rstrip": false,
            "normalized": false, "special": true })
        };
        let words = ["<unk>", "<s>", "</s>", "▁", "a", "b", "▁a", "▁b", "ab"];
        let vocabulary: serde_json::Map<_, _> = words
            .iter()
            .enumerate()
            .map(|(id, word)| ((*word).to_owned(), json!(id)))
            .collect();
        let text = json!({
            "version": "1.0", "truncation": null, "padding": null, "pre_tokenizer": null,
            "added_tokens": [added_token(0, "<unk>"), added_token(1, "<s>"), added_token(2, "</s>")],
            "normalizer": { "type": "Sequence", "normalizers": [{ "type": "Prepend", "prepend": "▁" }, mark] },
            "post_processor": {
                "type": "TemplateProcessing",
                "single": [{ "SpecialToken": { "id": "<s>", "type_id": 0 } }, { "Sequence": { "id": "A", "type_id": 0 } }],
                "pair": [{ "Sequence": { "id": "A", "type_id": 0 } }, { "Sequence": { "id": "B", "type_id": 1 } }],
                "special_tokens": { "<s>": { "id": "<s>", "ids": [1], "tokens": ["<s>"] } },
            },
            "decoder": { "type": "Sequence", "decoders": [
                { "type": "Replace", "pattern": { "String": "▁" }, "content": " " }, { "type": "ByteFallback" }, { "type": "Fuse" },
                { "type": "Strip", "content": " ", "start": 1, "stop": 0 },
            ] },
            "model": { "type": "BPE", "dropout": null, "unk_token": "<unk>", "continuing_subword_prefix": null,
                "end_of_word_suffix": null, "fuse_unk": true, "byte_fallback": false, "ignore_merges": false,
                "vocab": vocabulary, "merges": ["▁ a", "▁ b", "a b"] },
        });
        Detokenizer::new(TextTokenizer::from_bytes(text.to_string().as_bytes()).unwrap())
    }

    #[test]
    fn exact_text_identifies_a_unique_id_list() {
        // The ids cover special tokens, letters, letter pairs, the characters that spell a special
        // token, and an id that has no text.
        let llama = tiny_detokenizer(Family::Llama);
        let written = llama.tokenizer().encode_plain("ab <|us").unwrap();
        let alphabet: Vec<u32> = [BOS, 1, 2, 400].into_iter().chain(written).collect();
        for (detokenizer, alphabet) in [
            (tiny_detokenizer(Family::Qwen3), alphabet.clone()),
            (llama, alphabet),
            (space_prefixing_detokenizer(), (0..=9).collect()),
        ] {
            let mut seen = BTreeMap::new();
            let mut exact_count = 0;
            let mut lists = vec![vec![]];
            for _ in 0..3 {
                lists = lists
                    .iter()
                    .flat_map(|list| alphabet.iter().map(|&id| [&list[..], &[id]].concat()))
                    .collect();
                for list in &lists {
                    let decoded = detokenizer.decode_full(list);
                    if decoded.exact {
                        exact_count += 1;
                        let other = seen.insert(decoded.text.clone(), list.clone());
                        assert!(other.is_none(), "{decoded:?}: {list:?} and {other:?}");
                    }
                }
            }
            assert!(exact_count > 50, "{exact_count}");
        }
    }

    #[test]
    fn special_and_unknown_tokens_are_written_out() {
        let detokenizer = tiny_detokenizer(Family::Llama);
        let text = detokenizer.tokenizer().encode("ab ab").unwrap();
        assert_eq!(
            detokenizer.decode_full(&text),
            DecodedText {
                text: "ab ab".into(),
                exact: true
            }
        );
        let (begin, end) = text.split_at(2);
        // A special token in the middle is shown by its name, and an id without text by its number.
        let decoded = detokenizer.decode_full(&[begin, &[2], end].concat());
        assert_eq!(
            decoded,
            DecodedText {
                text: "<s>ab<|user|> ab".into(),
                exact: true
            }
        );
        let decoded = detokenizer.decode_full(&[begin, &[400], end].concat());
        assert_eq!(
            decoded,
            DecodedText {
                text: "<s>ab<id 400> ab".into(),
                exact: false
            }
        );
        // The same letters, split into different tokens.
        let letters: Vec<u32> = "ab"
            .chars()
            .flat_map(|c| {
                detokenizer
                    .tokenizer()
                    .encode_plain(&c.to_string())
                    .unwrap()
            })
            .collect();
        let decoded = detokenizer.decode_full(&[&[BOS], &letters[..], end].concat());
        assert_eq!(
            decoded,
            DecodedText {
                text: "<s>ab ab".into(),
                exact: false
            }
        );
        assert!(
            detokenizer.is_special(2)
                && !detokenizer.is_special(letters[0])
                && !detokenizer.is_special(400)
        );
    }

    #[test]
    fn continuation_keeps_its_leading_space() {
        let detokenizer = space_prefixing_detokenizer();
        let text = detokenizer.tokenizer().encode("a b ab").unwrap();
        assert_eq!(
            detokenizer.decode_full(&text),
            DecodedText {
                text: "a b ab".into(),
                exact: true
            }
        );
        let (before, after) = text.split_at(2);
        assert_eq!(
            detokenizer.decode_continuation(before, after),
            DecodedText {
                text: " b ab".into(),
                exact: true
            }
        );
        assert_eq!(
            detokenizer.decode_continuation(before, &text[4..]),
            DecodedText {
                text: "b".into(),
                exact: true
            }
        );
        assert_eq!(
            detokenizer.decode_continuation(before, &[3, 5]),
            DecodedText {
                text: " b".into(),
                exact: false
            }
        );
    }

    #[test]
    fn character_split_across_tokens_is_reassembled() {
        let detokenizer = tiny_detokenizer(Family::Qwen3);
        let ids = detokenizer.tokenizer().encode_plain("né").unwrap();
        let (before, after) = ids.split_at(2);
        assert_eq!(
            detokenizer.decode_continuation(before, after),
            DecodedText {
                text: "é".into(),
                exact: true
            }
        );
        assert!(!detokenizer.decode_full(before).exact);
    }
}
