//! Parses request bodies, in the formats that OpenAI's clients send, into a [`Request`].

use crate::abilities::Abilities;
use crate::conversation;
use crate::error::ApiError;
use crate::fields::{Fields, TokenOptions};
use crate::log::{Decoding, Kind};
use crate::messages::TextParts;
use crate::parameters::{MAX_CHOICES, UNSET};
use crate::seed::{Derivation, SeedSource};
use crate::tools::CallRules;
use obelysk_model::chat::{Conversation, Message};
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
    /// The way in which a message's text parts are joined.
    pub text_parts: TextParts,
}

/// One input to a model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Prompt {
    /// Plain text.
    Text(String),
    /// Token ids.
    Ids(Vec<u32>),
    /// A conversation.
    Messages(Vec<Message>),
    /// A conversation with tools or template options.
    Conversation(Conversation),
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
    /// The tool calls that an answer may make, if the model is offered tools.
    pub call_rules: Option<CallRules>,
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
    /// Whether embeddings are encoded as base64.
    pub base64: bool,
    /// The embedding size that the client requires, if any.
    pub dimensions: Option<usize>,
    /// The sampling parameters; `None` for greedy decoding.
    pub sampling: Option<Sampling>,
    /// The requested `top_k`, `top_p`, `logprobs` and `echo`.
    pub token_options: TokenOptions,
    /// The engine, and those of `token_options` that are obeyed and that the proofs then cover.
    pub decoding: Decoding,
    /// The origin of the seed in `sampling`.
    pub seed_source: SeedSource,
    /// One derivation per answer, once the server has derived the seeds. They replace the seed in
    /// `sampling`.
    pub derivations: Vec<Derivation>,
    /// Number of answers per prompt (`n`).
    pub choices_per_prompt: usize,
    /// Names of the fields that were ignored.
    pub ignored: Vec<String>,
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

/// Parses a request body for models that can at most sample.
///
/// # Errors
/// As [`read_for`].
#[cfg(test)]
pub fn read(
    kind: Kind,
    body: &[u8],
    strict: bool,
    logit_fraction: impl Fn(&str) -> Option<u8>,
) -> Result<Request, ApiError> {
    let rules = RequestRules {
        strict_sampling: strict,
        ..RequestRules::default()
    };
    read_for(kind, body, rules, |model| Abilities {
        logit_fraction: logit_fraction(model),
        ..Abilities::default()
    })
}

/// Parses a request body. `abilities` says what the server can do with the model of a given name.
///
/// # Errors
/// A field is invalid or unsupported; the error names it.
pub fn read_for(
    kind: Kind,
    body: &[u8],
    rules: RequestRules,
    abilities: impl Fn(&str) -> Abilities,
) -> Result<Request, ApiError> {
    let mut fields = if rules.strict_parameters {
        Fields::read(body)?
    } else {
        Fields::read_leniently(body, rules.strict_sampling)?
    };
    let model: String =
        fields.require("model", "the name of a model: GET /v1/models lists them")?;
    let token_options = fields.token_options(kind)?;
    let has_seed = fields.seed().is_some();
    let abilities = abilities(&model);
    let sampling = abilities
        .logit_fraction
        .filter(|_| kind != Kind::Embedding)
        .and_then(|fraction| fields.take_sampling(fraction));
    let decoding = abilities.take_decoding(&mut fields, kind, token_options, sampling.is_some())?;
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
    let mut call_rules = None;
    let mut ignored = Vec::new();
    let prompts = match kind {
        Kind::Chat => {
            let chat = conversation::take(&mut fields, rules.text_parts)?;
            call_rules = chat.call_rules;
            ignored = chat.ignored;
            vec![(chat.prompt, chat.original)]
        }
        Kind::Completion => parse_prompts("prompt", &mut fields)?,
        Kind::Embedding => parse_prompts("input", &mut fields)?,
    };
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
        call_rules,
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
        choices_per_prompt,
        ignored: [fields.finish(rules.strict_sampling)?, ignored].concat(),
    })
}

fn parse_stops(fields: &mut Fields) -> Result<Vec<String>, ApiError> {
    let stops = match fields.take("stop", "a text or a list of texts")? {
        None => Vec::new(),
        Some(OneOrMore::One(text)) => vec![text],
        Some(OneOrMore::More(texts)) => texts,
    };
    if stops.len() > MAX_STOPS || stops.iter().any(String::is_empty) {
        let text = format!("`stop` must be at most {MAX_STOPS} texts, none of them empty");
        return Err(ApiError::invalid_field("invalid_value", "stop", text));
    }
    Ok(stops)
}

/// Consumes the token limit under all of its names, of which the first one counts.
fn parse_max_tokens(kind: Kind, fields: &mut Fields) -> Result<Option<usize>, ApiError> {
    let mut limit = None;
    for name in ["max_completion_tokens", "max_tokens", "n_predict"] {
        let value: Option<i64> = fields.take(name, "a number of tokens")?;
        if value == Some(0) {
            let text = format!("`{name}` must be at least 1, or {UNSET} for no limit");
            return Err(ApiError::invalid_field("invalid_value", name, text));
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
pub fn parse_prompts(name: &str, fields: &mut Fields) -> Result<Vec<(Prompt, Value)>, ApiError> {
    let prompts = match fields.require(name, "a text, token ids, or a list of either")? {
        Input::Text(text) => vec![Prompt::Text(text)],
        Input::Texts(texts) => texts.into_iter().map(Prompt::Text).collect(),
        Input::Ids(ids) => vec![Prompt::Ids(ids)],
        Input::Lists(lists) => lists.into_iter().map(Prompt::Ids).collect(),
    };
    if prompts.is_empty() || prompts.len() > MAX_PROMPTS {
        return Err(ApiError::invalid_field(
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

#[cfg(test)]
mod tests {
    use super::*;

    fn chat(messages: &str) -> Result<Vec<Message>, ApiError> {
        let request = read(
            Kind::Chat,
            format!("{{\"model\": \"m\", \"messages\": {messages}}}").as_bytes(),
            false,
            |_| None,
        )?;
        let Some((Prompt::Messages(messages), _)) = request.prompts.into_iter().next() else {
            panic!("a conversation")
        };
        Ok(messages)
    }

    #[test]
    fn messages_are_parsed_in_the_formats_that_clients_send() {
        let parts = r#"[{"role": "developer", "content": "Be brief."},
            {"role": "user", "name": "a", "content": [{"type": "text", "text": "What "}, {"type": "text", "text": "is it?"}]}]"#;
        assert_eq!(
            chat(parts).unwrap(),
            [
                Message::new("system", "Be brief."),
                Message::new("user", "What \nis it?")
            ]
        );
        for (messages, param) in [
            (
                r#"[{"role": "user", "content": [{"type": "image_url", "image_url": {"url": "x"}}]}]"#,
                "messages[0].content",
            ),
            (
                r#"[{"role": "user", "content": "a"}, {"role": "tool", "content": "b"}]"#,
                "messages[1].tool_call_id",
            ),
            (r#"[{"content": "a"}]"#, "messages[0].role"),
            (
                r#"[{"role": "assistant", "content": null, "tool_calls": [{}]}]"#,
                "messages[0].tool_calls[0]",
            ),
            ("[]", "messages"),
            (r#""a""#, "messages"),
        ] {
            assert_eq!(
                chat(messages).unwrap_err().param.as_deref(),
                Some(param),
                "{messages}"
            );
        }
    }

    #[test]
    fn prompts_are_text_or_token_ids_alone_or_in_a_list() {
        let parse = |prompt: &str| {
            let request = read(
                Kind::Completion,
                format!("{{\"model\": \"m\", \"prompt\": {prompt}}}").as_bytes(),
                false,
                |_| None,
            )?;
            assert_eq!(request.max_tokens, Some(16));
            Ok::<_, ApiError>(
                request
                    .prompts
                    .into_iter()
                    .map(|(prompt, _)| prompt)
                    .collect::<Vec<_>>(),
            )
        };
        assert_eq!(parse(r#""a""#).unwrap(), [Prompt::Text("a".into())]);
        assert_eq!(parse(r#"["a", "b"]"#).unwrap().len(), 2);
        assert_eq!(parse("[1, 2]").unwrap(), [Prompt::Ids(vec![1, 2])]);
        assert_eq!(
            parse("[[1], [2, 3]]").unwrap(),
            [Prompt::Ids(vec![1]), Prompt::Ids(vec![2, 3])]
        );
        for prompt in ["[]", "[-1]", "{}", "null", r#"["a", 1]"#] {
            assert_eq!(
                parse(prompt).unwrap_err().param.as_deref(),
                Some("prompt"),
                "{prompt}"
            );
        }
    }

    #[test]
    fn each_choice_gets_its_own_seed() {
        let body = r#"{"model": "m", "prompt": ["a", "b"], "n": 2, "temperature": 1, "seed": 9007199254740991}"#;
        let request = read(Kind::Completion, body.as_bytes(), false, |_| Some(20)).unwrap();
        assert_eq!(
            request.prompts.len(),
            2,
            "a prompt is stored once, however many answers it gets"
        );
        let texts: Vec<_> = request
            .answer_prompts()
            .map(|(_, original)| original.as_str().unwrap())
            .collect();
        let seeds: Vec<_> = (0..4)
            .map(|i| request.sampling_of(i).unwrap().seed)
            .collect();
        assert_eq!(
            (texts, seeds),
            (vec!["a", "a", "b", "b"], vec![SEED_LIMIT - 1, 0, 1, 2])
        );
        for (body, param) in [
            (r#"{"model": "m", "prompt": "a", "n": 2}"#, "n"),
            (
                r#"{"model": "m", "prompt": "a", "n": 0, "temperature": 1}"#,
                "n",
            ),
            (
                r#"{"model": "m", "prompt": "a", "n": 2, "temperature": 1, "top_k": 1}"#,
                "n",
            ),
        ] {
            let error = read(Kind::Completion, body.as_bytes(), false, |_| Some(20)).unwrap_err();
            assert_eq!(error.param.as_deref(), Some(param), "{body}");
        }
    }

    #[test]
    fn both_token_limit_fields_are_accepted_and_invalid_options_rejected() {
        let read = |extra_fields: &str| {
            read(
                Kind::Chat,
                format!(
                    r#"{{"model": "m", "messages": [{{"role": "user", "content": "a"}}], {extra_fields}}}"#
                )
                .as_bytes(),
                false,
                |_| None,
            )
        };
        assert_eq!(read(r#""max_tokens": 5"#).unwrap().max_tokens, Some(5));
        assert_eq!(read(r#""n_predict": 5.0"#).unwrap().max_tokens, Some(5));
        assert_eq!(read(r#""max_tokens": -1"#).unwrap().max_tokens, None);
        assert_eq!(read(r#""dimensions": 8"#).unwrap().ignored, ["dimensions"]);
        assert_eq!(
            read(r#""max_tokens": 5, "max_completion_tokens": 7"#)
                .unwrap()
                .max_tokens,
            Some(7)
        );
        assert_eq!(
            read(r#""stop": "x", "stream": true, "stream_options": {"include_usage": true}"#)
                .unwrap()
                .stops,
            ["x"]
        );
        for invalid_field in [
            r#""max_tokens": 0"#,
            r#""max_tokens": -2"#,
            r#""stop": [""]"#,
            r#""stream": "yes""#,
            r#""encoding_format": "hex""#,
        ] {
            assert_eq!(
                read(invalid_field).unwrap_err().status,
                400,
                "{invalid_field}"
            );
        }
    }
}
