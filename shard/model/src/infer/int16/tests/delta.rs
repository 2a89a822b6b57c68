//! Tests that all executors of a hybrid agree with the reference, wherever a sequence is cut.

use super::super::stage::{Chunk, Prefix, Stage};
use super::super::{LayerState, embed, layer_of_link, padded_rows, row_range, run};
use super::random_input;
use crate::check::check;
use crate::infer::{BatchGenerator, generate_batch};
use crate::reference::int16::run_reference;
use crate::toy::{self, HYBRID_SLICES, Int16Toy, delta_rule, hybrid_features, int16_of};
use crate::weights::IntegerModel;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::continued::{Text, prompt_link};
use obelysk_protocol::circuit::descriptor::{DeltaHead, HeadOrder};
use std::sync::LazyLock;

static TOY: LazyLock<Int16Toy> = LazyLock::new(|| Int16Toy {
    layers: HYBRID_SLICES,
    positions: 600,
    ..Int16Toy::default()
});

fn text(seed: u64, rows: u32) -> PublicInput {
    random_input(seed, TOY.vocab, &[(rows, 1)])
}

/// Returns the stream after the last layer, row by row.
fn final_rows(model: &IntegerModel, input: &PublicInput) -> Vec<Vec<i32>> {
    let x = run(model, input).unwrap().layers.pop().unwrap().ffn.x;
    let rows = padded_rows(input);
    (0..rows)
        .map(|row| row_range(&x, rows, &(row..row + 1)).into())
        .collect()
}

#[test]
fn fast_equals_reference_even_if_everything_wraps() {
    for (shape, wraps) in [([6, 3, 8], false), ([2, 2, 16], true)] {
        let [heads, kv_heads, head_dim] = shape;
        let mut rule = delta_rule(HeadOrder {
            heads,
            kv_heads,
            head_dim,
        });
        if wraps {
            rule.convolutions
                .iter_mut()
                .for_each(|scale| scale.shift = 9);
            rule.gates.shift = 9;
            rule.heads.fill(DeltaHead::new(
                0,
                DeltaHead::MAX_OFFSET,
                DeltaHead::MAX_GAIN,
                1 << 14,
            ));
        }
        let model = toy::int16_with_features(&TOY, &hybrid_features(&TOY, rule));
        check(&model.descriptor, &model.weights).unwrap();
        for lengths in [&[(1, 1)][..], &[(3, 1), (2, 2)], &[(66, 2), (70, 1)]] {
            let input = random_input(1, TOY.vocab, lengths);
            assert!(
                run(&model, &input) == run_reference(&model, &input),
                "{shape:?} {lengths:?}"
            );
        }
    }
}

#[test]
fn a_sequence_has_the_same_rows_in_any_batch() {
    let model = toy::hybrid(&TOY);
    let [first, second] = [text(1, 37), text(2, 150)];
    let batch = PublicInput {
        ids: [&first.ids[..], &second.ids].concat(),
        sequences: [first.sequences[0], second.sequences[0]].into(),
        output: Vec::new(),
    };
    assert!(final_rows(&model, &batch)[37..187] == final_rows(&model, &second)[..150]);
}

#[test]
fn a_stage_gives_the_rows_of_a_proof_after_drafts_forks_and_padding() {
    let model = toy::hybrid(&TOY);
    let descriptor = int16_of(&model);
    let input = text(1, 200);
    let ids: Vec<i32> = input.ids.iter().map(|id| id.cast_signed()).collect();
    let expected = final_rows(&model, &input);
    let mut stage = Stage::new(descriptor, 0..HYBRID_SLICES + 1).unwrap();
    let feed = |stage: &mut Stage, chunk: Chunk<'_>| {
        stage
            .run(descriptor, &model.weights, &[chunk], &|| ())
            .unwrap()
    };
    assert_eq!(
        feed(&mut stage, Chunk::new(0, 0, &ids[..100])),
        expected[..100].concat()
    );
    for row in (100..200).step_by(5) {
        // The draft's last four tokens are wrong, and some of them lie in the next chunk.
        let draft = [&ids[row..row + 5], &[20, 20, 20, 20]].concat();
        let output = feed(&mut stage, Chunk::new(0, row, &draft));
        assert_eq!(
            output[..5 * TOY.width as usize],
            expected[row..row + 5].concat(),
            "{row}"
        );
    }
    for (fork, rows) in (1..).zip([30, 64, 130, 192, 199]) {
        stage
            .fork(
                descriptor,
                &model.weights,
                Prefix::new(0, rows),
                fork,
                &|| (),
            )
            .unwrap();
        assert_eq!(
            feed(&mut stage, Chunk::new(fork, rows, &ids[rows..200])),
            expected[rows..200].concat()
        );
    }
    let padding = Chunk::new(9, 0, &[0; 56]).padding(Prefix::new(0, 200));
    assert_eq!(feed(&mut stage, padding), expected[200..].concat());
    // A faulty stage before this one makes a sequence start again from any row.
    feed(&mut stage, Chunk::new(0, 20, &[ids[20] ^ 1]));
    assert_eq!(
        feed(&mut stage, Chunk::new(0, 20, &ids[20..70])),
        expected[20..70].concat()
    );
}

#[test]
fn the_prefix_cache_resumes_at_retained_states_and_changes_no_token() {
    let model = toy::hybrid(&TOY);
    let mut generator = BatchGenerator::new(&model.descriptor)
        .unwrap()
        .with_prefix_cache(1 << 24);
    let mut answer = |prompt: &[u32], cached_tokens: usize| {
        let sequence = generator.join(prompt).unwrap();
        assert_eq!(generator.reuse_prefix(sequence, [1; 32]), cached_tokens);
        let mut ids = Vec::new();
        while ids.len() < 100 {
            ids.extend(
                generator
                    .step(&model.weights)
                    .unwrap()
                    .iter()
                    .map(|token| token.id),
            );
        }
        generator.leave(sequence);
        let alone = generate_batch(&model.descriptor, &model.weights, &[prompt], 100, &[]);
        assert_eq!(ids, alone.unwrap()[0]);
        [prompt, &ids].concat()
    };
    let with_other_end = |ids: &[u32], shared: usize, seed: u64| {
        [
            &ids[..shared],
            &[(ids[shared] + seed as u32) % TOY.vocab],
            &text(seed, 40).ids,
        ]
        .concat()
    };
    let first = answer(&text(1, 210).ids, 0);
    // The next turn goes on, or rewrites the answer.
    answer(&[&first[..], &[1, 2, 3]].concat(), 310);
    answer(&with_other_end(&first, 208, 2), 192);
    // Two more chats share only a system prompt.
    answer(&with_other_end(&first, 140, 3), 0);
    answer(&with_other_end(&first, 140, 4), 128);
}

#[test]
fn links_give_the_rows_and_the_slots_of_the_whole_text() {
    let model = toy::hybrid(&TOY);
    let descriptor = int16_of(&model);
    let ids = text(1, 270).ids;
    let prove = |cuts: &[usize]| {
        let mut state = LayerState::default();
        let mut lines = Vec::new();
        for rows in cuts.windows(2).map(|pair| pair[0]..pair[1]) {
            let (input, prefix) = prompt_link(&ids, rows.clone());
            let text = Text {
                input: &input,
                prefix: Some(&prefix),
            };
            let [embedding, weights, ..] = &model.weights.segments[..] else {
                panic!("the model has no layer")
            };
            let x = embed(descriptor, embedding, &input).unwrap().x;
            let (trace, features) =
                layer_of_link(descriptor, 0, weights, &x, text, &state, None).unwrap();
            let line = |row: usize| {
                row_range(&trace.ffn.x, padded_rows(&input), &(row..row + 1)).into_owned()
            };
            lines.extend((0..rows.len()).map(line));
            state = features.state.unwrap().state;
        }
        (lines, state)
    };
    let whole = prove(&[0, 270]);
    assert!(whole.1.slot_at(256).unwrap().iter().any(|&cell| cell != 0));
    for cuts in [&[0, 64, 270][..], &[0, 128, 192, 256, 270]] {
        assert!(prove(cuts) == whole, "{cuts:?}");
    }
}
