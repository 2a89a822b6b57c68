//! Moves answers in progress off a *retiring* replica, whose route still works but is being
//! replaced, without pausing them.
//!
//! The retiring replica admits nothing and goes on decoding. Meanwhile another replica prefills a
//! *successor* of each sequence, which takes over once it has caught up. An answer that finds no
//! room, and a text that is scored, finish where they are.

use obelysk_net::identity::Id;
use obelysk_net::service::stages::ToNode;

use super::Deployment;
use crate::generation::host::Hosts;
use crate::generation::pipeline::Hop;
use crate::generation::routes::Route;

/// Number of sequences that move at a time. Their successors then fill a pass.
const MAX_MOVES: usize = 8;

/// Returns whether a route can go on working beside these. A node that is in both with different
/// segments needs two stages, for which a GPU has no memory.
pub(super) fn can_run_beside(route: &[Hop], others: &[Route], hosts: &Hosts) -> bool {
    let is_compatible = |hop: &Hop, other: &Hop| {
        let host = &hosts[&hop.host];
        hop.host != other.host || hop == other || !host.latency.has_gpu
    };
    let mut others = others.iter().flatten();
    others.all(|other| route.iter().all(|hop| is_compatible(hop, other)))
}

impl Deployment {
    /// Feeds successors the latest tokens, lets those take over that have caught up, and starts more.
    pub(super) fn advance_moves(&mut self, hosts: &Hosts) {
        for (sequence, successor) in std::mem::take(&mut self.successors) {
            let Some([old, new]) = self.replicas_of_move(sequence, successor) else {
                self.release(successor);
                continue;
            };
            let tokens = self.replicas[old].tokens(sequence).to_vec();
            if self.replicas[new].follow(successor, &tokens) {
                self.complete_move(sequence, successor);
            } else {
                self.successors.insert(sequence, successor);
            }
        }
        for old in 0..self.replicas.len() {
            if self.replicas[old].is_retiring {
                // Proofs take their rows from replicas that stay.
                self.replicas[old].release_finished();
                self.start_moves(old, hosts);
            }
        }
    }

    /// Returns the replicas of an unfinished sequence and of its successor.
    fn replicas_of_move(&self, sequence: u64, successor: u64) -> Option<[usize; 2]> {
        self.running.get(&sequence)?;
        let new = self.replica_of(successor)?;
        Some([self.replica_of(sequence)?, new])
    }

    fn start_moves(&mut self, old: usize, hosts: &Hosts) {
        // Nodes that are in both routes hold a moving sequence twice, and share their time.
        let mut others = self.replicas.iter().filter(|other| !other.is_retiring);
        let shares_nodes = others.any(|other| other.shares_nodes(&self.replicas[old]));
        let limit = if shares_nodes { 1 } else { MAX_MOVES };
        let movable: Vec<u64> = self.replicas[old]
            .unfinished()
            .filter(|(sequence, prompt)| {
                prompt.scoring.is_none() && !self.successors.contains_key(sequence)
            })
            .map(|(sequence, _)| sequence)
            .collect();
        for sequence in movable {
            if self.successors.len() >= limit {
                return;
            }
            let Some((account, rows)) = self.replicas[old].reservation(sequence) else {
                continue;
            };
            let fits = |new: usize| {
                !self.replicas[new].is_retiring && self.has_room(new, rows, &[], hosts)
            };
            if !self.running.contains_key(&sequence) || !(0..self.replicas.len()).any(fits) {
                continue;
            }
            let Some(prompt) = self.replicas[old].prompt_mut(sequence).cloned() else {
                continue;
            };
            let ranked = self.rank_replicas(account.owner, &prompt, None, hosts);
            let mut ranked = ranked.into_iter();
            let Some(new) = ranked.find(|&new| self.make_room(new, rows, None, hosts)) else {
                continue;
            };
            let successor = self.replicas[new].start_successor(account, &prompt);
            self.successors.insert(sequence, successor);
            // A stage that both routes have answers the successor's rows from a copy.
            let from = self.replicas[old].done_prefix(sequence);
            let new_route = self.replicas[new].route();
            for hop in self.replicas[old].route() {
                let host = &hosts[&hop.host];
                if from.rows > 0 && new_route.contains(&hop) {
                    let fork = ToNode::Fork {
                        model: Id(self.model),
                        from,
                        sequence: successor,
                    };
                    host.send(fork, Vec::new());
                }
            }
        }
    }

    /// Lets the successors of a replica's sequences take over at once, because its route has ended.
    pub(super) fn complete_moves_from(&mut self, old: usize) {
        let is_own = |sequence: &u64, _: &mut u64| self.replicas[old].contains(*sequence);
        let moves: Vec<_> = self.successors.extract_if(.., is_own).collect();
        for (sequence, successor) in moves {
            self.complete_move(sequence, successor);
        }
    }

    /// Replaces a sequence by its successor. A token that is on its way is computed again.
    fn complete_move(&mut self, sequence: u64, successor: u64) {
        if let Some([old, new]) = self.replicas_of_move(sequence, successor)
            && let Some(prompt) = self.replicas[old].preempt(sequence)
            && let Some(listener) = self.running.remove(&sequence)
        {
            tracing::debug!(model = %Id(self.model), "an answer moved to another route");
            let draft = listener.draft_source(&prompt);
            self.replicas[new].take_over(successor, prompt, listener.client.end_tokens.clone());
            self.replicas[new].set_draft_source(successor, draft);
            self.running.insert(successor, listener);
        } else {
            self.release(successor);
        }
    }
}
