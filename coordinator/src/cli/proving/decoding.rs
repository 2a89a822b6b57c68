//! Defines the flags that decide how tokens are chosen, for `prove`, `generate` and `verify`, and
//! shows a decoding as flags, as text and as JSON.

use super::batch::read_text;
use super::token_ids;
use crate::cli::common::exit::Failure;
use crate::cli::common::output::Out;
use crate::cli::common::shell::quote;
use clap::Args;
use obelysk_sdk::{Constraint, Decoding, DecodingOption};
use serde_json::{Map, Value, json};
use std::path::PathBuf;

/// The options of a decoding, apart from its temperature and seed.
#[derive(Debug, Args)]
pub(crate) struct DecodingArgs {
    /// Sample only from the K most probable tokens, at most 32768; 0 sets no limit.
    #[arg(long, value_name = "K", requires = "temperature")]
    top_k: Option<u32>,
    /// Sample only from the most probable tokens whose probabilities add up to P.
    #[arg(
        long,
        value_name = "P",
        requires = "temperature",
        allow_negative_numbers = true
    )]
    top_p: Option<f64>,
    /// Sample only from the tokens that are at least P times as probable as the best one.
    #[arg(
        long,
        value_name = "P",
        requires = "temperature",
        allow_negative_numbers = true
    )]
    min_p: Option<f64>,
    /// Penalise the tokens of the prompt and of the answer so far by this factor, from 0.1 to 10; 1
    /// has no effect.
    #[arg(long, value_name = "FACTOR", allow_negative_numbers = true)]
    repetition_penalty: Option<f64>,
    /// Subtract this from the logit of each token that the answer already has, from -2 to 2.
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    presence_penalty: Option<f64>,
    /// Subtract this from a token's logit for each time that the answer already has it, from -2 to
    /// 2.
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    frequency_penalty: Option<f64>,
    /// Add a value from -100 to 100 to the logit of the token with this id; -100 bans it. Can be
    /// repeated.
    #[arg(long, value_name = "ID=VALUE", value_parser = parse_bias)]
    logit_bias: Vec<(u32, f64)>,
}

impl DecodingArgs {
    /// Returns the decoding with these options, which has no temperature or seed yet.
    pub(crate) fn parse(&self) -> Result<Decoding, Failure> {
        let options = [
            (DecodingOption::TopK, self.top_k.map(f64::from)),
            (DecodingOption::TopP, self.top_p),
            (DecodingOption::MinP, self.min_p),
            (DecodingOption::RepetitionPenalty, self.repetition_penalty),
            (DecodingOption::PresencePenalty, self.presence_penalty),
            (DecodingOption::FrequencyPenalty, self.frequency_penalty),
        ];
        let mut decoding = Decoding::default().with_logit_bias(self.logit_bias.iter().copied())?;
        for (option, value) in options {
            if let Some(value) = value {
                decoding = decoding.with_option(option, value)?;
            }
        }
        Ok(decoding)
    }
}

fn parse_bias(text: &str) -> Result<(u32, f64), &'static str> {
    let parse = |(id, bias): (&str, &str)| id.parse().ok().zip(bias.parse().ok());
    text.split_once('=')
        .and_then(parse)
        .ok_or("give a token id and a number, such as 504=-1.5; `obelysk tokenize` shows ids")
}

/// The constraint on the text of each completion.
#[derive(Debug, Args)]
#[group(multiple = false)]
pub(crate) struct ConstraintArgs {
    /// Constrain the completion to JSON that satisfies the JSON schema in this file.
    #[arg(long, value_name = "FILE")]
    schema: Option<PathBuf>,
    /// Constrain the completion to one of several texts. Repeat it for each.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    one_of: Vec<String>,
    /// Constrain the whole completion to match this regular expression.
    #[arg(long, value_name = "PATTERN", allow_hyphen_values = true)]
    regex: Option<String>,
    /// Allow only the first tokens of these texts, such as Yes,No, as the completion's first token. A contract can
    /// check this constraint.
    #[arg(
        long,
        value_name = "TEXTS",
        value_delimiter = ',',
        allow_hyphen_values = true
    )]
    choices: Vec<String>,
    /// Allow only the token ids in this file, which has one JSON array for each position of the completion. An
    /// empty array leaves its position free.
    #[arg(long, value_name = "FILE")]
    choices_file: Option<PathBuf>,
}

impl ConstraintArgs {
    /// Returns whether there is a constraint.
    pub(crate) fn is_given(&self) -> bool {
        let has_choices = !self.choices.is_empty() || self.choices_file.is_some();
        self.schema.is_some() || !self.one_of.is_empty() || self.regex.is_some() || has_choices
    }

    /// Reads and compiles the constraint, if there is one.
    pub(crate) fn parse(&self) -> Result<Option<Constraint>, Failure> {
        Ok(Some(
            match (&self.schema, &self.regex, &self.choices_file) {
                (Some(path), ..) => Constraint::schema(&read_text(path)?)?,
                (_, Some(pattern), _) => Constraint::regex(pattern)?,
                (.., Some(path)) => Constraint::tokens(token_ids::read(path)?)?,
                _ if !self.choices.is_empty() => Constraint::choices(&self.choices),
                _ if self.one_of.is_empty() => return Ok(None),
                _ => Constraint::one_of(&self.one_of)?,
            },
        ))
    }

    /// Formats these flags for a shell. A proof has only the masks, so they cannot be read from it.
    pub(crate) fn flags(&self) -> String {
        let flag = |name: &str, value: &str| format!(" --{name} {}", quote(value));
        let schema = (self.schema.iter()).map(|path| flag("schema", &path.to_string_lossy()));
        let texts = self.one_of.iter().map(|text| flag("one-of", text));
        let regex = self.regex.iter().map(|pattern| flag("regex", pattern));
        let choices = (!self.choices.is_empty()).then(|| flag("choices", &self.choices.join(",")));
        let file = (self.choices_file.iter()).map(|it| flag("choices-file", &it.to_string_lossy()));
        schema
            .chain(texts)
            .chain(regex)
            .chain(choices)
            .chain(file)
            .collect()
    }
}

/// Formats the flags that give a decoding's options and bias.
pub(crate) fn flags(decoding: &Decoding) -> String {
    let option = |(option, value): (DecodingOption, f64)| {
        format!(" --{} {value}", option.name().replace('_', "-"))
    };
    let bias = |(id, bias): (u32, f64)| format!(" --logit-bias {id}={bias}");
    let options = decoding.options().map(option);
    options.chain(decoding.logit_bias().map(bias)).collect()
}

/// How the tokens of one completion were chosen, apart from its temperature and seed.
#[derive(Clone, Debug, Default)]
pub(crate) struct DecodingReport {
    rules: Decoding,
    is_constrained: bool,
}

impl DecodingReport {
    /// Describes a completion with this decoding, whose tokens may have come from masks.
    pub(crate) fn new(decoding: &Decoding, is_constrained: bool) -> Self {
        Self {
            rules: decoding.rules(),
            is_constrained,
        }
    }

    /// Returns whether there is no option, bias or constraint.
    pub(crate) fn is_empty(&self) -> bool {
        self.rules.is_plain() && !self.is_constrained
    }

    /// Prints the report, unless it is empty.
    pub(crate) fn print(&self, out: &Out) {
        let mut parts = Vec::new();
        parts.extend((!self.rules.is_plain()).then(|| self.rules.to_string()));
        parts.extend(self.is_constrained.then(|| "constrained".to_owned()));
        if !parts.is_empty() {
            out.field("decoding", parts.join(", "));
        }
    }

    /// Returns an entry of the JSON key `decoding`. It has only the keys that have an effect, under
    /// their names in a request to `serve`.
    pub(crate) fn to_json(&self) -> Value {
        let option = |(option, value): (DecodingOption, f64)| {
            // A reader may want an integer for `top_k`, and every reader takes one as a float.
            let value = if value.fract() == 0.0 {
                json!(value as i64)
            } else {
                json!(value)
            };
            (option.name().to_owned(), value)
        };
        let mut keys: Map<String, Value> = self.rules.options().map(option).collect();
        let bias = |(id, bias): (u32, f64)| (id.to_string(), json!(bias));
        let biases: Map<String, Value> = self.rules.logit_bias().map(bias).collect();
        keys.extend((!biases.is_empty()).then(|| ("logit_bias".to_owned(), biases.into())));
        keys.extend((self.is_constrained).then(|| ("constrained".to_owned(), true.into())));
        keys.into()
    }
}
