//! Reads special and added tokens from `tokenizer_config.json`, `special_tokens_map.json` and
//! `added_tokens.json`, and merges them as `transformers` does. The last two files are used only if
//! the first has no `added_tokens_decoder`.

use super::file::{RawObject, get};
use crate::ImportError;
use crate::chat::{CONFIG_FILE, SPECIAL_TOKEN_NAMES};
use crate::files::read_json;
use indexmap::IndexMap;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use tokenizers::AddedToken;

const TOKENS_MAP_FILE: &str = "special_tokens_map.json";
const ADDED_TOKENS_FILE: &str = "added_tokens.json";
/// Key whose value is either a list of unnamed special tokens or an object of named tokens.
pub(super) const EXTRA_TOKENS_KEY: &str = "extra_special_tokens";
/// Older key for the list of unnamed special tokens.
const ADDITIONAL_TOKENS_KEY: &str = "additional_special_tokens";

/// A token and its matching options.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Token {
    pub content: String,
    single_word: bool,
    lstrip: bool,
    rstrip: bool,
    /// By default, only tokens that are not special are matched after normalisation.
    normalized: Option<bool>,
    special: bool,
}

impl Token {
    pub(super) fn special(content: &str) -> Self {
        Self {
            content: content.to_owned(),
            special: true,
            ..Self::default()
        }
    }

    pub(super) fn to_added_token(&self, force_special: bool) -> AddedToken {
        let special = self.special || force_special;
        let token = AddedToken::from(self.content.as_str(), special)
            .normalized(self.normalized.unwrap_or(!special));
        token
            .single_word(self.single_word)
            .lstrip(self.lstrip)
            .rstrip(self.rstrip)
    }

    /// Parses a token from a string, or from an object with `content` and matching options.
    fn parse(path: &Path, key: &str, value: &Value) -> Result<Self, ImportError> {
        let token = match value {
            Value::String(content) => Some(Self::special(content)),
            Value::Object(fields) if fields.contains_key("content") => {
                Self::deserialize(value).ok()
            }
            _ => None,
        };
        token.ok_or_else(|| {
            invalid_setting(
                path,
                key,
                value,
                "a token: its text, or an object with `content`",
            )
        })
    }
}

/// The tokens declared by the files next to `tokenizer.json`.
#[derive(Default)]
pub(super) struct SpecialTokens {
    /// The standard tokens ([`SPECIAL_TOKEN_NAMES`]) that a file mentions. A JSON `null` gives
    /// `None`, which disables the tokenizer class's default.
    standard: BTreeMap<&'static str, Option<Token>>,
    /// Tokens with other names, such as `image_token`.
    custom: IndexMap<String, Token>,
    /// Special tokens without a name.
    pub unnamed: Vec<Token>,
    /// Added tokens by id.
    pub added: BTreeMap<u32, Token>,
    /// Whether `added` comes from `added_tokens.json`, in which case `tokenizer.json` takes
    /// precedence.
    pub added_is_legacy: bool,
}

impl SpecialTokens {
    pub(super) fn read(folder: &Path, config: &RawObject) -> Result<Self, ImportError> {
        let config_path = folder.join(CONFIG_FILE);
        let map_path = folder.join(TOKENS_MAP_FILE);
        let is_legacy = !config.contains_key("added_tokens_decoder");
        let map = if is_legacy {
            read_object(&map_path)?
        } else {
            RawObject::new()
        };
        let mut tokens = Self {
            added_is_legacy: is_legacy,
            ..Self::default()
        };
        for (path, file) in [(&config_path, config), (&map_path, &map)] {
            for name in SPECIAL_TOKEN_NAMES
                .into_iter()
                .filter(|name| file.contains_key(*name))
            {
                let value = get(file, name);
                let token = (!value.is_null())
                    .then(|| Token::parse(path, name, &value))
                    .transpose()?;
                tokens.standard.insert(name, token);
            }
        }
        // Later calls take precedence.
        tokens.read_custom(&map_path, &map);
        tokens.read_custom(&config_path, config);
        tokens.read_named_extra(&config_path, config)?;
        tokens.read_named_extra(&map_path, &map)?;

        let extra = read_token_list(&config_path, config, EXTRA_TOKENS_KEY)?;
        let additional = read_token_list(&config_path, config, ADDITIONAL_TOKENS_KEY)?;
        let config_has_list = extra.is_some() || additional.is_some();
        tokens.unnamed = extra
            .filter(|list| !list.is_empty())
            .or(additional)
            .unwrap_or_default();
        tokens.unnamed.extend(
            read_token_list(&map_path, &map, EXTRA_TOKENS_KEY)?
                .into_iter()
                .flatten(),
        );
        tokens.added = if is_legacy {
            tokens.read_added_file(&folder.join(ADDED_TOKENS_FILE))?
        } else {
            read_added_tokens_decoder(&config_path, config)?
        };
        if !config_has_list && tokens.unnamed.is_empty() {
            tokens.unnamed =
                read_token_list(&map_path, &map, ADDITIONAL_TOKENS_KEY)?.unwrap_or_default();
        }
        Ok(tokens)
    }

    /// Sets the standard token `name` (one of [`SPECIAL_TOKEN_NAMES`]), unless a file mentions it.
    pub(super) fn set_default(&mut self, name: &'static str, content: &str) {
        self.standard
            .entry(name)
            .or_insert_with(|| Some(Token::special(content)));
    }

    /// Returns the standard token `name` (one of [`SPECIAL_TOKEN_NAMES`]).
    pub(super) fn get(&self, name: &str) -> Option<&Token> {
        self.standard.get(name)?.as_ref()
    }

    /// Returns all named tokens, in the order in which new tokens are assigned ids.
    pub(super) fn named(&self) -> impl Iterator<Item = (&str, &Token)> {
        let standard = SPECIAL_TOKEN_NAMES
            .into_iter()
            .filter_map(|name| Some((name, self.get(name)?)));
        standard.chain(
            self.custom
                .iter()
                .map(|(name, token)| (name.as_str(), token)),
        )
    }

    /// Reads the top-level `*_token` entries that are not standard tokens.
    fn read_custom(&mut self, path: &Path, file: &RawObject) {
        for name in file.keys().filter(|name| {
            name.ends_with("_token") && !SPECIAL_TOKEN_NAMES.contains(&name.as_str())
        }) {
            // Flags such as `add_bos_token` also end in `_token`, so values that are not tokens are
            // skipped.
            if let Ok(token) = Token::parse(path, name, &get(file, name)) {
                self.custom.insert(name.clone(), token);
            }
        }
    }

    /// Reads the named tokens under [`EXTRA_TOKENS_KEY`], if its value is an object.
    fn read_named_extra(&mut self, path: &Path, file: &RawObject) -> Result<(), ImportError> {
        let named: RawObject = file
            .get(EXTRA_TOKENS_KEY)
            .and_then(|raw| serde_json::from_str(raw.get()).ok())
            .unwrap_or_default();
        for name in named.keys() {
            let token = Token::parse(path, name, &get(&named, name))?;
            match SPECIAL_TOKEN_NAMES
                .into_iter()
                .find(|standard| standard == name)
            {
                Some(standard) => drop(self.standard.insert(standard, Some(token))),
                None => drop(self.custom.insert(name.clone(), token)),
            }
        }
        Ok(())
    }

    /// Reads `added_tokens.json`, which maps each token's text to its id.
    fn read_added_file(&self, path: &Path) -> Result<BTreeMap<u32, Token>, ImportError> {
        let file = read_object(path)?;
        let mut added = BTreeMap::new();
        for content in file.keys() {
            let value = get(&file, content);
            let id = u32::deserialize(&value)
                .map_err(|_| invalid_setting(path, content, &value, "a token id"))?;
            let special = self
                .standard
                .values()
                .flatten()
                .chain(&self.unnamed)
                .any(|token| token.content == *content);
            added.insert(
                id,
                Token {
                    special,
                    normalized: Some(!special),
                    ..Token::special(content)
                },
            );
        }
        Ok(added)
    }
}

/// Reads a JSON object from a file. Returns an empty object if the file does not exist.
pub(super) fn read_object(path: &Path) -> Result<RawObject, ImportError> {
    if path.is_file() {
        read_json(path)
    } else {
        Ok(RawObject::new())
    }
}

/// Returns the error for a setting that has an unsupported value.
pub(super) fn invalid_setting(
    path: &Path,
    setting: &str,
    value: &Value,
    supported: &'static str,
) -> ImportError {
    let value = value.to_string().chars().take(120).collect();
    ImportError::Setting {
        file: path.to_owned(),
        setting: setting.to_owned(),
        value,
        supported,
    }
}

fn read_token_list(
    path: &Path,
    file: &RawObject,
    key: &str,
) -> Result<Option<Vec<Token>>, ImportError> {
    let Value::Array(values) = get(file, key) else {
        return Ok(None);
    };
    values
        .iter()
        .map(|value| Token::parse(path, key, value))
        .collect::<Result<_, _>>()
        .map(Some)
}

fn read_added_tokens_decoder(
    path: &Path,
    config: &RawObject,
) -> Result<BTreeMap<u32, Token>, ImportError> {
    let key = "added_tokens_decoder";
    let decoder = get(config, key);
    let entry = |(id, value): (&String, &Value)| {
        let id = id.parse().map_err(|_| {
            invalid_setting(path, key, &Value::from(id.as_str()), "token ids as keys")
        })?;
        Ok((id, Token::parse(path, key, value)?))
    };
    decoder
        .as_object()
        .into_iter()
        .flatten()
        .map(entry)
        .collect()
}
