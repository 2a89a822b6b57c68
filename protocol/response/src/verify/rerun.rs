//! Compares a response with the answers that the caller's own weights give, in place of proofs.

use super::error::{ResponseError, printable};
use super::replay::{ProvedModel, Replay};
use super::{Evidence, Exchange, VerifiedMessage, authenticate, authenticate_model};
use crate::reply::{Completion, Dialect, Kind};
use crate::schema::{Constraint, Vocabulary};
use crate::warnings::{WarningCode, Warnings};
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::decoding::Decoding;
use serde_json::json;
use std::sync::Arc;

/// All that determines one answer of a model.
pub struct GenerationRequest<'a> {
    /// The ids of its prompt.
    pub prompt: &'a [u32],
    /// The choice of each token.
    pub decoding: Decoding,
    /// The constraint, with the vocabulary for its masks.
    pub constraint: Option<(Constraint, Arc<Vocabulary>)>,
    /// The ids with which it ends.
    pub end_tokens: Vec<u32>,
    /// The limit on its length, which is at least 1.
    pub max_tokens: usize,
}

/// A model with its weights.
pub trait Generator {
    /// Returns the ids of the model's answer.
    ///
    /// # Errors
    /// The reason why the model cannot run.
    fn generate(&self, request: &GenerationRequest<'_>) -> Result<Vec<u32>, String>;
}

/// An answer that the model does not give.
#[derive(Debug, thiserror::Error)]
#[error("choice {index} {difference}")]
pub(crate) struct OtherAnswer {
    index: usize,
    difference: String,
}

/// Joining a stream leaves empty texts where a whole response has none.
fn without_empty_texts(mut message: VerifiedMessage) -> VerifiedMessage {
    for text in [&mut message.content, &mut message.reasoning] {
        text.take_if(|text| text.is_empty());
    }
    message.refusal = None;
    message
}

/// Names the first part in which two messages differ.
fn describe_difference(received: &VerifiedMessage, own: &VerifiedMessage) -> String {
    let (received, own) = (json!(received), json!(own));
    let mut parts = ["reasoning", "content", "tool_calls"].into_iter();
    let part = parts.find(|&part| received[part] != own[part]);
    let part = part.unwrap_or("finish_reason");
    let [received, own] = [received, own].map(|it| printable(&it[part].to_string()));
    format!("has the {part} {received}, but the weights give {own}")
}

fn cannot_rerun(reason: impl ToString) -> ResponseError {
    ResponseError::Unusable(reason.to_string())
}

impl Exchange {
    /// Returns the answers that the response has, before any verdict.
    pub(crate) fn messages(&self) -> Vec<VerifiedMessage> {
        let message = |index| without_empty_texts(VerifiedMessage::of_choice(self.choice(index)));
        (0..self.choice_count).map(message).collect()
    }

    /// Whether the response says that another engine generated it.
    pub(crate) fn names_engine(&self) -> bool {
        !self.claims()["upstream"].is_null()
    }

    /// Returns the number of tokens that the response states for all its answers.
    fn stated_tokens(&self) -> Option<usize> {
        let count = self.response["usage"]["completion_tokens"].as_u64();
        count.and_then(|count| count.try_into().ok())
    }

    /// Generates each answer again. Returns the warnings if all are the received ones.
    ///
    /// # Errors
    /// The request cannot be rerun, which says nothing about the response.
    pub(crate) fn rerun(
        &self,
        evidence: &Evidence<'_>,
        generator: &dyn Generator,
    ) -> Result<Result<Warnings, OtherAnswer>, ResponseError> {
        let registered = authenticate_model(self.model_id, evidence)?;
        let files = authenticate(&registered, evidence)?;
        let model = ProvedModel::load(self, &files, registered, Vec::new(), &[])?;
        let terms = self.terms.first().copied().unwrap_or_default();
        let mut replay = Replay::new(self, &model, terms, Dialect::Current)?;
        if replay.request.may_be_constrained() {
            replay.constrain()?;
        }
        if replay.request.decoding.scores_prompt {
            return Err(cannot_rerun("its request scores the prompt"));
        }
        let mut warnings = replay.warnings(&[]);
        for name in replay.request.disobeyed() {
            let text = format!(
                "the server did not obey the request's `{}`",
                printable(name)
            );
            warnings.add(WarningCode::WAIVED_PARAMETER, text);
        }
        for (index, received) in self.messages().iter().enumerate() {
            if let Some(difference) = replay.rerun(index, received, generator, &mut warnings)? {
                return Ok(Err(OtherAnswer { index, difference }));
            }
        }
        Ok(Ok(warnings))
    }
}

impl Replay<'_> {
    /// Generates one answer, and returns how the received one differs from it, if it does.
    fn rerun(
        &self,
        index: usize,
        received: &VerifiedMessage,
        generator: &dyn Generator,
        warnings: &mut Warnings,
    ) -> Result<Option<String>, ResponseError> {
        let required = match self.required_seed(index) {
            Ok(required) => required.seed,
            Err(mismatch) => return Ok(Some(format!("has a wrong seed: {mismatch}"))),
        };
        let seed = required.or(self.exchange.claimed_seed(index));
        let sampling = match (self.request.sampling(), seed) {
            (Some(sampling), Some(seed)) => Some(Sampling { seed, ..sampling }),
            (Some(_), None) => return Ok(Some("is sampled, but names no seed".to_owned())),
            (None, _) => None,
        };
        if sampling.is_some() && required.is_none() {
            let text = "the server could have tried many seeds and chosen the answer";
            warnings.add(WarningCode::SERVER_SEED, text);
        }
        let request = self.generation_request(index, sampling)?;
        let ids = generator.generate(&request).map_err(cannot_rerun)?;
        let whole = self.read(index, sampling, &ids);
        let own = self.message(index, &whole);
        let has_ended = whole.has_ended || Some(ids.len()) == self.request.max_tokens;
        if own == *received && has_ended {
            return Ok(None);
        }
        // The server has limits of its own, so it may have stopped after any token.
        let is_received =
            |count| self.message(index, &self.read(index, sampling, &ids[..count])) == *received;
        let is_cut = received.finish_reason.as_deref() == Some("length");
        let is_counted = self.exchange.choice_count == 1 && self.exchange.stated_tokens().is_some();
        let shortest = if is_counted { whole.tokens } else { 1 };
        if is_cut && (shortest..=whole.tokens).rev().any(is_received) {
            let text =
                "the server chose where to cut the answer off, before the request's token limit";
            warnings.add(WarningCode::EARLY_CUTOFF, text);
            return Ok(None);
        }
        Ok(Some(describe_difference(received, &own)))
    }

    fn generation_request(
        &self,
        index: usize,
        sampling: Option<Sampling>,
    ) -> Result<GenerationRequest<'_>, ResponseError> {
        let decoding = &self.request.decoding;
        let with_vocabulary = |constraint: Constraint| {
            let vocabulary = self.model.vocabulary().cloned();
            let vocabulary = vocabulary.ok_or_else(|| cannot_rerun("the model has no masks"))?;
            Ok::<_, ResponseError>((constraint.without_mask_limit(), vocabulary))
        };
        let positions = self.model.registered.descriptor.positions() as usize;
        let limits = [self.request.max_tokens, self.exchange.stated_tokens()];
        Ok(GenerationRequest {
            prompt: &self.prompt(index).ids,
            // Log-probabilities change no token.
            decoding: decoding.sampled(sampling).with_top_logprobs(None),
            constraint: decoding
                .constraint
                .clone()
                .map(with_vocabulary)
                .transpose()?,
            end_tokens: decoding.ends.ids(&self.model.eos_ids),
            max_tokens: limits
                .into_iter()
                .flatten()
                .fold(positions, usize::min)
                .max(1),
        })
    }

    fn message(&self, index: usize, completion: &Completion) -> VerifiedMessage {
        let mut choice = json!({ "finish_reason": completion.finish_reason });
        if self.request.kind == Kind::Chat {
            choice["message"] = completion.reply.message(&self.response_id(), index);
        } else {
            let (prompt, _) = &self.request.prompts[index / self.request.choices_per_prompt];
            let echo =
                (self.request.token_options.echo).then(|| prompt.echo(self.model.tokenizer()));
            choice["text"] = json!(echo.unwrap_or_default() + &completion.text);
        }
        without_empty_texts(VerifiedMessage::of_choice(&choice))
    }
}
