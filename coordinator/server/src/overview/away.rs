//! Lists the admitted nodes that are not connected, including those that this leader has never seen.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use obelysk_net::identity::Id;
use obelysk_wire::NodeState;

use super::report::AwayNode;
use crate::commands::ClusterSnapshot;
use crate::shared::Shared;

/// A fleet that scales leaves thousands of members behind, and the overview is sent every second.
const MAX_AWAY_NODES: usize = 32;

/// Returns the nodes that left last, the latest first.
pub(super) fn away_nodes(shared: &Shared, snapshot: &ClusterSnapshot) -> Vec<AwayNode> {
    let seen: BTreeMap<_, _> = snapshot
        .machines
        .values()
        .map(|node| (node.key, node))
        .collect();
    let mut members = shared.admissions.members_after(Id([0; 32]), usize::MAX);
    members.retain(|member| member.evicted.is_none());
    // The order among those that left before this leader's term is a guess.
    members.sort_by_key(|member| Reverse(member.joined_unix_s));
    let mut away_nodes = Vec::new();
    for member in members {
        let node = seen.get(&member.id);
        if node.is_some_and(|node| node.state != NodeState::Away) {
            continue;
        }
        let departure = node.and_then(|node| node.departure);
        let reason = match departure {
            Some(departure) if departure.is_clean => "it was stopped or drained",
            Some(_) => "its connection was lost",
            None => "it has not connected since the leading coordinator started",
        };
        away_nodes.push(AwayNode {
            node: Some(member.id),
            name: member.name,
            away_s: departure.map_or(snapshot.uptime_s, |it| it.at.elapsed().as_secs()),
            reason: reason.to_owned(),
        });
    }
    away_nodes.sort_by_key(|node| node.away_s);
    away_nodes.truncate(MAX_AWAY_NODES);
    away_nodes
}
