//! Fetches a hub repository: lists its files, reuses those in the local Hugging Face cache, and
//! downloads the rest.

use super::FileDigest;
use super::Progress;
use super::download::{DownloadRequest, download, partial_length, verify_and_move};
use super::error::{FetchError, io_error_at};
use super::files::{
    IndexFiles, MAX_INDEX_BYTES, list_model_files, prepare_path, read_prefix, select_files,
};
use super::hub::{FileMetadata, Hub, Listing};
use super::hub_cache::Snapshot;
use super::space;
use super::staging::Staging;
use crate::{ImportError, detect_wrong_format, read_config_and_tokenizer};
use std::collections::BTreeMap;
use std::path::Path;

/// Collects the model's files in `staging`, and returns the commit id and the files' digests.
///
/// # Errors
/// See [`FetchError`]. If the hub is unreachable, a complete model in the local Hugging Face cache
/// is used as it is.
pub fn fetch(
    hub: &Hub,
    repository: &str,
    revision: &str,
    staging: &Staging,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<(String, Vec<FileDigest>), FetchError> {
    let (listing, is_online) = match hub.list(repository, revision) {
        Ok(listing) => (listing, true),
        Err(network_error @ (FetchError::Network { .. } | FetchError::Interrupted { .. })) => (
            cached_listing(hub, repository, revision).ok_or(network_error)?,
            false,
        ),
        Err(error) => return Err(error),
    };
    let snapshot = hub
        .cache
        .as_deref()
        .and_then(|cache| Snapshot::find(cache, repository, &listing.commit));
    staging.prepare_for(Some(&format!("{repository}@{}", listing.commit)))?;
    let mut fetcher = RepositoryFetcher {
        hub,
        repository,
        listing: &listing,
        snapshot,
        is_online,
        staging,
        fetched_files: BTreeMap::new(),
    };
    let names: Vec<String> = listing.files.keys().cloned().collect();
    IndexFiles::file_names(&names).try_for_each(|name| fetcher.fetch_index_file(name))?;
    let label = format!("hf:{repository}");
    let mut selected = select_files(
        &label,
        &names,
        &IndexFiles::read(&names, staging.model_dir())?,
    )?;
    // Fetch the weights last, because the metadata files may show that the model is unusable.
    selected.sort_by_key(|name| is_weights(name));
    fetcher.fetch_files(&selected, progress)?;
    Ok((
        listing.commit.clone(),
        fetcher.fetched_files.into_values().collect(),
    ))
}

/// Builds a file listing for a revision from the local cache. Returns `None` unless the cache holds
/// a complete model.
fn cached_listing(hub: &Hub, repository: &str, revision: &str) -> Option<Listing> {
    let snapshot = Snapshot::find(hub.cache.as_deref()?, repository, revision)?;
    let published = |name: String| {
        let size = snapshot.file(&name)?.metadata().ok()?.len();
        let sha256 = snapshot.sha256(&name);
        Some((
            name,
            FileMetadata {
                size: Some(size),
                sha256,
            },
        ))
    };
    let files: BTreeMap<String, FileMetadata> = list_model_files(snapshot.folder())
        .ok()?
        .into_iter()
        .filter_map(published)
        .collect();
    let names: Vec<String> = files.keys().cloned().collect();
    select_files(
        repository,
        &names,
        &IndexFiles::read(&names, snapshot.folder()).ok()?,
    )
    .ok()?;
    Some(Listing {
        commit: snapshot.commit,
        files,
    })
}

pub(crate) fn is_weights(name: &str) -> bool {
    name.ends_with(".safetensors")
}

/// Checks that the metadata files in `folder` describe a model or an adapter that can be imported.
/// The weights need not be present.
pub(crate) fn check_importable(model: &str, folder: &Path) -> Result<(), FetchError> {
    let unusable = |source| FetchError::Unusable {
        model: model.to_owned(),
        source: Box::new(source),
    };
    for name in list_model_files(folder)?
        .iter()
        .filter(|name| name.ends_with(".json"))
    {
        let path = folder.join(name);
        if let Some(found) = detect_wrong_format(&read_prefix(&path, SNIFF_BYTES)?) {
            return Err(unusable(ImportError::Disguised {
                path: name.into(),
                found,
            }));
        }
    }
    if crate::adapter::is_adapter(folder) {
        let config = crate::adapter::AdapterConfig::read(&folder.join(crate::ADAPTER_FILE));
        return config.map(drop).map_err(unusable);
    }
    read_config_and_tokenizer(folder)
        .map(drop)
        .map_err(unusable)
}

/// Number of leading bytes that are read to recognise a `.json` file that is not JSON.
const SNIFF_BYTES: u64 = 512;

/// Collects the files of one commit in the staging folder, from an earlier run, the local cache or
/// the hub.
struct RepositoryFetcher<'a> {
    hub: &'a Hub,
    repository: &'a str,
    listing: &'a Listing,
    snapshot: Option<Snapshot>,
    /// Whether files that are not in the cache can be downloaded.
    is_online: bool,
    staging: &'a Staging,
    fetched_files: BTreeMap<String, FileDigest>,
}

impl RepositoryFetcher<'_> {
    /// Fetches all `names` into the staging folder.
    fn fetch_files(
        &mut self,
        names: &[String],
        progress: &mut dyn FnMut(Progress<'_>),
    ) -> Result<(), FetchError> {
        let size = |name: &String| {
            self.listing
                .files
                .get(name)
                .and_then(|p| p.size)
                .unwrap_or(0)
        };
        let total = names.iter().map(size).fold(0, u64::saturating_add);
        let sizes: Vec<u64> = names.iter().map(size).collect();
        let mut missing = Vec::new();
        let mut done = 0u64;
        for (name, size) in names.iter().zip(sizes) {
            progress(Progress {
                file: name,
                done,
                total,
            });
            if self.fetched_files.contains_key(name)
                || self.reuse_staged(name)?
                || self.reuse_cached(name)?
            {
                done = done.saturating_add(size);
            } else {
                missing.push(name);
            }
        }
        let mut remaining = 0u64;
        for name in &missing {
            let size = self.file_metadata(name).size.unwrap_or(0);
            remaining = remaining.saturating_add(
                size.saturating_sub(partial_length(&self.staging.partial_dir().join(name))?),
            );
        }
        space::ensure(self.staging.root(), remaining)?;
        let mut config_checked = false;
        for name in missing {
            if is_weights(name) && !std::mem::replace(&mut config_checked, true) {
                check_importable(&format!("hf:{}", self.repository), self.staging.model_dir())?;
            }
            let digest = self.download(name, &mut |bytes| {
                progress(Progress {
                    file: name,
                    done: done.saturating_add(bytes),
                    total,
                })
            })?;
            done = done.saturating_add(digest.size);
            self.fetched_files.insert(name.clone(), digest);
        }
        Ok(())
    }

    /// Fetches an index file, which determines the other files that are needed.
    fn fetch_index_file(&mut self, name: &str) -> Result<(), FetchError> {
        if self
            .file_metadata(name)
            .size
            .is_some_and(|size| size > MAX_INDEX_BYTES)
        {
            let reason = format!("{name} is larger than {MAX_INDEX_BYTES} bytes");
            return Err(FetchError::Hub {
                model: self.repository.to_owned(),
                reason,
            });
        }
        if !(self.reuse_staged(name)? || self.reuse_cached(name)?) {
            let digest = self.download(name, &mut |_| ())?;
            self.fetched_files.insert(name.to_owned(), digest);
        }
        Ok(())
    }

    fn file_metadata(&self, name: &str) -> FileMetadata {
        self.listing.files.get(name).cloned().unwrap_or_default()
    }

    fn download(
        &self,
        name: &str,
        on_progress: &mut dyn FnMut(u64),
    ) -> Result<FileDigest, FetchError> {
        let request = DownloadRequest {
            model: self.repository,
            commit: &self.listing.commit,
            name,
            published: self.file_metadata(name),
        };
        let partial_path = prepare_path(self.staging.partial_dir(), name)?;
        let dest = prepare_path(self.staging.model_dir(), name)?;
        download(self.hub, &request, &partial_path, &dest, on_progress)
    }

    /// Returns whether an earlier run finished downloading the file. The file is verified again.
    fn reuse_staged(&mut self, name: &str) -> Result<bool, FetchError> {
        let path = self.staging.model_dir().join(name);
        if path.is_file() {
            self.verify_or_remove(name, &path)
        } else {
            Ok(false)
        }
    }

    /// Takes the file from the local Hugging Face cache if it is there and valid, and returns
    /// whether it did.
    fn reuse_cached(&mut self, name: &str) -> Result<bool, FetchError> {
        let Some(cached_path) = self.snapshot.as_ref().and_then(|s| s.file(name)) else {
            return Ok(false);
        };
        let cached_path = std::fs::canonicalize(&cached_path).map_err(io_error_at(&cached_path))?;
        let size = cached_path
            .metadata()
            .map_err(io_error_at(&cached_path))?
            .len();
        if self
            .file_metadata(name)
            .size
            .is_some_and(|published| published != size)
        {
            return Ok(false);
        }
        // Any partial file from an interrupted run is no longer needed, and is replaced.
        let partial_path = prepare_path(self.staging.partial_dir(), name)?;
        let dest = prepare_path(self.staging.model_dir(), name)?;
        self.link_or_copy(&cached_path, &partial_path, size)?;
        let published = self.file_metadata(name);
        match verify_and_move(name, &published, &partial_path, &dest) {
            Ok(digest) => {
                self.fetched_files.insert(name.to_owned(), digest);
                Ok(true)
            }
            Err(FetchError::Checksum { .. }) if self.is_online => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Hard-links a weights file if possible, because weights are not edited in place. Otherwise
    /// copies the file.
    fn link_or_copy(
        &self,
        cached_path: &Path,
        partial_path: &Path,
        size: u64,
    ) -> Result<(), FetchError> {
        if partial_path.exists() {
            std::fs::remove_file(partial_path).map_err(io_error_at(partial_path))?;
        }
        if partial_path.extension().is_some_and(|e| e == "safetensors")
            && std::fs::hard_link(cached_path, partial_path).is_ok()
        {
            return Ok(());
        }
        space::ensure(self.staging.root(), size)?;
        std::fs::copy(cached_path, partial_path)
            .map_err(io_error_at(cached_path))
            .map(drop)
    }

    /// Returns whether the file at `path` matches the published size and digest, and removes it if
    /// not.
    fn verify_or_remove(&mut self, name: &str, path: &Path) -> Result<bool, FetchError> {
        let digest = super::digest(path, name)?;
        let published = self.file_metadata(name);
        let is_valid = published.size.is_none_or(|size| size == digest.size)
            && published.sha256.is_none_or(|sha| sha == digest.sha256);
        if is_valid {
            self.fetched_files.insert(name.to_owned(), digest);
        } else {
            std::fs::remove_file(path).map_err(io_error_at(path))?;
        }
        Ok(is_valid)
    }
}
