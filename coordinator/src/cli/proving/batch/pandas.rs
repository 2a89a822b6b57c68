//! Parses batches that are a single JSON object, in the layouts of pandas' `to_json` and `to_dict`.
//! The `records` and `values` layouts are plain arrays, which the parent module handles.

use super::{is_input_key, is_unsupported_key};
use indexmap::IndexMap;
use serde_json::{Map, Value};

/// Returns at most `limit` rows of a data frame or series, in file order. `object` is the parsed
/// form of `text`. Returns `None` if it is a single request.
pub(crate) fn parse_rows(
    text: &str,
    object: &Map<String, Value>,
    limit: usize,
) -> Option<Vec<Value>> {
    if let Some((_, inputs)) = object.iter().find(|(key, _)| is_input_key(key)) {
        return match inputs {
            Value::Object(_) => parse_columns_layout(text, limit),
            Value::Array(_) => parse_list_layout(object, limit),
            _ => None,
        };
    }
    if let Some(Value::Array(data)) = object.get("data") {
        // No row would get a key beside them. As a single request, the object gives the right error.
        if object.iter().any(|(key, it)| is_unsupported_key(key, it)) {
            return None;
        }
        // The `split` layout lists the column names separately. The `table` layout, and `split` for
        // a series, have complete requests in `data`.
        let names = object.get("columns").and_then(Value::as_array);
        let row = |row: &Value| match (names, row) {
            (Some(names), Value::Array(cells)) if cells.len() == names.len() => {
                let name = |name: &Value| {
                    name.as_str()
                        .map_or_else(|| name.to_string(), str::to_owned)
                };
                names.iter().map(name).zip(cells.iter().cloned()).collect()
            }
            _ => row.clone(),
        };
        return Some(data.iter().take(limit).map(row).collect());
    }
    // The `index` layout maps each label to a row. A series maps labels to strings, so only numeric
    // labels distinguish it from a request with a misspelt key.
    let is_frame = object.values().all(Value::is_object);
    let is_series = object.keys().all(|label| label.parse::<i64>().is_ok());
    let by_label: IndexMap<String, Value> =
        (is_frame || is_series).then(|| serde_json::from_str(text).ok())??;
    Some(by_label.into_values().take(limit).collect())
}

/// Parses the default `columns` layout: `{"prompt": {"0": "a", "1": "b"}}`.
fn parse_columns_layout(text: &str, limit: usize) -> Option<Vec<Value>> {
    let columns: IndexMap<String, IndexMap<String, Value>> = serde_json::from_str(text).ok()?;
    let mut rows: IndexMap<String, Map<String, Value>> = IndexMap::new();
    for (name, cells) in columns {
        for (label, cell) in cells.into_iter().take(limit) {
            rows.entry(label).or_default().insert(name.clone(), cell);
        }
    }
    Some(rows.into_values().map(Value::Object).collect())
}

/// Parses the `list` layout: `{"prompt": ["a", "b"]}`. A list under `ids` or `messages` is a single
/// request instead.
fn parse_list_layout(object: &Map<String, Value>, limit: usize) -> Option<Vec<Value>> {
    let prompts = object
        .iter()
        .find(|(key, _)| key.eq_ignore_ascii_case("prompt"))?
        .1
        .as_array()?;
    let is_table = object.values().all(|column| {
        column
            .as_array()
            .is_some_and(|cells| cells.len() == prompts.len())
    });
    let row = |index: usize| {
        object
            .iter()
            .map(|(name, column)| (name.clone(), column[index].clone()))
            .collect()
    };
    is_table.then(|| (0..prompts.len()).take(limit).map(row).collect())
}
