//! Reads vLLM's parameters that decide at which tokens an answer ends, and which tokens it may have.

use super::abilities::Abilities;
use super::decoding::AnswerDecoding;
use super::error::RequestError;
use super::fields::Fields;
use super::parameters::Parameter;
use crate::schema::{Constraint, TokenFilter};
use obelysk_protocol::circuit::lists::MAX_LONG_MASKED_TOKENS;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

const IGNORE_EOS: &str = "ignore_eos";
const STOP_TOKEN_IDS: &str = "stop_token_ids";
const MIN_TOKENS: &str = "min_tokens";
const ALLOWED_TOKEN_IDS: &str = "allowed_token_ids";
/// The names of these parameters.
pub const TOKEN_LIMITS: [&str; 4] = [IGNORE_EOS, STOP_TOKEN_IDS, MIN_TOKENS, ALLOWED_TOKEN_IDS];
/// Maximum number of ids in either list. The log has a copy for each answer.
const MAX_IDS: usize = 1024;

/// A request's changes to the tokens that end an answer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EndTokens {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    ignore_eos: bool,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    stop_token_ids: BTreeSet<u32>,
}

impl EndTokens {
    /// Whether an answer ends at exactly the model's end-of-sequence tokens.
    #[must_use]
    pub fn are_the_models(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the tokens that end an answer of a model with these end-of-sequence tokens.
    #[must_use]
    pub fn ids(&self, eos_ids: &[u32]) -> Vec<u32> {
        let kept = eos_ids.iter().filter(|_| !self.ignore_eos);
        kept.chain(&self.stop_token_ids).copied().collect()
    }

    /// Returns the name of the first parameter in which these differ.
    #[must_use]
    pub fn first_difference(&self, other: &Self) -> Option<&'static str> {
        match self.ignore_eos == other.ignore_eos {
            true => (self != other).then_some(STOP_TOKEN_IDS),
            false => Some(IGNORE_EOS),
        }
    }
}

/// The other parts of a request with which these parameters can conflict.
#[derive(Clone, Copy)]
pub(super) struct Beside {
    pub has_strict_tools: bool,
    pub has_stops: bool,
}

/// Those of the parameters that a request has, unless they are neutral.
pub(super) struct TokenLimits(BTreeMap<&'static str, Value>);

impl TokenLimits {
    pub fn of(fields: &Fields) -> Self {
        let given = |name| {
            let mut value = fields.effective(name)?.clone();
            // This makes 4.0 an integer. An invalid value fails when it is read.
            let _ = Parameter::named(name)?.check(&mut value);
            Some((name, value))
        };
        Self(TOKEN_LIMITS.into_iter().filter_map(given).collect())
    }

    /// Adds the parameters that the model can obey to `decoding`, and returns their names. After an
    /// error, `decoding` is unchanged.
    pub fn apply(
        &self,
        decoding: &mut AnswerDecoding,
        abilities: Abilities,
        beside: Beside,
    ) -> Result<Vec<&'static str>, RequestError> {
        let can_mask = abilities.can_constrain && abilities.can_compose;
        let needs_masks = |name: &str| [MIN_TOKENS, ALLOWED_TOKEN_IDS].contains(&name);
        let can_obey = |name: &&str| abilities.can_limit_tokens && (can_mask || !needs_masks(name));
        let obeyed: Vec<_> = self.0.keys().copied().filter(can_obey).collect();
        for &name in &obeyed {
            let has_grammar = decoding.constraint.is_some() || beside.has_strict_tools;
            let other = match name {
                STOP_TOKEN_IDS => continue,
                _ if has_grammar => "structured output, strict tools or `token_choices`",
                MIN_TOKENS if beside.has_stops => "`stop`",
                _ if needs_masks(name) && decoding.scores_prompt => "both `echo` and `logprobs`",
                _ => continue,
            };
            let problem = format!("cannot be combined with {other}");
            return Err(RequestError::invalid_value(name, &problem));
        }
        if obeyed.is_empty() {
            return Ok(obeyed);
        }
        let ends = EndTokens {
            ignore_eos: self
                .read(IGNORE_EOS, "true or false", |_| true)?
                .unwrap_or_default(),
            stop_token_ids: self.ids(STOP_TOKEN_IDS)?,
        };
        if obeyed.iter().any(|name| needs_masks(name)) {
            let count = format!("a number of tokens up to {MAX_LONG_MASKED_TOKENS}");
            let fits = |&tokens: &usize| tokens <= MAX_LONG_MASKED_TOKENS;
            let min_tokens = self.read(MIN_TOKENS, &count, fits)?.unwrap_or(0);
            let allowed = self.ids(ALLOWED_TOKEN_IDS)?;
            let filter = TokenFilter::new(allowed, min_tokens, &ends.stop_token_ids);
            decoding.constraint = Some(Constraint::of_filter(filter));
        }
        decoding.ends = ends;
        Ok(obeyed)
    }

    fn ids(&self, name: &str) -> Result<BTreeSet<u32>, RequestError> {
        let list = format!("a list of 1 to {MAX_IDS} token ids");
        let fits = |ids: &BTreeSet<u32>| (1..=MAX_IDS).contains(&ids.len());
        Ok(self.read(name, &list, fits)?.unwrap_or_default())
    }

    fn read<T: for<'de> Deserialize<'de>>(
        &self,
        name: &str,
        expected: &str,
        is_valid: impl Fn(&T) -> bool,
    ) -> Result<Option<T>, RequestError> {
        let invalid = || RequestError::invalid_value(name, &format!("must be {expected}"));
        let parse = |value| {
            T::deserialize(value)
                .ok()
                .filter(is_valid)
                .ok_or_else(invalid)
        };
        self.0.get(name).map(parse).transpose()
    }
}
