//! Tests the full pipeline from checkpoint to verified proof for each decoder family.

use super::models::{Checkpoint, checkpoint, files, options};
use crate::decoder::fixture::{ModelFixture, TOY_SECURITY};
use obelysk_model::infer::decoder::decode::InputToken;
use obelysk_model::infer::decoder::{Session, generate_batch, run};
use obelysk_model::{IntegerModel, StoredModel};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::Blake2s;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::registration::register;
use obelysk_test_models::reference::decoder::run_reference;
use obelysk_test_models::tiny::FAMILIES;
use obelysk_test_models::toy::{decoder_mut, decoder_of};
use obelysk_test_support::sample;

#[test]
#[ignore = "long: proves int8 decoders"]
fn every_family_is_proved_from_its_published_folder() {
    for family in sample(1, FAMILIES) {
        let checkpoint = checkpoint(family);
        let shards = files(checkpoint.folder.path())
            .iter()
            .filter(|f| f.ends_with(".safetensors"))
            .count();
        assert_eq!(shards, options(family).shards, "{family:?}");
        let (folder, reloaded) = checkpoint.save_and_reload();
        assert_eq!(
            reloaded, checkpoint.model,
            "{family:?}: the reloaded model differs from the saved model"
        );
        let input = checkpoint.input();
        assert_executors_agree(&checkpoint, &input);
        assert_window_affects_output(&checkpoint, &input);
        let backend = Simd::default();
        let fixture = ModelFixture::<Blake2s, _>::new(&backend, reloaded);
        let stored_model = StoredModel::open(&folder.path().join("model"), 0).unwrap();
        let second_dir = tempfile::tempdir().unwrap();
        let registered = register::<Blake2s, _>(
            &backend,
            &stored_model,
            TOY_SECURITY,
            [7; 32],
            second_dir.path(),
            &|_| (),
        )
        .unwrap();
        assert_eq!(
            registered.write(),
            fixture.registered.write(),
            "{family:?}: the stored folder gives a different registration"
        );
        fixture.prove_and_verify(&backend, &input);
    }
}

/// Asserts that the fast executor, the reference executor and the executor with a KV cache agree.
fn assert_executors_agree(checkpoint: &Checkpoint, input: &PublicInput) {
    let descriptor = decoder_of(&checkpoint.model);
    let family = checkpoint.family;
    let trace = run(&checkpoint.model, input).unwrap();
    assert!(
        trace == run_reference(&checkpoint.model, input).unwrap(),
        "{family:?}: the fast and reference executors disagree"
    );
    let targets: Vec<u32> = input.checked().iter().map(|c| c.target).collect();
    assert_eq!(
        trace.head.tokens, targets,
        "{family:?}: decoding and a single forward pass give different tokens"
    );
    let mut remaining_ids = input.ids.as_slice();
    let mut column = 0;
    for sequence in &input.sequences {
        let (ids, after) = remaining_ids.split_at((sequence.prompt + sequence.completion) as usize);
        remaining_ids = after;
        let mut session = Session::new(descriptor, 1);
        for &id in &ids[..ids.len() - 1] {
            let hidden_state = session
                .feed(&checkpoint.model.weights, &[InputToken { sequence: 0, id }])
                .unwrap();
            let expected = trace
                .segment_input(descriptor.layers.len() + 1)
                .iter()
                .skip(column)
                .step_by(trace.t_pad);
            assert!(hidden_state.iter().eq(expected), "{family:?}: row {column}");
            column += 1;
        }
    }
    // Generate from both prompts in one batch, as the CLI does.
    let prompts = prompts(input);
    let batch_completions = generate_batch(
        descriptor,
        &checkpoint.model.weights,
        &prompts.each_ref().map(Vec::as_slice),
        3,
        &[],
    )
    .unwrap();
    for (index, completion) in batch_completions.iter().enumerate() {
        let start = prompts[index].len()
            + if index == 0 {
                0
            } else {
                (input.sequences[0].prompt + input.sequences[0].completion) as usize
            };
        assert_eq!(completion[..], input.ids[start..start + 3], "{family:?}");
    }
}

fn prompts(input: &PublicInput) -> [Vec<u32>; 2] {
    let [first, second] = [input.sequences[0], input.sequences[1]];
    let second_start = (first.prompt + first.completion) as usize;
    [
        input.ids[..first.prompt as usize].to_vec(),
        input.ids[second_start..second_start + second.prompt as usize].to_vec(),
    ]
}

/// Asserts that the model generates different tokens without its sliding window.
fn assert_window_affects_output(checkpoint: &Checkpoint, input: &PublicInput) {
    let windows: Vec<u32> = decoder_of(&checkpoint.model)
        .layers
        .iter()
        .map(|l| l.window)
        .collect();
    let Some(&widest_window) = windows.iter().max().filter(|&&w| w > 0) else {
        return;
    };
    assert!(
        input.sequences.iter().all(|s| s.prompt > widest_window),
        "{:?}: {:?}",
        checkpoint.family,
        input.sequences
    );
    let mut unwindowed = checkpoint.model.clone();
    decoder_mut(&mut unwindowed)
        .layers
        .iter_mut()
        .for_each(|l| l.window = 0);
    let tokens = |model: &IntegerModel| run(model, input).unwrap().head.tokens;
    assert_ne!(
        tokens(&checkpoint.model),
        tokens(&unwindowed),
        "{:?}: the window does not matter",
        checkpoint.family
    );
}
