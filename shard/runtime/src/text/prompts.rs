//! Converts texts and conversations into prompt token ids, and checks them against a model's
//! limits.
//!
//! A conversation is rendered with the model's own chat template, which writes the special tokens,
//! so the tokenizer adds none. There is no default template for a model that lacks one.

use crate::error::{Error, RequestError};
use crate::models::model_files::{FileContent, ModelFileError, ModelFiles};
use obelysk_model::chat::{ChatTemplate, Message};
use obelysk_model::import::TextTokenizer;
use obelysk_model::infer::InferError;
use obelysk_protocol::circuit::descriptor::{Descriptor, MAX_SEQUENCES};
use obelysk_response::reply::{self, Dialect};
use std::cell::OnceCell;

/// Maximum number of messages in a conversation. Each message takes at least one token.
pub(crate) const MAX_MESSAGES: usize = MAX_SEQUENCES;
/// A tokenizer needs some 150 bytes of memory for each byte of text, so a longer text is first
/// measured in pieces of this size.
const PIECE_BYTES: usize = 256 << 10;
/// The tokens that cutting a text may add to a piece.
const TOKENS_PER_CUT: usize = 16;

/// One prompt to complete.
pub struct Prompt {
    /// The prompt's token ids. Never empty.
    pub ids: Vec<u32>,
    /// Maximum number of tokens to generate. At least 1.
    pub max_tokens: usize,
}

impl Prompt {
    /// Returns the maximum number of proof rows that this prompt needs. The last token is predicted
    /// but never fed back, so it needs no row.
    pub fn rows(&self) -> usize {
        self.ids.len() + self.max_tokens - 1
    }
}

/// Options for turning a text prompt into a conversation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chat<'a> {
    /// An optional system message that precedes the user message.
    pub system: Option<&'a str>,
}

impl<'a> Chat<'a> {
    /// Returns the conversation in which `text` is the user message.
    pub fn messages(self, text: &str) -> Vec<Message> {
        let system = self.system.map(|system| Message::new("system", system));
        system
            .into_iter()
            .chain([Message::new("user", text)])
            .collect()
    }
}

/// Encodes prompts with a model's tokenizer. The chat template is loaded on first use.
pub struct PromptEncoder<'a> {
    files: &'a ModelFiles,
    tokenizer: TextTokenizer,
    template: OnceCell<FileContent<ChatTemplate>>,
    /// The model's context length, if longer texts are refused early.
    context: Option<usize>,
}

impl<'a> PromptEncoder<'a> {
    /// Loads the tokenizer from a model's files.
    ///
    /// # Errors
    /// Returns a [`ModelFileError`] if the model's tokenizer cannot be loaded.
    pub fn open(files: &'a ModelFiles) -> Result<Self, ModelFileError> {
        Ok(Self::new(files, files.tokenizer()?))
    }

    /// Creates an encoder from a tokenizer that was already loaded from `files`.
    pub fn new(files: &'a ModelFiles, tokenizer: TextTokenizer) -> Self {
        Self {
            files,
            tokenizer,
            template: OnceCell::new(),
            context: None,
        }
    }

    /// Refuses texts that are far too long for this model, without tokenising all of them.
    #[must_use]
    pub fn for_model(self, descriptor: &Descriptor) -> Self {
        Self {
            context: Some(descriptor.positions() as usize),
            ..self
        }
    }

    fn check_size<'t>(&self, text: &'t str) -> Result<&'t str, Error> {
        if let Some(context) = self.context {
            check_text_size(&self.tokenizer, text, context)?;
        }
        Ok(text)
    }

    /// Tokenises a prompt, either as plain text or as the user message of a conversation.
    pub fn encode_prompt(&self, text: &str, chat: Option<Chat<'_>>) -> Result<Vec<u32>, Error> {
        if text.trim().is_empty() {
            return Err(RequestError::EmptyPrompt.into());
        }
        match chat {
            None => Ok(self.tokenizer.encode(self.check_size(text)?)?),
            Some(chat) => self.encode_conversation(&chat.messages(text)),
        }
    }

    /// Tokenises a conversation up to the start of the model's reply, as `serve` does.
    pub fn encode_conversation(&self, messages: &[Message]) -> Result<Vec<u32>, Error> {
        if messages.is_empty() || messages.len() > MAX_MESSAGES {
            return Err(RequestError::MessageCount(messages.len()).into());
        }
        let template = &self.template()?.content;
        self.check_size(&template.render(messages)?)?;
        let chat = reply::Prompt::of_messages(messages);
        let encoded = chat.encode(&self.tokenizer, Some(template.as_ref()), Dialect::Current);
        Ok(encoded.map_err(RequestError::Conversation)?.ids)
    }

    /// Tokenises a text that continues a prompt. Some tokenizers mark the start of a text, so it is
    /// tokenised after the prompt, unless that would change the prompt's tokens.
    pub fn encode_continuation(&self, prompt: &[u32], text: &str) -> Result<Vec<u32>, Error> {
        self.check_size(text)?;
        let before = self.tokenizer.decode(prompt, true)?;
        let whole = self.tokenizer.encode_plain(&format!("{before}{text}"))?;
        match whole.strip_prefix(self.tokenizer.encode_plain(&before)?.as_slice()) {
            Some(ids) => Ok(ids.to_vec()),
            None => Ok(self.tokenizer.encode_plain(text)?),
        }
    }

    /// Returns a warning if a chat template was used that the model id does not cover.
    pub fn template_warning(&self) -> Option<&'static str> {
        let template = self.template.get()?;
        let text = "the chat template comes from the model's folder and is not authenticated: the \
                    model was registered by a release that did not bind it to the model id; \
                    register it again to bind it";
        (!template.covered_by_id).then_some(text)
    }

    /// Returns the chat template, loading it on first use.
    pub fn template(&self) -> Result<&FileContent<ChatTemplate>, Error> {
        if let Some(template) = self.template.get() {
            return Ok(template);
        }
        match self.files.template() {
            Ok(Some(template)) => Ok(self.template.get_or_init(|| template)),
            Ok(None) => Err(RequestError::NoChatTemplate.into()),
            Err(ModelFileError::Template(error)) => Err(error.into()),
            Err(error) => Err(RequestError::ChatTemplate(error).into()),
        }
    }
}

/// Refuses a long text as soon as its beginning has more than `context` tokens. A text that passes
/// may still be too long, but tokenising it takes little memory.
pub(crate) fn check_text_size(
    tokenizer: &TextTokenizer,
    text: &str,
    context: usize,
) -> Result<(), Error> {
    let mut rest = text;
    let mut tokens = 0;
    while rest.len() > PIECE_BYTES {
        let (piece, later) = rest.split_at(rest.floor_char_boundary(PIECE_BYTES));
        rest = later;
        tokens += (tokenizer.encode_plain(piece)?.len()).saturating_sub(TOKENS_PER_CUT);
        if tokens > context {
            let bytes = text.len();
            return Err(RequestError::TextTooLong { bytes, context }.into());
        }
    }
    Ok(())
}

/// Checks a prompt against the model's vocabulary and context length.
pub fn validate_prompt(
    descriptor: &Descriptor,
    ids: Vec<u32>,
    max_tokens: usize,
) -> Result<Prompt, Error> {
    let positions = descriptor.positions() as usize;
    if ids.is_empty() {
        return Err(InferError::Empty.into());
    }
    if let Some((position, &id)) = ids
        .iter()
        .enumerate()
        .find(|&(_, &id)| id >= descriptor.vocab())
    {
        return Err(InferError::Vocabulary {
            id,
            position,
            vocab: descriptor.vocab(),
        }
        .into());
    }
    if max_tokens == 0 {
        return Err(RequestError::NoTokensToGenerate.into());
    }
    if ids.len().saturating_add(max_tokens) > positions {
        return Err(RequestError::ContextExceeded {
            tokens: ids.len(),
            max_tokens,
            context: positions,
        }
        .into());
    }
    Ok(Prompt { ids, max_tokens })
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_test_models::tiny::{self, BOS, Family, Options};
    use tempfile::TempDir;

    fn tiny_model_folder(family: Family) -> TempDir {
        let folder = tempfile::tempdir().unwrap();
        tiny::write(family, folder.path(), 1, &Options::for_family(family)).unwrap();
        folder
    }

    /// Writes a manifest for the folder's current contents and returns a reader for its files.
    fn model_files(folder: &TempDir) -> ModelFiles {
        let manifest = crate::models::manifest::for_integer_model(folder.path()).unwrap();
        std::fs::write(folder.path().join("manifest.json"), &manifest).unwrap();
        ModelFiles::at(folder.path(), blake3::hash(&manifest).into())
    }

    fn error_message<T>(result: Result<T, Error>) -> String {
        result.err().unwrap().to_string()
    }

    #[test]
    fn chat_prompt_has_only_the_special_tokens_of_its_template() {
        for family in tiny::FAMILIES {
            let folder = tiny_model_folder(family);
            let files = model_files(&folder);
            let encoder = PromptEncoder::open(&files).unwrap();
            let adds_bos = family != Family::Qwen3 && family != Family::Phi3;
            let plain = encoder.encode_prompt("Hello", None).unwrap();
            assert_eq!(plain[0] == BOS, adds_bos, "{family:?}");
            for (system, rendered_system) in [
                (None, ""),
                (Some("Be brief"), "<|system|>\nBe brief<|end|>\n"),
            ] {
                let ids = encoder
                    .encode_prompt("Hello", Some(Chat { system }))
                    .unwrap();
                let text = format!(
                    "{}{rendered_system}<|user|>\nHello<|end|>\n<|assistant|>\n",
                    if adds_bos { "<s>" } else { "" }
                );
                assert_eq!(
                    encoder.tokenizer.decode(&ids, true).unwrap(),
                    text,
                    "{family:?}"
                );
                assert_eq!(
                    ids.iter().filter(|&&id| id == BOS).count(),
                    usize::from(adds_bos),
                    "{family:?}"
                );
                // Role markers are encoded as single tokens, not letter by letter.
                assert!(ids.len() < text.len() - 20, "{family:?}: {ids:?}");
            }
        }
    }

    #[test]
    fn a_huge_text_is_refused_by_its_beginning() {
        let folder = tiny_model_folder(Family::Mistral);
        let files = model_files(&folder);
        let encoder = PromptEncoder {
            context: Some(64),
            ..PromptEncoder::open(&files).unwrap()
        };
        let text = "é b ".repeat(600_000);
        for result in [
            encoder.encode_prompt(&text, None),
            encoder.encode_prompt(&text, Some(Chat { system: None })),
            encoder.encode_continuation(&[BOS], &text),
        ] {
            let message = error_message(result);
            assert!(message.contains("context of 64 tokens"), "{message}");
        }
    }

    #[test]
    fn a_model_without_a_template_takes_plain_prompts_only() {
        let folder = tiny_model_folder(Family::Mistral);
        std::fs::remove_file(folder.path().join("tokenizer_config.json")).unwrap();
        let files = model_files(&folder);
        let encoder = PromptEncoder::open(&files).unwrap();
        encoder.encode_prompt("Hello", None).unwrap();
        let text = error_message(encoder.encode_prompt("Hello", Some(Chat { system: None })));
        assert!(
            text.contains("no chat template") && text.contains("without --chat"),
            "{text}"
        );
        // A template can also be stored in a file of its own.
        std::fs::write(
            folder.path().join("chat_template.jinja"),
            "[{{ messages[0].content }}]",
        )
        .unwrap();
        let files = model_files(&folder);
        let encoder = PromptEncoder::open(&files).unwrap();
        let ids = encoder
            .encode_prompt("Hello", Some(Chat { system: None }))
            .unwrap();
        assert_eq!(encoder.tokenizer.decode(&ids, true).unwrap(), "[Hello]");
    }

    #[test]
    fn empty_or_overlong_conversations_and_a_missing_tokenizer_are_errors() {
        let folder = tiny_model_folder(Family::Gemma2);
        let files = model_files(&folder);
        let encoder = PromptEncoder::open(&files).unwrap();
        for count in [0, MAX_MESSAGES + 1] {
            let text =
                error_message(encoder.encode_conversation(&vec![Message::new("user", "a"); count]));
            assert!(text.contains(&format!("{count} messages")), "{text}");
        }
        std::fs::remove_file(folder.path().join("tokenizer.json")).unwrap();
        assert!(
            PromptEncoder::open(&files)
                .err()
                .unwrap()
                .to_string()
                .contains("no tokenizer.json")
        );
    }
}
