//! Holds what outlives a leadership term, from which each term's scheduler is built.

use std::sync::Arc;

use obelysk_coordinator_core::Policy;
use obelysk_coordinator_identity::Admissions;
use obelysk_net::engine::{Checker, Engine};
use tokio::sync::{Semaphore, watch};

use crate::accounts::Accounts;
use crate::models::PublishedModels;
use crate::observer::Observer;
use crate::peer_checks::PeerChecks;
use crate::records::Records;
use crate::state::CoordinatorState;
use crate::store::Store;
use crate::tasks::state::Tasks;
use crate::write_health::HandoverLimiter;

/// Everything needed to build a scheduler.
#[derive(Clone)]
pub(crate) struct SchedulerContext {
    pub(crate) policy: Policy,
    pub(crate) accounts: Arc<Accounts>,
    pub(crate) records: Arc<Records>,
    pub(crate) tasks: Arc<Tasks>,
    pub(crate) store: Store,
    /// Verifies the results that nodes deliver.
    pub(crate) checker: Arc<dyn Checker>,
    /// The coordinator's own prover, which settles disputes between nodes.
    pub(crate) referee: Option<Arc<dyn Engine>>,
    pub(crate) models: Arc<PublishedModels>,
    /// Limits the number of concurrent checks.
    pub(crate) permits: Arc<Semaphore>,
    pub(crate) peer_checks: Arc<PeerChecks>,
    pub(crate) state: CoordinatorState,
    pub(crate) admissions: Arc<Admissions>,
    pub(crate) connected_nodes: Arc<watch::Sender<usize>>,
    pub(crate) observer: Arc<Observer>,
    pub(crate) handover: HandoverLimiter,
}
