//! Renders conversations to prompt text with the chat template that a model is published with
//! (`tokenizer_config.json` or `chat_template.jinja`).
//!
//! Templates are untrusted programs. Their size, step count and output are bounded, and they can
//! access only the messages and the tokenizer's special tokens. A folder without a template gives
//! `None`; there is no default template. The template writes any leading special tokens itself, so
//! the text is tokenised without the tokenizer adding its own.

mod clock;
mod conversation;
mod generation;
mod json;
mod python_compat;
mod written;

pub use conversation::{Conversation, PromptEnd};

use minijinja::value::{Serde, Value};
use minijinja::{Environment, Error, ErrorKind, syntax::SyntaxConfig};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use thiserror::Error as ThisError;

/// Files that contain the template and its special tokens. Code that copies a tokenizer must also
/// copy whichever of these exist.
pub const FILES: [&str; 2] = [CONFIG_FILE, TEMPLATE_FILE];

/// The file with the special tokens, and often the template.
pub const CONFIG_FILE: &str = "tokenizer_config.json";
/// The file with only the template.
pub const TEMPLATE_FILE: &str = "chat_template.jinja";
/// Maximum size of a file to read. Published configurations list every added token and reach 2 MiB.
const MAX_FILE_BYTES: u64 = 16 << 20;
/// Maximum template size. Published templates stay below 32 KiB, even with tool support.
pub const MAX_TEMPLATE_BYTES: usize = 256 << 10;
/// Maximum size of the rendered text, far beyond any context that can be proved.
const MAX_OUTPUT_BYTES: usize = 4 << 20;
/// Maximum number of template execution steps. Published templates take a few hundred per message.
const MAX_STEPS: u64 = 2_000_000;
/// The standard names of special tokens, in the order that `transformers` uses.
pub const SPECIAL_TOKEN_NAMES: [&str; 7] = [
    "bos_token",
    "eos_token",
    "unk_token",
    "sep_token",
    "pad_token",
    "cls_token",
    "mask_token",
];
/// Name under which the template is stored in the template engine.
const TEMPLATE_NAME: &str = "chat_template";

/// Reason why a conversation could not be rendered.
#[derive(Debug, ThisError)]
pub enum ChatError {
    /// A file exists but cannot be read.
    #[error("cannot read {path}: {source}; fetch the model again")]
    File {
        /// The file.
        path: PathBuf,
        /// Cause.
        source: std::io::Error,
    },
    /// `tokenizer_config.json` does not parse, or a field has the wrong type.
    #[error("{path}: {reason}; fetch the model again, or use the prompt without a chat template")]
    Config {
        /// The file.
        path: PathBuf,
        /// Description of the problem.
        reason: String,
    },
    /// The template cannot be compiled or run.
    #[error(
        "the model's chat template fails: {0}; write the prompt as the model expects it and use \
         no chat template"
    )]
    Template(String),
    /// The template rejected the conversation by raising an exception.
    #[error(
        "the model's chat template refuses this conversation: {0}; change its messages (some \
         models do not accept a system message)"
    )]
    Refused(String),
    /// The template exceeded a size or step limit.
    #[error(
        "the model's chat template exceeds {limit} {what}; shorten the conversation, or use no \
         chat template"
    )]
    Bound {
        /// The limited quantity, such as `steps`.
        what: &'static str,
        /// The maximum allowed.
        limit: u64,
    },
}

/// One message of a conversation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Message {
    /// `system`, `user` or `assistant`. The template decides which roles it accepts.
    pub role: String,
    /// Text of the message.
    pub content: String,
}

/// A compiled template with the tokenizer's special tokens.
#[derive(Clone, Debug)]
pub struct Template {
    environment: Environment<'static>,
    special_tokens: BTreeMap<String, String>,
    /// The template for conversations with tools, if the model has a separate one.
    tool_use: Option<Box<Self>>,
}

impl Message {
    /// Creates a message with this role and content.
    #[must_use]
    pub fn new(role: &str, content: &str) -> Self {
        Self {
            role: role.to_owned(),
            content: content.to_owned(),
        }
    }
}

impl Template {
    /// Loads the template from the contents of the model's [`FILES`], keyed by file name. No file
    /// is opened: `folder` only appears in error messages.
    ///
    /// # Errors
    /// Same as [`Self::parse`].
    pub fn from_files(
        folder: &Path,
        files: &BTreeMap<&str, Vec<u8>>,
    ) -> Result<Option<Self>, ChatError> {
        Self::parse(folder, &|path| {
            let found = files.iter().find(|(name, _)| folder.join(name) == path);
            found
                .map(|(_, bytes)| read_bounded_text(path, bytes.as_slice()))
                .transpose()
        })
    }

    /// Loads the template, if the model has one, with a function that reads the files of `folder`.
    ///
    /// # Errors
    /// Fails if a file cannot be read or parsed, or if the template does not compile.
    pub fn parse(folder: &Path, read_file: &ReadFile<'_>) -> Result<Option<Self>, ChatError> {
        let path = folder.join(CONFIG_FILE);
        let config = read_file(&path)?
            .map(|text| serde_json::from_str(&text))
            .transpose();
        let config_error = |reason: String| ChatError::Config {
            path: path.clone(),
            reason,
        };
        let config: serde_json::Value = config
            .map_err(|e| config_error(e.to_string()))?
            .unwrap_or_default();
        let (template, tool_use) = match read_file(&folder.join(TEMPLATE_FILE))? {
            Some(text) => (Some(text), None),
            None => (
                default_template(&config).map_err(|e| config_error(e.to_string()))?,
                named_template(&config["chat_template"], "tool_use"),
            ),
        };
        let Some(template) = template else {
            return Ok(None);
        };
        let tokens = special_tokens(&config).map_err(|e| config_error(e.to_string()))?;
        // A tool template that does not compile must not prevent conversations without tools.
        let tool_use = tool_use.and_then(|text| Self::new(text, tokens.clone()).ok());
        Ok(Some(Self {
            tool_use: tool_use.map(Box::new),
            ..Self::new(template, tokens)?
        }))
    }

    /// Compiles a template.
    ///
    /// # Errors
    /// Fails if the template is too large or has a syntax error.
    pub fn new(template: String, tokens: BTreeMap<String, String>) -> Result<Self, ChatError> {
        if template.len() > MAX_TEMPLATE_BYTES {
            return Err(ChatError::Bound {
                what: "bytes of template",
                limit: MAX_TEMPLATE_BYTES as u64,
            });
        }
        let mut environment = Environment::new();
        // Use the same settings as the software that publishers render their templates with.
        let syntax = SyntaxConfig::builder()
            .trim_blocks(true)
            .lstrip_blocks(true)
            .build()
            .map_err(to_chat_error)?;
        environment.set_syntax(syntax);
        environment.set_fuel(Some(MAX_STEPS));
        python_compat::install(&mut environment);
        environment.add_filter("tojson", json::tojson);
        environment.add_function("raise_exception", |text: String| -> Result<Value, Error> {
            Err(Error::new(ErrorKind::InvalidOperation, "raised")
                .with_source(TemplateException(text)))
        });
        environment.add_function("strftime_now", |format: String| {
            clock::strftime(clock::now(), &format)
        });
        // Jinja treats every line ending in a template as LF.
        let template = template.replace("\r\n", "\n").replace('\r', "\n");
        environment
            .add_template_owned(
                TEMPLATE_NAME,
                generation::replace_generation_tags(&template).into_owned(),
            )
            .map_err(to_chat_error)?;
        Ok(Self {
            environment,
            special_tokens: tokens,
            tool_use: None,
        })
    }

    /// Makes `strftime_now` format this Unix time instead of reading the system's clock, which
    /// WebAssembly does not have.
    #[must_use]
    pub fn at_time(mut self, unix_seconds: u64) -> Self {
        self.environment
            .add_function("strftime_now", move |format: String| {
                clock::strftime(unix_seconds, &format)
            });
        self.tool_use = self
            .tool_use
            .map(|template| Box::new(template.at_time(unix_seconds)));
        self
    }

    /// Whether the source of the template, or of the one for tools, has this text.
    #[must_use]
    pub fn has(&self, text: &str) -> bool {
        let own = self.environment.get_template(TEMPLATE_NAME);
        own.is_ok_and(|template| template.source().contains(text))
            || self.tool_use.as_ref().is_some_and(|other| other.has(text))
    }

    /// Renders a conversation up to the point where the model's reply begins.
    ///
    /// # Errors
    /// [`ChatError::Refused`] if the template raises an exception, or another [`ChatError`] if it
    /// fails or exceeds a limit.
    pub fn render(&self, messages: &[Message]) -> Result<String, ChatError> {
        self.render_with(messages, &BTreeMap::new())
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
        let variables = settings
            .iter()
            .map(|(name, value)| (name.as_str(), Value::from(Serde(value))));
        self.run(Value::from(Serde(messages)), variables.collect(), true)
    }

    /// Runs the template. `variables` cannot replace the messages or the special tokens.
    fn run(
        &self,
        messages: Value,
        variables: BTreeMap<&str, Value>,
        add_generation_prompt: bool,
    ) -> Result<String, ChatError> {
        // `transformers` always defines these two, and templates test them with `is not none`.
        let mut context =
            BTreeMap::from([("tools", Value::from(())), ("documents", Value::from(()))]);
        context.extend(variables);
        context.extend(
            self.special_tokens
                .iter()
                .map(|(k, v)| (k.as_str(), Value::from(v.as_str()))),
        );
        context.insert("messages", messages);
        context.insert("add_generation_prompt", Value::from(add_generation_prompt));
        let mut text = BoundedOutput(Vec::new());
        let template = self
            .environment
            .get_template(TEMPLATE_NAME)
            .map_err(to_chat_error)?;
        template
            .render_captured_to(Value::from_pairs(context), &mut text)
            .map_err(to_chat_error)?;
        String::from_utf8(text.0).map_err(|e| ChatError::Template(e.to_string()))
    }
}

/// A function that returns the text of a file, or `None` if the file does not exist.
pub type ReadFile<'a> = dyn Fn(&Path) -> Result<Option<String>, ChatError> + 'a;

/// Reads `file` as text.
///
/// # Errors
/// Fails if it cannot be read, or is larger than 16 MiB.
pub fn read_bounded_text(path: &Path, file: impl std::io::Read) -> Result<String, ChatError> {
    let mut text = String::new();
    file.take(MAX_FILE_BYTES + 1)
        .read_to_string(&mut text)
        .map_err(|source| ChatError::File {
            path: path.to_owned(),
            source,
        })?;
    if text.len() as u64 > MAX_FILE_BYTES {
        let reason = format!("it is larger than {MAX_FILE_BYTES} bytes");
        return Err(ChatError::Config {
            path: path.to_owned(),
            reason,
        });
    }
    Ok(text)
}

/// An invalid entry in a `tokenizer_config.json`.
#[derive(Debug, ThisError)]
pub enum ConfigEntryError {
    /// A special token is neither a string nor an object with one.
    #[error("{name} is {value}, not a token")]
    NotAToken {
        /// The entry's key.
        name: String,
        /// The entry's value.
        value: serde_json::Value,
    },
    /// The template has another type than a string, list or object.
    #[error("chat_template is {0}, not a template")]
    NotATemplate(serde_json::Value),
    /// A list of templates lacks the default.
    #[error("chat_template is a list without a template named `default`")]
    NoDefaultInList,
    /// An object of templates lacks the default.
    #[error("chat_template has no template named `default`")]
    NoDefaultInMap,
}

/// Returns the special tokens defined in a `tokenizer_config.json`. They become template variables.
///
/// # Errors
/// Fails if a standard special token is not a token.
pub fn special_tokens(
    config: &serde_json::Value,
) -> Result<BTreeMap<String, String>, ConfigEntryError> {
    let top_level = config
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, _)| name.ends_with("_token"));
    let extra = config["extra_special_tokens"]
        .as_object()
        .into_iter()
        .flatten();
    let mut tokens = BTreeMap::new();
    for (name, token) in top_level.chain(extra) {
        // A token is either a string or an object with the string and its matching options.
        match token.get("content").unwrap_or(token) {
            serde_json::Value::String(text) => drop(tokens.insert(name.clone(), text.clone())),
            other if !other.is_null() && SPECIAL_TOKEN_NAMES.contains(&name.as_str()) => {
                return Err(ConfigEntryError::NotAToken {
                    name: name.clone(),
                    value: other.clone(),
                });
            }
            _ => {}
        }
    }
    Ok(tokens)
}

/// Returns the configuration's only template, or the one named `default` if it has several.
fn default_template(config: &serde_json::Value) -> Result<Option<String>, ConfigEntryError> {
    match config.get("chat_template") {
        None | Some(serde_json::Value::Null) => Ok(None),
        Some(serde_json::Value::String(text)) => Ok(Some(text.clone())),
        Some(list @ serde_json::Value::Array(_)) => named_template(list, "default")
            .map(Some)
            .ok_or(ConfigEntryError::NoDefaultInList),
        Some(map @ serde_json::Value::Object(_)) => named_template(map, "default")
            .map(Some)
            .ok_or(ConfigEntryError::NoDefaultInMap),
        Some(other) => Err(ConfigEntryError::NotATemplate(other.clone())),
    }
}

/// Finds a template by its name, in a list or a map of several.
fn named_template(templates: &serde_json::Value, name: &str) -> Option<String> {
    let template = match templates.as_array() {
        Some(list) => &list.iter().find(|entry| entry["name"] == name)?["template"],
        None => &templates[name],
    };
    template.as_str().map(str::to_owned)
}

/// The message of `raise_exception`, carried through the template engine as an error source.
#[derive(Debug, ThisError)]
#[error("{0}")]
struct TemplateException(String);

fn to_chat_error(error: Error) -> ChatError {
    let mut cause: Option<&dyn std::error::Error> = Some(&error);
    while let Some(current) = cause {
        if let Some(TemplateException(text)) = current.downcast_ref() {
            return ChatError::Refused(text.clone());
        }
        match current.downcast_ref::<Error>().map(Error::kind) {
            Some(ErrorKind::OutOfFuel) => {
                return ChatError::Bound {
                    what: "steps",
                    limit: MAX_STEPS,
                };
            }
            // Writing to memory fails only when the output limit is exceeded.
            Some(ErrorKind::WriteFailure) => {
                return ChatError::Bound {
                    what: "bytes of text",
                    limit: MAX_OUTPUT_BYTES as u64,
                };
            }
            _ => {}
        }
        cause = current.source();
    }
    ChatError::Template(error.to_string())
}

/// An output buffer that rejects writes beyond [`MAX_OUTPUT_BYTES`].
struct BoundedOutput(Vec<u8>);

impl std::io::Write for BoundedOutput {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        if self.0.len() + bytes.len() > MAX_OUTPUT_BYTES {
            return Err(std::io::ErrorKind::FileTooLarge.into());
        }
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
