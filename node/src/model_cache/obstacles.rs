//! Remembers why the cache cannot provide a model, until the cause is gone.

use std::collections::BTreeMap;

use obelysk_net::service::supply::Obstacle;
use obelysk_wire::BlobRef;

use super::ModelCache;
use obelysk_net::identity::Id;

/// The reason why a published model is not usable here.
pub(super) enum Setback {
    /// The model with this manifest needs at least this much of the cache.
    TooLarge { manifest: BlobRef, bytes: u64 },
    /// Its download failed with this message.
    Failed(String),
}

impl ModelCache {
    /// Records that a model's segments could not be stored, if it no longer fits the disk.
    pub(super) fn note_disk_error(&self, model: [u8; 32]) {
        let Some(cached_model) = self.state().models.get(&model).cloned() else {
            return;
        };
        let bytes = self.required_bytes(&cached_model);
        if bytes > self.effective_limit() {
            let manifest = cached_model.manifest_blob;
            let setback = Setback::TooLarge { manifest, bytes };
            self.state().setbacks.insert(model, setback);
        }
    }

    /// Forgets that models were too large if they fit now. Returns whether there were any.
    pub(crate) fn recheck_space(&self) -> bool {
        if self.state().setbacks.is_empty() {
            return false;
        }
        let available_bytes = self.effective_limit();
        let setbacks = &mut self.state().setbacks;
        let count = setbacks.len();
        setbacks.retain(|_, setback| match setback {
            Setback::TooLarge { bytes, .. } => *bytes > available_bytes,
            Setback::Failed(_) => true,
        });
        setbacks.len() < count
    }

    /// Returns the obstacle to each published model that this node cannot serve.
    pub(crate) fn obstacles(&self) -> BTreeMap<Id<32>, Obstacle> {
        let state = self.state();
        // A model that was pushed again stays usable if its new files cannot be fetched.
        let is_blocking = |(model, setback): &(&[u8; 32], &Setback)| {
            state.models.get(*model).is_none_or(|cached| {
                matches!(setback, Setback::TooLarge { manifest, .. } if *manifest == cached.manifest_blob)
            })
        };
        let blocking = state.setbacks.iter().filter(is_blocking);
        blocking
            .map(|(model, setback)| (Id(*model), self.obstacle(setback)))
            .collect()
    }

    pub(super) fn obstacle(&self, setback: &Setback) -> Obstacle {
        let limit_bytes = self.storage.limit();
        match setback {
            Setback::TooLarge { bytes, .. } if *bytes > limit_bytes => Obstacle::CacheTooSmall {
                needed_bytes: *bytes,
                limit_bytes,
            },
            Setback::TooLarge { bytes, .. } => Obstacle::DiskFull {
                needed_bytes: *bytes,
            },
            Setback::Failed(error) => Obstacle::DownloadFailed {
                error: error.clone(),
            },
        }
    }
}
