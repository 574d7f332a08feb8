//! One member of several groups: its memberships, and what they amount to together.
//!
//! The merged list is the member's own bypass list, then the list of each group in the order in
//! which the groups were named; the first entry that matches decides.

use crds::member_config::FailureMode;
use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::time::Instant;

use gikev2::exchange::datagram::without_marker;
use gikev2::wire::ExchangeType;
use gikev2::{Entropy, Transmit};

use super::GroupReport;
use super::event::MemberEvent;
use super::membership::Membership;
use super::settings::GroupSettings;
use super::skew::{Skew, SkewWatch};
use super::traffic_plan::{Origin, PlanEntry, TrafficPlan, Treatment};
use crate::data_plane::DataPlane;
use crate::esp::Spi;
use crate::spd::Selector;

/// Octet of an IKE header that holds the exchange type (RFC 7296 §3.1).
const EXCHANGE_TYPE: usize = 18;

/// A member of one or more groups.
pub struct GroupMember {
    memberships: Vec<Membership>,
    failure_mode: FailureMode,
    allow_clear: Vec<Selector>,
    /// Goodbyes of memberships that were given up.
    farewells: VecDeque<Transmit>,
    /// Whether the list of groups or what goes unencrypted changed.
    changed: bool,
    skew: SkewWatch,
    /// Whether the member gets rosters from the operator. Without them it ignores rules between members.
    has_roster: bool,
    /// The member fails open until then, regardless of `failure_mode`.
    open_until: Option<Instant>,
}

/// What new settings changed, by group identification number.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reconfigured {
    /// Groups that are new; each registers at once.
    pub added: Vec<u32>,
    /// Groups that were left; their keys are gone.
    pub removed: Vec<u32>,
    /// Groups that were there before and register again.
    pub registering: Vec<u32>,
}

impl GroupMember {
    /// A member of `groups`, which registers with each at once. `allow_clear` goes unencrypted before the first
    /// registration.
    pub fn new(
        groups: Vec<GroupSettings>,
        failure_mode: FailureMode,
        allow_clear: Vec<Selector>,
        now: Instant,
    ) -> Self {
        Self {
            memberships: groups
                .into_iter()
                .map(|settings| Membership::new(settings, now))
                .collect(),
            failure_mode,
            allow_clear,
            farewells: VecDeque::new(),
            changed: false,
            skew: SkewWatch::default(),
            has_roster: false,
            open_until: None,
        }
    }

    /// Sets whether rules between members apply.
    pub fn with_roster(self, has_roster: bool) -> Self {
        Self { has_roster, ..self }
    }

    /// Lets a host that has been sending unencrypted go on with that while it registers, at most until the deadline.
    pub fn open_until(self, open_until: Option<Instant>) -> Self {
        Self { open_until, ..self }
    }

    fn current_failure_mode(&self) -> FailureMode {
        self.open_until
            .map_or(self.failure_mode, |_| FailureMode::FailOpen)
    }

    fn applies(&self, selector: &Selector) -> bool {
        self.has_roster || !selector.is_between_members()
    }

    /// Takes over new settings while traffic flows.
    ///
    /// Groups that are named as before keep keys, policy and registration: see [`Membership`] for what makes one
    /// register again. A group that is new registers; until its policy is known the other groups' traffic goes on. A
    /// group that is not named any more is left, and its keys are forgotten.
    pub fn reconfigure(
        &mut self,
        groups: Vec<GroupSettings>,
        failure_mode: FailureMode,
        allow_clear: Vec<Selector>,
        now: Instant,
        entropy: &mut dyn Entropy,
    ) -> Reconfigured {
        let open = !self
            .memberships
            .iter()
            .any(|it| it.is_closed(self.failure_mode));
        let order: Vec<u32> = self.memberships.iter().map(Membership::group_id).collect();
        let mut result = Reconfigured::default();
        let mut old = std::mem::take(&mut self.memberships);
        for settings in groups {
            let group_id = settings.group_id;
            let known = old
                .iter()
                .position(|membership| membership.group_id() == group_id);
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
            self.farewells
                .extend(std::iter::from_fn(|| membership.poll_transmit()));
            result.removed.push(membership.group_id());
        }
        let reordered = !self.memberships.iter().map(Membership::group_id).eq(order);
        self.changed |=
            reordered || failure_mode != self.failure_mode || allow_clear != self.allow_clear;
        self.failure_mode = failure_mode;
        self.allow_clear = allow_clear;
        result
    }

    /// The memberships, in order of precedence.
    pub fn memberships(&self) -> &[Membership] {
        &self.memberships
    }

    pub fn memberships_mut(&mut self) -> &mut [Membership] {
        &mut self.memberships
    }

    /// Does what is due at `now`.
    pub fn handle_timeout(&mut self, now: Instant, entropy: &mut dyn Entropy) {
        self.changed |= self.open_until.take_if(|until| *until <= now).is_some();
        for membership in &mut self.memberships {
            membership.handle_timeout(now, entropy);
        }
    }

    /// When [`GroupMember::handle_timeout`] is due, and why.
    pub fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.memberships
            .iter()
            .filter_map(Membership::poll_timeout)
            .chain(self.open_until.map(|until| (until, "fail closed")))
            .min_by_key(|(at, _)| *at)
    }

    /// Takes in a datagram that arrived at `local` from `remote`, with its non-ESP marker if it
    /// came to port 4500. `unix_time` is in seconds.
    pub fn handle_datagram(
        &mut self,
        now: Instant,
        unix_time: u64,
        local: SocketAddr,
        remote: SocketAddr,
        datagram: &[u8],
        entropy: &mut dyn Entropy,
    ) {
        let message = without_marker(local, remote, datagram);
        let exchange = message.and_then(|message| message.get(EXCHANGE_TYPE));
        let rekey = match message {
            Some(message) if gdoi::wire::is_message(message) => {
                gdoi::wire::ExchangeType::GROUPKEY_PUSH.0
            }
            _ => ExchangeType::GSA_REKEY.0,
        };
        if exchange == Some(&rekey) {
            let owns = |membership: &Membership| membership.owns_rekey(local, remote, datagram);
            let concerned = match self.memberships.iter().position(owns) {
                Some(owner) => &mut self.memberships[owner..=owner],
                // Nobody's: perhaps the announced successor of somebody's.
                None => &mut self.memberships[..],
            };
            for membership in concerned {
                membership.handle_rekey(now, local, remote, datagram, entropy);
            }
            return;
        }
        if exchange == Some(&ExchangeType::GETVPN_PSEUDOTIME.0) {
            for membership in &mut self.memberships {
                membership.handle_time_answer(now, local, remote, datagram);
                membership.handle_check_response(now, local, remote, datagram, entropy);
            }
            return;
        }
        for membership in &mut self.memberships {
            membership.handle_datagram(now, unix_time, local.port(), remote, datagram, entropy);
        }
    }

    /// Takes note of an ESP packet of an unknown SA: a group whose rules cover its addresses may
    /// have missed a rekey.
    pub fn handle_unknown_spi(
        &mut self,
        now: Instant,
        spi: Spi,
        source: IpAddr,
        destination: IpAddr,
        entropy: &mut dyn Entropy,
    ) {
        if self
            .memberships
            .iter()
            .any(|membership| membership.knew(spi))
        {
            // Whoever sends with a key that we left missed something. Or the time of the key servers is behind, and with it
            // everybody who registered since: they hear of it by our question.
            if self.skew.may_ask() {
                for membership in &mut self.memberships {
                    membership.doubt_time(now, entropy);
                }
            }
            return;
        }
        for membership in &mut self.memberships {
            let covers = membership.data_plane_group().rules.iter().any(|rule| {
                (self.has_roster && rule.selector.is_between_members())
                    || (rule.selector.source.contains(source)
                        && rule.selector.destination.contains(destination))
            });
            if covers {
                membership.handle_unknown_spi(now, entropy);
            }
        }
    }

    /// Takes note that this machine goes on from a copy of itself, memory and all: what was sent since the copy was made was
    /// sent with the same keys and counters. No key is used any more, and each group is registered with again, which brings
    /// Sender-IDs that nobody had. What the groups protect stays protected.
    pub fn handle_clone(&mut self, now: Instant) {
        self.farewells.clear();
        for membership in &mut self.memberships {
            membership.handle_clone(now);
        }
    }

    /// Takes note that this machine stood still, or that its wall clock was set: it may be a copy of itself. Each group is
    /// registered with again, which brings Sender-IDs that nobody had and the right pseudotime. Traffic goes on meanwhile.
    pub fn handle_standstill(&mut self, now: Instant) {
        for membership in &mut self.memberships {
            membership.handle_standstill(now);
        }
    }

    /// Takes in, once a second, how many packets were refused for their pseudotime and how many were accepted since
    /// start. When some are refused, a key server is asked what the time is; when most are, a registration sets our
    /// pseudotime right as well.
    pub fn observe_packets(
        &mut self,
        now: Instant,
        refused: u64,
        accepted: u64,
        entropy: &mut dyn Entropy,
    ) {
        let skew = self.skew.look(refused, accepted);
        if skew == Skew::None {
            return;
        }
        for membership in &mut self.memberships {
            membership.doubt_time(now, entropy);
            if skew == Skew::Most {
                membership.handle_time_skew(now, entropy);
            }
        }
    }

    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.farewells.pop_front().or_else(|| {
            self.memberships
                .iter_mut()
                .find_map(Membership::poll_transmit)
        })
    }

    pub fn poll_event(&mut self) -> Option<MemberEvent> {
        self.memberships.iter_mut().find_map(Membership::poll_event)
    }

    /// A membership (by index) that wants our local address towards a key server.
    pub fn poll_connect(&self) -> Option<(usize, SocketAddr)> {
        self.memberships
            .iter()
            .enumerate()
            .find_map(|(index, membership)| Some((index, membership.poll_connect()?)))
    }

    /// Whether keys or policy of any group changed since the last call.
    pub fn take_changed(&mut self) -> bool {
        let mut changed = std::mem::take(&mut self.changed);
        for membership in &mut self.memberships {
            changed |= membership.take_changed();
        }
        changed
    }

    /// Whether everything must be dropped because some group's policy is not known yet.
    pub fn is_closed(&self) -> bool {
        self.memberships
            .iter()
            .any(|membership| membership.is_closed(self.current_failure_mode()))
    }

    /// Whether protected traffic may go unencrypted because some group's policy is not known yet.
    pub fn is_exposed(&self) -> bool {
        // One group that is waited for holds back the traffic of all.
        !self.is_closed()
            && self
                .memberships
                .iter()
                .any(|membership| membership.is_exposed(self.current_failure_mode()))
    }

    /// What the kernel must do with packets.
    pub fn traffic_plan(&self) -> TrafficPlan {
        let all = || self.memberships.iter();
        let bypass = all().flat_map(|membership| &membership.settings.bypass);
        let local = bypass.map(|selector| PlanEntry {
            origin: Origin::Local,
            treatment: Treatment::Clear,
            selector: selector.clone(),
        });
        // What a group holds back before it is joined adds nothing where everything is dropped for it, and would
        // take away from `allow_clear`.
        let open = all().filter(|membership| !membership.is_closed(self.current_failure_mode()));
        let received = all().flat_map(|membership| &membership.list.unnamed);
        let entries = local.chain(open.flat_map(Membership::plan));
        TrafficPlan {
            closed: self.is_closed(),
            exposed: self.is_exposed(),
            allow_clear: self.allow_clear.clone(),
            entries: entries.filter(|it| self.applies(&it.selector)).collect(),
            received: received.filter(|it| self.applies(it)).cloned().collect(),
        }
    }

    /// What the packet path must do with packets.
    pub fn data_plane(&self) -> DataPlane {
        let mut plane = DataPlane::default();
        for (group, membership) in self.memberships.iter().enumerate() {
            let bypass = &membership.settings.bypass;
            plane.local_bypass.extend_from_slice(bypass);
            let mut policy = membership.data_plane_group();
            for rules in std::iter::once(&mut policy.rules).chain(&mut policy.other_list) {
                rules.retain(|rule| self.applies(&rule.selector));
            }
            plane.groups.push(policy);
            plane
                .associations
                .extend(membership.keys.associations(group));
        }
        plane
    }

    pub fn status(&self, now: Instant) -> Vec<GroupReport> {
        self.memberships
            .iter()
            .map(|membership| membership.status(now))
            .collect()
    }
}
