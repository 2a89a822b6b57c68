//! The table of the Fiat-Shamir challenge that each ticket is bound to. A ticket is the id of a
//! model owner's permit for one proof with hidden weights; a second challenge under it would reveal
//! hidden values. The scheduler and the ledger each have one table.

use std::collections::{BTreeMap, VecDeque};

use obelysk_wire::BlobRef;

/// Maximum number of tickets remembered; beyond it the oldest is dropped. A registration has dozens
/// to thousands of tickets, and a client only retries with its latest one.
pub(crate) const MAX_TICKETS: usize = 1 << 14;

/// The challenge bound to each ticket.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct TicketChallenges {
    challenges: BTreeMap<[u8; 32], BlobRef>,
    /// Tickets in insertion order, oldest first.
    order: VecDeque<[u8; 32]>,
}

impl TicketChallenges {
    /// Binds a challenge to a ticket, unless the ticket already has one.
    pub(crate) fn bind(&mut self, ticket: [u8; 32], challenge: BlobRef) {
        if self.challenges.contains_key(&ticket) {
            return;
        }
        self.challenges.insert(ticket, challenge);
        self.order.push_back(ticket);
        if self.order.len() > MAX_TICKETS
            && let Some(oldest) = self.order.pop_front()
        {
            self.challenges.remove(&oldest);
        }
    }

    pub(crate) fn get(&self, ticket: &[u8; 32]) -> Option<BlobRef> {
        self.challenges.get(ticket).copied()
    }

    /// Returns all tickets with their challenges, oldest first.
    pub(crate) fn all(&self) -> impl Iterator<Item = ([u8; 32], BlobRef)> {
        self.order
            .iter()
            .filter_map(|ticket| Some((*ticket, *self.challenges.get(ticket)?)))
    }
}
