//! Defines a request with its response as they crossed the network, and their line in a file of
//! receipts (`docs/reference/receipts.md`).

use obelysk_response::reply::Api;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use std::borrow::Cow;
use std::io;

/// All that is needed to verify a turn, at once or later.
pub(crate) struct RawExchange<'a> {
    pub api: Api,
    /// The Unix time at which the request was sent.
    pub sent_at: u64,
    pub request: &'a [u8],
    pub response: &'a [u8],
}

/// The form of an exchange that `audit --receipts` reads.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReceiptLine<'a> {
    time: u64,
    api: Api,
    #[serde(borrow)]
    request: &'a RawValue,
    response: Cow<'a, str>,
}

impl RawExchange<'_> {
    /// Writes a [`ReceiptLine`], with its line break.
    pub fn to_line(&self) -> io::Result<Vec<u8>> {
        let mut line = serde_json::to_vec(&ReceiptLine {
            time: self.sent_at,
            api: self.api,
            request: serde_json::from_slice(self.request)?,
            response: str::from_utf8(self.response)
                .map_err(io::Error::other)?
                .into(),
        })?;
        line.push(b'\n');
        Ok(line)
    }
}

impl ReceiptLine<'_> {
    pub fn exchange(&self) -> RawExchange<'_> {
        RawExchange {
            api: self.api,
            sent_at: self.time,
            request: self.request.get().as_bytes(),
            response: self.response.as_bytes(),
        }
    }
}
