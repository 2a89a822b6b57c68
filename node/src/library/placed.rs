//! Questions that placement asks of the fetched models: where they are, what is on disk, and what still fits.

use std::ops::Range;

use super::files::{bytes_in, folders};
use super::{Key, Library, limit};
use crate::model_folder::ModelFolder;
use crate::models::ModelFile;

impl Library {
    /// The folder of a fetched model.
    pub(crate) fn folder(&self, model: &[u8; 32]) -> Option<ModelFolder> {
        self.state().models.get(model).map(|listed| listed.folder.clone())
    }

    /// The longest range of a model's segments that is on disk.
    pub(crate) fn longest_range(&self, model: &[u8; 32]) -> Range<u32> {
        let Some(listed) = self.state().models.get(model).cloned() else { return 0..0 };
        let whole = |file| ModelFile::segment(file).filter(|segment| listed.is_whole(file, *segment, self.words));
        let segments: Vec<u32> = listed.manifest.files.iter().filter_map(whole).collect();
        let longest = segments.chunk_by(|a, b| a + 1 == *b).max_by_key(|run| run.len()).unwrap_or_default();
        longest.first().map_or(0..0, |&first| first..first + longest.len() as u32)
    }

    /// Whether a segment of a fetched model is on disk, or can be put there without evicting another.
    pub(crate) fn has_room_for(&self, (model, segment): Key) -> bool {
        let Some(listed) = self.state().models.get(&model).cloned() else { return false };
        let Some(file) = listed.manifest.weights(segment) else { return false };
        let taken: u64 = folders(self.shelf.folder()).map(|folder| bytes_in(&folder)).sum();
        let needed = file.blob.length + listed.committed(segment, self.words).1;
        listed.is_whole(file, segment, self.words) || taken + needed <= limit(&*self.shelf)
    }
}
