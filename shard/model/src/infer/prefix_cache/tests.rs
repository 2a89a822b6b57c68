//! Tests that the prefix cache saves exactly the shared rows, and changes no token.

use super::*;
use crate::infer::BatchGenerator;
use crate::machine::{CacheMemory, MemoryUse};
use crate::toy::{self, DecoderToy, Int16Toy, Prng};
use crate::weights::IntegerModel;
use obelysk_protocol::circuit::lists::Truncation;
use obelysk_protocol::circuit::{Sampling, decoding};

const ALICE: CacheScope = [1; 32];
const BOB: CacheScope = [2; 32];
const ANSWER_TOKENS: usize = 5;
const SAMPLING: Sampling = Sampling {
    temperature: 1000,
    seed: 7,
};

#[derive(Clone, Copy, Debug)]
enum Decoding {
    Greedy,
    Sampled,
    Truncated,
    Masked,
}

struct Answer {
    ids: Vec<u32>,
    cached_tokens: usize,
}

fn text(seed: u64, tokens: usize) -> Vec<u32> {
    let mut rng = Prng::new(seed);
    let rest = (1..tokens).map(|_| rng.range(0, 9) as u32);
    std::iter::once(seed as u32).chain(rest).collect()
}

fn with_cache(model: &IntegerModel, tokens: usize) -> BatchGenerator<'_> {
    let bytes = tokens * kv_bytes_per_token(&model.descriptor);
    let generator = BatchGenerator::new(&model.descriptor).unwrap();
    generator.with_prefix_cache(bytes)
}

fn answer(
    generator: &mut BatchGenerator<'_>,
    model: &IntegerModel,
    scope: CacheScope,
    prompt: &[u32],
    decoding: Decoding,
) -> Answer {
    let truncation = Truncation::new(Some(3), None).unwrap().unwrap();
    let truncated = decoding::Decoding::from(truncation).with_sampling(Some(SAMPLING));
    let sequence = match decoding {
        Decoding::Greedy => generator.join(prompt),
        Decoding::Sampled | Decoding::Masked => generator.join_with(prompt, &Some(SAMPLING).into()),
        Decoding::Truncated => generator.join_with(prompt, &truncated),
    }
    .unwrap();
    let cached_tokens = generator.reuse_prefix(sequence, scope);
    if matches!(decoding, Decoding::Masked) {
        let mask = [2, 3, 5, 7].into_iter().collect();
        generator.set_mask(sequence, mask).unwrap();
    }
    let mut ids = Vec::new();
    while ids.len() < ANSWER_TOKENS {
        let tokens = generator.step(&model.weights).unwrap();
        let own = tokens.iter().filter(|token| token.sequence == sequence);
        ids.extend(own.map(|token| token.id));
    }
    generator.leave(sequence);
    Answer { ids, cached_tokens }
}

#[test]
fn later_turns_and_shared_system_prompts_reuse_rows_and_get_the_same_tokens() {
    use Decoding::{Greedy, Masked, Sampled, Truncated};
    let toy = Int16Toy {
        fraction: Some(24),
        window: 5,
        ..Int16Toy::default()
    };
    let features = [toy::all_features(&toy), toy::latent_features(&toy)];
    let sliced = Int16Toy {
        layers: toy::SLICES,
        window: 0,
        ..toy
    };
    let all = [Greedy, Sampled, Truncated, Masked];
    for (model, decodings) in [
        (toy::int16(&toy), &all[..]),
        (toy::int16_with_features(&toy, &features), &all),
        (toy::int16_with_features(&sliced, &toy::slices(&toy)), &all),
        (toy::decoder(&DecoderToy::default()), &[Greedy]),
    ] {
        for &decoding in decodings {
            let mut cached = with_cache(&model, 1000);
            let mut check = |scope, prompt: &[u32], cached_tokens| {
                let fresh = answer(&mut with_cache(&model, 0), &model, scope, prompt, decoding);
                let reused = answer(&mut cached, &model, scope, prompt, decoding);
                assert_eq!(reused.ids, fresh.ids, "{decoding:?}");
                assert_eq!(reused.cached_tokens, cached_tokens, "{decoding:?}");
                fresh.ids
            };
            let system = text(0, 20);
            let first = [&system[..], &text(1, 4)].concat();
            let reply = check(ALICE, &first, 0);
            // The last token of an answer is never fed, and that of a prompt always is.
            let second = [&first[..], &reply, &text(2, 3)].concat();
            check(ALICE, &second, first.len() + ANSWER_TOKENS - 1);
            check(ALICE, &first, first.len() - 1);
            check(ALICE, &[&system[..], &text(3, 4)].concat(), system.len());
            check(BOB, &second, 0);
        }
    }
}

#[test]
fn the_least_recently_used_text_is_evicted_and_running_sequences_are_shared() {
    let model = toy::int16(&Int16Toy::default());
    // Two texts of 20 tokens fit with their answers.
    let mut generator = with_cache(&model, 2 * (20 + ANSWER_TOKENS - 1));
    let mut cached_tokens = |seed, tokens| {
        let prompt = text(seed, tokens);
        answer(&mut generator, &model, ALICE, &prompt, Decoding::Greedy).cached_tokens
    };
    let hits = [0, 1, 0, 2, 0, 1].map(|seed| cached_tokens(seed, 20));
    assert_eq!(hits, [0, 0, 19, 0, 19, 0]);
    assert_eq!([60; 2].map(|tokens| cached_tokens(3, tokens)), [0; 2]);
    assert_eq!(cached_tokens(0, 20), 19, "a text too long evicts nothing");

    let prompt = text(4, 30);
    let running = generator.join(&prompt).unwrap();
    generator.reuse_prefix(running, BOB);
    let first = generator.step(&model.weights).unwrap()[0].id;
    let other = answer(&mut generator, &model, BOB, &prompt, Decoding::Greedy);
    assert_eq!((other.cached_tokens, other.ids[0]), (29, first));
}

#[test]
fn the_oldest_text_gives_way_to_work_but_not_to_other_caches() {
    let model = toy::int16(&Int16Toy::default());
    let text_bytes = (20 + ANSWER_TOKENS - 1) * kv_bytes_per_token(&model.descriptor);
    let memory = CacheMemory::new(2 * text_bytes);
    let mut claim = memory.claim(MemoryUse::Prefixes, 0);
    let mut generator = with_cache(&model, 1000);
    let cached_tokens = |generator: &mut BatchGenerator<'_>, seed| {
        answer(generator, &model, ALICE, &text(seed, 20), Decoding::Greedy).cached_tokens
    };
    assert_eq!(
        [0, 1].map(|seed| cached_tokens(&mut generator, seed)),
        [0, 0]
    );

    let _products = memory.claim(MemoryUse::Products, 7);
    generator.fit_prefix_cache(&mut claim);
    assert_eq!(claim.bytes(), 2 * text_bytes);
    assert_eq!(memory.excess_bytes(MemoryUse::Products), 7);

    let _work = memory.claim(MemoryUse::Work, 1);
    generator.fit_prefix_cache(&mut claim);
    assert_eq!(claim.bytes(), text_bytes);
    assert_eq!(
        [1, 0].map(|seed| cached_tokens(&mut generator, seed)),
        [19, 0]
    );
}
