//! Registers and names the models without layer groups that benchmarks compare with.

use super::gpu::TILE_BUDGET_DIVISOR;
use super::layer_on_gpu::LayerOnGpu;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::output::Out;
use obelysk_cuda::estimate::{SampleText, prove_around_layer};
use obelysk_cuda::host::Host;
use obelysk_cuda::metered::Metered;
use obelysk_cuda::{CudaBackend, Device, attempt};
use obelysk_model::WeightSource;
use obelysk_model::infer::generate_batch;
use obelysk_model::random_model::RandomModel;
use obelysk_node::NodeSuite;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_runtime::earlier_formats::trees::trees_name;
use obelysk_shard::job::LoadedModel;
use obelysk_shard::registration::{Codewords, register_with_codewords};
use std::path::Path;
use tempfile::TempDir;

/// Names a registration's trees, as in "joint trees", unless it has layer groups.
pub fn describe(model: &Registered) -> Option<String> {
    (!model.is_grouped()).then(|| format!("{} trees", trees_name(model)))
}

/// Registers `model` again with separate trees on a counting device, which returns only zeros.
pub fn register_blank(
    out: &Out,
    model: &Registered,
    weights: &dyn WeightSource,
    codewords: Codewords,
    dir: &Path,
) -> Result<Registered, Failure> {
    let mut security = model.security;
    if security.unpack().has_joint_trees {
        out.note("no kernel runs, so the counts are for separate trees instead of joint ones");
        security = SecurityParams::standard(model.descriptor.blowup_log());
    }
    let bar = out.bar(weights.segments(), "registering");
    let registered = register_with_codewords::<NodeSuite, _>(
        &CudaBackend::new(Host::counting()),
        weights,
        security,
        model.manifest,
        dir,
        codewords,
        &|done| bar.set_position(done as u64),
    );
    bar.finish_and_clear();
    registered.code(Code::Input)
}

impl<D: Device> LayerOnGpu<D> {
    /// Registers a model of one layer with separate trees.
    pub fn register(
        device: D,
        source: &RandomModel,
        codewords: Codewords,
        folder: TempDir,
    ) -> Result<Self, Failure> {
        let tile_bytes = device.facts().budget / TILE_BUDGET_DIVISOR;
        let backend = CudaBackend::new(Metered::new(device));
        let security = SecurityParams::standard(source.descriptor().blowup_log());
        // A random model has no tokenizer or other files, so its manifest digest is zero.
        let register = || {
            register_with_codewords::<NodeSuite, _>(
                &backend,
                source,
                security,
                [0; 32],
                folder.path(),
                codewords,
                &|_| (),
            )
        };
        let registered = attempt(register)?.code(Code::Input)?;
        let model = LoadedModel::with_tile_limit(
            registered,
            source.clone(),
            folder.path().to_owned(),
            tile_bytes,
        );
        Ok(Self {
            backend,
            model,
            layers: 1,
            text: |Self { backend, model, .. }, size| {
                // The head is proved too, so the answer must be the model's.
                let mut input = SampleText::new(backend, model, size)?.input().clone();
                input.ids.pop();
                let descriptor = &model.registered.descriptor;
                let answer = generate_batch(descriptor, &*model.model, &[&input.ids], 1, &[])?;
                input.ids.extend(answer.concat());
                Ok(input.into())
            },
            prove_layers: |Self { backend, model, .. }, text, notify| {
                Ok(attempt(|| {
                    prove_around_layer(backend, model, text.input(), notify)
                })??)
            },
            _folder: folder,
        })
    }
}
