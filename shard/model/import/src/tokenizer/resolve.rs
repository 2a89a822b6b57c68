//! Merges all tokenizer files of a published model into the three that are stored with it:
//! `tokenizer.json`, `tokenizer_config.json` and `chat_template.jinja`.
//!
//! This happens once, at registration, so the model id covers the result and a stored model never
//! changes its token ids. A file is rewritten only if reading it alone would give different ids
//! from `transformers`. `tests/transformers` compares the two.

use super::TOKENIZER_FILE;
use super::class::TokenizerClass;
use super::corrections;
use super::file::{RawObject, TokenizerFile, get, set};
use super::special::{EXTRA_TOKENS_KEY, SpecialTokens, Token, invalid_setting, read_object};
use crate::chat::{self, CONFIG_FILE, SPECIAL_TOKEN_NAMES, TEMPLATE_FILE};
use crate::generation::GENERATION_FILE;
use crate::{ImportError, read_file};
use indexmap::IndexMap;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::path::Path;
use tokenizers::{AddedToken, ModelWrapper, Tokenizer};

/// Takes precedence over `chat_template.jinja`.
const DEFAULT_TEMPLATE_FILE: &str = "additional_chat_templates/default.jinja";
/// Settings that change token ids and that `tokenizer.json` cannot express.
const UNSUPPORTED_FLAGS: [&str; 2] = ["split_special_tokens", "sanitize_control_tokens"];
/// The pattern that `fix_mistral_regex` selects.
pub const MISTRAL_PATTERN: &str = r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+";
/// `fix_mistral_regex` applies only to vocabularies larger than this.
const MISTRAL_SMALL_VOCAB: usize = 100_000;

/// Contents by file name.
pub(super) type Files = BTreeMap<&'static str, Vec<u8>>;

/// The files that must be stored with different contents from the published ones.
#[derive(Clone, Default)]
pub(super) struct RewrittenFiles {
    pub files: Files,
    /// The same without [`corrections`], if there are any.
    pub uncorrected: Option<Files>,
}

/// Returns the files that must be stored with different contents from those in `folder`. `text` is
/// the folder's `tokenizer.json` in format 1.0, and `published` is the tokenizer loaded from that
/// file alone.
pub(super) fn rewritten_files(
    folder: &Path,
    text: &str,
    published: &Tokenizer,
) -> Result<RewrittenFiles, ImportError> {
    let config = read_object(&folder.join(CONFIG_FILE))?;
    let model_config = read_object(&folder.join("config.json"))?;
    reject_unsupported(&folder.join(CONFIG_FILE), &config)?;
    let json_error = |source| ImportError::Json {
        path: folder.join(TOKENIZER_FILE),
        source,
    };
    let mut file = TokenizerFile::parse(text).map_err(json_error)?;
    let class = Some(TokenizerClass::select(&model_config, &config))
        .filter(|class| class.supports_vocabulary(published.get_model(), &file));
    let class = class.unwrap_or(TokenizerClass::Generic);

    let mut tokens = SpecialTokens::read(folder, &config)?;
    class
        .default_tokens()
        .iter()
        .for_each(|(name, content)| tokens.set_default(name, content));
    if let Some(pad) = file.part("padding")["pad_token"]
        .as_str()
        .filter(|_| class != TokenizerClass::Gpt2)
    {
        tokens.set_default("pad_token", pad);
    }

    class.apply(&config, &mut file);
    if matches!(published.get_model(), ModelWrapper::BPE(_)) {
        // Dropout is for training: it would give the same text different ids each time.
        file.set_model_option("dropout", &Value::Null);
    }
    if get(&config, "fix_mistral_regex") == true
        && published.get_vocab_size(true) > MISTRAL_SMALL_VOCAB
    {
        fix_mistral_regex(&model_config, &mut file);
    }
    let mut added = AddedTokens::new(published);
    added.merge(class, &tokens);
    if class == TokenizerClass::Bert {
        wrap_as_bert(&tokens, &added, &mut file);
    }
    added.write(&mut file);

    let mut uncorrected = template_files(folder, config.clone(), &tokens, None)?;
    let mut files = uncorrected.clone();
    if let Some(vocab) = corrections::decoder_vocab(folder) {
        if template_file(folder).is_none() && get(&config, "chat_template").is_null() {
            let template = corrections::processor_template(folder)?;
            files = template_files(folder, config, &tokens, template)?;
        }
        let end_token = tokens.get("eos_token").and_then(|it| added.id(&it.content));
        if let Some(id) = end_token.filter(|&id| u64::from(id) < vocab) {
            let settings = corrections::with_end_token(folder, id)?;
            files.extend(settings.map(|bytes| (GENERATION_FILE, bytes)));
        }
    }
    let is_corrected = files != uncorrected;
    if let Some(bytes) = file.into_bytes_if_changed().map_err(json_error)? {
        if is_corrected {
            uncorrected.insert(TOKENIZER_FILE, bytes.clone());
        }
        files.insert(TOKENIZER_FILE, bytes);
    }
    Ok(RewrittenFiles {
        files,
        uncorrected: is_corrected.then_some(uncorrected),
    })
}

fn reject_unsupported(path: &Path, config: &RawObject) -> Result<(), ImportError> {
    if let Some(flag) = UNSUPPORTED_FLAGS
        .into_iter()
        .find(|flag| get(config, flag) == true)
    {
        return Err(invalid_setting(
            path,
            flag,
            &json!(true),
            "false: a text that spells out a special token gets that token",
        ));
    }
    let versions = get(config, "fast_tokenizer_files");
    if versions.as_array().is_some_and(|list| !list.is_empty()) {
        return Err(invalid_setting(
            path,
            "fast_tokenizer_files",
            &versions,
            "none: save the tokenizer to use as tokenizer.json",
        ));
    }
    Ok(())
}

/// Replaces the first step of the pre-tokenizer, in Mistral models that were saved before
/// transformers 5.
fn fix_mistral_regex(model_config: &RawObject, file: &mut TokenizerFile) {
    let version = get(model_config, "transformers_version");
    let major = version
        .as_str()
        .and_then(|version| version.split('.').next()?.parse::<u32>().ok());
    let mut pre_tokenizer = file.part("pre_tokenizer");
    if get(model_config, "model_type") != "mistral"
        || major.is_some_and(|major| major >= 5)
        || pre_tokenizer.is_null()
    {
        return;
    }
    let split = json!({ "type": "Split", "pattern": { "Regex": MISTRAL_PATTERN }, "behavior": "Isolated", "invert": false });
    match pre_tokenizer.pointer_mut("/pretokenizers/0") {
        Some(first) => *first = split,
        None => {
            pre_tokenizer = json!({ "type": "Sequence", "pretokenizers": [split, pre_tokenizer] })
        }
    }
    file.set_part("pre_tokenizer", &pre_tokenizer);
}

/// The added tokens of `tokenizer.json`, into which tokens from other files are merged.
struct AddedTokens<'a> {
    published: &'a Tokenizer,
    /// Id and options by content, in the order in which they were added.
    tokens: IndexMap<String, (u32, AddedToken)>,
    next_id: u32,
    changed: bool,
}

impl<'a> AddedTokens<'a> {
    fn new(published: &'a Tokenizer) -> Self {
        let by_id: BTreeMap<u32, AddedToken> =
            published.get_added_tokens_decoder().into_iter().collect();
        let next_id = by_id
            .keys()
            .map(|id| id.saturating_add(1))
            .fold(published.get_vocab_size(false) as u32, u32::max);
        let tokens = by_id
            .into_iter()
            .map(|(id, token)| (token.content.clone(), (id, token)))
            .collect();
        Self {
            published,
            tokens,
            next_id,
            changed: false,
        }
    }

    fn id(&self, content: &str) -> Option<u32> {
        self.tokens
            .get(content)
            .map(|(id, _)| *id)
            .or_else(|| self.published.token_to_id(content))
    }

    fn has(&self, token: &AddedToken) -> bool {
        self.tokens
            .get(&token.content)
            .is_some_and(|(_, known)| known == token)
    }

    /// Adds a token or changes its options. As in `transformers`, a new token gets the next free
    /// id, whichever id its file states.
    fn add(&mut self, token: AddedToken) {
        if token.content.is_empty() || self.has(&token) {
            return;
        }
        let id = self.id(&token.content).unwrap_or(self.next_id);
        self.next_id = self.next_id.max(id.saturating_add(1));
        self.tokens.insert(token.content.clone(), (id, token));
        self.changed = true;
    }

    /// Adds the added and special tokens that the other tokenizer files declare.
    fn merge(&mut self, class: TokenizerClass, declared: &SpecialTokens) {
        let is_named = |token: &Token| {
            declared
                .named()
                .any(|(_, named)| named.content == token.content)
        };
        let published_ids = self.published.get_added_tokens_decoder();
        for (id, token) in &declared.added {
            let is_overridden = declared.added_is_legacy && published_ids.contains_key(id);
            if !is_overridden && !self.has(&token.to_added_token(false)) {
                self.add(token.to_added_token(is_named(token)));
            }
        }
        let special = || {
            declared
                .named()
                .map(|(_, token)| token)
                .chain(&declared.unnamed)
        };
        for token in special() {
            if !self.tokens.contains_key(&token.content) {
                self.add(token.to_added_token(true));
            }
        }
        if class == TokenizerClass::Qwen2 {
            // This class resets the options of special tokens.
            special()
                .for_each(|token| self.add(Token::special(&token.content).to_added_token(true)));
        }
    }

    fn write(&self, file: &mut TokenizerFile) {
        let entry = |(id, token): &(u32, AddedToken)| {
            let mut entry = json!(token);
            entry["id"] = json!(id);
            entry
        };
        if self.changed {
            file.set_part("added_tokens", &self.tokens.values().map(entry).collect());
        }
    }
}

/// `BertTokenizer` puts its own `cls_token` and `sep_token` around every text, and uses its own
/// `unk_token`.
fn wrap_as_bert(tokens: &SpecialTokens, added: &AddedTokens<'_>, file: &mut TokenizerFile) {
    if let Some(unknown) = tokens.get("unk_token") {
        file.set_model_option("unk_token", &json!(unknown.content));
    }
    let lookup = |name| {
        tokens
            .get(name)
            .and_then(|token| Some((token.content.as_str(), added.id(&token.content)?)))
    };
    let (Some(cls), Some(sep)) = (lookup("cls_token"), lookup("sep_token")) else {
        return;
    };
    if !added
        .published
        .encode("", true)
        .is_ok_and(|empty| empty.get_ids() == [cls.1, sep.1])
    {
        file.set_part(
            "post_processor",
            &json!({ "type": "BertProcessing", "cls": cls, "sep": sep }),
        );
    }
}

/// Returns the name of the file that has the chat template, unless that is the tokenizer's configuration.
fn template_file(folder: &Path) -> Option<&'static str> {
    let names = [DEFAULT_TEMPLATE_FILE, TEMPLATE_FILE];
    names.into_iter().find(|name| folder.join(name).is_file())
}

/// Returns a rewritten chat template and configuration if the published ones alone would render a
/// different text. `fallback` is the template of a model whose tokenizer has none.
fn template_files(
    folder: &Path,
    mut config: RawObject,
    tokens: &SpecialTokens,
    fallback: Option<String>,
) -> Result<Files, ImportError> {
    let mut files = Files::new();
    let template = match (template_file(folder), fallback) {
        (Some(name), _) => {
            let bytes = read_file(&folder.join(name))?;
            files.extend((name == DEFAULT_TEMPLATE_FILE).then(|| (TEMPLATE_FILE, bytes.clone())));
            String::from_utf8_lossy(&bytes).into_owned()
        }
        (None, Some(template)) => {
            files.insert(TEMPLATE_FILE, template.clone().into_bytes());
            template
        }
        (None, None) => get(&config, "chat_template").to_string(),
    };
    let resolved: BTreeMap<String, String> = tokens
        .named()
        .map(|(name, token)| (name.to_owned(), token.content.clone()))
        .collect();
    let parsed = config
        .keys()
        .map(|key| (key.clone(), get(&config, key)))
        .collect();
    let configured = chat::special_tokens(&Value::Object(parsed)).unwrap_or_default();
    let mut used = resolved
        .keys()
        .chain(configured.keys())
        .filter(|name| template.contains(name.as_str()));
    if used.any(|name| resolved.get(name) != configured.get(name)) {
        SPECIAL_TOKEN_NAMES
            .into_iter()
            .for_each(|name| set(&mut config, name, &json!(resolved.get(name))));
        let custom = resolved
            .iter()
            .filter(|(name, _)| !SPECIAL_TOKEN_NAMES.contains(&name.as_str()));
        let custom: Map<String, Value> = custom
            .map(|(name, content)| (name.clone(), json!(content)))
            .collect();
        set(&mut config, EXTRA_TOKENS_KEY, &Value::Object(custom));
        let bytes = serde_json::to_vec_pretty(&config).map_err(|source| ImportError::Json {
            path: folder.join(CONFIG_FILE),
            source,
        })?;
        files.insert(CONFIG_FILE, bytes);
    }
    Ok(files)
}
