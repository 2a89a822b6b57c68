//! Tests that every matrix product is computed once, wherever it is cached, and that no loss of one
//! changes a result.

use crate::int16::toys::input;
use obelysk_model::infer::decoder::decode::Source;
use obelysk_model::infer::int16::score::{GivenCompletion, measure};
use obelysk_model::infer::products::{
    ProductCache, ProductStore, Repeated, SpillDisk, SpillFile, Storage, TAG_BYTES, text_digest,
};
use obelysk_model::infer::sample_batch;
use obelysk_model::machine::{CacheMemory, DiskBudget, MemoryUse};
use obelysk_model::source::Segment;
use obelysk_model::store::StoreError;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_model::{IntegerModel, WeightSource};
use obelysk_protocol::circuit::descriptor::{Descriptor, LayerFeatures};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_shard::job::forward_state;
use std::collections::BTreeMap;
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const AMPLE_BYTES: usize = 1 << 30;

/// A model that can be scored, with a layer that has experts and other features, and a plain layer.
static MODEL: LazyLock<IntegerModel> = LazyLock::new(|| {
    let toy = Int16Toy {
        layers: 2,
        fraction: Some(24),
        ..Int16Toy::default()
    };
    toy::int16_with_features(&toy, &[toy::all_features(&toy), LayerFeatures::default()])
});

/// Returns a text that needs no padding.
fn text(seed: u64) -> PublicInput {
    input(&MODEL, &[(58, 7)], seed)
}

/// A disk whose records can be lost, and that can be full. The real one is in `obelysk-runtime`.
#[derive(Clone, Default)]
struct FaultyDisk {
    files: Arc<Mutex<Vec<Records>>>,
    is_full: Arc<AtomicBool>,
}

type Records = Arc<Mutex<BTreeMap<u64, Vec<u8>>>>;

struct FaultyFile {
    records: Records,
    is_full: Arc<AtomicBool>,
}

impl SpillDisk for FaultyDisk {
    fn create(&self) -> io::Result<Box<dyn SpillFile>> {
        let records = Records::default();
        self.files.lock().unwrap().push(records.clone());
        let is_full = self.is_full.clone();
        Ok(Box::new(FaultyFile { records, is_full }))
    }
}

impl SpillFile for FaultyFile {
    fn write(&self, mut offset: u64, records: &[&[u8]]) -> io::Result<()> {
        if self.is_full.load(Relaxed) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        for record in records {
            let earlier = self.records.lock().unwrap().insert(offset, record.to_vec());
            assert!(earlier.is_none(), "a nonce is used twice");
            offset += (record.len() + TAG_BYTES) as u64;
        }
        Ok(())
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let records = self.records.lock().unwrap();
        let record = records.get(&offset).ok_or(io::ErrorKind::InvalidData)?;
        let length = buffer.len() - TAG_BYTES;
        buffer[..length].copy_from_slice(record);
        Ok(())
    }
}

struct TestStore {
    store: Arc<ProductStore>,
    memory: CacheMemory,
    disk: FaultyDisk,
    _folder: TempDir,
}

impl TestStore {
    fn new(memory_bytes: usize, disk_bytes: usize) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let memory = CacheMemory::new(memory_bytes);
        let store = Arc::new(ProductStore::new(memory.clone()));
        let disk = FaultyDisk::default();
        let budget = DiskBudget::new(folder.path()).with_limit(disk_bytes as u64);
        store.spill_to(Box::new(disk.clone()), budget);
        Self {
            store,
            memory,
            disk,
            _folder: folder,
        }
    }

    fn private(&self, storage: Storage) -> Weights {
        Weights(ProductCache::private(&self.store, storage))
    }

    fn shared(&self) -> Weights {
        let cache = ProductCache::shared(&self.store, b"toy", Storage::MemoryAndDisk);
        Weights(cache)
    }

    fn is_empty(&self) -> bool {
        let usage = self.store.usage();
        usage.memory_bytes + usage.disk_bytes == 0
    }
}

/// The model's weights with a cache.
struct Weights(ProductCache);

impl WeightSource for Weights {
    fn descriptor(&self) -> &Descriptor {
        &MODEL.descriptor
    }

    fn segments(&self) -> usize {
        MODEL.segments()
    }

    fn segment(&self, index: usize) -> Result<Segment<'_>, StoreError> {
        MODEL.segment(index)
    }

    fn products(&self) -> Option<&ProductCache> {
        Some(&self.0)
    }
}

impl Weights {
    fn generate(&self, text: &PublicInput) {
        let sequence = text.sequences[0];
        let (prompt, expected) = text.ids.split_at(sequence.prompt as usize);
        let source: &dyn WeightSource = self;
        let descriptor = &MODEL.descriptor;
        let tokens = expected.len();
        let generated = sample_batch(
            descriptor,
            source,
            &[prompt],
            sequence.sampling,
            tokens,
            &[],
        );
        assert_eq!(generated.unwrap(), [expected]);
    }

    /// Runs a proof's forward pass, checks it, and returns the number of columns that it multiplied.
    fn forward(&self, text: &PublicInput) -> usize {
        let before = self.0.misses();
        let mut state = Vec::new();
        for segment in 0..self.segments() {
            let output = forward_state(self, text, segment, &state).unwrap();
            assert!(output == forward_state(&*MODEL, text, segment, &state).unwrap());
            state = output.unwrap_or_default();
        }
        self.0.misses() - before
    }

    fn release(&self, text: &PublicInput) {
        self.0.release_proved(text, 0..self.segments());
    }
}

#[test]
fn every_layer_is_multiplied_once_in_any_memory_with_or_without_generation() {
    let padded = input(&MODEL, &[(30, 9)], 0);
    for memory_bytes in [0, 200_000, AMPLE_BYTES] {
        for is_generated in [true, false] {
            let store = TestStore::new(memory_bytes, AMPLE_BYTES);
            let weights = store.private(Storage::MemoryAndDisk);
            if is_generated {
                weights.generate(&padded);
            }
            assert!(weights.forward(&padded) > 0);
            assert_eq!(weights.forward(&padded), 0);
            assert_eq!(weights.0.take_times_multiplied(2), [1.0; 3]);
            let has_spilled = store.store.usage().disk_bytes > 0;
            assert_eq!(has_spilled, memory_bytes < AMPLE_BYTES);
            weights.release(&padded);
            assert!(store.is_empty());
        }
    }
}

#[test]
fn no_product_is_lost_while_several_threads_spill() {
    let texts: Vec<_> = (0..8).map(text).collect();
    for _ in 0..8 {
        let store = TestStore::new(0, AMPLE_BYTES);
        std::thread::scope(|scope| {
            for text in &texts {
                let weights = store.private(Storage::MemoryAndDisk);
                scope.spawn(move || {
                    weights.generate(text);
                    assert_eq!(weights.forward(text), 0);
                });
            }
        });
    }
}

#[test]
fn only_a_repeated_text_is_scored_with_cached_products() {
    let text = text(0);
    let (prompt, completion) = text.ids.split_at(text.sequences[0].prompt as usize);
    let given = GivenCompletion::new(prompt.to_vec(), completion.to_vec())
        .sampled(text.sequences[0].sampling);
    let store = TestStore::new(0, AMPLE_BYTES);
    let weights = store.private(Storage::MemoryAndDisk);
    let source: &dyn WeightSource = &weights;
    let score = |source: &dyn Source| measure(&MODEL.descriptor, source, &given).unwrap();
    let expected = score(&MODEL.weights);
    assert!(score(&Repeated::new(&source)) == expected);
    let counts = [weights.0.hits(), weights.0.misses()];
    assert!(score(&source) == expected);
    assert_eq!([weights.0.hits(), weights.0.misses()], counts);
    assert!(score(&Repeated::new(&source)) == expected);
    assert_eq!(weights.forward(&text), 0);
    assert_eq!(weights.0.misses(), counts[1]);
}

#[test]
fn lost_records_are_multiplied_again_and_then_cached() {
    let text = text(0);
    let store = TestStore::new(0, AMPLE_BYTES);
    let weights = store.private(Storage::MemoryAndDisk);
    weights.generate(&text);
    assert_eq!(weights.forward(&text), 0);
    for file in store.disk.files.lock().unwrap().iter() {
        let is_intact = |offset: u64| offset.count_ones() % 2 == 1;
        file.lock().unwrap().retain(|offset, _| is_intact(*offset));
    }
    assert!(weights.forward(&text) > 0);
    assert_eq!(weights.forward(&text), 0);
    let times = weights.0.take_times_multiplied(2);
    assert!(times[..2].iter().all(|n| 1.0 < *n && *n < 2.0), "{times:?}");
}

#[test]
fn products_that_cannot_or_must_not_be_spilled_are_multiplied_again() {
    let text = text(0);
    for (storage, disk_bytes, is_full) in [
        (Storage::Memory, AMPLE_BYTES, false),
        (Storage::MemoryAndDisk, 0, false),
        (Storage::MemoryAndDisk, AMPLE_BYTES, true),
    ] {
        let store = TestStore::new(0, disk_bytes);
        store.disk.is_full.store(is_full, Relaxed);
        let weights = store.private(storage);
        weights.generate(&text);
        weights.forward(&text);
        assert_eq!(weights.0.take_times_multiplied(2), [2.0; 3]);
        assert!(store.is_empty());
        assert_eq!(store.disk.files.lock().unwrap().is_empty(), !is_full);
    }
}

#[test]
fn the_least_recently_used_products_give_way_and_a_proof_does_not_evict_its_own() {
    let texts = [0, 1, 2].map(text);
    let ample = TestStore::new(AMPLE_BYTES, 0);
    let all = ample.shared().forward(&texts[0]);
    let text_bytes = ample.store.usage().memory_bytes as usize;

    let weights = TestStore::new(text_bytes * 5 / 2, 0).shared();
    weights.generate(&texts[0]);
    weights.generate(&texts[1]);
    assert_eq!(weights.forward(&texts[0]), 0);
    weights.generate(&texts[2]);
    assert_eq!([0, 2].map(|i| weights.forward(&texts[i])), [0; 2]);
    assert!(weights.forward(&texts[1]) > 0);

    let weights = TestStore::new(text_bytes / 2, 0).shared();
    weights.forward(&texts[0]);
    assert!((1..all * 3 / 4).contains(&weights.forward(&texts[0])));
}

#[test]
fn a_full_disk_budget_drops_old_files_for_new_answers() {
    let budget_bytes = 4 << 20;
    let store = TestStore::new(0, budget_bytes);
    let weights = store.shared();
    let mut seeds = 0..1000;
    while store.disk.files.lock().unwrap().len() < 2 {
        weights.generate(&text(seeds.next().unwrap()));
        assert!(store.store.usage().disk_bytes <= budget_bytes as u64);
    }
    let newest = text(seeds.start);
    weights.generate(&newest);
    assert_eq!(weights.forward(&newest), 0);
    assert!(weights.forward(&text(0)) > 0);
}

#[test]
fn spill_files_give_way_to_other_data() {
    let text = text(0);
    let store = TestStore::new(0, AMPLE_BYTES);
    let weights = store.shared();
    weights.generate(&text);
    store.store.drop_spilled(0);
    assert_eq!(weights.forward(&text), 0);
    store.store.drop_spilled(1);
    assert!(store.is_empty());
}

#[test]
fn products_move_to_disk_when_others_need_their_memory() {
    let text = text(0);
    let store = TestStore::new(AMPLE_BYTES, AMPLE_BYTES);
    let weights = store.shared();
    weights.generate(&text);
    weights.0.spill(1..2);
    let one_layer = store.store.usage().disk_bytes;
    let _work = store.memory.claim(MemoryUse::Work, AMPLE_BYTES);
    weights.0.trim();
    assert!((1..store.store.usage().disk_bytes).contains(&one_layer));
    assert_eq!(weights.forward(&text), 0);
}

#[test]
fn a_proofs_time_does_not_show_what_others_have_run() {
    let text = text(0);
    let mut similar = text.clone();
    similar.ids.pop();
    similar.sequences[0].completion -= 1;
    let alone = TestStore::new(AMPLE_BYTES, 0).shared().forward(&similar);

    let store = TestStore::new(AMPLE_BYTES, 0);
    store.shared().forward(&text);
    assert_eq!(store.shared().forward(&similar), alone);

    let store = TestStore::new(AMPLE_BYTES, 0);
    let node = Weights(store.shared().0.restricted());
    node.generate(&text);
    node.0.admit(&text_digest(&text));
    // The same ids, generated as two texts, do not admit their concatenation.
    let mut halves = similar.clone();
    halves.sequences = vec![Sequence::greedy(30, 2); 2];
    node.0.admit(&text_digest(&halves));
    assert_eq!(node.forward(&similar), alone);
    assert_eq!(node.forward(&text), 0);
}

#[test]
fn an_admission_ends_with_the_proof_of_each_segment() {
    let text = text(0);
    let alone = TestStore::new(AMPLE_BYTES, 0).shared().forward(&text);
    let store = TestStore::new(AMPLE_BYTES, 0);
    let node = Weights(store.shared().0.restricted());
    node.generate(&text);
    for _ in 0..2 {
        node.0.admit(&text_digest(&text));
        assert_eq!(node.forward(&text), 0);
        node.0.release_proved(&text, 0..2);
        assert!((1..alone).contains(&node.forward(&text)));
        node.release(&text);
        // Another client has guessed the text.
        assert_eq!(node.forward(&text), alone);
        node.release(&text);
    }
}

#[test]
fn an_admission_expires_if_its_job_is_never_proved() {
    let text = text(0);
    let alone = TestStore::new(AMPLE_BYTES, 0).shared().forward(&text);
    for (minutes, multiplied) in [(59, 0), (61, alone)] {
        let store = TestStore::new(AMPLE_BYTES, 0);
        let node = Weights(store.shared().0.restricted());
        node.0.admit(&text_digest(&text));
        store
            .store
            .expire(Instant::now() + Duration::from_secs(60 * minutes));
        node.generate(&text);
        assert_eq!(node.forward(&text), multiplied);
    }
}

#[test]
fn proved_products_go_first_and_all_expire() {
    let [proved, waiting] = [0, 1].map(text);
    let store = TestStore::new(AMPLE_BYTES, 0);
    let weights = store.shared();
    weights.forward(&proved);
    weights.release(&proved);
    assert!(store.is_empty());

    let after = |minutes: u64| Instant::now() + Duration::from_secs(60 * minutes);
    weights.generate(&waiting);
    weights.generate(&proved);
    // A conversation's next proof still finds what generation has left.
    for _ in 0..2 {
        assert_eq!(weights.forward(&proved), 0);
        weights.release(&proved);
    }
    let both_bytes = store.store.usage().memory_bytes;
    store.store.expire(after(11));
    assert!((1..both_bytes * 3 / 4).contains(&store.store.usage().memory_bytes));
    store.store.expire(after(61));
    assert!(store.is_empty());
}

#[test]
fn a_child_uses_its_parents_cache_and_survives_its_end() {
    let [generated, given] = [0, 1].map(text);
    let store = TestStore::new(0, AMPLE_BYTES);
    let parent = store.private(Storage::MemoryAndDisk);
    parent.generate(&generated);
    let (ours, theirs) = UnixStream::pair().unwrap();
    let (on_close, closed) = std::sync::mpsc::channel();
    // The child's threads wait for the parent's, which a real process has for itself.
    let pool = rayon::ThreadPoolBuilder::new().num_threads(1);
    let parents_pool = pool.build().unwrap();
    let child = std::thread::scope(|scope| {
        scope.spawn(|| parents_pool.install(|| parent.0.serve(&ours)));
        let on_close = move || on_close.send(()).unwrap();
        let child = Weights(ProductCache::connect(theirs, on_close).unwrap());
        let multiplied = [&generated, &given, &given].map(|text| child.forward(text) > 0);
        ours.shutdown(std::net::Shutdown::Both).unwrap();
        assert_eq!(multiplied, [false, true, false]);
        child
    });
    closed.recv().unwrap();
    assert!(child.forward(&generated) > 0);
}
