//! Tests the logits that GPUs return, and the tokens that masks and options choose from them.

use super::features::{dense, unchecked};
use super::parallel::{linked, whole_in_slices};
use super::{SAMPLING, extreme, gpt2, llama, whole_model, wide};
use crate::devices;
use crate::stand_in::real_or_stand_in;
use obelysk_cuda::generation::{GenerationGpu, Generator, Parallelism};
use obelysk_cuda::gpu::nccl;
use obelysk_model::IntegerModel;
use obelysk_model::infer::decoder::Source;
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::infer::int16::score::GivenCompletion;
use obelysk_model::infer::int16::stage::{Chunk, Stage};
use obelysk_model::infer::{BatchGenerator, InferError};
use obelysk_model::source::Segment;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::decoding::{Decoding, DecodingOption};
use obelysk_protocol::circuit::lists::{MAX_FULL_TOP_K, SequenceLists, TokenMask};
use obelysk_protocol::circuit::{Sampling, segment_count};
use obelysk_test_gpu::host::Host;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Tokens of each answer: enough for a pass of decoding to be captured, and then replayed.
const ANSWER_TOKENS: usize = 4;

/// A model's weights, with a count of the reads of its head.
struct CountedWeights<'a> {
    model: &'a IntegerModel,
    head_reads: AtomicUsize,
}

impl<'a> CountedWeights<'a> {
    const fn new(model: &'a IntegerModel) -> Self {
        Self {
            model,
            head_reads: AtomicUsize::new(0),
        }
    }
}

impl Source for CountedWeights<'_> {
    fn segment(&self, index: usize) -> Result<Segment<'_>, InferError> {
        let is_head = index + 1 == segment_count(&self.model.descriptor);
        self.head_reads.fetch_add(is_head.into(), Ordering::Relaxed);
        Source::segment(&self.model.weights, index)
    }
}

/// A prompt, and how its answer is chosen.
#[derive(Clone)]
struct Request {
    prompt: Vec<u32>,
    decoding: Decoding,
    is_masked: bool,
}

/// One way in which a request differs from a greedy one.
#[derive(Clone, Copy)]
enum Setting {
    Temperature,
    Option(DecodingOption),
    Bias,
    Mask,
}

impl Request {
    fn greedy(seed: u32) -> Self {
        Self {
            prompt: vec![seed % 21, seed / 21],
            decoding: Decoding::default(),
            is_masked: false,
        }
    }

    fn with(mut self, setting: Setting) -> Self {
        let sampled = self.decoding.clone().with_sampling(Some(Sampling {
            seed: self.prompt[0].into(),
            ..SAMPLING
        }));
        match setting {
            Setting::Temperature => self.decoding = sampled,
            Setting::Option(option) => {
                if option.needs_sampling() {
                    self.decoding = sampled;
                }
                let value = match option {
                    DecodingOption::TopK => 3.0,
                    _ if option.needs_sampling() => 0.5,
                    _ => *option.range().end(),
                };
                self.decoding = self.decoding.with_option(option, value).unwrap();
            }
            Setting::Bias => {
                let biases = [(0, -100.0), (7, 3.0), (20, 2.5)];
                self.decoding = self.decoding.with_logit_bias(biases).unwrap();
            }
            Setting::Mask => self.is_masked = true,
        }
        self
    }
}

/// Returns a request for each pair of settings, with greedy and sampled ones between them.
fn all_pairs() -> Vec<Request> {
    let mut settings = vec![Setting::Temperature, Setting::Bias, Setting::Mask];
    settings.extend(DecodingOption::ALL.iter().copied().map(Setting::Option));
    let mut requests = Vec::new();
    for (index, &first) in settings.iter().enumerate() {
        let plain = Request::greedy(requests.len() as u32);
        requests.push(match index % 2 {
            0 => plain,
            _ => plain.with(Setting::Temperature),
        });
        for &second in &settings[..index] {
            let request = Request::greedy(requests.len() as u32);
            requests.push(request.with(first).with(second));
        }
    }
    requests
}

/// Answers all requests in one batch.
fn answers(
    model: &IntegerModel,
    source: &dyn Source,
    offload: Option<Offload<'_>>,
    requests: &[Request],
) -> Vec<Vec<u32>> {
    let mut batch = BatchGenerator::with_offload(&model.descriptor, offload).unwrap();
    for request in requests {
        batch.join_with(&request.prompt, &request.decoding).unwrap();
    }
    let mut answers = vec![Vec::new(); requests.len()];
    for step in 0..ANSWER_TOKENS {
        for (sequence, _) in requests.iter().enumerate().filter(|(_, it)| it.is_masked) {
            // A free mask needs no logits, so one graph runs with different rows of them.
            let mask = match (sequence + step) % 3 {
                0 => TokenMask::free(),
                first => (first as u32..21).step_by(3).collect(),
            };
            batch.set_mask(sequence, mask).unwrap();
        }
        for token in batch.try_step(source).unwrap() {
            answers[token.sequence].push(token.id);
        }
    }
    answers
}

#[test]
fn all_pairs_of_options_get_the_tokens_of_the_cpu_on_a_gpu_and_on_a_pair() {
    let Some(pair) = real_or_stand_in::<2>() else {
        return;
    };
    let gpus = pair.map(|gpu| GenerationGpu::new(Arc::new(gpu)).without_check());
    // A pipeline takes all GPUs only if they are shared.
    let gpus = gpus.map(|gpu| gpu.shared(1 << 28, || ()));
    let model = toy::int16(&Int16Toy {
        layers: 1,
        group: 1,
        kv_heads: 2,
        biases: true,
        ..llama()
    });
    let requests = all_pairs();
    let expected = answers(&model, &model.weights, None, &requests);
    let without_options = |request: &Request| Request {
        prompt: request.prompt.clone(),
        decoding: Decoding::new(request.decoding.sampling()),
        is_masked: false,
    };
    let plain: Vec<Request> = requests.iter().map(without_options).collect();
    let plain = answers(&model, &model.weights, None, &plain);
    let changed = expected.iter().zip(&plain).filter(|(a, b)| a != b).count();
    assert!(changed > requests.len() / 3, "{changed} answers change");

    let mut placements = vec![(1, Parallelism::Pipeline), (2, Parallelism::Pipeline)];
    let nccl = devices::available_or_skip(nccl::version(), "REQUIRE_NCCL");
    placements.extend(nccl.map(|_| (2, Parallelism::Tensor)));
    for (count, parallelism) in placements {
        let descriptor = toy::int16_of(&model);
        let generator =
            Generator::with_parallelism(&gpus[..count], descriptor, 0..3, Some(parallelism));
        let generator = Arc::new(generator.unwrap());
        let offload = Offload::required(generator.clone());
        let weights = CountedWeights::new(&model);
        let found = answers(&model, &weights, Some(offload), &requests);
        let placement = generator.placement();
        assert_eq!(found, expected, "{placement}");
        assert_eq!(placement.parallelism(), parallelism);
        assert_eq!(placement.gpus(), count);
        assert_eq!(weights.head_reads.into_inner(), 1, "only for the upload");
    }
}

/// Returns an answer whose lists have the exact logits of as many tokens as possible.
fn listed_answer(model: &IntegerModel) -> GivenCompletion {
    let decoding = Decoding::new(Some(SAMPLING))
        .with_option(DecodingOption::TopK, MAX_FULL_TOP_K.into())
        .and_then(|it| it.with_option(DecodingOption::PresencePenalty, 1.0));
    let requests = [Request {
        decoding: decoding.unwrap(),
        ..Request::greedy(3)
    }];
    let completion = answers(model, &model.weights, None, &requests).remove(0);
    let [request] = requests;
    GivenCompletion::new(request.prompt, completion).decoded(request.decoding)
}

fn score(
    model: &IntegerModel,
    source: &dyn Source,
    offload: Option<Offload<'static>>,
    given: &GivenCompletion,
) -> SequenceLists {
    let descriptor = toy::int16_of(model);
    let segments = 0..segment_count(&model.descriptor);
    let mut stage = Stage::with_offload(descriptor, segments, offload).unwrap();
    let ids: Vec<i32> = given.ids().into_iter().map(u32::cast_signed).collect();
    let chunks = [Chunk::new(0, 0, &ids)];
    stage.try_run(descriptor, source, &chunks, &|| ()).unwrap();
    let lists = stage.score(descriptor, source, 0, given, 0..ANSWER_TOKENS, &|| ());
    lists.unwrap()
}

#[test]
fn logits_match_the_cpu_with_a_cap_and_with_public_and_hidden_biases() {
    let Some(host) = devices::host() else { return };
    let host = host.with_thread_order(3);
    let one = [unchecked(host.with_thread_order(6))];
    let [three, eight] = [3, 8].map(|count| linked(&host, count, usize::MAX));
    let biased = Int16Toy {
        biases: true,
        ..llama()
    };
    let hidden = Int16Toy {
        layers: 1,
        hidden_weights: true,
        ..biased
    };
    for (model, several) in [
        (dense(&biased), &three),
        // Some of these GPUs have no tokens.
        (toy::int16(&hidden), &eight),
        (toy::int16(&wide()), &three),
        (extreme(), &three),
    ] {
        let given = listed_answer(&model);
        let expected = score(&model, &model.weights, None, &given);
        let listed = expected.bounded.as_ref().unwrap().candidates[0].len();
        let descriptor = toy::int16_of(&model);
        let allowed = descriptor.vocab as usize - descriptor.suppressed_tokens().len();
        assert_eq!(listed, allowed.min(MAX_FULL_TOP_K as usize));
        for generator in [whole_model(&one, &model), whole_in_slices(several, &model)] {
            let weights = CountedWeights::new(&model);
            let offload = Offload::required(generator);
            assert_eq!(score(&model, &weights, Some(offload), &given), expected);
            assert_eq!(weights.head_reads.into_inner(), 1, "only for the upload");
        }
    }
}

#[test]
fn streamed_weights_give_the_same_tokens() {
    let Some(host) = devices::host() else { return };
    let model = toy::int16(&Int16Toy {
        layers: 3,
        ..gpt2()
    });
    let requests = &all_pairs()[3..8];
    let expected = answers(&model, &model.weights, None, requests);
    let host = host.with_budget(900 << 10);
    let two = linked(&host, 2, usize::MAX);
    let one = [unchecked(host)];
    for generator in [whole_model(&one, &model), whole_in_slices(&two, &model)] {
        let offload = Some(Offload::required(generator.clone()));
        assert_eq!(answers(&model, &model.weights, offload, requests), expected);
        assert!(!(0..5).all(|segment| generator.is_resident(segment)));
    }
}

#[test]
fn masks_cost_one_download_of_their_own_rows_and_nothing_else() {
    let host = Arc::new(Host::counting());
    let gpus = [GenerationGpu::new(host.clone()).without_check()];
    let model = toy::int16(&wide());
    let offload = Offload::required(whole_model(&gpus, &model));
    let mut batch = BatchGenerator::with_offload(&model.descriptor, Some(offload)).unwrap();
    (0..5).for_each(|id| _ = batch.join(&[id]).unwrap());
    let [_, plain, masked] = [&[][..], &[], &[1, 3]].map(|masked| {
        for &sequence in masked {
            batch.set_mask(sequence, (3..5).collect()).unwrap();
        }
        batch.try_step(&model.weights).unwrap();
        (host.take_counts(), host.take_driver_calls())
    });
    let (plain, plain_calls) = plain;
    let (masked, masked_calls) = masked;
    assert_eq!([plain_calls.downloads, masked_calls.downloads], [1, 2]);
    assert_eq!(
        masked.downloaded_bytes - plain.downloaded_bytes,
        2 * wide().vocab as usize * size_of::<i32>()
    );
    assert_eq!(masked_calls.launches, plain_calls.launches);
    assert_eq!(masked.uploaded_bytes, plain.uploaded_bytes);
    assert_eq!(masked_calls.allocations, 0);
}
