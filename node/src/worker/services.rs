//! Starts the node's service streams for registration tasks, pipeline generation and its obstacles
//! (see [`obelysk_net::service`]), which last as long as one connection.

pub(super) mod supply;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use quinn::Connection;
use tokio::sync::Notify;
use tokio::task::JoinSet;

use super::NodeState;
use crate::stages::{StageDrain, StageService, StageSession};

/// The time at which a service last did work. It keeps a node that exits when idle running while it
/// is needed.
#[derive(Debug, Clone)]
pub(crate) struct Activity(Arc<Mutex<Instant>>);

impl Activity {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    /// Records that there is work now.
    pub(crate) fn touch(&self) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Instant::now();
    }

    pub(super) fn latest(&self) -> Instant {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Starts every service that this node takes part in. Dropping the result stops them.
/// `models_changed` is notified when the coordinator has published a model.
pub(super) fn start(
    node: &NodeState,
    connection: &Connection,
    models_changed: Arc<Notify>,
    drain: StageDrain,
) -> JoinSet<()> {
    let mut services = JoinSet::new();
    services.spawn(crate::out_of_memory::close_on_failure(connection.clone()));
    services.spawn(supply::report_obstacles(
        &node.config,
        node.engine.clone(),
        node.model_cache.clone(),
        node.stages.clone(),
        connection.clone(),
        models_changed.clone(),
    ));
    if let Some(cache) = node.model_cache.clone()
        && !node.config.share_listen.is_empty()
    {
        services.spawn(cache.offer_files(connection.clone()));
    }
    if let Some(tasks) = &node.tasks {
        services.spawn(tasks.clone().serve(connection.clone()));
        services.spawn(tasks.clone().report_activity(node.activity.clone()));
    }
    if let Some(stages) = node.stages.clone() {
        let service = StageService {
            session: StageSession {
                node: stages,
                connection: connection.clone(),
                model_cache: node.model_cache.clone(),
                activity: node.activity.clone(),
                blob_cache: node.blob_cache.clone(),
            },
            drain,
            models: node.models(),
            models_changed,
        };
        services.spawn(service.serve());
    }
    services
}
