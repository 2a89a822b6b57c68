//! Proves the pocket decoder (the small built-in model), quantised from its published weights, at
//! full security. The proof must equal the CPU's byte for byte, both on a GPU and, cut to one
//! layer, when split over two emulated devices.

use crate::devices::{LINK_NEVER_FAILS, group, host, real_gpu};
use crate::layer_groups::GroupedJob;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_model::IntegerModel;
use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::import::import_model;
use obelysk_model::infer::generate_batch;
use obelysk_model::quantise::{QuantiseOptions, quantise_int16};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::registered::SecurityParams;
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
    let mut model = quantise_int16(&graph, &chunks, &QuantiseOptions::default(), &|_, _| ())
        .unwrap()
        .model;
    let Descriptor::Int16(decoder) = &mut model.descriptor else {
        unreachable!("the model is an int16 decoder")
    };
    let layers = &mut decoder.layers;
    layers.truncate(max_layers);
    let first_cut_segment = 1 + layers.len();
    let segments = &mut model.weights.segments;
    segments.drain(first_cut_segment..segments.len() - 1);
    let mut ids = imported.tokenizer.encode(PROMPT).unwrap();
    let prompt = ids.len() as u32;
    let completions = generate_batch(
        &model.descriptor,
        &model.weights,
        &[&ids],
        COMPLETION_TOKENS,
        &[],
    );
    let completion_ids = completions.unwrap().concat();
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
    let sizes = [1 + model.descriptor.layer_count(), 1];
    let mut job = GroupedJob::new::<Blake2s>(model, input, &sizes);
    job.registered.security = security.joint();
    job.assert_matches_cpu::<Blake2s, _>(std::slice::from_ref(backend));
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
