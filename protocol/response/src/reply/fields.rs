//! Parses a request's JSON fields one at a time. Type errors name the field, and ignored fields are
//! reported to the client instead of being dropped silently.

use super::error::RequestError;
use super::parameters::{Fallback, MAX_TOP_LOGPROBS, Parameter, UNSET};
use crate::seed::{Nonce, SeedError, SeedKey};
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::decoding::DecodingOption;
use obelysk_protocol::circuit::sampling::{SEED_LIMIT, TEMPERATURE_PARTS};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// Maximum size of a request body.
pub const MAX_BODY_BYTES: usize = 1 << 20;

/// The parameters that a greedy answer obeys, whatever their values.
const SAMPLING_ONLY: [&str; 5] = ["min_p", "seed", "temperature", "top_k", "top_p"];

/// The type of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A chat completion.
    Chat,
    /// A text completion.
    Completion,
    /// An encoder's output: an embedding, or the state from which a classifier's scores follow.
    Embedding,
}

/// The origin of a request's seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SeedSource {
    /// The request names none, so the server picks one.
    Server,
    /// The request's `seed`.
    Client,
    /// The request's `seed_key` and `seed_nonce`.
    Nonce {
        /// The key that the client expects.
        key: SeedKey,
        /// The client's nonce.
        nonce: Nonce,
    },
}

/// The options that restrict or describe the choice of each token, checked for type and range.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct TokenOptions {
    /// Sampling is restricted to this many of the likeliest tokens; at least 1.
    pub top_k: Option<u32>,
    /// Sampling is restricted to the likeliest tokens with this much probability; from 0 to below
    /// 1.
    pub top_p: Option<f64>,
    /// If log-probabilities are requested, the number of alternatives to list for each token.
    pub logprobs: Option<u32>,
    /// Whether the response repeats the prompt.
    pub echo: bool,
}

/// The fields of one request that have not been consumed yet.
pub struct Fields {
    values: Map<String, Value>,
    pub(super) schemas: super::exact_schemas::ExactSchemas,
    /// The names of the fields that `Self::read_leniently` removed.
    ignored: Vec<String>,
    /// Whether half of a surrogate pair was replaced.
    pub(super) has_lone_surrogate: bool,
}

impl Fields {
    /// Parses a request body.
    ///
    /// # Errors
    /// The body is not a JSON object, or a known parameter has the wrong type or is out of range.
    pub fn read(body: &[u8]) -> Result<Self, RequestError> {
        Self::parse(body)?.checked()
    }

    /// Like [`Self::read`], but first removes the invalid and unsupported parameters that servers before
    /// release 0.3.0 answered without. `Self::finish` reports them.
    ///
    /// # Errors
    /// As [`Self::read`], for the remaining parameters.
    pub(crate) fn read_leniently(body: &[u8]) -> Result<Self, RequestError> {
        Self::parse(body)?.skip_unusable(&[]).checked()
    }

    /// Removes the parameters that `Self::read_leniently` does, apart from the `obeyed` ones.
    pub(super) fn skip_unusable(mut self, obeyed: &[&str]) -> Self {
        let tools = self.get("tools").and_then(Value::as_array);
        let has_tools = tools.is_some_and(|tools| !tools.is_empty());
        let is_chat = self.get("messages").is_some();
        self.values.retain(|name, value| {
            let is_ignored = match name.as_str() {
                name if obeyed.contains(&name) => false,
                // A client that offers tools depends on its choice among them.
                "tool_choice" if has_tools => false,
                // They are a reranker's input.
                "documents" if !is_chat => false,
                // With 0, llama.cpp only fills its cache, but every answer here has a token.
                "n_predict" if value.as_f64() == Some(0.0) => true,
                _ => Parameter::named(name).is_some_and(|parameter| parameter.is_skipped(value)),
            };
            if is_ignored {
                self.ignored.push(name.clone());
            }
            !is_ignored
        });
        self
    }

    /// Parses a request body, and checks none of its fields.
    pub(super) fn parse(body: &[u8]) -> Result<Self, RequestError> {
        let invalid = |error: String| {
            RequestError::invalid_field(
                "invalid_json",
                "body",
                format!("the body is not a JSON object: {error}"),
            )
        };
        crate::json::check_unmarked(body).map_err(|error| invalid(error.to_string()))?;
        let repaired = crate::json::repair_surrogates(body);
        let has_lone_surrogate = *repaired != *body;
        let body = &*repaired;
        match serde_json::from_slice(body).map_err(|error| invalid(error.to_string()))? {
            Value::Object(mut values) => {
                values.retain(|_, value| !value.is_null());
                Ok(Self {
                    values,
                    schemas: super::exact_schemas::ExactSchemas::read(body),
                    ignored: Vec::new(),
                    has_lone_surrogate,
                })
            }
            other => Err(invalid(format!(
                "it begins with {}",
                other.to_string().chars().take(20).collect::<String>()
            ))),
        }
    }

    /// Checks the type and range of each known parameter.
    pub(super) fn checked(mut self) -> Result<Self, RequestError> {
        for (name, value) in &mut self.values {
            if let Some(parameter) = Parameter::named(name) {
                parameter.check(value)?;
            }
        }
        Ok(self)
    }

    /// Returns the names of the fields that `Self::read_leniently` removed.
    pub fn skipped(&self) -> &[String] {
        &self.ignored
    }

    /// Returns a field without consuming it.
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.values.get(name)
    }

    /// Like [`Self::get`], unless the value has no effect.
    pub(super) fn effective(&self, name: &str) -> Option<&Value> {
        let is_neutral = |value| Parameter::named(name).is_some_and(|it| it.is_neutral(value));
        self.get(name).filter(|&value| !is_neutral(value))
    }

    /// Consumes fields that are obeyed.
    pub(super) fn remove<'a>(&mut self, names: impl IntoIterator<Item = &'a str>) {
        for name in names {
            self.values.remove(name);
        }
    }

    /// Consumes fields that are obeyed, even if they were [skipped](Self::skipped).
    pub(super) fn obey(&mut self, names: &[&str]) {
        self.remove(names.iter().copied());
        self.ignored.retain(|name| !names.contains(&name.as_str()));
    }

    /// Adds or replaces a field, to translate the request to another API.
    pub fn set(&mut self, name: &str, value: Value) {
        self.values.insert(name.to_owned(), value);
    }

    /// Returns the remaining fields as a request body.
    pub fn into_body(self) -> Vec<u8> {
        Value::Object(self.values).to_string().into_bytes()
    }

    /// Removes and parses an optional field. `null` counts as absent.
    ///
    /// # Errors
    /// The value has the wrong type; `expected_type` describes the right one in the message.
    pub fn take<T: DeserializeOwned>(
        &mut self,
        name: &str,
        expected_type: &str,
    ) -> Result<Option<T>, RequestError> {
        let value = self.values.remove(name);
        let invalid = |_| {
            RequestError::invalid_field(
                "invalid_type",
                name,
                format!("`{name}` must be {expected_type}"),
            )
        };
        value
            .map(|value| serde_json::from_value(value).map_err(invalid))
            .transpose()
    }

    /// Removes and parses a required field.
    ///
    /// # Errors
    /// The field is missing or has the wrong type.
    pub fn require<T: DeserializeOwned>(
        &mut self,
        name: &str,
        expected_type: &str,
    ) -> Result<T, RequestError> {
        let missing = || {
            RequestError::invalid_field(
                "missing_required_parameter",
                name,
                format!("`{name}` is missing: it must be {expected_type}"),
            )
        };
        self.take(name, expected_type)?.ok_or_else(missing)
    }

    /// Reads `top_k`, `top_p`, `logprobs`, `top_logprobs` and `echo` without consuming them, so
    /// that `Self::finish` reports or refuses those that the server does not obey.
    ///
    /// # Errors
    /// `logprobs` has the wrong type for this route, or `top_logprobs` comes without it.
    pub fn token_options(&self, kind: Kind) -> Result<TokenOptions, RequestError> {
        let count = |name: &str| {
            let count = self.values.get(name)?.as_u64()?;
            Some(u32::try_from(count).unwrap_or(u32::MAX))
        };
        let alternatives = count("top_logprobs").unwrap_or(0);
        let logprobs = match self.values.get("logprobs") {
            Some(Value::Bool(true)) => Some(alternatives),
            None | Some(Value::Bool(false)) if alternatives == 0 => None,
            None | Some(Value::Bool(false)) => {
                let text = "`top_logprobs` needs `logprobs` to be true";
                return Err(RequestError::invalid_field(
                    "invalid_value",
                    "top_logprobs",
                    text,
                ));
            }
            Some(_) if kind == Kind::Chat => {
                let text = "`logprobs` must be true or false: the number goes in `top_logprobs`";
                return Err(RequestError::invalid_field(
                    "invalid_type",
                    "logprobs",
                    text,
                ));
            }
            Some(_) => {
                let text = format!("`logprobs` must be an integer from 0 to {MAX_TOP_LOGPROBS}");
                let count = count("logprobs").filter(|&count| count <= MAX_TOP_LOGPROBS);
                Some(count.ok_or_else(|| {
                    RequestError::invalid_field("invalid_value", "logprobs", text)
                })?)
            }
        };
        let top_p = self.values.get("top_p").and_then(Value::as_f64);
        Ok(TokenOptions {
            top_k: count("top_k").filter(|&top_k| top_k > 0),
            top_p: top_p.filter(|&top_p| top_p < 1.0),
            logprobs,
            echo: self.values.get("echo") == Some(&Value::Bool(true)),
        })
    }

    /// Consumes `temperature` and `seed`, if the temperature suits fixed-point logits with
    /// `fraction_bits` fraction bits. Otherwise consumes nothing and returns `None`, for greedy
    /// decoding. `random_seed` applies if the request has no seed.
    pub(crate) fn take_sampling(
        &mut self,
        fraction_bits: u8,
        random_seed: u64,
    ) -> Option<Sampling> {
        let number = |name: &str| self.values.get(name).and_then(Value::as_f64);
        if self.asks_for_greedy() {
            return None;
        }
        // The temperature is stored in thousandths.
        let temperature = (number("temperature")? * f64::from(TEMPERATURE_PARTS)).round() as u32;
        let client_seed = self.seed();
        // Any integer seed from a client is reduced into range, so the same seed always gives the
        // same answer.
        let seed = client_seed.unwrap_or(random_seed) % SEED_LIMIT;
        let sampling = Sampling { temperature, seed };
        if !sampling.fits(fraction_bits) {
            return None;
        }
        self.values.remove("temperature");
        self.values.remove("seed");
        Some(sampling)
    }

    /// Whether the request has a value that leaves only the likeliest token.
    fn asks_for_greedy(&self) -> bool {
        let number = |name: &str| self.values.get(name).and_then(Value::as_f64);
        number("temperature") == Some(0.0)
            || number("top_k") == Some(1.0)
            || number("top_p") == Some(0.0)
    }

    /// Consumes the parameters of sampling that cannot change a greedy answer. A client that sends
    /// no temperature may still expect its top-p to apply, so only its seed is among them.
    pub(super) fn remove_unused_sampling(&mut self) {
        if self.asks_for_greedy() {
            let limits = DecodingOption::ALL.iter().filter(|it| it.needs_sampling());
            self.remove(limits.map(|option| option.name()).chain(["temperature"]));
        }
        if self.get("temperature").is_none() {
            self.remove(["seed"]);
        }
    }

    /// Returns the field `seed`, unless it asks for a random seed or has been consumed.
    pub fn seed(&self) -> Option<u64> {
        self.values
            .get("seed")
            .filter(|seed| **seed != UNSET)
            .and_then(|seed| seed.as_u64().or(seed.as_i64().map(i64::cast_unsigned)))
    }

    /// Consumes `seed_key` and `seed_nonce` of a sampling request.
    ///
    /// # Errors
    /// One of them is malformed or comes without the other, or the request also has a `seed`.
    pub(crate) fn take_seed_source(&mut self, has_seed: bool) -> Result<SeedSource, RequestError> {
        let key = self.take::<String>("seed_key", "a string")?;
        let nonce = self.take::<String>("seed_nonce", "a string")?;
        let invalid = |name: &str, error: SeedError| {
            RequestError::invalid_field("invalid_value", name, format!("`{name}`: {error}"))
        };
        let missing = |name: &str| {
            let text = "`seed_key` and `seed_nonce` are needed together: read the key from GET \
                        /v1/models/NAME, then choose a nonce";
            Err(RequestError::invalid_field(
                "missing_required_parameter",
                name,
                text,
            ))
        };
        match (key, nonce) {
            (None, None) => Ok(if has_seed {
                SeedSource::Client
            } else {
                SeedSource::Server
            }),
            (None, Some(_)) => missing("seed_key"),
            (Some(_), None) => missing("seed_nonce"),
            _ if has_seed => Err(RequestError::invalid_field(
                "invalid_value",
                "seed",
                "send either `seed` or `seed_nonce`, not both",
            )),
            (Some(key), Some(nonce)) => Ok(SeedSource::Nonce {
                key: key.parse().map_err(|error| invalid("seed_key", error))?,
                nonce: nonce
                    .parse()
                    .map_err(|error| invalid("seed_nonce", error))?,
            }),
        }
    }

    /// Checks the remaining fields, and returns those that are ignored. `is_sampled` says whether the
    /// temperature was consumed.
    ///
    /// # Errors
    /// A field is unsupported, and no release ignores it.
    pub(super) fn finish(self, is_sampled: bool) -> Result<IgnoredFields, RequestError> {
        let temperature = self.get("temperature").and_then(Value::as_f64);
        // A temperature is stored in thousandths, so a smaller one asks for the greedy answer.
        let is_positive = |it: f64| (it * f64::from(TEMPERATURE_PARTS)).round() > 0.0;
        let wants_sampling = is_sampled || temperature.is_some_and(is_positive);
        let has_effect = |name: &&String| {
            Parameter::named(name).is_none_or(|it| !matches!(it.fallback, Fallback::Drop))
        };
        let mut needed: Vec<String> = self.ignored.iter().filter(has_effect).cloned().collect();
        let mut names = self.ignored;
        for (name, value) in self.values {
            let fallback = match Parameter::named(&name) {
                Some(parameter) if parameter.is_neutral(&value) => Fallback::Drop,
                Some(parameter) => parameter.fallback,
                None => Fallback::Report,
            };
            let is_needed = match fallback {
                Fallback::Drop => continue,
                Fallback::Refuse(hint) => {
                    return Err(RequestError::unsupported_parameter(&name, hint));
                }
                Fallback::Sampler(_) => wants_sampling || !SAMPLING_ONLY.contains(&name.as_str()),
                Fallback::Report => asks_for_other_answer(&name, &value),
            };
            needed.extend(is_needed.then(|| name.clone()));
            names.push(name);
        }
        names.sort();
        Ok(IgnoredFields { names, needed })
    }
}

/// Whether a field that this route or level does not read is meant to change the answer.
fn asks_for_other_answer(name: &str, value: &Value) -> bool {
    match name {
        "reasoning_effort" => true,
        "reasoning" => !value["effort"].is_null(),
        "output_config" => !(value["effort"].is_null() && value["format"].is_null()),
        // Otherwise a server could answer a request of the Messages API as a chat without them.
        _ => super::anthropic::OWN_PARAMETERS.contains(&name),
    }
}

/// The fields of a request that no reader consumed.
pub(super) struct IgnoredFields {
    pub names: Vec<String>,
    /// Those without which the answer may not be the requested one.
    pub needed: Vec<String>,
}
