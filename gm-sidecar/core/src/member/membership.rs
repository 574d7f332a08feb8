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
mod clone_recovery;
mod gdoi_adapter;
mod keep_alive;
mod local_address;
mod protocol;
mod pseudotime_query;
mod reconfiguration;
mod registration;
mod registration_attempts;
mod registration_check;
mod rekeying;
mod reporting;
mod reregistration_triggers;
mod session;

use crds::member_config::FailureMode;
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use gikev2::exchange::datagram::{NAT_TRAVERSAL_PORT, add_non_esp_marker};
use gikev2::wire::{GroupSecurityAssociation, Identification};
use gikev2::{Entropy, Transmit};

use keep_alive::KeepAlive;
use protocol::{RekeyPosition, RekeyReceiver};
use pseudotime_query::TimeQuery;
use registration_check::RegistrationCheck;
use session::Session;

use super::active_access_list::ActiveAccessList;
use super::event::{FailureKind, MemberEvent, MemberEventKind, RegistrationReason};
use super::jitter::{self, BackOff};
use super::key_servers::KeyServerList;
use super::policy::GroupPolicy;
use super::pseudotime::PseudotimeEstimate;
use super::settings::GroupSettings;
use super::traffic_keys::{TrafficKeys, compute_soft_expiry};
use super::traffic_plan::KernelPolicyEntry;
use crate::data_plane;
use crate::esp::Spi;

pub struct Membership {
    pub(super) settings: GroupSettings,
    servers: KeyServerList,
    back_off: BackOff,
    session: Option<Session>,
    /// Address of the key server for a pending registration. The registration starts once the I/O
    /// layer provides a local address.
    pending_connect: Option<SocketAddr>,
    /// Time and reason of the next registration attempt.
    next_attempt: Option<(Instant, RegistrationReason)>,
    reason: RegistrationReason,
    unknown_spi: UnknownSpiRateLimiter,
    policy: GroupPolicy,
    /// The access list that is currently enforced. It can briefly lag behind `policy`, because all
    /// members switch to a new list at an agreed time.
    pub(super) list: ActiveAccessList,
    pub(super) keys: TrafficKeys,
    receiver: Option<RekeyReceiver>,
    /// Soft expiry of the KEK, at which the member re-registers.
    kek_soft_expiry: Option<Instant>,
    rekey_multicast_address: Option<SocketAddr>,
    keep_alive: Option<KeepAlive>,
    pseudotime: PseudotimeEstimate,
    time_query: Option<TimeQuery>,
    registered: Option<RegistrationInfo>,
    registration_check: RegistrationCheck,
    /// Whether a key server reported this member's registration as invalid. Cleared on
    /// re-registration.
    registration_lost: bool,
    /// Whether the key server has announced a group reset, which requires all members to
    /// re-register. Cleared on re-registration.
    reset_received: bool,
    /// Activation time of the new keys after a group reset.
    ///
    /// With GDOI, the key server's reset message carries this time. The registration that then
    /// delivers the keys does not, so the member stores the time here.
    reset_activation: Option<Instant>,
    /// Time at which this member's first keys become active. Until then, other members encrypt with
    /// older keys that this member lacks.
    awaited_activation: Option<Instant>,
    /// Whether a key server has excluded this member or rejected it as unauthorized. Cleared by a
    /// successful registration.
    excluded: bool,
    /// Whether the group was deleted and created again. If so, the local keys and policy belong to
    /// the deleted group.
    group_recreated: bool,
    /// Whether the group was added by a reconfiguration while traffic was flowing. If so, traffic
    /// is not blocked while the member waits for this group's policy.
    pub(super) added_later: bool,
    /// SPIs of the TEKs that are near their volume limit, as reported in the pending registration.
    /// The report is a request to the key server to replace these TEKs.
    reported_teks: Vec<Spi>,
    /// The Rekey SA and next expected rekey Message ID at the start of the current registration
    /// attempt. Used to detect a rekey that arrives during the attempt.
    position_at_attempt: Option<RekeyPosition>,
    /// Time at which the current registration attempt started.
    attempt_started: Option<Instant>,
    /// Whether a Message ID was skipped since the last accepted rekey or registration.
    missed_rekey: bool,
    could_send: bool,
    changed: bool,
    statistics: MembershipStatistics,
    transmits: VecDeque<Transmit>,
    events: VecDeque<MemberEventKind>,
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
    /// Returns the key server of this registration, followed by the other key servers of the same
    /// address family.
    fn reachable_key_servers(&self, all: &[SocketAddr]) -> Vec<SocketAddr> {
        let others = all
            .iter()
            .copied()
            .filter(|it| *it != self.key_server && it.is_ipv4() == self.local.is_ipv4());
        std::iter::once(self.key_server).chain(others).collect()
    }

    /// Returns the `(local, remote)` addresses to use when sending to `key_server` without an IKE
    /// SA.
    fn local_and_remote_addresses(&self, mut key_server: SocketAddr) -> (SocketAddr, SocketAddr) {
        if self.local.port() == NAT_TRAVERSAL_PORT {
            key_server.set_port(NAT_TRAVERSAL_PORT);
        }
        (self.local, key_server)
    }
}

#[derive(Default)]
struct MembershipStatistics {
    registrations: u64,
    failed_attempts: u64,
    rekeys_accepted: u64,
    duplicate_rekeys: u64,
    rekeys_rejected: BTreeMap<String, u64>,
    /// Message ID and arrival time of the last accepted rekey.
    last_rekey: Option<(u32, Instant)>,
    last_error: Option<String>,
    last_failure: Option<FailureKind>,
}

/// Rate limiter for registrations triggered by unknown SPIs, which an attacker can forge.
#[derive(Debug)]
struct UnknownSpiRateLimiter {
    interval: Duration,
    not_before: Option<Instant>,
}

impl Membership {
    /// Creates a membership that registers immediately.
    pub fn new(settings: GroupSettings, now: Instant) -> Self {
        let timing = settings.timing;
        Self {
            servers: KeyServerList::new(settings.key_servers.clone()),
            back_off: BackOff::new(timing.retry_initial, timing.retry_max),
            session: None,
            pending_connect: None,
            next_attempt: Some((now, RegistrationReason::First)),
            reason: RegistrationReason::First,
            unknown_spi: UnknownSpiRateLimiter {
                interval: timing.unknown_spi_interval,
                not_before: None,
            },
            policy: GroupPolicy::default(),
            list: ActiveAccessList::default(),
            keys: TrafficKeys::default(),
            receiver: None,
            kek_soft_expiry: None,
            rekey_multicast_address: None,
            keep_alive: None,
            pseudotime: PseudotimeEstimate::default(),
            time_query: None,
            registered: None,
            registration_check: RegistrationCheck::default(),
            registration_lost: false,
            reset_received: false,
            reset_activation: None,
            awaited_activation: None,
            excluded: false,
            group_recreated: false,
            added_later: false,
            reported_teks: Vec::new(),
            position_at_attempt: None,
            attempt_started: None,
            missed_rekey: false,
            could_send: false,
            changed: true,
            statistics: MembershipStatistics::default(),
            transmits: VecDeque::new(),
            events: VecDeque::new(),
            settings,
        }
    }

    pub fn group_id(&self) -> u32 {
        self.settings.group_id
    }

    /// Returns whether a registration has succeeded since startup, or since the state was last
    /// cleared.
    pub fn is_registered(&self) -> bool {
        self.registered.is_some()
    }

    /// Returns whether this member was excluded from the group. An excluded member can still
    /// decrypt traffic until the other members switch to new keys.
    pub fn is_excluded(&self) -> bool {
        self.excluded
    }

    /// Returns whether the member has keys to decrypt the group's traffic.
    pub fn has_keys(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Returns whether this member's first keys are not active yet. This happens if it joins just
    /// after the group has replaced all keys. Existing members then still send with the old keys,
    /// which this member lacks.
    pub fn is_awaiting_key_activation(&self) -> bool {
        self.awaited_activation.is_some()
    }

    /// Returns whether `spi` belongs to a current or recently removed SA of the group.
    pub fn is_known_spi(&self, spi: Spi) -> bool {
        self.keys.contains(spi) || self.keys.is_expired_spi(spi)
    }

    /// Returns whether all traffic must be dropped (fail-close) because the group's policy is not
    /// yet known.
    pub fn is_failing_closed(&self, mode: FailureMode) -> bool {
        mode == FailureMode::FailClosed && self.registered.is_none() && !self.added_later
    }

    /// Returns whether the group's traffic can be sent as plaintext (fail-open) because the group's
    /// policy is not yet known.
    pub fn is_failing_open(&self, mode: FailureMode) -> bool {
        self.registered.is_none() && !self.is_failing_closed(mode)
    }

    /// Runs the timers that have expired by `now`.
    pub fn handle_timeout(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        if let Some(session) = &mut self.session {
            session.initiator.handle_timeout(now, entropy);
        }
        self.process_initiator_output(now, entropy);
        if let Some(receiver) = &mut self.receiver {
            receiver.handle_timeout(now);
        }
        if self.keys.remove_expired(now) || self.list.due.is_some_and(|at| at <= now) {
            self.refresh_keys_and_rules(now);
        }
        self.check_key_expiry(now, entropy);
        self.send_keep_alives(now);
        self.send_liveness_check(now, entropy);
        self.retry_time_query(now, entropy);
        self.send_registration_check(now, entropy);
        self.changed |= self.awaited_activation.take_if(|at| *at <= now).is_some();
        if !self.is_registering() {
            // Skip the soft lifetime check if a registration is already scheduled. The check could
            // start that registration early and bypass the retry backoff.
            if self.next_attempt.is_none() {
                self.check_soft_limits(now);
            }
            if self.next_attempt.is_some_and(|(at, _)| at <= now) {
                self.start_registration_attempt(now, entropy);
            }
        }
    }

    /// Returns the next deadline for [`Membership::handle_timeout`] and the timer's name.
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        let named = |at: Option<Instant>, reason| Some((at?, reason));
        let session = self.session.as_ref();
        let query = self.time_query.as_ref().map(TimeQuery::deadline);
        let always = [
            session.and_then(|session| session.initiator.poll_timeout()),
            named(session.and_then(|session| session.next_probe), "liveness"),
            self.receiver.as_ref().and_then(RekeyReceiver::poll_timeout),
            named(self.keep_alive.as_ref().map(|path| path.due), "keep-alive"),
            named(query, "pseudotime query"),
            named(self.registration_check.due, "registration check"),
            named(self.awaited_activation, "activation of the first keys"),
            named(self.keys.next_expiry(), "end of a traffic key"),
            named(self.list.due, "change of the access list"),
        ];
        let registration = match self.next_attempt {
            _ if self.is_registering() => [None, None],
            Some((at, reason)) => [Some((at, reason.label())), None],
            None => [
                named(self.keys.soft_expiry(), "traffic key without successor"),
                named(self.kek_soft_expiry, "rekey key without successor"),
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
        let kind = self.events.pop_front()?;
        Some(MemberEvent {
            group_id: self.settings.group_id,
            kind,
        })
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
            self.receiver = None;
            self.kek_soft_expiry = None;
            self.registered = None;
            self.added_later = false;
            self.session = None;
            self.pending_connect = None;
            self.refresh_keys_and_rules(now);
        }
        self.servers.reset();
        self.back_off.reset();
        self.request_registration(now, RegistrationReason::Administrator, Duration::ZERO);
    }

    /// Sends a request to leave the group. Returns `false` if there is no established IKE SA to a
    /// key server.
    pub fn leave(&mut self, now: Instant, entropy: &mut dyn Entropy) -> bool {
        let group = self.group_identification();
        let ike_sa = self
            .session
            .as_mut()
            .and_then(Session::gikev2_initiator_mut);
        let sent = ike_sa.is_some_and(|ike_sa| ike_sa.leave_group(now, &group, false, entropy));
        self.process_initiator_output(now, entropy);
        sent
    }

    /// Returns the multicast address and port for rekeys, or `None` if rekeys are unicast.
    pub fn rekey_multicast_address(&self) -> Option<SocketAddr> {
        self.rekey_multicast_address
    }

    /// Returns the group's policy in the form that the data plane uses.
    pub fn data_plane_group(&self) -> data_plane::Group {
        data_plane::Group {
            group_id: self.settings.group_id,
            direction: self.policy.effective_direction(self.settings.direction),
            rules: self.list.rules(),
            transition_rules: self.list.transition_rules.clone(),
            pseudotime: self.pseudotime.get(),
        }
    }

    /// Returns the group's access list as entries for the kernel to enforce.
    pub(super) fn kernel_policy_entries(&self) -> impl Iterator<Item = KernelPolicyEntry> {
        let direction = self.settings.direction;
        let encrypts = self.policy.effective_direction(direction) == data_plane::Direction::Both;
        let rejects_plaintext = self.policy.rejects_plaintext(direction);
        self.list
            .kernel_policy_entries(self.group_id(), encrypts, rejects_plaintext)
    }

    fn rekey_sa_expiry(&self) -> Option<Instant> {
        self.receiver.as_ref().and_then(RekeyReceiver::expires_at)
    }

    /// Schedules a re-registration before the current Rekey SA expires.
    fn schedule_kek_refresh(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let expires = self.rekey_sa_expiry();
        self.kek_soft_expiry =
            expires.and_then(|at| compute_soft_expiry(now, at, Duration::ZERO, entropy));
    }

    /// Updates the multicast rekey address from the Rekey SA policy in `gsa`.
    fn update_rekey_multicast_address(&mut self, gsa: &GroupSecurityAssociation) {
        let Some(policy) = gsa.rekey_sa_policy() else {
            return;
        };
        let destination = &policy.destination;
        let address = destination.addresses.start();
        let single = address == destination.addresses.end();
        self.rekey_multicast_address = (single && address.is_multicast())
            .then(|| SocketAddr::new(address, destination.ports.start));
    }

    /// Queues a message that does not belong to an IKE SA. Adds the non-ESP marker if the NAT-T
    /// port is in use.
    fn send(&mut self, local: SocketAddr, remote: SocketAddr, message: Vec<u8>) {
        self.transmits.push_back(Transmit {
            local,
            remote,
            payload: add_non_esp_marker(local, remote, message),
        });
    }

    fn mark_excluded(&mut self) {
        self.changed |= !self.excluded;
        self.excluded = true;
    }

    fn is_registering(&self) -> bool {
        self.pending_connect.is_some() || self.session.as_ref().is_some_and(|it| it.registering)
    }

    fn request_registration(&mut self, now: Instant, reason: RegistrationReason, delay: Duration) {
        if self.is_registering() {
            return;
        }
        let at = now + delay;
        if self.next_attempt.is_some_and(|(known, _)| known <= at) {
            return;
        }
        self.next_attempt = Some((at, reason));
        self.events
            .push_back(MemberEventKind::RegistrationDue { reason, delay });
    }

    /// Recomputes the key schedule and the active access list after a change.
    fn refresh_keys_and_rules(&mut self, now: Instant) {
        self.keys.update_schedule(self.policy.deactivation_delay);
        self.keys.remove_expired(now);
        let since = |association, family| self.keys.earliest_activation_time(association, family);
        self.list.update(&self.policy.rules, now, since);
        // `check_key_expiry` reports an expiry only if `could_send` is set. Set the flag now,
        // because an active key might expire before the next timer fires.
        self.could_send |= self.keys.has_active_key(now);
        self.changed = true;
    }

    fn check_key_expiry(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        let can_send = self.keys.has_active_key(now);
        if self.could_send && !can_send {
            self.events.push_back(MemberEventKind::KeysExpired);
            if self.keys.is_empty() && self.next_attempt.is_none() {
                // The member normally re-registers when its keys reach their soft lifetime. These
                // keys arrived too close to their expiry for that, so schedule the registration
                // now.
                let timing = self.settings.timing;
                let delay = timing.retry_initial + jitter::random_delay(timing.jitter, entropy);
                self.request_registration(now, RegistrationReason::TrafficKeyExpiry, delay);
            }
        }
        self.could_send = can_send;
    }
}
