//! Multipart uploads of large objects to a bucket. An object becomes visible only after its last
//! part has arrived and its digest has been verified.
//!
//! A small marker object is written before the first part, because servers retain and charge for
//! the parts of unfinished uploads but do not show them in object listings. The marker lets garbage
//! collection abort the uploads of a crashed process.

use std::sync::Arc;
use std::time::{Duration, Instant};

use obelysk_wire::Outline;
use object_store::multipart::{MultipartStore as _, PartId};
use object_store::path::Path as Key;
use object_store::{MultipartId, PutPayload};
use tokio::task::JoinSet;

use super::bucket::Bucket;
use super::objects::{Fault, HashingReader};

/// Folder of upload markers.
pub(super) const UPLOAD_MARKERS_FOLDER: &str = "uploads";
/// Objects up to this size are written with a single request. Servers accept parts from 5 MiB, but
/// splitting an object this small is not worth the extra requests.
pub(super) const MAX_SINGLE_PUT_BYTES: u64 = 16 << 20;
/// Size of a part, unless the object would need too many parts. One part takes a few seconds on a
/// slow link.
const PART_BYTES: u64 = 16 << 20;
/// Maximum number of parts in an upload. Servers allow 10,000.
const MAX_PARTS: u64 = 9_000;
/// Number of parts uploaded concurrently: enough to hide latency while using little memory.
const CONCURRENT_PARTS: usize = 4;
/// Interval at which the marker is rewritten, so that an active upload is never mistaken for an
/// abandoned one.
const MARKER_REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum size of a marker, which contains the object key and the server's upload id.
const MAX_MARKER_BYTES: usize = 8192;

/// The data to upload, read sequentially.
#[derive(Debug)]
pub(super) enum UploadSource {
    Memory { bytes: Arc<Vec<u8>>, offset: usize },
    File(HashingReader),
}

impl UploadSource {
    pub(super) const fn memory(bytes: Arc<Vec<u8>>) -> Self {
        Self::Memory { bytes, offset: 0 }
    }

    /// Returns the next part, or `None` at the end. Blocks on disk I/O.
    fn next_part(&mut self, size: usize) -> Result<Option<Vec<u8>>, Fault> {
        let mut part = Vec::new();
        match self {
            Self::Memory {
                bytes,
                offset: position,
            } => {
                let end = position.saturating_add(size).min(bytes.len());
                part.extend_from_slice(&bytes[*position..end]);
                *position = end;
            }
            // The part size is a multiple of the size of one file read.
            Self::File(reader) => {
                while part.len() < size
                    && let Some(buffer) = reader.next()?
                {
                    part.extend_from_slice(&buffer);
                }
            }
        }
        Ok((!part.is_empty()).then_some(part))
    }

    /// Reads all remaining data, which must be small, and returns it with the file's outline.
    pub(super) async fn read_to_end(mut self) -> Result<(Vec<u8>, Arc<Outline>), Fault> {
        let read = move || {
            let bytes = self.next_part(usize::MAX)?.unwrap_or_default();
            Ok((bytes, self.outline()?))
        };
        run_blocking(read).await?
    }

    /// Returns the outline (chunk digests) of the data. For a file, fails if the bytes read are not
    /// the expected blob.
    pub(super) fn outline(self) -> Result<Arc<Outline>, Fault> {
        match self {
            Self::File(reader) => reader.outline(),
            Self::Memory { bytes, .. } => Ok(Arc::new(Outline::of(&bytes))),
        }
    }

    /// Returns whether the source is a file, whose digest must be verified after reading.
    const fn is_file(&self) -> bool {
        matches!(self, Self::File(_))
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Fault> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|e| Fault::Failed(e.to_string()))
}

/// Returns the part size for an object of `length` bytes. It is a multiple of the size in which
/// files are read.
fn part_bytes(length: u64) -> u64 {
    length
        .div_ceil(MAX_PARTS)
        .next_multiple_of(PART_BYTES)
        .max(PART_BYTES)
}

/// The result of an upload: the outline, if it was computed while reading the source.
#[derive(Debug)]
pub(super) struct UploadResult(Option<Arc<Outline>>);

impl UploadResult {
    /// Returns the outline of an uploaded file.
    pub(super) fn outline(self) -> Result<Arc<Outline>, Fault> {
        self.0
            .ok_or_else(|| Fault::Failed("the upload's source was not a file".to_owned()))
    }
}

/// A multipart upload in progress.
struct MultipartUpload<'a> {
    /// The object's key, relative to the cluster's prefix.
    key: &'a str,
    /// The object's full key in the bucket.
    path: &'a Key,
    id: &'a MultipartId,
    /// The key of the marker that lets garbage collection find an interrupted upload.
    marker: &'a str,
}

/// A part's index and the result of uploading it.
type PartResult = (usize, object_store::Result<PartId>);

impl Bucket {
    /// Uploads an object in parts. A failed upload is aborted; an interrupted one leaves a marker
    /// for garbage collection.
    pub(super) async fn upload(
        &self,
        key: &str,
        source: UploadSource,
        length: u64,
    ) -> Result<UploadResult, Fault> {
        let path = self.key(key)?;
        let id = self
            .store
            .create_multipart(&path)
            .await
            .map_err(|e| self.classify_error(&e))?;
        let marker = format!(
            "{UPLOAD_MARKERS_FOLDER}/{}",
            blake3::hash(id.as_bytes()).to_hex()
        );
        let upload = MultipartUpload {
            key,
            path: &path,
            id: &id,
            marker: &marker,
        };
        let mut part_tasks = JoinSet::new();
        let outcome = self
            .upload_parts(&upload, source, length, &mut part_tasks)
            .await;
        if outcome.is_err() {
            // Wait for parts in flight: a part that arrives after the abort would stay on the
            // server.
            while part_tasks.join_next().await.is_some() {}
            let _ = self.store.abort_multipart(&path, &id).await;
        }
        let _ = self.delete_marker(&marker).await;
        outcome
    }

    async fn upload_parts(
        &self,
        upload: &MultipartUpload<'_>,
        mut source: UploadSource,
        length: u64,
        part_tasks: &mut JoinSet<PartResult>,
    ) -> Result<UploadResult, Fault> {
        let &MultipartUpload {
            key,
            path,
            id,
            marker,
        } = upload;
        let marker_text = format!("{key}\n{id}");
        self.put_single(marker, marker_text.clone().into_bytes())
            .await?;
        let size = usize::try_from(part_bytes(length)).map_err(|e| Fault::Failed(e.to_string()))?;
        let mut marker_written_at = Instant::now();
        let mut next_part_index = 0;
        let mut parts = Vec::new();
        loop {
            let (returned_source, part) = run_blocking(move || {
                let part = source.next_part(size);
                (source, part)
            })
            .await?;
            source = returned_source;
            let part = part?;
            while part_tasks.len() >= CONCURRENT_PARTS || (part.is_none() && !part_tasks.is_empty())
            {
                let Some(result) = part_tasks.join_next().await else {
                    break;
                };
                parts.push(self.check_part(result)?);
            }
            let Some(part) = part else { break };
            if marker_written_at.elapsed() > MARKER_REFRESH_INTERVAL {
                self.put_single(marker, marker_text.clone().into_bytes())
                    .await?;
                marker_written_at = Instant::now();
            }
            let store = self.store.clone();
            let path = path.clone();
            let id = id.clone();
            let part_index = next_part_index;
            part_tasks.spawn(async move {
                (
                    part_index,
                    store
                        .put_part(&path, &id, part_index, PutPayload::from(part))
                        .await,
                )
            });
            next_part_index += 1;
        }
        let outline = if source.is_file() {
            Some(run_blocking(move || source.outline()).await??)
        } else {
            None
        };
        parts.sort_unstable_by_key(|(part_index, _): &(usize, PartId)| *part_index);
        let parts = parts.into_iter().map(|(_, part)| part).collect();
        self.store
            .complete_multipart(path, id, parts)
            .await
            .map_err(|e| self.classify_error(&e))?;
        Ok(UploadResult(outline))
    }

    fn check_part(
        &self,
        result: Result<PartResult, tokio::task::JoinError>,
    ) -> Result<(usize, PartId), Fault> {
        let (part_index, part) = result.map_err(|e| Fault::Failed(e.to_string()))?;
        match part.map_err(|e| self.classify_error(&e)) {
            Ok(part) => Ok((part_index, part)),
            Err(Fault::Missing) => Err(Fault::Failed(
                "the upload was aborted by another process; it will be retried".to_owned(),
            )),
            Err(fault) => Err(fault),
        }
    }

    async fn delete_marker(&self, marker: &str) -> Result<(), Fault> {
        use super::objects::ObjectBackend as _;
        self.delete(marker.to_owned()).await
    }

    /// Aborts the upload that a marker describes, if it is still open, and deletes the marker.
    pub(super) async fn abort_upload(&self, marker: &str) -> Result<(), Fault> {
        use super::objects::ObjectBackend as _;
        let marker_text = match self.get(marker.to_owned()).await {
            Err(Fault::Missing) => return Ok(()),
            marker_text => marker_text?,
        };
        let marker_text = String::from_utf8(marker_text).unwrap_or_default();
        if let Some((key, id)) = marker_text
            .split_once('\n')
            .filter(|_| marker_text.len() <= MAX_MARKER_BYTES)
        {
            match self
                .store
                .abort_multipart(&self.key(key)?, &id.to_owned())
                .await
                .map_err(|e| self.classify_error(&e))
            {
                Ok(()) | Err(Fault::Missing) => {}
                Err(fault) => return Err(fault),
            }
        }
        self.delete_marker(marker).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_size_is_aligned_and_respects_the_part_limit() {
        for length in [
            1,
            PART_BYTES,
            9_000 * PART_BYTES,
            9_000 * PART_BYTES + 1,
            1 << 42,
        ] {
            let part = part_bytes(length);
            assert!(
                part.is_multiple_of(PART_BYTES) && length.div_ceil(part) <= MAX_PARTS,
                "{length}: {part}"
            );
        }
    }
}
