//! Loads and checks the weights in a registered model's folder, for the prover.

use super::model_folder::{ModelFolder, ModelFolderError, REGISTERED_FILE};
use crate::proving::hidden;
use crate::{NodeBackend, NodeSuite};
use obelysk_model::source::WEIGHT_BYTES;
use obelysk_model::store::StoreError;
use obelysk_model::{StoredModel, WeightSource as _};
use obelysk_net::models::RegisteredFolder;
use obelysk_protocol::transcript::{Digest, HashSuite, Poseidon252};
use obelysk_shard::job::{Backend, LoadedModel};
use obelysk_shard::registration::{RegisterError, group_tree_path, open_group_tree, rebuild_group};
use std::path::Path;

/// A way to check a model's weights, which reports the number of segments that it has read.
type WeightCheck = fn(&mut StoredModel, &dyn Fn(usize)) -> Result<(), StoreError>;

const CHECK_ALL: WeightCheck = |model, progress| model.check_with_progress(progress);

impl ModelFolder {
    /// Calls `Self::load_within` with the default memory limit.
    ///
    /// # Errors
    /// As for `Self::load_within`.
    pub fn load<S: HashSuite, B: Backend>(&self) -> Result<LoadedModel<S, B>, ModelFolderError> {
        self.load_within(WEIGHT_BYTES)
    }

    /// Reads the weights once to check them, and caches at most `bytes` of them: half as raw
    /// weights and half as tiles (the blocks of a matrix that the prover processes at once). One
    /// segment stays cached even if it exceeds the limit.
    ///
    /// # Errors
    /// Fails if the model is for another suite, or its weights are missing, damaged or another
    /// model's. Damaged files are detected by their digest. If this folder has passed before and the
    /// weights exceed the limit, newer damage fails the proof instead.
    pub(crate) fn load_within<S: HashSuite, B: Backend>(
        &self,
        bytes: usize,
    ) -> Result<LoadedModel<S, B>, ModelFolderError> {
        self.load_with_limits(bytes / 2, bytes / 2, &|_| ())
    }

    /// Like `Self::load_within`, with separate limits for the raw weights (in host memory) and
    /// for the tiles (in the backend's memory). Reports the reading progress in permille.
    ///
    /// # Errors
    /// As `Self::load_within`.
    pub fn load_with_limits<S: HashSuite, B: Backend>(
        &self,
        weights_bytes: usize,
        tiles_bytes: usize,
        progress: &dyn Fn(u32),
    ) -> Result<LoadedModel<S, B>, ModelFolderError> {
        self.load_with_check(CHECK_ALL, weights_bytes, tiles_bytes, progress)
    }

    /// Like [`Self::load_with_limits`], for a node, which proves only some of a model's layers and
    /// [does not read the others](StoredModel::check_on_demand).
    ///
    /// # Errors
    /// As `Self::load_within`.
    pub fn load_on_demand<S: HashSuite, B: Backend>(
        &self,
        weights_bytes: usize,
        tiles_bytes: usize,
        progress: &dyn Fn(u32),
    ) -> Result<LoadedModel<S, B>, ModelFolderError> {
        self.load_with_check(
            StoredModel::check_on_demand,
            weights_bytes,
            tiles_bytes,
            progress,
        )
    }

    fn load_with_check<S: HashSuite, B: Backend>(
        &self,
        check: WeightCheck,
        weights_bytes: usize,
        tiles_bytes: usize,
        progress: &dyn Fn(u32),
    ) -> Result<LoadedModel<S, B>, ModelFolderError> {
        self.check_suite::<S>()?;
        // Only a registration with hidden weights has an epoch.
        if self.registered.has_hidden_weights() {
            hidden::check_folder(&self.path, &self.registered)
                .map_err(|e| ModelFolderError::Hidden(e.to_string()))?;
        }
        let model = self.open_with_check(check, weights_bytes, progress)?;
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
        self.open_with_check(CHECK_ALL, weights_bytes, progress)
    }

    fn open_with_check(
        &self,
        check: WeightCheck,
        weights_bytes: usize,
        progress: &dyn Fn(u32),
    ) -> Result<StoredModel, ModelFolderError> {
        let weights_error = |source| ModelFolderError::Weights {
            path: self.path.clone(),
            source,
        };
        let mut model = StoredModel::open(&self.path, weights_bytes)
            .map_err(weights_error)?
            .with_check_record(self.check_record())
            .with_products(self.products());
        if *model.descriptor() != self.registered.descriptor {
            return Err(ModelFolderError::Mixed {
                path: self.path.clone(),
            });
        }
        if !self.is_partial() {
            let segments = model.segments().max(1);
            let permille = |segments_read: usize| {
                u32::try_from(1000 * segments_read / segments).unwrap_or(1000)
            };
            check(&mut model, &|segments_read| {
                progress(permille(segments_read))
            })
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
                _ if registered.has_hidden_weights() => {
                    hidden::rebuild_group(&cpu, self, model, group)
                }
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
    use crate::proving::hidden::{LINKED_FILE, PROOFS_FILE};
    use obelysk_model::store::segment_file;
    use obelysk_net::models::{COMMITTED_SUFFIX, COUNT_FILES, ModelFile, key_file};
    use obelysk_wire::BlobRef;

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
        assert_eq!(super::REGISTERED_FILE, obelysk_net::models::REGISTERED_FILE);
        let key = ModelFile {
            name: key_file(7),
            blob: BlobRef::of(&[]),
        };
        assert_eq!((key.segment(), key.owner()), (None, Some(7)));
    }
}
