//! Finds the likeliest of several scored continuations. A prover could choose the winner by leaving
//! a rival out, or by scoring it in unlikely tokens, so `verify` checks all candidates.

use super::score_report::ScoredSequences;
use super::texts::{CompletionEnd, TextDecoder, split_sequences};
use crate::cli::common::output::Out;
use obelysk_protocol::verifier::aggregate::Accepted;
use obelysk_sdk::CompletionScore;
use serde_json::{Value, json};
use std::ops::Range;

/// The likeliest of several scored continuations of one prompt.
pub(crate) struct Likeliest {
    candidates: Range<usize>,
    /// The index of the winner.
    pub sequence: usize,
    /// Its log-probability minus that of the next likeliest.
    margin: f64,
    /// Whether the errors of the log-probabilities cannot change the winner.
    pub is_certain: bool,
}

impl Likeliest {
    /// Compares the `candidates` among `scores`, if there are several with log-probabilities.
    pub(crate) fn among(scores: &[CompletionScore], candidates: Range<usize>) -> Option<Self> {
        let logprob = |index: usize| Some((scores.get(index)?.logprob()?, index));
        let mut ranked: Vec<_> = candidates.clone().map(logprob).collect::<Option<_>>()?;
        ranked.sort_by(|a, b| b.0.total_cmp(&a.0));
        let (&(best, sequence), others) = ranked.split_first()?;
        let error = |index: usize| {
            let score = &scores[index];
            score.logprob_error().unwrap_or(0.0) * score.tokens().len() as f64
        };
        Some(Self {
            candidates,
            sequence,
            margin: best - others.first()?.0,
            is_certain: others
                .iter()
                .all(|&(other, index)| best - error(sequence) > other + error(index)),
        })
    }
}

/// The winners among the continuations of each prompt.
#[derive(Default)]
pub(crate) struct Ranking(Vec<Likeliest>);

impl Ranking {
    /// Compares each run of consecutive scored sequences that share their prompt.
    pub(crate) fn new(scored: &ScoredSequences<'_>) -> Self {
        let prompts = split_sequences(scored.ids, scored.sequences).map(|(prompt, _)| prompt);
        let prompts: Vec<(usize, &[u32])> = prompts.enumerate().collect();
        let compare = |run: &[(usize, &[u32])]| {
            let candidates = run[0].0..run[0].0 + run.len();
            Likeliest::among(scored.scores, candidates)
        };
        Self(
            prompts
                .chunk_by(|a, b| a.1 == b.1)
                .filter_map(compare)
                .collect(),
        )
    }

    /// Treats the candidates as the prover's choice: drops the unfair comparisons, and returns
    /// warnings.
    pub(crate) fn distrust(&mut self, statement: &Accepted, decoder: &TextDecoder) -> Vec<String> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let sequences: Vec<_> = split_sequences(&statement.ids, &statement.sequences).collect();
        let ends = decoder.completion_ends(&statement.ids, &statement.sequences);
        let mut warnings = Vec::new();
        self.0.retain(|Likeliest { candidates, .. }| {
            let is_fair = candidates.clone().all(|index| {
                let (prompt, completion) = sequences[index];
                // Without a tokenizer, the candidates are shown as ids and not as texts.
                decoder
                    .decode_pair(prompt, completion)
                    .is_none_or(|[_, text]| text.exact)
                    && ends[index] == ends[candidates.start]
                    && ends[index] != Some(CompletionEnd::GoesOn)
            });
            if !is_fair {
                warnings.push(format!(
                    "sequences {} to {} are not ranked: one has unusual tokens or an added end \
                     token, which makes its text look less likely",
                    candidates.start,
                    candidates.end - 1
                ));
            }
            is_fair
        });
        if !self.0.is_empty() {
            warnings.push(
                "the prover chose the candidates for `likeliest`, and may have left a likelier \
                 one out: give yours with --continuation, or with --prompt-ids and \
                 --completion-ids"
                    .to_owned(),
            );
        }
        warnings
    }

    /// Returns the value of the JSON key `likeliest`.
    pub(crate) fn json(&self) -> Value {
        let entry = |likeliest: &Likeliest| {
            json!({
                "candidates": likeliest.candidates.clone().collect::<Vec<_>>(), "sequence": likeliest.sequence,
                "margin": likeliest.margin, "certain": likeliest.is_certain,
            })
        };
        self.0.iter().map(entry).collect()
    }

    /// Prints a line for each winner.
    pub(crate) fn print(&self, out: &Out) {
        for Likeliest {
            candidates,
            sequence,
            margin,
            is_certain,
        } in &self.0
        {
            let doubt = if *is_certain {
                ""
            } else {
                ", which is within the error: too close to call"
            };
            out.field(
                "likeliest",
                format_args!(
                    "sequence {sequence} of {} to {}, by {margin:.3} nats{doubt}",
                    candidates.start,
                    candidates.end - 1
                ),
            );
        }
    }
}

/// Checks that the sequences are exactly these continuations of one prompt, in their usual tokens.
pub(crate) fn check_candidates(
    statement: &Accepted,
    decoder: &TextDecoder,
    candidates: &[String],
) -> anyhow::Result<()> {
    let sequences: Vec<_> = split_sequences(&statement.ids, &statement.sequences).collect();
    anyhow::ensure!(
        sequences.len() == candidates.len(),
        "the proof is valid, but it scores {} texts, and you gave {}",
        sequences.len(),
        candidates.len()
    );
    for (index, (&(prompt, completion), candidate)) in sequences.iter().zip(candidates).enumerate()
    {
        let is_candidate = decoder
            .decode_pair(prompt, completion)
            .is_some_and(|[_, proved]| proved.exact && proved.text == *candidate);
        anyhow::ensure!(
            is_candidate && prompt == sequences[0].0,
            "the proof is valid, but its sequence {index} is not your prompt followed by \
             {candidate:?} in its usual tokens"
        );
    }
    Ok(())
}
