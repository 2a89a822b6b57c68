//! Prepares proof jobs, proves them in this process, and checks every proof against its job before
//! it is returned.
//!
//! A registration with hidden weights (one that has an `epoch`) allows only a limited number of
//! proofs. Each of its jobs is counted and carries a permit, the owner's authorisation for one
//! proof.

use super::admission::admit_registered;
use super::job_bytes::JobSpec;
use super::local_prover::{self, Prover};
use super::{caches, gpu_fault, hidden};
use crate::error::{ClusterError, Error, ProofFault, RequestError};
use crate::host::Host;
use crate::inference::generate::Tokens;
use crate::models::model_files::ModelFiles;
use crate::models::model_folder::ModelFolder;
use crate::text::prompts::check_text_size;
use crate::ungrouped::modes::JobMode;
use obelysk_cuda::gpu::Gpu;
use obelysk_cuda::{Device as _, DeviceError, attempt};
use obelysk_model::import::ImportError;
use obelysk_model::import::TextTokenizer;
use obelysk_model::infer::InferError;
use obelysk_net::engine::CheckError;
use obelysk_net::submit::JobResult;
use obelysk_net::usage;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::circuit::padded::unpadded;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::text::{HiddenParts, TextOpening};
use obelysk_protocol::verifier::{self, CompletionScore, Verdict, VerifyOptions};
use obelysk_shard::local::Phases;
use serde::Serialize;
use std::time::{Duration, Instant};

pub use crate::ungrouped::modes::{check_nodes_can_prove, check_provable_on_nodes};

/// The duration of one phase.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct PhaseTime {
    /// Name of the phase.
    pub name: String,
    /// Wall-clock time. The phases of a cluster overlap.
    pub seconds: f64,
    /// CPU time over all nodes, if it is known per phase.
    pub core_seconds: Option<f64>,
}

/// A proof and its cost.
#[derive(Clone, Debug)]
pub struct ProofWithCost {
    /// The bytes of the verified proof.
    pub proof: Vec<u8>,
    /// Wall-clock time from a loaded model or running nodes to the verified proof.
    pub seconds: f64,
    /// CPU time of this process and all nodes.
    pub core_seconds: f64,
    /// Largest resident memory of any one process.
    pub peak_memory_bytes: u64,
    /// Number of nodes that contributed, or 0 for a proof made in this process.
    pub nodes: usize,
    /// Time per phase.
    pub phases: Vec<PhaseTime>,
}

impl From<JobResult> for ProofWithCost {
    fn from(result: JobResult) -> Self {
        let (totals, phases): (Vec<_>, Vec<_>) = result
            .phases
            .into_iter()
            .partition(|phase| phase.name == "total");
        let phases = phases.into_iter().map(|phase| PhaseTime {
            name: phase.name,
            seconds: phase.wall_s,
            core_seconds: (phase.core_s > 0.0).then_some(phase.core_s),
        });
        Self {
            proof: result.proof,
            seconds: totals.first().map_or(0.0, |total| total.wall_s),
            core_seconds: totals.first().map_or(0.0, |total| total.core_s),
            peak_memory_bytes: result.peak_memory_bytes.max(usage::peak_memory_bytes()),
            nodes: result.nodes.len(),
            phases: phases.collect(),
        }
    }
}

/// A valid job that has not yet been counted against the proof limit of hidden weights.
pub struct PendingJob {
    spec: JobSpec,
    hidden_text: Option<TextOpening>,
}

impl PendingJob {
    /// Creates the job that proves these tokens with the token lists of each sequence, and checks
    /// that it can be proved.
    pub fn new(
        model: &ModelFolder,
        tokens: Tokens,
        lists: &[SequenceLists],
        mode: JobMode,
        hidden_parts: Option<HiddenParts>,
    ) -> Result<Self, Error> {
        let mut spec = JobSpec {
            model: model.id,
            mode: mode.id(),
            ids: tokens.ids,
            sequences: tokens.sequences,
            permit: None,
        };
        let hidden_text = hidden_parts
            .map(|parts| hidden::hide(&mut spec, parts))
            .transpose()?;
        let spec = spec.with_lists(lists);
        admit_registered(&model.registered, &spec)?;
        Ok(Self { spec, hidden_text })
    }

    /// Makes this the job of the [padded statement](JobSpec::padded).
    pub fn padded(self, model: &ModelFolder) -> Result<Self, Error> {
        let spec = self.spec.padded(&model.registered)?;
        admit_registered(&model.registered, &spec)?;
        Ok(Self { spec, ..self })
    }

    /// Returns the specification, without a permit.
    pub fn spec(&self) -> &JobSpec {
        &self.spec
    }

    /// Counts the proof if the weights are hidden, and returns the complete specification.
    pub fn into_permitted_spec(mut self, model: &ModelFolder) -> Result<JobSpec, Error> {
        attach_permit(model, &mut self.spec, self.hidden_text)?;
        Ok(self.spec)
    }
}

/// Counts a proof with hidden weights, and adds its permit to the job. Other models need no permit.
pub(crate) fn attach_permit(
    model: &ModelFolder,
    spec: &mut JobSpec,
    hidden_text: Option<TextOpening>,
) -> Result<(), Error> {
    if model.registered.has_hidden_weights() {
        spec.permit = Some(hidden::permit(model, spec, hidden_text)?);
    }
    Ok(())
}

/// Refuses options under which a proof would reveal the hidden text or weights. Call this before a
/// proof is counted.
pub fn check_hiding(
    model: &ModelFolder,
    hidden_parts: Option<HiddenParts>,
    is_sampled: bool,
) -> Result<(), RequestError> {
    let has_hidden_weights = model.registered.has_hidden_weights();
    match hidden_parts {
        Some(_) if !has_hidden_weights => Err(RequestError::HideWithPublicWeights),
        Some(HiddenParts { prompt: true, .. }) if is_sampled => {
            Err(RequestError::HideSampledPrompt)
        }
        _ => Ok(()),
    }
}

/// Loads an encoder's tokenizer, and refuses texts that are too large to tokenise.
fn tokenizer_for(model: &ModelFolder, texts: &[&str]) -> Result<TextTokenizer, Error> {
    let tokenizer = ModelFiles::of(model)
        .tokenizer()
        .map_err(RequestError::NoTokenizer)?;
    let context = model.registered.descriptor.positions() as usize;
    for text in texts {
        check_text_size(&tokenizer, text, context)?;
    }
    Ok(tokenizer)
}

/// Tokenises an encoder's input with the model's own tokenizer.
pub fn encode_text(model: &ModelFolder, text: &str) -> Result<Vec<u32>, Error> {
    let ids = tokenizer_for(model, &[text])?.encode(text)?;
    check_length(model, &ids)?;
    Ok(ids)
}

/// Tokenises a classifier's pair of texts with the model's own tokenizer.
pub fn encode_pair(model: &ModelFolder, text: &str, text_pair: &str) -> Result<Vec<u32>, Error> {
    if !model.registered.descriptor.is_classifier() {
        return Err(RequestError::NotAClassifier.into());
    }
    Ok(tokenizer_for(model, &[text, text_pair])?.encode_pair(text, text_pair)?)
}

/// Checks an encoder's input against the model's vocabulary and length limits.
pub fn check_encoder_input(model: &ModelFolder, ids: &[u32]) -> Result<(), Error> {
    let descriptor = &model.registered.descriptor;
    let max = descriptor.max_tokens().min(descriptor.positions() as usize);
    let vocab = descriptor.vocab();
    if ids.is_empty() {
        return Err(InferError::Empty.into());
    }
    if ids.len() > max {
        return Err(InferError::TooLong {
            tokens: ids.len(),
            max,
        }
        .into());
    }
    if let Some((position, &id)) = ids
        .iter()
        .enumerate()
        .find(|&(_, &id)| !descriptor.accepts_id(id))
    {
        return Err(InferError::Vocabulary {
            id,
            position,
            vocab,
        }
        .into());
    }
    check_length(model, ids)
}

/// Enforces an encoder's `max_seq_length`. Verification does not, so that existing proofs of longer
/// texts stay valid.
fn check_length(model: &ModelFolder, ids: &[u32]) -> Result<(), Error> {
    match ModelFiles::of(model).sentence_settings()?.content.longest {
        Some(longest) if ids.len() > longest => Err(ImportError::TooLong {
            tokens: ids.len(),
            longest,
        }
        .into()),
        _ => Ok(()),
    }
}

/// The devices that prove in this process. The default is the CPU.
#[derive(Default)]
pub struct DevicePlan {
    /// The GPUs, or none for the CPU.
    pub gpus: Vec<Gpu>,
    /// Minimum number of GPUs that share a segment.
    pub gpus_per_segment: usize,
    /// Whether a GPU failure is an error, instead of a reason to prove on the CPU.
    pub gpu_only: bool,
}

/// Proves a job in this process, and verifies the result.
pub fn prove_in_process(
    host: &dyn Host,
    model: &ModelFolder,
    spec: &JobSpec,
    devices: DevicePlan,
) -> Result<ProofWithCost, Error> {
    let mode = JobMode::from_id(spec.mode)
        .ok_or_else(|| CheckError::Spec(format!("there is no mode {}", spec.mode)))?;
    let diagnose = |error: Error, gpus: &str| {
        gpu_fault::diagnose(error, gpus, || gpu_fault::forward_on_cpu(model, spec))
    };
    on_devices(host, model, devices, diagnose, |prover| {
        prove_with(host, model, spec, mode, prover)
    })
}

/// Loads the weights onto the devices, and calls `prove`. If GPUs fail, `diagnose` gets the error and
/// their names, and the CPU may repeat the call.
pub(super) fn on_devices<T>(
    host: &dyn Host,
    model: &ModelFolder,
    devices: DevicePlan,
    diagnose: impl FnOnce(Error, &str) -> Error,
    mut prove: impl FnMut(&dyn Prover) -> Result<T, Error>,
) -> Result<T, Error> {
    let mut prove_on = |gpus: Vec<Gpu>, gpus_per_segment: usize| -> Result<T, Error> {
        let spinner = host.spinner("loading weights");
        let prover = local_prover::load_split(model, gpus, gpus_per_segment);
        spinner.finish();
        prove(&*prover?)
    };
    if devices.gpus.is_empty() {
        caches::before_proof(host, model);
        return prove_on(Vec::new(), 1);
    }
    let mut names: Vec<String> = devices.gpus.iter().map(|gpu| gpu.facts().name).collect();
    names.dedup();
    let on_gpus = attempt(|| {
        prove_on(devices.gpus, devices.gpus_per_segment)
            .map_err(|error| diagnose(error, &names.join(" or ")))
    });
    or_fall_back(on_gpus, devices.gpu_only, |error| {
        host.note(&match error {
            Error::GpuFailed(DeviceError::Int8Decoder) => {
                "int8 decoders are proved on the CPU; to use the GPU, register the model with \
                 --weights int16"
                    .to_owned()
            }
            _ => format!("the GPU failed, proving on the CPU: {error}"),
        });
        prove_on(Vec::new(), 1)
    })
}

/// Returns the GPUs' result, or else that of `fallback`. Any error leads to the fallback, unless
/// it rejects the input, which the CPU has then already confirmed.
fn or_fall_back<T>(
    on_gpus: Result<Result<T, Error>, DeviceError>,
    gpu_only: bool,
    fallback: impl FnOnce(Error) -> Result<T, Error>,
) -> Result<T, Error> {
    match on_gpus.unwrap_or_else(|error| Err(Error::GpuFailed(error))) {
        Err(error) if !gpu_only && !gpu_fault::rejects_input(&error) => fallback(error),
        result => result,
    }
}

/// Proves and verifies the job.
fn prove_with(
    host: &dyn Host,
    model: &ModelFolder,
    spec: &JobSpec,
    mode: JobMode,
    prover: &dyn Prover,
) -> Result<ProofWithCost, Error> {
    let stopwatch = Stopwatch::start();
    let bar = host.bar(
        2 * model.registered.segments(&spec.input()).count(),
        "proving",
    );
    let outcome = prover.prove_job(spec, mode.into(), &|phase, _, _| {
        bar.set_message(phase);
        bar.inc(1);
    });
    bar.finish();
    clear_products(model);
    let (proof, phases) = outcome?;
    let check = |proof: &[u8]| check_proof(model, spec, proof);
    let (proved, ()) = stopwatch.verify(proof.write(), phases, check)?;
    Ok(proved)
}

/// Drops the products that generation retained for a proof that has now ended.
pub(super) fn clear_products(model: &ModelFolder) {
    if let Some(products) = model.products() {
        tracing::debug!(
            hits = products.hits(),
            misses = products.misses(),
            "reused generation's products"
        );
        products.clear();
    }
}

/// Measures the cost of a proof in this process.
pub(super) struct Stopwatch {
    started: Instant,
    cpu_before: Duration,
}

impl Stopwatch {
    pub(super) fn start() -> Self {
        Self {
            started: Instant::now(),
            cpu_before: usage::cpu_time(),
        }
    }

    /// Returns the time so far, as that of one phase.
    pub(super) fn phase(self, name: &str) -> PhaseTime {
        PhaseTime {
            name: name.to_owned(),
            seconds: self.started.elapsed().as_secs_f64(),
            core_seconds: Some((usage::cpu_time() - self.cpu_before).as_secs_f64()),
        }
    }

    /// Checks the proof as its last phase. Returns it with its cost, and the result of the check.
    pub(super) fn verify<T>(
        self,
        proof: Vec<u8>,
        phases: Phases,
        check: impl FnOnce(&[u8]) -> Result<T, ProofFault>,
    ) -> Result<(ProofWithCost, T), Error> {
        let verify_started = Instant::now();
        let checked = check(&proof).map_err(Error::FaultyProof)?;
        let phases = phases
            .0
            .into_iter()
            .chain([("verify", verify_started.elapsed())])
            .map(|(name, time)| PhaseTime {
                name: name.into(),
                seconds: time.as_secs_f64(),
                core_seconds: None,
            });
        let proved = ProofWithCost {
            proof,
            seconds: self.started.elapsed().as_secs_f64(),
            core_seconds: (usage::cpu_time() - self.cpu_before).as_secs_f64(),
            peak_memory_bytes: usage::peak_memory_bytes(),
            nodes: 0,
            phases: phases.collect(),
        };
        Ok((proved, checked))
    }
}

/// Accepts a cluster's result only if its proof verifies and is for this job.
pub fn accept_from_cluster(
    model: &ModelFolder,
    spec: &JobSpec,
    result: JobResult,
) -> Result<ProofWithCost, Error> {
    check_proof(model, spec, &result.proof).map_err(ClusterError::FaultyProof)?;
    Ok(result.into())
}

/// Verifies a proof and compares it with its job, including the tokens that it hides.
fn check_proof(model: &ModelFolder, spec: &JobSpec, proof: &[u8]) -> Result<(), ProofFault> {
    let options = own_proof_options().opening(spec.text().cloned());
    let verdict = verifier::verify(&model.registered, proof, &options)?;
    let input = match spec.text() {
        Some(opening) => opening.fill(&model.registered, &spec.input())?,
        None => spec.input(),
    };
    let input = unpadded(&input).map_err(|_| ProofFault::OtherInput)?;
    let scores = CompletionScore::claimed(&model.registered.descriptor, &input).ok();
    if is_for_statement(&model.id, &verdict, &input.ids, &input.sequences, scores) {
        Ok(())
    } else {
        Err(ProofFault::OtherInput)
    }
}

/// Returns options that accept any statement. Use them with [`is_for_statement`].
pub(super) fn own_proof_options() -> VerifyOptions {
    VerifyOptions::any_statement()
        .any_masks(true)
        .any_decoding(true)
}

/// Returns whether a verdict has exactly this statement. The scores hold decodings and masks.
pub(super) fn is_for_statement(
    model_id: &Digest,
    verdict: &Verdict,
    ids: &[u32],
    sequences: &[Sequence],
    scores: Option<Vec<CompletionScore>>,
) -> bool {
    let accepted = verdict.accepted();
    verdict.model_id() == model_id
        && scores.is_some_and(|scores| scores == verdict.scores())
        && accepted.ids == ids
        && accepted.sequences == sequences
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cpu_takes_over_from_a_gpu_that_fails_or_miscomputes() {
        let out_of_memory = DeviceError::Exhausted {
            at: "upload".to_owned(),
            reason: String::new(),
        };
        let device_failure = DeviceError::Failed {
            at: "upload".to_owned(),
            reason: String::new(),
        };
        let invalid_proof = || Ok(Err(Error::FaultyProof(ProofFault::OtherInput)));
        let gpu_only =
            |on_gpus| or_fall_back::<u8>(on_gpus, true, |_| panic!("only the GPU may be used"));
        assert!(matches!(gpu_only(Ok(Ok(1))), Ok(1)));
        assert!(
            matches!(gpu_only(Err(out_of_memory.clone())), Err(Error::GpuFailed(e)) if e.is_full())
        );
        assert!(
            matches!(gpu_only(Err(device_failure.clone())), Err(Error::GpuFailed(e)) if !e.is_full())
        );
        assert!(matches!(
            gpu_only(invalid_proof()),
            Err(Error::FaultyProof(_))
        ));
        for on_gpus in [Err(out_of_memory), Err(device_failure), invalid_proof()] {
            assert!(matches!(or_fall_back(on_gpus, false, |_| Ok(2)), Ok(2)));
        }
    }
}
