//! Where a remote checkpoint is, which version of it is meant, and the links by which other machines can read it.

use super::range::{Link, Links, Probe, RemoteFile};
use super::{LENGTH_BYTES, RemoteError, WeightsFile};
use crate::fetch::download::{Wanted, download};
use crate::fetch::error::at;
use crate::fetch::files::{CONFIG, Described, INDEX, SMALL, WHOLE, selection, shards, target};
use crate::fetch::repository::{is_weights, settle_for};
use crate::fetch::{FetchError, Hub};
use crate::import::{ADAPTER_FILE, ByteSource, ImportError};
use std::collections::BTreeMap;
use std::io::Read as _;
use std::ops::Range;
use std::path::Path;
use ureq::http::Uri;

/// Largest file other than weights: published tokenizers reach 40 MiB.
const MAX_SMALL_BYTES: u64 = 256 << 20;
/// Texts beside a checkpoint that replace the built-in ones. As on one machine, they count in a folder but not on the hub.
const TEXTS: [&str; 2] = ["calibration.txt", "eval.txt"];
/// Largest safetensors header: those of published models stay below 1 MiB.
const MAX_HEADER_BYTES: u64 = 16 << 20;

/// Gives the URL of a file by its name, or cause and remedy.
type UrlOf = Box<dyn Fn(&str) -> Result<String, String> + Send + Sync>;

/// A checkpoint on a server.
pub struct Origin {
    hub: Hub,
    label: String,
    kind: Kind,
}

enum Kind {
    Hub { repository: String, revision: String, share_token: bool },
    Folder(UrlOf),
}

/// How other machines get access to a checkpoint.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// By the URL that this machine uses, without a token.
    Direct,
    /// By the signed link to which the hub redirects a holder of the token.
    Redirect,
    /// By the hub's URL and the token.
    Token,
}

/// One version of a checkpoint.
pub struct Pinned {
    origin: Origin,
    access: Access,
    files: Vec<WeightsFile>,
    /// The `ETag` or date of each weights file in a folder. On the hub, the commit in the URL fixes the version.
    versions: BTreeMap<String, String>,
}

impl Origin {
    /// A repository of the hub, at a branch, tag or commit. Links contain the hub's token only if `share_token` is set and nothing
    /// else gives access.
    #[must_use]
    pub fn hub(hub: Hub, repository: &str, revision: Option<&str>, share_token: bool) -> Self {
        let revision = revision.unwrap_or("main").to_owned();
        let kind = Kind::Hub { repository: repository.to_owned(), revision, share_token };
        Self { hub, label: format!("hf:{repository}"), kind }
    }

    /// A folder on a web server. `hub` supplies the HTTP client; its token is not used.
    ///
    /// # Errors
    /// [`RemoteError::Address`].
    pub fn web(hub: Hub, url: &str) -> Result<Self, RemoteError> {
        let parsed: Uri = url.parse().map_err(|_| RemoteError::Address)?;
        let has_host = parsed.authority().is_some_and(|host| !host.as_str().contains('@'));
        if !matches!(parsed.scheme_str(), Some("http" | "https")) || !has_host || url.contains(['?', '#']) {
            return Err(RemoteError::Address);
        }
        let base = url.trim_end_matches('/').to_owned();
        Ok(Self::signed(hub, base.clone(), move |name| Ok(format!("{base}/{name}"))))
    }

    /// A folder whose files have the URLs that `url_of` gives for their names, such as presigned links into a bucket.
    #[must_use]
    pub fn signed(hub: Hub, label: String, url_of: impl Fn(&str) -> Result<String, String> + Send + Sync + 'static) -> Self {
        Self { hub, label, kind: Kind::Folder(Box::new(url_of)) }
    }

    /// Downloads everything but the weights into the empty `folder`, reads the headers of the weights, and fixes their version.
    ///
    /// # Errors
    /// A checkpoint that cannot be read or used, and a server that cannot serve ranges of one version.
    pub fn pin(mut self, folder: &Path) -> Result<Pinned, RemoteError> {
        let weights = match &mut self.kind {
            Kind::Hub { repository, revision, .. } => {
                let weights = download_from_hub(&self.hub, repository, revision, folder)?;
                self.label = format!("hf:{repository}@{revision}");
                weights
            }
            Kind::Folder(_) => self.download_from_folder(folder)?,
        };
        settle_for(&self.label, folder)?;
        let first = weights.keys().next().ok_or_else(|| FetchError::NoModel(self.label.clone()))?;
        let access = self.choose_access(first)?;
        let mut pinned = Pinned { origin: self, access, files: Vec::new(), versions: BTreeMap::new() };
        for (name, sha256) in weights {
            pinned.add(name, sha256)?;
        }
        Ok(pinned)
    }

    /// Returns the names of the weights files. A web server has no listing, so each file that a checkpoint can have is requested.
    fn download_from_folder(&self, folder: &Path) -> Result<BTreeMap<String, Option<String>>, RemoteError> {
        let mut names = Vec::new();
        for name in SMALL.into_iter().chain(TEXTS).chain([ADAPTER_FILE]) {
            let link = self.link(name, Access::Direct)?;
            let found = RemoteFile { hub: &self.hub, name, link: &link }.read_small(MAX_SMALL_BYTES);
            let found = if name == CONFIG { Some(found?) } else { unless_absent(found)? };
            if let Some(bytes) = found {
                std::fs::write(target(folder, name)?, bytes).map_err(at(folder))?;
                names.push(name.to_owned());
            }
        }
        let described = Described::read(&names, folder)?;
        if unless_absent(self.probe(WHOLE, Access::Direct))?.is_some() {
            names.push(WHOLE.to_owned());
        } else if let Some(index) = &described.index {
            names.extend(shards(&self.label, index)?);
        }
        let chosen = selection(&self.label, &names, &described)?;
        Ok(chosen.into_iter().filter(|name| is_weights(name)).map(|name| (name, None)).collect())
    }

    /// The way of access that gives other machines the least, and that works for the file `name`.
    fn choose_access(&self, name: &str) -> Result<Access, RemoteError> {
        let Kind::Hub { share_token, .. } = &self.kind else { return Ok(Access::Direct) };
        if self.hub.token().is_none() {
            return Ok(Access::Direct);
        }
        for access in [Access::Direct, Access::Redirect] {
            match self.probe(name, access) {
                Ok(_) => return Ok(access),
                Err(RemoteError::Denied { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        self.probe(name, Access::Token)?;
        if *share_token { Ok(Access::Token) } else { Err(RemoteError::NeedsToken { file: name.to_owned() }) }
    }

    fn probe(&self, name: &str, access: Access) -> Result<Probe, RemoteError> {
        RemoteFile { hub: &self.hub, name, link: &self.link(name, access)? }.probe()
    }

    fn link(&self, name: &str, access: Access) -> Result<Link, RemoteError> {
        let url = match &self.kind {
            Kind::Hub { repository, revision, .. } => self.hub.address(repository, revision, name),
            Kind::Folder(url_of) => url_of(name).map_err(|reason| RemoteError::Link { file: name.to_owned(), reason })?,
        };
        if access == Access::Direct {
            return Ok(Link::public(url));
        }
        let with_token = Link { url, bearer: self.hub.token().map(str::to_owned), version: None };
        if access == Access::Token {
            return Ok(with_token);
        }
        RemoteFile { hub: &self.hub, name, link: &with_token }.redirect_target().map(Link::public)
    }
}

/// Replaces `revision` by its commit. Returns the names of the weights files, with the SHA-256 that the hub states.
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
        let wanted = Wanted { model: repository, commit: &listing.commit, name, published: published(name) };
        if wanted.published.size.is_some_and(|size| size > MAX_SMALL_BYTES) {
            let reason = format!("{name} is larger than {MAX_SMALL_BYTES} bytes");
            return Err(FetchError::Hub { model: repository.to_owned(), reason });
        }
        download(hub, &wanted, &folder.join(".part"), &target(folder, name)?, &mut |_| ()).map(drop)
    };
    let names: Vec<String> = listing.files.keys().cloned().collect();
    Described::files(&names).try_for_each(fetch)?;
    let chosen = selection(&format!("hf:{repository}"), &names, &Described::read(&names, folder)?)?;
    let (weights, small): (Vec<String>, Vec<String>) = chosen.into_iter().partition(|name| is_weights(name));
    small.iter().filter(|name| *name != INDEX).try_for_each(|name| fetch(name))?;
    Ok(weights.into_iter().map(|name| (name.clone(), published(&name).sha256)).collect())
}

/// `None` for a file that is not there. A bucket that may not be listed answers 403 for such a file.
fn unless_absent<T>(result: Result<T, RemoteError>) -> Result<Option<T>, RemoteError> {
    match result {
        Err(RemoteError::Denied { status: 403 | 404, .. }) => Ok(None),
        other => other.map(Some),
    }
}

impl Pinned {
    fn add(&mut self, name: String, sha256: Option<String>) -> Result<(), RemoteError> {
        let hub = &self.origin.hub;
        let mut link = self.origin.link(&name, self.access)?;
        let Probe { size, version } = RemoteFile { hub, name: &name, link: &link }.probe()?;
        if let Kind::Folder(_) = self.origin.kind {
            let version = version.ok_or_else(|| RemoteError::NoVersion { file: name.clone() })?;
            self.versions.insert(name.clone(), version.clone());
            link.version = Some(version);
        }
        let remote = RemoteFile { hub, name: &name, link: &link };
        let invalid = |reason: String| ImportError::Safetensors { path: name.clone().into(), reason };
        let start = remote.read_to_vec(size, 0..LENGTH_BYTES.min(size))?;
        let length = start.first_chunk().copied().map(u64::from_le_bytes);
        let length = length.filter(|length| *length <= MAX_HEADER_BYTES.min(size - LENGTH_BYTES));
        let length = length.ok_or_else(|| invalid(format!("a file of {size} bytes does not begin with a header")))?;
        let header = remote.read_to_vec(size, LENGTH_BYTES..LENGTH_BYTES + length)?;
        let header = String::from_utf8(header).map_err(|_| invalid("its header is not UTF-8".to_owned()))?;
        let file = WeightsFile { name, size, header, sha256 };
        file.tensors()?;
        self.files.push(file);
        Ok(())
    }

    /// The source, for people. That of the hub names the commit, and can be given as a source again.
    #[must_use]
    pub fn label(&self) -> &str {
        &self.origin.label
    }

    /// The weights files, sorted by name.
    #[must_use]
    pub fn files(&self) -> &[WeightsFile] {
        &self.files
    }

    /// A text that changes whenever the content of `file` does.
    #[must_use]
    pub fn version(&self, file: &WeightsFile) -> String {
        let version = self.versions.get(&file.name).map_or("", String::as_str);
        file.sha256.clone().unwrap_or_else(|| format!("{} {version}", self.label()))
    }

    /// Whether [`Self::links`] contain the hub's access token.
    #[must_use]
    pub fn shares_token(&self) -> bool {
        self.access == Access::Token
    }

    /// Whether [`Self::links`] are links that the hub signed for the holder of the token.
    #[must_use]
    pub fn shares_signed_links(&self) -> bool {
        self.access == Access::Redirect
    }

    /// Links to the weights files, for other machines. Signed links expire, so they are made anew at each call.
    ///
    /// # Errors
    /// The hub or the signer refuses.
    pub fn links(&self) -> Result<Links, RemoteError> {
        self.files.iter().map(|file| Ok((file.name.clone(), self.link(file)?))).collect()
    }

    fn link(&self, file: &WeightsFile) -> Result<Link, RemoteError> {
        Ok(Link { version: self.versions.get(&file.name).cloned(), ..self.origin.link(&file.name, self.access)? })
    }

    fn read(&self, file: &WeightsFile, range: Range<u64>) -> Result<Vec<u8>, RemoteError> {
        RemoteFile { hub: &self.origin.hub, name: &file.name, link: &self.link(file)? }.read_to_vec(file.size, range)
    }

    /// Checks that the server still has every weights file in the pinned version and size, and still serves ranges.
    ///
    /// # Errors
    /// [`RemoteError::Changed`], [`RemoteError::NoRanges`], and errors of the requests.
    pub fn check_unchanged(&self) -> Result<(), RemoteError> {
        self.files.iter().try_for_each(|file| match self.read(file, 0..1) {
            Err(RemoteError::Denied { status: 404, file }) => {
                Err(RemoteError::Changed { file, evidence: format!("{} no longer has it", self.label()) })
            }
            read => read.map(drop),
        })
    }
}

/// Headers come from memory. Any other read is a request of its own, so this serves to check names and shapes, not to compute.
impl ByteSource for Pinned {
    fn read_at(&self, name: &str, offset: u64, out: &mut [u8]) -> std::io::Result<()> {
        let file = self.files.iter().find(|file| file.name == name).ok_or(std::io::ErrorKind::NotFound)?;
        if !file.read_header_at(offset, out) {
            let range = offset..offset.saturating_add(out.len() as u64);
            self.read(file, range).map_err(std::io::Error::other)?.as_slice().read_exact(out)?;
        }
        Ok(())
    }
}
