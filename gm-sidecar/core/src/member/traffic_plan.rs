//! The policy that the kernel must enforce on protected interfaces, as plain data.
//!
//! Firewall rules and routes are both derived from one [`TrafficPlan`], so they always agree about
//! a flow. The plan contains no keys or cipher settings.

use crds::pod::HELLO_PORT;

use crate::spd::{PROBE_PROTOCOL, Selector};

/// The action of an entry in the merged access list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowAction {
    /// The flow is not encrypted, because of a group Deny rule or a local bypass.
    Plaintext,
    /// The flow is protected by a group.
    Protect {
        /// Whether outbound packets must be encrypted. If true, outbound plaintext is dropped.
        ///
        /// During a migration, the group or member may be receive-only. This field is then false,
        /// and the flow is sent as plaintext.
        outbound: bool,
        /// Whether inbound plaintext is dropped.
        inbound: bool,
    },
}

/// The source of an entry in the merged access list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RuleOrigin {
    /// The member's local bypass list. Its selectors describe outbound packets. For inbound
    /// packets, source and destination are swapped.
    Local,
    /// The access list of the group with this ID.
    Group(u32),
}

/// An entry in the merged access list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KernelPolicyEntry {
    pub origin: RuleOrigin,
    pub treatment: FlowAction,
    pub selector: Selector,
}

impl KernelPolicyEntry {
    /// Returns the part of this entry that encrypts the probes between members. It goes before the
    /// local bypass entries, so that no member can make its peers' probes fail.
    pub(super) fn narrow_to_probes(&self) -> Option<Self> {
        let protects = self.treatment != FlowAction::Plaintext;
        let selector = Selector {
            protocol: Some(PROBE_PROTOCOL),
            destination_ports: HELLO_PORT..=HELLO_PORT,
            ..self.selector.clone()
        };
        (protects && self.selector.is_between_members() && self.selector.matches_probe_ports())
            .then_some(Self { selector, ..*self })
    }
}

/// The merged policy of all groups of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficPlan {
    /// Whether the member is failing closed because it has not yet registered with one of its
    /// groups. All traffic is then dropped unless explicitly allowed.
    pub closed: bool,
    /// Whether the member is failing open, so that traffic passes unencrypted until a group's first
    /// registration. This happens in fail-open mode, and for groups that are added at runtime.
    pub exposed: bool,
    /// Flows that may pass unencrypted while the member is failing closed. Each selector describes
    /// the outbound direction.
    pub allow_plaintext: Vec<Selector>,
    /// The merged access list: local bypass entries, then each group's list. The first match wins.
    pub entries: Vec<KernelPolicyEntry>,
    /// Flows outside `entries` for which inbound ESP must still be accepted.
    ///
    /// Peers might encrypt these flows while the group's access list is changing. Listing a flow
    /// here does not affect whether its plaintext is allowed.
    pub inbound_only: Vec<Selector>,
}

impl TrafficPlan {
    /// Returns the traffic policy to enforce before the first registration.
    ///
    /// If `closed` is set, the policy drops everything except `allow_plaintext`. Otherwise it drops
    /// nothing.
    pub fn for_unregistered_member(closed: bool, allow_plaintext: Vec<Selector>) -> Self {
        Self {
            closed,
            exposed: !closed,
            allow_plaintext,
            entries: Vec::new(),
            inbound_only: Vec::new(),
        }
    }

    /// Returns the outbound rules in order, as `(encrypt, selector)` pairs. They decide which flows
    /// are routed to the TUN device.
    ///
    /// Receive-only flows are sent as plaintext, so `encrypt` is false for them.
    pub fn outbound_rules(&self) -> impl Iterator<Item = (bool, &Selector)> {
        self.entries.iter().map(|entry| {
            let protect = match entry.treatment {
                FlowAction::Plaintext => false,
                FlowAction::Protect { outbound, .. } => outbound,
            };
            (protect, &entry.selector)
        })
    }

    /// Returns whether it is safe to delay installing the policy `next` in the kernel.
    ///
    /// A delay is safe if `self` and `next` both fail closed and allow the same plaintext flows.
    /// Both policies then drop all other traffic.
    pub fn can_delay_switch_to(&self, next: &Self) -> bool {
        self.closed && next.closed && self.allow_plaintext == next.allow_plaintext
    }

    /// Returns whether switching to `next` could turn a currently encrypted flow into plaintext.
    pub fn may_downgrade_to_plaintext(&self, next: &Self) -> bool {
        let no_longer_protected =
            |flow: &Selector| !next.outbound_selectors(true).any(|other| other.covers(flow));
        let newly_exempt = |flow: &Selector| {
            !self.outbound_selectors(false).any(|other| other.covers(flow))
                && self.outbound_selectors(true).any(|other| other.intersection(flow).is_some())
        };
        self.outbound_selectors(true).any(no_longer_protected)
            || next.outbound_selectors(false).any(newly_exempt)
    }

    /// Returns the selectors of the flows that are sent encrypted or, if `encrypted` is false, as
    /// plaintext.
    fn outbound_selectors(&self, encrypted: bool) -> impl Iterator<Item = &Selector> {
        self.outbound_rules()
            .filter(move |(protect, _)| *protect == encrypted)
            .map(|(_, selector)| selector)
    }

    /// Returns the IDs of the groups that have a member-to-member rule.
    pub fn member_to_member_group_ids(&self) -> impl Iterator<Item = u32> {
        let entries = self.entries.iter();
        entries.filter_map(|entry| match entry.origin {
            RuleOrigin::Group(number) if entry.selector.is_between_members() => Some(number),
            _ => None,
        })
    }

    /// Returns the selectors of all flows that are protected in either direction.
    pub fn protected_selectors(&self) -> impl Iterator<Item = &Selector> {
        self.entries
            .iter()
            .filter(|entry| matches!(entry.treatment, FlowAction::Protect { .. }))
            .map(|entry| &entry.selector)
            .chain(&self.inbound_only)
    }
}
