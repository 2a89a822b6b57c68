//! Turns the tokens of a completion into a reply, as they are generated. The reply does not depend
//! on how its text is divided among tokens.

use super::call_ids::CallIds;
use super::calls::CallWriter;
use super::channels::{self, ChannelParser};
use super::fields::Kind;
use super::output::{Reply, finish_reason};
use super::prompt::Completion;
use super::request::Request;
use super::tags::{TagParser, TagSyntax};
use super::text::{Detokeniser, StopMatcher, Symbol, special_name};
use super::tools::CallRules;
use crate::schema::{CallFormat, Reasoning, Validator, Vocabulary};
use obelysk_protocol::circuit::Sampling;
use obelysk_text::tokenizer::Tokenize;
use std::collections::BTreeSet;

/// The way in which a model marks the parts of a reply.
#[derive(Clone, Debug, Default)]
pub enum Syntax {
    /// All text is content.
    #[default]
    Plain,
    Tags(TagSyntax),
    Channels,
}

impl Syntax {
    fn is_marker(&self, name: &str) -> bool {
        match self {
            Self::Plain => false,
            Self::Tags(tags) => tags.is_marker(name),
            Self::Channels => channels::is_marker(name),
        }
    }
}

/// Describes how the answers to one prompt are read. By default, all text is content.
#[derive(Clone, Debug, Default)]
pub struct ReplyFormat {
    pub(super) syntax: Syntax,
    pub(super) rules: CallRules,
    /// The beginning of a call with which the prompt ends, if the request demands one.
    pub(super) call_prefix: String,
    /// Whether the content is JSON.
    pub(super) is_structured: bool,
    /// The block inside which the prompt ends, or with which a structured answer may begin.
    pub(super) reasoning: Option<Reasoning>,
    /// The schema of the content, once the request is constrained.
    pub(super) content: Option<Validator>,
    /// The ids of the history's calls, if new ids derive from the answer.
    pub(super) earlier_call_ids: Option<BTreeSet<String>>,
}

impl ReplyFormat {
    /// Returns the notation of calls, unless no grammar describes it.
    pub(super) fn notation(&self) -> Option<CallFormat> {
        match &self.syntax {
            Syntax::Plain => None,
            Syntax::Tags(tags) => tags.notation?.format(),
            Syntax::Channels => Some(CallFormat::Harmony),
        }
    }

    /// Returns the notation of calls, if a grammar can follow it with these tokens.
    pub(super) fn call_format(&self, vocabulary: &Vocabulary) -> Option<CallFormat> {
        self.notation().filter(|format| format.suits(vocabulary))
    }
}

/// The output that one token, or the end of the answer, releases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Step {
    /// The text without special tokens, as the log has it.
    pub text: String,
    /// The piece of the reply.
    pub reply: Reply,
}

impl Step {
    /// Adds the next step.
    pub fn append(&mut self, next: &Self) {
        self.text += &next.text;
        self.reply.append(&next.reply);
    }
}

enum Parser {
    Plain,
    Tags(TagParser),
    Channels(ChannelParser),
}

impl Parser {
    const fn calls(&self) -> Option<&CallWriter> {
        match self {
            Self::Plain => None,
            Self::Tags(parser) => Some(&parser.calls),
            Self::Channels(parser) => Some(&parser.calls),
        }
    }
}

/// Decodes one answer.
pub struct ReplyDecoder {
    syntax: Syntax,
    detokeniser: Detokeniser,
    stop_matcher: StopMatcher,
    parser: Parser,
    /// Text, with markers, that the parser has not consumed.
    unparsed: String,
    tokens: usize,
    reasoning_tokens: usize,
    /// The schema of the content, if it has one, with the content so far.
    structured: Option<(Validator, String)>,
    has_calls: bool,
    /// The notation of calls, if the masks let a token of other text follow them.
    tagged_calls: Option<CallFormat>,
    call_ids: Option<CallIds>,
    names_stop_sequence: bool,
}

impl ReplyDecoder {
    /// Starts the answer that follows the tokens `prompt`.
    #[must_use]
    pub fn new(format: &ReplyFormat, prompt: &[u32], stops: &[String]) -> Self {
        let rules = format.rules.clone();
        Self {
            syntax: format.syntax.clone(),
            detokeniser: Detokeniser::new(prompt),
            stop_matcher: StopMatcher::new(stops),
            parser: match &format.syntax {
                Syntax::Plain => Parser::Plain,
                Syntax::Tags(tags) => {
                    Parser::Tags(TagParser::new(tags, rules, format.is_structured))
                }
                Syntax::Channels => {
                    Parser::Channels(ChannelParser::new(rules, format.is_structured))
                }
            },
            unparsed: format.call_prefix.clone(),
            tokens: 0,
            reasoning_tokens: 0,
            structured: format.content.clone().map(|schema| (schema, String::new())),
            has_calls: false,
            tagged_calls: format.notation().filter(|calls| calls.closing().is_some()),
            call_ids: (format.earlier_call_ids.clone()).map(|taken| CallIds::new(prompt, taken)),
            names_stop_sequence: false,
        }
    }

    /// Makes the decoder name the stop sequence, if the response to this request does.
    #[must_use]
    pub fn for_request(mut self, request: &Request) -> Self {
        self.names_stop_sequence =
            request.kind == Kind::Chat && request.level.names_stop_sequence();
        self
    }

    /// Returns the `stop_reason` of an answer whose finish reason is `stop`.
    #[must_use]
    pub fn stop_sequence(&self) -> Option<String> {
        let is_named = self.names_stop_sequence && !self.has_calls;
        self.stop_matcher
            .matched()
            .filter(|_| is_named)
            .map(str::to_owned)
    }

    /// States the answer's index in its response and its sampling, from which the ids of its calls
    /// derive. By default, it is the first and is greedy.
    #[must_use]
    pub const fn for_choice(mut self, index: usize, sampling: Option<Sampling>) -> Self {
        if let Some(call_ids) = &mut self.call_ids {
            call_ids.set_choice(index, sampling);
        }
        self
    }

    /// Adds a token, which must not be an end-of-sequence token.
    pub fn push(&mut self, tokenizer: &dyn Tokenize, id: u32) -> Step {
        self.tokens += 1;
        if let Some(call_ids) = &mut self.call_ids {
            call_ids.push(id);
        }
        let text = self.detokeniser.push(tokenizer, id);
        let special = text
            .is_empty()
            .then(|| special_name(tokenizer, id))
            .flatten();
        let symbols = text
            .chars()
            .map(Symbol::Letter)
            .chain(special.map(Symbol::Special));
        let released = self.stop_matcher.push(symbols);
        self.parse(released, false)
    }

    /// Ends the answer, and returns everything that was held back.
    pub fn finish(&mut self, tokenizer: &dyn Tokenize) -> Step {
        let text = self.detokeniser.flush(tokenizer);
        let mut released = self.stop_matcher.push(text.chars().map(Symbol::Letter));
        released.extend(self.stop_matcher.flush());
        self.parse(released, true)
    }

    /// Ends an answer whose generation failed, and returns the text that was held back as a
    /// possible stop sequence.
    pub fn interrupt(&mut self) -> Step {
        let released = self.stop_matcher.flush();
        self.parse(released, false)
    }

    /// Whether the answer has reached a stop sequence. Only [`Self::finish`] may then follow.
    #[must_use]
    pub const fn has_stopped(&self) -> bool {
        self.stop_matcher.has_matched()
    }

    /// Whether a [finished](Self::finish) answer with a schema is neither calls nor valid content,
    /// because a stop sequence cut it off or it ended inside its reasoning, or whether it has a call
    /// that is cut off. Its finish reason is then `length`, so that `stop` always means valid.
    #[must_use]
    pub fn is_incomplete(&self) -> bool {
        let calls = self.parser.calls();
        let trailing = calls.map_or("", CallWriter::trailing_text);
        let is_invalid = |(schema, content): &(Validator, String)| match self.tagged_calls {
            _ if !self.has_calls => !schema.accepts(content),
            Some(tags) => content.contains(tags.opening()) || trailing.contains(tags.opening()),
            None => !content.is_empty() || !trailing.is_empty(),
        };
        calls.is_some_and(CallWriter::has_broken_call)
            || self.structured.as_ref().is_some_and(is_invalid)
    }

    /// Reads a whole completion, up to its first end token or stop sequence.
    pub fn read(
        mut self,
        tokenizer: &dyn Tokenize,
        completion: &[u32],
        eos_ids: &[u32],
    ) -> Completion {
        let mut whole = Step::default();
        let last = completion.iter().position(|&id| {
            if eos_ids.contains(&id) {
                return true;
            }
            whole.append(&self.push(tokenizer, id));
            self.has_stopped()
        });
        whole.append(&self.finish(tokenizer));
        let has_ended = last.is_some() || self.has_stopped();
        let finish = if has_ended && !self.is_incomplete() {
            "stop"
        } else {
            "length"
        };
        whole.reply.stop_sequence = self.stop_sequence().filter(|_| finish == "stop");
        Completion {
            finish_reason: finish_reason(finish, whole.reply.calls.len()),
            has_ended,
            text: whole.text,
            reply: whole.reply,
            tokens: last.map_or(completion.len(), |last| last + 1),
            reasoning_tokens: self.reasoning_tokens(),
        }
    }

    /// Returns the number of tokens up to the last one that gave reasoning.
    #[must_use]
    pub const fn reasoning_tokens(&self) -> usize {
        self.reasoning_tokens
    }

    /// Returns what the server sent for an answer that failed or was cancelled after it had logged
    /// `logged_bytes` of text.
    pub fn replay_interrupted(
        mut self,
        tokenizer: &dyn Tokenize,
        completion: &[u32],
        logged_bytes: usize,
    ) -> Step {
        let mut sent = Step::default();
        let mut ids = completion.iter();
        while sent.text.len() < logged_bytes {
            let Some(&id) = ids.next() else {
                sent.append(&self.interrupt());
                break;
            };
            sent.append(&self.push(tokenizer, id));
        }
        sent
    }

    fn parse(&mut self, symbols: Vec<Symbol>, is_last: bool) -> Step {
        let mut step = Step::default();
        for symbol in symbols {
            match symbol {
                Symbol::Letter(letter) => {
                    step.text.push(letter);
                    self.unparsed.push(letter);
                }
                Symbol::Special(name) if self.syntax.is_marker(&name) => self.unparsed += &name,
                Symbol::Special(_) => {}
            }
        }
        // Markers wait for the next text. The logged text of an interrupted answer thus determines
        // what its client received.
        if step.text.is_empty() && !is_last {
            return step;
        }
        let mut rest = self.unparsed.as_str();
        match &mut self.parser {
            Parser::Plain => step.reply.content += std::mem::take(&mut rest),
            Parser::Tags(parser) => parser.read(&mut rest, is_last, &mut step.reply),
            Parser::Channels(parser) => parser.read(&mut rest, is_last, &mut step.reply),
        }
        self.unparsed = rest.to_owned();
        if !step.reply.reasoning.is_empty() {
            self.reasoning_tokens = self.tokens;
        }
        self.has_calls |= !step.reply.calls.is_empty();
        for call in &mut step.reply.calls {
            call.id = self.call_ids.as_mut().map(CallIds::next_id);
        }
        if let Some((_, content)) = &mut self.structured {
            *content += &step.reply.content;
            // The text that ended the calls is no valid content, so the client does not get it.
            if self.has_calls && self.tagged_calls.is_some() {
                step.reply.content.clear();
            }
        }
        step
    }
}
