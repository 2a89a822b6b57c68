//! Writes the client's response in the format of Chat Completions or Completions. Its id and every
//! other field are the proxy's own or verified, apart from the text that precedes the proof. In a sample,
//! the answers are only signed, and token counts, ids and log-probabilities are the server's word.

use crate::error::{ClientError, TurnError};
use crate::hold::Part;
use crate::prepare::Prepared;
use crate::proxy::Proxy;
use crate::seeds::random;
use crate::stream::{Piece, ReceivedChoice, ReceivedStream};
use crate::verdict::Verdict;
use obelysk_response::reply::{CHAT_PREFIX, COMPLETION_PREFIX, Kind, usage};
use obelysk_response::verify::{VerifiedCall, VerifiedMessage};
use serde_json::{Value, json};
use std::sync::Arc;

/// Mistral's templates accept only nine letters or digits.
const CALL_ID_LENGTH: usize = 9;

/// Builds the chunks or the body of one response.
pub(crate) struct ReplyWriter {
    prepared: Arc<Prepared>,
    /// The fields that all chunks have.
    envelope: Value,
    /// The model id, in hexadecimal.
    model_id: String,
}

fn text_of(message: &VerifiedMessage, part: Part) -> &str {
    let text = match part {
        Part::Reasoning => &message.reasoning,
        Part::Content => &message.content,
    };
    text.as_deref().unwrap_or_default()
}

fn write_call(call: &VerifiedCall) -> Value {
    json!({ "id": call.id, "type": "function", "function": { "name": call.name, "arguments": call.arguments } })
}

/// Gives each call an id that follows from the request. An older server derives the ids from its
/// response's, and so could steer the prompts that repeat them.
pub(crate) fn replace_call_ids(verdict: &mut Verdict, prepared: &Prepared) {
    let prompts: Vec<_> = prepared.prompts.iter().map(|prompt| &prompt.ids).collect();
    let seeds: Vec<_> = (0..prepared.choice_count())
        .map(|index| verdict.seed(index))
        .collect();
    for (index, (message, seed)) in verdict.messages_mut().into_iter().zip(seeds).enumerate() {
        for (position, call) in message.tool_calls.iter_mut().enumerate() {
            let origin = json!([prompts, seed, index, position, call.name, call.arguments]);
            let digest = blake3::hash(origin.to_string().as_bytes());
            call.id = digest.to_hex()[..CALL_ID_LENGTH].to_owned();
        }
    }
}

impl ReplyWriter {
    pub(crate) fn new(proxy: &Proxy, prepared: Arc<Prepared>) -> Result<Self, ClientError> {
        let (prefix, object) = match (prepared.request.kind, prepared.request.stream) {
            (Kind::Chat, true) => (CHAT_PREFIX, "chat.completion.chunk"),
            (Kind::Chat, false) => (CHAT_PREFIX, "chat.completion"),
            _ => (COMPLETION_PREFIX, "text_completion"),
        };
        let digits = hex::encode(random::<16>().map_err(ClientError::internal)?);
        let envelope = json!({
            "id": format!("{prefix}{digits}"), "object": object, "created": prepared.sent_at,
            "model": proxy.args.model,
            "system_fingerprint": format!("obk_{}", hex::encode(&proxy.model.id[..8])),
        });
        Ok(Self {
            prepared,
            envelope,
            model_id: hex::encode(proxy.model.id),
        })
    }

    fn is_chat(&self) -> bool {
        self.prepared.request.kind == Kind::Chat
    }

    fn with_choices(&self, choices: Vec<Value>) -> Value {
        let mut chunk = self.envelope.clone();
        chunk["choices"] = choices.into();
        chunk
    }

    fn choice_piece(&self, index: usize, delta: Value) -> Value {
        let mut choice = json!({ "index": index, "logprobs": null, "finish_reason": null });
        if self.is_chat() {
            choice["delta"] = delta;
        } else {
            choice["text"] = json!(delta["content"].as_str().unwrap_or_default());
        }
        choice
    }

    fn chunk(&self, index: usize, delta: Value) -> Value {
        self.with_choices(vec![self.choice_piece(index, delta)])
    }

    /// Returns the chunks with which a stream begins.
    pub(crate) fn opening_chunks(&self) -> Vec<Value> {
        let choices = (0..self.prepared.choice_count()).filter(|_| self.is_chat());
        let opening = |index| self.chunk(index, json!({ "role": "assistant", "content": "" }));
        choices.map(opening).collect()
    }

    pub(crate) fn empty_chunk(&self) -> Value {
        self.chunk(0, json!({}))
    }

    pub(crate) fn text_chunk(&self, piece: &Piece) -> Value {
        let delta = match piece.part {
            Part::Reasoning => json!({ "reasoning": piece.text, "reasoning_content": piece.text }),
            Part::Content => json!({ "content": piece.text }),
        };
        self.chunk(piece.choice, delta)
    }

    /// Returns the chunks that complete a stream.
    pub(crate) fn last_chunks(
        &self,
        verdict: &Verdict,
        stream: &ReceivedStream,
    ) -> Result<Vec<Value>, TurnError> {
        let mut chunks = Vec::new();
        let answers = verdict.messages().into_iter().zip(&stream.choices);
        for (choice, (message, received)) in answers.enumerate() {
            for part in [Part::Reasoning, Part::Content] {
                let rest = text_of(message, part).strip_prefix(received.text.released(part));
                let differs = || TurnError::Rejected("its text is not the proved one".to_owned());
                let text = rest.ok_or_else(differs)?.to_owned();
                if !text.is_empty() {
                    chunks.push(self.text_chunk(&Piece { choice, part, text }));
                }
            }
            for (position, call) in message.tool_calls.iter().enumerate() {
                let mut call = write_call(call);
                call["index"] = json!(position);
                chunks.push(self.chunk(choice, json!({ "tool_calls": [call] })));
            }
            let mut last = self.choice_piece(choice, json!({}));
            self.add_ending(&mut last, choice, message, received);
            let mut chunk = self.with_choices(vec![last]);
            self.add_verdict(&mut chunk, verdict);
            chunks.push(chunk);
        }
        if self.prepared.request.include_usage {
            chunks.push(self.with_totals(Vec::new(), verdict, stream));
        }
        Ok(chunks)
    }

    /// Returns a response that is not streamed.
    pub(crate) fn whole(&self, verdict: &Verdict, stream: &ReceivedStream) -> Value {
        let mut choices = Vec::new();
        let answers = verdict.messages().into_iter().zip(&stream.choices);
        for (index, (message, received)) in answers.enumerate() {
            let mut choice = json!({ "index": index });
            if self.is_chat() {
                choice["message"] = write_message(message);
            } else {
                choice["text"] = json!(text_of(message, Part::Content));
            }
            self.add_ending(&mut choice, index, message, received);
            choices.push(choice);
        }
        self.with_totals(choices, verdict, stream)
    }

    /// Adds the finish reason, and the other fields that the verifier has compared with the proof.
    fn add_ending(
        &self,
        choice: &mut Value,
        index: usize,
        message: &VerifiedMessage,
        received: &ReceivedChoice,
    ) {
        let request = &self.prepared.request;
        let logprobs = request.token_options.logprobs.map(|_| &received.logprobs);
        choice["finish_reason"] = json!(message.finish_reason);
        choice["logprobs"] = json!(logprobs);
        let stop = received.stop_sequence.as_ref();
        if let Some(stop) = stop.filter(|stop| request.stops.contains(stop)) {
            choice["stop_reason"] = json!(stop);
        }
        if request.return_ids {
            choice["token_ids"] = json!(received.token_ids);
        }
        if request.return_ids && !self.is_chat() {
            let prompt = &self.prepared.prompts[index / request.choices_per_prompt];
            choice["prompt_token_ids"] = json!(prompt.ids);
        }
    }

    fn add_verdict(&self, response: &mut Value, verdict: &Verdict) {
        response["obelysk"] = json!({
            "verified": verdict.is_proved(), "model_id": self.model_id, "warning_codes": verdict.warning_codes(),
        });
        if self.prepared.request.return_ids && self.is_chat() {
            response["prompt_token_ids"] = json!(self.prepared.prompts.first().map(|it| &it.ids));
        }
    }

    fn with_totals(
        &self,
        choices: Vec<Value>,
        verdict: &Verdict,
        stream: &ReceivedStream,
    ) -> Value {
        let prompt_tokens = match verdict {
            Verdict::Proved(verified) => {
                let prompts =
                    (verified.choices.iter()).step_by(self.prepared.request.choices_per_prompt);
                prompts.map(|choice| choice.prompt_tokens).sum()
            }
            Verdict::Signed { .. } => self.prepared.prompt_tokens(),
        };
        let completion_tokens = verdict.completion_tokens();
        let mut response = self.with_choices(choices);
        response["usage"] = usage(
            prompt_tokens,
            completion_tokens,
            stream.reasoning_tokens.min(completion_tokens),
        );
        self.add_verdict(&mut response, verdict);
        response
    }
}

fn write_message(message: &VerifiedMessage) -> Value {
    let mut written = json!({ "role": "assistant", "content": message.content, "refusal": null });
    if let Some(reasoning) = &message.reasoning {
        written["reasoning"] = json!(reasoning);
        written["reasoning_content"] = json!(reasoning);
    }
    if !message.tool_calls.is_empty() {
        written["tool_calls"] = message.tool_calls.iter().map(write_call).collect();
    }
    written
}
