//! Tests that cached products and codewords are used, and never change a proof.

use crate::common::at_half_rate;
use crate::decoder::fixture::TOY_SECURITY;
use crate::groups::{grouped, int16_toy, proof};
use crate::int16::toys::input;
use crate::joint::{JointModel, encoder};
use obelysk_model::infer::products::{ProductBudget, ProductCache};
use obelysk_model::infer::sample_batch;
use obelysk_model::source::Segment;
use obelysk_model::store::StoreError;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_model::{IntegerModel, WeightSource};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::{Descriptor, LayerFeatures};
use obelysk_protocol::transcript::Blake2s;
use obelysk_shard::codeword_cache::CodewordCache;
use obelysk_shard::job::{LoadedModel, forward_state};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::{prove, prove_with_mode};
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

const AMPLE_BYTES: usize = 1 << 30;

/// Weights with a cache of products, which count how often a segment is read.
#[derive(Clone)]
struct WatchedWeights {
    model: IntegerModel,
    products: Arc<ProductCache>,
    reads: Arc<AtomicUsize>,
}

impl WeightSource for WatchedWeights {
    fn descriptor(&self) -> &Descriptor {
        &self.model.descriptor
    }

    fn segments(&self) -> usize {
        self.model.segments()
    }

    fn segment(&self, index: usize) -> Result<Segment<'_>, StoreError> {
        self.reads.fetch_add(1, Relaxed);
        self.model.segment(index)
    }

    fn products(&self) -> Option<&ProductCache> {
        Some(&self.products)
    }
}

impl WatchedWeights {
    fn new(model: &IntegerModel, budget: &ProductBudget) -> Self {
        Self {
            model: model.clone(),
            products: Arc::new(ProductCache::new(budget)),
            reads: Arc::default(),
        }
    }

    /// Generates the input's completions in one batch. Its sequences must have equal lengths.
    fn generate(&self, input: &PublicInput) {
        let sequence = &input.sequences[0];
        let (prompts, expected): (Vec<_>, Vec<_>) =
            (input.ids.chunks(input.ids.len() / input.sequences.len()))
                .map(|ids| ids.split_at(sequence.prompt as usize))
                .unzip();
        let source: &dyn WeightSource = self;
        let generated = sample_batch(
            self.descriptor(),
            source,
            &prompts,
            sequence.sampling,
            expected[0].len(),
            &[],
        );
        assert_eq!(generated.unwrap(), expected);
    }

    fn prove(&self, model: &JointModel, input: &PublicInput) -> Vec<u8> {
        let dir = model.dir.path().to_owned();
        let loaded = LoadedModel::<Blake2s, _>::new(model.registered.clone(), self.clone(), dir);
        prove(&Simd::default(), &loaded, input).unwrap().0.write()
    }
}

/// Returns a model with a layer that has experts and other features, and a plain layer.
fn featured_toy() -> IntegerModel {
    let toy = Int16Toy {
        layers: 2,
        ..Int16Toy::default()
    };
    toy::int16_with_features(&toy, &[toy::all_features(&toy), LayerFeatures::default()])
}

#[test]
fn a_generated_text_without_padding_needs_no_product() {
    let toy = Int16Toy {
        layers: toy::SLICES,
        ..Int16Toy::default()
    };
    for model in [
        featured_toy(),
        toy::int16_with_features(&toy, &toy::slices(&toy)),
    ] {
        let input = input(&model, &[(28, 5); 2], 0);
        let weights = WatchedWeights::new(&model, &ProductBudget::new(AMPLE_BYTES));
        weights.generate(&input);
        let mut state = Vec::new();
        for segment in 0..model.segments() {
            let output = forward_state(&weights, &input, segment, &state).unwrap();
            assert!(output == forward_state(&model, &input, segment, &state).unwrap());
            state = output.unwrap_or_default();
        }
        assert!(weights.products.hits() > 0);
        assert_eq!(weights.products.misses(), 0);
    }
}

#[test]
fn retained_witnesses_replace_the_products_before_anything_is_proved() {
    let model = grouped::<Blake2s>(int16_toy(3), &[3, 2], TOY_SECURITY);
    let input = input(&model.model, &[(3, 2)], 0);
    let budget = ProductBudget::new(AMPLE_BYTES);
    let weights = WatchedWeights::new(&model.model, &budget);
    weights.generate(&input);
    let dir = model.dir.path().to_owned();
    let loaded = LoadedModel::<Blake2s, _>::new(model.registered.clone(), weights.clone(), dir);
    let mode = model.registered.default_mode();
    prove_with_mode(&Simd::default(), &loaded, &input, mode, &|phase, _, _| {
        assert_eq!(budget.free_bytes() == AMPLE_BYTES, phase == "prove");
    })
    .unwrap();
    assert_eq!(weights.products.take_times_multiplied(3), [1.0; 4]);
}

#[test]
fn a_proof_is_the_same_with_all_some_or_another_texts_products() {
    let model = grouped::<Blake2s>(at_half_rate(featured_toy(), 13), &[2, 2], TOY_SECURITY);
    let [proved, other] = [0, 1].map(|seed| input(&model.model, &[(9, 12); 2], seed));
    let expected = proof::<Blake2s>(&model, &proved);
    let hits_and_bytes = |generated: &PublicInput, limit: usize| {
        let budget = ProductBudget::new(limit);
        let weights = WatchedWeights::new(&model.model, &budget);
        weights.generate(generated);
        let bytes = limit - budget.free_bytes();
        assert!(weights.prove(&model, &proved) == expected);
        assert_eq!(budget.free_bytes(), limit);
        (weights.products.hits(), bytes)
    };
    let (all, bytes) = hits_and_bytes(&proved, AMPLE_BYTES);
    assert!((1..all).contains(&hits_and_bytes(&proved, bytes / 2).0));
    assert!(hits_and_bytes(&other, AMPLE_BYTES).0 < all);
}

#[test]
fn cached_codewords_save_reading_the_weights() {
    let model = grouped::<Blake2s>(int16_toy(3), &[3, 2], TOY_SECURITY);
    let input = input(&model.model, &[(3, 2)], 0);
    let weights = WatchedWeights::new(&model.model, &ProductBudget::new(0));
    let expected = weights.prove(&model, &input);
    let uncached_reads = weights.reads.swap(0, Relaxed);
    let cache = CodewordCache::new(&model.registered, model.dir.path()).unwrap();
    cache.fill(&model.model).unwrap();
    assert!(weights.prove(&model, &input) == expected);
    assert!(weights.reads.load(Relaxed) < uncached_reads);
    assert_eq!(cache.missing_bytes(), 0);
}

#[test]
#[ignore = "slow"]
fn damaged_codewords_are_ignored_and_written_again() {
    let (model, input) = encoder(6);
    let model = grouped::<Blake2s>(model, &[1, 2], TOY_SECURITY);
    let expected = proof::<Blake2s>(&model, &input);
    let cache = CodewordCache::new(&model.registered, model.dir.path()).unwrap();
    cache.fill(&model.model).unwrap();
    let path = cache.folder().join("group-001.v1");
    let intact = fs::read(&path).unwrap();
    assert!(proof::<Blake2s>(&model, &input) == expected && path.exists());
    let row_bytes = 4 << model.registered.opening().log_n();
    assert!(
        intact.len() > 16 * row_bytes,
        "the file needs several stripes"
    );
    let mut flipped = intact.clone();
    // One symbol below every node of the first stripe.
    flipped[..16 * row_bytes]
        .iter_mut()
        .step_by(1024)
        .for_each(|byte| *byte ^= 1);
    for damaged in [
        flipped,
        intact[..intact.len() / 2].to_vec(),
        vec![0xff; intact.len()],
    ] {
        fs::write(&path, damaged).unwrap();
        assert!(proof::<Blake2s>(&model, &input) == expected);
        assert!(!path.exists());
        cache.fill(&model.model).unwrap();
        assert!(fs::read(&path).unwrap() == intact);
    }
}

#[test]
fn codewords_of_format_1_are_still_written_and_read() {
    let (model, input) = encoder(6);
    let model = grouped::<Blake2s>(model, &[1, 2], TOY_SECURITY);
    let cache = CodewordCache::new(&model.registered, model.dir.path()).unwrap();
    cache.fill(&model.model).unwrap();
    // The proof would remove a file that it cannot read.
    proof::<Blake2s>(&model, &input);
    let written = fs::read(cache.folder().join("group-001.v1")).unwrap();
    let golden = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tests/golden/codewords-1/group-001.v1"
    );
    assert!(
        written == fs::read(golden).unwrap(),
        "a new layout needs a new format number"
    );
}
