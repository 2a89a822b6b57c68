//! Defines the scheduler's state. Sibling modules add its methods, by topic.

use std::collections::{BTreeMap, BTreeSet};

use obelysk_net::engine::links::LinkStates;
use obelysk_wire::BlobRef;

use crate::agenda::Entry;
use crate::fleet::Fleet;
use crate::job::Job;
use crate::leases::Leases;
use crate::member_table::Members;
use crate::share_table::Shares;
use crate::state_holders::StateHolders;
use crate::ticket_table::TicketChallenges;
use crate::types::{JobId, NodeId, Policy, Reservation, Work};
use crate::worker_set::WorkerState;

/// The scheduler's whole state.
#[derive(Debug, Clone)]
pub struct State {
    pub(super) policy: Policy,
    /// The scheduler's own clock, which counts only the time during which it could receive inputs.
    pub(super) now_ms: u64,
    /// The caller's clock at the previous input.
    pub(super) clock_ms: Option<u64>,
    /// Epoch (unique number) of the next lease.
    pub(super) next_epoch: u64,
    /// Epochs below this were granted by earlier leaders.
    pub(super) first_epoch_of_term: u64,
    /// Sequence number of the next job, in order of arrival.
    pub(super) next_job_number: u64,
    /// The nodes in the cluster, with their connection states.
    pub(super) members: Members,
    /// Cached state of the members that are available for work.
    pub(super) workers: BTreeMap<NodeId, WorkerState>,
    pub(super) leases: Leases,
    /// Results that are being checked, by epoch.
    pub(super) checking: BTreeMap<u64, (JobId, Work)>,
    pub(super) jobs: BTreeMap<JobId, Job>,
    /// Estimates of the nodes' speed and memory, and of the cost of work.
    pub(super) fleet: Fleet,
    /// The priority and weighted usage of each job, for fair queuing.
    pub(super) shares: Shares,
    /// The nodes that count as busy although they have no lease.
    pub(super) reservations: BTreeMap<NodeId, Reservation>,
    /// Jobs in order of arrival. The first is served first.
    pub(super) queue: Vec<JobId>,
    /// Ended jobs that are still on record, so that they are not opened again.
    pub(super) ended_jobs: BTreeSet<JobId>,
    /// The one challenge allowed under each ticket (the id of a permit to prove with hidden
    /// weights).
    pub(super) tickets: TicketChallenges,
    /// Set if no input has been applied since this scheduler was restored.
    pub(super) just_restored: bool,
    /// Scratch buffer for updates to a job's agenda (its index of items by state). It is empty
    /// between updates.
    pub(super) agenda_updates: Vec<(Work, Entry)>,
    /// The node that holds each group, by model.
    pub(super) placements: BTreeMap<[u8; 32], Vec<NodeId>>,
    /// Forward-pass results, saved during generation, for the job that is submitted next.
    pub(super) offered_forwards: Option<(JobId, Vec<(NodeId, BlobRef)>)>,
    /// That job, if its last stage chose all of its tokens.
    pub(super) attributed_job: Option<JobId>,
    /// That job, if it is a link of a continued proof.
    pub(super) next_link: Option<(JobId, LinkStates)>,
    /// The nodes that retain the keys and values of recent links.
    pub(super) state_holders: StateHolders,
}

impl State {
    /// Creates the state of an empty cluster.
    #[must_use]
    pub fn new(policy: Policy) -> Self {
        Self {
            policy,
            now_ms: 0,
            clock_ms: None,
            next_epoch: 1,
            first_epoch_of_term: 0,
            next_job_number: 1,
            members: Members::default(),
            workers: BTreeMap::new(),
            leases: Leases::default(),
            checking: BTreeMap::new(),
            jobs: BTreeMap::new(),
            fleet: Fleet::default(),
            shares: Shares::default(),
            reservations: BTreeMap::new(),
            queue: Vec::new(),
            ended_jobs: BTreeSet::new(),
            tickets: TicketChallenges::default(),
            just_restored: false,
            agenda_updates: Vec::new(),
            placements: BTreeMap::new(),
            offered_forwards: None,
            attributed_job: None,
            next_link: None,
            state_holders: StateHolders::default(),
        }
    }

    /// Returns the number of jobs in progress.
    #[must_use]
    pub fn jobs(&self) -> usize {
        self.jobs.len()
    }
}
