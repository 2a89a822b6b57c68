//! Supplies the steps around a GGUF vocabulary: normalising, splitting and decoding. The file only
//! names them, in `tokenizer.ggml.model` and `tokenizer.ggml.pre`.

use crate::import::ImportError;
use crate::import::error::quote;
use crate::import::gguf::config::Architecture;
use crate::import::gguf::metadata::Metadata;
use obelysk_import::{MISTRAL_PATTERN, QWEN2_PATTERN, SPACE_MARKER};
use serde_json::{Value, json};

/// The regular expression with which Llama 3 splits a text.
const LLAMA3_PATTERN: &str = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+";

/// The parts of `tokenizer.json` other than the vocabulary.
#[derive(Default)]
pub(super) struct Pipeline {
    pub normalizer: Value,
    pub pre_tokenizer: Value,
    pub decoder: Value,
    /// Whether the vocabulary has scores and byte tokens. Otherwise it is byte-level BPE.
    pub is_sentencepiece: bool,
    /// Whether a word that is in the vocabulary is taken whole, whatever the merges would give.
    pub ignores_merges: bool,
    /// Whether texts begin with the BOS token if the file does not say.
    pub adds_bos: bool,
}

impl Pipeline {
    pub(crate) fn read(
        metadata: &mut Metadata,
        architecture: Architecture,
    ) -> Result<Self, ImportError> {
        let model = metadata.string("tokenizer.ggml.model")?;
        let model = model.ok_or_else(|| metadata.missing("tokenizer.ggml.model"))?;
        if metadata.flag("tokenizer.ggml.remove_extra_whitespaces")? == Some(true) {
            return Err(metadata
                .error("has a tokenizer that removes extra whitespace, which is not supported"));
        }
        let adds_space = metadata.flag("tokenizer.ggml.add_space_prefix")?;
        if model == "llama" {
            return Ok(Self::sentencepiece(adds_space.unwrap_or(true)));
        }
        if model != "gpt2" {
            return Err(metadata.error(format!(
                "has a tokenizer of the kind {}, which is not supported; supported: gpt2, llama",
                quote(&model)
            )));
        }
        let name = match (metadata.string("tokenizer.ggml.pre")?, architecture) {
            (Some(name), _) => name,
            (None, Architecture::Gpt2) => "gpt-2".to_owned(),
            (None, _) => return Err(metadata.missing("tokenizer.ggml.pre")),
        };
        Self::byte_level(&name).ok_or_else(|| {
            metadata.error(format!(
                "has the pre-tokenizer {}, which is not supported; use the original checkpoint in \
                 safetensors",
                quote(&name)
            ))
        })
    }

    fn sentencepiece(adds_space: bool) -> Self {
        let replace = |from: &str, to: &str| json!({ "type": "Replace", "pattern": { "String": from }, "content": to });
        let mut normalizers = vec![replace(" ", SPACE_MARKER)];
        let mut decoders = vec![
            replace(SPACE_MARKER, " "),
            json!({ "type": "ByteFallback" }),
            json!({ "type": "Fuse" }),
        ];
        if adds_space {
            normalizers.insert(0, json!({ "type": "Prepend", "prepend": SPACE_MARKER }));
            decoders.push(json!({ "type": "Strip", "content": " ", "start": 1, "stop": 0 }));
        }
        Self {
            normalizer: json!({ "type": "Sequence", "normalizers": normalizers }),
            decoder: json!({ "type": "Sequence", "decoders": decoders }),
            is_sentencepiece: true,
            adds_bos: true,
            ..Self::default()
        }
    }

    /// Returns the pipeline of the original tokenizers that llama.cpp knows under `name`.
    fn byte_level(name: &str) -> Option<Self> {
        let bytes = |use_regex: bool| json!({ "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": use_regex });
        let sequence = |steps: [Value; 2]| json!({ "type": "Sequence", "pretokenizers": steps });
        let split = |pattern: &str| {
            let step = json!({ "type": "Split", "pattern": { "Regex": pattern }, "behavior": "Isolated", "invert": false });
            sequence([step, bytes(false)])
        };
        let mut pipeline = Self {
            decoder: bytes(true),
            ..Self::default()
        };
        pipeline.pre_tokenizer = match name {
            "gpt-2" => bytes(true),
            "smollm" | "starcoder" | "refact" => {
                let digits = json!({ "type": "Digits", "individual_digits": true });
                sequence([digits, bytes(true)])
            }
            "qwen2" | "deepseek-r1-qwen" => {
                pipeline.normalizer = json!({ "type": "NFC" });
                split(QWEN2_PATTERN)
            }
            "dbrx" | "smaug-bpe" => split(LLAMA3_PATTERN),
            "llama-bpe" | "llama3" | "llama-v3" | "tekken" => {
                pipeline.ignores_merges = true;
                pipeline.adds_bos = true;
                split(if name == "tekken" {
                    MISTRAL_PATTERN
                } else {
                    LLAMA3_PATTERN
                })
            }
            _ => return None,
        };
        Some(pipeline)
    }
}
