//! Reads request bodies within limits on size, time and memory.

use crate::error::RequestError;
use axum::body::{Body, BodyDataStream, HttpBody as _};
use futures_util::StreamExt as _;
use serde::de::DeserializeOwned;
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout, timeout_at};

/// Maximum total size of the JSON bodies that one group of routes has in memory at a time.
pub const BUDGET_BYTES: usize = 32 << 20;
/// Time allowed for one body: a full part at 14 kB/s.
const BODY_TIMEOUT: Duration = Duration::from_secs(300);
/// Time for which the rest of a refused body is discarded.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);

/// A request body of at most `limit` bytes.
pub(crate) struct BodyReader {
    stream: BodyDataStream,
    /// The `Content-Length`, if the client sent one.
    declared: Option<u64>,
    limit: u32,
    read: u64,
    deadline: Instant,
}

impl BodyReader {
    pub(crate) fn new(body: Body, limit: u32) -> Self {
        Self {
            declared: body.size_hint().exact(),
            stream: body.into_data_stream(),
            limit,
            read: 0,
            deadline: Instant::now() + BODY_TIMEOUT,
        }
    }

    /// Reads until it has at least `min_bytes` bytes. It returns fewer only at the body's end.
    pub(crate) async fn read(&mut self, min_bytes: usize) -> Result<Vec<u8>, RequestError> {
        let interrupted =
            || RequestError::Invalid("the body was cut off or too slow: send it again".to_owned());
        let mut bytes = Vec::new();
        loop {
            if self.read.max(self.declared.unwrap_or(0)) > u64::from(self.limit) {
                return Err(RequestError::TooLarge {
                    what: "the request's body",
                    limit: self.limit.into(),
                });
            }
            if bytes.len() >= min_bytes {
                return Ok(bytes);
            }
            match timeout_at(self.deadline, self.stream.next()).await {
                Ok(None) => return Ok(bytes),
                Ok(Some(Ok(frame))) => {
                    self.read += frame.len() as u64;
                    bytes.extend_from_slice(&frame);
                }
                Ok(Some(Err(_))) | Err(_) => return Err(interrupted()),
            }
        }
    }

    /// Parses the body as JSON. Keep the permit for as long as the value is in memory.
    pub(crate) async fn json<'a, T: DeserializeOwned>(
        &mut self,
        budget: &'a Semaphore,
    ) -> Result<(T, SemaphorePermit<'a>), RequestError> {
        let declared = self.declared.and_then(|bytes| u32::try_from(bytes).ok());
        let permit = budget.try_acquire_many(declared.unwrap_or(self.limit).min(self.limit));
        let permit = permit.map_err(|_| RequestError::Busy)?;
        let value = serde_json::from_slice(&self.read(usize::MAX).await?).map_err(|error| {
            // The parser's message can quote the body, which may be huge.
            RequestError::Invalid(format!(
                "the body is not the JSON that this route takes (line {}, column {}): see \
                 docs/reference/relay.md",
                error.line(),
                error.column()
            ))
        })?;
        Ok((value, permit))
    }

    /// Discards the rest of the body. Closing a connection with unread bytes resets it, and the
    /// client would then never see the error.
    pub(crate) async fn finish(mut self) {
        let discard = async { while let Some(Ok(_)) = self.stream.next().await {} };
        let _ = timeout(DISCARD_TIMEOUT, discard).await;
    }
}
