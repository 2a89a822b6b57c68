//! Deletes a follower's copies of a job's blobs once the job has ended, as the leader does with its
//! own. Garbage collection alone would keep them for an hour, which a busy cluster's disks cannot hold.
//!
//! A follower's ledger does not show that a blob is unneeded. An identical job may have stored it
//! again, with this follower as part of the majority, while the entry that says so is not proposed
//! or not applied here yet. So the follower asks the leader before it deletes anything.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use obelysk_coordinator_blobs::Blobs;
use obelysk_coordinator_consensus::Machine;
use obelysk_coordinator_core::ledger::{Entry, SharedLedger};
use obelysk_coordinator_raft::RaftConsensus;
use obelysk_net::error::TransportError;
use obelysk_net::service::{self, ServiceError};
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use obelysk_wire::BlobRef;
use serde::de::IgnoredAny;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::models::referenced_blobs;

/// The service with which a follower asks the leader which blobs it needs.
pub(super) const SERVICE: &str = "needed/1";
/// Time allowed for the leader's answer. The question is repeated later.
const ASK_TIMEOUT: Duration = Duration::from_secs(30);
/// Size of a blob's digest and length in that service.
const ENCODED_BLOB_BYTES: usize = 40;
/// Time for which a released blob stays, so that the leader has deleted its own copy by then.
const GRACE: Duration = Duration::from_secs(10);
/// The same for a released blob that arrives again or that the leader still needs. It is usually a
/// late copy for the job that has ended, but may be an identical job's result.
const GRACE_AFTER_ARRIVAL: Duration = Duration::from_secs(60);
/// Maximum number of blobs that await deletion. Any others are left to garbage collection.
const MAX_RELEASED: usize = 1 << 16;

/// The ledger, with a record of the blobs that its entries have released.
#[derive(Debug, Clone)]
pub(super) struct ReleasedBlobs {
    ledger: SharedLedger,
    due_at: Arc<Mutex<BTreeMap<BlobRef, Instant>>>,
}

impl ReleasedBlobs {
    pub(super) fn new(ledger: SharedLedger) -> Self {
        Self {
            ledger,
            due_at: Arc::default(),
        }
    }

    pub(super) const fn ledger(&self) -> &SharedLedger {
        &self.ledger
    }

    fn due_at(&self) -> MutexGuard<'_, BTreeMap<BlobRef, Instant>> {
        self.due_at.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn release(&self, blobs: impl IntoIterator<Item = BlobRef>) {
        let due = Instant::now() + GRACE;
        let mut due_at = self.due_at();
        let room = MAX_RELEASED.saturating_sub(due_at.len());
        due_at.extend(blobs.into_iter().take(room).map(|blob| (blob, due)));
    }

    /// Postpones the deletion of a blob that the leader is storing again.
    pub(super) fn keep(&self, blob: BlobRef) {
        if let Some(due) = self.due_at().get_mut(&blob) {
            *due = Instant::now() + GRACE_AFTER_ARRIVAL;
        }
    }

    /// Deletes the blobs whose grace period has ended by `now`, unless this follower or the leader
    /// needs them. `ask_leader` returns [`needed_here`] of the leader, or `None` without an answer.
    /// A leader deletes nothing here, because it also needs blobs that are not in the ledger yet.
    pub(super) async fn delete<Answer: Future<Output = Option<Vec<BlobRef>>>>(
        &self,
        blobs: &Blobs,
        now: Instant,
        is_follower: impl Fn() -> bool,
        ask_leader: impl FnOnce(Vec<BlobRef>) -> Answer,
    ) {
        let is_due = |at: &Instant| *at <= now;
        let mut candidates: Vec<BlobRef> = self
            .due_at()
            .iter()
            .filter(|(_, at)| is_due(at))
            .map(|(blob, _)| *blob)
            .collect();
        if !is_follower() {
            // What was released before this term waits until the term has ended.
            for blob in candidates {
                if blobs.is_shared() || !blobs.has(blob).await.unwrap_or(false) {
                    self.due_at().remove(&blob);
                }
            }
            return;
        }
        if !candidates.is_empty() {
            let referenced = referenced_blobs(&self.ledger, blobs).await;
            if !referenced.is_complete() {
                return;
            }
            candidates.retain(|blob| !referenced.blobs.contains(blob));
            let Some(needed) = ask_leader(candidates.clone()).await else {
                return;
            };
            needed.into_iter().for_each(|blob| self.keep(blob));
            // A blob that the leader stores after its answer is postponed when it arrives.
            let is_needed =
                |blob: &BlobRef| !is_follower() || !self.due_at().get(blob).is_some_and(is_due);
            if let Err(error) = blobs.discard(&candidates, is_needed).await {
                tracing::debug!(%error, "blobs of a job that has ended stay until the next collection");
            }
        }
        self.due_at().retain(|_, at| !is_due(at));
    }
}

/// Returns the candidates that a leader needs: those in its ledger, and those on its disk, where it
/// writes a blob before it replicates it.
pub(super) async fn needed_here(
    ledger: &SharedLedger,
    blobs: &Blobs,
    candidates: Vec<BlobRef>,
) -> Vec<BlobRef> {
    let referenced = referenced_blobs(ledger, blobs).await;
    let mut needed = Vec::new();
    for blob in candidates {
        if !referenced.is_complete()
            || referenced.blobs.contains(&blob)
            || blobs.has(blob).await.unwrap_or(true)
        {
            needed.push(blob);
        }
    }
    needed
}

/// Asks the leader which of the candidates it needs. Returns `None` if it does not answer.
pub(super) async fn ask_leader(
    raft: &RaftConsensus,
    candidates: Vec<BlobRef>,
) -> Option<Vec<BlobRef>> {
    let view = raft.view().await?;
    let leader = view
        .members
        .iter()
        .find(|member| member.id == view.leader)?;
    if candidates.is_empty() {
        return Some(Vec::new());
    }
    let ask = async {
        let connection = raft.dialler().dial(&leader.member).await?;
        let (mut send, mut recv) = service::open(&connection, SERVICE).await?;
        send_blobs(&mut send, &candidates).await?;
        receive_blobs(&mut recv).await
    };
    tokio::time::timeout(ASK_TIMEOUT, ask).await.ok()?.ok()
}

/// Answers a follower's [`ask_leader`].
pub(super) async fn answer_follower(
    ledger: &SharedLedger,
    blobs: &Blobs,
    is_leader: bool,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Result<(), ServiceError> {
    if !is_leader {
        return service::refuse(send, "this coordinator does not lead", true).await;
    }
    service::accept(send).await?;
    let candidates = receive_blobs(recv).await?;
    send_blobs(send, &needed_here(ledger, blobs, candidates).await).await
}

/// Sends a frame whose payload is each blob's digest and little-endian length.
async fn send_blobs(
    send: &mut (impl AsyncWrite + Unpin),
    blobs: &[BlobRef],
) -> Result<(), ServiceError> {
    let encode = |blob: &BlobRef| blob.digest.into_iter().chain(blob.length.to_le_bytes());
    let payload: Vec<u8> = blobs.iter().flat_map(encode).collect();
    service::send(send, &serde_json::Map::new(), &payload).await
}

async fn receive_blobs(recv: &mut (impl AsyncRead + Unpin)) -> Result<Vec<BlobRef>, ServiceError> {
    let limit = (MAX_RELEASED * ENCODED_BLOB_BYTES) as u64;
    let frame = service::receive::<IgnoredAny>(recv, limit).await?;
    let (_, payload) = frame.ok_or(TransportError::Truncated("before a list of blobs"))?;
    let decode = |bytes: &[u8]| {
        let (digest, length) = bytes.split_first_chunk()?;
        Some(BlobRef {
            digest: *digest,
            length: u64::from_le_bytes(length.try_into().ok()?),
        })
    };
    let blobs: Option<Vec<BlobRef>> = payload.chunks(ENCODED_BLOB_BYTES).map(decode).collect();
    blobs.ok_or_else(|| ServiceError::Invalid("an incomplete list of blobs".to_owned()))
}

impl Machine for ReleasedBlobs {
    fn apply(&mut self, index: u64, entry: &[u8]) {
        if let Some(
            Entry::Published { job, .. } | Entry::Failed { job, .. } | Entry::Forgotten { job },
        ) = Entry::decode(entry)
        {
            let blobs = self.ledger.lock().blobs_of(job);
            self.release(blobs);
        }
        self.ledger.apply(index, entry);
    }

    fn reads(&self, entry: &[u8]) -> Result<(), String> {
        self.ledger.reads(entry)
    }

    fn snapshot(&self) -> Vec<u8> {
        self.ledger.snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), String> {
        // The snapshot may skip the entries that ended these jobs.
        let blobs = self.ledger.lock().blobs();
        self.release(blobs.into_values().flatten());
        self.ledger.restore(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lagging_follower_keeps_a_blob_that_a_later_job_has_stored_again() {
        let folder = tempfile::tempdir().unwrap();
        let [leader, follower] = ["leader", "follower"]
            .map(|name| Blobs::local(&folder.path().join(name), 1 << 20).unwrap());
        let ledger = SharedLedger::default();
        let released = ReleasedBlobs::new(SharedLedger::default());
        let unneeded = follower.put(b"of the first job".to_vec()).await.unwrap();
        // The second job's copy reaches the follower before the first job's end does.
        let reused = leader.put(b"of both jobs".to_vec()).await.unwrap();
        released.keep(reused);
        follower.put(b"of both jobs".to_vec()).await.unwrap();
        released.release([unneeded, reused]);
        let stored = async || {
            [
                follower.has(unneeded).await.unwrap(),
                follower.has(reused).await.unwrap(),
            ]
        };
        let (ledger, leader) = (&ledger, &leader);
        let ask = |candidates| async move { Some(needed_here(ledger, leader, candidates).await) };

        let due = Instant::now() + GRACE;
        released
            .delete(&follower, due, || true, |_| async { None })
            .await;
        assert_eq!(stored().await, [true, true], "the leader did not answer");
        released.delete(&follower, due, || true, ask).await;
        assert_eq!(stored().await, [false, true]);

        leader.discard(&[reused], |_| false).await.unwrap();
        let due = Instant::now() + GRACE_AFTER_ARRIVAL;
        released.delete(&follower, due, || true, ask).await;
        assert_eq!(stored().await, [false, false]);
    }

    #[tokio::test]
    async fn a_list_of_blobs_keeps_its_format() {
        let blob = BlobRef {
            digest: [7; 32],
            length: 258,
        };
        let mut frame = Vec::new();
        send_blobs(&mut frame, &[blob]).await.unwrap();
        let golden = format!(
            "0200000028000000000000007b7d{}0201000000000000",
            "07".repeat(32)
        );
        assert_eq!(hex::encode(&frame), golden);
        assert_eq!(receive_blobs(&mut frame.as_slice()).await.unwrap(), [blob]);
        let mut short = Vec::new();
        service::send(&mut short, &(), &[0; 39]).await.unwrap();
        assert!(receive_blobs(&mut short.as_slice()).await.is_err());
    }
}
