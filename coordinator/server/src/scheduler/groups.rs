//! Prepares the scheduler for models with layer groups, and tells clients which nodes their job
//! cannot use.

use obelysk_coordinator_core::{Input, NodeId};
use obelysk_protocol::verifier::groups::Groups;

use super::Scheduler;
use super::membership::display_name;
use crate::model_format::layer_groups;
use crate::progress::Watcher;

impl Scheduler {
    fn groups_of(&self, model: &[u8; 32]) -> Option<Groups> {
        let registered = self.checker.registration(model)?;
        layer_groups(&registered)
    }

    /// Places a model's items, given the node that holds each of its segments.
    pub(super) fn place_model(&mut self, model: [u8; 32], mut nodes: Vec<NodeId>) {
        if let Some(groups) = self.groups_of(&model) {
            let holders = groups
                .ranges()
                .iter()
                .map_while(|segments| nodes.get(segments.start).copied());
            nodes = holders.collect();
        }
        self.state.place_model(model, nodes);
        // Waiting items may have moved to idle nodes.
        self.feed(Input::Tick);
    }

    /// Marks the models of the jobs that this leader took over, once their registrations are loaded.
    /// A detached job is never submitted again.
    pub(super) fn mark_restored_models(&mut self) {
        for model in std::mem::take(&mut self.restored_models) {
            if self.checker.lacks(&model) {
                self.restored_models.insert(model);
            } else if self.groups_of(&model).is_some() {
                self.state.mark_grouped(model);
                self.examine_restored_jobs(model);
            }
        }
    }

    /// Marks a job's model if it has layer groups, and reports the nodes that will stay idle.
    pub(super) fn prepare_groups(&mut self, model: [u8; 32], watcher: &Watcher) {
        let Some(groups) = self.groups_of(&model).as_ref().map(Groups::count) else {
            return;
        };
        self.state.mark_grouped(model);
        let mut capable = 0;
        let mut outdated = Vec::new();
        for (node, record) in self
            .nodes
            .iter()
            .filter(|(_, record)| record.session.is_some())
        {
            if self.state.has_model(*node, &model) {
                capable += 1;
            } else if !record.can_prove_groups {
                outdated.push(display_name(&self.nodes, *node));
            }
        }
        if capable > groups {
            watcher.note(format!(
                "the model has {groups} layer groups, so this proof uses at most {groups} of the \
                 {capable} nodes; to use more, register it with a larger `--groups`"
            ));
        }
        if !outdated.is_empty() {
            watcher.note(format!(
                "nodes of earlier releases cannot prove layer groups, and get no work on this \
                 model; upgrade {}",
                outdated.join(", ")
            ));
        }
    }
}
