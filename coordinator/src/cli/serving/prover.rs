//! Proves the answers of `obelysk serve`, either on local node processes or on a remote cluster. A
//! model with hidden weights (one whose registration has an `epoch`) also needs a permit, the
//! owner's authorisation for one proof. `ProveError::Away` marks a failure as retryable.

use crate::cli::cluster::local_cluster::{LocalCluster, permit, runtime, start_nodes};
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::job_progress::StepCounter;
use crate::cli::common::output::Out;
use obelysk_coordinator::{CoordinatorError, JobResult, Progress, Submitter, submit_remote_as};
use obelysk_endpoint::proofs::{Batch, ContinueError, ContinuedProof, ProveError, Prover};
use obelysk_endpoint::{Model, ServedModel};
use obelysk_node::engine::links::is_state_missing;
use obelysk_node::group_job::GroupJobSpec;
use obelysk_node::job_bytes::JobSpec;
use obelysk_node::job_bytes::items_per_kind;
use obelysk_node::service::Dialer;
use obelysk_node::service::supply::{FailureCause, failure_cause, link_memory};
use obelysk_node::{CoordinatorAddress, ModelFolder};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::Checkpoint;
use obelysk_protocol::wire::Event;
use obelysk_runtime::cluster::credentials::{Client, find_credential};
use obelysk_runtime::cluster::renewal;
use obelysk_runtime::earlier_formats::modes::JobMode;
use obelysk_runtime::inference::products;
use obelysk_runtime::proving::chain::{Answer, Chain, node_limits, require_continuable};
use std::collections::BTreeMap;
use std::sync::Arc;

/// Job priority. It is below the default, because no client is blocked on these proofs.
const PRIORITY: u8 = 3;

/// The percentage of a compressed proof's progress that its padded proof stands for.
const PADDED_PERCENT: u16 = 30;

/// The location at which proofs are computed.
pub enum ProvingLocation {
    /// On this many local node processes.
    Local(u32),
    /// On the cluster at this address, with an optional client credential.
    Remote(CoordinatorAddress, Option<Client>),
}

impl ProvingLocation {
    /// Returns the way to the cluster's leader, if a cluster proves.
    pub fn dialer(&self) -> Option<Dialer> {
        match self {
            Self::Local(_) => None,
            Self::Remote(address, client) => Some(dialer(address, client.as_ref())),
        }
    }

    /// Renews the credential for the cluster, if there is one, until the process ends.
    pub fn keep_credential_renewed(&self) {
        if let Self::Remote(address, Some(client)) = self
            && let Some(file) = &client.file
        {
            renewal::keep_renewed(file.clone(), address.clone());
        }
    }
}

/// Proves batches of answers, one at a time.
pub struct BatchProver {
    home: Home,
    location: Arc<ProvingLocation>,
    mode: u8,
    /// Maximum number of proofs in flight on a cluster, including this prover's.
    max_proving: u32,
    /// The local node processes, with the id of the model that they serve.
    cluster: Option<(Digest, LocalCluster)>,
    /// For each model with hidden weights: the last job that used a permit (unless it failed), and
    /// whether the cluster has returned its proof.
    last_permitted_job: BTreeMap<Digest, (JobSpec, bool)>,
}

impl BatchProver {
    /// Creates a prover for the given proof mode. Local processes start when the first batch
    /// arrives.
    pub fn new(home: Home, location: impl Into<Arc<ProvingLocation>>, mode: u8) -> Self {
        let location = location.into();
        Self {
            home,
            location,
            mode,
            max_proving: 1,
            cluster: None,
            last_permitted_job: BTreeMap::new(),
        }
    }

    /// Allows up to `max_proving` proofs in flight on a remote cluster. The limit stays at one for
    /// local processes, which one proof keeps busy, and with hidden weights, where no new permit is
    /// taken until the cluster has responded to the previous job.
    pub fn with_max_proving(self, max_proving: u32, models: &[ServedModel]) -> Self {
        let has_hidden_weights = models.iter().any(|model| model.registered.epoch.is_some());
        if has_hidden_weights || matches!(*self.location, ProvingLocation::Local(_)) {
            self
        } else {
            Self {
                max_proving,
                ..self
            }
        }
    }

    fn job_of(&self, model: &Model, batch: &Batch) -> JobSpec {
        JobSpec {
            model: model.id,
            mode: self.mode,
            ids: batch.ids.clone(),
            sequences: batch.sequences.clone(),
            permit: None,
        }
        .with_lists(&batch.lists())
    }

    /// Returns the local cluster for this model, starting it or replacing another model's if
    /// necessary.
    fn local_cluster(&mut self, model: &Model, nodes: u32) -> Result<&mut LocalCluster, Failure> {
        self.cluster
            .take_if(|(id, _)| *id != model.id)
            .into_iter()
            .for_each(|(_, other)| other.stop());
        let cluster = match self.cluster.take() {
            Some(cluster) => cluster,
            None => {
                let folder =
                    products::attach_for_server(ModelFolder::open_any(&model.about.folder)?);
                (
                    model.id,
                    start_nodes(&Out::silent(), &self.home, &folder, nodes, true)?,
                )
            }
        };
        Ok(&mut self.cluster.insert(cluster).1)
    }

    /// Proves with hidden weights. Each permit allows one proof, so no new permit is taken while
    /// the previous job is unresolved, or when the same proof is requested again (for example
    /// because it could not be written).
    fn prove_with_permit(
        &mut self,
        model: &Model,
        mut spec: JobSpec,
        on_progress: &dyn Fn(u8),
    ) -> Result<Vec<u8>, ProveError> {
        if let Some((previous_spec, has_proof)) = self.last_permitted_job.remove(&model.id)
            && (!has_proof || previous_spec.encode_without_permit() == spec.encode_without_permit())
        {
            let outcome = self.submit(model, &previous_spec, on_progress);
            if previous_spec.encode_without_permit() == spec.encode_without_permit()
                || matches!(outcome, Err(ProveError::Away(_)))
            {
                return outcome;
            }
        }
        let permit_result = ModelFolder::open_any(&model.about.folder)
            .map_err(Failure::from)
            .and_then(|folder| permit(&folder, &mut spec));
        permit_result.map_err(|failure| ProveError::Failed(failure.error.to_string()))?;
        self.submit(model, &spec, on_progress)
    }

    fn submit(
        &mut self,
        model: &Model,
        spec: &JobSpec,
        on_progress: &dyn Fn(u8),
    ) -> Result<Vec<u8>, ProveError> {
        let outcome = self.run_job(model, &spec.clone().into(), on_progress);
        if spec.permit.is_some() && !matches!(outcome, Err(ProveError::Failed(_))) {
            self.last_permitted_job
                .insert(model.id, (spec.clone(), outcome.is_ok()));
        }
        outcome.map(|result| result.proof)
    }

    fn run_job(
        &mut self,
        model: &Model,
        job: &GroupJobSpec,
        on_progress: &dyn Fn(u8),
    ) -> Result<JobResult, ProveError> {
        match &*self.location {
            &ProvingLocation::Local(nodes) => self.prove_locally(model, job, nodes, on_progress),
            ProvingLocation::Remote(address, client) => {
                let mut steps = StepCounter::default();
                let segments = items_per_kind(&model.about.registered, job.own.input().tokens());
                let on_event = |event: &Event| {
                    on_progress(steps.percent(segments, &event.phase, event.done, event.total))
                };
                prove_remotely(address, client.as_ref(), job, on_event)
            }
        }
    }

    fn prove_locally(
        &mut self,
        model: &Model,
        job: &GroupJobSpec,
        nodes: u32,
        on_progress: &dyn Fn(u8),
    ) -> Result<JobResult, ProveError> {
        // A shortage of processes or memory is temporary, so the error is retryable.
        let cluster = self.local_cluster(model, nodes).map_err(retryable)?;
        let mut steps = StepCounter::default();
        let on_event = |segments, event: &Progress| {
            on_progress(steps.percent(segments, event.phase, event.done, event.total))
        };
        let result = cluster.prove_job_with_progress(job, on_event);
        log_products();
        result.map_err(|error| {
            let reason = Failure::from(error).error.to_string();
            // After a failure, start the next proof with fresh processes. An evicted state is none.
            if !is_state_missing(&reason) {
                if let Some((_, cluster)) = self.cluster.take() {
                    cluster.stop();
                }
                clear_products(model);
            }
            ProveError::Failed(reason)
        })
    }

    /// Returns the memory of the nodes, to which links are cut.
    fn link_memory(&mut self, model: &Model) -> Result<u64, ContinueError> {
        match &*self.location {
            &ProvingLocation::Local(nodes) => {
                let cluster = self.local_cluster(model, nodes).map_err(retryable)?;
                let memory = cluster.link_memory(model.id);
                Ok(memory.map_err(|error| ProveError::Failed(error.to_string()))?)
            }
            ProvingLocation::Remote(address, client) => {
                let query =
                    async { link_memory(&mut dialer(address, client.as_ref()), model.id).await };
                let answer = runtime().map_err(retryable)?.block_on(query);
                let memory = answer.map_err(|error| ProveError::Away(error.to_string()))?;
                memory.map_err(ContinueError::Unsupported)
            }
        }
    }
}

fn retryable(failure: Failure) -> ProveError {
    ProveError::Away(failure.error.to_string())
}

impl Prover for BatchProver {
    fn prove(
        &mut self,
        model: &Model,
        batch: &Batch,
        on_progress: &dyn Fn(u8),
    ) -> Result<Vec<u8>, ProveError> {
        let spec = self.job_of(model, batch);
        match model.about.registered.epoch {
            Some(_) => self.prove_with_permit(
                model,
                JobSpec {
                    mode: JobMode::SERVED_HIDDEN.id(),
                    ..spec
                },
                on_progress,
            ),
            None => self.submit(model, &spec, on_progress),
        }
    }

    fn prove_compressed(
        &mut self,
        model: &Model,
        batch: &Batch,
        on_progress: &dyn Fn(u8),
    ) -> Result<Vec<u8>, ProveError> {
        let registered = &model.about.registered;
        let spec = JobSpec {
            mode: JobMode::choose(None, registered).id(),
            ..self.job_of(model, batch)
        };
        let spec = (spec.padded(registered)).map_err(|it| ProveError::Failed(it.to_string()))?;
        let report = |from: u16, to: u16, percent: u8| {
            on_progress((from + (to - from) * u16::from(percent) / 100) as u8);
        };
        let proof = self.submit(model, &spec, &|percent| report(0, PADDED_PERCENT, percent))?;
        let on_progress = |percent| report(PADDED_PERCENT, 100, percent);
        super::compressing::compress(&self.home, &self.location, registered, &proof, &on_progress)
    }

    fn concurrent(&self) -> Vec<Box<dyn Prover>> {
        let new_prover = |_| {
            Box::new(Self::new(
                self.home.clone(),
                self.location.clone(),
                self.mode,
            )) as Box<dyn Prover>
        };
        (1..self.max_proving).map(new_prover).collect()
    }

    fn check_continued(&self, model: &ServedModel) -> Result<(), String> {
        let decoder = require_continuable(&model.registered);
        decoder.map(drop).map_err(|error| error.to_string())
    }

    fn prove_continued(
        &mut self,
        model: &Model,
        answer: &Answer,
        parent: Option<&Checkpoint>,
        on_progress: &dyn Fn(u8),
    ) -> Result<ContinuedProof, ContinueError> {
        let limits = node_limits(self.link_memory(model)?);
        let chain = Chain::plan(&model.about.registered, answer, parent, limits)
            .map_err(|error| ContinueError::Unsupported(error.to_string()))?;
        let links = chain.links().len();
        let result = chain.run_jobs(|index, link| {
            let on_progress = |percent: u8| {
                on_progress(((100 * index + usize::from(percent)) / links) as u8);
            };
            self.run_job(model, link, &on_progress)
        })?;
        let verified = (chain.accept(result)).map_err(|it| ProveError::Failed(it.to_string()))?;
        Ok(ContinuedProof {
            proof: verified.proved.proof,
            checkpoint: verified.checkpoint,
        })
    }
}

/// Drops a model's cached matrix products. One that was damaged in memory would fail every attempt.
fn clear_products(model: &Model) {
    let folder = ModelFolder::open_any(&model.about.folder).ok();
    if let Some(cache) = folder.and_then(|it| products::attach_for_server(it).products()) {
        cache.clear();
    }
}

/// Logs how many columns of matrix products were multiplied and reused since the start.
fn log_products() {
    let usage = products::usage();
    let counts = || usage.columns.values();
    tracing::debug!(
        generated = counts().map(|it| it.generated).sum::<u64>(),
        multiplied = counts().map(|it| it.multiplied).sum::<u64>(),
        reused = counts().map(|it| it.reused).sum::<u64>(),
        spilled_bytes = usage.disk_bytes,
        "columns of matrix products"
    );
}

fn submitter(client: Option<&Client>) -> Submitter<'_> {
    Submitter {
        name: obelysk_coordinator_server::SERVE_CLIENT,
        identity: client.map(|client| &client.identity),
        others: client.map_or(&[], |client| &client.addresses),
        priority: PRIORITY,
    }
}

fn dialer(address: &CoordinatorAddress, client: Option<&Client>) -> Dialer {
    let file = client.and_then(|client| client.file.clone());
    submitter(client).dialer(address).with_credential_file(file)
}

fn prove_remotely(
    address: &CoordinatorAddress,
    client: Option<&Client>,
    spec: &GroupJobSpec,
    mut on_event: impl FnMut(&Event),
) -> Result<JobResult, ProveError> {
    let current = client.and_then(|client| client.reread(address));
    let submitter = submitter(current.as_ref().or(client));
    runtime().map_err(retryable)?.block_on(async {
        let mut job = None;
        let on_event = |event: &Event| {
            // An event about a lost connection names no job.
            job = job.or(Some(event.job).filter(|id| *id != [0; 32]));
            on_event(event);
        };
        match submit_remote_as(submitter, address, &spec.encode(), spec.own.model, on_event).await {
            Ok(result) => Ok(result),
            Err(CoordinatorError::Job(reason)) => {
                let mut dialer = submitter.dialer(address);
                let cause = match job {
                    Some(job) => failure_cause(&mut dialer, job).await.ok().flatten(),
                    None => None,
                };
                Err(job_error(reason, cause, spec.own.sequences.len()))
            }
            Err(error) => Err(ProveError::Away(error.to_string())),
        }
    })
}

/// Decides whether a failed job counts as a failed attempt at a proof of this many sequences.
/// `cause` is `None` if the coordinator does not provide it.
fn job_error(reason: String, cause: Option<FailureCause>, sequences: usize) -> ProveError {
    // The credential's other jobs will end. A refusal has no job, and so no cause but its text.
    if reason.contains("limit of jobs in progress") || reason.contains("jobs are in progress") {
        return ProveError::Away(reason);
    }
    match cause.unwrap_or_else(|| FailureCause::from_released_message(&reason)) {
        // After a failed attempt, a batch's answers are proved singly, and may then fit.
        FailureCause::TooLittleMemory if sequences > 1 => ProveError::Failed(reason),
        // A suitable node may still join.
        FailureCause::NoNodes | FailureCause::TooLittleMemory => {
            ProveError::Away(CoordinatorError::Job(reason).to_string())
        }
        _ => ProveError::Failed(reason),
    }
}

/// Returns the proving location that the arguments select.
pub fn proving_location(
    home: &Home,
    args: &super::args::EndpointArgs,
) -> Result<ProvingLocation, Failure> {
    let Some(address) = &args.coordinator else {
        return Ok(ProvingLocation::Local(args.nodes));
    };
    let address: CoordinatorAddress = address.parse()?;
    let client = find_credential(home, &address, args.client.as_deref())?;
    if args.client.is_some() && client.is_none() {
        return Err(Failure {
            code: Code::Input,
            error: anyhow::anyhow!("the file given with --client is not a client credential"),
        });
    }
    Ok(ProvingLocation::Remote(address, client))
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_coordinator_core::{JobFailure, Work};
    use obelysk_node::engine::WorkKind;

    #[test]
    fn a_batch_that_fits_no_node_is_split_and_a_single_answer_waits() {
        let counts = |failure: &JobFailure, sequences| {
            let typed = job_error(String::new(), Some(failure.cause()), sequences);
            let released = job_error(failure.to_string(), None, sequences);
            let [typed, released] = [typed, released].map(|it| matches!(it, ProveError::Failed(_)));
            assert_eq!(typed, released);
            typed
        };
        let too_large = JobFailure::TooLarge {
            waited_ms: 1,
            work: Work {
                kind: WorkKind::Forward,
                segment: 0,
            },
            needed: 2 << 30,
            most: 1 << 30,
        };
        assert!(counts(&too_large, 2));
        assert!(!counts(&too_large, 1));
        assert!(!counts(&JobFailure::NoNodes { waited_ms: 1 }, 2));
        assert!(counts(&JobFailure::Cancelled, 1));
        let refusal = "this credential is at its limit of jobs in progress (4); submit again";
        let error = job_error(refusal.to_owned(), None, 1);
        assert!(matches!(error, ProveError::Away(_)));
    }
}
