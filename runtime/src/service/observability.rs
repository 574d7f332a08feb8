//! The plain HTTP endpoint for health probes and Prometheus: `/livez`, `/readyz` and `/metrics`.
//!
//! It is read-only and exposes no secrets, so it does not use TLS. Bind it to loopback or to the
//! pod's own address.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;

use super::http;
pub use super::http::HttpClientInfo;
use crate::health::Health;
use crate::metrics_format::MetricsFormat;
use crate::shutdown::Shutdown;

/// Connection limits of the metrics endpoint, which is unauthenticated and always responds
/// immediately.
const METRICS_CONNECTION_LIMITS: http::EndpointLimits = http::EndpointLimits {
    name: "metrics",
    max_connections: 64,
    idle_timeout: http::DEFAULT_IDLE_TIMEOUT,
    max_connection_age: Duration::from_secs(60),
};

/// Routes `/livez`, `/readyz` and `/metrics`.
pub fn router(health: Health, registry: Arc<Registry>) -> Router {
    Router::new()
        .route(
            "/livez",
            get(|State(state): State<HandlerState>| async move {
                build_probe_response(state.health.check_liveness())
            }),
        )
        .route(
            "/readyz",
            get(|State(state): State<HandlerState>| async move {
                build_probe_response(state.health.check_readiness())
            }),
        )
        .route("/metrics", get(serve_metrics))
        .with_state(HandlerState { health, registry })
}

/// Serves [`router`] on `listener` until shutdown.
pub async fn serve(
    listener: TcpListener,
    health: Health,
    registry: Arc<Registry>,
    shutdown: Shutdown,
) {
    serve_router(listener, router(health, registry), shutdown).await;
}

/// Like [`serve`], for a router with additional routes.
pub async fn serve_router(listener: TcpListener, router: Router, shutdown: Shutdown) {
    http::serve(METRICS_CONNECTION_LIMITS, listener, router, shutdown, |stream, peer| {
        std::future::ready(Some((stream, HttpClientInfo::unauthenticated(peer))))
    })
    .await;
}

#[derive(Clone)]
struct HandlerState {
    health: Health,
    registry: Arc<Registry>,
}

fn build_probe_response(state: Result<(), String>) -> Response {
    match state {
        Ok(()) => (StatusCode::OK, "ok\n").into_response(),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")).into_response(),
    }
}

async fn serve_metrics(State(state): State<HandlerState>, headers: HeaderMap) -> Response {
    let accept = headers.get_all(header::ACCEPT).into_iter();
    let format = MetricsFormat::negotiate(accept.filter_map(|value| value.to_str().ok()));
    match format.encode(&state.registry) {
        Ok(text) => ([(header::CONTENT_TYPE, format.content_type())], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")).into_response(),
    }
}
