//! The parts that all HTTP servers of the project share: a limit on open connections, and limits on
//! request headers and bodies.

use std::sync::Arc;
use std::time::Duration;

use http_body_util::BodyExt as _;
use hyper::StatusCode;
use hyper::body::{Body, Bytes};
use hyper::server::conn::http1;
use hyper_util::rt::TokioTimer;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Delay after a failed `accept`, which usually means that the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// A TCP listener that limits the number of open connections. Further clients wait in the operating
/// system's queue.
#[derive(Debug)]
pub struct BoundedListener {
    listener: TcpListener,
    slots: Arc<Semaphore>,
}

/// Counts one connection against the limit of a [`BoundedListener`] until it is dropped.
#[derive(Debug)]
pub struct ConnectionSlot {
    _permit: OwnedSemaphorePermit,
}

impl BoundedListener {
    /// Wraps `listener`, allowing at most `max_connections` open connections.
    #[must_use]
    pub fn new(listener: TcpListener, max_connections: usize) -> Self {
        Self {
            listener,
            slots: Arc::new(Semaphore::new(max_connections)),
        }
    }

    /// Waits for a free slot and then for a client. Keep the slot for as long as the connection is
    /// open.
    ///
    /// Failures are retried. The future can be cancelled without losing a connection.
    pub async fn accept(&self) -> (TcpStream, ConnectionSlot) {
        loop {
            if let Ok(permit) = self.slots.clone().acquire_owned().await
                && let Ok((stream, _)) = self.listener.accept().await
            {
                return (stream, ConnectionSlot { _permit: permit });
            }
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
        }
    }
}

/// Returns HTTP/1 server settings that close a connection whose request headers are too slow or too
/// large.
///
/// # Panics
/// Panics if `max_header_bytes` is below hyper's minimum of 8 KiB.
#[must_use]
pub fn server(header_timeout: Duration, max_header_bytes: usize) -> http1::Builder {
    let mut server = http1::Builder::new();
    server
        .timer(TokioTimer::new())
        .header_read_timeout(header_timeout)
        .max_buf_size(max_header_bytes);
    server
}

/// The response to a request whose body was too slow or too large.
#[derive(Debug)]
pub struct BodyRefusal {
    /// The HTTP status.
    pub status: StatusCode,
    /// The error's code in the API.
    pub code: &'static str,
    /// The message for the client.
    pub text: String,
}

/// Returns a request's whole body. One that is too large is still read to its end, because closing
/// a connection with unread bytes resets it, and the client would never see the error.
///
/// # Errors
/// If the body is late, truncated, or longer than `max_bytes`.
pub async fn read_body(
    mut body: impl Body<Data = Bytes> + Unpin,
    max_bytes: usize,
) -> Result<Bytes, BodyRefusal> {
    let mut bytes = Some(Vec::new());
    let read = async {
        while let Some(frame) = body.frame().await {
            let data = frame.ok()?.into_data().unwrap_or_default();
            bytes.take_if(|bytes| bytes.len() + data.len() > max_bytes);
            if let Some(bytes) = &mut bytes {
                bytes.extend_from_slice(&data);
            }
        }
        Some(())
    };
    let end = tokio::time::timeout(BODY_TIMEOUT, read).await;
    match (bytes, end) {
        (Some(bytes), Ok(Some(()))) => Ok(bytes.into()),
        (Some(_), Err(_)) => Err(BodyRefusal {
            status: StatusCode::REQUEST_TIMEOUT,
            code: "request_timeout",
            text: "the body did not arrive in time".to_owned(),
        }),
        _ => Err(BodyRefusal {
            status: StatusCode::PAYLOAD_TOO_LARGE,
            code: "request_too_large",
            text: format!("the body has more than {max_bytes} bytes, or was truncated"),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_client_above_the_limit_waits_for_a_free_slot() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let listener = BoundedListener::new(listener, 1);
        let _first = TcpStream::connect(address).await.unwrap();
        let second = TcpStream::connect(address).await.unwrap();
        let (_stream, slot) = listener.accept().await;
        assert!(
            tokio::time::timeout(Duration::from_millis(50), listener.accept())
                .await
                .is_err()
        );
        drop(slot);
        let (stream, _slot) = listener.accept().await;
        assert_eq!(stream.peer_addr().unwrap(), second.local_addr().unwrap());
    }
}
