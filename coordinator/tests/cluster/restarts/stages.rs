//! Simulates the nodes that generated a job's text. Their hidden states are the job's forward
//! results, but stay on them until another node needs one, and are lost if they die before that.

use super::{Bug, Event, JOB, Simulation, TOY, key_of};
use crate::group_rules::GroupBug;
use crate::toy::MODEL;
use obelysk_coordinator::core::{Input, Work};
use obelysk_net::engine::WorkKind;
use obelysk_wire::BlobRef;

impl Simulation {
    /// Runs the text through the machines that this leader knows, and offers their states for the
    /// job that is about to be submitted.
    pub(super) fn offer_states(&mut self, term: u64) {
        let Some(leader) = self.leaders.get_mut(&term) else {
            return;
        };
        let stages: Vec<_> = (self.machines.keys())
            .filter_map(|id| Some((*id, leader.roster.number(key_of(*id))?)))
            .collect();
        if stages.is_empty() {
            return;
        }
        let job = TOY.group_job(&self.blobs[&self.spec]);
        let mut state = Vec::new();
        let mut offered = Vec::new();
        for group in 0..self.groups {
            let (id, node) = stages[group as usize * stages.len() / self.groups as usize];
            let machine = self.machines.get_mut(&id).expect("a known machine");
            let cheat = machine.cheat_in(Work::new(WorkKind::Forward, group));
            state = job
                .compute(WorkKind::Forward, group, &[&state], &[], cheat)
                .expect("a forward pass cannot fail");
            let blob = BlobRef::of(&state);
            machine.states.insert(blob, state.clone());
            offered.push((node, blob));
            self.audit.on_offered(group);
        }
        let placement = offered.iter().map(|(node, _)| *node).collect();
        leader.state.place_model(MODEL, placement);
        leader.state.offer_forward_results(JOB, offered);
    }

    /// Returns an input for a machine: its own state, a stored blob, or another machine's state,
    /// which passes through the store. If none has it, the leader of `term` hears of the loss.
    pub(super) fn fetch_input(
        &mut self,
        term: Option<u64>,
        machine_id: u8,
        blob: BlobRef,
    ) -> Option<Vec<u8>> {
        let own = self.machines[&machine_id].states.get(&blob);
        if let Some(bytes) = own.or_else(|| self.blobs.get(&blob)) {
            return Some(bytes.clone());
        }
        let mut machines = self.machines.values();
        if let Some(bytes) = machines.find_map(|machine| machine.states.get(&blob).cloned()) {
            self.store_blob(bytes.clone());
            return Some(bytes);
        }
        if let Some(term) = term.filter(|_| self.has_stages) {
            self.coverage.lost_states += 1;
            if self.bug != Bug::Group(GroupBug::SilentLoss) {
                self.schedule(0, Event::Local(term, Input::BlobLost { blob }));
            }
        }
        None
    }
}
