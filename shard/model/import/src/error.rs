//! Defines the errors of importing a model folder. Every message names the file, tensor or setting,
//! and says how to fix the problem.

use std::path::{Path, PathBuf};
use thiserror::Error;

/// The reason a folder cannot be imported as a model.
#[derive(Debug, Error)]
pub enum ImportError {
    /// A file is absent or unreadable.
    #[error(
        "cannot read {path}: {source}; the folder must hold config.json, tokenizer.json and \
         *.safetensors"
    )]
    File {
        /// Path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// A JSON file does not parse.
    #[error("{path} is not valid: {source}; fetch the model again")]
    Json {
        /// Path of the file.
        path: PathBuf,
        /// The parse error.
        source: serde_json::Error,
    },
    /// A file's content is not in the format that its name suggests.
    #[error("{path} is {found}")]
    Disguised {
        /// Path of the file.
        path: PathBuf,
        /// Description of the actual content, and what to do about it.
        found: &'static str,
    },
    /// A safetensors file does not parse.
    #[error("{path} is not a complete safetensors file ({reason}); fetch the model again")]
    Safetensors {
        /// Path of the file.
        path: PathBuf,
        /// Description of the problem.
        reason: String,
    },
    /// The folder contains no weights.
    #[error("{0} holds no *.safetensors file; convert the weights to safetensors first")]
    NoWeights(PathBuf),
    /// The folder or file only has weights in a form that is damaged or not supported.
    #[error("{folder} {found}")]
    OtherWeights {
        /// The folder or file.
        folder: PathBuf,
        /// Description of the format found, and what to do about it.
        found: String,
    },
    /// A shard named in the safetensors index is missing.
    #[error("{index} names the shard `{shard}`, which is not in the folder; fetch the model again")]
    Shard {
        /// Path of the index file.
        index: PathBuf,
        /// File name of the shard.
        shard: String,
    },
    /// A tensor that the architecture needs is missing.
    #[error("tensor `{0}` is missing; the weights do not belong to this config.json")]
    MissingTensor(String),
    /// A tensor's shape does not match the config.
    #[error(
        "tensor `{name}` has shape {found:?} where {expected:?} is needed; weights and \
         config.json differ"
    )]
    Shape {
        /// Name of the tensor.
        name: String,
        /// Actual shape.
        found: Vec<usize>,
        /// Required shape.
        expected: Vec<usize>,
    },
    /// The checkpoint has a tensor that the architecture does not use.
    #[error(
        "tensor `{0}` has no place in this architecture; the weights do not belong to this \
         config.json"
    )]
    UnusedTensor(String),
    /// A weight is NaN or infinite.
    #[error("tensor `{name}` holds {value} at index {index}; the checkpoint is damaged")]
    NotFinite {
        /// Name of the tensor.
        name: String,
        /// Flat index.
        index: usize,
        /// The value.
        value: f32,
    },
    /// A tensor has an unsupported dtype.
    #[error(
        "tensor `{name}` is stored as {dtype}; use the original checkpoint in f32, f16 or bf16"
    )]
    Dtype {
        /// Name of the tensor.
        name: String,
        /// The stored dtype.
        dtype: String,
    },
    /// The architecture is not supported.
    #[error(
        "architecture `{0}` is not supported here; supported: BertModel, BertForMaskedLM \
         (encoders), BertForSequenceClassification, DistilBertForSequenceClassification, \
         RobertaForSequenceClassification (classifiers), \
         {decoders} (decoders)",
        decoders = super::decoder_architectures().join(", ")
    )]
    Architecture(String),
    /// The model is a decoder that was published as an embedding model.
    #[error(
        "{file} configures this {architecture} as an embedding model ({pooling}), but only \
         BERT-type embedding models are supported; use one such as \
         sentence-transformers/all-MiniLM-L6-v2, or the text generation model that this one was \
         derived from"
    )]
    DecoderEmbeds {
        /// The file that declares the embedding pipeline.
        file: PathBuf,
        /// Architecture name.
        architecture: String,
        /// Description of its pooling method.
        pooling: String,
    },
    /// The checkpoint is already quantised, in a format that needs its own software.
    #[error(
        "{file} says that the weights are quantised ({method}), which is not supported; use the \
         original checkpoint in f32, f16 or bf16, or one in FP8, NVFP4, AWQ, GPTQ or GGUF"
    )]
    Quantised {
        /// The file that declares the quantisation.
        file: PathBuf,
        /// The quantisation method.
        method: String,
    },
    /// The architecture cannot be represented as an int8 decoder.
    #[error(
        "{0} cannot have int8 weights: int8 decoders do not support LayerNorm, position tables, \
         ungated feed-forward blocks, experts, slices, the delta rule, residual multipliers or \
         rotations that are partial or differ by layer; register it with --weights int16, or for \
         a contract use a model of another architecture"
    )]
    NotQuantisable(String),
    /// An unsupported setting would change the computed function.
    #[error(
        "{file}: `{setting}` is `{value}`, which is not supported; use a checkpoint that has \
         {supported}"
    )]
    Setting {
        /// Path of the file.
        file: PathBuf,
        /// Key of the setting.
        setting: String,
        /// Value found.
        value: String,
        /// Description of the supported values.
        supported: &'static str,
    },
    /// The tokenizer does not load or fails on a text.
    #[error("tokenizer: {0}; check tokenizer.json")]
    Tokenizer(String),
    /// The folder has no `tokenizer.json`.
    #[error(
        "{0} has no tokenizer.json; transformers writes one: \
         AutoTokenizer.from_pretrained(FOLDER).save_pretrained(FOLDER)"
    )]
    NoTokenizer(PathBuf),
    /// The text exceeds the maximum length that the model's publisher set.
    #[error(
        "the text has {tokens} tokens, but this model accepts at most {longest}: shorten the text"
    )]
    TooLong {
        /// Number of tokens in the text.
        tokens: usize,
        /// Maximum number of tokens.
        longest: usize,
    },
}

/// Returns an error whose message is `path` followed by `problem`.
pub fn unsupported_file(path: &Path, problem: impl Into<String>) -> ImportError {
    ImportError::OtherWeights {
        folder: path.to_owned(),
        found: problem.into(),
    }
}

/// Formats a name from a file for a message: in backticks, shortened, and with control characters
/// escaped.
pub fn quote(name: &str) -> String {
    const MAX_CHARS: usize = 100;
    let escaped = name.chars().flat_map(char::escape_debug);
    format!("`{}`", escaped.take(MAX_CHARS).collect::<String>())
}

/// Recognises, from its first bytes, a file that should be JSON or safetensors but is something
/// else. Returns a description and how to fix it.
pub fn detect_wrong_format(start: &[u8]) -> Option<&'static str> {
    let text = start.trim_ascii_start();
    let starts_with = |prefix: &str| {
        text.get(..prefix.len())
            .is_some_and(|head| head.eq_ignore_ascii_case(prefix.as_bytes()))
    };
    if text.is_empty() {
        return Some("empty; fetch the model again");
    }
    if ["<!doctype", "<html", "<head", "<?xml"]
        .into_iter()
        .any(starts_with)
    {
        let found = "a web page: a login or error page was saved in place of the file; fetch the \
                     model again, and check that no proxy intercepts requests to the hub";
        return Some(found);
    }
    if starts_with("version https://git-lfs") {
        let found = "a Git LFS pointer, not the file itself; run `git lfs pull` in the \
                     repository, or fetch the model with `obelysk model fetch`";
        return Some(found);
    }
    if text.starts_with(b"PK\x03\x04") || text.starts_with(b"\x80\x02") {
        let found = "a renamed PyTorch pickle file; load it with transformers and save it again, \
                     which writes safetensors";
        return Some(found);
    }
    text.starts_with(b"GGUF")
        .then_some("a renamed GGUF file; pass the path of that file as the model")
}

/// Looks for weights in a known unsupported format among the file `names`. Returns a description
/// and what to do.
pub fn unsupported_weights_hint<'a>(
    names: impl Iterator<Item = &'a str> + Clone,
) -> Option<String> {
    let find = |predicate: &dyn Fn(&str) -> bool| names.clone().find(|name| predicate(name));
    let has_extension = |name: &str, extensions: &[&str]| {
        !name.contains('/') && extensions.iter().any(|end| name.ends_with(end))
    };
    if find(&|n| n == ADAPTER_FILE).is_some() {
        return Some(ADAPTER_HINT.to_owned());
    }
    if let Some(name) =
        find(&|n| n != "training_args.bin" && has_extension(n, &[".bin", ".pt", ".pth", ".ckpt"]))
    {
        return Some(format!(
            "has pickled weights ({name}), which are not read because they can contain executable \
             code; load the model with transformers and save it again, which writes safetensors, \
             or use a revision that has safetensors (the hub's converter offers some as \
             `hf:OWNER/NAME@refs/pr/NUMBER`)"
        ));
    }
    if let Some(name) = find(&|n| n.ends_with(".gguf") || n.ends_with(".onnx")) {
        return Some(format!(
            "has no safetensors, but has {name}; pass the path of that file as the model, after \
             downloading it if necessary"
        ));
    }
    let name = find(&|n| has_extension(n, &[".h5", ".msgpack"]))?;
    Some(format!(
        "only has weights in an unsupported format ({name}); use the original checkpoint in \
         safetensors"
    ))
}

/// Name of the file that marks a folder as a PEFT adapter.
pub const ADAPTER_FILE: &str = "adapter_config.json";
/// Error text for an adapter where only a whole model can be read.
pub(crate) const ADAPTER_HINT: &str = "holds an adapter (adapter_config.json), which is merged into its base \
                                model only on one machine: register it without --coordinator, and \
                                upload it with `obelysk model push`. Or merge the two first, with \
                                peft's `merge_and_unload`, and save the tokenizer beside it";
