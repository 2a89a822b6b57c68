//! The node's side of the supply service (see [`obelysk_net::service::supply`]), which tells the
//! coordinator why this node cannot serve a model, and how it uses its GPUs.

use std::sync::Arc;
use std::time::Duration;

use obelysk_net::engine::Engine;
use obelysk_net::identity::Id;
use obelysk_net::service::supply::{self, NodeReport, Obstacle, Request};
use quinn::Connection;
use tokio::sync::Notify;

use crate::config::NodeSettings;
use crate::model_cache::ModelCache;
use crate::stages::StageNode;

/// Interval between checks for obstacles that have appeared or gone.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the task that reports every change of the obstacles, if the coordinator has the service.
/// It notifies `models_changed` when a model that did not fit may be downloaded, or another node
/// has downloaded it.
pub(super) fn report_obstacles(
    config: &NodeSettings,
    engine: Arc<dyn Engine>,
    model_cache: Option<Arc<ModelCache>>,
    stages: Option<StageNode>,
    connection: Connection,
    models_changed: Arc<Notify>,
) -> impl Future<Output = ()> + use<> {
    let mut report = NodeReport::default();
    report.is_gpu_only = config.gpu_only;
    report.fixed_models = match (&model_cache, config.fetch_models_bytes) {
        (Some(_), _) => None,
        (None, 0) => Some(Obstacle::DownloadsDisabled),
        (None, _) => Some(Obstacle::OtherModels),
    };
    async move {
        let mut sent = None;
        loop {
            if let Some(model_cache) = &model_cache {
                if model_cache.recheck_space() || model_cache.has_unadopted_models() {
                    models_changed.notify_one();
                }
                report.obstacles = model_cache.obstacles();
            }
            for model in engine.refused_models() {
                report.obstacles.insert(Id(model), Obstacle::NeedsCpu);
            }
            if let Some(stages) = stages.clone() {
                let devices = tokio::task::spawn_blocking(move || stages.device_report());
                report.devices = devices.await.unwrap_or_default();
            }
            if sent.as_ref() != Some(&report) {
                match supply::report(&connection, &Request::Report(report.clone())).await {
                    Ok(()) => sent = Some(report.clone()),
                    Err(error) => tracing::debug!(%error, "the obstacles were not reported"),
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Tells the coordinator that a lease failed for lack of memory. One that does not hear it treats
/// the failure like any other.
pub(crate) async fn report_out_of_memory(connection: &Connection, epoch: u64) {
    if let Err(error) = supply::report(connection, &Request::OutOfMemory { epoch }).await {
        tracing::debug!(%error, "the lack of memory was not reported");
    }
}
