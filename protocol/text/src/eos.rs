//! Reads a model's end-of-sequence tokens, and classifies how completions end.

use serde::Serialize;
use serde_json::Value;

/// The files that can define the end-of-sequence tokens. As in `transformers`, the first that does
/// takes precedence.
pub const FILES: [&str; 2] = ["generation_config.json", "config.json"];

/// Returns the end-of-sequence tokens that one of [`FILES`] defines.
pub fn ids(config: &Value) -> Vec<u32> {
    let id = |v: &Value| v.as_u64().and_then(|v| u32::try_from(v).ok());
    match config.get("eos_token_id") {
        Some(Value::Array(list)) => list.iter().filter_map(id).collect(),
        single => single.and_then(id).into_iter().collect(),
    }
}

/// The way a completion ends. A proof shows that each token follows from the previous tokens, but
/// not that generation stopped at the right point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CompletionEnd {
    /// The completion ended naturally: its last token is its first end-of-sequence (EOS) token.
    Ended,
    /// The completion has no EOS token, so it was cut off.
    CutOff,
    /// The completion continues after an EOS token.
    GoesOn,
}

impl CompletionEnd {
    /// Classifies a completion, given the model's EOS tokens.
    pub fn classify(completion: &[u32], eos_ids: &[u32]) -> Self {
        match completion.iter().position(|id| eos_ids.contains(id)) {
            None => Self::CutOff,
            Some(position) if position + 1 == completion.len() => Self::Ended,
            Some(_) => Self::GoesOn,
        }
    }
}
