//! Describes a turn before it has a proof, so that a buyer can draw it for a [sample](crate::sample).

use super::evidence::Collector;
use super::replay::ProvedModel;
use super::{Download, Evidence, Exchange, ResponseError, VerifiedMessage, authenticate};
use crate::reply::{Dialect, Kind};
use crate::sample::TurnSize;
use crate::warnings::{WarningCode, Warnings};

/// The result of [`Exchange::describe`].
#[derive(Debug)]
pub enum Description {
    /// Add these files of the model to the evidence, and call again.
    Downloads(Vec<Download>),
    /// The response is an encoder's, which has no generated text.
    Encoder,
    /// The response has generated answers.
    Turn {
        /// The prompts, and an estimate of the answers' length.
        size: TurnSize,
        /// Whether its proof can continue an earlier one.
        can_continue: bool,
        /// Whether only a proof can tell that no answer ends before the request's token limit.
        may_be_cut_early: bool,
    },
}

impl Exchange {
    /// Tokenises the request and the `answers` that the response's receipt has signed.
    ///
    /// # Errors
    /// The model's files are not those of its id, or cannot encode the request.
    pub fn describe(
        &self,
        evidence: &Evidence<'_>,
        answers: &[&VerifiedMessage],
    ) -> Result<Description, ResponseError> {
        if self.kind == Kind::Embedding {
            return Ok(Description::Encoder);
        }
        let mut collector = Collector::new(self.model_id, self.options.max_bytes, evidence);
        let Some(registered) = collector.model()? else {
            return Ok(Description::Downloads(collector.into_downloads()));
        };
        let files = authenticate(&registered, evidence)?;
        let model = ProvedModel::load(self, &files, registered, Vec::new(), &[])?;
        let request = self.request()?;
        let prompts = model.encode(&request, Dialect::Current, self.created)?;
        // A stream need not state its usage, so the answers are counted here.
        let count = |text: &String| {
            let encoding = model.tokenizer().encode_fast(text.as_str(), false);
            encoding.map_or(0, |encoding| encoding.len())
        };
        let answer_tokens: usize = answers.iter().flat_map(|it| texts(it)).map(count).sum();
        Ok(Description::Turn {
            size: TurnSize {
                prompts: prompts.into_iter().map(|prompt| prompt.ids).collect(),
                choices_per_prompt: request.choices_per_prompt,
                answer_tokens: answer_tokens / self.choice_count.max(1),
            },
            can_continue: request.continued_proofs && !self.options.compressed,
            may_be_cut_early: self.may_be_cut_early(answers, request.max_tokens),
        })
    }

    fn may_be_cut_early(&self, answers: &[&VerifiedMessage], max_tokens: Option<usize>) -> bool {
        let mut cutoff = Warnings::default();
        cutoff.add(WarningCode::EARLY_CUTOFF, "");
        let is_cut = |answer: &&VerifiedMessage| answer.finish_reason.as_deref() == Some("length");
        if !answers.iter().any(is_cut) || self.options.warnings.check(&cutoff).is_ok() {
            return false;
        }
        // A proof checks this count, so a server that overstates it gives a false answer. It is that
        // of all choices, so only the largest shows that none was cut early.
        let usage = &self.response["usage"];
        let stated = (usage["completion_tokens"].as_u64()).or(usage["output_tokens"].as_u64());
        let most = max_tokens.map(|limit| (limit as u64).saturating_mul(self.choice_count as u64));
        stated.is_none() || stated != most
    }
}

fn texts(message: &VerifiedMessage) -> impl Iterator<Item = &String> {
    let calls = message.tool_calls.iter();
    let parts = calls.flat_map(|call| [&call.name, &call.arguments]);
    (message.reasoning.iter())
        .chain(&message.content)
        .chain(parts)
}
