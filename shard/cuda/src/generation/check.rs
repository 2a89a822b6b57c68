//! Compares a GPU's generation with the CPU's on a toy model, before the GPU generates for a user.
//! Tokens are handed out long before they are proved, so a proof would reveal a fault too late.

use super::device_error;
use super::generator::Generator;
use super::gpu::GenerationGpu;
use crate::DeviceError;
use obelysk_model::IntegerModel;
use obelysk_model::infer::int16::accelerator::{GenerationError, Offload};
use obelysk_model::infer::int16::stage::{Chunk, Prefix, Stage};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::Sampling;
use std::sync::Arc;

/// The embedding, one layer and the head.
const SEGMENTS: usize = 3;
/// Rows of the prefill: enough for a second page of the KV cache, and for the tiled matrix product.
const PROMPT_ROWS: usize = 66;
/// Rows of padding: too many for the narrow matrix product, and too few for the tiled one.
const PADDING_ROWS: usize = 5;
/// Number of tokens that are sampled after the prefill.
const SAMPLED_TOKENS: usize = 3;

/// Fails unless the GPU passes the check. It is checked only once, so a GPU that has miscomputed
/// gets no second chance.
pub(super) fn ensure_checked(gpu: &GenerationGpu) -> Result<(), DeviceError> {
    if gpu.matches_cpu.get().is_none() {
        let matches = matches_cpu(gpu)?;
        gpu.matches_cpu.get_or_init(|| matches);
    }
    if gpu.matches_cpu.get() == Some(&true) {
        return Ok(());
    }
    Err(DeviceError::Differs {
        name: gpu.info().name.clone(),
        what: "generated tokens",
    })
}

/// Loads the kernels, and returns whether they give the CPU's results.
fn matches_cpu(gpu: &GenerationGpu) -> Result<bool, DeviceError> {
    gpu.load_kernels()?;
    let model = toy::int16(&Int16Toy {
        layers: 1,
        biases: true,
        fraction: Some(24),
        ..Int16Toy::default()
    });
    let generator = Generator::unchecked(
        std::slice::from_ref(gpu),
        toy::int16_of(&model),
        0..SEGMENTS,
    )?;
    let on_gpu = results(&model, Some(Offload::required(Arc::new(generator))));
    match on_gpu.as_ref().err().and_then(device_error) {
        Some(DeviceError::Differs { .. }) => Ok(false),
        Some(error) => Err(error.clone()),
        None => Ok(on_gpu.is_ok() && on_gpu.ok() == results(&model, None).ok()),
    }
}

/// Runs a prefill, some sampled tokens and rows of padding, and returns the tokens and all hidden
/// states.
fn results(
    model: &IntegerModel,
    offload: Option<Offload<'static>>,
) -> Result<Vec<i32>, GenerationError> {
    let descriptor = toy::int16_of(model);
    let mut stage = Stage::with_offload(descriptor, 0..SEGMENTS, offload)?;
    let mut run = |chunk: Chunk<'_>| stage.try_run(descriptor, &model.weights, &[chunk], &|| ());
    let noise = Sampling {
        temperature: 1000,
        seed: 1,
    }
    .for_prompt(&[]);
    let mut values: Vec<i32> = (0..PROMPT_ROWS as u32)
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
    values.extend((1..SEGMENTS).flat_map(|segment| saved.hidden_state_before(segment)));
    Ok(values)
}
