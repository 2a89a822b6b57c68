//! Decodes a proof's token ids into texts, and classifies how completions end.

use super::detokenizer::{DecodedText, Detokenizer};
use super::hidden_text::is_hidden;
use crate::models::model_files::{FileContent, ModelFileError, ModelFiles};
use obelysk_model::import::{SentenceSettings, TextTokenizer};
use obelysk_protocol::circuit::Sequence;
use obelysk_text::classifier::{Classification, Classifier};
pub use obelysk_text::eos::CompletionEnd;
use serde::Serialize;

/// The decoded prompt and completion of one sequence.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct SequenceText {
    /// Text of the prompt.
    pub prompt: String,
    /// Text of the completion.
    pub completion: String,
    /// Number of tokens in the prompt and in the completion.
    pub tokens: [u32; 2],
    /// For the prompt and the completion: whether tokenizing the text gives back exactly the proved
    /// tokens.
    pub exact: [bool; 2],
    /// For the prompt and the completion: whether the proof hides it. A hidden text is empty here.
    #[serde(skip_serializing_if = "is_fully_revealed")]
    pub hidden: [bool; 2],
}

/// Returns whether the proof reveals both the prompt and the completion.
fn is_fully_revealed(hidden: &[bool; 2]) -> bool {
    !hidden.contains(&true)
}

/// The reason why a model's end-of-sequence tokens cannot be trusted.
#[derive(Debug, thiserror::Error)]
pub enum EosError<'a> {
    /// The model has none.
    #[error("no file of the model defines an end-of-sequence token")]
    Undefined,
    /// The manifest's format does not list the file that defines them.
    #[error(
        "the end-of-sequence tokens come from the model's folder and are not covered by the model \
         id"
    )]
    NotCovered,
    /// The file that defines them cannot be used.
    #[error("{0}")]
    File(&'a ModelFileError),
}

/// Decodes a model's token ids, using its tokenizer, EOS tokens and sentence embedding settings.
pub struct TextDecoder {
    detokenizer: Result<Detokenizer, ModelFileError>,
    eos_tokens: Result<FileContent<Vec<u32>>, ModelFileError>,
    sentence_settings: Result<FileContent<SentenceSettings>, ModelFileError>,
    classifier: Result<Option<Classifier>, ModelFileError>,
}

impl TextDecoder {
    /// Loads the tokenizer, EOS tokens and embedding settings from the model's files. A part that
    /// cannot be loaded is stored as an error.
    pub fn load(files: &ModelFiles) -> Self {
        Self {
            detokenizer: files.tokenizer().map(Detokenizer::new),
            eos_tokens: files.eos_tokens(),
            sentence_settings: files.sentence_settings(),
            classifier: files.classifier(),
        }
    }

    /// Returns an encoder's sentence embedding settings. They are read only once, so that the
    /// embedding and the warning about it agree.
    ///
    /// # Errors
    /// The reason why the settings cannot be used.
    pub fn sentence_settings(&self) -> Result<&FileContent<SentenceSettings>, &ModelFileError> {
        self.sentence_settings.as_ref()
    }

    /// Returns a warning if token ids cannot be decoded.
    pub fn warning(&self) -> Option<String> {
        self.detokenizer
            .as_ref()
            .err()
            .map(|error| format!("token ids are shown without their text: {error}"))
    }

    /// Returns the tokenizer.
    ///
    /// # Errors
    /// The reason why the tokenizer could not be loaded.
    pub fn tokenizer(&self) -> Result<&TextTokenizer, &ModelFileError> {
        self.detokenizer.as_ref().map(Detokenizer::tokenizer)
    }

    /// Returns this decoder with a copy of its tokenizer, or the reason why it has none.
    pub fn require_tokenizer(self) -> Result<(Self, TextTokenizer), ModelFileError> {
        let detokenizer = self.detokenizer?;
        let tokenizer = detokenizer.tokenizer().clone();
        Ok((
            Self {
                detokenizer: Ok(detokenizer),
                ..self
            },
            tokenizer,
        ))
    }

    /// Checks that the model has EOS tokens and that the model id commits to them.
    pub fn check_eos_tokens_bound(&self) -> Result<(), EosError<'_>> {
        match &self.eos_tokens {
            Ok(eos) if eos.content.is_empty() => Err(EosError::Undefined),
            Ok(eos) if !eos.covered_by_id => Err(EosError::NotCovered),
            Ok(_) => Ok(()),
            Err(error) => Err(EosError::File(error)),
        }
    }

    /// Classifies the end of each completion. An entry is `None` if the EOS tokens are unknown or
    /// the completion is hidden.
    pub fn completion_ends(
        &self,
        ids: &[u32],
        sequences: &[Sequence],
    ) -> Vec<Option<CompletionEnd>> {
        let eos_ids = self
            .eos_tokens
            .as_ref()
            .ok()
            .map(|eos_ids| eos_ids.content.as_slice())
            .filter(|eos_ids| !eos_ids.is_empty());
        split_sequences(ids, sequences)
            .map(|(_, completion)| {
                eos_ids
                    .filter(|_| !is_hidden(completion))
                    .map(|eos_ids| CompletionEnd::classify(completion, eos_ids))
            })
            .collect()
    }

    /// Decodes an encoder's input. Returns `None` without a tokenizer.
    pub fn text(&self, ids: &[u32]) -> Option<DecodedText> {
        self.detokenizer
            .as_ref()
            .ok()
            .map(|detokenizer| detokenizer.decode_input(ids))
    }

    /// Returns the two texts of a classifier's input, if they give exactly these ids.
    pub fn text_pair(&self, ids: &[u32]) -> Option<[String; 2]> {
        if matches!(self.classifier, Ok(None)) {
            return None;
        }
        self.detokenizer.as_ref().ok()?.decode_text_pair(ids)
    }

    /// Returns a classifier's result for a proof's output. Returns `None` for other models, and if
    /// there is a [`Self::classifier_warning`].
    pub fn classify(&self, output: &[i64]) -> Option<Classification> {
        self.classifier.as_ref().ok()?.as_ref()?.classify(output)
    }

    /// Returns a warning if a classifier's head cannot be used.
    pub fn classifier_warning(&self) -> Option<String> {
        let error = self.classifier.as_ref().err()?;
        Some(format!("no label or score is shown: {error}"))
    }

    /// Decodes the prompt and completion of each sequence. Returns an empty list without a
    /// tokenizer.
    pub fn decode_sequences(&self, ids: &[u32], sequences: &[Sequence]) -> Vec<SequenceText> {
        let decode = |sequence: (&[u32], &[u32])| {
            let [prompt, completion] = self.decode_pair(sequence.0, sequence.1)?;
            let tokens = [sequence.0.len() as u32, sequence.1.len() as u32];
            let exact = [prompt.exact, completion.exact];
            Some(SequenceText {
                prompt: prompt.text,
                completion: completion.text,
                tokens,
                exact,
                hidden: [sequence.0, sequence.1].map(is_hidden),
            })
        };
        split_sequences(ids, sequences).filter_map(decode).collect()
    }

    /// Decodes a prompt and its completion. Returns `None` without a tokenizer.
    pub fn decode_pair(&self, prompt: &[u32], completion: &[u32]) -> Option<[DecodedText; 2]> {
        let detokenizer = self.detokenizer.as_ref().ok()?;
        let empty = || DecodedText {
            text: String::new(),
            exact: false,
        };
        let prompt_text = if is_hidden(prompt) {
            empty()
        } else {
            detokenizer.decode_full(prompt)
        };
        Some([
            prompt_text,
            if is_hidden(completion) {
                empty()
            } else {
                detokenizer.decode_continuation(decoding_context(detokenizer, prompt), completion)
            },
        ])
    }

    /// Returns whether a completion decodes to `text`, with or without its final EOS token.
    pub fn matches_until_stop(
        &self,
        prompt: &[u32],
        completion: &[u32],
        stops: &[String],
        text: &str,
    ) -> bool {
        self.detokenizer.as_ref().is_ok_and(|detokenizer| {
            let context = decoding_context(detokenizer, prompt);
            detokenizer.matches_until_stop(context, completion, self.eos_ids(), stops, text)
        })
    }

    /// Returns whether a scored text has the tokens that it normally gets.
    pub fn has_usual_tokens(&self, prompt: &[u32], completion: &[u32], requires_end: bool) -> bool {
        self.detokenizer.as_ref().is_ok_and(|detokenizer| {
            let context = decoding_context(detokenizer, prompt);
            detokenizer.has_usual_tokens(context, completion, self.eos_ids(), requires_end)
        })
    }

    /// Returns the end-of-sequence tokens, or none if they are unknown.
    pub fn eos_ids(&self) -> &[u32] {
        self.eos_tokens.as_ref().map_or(&[], |eos| &eos.content)
    }
}

/// Returns the context in which a completion is decoded: its prompt, or stand-in tokens if the
/// prompt is hidden.
fn decoding_context<'a>(detokenizer: &'a Detokenizer, prompt: &'a [u32]) -> &'a [u32] {
    if is_hidden(prompt) {
        detokenizer.anchor()
    } else {
        prompt
    }
}

/// Splits the concatenated token ids into the prompt and completion of each sequence.
pub fn split_sequences<'a>(
    ids: &'a [u32],
    sequences: &'a [Sequence],
) -> impl Iterator<Item = (&'a [u32], &'a [u32])> {
    let mut remaining_ids = ids;
    sequences.iter().map(move |lengths| {
        let (sequence, after) = remaining_ids
            .split_at_checked(lengths.prompt.saturating_add(lengths.completion) as usize)
            .unwrap_or((remaining_ids, &[]));
        remaining_ids = after;
        sequence
            .split_at_checked(lengths.prompt as usize)
            .unwrap_or((sequence, &[]))
    })
}
