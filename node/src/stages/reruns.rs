//! Runs the passes with which the coordinator checks another node's stage. They have their own thread
//! and stay on the CPU, so they delay no token and displace no weights.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};

use obelysk_model::infer::int16::stage::Stage;
use obelysk_net::service::stages::{FromNode, ToNode, from_payload, to_payload};
use tokio::runtime::Handle;

use super::pass::{PassOutput, StageWeights, int16_model, run_pass};
use super::stage_set::{ModelStage, StageSet};
use super::{Outbox, StageContext, StageError};
use obelysk_net::usage::CpuTimer;

/// Starts the thread, which ends after the sender is dropped.
pub(super) fn start(
    context: Arc<StageContext>,
    outbox: Arc<Outbox>,
) -> mpsc::Sender<(ToNode, Vec<u8>)> {
    let (sender, commands) = mpsc::channel::<(ToNode, Vec<u8>)>();
    let runtime = Handle::current();
    std::thread::spawn(move || {
        let mut stages = StageSet::default();
        for (frame, payload) in commands {
            let ToNode::Rerun {
                model,
                pass,
                segments,
                chunk,
            } = frame
            else {
                stages = StageSet::default();
                continue;
            };
            let run = || -> Result<PassOutput, StageError> {
                // The timer keeps this work off the bills for other work.
                let _timer = CpuTimer::begin();
                let folder = context.folder(&model)?;
                let range = segments.start as usize..segments.end as usize;
                let mut stage = match stages.take(model, &range) {
                    Some(own) => own.stage,
                    None => Stage::new(int16_model(&folder)?, range)?
                        .saving_only(int16_model(&folder)?, &[]),
                };
                let source = StageWeights {
                    context: &context,
                    outbox: &outbox,
                    runtime: &runtime,
                    folder: &folder,
                    cached_stage: None,
                };
                let output = run_pass(&mut stage, &source, &[chunk], &from_payload(&payload))?;
                stages.insert(ModelStage {
                    model,
                    stage,
                    gpus: None,
                });
                Ok(output)
            };
            let outcome = catch_unwind(AssertUnwindSafe(run)).unwrap_or(Err(StageError::Panicked));
            let (values, scored) = match outcome {
                Ok(output) => (output.values, Some(output.scored)),
                Err(error) => {
                    tracing::warn!(%model, %error, "another node's pass was not rerun");
                    (Vec::new(), None)
                }
            };
            let response = FromNode::Rerun {
                model,
                pass,
                scored,
            };
            outbox.send(response, to_payload(&values));
        }
    });
    sender
}
