//! Reads a reply in OpenAI's Harmony format, which gpt-oss writes. It is a list of messages, each
//! with a header that names a channel and, for a call, a recipient:
//!
//! ```text
//! <|channel|>analysis<|message|>I need the time.<|end|>
//! <|start|>assistant<|channel|>commentary to=functions.clock<|message|>{}<|call|>
//! ```

use super::calls::CallWriter;
use super::markers::{Section, Trimmer, take_section};
use super::output::{Reply, ToolCall};
use super::tools::{ArgumentReader, CallRules, is_json_object};
use obelysk_text::tokenizer::Tokenize;

const CHANNEL: &str = "<|channel|>";
pub const MESSAGE: &str = "<|message|>";
const START: &str = "<|start|>";
const RECIPIENT: &str = "to=";
/// The markers that end a message.
pub(crate) const ENDS: [&str; 4] = ["<|end|>", "<|call|>", "<|return|>", START];

/// Whether a model with this tokenizer writes channels.
pub(crate) fn are_used(tokenizer: &dyn Tokenize) -> bool {
    [CHANNEL, MESSAGE].iter().all(|marker| {
        let ids = tokenizer.to_ids(marker, false).unwrap_or_default();
        ids.len() == 1 && tokenizer.to_text(&ids, true).as_deref() == Some(marker)
    })
}

/// Whether the parser needs to see the special token with this name.
pub(crate) fn is_marker(name: &str) -> bool {
    [CHANNEL, MESSAGE, "<|constrain|>"].contains(&name) || ENDS.contains(&name)
}

/// Returns the header of the final answer.
pub(crate) fn final_prefix() -> String {
    format!("{CHANNEL}final{MESSAGE}")
}

/// Returns the beginning of a call of the tool `name`, or of any tool.
pub(crate) fn call_prefix(name: Option<&str>) -> String {
    let rest = name.map(|name| format!(".{name} <|constrain|>json{MESSAGE}"));
    format!(
        "{CHANNEL}commentary {RECIPIENT}functions{}",
        rest.unwrap_or_default()
    )
}

#[derive(Default)]
enum State {
    /// At the start. The reply to a continued message has no header.
    #[default]
    Start,
    Header,
    Analysis,
    Final,
    /// In any other message, with the name of the function that it addresses.
    Commentary(Option<String>),
    /// In the message of an announced call.
    Call,
}

/// Parses one answer.
#[derive(Default)]
pub(crate) struct ChannelParser {
    pub calls: CallWriter,
    /// Whether the final message is JSON, in whose strings markers mean nothing.
    is_structured: bool,
    state: State,
    reasoning: Trimmer,
    /// The text so far of a message in [`State::Commentary`].
    commentary: String,
    /// Content that is held back, because more reasoning may follow it.
    held_content: String,
    has_content: bool,
    has_final: bool,
}

impl ChannelParser {
    /// Starts an answer.
    pub(crate) fn new(rules: CallRules, is_structured: bool) -> Self {
        Self {
            calls: CallWriter::new(rules),
            is_structured,
            ..Self::default()
        }
    }

    /// Moves what is certain from `rest` to `reply`. Of the last text, that is everything but an
    /// unfinished header.
    pub(crate) fn read(&mut self, rest: &mut &str, is_last: bool, reply: &mut Reply) {
        while let Some(next) = self.advance(rest, is_last, reply) {
            if matches!(next, State::Final) {
                self.has_final = true;
                self.start_content();
            }
            self.state = next;
        }
        if self.has_final || is_last {
            self.release_content(reply);
        }
    }

    fn release_content(&mut self, reply: &mut Reply) {
        *self.calls.text(&mut reply.content) += &std::mem::take(&mut self.held_content);
    }

    /// Reads in the current state, and returns the next one if it has ended.
    fn advance(&mut self, rest: &mut &str, is_last: bool, reply: &mut Reply) -> Option<State> {
        match self.state {
            State::Start => {
                let text = rest.trim_start();
                let starts = [CHANNEL, MESSAGE, START, RECIPIENT];
                if starts.iter().any(|start| text.starts_with(start)) {
                    return Some(State::Header);
                }
                let may_be_header = starts.iter().any(|start| start.starts_with(text));
                (is_last || !may_be_header).then_some(State::Final)
            }
            State::Header => {
                let (header, after) = rest.split_once(MESSAGE)?;
                *rest = after;
                Some(match word_after(header, CHANNEL) {
                    "analysis" if !self.has_final => State::Analysis,
                    "analysis" | "final" => State::Final,
                    _ => State::Commentary(called_function(header).map(str::to_owned)),
                })
            }
            State::Final if self.is_structured => {
                self.held_content += std::mem::take(rest);
                None
            }
            _ => {
                let section = take_section(rest, &ENDS, is_last);
                match &self.state {
                    State::Analysis => {
                        let reasoning = self.calls.text(&mut reply.reasoning);
                        self.reasoning.write(&section, reasoning);
                    }
                    State::Commentary(Some(name)) if self.begins_call(name, section.text) => {
                        let name = name.clone();
                        self.release_content(reply);
                        self.commentary.clear();
                        self.calls.announce(&name, ArgumentReader::json(), reply);
                        self.state = State::Call;
                        self.read_arguments(section.text.trim_start(), &section, is_last, reply);
                    }
                    State::Call => self.read_arguments(section.text, &section, is_last, reply),
                    State::Commentary(function) => {
                        self.commentary += section.text;
                        if section.marker.is_some() || is_last {
                            self.end_commentary(function.clone(), reply);
                        }
                    }
                    _ => self.held_content += section.text,
                }
                section.marker.map(|_| State::Header)
            }
        }
    }

    /// Whether the next text of a message to this function begins its arguments.
    fn begins_call(&self, name: &str, text: &str) -> bool {
        text.trim_start().starts_with('{')
            && self.commentary.trim_start().is_empty()
            && self.calls.rules.may_announce(name, true)
    }

    /// Reads the `text` of a section in a call's message. Whatever follows the arguments is dropped.
    fn read_arguments(
        &mut self,
        mut text: &str,
        section: &Section<'_>,
        is_last: bool,
        reply: &mut Reply,
    ) {
        let ends_message = is_last || section.marker.is_some();
        self.calls.read_arguments(&mut text, ends_message, reply);
    }

    fn end_commentary(&mut self, function: Option<String>, reply: &mut Reply) {
        let text = std::mem::take(&mut self.commentary);
        let arguments = text.trim().to_owned();
        let call = function
            .filter(|_| is_json_object(&arguments))
            .map(|name| ToolCall::new(name, arguments));
        if !self.calls.admit(Vec::from_iter(call), reply) && !text.is_empty() {
            self.start_content();
            self.held_content += &text;
        }
    }

    /// Separates the next message's content from earlier content.
    fn start_content(&mut self) {
        if std::mem::replace(&mut self.has_content, true) {
            self.held_content.push('\n');
        }
    }
}

/// Returns the name of the function that the message with this header calls.
pub(crate) fn called_function(header: &str) -> Option<&str> {
    let may_call = !["analysis", "final"].contains(&word_after(header, CHANNEL));
    let name = word_after(header, RECIPIENT).strip_prefix("functions.");
    name.filter(|_| may_call)
}

/// Returns the word that follows `label` in a header, or an empty text.
fn word_after<'a>(header: &'a str, label: &str) -> &'a str {
    let (_, after) = header.split_once(label).unwrap_or_default();
    let mut words = after
        .trim_start()
        .split(|letter: char| letter.is_whitespace() || letter == '<');
    words.next().unwrap_or_default()
}
