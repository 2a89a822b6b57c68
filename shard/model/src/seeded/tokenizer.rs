//! Generates the tokenizer files of a random model: an untrained byte-level BPE vocabulary that
//! starts with the special tokens, and a chat template.

use serde_json::{Map, Value, json};

/// Id of the beginning-of-sequence token.
pub const BOS: u32 = 0;
/// Id of the end-of-sequence token.
pub const EOS: u32 = 1;
/// Id of the token that ends a message.
pub const END: u32 = 5;
/// Smallest vocabulary size: the special tokens plus one token for every byte.
pub const MIN_VOCAB: usize = SPECIAL_TOKENS.len() + 256;

/// The special tokens, in id order.
const SPECIAL_TOKENS: [&str; 6] = [
    "<s>",
    "</s>",
    "<|user|>",
    "<|assistant|>",
    "<|system|>",
    "<|end|>",
];
const CHAT_TEMPLATE: &str = "{% for message in messages %}<|{{ message['role'] }}|>\n{{ \
                             message['content'] }}<|end|>\n{% endfor %}{% if \
                             add_generation_prompt %}<|assistant|>\n{% endif %}";

/// Returns a `tokenizer.json` with exactly `vocab` tokens. `adds_bos` makes it prepend [`BOS`].
#[must_use]
pub fn tokenizer(adds_bos: bool, vocab: usize) -> Value {
    let letters = || 'a'..='z';
    let pairs = letters().flat_map(|a| letters().map(move |b| (a, b)));
    let free_ids = vocab.saturating_sub(MIN_VOCAB);
    let merges: Vec<(char, char)> = pairs.take(free_ids).collect();
    let bytes = (0..=255u8).map(|b| byte_to_char(b).to_string());
    let merged = merges.iter().map(|(a, b)| format!("{a}{b}"));
    let spare = (merges.len()..free_ids).map(|i| format!("<spare {i}>"));
    let words = SPECIAL_TOKENS
        .iter()
        .map(|s| (*s).to_owned())
        .chain(bytes)
        .chain(merged)
        .chain(spare);
    let vocabulary: Map<String, Value> = words
        .enumerate()
        .map(|(id, word)| (word, json!(id)))
        .collect();
    let added_token = |(id, word): (usize, &&str)| {
        json!({ "id": id, "content": word, "single_word": false, "lstrip": false, "rstrip": false, "normalized": false,
                "special": true })
    };
    let byte_level = json!({ "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": true });
    let bos_template = json!({
        "type": "TemplateProcessing",
        "single": [{ "SpecialToken": { "id": SPECIAL_TOKENS[0], "type_id": 0 } }, { "Sequence": { "id": "A", "type_id": 0 } }],
        "pair": [{ "Sequence": { "id": "A", "type_id": 0 } }, { "Sequence": { "id": "B", "type_id": 1 } }],
        "special_tokens": { "<s>": { "id": SPECIAL_TOKENS[0], "ids": [BOS], "tokens": [SPECIAL_TOKENS[0]] } },
    });
    json!({
        "version": "1.0",
        "truncation": null,
        "padding": null,
        "added_tokens": SPECIAL_TOKENS.iter().enumerate().map(added_token).collect::<Vec<_>>(),
        "normalizer": null,
        "pre_tokenizer": byte_level,
        "post_processor": if adds_bos { bos_template } else { byte_level.clone() },
        "decoder": byte_level,
        "model": {
            "type": "BPE", "dropout": null, "unk_token": null, "continuing_subword_prefix": null,
            "end_of_word_suffix": null, "fuse_unk": false, "byte_fallback": false, "ignore_merges": false,
            "vocab": vocabulary, "merges": merges.iter().map(|(a, b)| format!("{a} {b}")).collect::<Vec<_>>(),
        },
    })
}

/// Returns a Llama `tokenizer.json` with exactly `vocab` tokens, including as many of the first
/// words of `text` as fit. Other words are encoded byte by byte.
pub(super) fn from_words(text: &str, vocab: usize) -> Value {
    let mut tokenizer = tokenizer(true, MIN_VOCAB);
    let mut vocabulary = tokenizer["model"]["vocab"]
        .as_object()
        .cloned()
        .unwrap_or_default();
    let words = text
        .split(|c: char| !c.is_alphabetic())
        .filter(|word| !word.is_empty())
        .map(|word| {
            // The pre-tokenizer keeps a space with the word that follows it.
            let offset = word.as_ptr() as usize - text.as_ptr() as usize;
            let space = text[..offset].ends_with(' ').then_some(b' ');
            space
                .into_iter()
                .chain(word.bytes())
                .map(byte_to_char)
                .collect::<String>()
        });
    for word in words.chain((0..).map(|i: usize| format!("{}token{i}", byte_to_char(b' ')))) {
        let id = vocabulary.len();
        if id >= vocab {
            break;
        }
        vocabulary.entry(word).or_insert(json!(id));
    }
    tokenizer["model"]["vocab"] = Value::Object(vocabulary);
    tokenizer["model"]["ignore_merges"] = json!(true);
    tokenizer
}

/// Returns the `tokenizer_config.json`.
#[must_use]
pub fn tokenizer_config(adds_bos: bool, positions: usize) -> Value {
    let bos = if adds_bos { "{{ bos_token }}" } else { "" };
    json!({
        "tokenizer_class": "PreTrainedTokenizerFast",
        "add_bos_token": adds_bos,
        "bos_token": SPECIAL_TOKENS[BOS as usize],
        "eos_token": SPECIAL_TOKENS[EOS as usize],
        "chat_template": format!("{bos}{CHAT_TEMPLATE}"),
        "clean_up_tokenization_spaces": false,
        "model_max_length": positions,
    })
}

/// Returns the character that represents `byte` in byte-level vocabularies: the byte itself if it
/// is printable, otherwise a code point above 255.
fn byte_to_char(byte: u8) -> char {
    let is_printable = |b: u8| matches!(b, 33..=126 | 161..=172 | 174..=255);
    if is_printable(byte) {
        return char::from(byte);
    }
    let unprintable_before = (0..byte).filter(|&b| !is_printable(b)).count() as u32;
    char::from_u32(256 + unprintable_before).unwrap_or(char::REPLACEMENT_CHARACTER)
}
