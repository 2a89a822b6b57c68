//! Sends this process's downloaded weights to the nodes that hold the leader's ticket for them, and
//! tells the leader which files it has (see [`obelysk_net::service::weights`]).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use obelysk_model::bounded_cache::BoundedCache;
use obelysk_net::identity::Id;
use obelysk_net::service::weights::{self, Offer, Request, SourceKeys};
use obelysk_net::service::{self, Opening, ServiceError, read_opening};
use obelysk_wire::BlobRef;
use quinn::Connection;
use tokio::task::JoinSet;

use super::{ModelCache, run_blocking};
use obelysk_net::error::TransportError;
use obelysk_net::transport::{
    Accepted, BlobSource, FileSource, IDLE_TIMEOUT_MS, Listener, Transport, connection_error,
};

/// Maximum number of connections, with or without a ticket. The leader sends far fewer.
const MAX_CONNECTIONS: usize = 256;
/// Time in which a peer must connect and present its ticket.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between checks for files that have arrived or been evicted.
const OFFER_INTERVAL: Duration = Duration::from_millis(500);
/// Number of files whose chunks' digests are retained, which takes reading them once.
const MAX_OUTLINES: usize = 256;

/// The shared state of the tasks that send weights.
struct WeightServer {
    cache: Arc<ModelCache>,
    secret: [u8; 32],
    files: BoundedCache<FileSource, [u8; 32]>,
}

impl ModelCache {
    /// Opens the port, and returns the task that serves it. `advertised` is the host and port that other
    /// nodes dial, unless they are those that the leader sees.
    pub(crate) async fn share(
        self: &Arc<Self>,
        listen: SocketAddr,
        advertised: Option<(String, u16)>,
    ) -> Result<impl Future<Output = ()> + use<>, TransportError> {
        let SourceKeys { tls, pin, secret } = SourceKeys::generate()?;
        let transport = Transport::process_default();
        let listener = Listener::bind(listen, &tls, IDLE_TIMEOUT_MS, transport).await?;
        tracing::info!(address = %listener.local_addr(), "sharing weights");
        let (host, port) = advertised.unzip();
        let _ = self.shared.offer.set(Offer {
            host,
            port: port.unwrap_or(listener.local_addr().port()),
            pin: Id(pin.bytes()),
            secret: Id(secret),
        });
        let server = Arc::new(WeightServer {
            cache: self.clone(),
            secret,
            files: BoundedCache::new(MAX_OUTLINES),
        });
        Ok(async move {
            let mut connections = JoinSet::new();
            while let Some(accepted) = listener.accept().await {
                while connections.try_join_next().is_some() {}
                if connections.len() >= MAX_CONNECTIONS {
                    accepted.incoming.refuse();
                    continue;
                }
                let server = server.clone();
                connections.spawn(async move {
                    if let Err(error) = server.serve(accepted).await {
                        tracing::debug!(%error, "a download of weights ended");
                    }
                });
            }
        })
    }

    /// Keeps the leader's list of this process's files up to date, while the connection lasts.
    pub(crate) async fn offer_files(self: Arc<Self>, connection: Connection) {
        let Some(offer) = self.shared.offer.get() else {
            return;
        };
        let report = async {
            let (mut send, _recv) = service::open(&connection, weights::SERVICE).await?;
            service::send(&mut send, &Request::Offer(offer.clone()), &[]).await?;
            let mut offered = Vec::new();
            while connection.close_reason().is_none() {
                let files: Vec<Id<32>> = self.complete_weights().into_keys().map(Id).collect();
                if files != offered {
                    service::send(&mut send, &files, &[]).await?;
                    offered = files;
                }
                tokio::time::sleep(OFFER_INTERVAL).await;
            }
            Ok::<_, ServiceError>(())
        };
        if let Err(error) = report.await {
            tracing::debug!(%error, "the weights are not offered to other nodes");
        }
    }

    /// Returns the paths of the files of weights that are on disk and verified, by digest.
    fn complete_weights(&self) -> BTreeMap<[u8; 32], PathBuf> {
        let models: Vec<_> = self.state().models.values().cloned().collect();
        let mut paths = BTreeMap::new();
        for model in models {
            for file in &model.manifest.files {
                if file.segment().is_some_and(|it| self.is_ready(&model, it)) {
                    paths.insert(file.blob.digest, model.folder.path.join(&file.name));
                }
            }
        }
        paths
    }
}

impl WeightServer {
    /// Sends one file, if the peer has a ticket for it.
    async fn serve(&self, accepted: Accepted) -> Result<(), ServiceError> {
        let Accepted { incoming, tcp, .. } = accepted;
        let handshake = async {
            let lost = |error| connection_error(&error);
            let connection = incoming.accept().map_err(lost)?.await.map_err(lost)?;
            let (mut send, mut recv) = connection.accept_bi().await.map_err(lost)?;
            let opening = read_opening(&mut recv, 0).await?;
            if !matches!(opening, Some(Opening::Service(name)) if name == weights::TICKET_SERVICE) {
                return Err(ServiceError::Invalid("no ticket".to_owned()));
            }
            let blob = weights::check_ticket(&self.secret, &mut send, &mut recv).await?;
            Ok((connection, send, blob))
        };
        let (connection, mut send, blob) = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .map_err(|_| TransportError::Timeout(HANDSHAKE_TIMEOUT.as_secs()))??;
        let mut file = None;
        if let Some(blob) = blob {
            tcp.iter().for_each(|tcp| tcp.mark_authenticated());
            file = self.open(blob).await;
        }
        let file = file.as_deref().map(|file| file as &dyn BlobSource);
        weights::send_file(&connection, &mut send, file).await?;
        // The peer closes once it has read everything.
        let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, connection.closed()).await;
        Ok(())
    }

    async fn open(&self, blob: BlobRef) -> Option<Arc<FileSource>> {
        let path = self.cache.complete_weights().remove(&blob.digest)?;
        if let Some(file) = self.files.get(&blob.digest).filter(|it| it.path == path) {
            return Some(file);
        }
        let file = run_blocking(move || FileSource::open(path)).await.ok();
        let file = Arc::new(file.filter(|file| file.blob() == blob)?);
        self.files.insert(blob.digest, file.clone(), 1);
        Some(file)
    }
}
