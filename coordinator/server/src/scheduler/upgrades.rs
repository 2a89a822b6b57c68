//! Finds the jobs that nodes before release 0.3.0 cannot read, for their token lists or because they are
//! links of continued proofs, and tells their clients which nodes to upgrade.

use obelysk_coordinator_core::{JobId, NodeId};
use obelysk_protocol::wire::BlobRef;

use super::Scheduler;
use super::membership::display_name;
use crate::commands::Command;
use crate::links;
use crate::model_format::needs_upgraded_nodes;

/// Maximum number of nodes that a message names.
const MAX_NAMES: usize = 8;

impl Scheduler {
    /// Reads the specifications of a model's jobs that this leader took over, one at a time. Until
    /// then, an earlier node may get one of their items, and fails it.
    pub(super) fn examine_restored_jobs(&self, model: [u8; 32]) {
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
                let input = checker.public_input(&model, &spec);
                let owner = accounts.owner_of(job);
                let link = owner.and_then(|owner| links::states_of(&*checker, &spec, owner));
                if link.is_some() || input.as_ref().is_some_and(needs_upgraded_nodes) {
                    let _ = commands.blocking_send(Command::RequireUpgradedNodes { job });
                }
                if let Some(link) = link {
                    let _ = commands.blocking_send(Command::MarkLink { job, link });
                }
            }
            // An estimate builds circuits, and only refines the schedule, so these come last.
            for (job, spec) in jobs {
                let Ok(spec) = store.get(spec) else { continue };
                let estimate = checker.groups(&spec).map(|groups| groups.estimate());
                let estimate = estimate.unwrap_or_default();
                if (commands.blocking_send(Command::SetEstimate { job, estimate })).is_err() {
                    return;
                }
            }
        });
    }

    /// Names the nodes that have a job's model, but are too old for the job.
    pub(super) fn upgrade_advice(&self, job: JobId) -> Option<String> {
        let outdated = self.state.outdated_nodes(job);
        (!outdated.is_empty()).then(|| {
            format!(
                "nodes before release 0.3.0 cannot prove this job's decoding or its long token \
                 lists; upgrade {}",
                self.names(&outdated)
            )
        })
    }

    /// Returns the memory to which a model's links are cut, or names the nodes that cannot prove any.
    pub(super) fn link_memory(&self, model: &[u8; 32]) -> Result<u64, String> {
        self.state.link_memory(model).map_err(|outdated| {
            format!(
                "nodes before release 0.3.0 cannot make continued proofs; upgrade {}",
                self.names(&outdated)
            )
        })
    }

    fn names(&self, nodes: &[NodeId]) -> String {
        let names = nodes.iter().take(MAX_NAMES);
        let names: Vec<String> = names.map(|node| display_name(&self.nodes, *node)).collect();
        names.join(", ")
    }
}
