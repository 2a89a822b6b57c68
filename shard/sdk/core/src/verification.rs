//! Verifies a proof, and checks what the caller expects in addition: the model id, the texts, the
//! sampling parameters and how completions end.
//!
//! The expectations are prepared before verification, so that one that cannot be checked is
//! reported as a usage error and not as a rejected proof.
//!
//! A proof may refer to an earlier form of the given registration: the form that predates sampling
//! support. It has another id, but commits to the same weights and computes the same function.

use crate::error::{Error, ExpectationError, Rejection, RequestError};
use crate::{Model, Prompt, Tolerance, Truncation};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::aggregate::Accepted;
use obelysk_protocol::verifier::text::TextOpening;
use obelysk_protocol::verifier::{self, SamplingPolicy, Verdict, VerifyOptions, Warning};
use obelysk_runtime::models::home::HomeFolder;
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_runtime::models::model_folder::{ModelFolder, model_of_proof};
use obelysk_runtime::text::hidden_text::is_hidden;
use obelysk_runtime::text::prompts::PromptEncoder;
use obelysk_runtime::text::texts::{CompletionEnd, TextDecoder, split_sequences};
use std::sync::Arc;

/// The caller's expectations. The methods of [`crate::Verifier`] describe each.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expectations {
    /// Shared by all proofs that a verifier and its clones check.
    pub cache: verifier::VerifierCache,
    pub model_id: Option<Digest>,
    pub text: Option<String>,
    pub text_pair: Option<String>,
    pub selected_sequence: usize,
    pub prompt: Option<Prompt>,
    pub completion: Option<String>,
    pub prompt_ids: Option<Vec<Vec<u32>>>,
    pub completion_ids: Option<Vec<Vec<u32>>>,
    pub must_end_at_eos: bool,
    pub sampling: Option<SamplingPolicy>,
    pub only_selected_sequence: bool,
    pub opening: Option<TextOpening>,
    pub stops: Vec<String>,
    pub tolerance: Tolerance,
    pub scored: bool,
    pub truncation: Option<Truncation>,
}

impl Expectations {
    /// Fails if an expectation does not apply to this kind of model.
    fn check_kind(&self, is_decoder: bool) -> Result<(), ExpectationError> {
        let needs_decoder = self.prompt.is_some()
            || self.completion.is_some()
            || self.must_end_at_eos
            || self.has_ids()
            || self.sampling.is_some()
            || self.truncation.is_some();
        match is_decoder {
            true if self.text.is_some() => Err(ExpectationError::TextForDecoder),
            false if needs_decoder => Err(ExpectationError::PromptForEncoder),
            _ => Ok(()),
        }
    }

    fn has_ids(&self) -> bool {
        self.prompt_ids.is_some() || self.completion_ids.is_some()
    }

    /// Returns a warning if a completion is compared without its prompt.
    fn prompt_warning(&self) -> Option<String> {
        let flag = match (&self.completion, &self.completion_ids) {
            _ if self.prompt.is_some() || self.prompt_ids.is_some() => return None,
            (Some(_), _) => "--prompt",
            (None, Some(_)) => "--prompt-ids",
            (None, None) => return None,
        };
        Some(format!(
            "the completion is compared, but its prompt is not, and the prover chose the prompt: \
             also give {flag}"
        ))
    }

    /// Returns the expectations that the protocol's verifier checks. Hidden text is allowed here,
    /// and rejected later if it would have to be compared.
    fn options(&self) -> VerifyOptions {
        // Expected texts apply to one answer, while token ids and the required ending apply to all.
        // The sampling policy covers the same answers.
        let applies_to_all = self.has_ids() || self.must_end_at_eos;
        let applies_to_one = self.only_selected_sequence
            || (!applies_to_all && (self.prompt.is_some() || self.completion.is_some()));
        VerifyOptions::default()
            .cache(&self.cache)
            .sampling(self.sampling.unwrap_or_default())
            .sequence(applies_to_one.then_some(self.selected_sequence))
            .tolerance(self.tolerance)
            .scored(self.scored)
            .truncation(self.truncation)
            .hidden_text(true)
            .opening(self.opening.clone())
    }
}

/// One proof with expectations that are ready to be checked, from
/// [`Verifier::prepare`](crate::Verifier::prepare).
pub struct Verification<'a> {
    expected: &'a Expectations,
    proof: &'a [u8],
    /// The id of the registration that the caller gave.
    given_id: Digest,
    /// The model with the registration that the proof refers to.
    model: Model,
    /// Whether the home folder records that the weights have been checked.
    weights_checked: bool,
    /// Whether that check compared them with a source.
    source_checked: bool,
    /// The token ids of an encoder's expected input.
    text_ids: Option<Vec<u32>>,
    /// The token ids of the selected sequence's expected prompt.
    prompt_ids: Option<Vec<u32>>,
    notes: Vec<String>,
}

impl<'a> Verification<'a> {
    /// Loads the model's files and tokenises the expected texts. Fails if an expectation does not
    /// apply to the model, or cannot be checked with its files.
    pub(crate) fn new(
        home: Option<&HomeFolder>,
        given_model: &ModelFolder,
        expected: &'a Expectations,
        proof: &'a [u8],
    ) -> Result<Self, Error> {
        let model = model_of_proof(given_model, proof);
        let is_decoder = model.registered.descriptor.generates();
        expected.check_kind(is_decoder)?;
        if expected.text_pair.is_some() && !model.registered.descriptor.is_classifier() {
            return Err(RequestError::NotAClassifier.into());
        }
        let files = ModelFiles::of(&model);
        let mut text_decoder = TextDecoder::load(&files);
        let mut notes: Vec<String> = [
            text_decoder.warning(),
            encoder_warning(&model, &text_decoder),
        ]
        .into_iter()
        .flatten()
        .collect();
        let mut text_ids = None;
        let mut prompt_ids = expected
            .prompt
            .as_ref()
            .and_then(Prompt::ids)
            .map(<[u32]>::to_vec);
        if expected.text.is_some()
            || expected.completion.is_some()
            || (expected.prompt.is_some() && prompt_ids.is_none())
        {
            let tokenizer;
            (text_decoder, tokenizer) = text_decoder
                .require_tokenizer()
                .map_err(ExpectationError::NoTokenizer)?;
            let encoder = PromptEncoder::new(&files, tokenizer.clone());
            text_ids = expected
                .text
                .as_ref()
                .map(|text| match &expected.text_pair {
                    Some(pair) => Ok(tokenizer.encode_pair(text, pair)?),
                    None => encoder.encode_prompt(text, None),
                })
                .transpose()?;
            prompt_ids = expected
                .prompt
                .as_ref()
                .map(|prompt| prompt.encode(&encoder))
                .transpose()?;
            notes.extend(encoder.template_warning().map(str::to_owned));
        }
        notes.extend(expected.prompt_warning());
        if is_decoder && let Err(reason) = text_decoder.check_eos_tokens_bound() {
            if expected.must_end_at_eos {
                return Err(ExpectationError::NoEndTokens(reason.to_string()).into());
            }
            notes.push(format!("how completions end is not checked: {reason}"));
        }
        let weights_checked = home.is_some_and(|home| {
            home.are_weights_checked(given_model) || home.are_weights_checked(&model)
        });
        let source_checked = home.is_some_and(|home| {
            home.is_source_checked(given_model) || home.is_source_checked(&model)
        });
        Ok(Self {
            expected,
            proof,
            given_id: given_model.id,
            model: Model {
                text_decoder: Arc::new(text_decoder.into()),
                ..Model::new(model, None)
            },
            weights_checked,
            source_checked,
            text_ids,
            prompt_ids,
            notes,
        })
    }

    /// Returns the model with the registration that the proof refers to.
    pub fn model(&self) -> &Model {
        &self.model
    }

    /// Returns warnings about what the model's files and the expectations leave unchecked.
    pub fn notes(&self) -> &[String] {
        &self.notes
    }

    /// Verifies the proof. Show [`Self::notes`] and the given model's [`Model::warning`] with the
    /// verdict's warnings, and mark hidden tokens as the prover's choice.
    ///
    /// # Errors
    /// The proof is invalid, or does not meet an expectation.
    pub fn run(&self) -> Result<Verdict, Rejection> {
        // The expected id may be that of the given registration or of its earlier form.
        if let Some(expected) = self
            .expected
            .model_id
            .filter(|id| ![self.given_id, self.model.id()].contains(id))
        {
            return Err(Rejection::ModelId {
                found: self.given_id,
                expected,
            });
        }
        let options = self
            .expected
            .options()
            .weights_checked(self.weights_checked)
            .source_checked(self.source_checked);
        let verdict = verifier::verify(self.model.registration(), self.proof, &options)?;
        let accepted = verdict.accepted();
        if self
            .text_ids
            .as_ref()
            .is_some_and(|ids| *ids != accepted.ids)
        {
            return Err(Rejection::Text);
        }
        if !accepted.sequences.is_empty() {
            self.check_sequences(accepted)?;
            self.check_scored_texts(&verdict)?;
        }
        Ok(verdict)
    }

    /// Checks the compared completions that are not the model's answers. The caller must have
    /// allowed each, and a text must be scored in its usual tokens, since others are less likely.
    fn check_scored_texts(&self, verdict: &Verdict) -> Result<(), Rejection> {
        let expected = self.expected;
        let accepted = verdict.accepted();
        let sequences: Vec<_> = split_sequences(&accepted.ids, &accepted.sequences).collect();
        let not_answers = verdict
            .warnings()
            .iter()
            .filter_map(|warning| match warning {
                Warning::Scored(indices) => Some(indices),
                _ => None,
            });
        for &sequence in not_answers.flatten() {
            let score = &verdict.scores()[sequence];
            let is_allowed = expected.scored && score.logprob().is_some();
            if expected.completion_ids.is_some() && !is_allowed {
                let least = score.least_tolerance();
                return Err(verifier::Rejection::Inexact { sequence, least }.into());
            }
            if sequence == expected.selected_sequence && expected.completion.is_some() {
                let (prompt, completion) = sequences[sequence];
                if !self.model.text_decoder().has_usual_tokens(
                    prompt,
                    completion,
                    expected.must_end_at_eos,
                ) {
                    return Err(Rejection::Completion);
                }
            }
        }
        Ok(())
    }

    /// Checks the prompt tokens and completion text of the selected sequence, and the token ids and
    /// endings of all sequences.
    fn check_sequences(&self, accepted: &Accepted) -> Result<(), Rejection> {
        let expected = self.expected;
        let sequences = || split_sequences(&accepted.ids, &accepted.sequences);
        let selected = expected.selected_sequence;
        let must_end = |i: usize| {
            expected.must_end_at_eos && (i == selected || !expected.only_selected_sequence)
        };
        let (prompt, completion) =
            sequences()
                .nth(selected)
                .ok_or(verifier::Rejection::NoSequence {
                    index: selected,
                    count: accepted.sequences.len(),
                })?;
        for (i, (prompt, completion)) in sequences().enumerate() {
            let checks_prompt =
                expected.prompt_ids.is_some() || (i == selected && expected.prompt.is_some());
            if checks_prompt && is_hidden(prompt) {
                return Err(Rejection::Hidden("prompt"));
            }
            let checks_completion = expected.completion_ids.is_some()
                || must_end(i)
                || (i == selected && expected.completion.is_some());
            if checks_completion && is_hidden(completion) {
                return Err(Rejection::Hidden("completion"));
            }
        }
        if self.prompt_ids.as_ref().is_some_and(|ids| ids != prompt) {
            return Err(Rejection::Prompt);
        }
        if expected.completion.as_ref().is_some_and(|text| {
            !self
                .model
                .text_decoder()
                .matches_until_stop(prompt, completion, &expected.stops, text)
        }) {
            return Err(Rejection::Completion);
        }
        if !ids_match(
            sequences().map(|(prompt, _)| prompt),
            expected.prompt_ids.as_ref(),
        ) {
            return Err(Rejection::PromptIds);
        }
        if !ids_match(
            sequences().map(|(_, completion)| completion),
            expected.completion_ids.as_ref(),
        ) {
            return Err(Rejection::CompletionIds);
        }
        let ends = self
            .model
            .text_decoder()
            .completion_ends(&accepted.ids, &accepted.sequences);
        for (i, end) in ends.into_iter().enumerate().filter(|&(i, _)| must_end(i)) {
            match end {
                Some(CompletionEnd::Ended) => {}
                Some(CompletionEnd::GoesOn) => return Err(Rejection::ContinuesAfterEnd(i + 1)),
                Some(CompletionEnd::CutOff) | None => return Err(Rejection::CutOff(i + 1)),
            }
        }
        Ok(())
    }
}

/// Returns whether the proved id lists equal the expected ones, or none are expected.
fn ids_match<'a>(
    proved: impl Iterator<Item = &'a [u32]>,
    expected: Option<&Vec<Vec<u32>>>,
) -> bool {
    expected.is_none_or(|expected| proved.eq(expected.iter().map(Vec::as_slice)))
}

/// Returns a warning if the model id does not determine how an encoder's result is computed.
fn encoder_warning(model: &ModelFolder, text_decoder: &TextDecoder) -> Option<String> {
    if model.registered.descriptor.encoder()?.is_classifier() {
        return text_decoder.classifier_warning();
    }
    match text_decoder.sentence_settings() {
        Ok(settings) if settings.covered_by_id => None,
        Ok(_) => Some(
            "the embedding is normalised to length 1 by default: there is no manifest.json to \
             confirm that this model normalises it"
                .to_owned(),
        ),
        Err(error) => Some(format!("no embedding is shown: {error}")),
    }
}
