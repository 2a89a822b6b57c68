//! Compares the integer choice of a token with vLLM's steps in floating point, and the bounds of a
//! bounded row with their definition.

use obelysk_model::toy::{self, Int16Toy, Prng, int16_of};
use obelysk_protocol::circuit::decoding::{Candidate, Chooser, Decoding, DecodingOption};
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::int16::LOGIT_TOP;
use obelysk_protocol::circuit::lists::{self, BoundedRows, LogitBounds, SequenceLists, TokenMask};
use obelysk_protocol::circuit::{PublicInput, Sampling, Sequence};
use obelysk_test_support::quick_or_long;
use std::collections::BTreeSet;
use std::sync::LazyLock;

const FRACTION: u8 = 20;
const VOCABULARY: u32 = 120;

/// A chooser reads only the vocabulary and the scale of the logits.
static MODEL: LazyLock<Int16Model> = LazyLock::new(|| {
    let mut model = int16_of(&toy::int16(&Int16Toy::default())).clone();
    model.vocab = VOCABULARY;
    model.head.fraction = Some(FRACTION);
    model
});

/// One position of an answer.
struct Position {
    decoding: Decoding,
    prompt: Vec<u32>,
    completion: Vec<u32>,
    logits: Vec<i32>,
    mask: Option<TokenMask>,
}

fn tokens(rng: &mut Prng, max: i32) -> Vec<u32> {
    let count = rng.range(1, max);
    let token = |_| rng.range(0, VOCABULARY as i32 - 1) as u32;
    (0..count).map(token).collect()
}

impl Position {
    /// Has each option with a probability of one half.
    fn random(seed: u64) -> Self {
        let rng = &mut Prng::new(seed);
        let sampling = Sampling {
            temperature: rng.range(200, 2000) as u32,
            seed,
        };
        let mut decoding = Decoding::new((rng.range(0, 3) > 0).then_some(sampling));
        for &option in DecodingOption::ALL {
            if rng.range(0, 1) == 0 || (option.needs_sampling() && decoding.sampling().is_none()) {
                continue;
            }
            let value = match option {
                DecodingOption::TopK => f64::from(rng.range(1, 130)),
                DecodingOption::TopP => f64::from(rng.range(30, 99)) / 100.0,
                DecodingOption::MinP => f64::from(rng.range(1, 30)) / 100.0,
                DecodingOption::RepetitionPenalty => f64::from(rng.range(50, 200)) / 100.0,
                _ => f64::from(rng.range(-200, 200)) / 100.0,
            };
            decoding = decoding.with_option(option, value).unwrap();
        }
        if rng.range(0, 1) == 1 {
            let mut ids = tokens(rng, 20);
            ids.sort_unstable();
            ids.dedup();
            let bias = |id| (id, [-100.0, -2.5, 1.25, 4.0][rng.range(0, 3) as usize]);
            decoding = decoding.with_logit_bias(ids.into_iter().map(bias)).unwrap();
        }
        let logit = |_| rng.range(-4 << FRACTION, 4 << FRACTION);
        Self {
            decoding,
            logits: (0..VOCABULARY).map(logit).collect(),
            prompt: tokens(rng, 60),
            completion: tokens(rng, 60),
            mask: (rng.range(0, 1) == 1).then(|| tokens(rng, 150).into_iter().collect()),
        }
    }

    fn chooser(&self) -> Chooser {
        Chooser::new(&self.decoding, &MODEL, &self.prompt, &self.completion).unwrap()
    }

    fn choose(&self) -> u32 {
        let index = self.completion.len();
        let chosen = self
            .chooser()
            .choose(index, &self.logits, self.mask.as_ref());
        chosen.unwrap().id
    }

    /// Returns the logit of a token after the mask, the bias and the penalties.
    fn float_logit(&self, id: u32) -> f64 {
        if self.mask.as_ref().is_some_and(|mask| !mask.allows(id)) {
            return f64::NEG_INFINITY;
        }
        let option = |option, neutral| self.decoding.option(option).unwrap_or(neutral);
        let bias = self.decoding.logit_bias().find(|&(own, _)| own == id);
        let mut logit = f64::from(self.logits[id as usize]) / f64::from(1 << FRACTION);
        logit += bias.map_or(0.0, |(_, bias)| bias);
        let uses = self.completion.iter().filter(|&&own| own == id).count() as f64;
        if uses > 0.0 || self.prompt.contains(&id) {
            let penalty = option(DecodingOption::RepetitionPenalty, 1.0);
            logit *= if logit > 0.0 { 1.0 / penalty } else { penalty };
        }
        logit
            - option(DecodingOption::FrequencyPenalty, 0.0) * uses
            - option(DecodingOption::PresencePenalty, 0.0) * uses.min(1.0)
    }

    /// Returns the tokens that vLLM samples from, with their probabilities, the likeliest first.
    fn float_distribution(&self) -> Vec<(u32, f64)> {
        let mut kept: Vec<_> = (0..VOCABULARY)
            .map(|id| (id, self.float_logit(id)))
            .collect();
        kept.sort_by(|a, b| b.1.total_cmp(&a.1));
        let Some(sampling) = self.decoding.sampling() else {
            return vec![(kept[0].0, 1.0)];
        };
        let best = kept[0].1;
        for (_, logit) in &mut kept {
            *logit = ((*logit - best) / (f64::from(sampling.temperature) / 1000.0)).exp();
        }
        let option = |option, neutral| self.decoding.option(option).unwrap_or(neutral);
        kept.retain(|&(_, weight)| weight > 0.0 && weight >= option(DecodingOption::MinP, 0.0));
        kept.truncate(option(DecodingOption::TopK, VOCABULARY.into()) as usize);
        // Top-p drops the least likely tokens while they have at most 1 - p together.
        let total = |kept: &[(u32, f64)]| kept.iter().map(|&(_, weight)| weight).sum::<f64>();
        let mut allowance = (1.0 - option(DecodingOption::TopP, 1.0)) * total(&kept);
        while let Some((_, weight)) = kept.pop_if(|&mut (_, weight)| weight <= allowance) {
            allowance -= weight;
        }
        let total = total(&kept);
        let probability = |&(id, weight): &(u32, f64)| (id, weight / total);
        kept.iter().map(probability).collect()
    }
}

#[test]
fn every_combination_draws_the_token_that_the_float_steps_draw_with_the_same_noise() {
    for seed in 0..quick_or_long(2000, 200_000) {
        let position = Position::random(seed);
        let noise = position.chooser().noise(position.completion.len());
        let temperature = position.decoding.sampling().map_or(1, |it| it.temperature);
        let unit = f64::from(temperature) / 1000.0 * f64::from(1 << FRACTION);
        let gumbel = |id| noise.map_or(0.0, |noise| f64::from(noise.for_token(id)) / unit);
        let distribution = position.float_distribution();
        let noisy = |&(id, probability): &(u32, f64)| probability.ln() + gumbel(id);
        let best = distribution.iter().map(noisy).fold(f64::MIN, f64::max);
        let chosen = position.choose();
        // Where the mask allows only banned tokens, the two rank them alike but for rounding.
        let found = distribution.iter().find(|&&(id, _)| id == chosen);
        let is_best = found.is_some_and(|found| best - noisy(found) < 1e-4);
        assert!(is_best, "seed {seed}: {}", position.decoding);
    }
}

#[test]
fn tokens_are_sampled_with_the_float_probabilities_and_from_the_same_candidates() {
    const DRAWS: u64 = 3000;
    let has_everything = |position: &Position| {
        position.decoding.options().count() == DecodingOption::ALL.len()
            && position.decoding.logit_bias().len() > 0
            && position.mask.is_some()
            && position.float_distribution().len() > 3
    };
    let mut position = (0..).map(Position::random).find(has_everything).unwrap();
    let sampling = position.decoding.sampling().unwrap();
    let mut shares = vec![0.0; VOCABULARY as usize];
    for seed in 0..DRAWS {
        let sampling = Some(Sampling { seed, ..sampling });
        position.decoding = position.decoding.with_sampling(sampling);
        shares[position.choose() as usize] += 1.0 / DRAWS as f64;
    }
    for (id, probability) in position.float_distribution() {
        let share = std::mem::take(&mut shares[id as usize]);
        // Four standard deviations are below 0.04.
        assert!(share > 0.0 && (share - probability).abs() < 0.04, "{id}");
    }
    assert!(shares.iter().all(|&share| share == 0.0));
}

#[test]
fn a_ban_beats_any_logit_but_not_a_mask() {
    let decoding = Decoding::default().with_logit_bias([(0, -100.0)]).unwrap();
    let chooser = Chooser::new(&decoding, &MODEL, &[1], &[]).unwrap();
    let logits = [LOGIT_TOP as i32, -LOGIT_TOP as i32];
    assert_eq!(chooser.choose(0, &logits, None), Some(1.into()));
    let only_banned = TokenMask::from_iter([0]);
    assert_eq!(
        chooser.choose(0, &logits, Some(&only_banned)),
        Some(0.into())
    );
}

#[test]
fn a_bound_is_the_largest_logit_that_changes_no_candidate() {
    for seed in 0..quick_or_long(60, 4000) {
        let mut position = Position::random(seed);
        if !position.decoding.is_adjusted() || position.decoding.has_growing_lists() {
            continue;
        }
        // Equal logits test the rule for ties, and extreme ones the clamping.
        let step = [1, 1 << FRACTION][seed as usize % 2];
        let scale = [1, 120][seed as usize / 2 % 2];
        for logit in &mut position.logits {
            *logit = *logit / step * step * scale;
        }
        let Position { logits, mask, .. } = &position;
        let mut chooser = Chooser::new(&position.decoding, &MODEL, &position.prompt, &[]).unwrap();
        let mut bounded = BoundedRows::new(&position.decoding);
        let mut ids = position.prompt.clone();
        for index in 0..4 {
            let candidates = chooser.candidates(index, logits, mask.as_ref());
            ids.extend(chooser.draw(index, &candidates, mask.as_ref()));
            chooser.push(ids[ids.len() - 1]);
            bounded.candidates.push(candidates);
        }
        let candidates = bounded.candidates[3].clone();
        let mut lists =
            SequenceLists::masked(mask.iter().flat_map(|it| [it; 4]).cloned().collect());
        lists.bounded = Some(bounded);
        let input = PublicInput {
            ids,
            sequences: vec![Sequence {
                sampling: position.decoding.sampling(),
                ..Sequence::greedy(position.prompt.len() as u32, 4)
            }],
            output: lists::encode(&[lists]),
        };
        let token = lists::head_rows(&input).unwrap()[3].bounded.unwrap();
        let all_bounds = LogitBounds::new(&MODEL, &input).unwrap();
        let halves = [0, 64].map(|first| all_bounds.of_tokens(token, first, 64).unwrap());
        for (id, &bound) in halves.concat().iter().enumerate() {
            let Some(&logit) = logits.get(id) else {
                assert_eq!(bound, 0);
                continue;
            };
            if candidates.iter().any(|it| it.id as usize == id) {
                assert_eq!(bound, logit);
                continue;
            }
            let changes_nothing = |logit: i32| {
                let mut logits = logits.clone();
                logits[id] = logit;
                chooser.candidates(3, &logits, mask.as_ref()) == candidates
            };
            assert!(logit <= bound && changes_nothing(bound), "{seed} {id}");
            let is_largest = i64::from(bound) == LOGIT_TOP || !changes_nothing(bound + 1);
            assert!(is_largest, "{seed} {id}");
        }
    }
}

/// Returns the statement of one token, whose row lists these candidates.
fn statement(position: &Position, served: u32, mut candidates: Vec<Candidate>) -> PublicInput {
    candidates.sort_by_key(|candidate| candidate.id);
    let mut bounded = BoundedRows::new(&position.decoding);
    bounded.candidates.push(candidates);
    let mut lists = SequenceLists::masked(position.mask.iter().cloned().collect());
    lists.bounded = Some(bounded);
    PublicInput {
        ids: [&position.prompt[..], &[served]].concat(),
        sequences: vec![Sequence {
            sampling: position.decoding.sampling(),
            ..Sequence::greedy(position.prompt.len() as u32, 1)
        }],
        output: lists::encode(&[lists]),
    }
}

#[test]
fn a_growing_list_of_any_length_proves_only_the_token_of_the_whole_list() {
    let mut short_lists = 0;
    for seed in 0..quick_or_long(150, 20_000) {
        let mut position = Position::random(seed);
        if !position.decoding.has_growing_lists() {
            continue;
        }
        position.completion.clear();
        // Equal logits test the rule for ties.
        let step = [1, 1 << FRACTION][seed as usize % 2];
        position.logits.iter_mut().for_each(|it| *it -= *it % step);
        let chooser = position.chooser();
        let mask = position.mask.as_ref();
        let mut ranked: Vec<_> = (0..VOCABULARY)
            .filter(|&id| mask.is_none_or(|mask| mask.allows(id)))
            .map(|id| Candidate::new(id, position.logits[id as usize]))
            .collect();
        let score = |candidate: &Candidate| position.float_logit(candidate.id);
        ranked.sort_by(|a, b| score(b).total_cmp(&score(a)));
        ranked.truncate(position.decoding.truncation().unwrap().top_k() as usize);
        let expected = chooser.draw(0, &ranked, mask).unwrap();
        let honest = chooser.choose(0, &position.logits, mask).unwrap();
        assert_eq!(honest.id, expected, "{seed}");
        short_lists += usize::from((honest.listed as usize) < ranked.len());

        for count in 1..=ranked.len() {
            let Some(served) = chooser.draw(0, &ranked[..count], mask) else {
                continue;
            };
            let input = statement(&position, served, ranked[..count].to_vec());
            let token = lists::head_rows(&input).unwrap()[0].bounded.unwrap();
            let bounds = LogitBounds::new(&MODEL, &input).unwrap();
            let is_provable = bounds.admits(token, &position.logits);
            assert_eq!(
                is_provable,
                count >= honest.listed as usize,
                "{seed} {count}"
            );
            assert!(!is_provable || served == expected, "{seed} {count}");

            // The bounds leave the unlisted tokens no logits that would change the token.
            let largest = bounds.of_tokens(token, 0, VOCABULARY as usize).unwrap();
            let chosen = chooser.choose(0, &largest, mask).unwrap();
            assert_eq!(chosen.id, served, "{seed} {count}");
        }
    }
    assert!(short_lists > 10);
}

#[test]
fn top_p_and_min_p_keep_thousands_of_equally_likely_tokens() {
    const TOKENS: u32 = 4000;
    let mut model = MODEL.clone();
    model.vocab = TOKENS;
    // The last quarter of the tokens is a little less likely than the rest.
    let logit = |id| if id < 3000 { 0 } else { -(1 << FRACTION) / 10 };
    let logits: Vec<i32> = (0..TOKENS).map(logit).collect();
    for (option, value, kept) in [
        (DecodingOption::TopP, 0.5, 1953),
        (DecodingOption::MinP, 0.95, 3000),
        (DecodingOption::TopK, 1000.0, 1000),
    ] {
        let draw = |seed| {
            let decoding = Decoding::new(Some(Sampling {
                temperature: 1000,
                seed,
            }));
            let decoding = decoding.with_option(option, value).unwrap();
            let chooser = Chooser::new(&decoding, &model, &[1], &[]).unwrap();
            chooser.choose(0, &logits, None).unwrap().id
        };
        let drawn: BTreeSet<u32> = (0..200).map(draw).collect();
        let last = *drawn.last().unwrap();
        assert!(drawn.len() > 150, "{option:?}");
        assert!((kept * 19 / 20..kept).contains(&last), "{option:?} {last}");
    }
}
