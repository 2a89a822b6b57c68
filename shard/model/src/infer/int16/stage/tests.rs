//! Tests that chains of pipeline stages give the same results as the single-process executors.

use super::*;
use crate::infer::int16::{padded_rows, run};
use crate::infer::sample_batch;
use crate::toy::{self, Int16Toy};
use crate::weights::IntegerModel;
use obelysk_protocol::circuit::{PublicInput, Sampling, Sequence as ProofSequence};
use std::sync::atomic::{AtomicUsize, Ordering};

/// A pipeline of stages in one process, which counts the layers that it computes.
struct Chain<'a> {
    model: &'a IntegerModel,
    stages: Vec<Stage>,
    layers_run: AtomicUsize,
}

impl<'a> Chain<'a> {
    /// Creates a chain whose stage `i` runs the segments `boundaries[i]..boundaries[i + 1]`.
    fn new(model: &'a IntegerModel, boundaries: &[usize]) -> Self {
        let stages = boundaries
            .windows(2)
            .map(|range| Stage::new(toy::int16_of(model), range[0]..range[1]).unwrap())
            .collect();
        Self {
            model,
            stages,
            layers_run: AtomicUsize::new(0),
        }
    }

    /// Passes token ids through all stages and returns the last stage's output.
    fn feed(&mut self, ids: &[u32], chunk: impl Fn(&[i32]) -> Chunk<'_>) -> Vec<i32> {
        let count_layer = || _ = self.layers_run.fetch_add(1, Ordering::Relaxed);
        let input: Vec<i32> = ids.iter().map(|id| id.cast_signed()).collect();
        let descriptor = toy::int16_of(self.model);
        self.stages.iter_mut().fold(input, |x, stage| {
            stage
                .run(descriptor, &self.model.weights, &[chunk(&x)], &count_layer)
                .unwrap()
        })
    }

    /// Generates `tokens` tokens and returns the prompt followed by its completion.
    fn complete(
        &mut self,
        sequence: u64,
        prompt: &[u32],
        tokens: usize,
        sampling: Option<Sampling>,
    ) -> Vec<u32> {
        let noise_source = sampling.map(|sampling| sampling.for_prompt(prompt));
        let mut ids = prompt.to_vec();
        let mut fed_tokens = prompt.len() / 2;
        if fed_tokens > 0 {
            assert_eq!(
                self.feed(&ids[..fed_tokens], |x| Chunk::new(sequence, 0, x)),
                [0; 0]
            );
        }
        for _ in 0..tokens {
            let next = self.feed(&ids[fed_tokens..], |x| {
                Chunk::new(sequence, fed_tokens, x).with_next_token(noise_source)
            });
            fed_tokens = ids.len();
            ids.push(next[0].cast_unsigned());
        }
        ids
    }
}

fn toys() -> [Int16Toy; 3] {
    let base = Int16Toy {
        layers: 3,
        fraction: Some(24),
        ..Int16Toy::default()
    };
    let gpt = Int16Toy {
        rotates: false,
        positions_learned: true,
        gated: false,
        biases: true,
        seed: 1,
        ..base
    };
    [
        base,
        gpt,
        Int16Toy {
            window: 5,
            seed: 2,
            ..base
        },
    ]
}

#[test]
fn any_chain_matches_single_process_tokens_and_hidden_states() {
    let prompts: [&[u32]; 2] = [&[1, 2, 3, 4, 5], &[7]];
    let plain = toys().map(|toy| (toy, Vec::new()));
    let [base, ..] = toys();
    for (toy, features) in plain
        .into_iter()
        .chain([(base, vec![toy::all_features(&base)])])
    {
        let model = toy::int16_with_features(&toy, &features);
        let descriptor = toy::int16_of(&model);
        for (boundaries, sampling) in [
            (&[0, 5][..], None),
            (&[0, 1, 2, 3, 4, 5], None),
            (
                &[0, 3, 5],
                Some(Sampling {
                    temperature: 1000,
                    seed: 9,
                }),
            ),
        ] {
            let mut chain = Chain::new(&model, boundaries);
            let expected = sample_batch(
                &model.descriptor,
                &model.weights,
                &prompts,
                sampling,
                9,
                &[],
            )
            .unwrap();
            let mut input = PublicInput::default();
            let mut prefixes = Vec::new();
            for (id, (prompt, expected)) in (0..).zip(prompts.iter().zip(&expected)) {
                let ids = chain.complete(id, prompt, 9, sampling);
                assert_eq!(ids[prompt.len()..], *expected, "{toy:?} {boundaries:?}");
                // The proof covers a shorter completion, as it does when a server stops at a stop
                // string.
                input.ids.extend(&ids[..prompt.len() + 7]);
                input.sequences.push(ProofSequence {
                    sampling,
                    ..ProofSequence::greedy(prompt.len() as u32, 7)
                });
                prefixes.push(Prefix::new(id, prompt.len() + 6));
            }
            // Feed the rows that fill the proof's last token block as sequence 2, in two chunks.
            let padding = padded_rows(&input) - input.tokens();
            assert_eq!(padding, 14);
            chain.feed(&[0; 4], |x| Chunk::new(2, 0, x).padding(prefixes[1]));
            chain.feed(&[0; 10], |x| Chunk::new(2, 4, x).padding(prefixes[1]));
            prefixes.push(Prefix::new(2, padding));
            let trace = run(&model, &input).unwrap();
            let mut states = vec![Vec::new(), trace.embed.x];
            states.extend(trace.layers.into_iter().map(|layer| layer.ffn.x));
            states.push(Vec::new());
            for stage in &mut chain.stages {
                let saved = stage.take_rows(descriptor, &prefixes).unwrap();
                for (segment, state) in states
                    .iter()
                    .enumerate()
                    .take(stage.segments.end + 1)
                    .skip(stage.segments.start)
                {
                    assert_eq!(
                        saved.hidden_state_before(segment),
                        *state,
                        "{toy:?} {boundaries:?} before {segment}"
                    );
                }
                assert!(stage.sequences.is_empty());
            }
        }
    }
}

#[test]
fn a_replay_computes_only_in_the_stage_that_was_lost() {
    let model = toy::int16(&toys()[0]);
    let mut chain = Chain::new(&model, &[0, 2, 3, 5]);
    let ids = chain.complete(0, &[1, 2, 3], 5, None);
    chain.stages[1] = Stage::new(toy::int16_of(&model), 2..3).unwrap();
    chain.layers_run.store(0, Ordering::Relaxed);
    let next = chain.feed(&ids[..7], |x| Chunk::new(0, 0, x).with_next_token(None));
    assert_eq!(next, [ids[7].cast_signed()]);
    assert_eq!(chain.layers_run.load(Ordering::Relaxed), 1);
}

#[test]
fn saved_rows_are_recomputed_when_the_input_differs() {
    let model = toy::int16(&toys()[0]);
    let mut chain = Chain::new(&model, &[0, 2, 5]);
    chain.complete(0, &[1, 2, 9, 9, 9], 3, None);
    let expected = Chain::new(&model, &[0, 5]).complete(0, &[1, 2, 3, 4], 6, None);
    assert_eq!(chain.complete(0, &[1, 2, 3, 4], 6, None), expected);
}

#[test]
fn batched_chunks_match_chunks_run_separately() {
    let model = toy::int16(&toys()[2]);
    let descriptor = toy::int16_of(&model);
    let chunks = [Chunk::new(5, 0, &[1, 2, 3]), Chunk::new(2, 0, &[4])];
    let run = |chunks: &[Chunk<'_>]| {
        Stage::new(descriptor, 0..3)
            .unwrap()
            .run(descriptor, &model.weights, chunks, &|| ())
            .unwrap()
    };
    assert_eq!(
        run(&chunks),
        [run(&chunks[..1]), run(&chunks[1..])].concat()
    );
}

#[test]
fn invalid_chunks_are_rejected() {
    let model = toy::int16(&toys()[0]);
    let descriptor = toy::int16_of(&model);
    let too_long = vec![1; descriptor.positions as usize + 1];
    let run = |segments, chunks: &[Chunk<'_>]| {
        Stage::new(descriptor, segments)?.run(descriptor, &model.weights, chunks, &|| ())
    };
    assert!(matches!(run(0..6, &[]), Err(InferError::Segment(6))));
    assert!(matches!(
        run(0..2, &[Chunk::new(0, 1, &[1])]),
        Err(InferError::Sequence(0))
    ));
    assert!(matches!(
        run(0..2, &[Chunk::new(0, 0, &[1]), Chunk::new(0, 1, &[1])]),
        Err(InferError::Sequence(0))
    ));
    assert!(matches!(
        run(0..2, &[Chunk::new(0, 0, &[-1])]),
        Err(InferError::Vocabulary { .. })
    ));
    assert!(matches!(
        run(0..2, &[Chunk::new(0, 0, &too_long)]),
        Err(InferError::TooLong { .. })
    ));
    assert!(matches!(
        run(0..2, &[Chunk::new(0, 0, &[])]),
        Err(InferError::Shape { .. })
    ));
    assert!(matches!(
        run(1..2, &[Chunk::new(0, 0, &[1, 2, 3])]),
        Err(InferError::Shape { .. })
    ));
    assert!(matches!(
        run(0..2, &[Chunk::new(0, 0, &[0]).padding(Prefix::new(3, 1))]),
        Err(InferError::Sequence(3))
    ));
}

/// A malicious previous stage may send any rows within the residual stream's range. If the prover
/// computed different results from those rows, this honest stage would be blamed.
#[test]
fn stage_matches_the_prover_on_arbitrary_rows() {
    for toy in toys() {
        let model = toy::int16(&toy);
        let descriptor = toy::int16_of(&model);
        let input = PublicInput {
            ids: vec![0; 9],
            sequences: vec![ProofSequence::greedy(8, 1)],
            output: Vec::new(),
        };
        let max_value = (1 << (descriptor.stream_log - 1)) - 1;
        let mut random = toy::Prng::new(toy.seed);
        let mut rows = [
            vec![max_value; descriptor.width as usize],
            vec![-max_value - 1; descriptor.width as usize],
            vec![0; descriptor.width as usize],
        ]
        .concat();
        rows.extend((0..5 * descriptor.width).map(|_| random.range(-max_value, max_value)));
        let mut stage = Stage::new(descriptor, 1..2).unwrap();
        stage
            .run(
                descriptor,
                &model.weights,
                &[Chunk::new(0, 0, &rows)],
                &|| (),
            )
            .unwrap();
        let saved = stage.take_rows(descriptor, &[Prefix::new(0, 8)]).unwrap();
        let prover_trace = crate::infer::int16::layer(
            descriptor,
            0,
            &model.weights.segments[1],
            &saved.hidden_state_before(1),
            &input,
        );
        assert_eq!(
            saved.hidden_state_before(2),
            prover_trace.unwrap().ffn.x,
            "{toy:?}"
        );
    }
}

#[test]
fn a_stage_saves_only_the_requested_states_and_drops_rejected_drafts() {
    let model = toy::int16(&toys()[0]);
    let descriptor = toy::int16_of(&model);
    let mut plain = Chain::new(&model, &[0, 5]);
    let ids = plain.complete(0, &[1, 2], 4, None);
    let mut sparse = Chain::new(&model, &[0, 5]);
    sparse.stages[0] = Stage::new(descriptor, 0..5)
        .unwrap()
        .saving_only(descriptor, &[2]);
    let first = sparse.feed(&[1, 2, ids[2], ids[3] ^ 1], |x| {
        Chunk::new(0, 0, x).with_next_tokens(3, None)
    });
    let second = sparse.feed(&ids[3..5], |x| {
        Chunk::new(0, 3, x).with_next_tokens(2, None)
    });
    let tokens = first[..2]
        .iter()
        .chain(&second)
        .map(|id| id.cast_unsigned());
    assert_eq!(tokens.collect::<Vec<_>>(), ids[2..]);
    for (segment, is_saved) in [(1, false), (2, true), (3, false), (4, true)] {
        let expected = plain.stages[0]
            .rows_before(descriptor, segment, 0, 0..5)
            .unwrap();
        assert_eq!(
            sparse.stages[0].rows_before(descriptor, segment, 0, 0..5),
            is_saved.then_some(expected)
        );
    }
}

#[test]
fn a_fork_outlives_its_original_and_has_the_rows_and_tokens_of_a_computed_sequence() {
    let [base, _, windowed] = toys();
    let features = [toy::all_features(&base), toy::latent_features(&base)];
    for model in [
        toy::int16(&windowed),
        toy::int16_with_features(&base, &features),
    ] {
        let descriptor = toy::int16_of(&model);
        let mut chain = Chain::new(&model, &[0, 2, 4, 5]);
        let original = chain.complete(0, &[1, 2, 3, 4, 5, 6], 4, None);
        for stage in &mut chain.stages {
            let mut fork =
                |rows| stage.fork(descriptor, &model.weights, Prefix::new(0, rows), 1, &|| ());
            assert!(fork(10).is_err() && fork(8).is_ok());
            stage.release(0);
        }
        let ids = [&original[..8], &[9, 8, 7]].concat();
        let forked = chain.feed(&ids[8..], |x| Chunk::new(1, 8, x).with_next_tokens(3, None));
        let computed = chain.feed(&ids, |x| Chunk::new(2, 0, x).with_next_tokens(3, None));
        assert_eq!(forked, computed);
        for stage in &chain.stages {
            for segment in stage.segments() {
                let rows = |sequence| stage.rows_before(descriptor, segment, sequence, 0..11);
                assert!(rows(1).is_some() && rows(1) == rows(2));
            }
        }
    }
}

#[test]
fn rows_of_any_shape_are_transposed() {
    for (count, width) in [(0, 5), (1, 1), (16, 32), (37, 21)] {
        let values: Vec<i32> = (0..count * width).collect();
        let rows: Vec<&[i32]> = values.chunks(width as usize).collect();
        let column = |channel| (0..count).map(move |row| row * width + channel);
        let expected: Vec<i32> = (0..width).flat_map(column).collect();
        assert_eq!(channel_major(&rows), expected, "{count} x {width}");
    }
}
