//! Answers `/health`, which says whether requests can be served, and `/live`, which says only that
//! the process responds. A cluster without nodes is healthy, or it would get no request to scale on.

use crate::error::{ApiError, json_response};
use crate::service::Service;
use axum::Router;
use axum::body::Body;
use axum::extract::{Extension, State};
use axum::http::{Response, StatusCode};
use axum::response::IntoResponse as _;
use axum::routing::get;
use serde_json::json;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

/// Time for which a probe's result is reused. The route needs no key, so its callers must not be
/// able to load the cluster or the engine.
const MAX_PROBE_AGE: Duration = Duration::from_secs(2);
/// Time in which a dependency must answer. It covers a fallback to TCP.
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);

/// A dependency's failure. The details can contain private addresses, so they are only logged.
#[derive(Clone, Copy)]
struct Outage {
    code: &'static str,
    message: &'static str,
}

const CLUSTER: Outage = Outage {
    code: "cluster_unavailable",
    message: "no leading coordinator accepts this server's requests; see the server's log",
};
const UPSTREAM: Outage = Outage {
    code: "upstream_unavailable",
    message: "the upstream engine does not accept this server's requests; see the server's log",
};

struct Probe {
    ended: Instant,
    result: Result<(), Outage>,
}

type LastProbe = Arc<Mutex<Option<Probe>>>;

/// Returns both routes.
pub fn routes() -> Router<Arc<Service>> {
    Router::new()
        .route("/health", get(health))
        .route("/live", get(live))
        .layer(Extension(LastProbe::default()))
}

async fn live() -> Response<Body> {
    json_response(&json!({ "status": "ok" }))
}

async fn health(
    State(service): State<Arc<Service>>,
    Extension(last): Extension<LastProbe>,
) -> Response<Body> {
    if !service.recorder.log.is_healthy() {
        return ApiError::log_unavailable().into_response();
    }
    let mut last = last.lock_owned().await;
    // In a task, the probe ends and is recorded even if the caller hangs up.
    let result = tokio::spawn(async move {
        if let Some(probe) = last
            .as_ref()
            .filter(|probe| probe.ended.elapsed() < MAX_PROBE_AGE)
        {
            return probe.result;
        }
        let result = probe(&service).await;
        *last = Some(Probe {
            ended: Instant::now(),
            result,
        });
        result
    });
    match result.await {
        Ok(Ok(())) => live().await,
        Ok(Err(outage)) => {
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, outage.code, outage.message)
                .into_response()
        }
        Err(error) => ApiError::internal(error.to_string()).into_response(),
    }
}

/// Checks whatever generates for each model.
async fn probe(service: &Service) -> Result<(), Outage> {
    for model in &service.models {
        if let Some(upstream) = model.upstream() {
            check(upstream.probe(), UPSTREAM).await?;
        } else if let Some(completer) = &model.completer
            && let Some(cluster) = completer.cluster()
        {
            check(cluster.probe(), CLUSTER).await?;
        }
    }
    Ok(())
}

async fn check<E: ToString>(
    probe: impl Future<Output = Result<(), E>>,
    outage: Outage,
) -> Result<(), Outage> {
    let cause = match tokio::time::timeout(PROBE_TIMEOUT, probe).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no answer within {} s", PROBE_TIMEOUT.as_secs()),
    };
    tracing::warn!(code = outage.code, cause, "the health check failed");
    Err(outage)
}
