//! Enrols a pod's member with the operator and watches for configuration changes.

use std::time::{Duration, Instant};

use crds::enrolment::{
    ENROL, EnrolAnswer, EnrolRequest, GroupOrigin, GroupReport, MOST_WAIT_SECONDS, MemberReport,
    WATCH, WatchAnswer, WatchRequest,
};
use crds::pod as place;
use gm_core::member::FailureKind;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};
use tokio::sync::mpsc;
use zeroize::Zeroizing;

use super::feed::Subscriptions;
use super::operator::Operator;
use super::{PodError, Surroundings, state, trust};
use crate::config::Config;
use crate::control::report::Report;
use crate::credentials;
use crate::metrics::LatestReport;
use crate::renewal::Renewal;
use crate::runner::Update;
use crate::tables::Tables;

/// Retry delay after the first failure.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// Maximum retry delay before the first configuration. Kept short because the pod cannot start
/// until then.
const LONGEST_FIRST_PAUSE: Duration = Duration::from_secs(2);
/// Minimum interval between requests to the operator, regardless of the response.
const LEAST_PERIOD: Duration = Duration::from_secs(1);
/// Maximum delay before a changed status report is sent to the operator.
const WAIT: Duration = Duration::from_secs(60);
/// Minimum age of a certificate before a key server's rejection triggers its renewal.
const REFUSED_AGE: Duration = Duration::from_secs(60);
/// How long to wait for the groups' feeds before applying a configuration. Longer than the
/// operator's leader election takes.
const FEED_TIMEOUT: Duration = Duration::from_secs(20);

/// Error from one enrolment attempt. The error is only logged, and the attempt is retried.
type Problem = Box<dyn std::error::Error + Send + Sync>;

/// The member's side of enrolment.
pub(super) struct Enrolment {
    surroundings: Surroundings,
    operator: Operator,
    subscriptions: Subscriptions,
    latest: LatestReport,
    key: KeyPair,
    request: String,
    revision: String,
    /// Origins of the configured groups, used to detect that a group was recreated.
    origins: Vec<GroupOrigin>,
    renew_at: Option<Instant>,
    enrolled_at: Instant,
    /// Watcher for the credential files of the current configuration.
    files: Option<Renewal>,
}

impl Enrolment {
    /// Generates the pod's private key and certificate request without contacting the operator.
    pub(super) fn new(
        surroundings: Surroundings,
        operator: Operator,
        tables: Tables,
        latest: LatestReport,
    ) -> Result<Self, PodError> {
        let failed = |error: rcgen::Error| PodError::Request(error.to_string());
        let key = KeyPair::generate().map_err(failed)?;
        let identity = place::identity(&surroundings.name, &surroundings.namespace);
        let mut parameters = CertificateParams::new(vec![identity]).map_err(failed)?;
        parameters.distinguished_name = DistinguishedName::new();
        let request = parameters
            .serialize_request(&key)
            .and_then(|request| request.pem())
            .map_err(failed)?;
        Ok(Self {
            subscriptions: Subscriptions::new(tables, surroundings.on_node.clone()),
            surroundings,
            operator,
            latest,
            key,
            request,
            revision: String::new(),
            origins: Vec::new(),
            renew_at: None,
            enrolled_at: runtime::clock::now(),
            files: None,
        })
    }

    /// Enrols, retrying until the operator returns a usable configuration.
    pub(super) async fn first(&mut self) -> Result<Update, PodError> {
        state::write_key(
            &self.surroundings.state,
            &Zeroizing::new(self.key.serialize_pem()),
        )?;
        let mut pause = FIRST_PAUSE;
        let mut said = String::new();
        loop {
            let problem = match self.enrol().await {
                Ok(update) if self.wait_for_feeds().await => return Ok(update),
                Ok(_) => "the operator has not sent the roster and the Services".to_owned(),
                Err(problem) => problem.to_string(),
            };
            if problem != said {
                tracing::warn!(problem, "not enrolled yet; retrying");
                said = problem;
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LONGEST_FIRST_PAUSE);
        }
    }

    /// Waits for every group's roster and Services. Returns `false` on timeout.
    async fn wait_for_feeds(&self) -> bool {
        let synchronized = self.subscriptions.synchronized();
        tokio::time::timeout(FEED_TIMEOUT, synchronized)
            .await
            .is_ok()
    }

    async fn enrol(&mut self) -> Result<Update, Problem> {
        let request = EnrolRequest {
            version: runtime::version::number().to_owned(),
            certificate_request: self.request.clone(),
            group_ids: self.report().group_ids(),
        };
        let answer = self.operator.post(ENROL, &request, Duration::ZERO).await?;
        let answer: EnrolAnswer = answer.ok_or("the operator returned an empty response")?;
        state::write_certificates(&self.surroundings.state, &answer.certificates)?;
        if self.operator.follow(&answer.authorities) {
            state::write_authorities(&self.surroundings.state, &answer.authorities)?;
        }
        self.enrolled_at = runtime::clock::now();
        self.renew_at = Some(self.enrolled_at + Duration::from_secs(answer.renew_after_seconds));
        let update = self.understand(&answer.configured)?;
        tracing::info!(
            revision = self.revision,
            groups = update.settings.len(),
            "enrolled"
        );
        Ok(update)
    }

    /// Parses the configuration in `response`, loads its credentials and updates the feed
    /// subscriptions.
    fn understand(&mut self, answer: &WatchAnswer) -> Result<Update, Problem> {
        let text = answer.configuration.to_string();
        let base = &self.surroundings.state;
        let mut config = Config::parse(&text, &base.join("configuration"))?;
        config.base.clone_from(base);
        config.control_socket = Some(self.surroundings.control_socket());
        let Surroundings {
            interfaces,
            failure_mode,
            ..
        } = &self.surroundings;
        trust::keep_closed(&mut config, interfaces, *failure_mode);
        let files = Renewal::new(&config);
        let settings = credentials::group_settings(&config)?;
        self.files = Some(files);
        self.subscriptions
            .update(answer.feed.as_ref(), &self.operator);
        self.revision.clone_from(&answer.revision);
        let made_anew = self.made_anew(answer);
        // Older operators send no origins, so keep the known origins in that case.
        if !answer.origins.is_empty() {
            self.origins.clone_from(&answer.origins);
        }
        Ok(Update {
            config,
            settings,
            made_anew,
        })
    }

    /// Returns the IDs of the groups whose origin in `response` has changed, meaning that they were
    /// deleted and recreated.
    fn made_anew(&self, answer: &WatchAnswer) -> Vec<u32> {
        let differs = |now: &&GroupOrigin| {
            let mut known = self.origins.iter();
            known.any(|it| it.group_id == now.group_id && it.origin != now.origin)
        };
        let again = answer.origins.iter().filter(differs);
        again.map(|group| group.group_id).collect()
    }

    /// Sends each new configuration to `updates` and renews certificates when due. Runs until the
    /// channel closes.
    pub(super) async fn follow(mut self, updates: mpsc::Sender<Update>) {
        let mut pause = FIRST_PAUSE;
        loop {
            let now = runtime::clock::now();
            let due = self.renew_at.is_none_or(|at| now >= at)
                || renewal_helps(&self.latest.get(), now.duration_since(self.enrolled_at));
            let result = if due {
                self.enrol().await.map(Some)
            } else {
                self.wait().await
            };
            let news = match result {
                Ok(news) => {
                    pause = FIRST_PAUSE;
                    news
                }
                Err(problem) => {
                    tracing::warn!(
                        problem = problem.to_string(),
                        "cannot reach the operator; keeping the current configuration"
                    );
                    tokio::time::sleep(pause).await;
                    pause = (pause * 2).min(LONGEST_PAUSE);
                    None
                }
            };
            if let Some(update) = news.or_else(|| self.replaced()) {
                self.wait_for_feeds().await;
                if updates.send(update).await.is_err() {
                    return;
                }
            }
            tokio::time::sleep_until((now + LEAST_PERIOD).into()).await;
        }
    }

    /// Returns the current configuration with reloaded credentials if their files changed. The
    /// operator does not notify members when a user replaces a pre-shared key in a Secret.
    fn replaced(&mut self) -> Option<Update> {
        self.files.as_mut().and_then(Renewal::renewed)
    }

    async fn wait(&mut self) -> Result<Option<Update>, Problem> {
        // A sidecar uses shorter polls, because it checks for a new pre-shared key after each
        // request.
        let longest = match self.surroundings.on_node {
            Some(_) => Duration::from_secs(MOST_WAIT_SECONDS.into()),
            None => WAIT,
        };
        let left = self.renew_at.map_or(longest, |at| {
            at.saturating_duration_since(runtime::clock::now())
        });
        let wait = left.clamp(Duration::from_secs(1), longest);
        let request = WatchRequest {
            revision: self.revision.clone(),
            wait_seconds: u32::try_from(wait.as_secs()).unwrap_or(1),
            report: self.report(),
        };
        let outdated = async {
            loop {
                tokio::time::sleep(WAIT).await;
                if self.report() != request.report || renewal_helps(&self.latest.get(), WAIT) {
                    break;
                }
            }
        };
        let answer = tokio::select! {
            answer = self.operator.post(WATCH, &request, wait) => answer?,
            () = outdated => None,
        };
        let Some(answer) = answer else {
            return Ok(None);
        };
        // Enrol again for a new group, and for a recreated group, which may have different CAs.
        if self.lacks_certificate(&answer) || !self.made_anew(&answer).is_empty() {
            return self.enrol().await.map(Some);
        }
        let update = self.understand(&answer)?;
        tracing::info!(revision = self.revision, "received a new configuration");
        Ok(Some(update))
    }

    /// Returns whether the configuration has a group for which the member has no certificate. This
    /// happens when a group selects an already running pod.
    fn lacks_certificate(&self, answer: &WatchAnswer) -> bool {
        let groups = answer.configuration["groups"].as_array();
        let files = groups.into_iter().flatten().filter_map(|group| {
            let certificate = &group["authentication"]["certificate"];
            certificate["chainFile"].as_str()
        });
        let state = &self.surroundings.state;
        files.into_iter().any(|file| !state.join(file).exists())
    }

    fn report(&self) -> MemberReport {
        let report = self.latest.get();
        let groups = report.groups.iter().map(|group| GroupReport {
            group_id: group.group_id,
            registered: group.registered && report.ready,
            reason: group.reason.clone().unwrap_or_default(),
            // A member that has registered with a group at least once never sends that group's
            // traffic in plaintext.
            exposed: report.guard.exposed && group.key_server.is_none(),
        });
        MemberReport {
            version: runtime::version::number().to_owned(),
            fail_closed_active: report.guard.closed,
            enforces_network_policies: true,
            without_multicast: report.without_multicast,
            groups: groups.collect(),
        }
    }
}

/// Returns whether to renew the certificate because the key servers reject it. Applies even while
/// the member still has valid keys.
fn renewal_helps(report: &Report, age: Duration) -> bool {
    let refused = Some(FailureKind::AuthenticationFailed.label());
    let mut groups = report.groups.iter();
    age >= REFUSED_AGE && groups.any(|group| group.last_failure.as_deref() == refused)
}

#[cfg(test)]
mod tests;
