//! Converts text to token ids and back. The published file's padding and truncation are switched
//! off: a proof covers exactly the tokens of the text, and a text that is too long is an error
//! rather than silently truncated.

mod class;
mod corrections;
mod file;
mod resolve;
mod special;
mod word_list;

pub use class::{QWEN2_PATTERN, SPACE_MARKER};
pub use resolve::MISTRAL_PATTERN;

use super::sentence::{SETTINGS_FILE, SentenceSettings};
use super::{ImportError, detect_wrong_format, read_file};
use obelysk_protocol::circuit::descriptor::TypedToken;
use obelysk_text::tokenizer::{self, Tokenize, format_v2};
use std::path::Path;
use std::sync::Arc;
use tokenizers::Tokenizer;
use tokenizers::tokenizer::{NormalizedString, Normalizer};

/// Name of the published file.
const TOKENIZER_FILE: &str = "tokenizer.json";

/// A tokenizer and the bytes it was read from.
#[derive(Clone)]
pub struct TextTokenizer {
    inner: Arc<Tokenizer>,
    bytes: Arc<[u8]>,
    settings: SentenceSettings,
    /// Files whose stored contents differ from the published ones.
    rewritten: Arc<resolve::RewrittenFiles>,
}

impl TextTokenizer {
    /// Reads a stored model's `tokenizer.json`, and the encoder settings beside it. For a published
    /// model, use [`Self::published`].
    ///
    /// # Errors
    /// Fails if the file is unreadable or has unknown components.
    pub fn read(path: &Path) -> Result<Self, ImportError> {
        let tokenizer = Self::from_bytes(&read_file(path)?)?;
        Ok(tokenizer.with_settings(SentenceSettings::read(
            path.parent().unwrap_or(Path::new("")),
        )?))
    }

    /// Loads the tokenizer of a published model from all files of the folder, as `transformers`
    /// does.
    ///
    /// # Errors
    /// Fails on missing or invalid files, and on unsupported settings.
    pub fn published(folder: &Path) -> Result<Self, ImportError> {
        let path = folder.join(TOKENIZER_FILE);
        let bytes = if path.is_file() {
            read_file(&path)?
        } else {
            word_list::tokenizer_file(folder)?
        };
        let published = Self::from_bytes(&bytes)?;
        let converted =
            format_v2::convert_to_v1(&bytes).map_err(|e| ImportError::Tokenizer(e.to_string()))?;
        let text = String::from_utf8_lossy(converted.as_deref().unwrap_or(&bytes));
        let rewritten = resolve::rewritten_files(folder, &text, &published.inner)?;
        let tokenizer = rewritten
            .files
            .get(TOKENIZER_FILE)
            .map_or(Ok(published), |bytes| Self::from_bytes(bytes))?;
        Ok(Self {
            rewritten: Arc::new(rewritten),
            ..tokenizer
        })
    }

    /// Loads a tokenizer from the contents of a `tokenizer.json`.
    ///
    /// # Errors
    /// Fails on unknown components or an unknown format version.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, ImportError> {
        let parse_error = |e: &dyn std::fmt::Display| match detect_wrong_format(bytes) {
            Some(found) => ImportError::Disguised {
                path: TOKENIZER_FILE.into(),
                found,
            },
            None => ImportError::Tokenizer(e.to_string()),
        };
        let inner = tokenizer::parse(bytes).map_err(|e| parse_error(&e))?;
        Ok(Self {
            inner: Arc::new(inner),
            bytes: bytes.into(),
            settings: SentenceSettings::default(),
            rewritten: Arc::default(),
        })
    }

    /// Returns this tokenizer with the given encoder settings.
    pub(super) fn with_settings(self, settings: SentenceSettings) -> Self {
        Self { settings, ..self }
    }

    /// Returns whether the tokenizer lowercases its input.
    pub(super) fn lowercases(&self) -> bool {
        let mut letter = NormalizedString::from("A");
        self.inner
            .get_normalizer()
            .is_some_and(|n| n.normalize(&mut letter).is_ok())
            && letter.get() == "a"
    }

    /// Encodes `text` and adds the model's special tokens around it.
    ///
    /// # Errors
    /// Fails if the tokenizer fails, or if the text exceeds the publisher's length limit.
    pub fn encode(&self, text: &str) -> Result<Vec<u32>, ImportError> {
        let ids = self.encode_ids(text, true)?;
        match self.settings.longest.filter(|&longest| ids.len() > longest) {
            Some(longest) => Err(ImportError::TooLong {
                tokens: ids.len(),
                longest,
            }),
            None => Ok(ids),
        }
    }

    /// Encodes a classifier's pair of texts, with its special tokens and token types.
    ///
    /// # Errors
    /// Fails if the tokenizer fails.
    pub fn encode_pair(&self, text: &str, text_pair: &str) -> Result<Vec<u32>, ImportError> {
        self.pair_to_ids(text, text_pair)
            .ok_or_else(|| ImportError::Tokenizer("cannot encode this pair of texts".to_owned()))
    }

    /// Like [`Self::encode`], but truncates the result to `max_tokens` and to the model's length
    /// limit. This is for the built-in texts that a model is measured on, whose token counts depend
    /// on the tokenizer.
    ///
    /// # Errors
    /// Fails if the tokenizer fails.
    pub fn encode_truncated(&self, text: &str, max_tokens: usize) -> Result<Vec<u32>, ImportError> {
        let mut ids = self.encode_ids(text, true)?;
        ids.truncate(self.settings.longest.unwrap_or(max_tokens).min(max_tokens));
        Ok(ids)
    }

    /// Encodes `text` without adding special tokens. Special tokens appear only where the text
    /// contains them, as a rendered chat does.
    ///
    /// # Errors
    /// Fails if the tokenizer fails.
    pub fn encode_plain(&self, text: &str) -> Result<Vec<u32>, ImportError> {
        self.encode_ids(text, false)
    }

    /// Splits a long text into at most `max_chunks` chunks of `window` tokens; the last chunk may
    /// be shorter. Each chunk starts with the model's leading special tokens, because some models
    /// perform badly without them.
    ///
    /// # Errors
    /// Fails if the tokenizer fails.
    pub fn encode_chunks(
        &self,
        text: &str,
        window: usize,
        max_chunks: usize,
    ) -> Result<Vec<Vec<u32>>, ImportError> {
        let plain_ids = self.encode_ids(text, false)?;
        let with_special = self.encode_ids(text, true)?;
        let prefix_length = (0..=with_special.len() - plain_ids.len().min(with_special.len()))
            .find(|&at| with_special[at..].starts_with(&plain_ids))
            .unwrap_or(0);
        let prefix = &with_special[..prefix_length];
        let length = window.saturating_sub(prefix.len()).max(1);
        Ok(plain_ids
            .chunks(length)
            .take(max_chunks)
            .map(|chunk| [prefix, chunk].concat())
            .collect())
    }

    fn encode_ids(&self, text: &str, add_special_tokens: bool) -> Result<Vec<u32>, ImportError> {
        let encoding = self
            .inner
            .encode(text, add_special_tokens)
            .map_err(|e| ImportError::Tokenizer(e.to_string()))?;
        Ok(encoding.get_ids().to_vec())
    }

    /// Decodes token ids to text. Unknown ids are skipped, and special tokens are included if
    /// `special` is set. Incomplete UTF-8 sequences become U+FFFD.
    ///
    /// # Errors
    /// Fails if the tokenizer fails.
    pub fn decode(&self, ids: &[u32], special: bool) -> Result<String, ImportError> {
        self.inner
            .decode(ids, !special)
            .map_err(|e| ImportError::Tokenizer(e.to_string()))
    }

    /// Returns the number of tokens, including added ones.
    pub(crate) fn token_count(&self) -> usize {
        self.inner.get_vocab_size(true)
    }

    /// Returns the bytes of `tokenizer.json`, to be stored next to a quantised model.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the names and contents of the files that [`Self::published`] had to rewrite. They
    /// are stored in place of the published ones.
    pub fn rewritten_files(&self) -> impl Iterator<Item = (&'static str, &[u8])> {
        self.rewritten
            .files
            .iter()
            .map(|(name, bytes)| (*name, bytes.as_slice()))
    }

    /// Returns this tokenizer with the files of an uncorrected registration, if those lack its end
    /// token or the template of `chat_template.json`. It gives the same token ids.
    #[must_use]
    pub fn uncorrected(&self) -> Option<Self> {
        let rewritten = resolve::RewrittenFiles {
            files: self.rewritten.uncorrected.clone()?,
            uncorrected: None,
        };
        Some(Self {
            rewritten: Arc::new(rewritten),
            ..self.clone()
        })
    }

    /// Returns whether `ids` begin and end with the special tokens that [`Self::encode`] puts
    /// around every text, such as BERT's `[CLS]` and `[SEP]`. Ids from another tokenizer fail this
    /// test.
    #[must_use]
    pub fn has_special_ends(&self, ids: &[u32]) -> bool {
        let Ok(probe) = self.inner.encode("a", true) else {
            return true;
        };
        // Tokens that the post-processor adds belong to no sequence.
        let sample = probe.get_ids();
        let sequences = probe.get_sequence_ids();
        let before = sequences
            .iter()
            .take_while(|sequence| sequence.is_none())
            .count();
        let after = sequences[before..]
            .iter()
            .rev()
            .take_while(|sequence| sequence.is_none())
            .count();
        let tokens: Vec<u32> = ids.iter().map(|&id| TypedToken::of(id).token).collect();
        tokens
            .strip_prefix(&sample[..before])
            .is_some_and(|rest| rest.ends_with(&sample[sample.len() - after..]))
    }

    /// Returns all files to store next to a quantised model, from which [`Self::read`] recreates
    /// this tokenizer.
    #[must_use]
    pub fn files(&self) -> Vec<(&'static str, Vec<u8>)> {
        let mut files = vec![(TOKENIZER_FILE, self.bytes.to_vec())];
        files.extend(
            self.rewritten_files()
                .filter(|(name, _)| *name != TOKENIZER_FILE)
                .map(|(name, bytes)| (name, bytes.to_vec())),
        );
        if self.settings != SentenceSettings::default() {
            files.push((
                SETTINGS_FILE,
                serde_json::json!(self.settings).to_string().into_bytes(),
            ));
        }
        files
    }
}

impl Tokenize for TextTokenizer {
    fn to_ids(&self, text: &str, add_special: bool) -> Option<Vec<u32>> {
        if add_special {
            self.encode(text).ok()
        } else {
            self.encode_plain(text).ok()
        }
    }

    fn pair_to_ids(&self, text: &str, text_pair: &str) -> Option<Vec<u32>> {
        self.inner.pair_to_ids(text, text_pair)
    }

    fn to_text(&self, ids: &[u32], show_special: bool) -> Option<String> {
        self.decode(ids, show_special).ok()
    }

    fn spelling(&self, id: u32) -> Option<String> {
        self.inner.id_to_token(id)
    }

    fn added_tokens(&self, text: &str) -> Vec<obelysk_text::tokenizer::AddedToken> {
        self.inner.added_tokens(text)
    }
}
