//! Implements `obelysk coordinator members|remove|transfer`, which show and change the Raft
//! membership of a cluster's coordinators. For each learner (a member that does not vote yet),
//! `members` also shows how many stored blobs it still lacks.

use crate::cli::args::AdminArgs;
use crate::cli::cluster::admin_client::{AdminClient, find_by_prefix, unexpected_response};
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::cluster::monitor::health::fetch_overview;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, hex};
use obelysk_coordinator_server::overview::{Request, Storage};
use obelysk_net::identity::unix_now;
use obelysk_wire::{KeptGet, Message, PeerLead, PeerRemove, Peers, PeersGet};
use std::collections::BTreeMap;

/// Runs `coordinator members`.
pub(crate) fn members(out: &Out, home: &Home, admin: &AdminArgs) -> Result<(), Failure> {
    runtime()?.block_on(async {
        // This must also work without a quorum, which is when it is needed most.
        let admin_client = AdminClient::open_any(home, admin).await?;
        let membership = fetch_membership(&admin_client).await?;
        let mut missing_blobs = BTreeMap::new();
        for member in membership.members.iter().filter(|member| !member.votes) {
            // `Kept` reports how many of the stored blobs a member lacks. A learner that does not
            // respond yet is listed without its blob status.
            if let Ok(Message::Kept(status)) = admin_client.request(Message::KeptGet(KeptGet { id: member.id })).await {
                missing_blobs.insert(member.id, status);
            }
        }
        let storage = fetch_storage(&admin_client, &membership).await;
        let is_full = |id: u64| storage.get(&id).is_some_and(|storage| storage.is_full);
        admin_client.close();
        let members_json = membership.members.iter().map(|member| {
            let missing_blobs = missing_blobs.get(&member.id).map(|status| {
                serde_json::json!({
                    "blobs": status.blobs, "bytes": status.bytes, "lacking": status.lacking, "lacking_bytes": status.lacking_bytes,
                })
            });
            // `peer` is the member's address for other coordinators, and `service` its address for
            // nodes and clients. `answers` marks the member that responded to this request.
            serde_json::json!({
                "id": format!("{:016x}", member.id), "key": hex(&member.entry.key), "peer": member.entry.peer, "service": member.entry.service,
                "leads": member.id == membership.leader, "votes": member.votes, "live": member.live, "answers": member.id == membership.own,
                "lacks": missing_blobs, "storage": storage.get(&member.id),
            })
        });
        let voters = membership.members.iter().filter(|member| member.votes);
        let live_voters = voters.clone().filter(|member| member.live).count();
        let full_voters = voters.clone().filter(|member| member.live && is_full(member.id)).count();
        let voters = voters.count();
        let majority = voters / 2 + 1;
        let spare = (live_voters - full_voters) as i64 - majority as i64;
        out.json(&serde_json::json!({
            "applied": membership.applied, "members": members_json.collect::<Vec<_>>(),
            "voters": voters, "live_voters": live_voters, "spare": spare,
        }));
        // Liveness is shown only from the leader's own view, or while there is no leader.
        let has_liveness = membership.leader == membership.own || membership.leader == 0;
        for member in &membership.members {
            let state = match (member.id == membership.leader, member.votes, member.live || !has_liveness) {
                (true, ..) => "leads",
                (_, _, false) => "away",
                (_, true, true) => "votes",
                (_, false, true) => "learns",
            };
            let missing_blobs = missing_blobs.get(&member.id).filter(|status| status.lacking > 0).map_or_else(String::new, |status| {
                let mib = |bytes: u64| bytes.div_ceil(1 << 20);
                format!(
                    ", lacks {} of {} blobs, {} of {} MiB",
                    status.lacking,
                    status.blobs,
                    mib(status.lacking_bytes),
                    mib(status.bytes)
                )
            });
            let disk = if is_full(member.id) { ", has a full disk" } else { "" };
            out.line(format_args!("{:016x}  {state:6} {} (coordinators: {}){missing_blobs}{disk}", member.id, member.entry.service, member.entry.peer));
        }
        if has_liveness {
            let margin = match spare {
                ..0 => format!("{majority} are needed"),
                0 => "the loss of one more would stop the cluster".to_owned(),
                _ => format!("{spare} more may be lost"),
            };
            let full = if full_voters > 0 { format!(", {full_voters} of them without disk space") } else { String::new() };
            out.note(&format!("{live_voters} of {voters} voters are reachable{full}; {margin}"));
        } else {
            out.note("the leader did not answer, so members that are away may be listed as voting");
        }
        if membership.leader == 0 {
            out.note("there is no leader: a majority of the coordinators must be running and able to reach each other");
        }
        Ok(())
    })
}

/// Fetches the members' storage by id, which only a leader knows.
async fn fetch_storage(admin_client: &AdminClient, membership: &Peers) -> BTreeMap<u64, Storage> {
    if membership.leader != membership.own {
        return BTreeMap::new();
    }
    let overview = fetch_overview(admin_client, &Request::default()).await;
    let members = overview.unwrap_or_default().coordinators.into_iter();
    members
        .filter_map(|member| Some((u64::from_str_radix(&member.id?, 16).ok()?, member.storage)))
        .collect()
}

/// Runs `coordinator remove`.
pub(crate) fn remove(out: &Out, home: &Home, id: &str, admin: &AdminArgs) -> Result<(), Failure> {
    send_member_request(out, home, id, admin, |id| {
        Message::PeerRemove(PeerRemove { id })
    })
}

/// Runs `coordinator transfer`.
pub(crate) fn transfer(out: &Out, home: &Home, id: &str, admin: &AdminArgs) -> Result<(), Failure> {
    send_member_request(out, home, id, admin, |id| {
        Message::PeerLead(PeerLead { id })
    })
}

fn send_member_request(
    out: &Out,
    home: &Home,
    id: &str,
    admin: &AdminArgs,
    make_request: impl Fn(u64) -> Message,
) -> Result<(), Failure> {
    runtime()?.block_on(async {
        let admin_client = AdminClient::open(home, admin).await?;
        let membership = fetch_membership(&admin_client).await?;
        let id = find_by_prefix(
            "coordinator",
            id,
            membership
                .members
                .iter()
                .map(|member| (member.id, format!("{:016x}", member.id))),
        )?;
        admin_client.execute(out, make_request(id)).await?;
        admin_client.close();
        Ok(())
    })
}

/// Returns the Raft membership as seen by the connected coordinator.
pub(crate) async fn fetch_membership(admin_client: &AdminClient) -> Result<Peers, Failure> {
    match admin_client
        .request(Message::PeersGet(PeersGet { unix_s: unix_now() }))
        .await?
    {
        Message::Peers(membership) => Ok(membership),
        other => Err(unexpected_response(&other)),
    }
}
