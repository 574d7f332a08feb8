//! The status of a host.

use crds::enrolment::MemberReport;
use crds::v1alpha1::{GroupMember, HostStatus, MigrationStatus, MigrationStep};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::CONDITION_REGISTERED;
use crate::objects::conditions::ConditionUpdate;
use crate::resources::host;

/// Reason used in the `Registered` condition until a host presents the token.
pub const REASON_HOST_NOT_JOINED: &str = "HostNotJoined";
/// Reason used in the `Registered` condition while a host does not follow the feed.
pub const REASON_HOST_UNREACHABLE: &str = "HostUnreachable";

/// What the operator knows about a host.
pub struct HostObservation<'a> {
    pub member: &'a GroupMember,
    /// Whether the key servers list the host. `None` if they do not respond.
    pub is_registered: Option<bool>,
    /// Whether the host has missed a heartbeat of the feed.
    pub is_silent: bool,
    pub report: Option<MemberReport>,
    pub now: Time,
}

impl HostObservation<'_> {
    /// Returns the next `status.host`. Unless the spec `is_accepted`, the old addresses stay.
    pub fn next_status(&self, is_accepted: bool) -> Option<HostStatus> {
        let mut status = host::status(self.member).cloned();
        if let Some(spec) = self.member.spec.host.as_ref().filter(|_| is_accepted) {
            let status = status.get_or_insert_default();
            status.addresses.clone_from(&spec.addresses);
            // Nodes stop masquerading for a host on the roster. Its registration shows that it has
            // a route to the pods.
            if self.is_registered == Some(true) {
                status.join_time.get_or_insert_with(|| self.now.clone());
            }
        }
        if let (Some(status), Some(report)) = (&mut status, &self.report) {
            status.version = Some(report.version.clone());
        }
        status
    }

    pub fn build_registered_condition(
        &self,
        migration: Option<&MigrationStatus>,
    ) -> ConditionUpdate {
        if let Some((reason, message)) = self.find_problem() {
            return ConditionUpdate::new(CONDITION_REGISTERED, false, reason, message);
        }
        let message = match migration.map(|it| it.step) {
            None => "the host has keys",
            Some(MigrationStep::InboundOnly) => "the host has keys, and sends plaintext",
            Some(_) => "the host encrypts its traffic with the other members",
        };
        ConditionUpdate::new(CONDITION_REGISTERED, true, "AllRegistered", message)
    }

    fn find_problem(&self) -> Option<(&'static str, String)> {
        if !host::is_token_used(self.member) && self.is_registered != Some(true) {
            let message = if self.member.spec.host.as_ref()?.token.expiry_time < self.now {
                "the token expired before a host joined; repeat `kubectl getvpn member add`"
            } else {
                "waiting for `gm-sidecar join` on the host"
            };
            return Some((REASON_HOST_NOT_JOINED, message.to_owned()));
        }
        if self.is_silent {
            let message = "the host is off, or cannot reach the operator";
            return Some((REASON_HOST_UNREACHABLE, message.to_owned()));
        }
        if let Some(cause) = self.report.as_ref().and_then(|it| it.cut_off.clone()) {
            return Some(("HostMisconfigured", cause));
        }
        let reported = self.report.as_ref().and_then(|it| it.groups.first());
        let is_ready = reported.is_none_or(|it| it.registered);
        let message = match (self.is_registered.or(reported.map(|it| it.registered)), reported) {
            (Some(true), _) if is_ready && host::is_on_roster(self.member) => return None,
            (_, Some(group)) if !group.reason.is_empty() => {
                format!("the host has no keys: {}", group.reason)
            }
            (Some(true), _) => "the host has keys, but is not ready".to_owned(),
            _ => "waiting for the host to register with a key server".to_owned(),
        };
        Some(("SomeUnregistered", message))
    }
}
