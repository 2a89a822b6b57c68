//! Reads and writes messages on a byte stream. A payload is read into memory only after its header
//! has been validated.

use obelysk_wire::{FrameHeader, HEADER_BYTES, Message, WireError};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::error::TransportError;
use crate::traffic::{frame_received, frame_sent};

/// Reads one frame: a header and a payload of at most `limit` bytes. Returns `None` at a clean end
/// of the stream. **Not** cancel-safe: run it in its own task.
///
/// # Errors
/// [`TransportError::Wire`] for an invalid header, [`TransportError::Truncated`] if the stream ends
/// inside the frame.
pub(super) async fn read_frame<R>(
    stream: &mut R,
    limit: u32,
) -> Result<Option<(FrameHeader, Vec<u8>)>, TransportError>
where
    R: AsyncRead + Unpin,
{
    let mut header = [0; HEADER_BYTES];
    match fill_buffer(stream, &mut header).await? {
        0 => return Ok(None),
        HEADER_BYTES => {}
        got => return Err(WireError::HeaderTruncated { got }.into()),
    }
    let header = FrameHeader::decode(&header)?;
    if header.length > limit {
        return Err(WireError::TooLong {
            message: header.message,
            length: header.length,
            limit,
        }
        .into());
    }
    let mut payload = vec![
        0;
        usize::try_from(header.length)
            .map_err(|_| TransportError::Truncated("in a payload"))?
    ];
    if fill_buffer(stream, &mut payload).await? != payload.len() {
        return Err(TransportError::Truncated("inside a payload"));
    }
    frame_received(header.message, HEADER_BYTES + payload.len());
    Ok(Some((header, payload)))
}

/// Reads one control message. Returns `None` at a clean end of the stream. **Not** cancel-safe: run
/// it in its own task.
///
/// # Errors
/// [`TransportError::Wire`] for bytes that are not a message, [`TransportError::Truncated`] if the
/// stream ends inside a frame, [`TransportError::Lost`] when the connection broke.
pub async fn read_message<R>(stream: &mut R) -> Result<Option<Message>, TransportError>
where
    R: AsyncRead + Unpin,
{
    read_message_within(stream, u32::MAX).await
}

/// Like [`read_message`], but rejects messages longer than `limit`. Use it for peers that have not
/// authenticated yet.
///
/// # Errors
/// As [`read_message`].
pub async fn read_message_within<R>(
    stream: &mut R,
    limit: u32,
) -> Result<Option<Message>, TransportError>
where
    R: AsyncRead + Unpin,
{
    let Some((header, payload)) = read_frame(stream, limit).await? else {
        return Ok(None);
    };
    Ok(Some(Message::decode(header, &payload)?))
}

/// Writes one control message.
///
/// # Errors
/// [`TransportError::Wire`] when a peer would refuse it, [`TransportError::Lost`] when the
/// connection broke.
pub async fn write_message<W>(stream: &mut W, message: &Message) -> Result<(), TransportError>
where
    W: AsyncWrite + Unpin,
{
    let frame = message.encode()?;
    stream
        .write_all(&frame)
        .await
        .map_err(|e| TransportError::Lost(e.to_string()))?;
    frame_sent(message.id(), frame.len());
    Ok(())
}

/// Reads until the buffer is full or the stream ends, and returns the number of bytes read.
async fn fill_buffer<R>(stream: &mut R, buffer: &mut [u8]) -> Result<usize, TransportError>
where
    R: AsyncRead + Unpin,
{
    let mut filled = 0;
    while let Some(unfilled) = buffer
        .get_mut(filled..)
        .filter(|unfilled| !unfilled.is_empty())
    {
        match stream
            .read(unfilled)
            .await
            .map_err(|e| TransportError::Lost(e.to_string()))?
        {
            0 => break,
            bytes_read => filled += bytes_read,
        }
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_wire::{MAGIC, MAX_CONTROL_BYTES, MessageId, ResultAck};

    async fn read(bytes: &[u8]) -> Result<Option<Message>, TransportError> {
        let mut stream = bytes;
        read_message(&mut stream).await
    }

    #[tokio::test]
    async fn every_truncated_frame_is_a_typed_error() {
        let frame = Message::ResultAck(ResultAck { epoch: 7 })
            .encode()
            .expect("encodes");
        assert!(matches!(read(&[]).await, Ok(None)));
        for cut in 1..frame.len() {
            let error = read(&frame[..cut]).await.expect_err("cut");
            let is_truncation = matches!(
                error,
                TransportError::Truncated(_)
                    | TransportError::Wire(WireError::HeaderTruncated { .. })
            );
            assert!(is_truncation, "{cut}: {error}");
        }
        assert_eq!(
            read(&frame).await.expect("whole"),
            Some(Message::ResultAck(ResultAck { epoch: 7 }))
        );
    }

    #[tokio::test]
    async fn bad_headers_are_refused_before_their_payload() {
        let good = FrameHeader {
            message: MessageId::ResultAck,
            length: 8,
        }
        .encode();
        let patched = |at: usize, bytes: &[u8]| {
            let mut header = good;
            header[at..at + bytes.len()].copy_from_slice(bytes);
            header
        };
        let expect_wire_error = |e: TransportError| match e {
            TransportError::Wire(e) => e,
            other => panic!("not a wire error: {other}"),
        };
        assert!(matches!(
            expect_wire_error(read(&patched(0, b"HTTP")).await.expect_err("magic")),
            WireError::Magic { .. }
        ));
        assert!(matches!(
            expect_wire_error(read(&patched(4, &[9])).await.expect_err("version")),
            WireError::Version { theirs: 9 }
        ));
        assert!(matches!(
            expect_wire_error(read(&patched(6, &[0xff])).await.expect_err("id")),
            WireError::UnknownMessage { id: 255 }
        ));
        assert!(matches!(
            expect_wire_error(read(&patched(12, &[1])).await.expect_err("flags")),
            WireError::Flags { flags: 1 }
        ));
        let oversize = patched(8, &(MAX_CONTROL_BYTES + 1).to_le_bytes());
        assert!(matches!(
            expect_wire_error(read(&oversize).await.expect_err("length")),
            WireError::TooLong { .. }
        ));
        assert_eq!(&good[..4], &MAGIC);
    }
}
