//! Downloads blobs directly from the cluster's object storage bucket, bypassing the coordinator,
//! which issues a URL that is valid for one blob and a few minutes.
//!
//! The bucket is as untrusted as a peer: each chunk is verified against its digest. A node that
//! cannot reach the bucket falls back to the coordinator, and does not try the bucket again for a
//! while.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hyper::body::Bytes;
use obelysk_wire::{BlobRef, BlobWhere, Message};
use quinn::Connection;
use reqwest::header::RANGE;
use reqwest::{Client, ClientBuilder, Response, StatusCode};

use super::bulk::{unexpected_response, with_stall_timeout};
use super::connection_error;
use super::frames::{read_message, write_message};
use super::partial::{CompleteBlob, PartialBlob, PartialBlobs};
use super::resume::{
    ChunkStream, ProgressCallback, fetch_outline, finish_or_park, receive_chunks, take_partial,
};
use crate::address::is_loopback_url;
use crate::error::TransportError;

/// Timeout for connecting to the bucket. It is short because the coordinator is available as a
/// fallback.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which the bucket is skipped after a failure.
const RETRY_AFTER: Duration = Duration::from_secs(600);

/// An HTTP client that downloads blobs directly from the bucket.
#[derive(Debug, Default)]
pub struct BucketClient {
    client: tokio::sync::OnceCell<Option<Client>>,
    /// The client for a bucket on this machine, which uses no proxy.
    loopback_client: tokio::sync::OnceCell<Option<Client>>,
    last_failure: Mutex<Option<Instant>>,
}

impl BucketClient {
    /// Downloads a blob from the bucket, resuming from any partial download in `parts`. Returns
    /// `None` if the blob must be fetched from the coordinator instead; that transfer resumes from
    /// the chunks received here.
    ///
    /// # Errors
    /// [`TransportError`] from the connection to the coordinator, a full disk, or
    /// [`TransportError::Unwanted`].
    pub async fn fetch(
        &self,
        connection: &Connection,
        parts: &Arc<PartialBlobs>,
        blob: BlobRef,
        on_progress: &ProgressCallback<'_>,
    ) -> Result<Option<CompleteBlob>, TransportError> {
        if blob.length == 0
            || self
                .last_failure()
                .is_some_and(|at| at.elapsed() < RETRY_AFTER)
        {
            return Ok(None);
        }
        // Bytes received so far. Attempts are repeated as long as each one adds to them.
        let mut have = 0;
        loop {
            let bytes_before_attempt = have;
            let error = match self
                .try_download(connection, parts, blob, &mut have, on_progress)
                .await
            {
                Ok(found) => return Ok(found),
                Err(error @ (TransportError::Unwanted | TransportError::Disk { .. })) => {
                    return Err(error);
                }
                // The connection to the coordinator has closed, so the blob is no longer needed.
                Err(error) if connection.close_reason().is_some() => return Err(error),
                Err(error) => error,
            };
            tracing::info!(target: "obelysk_node", %error, have, "cannot download a model file from the bucket");
            if have <= bytes_before_attempt {
                *self.last_failure() = Some(Instant::now());
                return Ok(None);
            }
        }
    }

    /// Requests a fresh URL and downloads from it. Returns `None` if the coordinator issues none.
    async fn try_download(
        &self,
        connection: &Connection,
        parts: &Arc<PartialBlobs>,
        blob: BlobRef,
        received_bytes: &mut u64,
        on_progress: &ProgressCallback<'_>,
    ) -> Result<Option<CompleteBlob>, TransportError> {
        let Some(url) = request_url(connection, blob).await? else {
            *self.last_failure() = Some(Instant::now());
            return Ok(None);
        };
        self.download_from_url(connection, parts, blob, &url, received_bytes, on_progress)
            .await
            .map(Some)
    }

    fn last_failure(&self) -> MutexGuard<'_, Option<Instant>> {
        self.last_failure
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Downloads the missing chunks, verifying each against the blob's outline (its list of chunk
    /// digests). An incomplete download is kept in `parts`.
    async fn download_from_url(
        &self,
        connection: &Connection,
        parts: &Arc<PartialBlobs>,
        blob: BlobRef,
        url: &str,
        received_bytes: &mut u64,
        on_progress: &ProgressCallback<'_>,
    ) -> Result<CompleteBlob, TransportError> {
        let mut partial_blob = take_partial(parts, blob).await?;
        let opened = async {
            if partial_blob.needs_outline() {
                partial_blob.set_outline(&fetch_outline(connection, blob).await?)?;
            }
            let is_complete = partial_blob.received_bytes() == blob.length;
            if is_complete {
                Ok(None)
            } else {
                self.request_range(url, partial_blob.received_bytes())
                    .await
                    .map(Some)
            }
        };
        let response = match opened.await {
            Ok(response) => response,
            Err(error) => {
                parts.park(partial_blob);
                return Err(error);
            }
        };
        let Some(response) = response else {
            return finish_or_park(parts, Some(partial_blob), Ok(())).await;
        };
        let mut body = ResponseChunks {
            connection,
            response,
            buffered_bytes: Bytes::new(),
        };
        let (partial_blob, outcome) = receive_chunks(&mut body, partial_blob, on_progress).await;
        *received_bytes = partial_blob.as_ref().map_or(0, PartialBlob::received_bytes);
        finish_or_park(parts, partial_blob, outcome).await
    }

    async fn request_range(&self, url: &str, offset: u64) -> Result<Response, TransportError> {
        let (client, builder) = if is_loopback_url(url) {
            (&self.loopback_client, Client::builder().no_proxy())
        } else {
            (&self.client, Client::builder())
        };
        let client = client
            .get_or_init(async || build_client(builder))
            .await
            .as_ref()
            .ok_or_else(|| TransportError::Lost("this system has no CA certificates".to_owned()))?;
        let request = client
            .get(url)
            .header(RANGE, format!("bytes={offset}-"))
            .send();
        let response = with_stall_timeout(async { request.await.map_err(http_error) }).await?;
        match response.status() {
            StatusCode::PARTIAL_CONTENT => Ok(response),
            StatusCode::OK if offset == 0 => Ok(response),
            status => Err(TransportError::Lost(format!(
                "the bucket responded with {status}"
            ))),
        }
    }
}

fn build_client(builder: ClientBuilder) -> Option<Client> {
    crate::crypto::install_provider();
    builder
        .connect_timeout(CONNECT_TIMEOUT)
        .redirect(reqwest::redirect::Policy::none())
        .build()
        .ok()
}

/// Converts an HTTP error, removing the URL because it contains a secret signature.
fn http_error(error: reqwest::Error) -> TransportError {
    TransportError::Lost(error.without_url().to_string())
}

/// Requests a blob's URL from the coordinator. Returns `None` if the coordinator serves the blob
/// itself.
async fn request_url(
    connection: &Connection,
    blob: BlobRef,
) -> Result<Option<String>, TransportError> {
    let (mut send, mut recv) = connection
        .open_bi()
        .await
        .map_err(|e| connection_error(&e))?;
    write_message(&mut send, &Message::BlobWhere(BlobWhere { blob })).await?;
    match with_stall_timeout(read_message(&mut recv)).await? {
        Some(Message::BlobAt(at)) if at.blob == blob => Ok(Some(at.url)),
        Some(Message::Refused(_)) => Ok(None),
        other => Err(unexpected_response("the blob's URL", other)),
    }
}

/// Reads chunks from an HTTP response. Like a transfer from the coordinator, it fails when the
/// connection to the coordinator closes, because the work is then leased again.
struct ResponseChunks<'a> {
    connection: &'a Connection,
    response: Response,
    buffered_bytes: Bytes,
}

impl ChunkStream for ResponseChunks<'_> {
    async fn next(&mut self, length: u64) -> Result<Vec<u8>, TransportError> {
        let connection = self.connection;
        tokio::select! {
            chunk = with_stall_timeout(self.read_chunk(length)) => chunk,
            error = connection.closed() => Err(connection_error(&error)),
        }
    }
}

impl ResponseChunks<'_> {
    async fn read_chunk(&mut self, length: u64) -> Result<Vec<u8>, TransportError> {
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        let mut chunk = Vec::with_capacity(length);
        while chunk.len() < length {
            if self.buffered_bytes.is_empty() {
                let more = self.response.chunk().await.map_err(http_error)?;
                self.buffered_bytes =
                    more.ok_or(TransportError::Truncated("before the last chunk"))?;
            }
            let bytes = self
                .buffered_bytes
                .split_to(self.buffered_bytes.len().min(length - chunk.len()));
            chunk.extend_from_slice(&bytes);
        }
        Ok(chunk)
    }
}
