//! Finds out by experiment how a chat template writes tool calls, so that no list of models is
//! needed: it renders a call, and tries which parser reads it back.

use super::channels;
use super::decoder::{ReplyDecoder, ReplyFormat, Syntax};
use super::tags::TagSyntax;
use super::tools::{CallRules, NOTATIONS, Notation};
use obelysk_text::chat::{Conversation, PromptEnd, Template};
use obelysk_text::tokenizer::Tokenize;
use serde_json::{Value, json};
use std::collections::BTreeMap;

const NAME: &str = "probe_tool";
const RESULT: &str = "probe_result";
/// The argument of each call that a probe makes.
const CITIES: [&str; 2] = ["Oslo", "Tromso"];

/// The reason why a chat template cannot be used for tool calling.
#[derive(Debug, thiserror::Error)]
pub enum Unsupported {
    #[error("fails on them")]
    Fails,
    #[error("does not describe tools")]
    NoDefinitions,
    #[error("does not write calls in a known notation")]
    UnknownNotation,
    #[error("leaves out the results of calls")]
    NoResults,
}

/// The subject of the experiments.
#[derive(Clone, Copy)]
pub struct Probe<'a> {
    pub template: &'a Template,
    pub tokenizer: &'a dyn Tokenize,
    /// This is false for a conversation that only has earlier calls.
    pub offers_tools: bool,
}

impl Probe<'_> {
    /// Returns the syntax of calls, and rewrites `messages` if the template would lose their calls.
    ///
    /// # Errors
    /// The template does not describe a tool, has no known notation, or does not show a result.
    pub fn adapt(self, messages: &mut Vec<Value>) -> Result<Syntax, Unsupported> {
        let example = example(1);
        let prompt = self.render(&example[..1], PromptEnd::NewReply)?;
        if self.offers_tools && !prompt.contains(NAME) {
            return Err(Unsupported::NoDefinitions);
        }
        let with_call = self.render(&example[..2], PromptEnd::AfterLastMessage)?;
        let syntax = if with_call.contains(CITIES[0]) {
            if messages.iter().any(|message| calls_of(message).len() > 1)
                && !self.writes_parallel_calls()
            {
                *messages = one_call_per_message(std::mem::take(messages));
            }
            self.find_syntax(&prompt, &with_call)
        } else {
            // Granite 3 and SmolLM3 expect calls in the content, and name the tag in their
            // instructions.
            let with_tools = Self {
                offers_tools: true,
                ..self
            };
            let instructions = with_tools.render(&example[..1], PromptEnd::NewReply)?;
            NOTATIONS
                .iter()
                .find(|notation| notation.is_tagged_in(&instructions))
                .and_then(|notation| {
                    move_calls_to_content(messages, notation)?;
                    Some(tag_syntax(notation))
                })
        };
        let syntax = syntax.ok_or(Unsupported::UnknownNotation)?;
        if !self.render(&example, PromptEnd::NewReply)?.contains(RESULT) {
            return Err(Unsupported::NoResults);
        }
        Ok(syntax)
    }

    fn render(self, messages: &[Value], end: PromptEnd) -> Result<String, Unsupported> {
        let mut conversation = Conversation::default();
        conversation.messages = messages.to_vec();
        conversation.end = end;
        conversation.tools.extend(self.offers_tools.then(tool));
        self.template
            .render_conversation(&conversation)
            .map_err(|_| Unsupported::Fails)
    }

    fn writes_parallel_calls(self) -> bool {
        self.render(&example(2), PromptEnd::NewReply)
            .is_ok_and(|text| text.contains(CITIES[1]))
    }

    /// Returns the first syntax in which the tokens that follow `prompt` are the probe's call.
    fn find_syntax(self, prompt: &str, with_call: &str) -> Option<Syntax> {
        let prompt_ids = self.tokenizer.to_ids(prompt, false)?;
        let ids = self.tokenizer.to_ids(with_call, false)?;
        let shared = prompt_ids
            .iter()
            .zip(&ids)
            .take_while(|(a, b)| a == b)
            .count();
        let (before, answer) = ids.split_at(shared);
        let answer_text = self.tokenizer.to_text(answer, true)?;
        let reads_call = |syntax: &Syntax| {
            let format = ReplyFormat {
                syntax: syntax.clone(),
                rules: CallRules::of(&[tool()]),
                ..ReplyFormat::default()
            };
            let mut decoder = ReplyDecoder::new(&format, before, &[]);
            let mut calls: Vec<_> = answer
                .iter()
                .flat_map(|&id| decoder.push(self.tokenizer, id).reply.calls)
                .collect();
            calls.extend(decoder.finish(self.tokenizer).reply.calls);
            let expected = Some(json!({ "city": CITIES[0] }));
            matches!(&calls[..], [call] if serde_json::from_str(&call.arguments).ok() == expected)
        };
        let notations = NOTATIONS
            .iter()
            .filter(|notation| notation.may_have_written(&answer_text));
        channels::are_used(self.tokenizer)
            .then_some(Syntax::Channels)
            .into_iter()
            .chain(notations.map(tag_syntax))
            .find(reads_call)
    }
}

fn tag_syntax(notation: &'static Notation) -> Syntax {
    Syntax::Tags(TagSyntax {
        notation: Some(notation),
        ..TagSyntax::default()
    })
}

fn tool() -> Value {
    let city = json!({ "type": "string", "description": "A city." });
    let schema = json!({ "type": "object", "properties": { "city": city }, "required": ["city"] });
    json!({ "type": "function", "function": { "name": NAME, "description": "A tool.", "parameters": schema } })
}

/// Returns a question, a message with this many calls, and their results.
fn example(call_count: usize) -> Vec<Value> {
    // Mistral's templates demand nine letters or digits.
    let id = |index: usize| format!("probe{index:04}");
    let call = |index: usize| {
        let function = json!({ "name": NAME, "arguments": { "city": CITIES[index] } });
        json!({ "id": id(index), "type": "function", "function": function })
    };
    let result = |index| json!({ "role": "tool", "content": RESULT, "tool_call_id": id(index), "name": NAME });
    let calls: Value = (0..call_count).map(call).collect();
    let mut messages = vec![
        json!({ "role": "user", "content": "Hello" }),
        json!({ "role": "assistant", "content": "", "tool_calls": calls }),
    ];
    messages.extend((0..call_count).map(result));
    messages
}

fn calls_of(message: &Value) -> &[Value] {
    message["tool_calls"].as_array().map_or(&[], Vec::as_slice)
}

/// Gives each parallel call a message of its own, followed by its result, as the templates of
/// Llama 3 and gpt-oss require.
fn one_call_per_message(messages: Vec<Value>) -> Vec<Value> {
    let mut rewritten = Vec::new();
    let mut messages = messages.into_iter().peekable();
    while let Some(mut message) = messages.next() {
        let calls = calls_of(&message).to_vec();
        if calls.len() < 2 {
            rewritten.push(message);
            continue;
        }
        let mut results = BTreeMap::<String, Vec<Value>>::new();
        while let Some(result) = messages.next_if(|next| next["role"] == "tool") {
            results
                .entry(result["tool_call_id"].to_string())
                .or_default()
                .push(result);
        }
        for call in calls {
            message["tool_calls"] = json!([call]);
            rewritten.push(message);
            rewritten.extend(results.remove(&call["id"].to_string()).unwrap_or_default());
            message = json!({ "role": "assistant", "content": "" });
        }
        rewritten.extend(results.into_values().flatten());
    }
    rewritten
}

/// Appends each message's calls to its content. Returns `None` if the notation cannot be written.
fn move_calls_to_content(messages: &mut [Value], notation: &Notation) -> Option<()> {
    for message in messages
        .iter_mut()
        .filter(|message| !calls_of(message).is_empty())
    {
        let content = message["content"].as_str()?;
        let separator = if content.is_empty() { "" } else { "\n" };
        let calls = notation.write(calls_of(message))?;
        message["content"] = json!(format!("{content}{separator}{calls}"));
    }
    Some(())
}
