//! Finds the jobs whose token lists nodes before release 0.2.2 cannot read, and tells their clients
//! which nodes to upgrade.

use obelysk_coordinator_core::JobId;
use obelysk_protocol::wire::BlobRef;

use super::Scheduler;
use super::membership::display_name;
use crate::commands::Command;
use crate::model_format::needs_upgraded_nodes;

/// Maximum number of nodes that a message names.
const MAX_NAMES: usize = 8;

/// Returns whether a node of this release reads every job. Its hello says so before it gets any item,
/// and also if it opens no stage stream.
pub(super) fn is_upgraded(release: &str) -> bool {
    let numbers = release
        .split(['.', '-', '+'])
        .map_while(|part| part.parse::<u32>().ok());
    numbers.ge([0, 2, 2])
}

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
        tokio::task::spawn_blocking(move || {
            for (job, spec) in jobs {
                let spec = store.get(spec).ok();
                let input = spec.and_then(|spec| checker.public_input(&model, &spec));
                if input.as_ref().is_some_and(needs_upgraded_nodes) {
                    let _ = commands.blocking_send(Command::RequireUpgradedNodes { job });
                }
            }
        });
    }

    /// Names the nodes that have a job's model, but are too old for the job.
    pub(super) fn upgrade_advice(&self, job: JobId) -> Option<String> {
        let outdated = self.state.outdated_nodes(job).into_iter().take(MAX_NAMES);
        let names: Vec<String> = outdated
            .map(|node| display_name(&self.nodes, node))
            .collect();
        (!names.is_empty()).then(|| {
            format!(
                "nodes before release 0.2.2 cannot prove this job's decoding or its long token \
                 lists; upgrade {}",
                names.join(", ")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_compared_by_their_numbers() {
        let upgraded = [env!("CARGO_PKG_VERSION"), "0.2.2+abc", "0.2.10", "1.0.0"];
        assert!(upgraded.into_iter().all(is_upgraded));
        assert!(!["0.2.1", "0.1.9", "", "x"].into_iter().any(is_upgraded));
    }
}
