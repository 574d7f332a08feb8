//! Leader election with a Lease, following the rules of the Kubernetes components.
//!
//! The holder renews the Lease periodically. Another replica acquires it when it is released or has
//! not been updated for its full duration. Each replica measures that time on its own clock, so
//! clock skew does not matter.

use std::time::{Duration, Instant};

use k8s_openapi::api::coordination::v1 as coordination;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::PostParams;
use kube::{Api, Client, ResourceExt};
use operator_core::rbac;
use serde_json::json;
use tokio::time::{Interval, MissedTickBehavior, interval, timeout, timeout_at};

use crate::{kube_requests, status};

/// Maximum interval between attempts to acquire or renew the Lease.
const PERIOD: Duration = Duration::from_secs(2);
/// Upper limit on the timeout of one acquire, renew or release attempt.
const PATIENCE: Duration = Duration::from_secs(5);

/// A leader election lock, backed by a Lease in the operator's namespace.
pub struct KubernetesLease {
    leases: Api<coordination::Lease>,
    identity: String,
    /// Time for which the Lease is valid after a renewal.
    duration: Duration,
    /// Timeout of one acquire, renew or release attempt.
    patience: Duration,
    /// Timer for attempts to acquire or renew the Lease.
    questions: Interval,
    /// The last observed resource version of the Lease, and when it was first observed.
    seen: Option<(Option<String>, Instant)>,
    /// Start time of the last successful renewal; `None` while this replica is not the leader.
    renewed: Option<Instant>,
}

impl KubernetesLease {
    /// Creates the lock in `namespace` for the replica `identity`. The Lease is valid for `seconds`
    /// (at least 1) after each renewal. Pass a dedicated `client`, so that other requests cannot
    /// delay renewals.
    pub fn new(client: Client, namespace: &str, identity: &str, seconds: u32) -> Self {
        let duration = Duration::from_secs(seconds.into());
        // Try at least five times per lease duration, so that one failure does not lose the Lease.
        let mut questions = interval(PERIOD.min(duration / 5));
        questions.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self {
            leases: Api::namespaced(client, namespace),
            identity: identity.to_owned(),
            duration,
            patience: PATIENCE.min(duration / 3),
            questions,
            seen: None,
            renewed: None,
        }
    }

    /// Waits until this replica gains or loses leadership, and returns whether it is now the
    /// leader.
    pub async fn changed(&mut self) -> bool {
        loop {
            let before = self.renewed;
            self.renewed = match before {
                None => self.answer().await,
                // Step down when the Lease expires, even if a request is pending, because another
                // replica may take over then.
                Some(renewed) => timeout_at((renewed + self.duration).into(), self.answer())
                    .await
                    .unwrap_or_default(),
            };
            let held = self.renewed.is_some();
            if held != before.is_some() {
                return held;
            }
        }
    }

    /// Releases the Lease, so that another replica can take over without waiting for it to expire.
    pub async fn release(&mut self) {
        if self.renewed.take().is_none() {
            return;
        }
        // Use the version of the last renewal as a precondition, because another replica may hold
        // the Lease by now.
        let version = self.seen.take().and_then(|(version, _)| version);
        let releasing = give_up(&self.leases, &self.identity, version);
        match timeout(self.patience, releasing).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, "cannot release the lease; it will expire");
            }
            Err(_) => tracing::warn!("cannot release the lease in time; it will expire"),
        }
    }

    /// Tries to acquire or renew the Lease until the API server gives a definite result. Returns
    /// the start time of that attempt if this replica holds the Lease.
    async fn answer(&mut self) -> Option<Instant> {
        loop {
            self.questions.tick().await;
            let begun = runtime::clock::now();
            match timeout(self.patience, self.ask()).await {
                Ok(Ok(held)) => return held.then_some(begun),
                // Another replica acquired the Lease first.
                Ok(Err(kube::Error::Api(status)))
                    if status.code == 409 && self.renewed.is_none() =>
                {
                    return None;
                }
                Ok(Err(error)) => tracing::warn!(%error, "cannot acquire the lease"),
                Err(_) => {
                    tracing::warn!("cannot acquire the lease: the API request timed out");
                }
            }
        }
    }

    /// Renews the Lease, or acquires it if it is free. Returns whether this replica now holds it.
    async fn ask(&mut self) -> Result<bool, kube::Error> {
        let lease = match self.leases.get_opt(rbac::LEASE).await? {
            Some(lease) => lease,
            None => {
                let mut lease = coordination::Lease::default();
                lease.metadata.name = Some(rbac::LEASE.to_owned());
                self.leases.create(&PostParams::default(), &lease).await?
            }
        };
        let now = runtime::clock::now();
        let version = lease.resource_version();
        let since = match &self.seen {
            Some((seen, since)) if *seen == version => *since,
            _ => now,
        };
        self.seen = Some((version.clone(), since));
        let spec = lease.spec.unwrap_or_default();
        let ours = spec.holder_identity.as_ref() == Some(&self.identity);
        if !ours && !is_free(&spec, now.saturating_duration_since(since)) {
            return Ok(false);
        }
        let time = Some(MicroTime(status::now().0));
        let transitions = spec.lease_transitions.unwrap_or_default();
        let spec = coordination::LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from(self.duration.as_secs()).ok(),
            acquire_time: if ours {
                spec.acquire_time.clone()
            } else {
                time.clone()
            },
            renew_time: time,
            lease_transitions: Some(transitions.saturating_add(i32::from(!ours))),
            ..spec
        };
        // Include the resource version, so that only one of two competing replicas succeeds.
        let patch = json!({ "metadata": { "resourceVersion": version }, "spec": spec });
        let written = kube_requests::merge(&self.leases, rbac::LEASE, patch).await?;
        self.seen = Some((written.resource_version(), now));
        Ok(true)
    }
}

/// Returns whether the Lease has no holder or has expired after going without an update for
/// `unchanged_for`.
fn is_free(spec: &coordination::LeaseSpec, silent: Duration) -> bool {
    let holder = spec.holder_identity.as_deref().unwrap_or_default();
    let seconds = spec.lease_duration_seconds.unwrap_or_default();
    holder.is_empty() || silent >= Duration::from_secs(u64::try_from(seconds).unwrap_or_default())
}

/// Releases the Lease that `identity` held at `version`, unless another replica has acquired it
/// since.
async fn give_up(
    leases: &Api<coordination::Lease>,
    identity: &str,
    version: Option<String>,
) -> Result<(), kube::Error> {
    match clear_holder(leases, version).await {
        // The conflict may come from this replica's own last renewal, whose response was not
        // awaited.
        Err(kube::Error::Api(status)) if status.code == 409 => {}
        result => return result,
    }
    let lease = leases.get(rbac::LEASE).await?;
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
    kube_requests::merge(leases, rbac::LEASE, patch)
        .await
        .map(drop)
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

    /// Returns a client for a fake API server with one Lease. Requests hang while `unresponsive` is
    /// true.
    fn server(silent: &watch::Sender<bool>) -> Client {
        let silent = silent.subscribe();
        // The Lease's resource version and spec.
        let state = Arc::new(Mutex::new((1_u64, json!({}))));
        let answer = move |method: Method, body: Bytes| {
            let (state, mut silent) = (state.clone(), silent.clone());
            async move {
                drop(silent.wait_for(|silent| !*silent).await);
                let mut state = state.lock().expect("no panic");
                if method == Method::PATCH {
                    let patch: Value = serde_json::from_slice(&body).expect("JSON");
                    let version = patch["metadata"]["resourceVersion"].as_str();
                    if version != Some(state.0.to_string().as_str()) {
                        let refusal = json!({ "status": "Failure", "code": 409 });
                        return (StatusCode::CONFLICT, Json(refusal));
                    }
                    state.0 += 1;
                    for (field, value) in patch["spec"].as_object().expect("fields") {
                        state.1[field] = value.clone();
                    }
                }
                let lease = json!({
                    "metadata": { "name": rbac::LEASE, "resourceVersion": state.0.to_string() },
                    "spec": state.1,
                });
                (StatusCode::OK, Json(lease))
            }
        };
        let router: Router = Router::new().fallback(answer);
        Client::new(router, "default")
    }

    async fn told(lease: &mut KubernetesLease) -> bool {
        timeout(Duration::from_secs(30), lease.changed())
            .await
            .expect("leadership changes within the timeout")
    }

    #[tokio::test]
    async fn a_replica_stops_acting_when_its_lease_ends_even_if_the_api_server_never_answers() {
        let silent = watch::Sender::new(false);
        let mut lease = KubernetesLease::new(server(&silent), "getvpn-system", "one", 1);
        assert!(told(&mut lease).await);
        silent.send_replace(true);
        assert!(!told(&mut lease).await);
        // No other replica acquired the Lease, so this replica regains it.
        silent.send_replace(false);
        assert!(told(&mut lease).await);
    }

    #[tokio::test]
    async fn a_lease_that_is_given_up_is_taken_without_waiting_for_its_end() {
        let silent = watch::Sender::new(false);
        let client = server(&silent);
        let of = |identity| KubernetesLease::new(client.clone(), "getvpn-system", identity, 300);
        let (mut one, mut other) = (of("one"), of("other"));
        assert!(told(&mut one).await);
        assert_eq!(other.ask().await.ok(), Some(false));
        // Simulate a renewal by the same replica whose response `one` never received.
        let mut late = of("one");
        assert!(told(&mut late).await);
        one.release().await;
        assert!(told(&mut other).await);
        // Releasing must not clear a Lease that another replica now holds.
        late.release().await;
        assert_eq!(of("third").ask().await.ok(), Some(false));
    }

    #[test]
    fn a_lease_is_taken_from_a_replica_that_was_silent_for_as_long_as_it_lasts() {
        let held = coordination::LeaseSpec {
            holder_identity: Some("one".to_owned()),
            lease_duration_seconds: Some(15),
            ..coordination::LeaseSpec::default()
        };
        assert!(!is_free(&held, Duration::from_millis(14_999)));
        assert!(is_free(&held, Duration::from_secs(15)));
        assert!(is_free(&coordination::LeaseSpec::default(), Duration::ZERO));
    }
}
