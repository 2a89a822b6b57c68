//! Resumable blob transfers. They continue from the last complete chunk, and each chunk is verified
//! against its own digest on arrival.
//!
//! Peers are untrusted: the outline (the list of chunk digests) must hash to the blob's digest, and
//! each chunk must match its entry. An interrupted transfer leaves a [`PartialBlob`], from which
//! the next transfer continues.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use obelysk_wire::{
    BlobFetch, BlobHave, BlobOffer, BlobPart, BlobRef, CHUNK_BYTES, MAX_CHUNK_BYTES, Message,
    MessageId, Outline, OutlineBuilder,
};
use quinn::Connection;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::JoinHandle;

use super::bulk::{check_size_limit, send_chunks, unexpected_response, with_stall_timeout};
use super::connection_error;
use super::frames::{read_frame, read_message, write_message};
use super::partial::{CompleteBlob, PartialBlob, PartialBlobs, disk_error};
use crate::error::TransportError;

/// Time allowed for a peer to find a blob and compute its outline, which reads the whole blob once:
/// enough for 100 GB at 200 MB/s.
const OUTLINE_TIMEOUT: Duration = Duration::from_secs(600);

/// A boxed future that yields transfer data or a [`TransportError`].
pub type TransferFuture<'a, T> =
    Pin<Box<dyn Future<Output = Result<T, TransportError>> + Send + 'a>>;

/// A source of a blob's chunks.
pub trait BlobSource: Send + Sync {
    /// Returns the blob's digest and length.
    fn blob(&self) -> BlobRef;

    /// Returns the blob's outline.
    fn outline(&self) -> TransferFuture<'_, Arc<Outline>>;

    /// Reads the chunk with this index.
    fn chunk(&self, index: u64) -> TransferFuture<'_, Vec<u8>>;

    /// Borrows the chunk with this index if it is in memory, which avoids a copy. Returns `None`
    /// otherwise.
    fn in_place(&self, _index: u64) -> Option<&[u8]> {
        None
    }
}

/// A blob in memory.
#[derive(Debug, Clone)]
pub struct MemorySource {
    /// The blob's digest and length.
    pub blob: BlobRef,
    /// The blob's content.
    pub bytes: Arc<Vec<u8>>,
}

/// A blob stored in a file.
#[derive(Debug, Clone)]
pub struct FileSource {
    /// Path of the file.
    pub path: PathBuf,
    /// The blob's outline, which includes its digest.
    pub outline: Arc<Outline>,
}

impl BlobSource for MemorySource {
    fn blob(&self) -> BlobRef {
        self.blob
    }

    fn outline(&self) -> TransferFuture<'_, Arc<Outline>> {
        let bytes = self.bytes.clone();
        Box::pin(run_blocking(move || Ok(Arc::new(Outline::of(&bytes)))))
    }

    fn chunk(&self, index: u64) -> TransferFuture<'_, Vec<u8>> {
        let chunk = self.in_place(index).map(<[u8]>::to_vec);
        Box::pin(std::future::ready(chunk.ok_or(TransportError::BlobDamaged)))
    }

    fn in_place(&self, index: u64) -> Option<&[u8]> {
        self.bytes
            .chunks(MAX_CHUNK_BYTES as usize)
            .nth(usize::try_from(index).ok()?)
    }
}

impl FileSource {
    /// Opens a file as a blob, reading it once to compute its digests. Blocking.
    ///
    /// # Errors
    /// [`TransportError::Disk`].
    pub fn open(path: PathBuf) -> Result<Self, TransportError> {
        let outline = Arc::new(outline_of_file(&path)?);
        Ok(Self { path, outline })
    }
}

impl BlobSource for FileSource {
    fn blob(&self) -> BlobRef {
        self.outline.blob()
    }

    fn outline(&self) -> TransferFuture<'_, Arc<Outline>> {
        Box::pin(std::future::ready(Ok(self.outline.clone())))
    }

    fn chunk(&self, index: u64) -> TransferFuture<'_, Vec<u8>> {
        let path = self.path.clone();
        let length = self.blob().chunk_length(index);
        Box::pin(run_blocking(move || {
            use std::os::unix::fs::FileExt as _;
            let mut chunk = vec![0; usize::try_from(length).unwrap_or(0)];
            let read = std::fs::File::open(&path)
                .and_then(|file| file.read_exact_at(&mut chunk, index * CHUNK_BYTES));
            read.map(|()| chunk).map_err(|e| disk_error(&path, &e))
        }))
    }
}

/// Computes the digest and chunk digests of a file, reading it once. Blocking.
///
/// # Errors
/// [`TransportError::Disk`].
pub fn outline_of_file(path: &std::path::Path) -> Result<Outline, TransportError> {
    read_file_outline(path).map_err(|error| disk_error(path, &error))
}

/// Like [`outline_of_file`], but returns the operating system's error, for files that are not part
/// of a download.
pub(crate) fn read_file_outline(path: &std::path::Path) -> std::io::Result<Outline> {
    use std::io::Read as _;
    let mut file = std::fs::File::open(path)?;
    let length = file.metadata()?.len();
    let mut builder = OutlineBuilder::new(length);
    let mut remaining = length;
    let mut chunk = Vec::new();
    while remaining > 0 {
        chunk.clear();
        let wanted = remaining.min(CHUNK_BYTES);
        let bytes_read = file.by_ref().take(wanted).read_to_end(&mut chunk)?;
        if bytes_read as u64 != wanted {
            return Err(std::io::Error::other(
                "the file became shorter while it was read",
            ));
        }
        builder.push(&chunk);
        remaining -= wanted;
    }
    Ok(builder.finish())
}

/// Downloads a blob from the coordinator, resuming from any prefix in `parts`. On failure, the
/// chunks received so far are stored there.
///
/// # Errors
/// [`TransportError`]: too large for `limit`, refused, damaged, stalled, lost, or out of disk space.
pub async fn fetch_part(
    connection: &Connection,
    parts: &Arc<PartialBlobs>,
    blob: BlobRef,
    limit: u64,
) -> Result<CompleteBlob, TransportError> {
    fetch_with_progress(connection, parts, blob, limit, &|_| true).await
}

/// Called before each chunk with the number of bytes received so far. Returns `false` to cancel the
/// transfer.
pub type ProgressCallback<'a> = dyn Fn(u64) -> bool + Send + Sync + 'a;

/// Like [`fetch_part`], but reports progress to a callback, which can cancel the transfer.
///
/// # Errors
/// As [`fetch_part`]; [`TransportError::Unwanted`] if the callback cancelled the transfer.
pub async fn fetch_with_progress(
    connection: &Connection,
    parts: &Arc<PartialBlobs>,
    blob: BlobRef,
    limit: u64,
    on_progress: &ProgressCallback<'_>,
) -> Result<CompleteBlob, TransportError> {
    check_size_limit(blob, limit)?;
    if blob.length == 0 {
        return if blob == BlobRef::of(&[]) {
            Ok(CompleteBlob::Memory(Vec::new()))
        } else {
            Err(TransportError::BlobDamaged)
        };
    }
    let part = take_partial(parts, blob).await?;
    let (mut send, mut recv) = match connection.open_bi().await {
        Ok(stream) => stream,
        Err(error) => {
            parts.park(part);
            return Err(connection_error(&error));
        }
    };
    let from = part.received_bytes();
    let needs_outline = part.needs_outline();
    let request = async {
        write_message(
            &mut send,
            &Message::BlobFetch(BlobFetch {
                blob,
                from,
                outline: needs_outline,
            }),
        )
        .await?;
        match with_outline_timeout(read_message(&mut recv)).await? {
            Some(Message::BlobPart(part)) if part == BlobPart { blob, from } => Ok(()),
            other => Err(unexpected_response("the requested blob", other)),
        }
    };
    if let Err(error) = request.await {
        parts.park(part);
        return Err(error);
    }
    let (part, outcome) = receive_part(&mut recv, part, on_progress).await;
    finish_or_park(parts, part, outcome).await
}

/// Uploads a blob to the coordinator, sending only the chunks that it lacks, and waits for
/// confirmation that it has all of them. `epoch` identifies the lease that produced the blob, or is
/// 0 if there is none.
///
/// # Errors
/// [`TransportError`]: refused, stalled or lost.
pub async fn offer(
    connection: &Connection,
    epoch: u64,
    source: &dyn BlobSource,
) -> Result<(), TransportError> {
    let blob = source.blob();
    let (mut send, mut recv) = connection
        .open_bi()
        .await
        .map_err(|e| connection_error(&e))?;
    write_message(&mut send, &Message::BlobOffer(BlobOffer { epoch, blob })).await?;
    let sent = match with_stall_timeout(read_message(&mut recv)).await? {
        Some(Message::BlobHave(have)) if have.blob == blob => {
            send_part(&mut send, source, have.from, have.outline).await
        }
        // The coordinator already has the whole blob.
        Some(Message::BlobStored(stored)) if stored.blob == blob => return Ok(()),
        other => {
            return Err(unexpected_response(
                "the offset from which to send the blob",
                other,
            ));
        }
    };
    // A refusal aborts our write with an error. The reason is in the response, so read it even if
    // the write failed.
    match with_outline_timeout(read_message(&mut recv)).await {
        Ok(Some(Message::BlobStored(stored))) if stored.blob == blob => sent,
        Ok(response) => Err(unexpected_response("a confirmation of the blob", response)),
        Err(error) => Err(sent.err().unwrap_or(error)),
    }
}

/// Answers a [`BlobFetch`].
///
/// # Errors
/// [`TransportError`]: the source failed, or the transfer stalled or was lost.
pub async fn answer_fetch<W>(
    stream: &mut W,
    source: &dyn BlobSource,
    fetch: &BlobFetch,
) -> Result<(), TransportError>
where
    W: AsyncWrite + Unpin + Send,
{
    // Compute the outline before responding, so that the requester learns of a missing blob instead
    // of seeing a truncated stream.
    let outline = if fetch.outline {
        Some(source.outline().await?)
    } else {
        None
    };
    write_message(
        stream,
        &Message::BlobPart(BlobPart {
            blob: fetch.blob,
            from: fetch.from,
        }),
    )
    .await?;
    if let Some(outline) = outline {
        send_chunks(stream, outline.bytes()).await?;
    }
    send_from(stream, source, fetch.from).await
}

/// Sends the outline if requested, and then the chunks from byte `offset` on.
async fn send_part<W>(
    stream: &mut W,
    source: &dyn BlobSource,
    offset: u64,
    with_outline: bool,
) -> Result<(), TransportError>
where
    W: AsyncWrite + Unpin + Send,
{
    if with_outline {
        send_chunks(stream, source.outline().await?.bytes()).await?;
    }
    send_from(stream, source, offset).await
}

async fn send_from<W>(
    stream: &mut W,
    source: &dyn BlobSource,
    offset: u64,
) -> Result<(), TransportError>
where
    W: AsyncWrite + Unpin + Send,
{
    for index in offset.div_ceil(CHUNK_BYTES)..source.blob().chunks() {
        match source.in_place(index) {
            Some(chunk) => send_chunks(stream, chunk).await?,
            None => send_chunks(stream, &source.chunk(index).await?).await?,
        }
    }
    Ok(())
}

/// Answers a [`BlobOffer`] with the number of bytes already stored, and receives the rest. `admit`
/// is called with this number first, and can refuse the transfer.
///
/// # Errors
/// [`TransportError`]: damaged, truncated, stalled, lost, or out of disk space. The chunks received so far are stored in `parts`.
pub async fn answer_offer<W, R>(
    send: &mut W,
    recv: &mut R,
    parts: &Arc<PartialBlobs>,
    blob: BlobRef,
    admit: impl FnOnce(u64) -> Result<(), TransportError>,
) -> Result<CompleteBlob, TransportError>
where
    W: AsyncWrite + Unpin,
    R: AsyncRead + Unpin + Send,
{
    answer_offer_with_progress(send, recv, parts, blob, admit, &|_| true).await
}

/// Like [`answer_offer`], but reports progress to a callback, which can cancel the transfer.
///
/// # Errors
/// As [`answer_offer`]; [`TransportError::Unwanted`] if the callback cancelled the transfer.
pub async fn answer_offer_with_progress<W, R>(
    send: &mut W,
    recv: &mut R,
    parts: &Arc<PartialBlobs>,
    blob: BlobRef,
    admit: impl FnOnce(u64) -> Result<(), TransportError>,
    on_progress: &ProgressCallback<'_>,
) -> Result<CompleteBlob, TransportError>
where
    W: AsyncWrite + Unpin,
    R: AsyncRead + Unpin + Send,
{
    let part = take_partial(parts, blob).await?;
    let have = BlobHave {
        blob,
        from: part.received_bytes(),
        outline: part.needs_outline(),
    };
    let started = match admit(have.from) {
        Ok(()) => write_message(send, &Message::BlobHave(have)).await,
        Err(error) => Err(error),
    };
    if let Err(error) = started {
        parts.park(part);
        return Err(error);
    }
    let (part, outcome) = receive_part(recv, part, on_progress).await;
    finish_or_park(parts, part, outcome).await
}

pub(super) async fn take_partial(
    parts: &Arc<PartialBlobs>,
    blob: BlobRef,
) -> Result<PartialBlob, TransportError> {
    let parts = parts.clone();
    run_blocking(move || parts.take(blob)).await
}

/// Completes the blob if the transfer succeeded, and otherwise stores its prefix for resuming.
pub(super) async fn finish_or_park(
    parts: &Arc<PartialBlobs>,
    part: Option<PartialBlob>,
    outcome: Result<(), TransportError>,
) -> Result<CompleteBlob, TransportError> {
    let parts = parts.clone();
    let part = part.ok_or_else(internal_error)?;
    run_blocking(move || match outcome {
        Ok(()) => parts.finish(part),
        Err(error) => {
            parts.park(part);
            Err(error)
        }
    })
    .await
}

/// Downloads only the outline of a blob.
pub(super) async fn fetch_outline(
    connection: &Connection,
    blob: BlobRef,
) -> Result<Vec<u8>, TransportError> {
    let (mut send, mut recv) = connection
        .open_bi()
        .await
        .map_err(|e| connection_error(&e))?;
    let from = blob.length;
    write_message(
        &mut send,
        &Message::BlobFetch(BlobFetch {
            blob,
            from,
            outline: true,
        }),
    )
    .await?;
    match with_outline_timeout(read_message(&mut recv)).await? {
        Some(Message::BlobPart(part)) if part == BlobPart { blob, from } => {
            read_outline(&mut recv, blob.outline_bytes()).await
        }
        other => Err(unexpected_response("the requested outline", other)),
    }
}

/// A stream of incoming chunks.
pub(super) trait ChunkStream {
    /// Reads the next chunk, which must have `length` bytes.
    fn next(&mut self, length: u64)
    -> impl Future<Output = Result<Vec<u8>, TransportError>> + Send;
}

/// Reads chunks from the frames of a stream.
struct FramedChunks<'a, R>(&'a mut R);

impl<R: AsyncRead + Unpin + Send> ChunkStream for FramedChunks<'_, R> {
    async fn next(&mut self, length: u64) -> Result<Vec<u8>, TransportError> {
        read_chunk(self.0, length).await
    }
}

/// Reads the outline if it is still missing, and then all remaining chunks.
async fn receive_part<R>(
    stream: &mut R,
    mut part: PartialBlob,
    on_progress: &ProgressCallback<'_>,
) -> (Option<PartialBlob>, Result<(), TransportError>)
where
    R: AsyncRead + Unpin + Send,
{
    if part.needs_outline() {
        let wanted = part.blob().outline_bytes();
        let outline_result = match read_outline(stream, wanted).await {
            Ok(outline_bytes) => part.set_outline(&outline_bytes),
            Err(error) => Err(error),
        };
        if outline_result.is_err() {
            return (Some(part), outline_result);
        }
    }
    receive_chunks(&mut FramedChunks(stream), part, on_progress).await
}

/// Receives all remaining chunks, reading the next while the previous one is verified and written.
/// Returns the partial blob on both success and failure, unless the writing task panicked.
pub(super) async fn receive_chunks(
    chunks: &mut impl ChunkStream,
    part: PartialBlob,
    on_progress: &ProgressCallback<'_>,
) -> (Option<PartialBlob>, Result<(), TransportError>) {
    let blob = part.blob();
    let mut offset = part.received_bytes();
    let mut writing: JoinHandle<(PartialBlob, Result<(), TransportError>)> =
        tokio::task::spawn_blocking(move || (part, Ok(())));
    while offset < blob.length {
        let read = if on_progress(offset) {
            chunks.next(blob.chunk_length(offset / CHUNK_BYTES)).await
        } else {
            Err(TransportError::Unwanted)
        };
        let (mut part, written) = match writing.await {
            Ok((part, written)) => (part, written),
            Err(_) => return (None, Err(internal_error())),
        };
        let chunk = match written.and(read) {
            Ok(chunk) => chunk,
            Err(error) => return (Some(part), Err(error)),
        };
        offset += chunk.len() as u64;
        writing = tokio::task::spawn_blocking(move || {
            let written = part.append(&chunk);
            (part, written)
        });
    }
    match writing.await {
        Ok((part, written)) => (Some(part), written),
        Err(_) => (None, Err(internal_error())),
    }
}

async fn read_chunk<R: AsyncRead + Unpin>(
    stream: &mut R,
    length: u64,
) -> Result<Vec<u8>, TransportError> {
    let frame = with_stall_timeout(read_frame(stream, u32::MAX)).await?;
    let (header, chunk) = frame.ok_or(TransportError::Truncated("before the last chunk"))?;
    if header.message != MessageId::Chunk {
        return Err(TransportError::Unexpected {
            expected: "a chunk",
            got: header.message,
        });
    }
    if chunk.len() as u64 == length {
        Ok(chunk)
    } else {
        Err(TransportError::BlobDamaged)
    }
}

async fn read_outline<R: AsyncRead + Unpin>(
    stream: &mut R,
    length: u64,
) -> Result<Vec<u8>, TransportError> {
    let mut outline_bytes = Vec::new();
    while (outline_bytes.len() as u64) < length {
        let next_length = (length - outline_bytes.len() as u64).min(CHUNK_BYTES);
        outline_bytes.extend_from_slice(&read_chunk(stream, next_length).await?);
    }
    Ok(outline_bytes)
}

async fn with_outline_timeout<T>(
    step: impl Future<Output = Result<T, TransportError>>,
) -> Result<T, TransportError> {
    tokio::time::timeout(OUTLINE_TIMEOUT, step)
        .await
        .unwrap_or(Err(TransportError::Timeout(OUTLINE_TIMEOUT.as_secs())))
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, TransportError> + Send + 'static,
) -> Result<T, TransportError> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|_| Err(internal_error()))
}

/// Returns the error that reports a failed background task.
fn internal_error() -> TransportError {
    TransportError::Lost(
        "this process failed while it handled a blob; report this with its log".to_owned(),
    )
}

#[cfg(test)]
mod tests;
