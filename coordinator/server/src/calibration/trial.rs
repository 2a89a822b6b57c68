//! Runs a node's trial, and checks every step.

use std::sync::Arc;
use std::time::Duration;

use obelysk_net::engine::{GroupWork, Trial, Verdict, WorkKind};
use obelysk_net::error::TransportError;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::transport::quinn::{RecvStream, SendStream};
use obelysk_net::transport::{read_message, write_message};
use obelysk_wire::{MAX_TEXT_BYTES, Message, NodeHello, Trial as TrialMessage};

use super::results::{self, Calibration};
use super::retests::{self, Retest};
use crate::commands::{Command, GpuCommand};
use crate::replies::clip;
use crate::shared::Shared;

/// Timeout for one step. Other machines take milliseconds, so a machine this slow would delay jobs
/// instead of helping.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a whole calibration. Other nodes queue behind it, and wait only a limited time for
/// the coordinator's reply.
const CALIBRATION_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum number of cached calibration results, one per machine.
const MAX_CACHED_RESULTS: usize = 10_000;

/// The reason why a node is refused, and whether it may retry.
pub(crate) struct CalibrationFailure {
    pub(crate) reason: String,
    pub(crate) retry: bool,
    /// Whether the node ran a step and failed it, instead of being late.
    has_failed_step: bool,
}

impl CalibrationFailure {
    /// Creates a failure that says nothing about the node's results.
    const fn inconclusive(reason: String) -> Self {
        Self {
            reason,
            retry: true,
            has_failed_step: false,
        }
    }

    /// Creates the failure for a wrong result.
    const fn wrong(reason: String) -> Self {
        Self {
            reason,
            retry: false,
            has_failed_step: true,
        }
    }
}

/// Result of an exchange with a node. The outer error is a transport failure; the inner one is sent
/// to the node.
type Outcome<T> = Result<Result<T, CalibrationFailure>, TransportError>;

/// Awaits a step and returns early if the node failed it.
macro_rules! try_step {
    ($outcome:expr) => {
        match $outcome.await? {
            Ok(output) => output,
            Err(failed) => return Ok(Err(failed)),
        }
    };
}

/// Returns the recorded result of this process of a node, or else measures and records it. A node
/// with an open retest must pass that first.
pub(crate) async fn calibrate(
    shared: &Arc<Shared>,
    key: NodeKeyId,
    hello: &NodeHello,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Outcome<Option<Calibration>> {
    // A node whose quarantine is permanent is refused when it joins.
    if let Some(open) = retests::find(&shared.records, key).filter(|retest| !retest.has_passed)
        && shared
            .ledger
            .lock()
            .quarantined()
            .all(|(node, _)| node != key)
    {
        try_step!(retest(shared, key, open, hello, send, recv));
    }
    if let Some(calibration) = results::recorded(&shared.records, key, hello) {
        return Ok(Ok(Some(calibration)));
    }
    let outcome = measure(shared, key, hello, send, recv).await?;
    if let Ok(Some(calibration)) = outcome {
        results::record(&shared.records, &shared.admissions, key, hello, calibration);
    }
    Ok(outcome)
}

/// Runs the trial of a retest, which no earlier result and no claim of the node can replace.
async fn retest(
    shared: &Arc<Shared>,
    key: NodeKeyId,
    retest: Retest,
    hello: &NodeHello,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Outcome<()> {
    let Some(trial) = trial_for(shared, key, hello) else {
        let reason = "this node must pass a trial after its wrong result, but it or the coordinator \
                      lacks the calibration model; see their logs";
        return Ok(Err(CalibrationFailure::inconclusive(reason.to_owned())));
    };
    Ok(match run_trial(shared, key, trial, send, recv).await? {
        Ok(_) => {
            retests::record_pass(&shared.records, key, retest).await;
            Ok(())
        }
        Err(failure) if failure.has_failed_step => {
            let reason = format!(
                "it failed the test of its GPU after a wrong result: {}",
                failure.reason
            );
            // The node recognises a ban by its first word.
            let refusal = format!("quarantined: {reason}");
            let reason = clip(reason, MAX_TEXT_BYTES);
            let _ = shared
                .send_command(Command::Gpu(GpuCommand::RetestFailed { key, reason }))
                .await;
            Err(CalibrationFailure::wrong(refusal))
        }
        Err(failure) => Err(failure),
    })
}

/// Calibrates a node, or returns the cached result if it was calibrated with the same number of
/// cores. Returns `None` if calibration is skipped: the node lacks the calibration model or still
/// holds work.
async fn measure(
    shared: &Arc<Shared>,
    key: NodeKeyId,
    hello: &NodeHello,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Outcome<Option<Calibration>> {
    if let Some((_, cached)) = shared
        .calibrations
        .results()
        .get(&key)
        .filter(|(cores, _)| *cores == hello.cores)
    {
        return Ok(Ok(Some(*cached)));
    }
    let Some(trial) = trial_for(shared, key, hello).filter(|_| hello.held.is_empty()) else {
        return Ok(Ok(None));
    };
    let calibration = try_step!(run_trial(shared, key, trial, send, recv));
    let mut results = shared.calibrations.results();
    if results.len() >= MAX_CACHED_RESULTS {
        // Under an autoscaler, most of these machines have left for good.
        results.retain(|key, _| shared.admissions.is_current(*key));
    }
    if results.len() < MAX_CACHED_RESULTS || results.contains_key(&key) {
        results.insert(key, (hello.cores, calibration));
    }
    Ok(Ok(Some(calibration)))
}

/// Returns a new trial, if the node and the coordinator both have its model.
fn trial_for(shared: &Shared, key: NodeKeyId, hello: &NodeHello) -> Option<Trial> {
    // The trial varies with the node's random process id (`hello.identity`), its key and the time.
    let seed = u64::from_le_bytes(std::array::from_fn(|i| hello.identity[i] ^ key.0[i]))
        ^ obelysk_net::identity::unix_now();
    let trial = shared.checker.trial(seed)?;
    hello.models.contains(&trial.model).then_some(trial)
}

/// Runs a trial once it is the node's turn.
async fn run_trial(
    shared: &Arc<Shared>,
    key: NodeKeyId,
    trial: Trial,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> Outcome<Calibration> {
    let Some(_guard) = shared.calibrations.try_begin(key) else {
        let reason = "this node is already being calibrated over another connection; it will \
                      retry when that calibration ends";
        return Ok(Err(CalibrationFailure::inconclusive(reason.to_owned())));
    };
    // The semaphore is never closed.
    let _permit = shared.calibrations.permits.acquire().await;
    let mut run = CalibrationRun {
        shared,
        trial,
        send,
        recv,
        step_number: 0,
        core_us: [0; 4],
        peak_bytes: 0,
    };
    let Ok(outcome) = tokio::time::timeout(CALIBRATION_TIMEOUT, run.run()).await else {
        return Ok(Err(CalibrationFailure::inconclusive(format!(
            "calibration took more than {} s; this machine is too slow or overloaded",
            CALIBRATION_TIMEOUT.as_secs()
        ))));
    };
    Ok(outcome?.map(|()| Calibration {
        core_us: run.core_us,
        peak_bytes: run.peak_bytes,
    }))
}

struct CalibrationRun<'a> {
    shared: &'a Arc<Shared>,
    trial: Trial,
    send: &'a mut SendStream,
    recv: &'a mut RecvStream,
    step_number: u32,
    core_us: [u64; 4],
    peak_bytes: u64,
}

/// One step of the calibration job: the kind of work, its inputs, and the output that the checker
/// compares it with.
struct Step {
    kind: WorkKind,
    group: u32,
    inputs: Vec<Vec<u8>>,
    expected: Option<Vec<u8>>,
    public_input: Vec<u8>,
}

impl CalibrationRun<'_> {
    /// Runs the forward and commit steps of every group, derives the challenge from the
    /// commitments, and then runs the prove steps.
    async fn run(&mut self) -> Outcome<()> {
        let mut hidden_states: Vec<Vec<u8>> = Vec::new();
        let mut commits: Vec<Vec<u8>> = Vec::new();
        let inputs_of = |hidden_states: &[Vec<u8>], group: u32| -> Vec<Vec<u8>> {
            group
                .checked_sub(1)
                .and_then(|group| hidden_states.get(group as usize))
                .cloned()
                .into_iter()
                .collect()
        };
        for group in 0..self.trial.groups {
            let inputs = inputs_of(&hidden_states, group);
            let forward = Step {
                kind: WorkKind::Forward,
                group,
                inputs: inputs.clone(),
                expected: None,
                public_input: Vec::new(),
            };
            let output = try_step!(self.run_step(forward));
            let commit = Step {
                kind: WorkKind::Commit,
                group,
                inputs,
                expected: Some(output.clone()),
                public_input: Vec::new(),
            };
            commits.push(try_step!(self.run_step(commit)));
            hidden_states.push(output);
        }
        let public_input = match self.derive_challenge(commits).await {
            Ok(public_input) => public_input,
            Err(failure) => return Ok(Err(failure)),
        };
        for group in 0..self.trial.groups {
            let inputs = inputs_of(&hidden_states, group);
            let expected = hidden_states.get(group as usize).cloned();
            let prove = Step {
                kind: WorkKind::Prove,
                group,
                inputs,
                expected,
                public_input: public_input.clone(),
            };
            try_step!(self.run_step(prove));
        }
        Ok(Ok(()))
    }

    /// Sends one step to the node and checks the result.
    async fn run_step(&mut self, step: Step) -> Outcome<Vec<u8>> {
        self.step_number += 1;
        let Step {
            kind,
            group,
            inputs,
            expected,
            public_input,
        } = step;
        let number = self.step_number;
        let model = self.trial.model;
        let spec = self.trial.spec.clone();
        let message = TrialMessage {
            number,
            model,
            kind: kind.code(),
            group,
            spec: spec.clone(),
            extra: public_input.clone(),
            inputs: inputs.clone(),
        };
        write_message(self.send, &Message::Trial(message)).await?;
        let step_name = format!("calibration, {} of layer group {group}", kind.name());
        let Ok(reply) = tokio::time::timeout(STEP_TIMEOUT, read_message(self.recv)).await else {
            let reason = format!(
                "{step_name}: no answer within {} s; this machine is too slow or overloaded",
                STEP_TIMEOUT.as_secs()
            );
            return Ok(Err(CalibrationFailure::inconclusive(reason)));
        };
        let done = match reply? {
            Some(Message::TrialDone(done)) if done.number == number => done,
            Some(Message::TrialFailed(failure)) if failure.number == number => {
                return Ok(Err(CalibrationFailure {
                    reason: format!("{step_name} failed: {}", failure.reason),
                    retry: true,
                    has_failed_step: true,
                }));
            }
            Some(other) => {
                return Err(TransportError::Unexpected {
                    expected: "the answer to a trial",
                    got: other.id(),
                });
            }
            None => return Err(TransportError::Truncated("during calibration")),
        };
        let checker = self.shared.checker.clone();
        let check = move || {
            let inputs: Vec<&[u8]> = inputs.iter().chain(&expected).map(Vec::as_slice).collect();
            let verdict = match checker.job(&spec).ok().zip(GroupWork::from_kind(kind)) {
                Some((job, work)) => job.check(work, group, &inputs, &public_input, &done.output),
                None => Verdict::Reject("the coordinator cannot check this trial".to_owned()),
            };
            (verdict, done.output)
        };
        let panicked = |_| {
            (
                Verdict::Reject("the checker panicked".to_owned()),
                Vec::new(),
            )
        };
        let (verdict, output) = tokio::task::spawn_blocking(check)
            .await
            .unwrap_or_else(panicked);
        if let Verdict::Reject(cause) | Verdict::Dispute(cause) = verdict {
            let reason = format!(
                "{step_name} is wrong: {cause}; this machine computes incorrect results or runs a \
                 different build: test its memory and install the same release as the coordinator"
            );
            return Ok(Err(CalibrationFailure::wrong(reason)));
        }
        let kind_core_us = &mut self.core_us[kind as usize];
        *kind_core_us = kind_core_us.saturating_add(done.core_us);
        self.peak_bytes = self.peak_bytes.max(done.peak_bytes);
        Ok(Ok(output))
    }

    async fn derive_challenge(&self, commits: Vec<Vec<u8>>) -> Result<Vec<u8>, CalibrationFailure> {
        let checker = self.shared.checker.clone();
        let spec = self.trial.spec.clone();
        let work = move || {
            let commits: Vec<&[u8]> = commits.iter().map(Vec::as_slice).collect();
            checker
                .job(&spec)
                .and_then(|job| job.challenge(&commits))
                .map_err(|e| e.to_string())
        };
        tokio::task::spawn_blocking(work)
            .await
            .unwrap_or_else(|_| Err("the checker panicked".to_owned()))
            .map_err(|cause| CalibrationFailure::wrong(format!("calibration: {cause}")))
    }
}
