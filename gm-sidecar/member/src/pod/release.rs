//! Turns encryption off in a running pod with a sidecar, for `kubectl getvpn unprotect --now`.
//!
//! The request is a file in the state directory. Only the sidecar mounts that directory, so the
//! pod's other containers cannot make the request. The file also outlasts a restart of the sidecar.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::routing::get;
use crds::enrolment::{GroupReport, MemberReport, RELEASED_REASON, WATCH, WatchRequest};
use crds::node_member::STATUS_PATH;
use crds::pod::{CONTROL_SOCKET_FILE, MEMBER_NAME, METRICS_PORT, TUN_NAME};
use runtime::health::Health;
use runtime::shutdown::{Shutdown, ShutdownTrigger};
use runtime::{log_event, observability};
use serde_json::Value;
use tokio::net::TcpListener;

use super::state::SavedEnrolment;
use super::{PodEnvironment, PodError};
use crate::config::NetworkConfig;
use crate::control::{self, client, report::Report};
use crate::kernel::remove_kernel_state;
use crate::messages;
use crate::runner::RunError;

const REQUEST_FILE: &str = "released";
const REQUEST_POLL_INTERVAL: Duration = Duration::from_secs(1);
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(100);
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// Requests the release, and waits until the sidecar has removed its rules.
pub fn request(state_dir: &Path) -> Result<(), PodError> {
    let path = state_dir.join(REQUEST_FILE);
    crate::replace_file(&path, b"").map_err(|error| {
        PodError::with_path(&path, format!("{error}; run this in a pod's sidecar"))
    })?;
    let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
    // Only a released sidecar is ready without a firewall.
    let is_released = |report: Report| report.ready && !report.guard.installed;
    while !client::fetch_status(&state_dir.join(CONTROL_SOCKET_FILE)).is_ok_and(is_released) {
        if Instant::now() > deadline {
            return Err(PodError::ReleaseTimeout);
        }
        std::thread::sleep(CONFIRMATION_POLL_INTERVAL);
    }
    Ok(())
}

pub fn is_requested(state_dir: &Path) -> bool {
    state_dir.join(REQUEST_FILE).exists()
}

pub(super) async fn stop_when_requested(state_dir: PathBuf, trigger: ShutdownTrigger) {
    while !is_requested(&state_dir) {
        tokio::time::sleep(REQUEST_POLL_INTERVAL).await;
    }
    trigger.request_shutdown();
}

/// Keeps reporting the release, because `kubectl exec` can request one without any other trace.
/// The first reports are frequent, as only the operator's leader uses them.
async fn report_to_operator(pod_env: PodEnvironment) {
    let Some(saved) = SavedEnrolment::load(&pod_env.state_dir) else {
        return;
    };
    let groups = saved.configured.configuration["groups"].as_array();
    let groups = groups.into_iter().flatten().filter_map(|group| {
        Some(GroupReport {
            group_id: group["groupID"].as_u64()?.try_into().ok()?,
            registered: false,
            reason: RELEASED_REASON.to_owned(),
            exposed: true,
        })
    });
    let request = WatchRequest {
        report: MemberReport {
            version: runtime::version::number().to_owned(),
            groups: groups.collect(),
            ..MemberReport::default()
        },
        revision: saved.configured.revision,
        wait_seconds: 1,
    };
    let operator = pod_env.build_operator_client(0);
    let mut interval = Duration::from_secs(1);
    loop {
        let posted = operator.post::<Value>(WATCH, &request, Duration::ZERO);
        if let Err(error) = posted.await {
            tracing::debug!(%error, "cannot report the release to the operator");
        }
        tokio::time::sleep(interval).await;
        interval = (interval + Duration::from_secs(1)).min(MAX_REPORT_INTERVAL);
    }
}

/// Removes the member's rules and routes, and then only reports that and responds to the kubelet's
/// probes.
pub async fn run(pod_env: &PodEnvironment, mut shutdown: Shutdown) -> Result<(), PodError> {
    let removed = remove_kernel_state(MEMBER_NAME, &NetworkConfig::default(), TUN_NAME).await;
    removed.map_err(RunError::from)?.detach();
    log_event!(&messages::POD_RELEASED);
    tokio::spawn(report_to_operator(pod_env.clone()));
    let report = Report {
        name: MEMBER_NAME.to_owned(),
        version: runtime::version::number().to_owned(),
        ready: true,
        ..Report::default()
    };
    let probes = observability::router(Health::new(), Arc::default());
    let addresses = [
        (Ipv6Addr::UNSPECIFIED, METRICS_PORT).into(),
        (Ipv4Addr::UNSPECIFIED, METRICS_PORT).into(),
    ];
    let listener = TcpListener::bind(&addresses[..]).await;
    let listener = listener.map_err(RunError::Endpoint)?;
    let control = control::bind(&pod_env.control_socket_path()).map_err(RunError::Endpoint)?;
    let status = probes.clone().route(STATUS_PATH, get(async move || Json(report)));
    tokio::spawn(observability::serve_router(listener, probes, shutdown.clone()));
    let server = axum::serve(control, status);
    let served = server.with_graceful_shutdown(async move { shutdown.wait().await });
    Ok(served.await.map_err(RunError::Endpoint)?)
}
