//! Locates a remote checkpoint, pins one version of it, and creates the download links through
//! which other machines can read it.

use super::range::{Link, Links, Probe, RemoteFile};
use super::{HEADER_LENGTH_BYTES, RemoteError, WeightsFile};
use crate::fetch::download::{DownloadRequest, download};
use crate::fetch::error::io_error_at;
use crate::fetch::files::{
    CONFIG, INDEX, IndexFiles, METADATA_FILES, SINGLE_WEIGHTS_FILE, prepare_path, select_files,
    shard_names,
};
use crate::fetch::hub::is_below;
use crate::fetch::repository::{check_importable, is_weights};
use crate::fetch::{FetchError, Hub};
use crate::{ADAPTER_FILE, ADAPTER_HINT, ByteSource, ImportError};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::Read as _;
use std::ops::Range;
use std::path::Path;
use ureq::http::Uri;

/// Maximum size of a file other than weights. Published tokenizers reach 40 MiB.
const MAX_METADATA_BYTES: u64 = 256 << 20;
/// Calibration and evaluation texts that replace the built-in ones. As in single-machine
/// registration, they are used from a folder but not from the hub.
const SAMPLE_TEXT_FILES: [&str; 2] = ["calibration.txt", "eval.txt"];
/// Maximum size of a safetensors header. The headers of published models stay below 1 MiB.
const MAX_HEADER_BYTES: u64 = 16 << 20;

/// Maps a file name to its URL.
type UrlResolver = Box<dyn Fn(&str) -> Result<String, RemoteError> + Send + Sync>;

/// A checkpoint on a server.
pub struct Origin {
    hub: Hub,
    label: String,
    kind: OriginKind,
}

enum OriginKind {
    Hub {
        repository: String,
        revision: String,
        share_token: bool,
    },
    Folder(UrlResolver),
}

/// The way in which other machines access a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// Through the same URL as this machine, without a token.
    Direct,
    /// Through the signed link to which the hub redirects a request that has the token.
    Redirect,
    /// Through the hub's URL, with the token.
    Token,
}

/// A remote checkpoint that is pinned to one version.
pub struct PinnedCheckpoint {
    origin: Origin,
    access: Access,
    files: Vec<WeightsFile>,
    /// The `ETag` or date of each weights file in a folder. On the hub, the commit in the URL fixes
    /// the version.
    versions: BTreeMap<String, String>,
}

impl Origin {
    /// Creates the origin for a hub repository at a branch, tag or commit. Links contain the hub's
    /// token only if `share_token` is set and the hub signs no usable links.
    #[must_use]
    pub fn hub(hub: Hub, repository: &str, revision: Option<&str>, share_token: bool) -> Self {
        let revision = revision.unwrap_or("main").to_owned();
        let kind = OriginKind::Hub {
            repository: repository.to_owned(),
            revision,
            share_token,
        };
        Self {
            hub,
            label: format!("hf:{repository}"),
            kind,
        }
    }

    /// Creates the origin for a folder on a web server. `hub` supplies the HTTP client; its token
    /// is not used.
    ///
    /// # Errors
    /// Returns [`RemoteError::Address`] if the URL is invalid.
    pub fn web(hub: Hub, url: &str) -> Result<Self, RemoteError> {
        let parsed: Uri = url.parse().map_err(|_| RemoteError::Address)?;
        let has_host = parsed
            .authority()
            .is_some_and(|host| !host.as_str().contains('@'));
        if !matches!(parsed.scheme_str(), Some("http" | "https"))
            || !has_host
            || url.contains(['?', '#'])
        {
            return Err(RemoteError::Address);
        }
        let base = url.trim_end_matches('/').to_owned();
        Ok(Self::signed(hub, base.clone(), move |name| {
            Ok::<_, Infallible>(format!("{base}/{name}"))
        }))
    }

    /// Creates the origin for a folder whose file URLs come from `url_of`, such as presigned links
    /// into a bucket.
    #[must_use]
    pub fn signed<E: std::fmt::Display>(
        hub: Hub,
        label: String,
        url_of: impl Fn(&str) -> Result<String, E> + Send + Sync + 'static,
    ) -> Self {
        let resolve = move |name: &str| {
            url_of(name).map_err(|error| RemoteError::Link {
                file: name.to_owned(),
                reason: error.to_string(),
            })
        };
        Self {
            hub,
            label,
            kind: OriginKind::Folder(Box::new(resolve)),
        }
    }

    /// Downloads everything except the weights into the empty `folder`, reads the headers of the
    /// weights files, and pins their version.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read or used, or if the server cannot serve byte ranges of
    /// a fixed version.
    pub fn pin(mut self, folder: &Path) -> Result<PinnedCheckpoint, RemoteError> {
        let weights = match &mut self.kind {
            OriginKind::Hub {
                repository,
                revision,
                ..
            } => {
                let weights = download_from_hub(&self.hub, repository, revision, folder)?;
                self.label = format!("hf:{repository}@{revision}");
                weights
            }
            OriginKind::Folder(_) => self.download_from_folder(folder)?,
        };
        check_importable(&self.label, folder)?;
        let first_file = weights
            .keys()
            .next()
            .ok_or_else(|| FetchError::NoModel(self.label.clone()))?;
        let access = self.choose_access(first_file)?;
        let mut pinned = PinnedCheckpoint {
            origin: self,
            access,
            files: Vec::new(),
            versions: BTreeMap::new(),
        };
        for (name, sha256) in weights {
            pinned.add_file(name, sha256)?;
        }
        Ok(pinned)
    }

    /// Downloads the metadata files and returns the names of the weights files. A web server has no
    /// listing, so every file that a checkpoint can have is requested.
    fn download_from_folder(
        &self,
        folder: &Path,
    ) -> Result<BTreeMap<String, Option<String>>, RemoteError> {
        let mut names = Vec::new();
        for name in METADATA_FILES
            .into_iter()
            .chain(SAMPLE_TEXT_FILES)
            .chain([ADAPTER_FILE])
        {
            let link = self.link(name, Access::Direct)?;
            let contents = RemoteFile {
                hub: &self.hub,
                name,
                link: &link,
            }
            .read_small(MAX_METADATA_BYTES);
            let contents = match contents {
                // An adapter needs no `config.json`.
                Err(RemoteError::Denied { .. })
                    if name == CONFIG && self.probe(ADAPTER_FILE, Access::Direct).is_ok() =>
                {
                    return Err(adapter_error(&self.label).into());
                }
                contents if name == CONFIG => Some(contents?),
                contents => none_if_absent(contents)?,
            };
            if let Some(bytes) = contents {
                if name == ADAPTER_FILE {
                    return Err(adapter_error(&self.label).into());
                }
                std::fs::write(prepare_path(folder, name)?, bytes).map_err(io_error_at(folder))?;
                names.push(name.to_owned());
            }
        }
        let index_files = IndexFiles::read(&names, folder)?;
        if none_if_absent(self.probe(SINGLE_WEIGHTS_FILE, Access::Direct))?.is_some() {
            names.push(SINGLE_WEIGHTS_FILE.to_owned());
        } else if let Some(index) = &index_files.index {
            names.extend(shard_names(&self.label, index)?);
        }
        let selected = select_files(&self.label, &names, &index_files)?;
        Ok(selected
            .into_iter()
            .filter(|name| is_weights(name))
            .map(|name| (name, None))
            .collect())
    }

    /// Returns the best kind of access that works for the file `name`. Anonymous access comes after
    /// the kinds that use the token, even for public weights, because the hub limits anonymous
    /// requests per address and every range is a request.
    fn choose_access(&self, name: &str) -> Result<Access, RemoteError> {
        let OriginKind::Hub { share_token, .. } = &self.kind else {
            return Ok(Access::Direct);
        };
        if self.hub.token().is_none() {
            return Ok(Access::Direct);
        }
        let is_signed = match self.link(name, Access::Redirect) {
            Ok(link) => !is_below(&link.url, &self.hub.endpoint) || link.url.contains('?'),
            Err(RemoteError::Denied { .. }) => false,
            Err(error) => return Err(error),
        };
        let candidates = [
            is_signed.then_some(Access::Redirect),
            share_token.then_some(Access::Token),
            Some(Access::Direct),
            // A redirect within the hub may give access although it shows no signature.
            (!is_signed).then_some(Access::Redirect),
        ];
        for access in candidates.into_iter().flatten() {
            match self.probe(name, access) {
                Ok(_) => return Ok(access),
                Err(RemoteError::Denied { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        self.probe(name, Access::Token)?;
        if *share_token {
            Ok(Access::Token)
        } else {
            Err(RemoteError::NeedsToken {
                file: name.to_owned(),
            })
        }
    }

    fn probe(&self, name: &str, access: Access) -> Result<Probe, RemoteError> {
        RemoteFile {
            hub: &self.hub,
            name,
            link: &self.link(name, access)?,
        }
        .probe()
    }

    /// Creates the download link for the file `name` with the given kind of access.
    fn link(&self, name: &str, access: Access) -> Result<Link, RemoteError> {
        let url = match &self.kind {
            OriginKind::Hub {
                repository,
                revision,
                ..
            } => self.hub.file_url(repository, revision, name),
            OriginKind::Folder(url_of) => url_of(name)?,
        };
        if access == Access::Direct {
            return Ok(Link::public(url));
        }
        let with_token = Link {
            url,
            bearer: self.hub.token().map(str::to_owned),
            version: None,
        };
        if access == Access::Token {
            return Ok(with_token);
        }
        RemoteFile {
            hub: &self.hub,
            name,
            link: &with_token,
        }
        .redirect_target()
        .map(Link::public)
    }
}

/// Refuses an adapter, because nodes read the byte ranges of one checkpoint only.
fn adapter_error(model: &str) -> FetchError {
    FetchError::OtherWeights {
        model: model.to_owned(),
        found: ADAPTER_HINT.to_owned(),
    }
}

/// Downloads the metadata files and replaces `revision` with its commit id. Returns the names of
/// the weights files, each with the SHA-256 that the hub states.
fn download_from_hub(
    hub: &Hub,
    repository: &str,
    revision: &mut String,
    folder: &Path,
) -> Result<BTreeMap<String, Option<String>>, FetchError> {
    let listing = hub.list(repository, revision)?;
    revision.clone_from(&listing.commit);
    let published = |name: &str| listing.files.get(name).cloned().unwrap_or_default();
    let fetch = |name: &str| {
        let request = DownloadRequest {
            model: repository,
            commit: &listing.commit,
            name,
            published: published(name),
        };
        if request
            .published
            .size
            .is_some_and(|size| size > MAX_METADATA_BYTES)
        {
            let reason = format!("{name} is larger than {MAX_METADATA_BYTES} bytes");
            return Err(FetchError::Hub {
                model: repository.to_owned(),
                reason,
            });
        }
        download(
            hub,
            &request,
            &folder.join(".part"),
            &prepare_path(folder, name)?,
            &mut |_| (),
        )
        .map(drop)
    };
    if listing.files.contains_key(ADAPTER_FILE) {
        return Err(adapter_error(&format!("hf:{repository}")));
    }
    let names: Vec<String> = listing.files.keys().cloned().collect();
    IndexFiles::file_names(&names).try_for_each(fetch)?;
    let selected = select_files(
        &format!("hf:{repository}"),
        &names,
        &IndexFiles::read(&names, folder)?,
    )?;
    let (weights, metadata_files): (Vec<String>, Vec<String>) =
        selected.into_iter().partition(|name| is_weights(name));
    metadata_files
        .iter()
        .filter(|name| *name != INDEX)
        .try_for_each(|name| fetch(name))?;
    Ok(weights
        .into_iter()
        .map(|name| (name.clone(), published(&name).sha256))
        .collect())
}

/// Maps the error for a missing file to `None`. A bucket that does not allow listing returns 403
/// for a missing file.
fn none_if_absent<T>(result: Result<T, RemoteError>) -> Result<Option<T>, RemoteError> {
    match result {
        Err(RemoteError::Denied {
            status: 403 | 404, ..
        }) => Ok(None),
        other => other.map(Some),
    }
}

impl PinnedCheckpoint {
    /// Pins the version of a weights file, then reads and validates its safetensors header.
    fn add_file(&mut self, name: String, sha256: Option<String>) -> Result<(), RemoteError> {
        let hub = &self.origin.hub;
        let mut link = self.origin.link(&name, self.access)?;
        let Probe { size, version } = RemoteFile {
            hub,
            name: &name,
            link: &link,
        }
        .probe()?;
        if let OriginKind::Folder(_) = self.origin.kind {
            let version = version.ok_or_else(|| RemoteError::NoVersion { file: name.clone() })?;
            self.versions.insert(name.clone(), version.clone());
            link.version = Some(version);
        }
        let remote = RemoteFile {
            hub,
            name: &name,
            link: &link,
        };
        let invalid = |reason: String| ImportError::Safetensors {
            path: name.clone().into(),
            reason,
        };
        let start = remote.read_to_vec(size, 0..HEADER_LENGTH_BYTES.min(size))?;
        let length = start.first_chunk().copied().map(u64::from_le_bytes);
        let length =
            length.filter(|length| *length <= MAX_HEADER_BYTES.min(size - HEADER_LENGTH_BYTES));
        let length = length.ok_or_else(|| {
            invalid(format!(
                "a file of {size} bytes does not begin with a header"
            ))
        })?;
        let header = remote.read_to_vec(size, HEADER_LENGTH_BYTES..HEADER_LENGTH_BYTES + length)?;
        let header =
            String::from_utf8(header).map_err(|_| invalid("its header is not UTF-8".to_owned()))?;
        let file = WeightsFile {
            name,
            size,
            header,
            sha256,
        };
        file.tensors()?;
        self.files.push(file);
        Ok(())
    }

    /// Returns a human-readable name of the source. For the hub it includes the commit, and can be
    /// passed as a source again.
    #[must_use]
    pub fn label(&self) -> &str {
        &self.origin.label
    }

    /// Returns the weights files, sorted by name.
    #[must_use]
    pub fn files(&self) -> &[WeightsFile] {
        &self.files
    }

    /// Returns a string that changes whenever the content of `file` changes.
    #[must_use]
    pub fn version(&self, file: &WeightsFile) -> String {
        let version = self.versions.get(&file.name).map_or("", String::as_str);
        file.sha256
            .clone()
            .unwrap_or_else(|| format!("{} {version}", self.label()))
    }

    /// Returns whether [`Self::links`] contain the hub's access token.
    #[must_use]
    pub fn shares_token(&self) -> bool {
        self.access == Access::Token
    }

    /// Returns whether [`Self::links`] are links that the hub signed for the holder of the token.
    #[must_use]
    pub fn shares_signed_links(&self) -> bool {
        self.access == Access::Redirect
    }

    /// Returns links to the weights files for other machines. Signed links expire, so each call
    /// creates new ones.
    ///
    /// # Errors
    /// Fails if the hub or the signer rejects the request.
    pub fn links(&self) -> Result<Links, RemoteError> {
        self.files
            .iter()
            .map(|file| Ok((file.name.clone(), self.link(file)?)))
            .collect()
    }

    fn link(&self, file: &WeightsFile) -> Result<Link, RemoteError> {
        Ok(Link {
            version: self.versions.get(&file.name).cloned(),
            ..self.origin.link(&file.name, self.access)?
        })
    }

    fn read(&self, file: &WeightsFile, range: Range<u64>) -> Result<Vec<u8>, RemoteError> {
        RemoteFile {
            hub: &self.origin.hub,
            name: &file.name,
            link: &self.link(file)?,
        }
        .read_to_vec(file.size, range)
    }

    /// Checks that the server still has every weights file in the pinned version and size, and
    /// still serves ranges.
    ///
    /// # Errors
    /// Returns [`RemoteError::Changed`], [`RemoteError::NoRanges`] or a request error.
    pub fn check_unchanged(&self) -> Result<(), RemoteError> {
        self.files
            .iter()
            .try_for_each(|file| match self.read(file, 0..1) {
                Err(RemoteError::Denied { status: 404, file }) => Err(RemoteError::Changed {
                    file,
                    evidence: format!("{} no longer has it", self.label()),
                }),
                read => read.map(drop),
            })
    }
}

/// Serves headers from memory. Every other read is a separate HTTP request, so this is suitable for
/// checking names and shapes, but not for computing.
impl ByteSource for PinnedCheckpoint {
    fn read_at(&self, name: &str, offset: u64, out: &mut [u8]) -> std::io::Result<()> {
        let file = self
            .files
            .iter()
            .find(|file| file.name == name)
            .ok_or(std::io::ErrorKind::NotFound)?;
        if !file.read_header_at(offset, out) {
            let range = offset..offset.saturating_add(out.len() as u64);
            self.read(file, range)
                .map_err(std::io::Error::other)?
                .as_slice()
                .read_exact(out)?;
        }
        Ok(())
    }
}
