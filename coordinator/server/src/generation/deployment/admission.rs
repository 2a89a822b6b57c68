//! Starts waiting prompts as memory allows, so that credentials share it
//! [fairly](crate::generation::fairness).
//!
//! Any prompt may use free memory. A prompt that finds none evicts retained sequences, and then
//! preempts those of credentials above their share, which are prefilled again later.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use obelysk_net::service::generate::{Prompt, Update};

use super::{Deployment, MAX_RETAINED, MAX_RUNNING};
use crate::accounts::Owner;
use crate::generation::fairness::{Amounts, Occupant, preemption_order};
use crate::generation::host::Hosts;
use crate::generation::pipeline::Pipeline;
use crate::generation::requests::{Listener, Waiting, progress};

/// Tokens by which a preempted sequence advances before it can be preempted again. Otherwise short
/// requests could make it repeat its prefill for ever.
const PROTECTED_TOKENS: usize = 32;
/// Time after which a credential that has nothing running may preempt the sequences that passed it.
const OVERTAKING_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the progress that a prompt which starts now may reach undisturbed.
fn protected_progress(prompt: &Prompt) -> usize {
    // A client with masks sets its own pace, so it must not be waited for.
    progress(prompt)
        + if prompt.is_masked {
            1
        } else {
            PROTECTED_TOKENS
        }
}

impl Deployment {
    /// Starts prompts, each time the next of the credential that holds the least.
    pub(super) fn admit(&mut self, hosts: &Hosts) {
        let mut blocked = BTreeSet::new();
        while !self.waiting.is_empty() {
            let held: Amounts = self.replicas.iter().flat_map(Pipeline::running).collect();
            let may_start = |owner| !blocked.contains(&owner);
            let Some(mut next) = self.waiting.pop_fairest(&held, may_start) else {
                return;
            };
            let owner = next.listener.client.account.owner;
            let is_starving =
                held.of(owner) == 0 && next.listener.queued_at.elapsed() > OVERTAKING_TIMEOUT;
            // The prompts of one request share a proof, which takes its rows from one replica.
            let sibling = self.running.iter().rev().find_map(|(sequence, other)| {
                Arc::ptr_eq(&other.client, &next.listener.client).then_some(*sequence)
            });
            let ranked = self.rank_replicas(owner, &next.prompt, sibling, hosts);
            let replica = self
                .find_room(&ranked, owner, &next.prompt, hosts)
                .or_else(|| {
                    let mut ranked = ranked.iter().copied();
                    let replica = ranked
                        .find(|&replica| self.preempt_for(replica, &next, is_starving, hosts))?;
                    if is_starving {
                        // Otherwise its victims would take the room back at once.
                        next.listener.protected_until = protected_progress(&next.prompt);
                    }
                    Some(replica)
                });
            if let Some(replica) = replica {
                self.start(replica, next, hosts);
            } else if let Some(reason) = self.lasting_lack_of_memory(&next.prompt, hosts) {
                next.listener.send(Update::Failed(reason));
            } else {
                blocked.insert(owner);
                self.waiting.push_front(next);
            }
        }
    }

    fn start(&mut self, index: usize, waiting: Waiting, hosts: &Hosts) {
        let Waiting {
            mut listener,
            prompt,
        } = waiting;
        let account = listener.client.account;
        let replica = &mut self.replicas[index];
        let cached = replica.longest_prefix(account.owner, &prompt);
        let draft = listener.draft_source(&prompt);
        let reports_cached = !listener.has_started && prompt.scoring.is_none();
        let sequence = replica.start(account, prompt, listener.client.end_tokens.clone());
        replica.set_draft_source(sequence, draft);
        if let Some(cached) = cached {
            replica.copy_rows(cached, sequence);
            self.send_fork(index, cached, sequence, hosts);
            if reports_cached {
                listener.send(Update::Cached {
                    prompt: listener.index,
                    tokens: cached.rows,
                });
            }
        }
        listener.has_started = true;
        self.running.insert(sequence, listener);
    }

    /// Returns the reason for refusing a prompt that no planned route has memory for.
    fn lasting_lack_of_memory(&self, prompt: &Prompt, hosts: &Hosts) -> Option<String> {
        let rows = self.shape.memory_rows(prompt);
        let routes = self.layout.routes().iter();
        let capacity = routes
            .filter_map(|route| self.capacity(route, hosts))
            .max()?;
        let remedy = "add nodes, or lower the number of tokens";
        (rows > capacity && self.layout.has_planned_for(rows)).then(|| {
            let [capacity, rows] =
                [capacity, rows].map(|rows| rows.saturating_sub(self.shape.state_rows()));
            format!("the nodes have memory for {capacity} tokens, and {rows} are needed: {remedy}")
        })
    }

    /// Makes room for a prompt on the first of these replicas that needs no preemption for it.
    pub(super) fn find_room(
        &mut self,
        ranked: &[usize],
        owner: Owner,
        prompt: &Prompt,
        hosts: &Hosts,
    ) -> Option<usize> {
        ranked.iter().copied().find(|&replica| {
            // The prefix becomes the last of its credential's sequences that making room evicts.
            let cached = self.replicas[replica].longest_prefix(owner, prompt);
            if let Some(at) = cached.and_then(|rows| self.retained_at.get_mut(&rows.sequence)) {
                *at = Instant::now();
            }
            self.make_room(replica, self.rows_needed(replica, prompt), None, hosts)
        })
    }

    /// Returns a prompt's rows, with those that a retiring replica still has on the same nodes.
    fn rows_needed(&self, replica: usize, prompt: &Prompt) -> usize {
        let is_neighbour =
            |other: &&Pipeline| other.is_retiring && other.shares_nodes(&self.replicas[replica]);
        let neighbours = self.replicas.iter().filter(is_neighbour);
        self.shape.memory_rows(prompt) + neighbours.map(Pipeline::reserved_rows).sum::<usize>()
    }

    /// Preempts as few sequences as let a prompt start, or none if fairness allows too few.
    fn preempt_for(
        &mut self,
        replica: usize,
        next: &Waiting,
        is_starving: bool,
        hosts: &Hosts,
    ) -> bool {
        let pipeline = &self.replicas[replica];
        // Short sequences use up a replica's slots before its memory.
        let slot_rows = self.capacity(&pipeline.route(), hosts).unwrap_or(0) / MAX_RUNNING;
        let size = |prompt: &Prompt| self.shape.memory_rows(prompt).max(slot_rows);
        let occupant = |(sequence, prompt): (u64, &Prompt)| {
            let listener = self.running.get(&sequence)?;
            Some(Occupant {
                sequence,
                account: listener.client.account,
                size: size(prompt),
                is_protected: progress(prompt) < listener.protected_until,
                has_overtaken: is_starving && listener.queued_at > next.listener.queued_at,
            })
        };
        let occupants = pipeline.unfinished().filter_map(occupant).collect();
        let account = next.listener.client.account;
        let victims = preemption_order(occupants, account, size(&next.prompt));
        let rows = self.rows_needed(replica, &next.prompt);
        if victims.is_empty() || !self.has_room(replica, rows, &victims, hosts) {
            return false;
        }
        for victim in victims {
            if let Some(prompt) = self.replicas[replica].preempt(victim)
                && let Some(mut listener) = self.running.remove(&victim)
            {
                listener.protected_until = protected_progress(&prompt);
                self.requeue(listener, prompt);
            }
            if self.make_room(replica, rows, None, hosts) {
                return true;
            }
        }
        false
    }

    /// Puts a preempted prompt at the front of its credential's queue.
    pub(super) fn requeue(&mut self, mut listener: Listener, prompt: Prompt) {
        listener.queued_at = Instant::now();
        self.waiting.push_front(Waiting { listener, prompt });
    }

    /// Returns whether `rows` would fit without the retained sequences and the `preempted` ones.
    pub(super) fn has_room(
        &self,
        replica: usize,
        rows: usize,
        preempted: &[u64],
        hosts: &Hosts,
    ) -> bool {
        let pipeline = &self.replicas[replica];
        let capacity = self.capacity(&pipeline.route(), hosts).unwrap_or(0);
        let running = pipeline.slots_in_use() - preempted.len();
        let retained = pipeline.retained().filter(|own| !self.is_exporting(*own));
        let freed: usize = retained
            .chain(preempted.iter().copied())
            .filter_map(|sequence| pipeline.reservation(sequence))
            .map(|(_, rows)| rows)
            .sum();
        let budget = self.row_budget(&pipeline.route(), hosts).unwrap_or(0);
        // One sequence may exceed the budget, or a long one would never start beside another model.
        let is_alone = running == 0 && self.exports.is_empty();
        rows <= capacity
            && running < MAX_RUNNING
            && (is_alone || pipeline.reserved_rows() - freed + rows <= budget)
    }

    /// Evicts retained sequences other than `spared` if a sequence can then start, and returns
    /// whether it can.
    pub(super) fn make_room(
        &mut self,
        replica: usize,
        rows: usize,
        spared: Option<u64>,
        hosts: &Hosts,
    ) -> bool {
        let has_room = self.has_room(replica, rows, &[], hosts);
        if has_room {
            let budget = self.row_budget(&self.replicas[replica].route(), hosts);
            self.evict_until_fits(replica, rows, budget.unwrap_or(0), spared);
        }
        has_room
    }

    /// Evicts a replica's retained sequences, other than `spared`, until `rows` more fit within
    /// `limit`. Each is the least recently used of the credential that retains the most for its
    /// weight. Returns whether they fit.
    pub(super) fn evict_until_fits(
        &mut self,
        replica: usize,
        rows: usize,
        limit: usize,
        spared: Option<u64>,
    ) -> bool {
        while self.replicas[replica].reserved_rows() + rows > limit
            || self.retained_at.len() > MAX_RETAINED
        {
            let pipeline = &self.replicas[replica];
            let evictable: Vec<_> = pipeline
                .retained()
                .filter(|sequence| Some(*sequence) != spared && !self.is_exporting(*sequence))
                .filter_map(|sequence| Some((sequence, pipeline.reservation(sequence)?)))
                .collect();
            let held: Amounts = evictable.iter().map(|(_, rows)| *rows).collect();
            let Some((victim, _)) = evictable.into_iter().min_by_key(|(sequence, (own, _))| {
                let load = Reverse(held.load_of(own.owner));
                (load, self.retained_at.get(sequence))
            }) else {
                break;
            };
            self.release(victim);
        }
        self.replicas[replica].reserved_rows() + rows <= limit
    }
}
