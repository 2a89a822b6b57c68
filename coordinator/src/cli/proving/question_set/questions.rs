//! Reads a file of questions, and tokenises their texts only as they are needed.

use crate::cli::common::exit::Failure;
use crate::cli::common::output::Out;
use crate::cli::proving::batch::{self, InvalidLineArgs, Request};
use crate::cli::proving::prompts::{Chat, PromptEncoder, PromptLine, encode_request, note_ignored};
use obelysk_protocol::circuit::descriptor::MAX_SEQUENCES;
use obelysk_runtime::inference::generate::{require_decoder, require_one_proof};
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::text::prompts::Prompt;
use obelysk_sdk::GivenCompletion;
use std::collections::VecDeque;
use std::path::Path;

/// One sequence to score.
pub(crate) struct ScoredText {
    /// The line number of its question.
    pub line: usize,
    prompt: Prompt,
    completion: Vec<u32>,
}

impl ScoredText {
    /// Takes a line's continuation, or else its own text after the first token, which has nothing
    /// before it to be predicted from.
    pub(crate) fn new(line: PromptLine) -> Result<Self, Failure> {
        let mut prompt = line.prompt;
        let completion = line.completion.unwrap_or_else(|| prompt.ids.split_off(1));
        if completion.is_empty() {
            return Err(Failure::input(format!(
                "the text of line {} has one token, but scoring needs at least two",
                line.line
            )));
        }
        prompt.max_tokens = completion.len();
        Ok(Self {
            line: line.line,
            prompt,
            completion,
        })
    }

    /// Returns its prompt and completion.
    pub(crate) fn given(&self) -> GivenCompletion {
        GivenCompletion::new(self.prompt.ids.clone(), self.completion.clone())
    }
}

/// The queue of texts that are not scored yet.
pub(crate) struct Questions<'a> {
    model: &'a ModelFolder,
    /// Questions in token ids need no tokenizer.
    encoder: Result<PromptEncoder<'a>, String>,
    chat: Option<Chat<'a>>,
    tokenised: VecDeque<ScoredText>,
    /// The questions that follow those texts, with their line numbers.
    unread: VecDeque<(usize, Request)>,
    remaining: usize,
}

impl<'a> Questions<'a> {
    /// Reads a batch file and checks every line, so that a long run cannot fail on a late one.
    pub(crate) fn read(
        out: &Out,
        model: &'a ModelFolder,
        files: &'a ModelFiles,
        path: &Path,
        chat: Option<Chat<'a>>,
    ) -> Result<Self, Failure> {
        require_decoder(model)?;
        let batch = batch::read(out, path, batch::MAX_REQUESTS)?;
        note_ignored(out, &batch.ignored);
        let mut questions = Self {
            model,
            encoder: PromptEncoder::open(files)
                .map(|encoder| encoder.for_model(&model.registered.descriptor))
                .map_err(|error| error.to_string()),
            chat,
            tokenised: VecDeque::new(),
            unread: VecDeque::new(),
            remaining: 0,
        };
        if chat.is_some() {
            questions.encoder()?.template()?;
        }
        let mut invalid = Vec::new();
        for (line, request) in batch.requests {
            let added = request.map_err(Failure::input).and_then(|request| {
                questions.remaining += questions.tokenise(line, request.clone())?.len();
                questions.unread.push_back((line, request));
                Ok(())
            });
            if let Err(failure) = added {
                invalid.push(batch.numbering.invalid(line, failure.error));
            }
        }
        InvalidLineArgs::default().report(out, &invalid, questions.remaining)?;
        Ok(questions)
    }

    /// Returns a warning if a chat template was used that the model id does not cover.
    pub(crate) fn template_warning(&self) -> Option<&'static str> {
        self.encoder().ok()?.template_warning()
    }

    /// Returns the number of texts in the queue.
    pub(crate) const fn remaining(&self) -> usize {
        self.remaining
    }

    /// Returns the first texts, as many as fit one proof and `max_tokens`, but at least one.
    pub(crate) fn next_proof(&mut self, max_tokens: usize) -> Result<&[ScoredText], Failure> {
        let mut count = 0;
        while count < MAX_SEQUENCES && self.fill(count + 1)? {
            let prompts = self.tokenised.range(..=count).map(|text| &text.prompt);
            let tokens: usize = prompts.clone().map(Prompt::rows).sum();
            if count > 0 && (tokens > max_tokens || require_one_proof(self.model, prompts).is_err())
            {
                break;
            }
            count += 1;
        }
        Ok(&self.tokenised.make_contiguous()[..count])
    }

    /// Removes the first text.
    pub(crate) fn pop(&mut self) -> Result<Option<ScoredText>, Failure> {
        self.remaining -= usize::from(self.fill(1)?);
        Ok(self.tokenised.pop_front())
    }

    /// Whether texts of the question on this line remain, once one has been removed.
    pub(crate) fn has_more_of(&self, line: usize) -> bool {
        self.tokenised.front().is_some_and(|text| text.line == line)
    }

    /// Tokenises at least `count` texts. Returns false if there are fewer.
    fn fill(&mut self, count: usize) -> Result<bool, Failure> {
        while self.tokenised.len() < count
            && let Some((line, request)) = self.unread.pop_front()
        {
            self.tokenised.extend(self.tokenise(line, request)?);
        }
        Ok(self.tokenised.len() >= count)
    }

    fn encoder(&self) -> Result<&PromptEncoder<'a>, Failure> {
        self.encoder.as_ref().map_err(Failure::input)
    }

    fn tokenise(&self, line: usize, request: Request) -> Result<Vec<ScoredText>, Failure> {
        let descriptor = &self.model.registered.descriptor;
        let lines = encode_request(descriptor, &|| self.encoder(), request, line, self.chat, 1)?;
        let check = |line| {
            let text = ScoredText::new(line)?;
            if require_one_proof(self.model, [&text.prompt]).is_err() {
                return Err(Failure::input(
                    "the text is too long for a proof of this model: shorten it",
                ));
            }
            Ok(text)
        };
        lines.into_iter().map(check).collect()
    }
}
