//! Generates completions for a batch of prompts with an int8 or int16 decoder.

use super::InferError;
use super::batching::BatchGenerator;
use super::int16::accelerator::{GenerationError, Offload};
use super::source::Source;
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::decoding::Decoding;
use obelysk_protocol::circuit::descriptor::Descriptor;

/// Completes each prompt greedily with either kind of decoder. A completion stops after
/// `max_tokens` tokens, after the first token that is in `eos`, or at the model's context length.
///
/// # Errors
/// Fails for encoders, which cannot generate text, if a prompt is empty, too long or outside the
/// vocabulary, or if the weights cannot be loaded or do not match the descriptor.
pub fn generate_batch<S: Source + ?Sized>(
    descriptor: &Descriptor,
    source: &S,
    prompts: &[&[u32]],
    max_tokens: usize,
    eos: &[u32],
) -> Result<Vec<Vec<u32>>, InferError> {
    sample_batch(descriptor, source, prompts, None, max_tokens, eos)
}

/// Like [`generate_batch`], but samples the tokens if `sampling` is set. All prompts use the same
/// seed and temperature, so identical prompts get identical completions.
///
/// # Errors
/// Same as [`generate_batch`]. Also fails if the model does not support sampling at this
/// temperature.
pub fn sample_batch<S: Source + ?Sized>(
    descriptor: &Descriptor,
    source: &S,
    prompts: &[&[u32]],
    sampling: Option<Sampling>,
    max_tokens: usize,
    eos: &[u32],
) -> Result<Vec<Vec<u32>>, InferError> {
    run_to_completion(
        BatchGenerator::new(descriptor)?,
        source,
        prompts,
        sampling,
        max_tokens,
        eos,
    )
}

/// Like [`sample_batch`], but generates on the accelerator of `offload` if there is one.
///
/// # Errors
/// Same as [`sample_batch`]. Also fails if the accelerator fails and the CPU may not take over.
pub fn sample_batch_with<S: Source + ?Sized>(
    descriptor: &Descriptor,
    source: &S,
    offload: Option<Offload<'_>>,
    prompts: &[&[u32]],
    sampling: Option<Sampling>,
    max_tokens: usize,
    eos: &[u32],
) -> Result<Vec<Vec<u32>>, GenerationError> {
    let generator = BatchGenerator::with_offload(descriptor, offload)?;
    complete(
        generator,
        source,
        prompts,
        &sampling.into(),
        max_tokens,
        eos,
    )
}

/// Calls [`complete`] for a generator on the CPU.
pub(super) fn run_to_completion<S: Source + ?Sized>(
    generator: BatchGenerator<'_>,
    source: &S,
    prompts: &[&[u32]],
    sampling: Option<Sampling>,
    max_tokens: usize,
    eos: &[u32],
) -> Result<Vec<Vec<u32>>, InferError> {
    complete(
        generator,
        source,
        prompts,
        &sampling.into(),
        max_tokens,
        eos,
    )
    .map_err(GenerationError::into_infer_error)
}

/// Adds all prompts to `generator`, then steps until every completion has finished.
fn complete<S: Source + ?Sized>(
    mut generator: BatchGenerator<'_>,
    source: &S,
    prompts: &[&[u32]],
    decoding: &Decoding,
    max_tokens: usize,
    eos: &[u32],
) -> Result<Vec<Vec<u32>>, GenerationError> {
    let mut completions = vec![Vec::new(); prompts.len()];
    if prompts.iter().any(|p| p.is_empty()) {
        return Err(InferError::Empty.into());
    }
    if max_tokens == 0 {
        return Ok(completions);
    }
    // A new generator numbers sequences in the order in which they join, so a sequence's index is
    // its prompt's index.
    prompts
        .iter()
        .try_for_each(|prompt| generator.join_with(prompt, decoding).map(|_| ()))?;
    while !generator.is_empty() {
        for next in generator.try_step(source)? {
            let completion = &mut completions[next.sequence];
            completion.push(next.id);
            if next.last || completion.len() >= max_tokens || eos.contains(&next.id) {
                generator.leave(next.sequence);
            }
        }
    }
    Ok(completions)
}
