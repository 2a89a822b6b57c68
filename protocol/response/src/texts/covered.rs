//! Applies the rules for texts with a model's authenticated files, and decodes the proved ids. The
//! packages use this, since they have no model folder.

use super::{CompletionReader, Expected, Mismatch, ProvedSequence, is_hidden};
use crate::loaded_tokenizer::LoadedTokenizer;
use crate::reply::messages::{self, Roles};
use crate::reply::{Abilities, Dialect, Kind, Prompt, RequestRules, read_request};
use crate::warnings::{WarningCode, Warnings};
use obelysk_text::chat::ChatError;
use obelysk_text::detokenizer::Detokenizer;
use obelysk_text::eos::CompletionEnd;
use obelysk_text::files::{CoveredFiles, FileError};
use obelysk_text::tokenizer::Tokenize;
use serde::Serialize;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use tokenizers::Tokenizer;

/// A prompt as the caller gives it.
#[derive(Clone, Debug)]
pub enum ExpectedPrompt {
    /// A text, without a chat template.
    Text(String),
    /// A conversation, in any form that `serve` reads.
    Messages(Vec<Map<String, Value>>),
}

/// The texts of one sequence, or an encoder's input as a prompt without a completion.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct SequenceTexts {
    /// The prompt with its special tokens, or `None` if the proof hides it.
    pub prompt: Option<String>,
    /// The completion without its end-of-sequence token, or `None` if the proof hides it.
    pub completion: Option<String>,
    /// Whether tokenising the prompt gives back exactly its proved ids.
    pub exact: bool,
    /// How the completion ends, if it is visible and the model id covers the end tokens.
    pub end: Option<CompletionEnd>,
    /// The part of `completion` that each of its tokens adds.
    pub pieces: Vec<String>,
}

/// The texts of a proof that meets the expectations.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Checked {
    /// The texts of each sequence.
    pub texts: Vec<SequenceTexts>,
    /// The text of each token that the caller named, by its id.
    pub token_texts: BTreeMap<u32, String>,
    /// What the files and the expectations leave unchecked.
    pub warnings: Warnings,
}

/// The reason why [`check_with_files`] failed. Only [`Self::Mismatch`] is a verdict on the proof.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CheckError {
    /// The proof is for other texts.
    #[error(transparent)]
    Mismatch(#[from] Mismatch),
    /// A file of the model cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
    /// The chat template cannot be loaded.
    #[error(transparent)]
    Template(#[from] ChatError),
    /// The conversation is invalid, or the template refuses it.
    #[error("{0}")]
    Messages(String),
    /// The model has no chat template.
    #[error("the model has no chat template: give prompt instead of messages")]
    NoTemplate,
    /// The tokenizer fails on an expected text.
    #[error("the model's tokenizer cannot encode the text given")]
    Encoding,
    /// The expected prompt has only white space, or no message.
    #[error("the prompt is empty: give some text")]
    EmptyPrompt,
    /// A text is expected of a decoder.
    #[error("this model is a decoder: give prompt and completion instead of text")]
    TextForDecoder,
    /// A prompt or a completion is expected of an encoder.
    #[error("this model is an encoder and has no prompts or completions: give text")]
    PromptForEncoder,
    /// The model id covers no end-of-sequence tokens.
    #[error(
        "ended cannot be checked, because the model id covers no end-of-sequence token: register \
         the model again, or remove ended"
    )]
    NoEndTokens,
}

/// Compares a proof's `sequences`, or the `ids` of an encoder, which has none, with the
/// expectations. Decodes them and the single tokens `named_ids`. A chat template that inserts the
/// date gets that of `unix_s`.
///
/// # Errors
/// [`CheckError::Mismatch`] if the proof is for other texts; another error if the expectations
/// cannot be checked.
///
/// # Soundness
/// The ids must come from a proof that was accepted under the registration that authenticated
/// `files`.
pub fn check_with_files(
    files: &CoveredFiles<'_>,
    ids: &[u32],
    sequences: &[ProvedSequence<'_>],
    expected: &Expected<ExpectedPrompt>,
    named_ids: &[u32],
    unix_s: u64,
) -> Result<Checked, CheckError> {
    let loaded = LoadedTokenizer::of(files)?;
    let checker = Checker {
        files,
        expected,
        detokenizer: &loaded.detokenizer,
        eos_ids: files.eos_ids()?,
        unix_s,
    };
    let (texts, warnings) = if sequences.is_empty() {
        (vec![checker.check_encoder(ids)?], Warnings::default())
    } else {
        (
            checker.check_decoder(sequences)?,
            checker.warnings(sequences),
        )
    };
    let detokenizer = checker.detokenizer;
    let token_text = |&id: &u32| (id, detokenizer.pieces(detokenizer.anchor(), &[id]).concat());
    Ok(Checked {
        texts,
        token_texts: named_ids.iter().map(token_text).collect(),
        warnings,
    })
}

struct Checker<'a> {
    files: &'a CoveredFiles<'a>,
    expected: &'a Expected<ExpectedPrompt>,
    detokenizer: &'a Detokenizer<Tokenizer>,
    eos_ids: Vec<u32>,
    unix_s: u64,
}

impl CompletionReader for Checker<'_> {
    fn matches(&self, sequence: &ProvedSequence<'_>, stops: &[String], text: &str) -> bool {
        let context = self.context(sequence);
        self.detokenizer.matches_until_stop(
            context,
            sequence.completion,
            &self.eos_ids,
            stops,
            text,
        )
    }

    fn has_usual_tokens(&self, sequence: &ProvedSequence<'_>, requires_end: bool) -> bool {
        let context = self.context(sequence);
        self.detokenizer
            .has_usual_tokens(context, sequence.completion, &self.eos_ids, requires_end)
    }

    fn end(&self, sequence: &ProvedSequence<'_>) -> Option<CompletionEnd> {
        (self.knows_eos() && !is_hidden(sequence.completion))
            .then(|| CompletionEnd::classify(sequence.completion, &self.eos_ids))
    }
}

impl Checker<'_> {
    fn check_encoder(&self, ids: &[u32]) -> Result<SequenceTexts, CheckError> {
        if self.expected.needs_decoder() {
            return Err(CheckError::PromptForEncoder);
        }
        if let Some(text) = &self.expected.text
            && self.encode_text(text)? != ids
        {
            return Err(Mismatch::Text.into());
        }
        let input = self.detokenizer.decode_input(ids);
        Ok(SequenceTexts {
            prompt: Some(input.text),
            completion: None,
            exact: input.exact,
            end: None,
            pieces: Vec::new(),
        })
    }

    fn check_decoder(
        &self,
        sequences: &[ProvedSequence<'_>],
    ) -> Result<Vec<SequenceTexts>, CheckError> {
        let expected = self.expected;
        if expected.text.is_some() {
            return Err(CheckError::TextForDecoder);
        }
        if expected.ended && !self.knows_eos() {
            return Err(CheckError::NoEndTokens);
        }
        let prompt = expected.prompt.as_ref().map(|prompt| match prompt {
            ExpectedPrompt::Text(text) => self.encode_text(text),
            ExpectedPrompt::Messages(messages) => self.encode_messages(messages),
        });
        expected.check_sequences(prompt.transpose()?.as_deref(), sequences, self)?;
        Ok(sequences
            .iter()
            .map(|sequence| self.decode(sequence))
            .collect())
    }

    fn knows_eos(&self) -> bool {
        self.files.cover_generation() && !self.eos_ids.is_empty()
    }

    fn encode_messages(&self, list: &[Map<String, Value>]) -> Result<Vec<u32>, CheckError> {
        if list.is_empty() {
            return Err(CheckError::EmptyPrompt);
        }
        let invalid = |error: &dyn ToString| CheckError::Messages(error.to_string());
        // The server's reading has reasoning and calls. Batch files also allow other roles.
        let body = json!({ "model": "", "messages": list }).to_string();
        let rules = RequestRules::SERVED;
        let prompt = match read_request(Kind::Chat, body.as_bytes(), rules, |_| Abilities::ALL) {
            Ok(mut request) => request.prompts.swap_remove(0).0,
            Err(error) => {
                Prompt::of_messages(&messages::read(list, Roles::Any).map_err(|_| invalid(&error))?)
            }
        };
        let template = self.files.template()?.ok_or(CheckError::NoTemplate)?;
        let template = template.at_time(self.unix_s);
        let encoded = prompt.encode(
            self.detokenizer.tokenizer(),
            Some(&template),
            Dialect::Current,
        );
        Ok(encoded.map_err(|error| invalid(&error))?.ids)
    }

    fn encode_text(&self, text: &str) -> Result<Vec<u32>, CheckError> {
        if text.trim().is_empty() {
            return Err(CheckError::EmptyPrompt);
        }
        self.detokenizer
            .tokenizer()
            .to_ids(text, true)
            .ok_or(CheckError::Encoding)
    }

    /// Returns the tokens after which a completion is decoded: its prompt, or stand-ins for a
    /// hidden one.
    fn context<'s>(&'s self, sequence: &ProvedSequence<'s>) -> &'s [u32] {
        if is_hidden(sequence.prompt) {
            self.detokenizer.anchor()
        } else {
            sequence.prompt
        }
    }

    fn decode(&self, sequence: &ProvedSequence<'_>) -> SequenceTexts {
        let prompt =
            (!is_hidden(sequence.prompt)).then(|| self.detokenizer.decode_input(sequence.prompt));
        let ids = sequence.completion;
        let pieces = (!is_hidden(ids)).then(|| {
            let visible = self.detokenizer.without_eos(ids, &self.eos_ids);
            let mut pieces = self.detokenizer.pieces(self.context(sequence), visible);
            pieces.resize(ids.len(), String::new());
            pieces
        });
        SequenceTexts {
            exact: prompt.as_ref().is_some_and(|prompt| prompt.exact),
            prompt: prompt.map(|prompt| prompt.text),
            completion: pieces.as_ref().map(|pieces| pieces.concat()),
            end: self.end(sequence),
            pieces: pieces.unwrap_or_default(),
        }
    }

    fn warnings(&self, sequences: &[ProvedSequence<'_>]) -> Warnings {
        let mut warnings = Warnings::default();
        let is_chat = matches!(self.expected.prompt, Some(ExpectedPrompt::Messages(_)));
        if is_chat && !self.files.cover_generation() {
            warnings.add(
                WarningCode::UNCHECKED_TEMPLATE,
                "the chat template is not authenticated: the model was registered by a release \
                 that did not bind it to the model id; register it again to bind it",
            );
        }
        warnings.add_all(
            WarningCode::UNCOMPARED_PROMPT,
            self.expected.prompt_warning("prompt or messages"),
        );
        warnings.add_all(
            WarningCode::EARLY_CUTOFF,
            self.expected.cutoff_warning(sequences, self, "max_tokens"),
        );
        if !self.knows_eos() {
            warnings.add(
                WarningCode::UNCHECKED_END,
                "how completions end is not checked: the model id covers no end-of-sequence token",
            );
        }
        warnings
    }
}
