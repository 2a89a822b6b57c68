//! Shows the decodings, gaps and log-probabilities of completions, for `prove`, `score` and `verify`.

use super::decoding::{self, DecodingReport};
use super::ranking::Ranking;
use super::texts::{self, TextDecoder, split_sequences};
use super::verify;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use obelysk_protocol::circuit::Sequence;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_sdk::{CompletionScore, Inference, TokenScore, Tolerance, Truncation};
use serde_json::{Value, json};

/// Sequences with the scores of their completions.
#[derive(Clone, Copy)]
pub(crate) struct ScoredSequences<'a> {
    /// The prompts and completions, concatenated.
    pub ids: &'a [u32],
    /// Their lengths and sampling parameters.
    pub sequences: &'a [Sequence],
    /// One score for each sequence, or none.
    pub scores: &'a [CompletionScore],
}

impl<'a> From<&'a Inference> for ScoredSequences<'a> {
    fn from(inference: &'a Inference) -> Self {
        Self {
            ids: inference.ids(),
            sequences: inference.sequences(),
            scores: inference.scores(),
        }
    }
}

impl ScoredSequences<'_> {
    /// Returns whether there are no gaps or log-probabilities to show.
    fn is_plain(&self) -> bool {
        self.scores.iter().all(|score| {
            score.is_exact() && score.truncation().is_none() && score.logprob().is_none()
        })
    }

    /// Returns how the tokens of each sequence were chosen.
    fn decodings(&self) -> impl Iterator<Item = DecodingReport> {
        let report = |score: &CompletionScore| {
            DecodingReport::new(score.decoding(), !score.masks().is_empty())
        };
        (0..self.sequences.len())
            .map(move |index| self.scores.get(index).map(report).unwrap_or_default())
    }

    /// Returns the value of the JSON key `decoding`.
    pub(crate) fn decoding_json(&self) -> Value {
        self.decodings().map(|report| report.to_json()).collect()
    }

    /// Returns the warnings about the model, for sequences that another machine computed.
    pub(crate) fn model_warnings(&self, home: &Home, model: &ModelFolder) -> Vec<String> {
        let mut warnings = verify::model_warnings(home, model);
        let is_adjusted = |score: &CompletionScore| score.decoding().is_adjusted();
        if !self.is_plain()
            || self.scores.iter().any(is_adjusted)
            || self.sequences.iter().any(|s| s.sampling.is_some())
        {
            warnings.extend(verify::unchecked_scale(home, model));
        }
        warnings
    }

    /// Returns the value of the JSON key `scores`, which is null for plain exact answers.
    pub(crate) fn scores_json(&self) -> Value {
        if self.is_plain() {
            Value::Null
        } else {
            self.scores.iter().map(score_json).collect()
        }
    }

    /// Returns the value of the JSON key `likeliest`.
    pub(crate) fn likeliest_json(&self) -> Value {
        Ranking::new(self).json()
    }

    /// Prints each sequence with its scores, and the likeliest of those with one prompt.
    pub(crate) fn print(&self, out: &Out, decoder: &TextDecoder) {
        self.print_unranked(out, decoder, &[], None);
        Ranking::new(self).print(out);
    }

    /// Prints each sequence with its scores. `tolerance` is the one that the verifier applied.
    pub(crate) fn print_unranked(
        &self,
        out: &Out,
        decoder: &TextDecoder,
        uncompared_seeds: &[usize],
        tolerance: Option<Tolerance>,
    ) {
        let is_plain = self.is_plain();
        if is_plain && self.decodings().all(|report| report.is_empty()) {
            return texts::print(out, decoder, self.ids, self.sequences, uncompared_seeds);
        }
        let parts = split_sequences(self.ids, self.sequences).zip(self.scores);
        for (index, (((prompt, completion), score), report)) in
            parts.zip(self.decodings()).enumerate()
        {
            if self.sequences.len() > 1 {
                out.field("sequence", index);
            }
            let uncompared: &[usize] = if uncompared_seeds.contains(&index) {
                &[0]
            } else {
                &[]
            };
            let ids = [prompt, completion].concat();
            texts::print(
                out,
                decoder,
                &ids,
                &self.sequences[index..=index],
                uncompared,
            );
            let token_text = |id: u32| {
                decoder.decode_pair(prompt, &[id]).map_or_else(
                    || format!("id {id}"),
                    |[_, token]| format!("{:?}", token.text),
                )
            };
            report.print(out);
            if !is_plain {
                print_score(out, score, tolerance, &token_text);
            }
        }
    }

    /// Returns the flags with which `verify` accepts these completions, besides temperature and
    /// seed.
    pub(crate) fn verify_flags(&self) -> String {
        let first = self.scores.first().map(CompletionScore::decoding);
        let least: Option<Vec<Tolerance>> = self
            .scores
            .iter()
            .map(CompletionScore::least_tolerance)
            .collect();
        let gaps = match least.map(|least| least.into_iter().max().unwrap_or_default()) {
            Some(Tolerance::EXACT) => String::new(),
            _ if self.scores.iter().all(|score| score.logprob().is_some()) => {
                " --scored".to_owned()
            }
            Some(tolerance) => format!(" --tolerance {tolerance}"),
            None => String::new(),
        };
        first.map_or_else(String::new, decoding::flags) + &gaps
    }
}

fn print_score(
    out: &Out,
    score: &CompletionScore,
    tolerance: Option<Tolerance>,
    token_text: &dyn Fn(u32) -> String,
) {
    let tokens = score.tokens();
    out.field(
        "exact tokens",
        format_args!("{} of {}", score.exact_tokens(), tokens.len()),
    );
    let inexact = tokens
        .iter()
        .zip(1..)
        .filter(|(token, _)| token.id != token.choice);
    if let Some((token, number)) = inexact.max_by(|a, b| a.0.gap.total_cmp(&b.0.gap)) {
        out.field(
            "largest gap",
            format_args!(
                "{:.3} at token {number}: {}, where the model prefers {}",
                token.gap,
                token_text(token.id),
                token_text(token.choice)
            ),
        );
        let limit = match (
            tolerance.filter(|tolerance| tolerance.admits(score)),
            score.least_tolerance(),
        ) {
            (Some(tolerance), _) => {
                format!(" of {:.3} allowed", tolerance.allowed_sum(tokens.len()))
            }
            (None, Some(least)) => format!(", which needs tolerance {least}"),
            (None, None) => ", which no tolerance admits".to_owned(),
        };
        out.field("sum of gaps", format_args!("{:.3}{limit}", score.gap_sum()));
    }
    if let (Some(logprob), Some(perplexity), Some(error)) =
        (score.logprob(), score.perplexity(), score.logprob_error())
    {
        out.field(
            "logprob",
            format_args!("{logprob:.3} nats, to within {error:.3} for each token"),
        );
        out.field("perplexity", format_args!("{perplexity:.3}"));
    }
    if out.verbose() {
        for (token, number) in tokens.iter().zip(1..) {
            let logprob = token
                .logprob
                .map(|logprob| format!(", logprob {logprob:.3}"));
            out.field(
                &format!("  token {number}"),
                format_args!(
                    "{}: gap {:.3}{}",
                    token_text(token.id),
                    token.gap,
                    logprob.unwrap_or_default()
                ),
            );
        }
    }
}

fn score_json(score: &CompletionScore) -> Value {
    let token = |token: &TokenScore| {
        let top: Vec<_> = token
            .top
            .iter()
            .map(|top| json!([top.id, top.logprob]))
            .collect();
        json!({ "id": token.id, "choice": token.choice, "gap": token.gap, "logprob": token.logprob, "top": top })
    };
    json!({
        "exact_tokens": score.exact_tokens(), "largest_gap": score.largest_gap(), "gap_sum": score.gap_sum(),
        "least_tolerance": score.least_tolerance().map(Tolerance::nats),
        "top_k": score.truncation().map(Truncation::top_k), "top_p": score.truncation().map(Truncation::top_p),
        "logprob": score.logprob(), "perplexity": score.perplexity(), "logprob_error": score.logprob_error(),
        "tokens": score.tokens().iter().map(token).collect::<Vec<_>>(),
    })
}
