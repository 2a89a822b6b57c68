//! Reads a request as the release that gave a stored response did.

mod dialect;
mod grammar_1;

pub use dialect::Dialect;

use obelysk_protocol::circuit::decoding::{Decoding, DecodingOption};

/// Gives a decoding the top-k that a top-p or a min-p implied before release 0.3.0. Stored responses
/// and logs have it.
#[must_use]
pub fn with_earlier_top_k(decoding: Decoding) -> Decoding {
    let earlier = decoding.clone().with_option(DecodingOption::TopK, 64.0);
    earlier.unwrap_or(decoding)
}
