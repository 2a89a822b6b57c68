//! Sends the replies that can end any request, and bounds the texts in messages.

use obelysk_net::error::TransportError;
use obelysk_net::transport::quinn::SendStream;
use obelysk_net::transport::write_message;
use obelysk_wire::{Coordinators, MAX_TEXT_BYTES, Message, Refused};

/// Sends a refusal with its reason and finishes the stream.
pub(super) async fn refuse(
    send: &mut SendStream,
    retry: bool,
    reason: &str,
) -> Result<(), TransportError> {
    let reason = clip(reason.to_owned(), MAX_TEXT_BYTES);
    write_message(send, &Message::Refused(Refused { retry, reason })).await?;
    let _ = send.finish();
    Ok(())
}

/// Sends the list of coordinators and finishes the stream.
pub(super) async fn send_coordinators(
    send: &mut SendStream,
    coordinators: Coordinators,
) -> Result<(), TransportError> {
    write_message(send, &Message::Coordinators(coordinators)).await?;
    let _ = send.finish();
    Ok(())
}

/// Truncates `text` to at most `bytes` bytes, at a character boundary.
pub(super) fn clip(mut text: String, bytes: usize) -> String {
    text.truncate(text.floor_char_boundary(bytes));
    text
}
