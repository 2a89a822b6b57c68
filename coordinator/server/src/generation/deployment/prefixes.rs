//! Lets the sequences on the stages serve as a prefix cache. They share the nodes' sequence memory,
//! from which the least recently used is evicted.

use std::collections::BTreeSet;
use std::time::Instant;

use obelysk_net::identity::Id;
use obelysk_net::service::stages::{Prefix, ToNode};

use super::Deployment;
use crate::generation::host::Hosts;

impl Deployment {
    /// Makes a replica's stages and mirrors copy the rows `from` to a new sequence. Nodes handle
    /// frames in order, so the original may be released right afterwards.
    pub(super) fn send_fork(&mut self, replica: usize, from: Prefix, sequence: u64, hosts: &Hosts) {
        let route = self.replicas[replica].route();
        let mut ids: BTreeSet<_> = self.mirrors(&route, hosts).into_values().collect();
        ids.extend(route.iter().map(|hop| hop.host));
        let model = Id(self.model);
        for id in ids {
            if let Some(host) = hosts.get(&id) {
                self.visited_hosts.insert(id);
                let frame = ToNode::Fork {
                    model,
                    from,
                    sequence,
                };
                host.send(frame, Vec::new());
            }
        }
    }

    /// Releases sequences whose rows a proof takes from the stages, and retains copies of those that
    /// later prompts can start from.
    pub(super) fn hand_over(&mut self, prefixes: &[Prefix], hosts: &Hosts) {
        for &prefix in prefixes {
            if let Some(replica) = self.replica_of(prefix.sequence)
                && let Some(copy) = self.replicas[replica].retain_copy(prefix)
            {
                self.retained_at.insert(copy, Instant::now());
                self.send_fork(replica, prefix, copy, hosts);
            }
            self.release(prefix.sequence);
        }
    }
}
