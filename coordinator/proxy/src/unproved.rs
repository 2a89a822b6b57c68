//! Keeps text that streamed without getting its proof out of later prompts.
//!
//! Clients keep what they received before a turn failed, and send it back as the model's own words.
//! They may cut it, or join it to a retry's answer, so it cannot be searched for. Instead, its
//! question is marked, and a marked question may be followed only by answers that were verified.

use crate::body::RawObject;
use crate::error::{ClientError, StartError};
use crate::prepare::unverifiable;
use crate::seeds::random;
use crate::state::RecentFiles;
use crate::verdict::Verdict;
use obelysk_response::warnings::WarningCode;
use serde_json::Value;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;

/// The members in which a client returns an answer's texts.
const ANSWER_TEXTS: [&str; 3] = ["content", "reasoning", "reasoning_content"];

/// The name of the file that marks one turn's question. Turns that run together each have their own.
pub struct Mark(String);

/// Empty files, named by digests, for the marks and for the verified texts. They outlive the proxy,
/// because its restart ends turns too.
pub(crate) struct UnprovedTexts(RecentFiles);

/// Returns a message's text, which may be in parts.
fn text_of(value: &Value) -> String {
    let Some(parts) = value.as_array() else {
        return value.as_str().unwrap_or_default().to_owned();
    };
    let texts = parts.iter().filter_map(|part| part["text"].as_str());
    texts.collect::<Vec<_>>().join("\n")
}

/// Clients trim what they store.
fn digest(text: &str) -> String {
    blake3::hash(text.trim().as_bytes()).to_string()
}

fn unusable(error: io::Error) -> ClientError {
    ClientError::internal(format!("it cannot use its state folder: {error}"))
}

impl Mark {
    /// Returns a mark if the answer to this request may stream before its proof. An agent acts on
    /// what it keeps, and a text that continues the prompt's last one has no question to mark.
    pub fn of_request(body: &RawObject) -> Result<Option<Self>, ClientError> {
        let has_tools = (body.get("tools").as_array()).is_some_and(|tools| !tools.is_empty());
        let messages = body.get("messages");
        let last = messages.as_array().and_then(|messages| messages.last());
        let Some(question) = last.filter(|last| !has_tools && last["role"] == "user") else {
            return Ok(None);
        };
        let question = digest(&text_of(&question["content"]));
        let turn = hex::encode(random::<8>().map_err(ClientError::internal)?);
        Ok(Some(Self(format!("{question}-{turn}"))))
    }
}

impl UnprovedTexts {
    pub(crate) fn open(state: &Path) -> Result<Self, StartError> {
        RecentFiles::open(&state.join("streams")).map(Self)
    }

    /// Call this before any text of the turn reaches its client.
    pub(crate) fn mark(&self, mark: &Mark) -> Result<(), ClientError> {
        self.0.touch(&mark.0).map_err(unusable)
    }

    /// Records the texts of an accepted turn, and removes its mark.
    pub(crate) fn record(&self, verdict: &Verdict, mark: Option<&Mark>) -> Result<(), ClientError> {
        for message in verdict.messages() {
            for text in [&message.content, &message.reasoning].into_iter().flatten() {
                self.0.touch(&digest(text)).map_err(unusable)?;
            }
        }
        mark.inspect(|mark| self.0.remove(&mark.0));
        Ok(())
    }

    /// Refuses a request in which a marked question has an answer that was never verified.
    pub(crate) fn check(&self, body: &RawObject) -> Result<(), ClientError> {
        let names = self.0.names().map_err(unusable)?;
        let marked: BTreeSet<&str> = (names.iter())
            .filter_map(|name| Some(name.split_once('-')?.0))
            .collect();
        if marked.is_empty() {
            return Ok(());
        }
        let is_proved = |text: String| text.trim().is_empty() || names.contains(&digest(&text));
        let mut is_marked = false;
        for message in body.get("messages").as_array().into_iter().flatten() {
            if message["role"] == "user" {
                is_marked = marked.contains(&*digest(&text_of(&message["content"])));
            } else if is_marked
                && message["role"] == "assistant"
                && !(ANSWER_TEXTS.iter()).all(|name| is_proved(text_of(&message[name])))
            {
                let problem = "the conversation has an answer that was interrupted before its \
                               proof, so the server may have made it up: remove that answer, or \
                               have it generated again";
                return Err(unverifiable(WarningCode::UNFINISHED_STREAM, problem));
            }
        }
        Ok(())
    }
}
