//! Fuzzes frames and messages, which any peer can send on any stream.

use obelysk_wire::{FrameHeader, HEADER_BYTES, Message, MessageId};

/// Asserts that an accepted message is unchanged by encoding and decoding it again.
fn assert_round_trip(message: &Message) {
    let frame = message.encode().expect("a decoded message can be encoded");
    let read = FrameHeader::decode(&frame)
        .and_then(|header| Message::decode(header, &frame[HEADER_BYTES..]));
    assert_eq!(read.as_ref(), Ok(message));
}

/// Decodes the bytes as a stream of frames. Returns whether at least one message was accepted.
pub fn frames(data: &[u8]) -> bool {
    let mut rest = data;
    let mut accepted = false;
    while let Ok(header) = FrameHeader::decode(rest) {
        let body = rest.get(HEADER_BYTES..).unwrap_or_default();
        let (payload, next) = body.split_at(body.len().min(header.length as usize));
        if let Ok(message) = Message::decode(header, payload) {
            assert_round_trip(&message);
            accepted = true;
        }
        rest = next;
    }
    accepted
}

/// Decodes a message whose id is the first byte and whose payload is the rest, so the fuzzer does
/// not have to find a valid header.
pub fn messages(data: &[u8]) -> bool {
    let Some((code, payload)) = data.split_first() else {
        return false;
    };
    let Some(message) = MessageId::from_code(u16::from(*code)) else {
        return false;
    };
    let Ok(length) = u32::try_from(payload.len()) else {
        return false;
    };
    match Message::decode(FrameHeader { message, length }, payload) {
        Ok(message) => {
            assert_round_trip(&message);
            true
        }
        Err(_) => false,
    }
}
