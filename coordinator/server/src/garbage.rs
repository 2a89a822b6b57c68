//! Deletes the blobs that nothing refers to.

use std::sync::Arc;
use std::time::Duration;

use obelysk_coordinator_consensus::Role;
use obelysk_net::identity::Id as ModelId;
use obelysk_net::watch::WatchExt as _;
use obelysk_wire::BlobRef;

use crate::models;
use crate::shared::Shared;

/// Interval between garbage collections of unreferenced blobs, and the minimum age of a collected
/// blob, which is longer than any reference to it can be in flight.
const GC_INTERVAL: Duration = Duration::from_secs(600);

const GC_MIN_AGE: Duration = Duration::from_secs(3600);

/// Periodically deletes blobs that no job or published model needs, for the lifetime of the
/// coordinator.
pub(super) async fn collect_garbage(shared: Arc<Shared>) {
    while shared.blobs.is_durable() {
        tokio::time::sleep(GC_INTERVAL).await;
        // With a shared store, only the leader knows which blobs are needed.
        let is_leader = || {
            shared
                .leader_term()
                .is_some_and(|term| shared.blobs.takeover_term() == Some(term))
        };
        // A follower that is cut off may have blobs whose log entries it has not received.
        let is_cut_off = || matches!(shared.role.get(), Role::Follower { leader: None });
        let may_collect = || {
            if shared.blobs.is_shared() {
                is_leader()
            } else {
                !is_cut_off()
            }
        };
        if !may_collect() {
            continue;
        }
        // A blob that becomes live during the collection is either too recent to be deleted or
        // tracked by `Store`.
        let referenced = models::referenced_blobs(&shared.ledger, &shared.blobs).await;
        let is_live = |blob: &BlobRef| {
            referenced.blobs.contains(blob) || shared.store.is_needed(*blob) || !may_collect()
        };
        if referenced.journal_unreadable {
            let text = "no blobs are removed: the journal of unfinished registrations cannot be \
                        read, so their outputs are unknown; a leader gives up \
                        a lost journal within a minute";
            tracing::warn!(place = shared.blobs.location(), text);
        }
        if !referenced.unreadable_models.is_empty() {
            let models: Vec<String> = referenced
                .unreadable_models
                .iter()
                .map(|model| ModelId(*model).to_string())
                .collect();
            let text = "no blobs are removed: the manifests of these published models cannot be \
                        read, so their files are unknown; push these models again, or withdraw \
                        them";
            tracing::warn!(
                models = models.join(" "),
                place = shared.blobs.location(),
                text
            );
        }
        if !referenced.is_complete() {
            continue;
        }
        match shared.blobs.collect(is_live, GC_MIN_AGE).await {
            Ok(done) => tracing::debug!(?done, "old blobs removed"),
            Err(error) => {
                tracing::warn!(%error, "old blobs could not be removed; this only costs space")
            }
        }
    }
}
