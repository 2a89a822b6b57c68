//! Proves the pocket decoder (the small built-in model), quantised from its published weights, at
//! full security. The proof must equal the CPU's byte for byte, both on a GPU and, cut to one
//! layer, when split over two emulated devices.

use crate::devices::{LINK_NEVER_FAILS, group, host, real_gpu};
use crate::end_to_end::prove_and_verify;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_model::IntegerModel;
use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::import::import_model;
use obelysk_model::infer::decoder::generate;

use obelysk_model::quantise::{QuantiseOptions, quantise_int8};
use obelysk_model::toy::{decoder_mut, decoder_of};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::registration::Codewords;
use std::path::Path;

/// Number of calibration tokens, enough to give integers of typical magnitude.
const CALIBRATION_TOKENS: usize = 256;
const PROMPT: &str = "In the";
const COMPLETION_TOKENS: usize = 4;

/// Returns the model without the layers after the first `max_layers`, and an input for it.
fn pocket(max_layers: usize) -> (IntegerModel, PublicInput) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../configs/pocket");
    let imported = import_model(&folder).unwrap();
    let graph = FloatDecoder::build(&imported).unwrap();
    let text = std::fs::read_to_string(folder.join("calibration.txt")).unwrap();
    let ids = imported
        .tokenizer
        .encode(&text[..text.floor_char_boundary(8 * CALIBRATION_TOKENS)])
        .unwrap();
    let chunks: Vec<Vec<u32>> = ids
        .chunks(CALIBRATION_TOKENS)
        .take(1)
        .map(<[u32]>::to_vec)
        .collect();
    let mut model = quantise_int8(&graph, &chunks, &QuantiseOptions::default(), &|_, _| ())
        .unwrap()
        .model;
    let layers = &mut decoder_mut(&mut model).layers;
    layers.truncate(max_layers);
    let first_cut_segment = 1 + layers.len();
    let segments = &mut model.weights.segments;
    segments.drain(first_cut_segment..segments.len() - 1);
    let mut ids = imported.tokenizer.encode(PROMPT).unwrap();
    let prompt = ids.len() as u32;
    let completion_ids = generate(
        decoder_of(&model),
        &model.weights,
        &ids,
        COMPLETION_TOKENS,
        &[],
    )
    .unwrap();
    let completion = completion_ids.len() as u32;
    ids.extend(completion_ids);
    (
        model,
        PublicInput {
            ids,
            sequences: vec![Sequence::greedy(prompt, completion)],
            output: Vec::new(),
        },
    )
}

fn assert_matches_cpu<D: Device>(backend: &CudaBackend<D>, max_layers: usize) {
    let (model, input) = pocket(max_layers);
    let security = SecurityParams::standard(model.descriptor.blowup_log());
    let mode = Mode::Forked;
    let codewords = Codewords::Recomputed;
    let expected =
        prove_and_verify::<Blake2s, _>(&Simd::default(), &model, &input, security, mode, codewords);
    assert!(
        prove_and_verify::<Blake2s, _>(backend, &model, &input, security, mode, codewords)
            == expected
    );
}

#[test]
#[ignore = "long: interprets a large proof"]
fn pocket_decoder_proof_on_the_emulator_matches_the_cpu() {
    if let Some(host) = host() {
        assert_matches_cpu(
            &group(&host, 2, LINK_NEVER_FAILS).with_shard_threshold(11),
            1,
        );
    }
}

#[test]
fn pocket_decoder_proof_on_a_gpu_matches_the_cpu() {
    if let Some(gpu) = real_gpu() {
        assert_matches_cpu(&CudaBackend::new(gpu), usize::MAX);
    }
}
