//! Where the bytes of a safetensors file come from: a local file, or anything that serves byte ranges.

use super::ImportError;
use std::fmt;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::sync::Arc;

/// Serves byte ranges of a checkpoint's files, for example from a hub, a bucket or a cache of downloaded tensors.
pub trait ByteSource: Send + Sync {
    /// Fills `out` with the bytes of `file` from `offset` on.
    ///
    /// # Errors
    /// Whatever keeps the source from serving all of them.
    fn read_at(&self, file: &str, offset: u64, out: &mut [u8]) -> std::io::Result<()>;
}

/// Some bytes of a checkpoint's file.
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
    /// Its path, or with a source its name there.
    path: Arc<Path>,
    /// A source is only read from, so a panic cannot leave it half changed on our behalf.
    source: Option<Arc<AssertUnwindSafe<Arc<dyn ByteSource>>>>,
}

impl WeightFile {
    pub fn on_disk(path: &Path) -> Self {
        Self { path: path.into(), source: None }
    }

    pub fn served(name: &str, source: Arc<dyn ByteSource>) -> Self {
        Self { path: Path::new(name).into(), source: Some(Arc::new(AssertUnwindSafe(source))) }
    }

    /// What errors call it.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Its name in the checkpoint.
    pub fn name(&self) -> String {
        let name = if self.source.is_some() { self.path.as_os_str() } else { self.path.file_name().unwrap_or_default() };
        name.to_string_lossy().into_owned()
    }

    pub fn read_at(&self, offset: u64, out: &mut [u8]) -> Result<(), ImportError> {
        let read = match &self.source {
            Some(source) => source.read_at(&self.name(), offset, out),
            None => File::open(&self.path).and_then(|mut file| {
                file.seek(SeekFrom::Start(offset))?;
                file.read_exact(out)
            }),
        };
        read.map_err(|source| ImportError::File { path: self.path.to_path_buf(), source })
    }
}

impl fmt::Debug for WeightFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.fmt(f)
    }
}
