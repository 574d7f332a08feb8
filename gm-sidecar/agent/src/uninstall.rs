//! Detects whether the agent is stopping because getvpn was uninstalled, rather than upgraded.

use std::time::{Duration, Instant};

use crds::node_member::SERVICE_ACCOUNT;
use gm_sidecar_member::messages;
use k8s_openapi::api::apps::v1::DaemonSet;
use kube::Api;
use kube::api::ObjectMeta;
use runtime::api_timeout::TimeoutLayer;
use runtime::log_event;

use crate::api_server::{self, ApiError};

/// Total time for retrying the lookup of the node agent's DaemonSet. During an uninstall, lookups
/// can fail temporarily, because objects are deleted one by one.
const RETRY_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The state of the agents' DaemonSet according to the API server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DaemonSetState {
    Present,
    Deleted,
    /// The API server rejected the service account token. Either an uninstall deleted the service
    /// account, or only this pod was deleted and will be replaced. The response is the same in both
    /// cases.
    Unauthorized,
    /// The response does not show whether the DaemonSet exists. A retry may succeed.
    Inconclusive,
}

/// Returns whether getvpn was uninstalled: the node agent's DaemonSet is deleted, and no
/// replacement agent has taken over.
///
/// Returns `false` when in doubt. A false positive would remove the CNI plugin, and new pods would
/// start without a member.
pub(crate) fn is_uninstalled(is_replaced: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    detect_uninstall_with_retries(deadline, is_replaced, || {
        gm_sidecar_member::build_runtime()?.block_on(query_daemon_set())
    })
}

fn detect_uninstall_with_retries(
    deadline: Instant,
    is_replaced: impl Fn() -> bool,
    query: impl Fn() -> Result<DaemonSetState, ApiError>,
) -> bool {
    while !is_replaced() {
        match query() {
            Ok(DaemonSetState::Present) => return false,
            Ok(DaemonSetState::Deleted) => return !is_replaced(),
            Ok(_) if Instant::now() < deadline => std::thread::sleep(RETRY_INTERVAL),
            Ok(state) => return state == DaemonSetState::Unauthorized && !is_replaced(),
            Err(error) => {
                log_event!(&messages::NODE_UNINSTALL_CHECK_FAILED, %error);
                return false;
            }
        }
    }
    false
}

async fn query_daemon_set() -> Result<DaemonSetState, ApiError> {
    let client = api_server::connect(TimeoutLayer(REQUEST_TIMEOUT))?;
    // The DaemonSet has the name of its service account.
    let api = Api::<DaemonSet>::default_namespaced(client);
    let found = api.get_metadata(SERVICE_ACCOUNT).await;
    Ok(classify(found.map(|it| it.metadata))?)
}

fn classify(found: kube::Result<ObjectMeta>) -> kube::Result<DaemonSetState> {
    Ok(match found {
        Ok(metadata) if metadata.deletion_timestamp.is_some() => DaemonSetState::Deleted,
        Ok(_) => DaemonSetState::Present,
        Err(kube::Error::Api(status)) => match status.code {
            404 => DaemonSetState::Deleted,
            401 => DaemonSetState::Unauthorized,
            // An uninstall can cause a 403, because it deletes the role before the service account.
            _ => DaemonSetState::Inconclusive,
        },
        Err(error) => return Err(error),
    })
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use kube::core::Status;
    use serde_json::json;

    use super::DaemonSetState::{Deleted, Inconclusive, Present, Unauthorized};
    use super::*;

    #[test]
    fn responses_are_classified_by_status_and_deletion_timestamp() {
        let found = |metadata| Ok(serde_json::from_value(metadata).expect("metadata"));
        let failed = |code| Err(kube::Error::Api(Status::failure("", "").with_code(code).boxed()));
        for (response, expected) in [
            (found(json!({})), Present),
            (found(json!({ "deletionTimestamp": "2030-01-01T00:00:00Z" })), Deleted),
            (failed(401), Unauthorized),
            (failed(403), Inconclusive),
            (failed(404), Deleted),
            (failed(503), Inconclusive),
        ] {
            assert_eq!(classify(response).ok(), Some(expected));
        }
    }

    #[test]
    fn the_plugin_stays_when_in_doubt_or_when_another_agent_starts() {
        let now = Instant::now();
        for (state, expected) in
            [(Present, false), (Deleted, true), (Unauthorized, true), (Inconclusive, false)]
        {
            assert_eq!(detect_uninstall_with_retries(now, || false, || Ok(state)), expected);
            // The next agent starts during the query.
            let is_replaced = Cell::new(false);
            assert!(!detect_uninstall_with_retries(
                now,
                || is_replaced.replace(true),
                || Ok(state)
            ));
        }
        assert!(!detect_uninstall_with_retries(now, || false, || Err("unreachable".into())));
    }
}
