//! Runs the calibration trials that precede the coordinator's welcome: small jobs that test whether
//! this machine computes correctly, and how fast. They run on the same device as regular work.
//!
//! A coordinator calibrates a process once. It asks for another trial after a wrong result from a
//! GPU, so a GPU node that has worked tests its GPU first.

use obelysk_wire::{Message, Trial, TrialDone, TrialFailed, WorkKind};

use super::device::{DeviceEvent, Task};
use super::{NodeState, Outcome, truncate_text};
use crate::stages::StageNode;
use obelysk_net::engine::{EngineError, WorkRequest};
use obelysk_net::error::TransportError;

/// Trials use epochs (the ids of work on the device) from this value upwards. The epochs of regular
/// leases are all below it.
const FIRST_TRIAL_EPOCH: u64 = u64::MAX / 2;

/// Returns the reply to one step of a trial. Fails if the node should connect again instead.
pub(super) async fn answer_trial(
    node: &mut NodeState,
    trial: Trial,
) -> Result<Message, TransportError> {
    if node.reported_gpu.is_some() {
        match retest_gpu(node).await {
            Ok(()) => node.reported_gpu = None,
            Err(error @ EngineError::Resources(_)) => {
                return Err(TransportError::Lost(format!(
                    "the GPU cannot be tested yet: {error}"
                )));
            }
            Err(error) => return Ok(trial_failure(trial.number, &error.to_string())),
        }
    }
    Ok(run_trial(node, trial).await)
}

/// Stops the node's work, drops all that it has on its GPU, and tests the GPU.
async fn retest_gpu(node: &mut NodeState) -> Result<(), EngineError> {
    tracing::warn!("dropping the GPU's weights and caches, and testing it again");
    while let Some(&epoch) = node.running.keys().next() {
        node.device.cancel(epoch);
        match node.device.events.recv().await {
            Some(DeviceEvent::Finished { epoch, outcome }) if epoch < FIRST_TRIAL_EPOCH => {
                node.record_outcome(Outcome::new(epoch, outcome));
            }
            Some(_) => {}
            None => break,
        }
    }
    // The wrong value may be in generation's weights, from which the prover gathers its own.
    node.stages.iter().for_each(StageNode::drop_gpu_weights);
    let engine = node.engine.clone();
    tokio::task::spawn_blocking(move || engine.retest_gpu())
        .await
        .unwrap_or_else(|_| Err(EngineError::Internal("the GPU's test panicked".to_owned())))
}

fn trial_failure(number: u32, reason: &str) -> Message {
    Message::TrialFailed(TrialFailed {
        number,
        reason: truncate_text(reason),
    })
}

/// Runs one step of a trial on the device like any work item, and returns the reply.
async fn run_trial(node: &mut NodeState, trial: Trial) -> Message {
    let number = trial.number;
    let failure_reply = |reason: &str| trial_failure(number, reason);
    let Some(kind) = WorkKind::from_code(trial.kind) else {
        return failure_reply("an unknown kind of work");
    };
    let Trial {
        model,
        group,
        spec,
        extra,
        inputs,
        ..
    } = trial;
    let request = WorkRequest {
        job: [0; 32],
        model,
        kind,
        group,
        spec,
        extra,
    };
    node.trial_count += 1;
    let epoch = FIRST_TRIAL_EPOCH + node.trial_count;
    if !node.device.submit(Task {
        epoch,
        request,
        inputs,
        pinned_segments: Vec::new(),
    }) {
        return failure_reply("the device still has work");
    }
    loop {
        match node.device.events.recv().await {
            Some(DeviceEvent::Finished {
                epoch: event_epoch,
                outcome,
            }) if event_epoch == epoch => {
                return match outcome {
                    Ok(output) => {
                        let core_us = output.core_us;
                        let peak_bytes = output.peak_bytes;
                        Message::TrialDone(TrialDone {
                            number,
                            output: output.blob,
                            core_us,
                            peak_bytes,
                        })
                    }
                    Err(error) => failure_reply(&error.to_string()),
                };
            }
            Some(DeviceEvent::Finished { epoch, outcome }) if epoch < FIRST_TRIAL_EPOCH => {
                node.record_outcome(Outcome::new(epoch, outcome))
            }
            Some(_) => {}
            None => return failure_reply("the device thread has ended"),
        }
    }
}
