//! The group policy derived from a GSA payload: rules, direction and delays.

use crds::member_config::MemberDirection;
use crds::pod::HELLO_PORT;
use std::time::Duration;

use gikev2::wire::{
    AccessAction, AccessEntry, DataSaPolicy, Direction as WireDirection, GroupSecurityAssociation,
    PortRange, TrafficSelector,
};

use crate::data_plane::Direction;

use crate::ip::{Family, protocol};
use crate::member::flow::ANY_PORT;
use crate::spd::{Action, AddressRange, Rule, Selector};

/// The most recently received policy of one group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct GroupPolicy {
    pub(super) rules: Vec<Rule>,
    /// Whether the rules come from an explicit access list. Otherwise they are derived from the
    /// SAs' traffic selectors.
    pub(super) has_access_list: bool,
    /// Traffic selectors of the SAs that arrived without an SA number.
    ///
    /// Rules refer to each SA by a number, which the key server normally assigns. For an SA without
    /// a number, the member uses the index of the SA's selectors in this vector.
    implicit_associations: Vec<(TrafficSelector, TrafficSelector)>,
    /// Whether the group is receive-only, so that its members send plaintext.
    pub(super) receive_only: bool,
    /// Whether members accept plaintext for protected flows. This is used while a group migrates
    /// between plaintext and encryption.
    accepts_unencrypted: bool,
    pub(super) revision: Option<u64>,
    pub(super) sender_id_bits: Option<u8>,
    /// Default delay before senders use a new SA (GWP_ATD).
    pub(super) activation_delay: Duration,
    /// Delay before a replaced SA is deleted (GWP_DTD), if the group specifies it.
    pub(super) deactivation_delay: Option<Duration>,
}

impl GroupPolicy {
    /// Builds a new policy from a registration's GSA payload.
    ///
    /// The new policy keeps the SA numbers that this member assigned, because those numbers link
    /// the installed keys to their rules. Nothing else is copied from `self`.
    pub(super) fn rebuild_from_gsa(&self, gsa: &GroupSecurityAssociation) -> Self {
        let mut policy =
            Self { implicit_associations: self.implicit_associations.clone(), ..Self::default() };
        policy.merge_gsa(gsa);
        policy
    }

    /// Merges `gsa` into the policy. Omitted settings keep their current values.
    ///
    /// There is one exception. If the group has no access list, omitted activation and deactivation
    /// delays are reset.
    pub(super) fn merge_gsa(&mut self, gsa: &GroupSecurityAssociation) {
        self.assign_missing_sa_numbers(gsa);
        let group_wide = gsa.group_wide.as_ref();
        let list = group_wide.and_then(|policy| policy.access_list.as_ref());
        if let Some(list) = list {
            self.rules = list.entries.iter().filter_map(rule_from_entry).collect();
            let marker = AddressRange::from_network(crds::policy::ACCEPT_UNENCRYPTED);
            let is_marker = |it: &mut Rule| {
                it.action == Action::Clear
                    && it.selector == Selector::from_address_ranges(marker, marker)
            };
            self.accepts_unencrypted = self.rules.extract_if(.., is_marker).count() > 0;
            ensure_peer_announcements_encrypted(&mut self.rules);
            self.has_access_list = true;
        } else if !self.has_access_list {
            self.add_rules_from_selectors(gsa);
        }
        if !self.has_access_list {
            // Reset the activation and deactivation delays, so that omitted values take their
            // defaults (RFC 9838 §4.4.3.1.1). Only third-party key servers omit them.
            self.activation_delay = Duration::ZERO;
            self.deactivation_delay = None;
        }
        let Some(group_wide) = group_wide else {
            return;
        };
        if let Some(direction) = group_wide.direction {
            self.receive_only = direction == WireDirection::ReceiveOnly;
        }
        self.revision = group_wide.policy_revision.or(self.revision);
        if let Some(bits) = group_wide.sender_id_bits {
            self.sender_id_bits = u8::try_from(bits).ok();
        }
        let seconds = |value: Option<u16>| value.map(|value| Duration::from_secs(value.into()));
        if let Some(delay) = seconds(group_wide.activation_delay_seconds) {
            self.activation_delay = delay;
        }
        if let Some(delay) = seconds(group_wide.deactivation_delay_seconds) {
            self.deactivation_delay = Some(delay);
        }
    }

    fn assign_missing_sa_numbers(&mut self, gsa: &GroupSecurityAssociation) {
        for policy in gsa.data_sa_policies() {
            let selectors = (policy.source, policy.destination);
            if policy.association.is_none() && !self.implicit_associations.contains(&selectors) {
                self.implicit_associations.push(selectors);
            }
        }
    }

    /// Blocks the traffic covered by `rejected`, a GSA payload that this member cannot apply. Adds
    /// rules that require encryption for that traffic. The member has no keys for these rules, so
    /// it drops the matching packets.
    ///
    /// Does nothing if the current or the rejected policy has an explicit access list. Such a list
    /// can also allow plaintext, so it must not be partly applied.
    pub(super) fn block_rejected_flows(&mut self, rejected: &GroupSecurityAssociation) {
        let group_wide = rejected.group_wide.as_ref();
        let has_access_list = group_wide.is_some_and(|policy| policy.access_list.is_some());
        if !self.has_access_list && !has_access_list {
            self.assign_missing_sa_numbers(rejected);
            self.add_rules_from_selectors(rejected);
            if group_wide.is_some_and(|policy| policy.direction == Some(WireDirection::Both)) {
                self.receive_only = false;
            }
        }
    }

    /// Returns each data SA in `gsa` with its association number. Rules use this number to refer to
    /// the SA. Call `merge_gsa` with the same payload first.
    ///
    /// getvpn key servers send the number in an attribute. If the attribute is missing, the member
    /// assigns a number based on the SA's selectors. Equal selectors get the same number in every
    /// message.
    pub(super) fn data_sa_policies_by_id<'a>(
        &self,
        gsa: &'a GroupSecurityAssociation,
    ) -> Vec<(u16, &'a DataSaPolicy)> {
        let number = |policy: &DataSaPolicy| {
            let selectors = (policy.source, policy.destination);
            let index = self.implicit_associations.iter().position(|known| *known == selectors);
            u16::try_from(index.unwrap_or(usize::MAX)).unwrap_or(u16::MAX)
        };
        gsa.data_sa_policies()
            .map(|policy| (policy.association.unwrap_or_else(|| number(policy)), policy))
            .collect()
    }

    /// Adds a protect rule for the selectors of each data SA. Without a rule, the SA's traffic
    /// would leave unencrypted.
    fn add_rules_from_selectors(&mut self, gsa: &GroupSecurityAssociation) {
        for (association, policy) in self.data_sa_policies_by_id(gsa) {
            let protocol = match (policy.source.protocol, policy.destination.protocol) {
                (0, destination) => destination,
                (source, _) => source,
            };
            // Ignore the port fields unless the protocol is TCP, UDP or SCTP. For ICMP and similar
            // protocols, they hold type and code (RFC 7296 §3.13.1). Rules cannot match those
            // values, so the whole protocol is protected.
            let has_ports = [protocol::TCP, protocol::UDP, protocol::SCTP].contains(&protocol);
            let ports = |ports| if has_ports { ports } else { PortRange::ANY };
            let side = |side: TrafficSelector| (side.addresses, ports(side.ports));
            let selector = build_selector(protocol, side(policy.source), side(policy.destination));
            let rule =
                selector.map(|selector| Rule { selector, action: Action::Protect { association } });
            self.rules.extend(rule.filter(|rule| !self.rules.contains(rule)));
        }
    }

    /// Returns the directions in which this member uses the group's SAs. Combines the member's
    /// setting with the group's receive-only flag.
    pub(super) fn effective_direction(&self, direction: MemberDirection) -> Direction {
        match direction {
            MemberDirection::Inherit if self.receive_only => Direction::ReceiveOnly,
            MemberDirection::InboundOnly => Direction::ReceiveOnly,
            MemberDirection::Inherit
            | MemberDirection::Bidirectional
            | MemberDirection::InboundOptional => Direction::Both,
        }
    }

    /// Returns whether this member rejects plaintext packets of protected flows.
    pub(super) fn rejects_plaintext(&self, direction: MemberDirection) -> bool {
        self.effective_direction(direction) == Direction::Both
            && direction != MemberDirection::InboundOptional
            && !(direction == MemberDirection::Inherit && self.accepts_unencrypted)
    }
}

/// Compares two access lists and returns the renumbered SAs as `(old, new)` pairs.
///
/// Rules refer to SAs by an association number. The key server assigns a new number whenever an SA
/// parameter changes.
pub(super) fn find_changed_sa_numbers(before: &[Rule], after: &[Rule]) -> Vec<(u16, u16)> {
    let number = |rule: &Rule| match rule.action {
        Action::Protect { association } => Some(association),
        Action::Clear => None,
    };
    let references = |rules: &[Rule], association: u16| {
        rules.iter().any(|rule| number(rule) == Some(association))
    };
    let mut replaced: Vec<(u16, u16)> = Vec::new();
    for rule in before {
        let Some(old) = number(rule) else { continue };
        if references(after, old) || replaced.iter().any(|(known, _)| *known == old) {
            continue;
        }
        let flow = &rule.selector;
        let successor = after
            .iter()
            .filter(|other| flow.source.overlaps(&other.selector.source))
            .filter(|other| flow.destination.overlaps(&other.selector.destination))
            .filter_map(number)
            .find(|new| {
                !references(before, *new) && replaced.iter().all(|(_, taken)| taken != new)
            });
        replaced.extend(successor.map(|new| (old, new)));
    }
    replaced
}

/// Adds a rule that encrypts hello packets, unless the access list already does so.
///
/// A new member announces itself to its peers with an empty UDP datagram to `HELLO_PORT`. The rule
/// is needed for each address family in which any traffic between members is encrypted.
fn ensure_peer_announcements_encrypted(rules: &mut Vec<Rule>) {
    for family in [Family::V4, Family::V6] {
        let mut of_family = rules.iter().filter(|it| it.selector.family() == family);
        let is_first = |it: &Rule| it.selector.is_between_members() || it.action == Action::Clear;
        let first = of_family.clone().find(|it| is_first(it));
        let Some(members) = of_family.find(|it| it.selector.is_between_members()) else {
            continue;
        };
        let selector = Selector {
            protocol: Some(protocol::UDP),
            destination_ports: HELLO_PORT..=HELLO_PORT,
            ..Selector::from_address_ranges(members.selector.source, members.selector.destination)
        };
        if first != Some(members) || !members.selector.covers(&selector) {
            let action = members.action;
            rules.insert(0, Rule { selector, action });
        }
    }
}

fn rule_from_entry(entry: &AccessEntry) -> Option<Rule> {
    let action = match entry.action {
        AccessAction::Deny => Action::Clear,
        AccessAction::Permit { association } => Action::Protect { association },
    };
    let opaque = [entry.source_ports, entry.destination_ports].contains(&PortRange::OPAQUE);
    if opaque && action == Action::Clear {
        // Skip this deny entry, because the firewall cannot match OPAQUE ports. Matching all ports
        // instead would let extra traffic pass unencrypted.
        return None;
    }
    let source = (entry.source, entry.source_ports);
    let destination = (entry.destination, entry.destination_ports);
    let selector = build_selector(entry.protocol, source, destination)?;
    Some(Rule { selector, action })
}

fn build_selector(
    protocol: u8,
    (source, source_ports): (AddressRange, PortRange),
    (destination, destination_ports): (AddressRange, PortRange),
) -> Option<Selector> {
    let ports = |range: PortRange| {
        if range.start <= range.end { range.start..=range.end } else { ANY_PORT }
    };
    if source.is_ipv4() != destination.is_ipv4() {
        return None;
    }
    Some(Selector {
        source,
        destination,
        protocol: (protocol != 0).then_some(protocol),
        source_ports: ports(source_ports),
        destination_ports: ports(destination_ports),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use gikev2::wire::{SaPolicy, Spi};

    #[test]
    fn icmp_types_are_not_treated_as_ports() {
        let side = |protocol, start, end| TrafficSelector {
            protocol,
            ports: PortRange { start, end },
            addresses: AddressRange::ANY_V4,
        };
        let protects = |source, destination| {
            let policy = DataSaPolicy::new_esp(Spi(0x1700), source, destination, Vec::new());
            let mut group = GroupPolicy::default();
            group.merge_gsa(&GroupSecurityAssociation {
                policies: vec![SaPolicy::Data(policy)],
                group_wide: None,
            });
            let selector = &group.rules[0].selector;
            (selector.protocol, selector.destination_ports.clone())
        };
        let echo = side(1, 0x0800, 0x08ff);
        assert_eq!(protects(echo, echo), (Some(1), ANY_PORT));
        let any = side(0, 0, u16::MAX);
        let voice = side(17, 5000, 6000);
        assert_eq!(protects(any, voice), (Some(17), 5000..=6000));
    }
}
