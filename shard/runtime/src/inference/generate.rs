//! Generates completions with a decoder's integer model, on this machine or on a cluster.

use super::generation_devices::GenerationDevices;
use crate::cluster::remote::{self, ClusterClient};
use crate::error::{Error, RequestError};
use crate::host::Host;
use crate::models::model_files::{ModelFileError, ModelFiles};
use crate::models::model_folder::ModelFolder;
use crate::text::prompts::Prompt;
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::{StoredModel, WeightSource};
use obelysk_net::service::generate::{NextMask, Prompt as RemotePrompt, Request};
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::continued::{CONVERSION_ADVICE, MAX_CONTINUED_TOKENS};
use obelysk_protocol::circuit::decoding::Decoding;
use obelysk_protocol::circuit::descriptor::{Descriptor, MAX_SEQUENCES};

/// The tokens that a proof covers.
#[derive(Clone, Debug, Default)]
pub struct Tokens {
    /// An encoder's input, or the concatenated sequences of a decoder. Each sequence is a prompt
    /// followed by its completion.
    pub ids: Vec<u32>,
    /// The prompt length, completion length and sampling parameters of each sequence in `ids`.
    pub sequences: Vec<Sequence>,
}

/// Starts one completion of a constrained request, and returns the source of its masks.
pub type StartMasks<'a> = dyn Fn() -> Result<Box<NextMask<'static>>, Error> + 'a;

/// How the prompts of one request are completed.
#[derive(Clone, Copy)]
pub struct Generation<'a> {
    /// How each token is chosen.
    pub decoding: &'a Decoding,
    /// The constraint, if there is one.
    pub masks: Option<&'a StartMasks<'a>>,
    /// Whether a completion continues after an end-of-sequence token.
    pub ignore_eos: bool,
    /// Whether a wraparound only marks a completion, instead of failing it.
    pub allows_wraparound: bool,
}

/// The result of [`complete_all`].
pub struct Completions {
    /// The prompts with their completions.
    pub tokens: Tokens,
    /// For each of them, whether a value left the model's calibrated range.
    pub out_of_range: Vec<bool>,
}

/// The completion of one prompt.
#[derive(Clone, Default)]
pub struct Completion {
    /// The generated tokens.
    pub ids: Vec<u32>,
    is_out_of_range: bool,
    has_wrapped: bool,
}

impl From<RemotePrompt> for Completion {
    fn from(prompt: RemotePrompt) -> Self {
        Self {
            ids: prompt.completion,
            is_out_of_range: prompt.is_out_of_range,
            has_wrapped: prompt.has_wrapped,
        }
    }
}

/// Fails unless the model is a decoder.
pub fn require_decoder(model: &ModelFolder) -> Result<(), Error> {
    if model.registered.descriptor.generates() {
        Ok(())
    } else {
        Err(RequestError::NotADecoder.into())
    }
}

/// Splits the prompts into consecutive groups that each fit into one proof, which has at most
/// `max_rows` rows: one per token that the model reads. This bounds the size of the KV cache and of
/// each request to a cluster.
fn split_into_groups(mut prompts: &[Prompt], max_rows: usize) -> Vec<&[Prompt]> {
    let mut groups = Vec::new();
    while !prompts.is_empty() {
        let mut rows = 0;
        let fitting = prompts.iter().take(MAX_SEQUENCES).take_while(|prompt| {
            rows += prompt.rows();
            rows <= max_rows
        });
        let (group, rest) = prompts.split_at(fitting.count().max(1));
        groups.push(group);
        prompts = rest;
    }
    groups
}

/// Completes the prompts. Generation runs on the nodes of `remote` if
/// [`remote::select`] chooses them, and otherwise on `devices`.
pub fn complete_all(
    host: &dyn Host,
    model: &ModelFolder,
    prompts: &[Prompt],
    generation: Generation<'_>,
    remote: Option<&ClusterClient>,
    devices: &GenerationDevices,
) -> Result<Completions, Error> {
    let descriptor = &model.registered.descriptor;
    let eos = if generation.ignore_eos {
        Vec::new()
    } else {
        eos_tokens(host, model)?
    };
    let groups = split_into_groups(prompts, descriptor.max_tokens());
    let mut completions = Vec::new();
    if let Some(remote) = remote::select(remote, model)? {
        for group in groups {
            completions.extend(complete_on_cluster(
                host, model, remote, generation, group, &eos,
            )?);
        }
    } else {
        let cache_bytes = remote::generation_cache_bytes();
        let weights = open_weights(host, model, cache_bytes, devices)?;
        let bar = if groups.len() > 1 {
            host.bar(prompts.len(), "generating")
        } else {
            host.spinner("generating")
        };
        let outcome = devices
            .load(&weights, cache_bytes, |text| bar.note(text))
            .and_then(|offload| {
                for group in groups {
                    completions.extend(complete_here(
                        descriptor,
                        &weights,
                        offload.as_ref(),
                        generation,
                        group,
                        &eos,
                    )?);
                    bar.inc(group.len() as u64);
                }
                Ok(())
            });
        bar.finish();
        outcome?;
    }
    if let Some(index) = completions.iter().position(|it| it.has_wrapped)
        && !generation.allows_wraparound
    {
        return Err(RequestError::Wraparound {
            index,
            count: prompts.len(),
        }
        .into());
    }
    let mut tokens = Tokens::default();
    let out_of_range: Vec<bool> = completions.iter().map(|it| it.is_out_of_range).collect();
    let affected = out_of_range.iter().filter(|&&it| it).count();
    if affected > 0 {
        host.note(&format!(
            "in {affected} of {} answers a value left the model's calibrated range, so they may \
             differ from the float model's. Proofs remain valid. Register the model again with a \
             calibration.txt that resembles this input",
            prompts.len()
        ));
    }
    for (prompt, completion) in prompts.iter().zip(completions.into_iter().map(|it| it.ids)) {
        let sequence = Sequence::greedy(prompt.ids.len() as u32, completion.len() as u32);
        tokens.sequences.push(Sequence {
            sampling: generation.decoding.sampling(),
            ..sequence
        });
        tokens.ids.extend(prompt.ids.iter().chain(&completion));
    }
    Ok(Completions {
        tokens,
        out_of_range,
    })
}

/// Checks that one proof holds these prompts with their longest completions.
pub fn require_one_proof<'a>(
    model: &ModelFolder,
    prompts: impl IntoIterator<Item = &'a Prompt>,
) -> Result<(), RequestError> {
    let descriptor = &model.registered.descriptor;
    let max_rows = model.registered.max_tokens();
    let mut rows = 0;
    let mut tokens = 0;
    let mut sequences = 0;
    for prompt in prompts {
        if descriptor.is_hybrid() && prompt.rows() > max_rows {
            require_one_chain(descriptor, prompt)?;
            let rows = prompt.rows();
            return Err(RequestError::NeedsLinks { rows, max_rows });
        }
        rows += prompt.rows();
        tokens += prompt.max_tokens;
        sequences += 1;
    }
    let max = descriptor.max_sequences();
    if sequences > max {
        return Err(RequestError::TooManySequences { sequences, max });
    }
    if rows > max_rows {
        return Err(RequestError::TooManyRows { rows, max_rows });
    }
    let max = descriptor.max_tokens();
    if tokens > max {
        return Err(RequestError::TooManyGenerated { tokens, max });
    }
    Ok(())
}

/// Checks that a continued proof holds this prompt with its longest completion.
pub fn require_one_chain(descriptor: &Descriptor, prompt: &Prompt) -> Result<(), RequestError> {
    let rows = prompt.rows();
    let max_rows = descriptor.max_continued_tokens();
    if rows <= max_rows {
        return Ok(());
    }
    let conversion = match max_rows {
        MAX_CONTINUED_TOKENS => String::new(),
        _ => format!(". {CONVERSION_ADVICE}"),
    };
    Err(RequestError::NotContinuable(format!(
        "the prompt and its completion need up to {rows} rows, and a continued proof holds \
         {max_rows}: shorten the prompt, or lower --max-tokens{conversion}"
    )))
}

/// Opens the weights of a model that generates on `devices`, with a cache of `cache_bytes`.
pub fn open_weights(
    host: &dyn Host,
    model: &ModelFolder,
    cache_bytes: usize,
    devices: &GenerationDevices,
) -> Result<StoredModel, Error> {
    // Weights that GPUs hold need not fit the host's memory.
    let gpu_bytes = model
        .registered
        .descriptor
        .int16()
        .map_or(0, |_| devices.free_weight_bytes());
    remote::require_weights(host, model, cache_bytes.max(gpu_bytes))?;
    Ok(StoredModel::open(&model.path, cache_bytes)?
        .with_check_record(model.check_record())
        .with_products(model.products()))
}

/// Completes prompts on a cluster's nodes, in prompt order.
pub fn complete_on_cluster(
    host: &dyn Host,
    model: &ModelFolder,
    remote: &ClusterClient,
    generation: Generation<'_>,
    prompts: &[Prompt],
    eos: &[u32],
) -> Result<Vec<Completion>, Error> {
    // Log-probabilities change no token, and are measured afterwards.
    let decoding = generation.decoding.clone().with_top_logprobs(None);
    let prompts = prompts.iter().map(|prompt| {
        RemotePrompt::with_decoding(prompt.ids.clone(), prompt.max_tokens, &decoding)
    });
    let Some(start_masks) = generation.masks else {
        let request = Request::new(model.id, prompts.collect(), eos.to_vec());
        let prompts = remote.complete(host, model, request)?;
        return Ok(prompts.into_iter().map(Completion::from).collect());
    };
    // A stream carries the masks of only one completion.
    let bar = host.bar(prompts.len(), "generating");
    let complete = |prompt| {
        let completion = remote.complete_constrained(model, prompt, eos.to_vec(), start_masks()?);
        completion.map(Completion::from).inspect(|_| bar.inc(1))
    };
    let completions = prompts.map(complete).collect();
    bar.finish();
    completions
}

/// Completes prompts on this machine, in prompt order. They share passes over the weights.
pub fn complete_here(
    descriptor: &Descriptor,
    weights: &dyn WeightSource,
    offload: Option<&Offload<'_>>,
    generation: Generation<'_>,
    prompts: &[Prompt],
    eos: &[u32],
) -> Result<Vec<Completion>, Error> {
    let mut generator = BatchGenerator::with_offload(descriptor, offload.cloned())?;
    let mut mask_sources = Vec::new();
    // A new generator numbers its sequences in the order in which they join.
    for prompt in prompts {
        generator.join_with(&prompt.ids, generation.decoding)?;
        mask_sources.push(generation.masks.map(|start| start()).transpose()?);
    }
    let mut completions = vec![Completion::default(); prompts.len()];
    // The sequences whose next token has no mask yet.
    let mut continuing: Vec<usize> = (0..prompts.len()).collect();
    while !generator.is_empty() {
        for sequence in continuing.drain(..) {
            let Some(next_mask) = &mut mask_sources[sequence] else {
                continue;
            };
            match next_mask(&completions[sequence].ids) {
                Some(mask) => generator.set_mask(sequence, mask)?,
                None => generator.leave(sequence),
            }
        }
        for next in generator.try_step(weights)? {
            let completion = &mut completions[next.sequence];
            completion.ids.push(next.id);
            let overflows = generator.overflows(next.sequence);
            completion.is_out_of_range = overflows.any.is_some();
            completion.has_wrapped = overflows.wrapped.is_some();
            let is_full = next.last || completion.ids.len() >= prompts[next.sequence].max_tokens;
            let has_failed = completion.has_wrapped && !generation.allows_wraparound;
            if is_full || has_failed || eos.contains(&next.id) {
                generator.leave(next.sequence);
            } else {
                continuing.push(next.sequence);
            }
        }
    }
    Ok(completions)
}

/// Returns the model's end-of-sequence (EOS) tokens. If the model defines none, or one of its files
/// is missing, the list is empty and completions run to the token limit.
fn eos_tokens(host: &dyn Host, model: &ModelFolder) -> Result<Vec<u32>, Error> {
    let (eos, reason) = match ModelFiles::of(model).eos_tokens() {
        Ok(eos) => (
            eos.content,
            "the model's files define no end-of-sequence token".to_owned(),
        ),
        Err(error @ ModelFileError::Missing { .. }) => (Vec::new(), error.to_string()),
        Err(error) => return Err(error.into()),
    };
    if eos.is_empty() {
        host.note(&format!("completions will run to --max-tokens: {reason}"));
    }
    Ok(eos)
}
