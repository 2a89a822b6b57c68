//! Makes sure that a prompt has all of a request's messages, and only as text.
//!
//! Templates are programs, so this is found out by experiment: each content is rendered between two
//! marks, and the result shows whether it was printed and what became of it.

use super::call_ids::is_from_response_id;
use super::control_tokens::{Author, ControlTokens, unique_mark};
use super::decoder::ReplyFormat;
use super::error::RequestError;
use super::prompt::{Chat, render};
use crate::verify::printable;
use crate::warnings::{WarningCode, Warnings};
use serde_json::{Value, json};
use std::collections::BTreeSet;

/// A mark is followed by the index of its message, in this many digits, and by one of the next two.
const INDEX_DIGITS: usize = 7;
const START: char = '0';
const END: char = '1';
/// The text between two system messages that are merged.
const SEPARATOR: &str = "\n\n";

/// What a template does with the content of system, user and tool messages.
#[derive(Default)]
struct Survey {
    /// The index of the first message that is not printed whole.
    lost: Option<usize>,
    /// The index of the first whose printed text has a control token, and that token.
    control_token: Option<(usize, String)>,
    /// The rendered text.
    text: String,
}

impl Survey {
    fn of(chat: &Chat, tokens: ControlTokens<'_>) -> Result<Self, RequestError> {
        let mark = unique_mark(&chat.conversation, "content");
        let mut marked = chat.clone();
        let mut unseen = BTreeSet::new();
        for (index, message) in marked.conversation.messages.iter_mut().enumerate() {
            let content = message["content"].as_str().unwrap_or_default();
            if message["role"] != "assistant" && !content.trim().is_empty() {
                let number = format!("{mark}{index:0INDEX_DIGITS$}");
                message["content"] = json!(format!("{number}{START}{content}{number}{END}"));
                unseen.insert(index);
            }
        }
        let format = &mut ReplyFormat::default();
        let text = render(&marked, tokens.tokenizer, tokens.template, format)?;
        let mut control_token = None;
        let pieces: Vec<&str> = text.split(&mark).skip(1).collect();
        for pair in pieces.windows(2) {
            let (Some((index, printed)), Some((next, _))) =
                (read_number(pair[0], START), read_number(pair[1], END))
            else {
                continue;
            };
            // A template can copy a mark, and put any number behind it.
            if index >= chat.conversation.messages.len() {
                continue;
            }
            if index == next {
                unseen.remove(&index);
            }
            control_token = control_token.or_else(|| {
                let first = tokens.find(printed, Author::Other).into_iter().next()?;
                Some((index, first.name))
            });
        }
        Ok(Self {
            lost: unseen.first().copied(),
            control_token,
            text,
        })
    }
}

/// Reads what follows a mark of this kind: the index of its message, and the text after it.
fn read_number(piece: &str, kind: char) -> Option<(usize, &str)> {
    let (digits, rest) = piece.split_at_checked(INDEX_DIGITS)?;
    Some((digits.parse().ok()?, rest.strip_prefix(kind)?))
}

/// A chat whose prompt has all of its texts, once it is tokenised with this mark.
pub(super) struct WholeChat {
    pub chat: Chat,
    /// The mark inside each control token.
    pub mark: String,
}

impl WholeChat {
    /// Marks a chat's control tokens, and merges its leading system messages if the template takes
    /// only one.
    ///
    /// # Errors
    /// The template would still leave out a message, or a text would still give a control token.
    pub fn new(chat: &Chat, tokens: ControlTokens<'_>) -> Result<Self, RequestError> {
        let mark = unique_mark(&chat.conversation, "token");
        let mut chat = chat.clone();
        tokens.mark_all(&mut chat.conversation, &mark);
        let messages = chat.conversation.messages.iter();
        let systems = messages.take_while(|it| it["role"] == "system").count();
        let mut survey = Survey::of(&chat, tokens);
        let keeps_systems = |survey: &Survey| survey.lost.is_none_or(|index| index >= systems);
        let mut removed = 0;
        if systems > 1 && !survey.as_ref().is_ok_and(keeps_systems) {
            merge(&mut chat.conversation.messages, systems);
            removed = systems - 1;
            survey = Survey::of(&chat, tokens);
        }
        let survey = survey?;
        let refusal = |index: usize, problem: &str| {
            let role = chat.conversation.messages[index]["role"].as_str();
            let sent = if index == 0 { 0 } else { index + removed };
            let role = role.unwrap_or_default();
            let text = format!("the {role} message `messages[{sent}]` {problem}");
            Err(RequestError::invalid_field(
                "unsupported_value",
                "messages",
                text,
            ))
        };
        if let Some(index) = survey.lost {
            let problem = "would not reach the model, because its chat template leaves it out: put \
                           the text into a user message";
            return refusal(index, problem);
        }
        if let Some((index, name)) = survey.control_token {
            let problem = format!("would give the control token `{name}`: change that text");
            return refusal(index, &problem);
        }
        Ok(Self { chat, mark })
    }
}

/// Replaces the first `count` messages by one with all their texts.
fn merge(messages: &mut Vec<Value>, count: usize) {
    let texts = messages[..count]
        .iter()
        .filter_map(|it| it["content"].as_str());
    let texts: Vec<&str> = texts.filter(|text| !text.is_empty()).collect();
    messages[0]["content"] = json!(texts.join(SEPARATOR));
    messages.drain(1..count);
}

/// Returns the ways in which a chat's prompt may not be what its author meant.
pub(super) fn warnings(chat: &Chat, tokens: ControlTokens<'_>) -> Warnings {
    let mut chosen_ids = chat.call_ids();
    chosen_ids.retain(|id| is_from_response_id(id));
    let survey = if !chat.level.keeps_whole_request() {
        Survey::of(chat, tokens)
    } else if chosen_ids.is_empty() {
        Ok(Survey::default())
    } else {
        WholeChat::new(chat, tokens).and_then(|whole| Survey::of(&whole.chat, tokens))
    };
    let mut warnings = Warnings::default();
    let remedy = "use a server of release 0.3.0 or later";
    let Ok(survey) = survey else {
        let text = "the chat template fails on a small change of the texts, so it is not known \
                    whether the model got all of them";
        warnings.add(WarningCode::LOST_MESSAGE, text);
        return warnings;
    };
    let lost = survey.lost.map(|index| {
        format!(
            "the model did not get `messages[{index}]`, which its template leaves out: {remedy}"
        )
    });
    warnings.add_all(WarningCode::LOST_MESSAGE, lost);
    let control_token = survey.control_token.map(|(index, name)| {
        format!(
            "the model got `{}` in `messages[{index}]` as a control token, not as text: {remedy}",
            printable(&name)
        )
    });
    warnings.add_all(WarningCode::CONTROL_TOKEN, control_token);
    // At any level, since a server could otherwise choose an id at one and use it at the next.
    let chosen = chosen_ids.iter().find(|id| survey.text.contains(*id));
    let chosen = chosen.map(|id| {
        format!(
            "the prompt has the call id {id}, which the server chose, and it could have tried \
             many: {remedy} from the first request on"
        )
    });
    warnings.add_all(WarningCode::SERVER_CALL_ID, chosen);
    warnings
}
