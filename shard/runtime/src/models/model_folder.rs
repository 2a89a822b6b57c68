//! Opens a registered model on disk: `registered.obr`, the integer model, the committed weights and
//! related files.
//!
//! Verification needs only `registered.obr`. No file is trusted: each is read in full, decoded and
//! checked.

use obelysk_model::infer::products::ProductCache;
use obelysk_model::source::CheckRecord;
use obelysk_model::store::StoreError;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::registered::{Registered, RegisteredError};
use obelysk_protocol::verifier::verdict::former_registration;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Name of the registration in a model's folder.
pub const REGISTERED_FILE: &str = "registered.obr";

/// An error in opening or loading a registered model.
#[derive(Debug, thiserror::Error)]
pub enum ModelFolderError {
    /// The registration file cannot be read.
    #[error(
        "cannot read {path}: {source}; give the folder or name of a registered model (`obelysk \
         model register`)"
    )]
    File {
        /// The file.
        path: PathBuf,
        /// Cause.
        source: std::io::Error,
    },
    /// The registration does not parse.
    #[error("{path}: {source}")]
    Registered {
        /// The file.
        path: PathBuf,
        /// Cause.
        source: RegisteredError,
    },
    /// Weights are missing, damaged or not admissible.
    #[error("model in {path}: {source}")]
    Weights {
        /// The folder.
        path: PathBuf,
        /// Cause.
        source: StoreError,
    },
    /// The model is registered for another hash suite.
    #[error(
        "the model in {path} is registered for hash suite {found}, but this command supports only \
         {name}: use `prove`, which supports both, or register the model again for that suite"
    )]
    Suite {
        /// The folder.
        path: PathBuf,
        /// The id of the model's suite.
        found: u8,
        /// The name of the required suite.
        name: &'static str,
    },
    /// The weights are hidden, and this folder cannot be used to prove with them.
    #[error("{0}")]
    Hidden(String),
    /// The weights belong to a different model than the registration.
    #[error(
        "the weights in {path} do not match the descriptor or roots in {REGISTERED_FILE}: register \
         the model again"
    )]
    Mixed {
        /// The folder.
        path: PathBuf,
    },
}

/// A registered model's folder, together with its parsed registration.
#[derive(Debug, Clone)]
pub struct ModelFolder {
    /// Path of the folder.
    pub path: PathBuf,
    /// The registration, which is all that a verifier needs.
    pub registered: Registered,
    /// The model id: the hash of the registration.
    pub id: Digest,
    /// Whether segments are downloaded and evicted individually. Each is then checked when it
    /// arrives.
    is_partial: bool,
    products: Option<Arc<ProductCache>>,
    check_record: CheckRecord,
}

impl ModelFolder {
    /// Reads the registration at `path` (a model folder or the file itself), and checks that it is
    /// for suite `S`.
    ///
    /// # Errors
    /// Fails if the registration cannot be read or parsed, or is for another suite.
    pub fn open<S: HashSuite>(path: &Path) -> Result<Self, ModelFolderError> {
        let folder = Self::open_any(path)?;
        folder.check_suite::<S>()?;
        Ok(folder)
    }

    /// Like [`Self::open`], but accepts any suite.
    ///
    /// # Errors
    /// Fails if the registration cannot be read or parsed.
    pub fn open_any(path: &Path) -> Result<Self, ModelFolderError> {
        let file = if path.is_dir() {
            path.join(REGISTERED_FILE)
        } else {
            path.to_owned()
        };
        let bytes = std::fs::read(&file).map_err(|source| ModelFolderError::File {
            path: file.clone(),
            source,
        })?;
        let registered =
            Registered::read(&bytes).map_err(|source| ModelFolderError::Registered {
                path: file.clone(),
                source,
            })?;
        let id = registered.id();
        let path = file.parent().map_or_else(PathBuf::new, Path::to_owned);
        Ok(Self {
            path,
            registered,
            id,
            is_partial: false,
            products: None,
            check_record: CheckRecord::default(),
        })
    }

    /// Marks the folder as holding only some segments, each of which was verified on arrival.
    /// Loading then skips the check of the whole model.
    #[must_use]
    pub fn into_partial(self) -> Self {
        Self {
            is_partial: true,
            ..self
        }
    }

    /// Attaches a cache to the weights that are opened through this value. Every forward pass fills
    /// it, and those of proofs read it.
    #[must_use]
    pub fn with_products(self, products: Option<Arc<ProductCache>>) -> Self {
        Self { products, ..self }
    }

    /// Returns the cache of [`Self::with_products`].
    #[must_use]
    pub fn products(&self) -> Option<Arc<ProductCache>> {
        self.products.clone()
    }

    /// Like [`Self::products`], but borrows the cache.
    #[must_use]
    pub fn product_cache(&self) -> Option<&ProductCache> {
        self.products.as_deref()
    }

    /// Returns the record with which generation and proofs check the weights only once.
    #[must_use]
    pub fn check_record(&self) -> CheckRecord {
        self.check_record.clone()
    }

    /// Returns whether the folder holds only some segments; see [`Self::into_partial`].
    #[must_use]
    pub const fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// Checks that the model is registered for suite `S`.
    ///
    /// # Errors
    /// [`ModelFolderError::Suite`] if it is registered for another suite.
    pub(crate) fn check_suite<S: HashSuite>(&self) -> Result<(), ModelFolderError> {
        let found = self.registered.suite();
        if found == S::ID {
            Ok(())
        } else {
            Err(ModelFolderError::Suite {
                path: self.path.clone(),
                found,
                name: S::NAME,
            })
        }
    }
}

/// Returns the model with the registration that the proof refers to: the given registration, or its
/// earlier form.
pub fn model_of_proof(given_model: &ModelFolder, proof: &[u8]) -> ModelFolder {
    let mut model = given_model.clone();
    if let Some(former) = former_registration(&given_model.registered, proof) {
        model.id = former.id();
        model.registered = former;
    }
    model
}
