//! Measures given completions, on the CPU or on a cluster. Also generates those that need top-k or
//! top-p, which only this machine's CPU does.

use super::generate::{Tokens, eos_tokens, open_weights};
use super::generation_devices::GenerationDevices;
use crate::cluster::credentials::block_on;
use crate::cluster::remote::{self, ClusterClient};
use crate::error::Error;
use crate::host::Host;
use crate::models::model_folder::ModelFolder;
use crate::text::prompts::Prompt;
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::score::{GivenCompletion, Measured, ScoreError, measure};
use obelysk_model::infer::products::Repeated;
use obelysk_model::{StoredModel, WeightSource};
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::lists::{self, SequenceLists, Truncation};
use obelysk_protocol::verifier::CompletionScore;

/// Completions with what was measured about each.
#[derive(Clone, Debug, Default)]
pub struct MeasuredBatch {
    /// The prompts and completions.
    pub tokens: Tokens,
    /// The lists that a proof states, one for each sequence.
    pub lists: Vec<SequenceLists>,
    /// The gaps and log-probabilities, one for each sequence.
    pub scores: Vec<CompletionScore>,
}

/// Fails unless proofs of this model may state gaps, log-probabilities, top-k and top-p.
pub fn require_lists(model: &ModelFolder) -> Result<(), Error> {
    Ok(lists::check_model(&model.registered).map_err(ScoreError::from)?)
}

fn open(host: &dyn Host, model: &ModelFolder) -> Result<StoredModel, Error> {
    let cpu = GenerationDevices::dedicated(Vec::new(), false);
    open_weights(host, model, remote::generation_cache_bytes(), &cpu)
}

/// Measures completions on a cluster, with a progress bar. An inner error concerns only its
/// completion.
pub fn measure_on_cluster(
    host: &dyn Host,
    model: &ModelFolder,
    given: &[GivenCompletion],
    remote: &ClusterClient,
) -> Result<Vec<Result<Measured, ScoreError>>, Error> {
    let tokens = given
        .iter()
        .map(|given| given.sequence().completion as usize);
    let bar = host.bar(tokens.sum(), "scoring");
    let outcome = block_on(remote.measure(&model.registered, given, &*bar));
    bar.finish();
    outcome?
}

/// Measures completions where [`remote::select_for_scoring`] puts the model. All of them are
/// checked first.
pub fn measure_all(
    host: &dyn Host,
    model: &ModelFolder,
    given: &[GivenCompletion],
    remote: Option<&ClusterClient>,
) -> Result<MeasuredBatch, Error> {
    let descriptor = &model.registered.descriptor;
    require_lists(model)?;
    given.iter().try_for_each(|given| given.check(descriptor))?;
    let remote = remote::select_for_scoring(remote, model)?;
    let results: Result<Vec<Measured>, ScoreError> = match remote {
        Some(remote) => measure_on_cluster(host, model, given, remote)?
            .into_iter()
            .collect(),
        None => {
            let weights: &dyn WeightSource = &open(host, model)?;
            let bar = host.bar(given.len(), "scoring");
            // Only this inference's products are in the cache.
            let source = Repeated::new(&weights);
            let measure = |given| measure(descriptor, &source, given).inspect(|_| bar.inc(1));
            let results = given.iter().map(measure).collect();
            bar.finish();
            results
        }
    };
    let mut batch = MeasuredBatch::default();
    for (given, measured) in given.iter().zip(results?) {
        batch.tokens.ids.extend(given.ids());
        batch.tokens.sequences.push(given.sequence());
        batch.lists.push(measured.lists);
        batch.scores.push(measured.score);
    }
    Ok(batch)
}

/// Samples a completion of each prompt with top-k and top-p.
pub fn complete_truncated(
    host: &dyn Host,
    model: &ModelFolder,
    prompts: &[Prompt],
    sampling: Option<Sampling>,
    truncation: Truncation,
    ignore_eos: bool,
) -> Result<Vec<GivenCompletion>, Error> {
    require_lists(model)?;
    let sampling = sampling.ok_or(ScoreError::GreedyTruncation)?;
    remote::require_local_weights(
        model,
        "a cluster does not sample with top-k or top-p, so remove them, or run this on a machine \
         that has the weights",
    )?;
    let eos = if ignore_eos {
        Vec::new()
    } else {
        eos_tokens(host, model)?
    };
    let weights: &dyn WeightSource = &open(host, model)?;
    let mut generator = BatchGenerator::new(&model.registered.descriptor)?;
    // A new generator numbers its sequences in the order in which they join.
    for prompt in prompts {
        generator.join_truncated(&prompt.ids, sampling, truncation)?;
    }
    let mut completions = vec![Vec::new(); prompts.len()];
    while !generator.is_empty() {
        for next in generator.step(weights)? {
            let completion = &mut completions[next.sequence];
            completion.push(next.id);
            let is_full = next.last || completion.len() >= prompts[next.sequence].max_tokens;
            if is_full || eos.contains(&next.id) {
                generator.leave(next.sequence);
            }
        }
    }
    let given = |(prompt, completion): (&Prompt, Vec<u32>)| {
        GivenCompletion::new(prompt.ids.clone(), completion)
            .sampled(Some(sampling))
            .truncated(Some(truncation))
    };
    Ok(prompts.iter().zip(completions).map(given).collect())
}
