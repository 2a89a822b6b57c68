//! Records an accepted result in its job, in the log and in the job's events.

use crate::fact::Fact;
use crate::job::{Job, ResultRecord};
use crate::messages::{Effect, emit_event};
use crate::outcome::JobEvent;
use crate::types::{JobId, Work};

/// The resources that a lease used.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LeaseUsage {
    pub(super) core_us: u64,
    pub(super) peak_bytes: u64,
}

impl Job {
    /// Accepts a result. `usage` is `None` if it needed no lease.
    pub(super) fn accept(
        &mut self,
        id: JobId,
        work: Work,
        record: ResultRecord,
        usage: Option<LeaseUsage>,
        effects: &mut Vec<Effect>,
    ) {
        let node = record.node;
        // A state that generation offered stays on its node, so a new leader must not look for it.
        if let Some(usage) = usage {
            effects.push(Effect::Record(Fact::Accepted {
                job: id,
                work,
                node,
                needs: record.needs.clone(),
                output: record.output,
                core_us: usage.core_us,
                peak_bytes: usage.peak_bytes,
            }));
        }
        self.set_result(work, record);
        let event = JobEvent::Accepted {
            work,
            node,
            done: self.accepted_count(work.kind),
            total: self.groups,
        };
        emit_event(id, event, effects);
    }
}
