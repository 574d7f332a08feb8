//! Keeps the members' addresses in nftables, and sets an fwmark on member-to-member packets.
//!
//! Routing and firewall rules match [`MEMBER_TRAFFIC_MARK`] instead of individual addresses. When a
//! pod starts or stops, only one nftables set element changes.
//!
//! During a migration to encryption, packets that may still be plaintext get no mark.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::IpAddr;

use crds::feed::MigrationStep;
use gm_core::feed::{GroupReplica, HELLO_PORT, LEARNED_MEMBER_TIMEOUT, ReplicaChanges};
use gm_core::ip::Family;

use super::plaintext_flows::{self, FlowRuleParams};
use crate::firewall::{
    FirewallError, MEMBER_TRAFFIC_MARK, ND_AND_MLD_TYPES, TableFamily, apply_nft_script,
    family_keywords, format_selector_match, has_table, remove_table,
};
use crate::netfilter::set_elements::{SetElementBatch, SetElementClient};

/// Maximum number of member addresses learned from decrypted packets, per IP version.
const MAX_LEARNED_ADDRESSES: usize = 16_384;

/// Name of the nftables set of members in receive-only mode (`InboundOnly`), which decrypt ESP but
/// still send plaintext.
///
/// `ACCEPTS_PLAINTEXT_SET` holds these members too, plus those that encrypt but still accept
/// plaintext (`InboundOptional`).
const SENDS_PLAINTEXT_SET: &str = "sends_plain";
const ACCEPTS_PLAINTEXT_SET: &str = "accepts_plain";

pub(super) fn table_name(member: &str) -> String {
    format!("getvpn_{member}_roster")
}

/// The nftables table that holds the addresses of the group members.
pub(super) struct MemberAddressTable {
    pub(super) name: String,
    /// Parameters of the table's nftables rules. `None` if the table is absent or was installed by
    /// a previous process.
    pub(super) rules: Option<FlowRuleParams>,
    /// Current step of each member that is still migrating to encryption, by address. Members at
    /// the final step (`Bidirectional`) are omitted.
    pub(super) steps: BTreeMap<IpAddr, MigrationStep>,
    /// Whether the kernel's table matches this struct.
    pub(super) is_current: bool,
}

impl MemberAddressTable {
    pub(super) fn new(member: &str) -> Self {
        Self {
            name: table_name(member),
            rules: None,
            steps: BTreeMap::new(),
            is_current: false,
        }
    }

    pub(super) fn exists(&self) -> bool {
        has_table(TableFamily::Inet, &self.name)
    }

    /// Writes changed member addresses to the nftables sets. Returns whether any member's migration
    /// step changed.
    pub(super) fn update(
        &mut self,
        writer: &mut SetElementClient,
        active: &[&GroupReplica],
        changes: &ReplicaChanges,
    ) -> Result<bool, FirewallError> {
        let is_current = std::mem::take(&mut self.is_current) && !changes.everything;
        let old_steps = std::mem::replace(&mut self.steps, GroupReplica::migrating_members(active));
        if active.is_empty() {
            self.rules = None;
            if !is_current {
                remove_table(TableFamily::Inet, &self.name)?;
            }
        } else {
            let mut batch = SetElementBatch::default();
            for &address in &changes.members {
                let is_member = active.iter().any(|it| it.contains_member(address));
                batch.add_or_remove_address("members", address, is_member);
                if !is_member {
                    batch.add_or_remove_address("learned", address, false);
                }
            }
            update_migration_step_sets(&mut batch, &old_steps, &self.steps);
            if !is_current || writer.commit(&self.name, &batch).is_err() {
                self.install(active)?;
            }
        }
        self.is_current = true;
        Ok(old_steps != self.steps)
    }

    /// Rewrites the nftables sets of member addresses. Also rewrites the chains if `self.rules` is
    /// `Some`. Dynamic sets, which the kernel fills from traffic, keep their contents.
    fn install(&self, active: &[&GroupReplica]) -> Result<(), FirewallError> {
        let (table, seconds) = (&self.name, LEARNED_MEMBER_TIMEOUT.as_secs());
        let (mut sets, mut commands) = (plaintext_flows::render_sets(), String::new());
        for (_, version) in [Family::V4, Family::V6].map(family_keywords) {
            let _ = writeln!(
                sets,
                "set learned_{version} {{ type {version}_addr; size {MAX_LEARNED_ADDRESSES}; flags dynamic,timeout; timeout {seconds}s; }}"
            );
            for set in ["members", SENDS_PLAINTEXT_SET, ACCEPTS_PLAINTEXT_SET] {
                let _ = writeln!(sets, "set {set}_{version} {{ type {version}_addr; }}");
                let _ = writeln!(commands, "flush set inet {table} {set}_{version}");
            }
        }
        if let Some(rules) = &self.rules {
            let chains = render_chains(rules) + &plaintext_flows::render_chains(rules);
            let _ = writeln!(
                commands,
                "flush table inet {table}\ntable inet {table} {{\n{chains}}}"
            );
        }
        let mut batch = SetElementBatch::default();
        for address in active.iter().flat_map(|it| it.members()) {
            batch.add_or_remove_address("members", address, true);
        }
        update_migration_step_sets(&mut batch, &BTreeMap::new(), &self.steps);
        apply_nft_script(&format!(
            "table inet {table} {{\n{sets}}}\n{commands}{}",
            batch.into_nft_commands(table)
        ))
    }
}

fn update_migration_step_sets(
    batch: &mut SetElementBatch,
    old: &BTreeMap<IpAddr, MigrationStep>,
    new: &BTreeMap<IpAddr, MigrationStep>,
) {
    for address in old
        .keys()
        .filter(|it| !new.contains_key(it))
        .chain(new.keys())
    {
        for (set, highest) in [
            (SENDS_PLAINTEXT_SET, MigrationStep::InboundOnly),
            (ACCEPTS_PLAINTEXT_SET, MigrationStep::InboundOptional),
        ] {
            let [before, after] =
                [old, new].map(|it| it.get(address).is_some_and(|step| *step <= highest));
            if before != after {
                batch.add_or_remove_address(set, *address, after);
            }
        }
    }
}

/// Renders the nftables rules that set the fwmark on packets between members, for one direction.
/// Helper chains are appended to `chains`.
///
/// `own_field` and `peer_field` are `saddr` and `daddr` for outbound packets, and the reverse for
/// inbound packets. A packet stays unmarked if either address is in `plaintext_set`.
fn render_fwmark_rules(
    chains: &mut String,
    own_field: &str,
    peer_field: &str,
    plaintext_set: &str,
) -> String {
    let (mark, mut rules) = (
        format!("meta mark set {MEMBER_TRAFFIC_MARK:#x} accept"),
        String::new(),
    );
    for (ip, version) in [Family::V4, Family::V6].map(family_keywords) {
        let _ = writeln!(
            chains,
            "chain mark_{peer_field}_{version} {{\nicmpv6 type {{ {ND_AND_MLD_TYPES} }} accept\n\
             {ip} saddr != @{ACCEPTS_PLAINTEXT_SET}_{version} {ip} daddr != @{ACCEPTS_PLAINTEXT_SET}_{version} {mark}\n\
             udp dport {HELLO_PORT} {mark}\n\
             {ip} {own_field} @{ACCEPTS_PLAINTEXT_SET}_{version} update @peers_{version} {{ {ip} {peer_field} }}\n\
             {ip} saddr != @{plaintext_set}_{version} {ip} daddr != @{plaintext_set}_{version} {mark}\n}}"
        );
        for set in ["members", "learned"] {
            let _ = writeln!(
                rules,
                "{ip} {peer_field} @{set}_{version} goto mark_{peer_field}_{version}"
            );
        }
    }
    rules
}

fn render_chains(
    FlowRuleParams {
        plan,
        device,
        own_mark,
        ..
    }: &FlowRuleParams,
) -> String {
    let (mut members, mut hellos, mut learn) = (String::new(), String::new(), String::new());
    for (ip, version) in [Family::V4, Family::V6].map(family_keywords) {
        let (is_member, update) = (
            format!("{ip} saddr @members_{version}"),
            format!("update @learned_{version} {{ {ip} saddr }}"),
        );
        // Members probe each other to test the encrypted path. Set `MEMBER_TRAFFIC_MARK` on
        // incoming probes, because the NetworkPolicy rules exempt only marked probes.
        for field in ["saddr", "daddr"] {
            let _ = writeln!(
                hellos,
                "udp length != 8 {is_member} {ip} {field} @{ACCEPTS_PLAINTEXT_SET}_{version} meta mark set {MEMBER_TRAFFIC_MARK:#x} accept"
            );
        }
        let _ = writeln!(hellos, "{is_member} drop\nudp length 8 {update}");
        let _ = writeln!(members, "{is_member} accept");
        let _ = writeln!(learn, "{update}");
    }
    // The table learns member addresses from the source addresses of decrypted packets. Do not
    // learn from packets that match a subnet-based policy rule. They may come from an ordinary host
    // behind a gateway.
    let mut by_networks = String::new();
    for selector in plan
        .protected_selectors()
        .filter(|it| !it.is_between_members())
    {
        let _ = writeln!(by_networks, "{} accept", format_selector_match(selector));
    }
    let mut marking = String::new();
    let outbound = render_fwmark_rules(&mut marking, "saddr", "daddr", SENDS_PLAINTEXT_SET);
    let inbound = render_fwmark_rules(&mut marking, "daddr", "saddr", ACCEPTS_PLAINTEXT_SET);
    // Two chains set the fwmark on outbound packets. `route` runs after Service DNAT. `leaving`
    // runs just before the firewall, and catches packets that were forwarded or whose mark was
    // overwritten.
    //
    // Every packet passes both chains before and after encryption, so the most frequent matches
    // come first and the shared rules are repeated instead of being a chain of their own.
    let outbound = format!(
        "meta mark {own_mark:#x} udp dport 4500 accept\n\
         meta mark {own_mark:#x} meta l4proto esp accept\noif lo accept\n{outbound}"
    );
    format!(
        "{marking}chain route {{ type route hook output priority -90; policy accept;\n{outbound}}}\n\
         chain leaving {{ type filter hook postrouting priority 2147483645; policy accept;\n\
         oifname \"{device}\" accept\n{outbound}}}\n\
         chain hello {{\n{hellos}drop\n}}\n\
         chain decrypted {{\nudp dport {HELLO_PORT} goto hello\n{members}{by_networks}{learn}}}\n\
         chain inbound {{ type filter hook prerouting priority -120; policy accept;\n\
         iifname \"{device}\" goto decrypted\nudp dport 4500 accept\nmeta l4proto esp accept\niif lo accept\n{inbound}}}\n"
    )
}
