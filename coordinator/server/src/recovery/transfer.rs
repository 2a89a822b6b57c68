//! Both sides of the backup service. The leader sends a snapshot, and then each of its blobs that
//! the client requests, in chunks.
//!
//! A snapshot contains the certificate authority's key. An administrator of several coordinators can
//! get that anyway, by joining as another. A standalone coordinator also requires a secret from its
//! folder, so that revoking a leaked administrator's file remains enough.

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use obelysk_net::error::TransportError;
use obelysk_net::identity::{Id, IdentityError, NodeKey, NodeKeyId, read_private, write_private};
use obelysk_net::service::{self, LeaderStream, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use obelysk_wire::{BlobRef, CHUNK_BYTES};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::snapshot::{self, Snapshot};
use super::{KEY_FILE, RecoveryError};
use crate::handle::Handle;
use crate::models::referenced_blobs;
use crate::shared::Shared;

/// The service's name.
pub(crate) const SERVICE: &str = "backup/1";
/// Time for which one side waits for the other, which may be verifying a whole model's files.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum size of the key's file.
const MAX_KEY_BYTES: u64 = 4096;

#[derive(Serialize, Deserialize)]
struct SnapshotRequest {
    key: Option<Id<32>>,
}

#[derive(Serialize, Deserialize)]
struct BlobRequest {
    digest: Id<32>,
    length: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Response {
    Data,
    Failed(String),
}

fn read_key(path: &Path) -> Result<Option<blake3::Hash>, IdentityError> {
    Ok(read_private(path, MAX_KEY_BYTES)?.map(|secret| blake3::hash(&secret)))
}

impl Handle {
    /// Allows backups by the administrators who can read a key in this folder, and creates the key
    /// if necessary.
    ///
    /// # Errors
    /// [`IdentityError`] if the key cannot be read or written.
    pub fn offer_backups(&self, state_folder: &Path) -> Result<(), IdentityError> {
        let path = state_folder.join(KEY_FILE);
        if !path.exists() {
            write_private(&path, &NodeKey::generate()?.to_pkcs8())?;
        }
        if let Some(key) = read_key(&path)? {
            self.shared.backup_key.get_or_init(|| key);
        }
        Ok(())
    }
}

async fn receive<T: DeserializeOwned>(
    recv: &mut RecvStream,
    max_payload: u64,
) -> Result<(T, Vec<u8>), ServiceError> {
    let frame = tokio::time::timeout(IDLE_TIMEOUT, service::receive(recv, max_payload)).await;
    let frame = frame.map_err(|_| TransportError::Timeout(IDLE_TIMEOUT.as_secs()))??;
    Ok(frame.ok_or(TransportError::Truncated("during a backup"))?)
}

/// Serves one backup, until the client disconnects or is revoked.
pub(crate) async fn serve(
    shared: &Shared,
    admin: NodeKeyId,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    service::accept(send).await?;
    let (SnapshotRequest { key }, _) = receive(recv, 0).await?;
    // Hashes are compared in constant time.
    let has_key = shared
        .backup_key
        .get()
        .zip(key)
        .is_some_and(|(own, given)| *own == given.0);
    if shared.raft.is_none() && !has_key {
        let reason = format!(
            "a single coordinator is backed up only with the `{KEY_FILE}` of its folder; put a copy \
             beside the admin credential file"
        );
        return service::send(send, &Response::Failed(reason), &[]).await;
    }
    let Some(term) = shared
        .leader_term()
        .filter(|_| shared.admissions.is_admin(admin))
    else {
        return Ok(());
    };
    tracing::info!(%admin, "sending a backup");
    let snapshot = Snapshot::new(term, shared.ledger.lock().clone());
    let referenced = referenced_blobs(&snapshot.ledger, &shared.blobs).await;
    service::send(send, &Response::Data, &snapshot.encode()).await?;
    loop {
        let (BlobRequest { digest, length }, _) = receive(recv, 0).await?;
        let blob = BlobRef {
            digest: digest.0,
            length,
        };
        if !shared.admissions.is_admin(admin) {
            return Ok(());
        }
        let source = if referenced.blobs.contains(&blob) {
            shared
                .blobs
                .source(blob)
                .await
                .map_err(|error| error.to_string())
        } else {
            Err("the leader cannot read the list of files that names it".to_owned())
        };
        match source {
            Ok(source) => {
                for index in 0..length.div_ceil(CHUNK_BYTES) {
                    service::send(send, &Response::Data, &source.chunk(index).await?).await?;
                }
            }
            Err(reason) => service::send(send, &Response::Failed(reason), &[]).await?,
        }
    }
}

/// Downloads the snapshot. The key's file need not exist.
pub(super) async fn fetch_snapshot(
    stream: &mut LeaderStream,
    key_file: &Path,
) -> Result<Snapshot, RecoveryError> {
    let key = read_key(key_file)?.map(|key| Id(*key.as_bytes()));
    service::send(&mut stream.send, &SnapshotRequest { key }, &[]).await?;
    match receive(&mut stream.recv, snapshot::MAX_BYTES).await? {
        (Response::Data, bytes) => Snapshot::decode(&bytes),
        (Response::Failed(reason), _) => Err(ServiceError::refused(reason).into()),
    }
}

/// Downloads a blob without verifying it. Returns `false` if the leader cannot read it.
pub(super) async fn fetch_blob(
    stream: &mut LeaderStream,
    blob: BlobRef,
    file: &mut impl Write,
) -> Result<bool, RecoveryError> {
    let request = BlobRequest {
        digest: Id(blob.digest),
        length: blob.length,
    };
    service::send(&mut stream.send, &request, &[]).await?;
    for _ in 0..blob.length.div_ceil(CHUNK_BYTES) {
        match receive(&mut stream.recv, CHUNK_BYTES).await? {
            (Response::Data, chunk) => file.write_all(&chunk)?,
            (Response::Failed(reason), _) => {
                tracing::error!(blob = %request.digest, reason, "a blob is not backed up");
                return Ok(false);
            }
        }
    }
    Ok(true)
}
