//! The state that all requests share, and the bridge from their tasks to the blocking storage.

use crate::error::RequestError;
use crate::owners::Owners;
use crate::storage::Storage;
use axum::http::HeaderMap;
use obelysk_endpoint::web::bearer;
use obelysk_net::identity::FolderLock;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use tokio::sync::Semaphore;

/// Maximum number of storage operations at a time. It is far below the size of tokio's pool of
/// blocking threads, because each operation needs a second thread for the blob store.
pub(crate) const MAX_OPERATIONS: usize = 32;

pub struct Service {
    pub url: String,
    pub storage: Storage,
    pub owners: Owners,
    /// The label of the store that reports are forwarded to.
    pub forwards_to: Option<String>,
    /// Wakes the forwarding thread.
    pub forward_signal: SyncSender<()>,
    pub operations: Arc<Semaphore>,
    /// One permit for each byte of the JSON bodies that are in memory.
    pub body_budget: Semaphore,
    /// The same for the marketplace's routes. Their bodies are large, so a few slow ones would
    /// otherwise hold up every upload.
    pub marketplace_budget: Semaphore,
    /// Held for as long as any thread can write, so that only one process uses the folder.
    pub _folder_lock: FolderLock,
}

impl Service {
    /// Runs blocking work to its end, even if the client disconnects.
    pub async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, RequestError> + Send + 'static,
    ) -> Result<T, RequestError> {
        let permit = self.operations.clone().acquire_owned().await;
        let service = self.clone();
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work(&service)
        });
        task.await.map_err(RequestError::storage)?
    }

    /// Returns the owner of the request's key.
    pub async fn authenticate(
        self: &Arc<Self>,
        headers: &HeaderMap,
    ) -> Result<String, RequestError> {
        let key = presented_key(headers).ok_or(RequestError::InvalidKey)?;
        self.run(move |service| service.owners.authenticate(&service.storage.index, &key))
            .await
    }

    pub(crate) fn wake_forwarder(&self) {
        // A full channel already holds a signal, and a closed one means that forwarding is off.
        let _ = self.forward_signal.try_send(());
    }
}

/// Returns the key in the marketplace's header, or else the bearer token.
pub(crate) fn presented_key(headers: &HeaderMap) -> Option<String> {
    let key = headers.get("x-api-key").and_then(|key| key.to_str().ok());
    key.or_else(|| bearer(headers)).map(str::to_owned)
}
