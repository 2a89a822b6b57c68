//! Signs the exact bytes of a request and of its stream, of which a receipt covers only the meaning.
//! Specified in `docs/specification/run-files.md`.

use super::LogKey;
use super::statement::parse_hex;

/// The query with which a client asks for the signature.
pub const SIGNED_STREAM_QUERY: &str = "signed=true";
/// The start of the comment that has the signature.
pub(crate) const SIGNATURE_COMMENT: &str = ": obelysk.stream/1 ";
const FORMAT: &str = "obelysk.stream/1";
const DONE: &str = "data: [DONE]\n\n";

fn signed_message(request: blake3::Hash, stream: blake3::Hash) -> String {
    format!("{FORMAT}\n{request}\n{stream}\n")
}

/// Hashes a stream while it is sent, and inserts its signature before its end.
pub struct StreamSigner {
    request: blake3::Hash,
    stream: blake3::Hasher,
}

impl StreamSigner {
    /// Starts the stream that responds to a request with this body.
    #[must_use]
    pub fn new(request: &[u8]) -> Self {
        Self {
            request: blake3::hash(request),
            stream: blake3::Hasher::new(),
        }
    }

    /// Adds whole events. If they end the stream, it returns the bytes to send in their place.
    pub fn push(&mut self, events: &[u8], sign: impl FnOnce(&str) -> Vec<u8>) -> Option<Vec<u8>> {
        let before_end = events.strip_suffix(DONE.as_bytes());
        self.stream.update(before_end.unwrap_or(events));
        let before_end = before_end?;
        let signature = hex::encode(sign(&signed_message(self.request, self.stream.finalize())));
        let end = format!("{SIGNATURE_COMMENT}{signature}\n\n{DONE}");
        Some([before_end, end.as_bytes()].concat())
    }
}

/// The result of checking a stream's signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamSignature {
    /// The server has sent exactly this stream for exactly this request.
    Valid,
    /// A byte of either has changed, or another key has signed them.
    Invalid,
    /// The stream has no signature.
    Missing,
}

impl StreamSignature {
    /// Checks the signature in a response's body.
    #[must_use]
    pub fn check(request: &[u8], response: &[u8], key: &LogKey) -> Self {
        let text = str::from_utf8(response).unwrap_or_default();
        let Some((before, after)) = text.rsplit_once(&format!("\n{SIGNATURE_COMMENT}")) else {
            return Self::Missing;
        };
        let stream = blake3::hash(&response[..=before.len()]);
        let message = signed_message(blake3::hash(request), stream);
        let (digits, end) = after.split_once("\n\n").unwrap_or_default();
        // A client may stop reading at the first newline after `[DONE]`.
        let has_ended = end == DONE || Some(end) == DONE.strip_suffix('\n');
        match parse_hex::<64>(digits) {
            Some(signature) if has_ended && key.has_signed(&message, &signature) => Self::Valid,
            _ => Self::Invalid,
        }
    }
}
