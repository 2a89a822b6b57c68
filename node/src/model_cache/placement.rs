//! Queries of the model cache that are used when the coordinator places a model's layers on this
//! node: the model's folder, the segments on disk, and whether another segment fits.

use obelysk_net::engine::WorkRequest;
use std::ops::Range;

use super::ModelCache;
use obelysk_net::models::ModelFile;
use obelysk_runtime::models::model_folder::ModelFolder;

impl ModelCache {
    /// Returns the segments whose weights a work item reads: those of its layer group.
    pub(crate) fn weights_for(&self, request: &WorkRequest) -> Range<u32> {
        let groups = self
            .folder(&request.model)
            .map(|folder| folder.registered.groups());
        let segments =
            groups.and_then(|groups| groups.ranges().get(request.group as usize).cloned());
        segments.map_or(0..0, |segments| segments.start as u32..segments.end as u32)
    }

    /// Returns the folder of a downloaded model.
    pub(crate) fn folder(&self, model: &[u8; 32]) -> Option<ModelFolder> {
        self.state()
            .models
            .get(model)
            .map(|cached_model| cached_model.folder.clone())
    }

    /// Returns the longest contiguous range of a model's segments that is on disk.
    pub(crate) fn longest_cached_range(&self, model: &[u8; 32]) -> Range<u32> {
        let Some(cached_model) = self.state().models.get(model).cloned() else {
            return 0..0;
        };
        let complete_segment = |file| {
            ModelFile::segment(file)
                .filter(|segment| cached_model.is_complete(file, *segment, self.codewords))
        };
        let segments: Vec<u32> = cached_model
            .manifest
            .files
            .iter()
            .filter_map(complete_segment)
            .collect();
        let longest_run = segments
            .chunk_by(|a, b| a + 1 == *b)
            .max_by_key(|run| run.len())
            .unwrap_or_default();
        longest_run
            .first()
            .map_or(0..0, |&first| first..first + longest_run.len() as u32)
    }

    /// Returns whether a segment of a downloaded model is on disk, or fits there without evicting
    /// another.
    pub(crate) fn has_space_for(&self, model: &[u8; 32], segment: u32) -> bool {
        let Some(cached_model) = self.state().models.get(model).cloned() else {
            return false;
        };
        let Some(file) = cached_model.manifest.weights(segment) else {
            return false;
        };
        let used_bytes = self.shared.reservations.bytes() + self.model_bytes();
        let fits = |bytes: u64| used_bytes.saturating_add(bytes) <= self.effective_limit();
        cached_model.is_complete(file, segment, self.codewords)
            || cached_model
                .segment_bytes(segment, self.codewords)
                .is_some_and(fits)
    }
}
