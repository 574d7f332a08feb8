//! Turns audit events from `keyserver-core` into log lines, metrics, traces and requests to
//! generate signing keys.

use std::net::SocketAddr;
use std::time::Instant;

use keyserver_core::audit::AuditEvent;
use keyserver_core::server::KeyServer;
use keyserver_core::state::command::{Action, RekeyReason};
use runtime::log_event;
use runtime::log_limiter::LogRateLimiter;
use runtime::message::{Message, Severity};
use runtime::traces::{self, Span};

use super::latency::StartTimes;
use crate::messages;
use crate::metrics::{
    Metrics, ReasonLabel, RegistrationResult, RekeyResult, ResultLabel, saturating_cast_to_i64,
};

/// A request to generate a signing key for a group.
pub(super) struct SigningKeyRequest {
    pub(super) group_id: u32,
    pub(super) group: String,
    pub(super) algorithm: crds::policy::SignatureAlgorithm,
}

/// A rekey that was committed and is being delivered.
struct CommittedRekey {
    /// Time at which the rekey was proposed, or `None` if another key server proposed it.
    proposed_at: Option<Instant>,
    reason: RekeyReason,
    datagrams: usize,
}

/// Recorder that writes audit events to the log and derives metrics and traces from them.
pub(super) struct AuditLog {
    metrics: Metrics,
    /// Arrival time of each registration's first datagram, by member address.
    registrations: StartTimes<SocketAddr>,
    /// The time at which each uncommitted registration was proposed to Raft.
    registrations_proposed: StartTimes<SocketAddr>,
    /// The time at which each uncommitted rekey was proposed to Raft, keyed by group name and
    /// Message ID.
    rekeys_proposed: StartTimes<(String, u32)>,
    /// The commit time of each rekey that is still being delivered, keyed by group name and Message
    /// ID.
    rekeys: StartTimes<(String, u32), CommittedRekey>,
    /// Rate limiter for log messages about authentication failures, which can be numerous. The
    /// metrics count every failure.
    rejection_log_limiter: LogRateLimiter,
}

impl AuditLog {
    pub(super) fn new(metrics: Metrics) -> Self {
        Self {
            metrics,
            registrations: StartTimes::default(),
            registrations_proposed: StartTimes::default(),
            rekeys_proposed: StartTimes::default(),
            rekeys: StartTimes::default(),
            rejection_log_limiter: LogRateLimiter::default(),
        }
    }

    /// Records that the first datagram of a registration arrived from `remote`.
    pub(super) fn record_registration_start(&mut self, now: Instant, remote: SocketAddr) {
        self.registrations.start(now, remote, ());
    }

    /// Records the time at which an action was proposed to Raft. Used to measure commit latency.
    pub(super) fn record_proposal(&mut self, now: Instant, action: &Action, core: &KeyServer) {
        match action {
            Action::Register(register) => {
                self.registrations_proposed.start(now, register.remote, ());
            }
            Action::Rekey(rekey) => {
                if let Some(message) = &rekey.message {
                    let key = (core.group_name(rekey.group_id), message.message_id);
                    self.rekeys_proposed.start(now, key, ());
                }
            }
            _ => {}
        }
    }

    /// Logs an audit event and updates metrics and traces. If a group needs a signing key, returns
    /// a request to generate one.
    pub(super) fn record_event(
        &mut self,
        now: Instant,
        event: AuditEvent,
    ) -> Option<SigningKeyRequest> {
        let message = messages::message_for_audit_event(&event);
        match event {
            AuditEvent::Registered {
                group,
                identity,
                registration_id,
                remote,
                sender_ids,
                gdoi,
            } => {
                self.record_registration_end(now, &remote, RegistrationResult::Granted, |span| {
                    span.set_attribute("getvpn.group", group.clone());
                    span.set_attribute("getvpn.identity", identity.clone());
                    span.set_attribute("getvpn.registration", format!("{registration_id:016x}"));
                });
                let protocol = gdoi.then_some("GDOI");
                log_event!(message, group, identity, registration = format!("{registration_id:016x}"), %remote, ?sender_ids, protocol);
            }
            AuditEvent::RegisteredWithoutQuorum { group, identity, remote, sender_ids } => {
                self.record_registration_end(
                    now,
                    &remote,
                    RegistrationResult::WithoutQuorum,
                    |span| {
                        span.set_attribute("getvpn.group", group.clone());
                        span.set_attribute("getvpn.identity", identity.clone());
                    },
                );
                log_event!(message, group, identity, %remote, ?sender_ids);
            }
            AuditEvent::QuorumLost => log_event!(message),
            AuditEvent::QuorumRestored { members } => log_event!(message, members),
            AuditEvent::Suspended { duration: suspended_for } => {
                log_event!(message, seconds = suspended_for.as_secs())
            }
            AuditEvent::KeysReset { group } => log_event!(message, group),
            AuditEvent::EvictionReapplied { group, identity } => {
                log_event!(message, group, identity)
            }
            AuditEvent::MemberAhead { group, registration_id, ahead } => {
                let registration = format!("{registration_id:016x}");
                log_event!(message, group, registration, seconds = ahead.as_secs());
            }
            AuditEvent::RegistrationDenied { group, identity, remote, cause } => {
                self.record_registration_end(now, &remote, RegistrationResult::Rejected, |span| {
                    span.set_attribute("getvpn.group", group.clone());
                    span.set_attribute("getvpn.identity", identity.clone());
                    span.set_attribute("getvpn.cause", cause.code());
                    span.set_error(cause.to_string());
                });
                self.count_rejection(cause.code());
                log_event!(message, group, identity, %remote, cause = cause.code());
            }
            AuditEvent::Authenticated { identity, remote } => {
                log_event!(message, identity, %remote)
            }
            AuditEvent::Rejected { remote, identity, reason } => self.record_rejected_message(
                now,
                message,
                remote,
                identity,
                reason.label(),
                &reason,
            ),
            AuditEvent::RejectedGdoi { remote, identity, reason } => self.record_rejected_message(
                now,
                message,
                remote,
                identity,
                reason.label(),
                &reason,
            ),
            AuditEvent::Left { group, identity, remote, .. }
            | AuditEvent::CertificateExpired { group, identity, remote } => {
                log_event!(message, group, identity, %remote)
            }
            AuditEvent::Removed { group, registration_ids } => {
                log_event!(message, group, members = registration_ids.len())
            }
            AuditEvent::Rekeyed { group, reason, message_id, members, datagrams, evicted } => {
                let evicted = (!evicted.is_empty()).then(|| evicted.join(", "));
                log_event!(
                    message,
                    group,
                    reason = reason.as_str(),
                    message_id,
                    members,
                    datagrams,
                    evicted
                );
                let key = (group, message_id);
                let proposed = self.rekeys_proposed.finish(&key).map(|(at, ())| at);
                let committed = CommittedRekey { proposed_at: proposed, reason, datagrams };
                self.rekeys.start(now, key, committed);
            }
            AuditEvent::Acknowledged { group, registration_id, message_id } => {
                let registration = format!("{registration_id:016x}");
                log_event!(message, group, registration, message_id);
                if let Some(elapsed) = self.rekeys.elapsed(now, &(group, message_id)) {
                    self.metrics.acknowledgement_seconds.observe(elapsed.as_secs_f64());
                }
            }
            AuditEvent::Delivered {
                group,
                message_id,
                addressed,
                unacknowledged: silent,
                sent_by_self: own,
            } => {
                let result = if silent == 0 {
                    RekeyResult::Acknowledged
                } else {
                    RekeyResult::SilentMembers
                };
                // Count the rekey only if this key server sent it. All key servers see this event
                // through the Raft log, so it would otherwise be counted several times.
                if own {
                    self.metrics.count_rekey(result);
                }
                log_event!(message, group, message_id, addressed, silent);
                if own && silent > 0 {
                    log_event!(&messages::REKEY_UNCONFIRMED, group, message_id, addressed, silent);
                }
                self.trace_rekey(now, (group, message_id), addressed, silent, result);
            }
            AuditEvent::PlanFailed { group, error } => {
                self.metrics.count_rekey(RekeyResult::Failed);
                traces::record_span("rekey", now, |span| {
                    span.set_attribute("getvpn.group", group.clone());
                    span.set_attribute("getvpn.result", RekeyResult::Failed.label());
                    span.set_error(error.to_string());
                });
                log_event!(message, group, %error);
            }
            AuditEvent::SigningKeyNeeded { group_id, group, algorithm } => {
                log_event!(message, group, ?algorithm);
                return Some(SigningKeyRequest { group_id, group, algorithm });
            }
        }
        None
    }

    /// Logs and counts an IKE message that was rejected before the sender was authenticated.
    fn record_rejected_message(
        &mut self,
        now: Instant,
        message: &'static Message,
        remote: SocketAddr,
        identity: Option<String>,
        label: &'static str,
        reason: &dyn std::error::Error,
    ) {
        self.count_rejection(label);
        let cause = runtime::format_error_chain(reason);
        if message.severity == Severity::Debug {
            log_event!(message, %remote, identity, cause);
        } else if let Some(left_out) = self.rejection_log_limiter.try_acquire(now) {
            log_event!(message, %remote, identity, cause, left_out);
            self.trace_registration(now, &remote, RegistrationResult::Rejected, |span| {
                span.set_attribute("getvpn.identity", identity.unwrap_or_default());
                span.set_attribute("getvpn.cause", label);
                span.set_error(cause);
            });
        } else {
            message.count();
        }
    }

    fn record_registration_end(
        &mut self,
        now: Instant,
        remote: &SocketAddr,
        result: RegistrationResult,
        describe: impl FnOnce(&Span<'_>),
    ) {
        if let Some(elapsed) = self.registrations.elapsed(now, remote) {
            let label = ResultLabel { result: result.label() };
            let seconds = self.metrics.registration_seconds.get_or_create(&label);
            seconds.observe(elapsed.as_secs_f64());
        }
        self.trace_registration(now, remote, result, describe);
    }

    /// Emits the trace span for a finished registration. `remote` is the member's address.
    fn trace_registration(
        &mut self,
        now: Instant,
        remote: &SocketAddr,
        result: RegistrationResult,
        describe: impl FnOnce(&Span<'_>),
    ) {
        let started = self.registrations.finish(remote).map(|(at, ())| at);
        let proposed = self.registrations_proposed.finish(remote).map(|(at, ())| at);
        // A member that reuses its IKE SA for another group skips the handshake, so no start time
        // was recorded. In that case, start the trace span when the registration was proposed to
        // Raft.
        let started = started.or(proposed).unwrap_or(now);
        traces::record_span("registration", started, |span| {
            span.set_attribute("getvpn.remote", remote.to_string());
            span.set_attribute("getvpn.result", result.label());
            if let Some(proposed) = proposed {
                span.record_child_span("commit", proposed, now);
            }
            describe(span);
        });
    }

    /// Emits the trace span for a rekey once every member has acknowledged it or timed out.
    fn trace_rekey(
        &mut self,
        now: Instant,
        key: (String, u32),
        addressed: u32,
        silent: u32,
        result: RekeyResult,
    ) {
        // Skip the trace if the rekey's start time is unknown. This happens if the rekey was
        // committed before this process started.
        let Some((committed, rekey)) = self.rekeys.finish(&key) else {
            return;
        };
        traces::record_span("rekey", rekey.proposed_at.unwrap_or(committed), |span| {
            let (group, message_id) = key;
            span.set_attribute("getvpn.group", group);
            span.set_attribute("getvpn.message_id", i64::from(message_id));
            span.set_attribute("getvpn.reason", rekey.reason.as_str());
            span.set_attribute("getvpn.result", result.label());
            span.set_attribute("getvpn.datagrams", saturating_cast_to_i64(rekey.datagrams));
            span.set_attribute("getvpn.addressed", i64::from(addressed));
            span.set_attribute("getvpn.silent", i64::from(silent));
            if let Some(proposed) = rekey.proposed_at {
                span.record_child_span("commit", proposed, committed);
            }
            span.record_child_span("delivery", committed, now);
        });
    }

    fn count_rejection(&self, reason: &'static str) {
        self.metrics.registration_rejected.get_or_create(&ReasonLabel { reason }).inc();
    }
}
