//! Serves a read-only cluster dashboard. A browser that has the secret URL sees the same data as an
//! administrator's `obelysk cluster top`.

use crate::admission::bearer;
use crate::config::EndpointError;
use crate::error::{ApiError, json_response};
use crate::id::random;
use crate::keys::KeysError;
use crate::page;
use crate::server::accept_connections;
use axum::Router;
use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::header::HOST;
use axum::http::{HeaderMap, Response, StatusCode};
use axum::routing::get;
use obelysk_net::address::is_loopback_host;
use obelysk_net::watch::WatchExt as _;
use serde::Deserialize;
use serde_json::Value;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::watch;

/// Maximum time that a long poll waits for a new snapshot.
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(30);

struct DashboardState {
    secret: String,
    latest: watch::Receiver<(u64, Value)>,
}

/// Serves the dashboard until the runtime shuts down, and returns its URL, including the secret.
/// `latest` provides the snapshot to show, with its sequence number.
///
/// # Errors
/// `listen` is not a loopback address, or is in use.
pub async fn serve(
    listen: SocketAddr,
    latest: watch::Receiver<(u64, Value)>,
) -> Result<String, EndpointError> {
    if !listen.ip().is_loopback() {
        let cause = "must be a loopback address: run `obelysk cluster top --web` on the \
                     machine with the browser"
            .to_owned();
        return Err(EndpointError::Config {
            field: "web",
            cause,
        });
    }
    let secret = hex::encode(random::<16>().ok_or(KeysError::Randomness)?);
    let listen_error = |source| EndpointError::Listen { listen, source };
    let listener = TcpListener::bind(listen).await.map_err(listen_error)?;
    let url = format!(
        "http://{}/#k={secret}",
        listener.local_addr().map_err(listen_error)?
    );
    let routes = Router::new()
        .route("/", get(page::cluster))
        .route("/assets/{*name}", get(page::asset))
        .route("/web/top", get(poll_snapshot));
    let router = routes.with_state(Arc::new(DashboardState { secret, latest }));
    tokio::spawn(async move {
        // The stop signal is never sent.
        let (_stop, stopped) = watch::channel(false);
        accept_connections(listener, None, router, stopped, Duration::ZERO).await;
    });
    Ok(url)
}

#[derive(Deserialize)]
struct PollQuery {
    #[serde(default)]
    after: u64,
}

/// Waits for a snapshot newer than `after`, up to the timeout, and returns the latest one.
async fn poll_snapshot(
    State(state): State<Arc<DashboardState>>,
    Query(PollQuery { after }): Query<PollQuery>,
    headers: HeaderMap,
) -> Result<Response<Body>, ApiError> {
    let host = headers
        .get(HOST)
        .and_then(|host| host.to_str().ok())
        .unwrap_or_default();
    if bearer(&headers) != Some(&state.secret) || !is_loopback_host(host) {
        return Err(ApiError::new(
            StatusCode::UNAUTHORIZED,
            "no_secret",
            "open the address that `obelysk cluster top --web` printed",
        ));
    }
    let mut latest = state.latest.clone();
    let _ = tokio::time::timeout(
        LONG_POLL_TIMEOUT,
        latest.wait_until(|(number, _)| *number > after),
    )
    .await;
    let (number, mut value) = latest.get();
    value["number"] = number.into();
    Ok(json_response(&value))
}
