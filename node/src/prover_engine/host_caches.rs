//! Fits the caches of an engine that proves layer groups on a CPU into the process's memory and disk.

use super::limits::WitnessBudget;
use super::{Backend, HashSuite, LoadedModel, ProverEngine};
use crate::model_cache::space_for_codewords;
use crate::registration::release_memory;
use obelysk_net::engine::{GroupWork, WorkRequest};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::verifier::groups::Group;
use obelysk_runtime::machine::memory;
use obelysk_runtime::proving::caches::before_group;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The time between two checks of the memory while groups wait.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// Memory is short when less than this fraction of it is free.
const SHORT_MEMORY_DIVISOR: u64 = 8;

impl<S: HashSuite, B: Backend> ProverEngine<S, B> {
    /// Shrinks the caches so that this item fits. A link of a continued proof needs `link_bytes`.
    pub(super) fn fit_host_caches(
        &self,
        model: &LoadedModel<S, B>,
        input: &PublicInput,
        link_bytes: usize,
        request: &WorkRequest,
    ) -> WitnessBudget {
        let groups = &self.caches.groups;
        let item_bytes = self.item_bytes(model, input).max(link_bytes);
        self.limit_weights(model, item_bytes, None);
        let limit_bytes =
            (self.limits).witness_limit(item_bytes.saturating_add(groups.base_bytes()));
        let will_commit = matches!(GroupWork::from_kind(request.kind), Some(GroupWork::Commit));
        let waiting_bytes =
            groups.make_room(self.backend(), &request.job, limit_bytes, will_commit);
        WitnessBudget {
            limit_bytes,
            waiting_bytes,
        }
    }

    /// Caches the codewords of a group that is about to be proved, if that is due.
    pub(super) fn cache_codewords(&self, model: &LoadedModel<S, B>, group: &Group) {
        let folder = self.folders().get(&model.id).cloned();
        if let Some((folder, limit)) = folder.zip(self.limits.model_cache_bytes)
            && self.backend.own_memory().is_none()
        {
            let model_cache = folder.path.parent().filter(|_| folder.is_partial());
            let max_bytes = || model_cache.map_or(u64::MAX, |it| space_for_codewords(it, limit));
            before_group(&folder, group.index(), max_bytes);
        }
    }
}

impl<S: HashSuite, B: Backend + 'static> ProverEngine<S, B> {
    /// Starts a thread that evicts a CPU's waiting witnesses, and the states of continued proofs, when
    /// memory gets short. Generation or another process may need it while no item runs. The thread ends
    /// with the engine.
    pub(super) fn watch_memory(&self) {
        let is_on_cpu = self.backend.own_memory().is_none();
        let caches = Arc::downgrade(&self.caches);
        let retained_bytes = self.limits.waiting_group_bytes() / 2;
        let is_short = || {
            let memory = memory();
            memory.free < memory.total / SHORT_MEMORY_DIVISOR
        };
        let watch = move || {
            while let Some(caches) = caches.upgrade() {
                if is_on_cpu && caches.groups.witness_bytes() > retained_bytes && is_short() {
                    caches.groups.limit_witnesses(retained_bytes);
                    release_memory();
                }
                caches.states.expire(Instant::now());
                caches.states.trim();
                drop(caches);
                std::thread::sleep(WATCH_INTERVAL);
            }
        };
        // Without the thread, the next item makes room.
        let start = || drop(std::thread::Builder::new().spawn(watch));
        self.caches.watcher.call_once(start);
    }
}
