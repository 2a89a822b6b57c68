//! Parses verification options from text such as `temperature=0.7 seed=42 weights_checked`, for
//! callers in other languages.
//!
//! The options have the same meaning and limits as the flags of `obelysk verify`.

use crate::known::{ExpectedModel, UnknownModel};
use crate::policy::proof_policy;
use crate::warnings::{PolicyError, WarningPolicy};
use obelysk_gates::compressed::{InvalidKey, KeyList, VerificationKey};
use obelysk_protocol::circuit::decoding::{Decoding, DecodingError, DecodingOption};
use obelysk_protocol::verifier::verdict::temperature_parts;
use obelysk_protocol::verifier::{SamplingPolicy, ToleranceError, VerifyError, VerifyOptions};

/// The reason why the options are invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OptionError {
    #[error("there is no option {0}")]
    Unknown(String),
    #[error("temperature must be from 0 to 2 with at most three decimals, not {0}")]
    Temperature(String),
    #[error("{name} must be a non-negative integer in range, not {value}")]
    Integer { name: &'static str, value: String },
    #[error("give either drawn or temperature, not both")]
    ConflictingSampling,
    #[error("seed needs a temperature")]
    SeedWithoutTemperature,
    #[error("{name} must be a number, not {value}")]
    Number { name: &'static str, value: String },
    #[error("each logit_bias must be a token id and a number, not {0}")]
    Bias(String),
    #[error("{0} needs a temperature")]
    OptionWithoutTemperature(&'static str),
    #[error("{0}")]
    Checkpoint(String),
    #[error(transparent)]
    Tolerance(#[from] ToleranceError),
    #[error(transparent)]
    Decoding(#[from] DecodingError),
    #[error(transparent)]
    Policy(#[from] PolicyError),
    #[error(transparent)]
    Model(#[from] UnknownModel),
    #[error(transparent)]
    Key(#[from] InvalidKey),
    #[error(transparent)]
    KeyList(VerifyError),
}

/// The options of verifying a proof.
pub(crate) struct Options {
    pub proof: VerifyOptions,
    pub model: Option<ExpectedModel>,
    pub key: Option<VerificationKey>,
    pub key_list: Option<KeyList>,
    pub policy: WarningPolicy,
}

/// Parses space-separated options. The error names the invalid option.
pub(crate) fn parse(text: &str) -> Result<Options, OptionError> {
    let mut options = VerifyOptions::default();
    let mut accepts_sampled = false;
    let mut accepts_hidden = false;
    let mut temperature = None;
    let mut seed = None;
    let mut decoding = Decoding::default();
    let mut biases = Vec::new();
    let mut model = None;
    let mut key = None;
    let mut key_list = None;
    let mut strict = true;
    let mut allow = Vec::new();
    for option in text.split_ascii_whitespace() {
        match option.split_once('=') {
            // `drawn` accepts completions that were sampled with any temperature and seed.
            None if option == "drawn" => accepts_sampled = true,
            None if option == "hidden" => accepts_hidden = true,
            None if option == "weights_checked" => options = options.weights_checked(true),
            None if option == "scored" => options = options.scored(true),
            None if option == "strict" => strict = true,
            Some(("strict", "false")) => strict = false,
            Some(("allow", code)) => allow.push(code),
            Some(("model_id", value)) => model = Some(value.parse()?),
            Some(("key", value)) => key = Some(value.parse()?),
            Some(("key_list", value)) => {
                let list = KeyList::read(&hex::decode(value).unwrap_or_default());
                key_list = Some(list.map_err(OptionError::KeyList)?);
            }
            Some(("checkpoint", value)) => {
                let (id, data) = value.split_once(':').unwrap_or_default();
                let checkpoint = crate::checkpoints::read(id, data);
                options = options.checkpoint(&checkpoint.map_err(OptionError::Checkpoint)?);
            }
            Some(("tolerance", value)) => options = options.tolerance(value.parse()?),
            Some(("logit_bias", value)) => biases.push(parse_bias(value)?),
            Some(("temperature", value)) => {
                // `temperature_parts` converts the temperature to an integer number of thousandths.
                let invalid = || OptionError::Temperature(value.to_owned());
                temperature = Some(
                    value
                        .parse()
                        .ok()
                        .and_then(temperature_parts)
                        .ok_or_else(invalid)?,
                );
            }
            Some(("seed", value)) => seed = Some(parse_integer("seed", value)?),
            Some(("sequence", value)) => {
                options = options.sequence(Some(parse_integer::<u32>("sequence", value)? as usize))
            }
            Some((name, value)) => {
                let known = DecodingOption::named(name)
                    .ok_or_else(|| OptionError::Unknown(option.to_owned()))?;
                decoding = decoding.with_option(known, parse_number(known.name(), value)?)?;
            }
            None => return Err(OptionError::Unknown(option.to_owned())),
        }
    }
    let sampling = match temperature {
        Some(_) if accepts_sampled => return Err(OptionError::ConflictingSampling),
        Some(temperature) => SamplingPolicy::expecting(temperature, seed),
        None if seed.is_some() => return Err(OptionError::SeedWithoutTemperature),
        None if accepts_sampled => SamplingPolicy::Any,
        None => SamplingPolicy::Greedy,
    };
    let decoding = decoding.with_logit_bias(biases)?;
    // The last one is named, because a top-k may be only implied.
    let needs_sampling = decoding
        .options()
        .filter(|(option, _)| option.needs_sampling())
        .last();
    if let (Some((option, _)), None) = (needs_sampling, temperature) {
        return Err(OptionError::OptionWithoutTemperature(option.name()));
    }
    Ok(Options {
        proof: options
            .hidden_text(accepts_hidden)
            .sampling(sampling)
            .decoding(&decoding),
        model,
        key,
        key_list,
        policy: proof_policy(strict, &allow, accepts_sampled, accepts_hidden)?,
    })
}

/// Parses `ID:BIAS`.
fn parse_bias(text: &str) -> Result<(u32, f64), OptionError> {
    text.split_once(':')
        .and_then(|(id, bias)| id.parse::<u32>().ok().zip(bias.parse::<f64>().ok()))
        .ok_or_else(|| OptionError::Bias(text.to_owned()))
}

fn parse_number(name: &'static str, value: &str) -> Result<f64, OptionError> {
    value.parse().map_err(|_| OptionError::Number {
        name,
        value: value.to_owned(),
    })
}

fn parse_integer<T: std::str::FromStr>(name: &'static str, value: &str) -> Result<T, OptionError> {
    value.parse().map_err(|_| OptionError::Integer {
        name,
        value: value.to_owned(),
    })
}
