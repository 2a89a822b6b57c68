//! Builds the tree of a layer group's weights once all its segments are on disk. That encodes each
//! weight once, and checks it against the registered root.

use std::path::PathBuf;
use std::sync::Arc;

use obelysk_model::StoredModel;
use obelysk_protocol::transcript::{HashSuite as _, Poseidon252};
use obelysk_shard::prover::group_tree::GroupTree;
use obelysk_shard::registration::{group_tree_path, rebuild_group};
use obelysk_wire::BlobRef;

use super::files::{CachedModel, commit_error, invalid_model, remove_if_invalid};
use super::{DOWNLOAD_PERMILLE, FetchProgress, Files, ModelCache, PinnedSegment, run_blocking};
use obelysk_net::error::TransportError;
use obelysk_runtime::NodeSuite;
use obelysk_runtime::proving::hidden;
use obelysk_runtime::register::encoder::Encoder;

impl CachedModel {
    pub(super) fn group_of(&self, segment: u32) -> Option<usize> {
        self.groups
            .iter()
            .position(|group| group.contains(&segment))
    }

    /// Returns the group that starts at this segment. Its tree counts among that segment's files.
    pub(super) fn group_starting_at(&self, segment: u32) -> Option<usize> {
        self.groups.iter().position(|group| group.start == segment)
    }

    pub(super) fn tree_path(&self, group: usize) -> PathBuf {
        group_tree_path(&self.folder.path, group)
    }

    pub(super) fn tree_bytes(&self) -> u64 {
        GroupTree::bytes(self.folder.registered.opening().log_n())
    }

    fn has_tree(&self, group: usize) -> bool {
        std::fs::metadata(self.tree_path(group)).is_ok_and(|file| file.len() == self.tree_bytes())
    }

    /// Builds a group's tree, and deletes its weights if they are not the registered ones.
    fn build_tree(&self, encoder: &Encoder<'_>, group: usize) -> Result<(), TransportError> {
        let path = &self.folder.path;
        let model = &self.manifest.model;
        let weights =
            StoredModel::open(path, 0).map_err(|e| invalid_model(model, &e.to_string()))?;
        let registered = &self.folder.registered;
        let built = match registered.suite() {
            _ if registered.has_hidden_weights() => {
                hidden::rebuild_group(encoder, &self.folder, &weights, group)
            }
            Poseidon252::ID => {
                rebuild_group::<Poseidon252, _>(encoder, &weights, registered, path, group)
            }
            _ => rebuild_group::<NodeSuite, _>(encoder, &weights, registered, path, group),
        };
        built
            .map_err(|error| commit_error(path, model, error))
            .inspect_err(|error| {
                let files = self.groups[group]
                    .clone()
                    .filter_map(|segment| self.manifest.weights(segment));
                files.for_each(|file| remove_if_invalid(&path.join(&file.name), error));
            })
    }
}

impl ModelCache {
    /// Builds the tree of this segment's group, if it is missing and the group's weights are here.
    pub(super) async fn complete_group(
        self: &Arc<Self>,
        cached_model: &Arc<CachedModel>,
        segment: u32,
        progress: &FetchProgress<'_>,
    ) -> Result<(), TransportError> {
        let Some(group) = cached_model.group_of(segment) else {
            return Ok(());
        };
        let model = cached_model.manifest.model;
        let segments = &cached_model.groups[group];
        let is_due = || {
            !cached_model.has_tree(group)
                && segments
                    .clone()
                    .all(|segment| self.is_ready(cached_model, segment))
        };
        if !is_due() {
            return Ok(());
        }
        let _tree_file = self.lock_files(Files::Tree((model, segments.start))).await;
        let _pinned: Vec<_> = segments
            .clone()
            .map(|segment| PinnedSegment::new(self, &mut self.state(), (model, segment)))
            .collect();
        if !is_due() {
            return Ok(());
        }
        let _space = self
            .reserve(cached_model.tree_bytes(), BlobRef::of(&[]))
            .await?;
        let _encoder_guard = self.encoder_lock.lock().await;
        if !progress(DOWNLOAD_PERMILLE as u32) {
            return Err(TransportError::Unwanted);
        }
        let cached_model = cached_model.clone();
        let work_meter = self.shared.work_meter.clone();
        let encoder = self.storage.encoder();
        run_blocking(move || work_meter.measure(|| cached_model.build_tree(&encoder, group))).await
    }
}
