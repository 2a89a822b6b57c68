//! The steps of a job that the coordinator performs without a node: opening the job, deriving the
//! Fiat-Shamir challenge once all commits are accepted, assembling the proof once all pieces are
//! accepted, and closing the job.

use obelysk_net::engine::WorkKind;
use obelysk_wire::BlobRef;

use crate::fact::Fact;
use crate::job::{Challenge, Job};
use crate::limits::MAX_JOBS;
use crate::messages::{Effect, emit_event};
use crate::outcome::{JobEvent, JobFailure};
use crate::state::State;
use crate::types::JobId;

impl State {
    pub(super) fn on_job_submitted(
        &mut self,
        job: JobId,
        model: [u8; 32],
        spec: BlobRef,
        groups: u32,
        effects: &mut Vec<Effect>,
    ) {
        if !self.jobs.contains_key(&job) && !self.ended_jobs.contains(&job) {
            let proofs = self.jobs.values().filter(|job| job.graph.is_none());
            if proofs.count() >= MAX_JOBS || groups == 0 {
                effects.push(Effect::FailJob {
                    job,
                    failure: JobFailure::TooMany(MAX_JOBS),
                });
                return;
            }
            let number = self.next_job_number;
            self.next_job_number += 1;
            self.jobs.insert(job, Job::new(job, model, spec, groups));
            self.queue.push(job);
            // The worker set holds the nodes that may work on this job.
            self.init_worker_set(job);
            effects.push(Effect::Record(Fact::JobOpened {
                job,
                number,
                model,
                spec,
                groups,
            }));
            self.record_job_requirements(job, effects);
            // Generating the job's text may already have produced its forward results.
            self.accept_offered_forwards(job, effects);
            if let Some((_, link)) = self.next_link.take().filter(|(id, _)| *id == job) {
                self.mark_link(job, link);
            }
        }
        effects.push(Effect::Opened { job });
    }

    pub(super) fn on_challenge_derived(
        &mut self,
        id: JobId,
        commits: Vec<BlobRef>,
        result: Result<BlobRef, String>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        if job.pending_challenge_commits.as_ref() != Some(&commits) {
            return;
        }
        job.pending_challenge_commits = None;
        job.needs_advance = true;
        match result {
            Ok(challenge_blob) => {
                job.set_challenge(Some(Challenge {
                    commits: commits.clone(),
                    blob: challenge_blob,
                }));
                effects.push(Effect::Record(Fact::Challenged {
                    job: id,
                    commits,
                    extra: challenge_blob,
                }));
                emit_event(id, JobEvent::Challenged, effects);
                job.drop_stale()
                    .into_iter()
                    .for_each(|event| emit_event(id, event, effects));
            }
            Err(reason) => self.fail_job(id, JobFailure::Pieces(reason), effects),
        }
    }

    pub(super) fn on_finished(
        &mut self,
        id: JobId,
        result: Result<BlobRef, String>,
        effects: &mut Vec<Effect>,
    ) {
        let Some(job) = self.jobs.get_mut(&id).filter(|job| job.is_finishing) else {
            return;
        };
        if result.is_err() && job.reopen_contested(id, effects) {
            return;
        }
        match result {
            Ok(proof) => {
                let report = job.report();
                let model = job.model;
                effects.push(Effect::Record(Fact::Published {
                    job: id,
                    proof,
                    report: report.clone(),
                }));
                self.record_cost_estimates(model, effects);
                self.record_holders(id);
                self.close_job(id, effects);
                effects.push(Effect::Publish {
                    job: id,
                    proof,
                    report,
                });
            }
            Err(reason) => self.fail_job(id, JobFailure::Pieces(reason), effects),
        }
    }

    pub(super) fn fail_job(&mut self, job: JobId, failure: JobFailure, effects: &mut Vec<Effect>) {
        if let Some(graph) = self.graph(job) {
            let reason = match failure {
                JobFailure::Lethal { work, .. } | JobFailure::Failing { work, .. } => {
                    format!("{}: {failure}", graph.label(work))
                }
                _ => failure.to_string(),
            };
            self.fail_graph(job, reason, effects);
        } else if self.jobs.contains_key(&job) {
            effects.push(Effect::Record(Fact::Failed {
                job,
                reason: failure.to_string(),
            }));
            self.close_job(job, effects);
            effects.push(Effect::FailJob { job, failure });
        }
    }

    /// Removes an ended job, acknowledges its results that are being checked, and revokes its
    /// leases.
    pub(super) fn close_job(&mut self, id: JobId, effects: &mut Vec<Effect>) {
        // A job of tasks has its record outside the scheduler, and may be opened again.
        if self.graph(id).is_none() {
            self.ended_jobs.insert(id);
        }
        for candidate in self
            .jobs
            .remove(&id)
            .into_iter()
            .flat_map(|job| job.items.into_values())
            .filter_map(|i| i.candidate)
        {
            // Its verdict will arrive after the job has ended and will be ignored.
            self.checking.remove(&candidate.epoch);
            effects.push(Effect::Ack {
                node: candidate.record.node,
                epoch: candidate.epoch,
            });
        }
        self.queue.retain(|job| *job != id);
        self.revoke_leases(self.leases.of_job(id), effects);
    }

    /// Opens a job. One with the same id is closed, and leaves the new one its place in the queue.
    pub(super) fn replace_job(&mut self, job: Job, effects: &mut Vec<Effect>) {
        let id = job.id;
        let position = self.queue.iter().position(|other| *other == id);
        self.close_job(id, effects);
        self.ended_jobs.remove(&id);
        self.jobs.insert(id, job);
        self.queue.insert(position.unwrap_or(self.queue.len()), id);
        self.init_worker_set(id);
    }

    pub(super) fn revoke_leases(&mut self, epochs: Vec<u64>, effects: &mut Vec<Effect>) {
        for epoch in epochs {
            let Some(lease) = self.leases.remove(epoch) else {
                continue;
            };
            if let Some(item) = self
                .jobs
                .get_mut(&lease.job)
                .and_then(|job| job.item_mut(lease.work))
            {
                item.release(epoch);
            }
            effects.push(Effect::Revoke {
                node: lease.node,
                epoch,
            });
        }
    }

    /// Sets whether the checker has yet to load the model of jobs that this leader took over. Their steps
    /// that need no node wait for it, because they would fail.
    pub fn set_awaits_model(&mut self, model: [u8; 32], awaits_model: bool) {
        for job in self.jobs.values_mut().filter(|job| job.model == model) {
            job.awaits_model = awaits_model;
        }
    }

    /// Starts the steps that need no node: deriving the challenge once all commits are accepted,
    /// and assembling the proof once all pieces are.
    pub(super) fn advance_jobs(&mut self, effects: &mut Vec<Effect>) {
        self.advance_graphs(effects);
        for (id, job) in &mut self.jobs {
            if !job.awaits_model && std::mem::take(&mut job.needs_advance) {
                advance_job(*id, job, effects);
            }
        }
    }
}

fn advance_job(id: JobId, job: &mut Job, effects: &mut Vec<Effect>) {
    let spec = job.spec;
    let Some(challenge) = job.current_challenge() else {
        let Some(commits) = job.settled_commits() else {
            return;
        };
        if job.pending_challenge_commits.as_ref() != Some(&commits) {
            job.pending_challenge_commits = Some(commits.clone());
            effects.push(Effect::DeriveChallenge {
                job: id,
                spec,
                commits,
            });
        }
        return;
    };
    if job.is_finishing {
        return;
    }
    let Some(pieces) = job.outputs(WorkKind::Prove) else {
        return;
    };
    job.is_finishing = true;
    effects.push(Effect::Notify {
        job: id,
        event: JobEvent::Finishing,
    });
    effects.push(Effect::Finish {
        job: id,
        spec,
        challenge,
        pieces,
    });
}
