//! The rules of the roster's table that consume announcements, and drop the decrypted flows that
//! lack one (ADR 31).

#[cfg(test)]
mod tests;

use std::fmt::Write as _;

use crds::announcements::{AnnouncementSettings, AnnouncementStep};
use crds::feed::FlowDirection::Inbound;
use crds::pod::PROBE_PORT;
use gm_core::announcements::{AnnouncedFlow, LIFETIME, MAGIC};

use super::Rules;
use super::drops::Reason;
use super::match_expressions::FAMILIES;
use crate::kernel::netfilter::layout::{Hook, UNANSWERED_FLOW};
use crate::kernel::netfilter::set_elements::{ElementField, set_for_address};

/// Maximum number of announcements that a member remembers, per IP version.
const MAX_ANNOUNCEMENTS: usize = 131_072;
/// Length of the longest announcement: TCP over IPv6.
const MAX_LENGTH: usize = 60;

/// Returns the set and the key under which the kernel remembers the announcement of `flow`.
pub(crate) fn locate(flow: AnnouncedFlow) -> (String, [ElementField; 5]) {
    let (source, destination) = (flow.sockets.source, flow.sockets.destination);
    let key = [
        ElementField::Address(source.ip()),
        ElementField::Address(destination.ip()),
        ElementField::Protocol(flow.protocol),
        ElementField::Port(source.port()),
        ElementField::Port(destination.port()),
    ];
    (set_for_address("announced", source.ip()), key)
}

fn format_key(ip: &str) -> String {
    format!("{ip} saddr . {ip} daddr . meta l4proto . th sport . th dport")
}

/// Returns rules that apply `action` to announcements. The exact lengths leave no room for data.
fn match_announcements(condition: &str, action: &str) -> String {
    let tcp = format!("tcp window {MAGIC} tcp flags {{ syn, rst }}");
    let matches = [
        format!("ip length 40 {tcp}"),
        format!("ip6 length 20 {tcp}"),
        format!("ip length 28 ip id {MAGIC} udp checksum 0"),
        format!("ip6 length 8 ip6 flowlabel {MAGIC} meta l4proto udp"),
    ];
    (matches.map(|announcement| format!("{condition} {announcement} {action}\n"))).concat()
}

impl Rules {
    fn checked_announcements(&self) -> Option<&AnnouncementSettings> {
        let settings = self.pod.announcements.as_ref();
        settings.filter(|settings| settings.step >= AnnouncementStep::Checking)
    }

    /// Returns the firewall rules that let the member's own announcements leave.
    pub(super) fn accept_own_announcements(&self) -> Option<String> {
        self.pod.announcements.as_ref()?;
        Some(match_announcements(&self.firewall.mark.to_string(), "accept"))
    }

    /// Returns the rule that marks a UDP flow which this member opens. Otherwise, two members that
    /// send to each other would each take the other's datagrams for responses.
    pub(super) fn mark_unanswered_flows(&self) -> Option<String> {
        self.checked_announcements()?;
        Some(format!(
            "meta l4proto udp ct status & confirmed == 0 ct mark set ct mark | {UNANSWERED_FLOW:#x}\n"
        ))
    }

    /// Returns the rule that checks decrypted packets.
    pub(super) fn check_announcements(&self) -> Option<&'static str> {
        self.checked_announcements().map(|_| "jump check_flow\n")
    }
}

pub(super) fn render(rules: &Rules) -> Option<String> {
    rules.pod.announcements.as_ref()?;
    let hosts = &rules.pod.hosts;
    let consume = Reason::Announcement.drop();
    let (mut text, mut record) = (String::new(), String::new());
    for (ip, version) in FAMILIES {
        let _ = writeln!(
            text,
            "set announced_{version} {{ type {version}_addr . {version}_addr . inet_proto . inet_service . inet_service; \
             size {MAX_ANNOUNCEMENTS}; flags dynamic,timeout; timeout {}s; }}",
            LIFETIME.as_secs()
        );
        // Outsiders must not be able to fill the set.
        let members = ["members", "learned"].map(|set| format!("@{set}_{version}"));
        for senders in members.into_iter().chain(hosts.network_set(ip, ..)) {
            let _ = writeln!(
                record,
                "{ip} saddr {senders} update @announced_{version} {{ {} }} {consume}",
                format_key(ip)
            );
        }
    }
    let _ = writeln!(
        text,
        "chain announcement {{\n{}\n{}\n{}tcp flags rst {consume}\n{record}{consume}\n}}\n\
         chain announcements_in {{ {}\nmeta length > {MAX_LENGTH} accept\n{}}}\n\
         chain announcements_out {{ {}\nmeta length > {MAX_LENGTH} accept\n{}}}",
        rules.firewall.if_tunneled(Inbound, "accept"),
        rules.skip_unprotected("iif"),
        hosts.skip_outsiders("daddr"),
        Hook::ANNOUNCEMENTS_IN,
        match_announcements("", "goto announcement"),
        Hook::BEFORE_CONNTRACK_OUT,
        match_announcements(&rules.firewall.mark.to_string(), "notrack"),
    );
    text.extend(rules.checked_announcements().map(render_check));
    Some(text)
}

/// Only a SYN opens a TCP connection, so other segments pass whatever conntrack knows of them.
fn render_check(settings: &AnnouncementSettings) -> String {
    let mut announced = String::new();
    for (ip, version) in FAMILIES {
        let key = format_key(ip);
        let _ = writeln!(
            announced,
            "meta l4proto tcp {key} @announced_{version} delete @announced_{version} {{ {key} }} return\n\
             meta l4proto udp {key} @announced_{version} goto answered"
        );
    }
    let allowed = settings.allowed_protocols.iter();
    let allowed = allowed.map(|protocol| format!("meta l4proto {protocol} return\n"));
    format!(
        "chain answered {{\nct mark set ct mark & {:#x}\n}}\n\
         chain check_flow {{\ntcp flags & (syn | ack) != syn return\n\
         meta l4proto udp ct state established ct mark & {UNANSWERED_FLOW:#x} == 0 return\n\
         {announced}ip daddr 224.0.0.0/4 return\nip6 daddr ff00::/8 return\n\
         tcp sport {PROBE_PORT} tcp dport {PROBE_PORT} ct state untracked return\n\
         meta l4proto {{ tcp, udp }} {}\n\
         meta l4proto {{ 1, 58 }} ct state related return\n{}{}\n}}\n",
        !UNANSWERED_FLOW,
        Reason::NotAnnounced.drop(),
        String::from_iter(allowed),
        Reason::ProtocolNotAllowed.drop(),
    )
}
