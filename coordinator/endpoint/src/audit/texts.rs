//! Compares the logged texts of an audited answer with its token ids. A proof covers only the ids,
//! so the texts count only as far as they match them.

use super::AnswerError;
use crate::answers::{CANCELLED, FAILED};
use crate::engine::Finish;
use crate::log::{Body, Kind, Line};
use crate::receipt::DeliveredAnswer;
use obelysk_model::chat::{ChatTemplate, Message};
use obelysk_model::import::TextTokenizer;
use obelysk_protocol::circuit::lists::TokenMask;
use obelysk_protocol::transcript::Digest;
use obelysk_response::reply::{
    Abilities, Dialect, EncodedPrompt, Prompt, RequestRules, VerifierLevel, decode_as_served,
    read_request,
};
use obelysk_response::schema::{Constraint, SchemaError, Vocabulary};
use obelysk_text::classifier::Classification;
use serde_json::{Value, json};
use std::sync::{Arc, OnceLock};

const DAY_SECONDS: u64 = 86_400;
/// The warning about a prompt that is the request's only if no reasoning may precede JSON.
pub(super) const SKIPPED_REASONING: &str =
    "the server chose to make the model skip its reasoning before JSON, as release 0.2.0 does";

/// A model's name, and the files that give its token ids a meaning. The model id must cover those
/// files.
#[derive(Default)]
#[non_exhaustive]
pub struct AuditedModel {
    /// The name under which the report shows it.
    pub name: String,
    /// Its tokenizer.
    pub tokenizer: Option<TextTokenizer>,
    /// Its chat template.
    pub template: Option<ChatTemplate>,
    /// Whether it generates text.
    pub is_decoder: bool,
    /// Whether its registration has an epoch.
    pub has_hidden_weights: bool,
    /// Its end-of-sequence tokens.
    pub end_tokens: Vec<u32>,
    /// The size of its registered vocabulary.
    pub vocab: u32,
    /// The most tokens of a reranker's pair that it can prove.
    pub max_pair_tokens: u32,
    pub(super) vocabulary: OnceLock<Result<Arc<Vocabulary>, SchemaError>>,
}

/// The decoded token ids of one answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DecodedText {
    pub(super) prompt: String,
    pub(super) completion: String,
    /// Text of the end token that ended the completion; empty if there is none.
    end_token: String,
    pub(super) ending: Ending,
    /// For an embedding, the digest that its receipt must have.
    pub(super) embedding_digest: Option<Digest>,
    pub(super) classification: Option<Classification>,
}

/// The way a completion's tokens end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    /// The last token is the first end token.
    AtEndToken,
    /// There is no end token.
    CutOff,
    /// Tokens follow an end token.
    ContinuesAfterEnd,
    /// The auditor does not know the model's end tokens.
    Unknown,
}

impl DecodedText {
    /// For an embedding, `completion` describes the vector.
    #[must_use]
    pub const fn new(prompt: String, completion: String) -> Self {
        Self {
            prompt,
            completion,
            end_token: String::new(),
            ending: Ending::Unknown,
            embedding_digest: None,
            classification: None,
        }
    }

    /// Records the vector of an embedding.
    #[must_use]
    pub fn with_embedding(self, vector: &[f32]) -> Self {
        Self {
            embedding_digest: Some(DeliveredAnswer::of_vector(vector).digest()),
            ..self
        }
    }

    /// Records a classifier's result.
    #[must_use]
    pub fn with_classification(self, result: Classification) -> Self {
        Self {
            classification: Some(result),
            ..self
        }
    }

    /// Records that the completion stops before the model emitted an end token.
    #[must_use]
    pub fn cut_off(self) -> Self {
        Self {
            ending: Ending::CutOff,
            ..self
        }
    }

    /// Records that the completion continues after an end token.
    #[must_use]
    pub fn goes_on(self) -> Self {
        Self {
            ending: Ending::ContinuesAfterEnd,
            ..self
        }
    }

    /// Records the end token that follows the completion. It is not displayed.
    #[must_use]
    pub fn with_end_token(self, end_token: String) -> Self {
        Self {
            end_token,
            ending: Ending::AtEndToken,
            ..self
        }
    }
}

/// The log's copy of a request, compared with the proved prompt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PromptMatch {
    /// These messages give exactly the prompt's tokens.
    Messages(Vec<Message>),
    /// The logged request gives other tokens or none, or has text that the template drops.
    Differs,
    /// The auditor lacks the files to tokenise it.
    NotCompared,
    /// It is a plain prompt that matches, or there is nothing to compare with.
    Plain,
}

/// The log's copy of an answer's text, compared with the text of its tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CompletionMatch {
    /// They are the same, or there is nothing to compare with.
    Same,
    /// The logged text is only the beginning, and the log gives a reason that allows this.
    Shortened,
    /// The texts differ.
    Differs,
}

/// A chat as a stored log entry may have it: read in another dialect, or with its reasoning skipped.
pub(super) struct EarlierPrompt {
    pub prompt: Prompt,
    /// The warning about that reading.
    pub warning: &'static str,
    /// Whether that reading makes the model skip its reasoning before JSON.
    pub skips_reasoning: bool,
}

/// Parses the logged prompt or messages (`body.asked`) in the same way as the server.
pub(super) fn logged_request(line: &Line, body: &Body) -> Option<Prompt> {
    parse_prompt(line.kind, &body.asked, Dialect::Current)
}

/// Parses a prompt or messages in the form in which the log has them.
fn parse_prompt(kind: Kind, original: &Value, dialect: Dialect) -> Option<Prompt> {
    parse_at(kind, original, dialect, VerifierLevel::default())
}

/// Like [`parse_prompt`], at this level unless the log names one.
fn parse_at(
    kind: Kind,
    original: &Value,
    dialect: Dialect,
    level: VerifierLevel,
) -> Option<Prompt> {
    if kind == Kind::Embedding && original.get("pair").is_some() {
        return serde_json::from_value(original.clone())
            .ok()
            .map(Prompt::Pair);
    }
    let (kind, field) = if kind == Kind::Chat {
        (Kind::Chat, "messages")
    } else {
        (Kind::Completion, "prompt")
    };
    // A chat with tools or template options is logged as an object of those parameters.
    let mut request = if kind == Kind::Chat && original.is_object() {
        original.clone()
    } else {
        json!({ field: original })
    };
    request["model"] = json!("");
    let request = request.to_string();
    // The log has only parameters that the server obeyed.
    let rules = RequestRules {
        strict_parameters: true,
        dialect,
        level,
        ..RequestRules::default()
    };
    let abilities = Abilities {
        can_constrain: true,
        ..Abilities::default()
    };
    let mut prompts = read_request(kind, request.as_bytes(), rules, |_| abilities)
        .ok()?
        .prompts;
    prompts
        .pop()
        .filter(|_| prompts.is_empty())
        .map(|(request_prompt, _)| request_prompt)
}

impl AuditedModel {
    /// Returns the masks that a schema gives the tokens of a logged answer.
    ///
    /// # Errors
    /// The model's files are missing, or the answer does not follow the schema.
    pub fn masks(
        &self,
        constraint: &Constraint,
        line: &Line,
        body: &Body,
    ) -> Result<Vec<TokenMask>, AnswerError> {
        let no_files = || {
            AnswerError::Schema("put the model's public files beside its registration".to_owned())
        };
        let vocabulary = self.vocabulary().ok_or_else(no_files)?;
        let completion = body
            .ids
            .get(line.prompt_tokens as usize..)
            .ok_or(AnswerError::MissingPrompt)?;
        vocabulary
            .and_then(|vocabulary| constraint.masks(&vocabulary, completion))
            .map_err(|error| AnswerError::Schema(error.to_string()))
    }

    /// Returns the bytes of the model's tokens, or `None` without its tokenizer.
    pub(super) fn vocabulary(&self) -> Option<Result<Arc<Vocabulary>, SchemaError>> {
        let tokenizer = self.tokenizer.as_ref()?;
        let build = || Vocabulary::new(tokenizer, self.vocab, &self.end_tokens);
        Some(self.vocabulary.get_or_init(build).clone())
    }

    /// Tokenises a prompt as at this Unix time, because a template may insert the date. Returns `None`
    /// if that fails or the required files are missing.
    fn encode(&self, request_prompt: &Prompt, unix_seconds: u64) -> Option<Vec<u32>> {
        match request_prompt {
            Prompt::Ids(ids) => Some(ids.clone()),
            // Once a prompt is parsed, the dialect only affects how its answers are read.
            _ => Some(
                self.encode_in(request_prompt, unix_seconds, Dialect::Current)?
                    .ids,
            ),
        }
    }

    /// Like [`Self::encode`], but also returns how a server with this dialect reads the answers.
    pub(super) fn encode_in(
        &self,
        request_prompt: &Prompt,
        unix_seconds: u64,
        dialect: Dialect,
    ) -> Option<EncodedPrompt> {
        let template = self
            .template
            .clone()
            .map(|template| template.at_time(unix_seconds));
        let template = template.as_ref().map(AsRef::as_ref);
        request_prompt
            .encode(self.tokenizer.as_ref()?, template, dialect)
            .ok()
    }

    /// Whether a prompt gives the prompt tokens of a log entry. The operator chooses the entry's
    /// time, so the caller must also check [`Self::uses_date`].
    pub(super) fn gives_tokens(&self, request_prompt: &Prompt, line: &Line, body: &Body) -> bool {
        // A request that arrived before midnight may be logged after it.
        let logged_at = line.t / 1000;
        [logged_at, logged_at.saturating_sub(DAY_SECONDS)]
            .into_iter()
            .any(|time| self.gives_tokens_at(request_prompt, line, body, time))
    }

    /// Whether a prompt gives the prompt tokens of a log entry at this Unix time.
    pub(super) fn gives_tokens_at(
        &self,
        request_prompt: &Prompt,
        line: &Line,
        body: &Body,
        unix_seconds: u64,
    ) -> bool {
        self.encode(request_prompt, unix_seconds)
            .is_some_and(|ids| body.ids.get(..line.prompt_tokens as usize) == Some(&ids[..]))
    }

    /// Whether the template inserts the date or the time into this prompt.
    pub(super) fn uses_date(&self, request_prompt: &Prompt) -> bool {
        // Sunday 2001-09-09 01:46:40 and Tuesday 2023-11-14 22:13:20 differ in every field.
        matches!(
            request_prompt,
            Prompt::Messages(_) | Prompt::Conversation(_)
        ) && self.encode(request_prompt, 1_000_000_000)
            != self.encode(request_prompt, 1_700_000_000)
    }

    /// Returns the chat `original` in another dialect or with its reasoning skipped, if only that gives the
    /// prompt tokens of a log entry.
    pub(super) fn earlier_prompt(
        &self,
        original: &Value,
        line: &Line,
        body: &Body,
    ) -> Option<EarlierPrompt> {
        let newest = |dialect| parse_at(Kind::Chat, original, dialect, VerifierLevel::NEWEST);
        if let Some((named, prompt)) = newest(Dialect::Current).zip(newest(Dialect::Unnamed))
            && named != prompt
            && self.gives_tokens(&prompt, line, body)
            && !self.gives_tokens(&named, line, body)
        {
            let warning = Dialect::Unnamed.warning()?;
            return Some(EarlierPrompt {
                prompt,
                warning,
                skips_reasoning: false,
            });
        }
        let usual = parse_prompt(Kind::Chat, original, Dialect::Current)?;
        let in_dialect = |dialect: Dialect| {
            let mut prompt = parse_prompt(Kind::Chat, original, dialect)?;
            prompt.skip_reasoning();
            let warning = dialect.warning().unwrap_or(SKIPPED_REASONING);
            (prompt != usual && self.gives_tokens(&prompt, line, body)).then_some(EarlierPrompt {
                prompt,
                warning,
                skips_reasoning: true,
            })
        };
        let earlier = Dialect::ALL.into_iter().find_map(in_dialect);
        earlier.filter(|_| !self.gives_tokens(&usual, line, body))
    }

    /// Whether the chat `original` gives the prompt tokens of a log entry at the newest level.
    pub(super) fn is_newest_prompt(&self, original: &Value, line: &Line, body: &Body) -> bool {
        let newest = parse_at(
            Kind::Chat,
            original,
            Dialect::Current,
            VerifierLevel::NEWEST,
        );
        newest.is_some_and(|prompt| self.gives_tokens(&prompt, line, body))
    }

    /// Whether the files needed to tokenise this prompt are available, so that a failure of
    /// [`Self::encode`] is due to the prompt.
    pub(super) const fn has_files_for(&self, request_prompt: &Prompt) -> bool {
        match request_prompt {
            Prompt::Ids(_) => true,
            Prompt::Text(_) | Prompt::Pair(_) => self.tokenizer.is_some(),
            Prompt::Messages(_) | Prompt::Conversation(_) => {
                self.tokenizer.is_some() && self.template.is_some()
            }
        }
    }

    pub(super) fn match_prompt(
        &self,
        line: &Line,
        body: &Body,
        decoded: &DecodedText,
    ) -> PromptMatch {
        // `serve` logs no request for a prompt of token ids.
        if body.asked.is_null() {
            return PromptMatch::Plain;
        }
        // `generate` passes any role to the template as it is, also those that `serve` refuses or
        // renames.
        let raw_messages = serde_json::from_value(body.asked.clone())
            .ok()
            .map(Prompt::Messages);
        let mut result = PromptMatch::Differs;
        let served = self
            .earlier_prompt(&body.asked, line, body)
            .map(|earlier| earlier.prompt)
            .or_else(|| logged_request(line, body));
        // The log names the level only of a chat with tools. Another chat may have had merged system
        // messages, or control tokens as text.
        let whole = (line.kind == Kind::Chat).then(|| {
            parse_at(
                line.kind,
                &body.asked,
                Dialect::Current,
                VerifierLevel::NEWEST,
            )
        });
        for request_prompt in served
            .into_iter()
            .chain(raw_messages)
            .chain(whole.flatten())
        {
            if !self.has_files_for(&request_prompt) {
                result = PromptMatch::NotCompared;
            } else if self.gives_tokens(&request_prompt, line, body) {
                return match request_prompt {
                    // A template may drop a message or a part of one, which the proof then does not
                    // cover.
                    Prompt::Messages(messages) if contains_in_order(&decoded.prompt, &messages) => {
                        PromptMatch::Messages(messages)
                    }
                    Prompt::Messages(_) => PromptMatch::Differs,
                    _ => PromptMatch::Plain,
                };
            }
        }
        result
    }

    pub(super) fn match_completion(
        &self,
        line: &Line,
        body: &Body,
        decoded: &DecodedText,
    ) -> CompletionMatch {
        let Some(tokenizer) = &self.tokenizer else {
            return CompletionMatch::Same;
        };
        if line.kind == Kind::Embedding {
            return if body.text.is_empty() {
                CompletionMatch::Same
            } else {
                CompletionMatch::Differs
            };
        }
        let Some((prompt, completion)) = body.ids.split_at_checked(line.prompt_tokens as usize)
        else {
            return CompletionMatch::Differs;
        };
        // `generate` and `run` log special tokens by name. `serve` drops them, and does not decode
        // an end token at all.
        let mut texts = vec![
            format!("{}{}", decoded.completion, decoded.end_token),
            decode_as_served(tokenizer, prompt, completion),
        ];
        texts.extend(
            completion
                .split_last()
                .filter(|_| decoded.ending == Ending::AtEndToken)
                .map(|(_, before)| decode_as_served(tokenizer, prompt, before)),
        );
        // Without a tokenizer, `generate --ids` logs no text.
        let has_no_text = body.text.is_empty()
            && serde_json::from_value::<Vec<u32>>(body.asked.clone())
                .is_ok_and(|ids| ids == prompt);
        let may_be_shorter =
            has_no_text || [Finish::Stop.name(), CANCELLED, FAILED].contains(&line.finish.as_str());
        if texts.contains(&body.text) {
            CompletionMatch::Same
        } else if may_be_shorter && texts.iter().any(|text| text.starts_with(&body.text)) {
            CompletionMatch::Shortened
        } else {
            CompletionMatch::Differs
        }
    }
}

fn contains_in_order(text: &str, messages: &[Message]) -> bool {
    messages
        .iter()
        .try_fold(text, |rest, message| {
            Some(rest.split_once(message.content.trim())?.1)
        })
        .is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_test_models::tiny::{self, Family, Options};

    #[test]
    fn messages_that_the_template_refuses_differ_from_the_prompt() {
        let folder = tempfile::tempdir().unwrap();
        tiny::write(
            Family::Llama,
            folder.path(),
            1,
            &Options {
                layers: 1,
                ..Options::for_family(Family::Llama)
            },
        )
        .unwrap();
        std::fs::write(
            folder.path().join("chat_template.jinja"),
            "{{ raise_exception('no') }}",
        )
        .unwrap();
        let tokenizer = TextTokenizer::read(&folder.path().join("tokenizer.json")).ok();
        let mut model = AuditedModel {
            tokenizer,
            template: ChatTemplate::read(folder.path()).unwrap(),
            ..AuditedModel::default()
        };
        let line = json!({
            "v": 1, "n": 0, "prev": "", "t": 0, "id": "", "key": "", "model_id": "", "kind": "chat", "prompt_tokens": 1,
            "completion_tokens": 1, "finish": "length", "prove": false, "body": "",
        });
        let body = json!({ "n": 0, "nonce": "", "ids": [1, 2], "asked": [{ "role": "user", "content": "Hi" }], "text": "" });
        let line = serde_json::from_value(line).unwrap();
        let body = serde_json::from_value(body).unwrap();
        let decoded = DecodedText::new(String::new(), String::new());
        assert_eq!(
            model.match_prompt(&line, &body, &decoded),
            PromptMatch::Differs
        );
        model.template = None;
        assert_eq!(
            model.match_prompt(&line, &body, &decoded),
            PromptMatch::NotCompared
        );
    }

    #[test]
    fn a_template_inserts_the_date_of_the_log_entry() {
        let folder = tempfile::tempdir().unwrap();
        tiny::write(
            Family::Llama,
            folder.path(),
            1,
            &Options::for_family(Family::Llama),
        )
        .unwrap();
        std::fs::write(
            folder.path().join("chat_template.jinja"),
            "{{ 'a b ' * (strftime_now('%d') | int) }}",
        )
        .unwrap();
        let tokenizer = TextTokenizer::read(&folder.path().join("tokenizer.json")).unwrap();
        let ids = tokenizer.encode_plain("a b a b ").unwrap();
        let model = AuditedModel {
            tokenizer: Some(tokenizer),
            template: ChatTemplate::read(folder.path()).unwrap(),
            ..AuditedModel::default()
        };
        let messages = json!([{ "role": "user", "content": "Hi" }]);
        let prompt = Prompt::Messages(serde_json::from_value(messages).unwrap());
        let body = json!({ "n": 0, "nonce": "", "ids": ids, "asked": null, "text": "" });
        let body = serde_json::from_value(body).unwrap();
        let matches_on = |day: u64| {
            let line = json!({
                "v": 1, "n": 0, "prev": "", "t": (day - 1) * 86_400_000, "id": "", "key": "",
                "model_id": "", "kind": "chat", "prompt_tokens": ids.len(), "completion_tokens": 0,
                "finish": "length", "prove": false, "body": "",
            });
            model.gives_tokens(&prompt, &serde_json::from_value(line).unwrap(), &body)
        };
        assert_eq!([1, 2, 3, 4].map(matches_on), [false, true, true, false]);
    }

    #[test]
    fn a_message_that_the_template_dropped_is_not_in_the_prompt() {
        let messages = [
            Message::new("system", "Be brief. "),
            Message::new("user", "Hi"),
        ];
        assert!(contains_in_order(
            "<s>system: Be brief.</s><s>user: Hi</s>",
            &messages
        ));
        assert!(!contains_in_order("<s>user: Hi</s>", &messages));
        assert!(!contains_in_order("<s>user: Hi Be brief.</s>", &messages));
    }
}
