//! Enrols a pod's member with the operator and watches for configuration changes.

use std::time::{Duration, Instant};

use crds::enrolment::{
    ENROL, EnrolRequest, EnrolResponse, GroupOrigin, GroupReport, MAX_WAIT_SECONDS, MemberReport,
    WATCH, WatchRequest, WatchResponse,
};
use crds::feed::IDLE_TIMEOUT;
use crds::pod as pod_layout;
use gm_core::member::FailureKind;
use gm_feed::MemberFeed;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use tokio::sync::mpsc;

use super::feed::Subscriptions;
use super::operator::OperatorClient;
use super::state::SavedEnrolment;
use super::{PodEnvironment, PodError, host_mode, state, trust};
use crate::config::Config;
use crate::control::{self, report::Report};
use crate::credential_reload::CredentialWatcher;
use crate::credentials;
use crate::feed::Feed;
use crate::metrics::LatestReport;
use crate::runner::{ConfigUpdate, changes_needing_restart};

/// Retry delay after the first failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(30);
/// Maximum retry delay while fetching the first configuration. It is short because the pod cannot
/// start without a configuration.
const MAX_STARTUP_BACKOFF: Duration = Duration::from_secs(2);
/// Minimum interval between requests to the operator, regardless of the response.
const MIN_REQUEST_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum delay before a changed status report is sent to an operator that needs a new connection
/// for each. On the feed, the delay is [`MIN_REQUEST_INTERVAL`].
const STATUS_REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Interval for repeating a report of missing keys. The operator publishes an Event only for a
/// problem that persists.
const REPORT_INTERVAL_WITHOUT_KEYS: Duration = Duration::from_secs(5);
/// Minimum certificate age for an early renewal. The member renews its certificate early if a key
/// server rejects it.
const MIN_AGE_FOR_EARLY_RENEWAL: Duration = Duration::from_secs(60);
/// Timeout for the operator to send each group's member addresses and Services. It leaves time for
/// the operator replicas to elect a leader.
const INITIAL_SYNC_TIMEOUT: Duration = Duration::from_secs(20);
/// Time that a restarted member waits for the operator before it uses saved state. It is short,
/// because protected traffic is dropped meanwhile.
const RESTART_TIMEOUT: Duration = Duration::from_millis(500);
/// Like [`RESTART_TIMEOUT`], while the previous process still handles the traffic.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for which a new process withholds the report that it is not ready, so that an ordinary
/// start does not close the pod's readiness gate.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Error from one enrolment attempt. The error is only logged, and the attempt is retried.
type EnrolmentAttemptError = Box<dyn std::error::Error + Send + Sync>;

/// Enrolment client, which obtains the member's certificates and configuration from the operator.
pub(super) struct Enrolment {
    pod_env: PodEnvironment,
    operator: OperatorClient,
    subscriptions: Subscriptions,
    latest: LatestReport,
    feed: Feed,
    key: KeyPair,
    revision: String,
    /// The groups of the current configuration.
    group_ids: Vec<u32>,
    /// An opaque ID for each configured group. Like a Kubernetes UID, it changes when the group is
    /// deleted and recreated.
    origins: Vec<GroupOrigin>,
    renew_at: Option<Instant>,
    enrolled_at: Instant,
    /// Watcher for the credential files of the current configuration.
    credential_watcher: Option<CredentialWatcher>,
    /// Why a host did not apply the operator's last configuration.
    rejection: Option<String>,
}

impl Enrolment {
    /// Loads or generates the pod's key without contacting the operator.
    pub(super) fn new(
        pod_env: PodEnvironment,
        operator: OperatorClient,
        feed: Feed,
        latest: LatestReport,
    ) -> Result<Self, PodError> {
        Ok(Self {
            subscriptions: Subscriptions::new(feed.clone(), &pod_env),
            key: state::load_or_generate_key(&pod_env.state_dir)?,
            pod_env,
            operator,
            latest,
            feed,
            revision: String::new(),
            group_ids: Vec::new(),
            origins: Vec::new(),
            renew_at: None,
            enrolled_at: runtime::clock::now(),
            credential_watcher: None,
            rejection: None,
        })
    }

    /// Returns the first configuration, once the feed of each of its groups is known. Without
    /// `saved` state, it retries until the operator has sent both.
    pub(super) async fn fetch_initial_config(
        &mut self,
        saved: Option<SavedEnrolment>,
    ) -> ConfigUpdate {
        if let Some(saved) = saved {
            match self.resume(saved).await {
                Ok(update) => return update,
                Err(problem) => {
                    tracing::warn!(%problem, "cannot restart from the saved state; enrolling")
                }
            }
        }
        let mut backoff = INITIAL_BACKOFF;
        let mut last_logged = String::new();
        loop {
            let problem = match self.enrol().await {
                Ok(update) if self.wait_for_current_feed(INITIAL_SYNC_TIMEOUT).await => {
                    return update;
                }
                Ok(_) => "the operator has not sent the member addresses and Services".to_owned(),
                Err(problem) => problem.to_string(),
            };
            if problem != last_logged {
                tracing::warn!(problem, "not enrolled yet; retrying");
                last_logged = problem;
            }
            tokio::time::sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_STARTUP_BACKOFF);
        }
    }

    async fn resume(
        &mut self,
        saved: SavedEnrolment,
    ) -> Result<ConfigUpdate, EnrolmentAttemptError> {
        let until_renewal =
            Duration::from_secs(saved.renew_at).saturating_sub(runtime::clock::since_epoch());
        self.renew_at = runtime::clock::now().checked_add(until_renewal);
        let mut update = self.apply_response(&saved.configured)?;
        let mut timeout = RESTART_TIMEOUT;
        // The operator may configure a new release differently.
        if !self.pod_env.is_resuming && self.pod_env.has_predecessor() {
            timeout = HANDOVER_TIMEOUT;
            if let Ok(Ok(current)) = tokio::time::timeout(timeout, self.enrol()).await {
                update = current;
            }
        }
        if !self.wait_for_current_feed(timeout).await {
            let has_saved_feed = self.feed.wait_until(MemberFeed::is_synchronized);
            tokio::time::timeout(INITIAL_SYNC_TIMEOUT, has_saved_feed)
                .await
                .map_err(|_| "the member addresses and Services were not saved")?;
        }
        // The lists follow the snapshot. Without them, the rules would drop allowed connections.
        if let Some(policies) = &update.config.network_policies {
            let has_lists = self.feed.wait_until(|feed| feed.has_peer_lists(policies));
            let _ = tokio::time::timeout(timeout, has_lists).await;
        }
        tracing::info!(revision = self.revision, "restarting from the saved state");
        Ok(update)
    }

    /// Returns `false` on timeout.
    async fn wait_for_current_feed(&self, timeout: Duration) -> bool {
        let current =
            self.feed.wait_until(|feed| feed.is_synchronized() && feed.stale_since().is_none());
        tokio::time::timeout(timeout, current).await.is_ok()
    }

    fn build_certificate_request(&self, key: &KeyPair) -> Result<String, rcgen::Error> {
        let identity = pod_layout::identity(&self.pod_env.name, &self.pod_env.namespace);
        let mut parameters = CertificateParams::new(vec![identity])?;
        parameters.distinguished_name = DistinguishedName::new();
        parameters.serialize_request(key)?.pem()
    }

    async fn enrol(&mut self) -> Result<ConfigUpdate, EnrolmentAttemptError> {
        // A host replaces its secrets at each renewal, so that an old copy of its disk is useless.
        let mut new_key = None;
        if self.pod_env.is_host && self.renew_at.is_some() {
            self.operator.renew_token()?;
            new_key = Some(KeyPair::generate()?);
        }
        let request = EnrolRequest {
            version: runtime::version::number().to_owned(),
            certificate_request: self
                .build_certificate_request(new_key.as_ref().unwrap_or(&self.key))?,
            group_ids: self.group_ids.clone(),
        };
        let response = self.operator.post(ENROL, &request, Duration::ZERO).await?;
        let response: EnrolResponse =
            response.ok_or("the operator returned an empty enrolment response")?;
        state::write_certificates(&self.pod_env.state_dir, &response.certificates)?;
        if let Some(key) = new_key {
            state::replace_key(&self.pod_env.state_dir, &key)?;
            self.key = key;
            // The operator closes the streams of the old token.
            self.subscriptions.restart(&self.operator);
        }
        if self.operator.update_ca_pins(&response.authorities) {
            state::write_ca_pins(&self.pod_env.state_dir, &response.authorities)?;
        }
        if let Some(bundle) = &response.ca_bundle {
            state::write_atomically(
                &self.pod_env.enrolment_dir.join(pod_layout::TRUST_FILE),
                bundle,
            )?;
        }
        self.enrolled_at = runtime::clock::now();
        self.renew_at = Some(self.enrolled_at + Duration::from_secs(response.renew_after_seconds));
        let update = self.apply_response(&response.configured)?;
        tracing::info!(revision = self.revision, groups = update.settings.len(), "enrolled");
        Ok(update)
    }

    /// Parses the configuration in `response` and loads the credentials. Also subscribes to the
    /// operator's updates for the configured groups.
    fn apply_response(
        &mut self,
        response: &WatchResponse,
    ) -> Result<ConfigUpdate, EnrolmentAttemptError> {
        let text = response.configuration.to_string();
        let base = &self.pod_env.state_dir;
        let mut config = Config::parse(&text, &base.join("configuration"))?;
        config.base.clone_from(base);
        config.control_socket = Some(self.pod_env.control_socket_path());
        let PodEnvironment { interfaces, failure_mode, .. } = &self.pod_env;
        if self.pod_env.is_host {
            host_mode::resolve_interfaces(&mut config.interfaces, interfaces);
            self.rejection = host_mode::check_config(&config);
            if let Some(rejection) = &self.rejection {
                self.revision.clone_from(&response.revision);
                return Err(rejection.as_str().into());
            }
        } else {
            trust::enforce_minimum_protection(&mut config, interfaces, *failure_mode);
        }
        let files = CredentialWatcher::new(&config);
        let settings = credentials::load_group_settings(&config)?;
        self.credential_watcher = Some(files);
        self.subscriptions.apply_settings(response.feed.as_ref(), &self.operator);
        self.revision.clone_from(&response.revision);
        let groups = config.groups.iter().filter(|group| group.scope.is_none());
        self.group_ids = groups.map(|group| group.group_id).collect();
        self.save(response);
        let recreated_groups = self.find_recreated_groups(response);
        // Ignore an empty `origins` list, because older operators do not send this field.
        if !response.origins.is_empty() {
            self.origins.clone_from(&response.origins);
        }
        Ok(ConfigUpdate { config, settings, recreated_groups })
    }

    fn save(&self, response: &WatchResponse) {
        let now = runtime::clock::now();
        let until_renewal = self.renew_at.unwrap_or(now).saturating_duration_since(now);
        let saved = SavedEnrolment {
            configured: response.clone(),
            public_key: self.key.public_key_pem(),
            renew_at: (runtime::clock::since_epoch() + until_renewal).as_secs(),
        };
        if let Err(error) = saved.save(&self.pod_env.state_dir) {
            tracing::warn!(%error, "cannot save the configuration for the next restart");
        }
        if self.pod_env.is_host {
            host_mode::save_boot_rules(&self.pod_env);
        }
    }

    /// Returns the IDs of groups that were deleted and recreated since the operator's previous
    /// response. Recreating a group changes its opaque `origin` ID.
    fn find_recreated_groups(&self, response: &WatchResponse) -> Vec<u32> {
        let differs = |now: &&GroupOrigin| {
            let mut known = self.origins.iter();
            known.any(|it| it.group_id == now.group_id && it.origin != now.origin)
        };
        let recreated = response.origins.iter().filter(differs);
        recreated.map(|group| group.group_id).collect()
    }

    /// Sends each new configuration to `updates` and renews certificates when due. Runs until the
    /// channel closes, or until a host is removed or must restart to change its `host_config`.
    pub(super) async fn watch_config(
        mut self,
        host_config: Option<Config>,
        updates: mpsc::Sender<ConfigUpdate>,
    ) {
        let _ = tokio::time::timeout(STARTUP_GRACE_PERIOD, self.latest.wait_until_ready()).await;
        let mut backoff = INITIAL_BACKOFF;
        loop {
            let stream = self.feed.read(MemberFeed::configuration_stream);
            let now = runtime::clock::now();
            let due = self.renew_at.is_none_or(|at| now >= at)
                || should_renew_early(&self.latest.get(), now.duration_since(self.enrolled_at));
            let result = if due { self.enrol().await.map(Some) } else { self.watch(stream).await };
            let new_config = match result {
                Ok(new_config) => {
                    backoff = INITIAL_BACKOFF;
                    new_config
                }
                Err(problem) => {
                    let is_removal =
                        |it| host_mode::record_removal(&self.pod_env.state_dir, &self.feed, it);
                    if problem.downcast_ref().is_some_and(is_removal) {
                        return;
                    }
                    tracing::warn!(
                        problem = problem.to_string(),
                        "cannot reach the operator; keeping the current configuration"
                    );
                    let reconnected =
                        self.feed.wait_until(move |feed| feed.configuration_stream() != stream);
                    let _ = tokio::time::timeout(backoff, reconnected).await;
                    backoff = (backoff * 2).min(MAX_BACKOFF);
                    None
                }
            };
            if let Some(update) = new_config.or_else(|| self.reload_credentials()) {
                let fields =
                    host_config.as_ref().map(|it| changes_needing_restart(it, &update.config));
                if let Some(fields) = fields.filter(|it| !it.is_empty()) {
                    return tracing::info!(
                        ?fields,
                        "exiting, so that the service restarts with this change"
                    );
                }
                let synchronized = self.feed.wait_until(MemberFeed::is_synchronized);
                let _ = tokio::time::timeout(INITIAL_SYNC_TIMEOUT, synchronized).await;
                if updates.send(update).await.is_err() {
                    return;
                }
            }
            tokio::time::sleep_until((now + MIN_REQUEST_INTERVAL).into()).await;
        }
    }

    /// Reloads the credential files if they changed, and returns the resulting update. This catches
    /// a new pre-shared key in a Secret, which the operator does not announce.
    fn reload_credentials(&mut self) -> Option<ConfigUpdate> {
        self.credential_watcher.as_mut().and_then(CredentialWatcher::reload_if_changed)
    }

    /// Reports the member's status and waits for a new configuration: on the feed if there is a
    /// `stream`, and otherwise with a long poll.
    async fn watch(
        &mut self,
        stream: Option<u64>,
    ) -> Result<Option<ConfigUpdate>, EnrolmentAttemptError> {
        // Use a shorter long-poll timeout in a sidecar. A sidecar checks for a changed pre-shared
        // key only between polls.
        let max_wait = match self.pod_env.on_node {
            Some(_) => Duration::from_secs(MAX_WAIT_SECONDS.into()),
            None => STATUS_REPORT_INTERVAL,
        };
        let until_renewal = self
            .renew_at
            .map_or(max_wait, |at| at.saturating_duration_since(runtime::clock::now()));
        let wait = until_renewal.clamp(Duration::from_secs(1), max_wait);
        let report = self.build_status_report();
        let wait = if report.groups.iter().all(|it| it.registered) {
            wait
        } else {
            wait.min(REPORT_INTERVAL_WITHOUT_KEYS)
        };
        let request = WatchRequest {
            revision: self.revision.clone(),
            wait_seconds: u32::try_from(wait.as_secs()).unwrap_or(1),
            report,
        };
        let interval = stream.map_or(STATUS_REPORT_INTERVAL, |_| MIN_REQUEST_INTERVAL);
        let outdated = async {
            loop {
                tokio::time::sleep(interval).await;
                let age = runtime::clock::now().duration_since(self.enrolled_at);
                if self.build_status_report() != request.report
                    || should_renew_early(&self.latest.get(), age)
                {
                    break;
                }
            }
        };
        let exchange = async {
            if stream.is_some() {
                return self.subscriptions.watch(&request, wait).await;
            }
            // While the operator elects a leader, long polls of all members would only slow it.
            if let Some(since) = self.feed.read(MemberFeed::stale_since) {
                tokio::time::sleep_until((since + IDLE_TIMEOUT).into()).await;
            }
            self.operator.post(WATCH, &request, wait).await
        };
        let response = tokio::select! {
            response = exchange => response?,
            () = outdated => None,
            () = self.feed.wait_until(move |feed| feed.configuration_stream() != stream) => None,
        };
        let Some(response) = response.filter(|it| it.revision != self.revision) else {
            return Ok(None);
        };
        // Enrol again if a group was added or recreated. A recreated group may have different CAs.
        let host = response.feed.as_ref().and_then(|it| it.host.as_ref());
        let has_new_lifetime = host.is_some_and(|host| {
            Some(host.certificate_seconds)
                != self.feed.read(|feed| Some(feed.settings()?.host.as_ref()?.certificate_seconds))
        });
        if has_new_lifetime
            || self.lacks_certificate(&response)
            || !self.find_recreated_groups(&response).is_empty()
        {
            return self.enrol().await.map(Some);
        }
        let update = self.apply_response(&response)?;
        tracing::info!(revision = self.revision, "received a new configuration");
        Ok(Some(update))
    }

    /// Returns whether the configuration has a group for which the member has no certificate. This
    /// happens when a group selects an already running pod.
    fn lacks_certificate(&self, response: &WatchResponse) -> bool {
        let groups = response.configuration["groups"].as_array();
        let files = groups.into_iter().flatten().filter_map(|group| {
            let certificate = &group["authentication"]["certificate"];
            certificate["chainFile"].as_str()
        });
        let state = &self.pod_env.state_dir;
        files.into_iter().any(|file| !state.join(file).exists())
    }

    fn build_status_report(&self) -> MemberReport {
        let mut report = self.latest.get();
        // The operator must not take a pod out of a group just because it has not reported yet.
        if report.groups.is_empty() {
            let unregistered =
                |id: &u32| control::report::GroupReport { group_id: *id, ..Default::default() };
            report.groups = self.group_ids.iter().map(unregistered).collect();
        }
        let groups = report.groups.iter().map(|group| GroupReport {
            group_id: group.group_id,
            registered: group.registered && report.ready,
            reason: group.reason.clone().unwrap_or_default(),
            // Set `exposed` (traffic may be unencrypted) only if the member has never registered
            // with this group. After the first registration, protected traffic is never sent in
            // plaintext.
            exposed: report.guard.exposed && group.key_server.is_none(),
        });
        MemberReport {
            version: runtime::version::number().to_owned(),
            fail_closed_active: report.guard.closed,
            enforces_network_policies: true,
            applies_network_policies: self.feed.applies_network_policies(),
            announcements: self.feed.announcement_step(),
            without_multicast: report.without_multicast,
            groups: groups.collect(),
            cut_off: self.rejection.clone().or(report.cut_off),
            node_limitations: self
                .pod_env
                .on_node
                .iter()
                .flat_map(|pod| pod.limitations.clone())
                .collect(),
        }
    }
}

/// Returns whether to renew the certificate ahead of schedule because authentication with a key
/// server failed. This applies even if the member still has valid traffic keys.
fn should_renew_early(report: &Report, age: Duration) -> bool {
    let rejected = Some(FailureKind::AuthenticationFailed.label());
    let mut groups = report.groups.iter().chain(&report.links);
    age >= MIN_AGE_FOR_EARLY_RENEWAL
        && groups.any(|group| group.last_failure.as_deref() == rejected)
}

#[cfg(test)]
mod tests;
