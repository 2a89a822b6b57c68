//! Compares the token ids of an accepted proof with the texts that a caller expects, and decodes
//! them.
//!
//! A prompt is tokenised and compared by its ids, because different ids can decode to the same
//! text, and the model responds to the ids. A completion is decoded and compared as text, because a
//! model does not always split its words as the tokenizer would.
//!
//! `protocol/bindings/test` checks that the verdicts are those of `obelysk verify`.

use crate::chat::{ChatError, Message};
use crate::detokenizer::{DecodedText, Detokenizer};
use crate::eos::CompletionEnd;
use crate::files::{CoveredFiles, FileError};
use crate::tokenizer::Tokenize;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use tokenizers::Tokenizer;

/// The proved token ids of one sequence. A part that the proof hides is `None`.
#[derive(Clone, Debug)]
pub struct ProvedSequence {
    /// The prompt's ids.
    pub prompt: Option<Vec<u32>>,
    /// The completion's ids.
    pub completion: Option<Vec<u32>>,
    /// Whether the completion is a text that the prover chose, instead of the model's answer.
    pub is_scored: bool,
}

/// The token ids of an accepted proof.
#[derive(Clone, Debug)]
pub enum ProvedIds {
    /// An encoder's input.
    Encoder(Vec<u32>),
    /// A decoder's sequences.
    Decoder(Vec<ProvedSequence>),
}

/// What the caller expects. Fields that are not set are not compared.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Expected {
    /// An encoder's input.
    pub text: Option<String>,
    /// The sequence whose texts are compared, counted from 0. Without it, the texts are those of
    /// the first sequence, and `ended` applies to all.
    pub sequence: Option<usize>,
    /// The prompt, without a chat template.
    pub prompt: Option<String>,
    /// The conversation that the chat template turns into the prompt.
    pub messages: Option<Vec<Message>>,
    /// The completion, with or without its end-of-sequence token.
    pub completion: Option<String>,
    /// The request's stop sequences. The expected completion ends where the first of them
    /// begins.
    pub stop: Vec<String>,
    /// Whether the completion must end with its first end-of-sequence token.
    pub ended: bool,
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
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Checked {
    /// The texts of each sequence.
    pub texts: Vec<SequenceTexts>,
    /// The text of each token that the caller named, by its id.
    pub token_texts: BTreeMap<u32, String>,
    /// What the files and the expectations leave unchecked.
    pub warnings: Vec<&'static str>,
}

/// The way in which a valid proof differs from the expectations.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Mismatch {
    /// The proof is for another input of the encoder.
    #[error("the proof is valid, but it is for a different text than the one given")]
    Text,
    /// The proof is for another prompt.
    #[error("the proof is valid, but its prompt differs from the text given")]
    Prompt,
    /// The proof is for another completion.
    #[error("the proof is valid, but its completion differs from the text given")]
    Completion,
    /// The proof has no sequence with this index.
    #[error("the proof is valid, but has no sequence {0}")]
    NoSequence(usize),
    /// The proof hides the part to be compared: `prompt` or `completion`.
    #[error("the proof is valid, but hides its {0}")]
    Hidden(&'static str),
    /// This completion, counted from 1, continues after its end-of-sequence token.
    #[error("the proof is valid, but completion {0} continues after its end token")]
    ContinuesAfterEnd(usize),
    /// This completion, counted from 1, has no end-of-sequence token.
    #[error("the proof is valid, but completion {0} was cut off before its end token")]
    CutOff(usize),
}

/// The reason why [`check`] failed. Only [`Self::Mismatch`] is a verdict on the proof.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CheckError {
    /// The proof is for other texts.
    #[error(transparent)]
    Mismatch(#[from] Mismatch),
    /// A file of the model cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
    /// The conversation cannot be rendered.
    #[error(transparent)]
    Template(#[from] ChatError),
    /// The model has no chat template.
    #[error("the model has no chat template: give prompt instead of messages")]
    NoTemplate,
    /// The tokenizer fails on an expected text.
    #[error("the model's tokenizer cannot encode the text given")]
    Encoding,
    /// The expected prompt has only white space, or no message.
    #[error("the prompt is empty: give some text")]
    EmptyPrompt,
    /// Both a prompt and a conversation are expected.
    #[error("give either prompt or messages, not both")]
    TwoPrompts,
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

/// Compares proved ids with the expectations, and decodes them and the single tokens `named_ids`. A
/// chat template that inserts the date gets that of `unix_seconds`.
///
/// # Errors
/// [`CheckError::Mismatch`] if the proof is for other texts; another error if the expectations
/// cannot be checked.
///
/// # Soundness
/// `proved` must come from a proof that was accepted under the registration that authenticated
/// `files`.
pub fn check(
    files: &CoveredFiles<'_>,
    proved: &ProvedIds,
    expected: &Expected,
    named_ids: &[u32],
    unix_seconds: u64,
) -> Result<Checked, CheckError> {
    let checker = Checker {
        files,
        expected,
        detokenizer: Detokenizer::new(files.tokenizer()?),
        eos_ids: files.eos_ids()?,
        unix_seconds,
    };
    let (texts, warnings) = match proved {
        ProvedIds::Encoder(ids) => (vec![checker.check_encoder(ids)?], Vec::new()),
        ProvedIds::Decoder(sequences) => (checker.check_decoder(sequences)?, checker.warnings()),
    };
    let detokenizer = &checker.detokenizer;
    let token_text = |&id: &u32| (id, detokenizer.pieces(detokenizer.anchor(), &[id]).concat());
    Ok(Checked {
        texts,
        token_texts: named_ids.iter().map(token_text).collect(),
        warnings,
    })
}

struct Checker<'a> {
    files: &'a CoveredFiles<'a>,
    expected: &'a Expected,
    detokenizer: Detokenizer<Tokenizer>,
    eos_ids: Vec<u32>,
    unix_seconds: u64,
}

impl Checker<'_> {
    fn check_encoder(&self, ids: &[u32]) -> Result<SequenceTexts, CheckError> {
        if self.expects_prompt() || self.expected.completion.is_some() || self.expected.ended {
            return Err(CheckError::PromptForEncoder);
        }
        if let Some(text) = &self.expected.text
            && self.encode_text(text)? != ids
        {
            return Err(Mismatch::Text.into());
        }
        let input = ProvedSequence {
            prompt: Some(ids.to_vec()),
            completion: None,
            is_scored: false,
        };
        Ok(self.decode(&input))
    }

    fn check_decoder(
        &self,
        sequences: &[ProvedSequence],
    ) -> Result<Vec<SequenceTexts>, CheckError> {
        let expected = self.expected;
        if expected.text.is_some() {
            return Err(CheckError::TextForDecoder);
        }
        if expected.ended && !self.knows_eos() {
            return Err(CheckError::NoEndTokens);
        }
        let selected = expected.sequence.unwrap_or(0);
        let sequence = sequences
            .get(selected)
            .ok_or(Mismatch::NoSequence(selected))?;
        if let Some(ids) = self.expected_prompt()?
            && *sequence.prompt.as_ref().ok_or(Mismatch::Hidden("prompt"))? != ids
        {
            return Err(Mismatch::Prompt.into());
        }
        if let Some(text) = &expected.completion {
            let ids = sequence
                .completion
                .as_ref()
                .ok_or(Mismatch::Hidden("completion"))?;
            let context = self.context(sequence);
            let detokenizer = &self.detokenizer;
            if !detokenizer.matches_until_stop(context, ids, &self.eos_ids, &expected.stop, text)
                || (sequence.is_scored
                    && !detokenizer.has_usual_tokens(context, ids, &self.eos_ids, expected.ended))
            {
                return Err(Mismatch::Completion.into());
            }
        }
        for (index, sequence) in sequences.iter().enumerate() {
            if expected.ended && expected.sequence.is_none_or(|selected| selected == index) {
                match self.end(sequence).ok_or(Mismatch::Hidden("completion"))? {
                    CompletionEnd::Ended => {}
                    CompletionEnd::GoesOn => {
                        return Err(Mismatch::ContinuesAfterEnd(index + 1).into());
                    }
                    CompletionEnd::CutOff => return Err(Mismatch::CutOff(index + 1).into()),
                }
            }
        }
        Ok(sequences
            .iter()
            .map(|sequence| self.decode(sequence))
            .collect())
    }

    fn expects_prompt(&self) -> bool {
        self.expected.prompt.is_some() || self.expected.messages.is_some()
    }

    fn knows_eos(&self) -> bool {
        self.files.cover_generation() && !self.eos_ids.is_empty()
    }

    /// Tokenises the expected prompt or conversation, if there is one.
    fn expected_prompt(&self) -> Result<Option<Vec<u32>>, CheckError> {
        match (&self.expected.prompt, &self.expected.messages) {
            (None, None) => Ok(None),
            (Some(_), Some(_)) => Err(CheckError::TwoPrompts),
            (Some(text), None) => self.encode_text(text).map(Some),
            (None, Some(messages)) if messages.is_empty() => Err(CheckError::EmptyPrompt),
            (None, Some(messages)) => {
                let template = self.files.template()?.ok_or(CheckError::NoTemplate)?;
                let text = template.at_time(self.unix_seconds).render(messages)?;
                // The template writes the special tokens itself.
                let ids = self.detokenizer.tokenizer().to_ids(&text, false);
                ids.map(Some).ok_or(CheckError::Encoding)
            }
        }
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
    fn context<'s>(&'s self, sequence: &'s ProvedSequence) -> &'s [u32] {
        sequence
            .prompt
            .as_deref()
            .unwrap_or(self.detokenizer.anchor())
    }

    fn end(&self, sequence: &ProvedSequence) -> Option<CompletionEnd> {
        let ids = sequence.completion.as_ref().filter(|_| self.knows_eos())?;
        Some(CompletionEnd::classify(ids, &self.eos_ids))
    }

    fn decode(&self, sequence: &ProvedSequence) -> SequenceTexts {
        let prompt = sequence
            .prompt
            .as_ref()
            .map(|ids| self.detokenizer.decode_input(ids));
        let pieces = sequence.completion.as_ref().map(|ids| {
            let visible = self.detokenizer.without_eos(ids, &self.eos_ids);
            let mut pieces = self.detokenizer.pieces(self.context(sequence), visible);
            pieces.resize(ids.len(), String::new());
            pieces
        });
        SequenceTexts {
            exact: prompt.as_ref().is_some_and(|prompt| prompt.exact),
            prompt: prompt.map(|DecodedText { text, .. }| text),
            completion: pieces.as_ref().map(|pieces| pieces.concat()),
            end: self.end(sequence),
            pieces: pieces.unwrap_or_default(),
        }
    }

    fn warnings(&self) -> Vec<&'static str> {
        let mut warnings = Vec::new();
        if self.expected.messages.is_some() && !self.files.cover_generation() {
            warnings.push(
                "the chat template is not authenticated: the model was registered by a release \
                 that did not bind it to the model id; register it again to bind it",
            );
        }
        if self.expected.completion.is_some() && !self.expects_prompt() {
            warnings.push(
                "the completion is compared, but its prompt is not, and the prover chose the \
                 prompt: also give prompt or messages",
            );
        }
        if !self.knows_eos() {
            warnings.push(
                "how completions end is not checked: the model id covers no end-of-sequence token",
            );
        }
        warnings
    }
}
