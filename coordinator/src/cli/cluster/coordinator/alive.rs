//! Implements `obelysk coordinator alive`, a liveness and readiness probe for supervisors. It
//! contacts only the coordinator at the given address.

use super::raft_membership::fetch_membership;
use crate::cli::args::AdminArgs;
use crate::cli::cluster::admin_client::{AdminClient, unexpected_response};
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use obelysk_coordinator_server::STANDALONE_REFUSAL;
use obelysk_wire::{Message, NodesAfter};

/// Runs `coordinator alive`.
pub(crate) fn run(
    out: &Out,
    home: &Home,
    address: &str,
    require_ready: bool,
    admin: &AdminArgs,
) -> Result<(), Failure> {
    runtime()?.block_on(async {
        let (admin_client, is_leader) = AdminClient::open_at(home, admin, address).await?;
        if is_leader {
            // A leader must also be able to serve a request. Listing the nodes after the highest
            // possible id is a cheap one.
            match admin_client.request(Message::NodesAfter(NodesAfter { node: [u8::MAX; 32] })).await? {
                Message::Nodes(_) => {}
                other => return Err(unexpected_response(&other)),
            }
        }
        let (is_voter, knows_leader) = match fetch_membership(&admin_client).await {
            Ok(membership) => {
                let is_voter = membership.members.iter().any(|member| member.id == membership.own && member.votes);
                (is_voter, membership.leader != 0)
            }
            // A standalone coordinator has no Raft membership, and leads as long as its log works.
            Err(failure) if is_leader && failure.error.to_string().contains(STANDALONE_REFUSAL) => (true, true),
            Err(failure) => return Err(failure),
        };
        admin_client.close();
        // In Raft terms: leader, no leader known, voting follower, or learner.
        let state = match (is_leader, knows_leader, is_voter) {
            (true, ..) => "leads",
            (_, false, _) => "knows no leader",
            (_, _, true) => "votes",
            (_, _, false) => "learns",
        };
        out.json(&serde_json::json!({ "address": address, "leads": is_leader, "votes": is_voter, "leader_known": knows_leader }));
        out.line(state);
        if require_ready && !(is_leader || knows_leader && is_voter) {
            let error = anyhow::anyhow!("the coordinator at {address} answers, but is not ready: it {state}");
            return Err(Failure { code: Code::Cluster, error });
        }
        Ok(())
    })
}
