//! Tells the scheduler what the ledger does not record about the jobs that this leader took over.

use obelysk_coordinator_core::JobId;
use obelysk_wire::BlobRef;

use super::Scheduler;
use crate::commands::Command;
use crate::links;

impl Scheduler {
    /// Examines the jobs of each model whose registration has been loaded by now. A detached job is
    /// never submitted again.
    pub(super) fn examine_restored_models(&mut self) {
        for model in std::mem::take(&mut self.restored_models) {
            let is_lacking = self.checker.lacks(&model);
            self.state.set_awaits_model(model, is_lacking);
            if is_lacking {
                self.restored_models.insert(model);
            } else if self.groups_of(&model).is_some() {
                self.examine_restored_jobs(model);
            } else if let Some(registered) = self.checker.registration(&model) {
                self.restart_stored_jobs(model, registered.has_hidden_weights());
            }
        }
    }

    /// Restarts those jobs of a model without layer groups that were stored with items for each segment.
    fn restart_stored_jobs(&mut self, model: [u8; 32], has_hidden_weights: bool) {
        let jobs: Vec<(JobId, u64)> = (self.ledger.lock().open_jobs())
            .filter(|(_, job)| job.model == model)
            .map(|(id, job)| (id, job.number))
            .collect();
        for (job, number) in jobs {
            let effects = self
                .state
                .restart_as_one_group(job, number, has_hidden_weights);
            if !effects.is_empty() {
                self.enqueue(effects);
                self.observer.on_restart(job);
            }
        }
    }

    /// Reads the specifications of a model's jobs, one at a time.
    fn examine_restored_jobs(&self, model: [u8; 32]) {
        let jobs: Vec<(JobId, BlobRef)> = (self.ledger.lock().open_jobs())
            .filter(|(_, job)| job.model == model)
            .map(|(id, job)| (id, job.spec))
            .collect();
        let store = self.store.clone();
        let checker = self.checker.clone();
        let commands = self.commands.clone();
        let accounts = self.accounts.clone();
        tokio::task::spawn_blocking(move || {
            for &(job, spec) in &jobs {
                let Ok(spec) = store.get(spec) else { continue };
                let owner = accounts.owner_of(job);
                let link = owner.and_then(|owner| links::states_of(&*checker, &spec, owner));
                if let Some(link) = link {
                    let _ = commands.blocking_send(Command::MarkLink { job, link });
                }
            }
            // An estimate builds circuits, and only refines the schedule, so these come last.
            for (job, spec) in jobs {
                let Ok(spec) = store.get(spec) else { continue };
                let estimate = checker.job(&spec).map(|job| job.estimate());
                let estimate = estimate.unwrap_or_default();
                if (commands.blocking_send(Command::SetEstimate { job, estimate })).is_err() {
                    return;
                }
            }
        });
    }
}
