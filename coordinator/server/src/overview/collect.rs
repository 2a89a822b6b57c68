//! Collects the overview from the parts of the leader that know about it.

use std::collections::BTreeMap;

use obelysk_coordinator_core::view::{ItemState, View};
use obelysk_coordinator_identity::TokenRecord;
use obelysk_net::identity::{Id, unix_now};
use obelysk_net::service::accounts::{Limits, Usage};
use obelysk_net::watch::WatchExt as _;

use super::report::{
    CoordinatorStatus, CredentialLoad, ExpiringClient, GpuNode, JoinTokens, ModelSupply, Overview,
    Storage, UnfitNode,
};
use super::storage;
use crate::accounts::Owner;
use crate::delivery::state::STATES;
use crate::delivery::status;
use crate::observer::unix_ms;
use crate::raft_membership;
use crate::shared::Shared;

/// A join token that was made to last longer than this is one for a fleet. Others are meant to end.
const MIN_FLEET_TOKEN_S: u64 = 7 * 86_400;

/// Builds the overview without details of jobs. Clients' ids stand in for their names.
pub(super) fn overview(shared: &Shared, view: &View) -> Overview {
    let tokens = shared.admissions.tokens_after(Id([0; 16]), usize::MAX);
    let states = STATES.into_iter().map(str::to_owned);
    let expiring = shared.accounts.expiring_clients(unix_now()).into_iter();
    let expiring = expiring.map(|client| ExpiringClient {
        id: Some(client.id),
        name: client.name,
        expires_unix_s: client.expires_unix_s,
    });
    let mut overview = Overview {
        expiring_clients: expiring.collect(),
        submissions: states.zip(status::counts(shared)).collect(),
        join_tokens: fleet_tokens(&tokens, unix_now()),
        unix_ms: unix_ms(),
        credentials: credentials(shared, view),
        store_failure: shared
            .store
            .write_health
            .current_problem()
            .map(|(_, cause)| cause),
        ..coordinators(shared)
    };
    add_supply(shared, view, &mut overview);
    overview
}

pub(super) fn own_storage(shared: &Shared) -> Storage {
    let is_leader = shared.leader_term().is_some();
    storage::measure(&shared.blobs, &shared.config.arriving, is_leader)
}

/// Builds the part of the overview that a follower has too.
pub(super) fn coordinators(shared: &Shared) -> Overview {
    let own = CoordinatorStatus {
        address: shared.addresses.first().cloned().unwrap_or_default(),
        leads: shared.leader_term().is_some(),
        votes: true,
        live: true,
        storage: own_storage(shared),
        ..CoordinatorStatus::default()
    };
    let mut coordinators = Vec::new();
    match &shared.raft {
        None => coordinators.push(own),
        Some(raft) => {
            let membership = raft.membership().get();
            for member in membership.all() {
                let is_own = member.id() == raft.me().id();
                let peer = raft.peer(member.id());
                coordinators.push(CoordinatorStatus {
                    id: Some(format!("{:016x}", member.id())),
                    address: member.service.clone(),
                    leads: is_own && own.leads,
                    votes: membership.voters.contains(member),
                    live: peer.is_live,
                    is_foreign: peer.is_foreign,
                    is_unreachable: own.leads && shared.observer.closed_ports.contains(member.id()),
                    clock_offset_s: shared
                        .observer
                        .clock_offsets
                        .get(member.id())
                        .filter(|_| own.leads),
                    log_format: peer
                        .is_live
                        .then_some(obelysk_coordinator_consensus::LOG_FORMAT),
                    storage: if is_own {
                        own.storage
                    } else {
                        shared.observer.peer_storage.get(member.id())
                    },
                });
            }
        }
    }
    // A blob must reach a majority, so a voter that cannot store it is as good as lost.
    let is_full =
        |member: &&CoordinatorStatus| member.votes && member.live && member.storage.is_full;
    let full_voters = coordinators.iter().filter(is_full).count() as i64;
    Overview {
        margin: raft_membership::margin(shared).spare() - full_voters,
        coordinators,
        ..Overview::default()
    }
}

fn add_supply(shared: &Shared, view: &View, overview: &mut Overview) {
    let supply = shared.supply.overview();
    overview.capable_nodes = supply.capable_nodes;
    overview.autoscaler = shared.supply.autoscaler();
    let backlogs = shared.supply.backlogs.all();
    overview.backlog_jobs = backlogs.iter().map(|(_, it)| u64::from(it.jobs)).sum();
    for node in supply.nodes.iter().filter(|node| node.gpu_bytes > 0) {
        overview.gpu_nodes.push(GpuNode {
            node: Some(node.id),
            memory_bytes: node.gpu_bytes,
        });
    }
    for model in &supply.models {
        let mut unfit_nodes = Vec::new();
        for node in &supply.nodes {
            // A node may have one obstacle to proving, and another to generation.
            let problems = node.problems.iter().filter(|p| p.model == model.id);
            let reasons = Vec::from_iter(problems.clone().map(|p| p.obstacle.to_string()));
            unfit_nodes.extend(problems.take(1).map(|problem| UnfitNode {
                node: Some(node.id),
                name: node.name.clone(),
                cause: problem.obstacle.name().to_owned(),
                reason: reasons.join("; also, "),
            }));
        }
        let short_id = || hex::encode(&model.id.0[..4]);
        overview.models.push(ModelSupply {
            id: Some(model.id),
            name: model.name.clone().unwrap_or_else(short_id),
            open_jobs: view
                .jobs
                .iter()
                .filter(|job| job.model == model.id.0)
                .count() as u32,
            capable_nodes: model.provers,
            unfit_nodes,
        });
    }
}

fn credentials(shared: &Shared, view: &View) -> Vec<CredentialLoad> {
    let new_load = |owner: Owner, month: Usage| {
        let limits = shared.accounts.limits(owner);
        CredentialLoad {
            id: owner.client(),
            name: owner.to_string(),
            weight: limits.weight,
            quota_used: quota_used(&limits, &month),
            month,
            ..CredentialLoad::default()
        }
    };
    let mut loads: BTreeMap<Owner, CredentialLoad> = BTreeMap::new();
    for (owner, month) in shared.accounts.month_totals() {
        loads.insert(owner, new_load(owner, month));
    }
    for job in &view.jobs {
        // A stored job may have no owner.
        let owner = shared
            .accounts
            .owner_of(job.job)
            .unwrap_or(Owner::Anonymous);
        let load = loads
            .entry(owner)
            .or_insert_with(|| new_load(owner, Usage::default()));
        load.open_jobs += 1;
        for item in &job.items {
            load.ready_items += u32::from(item.state == ItemState::Ready);
            load.running_items += u32::from(matches!(item.state, ItemState::Leased { .. }));
        }
    }
    let mut loads: Vec<CredentialLoad> = loads.into_values().collect();
    loads.sort_by_key(|load| std::cmp::Reverse(load.open_jobs));
    loads
}

fn quota_used(limits: &Limits, month: &Usage) -> Option<f64> {
    let quotas = [
        (limits.monthly_tokens, month.tokens() as f64),
        (limits.monthly_cpu_seconds, month.cpu_us as f64 / 1e6),
        (limits.monthly_gpu_seconds, month.gpu_us as f64 / 1e6),
    ];
    let part = |(quota, used): (Option<u64>, f64)| match quota? {
        0 => Some(1.0),
        quota => Some(used / quota as f64),
    };
    quotas.into_iter().filter_map(part).reduce(f64::max)
}

/// Adds up the join tokens for fleets. Spent and expired tokens count until they are revoked or
/// dropped, so that an alert does not end when its token does.
pub(super) fn fleet_tokens(tokens: &[TokenRecord], now_unix_s: u64) -> Option<JoinTokens> {
    let fleet = tokens.iter().filter(|token| {
        !token.revoked
            && token.expires_unix_s.saturating_sub(token.created_unix_s) > MIN_FLEET_TOKEN_S
    });
    let last = fleet
        .clone()
        .max_by_key(|token| (token.uses_left() > 0, token.expires_unix_s))?;
    let current = fleet.filter(|token| token.expires_unix_s > now_unix_s);
    Some(JoinTokens {
        expires_unix_s: last.expires_unix_s,
        uses: current.clone().map(|token| u64::from(token.uses)).sum(),
        uses_left: current.map(|token| u64::from(token.uses_left())).sum(),
    })
}
