//! Defines the sampling that a server gives requests without a temperature.

use super::fields::Fields;
use obelysk_protocol::circuit::decoding::{Decoding, DecodingOption};
use obelysk_protocol::circuit::sampling::{MAX_TEMPERATURE, TEMPERATURE_PARTS};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use std::fmt;
use std::str::FromStr;

const TEMPERATURE: &str = "temperature";

/// A temperature and options, for requests that have no temperature. An option that such a request
/// has itself takes precedence.
///
/// Its text is a list such as `temperature=0.6,top_p=0.95`, or a JSON object of those fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DefaultSampling {
    /// In units of 1/[`TEMPERATURE_PARTS`].
    temperature: u32,
    /// For each of [`DecodingOption::ALL`], the bits of its rounded value, unless it has no effect.
    options: [Option<u64>; DecodingOption::ALL.len()],
}

/// The reason why a default sampling is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DefaultSamplingError(String);

impl DefaultSampling {
    /// Reads an object such as `{"temperature": 0.6, "top_p": 0.95}`.
    ///
    /// # Errors
    /// It has no temperature above 0, or a field is unknown or out of range.
    pub fn from_json(json: &Value) -> Result<Self, DefaultSamplingError> {
        let temperature = json[TEMPERATURE].as_f64().unwrap_or_default();
        let temperature = (temperature * f64::from(TEMPERATURE_PARTS)).round() as u32;
        if !(1..=MAX_TEMPERATURE).contains(&temperature) {
            return Err(DefaultSamplingError(format!(
                "a default sampling needs a `{TEMPERATURE}` above 0 and at most {}",
                MAX_TEMPERATURE / TEMPERATURE_PARTS
            )));
        }
        let mut options = [None; DecodingOption::ALL.len()];
        let fields = json.as_object().into_iter().flatten();
        for (name, value) in fields.filter(|(name, _)| *name != TEMPERATURE) {
            let option = DecodingOption::named(name).ok_or_else(|| unknown(name))?;
            let alone = Decoding::default().with_option(option, value.as_f64().unwrap_or(f64::NAN));
            let alone = alone.map_err(|error| DefaultSamplingError(error.to_string()))?;
            options[option as usize] = alone.option(option).map(f64::to_bits);
        }
        Ok(Self {
            temperature,
            options,
        })
    }

    /// Reads what a model's `generation_config.json` recommends, unless that is greedy decoding.
    ///
    /// # Errors
    /// A value is out of range.
    pub fn of_generation_config(config: &Value) -> Result<Option<Self>, DefaultSamplingError> {
        // `transformers` samples only with `do_sample`, and then by default at temperature 1. Other
        // servers also follow a file that has only a temperature.
        let temperature = config[TEMPERATURE].as_f64();
        let is_sampled = config["do_sample"].as_bool();
        if !is_sampled.unwrap_or(temperature.is_some()) || temperature == Some(0.0) {
            return Ok(None);
        }
        let mut fields = json!({ TEMPERATURE: temperature.unwrap_or(1.0) });
        for name in DecodingOption::ALL.iter().map(|option| option.name()) {
            if config[name].is_number() {
                fields[name] = config[name].clone();
            }
        }
        Self::from_json(&fields).map(Some)
    }

    /// Returns the fields of a request that asks for this sampling.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let fields = self.fields().map(|(name, value)| (name.to_owned(), value));
        Value::Object(fields.collect())
    }

    /// Returns only the temperature.
    #[must_use]
    pub const fn without_options(self) -> Self {
        Self {
            options: [None; DecodingOption::ALL.len()],
            ..self
        }
    }

    fn fields(&self) -> impl Iterator<Item = (&'static str, Value)> {
        let temperature = f64::from(self.temperature) / f64::from(TEMPERATURE_PARTS);
        let options = DecodingOption::ALL.iter().zip(self.options);
        let options = options.filter_map(|(it, bits)| Some((it.name(), f64::from_bits(bits?))));
        let all = [(TEMPERATURE, temperature)].into_iter().chain(options);
        // Some options must be written as integers.
        all.map(|(name, value)| match value.fract() == 0.0 {
            true => (name, json!(value as i64)),
            false => (name, json!(value)),
        })
    }

    /// Adds the fields that a request lacks, if it has no temperature. Returns whether it did.
    pub(super) fn apply(&self, fields: &mut Fields) -> bool {
        let is_set = |name| fields.get(name).is_some_and(|value| *value != false);
        // No proof covers both the log-probabilities of a prompt and a sampled answer.
        let scores_prompt = is_set("echo") && is_set("logprobs");
        if fields.get(TEMPERATURE).is_some() || scores_prompt {
            return false;
        }
        for (name, value) in self.fields() {
            if fields.get(name).is_none() {
                fields.set(name, value);
            }
        }
        true
    }
}

fn unknown(name: &str) -> DefaultSamplingError {
    let names: Vec<_> = DecodingOption::ALL.iter().map(|it| it.name()).collect();
    DefaultSamplingError(format!(
        "a default sampling cannot have {name:?}, only {TEMPERATURE}, {}",
        names.join(", ")
    ))
}

impl FromStr for DefaultSampling {
    type Err = DefaultSamplingError;

    fn from_str(text: &str) -> Result<Self, DefaultSamplingError> {
        let field = |part: &str| {
            let (name, value) = part.split_once('=')?;
            Some((
                name.trim().to_owned(),
                json!(value.trim().parse::<f64>().ok()?),
            ))
        };
        let listed = || text.split(',').map(field).collect::<Option<Map<_, _>>>();
        let fields = serde_json::from_str(text).ok().or_else(listed);
        let expected = "a default sampling is a list such as temperature=0.6,top_p=0.95";
        let fields = fields.ok_or_else(|| DefaultSamplingError(expected.to_owned()))?;
        Self::from_json(&Value::Object(fields))
    }
}

impl fmt::Display for DefaultSampling {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let part = |(name, value): (&str, Value)| format!("{name}={value}");
        f.write_str(&self.fields().map(part).collect::<Vec<_>>().join(","))
    }
}

impl TryFrom<String> for DefaultSampling {
    type Error = DefaultSamplingError;

    fn try_from(text: String) -> Result<Self, DefaultSamplingError> {
        text.parse()
    }
}

impl From<DefaultSampling> for String {
    fn from(sampling: DefaultSampling) -> Self {
        sampling.to_string()
    }
}
