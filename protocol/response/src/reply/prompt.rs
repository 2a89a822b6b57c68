//! Renders and tokenises a prompt, and determines from its end how the answers are read.

use super::channels;
use super::control_tokens::{ControlTokens, encode_marked};
use super::decoder::{ReplyDecoder, ReplyFormat, Syntax};
use super::error::RequestError;
use super::level::VerifierLevel;
use super::messages::is_about_tools;
use super::output::Reply;
use super::pair::TextPair;
use super::probe::Probe;
use super::stored::Dialect;
use super::survey::{self, WholeChat};
use super::tags::TagSyntax;
use super::tools::{CallRules, restore_spaces};
use crate::grammar::is_same_schema;
use crate::schema::{Block, Reasoning};
use crate::warnings::Warnings;
use obelysk_text::chat::{ChatError, Conversation, Message, PromptEnd, Template};
use obelysk_text::tokenizer::Tokenize;
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// One input to a model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Prompt {
    /// Plain text.
    Text(String),
    /// A reranker's query and document.
    Pair(TextPair),
    /// Token ids.
    Ids(Vec<u32>),
    /// A conversation.
    Messages(Vec<Message>),
    /// A conversation with tools, reasoning or template options.
    Conversation(Chat),
}

/// The inputs of a chat template, with the calls that an answer may make.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chat {
    pub(super) conversation: Conversation,
    pub(super) rules: CallRules,
    /// What may precede the content, if that is JSON.
    pub(super) structured: Option<Preamble>,
    pub(super) level: VerifierLevel,
}

impl Chat {
    /// Returns the ids of the calls in the history.
    pub(super) fn call_ids(&self) -> BTreeSet<String> {
        let messages = self.conversation.messages.iter();
        let calls = messages.filter_map(|message| message["tool_calls"].as_array());
        let ids = calls.flatten().filter_map(|call| call["id"].as_str());
        ids.map(str::to_owned).collect()
    }
}

/// Whether a model may reason before it answers in JSON.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Preamble {
    /// The prompt makes it skip its reasoning.
    Skipped,
    /// It may, if its tokens or its prompt show that it is a model that reasons.
    Allowed,
    /// It may, because the request turns reasoning on.
    Requested,
}

/// A tokenised prompt.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct EncodedPrompt {
    /// Its token ids.
    pub ids: Vec<u32>,
    /// The way in which its answers are read.
    pub format: ReplyFormat,
}

/// A whole answer, as the server sends it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Completion {
    /// The text before any stop sequence, without special tokens.
    pub text: String,
    /// The parts of that text.
    pub reply: Reply,
    /// `stop` or `tool_calls`; `length` if there is neither an end token nor a stop sequence, or
    /// if the answer is incomplete under its schema.
    pub finish_reason: &'static str,
    /// Whether there is an end token or a stop sequence.
    pub has_ended: bool,
    /// The number of tokens up to the one that ended the answer.
    pub tokens: usize,
    /// The number of tokens up to the last one that gave reasoning.
    pub reasoning_tokens: usize,
}

impl Prompt {
    /// Returns the chat that a server makes of these messages, but with any roles.
    #[must_use]
    pub fn of_messages(messages: &[Message]) -> Self {
        let mut chat = Chat {
            level: VerifierLevel::NEWEST,
            ..Chat::default()
        };
        chat.conversation.messages = messages.iter().map(|it| json!(it)).collect();
        Self::Conversation(chat)
    }

    /// Tokenises the prompt. A template that inserts the date must have been given the time.
    ///
    /// # Errors
    /// A chat has no template, the template refuses it or does not support its tools, or the
    /// tokenizer fails.
    pub fn encode(
        &self,
        tokenizer: &dyn Tokenize,
        template: Option<&Template>,
        dialect: Dialect,
    ) -> Result<EncodedPrompt, RequestError> {
        let untokenisable =
            |param| RequestError::invalid_value(param, "is refused by the model's tokenizer");
        let template = template.ok_or_else(|| {
            RequestError::invalid_field(
                "unsupported_value",
                "model",
                "the model has no chat template",
            )
        });
        let mut format = ReplyFormat {
            syntax: Syntax::Tags(TagSyntax::default()),
            ..ReplyFormat::default()
        };
        let mut continued = None;
        let mut whole = None;
        let mut text = match self {
            Self::Ids(ids) => return Ok(ids.clone().into()),
            Self::Text(text) => {
                let ids = tokenizer.to_ids(text, true);
                return Ok(ids.ok_or_else(|| untokenisable("prompt"))?.into());
            }
            Self::Pair(pair) => {
                let refused = || {
                    let problem =
                        "is refused by the model's tokenizer, or its limit leaves no room for text";
                    RequestError::invalid_value("documents", problem)
                };
                return Ok(pair.encode(tokenizer).ok_or_else(refused)?.into());
            }
            Self::Messages(messages) => template?.render(messages).map_err(refused)?,
            Self::Conversation(chat) => {
                let template = template?;
                if chat.level.keeps_whole_request() {
                    whole = Some(WholeChat::new(
                        chat,
                        ControlTokens {
                            tokenizer,
                            template,
                        },
                    )?);
                }
                let chat = whole.as_ref().map_or(chat, |whole| &whole.chat);
                continued = chat
                    .conversation
                    .messages
                    .last()
                    .filter(|_| chat.conversation.end == PromptEnd::InsideLastMessage)
                    .and_then(|last| last["content"].as_str());
                render(chat, tokenizer, template, &mut format)?
            }
        };
        let tokenise = |text: &str| {
            let ids = match &whole {
                Some(whole) => encode_marked(tokenizer, text, &whole.mark),
                None => tokenizer.to_ids(text, false),
            };
            ids.ok_or_else(|| untokenisable("messages"))
        };
        let preamble = match self {
            Self::Conversation(chat) => chat.structured,
            _ => None,
        };
        if preamble == Some(Preamble::Skipped) && !format.rules.has_tools() {
            begin_content(&mut text, tokenizer);
            return Ok(tokenise(&text)?.into());
        }
        let is_inline = !dialect.separates_reasoning();
        if !format.rules.has_tools() {
            if is_inline {
                format.syntax = Syntax::Plain;
            } else if channels::are_used(tokenizer) {
                format.syntax = Syntax::Channels;
            }
        }
        if let Syntax::Tags(syntax) = &mut format.syntax {
            syntax.is_inline = is_inline;
            find_open_block(&text, continued.unwrap_or_default(), syntax);
        }
        if format.rules.demands_call() {
            begin_call(&mut text, &mut format);
        } else {
            format.reasoning = begin_reasoning(&mut text, &mut format.syntax, preamble, tokenizer);
        }
        format.is_structured = preamble.is_some();
        let ids = tokenise(&text)?;
        Ok(EncodedPrompt { ids, format })
    }

    /// Returns the ways in which the tokens of a chat may not be what its author meant.
    pub fn warnings(&self, tokenizer: &dyn Tokenize, template: &Template) -> Warnings {
        let tokens = ControlTokens {
            tokenizer,
            template,
        };
        match self {
            Self::Conversation(chat) => survey::warnings(chat, tokens),
            Self::Messages(messages) => {
                let mut chat = Chat::default();
                chat.conversation.messages = messages.iter().map(|it| json!(it)).collect();
                survey::warnings(&chat, tokens)
            }
            Self::Text(_) | Self::Pair(_) | Self::Ids(_) => Warnings::default(),
        }
    }

    /// Returns the first of an answer's call ids that it repeats, or that the history has. A program
    /// could take that call for one that it has approved.
    pub(crate) fn repeated_call_id<'a>(
        &self,
        mut ids: impl Iterator<Item = &'a str>,
    ) -> Option<&'a str> {
        let Self::Conversation(chat) = self else {
            return None;
        };
        let mut taken = chat.call_ids();
        ids.find(|&id| !taken.insert(id.to_owned()))
    }

    /// Makes a model skip its reasoning before JSON, as it always does under grammar 1. Returns whether
    /// that is a change.
    pub fn skip_reasoning(&mut self) -> bool {
        let Self::Conversation(Chat {
            structured: Some(preamble),
            ..
        }) = self
        else {
            return false;
        };
        std::mem::replace(preamble, Preamble::Skipped) != Preamble::Skipped
    }

    /// Gives each tool's schema the order of keys that it has in a logged prompt. A receipt does not
    /// sign that order, so a saved request may have another.
    pub fn restore_key_order(&mut self, logged: &Self) {
        let (Self::Conversation(own), Self::Conversation(logged)) = (self, logged) else {
            return;
        };
        let tools = own.conversation.tools.iter_mut();
        for (tool, logged) in tools.zip(&logged.conversation.tools) {
            if let Value::String(text) = &mut tool["function"]["parameters"]
                && let Value::String(logged) = &logged["function"]["parameters"]
                && is_same_schema(text, logged)
            {
                text.clone_from(logged);
            }
        }
    }

    /// Lowers the length to which a pair is truncated to the model's limit. With `None`, for a
    /// server that declined to truncate, the pair stays whole.
    pub fn limit_truncation(&mut self, model_tokens: Option<u32>) {
        if let Self::Pair(pair) = self {
            pair.max_tokens = pair.max_tokens.zip(model_tokens).map(|(a, b)| a.min(b));
        }
    }

    /// Returns the text with which `echo` repeats the prompt.
    pub fn echo(&self, tokenizer: &dyn Tokenize) -> String {
        match self {
            Self::Text(text) => text.clone(),
            Self::Ids(ids) => tokenizer.to_text(ids, false).unwrap_or_default(),
            Self::Pair(_) | Self::Messages(_) | Self::Conversation(_) => String::new(),
        }
    }
}

impl From<Vec<u32>> for EncodedPrompt {
    /// Wraps a prompt whose answers are plain text.
    fn from(ids: Vec<u32>) -> Self {
        Self {
            ids,
            format: ReplyFormat::default(),
        }
    }
}

impl EncodedPrompt {
    /// Reads a completion up to its first end token or stop sequence.
    pub fn read(
        &self,
        tokenizer: &dyn Tokenize,
        completion: &[u32],
        eos_ids: &[u32],
        stops: &[String],
    ) -> Completion {
        ReplyDecoder::new(&self.format, &self.ids, stops).read(tokenizer, completion, eos_ids)
    }
}

fn refused(error: ChatError) -> RequestError {
    RequestError::invalid_field("invalid_value", "messages", error.to_string())
}

/// Renders a chat. If it offers tools, sets the syntax and the rules of their calls in `format`.
pub(super) fn render(
    chat: &Chat,
    tokenizer: &dyn Tokenize,
    template: &Template,
    format: &mut ReplyFormat,
) -> Result<String, RequestError> {
    let mut conversation = chat.conversation.clone();
    // gpt-oss writes compact JSON itself.
    if conversation.has_json_texts && !channels::are_used(tokenizer) {
        restore_spaces(&mut conversation.messages);
    }
    let offers_tools = chat.rules.has_tools();
    let mut messages = conversation.messages.iter().filter_map(Value::as_object);
    if offers_tools || messages.any(is_about_tools) {
        let probe = Probe {
            template,
            tokenizer,
            offers_tools,
        };
        let syntax = probe.adapt(&mut conversation.messages).map_err(|reason| {
            let (param, subject) = if offers_tools {
                ("tools", "`tools` is")
            } else {
                ("messages", "tool calls and their results are")
            };
            let text = format!(
                "{subject} not supported by this model, because its chat template {reason}: send \
                 no tools, or use a model that was trained to call them, such as Qwen3"
            );
            RequestError::invalid_field("unsupported_parameter", param, text)
        })?;
        if offers_tools {
            format.syntax = syntax;
            format.rules = chat.rules.clone();
            format.earlier_call_ids = chat.level.derives_call_ids().then(|| chat.call_ids());
        }
    }
    template.render_conversation(&conversation).map_err(refused)
}

/// Records the block of reasoning that the template or the `continued` message leaves open. Tags
/// in other messages do not count, because a user can write them.
fn find_open_block(prompt: &str, continued: &str, syntax: &mut TagSyntax) {
    let was_just_opened = |tags: &Block| prompt.trim_end().ends_with(tags.opening());
    let is_continued = |tags: &Block| {
        continued.trim_start().starts_with(tags.opening()) && !continued.contains(tags.closing())
    };
    syntax.open_block = Block::TAGGED.into_iter().find(was_just_opened);
    if syntax.open_block.is_none() {
        syntax.open_block = Block::TAGGED.into_iter().find(is_continued);
        syntax.is_continued = syntax.open_block.is_some();
    }
}

/// Ends the prompt with the beginning of a call. A proof shows that the model chose each token of
/// the completion, so whatever is forced must be in the prompt.
fn begin_call(prompt: &mut String, format: &mut ReplyFormat) {
    let name = format.rules.only_name();
    format.call_prefix = match &mut format.syntax {
        Syntax::Plain => String::new(),
        Syntax::Channels => channels::call_prefix(name),
        Syntax::Tags(syntax) => {
            close_block(prompt, syntax);
            syntax
                .notation
                .map(|notation| notation.call_prefix(name))
                .unwrap_or_default()
        }
    };
    *prompt += &format.call_prefix;
}

/// Returns the block of reasoning that the answer continues, or with which a structured one may
/// begin. If it must have none, closes the prompt's block.
fn begin_reasoning(
    prompt: &mut String,
    syntax: &mut Syntax,
    preamble: Option<Preamble>,
    tokenizer: &dyn Tokenize,
) -> Option<Reasoning> {
    let unopened = |block| Reasoning {
        block,
        is_open: false,
    };
    let tags = match syntax {
        Syntax::Tags(tags) => tags,
        Syntax::Channels if preamble? != Preamble::Skipped => {
            return Some(unopened(Block::Analysis));
        }
        _ => return None,
    };
    if preamble == Some(Preamble::Skipped) {
        close_block(prompt, tags);
        return None;
    }
    if let Some(block) = tags.open_block {
        let is_open = true;
        return Some(Reasoning { block, is_open });
    }
    let fallback = (preamble? == Preamble::Requested).then_some(Block::Think);
    let has_token = |block: &Block| {
        let ids = tokenizer.to_ids(block.closing(), false).unwrap_or_default();
        // Some tokenizers put a token for a space first.
        ids.iter().any(|&id| {
            let text = tokenizer.to_text(&[id], true);
            text.is_some_and(|text| text.trim() == block.closing())
        })
    };
    let own = Block::TAGGED.into_iter().find(has_token);
    own.or(fallback).map(unopened)
}

/// Ends the prompt where the content begins, so that the model skips its reasoning.
fn begin_content(prompt: &mut String, tokenizer: &dyn Tokenize) {
    let mut syntax = TagSyntax::default();
    find_open_block(prompt, "", &mut syntax);
    close_block(prompt, &mut syntax);
    prompt.extend(channels::are_used(tokenizer).then(channels::final_prefix));
}

/// Closes the block of reasoning inside which the prompt ends, if there is one.
fn close_block(prompt: &mut String, syntax: &mut TagSyntax) {
    match syntax.open_block.take() {
        // Qwen's templates write empty reasoning in this way.
        Some(_) if prompt.ends_with("<think>\n") => *prompt += "\n</think>\n\n",
        open_block => prompt.extend(open_block.map(|tags| tags.closing())),
    }
}
