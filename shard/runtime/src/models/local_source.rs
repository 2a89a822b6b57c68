//! Provides any model source as a folder on this machine, including GGUF and ONNX files.

use super::home::HomeFolder;
use super::sources;
use crate::Error;
use crate::host::Host;
use obelysk_model::import::file::{self, FileFormat};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// A model source as a folder. The folder of a model file is temporary, and is removed on drop.
#[derive(Debug)]
pub struct LocalSource {
    /// The folder or the model file.
    path: PathBuf,
    unpacked: Option<TempDir>,
}

impl LocalSource {
    /// Opens a folder, a model file, a built-in name or any other source, downloading it if
    /// necessary.
    ///
    /// # Errors
    /// Fails if the source cannot be downloaded, or as [`Self::open_if_file`].
    pub fn open(host: &dyn Host, home: &HomeFolder, source: &str) -> Result<Self, Error> {
        if let Some(file) = Self::open_if_file(host, source)? {
            return Ok(file);
        }
        Ok(Self {
            path: sources::local_folder(host, home, source)?,
            unpacked: None,
        })
    }

    /// Opens the source if it is a GGUF or ONNX file. Built-in and `hf:` names are never taken for
    /// files.
    ///
    /// # Errors
    /// Fails if the file is damaged, or holds a model that is not supported.
    pub fn open_if_file(host: &dyn Host, source: &str) -> Result<Option<Self>, Error> {
        let path = Path::new(source);
        let format = FileFormat::of(path).filter(|_| sources::default_name(source).is_none());
        let Some(format) = format else {
            return Ok(None);
        };
        // The folder holds no weights, only settings and links.
        let folder = tempfile::Builder::new()
            .prefix("obelysk-model-")
            .tempdir()?;
        let spinner = host.spinner("reading the model file");
        let unpacked = file::unpack(path, format, folder.path());
        spinner.finish();
        unpacked?;
        Ok(Some(Self {
            path: path.to_owned(),
            unpacked: Some(folder),
        }))
    }

    /// Returns the folder from which the model is imported.
    #[must_use]
    pub fn folder(&self) -> &Path {
        self.unpacked.as_ref().map_or(&self.path, TempDir::path)
    }

    /// Returns the path to show to the user: the folder, or the model file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Returns whether `model register` would read the source as a GGUF or ONNX file.
pub fn is_model_file(source: &str) -> bool {
    FileFormat::of(Path::new(source)).is_some() && sources::default_name(source).is_none()
}
