//! Parses request bodies, in the formats that OpenAI's clients send, into a [`Request`].

use super::abilities::Abilities;
use super::conversation;
use super::decoding::AnswerDecoding;
use super::default_sampling::DefaultSampling;
use super::encoders::EncoderOptions;
use super::error::RequestError;
use super::fields::{Fields, IgnoredFields, Kind, SeedSource, TokenOptions};
use super::level::{self, VerifierLevel};
use super::parameters::{MAX_CHOICES, UNSET};
use super::prompt::{EncodedPrompt, Prompt};
use super::response_format::{self, VLLM_PARAMETERS};
use super::stored::Dialect;
use super::terms::Terms;
use super::token_choices;
use super::token_limits::{Beside, TokenLimits};
use super::tools::STRICT;
use crate::schema::{Constraint, Vocabulary};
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

/// The way in which a request is read. Servers use [`Self::SERVED`], not the default.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestRules {
    /// Whether every invalid or unsupported parameter fails the request.
    pub strict_parameters: bool,
    /// The conventions for chats.
    pub dialect: Dialect,
    /// The level of a request that names none.
    pub level: VerifierLevel,
    /// The seed for a request that samples and has none. A server chooses it anew for each.
    pub random_seed: u64,
}

impl RequestRules {
    /// The rules of this release's servers, which then also call [`Request::check_obeyed`].
    pub const SERVED: Self = Self {
        strict_parameters: true,
        dialect: Dialect::Current,
        level: VerifierLevel::NEWEST,
        random_seed: 0,
    };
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
    /// The oldest release whose verifier must accept the response.
    pub level: VerifierLevel,
    /// Whether the request itself names that level.
    pub names_level: bool,
    /// The server's default sampling, if it applies.
    pub default_sampling: Option<DefaultSampling>,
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
    /// Whether the client keeps checkpoints, and so will ask for a continued proof.
    pub continued_proofs: bool,
    /// The task and its parameters, if the model is an encoder.
    pub encoder: EncoderOptions,
    /// Whether embeddings are encoded as base64.
    pub base64: bool,
    /// The embedding size that the client requires, if any.
    pub dimensions: Option<usize>,
    /// The requested `top_k`, `top_p`, `logprobs` and `echo`.
    pub token_options: TokenOptions,
    /// The engine, and the parameters that are obeyed and that the proofs then cover.
    pub decoding: AnswerDecoding,
    /// The origin of the seed in `decoding`.
    pub seed_source: SeedSource,
    /// One derivation per answer, once the server has derived the seeds. They replace the seed in
    /// `decoding`.
    pub derivations: Vec<Derivation>,
    /// Number of answers per prompt (`n`).
    pub choices_per_prompt: usize,
    /// Names of the fields that were ignored.
    pub ignored: Vec<String>,
    /// Those of them, apart from strict tools, without which the answer may not be the requested one.
    pub(super) needed: Vec<String>,
    /// Whether strict tools are left for [`Self::constrain`].
    pub has_strict_tools: bool,
    /// Whether grammar 1 tries to constrain a demanded call, in [`Self::constrain_call`].
    pub has_strict_call: bool,
    /// Whether every token of an answer may have a mask.
    pub has_long_masks: bool,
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

    /// Returns the temperature and the seed, or `None` for greedy decoding.
    #[must_use]
    pub const fn sampling(&self) -> Option<Sampling> {
        self.decoding.parameters.sampling()
    }

    /// Returns the server's choices that the response and its receipt must name.
    #[must_use]
    pub fn terms(&self) -> Terms {
        // No level changes what an encoder's response has.
        let is_announced = self.level.is_announced() && self.kind != Kind::Embedding;
        Terms {
            level: is_announced.then_some(self.level),
            default_sampling: self.default_sampling,
            ..Terms::default()
        }
    }

    /// Whether the request or its response states the level. Otherwise a verifier cannot know it.
    #[must_use]
    pub fn has_known_level(&self) -> bool {
        self.names_level || self.level.is_announced()
    }

    /// Like [`Self::constrain`], and gives the constraint the limits of the request's level.
    ///
    /// # Errors
    /// As [`Self::constrain`].
    pub fn constrain_at_level(
        &mut self,
        prompts: &mut [EncodedPrompt],
        vocabulary: &Vocabulary,
    ) -> Result<(), RequestError> {
        self.constrain(prompts, vocabulary)?;
        if self.has_long_masks {
            let constraint = self.decoding.constraint.take();
            self.decoding.constraint = constraint.map(Constraint::with_long_masks);
        }
        Ok(())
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
        self.sampling().map(|sampling| Sampling {
            seed: seed(sampling.seed),
            ..sampling
        })
    }
}

/// A request's checked fields, without the unusable ones that its level skips.
pub(super) struct LeveledFields {
    pub fields: Fields,
    pub level: VerifierLevel,
    names_level: bool,
    limits: TokenLimits,
}

impl LeveledFields {
    /// Parses a request body, and finds its level.
    pub fn read(body: &[u8], rules: RequestRules) -> Result<Self, RequestError> {
        let mut fields = Fields::parse(body)?;
        let named = VerifierLevel::take(&mut fields)?;
        let mut level = named.unwrap_or(rules.level);
        if let Some(parameter) = level::refused_by_0_2_1(&fields, rules.strict_parameters) {
            level = level.max(VerifierLevel::V0_2_2.required_by(parameter, named)?);
        }
        if level.obeys_reasoning() {
            super::responses::restate_parameters(&mut fields);
        }
        let limits = TokenLimits::of(&fields);
        if !rules.strict_parameters {
            let obeyed = level.composes_options().then_some(&VLLM_PARAMETERS[..]);
            fields = fields.skip_unusable(obeyed.unwrap_or_default());
        }
        Ok(Self {
            fields: fields.checked()?,
            level,
            names_level: named.is_some(),
            limits,
        })
    }
}

/// Refuses the log-probabilities of a prompt, unless the answer is simply the likeliest one. Its
/// proof treats the prompt as a part of the answer.
fn check_scored_prompt(decoding: &AnswerDecoding) -> Result<(), RequestError> {
    let text = if decoding.parameters.sampling().is_some() {
        "a sampled answer: set `temperature` to 0, or remove `echo`"
    } else if decoding.parameters.is_adjusted() || decoding.constraint.is_some() {
        "an answer with a penalty, a bias or a constraint: remove that, or `echo`"
    } else {
        return Ok(());
    };
    let text = format!("one proof cannot cover both the log-probabilities of a prompt and {text}");
    Err(RequestError::invalid_field(
        "unsupported_value",
        "echo",
        text,
    ))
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
    let LeveledFields {
        mut fields,
        level,
        names_level,
        limits,
    } = LeveledFields::read(body, rules)?;
    let model: String =
        fields.require("model", "the name of a model: GET /v1/models lists them")?;
    let generates = kind != Kind::Embedding;
    let mut abilities = abilities(&model);
    abilities.logit_fraction = abilities.logit_fraction.filter(|_| generates);
    abilities.can_compose &= generates && level.composes_options();
    abilities.can_limit_tokens &= generates && level.composes_options();
    let token_choices = token_choices::take(&mut fields, abilities)?;
    // An answer has one constraint, so strict tools are then listed as ignored.
    abilities.can_constrain &= token_choices.is_none();
    let is_structured =
        abilities.can_constrain && generates && response_format::is_structured(&fields);
    abilities.can_truncate &= !is_structured || abilities.can_compose;
    let default_sampling = abilities
        .default_sampling
        .filter(|_| level.has_default_sampling() && abilities.logit_fraction.is_some())
        .filter(|sampling| sampling.apply(&mut fields));
    if generates && level.composes_options() {
        fields.remove_unused_sampling();
    }
    let token_options = fields.token_options(kind)?;
    let has_seed = fields.seed().is_some();
    let sampling = abilities
        .logit_fraction
        .and_then(|fraction| fields.take_sampling(fraction, rules.random_seed));
    let mut decoding = abilities.take_decoding(
        &mut fields,
        kind,
        token_options,
        sampling,
        rules.strict_parameters,
    )?;
    decoding.constraint = token_choices;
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
            let chat = conversation::take(&mut fields, rules.dialect, level)?;
            ignored = chat.ignored;
            // This must not depend on which of them the server obeys, which a verifier may not know.
            let has_no_lists = token_options.logprobs.is_none()
                && token_options.top_k.is_none()
                && token_options.top_p.is_none();
            has_strict_tools = abilities.can_constrain
                && (has_no_lists || abilities.can_compose)
                && ignored.iter().any(|name| name == STRICT);
            has_strict_call = has_strict_tools
                && has_no_lists
                && decoding.parameters.is_plain()
                && chat.has_strict_call
                && !has_stops;
            vec![(chat.prompt, chat.original)]
        }
        Kind::Completion => parse_prompts("prompt", &mut fields)?,
        Kind::Embedding => parse_prompts("input", &mut fields)?,
    };
    if is_structured {
        if decoding.parameters.top_logprobs().is_some() && !abilities.can_compose {
            return Err(response_format::conflict("`logprobs` for this model"));
        }
        decoding.constraint = Some(response_format::take(&mut fields)?);
    }
    let beside = Beside {
        has_strict_tools: ignored.iter().any(|name| name == STRICT),
        has_stops,
    };
    match limits.apply(&mut decoding, abilities, beside) {
        Ok(obeyed) => fields.obey(&obeyed),
        Err(error) if rules.strict_parameters => return Err(error),
        // Servers before 0.3.0 answered without them.
        Err(_) => {}
    }
    if decoding.scores_prompt && kind == Kind::Completion {
        check_scored_prompt(&decoding)?;
    }
    // Parameters of another route are not consumed, so they are reported as ignored.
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
    let mut request = Request {
        kind,
        model,
        prompts,
        dialect: rules.dialect,
        level,
        names_level,
        default_sampling,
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
        continued_proofs: fields.take("continued_proofs", flag_type)?.unwrap_or(false),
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
        token_options,
        decoding,
        seed_source,
        derivations: Vec::new(),
        has_strict_tools,
        has_strict_call,
        has_long_masks: abilities.can_compose,
        choices_per_prompt,
        ignored,
        needed: Vec::new(),
    };
    let IgnoredFields { names, needed } = fields.finish(sampling.is_some())?;
    request.ignored.splice(..0, names);
    request.needed = needed;
    Ok(request)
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
pub(crate) fn parse_prompts(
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
