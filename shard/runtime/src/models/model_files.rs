//! Reads and authenticates the auxiliary files of a registered model: tokenizer, chat template,
//! end-of-sequence tokens, encoder settings and fidelity report.
//!
//! The model id covers these files: the registration contains the manifest's digest, and the
//! manifest contains the digest of each file. The folder comes from an untrusted party, so a file
//! whose digest does not match is rejected and is never used for printing, comparing or tokenising.
//!
//! The folder may also change while it is being read. Files are therefore parsed from the same
//! bytes that were hashed, and the manifest is read only once.

use super::manifest::{FIDELITY_FILE, Listing, MANIFEST_FILE};
use super::model_folder::ModelFolder;
use obelysk_model::chat::{self, ChatError, ChatTemplate};
use obelysk_model::import::generation::GenerationSettings;
use obelysk_model::import::{ImportError, SentenceSettings, TextTokenizer};
use obelysk_protocol::transcript::Digest;
pub use obelysk_text::classifier::CLASSIFIER_FILE;
use obelysk_text::classifier::Classifier;
use obelysk_text::eos;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{Error, ErrorKind, Read as _};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// File name of the tokenizer.
pub const TOKENIZER_FILE: &str = "tokenizer.json";
/// File with an encoder's pre- and post-processing settings, present only if they differ from the
/// defaults.
pub(crate) const SENTENCE_FILE: &str = "sentence.json";
/// Files that generation needs besides the weights and tokenizer. They define the chat template,
/// special tokens and end-of-sequence tokens.
pub(crate) const GENERATION_FILES: [&str; 4] = obelysk_model::manifest::GENERATION_FILES;
/// Maximum size of a file. Published tokenizers reach 40 MiB.
const MAX_BYTES: u64 = 256 << 20;
/// Advice appended to errors about a missing or invalid file.
const REMEDY: &str =
    "copy it from where the model was registered, or register the model from its published weights";

/// The reason why an auxiliary file of a model cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ModelFileError {
    /// The file is missing.
    #[error("{} has no {name}: {REMEDY}", folder.display())]
    Missing {
        /// The model's folder.
        folder: PathBuf,
        /// The file name.
        name: &'static str,
    },
    /// The file's digest differs from the one that the model id covers.
    #[error("{} is not the file that the model id names (its digest differs): {REMEDY}", .0.display())]
    DigestMismatch(PathBuf),
    /// The file exists, but the model was registered without it.
    #[error("{} was not there when the model was registered: remove it, or register the published weights with it", .0.display())]
    Unlisted(PathBuf),
    /// The file cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Io {
        /// The file's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: Error,
    },
    /// The file is not valid JSON or has an unexpected structure.
    #[error("{} is not valid ({source}): {REMEDY}", path.display())]
    Json {
        /// The file's path.
        path: PathBuf,
        /// The underlying parse error.
        source: serde_json::Error,
    },
    /// The tokenizer or settings cannot be loaded by this release.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// The chat template cannot be loaded by this release.
    #[error(transparent)]
    Template(#[from] ChatError),
}

/// Content parsed from a model's files, and whether the model id authenticates it.
#[derive(Debug)]
pub struct FileContent<T> {
    /// The parsed content.
    pub content: T,
    /// Whether the model id covers all files that the content came from. If not, the manifest's
    /// format does not list such files, and the content is only as trustworthy as the folder.
    pub covered_by_id: bool,
}

/// Authenticated access to the auxiliary files in one model's folder.
#[derive(Debug)]
pub struct ModelFiles {
    folder: PathBuf,
    manifest_digest: Digest,
    /// The model's width, if it is a classifier.
    classifier_width: Option<usize>,
    /// The manifest's bytes, or `None` if it was missing. The result is cached so that briefly
    /// removing the manifest cannot make a listed file optional.
    manifest_bytes: OnceLock<Option<Vec<u8>>>,
}

impl ModelFiles {
    /// Creates a reader for the files of a registered model.
    pub fn of(model: &ModelFolder) -> Self {
        let descriptor = &model.registered.descriptor;
        Self {
            classifier_width: descriptor
                .is_classifier()
                .then_some(descriptor.width() as usize),
            ..Self::at(&model.path, model.registered.manifest)
        }
    }

    /// Creates a reader for a folder whose manifest must have the given digest.
    pub fn at(folder: &Path, manifest_digest: Digest) -> Self {
        Self {
            folder: folder.to_owned(),
            manifest_digest,
            classifier_width: None,
            manifest_bytes: OnceLock::new(),
        }
    }

    /// Checks every auxiliary file in the folder against the manifest.
    ///
    /// # Errors
    /// Returns the error for the first file that fails the check.
    pub fn check(&self) -> Result<(), ModelFileError> {
        [
            TOKENIZER_FILE,
            SENTENCE_FILE,
            CLASSIFIER_FILE,
            FIDELITY_FILE,
        ]
        .into_iter()
        .chain(GENERATION_FILES)
        .try_for_each(|name| self.read_verified(name).map(drop))
    }

    /// Loads the tokenizer.
    ///
    /// # Errors
    /// Returns a [`ModelFileError`] if the tokenizer is missing, invalid or does not match the
    /// manifest.
    pub fn tokenizer(&self) -> Result<TextTokenizer, ModelFileError> {
        let bytes = self
            .read_verified(TOKENIZER_FILE)?
            .ok_or_else(|| self.missing_error(TOKENIZER_FILE))?;
        Ok(TextTokenizer::from_bytes(&bytes)?)
    }

    /// Loads the chat template, if the model has one.
    ///
    /// # Errors
    /// Returns a [`ModelFileError`] if a template file is invalid or does not match the manifest.
    pub fn template(&self) -> Result<Option<FileContent<ChatTemplate>>, ModelFileError> {
        let mut files = BTreeMap::new();
        for name in chat::FILES {
            files.extend(self.read_verified(name)?.map(|bytes| (name, bytes)));
        }
        let template = ChatTemplate::from_files(&self.folder, &files)?;
        template
            .map(|content| {
                Ok(FileContent {
                    content,
                    covered_by_id: self.listing()?.lists_all_files(),
                })
            })
            .transpose()
    }

    /// Returns the end-of-sequence tokens, or an empty list if no file defines any. As in the
    /// publisher's own library, `generation_config.json` takes precedence and `config.json` is the
    /// fallback.
    ///
    /// # Errors
    /// Returns a [`ModelFileError`] if a configuration file is invalid or does not match the
    /// manifest.
    pub fn eos_tokens(&self) -> Result<FileContent<Vec<u32>>, ModelFileError> {
        for name in eos::FILES {
            let Some(bytes) = self.read_verified(name)? else {
                continue;
            };
            let config: Value = self.parse_json(name, &bytes)?;
            let tokens = eos::ids(&config);
            if !tokens.is_empty() {
                return Ok(FileContent {
                    content: tokens,
                    covered_by_id: self.listing()?.lists_all_files(),
                });
            }
        }
        Ok(FileContent {
            content: Vec::new(),
            covered_by_id: false,
        })
    }

    /// Loads a decoder's settings of generation.
    pub(super) fn generation_settings(&self) -> Result<GenerationSettings, ModelFileError> {
        let [generation, config] = eos::FILES.map(|name| {
            let bytes = self.read_verified(name)?;
            bytes.map(|bytes| self.parse_json(name, &bytes)).transpose()
        });
        Ok(match generation? {
            None => GenerationSettings::new(None, config?),
            own => GenerationSettings::new(own, None),
        })
    }

    /// Loads the settings that turn an encoder's proved sums into an embedding. Returns the
    /// defaults if the model has no settings file.
    ///
    /// # Errors
    /// Returns a [`ModelFileError`] if the file is invalid or does not match the manifest.
    pub fn sentence_settings(&self) -> Result<FileContent<SentenceSettings>, ModelFileError> {
        let settings = self
            .read_verified(SENTENCE_FILE)?
            .map(|bytes| self.parse_json(SENTENCE_FILE, &bytes))
            .transpose()?;
        Ok(FileContent {
            content: settings.unwrap_or_default(),
            covered_by_id: self.listing().is_ok(),
        })
    }

    /// Loads the labels and the head, if the registered model is a classifier.
    ///
    /// # Errors
    /// Returns a [`ModelFileError`] if their file is missing, invalid or does not match the
    /// manifest.
    pub fn classifier(&self) -> Result<Option<Classifier>, ModelFileError> {
        let load = |width| {
            let bytes = self
                .read_verified(CLASSIFIER_FILE)?
                .ok_or_else(|| self.missing_error(CLASSIFIER_FILE))?;
            Classifier::parse(&bytes, width).map_err(|source| ModelFileError::Json {
                path: self.folder.join(CLASSIFIER_FILE),
                source,
            })
        };
        self.classifier_width.map(load).transpose()
    }

    /// Loads the fidelity report, if the model has one.
    ///
    /// # Errors
    /// Returns a [`ModelFileError`] if the report is invalid or does not match the manifest.
    pub fn fidelity(&self) -> Result<Option<Value>, ModelFileError> {
        self.read_verified(FIDELITY_FILE)?
            .map(|bytes| self.parse_json(FIDELITY_FILE, &bytes))
            .transpose()
    }

    /// Reads a file and checks it against the manifest. Returns `None` if the model has no such
    /// file.
    fn read_verified(&self, name: &'static str) -> Result<Option<Vec<u8>>, ModelFileError> {
        let path = self.folder.join(name);
        let contents = self.read_unverified(name)?;
        let listing = match self.listing() {
            // Without a valid manifest, an absent file asserts nothing and is not an error. An I/O
            // error on the manifest is still reported, because it is not cached and the next read
            // could succeed.
            Err(error) if contents.is_none() && !matches!(error, ModelFileError::Io { .. }) => {
                return Ok(None);
            }
            listing => listing?,
        };
        match (&contents, listing.digest(name)) {
            (Some(bytes), Some(digest)) if blake3::hash(bytes).to_hex().as_str() == digest => {
                Ok(contents)
            }
            (Some(_), Some(_)) => Err(ModelFileError::DigestMismatch(path)),
            (Some(_), None) if !listing.lists_all_files() && GENERATION_FILES.contains(&name) => {
                Ok(contents)
            }
            (Some(_), None) => Err(ModelFileError::Unlisted(path)),
            // Treating a listed file as absent would select a fallback file instead, such as a
            // different chat template.
            (None, Some(_)) if listing.lists_all_files() => Err(self.missing_error(name)),
            (None, _) => Ok(None),
        }
    }

    /// Returns the parsed manifest.
    ///
    /// # Errors
    /// Returns a [`ModelFileError`] if the manifest is missing or is not the one that the model id
    /// covers.
    pub fn listing(&self) -> Result<Listing, ModelFileError> {
        let bytes = match self.manifest_bytes.get() {
            Some(cached) => cached,
            None => {
                let read = self.read_unverified(MANIFEST_FILE)?;
                self.manifest_bytes.get_or_init(|| read)
            }
        };
        let bytes = bytes
            .as_deref()
            .ok_or_else(|| self.missing_error(MANIFEST_FILE))?;
        if *blake3::hash(bytes).as_bytes() != self.manifest_digest {
            return Err(ModelFileError::DigestMismatch(
                self.folder.join(MANIFEST_FILE),
            ));
        }
        self.parse_json(MANIFEST_FILE, bytes)
    }

    /// Reads a file of at most [`MAX_BYTES`] without authenticating it. Returns `None` if it is
    /// absent.
    fn read_unverified(&self, name: &str) -> Result<Option<Vec<u8>>, ModelFileError> {
        let path = self.folder.join(name);
        let mut bytes = Vec::new();
        let read = std::fs::File::open(&path)
            .and_then(|file| file.take(MAX_BYTES + 1).read_to_end(&mut bytes));
        match read {
            Err(source) if source.kind() == ErrorKind::NotFound => Ok(None),
            Err(source) => Err(ModelFileError::Io { path, source }),
            Ok(_) if bytes.len() as u64 > MAX_BYTES => Err(ModelFileError::Io {
                path,
                source: ErrorKind::FileTooLarge.into(),
            }),
            Ok(_) => Ok(Some(bytes)),
        }
    }

    fn parse_json<T: serde::de::DeserializeOwned>(
        &self,
        name: &str,
        bytes: &[u8],
    ) -> Result<T, ModelFileError> {
        serde_json::from_slice(bytes).map_err(|source| ModelFileError::Json {
            path: self.folder.join(name),
            source,
        })
    }

    fn missing_error(&self, name: &'static str) -> ModelFileError {
        ModelFileError::Missing {
            folder: self.folder.clone(),
            name,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GENERATION_FILE: &str = "generation_config.json";
    const CONFIG_FILE: &str = "config.json";

    /// Creates a folder with the given files and a manifest that lists them.
    fn folder(files: &[(&str, &str)]) -> (tempfile::TempDir, ModelFiles) {
        let folder = tempfile::tempdir().unwrap();
        files
            .iter()
            .for_each(|(name, text)| std::fs::write(folder.path().join(name), text).unwrap());
        let manifest = crate::models::manifest::for_integer_model(folder.path()).unwrap();
        std::fs::write(folder.path().join(MANIFEST_FILE), &manifest).unwrap();
        let files = ModelFiles::at(folder.path(), blake3::hash(&manifest).into());
        (folder, files)
    }

    #[test]
    fn eos_tokens_fall_back_to_config_json() {
        let config = (CONFIG_FILE, r#"{"eos_token_id": 7}"#);
        for (generation, expected) in [
            (None, vec![7]),
            (Some(r#"{"temperature": 0.6}"#), vec![7]),
            (Some(r#"{"eos_token_id": null}"#), vec![7]),
            (Some(r#"{"eos_token_id": [1, 5]}"#), vec![1, 5]),
        ] {
            let files: Vec<_> = generation
                .map(|text| (GENERATION_FILE, text))
                .into_iter()
                .chain([config])
                .collect();
            let (_folder, files) = folder(&files);
            let found = files.eos_tokens().unwrap();
            assert_eq!(
                (found.content, found.covered_by_id),
                (expected, true),
                "{generation:?}"
            );
        }
        assert!(folder(&[]).1.eos_tokens().unwrap().content.is_empty());
    }

    #[test]
    fn missing_listed_file_does_not_fall_back_to_another_file() {
        let (dir, files) = folder(&[
            (GENERATION_FILE, r#"{"eos_token_id": 1}"#),
            (CONFIG_FILE, r#"{"eos_token_id": 7}"#),
        ]);
        std::fs::remove_file(dir.path().join(GENERATION_FILE)).unwrap();
        assert!(matches!(
            files.eos_tokens(),
            Err(ModelFileError::Missing { .. })
        ));
        std::fs::write(dir.path().join(GENERATION_FILE), r#"{"eos_token_id": 2}"#).unwrap();
        assert!(matches!(
            files.eos_tokens(),
            Err(ModelFileError::DigestMismatch(_))
        ));
    }
}
