//! Opens a registered model on disk: `registered.obr`, the integer model, the committed weights and
//! related files.
//!
//! Verification needs only `registered.obr`. No file is trusted: each is read in full, decoded and
//! checked.

use crate::internal::{NodeBackend, NodeSuite, hidden};
use obelysk_model::source::WEIGHT_BYTES;
use obelysk_model::store::StoreError;
use obelysk_model::{StoredModel, WeightSource as _};
pub use obelysk_net::models::REGISTERED_FILE;
use obelysk_net::models::RegisteredFolder;
use obelysk_protocol::transcript::{Digest, HashSuite, Poseidon252};
use obelysk_protocol::verifier::registered::{Registered, RegisteredError};
use obelysk_shard::job::{Backend, LoadedModel};
use obelysk_shard::registration::{RegisterError, group_tree_path, open_group_tree, rebuild_group};
use std::path::{Path, PathBuf};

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

    /// Checks that the model is registered for suite `S`.
    ///
    /// # Errors
    /// [`ModelFolderError::Suite`] if it is registered for another suite.
    pub fn check_suite<S: HashSuite>(&self) -> Result<(), ModelFolderError> {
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

    /// Calls [`Self::load_within`] with the default memory limit.
    ///
    /// # Errors
    /// As for [`Self::load_within`].
    pub fn load<S: HashSuite, B: Backend>(&self) -> Result<LoadedModel<S, B>, ModelFolderError> {
        self.load_within(WEIGHT_BYTES)
    }

    /// Reads the weights once to check them, and caches at most `bytes` of them: half as raw
    /// weights and half as tiles (the blocks of a matrix that the prover processes at once). One
    /// segment stays cached even if it exceeds the limit.
    ///
    /// # Errors
    /// Fails if the model is for another suite, or its weights are missing, damaged or another
    /// model's. Damaged files are detected by their digest.
    pub fn load_within<S: HashSuite, B: Backend>(
        &self,
        bytes: usize,
    ) -> Result<LoadedModel<S, B>, ModelFolderError> {
        self.load_with_limits(bytes / 2, bytes / 2, &|_| ())
    }

    /// Like [`Self::load_within`], with separate limits for the raw weights (in host memory) and
    /// for the tiles (in the backend's memory). Reports the reading progress in permille.
    ///
    /// # Errors
    /// As [`Self::load_within`].
    pub fn load_with_limits<S: HashSuite, B: Backend>(
        &self,
        weights_bytes: usize,
        tiles_bytes: usize,
        progress: &dyn Fn(u32),
    ) -> Result<LoadedModel<S, B>, ModelFolderError> {
        self.check_suite::<S>()?;
        // Only a registration with hidden weights has an epoch.
        if self.registered.epoch.is_some() {
            hidden::check_folder(&self.path, &self.registered)
                .map_err(|e| ModelFolderError::Hidden(e.to_string()))?;
        }
        let model = self.open_weights(weights_bytes, progress)?;
        Ok(LoadedModel::with_tile_limit(
            self.registered.clone(),
            model,
            self.path.clone(),
            tiles_bytes,
        ))
    }

    /// Opens and checks the weights, caching at most `weights_bytes` of them.
    pub(crate) fn open_weights(
        &self,
        weights_bytes: usize,
        progress: &dyn Fn(u32),
    ) -> Result<StoredModel, ModelFolderError> {
        let weights_error = |source| ModelFolderError::Weights {
            path: self.path.clone(),
            source,
        };
        let model = StoredModel::open(&self.path, weights_bytes).map_err(weights_error)?;
        if *model.descriptor() != self.registered.descriptor {
            return Err(ModelFolderError::Mixed {
                path: self.path.clone(),
            });
        }
        if !self.is_partial {
            let permille = |segments_read: usize| {
                u32::try_from(1000 * segments_read / model.segments().max(1)).unwrap_or(1000)
            };
            model
                .check_with_progress(&|segments_read| progress(permille(segments_read)))
                .map_err(weights_error)?;
            self.rebuild_group_trees(&model)?;
        }
        Ok(model)
    }

    /// Rebuilds the missing or unreadable files of groups' trees, which need not be copied with a
    /// model.
    fn rebuild_group_trees(&self, model: &StoredModel) -> Result<(), ModelFolderError> {
        let Self {
            registered, path, ..
        } = self;
        let groups = 0..registered.groups().count();
        let is_missing = |group: &usize| open_group_tree(registered, path, *group).is_err();
        if !registered.is_grouped() || !groups.clone().any(|group| is_missing(&group)) {
            return Ok(());
        }
        // Processes that share the folder wait here, and then find the trees.
        let _lock = std::fs::File::open(path.join(REGISTERED_FILE))
            .and_then(|file| file.lock().map(|()| file));
        let cpu = NodeBackend::default();
        for group in groups.filter(is_missing) {
            tracing::info!(group, "rebuilding the tree of a group's weights");
            let rebuilt = match registered.suite() {
                _ if registered.epoch.is_some() => hidden::rebuild_group(&cpu, self, model, group),
                Poseidon252::ID => {
                    rebuild_group::<Poseidon252, _>(&cpu, model, registered, path, group)
                }
                _ => rebuild_group::<NodeSuite, _>(&cpu, model, registered, path, group),
            };
            match rebuilt {
                // A node may hold the keys of only some groups.
                Ok(()) | Err(RegisterError::Secret(_)) => {}
                Err(RegisterError::Weights { .. }) => {
                    return Err(ModelFolderError::Mixed { path: path.clone() });
                }
                Err(error) => {
                    return Err(ModelFolderError::File {
                        path: group_tree_path(path, group),
                        source: std::io::Error::other(format!("it cannot be rebuilt ({error})")),
                    });
                }
            }
        }
        Ok(())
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
    use crate::internal::hidden::{LINKED_FILE, PROOFS_FILE};
    use obelysk_model::store::segment_file;
    use obelysk_net::models::{COMMITTED_SUFFIX, COUNT_FILES, ModelFile, key_file};
    use obelysk_protocol::wire::BlobRef;

    /// A manifest here is the list of a model's files that a cluster transfers. It is parsed by a
    /// crate that cannot depend on the weights or registration code, so the file names are defined
    /// twice.
    #[test]
    fn manifests_use_the_same_file_names_as_the_writers() {
        for (name, segment) in [
            (segment_file(7), Some(7)),
            (segment_file(12_345), Some(12_345)),
            ("segment-7.bin".to_owned(), None),
        ] {
            assert_eq!(
                ModelFile {
                    name,
                    blob: BlobRef::of(&[])
                }
                .segment(),
                segment
            );
        }
        assert_eq!(
            COMMITTED_SUFFIX,
            obelysk_shard::registration::COMMITTED_SUFFIX
        );
        assert_eq!(
            obelysk_net::models::WEIGHT_TREE_FILE,
            obelysk_shard::registration::WEIGHT_TREE_FILE
        );
        assert!(
            [LINKED_FILE, PROOFS_FILE]
                .iter()
                .all(|name| COUNT_FILES.contains(name))
        );
        let key = ModelFile {
            name: key_file(7),
            blob: BlobRef::of(&[]),
        };
        assert_eq!((key.segment(), key.owner()), (None, Some(7)));
    }
}
