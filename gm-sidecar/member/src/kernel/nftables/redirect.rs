//! Keeps the TUN device out of the sight of a pod's applications (ADR 27).
//!
//! A tc filter moves decrypted packets to the pod's interface. Protected packets that are routed to
//! that interface, because their socket chose it, are diverted to the TUN device as they leave.
//! Other rules know both kinds by their [`Tag`].

#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::fmt::Write as _;

use crds::feed::MigrationStep::{Bidirectional, InboundOnly};
use gm_core::member::TrafficPlan;
use gm_core::member::traffic_plan::{FlowAction, KernelPolicyEntry, RuleOrigin};

use super::Rules;
use super::drops::Reason;
use super::match_expressions::{
    ND_AND_MLD_TYPES, family_keywords, format_interface_set, format_selector_match,
};
use crate::kernel::netfilter::layout::{Hook, Mark, Tag};

impl Rules {
    /// Returns whether `entry` is a multicast rule that migrates together with the pod.
    pub(super) fn follows_steps(&self, entry: &KernelPolicyEntry) -> bool {
        let mut groups = self.plan.member_to_member_group_ids();
        self.firewall.redirect.is_some()
            && entry.selector.is_multicast()
            && groups.any(|id| entry.origin == RuleOrigin::Group(id))
    }

    /// Returns the plan as far as the pod's migration step lets it apply to multicast.
    pub(super) fn enforced_plan(&self) -> Cow<'_, TrafficPlan> {
        let step = self.pod.step;
        if step >= Bidirectional {
            return Cow::Borrowed(&self.plan);
        }
        let mut plan = self.plan.clone();
        for entry in &mut plan.entries {
            if self.follows_steps(entry)
                && let FlowAction::Protect { outbound, inbound } = &mut entry.treatment
            {
                (*outbound, *inbound) = (*outbound && step > InboundOnly, false);
            }
        }
        Cow::Owned(plan)
    }

    /// Returns the firewall rules that accept plaintext multicast from members that still migrate.
    pub(super) fn accept_migrating_senders(&self) -> Vec<String> {
        let entries = self.plan.entries.iter();
        let rule = |entry: &KernelPolicyEntry| {
            let (ip, version) = family_keywords(entry.selector.family());
            let conditions = format_selector_match(&entry.selector);
            format!("{conditions} {ip} saddr @accepts_plain_{version} return")
        };
        entries.filter(|entry| self.follows_steps(entry)).map(rule).collect()
    }
}

/// Renders the firewall's chains that tag decrypted packets, and remove the tag from all others.
pub(super) fn render_arrival(interface: &str) -> String {
    let tag = format!("{} {} accept", Tag::DECRYPTED.set(), Mark::DECRYPTED.set());
    // A decrypted packet has no Ethernet header, and belongs to the socket of the TUN device. The
    // kernel's copy of the pod's own multicast has neither, but has a route.
    format!(
        "chain from_wire {{\n{} meta priority set none\n{} {}\n}}\n\
         chain arriving {{ {}\n@ll,96,16 0x0800 goto from_wire\n@ll,96,16 0x86dd goto from_wire\n\
         meta skuid >= 0 {tag}\n{} meta rtclassid >= 0 {tag}\ngoto from_wire\n}}\n",
        Tag::DECRYPTED,
        Mark::DECRYPTED,
        Mark::DECRYPTED.cleared().set(),
        Hook::TAG_DECRYPTED.on_device(interface),
        Tag::REDIRECTED,
    )
}

/// Renders the table that tags what the routes would have sent into the TUN device.
pub(super) fn render_tagging(rules: &Rules, interface: &str) -> String {
    let mut text = format!(
        "chain leaving {{ {}\noifname != \"{interface}\" accept\n{} accept\n\
         icmpv6 type {{ {ND_AND_MLD_TYPES} }} accept\nmeta l4proto igmp accept\n",
        Hook::TAG_REDIRECTED,
        rules.firewall.mark,
    );
    for (encrypts, selector) in rules.enforced_plan().outbound_rules() {
        let tag = if encrypts { Tag::REDIRECTED.set() } else { String::new() };
        let _ = writeln!(text, "{} {tag} accept", format_selector_match(selector));
    }
    text + "}\n"
}

/// Renders the egress rule that diverts tagged packets. The zero tells the data path that they
/// have an Ethernet header.
pub(super) fn render_diversion(device: &str) -> String {
    format!(
        "{} meta rtclassid >= 0 ether daddr set 00:00:00:00:00:00 fwd to \"{device}\"\n",
        Tag::REDIRECTED
    )
}

/// Renders the chain that keeps tagged packets off the wire if the diversion is missing.
pub(super) fn render_backstop(interface: &str) -> String {
    format!(
        "chain not_diverted {{ {}\n{} {}\n}}\n",
        Hook::NOT_DIVERTED.on_devices(&format_interface_set([interface])),
        Mark::REDIRECTED,
        Reason::ClearOutbound.drop()
    )
}

/// Returns a script that needs every kernel feature of the redirect.
pub(crate) fn render_feature_check(interface: &str, device: &str) -> String {
    format!(
        "table inet getvpn {{\n{}}}\ntable netdev getvpn {{\nchain leaving {{ {}\n{}}}\n}}\n",
        render_arrival(interface),
        Hook::FRAMES.on_devices(&format_interface_set([interface])),
        render_diversion(device),
    )
}
