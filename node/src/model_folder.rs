//! A registered model on disk: `registered.obr`, the integer model, the committed weights, and what belongs to them.
//!
//! Verifying needs `registered.obr` alone. Nothing here is trusted: files are read whole, decoded by their readers and checked.

use crate::hidden;
use obelysk_model::source::WEIGHT_BYTES;
use obelysk_model::store::StoreError;
use obelysk_model::{StoredModel, WeightSource as _};
pub use obelysk_net::models::REGISTERED_FILE;
use obelysk_net::models::RegisteredFolder;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::registered::{Registered, RegisteredError};
use obelysk_shard::job::{Backend, LoadedModel};
use std::path::{Path, PathBuf};

/// Why a folder is no registered model.
#[derive(Debug, thiserror::Error)]
pub enum ModelFolderError {
    /// No registration there.
    #[error("cannot read {path}: {source}; give the folder or name of a registered model (`obelysk model register`)")]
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
    /// Registered for another hash suite.
    #[error(
        "the model in {path} is registered for hash suite {found}, this takes {name} only: `prove` takes models of both; else register it \
         again for the other"
    )]
    Suite {
        /// The folder.
        path: PathBuf,
        /// Its suite.
        found: u8,
        /// The suite needed.
        name: &'static str,
    },
    /// Weights are hidden, and cannot be proved with here.
    #[error("{0}")]
    Hidden(String),
    /// Weights of another model.
    #[error("{path} holds weights of another descriptor than {REGISTERED_FILE}: register the model again")]
    Mixed {
        /// The folder.
        path: PathBuf,
    },
}

/// A registered model's folder with its registration read.
#[derive(Debug, Clone)]
pub struct ModelFolder {
    /// Where it is.
    pub path: PathBuf,
    /// What the verifier knows.
    pub registered: Registered,
    /// Model id.
    pub id: Digest,
    /// Its segments come and go, each checked when it came.
    parted: bool,
}

impl ModelFolder {
    /// Reads the registration in `path`, a folder or the file itself, of a model for this suite.
    ///
    /// # Errors
    /// [`ModelFolderError`].
    pub fn open<S: HashSuite>(path: &Path) -> Result<Self, ModelFolderError> {
        let folder = Self::open_any(path)?;
        folder.of_suite::<S>()?;
        Ok(folder)
    }

    /// As [`Self::open`], whatever the suite.
    ///
    /// # Errors
    /// [`ModelFolderError`].
    pub fn open_any(path: &Path) -> Result<Self, ModelFolderError> {
        let file = if path.is_dir() { path.join(REGISTERED_FILE) } else { path.to_owned() };
        let bytes = std::fs::read(&file).map_err(|source| ModelFolderError::File { path: file.clone(), source })?;
        let registered =
            Registered::read(&bytes).map_err(|source| ModelFolderError::Registered { path: file.clone(), source })?;
        let id = registered.id();
        let path = file.parent().map_or_else(PathBuf::new, Path::to_owned);
        Ok(Self { path, registered, id, parted: false })
    }

    /// The same of a folder that has some segments only, of which each was found to be the registered one when it came: they are not
    /// checked together before the first is used.
    #[must_use]
    pub fn in_parts(self) -> Self {
        Self { parted: true, ..self }
    }

    /// Whether the model is registered for this suite.
    ///
    /// # Errors
    /// [`ModelFolderError::Suite`].
    pub fn of_suite<S: HashSuite>(&self) -> Result<(), ModelFolderError> {
        let found = self.registered.suite();
        if found == S::ID { Ok(()) } else { Err(ModelFolderError::Suite { path: self.path.clone(), found, name: S::NAME }) }
    }

    /// [`Self::load_within`] the default bound.
    ///
    /// # Errors
    /// [`ModelFolderError`].
    pub fn load<S: HashSuite, B: Backend>(&self) -> Result<LoadedModel<S, B>, ModelFolderError> {
        self.load_within(WEIGHT_BYTES)
    }

    /// Checks the weights, reading them once, and keeps at most `bytes` of them: half as they are, half in tiles. One
    /// segment is kept even if it has more.
    ///
    /// # Errors
    /// [`ModelFolderError`]; files that are damaged say so by their digest.
    pub fn load_within<S: HashSuite, B: Backend>(&self, bytes: usize) -> Result<LoadedModel<S, B>, ModelFolderError> {
        self.load_parted((bytes / 2, bytes / 2), &|_| ())
    }

    /// As [`Self::load_within`], with bounds of their own: for the weights as they are, in the memory of the machine, and for tiles,
    /// which lie where the backend has its values. Says in permille how much was read.
    ///
    /// # Errors
    /// As [`Self::load_within`].
    pub fn load_parted<S: HashSuite, B: Backend>(
        &self,
        (weights_bytes, tiles_bytes): (usize, usize),
        progress: &dyn Fn(u32),
    ) -> Result<LoadedModel<S, B>, ModelFolderError> {
        self.of_suite::<S>()?;
        if self.registered.epoch.is_some() {
            hidden::check_folder(&self.path, &self.registered).map_err(|e| ModelFolderError::Hidden(e.to_string()))?;
        }
        let model = self.checked(weights_bytes, progress)?;
        Ok(LoadedModel::within(self.registered.clone(), model, self.path.clone(), tiles_bytes))
    }

    /// The weights, of which at most `weights_bytes` are kept.
    pub(crate) fn checked(&self, weights_bytes: usize, progress: &dyn Fn(u32)) -> Result<StoredModel, ModelFolderError> {
        let weights = |source| ModelFolderError::Weights { path: self.path.clone(), source };
        let model = StoredModel::open(&self.path, weights_bytes).map_err(weights)?;
        if *model.descriptor() != self.registered.descriptor {
            return Err(ModelFolderError::Mixed { path: self.path.clone() });
        }
        if !self.parted {
            let permille = |read: usize| u32::try_from(1000 * read / model.segments().max(1)).unwrap_or(1000);
            model.check_watched(&|read| progress(permille(read))).map_err(weights)?;
        }
        Ok(model)
    }
}

impl RegisteredFolder for ModelFolder {
    fn path(&self) -> &Path {
        &self.path
    }

    fn id(&self) -> Digest {
        self.id
    }

    fn write_keys(&self) -> Result<(), String> {
        hidden::write_keys(&self.path, &self.registered).map_err(|e| e.to_string())
    }
}

#[cfg(test)]
mod tests {
    use crate::hidden::{LINKED_FILE, PROOFS_FILE};
    use obelysk_model::store::segment_file;
    use obelysk_net::models::{COMMITTED_ENDING, COUNT_FILES, ModelFile, key_file};
    use obelysk_protocol::wire::BlobRef;

    /// Lists of files are read where neither weights nor registrations are known.
    #[test]
    fn lists_know_files_by_the_names_that_they_are_written_under() {
        for (name, segment) in
            [(segment_file(7), Some(7)), (segment_file(12_345), Some(12_345)), ("segment-7.bin".to_owned(), None)]
        {
            assert_eq!(ModelFile { name, blob: BlobRef::of(&[]) }.segment(), segment);
        }
        assert_eq!(COMMITTED_ENDING, obelysk_shard::registration::COMMITTED_ENDING);
        assert!([LINKED_FILE, PROOFS_FILE].iter().all(|name| COUNT_FILES.contains(name)));
        let key = ModelFile { name: key_file(7), blob: BlobRef::of(&[]) };
        assert_eq!((key.segment(), key.owner()), (None, Some(7)));
    }
}
