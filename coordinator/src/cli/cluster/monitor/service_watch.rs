//! Polls a service of the leader that answers each request with one frame.

use crate::cli::cluster::admin_client::AdminClient;
use obelysk_net::service::{self, LeaderStream};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Maximum size of a response in a frame's payload: far more than thousands of nodes and jobs need.
const MAX_PAYLOAD_BYTES: u64 = 256 << 20;

/// Polls one service, reusing its stream.
pub(crate) struct ServiceWatch {
    service: &'static str,
    stream: Option<LeaderStream>,
}

impl ServiceWatch {
    pub(crate) const fn new(service: &'static str) -> Self {
        Self {
            service,
            stream: None,
        }
    }

    /// Returns the list with which the service answers an empty request, or `None` if the
    /// coordinator cannot provide it now.
    pub(crate) async fn fetch<T: DeserializeOwned>(
        &mut self,
        admin: &AdminClient,
    ) -> Option<Vec<T>> {
        Some(self.exchange(admin, &()).await?.0)
    }

    /// Like [`Self::fetch`], for a service that takes a request and answers in the payload.
    pub(crate) async fn request<T: DeserializeOwned>(
        &mut self,
        admin: &AdminClient,
        request: &impl Serialize,
    ) -> Option<T> {
        let ((), payload) = self.exchange(admin, request).await?;
        serde_json::from_slice(&payload).ok()
    }

    async fn exchange<T: DeserializeOwned>(
        &mut self,
        admin: &AdminClient,
        request: &impl Serialize,
    ) -> Option<(T, Vec<u8>)> {
        let stream = match self.stream.take() {
            Some(stream) => Ok(stream),
            None => admin.dialer().ok()?.open(self.service).await,
        };
        let mut stream = stream.ok()?;
        service::send(&mut stream.send, request, &[]).await.ok()?;
        let response = service::receive(&mut stream.recv, MAX_PAYLOAD_BYTES).await;
        let frame = response.ok()??;
        self.stream = Some(stream);
        Some(frame)
    }

    /// Closes the stream.
    pub(crate) async fn close(self) {
        if let Some(stream) = self.stream {
            stream.close().await;
        }
    }
}
