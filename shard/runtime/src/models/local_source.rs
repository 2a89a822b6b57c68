//! Provides any model source as a folder on this machine, including GGUF and ONNX files, and adapters.

use super::home::HomeFolder;
use super::{adapters, sources};
use crate::Error;
use crate::host::Host;
use obelysk_model::fetch::Source;
use obelysk_model::import::ImportError;
use obelysk_model::import::adapter::{self, is_adapter};
use obelysk_model::import::file::{self, FileFormat};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// A model source as a folder. The folder of a model file or an adapter is temporary, and is
/// removed on drop.
#[derive(Debug)]
pub struct LocalSource {
    /// The folder, the model file or the adapter's folder.
    path: PathBuf,
    unpacked: Option<TempDir>,
    /// An adapter's base model, into whose folder `unpacked` links.
    base: Option<Box<Self>>,
}

impl LocalSource {
    /// Opens a folder, a model file, a built-in name or any other source, downloading it if
    /// necessary. An adapter is merged into its base model.
    ///
    /// # Errors
    /// Fails if the source cannot be downloaded, or as `Self::open_if_file`.
    pub fn open(host: &dyn Host, home: &HomeFolder, source: &str) -> Result<Self, Error> {
        let (source, base) = adapters::split(source);
        let own = Self::open_unmerged(host, home, source)?;
        match own.base_source(source, base)? {
            Some(base) => {
                host.note(&format!("merging the adapter into {base}"));
                own.merged_into(Self::open_unmerged(host, home, &base)?)
            }
            None => Ok(own),
        }
    }

    /// Opens the source if it is a model file, or an adapter that is on this machine. Nothing is
    /// downloaded.
    ///
    /// # Errors
    /// As [`Self::open`]. Also fails if an adapter's base model has not been downloaded.
    pub fn open_if_unpacked(
        host: &dyn Host,
        home: &HomeFolder,
        source: &str,
    ) -> Result<Option<Self>, Error> {
        let (source, base) = adapters::split(source);
        let open = |source: &str| match Self::open_if_file(host, source)? {
            Some(file) => Ok(file),
            None => present_folder(home, source).map(Self::from_folder),
        };
        let is_present_adapter = present_folder(home, source).is_ok_and(|path| is_adapter(&path));
        if base.is_none() && !is_present_adapter {
            return Self::open_if_file(host, source);
        }
        let own = open(source)?;
        match own.base_source(source, base)? {
            Some(base) => own.merged_into(open(&base)?).map(Some),
            None => Ok(Some(own)),
        }
    }

    /// Returns the source of this adapter's base, which `chosen` overrides, or `None` for a model.
    fn base_source(&self, source: &str, chosen: Option<&str>) -> Result<Option<String>, Error> {
        match (is_adapter(&self.path), chosen) {
            (true, Some(base)) => {
                // An adapter that is not supported must not cause a download.
                adapter::read_config(&self.path)?;
                Ok(Some(base.to_owned()))
            }
            (true, None) => {
                adapters::named_base(&sources::parse_source(source)?, &self.path).map(Some)
            }
            (false, Some(_)) => Err(Error::Import(ImportError::OtherWeights {
                folder: self.path.clone(),
                found: "holds no adapter (adapter_config.json); remove --base".to_owned(),
            })),
            (false, None) => Ok(None),
        }
    }

    fn merged_into(self, base: Self) -> Result<Self, Error> {
        let folder = temporary_folder()?;
        adapter::unpack(&self.path, base.folder(), folder.path())?;
        Ok(Self {
            path: self.path,
            unpacked: Some(folder),
            base: Some(Box::new(base)),
        })
    }

    const fn from_folder(path: PathBuf) -> Self {
        Self {
            path,
            unpacked: None,
            base: None,
        }
    }

    /// Like [`Self::open`], but takes an adapter for a folder like any other.
    pub(crate) fn open_unmerged(
        host: &dyn Host,
        home: &HomeFolder,
        source: &str,
    ) -> Result<Self, Error> {
        if let Some(file) = Self::open_if_file(host, source)? {
            return Ok(file);
        }
        sources::local_folder(host, home, source).map(Self::from_folder)
    }

    /// Opens the source if it is a GGUF or ONNX file. Built-in and `hf:` names are never taken for
    /// files.
    ///
    /// # Errors
    /// Fails if the file is damaged, or holds a model that is not supported.
    pub(crate) fn open_if_file(host: &dyn Host, source: &str) -> Result<Option<Self>, Error> {
        let path = Path::new(source);
        let format = FileFormat::of(path).filter(|_| sources::default_name(source).is_none());
        let Some(format) = format else {
            return Ok(None);
        };
        let folder = temporary_folder()?;
        let spinner = host.spinner("reading the model file");
        let unpacked = file::unpack(path, format, folder.path());
        spinner.finish();
        unpacked?;
        Ok(Some(Self {
            path: path.to_owned(),
            unpacked: Some(folder),
            base: None,
        }))
    }

    /// Returns the folder from which the model is imported.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.unpacked.as_ref().map_or(&self.path, TempDir::path)
    }

    /// Returns the path of the base model, if the source is an adapter.
    #[must_use]
    pub fn base_path(&self) -> Option<&Path> {
        self.base.as_deref().map(Self::path)
    }

    /// Returns the path to show to the user: the folder, or the model file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Creates a folder that will hold no weights, only settings and links.
fn temporary_folder() -> std::io::Result<TempDir> {
    tempfile::Builder::new().prefix("obelysk-model-").tempdir()
}

/// Returns the folder of a source that needs no download.
fn present_folder(home: &HomeFolder, source: &str) -> Result<PathBuf, Error> {
    let folder = match sources::parse_source(source)? {
        Source::Folder(folder) => folder,
        remote => sources::cache_folder(home, &remote),
    };
    if folder.is_dir() {
        return Ok(folder);
    }
    Err(Error::Import(ImportError::OtherWeights {
        folder: source.into(),
        found: format!("has not been downloaded; run `obelysk model fetch {source}` first"),
    }))
}

/// Returns whether `model register` would read the source as a GGUF or ONNX file.
pub fn is_model_file(source: &str) -> bool {
    FileFormat::of(Path::new(source)).is_some() && sources::default_name(source).is_none()
}
