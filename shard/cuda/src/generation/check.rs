//! Compares a GPU's generation with the CPU's on a toy model, before the GPU generates for a user.
//! Tokens are handed out long before they are proved, so a proof would reveal a fault too late.

use super::device_error;
use super::generator::Generator;
use super::gpu::GenerationGpu;
use super::kernels::EXPERT_BATCH;
use crate::DeviceError;
use obelysk_model::IntegerModel;
use obelysk_model::infer::int16::accelerator::{GenerationError, Offload};
use obelysk_model::infer::int16::stage::{Chunk, Prefix, Stage};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::descriptor::{Int16Layer, Int16Model};
use obelysk_protocol::circuit::{Sampling, segment_count};
use std::sync::Arc;

/// Rows of the prefill: enough for a second page of the KV cache, and for the tiled matrix product.
const PROMPT_ROWS: usize = 66;
/// Rows of the prefill with features: enough for a second batch of one of three experts.
const FEATURE_PROMPT_ROWS: usize = 3 * EXPERT_BATCH / 2 + 1;
/// Rows of padding: too many for the narrow matrix product, and too few for the tiled one.
const PADDING_ROWS: usize = 5;
/// Number of tokens that are sampled after the prefill.
const SAMPLED_TOKENS: usize = 3;

/// A group of kernels that one toy model covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Check {
    Plain,
    DenseFeatures,
    Experts,
    /// Latents, value norms and sigmoid routing.
    Latents,
}

impl Check {
    pub const ALL: [Self; 4] = [
        Self::Plain,
        Self::DenseFeatures,
        Self::Experts,
        Self::Latents,
    ];

    fn applies_to(self, model: &Int16Model) -> bool {
        let mut features = model.layers.iter().map(Int16Layer::features);
        match self {
            Self::Plain => true,
            Self::DenseFeatures => model.has_layer_features(),
            Self::Experts => features.any(|f| f.experts.is_some()),
            Self::Latents => features.any(|f| {
                f.latents.is_some() || f.value_norm.is_some() || f.sigmoid_routing.is_some()
            }),
        }
    }

    fn toy(self) -> IntegerModel {
        let shape = Int16Toy {
            layers: 1,
            biases: self != Self::DenseFeatures,
            fraction: Some(24),
            ..Int16Toy::default()
        };
        let [attention, clamped, mut scaled, _] = toy::slices(&shape);
        match self {
            Self::Plain => toy::int16(&shape),
            Self::Latents => toy::int16_with_features(&shape, &[toy::latent_features(&shape)]),
            Self::DenseFeatures => {
                let mut features = toy::all_features(&shape);
                features.experts = None;
                features.sinks = attention.sinks;
                features.logit_cap = features.score_cap;
                if let Some([norm, _]) = &mut features.post_norms {
                    norm.keeps_fraction = true;
                }
                toy::int16_with_features(&shape, &[features])
            }
            Self::Experts => {
                scaled.slice = clamped.slice;
                toy::int16_with_features(&Int16Toy { layers: 2, ..shape }, &[clamped, scaled])
            }
        }
    }
}

/// Fails unless the GPU passes the checks of the kernels that `model` uses. Each runs only once, so
/// a GPU that has miscomputed gets no second chance, with any model.
pub(super) fn ensure_checked(gpu: &GenerationGpu, model: &Int16Model) -> Result<(), DeviceError> {
    let is_trusted = || gpu.matches_cpu.iter().all(|m| m.get() != Some(&false));
    for (check, outcome) in Check::ALL.into_iter().zip(&*gpu.matches_cpu) {
        if outcome.get().is_none() && is_trusted() && check.applies_to(model) {
            let matches = matches_cpu(gpu, &check.toy())?;
            outcome.get_or_init(|| matches);
        }
    }
    if is_trusted() {
        return Ok(());
    }
    Err(DeviceError::Differs {
        name: gpu.info().name.clone(),
        what: "generated tokens",
    })
}

/// Loads the kernels, and returns whether they give the CPU's results.
fn matches_cpu(gpu: &GenerationGpu, model: &IntegerModel) -> Result<bool, DeviceError> {
    gpu.load_kernels()?;
    let generator = Generator::unchecked(
        std::slice::from_ref(gpu),
        toy::int16_of(model),
        0..segment_count(&model.descriptor),
    )?;
    let on_gpu = results(model, Some(Offload::required(Arc::new(generator))));
    match on_gpu.as_ref().err().and_then(device_error) {
        Some(DeviceError::Differs { .. }) => Ok(false),
        Some(error) => Err(error.clone()),
        None => Ok(on_gpu.is_ok() && on_gpu.ok() == results(model, None).ok()),
    }
}

/// Runs a prefill, some sampled tokens and rows of padding, and returns the tokens and all hidden
/// states.
fn results(
    model: &IntegerModel,
    offload: Option<Offload<'static>>,
) -> Result<Vec<i32>, GenerationError> {
    let descriptor = toy::int16_of(model);
    let segments = segment_count(&model.descriptor);
    let prompt_rows = if descriptor.has_layer_features() {
        FEATURE_PROMPT_ROWS
    } else {
        PROMPT_ROWS
    };
    let mut stage = Stage::with_offload(descriptor, 0..segments, offload)?;
    let mut run = |chunk: Chunk<'_>| stage.try_run(descriptor, &model.weights, &[chunk], &|| ());
    let noise = Sampling {
        temperature: 1000,
        seed: 1,
    }
    .for_prompt(&[]);
    let mut values: Vec<i32> = (0..prompt_rows as u32)
        .map(|i| (i * i % descriptor.vocab).cast_signed())
        .collect();
    let mut rows = 0;
    for _ in 0..SAMPLED_TOKENS {
        let next = run(Chunk::new(0, rows, &values[rows..]).with_next_token(Some(noise)))?;
        rows = values.len();
        values.extend(next);
    }
    let text = Prefix::new(0, rows);
    run(Chunk::new(1, 0, &[0; PADDING_ROWS]).padding(text))?;
    let saved = stage.take_rows(descriptor, &[text, Prefix::new(1, PADDING_ROWS)])?;
    values.extend((1..segments).flat_map(|segment| saved.hidden_state_before(segment)));
    Ok(values)
}
