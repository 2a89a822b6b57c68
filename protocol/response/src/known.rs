//! Provides the model ids that this project computed from published weights. They are trusted as
//! much as the verifier itself, so they need no warning about their registrar.
//!
//! The WebAssembly module for proofs also compiles this file, and has no JSON parser.

use obelysk_protocol::transcript::Digest;
use std::str::FromStr;

/// A JSON list of objects with `preset`, `release`, `source` and `model_id`. A preset's releases are
/// in ascending order.
pub const KNOWN_MODELS: &str = include_str!("../../../configs/known/ids.json");

fn parse_id(digits: &str) -> Option<Digest> {
    let mut id = [0; 32];
    hex::decode_to_slice(digits, &mut id).ok().map(|()| id)
}

/// Returns each preset with one of its ids. The file has only flat objects of plain texts, which a
/// test confirms with a JSON parser.
fn entries() -> impl Iterator<Item = (&'static str, Digest)> {
    KNOWN_MODELS.split('{').filter_map(|entry| {
        let field = |key: &str| entry.split_once(key)?.1.split('"').nth(1);
        Some((field("\"preset\"")?, parse_id(field("\"model_id\"")?)?))
    })
}

/// Whether this is a known id.
#[must_use]
pub fn is_known(model_id: &Digest) -> bool {
    entries().any(|(_, id)| id == *model_id)
}

/// The model that a caller trusts: one id, or the ids that releases give a preset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExpectedModel {
    newest: Digest,
    earlier: Vec<Digest>,
}

/// The text is neither a model id nor a preset.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a model id must be 64 hexadecimal digits, or the name of a known model such as smollm2")]
pub struct UnknownModel;

impl FromStr for ExpectedModel {
    type Err = UnknownModel;

    fn from_str(text: &str) -> Result<Self, UnknownModel> {
        let named = entries().filter(|&(preset, _)| preset == text);
        let mut earlier: Vec<Digest> = named.map(|(_, id)| id).collect();
        let newest = earlier.pop().or_else(|| parse_id(text));
        Ok(Self {
            newest: newest.ok_or(UnknownModel)?,
            earlier,
        })
    }
}

impl From<Digest> for ExpectedModel {
    fn from(newest: Digest) -> Self {
        Self {
            newest,
            earlier: Vec::new(),
        }
    }
}

impl ExpectedModel {
    /// Whether the prover has a choice.
    #[must_use]
    pub fn has_several_ids(&self) -> bool {
        !self.earlier.is_empty()
    }

    /// Returns the id that the prover offers if it is one of this model's, and else the newest.
    #[must_use]
    pub fn select(&self, offered: Option<Digest>) -> Digest {
        let offered = offered.filter(|id| self.earlier.contains(id));
        offered.unwrap_or(self.newest)
    }

    /// Returns the warning for a selected id that is not the newest.
    #[must_use]
    pub fn warning(&self, selected: &Digest) -> Option<&'static str> {
        (*selected != self.newest).then_some(
            "this is the named model as an earlier release registers it, whose answers may differ, \
             and the prover chose between them: give the model id to require one",
        )
    }
}
