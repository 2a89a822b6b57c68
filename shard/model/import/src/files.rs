//! Reads the small files of a model folder, with errors that name them.

use crate::error::{ImportError, detect_wrong_format};
use std::path::Path;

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
    serde_json::from_slice(&bytes).map_err(|source| match detect_wrong_format(&bytes) {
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
