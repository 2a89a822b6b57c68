//! Converts `tokenizer.json` from format 2.0, which tokenizers 1.0 writes, to format 1.0.
//!
//! Format 2.0 expresses the same pipeline with different components: byte-level encoding is a
//! property of the model instead of the pre-tokenizer, the space marker is inserted before the text
//! is split, and templates refer to special tokens by id. Components that format 1.0 cannot express
//! are rejected by name.

use serde::Deserialize;
use serde_json::{Map, Value, json};
use thiserror::Error;

/// Top-level keys of format 1.0, whose parser fails on any other key.
const V1_KEYS: [&str; 9] = [
    "version",
    "truncation",
    "padding",
    "added_tokens",
    "normalizer",
    "pre_tokenizer",
    "post_processor",
    "decoder",
    "model",
];
/// Hint for a file that cannot be converted to format 1.0.
const ADVICE: &str = "use a revision of the model whose file has version 1.0, or save the \
                      tokenizer with tokenizers 0.x";

type JsonObject = Map<String, Value>;

/// The reason why a file cannot be converted to format 1.0.
#[derive(Debug, Error)]
pub enum ConversionError {
    /// The file has this unknown format version.
    #[error("the file has format version {0}, but only 1.0 and 2.0 are supported; {ADVICE}")]
    Version(String),
    /// The file has a component that format 1.0 lacks.
    #[error("{0} in a file of version 2.0 is not supported; {ADVICE}")]
    Unsupported(#[from] UnsupportedComponent),
    /// The file is not JSON.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// A component that format 1.0 cannot express.
#[derive(Debug, Error)]
pub enum UnsupportedComponent {
    /// A normaliser that runs after the text is split.
    #[error("`piece_normalizer`")]
    PieceNormalizer,
    /// A marker for spaces that the pre-tokenizer does not split at.
    #[error("a marker for spaces with a pre-tokenizer that does not split before it")]
    SpaceMarker,
    /// This post-processor.
    #[error("the post-processor {0}")]
    PostProcessor(Value),
}

#[derive(Deserialize)]
struct Version {
    version: Option<String>,
}

/// Converts a format 2.0 file to format 1.0. Returns `None` if the file is already in format 1.0.
///
/// # Errors
/// Fails on other versions and on unsupported components.
pub fn convert_to_v1(bytes: &[u8]) -> Result<Option<Vec<u8>>, ConversionError> {
    // Leave invalid JSON for the format 1.0 parser to report.
    match serde_json::from_slice(bytes)
        .ok()
        .and_then(|file: Version| file.version)
        .as_deref()
    {
        None | Some("1.0") => return Ok(None),
        Some("2.0") => {}
        Some(other) => return Err(ConversionError::Version(other.to_owned())),
    }
    let mut file: JsonObject = serde_json::from_slice(bytes)?;
    convert(&mut file)?;
    Ok(Some(serde_json::to_vec(&file)?))
}

fn convert(file: &mut JsonObject) -> Result<(), UnsupportedComponent> {
    file.insert("version".into(), "1.0".into());
    if file
        .remove("piece_normalizer")
        .is_some_and(|part| !part.is_null())
    {
        return Err(UnsupportedComponent::PieceNormalizer);
    }
    file.retain(|name, _| V1_KEYS.contains(&name.as_str()));
    convert_metaspace(file)?;
    let mut pre_tokenizer = take_part(file, "pre_tokenizer");
    convert_splits(&mut pre_tokenizer);
    let model = file.get_mut("model").and_then(Value::as_object_mut);
    if model.and_then(|model| model.remove("byte_level")) == Some(Value::Bool(true)) {
        let bytes = json!({ "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": true, "use_regex": false });
        let steps = if pre_tokenizer.is_null() {
            vec![bytes]
        } else {
            vec![pre_tokenizer, bytes]
        };
        pre_tokenizer = json!({ "type": "Sequence", "pretokenizers": steps });
    }
    file.insert("pre_tokenizer".into(), pre_tokenizer);
    let processor = convert_template(take_part(file, "post_processor"))?;
    file.insert("post_processor".into(), processor);
    Ok(())
}

/// Removes a top-level part from the file and returns it.
fn take_part(file: &mut JsonObject, name: &str) -> Value {
    file.remove(name).unwrap_or_default()
}

/// Converts the space marker to a `Metaspace` pre-tokenizer. In format 2.0, the last normalizer
/// inserts the marker and the pre-tokenizer splits at it.
fn convert_metaspace(file: &mut JsonObject) -> Result<(), UnsupportedComponent> {
    let mut normalizer = take_part(file, "normalizer");
    let is_metaspace = |step: &Value| step["type"] == "MetaspaceNormalizer";
    let marker = if is_metaspace(&normalizer) {
        Some(normalizer.take())
    } else {
        let steps = normalizer
            .get_mut("normalizers")
            .and_then(Value::as_array_mut);
        steps.and_then(|steps| steps.pop_if(|last| is_metaspace(last)))
    };
    file.insert("normalizer".into(), normalizer);
    let Some(marker) = marker else { return Ok(()) };
    let pre_tokenizer = take_part(file, "pre_tokenizer");
    let splits_at_marker = pre_tokenizer["pattern"]["String"] == marker["replacement"]
        && pre_tokenizer["behavior"] == "MergedWithNext";
    if !pre_tokenizer.is_null() && !splits_at_marker {
        return Err(UnsupportedComponent::SpaceMarker);
    }
    let replacement = &marker["replacement"];
    let scheme = &marker["prepend"];
    let metaspace = json!({ "type": "Metaspace", "replacement": replacement, "prepend_scheme": scheme, "split": splits_at_marker });
    let converted = match marker["drop_whitespace"].as_bool() {
        Some(true) => {
            json!({ "type": "Sequence", "pretokenizers": [{ "type": "WhitespaceSplit" }, metaspace] })
        }
        _ => metaspace,
    };
    file.insert("pre_tokenizer".into(), converted);
    Ok(())
}

/// Converts `Split` steps: turns regex patterns into plain strings, and writes out the defaults
/// that format 1.0 requires.
fn convert_splits(step: &mut Value) {
    if let Some(steps) = step.get_mut("pretokenizers").and_then(Value::as_array_mut) {
        steps.iter_mut().for_each(convert_splits);
    }
    let Some(step) = step
        .as_object_mut()
        .filter(|step| step.get("type").is_some_and(|kind| kind == "Split"))
    else {
        return;
    };
    if let Some(regex) = step
        .get_mut("pattern")
        .and_then(|pattern| pattern.get_mut("Regex"))
        && let Some(text) = regex.get("pattern").cloned()
    {
        *regex = text;
    }
    step.entry("behavior").or_insert("Isolated".into());
    step.entry("invert").or_insert(false.into());
}

/// Converts the post-processor's template to refer to special tokens by name instead of by id.
fn convert_template(processor: Value) -> Result<Value, UnsupportedComponent> {
    if processor.is_null() {
        return Ok(processor);
    }
    if processor["type"] != "TemplateProcessing" {
        return Err(UnsupportedComponent::PostProcessor(
            processor["type"].clone(),
        ));
    }
    let mut special = Map::new();
    let mut convert_pieces = |name: &str| -> Vec<Value> {
        let piece = |piece: &Value| {
            let type_id = piece["type_id"].as_u64().unwrap_or(0);
            let Some(ids) = piece["ids"].as_array() else {
                return json!({ "Sequence": { "id": piece["seq"], "type_id": type_id } });
            };
            let name = piece["ids"].to_string();
            special.insert(
                name.clone(),
                json!({ "id": name, "ids": ids, "tokens": vec![&name; ids.len()] }),
            );
            json!({ "SpecialToken": { "id": name, "type_id": type_id } })
        };
        processor[name]
            .as_array()
            .into_iter()
            .flatten()
            .map(piece)
            .collect()
    };
    let single = convert_pieces("single");
    let pair = convert_pieces("pair");
    Ok(
        json!({ "type": "TemplateProcessing", "single": single, "pair": pair, "special_tokens": special }),
    )
}
