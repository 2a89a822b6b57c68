//! Compares the token ids of an accepted proof with the texts that a caller expects. The command
//! line, the SDK and the packages all apply these rules.
//!
//! A prompt is tokenised and compared by its ids, because different ids can decode to the same
//! text, and the model responds to the ids. A completion is decoded and compared as text, because a
//! model does not always split its words as the tokenizer would.

mod covered;

pub use covered::{CheckError, Checked, ExpectedPrompt, SequenceTexts, check_with_files};

use obelysk_protocol::circuit::input::HIDDEN_ID;
use obelysk_text::eos::CompletionEnd;

/// What the caller expects. Fields that are not set are not compared. `P` is a prompt that is not
/// tokenised yet.
#[derive(Clone, Debug)]
pub struct Expected<P> {
    /// An encoder's input.
    pub text: Option<String>,
    /// The sequence whose texts are compared, counted from 0.
    pub sequence: usize,
    /// Whether `ended` and the sampling policy apply only to that sequence.
    pub only_selected_sequence: bool,
    /// Its prompt.
    pub prompt: Option<P>,
    /// Its completion, with or without its end-of-sequence token.
    pub completion: Option<String>,
    /// The request's stop sequences. The expected completion ends where the first of them begins.
    pub stops: Vec<String>,
    /// The prompt's ids of every sequence.
    pub prompt_ids: Option<Vec<Vec<u32>>>,
    /// The completion's ids of every sequence.
    pub completion_ids: Option<Vec<Vec<u32>>>,
    /// Whether completions must end with their first end-of-sequence token.
    pub ended: bool,
    /// The request's limit on the tokens of a completion, at which that may be cut off.
    pub max_tokens: Option<usize>,
}

impl<P> Default for Expected<P> {
    fn default() -> Self {
        Self {
            text: None,
            sequence: 0,
            only_selected_sequence: false,
            prompt: None,
            completion: None,
            stops: Vec::new(),
            prompt_ids: None,
            completion_ids: None,
            ended: false,
            max_tokens: None,
        }
    }
}

/// The proved token ids of one sequence. Hidden ones are [`HIDDEN_ID`].
#[derive(Clone, Copy, Debug)]
pub struct ProvedSequence<'a> {
    /// The prompt's ids.
    pub prompt: &'a [u32],
    /// The completion's ids.
    pub completion: &'a [u32],
    /// Whether the completion is a text that the prover chose, instead of the model's answer.
    pub is_scored: bool,
}

/// Decodes completions with a model's tokenizer and end tokens.
pub trait CompletionReader {
    /// Whether the completion decodes to `text`, up to the first of the stop sequences.
    fn matches(&self, sequence: &ProvedSequence<'_>, stops: &[String], text: &str) -> bool;
    /// Whether the completion has the tokens that its text normally gets.
    fn has_usual_tokens(&self, sequence: &ProvedSequence<'_>, requires_end: bool) -> bool;
    /// Returns how a visible completion ends, if the end tokens are known.
    fn end(&self, sequence: &ProvedSequence<'_>) -> Option<CompletionEnd>;
}

/// The way in which a valid proof differs from the expectations.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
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
    /// The proof's prompts have other token ids.
    #[error("the proof is valid, but its prompts have different token ids than those given")]
    PromptIds,
    /// The proof's completions have other token ids.
    #[error("the proof is valid, but its completions have different token ids than those given")]
    CompletionIds,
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

fn is_hidden(ids: &[u32]) -> bool {
    ids.contains(&HIDDEN_ID)
}

impl<P> Expected<P> {
    fn has_ids(&self) -> bool {
        self.prompt_ids.is_some() || self.completion_ids.is_some()
    }

    fn has_texts(&self) -> bool {
        self.prompt.is_some() || self.completion.is_some()
    }

    /// Whether something is expected that only a decoder has.
    pub fn needs_decoder(&self) -> bool {
        self.has_texts() || self.has_ids() || self.ended
    }

    /// Returns the one sequence to which the sampling policy applies, unless it applies to all.
    /// Expected texts concern one answer, whereas token ids and the required ending concern all.
    pub fn sampled_sequence(&self) -> Option<usize> {
        let is_one = self.has_texts() && !self.has_ids() && !self.ended;
        (self.only_selected_sequence || is_one).then_some(self.sequence)
    }

    /// Returns a warning if a completion is compared without its prompt. `option` gives the prompt.
    pub fn prompt_warning(&self, option: &str) -> Option<String> {
        let has_completion = self.completion.is_some() || self.completion_ids.is_some();
        (has_completion && self.prompt.is_none() && self.prompt_ids.is_none()).then(|| {
            format!(
                "the completion is compared, but its prompt is not, and the prover chose the \
                 prompt: also give {option}"
            )
        })
    }

    /// Returns a warning if a compared completion ends neither at its end token, nor at a stop
    /// sequence, nor at [`Self::max_tokens`], which `option` gives.
    pub fn cutoff_warning(
        &self,
        sequences: &[ProvedSequence<'_>],
        reader: &dyn CompletionReader,
        option: &str,
    ) -> Option<String> {
        let is_cut = |(index, sequence): &(usize, &ProvedSequence<'_>)| {
            let text = self.completion.as_ref().filter(|_| *index == self.sequence);
            let is_compared = text.is_some()
                || self.completion_ids.is_some()
                || (self.max_tokens.is_some() && *index == self.sequence);
            // The whole completion matches the text unless a stop sequence has ended it.
            let has_stopped = text.is_some_and(|text| !reader.matches(sequence, &[], text));
            let tokens = sequence.completion.len();
            let is_early = reader.end(sequence) == Some(CompletionEnd::CutOff)
                && !has_stopped
                && self.max_tokens != Some(tokens);
            let is_late = reader.end(sequence) == Some(CompletionEnd::GoesOn)
                || self.max_tokens.is_some_and(|limit| tokens > limit);
            is_compared && !sequence.is_scored && (is_early || is_late)
        };
        let (_, sequence) = sequences.iter().enumerate().find(is_cut)?;
        if reader.end(sequence) == Some(CompletionEnd::GoesOn) {
            return Some("the prover chose to let the answer go on after its end token".to_owned());
        }
        let tokens = sequence.completion.len();
        Some(format!(
            "the prover chose where to cut the answer off, at token {tokens}: if that was your \
             limit, give {option} {tokens}"
        ))
    }

    /// Checks a decoder's sequences. `prompt` is the tokenised [`Self::prompt`].
    ///
    /// # Errors
    /// The first difference.
    pub fn check_sequences(
        &self,
        prompt: Option<&[u32]>,
        sequences: &[ProvedSequence<'_>],
        reader: &dyn CompletionReader,
    ) -> Result<(), Mismatch> {
        let require = |is_met: bool, mismatch| is_met.then_some(()).ok_or(mismatch);
        let selected = sequences.get(self.sequence);
        let selected = selected.ok_or(Mismatch::NoSequence(self.sequence))?;
        let must_end =
            |index| self.ended && (index == self.sequence || !self.only_selected_sequence);
        for (index, sequence) in sequences.iter().enumerate() {
            let is_selected = index == self.sequence;
            if self.prompt_ids.is_some() || (is_selected && self.prompt.is_some()) {
                require(!is_hidden(sequence.prompt), Mismatch::Hidden("prompt"))?;
            }
            if self.completion_ids.is_some()
                || must_end(index)
                || (is_selected && self.completion.is_some())
            {
                require(
                    !is_hidden(sequence.completion),
                    Mismatch::Hidden("completion"),
                )?;
            }
        }
        if self.prompt.is_some() {
            require(prompt == Some(selected.prompt), Mismatch::Prompt)?;
        }
        if let Some(text) = &self.completion {
            require(
                reader.matches(selected, &self.stops, text),
                Mismatch::Completion,
            )?;
        }
        if let Some(ids) = &self.prompt_ids {
            let proved = sequences.iter().map(|sequence| sequence.prompt);
            require(
                proved.eq(ids.iter().map(Vec::as_slice)),
                Mismatch::PromptIds,
            )?;
        }
        if let Some(ids) = &self.completion_ids {
            let proved = sequences.iter().map(|sequence| sequence.completion);
            require(
                proved.eq(ids.iter().map(Vec::as_slice)),
                Mismatch::CompletionIds,
            )?;
        }
        for (index, sequence) in sequences.iter().enumerate() {
            if must_end(index) {
                match reader.end(sequence) {
                    Some(CompletionEnd::Ended) => {}
                    Some(CompletionEnd::GoesOn) => {
                        return Err(Mismatch::ContinuesAfterEnd(index + 1));
                    }
                    Some(CompletionEnd::CutOff) | None => return Err(Mismatch::CutOff(index + 1)),
                }
            }
        }
        // A text must be scored in its usual tokens, since others are less likely.
        if selected.is_scored && self.completion.is_some() {
            require(
                reader.has_usual_tokens(selected, self.ended),
                Mismatch::Completion,
            )?;
        }
        Ok(())
    }
}
