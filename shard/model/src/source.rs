//! Provides a model's weights one segment at a time, either from memory or from a folder that is
//! read on demand.
//!
//! Memory use depends on the size of a segment, not of the model: a stored model caches recently
//! used segments up to a limit and re-reads the others. A re-read segment must have the same weights
//! as on the first read.

use crate::bounded_cache::BoundedCache;
use crate::check::{Checker, check_int16_segment};
use crate::infer::products::ProductCache;
use crate::packed::PackedWeights;
use crate::random_model::RandomModel;
use crate::store::{
    DIGEST_BYTES, Fingerprint, StoreError, read_descriptor, read_segment, segment_path,
};
use crate::weights::{IntegerModel, Matrix, SegmentWeights, Weights};
use obelysk_protocol::circuit::descriptor::Descriptor;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

/// Default size of the weight cache in bytes: enough for a whole small model or a few segments of a
/// large model.
pub const WEIGHT_BYTES: usize = 4 << 30;

/// A model whose weights are loaded one segment at a time.
pub trait WeightSource: Send + Sync {
    /// Returns the descriptor: the model's dimensions, scales and tables.
    fn descriptor(&self) -> &Descriptor;
    /// Returns the number of segments.
    fn segments(&self) -> usize;
    /// Returns the weights of segment `index`.
    ///
    /// # Errors
    /// Returns [`StoreError::Index`] if `index` is out of range. Also fails if a file cannot be
    /// read, is damaged or has changed.
    fn segment(&self, index: usize) -> Result<Segment<'_>, StoreError>;

    /// Returns the weights of segment `index` in the packed layout that int16 decoders use for
    /// generation. They are packed on every call unless the source caches them.
    ///
    /// # Errors
    /// Same as [`Self::segment`].
    fn packed(&self, index: usize) -> Result<Arc<PackedWeights>, StoreError> {
        pack_segment(&*self.segment(index)?, index, self.segments()).map(Arc::new)
    }

    /// Returns the cache in which generation leaves its matrix products for a proof, if there is one.
    fn products(&self) -> Option<&ProductCache> {
        None
    }

    /// Changes how many bytes of weights stay in memory, if the source caches any.
    fn set_cache_limit(&self, _bytes: usize) {}

    /// Evicts unpacked weights until at most `bytes` or one segment remain. The limit stays.
    fn shrink_cache(&self, _bytes: usize) {}

    /// Counts the model's weights by reading every segment.
    ///
    /// # Errors
    /// Same as [`Self::segment`].
    fn cells(&self) -> Result<usize, StoreError> {
        (0..self.segments())
            .map(|i| Ok(count_weights(&*self.segment(i)?)))
            .sum()
    }

    /// Loads all weights at once, for work that cannot proceed segment by segment.
    ///
    /// # Errors
    /// Same as [`Self::segment`].
    fn all(&self) -> Result<Weights, StoreError> {
        let segments = (0..self.segments()).map(|i| Ok((*self.segment(i)?).clone()));
        Ok(Weights {
            segments: segments.collect::<Result<_, StoreError>>()?,
        })
    }
}

fn pack_segment(
    segment: &SegmentWeights,
    index: usize,
    segments: usize,
) -> Result<PackedWeights, StoreError> {
    PackedWeights::new(segment).ok_or(StoreError::Index { index, segments })
}

/// Returns the number of weights in a segment.
fn count_weights(segment: &SegmentWeights) -> usize {
    segment.matrices.iter().map(|m| m.data.len()).sum()
}

/// A handle that keeps a segment's weights in memory while they are in use.
#[derive(Debug)]
pub enum Segment<'a> {
    /// Weights borrowed from an in-memory model.
    Borrowed(&'a SegmentWeights),
    /// Reference-counted weights, for example those read from a folder.
    Shared(Arc<SegmentWeights>),
}

impl Deref for Segment<'_> {
    type Target = SegmentWeights;

    fn deref(&self) -> &SegmentWeights {
        match self {
            Self::Borrowed(w) => w,
            Self::Shared(w) => w,
        }
    }
}

impl WeightSource for IntegerModel {
    fn descriptor(&self) -> &Descriptor {
        &self.descriptor
    }

    fn segments(&self) -> usize {
        self.weights.segments.len()
    }

    fn segment(&self, index: usize) -> Result<Segment<'_>, StoreError> {
        let missing = StoreError::Index {
            index,
            segments: self.segments(),
        };
        self.weights
            .segments
            .get(index)
            .map(Segment::Borrowed)
            .ok_or(missing)
    }
}

/// Remembers the last model that passed [`StoredModel::check`], so that the same descriptor and
/// weights are not checked again. It holds no weights, and all its clones share it.
#[derive(Clone, Debug, Default)]
pub struct CheckRecord(Arc<Mutex<Option<CheckedModel>>>);

impl CheckRecord {
    fn lock(&self) -> MutexGuard<'_, Option<CheckedModel>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Clone, Debug)]
struct CheckedModel {
    descriptor: Arc<Descriptor>,
    fingerprints: Vec<Arc<Fingerprint>>,
}

/// A model stored in a folder. The descriptor stays in memory and segments are read on demand.
#[derive(Debug)]
pub struct StoredModel {
    folder: PathBuf,
    descriptor: Arc<Descriptor>,
    /// The fingerprint of each segment, taken on its first read.
    fingerprints: Vec<OnceLock<Arc<Fingerprint>>>,
    check_record: Option<CheckRecord>,
    cache: BoundedCache<SegmentWeights, usize>,
    /// Cache of packed segments. Packing a segment evicts it from `cache`, so it is not cached
    /// twice.
    packed_cache: BoundedCache<PackedWeights, usize>,
    /// The source of a benchmark's random weights, which have no files.
    random_model: Option<RandomModel>,
    checks_first_reads: bool,
    products: Option<Arc<ProductCache>>,
}

impl StoredModel {
    /// Opens a model folder. `cache_bytes` limits the unpacked and the packed weight cache
    /// separately; the most recently used segment always stays cached.
    ///
    /// The weights are not read or validated: see [`Self::check`].
    ///
    /// # Errors
    /// Fails if the descriptor is missing or cannot be decoded.
    pub fn open(folder: &Path, cache_bytes: usize) -> Result<Self, StoreError> {
        Ok(Self::with_descriptor(
            folder,
            read_descriptor(folder)?,
            cache_bytes,
        ))
    }

    /// Like [`Self::open`], but takes the descriptor as an argument, so the folder need not contain
    /// it. A missing segment file is detected only when that segment is requested.
    #[must_use]
    pub fn with_descriptor(folder: &Path, descriptor: Descriptor, cache_bytes: usize) -> Self {
        // There is one segment per layer, plus the embedding and the head.
        let fingerprints = (0..descriptor.layer_count() + 2)
            .map(|_| OnceLock::new())
            .collect();
        let random = RandomModel::from_seed_file(folder, &descriptor);
        Self {
            folder: folder.to_owned(),
            descriptor: Arc::new(descriptor),
            fingerprints,
            check_record: None,
            cache: BoundedCache::new(cache_bytes),
            packed_cache: BoundedCache::new(cache_bytes),
            random_model: random,
            checks_first_reads: false,
            products: None,
        }
    }

    /// Attaches a cache that generation fills and proofs read. It must serve only these weights.
    #[must_use]
    pub fn with_products(self, products: Option<Arc<ProductCache>>) -> Self {
        Self { products, ..self }
    }

    /// Shares the result of checks with the other models that have this record. After one has
    /// passed, the others may notice a damaged file only when they read it.
    #[must_use]
    pub fn with_check_record(self, record: CheckRecord) -> Self {
        Self {
            check_record: Some(record),
            ..self
        }
    }

    /// Reads every segment once and verifies all properties that registration relies on. Later
    /// reads return exactly the weights that were checked.
    ///
    /// # Errors
    /// Fails if a segment cannot be read or is damaged, or with [`StoreError::Check`] if the model
    /// violates a bound.
    pub fn check(&self) -> Result<(), StoreError> {
        self.check_with_progress(&|_| ())
    }

    /// Like [`Self::check`], but calls `on_progress` before each segment with the number of
    /// segments read so far. Checking a large model takes minutes.
    ///
    /// # Errors
    /// Same as [`Self::check`].
    pub fn check_with_progress(&self, on_progress: &dyn Fn(usize)) -> Result<(), StoreError> {
        self.check_each(on_progress, &|index| self.segment(index).map(drop))
    }

    /// Checks the segments, and calls `load` to cache each. If the record shows that they have passed,
    /// they are read only if they all fit in the cache.
    fn check_each(
        &self,
        on_progress: &dyn Fn(usize),
        load: &dyn Fn(usize) -> Result<(), StoreError>,
    ) -> Result<(), StoreError> {
        let mut checker = match self.adopt_record() {
            Some(bytes) if bytes > self.cache.limit() => return Ok(()),
            Some(_) => None,
            None => Some(Checker::new(&self.descriptor)?),
        };
        for index in 0..self.segments() {
            on_progress(index);
            if let Some(checker) = &mut checker {
                checker.segment(&*self.segment(index)?)?;
            }
            load(index)?;
        }
        if let Some(record) = &self.check_record {
            let fingerprints: Option<_> = self
                .fingerprints
                .iter()
                .map(|own| own.get().cloned())
                .collect();
            *record.lock() = fingerprints.map(|fingerprints| CheckedModel {
                descriptor: self.descriptor.clone(),
                fingerprints,
            });
        }
        Ok(())
    }

    /// Takes over the record's fingerprints if it is of this model, so that reads return only the
    /// weights that were checked. Returns their size in bytes.
    fn adopt_record(&self) -> Option<usize> {
        let checked = self.check_record.as_ref()?.lock().clone()?;
        if checked.descriptor != self.descriptor || self.random_model.is_some() {
            return None;
        }
        for (index, recorded) in checked.fingerprints.iter().enumerate() {
            recorded.open(&segment_path(&self.folder, index))?;
        }
        let pairs = self.fingerprints.iter().zip(&checked.fingerprints);
        pairs
            .map(|(own, recorded)| {
                (own.get_or_init(|| recorded.clone()).digest == recorded.digest)
                    .then(|| recorded.bytes())
            })
            .sum()
    }

    /// Like [`Self::check_with_progress`], for a reader that needs only some segments. Those of an
    /// int16 decoder are checked when they are first read. Other models are checked at once, since
    /// their bounds may depend on earlier segments.
    ///
    /// # Errors
    /// Same as [`Self::check`].
    pub fn check_on_demand(&mut self, on_progress: &dyn Fn(usize)) -> Result<(), StoreError> {
        let is_unread = self.fingerprints.iter().all(|own| own.get().is_none());
        if self.descriptor.int16().is_none() || !is_unread {
            return self.check_with_progress(on_progress);
        }
        Checker::new(&self.descriptor)?;
        self.checks_first_reads = true;
        Ok(())
    }

    /// Like [`Self::check`], for a model that will generate tokens. Each segment is packed as soon
    /// as it is checked, so the first token does not wait for packing and the unpacked segments are
    /// never all in memory at once.
    ///
    /// # Errors
    /// Same as [`Self::check`].
    pub fn check_and_pack(&self) -> Result<(), StoreError> {
        self.check_each(&|_| (), &|i| {
            // The embedding is a lookup table and is never multiplied, so it is not packed.
            if i > 0 && self.descriptor.int16().is_some() {
                self.packed(i).map(|_| ())
            } else {
                self.segment(i).map(|_| ())
            }
        })
    }

    /// Reads a segment, and checks that it has not changed since its first read.
    fn read(&self, index: usize) -> Result<SegmentWeights, StoreError> {
        let path = segment_path(&self.folder, index);
        let first_read = &self.fingerprints[index];
        if let Some(segment) = first_read.get().and_then(|first| first.read_again(&path)) {
            return Ok(segment);
        }
        let (segment, digest) = match &self.random_model {
            Some(random) => (random.weights(index), [0; DIGEST_BYTES]),
            None => read_segment(&self.folder, index)?,
        };
        if first_read.get().is_none() {
            if self.checks_first_reads {
                check_int16_segment(&self.descriptor, index, &segment)?;
            }
            // Another thread may have been faster.
            let _ = first_read.set(Arc::new(Fingerprint::new(&segment, digest)));
        }
        if first_read.get().is_none_or(|first| first.digest != digest) {
            return Err(StoreError::Segment {
                path,
                reason: "the file has changed since it was first read",
            });
        }
        Ok(segment)
    }
}

impl WeightSource for StoredModel {
    fn descriptor(&self) -> &Descriptor {
        &self.descriptor
    }

    fn segments(&self) -> usize {
        self.fingerprints.len()
    }

    fn segment(&self, index: usize) -> Result<Segment<'_>, StoreError> {
        if index >= self.segments() {
            return Err(StoreError::Index {
                index,
                segments: self.segments(),
            });
        }
        self.cache
            .get_or_compute(index, || {
                let segment = self.read(index)?;
                let planes = segment.matrices.iter().flat_map(Matrix::digits);
                let bytes = planes.map(<[i8]>::len).sum();
                Ok((segment, bytes))
            })
            .map(Segment::Shared)
    }

    fn products(&self) -> Option<&ProductCache> {
        self.products.as_deref()
    }

    fn set_cache_limit(&self, bytes: usize) {
        self.cache.set_limit(bytes);
        self.packed_cache.set_limit(bytes);
    }

    fn shrink_cache(&self, bytes: usize) {
        self.cache.shrink_to(bytes);
    }

    fn packed(&self, index: usize) -> Result<Arc<PackedWeights>, StoreError> {
        self.packed_cache.get_or_compute(index, || {
            let weights = pack_segment(&*self.segment(index)?, index, self.segments())?;
            self.cache.remove(&index);
            let bytes = weights.bytes();
            Ok((weights, bytes))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::CheckError;
    use crate::toy;

    fn save_to_temp_dir(model: &IntegerModel) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        model.save(folder.path(), None).unwrap();
        folder
    }

    #[test]
    fn stored_model_matches_in_memory_model_at_any_cache_size() {
        let model = toy::model(3);
        let folder = save_to_temp_dir(&model);
        for bytes in [0, 5000, WEIGHT_BYTES] {
            let source = StoredModel::open(folder.path(), bytes).unwrap();
            let progress = std::cell::RefCell::new(Vec::new());
            source
                .check_with_progress(&|read| progress.borrow_mut().push(read))
                .unwrap();
            assert!(progress.into_inner().into_iter().eq(0..model.segments()));
            assert_eq!(
                (source.descriptor(), source.segments()),
                (&model.descriptor, model.segments())
            );
            for i in (0..model.segments()).chain((0..model.segments()).rev()) {
                assert_eq!(
                    *source.segment(i).unwrap(),
                    *model.segment(i).unwrap(),
                    "{i} within {bytes}"
                );
            }
            assert_eq!(
                (source.cells().unwrap(), source.all().unwrap()),
                (model.weights.cells(), model.weights.clone())
            );
            let out_of_range = model.segments();
            assert!(matches!(
                source.segment(out_of_range),
                Err(StoreError::Index { .. })
            ));
            assert!(matches!(
                model.segment(out_of_range),
                Err(StoreError::Index { .. })
            ));
        }
    }

    #[test]
    fn only_evicted_segments_are_read_again() {
        let folder = save_to_temp_dir(&toy::model(3));
        let large_cache = StoredModel::open(folder.path(), WEIGHT_BYTES).unwrap();
        let small_cache = StoredModel::open(folder.path(), 0).unwrap();
        for source in [&large_cache, &small_cache] {
            source.check().unwrap();
        }
        for i in 0..large_cache.segments() {
            std::fs::remove_file(segment_path(folder.path(), i)).unwrap();
        }
        assert!(large_cache.segment(0).is_ok());
        assert!(matches!(
            small_cache.segment(0),
            Err(StoreError::File { .. })
        ));
    }

    #[test]
    fn a_segment_replaced_after_the_check_is_rejected() {
        let folder = save_to_temp_dir(&toy::model(3));
        let source = StoredModel::open(folder.path(), 0).unwrap();
        source.check().unwrap();
        // Overwrite the folder with another valid model of the same shape: only the digest reveals
        // the change.
        toy::model(4).save(folder.path(), None).unwrap();
        assert!(matches!(source.segment(1), Err(StoreError::Segment { .. })));
    }

    #[test]
    fn a_check_on_demand_reads_only_what_is_requested_and_never_returns_invalid_weights() {
        let random = RandomModel::int16(&"64,2,1,32,128".parse().unwrap(), 1);
        let mut model = IntegerModel {
            descriptor: random.descriptor().clone(),
            weights: random.all().unwrap(),
        };
        model.weights.segments[1].matrices[0].high.fill(i8::MIN);
        let folder = save_to_temp_dir(&model);
        std::fs::remove_file(segment_path(folder.path(), 0)).unwrap();
        let mut source = StoredModel::open(folder.path(), WEIGHT_BYTES).unwrap();
        source.check_on_demand(&|_| ()).unwrap();
        source.segment(2).unwrap();
        for _ in 0..2 {
            assert!(matches!(source.segment(1), Err(StoreError::Check(_))));
        }
    }

    #[test]
    fn a_record_spares_the_check_of_the_same_model_only() {
        let mut model = toy::model(3);
        let folder = save_to_temp_dir(&model);
        let record = CheckRecord::default();
        let open = || {
            StoredModel::open(folder.path(), 0)
                .unwrap()
                .with_check_record(record.clone())
        };
        open().check().unwrap();
        let source = open();
        source
            .check_with_progress(&|_| panic!("a segment is read"))
            .unwrap();
        assert_eq!(source.all().unwrap(), model.weights);

        // The same weights do not fit another descriptor.
        let wider = toy::model_with_shape(
            3,
            toy::Shape {
                ffn: 24,
                ..toy::SMALL
            },
        );
        crate::store::write_descriptor(folder.path(), &wider.descriptor).unwrap();
        assert!(matches!(open().check(), Err(StoreError::Check(_))));

        // Other weights are checked, and a failure is not recorded.
        let path = segment_path(folder.path(), 1);
        let intact = std::fs::read(&path).unwrap();
        model.weights.segments[1].matrices[0].data[0] = -128;
        model.save(folder.path(), None).unwrap();
        for _ in 0..2 {
            assert!(matches!(open().check(), Err(StoreError::Check(_))));
        }

        // Under the recorded digest, they are refused when they are read.
        let body = intact.len() - DIGEST_BYTES;
        let forged = [&std::fs::read(&path).unwrap()[..body], &intact[body..]].concat();
        std::fs::write(&path, forged).unwrap();
        let source = open();
        source.check().unwrap();
        assert!(matches!(source.segment(1), Err(StoreError::Segment { .. })));
    }

    #[test]
    fn out_of_range_weights_fail_the_check() {
        let mut model = toy::model(3);
        model.weights.segments[1].matrices[0].data[0] = -128;
        let folder = save_to_temp_dir(&model);
        let result = StoredModel::open(folder.path(), 0).unwrap().check();
        assert!(matches!(
            result,
            Err(StoreError::Check(CheckError::Weight { .. }))
        ));
    }
}
