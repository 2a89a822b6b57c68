//! Simulates the leader's work outside the scheduler: checking results, deriving the challenge,
//! assembling the proof and answering the client.

use super::{Event, JOB, Simulation, TOY};
use crate::toy::join_results;
use obelysk_coordinator::core::{Effect, Input};
use obelysk_coordinator::ledger::JobOutcome;
use obelysk_wire::BlobRef;

impl Simulation {
    /// Gives the client the job's outcome, if the job has ended.
    pub(super) fn notify_client(&mut self) {
        self.client_outcome = self.ledger.ended(JOB).map(|ended| match &ended.end {
            JobOutcome::Proved { proof, .. } => Ok(self.blobs[proof].clone()),
            JobOutcome::Failed { reason } => Err(reason.clone()),
        });
    }

    /// Loads blobs. If one is missing, reports `BlobLost` to the scheduler and returns `None`,
    /// which abandons the check, as in the server.
    fn load_blobs(&mut self, term: u64, wanted: &[BlobRef]) -> Option<Vec<Vec<u8>>> {
        let missing = wanted
            .iter()
            .find(|blob| blob.length > 0 && !self.blobs.contains_key(blob));
        if let Some(blob) = missing.copied() {
            self.schedule(1, Event::Local(term, Input::BlobLost { blob }));
            return None;
        }
        Some(
            wanted
                .iter()
                .map(|blob| self.blobs.get(blob).cloned().unwrap_or_default())
                .collect(),
        )
    }

    pub(super) fn store_blob(&mut self, bytes: Vec<u8>) -> BlobRef {
        let blob = BlobRef::of(&bytes);
        self.blobs.insert(blob, bytes);
        blob
    }

    /// Carries out a check, challenge or finish effect, and schedules its outcome as a scheduler
    /// input.
    pub(super) fn run_checker(&mut self, term: u64, effect: Effect) {
        let delay = 1 + self.random.below(20);
        match effect {
            Effect::Check {
                job,
                work,
                epoch,
                spec,
                needs,
                output,
                ..
            } => {
                // `needs.against` is the blob that the result is compared with, such as the
                // group's output hidden state.
                let input_blobs: Vec<BlobRef> =
                    needs.inputs.iter().chain(&needs.against).copied().collect();
                let leader = &self.leaders[&term];
                let inputs = if leader.rules.reads_states(&leader.state, job, work) {
                    self.load_blobs(term, &input_blobs)
                } else {
                    Some(
                        input_blobs
                            .iter()
                            .map(|blob| blob.digest.to_vec())
                            .collect(),
                    )
                };
                let Some(inputs) = inputs else {
                    return;
                };
                let Some(spec_extra_output) = self.load_blobs(term, &[spec, needs.extra, output])
                else {
                    return;
                };
                let inputs: Vec<&[u8]> = inputs.iter().map(Vec::as_slice).collect();
                let verdict = TOY.check(
                    &spec_extra_output[0],
                    work.kind,
                    work.group,
                    &inputs,
                    &spec_extra_output[1],
                    &spec_extra_output[2],
                );
                self.schedule(
                    delay,
                    Event::Local(
                        term,
                        Input::CheckResult {
                            job,
                            work,
                            epoch,
                            verdict,
                        },
                    ),
                );
            }
            Effect::DeriveChallenge { job, spec, commits } => {
                let Some(parts) = self.load_blobs(term, &commits) else {
                    return;
                };
                let parts: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
                let challenge = TOY.challenge(&self.blobs[&spec], &parts);
                let challenge_blob = self.store_blob(challenge.expect("accepted commits"));
                self.schedule(
                    delay,
                    Event::Local(
                        term,
                        Input::ChallengeDerived {
                            job,
                            commits,
                            result: Ok(challenge_blob),
                        },
                    ),
                );
            }
            Effect::Finish {
                job,
                spec,
                challenge,
                pieces,
            } => {
                let Some(pieces) = self.load_blobs(term, &pieces) else {
                    return;
                };
                let Some(spec_and_challenge) = self.load_blobs(term, &[spec, challenge]) else {
                    return;
                };
                let input = join_results(
                    job,
                    &spec_and_challenge[0],
                    &pieces,
                    &spec_and_challenge[1],
                    |bytes| self.store_blob(bytes),
                );
                self.schedule(delay, Event::Local(term, input));
            }
            _ => {}
        }
    }
}
