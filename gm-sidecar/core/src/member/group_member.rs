//! A member that joins one or more groups and merges their policies.
//!
//! The merged access list starts with the local bypass rules. The rules of each group follow, in
//! configuration order. The first matching entry wins.

use crds::member_config::FailureMode;
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use gikev2::exchange::datagram::strip_non_esp_marker;
use gikev2::wire::ExchangeType;
use gikev2::{Entropy, Transmit};

use super::GroupReport;
use super::clock_skew::{ClockSkew, SkewDetector};
use super::event::MemberEvent;
use super::membership::Membership;
use super::settings::GroupSettings;
use super::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin, TrafficPlan};
use crate::data_plane::DataPlane;
use crate::esp::Spi;
use crate::spd::Selector;

/// Offset of the Exchange Type field in the IKE header (RFC 7296 §3.1).
const EXCHANGE_TYPE_OFFSET: usize = 18;

/// A member of one or more groups.
pub struct GroupMember {
    memberships: Vec<Membership>,
    failure_mode: FailureMode,
    allow_plaintext: Vec<Selector>,
    /// Unsent "leave group" requests. They are queued when groups are removed from the
    /// configuration.
    leave_messages: VecDeque<Transmit>,
    /// Whether the group list, the failure mode or `allow_plaintext` has changed.
    changed: bool,
    skew: SkewDetector,
    /// Whether the operator sends this member the addresses of all members (the roster). Without
    /// them, the member ignores access list rules that select traffic between members.
    has_roster: bool,
    /// Whether the member fails open, regardless of `failure_mode`.
    is_forced_open: bool,
}

/// The IDs of the groups affected by a reconfiguration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReconfigureOutcome {
    /// Added groups. Each registers immediately.
    pub added: Vec<u32>,
    /// Removed groups. Their keys have been deleted.
    pub removed: Vec<u32>,
    /// Existing groups that must re-register.
    pub registering: Vec<u32>,
}

impl GroupMember {
    /// Creates a member that registers with each of `groups` immediately. Traffic matching
    /// `allow_plaintext` may pass unencrypted before the first registration.
    pub fn new(
        groups: Vec<GroupSettings>,
        failure_mode: FailureMode,
        allow_plaintext: Vec<Selector>,
        now: Instant,
    ) -> Self {
        Self {
            memberships: groups
                .into_iter()
                .map(|settings| Membership::new(settings, now))
                .collect(),
            failure_mode,
            allow_plaintext,
            leave_messages: VecDeque::new(),
            changed: false,
            skew: SkewDetector::default(),
            has_roster: false,
            is_forced_open: false,
        }
    }

    /// Enables or disables the rules for traffic between members. These rules require the roster
    /// (the list of member addresses).
    pub fn with_member_to_member_rules(self, has_roster: bool) -> Self {
        Self { has_roster, ..self }
    }

    /// Sets whether an unregistered member allows plaintext, whatever its failure mode. This avoids
    /// an outage on a host that was already sending plaintext.
    pub fn set_forced_open(&mut self, is_open: bool) {
        self.changed |= std::mem::replace(&mut self.is_forced_open, is_open) != is_open;
    }

    fn current_failure_mode(&self) -> FailureMode {
        if self.is_forced_open { FailureMode::FailOpen } else { self.failure_mode }
    }

    fn is_selector_enabled(&self, selector: &Selector) -> bool {
        self.has_roster || !selector.is_between_members()
    }

    /// Applies new settings without interrupting traffic.
    ///
    /// Existing groups keep their keys, policy and registration. See [`Membership`] for the changes
    /// that trigger re-registration. The member registers with each added group. It leaves each
    /// removed group and deletes that group's keys.
    pub fn reconfigure(
        &mut self,
        groups: Vec<GroupSettings>,
        failure_mode: FailureMode,
        allow_plaintext: Vec<Selector>,
        now: Instant,
        entropy: &mut dyn Entropy,
    ) -> ReconfigureOutcome {
        let open = !self.memberships.iter().any(|it| it.is_failing_closed(self.failure_mode));
        let order: Vec<u32> = self.memberships.iter().map(Membership::group_id).collect();
        let mut result = ReconfigureOutcome::default();
        let mut old = std::mem::take(&mut self.memberships);
        for settings in groups {
            let group_id = settings.group_id;
            let known = old.iter().position(|membership| membership.group_id() == group_id);
            let membership = match known.map(|index| old.remove(index)) {
                Some(mut membership) => {
                    if membership.reconfigure(now, settings, entropy) {
                        result.registering.push(group_id);
                    }
                    membership
                }
                None => {
                    result.added.push(group_id);
                    let mut membership = Membership::new(settings, now);
                    membership.added_later = open;
                    membership
                }
            };
            self.memberships.push(membership);
        }
        for mut membership in old {
            membership.leave(now, entropy);
            self.leave_messages.extend(std::iter::from_fn(|| membership.poll_transmit()));
            result.removed.push(membership.group_id());
        }
        let reordered = !self.memberships.iter().map(Membership::group_id).eq(order);
        self.changed |= reordered
            || failure_mode != self.failure_mode
            || allow_plaintext != self.allow_plaintext;
        self.failure_mode = failure_mode;
        self.allow_plaintext = allow_plaintext;
        result
    }

    /// Returns the memberships in order of precedence.
    pub fn memberships(&self) -> &[Membership] {
        &self.memberships
    }

    pub fn memberships_mut(&mut self) -> &mut [Membership] {
        &mut self.memberships
    }

    /// Runs the timers that have expired by `now`.
    pub fn handle_timeout(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        for membership in &mut self.memberships {
            membership.handle_timeout(now, entropy);
        }
    }

    /// Returns the next deadline for [`GroupMember::handle_timeout`] and the timer's name.
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.memberships.iter().filter_map(Membership::poll_timeout).min_by_key(|(at, _)| *at)
    }

    /// Handles a datagram received at `local` from `remote`. On port 4500, `datagram` includes the
    /// non-ESP marker. `unix_time` is in seconds.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        unix_time: u64,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) {
        let message = strip_non_esp_marker(local, remote, datagram);
        let exchange = message.and_then(|message| message.get(EXCHANGE_TYPE_OFFSET));
        let rekey = match message {
            Some(message) if gdoi::wire::is_gdoi_message(message) => {
                gdoi::wire::ExchangeType::GROUPKEY_PUSH.0
            }
            _ => ExchangeType::GSA_REKEY.0,
        };
        if exchange == Some(&rekey) {
            let owns =
                |membership: &Membership| membership.has_sa_for_rekey(local, remote, datagram);
            let recipients = match self.memberships.iter().position(owns) {
                Some(owner) => &mut self.memberships[owner..=owner],
                // The SPI matches no current Rekey SA, but a key server may have announced it in
                // advance. Let every group check the message.
                None => &mut self.memberships[..],
            };
            for membership in recipients {
                membership.handle_rekey(now, local, remote, datagram, entropy);
            }
            return;
        }
        if exchange == Some(&ExchangeType::GETVPN_PSEUDOTIME.0) {
            for membership in &mut self.memberships {
                membership.handle_time_response(now, local, remote, datagram);
                membership
                    .handle_registration_check_response(now, local, remote, datagram, entropy);
            }
            return;
        }
        for membership in &mut self.memberships {
            membership.handle_datagram(now, unix_time, local.port(), remote, datagram, entropy);
        }
    }

    /// Handles an ESP packet with an unknown SPI, which suggests that this member missed a rekey.
    /// Notifies each membership whose rules match the packet's addresses.
    pub fn handle_unknown_spi(
        &mut self,
        now: Instant,
        spi: Spi,
        source: IpAddr,
        destination: IpAddr,
        entropy: &mut dyn Entropy,
    ) {
        if self.memberships.iter().any(|membership| membership.is_known_spi(spi)) {
            // The sender still uses a key that this member has removed. The sender may have missed
            // a rekey. It may also have a slow clock, copied from the key servers during a recent
            // registration. Send a time query, so that the key servers can detect whether their
            // clock is slow.
            if self.skew.try_start_time_query() {
                for membership in &mut self.memberships {
                    membership.resync_pseudotime(now, entropy);
                }
            }
            return;
        }
        let mut scopes = self.memberships.iter().flat_map(|link| &link.settings.scope);
        let is_on_roster = self.has_roster && !scopes.any(|scope| scope.is_remote(source));
        for membership in &mut self.memberships {
            let covers = membership.data_plane_group().rules.iter().any(|rule| {
                (is_on_roster && rule.selector.is_between_members())
                    || (rule.selector.source.contains(source)
                        && rule.selector.destination.contains(destination))
            });
            if covers {
                membership.handle_unknown_spi(now, entropy);
            }
        }
    }

    /// Handles this host resuming from a clone or memory snapshot.
    ///
    /// The restored IV counters may already have been used with the same keys. The member therefore
    /// stops using all keys and re-registers with each group to get fresh Sender-IDs. Protected
    /// traffic never falls back to plaintext.
    pub fn handle_vm_clone(&mut self, now: Instant) {
        self.leave_messages.clear();
        for membership in &mut self.memberships {
            membership.handle_vm_clone(now);
        }
    }

    /// Handles a resume from suspend or a jump of the wall clock. Both can mean that this VM was
    /// cloned.
    ///
    /// Re-registers with each group to get fresh Sender-IDs and the correct pseudotime. Traffic is
    /// not interrupted.
    pub fn handle_suspension(&mut self, now: Instant) {
        for membership in &mut self.memberships {
            membership.handle_suspension(now);
        }
    }

    /// Checks for clock skew. Call once per second with cumulative packet counts. `rejected` counts
    /// the packets that failed the time-based anti-replay check.
    ///
    /// If some packets fail the check, the member requests the pseudotime from a key server. If
    /// most packets fail, the member also re-registers.
    pub fn check_clock_skew(
        &mut self,
        now: Instant,
        rejected: u64,
        accepted: u64,
        entropy: &mut dyn Entropy,
    ) {
        let skew = self.skew.record_sample(rejected, accepted);
        if skew == ClockSkew::None {
            return;
        }
        for membership in &mut self.memberships {
            membership.resync_pseudotime(now, entropy);
            if skew == ClockSkew::Majority {
                membership.handle_time_skew(now, entropy);
            }
        }
    }

    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.leave_messages
            .pop_front()
            .or_else(|| self.memberships.iter_mut().find_map(Membership::poll_transmit))
    }

    pub fn poll_event(&mut self) -> Option<MemberEvent> {
        self.memberships.iter_mut().find_map(Membership::poll_event)
    }

    /// Returns the next registration that is waiting for the caller to choose a local address, as
    /// `(membership index, key server address)`.
    pub fn poll_connect(&self) -> Option<(usize, SocketAddr)> {
        self.memberships
            .iter()
            .enumerate()
            .find_map(|(index, membership)| Some((index, membership.poll_connect()?)))
    }

    /// Returns whether any group's keys or policy changed since the last call.
    pub fn take_changed_flag(&mut self) -> bool {
        let mut changed = std::mem::take(&mut self.changed);
        for membership in &mut self.memberships {
            changed |= membership.take_changed_flag();
        }
        changed
    }

    /// Returns whether all traffic must be dropped (fail-close) because some group's policy is not
    /// yet known.
    pub fn is_failing_closed(&self) -> bool {
        self.memberships
            .iter()
            .any(|membership| membership.is_failing_closed(self.current_failure_mode()))
    }

    /// Returns whether protected traffic may leave unencrypted because some group's policy is not
    /// yet known.
    pub fn is_failing_open(&self) -> bool {
        // Return `false` if any group is failing closed, because that blocks the traffic of all
        // groups.
        !self.is_failing_closed()
            && self
                .memberships
                .iter()
                .any(|membership| membership.is_failing_open(self.current_failure_mode()))
    }

    /// Returns the merged policy that the firewall and routes must enforce.
    pub fn build_traffic_plan(&self) -> TrafficPlan {
        // The feed gives the kernel the networks of links.
        let all = || self.memberships.iter().filter(|membership| !membership.is_link());
        let bypass = all().flat_map(|membership| &membership.settings.bypass);
        let local = bypass.map(|selector| KernelPolicyEntry {
            origin: RuleOrigin::Local,
            treatment: FlowAction::Plaintext,
            selector: selector.clone(),
        });
        // Leave out the rules of groups that are failing closed. Fail-close already drops their
        // traffic, and their rules would override the exceptions in `allow_plaintext`.
        let open =
            all().filter(|membership| !membership.is_failing_closed(self.current_failure_mode()));
        let received = all().flat_map(|membership| &membership.list.inbound_only);
        let groups: Vec<_> = open.flat_map(Membership::kernel_policy_entries).collect();
        let mut probes = Vec::new();
        if local.clone().any(|it| it.selector.matches_probe_ports()) {
            probes.extend(groups.iter().filter_map(KernelPolicyEntry::narrow_to_probes));
        }
        let entries = probes.into_iter().chain(local).chain(groups);
        TrafficPlan {
            closed: self.is_failing_closed(),
            exposed: self.is_failing_open(),
            allow_plaintext: self.allow_plaintext.clone(),
            entries: entries.filter(|it| self.is_selector_enabled(&it.selector)).collect(),
            inbound_only: received.filter(|it| self.is_selector_enabled(it)).cloned().collect(),
        }
    }

    /// Returns the merged policy and SAs for the packet path.
    pub fn build_data_plane(&self) -> DataPlane {
        let mut plane = DataPlane::default();
        for (group, membership) in self.memberships.iter().enumerate() {
            let bypass = &membership.settings.bypass;
            plane.local_bypass.extend_from_slice(bypass);
            let mut policy = membership.data_plane_group();
            for rules in std::iter::once(&mut policy.rules).chain(&mut policy.transition_rules) {
                rules.retain(|rule| self.is_selector_enabled(&rule.selector));
            }
            plane.groups.push(policy);
            plane.associations.extend(membership.keys.build_security_associations(group));
            if membership.is_link() {
                continue;
            }
            let numbers = membership.keys.pair_associations().into_iter();
            plane.pair_associations.extend(numbers.map(|it| (group, it)));
        }
        plane
    }

    pub fn status(&self, now: Instant) -> Vec<GroupReport> {
        self.memberships.iter().map(|membership| membership.status(now)).collect()
    }
}
