//! Proves toy models with layer groups on the device and on the CPU, and compares the proofs' bytes.

use super::{CheckError, ensure_equal};
use crate::{CudaBackend, Device};
use obelysk_model::IntegerModel;
use obelysk_model::infer::sample_batch;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::continued::Answer;
use obelysk_protocol::circuit::descriptor::{
    DeltaRule, Descriptor, Experts, HeadOrder, SigmoidRouting,
};
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::circuit::{PublicInput, Sampling, Sequence, segment_count};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Blake2s, Digest};
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::text::{HiddenParts, TextOpening};
use obelysk_shard::continued::{TextState, prove_chain};
use obelysk_shard::group::ProverDevice;
use obelysk_shard::hiding::{self, HidingProver, ProofKeys, SharedKeys};
use obelysk_shard::job::{Backend, LoadedModel};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::prove;
use obelysk_shard::registration::register_groups;
use std::path::Path;

/// Few queries and proof-of-work bits. They are not secure, but these proofs are only compared.
pub(super) const TOY_SECURITY: SecurityParams = SecurityParams {
    queries: 12,
    g_seed: 3,
    g_fold: 2,
    g_query: 4,
    ..SecurityParams::standard(1)
};
/// Stands for the digest of a model's manifest.
pub(super) const MANIFEST: [u8; 32] = [7; 32];
/// log2 of the length of a committed row. The toys' own rows are too short to fill a thread block.
const ROW_LOG: u8 = 10;
/// The same for hidden weights, whose rows must also hold the pads of a short text.
const HIDDEN_ROW_LOG: u8 = 14;
/// A memory limit in bytes under which a toy's lookups are computed in tiles.
const LOW_MEMORY_BYTES: usize = 1 << 22;
/// An entry near the end of an activation table.
const CLIPPED_ENTRY: usize = 65_000;
const PROMPT: [u32; 3] = [5, 1, 20];
const COMPLETION_TOKENS: u32 = 2;

fn int16_toy() -> Int16Toy {
    Int16Toy {
        layers: 1,
        biases: true,
        fraction: Some(24),
        ..Int16Toy::default()
    }
}

/// Checks an int16 decoder with public weights and sampled tokens.
pub(super) fn int16<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    let model = with_row_log(toy::int16(&int16_toy()), ROW_LOG);
    compare_proofs(gpu, &model, &completed_prompt(&model)?)
}

/// Checks a layer that has most features, and two slices of experts that share a norm. The three
/// are merged into one span.
pub(super) fn layer_features<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    let shape = Int16Toy {
        layers: 3,
        ..int16_toy()
    };
    let [_, clamped, scaled, _] = toy::slices(&shape);
    let mut first = toy::all_features(&shape);
    let latent = toy::latent_features(&shape);
    first.latents = latent.latents;
    first.value_norm = latent.value_norm;
    first.fine_attention = true;
    first.experts = Some(Experts::new(4, 2, true, 11));
    first.sigmoid_routing = Some(SigmoidRouting::new(2, 1, vec![0, 900, 70, 5]));
    let features = [first, clamped, scaled];
    let mut model = with_row_log(toy::int16_with_features(&shape, &features), ROW_LOG);
    if let Descriptor::Int16(model) = &mut model.descriptor {
        // The device searches for clipped values, but this limit is too high for it to warn.
        let layer = &mut model.layers[0];
        toy::clip_activation(layer, layer.activation[CLIPPED_ENTRY]);
    }
    compare_proofs(gpu, &model, &completed_prompt(&model)?)
}

/// Checks a layer with a dense block beside its experts.
pub(super) fn dense_block<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    let model = toy::int16_with_features(&int16_toy(), &[toy::dense_block_features()]);
    let model = with_row_log(model, ROW_LOG);
    compare_proofs(gpu, &model, &completed_prompt(&model)?)
}

/// Returns two groups of a model's segments. The second has this many.
fn two_groups(model: &IntegerModel, last: usize) -> Result<Groups, CheckError> {
    Groups::from_sizes([segment_count(&model.descriptor) - last, last])
        .ok_or_else(|| CheckError::stopped("a group is empty"))
}

/// Registers a model whose last segment with weights starts a group of its own.
fn register_in_two_groups(model: &IntegerModel, folder: &Path) -> Result<Registered, CheckError> {
    // Every group needs weights, and an encoder's head has none.
    let groups = two_groups(model, if model.descriptor.generates() { 1 } else { 2 })?;
    let cpu = Simd::default();
    register_groups::<Blake2s, _>(
        &cpu,
        model,
        &groups,
        TOY_SECURITY,
        MANIFEST,
        folder,
        &|_| (),
    )
    .map_err(CheckError::stopped)
}

/// Checks two links of a hybrid. The second inherits a recurrent state and a page of keys and values.
pub(super) fn continued<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    let shape = Int16Toy {
        layers: 2,
        ..int16_toy()
    };
    let rule = toy::delta_rule(HeadOrder {
        heads: 1,
        kv_heads: 1,
        head_dim: 8,
    });
    let [delta, _, attention, _] = toy::hybrid_features(&shape, rule);
    let model = with_row_log(
        toy::int16_with_features(&shape, &[delta, attention]),
        ROW_LOG,
    );
    let folder = tempfile::tempdir().map_err(CheckError::stopped)?;
    let registered = register_in_two_groups(&model, folder.path())?;
    // A link inherits only the chunks before the prompt's last few tokens.
    let prompt: Vec<u32> = (0..DeltaRule::CHUNK as u32 + 16)
        .map(|i| i % shape.vocab)
        .collect();
    let completions = sample_batch(&model.descriptor, &model.weights, &[&prompt], None, 1, &[]);
    let completion = completions.map_err(CheckError::stopped)?.concat();
    let answer = Answer::new(&prompt, &completion, None, SequenceLists::default())
        .ok_or_else(|| CheckError::stopped("no token was generated"))?;
    ensure_equal(
        "a proof",
        last_link(gpu, &registered, &model, folder.path(), &answer)?,
        last_link(
            &Simd::default(),
            &registered,
            &model,
            folder.path(),
            &answer,
        )?,
    )
}

/// Computes the state of an answer's first chunk, and proves the rest.
fn last_link<B: Backend>(
    backend: &B,
    registered: &Registered,
    model: &IntegerModel,
    folder: &Path,
    answer: &Answer,
) -> Result<Vec<u8>, CheckError> {
    let model =
        &LoadedModel::<Blake2s, B>::new(registered.clone(), model.clone(), folder.to_owned());
    let parent = TextState::compute(backend, model, &answer.ids()[..DeltaRule::CHUNK]);
    let parent = parent.map_err(CheckError::stopped)?;
    let link = DeltaRule::CHUNK..answer.rows();
    let devices = [ProverDevice { backend, model }];
    let proved = prove_chain(&devices, answer, Some(&parent), &[link], &|_, _, _| ());
    Ok(proved.map_err(CheckError::stopped)?.proof)
}

/// Checks an encoder, on the path that a segment takes if its lookups do not fit the GPU.
pub(super) fn encoder_in_tiles<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    let model = with_row_log(toy::model(5), ROW_LOG);
    let input = PublicInput::text(vec![1, 2, 3]);
    compare_proofs(&gpu.with_memory_limit(LOW_MEMORY_BYTES), &model, &input)
}

/// Checks an int16 decoder with hidden weights and hidden text.
pub(super) fn hidden<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    let options = Int16Toy {
        hidden_weights: true,
        fraction: None,
        ..int16_toy()
    };
    let model = with_row_log(toy::int16(&options), HIDDEN_ROW_LOG);
    let folder = tempfile::tempdir().map_err(CheckError::stopped)?;
    let blank = Registered {
        descriptor: model.descriptor.clone(),
        roots: vec![Some(Digest::default()); segment_count(&model.descriptor)],
        segment_digests: Vec::new(),
        tables: None,
        security: TOY_SECURITY,
        manifest: MANIFEST,
        epoch: Some([1; 16]),
    };
    let registered = blank.with_blank_groups(&two_groups(&model, 1)?);
    let mut hidden = HiddenModel {
        registered: registered.map_err(CheckError::stopped)?,
        model,
        folder: folder.path(),
        secret: Key::new([1; 32]),
    };
    let cpu = Simd::default();
    let committed = hiding::commit_weights::<Blake2s, _>(&hidden.prover(&cpu), &|_| ());
    hidden.registered = committed.map_err(CheckError::stopped)?;
    ensure_equal("a proof", hidden.proof(gpu)?, hidden.proof(&cpu)?)
}

/// A registered model with hidden weights.
struct HiddenModel<'a> {
    model: IntegerModel,
    registered: Registered,
    folder: &'a Path,
    secret: Key,
}

impl HiddenModel<'_> {
    fn prover<'a, B: Backend>(&'a self, backend: &'a B) -> HidingProver<'a, B> {
        HidingProver {
            backend,
            registered: &self.registered,
            model: &self.model,
            dir: self.folder,
            secret: &self.secret,
        }
    }

    /// Returns a proof that hides all tokens. Its keys are fixed, so that its masks are too.
    fn proof<B: Backend>(&self, backend: &B) -> Result<Vec<u8>, CheckError> {
        let mut input = completed_prompt(&self.model)?;
        let parts = HiddenParts {
            prompt: true,
            completion: true,
        };
        let shared = SharedKeys {
            key: Key::new([2; 32]),
            text: Some(TextOpening::take(&mut input, parts, Key::new([3; 32]))),
        };
        let keys = ProofKeys::from_permit(&self.secret, shared);
        let (proof, _) = self
            .prover(backend)
            .prove_with_keys::<Blake2s>(&input, &keys, &|_, _, _| ())
            .map_err(CheckError::stopped)?;
        Ok(proof.write())
    }
}

fn with_row_log(mut model: IntegerModel, row_log: u8) -> IntegerModel {
    match &mut model.descriptor {
        Descriptor::Encoder(encoder) => encoder.row_log = row_log,
        Descriptor::Int8(decoder) => decoder.row_log = row_log,
        Descriptor::Int16(decoder) => decoder.row_log = row_log,
    }
    model
}

/// Returns the prompt with a decoder's completion, which is sampled if the model can sample.
fn completed_prompt(model: &IntegerModel) -> Result<PublicInput, CheckError> {
    let sampling = model.descriptor.logit_fraction().map(|_| Sampling {
        temperature: 900,
        seed: 3,
    });
    let completions = sample_batch(
        &model.descriptor,
        &model.weights,
        &[&PROMPT],
        sampling,
        COMPLETION_TOKENS as usize,
        &[],
    )
    .map_err(CheckError::stopped)?;
    Ok(PublicInput {
        ids: [PROMPT.to_vec(), completions.concat()].concat(),
        sequences: vec![Sequence {
            prompt: PROMPT.len() as u32,
            completion: COMPLETION_TOKENS,
            sampling,
        }],
        output: Vec::new(),
    })
}

/// Registers a model with public weights, and compares its proof with the CPU's.
fn compare_proofs<D: Device>(
    gpu: &CudaBackend<D>,
    model: &IntegerModel,
    input: &PublicInput,
) -> Result<(), CheckError> {
    let folder = tempfile::tempdir().map_err(CheckError::stopped)?;
    let registered = register_in_two_groups(model, folder.path())?;
    ensure_equal(
        "a proof",
        public_proof(gpu, &registered, model, folder.path(), input)?,
        public_proof(&Simd::default(), &registered, model, folder.path(), input)?,
    )
}

fn public_proof<B: Backend>(
    backend: &B,
    registered: &Registered,
    model: &IntegerModel,
    folder: &Path,
    input: &PublicInput,
) -> Result<Vec<u8>, CheckError> {
    let loaded =
        LoadedModel::<Blake2s, B>::new(registered.clone(), model.clone(), folder.to_owned());
    let (proof, _) = prove(backend, &loaded, input).map_err(CheckError::stopped)?;
    Ok(proof.write())
}
