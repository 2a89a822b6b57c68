//! Parses request bodies, in the formats that OpenAI's clients send, into a [`Request`].

use super::abilities::{Abilities, RequestedDecoding};
use super::conversation;
use super::dialect::Dialect;
use super::encoders::EncoderOptions;
use super::error::RequestError;
use super::fields::{Fields, Kind, SeedSource, TokenOptions};
use super::parameters::{MAX_CHOICES, UNSET};
use super::prompt::Prompt;
use super::response_format;
use super::tools::STRICT;
use crate::seed::Derivation;
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::sampling::SEED_LIMIT;
use serde::Deserialize;
use serde_json::Value;

/// Maximum number of stop sequences. OpenAI allows four; other servers allow more.
const MAX_STOPS: usize = 16;
/// OpenAI's default token limit for a text completion. A chat has none.
const DEFAULT_COMPLETION_TOKENS: usize = 16;
/// Maximum number of prompts in one request, as at OpenAI.
const MAX_PROMPTS: usize = 2048;
/// Maximum number of answers in one response.
pub const MAX_ANSWERS: usize = MAX_PROMPTS * MAX_CHOICES;

/// The server's settings that affect how a request is read.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestRules {
    /// Whether sampling parameters that are not obeyed fail the request.
    pub strict_sampling: bool,
    /// Whether every invalid or unsupported parameter fails the request.
    pub strict_parameters: bool,
    /// The conventions for chats.
    pub dialect: Dialect,
    /// The seed for a request that samples and has none. A server chooses it anew for each.
    pub random_seed: u64,
}

/// A parsed inference request.
#[derive(Clone, Debug, PartialEq)]
pub struct Request {
    /// The type of request.
    pub kind: Kind,
    /// The model's name, or `obk:ID`.
    pub model: String,
    /// The prompts, each with its original JSON for the log.
    pub prompts: Vec<(Prompt, Value)>,
    /// Maximum number of tokens per completion.
    pub max_tokens: Option<usize>,
    /// The conventions with which it was read.
    pub dialect: Dialect,
    /// The stop sequences.
    pub stops: Vec<String>,
    /// Whether the response is streamed.
    pub stream: bool,
    /// Whether the stream ends with a usage chunk.
    pub include_usage: bool,
    /// Whether the response includes token ids.
    pub return_ids: bool,
    /// The end user on whose behalf the request is made; empty if not given.
    pub user: String,
    /// Whether the client wants a proof; `None` if the request does not say.
    pub prove: Option<bool>,
    /// The task and its parameters, if the model is an encoder.
    pub encoder: EncoderOptions,
    /// Whether embeddings are encoded as base64.
    pub base64: bool,
    /// The embedding size that the client requires, if any.
    pub dimensions: Option<usize>,
    /// The sampling parameters; `None` for greedy decoding.
    pub sampling: Option<Sampling>,
    /// The requested `top_k`, `top_p`, `logprobs` and `echo`.
    pub token_options: TokenOptions,
    /// The engine, and those of `token_options` that are obeyed and that the proofs then cover.
    pub decoding: RequestedDecoding,
    /// The origin of the seed in `sampling`.
    pub seed_source: SeedSource,
    /// One derivation per answer, once the server has derived the seeds. They replace the seed in
    /// `sampling`.
    pub derivations: Vec<Derivation>,
    /// Number of answers per prompt (`n`).
    pub choices_per_prompt: usize,
    /// Names of the fields that were ignored.
    pub ignored: Vec<String>,
    /// Whether strict tools are left for [`Self::constrain`].
    pub has_strict_tools: bool,
    /// Whether release 0.2.0 tries to constrain a demanded call, in [`Self::constrain_call`].
    pub has_strict_call: bool,
}

#[derive(Default, Deserialize)]
struct StreamOptions {
    #[serde(default)]
    include_usage: bool,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum OneOrMore {
    One(String),
    More(Vec<String>),
}

/// The accepted forms of `prompt` and `input`: text or token ids, alone or in a list.
#[derive(Deserialize)]
#[serde(untagged)]
enum Input {
    Text(String),
    Texts(Vec<String>),
    Ids(Vec<u32>),
    Lists(Vec<Vec<u32>>),
}

impl Request {
    /// Returns the prompt of each answer, in order.
    pub fn answer_prompts(&self) -> impl Iterator<Item = &(Prompt, Value)> {
        self.prompts
            .iter()
            .flat_map(|prompt| std::iter::repeat_n(prompt, self.choices_per_prompt))
    }

    /// Returns the sampling parameters of answer `i`. Seeds that are not derived are consecutive,
    /// so that equal prompts get different answers.
    #[must_use]
    pub fn sampling_of(&self, i: usize) -> Option<Sampling> {
        let seed = |seed: u64| {
            self.derivations
                .get(i)
                .map_or((seed + i as u64) % SEED_LIMIT, |derived| {
                    derived.signature.seed()
                })
        };
        self.sampling.map(|sampling| Sampling {
            seed: seed(sampling.seed),
            ..sampling
        })
    }
}

/// Parses a request body. `abilities` says what the server can do with the model of a given name.
///
/// # Errors
/// A field is invalid or unsupported; the error names it.
pub fn read_request(
    kind: Kind,
    body: &[u8],
    rules: RequestRules,
    abilities: impl Fn(&str) -> Abilities,
) -> Result<Request, RequestError> {
    let mut fields = if rules.strict_parameters {
        Fields::read(body)?
    } else {
        Fields::read_leniently(body, rules.strict_sampling)?
    };
    let model: String =
        fields.require("model", "the name of a model: GET /v1/models lists them")?;
    let token_options = fields.token_options(kind)?;
    let has_seed = fields.seed().is_some();
    let mut abilities = abilities(&model);
    let is_structured = abilities.can_constrain
        && kind != Kind::Embedding
        && response_format::is_structured(&fields);
    abilities.can_truncate &= !is_structured;
    let sampling = abilities
        .logit_fraction
        .filter(|_| kind != Kind::Embedding)
        .and_then(|fraction| fields.take_sampling(fraction, rules.random_seed));
    let mut decoding =
        abilities.take_decoding(&mut fields, kind, token_options, sampling.is_some())?;
    let seed_source = if sampling.is_some() {
        fields.take_seed_source(has_seed)?
    } else {
        SeedSource::Server
    };
    let number_type = "a positive number";
    let choices_per_prompt = if sampling.is_some() {
        fields.take("n", number_type)?.unwrap_or(1)
    } else {
        1
    };
    let mut ignored = Vec::new();
    let mut has_strict_call = false;
    let mut has_strict_tools = false;
    let has_stops = fields
        .get("stop")
        .is_some_and(|stops| !stops.as_array().is_some_and(Vec::is_empty));
    let prompts = match kind {
        Kind::Chat => {
            let chat = conversation::take(&mut fields, rules.dialect)?;
            ignored = chat.ignored;
            // This must not depend on the abilities, which an auditor does not know.
            let has_no_lists = token_options.logprobs.is_none()
                && token_options.top_k.is_none()
                && token_options.top_p.is_none();
            has_strict_tools = abilities.can_constrain
                && has_no_lists
                && ignored.iter().any(|name| name == STRICT);
            has_strict_call = has_strict_tools && chat.has_strict_call && !has_stops;
            vec![(chat.prompt, chat.original)]
        }
        Kind::Completion => parse_prompts("prompt", &mut fields)?,
        Kind::Embedding => parse_prompts("input", &mut fields)?,
    };
    if is_structured {
        if decoding.top_logprobs.is_some() {
            return Err(response_format::conflict("`logprobs`"));
        }
        decoding.constraint = Some(response_format::take(&mut fields)?);
    }
    // Parameters of another route are not consumed, so they are reported as ignored.
    let generates = kind != Kind::Embedding;
    let options: StreamOptions = fields
        .take(
            "stream_options",
            "an object such as {\"include_usage\": true}",
        )?
        .unwrap_or_default();
    let flag_type = "true or false";
    let user_fields =
        ["safety_identifier", "user"].map(|name| fields.take::<String>(name, "a text"));
    let [safety_identifier, user] = user_fields;
    Ok(Request {
        kind,
        model,
        prompts,
        dialect: rules.dialect,
        max_tokens: if generates {
            parse_max_tokens(kind, &mut fields)?
        } else {
            None
        },
        stops: if generates {
            parse_stops(&mut fields)?
        } else {
            Vec::new()
        },
        stream: generates && fields.take("stream", flag_type)?.unwrap_or(false),
        include_usage: options.include_usage,
        return_ids: generates && fields.take("return_token_ids", flag_type)?.unwrap_or(false),
        user: safety_identifier?.or(user?).unwrap_or_default(),
        prove: fields.take("prove", flag_type)?,
        encoder: EncoderOptions::default(),
        base64: !generates
            && fields
                .take::<String>("encoding_format", "a text")?
                .is_some_and(|format| format == "base64"),
        dimensions: if generates {
            None
        } else {
            fields.take("dimensions", number_type)?
        },
        sampling,
        token_options,
        decoding,
        seed_source,
        derivations: Vec::new(),
        has_strict_tools,
        has_strict_call,
        choices_per_prompt,
        ignored: [fields.finish(rules.strict_sampling)?, ignored].concat(),
    })
}

fn parse_stops(fields: &mut Fields) -> Result<Vec<String>, RequestError> {
    let stops = match fields.take("stop", "a text or a list of texts")? {
        None => Vec::new(),
        Some(OneOrMore::One(text)) => vec![text],
        Some(OneOrMore::More(texts)) => texts,
    };
    if stops.len() > MAX_STOPS || stops.iter().any(String::is_empty) {
        let text = format!("`stop` must be at most {MAX_STOPS} texts, none of them empty");
        return Err(RequestError::invalid_field("invalid_value", "stop", text));
    }
    Ok(stops)
}

/// Consumes the token limit under all of its names, of which the first one counts.
fn parse_max_tokens(kind: Kind, fields: &mut Fields) -> Result<Option<usize>, RequestError> {
    let mut limit = None;
    for name in ["max_completion_tokens", "max_tokens", "n_predict"] {
        let value: Option<i64> = fields.take(name, "a number of tokens")?;
        if value == Some(0) {
            let text = format!("`{name}` must be at least 1, or {UNSET} for no limit");
            return Err(RequestError::invalid_field("invalid_value", name, text));
        }
        limit = limit.or(value);
    }
    Ok(match limit {
        None => (kind == Kind::Completion).then_some(DEFAULT_COMPLETION_TOKENS),
        // The only negative value that passes the range check is `UNSET`.
        Some(tokens) => usize::try_from(tokens).ok(),
    })
}

/// Consumes the field `name`, and returns its prompts with their original JSON.
///
/// # Errors
/// The field is missing or invalid.
pub fn parse_prompts(
    name: &str,
    fields: &mut Fields,
) -> Result<Vec<(Prompt, Value)>, RequestError> {
    let prompts = match fields.require(name, "a text, token ids, or a list of either")? {
        Input::Text(text) => vec![Prompt::Text(text)],
        Input::Texts(texts) => texts.into_iter().map(Prompt::Text).collect(),
        Input::Ids(ids) => vec![Prompt::Ids(ids)],
        Input::Lists(lists) => lists.into_iter().map(Prompt::Ids).collect(),
    };
    if prompts.is_empty() || prompts.len() > MAX_PROMPTS {
        return Err(RequestError::invalid_field(
            "invalid_value",
            name,
            format!("`{name}` must have 1 to {MAX_PROMPTS} texts"),
        ));
    }
    let original_json = |prompt: &Prompt| match prompt {
        Prompt::Text(text) => Value::from(text.as_str()),
        _ => Value::Null,
    };
    Ok(prompts
        .into_iter()
        .map(|prompt| (original_json(&prompt), prompt))
        .map(|(original, prompt)| (prompt, original))
        .collect())
}
