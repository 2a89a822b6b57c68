//! Caches weights in memory for generation, in the packed form that its matrix multiplications use.
//! A stage is the range of model segments that this node runs in the pipeline.
//!
//! A stage visits its segments in a cycle, so evicting one of them for another would make every
//! read a miss. Instead, a stage that does not fit keeps the segments that were loaded first, and
//! reads the rest from disk in every pass.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use obelysk_model::packed::PackedWeights;
use obelysk_model::source::Segment;
use obelysk_model::store::StoreError;
use obelysk_model::weights::SegmentWeights;
use obelysk_model::{StoredModel, WeightSource as _};

use super::ModelId;
use crate::resources::ProcessResources;
use obelysk_runtime::machine::ResidentBytes;
use obelysk_runtime::models::model_folder::ModelFolder;

/// One segment's weights.
#[derive(Debug, Clone)]
pub(super) enum Weights {
    /// The embedding is looked up, so it is not packed.
    Embedding(Arc<SegmentWeights>),
    /// A layer or the head.
    Packed(Arc<PackedWeights>),
}

/// Opens a model's weights. A stored model retains the segment that it read last, so it is opened
/// for each read instead of being kept.
pub(super) fn open(folder: &ModelFolder) -> Result<StoredModel, StoreError> {
    StoredModel::open(&folder.path, 0)
}

/// Reads a segment in the form in which it is stored.
pub(super) fn read_unpacked(
    folder: &ModelFolder,
    segment: usize,
) -> Result<Arc<SegmentWeights>, StoreError> {
    Ok(match open(folder)?.segment(segment)? {
        Segment::Shared(weights) => weights,
        Segment::Borrowed(weights) => Arc::new(weights.clone()),
    })
}

impl Weights {
    pub(super) fn read(folder: &ModelFolder, segment: u32) -> Result<Self, StoreError> {
        if segment == 0 {
            return read_unpacked(folder, 0).map(Self::Embedding);
        }
        open(folder)?.packed(segment as usize).map(Self::Packed)
    }

    /// Returns the size in memory. An embedding's `high` holds the high digit of each 16-bit
    /// weight, one byte each.
    fn bytes(&self) -> usize {
        match self {
            Self::Embedding(weights) => weights
                .matrices
                .iter()
                .map(|matrix| matrix.data.len() + matrix.high.len())
                .sum(),
            Self::Packed(weights) => weights.bytes(),
        }
    }
}

/// Resident weights of all models, within one limit.
#[derive(Debug)]
pub(super) struct WeightCache {
    resources: ProcessResources,
    resident: Mutex<BTreeMap<(ModelId, u32), Weights>>,
    /// Each node's part of the resident weights, by which its prover's caches shrink.
    resident_bytes: ResidentBytes,
    /// Held while a segment is read, so that only one is being loaded at a time and none is read
    /// twice.
    read_lock: Mutex<()>,
}

impl WeightCache {
    /// Creates the cache of a process with this memory.
    pub(super) fn new(resources: ProcessResources) -> Self {
        Self {
            resources,
            resident: Mutex::default(),
            resident_bytes: ResidentBytes::default(),
            read_lock: Mutex::default(),
        }
    }

    pub(super) fn resident_bytes(&self) -> ResidentBytes {
        self.resident_bytes.clone()
    }

    fn set_total(&self, bytes: usize) {
        self.resident_bytes
            .set(bytes / self.resources.nodes() as usize);
    }

    /// Returns the limit while a model is in use.
    pub(super) fn limit_for(&self, folder: &ModelFolder) -> usize {
        self.resources
            .cpu_weight_bytes(&folder.registered.descriptor) as usize
    }

    fn resident(&self) -> MutexGuard<'_, BTreeMap<(ModelId, u32), Weights>> {
        self.resident.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self, model: &ModelId, segment: u32) -> Option<Weights> {
        self.resident().get(&(*model, segment)).cloned()
    }

    /// Reads a segment of a stage unless it is resident, and caches it if it fits. Blocking.
    pub(super) fn load(
        &self,
        folder: &ModelFolder,
        segment: u32,
        stage: &Range<u32>,
    ) -> Result<Weights, StoreError> {
        let _read_guard = self
            .read_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if let Some(weights) = self.get(&folder.id, segment) {
            return Ok(weights);
        }
        let weights = Weights::read(folder, segment)?;
        self.insert(
            folder.id,
            segment,
            stage,
            weights.clone(),
            self.limit_for(folder),
        );
        Ok(weights)
    }

    /// Caches the weights if they fit after evicting only weights of other stages.
    fn insert(
        &self,
        model: ModelId,
        segment: u32,
        stage: &Range<u32>,
        weights: Weights,
        limit: usize,
    ) {
        let mut resident = self.resident();
        let is_in_stage = |key: &(ModelId, u32)| key.0 == model && stage.contains(&key.1);
        let stage_bytes: usize = resident
            .iter()
            .filter(|(key, _)| is_in_stage(key))
            .map(|(_, weights)| weights.bytes())
            .sum();
        if stage_bytes + weights.bytes() > limit {
            return;
        }
        resident.insert((model, segment), weights);
        let mut total: usize = resident.values().map(Weights::bytes).sum();
        resident.retain(|key, weights| {
            let should_evict = total > limit && !is_in_stage(key);
            total -= if should_evict { weights.bytes() } else { 0 };
            !should_evict
        });
        self.set_total(total);
    }

    /// Frees the weights of an idle stage that is only partly resident: they save little time, and
    /// proving needs the memory.
    pub(super) fn evict_unless_complete(&self, model: &ModelId, mut stage: Range<u32>) {
        let mut resident = self.resident();
        if !stage.all(|segment| resident.contains_key(&(*model, segment))) {
            resident.retain(|key, _| key.0 != *model);
            self.set_total(resident.values().map(Weights::bytes).sum());
        }
    }
}

#[cfg(test)]
mod tests {
    use obelysk_model::weights::Matrix;

    use super::*;

    fn weights_of_size(bytes: usize) -> Weights {
        let matrix = Matrix::from_int16("embed", bytes / 2, 1, &vec![0; bytes / 2]);
        Weights::Embedding(Arc::new(SegmentWeights {
            matrices: vec![matrix],
        }))
    }

    fn keys(cache: &WeightCache) -> Vec<(u8, u32)> {
        cache
            .resident()
            .keys()
            .map(|(model, segment)| (model[0], *segment))
            .collect()
    }

    #[test]
    fn a_stage_that_does_not_fit_keeps_its_first_segments_and_only_other_stages_are_evicted() {
        let cache = WeightCache::new(ProcessResources::new(80, 1));
        (0..5).for_each(|segment| cache.insert([1; 32], segment, &(0..5), weights_of_size(10), 30));
        assert_eq!(keys(&cache), [(1, 0), (1, 1), (1, 2)]);
        cache.insert([2; 32], 0, &(0..1), weights_of_size(10), 30);
        assert_eq!(keys(&cache), [(1, 1), (1, 2), (2, 0)]);
        assert_eq!(cache.resident_bytes().get(), 30);
        cache.evict_unless_complete(&[1; 32], 0..5);
        cache.evict_unless_complete(&[2; 32], 0..1);
        assert_eq!(keys(&cache), [(2, 0)]);
        assert_eq!(cache.resident_bytes().get(), 10);
    }
}
