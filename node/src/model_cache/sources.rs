//! Downloads a segment's weights from the source that the leader names: a follower, a node that shares
//! its copy, or else the leader itself (see [`obelysk_net::service::weights`]).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use obelysk_net::identity::Id;
use obelysk_net::service::weights::{self, Answer, Request, Ticket, Wanted};
use obelysk_net::service::{self, ServiceError};
use obelysk_wire::BlobRef;
use quinn::{Connection, RecvStream, SendStream};

use super::ModelCache;
use obelysk_net::CoordinatorAddress;
use obelysk_net::error::TransportError;
use obelysk_net::transport::{
    CompleteBlob, ProgressCallback, connection_error, fetch_with_progress,
};

/// A smaller file takes less time than the handshake with another machine.
const MIN_BYTES: u64 = 256 << 10;
/// Time for which a source is avoided after it has failed.
const AVOIDED_FOR: Duration = Duration::from_secs(600);
/// Maximum number of avoided sources. A node that can reach none then stops trying further ones.
const MAX_AVOIDED: usize = 8;
/// A source is given up once it sends less than [`MIN_WINDOW_BYTES`] in such a time. A silent one then
/// costs a third of the default lease.
const WINDOW: Duration = Duration::from_secs(20);
const MIN_WINDOW_BYTES: u64 = 20 << 20;

/// Completes when a download, which has `received` bytes so far, has become too slow.
async fn too_slow(received: &AtomicU64) {
    let mut earlier = 0;
    loop {
        tokio::time::sleep(WINDOW).await;
        let now = received.load(Ordering::Relaxed);
        if now.saturating_sub(std::mem::replace(&mut earlier, now)) < MIN_WINDOW_BYTES {
            return;
        }
    }
}

/// The sources that have failed this process, by address, with the time of their failure.
#[derive(Debug, Default)]
pub(super) struct FailedSources(BTreeMap<String, Instant>);

impl FailedSources {
    fn recent(&mut self) -> Vec<String> {
        self.0.retain(|_, at| at.elapsed() < AVOIDED_FOR);
        self.0.keys().cloned().collect()
    }
}

/// The leader's choice. It counts the download against that source until this is dropped.
struct Choice {
    /// `None` for the leader itself.
    source: Option<(String, Ticket)>,
    _stream: (SendStream, RecvStream),
}

impl ModelCache {
    /// Downloads a model's file from the cluster's machines. A source that fails costs only time, since
    /// the leader then sends the rest.
    pub(super) async fn fetch_from_cluster(
        &self,
        connection: &Connection,
        blob: BlobRef,
        on_received: &ProgressCallback<'_>,
    ) -> Result<CompleteBlob, TransportError> {
        let parts = &self.shared.partial_downloads;
        let choice = self.choose_source(connection, blob, on_received).await?;
        if let Some((address, ticket)) = choice.as_ref().and_then(|it| it.source.as_ref())
            && let Ok(source) = address.parse::<CoordinatorAddress>()
        {
            let host = format!("{}:{}", source.host, source.port);
            let received = AtomicU64::new(0);
            let on_progress = |bytes| {
                received.store(bytes, Ordering::Relaxed);
                on_received(bytes)
            };
            let fetched = tokio::select! {
                fetched = weights::fetch(&source, ticket, parts, &on_progress) => fetched,
                () = too_slow(&received) => Err(TransportError::Lost("it is too slow".to_owned())),
                // The work is leased again, perhaps to another node.
                error = connection.closed() => return Err(connection_error(&error)),
            };
            match fetched {
                Err(error @ (TransportError::Unwanted | TransportError::Disk { .. })) => {
                    return Err(error);
                }
                Err(error) => {
                    tracing::info!(source = host, %error, "cannot download weights from there; asking the leader");
                    let failed = &mut self.state().failed_sources;
                    failed.0.insert(address.clone(), Instant::now());
                }
                Ok(download) => {
                    tracing::info!(source = host, bytes = blob.length, "downloaded weights");
                    return Ok(download);
                }
            }
        }
        fetch_with_progress(connection, parts, blob, self.storage.limit(), on_received).await
    }

    /// Asks the leader for a source. Returns `None` if the file is not worth it, or the leader predates
    /// the service.
    async fn choose_source(
        &self,
        connection: &Connection,
        blob: BlobRef,
        on_received: &ProgressCallback<'_>,
    ) -> Result<Option<Choice>, TransportError> {
        let avoided = self.state().failed_sources.recent();
        if !(MIN_BYTES..=self.storage.limit()).contains(&blob.length)
            || avoided.len() >= MAX_AVOIDED
        {
            return Ok(None);
        }
        let request = Request::Find(Wanted {
            digest: Id(blob.digest),
            length: blob.length,
            avoided,
            will_share: self.shared.offer.get().is_some(),
        });
        let exchange = async {
            let (mut send, mut recv) = service::open(connection, weights::SERVICE).await?;
            service::send(&mut send, &request, &[]).await?;
            let source = loop {
                match service::receive(&mut recv, 0).await? {
                    // The leader ends the wait within the lease.
                    Some((Answer::Wait, _)) if on_received(0) => {}
                    Some((Answer::Wait, _)) => return Err(TransportError::Unwanted.into()),
                    Some((Answer::Source { address, ticket }, _)) => break Some((address, ticket)),
                    Some((Answer::Leader, _)) | None => break None,
                }
            };
            let _stream = (send, recv);
            Ok::<_, ServiceError>(Choice { source, _stream })
        };
        match exchange.await {
            Err(ServiceError::Transport(TransportError::Unwanted)) => Err(TransportError::Unwanted),
            // If the connection has failed, so does the download from the leader.
            choice => Ok(choice.ok()),
        }
    }
}
