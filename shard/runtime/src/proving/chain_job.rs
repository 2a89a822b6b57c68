//! Runs one continued proof for the SDK, and refuses what cannot be proved. In this process, it finds or
//! restores the parent's state, and falls back from GPUs to the CPU.

use super::admission::admit_registered;
use super::chain::{self, Answer, Chain, LinkLimits, TextState, VerifiedChain};
use super::gpu_fault;
use super::job_bytes::JobSpec;
use super::local_prover::Prover;
use super::nodes::Nodes;
use super::prove::{DevicePlan, PhaseTime, ProofWithCost, Stopwatch, clear_products, on_devices};
use crate::error::{Error, RequestError};
use crate::host::Host;
use crate::inference::score::MeasuredBatch;
use crate::models::model_folder::ModelFolder;
use obelysk_cuda::Device as _;
use obelysk_model::infer::InferError;
use obelysk_protocol::circuit::{PublicInput, Sequence, lists};
use obelysk_protocol::verifier::Checkpoint;

/// A link may use a GPU's memory divided by this number. The rest is for weights and their tiles.
const GPU_MEMORY_DIVISOR: usize = 2;

/// An option that cannot be combined with a continued proof.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum Conflict {
    /// A job that outlives its client.
    #[error(
        "each link of a continued proof is a job that its client submits: remove --detach, or prove \
         the whole text without --continue and --continuable"
    )]
    Detach,
    /// Several sequences.
    #[error(
        "a continued proof has one prompt and its answer: give --prompt or --ids instead of \
         --batch, or remove --continue and --continuable"
    )]
    Batch,
    /// A hidden prompt or completion.
    #[error(
        "a continued proof shows its whole text: remove --hide, or prove the whole text without \
         --continue and --continuable"
    )]
    HiddenText,
    /// A proof for a contract.
    #[error(
        "a contract cannot verify continued proofs: remove --for, or prove the whole text without \
         --continue and --continuable"
    )]
    Contract,
    /// Another mode than the default.
    #[error("a continued proof has only the default mode: remove --mode")]
    Opening,
}

impl From<Conflict> for Error {
    fn from(conflict: Conflict) -> Self {
        RequestError::NotContinuable(conflict.to_string()).into()
    }
}

/// Checks that a proof of this model can be continued, and can start from `parent`.
///
/// # Errors
/// [`RequestError::NotContinuable`].
pub fn check(model: &ModelFolder, parent: Option<&Checkpoint>) -> Result<(), RequestError> {
    chain::require_continuable(&model.registered)?;
    match parent.map(Checkpoint::model_id) {
        Some(id) if *id != model.id => Err(RequestError::NotContinuable(format!(
            "the earlier proof is of model {}: give that model, or start again with --continuable",
            hex::encode(id)
        ))),
        _ => Ok(()),
    }
}

/// The checkpoint of a continued proof, and the numbers of rows that it inherited and proved.
#[derive(Clone, Debug)]
pub struct ChainSummary {
    /// The checkpoint from which a later proof can start.
    pub checkpoint: Checkpoint,
    /// The rows whose keys and values came from the parent.
    pub inherited_tokens: usize,
    /// The rows that were proved.
    pub new_tokens: usize,
    /// The number of links.
    pub links: usize,
    /// The reason why nothing was inherited, if nothing was.
    pub why_not_inherited: Option<&'static str>,
}

/// The states of a prover's last proof and of that proof's parent. The next step and a retry then need
/// no forward pass over their history.
#[derive(Default)]
pub struct RetainedStates(Vec<TextState>);

/// A continued proof that has passed every check, and has not started.
pub struct ChainJob {
    answer: Answer,
    /// The parent, unless nothing is inherited from it.
    parent: Option<Checkpoint>,
    why_not_inherited: Option<&'static str>,
    max_link_rows: Option<usize>,
}

impl ChainJob {
    /// Creates the job that proves this answer, in links of at most `max_link_rows` new rows.
    ///
    /// # Errors
    /// As [`check`] and [`Chain::plan`]; also fails for a batch.
    pub fn new(
        model: &ModelFolder,
        measured: &MeasuredBatch,
        parent: Option<&Checkpoint>,
        max_link_rows: Option<usize>,
    ) -> Result<Self, Error> {
        check(model, parent)?;
        let [sequence] = measured.tokens.sequences[..] else {
            return Err(Conflict::Batch.into());
        };
        let (prompt, completion) = measured.tokens.ids.split_at(sequence.prompt as usize);
        let lists = measured.lists.first().cloned().unwrap_or_default();
        let answer =
            Answer::new(prompt, completion, sequence.sampling, lists).ok_or(InferError::Empty)?;
        let why_not_inherited = match parent.map(|parent| parent.inheritable(prompt)) {
            None => Some("this is a first step"),
            Some(0) if prompt.len() == 1 => {
                Some("the prompt has one token, which is always proved")
            }
            Some(0) if model.registered.descriptor.is_hybrid() => Some(
                "a hybrid model continues only from two multiples of 64 tokens, near the ends of \
                 the earlier prompt and answer, and this prompt can use neither",
            ),
            Some(0) => Some("the prompt and the earlier text differ in their first token"),
            Some(_) => None,
        };
        let job = Self {
            answer,
            parent: parent.filter(|_| why_not_inherited.is_none()).cloned(),
            why_not_inherited,
            max_link_rows,
        };
        job.plan(model, chain::default_limits())?;
        Ok(job)
    }

    /// Returns the ids of the prompt and the completion.
    #[must_use]
    pub fn token_ids(&self) -> &[u32] {
        self.answer.ids()
    }

    /// Returns the whole text, as a proof of one sequence would state it.
    #[must_use]
    pub fn input(&self) -> PublicInput {
        PublicInput {
            ids: self.answer.ids().to_vec(),
            sequences: vec![self.answer.sequence()],
            output: lists::encode(std::slice::from_ref(self.answer.lists())),
        }
    }

    fn plan<'a>(
        &'a self,
        model: &'a ModelFolder,
        mut limits: LinkLimits,
    ) -> Result<Chain<'a>, RequestError> {
        limits.max_rows = self.max_link_rows.unwrap_or(limits.max_rows);
        Chain::plan(
            &model.registered,
            &self.answer,
            self.parent.as_ref(),
            limits,
        )
    }

    fn summarize(&self, chain: &Chain<'_>, proof: VerifiedChain) -> (ProofWithCost, ChainSummary) {
        let summary = ChainSummary {
            checkpoint: proof.checkpoint,
            inherited_tokens: chain.inherited_rows(),
            new_tokens: self.answer.rows() - chain.inherited_rows(),
            links: chain.links().len(),
            why_not_inherited: self.why_not_inherited,
        };
        (proof.proved, summary)
    }

    /// Proves each link as a job of `nodes`, and verifies the result.
    ///
    /// # Errors
    /// As [`Chain::plan`], [`Nodes::run`] and [`Chain::accept`].
    pub fn prove_on_nodes(
        &self,
        host: &dyn Host,
        model: &ModelFolder,
        nodes: &dyn Nodes,
        priority: u8,
    ) -> Result<(ProofWithCost, ChainSummary), Error> {
        let chain = self.plan(model, chain::node_limits(nodes.link_memory(model)?))?;
        let result = chain.run_jobs(|index, link| {
            host.start_link(index, chain.links().len());
            nodes.run(host, model, link, priority)
        })?;
        Ok(self.summarize(&chain, chain.accept(result)?))
    }

    /// Proves the answer in this process, verifies the result, and retains its state.
    ///
    /// # Errors
    /// As [`Chain::prove_in_process`]; also fails if the registration is too weak, or if the weights
    /// cannot be loaded or do not give the parent's checkpoint.
    pub fn prove(
        &self,
        host: &dyn Host,
        model: &ModelFolder,
        devices: DevicePlan,
        retained: &mut RetainedStates,
    ) -> Result<(ProofWithCost, ChainSummary), Error> {
        // A registration that is too weak for the shortest text is too weak for every link. On nodes,
        // the coordinator checks that.
        let shortest = JobSpec {
            model: model.id,
            mode: model.registered.default_mode() as u8,
            ids: vec![0, 0],
            sequences: vec![Sequence::greedy(1, 1)],
            permit: None,
        };
        admit_registered(&model.registered, &shortest)?;
        let chain = self.plan(model, limits_on(&devices))?;
        let parent_id = self.parent.as_ref().map(Checkpoint::id);
        let states = &mut retained.0;
        states.retain(|state| Some(state.checkpoint().id()) == parent_id);
        // A repeated step has its parent's checkpoint.
        states.truncate(1);
        let mut restoring = None;
        let prove = |prover: &dyn Prover| {
            if let Some(parent) = self.parent.as_ref().filter(|_| states.is_empty()) {
                let (state, time) = restore(host, prover, parent)?;
                states.push(state);
                restoring = Some(time);
            }
            let bar = host.bar(0, "proving");
            let progress = |phase: &'static str, _: usize, steps: usize| {
                bar.set_length(steps as u64);
                bar.set_message(phase);
                bar.inc(1);
            };
            let proved = chain.prove_in_process(prover, states.first(), &progress);
            bar.finish();
            clear_products(model);
            proved
        };
        let (proof, state) = on_devices(host, model, devices, gpu_fault::diagnose_link, prove)?;
        states.push(state);
        let (mut proved, summary) = self.summarize(&chain, proof);
        if let Some(time) = restoring {
            proved.seconds += time.seconds;
            proved.core_seconds += time.core_seconds.unwrap_or(0.0);
            proved.phases.insert(0, time);
        }
        Ok((proved, summary))
    }
}

/// Returns the limits under which a link fits both this process and the GPUs of a segment.
fn limits_on(devices: &DevicePlan) -> LinkLimits {
    let mut limits = chain::default_limits();
    if let Some(budget) = devices.gpus.iter().map(|gpu| gpu.facts().budget).min() {
        let bytes = budget / GPU_MEMORY_DIVISOR * devices.gpus_per_segment.max(1);
        limits.memory_bytes = limits.memory_bytes.min(bytes as u64);
    }
    limits
}

/// Computes a checkpoint's keys and values again, and returns them with the time that this took.
fn restore(
    host: &dyn Host,
    prover: &dyn Prover,
    checkpoint: &Checkpoint,
) -> Result<(TextState, PhaseTime), Error> {
    let stopwatch = Stopwatch::start();
    let spinner = host.spinner("reading the earlier text");
    let state = prover.restore_state(checkpoint);
    spinner.finish();
    Ok((state?, stopwatch.phase("restore")))
}
