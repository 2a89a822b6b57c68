//! Builds responses in the format of OpenAI's API, with one extra field, `obelysk`, which
//! identifies the model and the proofs.

use crate::answers::Chunk;
use crate::id::{CHAT_PREFIX, COMPLETION_PREFIX, ProofId};
use crate::log::Kind;
use crate::model::Model;
use crate::sampling_json::SamplingJson;
use obelysk_response::reply::{
    EncoderAnswer, EncoderResponse, Prompt, Reply, Request, finish_reason, options_json, usage,
};
use serde_json::{Map, Value, json};

/// One complete answer of a non-streaming response.
#[derive(Clone, Default)]
pub(crate) struct FinishedAnswer {
    /// The decoded text, divided into its parts.
    pub reply: Reply,
    /// The generated token ids.
    pub ids: Vec<u32>,
    /// The finish reason.
    pub finish: &'static str,
    /// The log-probabilities of its tokens, or null.
    pub logprobs: Value,
}

/// Builds the JSON of one response, from the values that all of its chunks share.
pub(crate) struct ResponseBuilder {
    id: String,
    created: u64,
    kind: Kind,
    model: String,
    fingerprint: String,
    /// The field `obelysk`.
    proofs: Value,
    /// Whether a chunk has had that field. Verifiers reject a stream in which it then changes, apart
    /// from its receipt.
    has_sent_proofs: bool,
    /// The prompt's token ids, for each answer.
    prompts: Vec<Vec<u32>>,
    /// Number of answers per prompt (`n`).
    choices_per_prompt: usize,
    /// With `echo`, the prompt's text for each answer; otherwise empty.
    echoes: Vec<String>,
    /// Number of calls that each answer has streamed.
    call_counts: Vec<usize>,
    /// Completion tokens of the finished answers.
    completion_tokens: usize,
    reasoning_tokens: usize,
    /// Number of prompt tokens that each finished answer took from the prefix cache.
    cached_tokens: Vec<usize>,
    return_ids: bool,
    include_usage: bool,
}

impl ResponseBuilder {
    /// Creates the builder for a request's response.
    #[must_use]
    pub(crate) fn new(
        request: &Request,
        model: &Model,
        prompts: Vec<Vec<u32>>,
        proofs: &[ProofId],
        prove: bool,
        created: u64,
    ) -> Self {
        let prefix = if request.kind == Kind::Chat {
            CHAT_PREFIX
        } else {
            COMPLETION_PREFIX
        };
        let digits = proofs.first().map(|id| hex::encode(id.0));
        let state = if prove { "queued" } else { "not_asked" };
        let has_several_answers = proofs.len() > 1;
        let proof = |(index, id): (usize, &ProofId)| {
            let mut proof = json!({ "index": index, "id": id.to_string(), "state": state, "url": format!("/v1/proofs/{id}") });
            if let Some(sampling) = request.sampling_of(index).filter(|_| has_several_answers) {
                proof["seed"] = json!(sampling.seed);
            }
            if let Some(derivation) = request.derivations.get(index) {
                proof["seed_signature"] = json!(derivation.signature);
            }
            proof
        };
        let mut proofs = json!({
            "version": 1, "model_id": hex::encode(model.id), "sampling": if request.sampling().is_some() { "drawn" } else { "greedy" },
            "ignored": request.ignored, "proofs": proofs.iter().enumerate().map(proof).collect::<Vec<_>>(),
        });
        if let (Some(sampling), Some(fields)) = (
            request.sampling_of(0).map(SamplingJson),
            proofs.as_object_mut(),
        ) {
            fields.extend(json!(sampling).as_object().cloned().unwrap_or_default());
        }
        if let Some(engine) = &request.decoding.upstream {
            proofs["upstream"] = json!(engine);
        }
        let options = options_json(&request.decoding.parameters);
        for (name, value) in options.into_iter().chain(request.terms().fields()) {
            if !value.is_null() {
                proofs[name] = value;
            }
        }
        let echo = |(prompt, _): &(Prompt, Value)| prompt.echo(&model.about.tokenizer);
        let echoed = request
            .answer_prompts()
            .filter(|_| request.token_options.echo && request.kind == Kind::Completion);
        Self {
            echoes: echoed.map(echo).collect(),
            id: format!("{prefix}{}", digits.unwrap_or_default()),
            created,
            call_counts: vec![0; prompts.len()],
            cached_tokens: vec![0; prompts.len()],
            completion_tokens: 0,
            reasoning_tokens: 0,
            kind: request.kind,
            model: request.model.clone(),
            fingerprint: model.fingerprint(),
            proofs,
            has_sent_proofs: false,
            prompts,
            choices_per_prompt: request.choices_per_prompt,
            return_ids: request.return_ids,
            include_usage: request.include_usage,
        }
    }

    /// Returns the response's id without its prefix.
    pub(crate) fn id_digits(&self) -> &str {
        self.id
            .trim_start_matches(CHAT_PREFIX)
            .trim_start_matches(COMPLETION_PREFIX)
    }

    /// Adds the receipt to everything that is built from now on.
    pub(crate) fn set_receipt(&mut self, receipt: Option<Value>) {
        if let Some(receipt) = receipt {
            self.proofs["receipt"] = receipt;
        }
    }

    /// Marks the response if this chunk ends an answer in which a value left the model's calibrated
    /// range. No proof covers the mark, and verifiers pass over it.
    pub(crate) fn note_range(&mut self, chunk: &Chunk) {
        if !self.has_sent_proofs
            && matches!(
                chunk,
                Chunk::End {
                    is_out_of_range: true,
                    ..
                }
            )
        {
            self.proofs["out_of_range"] = true.into();
        }
    }

    /// Returns the text that comes before an answer.
    pub(crate) fn echo(&self, index: usize) -> &str {
        self.echoes.get(index).map_or("", String::as_str)
    }

    /// Builds the top-level fields that full responses and stream chunks share.
    fn envelope(&self, object: &str, choices: Vec<Value>) -> Map<String, Value> {
        let fields = json!({
            "id": self.id, "object": object, "created": self.created, "model": self.model, "system_fingerprint": self.fingerprint,
            "choices": choices,
        });
        if let Value::Object(fields) = fields {
            fields
        } else {
            Map::new()
        }
    }

    /// Adds the tokens of an answer to the usage, if this chunk ends it.
    pub(crate) fn count_tokens(&mut self, index: usize, chunk: &Chunk) {
        if let Chunk::End {
            tokens,
            reasoning_tokens,
            cached_tokens,
            ..
        } = chunk
        {
            self.completion_tokens += *tokens;
            self.reasoning_tokens += *reasoning_tokens;
            self.cached_tokens[index] = *cached_tokens;
        }
    }

    /// Adds `usage`, with the token counts of all prompts and completions, and `obelysk`.
    fn add_totals(&self, response: &mut Map<String, Value>) {
        let prompt_tokens: usize = self
            .prompts
            .iter()
            .step_by(self.choices_per_prompt)
            .map(Vec::len)
            .sum();
        let mut usage = usage(prompt_tokens, self.completion_tokens, self.reasoning_tokens);
        // A prompt counts once, so its tokens are cached only if none of its answers computed them.
        let cached_tokens: usize = self
            .cached_tokens
            .chunks(self.choices_per_prompt)
            .filter_map(|answers| answers.iter().min())
            .sum();
        if cached_tokens > 0 {
            usage["prompt_tokens_details"] = json!({ "cached_tokens": cached_tokens });
        }
        response.insert("usage".to_owned(), usage);
        response.insert("obelysk".to_owned(), self.proofs.clone());
    }

    /// Adds token ids to a choice if they were requested, in the fields that vLLM uses.
    fn with_ids(
        &self,
        index: usize,
        mut choice: Value,
        ids: &[u32],
        is_first_chunk: bool,
    ) -> Value {
        if self.return_ids {
            choice["token_ids"] = json!(ids);
            if is_first_chunk && self.kind == Kind::Completion {
                choice["prompt_token_ids"] = json!(self.prompts.get(index));
            }
        }
        choice
    }

    /// Builds a non-streaming response.
    #[must_use]
    pub(crate) fn full_response(&self, answers: &[FinishedAnswer]) -> Value {
        let choice = |(index, answer): (usize, &FinishedAnswer)| {
            let FinishedAnswer {
                reply,
                ids,
                finish,
                logprobs,
            } = answer;
            let choice = match self.kind {
                Kind::Chat => json!({
                    "index": index, "message": reply.message(&self.id, index), "logprobs": logprobs,
                    "finish_reason": finish_reason(finish, reply.calls.len()),
                }),
                _ => {
                    let text = format!("{}{}", self.echo(index), reply.content);
                    json!({ "index": index, "text": text, "logprobs": logprobs, "finish_reason": finish })
                }
            };
            self.with_ids(
                index,
                with_stop(choice, reply.stop_sequence.as_deref()),
                ids,
                true,
            )
        };
        let object = if self.kind == Kind::Chat {
            "chat.completion"
        } else {
            "text_completion"
        };
        let mut response = self.envelope(object, answers.iter().enumerate().map(choice).collect());
        if self.return_ids && self.kind == Kind::Chat {
            response.insert("prompt_token_ids".to_owned(), json!(self.prompts.first()));
        }
        self.add_totals(&mut response);
        Value::Object(response)
    }

    /// Builds the response of an encoder.
    #[must_use]
    pub(crate) fn encoder_response(&self, request: &Request, answers: &[EncoderAnswer]) -> Value {
        let response = EncoderResponse {
            id_digits: self.id_digits(),
            created: self.created,
            tokens: self.prompts.iter().map(Vec::len).sum(),
            extension: self.proofs.clone(),
        };
        response.write(request, answers)
    }

    fn chunk(&self, choices: Vec<Value>) -> Map<String, Value> {
        let object = if self.kind == Kind::Chat {
            "chat.completion.chunk"
        } else {
            "text_completion"
        };
        let mut chunk = self.envelope(object, choices);
        if self.include_usage {
            chunk.insert("usage".to_owned(), Value::Null);
        }
        chunk
    }

    /// Builds the first chunks of a stream: the assistant role, and the prompts' token ids if
    /// requested.
    #[must_use]
    pub(crate) fn opening_chunks(&self) -> Vec<Value> {
        if self.kind != Kind::Chat {
            let first_chunk = |index| {
                self.with_ids(
                    index,
                    json!({ "index": index, "text": self.echo(index), "logprobs": null, "finish_reason": null }),
                    &[],
                    true,
                )
            };
            let chunk_count = if self.return_ids || !self.echoes.is_empty() {
                self.prompts.len()
            } else {
                0
            };
            return (0..chunk_count)
                .map(|index| Value::Object(self.chunk(vec![first_chunk(index)])))
                .collect();
        }
        let first_chunk = |index| {
            let delta = json!({ "role": "assistant", "content": "" });
            let delta =
                json!({ "index": index, "delta": delta, "logprobs": null, "finish_reason": null });
            let mut chunk = self.chunk(vec![delta]);
            if self.return_ids && index == 0 {
                chunk.insert("prompt_token_ids".to_owned(), json!(self.prompts.first()));
            }
            Value::Object(chunk)
        };
        (0..self.choices_per_prompt).map(first_chunk).collect()
    }

    /// Builds one chunk of a stream.
    #[must_use]
    pub(crate) fn stream_chunk(&mut self, index: usize, event: &Chunk) -> Value {
        let earlier_calls = self.call_counts[index];
        let (reply, ids, finish) = match event {
            Chunk::Text { reply, ids } => (reply, ids, None),
            Chunk::End { finish, ids, .. } => (
                &Reply::default(),
                ids,
                Some(finish_reason(finish, earlier_calls)),
            ),
            Chunk::Failed(error) => {
                let mut chunk = error.json();
                if self.proofs.get("receipt").is_some() {
                    chunk["obelysk"] = self.proofs.clone();
                }
                return chunk;
            }
        };
        self.call_counts[index] += reply.calls.len();
        let (logprobs, stop_sequence) = match event {
            Chunk::End {
                logprobs,
                stop_sequence,
                ..
            } => (logprobs, stop_sequence.as_deref()),
            _ => (&Value::Null, None),
        };
        let choice = match self.kind {
            Kind::Chat => {
                let delta = if finish.is_none() {
                    reply.delta(&self.id, index, earlier_calls)
                } else {
                    json!({})
                };
                json!({ "index": index, "delta": delta, "logprobs": logprobs, "finish_reason": finish })
            }
            _ => {
                json!({ "index": index, "text": reply.content, "logprobs": logprobs, "finish_reason": finish })
            }
        };
        let choice = with_stop(choice, stop_sequence);
        let mut chunk = self.chunk(vec![self.with_ids(index, choice, ids, false)]);
        if finish.is_some() {
            self.has_sent_proofs = true;
            chunk.insert("obelysk".to_owned(), self.proofs.clone());
        }
        Value::Object(chunk)
    }

    /// Builds the final usage chunk of a stream, if it was requested.
    #[must_use]
    pub(crate) fn usage_chunk(&self) -> Option<Value> {
        let mut chunk = self.chunk(Vec::new());
        self.add_totals(&mut chunk);
        self.include_usage.then_some(Value::Object(chunk))
    }
}

/// Adds the stop sequence that ended a choice, in the field that vLLM uses.
fn with_stop(mut choice: Value, stop_sequence: Option<&str>) -> Value {
    if let Some(text) = stop_sequence {
        choice["stop_reason"] = json!(text);
    }
    choice
}
