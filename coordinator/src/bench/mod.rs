//! The workloads and timers that `obelysk bench` shares with the developers' `obelysk-bench`, so that
//! their figures can be compared.

mod layers;
pub mod spans;

pub use layers::{HybridLayer, InvalidOptions, RandomLayers, blank_registration, parse_shape};

use obelysk_model::infer::{InferError, generate_batch};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_runtime::{NodeBackend, NodeSuite};
use obelysk_shard::job::LoadedModel;

/// A model that the CPU proves.
pub type Model = LoadedModel<NodeSuite, NodeBackend>;

/// Builds an input with ids spread over the vocabulary; their values do not affect the amount of
/// work. A decoder's input gets one generated token.
///
/// # Errors
/// If the model cannot generate that token.
pub fn bench_input(model: &Model, tokens: usize) -> Result<PublicInput, InferError> {
    input_variant(model, tokens, 0)
}

/// Builds input variant `number`. Variants of the same length need the same work but have no part
/// in common.
///
/// # Errors
/// Same as [`bench_input`].
pub fn input_variant(model: &Model, tokens: usize, number: u32) -> Result<PublicInput, InferError> {
    let descriptor = &model.registered.descriptor;
    let mut ids: Vec<u32> = (0..tokens as u32)
        .map(|i| (1000 + number * 101 + i * 37) % descriptor.vocab())
        .collect();
    if !descriptor.generates() {
        return Ok(PublicInput::text(ids));
    }
    let completion = generate_batch(descriptor, &*model.model, &[&ids], 1, &[])?.concat();
    let sequences = vec![Sequence::greedy(tokens as u32, completion.len() as u32)];
    ids.extend(completion);
    Ok(PublicInput {
        ids,
        sequences,
        output: Vec::new(),
    })
}
