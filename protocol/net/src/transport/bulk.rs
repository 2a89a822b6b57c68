//! Transfers each blob on its own stream: one request frame, chunks of at most 1 MiB, a digest
//! check at the end, and an application-level acknowledgement.
//!
//! The node or client always opens the stream, so that the coordinator never has to reach behind a
//! NAT. A damaged or truncated blob is discarded.

use std::time::Duration;

use obelysk_wire::{
    BlobGet, BlobPut, BlobRef, BlobSent, FrameHeader, MAX_CHUNK_BYTES, Message, MessageId,
    WireError,
};
use quinn::Connection;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use super::connection_error;
use super::frames::{read_frame, read_message, write_message};
use crate::error::TransportError;
use crate::traffic::frame_sent;

/// A transfer is aborted if no frame moves for this long, even if the connection is alive.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Downloads a blob from the coordinator.
///
/// # Errors
/// [`TransportError`]: too large for `limit`, refused, damaged, stalled or lost.
pub async fn fetch(
    connection: &Connection,
    blob: BlobRef,
    limit: u64,
) -> Result<Vec<u8>, TransportError> {
    check_size_limit(blob, limit)?;
    if blob.length == 0 {
        return if blob == BlobRef::of(&[]) {
            Ok(Vec::new())
        } else {
            Err(TransportError::BlobDamaged)
        };
    }
    let (mut send, mut recv) = connection
        .open_bi()
        .await
        .map_err(|e| connection_error(&e))?;
    write_message(&mut send, &Message::BlobGet(BlobGet { blob })).await?;
    match with_stall_timeout(read_message(&mut recv)).await? {
        Some(Message::BlobSent(sent)) if sent.blob == blob => {
            receive_blob(&mut recv, blob, limit).await
        }
        other => Err(unexpected_response("the requested blob", other)),
    }
}

/// Uploads a blob to the coordinator, and waits for confirmation that all of it arrived. `epoch`
/// identifies the lease that produced the blob, or is 0 if there is none.
///
/// # Errors
/// [`TransportError`]: refused, stalled or lost.
pub async fn store(
    connection: &Connection,
    epoch: u64,
    blob: BlobRef,
    bytes: &[u8],
) -> Result<(), TransportError> {
    let (mut send, mut recv) = connection
        .open_bi()
        .await
        .map_err(|e| connection_error(&e))?;
    write_message(&mut send, &Message::BlobPut(BlobPut { epoch, blob })).await?;
    // A refusal aborts our write with an error. The reason is in the response, so read it even if
    // the write failed.
    let send_result = send_chunks(&mut send, bytes).await;
    match with_stall_timeout(read_message(&mut recv)).await {
        Ok(Some(Message::BlobStored(stored))) if stored.blob == blob => send_result,
        Ok(response) => Err(unexpected_response("a confirmation of the blob", response)),
        Err(error) => Err(send_result.err().unwrap_or(error)),
    }
}

/// Answers a [`BlobGet`] with the blob's bytes.
///
/// # Errors
/// [`TransportError`]: stalled or lost.
pub async fn answer_blob<W>(
    stream: &mut W,
    blob: BlobRef,
    bytes: &[u8],
) -> Result<(), TransportError>
where
    W: AsyncWrite + Unpin,
{
    write_message(stream, &Message::BlobSent(BlobSent { blob })).await?;
    send_chunks(stream, bytes).await
}

/// Writes the chunks of a blob.
///
/// # Errors
/// [`TransportError`]: stalled or lost.
pub async fn send_chunks<W>(stream: &mut W, bytes: &[u8]) -> Result<(), TransportError>
where
    W: AsyncWrite + Unpin,
{
    for chunk in bytes.chunks(MAX_CHUNK_BYTES as usize) {
        let length = u32::try_from(chunk.len()).unwrap_or(MAX_CHUNK_BYTES);
        let header = FrameHeader {
            message: MessageId::Chunk,
            length,
        }
        .encode();
        with_stall_timeout(async {
            stream
                .write_all(&header)
                .await
                .map_err(|e| TransportError::Lost(e.to_string()))?;
            stream
                .write_all(chunk)
                .await
                .map_err(|e| TransportError::Lost(e.to_string()))
        })
        .await?;
        frame_sent(MessageId::Chunk, header.len() + chunk.len());
    }
    Ok(())
}

/// Reads the chunks of a blob and checks its length and digest. Memory grows with the bytes
/// received, not with the announced length.
///
/// # Errors
/// [`TransportError`]: too large for `limit`, damaged, truncated, stalled, lost, or a frame that is not a chunk.
pub async fn receive_blob<R>(
    stream: &mut R,
    blob: BlobRef,
    limit: u64,
) -> Result<Vec<u8>, TransportError>
where
    R: AsyncRead + Unpin,
{
    check_size_limit(blob, limit)?;
    let mut bytes = Vec::new();
    while (bytes.len() as u64) < blob.length {
        let (header, chunk) = with_stall_timeout(read_frame(stream, u32::MAX))
            .await?
            .ok_or(TransportError::Truncated("before the last chunk"))?;
        if header.message != MessageId::Chunk {
            return Err(TransportError::Unexpected {
                expected: "a chunk",
                got: header.message,
            });
        }
        if chunk.is_empty() || bytes.len() as u64 + chunk.len() as u64 > blob.length {
            let cause = "a chunk that is empty or exceeds the announced blob";
            return Err(WireError::Meaning {
                message: MessageId::Chunk,
                cause,
            }
            .into());
        }
        bytes.extend_from_slice(&chunk);
    }
    if BlobRef::of(&bytes) == blob {
        Ok(bytes)
    } else {
        Err(TransportError::BlobDamaged)
    }
}

pub(super) const fn check_size_limit(blob: BlobRef, limit: u64) -> Result<(), TransportError> {
    if blob.length > limit {
        Err(TransportError::BlobTooLarge {
            length: blob.length,
            limit,
        })
    } else {
        Ok(())
    }
}

pub(super) fn unexpected_response(
    expected: &'static str,
    response: Option<Message>,
) -> TransportError {
    match response {
        None => TransportError::Truncated("before an answer"),
        Some(Message::Refused(refusal)) => TransportError::Refused {
            reason: refusal.reason,
            retry: refusal.retry,
        },
        Some(other) => TransportError::Unexpected {
            expected,
            got: other.id(),
        },
    }
}

pub(super) async fn with_stall_timeout<T>(
    step: impl Future<Output = Result<T, TransportError>>,
) -> Result<T, TransportError> {
    tokio::time::timeout(STALL_TIMEOUT, step)
        .await
        .unwrap_or(Err(TransportError::Timeout(STALL_TIMEOUT.as_secs())))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn chunks(bytes: &[u8]) -> Vec<u8> {
        let mut stream = Vec::new();
        send_chunks(&mut stream, bytes).await.expect("memory");
        stream
    }

    #[tokio::test]
    async fn blobs_of_edge_case_sizes_round_trip() {
        for size in [
            0,
            1,
            MAX_CHUNK_BYTES as usize,
            MAX_CHUNK_BYTES as usize + 1,
            3_000_000,
        ] {
            let bytes: Vec<u8> = (0..size).map(|i| (i % 251) as u8).collect();
            let stream = chunks(&bytes).await;
            let got = receive_blob(&mut stream.as_slice(), BlobRef::of(&bytes), size as u64)
                .await
                .expect("arrives");
            assert!(got == bytes, "{size}");
        }
    }

    #[tokio::test]
    async fn damaged_truncated_and_oversized_blobs_give_typed_errors() {
        let bytes = vec![7; 3000];
        let blob = BlobRef::of(&bytes);
        let stream = chunks(&bytes).await;
        let receive = async |stream: &[u8], limit| {
            receive_blob(&mut &*stream, blob, limit)
                .await
                .expect_err("must fail")
        };

        assert!(matches!(
            receive(&stream, 2999).await,
            TransportError::BlobTooLarge {
                length: 3000,
                limit: 2999
            }
        ));
        let mut damaged = stream.clone();
        *damaged.last_mut().expect("bytes") ^= 1;
        assert!(matches!(
            receive(&damaged, 3000).await,
            TransportError::BlobDamaged
        ));
        assert!(matches!(
            receive(&stream[..2000], 3000).await,
            TransportError::Truncated(_)
        ));
        assert!(matches!(
            receive(&[], 3000).await,
            TransportError::Truncated(_)
        ));
        let longer = chunks(&[7; 3001]).await;
        assert!(matches!(
            receive(&longer, 3000).await,
            TransportError::Wire(WireError::Meaning { .. })
        ));
        let other = Message::BlobGet(BlobGet { blob })
            .encode()
            .expect("encodes");
        assert!(matches!(
            receive(&other, 3000).await,
            TransportError::Unexpected {
                got: MessageId::BlobGet,
                ..
            }
        ));
    }
}
