//! Proves a job in this process: loads the weights, finds or restores a parent's state, and falls back from
//! GPUs to the CPU.

use super::admission::admit_registered;
use super::chain::{LinkLimits, TextState, default_limits};
use super::cost::{PhaseTime, Stopwatch};
use super::executor::ProvedJob;
use super::job::Job;
use super::job_bytes::JobSpec;
use super::local_prover::{self, Prover};
use super::{caches, gpu_fault};
use crate::error::{Error, ProofFault};
use crate::host::Host;
use crate::models::model_folder::ModelFolder;
use obelysk_cuda::gpu::Gpu;
use obelysk_cuda::{Device as _, DeviceError, attempt};
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::verifier::Checkpoint;
use std::ops::Range;
use std::time::Instant;

/// A link may use a GPU's memory divided by this number. The rest is for weights and their tiles.
const GPU_MEMORY_DIVISOR: usize = 2;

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

impl DevicePlan {
    /// Returns the limits under which a link fits both this process and the GPUs of a segment.
    pub(super) fn link_limits(&self) -> LinkLimits {
        let mut limits = default_limits();
        if let Some(budget) = self.gpus.iter().map(|gpu| gpu.facts().budget).min() {
            let bytes = budget / GPU_MEMORY_DIVISOR * self.gpus_per_segment.max(1);
            limits.memory_bytes = limits.memory_bytes.min(bytes as u64);
        }
        limits
    }
}

/// The states of a prover's last proof and of that proof's parent. The next step and a retry then need
/// no forward pass over their history.
#[derive(Default)]
pub struct RetainedStates(pub Vec<TextState>);

impl RetainedStates {
    /// Leaves only the parent's state. If that is missing, computes it again, and returns the time that this
    /// took.
    fn start_from(
        &mut self,
        host: &dyn Host,
        prover: &dyn Prover,
        parent: Option<&Checkpoint>,
    ) -> Result<Option<PhaseTime>, Error> {
        self.retain_only(parent);
        let Some(parent) = parent.filter(|_| self.0.is_empty()) else {
            return Ok(None);
        };
        let stopwatch = Stopwatch::start();
        let spinner = host.spinner("reading the earlier text");
        let state = prover.restore_state(parent);
        spinner.finish();
        self.0.push(state?);
        Ok(Some(stopwatch.phase("restore")))
    }

    fn retain_only(&mut self, parent: Option<&Checkpoint>) {
        let parent_id = parent.map(Checkpoint::id);
        (self.0).retain(|state| Some(state.checkpoint().id()) == parent_id);
        // A repeated step has its parent's checkpoint.
        self.0.truncate(1);
    }
}

/// Loads the weights onto the devices, and proves a job there. If GPUs fail, the CPU may repeat the work.
pub(super) fn prove(
    host: &dyn Host,
    model: &ModelFolder,
    job: &Job,
    links: &[Range<usize>],
    devices: DevicePlan,
    states: &mut RetainedStates,
) -> Result<ProvedJob, Error> {
    if let Some(chain) = job.chain() {
        // A registration that is too weak for the shortest text is too weak for every link. On nodes,
        // the coordinator checks that.
        let sequences = vec![Sequence::greedy(1, 1)];
        let shortest = JobSpec::new(model.id, job.mode().id(), vec![0, 0], sequences);
        admit_registered(&model.registered, &shortest)?;
        // Other states would take memory from the weights.
        states.retain_only(chain.parent());
    }
    let mut prove_on = |gpus: Vec<Gpu>, gpus_per_segment: usize| {
        let spinner = host.spinner("loading weights");
        let prover = local_prover::load_split(model, gpus, gpus_per_segment);
        spinner.finish();
        prove_with(host, model, job, links, &*prover?, states)
    };
    if devices.gpus.is_empty() {
        caches::before_proof(host, model);
        return prove_on(Vec::new(), 1);
    }
    let mut names: Vec<String> = devices.gpus.iter().map(|gpu| gpu.facts().name).collect();
    names.dedup();
    // A chain's tokens were generated or measured before, so the GPU is the suspect. If they are at fault
    // after all, the CPU rejects them when it takes over.
    let run_on_cpu = || match job.chain() {
        Some(_) => Ok(()),
        None => gpu_fault::forward_on_cpu(model, job.spec()),
    };
    let on_gpus = attempt(|| {
        prove_on(devices.gpus, devices.gpus_per_segment)
            .map_err(|error| gpu_fault::diagnose(error, &names.join(" or "), run_on_cpu))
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

/// Proves a job with a prover that has loaded the model, and verifies the proof. `links` are the rows into
/// which a chain was cut.
///
/// # Errors
/// [`Error::Prove`] if the tokens are not the model's or proving fails, and [`Error::FaultyProof`] if the
/// proof is invalid, or states something else.
pub fn prove_with(
    host: &dyn Host,
    model: &ModelFolder,
    job: &Job,
    links: &[Range<usize>],
    prover: &dyn Prover,
    states: &mut RetainedStates,
) -> Result<ProvedJob, Error> {
    let stopwatch = Stopwatch::start();
    let mut restoring = None;
    let mut inputs = vec![job.spec().input()];
    if let Some(chain) = job.chain() {
        restoring = states.start_from(host, prover, chain.parent())?;
        inputs = Vec::from_iter(links.iter().map(|rows| chain.answer().link(rows.clone()).0));
    }
    // Each segment of each statement is committed, and then proved.
    let segments = inputs
        .iter()
        .map(|it| model.registered.segments(it).count());
    let bar = host.bar(2 * segments.sum::<usize>(), "proving");
    let progress = |phase: &'static str, _: usize, _: usize| {
        bar.set_message(phase);
        bar.inc(1);
    };
    let outcome = match job.chain() {
        Some(chain) => prover
            .prove_chain(chain.answer(), states.0.first(), links, &progress)
            .map(|proved| (proved.proof, proved.phases, Some(proved.state))),
        None => prover
            .prove(job.spec(), &progress)
            .map(|(proof, phases)| (proof.write(), phases, None)),
    };
    bar.finish();
    clear_products(model);
    let (proof, mut phases, state) = outcome?;

    let verify_started = Instant::now();
    let chain = job
        .verify(model, links, &proof)
        .map_err(Error::FaultyProof)?;
    // The next proof starts from the prover's state, so that must be the one that was verified.
    if chain.as_ref().map(|it| it.checkpoint.id()) != state.as_ref().map(|it| it.checkpoint().id())
    {
        return Err(Error::FaultyProof(ProofFault::OtherInput));
    }
    states.0.extend(state);
    phases.0.push(("verify", verify_started.elapsed()));
    Ok(ProvedJob {
        proof,
        cost: stopwatch.cost(restoring, phases),
        chain,
        id: None,
    })
}

/// Drops the products that generation retained for a proof that has now ended.
fn clear_products(model: &ModelFolder) {
    if let Some(products) = model.products() {
        tracing::debug!(
            hits = products.hits(),
            misses = products.misses(),
            "reused generation's products"
        );
        products.clear();
    }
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
