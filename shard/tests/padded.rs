//! Proves padded answers with every kind of layer, and runs each proof through the gates of its class.

use crate::continued::random_ids;
use crate::decoder::fixture::TOY_SECURITY;
use crate::hybrid_links::two_slices;
use crate::int16::toys::toys;
use crate::joint::JointModel;
use crate::short_block::register;
use obelysk_gates::Tape;
use obelysk_gates::compressed::Statement;
use obelysk_gates::trace::{Part, RecordedVerifier};
use obelysk_model::infer::generate_batch;
use obelysk_model::toy::{Int16Toy, all_features, latent_features, slices};
use obelysk_protocol::circuit::descriptor::LayerFeatures;
use obelysk_protocol::circuit::lists::{self, SequenceLists, TokenMask};
use obelysk_protocol::circuit::padded::Padded;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::transcript::{Blake2s, Seed};
use obelysk_protocol::verifier::aggregate::read_pieces;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::proof::Header;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::{ProverDevice, prove_across_devices};
use obelysk_test_support::sample;

/// Proves the model's answer, as it is without filler, with choices that allow its last token and one more.
fn check(model: &JointModel, prompt: u32, completion: u32) {
    let (descriptor, weights) = (&model.model.descriptor, &model.model.weights);
    let vocab = descriptor.vocab();
    let mut ids = Vec::from_iter((0..prompt).map(|k| (k * k + 5) % vocab));
    let answers = generate_batch(descriptor, weights, &[&ids], completion as usize, &[]).unwrap();
    ids.extend(&answers[0]);
    let mut masks = vec![TokenMask::free(); completion as usize];
    let position = completion.min(64) as usize - 1;
    masks[position] = TokenMask::from_iter([answers[0][position], vocab - 1]);
    let ordinary = PublicInput {
        ids,
        sequences: vec![Sequence::greedy(prompt, completion)],
        output: lists::encode(&[SequenceLists::masked(masks)]),
    };
    check_gates(model, &Padded::new(descriptor, &ordinary).unwrap().input());
}

/// Proves a statement, and requires that the proof satisfies the gates from which its key is derived.
fn check_gates(model: &JointModel, input: &PublicInput) {
    let device = ProverDevice {
        backend: &Simd::default(),
        model: &model.load::<Blake2s, _>(),
    };
    let proved = prove_across_devices(&[device], input, Mode::Aggregated, &|_, _, _| ());
    let bytes = proved.unwrap().0.write();
    read_pieces::<Blake2s>(&model.registered, &bytes).unwrap();

    let reader = &mut Reader::new(&bytes);
    let header = Header::read(reader).unwrap();
    let registration = &model.registered;
    let verifier = RecordedVerifier::new(registration, input, header.mode).unwrap();
    let record = |header: &Header, groups| {
        let parts = [Part::Groups(verifier.group_count(), groups)];
        let step = verifier.record(Tape::default(), header, &Seed([0; 32]), 0, &parts);
        step.unwrap().recording
    };
    let recording = record(&header, Some(reader.rest()));
    assert_eq!(recording.failed_gate(), None, "{:?}", input.sequences);
    assert_eq!(*recording.output(), Statement::of(&header).claim());
    assert!(recording.has_same_gates(&record(&verifier.blank_header(), None)));
}

fn with_scale(toy: Int16Toy) -> Int16Toy {
    Int16Toy {
        fraction: Some(24),
        ..toy
    }
}

#[test]
#[ignore = "slow"]
fn every_kind_of_model_satisfies_the_gates_of_its_classes() {
    let toy = with_scale(toys()[0]);
    let features = [latent_features(&toy), all_features(&toy)];
    let featured = register(toy, &[&slices(&toy)[..], &features].concat(), TOY_SECURITY);
    check(&featured, 7, 3);
    let lengths = [(64, 1), (60, 9), (3, 130), (290, 2)];
    let cases = toys()
        .into_iter()
        .flat_map(|toy| lengths.map(|it| (toy, it)));
    for (toy, (prompt, completion)) in sample(2, cases) {
        let model = register(with_scale(toy), &[LayerFeatures::default()], TOY_SECURITY);
        check(&model, prompt, completion);
    }
}

#[test]
#[ignore = "slow"]
fn a_hybrids_padded_answer_satisfies_the_gates_of_its_class() {
    let model = two_slices(4);
    for (prompt, completion) in sample(1, [(60, 9), (7, 3)]) {
        check(&model, prompt, completion);
    }
}

#[test]
#[ignore = "long: records the tables of the delta rule twice more"]
fn a_hybrids_batch_satisfies_the_gates_of_its_lengths() {
    let model = two_slices(4);
    // The second sequence starts within a chunk, so the recurrence runs on copies of the rows.
    let prompts = [random_ids(70, 1), random_ids(5, 2)];
    let prompts = prompts.each_ref().map(Vec::as_slice);
    let (descriptor, weights) = (&model.model.descriptor, &model.model.weights);
    let answers = generate_batch(descriptor, weights, &prompts, 2, &[]).unwrap();
    let input = PublicInput {
        ids: [prompts[0], &answers[0], prompts[1], &answers[1]].concat(),
        sequences: vec![Sequence::greedy(70, 2), Sequence::greedy(5, 2)],
        output: Vec::new(),
    };
    check_gates(&model, &input);
}

#[test]
#[ignore = "slow"]
fn a_class_that_ends_with_the_models_positions_may_have_a_short_block() {
    let toy = Int16Toy {
        positions: 80,
        ..with_scale(toys()[1])
    };
    let model = register(toy, &[LayerFeatures::default()], TOY_SECURITY);
    assert!(model.registered.short_block(79).is_some());
    check(&model, 60, 20);
    check(&model, 1, 79);
}
