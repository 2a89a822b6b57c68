//! Reads the small files of a model folder, with errors that name them.

use crate::error::{ImportError, detect_wrong_format};
use serde_json::{Map, Value};
use std::path::Path;

const PYTHON_JSON: &str = "not JSON that verifiers can read, because it has Python's `Infinity` or \
                           `NaN`; remove that setting, or save the model again with transformers 5";

pub(crate) fn read_file(path: &Path) -> Result<Vec<u8>, ImportError> {
    std::fs::read(path).map_err(|source| ImportError::File {
        path: path.to_owned(),
        source,
    })
}

/// Reads a JSON file. If the file is in another known format, the error names that format.
///
/// # Errors
/// Fails if the file cannot be read or does not parse as a `T`.
pub fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> Result<T, ImportError> {
    let bytes = read_file(path)?;
    let wrong_format =
        || detect_wrong_format(&bytes).or_else(|| parse_python_json(&bytes).map(|_| PYTHON_JSON));
    serde_json::from_slice(&bytes).map_err(|source| match wrong_format() {
        Some(found) => ImportError::Disguised {
            path: path.to_owned(),
            found,
        },
        None => ImportError::Json {
            path: path.to_owned(),
            source,
        },
    })
}

/// Parses an object that has `Infinity` or `NaN`, which Python writes although JSON lacks them. They
/// become zero. Returns `None` for any other text.
pub(crate) fn parse_python_json(bytes: &[u8]) -> Option<Map<String, Value>> {
    if serde_json::from_slice::<Value>(bytes).is_ok() {
        return None;
    }
    let text = std::str::from_utf8(bytes).ok()?;
    serde_json::from_str(&text.replace("Infinity", "0").replace("NaN", "0")).ok()
}
