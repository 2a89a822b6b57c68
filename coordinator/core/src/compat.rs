//! Former names of renamed public items, so that programs written against earlier releases keep
//! compiling. Do not use them in new code.

pub(crate) mod root {
    pub use crate::CostEstimates as Learned;
}

pub(crate) mod ledger {
    pub use crate::ledger::AcceptedResult as Piece;
    pub use crate::ledger::JobOutcome as End;
    pub use crate::ledger::MAX_USAGE_NODES as MAX_TOOK_NODES;
    pub use crate::ledger::ProofUsage as Took;
    pub use crate::ledger::SecretBytes as Sealed;
}

pub(crate) mod view {
    pub use crate::view::NodeStatus as Standing;
    pub use crate::view::RunningLease as Running;
}

impl crate::ledger::Entry {
    #[doc(hidden)]
    pub fn of(fact: &crate::Fact, roster: &crate::ledger::Roster, unix_s: u64) -> Option<Self> {
        Self::from_fact(fact, roster, unix_s)
    }
}

impl crate::ledger::Roster {
    #[doc(hidden)]
    pub fn of(ledger: &crate::ledger::Ledger) -> Self {
        Self::from_ledger(ledger)
    }

    #[doc(hidden)]
    pub fn meet(&mut self, key: obelysk_net::identity::NodeKeyId) -> Option<crate::NodeId> {
        Self::get_or_insert(self, key)
    }
}

impl crate::Outbox {
    #[doc(hidden)]
    pub fn take(&mut self, effects: Vec<crate::Effect>) -> Vec<(u64, Vec<crate::Fact>)> {
        Self::enqueue(self, effects)
    }

    #[doc(hidden)]
    pub fn awaits(&self) -> Option<u64> {
        Self::blocking_batch(self)
    }

    #[doc(hidden)]
    pub fn agreed(&mut self, number: u64) {
        Self::mark_committed(self, number)
    }
}
