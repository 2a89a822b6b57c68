//! Manages the files of a downloaded model: locates and verifies them, and locally computes the
//! committed weights (the data from which the weights' Merkle commitment is opened).

use std::ops::Range;
use std::path::{Path, PathBuf};

use obelysk_model::check::Checker;
use obelysk_protocol::transcript::Poseidon252;
use obelysk_runtime::Error;
use obelysk_shard::prover::commitment::RegistrationError;
use obelysk_shard::registration::{Codewords, RegisterError, oracle_path, rebuild_tables};
use obelysk_wire::BlobRef;

use super::ungrouped::committed_file_bytes;
use obelysk_net::error::TransportError;
use obelysk_net::models::{ModelFile, ModelManifest};
use obelysk_net::trace::hex;
use obelysk_net::transport::outline_of_file;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::register::encoder::Encoder;

/// File name of the manifest in a model's folder. It is written last, so its presence means that
/// all shared files are there. No model has a file of this name.
const MANIFEST_FILE: &str = ".files";
/// Extension of files that are still being written.
const TEMPORARY_EXTENSION: &str = "new";

/// A model whose manifest and shared files (those that all segments need) are on disk.
pub(super) struct CachedModel {
    pub(super) folder: ModelFolder,
    pub(super) manifest: ModelManifest,
    /// The digest and length of the manifest.
    pub(super) manifest_blob: BlobRef,
    /// The segments of each layer group. It is empty for a registration without groups.
    pub(super) groups: Vec<Range<u32>>,
}

/// The file with a segment's committed weights.
pub(super) struct CommittedFile {
    pub(super) path: PathBuf,
    /// Size of the complete file.
    pub(super) bytes: u64,
}

impl CachedModel {
    /// Completes a folder that holds all shared files, by committing to the model's tables and
    /// writing its manifest. Deletes the folder if it does not hold the expected model.
    pub(super) fn finalise(
        encoder: &Encoder<'_>,
        path: &Path,
        model: &[u8; 32],
        manifest_bytes: &[u8],
    ) -> Result<Self, TransportError> {
        let opened = ModelFolder::open_any(path).map_err(|e| invalid_model(model, &e.to_string()));
        let result = opened.and_then(|folder| {
            if folder.id != *model {
                return Err(invalid_model(
                    model,
                    "its registration belongs to another model",
                ));
            }
            // Only a hash suite that commits to the lookup tables of functions has any tables to
            // compute.
            let commit_result = rebuild_tables::<Poseidon252, _>(
                encoder,
                &folder.registered,
                path,
                Codewords::Recomputed,
            );
            commit_result.map_err(|error| commit_error(path, model, error))?;
            write_atomically(&path.join(MANIFEST_FILE), manifest_bytes)?;
            Self::open(path)
        });
        if matches!(result, Err(TransportError::Model { .. })) {
            let _ = std::fs::remove_dir_all(path);
        }
        result
    }

    /// Opens a model folder that holds all shared files.
    pub(super) fn open(path: &Path) -> Result<Self, TransportError> {
        let manifest_bytes =
            std::fs::read(path.join(MANIFEST_FILE)).map_err(|e| disk_error(path, &e))?;
        let manifest = ModelManifest::parse(&manifest_bytes)
            .map_err(|e| invalid_model(&[0; 32], &e.to_string()))?;
        let folder = ModelFolder::open_any(path)
            .map_err(|e| invalid_model(&manifest.model, &e.to_string()))?;
        if folder.id != manifest.model {
            return Err(invalid_model(
                &manifest.model,
                "its registration belongs to another model",
            ));
        }
        // Run the checks that need no weights. The others were run when the model was registered.
        Checker::new(&folder.registered.descriptor)
            .map_err(|e| invalid_model(&manifest.model, &e.to_string()))?;
        let groups = folder.registered.groups();
        let ranges = groups.ranges().iter().filter(|_| groups.count() > 1);
        Ok(Self {
            groups: ranges
                .map(|group| group.start as u32..group.end as u32)
                .collect(),
            folder: folder.into_partial(),
            manifest,
            manifest_blob: BlobRef::of(&manifest_bytes),
        })
    }

    /// Returns the path and expected size of a segment's committed-weights file.
    pub(super) fn committed_file(&self, segment: u32, codewords: Codewords) -> CommittedFile {
        let registered = &self.folder.registered;
        // A group's tree takes the place of this file.
        let bytes = if self.groups.is_empty() {
            committed_file_bytes(registered, codewords, segment as usize)
        } else {
            0
        };
        CommittedFile {
            path: oracle_path(&self.folder.path, segment as usize),
            bytes,
        }
    }

    /// Returns the size of all of a segment's files, if the model has that segment.
    pub(super) fn segment_bytes(&self, segment: u32, codewords: Codewords) -> Option<u64> {
        let weights = self.manifest.weights(segment)?;
        let tree_bytes = self
            .group_starting_at(segment)
            .map_or(0, |_| self.tree_bytes());
        let committed_bytes = self.committed_file(segment, codewords).bytes + tree_bytes;
        let downloads = self.manifest.companions(segment).chain([weights]);
        Some(downloads.fold(committed_bytes, |sum, file| {
            sum.saturating_add(file.blob.length)
        }))
    }

    /// Returns the paths of all of a segment's files, starting with its weights.
    pub(super) fn segment_paths(
        &self,
        weights: &ModelFile,
        segment: u32,
    ) -> impl Iterator<Item = PathBuf> {
        let folder = &self.folder.path;
        let companions = self.manifest.companions(segment);
        [
            folder.join(&weights.name),
            oracle_path(folder, segment as usize),
        ]
        .into_iter()
        .chain(companions.map(|file| folder.join(&file.name)))
        .chain(
            self.group_starting_at(segment)
                .map(|group| self.tree_path(group)),
        )
    }

    /// Returns whether both files of a segment exist with the expected sizes.
    pub(super) fn is_complete(
        &self,
        weights: &ModelFile,
        segment: u32,
        codewords: Codewords,
    ) -> bool {
        let CommittedFile { path, bytes } = self.committed_file(segment, codewords);
        let length = |path: &Path| std::fs::metadata(path).map_or(0, |metadata| metadata.len());
        length(&self.folder.path.join(&weights.name)) == weights.blob.length
            && length(&path) == bytes
    }
}

/// Blames a failed commitment on the disk, on the GPU, or else on the model. Only the last makes
/// the cache delete a download.
pub(super) fn commit_error(path: &Path, model: &[u8; 32], error: Error) -> TransportError {
    match error {
        Error::Commit(RegisterError::Oracle {
            source: RegistrationError::Io(error),
            ..
        }) => disk_error(path, &error),
        Error::GpuFailed(error) => TransportError::Refused {
            reason: format!("this node may use only its GPU, which cannot load the model: {error}"),
            retry: true,
        },
        other => invalid_model(model, &other.to_string()),
    }
}

/// Deletes a weights file if the error shows that it does not match the registration.
pub(super) fn remove_if_invalid(weights: &Path, error: &TransportError) {
    if matches!(error, TransportError::Model { .. }) {
        let _ = std::fs::remove_file(weights);
    }
}

/// Returns the size of the files that all segments share, including the manifest.
pub(super) fn shared_file_bytes(manifest: &ModelManifest) -> u64 {
    manifest
        .common()
        .map(|file| file.blob.length)
        .fold(manifest.encode().len() as u64, u64::saturating_add)
}

/// Returns whether a file has the expected content. Reads the whole file, because it may have been
/// corrupted on disk.
pub(super) async fn file_matches(path: &Path, blob: BlobRef) -> bool {
    let path = path.to_owned();
    let check = tokio::task::spawn_blocking(move || {
        std::fs::metadata(&path).is_ok_and(|metadata| metadata.len() == blob.length)
            && outline_of_file(&path).is_ok_and(|outline| outline.blob() == blob)
    });
    check.await.unwrap_or(false)
}

/// Writes a file atomically. Unlike `obelysk_files::replace`, it gives the temporary file a name
/// that [`remove_temporary_files`] finds after a crash.
pub(super) fn write_atomically(target: &Path, bytes: &[u8]) -> Result<(), TransportError> {
    use std::io::Write as _;
    let temporary = target.with_extension(TEMPORARY_EXTENSION);
    let written = std::fs::File::create(&temporary)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));
    let moved = written.and_then(|()| obelysk_files::rename(&temporary, target));
    moved.map_err(|e| {
        let _ = std::fs::remove_file(&temporary);
        disk_error(target, &e)
    })
}

/// Creates a folder that only its owner can read, because downloads may include hidden weights and
/// their keys.
pub(super) fn create_private_folder(path: &Path) -> Result<(), TransportError> {
    let mut builder = std::fs::DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
    builder
        .recursive(true)
        .create(path)
        .map_err(|e| disk_error(path, &e))
}

/// Returns the folder name of a downloaded model, which is derived from its id.
pub(super) fn folder_name(model: &[u8; 32]) -> String {
    format!("id-{}", hex(&model[..16]))
}

/// Removes the temporary files left by a process that exited while writing.
pub(super) fn remove_temporary_files(folder: &Path) {
    let files = std::fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path());
    files
        .filter(|path| {
            path.extension()
                .is_some_and(|extension| extension == TEMPORARY_EXTENSION)
        })
        .for_each(|path| drop(std::fs::remove_file(path)));
}

/// Lists the model folders in the cache, including incomplete ones.
pub(super) fn model_folders(cache_folder: &Path) -> impl Iterator<Item = PathBuf> {
    let is_model_folder = |path: &PathBuf| {
        path.file_name()
            .and_then(|name| name.to_str())
            .is_some_and(|name| name.starts_with("id-"))
    };
    std::fs::read_dir(cache_folder)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .filter(is_model_folder)
}

/// Returns the total size of a folder's direct entries.
pub(super) fn folder_bytes(folder: &Path) -> u64 {
    let files = std::fs::read_dir(folder).into_iter().flatten().flatten();
    files
        .filter_map(|file| file.metadata().ok())
        .map(|metadata| metadata.len())
        .sum()
}

pub(super) fn disk_error(path: &Path, cause: &std::io::Error) -> TransportError {
    TransportError::Disk {
        path: path.to_owned(),
        cause: cause.to_string(),
    }
}

pub(super) fn invalid_model(model: &[u8; 32], cause: &str) -> TransportError {
    TransportError::Model {
        model: hex(model),
        cause: cause.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_cuda::DeviceError;

    #[test]
    fn a_download_is_deleted_for_a_wrong_root_but_not_for_a_faulty_gpu() {
        let faulty_gpu = Error::GpuFailed(DeviceError::Differs {
            name: "GPU".to_owned(),
            what: "a tree",
        });
        let wrong_root = RegisterError::Weights { segment: 1 }.into();
        let weights = tempfile::NamedTempFile::new().unwrap();
        let path = weights.path();
        for (error, is_kept) in [(faulty_gpu, true), (wrong_root, false)] {
            remove_if_invalid(path, &commit_error(path, &[0; 32], error));
            assert_eq!(path.exists(), is_kept);
        }
    }
}
