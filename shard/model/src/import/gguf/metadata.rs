//! Provides typed access to the metadata of a GGUF file. Each value is removed as it is read, so
//! that settings which nothing has read can be refused.

use crate::import::ImportError;
use crate::import::error::unsupported_file;
use crate::import::file::shortest_decimal;
use anamnesis::{GgufMetadataArray as Array, GgufMetadataValue as Value};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The metadata that has not been read yet.
pub(super) struct Metadata {
    path: PathBuf,
    values: BTreeMap<String, Value>,
}

impl Metadata {
    pub(crate) fn new(path: &Path, values: impl IntoIterator<Item = (String, Value)>) -> Self {
        Self {
            path: path.to_owned(),
            values: values.into_iter().collect(),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns an error whose message is the file's path followed by `problem`.
    pub(crate) fn error(&self, problem: impl Into<String>) -> ImportError {
        unsupported_file(&self.path, problem)
    }

    pub(crate) fn missing(&self, key: &str) -> ImportError {
        self.error(format!("lacks `{key}`; convert the model again"))
    }

    /// Returns the first unread key that begins with `prefix`.
    pub(crate) fn first_unread(&self, prefix: &str) -> Option<&str> {
        let mut keys = self.values.keys().map(String::as_str);
        keys.find(|key| key.starts_with(prefix))
    }

    fn take<T>(
        &mut self,
        key: &str,
        expected: &str,
        convert: impl FnOnce(Value) -> Option<T>,
    ) -> Result<Option<T>, ImportError> {
        let Some(value) = self.values.remove(key) else {
            return Ok(None);
        };
        let wrong_type = || self.error(format!("has a `{key}` that is not {expected}"));
        convert(value).map(Some).ok_or_else(wrong_type)
    }

    fn take_array<T>(
        &mut self,
        key: &str,
        expected: &str,
        convert: impl FnOnce(Array) -> Option<T>,
    ) -> Result<Option<T>, ImportError> {
        self.take(key, expected, |value| match value {
            Value::Array(array) => convert(*array),
            _ => None,
        })
    }

    pub(crate) fn integer(&mut self, key: &str) -> Result<Option<usize>, ImportError> {
        self.take(key, "one integer of at least 0", |value| match value {
            Value::U8(n) => Some(n.into()),
            Value::U16(n) => Some(n.into()),
            Value::U32(n) => n.try_into().ok(),
            Value::U64(n) => n.try_into().ok(),
            Value::I32(n) => n.try_into().ok(),
            Value::I64(n) => n.try_into().ok(),
            _ => None,
        })
    }

    pub(crate) fn number(&mut self, key: &str) -> Result<Option<f64>, ImportError> {
        self.take(key, "a finite number", |value| match value {
            Value::F32(x) if x.is_finite() => Some(shortest_decimal(x)),
            Value::F64(x) if x.is_finite() => Some(x),
            _ => None,
        })
    }

    pub(crate) fn flag(&mut self, key: &str) -> Result<Option<bool>, ImportError> {
        self.take(key, "true or false", |value| match value {
            Value::Bool(flag) => Some(flag),
            _ => None,
        })
    }

    pub(crate) fn string(&mut self, key: &str) -> Result<Option<String>, ImportError> {
        self.take(key, "a string", |value| match value {
            Value::String(text) => Some(text),
            _ => None,
        })
    }

    pub(crate) fn strings(&mut self, key: &str) -> Result<Option<Vec<String>>, ImportError> {
        self.take_array(key, "a list of strings", |array| match array {
            Array::String(list) => Some(list),
            _ => None,
        })
    }

    pub(crate) fn integers(&mut self, key: &str) -> Result<Option<Vec<i32>>, ImportError> {
        self.take_array(key, "a list of 32-bit integers", |array| match array {
            Array::I32(list) => Some(list),
            Array::U32(list) => list.into_iter().map(|n| n.try_into().ok()).collect(),
            _ => None,
        })
    }

    pub(crate) fn numbers(&mut self, key: &str) -> Result<Option<Vec<f32>>, ImportError> {
        self.take_array(key, "a list of 32-bit floats", |array| match array {
            Array::F32(list) => Some(list),
            _ => None,
        })
    }
}
