//! Rebuilds `tokenizer.json` and `tokenizer_config.json` from the vocabulary in a GGUF file.

mod pipeline;
mod vocabulary;

use super::config::Architecture;
use super::metadata::Metadata;
use crate::import::ImportError;
use pipeline::Pipeline;
use serde::Serialize;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use vocabulary::{TokenKind, Vocabulary};

/// Control tokens that end an answer. A GGUF file usually names only one EOS token, so llama.cpp
/// also recognises these by their text.
const END_TOKENS: [&str; 7] = [
    "<|eot_id|>",
    "<|eom_id|>",
    "<|end_of_text|>",
    "<|im_end|>",
    "<|end|>",
    "<|endoftext|>",
    "<end_of_turn>",
];

/// The translated tokenizer.
pub(super) struct Tokenizer {
    /// Contents of `tokenizer.json`.
    pub file: TokenizerFile,
    /// Contents of `tokenizer_config.json`.
    pub config: Value,
    /// Number of rows in the embedding.
    pub vocab_size: usize,
    pub bos: Option<usize>,
    pub end_tokens: Vec<usize>,
}

/// The fields of `tokenizer.json`.
#[derive(Serialize)]
pub(super) struct TokenizerFile {
    version: &'static str,
    added_tokens: Vec<Value>,
    normalizer: Value,
    pre_tokenizer: Value,
    post_processor: Value,
    decoder: Value,
    model: BpeModel,
}

#[derive(Serialize)]
struct BpeModel {
    r#type: &'static str,
    unk_token: Option<String>,
    fuse_unk: bool,
    byte_fallback: bool,
    ignore_merges: bool,
    vocab: BTreeMap<String, usize>,
    merges: Vec<[String; 2]>,
}

pub(super) fn translate(
    metadata: &mut Metadata,
    architecture: Architecture,
) -> Result<Tokenizer, ImportError> {
    let pipeline = Pipeline::read(metadata, architecture)?;
    let vocabulary = Vocabulary::read(metadata)?;
    let merges = if pipeline.is_sentencepiece {
        vocabulary.merges_from_scores(metadata)?
    } else {
        vocabulary.stored_merges(metadata)?
    };
    let mut config = json!({ "tokenizer_class": "PreTrainedTokenizerFast" });
    if let Some(template) = metadata.string("tokenizer.chat_template")? {
        config["chat_template"] = template.into();
    }
    let bos = vocabulary.special_id(metadata, "bos")?;
    let eos = vocabulary.special_id(metadata, "eos")?;
    let unknown = vocabulary.special_id(metadata, "unknown")?;
    let padding = vocabulary.special_id(metadata, "padding")?;
    for (name, id) in [
        ("bos", bos),
        ("eos", eos),
        ("unk", unknown),
        ("pad", padding),
    ] {
        if let Some(id) = id {
            config[format!("{name}_token")] = vocabulary.text(id).into();
        }
    }
    let adds_bos = metadata.flag("tokenizer.ggml.add_bos_token")?;
    let adds_eos = metadata.flag("tokenizer.ggml.add_eos_token")?;
    let post_processor = post_processor(
        &vocabulary,
        bos.filter(|_| adds_bos.unwrap_or(pipeline.adds_bos)),
        eos.filter(|_| adds_eos.unwrap_or(false)),
    );
    let end_tokens = end_tokens(metadata, &vocabulary, eos)?;
    let strips_after_tokens = architecture == Architecture::Phi3 && pipeline.is_sentencepiece;
    let unk_token = unknown.filter(|_| pipeline.is_sentencepiece);
    Ok(Tokenizer {
        config,
        vocab_size: vocabulary.size(),
        bos,
        end_tokens,
        file: TokenizerFile {
            version: "1.0",
            added_tokens: added_tokens(&vocabulary, strips_after_tokens),
            normalizer: pipeline.normalizer,
            pre_tokenizer: pipeline.pre_tokenizer,
            post_processor,
            decoder: pipeline.decoder,
            model: BpeModel {
                r#type: "BPE",
                unk_token: unk_token.map(|id| vocabulary.text(id).to_owned()),
                fuse_unk: pipeline.is_sentencepiece,
                byte_fallback: pipeline.is_sentencepiece,
                ignore_merges: pipeline.ignores_merges,
                vocab: vocabulary.into_ids(),
                merges,
            },
        },
    })
}

fn end_tokens(
    metadata: &mut Metadata,
    vocabulary: &Vocabulary,
    eos: Option<usize>,
) -> Result<Vec<usize>, ImportError> {
    let declared = [
        eos,
        vocabulary.special_id(metadata, "eot")?,
        vocabulary.special_id(metadata, "eom")?,
    ];
    let recognised = END_TOKENS.map(|text| {
        let id = vocabulary.id(text);
        id.filter(|&id| vocabulary.kind(id) != TokenKind::Normal)
    });
    let mut ids = Vec::new();
    for id in declared.into_iter().chain(recognised).flatten() {
        if !ids.contains(&id) {
            ids.push(id);
        }
    }
    Ok(ids)
}

/// Returns the tokens that are matched in a text before it is split. Phi-3's tokenizer drops the
/// whitespace after most of them, which GGUF does not record.
fn added_tokens(vocabulary: &Vocabulary, strips_after_tokens: bool) -> Vec<Value> {
    let entry = |id: usize| {
        let text = vocabulary.text(id);
        let keeps_whitespace = ["<unk>", "<s>", "<|endoftext|>"].contains(&text);
        json!({
            "id": id, "content": text, "single_word": false, "lstrip": false,
            "rstrip": strips_after_tokens && !keeps_whitespace, "normalized": false,
            "special": vocabulary.kind(id) == TokenKind::Control,
        })
    };
    vocabulary.added_ids().map(entry).collect()
}

/// Returns the step that puts the token `before` and the token `after` around every text.
fn post_processor(vocabulary: &Vocabulary, before: Option<usize>, after: Option<usize>) -> Value {
    let mut special_tokens = json!({});
    let mut piece = |id: usize| {
        let text = vocabulary.text(id);
        special_tokens[text] = json!({ "id": text, "ids": [id], "tokens": [text] });
        json!({ "SpecialToken": { "id": text, "type_id": 0 } })
    };
    let sequence = |name: &str| json!({ "Sequence": { "id": name, "type_id": 0 } });
    let single = [
        before.map(&mut piece),
        Some(sequence("A")),
        after.map(&mut piece),
    ];
    json!({
        "type": "TemplateProcessing",
        "single": single.into_iter().flatten().collect::<Vec<_>>(),
        "pair": [sequence("A"), sequence("B")],
        "special_tokens": special_tokens,
    })
}
