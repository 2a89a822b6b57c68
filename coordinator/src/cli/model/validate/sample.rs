//! Times the proof of a small random model, to compare this machine with that of the prices.

use crate::cli::common::exit::Failure;
use crate::cli::common::output::Out;
use obelysk_model::infer::generate_batch;
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_model::store;
use obelysk_net::usage;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_runtime::models::defaults::LATEST;
use obelysk_runtime::proving::local_prover;
use obelysk_runtime::register::commit_folder;
use obelysk_runtime::register::encoder::Encoder;
use obelysk_runtime::{NodeBackend, NodeSuite};
use obelysk_sdk::RegisterOptions;

/// Two layers of SmolLM2-135M. Their proof exceeds the CPU's caches, as real proofs do.
const SHAPE: Shape = Shape {
    width: 576,
    heads: 9,
    kv_heads: 3,
    head_dim: 64,
    ffn: 1536,
    layers: 2,
    vocab: 1024,
};
const TOKENS: u32 = 256;
const SEED: u64 = 1;

/// Returns the CPU time of the proof, which is a few seconds.
pub(crate) fn measure_core_seconds(out: &Out) -> Result<f64, Failure> {
    let folder = tempfile::tempdir()?;
    let source = RandomModel::int16(&SHAPE, SEED).with_context(TOKENS + 1);
    store::save(&source, folder.path())?;
    let registered = commit_folder(
        out,
        &Encoder::default(),
        &RegisterOptions::default(),
        LATEST.recipe,
        folder.path(),
    )?;
    let model = registered.load::<NodeSuite, NodeBackend>()?;
    let mut ids: Vec<u32> = (0..TOKENS).collect();
    let descriptor = &model.registered.descriptor;
    let completion = generate_batch(descriptor, &*model.model, &[&ids], 1, &[])?.concat();
    ids.extend(completion);
    let input = PublicInput {
        ids,
        sequences: vec![Sequence::greedy(TOKENS, 1)],
        output: Vec::new(),
    };
    let spinner = out.spinner("timing a small proof");
    let cpu_before = usage::cpu_time();
    let proof = local_prover::prove(&model, &input);
    let core_seconds = (usage::cpu_time() - cpu_before).as_secs_f64();
    spinner.finish_and_clear();
    proof?;
    Ok(core_seconds)
}
