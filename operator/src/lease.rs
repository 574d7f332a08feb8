//! Leader election with a Lease, following the rules of the Kubernetes components.
//!
//! The holder renews the Lease periodically. Another replica acquires it when it is released or has
//! not been updated for its full duration. Each replica measures that time on its own clock, so
//! clock skew does not matter.

use std::future::ready;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::BoxStream;
use k8s_openapi::api::coordination::v1 as coordination;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::PostParams;
use kube::runtime::{WatchStreamExt, watcher};
use kube::{Api, Client, ResourceExt};
use operator_core::rbac;
use serde_json::json;
use tokio::time::{Interval, MissedTickBehavior, interval, timeout, timeout_at};

use crate::k8s::kube_requests;
use crate::status;

/// Maximum interval between attempts to acquire or renew the Lease.
const MAX_RENEW_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum timeout for one attempt to acquire, renew or release the Lease.
const MAX_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A leader election lock, backed by a Lease in the operator's namespace.
pub struct KubernetesLease {
    leases: Api<coordination::Lease>,
    identity: String,
    /// Time for which the Lease is valid after a renewal.
    duration: Duration,
    /// Timeout of one acquire, renew or release attempt.
    request_timeout: Duration,
    /// Timer for attempts to acquire or renew the Lease.
    ticker: Interval,
    /// Yields when the Lease is released. Members get no updates until it has a holder again.
    releases: BoxStream<'static, ()>,
    /// The Lease's latest known `resourceVersion`, and the time at which this replica first saw
    /// that version.
    observed: Option<(Option<String>, Instant)>,
    /// Start time of the last successful renewal; `None` while this replica is not the leader.
    renewed_at: Option<Instant>,
}

impl KubernetesLease {
    /// Creates the leader election lock.
    ///
    /// `identity` names this replica. `seconds` is the lease duration and must be at least 1. Use a
    /// dedicated `client`, so that other requests cannot delay renewals.
    pub fn new(client: Client, namespace: &str, identity: &str, seconds: u32) -> Self {
        let duration = Duration::from_secs(seconds.into());
        // Renew at least five times per lease duration, so that the Lease survives a failed
        // renewal.
        let mut ticker = interval(MAX_RENEW_INTERVAL.min(duration / 5));
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let leases = Api::namespaced(client, namespace);
        Self {
            releases: watch_releases(leases.clone()),
            leases,
            identity: identity.to_owned(),
            duration,
            request_timeout: MAX_REQUEST_TIMEOUT.min(duration / 3),
            ticker,
            observed: None,
            renewed_at: None,
        }
    }

    /// Waits until this replica gains or loses leadership, and returns whether it is now the
    /// leader.
    pub async fn wait_for_leadership_change(&mut self) -> bool {
        loop {
            let before = self.renewed_at;
            self.renewed_at = match before {
                None => self.acquire_or_renew_with_retry().await,
                // Give up leadership as soon as the Lease expires, even during a renewal request.
                // Another replica can acquire an expired Lease.
                Some(renewed) => {
                    timeout_at((renewed + self.duration).into(), self.acquire_or_renew_with_retry())
                        .await
                        .unwrap_or_default()
                }
            };
            let held = self.renewed_at.is_some();
            if held != before.is_some() {
                return held;
            }
        }
    }

    /// Releases the Lease, so that another replica can take over without waiting for it to expire.
    pub async fn release(&mut self) {
        if self.renewed_at.take().is_none() {
            return;
        }
        // Make the release conditional on the last known `resourceVersion`, because another replica
        // may hold the Lease by now.
        let version = self.observed.take().and_then(|(version, _)| version);
        let releasing = release_if_holder(&self.leases, &self.identity, version);
        match timeout(self.request_timeout, releasing).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot release the lease; it will expire");
            }
            Err(_) => tracing::warn!(
                "timed out releasing the leader election lease; the lease will expire on its own"
            ),
        }
    }

    /// Acquires or renews the Lease. Retries after errors and timeouts.
    ///
    /// Returns the time at which the successful attempt started. Returns `None` if another replica
    /// holds the Lease.
    async fn acquire_or_renew_with_retry(&mut self) -> Option<Instant> {
        loop {
            tokio::select! {
                _ = self.ticker.tick() => {}
                Some(()) = self.releases.next() => {}
            }
            let started = runtime::clock::now();
            match timeout(self.request_timeout, self.try_acquire_or_renew()).await {
                Ok(Ok(held)) => return held.then_some(started),
                // Stay a follower. The conflict means that another replica acquired the Lease
                // first.
                Ok(Err(kube::Error::Api(status)))
                    if status.code == 409 && self.renewed_at.is_none() =>
                {
                    return None;
                }
                Ok(Err(error)) => tracing::warn!(%error, "cannot acquire the lease"),
                Err(_) => {
                    tracing::warn!(
                        "cannot acquire the lease: the leader election request to the API server timed out"
                    );
                }
            }
        }
    }

    /// Renews the Lease, or acquires it if it is free. Returns whether this replica now holds it.
    async fn try_acquire_or_renew(&mut self) -> Result<bool, kube::Error> {
        let lease = match self.leases.get_opt(rbac::LEADER_LEASE_NAME).await? {
            Some(lease) => lease,
            None => {
                let mut lease = coordination::Lease::default();
                lease.metadata.name = Some(rbac::LEADER_LEASE_NAME.to_owned());
                self.leases.create(&PostParams::default(), &lease).await?
            }
        };
        let now = runtime::clock::now();
        let version = lease.resource_version();
        let since = match &self.observed {
            Some((seen, since)) if *seen == version => *since,
            _ => now,
        };
        self.observed = Some((version.clone(), since));
        let spec = lease.spec.unwrap_or_default();
        let is_holder = spec.holder_identity.as_ref() == Some(&self.identity);
        if !is_holder && !is_lease_available(&spec, now.saturating_duration_since(since)) {
            return Ok(false);
        }
        let time = Some(MicroTime(status::now().0));
        let transitions = spec.lease_transitions.unwrap_or_default();
        let spec = coordination::LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from(self.duration.as_secs()).ok(),
            acquire_time: if is_holder { spec.acquire_time.clone() } else { time.clone() },
            renew_time: time,
            lease_transitions: Some(transitions.saturating_add(i32::from(!is_holder))),
            ..spec
        };
        // Include the resource version, so that only one of two competing replicas succeeds.
        let patch = json!({ "metadata": { "resourceVersion": version }, "spec": spec });
        let written =
            kube_requests::merge_patch(&self.leases, rbac::LEADER_LEASE_NAME, patch).await?;
        self.observed = Some((written.resource_version(), now));
        Ok(true)
    }
}

/// Ignores errors, because the periodic attempts also find a released Lease.
fn watch_releases(leases: Api<coordination::Lease>) -> BoxStream<'static, ()> {
    let name = format!("metadata.name={}", rbac::LEADER_LEASE_NAME);
    watcher(leases, watcher::Config::default().fields(&name))
        .default_backoff()
        .applied_objects()
        .filter_map(|lease| ready(lease.ok().and_then(|it| it.spec)))
        .filter_map(|spec| ready(spec.holder_identity.is_none().then_some(())))
        .boxed()
}

/// Returns whether the Lease is unheld or expired. `unchanged_for` is the time since its last
/// observed update.
fn is_lease_available(spec: &coordination::LeaseSpec, unchanged_for: Duration) -> bool {
    let holder = spec.holder_identity.as_deref().unwrap_or_default();
    let seconds = spec.lease_duration_seconds.unwrap_or_default();
    holder.is_empty()
        || unchanged_for >= Duration::from_secs(u64::try_from(seconds).unwrap_or_default())
}

/// Releases the Lease if `identity` is still its holder. `version` is the last known
/// `resourceVersion`.
async fn release_if_holder(
    leases: &Api<coordination::Lease>,
    identity: &str,
    version: Option<String>,
) -> Result<(), kube::Error> {
    match clear_holder(leases, version).await {
        // On a conflict, reread the Lease and check its holder. The conflict may come from this
        // replica's own last renewal.
        Err(kube::Error::Api(status)) if status.code == 409 => {}
        result => return result,
    }
    let lease = leases.get(rbac::LEADER_LEASE_NAME).await?;
    let version = lease.resource_version();
    let holder = lease.spec.and_then(|spec| spec.holder_identity);
    if holder.as_deref() == Some(identity) {
        clear_holder(leases, version).await?;
    }
    Ok(())
}

/// Clears the holder of the Lease, provided its resource version is still `version`.
async fn clear_holder(
    leases: &Api<coordination::Lease>,
    version: Option<String>,
) -> Result<(), kube::Error> {
    let patch = json!({
        "metadata": { "resourceVersion": version },
        "spec": { "holderIdentity": null },
    });
    kube_requests::merge_patch(leases, rbac::LEADER_LEASE_NAME, patch).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use axum::body::Bytes;
    use axum::{Json, Router};
    use http::{Method, StatusCode};
    use serde_json::Value;
    use tokio::sync::watch;

    use super::*;
    use crate::test_support::fake_api_server::FakeApiServer;

    /// Returns a client for a fake API server with one Lease. Requests hang while `unresponsive` is
    /// true.
    fn fake_client(unresponsive: &watch::Sender<bool>) -> Client {
        let unresponsive = unresponsive.subscribe();
        // The Lease's resource version and spec.
        let state = Arc::new(Mutex::new((1_u64, json!({}))));
        let handler = move |method: Method, body: Bytes| {
            let state = state.clone();
            let mut unresponsive = unresponsive.clone();
            async move {
                drop(unresponsive.wait_for(|unresponsive| !*unresponsive).await);
                let mut state = state.lock().expect("no panic");
                if method == Method::PATCH {
                    let patch: Value = serde_json::from_slice(&body).expect("JSON");
                    let version = patch["metadata"]["resourceVersion"].as_str();
                    if version != Some(state.0.to_string().as_str()) {
                        let conflict = json!({ "status": "Failure", "code": 409 });
                        return (StatusCode::CONFLICT, Json(conflict));
                    }
                    state.0 += 1;
                    for (field, value) in patch["spec"].as_object().expect("fields") {
                        state.1[field] = value.clone();
                    }
                }
                let lease = json!({
                    "metadata": { "name": rbac::LEADER_LEASE_NAME, "resourceVersion": state.0.to_string() },
                    "spec": state.1,
                });
                (StatusCode::OK, Json(lease))
            }
        };
        let router: Router = Router::new().fallback(handler);
        Client::new(router, "default")
    }

    async fn next_leadership_change(lease: &mut KubernetesLease) -> bool {
        timeout(Duration::from_secs(30), lease.wait_for_leadership_change())
            .await
            .expect("leadership changes within the timeout")
    }

    #[tokio::test(start_paused = true)]
    async fn leader_steps_down_on_expiry_when_api_server_hangs() {
        let unresponsive = watch::Sender::new(false);
        let mut lease =
            KubernetesLease::new(fake_client(&unresponsive), "getvpn-system", "one", 15);
        assert!(next_leadership_change(&mut lease).await);
        unresponsive.send_replace(true);
        let renewed_at = runtime::clock::now();
        assert!(!next_leadership_change(&mut lease).await);
        assert_eq!(runtime::clock::now(), renewed_at + lease.duration);
        // No other replica acquired the Lease, so this replica regains it.
        unresponsive.send_replace(false);
        assert!(next_leadership_change(&mut lease).await);
    }

    #[tokio::test(start_paused = true)]
    async fn released_lease_is_acquired_before_expiry() {
        let unresponsive = watch::Sender::new(false);
        let client = fake_client(&unresponsive);
        let lease_for =
            |identity| KubernetesLease::new(client.clone(), "getvpn-system", identity, 300);
        let mut one = lease_for("one");
        let mut other = lease_for("other");
        assert!(next_leadership_change(&mut one).await);
        assert_eq!(other.try_acquire_or_renew().await.ok(), Some(false));
        // Simulate a renewal by the same replica whose response `one` never received.
        let mut late = lease_for("one");
        assert!(next_leadership_change(&mut late).await);
        one.release().await;
        assert!(next_leadership_change(&mut other).await);
        // Releasing must not clear a Lease that another replica now holds.
        late.release().await;
        assert_eq!(lease_for("third").try_acquire_or_renew().await.ok(), Some(false));
    }

    #[tokio::test(start_paused = true)]
    async fn follower_acquires_a_released_lease_before_its_next_attempt() {
        let path = "/apis/coordination.k8s.io/v1/namespaces/own/leases/getvpn-operator";
        let server = FakeApiServer::default();
        let spec = json!({ "holderIdentity": "one", "leaseDurationSeconds": 15 });
        let metadata = json!({ "name": rbac::LEADER_LEASE_NAME });
        let mut object = server.put(path, json!({ "metadata": metadata, "spec": spec }));
        let mut follower = KubernetesLease::new(server.client(), "own", "other", 15);
        let mut wait =
            async || timeout(MAX_RENEW_INTERVAL / 4, follower.wait_for_leadership_change()).await;
        assert!(wait().await.is_err());
        object["spec"]["holderIdentity"].take();
        server.update(path, object);
        assert_eq!(wait().await, Ok(true));
    }

    #[test]
    fn lease_is_free_after_duration_without_renewal() {
        let held = coordination::LeaseSpec {
            holder_identity: Some("one".to_owned()),
            lease_duration_seconds: Some(15),
            ..coordination::LeaseSpec::default()
        };
        assert!(!is_lease_available(&held, Duration::from_millis(14_999)));
        assert!(is_lease_available(&held, Duration::from_secs(15)));
        assert!(is_lease_available(&coordination::LeaseSpec::default(), Duration::ZERO));
    }
}
