//! Verifies a proof, and checks what the caller expects in addition: the model id, the texts, the
//! decoding, the constraint and how completions end.
//!
//! The expectations are prepared before verification, so that one that cannot be checked is
//! reported as a usage error and not as a rejected proof.
//!
//! A proof may refer to an earlier form of the given registration: the form that predates sampling
//! support. It has another id, but commits to the same weights and computes the same function.

use crate::constraint::ModelConstraint;
use crate::error::{Error, ExpectationError, Rejection, RequestError};
use crate::{
    Checkpoint, Constraint, Decoding, KeyList, Model, Prompt, Sequence, Tolerance, VerificationKey,
};
use obelysk_gates::compressed::{self, Statement, is_compressed};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::continued::is_continued;
use obelysk_protocol::verifier::text::TextOpening;
use obelysk_protocol::verifier::{
    self, SamplingPolicy, Verdict, VerifyError, VerifyOptions, Warning,
};
use obelysk_response::known::is_known;
use obelysk_response::texts::{CompletionReader, Expected, Mismatch, ProvedSequence};
use obelysk_response::warnings::{WarningCode, WarningPolicy, Warnings};
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_runtime::models::model_folder::{ModelFolder, model_of_proof};
use obelysk_runtime::text::prompts::PromptEncoder;
use obelysk_runtime::text::texts::{CompletionEnd, TextDecoder, split_sequences};
use std::sync::Arc;

/// The caller's expectations. The methods of [`crate::Verifier`] describe each.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expectations {
    /// Shared by all proofs that a verifier and its clones check.
    pub cache: verifier::VerifierCache,
    pub model_id: Option<Digest>,
    pub key: Option<VerificationKey>,
    pub key_list: Option<KeyList>,
    pub texts: Expected<Prompt>,
    pub text_pair: Option<String>,
    pub sampling: Option<SamplingPolicy>,
    pub opening: Option<TextOpening>,
    pub tolerance: Tolerance,
    pub scored: bool,
    /// The options and the bias. The temperature and the seed are in `sampling`.
    pub decoding: Decoding,
    pub constraint: Option<Constraint>,
    pub checkpoints: Vec<Checkpoint>,
    pub policy: WarningPolicy,
}

impl Expectations {
    const fn has_key(&self) -> bool {
        self.key.is_some() || self.key_list.is_some()
    }

    /// Fails if an expectation does not apply to this kind of model.
    fn check_kind(&self, is_decoder: bool) -> Result<(), ExpectationError> {
        let needs_decoder = self.texts.needs_decoder()
            || self.sampling.is_some()
            || !self.decoding.is_plain()
            || self.constraint.is_some();
        match is_decoder {
            true if self.texts.text.is_some() => Err(ExpectationError::TextForDecoder),
            false if needs_decoder => Err(ExpectationError::PromptForEncoder),
            _ => Ok(()),
        }
    }

    /// Returns the expectations that the protocol's verifier checks. Hidden text is allowed here,
    /// and rejected later if it would have to be compared.
    fn options(&self) -> VerifyOptions {
        self.with_checkpoints(VerifyOptions::default())
            .sampling(self.sampling.unwrap_or_default())
            .sequence(self.texts.sampled_sequence())
            .tolerance(self.tolerance)
            .scored(self.scored)
            .decoding(&self.decoding)
            // `Verification::run` compares the masks.
            .any_masks(self.constraint.is_some())
            .hidden_text(true)
            .opening(self.opening.clone())
    }

    fn with_checkpoints(&self, options: VerifyOptions) -> VerifyOptions {
        (self.checkpoints.iter()).fold(options.cache(&self.cache), VerifyOptions::checkpoint)
    }

    /// Verifies a proof that is needed only as a parent. Its checkpoint depends on neither its decoding
    /// nor its gaps, so any are accepted, and nothing else of its verdict is returned.
    pub fn verify_parent(&self, model: &Model, proof: &[u8]) -> Result<Checkpoint, Rejection> {
        if let Some(expected) = self.model_id.filter(|id| *id != model.id()) {
            let found = model.id();
            return Err(Rejection::ModelId { found, expected });
        }
        if !is_continued(proof) {
            return Err(Rejection::NotContinued);
        }
        let options = VerifyOptions::any_statement()
            .any_masks(true)
            .any_decoding(true);
        let verdict =
            verifier::verify(model.registration(), proof, &self.with_checkpoints(options))?;
        verdict.checkpoint().cloned().ok_or(Rejection::NotContinued)
    }
}

/// One proof with expectations that are ready to be checked, from
/// [`Verifier::prepare`](crate::Verifier::prepare).
pub struct Verification<'a> {
    expected: &'a Expectations,
    proof: &'a [u8],
    /// The model that the caller gave.
    given: &'a Model,
    /// The model with the registration that the proof refers to.
    model: Model,
    /// Whether the id is known, or the home folder records that the weights have been checked.
    weights_checked: bool,
    /// Whether that check compared them with a source.
    source_checked: bool,
    /// The token ids of an encoder's expected input.
    text_ids: Option<Vec<u32>>,
    /// The token ids of the selected sequence's expected prompt.
    prompt_ids: Option<Vec<u32>>,
    constraint: Option<ModelConstraint>,
    notes: Warnings,
}

impl<'a> Verification<'a> {
    /// Loads the model's files and tokenises the expected texts. Fails if an expectation does not
    /// apply to the model, or cannot be checked with its files.
    pub(crate) fn new(
        given: &'a Model,
        expected: &'a Expectations,
        proof: &'a [u8],
    ) -> Result<Self, Error> {
        let has_key = || expected.has_key() || KeyList::known(&given.id()).is_some();
        if is_compressed(proof) && !cfg!(feature = "prover") && !has_key() {
            return Err(ExpectationError::NoKey.into());
        }
        let home = given.home.as_ref().map(|home| &home.folder);
        let given_model = &given.folder;
        let model = model_of_proof(given_model, proof);
        let is_decoder = model.registered.descriptor.generates();
        expected.check_kind(is_decoder)?;
        if expected.text_pair.is_some() && !model.registered.descriptor.is_classifier() {
            return Err(RequestError::NotAClassifier.into());
        }
        let files = ModelFiles::of(&model);
        let mut text_decoder = TextDecoder::load(&files);
        let mut notes = Warnings::default();
        notes.add_all(WarningCode::UNCHECKED_FILES, text_decoder.warning());
        notes.add_all(
            WarningCode::UNCHECKED_FILES,
            encoder_warning(&model, &text_decoder),
        );
        let texts = &expected.texts;
        let mut text_ids = None;
        let mut prompt_ids = texts
            .prompt
            .as_ref()
            .and_then(Prompt::ids)
            .map(<[u32]>::to_vec);
        if texts.text.is_some()
            || texts.completion.is_some()
            || (texts.prompt.is_some() && prompt_ids.is_none())
        {
            let tokenizer;
            (text_decoder, tokenizer) = text_decoder
                .require_tokenizer()
                .map_err(ExpectationError::NoTokenizer)?;
            let encoder = PromptEncoder::new(&files, tokenizer.clone());
            text_ids = texts
                .text
                .as_ref()
                .map(|text| match &expected.text_pair {
                    Some(pair) => Ok(tokenizer.encode_pair(text, pair)?),
                    None => encoder.encode_prompt(text, None),
                })
                .transpose()?;
            prompt_ids = texts
                .prompt
                .as_ref()
                .map(|prompt| prompt.encode(&encoder))
                .transpose()?;
            notes.add_all(WarningCode::UNCHECKED_TEMPLATE, encoder.template_warning());
        }
        let prompt_flag = match texts.completion {
            Some(_) => "--prompt",
            None => "--prompt-ids",
        };
        notes.add_all(
            WarningCode::UNCOMPARED_PROMPT,
            texts.prompt_warning(prompt_flag),
        );
        if is_decoder && let Err(reason) = text_decoder.check_eos_tokens_bound() {
            if texts.ended {
                return Err(ExpectationError::NoEndTokens(reason.to_string()).into());
            }
            notes.add(
                WarningCode::UNCHECKED_END,
                format!("how completions end is not checked: {reason}"),
            );
        }
        let is_known = is_known(&given_model.id);
        let weights_checked = is_known
            || home.is_some_and(|home| {
                home.are_weights_checked(given_model) || home.are_weights_checked(&model)
            });
        let source_checked = is_known
            || home.is_some_and(|home| {
                home.is_source_checked(given_model) || home.is_source_checked(&model)
            });
        let model = Model {
            text_decoder: Arc::new(text_decoder.into()),
            ..Model::new(model, None)
        };
        let constraint = expected.constraint.as_ref();
        let constraint = constraint.map(|it| it.for_model(&model)).transpose()?;
        Ok(Self {
            expected,
            proof,
            given,
            model,
            weights_checked,
            source_checked,
            text_ids,
            prompt_ids,
            constraint,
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

    /// Returns the [`Self::notes`] with their codes.
    pub fn coded_notes(&self) -> &Warnings {
        &self.notes
    }

    /// Verifies the proof. Show [`Self::notes`] and the given model's [`Model::warning`] with
    /// [`Self::warnings`], and mark hidden tokens as the prover's choice.
    ///
    /// # Errors
    /// The proof is invalid, or does not meet an expectation.
    pub fn run(&self) -> Result<Verdict, Rejection> {
        // The expected id may be that of the given registration or of its earlier form.
        if let Some(expected) = self
            .expected
            .model_id
            .filter(|id| ![self.given.id(), self.model.id()].contains(id))
        {
            return Err(Rejection::ModelId {
                found: self.given.id(),
                expected,
            });
        }
        let options = self
            .expected
            .options()
            .weights_checked(self.weights_checked)
            .source_checked(self.source_checked);
        let registration = self.model.registration();
        let verdict = if is_compressed(self.proof) {
            let key = |statement: &_| self.trusted_key(statement);
            compressed::verify(registration, &self.model.id(), self.proof, &options, key)?
        } else if self.expected.has_key() {
            return Err(compressed::not_compressed().into());
        } else {
            verifier::verify(registration, self.proof, &options)?
        };
        let accepted = verdict.accepted();
        if self
            .text_ids
            .as_ref()
            .is_some_and(|ids| *ids != accepted.ids)
        {
            return Err(Rejection::Text);
        }
        if !accepted.sequences.is_empty() {
            self.check_sequences(&verdict)?;
        }
        if let Some(sequence) = self.other_masks(&verdict, true).next() {
            return Err(Rejection::Constraint(sequence));
        }
        Ok(verdict)
    }

    /// Returns the warnings of the verdict that [`Self::run`] gave. The one about masks is left out
    /// if they all are those of the expected constraint.
    pub fn warnings(&self, verdict: &Verdict) -> Warnings {
        let has_masks = |sequence: usize| !verdict.scores()[sequence].masks().is_empty();
        let are_compared =
            self.constraint.is_some() && !self.other_masks(verdict, false).any(has_masks);
        let applies = |warning: &&Warning| !(are_compared && **warning == Warning::Masked);
        let mut warnings = Warnings::default();
        warnings.add_proved(verdict.warnings().iter().filter(applies));
        let reader = Reader(self.model.text_decoder());
        let sequences = proved_sequences(verdict);
        let cutoff = (self.expected.texts).cutoff_warning(&sequences, &reader, "--max-tokens");
        warnings.add_all(WarningCode::EARLY_CUTOFF, cutoff);
        warnings
    }

    /// Returns the warnings that the caller allows, also by an option that accepts their risk.
    pub fn policy(&self) -> WarningPolicy {
        let accepts_any_seed = self.expected.sampling == Some(SamplingPolicy::Any);
        self.expected.policy.for_proof(accepts_any_seed)
    }

    /// Returns the sequences whose masks are not those of the expected constraint: among those that
    /// must meet the expectations if `selected`, and else among the rest of a batch.
    fn other_masks(&self, verdict: &Verdict, selected: bool) -> impl Iterator<Item = usize> {
        let accepted = verdict.accepted();
        let only = self.expected.texts.sampled_sequence();
        let completions = split_sequences(&accepted.ids, &accepted.sequences);
        let sequences = completions.zip(verdict.scores()).enumerate();
        sequences.filter_map(move |(index, ((_, completion), score))| {
            let constraint = self.constraint.as_ref()?;
            let differs = only.is_none_or(|only| only == index) == selected
                && (constraint.masks(completion).as_deref() != Ok(score.masks())
                    || completion.len() < constraint.min_tokens());
            differs.then_some(index)
        })
    }

    /// Returns the caller's key, or else derives that of the statement.
    fn trusted_key(&self, statement: &Statement) -> Result<VerificationKey, VerifyError> {
        match statement.trusted_key(self.expected.key, self.expected.key_list.as_ref())? {
            Some(key) => Ok(key),
            #[cfg(feature = "prover")]
            None => Ok(self.given.derive_key(statement)?),
            #[cfg(not(feature = "prover"))]
            None => Err(VerifyError::Input(ExpectationError::NoKey.to_string())),
        }
    }

    fn check_sequences(&self, verdict: &Verdict) -> Result<(), Rejection> {
        let not_answers = scored_sequences(verdict);
        let sequences = proved_sequences(verdict);
        let texts = &self.expected.texts;
        let reader = Reader(self.model.text_decoder());
        texts
            .check_sequences(self.prompt_ids.as_deref(), &sequences, &reader)
            .map_err(|mismatch| rejection(mismatch, sequences.len()))?;
        // Compared ids that are not the model's answer need the caller's consent.
        for &sequence in not_answers
            .iter()
            .filter(|_| texts.completion_ids.is_some())
        {
            let score = &verdict.scores()[sequence];
            if !self.expected.scored || score.logprob().is_none() {
                let least = score.least_tolerance();
                return Err(verifier::Rejection::Inexact { sequence, least }.into());
            }
        }
        Ok(())
    }
}

/// Returns the indices of the sequences that are not the model's answers.
fn scored_sequences(verdict: &Verdict) -> &[usize] {
    let indices = verdict.warnings().iter().find_map(|warning| match warning {
        Warning::Scored(indices) => Some(indices.as_slice()),
        _ => None,
    });
    indices.unwrap_or_default()
}

fn proved_sequences(verdict: &Verdict) -> Vec<ProvedSequence<'_>> {
    let accepted = verdict.accepted();
    split_sequences(&accepted.ids, &accepted.sequences)
        .enumerate()
        .map(|(index, (prompt, completion))| ProvedSequence {
            prompt,
            completion,
            is_scored: scored_sequences(verdict).contains(&index),
        })
        .collect()
}

/// Decodes completions with the files of a model's folder.
struct Reader<'a>(&'a TextDecoder);

impl CompletionReader for Reader<'_> {
    fn matches(&self, sequence: &ProvedSequence<'_>, stops: &[String], text: &str) -> bool {
        self.0
            .matches_until_stop(sequence.prompt, sequence.completion, stops, text)
    }

    fn has_usual_tokens(&self, sequence: &ProvedSequence<'_>, requires_end: bool) -> bool {
        self.0
            .has_usual_tokens(sequence.prompt, sequence.completion, requires_end)
    }

    fn end(&self, sequence: &ProvedSequence<'_>) -> Option<CompletionEnd> {
        let ids = sequence.completion;
        let alone = Sequence::greedy(0, ids.len() as u32);
        self.0.completion_ends(ids, &[alone]).pop().flatten()
    }
}

/// Converts the difference from the expected texts of a proof with `count` sequences.
fn rejection(mismatch: Mismatch, count: usize) -> Rejection {
    match mismatch {
        Mismatch::Text => Rejection::Text,
        Mismatch::Prompt => Rejection::Prompt,
        Mismatch::Completion => Rejection::Completion,
        Mismatch::PromptIds => Rejection::PromptIds,
        Mismatch::CompletionIds => Rejection::CompletionIds,
        Mismatch::NoSequence(index) => verifier::Rejection::NoSequence { index, count }.into(),
        Mismatch::Hidden(part) => Rejection::Hidden(part),
        Mismatch::ContinuesAfterEnd(number) => Rejection::ContinuesAfterEnd(number),
        Mismatch::CutOff(number) => Rejection::CutOff(number),
    }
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
