//! Mirrors the tokenizer classes of `transformers`: which class `AutoTokenizer` picks, and how that
//! class changes `tokenizer.json`.
//!
//! A class builds its own normalizer and pre-tokenizer from `tokenizer_config.json`, and has
//! default special tokens. Classes of families that cannot be proved are treated as
//! [`TokenizerClass::Generic`].

use super::file::{RawObject, TokenizerFile, get};
use serde_json::{Value, json};
use tokenizers::ModelWrapper;

/// The regular expression with which the Qwen2 class splits a text.
pub const QWEN2_PATTERN: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// That of the Qwen3.5 class, which keeps combining marks with their letters.
const QWEN3_5_PATTERN: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";
const END_OF_TEXT: &str = "<|endoftext|>";
/// SentencePiece's replacement for a space.
pub const SPACE_MARKER: &str = "▁";

/// The model types for which `AutoTokenizer` uses the generic class, whichever is declared.
const ALWAYS_GENERIC: &[&str] = &[
    "ernie4_5",
    "glm",
    "glm4",
    "glm4_moe",
    "glm4_moe_lite",
    "granite",
    "granitemoe",
    "granitemoehybrid",
    "granitemoeshared",
    "llava",
    "mimo_v2_flash",
    "minimax_m2",
    "ministral",
    "ministral3",
    "mistral",
    "mistral3",
    "mixtral",
    "phi3",
    "smolvlm",
];

/// A tokenizer class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TokenizerClass {
    /// `PreTrainedTokenizerFast`, which uses `tokenizer.json` as it is.
    Generic,
    Bert,
    Roberta,
    Gpt2,
    GptNeoX,
    Qwen2,
    Qwen3_5,
    Llama,
    Gemma,
}

impl TokenizerClass {
    /// Selects the class for a model's `config.json` and `tokenizer_config.json`.
    pub(super) fn select(model_config: &RawObject, config: &RawObject) -> Self {
        let declared = [config, model_config].map(|file| get(file, "tokenizer_class"));
        let name = declared.iter().find_map(Value::as_str);
        let declared = name.map(Self::from_name);
        let has_custom_code = config.contains_key("auto_map");
        match (get(model_config, "model_type").as_str(), declared) {
            // Other model types keep the generic class under this name, and so keep their ids.
            (Some("olmoe"), _) if name.is_none_or(|name| name.starts_with("GPTNeoX")) => {
                Self::GptNeoX
            }
            (Some("distilbert"), _) if name.is_none_or(|name| name.starts_with("DistilBert")) => {
                Self::Bert
            }
            (Some("roberta"), _) if name.is_none_or(|name| name.starts_with("Roberta")) => {
                Self::Roberta
            }
            // As above, only these model types know this name.
            (Some("qwen3_5" | "qwen3_5_text" | "qwen3_5_moe" | "qwen3_5_moe_text"), _)
                if name.is_none_or(|name| name.starts_with("Qwen3_5")) =>
            {
                Self::Qwen3_5
            }
            (_, Some(class)) if has_custom_code => class,
            // transformers 5 forces its Qwen2 class even on a publisher who declares that the file
            // is to be used as it is.
            (_, Some(Self::Generic)) => Self::Generic,
            // These model types override the declared class.
            (Some(name), _) if ALWAYS_GENERIC.contains(&name) => Self::Generic,
            (Some("qwen2"), _) => Self::Qwen2,
            (Some("qwen3_5" | "qwen3_5_moe" | "qwen3_5_moe_text"), _) => Self::Qwen3_5,
            (Some("qwen3_next"), None) => Self::Qwen2,
            (_, Some(class)) => class,
            (Some("qwen3" | "qwen3_moe" | "qwen2_vl" | "qwen2_5_vl" | "qwen3_vl"), None) => {
                Self::Qwen2
            }
            (Some("qwen3_vl_moe"), None) => Self::Qwen2,
            (Some("bert"), None) => Self::Bert,
            (Some("gpt2"), None) => Self::Gpt2,
            (Some("gemma" | "gemma2" | "gemma3" | "gemma3_text"), None) => Self::Gemma,
            _ => Self::Generic,
        }
    }

    fn from_name(name: &str) -> Self {
        match name.strip_suffix("Fast").unwrap_or(name) {
            "BertTokenizer" => Self::Bert,
            "GPT2Tokenizer" => Self::Gpt2,
            "Qwen2Tokenizer" => Self::Qwen2,
            "LlamaTokenizer" => Self::Llama,
            "GemmaTokenizer" => Self::Gemma,
            _ => Self::Generic,
        }
    }

    /// Returns whether the class is designed for this kind of vocabulary. With another kind, its
    /// pipeline would drop most of a text.
    pub(super) fn supports_vocabulary(self, model: &ModelWrapper, file: &TokenizerFile) -> bool {
        let is_bpe = matches!(model, ModelWrapper::BPE(_));
        let is_byte_level = ["pre_tokenizer", "decoder"]
            .iter()
            .any(|name| file.part(name).to_string().contains("\"ByteLevel\""));
        match self {
            Self::Generic => true,
            Self::Bert => matches!(model, ModelWrapper::WordPiece(_)),
            Self::Roberta | Self::Gpt2 | Self::GptNeoX | Self::Qwen2 | Self::Qwen3_5 => {
                is_bpe && is_byte_level
            }
            Self::Llama | Self::Gemma => is_bpe && !is_byte_level,
        }
    }

    /// Returns the special tokens that apply if no file names them.
    pub(super) fn default_tokens(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Generic => &[],
            Self::Bert => &[
                ("unk_token", "[UNK]"),
                ("sep_token", "[SEP]"),
                ("pad_token", "[PAD]"),
                ("cls_token", "[CLS]"),
                ("mask_token", "[MASK]"),
            ],
            Self::Roberta => &[
                ("bos_token", "<s>"),
                ("eos_token", "</s>"),
                ("unk_token", "<unk>"),
                ("pad_token", "<pad>"),
                ("mask_token", "<mask>"),
            ],
            Self::Gpt2 => &[
                ("bos_token", END_OF_TEXT),
                ("eos_token", END_OF_TEXT),
                ("unk_token", END_OF_TEXT),
            ],
            Self::GptNeoX => &[
                ("bos_token", END_OF_TEXT),
                ("eos_token", END_OF_TEXT),
                ("unk_token", END_OF_TEXT),
                ("pad_token", "<|padding|>"),
            ],
            Self::Qwen2 | Self::Qwen3_5 => &[
                ("eos_token", END_OF_TEXT),
                ("unk_token", END_OF_TEXT),
                ("pad_token", END_OF_TEXT),
            ],
            Self::Llama => &[
                ("bos_token", "<s>"),
                ("eos_token", "</s>"),
                ("unk_token", "<unk>"),
            ],
            Self::Gemma => &[
                ("bos_token", "<bos>"),
                ("eos_token", "<eos>"),
                ("unk_token", "<unk>"),
                ("pad_token", "<pad>"),
                ("mask_token", "<mask>"),
            ],
        }
    }

    /// Gives the file the class's normalizer and pre-tokenizer, with the options of
    /// `tokenizer_config.json`.
    pub(super) fn apply(self, config: &RawObject, file: &mut TokenizerFile) {
        let flag = |name: &str| get(config, name).as_bool();
        let add_prefix_space = flag("add_prefix_space").unwrap_or(self == Self::Llama);
        let byte_level = |use_regex: bool| json!({ "type": "ByteLevel", "add_prefix_space": add_prefix_space, "trim_offsets": true, "use_regex": use_regex });
        match self {
            Self::Generic => return,
            Self::Bert => {
                let normalizer = json!({
                    "type": "BertNormalizer",
                    "clean_text": true,
                    "handle_chinese_chars": flag("tokenize_chinese_chars").unwrap_or(true),
                    "strip_accents": flag("strip_accents"),
                    "lowercase": flag("do_lower_case").unwrap_or(true),
                });
                file.set_part("normalizer", &normalizer);
                file.set_part("pre_tokenizer", &json!({ "type": "BertPreTokenizer" }));
                return;
            }
            // transformers 5 drops further steps, such as SmolLM2's splitting of digits. The model
            // was trained with them, so they stay.
            Self::Gpt2 if file.part("pre_tokenizer")["type"] == "Sequence" && !add_prefix_space => {
                return;
            }
            Self::Roberta | Self::Gpt2 => {
                file.set_part("normalizer", &Value::Null);
                file.set_part("pre_tokenizer", &byte_level(true));
            }
            Self::GptNeoX => {
                file.set_part("normalizer", &json!({ "type": "NFC" }));
                file.set_part("pre_tokenizer", &byte_level(true));
            }
            Self::Qwen2 | Self::Qwen3_5 => {
                let pattern = if self == Self::Qwen2 {
                    QWEN2_PATTERN
                } else {
                    QWEN3_5_PATTERN
                };
                let split = json!({ "type": "Split", "pattern": { "Regex": pattern }, "behavior": "Isolated", "invert": false });
                file.set_part("normalizer", &json!({ "type": "NFC" }));
                file.set_part(
                    "pre_tokenizer",
                    &json!({ "type": "Sequence", "pretokenizers": [split, byte_level(false)] }),
                );
            }
            Self::Llama => apply_llama(file, add_prefix_space, flag("legacy").unwrap_or(false)),
            Self::Gemma => {
                file.set_part(
                    "normalizer",
                    &json!({ "type": "Replace", "pattern": { "String": " " }, "content": SPACE_MARKER }),
                );
                // The class splits at spaces, of which the normalizer leaves none.
                if file.part("pre_tokenizer")["pattern"]["String"] != " " {
                    file.set_part("pre_tokenizer", &Value::Null);
                }
            }
        }
        file.set_model_option("ignore_merges", &json!(false));
        file.set_model_option(
            "byte_fallback",
            &json!(matches!(self, Self::Llama | Self::Gemma)),
        );
    }
}

/// Applies the Llama pipeline. With `legacy`, a space is also put before text that follows a
/// special token.
fn apply_llama(file: &mut TokenizerFile, add_prefix_space: bool, legacy: bool) {
    let scheme = match (add_prefix_space, legacy) {
        (false, _) => "never",
        (true, true) => "always",
        (true, false) => "first",
    };
    file.set_part("normalizer", &Value::Null);
    let metaspace = json!({ "type": "Metaspace", "replacement": SPACE_MARKER, "prepend_scheme": scheme, "split": false });
    if file.set_part("pre_tokenizer", &metaspace) {
        let mut decoders = vec![
            json!({ "type": "Replace", "pattern": { "String": SPACE_MARKER }, "content": " " }),
            json!({ "type": "ByteFallback" }),
            json!({ "type": "Fuse" }),
        ];
        decoders.extend(
            add_prefix_space
                .then(|| json!({ "type": "Strip", "content": " ", "start": 1, "stop": 0 })),
        );
        file.set_part(
            "decoder",
            &json!({ "type": "Sequence", "decoders": decoders }),
        );
    }
}
