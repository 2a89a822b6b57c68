//! Reads the bytes of a safetensors file from local disk or from any source that serves byte
//! ranges.

use super::{ByteSource, ImportError};
use std::fmt;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;

/// A byte range in one of a checkpoint's files.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ByteRange {
    /// The file's name in the checkpoint.
    pub file: String,
    /// Offsets in the file.
    pub bytes: Range<u64>,
}

/// One safetensors file.
#[derive(Clone)]
pub(super) struct WeightFile {
    /// The path on disk, or the file's name in `source` if there is one.
    path: Arc<Path>,
    /// `AssertUnwindSafe` is justified because this code only reads from the source, so a panic
    /// cannot leave it half modified.
    source: Option<Arc<AssertUnwindSafe<Arc<dyn ByteSource>>>>,
}

impl WeightFile {
    pub(crate) fn on_disk(path: &Path) -> Self {
        Self {
            path: path.into(),
            source: None,
        }
    }

    pub(crate) fn from_source(name: &str, source: Arc<dyn ByteSource>) -> Self {
        Self {
            path: Path::new(name).into(),
            source: Some(Arc::new(AssertUnwindSafe(source))),
        }
    }

    /// Returns the path to show in errors.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the file's name in the checkpoint.
    pub(crate) fn name(&self) -> String {
        let name = if self.source.is_some() {
            self.path.as_os_str()
        } else {
            self.path.file_name().unwrap_or_default()
        };
        name.to_string_lossy().into_owned()
    }

    pub(crate) fn read_at(&self, offset: u64, out: &mut [u8]) -> Result<(), ImportError> {
        let read = match &self.source {
            Some(source) => source.read_at(&self.name(), offset, out),
            None => File::open(&self.path).and_then(|mut file| {
                file.seek(SeekFrom::Start(offset))?;
                file.read_exact(out)
            }),
        };
        read.map_err(|source| ImportError::File {
            path: self.path.to_path_buf(),
            source,
        })
    }
}

impl fmt::Debug for WeightFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}
