//! The scheduler's entry point: advances the clock, passes an input to its handler, and schedules
//! the work that has become ready.

use crate::fact::Fact;
use crate::messages::{Effect, Input};
use crate::outcome::JobFailure;
use crate::restore::HeldLease;
use crate::results::ReportedResult;
use crate::state::State;

/// One input advances time by at most the lease duration divided by this. A longer step means that
/// the clock jumped or the coordinator was paused.
const MAX_STEP_DIVISOR: u64 = 8;
/// A step up to this long never counts as a clock jump, however short leases are. It is twice the
/// tick interval.
const MIN_STEP_MS: u64 = 100;

impl State {
    /// Applies one input at the time `now_ms` on the caller's clock, and returns the effects to
    /// execute, in order. Inputs about unknown or finished jobs and leases are late rather than
    /// wrong, and are ignored.
    ///
    /// The clock may jump. A backward jump counts as no time. A large forward jump means that the
    /// caller was paused or its clock was reset, and no node could be heard in the meantime. It
    /// counts as an eighth of a lease, so that the jump alone does not expire any lease.
    pub fn apply(&mut self, now_ms: u64, input: Input) -> Vec<Effect> {
        self.advance_clock(now_ms);
        let is_tick = input == Input::Tick;
        let mut effects = Vec::new();
        self.finish_pending_retractions(&mut effects);
        self.update_estimates(&input);
        if self.reject_if_overloaded(&input, &mut effects) {
            return effects;
        }
        match input {
            // A task is reported only on its own stream. Otherwise a node could end the lease with no failure
            // counted, and take the step again and again.
            Input::WorkDone { epoch, .. }
            | Input::WorkFailed { epoch, .. }
            | Input::WorkReturned { epoch, .. }
                if self.is_task_lease(epoch) => {}
            Input::Tick => self.tick(&mut effects),
            Input::NodeJoined {
                node,
                models,
                cores,
                held,
            } => self.on_node_joined(node, models, cores, &held, &mut effects),
            Input::NodeMeasured {
                node,
                core_us,
                memory_bytes,
            } => self.on_node_measured(node, core_us, memory_bytes, &mut effects),
            Input::NodeRestarted { node } => self.on_node_restarted(node, &mut effects),
            Input::NodeAway { node } => self.on_node_disconnected(node),
            Input::NodeDraining { node } => self.on_node_draining(node),
            Input::NodeLeft { node } => self.remove_node(node, None, &mut effects),
            Input::Progress {
                node,
                epoch,
                permille,
            } => self.on_progress(node, epoch, permille),
            Input::Loading {
                node,
                epoch,
                permille,
            } => self.on_loading(node, epoch, permille),
            Input::WorkDone {
                node,
                epoch,
                output,
                core_us,
                peak_bytes,
            } => {
                self.on_work_done(
                    node,
                    epoch,
                    ReportedResult {
                        output,
                        core_us,
                        peak_bytes,
                    },
                    &mut effects,
                );
            }
            Input::Delivering { node, epoch } => self.on_delivering(node, epoch),
            Input::WorkFailed {
                node,
                epoch,
                disagrees,
                reason,
            } => self.on_work_failed(node, epoch, disagrees, reason, &mut effects),
            Input::WorkReturned { node, epoch } => self.on_work_returned(node, epoch, &mut effects),
            Input::CheckResult {
                job,
                work,
                epoch,
                verdict,
            } => self.on_check_result(job, work, epoch, verdict, &mut effects),
            Input::CheckerFailed { job, reason } => {
                self.fail_job(job, JobFailure::Pieces(reason), &mut effects)
            }
            Input::ChallengeDerived {
                job,
                commits,
                result,
            } => self.on_challenge_derived(job, commits, result, &mut effects),
            Input::ChallengeDerivedOnce {
                job,
                ticket,
                commits,
                extra: challenge_blob,
            } => {
                self.on_ticket_challenge_derived(
                    job,
                    ticket,
                    commits,
                    challenge_blob,
                    &mut effects,
                );
            }
            Input::Finished { job, result } => self.on_finished(job, result, &mut effects),
            Input::NodeHolds {
                node,
                epoch,
                job,
                work,
                inputs,
                extra: public_input,
            } => {
                self.on_held_lease(
                    node,
                    epoch,
                    &HeldLease {
                        job,
                        work,
                        inputs,
                        public_input,
                    },
                    &mut effects,
                );
            }
            Input::BlobLost { blob } => self.on_blob_lost(blob, &mut effects),
            Input::JobSubmitted {
                job,
                model,
                spec,
                groups,
            } => self.on_job_submitted(job, model, spec, groups, &mut effects),
            Input::Forget { job } => {
                if self.ended_jobs.remove(&job) {
                    effects.push(Effect::Record(Fact::Forgotten { job }));
                    effects.push(Effect::Forgotten { job });
                }
            }
            Input::JobSized {
                job,
                priority,
                peak_bytes,
            } => {
                self.on_job_sized(job, priority, peak_bytes, &mut effects);
            }
            Input::Task(input) => self.on_task_input(input, &mut effects),
            Input::Cancel { job } => self.fail_job(job, JobFailure::Cancelled, &mut effects),
        }
        self.advance_jobs(&mut effects);
        self.schedule(is_tick, &mut effects);
        effects
    }

    fn advance_clock(&mut self, clock_ms: u64) {
        let step = clock_ms.saturating_sub(self.clock_ms.replace(clock_ms).unwrap_or(0));
        let max_step = (self.policy.lease_ms / MAX_STEP_DIVISOR).max(MIN_STEP_MS);
        self.now_ms = self.now_ms.saturating_add(step.min(max_step));
    }
}
