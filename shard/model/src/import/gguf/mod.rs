//! Imports decoders from GGUF files, the format of llama.cpp.
//!
//! The `anamnesis` crate parses the header and dequantises blocks. This module translates settings,
//! tokenizer and tensor names into those of `transformers`, and undoes the changes that llama.cpp's
//! converter makes to the weights. A model's id covers the generated files, so their bytes must not
//! change between releases.

mod config;
mod experts;
mod metadata;
mod tensors;
mod tokenizer;

use super::error::{quote, unsupported_file};
use super::file::write_json;
use super::{ImportError, TensorStore, detect_wrong_format};
use anamnesis::{GgufTensorInfo, ParseLimits, parse_gguf_front_matter_from_reader_with_limits};
use config::Architecture;
use metadata::Metadata;
use obelysk_import::unpacked::GGUF;
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

/// The first bytes of every GGUF file.
const MAGIC: &[u8] = b"GGUF";
/// Maximum memory for a parsed header. A vocabulary of 2^18 tokens with merges needs about 30 MB.
const MAX_HEADER_BYTES: u64 = 96 << 20;
/// Maximum number of tensors, and of metadata keys. The largest models have about 2,000 tensors.
const MAX_ITEMS: u64 = 1 << 16;

/// The header of a file that holds one whole decoder of a supported architecture.
struct Header {
    architecture: Architecture,
    metadata: Metadata,
    tensors: Vec<GgufTensorInfo>,
}

impl Header {
    fn read(path: &Path) -> Result<Self, ImportError> {
        let unreadable = |error| unsupported_file(path, format!("cannot be read: {error}"));
        let start = read_start(path).map_err(unreadable)?;
        if let Some(found) = detect_wrong_format(&start).filter(|_| !start.starts_with(MAGIC)) {
            let path = path.to_owned();
            return Err(ImportError::Disguised { path, found });
        }
        let limits = ParseLimits::unbounded()
            .with_max_single_alloc(MAX_HEADER_BYTES)
            .with_max_total_bytes(MAX_HEADER_BYTES)
            .with_max_item_count(MAX_ITEMS);
        let file = File::open(path).map_err(unreadable)?;
        let parsed = parse_gguf_front_matter_from_reader_with_limits(file, &limits)
            .map_err(|error| unsupported_file(path, describe(&error)))?;
        let mut metadata = Metadata::new(path, parsed.metadata);
        if let Some(parts) = metadata.integer("split.count")?.filter(|&parts| parts > 1) {
            return Err(metadata.error(format!(
                "is one of {parts} parts of a split GGUF file; join them with \
                 `llama-gguf-split --merge FIRST_PART OUT.gguf`"
            )));
        }
        Ok(Self {
            architecture: read_architecture(&mut metadata, &parsed.tensor_infos)?,
            metadata,
            tensors: parsed.tensor_infos,
        })
    }

    fn tensor(&self, name: &str) -> Option<&GgufTensorInfo> {
        self.tensors.iter().find(|tensor| tensor.name == name)
    }
}

fn read_start(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut start = Vec::new();
    File::open(path)?.take(64).read_to_end(&mut start)?;
    Ok(start)
}

/// Returns whether the file begins like a GGUF file.
pub(super) fn has_magic(path: &Path) -> bool {
    read_start(path).is_ok_and(|start| start.starts_with(MAGIC))
}

/// Explains why a header does not parse.
fn describe(error: &anamnesis::AnamnesisError) -> String {
    match error {
        anamnesis::AnamnesisError::Unsupported { detail, .. } => format!(
            "has a GGUF version or quantisation type that is not supported ({detail}); use a file \
             with {}",
            tensors::SUPPORTED_TYPES
        ),
        other => format!("is a truncated or damaged GGUF file ({other}); download it again"),
    }
}

fn read_architecture(
    metadata: &mut Metadata,
    tensors: &[GgufTensorInfo],
) -> Result<Architecture, ImportError> {
    let name = metadata.string("general.architecture")?;
    let name = name.ok_or_else(|| metadata.missing("general.architecture"))?;
    let kind = metadata.string("general.type")?;
    let is_vision_tensor = |tensor: &GgufTensorInfo| tensor.name.starts_with("v.");
    if name == "clip" || kind.as_deref() == Some("mmproj") || tensors.iter().any(is_vision_tensor) {
        return Err(metadata.error("holds a vision model; only text models can be proved"));
    }
    if kind.as_deref() == Some("adapter") {
        return Err(metadata
            .error("holds an adapter; merge it into its base model with `llama-export-lora`"));
    }
    Architecture::from_name(&name).ok_or_else(|| {
        metadata.error(format!(
            "has the architecture {}, which cannot be read from GGUF; supported: {}; for other \
             families, use the original checkpoint in safetensors",
            quote(&name),
            Architecture::ALL.map(Architecture::name).join(", ")
        ))
    })
}

/// Writes the configuration and the tokenizer files of a GGUF file into `dest`.
pub(super) fn unpack(path: &Path, dest: &Path) -> Result<(), ImportError> {
    let mut header = Header::read(path)?;
    let mut config = config::translate(&mut header)?;
    let types = tensors::quantised_types(&header)?;
    if !types.is_empty() {
        config["quantization_config"] = serde_json::json!({ "quant_method": GGUF, "types": types });
    }
    let tokenizer = tokenizer::translate(&mut header.metadata, header.architecture)?;
    config["vocab_size"] = tokenizer.vocab_size.into();
    config["bos_token_id"] = tokenizer.bos.into();
    config["eos_token_id"] = tokenizer.end_tokens.into();
    write_json(&dest.join("config.json"), &config)?;
    write_json(&dest.join("tokenizer.json"), &tokenizer.file)?;
    write_json(&dest.join("tokenizer_config.json"), &tokenizer.config)
}

/// Opens the tensors of a GGUF file under their names in `transformers`.
pub(super) fn read_tensors(path: &Path) -> Result<TensorStore, ImportError> {
    let mut header = Header::read(path)?;
    let head_dim = config::Shape::read(&mut header)?.head_dim;
    tensors::open(&header, head_dim)
}
