//! Reads the answers of a response for comparison with a receipt.
//!
//! It takes the answers from their usual fields, writes the response that the server sends for
//! them, and requires the received one to equal that. So no other field can hold another answer.

use super::check::Origin;
use super::{Api, DeliveredAnswer, End, Receipt, ReceiptError};
use crate::received::{Comparison, Coverage, Joined, Received, VerifiedMessage, delta_text};
use crate::reply::{
    CHAT_PREFIX, COMPLETION_PREFIX, EncoderAnswer, EncoderResponse, EncoderTask, Reply, Request,
    ResponseContext, ToolCall, finish_reason,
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

    /// Returns the answers of a response that should have `count`.
    pub fn read_answers(
        &mut self,
        request: Option<&Request>,
        count: usize,
    ) -> Result<Answers, ReceiptError> {
        let api = self.receipt.api;
        if let Some(task) = api.encoder_task() {
            self.read_encoder(task, request.ok_or(ReceiptError::Response)?)
        } else if api == Api::Responses {
            self.read_output(&self.received.join_events())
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
        for (index, (reply, end)) in replies.into_iter().enumerate() {
            let finish = match end {
                End::Stop => Some(finish_reason("stop", reply.calls.len())),
                End::Length => Some("length"),
                End::Error => None,
            };
            let mut choice = json!({ "index": index, "finish_reason": finish });
            if is_chat {
                choice["message"] = reply.message(&id, index);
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

    /// Reads the one answer of the Responses API.
    fn read_output(&mut self, joined: &Joined) -> Result<Answers, ReceiptError> {
        let response = &joined.response;
        let events = joined.events.as_deref();
        let mut reply = Reply::default();
        for item in items(&response["output"]) {
            match item["type"].as_str() {
                Some("reasoning") => reply.reasoning = text(&item["content"][0]["text"]),
                Some("message") => reply.content = text(&item["content"][0]["text"]),
                _ => reply.calls.push(ToolCall {
                    id: self.signed_id(text(&item["call_id"])),
                    ..ToolCall::new(text(&item["name"]), text(&item["arguments"]))
                }),
            }
        }
        let end = match events {
            Some(events) if joined.has_failed => {
                reply.reasoning = delta_text(events, "response.reasoning_text.delta");
                reply.content = delta_text(events, "response.output_text.delta");
                End::Error
            }
            _ if response["status"] == "incomplete" => End::Length,
            _ => End::Stop,
        };
        let (mut chat, answers) = self.write(vec![(reply, end)]);
        if let Some([.., failure, _]) = events.filter(|_| joined.has_failed) {
            let error = &failure["error"];
            chat["error"] = json!({
                "message": error["message"], "type": error["type"], "param": error["param"], "code": error["code"],
            });
        } else {
            // The chunk with the token counts ends a response.
            chat["usage"] = json!({});
        }
        // A receipt does not cover the parameters that a response repeats. Only this one has the
        // name of an answer's field.
        let context = ResponseContext {
            settings: json!({ "text": response["text"] }),
            items: Vec::new(),
        };
        self.comparison
            .compare_translated(&context, response, events, chat)
            .map_err(|_| ReceiptError::Unsigned)?;
        Ok(answers)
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
