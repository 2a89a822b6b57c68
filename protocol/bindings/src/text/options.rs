//! Reads the options of verifying a proof together with its texts, from one JSON object.

use super::RequestError;
use crate::policy::proof_policy;
use obelysk_protocol::circuit::decoding::DecodingOption;
use obelysk_response::texts::{Expected, ExpectedPrompt};
use obelysk_response::warnings::WarningPolicy;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};
use std::collections::BTreeMap;

/// The options that are words of `obelysk_verify_with_options`, beside those of a decoding.
const FLAGS: [&str; 4] = ["drawn", "hidden", "weights_checked", "scored"];
const NUMBERS: [&str; 3] = ["temperature", "seed", "tolerance"];
const IDS: [&str; 3] = ["model_id", "key", "key_list"];
/// The options for which null would skip a check. Without a value, the others are at their
/// strictest, or not given.
const REQUIREMENTS: [&str; 5] = ["prompt", "messages", "completion", "text", "model_id"];

/// The caller's options, divided between the two steps of verifying.
pub(super) struct Options {
    /// The words for the proof's verifier, which validates their values.
    pub words: Vec<String>,
    pub expected: Expected<ExpectedPrompt>,
    /// It applies to the warnings of both steps together.
    pub policy: WarningPolicy,
}

/// The options that have not been read yet.
pub(super) struct Given(pub Map<String, Value>);

impl Given {
    fn take<T: DeserializeOwned>(
        &mut self,
        name: &str,
        kind: &str,
    ) -> Result<Option<T>, RequestError> {
        let value = self.0.remove(name).unwrap_or_default();
        serde_json::from_value(value).map_err(|_| invalid(format!("{name} must be {kind}")))
    }

    fn flag(&mut self, name: &str) -> Result<bool, RequestError> {
        Ok(self.take(name, "true or false")?.unwrap_or(false))
    }

    fn finish(self) -> Result<(), RequestError> {
        let unknown = self.0.keys().next();
        unknown.map_or(Ok(()), |name| {
            Err(invalid(format!("there is no option {name}")))
        })
    }

    /// Reads options that concern only the texts.
    pub fn into_expected(mut self) -> Result<Expected<ExpectedPrompt>, RequestError> {
        let expected = self.take_expected()?;
        self.finish().map(|()| expected)
    }

    fn take_expected(&mut self) -> Result<Expected<ExpectedPrompt>, RequestError> {
        let text = self.take("prompt", "a text")?.map(ExpectedPrompt::Text);
        let messages = self.take("messages", "a list of messages")?;
        if text.is_some() && messages.is_some() {
            return Err(invalid("give either prompt or messages, not both"));
        }
        if let Some(stop) = self.0.get_mut("stop").filter(|stop| stop.is_string()) {
            *stop = vec![stop.take()].into();
        }
        let sequence = self.take("sequence", "a non-negative integer")?;
        Ok(Expected {
            text: self.take("text", "a text")?,
            sequence: sequence.unwrap_or(0),
            only_selected_sequence: sequence.is_some(),
            prompt: text.or(messages.map(ExpectedPrompt::Messages)),
            completion: self.take("completion", "a text")?,
            stops: self
                .take("stop", "a text or a list of texts")?
                .unwrap_or_default(),
            ended: self.flag("ended")?,
            max_tokens: self.take("max_tokens", "a non-negative integer")?,
            ..Expected::default()
        })
    }

    /// Reads all options.
    pub fn into_options(mut self) -> Result<Options, RequestError> {
        let has = |name| self.0.get(name).unwrap_or(&Value::Null);
        let is_sampled = has("drawn") == true || has("temperature").as_f64() > Some(0.0);
        let mut requirements = REQUIREMENTS.into_iter().chain(is_sampled.then_some("seed"));
        if let Some(name) = requirements.find(|name| self.0.get(*name).is_some_and(Value::is_null))
        {
            return Err(invalid(format!(
                "{name} is null: give a value, or leave the option out"
            )));
        }
        let expected = self.take_expected()?;
        let mut words =
            Vec::from_iter(expected.sampled_sequence().map(|n| format!("sequence={n}")));
        for name in FLAGS {
            words.extend(self.flag(name)?.then(|| name.to_owned()));
        }
        let decoding_options = DecodingOption::ALL.iter().map(|option| option.name());
        for name in NUMBERS.into_iter().chain(decoding_options).chain(IDS) {
            let value = match self.0.remove(name).unwrap_or_default() {
                Value::Null => continue,
                Value::Number(number) if !IDS.contains(&name) => number.to_string(),
                // JavaScript has no JSON for its large integers.
                Value::String(text)
                    if (name == "seed" || IDS.contains(&name))
                        && !text.contains(char::is_whitespace) =>
                {
                    text
                }
                other => return Err(invalid(format!("{name} cannot be {other}"))),
            };
            words.push(format!("{name}={value}"));
        }
        let biases: Option<BTreeMap<u32, f64>> =
            self.take("logit_bias", "an object from token ids to numbers")?;
        for (id, bias) in biases.unwrap_or_default() {
            words.push(format!("logit_bias={id}:{bias}"));
        }
        let allow: Vec<String> = self.take("allow", "a list of codes")?.unwrap_or_default();
        let strict = self.take("strict", "true or false")?.unwrap_or(true);
        let has_word = |word: &str| words.iter().any(|other| other == word);
        let policy = proof_policy(strict, &allow, has_word("drawn"), has_word("hidden"));
        let policy = policy.map_err(invalid)?;
        // The second step judges the warnings of both.
        words.push("strict=false".to_owned());
        self.finish()?;
        Ok(Options {
            words,
            expected,
            policy,
        })
    }
}

fn invalid(problem: impl ToString) -> RequestError {
    RequestError::Option(problem.to_string())
}
