//! Writes a backup's folder, and copies its blobs back. The folder has a snapshot and a blob store.
//! The snapshot is replaced after its blobs have arrived, so an interrupted update leaves the
//! previous backup intact.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use obelysk_coordinator_blobs::{BlobError, Blobs};
use obelysk_net::identity::{FolderLock, write_private};
use obelysk_net::service::Dialer;
use obelysk_wire::BlobRef;

use super::snapshot::{self, Snapshot};
use super::{RecoveryError, Summary, transfer};
use crate::models::referenced_blobs;

/// The folder of the blobs, each in a file named by its digest. No coordinator's folder has this
/// name, so that a backup can never prune a live store.
const STORE: &str = "blobs.backup";
/// The file in which one blob at a time arrives.
const INCOMING: &str = "incoming.backup";

/// Creates or updates a backup of a running cluster, downloading only the blobs that it lacks.
///
/// # Errors
/// [`RecoveryError`] if the leader refuses, or the folder is unusable or belongs to another cluster.
pub async fn backup(
    dialer: &mut Dialer,
    key_file: &Path,
    folder: &Path,
) -> Result<Summary, RecoveryError> {
    let mut stream = dialer.open(transfer::SERVICE).await?;
    let snapshot = transfer::fetch_snapshot(&mut stream, key_file).await?;
    let mut summary = Summary::of(&snapshot)?;
    let _lock = FolderLock::take(folder)?;
    if let Some(previous) = Snapshot::read(folder)?
        && previous.authority()?.cluster() != summary.cluster
    {
        return Err(RecoveryError::OtherCluster(folder.to_owned()));
    }
    let store = Blobs::local(&folder.join(STORE), 0)?;
    let fetch = async |blob, file: &mut File| transfer::fetch_blob(&mut stream, blob, file).await;
    let referenced = copy_blobs(&snapshot, &store, folder, &mut summary, fetch).await?;
    stream.close().await;
    write_private(&folder.join(snapshot::FILE), &snapshot.encode())?;
    if summary.missing_blobs == 0 {
        store
            .collect(|blob| referenced.contains(blob), Duration::ZERO)
            .await?;
    }
    Ok(summary)
}

/// Copies a backup's blobs into a coordinator's store. The backup is only read, so it may be on a
/// read-only volume.
pub(super) async fn restore_blobs(
    backup: &Path,
    snapshot: &Snapshot,
    store: &Blobs,
    state_folder: &Path,
    summary: &mut Summary,
) -> Result<(), RecoveryError> {
    let fetch = async |blob, file: &mut File| {
        match File::open(Blobs::path_in(&backup.join(STORE), blob)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(false),
            source => std::io::copy(&mut source?, file)?,
        };
        Ok(true)
    };
    copy_blobs(snapshot, store, state_folder, summary, fetch)
        .await
        .map(drop)
}

/// Makes `store` hold an intact copy of each of the snapshot's blobs that `fetch` can supply.
/// Returns the blobs that the snapshot references.
async fn copy_blobs(
    snapshot: &Snapshot,
    store: &Blobs,
    work_folder: &Path,
    summary: &mut Summary,
    mut fetch: impl AsyncFnMut(BlobRef, &mut File) -> Result<bool, RecoveryError>,
) -> Result<BTreeSet<BlobRef>, RecoveryError> {
    let incoming = work_folder.join(INCOMING);
    let mut options = File::options();
    options.write(true).create(true).truncate(true).mode(0o600);
    let mut seen = BTreeSet::new();
    // The first pass brings the models' lists of files, and the second the files.
    for _ in 0..2 {
        for blob in referenced_blobs(&snapshot.ledger, store).await.blobs {
            if blob.length == 0 || !seen.insert(blob) {
                continue;
            }
            summary.bytes += blob.length;
            // Computing the outline verifies the stored copy.
            if store.outline(blob).await.is_ok() {
                continue;
            }
            if fetch(blob, &mut options.open(&incoming)?).await? {
                match store.put_file(blob, &incoming).await {
                    Ok(()) => summary.copied_bytes += blob.length,
                    // The copy does not match its digest.
                    Err(BlobError::File { .. }) => summary.missing_blobs += 1,
                    Err(error) => return Err(error.into()),
                }
            } else {
                summary.missing_blobs += 1;
            }
            fs::remove_file(&incoming)?;
        }
    }
    Ok(seen)
}
