//! Writes the response that follows from proved answers, and compares the received one with it.

use super::answer::Answer;
use super::error::Mismatch;
use super::replay::Replay;
use crate::received::{Comparison, FreeBytes, Unverified, cut_to_received};
use crate::reply::{CHAT_PREFIX, COMPLETION_PREFIX, Kind, LogprobWriter, options_json, usage};
use obelysk_protocol::circuit::decoding::DecodingOption;
use obelysk_protocol::circuit::sampling::TEMPERATURE_PARTS;
use serde_json::{Value, json};

impl Replay<'_> {
    /// Compares one answer with its received choice.
    pub(crate) fn compare_choice(&self, answer: &Answer<'_>) -> Result<(), Mismatch> {
        if self.exchange.choice_count == 1 {
            return self
                .compare_response(std::slice::from_ref(answer))
                .map(drop);
        }
        let path = format!("choices[{}]", answer.index);
        Comparison::default().compare(
            &path,
            self.exchange.choice(answer.index),
            &self.choice(answer),
        )
    }

    /// Compares the whole response, and returns the paths of its other fields.
    pub(crate) fn compare_response(&self, answers: &[Answer<'_>]) -> Result<Unverified, Mismatch> {
        let received = &self.exchange.response;
        let mut proved = self.completion(answers);
        let mut comparison = Comparison {
            max_cached_tokens: proved["usage"]["prompt_tokens"]
                .as_u64()
                .unwrap_or_default(),
            is_raw: self.exchange.is_from_server,
            // Joining a chat's chunks leaves empty texts, and the index of each call.
            is_exact: self.exchange.options.raw
                && self.request.level.has_exact_form()
                && (self.exchange.events.is_none() || self.exchange.translation.is_some()),
            free_bytes: FreeBytes::new(answers.len(), &self.request.ignored),
            ..Comparison::default()
        };
        let Some(translation) = &self.exchange.translation else {
            // A stream has token counts only on request. A client's helper may have joined it.
            let may_lack_usage = !self.request.include_usage || self.exchange.options.unfinished;
            if received["usage"].is_null() && may_lack_usage {
                proved["usage"] = Value::Null;
                if self.exchange.events.is_none() {
                    comparison.unverified.paths.insert("usage".to_owned());
                }
            }
            comparison.compare("", received, &proved)?;
            return Ok(comparison.unverified);
        };
        let events = self.exchange.events.as_deref();
        comparison.compare_translated(translation, received, events, proved, self.request.level)?;
        Ok(comparison.unverified)
    }

    pub(super) fn response_id(&self) -> String {
        let prefix = if self.request.kind == Kind::Chat {
            CHAT_PREFIX
        } else {
            COMPLETION_PREFIX
        };
        format!("{prefix}{:032x}", self.exchange.id)
    }

    /// Writes a chat or text completion.
    fn completion(&self, answers: &[Answer<'_>]) -> Value {
        let exchange = self.exchange;
        let is_chat = self.request.kind == Kind::Chat;
        let object = match exchange.events {
            _ if !is_chat => "text_completion",
            Some(_) => "chat.completion.chunk",
            None => "chat.completion",
        };
        let usage = usage(
            self.prompts.iter().map(|prompt| prompt.ids.len()).sum(),
            answers.iter().map(|answer| answer.ids.len()).sum(),
            answers
                .iter()
                .map(|answer| answer.completion.reasoning_tokens)
                .sum(),
        );
        let mut response = json!({
            "id": self.response_id(),
            "object": object,
            "created": exchange.response[exchange.time_field()],
            "model": self.request.model,
            "system_fingerprint": format!("obk_{}", hex::encode(&exchange.model_id[..8])),
            "choices": answers.iter().map(|answer| self.choice(answer)).collect::<Value>(),
            "usage": usage,
            "obelysk": self.extension(answers),
        });
        if self.request.return_ids && is_chat {
            response["prompt_token_ids"] = json!(self.prompt(0).ids);
        }
        response
    }

    /// Writes a choice, or the part of it that an unfinished stream has delivered.
    pub fn choice(&self, answer: &Answer<'_>) -> Value {
        let request = &self.request;
        let tokenizer = self.model.tokenizer();
        let Answer {
            index,
            ref completion,
            scores,
            ..
        } = *answer;
        let prompt_ids = &self.prompt(index).ids;
        let logprobs = request
            .decoding
            .parameters
            .top_logprobs()
            .map(|count| LogprobWriter::new(tokenizer, count as usize));
        let mut choice = if request.kind == Kind::Chat {
            json!({
                "message": completion.reply.message(&self.response_id(), index),
                "logprobs": logprobs.map(|writer| writer.chat(scores)),
            })
        } else {
            let (prompt, _) = &request.prompts[index / request.choices_per_prompt];
            let echo = request.token_options.echo.then(|| prompt.echo(tokenizer));
            let unscored = prompt_ids
                .first()
                .copied()
                .filter(|_| request.decoding.scores_prompt);
            json!({
                "text": echo.unwrap_or_default() + &completion.text,
                "logprobs": logprobs.map(|writer| writer.completion(unscored, scores)),
                "prompt_token_ids": request.return_ids.then_some(prompt_ids),
            })
        };
        choice["index"] = json!(index);
        choice["finish_reason"] = json!(completion.finish_reason);
        choice["stop_reason"] = json!(completion.reply.stop_sequence);
        choice["token_ids"] = json!(request.return_ids.then_some(answer.ids));
        if self.exchange.is_unfinished(index) {
            cut_to_received(&mut choice, self.exchange.choice(index));
        }
        choice
    }

    /// Writes the part of the field `obelysk` that the proofs determine.
    fn extension(&self, answers: &[Answer<'_>]) -> Value {
        let proof = |answer: &Answer<'_>| {
            let id = self.exchange.proof_id(answer.index);
            let mut proof = json!({
                "index": answer.index,
                "id": id,
                "url": format!("/v1/proofs/{id}"),
                "seed": answer.summary.seed.filter(|_| answers.len() > 1),
            });
            if let Some(signature) = answer.seed_signature {
                proof["seed_signature"] = json!(signature);
            }
            proof
        };
        let thousandths = self
            .request
            .sampling()
            .map(|sampling| f64::from(sampling.temperature));
        let mut extension = json!({
            "version": 1,
            "model_id": hex::encode(self.exchange.model_id),
            "sampling": if thousandths.is_some() { "drawn" } else { "greedy" },
            "temperature": thousandths.map(|parts| parts / f64::from(TEMPERATURE_PARTS)),
            "seed": answers.first().and_then(|answer| answer.summary.seed),
            "proofs": answers.iter().map(proof).collect::<Value>(),
        });
        // The response must not name an option that the answers do not have.
        let absent = DecodingOption::ALL
            .iter()
            .map(|it| (it.name(), Value::Null));
        let options = options_json(&self.request.decoding.parameters);
        for (name, value) in absent.chain(options).chain(self.request.terms().fields()) {
            extension[name] = value;
        }
        extension
    }
}
