//! HTTP endpoints for a member's status, log and connectivity probes in node mode.
//!
//! The pod's owner reaches them with `kubectl getvpn`, through a port forward. The pod's containers
//! can also connect, so the endpoints reveal no keys and cannot change the member.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;
use std::time::Duration;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::map_request;
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use crds::node_member::{LOG_PATH, PROBE_PATH, ProbeRequest, STATUS_PATH};
use crds::pod::TUN_NAME;
use runtime::observability::HttpClientInfo;
use tokio::sync::Mutex;

use super::log_file;
use crate::metrics::LatestReport;
use crate::reachability::{ProbeKind, ProbeOutcome, ReachabilityProbe, probe_and_count_plaintext};

const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before each connectivity probe. It limits the probe rate, because each probe runs `nft`
/// and that CPU time is charged to the node agent.
const PROBE_DELAY: Duration = Duration::from_millis(250);

pub(super) fn router(latest: LatestReport, state_dir: PathBuf) -> Router {
    Router::new()
        .route(STATUS_PATH, get(async move || Json(latest.get())))
        .route(LOG_PATH, get(async move || log_file::read(&state_dir)))
        .route(PROBE_PATH, post(probe))
        .route_layer(map_request(require_localhost))
}

/// Accepts requests only from 127.0.0.1 and ::1. Other loopback addresses are rejected, because
/// Istio proxies remote clients from 127.0.0.6.
async fn require_localhost(
    Extension(client): Extension<HttpClientInfo>,
    request: Request,
) -> Result<Request, StatusCode> {
    match client.address.ip().to_canonical() {
        IpAddr::V4(Ipv4Addr::LOCALHOST) | IpAddr::V6(Ipv6Addr::LOCALHOST) => Ok(request),
        _ => Err(StatusCode::FORBIDDEN),
    }
}

async fn probe(
    Json(request): Json<ProbeRequest>,
) -> Result<Json<ProbeOutcome>, (StatusCode, String)> {
    // Run one probe at a time, because all probes in a process use the same nftables counter table.
    static RUNNING: Mutex<()> = Mutex::const_new(());
    let guard = RUNNING.lock().await;
    tokio::time::sleep(PROBE_DELAY).await;
    let probe = ReachabilityProbe {
        target: request.target,
        kind: match request.protocol.into() {
            libc::IPPROTO_TCP => ProbeKind::Tcp,
            libc::IPPROTO_UDP => ProbeKind::Udp,
            _ => ProbeKind::Icmp,
        },
        source_port: request.source_port,
        through: Some(TUN_NAME.to_owned()),
        timeout: PROBE_TIMEOUT,
    };
    let outcome = tokio::task::spawn_blocking(move || {
        let _guard = guard;
        probe_and_count_plaintext(&probe, TUN_NAME).map_err(|error| error.to_string())
    });
    let outcome = outcome.await.unwrap_or_else(|error| Err(error.to_string()));
    outcome.map(Json).map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error))
}
