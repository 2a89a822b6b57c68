//! Reads the answers of a response for comparison with a receipt.
//!
//! It takes the answers from their usual fields, writes the response that the server sends for
//! them, and requires the received one to equal that. So no other field can hold another answer.

use super::check::Origin;
use super::{Api, DeliveredAnswer, End, Receipt, ReceiptError};
use crate::received::{Comparison, Coverage, Joined, Received, VerifiedMessage, delta_text};
use crate::reply::anthropic::arguments::from_input;
use crate::reply::{
    CHAT_PREFIX, COMPLETION_PREFIX, EncoderAnswer, EncoderResponse, EncoderTask, Reply, Request,
    ToolCall, ToolNames, Translation, finish_reason,
};
use data_encoding::BASE64;
use serde::Deserialize as _;
use serde_json::{Value, json};

/// Each answer of a response, in the forms for its digest and for the caller.
type Answers = Vec<(DeliveredAnswer, VerifiedMessage)>;

pub(super) struct Rewriter<'a> {
    receipt: &'a Receipt,
    received: &'a Received,
    pub comparison: Comparison,
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

impl<'a> Rewriter<'a> {
    pub fn new(receipt: &'a Receipt, received: &'a Received, origin: Origin) -> Self {
        let comparison = Comparison {
            coverage: Coverage::Receipt,
            is_raw: origin == Origin::Server,
            ..Comparison::default()
        };
        Self {
            receipt,
            received,
            comparison,
        }
    }

    /// Returns the answers of a response that should have `count`. `body` is the request as it was
    /// sent.
    pub(crate) fn read_answers(
        &mut self,
        body: &Value,
        request: Option<&Request>,
        count: usize,
    ) -> Result<Answers, ReceiptError> {
        let api = self.receipt.api;
        if let Some(task) = api.encoder_task() {
            self.read_encoder(task, request.ok_or(ReceiptError::Response)?)
        } else if api.is_translated() {
            let joined = self.received.join_events(api);
            self.read_translated(body, &joined.map_err(|_| ReceiptError::Response)?)
        } else {
            let joined = self.received.join_chunks(count);
            self.read_choices(&joined.map_err(|_| ReceiptError::Response)?)
        }
    }

    fn compare(&mut self, received: &Value, written: &Value) -> Result<(), ReceiptError> {
        let outcome = self.comparison.compare("", received, written);
        outcome.map_err(|_| ReceiptError::Unsigned)
    }

    /// Returns a call's received id if the answer's digest covers it. Below that level, the id must
    /// follow from the response's.
    fn signed_id(&self, received: String) -> Option<String> {
        let level = self.receipt.terms().level.unwrap_or_default();
        level.derives_call_ids().then_some(received)
    }

    /// Writes a chat or text completion with these replies. Also returns its answers.
    fn write(&self, replies: Vec<(Reply, End)>) -> (Value, Answers) {
        let api = self.receipt.api;
        let is_chat = api != Api::Completions;
        let prefix = if is_chat {
            CHAT_PREFIX
        } else {
            COMPLETION_PREFIX
        };
        let id = format!("{prefix}{}", self.receipt.id);
        let mut choices = Vec::new();
        let mut answers = Answers::new();
        for (index, (mut reply, end)) in replies.into_iter().enumerate() {
            // The digest covers it only then.
            reply
                .stop_sequence
                .take_if(|_| end != End::Stop || !is_chat);
            let finish = match end {
                End::Stop => Some(finish_reason("stop", reply.calls.len())),
                End::Length => Some("length"),
                End::Error => None,
            };
            let mut choice = json!({ "index": index, "finish_reason": finish });
            if is_chat {
                choice["message"] = reply.message(&id, index);
                choice["stop_reason"] = json!(reply.stop_sequence);
            } else {
                choice["text"] = json!(reply.content);
            }
            let message = VerifiedMessage::of_choice(&choice);
            answers.push((DeliveredAnswer::of_reply(api, reply, end), message));
            choices.push(choice);
        }
        let response = json!({ "id": id, "created": self.receipt.created, "choices": choices });
        (response, answers)
    }

    fn read_choices(&mut self, joined: &Joined) -> Result<Answers, ReceiptError> {
        let read = |choice: &Value| {
            let message = VerifiedMessage::of_choice(choice);
            let calls = message.tool_calls.into_iter().map(|call| ToolCall {
                id: self.signed_id(call.id),
                ..ToolCall::new(call.name, call.arguments)
            });
            let reply = Reply {
                reasoning: message.reasoning.unwrap_or_default(),
                content: message.content.unwrap_or_default(),
                calls: calls.collect(),
                stop_sequence: choice["stop_reason"].as_str().map(str::to_owned),
                ..Reply::default()
            };
            (
                reply,
                message.finish_reason.as_deref().map_or(End::Error, End::of),
            )
        };
        let replies = items(&joined.response["choices"]).iter().map(read);
        let (mut written, answers) = self.write(replies.collect());
        // Some clients skip the chunks of any other kind.
        written["object"] = json!(match joined.events {
            _ if self.receipt.api == Api::Completions => "text_completion",
            Some(_) => "chat.completion.chunk",
            None => "chat.completion",
        });
        match &joined.events {
            // A text completion can fail before its first chunk.
            Some(chunks) if chunks.is_empty() => {}
            Some(chunks) if !chunks.iter().all(|chunk| chunk["created"].is_number()) => {
                return Err(ReceiptError::Unsigned);
            }
            _ => self.compare(&joined.response, &written)?,
        }
        Ok(answers)
    }

    /// Reads the one answer of an API that is translated.
    fn read_translated(&mut self, body: &Value, joined: &Joined) -> Result<Answers, ReceiptError> {
        let api = self.receipt.api;
        let response = &joined.response;
        let events = joined.events.as_deref();
        let reply = match api {
            Api::Messages => self.read_content(response),
            _ => self.read_output(&ToolNames::of(&body["tools"]), joined),
        };
        let end = if joined.has_failed {
            End::Error
        } else if response["status"] == "incomplete" || response["stop_reason"] == "max_tokens" {
            End::Length
        } else {
            End::Stop
        };
        let (mut chat, answers) = self.write(vec![(reply, end)]);
        match events.filter(|_| joined.has_failed) {
            Some([.., failure]) if api == Api::Messages => {
                let error = &failure["error"];
                chat["error"] =
                    json!({ "message": error["message"], "code": error["details"]["error_code"] });
            }
            Some([.., failure, _]) => {
                let error = &failure["error"];
                chat["error"] = json!({
                    "message": error["message"], "type": error["type"], "param": error["param"], "code": error["code"],
                });
            }
            // The chunk with the token counts ends a response.
            _ => chat["usage"] = json!({}),
        }
        let translation = Translation::for_receipt(api, body, response);
        let level = self.receipt.terms().level.unwrap_or_default();
        self.comparison
            .compare_translated(&translation, response, events, chat, level)
            .map_err(|_| ReceiptError::Unsigned)?;
        Ok(answers)
    }

    /// Reads the output of the Responses API.
    fn read_output(&self, names: &ToolNames, joined: &Joined) -> Reply {
        let mut reply = Reply::default();
        for item in items(&joined.response["output"]) {
            match item["type"].as_str() {
                Some("reasoning") => reply.reasoning = text(&item["content"][0]["text"]),
                Some("message") => reply.content = text(&item["content"][0]["text"]),
                _ => {
                    let name = names.chat_name(&item["namespace"], &text(&item["name"]));
                    reply.calls.push(ToolCall {
                        id: self.signed_id(text(&item["call_id"])),
                        ..ToolCall::new(name, text(&item["arguments"]))
                    });
                }
            }
        }
        if let Some(events) = joined.events.as_deref().filter(|_| joined.has_failed) {
            reply.reasoning = delta_text(events, "response.reasoning_text.delta");
            reply.content = delta_text(events, "response.output_text.delta");
        }
        reply
    }

    /// Reads a message of the Messages API.
    fn read_content(&self, message: &Value) -> Reply {
        let mut reply = Reply {
            stop_sequence: message["stop_sequence"].as_str().map(str::to_owned),
            ..Reply::default()
        };
        for block in items(&message["content"]) {
            match block["type"].as_str() {
                Some("thinking") => reply.reasoning += &text(&block["thinking"]),
                Some("text") => reply.content += &text(&block["text"]),
                _ => reply.calls.push(ToolCall {
                    id: self.signed_id(text(&block["id"])),
                    ..ToolCall::new(text(&block["name"]), from_input(&text(&block["input"])))
                }),
            }
        }
        reply
    }

    fn read_encoder(
        &mut self,
        task: EncoderTask,
        request: &Request,
    ) -> Result<Answers, ReceiptError> {
        let response = &self.received.json;
        let read = |item: &Value| match task {
            EncoderTask::Embed => floats(&item["embedding"]).map(EncoderAnswer::from),
            EncoderTask::Classify => Some(EncoderAnswer {
                label: text(&item["label"]),
                values: floats(&item["probs"])?,
            }),
            EncoderTask::Rerank => Some(vec![f32::deserialize(item).ok()?].into()),
        };
        // A reranker's `results` may leave documents out.
        let list = match task {
            EncoderTask::Rerank => &response["obelysk"]["scores"],
            _ => &response["data"],
        };
        let answers: Option<Vec<_>> = items(list).iter().map(read).collect();
        let answers = answers.ok_or(ReceiptError::Response)?;
        let mut request = request.clone();
        // A client may have decoded it. `Received::check_form` judges that.
        request.base64 = response["data"][0]["embedding"].is_string();
        let envelope = EncoderResponse {
            id_digits: &self.receipt.id,
            created: self.receipt.created,
            tokens: 0,
            extension: json!({}),
        };
        self.compare(response, &envelope.write(&request, &answers))?;
        let both_forms = |answer| {
            let message = VerifiedMessage::of_encoder(task, answer);
            (DeliveredAnswer::of_encoder(answer), message)
        };
        Ok(answers.iter().map(both_forms).collect())
    }
}

/// Reads a list of numbers, or their bytes in base64.
fn floats(value: &Value) -> Option<Vec<f32>> {
    let values: Vec<f32> = match value.as_str() {
        Some(encoded) => {
            let bytes = BASE64.decode(encoded.as_bytes()).ok()?;
            let (values, _) = bytes.as_chunks::<4>();
            values.iter().copied().map(f32::from_le_bytes).collect()
        }
        None => Vec::deserialize(value).ok()?,
    };
    values
        .iter()
        .all(|value| value.is_finite())
        .then_some(values)
}
