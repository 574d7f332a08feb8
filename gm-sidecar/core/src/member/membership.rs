//! State machine for the membership of one group, from the first registration until the member
//! leaves.
//!
//! The state machine decides when and where to register. It applies registrations and rekeys, and
//! it activates and expires keys. It performs no I/O.
//!
//! A failed registration never removes policy. Once registered, a member keeps encrypting the
//! group's traffic. Without keys, the member drops that traffic.
//!
//! G-IKEv2 and GDOI share this state machine through the `protocol` module. The `gdoi_adapter`
//! module converts GDOI messages to the G-IKEv2 types used here.
//!
//! RFC 9838 §2.3 (registration), §2.4 (rekey), §2.4.1.4 (rollover), §2.4.3 (deletion).

mod access_list_updates;
mod gdoi_adapter;
mod keep_alive;
mod key_servers;
mod local_address;
mod protocol;
mod pseudotime_query;
mod reconfiguration;
mod registration;
mod registration_attempts;
mod registration_check;
mod rekey_sa;
mod rekeying;
mod reporting;
mod reregistration_triggers;
mod retry_schedule;
mod session;

use crds::member_config::FailureMode;
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use gikev2::exchange::datagram::NAT_TRAVERSAL_PORT;
use gikev2::wire::Identification;
use gikev2::{Entropy, Transmit};

use keep_alive::KeepAlive;
use protocol::RekeyReceiver;
use pseudotime_query::GroupClock;
use registration_check::RegistrationCheck;
use rekey_sa::RekeySa;
use reporting::EventLog;
use reregistration_triggers::TriggerLimiter;
use retry_schedule::RetrySchedule;
use session::Session;

use super::active_access_list::ActiveAccessList;
use super::event::{MemberEvent, MemberEventKind, RegistrationReason};
use super::jitter;
use super::policy::GroupPolicy;
use super::scope;
use super::settings::GroupSettings;
use super::traffic_keys::TrafficKeys;
use super::traffic_plan::KernelPolicyEntry;
use crate::data_plane;
use crate::esp::Spi;
use crate::spd::Rule;

pub struct Membership {
    pub(super) settings: GroupSettings,
    retries: RetrySchedule,
    session: Option<Session>,
    registered: Option<RegistrationInfo>,
    standing: Standing,
    reset: Option<PendingReset>,
    /// Whether the group was added by a reconfiguration while traffic was flowing. If so, traffic
    /// is not blocked while the member waits for this group's policy.
    pub(super) added_later: bool,
    policy: GroupPolicy,
    /// The access list that is currently enforced. It can briefly lag behind `policy`, because all
    /// members switch to a new list at an agreed time.
    pub(super) list: ActiveAccessList,
    pub(super) keys: TrafficKeys,
    rekey_sa: RekeySa,
    clock: GroupClock,
    keep_alive: KeepAlive,
    registration_check: RegistrationCheck,
    trigger_limiter: TriggerLimiter,
    changed: bool,
    transmits: VecDeque<Transmit>,
    events: EventLog,
}

/// The worst that a key server has said about this member since it last registered.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Standing {
    Good,
    Forgotten,
    Excluded,
}

/// Why the next registration replaces all keys.
#[derive(Clone, Copy, PartialEq)]
enum PendingReset {
    GIkev2,
    /// A GDOI registration cannot say when its keys activate.
    Gdoi {
        activation: Instant,
    },
    /// The keys and the policy belong to a deleted group with the same ID.
    GroupRecreated,
}

/// Details of the last successful registration.
struct RegistrationInfo {
    key_server: SocketAddr,
    /// The local address on which the key server's response arrived.
    local: SocketAddr,
    /// A new local address that the member has not registered from yet, and the number of
    /// consecutive times that the member has observed this address.
    changed_address: Option<(IpAddr, u8)>,
    identity: Identification,
    proposal: String,
    at: Instant,
}

impl RegistrationInfo {
    /// Returns the `(local, remote)` addresses for messages without an IKE SA: to the key server of
    /// this registration, and then to the others of the same IP version.
    fn paths(&self, all: &[SocketAddr]) -> Vec<(SocketAddr, SocketAddr)> {
        let others =
            all.iter().filter(|it| **it != self.key_server && it.is_ipv4() == self.local.is_ipv4());
        let path = |server: &SocketAddr| match self.local.port() {
            NAT_TRAVERSAL_PORT => (self.local, (server.ip(), NAT_TRAVERSAL_PORT).into()),
            _ => (self.local, *server),
        };
        std::iter::once(&self.key_server).chain(others).map(path).collect()
    }
}

impl Membership {
    /// Creates a membership that registers immediately.
    pub fn new(settings: GroupSettings, now: Instant) -> Self {
        Self {
            retries: RetrySchedule::new(&settings, now),
            session: None,
            registered: None,
            standing: Standing::Good,
            reset: None,
            added_later: false,
            policy: GroupPolicy::default(),
            list: ActiveAccessList::default(),
            keys: TrafficKeys::default(),
            rekey_sa: RekeySa::default(),
            clock: GroupClock::default(),
            keep_alive: KeepAlive::default(),
            registration_check: RegistrationCheck::default(),
            trigger_limiter: TriggerLimiter::default(),
            changed: true,
            transmits: VecDeque::new(),
            events: EventLog::default(),
            settings,
        }
    }

    pub fn group_id(&self) -> u32 {
        self.settings.group_id
    }

    /// Returns whether the group is a link to another cluster. The member works without its keys.
    pub fn is_link(&self) -> bool {
        self.settings.scope.is_some()
    }

    /// Returns whether a registration has succeeded since startup, or since the state was last
    /// cleared.
    pub fn is_registered(&self) -> bool {
        self.registered.is_some()
    }

    /// Returns whether this member was excluded from the group. An excluded member can still
    /// decrypt traffic until the other members switch to new keys.
    pub fn is_excluded(&self) -> bool {
        self.standing == Standing::Excluded
    }

    /// Returns whether the member has keys to decrypt the group's traffic.
    pub fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Returns whether this member's first keys are not active yet. This happens if it joins just
    /// after the group has replaced all keys. Existing members then still send with the old keys,
    /// which this member lacks.
    pub fn is_awaiting_key_activation(&self) -> bool {
        self.keys.awaited_activation().is_some()
    }

    /// Returns whether the other members can decrypt what this one sends.
    pub fn can_encrypt(&self) -> bool {
        self.has_keys() && !self.is_awaiting_key_activation() && !self.is_excluded()
    }

    /// Returns whether `spi` belongs to a current or recently removed SA of the group.
    pub fn is_known_spi(&self, spi: Spi) -> bool {
        self.keys.contains(spi) || self.keys.is_expired_spi(spi)
    }

    /// Returns whether all traffic must be dropped (fail-close) because the group's policy is not
    /// yet known.
    pub fn is_failing_closed(&self, mode: FailureMode) -> bool {
        mode == FailureMode::FailClosed && self.lacks_policy() && !self.added_later
    }

    /// Returns whether the group's traffic can be sent as plaintext (fail-open) because the group's
    /// policy is not yet known.
    pub fn is_failing_open(&self, mode: FailureMode) -> bool {
        self.lacks_policy() && !self.is_failing_closed(mode)
    }

    fn lacks_policy(&self) -> bool {
        self.registered.is_none() && !self.is_link()
    }

    /// Runs the timers that have expired by `now`.
    pub fn handle_timeout(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        self.restart_stalled_attempt(now);
        if let Some(session) = &mut self.session {
            session.initiator.handle_timeout(now, entropy);
        }
        self.process_initiator_output(now, entropy);
        if let Some(receiver) = self.rekey_sa.receiver_mut() {
            receiver.handle_timeout(now);
        }
        if self.keys.remove_expired(now) || self.list.due.is_some_and(|at| at <= now) {
            self.refresh_keys_and_rules(now);
        }
        self.check_key_expiry(now, entropy);
        self.transmits.extend(self.keep_alive.poll(now, &self.settings.key_servers));
        self.send_liveness_check(now, entropy);
        self.transmits.extend(self.clock.retry_query(now, &self.rekey_sa, entropy));
        self.send_registration_check(now, entropy);
        self.changed |= self.keys.finish_waiting(now);
        if !self.is_registering() {
            // Skip the soft lifetime check if a registration is already scheduled. The check could
            // start that registration early and bypass the retry backoff.
            if self.retries.due().is_none() {
                self.check_soft_limits(now);
            }
            if self.retries.start_if_due(now) {
                self.start_registration_attempt(now, entropy);
            }
        }
    }

    /// Returns the next deadline for [`Membership::handle_timeout`] and the timer's name.
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let named = |at: Option<Instant>, reason| Some((at?, reason));
        let session = self.session.as_ref();
        let always = [
            session.and_then(|session| session.initiator.poll_timeout()),
            named(session.and_then(|session| session.next_probe), "liveness"),
            self.rekey_sa.receiver().and_then(RekeyReceiver::poll_timeout),
            named(self.keep_alive.due(), "keep-alive"),
            named(self.clock.query_deadline(), "pseudotime query"),
            named(self.registration_check.due(), "registration check"),
            named(self.keys.awaited_activation(), "activation of the first keys"),
            named(self.keys.next_expiry(), "end of a traffic key"),
            named(self.list.due, "change of the access list"),
        ];
        let registration = match self.retries.due() {
            _ if self.is_registering() => [None, None],
            Some((at, reason)) => [Some((at, reason.label())), None],
            None => [
                named(self.keys.soft_expiry(), "traffic key without successor"),
                named(self.rekey_sa.soft_expiry(), "rekey key without successor"),
            ],
        };
        let all = always.into_iter().chain(registration).flatten();
        all.min_by_key(|(at, _)| *at)
    }

    /// Returns the next datagram to send. The caller must use the socket that is bound to the
    /// datagram's source port.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transmits.pop_front()
    }

    /// Returns the next event for logs and metrics.
    pub fn poll_event(&mut self) -> Option<MemberEvent> {
        let kind = self.events.pop()?;
        Some(MemberEvent { group_id: self.settings.group_id, kind })
    }

    /// Returns whether keys or policy changed since the last call.
    pub fn take_changed_flag(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    /// Schedules an immediate re-registration at an administrator's request.
    ///
    /// If `fresh` is set, first discards the policy and keys. The member is then unregistered and
    /// fails closed if so configured.
    pub fn force_reregistration(&mut self, now: Instant, fresh: bool) {
        if fresh {
            self.keys.clear();
            self.policy = GroupPolicy::default();
            self.list = ActiveAccessList::default();
            self.rekey_sa.discard();
            self.registered = None;
            self.added_later = false;
            self.session = None;
            self.retries.stop_connecting();
            self.refresh_keys_and_rules(now);
        }
        self.retries.forget_failures();
        self.request_registration(now, RegistrationReason::Administrator, Duration::ZERO);
    }

    /// Sends a request to leave the group. Returns `false` if there is no established IKE SA to a
    /// key server.
    pub fn leave(&mut self, now: Instant, entropy: &mut dyn Entropy) -> bool {
        let group = self.group_identification();
        let ike_sa = self.session.as_mut().and_then(Session::gikev2_initiator_mut);
        let sent = ike_sa.is_some_and(|ike_sa| ike_sa.leave_group(now, &group, false, entropy));
        self.process_initiator_output(now, entropy);
        sent
    }

    /// Returns the multicast address and port for rekeys, or `None` if rekeys are unicast.
    pub fn rekey_multicast_address(&self) -> Option<SocketAddr> {
        self.rekey_sa.multicast_address().filter(|_| !self.is_link())
    }

    /// Returns the group's policy in the form that the data plane uses.
    pub fn data_plane_group(&self) -> data_plane::Group {
        let limit = |rules: Vec<Rule>| match &self.settings.scope {
            Some(scope) => scope::build_rules(scope, &rules),
            None => rules,
        };
        data_plane::Group {
            group_id: self.settings.group_id,
            direction: self.policy.effective_direction(self.settings.direction),
            rules: limit(self.list.rules()),
            transition_rules: self.list.transition_rules.clone().map(limit),
            pseudotime: self.clock.estimate.get(),
        }
    }

    /// Returns the group's access list as entries for the kernel to enforce.
    pub(super) fn kernel_policy_entries(&self) -> impl Iterator<Item = KernelPolicyEntry> {
        let direction = self.settings.direction;
        let encrypts = self.policy.effective_direction(direction) == data_plane::Direction::Both;
        let rejects_plaintext = self.policy.rejects_plaintext(direction);
        self.list.kernel_policy_entries(self.group_id(), encrypts, rejects_plaintext)
    }

    fn mark_excluded(&mut self) {
        self.changed |= !self.is_excluded();
        self.standing = Standing::Excluded;
    }

    fn is_registering(&self) -> bool {
        self.retries.connecting_to().is_some()
            || self.session.as_ref().is_some_and(|it| it.attempt.is_some())
    }

    fn request_registration(&mut self, now: Instant, reason: RegistrationReason, delay: Duration) {
        if self.is_registering() {
            return;
        }
        let at = now + delay;
        if self.retries.due().is_some_and(|(known, _)| known <= at) {
            return;
        }
        self.retries.wait(at, reason);
        self.events.push(MemberEventKind::RegistrationDue { reason, delay });
    }

    /// Removes expired keys and updates the active access list after a change.
    fn refresh_keys_and_rules(&mut self, now: Instant) {
        self.keys.remove_expired(now);
        let since = |association, family| self.keys.first_start((association, family));
        self.list.update(&self.policy.rules, now, since);
        self.changed = true;
    }

    fn check_key_expiry(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if self.keys.has_just_run_out(now) {
            self.events.push(MemberEventKind::KeysExpired);
            if self.keys.is_empty() && self.retries.due().is_none() {
                // The member normally re-registers when its keys reach their soft lifetime. These
                // keys arrived too close to their expiry for that, so schedule the registration
                // now.
                let timing = self.settings.timing;
                let delay = timing.retry_initial + jitter::random_delay(timing.jitter, entropy);
                self.request_registration(now, RegistrationReason::TrafficKeyExpiry, delay);
            }
        }
    }
}
