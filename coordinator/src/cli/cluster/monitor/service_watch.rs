//! Polls a service of the leader that answers each empty request with a list.

use crate::cli::cluster::admin_client::AdminClient;
use obelysk_node::service::{self, LeaderStream, ServiceError};
use serde::de::DeserializeOwned;

/// Polls one service, reusing its stream.
pub struct ServiceWatch {
    service: &'static str,
    stream: Option<LeaderStream>,
    /// Whether the coordinator runs an older release that lacks the service.
    is_unsupported: bool,
}

impl ServiceWatch {
    pub const fn new(service: &'static str) -> Self {
        Self {
            service,
            stream: None,
            is_unsupported: false,
        }
    }

    /// Returns the current list, or `None` if the coordinator cannot provide it now.
    pub async fn fetch<T: DeserializeOwned>(&mut self, admin: &AdminClient) -> Option<Vec<T>> {
        let stream = match self.stream.take() {
            Some(stream) => Ok(stream),
            None if self.is_unsupported => return None,
            None => admin.dialer().ok()?.open(self.service).await,
        };
        self.is_unsupported = matches!(stream, Err(ServiceError::Unsupported(_)));
        let mut stream = stream.ok()?;
        service::send(&mut stream.send, &(), &[]).await.ok()?;
        let (list, _) = service::receive(&mut stream.recv, 0).await.ok()??;
        self.stream = Some(stream);
        Some(list)
    }

    /// Closes the stream.
    pub async fn close(self) {
        if let Some(stream) = self.stream {
            stream.close().await;
        }
    }
}
