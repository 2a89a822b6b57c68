//! Keeps the links of a continued proof on the nodes that retain their parent's keys and values.
//!
//! The node that proves a group of a link retains that group's *state*, and is its *holder*. A link that
//! relies on its parent's states gives each group to its holder, and ends at once if an item reaches a
//! node without the state. Its client then submits a job that restores the states with a forward pass,
//! and that any nodes can prove.
//!
//! The holders are not in the replicated log, so after a change of leader each chain is restored once.

use std::collections::{BTreeMap, BTreeSet};

use obelysk_net::engine::WorkKind;
use obelysk_net::engine::links::{LinkStates, STATE_MISSING, is_state_missing};

use crate::job::{ForwardSource, Job};
use crate::member_table::Member;
use crate::outcome::JobFailure;
use crate::state::State;
use crate::state_holders::TextKey;
use crate::types::{JobId, NodeId};

/// A holder with this many jobs hands its groups of a link to an idle node. Otherwise all conversations
/// with one system prompt would stay on the nodes that proved it.
const MAX_JOBS_AT_HOLDER: usize = 4;

impl Job {
    /// Returns whether only the holders of its parent's states can do this job's items.
    pub(super) fn relies_on_states(&self) -> bool {
        self.link.is_some_and(|link| link.required().is_some())
    }

    /// Returns whether the forward results include the hidden states of the parent's rows.
    pub(super) fn restores_states(&self) -> bool {
        self.link.is_some_and(|link| link.restores)
    }

    /// Returns whether a failure for this reason ends the job, and is no fault of its node.
    pub(super) fn lacks_state(&self, reason: &str) -> bool {
        self.relies_on_states() && is_state_missing(reason)
    }
}

impl State {
    /// Declares that a job is a link of a continued proof. The job is open, or is the next to be
    /// submitted. Its states must be named for its owner alone, or one client could find out what
    /// another has proved.
    pub fn mark_link(&mut self, id: JobId, link: LinkStates) {
        let Some(job) = self.jobs.get_mut(&id) else {
            self.next_link = Some((id, link));
            return;
        };
        if job.link.replace(link).is_some() {
            return;
        }
        // No piece proves the hidden states of the parent's rows. A node that lies about them shows
        // only in a later group's failure, as a stage of generation does.
        if link.restores {
            job.forward_source = ForwardSource::Stages;
        }
        let model = job.model;
        let Some(parent) = link.parent else { return };
        let nodes = match link.restores {
            true => self.nodes_for(&model, &parent),
            false => (self.state_holders.get(&parent, self.now_ms)).map(<[NodeId]>::to_vec),
        };
        if let Some((job, nodes)) = self.jobs.get_mut(&id).zip(nodes) {
            for (group, node) in (0..job.groups).zip(nodes) {
                job.assign_group(group, node);
            }
        }
    }

    /// Returns whether a link should rely on a text's states. Their holders must be available, and
    /// have no backlog that an idle node could relieve.
    #[must_use]
    pub fn can_continue(&self, model: &[u8; 32], text: &TextKey) -> bool {
        let holders = self.state_holders.get(text, self.now_ms);
        holders.is_some() && self.nodes_for(model, text).as_deref() == holders
    }

    /// Returns the node that should prove each group of a link with this parent: its holder, or an idle
    /// node if the holder has a backlog. Returns `None` unless all holders are available.
    fn nodes_for(&self, model: &[u8; 32], parent: &TextKey) -> Option<Vec<NodeId>> {
        let holders = self.state_holders.get(parent, self.now_ms)?;
        let mut jobs_at: BTreeMap<NodeId, usize> = (self.nodes_with(model))
            .filter(|(node, _)| !self.fleet.is_suspended(*node, self.now_ms))
            .map(|(node, _)| (node, 0))
            .collect();
        for job in self.jobs.values() {
            let nodes = (0..job.groups).filter_map(|group| job.assigned_node(group));
            for node in nodes.collect::<BTreeSet<_>>() {
                jobs_at.entry(node).and_modify(|jobs| *jobs += 1);
            }
        }
        let idle = jobs_at.iter().filter(|(_, jobs)| **jobs == 0);
        let mut idle: Vec<NodeId> = idle.map(|(node, _)| *node).collect();
        let mut successors = BTreeMap::new();
        for holder in holders.iter().copied().collect::<BTreeSet<_>>() {
            // A far smaller or slower node would not relieve it.
            let is_comparable = |node: &NodeId| {
                2 * self.speed(*node) >= self.speed(holder)
                    && self.device_memory(*node) >= self.device_memory(holder) / 2
            };
            if *jobs_at.get(&holder)? >= MAX_JOBS_AT_HOLDER
                && let Some(index) = idle.iter().position(is_comparable)
            {
                successors.insert(holder, idle.remove(index));
            }
        }
        let node = |holder| *successors.get(holder).unwrap_or(holder);
        Some(holders.iter().map(node).collect())
    }

    /// Returns the memory that a link of this model may count on, or 0 if no node has reported any.
    /// It is the median, so that one small node does not shorten every link.
    #[must_use]
    pub fn link_memory(&self, model: &[u8; 32]) -> u64 {
        let sizes = self
            .nodes_with(model)
            .map(|(node, _)| self.device_memory(node));
        let mut sizes: Vec<u64> = sizes.filter(|bytes| *bytes > 0).collect();
        sizes.sort_unstable();
        let median = sizes.get(sizes.len().saturating_sub(1) / 2);
        median.copied().unwrap_or(0)
    }

    /// Returns the connected nodes that have a model.
    fn nodes_with(&self, model: &[u8; 32]) -> impl Iterator<Item = (NodeId, &Member)> {
        self.members.iter().filter(move |(node, member)| {
            *node != NodeId::REFEREE
                && self.members.is_connected(*node)
                && member.models.contains(model)
        })
    }

    /// Records the holders of a finished link's states, and of its parent's.
    pub(super) fn record_holders(&mut self, id: JobId) {
        let Some((job, link)) = self.jobs.get(&id).and_then(|job| Some((job, job.link?))) else {
            return;
        };
        let author = |group| Some(job.accepted(WorkKind::Prove, group)?.node);
        let Some(holders) = (0..job.groups).map(author).collect::<Option<Vec<_>>>() else {
            return;
        };
        for text in link.parent.into_iter().chain([link.own]) {
            self.state_holders
                .insert(text, holders.clone(), self.now_ms);
        }
    }

    /// Forgets the states on which a job relies, and returns its failure. The job is replaced, so it counts
    /// as cancelled, which the log shows only by the first words of the reason.
    pub(super) fn give_up_states(&mut self, id: JobId) -> JobFailure {
        if let Some(text) = self.jobs.get(&id).and_then(|job| job.link?.required()) {
            self.state_holders.remove(&text);
        }
        JobFailure::Pieces(format!(
            "the job was cancelled, because {STATE_MISSING}; its client submits it again with a \
             forward pass"
        ))
    }
}

#[cfg(test)]
mod tests;
