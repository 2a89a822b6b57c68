//! The items that follow prove in a job without layer groups: each segment's open item and, in
//! mode 2, its joint item, which is its part of the current step of the opening that all segments
//! share.

mod aggregated;

use obelysk_net::engine::WorkKind;
use obelysk_protocol::wire::BlobRef;

use crate::job::{AggregatedOpening, Job, ResultRecord};
use crate::messages::Effect;
use crate::types::{JobId, Needs, NodeId, Work};

impl Job {
    /// Returns the inputs of an open or a joint item, given the hidden state before its segment.
    pub(super) fn opening_inputs(&self, work: Work, mut inputs: Vec<BlobRef>) -> Option<Needs> {
        let challenge = self.current_challenge()?;
        inputs.push(self.output(WorkKind::Prove, work.segment)?);
        if work.kind == WorkKind::Open {
            return Some(Needs {
                inputs,
                against: None,
                extra: challenge,
            });
        }
        let joint = self.aggregated_opening.as_ref()?;
        inputs.extend([self.output(WorkKind::Open, work.segment)?, challenge]);
        Some(Needs {
            inputs,
            against: Some(joint.previous_parts.get(work.segment as usize)?.output),
            extra: joint.step,
        })
    }

    /// Returns whether [`Job::opening_inputs`] would return `Some`.
    pub(super) fn has_opening_inputs(&self, work: Work) -> bool {
        let is_accepted = |kind| self.accepted(kind, work.segment).is_some();
        let has_previous_step =
            |joint: &AggregatedOpening| joint.previous_parts.len() > work.segment as usize;
        let is_proved = is_accepted(WorkKind::Prove) && self.current_challenge().is_some();
        if work.kind == WorkKind::Open {
            return is_proved;
        }
        is_proved
            && is_accepted(WorkKind::Open)
            && self
                .aggregated_opening
                .as_ref()
                .is_some_and(has_previous_step)
    }

    /// Returns the item that a joint item builds on, and its author, who is responsible for all of
    /// the segment's earlier steps.
    pub(super) fn previous_step_of(&self, work: Work) -> Option<(Work, NodeId)> {
        let joint = self.aggregated_opening.as_ref()?;
        let author = joint.previous_parts.get(work.segment as usize)?.node;
        // The first aggregated step builds on the segment's opening, and a later one on the
        // previous run of the same item.
        let previous = if joint.number == 0 {
            Work::new(WorkKind::Open, work.segment)
        } else {
            work
        };
        Some((previous, author))
    }

    /// Records an empty open result for a proved layer group, without a lease. Coordinators of
    /// earlier releases read the same log, and finish a job only once every open item has a result.
    pub(super) fn accept_empty_opening(
        &mut self,
        id: JobId,
        group: u32,
        node: NodeId,
        effects: &mut Vec<Effect>,
    ) {
        let work = Work::new(WorkKind::Open, group);
        let is_open = self.items.get(&work).is_some_and(|item| item.is_open());
        let Some(needs) = self.item_inputs(work).filter(|_| is_open) else {
            return;
        };
        let output = self.empty_blob;
        let record = ResultRecord {
            node,
            needs,
            output,
        };
        self.record_earlier_usage(work.kind, 0, 0);
        self.accept(id, work, record, None, effects);
    }
}
