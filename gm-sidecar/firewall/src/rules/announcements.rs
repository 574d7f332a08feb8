//! The rules of the roster's table that consume announcements, and drop the decrypted flows that
//! lack one (ADR 31).

use crds::announcements::{AnnouncementSettings, AnnouncementStep};
use crds::feed::FlowDirection::Inbound;
use crds::pod::PROBE_PORT;
use gm_core::announcements::{AnnouncedFlow, LIFETIME, MAGIC};
use gm_core::ip::protocol::{ICMP, ICMPV6};
use gm_core::ip::{Family, IPV4_MULTICAST};

use super::Rules;
use super::matches::IPV6_MULTICAST;
use crate::layout::UNANSWERED_FLOW;
use crate::nft::SetOperation::{Delete, Update};
use crate::nft::Statement::{Accept, NoTrack, Return};
use crate::nft::fields::{
    CT_MARK, CT_STATE, ESTABLISHED, IP_ID, IP_LENGTH, IP6_FLOWLABEL, IP6_LENGTH, L4PROTO, LENGTH,
    RELATED, RST, SYN, TCP, TCP_DPORT, TCP_FLAGS, TCP_SPORT, TCP_WINDOW, TH_DPORT, TH_SPORT, UDP,
    UDP_CHECKSUM, UNTRACKED, add_flow_mark, daddr, is_not_first_segment, is_unconfirmed,
    lacks_flow_mark, saddr, set,
};
use crate::nft::{
    ElementField, End, Expr, FAMILIES, Hook, Rule, Set, Side, Statement, Table, Value,
    family_keywords, goto, jump, set_for_address, with_family,
};
use crate::{Reason, rule};

/// Maximum number of announcements that a member remembers, per IP version.
const MAX_ANNOUNCEMENTS: usize = 131_072;
/// Length of the longest announcement: TCP over IPv6.
const MAX_LENGTH: u16 = 60;

/// Returns the set and the key under which the kernel remembers the announcement of `flow`.
pub fn locate(flow: AnnouncedFlow) -> (String, [ElementField; 5]) {
    let source = flow.sockets.source;
    let destination = flow.sockets.destination;
    let key = [
        ElementField::Address(source.ip()),
        ElementField::Address(destination.ip()),
        ElementField::Protocol(flow.protocol),
        ElementField::Port(source.port()),
        ElementField::Port(destination.port()),
    ];
    (set_for_address("announced", source.ip()), key)
}

fn flow_key(family: Family) -> Expr {
    Expr::concat([saddr(family), daddr(family), L4PROTO, TH_SPORT, TH_DPORT])
}

/// Returns rules that apply `action` to announcements. The exact lengths leave no room for data.
fn match_announcements(condition: Option<Statement>, action: &Statement) -> [Rule; 4] {
    let tcp = || [TCP_WINDOW.is(MAGIC), TCP_FLAGS.is(Value::list([SYN, RST]))];
    let forms = [
        rule![IP_LENGTH.is(40_u16), tcp()],
        rule![IP6_LENGTH.is(20_u16), tcp()],
        rule![IP_LENGTH.is(28_u16), IP_ID.is(MAGIC), UDP_CHECKSUM.is(0_u16)],
        rule![IP6_LENGTH.is(8_u16), IP6_FLOWLABEL.is(MAGIC), L4PROTO.is(UDP)],
    ];
    forms.map(|form| rule![condition.clone(), form, action.clone()])
}

impl Rules {
    fn checked_announcements(&self) -> Option<&AnnouncementSettings> {
        let settings = self.pod.announcements.as_ref();
        settings.filter(|settings| settings.step >= AnnouncementStep::Checking)
    }

    /// Returns the firewall rules that let the member's own announcements leave.
    pub(super) fn accept_own_announcements(&self) -> Vec<Rule> {
        if self.pod.announcements.is_none() {
            return Vec::new();
        }
        match_announcements(Some(self.firewall.mark.matches()), &Accept).into()
    }

    /// Returns the rule that marks a UDP flow which this member opens. Otherwise, two members that
    /// send to each other would each take the other's datagrams for responses.
    pub(super) fn mark_unanswered_flows(&self) -> Option<Rule> {
        self.checked_announcements()?;
        Some(rule![L4PROTO.is(UDP), is_unconfirmed(), add_flow_mark(UNANSWERED_FLOW)])
    }

    /// Returns the rule that checks decrypted packets.
    pub(super) fn check_announcements(&self) -> Option<Rule> {
        self.checked_announcements()?;
        Some(rule![jump("check_flow")])
    }
}

pub(super) fn add_chains(table: &mut Table, rules: &Rules) {
    if rules.pod.announcements.is_none() {
        return;
    }
    let hosts = &rules.pod.hosts;
    let consume = || Reason::Announcement.drop();
    let mut record = rules.firewall.if_tunneled(Inbound, &Accept);
    record.push(rules.skip_unprotected(Side::Input));
    record.extend(hosts.skip_outsiders(End::Destination));
    record.push(rule![TCP_FLAGS.has_any([RST]), consume()]);
    for family in FAMILIES {
        let address = format!("{}_addr", family_keywords(family).1);
        let rest = [&address, "inet_proto", "inet_service", "inet_service"];
        let announced = Set::of_addresses("announced", family, &rest);
        table.sets.push(announced.expiring(MAX_ANNOUNCEMENTS, LIFETIME));
        // Outsiders must not be able to fill the set.
        let members = [set("members", family), set("learned", family)];
        for senders in members.into_iter().chain(hosts.network_set(family, ..)) {
            let remember = Update.on(with_family("announced", family), flow_key(family));
            record.push(rule![saddr(family).is(senders), remember, consume()]);
        }
    }
    record.push(rule![consume()]);
    table.add_chain("announcement", record);
    let own = rules.firewall.mark.matches();
    for (name, hook, condition, action) in [
        ("announcements_in", Hook::ANNOUNCEMENTS_IN, None, goto("announcement")),
        ("announcements_out", Hook::BEFORE_CONNTRACK_OUT, Some(own), NoTrack),
    ] {
        let mut chain = vec![rule![LENGTH.above(MAX_LENGTH), Accept]];
        chain.extend(match_announcements(condition, &action));
        table.add_base_chain(name, hook, chain);
    }
    if let Some(settings) = rules.checked_announcements() {
        let answered = CT_MARK.set(CT_MARK.and(Value::hex(!UNANSWERED_FLOW)));
        table.add_chain("answered", [rule![answered]]);
        table.add_chain("check_flow", build_check(settings));
    }
}

/// Only a SYN opens a TCP connection, so other segments pass whatever conntrack knows of them.
fn build_check(settings: &AnnouncementSettings) -> Vec<Rule> {
    let is_established = CT_STATE.has_any([ESTABLISHED]);
    let mut chain = vec![
        rule![is_not_first_segment(), Return],
        rule![L4PROTO.is(UDP), is_established, lacks_flow_mark(UNANSWERED_FLOW), Return],
    ];
    for family in FAMILIES {
        let is_announced = || flow_key(family).is(set("announced", family));
        let use_up = Delete.on(with_family("announced", family), flow_key(family));
        chain.push(rule![L4PROTO.is(TCP), is_announced(), use_up, Return]);
        chain.push(rule![L4PROTO.is(UDP), is_announced(), goto("answered")]);
    }
    let is_probe = [TCP_SPORT.is(PROBE_PORT), TCP_DPORT.is(PROBE_PORT)];
    chain.extend([
        rule![daddr(Family::V4).is(IPV4_MULTICAST), Return],
        rule![daddr(Family::V6).is(IPV6_MULTICAST), Return],
        rule![is_probe, CT_STATE.has_any([UNTRACKED]), Return],
        rule![L4PROTO.is(Value::list([TCP, UDP])), Reason::NotAnnounced.drop()],
        rule![L4PROTO.is(Value::list([ICMP, ICMPV6])), CT_STATE.has_any([RELATED]), Return],
    ]);
    for protocol in &settings.allowed_protocols {
        chain.push(rule![L4PROTO.is(*protocol), Return]);
    }
    chain.push(rule![Reason::ProtocolNotAllowed.drop()]);
    chain
}
