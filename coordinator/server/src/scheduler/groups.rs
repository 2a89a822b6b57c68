//! Places layer groups on nodes, and tells clients if their job cannot use all nodes.

use obelysk_coordinator_core::{Input, NodeId};
use obelysk_protocol::verifier::groups::Groups;

use super::Scheduler;
use super::membership::NodeRecord;
use crate::model_format::layer_groups;
use crate::progress::Watcher;

impl Scheduler {
    pub(super) fn groups_of(&self, model: &[u8; 32]) -> Option<Groups> {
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
        } else if self.checker.registration(&model).is_some() {
            // One node makes the whole proof, so no stage is better placed for it than another.
            return;
        }
        self.state.place_model(model, nodes);
        // Waiting items may have moved to idle nodes.
        self.feed(Input::Tick);
    }

    /// Tells a job's client if some nodes will stay idle.
    pub(super) fn report_idle_nodes(&self, model: [u8; 32], watcher: &Watcher) {
        let is_capable = |(node, record): &(&NodeId, &NodeRecord)| {
            record.session.is_some() && self.state.has_model(**node, &model)
        };
        let capable = self.nodes.iter().filter(is_capable).count();
        let Some(groups) = self
            .checker
            .registration(&model)
            .map(|model| model.groups().count())
        else {
            return;
        };
        if groups > 1 && capable > groups {
            watcher.note(format!(
                "the model has {groups} layer groups, so this proof uses at most {groups} of the \
                 {capable} nodes; to use more, register it with a larger `--groups`"
            ));
        } else if capable > groups {
            watcher.note(format!(
                "the model has no layer groups, so this proof uses one of the {capable} nodes; to \
                 use more, register it again with `--groups`"
            ));
        }
    }
}
