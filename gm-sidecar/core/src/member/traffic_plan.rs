//! What the kernel must do with packets of the protected interfaces, as plain data.
//!
//! The guard (kernel firewall rules) and the routing are two readings of one [`TrafficPlan`], so they can never disagree
//! about a flow. The plan holds no key and says nothing about how a packet is encrypted.

use crate::spd::Selector;

/// What an entry of the merged list asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Treatment {
    /// The flow travels unencrypted (the group's Deny, or a local bypass).
    Clear,
    /// The flow is the group's: it must never be seen unencrypted.
    Protect {
        /// Packets we send are encrypted; a clear one is dropped. False when the group or the member only receives
        /// (migration): then the flow is sent unencrypted.
        outbound: bool,
        /// A packet that arrives unencrypted is dropped. False when clear is still accepted.
        inbound: bool,
    },
}

/// Where an entry came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The member's own bypass list, written from the member's point of view: an arriving packet
    /// is compared with source and destination exchanged.
    Local,
    /// The access list of the group with this group identification number.
    Group(u32),
}

/// One entry of the merged list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanEntry {
    pub origin: Origin,
    pub treatment: Treatment,
    pub selector: Selector,
}

/// The merged policy of all groups of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrafficPlan {
    /// Everything not explicitly allowed is dropped, because at least one group has never been
    /// registered and the member fails closed.
    pub closed: bool,
    /// What no entry decides goes unencrypted although a group may protect it, because at least one group has never been
    /// registered, and the member fails open or was running when the group was added.
    pub exposed: bool,
    /// Flows that go unencrypted while `closed`, from the member's point of view.
    pub allow_clear: Vec<Selector>,
    /// The list: local bypass first, then each group's access list; first match wins.
    pub entries: Vec<PlanEntry>,
    /// Flows that others may encrypt already, or still, although no entry names them. Their encrypted packets are to reach
    /// us; whether one may be clear does not depend on them.
    pub received: Vec<Selector>,
}

impl TrafficPlan {
    /// The plan before any registration.
    ///
    /// With `closed`, everything but `allow_clear` is dropped; otherwise nothing is.
    pub fn before_registration(closed: bool, allow_clear: Vec<Selector>) -> Self {
        Self {
            closed,
            exposed: !closed,
            allow_clear,
            entries: Vec::new(),
            received: Vec::new(),
        }
    }

    /// Entries that send packets into the data path or past it, in order: what routing needs.
    ///
    /// A flow that is only received encrypted is sent unencrypted, so here it counts as clear.
    pub fn outbound(&self) -> impl Iterator<Item = (bool, &Selector)> {
        self.entries.iter().map(|entry| {
            let protect = match entry.treatment {
                Treatment::Clear => false,
                Treatment::Protect { outbound, .. } => outbound,
            };
            (protect, &entry.selector)
        })
    }

    /// Whether `next` may follow a little later: both drop everything but the same flows, so nothing goes unencrypted
    /// meanwhile that may not.
    pub fn may_outlast(&self, next: &Self) -> bool {
        self.closed && next.closed && self.allow_clear == next.allow_clear
    }

    /// Whether flows that are sent encrypted now may be sent unencrypted when `next` follows.
    pub fn loosens(&self, next: &Self) -> bool {
        let left_out = |flow: &Selector| !next.sent(true).any(|other| other.covers(flow));
        let taken_out = |flow: &Selector| {
            !self.sent(false).any(|other| other.covers(flow))
                && self
                    .sent(true)
                    .any(|other| other.intersection(flow).is_some())
        };
        self.sent(true).any(left_out) || next.sent(false).any(taken_out)
    }

    /// Selectors of the entries that are sent encrypted, or of those that are sent unencrypted.
    fn sent(&self, encrypted: bool) -> impl Iterator<Item = &Selector> {
        self.outbound()
            .filter(move |(protect, _)| *protect == encrypted)
            .map(|(_, selector)| selector)
    }

    /// Returns the numbers of the groups that have a rule between members.
    pub fn roster_groups(&self) -> impl Iterator<Item = u32> {
        let entries = self.entries.iter();
        entries.filter_map(|entry| match entry.origin {
            Origin::Group(number) if entry.selector.is_between_members() => Some(number),
            _ => None,
        })
    }

    /// Selectors of protected flows, whether sent or received.
    pub fn protected(&self) -> impl Iterator<Item = &Selector> {
        self.entries
            .iter()
            .filter(|entry| matches!(entry.treatment, Treatment::Protect { .. }))
            .map(|entry| &entry.selector)
            .chain(&self.received)
    }
}
