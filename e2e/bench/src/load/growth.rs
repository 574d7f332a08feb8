//! Implements `getvpn-load growth`, which measures how the resource usage of a real member and real
//! key servers scales at 10 and 100 times the size.

mod command_line;
pub mod operator;

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::rig::Rig;
use gikev2::exchange::proposal::KeyExchangeChoice;

use super::credentials::MemberAuthMethod;
use super::process::ResourceUsage;
use super::servers::GroupOptions;
use super::{registrations, rekey};

/// Name of the lab in which a member runs.
const LAB_NAME: &str = "growth";
/// The duration over which an idle member's CPU usage is measured.
const IDLE_DURATION: Duration = Duration::from_secs(20);
/// The maximum number of rules per generated SecurityAssociation. The first rule permits and the
/// rest deny.
const RULES_PER_SA: usize = 60;
/// The number of members that register in the runs that vary the number of groups.
const MEMBER_COUNT: usize = 500;
/// The timeout for all registrations together.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(600);

/// Measures all components except the operator, passing each table row to `print_row` as soon as it
/// is ready. Requires root.
pub async fn run(bin_dir: &Path, mut print_row: impl FnMut(&str)) -> Result<()> {
    print_row(
        "| a member of | until registered, ms | idle, ms a second | memory, MB |\n|---|---|---|---|",
    );
    for (groups, rules, routes) in [
        (1, 10, 0),
        (1, 100, 0),
        (1, 512, 0),
        (10, 1, 0),
        (100, 1, 0),
        (1, 10, 10_000),
        (1, 10, 100_000),
    ] {
        let line =
            tokio::task::spawn_blocking(move || measure_member(groups, rules, routes)).await??;
        print_row(&line);
    }
    print_row(
        "\n| three key servers | a registration, ms | a rekey, ms | memory of each, MB |\n|---|---|---|---|",
    );
    for (members, other_groups) in [
        (100, 0),
        (1_000, 0),
        (10_000, 0),
        (MEMBER_COUNT, 10),
        (MEMBER_COUNT, 100),
        (MEMBER_COUNT, 1_000),
    ] {
        print_row(&measure_key_servers(bin_dir, members, other_groups).await?);
    }
    command_line::run(bin_dir, print_row)
}

/// Measures one member's memory and CPU time, including child processes, on a host with `routes`
/// extra routes. Returns a table row.
fn measure_member(groups: u32, rules: usize, routes: u32) -> Result<String> {
    let rig = Rig::up_from_yaml(&groups_manifest(groups, rules), LAB_NAME, None)?;
    let node = rig.lab.node("m-1")?;
    let pid = node.process.context("the member has no process")?.pid;
    let usage = || ResourceUsage::from_pids(&[u32::try_from(pid)?]);
    let mut registered = usage()?;
    let until_registered = registered.cpu_time;
    if routes > 0 {
        let mut batch_file = tempfile::NamedTempFile::new()?;
        for route in 0..routes {
            let [_, high, middle, low] = route.to_be_bytes();
            writeln!(batch_file, "route add blackhole 11.{high}.{middle}.{low}/32")?;
        }
        let file = batch_file.path().to_str().context("path is not valid UTF-8")?;
        rig.run("m-1", &["ip", "-batch", file])?;
        std::thread::sleep(IDLE_DURATION);
        registered = usage()?;
    }
    std::thread::sleep(IDLE_DURATION);
    let idle = usage()?;
    let used = idle.cpu_time.saturating_sub(registered.cpu_time);
    let routes_label = match routes {
        0 => String::new(),
        routes => format!(", {routes} routes"),
    };
    Ok(format!(
        "| {groups} {}, {rules} {}{routes_label} | {} | {:.1} | {} |",
        if groups == 1 { "group" } else { "groups" },
        if rules == 1 { "rule each" } else { "rules" },
        until_registered.as_millis(),
        used.as_secs_f64() * 1e3 / IDLE_DURATION.as_secs_f64(),
        idle.rss_bytes / 1_000_000,
    ))
}

async fn measure_key_servers(bin_dir: &Path, members: usize, other_groups: u32) -> Result<String> {
    let plan = rekey::Plan {
        registrations: registrations::Plan {
            members,
            servers: 3,
            authentication: MemberAuthMethod::PreSharedKey,
            key_exchange: KeyExchangeChoice::X25519MlKem768,
            concurrency: 64,
            timeout: REGISTRATION_TIMEOUT,
            bin_dir: bin_dir.to_owned(),
            measure_idle: false,
        },
        settings: GroupOptions { other_groups, ..GroupOptions::default() },
        rekeys: 1,
        interval: Duration::ZERO,
    };
    let report = rekey::run(&plan, |_, _| ()).await?;
    ensure!(
        report.is_success(),
        "not all members registered and were rekeyed:\n{}",
        report.registrations
    );
    let cost = report.registrations.cost;
    let cost = cost.context("the report has no key server resource usage")?;
    let rekey = report.rekeys.first().context("the report has no rekey result")?;
    Ok(format!(
        "| {members} members, {} groups | {:.2} | {} | {} |",
        other_groups + 1,
        cost.cpu_time.as_secs_f64() * 1e3 / members as f64,
        rekey.cpu_time.as_millis(),
        rekey.rss_bytes / 3 / 1_000_000,
    ))
}

/// Returns the YAML for `groups` groups with `rules` rules each. All groups share one key server
/// and one member.
fn groups_manifest(groups: u32, rules: usize) -> String {
    let mut text = String::new();
    for group in 0..groups {
        let servers = match group {
            0 => "keyServers: { replicas: 1 }",
            _ => "keyServersFrom: { groupRef: { name: g-0 } }",
        };
        let _ = writeln!(
            text,
            "apiVersion: getvpn.dev/v1alpha1
kind: GetVpnGroup
metadata: {{ name: g-{group} }}
spec:
  groupID: {}
  {servers}
  identity: Hostname
  authentication: {{ mode: PreSharedKey, preSharedKeySecretRef: {{ name: psk }} }}
  authorization: {{ mode: PreSharedKey, hostnames: [m-1.member.getvpn] }}
  rekey: {{ signature: Ed25519 }}
---
apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata: {{ name: g-{group}, annotations: {{ lab.getvpn.dev/members: m-1 }} }}
spec: {{ groupRef: {{ name: g-{group} }}, interfaces: [eth0] }}
---",
            1_000 + group
        );
        for (part, first) in (0..rules).step_by(RULES_PER_SA).enumerate() {
            let _ = writeln!(
                text,
                "apiVersion: getvpn.dev/v1alpha1
kind: SecurityAssociation
metadata: {{ name: g-{group}-{part} }}
spec:
  groupRef: {{ name: g-{group} }}
  order: {}
  rules:",
                part + 1
            );
            for rule in first..rules.min(first + RULES_PER_SA) {
                let action = if rule == first { "Permit" } else { "Deny" };
                let network = format!("172.{}.{}.0/24", 16 + rule / 256, rule % 256);
                let network = match group {
                    0 => network,
                    _ => format!("10.200.{group}.0/24"),
                };
                let _ = writeln!(
                    text,
                    "    - {{ name: r-{rule}, action: {action}, source: {network}, destination: {network} }}"
                );
            }
            text.push_str("---\n");
        }
    }
    text
}

/// Returns the YAML for `count` GroupMembers of `group`, each selecting different pods.
fn members_manifest(group: &str, count: usize) -> String {
    let member = |number| {
        format!(
            "apiVersion: getvpn.dev/v1alpha1
kind: GroupMember
metadata: {{ name: m-{number} }}
spec: {{ groupRef: {{ name: {group} }}, podSelector: {{ matchLabels: {{ app: a-{number} }} }} }}
---\n"
        )
    };
    (0..count).map(member).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_resources_pass_validation() {
        for (groups, rules) in [(1, 512), (100, 1)] {
            let all = crds::load("growth", &groups_manifest(groups, rules))
                .expect("generated YAML is valid");
            let validation = operator_core::resources::namespace::validate_resources(
                &all.groups,
                &all.security_associations,
                &all.members,
            );
            let rejections: Vec<_> = validation.rejections().collect();
            assert!(rejections.is_empty(), "{rejections:?}");
        }
    }
}
