//! Provides typed access to the fields of a `config.json`, or of an object in it. Each field is
//! removed as it is read.
//!
//! Fields that are never read are ignored, as in `transformers`, because publishers and trainers
//! keep their own notes in these files. Reading a field with an unsupported type or value gives an
//! error that names the file, the field and the value.

use super::ImportError;
use super::config::MAX_DIMENSION;
use super::error::unsupported_file;
use super::files::{parse_python_json, read_file, read_json};
use serde_json::{Map, Value};
use std::path::{Path, PathBuf};

/// Maximum number of characters of a value that an error quotes. Some fields are lists with an
/// entry for every token.
const MAX_QUOTED_CHARS: usize = 120;

/// The fields of a JSON object that have not been read yet.
pub(super) struct Fields {
    file: PathBuf,
    /// Dotted path of this object in the file, which errors put before a field's name.
    prefix: String,
    map: Map<String, Value>,
    /// The settings that were refused so far, for [`Self::read_all`].
    refusals: Vec<ImportError>,
}

impl Fields {
    /// Reads the fields of a JSON file.
    pub(super) fn read(file: &Path) -> Result<Self, ImportError> {
        Ok(Self {
            file: file.to_owned(),
            prefix: String::new(),
            refusals: Vec::new(),
            map: read_json(file)?,
        })
    }

    /// Reads a file that only Python takes for JSON. The fields serve only to explain a refusal.
    pub(super) fn read_python_json(file: &Path) -> Option<Self> {
        Some(Self {
            file: file.to_owned(),
            prefix: String::new(),
            refusals: Vec::new(),
            map: parse_python_json(&read_file(file).ok()?)?,
        })
    }

    /// Like [`Self::read`], but returns no fields if the file does not exist.
    pub(super) fn read_if_exists(file: &Path) -> Result<Self, ImportError> {
        if file.is_file() {
            return Self::read(file);
        }
        Ok(Self {
            file: file.to_owned(),
            prefix: String::new(),
            refusals: Vec::new(),
            map: Map::new(),
        })
    }

    /// Returns the path of the file.
    pub(super) fn file(&self) -> &Path {
        &self.file
    }

    /// Returns whether there are no unread fields.
    pub(super) fn is_empty(&self) -> bool {
        self.map.is_empty()
    }

    /// Takes the value of a field. `null` counts as absent.
    pub(super) fn take(&mut self, name: &str) -> Option<Value> {
        self.map.remove(name).filter(|v| !v.is_null())
    }

    /// Returns whether the field is present, even if it is `null`.
    pub(super) fn has(&self, name: &str) -> bool {
        self.map.contains_key(name)
    }

    /// Returns the value of a field without taking it. An absent field is `null`.
    pub(super) fn peek(&self, name: &str) -> &Value {
        self.map.get(name).unwrap_or(&Value::Null)
    }

    /// Adds or replaces a field.
    pub(super) fn set(&mut self, name: &str, value: Value) {
        self.map.insert(name.to_owned(), value);
    }

    /// Sets a field that is absent or `null`.
    pub(super) fn set_default(&mut self, name: &str, value: Value) {
        if self.peek(name).is_null() {
            self.set(name, value);
        }
    }

    /// Returns the names of the unread fields.
    pub(super) fn names(&self) -> Vec<String> {
        self.map.keys().cloned().collect()
    }

    /// Takes a field that is an object.
    pub(super) fn take_object(&mut self, name: &str) -> Result<Option<Self>, ImportError> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::Object(map)) => Ok(Some(Self {
                file: self.file.clone(),
                prefix: format!("{}{name}.", self.prefix),
                map,
                refusals: Vec::new(),
            })),
            Some(other) => Err(self.unsupported_error(name, &other, "an object or null")),
        }
    }

    /// Takes a positive integer of at most `limit`.
    pub(super) fn take_size(
        &mut self,
        name: &str,
        limit: usize,
    ) -> Result<Option<usize>, ImportError> {
        let Some(value) = self.take(name) else {
            return Ok(None);
        };
        match value
            .as_u64()
            .and_then(|n| usize::try_from(n).ok())
            .filter(|n| (1..=limit).contains(n))
        {
            Some(n) => Ok(Some(n)),
            None => Err(self.unsupported_error(
                name,
                &value,
                "a positive integer within the supported limit",
            )),
        }
    }

    /// Like [`Self::take_size`], but returns `default` if the field is absent. `null` is an error.
    pub(super) fn take_size_or(
        &mut self,
        name: &str,
        limit: usize,
        default: usize,
    ) -> Result<usize, ImportError> {
        let is_present = self.has(name);
        match self.take_size(name, limit)? {
            Some(n) => Ok(n),
            None if is_present => Err(self.missing_error(name, "a positive integer")),
            None => Ok(default),
        }
    }

    /// Takes a positive finite number.
    pub(super) fn take_positive(&mut self, name: &str) -> Result<Option<f64>, ImportError> {
        let Some(value) = self.take(name) else {
            return Ok(None);
        };
        match value.as_f64().filter(|n| n.is_finite() && *n > 0.0) {
            Some(n) => Ok(Some(n)),
            None => Err(self.unsupported_error(name, &value, "a positive number")),
        }
    }

    /// Takes a number of layers or channels, which may be zero.
    pub(super) fn take_count(&mut self, name: &str, default: usize) -> Result<usize, ImportError> {
        let Some(value) = self.take(name) else {
            return Ok(default);
        };
        let count = value.as_u64().filter(|&n| n <= MAX_DIMENSION as u64);
        count
            .map(|n| n as usize)
            .ok_or_else(|| self.unsupported_error(name, &value, "an integer from 0 to 2^27"))
    }

    /// Takes a factor that is folded into weights, and is 1 by default. Its limits keep them within
    /// the range of an f32.
    pub(super) fn take_multiplier(&mut self, name: &str) -> Result<f64, ImportError> {
        let value = self.take_positive(name)?.unwrap_or(1.0);
        if !(1e-6..=1e6).contains(&value) {
            return Err(self.unsupported_error(name, &value.into(), "a number from 1e-6 to 1e6"));
        }
        Ok(value)
    }

    /// Takes a list of layer indices.
    pub(super) fn take_layers(&mut self, name: &str) -> Result<Option<Vec<usize>>, ImportError> {
        let list = self.take(name).unwrap_or_default();
        serde_json::from_value(list.clone())
            .map_err(|_| self.unsupported_error(name, &list, "a list of layer indices"))
    }

    /// Takes a list with one of two `kinds` for each layer, and returns which have the second.
    pub(super) fn take_layer_kinds(
        &mut self,
        name: &str,
        layers: usize,
        kinds: [&str; 2],
        supported: &'static str,
    ) -> Result<Option<Vec<bool>>, ImportError> {
        let Some(list) = self.take_strings(name)? else {
            return Ok(None);
        };
        if list.len() != layers || list.iter().any(|kind| !kinds.contains(&kind.as_str())) {
            self.refuse(name, &list.into(), supported);
            return Ok(None);
        }
        Ok(Some(list.iter().map(|kind| kind == kinds[1]).collect()))
    }

    /// Takes a norm's epsilon, which must be in (0, 1).
    pub(super) fn take_epsilon(&mut self, name: &str, default: f64) -> Result<f64, ImportError> {
        let eps = self.take_positive(name)?.unwrap_or(default);
        if eps < 1.0 {
            Ok(eps)
        } else {
            Err(self.unsupported_error(name, &eps.into(), "a number in (0, 1)"))
        }
    }

    pub(super) fn take_flag(&mut self, name: &str, default: bool) -> Result<bool, ImportError> {
        match self.take(name) {
            None => Ok(default),
            Some(Value::Bool(b)) => Ok(b),
            Some(other) => Err(self.unsupported_error(name, &other, "true or false")),
        }
    }

    pub(super) fn take_string(&mut self, name: &str) -> Result<Option<String>, ImportError> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::String(s)) => Ok(Some(s)),
            Some(other) => Err(self.unsupported_error(name, &other, "a string")),
        }
    }

    /// Takes a list of strings.
    pub(super) fn take_strings(&mut self, name: &str) -> Result<Option<Vec<String>>, ImportError> {
        let Some(value) = self.take(name) else {
            return Ok(None);
        };
        match serde_json::from_value(value.clone()) {
            Ok(list) => Ok(Some(list)),
            Err(_) => Err(self.unsupported_error(name, &value, "a list of strings")),
        }
    }

    /// Takes a list of positive finite numbers.
    pub(super) fn take_numbers(&mut self, name: &str) -> Result<Option<Vec<f64>>, ImportError> {
        let Some(value) = self.take(name) else {
            return Ok(None);
        };
        let list: Option<Vec<f64>> = serde_json::from_value(value.clone()).ok();
        match list.filter(|l| l.iter().all(|n| n.is_finite() && *n > 0.0)) {
            Some(list) => Ok(Some(list)),
            None => Err(self.unsupported_error(name, &value, "a list of positive numbers")),
        }
    }

    /// Takes one token id or a list of token ids. Returns an empty list if the field is absent.
    pub(super) fn take_token_ids(&mut self, name: &str) -> Result<Vec<u32>, ImportError> {
        let Some(value) = self.take(name) else {
            return Ok(Vec::new());
        };
        let list = if value.is_array() {
            value.clone()
        } else {
            Value::Array(vec![value.clone()])
        };
        serde_json::from_value(list)
            .map_err(|_| self.unsupported_error(name, &value, "a token id or a list of token ids"))
    }

    /// Rejects the field if it is present with a value other than `expected`.
    pub(super) fn require_if_present(
        &mut self,
        name: &str,
        expected: &Value,
        supported: &'static str,
    ) -> Result<(), ImportError> {
        match self.take(name) {
            // Numbers are compared as floats, so that 1 equals 1.0. NaN makes that comparison
            // unequal if `expected` is not a number.
            Some(value)
                if value != *expected && value.as_f64() != expected.as_f64().or(Some(f64::NAN)) =>
            {
                Err(self.unsupported_error(name, &value, supported))
            }
            _ => Ok(()),
        }
    }

    /// Runs `read`, and fails with everything that it refused, so that a user learns it all at once.
    /// [`Self::defer`], [`Self::require`] and [`Self::refuse`] take effect only through this call,
    /// and so must not be used on a nested object.
    pub(super) fn read_all<T>(
        mut self,
        read: impl FnOnce(&mut Self) -> Result<T, ImportError>,
    ) -> Result<T, ImportError> {
        let result = read(&mut self);
        if self.refusals.is_empty() {
            return result;
        }
        self.refusals.extend(result.err());
        if self.refusals.len() == 1 {
            return Err(self.refusals.remove(0));
        }
        let file = self.file.display().to_string();
        let mut problems = format!("has {} unsupported settings:", self.refusals.len());
        for refusal in &self.refusals {
            problems += "\n- ";
            problems += refusal
                .to_string()
                .trim_start_matches(&file)
                .trim_start_matches([':', ' ']);
        }
        Err(unsupported_file(&self.file, problems))
    }

    /// Records an error for [`Self::read_all`], so that reading can continue.
    pub(super) fn defer<T>(&mut self, result: Result<T, ImportError>) -> Option<T> {
        result.map_err(|error| self.refusals.push(error)).ok()
    }

    /// Like [`Self::require_if_present`], but defers the error.
    pub(super) fn require(&mut self, name: &str, expected: &Value, supported: &'static str) {
        let result = self.require_if_present(name, expected, supported);
        self.defer(result);
    }

    /// Defers an [`Self::unsupported_error`].
    pub(super) fn refuse(&mut self, name: &str, value: &Value, supported: &'static str) {
        self.refusals
            .push(self.unsupported_error(name, value, supported));
    }

    /// Builds the error for a field with an unsupported value. `supported` describes the valid
    /// values.
    pub(super) fn unsupported_error(
        &self,
        name: &str,
        value: &Value,
        supported: &'static str,
    ) -> ImportError {
        // Show strings without their JSON quotes, because the message adds its own, unless those are
        // the fault.
        let is_quoted_value =
            |text: &str| matches!(text.parse(), Ok(Value::Number(_) | Value::Bool(_)));
        let (mut text, supported) = match value.as_str() {
            Some(text) if is_quoted_value(text) => {
                (value.to_string(), "it without quotation marks")
            }
            Some(text) => (text.to_owned(), supported),
            None => (value.to_string(), supported),
        };
        if let Some((end, _)) = text.char_indices().nth(MAX_QUOTED_CHARS) {
            text.truncate(end);
            text.push('…');
        }
        ImportError::Setting {
            file: self.file.clone(),
            setting: format!("{}{name}", self.prefix),
            value: text,
            supported,
        }
    }

    pub(super) fn missing_error(&self, name: &str, supported: &'static str) -> ImportError {
        self.unsupported_error(name, &Value::from("absent"), supported)
    }
}
