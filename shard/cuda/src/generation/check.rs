//! Compares a GPU's generation with the CPU's on a toy model, before the GPU generates for a user.
//! Tokens are handed out long before they are proved, so a proof would reveal a fault too late.

use super::device_error;
use super::generator::Generator;
use super::gpu::{GenerationGpu, GpuSet};
use super::kernels::NARROW_BATCH;
use super::placement::Parallelism;
use crate::DeviceError;
use obelysk_model::IntegerModel;
use obelysk_model::infer::int16::accelerator::{GenerationError, Offload};
use obelysk_model::infer::int16::score::{GivenCompletion, MAX_TOP_LOGPROBS, ScoreError};
use obelysk_model::infer::int16::stage::{Chunk, Prefix, Stage};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::descriptor::{Int16Model, LayerFeatures, QkNorm};
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::circuit::{Sampling, segment_count};
use std::sync::Arc;

/// Rows of the prefill: enough for a second page of the KV cache, a second chunk of the delta rule,
/// and the tiled matrix product.
const PROMPT_ROWS: usize = 66;
/// Rows of the prefill with features: enough for the tiles of three experts or, on a GPU without
/// them, for a second batch of one.
const FEATURE_PROMPT_ROWS: usize = 3 * NARROW_BATCH / 2 + 1;
/// Rows of the prefill on several GPUs, whose kernels have been checked on each.
const GROUP_PROMPT_ROWS: usize = 2;
/// Rows of padding: too many for the narrow matrix product, and too few for the tiled one.
const PADDING_ROWS: usize = 5;
/// Number of tokens that are sampled: enough to capture a graph of the head, which scoring replays.
const SAMPLED_TOKENS: usize = 2;

/// A group of kernels that one toy model covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Check {
    Plain,
    DenseFeatures,
    Experts,
    /// Latents, norms of values and of whole vectors, and sigmoid routing.
    Latents,
    FineAttention,
    /// The delta rule and the output gate.
    Hybrid,
    /// The sums of tensor parallelism. A GPU that fails only this check may still run a stage.
    Sums,
    /// Layers in several segments, whose shared norms pass from stage to stage.
    SharedNorms,
}

impl Check {
    /// The checks whose outcome a GPU remembers.
    pub(crate) const ALL: [Self; 7] = [
        Self::Plain,
        Self::DenseFeatures,
        Self::Experts,
        Self::Latents,
        Self::FineAttention,
        Self::Hybrid,
        Self::Sums,
    ];

    fn applies_to(self, model: &Int16Model) -> bool {
        let mut features = model.layers.iter().map(|layer| &layer.features);
        match self {
            Self::Plain => true,
            Self::DenseFeatures => model.has_layer_features(),
            Self::Experts => features.any(|f| f.experts.is_some()),
            Self::Latents => features.any(|f| {
                f.latents.is_some()
                    || f.value_norm.is_some()
                    || f.sigmoid_routing.is_some()
                    || f.qk_norm.is_some_and(|norm| !norm.per_head)
            }),
            Self::FineAttention => features.any(|f| f.fine_attention),
            Self::Hybrid => features.any(|f| f.delta_rule.is_some() || f.output_gate),
            Self::Sums | Self::SharedNorms => false,
        }
    }

    const fn prompt_rows(self) -> usize {
        match self {
            Self::Plain | Self::Hybrid => PROMPT_ROWS,
            Self::DenseFeatures | Self::Experts | Self::Latents | Self::FineAttention => {
                FEATURE_PROMPT_ROWS
            }
            Self::Sums | Self::SharedNorms => GROUP_PROMPT_ROWS,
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
            // With this many heads, a page has several tiles of queries, and with this many channels,
            // blocks share the tiles of a product.
            Self::Plain => toy::int16(&Int16Toy {
                group: 5,
                ffn: 136,
                kv_heads: 2,
                ..shape
            }),
            Self::Sums => toy::int16(&Int16Toy {
                kv_heads: 2,
                ..shape
            }),
            Self::SharedNorms => {
                let shape = Int16Toy {
                    layers: toy::SLICES,
                    kv_heads: 3,
                    ..shape
                };
                toy::int16_with_features(&shape, &toy::slices(&shape))
            }
            Self::Latents => {
                let mut features = toy::latent_features(&shape);
                features.qk_norm = Some(QkNorm::new(false, [1 << 33, 1 << 14]));
                toy::int16_with_features(
                    &Int16Toy {
                        kv_heads: 2,
                        ..shape
                    },
                    &[features],
                )
            }
            Self::FineAttention => {
                let mut features = LayerFeatures::default();
                features.fine_attention = true;
                toy::int16_with_features(&shape, &[features])
            }
            // The other checks cover the slices that follow the delta slice, apart from their gate,
            // whose kernel it shares.
            Self::Hybrid => toy::hybrid(&Int16Toy {
                biases: false,
                ..shape
            }),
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
    let kernel_checks = &gpu.matches_cpu[..Check::Sums as usize];
    let is_trusted = || kernel_checks.iter().all(|m| m.get() != Some(&false));
    for (check, outcome) in Check::ALL.into_iter().zip(kernel_checks) {
        if outcome.get().is_none() && is_trusted() && check.applies_to(model) {
            let matches = matches_cpu(std::slice::from_ref(gpu), None, check)?;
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

/// Fails with [`DeviceError::Link`] unless slices on these GPUs give the CPU's results. The check
/// runs only once.
pub(super) fn slices_match_cpu(
    gpus: &[GenerationGpu],
    set: &Arc<GpuSet>,
) -> Result<(), DeviceError> {
    let outcomes = || {
        gpus.iter()
            .map(|gpu| &gpu.matches_cpu[Check::Sums as usize])
    };
    if outcomes().any(|outcome| outcome.get().is_none()) {
        let matches = matches_cpu(gpus, Some(set), Check::Sums)?;
        outcomes().for_each(|outcome| _ = outcome.set(matches));
    }
    if outcomes().all(|outcome| outcome.get() == Some(&true)) {
        return Ok(());
    }
    let cause = "its sums gave other tokens than the CPU's; run `obelysk node doctor --full`";
    Err(DeviceError::Link(cause.to_owned()))
}

/// Returns whether all of `gpus` together give the CPU's results, with every kind of layer.
pub(crate) fn matches_cpu_together(
    gpus: &[GenerationGpu],
    parallelism: Parallelism,
) -> Result<bool, DeviceError> {
    let set = (parallelism == Parallelism::Tensor).then(|| GpuSet::connect(gpus));
    let set = set.transpose()?;
    for check in [Check::SharedNorms, Check::Latents, Check::Hybrid] {
        if !matches_cpu(gpus, set.as_ref(), check)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Loads the kernels, and returns whether they give the CPU's results.
fn matches_cpu(
    gpus: &[GenerationGpu],
    set: Option<&Arc<GpuSet>>,
    check: Check,
) -> Result<bool, DeviceError> {
    gpus.iter().try_for_each(GenerationGpu::load_kernels)?;
    let model = &check.toy();
    let segments = 0..segment_count(&model.descriptor);
    let generator = Generator::unchecked(gpus, set.cloned(), toy::int16_of(model), segments)?;
    let generator = Arc::new(generator.without_stages());
    let run = |offload| results(model, check.prompt_rows(), offload);
    let on_gpu = run(Some(Offload::required(generator)));
    match on_gpu.as_ref().err().and_then(device_error) {
        Some(DeviceError::Differs { .. }) => Ok(false),
        Some(error) => Err(error.clone()),
        None => Ok(on_gpu.is_ok_and(|it| it.lists.is_ok() && Some(it) == run(None).ok())),
    }
}

/// What a toy model computes.
#[derive(PartialEq)]
struct Results {
    /// The tokens and all hidden states.
    values: Vec<i32>,
    /// The likeliest tokens of one position, which show its logits.
    lists: Result<SequenceLists, ScoreError>,
}

/// Runs a prefill, some sampled tokens, a scored token and rows of padding.
fn results(
    model: &IntegerModel,
    prompt_rows: usize,
    offload: Option<Offload<'static>>,
) -> Result<Results, GenerationError> {
    let descriptor = toy::int16_of(model);
    let segments = segment_count(&model.descriptor);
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
    run(Chunk::new(0, rows, &values[rows..]))?;
    let prompt = values.iter().map(|id| id.cast_unsigned()).collect();
    let given = GivenCompletion::new(prompt, vec![0]).logprobs(Some(MAX_TOP_LOGPROBS));
    let lists = stage.score(descriptor, &model.weights, 0, &given, 0..1, &|| ());
    // If scoring has met a failure of the GPU, this pass reports it.
    let text = Prefix::new(0, values.len());
    let padding = Chunk::new(1, 0, &[0; PADDING_ROWS]).padding(text);
    stage.try_run(descriptor, &model.weights, &[padding], &|| ())?;
    let saved = stage.take_rows(descriptor, &[text, Prefix::new(1, PADDING_ROWS)])?;
    values.extend((1..segments).flat_map(|segment| saved.hidden_state_before(segment)));
    Ok(Results { values, lists })
}
