//! Runs the calibration trials that precede the coordinator's welcome: small jobs that test whether
//! this machine computes correctly, and how fast. They run on the same device as regular work.

use obelysk_protocol::wire::{Message, Trial, TrialDone, TrialFailed, WorkKind};

use super::device::{DeviceEvent, Task};
use super::{NodeState, Outcome, truncate_text};
use crate::engine::WorkRequest;

/// Trials use epochs (the ids of work on the device) from this value upwards. The epochs of regular
/// leases are all below it.
const FIRST_TRIAL_EPOCH: u64 = u64::MAX / 2;

/// Runs one calibration trial on the device like any work item, and returns the reply for the
/// coordinator.
pub(super) async fn run_trial(node: &mut NodeState, trial: Trial) -> Message {
    let number = trial.number;
    let failure_reply = |reason: &str| {
        Message::TrialFailed(TrialFailed {
            number,
            reason: truncate_text(reason),
        })
    };
    let Some(kind) = WorkKind::from_code(trial.kind) else {
        return failure_reply("an unknown kind of work");
    };
    let Trial {
        model,
        segment,
        spec,
        extra,
        inputs,
        ..
    } = trial;
    let request = WorkRequest {
        job: [0; 32],
        model,
        kind,
        segment,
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
