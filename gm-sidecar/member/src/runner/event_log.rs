//! Logs membership events as structured messages. Registrations and rekeys are also recorded as
//! trace spans.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use gm_core::member::{MemberEvent, MemberEventKind, RegistrationReason};
use runtime::log_event;
use runtime::log_limiter::LogRateLimiter;
use runtime::traces::{self, Span};

use crate::messages;

/// Logger for membership events.
#[derive(Debug, Default)]
pub(super) struct EventLog {
    /// Start time and reason of each registration attempt in progress, by group ID.
    attempts: BTreeMap<u32, (Instant, RegistrationReason)>,
    /// Log rate limiters for rejected rekeys, because any host can send invalid ones. There is one
    /// limiter per group ID and rejection reason, so a flood cannot hide other rejections.
    rekey_rejections: BTreeMap<(u32, &'static str), LogRateLimiter>,
    send_failures: LogRateLimiter,
}

impl EventLog {
    /// Logs and traces one membership event.
    pub(super) fn record(&mut self, now: Instant, event: &MemberEvent) {
        let left_out = match &event.kind {
            MemberEventKind::RekeyRejected { label, .. } => {
                let limiter = self.rekey_rejections.entry((event.group_id, *label));
                limiter.or_default().try_acquire(now)
            }
            _ => Some(0),
        };
        let Some(left_out) = left_out else {
            return messages::message_for_event(&event.kind).count();
        };
        self.trace_event(now, event);
        log_member_event(event, left_out);
    }

    /// Records a failure to send a datagram. Logs at most one failure per second.
    pub(super) fn record_send_failure(
        &self,
        now: Instant,
        remote: SocketAddr,
        error: &std::io::Error,
    ) {
        match self.send_failures.try_acquire(now) {
            Some(left_out) => log_event!(&messages::SEND_FAILED, %remote, %error, left_out),
            None => messages::SEND_FAILED.count(),
        }
    }

    fn trace_event(&mut self, now: Instant, event: &MemberEvent) {
        let group = event.group_id;
        match &event.kind {
            MemberEventKind::RegistrationStarted { reason, .. } => {
                self.attempts.insert(group, (now, *reason));
            }
            MemberEventKind::Registered { key_server, identity, policy_revision, .. } => self
                .trace_registration(now, group, *key_server, |span| {
                    span.set_attribute("getvpn.result", "registered");
                    span.set_attribute("getvpn.key_server.identity", identity.clone());
                    if let Some(revision) = policy_revision {
                        span.set_attribute("getvpn.policy_revision", revision.to_string());
                    }
                }),
            MemberEventKind::RegistrationFailed { key_server, cause } => {
                self.trace_registration(now, group, *key_server, |span| {
                    span.set_attribute("getvpn.result", "failed");
                    span.set_error(cause.clone());
                });
            }
            MemberEventKind::RekeyAccepted { message_id, traffic_keys, new_rekey_sa, age } => {
                // Start the span at the time when the key server created the rekey.
                let created_at = now.checked_sub(*age).unwrap_or(now);
                traces::record_span("rekey", created_at, |span| {
                    let spis: Vec<String> = traffic_keys.iter().map(ToString::to_string).collect();
                    span.set_attribute("getvpn.group_id", i64::from(group));
                    span.set_attribute("getvpn.result", "accepted");
                    span.set_attribute("getvpn.message_id", i64::from(*message_id));
                    span.set_attribute("getvpn.spis", spis.join(","));
                    span.set_attribute("getvpn.new_rekey_sa", *new_rekey_sa);
                });
            }
            MemberEventKind::RekeyRejected { label, .. } => {
                traces::record_span("rekey", now, |span| {
                    span.set_attribute("getvpn.group_id", i64::from(group));
                    span.set_attribute("getvpn.result", *label);
                    span.set_error(*label);
                })
            }
            _ => {}
        }
    }

    /// Records a tracing span for a finished registration attempt.
    fn trace_registration(
        &mut self,
        now: Instant,
        group: u32,
        key_server: SocketAddr,
        describe: impl FnOnce(&Span<'_>),
    ) {
        let attempt = self.attempts.remove(&group);
        // Start the span now if no start time was recorded. That happens when there is no route to
        // the key server.
        let started_at = attempt.map_or(now, |(started_at, _)| started_at);
        traces::record_span("registration", started_at, |span| {
            span.set_attribute("getvpn.group_id", i64::from(group));
            span.set_attribute("getvpn.key_server", key_server.to_string());
            if let Some((_, reason)) = attempt {
                span.set_attribute("getvpn.reason", reason.label());
            }
            describe(span);
        });
    }
}

/// Logs `event`. `left_out` is the number of similar events suppressed since the last log line.
fn log_member_event(event: &MemberEvent, left_out: u64) {
    let group = event.group_id;
    let message = messages::message_for_event(&event.kind);
    match &event.kind {
        MemberEventKind::RegistrationStarted { key_server, protocol, reason } => {
            log_event!(message, group, %key_server, reason = reason.label(), protocol = protocol.as_str());
        }
        MemberEventKind::Registered {
            key_server,
            identity,
            sender_id,
            policy_revision,
            traffic_keys,
        } => log_event!(
            message,
            group,
            %key_server,
            identity,
            sender_id,
            policy_revision,
            traffic_keys
        ),
        MemberEventKind::RegistrationFailed { key_server, cause } => {
            log_event!(message, group, %key_server, cause);
        }
        MemberEventKind::RegistrationLost { key_server } => log_event!(message, group, %key_server),
        MemberEventKind::Waiting { wait } => {
            log_event!(message, group, wait_seconds = wait.as_secs_f64());
        }
        MemberEventKind::RegistrationDue { reason, delay } => {
            log_event!(message, group, reason = reason.label(), delay_seconds = delay.as_secs_f64())
        }
        MemberEventKind::RekeyAccepted { message_id, traffic_keys, new_rekey_sa, age } => {
            let spis: Vec<String> = traffic_keys.iter().map(ToString::to_string).collect();
            log_event!(
                message,
                group,
                message_id,
                spis = spis.join(","),
                new_rekey_sa,
                age_milliseconds = u64::try_from(age.as_millis()).unwrap_or(u64::MAX)
            );
        }
        MemberEventKind::RekeyRejected { label, cause } => {
            log_event!(message, group, label, cause, left_out);
        }
        MemberEventKind::PolicyUnusable { cause } => log_event!(message, group, cause),
        MemberEventKind::AttributesIgnored { numbers } => log_event!(message, group, ?numbers),
        MemberEventKind::VolumeNearlyUsed { spi, bytes, limit, switches_early: ahead } => {
            log_event!(message, group, %spi, "octets" = bytes, limit, ahead)
        }
        MemberEventKind::DuplicateRekey
        | MemberEventKind::Excluded
        | MemberEventKind::KeysExpired
        | MemberEventKind::Left => log_event!(message, group),
    }
}
