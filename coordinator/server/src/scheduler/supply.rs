//! Gives the assessment of the nodes what the scheduler knows, and applies its findings.

use obelysk_coordinator_core::{JobId, NodeId};
use obelysk_net::engine::estimate::ItemEstimates;
use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::supply::NodeReport;

use super::Scheduler;
use crate::supply::inventory::{Inventory, Node, SupplyCommand};

impl Scheduler {
    pub(super) fn handle_supply_command(&mut self, command: SupplyCommand) {
        match command {
            SupplyCommand::GetInventory(reply) => {
                let _ = reply.send(self.inventory());
            }
            SupplyCommand::Report { key, report } => self.apply_report(key, report),
            SupplyCommand::OutOfMemory { key, epoch } => {
                if let Some(node) = self.roster.number(key) {
                    self.state.note_out_of_memory(node, epoch);
                }
            }
            SupplyCommand::ExplainWait {
                job,
                reason,
                is_hopeless,
            } => self.explain_wait(job, reason.as_deref(), is_hopeless),
        }
    }

    /// Gives a job's estimate to the scheduler, and to the costs from which the demand is computed.
    pub(super) fn set_estimate(&mut self, job: JobId, estimate: Vec<ItemEstimates>) {
        let open_jobs = self.state.job_states();
        self.observer.with_costs(|costs| {
            costs.retain_jobs(|other| open_jobs.contains_key(other));
            costs.set_job_estimate(job, estimate.clone());
        });
        self.state.set_job_estimate(job, estimate);
    }

    fn inventory(&self) -> Inventory {
        let connected = |(key, number): (NodeKeyId, NodeId)| {
            let record = self.nodes.get(&number)?;
            record.session.as_ref()?;
            Some(Node {
                key,
                number,
                name: record.name.clone(),
                is_draining: record.is_draining,
                connected_for: record.connected_at.elapsed(),
                offer: record.offer.clone(),
            })
        };
        let view = self.state.view();
        let jobs = view.jobs.iter().map(|job| job.job);
        Inventory {
            nodes: self.roster.machines().filter_map(connected).collect(),
            memory_needs: jobs.map(|job| (job, self.state.memory_need(job))).collect(),
            view,
        }
    }

    /// Stores a node's report. It gets no work on a model whose files it can no longer store.
    fn apply_report(&mut self, key: NodeKeyId, report: NodeReport) {
        let Some(node) = self.roster.number(key) else {
            return;
        };
        let Some(record) = self.nodes.get_mut(&node) else {
            return;
        };
        let mut models = record.offer.models.clone();
        for model in report.obstacles.keys() {
            models.remove(&model.0);
        }
        record.offer.report = Some(report);
        self.state.set_node_models(node, models);
    }

    fn explain_wait(&mut self, job: JobId, reason: Option<&str>, is_hopeless: bool) {
        let owned_reason = reason.map(str::to_owned);
        if !self.state.explain_wait(job, owned_reason, is_hopeless) {
            return;
        }
        self.observer.on_wait_explained(job, reason);
        if let Some(reason) = reason {
            let watchers = self.watchers.get(&job).into_iter().flatten();
            watchers.for_each(|watcher| watcher.note(format!("waiting: {reason}")));
        }
    }
}
