//! Describes how an answer is decoded, for requests, the log and audits alike, and converts that to
//! and from JSON.

use super::token_limits::EndTokens;
use crate::schema::Constraint;
use obelysk_protocol::circuit::decoding::{Decoding, DecodingOption};
use obelysk_protocol::circuit::{Sampling, Sequence};
use serde::de::Error as _;
use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value, json};

/// The parameter with the amounts that are added to logits.
pub(super) const LOGIT_BIAS: &str = "logit_bias";

/// Everything that decides an answer's tokens, and that its proof states about them. The default is
/// a greedy answer of Obelysk's own engine.
///
/// Its JSON has no temperature and no seed, which the log keeps in an answer's line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct AnswerDecoding {
    /// The name of the floating-point engine that generates, unless Obelysk's own does.
    pub upstream: Option<String>,
    /// The parameters that are obeyed.
    pub parameters: Decoding,
    /// Whether the client also receives the log-probabilities of the prompt's tokens.
    pub scores_prompt: bool,
    /// The rules that the answer follows. A request has all of them once it is constrained.
    pub constraint: Option<Constraint>,
    /// The tokens that end the answer. Its proof does not depend on them.
    pub ends: EndTokens,
}

impl AnswerDecoding {
    /// Whether a log needs no more than the answer's temperature and seed.
    #[must_use]
    pub fn is_default(&self) -> bool {
        self.is_plain() && self.ends.are_the_models()
    }

    /// Whether the answer's proof needs no lists of tokens.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.upstream.is_none()
            && self.parameters.is_plain()
            && !self.scores_prompt
            && self.constraint.is_none()
    }

    /// Whether the answer needs level 0.2.2, however short it is.
    #[must_use]
    pub fn needs_new_verifier(&self) -> bool {
        let is_new = |constraint: &Constraint| {
            let is_text = constraint.has_content() && constraint.schema().is_empty();
            is_text || !self.parameters.is_plain()
        };
        self.parameters.needs_bounds(false) || self.constraint.as_ref().is_some_and(is_new)
    }

    /// Returns the parameters with one answer's temperature and seed.
    #[must_use]
    pub fn sampled(&self, sampling: Option<Sampling>) -> Decoding {
        self.parameters.clone().with_sampling(sampling)
    }

    /// Returns what the answers with different seeds have in common, and may share a proof with.
    #[must_use]
    pub fn without_sampling(self) -> Self {
        Self {
            parameters: self.parameters.with_sampling(None),
            ..self
        }
    }

    /// Returns only what determines the tokens, which is all that an audit proves.
    #[must_use]
    pub fn without_logprobs(self) -> Self {
        Self {
            parameters: self.parameters.with_top_logprobs(None),
            scores_prompt: false,
            ..self
        }
    }

    /// Returns the sequence that the proof of an answer states. Only a completion has
    /// log-probabilities, so a scored prompt becomes part of it, except for its first token.
    #[must_use]
    pub const fn proved_sequence(&self, logged: Sequence) -> Sequence {
        if !self.scores_prompt {
            return logged;
        }
        Sequence {
            prompt: 1,
            completion: (logged.prompt + logged.completion).saturating_sub(1),
            sampling: logged.sampling,
        }
    }
}

impl From<Decoding> for AnswerDecoding {
    fn from(parameters: Decoding) -> Self {
        Self {
            parameters,
            ..Self::default()
        }
    }
}

/// Returns the names of the options and of the bias.
pub(super) fn parameter_names() -> impl Iterator<Item = &'static str> {
    let options = DecodingOption::ALL.iter().map(|option| option.name());
    options.chain([LOGIT_BIAS])
}

/// Returns a decoding's options as the fields of a request.
#[must_use]
pub fn options_json(decoding: &Decoding) -> Vec<(&'static str, Value)> {
    // Stored logs have both of these or neither, and top-k as an integer.
    let released = decoding.truncation().into_iter().flat_map(|truncation| {
        [
            (DecodingOption::TopK.name(), json!(truncation.top_k())),
            (DecodingOption::TopP.name(), json!(truncation.top_p())),
        ]
    });
    let later = decoding.options().filter(|(it, _)| !it.is_released());
    let later = later.map(|(option, value)| (option.name(), json!(value)));
    released.chain(later).collect()
}

/// Returns a decoding's options and its bias as the fields of a request.
#[must_use]
pub(crate) fn parameters_json(decoding: &Decoding) -> Vec<(&'static str, Value)> {
    let entry = |(id, bias): (u32, f64)| (id.to_string(), json!(bias));
    let biases: Map<String, Value> = decoding.logit_bias().map(entry).collect();
    let mut fields = options_json(decoding);
    fields.extend((!biases.is_empty()).then(|| (LOGIT_BIAS, biases.into())));
    fields
}

/// Gives a decoding the biases in the JSON of [`LOGIT_BIAS`].
pub(super) fn with_logit_bias(decoding: Decoding, json: &Value) -> Result<Decoding, String> {
    let entry = |(id, bias): (&String, &Value)| Some((id.parse().ok()?, bias.as_f64()?));
    let biases: Option<Vec<(u32, f64)>> = json
        .as_object()
        .and_then(|biases| biases.iter().map(entry).collect());
    let biases = biases.ok_or_else(|| {
        format!(
            "`{LOGIT_BIAS}` must be an object from token ids to numbers, such as {{\"42\": -5}}"
        )
    })?;
    let biased = decoding.with_logit_bias(biases);
    biased.map_err(|error| error.to_string())
}

impl Serialize for AnswerDecoding {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        if let Some(upstream) = &self.upstream {
            map.serialize_entry("upstream", upstream)?;
        }
        for (name, value) in parameters_json(&self.parameters) {
            map.serialize_entry(name, &value)?;
        }
        if let Some(count) = self.parameters.top_logprobs() {
            map.serialize_entry("top_logprobs", &count)?;
        }
        if self.scores_prompt {
            map.serialize_entry("scores_prompt", &true)?;
        }
        if let Some(constraint) = &self.constraint {
            map.serialize_entry("constraint", constraint)?;
        }
        if !self.ends.are_the_models() {
            map.serialize_entry("ends", &self.ends)?;
        }
        map.end()
    }
}

/// The JSON form of [`AnswerDecoding`], for reading it.
#[derive(Deserialize)]
struct Stored {
    upstream: Option<String>,
    top_logprobs: Option<u32>,
    #[serde(default)]
    scores_prompt: bool,
    constraint: Option<Constraint>,
    #[serde(default)]
    ends: EndTokens,
    #[serde(flatten)]
    parameters: Map<String, Value>,
}

impl<'de> Deserialize<'de> for AnswerDecoding {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let stored = Stored::deserialize(deserializer)?;
        let add = |decoding: Decoding, (name, value): (&String, &Value)| {
            match DecodingOption::named(name).zip(value.as_f64()) {
                Some((option, value)) => {
                    let result = decoding.with_option(option, value);
                    result.map_err(|error| error.to_string())
                }
                None if name == LOGIT_BIAS => with_logit_bias(decoding, value),
                // An unknown key could change what the answer claims to be.
                None => Err(format!("`{name}` is unknown, or is not a number")),
            }
        };
        let parameters = stored.parameters.iter().try_fold(Decoding::default(), add);
        let parameters = parameters.map_err(D::Error::custom)?;
        Ok(Self {
            upstream: stored.upstream,
            parameters: parameters.with_top_logprobs(stored.top_logprobs),
            scores_prompt: stored.scores_prompt,
            constraint: stored.constraint,
            ends: stored.ends,
        })
    }
}
