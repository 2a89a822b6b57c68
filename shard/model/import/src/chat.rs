//! Loads a model's chat template from its folder. [`obelysk_text::chat`] compiles and renders it.

use crate::TextTokenizer;
pub(crate) use obelysk_text::chat::{
    CONFIG_FILE, SPECIAL_TOKEN_NAMES, TEMPLATE_FILE, special_tokens,
};
pub use obelysk_text::chat::{ChatError, Conversation, FILES, Message, PromptEnd};
use obelysk_text::chat::{Template, read_bounded_text};
use std::collections::BTreeMap;
use std::path::Path;

/// A compiled template with the tokenizer's special tokens.
#[derive(Clone, Debug)]
pub struct ChatTemplate(Template);

impl ChatTemplate {
    /// Reads the template from a published or stored model's folder, if there is one.
    /// `chat_template.jinja` takes precedence over `tokenizer_config.json`. If there are several
    /// named templates, the template named `default` is used.
    ///
    /// # Errors
    /// Fails if a file cannot be read or parsed, or if the template does not compile.
    pub fn read(folder: &Path) -> Result<Option<Self>, ChatError> {
        let has_file = |name: &str| folder.join(name).is_file();
        // A published model may define its special tokens in other files. Registration merges them
        // into these two.
        let is_published = has_file("tokenizer.json")
            && !has_file("descriptor.bin")
            && !has_file("registered.obr");
        let tokenizer = is_published
            .then(|| TextTokenizer::published(folder))
            .transpose();
        let tokenizer = tokenizer.map_err(|error| ChatError::Config {
            path: folder.to_owned(),
            reason: error.to_string(),
        })?;
        let template = Template::parse(folder, &|path| {
            let rewritten = tokenizer
                .iter()
                .flat_map(TextTokenizer::rewritten_files)
                .find(|(name, _)| folder.join(name) == path);
            rewritten.map_or_else(
                || read_optional_file(path),
                |(_, bytes)| read_bounded_text(path, bytes).map(Some),
            )
        })?;
        Ok(template.map(Self))
    }

    /// Like [`Self::read`], but takes the contents of the model's [`FILES`], keyed by file name. No
    /// file is opened: `folder` only appears in error messages.
    ///
    /// # Errors
    /// Same as [`Self::read`].
    pub fn from_files(
        folder: &Path,
        files: &BTreeMap<&str, Vec<u8>>,
    ) -> Result<Option<Self>, ChatError> {
        Ok(Template::from_files(folder, files)?.map(Self))
    }

    /// Makes the template insert the date of this Unix time instead of today's.
    #[must_use]
    pub fn at_time(self, unix_seconds: u64) -> Self {
        Self(self.0.at_time(unix_seconds))
    }

    /// Renders a conversation up to the point where the model's reply begins.
    ///
    /// # Errors
    /// [`ChatError::Refused`] if the template raises an exception, or another [`ChatError`] if it
    /// fails or exceeds a limit.
    pub fn render(&self, messages: &[Message]) -> Result<String, ChatError> {
        self.0.render(messages)
    }

    /// Like [`Self::render`], with extra template variables such as Qwen3's `enable_thinking`.
    /// Variables that the template does not use are ignored.
    ///
    /// # Errors
    /// Same as [`Self::render`].
    pub fn render_with(
        &self,
        messages: &[Message],
        settings: &BTreeMap<String, serde_json::Value>,
    ) -> Result<String, ChatError> {
        self.0.render_with(messages, settings)
    }
}

impl AsRef<Template> for ChatTemplate {
    fn as_ref(&self) -> &Template {
        &self.0
    }
}

/// Returns the text of a file, or `None` if the file does not exist.
fn read_optional_file(path: &Path) -> Result<Option<String>, ChatError> {
    let file_error = |source| ChatError::File {
        path: path.to_owned(),
        source,
    };
    let file = match std::fs::File::open(path) {
        Ok(file) => file,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(file_error(e)),
    };
    read_bounded_text(path, file).map(Some)
}
