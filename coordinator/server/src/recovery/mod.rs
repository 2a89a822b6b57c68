//! Disaster recovery: backs up a running cluster, and rebuilds a coordinator's folder from a backup
//! or from the log of one survivor.
//!
//! Either way the result is a standalone coordinator with the cluster's certificate authority. If it
//! becomes one of several again, it gets a new key, so it and the old members refuse each other.

mod backup;
mod snapshot;
pub(crate) mod transfer;

use std::fs;
use std::path::{Path, PathBuf};

use obelysk_coordinator_blobs::{BlobError, Blobs};
use obelysk_coordinator_consensus::{Machine as _, Solo, SoloError};
use obelysk_coordinator_core::ledger::{Document, Entry, Ledger, SecretBytes};
use obelysk_coordinator_identity::{AdmissionError, Registry};
use obelysk_coordinator_raft::salvage;
use obelysk_net::CoordinatorAddress;
use obelysk_net::identity::{
    ClusterId, FolderLock, Id, IdentityError, private_folder, write_private,
};
use obelysk_net::service::{Dialer, ServiceError};

use crate::replica::{ReplicaError, files};
pub use backup::backup;
use snapshot::Snapshot;

/// The file in a standalone coordinator's folder that allows backups.
pub const KEY_FILE: &str = "backup.key";
/// Terms that are skipped, because the lost coordinators may have used them. Lease numbers and the
/// right to delete from a bucket derive from the term.
const SKIPPED_TERMS: u64 = 10_000;
/// The new log, until it is complete.
const STAGED_LOG: &str = "ledger.staged";
/// A marker that keeps a coordinator from founding a new cluster in a half-written folder.
const UNFINISHED: &str = "recovery.unfinished";
/// The folder to which a survivor's Raft files are moved.
const RETIRED: &str = "raft.moved";

/// The reason why a backup, a restore or a recovery failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RecoveryError {
    /// The leader is unreachable or refuses.
    #[error(transparent)]
    Service(#[from] ServiceError),
    /// A folder is in use, or a secret file is unusable.
    #[error(transparent)]
    File(#[from] IdentityError),
    /// A blob store failed.
    #[error(transparent)]
    Blobs(#[from] BlobError),
    /// The new log cannot be written.
    #[error(transparent)]
    Log(#[from] SoloError),
    /// The certificate authority or the registry is unreadable.
    #[error(transparent)]
    Admission(#[from] AdmissionError),
    /// The survivor's key is unreadable.
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    /// Another file operation failed.
    #[error("{0}; check the folders' owners and free space, and repeat the command")]
    Io(#[from] std::io::Error),
    /// The snapshot cannot be decoded.
    #[error("the backup is damaged or from a later release; use another folder, or that release")]
    Damaged,
    /// The folder has no snapshot.
    #[error("{0} holds no finished backup; give a folder that `obelysk coordinator backup` wrote")]
    NoBackup(PathBuf),
    /// The folder has the backup of another cluster.
    #[error("{0} holds the backup of another cluster; choose another folder")]
    OtherCluster(PathBuf),
    /// The folder has a coordinator's state.
    #[error("{0} already holds a coordinator; move it away, or choose another folder with --state")]
    Occupied(PathBuf),
    /// The folder has no usable Raft log.
    #[error("cannot recover: {0}; use another survivor, or `obelysk coordinator restore`")]
    NoSurvivor(String),
    /// Another member answers.
    #[error(
        "another coordinator of this cluster is running ({0}); if a majority is lost, stop all \
         survivors first, and otherwise use `obelysk coordinator remove`"
    )]
    StillRunning(String),
    /// An earlier command was interrupted.
    #[error("`obelysk coordinator restore` or `recover` was interrupted in {0}; repeat it")]
    Unfinished(PathBuf),
}

/// The credentials that stay valid, although they may have been revoked after the snapshot.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct Keep {
    /// Whether clients stay valid.
    pub clients: bool,
    /// Whether nodes stay members.
    pub nodes: bool,
}

/// The contents of a backup or a rebuilt folder.
#[derive(Debug)]
#[non_exhaustive]
pub struct Summary {
    /// The cluster's id.
    pub cluster: ClusterId,
    /// The time of the snapshot.
    pub unix_s: u64,
    /// The size of its blobs.
    pub bytes: u64,
    /// The size of the blobs that had to be copied.
    pub copied_bytes: u64,
    /// Number of blobs that are missing or damaged at the source.
    pub missing_blobs: u64,
    /// The clients and nodes that stay valid, each as `client ID NAME` or `node ID NAME`.
    pub kept: Vec<String>,
}

impl Summary {
    fn of(snapshot: &Snapshot) -> Result<Self, RecoveryError> {
        Ok(Self {
            cluster: snapshot.authority()?.cluster(),
            unix_s: snapshot.unix_s,
            bytes: 0,
            copied_bytes: 0,
            missing_blobs: 0,
            kept: Vec::new(),
        })
    }
}

/// Checks that a coordinator may start in this folder.
///
/// # Errors
/// [`RecoveryError::Unfinished`].
pub fn check_finished(folder: &Path) -> Result<(), RecoveryError> {
    if folder.join(UNFINISHED).exists() && !folder.join(files::STANDALONE_LOG).exists() {
        return Err(RecoveryError::Unfinished(folder.to_owned()));
    }
    // The command may have been interrupted just before it removed the marker.
    let _ = fs::remove_file(folder.join(UNFINISHED));
    Ok(())
}

/// Builds a coordinator's folder from a backup, and copies the blobs into `store`.
///
/// # Errors
/// [`RecoveryError`] if the backup is unusable, or the folder holds a coordinator.
pub async fn restore(
    backup: &Path,
    folder: &FolderLock,
    store: &Blobs,
    keep: Keep,
) -> Result<Summary, RecoveryError> {
    let folder = folder.folder();
    let snapshot =
        Snapshot::read(backup)?.ok_or_else(|| RecoveryError::NoBackup(backup.to_owned()))?;
    if files::is_replica(folder) || folder.join(files::STANDALONE_LOG).exists() {
        return Err(RecoveryError::Occupied(folder.to_owned()));
    }
    let mut summary = Summary::of(&snapshot)?;
    store.claim(&summary.cluster.to_string(), true).await?;
    write_private(&folder.join(UNFINISHED), b"")?;
    backup::restore_blobs(backup, &snapshot, store, folder, &mut summary).await?;
    summary.kept = install(folder, snapshot, keep)?;
    Ok(summary)
}

/// Turns a stopped member of several coordinators into a standalone coordinator.
///
/// # Errors
/// [`RecoveryError`] if the folder has no usable log, or another member is running.
pub async fn recover(folder: &FolderLock, keep: Keep) -> Result<Summary, RecoveryError> {
    let folder = folder.folder();
    let retired = folder.join(RETIRED);
    if check_finished(folder).is_err() {
        move_raft_files(&retired, folder)?;
    }
    let is_member = files::has_log(folder) && !folder.join(files::STANDALONE_LOG).exists();
    let Some(credential) = files::load_credential(folder)?.filter(|_| is_member) else {
        let cause = format!(
            "{} does not hold one of several coordinators",
            folder.display()
        );
        return Err(RecoveryError::NoSurvivor(cause));
    };
    let mut ledger = Ledger::default();
    let log = salvage::replay(
        &folder.join(files::LOG_DIR),
        &credential.id().0,
        &mut ledger,
    )
    .map_err(RecoveryError::NoSurvivor)?;
    let others = log
        .others
        .iter()
        .filter_map(|address| CoordinatorAddress::from_host_port(address, credential.pin).ok());
    if let Ok(contact) = Dialer::new(others, None).connect_any().await {
        return Err(RecoveryError::StillRunning(
            contact.connection.remote_address().to_string(),
        ));
    }
    let snapshot = Snapshot::new(log.term, ledger);
    let mut summary = Summary::of(&snapshot)?;
    remove_folder(&retired)?;
    private_folder(&retired)?;
    write_private(&folder.join(UNFINISHED), b"")?;
    move_raft_files(folder, &retired)?;
    summary.kept = install(folder, snapshot, keep)?;
    Ok(summary)
}

fn move_raft_files(from: &Path, to: &Path) -> std::io::Result<()> {
    [
        files::CREDENTIAL_FILE,
        files::KEY_FILE,
        files::SEEDS_FILE,
        files::LOG_DIR,
        files::LOG_MARKER_FILE,
    ]
    .into_iter()
    .filter(|name| from.join(name).exists())
    .try_for_each(|name| obelysk_files::rename(&from.join(name), &to.join(name)))
}

fn remove_folder(path: &Path) -> std::io::Result<()> {
    if path.exists() {
        fs::remove_dir_all(path)
    } else {
        Ok(())
    }
}

/// Revokes credentials, makes the snapshot the folder's log, and returns [`Summary::kept`].
fn install(
    folder: &Path,
    mut snapshot: Snapshot,
    keep: Keep,
) -> Result<Vec<String>, RecoveryError> {
    let document = snapshot.ledger.lock().document(Document::Registry);
    let mut registry = document
        .map(|bytes| Registry::from_bytes(&bytes))
        .transpose()?
        .unwrap_or_default();
    registry.revoke_tokens_and_admins();
    if !keep.clients {
        registry.revoke_clients();
    }
    if !keep.nodes {
        registry.forget_nodes();
    }
    let entry = Entry::Document {
        which: Document::Registry,
        bytes: SecretBytes(registry.to_bytes()?.into()),
    };
    snapshot.ledger.apply(0, &entry.encode());

    let staged = folder.join(STAGED_LOG);
    remove_folder(&staged)?;
    Solo::create(
        &staged,
        snapshot.term.saturating_add(SKIPPED_TERMS),
        &snapshot.ledger,
    )?;
    obelysk_files::rename(&staged, &folder.join(files::STANDALONE_LOG))?;
    fs::remove_file(folder.join(UNFINISHED))?;

    let clients = registry
        .clients_after(Id([0; 32]))
        .filter(|client| !client.revoked)
        .map(|client| format!("client {} {}", client.id, client.name));
    let nodes = registry
        .members_after(Id([0; 32]))
        .filter(|node| node.evicted.is_none())
        .map(|node| format!("node {} {}", node.id, node.name));
    Ok(clients.chain(nodes).collect())
}
