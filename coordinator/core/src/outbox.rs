//! Orders the scheduler's effects: they run in sequence, and none runs before the facts that
//! precede it are committed to the replicated log.
//!
//! The module is pure: it neither accesses the log nor executes effects.

use std::collections::VecDeque;

use crate::fact::Fact;
use crate::messages::Effect;

#[derive(Debug, Clone)]
enum Step {
    /// A barrier that blocks later effects until this batch of facts is committed.
    Batch(u64),
    Effect(Box<Effect>),
}

/// A queue of effects, separated by batches of facts that must be committed first.
#[derive(Debug, Clone, Default)]
pub struct Outbox {
    steps: VecDeque<Step>,
    last_batch_number: u64,
}

impl Outbox {
    /// Enqueues the scheduler's effects. Returns the numbered batches of facts that the caller must
    /// propose, in order.
    pub fn enqueue(&mut self, effects: Vec<Effect>) -> Vec<(u64, Vec<Fact>)> {
        let mut batches: Vec<(u64, Vec<Fact>)> = Vec::new();
        let mut is_batch_open = false;
        for effect in effects {
            let Effect::Record(fact) = effect else {
                is_batch_open = false;
                self.steps.push_back(Step::Effect(Box::new(effect)));
                continue;
            };
            if let Some((_, facts)) = batches.last_mut().filter(|_| is_batch_open) {
                facts.push(fact);
                continue;
            }
            self.last_batch_number += 1;
            self.steps.push_back(Step::Batch(self.last_batch_number));
            batches.push((self.last_batch_number, vec![fact]));
            is_batch_open = true;
        }
        batches
    }

    /// Returns the number of the batch that blocks the queue, if any.
    #[must_use]
    pub fn blocking_batch(&self) -> Option<u64> {
        match self.steps.front() {
            Some(Step::Batch(number)) => Some(*number),
            _ => None,
        }
    }

    /// Marks a batch as committed. Batches commit in the order of their numbers; any batch other
    /// than the blocking one is ignored.
    pub fn mark_committed(&mut self, number: u64) {
        if self.blocking_batch() == Some(number) {
            self.steps.pop_front();
        }
    }

    /// Pops the next effect, unless an uncommitted batch precedes it.
    pub fn next_effect(&mut self) -> Option<Effect> {
        match self.steps.pop_front()? {
            Step::Effect(effect) => Some(*effect),
            batch @ Step::Batch(_) => {
                self.steps.push_front(batch);
                None
            }
        }
    }

    /// Returns the number of queued effects and batches.
    #[must_use]
    pub fn len(&self) -> usize {
        self.steps.len()
    }

    /// Returns whether the queue is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{JobId, NodeId};

    #[test]
    fn effects_wait_until_earlier_facts_are_committed() {
        let fact = |n: u8| Fact::Forgotten {
            job: JobId([n; 32]),
        };
        let ack = |epoch| Effect::Ack {
            node: NodeId(1),
            epoch,
        };
        let mut outbox = Outbox::default();
        let effects = vec![
            ack(1),
            Effect::Record(fact(1)),
            Effect::Record(fact(2)),
            ack(2),
            Effect::Record(fact(3)),
            ack(3),
        ];
        assert_eq!(
            outbox.enqueue(effects),
            [(1, vec![fact(1), fact(2)]), (2, vec![fact(3)])]
        );
        assert_eq!(outbox.enqueue(vec![ack(4)]), []);
        assert_eq!(
            (
                outbox.next_effect(),
                outbox.next_effect(),
                outbox.blocking_batch()
            ),
            (Some(ack(1)), None, Some(1))
        );
        outbox.mark_committed(2);
        assert_eq!(outbox.next_effect(), None, "out of order");
        outbox.mark_committed(1);
        assert_eq!(
            (outbox.next_effect(), outbox.next_effect()),
            (Some(ack(2)), None)
        );
        outbox.mark_committed(2);
        assert_eq!(
            (
                outbox.next_effect(),
                outbox.next_effect(),
                outbox.next_effect()
            ),
            (Some(ack(3)), Some(ack(4)), None)
        );
        assert!(outbox.is_empty() && outbox.blocking_batch().is_none());
    }
}
