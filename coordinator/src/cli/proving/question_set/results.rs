//! Compares proofs with the questions, and collects the proved result of each question.

use super::questions::Questions;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::output::{Out, format_size, hex};
use crate::cli::proving::ranking::Likeliest;
use crate::cli::proving::texts::split_sequences;
use obelysk_protocol::verifier::Warning;
use obelysk_sdk::{CompletionScore, Verifier, WarningCode, Warnings};
use serde::Serialize;
use serde_json::Value;

/// The result of one line of the batch.
#[derive(Serialize)]
struct QuestionResult {
    line: usize,
    /// The log-probability of each continuation.
    logprobs: Vec<f64>,
    /// The number of scored tokens in each.
    tokens: Vec<usize>,
    /// The index of the likeliest, if there are several.
    likeliest: Option<usize>,
    /// Whether the errors of the log-probabilities cannot change that.
    certain: Option<bool>,
}

/// The results of the proofs so far.
#[derive(Default, Serialize)]
pub(crate) struct Results {
    model_id: String,
    /// The number of proofs.
    pub proofs: usize,
    proof_bytes: u64,
    /// The security of the weakest proof.
    security_bits: Option<f64>,
    /// The distinct warnings of all proofs.
    #[serde(skip)]
    pub warnings: Warnings,
    questions: Vec<QuestionResult>,
    /// The scores of a question whose other continuations follow.
    #[serde(skip)]
    unfinished: Vec<CompletionScore>,
}

/// The JSON that a command prints.
#[derive(Serialize)]
struct Output<'a> {
    #[serde(flatten)]
    own_keys: Value,
    #[serde(flatten)]
    results: &'a Results,
    warnings: &'a [String],
    warning_codes: &'a [WarningCode],
}

impl Results {
    /// Verifies that a proof scores the next texts of `questions`, and removes those.
    ///
    /// # Errors
    /// [`Code::Rejected`] if it does not.
    pub(crate) fn add(
        &mut self,
        verifier: &Verifier<'_>,
        proof: &[u8],
        questions: &mut Questions<'_>,
    ) -> Result<(), Failure> {
        let rejected = |problem: &str| Failure {
            code: Code::Rejected,
            ..Failure::input(format!("the proof is valid, but {problem}"))
        };
        let verification = verifier.prepare(proof)?;
        let verdict = verification.run().code(Code::Rejected)?;
        let statement = verdict.accepted();
        let model_id = hex(verdict.model_id());
        if self.proofs > 0 && model_id != self.model_id {
            return Err(rejected("it has another model id than the first"));
        }
        let sequences = split_sequences(&statement.ids, &statement.sequences);
        for (index, (prompt, completion)) in sequences.enumerate() {
            let text = questions
                .pop()?
                .ok_or_else(|| rejected("it goes on after the batch's last line"))?;
            let expected = text.given();
            if statement.sequences[index] != expected.sequence()
                || [prompt, completion].concat() != expected.ids()
            {
                return Err(rejected(&format!(
                    "its sequence {index} is not the next text, which is on line {}",
                    text.line
                )));
            }
            let score = verdict
                .scores()
                .get(index)
                .filter(|score| score.logprob().is_some());
            self.unfinished.push(
                score
                    .ok_or_else(|| rejected("it has no log-probabilities"))?
                    .clone(),
            );
            if !questions.has_more_of(text.line) {
                self.finish_question(text.line);
            }
        }
        self.model_id = model_id;
        self.proofs += 1;
        self.proof_bytes += proof.len() as u64;
        let bits = statement.security_bits;
        self.security_bits = Some(self.security_bits.map_or(bits, |least| least.min(bits)));
        // The scored texts are the caller's, not the prover's choice.
        let warnings = verdict
            .warnings()
            .iter()
            .filter(|warning| !matches!(warning, Warning::Scored(_)));
        let mut found = verification.coded_notes().clone();
        found.add_proved(warnings);
        self.warnings.append(&found);
        Ok(())
    }

    fn finish_question(&mut self, line: usize) {
        let scores = std::mem::take(&mut self.unfinished);
        let winner = Likeliest::among(&scores, 0..scores.len());
        self.questions.push(QuestionResult {
            line,
            logprobs: scores.iter().filter_map(CompletionScore::logprob).collect(),
            tokens: scores.iter().map(|score| score.tokens().len()).collect(),
            likeliest: winner.as_ref().map(|winner| winner.sequence),
            certain: winner.map(|winner| winner.is_certain),
        });
    }

    /// Prints a line for each question, and the totals. The JSON also has the command's `own_keys`.
    pub(crate) fn print(&self, out: &Out, own_keys: Value) {
        out.json(&Output {
            own_keys,
            results: self,
            warnings: self.warnings.texts(),
            warning_codes: self.warnings.codes(),
        });
        for question in &self.questions {
            let winner = question
                .likeliest
                .map(|index| format!(", likeliest {index}"))
                .unwrap_or_default();
            let doubt = if question.certain == Some(false) {
                ", too close to call"
            } else {
                ""
            };
            out.field(
                &format!("line {}", question.line),
                format_args!("{:.3?} nats{winner}{doubt}", question.logprobs),
            );
        }
        out.field("model id", &self.model_id);
        out.field(
            "security",
            format_args!("{:.1} bits", self.security_bits.unwrap_or_default()),
        );
        out.field(
            "proofs",
            format_args!(
                "{}, with {} in all",
                self.proofs,
                format_size(self.proof_bytes)
            ),
        );
        self.warnings
            .iter()
            .for_each(|warning| out.warning(warning));
    }
}
