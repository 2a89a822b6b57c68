//! Defines the level of a response: the rules under which it was made, and by which it is verified.
//!
//! Servers answer only at the newest level. The others are for stored responses and logs.
//! Code asks one of the level's questions, such as [`VerifierLevel::has_grammar_2`], so that this
//! file lists what each level adds.

use super::conversation::has_malformed_call;
use super::decoding::parameter_names;
use super::error::RequestError;
use super::fields::Fields;
use super::parameters::{Fallback, Parameter};
use super::response_format::{self, VLLM_PARAMETERS};
use super::token_choices;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::fmt;
use std::str::FromStr;

/// The field in which a request, and a response's `obelysk`, name a level.
pub const OLDEST_VERIFIER: &str = "oldest_verifier";

/// The rules under which a response was made, named after the release that introduced them. Later
/// levels are greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "&str")]
#[non_exhaustive]
pub enum VerifierLevel {
    /// Level 0.2.0.
    V0_2_0,
    /// Level 0.2.1. A stored response that names no level has this one, or the one before.
    #[default]
    V0_2_1,
    /// Level 0.2.2.
    V0_2_2,
}

/// The error for a text that names no level of this release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be one of {}", VerifierLevel::ALL.map(VerifierLevel::as_str).join(", "))]
#[non_exhaustive]
pub struct UnknownLevel;

impl VerifierLevel {
    /// All levels, oldest first.
    pub const ALL: [Self; 3] = [Self::V0_2_0, Self::V0_2_1, Self::V0_2_2];
    /// The level of this release.
    pub const NEWEST: Self = Self::ALL[Self::ALL.len() - 1];

    /// Returns the release's version.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::V0_2_0 => "0.2.0",
            Self::V0_2_1 => "0.2.1",
            Self::V0_2_2 => "0.2.2",
        }
    }

    /// Whether schemas and strict tools follow grammar 2.
    #[must_use]
    pub fn has_grammar_2(self) -> bool {
        self >= Self::V0_2_1
    }

    /// Whether all options of a decoding and all constraints are obeyed, also together.
    #[must_use]
    pub(crate) fn composes_options(self) -> bool {
        self >= Self::V0_2_2
    }

    /// Whether a request without a temperature gets the server's default sampling.
    #[must_use]
    pub(crate) fn has_default_sampling(self) -> bool {
        self >= Self::V0_2_2
    }

    /// Whether a prompt has the bytes of earlier calls' arguments, and the keys of tools' schemas in
    /// the request's order.
    #[must_use]
    pub(crate) fn keeps_written_json(self) -> bool {
        self >= Self::V0_2_2
    }

    /// Whether a call's id derives from the answer, instead of from the response's id.
    #[must_use]
    pub(crate) fn derives_call_ids(self) -> bool {
        self >= Self::V0_2_2
    }

    /// Whether a call begins with its name, so that its arguments can be sent as they are written.
    #[must_use]
    pub(crate) fn streams_arguments(self) -> bool {
        self >= Self::V0_2_2
    }

    /// Whether a chat's choice names the stop sequence that ended it.
    #[must_use]
    pub(crate) fn names_stop_sequence(self) -> bool {
        self >= Self::V0_2_2
    }

    /// Whether `reasoning_effort` reaches the chat template, also as the other APIs state it.
    #[must_use]
    pub(crate) fn obeys_reasoning(self) -> bool {
        self >= Self::V0_2_2
    }

    /// Whether a prompt has every message, with control tokens as text, or the request is refused.
    #[must_use]
    pub(crate) fn keeps_whole_request(self) -> bool {
        self >= Self::V0_2_2
    }

    /// Whether a response has the same empty texts and lists from every server.
    #[must_use]
    pub(crate) fn has_exact_form(self) -> bool {
        self >= Self::V0_2_2
    }

    /// Whether responses and receipts name the level.
    #[must_use]
    pub fn is_announced(self) -> bool {
        self >= Self::V0_2_2
    }

    /// Checks that a server answers at this level, which a request or a setting has named.
    ///
    /// # Errors
    /// It is not the newest.
    pub fn check_served(self) -> Result<(), RequestError> {
        if self == Self::NEWEST {
            return Ok(());
        }
        let text = format!(
            "`{OLDEST_VERIFIER}` cannot be {self}, which drops parts of a request: remove it, and \
             use a verifier of release {} or later",
            Self::NEWEST
        );
        let code = "unsupported_value";
        Err(RequestError::invalid_field(code, OLDEST_VERIFIER, text))
    }

    /// Consumes the level that a request names.
    pub(super) fn take(fields: &mut Fields) -> Result<Option<Self>, RequestError> {
        let named: Option<String> = fields.take(OLDEST_VERIFIER, "a version, as a text")?;
        let unknown =
            |error: UnknownLevel| RequestError::invalid_value(OLDEST_VERIFIER, &error.to_string());
        named.map(|name| name.parse().map_err(unknown)).transpose()
    }

    /// Makes a translated request name at least this level, which its `parameter` needs.
    pub(super) fn require(self, fields: &mut Fields, parameter: &str) -> Result<(), RequestError> {
        let named = Self::take(fields)?;
        let level = self.required_by(parameter, named)?;
        fields.set(OLDEST_VERIFIER, named.unwrap_or(level).into());
        Ok(())
    }

    /// Returns the level for a request that needs `self`, because lower levels refuse its `parameter`.
    /// It is an error if the request names a lower level.
    pub(super) fn required_by(
        self,
        parameter: &str,
        named: Option<Self>,
    ) -> Result<Self, RequestError> {
        let Some(named) = named.filter(|&named| named < self) else {
            return Ok(self);
        };
        let text = format!(
            "the verifier of release {named} cannot check this `{parameter}`: remove it, or set \
             `{OLDEST_VERIFIER}` to {self}"
        );
        Err(RequestError::invalid_field(
            "unsupported_value",
            parameter,
            text,
        ))
    }
}

/// Returns a parameter for which level 0.2.1 refuses the request, and that higher levels obey.
pub(super) fn refused_by_0_2_1(fields: &Fields, strict_parameters: bool) -> Option<&'static str> {
    let is_refused = |name: &&str| {
        let parameter = Parameter::named(name).filter(|_| fields.effective(name).is_some());
        parameter.is_some_and(|parameter| matches!(parameter.fallback, Fallback::Refuse(_)))
    };
    let beside_schema = response_format::has_format(fields).then_some("logprobs");
    let unless_skipped = VLLM_PARAMETERS.into_iter().filter(|_| strict_parameters);
    // That level does not know this one, and an answer without it would be of no use.
    let names = parameter_names().chain([token_choices::NAME]);
    let mut names = names.chain(beside_schema).chain(unless_skipped);
    let is_malformed = fields.has_lone_surrogate || has_malformed_call(fields);
    names
        .find(is_refused)
        .or(is_malformed.then_some("messages"))
}

impl fmt::Display for VerifierLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for VerifierLevel {
    type Err = UnknownLevel;

    fn from_str(text: &str) -> Result<Self, UnknownLevel> {
        let mut all = Self::ALL.into_iter();
        all.find(|level| level.as_str() == text).ok_or(UnknownLevel)
    }
}

impl TryFrom<String> for VerifierLevel {
    type Error = UnknownLevel;

    fn try_from(text: String) -> Result<Self, UnknownLevel> {
        text.parse()
    }
}

impl From<VerifierLevel> for &str {
    fn from(level: VerifierLevel) -> Self {
        level.as_str()
    }
}

impl From<VerifierLevel> for Value {
    fn from(level: VerifierLevel) -> Self {
        level.as_str().into()
    }
}
