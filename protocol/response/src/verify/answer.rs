//! Finds the proved sequence that answers one choice of a request, and checks how it was decoded.

use super::VerifiedChoice;
use super::error::Mismatch;
use super::exchange::Exchange;
use super::replay::Replay;
use crate::reply::{Completion, EncodedPrompt, ReplyDecoder, SeedSource};
use crate::seed::{Derivation, SeedSignature};
use obelysk_protocol::circuit::decoding::DecodingOption;
use obelysk_protocol::circuit::{Sampling, Sequence};
use obelysk_protocol::verifier::verdict::scale_warning;
use obelysk_protocol::verifier::{CompletionScore, TokenScore, Verdict, Warning};
use std::cmp::Reverse;

/// One sequence of a valid proof, or its beginning up to the end of a turn.
#[derive(Clone, Copy)]
pub(super) struct Candidate<'a> {
    pub verdict: &'a Verdict,
    /// Its index in the proof.
    pub position: usize,
    pub sequence: &'a Sequence,
    /// The ids of its prompt and completion.
    pub ids: &'a [u32],
    pub score: &'a CompletionScore,
    /// The scores of the tokens of `ids` after the prompt.
    pub scores: &'a [TokenScore],
    /// The parameters with which the verifier itself sampled those tokens from their lists.
    pub resampled: Option<Sampling>,
}

/// A proved answer that obeys the request.
pub(super) struct Answer<'a> {
    /// The index of its choice.
    pub index: usize,
    pub verdict: &'a Verdict,
    /// The generated tokens.
    pub ids: &'a [u32],
    /// The scores of those tokens, after those of the prompt if the request echoes them.
    pub scores: &'a [TokenScore],
    pub completion: Completion,
    pub sampling: Option<Sampling>,
    /// The verified signature from which its seed follows.
    pub seed_signature: Option<SeedSignature>,
    pub server_chose_seed: bool,
    /// The way in which the registrar could have influenced it.
    pub model_warning: Option<Warning>,
    pub summary: VerifiedChoice,
}

/// The seed that a choice must have.
#[derive(Clone, Copy, Default)]
pub(super) struct RequiredSeed {
    /// The seed, unless the server could choose it.
    pub seed: Option<u64>,
    signature: Option<SeedSignature>,
}

pub(super) fn candidates(verdict: &Verdict) -> impl Iterator<Item = Candidate<'_>> {
    let mut rest = verdict.accepted().ids.as_slice();
    let sequences = verdict.accepted().sequences.iter().zip(verdict.scores());
    sequences
        .enumerate()
        .map_while(move |(position, (sequence, score))| {
            let ids = rest.split_off(..sequence.prompt as usize + sequence.completion as usize)?;
            Some(Candidate {
                verdict,
                position,
                sequence,
                ids,
                score,
                scores: score.tokens(),
                resampled: None,
            })
        })
}

/// Whether [`Mismatch::Sampling`] names this parameter.
fn is_about_sampling(parameter: &str) -> bool {
    ["temperature", "seed"].contains(&parameter)
        || DecodingOption::named(parameter).is_some_and(DecodingOption::is_released)
}

impl Exchange {
    /// Returns the seed that the response names for a choice.
    pub(super) fn claimed_seed(&self, index: usize) -> Option<u64> {
        let claims = self.claims();
        claims["proofs"][index]["seed"]
            .as_u64()
            .or(claims["seed"].as_u64())
    }
}

impl<'a> Replay<'a> {
    pub fn prompt(&self, index: usize) -> &EncodedPrompt {
        &self.prompts[index / self.request.choices_per_prompt]
    }

    /// Decodes the generated tokens of a choice that was sampled in this way.
    pub fn read(&self, index: usize, sampling: Option<Sampling>, ids: &[u32]) -> Completion {
        let prompt = self.prompt(index);
        let ends = self.request.decoding.ends.ids(&self.model.eos_ids);
        ReplyDecoder::new(&prompt.format, &prompt.ids, &self.request.stops)
            .for_request(&self.request)
            .for_choice(index, sampling)
            .read(self.model.tokenizer(), ids, &ends)
    }

    /// Returns the proved answer that reads as the received choice.
    pub(crate) fn find_answer(&self, index: usize) -> Result<Answer<'a>, Mismatch> {
        self.find_sequence(index).or_else(|own_reason| {
            self.find_turn(index).map_err(|reason| {
                // A conversation's first turn has the prompt of a greedy sequence that goes on.
                let is_conversation = match own_reason {
                    Mismatch::Prompt(_) => true,
                    Mismatch::Inexact { .. } | Mismatch::Sampling(_) => {
                        matches!(reason, Mismatch::Field { .. })
                    }
                    _ => false,
                };
                if is_conversation { reason } else { own_reason }
            })
        })
    }

    /// Looks for the choice among whole sequences. A proof may have several for one prompt, from
    /// requests with other limits or seeds.
    fn find_sequence(&self, index: usize) -> Result<Answer<'a>, Mismatch> {
        let prompt = &self.prompt(index).ids;
        // Only a completion has log-probabilities, so an echoed prompt is proved as part of it.
        let proved_prompt = if self.request.decoding.scores_prompt {
            1
        } else {
            prompt.len()
        };
        let mut found: Vec<_> = self.model.verdicts.iter().flat_map(candidates).collect();
        found.retain(|candidate| {
            candidate.sequence.prompt as usize == proved_prompt
                && candidate.ids.len() > prompt.len()
                && candidate.ids.starts_with(prompt)
        });
        if found.is_empty() {
            return Err(Mismatch::Prompt(index));
        }
        let required = self.required_seed(index)?;
        let mut reason = Mismatch::Sampling(index);
        found.retain(|candidate| {
            let difference = self.difference(index, candidate, required);
            if let Some(parameter) = difference.filter(|name| !is_about_sampling(name)) {
                let choice = index;
                reason = Mismatch::Decoding { choice, parameter };
            }
            difference.is_none()
        });
        // A shorter answer has the same text if the last tokens add none.
        found.sort_by_key(|candidate| Reverse(candidate.ids.len()));
        for candidate in &found {
            let answer = self.judge(index, candidate, required);
            match answer.and_then(|answer| self.compare_choice(&answer).map(|()| answer)) {
                Ok(answer) => return Ok(answer),
                // The first answer that obeys the request gives the most useful reason.
                Err(_) if matches!(reason, Mismatch::Field { .. }) => {}
                Err(mismatch) => reason = mismatch,
            }
        }
        Err(reason)
    }

    pub(super) fn required_seed(&self, index: usize) -> Result<RequiredSeed, Mismatch> {
        let Some(sampling) = self.request.sampling_of(index) else {
            return Ok(RequiredSeed::default());
        };
        let exchange = self.exchange;
        let signature = exchange.claims()["proofs"][index]["seed_signature"].as_str();
        // The signature arrives with the finish reason.
        let is_signature_due = signature.is_none() && exchange.is_unfinished(index);
        let hides_weights = self.model.registered.has_hidden_weights();
        Ok(match &self.request.seed_source {
            SeedSource::Nonce { key, nonce } if !is_signature_due => {
                let signature: SeedSignature = signature.unwrap_or_default().parse()?;
                let seed = signature.seed();
                Derivation::new(*key, nonce.clone(), index as u32, signature).verify(
                    &exchange.model_id,
                    Sampling { seed, ..sampling },
                    &self.prompt(index).ids,
                )?;
                RequiredSeed {
                    seed: Some(seed),
                    signature: Some(signature),
                }
            }
            // For hidden weights, a server may sign the client's seed with a key of its choice.
            SeedSource::Client if !(hides_weights && (signature.is_some() || is_signature_due)) => {
                RequiredSeed {
                    seed: Some(sampling.seed),
                    signature: None,
                }
            }
            _ => RequiredSeed::default(),
        })
    }

    /// Returns the first parameter that a proved sequence does not have as requested.
    fn difference(
        &self,
        index: usize,
        candidate: &Candidate<'_>,
        required: RequiredSeed,
    ) -> Option<&'static str> {
        let proved = candidate.sequence.sampling;
        // If neither the request nor the response fixes the seed, the proof's own will do.
        let seed = (required.seed)
            .or(self.exchange.claimed_seed(index))
            .or(proved.map(|proved| proved.seed));
        let sampling = self.request.sampling().map(|requested| Sampling {
            seed: seed.unwrap_or_default(),
            ..requested
        });
        let proved = candidate.score.decoding().clone().with_sampling(proved);
        let requested = self.request.decoding.sampled(sampling);
        requested.first_difference(&proved)
    }

    /// Returns the warning about the registration that applies to one answer. The proof's own is
    /// about all its rows, and knows nothing of noise that is added outside it.
    fn model_warning(&self, verdict: &Verdict, uses_scale: bool) -> Option<Warning> {
        if verdict.warnings().contains(&Warning::UncheckedWeights) {
            return Some(Warning::UncheckedWeights);
        }
        let exchange = self.exchange;
        let source_checked = exchange.options.source_checked || super::is_known(&exchange.model_id);
        scale_warning(&self.model.registered, source_checked).filter(|_| uses_scale)
    }

    /// Whether a sequence is the answer under all masks that allow its tokens. The likeliest of all
    /// tokens is also the likeliest of the allowed ones.
    fn needs_no_masks(&self, candidate: &Candidate<'_>) -> bool {
        self.request.sampling().is_none()
            && self.request.decoding.parameters.is_argmax()
            && candidate.score.masks().is_empty()
            && (candidate.scores.iter()).all(|token| token.choice == token.id)
    }

    /// Checks the masks, gaps, length and log-probabilities of a sequence with the right prompt and
    /// seed.
    pub(super) fn judge(
        &self,
        index: usize,
        candidate: &Candidate<'a>,
        required: RequiredSeed,
    ) -> Result<Answer<'a>, Mismatch> {
        let prompt_tokens = self.prompt(index).ids.len();
        let ids = &candidate.ids[prompt_tokens..];
        let masks = candidate.score.masks();
        let constrained = self.request.decoding.constraint.is_some();
        let is_continued = candidate.verdict.checkpoint().is_some();
        // These exist only if they allow every token.
        let required_masks = self.model.masks(&self.request, ids, is_continued);
        if !required_masks.is_some_and(|it| it == masks || self.needs_no_masks(candidate)) {
            return Err(Mismatch::Masks(index));
        }
        let scores = candidate.scores;
        let (echoed, generated) = scores.split_at(scores.len().saturating_sub(ids.len()));
        let has_all_rows = generated.len() == ids.len();
        // These gaps are from the greedy choice, which says nothing about a resampled token.
        let generated = match candidate.resampled {
            Some(_) => &[],
            None => generated,
        };
        if !has_all_rows || !self.exchange.options.tolerance.admits_tokens(generated) {
            let is_whole = echoed.is_empty() && scores.len() == candidate.score.tokens().len();
            let least = candidate.score.least_tolerance().filter(|_| is_whole);
            return Err(Mismatch::Inexact {
                choice: index,
                least,
            });
        }
        let sampling = candidate.sequence.sampling.or(candidate.resampled);
        let completion = self.read(index, sampling, ids);
        if completion.tokens < ids.len()
            || self.request.max_tokens.is_some_and(|max| ids.len() > max)
        {
            return Err(Mismatch::TooLong(index));
        }
        let parameters = &self.request.decoding.parameters;
        if let Some(alternatives) = parameters.top_logprobs() {
            let listed = alternatives.min(self.model.registered.descriptor.vocab()) as usize;
            let is_scored =
                |token: &TokenScore| token.logprob.is_some() && token.top.len() >= listed;
            let is_due = self.exchange.is_unfinished(index)
                && self.exchange.choice(index)["logprobs"].is_null();
            if !is_due && !scores.iter().all(is_scored) {
                return Err(Mismatch::Logprobs(index));
            }
        }
        let seed = sampling.map(|sampling| sampling.seed);
        // As in a proof's verdict, the scale gives no choice of an exact answer.
        let uses_scale = generated.iter().any(|token| token.choice != token.id)
            || parameters.top_logprobs().is_some();
        Ok(Answer {
            index,
            model_warning: self.model_warning(candidate.verdict, uses_scale),
            verdict: candidate.verdict,
            ids,
            scores,
            completion,
            sampling,
            seed_signature: required.signature,
            server_chose_seed: seed != required.seed,
            summary: VerifiedChoice {
                digest: hex::encode(candidate.verdict.accepted().digest),
                sequence: candidate.position,
                prompt_tokens,
                completion_tokens: ids.len(),
                exact: generated.iter().all(|token| token.choice == token.id),
                seed,
                server_chose_sampling: seed != required.seed || self.declined_sampling,
                constrained,
                checkpoint: (candidate.verdict.checkpoint()).map(|it| hex::encode(it.id())),
                inherited_tokens: candidate.verdict.inherited_tokens(),
                derivation: candidate.verdict.derivation(),
                ..Default::default()
            },
        })
    }
}
