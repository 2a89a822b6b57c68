//! Authenticates the contents of a model's files.
//!
//! The model id covers the manifest's digest, and the manifest lists the digest of each file.
//! [`CoveredFiles`] borrows the bytes that it hashed, so nothing else can be parsed in their place.

use crate::chat::{self, ChatError, Template};
use crate::classifier::{CLASSIFIER_FILE, Classifier};
use crate::embedding::SETTINGS_FILE;
use crate::{eos, tokenizer};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::path::Path;
use tokenizers::Tokenizer;

const MANIFEST_FILE: &str = "manifest.json";
const TOKENIZER_FILE: &str = "tokenizer.json";
/// The files that give meaning to an encoder's output. Comparing texts does not need them.
pub const ENCODER_FILES: [&str; 2] = [SETTINGS_FILE, CLASSIFIER_FILE];
/// The first manifest format that lists the files with the chat template and the end tokens.
const COMPLETE_FORMAT: u32 = 2;
/// Advice appended to errors about a missing or invalid file.
const REMEDY: &str = "copy it from where the model was registered";

/// The reason why a model's files cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FileError {
    /// A file that is needed, or that the manifest lists, was not given.
    #[error("the model's {0} is missing: {REMEDY}")]
    Missing(&'static str),
    /// The file's digest differs from the one that the model id covers.
    #[error("{0} is not the file that the model id names (its digest differs): {REMEDY}")]
    DigestMismatch(&'static str),
    /// The file was given, but the model was registered without it.
    #[error("{0} was not there when the model was registered: remove it")]
    Unlisted(&'static str),
    /// The file is the registered one, but this release cannot parse it.
    #[error("{name} is not valid: {source}")]
    Invalid {
        /// The file's name.
        name: &'static str,
        /// The parser's error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

#[derive(Deserialize)]
struct Manifest {
    format: u32,
    files: Vec<ManifestEntry>,
}

#[derive(Deserialize)]
struct ManifestEntry {
    name: String,
    blake3: String,
}

/// The files that give meaning to a model's tokens, checked against its manifest.
pub struct CoveredFiles<'a> {
    files: BTreeMap<&'static str, &'a [u8]>,
    lists_all_files: bool,
    tokenizer_digest: Option<blake3::Hash>,
    /// Those of the [`ENCODER_FILES`] that the manifest lists, if the right contents were given.
    encoder_files: BTreeMap<&'static str, Option<&'a [u8]>>,
}

impl<'a> CoveredFiles<'a> {
    /// Checks the files, given by name, against the manifest among them, and the manifest against
    /// the registration's digest of it. Files with other names are ignored.
    ///
    /// # Errors
    /// Fails on the first file that is changed, missing or not in the manifest.
    pub fn authenticate(
        manifest_digest: [u8; 32],
        given: &BTreeMap<&str, &'a [u8]>,
    ) -> Result<Self, FileError> {
        let manifest = given
            .get(MANIFEST_FILE)
            .ok_or(FileError::Missing(MANIFEST_FILE))?;
        if blake3::hash(manifest) != manifest_digest {
            return Err(FileError::DigestMismatch(MANIFEST_FILE));
        }
        let manifest: Manifest = parse_json(MANIFEST_FILE, manifest)?;
        let lists_all_files = manifest.format >= COMPLETE_FORMAT;
        let mut files = BTreeMap::new();
        let mut tokenizer_digest = None;
        for name in [TOKENIZER_FILE]
            .into_iter()
            .chain(chat::FILES)
            .chain(eos::FILES)
        {
            let listed = manifest.files.iter().find(|entry| entry.name == name);
            let bytes = given.get(name).copied();
            let digest = bytes.map(blake3::hash);
            match (digest, listed) {
                (Some(digest), Some(entry)) if digest.to_hex().as_str() != entry.blake3 => {
                    return Err(FileError::DigestMismatch(name));
                }
                (Some(_), None) if lists_all_files || name == TOKENIZER_FILE => {
                    return Err(FileError::Unlisted(name));
                }
                // Treating a listed file as absent would select a fallback file instead, such as a
                // different chat template.
                (None, Some(_)) if lists_all_files => return Err(FileError::Missing(name)),
                _ => files.extend(bytes.map(|bytes| (name, bytes))),
            }
            if name == TOKENIZER_FILE {
                tokenizer_digest = digest;
            }
        }
        let encoder_file = |name| {
            let entry = manifest.files.iter().find(|entry| entry.name == name)?;
            let is_listed = |bytes: &&[u8]| blake3::hash(bytes).to_hex().as_str() == entry.blake3;
            Some((name, given.get(name).copied().filter(is_listed)))
        };
        Ok(Self {
            files,
            lists_all_files,
            tokenizer_digest,
            encoder_files: ENCODER_FILES.into_iter().filter_map(encoder_file).collect(),
        })
    }

    /// Returns whether the model id covers the chat template and the end-of-sequence tokens. It
    /// always covers the tokenizer.
    pub fn cover_generation(&self) -> bool {
        self.lists_all_files
    }

    /// Returns the digest of the bytes that [`Self::tokenizer`] parses.
    ///
    /// # Errors
    /// Fails if the model has no tokenizer.
    pub fn tokenizer_digest(&self) -> Result<blake3::Hash, FileError> {
        self.tokenizer_digest
            .ok_or(FileError::Missing(TOKENIZER_FILE))
    }

    /// Loads the tokenizer.
    ///
    /// # Errors
    /// Fails if the model has none, or if it cannot be parsed.
    pub fn tokenizer(&self) -> Result<Tokenizer, FileError> {
        let name = TOKENIZER_FILE;
        let bytes = self.files.get(name).ok_or(FileError::Missing(name))?;
        tokenizer::parse(bytes).map_err(|source| FileError::Invalid { name, source })
    }

    /// Loads the head of a classifier with `width` channels.
    ///
    /// # Errors
    /// Fails if its file is missing, changed or invalid.
    pub fn classifier(&self, width: usize) -> Result<Classifier, FileError> {
        let name = CLASSIFIER_FILE;
        let bytes = self.encoder_file(name)?.ok_or(FileError::Missing(name))?;
        Classifier::parse(bytes, width).map_err(|error| FileError::Invalid {
            name,
            source: error.into(),
        })
    }

    /// Returns whether the model's embeddings have length 1.
    ///
    /// # Errors
    /// Fails if its settings are missing, changed or invalid.
    pub fn normalises_embeddings(&self) -> Result<bool, FileError> {
        let bytes = self.encoder_file(SETTINGS_FILE)?.unwrap_or(b"{}");
        Ok(parse_json::<serde_json::Value>(SETTINGS_FILE, bytes)?["unscaled"] != true)
    }

    fn encoder_file(&self, name: &'static str) -> Result<Option<&'a [u8]>, FileError> {
        let listed = self.encoder_files.get(name);
        listed
            .map(|bytes| bytes.ok_or(FileError::DigestMismatch(name)))
            .transpose()
    }

    /// Loads the chat template, if the model has one.
    ///
    /// # Errors
    /// Fails if it cannot be parsed or compiled.
    pub fn template(&self) -> Result<Option<Template>, ChatError> {
        let files = chat::FILES
            .into_iter()
            .filter_map(|name| Some((name, self.files.get(name)?.to_vec())));
        Template::from_files(Path::new(""), &files.collect())
    }

    /// Returns the end-of-sequence tokens, or an empty list if no file defines any.
    ///
    /// # Errors
    /// Fails if a configuration is not JSON.
    pub fn eos_ids(&self) -> Result<Vec<u32>, FileError> {
        for name in eos::FILES {
            if let Some(bytes) = self.files.get(name) {
                let ids = eos::ids(&parse_json(name, bytes)?);
                if !ids.is_empty() {
                    return Ok(ids);
                }
            }
        }
        Ok(Vec::new())
    }
}

fn parse_json<T: DeserializeOwned>(name: &'static str, bytes: &[u8]) -> Result<T, FileError> {
    serde_json::from_slice(bytes).map_err(|error| FileError::Invalid {
        name,
        source: error.into(),
    })
}
